//! Makes btrfs overwrite the log's files in place.
//!
//! The log holds the space for its votes as zeros in its files. A copy-on-write file system needs a free block for every
//! write nevertheless. On btrfs a file can be exempted while it is empty, as by `chattr +C`. It then has no checksums of
//! the file system, but the log has its own.
//!
//! A file inherits its folder's setting for compression, and btrfs exempts no file that has such a setting. So that is
//! removed first. An exempt file is never compressed, whatever the mount options say.

use std::os::fd::AsFd;

use rustix::fs::{IFlags, fstatfs, ioctl_getflags, ioctl_setflags};

/// The flags of `chattr +c` and `chattr +m`, which turn compression on and off. `btrfs property set` sets them too.
const COMPRESSION_FLAGS: IFlags = IFlags::COMPRESSED.union(IFlags::from_bits_retain(0x400));

pub(super) fn is_btrfs(file: impl AsFd) -> bool {
    const BTRFS: u32 = 0x9123_683E;
    fstatfs(file).is_ok_and(|found| found.f_type as u32 == BTRFS)
}

pub(super) fn is_exempt(file: impl AsFd) -> bool {
    ioctl_getflags(file).is_ok_and(|flags| flags.contains(IFlags::NOCOW))
}

/// Exempts an empty file from copy-on-write, and returns whether that was done.
pub(super) fn try_exempt(file: impl AsFd) -> bool {
    if !is_btrfs(&file) {
        return false;
    }
    let Ok(inherited) = ioctl_getflags(&file) else { return false };

    // btrfs refuses to make both changes in one call.
    let plain = inherited.difference(COMPRESSION_FLAGS);
    if plain != inherited && ioctl_setflags(&file, plain).is_err() {
        return false;
    }
    ioctl_setflags(&file, plain | IFlags::NOCOW).is_ok()
}
