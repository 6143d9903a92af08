//! A truncated frame that reappears after a new frame of the same length. It takes a power cut that keeps the end of a batch and
//! loses its start, a recovery whose sync fails after writing zeros, a second recovery that reads zeros where the disk holds the
//! frame, and a page boundary between the two frames, beyond which the clean page is not written again.

use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use raftmap_storage::types::{Batch, Entry, FRAME_HEADER, HardState, Position, Term};
use raftmap_storage::{OpenError, RecoveredLog, Wal, WalOptions, open};

use crate::history::{Item, State};
use crate::sample;
use crate::world::{dir, identity, read_state};

const PAGE: u64 = 4096;

fn open_wide(fs: &ModelFs) -> Result<(Wal<ModelFs>, RecoveredLog), OpenError> {
    let options = WalOptions { segment_bytes: 4 * PAGE, payload_max: 5000, spares: 1, batch_bytes: 16384 };
    open(fs.clone(), dir(), identity(), options)
}

fn open_and_read(fs: &ModelFs) -> (Wal<ModelFs>, State) {
    let (wal, recovered) = open_wide(fs).unwrap();
    (wal, read_state(&recovered).unwrap())
}

fn item(serial: u64, size: usize) -> Item {
    Item { term: Term(1), serial, size, earlier: 0 }
}

fn write(wal: &mut Wal<ModelFs>, first: u64, items: &[Item]) {
    let numbered = items.iter().zip(first..);
    let entries = numbered.map(|(item, index)| Entry::new(Position::new(index, 1), item.payload())).collect();
    let hard_state = (first == 1).then_some(HardState { term: Term(1), vote: None });
    wal.push(first, Batch { hard_state, entries, ..Batch::default() }).unwrap();
    while wal.queued() {
        assert!(!wal.sync().unwrap().waiting_for_spare);
    }
}

/// The disk while a batch is written whose second frame begins a page; and the sizes of the two.
fn batch_across_page_boundary() -> (ModelFs, usize) {
    let fs = ModelFs::new(31);
    let (mut wal, _) = open_and_read(&fs);
    write(&mut wal, 1, &[item(1, 100)]);
    wal.sync_last_witness().unwrap();
    let front = (2 * PAGE - wal.durable().offset() - FRAME_HEADER) as usize;
    fs.record_states();
    write(&mut wal, 2, &[item(2, front), item(3, 100)]);
    let disk_states = fs.take_recorded_states();
    (disk_states[1].1.clone(), front)
}

#[test]
fn a_truncated_frame_does_not_reappear_after_a_failed_sync_during_recovery() {
    let (written, front) = batch_across_page_boundary();
    let mut cut_off = 0;
    for torn in written.power_cut_outcomes(sample(60, 1 << 12), 1) {
        for nth in 0.. {
            let failing = torn.fork_after_process_kill();
            let sync = ScheduledFsFault {
                on: Some(FsOperation::SyncData),
                after: nth,
                effect: FaultEffect::SyncDropped,
                lasting: false,
            };
            failing.schedule_fault(sync);
            if open_wide(&failing).is_ok() {
                break;
            }
            let fs = failing.fork_after_process_kill();
            let (mut wal, mut state) = open_and_read(&fs);
            cut_off += u64::from(state.items.len() == 1);
            let new = item(100, front);
            write(&mut wal, state.last().index.0 + 1, &[new]);
            drop(wal);
            state.items.push(new);
            for after in fs.power_cut_outcomes(sample(8, 256), nth) {
                assert_eq!(open_and_read(&after).1, state, "sync {nth} of the first recovery failed");
            }
        }
    }
    assert!(cut_off > 20, "the front was lost {cut_off} times only");
}
