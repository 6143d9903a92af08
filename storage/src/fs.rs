//! The file system abstraction.
//!
//! The log, its recovery and the snapshot files reach the disk only through the traits [`Fs`] and [`File`]. The same
//! code therefore runs on the operating system ([`crate::os`]) and, in crash tests, on a model disk that loses, keeps
//! and tears unsynced writes.
//!
//! A new file is published atomically, in four steps: write it as a temporary file ([`Fs::temp`]), sync it
//! ([`File::sync_data`]), rename it ([`Fs::persist`]), and sync the directory ([`Fs::sync_dir`]).
//!
//! The traits do not retry a failed call, and the caller must treat its effect as unknown.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::kind::PathKind;

/// A file's device and inode numbers, which distinguish it from another file that has taken its name.
#[doc(hidden)]
pub type Inode = (u64, u64);

/// What tells a file from a copy of it: its time of creation, and its place in a tree of snapshots. A rename, a remount
/// and a reboot change neither.
#[doc(hidden)]
pub type Birth = [u64; 2];

/// An open file with positioned reads and writes. Offsets are absolute; there is no cursor.
#[expect(clippy::len_without_is_empty, reason = "a file's length is asked for, never whether it has one")]
pub trait File: Send + Sync + 'static {
    /// Returns the file's size in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Reads up to `buf.len()` bytes at `offset`, and returns how many were read. Returns 0 at the end of the file.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes a prefix of `buf` at `offset`, and returns its length. The bytes are visible to readers at once, but
    /// durable only after a sync.
    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize>;

    /// Makes all earlier writes durable, as `fdatasync` does. After an error the state of those writes is unknown, even
    /// if a later call succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Asks the operating system to drop a range of synced bytes from its page cache, so that the next read goes to the
    /// disk. The request may be ignored.
    fn evict_from_page_cache(&self, _range: Range<u64>) {}

    /// Asks a copy-on-write file system to overwrite this empty file in place, so that its blocks really hold space.
    /// Returns whether that has changed anything.
    #[doc(hidden)]
    fn exempt_from_copy_on_write(&self) -> bool {
        false
    }

    /// Fills `buf` if the whole range is in the page cache, and returns whether it did. The call does not wait for
    /// missing bytes, but may ask the disk for them. **That request can block**, on a device whose queue is full or
    /// while the file system reads its own blocks.
    #[doc(hidden)]
    fn read_if_cached(&self, _buf: &mut [u8], _offset: u64) -> bool {
        false
    }

    /// Asks the operating system to begin reading a range in the background. Returns `false` if it cannot.
    #[doc(hidden)]
    fn announce_read(&self, _range: Range<u64>) -> bool {
        false
    }

    /// Returns the file's device and inode numbers, or `None` if this file system does not report them.
    #[doc(hidden)]
    fn inode(&self) -> Option<Inode> {
        None
    }

    /// Returns the file's birth, or `None` if this file system does not report it.
    #[doc(hidden)]
    fn birth(&self) -> Option<Birth> {
        None
    }

    /// Maps the whole file as one read-only slice, without copying. The file must not shrink or change while any part
    /// of the slice exists.
    fn map(&self) -> io::Result<Bytes>;

    /// Converts the file into a read-only view that is read range by range. Unlike [`File::map`], this consumes the
    /// open file, so that the view needs no additional descriptor.
    fn mapped(self) -> io::Result<Arc<dyn MappedFile>>
    where
        Self: Sized,
    {
        Ok(Arc::new(self.map()?))
    }
}

/// A read-only view of a file that is no longer written.
#[expect(clippy::len_without_is_empty, reason = "as for files")]
pub trait MappedFile: Send + Sync {
    /// Returns the file's size in bytes.
    fn len(&self) -> usize;

    /// Reads up to `length` bytes from `offset` on. An unreadable range causes an error, never a signal such as
    /// `SIGBUS`.
    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes>;

    /// Returns the file's device and inode numbers, or `None` if they are unknown.
    #[doc(hidden)]
    fn inode(&self) -> Option<Inode> {
        None
    }
}

/// A file that is entirely in memory.
impl MappedFile for Bytes {
    fn len(&self) -> usize {
        self.len()
    }

    fn read(&self, offset: usize, length: usize) -> io::Result<Bytes> {
        let end = offset.saturating_add(length).min(self.len());
        Ok(self.slice(offset.min(end)..end))
    }
}

