//! Mirrors: a local copy of some keys that a task keeps up to date.
//!
//! The copy and its logic are a [`MirrorState`]. This file adds the requests and the locking:
//!
//! 1. [`Clerk::mirror`] loads the copy page by page, and then starts the task.
//! 2. The task *long-polls*: it asks for changes, and the member holds back the response until there is a change or a
//!    few seconds have passed. The task applies each response, and signals the reader.
//! 3. The reader takes views and updates from the shared copy. A slow reader gets fewer and larger updates, and never
//!    blocks the task.
//!
//! A client *changes cluster* if its servers are restored, and its count of these changes
//! identifies the cluster. Log indexes of the old cluster mean nothing in the new one, so the mirror then loads its
//! copy again. The reader keeps seeing the old view until the new copy is complete. Each request goes through a *bound*
//! handle, whose calls fail instead of reaching another cluster than the one that the request is meant for.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_core::Stream;
use raftmap_process::runtime::boxed;
use tokio::sync::mpsc;

use super::cursor::{MirrorState, Update, View};
use super::feed::WatchTaskReceiver;
use super::poll::LONG_POLL_WAIT_MS;
use crate::clerk::clock;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, Reads, Restarts};
use crate::kv::{Keys, WatchRequest, WatchResponse};

/// The number of restarts at which the initial load fails. A load restarts if more changes happen between two pages
/// than the members' history holds.
const MIRROR_LOAD_RESTARTS_MAX: u32 = 3;
/// The pause between two polls for whether the log has reached an index.
const MIRROR_INDEX_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A local copy of some keys that stays up to date until it is dropped: see [`Clerk::mirror`]. A mirror that falls
/// behind reloads instead of failing.
///
/// Some errors end a mirror permanently, such as a revoked certificate. The mirror logs such an error, and returns it from
/// [`view`](Self::view), [`changed`](Self::changed) and [`reached`](Self::reached).
#[derive(Debug)]
pub struct Mirror {
    /// The handle for the requests of [`Mirror::reached`].
    clerk: Clerk,
    /// The copy, which the task updates.
    state: Arc<SharedMirror>,
    /// Signals a possible update, or the error that ended the mirror.
    updates: WatchTaskReceiver<()>,
}

/// The copy, behind the lock by which the reader and the task share it.
#[derive(Debug)]
struct SharedMirror(Mutex<MirrorCopy>);

/// The mirrored pairs, with their age and the cluster that they come from.
#[derive(Debug)]
struct MirrorCopy {
    /// The pairs, the progress of a load, and the changes that the reader has not taken yet. This is the client's copy,
    /// not a Raft replica.
    replica: MirrorState,
    /// The time at which a member last confirmed that the copy is current, as measured by [`clock::time_since_boot`].
    confirmed: Duration,
    /// The cluster that the mirror's requests are meant for, as a count of cluster changes.
    request_cluster: u64,
    /// The cluster that the visible view comes from. It is below `request_cluster` while a new cluster's copy loads.
    view_cluster: u64,
    /// The error that has ended the task, after which the copy no longer changes.
    failure: Option<Error>,
}

/// Returns an equal of `error`, which has ended a mirror. Errors in general cannot be cloned.
fn repeat_failure(error: &Error) -> Error {
    match error {
        Error::ClusterChanged => Error::ClusterChanged,
        Error::HistoryLost { why } => Error::HistoryLost { why: why.clone() },
        Error::NotConnected { deadline, why } => {
            Error::NotConnected { deadline: *deadline, why: why.clone() }
        }
        Error::PermissionDenied { key, is_range, is_write } => {
            Error::PermissionDenied { key: key.clone(), is_range: *is_range, is_write: *is_write }
        }
        Error::Protocol(why) => Error::Protocol(why.clone()),
        Error::RuntimeEnded => Error::RuntimeEnded,
        _ => Error::Stopped,
    }
}

