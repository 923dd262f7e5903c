//! One connection, and its face in Python.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::panic::{catch_unwind, AssertUnwindSafe};
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use pyo3::exceptions::PyRuntimeError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyList, PyTuple};
use quinn_proto::{ConnectionError, ConnectionHandle, Dir, Event, FrameStats, StreamEvent, VarInt};
use rustls::pki_types::CertificateDer;

use crate::endpoint::{Endpoint, LinkId, FIRST_STREAMS};
#[cfg(target_os = "linux")]
use crate::socket::Local;
use crate::streams::{stream_id, Input, Streams};
use crate::tls::Handshake;
use crate::transport::Transport;

/// Ids that lead to a connection: those that quinn issues at a time, and some that were replaced.
const MAX_IDS: usize = 16;
/// Datagrams and bytes that the kernel takes at a time.
const MAX_BURST: usize = 64;
pub const MAX_BURST_BYTES: usize = 60_000;
/// Early data that fits into the first congestion window, beside the handshake.
const EARLY_DATAGRAMS: usize = 6;
/// Quinn announces a higher limit only if it is higher by more than an eighth.
const LEAST_MORE_STREAMS: u32 = 19;
/// Part of a bulk transfer, whose acknowledgements should not wait: datagrams may be missing.
pub const FULL_BYTES: usize = 1200;
const INTERNAL_ERROR: u64 = 1;

/// One connection.
pub struct Link {
    pub handle: ConnectionHandle,
    pub quic: quinn_proto::Connection,
    pub ids: VecDeque<Vec<u8>>,
    streams: Streams,
    address: Py<PyTuple>,
    remote: SocketAddr,
    /// Where the peer's datagrams arrive, if the socket is bound to every address.
    #[cfg(target_os = "linux")]
    pub local: Option<Local>,
    transport: Transport,
    pub handshake: Handshake,
    /// Streams that the peer may open per direction, in the end.
    max_streams: u32,
    /// Bytes that an unverified peer may still send, and those of them that early data may not use.
    allowance: Option<(usize, usize)>,
    /// When the idle timeout began: with input, or with the first output after it.
    active_at: Instant,
    has_spoken: bool,
    received: u64,
    sent: u64,
    /// Datagrams received since something was sent.
    unanswered: u32,
    /// Whether more than an acknowledgement may have to be sent.
    has_output: bool,
    /// Frames received that may need an answer, and packets lost.
    control: u64,
    /// Open streams of the peer at the last output; it may open others when they end.
    peer_streams: u64,
    pub panicked: Option<String>,
}

fn frames(stats: &FrameStats) -> u64 {
    let control = stats.crypto + stats.ping + stats.max_data + stats.max_stream_data + stats.new_connection_id;
    let limits = stats.max_streams_bidi + stats.max_streams_uni + stats.reset_stream + stats.stop_sending;
    stats.stream + control + limits + stats.retire_connection_id + u64::from(stats.handshake_done)
}

/// Run code of quinn; return the message of a panic.
pub fn caught<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).into()));
        text.unwrap_or_else(|| "no message".into())
    })
}

pub fn engine_error(text: &str) -> PyErr {
    PyRuntimeError::new_err(format!("panic in the native engine: {text}"))
}

impl Link {
    pub fn new(
        handle: ConnectionHandle,
        quic: quinn_proto::Connection,
        address: Py<PyTuple>,
        handshake: Handshake,
        transport: Transport,
        now: Instant,
    ) -> Self {
        Self {
            handle,
            remote: quic.remote_address(),
            quic,
            ids: VecDeque::new(),
            streams: Streams::default(),
            address,
            #[cfg(target_os = "linux")]
            local: None,
            transport,
            handshake,
            max_streams: FIRST_STREAMS,
            allowance: None,
            active_at: now,
            has_spoken: false,
            received: 0,
            sent: 0,
            unanswered: 0,
            has_output: true,
            control: 0,
            peer_streams: 0,
            panicked: None,
        }
    }

