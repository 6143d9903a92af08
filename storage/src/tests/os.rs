//! Errors and special cases of the operating system's file system.

use std::error::Error as _;
use std::io;

use super::*;
use crate::fs::{DirectoryLockMode, File, LockError};
use crate::os::OsFs;

#[test]
fn create_dir_all_creates_parents_and_accepts_an_existing_directory() {
    let temp = tempfile::tempdir().unwrap();
    let deep = temp.path().join("a/b/c");
    for _ in 0..2 {
        OsFs.create_dir_all(&deep).unwrap();
        assert!(deep.is_dir());
    }
    // A relative name is in the current directory, which is this package's.
    OsFs.create_dir_all(Path::new("src")).unwrap();
}

/// Every data file begins as a temporary file, and the map's contents are private to its owner.
#[cfg(unix)]
#[test]
fn data_files_are_readable_only_by_their_owner() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let temp = OsFs.temp(dir.path()).unwrap();
    let path = dir.path().join("data");
    OsFs.persist(temp, &path).unwrap();
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "{mode:o}");
}

#[test]
fn creating_a_directory_below_a_file_fails() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::write(temp.path().join("file"), "").unwrap();
    let error = OsFs.create_dir_all(&temp.path().join("file/below")).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
}

/// The new name could not be made durable. /proc cannot sync its directories.
#[cfg(target_os = "linux")]
#[test]
fn creating_a_directory_fails_if_its_parent_cannot_be_synced() {
    let error = OsFs.create_dir_all(Path::new("/proc/self")).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
}

/// As on ramfs, and on tmpfs without a limit: zero blocks do not mean a full disk.
#[cfg(target_os = "linux")]
#[test]
fn a_file_system_without_block_counts_reports_unlimited_space() {
    assert_eq!(OsFs.available_space(Path::new("/proc")).unwrap(), u64::MAX);
}

/// A write beyond the limit, of a service's `LimitFSIZE` or a shell's, raises a signal that kills the application.
#[cfg(unix)]
#[test]
fn a_write_beyond_the_file_size_limit_is_an_error_instead_of_a_signal() {
    const INSIDE: &str = "RAFTMAP_TEST_FILES_ARE_LIMITED";
    let name = "tests::os::a_write_beyond_the_file_size_limit_is_an_error_instead_of_a_signal";
    if std::env::var_os(INSIDE).is_none() {
        // 64 blocks of 512 or 1024 bytes, as the shell counts.
        let limited = std::process::Command::new("sh")
            .args(["-c", "ulimit -f 64 && exec \"$0\" --exact \"$1\""])
            .arg(std::env::current_exe().unwrap())
            .arg(name)
            .env(INSIDE, "1")
            // Under .ci/coverage, the profile that is written at exit would exceed the limit.
            .env("LLVM_PROFILE_FILE", "/dev/null")
            .output()
            .unwrap();
        assert!(limited.status.success(), "{limited:?}");
        assert!(String::from_utf8_lossy(&limited.stdout).contains("1 passed"), "{limited:?}");
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let large = WalOptions { segment_bytes: 1 << 20, ..options() };
    let refused = Log::open(&OsFs, temp.path(), large).err().unwrap().source().unwrap().to_string();
    assert!(refused.contains("ulimit -f"), "{refused}");
    // A write within the limit succeeds, and a snapshot beyond it fails as on a full disk.
    let mut log = Log::open(&OsFs, temp.path(), options()).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    let header = snapshot::SnapshotFileHeader {
        position: Position::new(1, 1),
        cluster: CLUSTER,
        membership: StaticMembership { voters: [NodeId(1)].into() },
    };
    let mut writer = snapshot::SnapshotFileWriter::create(OsFs, temp.path(), header).unwrap();
    let error = writer.write(&[7; 1 << 20]).unwrap_err();
    assert!(matches!(error, snapshot::SnapshotError::NoSpace { .. }) && !error.is_final(), "{error}");
}

/// Such as `lost+found` in the root of a mounted file system, which must be neither opened nor measured.
#[test]
fn directories_and_sockets_are_not_listed_as_files() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::create_dir(temp.path().join("lost+found")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(temp.path().join("socket")).unwrap();
    std::fs::write(temp.path().join("file"), "").unwrap();
    assert_eq!(OsFs.list(temp.path()).unwrap(), ["file"]);
    let quota = crate::quota::QuotaFs::new(OsFs, 100);
    assert_eq!(quota.available_space(temp.path()).unwrap(), 100);
}

/// The process id in the lock file is only informational, so the lock works without room for it.
#[cfg(target_os = "linux")]
#[test]
fn a_full_disk_does_not_keep_a_directory_from_being_locked() {
    let temp = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("/dev/full", temp.path().join("LOCK")).unwrap();
    OsFs.claim(temp.path(), DirectoryLockMode::Write).unwrap();
}

/// An operator may delete a lock file that looks stale, while the directory is still being written.
#[test]
fn a_directory_stays_locked_after_its_lock_file_is_deleted() {
    let temp = tempfile::tempdir().unwrap();
    let held = OsFs.claim(temp.path(), DirectoryLockMode::Write).unwrap();
    std::fs::remove_file(temp.path().join("LOCK")).unwrap();
    for claim in [DirectoryLockMode::Write, DirectoryLockMode::Look] {
        assert!(
            matches!(OsFs.claim(temp.path(), claim), Err(LockError::Held { pid }) if pid == Some(std::process::id())),
            "{claim:?}"
        );
    }
    assert!(!temp.path().join("LOCK").exists(), "no new lock file is created");
    drop(held);
    OsFs.claim(temp.path(), DirectoryLockMode::Write).unwrap();
}

/// As on a read-only mount: an inspection writes nothing.
#[test]
fn a_read_only_claim_neither_creates_nor_changes_the_lock_file() {
    let temp = tempfile::tempdir().unwrap();
    drop(OsFs.claim(temp.path(), DirectoryLockMode::Look).unwrap());
    assert!(!temp.path().join("LOCK").exists());
    std::fs::write(temp.path().join("LOCK"), "17\n").unwrap();
    drop(OsFs.claim(temp.path(), DirectoryLockMode::Look).unwrap());
    assert_eq!(crate::os::lock_holder(temp.path()), Some(17));
}

#[test]
fn an_unopenable_lock_file_is_an_io_error_and_not_a_held_lock() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::create_dir(temp.path().join("LOCK")).unwrap();
    assert!(matches!(OsFs.claim(temp.path(), DirectoryLockMode::Write), Err(LockError::Io(_))));
}

