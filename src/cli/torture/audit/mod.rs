//! The audit: the checks on the cluster at the end of each cycle of faults, once all faults have been undone.
//!
//! - `settle` waits until the cluster has one leader and equal replicas.
//! - [`AuditClient`], in this file, reads every key that the clients have used in the cycle. These final reads complete
//!   the cycle's *history*, the record of all calls and responses, which must then be linearizable.
//! - `bounds` checks that no node exceeds its bounds on log, disk and memory.
//!
//! Each cycle has its own keys, which no later cycle writes. A cycle's history can therefore be checked on its own and
//! then dropped. The keys are read again after each of the next two cycles, to detect later corruption, and are then
//! deleted. The memory of the test and the size of the map thus stay bounded however long the run is.
//!
//! For example, the audit after cycle 5 checks the history of cycle 5, and reads the keys of cycles 3 and 4 again. The
//! keys of cycle 3 are then deleted before cycle 6 begins.

pub(super) mod bounds;
mod settle;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmap::Clerk;
use raftmap::check::{self, Call, LinearizabilityVerdict, Operation, OperationHistory, Outcome};
use raftmap::lines;
use raftmap::results::Command;

use super::clients::TortureSharedState;
use super::cluster::outcomes;
use super::ledger::{HistoryLedger, LedgerError};
use super::settings::{CLUSTER_SETTLE_TIMEOUT, SNAPSHOT_OVERHEAD_PER_PAIR};
use super::stats::{Problem, TortureStats};

pub(crate) use self::bounds::check_resource_bounds;
pub(crate) use self::settle::{check_one_cluster_id, wait_for_leader, wait_until_cluster_converges};

/// The pause between two polls of the nodes, while the audit waits for a condition.
const AUDIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of past cycles whose keys are kept and read again.
const RECHECKED_CYCLES: usize = 2;
/// The number of cycles whose keys exist at the same time: the current cycle and the past cycles that are read again.
pub(crate) const KEPT_CYCLES: usize = RECHECKED_CYCLES + 1;

/// The client that reads all keys after each cycle, and remembers what it found in earlier cycles.
///
/// Like any other client, it records its operations in the ledger, the run's history file.
pub(crate) struct AuditClient {
    /// The id of this client in the history.
    id: u32,
    /// The number of this client's latest operation.
    number: u32,
    /// The connection to the cluster.
    clerk: Clerk,
    /// The run's clock, and the counter of this client's operations.
    shared: Arc<TortureSharedState>,
    ledger: HistoryLedger,
    /// The outcome of each key's final read, for each cycle whose keys still exist. The oldest cycle comes first.
    final_reads: VecDeque<BTreeMap<String, Outcome>>,
    /// The largest total size that the keys and values in `final_reads` have had.
    map_bytes: u64,
}

impl AuditClient {
    /// Creates the client. `id` must differ from the ids of the clients that make the load.
    pub(crate) fn new(id: u32, clerk: Clerk, shared: Arc<TortureSharedState>, ledger: HistoryLedger) -> Self {
        let clerk = clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
        let final_reads = VecDeque::new();
        Self { id, number: 0, clerk, shared, ledger, final_reads, map_bytes: 0 }
    }

    /// Returns the largest size in bytes that the audited keys and values have had between two cycles.
    pub(crate) fn map_bytes_upper_bound(&self) -> u64 {
        self.map_bytes
    }

    /// Reads every key in the cycle's `history`, reads the keys of earlier cycles again, and returns the verdict of the
    /// linearizability checkers on the history. A changed key of an earlier cycle is recorded in `stats`.
    ///
    /// # Errors
    /// A read, the ledger or the checker failed.
    pub(crate) async fn audit(
        &mut self,
        mut history: OperationHistory,
        stats: &mut TortureStats,
    ) -> Result<LinearizabilityVerdict, Problem> {
        // A final read of each key shows whether an acknowledged write was lost.
        let names: Vec<Vec<u8>> = history.keys().map(|key| history.key_name(key).to_vec()).collect();
        let mut reads_of_cycle = BTreeMap::new();
        for name in names {
            let name = String::from_utf8_lossy(&name).into_owned();
            let (mut operation, value) = self.read(&name).await?;
            operation.key = history.intern_key(name.as_bytes());
            let place = history.push(operation);
            history.set_final_read(place, value);
            reads_of_cycle.insert(name, operation.outcome);
        }

        // Recheck the earlier cycles first, and then add this cycle to them.
        self.recheck_earlier_cycles(stats).await?;
        self.final_reads.push_back(reads_of_cycle);
        self.map_bytes = self.map_bytes.max(self.final_reads.iter().flatten().map(pair_bytes).sum());

        let checked =
            tokio::task::spawn_blocking(move || check::run_linearizability_checkers(&history)).await;
        checked.map_err(|error| format!("the check itself ended early: {error}"))
    }

