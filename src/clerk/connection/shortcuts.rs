//! What the callers of a [guest](crate::hosting::sharing) do with its connection themselves: they wait on the host's
//! socket, which spares other threads, and ask for a [view](super::view).

use std::panic::RefUnwindSafe;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tokio::sync::oneshot;

use super::driver::ClientCore;
use super::inline::WaitRunner;

/// A connection to a host, as seen by a caller.
pub(crate) trait HostShortcuts: Send + Sync {
    /// Asks for a view now. The receiver ends with the answer. Returns `None` if the host has no views for this guest.
    fn ask_for_view(&self) -> Option<oneshot::Receiver<()>>;

    /// Calls `submit`, which may send a request. If it does, waits a moment for the response, within `run_wait`.
    fn submit_and_receive(&self, submit: &mut dyn FnMut(), run_wait: WaitRunner);
}

/// The shortcuts to a client's current host, if it is a guest.
#[derive(Default)]
pub(in crate::clerk) struct ShortcutCell {
    host: ArcSwapOption<Arc<dyn HostShortcuts>>,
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
    pub(in crate::clerk) fn host(&self) -> Option<Arc<dyn HostShortcuts>> {
        self.host.load().as_deref().cloned()
    }
}
