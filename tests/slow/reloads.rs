//! A private map stays within its memory, however often its tables are loaded into memory.

#![cfg(target_os = "linux")]

use std::ops::Range;
use std::path::Path;

use raftmap::blocking::Map;
use raftmap::{Keys, OpenOptions};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::child::run_in_own_process;

const LOADS: u32 = 25;
/// With so many rows, the map fits into its memory share. With [`LARGE_ROWS`] it must give up its resident copy.
const SMALL_ROWS: u32 = 12_000;
const LARGE_ROWS: u32 = 17_000;

fn key(row: u32) -> String {
    format!("{row:06}")
}

fn store(map: &Map, rows: Range<u32>) {
    map.load(rows.map(|row| (key(row), [7; 2_000]))).unwrap();
}

/// Opens the map in a process that aborts if it takes a quarter more than the map's memory.
fn open(dir: &Path) -> Map {
    setrlimit(Resource::Data, Rlimit { current: Some(200 << 20), ..getrlimit(Resource::Data) }).unwrap();
    Map::open_with(dir, OpenOptions::new().memory(160 << 20)).unwrap()
}

/// Reads the map, and returns whether that has needed no block of a table.
fn reads_from_memory(map: &Map) -> bool {
    let blocks = || {
        let counters = map.node().unwrap().metrics().unwrap().counters;
        counters["map_cache_hits"] + counters["map_cache_misses"]
    };
    let before = blocks();
    for row in (0..SMALL_ROWS).step_by(20) {
        map.get(key(row)).unwrap().unwrap();
    }
    blocks() == before
}

/// Reads until the map, which has no resident copy, has loaded one. Then overwrites half of it.
fn load_and_overwrite(map: &Map) {
    support::eventually_blocking("the map is in memory", || reads_from_memory(map).then_some(()));
    store(map, 0..SMALL_ROWS / 2);
}

#[test]
fn a_map_that_outgrows_its_resident_copy_again_and_again_stays_within_its_memory() {
    run_in_own_process(|dir| {
        let map = open(dir);
        store(&map, 0..SMALL_ROWS);
        for load in 0..LOADS {
            store(&map, SMALL_ROWS..LARGE_ROWS);
            support::eventually_blocking("the map is on disk", || (!reads_from_memory(&map)).then_some(()));
            map.delete_all(Keys::range(key(SMALL_ROWS)..key(LARGE_ROWS))).unwrap();

            // Idle threads end after a second, and others take their place.
            if load % 2 == 0 {
                support::pause_blocking(std::time::Duration::from_millis(1_200));
            }
            load_and_overwrite(&map);
        }
    });
}

#[test]
fn a_map_that_is_opened_and_loaded_again_and_again_stays_within_its_memory() {
    run_in_own_process(|dir| {
        let map = open(dir);
        store(&map, 0..SMALL_ROWS);
        map.close().unwrap();

        for _ in 0..LOADS {
            let map = open(dir);
            assert!(!reads_from_memory(&map));
            load_and_overwrite(&map);
            map.close().unwrap();
        }
    });
}
