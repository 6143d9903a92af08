//! The cluster's acknowledgements, elections and durability reports, kept outside of its disk. The clock is the block log's
//! entry count. A later power cut must not undo any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use crate::block_log;

/// A count of block log entries.
pub(crate) type BlockLogPosition = u64;

/// A write that was acknowledged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AckedWrite {
    pub(crate) at: BlockLogPosition,
    pub(crate) index: u64,
    pub(crate) key: String,
    pub(crate) token: String,
    /// Whether the write was a put rather than an append.
    pub(crate) replaced: bool,
}

/// A member became leader, so a majority had voted for it in this term.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Election {
    pub(crate) at: BlockLogPosition,
    pub(crate) term: u64,
    pub(crate) node: u64,
}

/// A member's report of its durable state.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DurabilityReport {
    pub(crate) at: BlockLogPosition,
    pub(crate) node: u64,
    /// The highest index that was both committed and durable on this member. Its log must never end below this index again.
    pub(crate) safe: u64,
    /// The index of the member's last durable snapshot.
    pub(crate) snapshot: u64,
}

/// Everything that the cluster acknowledged or reported during one recording.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) acked: Vec<AckedWrite>,
    pub(crate) elected: Vec<Election>,
    pub(crate) shown: Vec<DurabilityReport>,
    /// The tokens of writes with an unknown outcome, which may be applied at most once.
    pub(crate) unknown: BTreeSet<String>,
    /// The tokens of refused writes, which must never be applied, with the position of each refusal.
    pub(crate) refused: BTreeMap<String, BlockLogPosition>,
    pub(crate) crashes: u64,
    /// The number of purged segments that members reused.
    pub(crate) recycled: u64,
    /// How many recordings came before this one on the same device.
    pub(crate) generation: u64,
    /// Entries of the block log when the load ended.
    pub(crate) end: BlockLogPosition,
}

impl Ledger {
    /// The records that must still hold after a cut at `at`, moved to position 0. Writes that were acknowledged later become
    /// unknown.
    pub(crate) fn after_power_cut(mut self, at: BlockLogPosition) -> Self {
        let later = self.acked.iter().filter(|acked| acked.at > at).map(|acked| acked.token.clone());
        self.unknown.extend(later);
        self.acked.retain(|acked| acked.at <= at);
        self.elected.retain(|elected| elected.at <= at);
        self.shown.retain(|shown| shown.at <= at);
        self.refused.retain(|_, refused| *refused <= at);
        self.acked.iter_mut().for_each(|acked| acked.at = 0);
        self.elected.iter_mut().for_each(|elected| elected.at = 0);
        self.shown.iter_mut().for_each(|shown| shown.at = 0);
        self.refused.values_mut().for_each(|refused| *refused = 0);
        Self { crashes: 0, recycled: 0, end: 0, generation: self.generation + 1, ..self }
    }

    /// The positions of this recording's acknowledgements, without those inherited from an earlier recording.
    pub(crate) fn new_acknowledgement_positions(&self) -> Vec<BlockLogPosition> {
        self.acked.iter().map(|acked| acked.at).filter(|at| *at > 0).collect()
    }

    /// The positions of this recording's elections, without those inherited from an earlier recording.
    pub(crate) fn new_election_positions(&self) -> Vec<BlockLogPosition> {
        self.elected.iter().map(|elected| elected.at).filter(|at| *at > 0).collect()
    }
}

/// A ledger that several tasks write to, with the block log that serves as its clock.
#[derive(Clone, Debug)]
pub(crate) struct SharedLedger {
    ledger: Arc<Mutex<Ledger>>,
    log: Arc<File>,
}

impl SharedLedger {
    /// Adds to the records in `ledger`, with positions from the block log `log`.
    pub(crate) fn new(log: File, ledger: Ledger) -> Self {
        Self { ledger: Arc::new(Mutex::new(ledger)), log: Arc::new(log) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current position. If the log cannot be read, the record is placed after every cut, and such a run does not count.
    pub(crate) fn now(&self) -> BlockLogPosition {
        block_log::read_entry_count(&self.log).unwrap_or(BlockLogPosition::MAX)
    }

    pub(crate) fn finish(&self) -> Ledger {
        let now = self.now();
        let mut ledger = self.lock().clone();
        ledger.end = now;
        ledger
    }
}
