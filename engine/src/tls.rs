//! TLS: certificates on both sides, and tickets in their place.
//!
//! The engine checks that a peer holds the key of its certificate, and nothing else. Python proves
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
use rustls::crypto::{ring, verify_tls13_signature, CryptoProvider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, StoresServerSessions};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, NamedGroup, SignatureScheme, SupportedProtocolVersion};

use crate::clock::Dates;
use crate::signatures::{PythonKey, PythonVerifier};

const ALPN: &[u8] = b"rpcnet/1";
const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What all connections of an endpoint have in common.
pub struct Tls {
    provider: Arc<CryptoProvider>,
    dates: Arc<Dates>,
    identity: Arc<Identity>,
    fallback: Arc<PythonVerifier>,
    pub sessions: Arc<Sessions>,
}

impl Tls {
    pub fn new(dates: Arc<Dates>, max_sessions: usize, lifetime: f64, is_signed: Py<PyAny>) -> Self {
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
            fallback: Arc::new(PythonVerifier(is_signed)),
            sessions: Arc::new(Sessions::new(dates.clone(), max_sessions, lifetime)),
            dates,
        }
    }

    /// Show another certificate from now on. Tickets from before stay valid.
    pub fn set_credentials(&self, chain: Vec<Vec<u8>>, key: Vec<u8>, sign: Py<PyAny>) -> Result<(), String> {
        let key = PrivateKeyDer::try_from(key).map_err(|e| e.to_string())?;
        let key = ring::sign::any_supported_type(&key).unwrap_or_else(|_| Arc::new(PythonKey(Arc::new(sign))));
        let chain = chain.into_iter().map(CertificateDer::from).collect();
        *lock(&self.identity.0) = Some(Arc::new(CertifiedKey::new(chain, key)));
        Ok(())
    }

    /// Return the settings of one dialled connection, and the record of its handshake.
    pub fn client(&self, ticket: Option<&Ticket>, is_early: bool) -> Result<(rustls::ClientConfig, Handshake), Error> {
        // Rustls shows a ticket only with the verifier that it was obtained with.
        let (session, verifier) = ticket.and_then(|ticket| lock(&ticket.0).take()).unzip();
        let verifier = verifier.unwrap_or_else(|| self.verifier());
        verifier.has_checked.store(false, Ordering::Relaxed);
        let tickets = Arc::new(ClientTickets {
            shown: Mutex::new(session),
            received: Mutex::default(),
        });
        let mut config = rustls::ClientConfig::builder_with_details(self.provider.clone(), self.dates.clone())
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
    pub fn server(&self, gives_tickets: bool, takes_early: bool) -> Result<(rustls::ServerConfig, Handshake), Error> {
        let verifier = self.verifier();
        let tickets = Arc::new(ServerTickets {
            sessions: self.sessions.clone(),
            given: Mutex::default(),
        });
        let mut config = rustls::ServerConfig::builder_with_details(self.provider.clone(), self.dates.clone())
            .with_protocol_versions(VERSIONS)?
            .with_client_cert_verifier(verifier.clone())
            .with_cert_resolver(self.identity.clone());
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.session_storage = tickets.clone();
        config.ignore_client_order = true; // a client may prefer a slower cipher
        config.send_tls13_tickets = usize::from(gives_tickets);
        config.max_early_data_size = if takes_early { u32::MAX } else { 0 };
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
        /// Until it leaves with a ticket, so that no two connections use it.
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

    /// Whether the handshake is complete, and the peer has shown no certificate in it.
    pub fn lacks_certificate(&self) -> bool {
        matches!(self.state, State::Complete { has_certificate, .. } if !has_certificate)
    }

    /// Return the first ticket that the server has sent, once.
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        let (State::Complete { verifier, .. }, Tickets::Client(tickets)) = (&mut self.state, &self.tickets) else {
            return None;
        };
        let session = lock(&tickets.received).take()?;
        Some(Ticket(Mutex::new(Some((session, verifier.take()?)))))
    }

    /// Accept the tickets that the client got, because it is verified, until its certificate expires.
    pub fn confirm_tickets(&self, until: f64) {
        if let Tickets::Server(tickets) = &self.tickets {
            let names = std::mem::take(&mut *lock(&tickets.given));
            tickets.sessions.confirm(&names, until);
        }
    }
}

