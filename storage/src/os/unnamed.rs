//! A file system that can only create files without a name, so that not even a killed process leaves a copy of the map behind.

use std::io;
use std::path::Path;

use super::{OsFile, OsFs, unnamed_file};
use crate::fs::{Fs, LockError};

/// Its files are gone once they are closed.
#[derive(Clone, Copy, Debug)]
pub struct UnnamedFileFs;

fn unsupported<T>() -> io::Result<T> {
    Err(io::ErrorKind::Unsupported.into())
}

impl Fs for UnnamedFileFs {
    type File = OsFile;
    type Temp = OsFile;
    type Lock = ();

    fn temp(&self, dir: &Path) -> io::Result<OsFile> {
        unnamed_file(dir)
    }

    fn persist(&self, temp: OsFile, _: &Path) -> io::Result<OsFile> {
        Ok(temp)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        OsFs.available_space(dir)
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        OsFs.entropy()
    }

    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn list(&self, _: &Path) -> io::Result<Vec<String>> {
        unsupported()
    }

    fn open(&self, _: &Path, _: bool) -> io::Result<OsFile> {
        unsupported()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn lock(&self, _: &Path) -> Result<(), LockError> {
        unsupported().map_err(LockError::Io)
    }
}
