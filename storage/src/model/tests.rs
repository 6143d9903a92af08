//! Tests of the model disk itself: a model that is too forgiving would let every other test pass.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::*;
use crate::fs::{DirectoryLockMode, File, Fs, LockError, read_exact_at, write_all_at};

const DIR: &str = "/data";

fn path_of(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

/// A disk with one durable file `a` of `length` bytes of 1.
fn disk(length: usize) -> ModelFs {
    let fs = ModelFs::new(1);
    fs.put(&path_of("a"), vec![1; length]);
    fs
}

fn write(fs: &ModelFs, bytes: &[u8], offset: u64) -> ModelFile {
    let file = fs.open(&path_of("a"), true).unwrap();
    write_all_at(&file, bytes, offset).unwrap();
    file
}

fn first_bytes(fs: &ModelFs) -> Vec<u8> {
    fs.peek(&path_of("a")).unwrap().chunks(SECTOR_BYTES).map(|sector| sector[0]).collect()
}

#[test]
fn each_unsynced_sector_survives_a_power_cut_independently() {
    let fs = disk(3 * SECTOR_BYTES);
    write(&fs, &[2; 3 * SECTOR_BYTES], 0);
    assert_eq!(fs.power_cut_outcome_count(), 8);
    let found: BTreeSet<Vec<u8>> = fs.power_cut_outcomes(100, 0).map(|after| first_bytes(&after)).collect();
    assert_eq!(found.len(), 8);
    assert_eq!(first_bytes(&fs), [2, 2, 2]);
    assert_eq!(first_bytes(&fs.fork_after_process_kill()), [2, 2, 2]);
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [1, 1, 1]);
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::KeepAll)), [2, 2, 2]);
}

#[test]
fn the_reported_unsynced_bytes_span_the_first_to_the_last_changed_byte() {
    for (offset, length) in [(0, 1), (31, 2), (33, 5), (SECTOR_BYTES - 1, 2), (7, SECTOR_BYTES + 40)] {
        let fs = disk(3 * SECTOR_BYTES);
        write(&fs, &vec![2; length], offset as u64);
        assert_eq!(fs.unsynced_bytes_per_file(|_| true), [vec![2; length]], "at {offset}");
        write(&fs, &vec![1; length], offset as u64);
        assert_eq!(fs.unsynced_bytes_per_file(|_| true).len(), 0, "written back at {offset}");
    }
}

#[test]
fn the_disk_fingerprint_changes_when_a_hashed_page_is_rewritten() {
    let fs = disk(SECTOR_BYTES);
    let before = fs.fingerprint();
    write(&fs, &[2], 7).sync_data().unwrap();
    assert_ne!(fs.fingerprint(), before);
    write(&fs, &[1], 7).sync_data().unwrap();
    assert_eq!(fs.fingerprint(), before);
}

#[test]
fn synced_bytes_survive_a_power_cut() {
    let fs = disk(SECTOR_BYTES);
    let file = write(&fs, &[2; SECTOR_BYTES], 0);
    assert_eq!(fs.unsynced_bytes_per_file(|path| path == path_of("a")), [[2; SECTOR_BYTES]]);
    file.sync_data().unwrap();
    assert_eq!((fs.unsynced_bytes_per_file(|_| true).len(), fs.power_cut_outcome_count()), (0, 1));
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [2]);
}

#[test]
fn any_unsynced_version_of_a_sector_may_survive_a_power_cut() {
    let fs = disk(SECTOR_BYTES);
    for version in 2..=4 {
        write(&fs, &[version; SECTOR_BYTES], 0);
    }
    let found: BTreeSet<Vec<u8>> = fs.power_cut_outcomes(100, 0).map(|after| first_bytes(&after)).collect();
    assert_eq!(found, [vec![1], vec![2], vec![3], vec![4]].into());
}

#[test]
fn an_unsynced_file_length_survives_a_power_cut_independently_of_the_bytes() {
    let fs = disk(SECTOR_BYTES);
    write(&fs, &[2; SECTOR_BYTES], SECTOR_BYTES as u64);
    let found: BTreeSet<Vec<u8>> = fs.power_cut_outcomes(100, 0).map(|after| first_bytes(&after)).collect();
    assert_eq!(found, [vec![1], vec![1, 0], vec![1, 2]].into());
}

