//! Lets a node without other voters go on beside a damaged table.
//!
//! | what needs the damaged block | result |
//! |---|---|
//! | a read or a backup | it is refused |
//! | a write | it is refused after a [trial](crate::replica::tables::trial), or is retracted if it had none |
//! | the removal of an expired key | the key is removed all the same |
//! | a merge | later merges take only newer tables |
//! | an entry of an earlier run | the node stops, because that entry may have been acknowledged |
//!
//! A map with a resident copy needs no block, and rewrites its tables from that copy.

use bytes::Bytes;
use raftmap_storage::types::{Index, Position};

use super::removals::RemovalPace;
use super::{Replica, ReplicaEnvironment};
use crate::replica::stop::StopReason;
use crate::replica::tables::damage::TableDamage;
use crate::wire::client::Refusal;

impl Replica {
    /// Returns whether an entry must pass a trial before it enters the log.
    #[inline]
    pub(super) fn needs_trials(&self) -> bool {
        self.trials.is_retracting()
            || (self.tables.suspect_table(&self.map).is_some()
                && self.is_sole_voter()
                && !self.map.has_resident_copy())
    }

    /// Proposes an entry with one command, if it passes its trial.
    pub(super) fn append_after_trial(&mut self, payload: Bytes) -> Result<Position, Refusal> {
        if self.trials.is_retracting() || !self.is_leader() {
            return Err(Refusal::Busy);
        }

        let position = Position { index: self.raft.last_index().next(), term: self.soft_state.term };
        let tree_bytes_max = self.tables.tree_bytes_max(&self.map, self.view());
        let tip = self.trials.try_entry(&self.map, position, payload.clone(), tree_bytes_max)?;
        let position = self.propose_payload(payload)?;
        self.trials.on_appended(tip);
        Ok(position)
    }

    /// Refuses a write if the damage lets the map take none at all.
    #[inline]
    pub(super) fn check_damage_allows_writes(&self) -> Result<(), Refusal> {
        let Some(damage) = self.tables.damage() else { return Ok(()) };
        if self.tables.is_crowded_by_damage(&self.map, self.view()) {
            return Err(damage.refusal("too many tables cannot be merged, so the map takes no more writes"));
        }
        self.trials.expiry_refusal().cloned().map_or(Ok(()), Err)
    }

    /// Takes the unapplied entries back, because one of them has met `damage`. Stops the node if it cannot.
    pub(super) fn retract_entries(&mut self, damage: &TableDamage) {
        let Some(no_op) = self.raft.retract_unapplied() else {
            let why = damage
                .with_salvage_advice("a write in the log needs that block, so the map cannot be opened");
            self.fault = Some(StopReason::Storage(why));
            return;
        };

        self.trials.on_retracted(no_op);
        self.backlog.abandon();
        self.evicted.on_log_truncated();
        self.map.forget_later_scan_hints();
        self.removals = RemovalPace::default();
        self.write_latencies.forget_in_flight();
        self.bounds.release_through(Index(u64::MAX));
        // One of the entries may have stored the anchors.
        if let Some(time) = &mut self.time {
            time.forget_lead();
        }
    }

    /// Ends a retraction that has become durable, and lets a map with a resident copy rewrite its tables.
    #[inline]
    pub(super) fn advance_past_damage(&mut self, effects: &mut impl ReplicaEnvironment) {
        let applied = self.map.applied_index();
        if self.trials.settle(applied, self.needs_trials()) {
            self.pending.refuse_retracted_writes(effects);
        }

        if self.tables.may_rewrite_from_copy(&self.map) && self.is_sole_member() {
            self.run.allow_work();
            // A new table must cover a new entry.
            if self.snapshot.latest_index() == applied {
                self.raft.extend_log_beyond(applied);
            }
        }
    }
}