    /// Return this connection as a client's, which may send early data.
    pub fn dialled(mut self, max_datagram_bytes: u16) -> Self {
        self.streams
            .limit_early(EARLY_DATAGRAMS * usize::from(max_datagram_bytes));
        self
    }

    /// Add an id that leads to this connection; return one that no longer does.
    pub fn add_id(&mut self, id: Vec<u8>) -> Option<Vec<u8>> {
        self.ids.push_back(id);
        (self.ids.len() > MAX_IDS).then(|| self.ids.pop_front()).flatten()
    }

    /// Bound what an unverified peer may send; early data may use half of it.
    pub fn allow(&mut self, total: usize, used: usize) {
        self.allowance = Some((total.saturating_sub(used), total / 2));
    }

    /// Whether an unverified peer may send a datagram.
    pub fn has_room(&self, data: &[u8]) -> bool {
        self.allowance.is_none_or(|(left, reserved)| {
            let is_early = data.first().is_some_and(|first| first & 0xB0 == 0x90); // a long header of type 0-RTT
            data.len() <= left.saturating_sub(if is_early { reserved } else { 0 })
        })
    }

    /// Count a datagram of an unverified peer; return whether to process it.
    pub fn take_allowance(&mut self, data: &[u8]) -> bool {
        let has_room = self.has_room(data);
        if let (true, Some((left, _))) = (has_room, &mut self.allowance) {
            *left -= data.len();
        }
        has_room
    }

    /// Run code of quinn. A panic ends the connection: the next `take_events` raises an error.
    pub fn guarded<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.panicked.is_some() {
            return None;
        }
        let result = caught(|| run(self));
        result.map_err(|text| self.panicked = Some(text)).ok()
    }

    /// Note what a datagram has changed. Its source may have become the peer's address.
    pub fn heard(&mut self, now: Instant, source: Option<(SocketAddr, &Bound<'_, PyTuple>)>) {
        self.transport.follow_reordering(&mut self.quic);
        let stats = self.quic.stats();
        let (lost, stats) = (stats.path.lost_packets, stats.frame_rx);
        let received = frames(&stats) + stats.acks;
        let control = received - stats.stream - stats.acks + lost;
        self.has_output |= control != self.control;
        self.control = control;
        if received != self.received {
            if stats.handshake_done > 0 {
                self.transport.flight.is_handshaking.store(false, Ordering::Relaxed);
                // the server has the client's last packet
            }
            self.received = received;
            self.active_at = now;
            self.has_spoken = false;
        }
        if let Some((remote, address)) = source {
            if remote != self.remote && remote == self.quic.remote_address() {
                self.remote = remote;
                self.address = address.clone().unbind();
            }
        }
    }

    /// Count a datagram that the connection has processed.
    pub fn count_input(&mut self, bytes: usize) {
        self.unanswered += 1;
        self.has_output |= bytes >= FULL_BYTES;
    }

    /// Allow the peer more streams if it uses many, because quinn allocates memory for each that it may open.
    fn grow_streams(&mut self, dir: Dir) {
        let allowed = self.quic.max_concurrent_streams(dir);
        let open = self.quic.streams().remote_open_streams(dir);
        if 2 * open >= allowed && allowed < self.max_streams.into() {
            let doubled = u32::try_from(2 * allowed).unwrap_or(u32::MAX);
            let is_last = doubled >= self.max_streams - self.max_streams / 7; // quinn would keep a small rest to itself
            let wanted = if is_last { self.max_streams } else { doubled };
            self.quic.set_max_concurrent_streams(dir, wanted.into());
            self.has_output = true;
        }
    }

    /// Whether a flush would send something. One acknowledgement may wait for data or its timer.
    fn wants_flush(&mut self) -> bool {
        let has_output = self.has_output || self.streams.has_output || self.streams.buffered() > 0;
        has_output || self.unanswered > 1 || self.peer_streams != self.peer_streams() || self.quic.is_handshaking()
    }

    fn peer_streams(&mut self) -> u64 {
        let streams = self.quic.streams();
        streams.remote_open_streams(Dir::Bi) + streams.remote_open_streams(Dir::Uni)
    }

    /// Note what was sent; return whether the peer has to acknowledge it.
    fn spoke(&mut self, now: Instant) -> bool {
        let sent = frames(&self.quic.stats().frame_tx);
        let has_frames = sent != self.sent;
        self.sent = sent;
        if has_frames && !self.has_spoken {
            self.has_spoken = true;
            self.active_at = now;
        }
        has_frames
    }

    fn check(&self) -> PyResult<()> {
        match &self.panicked {
            Some(text) => Err(engine_error(text)),
            None => Ok(()),
        }
    }
}

