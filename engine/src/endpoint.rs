//! All connections of one UDP port: finds the connection of each datagram, and opens new ones.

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
use quinn_proto::{MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt};
use ring::{hkdf, hmac};

use crate::clock::Clock;
use crate::congestion::{Congestion, Flight};
use crate::connection::{caught, engine_error, Link, FULL_BYTES};
use crate::ids::{Ids, ID_BYTES};
#[cfg(target_os = "linux")]
use crate::socket::{Local, Message, Socket, MESSAGES};
use crate::tls::{Handshake, Ticket, Tls};

/// Streams that a peer may open per direction before it is verified.
pub const FIRST_STREAMS: u32 = 128;
/// Streams that a peer may open before it uses many: the permanent ones, and a few for large results. Quinn allocates
/// memory for each.
const LEAST_BIDI_STREAMS: u32 = 80;
const LEAST_UNI_STREAMS: u32 = 16;
/// Full datagrams that share memory; a peer can make a few bytes keep that of all of them.
#[cfg(target_os = "linux")]
const BLOCK_DATAGRAMS: usize = 8;
const MAX_UDP_PAYLOAD: u16 = 65527;
/// A packet is lost if it is this many packets late, or this many round-trip times. RFC 9002 (6.1.1) allows more than
/// three packets, which a path may reorder within a burst; the time is that of RACK for TCP (RFC 8985, 6.2).
const REORDERED_PACKETS: u32 = 1 << 10;
const REORDERED_TIME: f32 = 1.25;
/// Hosts whose datagram size is remembered.
const MAX_SIZES: usize = 4096;
/// Python bounds what it writes; the engine takes everything.
const UNLIMITED: u64 = 1 << 40;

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

/// The limits of one connection.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Settings {
    max_datagram_bytes: u16,
    /// What the path may turn out to carry.
    max_probe_bytes: u16,
    window_bytes: u32,
    idle_timeout: f64,
}

