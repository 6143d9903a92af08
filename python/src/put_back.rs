//! Puts a popped pair back if the caller has left during the commit, and so never gets it.

use std::pin::Pin;
use std::time::Duration;

use raftmap::results::Bytes;
use raftmap::{Condition, Transaction};
use tokio::sync::OwnedRwLockReadGuard;

use crate::failure::Failure;
use crate::handle::Handle;
use crate::transaction::Attempt;

/// The commit of an attempt, which returns the next attempt if it has met a conflict.
type Commit = Pin<Box<dyn Future<Output = Result<Option<Attempt>, Failure>> + Send>>;

/// The pair that an attempt removes.
pub(crate) struct Popped {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Bytes,
    pub(crate) ttl: Option<Duration>,
}

/// A pop whose caller does not have the pair yet. If this is dropped, a task awaits the commit, and undoes it.
pub(crate) struct PutBack(Option<Unfinished>);

struct Unfinished {
    commit: Commit,
    popped: Popped,
    handle: Handle,
    /// Lets the close of the handle wait for the undoing.
    _pop: OwnedRwLockReadGuard<()>,
}

impl PutBack {
    pub(crate) async fn new(handle: Handle, commit: Commit, popped: Popped) -> Self {
        let _pop = handle.shared.pops.clone().read_owned().await;
        Self(Some(Unfinished { commit, popped, handle, _pop }))
    }

    /// Awaits the commit. Unless that has removed the pair, nothing is left to undo.
    pub(crate) async fn commit(&mut self) -> Result<Option<Attempt>, Failure> {
        let Some(unfinished) = &mut self.0 else { return Ok(None) };
        let ended = unfinished.commit.as_mut().await;
        unfinished.commit = Box::pin(async { Ok(None) });
        if !matches!(ended, Ok(None)) {
            self.keep();
        }
        ended
    }

    /// Leaves the map as it is.
    pub(crate) fn keep(&mut self) {
        self.0 = None;
    }
}

impl Drop for PutBack {
    fn drop(&mut self) {
        if let Some(unfinished) = self.0.take() {
            let runtime = unfinished.handle.shared.runtime.clone();
            let _context = runtime.enter();
            tokio::spawn(unfinished.undo());
        }
    }
}

impl Unfinished {
    async fn undo(self) {
        let Self { commit, popped: Popped { key, value, ttl }, handle, _pop } = self;
        // In doubt, a pair that may be popped twice is the lesser harm.
        match commit.await {
            Ok(None) => {}
            Err(failure) if failure.is_in_doubt() => {}
            Ok(Some(_)) | Err(_) => return,
        }

        // A value that was stored meanwhile would have replaced this one anyway.
        let if_absent = Transaction::new().when(Condition::absent(&key));
        let put = match ttl {
            Some(ttl) => if_absent.put_for(&key, value, ttl),
            None => if_absent.put(&key, value),
        };
        if let Err(error) = handle.clerk().commit(put).await {
            let key = key.escape_ascii();
            tracing::warn!("a cancelled pop has lost \"{key}\": {error}");
        }
    }
}
