//! The transport's size limits and timeouts, and what happens when each is reached.
//!
//! The limits bound the memory and the time that a slow or hostile connection can cost. Each direction has its own
//! mechanism:
//!
//! - Outgoing frames wait in a *queue* of limited size. Sending never blocks, so a frame that does not fit is rejected.
//! - Incoming frames hold *credit* until the application has processed them. A stream is not read while its credit is
//!   used up, which slows the sender down.

use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};

/// The transport's limits; sizes are in bytes. [`TransportLimits::default`] suits three to seven nodes on a local network.
#[derive(Clone, Debug)]
pub struct TransportLimits {
    /// The usual timeout for the TLS handshake. See also [`patient_handshake`](Self::patient_handshake).
    pub handshake: Duration,
    /// Idle timeout: a connection that receives nothing for this long is closed. Must exceed `keep_alive`.
    pub idle: Duration,
    /// The interval at which the dialling side sends keep-alives on a quiet connection. Should be about a third of
    /// `idle`.
    pub keep_alive: Duration,
    /// The first pause before a peer is dialled again. The pause doubles after each failure, with jitter.
    pub backoff_min: Duration,
    /// The longest pause before a peer is dialled again.
    pub backoff_max: Duration,
    /// The capacity of each peer's queue of [urgent](crate::TrafficClass::Urgent) frames. A frame that does not fit is
    /// dropped and counted. This is also the credit for the urgent frames from that peer.
    pub urgent_queue: usize,
    /// The capacity of each peer's queue of [log](crate::TrafficClass::Log) frames. A frame that does not fit is
    /// dropped and counted. This is also the credit for the log frames from that peer.
    pub log_queue: usize,
    /// The largest payload of an urgent frame. With its header, the frame must fit into `urgent_queue`.
    pub urgent_frame: usize,
    /// The largest payload of a log frame. With its header, the frame must fit into `log_queue`.
    pub log_frame: usize,
    /// The largest payload of a client's request.
    pub request_frame: usize,
    /// The largest payload of a reply to a client.
    pub reply_frame: usize,
    /// The capacity of a client's queue of requests, per connection. Sending fails if a request does not fit.
    pub request_queue: usize,
    /// The capacity of a node's queue of replies, per client. A client that lets the queue overflow reads too slowly,
    /// and is disconnected.
    pub reply_queue: usize,
    /// The credit of one client connection: the bytes of its requests that may be delivered but not yet processed. The
    /// node stops reading the connection while the credit is used up.
    pub request_credit: usize,
    /// The credit of all client connections together. Up to half of this credit may be spent on receive windows larger
    /// than 64 KiB, which clients with a long round trip need.
    pub all_requests_credit: usize,
    /// Read timeout within a client request. A partly received request must make progress within this time, and complete within
    /// this time plus its length divided by `request_pace`; otherwise its connection is closed.
    pub request_patience: Duration,
    /// Minimum transfer rate of a partly received request, in bytes per second.
    pub request_pace: usize,
    /// The total size of the partly received requests that are larger than 64 KiB. Further large requests wait.
    pub large_requests: usize,
    /// The limit on concurrent client connections. Further clients are refused.
    pub clients: usize,
    /// The limit on concurrent handshakes. Further attempts are ignored. Once more than a quarter of this number are in
    /// progress, a QUIC retry validates each new source address.
    pub handshakes: usize,
    /// The requested size of each socket buffer. A smaller buffer causes a warning, not an error.
    pub socket_buffer: usize,
    /// Whether to hand the kernel several packets in one call. Turn this off for network cards that mishandle it.
    pub segmentation_offload: bool,
    /// A snapshot transfer fails if it makes no progress for this long.
    pub snapshot_stall: Duration,
    /// How long the receiver of a snapshot may take to answer the offer, or to accept the complete snapshot. Loading a
    /// large map takes minutes. A dead receiver is detected earlier, when its connection closes.
    pub snapshot_verdict: Duration,
}

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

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

/// The length of [`TransportLimits::patient_handshake`], in usual timeouts.
const PATIENT_HANDSHAKE_FACTOR: u32 = 4;

