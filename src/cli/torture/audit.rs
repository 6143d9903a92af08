//! The checks on a healed cluster at the end of each cycle: it settles with equal replicas, every key reads as the cycle's
//! history allows, keys of earlier cycles are unchanged, and no node exceeds its resource bounds.
//!
//! A cycle's keys are written only in that cycle, so each cycle is checked on its own and its history is then dropped. Its keys
//! are read again for two more cycles and then deleted, so memory and the map stay bounded however long the run is.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmap::check::{self, Call, History, Operation, Outcome, Verdict};
use raftmap::lines;
use raftmap::{Clerk, Command, NodeStatus};
use tokio::time::{Instant, sleep};

use super::clients::Shared;
use super::cluster::answers;
use super::cluster::nodes::{Nodes, leader_of};
use super::large::excess_in_memory;
use super::ledger::{Ledger, Unwritable};
use super::settings::{BULK_DISK_MAX, LOG_MAX, MEMORY_MAX, PAIR_BYTES, SETTLE_TIMEOUT, disk_max};
use super::tally::{Problem, Tally};

const POLL: Duration = Duration::from_millis(50);
/// The number of past cycles whose keys are retained.
const CYCLES_KEPT: usize = 2;
/// The number of cycles with live keys: the current one and the retained ones.
pub(crate) const CYCLES_OPEN: usize = CYCLES_KEPT + 1;

/// An ordinary client that reads all keys after each cycle, and remembers the results of earlier cycles.
pub(crate) struct Auditor {
    id: u32,
    number: u32,
    clerk: Clerk,
    shared: Arc<Shared>,
    ledger: Ledger,
    older: VecDeque<BTreeMap<String, Outcome>>,
    /// The peak total size of the keys and values of all retained cycles.
    map_bytes: u64,
}

impl Auditor {
    /// `id` is the next client id after the workload's clients.
    pub(crate) fn new(id: u32, clerk: Clerk, shared: Arc<Shared>, ledger: Ledger) -> Self {
        let (clerk, older) = (clerk.with_deadline(SETTLE_TIMEOUT), VecDeque::new());
        Self { id, number: 0, clerk, shared, ledger, older, map_bytes: 0 }
    }

    /// An upper bound on the map's size between cycles.
    pub(crate) fn map_bytes(&self) -> u64 {
        self.map_bytes
    }

    /// Reads every key of the cycle, checks the cycle's history, and rereads the keys of earlier cycles.
    ///
    /// # Errors
    /// A read, the ledger or the checker failed.
    pub(crate) async fn audit(
        &mut self,
        mut history: History,
        tally: &mut Tally,
    ) -> Result<Verdict, Problem> {
        let names: Vec<Vec<u8>> = history.keys().map(|key| history.name(key).to_vec()).collect();
        let mut seen = BTreeMap::new();
        for name in names {
            let name = String::from_utf8_lossy(&name).into_owned();
            let (mut operation, value) = self.read(&name).await?;
            operation.key = history.key(name.as_bytes());
            let place = history.push(operation);
            history.set_last(place, value);
            seen.insert(name, operation.outcome);
        }
        self.look_back(tally).await?;
        self.older.push_back(seen);
        self.map_bytes = self.map_bytes.max(self.older.iter().flatten().map(pair_bytes).sum());
        let checked = tokio::task::spawn_blocking(move || check::check(&history)).await;
        checked.map_err(|error| format!("the check itself ended early: {error}"))
    }

    /// Checks that the keys of earlier cycles, which are no longer written, kept their values and versions.
    async fn look_back(&mut self, tally: &mut Tally) -> Result<(), Problem> {
        let older = std::mem::take(&mut self.older);
        for (name, before) in older.iter().flatten() {
            let (now, _) = self.read(name).await?;
            tally.read_again += 1;
            if answer(now.outcome) != answer(*before) {
                tally.changed_later += 1;
                tally.problem(format!("{name} changed after its last write: {before:?}, now {now:?}"));
            }
        }
        self.older = older;
        Ok(())
    }

    /// Deletes the keys of cycles that are no longer retained.
    ///
    /// # Errors
    /// A key could not be deleted.
    pub(crate) async fn sweep(&mut self) -> Result<(), Problem> {
        while self.older.len() > CYCLES_KEPT {
            for name in self.older.pop_front().unwrap_or_default().into_keys() {
                self.remove(&name).await?;
            }
        }
        Ok(())
    }

    async fn read(&mut self, name: &str) -> Result<(Operation, Vec<u8>), Problem> {
        let mut operation = self.operation(Call::Get);
        let read = self.clerk.get_with_index(name).await;
        if let Ok((index, found)) = &read {
            let (returned_ns, reply) = (self.shared.now(), answers::found(found.as_ref()));
            operation.outcome = Outcome::Done { returned_ns, index: *index, reply };
        }
        let value = read.as_ref().ok().and_then(|(_, found)| Some(found.as_ref()?.value.to_vec()));
        let written =
            self.ledger.written(|| lines::line(&operation, name.as_bytes(), value.as_deref())).await;
        written.map_err(ledger)?;
        read.map_err(|error| format!("cannot read {name} after healing: {error}"))?;
        Ok((operation, value.unwrap_or_default()))
    }

