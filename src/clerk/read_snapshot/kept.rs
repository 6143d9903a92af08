//! A read snapshot whose state the client keeps in its own process.
//!
//! Its reads run on the caller's thread. If one needs a block of a table that is not cached, a blocking call without a
//! deadline waits for the disk itself. Any other call lets a thread of the runtime's blocking pool wait.

use std::sync::Arc;

use raftmap_process::runtime::{boxed, spawn_pooled};

use crate::clerk::Clerk;
use crate::clerk::connection::kept_list::KeptState;
use crate::clerk::error::{Error, Result, chain};
use crate::clerk::reads::check_key_length;
use crate::kv::{
    ConditionalSelect, PastState, PrefixableKeys, ReadResult, ReadSnapshotResponse, ReadSnapshotSelection,
    SelectTarget,
};

/// A snapshot whose state is in this process.
#[derive(Debug)]
pub(super) struct KeptSnapshot {
    pub(super) state: KeptState,
    /// Whether a node in this process has lent the state.
    pub(super) is_of_own_node: bool,
}

impl KeptSnapshot {
    /// Makes one read under the prefix of `clerk`. The keys of the response include that prefix.
    pub(super) async fn read(
        &self,
        clerk: &Clerk,
        mut read: ReadSnapshotSelection,
    ) -> Result<ReadSnapshotResponse> {
        read.prepend_prefix(&clerk.prefix);
        check_key_length(read.longest_key())?;

        // A task that never needs a request would otherwise never yield to the other tasks of its thread.
        tokio::task::coop::consume_budget().await;
        clerk.check_usable()?;

        let cached = self.state.read(|state| {
            let _ban = clerk.page_cache_ban();
            state.read(&read).map_err(|_| Arc::clone(state))
        });
        match cached.ok_or(Error::SnapshotExpired)? {
            Ok(response) => Ok(response),
            // This path is boxed, to keep the futures of all reads small.
            Err(state) => Box::pin(self.read_from_disk(clerk, state, read)).await,
        }
    }

    /// Makes a read that needs a block which is not cached.
    async fn read_from_disk(
        &self,
        clerk: &Clerk,
        state: Arc<PastState>,
        read: ReadSnapshotSelection,
    ) -> Result<ReadSnapshotResponse> {
        let result = match clerk.may_block_on_tables() {
            true => state.blocking_clone().read(&read),
            false => read_on_other_thread(clerk, state, read.clone()).await?,
        };
        let error = match result {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };

        if !error.is_damage() {
            return Err(Error::NotReady { why: format!("a table cannot be read: {}", chain(&error)) });
        }
        if !self.is_of_own_node {
            return Err(Error::Damaged { why: chain(&error) });
        }

        // Only the node repairs damage, or knows the remedy. Let it meet the block too. If the map can be read
        // nevertheless, only this state is lost.
        let select = ConditionalSelect { conditions: Vec::new(), wanted: same_read_of_map(read) };
        clerk.with_whole_keys().conditional_read(select).await?;
        Err(Error::SnapshotExpired)
    }
}

/// Lets a thread of the blocking pool make `read`, and waits for it until the deadline of `clerk`.
async fn read_on_other_thread(
    clerk: &Clerk,
    state: Arc<PastState>,
    read: ReadSnapshotSelection,
) -> Result<ReadResult<ReadSnapshotResponse>> {
    // The caller may be polled outside any runtime, so a task of the client's runtime has the timer.
    let deadline = clerk.deadline;
    let task = clerk.shared.runtime.spawn(boxed(async move {
        tokio::time::timeout(deadline, spawn_pooled(move || state.blocking_clone().read(&read))).await
    }));
    match task.await {
        Ok(Ok(Ok(result))) => Ok(result),
        Ok(Err(_elapsed)) => Err(Error::NoAnswer { deadline }),
        Ok(Ok(Err(_))) | Err(_) => Err(clerk.shutdown_error()),
    }
}

/// Returns the read of the present map that looks at the same keys as `read`.
fn same_read_of_map(read: ReadSnapshotSelection) -> SelectTarget {
    match read {
        ReadSnapshotSelection::Keys(keys) | ReadSnapshotSelection::Ttls(keys) => SelectTarget::Keys(keys),
        ReadSnapshotSelection::Page(scan) | ReadSnapshotSelection::PageWithTtls(scan) => {
            SelectTarget::Page(scan)
        }
        ReadSnapshotSelection::PageBack(scan) => SelectTarget::PageBack(scan),
        ReadSnapshotSelection::KeyPage(scan) | ReadSnapshotSelection::Count(scan) => {
            SelectTarget::KeyPage(scan)
        }
    }
}