/// The kinds of events, as `_native.pyi` lists them.
mod kind {
    pub const DATA: u8 = 0;
    pub const RESET: u8 = 1;
    pub const STOPPED: u8 = 2;
    pub const CONNECTED: u8 = 3;
    pub const MORE_STREAMS: u8 = 4;
    pub const CLOSED: u8 = 5;
    pub const TICKET: u8 = 6;
}

type Turn<'py> = (Bound<'py, PyList>, usize, bool, Option<f64>);
type PyBurst<'py> = (Bound<'py, PyBytes>, usize, Py<PyTuple>, bool);

/// Datagrams of equal size to send, which are in the endpoint's output; the last one may be shorter.
struct Burst {
    size: usize,
    segment_bytes: usize,
    #[cfg(target_os = "linux")]
    to: SocketAddr,
    /// Whether they probe the path for a larger size.
    is_probe: bool,
}

/// A connection of an `Endpoint`, by its number. After `release`, every method does nothing.
#[pyclass(subclass)]
pub struct Connection {
    endpoint: Py<Endpoint>,
    id: LinkId,
}

impl Connection {
    /// Put datagrams that may be sent now into the endpoint's output.
    fn next(&self, endpoint: &mut Endpoint, now: Instant) -> PyResult<Option<Burst>> {
        let Some(link) = endpoint.links.get_mut(&self.id) else {
            return Ok(None);
        };
        let in_flight = link.transport.flight.bytes.load(Ordering::Relaxed);
        (link.has_output, link.streams.has_output) = (false, false);
        link.peer_streams = link.peer_streams();
        endpoint.output.clear();
        let output = &mut endpoint.output;
        let burst = link.guarded(|link| {
            link.streams.take_turns(&mut link.quic);
            let most = (MAX_BURST_BYTES / usize::from(link.quic.current_mtu())).clamp(1, MAX_BURST);
            link.quic.poll_transmit(now, most, output)
        });
        link.check()?;
        let Some(Some(burst)) = burst else {
            return Ok(None);
        };
        link.unanswered = 0;
        if !link.spoke(now) {
            link.transport.flight.bytes.store(in_flight, Ordering::Relaxed); // nobody acknowledges acknowledgements
        }
        let segment_bytes = burst.segment_size.unwrap_or(burst.size);
        Ok(Some(Burst {
            size: burst.size,
            segment_bytes,
            #[cfg(target_os = "linux")]
            to: burst.destination,
            is_probe: segment_bytes > link.quic.current_mtu().into(),
        }))
    }

    /// Pass datagrams of equal size that may be sent now to a function, with their destination.
    fn transmit<T>(
        &self,
        py: Python<'_>,
        now: f64,
        wrap: impl FnOnce(&[u8], &Burst, &Py<PyTuple>) -> PyResult<T>,
    ) -> PyResult<Option<T>> {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let now = endpoint.clock.set(now);
        let Some(burst) = self.next(&mut endpoint, now)? else {
            return Ok(None);
        };
        let link = endpoint.links.get(&self.id);
        link.map(|link| wrap(&endpoint.output[..burst.size], &burst, &link.address))
            .transpose()
    }

