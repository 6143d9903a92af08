//! Detects file systems that give weaker guarantees than a data directory needs.
//!
//! The module reads Linux's list of mounts (`/proc/self/mountinfo`, see proc(5)) to answer four questions:
//!
//! 1. Are file locks known to reach every process that can reach the files ([`are_locks_trusted`])? If not, a writer
//!    also needs a [token](super::tenure).
//! 2. Does synced data survive a power cut? If not, [`volatile_storage_reason`] gives the text for a warning.
//! 3. Might a quota stop writes although free space is reported? If so, [`hidden_quota`] describes the quota.
//! 4. Do the files end with the machine's run or with a container, or are they on a network? If so, [`ephemeral_storage`]
//!    names the file system.
//!
//! On other systems, which have no such list, the last three report no problem.

use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use raftmap_process::{read_proc_file, without_forks};

use super::base::BaseDir;

/// The environment variable by which an operator promises that a volume is reached through one mount only.
pub(super) const SINGLE_MOUNT_VARIABLE: &str = "RAFTMAP_SINGLE_MOUNT";

/// The file systems whose files only one kernel reaches, and which has one lock for each of them.
const LOCAL_KINDS: [&str; 25] = [
    "apfs",
    "bcachefs",
    "btrfs",
    "erofs",
    "exfat",
    "ext2",
    "ext3",
    "ext4",
    "f2fs",
    "fuse.fuse-overlayfs",
    "fuseblk",
    "hfs",
    "iso9660",
    "jfs",
    "msdos",
    "ntfs3",
    "overlay",
    "ramfs",
    "rootfs",
    "squashfs",
    "tmpfs",
    "ubifs",
    "vfat",
    "xfs",
    "zfs",
];

/// Returns whether a lock on `file` is known to keep out every other writer. Whatever cannot be found out is distrusted.
pub(super) fn are_locks_trusted(file: &File) -> bool {
    is_local(file) == Some(true) || is_single_mount_promised()
}

/// Returns whether the kernel itself is known to keep the names and locks of `file`'s file system. An operator's promise
/// does not count.
pub(super) fn is_plainly_local(file: &File) -> bool {
    is_local(file) == Some(true) && !may_be_mounted_twice(file.as_fd())
}

/// Returns whether `file` is on one of the [`LOCAL_KINDS`], or `None` if that is unknown.
#[cfg(target_os = "linux")]
fn is_local(file: &File) -> Option<bool> {
    const EXT4: u32 = 0xEF53;
    const XFS: u32 = 0x5846_5342;

    // The usual file systems need no list. A magic number counts only on a block device, as 9p reports its server's.
    let magic = rustix::fs::fstatfs(file).ok()?.f_type as u32;
    if [EXT4, XFS].contains(&magic) && rustix::fs::major(file.metadata().ok()?.dev()) != 0 {
        return Some(true);
    }

    let list = read_mount_list()?;
    Some(LOCAL_KINDS.contains(&find_mount(&list, mount_id_of(file).ok()?)?.kind))
}

/// Returns whether `file` is on one of the [`LOCAL_KINDS`], or `None` if that is unknown.
#[cfg(not(target_os = "linux"))]
fn is_local(file: &File) -> Option<bool> {
    let name = rustix::fs::fstatfs(file).ok()?.f_fstypename;
    let kind: String =
        name.iter().take_while(|byte| **byte != 0).map(|byte| char::from(*byte as u8)).collect();
    Some(LOCAL_KINDS.contains(&kind.as_str()))
}

/// Returns whether the file system of `dir` may need a free block to overwrite one. btrfs does so even for the log's
/// files, after a snapshot.
#[cfg(target_os = "linux")]
pub fn copies_on_write(dir: &Path) -> bool {
    const BTRFS: u32 = 0x9123_683E;
    const ZFS: u32 = 0x2FC1_2FC1;
    const BCACHEFS: u32 = 0xCA45_1A4E;
    rustix::fs::statfs(dir).is_ok_and(|found| [BTRFS, ZFS, BCACHEFS].contains(&(found.f_type as u32)))
}