#[test]
fn a_sector_is_torn_only_by_a_tearing_power_cut() {
    let fs = disk(SECTOR_BYTES);
    write(&fs, &[2; SECTOR_BYTES], 0);
    let torn = |cut| {
        let bytes = fs.fork_after_power_cut(cut).peek(&path_of("a")).unwrap();
        bytes.contains(&1) && bytes.contains(&2)
    };
    assert!((0..50).any(|seed| torn(PowerCutEffect::Torn(seed))));
    assert!(!(0..50).any(|seed| torn(PowerCutEffect::Some(seed))));
}

#[test]
fn renames_and_unlinks_are_durable_only_after_a_directory_sync() {
    let fs = ModelFs::new(1);
    let dir = Path::new(DIR);
    fs.create_dir_all(dir).unwrap();
    let temp = fs.temp(dir).unwrap();
    write_all_at(&temp, b"x", 0).unwrap();
    temp.sync_data().unwrap();
    fs.persist(temp, &path_of("b")).unwrap();
    assert_eq!(fs.files(), [path_of("b")]);
    let found: BTreeSet<Vec<PathBuf>> = fs.power_cut_outcomes(100, 0).map(|after| after.files()).collect();
    assert!(found.contains(&vec![]) && found.contains(&vec![path_of("b")]), "{found:?}");
    fs.sync_dir(dir).unwrap();
    assert_eq!(fs.fork_after_power_cut(PowerCutEffect::LoseAll).files(), [path_of("b")]);
    fs.remove(&path_of("b")).unwrap();
    assert_eq!(fs.fork_after_power_cut(PowerCutEffect::LoseAll).files(), [path_of("b")]);
    fs.sync_dir(dir).unwrap();
    assert!(fs.fork_after_power_cut(PowerCutEffect::LoseAll).files().is_empty());
}

#[test]
fn unsynced_unlinks_survive_a_power_cut_independently() {
    let fs = disk(1);
    fs.put(&path_of("b"), vec![1]);
    fs.remove(&path_of("a")).unwrap();
    fs.remove(&path_of("b")).unwrap();
    let found: BTreeSet<usize> = fs.power_cut_outcomes(100, 0).map(|after| after.files().len()).collect();
    assert_eq!((fs.power_cut_outcome_count(), found), (4, [0, 1, 2].into()));
}

#[test]
fn a_power_cut_after_a_rename_leaves_the_old_or_the_new_file() {
    let fs = disk(1);
    let temp = fs.temp(Path::new(DIR)).unwrap();
    write_all_at(&temp, &[2], 0).unwrap();
    temp.sync_data().unwrap();
    fs.persist(temp, &path_of("a")).unwrap();
    let found: BTreeSet<Vec<u8>> = fs.power_cut_outcomes(100, 0).map(|after| first_bytes(&after)).collect();
    assert_eq!(found, [vec![1], vec![2]].into());
}

#[test]
fn a_failed_sync_can_leave_the_page_cache_newer_than_the_disk() {
    let fs = disk(SECTOR_BYTES);
    let file = write(&fs, &[2; SECTOR_BYTES], 0);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::SyncData),
        after: 0,
        effect: FaultEffect::SyncDropped,
        lasting: false,
    });
    assert!(file.sync_data().is_err());
    file.sync_data().unwrap();
    assert_eq!(first_bytes(&fs), [2]);
    assert_eq!(first_bytes(&fs.fork_after_process_kill()), [2]);
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::KeepAll)), [1]);
    assert!((0..20).any(|_| first_bytes(&fs.fork_after_kill_evicting_clean_pages()) == [1]));
}

#[test]
fn a_later_write_to_a_page_also_persists_the_sectors_that_a_failed_sync_dropped() {
    let fs = disk(16 * SECTOR_BYTES);
    let file = write(&fs, &[2; 16 * SECTOR_BYTES], 0);
    fs.fail_nth(0, FaultEffect::SyncDropped);
    assert!(file.sync_data().is_err());
    write(&fs, &[3], 0).sync_data().unwrap();
    let mut expected = vec![2; 8];
    expected[0] = 3;
    expected.extend([1; 8]);
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), expected);
}

