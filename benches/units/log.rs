//! The log alone, on the disk that holds `RAFTMAP_BENCH_DIR`, or else the current directory: batches made durable.

use std::cell::RefCell;
use std::path::PathBuf;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::BytesCount;
use raftmap::storage::os::OsFs;
use raftmap::storage::types::{Batch, ClusterId, Entry, HardState, NodeId, Position, Term};
use raftmap::storage::{DataDirIdentity, Wal, WalOptions, open};

/// Entries of a batch, and the bytes of each.
const BATCHES: [(u64, usize); 3] = [(1, 300), (64, 300), (64, 4_096)];

fn main() {
    divan::main();
}

/// One batch, on the disk. Spare segments are made in between, as another thread does it in a node.
#[divan::bench(args = BATCHES, sample_count = 200, sample_size = 1)]
fn durable(bencher: Bencher<'_, '_>, (entries, bytes): (u64, usize)) {
    let place = std::env::var_os("RAFTMAP_BENCH_DIR").map_or_else(|| PathBuf::from("."), PathBuf::from);
    let dir = tempfile::tempdir_in(place).expect("a directory");
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let (wal, _) = open(OsFs, dir.path(), identity, WalOptions::new(None, 1 << 20)).expect("a new log");
    let (wal, payload) = (RefCell::new(wal), Bytes::from(vec![7; bytes]));
    let (mut number, mut last) = (0, 0);
    let batch = || {
        make_spares(&mut wal.borrow_mut());
        number += 1;
        let entries = (last + 1..=last + entries).map(|at| Entry::new(Position::new(at, 1), payload.clone()));
        let hard_state = (number == 1).then_some(HardState { term: Term(1), vote: None });
        let batch = Batch { entries: entries.collect(), hard_state, ..Batch::default() };
        last += batch.entries.len() as u64;
        (number, batch)
    };
    let write = |(number, batch)| {
        let mut wal = wal.borrow_mut();
        wal.push(number, batch).expect("it follows");
        while wal.queued() {
            let _synced = wal.sync().expect("the disk works");
            make_spares(&mut wal);
        }
    };
    let written = bencher.counter(BytesCount::new(entries * bytes as u64));
    written.with_inputs(batch).bench_local_values(write);
}

fn make_spares(wal: &mut Wal<OsFs>) {
    while let Some(job) = wal.next_maintenance_job() {
        wal.finish_maintenance_job(job.run().expect("the disk works")).expect("it was given out");
    }
}
