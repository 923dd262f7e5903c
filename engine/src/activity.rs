//! Tracks when the idle timeout of a connection began, and whether the connection has something to send.
//!
//! Quinn keeps both to itself, and does not say whether it could decrypt a datagram. Its frame counters are the only
//! record, so this file compares them with their previous values.

use std::time::{Duration, Instant};

use quinn_proto::{ConnectionStats, FrameStats};

/// A datagram of this size is part of a bulk transfer, whose acknowledgements should not wait.
pub const FULL_BYTES: usize = 1200;
/// How long quinn delays an acknowledgement that is not urgent: the default of `max_ack_delay` (RFC 9000, 18.2).
const ACK_DELAY: Duration = Duration::from_millis(25);

pub struct Activity {
    /// The time of the last packet received, or of the first ack-eliciting packet sent after it (RFC 9000, 10.1).
    pub idle_since: Instant,
    /// Whether more than an acknowledgement may have to be sent.
    pub has_output: bool,
    has_sent_since_input: bool,
    /// Datagrams received since something was sent.
    unacknowledged_datagrams: u32,
    previous: Counters,
}

#[derive(Default)]
struct Counters {
    frames_received: u64,
    stream_frames_received: u64,
    /// Frames that may need an answer, and lost packets, which may need a retransmission.
    reasons_to_send: u64,
    ack_eliciting_frames_sent: u64,
}

fn control_frames(frames: &FrameStats) -> u64 {
    let connection = frames.crypto + frames.ping + u64::from(frames.handshake_done);
    let ids = frames.new_connection_id + frames.retire_connection_id;
    let limits = frames.max_data + frames.max_stream_data + frames.max_streams_bidi + frames.max_streams_uni;
    // A loss probe may consist of a single IMMEDIATE_ACK.
    let ack_requests = frames.immediate_ack + frames.ack_frequency;
    connection + ids + ack_requests + limits + frames.reset_stream + frames.stop_sending
}

impl Activity {
    pub fn new(now: Instant) -> Self {
        Self {
            idle_since: now,
            has_output: true,
            has_sent_since_input: false,
            unacknowledged_datagrams: 0,
            previous: Counters::default(),
        }
    }

    /// Whether to send now. A single acknowledgement can wait for data or for its timer.
    pub fn should_send(&self) -> bool {
        self.has_output || self.unacknowledged_datagrams > 1
    }

    /// Record a datagram that is passed to quinn.
    pub fn on_datagram(&mut self, bytes: usize) {
        self.unacknowledged_datagrams += 1;
        self.has_output |= bytes >= FULL_BYTES;
    }

    /// Record what quinn found in the last datagrams. Return whether they contained any frames.
    pub fn after_input(&mut self, now: Instant, stats: &ConnectionStats) -> bool {
        let control = control_frames(&stats.frame_rx);
        let reasons_to_send = control + stats.path.lost_packets;
        self.has_output |= reasons_to_send != self.previous.reasons_to_send;
        self.previous.reasons_to_send = reasons_to_send;

        let received = control + stats.frame_rx.stream + stats.frame_rx.acks;
        let has_frames = received != self.previous.frames_received;
        if has_frames {
            self.previous.frames_received = received;
            self.idle_since = now;
            self.has_sent_since_input = false;
        }
        has_frames
    }

    /// Send now if stream data has arrived whose acknowledgement is urgent. `timer` is quinn's next timer.
    ///
    /// A packet that follows a gap must be acknowledged immediately, so that its sender learns of the loss (RFC 9000,
    /// 13.2.1). Quinn only shows that by setting no timer for the acknowledgement. An earlier timer of another kind
    /// looks the same. That costs a flush, but no packet, because quinn still decides what to send.
    pub fn notice_urgent_ack(&mut self, now: Instant, stats: &ConnectionStats, timer: Option<Instant>) {
        let has_new_data = stats.frame_rx.stream != self.previous.stream_frames_received;
        self.previous.stream_frames_received = stats.frame_rx.stream;
        let is_ack_delayed = timer == Some(now + ACK_DELAY);
        self.has_output |= has_new_data && !is_ack_delayed;
    }

    /// Record that datagrams were sent. Return whether the peer has to acknowledge them.
    pub fn after_transmit(&mut self, now: Instant, stats: &ConnectionStats) -> bool {
        self.unacknowledged_datagrams = 0;
        let sent = control_frames(&stats.frame_tx) + stats.frame_tx.stream;
        let is_ack_eliciting = sent != self.previous.ack_eliciting_frames_sent;
        self.previous.ack_eliciting_frames_sent = sent;
        if is_ack_eliciting && !self.has_sent_since_input {
            self.has_sent_since_input = true;
            self.idle_since = now;
        }
        is_ack_eliciting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quiet(now: Instant) -> Activity {
        Activity {
            has_output: false,
            ..Activity::new(now)
        }
    }

    #[test]
    fn a_datagram_without_frames_does_not_restart_the_idle_timeout() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let (mut activity, mut stats) = (quiet(start), ConnectionStats::default());
        assert!(!activity.after_input(later, &stats));
        assert_eq!(activity.idle_since, start);
        stats.frame_rx.acks += 1;
        assert!(activity.after_input(later, &stats));
        assert_eq!(activity.idle_since, later);
    }

    #[test]
    fn only_the_first_ack_eliciting_packet_after_input_restarts_the_idle_timeout() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let (mut activity, mut stats) = (quiet(start), ConnectionStats::default());
        stats.frame_tx.acks += 1;
        assert!(!activity.after_transmit(at(1), &stats));
        for seconds in [2, 3] {
            stats.frame_tx.ping += 1;
            assert!(activity.after_transmit(at(seconds), &stats));
            assert_eq!(activity.idle_since, at(2));
        }
    }

    #[test]
    fn the_acknowledgement_of_one_small_datagram_can_wait() {
        let mut activity = quiet(Instant::now());
        activity.on_datagram(100);
        assert!(!activity.should_send());
        activity.on_datagram(100);
        assert!(activity.should_send());
        activity.after_transmit(Instant::now(), &ConnectionStats::default());
        assert!(!activity.should_send());
        activity.on_datagram(FULL_BYTES);
        assert!(activity.should_send());
    }

    #[test]
    fn control_frames_and_losses_need_output_but_data_does_not() {
        let needs_output = |change: fn(&mut ConnectionStats)| {
            let (mut activity, mut stats) = (quiet(Instant::now()), ConnectionStats::default());
            change(&mut stats);
            activity.after_input(Instant::now(), &stats);
            activity.should_send()
        };
        assert!(!needs_output(|stats| stats.frame_rx.stream += 1));
        assert!(needs_output(|stats| stats.frame_rx.max_data += 1));
        assert!(needs_output(|stats| stats.frame_rx.immediate_ack += 1));
        assert!(needs_output(|stats| stats.path.lost_packets += 1));
    }

    #[test]
    fn new_data_needs_output_unless_quinn_delays_its_acknowledgement() {
        let now = Instant::now();
        let idle_timer = Some(now + Duration::from_secs(60));
        let (mut activity, mut stats) = (quiet(now), ConnectionStats::default());
        stats.frame_rx.stream += 1;
        activity.notice_urgent_ack(now, &stats, Some(now + ACK_DELAY));
        assert!(!activity.should_send());
        activity.notice_urgent_ack(now, &stats, idle_timer);
        assert!(!activity.should_send());
        stats.frame_rx.stream += 1;
        activity.notice_urgent_ack(now, &stats, idle_timer);
        assert!(activity.should_send());
    }
}
