//! Reopening a log: after kills, after interrupted work, a thousand times, and under another identity.

use std::error::Error as _;

use super::*;
use crate::fs::write_all_at;
use crate::model::{FaultEffect, FsOperation, ScheduledFsFault};
use crate::os::{OsFs, lock_holder};

#[test]
fn a_thousand_restarts_do_not_grow_the_directory() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    drop(log);
    let (mut fs, expected) = (fs.fork_after_process_kill(), entries(1..=100, 1, 60));
    let mut settled = None;
    for restart in 0..1000 {
        let mut log = open_model(&fs).unwrap();
        if restart % 50 == 0 {
            assert_eq!(log.all(), expected);
        }
        if restart % 3 == 0 {
            log.run_all_maintenance_jobs();
        }
        drop(log);
        fs = match restart % 2 {
            0 => fs.fork_after_process_kill(),
            _ => fs.fork_after_power_cut(crate::model::PowerCutEffect::Some(restart)),
        };
        let now = (fs.used(), frames(&fs).len());
        assert!(restart < 4 || settled == Some(now), "restart {restart}: {now:?} after {settled:?}");
        settled = Some(now);
    }
}

#[test]
fn a_thousand_restarts_with_a_vote_each_stay_within_a_few_segments() {
    let mut fs = ModelFs::new(1);
    for term in 1..=1000 {
        let mut log = open_model(&fs).unwrap();
        assert_eq!(log.recovered.hard_state.term, Term(term - 1));
        log.hard_state(term, Some(1));
        log.sync_all();
        log.run_all_maintenance_jobs();
        drop(log);
        fs = fs.fork_after_power_cut(crate::model::PowerCutEffect::Some(term));
        assert!(fs.used() <= 5 * 8192, "{} bytes after {term} restarts", fs.used());
    }
}

#[test]
fn a_log_on_real_files_keeps_its_entries_across_restarts() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("some/where");
    let mut log = Log::open(&OsFs, &dir, options()).unwrap();
    log.hard_state(1, None);
    log.entries(150, 1, 60);
    log.sync_all();
    log.snapshot(60, 1, false);
    log.sync_all();
    log.wal.sync_last_witness().unwrap();
    log.run_all_maintenance_jobs();
    assert_eq!(log.sealed_entry(61), entry(61, 1, 60));
    drop(log);
    for _ in 0..20 {
        let log = Log::open(&OsFs, &dir, options()).unwrap();
        assert_eq!(log.all(), entries(61..=150, 1, 60));
    }
    let mut files = Vec::new();
    let summary = crate::verify(OsFs, &dir, |finding| files.push(finding)).unwrap();
    assert_eq!(summary.last, Position::new(150, 1));
    assert!(files.len() >= 3, "{files:?}");
}

#[test]
fn a_second_open_of_a_directory_is_refused_with_the_pid_of_the_holder() {
    let temp = tempfile::tempdir().unwrap();
    let log = Log::open(&OsFs, temp.path(), options()).unwrap();
    let begin = std::time::Instant::now();
    let pid = std::process::id();
    for refused in [
        Log::open(&OsFs, temp.path(), options()).err().unwrap(),
        crate::verify(OsFs, temp.path(), |_| {}).unwrap_err(),
        crate::in_use(&OsFs, temp.path()).unwrap(),
    ] {
        assert!(matches!(refused, OpenError::InUse { pid: Some(holder), .. } if holder == pid), "{refused}");
        assert!(refused.to_string().contains(&pid.to_string()), "{refused}");
    }
    assert_eq!(lock_holder(temp.path()), Some(pid));
    assert_eq!(lock_holder(&temp.path().join("none")), None);
    assert!(begin.elapsed().as_secs() >= 2, "a start first waits for the holder to exit");
    drop(log);
    assert!(
        crate::in_use(&OsFs, temp.path()).is_none() && crate::in_use(&OsFs, Path::new("/none")).is_none()
    );
    Log::open(&OsFs, temp.path(), options()).unwrap();
}

/// `cp` and `tar` do not sync their output, and the log builds on it.
#[test]
fn an_unsynced_copy_of_a_directory_survives_a_power_cut_once_it_was_opened() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, Some(1));
    log.entries(5, 1, 60);
    log.snapshot(5, 1, false);
    log.entries(200, 1, 60);
    log.sync_all();
    log.snapshot(100, 1, false);
    log.sync_all();
    let whole = log.wal.sync_last_witness().map(|()| fs.fork_after_process_kill()).unwrap();

    let copy = ModelFs::new(2);
    copy.create_dir_all(Path::new(DIR)).unwrap();
    for path in whole.files() {
        let file = copy.temp(Path::new(DIR)).unwrap();
        write_all_at(&file, &whole.peek(&path).unwrap(), 0).unwrap();
        copy.persist(file, &path).unwrap();
    }
    let mut log = open_model(&copy).unwrap();
    log.entries(1, 1, 60);
    log.sync_all();
    for after in copy.power_cut_outcomes(50, 7) {
        let log = open_model(&after).unwrap();
        assert_eq!(log.all(), entries(101..=206, 1, 60));
    }
}

