//! All connections of one UDP port: finds the connection of each datagram, and opens new ones.

#[cfg(target_os = "linux")]
pub mod socket_input;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, SocketAddrV6};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;
use pyo3::types::{PyBytes, PyTuple};
use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::{ConnectionEvent, ConnectionHandle, DatagramEvent, EndpointConfig, EndpointEvent};
use quinn_proto::{ConnectionId, ServerConfig};
use ring::{hkdf, hmac};

#[cfg(target_os = "linux")]
use self::socket_input::SocketInput;
use crate::allowance::Allowance;
use crate::clock::Clock;
use crate::ids::IdGenerator;
use crate::link::{Link, Source};
use crate::panics::{Panic, catch_panic};
use crate::signatures::{PythonKey, PythonVerifier};
#[cfg(target_os = "linux")]
use crate::socket::{LocalAddress, Socket, Traffic};
use crate::tls::{Handshake, Ticket, Tls};
use crate::transport::{SAFE_BYTES, Settings, Transport};

const MAX_UDP_PAYLOAD: u16 = 65527;
/// Hosts whose datagram size is remembered.
const MAX_SIZES: usize = 4096;

pub fn value_error(error: impl std::fmt::Display) -> PyErr {
    PyValueError::new_err(error.to_string())
}

/// The number of a connection; unlike quinn's handles, it is never used again.
pub type LinkId = u64;

#[pyclass]
pub struct Endpoint {
    quic: quinn_proto::Endpoint,
    pub clock: Clock,
    pub tls: Tls,
    ids: IdGenerator,
    token_key: Arc<hkdf::Prk>,
    pub links: HashMap<LinkId, Link>,
    by_handle: HashMap<ConnectionHandle, LinkId>,
    by_id: HashMap<Vec<u8>, LinkId>,
    next_link: LinkId,
    /// The largest datagrams that reached each host on its last connection.
    sizes: HashMap<IpAddr, u16>,
    pub output: Vec<u8>,
    #[cfg(target_os = "linux")]
    pub socket: Option<Socket>,
}

/// The first packet of a connection that another node opens, until Python accepts or rejects it.
#[pyclass(frozen)]
pub struct Incoming {
    quic: Mutex<Option<quinn_proto::Incoming>>,
    first_id: Vec<u8>,
    source: Py<PyTuple>,
    bytes: usize,
    /// Whether the client has proved its address with a token.
    #[pyo3(get)]
    is_proved: bool,
}

impl Incoming {
    fn take(&self) -> PyResult<quinn_proto::Incoming> {
        let taken = self.quic.lock().unwrap_or_else(PoisonError::into_inner).take();
        taken.ok_or_else(|| PyRuntimeError::new_err("this connection was already accepted or rejected"))
    }
}

/// A datagram that was dropped because its sender is not verified and has used up its allowance.
#[pyclass(frozen)]
pub struct OverAllowance;

/// What became of a datagram. Python gets the content of the variant.
#[derive(IntoPyObject)]
enum Received<'py> {
    Delivered(LinkId),
    OverAllowance(OverAllowance),
    NewConnection(Bound<'py, Incoming>),
    /// The datagram has no connection; this is the answer to it.
    Response(Bound<'py, PyBytes>),
}

/// The result of accepting a connection. Python gets the content of the variant.
#[derive(IntoPyObject)]
enum Accepted<'py> {
    Connection(LinkId),
    /// The first packet is invalid; this is the answer to it.
    Response(Bound<'py, PyBytes>),
}

/// What became of a datagram that quinn has assigned to a connection.
enum Routed {
    Delivered(LinkId),
    OverAllowance,
    /// The connection has been released.
    Gone,
}

fn socket_address(source: &Bound<'_, PyTuple>) -> PyResult<SocketAddr> {
    let (host, port): (PyBackedStr, u16) = source.extract()?;
    let (host, scope) = host.split_once('%').unwrap_or((&host, "0"));
    let ip: IpAddr = host.parse().map_err(value_error)?;
    Ok(match ip {
        IpAddr::V4(_) => SocketAddr::new(ip, port),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, port, 0, scope_number(scope)).into(),
    })
}

