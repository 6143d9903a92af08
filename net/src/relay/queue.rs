//! The relay's delay queue, in which datagrams wait until they are due.
//!
//! A relay has one queue for all its sources and both directions. The tasks that receive datagrams add those that have
//! drawn a delay with [`DelayQueue::push`]. A separate task, [`DelayQueue::run`], sleeps until the earliest datagram is
//! due, and sends it.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::link::FaultyLink;

/// Limit on the delayed bytes in one relay; a datagram that does not fit is dropped.
const DELAYED_BYTES_MAX: usize = 16 << 20;

/// A queue of delayed datagrams, ordered by the time at which they are due. Clones share the same queue.
#[derive(Clone)]
pub(super) struct DelayQueue {
    waiting: Arc<Mutex<DelayQueueState>>,
    /// Notified when a new datagram is due before all others.
    sooner: Arc<Notify>,
}

#[derive(Default)]
struct DelayQueueState {
    /// The waiting datagrams, with the earliest on top.
    datagrams: BinaryHeap<DelayedDatagram>,
    /// The total size of the waiting datagrams.
    bytes: usize,
    /// The arrival number of the newest datagram.
    number: u64,
}

/// A datagram that waits to be sent.
struct DelayedDatagram {
    due: Instant,
    /// Arrival order, which breaks ties between equal due times.
    number: u64,
    /// The direction in whose counters the send is recorded.
    link: Arc<FaultyLink>,
    /// The socket from which the datagram is sent.
    through: Arc<UdpSocket>,
    to: SocketAddr,
    datagram: Vec<u8>,
}

impl DelayQueue {
    pub(super) fn new() -> Self {
        Self { waiting: Arc::default(), sooner: Arc::new(Notify::new()) }
    }

    /// Locks the queue's state.
    fn waiting(&self) -> MutexGuard<'_, DelayQueueState> {
        // A panic elsewhere cannot leave the heap inconsistent.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a datagram to be sent `after` from now. Returns `false` if the queue is full.
    pub(super) fn push(
        &self,
        after: Duration,
        link: &Arc<FaultyLink>,
        through: &Arc<UdpSocket>,
        to: SocketAddr,
        datagram: &[u8],
    ) -> bool {
        let due = Instant::now() + after;
        let mut waiting = self.waiting();
        if waiting.bytes + datagram.len() > DELAYED_BYTES_MAX {
            return false;
        }

        let is_earliest = waiting.datagrams.peek().is_none_or(|next| due < next.due);
        waiting.bytes += datagram.len();
        waiting.number += 1;
        let number = waiting.number;

        let link = link.clone();
        let through = through.clone();
        let datagram = datagram.to_vec();
        waiting.datagrams.push(DelayedDatagram { due, number, link, through, to, datagram });
        drop(waiting);

        // The sending task sleeps until the datagram that was earliest so far, which would now be too late.
        if is_earliest {
            self.sooner.notify_one();
        }
        true
    }

    /// Sends each datagram when it is due. Never returns.
    pub(super) async fn run(self) {
        loop {
            match self.send_due() {
                Some(next) => tokio::select! {
                    () = tokio::time::sleep_until(next) => {}
                    () = self.sooner.notified() => {}
                },
                None => self.sooner.notified().await,
            }
        }
    }

    /// Sends the datagrams that are due. Returns when the next datagram is due, or `None` if the queue is empty.
    fn send_due(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut waiting = self.waiting();

        loop {
            let next = waiting.datagrams.peek()?.due;
            if next > now {
                return Some(next);
            }

            let delayed = waiting.datagrams.pop()?;
            waiting.bytes -= delayed.datagram.len();
            let is_sent = delayed.through.try_send_to(&delayed.datagram, delayed.to).is_ok();
            delayed.link.count_send_result(is_sent);
        }
    }
}

/// Reversed, because [`BinaryHeap`] is a max-heap and the earliest datagram must come first.
impl Ord for DelayedDatagram {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due, other.number).cmp(&(self.due, self.number))
    }
}

impl PartialOrd for DelayedDatagram {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for DelayedDatagram {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for DelayedDatagram {}
