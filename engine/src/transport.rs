//! The settings of one connection, and the two of them that change while it runs.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use quinn_proto::{MtuDiscoveryConfig, TransportConfig, VarInt};

use crate::congestion::{Congestion, Flight};
use crate::endpoint::value_error;
use crate::reordering::MIN_THRESHOLD;

/// The size of datagrams that every path carries (RFC 9000, 14).
pub const SAFE_BYTES: u16 = 1200;
/// Streams that a peer may open before it uses many: the permanent ones, and a few for large results. Quinn allocates
/// memory for each.
const INITIAL_BIDI_STREAMS: u32 = 80;
const INITIAL_UNI_STREAMS: u32 = 16;
/// A packet is lost if it is this many packets late. RFC 9002 (6.1.1) allows more than three, which a path may reorder
/// within a burst; in practice the time decides (`reordering.rs`).
const REORDERED_PACKETS: u32 = 1 << 10;
/// Quinn repeats a first packet after three times this: 0.2 s, as aioquic and Linux's TCP do at the earliest.
const INITIAL_RTT: Duration = Duration::from_millis(66);
/// Python bounds what it writes; the engine takes everything.
const UNLIMITED: u64 = 1 << 40;

/// The limits of one connection, as Python passes them.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct Settings {
    pub max_datagram_bytes: u16,
    /// The upper bound of path MTU discovery.
    pub max_probe_bytes: u16,
    pub window_bytes: u32,
    pub idle_timeout: f64,
    pub uses_bbr: bool,
}

/// Quinn's configuration of one connection; no other connection uses it.
pub struct Transport {
    config: Arc<TransportConfig>,
    loss_threshold: f32,
    pub flight: Arc<Flight>,
    pub idle_timeout: Duration,
}

impl Transport {
    pub fn new(settings: &Settings) -> PyResult<Self> {
        let mut config = TransportConfig::default();
        let window = VarInt::from_u32(settings.window_bytes);
        let idle_timeout = Duration::try_from_secs_f64(settings.idle_timeout).map_err(value_error)?;
        let flight = Flight::new();
        let congestion = Congestion::new(settings.max_datagram_bytes, settings.uses_bbr, flight.clone());
        let discovery = (settings.max_probe_bytes > SAFE_BYTES).then(|| {
            let mut discovery = MtuDiscoveryConfig::default();
            discovery.upper_bound(settings.max_probe_bytes);
            discovery
        });
        config
            .stream_receive_window(window)
            .receive_window(window)
            .send_window(UNLIMITED)
            .max_concurrent_bidi_streams(INITIAL_BIDI_STREAMS.into())
            .max_concurrent_uni_streams(INITIAL_UNI_STREAMS.into())
            .max_idle_timeout(Some(idle_timeout.try_into().map_err(value_error)?))
            .datagram_receive_buffer_size(None)
            .crypto_buffer_size(32 << 10)
            .initial_rtt(INITIAL_RTT)
            .initial_mtu(settings.max_datagram_bytes)
            .mtu_discovery_config(discovery)
            .packet_threshold(REORDERED_PACKETS)
            .time_threshold(MIN_THRESHOLD)
            .congestion_controller_factory(Arc::new(congestion));
        Ok(Self {
            config: Arc::new(config),
            loss_threshold: MIN_THRESHOLD,
            flight,
            idle_timeout,
        })
    }

    /// Return the configuration, for the one connection that this was made for.
    pub fn config(&self) -> Arc<TransportConfig> {
        self.config.clone()
    }

    /// Wait as long for late packets as the congestion control has found necessary.
    pub fn follow_reordering(&mut self, quic: &mut quinn_proto::Connection) {
        let threshold = self.flight.loss_threshold();
        if threshold != self.loss_threshold {
            self.loss_threshold = threshold;
            self.change(quic).time_threshold(threshold);
        }
    }

    /// Go back to the smallest datagrams and search for a size again, because the current one no longer fits the path.
    #[cfg(target_os = "linux")]
    pub fn shrink_datagrams(&mut self, quic: &mut quinn_proto::Connection, now: std::time::Instant) {
        self.change(quic).initial_mtu(SAFE_BYTES);
        quic.path_changed(now);
    }

    /// Quinn reads its configuration whenever it needs a value, but has no method to replace it.
    fn change<'a>(&'a mut self, _: &'a mut quinn_proto::Connection) -> &'a mut TransportConfig {
        // SAFETY: this is `Arc::get_mut_unchecked`, which is not stable yet: no other owner may use the value meanwhile.
        // The only other owner is the connection, which is borrowed exclusively for as long as the result lives.
        unsafe { &mut *Arc::as_ptr(&self.config).cast_mut() }
    }
}
