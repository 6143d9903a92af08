//! Congestion control: CUBIC, except that random loss on a path with a long round trip does not shrink the window.
//!
//! CUBIC treats every lost packet as congestion. That limits a path with a round trip of 33 ms and 1 % of random loss
//! to less than 1 MB/s, whatever its bandwidth.
//!
//! Real congestion has further symptoms: a queue builds up and lengthens the round trip or, where buffers are small,
//! the loss is heavy. [`TolerantCubic`] wraps quinn's CUBIC, and hides a loss from it if all of these hold:
//!
//! - The path's minimum round trip is long, so that CUBIC would recover slowly.
//! - A recent packet was *quick*: its round trip was close to the minimum, so it met no queue.
//! - The loss rate is low.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// The shortest round trip of a long path. On a shorter path CUBIC recovers quickly, so every loss counts.
const LONG_PATH_RTT_MIN: Duration = Duration::from_millis(5);
/// The number of round trips without a quick packet after which a queue is assumed. Mere jitter delays only some
/// packets, whereas a queue delays all of them.
const STANDING_QUEUE_ROUND_TRIPS: u32 = 4;
/// The percentage of lost bytes above which loss counts as congestion.
const RANDOM_LOSS_PERCENT_MAX: u64 = 3;
/// The approximate number of recent bytes over which the loss rate is measured.
const LOSS_SAMPLE_BYTES: u64 = 1 << 20;
/// The fewest bytes over which the loss rate is measured. A new connection's first losses say little about the rate.
const LOSS_SAMPLE_BYTES_MIN: u64 = LOSS_SAMPLE_BYTES / 8;
/// A packet is quick if its round trip exceeds the minimum by at most the minimum divided by this number.
const QUICK_PACKET_MARGIN_DIVISOR: u32 = 4;

/// Creates a [`TolerantCubic`] for each connection.
#[derive(Debug)]
pub(crate) struct TolerantCubicFactory;

impl ControllerFactory for TolerantCubicFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(TolerantCubic {
            cubic: Arc::new(CubicConfig::default()).build(now, mtu),
            path: CongestionLossClassifier::default(),
        })
    }
}

/// Tells random loss from congestion, by the recent round trips and losses on one path.
#[derive(Clone, Copy, Debug, Default)]
struct CongestionLossClassifier {
    /// The time until which the latest quick packet rules out a queue. `None` if no packet has been quick on a long
    /// path.
    unqueued_until: Option<Instant>,
    /// The recently acknowledged bytes.
    acked: u64,
    /// The recently lost bytes.
    lost: u64,
}

impl CongestionLossClassifier {
    /// Records an acknowledged packet of `bytes`. `rtt` is this packet's own round trip, and `rtt_min` is the shortest
    /// round trip seen on the path.
    fn on_ack(&mut self, now: Instant, bytes: u64, rtt: Duration, rtt_min: Duration) {
        let is_long_path = rtt_min >= LONG_PATH_RTT_MIN;
        if is_long_path && rtt <= rtt_min + rtt_min / QUICK_PACKET_MARGIN_DIVISOR {
            self.unqueued_until = Some(now + rtt_min * STANDING_QUEUE_ROUND_TRIPS);
        }

        self.acked = self.acked.saturating_add(bytes);
        if self.acked > LOSS_SAMPLE_BYTES {
            // Halving both counts keeps their ratio, and lets old losses fade.
            self.acked /= 2;
            self.lost /= 2;
        }
    }

    /// Records the loss of `bytes`, and returns whether the loss shows congestion. `bytes` is 0 if a router has
    /// signalled congestion explicitly (ECN).
    fn on_loss(&mut self, now: Instant, bytes: u64) -> bool {
        self.lost = self.lost.saturating_add(bytes);

        let is_explicit = bytes == 0;
        let sample = self.acked.max(LOSS_SAMPLE_BYTES_MIN);
        let is_heavy = self.lost > sample * RANDOM_LOSS_PERCENT_MAX / 100;
        if is_explicit || is_heavy {
            return true;
        }

        // Light loss counts as random only while a recent quick packet rules out a queue.
        self.unqueued_until.is_none_or(|until| until < now)
    }
}

/// A CUBIC controller that is told only of the losses that show congestion.
struct TolerantCubic {
    cubic: Box<dyn Controller>,
    path: CongestionLossClassifier,
}

impl Controller for TolerantCubic {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.path.on_ack(now, bytes, now.saturating_duration_since(sent), rtt.min());
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        let shows_congestion = self.path.on_loss(now, lost_bytes);
        if shows_congestion || is_persistent {
            self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        self.cubic.window()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self { cubic: self.cubic.clone_box(), path: self.path })
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKET: u64 = 1_200;

    /// Whether a loss counts as congestion within a second, if one packet of every `period` is lost and the round trips take turns.
    fn is_congested(
        (path, now): &mut (CongestionLossClassifier, Instant),
        period: u64,
        rtts_ms: &[u64],
        rtt_min_ms: u64,
    ) -> bool {
        let losses = rtts_ms.iter().cycle().take(100).filter(|rtt_ms| {
            *now += Duration::from_millis(10);
            path.on_ack(
                *now,
                PACKET * (period - 1),
                Duration::from_millis(**rtt_ms),
                Duration::from_millis(rtt_min_ms),
            );
            path.on_loss(*now, PACKET)
        });
        losses.count() > 0
    }

    #[test]
    fn congestion_control_ignores_only_light_loss_on_a_high_latency_link_without_queueing() {
        let mut path = (CongestionLossClassifier::default(), Instant::now());
        assert!(!is_congested(&mut path, 100, &[36], 33));
        assert!(path.0.on_loss(path.1, 0), "explicit congestion notification");
        assert!(!is_congested(&mut path, 100, &[36, 60, 80, 60], 33), "jitter");
        assert!(is_congested(&mut path, 100, &[45], 33), "a queue");
        assert!(is_congested(&mut path, 100, &[1], 1), "a local network");
        assert!(is_congested(&mut path, 20, &[33], 33), "heavy loss");
        is_congested(&mut path, 100, &[33], 33);
        assert!(!is_congested(&mut path, 100, &[33], 33), "heavy loss is forgotten");
    }
}
