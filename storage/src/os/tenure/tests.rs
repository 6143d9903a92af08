//! Writers that do not see each other's locks, on a real directory.

use std::fs;

use super::*;
use crate::fs::{DirectoryLockMode, File};
use crate::os::PinnedDirFs;
use crate::types::{ClusterId, NodeId};
use crate::{DataDirIdentity, Wal, WalOptions};

const SEGMENT: &str = "seg-0000000000000001.wal";

fn request() -> LockRequest {
    LockRequest::new(DirectoryLockMode::Write, Some(Duration::ZERO))
}

fn untrusted(domain: u64) -> LockReach {
    LockReach { domain: token::LockDomain::new(domain), is_trusted: false }
}

fn take(dir: &Path, domain: u64) -> Result<TenureGuard, LockError> {
    TenureGuard::take_token(OwnerRecord::of(&BaseDir::CURRENT, dir), untrusted(domain), &request())
}

/// Opens the log in `dir` as a writer on the local disk.
fn open_log(dir: &Path) -> (Wal<PinnedDirFs>, Tenure) {
    let fs = PinnedDirFs::new(dir);
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let options = WalOptions { segment_bytes: 8192, payload_max: 1024, spares: 1, batch_bytes: 1 << 20 };
    let (wal, _) = crate::open(fs.clone(), dir, identity, options).unwrap();
    (wal, fs.tenure().unwrap())
}

fn directory_with_closed_log() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    open_log(temp.path()).0.close().unwrap();
    temp
}

/// Begins the tenure of a read-only open on a mount whose locks are not trusted.
fn read_elsewhere(dir: &Path) -> Result<TenureGuard, LockError> {
    TenureGuard::begin_reading_with(OwnerRecord::of(&BaseDir::CURRENT, dir), false, &request())
}

#[track_caller]
fn assert_unclosed(attempt: Result<TenureGuard, LockError>) {
    let Err(LockError::Io(error)) = attempt else { panic!("{attempt:?}") };
    assert!(error.to_string().contains("RAFTMAP_SINGLE_MOUNT=1"), "{error}");
}

fn tokens(dir: &Path) -> Vec<String> {
    OsFs.list(&dir.join(OWNER_RECORD_DIR)).unwrap()
}

#[test]
fn of_simultaneous_starts_exactly_one_writes() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    for _without_and_with_a_record in 0..2 {
        let guards = std::thread::scope(|scope| {
            [(); 6].map(|()| scope.spawn(|| take(dir, 0))).map(|start| start.join().unwrap())
        });
        assert_eq!(guards.iter().flatten().filter(|guard| guard.tenure.confirm().is_ok()).count(), 1);
    }
    assert_eq!((fs::read_dir(dir).unwrap().count(), tokens(dir).len()), (1, 1));
}

#[test]
fn a_token_is_released_unless_it_has_heirs() {
    let temp = tempfile::tempdir().unwrap();
    for has_heirs in [true, false] {
        let mut guard = take(temp.path(), 1).unwrap();
        assert!(!guard.follows_silent_writer());
        guard.bequeath_if(|| has_heirs);
        drop(guard);
        assert_eq!(tokens(temp.path())[0].ends_with("free"), !has_heirs);
    }
}

#[test]
fn a_tenure_after_another_domain_is_unsettled_until_some_writer_settles() {
    let temp = tempfile::tempdir().unwrap();
    let is_settled_in = |domain| take(temp.path(), domain).unwrap().tenure.is_settled();
    assert!(is_settled_in(1), "a new directory has no leases");
    assert!(is_settled_in(1));

    assert_eq!([2, 2, 1].map(is_settled_in), [false; 3]);
    take(temp.path(), 2).unwrap().tenure.settle();
    assert!(is_settled_in(2));
}

/// The first writer's clock has not advanced, as in a virtual machine that was paused.
#[test]
fn a_writer_that_was_replaced_changes_no_file_and_completes_no_sync() {
    for has_token in [false, true] {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let segment = dir.join(SEGMENT);
        fs::write(&segment, "old").unwrap();
        if has_token {
            drop(take(dir, 1));
        }
        let first = PinnedDirFs::new(dir);
        let _lock = first.claim(dir, DirectoryLockMode::Write).unwrap();
        let file = first.open(&segment, true).unwrap();
        let unchecked = OsFs.open(&segment, true).unwrap();
        let unnamed = OsFs.temp(dir).unwrap();

        let tenure = first.tenure().unwrap();
        let paused = tenure.standing();
        let second = take(dir, 2).unwrap();
        tenure.0.certain_until.store(u64::MAX - 1, Ordering::Release);
        drop(paused);

        unchecked.write_at(b"bad", 0).unwrap();
        assert!(OsFs.persist(unnamed, &segment).is_err());
        assert_eq!(file.sync_data().unwrap_err().kind(), io::ErrorKind::ResourceBusy);
        assert!(file.write_at(b"bad", 0).is_err() && tenure.check().is_err());
        assert!(first.persist(first.temp(dir).unwrap(), &segment).is_err());
        assert!(first.open(&segment, true).is_err() && first.retire(&segment).is_err());
        assert!(first.remove(&segment).is_err() && first.link(&segment, &dir.join("other")).is_err());
        assert_eq!(fs::read(&segment).unwrap(), b"old");
        second.tenure.confirm().unwrap();
    }
}

