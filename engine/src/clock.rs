//! Time, as Python passes it: seconds on the scale of Trio's clock, which may be virtual.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use quinn_proto::TimeSource;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

/// Thirty years; `Instant`s have limits, Python's numbers have none.
const MAX_SECONDS: f64 = 1e9;

/// Translates between Python's seconds and `Instant`s.
pub struct Clock {
    origin: Instant,
    start: f64,
    now: Instant,
    pub unix_clock: Arc<UnixClock>,
}

impl Clock {
    pub fn new(now: f64, wall_now: f64) -> Self {
        let origin = Instant::now();
        let unix_clock = Arc::new(UnixClock {
            start: wall_now,
            elapsed: AtomicU64::new(0),
            wall: AtomicU64::new(0),
        });
        unix_clock.set_wall(wall_now);
        Self {
            origin,
            start: now,
            now: origin,
            unix_clock,
        }
    }

    /// Set the time; it never goes backwards.
    pub fn set(&mut self, now: f64) -> Instant {
        let elapsed = Duration::try_from_secs_f64((now - self.start).clamp(0.0, MAX_SECONDS)).unwrap_or_default();
        self.now = self.now.max(self.origin + elapsed);
        self.unix_clock
            .elapsed
            .store(elapsed.as_millis() as u64, Ordering::Relaxed);
        self.now
    }

    pub fn now(&self) -> Instant {
        self.now
    }

    /// Return a time in seconds, rounded up so that a timer set for it has expired by then.
    pub fn seconds(&self, at: Instant) -> f64 {
        let micros = at.saturating_duration_since(self.origin).as_nanos() / 1000 + 1;
        self.start + micros as f64 * 1e-6
    }
}

/// The time since 1970: steady for the age of tickets and tokens, and from the system for certificates.
#[derive(Debug)]
pub struct UnixClock {
    start: f64,
    elapsed: AtomicU64,
    wall: AtomicU64,
}

impl UnixClock {
    pub fn set_wall(&self, seconds: f64) {
        self.wall.store((seconds * 1000.0) as u64, Ordering::Relaxed);
    }

    /// The system's time, for certificates.
    pub fn wall(&self) -> f64 {
        self.wall.load(Ordering::Relaxed) as f64 / 1000.0
    }

    /// The time at the start plus the elapsed time; corrections of the system's clock do not affect it.
    pub fn steady(&self) -> f64 {
        self.start + self.elapsed.load(Ordering::Relaxed) as f64 / 1000.0
    }
}

impl TimeProvider for UnixClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs_f64(self.steady())))
    }
}

impl TimeSource for UnixClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs_f64(self.steady())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_never_goes_backwards() {
        let mut clock = Clock::new(100.0, 1e9);
        let later = clock.set(105.0);
        for now in [104.0, -1e300, f64::NEG_INFINITY, f64::NAN] {
            assert_eq!(clock.set(now), later);
        }
    }

    #[test]
    fn infinite_time_is_clamped() {
        let mut clock = Clock::new(0.0, 1e9);
        let start = clock.now();
        assert_eq!((clock.set(f64::INFINITY) - start).as_secs_f64(), MAX_SECONDS);
    }

    #[test]
    fn a_timer_has_expired_at_the_time_that_python_gets_for_it() {
        let mut clock = Clock::new(123_456.789, 1e9);
        for nanos in [1, 999, 1000, 333_333_333] {
            let at = clock.now() + Duration::from_nanos(nanos);
            let now = clock.set(clock.seconds(at));
            assert!(at <= now && now - at <= Duration::from_micros(2));
        }
    }

    #[test]
    fn a_correction_of_the_wall_clock_leaves_the_steady_time() {
        let mut clock = Clock::new(100.0, 1e9);
        clock.set(105.0);
        clock.unix_clock.set_wall(2e9);
        assert_eq!((clock.unix_clock.steady(), clock.unix_clock.wall()), (1e9 + 5.0, 2e9));
    }
}
