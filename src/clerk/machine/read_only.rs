//! Makes the client of a read-only map refuse every call that would change the map.
//!
//! The check has to be in the client. The node of a read-only map runs like any other node, on a file system that keeps
//! all writes in memory, so it would accept a write and then lose it.

use super::ClientMachine;
use super::calls::{CallKind, WritePayload};
use crate::wire::client::RequestBody;

impl ClientMachine {
    /// Makes every later call that would change the map or its settings end as
    /// [`ReadOnly`](super::CallOutcome::ReadOnly).
    pub fn refuse_writes(&mut self) {
        self.is_read_only = true;

        // Batched writes would bypass the check.
        self.set_batching(false);
    }

    /// Returns whether a read-only client must refuse `call`.
    ///
    /// A *guest*, which uses a map that another process runs, must even refuse a transaction that changes nothing. That
    /// transaction needs a session, and opening one would write to the other process's log.
    pub(super) fn needs_write_access(&self, call: &CallKind) -> bool {
        call.changes_map() || (self.is_guest() && matches!(call, CallKind::Write { .. }))
    }
}

impl CallKind {
    /// Returns whether the call may change the map, its settings or its files.
    pub(super) fn changes_map(&self) -> bool {
        match self {
            Self::Write { payload: WritePayload::Command(_), .. } => true,
            Self::Write { payload: WritePayload::Transaction(transaction), .. } => {
                !transaction.changes_nothing()
            }
            Self::Other(body) => {
                matches!(body, RequestBody::AdminRequest(_) | RequestBody::Init(_) | RequestBody::Compact)
            }
            Self::Read { .. } | Self::ReadAt { .. } | Self::Stale { .. } | Self::Close(_) => false,
        }
    }
}
