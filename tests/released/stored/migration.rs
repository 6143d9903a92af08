//! The migration of the releases' directories on the model disk, which is crashed, failed or filled meanwhile.

use std::assert_matches;
use std::path::Path;

use raftmap::migrate::{MigrationError, migrate};
use raftmap::server::io::snapshot::load::read_map_from_snapshot;
use raftmap::server::io::snapshot::tables::{load_map_with_tables, snapshot_needs_tables};
use raftmap::storage::model::{FaultEffect, ModelFs, PowerCutEffect};
use raftmap::storage::snapshot::SnapshotFileReader;
use raftmap::storage::table::{BlockCache, TableDir, TablePart};
use raftmap::storage::types::Position;
use raftmap::storage::{RecoveredLog, Wal, WalOptions, read_data_dir_identity, read_earlier_format};

use super::fixtures::v0_4;

const DIR: &str = "/map";

/// Returns a model disk with the files of `dir`.
fn disk_with(dir: &Path) -> ModelFs {
    let disk = ModelFs::new(1);
    for file in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        disk.put(&Path::new(DIR).join(file.file_name()), std::fs::read(file.path()).unwrap());
    }
    disk
}

/// Together these need every step: the first has an old `CLOCK`, and the second an old `PEERS` and TTLs beside its tables.
fn old_disks() -> [ModelFs; 2] {
    let folder = v0_4::unpack();
    let member = disk_with(&folder.path().join("members-tables/node-1"));
    let first_peers = std::fs::read(folder.path().join("members-memory/node-1/PEERS")).unwrap();
    member.put(&Path::new(DIR).join("PEERS"), with_first_format(&first_peers));
    [disk_with(&folder.path().join(v0_4::PRIVATE_IN_MEMORY)), member]
}

/// Returns the `PEERS` that 0.3.0 would have written in place of this one, which also has the disk space of each peer.
fn with_first_format(peers: &[u8]) -> Vec<u8> {
    let records = peers[12..peers.len() - 32].chunks(48).flat_map(|record| &record[..40]);
    let content = Vec::from_iter(b"RAFTPEER\x01\0\0\0".iter().chain(records).copied());
    [&content[..], blake3::hash(&content).as_bytes()].concat()
}

fn recover(disk: &ModelFs) -> (Wal<ModelFs>, RecoveredLog) {
    let identity = read_data_dir_identity(disk, Path::new(DIR)).unwrap();
    raftmap::storage::open(disk.clone(), Path::new(DIR), identity, WalOptions::new(Some(1 << 20), 1024))
        .unwrap()
}

/// What a directory holds.
#[derive(Debug, PartialEq)]
struct Stored {
    last: Position,
    /// The digest of the snapshot's map, with its TTLs.
    digest: [u8; 32],
    has_ttls_in_tables: bool,
    clock: Option<Vec<u8>>,
    peers: Option<Vec<u8>>,
}

fn stored(disk: &ModelFs, log: &RecoveredLog) -> Stored {
    let (dir, snapshot) = (Path::new(DIR), log.snapshot.unwrap());
    let file = SnapshotFileReader::open_verified(disk, dir, &snapshot).unwrap();
    let map = if snapshot_needs_tables(&file).unwrap() {
        let tables = TableDir::new(disk.clone(), dir, log.disk_id, BlockCache::new(0));
        load_map_with_tables(&file, tables.open_snapshot_tables(snapshot.position.index.0).unwrap())
    } else {
        read_map_from_snapshot(&file)
    };
    let map = map.unwrap();

    Stored {
        last: log.last,
        digest: map.digest().unwrap(),
        has_ttls_in_tables: map.tables().iter().any(|table| table.key_range(TablePart::Expiries).is_some()),
        clock: disk.peek(&dir.join("CLOCK")),
        peers: disk.peek(&dir.join("PEERS")),
    }
}

/// Opens `disk`, migrates it, and returns what it holds then.
fn migrated(disk: &ModelFs) -> Stored {
    let (mut wal, log) = recover(disk);
    migrate(disk, Path::new(DIR), &mut wal, &log, false).unwrap();
    assert_eq!(read_earlier_format(disk, Path::new(DIR)).unwrap(), None);
    stored(disk, &log)
}

fn unmigrated(disk: &ModelFs) -> Stored {
    stored(disk, &recover(disk).1)
}

/// Returns whether the release that wrote `disk` would still open it.
fn has_old_format(disk: &ModelFs) -> bool {
    disk.peek(&Path::new(DIR).join("NODE")).unwrap()[8] < 8
}

