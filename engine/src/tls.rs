//! TLS: certificates on both sides, and tickets in their place.
//!
//! The engine checks that a peer holds the key of its certificate, and nothing else. Python verifies
//! the chain and the name before it uses anything that the peer has sent.
//!
//! Everything that rustls reports about a handshake goes to the `Handshake` of that connection. Nothing that
//! connections share says what happened on one of them.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ClientSessionStore, ResolvesClientCert, Resumption};
use rustls::client::{Tls12ClientSessionValue, Tls13ClientSessionValue};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, StoresServerSessions};
use rustls::sign::{CertifiedKey, SigningKey};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, NamedGroup, SignatureScheme, SupportedProtocolVersion};

use crate::clock::UnixClock;
use crate::signatures::FallbackVerifier;

const ALPN: &[u8] = b"rpcnet/1";
const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The TLS state that all connections of an endpoint share.
pub struct Tls {
    provider: Arc<CryptoProvider>,
    unix_clock: Arc<UnixClock>,
    identity: Arc<Identity>,
    fallback: Arc<dyn FallbackVerifier>,
    pub sessions: Arc<Sessions>,
}

impl Tls {
    pub fn new(
        unix_clock: Arc<UnixClock>,
        max_sessions: usize,
        lifetime: f64,
        fallback: Arc<dyn FallbackVerifier>,
    ) -> Self {
        #[allow(deprecated)] // for want of post-quantum key exchange, which rpcnet does not use yet
        let mut provider = ring::default_provider();
        provider.kx_groups = vec![ring::kx_group::X25519];
        provider.cipher_suites = vec![
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256, // half the cost of AES-256
            ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
            ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        Self {
            provider: Arc::new(provider),
            identity: Arc::default(),
            fallback,
            sessions: Arc::new(Sessions::new(unix_clock.clone(), max_sessions, lifetime)),
            unix_clock,
        }
    }

    /// Use another certificate from now on; earlier tickets stay valid. `fallback` signs if ring cannot use the key.
    pub fn set_credentials(
        &self,
        chain: Vec<Vec<u8>>,
        key: Vec<u8>,
        fallback: Arc<dyn SigningKey>,
    ) -> Result<(), String> {
        let key = PrivateKeyDer::try_from(key).map_err(|e| e.to_string())?;
        let key = ring::sign::any_supported_type(&key).unwrap_or(fallback);
        let chain = chain.into_iter().map(CertificateDer::from).collect();
        *lock(&self.identity.0) = Some(Arc::new(CertifiedKey::new(chain, key)));
        Ok(())
    }

    /// Return the settings of one dialled connection, and the record of its handshake.
    pub fn client(&self, ticket: Option<&Ticket>, is_early: bool) -> Result<(rustls::ClientConfig, Handshake), Error> {
        // Rustls offers a ticket only with the verifier that it was obtained with.
        let (session, verifier) = match ticket.and_then(|ticket| lock(&ticket.0).take()) {
            Some(UnusedTicket { session, verifier }) => (Some(session), verifier),
            None => (None, self.verifier()),
        };
        verifier.has_checked.store(false, Ordering::Relaxed);
        let tickets = Arc::new(ClientTickets {
            offered: Mutex::new(session),
            received: Mutex::default(),
        });
        let mut config = rustls::ClientConfig::builder_with_details(self.provider.clone(), self.unix_clock.clone())
            .with_protocol_versions(VERSIONS)?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(self.identity.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.enable_sni = false;
        config.resumption = Resumption::store(tickets.clone());
        config.enable_early_data = is_early;
        Ok((config, Handshake::new(verifier, Tickets::Client(tickets))))
    }

    /// Return the settings of one accepted connection, and the record of its handshake.
    pub fn server(
        &self,
        issues_tickets: bool,
        accepts_early_data: bool,
    ) -> Result<(rustls::ServerConfig, Handshake), Error> {
        let verifier = self.verifier();
        let tickets = Arc::new(ServerTickets {
            sessions: self.sessions.clone(),
            issued: Mutex::default(),
        });
        let mut config = rustls::ServerConfig::builder_with_details(self.provider.clone(), self.unix_clock.clone())
            .with_protocol_versions(VERSIONS)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(self.identity.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = tickets.clone();
        config.ignore_client_order = true; // a client may prefer a slower cipher
        config.send_tls13_tickets = usize::from(issues_tickets);
        config.max_early_data_size = if accepts_early_data { u32::MAX } else { 0 };
        Ok((config, Handshake::new(verifier, Tickets::Server(tickets))))
    }

    fn verifier(&self) -> Arc<PeerVerifier> {
        Arc::new(PeerVerifier {
            provider: self.provider.clone(),
            fallback: self.fallback.clone(),
            has_checked: AtomicBool::new(false),
        })
    }
}

/// What happened in the handshake of one connection.
pub struct Handshake {
    state: State,
    tickets: Tickets,
}

enum State {
    Running(Arc<PeerVerifier>),
    Complete {
        has_certificate: bool,
        /// Moves into the ticket, so that no two connections use it.
        verifier: Option<Arc<PeerVerifier>>,
    },
}

enum Tickets {
    Client(Arc<ClientTickets>),
    Server(Arc<ServerTickets>),
}

impl Handshake {
    fn new(verifier: Arc<PeerVerifier>, tickets: Tickets) -> Self {
        let state = State::Running(verifier);
        Self { state, tickets }
    }

    /// Record the result, once rustls has completed the handshake.
    pub fn complete(&mut self) {
        if let State::Running(verifier) = &self.state {
            self.state = State::Complete {
                has_certificate: verifier.has_checked.load(Ordering::Relaxed),
                verifier: Some(verifier.clone()),
            };
        }
    }

    pub fn is_complete(&self) -> bool {
        matches!(self.state, State::Complete { .. })
    }

    /// Whether the handshake is complete, and the peer has sent no certificate in it.
    pub fn lacks_certificate(&self) -> bool {
        matches!(self.state, State::Complete { has_certificate, .. } if !has_certificate)
    }

    /// Return the first ticket that the server has sent, once.
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        let (State::Complete { verifier, .. }, Tickets::Client(tickets)) = (&mut self.state, &self.tickets) else {
            return None;
        };
        let session = lock(&tickets.received).take()?;
        let verifier = verifier.take()?;
        Some(Ticket(Mutex::new(Some(UnusedTicket { session, verifier }))))
    }

    /// Accept the tickets that the client got, because it is verified, until its certificate expires.
    pub fn confirm_tickets(&self, until: f64) {
        if let Tickets::Server(tickets) = &self.tickets {
            let names = std::mem::take(&mut *lock(&tickets.issued));
            tickets.sessions.confirm(&names, until);
        }
    }
}

/// This side's certificate, for both roles.
#[derive(Default)]
struct Identity(Mutex<Option<Arc<CertifiedKey>>>);

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Identity")
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        lock(&self.0).clone()
    }
}

