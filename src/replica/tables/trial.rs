//! Keeps the entries that need a damaged block out of the log of a node that has no other voter.
//!
//! No leader can repair such a node, and an entry that it cannot apply would stop it at every start. So while a table is
//! known to be damaged, each entry is first applied to a clone of the map, the *tip*, and is refused if that fails. These
//! *trials* wait for the disk, which only a node that no election can depose may do. An intact map makes none.
//!
//! The write that is the first to meet the damage has had no trial. Its entry is in the log, but no client has seen its
//! effect, and no other member has a copy. So the node *retracts* it:
//!
//! 1. The Raft core replaces all unapplied entries by one no-op.
//! 2. Until that no-op is applied, and so the retraction is durable, new entries get `Busy`.
//! 3. The retracted writes get `Busy` too. Their clients repeat them, and each gets its own trial.

use bytes::Bytes;
use raftmap_storage::table::TableError;
use raftmap_storage::types::{Entry, Index, Position};

use super::apply::{ApplyBatchError, WriteObserver, apply_commands};
use super::damage::TableDamage;
use crate::kv::{ApplyOutcome, KeyEffect, StateMachine};
use crate::wire::client::Refusal;

/// The state of the trials and of a retraction.
#[derive(Debug, Default)]
pub struct Trials {
    /// The map after the last entry of the log, while entries that have passed their trials are unapplied.
    tip: Option<StateMachine>,
    /// The index of the no-op that ends a retraction, until it is applied.
    retracted_at: Option<Index>,
    /// The refusal for all entries, if the damage hides which keys have expired. Every entry must remove some of those.
    expiry_refusal: Option<Refusal>,
}

/// Discards the results of a trial.
struct Unobserved;

impl WriteObserver for Unobserved {
    fn on_key_changed(&mut self, _: u64, _: &[u8], _: KeyEffect<'_>) {}

    fn on_outcome(&mut self, _: Position, _: ApplyOutcome) {}
}

impl Trials {
    /// Returns whether a retraction is not durable yet.
    #[inline]
    pub fn is_retracting(&self) -> bool {
        self.retracted_at.is_some()
    }

    /// Returns the refusal for all entries, if the damage keeps log time from advancing.
    #[inline]
    pub fn expiry_refusal(&self) -> Option<&Refusal> {
        self.expiry_refusal.as_ref()
    }

    /// Tries the entry with one command that would get `position`, and returns the map after it. Refuses the entry if
    /// the changes in the tip's memory have reached `tree_bytes_max`, so that the replica's `map` catches up.
    pub fn try_entry(
        &mut self,
        map: &StateMachine,
        position: Position,
        payload: Bytes,
        tree_bytes_max: u64,
    ) -> Result<StateMachine, Refusal> {
        if let Some(refusal) = &self.expiry_refusal {
            return Err(refusal.clone());
        }

        let tip = self.tip.as_ref().filter(|tip| tip.active_tree_memory_bytes() < tree_bytes_max);
        let precedes = |state: &&StateMachine| state.applied_index().next() == position.index;
        let before = [map].into_iter().chain(tip).find(precedes).ok_or(Refusal::Busy)?;

        let mut after = before.clone_allowing_blocking_reads();
        after.allow_expiry_of_unreadable_pairs();
        let result = apply_commands(&mut after, &Entry::new(position, payload), &mut Unobserved);
        map.forget_later_scan_hints();

        match result {
            Ok(_) => Ok(after),
            Err(ApplyBatchError::Entry(reason)) => Err(Refusal::BadRequest { what: reason.to_string() }),
            Err(ApplyBatchError::Table(error)) => {
                let expiry = before.clone_allowing_blocking_reads().check_expiry_queue(after.log_time());
                self.expiry_refusal = expiry.err().as_ref().and_then(refusal_of_all_writes);
                let own = TableDamage::from_read_error(&error).map(|damage| damage.refusal_of_call());
                Err(self.expiry_refusal.clone().or(own).unwrap_or(Refusal::Busy))
            }
        }
    }

    /// Records that the entry whose trial has returned `tip` is in the log.
    pub fn on_appended(&mut self, tip: StateMachine) {
        self.tip = Some(tip);
    }

    /// Records that the no-op at `index` has replaced the unapplied entries.
    pub fn on_retracted(&mut self, index: Index) {
        self.tip = None;
        self.retracted_at = Some(index);
    }

    /// Forgets what the `applied` index has made obsolete, or the end of the damage. Returns whether a retraction has
    /// just become durable.
    pub fn settle(&mut self, applied: Index, is_damaged: bool) -> bool {
        self.tip.take_if(|tip| tip.applied_index() <= applied);
        if !is_damaged {
            self.expiry_refusal = None;
        }
        self.retracted_at.take_if(|index| *index <= applied).is_some()
    }
}

fn refusal_of_all_writes(error: &TableError) -> Option<Refusal> {
    let damage = TableDamage::from_read_error(error)?;
    Some(damage.refusal("that block lists the keys that have expired, so the map takes no more writes"))
}
