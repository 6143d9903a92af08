//! The Unix socket in a shared data directory.
//!
//! When several processes share a map, its *host* listens on this socket, and the other processes, its *guests*,
//! connect to it. This module creates the sockets and passes descriptors over them. The protocol is in
//! `src/wire/sharing.rs` of the package `raftmap`.
//!
//! A socket's address is a path of only about 100 bytes, while the directory's path may have any length and may have
//! been renamed since it was opened. The address is therefore derived from the directory's descriptor. If it is still
//! too long, it goes through a temporary symbolic link in `/tmp`.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use raftmap_process::{ParentOnly, peer_user, without_forks};
use rustix::fs::{AtFlags, FileType, Mode, chmodat, fstat, statat};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketType,
};

use super::base::{self, BaseDir};
use super::file_lock::{LockMode, is_blocked};
use super::mounts;
use super::occupant::is_host_file_locked;
use super::shared::SharedDir;
use crate::node_file::NODE_FILE_NAME;

/// The socket's name in the directory.
pub const SOCKET: &str = "SOCKET";
/// The only message of a process that waits to open the directory without sharing it. A `raftmap` command that hosts
/// the map just for its own work then gives way. Any other host ignores the message.
pub const KNOCK: &[u8] = b"RAFTWANT";
/// The longest path that fits into a socket's address on every supported system.
const SOCKET_PATH_BYTES_MAX: usize = 103;
/// How many connections may queue while the host recovers and accepts none. The system may allow fewer.
const BACKLOG: i32 = 4_096;
/// The flag that suppresses `SIGPIPE`. By default that signal kills a program that writes to a closed connection.
const NO_SIGNAL: SendFlags = SendFlags::from_bits_retain(libc::MSG_NOSIGNAL as u32);

impl SharedDir {
    /// Creates a non-blocking listener, replacing the socket of an earlier host. The caller must hold the directory's
    /// lock.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`] if another kind of file has the socket's name. Another error if the file system
    /// does not support sockets.
    pub fn listen(&self) -> io::Result<ParentOnly<UnixListener>> {
        self.remove_socket();

        let socket = ParentOnly::open(new_socket)?;
        let base = self.0.base()?;
        check_old_socket_is_gone(base)?;

        // Restrict the socket to its owner. This leaves no gap, because no process can connect before `listen`. Linux
        // gives the file the mode of the descriptor, and other systems only change it by the path.
        let mode = Mode::RUSR | Mode::WUSR;
        let has_mode = rustix::fs::fchmod(&socket, mode).is_ok();
        let bound = with_socket_address(base, self.0.path(), |address| rustix::net::bind(&socket, address));
        if bound.is_err() && has_failed_socket(base) {
            self.remove_socket();
            return Err(Errno::NOTSUP.into());
        }
        bound?;

        let set_mode_by_path = || chmodat(base.fd(), SOCKET, mode, AtFlags::empty());
        if !has_mode {
            set_mode_by_path().inspect_err(|_| self.remove_socket())?;
        } else if !base.is_foreign_to_root() {
            // This overrides the umask. A folder that a Mac shares with a container refuses it. Root must not do it in
            // another user's directory, where the path may have become a symbolic link.
            let _restricted_already = set_mode_by_path();
        }
        base.give_to_represented_user(Path::new(SOCKET));
        rustix::net::listen(&socket, BACKLOG)?;
        socket.convert(|socket| Ok(socket.into()))
    }

    /// Creates a non-blocking listener that takes no disk space. Every user can connect to it. The caller must hold the
    /// directory's lock.
    ///
    /// # Errors
    /// The system has no abstract sockets, or the address is taken.
    pub fn listen_without_file(&self) -> io::Result<ParentOnly<UnixListener>> {
        let socket = ParentOnly::open(new_socket)?;
        rustix::net::bind(&socket, &abstract_address(self.0.base()?)?)?;
        rustix::net::listen(&socket, BACKLOG)?;
        socket.convert(|socket| Ok(socket.into()))
    }

    /// Unlinks the socket, or what a failed attempt to make one has left. Leaves any other file of that name. The caller
    /// must hold the directory's lock.
    pub fn remove_socket(&self) {
        let Ok(base) = self.0.base() else { return };
        let found = statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW);
        let is_socket = found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Socket);
        if is_socket || has_failed_socket(base) {
            let _left_to_the_next_host = base.remove(Path::new(SOCKET));
        }
    }

    /// Returns whether any process listens on the socket, even one that is not a host.
    pub fn has_listener(&self) -> bool {
        self.0.base().and_then(|base| connect_to(base, self.0.path())).is_ok()
    }

    /// Connects to the host, and returns a non-blocking stream.
    ///
    /// # Errors
    /// No host of this directory listens, its backlog is full, or this process may not connect.
    pub fn connect(&self) -> io::Result<ParentOnly<UnixStream>> {
        let base = self.0.base()?;
        let stream = connect_to(base, self.0.path())?;

        // A copy of a directory that is made of hard links shares the original's socket. A guest that connected through
        // the copy would later take over from the copy's stale files. So check that somebody holds this directory
        // exclusively.
        let is_held_exclusively = is_blocked(base, Path::new("."), LockMode::Shared);
        if !is_held_exclusively {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(stream)
    }
}