impl ResolvesClientCert for Identity {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        lock(&self.0).clone()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Checks that a peer holds the key of the certificate that it presents. It serves one handshake at a time.
#[derive(Debug)]
struct PeerVerifier {
    provider: Arc<CryptoProvider>,
    fallback: Arc<dyn FallbackVerifier>,
    has_checked: AtomicBool,
}

impl PeerVerifier {
    fn verify(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.has_checked.store(true, Ordering::Relaxed);
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, signature, algorithms).or_else(|error| {
            let is_valid = self.fallback.accepts(cert, message, signature);
            is_valid.then(HandshakeSignatureValid::assertion).ok_or(error)
        })
    }

    fn schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

fn only_tls13<T>() -> Result<T, Error> {
    Err(Error::General("only TLS 1.3 is supported".into()))
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        only_tls13()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    /// A client without a certificate gets through, so that Python can tell it what is missing.
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        only_tls13()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.schemes()
    }
}

/// A ticket of another node, to be used once.
#[pyclass(frozen)]
pub struct Ticket(Mutex<Option<UnusedTicket>>);

struct UnusedTicket {
    session: Tls13ClientSessionValue,
    verifier: Arc<PeerVerifier>,
}

/// The tickets of one dialled connection: the one to offer, and the one that it receives.
#[derive(Debug)]
struct ClientTickets {
    offered: Mutex<Option<Tls13ClientSessionValue>>,
    received: Mutex<Option<Tls13ClientSessionValue>>,
}