    fn with<T: Default>(&self, py: Python<'_>, run: impl FnOnce(&mut Link) -> T) -> T {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let link = endpoint.links.get_mut(&self.id);
        link.and_then(|link| link.guarded(run)).unwrap_or_default()
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(endpoint: Py<Endpoint>, number: LinkId) -> Self {
        Self { endpoint, id: number }
    }

    #[getter]
    fn number(&self) -> LinkId {
        self.id
    }

    fn release(&self, py: Python<'_>) {
        self.endpoint.borrow_mut(py).release(self.id);
    }

    // --- the handshake

    /// The certificates of the peer, as DER, its own first; unverified.
    #[getter]
    fn peer_chain<'py>(&self, py: Python<'py>) -> Vec<Bound<'py, PyBytes>> {
        let chain = self.with(py, |link| {
            let identity = link.quic.crypto_session().peer_identity();
            identity.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok())
        });
        let chain = chain.map(|chain| *chain).unwrap_or_default();
        chain.iter().map(|certificate| PyBytes::new(py, certificate)).collect()
    }

    /// Whether the handshake is complete, and a ticket replaced the certificates.
    #[getter]
    fn is_resumed(&self, py: Python<'_>) -> bool {
        self.with(py, |link| {
            link.handshake.lacks_certificate() && link.quic.crypto_session().peer_identity().is_some()
        })
    }

    #[getter]
    fn can_send_early(&self, py: Python<'_>) -> bool {
        self.with(py, |link| link.quic.has_0rtt() && link.quic.is_handshaking())
    }

    #[getter]
    fn lost_early(&self, py: Python<'_>) -> bool {
        self.with(py, |link| {
            link.quic.has_0rtt() && !link.quic.is_handshaking() && !link.quic.accepted_0rtt()
        })
    }

    /// Accept any number of bytes, because the handshake is over.
    fn lift_allowance(&self, py: Python<'_>) {
        self.with(py, |link| link.allowance = None);
    }

    /// Accept the tickets that were given to the peer, until its certificate expires, because it is verified.
    fn confirm_tickets(&self, py: Python<'_>, expires_at: f64) {
        self.with(py, |link| link.handshake.confirm_tickets(expires_at));
    }

    // --- streams

    #[pyo3(signature = (*, unidirectional))]
    fn open_stream(&self, py: Python<'_>, unidirectional: bool) -> Option<u64> {
        let dir = if unidirectional { Dir::Uni } else { Dir::Bi };
        self.with(py, |link| link.streams.open(&mut link.quic, dir))
    }

    fn allow_more_streams(&self, py: Python<'_>, count: u32) {
        self.with(py, |link| {
            link.max_streams = FIRST_STREAMS.saturating_add(count.max(LEAST_MORE_STREAMS))
        });
    }

    #[pyo3(signature = (stream_id, data, *, end))]
    fn write(&self, py: Python<'_>, stream_id: u64, data: PyBackedBytes, end: bool) -> bool {
        let Some(stream) = self::stream_id(stream_id) else {
            return false;
        };
        self.with(py, |link| link.streams.write(&mut link.quic, stream, data, end))
    }

    fn abandon(&self, py: Python<'_>, stream_id: u64, code: u64) {
        if let Some(stream) = self::stream_id(stream_id) {
            self.with(py, |link| link.streams.abandon(&mut link.quic, stream, code));
        }
    }

    fn refuse(&self, py: Python<'_>, stream_id: u64, code: u64) {
        if let Some(stream) = self::stream_id(stream_id) {
            self.with(py, |link| link.streams.refuse(&mut link.quic, stream, code));
        }
    }

    /// Return what has happened, as tuples that begin with the kind, and the state after it: `unacknowledged_bytes`,
    /// `has_output` and `get_timer`.
    ///
    /// Raises RuntimeError if the engine has failed on this connection.
    fn take_events<'py>(&self, py: Python<'py>) -> PyResult<Turn<'py>> {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let link = endpoint.links.get_mut(&self.id);
        let events = link.and_then(|link| link.guarded(|link| take_events(py, link)));
        endpoint.exchange_events(self.id);
        let state = match endpoint.links.get_mut(&self.id) {
            Some(link) => {
                let state =
                    link.guarded(|link| (link.streams.buffered(), link.wants_flush(), link.quic.poll_timeout()));
                link.check()?;
                state
            }
            None => None,
        };
        let (unacknowledged, has_output, at) = state.unwrap_or_default();
        let events = events.unwrap_or_else(|| Ok(PyList::empty(py)))?;
        Ok((
            events,
            unacknowledged,
            has_output,
            at.map(|at| endpoint.clock.seconds(at)),
        ))
    }

    // --- output and time

    #[getter]
    fn has_output(&self, py: Python<'_>) -> bool {
        self.with(py, |link| link.wants_flush())
    }

    fn datagrams_to_send<'py>(&self, py: Python<'py>, now: f64) -> PyResult<Bound<'py, PyList>> {
        let datagrams = PyList::empty(py);
        let append = |data: &[u8], burst: &Burst, address: &Py<PyTuple>| {
            let mut each = data.chunks(burst.segment_bytes);
            each.try_for_each(|datagram| datagrams.append((PyBytes::new(py, datagram), address)))
        };
        while self.transmit(py, now, append)?.is_some() {}
        Ok(datagrams)
    }

    /// Return datagrams of equal size to send now, joined; None if there are no more.
    ///
    /// With them come their size, their destination, and whether they probe the path for a larger size.
    fn next_burst<'py>(&self, py: Python<'py>, now: f64) -> PyResult<Option<PyBurst<'py>>> {
        self.transmit(py, now, |data, burst, address| {
            let data = PyBytes::new(py, data);
            Ok((data, burst.segment_bytes, address.clone_ref(py), burst.is_probe))
        })
    }

    /// Send what may be sent now through the endpoint's socket.
    ///
    /// Returns how many datagrams the kernel has taken, and when the timer is due.
    #[cfg(target_os = "linux")]
    fn send_now(&self, py: Python<'_>, now: f64) -> PyResult<(usize, Option<f64>)> {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let now = endpoint.clock.set(now);
        let mut taken = 0;
        while let Some(burst) = self.next(&mut endpoint, now)? {
            let from = endpoint.links.get(&self.id).and_then(|link| link.local);
            let Endpoint { socket, output, .. } = &mut *endpoint;
            let (Some(socket), data) = (socket, &output[..burst.size]) else {
                break;
            };
            let sent = socket.send(data, burst.segment_bytes, burst.to, from);
            taken += sent.datagrams;
            if sent.is_too_large && !burst.is_probe {
                if let Some(link) = endpoint.links.get_mut(&self.id) {
                    link.guarded(|link| link.transport.shrink_datagrams(&mut link.quic, now));
                }
            }
        }
        let link = endpoint.links.get_mut(&self.id);
        let at = link.and_then(|link| link.guarded(|link| link.quic.poll_timeout()).flatten());
        Ok((taken, at.map(|at| endpoint.clock.seconds(at))))
    }

    /// Write to a stream, and send as `send_now` does; return whether the stream took the data, and the timer.
    #[cfg(target_os = "linux")]
    fn write_now(
        &self,
        py: Python<'_>,
        stream_id: u64,
        data: PyBackedBytes,
        now: f64,
    ) -> PyResult<(bool, Option<f64>)> {
        let is_written = self.write(py, stream_id, data, false);
        let (_, at) = self.send_now(py, now)?;
        Ok((is_written, at))
    }

    fn get_timer(&self, py: Python<'_>) -> Option<f64> {
        let at = self.with(py, |link| link.quic.poll_timeout())?;
        Some(self.endpoint.borrow(py).clock.seconds(at))
    }

    fn handle_timer(&self, py: Python<'_>, now: f64) -> PyResult<()> {
        let now = self.endpoint.borrow_mut(py).clock.set(now);
        self.with(py, |link| link.quic.handle_timeout(now));
        let mut endpoint = self.endpoint.borrow_mut(py);
        endpoint.exchange_events(self.id);
        endpoint.links.get(&self.id).map_or(Ok(()), Link::check)
    }

    fn send_ping(&self, py: Python<'_>, _uid: u64) {
        self.with(py, |link| link.quic.ping());
    }

    /// Seconds until the connection has been idle for too long if the peer stays silent, and the idle timeout.
    fn patience(&self, py: Python<'_>, now: f64) -> (f64, f64) {
        let now = self.endpoint.borrow_mut(py).clock.set(now);
        self.with(py, |link| {
            let left = (link.active_at + link.transport.idle_timeout).saturating_duration_since(now);
            (left.as_secs_f64(), link.transport.idle_timeout.as_secs_f64())
        })
    }

    /// Close the connection; the next datagrams tell the peer.
    fn close_now(&self, py: Python<'_>, code: u64, reason: &str) {
        let now = self.endpoint.borrow(py).clock.now();
        let code = VarInt::from_u64(code).unwrap_or(VarInt::MAX);
        let reason = Bytes::copy_from_slice(reason.as_bytes());
        self.with(py, |link| {
            link.quic.close(now, code, reason);
            link.streams.clear();
        });
    }

    // --- statistics

    fn get_peer_address(&self, py: Python<'_>) -> Option<Py<PyTuple>> {
        self.with(py, |link| Some(link.address.clone_ref(py)))
    }

    #[getter]
    fn connection_ids<'py>(&self, py: Python<'py>) -> Vec<Bound<'py, PyBytes>> {
        self.with(py, |link| link.ids.iter().map(|id| PyBytes::new(py, id)).collect())
    }

    #[getter]
    fn smoothed_rtt(&self, py: Python<'_>) -> f64 {
        self.with(py, |link| {
            let is_measured = link.quic.stats().frame_rx.acks > 0;
            if is_measured {
                link.quic.rtt().as_secs_f64()
            } else {
                0.0
            }
        })
    }

    #[getter]
    fn congestion_window(&self, py: Python<'_>) -> u64 {
        self.with(py, |link| link.quic.congestion_state().metrics().congestion_window)
    }

    #[getter]
    fn bytes_in_flight(&self, py: Python<'_>) -> u64 {
        self.with(py, |link| link.transport.flight.bytes.load(Ordering::Relaxed))
    }

    #[getter]
    fn unacknowledged_bytes(&self, py: Python<'_>) -> usize {
        self.with(py, |link| link.streams.buffered())
    }

    #[getter]
    fn open_streams(&self, py: Python<'_>) -> usize {
        self.with(py, |link| link.streams.count())
    }
}

