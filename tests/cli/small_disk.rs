//! A map that fits in memory, on a disk that is smaller than that memory.

use serde_json::json;
use support::SingleNode;

/// What a value is refused with on a disk that has no room for it.
const NO_ROOM: &str = "too small for another copy of the map";

/// Puts a pair, and waits while the disk lacks room for it. Returns whether it had to wait. Any other error fails the test.
#[track_caller]
fn put_once_there_is_room(node: &SingleNode, key: &str, value: &str) -> bool {
    let mut has_waited = false;
    support::eventually_blocking("room for a put", || {
        let ended = node.call(&["put", key, value]);
        if ended.code == Some(0) {
            return true;
        }
        let refusal = ended.expect_code(4).stderr;
        assert!(refusal.contains(NO_ROOM), "{refusal}");
        has_waited = true;
        false
    });
    has_waited
}

#[test]
fn a_map_at_its_default_quota_is_overwritten_and_deleted() {
    let node = SingleNode::start(&["--memory", "1GiB", "--disk-quota", "40MiB"]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pairs.jsonl");
    let import = |keys: std::ops::Range<u32>| {
        let pair = |key| format!("{}\n", json!({ "key": format!("{key:04}"), "value": "v".repeat(50_000) }));
        std::fs::write(&file, keys.map(pair).collect::<String>()).unwrap();
        node.call(&["import", file.to_str().unwrap(), "--partial", "--overwrite"])
    };
    let batches =
        (0..40).take_while(|batch| import(batch * 20..(batch + 1) * 20).code == Some(0)).count() as u32;
    assert!((11..=14).contains(&batches), "{batches} MB fit");
    let refused = import(900..940).expect_code(4);
    assert!(refused.stderr.contains("the size of the disk (40 MiB)"), "{refused:?}");
    assert!(refused.stderr.contains("--disk-quota"), "{refused:?}");

    for _ in 0..5 {
        import(0..batches * 20).expect_code(0);
    }
    node.call(&["delete", "--all"]).expect_code(0);
    import(0..200).expect_code(0);
}

/// Each segment of the log must hold the largest value, so the smallest log takes half of this disk.
#[test]
fn a_tiny_disk_refuses_values_before_its_quota_and_keeps_space_for_its_log() {
    let node = SingleNode::start(&["--memory", "1GiB", "--disk-quota", "8MiB"]);
    let value = "v".repeat(80_000);
    let put = |key: usize| node.call(&["put", &key.to_string(), &value]);

    let keys = (0..100).take_while(|key| put(*key).code == Some(0)).count();
    assert!((15..30).contains(&keys), "{keys} values fit");
    let refusal = put(keys).expect_code(4).stderr;
    assert!(refusal.contains(NO_ROOM) && refusal.contains("--disk-quota"), "{refusal}");

    for key in keys - 3..keys {
        node.call(&["delete", &key.to_string()]).expect_code(0);
    }
    // The deletes make room only once a snapshot has followed them, and the next snapshot may be slow too.
    let waits = (0..60).filter(|_| put_once_there_is_room(&node, "0", &value)).count();
    assert!(waits <= 2, "{waits} of 60 overwrites were refused");
}

#[test]
fn a_map_under_a_raised_quota_takes_writes_again_once_a_tenth_of_it_is_deleted() {
    // The map stays in memory, or moves to tables.
    for memory in ["1GiB", "32MiB"] {
        let node = SingleNode::start(&["--memory", memory, "--disk-quota", "64MiB"]);
        node.call(&["quota", "1GiB"]).expect_code(0);
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pairs.jsonl");
        let mut random = raftmap::storage::random::SplitMix64(1);
        let value: String = (0..100_000).map(|_| char::from(b'0' + (random.draw() % 43) as u8)).collect();
        let import = |batch: usize| {
            let pair = |key| format!("{}\n", json!({ "key": format!("{batch:03}/{key}"), "value": value }));
            std::fs::write(&file, (0..10).map(pair).collect::<String>()).unwrap();
            node.call(&["import", file.to_str().unwrap(), "--partial"])
        };

        let batches = (0..64).take_while(|batch| import(*batch).code == Some(0)).count();
        assert!((22..32).contains(&batches), "{batches} MB fit with {memory}");
        for batch in 0..batches.div_ceil(10) {
            node.call(&["delete", "--prefix", &format!("{batch:03}/")]).expect_code(0);
        }
        put_once_there_is_room(&node, "a", "1");
    }
}
