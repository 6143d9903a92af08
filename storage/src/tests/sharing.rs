//! A directory that several processes share: who may host it, and how a guest reaches the host.

use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use tempfile::TempDir;

use super::*;
use crate::fs::{DirectoryLockMode, File, LOCK, LockError};
use crate::names::HOST_LOCK_FILE;
use crate::os::socket::{SOCKET, receive_with_file, send_with_file};
use crate::os::{Access, HostLock, Interruption, Occupant, OsFs, OsLock, PinnedDirFs, SharedDir};

fn shared_directory() -> (TempDir, SharedDir) {
    let temp = tempfile::tempdir().unwrap();
    std::fs::write(temp.path().join("NODE"), "node").unwrap();
    let dir = SharedDir::new(temp.path());
    (temp, dir)
}

fn host(dir: &SharedDir) -> Option<HostLock> {
    dir.try_host(dir.try_lock().unwrap()?, None).unwrap()
}

fn link(from: &TempDir, to: &TempDir, name: &str) {
    std::fs::hard_link(from.path().join(name), to.path().join(name)).unwrap();
}

fn claim_read_only(dir: &Path) -> Result<OsLock, LockError> {
    let fs = PinnedDirFs::new(dir).lock_timeout(Duration::ZERO).read_only_with_memory_overlay();
    fs.claim(dir, DirectoryLockMode::Write)
}

#[test]
fn an_interruption_fails_later_reads_and_keeps_recovery_from_removing_a_file() {
    let (temp, dir) = shared_directory();
    let (lock, interruption) = (Arc::new(host(&dir).unwrap()), Interruption::default());
    let (fs, path) = (dir.fs_under(&lock, interruption.clone()), temp.path().join("NODE"));
    let mapped = fs.open(&path, false).unwrap().mapped().unwrap();
    assert_eq!(mapped.read(0, 4).unwrap(), "node");

    interruption.interrupt();
    assert!(Interruption::has_caused(&mapped.read(0, 4).unwrap_err()));
    assert!(Interruption::has_caused(&fs.remove(&path).unwrap_err()));
    assert!(path.exists());
}

#[test]
fn a_missing_directory_has_no_occupant_and_asking_does_not_create_it() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("missing");
    let dir = SharedDir::new(&path);
    assert_eq!(dir.occupant(), Occupant::Nobody);
    assert!(!dir.may_have_clients() && !dir.may_have_unmarked_host_by_other_path() && !dir.has_listener());
    assert!(!path.exists());
}

#[test]
fn only_the_owner_of_the_files_may_host_and_only_with_write_access() {
    let (_temp, dir) = shared_directory();
    assert!(!dir.prove_access(Access::Read).unwrap().allows_hosting());
    let mut proof = dir.prove_access(Access::Write).unwrap();
    assert!(proof.allows_hosting());
    proof.owner ^= 1;
    assert!(!proof.allows_hosting());
}

#[test]
fn a_symbolic_link_in_place_of_the_node_file_proves_no_access() {
    let (temp, dir) = shared_directory();
    std::fs::rename(temp.path().join("NODE"), temp.path().join("other")).unwrap();
    std::os::unix::fs::symlink("other", temp.path().join("NODE")).unwrap();
    for access in [Access::Read, Access::Write] {
        assert!(dir.prove_access(access).is_err(), "{access:?}");
    }
}

#[test]
fn of_two_processes_that_have_locked_two_paths_to_the_same_files_only_one_hosts() {
    let ((temp, dir), (copy, other_path)) = (shared_directory(), shared_directory());
    drop(host(&dir));
    link(&temp, &copy, LOCK);
    link(&temp, &copy, HOST_LOCK_FILE);

    let slower = other_path.try_lock().unwrap().unwrap();
    let faster = host(&dir).unwrap();
    faster.presence.admit_others().unwrap();
    assert!(other_path.try_host(slower, None).unwrap().is_none());
}

#[test]
fn an_unshared_writer_keeps_out_a_host_that_comes_by_another_path() {
    let ((temp, _), (copy, other_path)) = (shared_directory(), shared_directory());
    let writer = OsFs.claim(temp.path(), DirectoryLockMode::Write).unwrap();
    link(&temp, &copy, LOCK);
    assert!(host(&other_path).is_none());
    drop(writer);
    assert!(host(&other_path).is_some());
}

#[test]
fn a_host_with_guests_keeps_out_a_reader_that_comes_by_another_path() {
    let ((temp, dir), (copy, _)) = (shared_directory(), shared_directory());
    let lock = host(&dir).unwrap();
    lock.presence.admit_others().unwrap();
    link(&temp, &copy, LOCK);
    link(&temp, &copy, HOST_LOCK_FILE);
    assert!(matches!(claim_read_only(copy.path()), Err(LockError::Held { .. })));
    drop(lock);
    assert!(claim_read_only(copy.path()).is_ok());
}

#[test]
fn a_host_replaces_the_socket_of_an_earlier_host_but_no_other_file() {
    let (temp, dir) = shared_directory();
    let _lock = host(&dir).unwrap();
    drop(dir.listen().unwrap());
    let _listener = dir.listen().unwrap();
    assert!(dir.has_listener());

    dir.remove_socket();
    let path = temp.path().join(SOCKET);
    std::fs::write(&path, "notes").unwrap();
    assert_eq!(dir.listen().unwrap_err().kind(), ErrorKind::AddrInUse);
    assert_eq!(std::fs::read(&path).unwrap(), b"notes");
}

#[test]
fn a_guest_connects_only_to_a_listener_whose_directory_is_locked() {
    let (_temp, dir) = shared_directory();
    let lock = host(&dir).unwrap();
    let _listener = dir.listen().unwrap();
    assert!(dir.connect().is_ok());
    drop(lock);
    assert!(dir.has_listener());
    assert_eq!(dir.connect().unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

#[test]
fn a_proof_that_is_sent_over_a_socket_arrives_with_its_message_and_its_access() {
    let (_temp, dir) = shared_directory();
    for access in [Access::Read, Access::Write] {
        let (guest, host) = UnixStream::pair().unwrap();
        send_with_file(guest.as_fd(), b"hello", dir.prove_access(access).unwrap().as_fd()).unwrap();
        let mut buffer = [0; 16];
        let (length, proof) = receive_with_file(host.as_fd(), &mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"hello");
        assert_eq!(dir.check_proof(proof.unwrap().as_fd()), Some(access));
    }
}

#[test]
fn a_first_message_that_fits_only_partly_into_the_socket_is_an_error() {
    let (guest, _host) = UnixStream::pair().unwrap();
    guest.set_nonblocking(true).unwrap();
    rustix::net::sockopt::set_socket_send_buffer_size(&guest, 4096).unwrap();
    let file = tempfile::tempfile().unwrap();
    assert!(send_with_file(guest.as_fd(), &vec![0; 1 << 20], file.as_fd()).is_err());
}
