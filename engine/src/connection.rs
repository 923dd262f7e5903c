//! The methods of one connection, as Python calls them.

use std::time::Instant;

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyList, PyTuple};
use quinn_proto::{Dir, VarInt};
use rustls::pki_types::CertificateDer;

use crate::endpoint::{Endpoint, LinkId};
use crate::events::{self, Poll};
use crate::link::Link;
use crate::streams::stream_id;

/// Datagrams and bytes that the kernel takes at a time.
const MAX_BURST: usize = 64;
pub const MAX_BURST_BYTES: usize = 60_000;

/// Datagrams of equal size to send, which are in the endpoint's output; the last one may be shorter.
struct Burst {
    size: usize,
    segment_bytes: usize,
    #[cfg(target_os = "linux")]
    destination: std::net::SocketAddr,
    /// Whether they probe the path for a larger size.
    is_probe: bool,
}

/// A `Burst` for Python to send.
#[pyclass(frozen, get_all)]
pub struct Transmit {
    data: Py<PyBytes>,
    segment_bytes: usize,
    destination: Py<PyTuple>,
    is_probe: bool,
}

/// The result of `write_now`.
#[cfg(target_os = "linux")]
#[pyclass(frozen, get_all)]
pub struct Written {
    /// False if the stream was reset, stopped or finished.
    is_accepted: bool,
    timer: Option<f64>,
}

/// A connection of an `Endpoint`, by its number. After `release`, every method does nothing.
#[pyclass(subclass)]
pub struct Connection {
    endpoint: Py<Endpoint>,
    id: LinkId,
}

impl Connection {
    /// Put datagrams that may be sent now into the endpoint's output.
    fn poll_transmit(&self, endpoint: &mut Endpoint, now: Instant) -> PyResult<Option<Burst>> {
        let Some(link) = endpoint.links.get_mut(&self.id) else {
            return Ok(None);
        };
        let in_flight = link.transport.flight.bytes();
        link.before_transmit();
        endpoint.output.clear();
        let output = &mut endpoint.output;
        let burst = link.guarded(|link| {
            link.streams.update_priorities(&mut link.quic);
            link.announce_free_streams();
            let max_datagrams = (MAX_BURST_BYTES / usize::from(link.quic.current_mtu())).clamp(1, MAX_BURST);
            link.quic.poll_transmit(now, max_datagrams, output)
        });
        link.check()?;
        let Some(Some(burst)) = burst else {
            return Ok(None);
        };
        if !link.after_transmit(now) {
            link.transport.flight.set_bytes(in_flight); // packets with only acknowledgements are not in flight
        }
        let segment_bytes = burst.segment_size.unwrap_or(burst.size);
        Ok(Some(Burst {
            size: burst.size,
            segment_bytes,
            #[cfg(target_os = "linux")]
            destination: burst.destination,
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
        let Some(burst) = self.poll_transmit(&mut endpoint, now)? else {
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
        self.with(py, |link| link.allow_more_streams(count));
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
            self.with(py, |link| link.streams.reset(&mut link.quic, stream, code));
        }
    }

    fn refuse(&self, py: Python<'_>, stream_id: u64, code: u64) {
        if let Some(stream) = self::stream_id(stream_id) {
            self.with(py, |link| link.streams.stop(&mut link.quic, stream, code));
        }
    }

    /// Return the events since the last call, and the state after them.
    ///
    /// Raises RuntimeError if the engine has panicked on this connection.
    fn poll(&self, py: Python<'_>) -> PyResult<Poll> {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let mut poll = Poll::new(py);
        let link = endpoint.links.get_mut(&self.id);
        let collected = link.and_then(|link| link.guarded(|link| events::collect(py, link, &mut poll)));
        endpoint.exchange_events(self.id);
        let Endpoint { links, clock, .. } = &mut *endpoint;
        if let Some(link) = links.get_mut(&self.id) {
            link.guarded(|link| {
                poll.unacknowledged_bytes = link.streams.buffered();
                poll.has_output = link.has_output();
                poll.timer = link.quic.poll_timeout().map(|at| clock.seconds(at));
            });
            link.check()?;
        }
        collected.transpose()?;
        Ok(poll)
    }

    // --- output and time

    #[getter]
    fn has_output(&self, py: Python<'_>) -> bool {
        self.with(py, |link| link.has_output())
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

    /// Return datagrams of equal size to send now; None if there are no more.
    fn next_burst(&self, py: Python<'_>, now: f64) -> PyResult<Option<Transmit>> {
        self.transmit(py, now, |data, burst, address| {
            Ok(Transmit {
                data: PyBytes::new(py, data).unbind(),
                segment_bytes: burst.segment_bytes,
                destination: address.clone_ref(py),
                is_probe: burst.is_probe,
            })
        })
    }

    /// Send what may be sent now through the endpoint's socket; return how many datagrams the kernel has taken.
    #[cfg(target_os = "linux")]
    fn send_now(&self, py: Python<'_>, now: f64) -> PyResult<usize> {
        let mut endpoint = self.endpoint.borrow_mut(py);
        let now = endpoint.clock.set(now);
        let mut taken = 0;
        while let Some(burst) = self.poll_transmit(&mut endpoint, now)? {
            let from = endpoint.links.get(&self.id).and_then(|link| link.local);
            let Endpoint { socket, output, .. } = &mut *endpoint;
            let (Some(socket), data) = (socket, &output[..burst.size]) else {
                break;
            };
            let sent = socket.send(data, burst.segment_bytes, burst.destination, from);
            taken += sent.datagrams;
            if sent.is_too_large
                && !burst.is_probe
                && let Some(link) = endpoint.links.get_mut(&self.id)
            {
                link.guarded(|link| link.transport.shrink_datagrams(&mut link.quic, now));
            }
        }
        Ok(taken)
    }

    /// Write to a stream, and send as `send_now` does.
    #[cfg(target_os = "linux")]
    fn write_now(&self, py: Python<'_>, stream_id: u64, data: PyBackedBytes, now: f64) -> PyResult<Written> {
        let is_accepted = self.write(py, stream_id, data, false);
        self.send_now(py, now)?;
        let timer = self.get_timer(py);
        Ok(Written { is_accepted, timer })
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

    /// Return the seconds until the idle timeout expires if the peer stays silent.
    fn idle_time_left(&self, py: Python<'_>, now: f64) -> f64 {
        let now = self.endpoint.borrow_mut(py).clock.set(now);
        self.with(py, |link| {
            link.idle_deadline().saturating_duration_since(now).as_secs_f64()
        })
    }

    #[getter]
    fn idle_timeout(&self, py: Python<'_>) -> f64 {
        self.with(py, |link| link.transport.idle_timeout.as_secs_f64())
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
        self.with(py, |link| link.transport.flight.bytes())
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
