//! The receive window of a client's connection, which grows while it limits the client.
//!
//! A receive window is the number of bytes that a client may send before the node reads them. It caps the client's
//! throughput at one window per round trip, so a distant client needs a large window. But the node must be able to
//! buffer the windows of all its clients at once.
//!
//! Every window therefore starts at [`RECEIVE_WINDOW_MIN`]. To grow beyond that, a window must hold *credit*: permits
//! of a semaphore that bounds the memory for all clients' requests. If no credit is free, the window keeps its size,
//! and the client does not wait.
//!
//! The window is adapted after each *measurement*, a period in which the bytes that were read are counted. The count is
//! scaled to bytes per round trip, which can be compared with the window's size.
//!
//! The task that reads a client's requests reports each frame to [`ReceiveWindow::on_frame_read`], and passes any new
//! size on to QUIC. For example, with a round trip of 10 ms:
//!
//! 1. The client fills its window of 64 KiB in each round trip. The window widens to 256 KiB, and then to 1 MiB.
//! 2. The client then sends little for a second, and the window narrows to 64 KiB again.
//! 3. QUIC cannot take back what it has granted, so the client may still send the difference of 960 KiB, the *excess*.
//!    The window returns its credit only when that many bytes have been read.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::limits::TransportLimits;
use crate::quic::{INITIAL_RECEIVE_WINDOW, STREAM_WINDOW};
use crate::stream::ReceiveCredit;

/// The size at which every window starts, in bytes. This much needs no credit.
const RECEIVE_WINDOW_MIN: usize = INITIAL_RECEIVE_WINDOW as usize;
/// The largest window, in bytes. A client has only one stream, which could not use more.
const RECEIVE_WINDOW_MAX: usize = STREAM_WINDOW as usize;
/// The factor by which a window widens in one step.
const WINDOW_GROWTH_FACTOR: usize = 4;
/// The shortest round trip for which a window widens. Below it, even the smallest window carries more than a node can
/// write.
const WINDOW_WIDENING_RTT_MIN: Duration = Duration::from_millis(1);
/// How long a client must send little before its window narrows.
const WINDOW_NARROWING_DELAY: Duration = Duration::from_secs(1);

/// A window widens if the client sends at least the window's size divided by this number in each round trip.
const WIDENING_USE_DIVISOR: u128 = 4;
/// A window narrows if the client sends less than the smallest window divided by this number in each round trip.
const NARROWING_USE_DIVISOR: u128 = 8;

/// Returns how many bytes of the credit for requests all windows together may hold: at most half. The remainder always
/// covers the requests of any one connection.
pub(crate) fn window_budget(limits: &TransportLimits) -> usize {
    let beyond_one_connection = limits.all_requests_credit.saturating_sub(limits.request_credit);
    (limits.all_requests_credit / 2).min(beyond_one_connection)
}

/// The receive window of one client connection. Dropping the window returns its credit.
#[derive(Debug)]
pub(crate) struct ReceiveWindow {
    /// The current size in bytes, from [`RECEIVE_WINDOW_MIN`] to [`RECEIVE_WINDOW_MAX`].
    size: usize,
    /// The bytes that the client may still send beyond `size`, because they were granted before the window narrowed.
    excess: usize,
    /// The credit for the part of `size + excess` that exceeds [`RECEIVE_WINDOW_MIN`].
    credit: Vec<ReceiveCredit>,
    /// The start of the current measurement of the client's throughput.
    since: Instant,
    /// The bytes read during the current measurement.
    read: usize,
    /// The credit that is left of [`window_budget`], shared by all windows.
    share: Arc<Semaphore>,
    /// The credit for the requests of all clients. A window takes the same amount from both semaphores.
    requests_credit: Arc<Semaphore>,
}

