//! Writing and publishing a snapshot file, through crashes, failing calls and full disks.

use super::*;

/// For instance without a free file descriptor. After a later failure the state of the disk is unknown.
#[test]
fn a_snapshot_error_before_any_write_is_retryable_and_later_errors_are_fatal() {
    for (op, is_final) in [
        (FsOperation::Temp, false),
        (FsOperation::Open, false),
        (FsOperation::SyncData, true),
        (FsOperation::Persist, true),
    ] {
        let fs = disk();
        fs.schedule_fault(ScheduledFsFault {
            on: Some(op),
            after: 0,
            effect: FaultEffect::Eio,
            lasting: false,
        });
        let error = write(&fs, b"content").unwrap_err();
        assert_eq!(error.is_final(), is_final, "{op:?}: {error}");
        write(&fs, b"content").unwrap();
    }
    // A directory that could not be opened to be synced, in a process or a system without a free descriptor.
    for (code, is_final) in [(5, true), (23, false), (24, false)] {
        let source = std::io::Error::from_raw_os_error(code);
        let error = SnapshotError::Io { op: "sync", path: path(), source };
        assert_eq!(error.is_final(), is_final, "{code}");
    }
}

#[test]
fn a_failure_to_measure_or_map_a_snapshot_is_retryable() {
    for op in [FsOperation::Len, FsOperation::Map] {
        let fs = disk();
        let id = write(&fs, b"content").unwrap();
        fs.schedule_fault(ScheduledFsFault {
            on: Some(op),
            after: 0,
            effect: FaultEffect::Eio,
            lasting: false,
        });
        let error = read(&fs, &id).unwrap_err();
        assert!(!error.is_final(), "{op:?}: {error}");
        assert_eq!(read(&fs, &id).unwrap(), b"content");
    }
}

#[test]
fn a_snapshot_header_with_too_many_voters_is_refused() {
    let voters = (1..=MEMBERS_MAX as u64).map(NodeId).collect();
    let most = SnapshotFileHeader { membership: StaticMembership { voters }, ..header() };
    let id = SnapshotFileWriter::create(disk(), Path::new(DIR), most.clone()).unwrap().publish().unwrap();
    assert!(id.length > 4000);
    let mut more = most;
    more.membership.voters.insert(NodeId(MEMBERS_MAX as u64 + 1));
    let refused = SnapshotFileWriter::create(disk(), Path::new(DIR), more);
    assert!(matches!(refused.err(), Some(SnapshotError::TooManyMembers { members: 501 })));
}

#[test]
fn a_large_snapshot_is_synced_in_steps_while_it_is_written() {
    let fs = disk();
    let mut writer = SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header()).unwrap();
    let piece = pattern(1 << 20);
    for _ in 0..17 {
        writer.write(&piece).unwrap();
    }
    assert_eq!(fs.call_count_of(FsOperation::SyncData), 8);
    writer.publish().unwrap();
    assert_eq!(fs.call_count_of(FsOperation::SyncData), 9);
}

#[test]
fn publishing_a_snapshot_syncs_the_file_renames_it_and_syncs_the_directory() {
    let fs = disk();
    fs.keep_trace();
    write(&fs, b"content").unwrap();
    let order: Vec<FsOperation> =
        fs.trace().iter().map(|step| step.op).filter(|op| op.affects_crash_state()).collect();
    let expected = [
        FsOperation::Temp,
        FsOperation::WriteAt,
        FsOperation::WriteAt,
        FsOperation::WriteAt,
        FsOperation::SyncData,
        FsOperation::Persist,
        FsOperation::SyncDir,
    ];
    assert_eq!(order, expected);
}

/// After a power cut at any moment, a file under a snapshot's name is complete. It exists once `publish` has returned.
#[test]
fn a_snapshot_under_its_final_name_is_complete_after_any_crash() {
    let fs = disk();
    fs.record_states();
    let id = write(&fs, &pattern(1500)).unwrap();
    let done = fs.total_call_count();
    for (call, disk_state) in fs.take_recorded_states() {
        for after in disk_state.power_cut_outcomes(256, call).chain([disk_state.fork_after_process_kill()]) {
            match verify(&after, Path::new(DIR), &id) {
                Ok(_) => {}
                Err(SnapshotError::Missing { .. }) => assert!(call < done, "the published file is missing"),
                Err(error) => panic!("after call {call}: {error}"),
            }
        }
    }
    assert!(verify(&fs.fork_after_power_cut(PowerCutEffect::LoseAll), Path::new(DIR), &id).is_ok());
}

