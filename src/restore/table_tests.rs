//! Sources with tables: data directories that have them, and backups that are copied to one.

use std::fs;

use raftmap_storage::random::SplitMix64;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{BlockCache, TableDir, TableName};
use raftmap_storage::types::{Batch, NodeId, SnapshotMark};
use raftmap_storage::{DataDirIdentity, OpenError, WalOptions};

use super::tests::{CLUSTER, LAST, all, committed_entry, maps, write};
use super::*;
use crate::kv::{Limits, StateMachine};
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::ReplicaInput;
use crate::replica::tables::jobs::TableEvent;
use crate::restore::progress::Step;
use crate::server::io::snapshot::save;
use crate::server::start::open;

/// Where the tables end. Each has keys that no later entry writes, but for the first.
const ENDS: [u64; 3] = [105, 120, 135];

fn first() -> Configuration {
    Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2), NodeId(3)].into())
}

/// A member's directory with the whole log, and a snapshot on three tables.
fn member(parent: &Path, id: u64) -> PathBuf {
    let (dir, identity) =
        (parent.join(id.to_string()), DataDirIdentity { cluster: CLUSTER, node: NodeId(id) });
    let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
    let (mut wal, _) = raftmap_storage::open(OsFs, &dir, identity, options).unwrap();
    write(&mut wal, &mut SplitMix64(id), LAST);
    let tables = TableDir::new(OsFs, &dir, wal.disk_id(), BlockCache::new(1 << 20))
        .guarded(wal.guard())
        .with_block_bytes(64);
    let mut map = StateMachine::new(Limits::default());
    for (end, number) in ENDS.into_iter().zip(10_000..) {
        map = map.clone_allowing_blocking_reads();
        for index in map.applied().index.0 + 1..=end {
            source::apply_entry(&mut map, &committed_entry(index)).unwrap();
        }
        map.freeze();
        let target = save::SnapshotWriteDestination { fs: &OsFs, dir: &dir, cluster: CLUSTER, guard: None };
        save::run_snapshot_job(target, &tables, map.snapshot_image(), &first(), drop, |input| {
            if let ReplicaInput::Tables(TableEvent::Flushed(table)) = &input {
                map.replace_frozen(table).unwrap();
            } else if let ReplicaInput::SnapshotWritten(written) = input {
                let snapshot = Some(SnapshotMark { snapshot: written.unwrap(), reset: false });
                wal.push(number, Batch { snapshot, ..Batch::default() }).unwrap();
            }
        });
        open::sync_all_queued(&mut wal).unwrap();
    }
    wal.sync_last_witness().unwrap();
    drop((wal, tables, map));
    // An open unlinks the segments and snapshots that are no longer needed.
    raftmap_storage::open(OsFs, &dir, identity, options).unwrap();
    dir
}

fn middle_table(dir: &Path) -> PathBuf {
    dir.join(TableName { after: ENDS[0], through: ENDS[1] }.to_string())
}

/// An offset in a data block whose key no later entry writes, so that no cache holds that block.
const UNREAD_BLOCK_OFFSET: usize = 400;

/// Changes a data block, which nothing reads before the pairs are.
fn flip(table: &Path) {
    let mut bytes = fs::read(table).unwrap();
    bytes[UNREAD_BLOCK_OFFSET] ^= 1;
    fs::write(table, bytes).unwrap();
}

fn backup(dir: &Path, map: &StateMachine) -> PathBuf {
    let snapshot = save::write_snapshot(&OsFs, dir, CLUSTER, &map.snapshot_image(), &first(), None).unwrap();
    dir.join(raftmap_storage::snapshot::file_name(snapshot.position))
}

#[test]
fn a_directory_with_tables_is_restored_with_the_log_above_them() {
    let (committed, temp) = (&maps()[&LAST], tempfile::tempdir().unwrap());
    let found = look(&[member(temp.path(), 1)]).unwrap();
    assert!(found.0.map.has_tables() && found.sources()[0].damage.is_none());
    assert_eq!(found.0.map.digest().unwrap(), committed.digest().unwrap());
    found.restore_alone(temp.path().join("new"), AcceptLostWrites).unwrap();
    assert_eq!(
        look(&[temp.path().join("new")]).unwrap().scan(&all()).unwrap(),
        committed.scan(&all()).unwrap()
    );
}

