//! Checks that the map and the disk can take a write.
//!
//! [`WriteBounds`](crate::replica::bounds::WriteBounds) decides whether a write may grow the map. This module
//! collects the facts for that decision.
//!
//! # The log's files
//!
//! The Raft core accepts only as many bytes as the log has preallocated. A *growing* log starts with small segment
//! files, so a large write often exceeds them. That write may wait for the next file, but only if the disk has space
//! for the file. Otherwise it would wait until someone frees space, so it is refused.
//!
//! # A full disk
//!
//! A full disk refuses new writes. But a client may be unsure whether an earlier attempt of its write was applied, and
//! a plain refusal of the retry would not tell it. So the leader still does two things:
//!
//! - It answers a retry from the session's cache of replies, if the write was applied.
//! - It appends a *cancellation*: a small entry that takes the write's sequence number. Once the
//!   cancellation is applied, no earlier attempt can be.

use raftmap_storage::types::{NodeId, Position};
use smallvec::SmallVec;

use super::encode_proposal;
use crate::kv::{FootprintGrowth, Proposal, Request, StateMachine, WriteRef};
use crate::raft::ProposeError;
use crate::replica::bounds::{BoundsView, Disks, Resources, Verdict, Voter};
use crate::replica::machine::{Replica, ReplicaEnvironment, Requester};
use crate::replica::tables::ChangeOutlook;
use crate::wire::client::{Refusal, response_for_outcome};
use crate::wire::quota::Quota;

/// The quota is updated at every tick. With up to this many voters, that allocates nothing.
const USUAL_VOTERS_MAX: usize = 7;
/// The most cancellations and evictions that a leader appends while its disk stays full.
const WRITE_CANCELLATIONS_ON_FULL_DISK_MAX: u32 = 4_096;

impl Replica {
    /// Returns the quota and how much of it is used, as this node sees them.
    #[inline]
    pub fn quota(&self) -> Quota {
        self.bounds.quota(&self.map, self.raft.configuration().quota)
    }

    /// Checks a write against all bounds. `measured` is the write's growth, if a background job has measured it.
    ///
    /// The caller must already have read the [log time](crate::replica::machine::time) for the write's entry.
    #[inline]
    pub(super) fn check_bounds(
        &mut self,
        write: WriteRef<'_>,
        measured: Option<&FootprintGrowth>,
    ) -> Result<Verdict, Refusal> {
        let view = self.bounds_view(&self.map);
        self.bounds.check(&view, write, measured.cloned())
    }

    /// Recomputes the automatic quota, and the other limits that depend on the voters' memory and disks.
    pub(in crate::replica::machine) fn update_quota(&mut self) {
        self.tables.set_memory_limit(self.membership.own_memory_limit());

        let view = self.view();
        let configuration = self.raft.configuration();
        let own_id = self.membership.node_id();
        let mut voters: SmallVec<Voter, USUAL_VOTERS_MAX> =
            self.membership.voter_memory_limits().map(|(memory, id)| self.voter(id, memory)).collect();

        // A voter that is leaving can still lead. If it knows no other voter's memory, its own must bound the map.
        if voters.is_empty() && (view.is_leader || configuration.outgoing().any(|voter| voter.id == own_id)) {
            voters.extend(self.membership.own_memory_limit().map(|memory| self.voter(own_id, memory)));
            if view.is_leader && !voters.is_empty() {
                sometimes!("a leader that was leaving knew no other voter's memory");
            }
        }

        let mut memories = configuration.voters().map(|voter| self.membership.memory_limit_of(voter.id));
        let most_memory = memories.try_fold(0, |most, memory| Some(memory?.max(most)));

        let resources = Resources {
            voters: &voters,
            most_memory,
            own_id,
            own_sizes: *self.tables.sizes(),
            // Only a snapshot writes a table, and only a bounded log has regular snapshots.
            moves_to_tables: self.config.max_raft_state.is_some(),
            has_operator_quota: configuration.quota.is_some(),
            is_sole_member: view.is_sole_member,
            is_private_map: self.run.private().is_some(),
        };
        self.bounds.set_resources(&self.map, &resources);

        let reclaimable =
            if self.map.has_tables() { self.tables.reclaimable_file_bytes(&self.map, view) } else { 0 };
        self.bounds.watch(&self.bounds_view(&self.map), reclaimable);
    }