#[test]
fn a_copy_with_no_token_or_with_several_is_read_and_taken() {
    for names in [&[][..], &["token-1-a", "token-2-b"]] {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path().join(OWNER_RECORD_DIR);
        fs::create_dir(&folder).unwrap();
        for name in names {
            fs::write(folder.join(name), "").unwrap();
        }
        TenureGuard::begin_reading(&BaseDir::CURRENT, temp.path(), &request()).unwrap();
        assert_eq!(tokens(temp.path()), names);
        drop(take(temp.path(), 1).unwrap());
        assert_eq!(tokens(temp.path()).len(), 1);
    }
}

#[test]
fn a_process_that_found_no_space_for_its_token_writes_only_if_no_other_has_written_since() {
    for (has_record, was_written) in [(false, false), (false, true), (true, false), (true, true)] {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        fs::write(dir.join(SEGMENT), "old").unwrap();
        if has_record {
            drop(take(dir, 1));
        }
        let record = OwnerRecord::of(&BaseDir::CURRENT, dir);
        let found = record.tokens().unwrap();
        let token = Token { holder: 1, domain: None, renewals: Some(0) };
        let late = TenureGuard::awaiting_space(record, token, untrusted(0), &found).unwrap();

        if was_written {
            fs::write(dir.join(SEGMENT), "new").unwrap();
        }
        assert_eq!(late.tenure.check_write().is_ok(), !was_written);
    }
}

#[test]
fn a_process_without_space_for_its_token_stops_once_another_writes() {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join(SEGMENT), "old").unwrap();
    let record = OwnerRecord::of(&BaseDir::CURRENT, temp.path());
    let token = Token { holder: 1, domain: None, renewals: Some(0) };
    let late = TenureGuard::awaiting_space(record, token, untrusted(0), &[]).unwrap();

    late.tenure.notice_other_writer();
    assert_eq!(*late.tenure.standing(), Standing::AwaitsSpace(token));
    fs::write(temp.path().join(SEGMENT), "new").unwrap();
    late.tenure.notice_other_writer();
    assert_eq!(*late.tenure.standing(), Standing::Lost);
}

#[test]
fn a_log_without_a_token_is_refused_elsewhere_until_its_writer_has_closed_it() {
    let temp = directory_with_closed_log();
    let dir = temp.path();
    let assert_refused = || {
        assert_unclosed(take(dir, 2));
        assert_unclosed(read_elsewhere(dir));
        assert!(!is_recorded(&BaseDir::CURRENT, dir));
    };

    let (idle, tenure) = open_log(dir);
    tenure.announce().unwrap();
    assert_refused();
    tenure.check_write().unwrap();

    // After a kill, only the local disk can tell that the writer is gone.
    drop(idle);
    assert_refused();
    open_log(dir).0.close().unwrap();
    read_elsewhere(dir).unwrap();
    assert!(!take(dir, 2).unwrap().follows_silent_writer());
}

#[test]
fn a_writer_that_opens_after_the_look_of_any_number_of_newcomers_keeps_them_out() {
    let temp = directory_with_closed_log();
    let dir = temp.path();
    let (_open, tenure) = open_log(dir);
    tenure.announce().unwrap();

    // Each newcomer has seen a closed log and an empty record, into which the others' challenges come and go.
    let is_taken_by = |holder| {
        let record = OwnerRecord::of(&BaseDir::CURRENT, dir);
        let token = Token { holder, domain: None, renewals: Some(0) };
        (0..200).any(|_| record.try_take(&[], &token).unwrap())
    };
    std::thread::scope(|scope| {
        let newcomers = [1, 2, 3, 4].map(|holder| scope.spawn(move || is_taken_by(holder)));
        while !newcomers.iter().all(|newcomer| newcomer.is_finished()) {
            tenure.confirm().unwrap();
        }
        assert_eq!(newcomers.map(|newcomer| newcomer.join().unwrap()), [false; 4]);
    });
    tenure.check_write().unwrap();
}

