//! A program whose runs are short: its syncs are few, and its background work is finished or not begun.

#![cfg(target_os = "linux")]

use std::ops::Range;
use std::path::Path;

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{Node, OpenOptions};
use raftmap_storage::model::{FsOperation, ModelFs};

use crate::child::run_in_own_process;

const PAIRS: u32 = 4_000;
const LIVE_BYTES: u64 = PAIRS as u64 * 1_020;
const READING_RUN_BYTES_MAX: u64 = 256 << 10;

fn with_tables() -> OpenOptions {
    OpenOptions::new().memory(4 << 20)
}

fn load(map: &Map, rows: Range<u32>) {
    map.load(rows.map(|row| (format!("key/{:04}", row % PAIRS), support::noise(row, 1_000)))).unwrap();
}

fn file_bytes(dir: &Path, prefix: &str) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let chosen = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    chosen.map(|file| file.metadata().unwrap().len()).sum()
}

fn bytes_written_by_reading_run(dir: &Path, options: OpenOptions) -> u64 {
    let written = || -> u64 {
        let counters = std::fs::read_to_string("/proc/self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).unwrap()
    };
    let before = written();
    let map = Map::open_with(dir, options).unwrap();
    assert!(map.get("key/0007").unwrap().is_some());
    map.close().unwrap();
    written() - before
}

#[test]
fn short_runs_keep_the_tables_within_their_bound_and_reading_runs_write_little() {
    run_in_own_process(|dir| {
        let mut rows = 0..PAIRS;
        for _ in 0..30 {
            let map = Map::open_with(dir, with_tables()).unwrap();
            load(&map, rows.clone());
            map.close().unwrap();
            rows = rows.end..rows.end + 300;
            assert!(file_bytes(dir, "table-") < LIVE_BYTES * 17 / 10, "after row {}", rows.start);
            assert!(bytes_written_by_reading_run(dir, with_tables()) < READING_RUN_BYTES_MAX);
        }
    });
}

#[test]
fn a_reading_run_does_not_rewrite_the_rest_of_a_large_segment() {
    run_in_own_process(|dir| {
        let map = Map::open(dir).unwrap();
        load(&map, 0..2_500);
        map.close().unwrap();
        assert!(bytes_written_by_reading_run(dir, OpenOptions::new()) < READING_RUN_BYTES_MAX);
    });
}

#[test]
fn a_restored_map_is_copied_to_a_table_only_by_its_first_open() {
    run_in_own_process(|home| {
        let [backup, dir] = ["backup", "restored"].map(|name| home.join(name));
        let map = Map::open(home.join("map")).unwrap();
        load(&map, 0..PAIRS);
        map.backup(&backup).unwrap();
        map.close().unwrap();
        restore::look(&[backup]).unwrap().restore_alone(&dir, AcceptLostWrites).unwrap();

        Map::open_with(&dir, with_tables()).unwrap().crash();
        assert!(bytes_written_by_reading_run(&dir, with_tables()) < READING_RUN_BYTES_MAX);
        assert!(file_bytes(&dir, "") < LIVE_BYTES * 3 / 2);
    });
}

/// Returns the syncs of the second run on a new disk. Creating the directory, which syncs its parent, counts as one.
async fn syncs_of_open_put_and_close() -> u64 {
    let disk = ModelFs::new(1);
    let kinds = [FsOperation::SyncData, FsOperation::SyncDir, FsOperation::CreateDirAll];
    let mut totals = Vec::<u64>::new();
    for _ in 0..2 {
        let node = Node::open_on(disk.clone(), "/map".into(), OpenOptions::new()).await.unwrap();
        node.put("key", "value").await.unwrap();
        node.shutdown().await.unwrap();
        totals.push(kinds.iter().map(|kind| disk.call_count_of(*kind)).sum());
    }
    totals[1] - totals[0]
}

/// A run that the machine holds up syncs more often, so one run with seven syncs is enough.
#[test]
fn an_open_a_put_and_a_close_take_seven_syncs() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    support::eventually_blocking("a run with seven syncs", || {
        let syncs = runtime.block_on(syncs_of_open_put_and_close());
        if syncs == 7 { Ok(()) } else { Err(syncs) }
    });
}
