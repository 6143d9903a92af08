//! Watches: a task long-polls for the changes of some keys, and delivers them in order.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use tokio::sync::{Notify, mpsc};

use super::cursor::{Event, WatchCursor};
use super::feed::WatchTaskReceiver;
use super::poll::{LONG_POLL_WAIT_MS, WATCH_RETRY_PAUSE};
use crate::clerk::Clerk;
use crate::clerk::error::Result;
use crate::kv::{Keys, WatchResponse};

/// Responses buffered for a slow reader, of at most 2 MiB each. Beyond that, the members' history is the buffer.
const BUFFERED_WATCH_RESPONSES_MAX: usize = 8;

/// A stream of all changes of some keys, in log order: see [`Clerk::watch`]. Dropping it ends the watch.
///
/// An outage is no error, and is logged as a warning after 10 to 15 seconds. Watches and mirrors end with `Error::NotConnected`
/// if the servers refuse the client for good: its key is revoked, its CA was dropped, or it is pinned to another cluster id.
///
/// Watches and mirrors have these limits:
///
/// | item | limit |
/// |---|---|
/// | restarts of a mirror's first load, because the history overflowed | the third fails with `Error::Busy` |
/// | changes per watch response | 2 MiB; the next response continues |
/// | responses that a watch buffers | 8; it then pauses until you read |
#[derive(Debug)]
pub struct Watch {
    events: std::vec::IntoIter<Event>,
    /// All changes up to this index were delivered, or are in `events`.
    reached: u64,
    /// The events of each response, and the index at which it ends.
    deliveries: WatchTaskReceiver<(Vec<Event>, u64)>,
    /// Makes the task deliver a response without waiting for a change.
    hurry: Arc<Notify>,
}

impl Clerk {
    /// Watches `keys` for changes after the log index `after`, or from now on with `None`. Changes arrive in order and never
    /// twice, across reconnects, leader changes and membership changes. [`Event::Gap`] reports changes that are no longer
    /// available, and a change of [cluster](Self::cluster_id).
    ///
    /// Watches use the leader, which learns of changes first, or the nearest member if the client has other `Reads`. A member
    /// that is partitioned or has no room for log entries redirects to the leader.
    ///
    /// Each write is compared with every waiting watch or mirror whose prefix it matches, so prefer prefixes to ranges whose
    /// bounds share no prefix.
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
    /// As [`get`](Self::get). [`Error::Unsupported`](crate::Error::Unsupported): the member that was asked is too old.
    pub async fn watch(&self, keys: Keys, after: Option<u64>) -> Result<Watch> {
        let mut bound = self.with_one_cluster();
        let now = bound.applied_index_for_consistency(self.reads).await?;
        let mut cursor = WatchCursor { keys, after: after.unwrap_or(now) };
        let events = cursor.apply_response(bound.request_changes(cursor.next_request(0)).await?).into_iter();
        let (sender, deliveries) = mpsc::channel(BUFFERED_WATCH_RESPONSES_MAX);
        let reached = cursor.after;
        let hurry = Arc::new(Notify::new());
        let clerk = self.clone();
        let hurried = hurry.clone();
        let task = tokio::spawn(async move {
            loop {
                let (response, is_awaited) = bound.poll_changes(&cursor, &hurried).await;
                let events = match response {
                    Err(error) if clerk.survives_cluster_change(&error) => {
                        clerk.bind_to_new_cluster().await.map(|(new, index)| {
                            bound = new;
                            vec![cursor.restart_in_new_cluster(index)]
                        })
                    }
                    response => response.map(|response| cursor.apply_response(response)),
                };
                let is_last = events.is_err();
                let is_empty = events.as_ref().is_ok_and(Vec::is_empty);
                let delivery = events.map(|events| (events, cursor.after));
                if (is_awaited || !is_empty) && sender.send(delivery).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Watch {
            events,
            reached,
            deliveries: WatchTaskReceiver::new(self.clone(), deliveries, task),
            hurry,
        })
    }

    /// One long poll, which `hurry` cuts short. Also returns whether it did.
    async fn poll_changes(&self, cursor: &WatchCursor, hurry: &Notify) -> (Result<WatchResponse>, bool) {
        let long_request = cursor.next_request(LONG_POLL_WAIT_MS);
        let immediate_request = cursor.next_request(0);
        let mut long_poll = pin!(self.request_changes_with_retry(&long_request));
        tokio::select! {
            response = &mut long_poll => return (response, false),
            () = hurry.notified() => {}
        }
        // A waiting request outlasts the member's history of other keys. So only the long poll can prove a gap.
        let at_once = async {
            self.request_changes(immediate_request)
                .await
                .ok()
                .filter(|response| response.after == cursor.after)
        };
        tokio::select! {
            response = long_poll => (response, true),
            Some(response) = Box::pin(at_once) => (Ok(response), true),
        }
    }
}

impl Watch {
    /// Waits for the next event, without a time limit. Cancel-safe: dropping the future loses nothing.
    ///
    /// # Errors
    /// No server can be asked any more: the map is closed, the client's only node or its runtime has stopped, or the servers
    /// refuse its certificate ([`Error::NotConnected`](crate::Error::NotConnected)). An outage is not an error.
    pub async fn next(&mut self) -> Result<Event> {
        let next = std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context));
        next.await.unwrap_or_else(|| Err(self.deliveries.error_after_end()))
    }

    /// As [`next`](Self::next), but returns `None` once all changes up to the log index `index` were delivered. Later changes
    /// stay in the watch. With a [`read_index`](Clerk::read_index), this drains the watch of every write that is acknowledged.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn next_until(&mut self, index: u64) -> Result<Option<Event>> {
        let mut asked_at = None;
        loop {
            self.deliveries.clerk.check_usable()?;
            match self.events.as_slice().first() {
                Some(Event::Changes { index: next, .. }) if *next > index => return Ok(None),
                Some(Event::Changes { .. } | Event::Gap { .. }) => return Ok(self.events.next()),
                None if self.reached >= index => return Ok(None),
                None => {}
            }
            // The member that answered is behind, or the log is not that long yet.
            if asked_at.replace(self.reached) == Some(self.reached) {
                tokio::time::sleep(WATCH_RETRY_PAUSE).await;
            }
            self.hurry.notify_one();
            let delivery =
                std::future::poll_fn(|context| self.deliveries.poll_next(context, |delivered| delivered));
            let (events, reached) =
                delivery.await.unwrap_or_else(|| Err(self.deliveries.error_after_end()))?;
            self.events = events.into_iter();
            self.reached = reached;
        }
    }
}

/// Ends after the first error.
impl Stream for Watch {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { events, reached, deliveries, .. } = self.get_mut();
        deliveries.poll_next(context, |delivered| {
            if let Some((delivered, index)) = delivered {
                *events = delivered.into_iter();
                *reached = index;
            }
            events.next()
        })
    }
}