impl SharedMirror {
    fn lock(&self) -> MutexGuard<'_, MirrorCopy> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `look` with the mirror's state, under the lock.
    fn with_state<T>(&self, look: impl FnOnce(&mut MirrorState) -> T) -> T {
        look(&mut self.lock().replica)
    }

    /// Returns the next request, and a handle that is bound to the cluster that the request is meant for. Starts a
    /// reload if the client has changed cluster.
    fn next_request(&self, clerk: &Clerk, wait_ms: u32) -> (WatchRequest, Clerk) {
        let changes = clerk.cluster_changes();
        let mut copy = self.lock();
        if changes > copy.request_cluster {
            copy.request_cluster = changes;
            copy.replica.reload();
        }

        (copy.replica.next_request(wait_ms), clerk.bound_to_cluster(copy.request_cluster))
    }

    /// Applies the `response` to `request`, which was sent through the handle `bound`. Ignores a response from an
    /// earlier cluster.
    fn apply_response(&self, bound: &Clerk, request: &WatchRequest, response: WatchResponse) {
        let changes = bound.cluster_changes();
        let mut copy = self.lock();
        if changes != copy.request_cluster {
            return;
        }

        // A response that hit its size limit may end before the member's latest entry, and so confirms nothing.
        let confirmed = if response.may_be_cut_short() { copy.confirmed } else { clock::time_since_boot() };
        copy.replica.apply_response(request, response);
        if !copy.replica.is_loading() {
            copy.confirmed = confirmed;
            copy.view_cluster = changes;
        }
    }

    /// Sends one request that does not wait for changes, and applies the response.
    async fn poll_once(&self, clerk: &Clerk) -> Result<()> {
        let (request, bound) = self.next_request(clerk, 0);
        match bound.request_changes(request.clone()).await {
            // The next request starts the reload.
            Err(error) if clerk.survives_cluster_change(&error) => {}
            response => self.apply_response(&bound, &request, response?),
        }
        Ok(())
    }

    /// Runs the mirror's task: long-polls for changes, and signals each response on `updates`. Ends at a permanent
    /// error, which it sends there too.
    async fn poll_until_error(self: Arc<Self>, clerk: Clerk, updates: mpsc::Sender<Result<()>>) {
        loop {
            let (request, bound) = self.next_request(&clerk, LONG_POLL_WAIT_MS);
            match bound.request_changes_with_retry(&request).await {
                Ok(response) => self.apply_response(&bound, &request, response),
                Err(error) if clerk.survives_cluster_change(&error) => {}
                Err(error) => {
                    if clerk.check_usable().is_ok() {
                        tracing::error!(%error, "a mirror has ended: create a new mirror");
                    }
                    self.lock().failure = Some(repeat_failure(&error));
                    let _reader_may_be_gone = updates.send(Err(error)).await;
                    return;
                }
            }

            // The channel holds one signal. If it is full, the reader has yet to see the previous signal.
            let _told_already = updates.try_send(Ok(()));
        }
    }
}

