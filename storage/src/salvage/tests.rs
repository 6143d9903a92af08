//! Salvage of damaged logs.

use super::*;
use crate::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use crate::types::{Batch, ClusterId, HardState, NodeId, SnapshotMark};
use crate::{Wal, WalOptions};

const DIR: &str = "/data";

fn entry_at(index: u64) -> Entry {
    Entry::new(Position::new(index, 1 + index / 40), Bytes::from(vec![index as u8; 100]))
}

fn settle(wal: &mut Wal<ModelFs>) {
    while wal.queued() {
        let _synced = wal.sync().unwrap();
        while let Some(job) = wal.next_maintenance_job() {
            wal.finish_maintenance_job(job.run().unwrap()).unwrap();
        }
    }
}

/// Entries 1 to 100, of which the last 60 were written twice, and a snapshot of the first 10.
fn log() -> ModelFs {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let options = WalOptions { segment_bytes: 8192, payload_max: 600, spares: 1, batch_bytes: 2048 };
    let (mut wal, _) = crate::open(fs.clone(), dir, identity, options).unwrap();
    let hard_state = |term| Some(HardState { term: Term(term), vote: None });
    let old = (1..=90).map(|index| Entry::new(Position::new(index, 1), Bytes::from(vec![index as u8; 100])));
    wal.push(1, Batch { hard_state: hard_state(1), entries: old.collect(), ..Batch::default() }).unwrap();
    settle(&mut wal);
    let (truncate, entries) = (Some(Position::new(39, 1)), (40..=100).map(entry_at).collect());
    wal.push(2, Batch { hard_state: hard_state(7), truncate, entries, snapshot: None }).unwrap();
    settle(&mut wal);
    let membership = crate::types::StaticMembership::default();
    let header = snapshot::SnapshotFileHeader {
        position: Position::new(10, 1),
        cluster: identity.cluster,
        membership,
    };
    let snapshot = snapshot::SnapshotFileWriter::create(fs.clone(), dir, header).unwrap().publish().unwrap();
    let mark = Some(SnapshotMark { snapshot, reset: false });
    wal.push(3, Batch { snapshot: mark, ..Batch::default() }).unwrap();
    settle(&mut wal);
    wal.sync_last_witness().unwrap();
    drop(wal);
    fs.fork_after_process_kill()
}

fn segments(fs: &ModelFs) -> Vec<PathBuf> {
    fs.files().into_iter().filter(|path| path.extension().is_some_and(|word| word == "wal")).collect()
}

#[test]
fn salvage_reads_an_intact_log_to_its_end() {
    let fs = log();
    let mut found = salvage(fs.clone(), Path::new(DIR), 77).unwrap();
    assert_eq!((found.last(Index(u64::MAX)), found.term()), (Position::new(100, 3), Term(7)));
    assert!(found.damage().is_none() && found.identity().is_some());
    assert_eq!(found.kept(), [entry_at(77)]);
    assert_eq!(found.snapshots().unwrap().len(), 1);
    for index in 11..=100 {
        assert_eq!(found.entry(Index(index)), Some(entry_at(index)), "{index}");
    }
    assert_eq!(found.entry(Index(101)), None);
    assert!(matches!(salvage(fs, Path::new(DIR), 0), Err(OpenError::InUse { .. })));
}

/// One damaged byte loses at most its entry, and two lose only a few. An overwritten entry is not returned in place of its lost
/// replacement.
#[test]
fn salvage_loses_only_the_entries_near_a_flipped_bit() {
    let fs = log();
    for path in segments(&fs) {
        for (byte, bytes) in (0..8190).step_by(61).flat_map(|byte| [(byte, 1), (byte, 2)]) {
            let fs = fs.fork_after_process_kill();
            (byte..byte + bytes).for_each(|byte| _ = fs.flip(&path, byte, (byte % 8) as u8));
            let mut found = salvage(fs, Path::new(DIR), 0).unwrap();
            let whole = (11..=100).filter(|index| match found.entry(Index(*index)) {
                Some(entry) if entry != entry_at(*index) => {
                    let pieces = [*index, 100].map(|index| found.place(Index(index)).unwrap().1);
                    assert!(
                        pieces[0] != pieces[1],
                        "{path:?} at {byte}: the overwritten entry {index} passes for current"
                    );
                    false
                }
                Some(_) => true,
                None => false,
            });
            let whole = whole.count();
            assert!(bytes > 1 || whole >= 89, "{path:?} at {byte}");
            assert!(whole >= 88, "{whole} are left: {path:?} at {byte}");
        }
    }
}

#[test]
fn salvage_loses_only_the_entries_of_a_missing_segment() {
    let fs = log();
    let paths = segments(&fs);
    let mut last = 0;
    for path in &paths {
        let fs = fs.fork_after_process_kill();
        fs.delete(path);
        if let Ok(mut found) = salvage(fs, Path::new(DIR), 0) {
            last = (11..=100).filter(|index| found.entry(Index(*index)).is_some()).count();
            assert!(last >= 45, "{path:?}: {last}");
        }
    }
    assert!(last > 0);
    let empty = ModelFs::new(2);
    empty.create_dir_all(Path::new(DIR)).unwrap();
    assert!(matches!(salvage(empty, Path::new(DIR), 0), Err(OpenError::Empty { .. })));
}

#[test]
fn a_segment_that_is_lost_after_the_scan_yields_no_entry_and_no_error() {
    let losses: [fn(&ModelFs, &Path); 3] = [
        |fs, path| fs.delete(path),
        |fs, path| fs.put(path, vec![0; 100]),
        |fs, _| {
            let (on, effect) = (Some(FsOperation::Open), FaultEffect::Eio);
            fs.schedule_fault(ScheduledFsFault { on, after: 0, effect, lasting: true });
        },
    ];
    let intact = log();
    for (case, lose) in losses.into_iter().enumerate() {
        let fs = intact.fork_after_process_kill();
        let mut found = salvage(fs.clone(), Path::new(DIR), 0).unwrap();
        segments(&fs).iter().for_each(|path| lose(&fs, path));
        assert_eq!(found.entry(Index(100)), None, "case {case}");
        assert!(found.take_non_corruption_error().is_none(), "case {case}");
    }
}
