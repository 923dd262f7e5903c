//! Congestion control: quinn's CUBIC (RFC 9438) or BBR, with these changes.
//!
//! * The window stays open during the handshake. Quinn would stall if early data filled it and the client's last packet
//!   had to wait: the server acknowledges nothing before it has that packet.
//! * Paths with short round trips are not paced.
//! * A reduction of the window is undone if the packets that caused it were probably only late.
//! * The window of BBR is bounded by what the path has delivered.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quinn_proto::RttEstimator;
use quinn_proto::congestion::{BbrConfig, Controller, ControllerFactory, ControllerMetrics, CubicConfig};

use crate::connection::MAX_BURST_BYTES;
use crate::delivery::Delivery;
use crate::reordering::{MIN_THRESHOLD, Reordering};

/// Packets in the first window (RFC 9002, 7.2).
const INITIAL_PACKETS: u64 = 10;
/// Packets that may be in flight during the handshake, whatever is lost.
const HANDSHAKE_PACKETS: u64 = 20;
/// Pacing would take longer than shorter round trips, because event loops sleep for whole milliseconds.
const SHORT_RTT: Duration = Duration::from_millis(2);
/// Quinn paces no window of this size.
const UNPACED_WINDOW: u64 = 1 << 33;
/// Round trips for which a reduction of the window can be undone.
const UNDO_ROUND_TRIPS: u32 = 4;

/// The state that a connection shares with its controller.
pub struct Flight {
    is_handshaking: AtomicBool,
    bytes: AtomicU64,
    /// The bits of an `f32`.
    loss_threshold: AtomicU32,
}

impl Flight {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            is_handshaking: AtomicBool::new(true),
            bytes: AtomicU64::new(0),
            loss_threshold: AtomicU32::new(MIN_THRESHOLD.to_bits()),
        })
    }

    /// Record that the server has the client's last handshake packet (RFC 9001, 4.1.2).
    pub fn confirm_handshake(&self) {
        self.is_handshaking.store(false, Ordering::Relaxed);
    }

    fn is_handshaking(&self) -> bool {
        self.is_handshaking.load(Ordering::Relaxed)
    }

    /// The bytes of ack-eliciting packets that the peer has not acknowledged.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn set_bytes(&self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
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
        let initial_window = INITIAL_PACKETS * self.packet_bytes;
        let inner = if self.uses_bbr {
            let mut config = BbrConfig::default();
            config.initial_window(initial_window);
            Arc::new(config).build(now, current_mtu)
        } else {
            let mut config = CubicConfig::default();
            config.initial_window(initial_window);
            Arc::new(config).build(now, current_mtu)
        };
        Box::new(AdjustedController {
            inner,
            flight: self.flight.clone(),
            min_window: HANDSHAKE_PACKETS * self.packet_bytes,
            has_short_rtt: false,
            rtt: Duration::ZERO,
            reordering: Reordering::new(now),
            delivery: self.uses_bbr.then(|| Delivery::new(now)),
            undo: None,
        })
    }
}

/// One of quinn's controllers, with the changes that this file describes.
struct AdjustedController {
    inner: Box<dyn Controller>,
    flight: Arc<Flight>,
    min_window: u64,
    has_short_rtt: bool,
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

impl AdjustedController {
    fn bounded_window(&self) -> u64 {
        let bound = |delivery: &Delivery| delivery.max_window().max(self.min_window);
        self.inner.window().min(self.delivery.as_ref().map_or(u64::MAX, bound))
    }
}

impl Controller for AdjustedController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.flight.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.has_short_rtt = rtt.min() < SHORT_RTT;
        self.rtt = rtt.get();
        if !self.flight.is_handshaking() {
            self.reordering.on_ack(now, sent, self.rtt); // earlier packets are in other number spaces
        }
        if let Some(delivery) = &mut self.delivery {
            delivery.on_ack(now, bytes, app_limited, rtt.min());
        }
        self.inner.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.flight.set_bytes(in_flight);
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
        if self.flight.is_handshaking() {
            window.max(self.min_window)
        } else if self.has_short_rtt && self.flight.bytes() + MAX_BURST_BYTES as u64 <= window {
            UNPACED_WINDOW // what is sent at a time fits into the window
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
            min_window: self.min_window,
            has_short_rtt: self.has_short_rtt,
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

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u16 = 1200;
    const RTT: Duration = Duration::from_millis(100);

    /// Return CUBIC after the handshake.
    fn controller(now: Instant) -> AdjustedController {
        let flight = Flight::new();
        flight.confirm_handshake();
        let built = Arc::new(Congestion::new(PACKET, false, flight)).build(now, PACKET);
        let mut controller = *built.into_any().downcast::<AdjustedController>().unwrap();
        controller.rtt = RTT;
        controller
    }

    /// Return the window after a loss and the later acknowledgement of an overtaken packet, and the initial window.
    fn window_after_reordering(is_persistent: bool, delay: Duration) -> (u64, u64) {
        let start = Instant::now();
        let mut controller = controller(start);
        let (sent, lost_at) = (start + RTT, start + 2 * RTT);
        controller.reordering.on_ack(lost_at, sent, RTT);
        controller.on_end_acks(lost_at, 0, false, Some(2));
        controller.on_congestion_event(lost_at, sent, is_persistent, PACKET.into());
        assert!(controller.window() < controller.initial_window());
        controller.reordering.on_ack(lost_at + delay, start, RTT);
        controller.on_end_acks(lost_at + delay, 0, false, Some(2));
        assert!(controller.flight.loss_threshold() > MIN_THRESHOLD);
        (controller.window(), controller.initial_window())
    }

    #[test]
    fn losses_do_not_close_the_window_during_the_handshake() {
        let (start, flight) = (Instant::now(), Flight::new());
        let mut controller = Arc::new(Congestion::new(PACKET, false, flight.clone())).build(start, PACKET);
        controller.on_congestion_event(start + RTT, start + RTT, true, PACKET.into());
        assert_eq!(controller.window(), HANDSHAKE_PACKETS * u64::from(PACKET));
        flight.confirm_handshake();
        assert!(controller.window() < controller.initial_window());
    }

    #[test]
    fn a_late_packet_undoes_a_recent_reduction() {
        let (window, initial) = window_after_reordering(false, RTT);
        assert_eq!(window, initial);
    }

    #[test]
    fn old_reductions_and_persistent_congestion_are_not_undone() {
        for (is_persistent, delay) in [(false, UNDO_ROUND_TRIPS * RTT), (true, RTT)] {
            let (window, initial) = window_after_reordering(is_persistent, delay);
            assert!(window < initial);
        }
    }

    #[test]
    fn a_short_path_is_unpaced_while_a_burst_fits_into_the_window() {
        let (now, window) = (Instant::now(), 2 * MAX_BURST_BYTES as u64);
        let mut controller = controller(now);
        let mut config = CubicConfig::default();
        config.initial_window(window);
        controller.inner = Arc::new(config).build(now, PACKET);
        assert_eq!(controller.window(), window);
        controller.has_short_rtt = true;
        assert_eq!(controller.window(), UNPACED_WINDOW);
        assert_eq!(controller.metrics().congestion_window, window);
        controller.on_sent(now, MAX_BURST_BYTES as u64 + 1, 0);
        assert_eq!(controller.window(), window);
    }
}
