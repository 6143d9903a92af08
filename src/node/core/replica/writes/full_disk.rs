//! What a leader still does for writes on a full disk: it lets their clients learn the outcome of earlier attempts.

use raftmap_storage::types::Position;

use crate::kv::{Request, WriteRef};
use crate::node::core::replica::{Replica, ReplicaHost, Requester};
use crate::raft::ProposeError;
use crate::raft::entry::COMMAND_ENTRY_TAG;
use crate::wire::client::{Refusal, Response, response_for_outcome};

/// The most cancellations that a leader appends while its disk stays full. Each has less than 400 bytes.
const WRITE_CANCELLATIONS_ON_FULL_DISK_MAX: u32 = 4_096;

impl Replica {
    /// A write waits for the space that a merge or a snapshot has only borrowed.
    pub(super) fn full_disk_refusal(&self) -> Refusal {
        let is_passing = self.tables.is_returning_space() || self.snapshot.is_returning_space();
        if is_passing { Refusal::Busy } else { Refusal::NoSpace }
    }

    /// Answers a retry from its session's cached reply, if there is one. Returns whether there was.
    pub(super) fn reply_from_session_cache(
        &self,
        requester: Requester,
        request: &Request,
        host: &mut impl ReplicaHost,
    ) -> bool {
        let Some(outcome) = self.map.cached_outcome(request) else { return false };
        sometimes!("a retry on a full disk was answered from its session");
        host.reply(requester.client, Response { id: requester.id, body: response_for_outcome(outcome) });
        true
    }

    /// Appends a cancellation, if it fits into the files that the log has. It does not advance log time: nothing expires on a full disk.
    pub(super) fn append_write_cancellation(
        &mut self,
        cancellation: WriteRef<'_>,
        host: &mut impl ReplicaHost,
    ) -> Result<Position, Refusal> {
        if self.cancellations_on_full_disk >= WRITE_CANCELLATIONS_ON_FULL_DISK_MAX
            || self.pending.is_full_of_writes()
        {
            return Err(Refusal::NoSpace);
        }
        self.propose_open_span(host);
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
