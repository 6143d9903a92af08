//! Connects the replica to [`WriteBounds`](crate::node::core::bounds::WriteBounds), which decides whether a write may
//! grow the map. This module collects the facts for that decision, and begins the relief that the bounds ask for.

use std::time::Duration;

use raftmap_storage::types::NodeId;
use smallvec::SmallVec;

use crate::kv::{FootprintGrowth, StateMachine, WriteRef};
use crate::node::core::bounds::{BoundsView, Disks, Relief, Resources, Verdict, Voter};
use crate::node::core::replica::Replica;
use crate::node::core::tables::ChangeOutlook;
use crate::node::core::tables::budget::DiskBudget;
use crate::wire::client::Refusal;
use crate::wire::quota::{Quota, QuotaSource};

/// The quota is updated at every tick. With up to this many voters, that allocates nothing.
const USUAL_VOTERS_MAX: usize = 7;

impl Replica {
    /// Returns the quota and how much of it is used, as this node sees them.
    #[inline]
    pub fn quota(&self) -> Quota {
        self.bounds.quota(&self.map, self.raft.configuration().quota)
    }

    /// Checks a write against all bounds. `measured` is the write's growth, if a background job has measured it.
    ///
    /// The caller must already have read the log time, the clock by which keys expire, for the write's entry.
    #[inline]
    pub(super) fn check_bounds(
        &mut self,
        now: Duration,
        write: WriteRef<'_>,
        measured: Option<FootprintGrowth>,
    ) -> Result<Verdict, Refusal> {
        let view = self.bounds_view(&self.map);
        let checked = self.bounds.check(now, &view, write, measured);
        checked.map_err(|obstacle| obstacle.into_refusal(|relief| self.begin_relief(now, relief)))
    }

    /// Begins `relief`, and returns whether it may help soon.
    fn begin_relief(&mut self, now: Duration, relief: Relief) -> bool {
        let view = self.view();
        match relief {
            Relief::Measure => {
                let counts_disk = self.tables.capacity_for_quota(&self.map, view).is_some()
                    || matches!(self.quota().set_by, Some(QuotaSource::Disk { .. }));
                counts_disk && !self.tables.confirm_measurement(now)
            }
            Relief::MakeSpace => self.tables.make_space_for_write(now, &self.map, view),
            Relief::MoveTtls => self.request_version_5(),
        }
    }

    /// Recomputes the automatic quota, and the other limits that depend on the voters' memory and disks.
    pub(in crate::node::core::replica) fn update_quota(&mut self) {
        self.tables.set_memory_limit(self.membership.own_memory_limit());

        let view = self.view();
        let configuration = self.raft.configuration();
        let voters: SmallVec<[Voter; USUAL_VOTERS_MAX]> =
            self.membership.voter_memory_limits().map(|(memory, id)| self.voter(id, memory)).collect();
        let mut memories = configuration.voters().map(|voter| self.membership.memory_limit_of(voter.id));
        let most_memory = memories.try_fold(0, |most, memory| Some(memory?.max(most)));
        let may_use_tables = view.cluster_allows_tables || self.tables.are_allowed(&self.map, view);

        let resources = Resources {
            voters: &voters,
            most_memory,
            own_id: self.membership.node_id(),
            own_sizes: *self.tables.sizes(),
            own_snapshot_disk: self
                .tables
                .snapshot_capacity(&self.map)
                .and_then(|bytes| DiskBudget::new(bytes).reported_capacity()),
            // Only a snapshot writes a table, and only a bounded log has regular snapshots.
            moves_to_tables: may_use_tables && self.config.max_raft_state.is_some(),
            cluster_allows_tables: view.cluster_allows_tables,
            has_operator_quota: configuration.quota.is_some(),
            is_sole_member: view.is_sole_member,
            is_private_map: self.private_time.is_some(),
        };
        self.bounds.set_resources(&self.map, &resources);

        let reclaimable =
            if self.map.has_tables() { self.tables.reclaimable_file_bytes(&self.map, view) } else { 0 };
        self.bounds.watch(&self.bounds_view(&self.map), reclaimable);
    }

    /// Describes the voter `id`, which may use `memory` bytes.
    fn voter(&self, id: NodeId, memory: u64) -> Voter {
        if id == self.membership.node_id() {
            let disk = self.tables.capacity_for_quota(&self.map, self.view());
            return Voter { id, memory, disk, has_tables: self.map.has_tables() };
        }

        // A member with tables reports that it moves a map of any size to them.
        let has_tables = self.transfers.report_of(id).map_bytes == Some(0);
        Voter { id, memory, disk: self.membership.peer_table_capacity(id), has_tables }
    }

    /// Returns the facts that the bounds decide by. The view borrows only `map`, so the bounds can change meanwhile.
    #[inline]
    pub(in crate::node::core::replica) fn bounds_view<'a>(&self, map: &'a StateMachine) -> BoundsView<'a> {
        BoundsView {
            map,
            own_id: self.membership.node_id(),
            operator_quota: self.raft.configuration().quota,
            inherited_log_bytes: (!self.has_applied_current_term()).then(|| self.raft.raft_state_bytes()),
            log_time: self.expiry.latest(),
            disks: self.bounds.outgrows_a_voter(map).then(|| self.disks()),
        }
    }

    /// Returns the disks that can stop the writes to a map in tables.
    fn disks(&self) -> Disks {
        let view = self.view();
        let own_id = self.membership.node_id();
        let low_follower = self.tables.follower_without_space(
            &self.map,
            view,
            self.raft.configuration(),
            |id| self.transfers.report_of(id),
            |id| id == own_id || self.membership.is_connected_peer(id),
            |id| id != own_id && self.raft.is_behind_snapshot(id),
        );
        let changes = self.change_outlook();
        Disks {
            own: self.tables.budget(&self.map, view),
            undisturbed_capacity: self.tables.undisturbed_capacity(),
            low_follower,
            changes,
            is_past_shrinking: changes == ChangeOutlook::Held && !self.tables.can_shrink(&self.map, view),
            is_sole_member: view.is_sole_member,
        }
    }

    /// Returns what becomes of further changes to the map. They are also refused if no quorum could apply them, because
    /// the next leader would then serve no reads.
    pub(in crate::node::core::replica) fn change_outlook(&self) -> ChangeOutlook {
        let configuration = self.raft.configuration();
        let can_apply = |id| {
            id == self.membership.node_id()
                || (self.membership.is_connected_peer(id) && !self.health_notes.is_full(id))
        };
        let has_full_member = self.health_notes.impaired().any(|id| self.health_notes.is_full(id));
        if has_full_member && !configuration.is_quorum(|voter| can_apply(voter.id)) {
            return ChangeOutlook::Refused;
        }
        self.tables.change_outlook(&self.map, self.view())
    }
}
