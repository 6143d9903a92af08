//! File syncs that also flush the device's write cache, so that the data survives a power cut.
//!
//! On Linux, `fsync` and `fdatasync` flush the cache. On macOS only `F_FULLFSYNC` does, for files and directories
//! alike. Some network and FUSE file systems refuse that call, and the sync then fails. Falling back to a plain `fsync`
//! would acknowledge writes that a power cut can lose or reorder.

use std::fs::File;
use std::io::{self, ErrorKind};

use rustix::fs::{StatVfsMountFlags, fstatvfs};

/// Makes the contents of `file` durable, with only the metadata that is needed to read them back.
#[cfg(not(target_vendor = "apple"))]
pub(super) fn sync_file_data(file: &File) -> io::Result<()> {
    file.sync_data()
}

/// Makes the contents and the metadata of a file or directory durable.
#[cfg(not(target_vendor = "apple"))]
pub(super) fn sync_data_and_metadata(file: &File) -> io::Result<()> {
    file.sync_all()
}

#[cfg(target_vendor = "apple")]
pub(super) use self::sync_data_and_metadata as sync_file_data;

/// Makes the contents and the metadata of a file or directory durable.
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

/// Returns whether a sync of `file` failed with `error` only because the mount is read-only. File systems such as
/// squashfs and erofs have nothing to sync, and reject the call.
pub(super) fn is_read_only_mount(file: &File, error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported | ErrorKind::ReadOnlyFilesystem)
        && fstatvfs(file).is_ok_and(|reported| reported.f_flag.contains(StatVfsMountFlags::RDONLY))
}
