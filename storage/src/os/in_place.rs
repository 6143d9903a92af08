//! Makes btrfs overwrite the log's files in place.
//!
//! The log holds the space for its votes as zeros in its files. A copy-on-write file system needs a free block for every
//! write nevertheless. On btrfs a file can be exempted while it is empty, as by `chattr +C`. It then has no checksums of
//! the file system, but the log has its own.

use std::os::fd::AsFd;

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

pub(super) fn is_btrfs(file: impl AsFd) -> bool {
    const BTRFS: u32 = 0x9123_683E;
    fstatfs(file).is_ok_and(|found| found.f_type as u32 == BTRFS)
}

pub(super) fn is_exempt(file: impl AsFd) -> bool {
    ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Exempts an empty file from copy-on-write, and returns whether that was done.
pub(super) fn try_exempt(file: impl AsFd) -> bool {
    is_btrfs(&file)
        && ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW)).is_ok()
}
