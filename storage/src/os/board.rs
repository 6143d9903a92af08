//! The file of a *board*, and the two signs that its host still runs.
//!
//! The host of a shared map posts recent pairs on a board, and its guests read them without a request. The board is a
//! file in memory without a name, and exists only on Linux. A guest may believe what it has read only if afterwards:
//!
//! 1. **The board is still locked.** The lock is a POSIX lock. Linux drops those of a dying process before its `flock`s,
//!    so no other process can have opened the directory yet, not even to read a write that was never acknowledged.
//! 2. **The socket is still the host's.** Every host of any release replaces `SOCKET` before it recovers. This sign needs
//!    no order of locks, and together with the guest's hold on `LOCK` it shows that no other process has written.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, FlockOperation, Stat, fcntl_lock, fstat, statat};
use rustix::process::{FlockType, Resource, fcntl_getlk, getrlimit};

use super::base::BaseDir;
use super::socket::SOCKET;
use super::{ParentOnly, SharedDir, mounts};

/// A descriptor of a board. The host's lock ends when its process closes *any* such descriptor.
#[derive(Debug)]
pub struct BoardFile(ParentOnly<File>);

/// The socket that a shared directory had at one moment.
#[derive(Debug)]
pub struct PinnedSocket {
    dir: SharedDir,
    pinned: Stat,
    /// Keeps the inode in use. ext4 would otherwise give its number to the next socket.
    _file: ParentOnly<File>,
}

impl SharedDir {
    /// Creates a locked board of `bytes` zeros, which take no memory until they are written.
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] where a guest could not rely on the two signs, or where a limit on the size of
    /// files could end this process. Another error if a system call fails.
    pub fn create_board(&self, bytes: u64) -> io::Result<BoardFile> {
        let directory = self.0.base()?.open_dir(".".as_ref())?;
        if !mounts::is_plainly_local(&directory) || getrlimit(Resource::Fsize).current.is_some() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let file = ParentOnly::open(create_in_memory)?;
        file.set_len(bytes)?;
        let board = BoardFile(file);
        board.lock()?;
        Ok(board)
    }

    /// Pins the file that is named `SOCKET` now.
    ///
    /// # Errors
    /// There is no such file, or the process is out of descriptors.
    pub fn pin_socket(&self) -> io::Result<PinnedSocket> {
        let file = open_socket_file(self.0.base()?)?;
        Ok(PinnedSocket { dir: self.clone(), pinned: fstat(&file)?, _file: file })
    }
}

impl PinnedSocket {
    /// Returns whether `SOCKET` is still this socket.
    pub fn has_its_name(&self) -> bool {
        let Ok(base) = self.dir.0.base() else { return false };
        statat(base.fd(), SOCKET, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|found| found.st_dev == self.pinned.st_dev && found.st_ino == self.pinned.st_ino)
    }
}

impl BoardFile {
    /// Adopts the descriptor that a host has sent.
    ///
    /// # Errors
    /// This process is a fork of the one that received the descriptor.
    pub fn received(descriptor: ParentOnly<OwnedFd>) -> io::Result<Self> {
        descriptor.convert(|descriptor| Ok(descriptor.into())).map(Self)
    }

    /// Takes the host's lock.
    ///
    /// # Errors
    /// Another process has it.
    pub fn lock(&self) -> io::Result<()> {
        Ok(fcntl_lock(self, FlockOperation::NonBlockingLockExclusive)?)
    }

    /// Returns whether another process has the host's lock.
    pub fn is_locked(&self) -> bool {
        matches!(fcntl_getlk(self, &FlockType::ReadLock.into()), Ok(Some(_)))
    }

    /// Returns the board's size in bytes.
    ///
    /// # Errors
    /// The system call has failed.
    pub fn size(&self) -> io::Result<u64> {
        Ok(self.0.get()?.metadata()?.len())
    }

    /// Fills `buffer` from `offset`. A concurrent write may show in part.
    ///
    /// # Errors
    /// The board ends before the buffer does.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.get()?.read_exact_at(buffer, offset)
    }

    /// Writes `bytes` at `offset`.
    ///
    /// # Errors
    /// The system is out of memory.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.get()?.write_all_at(bytes, offset)
    }

    /// Sets `length` bytes at `offset` to zero, and frees their memory.
    ///
    /// # Errors
    /// The system call has failed.
    pub fn erase(&self, offset: u64, length: u64) -> io::Result<()> {
        punch_hole(self.0.get()?, offset, length)
    }
}

impl AsFd for BoardFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(target_os = "linux")]
fn create_in_memory() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("raftmap-board", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

#[cfg(target_os = "linux")]
fn open_socket_file(base: &BaseDir) -> io::Result<ParentOnly<File>> {
    use rustix::fs::{Mode, OFlags};
    base.open_with(SOCKET.as_ref(), OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())
}

#[cfg(target_os = "linux")]
fn punch_hole(file: &File, offset: u64, length: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_file: &File, _offset: u64, _length: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(target_os = "linux"))]
fn create_in_memory() -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(target_os = "linux"))]
fn open_socket_file(_base: &BaseDir) -> io::Result<ParentOnly<File>> {
    Err(io::ErrorKind::Unsupported.into())
}