impl ReceiveWindow {
    /// Creates a window of the smallest size.
    pub(crate) fn new(now: Instant, share: Arc<Semaphore>, requests_credit: Arc<Semaphore>) -> Self {
        Self {
            size: RECEIVE_WINDOW_MIN,
            excess: 0,
            credit: Vec::new(),
            since: now,
            read: 0,
            share,
            requests_credit,
        }
    }

    /// Returns the current size in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Returns how many bytes to grant once, on top of the window, so that a large request of `length` bytes can arrive
    /// without pauses. The excess is already granted, and is deducted.
    pub(crate) fn extra_window_for_request(&self, length: usize) -> usize {
        length.saturating_sub(self.excess)
    }

    /// Records that a frame of `bytes` was read. Returns the window's new size, or `None` if the size is unchanged.
    ///
    /// `clock` returns the current time and the connection's round-trip time. It is a function because most frames need
    /// neither.
    pub(crate) fn on_frame_read(
        &mut self,
        bytes: usize,
        clock: impl FnOnce() -> (Instant, Duration),
    ) -> Option<usize> {
        // Once the excess has been read, the window is at its smallest and needs no credit.
        if self.excess > 0 {
            self.excess = self.excess.saturating_sub(bytes);
            if self.excess == 0 {
                self.credit.clear();
            }
        }

        // Skip the clock until enough bytes have arrived to judge the throughput.
        self.read += bytes;
        if self.read < RECEIVE_WINDOW_MIN / 2 {
            return None;
        }

        // A measurement ends after half a window, or after the narrowing delay if the client is slow.
        let (now, rtt) = clock();
        let elapsed = now.saturating_duration_since(self.since);
        let has_delay_passed = elapsed >= WINDOW_NARROWING_DELAY;
        if self.read < self.size / 2 && !has_delay_passed {
            return None;
        }

        // For example, 32 KiB in 5 ms are 64 KiB in a round trip of 10 ms.
        let bytes_per_rtt = self.read as u128 * rtt.as_micros() / elapsed.as_micros().max(1);
        self.since = now;
        self.read = 0;

        // Widen a window that limits a distant client, and narrow a window that is hardly used.
        let is_distant = rtt >= WINDOW_WIDENING_RTT_MIN;
        if is_distant && bytes_per_rtt >= self.size as u128 / WIDENING_USE_DIVISOR {
            return self.widen();
        }
        if has_delay_passed && bytes_per_rtt < RECEIVE_WINDOW_MIN as u128 / NARROWING_USE_DIVISOR {
            return self.narrow();
        }
        None
    }

    /// Widens the window by one step, and returns the new size. Returns `None` if the window is at its largest, still
    /// has an excess, or gets no credit.
    fn widen(&mut self) -> Option<usize> {
        let wider = (self.size * WINDOW_GROWTH_FACTOR).min(RECEIVE_WINDOW_MAX);
        if wider <= self.size || self.excess > 0 {
            return None;
        }

        let credit = ReceiveCredit::try_take(&self.share, &self.requests_credit, wider - self.size)?;
        self.credit.push(credit);
        self.size = wider;
        Some(wider)
    }