/// Omits the content, which may be megabytes.
impl fmt::Debug for dyn MappedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mapped").field("len", &self.len()).finish_non_exhaustive()
    }
}

/// The name of the lock file. It holds the lock holder's process id, for information only.
pub const LOCK: &str = "LOCK";

/// The purpose for which a directory is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DirectoryLockMode {
    /// For writing. Waits several seconds for a holder that may be exiting.
    Write,
    /// For inspection while there is no writer. Changes nothing, so it works on a read-only mount.
    Look,
}

/// Why a directory could not be locked.
#[derive(Debug)]
pub enum LockError {
    /// The lock is already held, by this process or another.
    Held {
        /// The holder's process id, if it could be read.
        pid: Option<u32>,
    },
    /// The directory could not be opened, or its lock file could not be created or locked.
    Io(io::Error),
}

/// A file system, together with the source of randomness that the store needs.
pub trait Fs: Clone + Send + Sync + 'static {
    /// An open file under its final name.
    type File: File;
    /// A temporary file, named `tmp-…`, in the directory of its final name. Dropping the value removes the file, unless
    /// it was persisted. A killed process leaves the file behind.
    type Temp: File;
    /// A lock that is held until the value is dropped.
    type Lock: Send + 'static;

    /// Creates `dir` and its parents, and syncs each into its parent.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the sorted names of the files in `dir`. Names that are not UTF-8 are converted lossily, which is
    /// harmless because a data directory uses no such name.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Opens an existing file, for reading only unless `writable` is set.
    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File>;

    /// Creates an empty temporary file in `dir`, with mode 0600 and a name of the form `tmp-…`. Recovery deletes a
    /// leftover file only if it is named the way [`crate::os`] names them.
    fn temp(&self, dir: &Path) -> io::Result<Self::Temp>;

    /// Renames `temp` to `to`, replacing any existing file. The caller must sync the file before and the directory after.
    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File>;

    /// Renames a file to a new `tmp-…` name in its directory, and opens it for writing. This is the inverse of
    /// [`Fs::persist`]. The caller must sync the directory before it writes. If this method is not implemented, the log
    /// does not recycle its segments.
    fn retire(&self, _path: &Path) -> io::Result<Self::Temp> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Unlinks a file. Readers that have the file open or mapped can still read it.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Creates a hard link. The new name must not exist.
    fn link(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Removes an empty directory. An implementation that cannot do so may leave it.
    fn remove_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Syncs the directory: all renames, links and unlinks before this call become durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes the exclusive lock of `path`, waiting at most 250 ms, and writes the process id into it.
    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError>;

    /// Locks `dir` exclusively. Where the file system allows, the lock holds even if the files in `dir` are replaced.
    fn claim(&self, dir: &Path, _claim: DirectoryLockMode) -> Result<Self::Lock, LockError> {
        self.lock(&dir.join(LOCK))
    }

    /// Returns the handle by which the latest writer that has [claimed](Fs::claim) a directory checks that no other has
    /// taken over. Returns `None` if this file system has no such check.
    #[doc(hidden)]
    fn tenure(&self) -> Option<crate::os::Tenure> {
        None
    }

    /// Returns a file system that holds `dir` open and checks its [tenure](Fs::tenure), if one can replace this one.
    #[doc(hidden)]
    fn pinned_to(&self, _dir: &Path) -> Option<crate::os::PinnedDirFs> {
        None
    }

    /// Returns the reason why even synced data in `dir` may not survive a power cut, if a reason is known.
    fn fleeting(&self, _dir: &Path) -> Option<String> {
        None
    }

    /// Describes a quota that may limit `dir` although [`available_space`](Self::available_space) does not show it.
    fn hidden_quota(&self, _dir: &Path) -> Option<String> {
        None
    }

    /// Returns whether the file at `path` can also be reached by another name. A write to such a file could change a
    /// copy of its directory.
    #[doc(hidden)]
    fn has_other_name(&self, _path: &Path) -> bool {
        false
    }

    /// Returns whether the file at `path` lacks an [exemption](File::exempt_from_copy_on_write) that its file system
    /// offers.
    #[doc(hidden)]
    fn is_copied_on_write(&self, _path: &Path) -> bool {
        false
    }

    /// Returns what kind of file or directory `path` is, without changing anything. Returns `None` if nothing exists
    /// there, or if this file system cannot tell.
    fn path_kind(&self, _path: &Path) -> io::Result<Option<PathKind>> {
        Ok(None)
    }

    /// Returns the bytes that may still be written below `dir`, or `u64::MAX` if the file system reports no limit.
    fn available_space(&self, dir: &Path) -> io::Result<u64>;

    /// Returns the size in bytes of the disk under `dir`, or `u64::MAX` if the file system reports no limit.
    #[doc(hidden)]
    fn disk_size(&self, _dir: &Path) -> io::Result<u64> {
        Ok(u64::MAX)
    }

    /// Returns whether the disk under `dir` has no free inode, and so takes no new file whatever its free space.
    #[doc(hidden)]
    fn is_out_of_inodes(&self, _dir: &Path) -> bool {
        false
    }

    /// Returns the bytes of the disk under `dir` that hold no data: the free space, plus what the file system has
    /// allocated ahead for the files named in `growing`, and takes back when it runs short.
    #[doc(hidden)]
    fn unused_space(&self, dir: &Path, _growing: &[&str]) -> io::Result<u64> {
        self.available_space(dir)
    }

    /// Lets the free space catch up with the files that were written and deleted. This may take `patience` or longer.
    #[doc(hidden)]
    fn settle_space(&self, _dir: &Path, _patience: std::time::Duration) {}

    /// Returns 16 random bytes, for disk ids and checksum salts. A model disk derives them from its seed.
    fn entropy(&self) -> io::Result<[u8; 16]>;
}