    /// Checks that the keys of earlier cycles, which are no longer written, kept their values and versions.
    async fn recheck_earlier_cycles(&mut self, stats: &mut TortureStats) -> Result<(), Problem> {
        let final_reads = std::mem::take(&mut self.final_reads);
        for (name, before) in final_reads.iter().flatten() {
            let (now, _) = self.read(name).await?;
            stats.read_again += 1;
            if reply_of(now.outcome) != reply_of(*before) {
                stats.changed_later += 1;
                stats.add_problem(format!("{name} changed after its last write: {before:?}, now {now:?}"));
            }
        }

        self.final_reads = final_reads;
        Ok(())
    }

    /// Deletes the keys of the cycles that have been read again often enough.
    ///
    /// # Errors
    /// A key could not be deleted.
    pub(crate) async fn delete_old_cycles(&mut self) -> Result<(), Problem> {
        while self.final_reads.len() > RECHECKED_CYCLES {
            for name in self.final_reads.pop_front().unwrap_or_default().into_keys() {
                self.remove(&name).await?;
            }
        }
        Ok(())
    }

    /// Reads the key `name` and records the read in the ledger. Returns the operation for the history, and the value,
    /// which is empty if the key is absent.
    async fn read(&mut self, name: &str) -> Result<(Operation, Vec<u8>), Problem> {
        let mut operation = self.new_history_operation(Call::Get);
        let read = self.clerk.get_with_index(name).await;
        if let Ok((index, found)) = &read {
            let returned_ns = self.shared.elapsed_ns();
            let reply = outcomes::history_reply_of_read(found.as_ref());
            operation.outcome = Outcome::Done { returned_ns, index: *index, reply };
        }

        // A failed read is recorded too, because the ledger must hold every operation that was counted.
        let value = match &read {
            Ok((_, Some(found))) => Some(found.value.to_vec()),
            Ok((_, None)) | Err(_) => None,
        };
        let written = self
            .ledger
            .append(|| lines::operation_to_json_line(&operation, name.as_bytes(), value.as_deref()))
            .await;
        written.map_err(ledger_problem)?;

        read.map_err(|error| format!("cannot read {name} after healing: {error}"))?;
        Ok((operation, value.unwrap_or_default()))
    }

    /// Deletes the key `name`. As for every write, the ledger gets a synced line before the call and a second line with
    /// the outcome.
    async fn remove(&mut self, name: &str) -> Result<(), Problem> {
        let mut operation = self.new_history_operation(Call::Delete);
        self.ledger
            .append_and_sync(|| lines::operation_to_json_line(&operation, name.as_bytes(), None))
            .await
            .map_err(ledger_problem)?;

        let written = self.clerk.write(Command::Delete { key: name.to_owned().into() }).await;
        operation.outcome = outcomes::history_outcome_of_write(&written, self.shared.elapsed_ns());
        self.ledger
            .append(|| lines::operation_to_json_line(&operation, name.as_bytes(), None))
            .await
            .map_err(ledger_problem)?;

        written.map(drop).map_err(|error| format!("cannot remove {name} after healing: {error}"))
    }

    /// Counts a new operation and returns its record, with the current time and an unknown outcome. The key is a
    /// placeholder, which the caller must replace before adding the operation to a history.
    fn new_history_operation(&mut self, call: Call) -> Operation {
        self.number += 1;
        self.shared.audited.fetch_add(1, Ordering::Relaxed);
        let invoked_ns = self.shared.elapsed_ns();
        let key = check::KeyId(0);
        Operation { client: self.id, number: self.number, key, call, invoked_ns, outcome: Outcome::Unknown }
    }
}

/// Returns the reply of an operation that completed, without its time and log index.
fn reply_of(outcome: Outcome) -> Option<check::Reply> {
    match outcome {
        Outcome::Done { reply, .. } => Some(reply),
        Outcome::Unknown | Outcome::Refused { .. } => None,
    }
}

/// Returns the bytes that a key takes in a snapshot, together with the value that a read of the key has found.
fn pair_bytes((key, outcome): (&String, &Outcome)) -> u64 {
    let value = match reply_of(*outcome) {
        Some(check::Reply::Found { value, .. }) => value.length(),
        _ => 0,
    };
    key.len() as u64 + u64::from(value) + SNAPSHOT_OVERHEAD_PER_PAIR
}

/// Describes a ledger error for the report. The cause is reported later, when the ledger's thread is joined.
pub(crate) fn ledger_problem(_: LedgerError) -> Problem {
    "the ledger cannot be written".into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pairs_size_is_its_key_plus_its_value_plus_a_fixed_overhead() {
        let value = check::ValueFingerprint::of(b"four");
        let found =
            Outcome::Done { returned_ns: 2, index: 1, reply: check::Reply::Found { version: 1, value } };
        assert_eq!(pair_bytes((&"key".to_owned(), &found)), 3 + 4 + SNAPSHOT_OVERHEAD_PER_PAIR);
        assert_eq!(pair_bytes((&"key".to_owned(), &Outcome::Unknown)), 3 + SNAPSHOT_OVERHEAD_PER_PAIR);
    }
}