/// Returns whether the socket's name is that of an empty regular file on a FUSE or network file system. Some of these,
/// such as exfat-fuse, make such a file when they are asked for a socket, and `bind` then fails.
fn has_failed_socket(base: &BaseDir) -> bool {
    let Ok(found) = statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW) else { return false };
    let is_empty_file = FileType::from_raw_mode(found.st_mode) == FileType::RegularFile && found.st_size == 0;
    is_empty_file && mounts::may_be_mounted_twice(base.fd())
}

/// Fails with `ENOTSUP` if the file system keeps the socket of a dead host, as the shared folders of a virtual machine may.
/// A host may then go on without the file.
fn check_old_socket_is_gone(base: &BaseDir) -> io::Result<()> {
    let is_left = match statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(found) => FileType::from_raw_mode(found.st_mode) == FileType::Socket,
        Err(error) => error == Errno::NOTSUP,
    };
    if is_left { Err(Errno::NOTSUP.into()) } else { Ok(()) }
}

/// Sends [`KNOCK`] to the directory's host, if it has one. `dir` is the directory's path relative to `base`, and
/// `named` is the path by which it was opened.
pub(super) fn knock(base: &BaseDir, named: &Path, dir: &Path) {
    // Without a host, a socket of that name may belong to another program.
    if is_host_file_locked(base, dir) {
        let _sent_again_later = send_knock(base, named, dir);
    }
}

/// Connects to the directory's socket, sends [`KNOCK`], and disconnects. Returns the number of bytes sent.
fn send_knock(base: &BaseDir, named: &Path, dir: &Path) -> io::Result<usize> {
    let directory = BaseDir::from(base.open_dir(dir)?);
    let stream = connect_to(&directory, named)?;
    send(stream.as_fd(), KNOCK)
}

/// Connects to the socket in `directory`, which was opened by the path `named`.
fn connect_to(directory: &BaseDir, named: &Path) -> io::Result<ParentOnly<UnixStream>> {
    let socket = ParentOnly::open(new_socket)?;
    match with_socket_address(directory, named, |address| rustix::net::connect(&socket, address)) {
        Ok(()) => socket.convert(|socket| Ok(socket.into())),
        Err(error) => connect_without_file(directory, socket).ok_or(error),
    }
}

/// Connects `socket` to a host that could not make the socket's file, if there is one.
fn connect_without_file(directory: &BaseDir, socket: ParentOnly<OwnedFd>) -> Option<ParentOnly<UnixStream>> {
    rustix::net::connect(&socket, &abstract_address(directory).ok()?).ok()?;
    let stream = socket.convert(|socket| Ok(UnixStream::from(socket))).ok()?;

    // Any user could have taken the address, but only the owner of the files, or root, can be the host.
    let owner = statat(directory.fd(), NODE_FILE_NAME, AtFlags::SYMLINK_NOFOLLOW).ok()?.st_uid;
    [owner, 0].contains(&peer_user(&stream).ok()?).then_some(stream)
}

/// Returns the address, in Linux's abstract namespace, of the host of `directory`.
#[cfg(target_os = "linux")]
fn abstract_address(directory: &BaseDir) -> io::Result<SocketAddrUnix> {
    let found = fstat(directory.fd())?;
    let name = format!("raftmap-1-{:x}-{:x}", found.st_dev, found.st_ino);
    Ok(SocketAddrUnix::new_abstract_name(name.as_bytes())?)
}

#[cfg(not(target_os = "linux"))]
fn abstract_address(_directory: &BaseDir) -> io::Result<SocketAddrUnix> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Runs `call` with an address of the socket in `directory`, which was opened by the path `named`. The address may be
/// valid only during the call.
fn with_socket_address(
    directory: &BaseDir,
    named: &Path,
    call: impl FnOnce(&SocketAddrUnix) -> rustix::io::Result<()>,
) -> io::Result<()> {
    let dir = current_path(directory, named)?;
    let path = dir.join(SOCKET);
    if path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
        return Ok(call(&SocketAddrUnix::new(path)?)?);
    }

    // The path is too long for an address, so reach the directory through a link.
    let link = ShortLink::to(&dir)?;
    Ok(call(&SocketAddrUnix::new(link.path().join(SOCKET))?)?)
}