impl Settings {
    fn transport(&self, flight: Arc<Flight>) -> PyResult<Arc<TransportConfig>> {
        let mut config = TransportConfig::default();
        let window = VarInt::from_u32(self.window_bytes);
        let idle = Duration::try_from_secs_f64(self.idle_timeout).map_err(value_error)?;
        let congestion = Congestion::new(self.max_datagram_bytes, flight);
        let discovery = (self.max_probe_bytes > self.max_datagram_bytes).then(|| {
            let mut discovery = MtuDiscoveryConfig::default();
            discovery.upper_bound(self.max_probe_bytes);
            discovery
        });
        config
            .stream_receive_window(window)
            .receive_window(window)
            .send_window(UNLIMITED)
            .max_concurrent_bidi_streams(LEAST_BIDI_STREAMS.into())
            .max_concurrent_uni_streams(LEAST_UNI_STREAMS.into())
            .max_idle_timeout(Some(idle.try_into().map_err(value_error)?))
            .datagram_receive_buffer_size(None)
            .crypto_buffer_size(32 << 10)
            .initial_mtu(self.max_datagram_bytes)
            .mtu_discovery_config(discovery)
            .packet_threshold(REORDERED_PACKETS)
            .time_threshold(REORDERED_TIME)
            .congestion_controller_factory(Arc::new(congestion));
        Ok(Arc::new(config))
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
    #[new]
    fn new(seed: &[u8], now: f64, wall_now: f64, max_sessions: usize, ticket_lifetime: f64) -> PyResult<Self> {
        let clock = Clock::new(now, wall_now);
        let tls = Tls::new(clock.dates.clone(), max_sessions, ticket_lifetime);
        let ids = Ids::new(seed);
        let key = |label: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, seed), label);
        let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, key(b"reset").as_ref())));
        let issued = ids.clone();
        let rng_seed = key(b"rng").as_ref().try_into().map_err(value_error)?;
        config
            .cid_generator(move || Box::new(issued.clone()))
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
            max_datagram_bytes: 1200,
            max_probe_bytes: 0,
            window_bytes: 1 << 20,
            idle_timeout: 60.0,
        };
        let (server, _) = endpoint.server_config(&any, Flight::new(), false, false)?;
        endpoint.quic.set_server_config(Some(server));
        Ok(endpoint)
    }

    /// Show another certificate on new connections.
    ///
    /// The chain is DER, the key PKCS #8.
    fn set_credentials(&self, chain: Vec<Vec<u8>>, key: Vec<u8>) -> PyResult<()> {
        self.tls.set_credentials(chain, key).map_err(value_error)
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
        let flight = Flight::new();
        config
            .transport_config(settings.transport(flight.clone())?)
            .initial_dst_cid_provider(Arc::new(move || ids.random()));
        let now = self.clock.set(now);
        self.clock.dates.set_wall(wall_now);
        let connected = caught(|| self.quic.connect(now, config, remote, &remote.ip().to_string()));
        let (handle, quic) = connected.map_err(|text| engine_error(&text))?.map_err(value_error)?;
        let link = Link::new(
            handle,
            quic,
            address.unbind(),
            handshake,
            flight,
            settings.idle_timeout,
            now,
        );
        Ok(self.add(link.dialled(settings.max_datagram_bytes)))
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

    /// Datagrams received and their bytes, datagrams sent and their bytes, and those that the kernel did not take.
    #[cfg(target_os = "linux")]
    fn traffic(&self) -> (u64, u64, u64, u64, u64) {
        let traffic = self.socket.as_ref().map(|socket| socket.traffic).unwrap_or_default();
        let received = (traffic.received, traffic.received_bytes);
        (
            received.0,
            received.1,
            traffic.sent,
            traffic.sent_bytes,
            traffic.refused,
        )
    }

    /// Read datagrams from the socket, and process those of open connections.
    ///
    /// Returns the numbers of the connections, how many datagrams they took, how many exceeded their share of bytes, the
    /// datagrams that `receive` has to process, and whether more may wait. Raises OSError as sockets do.
    #[cfg(target_os = "linux")]
    fn read_socket<'py>(&mut self, py: Python<'py>, now: f64) -> PyResult<Input<'py>> {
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
        let flight = Flight::new();
        let (config, handshake) = self.server_config(&settings, flight.clone(), gives_tickets, takes_early)?;
        let now = self.clock.now();
        self.output.clear();
        let Self {
            quic: endpoint, output, ..
        } = self;
        let accepted = caught(|| endpoint.accept(quic, now, output, Some(config)).map_err(Box::new));
        let (handle, quic) = match accepted.map_err(|text| engine_error(&text))? {
            Ok(accepted) => accepted,
            Err(error) => {
                self.ids.take_issued();
                let answer = error
                    .response
                    .map(|answer| PyBytes::new(py, &self.output[..answer.size]));
                return Ok(answer.map(Bound::into_any));
            }
        };
        let source = incoming.source.clone_ref(py);
        let mut link = Link::new(handle, quic, source, handshake, flight, settings.idle_timeout, now);
        link.allow(allowance, incoming.bytes);
        link.heard(now, Some((remote, incoming.source.bind(py))));
        #[cfg(target_os = "linux")]
        if let Ok(info) = incoming.source.bind(py).getattr("packet_info") {
            link.local = Local::from_info(info.extract()?);
        }
        let id = self.add(link);
        self.route(id, incoming.first_id.clone());
        Ok(Some(id.into_pyobject(py)?.into_any()))
    }

    /// Return a packet that asks the client for a token.
    fn retry<'py>(&mut self, py: Python<'py>, incoming: &Incoming) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let quic = incoming.take()?;
        self.output.clear();
        let answer = caught(|| {
            let answer = self.quic.retry(quic, &mut self.output);
            answer.map_err(|error| self.quic.ignore(error.into_incoming())).ok()
        });
        self.ids.take_issued(); // the one in the packet belongs to no connection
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

/// What was read from a socket; see `Endpoint::read_socket`.
#[cfg(target_os = "linux")]
type Input<'py> = (Vec<LinkId>, usize, usize, Vec<Other<'py>>, bool);

/// A datagram, its source as sockets name it, and the control messages that came with it.
#[cfg(target_os = "linux")]
type Other<'py> = (
    Bound<'py, PyBytes>,
    Bound<'py, PyTuple>,
    Vec<(i32, i32, Bound<'py, PyBytes>)>,
);

