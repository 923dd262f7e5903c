//! The rate at which a path delivers data, which bounds the window of BBR.
//!
//! Quinn's BBR takes the rate from single acknowledgements. That overestimates it so much that it overflows the queue of
//! a bottleneck with every third packet. Here a sample lasts at least a round trip. As in later versions of BBR,
//! heavy loss lowers the bound, because it means that the queue is shorter than the window assumes.

use std::time::{Duration, Instant};

/// BBR's own constants: it uses the highest rate of ten round trips, and keeps twice their bytes in flight.
const SAMPLES: usize = 10;
const MAX_GAIN: f64 = 2.0;
/// Enough to find out whether the path has become faster.
const MIN_GAIN: f64 = 1.2;
/// A round trip that loses more than this share lowers the gain by a factor; any other raises it by a step.
const HEAVY_LOSS: f64 = 0.05;
const GAIN_FACTOR: f64 = 0.8;
const GAIN_STEP: f64 = 0.01;
/// On shorter paths, the event loops at both ends take longer than the network.
const MIN_ROUND: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub struct Delivery {
    /// Bytes per second, the newest first.
    rates: [f64; SAMPLES],
    began: Instant,
    bytes: u64,
    lost_bytes: u64,
    gain: f64,
    is_app_limited: bool,
    max_window: u64,
}

impl Delivery {
    pub fn new(now: Instant) -> Self {
        Self {
            rates: [0.0; SAMPLES],
            began: now,
            bytes: 0,
            lost_bytes: 0,
            gain: MAX_GAIN,
            is_app_limited: false,
            max_window: 0,
        }
    }

    /// The bytes that may be in flight; 0 before the first sample.
    pub fn max_window(&self) -> u64 {
        self.max_window
    }

    pub fn on_ack(&mut self, now: Instant, bytes: u64, is_app_limited: bool, min_rtt: Duration) {
        let (round, elapsed) = (min_rtt.max(MIN_ROUND), now - self.began);
        if elapsed >= round {
            let rate = self.bytes as f64 / elapsed.as_secs_f64();
            if !self.is_app_limited || rate > self.highest() {
                self.rates.rotate_right(1); // a sender without enough data says nothing against earlier rates
                self.rates[0] = rate;
            }
            self.gain = if self.lost_bytes as f64 > HEAVY_LOSS * (self.bytes + self.lost_bytes) as f64 {
                (self.gain * GAIN_FACTOR).max(MIN_GAIN)
            } else {
                (self.gain + GAIN_STEP).min(MAX_GAIN)
            };
            self.max_window = (self.gain * self.highest() * round.as_secs_f64()) as u64;
            (self.began, self.bytes, self.lost_bytes, self.is_app_limited) = (now, 0, 0, false);
        }
        self.bytes += bytes;
        self.is_app_limited |= is_app_limited;
    }

    pub fn on_loss(&mut self, bytes: u64) {
        self.lost_bytes += bytes;
    }

    fn highest(&self) -> f64 {
        self.rates.into_iter().fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(40);

    /// Acknowledge so many bytes every ten milliseconds, for a second.
    fn deliver(delivery: &mut Delivery, now: &mut Instant, bytes: u64, is_app_limited: bool) {
        for _ in 0..100 {
            *now += Duration::from_millis(10);
            for _ in 0..10 {
                delivery.on_ack(*now, bytes / 10, is_app_limited, RTT);
            }
        }
    }

    #[test]
    fn the_window_follows_the_path_but_not_an_idle_sender() {
        let mut now = Instant::now();
        let mut delivery = Delivery::new(now);
        for (bytes, is_app_limited, window) in [(10_000, false, 80_000), (100, true, 80_000), (1000, false, 8000)] {
            deliver(&mut delivery, &mut now, bytes, is_app_limited);
            assert!(delivery.max_window().abs_diff(window) <= 1);
        }
    }
}
