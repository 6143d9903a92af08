//! Appends new entries to the leader's own log, or refuses them while the log must not grow.
//!
//! Nothing is sent from here. An entry stays in the *backlog* until it is both committed and synced to this node's
//! disk. The backlog is limited, so that clients cannot write faster than the disks and the network can follow.
//!
//! An entry may be a [span](crate::raft::entry).

use bytes::Bytes;
use raftmap_storage::types::{Entry, Index, Position};

use super::Leader;
use crate::raft::ProposeError;
use crate::raft::core::RaftCore;
use crate::raft::entry::{self, EntryKind};

impl Leader {
    /// Appends an entry to the leader's log without checking any limit, and returns its position. An entry with
    /// several writes spans several indexes, and its position is the last of them.
    pub(in crate::raft) fn append(&mut self, core: &mut RaftCore, payload: Bytes) -> Position {
        let position = Position {
            index: Index(core.log.last().index.0 + entry::log_indexes_spanned(&payload)),
            term: core.term(),
        };
        self.uncommitted_bytes += payload.len() as u64;
        core.append(Entry::new(position, payload));
        position
    }

    /// Appends a command or a span of writes, unless a limit or a leadership transfer forbids it. `bound_reached`
    /// is the log's size limit, if the log has reached that limit and this entry is not exempt.
    pub(in crate::raft) fn propose(
        &mut self,
        core: &mut RaftCore,
        bound_reached: Option<u64>,
        payload: Bytes,
    ) -> Result<Position, ProposeError> {
        // Only Raft itself appends no-ops and configurations.
        match entry::entry_kind(&payload)? {
            EntryKind::Command | EntryKind::Span => {}
            EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration => {
                return Err(ProposeError::OwnKind);
            }
        }

        // The disk ids need not have committed: a log that loses their entry loses all later entries too.
        if core.configuration().is_static() {
            return Err(ProposeError::StaticVoters);
        }

        // The successor must hold the whole log, so the log must not grow during a transfer.
        if self.is_transferring_leadership() {
            return Err(ProposeError::TransferringLeadership);
        }

        if let Some(max) = bound_reached {
            sometimes!("a proposal was refused for a full log");
            return Err(ProposeError::LogFull { bytes: core.raft_state_bytes(), max });
        }

        // Apply backpressure. With no backlog any payload passes, or an oversized entry could never be appended.
        let backlog = self.backlog_bytes(core);
        let max = core.config.uncommitted_bytes_max;
        if backlog > 0 && backlog.saturating_add(payload.len() as u64) > max {
            sometimes!("a proposal was refused at the limit of uncommitted bytes");
            return Err(ProposeError::Busy { bytes: backlog, max });
        }

        let is_reserved = core.reserve_disk_space(payload.len());
        if !is_reserved {
            sometimes!("an entry was refused on a nearly full disk");
            // The disk, not the backlog, is the limit here, so report the current backlog as the maximum.
            return Err(ProposeError::Busy { bytes: backlog, max: backlog });
        }

        Ok(self.append(core, payload))
    }

    /// Returns the backlog of writes: the bytes not yet committed or the bytes not yet synced, whichever is larger.
    /// If the followers' disks are faster, even committed entries may still be waiting for the leader's disk.
    fn backlog_bytes(&self, core: &RaftCore) -> u64 {
        self.uncommitted_bytes.max(core.disk.in_flight_bytes())
    }

    /// Returns the payload size of the largest span that can be proposed now, or 0 if spans are refused. See
    /// [`Raft::free_span_bytes`](crate::raft::Raft::free_span_bytes).
    pub(in crate::raft) fn free_span_bytes(&self, core: &RaftCore) -> u64 {
        if self.is_transferring_leadership() || core.configuration().is_static() {
            return 0;
        }

        let left_in_backlog = core.config.uncommitted_bytes_max.saturating_sub(self.backlog_bytes(core));
        core.free_span_bytes().min(left_in_backlog)
    }
}
