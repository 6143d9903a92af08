//! Syncs that flush the device's write cache.
//!
//! On macOS only `F_FULLFSYNC` does that, for files and directories alike. Where a file system refuses it, as some network and FUSE
//! file systems do, the sync fails: a plain `fsync` would acknowledge writes that a power cut can lose or reorder.

use std::fs::File;
use std::io::{self, ErrorKind};

use rustix::fs::{StatVfsMountFlags, fstatvfs};

#[cfg(not(target_vendor = "apple"))]
pub(super) fn sync_file_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

#[cfg(not(target_vendor = "apple"))]
pub(super) fn sync_data_and_metadata(file: &File) -> io::Result<()> {
    file.sync_all()
}

#[cfg(target_vendor = "apple")]
pub(super) use self::sync_data_and_metadata as sync_file_data;

#[cfg(target_vendor = "apple")]
pub(super) fn sync_data_and_metadata(file: &File) -> io::Result<()> {
    use rustix::io::{Errno, retry_on_intr};

    retry_on_intr(|| rustix::fs::fcntl_fullfsync(file)).map_err(|error| match error {
        Errno::NOTSUP | Errno::NOTTY | Errno::INVAL => io::Error::new(
            ErrorKind::Unsupported,
            format!("this file system refuses F_FULLFSYNC ({error}): use a local APFS or HFS+ volume"),
        ),
        error => error.into(),
    })
}

/// Whether a sync failed only because the mount is read-only: squashfs and erofs have nothing to sync, and reject the call.
pub(super) fn is_read_only_mount(file: &File, error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::ReadOnlyFilesystem)
        && fstatvfs(file).is_ok_and(|reported| reported.f_flag.contains(StatVfsMountFlags::RDONLY))
}