impl TransportLimits {
    /// Returns the timeout that suits a distant or overloaded machine. It applies to an incoming handshake on a node
    /// without load, to every third dial of a peer, and to the hellos of peers, who have proved their identity by then.
    pub fn patient_handshake(&self) -> Duration {
        self.handshake.saturating_mul(PATIENT_HANDSHAKE_FACTOR)
    }
}

/// Two limits that contradict each other.
#[apply(debug_with_message)]
#[derive(thiserror::Error, PartialEq, Eq)]
#[error("limit {low} = {low_value} must be {rule} {high} = {high_value}")]
pub struct TransportLimitsError {
    /// The name of the limit that the message mentions first, usually the limit that must be smaller.
    low: &'static str,
    low_value: u128,
    /// How `low` must relate to `high`: "below", "within" or "above".
    rule: &'static str,
    /// The name of the limit or constant with which `low` is compared.
    high: &'static str,
    high_value: u128,
}

impl TransportLimits {
    /// Checks that the limits are consistent with each other.
    ///
    /// # Errors
    /// Returns the first inconsistent pair of limits, with both values.
    pub fn validate(&self) -> Result<(), TransportLimitsError> {
        check_below("keep_alive (ms)", self.keep_alive, "idle (ms)", self.idle)?;
        check_below("keep_alive (ms)", self.keep_alive, "a year (ms)", DAY * 365)?;
        check_below("backoff_min (ms)", self.backoff_min, "backoff_max (ms)", self.backoff_max)?;

        // A frame that exceeds its queue could never be sent, and one that exceeds its credit could never be read.
        check_fits("urgent_frame", self.urgent_frame, "urgent_queue", self.urgent_queue)?;
        check_fits("log_frame", self.log_frame, "log_queue", self.log_queue)?;
        check_fits("request_frame", self.request_frame, "request_queue", self.request_queue)?;
        check_fits("request_frame", self.request_frame, "request_credit", self.request_credit)?;
        check_fits("request_credit", self.request_credit, "all_requests_credit", self.all_requests_credit)?;
        check_fits("request_frame", self.request_frame, "large_requests", self.large_requests)?;

        // A partly received request needs a usable timeout and rate.
        check_below("nothing (ms)", Duration::ZERO, "request_patience (ms)", self.request_patience)?;
        check_below("request_patience (ms)", self.request_patience, "a day (ms)", DAY)?;
        if self.request_pace == 0 {
            return Err(TransportLimitsError {
                low: "request_pace",
                low_value: 0,
                rule: "above",
                high: "nothing",
                high_value: 0,
            });
        }

        // Credit is taken from semaphores in amounts of type `u32`.
        check_fits("large_requests", self.large_requests, "a u32", u32::MAX as usize)?;
        check_fits("reply_frame", self.reply_frame, "reply_queue", self.reply_queue)?;
        check_fits("all_requests_credit", self.all_requests_credit, "a u32", u32::MAX as usize)?;
        check_fits("log_queue", self.log_queue, "a u32", u32::MAX as usize)
    }
}

/// Checks that the time limit named `low` is shorter than the time limit named `high`.
fn check_below(
    low: &'static str,
    low_value: Duration,
    high: &'static str,
    high_value: Duration,
) -> Result<(), TransportLimitsError> {
    if low_value < high_value {
        return Ok(());
    }

    Err(TransportLimitsError {
        low,
        low_value: low_value.as_millis(),
        rule: "below",
        high,
        high_value: high_value.as_millis(),
    })
}

/// Checks that the size limit named `low`, together with a frame header, fits into the size limit named `high`.
fn check_fits(
    low: &'static str,
    low_value: usize,
    high: &'static str,
    high_value: usize,
) -> Result<(), TransportLimitsError> {
    if low_value <= high_value.saturating_sub(crate::frame::HEADER_LEN) {
        return Ok(());
    }

    Err(TransportLimitsError {
        low,
        low_value: low_value as u128,
        rule: "within",
        high,
        high_value: high_value as u128,
    })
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
