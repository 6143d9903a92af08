//! The Unix socket in a shared data directory. It is reached through the directory's descriptor, so its path may have any length,
//! and may have been renamed.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use raftmap_process::{ParentOnly, without_forks};
use rustix::fs::{AtFlags, FileType, Mode, chmodat, fstat, statat};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketType,
};

use super::base::{self, BaseDir};
use super::file_lock::{LockMode, is_blocked};
use super::occupant::is_host_file_locked;
use super::shared::SharedDir;

/// The socket's name in the directory.
pub const SOCKET: &str = "SOCKET";
/// The only message of a process that waits to open the directory unshared. A host ignores it, unless it only stands in for a program.
pub const KNOCK: &[u8] = b"RAFTWANT";
/// The longest path in a socket's address on every supported system.
const SOCKET_PATH_BYTES_MAX: usize = 103;
/// Connections that wait for a host that recovers. The system may allow fewer.
const BACKLOG: i32 = 4_096;
/// A write to a closed connection must not kill a program that has left `SIGPIPE` as it is.
const NO_SIGNAL: SendFlags = SendFlags::from_bits_retain(libc::MSG_NOSIGNAL as u32);

impl SharedDir {
    /// Listens, in place of the socket of an earlier host. The caller holds the directory's lock. No call of the listener blocks.
    ///
    /// # Errors
    /// [`io::ErrorKind::AddrInUse`]: something else than a socket has that name. Or the file system has no sockets.
    pub fn listen(&self) -> io::Result<ParentOnly<UnixListener>> {
        self.remove_socket();
        let socket = ParentOnly::open(new_socket)?;
        with_socket_address(self.0.base()?, self.0.path(), |address| rustix::net::bind(&socket, address))?;
        // Nobody can connect before `listen`.
        chmodat(self.0.base()?.fd(), SOCKET, Mode::RUSR | Mode::WUSR, AtFlags::empty())?;
        rustix::net::listen(&socket, BACKLOG)?;
        socket.convert(|socket| Ok(socket.into()))
    }

    /// Removes the socket's name, if it is a socket's. The caller holds the directory's lock.
    pub fn remove_socket(&self) {
        let Ok(base) = self.0.base() else { return };
        let found = statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW);
        if found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::Socket) {
            let _left_to_the_next_host = base.remove(Path::new(SOCKET));
        }
    }

    /// Whether any process listens on the socket, be it a host or not.
    pub fn has_listener(&self) -> bool {
        self.0.base().and_then(|base| connect_to(base, self.0.path())).is_ok()
    }

    /// Connects to the host. No call of the stream blocks.
    ///
    /// # Errors
    /// No host of this directory listens, its backlog is full, or this process may not connect.
    pub fn connect(&self) -> io::Result<ParentOnly<UnixStream>> {
        let base = self.0.base()?;
        let stream = connect_to(base, self.0.path())?;

        // A copy that is made of hard links has the original's socket. Its guest would later take over from the copy's old files.
        // A host names its directory in its welcome, but one of 0.5.0 does not.
        if !is_blocked(base, Path::new("."), LockMode::Shared) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(stream)
    }
}

/// Sends [`KNOCK`] to the host of `dir`, if it has one. The directory is `dir` below `base`, and was opened as `named`.
pub(super) fn knock(base: &BaseDir, named: &Path, dir: &Path) {
    let send_knock = || {
        let directory = BaseDir::from(base.open_dir(dir)?);
        send(connect_to(&directory, named)?.as_fd(), KNOCK)
    };
    // Without a host, a socket of that name may be another program's.
    if is_host_file_locked(base, dir) {
        let _sent_again_later = send_knock();
    }
}

fn connect_to(directory: &BaseDir, named: &Path) -> io::Result<ParentOnly<UnixStream>> {
    let socket = ParentOnly::open(new_socket)?;
    with_socket_address(directory, named, |address| rustix::net::connect(&socket, address))?;
    socket.convert(|socket| Ok(socket.into()))
}

/// Calls `call` with the address of the socket in `directory`, which was opened as `named`.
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

    let link = ShortLink::to(&dir)?;
    Ok(call(&SocketAddrUnix::new(link.path().join(SOCKET))?)?)
}

/// A path that leads to `directory` now.
fn current_path(directory: &BaseDir, named: &Path) -> io::Result<PathBuf> {
    let held = fstat(directory.fd())?;
    #[allow(clippy::unnecessary_cast, reason = "these types differ between systems")]
    let is_held =
        |found: std::fs::Metadata| found.dev() == held.st_dev as u64 && found.ino() == held.st_ino as u64;

    let mut paths = [path_of_descriptor(directory), named.into()].into_iter();
    let found = paths.find(|path| path.metadata().is_ok_and(is_held));
    found.ok_or_else(|| io::Error::other("the directory was moved, and this system cannot tell where to"))
}

#[cfg(target_os = "macos")]
fn path_of_descriptor(base: &BaseDir) -> PathBuf {
    use std::os::unix::ffi::OsStringExt;
    let path = rustix::fs::getpath(base.fd()).unwrap_or_default();
    std::ffi::OsString::from_vec(path.into_bytes()).into()
}

#[cfg(not(target_os = "macos"))]
fn path_of_descriptor(base: &BaseDir) -> PathBuf {
    use std::os::fd::AsRawFd;
    format!("/proc/self/fd/{}", base.fd().as_raw_fd()).into()
}

#[cfg(not(target_os = "macos"))]
fn new_socket() -> io::Result<OwnedFd> {
    let flags = rustix::net::SocketFlags::CLOEXEC | rustix::net::SocketFlags::NONBLOCK;
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?)
}

#[cfg(target_os = "macos")]
fn new_socket() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    rustix::net::sockopt::set_socket_nosigpipe(&socket, true)?;
    Ok(socket)
}

/// A symbolic link in a new folder that only this user can enter. Both go with this value.
struct ShortLink {
    folder: PathBuf,
}

impl ShortLink {
    fn to(target: &Path) -> io::Result<Self> {
        let folder = base::unused_temp_path(Path::new("/tmp"))?;
        std::fs::DirBuilder::new().mode(0o700).create(&folder)?;
        let link = Self { folder };
        std::os::unix::fs::symlink(std::path::absolute(target)?, link.path())?;
        Ok(link)
    }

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

/// Sends what fits the socket's buffer, and returns its length.
///
/// # Errors
/// Nothing fits, or the connection has ended.
pub fn send(socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
    Ok(rustix::net::send(socket, bytes, NO_SIGNAL)?)
}

/// Sends a connection's first, short message together with a descriptor.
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

/// Receives what [`send_with_file`] has sent. Returns its length, and the descriptor unless this process had no room for it.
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