/// Writes all of `buf` at `offset`, resuming after short and interrupted writes. A write that makes no progress fails
/// with `WriteZero`.
pub fn write_all_at(file: &impl File, mut buf: &[u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.write_at(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(n) => {
                buf = buf.get(n..).unwrap_or_default();
                offset += n as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Fills `buf` from `offset`, resuming after short and interrupted reads. Fails with `UnexpectedEof` if the file ends
/// first.
pub fn read_exact_at(file: &(impl File + ?Sized), mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
    while !buf.is_empty() {
        match file.read_at(buf, offset) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => {
                buf = &mut std::mem::take(&mut buf)[n..];
                offset += n as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A file that is interrupted at every other call, and otherwise transfers one byte.
    #[derive(Default)]
    struct InterruptingFile {
        calls: AtomicU32,
        bytes: Mutex<Vec<u8>>,
        full: bool,
    }

    impl InterruptingFile {
        fn interrupt_every_other_call(&self) -> io::Result<()> {
            if self.calls.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) {
                Err(io::ErrorKind::Interrupted.into())
            } else {
                Ok(())
            }
        }
    }

    impl File for InterruptingFile {
        fn len(&self) -> io::Result<u64> {
            Ok(self.bytes.lock().unwrap().len() as u64)
        }

        fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
            self.interrupt_every_other_call()?;
            let bytes = self.bytes.lock().unwrap();
            let Some(byte) = bytes.get(offset as usize) else { return Ok(0) };
            buf[0] = *byte;
            Ok(1)
        }

        fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
            self.interrupt_every_other_call()?;
            if self.full {
                return Ok(0);
            }
            assert_eq!(self.bytes.lock().unwrap().len() as u64, offset);
            self.bytes.lock().unwrap().push(buf[0]);
            Ok(1)
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn map(&self) -> io::Result<Bytes> {
            Ok(Bytes::from(self.bytes.lock().unwrap().clone()))
        }
    }

    #[test]
    fn interrupted_and_short_reads_and_writes_are_resumed() {
        let file = InterruptingFile::default();
        write_all_at(&file, b"whole", 0).unwrap();
        let mut read = [0; 5];
        read_exact_at(&file, &mut read, 0).unwrap();
        assert_eq!(&read, b"whole");
        assert_eq!(file.calls.into_inner(), 20);
    }

    #[test]
    fn a_read_or_write_of_zero_bytes_is_an_error() {
        let file = InterruptingFile { full: true, ..InterruptingFile::default() };
        assert_eq!(write_all_at(&file, b"x", 0).unwrap_err().kind(), io::ErrorKind::WriteZero);
        assert_eq!(read_exact_at(&file, &mut [0], 0).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
