//! Watches: a background task polls for the changes of some keys, and delivers them in order.
//!
//! 1. [`Clerk::watch`] makes the first request itself, so that it can report errors, and then starts the task.
//! 2. The task *long-polls*: the member holds back its response until there is a change or a few seconds have passed. A
//!    [`WatchCursor`] turns each response into events, and remembers the log index for the next request.
//! 3. The task sends the events of each response to the [`Watch`], as one *delivery* on a bounded channel.
//!
//! If the reader is slow, the channel fills up and the task pauses. Members keep only a short history of changes, so a
//! watch that falls too far behind gets a *gap*: an event that says that changes may have been missed.
//!
//! A response without events is normally not delivered. [`Watch::next_until`] needs it, to learn that nothing has
//! changed up to an index. That call therefore *hurries* the task, which then asks at once and delivers whatever it
//! gets. For example, the watch has reached index 100, and the reader calls `next_until(120)`. The hurried task
//! delivers no events and the index 125, so the call returns `None` without waiting for the long poll to end.
//!
//! Two log indexes track the progress. The task has fetched all changes up to `cursor.after`, and the reader has
//! received the deliveries up to `Watch::reached`. The deliveries in the channel make up the difference.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use raftmap_process::runtime::boxed;
use tokio::sync::{Notify, mpsc};

use super::cursor::{Event, WatchCursor};
use super::feed::WatchTaskReceiver;
use super::poll::{LONG_POLL_WAIT_MS, WATCH_RETRY_PAUSE};
use crate::clerk::Clerk;
use crate::clerk::error::Result;
use crate::kv::{Keys, WatchResponse};

/// The maximum number of responses that are buffered for a slow reader, of at most 2 MiB each. Further changes wait in
/// the members' history.
const BUFFERED_WATCH_RESPONSES_MAX: usize = 8;

/// A stream of all changes of some keys, in log order: see [`Clerk::watch`]. Dropping it ends the watch.
///
/// An outage is not an error, and is logged as a warning after 10 to 15 seconds. Watches and mirrors end with
/// `Error::NotConnected` if the servers refuse the client for good: its key is revoked, its CA was dropped, or it is
/// pinned to another cluster id. They end with `Error::HistoryLost` if the servers lack what the client has seen.
///
/// A [`Mirror`](crate::Mirror), which keeps a local copy of some keys, polls in the same way. Both have these limits:
///
/// | item | limit |
/// |---|---|
/// | restarts of a mirror's first load, because the history overflowed | the third fails with `Error::Busy` |
/// | changes per watch response | 2 MiB; the next response continues |
/// | responses that a watch buffers | 8; it then pauses until you read |
/// | watches and mirrors that wait at one member | 16,384 per connection, and 64 MiB in total; further ones pause and retry |
/// | a member's history of changes | 1/32 of its memory, from 4 MiB to 16 MiB; a quarter of that until its first watch or mirror |
#[derive(Debug)]
pub struct Watch {
    /// The events of the latest delivery that the reader has not received yet.
    events: std::vec::IntoIter<Event>,
    /// All changes up to this log index were returned to the reader, or are in `events`.
    reached: u64,
    /// The channel from the task.
    deliveries: WatchTaskReceiver<Delivery>,
    /// Makes the task deliver a response without waiting for a change.
    hurry: Arc<Notify>,
}

/// # Watches
impl Clerk {
    /// Watches `keys` for changes after the log index `after`, or from now on with `None`. Changes arrive in order and
    /// never twice, across reconnects, leader changes and membership changes. [`Event::Gap`] reports changes that are
    /// no longer available, and a change of [cluster](Self::cluster_id).
    ///
    /// Watches use the leader, which learns of changes first, or the nearest member if the handle has a weaker
    /// consistency level (`Reads`). A member that is partitioned, or has no disk space for log entries, redirects to
    /// the leader.
    ///
    /// Each write is compared with every waiting watch or mirror whose prefix it matches, so prefer prefixes to ranges
    /// whose bounds share no prefix.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::{Keys, results::Event};
    ///
    /// let mut orders = map.watch(Keys::prefix("order/"), None).await?;
    /// let version = map.put("order/1", "tea").await?;
    /// let Event::Changes { index, changes } = orders.next().await? else { panic!("a gap") };
    /// assert_eq!((index, &changes[0].key[..]), (version, &b"order/1"[..]));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get).
    pub async fn watch(&self, keys: Keys, after: Option<u64>) -> Result<Watch> {
        // A log index means nothing in a cluster that was restored. So all requests go through a
        // *bound* handle, whose calls fail if the client moves to such a cluster.
        let bound = self.with_one_cluster();
        let current_index = bound.applied_index_for_consistency(self.reads).await?;
        let mut cursor = WatchCursor { keys, after: after.unwrap_or(current_index) };

        // The first request has a wait of 0 ms, so the member responds at once.
        let response = bound.request_changes(cursor.next_request(0)).await?;
        let events = cursor.apply_response(response).into_iter();

        let (sender, deliveries) = mpsc::channel(BUFFERED_WATCH_RESPONSES_MAX);
        let reached = cursor.after;
        let hurry = Arc::new(Notify::new());
        let task = WatchTask { clerk: self.clone(), bound, cursor, hurry: hurry.clone(), sender };
        let task = tokio::spawn(boxed(task.run()));

        Ok(Watch {
            events,
            reached,
            deliveries: WatchTaskReceiver::new(self.clone(), deliveries, task),
            hurry,
        })
    }
}

/// What the task sends to the reader for one response.
#[derive(Debug)]
struct Delivery {
    events: Vec<Event>,
    /// The log index at which the response ends.
    reached: u64,
}