    /// Narrows the window to the smallest size, and returns that size. Returns `None` if the window is already at its
    /// smallest. The credit is kept to cover the excess.
    fn narrow(&mut self) -> Option<usize> {
        if self.size <= RECEIVE_WINDOW_MIN {
            return None;
        }

        self.excess = self.size - RECEIVE_WINDOW_MIN;
        self.size = RECEIVE_WINDOW_MIN;
        Some(RECEIVE_WINDOW_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(10);
    const FRAME: usize = 4_096;

    struct SimulatedLink {
        window: ReceiveWindow,
        now: Instant,
    }

    impl SimulatedLink {
        fn new(share: &Arc<Semaphore>, all: &Arc<Semaphore>) -> Self {
            let now = Instant::now();
            Self { window: ReceiveWindow::new(now, share.clone(), all.clone()), now }
        }

        /// Round trips in each of which the client sends `bytes`, or what its window allows. Returns the size after them.
        fn send_round_trips(&mut self, round_trips: usize, rtt: Duration, bytes: usize) -> usize {
            for _ in 0..round_trips {
                self.now += rtt;
                for _ in 0..bytes.min(self.window.size()) / FRAME {
                    self.window.on_frame_read(FRAME, || (self.now, rtt));
                }
            }
            self.window.size()
        }
    }

    fn credit(bytes: usize) -> Arc<Semaphore> {
        Arc::new(Semaphore::new(bytes))
    }

    #[test]
    fn a_receive_window_grows_only_if_it_limits_a_client_on_a_high_latency_link() {
        let size = |rtt, bytes| {
            SimulatedLink::new(&credit(RECEIVE_WINDOW_MAX), &credit(RECEIVE_WINDOW_MAX))
                .send_round_trips(4, rtt, bytes)
        };
        assert_eq!(size(RTT, usize::MAX), RECEIVE_WINDOW_MAX);
        assert_eq!(size(50 * RTT, usize::MAX), RECEIVE_WINDOW_MAX);
        assert_eq!(size(RTT, 2 * FRAME), RECEIVE_WINDOW_MIN);
        assert_eq!(size(RTT / 20, usize::MAX), RECEIVE_WINDOW_MIN);
    }

    #[test]
    fn all_receive_windows_together_stay_within_their_memory_budget() {
        let share = credit(2 * RECEIVE_WINDOW_MAX);
        let all = credit(4 * RECEIVE_WINDOW_MAX);
        let mut links: Vec<_> = (0..4).map(|_| SimulatedLink::new(&share, &all)).collect();
        let sizes: Vec<_> = links.iter_mut().map(|link| link.send_round_trips(9, RTT, usize::MAX)).collect();
        assert_eq!(sizes, [RECEIVE_WINDOW_MAX, RECEIVE_WINDOW_MAX, RECEIVE_WINDOW_MIN, RECEIVE_WINDOW_MIN]);
        assert_eq!(
            all.available_permits(),
            4 * RECEIVE_WINDOW_MAX - 2 * (RECEIVE_WINDOW_MAX - RECEIVE_WINDOW_MIN)
        );
        links.remove(0);
        assert_eq!(
            links[2].send_round_trips(9, RTT, usize::MAX),
            RECEIVE_WINDOW_MAX,
            "a closed connection returns its credit"
        );
    }

    #[test]
    fn a_shrinking_receive_window_keeps_its_credit_until_the_excess_is_read() {
        let share = credit(RECEIVE_WINDOW_MAX);
        let all = credit(RECEIVE_WINDOW_MAX);
        let mut link = SimulatedLink::new(&share, &all);
        link.send_round_trips(9, RTT, usize::MAX);
        assert!((0..1_000).any(|_| link.send_round_trips(1, RTT, FRAME) == RECEIVE_WINDOW_MIN));
        assert_eq!(link.window.extra_window_for_request(RECEIVE_WINDOW_MAX), RECEIVE_WINDOW_MIN);
        link.send_round_trips((RECEIVE_WINDOW_MAX - RECEIVE_WINDOW_MIN) / FRAME - 1, RTT, FRAME);
        assert_eq!(share.available_permits(), RECEIVE_WINDOW_MIN);
        link.send_round_trips(1, RTT, FRAME);
        assert_eq!([share.available_permits(), all.available_permits()], [RECEIVE_WINDOW_MAX; 2]);
        assert_eq!(link.send_round_trips(9, RTT, usize::MAX), RECEIVE_WINDOW_MAX);
    }

    #[test]
    fn the_budget_for_receive_windows_leaves_credit_for_requests() {
        assert_eq!(window_budget(&TransportLimits::default()), 32 << 20);
        assert_eq!(
            window_budget(&TransportLimits { all_requests_credit: 5 << 20, ..TransportLimits::default() }),
            1 << 20
        );
    }
}
