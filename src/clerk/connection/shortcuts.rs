//! The two ways in which the callers of a *guest*, a process whose shared map runs in another process, spare other
//! threads: they read the host's *board* of recent pairs, and wait on the host's socket themselves.

use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use raftmap_storage::types::Index;

use super::driver::ClientCore;
use super::inline::WaitRunner;
use crate::kv::Versioned;

/// A connection to a host, as seen by a caller.
pub(crate) trait HostShortcuts: Send + Sync {
    /// Reads `key` linearizably without a request. Returns the value with the log index of a state that had it, which
    /// may be old, or `None` if the host must be asked.
    fn get_from_board(&self, key: &[u8]) -> Option<(Index, Option<Versioned>)>;

    /// Calls `submit`, which may send a request. If it does, waits a moment for the response, within `run_wait`.
    fn submit_and_receive(&self, submit: &mut dyn FnMut(), run_wait: WaitRunner);
}

/// The shortcuts to a client's current host, if it is a guest.
#[derive(Default)]
pub(in crate::clerk) struct ShortcutCell {
    host: ArcSwapOption<Arc<dyn HostShortcuts>>,
    /// The number of gets that boards have answered.
    board_hits: AtomicU64,
}

// A panic cannot leave the cell inconsistent: its content is replaced in one step.
impl RefUnwindSafe for ShortcutCell {}

/// Keeps the shortcuts to one host in use, until it is dropped.
pub(crate) struct ShortcutGuard(Arc<ClientCore>);

impl ShortcutGuard {
    pub(in crate::clerk) fn new(core: Arc<ClientCore>, host: Arc<dyn HostShortcuts>) -> Self {
        core.shortcuts.host.store(Some(Arc::new(host)));
        Self(core)
    }
}

impl Drop for ShortcutGuard {
    fn drop(&mut self) {
        self.0.shortcuts.host.store(None);
    }
}

impl ShortcutCell {
    pub(super) fn host(&self) -> Option<Arc<dyn HostShortcuts>> {
        self.host.load().as_deref().cloned()
    }

    /// As [`HostShortcuts::get_from_board`].
    pub(in crate::clerk) fn get_from_board(&self, key: &[u8]) -> Option<(Index, Option<Versioned>)> {
        let hit = self.host.load().as_ref()?.get_from_board(key)?;
        self.board_hits.fetch_add(1, Ordering::Relaxed);
        Some(hit)
    }

    pub(in crate::clerk) fn board_hits(&self) -> u64 {
        self.board_hits.load(Ordering::Relaxed)
    }
}
