//! Watches: a task long-polls for the changes of some keys, and delivers them in order.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;

use super::cursor::{Cursor, Event};
use crate::clerk::error::{Error, Result};
use crate::clerk::fork::ProcessBound;
use crate::clerk::{Clerk, Reads, clock, unexpected};
use crate::kv::{Keys, WatchRequest, WatchResponse};
use crate::wire::client::{Answer, Query};

/// The wait of a long poll: how long a member may wait for a change before it responds that there was none.
pub(in crate::clerk) const WAIT_MS: u32 = 5_000;
/// A long poll's time beyond its wait. After a silent member is abandoned, the next one starts the full wait again.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Between a failed request and its retry.
pub(in crate::clerk) const PAUSE: Duration = Duration::from_millis(100);
/// Responses buffered for a slow reader, of at most 2 MiB each. Beyond that, the members' history is the buffer.
const AHEAD: usize = 8;

/// An upper bound on the keys that one entry changes by its steps, by clearing a range, and by expiry.
const CHANGED_BY_ENTRY_MAX: usize = 4_096;

/// A stream of all changes of some keys, in log order: see [`Clerk::watch`]. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    events: std::vec::IntoIter<Event>,
    /// All changes up to this index were delivered, or are in `events`.
    reached: u64,
    /// The events of each response, and the index at which it ends.
    answers: Feed<(Vec<Event>, u64)>,
    /// Makes the task deliver a response without waiting for a change.
    hurry: Arc<Notify>,
}

