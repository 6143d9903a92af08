//! The log alone, loaded as `raft-engine-load` loads its own: `log-load DIR BATCH VALUE_BYTES SECONDS`. One JSON line.

use std::path::Path;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use raftmap_storage::os::OsFs;
use raftmap_storage::snapshot::{SnapshotFileHeader, SnapshotFileWriter};
use raftmap_storage::types::{
    Batch, ClusterId, Entry, HardState, NodeId, Position, SnapshotMark, StaticMembership, Term,
};
use raftmap_storage::{DataDirIdentity, WalMaintenanceJob, WalOptions, open};

type Failed = Box<dyn std::error::Error>;

/// The log is compacted at this size, by an empty snapshot, and its segments are recycled. Counting begins at twice as much.
const LOG_BYTES_MAX: u64 = 128 << 20;

fn main() -> Result<(), Failed> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, batch, bytes, seconds] = args.as_slice() else {
        return Err("log-load DIR BATCH VALUE_BYTES SECONDS".into());
    };
    let (batch, bytes, seconds): (u64, usize, u64) = (batch.parse()?, bytes.parse()?, seconds.parse()?);
    let identity = DataDirIdentity { cluster: ClusterId([1; 16]), node: NodeId(1) };
    let (mut wal, _) = open(OsFs, Path::new(dir), identity, WalOptions::new(None, 1 << 20))?;
    // As a node does with a fixed bound.
    wal.recycle_segments(2 * LOG_BYTES_MAX);
    wal.push(0, Batch { hard_state: Some(HardState { term: Term(1), vote: None }), ..Batch::default() })?;
    // As in a node, another thread makes the next files.
    let ((maintenance, to_do), (done, results)) = (channel::<WalMaintenanceJob<OsFs>>(), channel());
    std::thread::spawn(move || to_do.iter().try_for_each(|job| done.send(job.run())));
    let (mut start, mut micros, mut last) = (Instant::now(), Vec::new(), 0);
    let mut compacted_at = 0;
    let warm_at = 2 * (LOG_BYTES_MAX / (batch * bytes as u64)).max(1) * batch;
    while last <= warm_at || start.elapsed() < Duration::from_secs(seconds) {
        let entries: Vec<Entry> = (last + 1..=last + batch)
            .map(|at| Entry::new(Position::new(at, 1), value(bytes, at).into()))
            .collect();
        last += batch;
        let mut snapshot = None;
        if wal.stats().bytes - compacted_at >= LOG_BYTES_MAX {
            compacted_at = wal.stats().bytes;
            let membership = StaticMembership { voters: [identity.node].into() };
            let header = SnapshotFileHeader {
                position: Position::new(last, 1),
                cluster: identity.cluster,
                membership,
            };
            let published = SnapshotFileWriter::create(OsFs, Path::new(dir), header)?.publish()?;
            snapshot = Some(SnapshotMark { snapshot: published, reset: false });
        }
        let begun = Instant::now();
        wal.push(last, Batch { entries, snapshot, ..Batch::default() })?;
        while wal.queued() {
            wal.next_maintenance_job().into_iter().try_for_each(|job| maintenance.send(job))?;
            let waits = wal.sync()?.waiting_for_spare;
            let result = if waits { results.recv().ok() } else { results.try_recv().ok() };
            result.into_iter().try_for_each(|result| wal.finish_maintenance_job(result?))?;
        }
        micros.push(begun.elapsed().as_micros());
        if last == warm_at {
            (start, micros) = (Instant::now(), Vec::new());
        }
    }
    let per_s = (last - warm_at) as f64 / start.elapsed().as_secs_f64();
    micros.sort_unstable();
    let at =
        |percent: usize| micros.get(micros.len().saturating_sub(1) * percent / 100).copied().unwrap_or(0);
    println!(
        "{{\"op\":\"append\",\"batch\":{batch},\"value_bytes\":{bytes},\"entries_per_s\":{per_s:.0},\"p50_us\":{},\"p99_us\":{}}}",
        at(50),
        at(99)
    );
    Ok(())
}

/// Bytes that cannot be compressed, as `raft-engine-load` has them.
fn value(bytes: usize, seed: u64) -> Vec<u8> {
    let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let draw = || {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random.to_le_bytes()
    };
    let mut value = std::iter::repeat_with(draw).take(bytes.div_ceil(8)).collect::<Vec<_>>().into_flattened();
    value.truncate(bytes);
    value
}
