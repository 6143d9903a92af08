//! A map that fits in memory, on a disk that is smaller than that memory.

use serde_json::json;
use support::SingleNode;

#[test]
fn a_map_at_its_default_quota_is_overwritten_and_deleted() {
    let node = SingleNode::start(&["--memory", "1GiB", "--disk-quota", "40MiB"]);
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pairs.jsonl");
    let import = |keys: std::ops::Range<u32>| {
        let pair = |key| format!("{}\n", json!({ "key": format!("{key:04}"), "value": "v".repeat(50_000) }));
        std::fs::write(&file, keys.map(pair).collect::<String>()).unwrap();
        node.call(&["import", file.to_str().unwrap(), "--partial"])
    };
    let batches =
        (0..40).take_while(|batch| import(batch * 20..(batch + 1) * 20).code == Some(0)).count() as u32;
    assert!((11..=14).contains(&batches), "{batches} MB fit");
    let refused = import(900..940).expect_code(4);
    assert!(refused.stderr.contains("the space on the disk"), "{refused:?}");

    for _ in 0..5 {
        import(0..batches * 20).expect_code(0);
    }
    node.call(&["delete", "--all"]).expect_code(0);
    import(0..200).expect_code(0);
}

/// Each segment of the log must hold the largest value, so the smallest log takes half of this disk.
#[test]
fn a_map_at_its_default_quota_leaves_a_tiny_disk_space_for_its_log() {
    let node = SingleNode::start(&["--memory", "1GiB", "--disk-quota", "8MiB"]);
    let value = "v".repeat(80_000);
    let put = |key: u32| node.call(&["put", &key.to_string(), &value]);

    let keys = (0..100).take_while(|key| put(*key).code == Some(0)).count();
    assert!((20..30).contains(&keys), "{keys} values fit");
    for _ in 0..60 {
        support::eventually_blocking("an overwrite", || put(0).code == Some(0));
    }
}
