//! The checks on a healed cluster at the end of each cycle: it settles with equal replicas, every key reads as the cycle's
//! history allows, keys of earlier cycles are unchanged, and no node exceeds its resource bounds.
//!
//! A cycle's keys are written only in that cycle, so each cycle is checked on its own and its history is then dropped. Its keys
//! are read again for two more cycles and then deleted, so memory and the map stay bounded however long the run is.

pub(super) mod bounds;
mod settle;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmap::check::{self, Call, LinearizabilityVerdict, Operation, OperationHistory, Outcome};
use raftmap::lines;
use raftmap::{Clerk, Command};

use super::clients::TortureSharedState;
use super::cluster::outcomes;
use super::ledger::{HistoryLedger, LedgerError};
use super::settings::{CLUSTER_SETTLE_TIMEOUT, SNAPSHOT_OVERHEAD_PER_PAIR};
use super::stats::{Problem, TortureStats};

pub(crate) use self::bounds::check_resource_bounds;
pub(crate) use self::settle::{check_one_cluster_id, wait_for_leader, wait_until_cluster_converges};

const AUDIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of past cycles whose keys are retained.
const RECHECKED_CYCLES: usize = 2;
/// The number of cycles with live keys: the current one and the retained ones.
pub(crate) const KEPT_CYCLES: usize = RECHECKED_CYCLES + 1;

/// An ordinary client that reads all keys after each cycle, and remembers the results of earlier cycles.
pub(crate) struct AuditClient {
    id: u32,
    number: u32,
    clerk: Clerk,
    shared: Arc<TortureSharedState>,
    ledger: HistoryLedger,
    older: VecDeque<BTreeMap<String, Outcome>>,
    /// The peak total size of the keys and values of all retained cycles.
    map_bytes: u64,
}

impl AuditClient {
    /// `id` is the next client id after the workload's clients.
    pub(crate) fn new(id: u32, clerk: Clerk, shared: Arc<TortureSharedState>, ledger: HistoryLedger) -> Self {
        let clerk = clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
        let older = VecDeque::new();
        Self { id, number: 0, clerk, shared, ledger, older, map_bytes: 0 }
    }

    /// An upper bound on the map's size between cycles.
    pub(crate) fn map_bytes_upper_bound(&self) -> u64 {
        self.map_bytes
    }

    /// Reads every key of the cycle, checks the cycle's history, and rereads the keys of earlier cycles.
    ///
    /// # Errors
    /// A read, the ledger or the checker failed.
    pub(crate) async fn audit(
        &mut self,
        mut history: OperationHistory,
        stats: &mut TortureStats,
    ) -> Result<LinearizabilityVerdict, Problem> {
        let names: Vec<Vec<u8>> = history.keys().map(|key| history.key_name(key).to_vec()).collect();
        let mut seen = BTreeMap::new();
        for name in names {
            let name = String::from_utf8_lossy(&name).into_owned();
            let (mut operation, value) = self.read(&name).await?;
            operation.key = history.intern_key(name.as_bytes());
            let place = history.push(operation);
            history.set_final_read(place, value);
            seen.insert(name, operation.outcome);
        }
        self.recheck_earlier_cycles(stats).await?;
        self.older.push_back(seen);
        self.map_bytes = self.map_bytes.max(self.older.iter().flatten().map(pair_bytes).sum());
        let checked =
            tokio::task::spawn_blocking(move || check::run_linearizability_checkers(&history)).await;
        checked.map_err(|error| format!("the check itself ended early: {error}"))
    }

    /// Checks that the keys of earlier cycles, which are no longer written, kept their values and versions.
    async fn recheck_earlier_cycles(&mut self, stats: &mut TortureStats) -> Result<(), Problem> {
        let older = std::mem::take(&mut self.older);
        for (name, before) in older.iter().flatten() {
            let (now, _) = self.read(name).await?;
            stats.read_again += 1;
            if reply_of(now.outcome) != reply_of(*before) {
                stats.changed_later += 1;
                stats.add_problem(format!("{name} changed after its last write: {before:?}, now {now:?}"));
            }
        }
        self.older = older;
        Ok(())
    }

    /// Deletes the keys of cycles that are no longer retained.
    ///
    /// # Errors
    /// A key could not be deleted.
    pub(crate) async fn delete_old_cycles(&mut self) -> Result<(), Problem> {
        while self.older.len() > RECHECKED_CYCLES {
            for name in self.older.pop_front().unwrap_or_default().into_keys() {
                self.remove(&name).await?;
            }
        }
        Ok(())
    }

    async fn read(&mut self, name: &str) -> Result<(Operation, Vec<u8>), Problem> {
        let mut operation = self.new_history_operation(Call::Get);
        let read = self.clerk.get_with_index(name).await;
        if let Ok((index, found)) = &read {
            let returned_ns = self.shared.elapsed_ns();
            let reply = outcomes::history_reply_of_read(found.as_ref());
            operation.outcome = Outcome::Done { returned_ns, index: *index, reply };
        }
        let value = read.as_ref().ok().and_then(|(_, found)| Some(found.as_ref()?.value.to_vec()));
        let written = self
            .ledger
            .append(|| lines::operation_to_json_line(&operation, name.as_bytes(), value.as_deref()))
            .await;
        written.map_err(ledger_problem)?;
        read.map_err(|error| format!("cannot read {name} after healing: {error}"))?;
        Ok((operation, value.unwrap_or_default()))
    }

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

    fn new_history_operation(&mut self, call: Call) -> Operation {
        self.number += 1;
        self.shared.audited.fetch_add(1, Ordering::Relaxed);
        let invoked_ns = self.shared.elapsed_ns();
        let key = check::KeyId(0);
        Operation { client: self.id, number: self.number, key, call, invoked_ns, outcome: Outcome::Unknown }
    }
}

fn reply_of(outcome: Outcome) -> Option<check::Reply> {
    match outcome {
        Outcome::Done { reply, .. } => Some(reply),
        Outcome::Unknown | Outcome::Refused { .. } => None,
    }
}

/// The bytes that a key and its value take in the map.
fn pair_bytes((key, outcome): (&String, &Outcome)) -> u64 {
    let value = match reply_of(*outcome) {
        Some(check::Reply::Found { value, .. }) => value.length(),
        _ => 0,
    };
    key.len() as u64 + u64::from(value) + SNAPSHOT_OVERHEAD_PER_PAIR
}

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
