//! The device under all members' tables hangs with a full queue, while clients ask for keys that only it has. Those reads wait, and
//! nothing else does: no heartbeat is missed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use raftmap::Clerk;

use crate::cluster::MemberLayout;
use crate::device::{self, FileSystemKind, LoggedDevice};
use crate::error::{Result, ScriptError, SetupContext};
use crate::tools;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Ten of the longest election timeouts.
const HANG_TIME: Duration = Duration::from_secs(5);
const PAIRS: u32 = 8_000;
const VALUE_BYTES: usize = 1_000;
const READERS: u32 = 100;
/// More reads than a device queues. They lie apart, so that none is merged with another.
const QUEUE_FILLING_READS: u64 = 300;
const QUEUE_FILLING_STRIDE: u64 = 128 << 10;

pub(crate) fn run() -> Result<()> {
    device::require_power_cut_tools(FileSystemKind::Ext4)?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    let device = LoggedDevice::start(FileSystemKind::Ext4, None, scratch.path())?;
    runtime.block_on(check_heartbeats_beside_hung_reads(&device))
}

async fn check_heartbeats_beside_hung_reads(device: &LoggedDevice) -> Result<()> {
    let mut members = MemberLayout::on_loopback(&device.dir(), 3)?;
    members.log_bytes = 1 << 20;
    members.serve_flags = &["--memory", "16MiB"];
    let _processes = members.start_all()?;
    let clerk = members.clerk(SCENARIO_TIMEOUT)?;
    for first in (0..PAIRS).step_by(100) {
        let pairs = (first..first + 100).map(|number| (key(number), value(number)));
        clerk.put_many(pairs).await.or_broken("loading the map")?;
    }
    let filler = device.dir().join("filler");
    fs::write(&filler, vec![1; (QUEUE_FILLING_READS * QUEUE_FILLING_STRIDE) as usize])
        .or_broken("writing a file")?;
    // A leader whose own write hangs steps down, as it should.
    tokio::time::sleep(Duration::from_secs(10)).await;
    tools::run("sync", &["-f", &filler.display().to_string()])?;
    evict(&filler)?;
    for dir in members.dirs.values() {
        evict_tables(dir)?;
    }

    let before = terms_and_leaders(&members).await?;
    let hang = device.hang()?;
    fill_queue(&filler)?;
    let reader = members.clerk(HANG_TIME)?;
    let reads = Vec::from_iter((0..READERS).map(|nth| tokio::spawn(read(reader.clone(), nth))));
    let begin = Instant::now();
    while begin.elapsed() < HANG_TIME {
        let now = terms_and_leaders(&members).await?;
        if now != before {
            return Err(ScriptError::CheckFailed(format!(
                "the terms and leaders were {before:?}, and are {now:?}"
            )));
        }
        // A quorum answers a heartbeat for this.
        let confirmed = clerk.with_deadline(CALL_TIMEOUT).read_index().await;
        confirmed.map_err(|error| ScriptError::CheckFailed(format!("no quorum confirms a read: {error}")))?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut hung = 0;
    for read in reads {
        hung += u32::from(read.await.or_broken("reading")?.is_err());
    }
    drop(hang);
    println!(
        "{hung} of {READERS} reads hung for {HANG_TIME:?}; all members kept their term and their leader"
    );
    if hung < READERS / 2 {
        return Err(ScriptError::SetupFailed("too few reads have needed the device".into()));
    }
    for nth in 0..READERS {
        if !read(clerk.clone(), nth).await.or_broken("reading after the hang")? {
            return Err(ScriptError::CheckFailed(format!("reader {nth} got a wrong value after the hang")));
        }
    }
    Ok(())
}

fn key(number: u32) -> String {
    format!("key-{number:06}")
}

fn value(number: u32) -> String {
    support::noise(number, VALUE_BYTES)
}

/// Whether the key of this reader has its value. The keys are among the older half, which has left the tree.
async fn read(clerk: Clerk, reader: u32) -> raftmap::Result<bool> {
    let number = reader * (PAIRS / 2 / READERS);
    Ok(clerk.get(key(number)).await?.is_some_and(|found| found.value == value(number)))
}

async fn terms_and_leaders(members: &MemberLayout) -> Result<Vec<(u64, Option<u64>)>> {
    let mut found = Vec::new();
    for (id, address) in &members.addresses {
        let status = raftmap::admin::status(*address, &members.options(), CALL_TIMEOUT).await;
        let status =
            status.map_err(|error| ScriptError::CheckFailed(format!("member {id} is silent: {error}")))?;
        found.push((status.term.0, status.leader.map(|leader| leader.0)));
    }
    Ok(found)
}

fn evict(file: &Path) -> Result<()> {
    tools::run("dd", &[&format!("if={}", file.display()), "iflag=nocache", "count=0"])
}

fn evict_tables(dir: &Path) -> Result<()> {
    let files = fs::read_dir(dir).or_broken("listing a member's files")?.flatten();
    let tables =
        Vec::from_iter(files.filter(|file| file.file_name().to_string_lossy().starts_with("table-")));
    if tables.is_empty() {
        return Err(ScriptError::SetupFailed(format!("{} has no table", dir.display())));
    }
    tables.iter().try_for_each(|table| evict(&table.path()))
}

/// From then on even a request that is not waited for blocks its thread. The threads end with the hang.
fn fill_queue(filler: &Path) -> Result<()> {
    for nth in 0..QUEUE_FILLING_READS {
        let file = File::open(filler).or_broken("opening a file")?;
        std::thread::spawn(move || file.read_at(&mut [0; 512], nth * QUEUE_FILLING_STRIDE + 4_096));
    }
    std::thread::sleep(Duration::from_millis(200));
    Ok(())
}