/// Returns a path that currently leads to `directory`: the path that the system reports for the descriptor, or else
/// `named`, by which the directory was opened.
fn current_path(directory: &BaseDir, named: &Path) -> io::Result<PathBuf> {
    let opened = fstat(directory.fd())?;
    #[allow(clippy::unnecessary_cast, reason = "these types differ between systems")]
    let is_same_directory =
        |found: std::fs::Metadata| found.dev() == opened.st_dev as u64 && found.ino() == opened.st_ino as u64;

    for path in [path_of_descriptor(directory), named.to_path_buf()] {
        if path.metadata().is_ok_and(is_same_directory) {
            return Ok(path);
        }
    }
    Err(io::Error::other("the directory was moved, and this system cannot tell where to"))
}

/// Returns the path that the system reports for `base`, or an empty path if it reports none.
#[cfg(target_os = "macos")]
fn path_of_descriptor(base: &BaseDir) -> PathBuf {
    use std::os::unix::ffi::OsStringExt;
    let path = rustix::fs::getpath(base.fd()).unwrap_or_default();
    std::ffi::OsString::from_vec(path.into_bytes()).into()
}

/// Returns the path of `base` in `/proc`, which exists only if `/proc` is mounted.
#[cfg(not(target_os = "macos"))]
fn path_of_descriptor(base: &BaseDir) -> PathBuf {
    use std::os::fd::AsRawFd;
    format!("/proc/self/fd/{}", base.fd().as_raw_fd()).into()
}

/// Creates a non-blocking stream socket that is closed on `exec`.
#[cfg(not(target_os = "macos"))]
fn new_socket() -> io::Result<OwnedFd> {
    let flags = rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

/// Creates a non-blocking stream socket that is closed on `exec`. On macOS each option needs its own call.
#[cfg(target_os = "macos")]
fn new_socket() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    rustix::net::sockopt::set_socket_nosigpipe(&socket, true)?;
    Ok(socket)
}

/// A symbolic link with a short path, in a new folder in `/tmp` that only this user can enter. Dropping the value
/// removes both.
struct ShortLink {
    folder: PathBuf,
}

impl ShortLink {
    /// Creates a link to the directory `target`.
    fn to(target: &Path) -> io::Result<Self> {
        let folder = base::unused_temp_path(Path::new("/tmp"))?;
        std::fs::DirBuilder::new().mode(0o700).create(&folder)?;

        // Construct the value first, so that its drop removes the folder if linking fails.
        let link = Self { folder };
        std::os::unix::fs::symlink(std::path::absolute(target)?, link.path())?;
        Ok(link)
    }

    /// Returns the path of the link.
    fn path(&self) -> PathBuf {
        self.folder.join("dir")
    }
}

impl Drop for ShortLink {
    fn drop(&mut self) {
        let _left_behind = std::fs::remove_file(self.path());
        let _left_behind = std::fs::remove_dir(&self.folder);
    }
}

/// Sends as many of `bytes` as fit into the socket's buffer, and returns their number.
///
/// # Errors
/// Nothing fits, or the connection has ended.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
    Ok(rustix::net::send(socket, bytes, NO_SIGNAL)?)
}

/// Sends the first message of a connection together with the descriptor `file`. The message must be short enough to be
/// sent in one call.
///
/// # Errors
/// The connection has ended.
pub fn send_with_file(socket: BorrowedFd<'_>, bytes: &[u8], file: BorrowedFd<'_>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let files = [file];
    control.push(SendAncillaryMessage::ScmRights(&files));

    let sent = rustix::net::sendmsg(socket, &[IoSlice::new(bytes)], &mut control, NO_SIGNAL)?;
    if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
}

/// Receives the message of [`send_with_file`] into `buffer`. Returns the message's length and its descriptor, which is
/// `None` if none was sent or this process is out of descriptors.
///
/// # Errors
/// Nothing has arrived, or the connection has failed.
pub fn receive_with_file(
    socket: BorrowedFd<'_>,
    buffer: &mut [u8],
) -> io::Result<(usize, Option<ParentOnly<OwnedFd>>)> {
    #[cfg(not(target_os = "macos"))]
    let flags = RecvFlags::CMSG_CLOEXEC;
    #[cfg(target_os = "macos")]
    let flags = RecvFlags::empty();

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);

    // Receiving opens the descriptor. No fork may happen until it is registered to be closed in children.
    without_forks(|| {
        let received = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(buffer)], &mut control, flags)?;
        let file = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        Ok((received.bytes, file.map(ParentOnly::adopt)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_link_reaches_a_socket_with_a_long_path_and_leaves_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let long = temp.path().join("d".repeat(200));
        std::fs::create_dir(&long).unwrap();
        let _listener = SharedDir::new(&long).listen().unwrap();
        let link = ShortLink::to(&long).unwrap();
        UnixStream::connect(link.path().join(SOCKET)).unwrap();
        let folder = link.folder.clone();
        drop(link);
        assert!(!folder.exists());
        assert_eq!(long.join(SOCKET).metadata().unwrap().mode() & 0o777, 0o600);
    }
}
