//! Lets clients learn the outcome of their writes while the leader's disk is full.
//!
//! A full disk refuses new writes. But a client may be unsure whether an earlier attempt of its write was applied, and
//! a plain refusal of the retry would not tell it. So the leader still does two things:
//!
//! - It answers a retry from the session's cache of replies, if the write was applied.
//! - It appends a *cancellation*: a small transaction without effect that takes the write's sequence number. Once the
//!   cancellation is applied, no earlier attempt can be.

use raftmap_storage::types::Position;

use crate::kv::{Request, WriteRef};
use crate::node::core::replica::{Replica, ReplicaEnvironment, Requester};
use crate::raft::ProposeError;
use crate::raft::entry::COMMAND_ENTRY_TAG;
use crate::wire::client::{Refusal, response_for_outcome};

/// The most cancellations that a leader appends while its disk stays full. Each takes less than 400 bytes.
const WRITE_CANCELLATIONS_ON_FULL_DISK_MAX: u32 = 4_096;

impl Replica {
    /// Returns the refusal for a write on a full disk. It is `Busy` if a merge or a snapshot is about to free space.
    pub(super) fn full_disk_refusal(&self) -> Refusal {
        let is_temporary = self.tables.is_returning_space() || self.snapshot.is_returning_space();
        if is_temporary { Refusal::Busy } else { Refusal::NoSpace }
    }

    /// Answers a retry with the reply that its session has cached. Returns `false`, and sends nothing, if there is no
    /// such reply.
    pub(super) fn reply_from_session_cache(
        &self,
        requester: Requester,
        request: &Request,
        effects: &mut impl ReplicaEnvironment,
    ) -> bool {
        let Some(outcome) = self.map.cached_outcome(request) else { return false };
        sometimes!("a retry on a full disk was answered from its session");
        requester.reply(response_for_outcome(outcome), effects);
        true
    }

    /// Appends a cancellation, even beyond the log's size bound, if it fits into the log's existing files.
    pub(super) fn append_write_cancellation(
        &mut self,
        cancellation: WriteRef<'_>,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<Position, Refusal> {
        if self.cancellations_on_full_disk >= WRITE_CANCELLATIONS_ON_FULL_DISK_MAX
            || self.pending.is_full_of_writes()
        {
            return Err(Refusal::NoSpace);
        }

        // Keep the log time as it is, because nothing may expire on a full disk.
        self.propose_open_span(effects);
        let payload = cancellation.encode_entry_payload(COMMAND_ENTRY_TAG, self.map.log_time()).into();
        let position = self.raft.propose_ignoring_log_bound(payload).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader_refusal(),
            ProposeError::Busy { .. }
            | ProposeError::TransferringLeadership
            | ProposeError::LogFull { .. }
            | ProposeError::OwnKind
            | ProposeError::Kind(_) => Refusal::NoSpace,
        })?;

        sometimes!("a cancellation was appended on a full disk");
        self.cancellations_on_full_disk += 1;
        Ok(position)
    }
}