/// Return the number of a network interface; in a simulation, one that tells its name from others.
fn scope_number(scope: &str) -> u32 {
    scope.parse().unwrap_or_else(|_| {
        #[cfg(target_os = "linux")]
        if let Some(number) = crate::socket::interface_number(scope) {
            return number;
        }
        let fold = |sum: u32, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        scope.bytes().fold(7, fold)
    })
}

#[pymethods]
#[allow(clippy::too_many_arguments)] // these are Python signatures
impl Endpoint {
    /// `reset_key` outlives the process, unlike `seed`. `is_signed` checks the signatures that the engine cannot.
    #[new]
    fn new(
        seed: &[u8],
        reset_key: &[u8],
        now: f64,
        wall_now: f64,
        max_sessions: usize,
        ticket_lifetime: f64,
        is_signed: Py<PyAny>,
    ) -> PyResult<Self> {
        let clock = Clock::new(now, wall_now);
        let tls = Tls::new(
            clock.unix_clock.clone(),
            max_sessions,
            ticket_lifetime,
            Arc::new(PythonVerifier(is_signed)),
        );
        let reset_key = hmac::Key::new(hmac::HMAC_SHA256, reset_key);
        let ids = IdGenerator::new(seed, reset_key.clone());
        let key = |label: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, seed), label);
        let mut config = EndpointConfig::new(Arc::new(reset_key));
        let issued = ids.clone();
        let rng_seed = key(b"rng").as_ref().try_into().map_err(value_error)?;
        config
            .cid_generator(move || Box::new(issued.clone()))
            .min_reset_interval(Duration::ZERO) // Python limits how many it sends
            .supported_versions(vec![1])
            .grease_quic_bit(false) // it tells QUIC from membership datagrams
            .rng_seed(Some(rng_seed));
        config.max_udp_payload_size(MAX_UDP_PAYLOAD).map_err(value_error)?;
        let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(key(b"token").as_ref());
        let mut endpoint = Self {
            quic: quinn_proto::Endpoint::new(Arc::new(config), None, true, None),
            clock,
            tls,
            ids,
            token_key: Arc::new(token_key),
            links: HashMap::new(),
            by_handle: HashMap::new(),
            by_id: HashMap::new(),
            next_link: 0,
            sizes: HashMap::new(),
            output: Vec::new(),
            #[cfg(target_os = "linux")]
            socket: None,
        };
        let any = Settings {
            max_datagram_bytes: SAFE_BYTES,
            max_probe_bytes: 0,
            window_bytes: 1 << 20,
            idle_timeout: 60.0,
            uses_bbr: false,
        };
        let (server, _) = endpoint.server_config(&Transport::new(&any)?, false, false)?;
        endpoint.quic.set_server_config(Some(server));
        Ok(endpoint)
    }

    /// Use another certificate on new connections.
    ///
    /// The chain is DER, the key PKCS #8. `sign` is called instead if it is an RSA key that the engine cannot use.
    fn set_credentials(&self, chain: Vec<Vec<u8>>, key: Vec<u8>, sign: Py<PyAny>) -> PyResult<()> {
        self.tls
            .set_credentials(chain, key, Arc::new(PythonKey(Arc::new(sign))))
            .map_err(value_error)
    }

    /// Invalidate all tickets that this side has issued.
    fn clear_sessions(&self) {
        self.tls.sessions.clear();
    }

    /// The number of issued tickets that are still stored.
    #[getter]
    fn session_count(&self) -> usize {
        self.tls.sessions.count()
    }

    /// Open a connection and return its number.
    fn connect(
        &mut self,
        address: Bound<'_, PyTuple>,
        mut settings: Settings,
        ticket: Option<&Ticket>,
        is_early: bool,
        now: f64,
        wall_now: f64,
    ) -> PyResult<LinkId> {
        let remote = socket_address(&address)?;
        self.recall_size(remote.ip(), &mut settings);
        let (tls, handshake) = self.tls.client(ticket, is_early).map_err(value_error)?;
        let mut config =
            quinn_proto::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).map_err(value_error)?));
        let ids = self.ids.clone();
        let transport = Transport::new(&settings)?;
        config
            .transport_config(transport.config())
            .initial_dst_cid_provider(Arc::new(move || ids.random()));
        let now = self.clock.set(now);
        self.clock.unix_clock.set_wall(wall_now);
        let connect = || catch_panic(|| self.quic.connect(now, config, remote, &remote.ip().to_string()));
        let (connected, ids) = self.ids.issued_by(connect);
        let (handle, quic) = connected?.map_err(value_error)?;
        let link = Link::new(handle, quic, address.unbind(), handshake, transport, now);
        Ok(self.add(link.dialled(settings.max_datagram_bytes), ids))
    }

    /// Read and write a non-blocking UDP socket from now on, until `leave_socket` is called.
    #[cfg(target_os = "linux")]
    fn use_socket(&mut self, descriptor: i32) {
        self.socket = Some(Socket::new(descriptor));
    }

    #[cfg(target_os = "linux")]
    fn leave_socket(&mut self) {
        self.socket.iter_mut().for_each(Socket::leave);
    }

    #[cfg(target_os = "linux")]
    fn traffic(&self) -> Traffic {
        self.socket.as_ref().map(|socket| socket.traffic).unwrap_or_default()
    }

    /// Read datagrams from the socket, and process those of open connections. Raises OSError as sockets do.
    #[cfg(target_os = "linux")]
    fn read_socket(&mut self, py: Python<'_>, now: f64) -> PyResult<SocketInput> {
        let now = self.clock.set(now);
        let mut socket = self.socket.take().ok_or_else(|| value_error("there is no socket"))?;
        let input = self.read_all(py, now, &mut socket);
        self.socket = Some(socket);
        input
    }

    /// Process a datagram; return None if there is nothing more to do.
    fn receive<'py>(
        &mut self,
        py: Python<'py>,
        data: &[u8],
        source: Bound<'py, PyTuple>,
        now: f64,
    ) -> PyResult<Option<Received<'py>>> {
        let now = self.clock.set(now);
        let remote = socket_address(&source)?;
        let handled = self.handle(now, remote, data.into());
        Ok(match handled? {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => match self.deliver(handle, event, data) {
                Routed::Delivered(id) => {
                    self.after_input(
                        id,
                        now,
                        Some(Source {
                            remote,
                            address: &source,
                        }),
                    );
                    Some(Received::Delivered(id))
                }
                Routed::OverAllowance => Some(Received::OverAllowance(OverAllowance)),
                Routed::Gone => None,
            },
            Some(DatagramEvent::NewConnection(incoming)) => {
                let incoming = Incoming {
                    is_proved: incoming.remote_address_validated(),
                    first_id: first_id(data),
                    source: source.unbind(),
                    bytes: data.len(),
                    quic: Mutex::new(Some(incoming)),
                };
                Some(Received::NewConnection(Bound::new(py, incoming)?))
            }
            Some(DatagramEvent::Response(answer)) => {
                Some(Received::Response(PyBytes::new(py, &self.output[..answer.size])))
            }
            None => None,
        })
    }

    /// Accept a connection; return None if its first packet is invalid and gets no answer.
    ///
    /// `allowance` is the number of bytes that it may receive until `lift_allowance` is called.
    fn accept<'py>(
        &mut self,
        py: Python<'py>,
        incoming: &Incoming,
        mut settings: Settings,
        allowance: usize,
        issues_tickets: bool,
        accepts_early_data: bool,
        wall_now: f64,
    ) -> PyResult<Option<Accepted<'py>>> {
        self.clock.unix_clock.set_wall(wall_now);
        let quic = incoming.take()?;
        let remote = quic.remote_address();
        self.recall_size(remote.ip(), &mut settings);
        let transport = Transport::new(&settings)?;
        let (config, handshake) = self.server_config(&transport, issues_tickets, accepts_early_data)?;
        let now = self.clock.now();
        self.output.clear();
        let Self {
            quic: endpoint, output, ..
        } = self;
        let accept = || catch_panic(|| endpoint.accept(quic, now, output, Some(config)).map_err(Box::new));
        let (accepted, ids) = self.ids.issued_by(accept);
        let (handle, quic) = match accepted? {
            Ok(accepted) => accepted,
            Err(error) => {
                let answer = error
                    .response
                    .map(|answer| PyBytes::new(py, &self.output[..answer.size]));
                return Ok(answer.map(Accepted::Response));
            }
        };
        let source = incoming.source.clone_ref(py);
        let mut link = Link::new(handle, quic, source, handshake, transport, now);
        link.allowance = Some(Allowance::new(allowance, incoming.bytes));
        let address = incoming.source.bind(py);
        link.after_input(now, Some(Source { remote, address }));
        #[cfg(target_os = "linux")]
        if let Ok(info) = address.getattr("packet_info") {
            link.local = LocalAddress::from_info(info.extract()?);
        }
        let id = self.add(link, ids);
        self.route(id, incoming.first_id.clone());
        Ok(Some(Accepted::Connection(id)))
    }

    /// Return a packet that asks the client for a token.
    fn retry<'py>(&mut self, py: Python<'py>, incoming: &Incoming) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let quic = incoming.take()?;
        self.output.clear();
        let retry = || {
            let answer = self.quic.retry(quic, &mut self.output);
            answer.map_err(|error| self.quic.ignore(error.into_incoming())).ok()
        };
        let (answer, _) = self.ids.issued_by(|| catch_panic(retry)); // the id in the packet belongs to no connection
        Ok(answer?.map(|answer| PyBytes::new(py, &self.output[..answer.size])))
    }

    /// Forget a connection that was not accepted.
    fn ignore(&mut self, incoming: &Incoming) -> PyResult<()> {
        let quic = incoming.take()?;
        Ok(catch_panic(|| self.quic.ignore(quic))?)
    }

    /// Return the number of the connection that a datagram is addressed to, unless the connection would refuse it.
    fn find(&self, connection_id: &[u8], data: &[u8]) -> Option<LinkId> {
        let id = self.by_id.get(connection_id)?;
        let allowance = self.links.get(id)?.allowance.as_ref();
        allowance.is_none_or(|allowance| allowance.permits(data)).then_some(*id)
    }
}

