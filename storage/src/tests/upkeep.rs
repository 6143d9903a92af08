//! The stop mark, and files that another program deletes under an open log.

use super::*;
use crate::model::FsOperation;
use crate::table::{BlockCache, TableDir, TableName};

fn path_of(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

/// A log with a snapshot, a table, sealed segments and a spare, which holds its files.
fn log_with_every_kind_of_file(fs: &ModelFs) -> (Log<ModelFs>, TableDir<ModelFs>) {
    let mut log = open_model(fs).unwrap();
    log.wal.hold_files(&[]);
    log.hard_state(1, None);
    log.entries(10, 1, 60);
    log.sync_all();
    let tables = TableDir::new(fs.clone(), Path::new(DIR), log.wal.disk_id(), BlockCache::new(0))
        .guarded(log.wal.guard());
    tables.create(TableName { after: 0, through: 5 }, 0).unwrap().publish().unwrap();
    log.snapshot(5, 1, false);
    log.entries(100, 1, 60);
    log.sync_all();
    assert!(segments(fs).len() > 3);
    (log, tables)
}

#[test]
fn a_log_that_ends_before_its_stop_mark_is_refused() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    let earlier = fs.peek(&segment(1)).unwrap();
    log.entries(1, 1, 60);
    log.sync_all();
    log.wal.close().unwrap();
    drop(log);
    open_model(&fs).unwrap().wal.close().unwrap();
    assert_eq!(fs.files().iter().filter(|path| path.to_string_lossy().contains("/end-")).count(), 1);

    fs.put(&segment(1), earlier);
    let refusal = open_model(&fs).map(drop).unwrap_err().to_string();
    assert!(
        refusal.contains("seg-0000000000000001.wal") && refusal.contains("when it was last stopped"),
        "{refusal}"
    );
    assert_eq!(crate::verify(fs.clone(), Path::new(DIR), drop).unwrap_err().to_string(), refusal);
    assert!(crate::salvage(fs.clone(), Path::new(DIR), KEEP).unwrap().may_have_lost_tail_entries());
}

/// The rounds fill several segments, and end at every kind of place in them.
#[test]
fn the_log_ends_at_its_stop_mark_from_a_close_until_the_next_write() {
    let fs = ModelFs::new(1);
    let is_closed = || {
        let names = fs.list(Path::new(DIR)).unwrap();
        let open = |name: &str| fs.open(&Path::new(DIR).join(name), false);
        let mut marks = names.iter().filter_map(|name| crate::stop_mark::parse_file_name(name));
        marks.any(|(disk, end)| crate::stop_mark::is_at_end(disk, end, open).unwrap())
    };

    for term in 1..100 {
        let mut log = open_model(&fs).unwrap();
        log.hard_state(term, None);
        log.sync_all();
        assert!(!is_closed(), "{term}");

        if term % 2 == 0 {
            log.wal.waive_last_witness();
        }
        log.wal.close().unwrap();
        assert!(is_closed(), "{term}");
    }
}

#[test]
fn a_later_stop_moves_the_mark_without_a_sync_and_any_power_cut_leaves_the_log_whole() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.sync_all();
    log.wal.close().unwrap();
    drop(log);
    let earlier = fs.peek(&segment(1)).unwrap();

    let mut log = open_model(&fs).unwrap();
    log.entries(1, 1, 60);
    log.sync_all();
    log.wal.waive_last_witness();
    let syncs = || fs.call_count_of(FsOperation::SyncData) + fs.call_count_of(FsOperation::SyncDir);
    let syncs_before = syncs();
    log.wal.close().unwrap();
    drop(log);
    assert_eq!(syncs(), syncs_before);

    assert!(fs.power_cut_outcome_count() > 1);
    for after in fs.power_cut_outcomes(200, 1) {
        assert_eq!(open_model(&after).unwrap().all(), entries(1..=1, 1, 60));
    }
    fs.put(&segment(1), earlier);
    assert!(matches!(open_model(&fs), Err(OpenError::Damaged(_))));
}

