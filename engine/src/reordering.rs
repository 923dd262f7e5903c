//! How long to wait before a packet that others have overtaken counts as lost.
//!
//! RFC 9002 (6.1.2) allows a threshold that adapts, as that of RACK does for TCP (RFC 8985, 6.2). Quinn does not report
//! the acknowledgement of a packet that it has declared lost, so only packets within the threshold can be seen. The
//! threshold therefore stays well above the latest of them, and climbs within a few round trips if more come later.

use std::time::{Duration, Instant};

/// The threshold of a path that keeps the order, in round-trip times; that of RACK.
pub const MIN_THRESHOLD: f32 = 1.25;
/// The highest threshold, which bounds how late real congestion is noticed.
const MAX_THRESHOLD: f32 = 4.0;
/// The ratio of the threshold to the delay of the latest packet.
const HEADROOM: f32 = 1.4;
/// A rise by this factor means that packets were probably declared lost too early.
const CLEAR_RISE: f32 = 1.05;
/// The threshold falls by this factor whenever a lower one would have been enough for `DECAY_AFTER`.
const DECAY: f32 = 0.8;
const DECAY_AFTER: Duration = Duration::from_secs(10);

/// Watches the acknowledgements of one path.
#[derive(Clone)]
pub struct Reordering {
    threshold: f32,
    needed_at: Instant,
    latest_sent: Instant,
    largest_acked: Option<u64>,
    frame: Delays,
}

/// The longest delays among the packets of one ACK frame, in round-trip times.
#[derive(Clone, Default)]
struct Delays {
    all: f32,
    overtaken: f32,
}

impl Reordering {
    pub fn new(now: Instant) -> Self {
        Self {
            threshold: MIN_THRESHOLD,
            needed_at: now,
            latest_sent: now,
            largest_acked: None,
            frame: Delays::default(),
        }
    }

    /// In round-trip times.
    pub fn threshold(&self) -> f32 {
        self.threshold
    }

    /// Record a packet of an ACK frame; those of one frame come in the order in which they were sent.
    pub fn on_ack(&mut self, now: Instant, sent: Instant, rtt: Duration) {
        let delay = (now - sent).as_secs_f32() / rtt.as_secs_f32().max(1e-6);
        self.frame.all = self.frame.all.max(delay);
        if sent < self.latest_sent {
            self.frame.overtaken = self.frame.overtaken.max(delay);
        }
        self.latest_sent = self.latest_sent.max(sent);
    }

    /// End an ACK frame. Return whether recent losses were probably only late packets.
    pub fn on_end_acks(&mut self, now: Instant, largest_acked: Option<u64>) -> bool {
        let frame = std::mem::take(&mut self.frame);
        // The packets of a burst have one time, so only their numbers show that one has overtaken another.
        let has_advanced = largest_acked != self.largest_acked;
        self.largest_acked = largest_acked;
        let delay = if has_advanced { frame.overtaken } else { frame.all };
        let needed = (delay * HEADROOM).min(MAX_THRESHOLD);
        let has_risen = needed >= self.threshold * CLEAR_RISE;
        if needed >= self.threshold * DECAY {
            self.threshold = self.threshold.max(needed);
            self.needed_at = now;
        } else if now - self.needed_at > DECAY_AFTER {
            self.threshold = (self.threshold * DECAY).max(MIN_THRESHOLD);
            self.needed_at = now;
        }
        has_risen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(100);

    struct Path {
        start: Instant,
        reordering: Reordering,
    }

    impl Path {
        fn new() -> Self {
            let start = Instant::now();
            let reordering = Reordering::new(start);
            Self { start, reordering }
        }

        /// Acknowledge one packet; the times are in milliseconds.
        fn ack(&mut self, now: u64, sent: u64, largest: u64) -> bool {
            let at = |millis| self.start + Duration::from_millis(millis);
            self.reordering.on_ack(at(now), at(sent), RTT);
            self.reordering.on_end_acks(at(now), Some(largest))
        }
    }

    #[test]
    fn late_packets_in_order_leave_the_threshold() {
        let mut path = Path::new();
        assert!(!path.ack(100, 0, 1));
        assert!(!path.ack(900, 0, 2));
        assert!(!path.ack(990, 5, 3));
        assert_eq!(path.reordering.threshold(), MIN_THRESHOLD);
    }

    #[test]
    fn an_overtaken_packet_raises_the_threshold_above_its_delay() {
        for (sent, largest) in [(0, 3), (10, 2)] {
            let mut path = Path::new();
            path.ack(110, 10, 2);
            assert!(path.ack(sent + 120, sent, largest));
            assert!(path.reordering.threshold() > 1.6);
        }
    }

    #[test]
    fn the_threshold_is_bounded_and_stops_reporting_there() {
        let mut path = Path::new();
        path.ack(110, 10, 2);
        assert!(path.ack(5000, 0, 2));
        assert!(!path.ack(9000, 0, 2));
        assert_eq!(path.reordering.threshold(), MAX_THRESHOLD);
    }

    #[test]
    fn the_threshold_returns_when_the_path_keeps_the_order_again() {
        let mut path = Path::new();
        path.ack(110, 10, 2);
        path.ack(300, 0, 2);
        for second in 1..80 {
            path.ack(second * 1000 + 100, second * 1000, second + 2);
        }
        assert_eq!(path.reordering.threshold(), MIN_THRESHOLD);
    }
}