#[test]
fn an_empty_file_maps_to_an_empty_slice() {
    let temp = tempfile::tempdir().unwrap();
    assert!(OsFs.temp(temp.path()).unwrap().map().unwrap().is_empty());
}

/// An inspection must not proceed without a lock that an older release may hold.
#[test]
fn a_read_only_claim_fails_on_an_unreadable_lock_file() {
    let temp = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink("LOCK", temp.path().join("LOCK")).unwrap();
    let Err(LockError::Io(error)) = OsFs.claim(temp.path(), DirectoryLockMode::Look) else {
        panic!("no I/O error")
    };
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::LOOP.raw_os_error()));
}

#[test]
fn a_directory_is_removed_only_if_it_is_empty() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, foreign) = (temp.path().join("damaged"), temp.path().join("damaged/notes"));
    std::fs::create_dir_all(&foreign).unwrap();
    OsFs.remove_dir(&dir).unwrap();
    assert!(foreign.is_dir());
    std::fs::remove_dir(&foreign).unwrap();
    OsFs.remove_dir(&dir).unwrap();
    assert_eq!(OsFs.remove_dir(&dir).unwrap_err().kind(), io::ErrorKind::NotFound);
}

/// Quarantined files count, so the free space is unknown without their list.
#[test]
fn the_free_space_under_a_quota_is_an_error_if_the_quarantine_cannot_be_listed() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::write(temp.path().join(crate::DAMAGED), "").unwrap();
    let error = crate::quota::QuotaFs::new(OsFs, 100).available_space(temp.path()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotADirectory);
}

/// A copy of the map for another member would otherwise be measured as the file of another program.
#[test]
fn a_mapped_temporary_file_keeps_its_name_until_the_map_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let temp = OsFs.temp(dir.path()).unwrap();
    temp.write_at(b"x", 0).unwrap();
    let map = temp.mapped().unwrap();
    assert_eq!((OsFs.list(dir.path()).unwrap().len(), &map.read(0, map.len()).unwrap()[..]), (1, &b"x"[..]));
    drop(map);
    assert!(OsFs.list(dir.path()).unwrap().is_empty());
}