/// Returns whether the file system of `dir` may need a free block to overwrite one, as APFS does.
#[cfg(not(target_os = "linux"))]
pub fn copies_on_write(_dir: &Path) -> bool {
    true
}

/// Returns a number for `dir` on this mount of this running kernel, or `None` if the kernel cannot be identified.
/// Processes that get the same number see each other's locks.
pub(super) fn lock_domain(base: &BaseDir, dir: &Path) -> Option<NonZeroU64> {
    let kernel = match read_proc_file("/proc/sys/kernel/random/boot_id") {
        Ok(boot_id) => boot_id,
        // gVisor may have no boot id. Its files in `/proc` bear the nanosecond of the sandbox's start.
        Err(_) => {
            let made = rustix::fs::stat("/proc/version").ok().filter(|made| made.st_ctime_nsec != 0)?;
            format!("{}.{}", made.st_ctime, made.st_ctime_nsec)
        }
    };

    let dir = base.open_dir(dir).ok()?.metadata().ok()?;
    let hash = blake3::hash(format!("{kernel} {} {}", dir.dev(), dir.ino()).as_bytes());
    NonZeroU64::new(u64::from_le_bytes(*hash.as_bytes().first_chunk()?))
}

/// Returns whether the operator has set [`SINGLE_MOUNT_VARIABLE`] to 1.
fn is_single_mount_promised() -> bool {
    std::env::var_os(SINGLE_MOUNT_VARIABLE).is_some_and(|value| value == "1")
}

/// Returns whether `file` is on FUSE or a network file system. There, each mount of a volume has its own inodes in the
/// kernel, and therefore possibly its own locks.
#[cfg(target_os = "linux")]
pub(super) fn may_be_mounted_twice(file: BorrowedFd<'_>) -> bool {
    // The magic numbers by which statfs(2) reports the type of a file system.
    const FUSE: u32 = 0x6573_5546;
    const NFS: u32 = 0x6969;
    const CIFS: u32 = 0xFF53_4D42;
    const SMB2: u32 = 0xFE53_4D42;

    rustix::fs::fstatfs(file).is_ok_and(|found| [FUSE, NFS, CIFS, SMB2].contains(&(found.f_type as u32)))
}

/// Returns `false`, because other systems do not report how far their locks reach.
#[cfg(not(target_os = "linux"))]
pub(super) fn may_be_mounted_twice(_file: BorrowedFd<'_>) -> bool {
    false
}

/// Returns the kernel's list of mounts, one per line, or `None` if it cannot be read.
fn read_mount_list() -> Option<String> {
    read_proc_file("/proc/self/mountinfo").ok()
}

/// Returns the mount with this `id` from a list of mounts.
fn find_mount(list: &str, id: u32) -> Option<Mount<'_>> {
    list.lines().filter_map(Mount::parse).find(|mount| mount.id == id)
}

/// Returns the kernel's description of an open file, from `/proc/self/fdinfo`.
fn describe_descriptor(file: &File) -> io::Result<String> {
    read_proc_file(format!("/proc/self/fdinfo/{}", file.as_raw_fd()))
}

/// Returns the reason why synced files in `dir` may be gone after a power cut, or `None` if no reason is known.
pub(super) fn volatile_storage_reason(dir: &File) -> Option<String> {
    let list = read_mount_list()?;
    let id = mount_id_of(dir).ok()?;
    let mounts: Vec<Mount<'_>> = list.lines().filter_map(Mount::parse).collect();
    non_durability_reason(&mounts, id)
}

