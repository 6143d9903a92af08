//! The transport's size limits and timeouts, and what happens when each is reached.

use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};

/// The transport's limits; sizes are in bytes. [`TransportLimits::default`] suits three to seven nodes on a local network.
#[derive(Clone, Debug)]
pub struct TransportLimits {
    /// Timeout for the TLS handshake together with the hello exchange.
    pub handshake: Duration,
    /// Idle timeout: a connection that receives nothing for this long is closed. Must exceed `keep_alive`.
    pub idle: Duration,
    /// Interval of the dialling side's keep-alives on a quiet connection. About a third of `idle`.
    pub keep_alive: Duration,
    /// Initial backoff before dialling again; doubles, with jitter, up to `backoff_max`.
    pub backoff_min: Duration,
    /// Maximum backoff before dialling again.
    pub backoff_max: Duration,
    /// Bytes queued to one peer as [`Class::Urgent`](crate::TrafficClass); a frame that does not fit is dropped and counted.
    pub urgent_queue: usize,
    /// Bytes queued to one peer as [`Class::Log`](crate::TrafficClass); a frame that does not fit is dropped and counted.
    pub log_queue: usize,
    /// Largest payload of an urgent frame. At most `urgent_queue` with its header.
    pub urgent_frame: usize,
    /// Largest payload of a log frame. At most `log_queue` with its header.
    pub log_frame: usize,
    /// Largest payload of a client's request.
    pub request_frame: usize,
    /// Largest payload of a reply to a client.
    pub reply_frame: usize,
    /// Request bytes queued on one client connection (client side); above it `send` returns an error.
    pub request_queue: usize,
    /// Reply bytes queued for one client; above it the reader is too slow and the connection is closed.
    pub reply_queue: usize,
    /// Request bytes of one connection that are delivered and not yet released; above it reading pauses (backpressure).
    pub request_credit: usize,
    /// Request bytes of all connections that are delivered and not yet released; above it reading pauses. Up to half of it
    /// pays for receive windows beyond 64 KiB, for clients on long links.
    pub all_requests_credit: usize,
    /// Read timeout within a client request. A partly received request must make progress within this time, and complete within
    /// this time plus its length divided by `request_pace`; otherwise its connection is closed.
    pub request_patience: Duration,
    /// Minimum transfer rate of a partly received request, in bytes per second.
    pub request_pace: usize,
    /// Total bytes of partly received client requests larger than 64 KiB; above it reading pauses.
    pub large_requests: usize,
    /// Limit on concurrent client connections; further ones are refused.
    pub clients: usize,
    /// Limit on concurrent handshakes; further ones are refused. Above a quarter of it, a QUIC retry validates addresses.
    pub handshakes: usize,
    /// Requested size of each socket buffer. A smaller buffer causes a warning, not an error.
    pub socket_buffer: usize,
    /// Hand the kernel several packets in one call. Off for network cards that mishandle it.
    pub segmentation_offload: bool,
    /// A snapshot transfer fails if it makes no progress for this long.
    pub snapshot_stall: Duration,
    /// How long the receiver of a complete snapshot may take to accept it: loading a large map takes minutes. A dead receiver is
    /// detected when its connection closes.
    pub snapshot_verdict: Duration,
}

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

impl Default for TransportLimits {
    fn default() -> Self {
        TransportLimits {
            handshake: Duration::from_millis(500),
            idle: Duration::from_millis(1500),
            keep_alive: Duration::from_millis(500),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_millis(500),
            urgent_queue: MIB,
            log_queue: 16 * MIB,
            urgent_frame: 256 * KIB,
            log_frame: 8 * MIB,
            request_frame: 2 * MIB,
            reply_frame: 4 * MIB,
            request_queue: 8 * MIB,
            reply_queue: 8 * MIB,
            request_credit: 4 * MIB,
            all_requests_credit: 64 * MIB,
            request_patience: Duration::from_secs(2),
            request_pace: 256 * KIB,
            large_requests: 16 * MIB,
            clients: 1024,
            handshakes: 64,
            socket_buffer: 4 * MIB,
            segmentation_offload: true,
            snapshot_stall: Duration::from_secs(10),
            snapshot_verdict: Duration::from_secs(3600),
        }
    }
}