/// This side's certificate, which both roles show.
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

/// Checks that a peer holds the key of the certificate that it shows. It serves one handshake at a time.
#[derive(Debug)]
struct PeerVerifier {
    provider: Arc<CryptoProvider>,
    fallback: Arc<PythonVerifier>,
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
    Err(Error::General("only TLS 1.3 is spoken here".into()))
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

/// A ticket of another node, to be shown once.
#[pyclass(frozen)]
pub struct Ticket(Mutex<Option<(Tls13ClientSessionValue, Arc<PeerVerifier>)>>);

/// The tickets of one dialled connection: the one to show, and the one that it receives.
#[derive(Debug)]
struct ClientTickets {
    shown: Mutex<Option<Tls13ClientSessionValue>>,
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
        lock(&self.shown).take()
    }
}

/// This side's half of the tickets that it gave away.
///
/// A ticket is valid once its peer is verified, and is used once. The oldest are dropped first.
pub struct Sessions {
    dates: Arc<Dates>,
    size: usize,
    lifetime: f64,
    given: Mutex<Given>,
}

#[derive(Default)]
struct Given {
    by_name: HashMap<Vec<u8>, Session>,
    order: VecDeque<Vec<u8>>,
}

struct Session {
    value: Vec<u8>,
    /// When the ticket expires, and the certificate behind it; None until the peer is verified.
    expires_at: Option<(f64, f64)>,
}

impl Sessions {
    fn new(dates: Arc<Dates>, size: usize, lifetime: f64) -> Self {
        Self {
            dates,
            size,
            lifetime,
            given: Mutex::default(),
        }
    }

    pub fn clear(&self) {
        *lock(&self.given) = Given::default();
    }

    pub fn count(&self) -> usize {
        lock(&self.given).by_name.len()
    }

    fn put(&self, name: Vec<u8>, value: Vec<u8>) {
        let mut given = lock(&self.given);
        let Given { by_name, order } = &mut *given;
        let expires_at = None;
        by_name.insert(name.clone(), Session { value, expires_at });
        order.push_back(name);
        while by_name.len() > self.size {
            let Some(oldest) = order.pop_front() else { break };
            by_name.remove(&oldest);
        }
        if order.len() > 2 * self.size {
            order.retain(|name| by_name.contains_key(name)); // without those that were used
        }
    }

    fn take(&self, name: &[u8]) -> Option<Vec<u8>> {
        let session = lock(&self.given).by_name.remove(name)?;
        let (ticket, certificate) = session.expires_at?;
        let is_valid = self.dates.steady() < ticket && self.dates.wall() < certificate;
        is_valid.then_some(session.value)
    }

    /// Accept tickets from now on, because their peer is verified, until its certificate expires.
    fn confirm(&self, names: &[Vec<u8>], until: f64) {
        let expires_at = (self.dates.steady() + self.lifetime, until);
        let mut given = lock(&self.given);
        for name in names {
            if let Some(session) = given.by_name.get_mut(name) {
                session.expires_at = Some(expires_at);
            }
        }
    }
}

/// The tickets of one accepted connection.
struct ServerTickets {
    sessions: Arc<Sessions>,
    /// The names of those that its client got.
    given: Mutex<Vec<Vec<u8>>>,
}

impl fmt::Debug for ServerTickets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerTickets")
    }
}

impl StoresServerSessions for ServerTickets {
    fn put(&self, name: Vec<u8>, value: Vec<u8>) -> bool {
        lock(&self.given).push(name.clone());
        self.sessions.put(name, value);
        true
    }

    fn get(&self, _: &[u8]) -> Option<Vec<u8>> {
        None // of TLS 1.2
    }

    fn take(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.sessions.take(name)
    }

    fn can_cache(&self) -> bool {
        self.sessions.size > 0
    }
}