/// Describes the file system of `dir` if a reboot, a power cut, a network fault or the removal of a container loses its data. If `dir`
/// does not exist, this judges the file system on which it would be created. Changes nothing.
#[cfg(target_os = "linux")]
pub fn ephemeral_storage(dir: &Path) -> Option<String> {
    use rustix::fs::{Mode, OFlags};

    // `O_PATH` needs no permission to read the directory.
    let open = |path: &Path| BaseDir::CURRENT.open_with(path, OFlags::PATH, Mode::empty()).ok();
    let mut nearest = PathBuf::from(".");
    for part in dir.components() {
        // A folder that is still to be created will be an ordinary one, so `..` leads back from it.
        if part == std::path::Component::ParentDir && open(&nearest).is_none() {
            nearest.pop();
        } else {
            nearest.push(part);
        }
    }
    let nearest = nearest.ancestors().find_map(open)?;

    let list = read_mount_list().unwrap_or_default();
    if let Some(mount) = mount_id_of(&nearest).ok().and_then(|id| find_mount(&list, id)) {
        return mount.describe_if_ephemeral();
    }

    // There may be no `/proc`, and after a `chroot` the list lacks the mount of the root.
    let kind = unsafe_kind(&rustix::fs::fstatfs(&nearest).ok()?)?;
    Mount { kind, ..Mount::default() }.describe_if_ephemeral()
}

/// Returns the name of a file system that may lose data, by the magic number that statfs(2) has reported.
fn unsafe_kind(found: &rustix::fs::StatFs) -> Option<&'static str> {
    match found.f_type as u32 {
        0x0102_1994 => Some("tmpfs"),
        0x8584_58F6 => Some("ramfs"),
        0x794C_7630 => Some("overlay"),
        0x6969 => Some("nfs"),
        _ => None,
    }
}

/// Returns the [`unsafe_kind`] of the file system that holds the file behind a loop device. `device` is the folder in
/// which sysfs describes that device, or a partition of it.
fn unsafe_kind_behind_loop(device: &Path) -> Option<&'static str> {
    let read = |name| read_proc_file(device.join(name)).ok();
    let line = read("loop/backing_file").or_else(|| read("../loop/backing_file"))?;
    let path = match line.strip_suffix(" (deleted)\n") {
        Some(deleted) => Path::new(deleted).parent()?,
        None => Path::new(line.trim_end()),
    };
    unsafe_kind(&rustix::fs::statfs(path).ok()?)
}

/// Returns `None`, because other systems do not tell a RAM disk from any other.
#[cfg(not(target_os = "linux"))]
pub fn ephemeral_storage(_dir: &Path) -> Option<String> {
    None
}

/// Describes a quota that may limit `dir` although `statvfs` does not show it. Project quotas need no mention, because
/// `statvfs` does show them.
pub(super) fn hidden_quota(dir: &File) -> Option<String> {
    let list = read_mount_list()?;
    let id = mount_id_of(dir).ok()?;
    find_mount(&list, id)?.hidden_quota(has_btrfs_limit)
}

/// Returns whether a quota group of any btrfs file system has a limit. All are checked, because a container may be
/// unable to see the device that would identify the data directory's.
fn has_btrfs_limit() -> bool {
    without_forks(|| {
        // Lists a directory, and skips whatever cannot be read.
        let entry_paths =
            |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let file_systems = entry_paths("/sys/fs/btrfs".into());
        let groups = file_systems.flat_map(|btrfs| entry_paths(btrfs.join("qgroups")));
        let mut limit_files =
            groups.flat_map(|group| ["max_referenced", "max_exclusive"].map(|name| group.join(name)));

        // A limit of 0 means that there is none.
        limit_files.any(|file| fs::read_to_string(file).is_ok_and(|limit| limit.trim() != "0"))
    })
}

/// Returns the id of the mount that the open file `dir` is on. A path would be ambiguous where one mount covers
/// another.
fn mount_id_of(dir: &File) -> io::Result<u32> {
    let reported = describe_descriptor(dir)?;
    let id = reported.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// One line of `mountinfo`.
#[derive(Clone, Copy, Debug, Default)]
struct Mount<'a> {
    id: u32,
    /// The folder of the file system that is mounted.
    root: &'a str,
    /// The mount point.
    at: &'a str,
    /// The kind of file system, as in `tmpfs`.
    kind: &'a str,
    /// The device, for file systems that have one.
    source: &'a str,
    /// The comma-separated options of the file system, as opposed to the options of this mount alone.
    options: &'a str,
}