    async fn remove(&mut self, name: &str) -> Result<(), Problem> {
        let mut operation = self.operation(Call::Delete);
        self.ledger.synced(|| lines::line(&operation, name.as_bytes(), None)).await.map_err(ledger)?;
        let written = self.clerk.write(Command::Delete { key: name.to_owned().into() }).await;
        operation.outcome = answers::outcome(&written, self.shared.now());
        self.ledger.written(|| lines::line(&operation, name.as_bytes(), None)).await.map_err(ledger)?;
        written.map(drop).map_err(|error| format!("cannot remove {name} after healing: {error}"))
    }

    fn operation(&mut self, call: Call) -> Operation {
        self.number += 1;
        self.shared.audited.fetch_add(1, Ordering::Relaxed);
        let invoked_ns = self.shared.now();
        let key = check::KeyId(0);
        Operation { client: self.id, number: self.number, key, call, invoked_ns, outcome: Outcome::Unknown }
    }
}

fn answer(outcome: Outcome) -> Option<check::Reply> {
    match outcome {
        Outcome::Done { reply, .. } => Some(reply),
        Outcome::Unknown | Outcome::Refused { .. } => None,
    }
}

/// The bytes that a key and its value take in the map.
fn pair_bytes((key, outcome): (&String, &Outcome)) -> u64 {
    let value = match answer(*outcome) {
        Some(check::Reply::Found { value, .. }) => value.length(),
        _ => 0,
    };
    key.len() as u64 + u64::from(value) + PAIR_BYTES
}

pub(crate) fn ledger(_: Unwritable) -> Problem {
    "the ledger cannot be written".into()
}

/// Waits until the healed nodes have settled: one leader, space on all disks, equal replicas, one cluster id. A node that exited
/// unexpectedly has already been reported, and is left out.
///
/// # Errors
/// One of these conditions did not hold in time.
pub(crate) async fn come_to_rest(
    nodes: &mut Nodes,
    patience: Duration,
    tally: &mut Tally,
) -> Result<(), Problem> {
    one_leader(nodes, patience).await?;
    room_again(nodes, patience).await?;
    equal_replicas(nodes, patience, tally).await?;
    one_cluster(nodes, &[], tally).await
}

/// Checks that every node except `strangers` reports the run's first cluster id.
///
/// # Errors
/// A node reports another cluster id.
pub(crate) async fn one_cluster(nodes: &Nodes, strangers: &[u64], tally: &mut Tally) -> Result<(), Problem> {
    for (node, id) in nodes.cluster_ids().await.into_iter().filter(|(node, _)| !strangers.contains(node)) {
        let first = *tally.cluster_id.get_or_insert(id);
        if id != first {
            return Err(format!(
                "a second cluster was bootstrapped: node {node} belongs to cluster {id}, not to {first}"
            ));
        }
    }
    Ok(())
}

/// Waits until all running nodes respond and there is a leader.
///
/// # Errors
/// `limit` passed, or a node exited unexpectedly.
pub(crate) async fn one_leader(nodes: &mut Nodes, limit: Duration) -> Result<u64, Problem> {
    let begun = Instant::now();
    while begun.elapsed() < limit {
        nodes.ended_by_itself().map_or(Ok(()), |ended| Err(ended.words))?;
        let statuses = nodes.statuses_after(begun.elapsed()).await;
        if let Some(leader) = leader_of(&statuses).filter(|_| statuses.len() == nodes.running()) {
            return Ok(leader);
        }
        sleep(POLL).await;
    }
    Err(format!("the nodes did not all agree on a leader within {limit:?}"))
}

/// Waits until every running node responds and none reports a full disk.
///
/// # Errors
/// A node still reports a full disk or does not respond after `patience`.
async fn room_again(nodes: &Nodes, patience: Duration) -> Result<(), Problem> {
    let begun = Instant::now();
    loop {
        let statuses = nodes.statuses_after(begun.elapsed()).await;
        let has_room = |id: &u64| statuses.get(id).is_some_and(|status| !status.no_space);
        let running = nodes.ids().into_iter().filter(|id| nodes.runs(*id));
        let full: Vec<u64> = running.filter(|id| !has_room(id)).collect();
        if full.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= patience {
            return Err(format!(
                "nodes {full:?} report a full disk or do not respond, {patience:?} after space was freed"
            ));
        }
        sleep(POLL).await;
    }
}

/// Waits until all nodes have the same applied index, and compares their digests.
///
/// # Errors
/// The applied indexes do not converge within `patience`, or the digests differ.
async fn equal_replicas(nodes: &mut Nodes, patience: Duration, tally: &mut Tally) -> Result<(), Problem> {
    let begun = Instant::now();
    let mut digests = BTreeMap::new();
    while begun.elapsed() < patience {
        nodes.ended_by_itself().map_or(Ok(()), |ended| Err(ended.words))?;
        digests = nodes.digests().await;
        if let Some(equal) = are_equal(&digests).filter(|_| digests.len() == nodes.running()) {
            tally.replicas_equal = Some(equal);
            return if equal { Ok(()) } else { Err(format!("replicas differ: {}", words(&digests))) };
        }
        sleep(POLL).await;
    }
    Err(format!("the replicas did not reach the same applied index within {patience:?}: {}", words(&digests)))
}

