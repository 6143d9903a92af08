//! Finds the user and the process at the other end of a Unix socket.
//!
//! A process that joins a shared map checks who listens on the map's socket before it sends an open file there. Tokio
//! offers this information only for sockets of its own I/O driver, which the library avoids.

#![allow(unsafe_code)] // the standard library has no stable call for it; the argument stands beside each call

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use crate::read_proc_file;

/// The id of `nobody`, unless the system is configured otherwise.
const DEFAULT_OVERFLOW_USER: u32 = 65_534;

/// Returns the effective user id that the peer had when it called `listen` or `connect`.
///
/// # Errors
/// The socket is not connected, or the peer's id [may be any stranger's](check_names_one_user).
#[cfg(any(target_os = "linux", target_os = "android"))]
pub fn peer_user(socket: &UnixStream) -> io::Result<u32> {
    use rustix::process::{Pid, test_kill_process};

    // The right to signal a process depends on its true user, and so proves that it is no stranger.
    let peer = credentials(socket)?;
    check_names_one_user(peer.uid).or_else(|error| match Pid::from_raw(peer.pid).map(test_kill_process) {
        Some(Ok(())) => Ok(()),
        Some(Err(_)) | None => Err(error),
    })?;
    Ok(peer.uid)
}

/// Checks that the id `user` stands for one user. A user namespace shows every user that it does not map as `nobody`.
///
/// # Errors
/// `user` is that id, and this process is in such a namespace.
pub fn check_names_one_user(user: u32) -> io::Result<()> {
    let overflow = read_proc_file("/proc/sys/kernel/overflowuid").ok().and_then(|id| id.trim().parse().ok());
    if user != overflow.unwrap_or(DEFAULT_OVERFLOW_USER) {
        return Ok(());
    }

    // Each line of the map ends with the number of ids in its range. A kernel without user namespaces has no map.
    let Ok(map) = read_proc_file("/proc/self/uid_map") else { return Ok(()) };
    let mapped: u64 = map.lines().filter_map(|line| line.split(' ').next_back()?.parse::<u64>().ok()).sum();
    if mapped >= u64::from(u32::MAX) {
        return Ok(());
    }
    let why = format!("this user namespace shows all strangers as user {user}, so run as another user");
    Err(io::Error::new(io::ErrorKind::PermissionDenied, why))
}

#[cfg(any(target_os = "linux", target_os = "android"))]
fn credentials(socket: &UnixStream) -> io::Result<libc::ucred> {
    let mut peer = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
    let mut length = size_of_val(&peer) as libc::socklen_t;

    // SAFETY: the call writes at most `length` bytes to `peer`, for which any bytes are valid.
    let code = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &mut length,
        )
    };

    if code == 0 { Ok(peer) } else { Err(io::Error::last_os_error()) }
}

/// Returns the effective user id that the peer had when it called `listen` or `connect`.
///
/// # Errors
/// The socket is not connected.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub fn peer_user(socket: &UnixStream) -> io::Result<u32> {
    let mut user = u32::MAX;
    let mut group = u32::MAX;
    // SAFETY: the call writes only to the two numbers.
    let code = unsafe { libc::getpeereid(socket.as_raw_fd(), &mut user, &mut group) };
    if code == 0 { Ok(user) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_peer_within_one_process_is_its_user() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        assert_eq!(peer_user(&ours).unwrap(), rustix::process::geteuid().as_raw());
    }
}
