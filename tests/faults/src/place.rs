//! One member whose directory lies where disks are not as usual: copied there by hand, in memory, in a
//! read-only root, under a limit. It serves, or it says why not; nothing ends it by a signal.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use crate::device::{self, Mounted};
use crate::error::{Result, Scenery, Stop};
use crate::process::{self, Ended, Members, Process, STORAGE};
use crate::tools;
use crate::work::Work;

const CALL: Duration = Duration::from_secs(2);
const PATIENCE: Duration = Duration::from_secs(40);
const DISK: u64 = 64 << 20;

/// The kind of location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Oddity {
    /// The directory was copied to another disk without a sync, and then the power fails
    Copied,
    /// Memory, or an overlay that syncs nothing: the node warns at its start
    Volatile,
    /// File systems that count no blocks: they are not full
    Uncounted,
    /// A mount point in a root that cannot be written or synced
    ReadOnlyRoot,
    /// A limit on the size of files, beyond which a write raises a signal
    FileSize,
    /// `verify` on a read-only mount
    LookedAt,
    /// No temporary directory that can be written
    NoTemporary,
}

pub(crate) fn run(oddity: Oddity) -> Result<()> {
    tools::need(&[tools::MOUNT, tools::MKFS_EXT4])?;
    tools::need_device("/dev/loop-control")?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let place = tempfile::tempdir().or_broken("making a place")?;
    let place = place.path();
    runtime.block_on(async {
        match oddity {
            Oddity::Copied => copied(place).await,
            Oddity::Volatile => volatile(place).await,
            Oddity::Uncounted => uncounted(place).await,
            Oddity::ReadOnlyRoot => read_only_root(place).await,
            Oddity::FileSize => file_size(place).await,
            Oddity::LookedAt => looked_at(place).await,
            Oddity::NoTemporary => no_temporary(place).await,
        }
    })
}

/// Starts the only member below `dir`, which must serve.
async fn serves(dir: &Path, prefix: &[&str]) -> Result<(Members, Work, Process)> {
    let members = Members::below(dir, 1)?;
    let prefix: Vec<String> = prefix.iter().map(ToString::to_string).collect();
    let (mut process, mut work) = (members.start(1, &prefix)?, Work::default());
    if !work.write_some(&members.clerk(CALL)?, 40, &mut process, PATIENCE).await {
        let said = process.said()?;
        let last = said.lines().next_back().unwrap_or("nothing");
        return Err(Stop::Red(format!("the member in {} does not serve; last line: {last}", dir.display())));
    }
    Ok((members, work, process))
}

/// A copy of a mounted image equals the disk after a power cut.
async fn copied(place: &Path) -> Result<()> {
    let (image, cut, at) = (place.join("disk.raw"), place.join("cut.raw"), place.join("disk"));
    let (mut members, mut work, mut process) = serves(&place.join("old"), &[]).await?;
    process.kill();
    device::make_ext4(&image, DISK)?;
    let mounted = Mounted::mount(&image, &at)?;
    let (from, to) = (place.join("old/1"), at.join("1"));
    tools::run("cp", &["-r", &from.display().to_string(), &to.display().to_string()])?;
    members.dirs.insert(1, to);
    let mut process = members.start(1, &[])?;
    if !work.write_some(&members.clerk(CALL)?, 3, &mut process, PATIENCE).await {
        return Err(Stop::Red("the copy does not serve".into()));
    }
    tools::run("cp", &["--sparse=always", &image.display().to_string(), &cut.display().to_string()])?;
    process.kill();
    drop(mounted);
    let _mounted = Mounted::mount(&cut, &at)?;
    work.survives(&members).await?;
    println!("copied: {} acknowledged, none lost with the power", work.acked);
    Ok(())
}

/// Mounts `kind` with `options` at `at`, until the value is dropped.
fn mount(kind: &str, options: &str, at: &Path) -> Result<Mounted> {
    Mounted::with(&["-t", kind, "-o", options, "none"], at)
}

async fn volatile(place: &Path) -> Result<()> {
    let (disk, at) = (place.join("disk.raw"), place.join("disk"));
    device::make_ext4(&disk, DISK)?;
    let _disk = Mounted::mount(&disk, &at)?;
    let path = |name: &str| at.join(name).display().to_string();
    for name in ["lower", "upper", "work", "upper-2", "work-2"] {
        fs::create_dir(at.join(name)).or_broken("making an overlay's layers")?;
    }
    let layers = format!("lowerdir={},upperdir={},workdir={}", path("lower"), path("upper"), path("work"));
    let sound = layers.replace("/upper", "/upper-2").replace("/work", "/work-2");
    let scenes = [
        ("overlay", format!("{layers},volatile"), Some("volatile")),
        ("tmpfs", "size=64m".to_owned(), Some("in memory")),
        ("overlay", sound, None),
    ];
    for (nth, (kind, options, words)) in scenes.into_iter().enumerate() {
        let dir = place.join(format!("scene-{nth}"));
        let _mounted = mount(kind, &options, &dir)?;
        let (_, _, process) = serves(&dir, &[]).await?;
        let said = process.said()?;
        let told = said.lines().find(|line| line.contains("ERROR"));
        match (told, words) {
            (Some(told), Some(words)) if told.contains(words) => println!("{kind}: {told}"),
            (None, None) => println!("{kind}: nothing to say"),
            (told, _) => return Err(Stop::Red(format!("{kind} ({options}): it says {told:?}"))),
        }
    }
    Ok(())
}