#[test]
fn a_damaged_missing_or_foreign_table_is_reported_and_another_source_gives_its_pairs() {
    let (committed, temp) = (&maps()[&LAST], tempfile::tempdir().unwrap());
    let sound = member(temp.path(), 3);
    type Harm<'a> = &'a dyn Fn(&Path);
    let harms: [(&str, Harm<'_>); 3] = [
        ("checksum", &flip),
        ("missing", &|table| fs::remove_file(table).unwrap()),
        ("another data directory", &|table| _ = fs::copy(middle_table(&sound), table).unwrap()),
    ];
    for (expected, harm) in harms {
        let harmed = member(&temp.path().join(expected.len().to_string()), 1);
        harm(&middle_table(&harmed));
        let Err(OpenError::Damaged(damage)) = raftmap_storage::verify(OsFs, &harmed, drop) else {
            panic!("{expected}")
        };
        assert!(damage.path == middle_table(&harmed) && damage.what.contains(expected), "{damage}");

        let alone = look(std::slice::from_ref(&harmed)).unwrap();
        assert!(alone.index() == LAST && alone.losses().next().is_some(), "{expected}");
        drop(alone);
        let found = look(&[harmed, sound.clone()]).unwrap();
        let damage = found.sources()[0].damage.as_ref().unwrap();
        assert!(damage.contains("table-") && damage.contains(expected), "{damage}");
        assert_eq!(found.0.map.digest().unwrap(), committed.digest().unwrap());
    }
}

#[test]
fn a_table_that_fails_after_it_was_verified_fails_the_scan_and_the_restore() {
    let temp = tempfile::tempdir().unwrap();
    let (old, new) = (member(temp.path(), 1), temp.path().join("new"));
    let found = look(std::slice::from_ref(&old)).unwrap();
    flip(&middle_table(&old));
    assert!(matches!(found.scan(&all()), Err(RestoreError::Snapshot(SnapshotError::Damaged { .. }))));
    assert!(found.restore_alone(&new, AcceptLostWrites).is_err());
    assert_eq!(raftmap_storage::verify(OsFs, &new, drop).unwrap().snapshot, None);
}

#[test]
fn a_restore_reads_tables_without_their_log_but_refuses_their_snapshot_file_alone() {
    let temp = tempfile::tempdir().unwrap();
    let dir = member(temp.path(), 1);
    let snapshot = dir.join(raftmap_storage::snapshot::file_name(committed_entry(ENDS[2]).position));
    assert!(matches!(look(&[snapshot]), Err(RestoreError::NeedsTables { .. })));
    for path in fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path()) {
        if path.ends_with("NODE") || path.extension().is_some_and(|extension| extension == "wal") {
            fs::remove_file(path).unwrap();
        }
    }
    let found = look(&[dir]).unwrap();
    assert_eq!(found.0.map.digest().unwrap(), maps()[&ENDS[2]].digest().unwrap());
    assert_eq!(found.missing(), Some(ENDS[2] + 1));
}

fn look_as_large(sources: &[PathBuf], progress: ProgressReporter) -> Found {
    Found(
        recovered::recover_from_sources(
            &OsFs,
            sources,
            &SourceReadOptions { is_loaded: |_| false, ..SourceReadOptions::new(progress) },
        )
        .unwrap(),
        OsFs,
    )
}

#[test]
fn a_large_backup_is_copied_to_a_table_if_a_log_continues_it() {
    let (maps, temp) = (maps(), tempfile::tempdir().unwrap());
    let sources = [backup(temp.path(), &maps[&140]), member(temp.path(), 1)];
    let map = look_as_large(&sources, ProgressReporter::default()).0.map;
    assert_eq!(map.tables().iter().map(|table| table.name().through).collect::<Vec<_>>(), [140]);
    assert_eq!(map.digest().unwrap(), maps[&LAST].digest().unwrap());
}

#[test]
fn a_large_backup_alone_is_restored_from_its_file_and_each_step_is_reported() {
    let (mut map, temp) = (maps()[&140].clone(), tempfile::tempdir().unwrap());
    let (sources, new) = ([backup(temp.path(), &map)], temp.path().join("new"));
    let (sender, reports) = std::sync::mpsc::channel();
    let found = look_as_large(
        &sources,
        ProgressReporter::from_callback(move |progress| sender.send(progress).unwrap()),
    );
    assert!(!found.0.map.has_tables() && found.pairs() == 40);
    let mut keys = Vec::new();
    let take = |item: ExportedItem<'_>| match item {
        ExportedItem::Pair { key, .. } => {
            keys.push(key.to_vec());
            Ok(())
        }
        _ => Err(()),
    };
    assert_eq!((found.for_each(&[], take).unwrap(), keys.len()), (Ok(()), 40));

    found.restore_alone(&new, AcceptLostWrites).unwrap();
    let restored = look(&[new]).unwrap().0.map;
    map.jump_to_position(restored.applied());
    assert_eq!(restored.digest().unwrap(), map.digest().unwrap());
    let complete = reports.try_iter().filter(|it| Some(it.done_bytes) == it.total_bytes).map(|it| it.step);
    assert_eq!(Vec::from_iter(complete), [Step::Verifying, Step::Reading, Step::Writing]);
    assert_eq!(
        look_as_large(&sources, ProgressReporter::default()).scan(&all()).unwrap(),
        map.scan(&all()).unwrap()
    );
}

#[test]
fn a_restore_detects_a_backup_that_diverges_from_a_directory_with_tables() {
    let temp = tempfile::tempdir().unwrap();
    let mut other = maps()[&100].clone();
    other.jump_to_position(committed_entry(140).position);
    let refused = look(&[member(temp.path(), 1), backup(temp.path(), &other)]).unwrap_err();
    assert!(matches!(refused, RestoreError::Diverged { index: 140, .. }), "{refused}");
}
