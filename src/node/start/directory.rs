//! A node's hold on its data directory: which directory the path means, whether the node may use it, and for how long.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftmap_storage::fs::Fs;
use raftmap_storage::os::{PinnedDirFs, absolute_path_if_accessible};
use raftmap_storage::{PathKind, find_conflicting_foreign_file, has_log, stored_bytes};

use crate::node::options::NodeOptions;
use crate::node::{Node, StartError, StartFuture};

/// Resolves the paths in `options` now, and runs `start` on the directory. Until the node begins to stop, or the future is dropped,
/// a second open in this process does not wait for the lock.
pub(in crate::node) fn start_in_directory<S>(
    mut options: NodeOptions,
    start: impl FnOnce(PinnedDirFs, NodeOptions) -> S + Send + 'static,
) -> StartFuture
where
    S: Future<Output = Result<Node, StartError>> + Send,
{
    let config = &mut options.config;
    // The identity is not held by a descriptor: its files are renewed by replacing the directory, or a link to it.
    config.dir = absolute_path_if_accessible(&config.dir);
    config.identity = config.identity.as_deref().map(absolute_path_if_accessible);
    let mut dir = PinnedDirFs::new(&config.dir);
    if let Some(timeout) = options.private.as_ref().and_then(|private| private.lock_timeout) {
        dir = dir.lock_timeout(timeout);
    }
    if options.is_read_only() {
        dir = dir.read_only_with_memory_overlay();
        if options.private.as_ref().is_some_and(|private| private.command_timeout.is_some()) {
            dir = dir.unlocked();
        }
    }
    Box::pin(async move {
        let starting = Arc::new(());
        let is_starting = Arc::downgrade(&starting);
        dir.refuse_local_lockers_while(move || is_starting.strong_count() > 0);
        let node = start(dir.clone(), options).await?;
        let shared = Arc::downgrade(&node.shared);
        dir.refuse_local_lockers_while(move || {
            shared
                .upgrade()
                .is_some_and(|it| !it.is_stopping.load(Ordering::Acquire) && !it.inbox.is_closed())
        });
        Ok(node)
    })
}

/// Refuses a directory that the node must not open, before anything in it is touched.
pub(in crate::node) fn check_directory<F: Fs>(fs: &F, options: &NodeOptions) -> Result<(), StartError> {
    let dir = &options.config.dir;
    // A path that cannot be looked at fails below.
    if let Some(kind) =
        fs.path_kind(dir).ok().flatten().filter(|kind| !is_plausible_data_directory(kind, options))
    {
        return Err(kind.wrong_kind_error("keep a log in", dir).into());
    }
    if let Some(path) = find_conflicting_foreign_file(fs, dir)? {
        return Err(StartError::ForeignFile { path });
    }
    if options.is_read_only() && !has_log(fs, dir)? {
        return Err(StartError::NoMap { dir: dir.clone() });
    }
    Ok(())
}

/// A new, empty log one level above the data, or among certificates, is a mistaken path that would look like lost data.
fn is_plausible_data_directory(kind: &PathKind, options: &NodeOptions) -> bool {
    let config = &options.config;
    let is_own = |identity: &PathBuf| identity.canonicalize().ok() == config.dir.canonicalize().ok();
    match kind {
        PathKind::DataDirectories(_) => false,
        // A private map may share the directory of its program.
        PathKind::Certificates => options.private.is_some() || config.identity.as_ref().is_some_and(is_own),
        kind => kind.is_directory(),
    }
}

/// The options for the log of a read-only map, whose new entries and snapshots stay in memory. Its bound counts only the new
/// entries: a long log on the disk must not cause a snapshot.
pub(super) fn read_only_options<F: Fs>(fs: &F, options: &NodeOptions) -> NodeOptions {
    let stored = stored_bytes(fs, &options.config.dir);
    let mut options = options.clone();
    let bound = &mut options.config.max_raft_state;
    *bound = bound.map(|bound| bound.saturating_add(stored.saturating_mul(2)));
    options
}