/// Return the connection id that a long header is addressed to.
fn first_id(data: &[u8]) -> Vec<u8> {
    let size = usize::from(data.get(5).copied().unwrap_or(0));
    data.get(6..6 + size).unwrap_or_default().to_vec()
}

impl Endpoint {
    /// Let quinn find out what a datagram is; an answer to it is in `output`.
    fn handle(&mut self, now: Instant, remote: SocketAddr, data: BytesMut) -> Result<Option<DatagramEvent>, Panic> {
        self.output.clear();
        let Self { quic, output, .. } = self;
        let event = catch_panic(|| quic.handle(now, remote, None, None, data, output));
        if matches!(event, Ok(Some(DatagramEvent::Response(_)))) {
            self.ids.forget_issued(); // an answer may contain an id that belongs to no connection
        }
        event
    }

    /// Pass a datagram to its connection.
    fn deliver(&mut self, handle: ConnectionHandle, event: ConnectionEvent, data: &[u8]) -> Routed {
        let Some(&id) = self.by_handle.get(&handle) else {
            return Routed::Gone;
        };
        let Some(link) = self.links.get_mut(&id) else {
            return Routed::Gone;
        };
        if link.allowance.as_mut().is_some_and(|allowance| !allowance.take(data)) {
            return Routed::OverAllowance;
        }
        link.activity.on_datagram(data.len());
        // A stateless reset that follows the peer's close would replace its reason.
        if !link.quic.is_closed() {
            link.guarded(|link| link.quic.handle_event(event));
        }
        Routed::Delivered(id)
    }