impl ClientSessionStore for ClientTickets {
    fn set_kx_hint(&self, _: ServerName<'static>, _: NamedGroup) {}

    fn kx_hint(&self, _: &ServerName<'_>) -> Option<NamedGroup> {
        None
    }

    fn set_tls12_session(&self, _: ServerName<'static>, _: Tls12ClientSessionValue) {}

    fn tls12_session(&self, _: &ServerName<'_>) -> Option<Tls12ClientSessionValue> {
        None
    }

    fn remove_tls12_session(&self, _: &ServerName<'static>) {}

    fn insert_tls13_ticket(&self, _: ServerName<'static>, value: Tls13ClientSessionValue) {
        lock(&self.received).get_or_insert(value);
    }

    fn take_tls13_ticket(&self, _: &ServerName<'static>) -> Option<Tls13ClientSessionValue> {
        lock(&self.offered).take()
    }
}

/// The sessions behind the tickets that this side has issued.
///
/// A ticket is valid once its peer is verified, and is used once. The oldest are dropped first.
pub struct Sessions {
    unix_clock: Arc<UnixClock>,
    capacity: usize,
    lifetime: f64,
    issued: Mutex<SessionTable>,
}

#[derive(Default)]
struct SessionTable {
    by_name: HashMap<Vec<u8>, Session>,
    order: VecDeque<Vec<u8>>,
}

struct Session {
    value: Vec<u8>,
    /// None until the peer is verified.
    expires_at: Option<Expiry>,
}

#[derive(Clone, Copy)]
struct Expiry {
    /// In steady time.
    ticket: f64,
    /// In wall-clock time.
    certificate: f64,
}

impl Sessions {
    fn new(unix_clock: Arc<UnixClock>, capacity: usize, lifetime: f64) -> Self {
        Self {
            unix_clock,
            capacity,
            lifetime,
            issued: Mutex::default(),
        }
    }

    pub fn clear(&self) {
        *lock(&self.issued) = SessionTable::default();
    }

    pub fn count(&self) -> usize {
        lock(&self.issued).by_name.len()
    }

    fn put(&self, name: Vec<u8>, value: Vec<u8>) {
        let mut issued = lock(&self.issued);
        let SessionTable { by_name, order } = &mut *issued;
        let expires_at = None;
        by_name.insert(name.clone(), Session { value, expires_at });
        order.push_back(name);
        while by_name.len() > self.capacity {
            let Some(oldest) = order.pop_front() else { break };
            by_name.remove(&oldest);
        }
        if order.len() > 2 * self.capacity {
            order.retain(|name| by_name.contains_key(name)); // without those that were used
        }
    }

    fn take(&self, name: &[u8]) -> Option<Vec<u8>> {
        let session = lock(&self.issued).by_name.remove(name)?;
        let Expiry { ticket, certificate } = session.expires_at?;
        let is_valid = self.unix_clock.steady() < ticket && self.unix_clock.wall() < certificate;
        is_valid.then_some(session.value)
    }

    /// Accept tickets from now on, because their peer is verified, until its certificate expires.
    fn confirm(&self, names: &[Vec<u8>], until: f64) {
        let expires_at = Expiry {
            ticket: self.unix_clock.steady() + self.lifetime,
            certificate: until,
        };
        let mut issued = lock(&self.issued);
        for name in names {
            if let Some(session) = issued.by_name.get_mut(name) {
                session.expires_at = Some(expires_at);
            }
        }
    }
}

/// The tickets of one accepted connection.
struct ServerTickets {
    sessions: Arc<Sessions>,
    /// The names of those that its client got.
    issued: Mutex<Vec<Vec<u8>>>,
}

impl fmt::Debug for ServerTickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerTickets")
    }
}

impl StoresServerSessions for ServerTickets {
    fn put(&self, name: Vec<u8>, value: Vec<u8>) -> bool {
        lock(&self.issued).push(name.clone());
        self.sessions.put(name, value);
        true
    }

