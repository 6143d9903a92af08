//! A file system on a device whose every write is logged, and copies of it as power cuts leave them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::block_log;
use crate::error::{Result, ScriptError, SetupContext};
use crate::tools::{self, Tool};

/// How long `qemu-storage-daemon` may take to export its device.
const EXPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The file system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum FileSystemKind {
    Ext4,
    Xfs,
}

impl FileSystemKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    pub(crate) fn mkfs_tool(self) -> Tool {
        match self {
            Self::Ext4 => tools::MKFS_EXT4,
            Self::Xfs => tools::MKFS_XFS,
        }
    }

    /// The image size, close to the smallest that mkfs accepts for a regular file system.
    fn image_bytes_min(self) -> u64 {
        match self {
            Self::Ext4 => 192 << 20,
            Self::Xfs => 320 << 20,
        }
    }

    /// Formats the image without lazy initialization or discards, which would change blocks without a logged write.
    fn format(self, image: &str) -> Result<()> {
        match self {
            Self::Ext4 => {
                let options = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
                tools::run("mkfs.ext4", &["-q", "-F", "-b", "4096", "-E", options, image])
            }
            Self::Xfs => tools::run("mkfs.xfs", &["-q", "-f", "-K", image]),
        }
    }
}

/// Creates an ext4 image of `bytes` bytes.
pub(crate) fn make_ext4(image: &Path, bytes: u64) -> Result<()> {
    create_empty_image(image, bytes)?;
    FileSystemKind::Ext4.format(&image.display().to_string())
}

/// Creates an xfs image of `bytes` bytes, which must be at least 300 MiB.
pub(crate) fn make_xfs(image: &Path, bytes: u64) -> Result<()> {
    create_empty_image(image, bytes)?;
    FileSystemKind::Xfs.format(&image.display().to_string())
}

/// Creates a btrfs image of `bytes` bytes. btrfs is copy-on-write, so even overwriting preallocated zeros needs free space.
pub(crate) fn make_btrfs(image: &Path, bytes: u64) -> Result<()> {
    create_empty_image(image, bytes)?;
    tools::run("mkfs.btrfs", &["-q", "-f", "-m", "single", "-d", "single", &image.display().to_string()])
}

fn create_empty_image(image: &Path, bytes: u64) -> Result<()> {
    File::create(image).and_then(|file| file.set_len(bytes)).or_broken("making a disk image")
}

/// Checks for the tools and devices that every power cut needs.
pub(crate) fn require_power_cut_tools(kind: FileSystemKind) -> Result<()> {
    tools::require_root_and_tools(&[
        tools::STORAGE_DAEMON,
        tools::FUSE,
        tools::MOUNT,
        tools::SETPRIV,
        kind.mkfs_tool(),
    ])?;
    tools::require_device("/dev/fuse")?;
    tools::require_device("/dev/loop-control")
}

/// A mounted device whose writes and flushes are logged. Dropping it unmounts the device and kills the daemon.
#[derive(Debug)]
pub(crate) struct LoggedDevice {
    daemon: Child,
    mounted: Option<Mounted>,
    work_dir: PathBuf,
}