    /// Record what the delivered datagrams have changed.
    fn after_input(&mut self, id: LinkId, now: Instant, source: Option<Source<'_, '_>>) {
        if let Some(link) = self.links.get_mut(&id) {
            link.after_input(now, source);
        }
        self.exchange_events(id);
    }

    fn server_config(
        &self,
        transport: &Transport,
        issues_tickets: bool,
        accepts_early_data: bool,
    ) -> PyResult<(Arc<ServerConfig>, Handshake)> {
        let (tls, handshake) = self
            .tls
            .server(issues_tickets, accepts_early_data)
            .map_err(value_error)?;
        let tls = QuicServerConfig::try_from(tls).map_err(value_error)?;
        let mut config = ServerConfig::new(Arc::new(tls), self.token_key.clone());
        config
            .transport_config(transport.config())
            .time_source(self.clock.unix_clock.clone());
        Ok((Arc::new(config), handshake))
    }

    fn add(&mut self, link: Link, ids: Vec<ConnectionId>) -> LinkId {
        let id = self.next_link;
        self.next_link += 1;
        self.by_handle.insert(link.handle, id);
        self.links.insert(id, link);
        self.assign_ids(id, ids);
        self.exchange_events(id);
        id
    }

    /// Pass events between a connection and quinn's endpoint, until there are none.
    pub fn exchange_events(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let endpoint = &mut self.quic;
        let mut ids = Vec::new();
        link.guarded(|link| {
            while let Some(event) = link.quic.poll_endpoint_events() {
                if event.is_drained() {
                    continue; // `release` reports this
                }
                let (answer, issued) = self.ids.issued_by(|| endpoint.handle_event(link.handle, event));
                ids.extend(issued);
                if let Some(answer) = answer {
                    link.quic.handle_event(answer);
                }
            }
        });
        self.assign_ids(id, ids);
    }

