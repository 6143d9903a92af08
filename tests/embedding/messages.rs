//! What a program sees of an error: its message, also from `main`, and no advice that a private map cannot follow. `tests/tidy` checks
//! the texts and the types of all others.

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

/// `main` prints the error that it returns with `{:?}`.
#[test]
fn debug_output_has_the_fields_of_an_error_and_then_its_message_once() {
    let dir = tempfile::tempdir().unwrap();
    let _map = Map::open(dir.path()).unwrap();
    let error = raftmap::Error::from(Map::open(dir.path()).unwrap_err());
    let fields =
        format!("Other(Storage(InUse {{ path: {:?}, pid: Some({}) }}))", dir.path(), std::process::id());
    assert_eq!(format!("{error:?}"), format!("{fields}: {error}"));

    let pretty = format!("{error:#?}");
    assert!(
        pretty.starts_with("Other(\n    Storage(\n") && pretty.ends_with(&format!("\n): {error}")),
        "{pretty}"
    );
}

#[test]
fn debug_output_has_the_message_for_each_shape_of_error() {
    #[track_caller]
    fn check(error: impl std::error::Error, start: &str) {
        let shown = format!("{error:?}");
        assert!(
            shown.starts_with(start) && shown.ends_with(&format!(": {}", raftmap::chain(&error))),
            "{shown}"
        );
    }
    let map = Map::temporary().unwrap();

    check(raftmap::Error::NoLeader, "NoLeader: no leader");
    check("a:0".parse::<raftmap::Address>().unwrap_err(), "Port: no port");
    check("".parse::<raftmap::cluster::ClusterUuid>().unwrap_err(), "ClusterUuidError: ");
    check(map.put_many([("", "")]).unwrap_err(), "PutManyError { results: [Err(TooLarge(\"");
    check(map.load([("", "")]).unwrap_err(), "LoadError { stored: 0, ");
    check(Map::open("/dev/null/map").unwrap_err(), "Storage(Io { ");
}

#[test]
fn debug_output_escapes_the_control_characters_of_a_message() {
    let shown = format!("{:?}", raftmap::Error::Protocol("a\n\x1b[2J".into()));
    assert_eq!(shown, r#"Protocol("a\n\u{1b}[2J"): refused: a\n\u{1b}[2J"#);
}