/// After `mv data old`, another node starts at `data`. The first node still uses that path.
#[test]
fn a_running_log_does_not_change_another_directory_moved_to_its_path() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    log.snapshot(100, 1, false);
    while log.wal.queued() {
        let _ = log.sync().unwrap();
    }
    let theirs = ModelFs::new(2);
    drop(open_model(&theirs).unwrap());
    fs.files().iter().for_each(|path| fs.delete(path));
    theirs.files().iter().for_each(|path| fs.put(path, theirs.peek(path).unwrap()));
    let before = fs.fork_after_process_kill();
    let error = log.wal.next_maintenance_job().unwrap().run().err().unwrap();
    assert!(error.source().unwrap().to_string().contains("put in its place"), "{error}");
    let membership = StaticMembership { voters: [IDENTITY.node].into() };
    let header = snapshot::SnapshotFileHeader {
        position: Position::new(101, 1),
        cluster: IDENTITY.cluster,
        membership,
    };
    let writer = snapshot::SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header).unwrap();
    let error = writer.guarded(log.wal.guard()).publish().unwrap_err();
    assert!(error.is_final(), "{error}");
    assert_eq!(fs.files(), before.files());
    fs.files().iter().for_each(|path| assert_eq!(fs.peek(path), before.peek(path)));
}

#[test]
fn an_outstanding_maintenance_job_keeps_the_directory_locked() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    let job = log.wal.next_maintenance_job().unwrap();
    drop(log);
    assert!(matches!(open_model(&fs), Err(OpenError::InUse { .. })));
    let _done = job.run().unwrap();
    open_model(&fs).unwrap();
}

#[test]
fn another_members_directory_is_refused_with_both_identities_in_the_error() {
    let fs = ModelFs::new(1);
    drop(open_model(&fs).unwrap());
    for other in [
        DataDirIdentity { node: NodeId(2), ..IDENTITY },
        DataDirIdentity { cluster: ClusterId([0xC2; 16]), ..IDENTITY },
    ] {
        let error = open(fs.clone(), Path::new(DIR), other, options()).err().unwrap();
        assert!(matches!(error, OpenError::WrongIdentity { .. }));
        let text = error.to_string();
        for part in
            ["node 1", &CLUSTER.to_string(), &format!("node {}", other.node), &other.cluster.to_string()]
        {
            assert!(text.contains(part), "{text}");
        }
    }
    open_model(&fs).unwrap();
}

/// A log with the acknowledged entries 1..=3, and the offset of an unacknowledged batch after them.
fn with_unacknowledged_batch() -> (ModelFs, usize, Vec<u8>) {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(3, 1, 33);
    log.sync_all();
    let begin = log.wal.durable().offset() as usize + crate::record::SYNCED_FRAME_LEN as usize;
    log.hard_state(2, Some(1));
    log.entries(3, 2, 33);
    log.sync_all();
    let synced = log.wal.durable().offset() as usize;
    drop(log);
    // Its own SYNCED was never written.
    let mut bytes = fs.peek(&segment(1)).unwrap();
    bytes[synced..].fill(0);
    (fs.fork_after_process_kill(), begin, bytes[..synced].to_vec())
}

#[test]
fn a_batch_torn_at_any_byte_is_truncated_by_recovery() {
    let (fs, begin, whole) = with_unacknowledged_batch();
    for behind in [0_u8, 0xA5] {
        for cut in begin..=whole.len() {
            let mut bytes = whole[..cut].to_vec();
            bytes.resize(whole.len() + 64, behind);
            bytes.resize(8192, 0);
            fs.put(&segment(1), bytes);
            let log = open_model(&fs).unwrap_or_else(|error| panic!("cut at {cut}: {error}"));
            let all = log.all();
            assert_eq!(all[..3], entries(1..=3, 1, 33), "cut at {cut}");
            assert_eq!(all[3..], entries(4..=6, 2, 33)[..all.len() - 3], "cut at {cut}");
            assert!(cut < whole.len() || all.len() == 6);
            let lost = whole.len() > cut || behind != 0;
            assert!(log.recovered.dropped_tail_bytes > 0 || !lost || all.len() == 6 || behind == 0);
            drop(log);
            // Truncated entries stay truncated after later writes.
            let mut again = open_model(&fs).unwrap();
            assert_eq!(again.all(), all, "cut at {cut}");
            assert_eq!(again.recovered.dropped_tail_bytes, 0);
            again.hard_state(9, None);
            again.entries(1, 9, 7);
            again.sync_all();
            drop(again);
            let last = open_model(&fs).unwrap();
            assert_eq!(last.all()[..all.len()], all);
            assert_eq!(last.recovered.tail.last().unwrap().position.term, Term(9));
        }
    }
}

