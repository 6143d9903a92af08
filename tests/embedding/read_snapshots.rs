//! A read snapshot is charged only for the memory that it keeps alive.

use raftmap::blocking::Map;

#[test]
fn churn_of_a_key_beside_a_large_value_retains_little_memory_for_a_read_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    map.put("report", vec![7; 1 << 20]).unwrap();
    let snapshot = map.snapshot().unwrap();
    for key in ["report/lock", "lock"].repeat(50) {
        map.put(key, "1").unwrap();
        map.delete(key).unwrap();
    }
    let charged = map.node().unwrap().metrics().unwrap().counters["map_read_snapshot_bytes_now"];
    assert!(charged < 4_096, "{charged} bytes");
    assert!(snapshot.get("report").unwrap().is_some());
}
