//! A large private map opens without reading its pairs, and a long run reads them from memory.

use std::collections::BTreeMap;
use std::path::Path;

use raftmap::{Keys, Node, OpenOptions};
use raftmap_storage::model::{FsOperation, ModelFs};
use support::{eventually, noise};

/// Together a little more than the 4 MiB from which a map moves to tables.
const PAIRS: u32 = 1_100;
const VALUE_BYTES: usize = 4_000;
/// The most that a run with one get may read from tables: their indexes and a block, but not a sixteenth of the pairs.
const SHORT_RUN_BYTES_MAX: usize = 256 << 10;

fn key(number: u32) -> String {
    format!("key/{number:04}")
}

/// Returns a disk on which a map stays in memory for as long as it fits there.
pub(crate) fn small_disk() -> ModelFs {
    let disk = ModelFs::new(1);
    disk.set_size(1_000 << 20);
    disk.set_quota(Some(1_000 << 20));
    disk
}

async fn open(disk: &ModelFs, options: OpenOptions) -> Node {
    Node::open_on(disk.clone(), "/map".into(), options).await.unwrap()
}

/// Returns an open map that has just been filled.
async fn fill(disk: &ModelFs, options: OpenOptions) -> Node {
    let node = open(disk, options).await;
    node.put_many((0..PAIRS).map(|number| (key(number), noise(number, VALUE_BYTES)))).await.unwrap();
    node
}

/// Returns the bytes of the files whose names begin with `prefix`.
fn file_bytes(disk: &ModelFs, prefix: &str) -> usize {
    let is_chosen = |path: &Path| path.file_name().unwrap().to_string_lossy().starts_with(prefix);
    disk.files().iter().filter(|path| is_chosen(path)).map(|path| disk.peek(path).unwrap().len()).sum()
}

/// Returns the bytes that were read or mapped from tables since [`ModelFs::keep_trace`].
fn bytes_read_from_tables(disk: &ModelFs) -> usize {
    let mut bytes = 0;
    for call in disk.trace() {
        let is_table = call.path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("table-"));
        match (call.op, call.range) {
            (FsOperation::ReadAt, Some((_, length))) if is_table => bytes += length,
            (FsOperation::Map, _) if is_table => bytes += disk.peek(&call.path).unwrap().len(),
            _ => {}
        }
    }
    bytes
}

async fn counters(node: &Node) -> BTreeMap<String, u64> {
    node.metrics().await.unwrap().counters
}

/// Reads every pair, and returns how many blocks of tables that took.
async fn blocks_to_read_all(node: &Node) -> u64 {
    let blocks = async || {
        let counters = counters(node).await;
        counters["map_cache_hits"] + counters["map_cache_misses"]
    };
    let before = blocks().await;
    for number in 0..PAIRS {
        assert_eq!(node.get(key(number)).await.unwrap().unwrap().value.len(), VALUE_BYTES);
    }
    blocks().await - before
}

#[tokio::test]
async fn a_short_run_reads_neither_the_pairs_nor_a_long_log_and_the_one_after_a_kill_merges_nothing() {
    let disk = ModelFs::new(1);
    fill(&disk, OpenOptions::new()).await.shutdown().await.unwrap();
    assert!(file_bytes(&disk, "table-") > 4 << 20);

    for round in 0..4u32 {
        let node = open(&disk, OpenOptions::new()).await;
        node.put_many((0..100).map(|number| (key(number * 11), noise(round, VALUE_BYTES)))).await.unwrap();
        node.crash();

        let node = open(&disk, OpenOptions::new()).await;
        assert_eq!(counters(&node).await["map_merges_now"] + counters(&node).await["map_table_merges"], 0);
        node.shutdown().await.unwrap();

        disk.keep_trace();
        let node = open(&disk, OpenOptions::new()).await;
        assert_eq!(node.get(key(11)).await.unwrap().unwrap().value, noise(round, VALUE_BYTES));
        assert!(counters(&node).await["log_bytes"] < 128 << 10);
        node.shutdown().await.unwrap();
        let bytes = bytes_read_from_tables(&disk);
        assert!((VALUE_BYTES..SHORT_RUN_BYTES_MAX).contains(&bytes), "{bytes} bytes were read from tables");
    }
}

#[tokio::test]
async fn a_run_that_fills_a_map_or_reads_much_of_it_needs_no_table_for_its_reads() {
    let disk = ModelFs::new(1);
    let node = fill(&disk, OpenOptions::new()).await;
    node.compact().await.unwrap();
    assert_eq!(blocks_to_read_all(&node).await, 0);
    node.shutdown().await.unwrap();

    for options in [OpenOptions::new(), OpenOptions::new().read_only()] {
        let node = open(&disk, options).await;
        assert!(blocks_to_read_all(&node).await > 0);
        eventually("the map is in memory", async || blocks_to_read_all(&node).await == 0).await;
        assert_eq!(node.count(Keys::all()).await.unwrap(), u64::from(PAIRS));
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_map_that_outgrows_its_memory_gives_up_its_copy() {
    // The memory share is 5 MiB, and the map outgrows it at 5.6.
    let node = fill(&ModelFs::new(1), OpenOptions::new().memory(30 << 20)).await;
    node.compact().await.unwrap();
    assert_eq!(blocks_to_read_all(&node).await, 0);

    node.put_many((PAIRS..PAIRS + 400).map(|number| (key(number), noise(number, VALUE_BYTES))))
        .await
        .unwrap();
    for _ in 0..3 {
        assert!(blocks_to_read_all(&node).await >= u64::from(PAIRS));
    }
}

#[tokio::test]
async fn a_map_on_a_small_disk_stays_in_memory() {
    let disk = small_disk();
    fill(&disk, OpenOptions::new()).await.shutdown().await.unwrap();
    assert_eq!(file_bytes(&disk, "table-"), 0);
}
