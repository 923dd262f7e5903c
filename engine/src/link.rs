//! The state of one connection: quinn's, and what rpcnet adds to it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Instant;

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyTuple;
use quinn_proto::{ConnectionHandle, Dir};

use crate::activity::Activity;
use crate::allowance::Allowance;
use crate::panics::{Panic, catch_panic};
#[cfg(target_os = "linux")]
use crate::socket::LocalAddress;
use crate::streams::Streams;
use crate::tls::Handshake;
use crate::transport::Transport;

/// Ids that lead to a connection: those that quinn issues at a time, and some that were replaced.
const MAX_IDS: usize = 16;
/// Early data that fits into the first congestion window, beside the handshake.
const EARLY_DATAGRAMS: usize = 6;
/// Streams that a peer may open per direction before it is verified.
const FIRST_STREAMS: u32 = 128;
/// Quinn announces a higher limit only if it is higher by more than an eighth.
const MIN_MORE_STREAMS: u32 = 19;

/// The source of a datagram, as quinn and as Python know it.
pub struct Source<'a, 'py> {
    pub remote: SocketAddr,
    pub address: &'a Bound<'py, PyTuple>,
}

pub struct Link {
    pub handle: ConnectionHandle,
    pub quic: quinn_proto::Connection,
    pub ids: VecDeque<Vec<u8>>,
    pub streams: Streams<PyBackedBytes>,
    pub address: Py<PyTuple>,
    remote: SocketAddr,
    /// Where the peer's datagrams arrive, if the socket is bound to every address.
    #[cfg(target_os = "linux")]
    pub local: Option<LocalAddress>,
    pub transport: Transport,
    pub handshake: Handshake,
    /// The limit to which the streams of the peer may grow, per direction.
    max_streams: u32,
    /// None for a dialled connection, and after the handshake.
    pub allowance: Option<Allowance>,
    pub activity: Activity,
    /// Open streams of the peer at the last output; it may open others when they end.
    peer_streams: u64,
    panic: Option<Panic>,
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
            streams: Streams::new(),
            address,
            #[cfg(target_os = "linux")]
            local: None,
            transport,
            handshake,
            max_streams: FIRST_STREAMS,
            allowance: None,
            activity: Activity::new(now),
            peer_streams: 0,
            panic: None,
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

    /// Run code of quinn. A panic ends the connection: `check` returns it from then on.
    pub fn guarded<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.panic.is_some() {
            return None;
        }
        let result = catch_panic(|| run(self));
        result.map_err(|panic| self.panic = Some(panic)).ok()
    }

    pub fn check(&self) -> PyResult<()> {
        self.panic.as_ref().map_or(Ok(()), |panic| Err(panic.clone().into()))
    }

    /// Record what datagrams have changed. Their source may have become the peer's address.
    pub fn after_input(&mut self, now: Instant, source: Option<Source<'_, '_>>) {
        self.transport.follow_reordering(&mut self.quic);
        let stats = self.quic.stats();
        if self.activity.after_input(now, &stats) && stats.frame_rx.handshake_done > 0 {
            self.transport.flight.confirm_handshake(); // quinn has no event for this frame
        }
        self.activity.notice_urgent_ack(now, &stats, self.quic.poll_timeout());
        if let Some(Source { remote, address }) = source
            && remote != self.remote
            && remote == self.quic.remote_address()
        {
            self.remote = remote;
            self.address = address.clone().unbind();
        }
    }

    /// Raise the limit of streams, because the peer is verified.
    pub fn allow_more_streams(&mut self, count: u32) {
        self.max_streams = FIRST_STREAMS.saturating_add(count.max(MIN_MORE_STREAMS));
    }

    /// Allow the peer more streams if it uses many, because quinn allocates memory for each that it may open.
    pub fn grow_streams(&mut self, dir: Dir) {
        let allowed = self.quic.max_concurrent_streams(dir);
        let open = self.quic.streams().remote_open_streams(dir);
        if 2 * open >= allowed && allowed < self.max_streams.into() {
            let doubled = u32::try_from(2 * allowed).unwrap_or(u32::MAX);
            let is_last = doubled >= self.max_streams - self.max_streams / 7; // quinn would keep a small rest to itself
            let wanted = if is_last { self.max_streams } else { doubled };
            self.quic.set_max_concurrent_streams(dir, wanted.into());
            self.activity.has_output = true;
        }
    }

    /// Tell a peer that is close to its limit about every further stream that it may open.
    ///
    /// Quinn only announces free streams when they exceed an eighth of the limit. If the other streams last for hours,
    /// a call would wait that long. Setting the limit to zero for a moment makes quinn announce all free streams, and
    /// does not revoke any stream that the peer may already open.
    pub fn announce_free_streams(&mut self) {
        for dir in [Dir::Bi, Dir::Uni] {
            let allowed = u32::try_from(self.quic.max_concurrent_streams(dir)).unwrap_or(self.max_streams);
            let open = self.quic.streams().remote_open_streams(dir);
            if 4 * open >= 3 * u64::from(allowed) {
                self.quic.set_max_concurrent_streams(dir, 0_u32.into());
                self.quic.set_max_concurrent_streams(dir, allowed.into());
            }
        }
    }

    /// Whether a flush would send something.
    pub fn has_output(&mut self) -> bool {
        let has_data = self.streams.has_output || self.streams.buffered() > 0;
        has_data
            || self.activity.should_send()
            || self.peer_streams != self.peer_streams()
            || self.quic.is_handshaking()
    }

    fn peer_streams(&mut self) -> u64 {
        let streams = self.quic.streams();
        streams.remote_open_streams(Dir::Bi) + streams.remote_open_streams(Dir::Uni)
    }

    /// Clear the reasons to send, because quinn is about to be asked for its output.
    pub fn before_transmit(&mut self) {
        self.activity.has_output = false;
        self.streams.has_output = false;
        self.peer_streams = self.peer_streams();
    }

    /// Record that datagrams were sent. Return whether the peer has to acknowledge them.
    pub fn after_transmit(&mut self, now: Instant) -> bool {
        self.activity.after_transmit(now, &self.quic.stats())
    }

    /// When the idle timeout expires if the peer stays silent.
    pub fn idle_deadline(&self) -> Instant {
        self.activity.idle_since + self.transport.idle_timeout
    }
}