#[test]
fn rewriting_the_bytes_of_a_failed_sync_makes_them_durable() {
    let fs = disk(SECTOR_BYTES);
    let file = write(&fs, &[2; SECTOR_BYTES], 0);
    fs.fail_nth(0, FaultEffect::SyncDropped);
    assert!(file.sync_data().is_err());
    write(&fs, &[2; SECTOR_BYTES], 0).sync_data().unwrap();
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [2]);
}

#[test]
fn an_injected_sync_error_may_still_have_persisted_all_bytes() {
    let fs = disk(SECTOR_BYTES);
    let file = write(&fs, &[2; SECTOR_BYTES], 0);
    fs.fail_nth(0, FaultEffect::SyncKept);
    assert!(file.sync_data().is_err());
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [2]);
}

#[test]
fn a_later_directory_sync_does_not_repair_a_failed_directory_sync() {
    let fs = disk(1);
    fs.remove(&path_of("a")).unwrap();
    fs.fail_nth(0, FaultEffect::SyncDropped);
    assert!(fs.sync_dir(Path::new(DIR)).is_err());
    fs.sync_dir(Path::new(DIR)).unwrap();
    assert!(fs.files().is_empty());
    assert_eq!(fs.fork_after_power_cut(PowerCutEffect::KeepAll).files(), [path_of("a")]);
}

#[test]
fn an_injected_fault_fails_only_the_chosen_call_unless_it_is_lasting() {
    let fs = disk(8);
    let file = fs.open(&path_of("a"), true).unwrap();
    fs.fail_nth(1, FaultEffect::Eio);
    let mut buf = [0; 1];
    assert!(file.read_at(&mut buf, 0).is_ok());
    assert!(file.read_at(&mut buf, 0).is_err());
    assert!(file.read_at(&mut buf, 0).is_ok());
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::SyncData),
        after: 0,
        effect: FaultEffect::Eio,
        lasting: true,
    });
    assert!(file.read_at(&mut buf, 0).is_ok());
    assert!(file.sync_data().is_err() && file.sync_data().is_err());
    fs.heal();
    assert!(file.sync_data().is_ok());
    assert_eq!(fs.call_count_of(FsOperation::SyncData), 3);
}