/// # Mirrors
impl Clerk {
    /// Creates a local copy of `keys` that stays up to date. On return the copy is complete, and as fresh as a
    /// [`get`](Self::get).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let mut config = map.mirror(raftmap::Keys::prefix("config/")).await?;
    /// map.put("config/level", "debug").await?;
    /// assert_eq!(config.changed().await?.changes[0].key, "config/level");
    /// assert_eq!(config.view()?.get("config/level").ok_or("absent")?.value, "debug");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`watch`](Self::watch); the deadline applies to each page. [`Error::Busy`]: the map changes faster than it
    /// loads.
    pub async fn mirror(&self, keys: Keys) -> Result<Mirror> {
        let replica = MirrorState::new(keys);
        let changes = self.cluster_changes();
        let copy = MirrorCopy {
            replica,
            confirmed: clock::time_since_boot(),
            request_cluster: changes,
            view_cluster: changes,
            failure: None,
        };
        let state = Arc::new(SharedMirror(Mutex::new(copy)));

        // Load the copy, and give up if the load keeps restarting.
        //
        // If several processes share the map, a load also restarts when another process takes over running it, because
        // that process lacks the history of changes. Such restarts say nothing about the speed of the load.
        // `after_failure` returns `Ok` in that case, and the load gets further attempts.
        let mut restarts = Restarts::new(self);
        let mut load_restarts_max = MIRROR_LOAD_RESTARTS_MAX;
        while state.with_state(|replica| replica.is_loading()) {
            if state.with_state(|replica| replica.load_restarts()) >= load_restarts_max {
                let outrun = Error::Busy("the map changes faster than these keys are loaded: mirror fewer");
                restarts.after_failure(outrun).await?;
                load_restarts_max += MIRROR_LOAD_RESTARTS_MAX;
            }
            state.poll_once(self).await?;
        }

        // Keep the copy up to date from now on.
        let (sender, updates) = mpsc::channel(1);
        let task = tokio::spawn(boxed(state.clone().poll_until_error(self.clone(), sender)));
        Ok(Mirror {
            clerk: self.with_reads(Reads::Newest),
            state,
            updates: WatchTaskReceiver::new(self.clone(), updates, task),
        })
    }
}

impl Mirror {
    /// Returns a snapshot of all mirrored keys at one log index, without sending a request. During an outage this is the
    /// last snapshot, and [`age`](Self::age) grows.
    ///
    /// # Errors
    /// Nothing keeps the copy up to date any more: an error has ended the mirror, the map is closed, or this is a forked
    /// child. [`Error::InsideTransaction`] in the body of a transaction.
    pub fn view(&self) -> Result<View> {
        self.clerk.check_outside_body()?;
        self.check_following()?;
        Ok(self.state.with_state(MirrorState::take_baseline))
    }

    /// Fails if the copy will never change again.
    fn check_following(&self) -> Result<()> {
        self.clerk.check_usable()?;
        self.state.lock().failure.as_ref().map(repeat_failure).map_or(Ok(()), Err)
    }

    /// Waits for changes since the previous call, or since the initial copy. This method is cancel-safe: dropping the
    /// future loses nothing.
    ///
    /// # Errors
    /// As [`Watch::next`](crate::Watch::next).
    pub async fn changed(&mut self) -> Result<Update> {
        let next = std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context));
        next.await.unwrap_or_else(|| Err(self.updates.error_after_end()))
    }

    /// Waits until the view includes everything up to `index`, such as the version of the caller's own write.
    ///
    /// # Errors
    /// As [`Clerk::get`]; also [`Error::NoAnswer`] if the log does not reach `index` before the deadline.
    pub async fn reached(&self, index: u64) -> Result<()> {
        self.check_following()?;

        // The index of a view from an earlier cluster cannot be compared with `index`.
        let is_behind = || {
            let changes = self.clerk.cluster_changes();
            let copy = self.state.lock();
            copy.view_cluster < changes || copy.replica.view().index() < index
        };

        // Poll here, because the task's long poll returns early only if a mirrored key changes.
        let catch_up = async {
            while is_behind() {
                self.state.poll_once(&self.clerk).await?;
                if is_behind() {
                    tokio::time::sleep(MIRROR_INDEX_POLL_INTERVAL).await;
                }
            }
            Ok(())
        };

        let deadline = self.clerk.deadline;
        tokio::time::timeout(deadline, catch_up).await.unwrap_or(Err(Error::NoAnswer { deadline }))
    }

    /// Returns how long ago a member that had a leader confirmed the view. In a healthy cluster, the age is up to five
    /// seconds.
    pub fn age(&self) -> Duration {
        if self.clerk.is_forked() {
            return Duration::MAX;
        }

        clock::time_since_boot().saturating_sub(self.state.lock().confirmed)
    }
}

/// Yields the results of [`Mirror::changed`]. Ends after the first error.
impl Stream for Mirror {
    type Item = Result<Update>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { state, updates, .. } = self.get_mut();
        updates.poll_next(context, |_| state.with_state(MirrorState::take_update))
    }
}
