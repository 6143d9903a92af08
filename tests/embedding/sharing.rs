//! Maps share the memory and the descriptors of their process, and what cannot fit gets an error that names the limit.

#![cfg(target_os = "linux")]

use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::{Barrier, Mutex};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::{Limit, StartError};
use raftmap::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write,
};
use raftmap::{Error, Node, OpenOptions, Transaction};
use raftmap_storage::model::ModelFs;
use raftmap_storage::types::Position;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use support::{eventually_blocking, noise};

use crate::child::run_in_own_process;

fn set_limit(resource: Resource, limit: u64) {
    setrlimit(resource, Rlimit { current: Some(limit), ..getrlimit(resource) }).unwrap();
}

/// Stores these kilobytes, in key order.
fn load(map: &Map, rows: Range<u32>) -> raftmap::Result<()> {
    map.load(rows.map(|row| (format!("key/{row:08}"), noise(row, 1_000)))).map(drop).map_err(Error::from)
}

/// Returns whether a get of the first key needs no block of a table.
fn reads_from_memory(map: &Map) -> bool {
    let blocks = || {
        let counters = map.node().unwrap().metrics().unwrap().counters;
        counters["map_cache_hits"] + counters["map_cache_misses"]
    };
    let before = blocks();
    map.get("key/00000000").unwrap().unwrap();
    blocks() == before
}

#[test]
fn ten_maps_that_each_fit_in_memory_move_to_tables_when_together_they_do_not() {
    run_in_own_process(|home| {
        set_limit(Resource::Data, 320 << 20);
        let maps: Vec<Map> = (0..10).map(|map| Map::open(home.join(map.to_string())).unwrap()).collect();
        for map in &maps {
            load(map, 0..25_000).unwrap();
        }
        assert!(maps.iter().all(|map| map.get("key/00000007").unwrap().is_some()));
    });
}

#[test]
fn an_open_is_refused_before_the_threads_of_many_maps_use_up_the_limit() {
    run_in_own_process(|home| {
        set_limit(Resource::Data, 200 << 20);
        let mut maps = Vec::new();
        let refusal = loop {
            match Map::open(home.join(maps.len().to_string())) {
                Ok(map) => maps.push(map),
                Err(error) => break error,
            }
        };
        assert!(matches!(&refusal, StartError::Memory(why) if why.contains("fewer maps")), "{refusal}");
        for map in &maps {
            load(map, 0..1_000).unwrap();
        }
    });
}

#[test]
fn an_idle_map_stays_in_memory_beside_a_tiny_one_and_moves_to_tables_beside_one_that_grows() {
    run_in_own_process(|home| {
        set_limit(Resource::Data, 160 << 20);
        let idle = Map::open(home.join("idle")).unwrap();
        // Three quarters of the size at which one map moves.
        let kilobytes =
            (idle.node().unwrap().metrics().unwrap().memory().limit_bytes.unwrap() / 8 / 1_100) as u32;
        load(&idle, 0..kilobytes).unwrap();
        let other = Map::open(home.join("other")).unwrap();
        load(&other, 0..100).unwrap();
        idle.compact().unwrap();
        assert!(reads_from_memory(&idle));

        load(&other, 0..kilobytes * 2 / 3).unwrap();
        eventually_blocking("the idle map reads its tables", || (!reads_from_memory(&idle)).then_some(()));
    });
}

#[test]
fn maps_divide_the_open_file_limit_among_their_tables() {
    run_in_own_process(|home| {
        set_limit(Resource::Nofile, 128);
        let open = |map: u32| Map::open_with(home.join(map.to_string()), OpenOptions::new().memory(2 << 20));
        let maps: Vec<Map> = (0..4).map(|map| open(map).unwrap()).collect();
        for round in 0..40 {
            for map in &maps {
                load(map, round * 120..(round + 1) * 120).unwrap();
            }
        }
    });
}

#[test]
fn maps_with_more_tables_than_their_process_has_descriptors_open_and_go_through_short_runs() {
    const MAPS: u32 = 6;
    const LIMIT: u64 = 80;
    run_in_own_process(|home| {
        let open = |map: u32| Map::open_with(home.join(map.to_string()), OpenOptions::new().memory(2 << 20));
        let tables = |map: u32| {
            let names = std::fs::read_dir(home.join(map.to_string())).unwrap();
            names
                .filter(|file| file.as_ref().unwrap().file_name().to_str().unwrap().starts_with("table-"))
                .count()
        };

        // Alone in the process, a map keeps each table of a load in key order. A slow disk makes fewer and larger ones.
        let mut rows = 0;
        while rows == 0 || tables(0) as u64 * u64::from(MAPS) <= LIMIT - 30 {
            assert!(rows < 20_000, "{} tables", tables(0));
            let map = open(0).unwrap();
            for _ in 0..16 {
                load(&map, rows..rows + 150).unwrap();
                rows += 150;
            }
            map.close().unwrap();
        }
        for map in 1..MAPS {
            support::copy_dir(&home.join("0"), &home.join(map.to_string()));
        }

        set_limit(Resource::Nofile, LIMIT);
        for run in 0..4 {
            let maps: Vec<Map> = (0..MAPS).map(|map| open(map).unwrap()).collect();
            for map in maps {
                // The first run only reads.
                load(&map, 0..run.min(1) * 140).unwrap();
                assert_eq!(map.len().unwrap(), u64::from(rows));
                map.close().unwrap();
            }
        }
    });
}