fn take_events<'py>(py: Python<'py>, link: &mut Link) -> PyResult<Bound<'py, PyList>> {
    let events = PyList::empty(py);
    let mut fill = || -> PyResult<()> {
        for (id, code) in link.streams.take_refused() {
            events.append((kind::RESET, u64::from(id), u64::from(code)))?;
        }
        while let Some(event) = link.quic.poll() {
            match event {
                Event::Connected => {
                    link.handshake.complete();
                    if link.quic.has_0rtt() && link.quic.side().is_client() && !link.quic.accepted_0rtt() {
                        link.streams.clear();
                    }
                    if link.quic.side().is_server() {
                        link.transport.flight.is_handshaking.store(false, Ordering::Relaxed);
                    }
                    link.streams.end_handshake(&mut link.quic);
                    events.append((kind::CONNECTED,))?;
                }
                Event::ConnectionLost { reason } => {
                    if let Some((code, is_application, message, by_peer, is_silent)) = end_of(reason) {
                        events.append((kind::CLOSED, code, is_application, message, by_peer, is_silent))?;
                    }
                }
                Event::Stream(event) => stream_event(py, link, &events, event)?,
                Event::HandshakeDataReady | Event::DatagramReceived | Event::DatagramsUnblocked => {}
            }
        }
        if let Some(ticket) = link.handshake.take_ticket() {
            events.append((kind::TICKET, ticket))?;
        }
        Ok(())
    };
    fill().map(|()| events)
}

