//! Other programs' files under the names that a data directory needs.

use super::*;
use crate::lock_file::encode_lock_holder;
use crate::{find_conflicting_foreign_file, has_log};

const SEGMENT: &str = "seg-0000000000000001.wal";

/// Names and contents.
type Files<'a> = &'a [(&'a str, &'a [u8])];

fn directory_with(files: Files<'_>) -> ModelFs {
    let fs = ModelFs::new(1);
    for (name, content) in files {
        fs.put(&Path::new(DIR).join(name), content.to_vec());
    }
    fs
}

fn assert_conflict(fs: &ModelFs, expected: Option<&str>, case: impl std::fmt::Debug) {
    let (dir, before) = (Path::new(DIR), fs.fingerprint());
    let found = find_conflicting_foreign_file(fs, dir).unwrap();
    assert_eq!(found, expected.map(|name| dir.join(name)), "{case:?}");
    assert_eq!(fs.fingerprint(), before, "{case:?}");
}

#[test]
fn without_a_log_a_file_under_a_reserved_name_is_foreign() {
    let snapshot = snapshot::file_name(Position::new(1, 1));
    for name in ["NODE", "BOOT", "FENCED", "LOCK", "ASIDE", "damaged", SEGMENT, &snapshot] {
        assert_conflict(&directory_with(&[(name, b"some text\n"), ("notes", b"")]), Some(name), name);
    }
    assert_conflict(&directory_with(&[("notes", b"some text\n")]), None, "another name");
    assert_conflict(&directory_with(&[]), None, "no directory");
}

#[test]
fn the_remains_of_a_log_show_that_no_file_beside_them_is_foreign() {
    let (lock, quarantined) = (encode_lock_holder(7), format!("damaged.part/{SEGMENT}"));
    let cases: [(&str, &[u8], _); 6] = [
        ("LOCK", lock.as_bytes(), None),
        ("NODE", b"RAFTNODE", None),
        ("damaged/NODE", b"", None),
        (&quarantined, b"", None),
        ("damaged/notes", b"", Some("CLUSTER")),
        ("LOCK", b"7\n", Some("CLUSTER")),
    ];
    for (name, content, expected) in cases {
        assert_conflict(&directory_with(&[("CLUSTER", b"some text\n"), (name, content)]), expected, name);
    }
}

#[test]
fn a_lock_file_is_foreign_unless_it_is_blank_or_has_a_padded_process_id() {
    let cases: [(&[u8], _); 6] = [
        (b"", None),
        (&[0; 16], None),
        (b"7              \n", None),
        (&[0; 17], Some("LOCK")),
        (b"7\n", Some("LOCK")),
        (b"000000000000007\n", Some("LOCK")),
    ];
    for (content, expected) in cases {
        assert_conflict(&directory_with(&[("LOCK", content)]), expected, content);
    }
}

#[test]
fn beside_a_log_only_text_in_place_of_a_binary_file_is_foreign() {
    let cases: [(&str, &[u8], bool); 7] = [
        ("BOOT", b"some text\n", true),
        ("PEERS", b"a b\n", true),
        ("PEERS", b"a\0b", false),
        ("PEERS", b"RAFTPE", false),
        ("PEERS", b"a", false),
        ("FENCED", b"some text\n", false),
        ("notes", b"some text\n", false),
    ];
    for (name, content, is_foreign) in cases {
        let fs = directory_with(&[("NODE", b"damaged"), (SEGMENT, b"damaged"), (name, content)]);
        assert_conflict(&fs, is_foreign.then_some(name), (name, content));
    }
}

#[test]
fn a_node_file_or_a_segment_counts_as_a_log() {
    for (name, expected) in [("NODE", true), (SEGMENT, true), ("LOCK", false)] {
        assert_eq!(has_log(&directory_with(&[(name, b"")]), Path::new(DIR)).unwrap(), expected, "{name}");
    }
}

#[test]
fn a_quarantine_marker_without_staged_files_leaves_the_log_in_place() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(3, 1, 60);
    log.sync_all();
    drop(log);
    let marker = Path::new(DIR).join("ASIDE");
    fs.put(&marker, b"some text\n".to_vec());
    assert_eq!(open_model(&fs).unwrap().all(), entries(1..=3, 1, 60));
    assert_eq!(fs.peek(&marker).unwrap(), b"some text\n");
}

#[test]
fn a_stop_mark_or_a_boot_counter_with_its_checksum_shows_a_data_directory() {
    let mark = crate::stop_mark::file_name(crate::types::DiskId([7; 16]), SegmentId(1).at(4096));
    assert_conflict(&directory_with(&[(&mark, b"")]), None, "a stop mark");

    let fs = directory_with(&[("notes", b"")]);
    crate::boots::increment_boot_count(&fs, Path::new(DIR)).unwrap();
    assert_conflict(&fs, None, "a boot counter");
    assert!(fs.flip(&Path::new(DIR).join("BOOT"), 0, 1));
    assert_conflict(&fs, Some("BOOT"), "a wrong checksum");
}