#[test]
fn any_one_file_marks_a_directory_as_used() {
    let fs = ModelFs::new(1);
    let (mut log, _) = log_with_every_kind_of_file(&fs);
    log.wal.close().unwrap();
    fs.put(&path_of("PEERS"), b"RAFTPEER".to_vec());
    for path in fs.files().into_iter().filter(|path| !path.ends_with("LOCK")) {
        let part = ModelFs::new(2);
        part.put(&path, fs.peek(&path).unwrap());
        assert!(matches!(open_model(&part), Err(OpenError::Damaged(_))), "{path:?}");
        assert_eq!(part.peek(&path), fs.peek(&path));
    }
}

#[test]
fn each_deleted_file_is_written_again_and_the_log_goes_on_in_it() {
    let names = {
        let fs = ModelFs::new(1);
        let _open = log_with_every_kind_of_file(&fs);
        fs.files()
    };
    for path in names.iter().filter(|path| !path.ends_with("LOCK")) {
        let fs = ModelFs::new(1);
        let (mut log, _tables) = log_with_every_kind_of_file(&fs);
        let before = fs.peek(path);
        fs.remove(path).unwrap();
        log.wal.rewrite_missing_files().unwrap();
        assert_eq!(fs.peek(path), before, "{path:?}");
        log.entries(100, 1, 60);
        log.sync_all();
        let after_crash = fs.fork_after_power_cut(crate::model::PowerCutEffect::Some(1));
        assert_eq!(open_model(&after_crash).unwrap().recovered.last, log.last, "{path:?}");
    }
}

#[test]
fn maintenance_and_guards_write_a_deleted_node_file_again_before_the_next_check() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.wal.hold_files(&[]);
    log.hard_state(1, None);
    log.entries(100, 1, 60);
    log.sync_all();
    let node = path_of("NODE");
    let before = fs.peek(&node);
    fs.remove(&node).unwrap();
    log.entries(100, 1, 60);
    log.sync_all();
    assert_eq!(fs.peek(&node), before);
    fs.remove(&node).unwrap();
    log.wal.guard().check().unwrap();
    assert_eq!(fs.peek(&node), before);
}

#[test]
fn files_that_were_unlinked_as_obsolete_stay_away() {
    let fs = ModelFs::new(1);
    let (mut log, tables) = log_with_every_kind_of_file(&fs);
    log.snapshot(110, 1, false);
    log.entries(100, 1, 60);
    log.sync_all();
    tables.unlink_obsolete(110, false).unwrap();
    let files = fs.files();
    assert!(!files.contains(&segment(1)) && tables.list().unwrap().is_empty());
    log.wal.rewrite_missing_files().unwrap();
    assert_eq!(fs.files(), files);
}

#[test]
fn without_room_for_a_deleted_file_the_log_has_no_space_and_does_not_close_in_order() {
    let fs = ModelFs::new(1);
    let (mut log, _tables) = log_with_every_kind_of_file(&fs);
    let delete_on_full_disk = || {
        fs.remove(&segment(2)).unwrap();
        fs.set_quota(Some(fs.used()));
    };
    delete_on_full_disk();
    log.wal.rewrite_missing_files().unwrap();
    assert!(log.wal.no_space());
    fs.set_quota(None);
    log.wal.rewrite_missing_files().unwrap();
    assert!(!log.wal.no_space());
    delete_on_full_disk();
    assert!(log.wal.close().is_err());
}

#[test]
fn a_directory_that_was_emptied_stays_empty_and_fails_the_log() {
    let fs = ModelFs::new(1);
    let (mut log, _tables) = log_with_every_kind_of_file(&fs);
    fs.files().iter().for_each(|path| fs.remove(path).unwrap());
    assert!(log.wal.rewrite_missing_files().is_err() && log.sync().is_err());
    assert!(fs.files().is_empty());
}

#[test]
fn a_table_that_a_listing_has_skipped_is_neither_missing_nor_written_again() {
    let fs = ModelFs::new(1);
    let (log, tables) = log_with_every_kind_of_file(&fs);
    assert_eq!(tables.with_held_tables(Vec::new()), [TableName { after: 0, through: 5 }]);
    let renames = fs.call_count_of(crate::model::FsOperation::Persist);
    let held = log.wal.guard().held;
    held.rewrite(&fs, Path::new(DIR), &held.names()).unwrap();
    assert_eq!(fs.call_count_of(crate::model::FsOperation::Persist), renames);
}