fn stream_event(py: Python<'_>, link: &mut Link, events: &Bound<'_, PyList>, event: StreamEvent) -> PyResult<()> {
    match event {
        StreamEvent::Opened { dir } => {
            for id in link.streams.accept(&mut link.quic, dir) {
                add_input(py, events, link.streams.read(&mut link.quic, id))?;
            }
            link.grow_streams(dir);
        }
        StreamEvent::Readable { id } => add_input(py, events, link.streams.read(&mut link.quic, id))?,
        StreamEvent::Writable { id } => link.streams.continue_writing(&mut link.quic, id),
        StreamEvent::Finished { id } => link.streams.end_sending(id),
        StreamEvent::Stopped { id, error_code } => {
            link.streams.abandon(&mut link.quic, id, error_code.into());
            events.append((kind::STOPPED, u64::from(id), u64::from(error_code)))?;
        }
        StreamEvent::Available { .. } => events.append((kind::MORE_STREAMS,))?,
    }
    Ok(())
}

fn add_input(py: Python<'_>, events: &Bound<'_, PyList>, input: Option<Input>) -> PyResult<()> {
    match input {
        Some(Input::Data(id, chunks, end)) => {
            let data = join(py, &chunks)?;
            events.append((kind::DATA, u64::from(id), data, end))
        }
        Some(Input::Reset(id, code)) => events.append((kind::RESET, u64::from(id), u64::from(code))),
        None => Ok(()),
    }
}

