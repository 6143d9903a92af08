//! A pinned directory of real files: read-only, read without locks, and copied by hard links.

use std::io::ErrorKind;

use super::*;
use crate::fs::File;
use crate::os::{OsFs, PinnedDirFs};

fn append_entries(dir: &Path, count: u64) {
    let mut log = Log::open(&PinnedDirFs::new(dir), dir, options()).unwrap();
    log.hard_state(1, None);
    log.entries(count, 1, 60);
    log.sync_all();
}

#[test]
fn no_hard_link_leads_into_or_out_of_a_read_only_directory() {
    let [inside, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let writable = PinnedDirFs::new(inside.path());
    let read_only = writable.clone().read_only_with_memory_overlay();
    for (from, to) in [(&inside, &outside), (&outside, &inside)] {
        let (file, link) = (from.path().join("file"), to.path().join("link"));
        std::fs::write(&file, "content").unwrap();
        assert_eq!(read_only.link(&file, &link).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        assert!(!link.exists());

        writable.link(&file, &link).unwrap();
        assert_eq!(std::fs::read(&link).unwrap(), b"content");
    }
}

#[test]
fn a_file_is_retired_for_reuse_only_in_a_writable_directory() {
    let temp = tempfile::tempdir().unwrap();
    let (fs, path) = (PinnedDirFs::new(temp.path()), temp.path().join("file"));
    std::fs::write(&path, "content").unwrap();
    let read_only = fs.clone().read_only_with_memory_overlay();
    assert_eq!(read_only.retire(&path).unwrap_err().kind(), ErrorKind::Unsupported);
    assert!(path.exists());

    let retired = fs.retire(&path).unwrap();
    assert_eq!(retired.map().unwrap(), "content");
    assert!(!path.exists());
}

#[test]
fn writes_to_a_copy_made_of_hard_links_leave_the_original_log_unchanged() {
    let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    append_entries(original.path(), 3);
    for name in OsFs.list(original.path()).unwrap() {
        std::fs::hard_link(original.path().join(&name), copy.path().join(&name)).unwrap();
    }

    append_entries(copy.path(), 2);
    for (dir, last) in [(original, 3), (copy, 5)] {
        assert_eq!(Log::open(&OsFs, dir.path(), options()).unwrap().all(), entries(1..=last, 1, 60));
    }
}

#[test]
fn an_unlocked_reader_recovers_the_log_and_keeps_a_file_that_is_unlinked_later() {
    let temp = tempfile::tempdir().unwrap();
    append_entries(temp.path(), 3);
    let reader = PinnedDirFs::new(temp.path()).read_only_with_memory_overlay().unlocked();
    assert!(!reader.was_overtaken(), "it has read nothing yet");
    assert_eq!(Log::open(&reader, temp.path(), options()).unwrap().all(), entries(1..=3, 1, 60));
    assert!(!reader.was_overtaken());

    std::fs::remove_file(temp.path().join("NODE")).unwrap();
    assert!(reader.was_overtaken());
    assert_eq!(crate::read_data_dir_identity(&reader, temp.path()).unwrap(), IDENTITY);
}