/// Returns [`None`] if the applied indexes differ.
fn are_equal(digests: &BTreeMap<u64, (u64, [u8; 32])>) -> Option<bool> {
    let (applied, digest) = digests.values().next()?;
    let at_one = digests.values().all(|(index, _)| index == applied);
    at_one.then(|| digests.values().all(|(_, other)| other == digest))
}

fn words(digests: &BTreeMap<u64, (u64, [u8; 32])>) -> String {
    let node = |(id, (index, digest)): (&u64, &(u64, [u8; 32]))| {
        let [a, b, c, d, ..] = digest;
        format!("node {id} at {index} {a:02x}{b:02x}{c:02x}{d:02x}")
    };
    digests.iter().map(node).collect::<Vec<_>>().join(", ")
}

/// Checks each node's log, disk and memory usage against its bounds.
///
/// # Errors
/// A node does not report its status, or a directory cannot be measured.
pub(crate) async fn within_bounds(
    nodes: &Nodes,
    map_bytes: u64,
    patience: Duration,
    tally: &mut Tally,
) -> Result<(), Problem> {
    let disk_bound = disk_max(map_bytes) + if nodes.are_small() { BULK_DISK_MAX } else { 0 };
    for (id, status) in all_statuses(nodes, patience).await? {
        let log = status.raft_state_bytes;
        if !tally.log.holds(log, LOG_MAX) {
            tally.problem(format!("node {id} keeps {log} bytes of log, above the bound of {LOG_MAX}"));
        }
        let dir = nodes.directory(id);
        let disk =
            directory_bytes(&dir).map_err(|error| format!("cannot measure {}: {error}", dir.display()))?;
        let disk = disk.max(status.disk_bytes);
        if !tally.disk.holds(disk, disk_bound) {
            tally.problem(format!("node {id} takes {disk} bytes of disk, above the bound of {disk_bound}"));
        }
        let Some(memory) = nodes.process(id).and_then(memory) else { continue };
        if !tally.memory.holds(memory, MEMORY_MAX) {
            tally
                .problem(format!("node {id} took {memory} bytes of memory, above the bound of {MEMORY_MAX}"));
        }
    }
    for (id, counters) in nodes.counters().await {
        if let Some((held, bound)) = excess_in_memory(&counters) {
            tally.problem(format!(
                "node {id} has {held} bytes of its map in memory, above the bound of {bound}"
            ));
        }
    }
    Ok(())
}

async fn all_statuses(nodes: &Nodes, patience: Duration) -> Result<BTreeMap<u64, NodeStatus>, Problem> {
    let begun = Instant::now();
    while begun.elapsed() < patience {
        let statuses = nodes.statuses_after(begun.elapsed()).await;
        if statuses.len() == nodes.running() {
            return Ok(statuses);
        }
        sleep(POLL).await;
    }
    Err(format!("the nodes did not all report their status within {patience:?}"))
}

/// The total size of a directory's files. A file that is deleted meanwhile counts as 0.
fn directory_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for file in std::fs::read_dir(dir)? {
        match file?.metadata() {
            Ok(metadata) => bytes += metadata.len(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}

/// A process's peak resident memory, if the system reports it.
fn memory(process: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_different_digest_is_seen_once_all_are_at_one_index() {
        let mut digests: BTreeMap<u64, (u64, [u8; 32])> = (1..=3).map(|id| (id, (7, [9; 32]))).collect();
        assert_eq!(are_equal(&digests), Some(true));
        digests.insert(3, (7, [8; 32]));
        assert_eq!(are_equal(&digests), Some(false));
        digests.insert(3, (8, [9; 32]));
        assert_eq!(are_equal(&digests), None);
    }

    #[test]
    fn all_files_of_a_directory_count() {
        let dir = tempfile::tempdir().expect("temporary directory");
        for (name, bytes) in [("a", 1_000), ("b", 24)] {
            std::fs::write(dir.path().join(name), vec![0; bytes]).expect("written");
        }
        assert_eq!(directory_bytes(dir.path()).expect("readable"), 1_024);
        assert!(
            directory_bytes(&dir.path().join("gone")).is_err(),
            "what cannot be measured is within no bound"
        );
    }

    #[test]
    fn a_pair_is_its_key_its_value_and_some() {
        let value = check::Content::of(b"four");
        let found =
            Outcome::Done { returned_ns: 2, index: 1, reply: check::Reply::Found { version: 1, value } };
        assert_eq!(pair_bytes((&"key".to_owned(), &found)), 3 + 4 + PAIR_BYTES);
        assert_eq!(pair_bytes((&"key".to_owned(), &Outcome::Unknown)), 3 + PAIR_BYTES);
    }

    #[test]
    fn a_process_has_held_some_memory() {
        assert!(memory(std::process::id()).is_some_and(|bytes| bytes > 1 << 20));
    }
}
