//! SIGKILL on a real process that writes to a real disk: everything that was reported durable survives.

#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a helper of the test, which reads what it prints"
)]

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use raftmap_storage::os::OsFs;
use raftmap_storage::types::{Batch, ClusterId, Entry, HardState, NodeId, Position, Term};
use raftmap_storage::{DataDirIdentity, RecoveredLog, Wal, WalOptions, find, open};

const DIR: &str = "RAFTMAP_TEST_KILL_DIR";
const ROUNDS: u64 = 12;

fn open_dir(dir: &Path) -> (Wal<OsFs>, RecoveredLog) {
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let options = WalOptions { segment_bytes: 16384, payload_max: 1024, spares: 1, batch_bytes: 1 << 20 };
    open(OsFs, dir, identity, options).unwrap()
}

/// The child process. It writes one entry per batch, sometimes with a new vote, until it is killed.
fn write_until_killed(dir: &Path) {
    let (mut wal, recovered) = open_dir(dir);
    let term = recovered.hard_state.term.next();
    for number in 1..=u64::MAX {
        let hard_state = (number == 1).then_some(HardState { term, vote: Some(NodeId(term.0)) });
        let position = Position::new(recovered.last.index.0 + number, term.0);
        let entries = vec![Entry::new(position, Bytes::from(format!("entry {position}")))];
        wal.push(number, Batch { hard_state, entries, ..Batch::default() }).unwrap();
        while wal.queued() {
            let _ = wal.sync().unwrap();
            while let Some(job) = wal.next_maintenance_job() {
                wal.finish_maintenance_job(job.run().unwrap()).unwrap();
            }
        }
        println!("durable {} {}", position.index, position.term);
    }
}

#[test]
fn a_killed_process_loses_no_entry_that_was_reported_durable() {
    if let Some(dir) = std::env::var_os(DIR) {
        return write_until_killed(Path::new(&dir));
    }
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("log");
    for round in 1..=ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "a_killed_process_loses_no_entry_that_was_reported_durable", "--nocapture"])
            .env(DIR, &dir)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut reported = Position::ZERO;
        let mut count = 0;
        for line in lines.map_while(Result::ok) {
            let Some(numbers) = line.strip_prefix("durable ") else { continue };
            let (index, term) = numbers.split_once(' ').unwrap();
            reported = Position::new(index.parse().unwrap(), term.parse().unwrap());
            count += 1;
            if count == round * 5 {
                child.kill().unwrap();
            }
        }
        child.wait().unwrap();
        assert!(count >= round * 5, "round {round}: {count} entries");

        let (_, recovered) = open_dir(&dir);
        let (last, vote) = (recovered.last, recovered.hard_state);
        assert!(
            last.index >= reported.index && last.term == reported.term,
            "round {round}: {last}, reported {reported}"
        );
        assert_eq!(vote, HardState { term: Term(round), vote: Some(NodeId(round)) });
        check_entries(&recovered);
    }
}

/// Every entry, from the heap or from a sealed segment, is the one that was written there.
fn check_entries(recovered: &RecoveredLog) {
    let tail_from = recovered.tail.first().map_or(recovered.last.index.next(), |entry| entry.position.index);
    for index in (1..=recovered.last.index.0).map(raftmap_storage::types::Index) {
        let entry = match index < tail_from {
            true => find(&recovered.sealed, index).unwrap().entry(index).unwrap(),
            false => recovered.tail[(index.0 - tail_from.0) as usize].clone(),
        };
        assert!(entry.is_intact());
        assert_eq!(entry.position.index, index);
        assert_eq!(entry.payload, format!("entry {}", entry.position).as_bytes());
    }
}
