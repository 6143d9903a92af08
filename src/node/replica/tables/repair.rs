//! What a replica does about a damaged table.
//!
//! Tables are derived from the log, and the log, the term and the vote are intact. So a member goes on voting and appending, but
//! *awaits repair*: it applies nothing, serves nothing, merges nothing, and transfers leadership. It reports its applied index, and
//! a healthy leader [sends](super::repair_requests) a whole snapshot beyond that. The snapshot replaces the map and keeps the log
//! after it, and the next sweep unlinks the old tables.
//!
//! The applied index must stand still meanwhile: a snapshot below it would take back what readers have seen, and the log
//! between the two may be gone.
//!
//! A node without another voter goes on until it needs the lost bytes, and then stops.

use std::time::Duration;

use raftmap_storage::table::Table;

use crate::node::replica::{Replica, ReplicaHost};
use crate::node::stop::StopReason;
use crate::node::tables::damage::{TableDamage, TableFileOffset};
use crate::raft::RoleKind;
use crate::wire::client::{Refusal, RequestBody};

/// The shortest pause before a damaged block is read again, and the longest unless it has relapsed.
const DAMAGED_BLOCK_RECHECK_BACKOFF_RANGE: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(60));

#[derive(Debug, Default)]
pub(in crate::node::replica) struct TableRepairState {
    /// The first damage that was found in a table which the map still has.
    damage: Option<(Table, TableDamage)>,
    is_awaited: bool,
    /// How often that block was read again in vain.
    rechecks: u32,
    /// The block that was last found intact again, and how often it was.
    relapses: Option<(TableFileOffset, u32)>,
}

impl Replica {
    /// What is known to be damaged in the map's tables.
    pub fn damage(&self) -> Option<&TableDamage> {
        self.repair.damage.as_ref().map(|(_, damage)| damage)
    }

    /// Whether the node serves nothing and applies nothing until a leader has replaced its map.
    #[inline]
    pub fn awaits_repair(&self) -> bool {
        self.repair.is_awaited
    }

    /// The refusal of a request that needs the map, by a node that awaits repair. Clients go to another member.
    pub(in crate::node::replica) fn refusal_until_repaired(
        &self,
        request_body: &RequestBody,
    ) -> Option<Refusal> {
        match request_body {
            RequestBody::Open
            | RequestBody::Close { .. }
            | RequestBody::Write(_)
            | RequestBody::WriteBatch(_)
            | RequestBody::Transact(_)
            | RequestBody::Turn(_)
            | RequestBody::Read(_)
            | RequestBody::ReadAt { .. }
            | RequestBody::ReadAtLeader { .. }
            | RequestBody::Stale(_)
            | RequestBody::Image { .. } => Some(self.not_leader_refusal()),
            RequestBody::Digest => Some(Refusal::Busy),
            RequestBody::Part { .. }
            | RequestBody::Status
            | RequestBody::Metrics
            | RequestBody::Members
            | RequestBody::NodeInfo
            | RequestBody::ClusterInfo
            | RequestBody::Quota
            | RequestBody::Addresses
            | RequestBody::Init(_)
            | RequestBody::AdminRequest(_) => None,
        }
    }

    fn has_other_voter(&self) -> bool {
        let (own, configuration) = (self.membership.node_id(), self.raft.configuration());
        configuration.voters().chain(configuration.outgoing()).any(|voter| voter.id != own)
    }

    /// Whether a leader can learn of the damage: below cluster version 4 it may take no reports of tables.
    fn can_report_damage_to_leader(&self) -> bool {
        self.config.repair_enabled
            && self.raft.newest_irrevocable_configuration().cluster_version.has_tables()
    }

    /// The damage, and what follows from it.
    pub(in crate::node::replica) fn damage_message(&self) -> Option<String> {
        let remedy = match (self.has_other_voter(), self.can_report_damage_to_leader()) {
            (true, true) if self.lacks_space_for_whole_map() => {
                "this node serves nothing, and its disk has no room for a second copy of the map: free some space, or replace this member"
            }
            (true, true) => {
                "this node serves nothing until a leader with intact tables has sent it the map; if no member has those, restore a backup"
            }
            (true, false) if self.config.repair_enabled => {
                "a repair needs cluster version 4: keep the directory, and replace this member"
            }
            (true, false) => "repair is turned off: keep the directory, and replace this member",
            (false, _) => "keep the directory, and restore the map from a backup",
        };
        self.damage().map(|damage| format!("{}; {remedy}", damage.description))
    }

