//! Finds the user and the process at the other end of a Unix socket.
//!
//! A process that joins a shared map checks who listens on the map's socket before it sends an open file there. Tokio
//! offers this information only for sockets of its own I/O driver, which the library avoids.

#![allow(unsafe_code)] // the standard library has no stable call for it; the argument stands beside each call

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

/// Returns the effective user id that the peer had when it called `listen` or `connect`.
///
/// # Errors
/// The socket is not connected.
#[cfg(any(target_os = "linux", target_os = "android"))]
pub fn peer_user(socket: &UnixStream) -> io::Result<u32> {
    Ok(credentials(socket)?.uid)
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
