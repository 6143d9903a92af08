//! Notices that another client has removed or changed the key of a held lock.
//!
//! `Lock::is_held` sends no request, and a renewal finds a removal only a quarter of the TTL later. So a lease watches
//! the keys of its locks. Two rules keep that cheap:
//!
//! - A watch begins only after [`WATCH_DELAY`]. Most locks are released sooner, and then cost no request.
//! - A lease runs at most [`WATCHES_MAX`] watches. A further lock gets its watch when one of those ends, or when its
//!   owner calls `Lock::lost`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::keeper::LeaseKeeper;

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

        let kept = keeper.lock_renewed_keys();
        let unwatched = kept.iter().filter(|(_, validity)| validity.wants_watch());
        for ((cluster_changes, entry), validity) in unwatched.take(WATCHES_MAX - watches.len()) {
            let clerk = keeper.clerk.bound_to_cluster(*cluster_changes);
            if let Some(watch) = validity.begin_watch(&clerk, entry) {
                watches.spawn(watch);
            }
        }
    }
}