async fn uncounted(place: &Path) -> Result<()> {
    for (kind, options) in [("ramfs", "mode=700"), ("tmpfs", "size=0")] {
        let dir = place.join(kind);
        let _mounted = mount(kind, options, &dir)?;
        let (_, work, _process) = serves(&dir, &[]).await?;
        println!("{kind} ({options}): {} acknowledged", work.acked);
    }
    Ok(())
}

async fn read_only_root(place: &Path) -> Result<()> {
    tools::need(&[("mksquashfs", "squashfs-tools")])?;
    let (tree, image, root) = (place.join("tree"), place.join("root.squashfs"), place.join("root"));
    fs::create_dir_all(tree.join("data")).or_broken("making a root")?;
    fs::create_dir(place.join("volume")).or_broken("making a volume")?;
    let (from, to) = (tree.display().to_string(), image.display().to_string());
    tools::run("mksquashfs", &[&from, &to, "-quiet", "-no-progress"])?;
    let _root = Mounted::with(&["-o", "loop,ro", &to], &root)?;
    if File::open(&root).and_then(|root| root.sync_all()).is_ok() {
        println!("this kernel syncs a squashfs: the scene shows less");
    }
    let data = root.join("data");
    let _volume = Mounted::with(&["--bind", &place.join("volume").display().to_string()], &data)?;
    // The data directory is the mount point itself, as is common for services.
    let members = {
        let mut members = Members::below(&root, 1)?;
        members.dirs.insert(1, data);
        members
    };
    let (mut process, mut work) = (members.start(1, &[])?, Work::default());
    if !work.write_some(&members.clerk(CALL)?, 20, &mut process, PATIENCE).await {
        return Err(Stop::Red(format!("it does not serve: {}", process.said()?)));
    }
    process.kill();
    work.survives(&members).await?;
    println!("read-only root: {} acknowledged", work.acked);
    Ok(())
}

async fn file_size(place: &Path) -> Result<()> {
    tools::need(&[("prlimit", "util-linux")])?;
    let members = Members::below(&place.join("refused"), 1)?;
    let prefix = ["prlimit", "--fsize=40000"].map(String::from);
    let mut process = members.start(1, &prefix)?;
    let (ended, said) = (process.wait(PATIENCE), process.said()?);
    if ended != Some(Ended::Code(STORAGE)) || !said.contains("ulimit -f") {
        return Err(Stop::Red(format!("without room for a segment it ended with {ended:?}: {said}")));
    }
    // Segments fit, snapshots do not for long.
    let (members, work, mut process) = serves(&place.join("tight"), &["prlimit", "--fsize=90000"]).await?;
    let clerk = members.clerk(CALL)?;
    let mut refused = None;
    for nth in 0..200 {
        refused = clerk.put(format!("more-{nth}"), vec![b'x'; 8_000]).await.err();
        if refused.is_some() {
            break;
        }
    }
    let Some(raftmap::Error::NoSpace) = refused else {
        return Err(Stop::Red(format!("a log that cannot be replaced by a snapshot answers {refused:?}")));
    };
    work.reads_back(&clerk).await?;
    if let Some(ended) = process.ended() {
        return Err(Stop::Red(format!("it ended with {ended:?}")));
    }
    println!("file size: refused with a message; with room only for segments it reports a full disk");
    Ok(())
}

async fn looked_at(place: &Path) -> Result<()> {
    let (members, _, mut process) = serves(place, &[]).await?;
    process.kill();
    let (dir, at) = (members.dirs[&1].display().to_string(), place.join("read-only"));
    let _bound = Mounted::with(&["--bind", &dir], &at)?;
    tools::run("mount", &["-o", "remount,ro,bind", &at.display().to_string()])?;
    if File::create(at.join("probe")).is_ok() {
        return Err(Stop::Broken("the mount is not read-only".into()));
    }
    let program = process::program()?.display().to_string();
    for look in ["verify", "dump"] {
        let looked = tools::run(&program, &["log", look, "--dir", &at.display().to_string()]);
        looked.map_err(|error| Stop::Red(format!("on a read-only mount: {error}")))?;
    }
    println!("looked at: sound on a read-only mount");
    Ok(())
}

async fn no_temporary(place: &Path) -> Result<()> {
    let at = place.join("tmp");
    let _mounted = mount("tmpfs", "ro", &at)?;
    let (_, work, _process) = serves(place, &["env", &format!("TMPDIR={}", at.display())]).await?;
    println!("no temporary directory: {} acknowledged", work.acked);
    Ok(())
}