#[test]
fn without_a_descriptor_writes_fail_with_the_limit_and_resume_by_themselves() {
    run_in_own_process(|home| {
        set_limit(Resource::Nofile, 128);
        let map = Map::open_with(home, OpenOptions::new().memory(2 << 20)).unwrap();
        let taken: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
        let put = |row: u32| map.put(format!("key/{row}"), noise(row, 10_000)).map(drop);
        let mut errors = (0..).filter_map(|row| put(row).err());
        let mut next_error = || errors.next().unwrap();
        let mut refusal = next_error();
        while matches!(refusal, Error::Unknown(_)) {
            assert!(refusal.to_string().contains("raise `ulimit -n`"), "{refusal}");
            refusal = next_error();
        }
        let compaction = map.compact().unwrap_err();
        assert_eq!(compaction.limit(), Some(Limit::Descriptors), "{compaction}");
        assert_eq!(refusal.limit(), Some(Limit::Descriptors), "{refusal}");
        drop(taken);
        eventually_blocking("writes resume", || put(0).ok());
    });
}

/// Each thread stays alive, and so keeps its own arena in glibc's allocator.
#[test]
fn maps_that_are_filled_by_one_thread_after_another_reuse_the_same_memory() {
    const MAP_BYTES: u64 = 4 << 20;
    let mapped_bytes = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let field = status.lines().find_map(|line| line.strip_prefix("VmData:")).unwrap();
        field.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10
    };
    let fill_and_drop = || {
        let mut map = StateMachine::new(Limits::default());
        let owner = SessionOwner([1; 16]);
        let writes = (1..=MAP_BYTES / 16_000).map(|sequence| {
            let command = Command::Put { key: sequence.to_string().into(), value: vec![7; 16_000].into() };
            let id = RequestId { session: SessionId(1), sequence, acked_below: sequence };
            Request::Write { owner, write: Write { id, command } }
        });
        for (index, request) in (1..).zip([Request::Open { owner }].into_iter().chain(writes)) {
            map.apply(Position::new(index, 1), Proposal { at: LogTime(0), request }).unwrap();
        }
        assert!(map.data_bytes() > MAP_BYTES / 10 * 9);
    };

    run_in_own_process(|_| {
        let turn = Mutex::new(());
        let step = Barrier::new(7);
        let grown = std::thread::scope(|scope| {
            for _ in 0..6 {
                scope.spawn(|| {
                    step.wait();
                    step.wait();
                    let filled = turn.lock().map(|_turn| std::panic::catch_unwind(fill_and_drop));
                    step.wait();
                    filled.unwrap().unwrap();
                });
            }
            step.wait();
            let before = mapped_bytes();
            step.wait();
            step.wait();
            mapped_bytes().saturating_sub(before)
        });
        assert!(grown < 2 * MAP_BYTES, "{grown} bytes after six maps of {MAP_BYTES}");
    });
}

#[track_caller]
fn assert_lacks_memory(dir: &Path, options: OpenOptions, cause: &str) {
    match Map::open_with(dir, options.memory(2 << 20)) {
        Err(StartError::Memory(why)) => {
            assert!(why.contains(cause) && why.contains("may use 2 MiB"), "{why}")
        }
        other => panic!("{:?}", other.err()),
    }
}

#[test]
fn a_read_only_open_of_a_log_or_a_snapshot_beyond_its_memory_is_refused() {
    for is_compacted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let map = Map::open(dir.path()).unwrap();
        load(&map, 0..3_000).unwrap();
        if is_compacted {
            map.compact().unwrap();
        }
        map.close().unwrap();
        assert_lacks_memory(dir.path(), OpenOptions::new().read_only(), "read-only");

        Map::open_with(dir.path(), OpenOptions::new().memory(2 << 20)).unwrap().close().unwrap();
        let moved = Map::open_with(dir.path(), OpenOptions::new().read_only().memory(2 << 20)).unwrap();
        assert_eq!(moved.len().unwrap(), 3_000);
    }
}

#[tokio::test]
async fn an_open_with_neither_the_memory_for_the_map_nor_the_room_for_a_table_names_the_disk() {
    let disk = ModelFs::new(1);
    let open = |options| Node::open_on(disk.clone(), "/map".into(), options);
    let map = open(OpenOptions::new()).await.unwrap();
    map.load((0..3_000_u32).map(|row| (format!("key/{row:08}"), noise(row, 1_000)))).await.unwrap();
    map.compact().await.unwrap();
    map.shutdown().await.unwrap();
    disk.set_quota(Some(disk.used() + (1 << 20)));
    let refusal = open(OpenOptions::new().memory(2 << 20)).await.err();
    assert!(
        matches!(&refusal, Some(StartError::Memory(why)) if why.contains("disk has no room")),
        "{refusal:?}"
    );
}

#[test]
fn an_open_whose_ttls_do_not_fit_in_memory_loses_nothing() {
    for is_compacted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let map = Map::open(dir.path()).unwrap();
        for batch in 0..80 {
            let put = |all: Transaction, key| {
                all.put_for(format!("{batch}/{key}"), [7; 100], Duration::from_secs(3_600))
            };
            map.apply((0..500).fold(Transaction::new(), put)).unwrap();
        }
        if is_compacted {
            map.compact().unwrap();
        }
        map.close().unwrap();
        let map = Map::open_with(dir.path(), OpenOptions::new().memory(2 << 20)).unwrap();
        assert_eq!(map.len().unwrap(), 40_000);
        assert!(map.get_with_ttl(["7/7"]).unwrap().remove(0).unwrap().left.is_some());
    }
}
