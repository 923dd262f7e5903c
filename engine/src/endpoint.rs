//! All connections of one UDP port: finds the connection of each datagram, and opens new ones.

#[cfg(target_os = "linux")]
mod socket_input;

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
use crate::clock::Clock;
use crate::connection::{caught, engine_error, Link};
use crate::ids::Ids;
#[cfg(target_os = "linux")]
use crate::socket::{Local, Socket, Traffic};
use crate::tls::{Handshake, Ticket, Tls};
use crate::transport::{Settings, Transport, SAFE_BYTES};

/// Streams that a peer may open per direction before it is verified.
pub const FIRST_STREAMS: u32 = 128;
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
    ids: Ids,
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

/// The first packet of a connection that another node opens, until Python has decided about it.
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
        taken.ok_or_else(|| PyRuntimeError::new_err("this connection was already decided about"))
    }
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
#[allow(clippy::too_many_arguments)] // Python names what it passes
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
        let tls = Tls::new(clock.dates.clone(), max_sessions, ticket_lifetime, is_signed);
        let reset_key = hmac::Key::new(hmac::HMAC_SHA256, reset_key);
        let ids = Ids::new(seed, reset_key.clone());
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

    /// Show another certificate on new connections.
    ///
    /// The chain is DER, the key PKCS #8. `sign` is called instead if it is an RSA key that the engine cannot use.
    fn set_credentials(&self, chain: Vec<Vec<u8>>, key: Vec<u8>, sign: Py<PyAny>) -> PyResult<()> {
        self.tls.set_credentials(chain, key, sign).map_err(value_error)
    }

    /// Forget this side's half of all tickets that it gave away.
    fn clear_sessions(&self) {
        self.tls.sessions.clear();
    }

    /// The number of such halves.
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
        self.clock.dates.set_wall(wall_now);
        let connect = || caught(|| self.quic.connect(now, config, remote, &remote.ip().to_string()));
        let (connected, ids) = self.ids.issued_by(connect);
        let (handle, quic) = connected.map_err(|text| engine_error(&text))?.map_err(value_error)?;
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
    fn read_socket<'py>(&mut self, py: Python<'py>, now: f64) -> PyResult<SocketInput<'py>> {
        let now = self.clock.set(now);
        let mut socket = self.socket.take().ok_or_else(|| value_error("there is no socket"))?;
        let input = self.read_all(py, now, &mut socket);
        self.socket = Some(socket);
        input
    }

    /// Process a datagram.
    ///
    /// Returns the number of its connection; or an `Incoming`; or the answer to a datagram without a connection; or
    /// None if nothing is to be done. The connection's number is inverted if the datagram exceeded its share of bytes.
    fn receive<'py>(
        &mut self,
        py: Python<'py>,
        data: &[u8],
        source: Bound<'py, PyTuple>,
        now: f64,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let now = self.clock.set(now);
        let remote = socket_address(&source)?;
        let handled = self.handle(now, remote, data.into());
        Ok(match handled.map_err(|text| engine_error(&text))? {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                let Some((id, has_taken)) = self.deliver(handle, event, data) else {
                    return Ok(None);
                };
                if !has_taken {
                    return Ok(Some((!(id as i64)).into_pyobject(py)?.into_any()));
                }
                self.note_input(id, now, Some((remote, &source)));
                Some(id.into_pyobject(py)?.into_any())
            }
            Some(DatagramEvent::NewConnection(incoming)) => {
                let incoming = Incoming {
                    is_proved: incoming.remote_address_validated(),
                    first_id: first_id(data),
                    source: source.unbind(),
                    bytes: data.len(),
                    quic: Mutex::new(Some(incoming)),
                };
                Some(Bound::new(py, incoming)?.into_any())
            }
            Some(DatagramEvent::Response(answer)) => Some(PyBytes::new(py, &self.output[..answer.size]).into_any()),
            None => None,
        })
    }

    /// Accept a connection and return its number; or the answer to a first packet that is invalid, if it gets one.
    ///
    /// `allowance` is the number of bytes that it may receive until `lift_allowance` is called.
    fn accept<'py>(
        &mut self,
        py: Python<'py>,
        incoming: &Incoming,
        mut settings: Settings,
        allowance: usize,
        gives_tickets: bool,
        takes_early: bool,
        wall_now: f64,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        self.clock.dates.set_wall(wall_now);
        let quic = incoming.take()?;
        let remote = quic.remote_address();
        self.recall_size(remote.ip(), &mut settings);
        let transport = Transport::new(&settings)?;
        let (config, handshake) = self.server_config(&transport, gives_tickets, takes_early)?;
        let now = self.clock.now();
        self.output.clear();
        let Self {
            quic: endpoint, output, ..
        } = self;
        let accept = || caught(|| endpoint.accept(quic, now, output, Some(config)).map_err(Box::new));
        let (accepted, ids) = self.ids.issued_by(accept);
        let (handle, quic) = match accepted.map_err(|text| engine_error(&text))? {
            Ok(accepted) => accepted,
            Err(error) => {
                let answer = error
                    .response
                    .map(|answer| PyBytes::new(py, &self.output[..answer.size]));
                return Ok(answer.map(Bound::into_any));
            }
        };
        let source = incoming.source.clone_ref(py);
        let mut link = Link::new(handle, quic, source, handshake, transport, now);
        link.allow(allowance, incoming.bytes);
        link.heard(now, Some((remote, incoming.source.bind(py))));
        #[cfg(target_os = "linux")]
        if let Ok(info) = incoming.source.bind(py).getattr("packet_info") {
            link.local = Local::from_info(info.extract()?);
        }
        let id = self.add(link, ids);
        self.route(id, incoming.first_id.clone());
        Ok(Some(id.into_pyobject(py)?.into_any()))
    }

    /// Return a packet that asks the client for a token.
    fn retry<'py>(&mut self, py: Python<'py>, incoming: &Incoming) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let quic = incoming.take()?;
        self.output.clear();
        let retry = || {
            let answer = self.quic.retry(quic, &mut self.output);
            answer.map_err(|error| self.quic.ignore(error.into_incoming())).ok()
        };
        let (answer, _) = self.ids.issued_by(|| caught(retry)); // the id in the packet belongs to no connection
        let answer = answer.map_err(|text| engine_error(&text))?;
        Ok(answer.map(|answer| PyBytes::new(py, &self.output[..answer.size])))
    }

    /// Forget a connection that was not accepted.
    fn ignore(&mut self, incoming: &Incoming) -> PyResult<()> {
        let quic = incoming.take()?;
        caught(|| self.quic.ignore(quic)).map_err(|text| engine_error(&text))
    }

    /// Return the number of the connection that a datagram is addressed to, unless the connection would refuse it.
    fn find(&self, connection_id: &[u8], data: &[u8]) -> Option<LinkId> {
        let id = self.by_id.get(connection_id)?;
        self.links.get(id)?.has_room(data).then_some(*id)
    }
}