fn join<'py>(py: Python<'py>, chunks: &[Bytes]) -> PyResult<Bound<'py, PyBytes>> {
    if let [only] = chunks {
        return Ok(PyBytes::new(py, only));
    }
    let size = chunks.iter().map(Bytes::len).sum::<usize>();
    // SAFETY: the object is new and has room for all chunks, which are copied before anybody else sees it. PyO3 would
    // fill it with zeros first.
    unsafe {
        let joined = Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(std::ptr::null(), size as isize))?;
        let mut at = ffi::PyBytes_AsString(joined.as_ptr()).cast::<u8>();
        for chunk in chunks {
            at.copy_from_nonoverlapping(chunk.as_ptr(), chunk.len());
            at = at.add(chunk.len());
        }
        Ok(joined.cast_into_unchecked())
    }
}

/// Code, whether it is the application's, message, whether the peer closed, and whether the end was silent.
fn end_of(reason: ConnectionError) -> Option<(u64, bool, String, bool, bool)> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    Some(match reason {
        ConnectionError::ApplicationClosed(close) => (close.error_code.into(), true, text(&close.reason), true, false),
        ConnectionError::ConnectionClosed(close) => (close.error_code.into(), false, text(&close.reason), true, false),
        ConnectionError::TransportError(error) => (error.code.into(), false, error.reason, false, false),
        ConnectionError::TimedOut => (INTERNAL_ERROR, false, "Idle timeout".into(), false, true),
        ConnectionError::Reset => (
            INTERNAL_ERROR,
            false,
            "the peer has lost this connection, probably in a restart".into(),
            true,
            true,
        ),
        ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => {
            (INTERNAL_ERROR, false, reason.to_string(), false, false)
        }
        ConnectionError::LocallyClosed => return None, // Python knows
    })
}