#[test]
fn a_process_that_found_no_space_for_its_token_yields_to_a_local_writer() {
    let temp = directory_with_closed_log();
    let token = Token { holder: 1, domain: None, renewals: Some(0) };
    let record = OwnerRecord::of(&BaseDir::CURRENT, temp.path());
    let late = TenureGuard::awaiting_space(record, token, untrusted(0), &[]).unwrap();

    let (_open, tenure) = open_log(temp.path());
    tenure.announce().unwrap();
    assert_eq!(late.tenure.check().unwrap_err().kind(), io::ErrorKind::ResourceBusy);
    tenure.check_write().unwrap();
}

#[test]
fn a_local_writer_answers_the_challenge_to_its_predecessor() {
    let temp = tempfile::tempdir().unwrap();
    drop(open_log(temp.path()));
    OwnerRecord::of(&BaseDir::CURRENT, temp.path()).challenge().unwrap();
    let _next = TenureGuard::begin(&BaseDir::CURRENT, temp.path(), true, &request()).unwrap();
    assert!(!is_recorded(&BaseDir::CURRENT, temp.path()));
}

#[test]
fn a_reader_stops_once_a_writer_that_its_locks_do_not_reach_has_opened_the_log() {
    let temp = directory_with_closed_log();
    let dir = temp.path();
    let read_locally = || TenureGuard::begin_reading(&BaseDir::CURRENT, dir, &request()).unwrap();

    let reader = read_elsewhere(dir).unwrap();
    reader.tenure.check().unwrap();
    let (mut wal, tenure) = open_log(dir);
    tenure.announce().unwrap();
    assert!(reader.tenure.check().is_err());
    wal.close().unwrap();
    drop(wal);

    for _without_and_with_a_token in 0..2 {
        let readers = [read_locally(), read_elsewhere(dir).unwrap()];
        assert!(readers.iter().all(|reader| reader.tenure.check().is_ok()));
        drop(take(dir, 2).unwrap());
        assert!(readers.iter().all(|reader| !reader.tenure.is_certain() && reader.tenure.check().is_err()));
    }
}

/// On a full disk, its successor cannot copy the files away.
#[test]
fn a_writer_without_a_token_notices_its_successor_before_it_writes() {
    let temp = tempfile::tempdir().unwrap();
    let first = TenureGuard::begin(&BaseDir::CURRENT, temp.path(), true, &request()).unwrap();
    first.tenure.check_write().unwrap();
    let _second = take(temp.path(), 2).unwrap();
    assert!(first.tenure.check_write().is_err());
}

/// A clone of the machine has the same domain, and a mount that only pretends to lock leaves the locks free.
#[test]
fn a_running_writer_of_the_same_domain_keeps_a_newcomer_out() {
    let temp = tempfile::tempdir().unwrap();
    let first = take(temp.path(), 1).unwrap();

    std::thread::scope(|scope| {
        let second = scope.spawn(|| take(temp.path(), 1));
        while !second.is_finished() {
            first.tenure.confirm().unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(matches!(second.join().unwrap(), Err(LockError::Held { .. })));
    });
    first.tenure.confirm().unwrap();
}

#[test]
fn a_running_writer_of_the_same_domain_loses_its_files_where_the_locks_are_wrongly_trusted() {
    let temp = tempfile::tempdir().unwrap();
    let segment = temp.path().join(SEGMENT);
    fs::write(&segment, "old").unwrap();
    let first = take(temp.path(), 1).unwrap();
    let file = OsFs.open(&segment, true).unwrap();

    let _between_two_renewals = first.tenure.standing();
    let record = OwnerRecord::of(&BaseDir::CURRENT, temp.path());
    let trusted = LockReach { is_trusted: true, ..untrusted(1) };
    let _second = TenureGuard::take_token(record, trusted, &request()).unwrap();
    file.write_at(b"bad", 0).unwrap();
    assert_eq!(fs::read(&segment).unwrap(), b"old");
}

#[test]
fn a_local_writer_that_cannot_rename_the_stop_mark_is_not_replaced() {
    let temp = directory_with_closed_log();
    let (_wal, tenure) = open_log(temp.path());

    // A folder of the new name makes the rename fail, as a full disk does.
    let names = OsFs.list(temp.path()).unwrap();
    let withdrawn = names.iter().find_map(|name| crate::stop_mark::withdrawn(name)).unwrap();
    fs::create_dir(temp.path().join(withdrawn)).unwrap();

    tenure.announce().unwrap();
    assert_unclosed(take(temp.path(), 1));
    tenure.confirm().unwrap();
}
