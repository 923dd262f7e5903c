//! Congestion control: quinn's CUBIC (RFC 9438) or BBR, with these changes.
//!
//! * The window stays open during the handshake. Quinn would stall if early data filled it and the client's last packet
//!   had to wait: the server acknowledges nothing before it has that packet.
//! * Paths with short round trips are not paced.
//! * A reduction of the window is undone if the packets that caused it were probably only late.
//! * The window of BBR is bounded by what the path has delivered.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn_proto::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use crate::connection::MAX_BURST_BYTES;
use crate::delivery::Delivery;
use crate::reordering::{Reordering, LEAST_THRESHOLD};

/// Packets in the first window (RFC 9002, 7.2).
const FIRST_PACKETS: u64 = 10;
/// Packets that may be in flight during the handshake, whatever is lost.
const HANDSHAKE_PACKETS: u64 = 20;
/// Pacing would take longer than shorter round trips, because event loops sleep for whole milliseconds.
const SHORT: Duration = Duration::from_millis(2);
/// Quinn paces no window of this size.
const UNPACED: u64 = 1 << 33;
/// Round trips for which a reduction of the window can be undone.
const UNDO_ROUND_TRIPS: u32 = 4;

/// What a connection and its controller tell each other.
pub struct Flight {
    pub is_handshaking: AtomicBool,
    /// Bytes that the peer has not acknowledged, of packets that ask for it.
    pub bytes: AtomicU64,
    /// The bits of an `f32`.
    loss_threshold: AtomicU32,
}

impl Flight {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            is_handshaking: AtomicBool::new(true),
            bytes: AtomicU64::new(0),
            loss_threshold: AtomicU32::new(LEAST_THRESHOLD.to_bits()),
        })
    }

    /// After how many round-trip times an overtaken packet should count as lost.
    pub fn loss_threshold(&self) -> f32 {
        f32::from_bits(self.loss_threshold.load(Ordering::Relaxed))
    }
}

/// Makes the controller of one connection.
pub struct Congestion {
    flight: Arc<Flight>,
    packet_bytes: u64,
    uses_bbr: bool,
}

impl Congestion {
    pub fn new(max_datagram_bytes: u16, uses_bbr: bool, flight: Arc<Flight>) -> Self {
        Self {
            flight,
            packet_bytes: max_datagram_bytes.into(),
            uses_bbr,
        }
    }
}

impl ControllerFactory for Congestion {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let first_window = FIRST_PACKETS * self.packet_bytes;
        let inner = if self.uses_bbr {
            let mut config = BbrConfig::default();
            config.initial_window(first_window);
            Arc::new(config).build(now, current_mtu)
        } else {
            let mut config = CubicConfig::default();
            config.initial_window(first_window);
            Arc::new(config).build(now, current_mtu)
        };
        Box::new(Adjusted {
            inner,
            flight: self.flight.clone(),
            least: HANDSHAKE_PACKETS * self.packet_bytes,
            is_short: false,
            rtt: Duration::ZERO,
            reordering: Reordering::new(now),
            delivery: self.uses_bbr.then(|| Delivery::new(now)),
            undo: None,
        })
    }
}

/// One of quinn's controllers, with the changes that this file describes.
struct Adjusted {
    inner: Box<dyn Controller>,
    flight: Arc<Flight>,
    least: u64,
    /// Whether the path has a short round trip.
    is_short: bool,
    rtt: Duration,
    reordering: Reordering,
    /// Only with BBR.
    delivery: Option<Delivery>,
    undo: Option<Undo>,
}

/// The controller as it was before recent losses.
struct Undo {
    controller: Box<dyn Controller>,
    until: Instant,
}

impl Adjusted {
    fn bounded_window(&self) -> u64 {
        let bound = |delivery: &Delivery| delivery.max_window().max(self.least);
        self.inner.window().min(self.delivery.as_ref().map_or(u64::MAX, bound))
    }
}

impl Controller for Adjusted {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.flight.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.is_short = rtt.min() < SHORT;
        self.rtt = rtt.get();
        if !self.flight.is_handshaking.load(Ordering::Relaxed) {
            self.reordering.on_ack(now, sent, self.rtt); // until then, packets have numbers of several series
        }
        if let Some(delivery) = &mut self.delivery {
            delivery.on_ack(now, bytes, app_limited, rtt.min());
        }
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.flight.bytes.store(in_flight, Ordering::Relaxed);
        if self.reordering.on_end_acks(now, largest_acked) {
            let undo = self.undo.take().filter(|undo| now < undo.until);
            if let Some(undo) = undo.filter(|undo| undo.controller.window() > self.inner.window()) {
                self.inner = undo.controller;
            }
        }
        let threshold = self.reordering.threshold().to_bits();
        self.flight.loss_threshold.store(threshold, Ordering::Relaxed);
        self.inner.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if is_persistent {
            self.undo = None;
        } else if self.undo.as_ref().is_none_or(|undo| now >= undo.until) {
            self.undo = Some(Undo {
                controller: self.inner.clone_box(),
                until: now + UNDO_ROUND_TRIPS * self.rtt,
            });
        }
        if let Some(delivery) = &mut self.delivery {
            delivery.on_loss(lost_bytes);
        }
        self.inner.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.inner.on_mtu_update(new_mtu);
        if let Some(undo) = &mut self.undo {
            undo.controller.on_mtu_update(new_mtu);
        }
    }

    fn window(&self) -> u64 {
        let window = self.bounded_window();
        if self.flight.is_handshaking.load(Ordering::Relaxed) {
            window.max(self.least)
        } else if self.is_short && self.flight.bytes.load(Ordering::Relaxed) + MAX_BURST_BYTES as u64 <= window {
            UNPACED // what is sent at a time fits into the window
        } else {
            window
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.inner.metrics();
        metrics.congestion_window = self.bounded_window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            flight: self.flight.clone(),
            least: self.least,
            is_short: self.is_short,
            rtt: self.rtt,
            reordering: self.reordering.clone(),
            delivery: self.delivery.clone(),
            undo: None,
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