/// A task that is aborted when this is dropped.
#[derive(Debug)]
pub(in crate::clerk) struct Task(pub(in crate::clerk) JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the task of a watch or a mirror delivers. Ends after the first error, and with its client.
#[derive(Debug)]
pub(super) struct Feed<T> {
    clerk: Clerk,
    source: ProcessBound<(mpsc::Receiver<Result<T>>, Task)>,
    has_failed: bool,
}

impl<T> Feed<T> {
    pub(super) fn new(clerk: Clerk, receiver: mpsc::Receiver<Result<T>>, task: JoinHandle<()>) -> Self {
        Self { clerk, source: ProcessBound::new((receiver, Task(task))), has_failed: false }
    }

    /// The next item of a stream. `take` yields one if there is any, and gets each delivery of the task.
    pub(super) fn poll_next<I>(
        &mut self,
        context: &mut Context<'_>,
        mut take: impl FnMut(Option<T>) -> Option<I>,
    ) -> Poll<Option<Result<I>>> {
        let mut delivered = Ok(None);
        while !self.has_failed {
            match self.clerk.check_usable().and(delivered).map(&mut take).transpose() {
                Some(item) => {
                    self.has_failed = item.is_err();
                    return Poll::Ready(Some(item));
                }
                None => match ready!(self.source.0.poll_recv(context)) {
                    Some(next) => delivered = next.map(Some),
                    None if self.clerk.check_usable().is_ok() => break,
                    None => delivered = Err(self.clerk.why_gone()),
                },
            }
        }
        Poll::Ready(None)
    }

    /// The error for a call after the end.
    pub(super) fn why_ended(&self) -> Error {
        self.clerk.check_usable().err().unwrap_or(Error::Stopped)
    }
}

impl Clerk {
    /// Watches `keys` for changes after the log index `after`, or from now on with `None`. Changes arrive in order and never
    /// twice, across reconnects, leader changes and membership changes. [`Event::Gap`] reports changes that are no longer
    /// available, and a change of [cluster](Self::cluster_id).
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
    /// As [`get`](Self::get). [`Error::Unsupported`]: the member that was asked is too old.
    pub async fn watch(&self, keys: Keys, after: Option<u64>) -> Result<Watch> {
        let mut bound = self.with_one_cluster();
        let now = bound.index(self.reads).await?;
        let mut cursor = Cursor { keys, after: after.unwrap_or(now) };
        let events = cursor.take(bound.ask_follow(cursor.question(0)).await?).into_iter();
        let (sender, answers) = mpsc::channel(AHEAD);
        let (reached, hurry) = (cursor.after, Arc::new(Notify::new()));
        let (clerk, hurried) = (self.clone(), hurry.clone());
        let task = tokio::spawn(async move {
            loop {
                let (followed, is_awaited) = bound.poll_changes(&cursor, &hurried).await;
                let events = match followed {
                    Err(error) if clerk.outlives(&error) => clerk.new_cluster().await.map(|(new, index)| {
                        bound = new;
                        vec![cursor.restart(index)]
                    }),
                    followed => followed.map(|followed| cursor.take(followed)),
                };
                let (is_last, is_empty) = (events.is_err(), events.as_ref().is_ok_and(Vec::is_empty));
                let delivery = events.map(|events| (events, cursor.after));
                if (is_awaited || !is_empty) && sender.send(delivery).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Watch { events, reached, answers: Feed::new(self.clone(), answers, task), hurry })
    }

    /// One long poll, which `hurry` cuts short. Also returns whether it did.
    async fn poll_changes(&self, cursor: &Cursor, hurry: &Notify) -> (Result<WatchResponse>, bool) {
        let (patient, hasty) = (cursor.question(WAIT_MS), cursor.question(0));
        let mut long_poll = pin!(self.keep_asking(&patient));
        tokio::select! {
            followed = &mut long_poll => return (followed, false),
            () = hurry.notified() => {}
        }
        // A waiting request outlasts the member's history of other keys. So only the long poll can prove a gap.
        let at_once =
            async { self.ask_follow(hasty).await.ok().filter(|followed| followed.after == cursor.after) };
        tokio::select! {
            followed = long_poll => (followed, true),
            Some(followed) = Box::pin(at_once) => (Ok(followed), true),
        }
    }

    pub(in crate::clerk) async fn ask_follow(&self, watch: WatchRequest) -> Result<WatchResponse> {
        let followed = self.followed(Query::WatchRequest(Box::new(watch.clone())), self.reads).await?;
        // A member reports such a gap for an entry whose changes do not fit into one response.
        let may_be_long =
            followed.after > watch.after && followed.after == followed.index && followed.page.is_none();
        if !may_be_long {
            return Ok(followed);
        }
        match self.entry_in_parts(&watch).await {
            Ok(entry) => Ok(entry.unwrap_or(followed)),
            Err(Error::Unsupported(_)) => Ok(followed),
            Err(error) => Err(error),
        }
    }

    /// Fetches, in parts, the changes of the next entry that has any. `None`: the member no longer has them.
    async fn entry_in_parts(&self, watch: &WatchRequest) -> Result<Option<WatchResponse>> {
        let mut whole = WatchResponse::nothing(watch.after..watch.after);
        loop {
            let skip = u32::try_from(whole.changes.len()).unwrap_or(u32::MAX);
            let part =
                self.followed(Query::Entry { watch: Box::new(watch.clone()), skip }, Reads::Own).await?;
            let Some(entry) = part.changes.first().map(|changed| changed.index) else { return Ok(None) };
            if part.after != watch.after || whole.changes.len() > CHANGED_BY_ENTRY_MAX {
                return Ok(None);
            }
            whole.changes.extend(part.changes);
            if part.index == entry {
                return Ok(Some(WatchResponse { index: entry, ..whole }));
            }
        }
    }

    async fn followed(&self, query: Query, reads: Reads) -> Result<WatchResponse> {
        match self.read(query, reads).await? {
            Answer::WatchResponse(followed) => Ok(*followed),
            other => Err(unexpected(&other)),
        }
    }

    /// Retries until there is a response or a permanent error. A long outage is logged once.
    pub(in crate::clerk) async fn keep_asking(&self, watch: &WatchRequest) -> Result<WatchResponse> {
        let patient = self.with_own_deadline(Duration::from_millis(watch.wait_ms.into()) + POLL_TIMEOUT);
        let mut warn_at = Some(clock::now() + POLL_TIMEOUT);
        loop {
            match patient.ask_follow(watch.clone()).await {
                Err(error) if !self.is_final(&error) => match warn_at.take_if(|at| *at <= clock::now()) {
                    Some(_) => tracing::warn!(%error, "a watch gets no response, and keeps trying"),
                    None => tracing::debug!(%error, "cannot poll for changes"),
                },
                ended => return ended,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// A handle for the cluster that the client has changed to, and that cluster's commit index.
    async fn new_cluster(&self) -> Result<(Self, u64)> {
        loop {
            let bound = self.with_one_cluster().with_deadline(POLL_TIMEOUT);
            match bound.index(Reads::Newest).await {
                Err(error) if self.outlives(&error) || !self.is_final(&error) => {
                    tokio::time::sleep(PAUSE).await
                }
                index => return index.map(|index| (bound, index)),
            }
        }
    }

    /// Whether retrying cannot help. Every retry loop of the client ends at such an error, and returns it.
    pub(in crate::clerk) fn is_final(&self, error: &Error) -> bool {
        match error {
            Error::RuntimeEnded
            | Error::Protocol(_)
            | Error::TooLarge(_)
            | Error::Unsupported(_)
            | Error::Undone(_)
            | Error::ReadOnly
            | Error::NotAllowed
            | Error::PermissionDenied { .. }
            | Error::Connect(_)
            | Error::Released
            | Error::Forked
            | Error::ClaimLost { .. }
            | Error::SnapshotExpired
            | Error::Unmet { .. }
            | Error::NotSent
            | Error::Unfinished(_)
            | Error::Other(_)
            | Error::ClusterChanged => true,
            Error::NotConnected { .. } if self.shared.is_refused_by_all() => true,
            Error::Unknown(_)
            | Error::SessionExpired
            | Error::NoAnswer { .. }
            | Error::NotConnected { .. }
            | Error::NoLeader
            | Error::NotReady { .. }
            | Error::LeaderUnreached { .. }
            | Error::Unreachable { .. }
            | Error::Busy(_)
            | Error::NoSpace
            | Error::QuotaExceeded { .. }
            | Error::Contended
            | Error::DeadlineExceeded { .. }
            | Error::Stopped => self.shared.has_nobody(),
        }
    }
}

impl Watch {
    /// Waits for the next event, without a time limit. Cancel-safe: dropping the future loses nothing.
    ///
    /// # Errors
    /// No server can be asked any more: the map is closed, the client's only node or its runtime has stopped, or the servers
    /// refuse its certificate ([`Error::NotConnected`]). An outage is not an error.
    pub async fn next(&mut self) -> Result<Event> {
        let next = std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context));
        next.await.unwrap_or_else(|| Err(self.answers.why_ended()))
    }

    /// As [`next`](Self::next), but returns `None` once all changes up to the log index `index` were delivered. Later changes
    /// stay in the watch. With a [`read_index`](Clerk::read_index), this drains the watch of every write that is acknowledged.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn next_until(&mut self, index: u64) -> Result<Option<Event>> {
        let mut asked_at = None;
        loop {
            self.answers.clerk.check_usable()?;
            match self.events.as_slice().first() {
                Some(Event::Changes { index: next, .. }) if *next > index => return Ok(None),
                Some(Event::Changes { .. } | Event::Gap { .. }) => return Ok(self.events.next()),
                None if self.reached >= index => return Ok(None),
                None => {}
            }
            // The member that answered is behind, or the log is not that long yet.
            if asked_at.replace(self.reached) == Some(self.reached) {
                tokio::time::sleep(PAUSE).await;
            }
            self.hurry.notify_one();
            let delivery =
                std::future::poll_fn(|context| self.answers.poll_next(context, |delivered| delivered));
            let (events, reached) = delivery.await.unwrap_or_else(|| Err(self.answers.why_ended()))?;
            (self.events, self.reached) = (events.into_iter(), reached);
        }
    }
}

/// Ends after the first error.
impl Stream for Watch {
    type Item = Result<Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { events, reached, answers, .. } = self.get_mut();
        answers.poll_next(context, |delivered| {
            if let Some((delivered, index)) = delivered {
                (*events, *reached) = (delivered.into_iter(), index);
            }
            events.next()
        })
    }
}