#[test]
fn a_migration_converts_the_small_files_and_moves_the_ttls_into_a_table_and_keeps_the_map() {
    let [(private, private_after), (member, member_after)] =
        old_disks().map(|disk| (unmigrated(&disk), migrated(&disk)));
    let format = |file: &Option<Vec<u8>>| file.as_ref().unwrap()[8];

    assert_eq!(
        (format(&private.clock), &private.clock),
        (1, &private_after.clock),
        "the node inherits this file"
    );
    assert_eq!((format(&member.peers), format(&member_after.peers)), (1, 2));
    assert_eq!((member.has_ttls_in_tables, member_after.has_ttls_in_tables), (false, true));
    assert_eq!((private.digest, member.digest), (private_after.digest, member_after.digest));
}

#[test]
fn a_crash_at_any_disk_call_leaves_the_old_directory_or_one_that_the_next_open_finishes() {
    for disk in old_disks() {
        let (before, after) = (unmigrated(&disk), migrated(&disk.fork_after_process_kill()));
        let (mut wal, log) = recover(&disk);
        disk.record_states();
        migrate(&disk, Path::new(DIR), &mut wal, &log, false).unwrap();

        let states = disk.take_recorded_states();
        assert!(states.len() > 12, "only {} calls", states.len());
        for (call, state) in states {
            // Only some seeds keep a rename, and lose an earlier one.
            let mixed = (0..16).map(|seed| PowerCutEffect::Some(call * 16 + seed));
            let cuts = mixed.chain([PowerCutEffect::LoseAll, PowerCutEffect::Torn(call)]);
            let after_cuts = cuts.map(|cut| state.fork_after_power_cut(cut));
            for left in after_cuts.chain([state.fork_after_process_kill()]) {
                if has_old_format(&left) {
                    assert_eq!(unmigrated(&left), before, "call {call}");
                }
                assert_eq!(migrated(&left), after, "call {call}");
            }
        }
    }
}

#[test]
fn a_failure_of_any_disk_call_loses_nothing() {
    for (old, effect) in old_disks().into_iter().zip([FaultEffect::Eio, FaultEffect::Enospc]) {
        let after = migrated(&old.fork_after_process_kill());
        for call in 0.. {
            let disk = old.fork_after_process_kill();
            let (mut wal, log) = recover(&disk);
            disk.fail_nth(call, effect);
            let result = migrate(&disk, Path::new(DIR), &mut wal, &log, false);
            if disk.take_injected_faults().is_empty() {
                assert!(result.is_ok() && call > 12, "{result:?} after {call} calls");
                break;
            }
            assert_eq!(
                migrated(&disk.fork_after_power_cut(PowerCutEffect::Some(call))),
                after,
                "call {call}"
            );
        }
    }
}

#[test]
fn a_disk_that_is_too_full_is_refused_with_an_amount_that_suffices() {
    for disk in old_disks() {
        let before = unmigrated(&disk);
        let (mut wal, log) = recover(&disk);
        disk.set_quota(Some(disk.used() + 8192));

        let refusal = migrate(&disk, Path::new(DIR), &mut wal, &log, false).unwrap_err();
        assert_matches!(refusal, MigrationError::NoSpace { free_bytes: 8192, .. });
        assert!(has_old_format(&disk));
        assert_eq!(stored(&disk, &log), before);

        let MigrationError::NoSpace { needed_bytes, .. } = refusal else { unreachable!() };
        let message = raftmap::errors::StartError::from(refusal).to_string();
        assert!(message.contains(&format!("needs {} KiB", needed_bytes.div_ceil(1024))), "{message}");

        disk.set_quota(Some(disk.used() + needed_bytes));
        migrate(&disk, Path::new(DIR), &mut wal, &log, false).unwrap();
    }
}

#[test]
fn a_damaged_table_that_must_be_converted_is_refused_and_leaves_the_directory_to_its_release() {
    let [_, disk] = old_disks();
    let tables = disk.files().into_iter().filter(|path| path.to_str().unwrap().contains("/table-"));
    for table in tables {
        let mut bytes = disk.peek(&table).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        disk.put(&table, bytes);
    }

    let (mut wal, log) = recover(&disk);
    assert_matches!(migrate(&disk, Path::new(DIR), &mut wal, &log, false), Err(MigrationError::Storage(_)));
    assert!(has_old_format(&disk));
}