/// Return the connection id that a long header is addressed to.
fn first_id(data: &[u8]) -> Vec<u8> {
    let size = usize::from(data.get(5).copied().unwrap_or(0));
    data.get(6..6 + size).unwrap_or_default().to_vec()
}

impl Endpoint {
    /// Let quinn find out what a datagram is; an answer to it is in `output`.
    fn handle(&mut self, now: Instant, remote: SocketAddr, data: BytesMut) -> Result<Option<DatagramEvent>, String> {
        self.output.clear();
        let Self { quic, output, .. } = self;
        let event = caught(|| quic.handle(now, remote, None, None, data, output));
        if matches!(event, Ok(Some(DatagramEvent::Response(_)))) {
            self.ids.forget_issued(); // an answer may contain an id that belongs to no connection
        }
        event
    }

    /// Pass a datagram to its connection. Return the number, and whether the connection could take it.
    fn deliver(&mut self, handle: ConnectionHandle, event: ConnectionEvent, data: &[u8]) -> Option<(LinkId, bool)> {
        let id = *self.by_handle.get(&handle)?;
        let link = self.links.get_mut(&id)?;
        let has_taken = link.take_allowance(data);
        if has_taken {
            link.count_input(data.len());
            // A stateless reset that follows the peer's close would replace its reason.
            if !link.quic.is_closed() {
                link.guarded(|link| link.quic.handle_event(event));
            }
        }
        Some((id, has_taken))
    }

    /// Note what datagrams have changed.
    fn note_input(&mut self, id: LinkId, now: Instant, source: Option<(SocketAddr, &Bound<'_, PyTuple>)>) {
        if let Some(link) = self.links.get_mut(&id) {
            link.heard(now, source);
        }
        self.exchange_events(id);
    }

    fn server_config(
        &self,
        transport: &Transport,
        gives_tickets: bool,
        takes_early: bool,
    ) -> PyResult<(Arc<ServerConfig>, Handshake)> {
        let (tls, handshake) = self.tls.server(gives_tickets, takes_early).map_err(value_error)?;
        let tls = QuicServerConfig::try_from(tls).map_err(value_error)?;
        let mut config = ServerConfig::new(Arc::new(tls), self.token_key.clone());
        config
            .transport_config(transport.config())
            .time_source(self.clock.dates.clone());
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
                    continue; // `release` says so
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
            let least = settings.max_datagram_bytes;
            settings.max_datagram_bytes = size.clamp(least, settings.max_probe_bytes.max(least));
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
            let _ = caught(|| self.quic.handle_event(link.handle, EndpointEvent::drained()));
        }
    }
}
