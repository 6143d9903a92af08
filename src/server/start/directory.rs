//! Decides which directory a node's path means, and whether the node may use that directory.
//!
//! [`start_in_directory`] wraps a start on the real file system. It *pins* the directory: the node holds it by a file
//! descriptor, so a later `chdir` or rename has no effect on the node. [`check_directory`] refuses a path that is
//! probably a mistake, before any file is created there.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftmap_storage::fs::Fs;
use raftmap_storage::os::{PinnedDirFs, absolute_path_if_accessible};
use raftmap_storage::{PathKind, find_conflicting_foreign_file, stored_bytes};

use super::state;
use crate::server::error::StartError;
use crate::server::kind::NodeKind;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;

/// A start in progress.
///
/// An `async fn` is compiled in the crate that awaits it, and the whole node would be compiled with it. Behind this
/// boxed future, the node is compiled only once, in this crate.
pub(crate) type StartFuture<T> = Pin<Box<dyn Future<Output = Result<T, StartError>> + Send>>;

/// Resolves the paths in `options` at once, and returns a future that runs `start` on the pinned data directory.
///
/// An open normally waits for the directory's lock. That is useless while the holder is a node of the same process that
/// is going to stay, so such an open fails at once. It waits again once the node begins to stop, or the future is
/// dropped.
pub(crate) fn start_in_directory<S>(
    mut options: NodeOptions,
    start: impl FnOnce(PinnedDirFs, NodeOptions) -> S + Send + 'static,
) -> StartFuture<RunningNode>
where
    S: Future<Output = Result<RunningNode, StartError>> + Send,
{
    let config = &mut options.config;
    // The identity is found by its path each time, because a renewal replaces its directory, or a link to it.
    config.dir = absolute_path_if_accessible(&config.dir);
    config.identity = config.identity.as_deref().map(absolute_path_if_accessible);

    let mut dir = PinnedDirFs::new(&config.dir);
    if let Some(timeout) = options.kind.private_open().and_then(|open| open.lock_timeout) {
        dir = dir.lock_timeout(timeout);
    }

    // A read-only map recovers like any other map, but its writes to files stay in memory.
    if let NodeKind::ReadOnly(open) = options.kind {
        dir = dir.read_only_with_memory_overlay();

        // The `raftmap` command shows one moment, and so may finish after a program has opened the directory.
        if open.is_command {
            dir = dir.unlocked();
        }
    }

    Box::pin(async move {
        // `starting` lives as long as this future, so dropping the future also ends the refusal.
        let starting = Arc::new(());
        let is_starting = Arc::downgrade(&starting);
        dir.refuse_local_lockers_while(move || is_starting.strong_count() > 0);
        let node = start(dir.clone(), options).await?;

        // From here on, the state of the node decides whether another open in this process is refused.
        let shared = Arc::downgrade(&node.link.shared);
        dir.refuse_local_lockers_while(move || {
            let Some(shared) = shared.upgrade() else { return false };
            !shared.is_stopping.load(Ordering::Acquire) && !shared.inbox.is_closed()
        });
        Ok(node)
    })
}

/// Refuses a directory that the node must not open. Changes nothing in the directory.
pub(crate) fn check_directory<F: Fs>(fs: &F, options: &NodeOptions) -> Result<(), StartError> {
    let dir = &options.config.dir;

    // An error in inspecting the path is ignored here, because the next check reports it.
    if let Ok(Some(kind)) = fs.path_kind(dir)
        && !is_plausible_data_directory(&kind, options)
    {
        return Err(kind.wrong_kind_error("keep a log in", dir).into());
    }

    if let Some(path) = find_conflicting_foreign_file(fs, dir)? {
        return Err(StartError::ForeignFile { path });
    }

    if options.is_read_only() {
        state::check_has_map(fs, dir)
    } else {
        Ok(state::check_not_restoring(fs, dir)?)
    }
}

/// Returns whether a path of this `kind` may be meant as the node's data directory.
///
/// The parent of data directories and a directory of certificates are likely mistakes. A new, empty log there would
/// look as if the data were lost.
fn is_plausible_data_directory(kind: &PathKind, options: &NodeOptions) -> bool {
    let config = &options.config;
    let is_own = |identity: &PathBuf| identity.canonicalize().ok() == config.dir.canonicalize().ok();

    match kind {
        PathKind::DataDirectories(_) => false,
        // A private map may share its program's directory, and a member may keep its own certificates beside its log.
        PathKind::Certificates => options.kind.is_private() || config.identity.as_ref().is_some_and(is_own),
        kind => kind.is_directory(),
    }
}

/// Returns `options` with the log's bound raised for a read-only map.
///
/// A read-only map keeps its new entries and snapshots in memory, so a long log on the disk must not trigger a
/// snapshot. The bound is raised by twice the stored bytes, so that in effect it counts only new entries.
pub(super) fn read_only_options<F: Fs>(fs: &F, options: &NodeOptions) -> NodeOptions {
    let stored = stored_bytes(fs, &options.config.dir);
    let mut options = options.clone();

    if let Some(bound) = &mut options.config.max_raft_state {
        *bound = bound.saturating_add(stored.saturating_mul(2));
    }
    options
}