    /// Work that needs the lost bytes has failed.
    pub(in crate::node::replica) fn on_needed_block_damaged(
        &mut self,
        damage: TableDamage,
        host: &mut impl ReplicaHost,
    ) {
        if self.record_damage_if_table_is_live(damage, host) && !self.awaits_repair() {
            self.fault = self.damage_message().map(StopReason::Storage);
        }
    }

    /// Returns whether the map has the table.
    pub(super) fn record_damage_if_table_is_live(
        &mut self,
        damage: TableDamage,
        host: &mut impl ReplicaHost,
    ) -> bool {
        self.update_repair_state(host);
        if !damage.is_missing {
            self.transfers.drop_streams();
        }
        let Some(table) = self.map.tables().iter().find(|table| damage.is_in_table(table.name())).cloned()
        else {
            if !damage.is_missing {
                // Besides streams, only they go on reading a table that was replaced.
                self.read_snapshots.clear();
            }
            return false;
        };
        match &self.repair.damage {
            Some(_) => self.repair.rechecks = self.repair.rechecks.saturating_add(1),
            None => {
                self.counters.damage_found += 1;
                self.mark_block_suspect(TableFileOffset { table: table.name(), ..damage.location }, host);
                (self.repair.damage, self.repair.rechecks) = (Some((table, damage)), 0);
                tracing::error!("{}", self.damage_message().unwrap_or_default());
                self.update_repair_state(host);
            }
        }
        true
    }

    /// The time between two reads of the damaged block: it may be the path to the disk that has failed, on all members at once.
    /// After each relapse a repair gets twice as long to finish. `None`: no read can clear the damage.
    pub(super) fn damaged_block_recheck_backoff(&self) -> Option<Duration> {
        let (damage, (shortest, longest)) =
            (self.damage().filter(|it| !it.is_missing)?, DAMAGED_BLOCK_RECHECK_BACKOFF_RANGE);
        let relapses =
            self.repair.relapses.filter(|(location, _)| *location == damage.location).map_or(0, |it| it.1);
        let doubled = |times: u32| shortest.saturating_mul(2_u32.saturating_pow(times));
        Some(doubled(self.repair.rechecks).min(longest).max(doubled(relapses)))
    }

    /// The block was read again, and is intact.
    pub(super) fn clear_damage_after_intact_reread(&mut self, host: &mut impl ReplicaHost) {
        let Some((_, damage)) = self.repair.damage.take_if(|(_, damage)| !damage.is_missing) else { return };
        sometimes!("a damaged block could be read again");
        tracing::warn!(damage = damage.description, "the table can be read again; check the disk");
        let before =
            self.repair.relapses.filter(|(location, _)| *location == damage.location).map_or(0, |it| it.1);
        self.repair.relapses = Some((damage.location, before.saturating_add(1)));
        self.update_repair_state(host);
    }

    /// Forgets the damage of a table that was replaced, and follows the configuration.
    #[inline]
    pub(in crate::node::replica) fn update_repair_state(&mut self, host: &mut impl ReplicaHost) {
        if self.repair.damage.is_none() && !self.awaits_repair() {
            return;
        }
        let is_replaced =
            |(table, _): &mut (Table, TableDamage)| !self.map.tables().iter().any(|it| it.is(table));
        if let Some((table, _)) = self.repair.damage.take_if(is_replaced) {
            sometimes!("a damaged table was replaced");
            tracing::info!(table = %table.name(), "the damaged table is replaced");
            self.counters.repairs += 1;
            self.retire_tables([table]);
        }
        let is_awaited =
            self.repair.damage.is_some() && self.can_report_damage_to_leader() && self.has_other_voter();
        if std::mem::replace(&mut self.repair.is_awaited, is_awaited) != is_awaited {
            self.raft.set_needs_snapshot(is_awaited);
            self.tables.merges.invalidate_plan();
            if is_awaited {
                self.redirect_all_clients(host);
            }
            self.broadcast_table_report_if_changed(host);
        }
    }

    fn redirect_all_clients(&mut self, host: &mut impl ReplicaHost) {
        let redirect = self.not_leader_refusal();
        self.withdraw_lent_map(host);
        self.read_snapshots.clear();
        self.refuse_transaction_turn_waiters(&redirect, host);
        self.pending.fail_all(&Refusal::Lost, &redirect, host);
        self.watches.refuse_all(self.map.applied().index.0, &redirect, host);
    }

    /// A leader that awaits repair leads only until another voter has its log.
    pub(in crate::node::replica) fn transfer_leadership_if_damaged(&mut self) {
        if self.awaits_repair() && self.soft_state.role == RoleKind::Leader {
            sometimes!("a damaged leader began a leadership transfer");
            self.raft.transfer_leadership();
        }
    }
}