#[test]
fn an_io_failure_at_any_call_publishes_no_damaged_snapshot() {
    let effects = [
        FaultEffect::Eio,
        FaultEffect::Enospc,
        FaultEffect::Short,
        FaultEffect::SyncDropped,
        FaultEffect::SyncKept,
    ];
    let calls = {
        let fs = disk();
        write(&fs, &pattern(CHUNK + 5)).unwrap();
        fs.total_call_count()
    };
    for effect in effects {
        for nth in 0..calls {
            let fs = disk();
            fs.fail_nth(nth, effect);
            let written = write(&fs, &pattern(CHUNK + 5));
            for after in [
                fs.fork_after_process_kill(),
                fs.fork_after_power_cut(PowerCutEffect::LoseAll),
                fs.fork_after_power_cut(PowerCutEffect::KeepAll),
                fs.fork_after_power_cut(PowerCutEffect::Some(nth)),
            ] {
                match (&written, verify_file(&after, &path())) {
                    (_, Ok(_)) | (Err(_), Err(SnapshotError::Missing { .. })) => {}
                    (written, found) => panic!("{effect:?} at call {nth}: {written:?}, {found:?}"),
                }
            }
            if written.is_err() {
                assert!(fs.files().iter().all(|file| *file == path()), "a temporary file stayed");
            }
        }
    }
}

#[test]
fn a_snapshot_writer_refuses_all_calls_after_a_failure() {
    let fs = disk();
    let mut writer = SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header()).unwrap();
    fs.fail_nth(0, FaultEffect::Enospc);
    assert!(matches!(writer.write(&pattern(CHUNK)), Err(SnapshotError::NoSpace { .. })));
    assert!(matches!(writer.write(b"more"), Err(SnapshotError::Failed { .. })));
    assert!(matches!(writer.publish(), Err(SnapshotError::Failed { .. })));
    assert!(fs.files().is_empty());
}

#[test]
fn a_snapshot_that_found_no_space_succeeds_once_space_is_freed() {
    let fs = disk();
    fs.set_quota(Some(1000));
    assert!(matches!(write(&fs, &pattern(5000)), Err(SnapshotError::NoSpace { .. })));
    assert_eq!(fs.used(), 0);
    fs.set_quota(None);
    write(&fs, &pattern(5000)).unwrap();
}

#[test]
fn an_intact_snapshot_file_is_never_overwritten() {
    let fs = disk();
    let first = write(&fs, b"first").unwrap();
    assert_eq!(write(&fs, b"first").unwrap(), first);
    assert_eq!(write(&fs, b"other").unwrap(), first);
    assert_eq!(read(&fs, &first).unwrap(), b"first");
    assert_eq!(fs.files(), [path()]);
}

#[test]
fn a_damaged_snapshot_file_is_overwritten_by_a_new_write() {
    let fs = disk();
    let first = write(&fs, b"first").unwrap();
    fs.flip(&path(), 20, 0);
    assert_eq!(write(&fs, b"first").unwrap(), first);
    assert_eq!(read(&fs, &first).unwrap(), b"first");
}

#[test]
fn the_advice_for_a_shortage_is_a_retry_and_for_other_errors_a_check_of_the_disk() {
    const EMFILE: i32 = 24;
    for (source, advice) in [
        (std::io::Error::from_raw_os_error(EMFILE), "raise `ulimit -n`, or close files, and try again"),
        (std::io::ErrorKind::OutOfMemory.into(), "fix the cause and try again"),
        (std::io::ErrorKind::Other.into(), "check the disk"),
    ] {
        let error = SnapshotError::io("open", Path::new("file"), source);
        assert_eq!(error.to_string(), format!("cannot open file; {advice}"));
    }
}