#[test]
fn a_node_file_that_is_damaged_or_of_another_directory_fails_the_log_and_is_not_overwritten() {
    let (other, node) = (ModelFs::new(2), path_of("NODE"));
    open_model(&other).unwrap();
    for content in [other.peek(&node).unwrap(), b"RAFTNODE".to_vec()] {
        let fs = ModelFs::new(1);
        let (mut log, _tables) = log_with_every_kind_of_file(&fs);
        fs.put(&node, content.clone());
        assert!(log.wal.rewrite_missing_files().is_err() && log.sync().is_err());
        assert_eq!(fs.peek(&node), Some(content));
    }
}

#[test]
fn a_replaced_snapshot_file_is_written_again_only_once() {
    use crate::fs::File;
    use crate::os::OsFs;

    let temp = tempfile::tempdir().unwrap();
    let mut log = Log::open(&OsFs, temp.path(), options()).unwrap();
    log.wal.hold_files(&[]);
    log.hard_state(1, None);
    let path = temp.path().join(snapshot::file_name(log.snapshot(5, 1, true).position));
    log.sync_all();
    let content = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, "another file").unwrap();

    log.wal.rewrite_missing_files().unwrap();
    assert_eq!(std::fs::read(&path).unwrap(), content);
    let rewritten = OsFs.open(&path, false).unwrap();
    log.wal.rewrite_missing_files().unwrap();
    assert_eq!(OsFs.open(&path, false).unwrap().inode(), rewritten.inode());
}

#[test]
fn a_snapshot_that_could_not_be_opened_is_held_after_the_next_write() {
    let fs = ModelFs::new(1);
    let (mut log, _tables) = log_with_every_kind_of_file(&fs);
    let path = path_of(&snapshot::file_name(log.snapshot(6, 1, false).position));
    fail_next(&fs, FsOperation::Open, FaultEffect::Eio);
    let _ = log.sync().unwrap();
    assert_eq!(fs.take_injected_faults().len(), 1);
    log.entries(1, 1, 60);
    log.sync_all();

    let content = fs.peek(&path);
    fs.remove(&path).unwrap();
    log.wal.rewrite_missing_files().unwrap();
    assert_eq!(fs.peek(&path), content);
}

#[test]
fn a_log_whose_end_cannot_be_marked_still_closes_with_all_its_entries() {
    let fs = ModelFs::new(1);
    let (mut log, _tables) = log_with_every_kind_of_file(&fs);
    fail_next(&fs, FsOperation::Temp, FaultEffect::Enospc);
    log.wal.close().unwrap();
    assert_eq!(fs.take_injected_faults().len(), 1);
    let after = fs.fork_after_power_cut(crate::model::PowerCutEffect::Some(1));
    assert_eq!(open_model(&after).unwrap().all(), entries(6..=110, 1, 60));
}

#[test]
fn salvage_suspects_no_lost_tail_in_a_damaged_log_that_reaches_its_stop_mark() {
    let fs = ModelFs::new(1);
    log_with_every_kind_of_file(&fs).0.wal.close().unwrap();
    fs.delete(&segment(2));
    let found = crate::salvage(fs, Path::new(DIR), KEEP).unwrap();
    assert!(found.damage().is_some() && !found.may_have_lost_tail_entries());
}

#[test]
fn no_table_is_unlinked_until_its_deleted_replacement_is_written_again() {
    for effect in [FaultEffect::Enospc, FaultEffect::Eio] {
        let fs = ModelFs::new(1);
        let (_log, tables) = log_with_every_kind_of_file(&fs);
        let [old, new] = [5, 9].map(|through| TableName { after: 0, through });
        tables.create(new, 0).unwrap().publish().unwrap();
        fs.remove(&path_of(&new.to_string())).unwrap();

        fail_next(&fs, FsOperation::WriteAt, effect);
        let error = tables.unlink_obsolete(9, true).unwrap_err();
        let lacks_space = matches!(error, snapshot::SnapshotError::NoSpace { .. });
        assert_eq!(lacks_space, effect == FaultEffect::Enospc, "{error}");
        assert!(tables.open(old).is_ok());

        assert!(tables.unlink_obsolete(9, true).unwrap());
        assert!(tables.open(old).is_err() && tables.open(new).is_ok());
    }
}
