//! The options for memory and for the log's bound.

use raftmap::blocking::Map;
use raftmap::errors::{MemberError, StartError};
use raftmap::{Error, OpenOptions};
use support::DEADLINE;

#[tokio::test]
async fn the_quota_is_a_third_of_the_disk_also_for_a_map_that_fits_in_memory() {
    for disk_bytes in [24 << 20, 600 << 20] {
        // Other programs have taken half of it.
        let disk = raftmap_storage::model::ModelFs::new(1);
        disk.set_size(disk_bytes);
        disk.set_quota(Some(disk_bytes / 2));
        let map =
            raftmap::Node::open_on(disk, "/map".into(), OpenOptions::new().memory(64 << 20)).await.unwrap();
        let found = map.quota().await.unwrap();
        assert_eq!(found.limit, Some(disk_bytes / 3), "{found:?}");
        assert!(found.set_by.unwrap().to_string().contains("the size of the disk"), "{found:?}");
    }
}

#[test]
fn implausibly_small_memory_and_quota_sizes_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for bytes in [0, 4_096] {
        let refused = Map::open_with(dir.path(), OpenOptions::new().memory(bytes));
        assert!(matches!(refused, Err(StartError::Options(_))), "{refused:?}");
    }
    let map = Map::open_with(dir.path(), OpenOptions::new().memory(1 << 20)).unwrap().with_deadline(DEADLINE);
    for bytes in [0, 2, 64] {
        assert!(matches!(map.set_quota(Some(bytes)), Err(MemberError::Refused(_))), "{bytes}");
    }
    map.set_quota(Some(65)).unwrap();
    map.put("a", "").unwrap();
}

#[test]
fn locks_semaphores_elections_and_claims_work_beyond_the_quota() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap().with_deadline(DEADLINE);
    map.put("full", vec![0; 500_000]).unwrap();
    map.set_quota(Some(1)).unwrap();
    let (lease, within) = (map.lease(DEADLINE).unwrap(), map.within("app/").lease(DEADLINE).unwrap());
    let _held = [
        lease.lock("lock").unwrap(),
        within.try_lock("tried").unwrap().unwrap(),
        lease.permit("semaphore", 2).unwrap(),
        lease.campaign("election", "me").unwrap(),
        within.claim("claim", "me").unwrap().unwrap(),
    ];
    assert!(lease.try_lock("lock").unwrap().is_none());
    assert!(matches!(map.put_for("cached", "", DEADLINE), Err(Error::QuotaExceeded { .. })));
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[test]
fn a_map_moves_to_tables_early_under_a_limit_on_address_space() {
    use rustix::process::{Resource, Rlimit, setrlimit};
    crate::child::run_in_own_process(|dir| {
        // What the threads leave of the limit must not depend on the size of this program.
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib: u64 =
            status.split("VmSize:").nth(1).unwrap().split_whitespace().next().unwrap().parse().unwrap();
        let limit = kib * 1024 + (440 << 20);
        setrlimit(Resource::As, Rlimit { current: Some(limit), maximum: None }).unwrap();
        let map = Map::open(dir).unwrap().with_deadline(DEADLINE);
        let has_table = || {
            std::fs::read_dir(dir)
                .unwrap()
                .any(|file| file.unwrap().file_name().to_string_lossy().starts_with("table-"))
        };
        for number in 0..400_u32 {
            map.put(number.to_be_bytes(), vec![0; 100_000]).unwrap();
        }
        assert!(has_table());
        assert_eq!(map.pairs(raftmap::Keys::all()).map(Result::unwrap).count(), 400);
        let left_to_the_program = Vec::<u8>::new().try_reserve_exact(280 << 20);
        assert!(left_to_the_program.is_ok(), "the allocator has reserved an arena for each thread");
        map.close().unwrap();
    });
}

#[test]
fn the_directory_stays_within_the_bound_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let options = OpenOptions::new().max_raft_state(1 << 20);
    let map = Map::open_with(dir.path(), options).unwrap().with_deadline(DEADLINE);
    for _ in 0..300 {
        map.put("key", vec![0; 100_000]).unwrap();
    }
    map.close().unwrap();
    let files = std::fs::read_dir(dir.path()).unwrap().flatten();
    let bytes: u64 = files.map(|file| file.metadata().unwrap().len()).sum();
    assert!(bytes < 12 << 20, "{bytes} bytes after 30 MB of writes");

    let refused = Map::open_with(dir.path(), OpenOptions::new().max_raft_state(1));
    assert!(matches!(refused, Err(StartError::Config(_))), "{refused:?}");
}