impl<'a> Mount<'a> {
    /// Parses a line, or returns `None` if it is malformed. The fields are:
    ///
    /// ```text
    /// id parent device root mount-point mount-options  - kind source    options
    /// 34 28     8:1    /sub /mnt/fast   rw shared:7    - xfs  /dev/sda1 rw,nobarrier
    /// ```
    fn parse(line: &'a str) -> Option<Self> {
        let (mount, file_system) = line.split_once(" - ")?;
        let mut mount = mount.split(' ');
        let mut file_system = file_system.split(' ');

        let id = mount.next()?.parse().ok()?;
        let root = mount.nth(2)?;
        let at = mount.next()?;
        let kind = file_system.next()?;
        let source = file_system.next()?;
        Some(Self { id, root, at, kind, source, options: file_system.next().unwrap_or_default() })
    }

    /// Returns the first option of the file system that satisfies `wanted`.
    fn option(&self, wanted: impl Fn(&str) -> bool) -> Option<&'a str> {
        self.options.split(',').find(|option| wanted(option))
    }

    /// Describes a user, group or btrfs quota that may apply on this mount. `has_btrfs_limit` is called only for btrfs.
    fn hidden_quota(&self, has_btrfs_limit: impl FnOnce() -> bool) -> Option<String> {
        if self.kind == "btrfs" {
            return has_btrfs_limit().then(|| format!("{} is a btrfs that may have a quota group", self.at));
        }

        let quota_options = ["usrquota", "grpquota", "usrjquota=", "grpjquota="];
        let option = self.option(|option| quota_options.iter().any(|prefix| option.starts_with(prefix)))?;
        Some(format!("{} has quotas for users or groups (`{}`)", self.at, option))
    }

    /// Returns the kind of file system that finally stores the data, as far as that is unsafe behind a loop device.
    fn storing_kind(&self) -> &'a str {
        let Some(number) = self.source.strip_prefix("/dev/loop") else { return self.kind };
        unsafe_kind_behind_loop(Path::new(&format!("/sys/class/block/loop{number}"))).unwrap_or(self.kind)
    }

    /// Returns whether the mount stores its files in RAM.
    fn is_memory(&self) -> bool {
        matches!(self.storing_kind(), "tmpfs" | "ramfs" | "rootfs" | "devtmpfs")
            || ["/dev/ram", "/dev/zram"].iter().any(|device| self.source.starts_with(device))
    }

    /// Returns the option that switches write barriers off, as ext4, xfs and btrfs allow. On f2fs, `nobarrier` is the value
    /// of another option.
    fn option_without_barriers(&self) -> Option<&str> {
        self.option(|option| option.ends_with("nobarrier") || option == "barrier=0")
    }

    /// Names the file system and what loses its data, if anything is known to.
    #[cfg(any(target_os = "linux", test))]
    fn describe_if_ephemeral(&self) -> Option<String> {
        let kind = self.storing_kind();
        if self.is_memory() {
            return Some(format!("in memory ({kind}), where a reboot deletes it"));
        }

        if let Some(option) = self.option_without_barriers() {
            return Some(format!(
                "on a mount without write barriers (`{option}`), where a power cut loses synced writes"
            ));
        }

        let folders = Vec::from_iter(self.root.split('/'));
        if folders.contains(&"kubernetes.io~empty-dir") {
            return Some("in an emptyDir, which is deleted with its pod".into());
        }
        if folders
            .windows(4)
            .any(|path| matches!(path, ["io.containerd.grpc.v1.cri", "containers", _, "volumes"]))
        {
            return Some("in an image's unnamed volume, which is deleted with the container".into());
        }

        match kind {
            "overlay" | "fuse.fuse-overlayfs" | "aufs" => {
                Some(format!("in a container's writable layer ({kind}), which is deleted with the container"))
            }
            "nfs" | "nfs4" | "cifs" | "smb3" => {
                Some(format!("on a network file system ({kind}), which can lose synced writes"))
            }
            _ => None,
        }
    }
}

