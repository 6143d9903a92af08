//! The load on the logged device: clients write without pause, members crash and restart, and the ledger records every
//! acknowledgement.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap::results::Command;
use raftmap::storage::random::SplitMix64;
use raftmap::{Error, Node};
use tokio::sync::Mutex;

use crate::cluster::{MemberLayout, NODES};
use crate::elections;
use crate::error::{Result, SetupContext};
use crate::ledger::{AckedWrite, DurabilityReport, Ledger, SharedLedger};
use crate::skipped_syncs::SkippedSync;

const CLIENTS: u64 = 5;
/// The number of writes after which a client appends to a new key.
const TOKENS_PER_KEY: u64 = 40;
/// The longest padding of an append and of a put. All appends to one key together stay below the limit on a value's size.
const PADDING_BYTES_MAX: (u64, u64) = (150, 6_000);
const CALL_DEADLINE: Duration = Duration::from_millis(1_500);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(8);

/// On a busy machine the load runs up to this many times as long as requested, until [`has_enough_activity`] holds.
const EXTENSION_FACTOR_MAX: u32 = 10;

/// Whether the recording has enough writes, elections and snapshots for its power cuts to be meaningful.
pub(crate) fn has_enough_activity(ledger: &Ledger) -> bool {
    let snapshots = ledger.shown.iter().filter(|shown| shown.at > 0 && shown.snapshot > 0);
    ledger.new_acknowledgement_positions().len() >= 300
        && ledger.new_election_positions().len() >= 3
        && snapshots.count() > 0
}

type Nodes = Arc<Mutex<BTreeMap<u64, Node>>>;

/// Runs the load for `time` on the directories below `dir`.
pub(crate) fn run(
    dir: &Path,
    lie: Option<SkippedSync>,
    seed: u64,
    time: Duration,
    book: &SharedLedger,
) -> Result<Ledger> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    elections::record_elections_in(Some(book.clone()));
    let ended = runtime.block_on(run_clients_and_crashes(dir, lie, seed, time, book));
    elections::record_elections_in(None);
    runtime.shutdown_timeout(Duration::from_secs(5));
    ended?;
    Ok(book.finish())
}

async fn run_clients_and_crashes(
    dir: &Path,
    lie: Option<SkippedSync>,
    seed: u64,
    time: Duration,
    book: &SharedLedger,
) -> Result<()> {
    let members = MemberLayout::for_power_cuts(dir)?;
    let nodes: Nodes = Arc::new(Mutex::new(members.start_nodes(lie).await?));
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for client in 0..CLIENTS {
        let (clerk, book, stop) = (members.clerk(CALL_DEADLINE)?, book.clone(), stop.clone());
        let random = SplitMix64(seed ^ (client + 1) << 32);
        tasks.push(tokio::spawn(
            async move { write_until_stopped(client, clerk, random, &book, &stop).await },
        ));
    }
    let (watched, log, end) = (nodes.clone(), book.clone(), stop.clone());
    tasks.push(tokio::spawn(async move { poll_durability_reports(&watched, &log, &end).await }));

    let crashed = crash_and_restart(&members, lie, &nodes, SplitMix64(seed), time, book).await;
    stop.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.or_broken("ending the load")?;
    }
    let nodes = std::mem::take(&mut *nodes.lock().await);
    tokio::task::block_in_place(|| nodes.into_values().for_each(Node::crash));
    crashed
}

/// Runs one client. Each write has a unique token, and its outcome is recorded in the ledger.
async fn write_until_stopped(
    client: u64,
    clerk: raftmap::Clerk,
    mut random: SplitMix64,
    book: &SharedLedger,
    stop: &AtomicBool,
) {
    let (mut number, generation) = (0, book.lock().generation);
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let replaced = random.below(10) < 3;
        let (key, padding) = match replaced {
            true => (format!("put-{client}-{}", random.below(6)), random.below(PADDING_BYTES_MAX.1)),
            false => (
                format!("app-{generation}-{client}-{}", number / TOKENS_PER_KEY),
                random.below(PADDING_BYTES_MAX.0),
            ),
        };
        let token = format!("<{generation}.{client}.{number}>");
        let value = Bytes::from(format!("{token}{}", "x".repeat(usize::try_from(padding).unwrap_or(0))));
        let (bytes, command_key) = (value, Bytes::from(key.clone()));
        let command = match replaced {
            true => Command::Put { key: command_key, value: bytes },
            false => Command::Append { key: command_key, value: bytes },
        };
        let outcome = clerk.write(command).await;
        let at = book.now();
        let mut ledger = book.lock();
        match outcome {
            Ok(written) => ledger.acked.push(AckedWrite { at, index: written.index, key, token, replaced }),
            Err(Error::Unknown(_)) => _ = ledger.unknown.insert(token),
            Err(_) => _ = ledger.refused.insert(token, at),
        }
    }
}

/// Polls every member for its durable indexes and its count of recycled segments, and records them in the ledger.
async fn poll_durability_reports(nodes: &Nodes, book: &SharedLedger, stop: &AtomicBool) {
    let mut recycled = BTreeMap::new();
    while !stop.load(Ordering::Relaxed) {
        for (&node, running) in &*nodes.lock().await {
            if let Ok(status) = running.node_status().await {
                let safe = status.durable.min(status.committed).0;
                let at = book.now();
                book.lock().shown.push(DurabilityReport { at, node, safe, snapshot: status.snapshot.0 });
            }
            if let Ok(metrics) = running.metrics().await {
                let now = metrics.counters.get("log_segments_recycled").copied().unwrap_or(0);
                // The counter begins anew with each start.
                book.lock().recycled += now.saturating_sub(recycled.insert(node, now).unwrap_or(0));
            }
        }
        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
}

/// Crashes and restarts members: mostly the leader, sometimes a follower for so long that it needs a snapshot, and
/// sometimes all members.
async fn crash_and_restart(
    members: &MemberLayout,
    lie: Option<SkippedSync>,
    nodes: &Nodes,
    mut random: SplitMix64,
    time: Duration,
    book: &SharedLedger,
) -> Result<()> {
    let begin = Instant::now();
    tokio::time::sleep(Duration::from_millis(700)).await;
    while begin.elapsed() < time
        || !has_enough_activity(&book.lock()) && begin.elapsed() < time * EXTENSION_FACTOR_MAX
    {
        tokio::time::sleep(Duration::from_millis(250 + random.below(500))).await;
        let leader = leader(nodes).await.unwrap_or(1);
        let (victims, down) = match random.below(10) {
            0..7 => (vec![leader], 30 + random.below(400)),
            7..9 => (vec![leader % NODES + 1], 1_200),
            _ => ((1..=NODES).collect(), 30),
        };
        let ended: Vec<Node> = {
            let mut nodes = nodes.lock().await;
            victims.iter().filter_map(|id| nodes.remove(id)).collect()
        };
        book.lock().crashes += ended.len() as u64;
        tokio::task::block_in_place(|| ended.into_iter().for_each(Node::crash));
        tokio::time::sleep(Duration::from_millis(down)).await;
        for id in victims {
            let node = members.start_node(id, lie).await?;
            nodes.lock().await.insert(id, node);
        }
    }
    Ok(())
}

async fn leader(nodes: &Nodes) -> Option<u64> {
    nodes.lock().await.values().find_map(Node::leader)
}