#[test]
fn write_all_at_and_read_exact_at_complete_short_calls() {
    let fs = disk(0);
    let file = fs.open(&path_of("a"), true).unwrap();
    fs.fail_nth(0, FaultEffect::Short);
    assert!(file.write_at(&[7; 100], 0).unwrap() < 100);
    fs.fail_nth(0, FaultEffect::Short);
    write_all_at(&file, &[8; 100], 0).unwrap();
    fs.fail_nth(0, FaultEffect::Short);
    let mut back = [0; 100];
    read_exact_at(&file, &mut back, 0).unwrap();
    assert_eq!(back, [8; 100]);
    assert_eq!(read_exact_at(&file, &mut back, 1).unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn a_write_beyond_the_quota_is_short_and_the_next_write_fails() {
    let fs = disk(0);
    fs.set_quota(Some(10));
    let file = fs.open(&path_of("a"), true).unwrap();
    assert_eq!(file.write_at(&[1; 20], 0).unwrap(), 10);
    assert_eq!(file.write_at(&[1; 20], 10).unwrap_err().kind(), ErrorKind::StorageFull);
    assert_eq!(file.write_at(&[2; 10], 0).unwrap(), 10);
    assert_eq!(fs.available_space(Path::new(DIR)).unwrap(), 0);
}

#[test]
fn a_lock_is_held_until_dropped_or_killed() {
    let fs = disk(0);
    let lock = |fs: &ModelFs| fs.claim(Path::new(DIR), DirectoryLockMode::Write);
    let held = lock(&fs).unwrap();
    // The lock holds even if its file is deleted.
    fs.remove(&path_of("LOCK")).unwrap();
    assert!(matches!(lock(&fs), Err(LockError::Held { pid: Some(_) })));
    assert!(lock(&fs.fork_after_process_kill()).is_ok());
    drop(held);
    assert!(lock(&fs).is_ok());
}

#[test]
fn a_killed_process_leaves_its_temporary_files() {
    let fs = disk(0);
    let temp = fs.temp(Path::new(DIR)).unwrap();
    let killed = fs.fork_after_process_kill();
    drop(temp);
    assert_eq!(fs.files(), [path_of("a")]);
    assert_eq!(killed.files().len(), 2);
    let again = killed.temp(Path::new(DIR)).unwrap();
    assert_eq!(killed.files().len(), 3);
    drop(again);
}

#[test]
fn recorded_states_show_the_disk_after_each_changing_call() {
    let fs = disk(SECTOR_BYTES);
    fs.record_states();
    write(&fs, &[2; SECTOR_BYTES], 0).sync_data().unwrap();
    let states = fs.take_recorded_states();
    let seen: Vec<_> =
        states.iter().map(|(call, disk_state)| (*call, disk_state.power_cut_outcome_count())).collect();
    assert_eq!(seen, [(0, 1), (2, 2), (3, 1)]);
    assert_eq!(first_bytes(&states[0].1), [1]);
}

#[test]
fn bad_sectors_and_flipped_bits_persist_through_a_power_cut() {
    let fs = disk(2 * SECTOR_BYTES);
    assert!(fs.flip(&path_of("a"), 600, 1) && !fs.flip(&path_of("a"), 5000, 1));
    fs.make_unreadable(&path_of("a"), 0);
    let after = fs.fork_after_power_cut(PowerCutEffect::LoseAll);
    let file = after.open(&path_of("a"), false).unwrap();
    assert!(file.read_at(&mut [0; 1], 511).is_err());
    let mut byte = [0];
    read_exact_at(&file, &mut byte, 600).unwrap();
    assert_eq!(byte, [3]);
    assert_eq!(file.write_at(&[1], 0).unwrap_err().kind(), ErrorKind::PermissionDenied);
}

#[test]
fn sampled_power_cuts_include_losing_all_and_keeping_all() {
    let fs = disk(40 * SECTOR_BYTES);
    write(&fs, &[2; 40 * SECTOR_BYTES], 0);
    let found: Vec<Vec<u8>> = fs.power_cut_outcomes(50, 9).map(|after| first_bytes(&after)).collect();
    assert_eq!(found.len(), 50);
    assert!(found.contains(&vec![1; 40]) && found.contains(&vec![2; 40]));
    assert!(found.iter().collect::<BTreeSet<_>>().len() > 40);
}

#[test]
fn the_same_seed_gives_the_model_disk_the_same_entropy() {
    let run = |seed| {
        let fs = ModelFs::new(seed);
        (fs.entropy().unwrap(), fs.entropy().unwrap())
    };
    assert_eq!(run(5), run(5));
    assert_ne!(run(5), run(6));
}

#[test]
fn sectors_lost_by_a_lying_sync_stay_readable_until_the_cache_is_dropped() {
    let lied = |seed| {
        let fs = disk(8 * SECTOR_BYTES);
        fs.schedule_fault(ScheduledFsFault {
            on: Some(FsOperation::SyncData),
            after: 0,
            effect: FaultEffect::SyncLied(seed),
            lasting: false,
        });
        write(&fs, &[2; 8 * SECTOR_BYTES], 0).sync_data().unwrap();
        assert_eq!(fs.take_injected_faults(), [(FsOperation::SyncData, FaultEffect::SyncLied(seed))]);
        assert_eq!(first_bytes(&fs.fork_after_process_kill()), [2; 8], "the cache still has the sectors");
        first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll))
    };
    let found: BTreeSet<Vec<u8>> = (0..20).map(lied).collect();
    assert!(found.len() > 10 && found.iter().flatten().all(|byte| [1, 2].contains(byte)), "{found:?}");
    let fs = disk(SECTOR_BYTES);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::SyncData),
        after: 0,
        effect: FaultEffect::SyncLied(0),
        lasting: false,
    });
    write(&fs, &[2; SECTOR_BYTES], 0).sync_data().unwrap();
    // A later write to the page persists the lost sectors too, if its sync is honest.
    write(&fs, &[3; SECTOR_BYTES], 0).sync_data().unwrap();
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [3]);
}