/// The background task of a [`Watch`].
struct WatchTask {
    /// The handle on which the watch was created. It serves to create a new `bound` after a change of cluster.
    clerk: Clerk,
    /// The handle that sends the requests. Its calls fail once the servers are restored, because
    /// the log index in `cursor` then means nothing.
    bound: Clerk,
    cursor: WatchCursor,
    /// Notified when the reader wants a response without waiting for a change.
    hurry: Arc<Notify>,
    /// The channel to the reader.
    sender: mpsc::Sender<Result<Delivery>>,
}

impl WatchTask {
    /// Polls for changes and delivers them, until there is a permanent error or the reader is gone.
    async fn run(mut self) {
        loop {
            let (response, is_hurried) = self.poll_changes().await;
            let events = match response {
                Ok(response) => Ok(self.cursor.apply_response(response)),
                Err(error) if self.clerk.survives_cluster_change(&error) => {
                    self.continue_in_new_cluster().await
                }
                Err(error) => Err(error),
            };

            let is_empty = events.as_ref().is_ok_and(Vec::is_empty);
            if is_empty && !is_hurried {
                continue;
            }

            let is_last = events.is_err();
            let delivery = events.map(|events| Delivery { events, reached: self.cursor.after });
            let sent = self.sender.send(delivery).await;
            if is_last || sent.is_err() {
                return;
            }
        }
    }

    /// Moves the cursor to the end of the new log, after the servers were restored. Returns the
    /// gap that the reader must get.
    async fn continue_in_new_cluster(&mut self) -> Result<Vec<Event>> {
        let (bound, index) = self.clerk.bind_to_new_cluster().await?;
        self.bound = bound;
        Ok(vec![self.cursor.restart_in_new_cluster(index)])
    }

    /// Makes one long poll, which a notification of `hurry` cuts short. Returns the response, and whether the poll was
    /// hurried.
    async fn poll_changes(&self) -> (Result<WatchResponse>, bool) {
        let Self { bound, cursor, hurry, .. } = self;
        let long_request = cursor.next_request(LONG_POLL_WAIT_MS);
        let immediate_request = cursor.next_request(0);
        let mut long_poll = pin!(bound.request_changes_with_retry(&long_request));

        // Usually the long poll simply ends, and the reader never hurries.
        tokio::select! {
            response = &mut long_poll => return (response, false),
            () = hurry.notified() => {}
        }

        // The reader is in a hurry. Send a second request, which the member answers at once, and take the first usable
        // response of the two.
        //
        // The long poll must keep running. Suppose that it has waited since index 100, while writes to other keys have
        // moved the start of the member's history to 500. The long poll was there all along, and knows that it missed
        // nothing. The second request finds no history for 100, and would report a false gap. So its response counts
        // only if it starts exactly at the cursor.
        let at_once = async {
            match bound.request_changes(immediate_request).await {
                Ok(response) if response.after == cursor.after => Some(response),
                Ok(_) | Err(_) => None,
            }
        };

        // If `at_once` yields `None`, its branch is disabled, and only the long poll is awaited.
        tokio::select! {
            response = long_poll => (response, true),
            Some(response) = Box::pin(at_once) => (Ok(response), true),
        }
    }
}

impl Watch {
    /// Waits for the next event, without a time limit. This method is cancel-safe: dropping the future loses nothing.
    ///
    /// # Errors
    /// No server can be asked any more: the map is closed, the client's only node or its runtime has stopped, or the
    /// servers refuse its certificate ([`Error::NotConnected`](crate::Error::NotConnected)). An outage is not an error.
    pub async fn next(&mut self) -> Result<Event> {
        let next = std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context));
        next.await.unwrap_or_else(|| Err(self.deliveries.error_after_end()))
    }

    /// As [`next`](Self::next), but returns `None` once all changes up to the log index `index` were delivered. Later
    /// changes stay in the watch. With a [`read_index`](Clerk::read_index), this drains the watch of every write that
    /// is acknowledged.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn next_until(&mut self, index: u64) -> Result<Option<Event>> {
        // The value of `reached` when the task was last hurried, to detect a response that brings no progress.
        let mut reached_when_hurried = None;
        loop {
            self.deliveries.clerk.check_usable()?;

            // Answer from the events at hand, if they suffice.
            match self.events.as_slice().first() {
                Some(Event::Changes { index: next, .. }) if *next > index => return Ok(None),
                Some(Event::Changes { .. } | Event::Gap { .. }) => return Ok(self.events.next()),
                None if self.reached >= index => return Ok(None),
                None => {}
            }

            // If the last response brought no progress, pause: the member is behind, or the log is not that long yet.
            if reached_when_hurried == Some(self.reached) {
                tokio::time::sleep(WATCH_RETRY_PAUSE).await;
            }
            reached_when_hurried = Some(self.reached);

            // Hurry the task, and wait for one whole delivery. `poll_next` returns the first `Some` that the closure
            // gives it, so the identity closure yields the next delivery itself.
            self.hurry.notify_one();
            let delivery =
                std::future::poll_fn(|context| self.deliveries.poll_next(context, |delivered| delivered));
            let Delivery { events, reached } =
                delivery.await.unwrap_or_else(|| Err(self.deliveries.error_after_end()))?;
            self.events = events.into_iter();
            self.reached = reached;
        }
    }
}

/// Yields the results of [`Watch::next`]. Ends after the first error.
impl Stream for Watch {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { events, reached, deliveries, .. } = self.get_mut();
        // `poll_next` first calls the closure with `None`, to ask for an event that is left from the last delivery. It
        // then calls the closure with each new delivery, until the closure returns an event.
        deliveries.poll_next(context, |delivered| {
            if let Some(delivery) = delivered {
                *events = delivery.events.into_iter();
                *reached = delivery.reached;
            }
            events.next()
        })
    }
}