    fn get(&self, _: &[u8]) -> Option<Vec<u8>> {
        None // only TLS 1.2 calls this
    }

    fn take(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.sessions.take(name)
    }

    fn can_cache(&self) -> bool {
        self.sessions.capacity > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{MAX_SESSIONS, Network, TICKET_LIFETIME, WALL_START, set_credentials};

    const CERTIFICATE_EXPIRY: f64 = WALL_START + 1e6;

    /// Return a ticket from a connection whose client the server has verified.
    fn confirmed_ticket(network: &mut Network) -> Ticket {
        let mut pair = network.connect(None);
        pair.server.handshake.confirm_tickets(CERTIFICATE_EXPIRY);
        pair.client.handshake.take_ticket().unwrap()
    }

    fn resumes(network: &mut Network, ticket: &Ticket) -> bool {
        let pair = network.connect(Some(ticket));
        let (client, server) = (pair.client.handshake, pair.server.handshake);
        assert!(client.is_complete() && server.is_complete());
        assert_eq!(client.lacks_certificate(), server.lacks_certificate());
        server.lacks_certificate()
    }

    #[test]
    fn a_client_without_the_key_of_its_certificate_is_rejected() {
        let mut network = Network::new();
        set_credentials(&network.client, 1, 3);
        let pair = network.connect(None);
        assert!(!pair.server.handshake.is_complete());
        assert!(pair.client.quic.is_closed());
    }

    #[test]
    fn a_server_without_the_key_of_its_certificate_is_rejected() {
        let mut network = Network::new();
        set_credentials(&network.server, 2, 3);
        let pair = network.connect(None);
        assert!(!pair.client.handshake.is_complete());
        assert!(pair.server.quic.is_closed());
    }

    #[test]
    fn a_ticket_replaces_the_certificates_once() {
        let mut network = Network::new();
        let ticket = confirmed_ticket(&mut network);
        assert!(resumes(&mut network, &ticket));
        assert!(!resumes(&mut network, &ticket));
    }

    #[test]
    fn the_server_accepts_a_session_once() {
        let sessions = Network::new().server.sessions;
        sessions.put(b"name".to_vec(), b"secret".to_vec());
        sessions.confirm(&[b"name".to_vec()], CERTIFICATE_EXPIRY);
        assert_eq!(sessions.take(b"name"), Some(b"secret".to_vec()));
        assert_eq!(sessions.take(b"name"), None);
    }

    #[test]
    fn the_ticket_of_an_unverified_client_is_invalid() {
        let mut network = Network::new();
        let ticket = network.connect(None).client.handshake.take_ticket().unwrap();
        confirmed_ticket(&mut network); // another connection must not confirm it
        assert!(!resumes(&mut network, &ticket));
    }

    #[test]
    fn a_ticket_expires_after_its_lifetime() {
        let mut network = Network::new();
        let (first, second) = (confirmed_ticket(&mut network), confirmed_ticket(&mut network));
        network.advance(TICKET_LIFETIME - 10.0);
        assert!(resumes(&mut network, &first));
        network.advance(10.0);
        assert!(!resumes(&mut network, &second));
    }

    #[test]
    fn a_ticket_expires_with_the_certificate() {
        let mut network = Network::new();
        let ticket = confirmed_ticket(&mut network);
        network.clock.unix_clock.set_wall(CERTIFICATE_EXPIRY);
        assert!(!resumes(&mut network, &ticket));
    }

    #[test]
    fn clearing_the_sessions_invalidates_tickets() {
        let mut network = Network::new();
        let ticket = confirmed_ticket(&mut network);
        network.server.sessions.clear();
        assert!(!resumes(&mut network, &ticket));
    }

    #[test]
    fn the_oldest_sessions_are_dropped_first() {
        let mut network = Network::new();
        let tickets: Vec<_> = (0..=MAX_SESSIONS).map(|_| confirmed_ticket(&mut network)).collect();
        assert_eq!(network.server.sessions.count(), MAX_SESSIONS);
        assert!(resumes(&mut network, &tickets[1]));
        assert!(!resumes(&mut network, &tickets[0]));
    }
}
