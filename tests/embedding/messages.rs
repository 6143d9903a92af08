//! A private map's errors advise nothing that such a program does not have. `tests/tidy` checks the texts of all others.

use raftmap::blocking::Map;

#[test]
fn the_error_for_a_damaged_private_map_suggests_a_backup_and_salvage() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    for key in ["first", "second"] {
        map.put(key, format!("the {key} value")).unwrap();
    }
    map.close().unwrap();
    for file in std::fs::read_dir(dir.path()).unwrap().flatten() {
        let mut bytes = std::fs::read(file.path()).unwrap();
        if let Some(at) = bytes.windows(15).take(1 << 16).position(|bytes| bytes == b"the first value") {
            bytes[at] ^= 1;
            std::fs::write(file.path(), bytes).unwrap();
        }
    }
    let message = raftmap::chain(&Map::open(dir.path()).unwrap_err());
    assert!(["damaged", "backup", "restore_alone"].iter().all(|word| message.contains(word)), "{message}");
    assert!(
        !["quorum", "majority", " --", "raftmap restore"].iter().any(|word| message.contains(word)),
        "{message}"
    );
}
