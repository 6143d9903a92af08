//! Congestion control: CUBIC, except that occasional loss on a long link without queueing does not shrink the window.
//!
//! CUBIC takes every lost packet for congestion. That limits a link with 33 ms of round trip and 1 % random loss to less than
//! 1 MB/s, whatever its bandwidth. Real congestion also shows as a longer round trip or, where buffers are small, as heavy loss.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, CubicConfig};
use quinn_proto::RttEstimator;

/// On a shorter round trip CUBIC recovers quickly, and every loss counts.
const LONG_PATH_RTT_MIN: Duration = Duration::from_millis(5);
/// A queue stands once no packet has been quick for this many round trips. Jitter delays only some packets.
const STANDING_QUEUE_ROUND_TRIPS: u32 = 4;
/// The share of lost bytes above which loss counts as congestion.
const RANDOM_LOSS_PERCENT_MAX: u64 = 3;
/// The loss rate is taken over about this many of the latest bytes.
const LOSS_SAMPLE_BYTES: u64 = 1 << 20;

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

/// What is known of a path, to tell random loss from congestion.
#[derive(Clone, Copy, Debug, Default)]
struct CongestionLossClassifier {
    /// On a long link, until when the latest quick packet shows that no queue stands.
    unqueued_until: Option<Instant>,
    acked: u64,
    lost: u64,
}

impl CongestionLossClassifier {
    /// `rtt` is this packet's own round trip.
    fn on_ack(&mut self, now: Instant, bytes: u64, rtt: Duration, rtt_min: Duration) {
        if rtt_min >= LONG_PATH_RTT_MIN && rtt <= rtt_min + rtt_min / 4 {
            self.unqueued_until = Some(now + rtt_min * STANDING_QUEUE_ROUND_TRIPS);
        }
        self.acked = self.acked.saturating_add(bytes);
        if self.acked > LOSS_SAMPLE_BYTES {
            (self.acked, self.lost) = (self.acked / 2, self.lost / 2);
        }
    }

    /// Returns whether the loss shows congestion. No bytes are lost where a router has signalled it.
    fn on_loss(&mut self, now: Instant, bytes: u64) -> bool {
        self.lost = self.lost.saturating_add(bytes);
        // A new connection's first losses say little about the rate.
        let is_heavy = self.lost > self.acked.max(LOSS_SAMPLE_BYTES / 8) * RANDOM_LOSS_PERCENT_MAX / 100;
        bytes == 0 || is_heavy || self.unqueued_until.is_none_or(|until| until < now)
    }
}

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
        if self.path.on_loss(now, lost_bytes) || is_persistent {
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