impl LoggedDevice {
    /// Creates a logged device in `work`, and mounts it. The device starts as a copy of `left`, the image after an earlier power
    /// cut, or else newly formatted. Its initial content is kept as `base.raw`.
    pub(crate) fn start(kind: FileSystemKind, left: Option<&Path>, work: &Path) -> Result<Self> {
        let path = |name: &str| work.join(name).display().to_string();
        let image = path("disk.raw");
        match left {
            Some(left) => tools::run("cp", &["--sparse=always", &left.display().to_string(), &image])?,
            None => {
                create_empty_image(Path::new(&image), kind.image_bytes_min())?;
                kind.format(&image)?;
            }
        }
        tools::run("cp", &["--sparse=always", &image, &path("base.raw")])?;
        for name in ["log.raw", "export.img"] {
            File::create(work.join(name)).or_broken("making the log and the mount point")?;
        }
        let daemon = Command::new("setpriv")
            .args(["--pdeathsig", "KILL", "qemu-storage-daemon"])
            .args(["--blockdev", &format!("driver=file,node-name=disk,filename={image}")])
            .args(["--blockdev", "driver=raw,node-name=rawdisk,file=disk"])
            .args(["--blockdev", &format!("driver=file,node-name=log,filename={}", path("log.raw"))])
            .args(["--blockdev", "driver=raw,node-name=rawlog,file=log"])
            .args([
                "--blockdev",
                "driver=blklogwrites,node-name=logged,file=rawdisk,log=rawlog,log-sector-size=512",
            ])
            .args(["--export"])
            .arg(format!("type=fuse,id=out,node-name=logged,mountpoint={},writable=on", path("export.img")))
            .stdin(Stdio::null())
            .spawn()
            .or_broken("starting qemu-storage-daemon")?;
        let mut device = Self { daemon, mounted: None, work_dir: work.into() };
        device.wait_for_export(kind.image_bytes_min())?;
        device.mounted = Some(Mounted::mount(&work.join("export.img"), &work.join("live"))?);
        Ok(device)
    }

    fn wait_for_export(&mut self, bytes: u64) -> Result<()> {
        let begin = Instant::now();
        let export = self.work_dir.join("export.img");
        while fs::metadata(&export).or_broken("looking at the export")?.len() != bytes {
            if let Some(status) = self.daemon.try_wait().or_broken("waiting for qemu-storage-daemon")? {
                return Err(ScriptError::SetupFailed(format!("qemu-storage-daemon ended: {status}")));
            }
            if begin.elapsed() > EXPORT_DEADLINE {
                return Err(ScriptError::SetupFailed("qemu-storage-daemon shows no device".into()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    /// The mount point.
    pub(crate) fn dir(&self) -> PathBuf {
        self.work_dir.join("live")
    }

    /// Stops the daemon, so that no request to the device ends until the result is dropped.
    pub(crate) fn hang(&self) -> Result<Hang> {
        let daemon = self.daemon.id().to_string();
        tools::run("kill", &["-STOP", &daemon]).map(|()| Hang { daemon })
    }

    /// The block log, for [`block_log::read_entry_count`].
    pub(crate) fn open_block_log(&self) -> Result<File> {
        let file = File::open(self.work_dir.join("log.raw")).or_broken("opening the block log")?;
        block_log::read_entry_count(&file).or_broken("reading the block log's count")?;
        Ok(file)
    }
}

impl Drop for LoggedDevice {
    fn drop(&mut self) {
        drop(self.mounted.take());
        let _ended = self.daemon.kill().and_then(|()| self.daemon.wait());
        // A killed daemon leaves its export mounted.
        let _unmounted =
            tools::run("umount", &["-l", &self.work_dir.join("export.img").display().to_string()]);
    }
}

/// See [`LoggedDevice::hang`].
pub(crate) struct Hang {
    daemon: String,
}

impl Drop for Hang {
    fn drop(&mut self) {
        let _ended = tools::run("kill", &["-CONT", &self.daemon]);
    }
}

/// A mount point, which is unmounted on drop. Unmounting an image also releases its loop device.
#[derive(Debug)]
pub(crate) struct Mounted(PathBuf);

impl Mounted {
    pub(crate) fn mount(image: &Path, at: &Path) -> Result<Self> {
        Self::mount_with_args(&["-o", "loop,noatime", &image.display().to_string()], at)
    }

    /// Runs `mount` with `args`, followed by the mount point `at`.
    pub(crate) fn mount_with_args(args: &[&str], at: &Path) -> Result<Self> {
        fs::create_dir_all(at).or_broken("making a mount point")?;
        tools::run("mount", &[args, &[&at.display().to_string()]].concat())?;
        Ok(Self(at.into()))
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let at = self.0.display().to_string();
        if tools::run("umount", &[&at]).is_err() {
            let _second = tools::run("umount", &["-l", &at]);
        }
    }
}