#[cfg(target_os = "linux")]
fn other<'py>(py: Python<'py>, message: &Message, datagram: &[u8]) -> PyResult<Other<'py>> {
    let (host, port) = (message.source.ip().to_string(), message.source.port());
    let source = match message.source {
        SocketAddr::V4(_) => (host, port).into_pyobject(py)?,
        SocketAddr::V6(source) => (host, port, source.flowinfo(), source.scope_id()).into_pyobject(py)?,
    };
    let info = message.info.iter();
    let control = info.map(|(level, kind, info)| (*level, *kind, PyBytes::new(py, info)));
    Ok((PyBytes::new(py, datagram), source, control.collect()))
}

/// Memory for full datagrams that follow each other; a smaller one gets its own.
#[cfg(target_os = "linux")]
#[derive(Default)]
struct Block(BytesMut);

#[cfg(target_os = "linux")]
impl Block {
    fn copy(&mut self, datagram: &[u8]) -> BytesMut {
        if datagram.len() < FULL_BYTES {
            return datagram.into();
        }
        if self.0.capacity() < datagram.len() {
            self.0 = BytesMut::with_capacity(BLOCK_DATAGRAMS * datagram.len());
        }
        self.0.extend_from_slice(datagram);
        self.0.split()
    }
}

/// Return the connection id that a long header is addressed to.
fn first_id(data: &[u8]) -> Vec<u8> {
    let size = usize::from(data.get(5).copied().unwrap_or(0));
    data.get(6..6 + size).unwrap_or_default().to_vec()
}

/// Return the connection id that a datagram is addressed to; empty if it has none.
#[cfg(target_os = "linux")]
fn destination_id(data: &[u8]) -> &[u8] {
    let is_long = data.first().is_some_and(|first| first & 0x80 != 0);
    let (start, size) = if is_long {
        (6, data.get(5).map_or(0, |&size| usize::from(size)))
    } else {
        (1, ID_BYTES)
    };
    data.get(start..start + size).unwrap_or_default()
}

impl Endpoint {
    /// Let quinn find out what a datagram is; an answer to it is in `output`.
    fn handle(&mut self, now: Instant, remote: SocketAddr, data: BytesMut) -> Result<Option<DatagramEvent>, String> {
        self.output.clear();
        let Self { quic, output, .. } = self;
        let event = caught(|| quic.handle(now, remote, None, None, data, output));
        if matches!(event, Ok(Some(DatagramEvent::Response(_)))) {
            self.ids.take_issued(); // an answer may contain one that belongs to no connection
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
            link.guarded(|link| link.quic.handle_event(event));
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

    /// Read the socket until it is empty or has had its share, and process the datagrams.
    #[cfg(target_os = "linux")]
    fn read_all<'py>(&mut self, py: Python<'py>, now: Instant, socket: &mut Socket) -> PyResult<Input<'py>> {
        let mut input = (Vec::new(), 0, 0, Vec::new(), false);
        let mut left = MESSAGES;
        while left > 0 {
            let messages = match socket.read(left) {
                Err(_) if left < MESSAGES => return Ok(input), // errors of earlier datagrams stay in the kernel's queue
                other => other?,
            };
            self.process(py, now, socket, &messages, &mut input)?;
            if !socket.may_have_more {
                return Ok(input);
            }
            left = left.saturating_sub(messages.len());
        }
        input.4 = true;
        Ok(input)
    }