#[test]
fn a_hole_in_an_unacknowledged_batch_loses_no_acknowledged_entry() {
    let (fs, begin, whole) = with_unacknowledged_batch();
    for hole in (begin..whole.len()).step_by(8) {
        for len in [8, 64, 256] {
            let mut bytes = whole.clone();
            let end = whole.len().min(hole + len);
            bytes[hole..end].fill(0);
            bytes.resize(8192, 0);
            fs.put(&segment(1), bytes);
            let log = open_model(&fs).unwrap_or_else(|error| panic!("hole at {hole}: {error}"));
            assert_eq!(log.all()[..3], entries(1..=3, 1, 33), "hole at {hole}");
        }
    }
}

#[test]
fn entries_dropped_from_a_torn_tail_never_reappear() {
    let (fs, begin, mut whole) = with_unacknowledged_batch();
    // Entry 5 is torn, and entry 6 after it is intact.
    let torn = begin + 56 + 80;
    whole[torn] ^= 0xFF;
    whole.resize(8192, 0);
    fs.put(&segment(1), whole);
    let mut log = open_model(&fs).unwrap();
    assert_eq!(log.recovered.last, Position::new(4, 2));
    // As long as the dropped entry, so that old frames after it would be at valid offsets.
    log.entries(1, 2, 33);
    log.sync_all();
    drop(log);
    for after in fs.power_cut_outcomes(32, 3) {
        assert_eq!(open_model(&after).unwrap().recovered.last, Position::new(5, 2));
    }
}

#[test]
fn an_interrupted_creation_of_a_directory_starts_over() {
    let fs = ModelFs::new(1);
    fs.record_states();
    drop(open_model(&fs).unwrap());
    for (call, disk_state) in fs.take_recorded_states() {
        for after in disk_state.power_cut_outcomes(32, call).chain([disk_state.fork_after_process_kill()]) {
            let log = open_model(&after).unwrap_or_else(|error| panic!("after call {call}: {error}"));
            assert_eq!(log.recovered.last, Position::ZERO);
            drop(log);
            assert!(!open_model(&after).unwrap().recovered.fresh);
        }
    }
}

#[test]
fn recovery_deletes_its_temporary_files_and_keeps_unknown_files() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    drop(log);
    let foreign = ["notes.txt", "seg-1.wal", "seg-0000000000000001.wal.bak", "snap-1.snap", "lost+found"];
    for name in foreign.iter().chain(&[&*crate::names::temporary::temp_file_name(99)]) {
        fs.put(&Path::new(DIR).join(name), b"something".to_vec());
    }
    let log = open_model(&fs).unwrap();
    assert_eq!(log.recovered.hard_state.term, Term(1));
    let names = fs.list(Path::new(DIR)).unwrap();
    for name in foreign {
        assert!(names.iter().any(|there| there == name), "{name}");
    }
    assert!(!names.iter().any(|name| name.starts_with("tmp-")), "{names:?}");
}

#[test]
fn segments_left_over_from_a_purge_are_not_taken_for_a_gap() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(200, 1, 60);
    log.sync_all();
    let old: Vec<_> = [1, 3].iter().map(|&id| (segment(id), fs.peek(&segment(id)).unwrap())).collect();
    log.snapshot(200, 1, false);
    log.sync_all();
    while segments(&fs)[0] <= 4 {
        log.hard_state(1, None);
        log.sync_all();
        log.wal.sync_last_witness().unwrap();
        log.run_all_maintenance_jobs();
    }
    drop(log);
    let orphan = publish(&fs, Path::new(DIR), 100, 1);
    for (path, bytes) in old {
        fs.put(&path, bytes);
    }
    let log = open_model(&fs).unwrap();
    assert_eq!(log.recovered.last, Position::new(200, 1));
    let names = fs.list(Path::new(DIR)).unwrap();
    assert!(!names.contains(&snapshot::file_name(orphan.position)));
    assert!(segments(&fs)[0] > 4);
}

