//! File systems for the negative controls: each is the operating system's, but skips one kind of sync that the log relies on.
//! Power cuts that detect no loss on such a file system prove nothing.

use std::io;
use std::path::Path;
use std::sync::Mutex;

use bytes::Bytes;
use raftmap::storage::fs::{File, Fs, LockError};
use raftmap::storage::os::{OsFile, OsFs, OsTemp};

/// The sync that is reported as done and skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum SkippedSync {
    /// No fdatasync of any file.
    LazyFsync,
    /// No sync of any directory.
    NoDirFsync,
    /// No fdatasync after writes that hold only terms and votes.
    NoVoteSync,
}

impl SkippedSync {
    pub(crate) const ALL: [Self; 3] = [Self::LazyFsync, Self::NoDirFsync, Self::NoVoteSync];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::LazyFsync => "lazy-fsync",
            Self::NoDirFsync => "no-dir-fsync",
            Self::NoVoteSync => "no-vote-sync",
        }
    }
}

/// The operating system's file system, with one kind of sync skipped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncSkippingFs(pub(crate) SkippedSync);

/// The kind of data written to a file since its last sync, real or skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnsyncedWrites {
    Nothing,
    VotesAlone,
    Anything,
}

#[derive(Debug)]
pub(crate) struct SyncSkippingFile<F> {
    inner: F,
    lie: SkippedSync,
    unsynced: Mutex<UnsyncedWrites>,
}

impl<F: File> SyncSkippingFile<F> {
    fn new(inner: F, lie: SkippedSync) -> Self {
        // An earlier process may have written anything.
        Self { inner, lie, unsynced: Mutex::new(UnsyncedWrites::Anything) }
    }

    fn record_write(&self, buf: &[u8]) {
        let mut unsynced = self.unsynced.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        *unsynced = match *unsynced {
            UnsyncedWrites::Nothing | UnsyncedWrites::VotesAlone if has_only_hard_state_frames(buf) => {
                UnsyncedWrites::VotesAlone
            }
            UnsyncedWrites::Nothing | UnsyncedWrites::VotesAlone | UnsyncedWrites::Anything => {
                UnsyncedWrites::Anything
            }
        };
    }
}

/// Two frame kinds and the size of a frame's header, as in storage/FORMAT.md.
const HARDSTATE: u8 = 2;
const SYNCED: u8 = 6;
const FRAME_HEADER: usize = 40;

/// Whether `buf` holds only HARDSTATE and SYNCED frames, with zeros to the end of their page.
fn has_only_hard_state_frames(mut buf: &[u8]) -> bool {
    while let Some(header) = buf.get(..FRAME_HEADER).filter(|header| header[0] != 0) {
        if header[0] != HARDSTATE && header[0] != SYNCED {
            return false;
        }
        let payload = u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
        buf = buf.get(FRAME_HEADER + payload.next_multiple_of(8)..).unwrap_or_default();
    }
    buf.iter().all(|byte| *byte == 0)
}

impl<F: File> File for SyncSkippingFile<F> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        let written = self.inner.write_at(buf, offset)?;
        self.record_write(buf);
        Ok(written)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut unsynced = self.unsynced.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        let was = std::mem::replace(&mut *unsynced, UnsyncedWrites::Nothing);
        match self.lie {
            SkippedSync::LazyFsync => Ok(()),
            SkippedSync::NoVoteSync if was == UnsyncedWrites::VotesAlone => Ok(()),
            SkippedSync::NoVoteSync | SkippedSync::NoDirFsync => self.inner.sync_data(),
        }
    }

    fn map(&self) -> io::Result<Bytes> {
        self.inner.map()
    }
}

impl Fs for SyncSkippingFs {
    type File = SyncSkippingFile<OsFile>;
    type Temp = SyncSkippingFile<OsTemp>;
    type Lock = <OsFs as Fs>::Lock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        match self.0 {
            SkippedSync::NoDirFsync => std::fs::create_dir_all(dir),
            SkippedSync::LazyFsync | SkippedSync::NoVoteSync => OsFs.create_dir_all(dir),
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsFs.list(dir)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        Ok(SyncSkippingFile::new(OsFs.open(path, writable)?, self.0))
    }

    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        Ok(SyncSkippingFile::new(OsFs.temp(dir)?, self.0))
    }

    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(SyncSkippingFile::new(OsFs.persist(temp.inner, to)?, self.0))
    }

    fn retire(&self, path: &Path) -> io::Result<Self::Temp> {
        Ok(SyncSkippingFile::new(OsFs.retire(path)?, self.0))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsFs.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        match self.0 {
            SkippedSync::NoDirFsync => Ok(()),
            SkippedSync::LazyFsync | SkippedSync::NoVoteSync => OsFs.sync_dir(dir),
        }
    }

    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        OsFs.lock(path)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        OsFs.available_space(dir)
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }
}