    fn assign_ids(&mut self, link: LinkId, ids: Vec<ConnectionId>) {
        for id in ids {
            self.route(link, id.to_vec());
        }
    }

    fn route(&mut self, link: LinkId, id: Vec<u8>) {
        if let Some(found) = self.links.get_mut(&link) {
            if let Some(old) = found.add_id(id.clone()) {
                self.unroute(link, &old);
            }
            self.by_id.insert(id, link);
        }
    }

    /// A client chooses its first id, so another connection may have the same by now.
    fn unroute(&mut self, link: LinkId, id: &[u8]) {
        if self.by_id.get(id) == Some(&link) {
            self.by_id.remove(id);
        }
    }

    /// Start with datagrams as large as those of the last connection, instead of searching for their size again.
    fn recall_size(&self, host: IpAddr, settings: &mut Settings) {
        if let Some(&size) = self.sizes.get(&host) {
            let min = settings.max_datagram_bytes;
            settings.max_datagram_bytes = size.clamp(min, settings.max_probe_bytes.max(min));
        }
    }

    /// Remember the size of datagrams that reach a host. After a failed handshake, forget it: they may be lost.
    fn remember_size(&mut self, link: &Link) {
        let host = link.quic.remote_address().ip();
        if !link.handshake.is_complete() {
            self.sizes.remove(&host);
            return;
        }
        if self.sizes.len() >= MAX_SIZES && !self.sizes.contains_key(&host) {
            self.sizes.clear();
        }
        self.sizes.insert(host, link.quic.current_mtu());
    }

    /// Forget a connection.
    pub fn release(&mut self, id: LinkId) {
        if let Some(link) = self.links.remove(&id) {
            self.remember_size(&link);
            self.by_handle.remove(&link.handle);
            for one in &link.ids {
                self.unroute(id, one);
            }
            let _ = catch_panic(|| self.quic.handle_event(link.handle, EndpointEvent::drained()));
        }
    }
}