/// Some file systems need space even to unlink. That must not fail the open.
#[test]
fn a_segment_that_recovery_cannot_unlink_is_deleted_by_the_first_purge() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(200, 1, 60);
    log.sync_all();
    let old = fs.peek(&segment(1)).unwrap();
    log.snapshot(200, 1, false);
    log.sync_all();
    log.wal.sync_last_witness().unwrap();
    log.run_all_maintenance_jobs();
    drop(log);
    fs.put(&segment(1), old);
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::Remove),
        after: 0,
        effect: FaultEffect::Enospc,
        lasting: false,
    });
    let mut log = open_model(&fs).unwrap();
    assert!(segments(&fs).contains(&1));
    log.run_all_maintenance_jobs();
    assert!(!segments(&fs).contains(&1));
}

#[test]
fn a_temporary_file_whose_unlink_finds_no_space_does_not_fail_the_open() {
    let fs = ModelFs::new(1);
    drop(open_model(&fs).unwrap());
    let unfinished = Path::new(DIR).join(crate::names::temporary::temp_file_name(99));
    fs.put(&unfinished, b"something".to_vec());
    fs.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::Remove),
        after: 0,
        effect: FaultEffect::Enospc,
        lasting: false,
    });
    drop(open_model(&fs).unwrap());
    assert!(fs.peek(&unfinished).is_some());
    drop(open_model(&fs).unwrap());
    assert!(fs.peek(&unfinished).is_none());
}

#[test]
fn new_size_options_apply_from_the_next_segment() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(20, 1, 60);
    log.sync_all();
    log.run_all_maintenance_jobs();
    drop(log);
    let larger = WalOptions { segment_bytes: 65536, payload_max: 50_000, ..options() };
    let mut log = Log::open(&fs, Path::new(DIR), larger).unwrap();
    log.entries(3, 1, 50_000);
    log.sync_all();
    drop(log);
    assert_eq!(open_model(&fs).unwrap().recovered.last, Position::new(23, 1));
}

#[test]
fn creating_a_log_on_a_full_disk_fails_until_there_is_space() {
    let fs = ModelFs::new(1);
    fs.set_quota(Some(5000));
    assert!(matches!(open_model(&fs), Err(OpenError::NoSpace { .. })));
    fs.set_quota(None);
    open_model(&fs).unwrap();
}

#[test]
fn a_full_disk_does_not_keep_a_log_from_opening() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    drop(log);
    // Not even an unlink gives space back.
    fs.set_quota(Some(0));
    let mut log = open_model(&fs).unwrap();
    log.run_all_maintenance_jobs();
    log.hard_state(2, None);
    assert!(log.sync().unwrap().through.is_some());
    assert!(!log.wal.no_space(), "the stale spare's space is used for a new spare");
}

/// The segments are larger than before, so unlinking the old spare does not free enough space.
#[test]
fn a_stale_spare_unlinked_for_space_no_longer_counts_as_disk_usage() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    log.run_all_maintenance_jobs();
    drop(log);
    fs.set_quota(Some(fs.used()));
    let larger = WalOptions { segment_bytes: 1 << 20, ..options() };
    let mut log = Log::open(&fs, Path::new(DIR), larger).unwrap();
    let before = log.wal.disk_bytes();
    log.run_all_maintenance_jobs();
    assert!(log.wal.no_space());
    let gone = before - log.wal.disk_bytes();
    assert_eq!(gone, options().segment_bytes);
}

/// Only lack of space is a reason to leave such a file.
#[test]
fn an_io_error_at_the_unlink_of_a_leftover_fails_the_open_and_loses_nothing() {
    for name in [crate::names::temporary::temp_file_name(99), snapshot::file_name(Position::new(2, 1))] {
        let fs = ModelFs::new(1);
        let mut log = open_model(&fs).unwrap();
        log.hard_state(1, None);
        log.entries(3, 1, 20);
        log.sync_all();
        drop(log);
        let leftover = Path::new(DIR).join(name);
        fs.put(&leftover, b"something".to_vec());
        fs.schedule_fault(ScheduledFsFault {
            on: Some(FsOperation::Remove),
            after: 0,
            effect: FaultEffect::Eio,
            lasting: false,
        });
        let error = open_model(&fs).err().unwrap();
        assert!(matches!(&error, OpenError::Io { op: "unlink", path, .. } if *path == leftover), "{error}");
        assert_eq!(open_model(&fs).unwrap().all(), entries(1..=3, 1, 20));
        assert!(fs.peek(&leftover).is_none());
    }
}