/// Returns the reason why the mount `id` among `mounts` may lose synced data, if a reason is known.
fn non_durability_reason(mounts: &[Mount<'_>], id: u32) -> Option<String> {
    let mount = mounts.iter().find(|mount| mount.id == id)?;
    if mount.is_memory() {
        return Some(format!("{} is in memory ({})", mount.at, mount.storing_kind()));
    }

    if mount.kind == "overlay" {
        return overlay_non_durability_reason(mounts, mount);
    }

    let unflushed = mount.option_without_barriers()?;
    Some(format!("{} is mounted `{unflushed}`: fsync does not flush the device's write cache", mount.at))
}

/// Returns the reason why `overlay`, an overlayfs among `mounts`, may lose synced data, if a reason is known.
fn overlay_non_durability_reason(mounts: &[Mount<'_>], overlay: &Mount<'_>) -> Option<String> {
    // The option is `volatile`, which later kernels list as `fsync=volatile`.
    if overlay.option(|option| option.ends_with("volatile")).is_some() {
        return Some(format!(
            "{} is an overlay mounted `volatile`, as a container's own layer may be: nothing is synced there",
            overlay.at
        ));
    }

    // An overlay writes to its upper directory, which live systems keep in memory. That directory is on the mount
    // whose mount point is the longest prefix of its path.
    let upper = overlay.option(|option| option.starts_with("upperdir="))?.strip_prefix("upperdir=")?;
    let upper_mount = mounts
        .iter()
        .filter(|mount| mount.id != overlay.id && Path::new(upper).starts_with(mount.at))
        .max_by_key(|mount| mount.at.len())?;
    if !upper_mount.is_memory() {
        return None;
    }
    Some(format!("{} is an overlay that writes into memory ({upper}, {})", overlay.at, upper_mount.kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
22 28 0:21 / /proc rw,relatime - proc proc rw
26 24 0:24 / /dev/shm rw,relatime shared:2 master:1 - tmpfs tmpfs rw,size=24683716k
28 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard,no_prefetch_block_bitmaps
31 28 0:40 / /run/layers/a rw - overlay overlay rw,lowerdir=/l,upperdir=/u,workdir=/w,volatile
38 28 0:44 / /run/layers/d rw - overlay overlay rw,lowerdir=/l,upperdir=/u,workdir=/w,uuid=on,fsync=volatile
32 28 0:41 / /run/layers/b rw - overlay overlay rw,lowerdir=/l,upperdir=/dev/shm/u,workdir=/dev/shm/w
33 28 0:42 / /run/layers/c rw - overlay overlay rw,lowerdir=/l,upperdir=/u,workdir=/w
34 28 8:1 /sub /mnt/fast rw shared:7 - xfs /dev/sda1 rw,nobarrier,inode64
35 28 8:2 / /mnt/safe rw,relatime - btrfs /dev/sda2 rw,barrier,space_cache=v2
36 28 252:0 / /mnt/swapped rw,relatime - ext4 /dev/zram1 rw
37 28 0:43 / /mnt/ram rw,relatime - ramfs none rw
garbage
";

    #[test]
    fn volatile_mounts_are_distinguished_from_durable_mounts() {
        let mounts: Vec<Mount<'_>> = MOUNTS.lines().filter_map(Mount::parse).collect();
        let check = |id, text: Option<&str>| match (non_durability_reason(&mounts, id), text) {
            (Some(why), Some(text)) => assert!(why.contains(text), "{id}: {why}"),
            (why, text) => assert_eq!(why.as_deref(), text, "{id}"),
        };
        check(26, Some("/dev/shm is in memory (tmpfs)"));
        check(28, None);
        check(31, Some("mounted `volatile`"));
        check(38, Some("mounted `volatile`"));
        check(32, Some("writes into memory (/dev/shm/u, tmpfs)"));
        check(33, None);
        check(34, Some("/mnt/fast is mounted `nobarrier`"));
        check(35, None);
        check(36, Some("in memory"));
        check(37, Some("ramfs"));
        check(99, None);
    }

    #[test]
    fn memory_and_the_layers_of_containers_are_ephemeral_and_disks_are_not() {
        let check = |file_system: &str, expected: Option<&str>| {
            let line = format!("1 1 8:1 / /mnt rw - {file_system} rw");
            match (Mount::parse(&line).unwrap().describe_if_ephemeral(), expected) {
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, expected) => assert_eq!(found.as_deref(), expected, "{file_system}"),
            }
        };
        check("tmpfs none", Some("in memory (tmpfs)"));
        check("ramfs none", Some("in memory (ramfs)"));
        check("ext4 /dev/zram1", Some("in memory (ext4)"));
        check("overlay overlay", Some("writable layer (overlay)"));
        check("fuse.fuse-overlayfs fuse-overlayfs", Some("writable layer (fuse.fuse-overlayfs)"));
        check("nfs4 server:/export", Some("network file system (nfs4)"));
        check("cifs //server/share", Some("network file system (cifs)"));
        check("ext4 /dev/sda", None);
        check("fuse.bindfs /volume", None);

        let unflushed = Mount::parse("1 1 8:1 / /mnt rw - ext4 /dev/sda rw,nobarrier").unwrap();
        assert!(unflushed.describe_if_ephemeral().unwrap().contains("without write barriers (`nobarrier`)"));
    }

    #[test]
    fn folders_that_end_with_their_pod_or_container_are_ephemeral_and_named_volumes_are_not() {
        for (root, is_ephemeral) in [
            ("/var/lib/kubelet/pods/4f/volumes/kubernetes.io~empty-dir/data", true),
            ("/pods/4f/volumes/kubernetes.io~empty-dir/data/sub-path", true),
            ("/var/lib/containerd/io.containerd.grpc.v1.cri/containers/9a/volumes/7c", true),
            ("/var/lib/kubelet/pods/4f/volumes/kubernetes.io~csi/pvc-1/mount", false),
            ("/var/lib/docker/volumes/raftmap/_data", false),
            ("/srv/containers/raftmap/volumes/data", false),
        ] {
            let line = format!("1 1 8:1 {root} /var/lib/raftmap rw - ext4 /dev/sda1 rw");
            assert_eq!(
                Mount::parse(&line).unwrap().describe_if_ephemeral().is_some(),
                is_ephemeral,
                "{root}"
            );
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_loop_device_and_its_partitions_are_judged_by_the_place_of_their_file() {
        let device = tempfile::tempdir().unwrap();
        let partition = device.path().join("loop0p1");
        fs::create_dir(&partition).unwrap();
        fs::create_dir(device.path().join("loop")).unwrap();

        for (file, kind) in [
            ("/dev/shm", Some("tmpfs")),
            ("/dev/shm/image (deleted)", Some("tmpfs")),
            ("/proc/version", None),
        ] {
            fs::write(device.path().join("loop/backing_file"), format!("{file}\n")).unwrap();
            assert_eq!([device.path(), &partition].map(unsafe_kind_behind_loop), [kind; 2], "{file}");
        }
    }

    #[test]
    fn quotas_of_users_and_of_btrfs_are_hidden_and_those_of_projects_are_not() {
        let is_hidden = |file_system: &str, has_btrfs_limit: bool| {
            let line = format!("1 1 8:1 / /mnt rw - {file_system}");
            Mount::parse(&line).unwrap().hidden_quota(|| has_btrfs_limit).is_some()
        };
        assert!(is_hidden("btrfs /dev/sda rw", true));
        assert!(!is_hidden("btrfs /dev/sda rw", false));
        assert!(is_hidden("ext4 /dev/sda rw,quota,usrquota", false));
        assert!(!is_hidden("xfs /dev/sda rw,prjquota", true));
        assert!(!is_hidden("xfs /dev/sda rw,noquota", true));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_system_that_is_not_listed_does_not_count_as_local() {
        assert_eq!(is_local(&File::open("/proc").unwrap()), Some(false));
    }

    /// The kernel's own list, wherever the tests run.
    #[cfg(target_os = "linux")]
    #[test]
    fn the_mount_of_a_directory_is_found() {
        let mounts = read_mount_list().unwrap();
        let of = |dir: &str| {
            let id = mount_id_of(&File::open(dir).unwrap()).unwrap();
            mounts.lines().filter_map(Mount::parse).find(|mount| mount.id == id).map(|mount| mount.kind)
        };
        assert_eq!(of("/proc"), Some("proc"));
    }
}
