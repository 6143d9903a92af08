//! Writers that do not see each other's locks, on a real directory.

use std::fs;

use super::*;
use crate::fs::{DirectoryLockMode, File};
use crate::os::PinnedDirFs;

const SEGMENT: &str = "seg-0000000000000001.wal";

fn request() -> LockRequest {
    LockRequest::new(DirectoryLockMode::Write, Some(Duration::ZERO))
}

fn take(dir: &Path, domain: u64) -> Result<TenureGuard, LockError> {
    TenureGuard::take_token(OwnerRecord::of(&BaseDir::CURRENT, dir), LockDomain::new(domain), &request())
}

fn directory_with_log() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    fs::write(temp.path().join(crate::node_file::NODE_FILE_NAME), "").unwrap();
    temp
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
        await_no_writer(&BaseDir::CURRENT, temp.path(), &request()).unwrap();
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
        let late = TenureGuard::awaiting_space(record, token, None, found).unwrap();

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
    let late = TenureGuard::awaiting_space(record, token, None, Vec::new()).unwrap();

    late.tenure.notice_other_writer();
    assert_eq!(*late.tenure.standing(), Standing::AwaitsSpace(token));
    fs::write(temp.path().join(SEGMENT), "new").unwrap();
    late.tenure.notice_other_writer();
    assert_eq!(*late.tenure.standing(), Standing::Lost);
}

#[test]
fn a_writer_without_a_token_keeps_a_newcomer_out_by_answering_its_challenge() {
    let temp = directory_with_log();
    let dir = temp.path();
    let first = TenureGuard::begin(&BaseDir::CURRENT, dir, true, &request()).unwrap();

    std::thread::scope(|scope| {
        let second = scope.spawn(|| take(dir, 2));
        while !second.is_finished() {
            first.tenure.confirm().unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        assert!(matches!(second.join().unwrap(), Err(LockError::Held { .. })));
    });
    first.tenure.check_write().unwrap();
    assert!(!is_recorded(&BaseDir::CURRENT, dir));
}

#[test]
fn a_writer_that_answers_keeps_any_number_of_newcomers_out() {
    let temp = directory_with_log();
    let dir = temp.path();
    let first = TenureGuard::begin(&BaseDir::CURRENT, dir, true, &request()).unwrap();

    // Each newcomer has seen an empty record, into which the others' challenges come and go.
    let is_taken_by = |holder| {
        let record = OwnerRecord::of(&BaseDir::CURRENT, dir);
        let token = Token { holder, domain: None, renewals: Some(0) };
        (0..200).any(|_| record.try_take(&[], &token).unwrap())
    };
    std::thread::scope(|scope| {
        let newcomers = [1, 2, 3, 4].map(|holder| scope.spawn(move || is_taken_by(holder)));
        while !newcomers.iter().all(|newcomer| newcomer.is_finished()) {
            first.tenure.confirm().unwrap();
        }
        assert_eq!(newcomers.map(|newcomer| newcomer.join().unwrap()), [false; 4]);
    });
    first.tenure.check_write().unwrap();
}

#[test]
fn a_process_that_found_no_space_for_a_challenge_leaves_one_before_it_writes() {
    let temp = directory_with_log();
    let dir = temp.path();
    let first = TenureGuard::begin(&BaseDir::CURRENT, dir, true, &request()).unwrap();
    let token = Token { holder: 1, domain: None, renewals: Some(0) };
    let record = OwnerRecord::of(&BaseDir::CURRENT, dir);
    let late = TenureGuard::awaiting_space(record, token, None, Vec::new()).unwrap();

    for _before_and_after_the_challenge in 0..2 {
        assert_eq!(late.tenure.check_write().unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
    first.tenure.check_write().unwrap();
    assert_eq!(late.tenure.check_write().unwrap_err().kind(), io::ErrorKind::ResourceBusy);
}

#[test]
fn a_local_writer_answers_the_challenge_to_its_predecessor() {
    let temp = directory_with_log();
    OwnerRecord::of(&BaseDir::CURRENT, temp.path()).challenge().unwrap();
    let _next = TenureGuard::begin(&BaseDir::CURRENT, temp.path(), true, &request()).unwrap();
    assert!(!is_recorded(&BaseDir::CURRENT, temp.path()));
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

#[test]
fn a_running_writer_of_the_same_domain_loses_its_files_where_the_locks_only_pretend() {
    let temp = tempfile::tempdir().unwrap();
    let segment = temp.path().join(SEGMENT);
    fs::write(&segment, "old").unwrap();
    let first = take(temp.path(), 1).unwrap();
    let file = OsFs.open(&segment, true).unwrap();

    let _between_two_renewals = first.tenure.standing();
    let _second = take(temp.path(), 1).unwrap();
    file.write_at(b"bad", 0).unwrap();
    assert_eq!(fs::read(&segment).unwrap(), b"old");
}