#[test]
fn a_misdirected_write_lands_elsewhere_and_leaves_its_target_unchanged() {
    let strayed = |seed| {
        let fs = disk(8 * SECTOR_BYTES);
        fs.put(&path_of("b"), vec![9; 4 * SECTOR_BYTES]);
        fs.schedule_fault(ScheduledFsFault {
            on: Some(FsOperation::SyncData),
            after: 0,
            effect: FaultEffect::SyncStrayed(seed),
            lasting: false,
        });
        write(&fs, &[2; SECTOR_BYTES], 3 * SECTOR_BYTES as u64).sync_data().unwrap();
        let after = fs.fork_after_power_cut(PowerCutEffect::LoseAll);
        (
            first_bytes(&after),
            after.peek(&path_of("b")).unwrap().chunks(SECTOR_BYTES).any(|sector| sector[0] == 2),
        )
    };
    for seed in 0..40 {
        let (a, in_b) = strayed(seed);
        assert_eq!(a[3], 1, "seed {seed}: the intended sector is unchanged");
        assert!(a.iter().filter(|byte| **byte == 2).count() + usize::from(in_b) <= 1);
    }
    assert!((0..40).any(|seed| strayed(seed).1), "in the other file");
    assert!((0..40).any(|seed| strayed(seed).0.contains(&2)), "in the same file");
}

#[test]
fn bit_rot_is_visible_only_after_the_page_cache_is_dropped() {
    let fs = disk(2 * SECTOR_BYTES);
    assert!(fs.flip_bit_behind_cache(&path_of("a"), SECTOR_BYTES, 1));
    assert!(!fs.flip_bit_behind_cache(&path_of("a"), 2 * SECTOR_BYTES, 1));
    assert_eq!(first_bytes(&fs), [1, 1]);
    assert_eq!(first_bytes(&fs.fork_after_process_kill()), [1, 1]);
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::KeepAll)), [1, 3]);
    let evicted = (0..20).map(|_| first_bytes(&fs.fork_after_kill_evicting_clean_pages()));
    assert!(evicted.into_iter().any(|bytes| bytes == [1, 3]));
    // Overwriting the sector repairs it.
    write(&fs, &[5; SECTOR_BYTES], SECTOR_BYTES as u64).sync_data().unwrap();
    assert_eq!(first_bytes(&fs.fork_after_power_cut(PowerCutEffect::LoseAll)), [1, 5]);
}

#[test]
fn an_injected_misread_corrupts_only_one_memory_map() {
    let fs = disk(SECTOR_BYTES);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::Map),
        after: 0,
        effect: FaultEffect::Misread(7),
        lasting: false,
    });
    let file = fs.open(&path_of("a"), false).unwrap();
    let map = || file.map().unwrap();
    let (first, second) = (map(), map());
    assert_eq!(first.iter().zip(&second).filter(|(a, b)| a != b).count(), 1);
    assert_eq!(second, [1; SECTOR_BYTES].as_slice());
}

#[test]
fn an_unlinked_file_stays_readable_until_its_last_handle_is_closed() {
    let fs = disk(SECTOR_BYTES);
    let files = || fs.state().disk.inodes.len();
    let file = write(&fs, &[2; SECTOR_BYTES], 0);
    fs.remove(&path_of("a")).unwrap();
    assert_eq!((fs.used(), files()), (SECTOR_BYTES as u64, 1), "it takes its space while it is open");
    fs.sync_dir(Path::new(DIR)).unwrap();
    assert_eq!(files(), 1);
    let mut found = [0; SECTOR_BYTES];
    read_exact_at(&file, &mut found, 0).unwrap();
    assert_eq!(found, [2; SECTOR_BYTES]);
    drop(file);
    fs.sync_dir(Path::new(DIR)).unwrap();
    assert_eq!(files(), 0);
}
