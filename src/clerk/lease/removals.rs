//! Notices that another client has removed or changed the key of a held lock.
//!
//! `Lock::is_held` sends no request, and a renewal finds a lost claim or lease only a quarter of the TTL later. So a lease watches
//! the keys of its locks. Two rules keep that cheap:
//!
//! - A watch begins only after [`WATCH_DELAY`]. Most locks are released sooner, and then cost no request.
//! - A lease runs at most [`WATCHES_MAX`] watches. A further lock gets its watch when one of those ends, or when its
//!   owner calls `Lock::lost`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use raftmap_process::runtime::{Boxed, boxed};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::keeper::LeaseKeeper;
use super::tenure::Property;
use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::clerk::watch::cursor::{Event, WatchCursor};
use crate::clerk::watch::poll::WATCH_RETRY_PAUSE;
use crate::kv::{Keys, Versioned};

/// The time from a new lock until the lease looks for keys to watch. The lease's task wakes no more often than this.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// The most keys that a lease watches by itself. Each watch is a request that waits at a member, and a lease may have
/// thousands of keys.
const WATCHES_MAX: usize = 64;

/// Watches the keys of the locks of `keeper`, until the lease is dropped or its client is closed. `has_new_lock` is
/// notified for each lock that is acquired.
pub(super) async fn watch_held_keys(keeper: Weak<LeaseKeeper>, has_new_lock: Arc<Notify>) {
    let mut watches = JoinSet::new();
    loop {
        tokio::select! {
            () = has_new_lock.notified() => {}
            Some(_) = watches.join_next() => {}
        }
        tokio::time::sleep(WATCH_DELAY).await;
        while watches.try_join_next().is_some() {}

        let Some(keeper) = keeper.upgrade() else { return };
        if keeper.clerk.check_usable().is_err() {
            return;
        }

        let tenure = keeper.tenure();
        let state = tenure.lock();
        let unwatched = state.kept.values().filter_map(|property| property.begin_watch(&tenure.clerk));
        for watch in unwatched.take(WATCHES_MAX - watches.len()) {
            watches.spawn(watch);
        }
    }
}

impl Property {
    /// Returns the task that watches the key, if that wants one. The task ends once the property is lost or released.
    pub(super) fn begin_watch(self: &Arc<Self>, clerk: &Clerk) -> Option<Boxed<'static, ()>> {
        if !self.replace_wants_watch(false) {
            return None;
        }

        let (property, clerk) = (self.clone(), clerk.clone());
        let mut state = self.state.subscribe();
        Some(boxed(async move {
            tokio::select! {
                biased;
                _ = state.wait_for(|state| state.has_ended) => {}
                () = property.watch_for_removal(&clerk) => {}
            }
        }))
    }

    /// Marks the property as lost as soon as its key is removed, a claimed key is changed, or the servers lose their history. Ends
    /// without that at any other permanent error.
    async fn watch_for_removal(&self, clerk: &Clerk) {
        let mut version = self.token;
        loop {
            match clerk.wait_for_other_version(&self.key, version, None).await {
                Ok(Some(found)) if !self.is_claim() => version = found.version,
                Ok(_) | Err(Error::HistoryLost { .. }) => return self.mark_lost(),
                Err(error) if clerk.is_permanent_error(&error) => return,
                Err(_) => tokio::time::sleep(WATCH_RETRY_PAUSE).await,
            }
        }
    }
}

impl Clerk {
    /// Waits until `key` no longer has `version`, and returns its new state. `known_at` is a log index at which it had, if one is known.
    pub(super) async fn wait_for_other_version(
        &self,
        key: &[u8],
        version: u64,
        mut known_at: Option<u64>,
    ) -> Result<Option<Versioned>> {
        loop {
            let after = match known_at.take() {
                Some(index) => index,
                None => match self.get_with_index(key).await? {
                    (index, Some(found)) if found.version == version => index,
                    (_, found) => return Ok(found),
                },
            };

            let mut changed = None;
            let note_change = |event: &Event| {
                if let Event::Changes { changes, .. } = event {
                    changed = changes.last().map(|change| change.now.clone());
                }
                true
            };
            self.wait_for_event(WatchCursor { keys: Keys::range(key..=key), after }, note_change).await?;
            if let Some(now) = changed {
                return Ok(now);
            }
        }
    }
}