/// Two limits that contradict each other.
#[apply(debug_with_message)]
#[derive(thiserror::Error, PartialEq, Eq)]
#[error("limit {low} = {low_value} must be {rule} {high} = {high_value}")]
pub struct TransportLimitsError {
    low: &'static str,
    low_value: u128,
    rule: &'static str,
    high: &'static str,
    high_value: u128,
}

impl TransportLimits {
    /// Checks that the limits are consistent with each other.
    ///
    /// # Errors
    /// The first inconsistent pair, with both values.
    pub fn validate(&self) -> Result<(), TransportLimitsError> {
        let below = |low, low_value: Duration, high, high_value: Duration| {
            check_limit_pair(
                "below",
                low_value < high_value,
                (low, low_value.as_millis()),
                (high, high_value.as_millis()),
            )
        };
        let fits = |low, low_value: usize, high, high_value: usize| {
            let room = high_value.saturating_sub(crate::frame::HEADER_LEN);
            check_limit_pair(
                "within",
                low_value <= room,
                (low, low_value as u128),
                (high, high_value as u128),
            )
        };
        below("keep_alive (ms)", self.keep_alive, "idle (ms)", self.idle)?;
        below("keep_alive (ms)", self.keep_alive, "a year (ms)", Duration::from_secs(365 * 86_400))?;
        below("backoff_min (ms)", self.backoff_min, "backoff_max (ms)", self.backoff_max)?;
        fits("urgent_frame", self.urgent_frame, "urgent_queue", self.urgent_queue)?;
        fits("log_frame", self.log_frame, "log_queue", self.log_queue)?;
        fits("request_frame", self.request_frame, "request_queue", self.request_queue)?;
        fits("request_frame", self.request_frame, "request_credit", self.request_credit)?;
        fits("request_credit", self.request_credit, "all_requests_credit", self.all_requests_credit)?;
        fits("request_frame", self.request_frame, "large_requests", self.large_requests)?;
        below("nothing (ms)", Duration::ZERO, "request_patience (ms)", self.request_patience)?;
        below("request_patience (ms)", self.request_patience, "a day (ms)", Duration::from_secs(86_400))?;
        check_limit_pair(
            "above",
            self.request_pace > 0,
            ("request_pace", self.request_pace as u128),
            ("nothing", 0),
        )?;
        fits("large_requests", self.large_requests, "a u32", u32::MAX as usize)?;
        fits("reply_frame", self.reply_frame, "reply_queue", self.reply_queue)?;
        fits("all_requests_credit", self.all_requests_credit, "a u32", u32::MAX as usize)?;
        fits("log_queue", self.log_queue, "a u32", u32::MAX as usize)
    }
}

fn check_limit_pair(
    rule: &'static str,
    holds: bool,
    (low, low_value): (&'static str, u128),
    (high, high_value): (&'static str, u128),
) -> Result<(), TransportLimitsError> {
    if holds { Ok(()) } else { Err(TransportLimitsError { low, low_value, rule, high, high_value }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_transport_limits_are_valid() {
        assert_eq!(TransportLimits::default().validate(), Ok(()));
    }

    #[test]
    fn contradictory_transport_limits_are_refused_with_both_values() {
        let limits = TransportLimits { keep_alive: Duration::from_secs(2), ..TransportLimits::default() };
        let refusal = limits.validate().unwrap_err().to_string();
        assert_eq!(refusal, "limit keep_alive (ms) = 2000 must be below idle (ms) = 1500");
        let limits = TransportLimits { request_pace: 0, ..TransportLimits::default() };
        let refusal = limits.validate().unwrap_err().to_string();
        assert_eq!(refusal, "limit request_pace = 0 must be above nothing = 0");
        for (timeout, rule) in [(0, "nothing (ms) = 0 must be below"), (86_400, "must be below a day (ms)")] {
            let limits = TransportLimits {
                request_patience: Duration::from_secs(timeout),
                ..TransportLimits::default()
            };
            let refusal = limits.validate().unwrap_err().to_string();
            assert!(refusal.contains(rule), "{refusal}");
        }
        let limits = TransportLimits { log_frame: 16 * MIB, ..TransportLimits::default() };
        assert!(limits.validate().is_err(), "a frame that never fits its queue would never leave");
    }
}