    /// Process datagrams that connections get from their peers' addresses, and return the others.
    #[cfg(target_os = "linux")]
    fn process<'py>(
        &mut self,
        py: Python<'py>,
        now: Instant,
        socket: &Socket,
        messages: &[Message],
        input: &mut Input<'py>,
    ) -> PyResult<()> {
        let (links, taken, refused, others, _) = input;
        let mut known = None; // a peer's datagrams usually follow each other
        let mut block = Block::default();
        for (message, datagram) in messages.iter().flat_map(|message| socket.datagrams(message)) {
            let way = Some((message.source, destination_id(datagram)));
            let is_known = way == known || self.is_known(message, datagram);
            known = if is_known { way } else { None };
            let event = is_known.then(|| self.handle(now, message.source, block.copy(datagram)));
            let Some(Ok(Some(DatagramEvent::ConnectionEvent(handle, event)))) = event else {
                others.push(other(py, message, datagram)?);
                continue;
            };
            *taken += 1;
            match self.deliver(handle, event, datagram) {
                Some((id, true)) if links.last() == Some(&id) => {}
                Some((id, true)) => {
                    if let Some(&last) = links.last() {
                        self.note_input(last, now, None);
                    }
                    links.push(id);
                }
                Some((_, false)) => *refused += 1,
                None => {}
            }
        }
        if let Some(&last) = links.last() {
            self.note_input(last, now, None);
        }
        Ok(())
    }

    /// Whether a datagram is for an open connection and comes from its peer's address.
    #[cfg(target_os = "linux")]
    fn is_known(&mut self, message: &Message, datagram: &[u8]) -> bool {
        let link = self.by_id.get(destination_id(datagram));
        let Some(link) = link.and_then(|id| self.links.get_mut(id)) else {
            return false;
        };
        if let (None, Some((_, _, info))) = (link.local, &message.info) {
            link.local = Local::from_info(info);
        }
        link.quic.remote_address() == message.source
    }

    fn server_config(
        &self,
        settings: &Settings,
        flight: Arc<Flight>,
        gives_tickets: bool,
        takes_early: bool,
    ) -> PyResult<(Arc<ServerConfig>, Handshake)> {
        let (tls, handshake) = self.tls.server(gives_tickets, takes_early).map_err(value_error)?;
        let tls = QuicServerConfig::try_from(tls).map_err(value_error)?;
        let mut config = ServerConfig::new(Arc::new(tls), self.token_key.clone());
        config
            .transport_config(settings.transport(flight.clone())?)
            .time_source(self.clock.dates.clone());
        Ok((Arc::new(config), handshake))
    }

    fn add(&mut self, link: Link) -> LinkId {
        let id = self.next_link;
        self.next_link += 1;
        self.by_handle.insert(link.handle, id);
        self.links.insert(id, link);
        self.assign_ids(id);
        self.exchange_events(id);
        id
    }

    /// Pass events between a connection and quinn's endpoint, until there are none.
    pub fn exchange_events(&mut self, id: LinkId) {
        let Some(link) = self.links.get_mut(&id) else {
            return;
        };
        let endpoint = &mut self.quic;
        link.guarded(|link| {
            while let Some(event) = link.quic.poll_endpoint_events() {
                if event.is_drained() {
                    continue; // `release` says so
                }
                if let Some(answer) = endpoint.handle_event(link.handle, event) {
                    link.quic.handle_event(answer);
                }
            }
        });
        self.assign_ids(id);
    }

    fn assign_ids(&mut self, link: LinkId) {
        for id in self.ids.take_issued() {
            debug_assert_eq!(id.len(), ID_BYTES);
            self.route(link, id.to_vec());
        }
    }

    fn route(&mut self, link: LinkId, id: Vec<u8>) {
        if let Some(found) = self.links.get_mut(&link) {
            if let Some(old) = found.add_id(id.clone()) {
                self.by_id.remove(&old);
            }
            self.by_id.insert(id, link);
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
    fn remember_size(&mut self, quic: &quinn_proto::Connection) {
        let host = quic.remote_address().ip();
        let received = quic.stats().frame_rx;
        if received.stream == 0 && received.handshake_done == 0 {
            self.sizes.remove(&host);
            return;
        }
        if self.sizes.len() >= MAX_SIZES && !self.sizes.contains_key(&host) {
            self.sizes.clear();
        }
        self.sizes.insert(host, quic.current_mtu());
    }

    /// Forget a connection.
    pub fn release(&mut self, id: LinkId) {
        if let Some(link) = self.links.remove(&id) {
            self.remember_size(&link.quic);
            self.by_handle.remove(&link.handle);
            for one in &link.ids {
                self.by_id.remove(one);
            }
            let _ = caught(|| self.quic.handle_event(link.handle, EndpointEvent::drained()));
        }
    }
}