    /// Describes the voter `id`, which may use `memory` bytes.
    fn voter(&self, id: NodeId, memory: u64) -> Voter {
        if id == self.membership.node_id() {
            let size = self.disk.size();
            let writes_snapshots = self.config.max_raft_state.is_some() || self.tables.sizes().is_read_only;
            return Voter {
                id,
                memory,
                table_disk: size.filter(|_| self.tables.are_allowed(&self.map)),
                snapshot_disk: size.filter(|_| writes_snapshots),
                has_tables: self.map.has_tables(),
            };
        }

        // A member with tables reports that it moves a map of any size to them.
        let has_tables = self.transfers.report_of(id).map_bytes == Some(0);
        let size = self.membership.peer_disk_size(id);
        Voter { id, memory, table_disk: size, snapshot_disk: size, has_tables }
    }

    /// Returns the facts that the bounds decide by. The view borrows only `map`, so the bounds can change meanwhile.
    #[inline]
    pub(in crate::replica::machine) fn bounds_view<'a>(&self, map: &'a StateMachine) -> BoundsView<'a> {
        let may_lack_space = map.has_tables()
            || self.shortage.holds_values()
            || !self.tables.is_disk_ample_beside(map, self.bounds.reserved_bytes());
        BoundsView {
            map,
            operator_quota: self.raft.configuration().quota,
            inherited_log_bytes: (!self.has_applied_current_term()).then(|| self.raft.raft_state_bytes()),
            log_time: self.expiry.latest(),
            disks: may_lack_space.then(|| self.disks()),
        }
    }

    /// Returns what the disks allow.
    fn disks(&self) -> Disks {
        let view = self.view();
        let own = view.disk.reserve(self.tables.needs(&self.map));
        Disks {
            own,
            write_bytes_max: own.filter(|_| view.is_sole_member).map(|budget| budget.settled().free()),
            holds_values: self.shortage.holds_values(),
            changes: self.change_outlook(),
        }
    }

    /// Returns what becomes of further changes to the map. They are also refused if no quorum could store and apply
    /// them.
    pub(in crate::replica::machine) fn change_outlook(&self) -> ChangeOutlook {
        if self.shortage.is_quorum_full() {
            return ChangeOutlook::Refused;
        }
        self.tables.change_outlook(&self.map, self.view())
    }

    /// Lets the Raft core accept an entry of `payload_len` bytes if the disk has space for it, and refuses the entry
    /// otherwise. Does nothing if the log does not grow, or the free space is unknown.
    pub(super) fn reserve_entry_space(
        &mut self,
        payload_len: usize,
        effects: &impl ReplicaEnvironment,
    ) -> Result<(), Refusal> {
        let Some(first_segment_bytes) = self.config.first_segment_bytes else { return Ok(()) };
        if self.raft.has_disk_space_for(payload_len) {
            return Ok(());
        }

        let Some(free) = self.current_free_bytes(effects) else { return Ok(()) };

        // Use only half of the free space. The rest is for the unused ends of segments, and for other programs.
        let capacity_bytes = free.saturating_sub(first_segment_bytes) / 2;
        if capacity_bytes < raftmap_storage::types::frame_len(payload_len as u64) {
            sometimes!("a write was refused because no segment would fit");
            return Err(Refusal::NoSpace);
        }

        self.raft.set_preallocated_bytes(Some(capacity_bytes), false);
        Ok(())
    }

    /// Appends a cancellation or an eviction, even beyond the log's size bound, if it fits into the log's existing files.
    pub(super) fn append_on_full_disk(
        &mut self,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<Position, Refusal> {
        if self.cancellations_on_full_disk >= WRITE_CANCELLATIONS_ON_FULL_DISK_MAX
            || self.pending.is_full_of_writes()
            || self.needs_trials()
        {
            return Err(Refusal::NoSpace);
        }

        // Keep the log time as it is, because nothing may expire on a full disk.
        self.propose_open_span(effects);
        let payload = encode_proposal(&Proposal { at: self.map.log_time(), request }, self.map.limits())?;
        let position = self.raft.propose_ignoring_log_bound(payload).map_err(|error| match error {
            ProposeError::NotLeader { .. } => self.not_leader_refusal(),
            ProposeError::Busy { .. }
            | ProposeError::TransferringLeadership
            | ProposeError::LogFull { .. }
            | ProposeError::StaticVoters
            | ProposeError::OwnKind
            | ProposeError::Kind(_) => Refusal::NoSpace,
        })?;

        sometimes!("a cancellation was appended on a full disk");
        self.cancellations_on_full_disk += 1;
        Ok(position)
    }
}

/// Answers a retry with the reply that its session has cached. Returns `false`, and sends nothing, if there is no
/// such reply.
pub(super) fn reply_from_session_cache(
    map: &StateMachine,
    requester: Requester,
    request: &Request,
    effects: &mut impl ReplicaEnvironment,
) -> bool {
    let Some(outcome) = map.cached_outcome(request) else { return false };
    requester.reply(response_for_outcome(outcome), effects);
    true
}
