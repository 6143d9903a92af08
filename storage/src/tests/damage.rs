//! Damage to synced bytes is detected, reported with its location, and left unchanged.

use super::*;
use crate::Damage;

/// An idle log of four segments and a snapshot, all acknowledged. Also returns its entries.
fn intact_log() -> (ModelFs, Vec<Entry>) {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, Some(1));
    log.entries(60, 1, 60);
    log.sync_all();
    log.snapshot(20, 1, false);
    log.truncate(55, 1);
    log.hard_state(2, None);
    log.entries(65, 2, 60);
    log.sync_all();
    log.wal.sync_last_witness().unwrap();
    drop(log);
    let log = open_model(&fs).unwrap();
    let all = log.all();
    assert_eq!(all.len(), 100);
    assert!(log.sealed.len() >= 3);
    drop(log);
    (fs, all)
}

fn damage_on_open(fs: &ModelFs) -> Damage {
    let offline =
        crate::verify(fs.fork_after_process_kill(), Path::new(DIR), |_| {}).map(|summary| summary.last);
    match open_model(fs).map(|log| log.recovered.last) {
        Err(OpenError::Damaged(damage)) => {
            let text = OpenError::Damaged(damage.clone()).to_string();
            assert!(text.contains("do not empty it"), "{text}");
            assert_eq!(offline.unwrap_err().to_string(), text, "the offline check and the open agree");
            damage
        }
        other => panic!("{other:?}, and offline {offline:?}"),
    }
}

#[test]
fn a_flipped_bit_in_the_log_is_reported_at_its_frame_or_is_harmless() {
    let (fs, expected) = intact_log();
    let all_frames = frames(&fs);
    let end_of = |id| all_frames.iter().rev().find(|frame| frame.0 == id).map_or(4096, |frame| frame.1);
    let end = all_frames.last().copied().unwrap();
    let mut refused = 0;
    for id in segments(&fs) {
        let path = segment(id);
        let len = fs.peek(&path).unwrap().len();
        // One bit of every byte. `tests/crash` flips all bits.
        for byte in (0..len).step_by(7) {
            let fs = fs.fork_after_process_kill();
            assert!(fs.flip(&path, byte, (byte % 8) as u8));
            match open_model(&fs) {
                Ok(log) => {
                    assert_eq!(log.all(), expected, "segment {id} byte {byte}");
                    // The bit is in the last witness, or in space that was never written.
                    let unused = byte as u64 >= end_of(id) + crate::record::SYNCED_FRAME_LEN;
                    assert!(
                        unused || (id, byte as u64) >= (end.0, end.1),
                        "unnoticed in segment {id} byte {byte}"
                    );
                }
                Err(OpenError::Damaged(damage)) => {
                    assert_eq!(damage.path, path, "byte {byte}");
                    let begins =
                        all_frames.iter().rev().find(|frame| frame.0 == id && frame.1 <= byte as u64);
                    let begins = begins.map_or(0, |frame| frame.1);
                    assert_eq!(damage.offset, begins, "segment {id} byte {byte}: {damage}");
                    refused += 1;
                }
                Err(other) => panic!("segment {id} byte {byte}: {other}"),
            }
        }
    }
    assert!(refused > 1500, "{refused}");
}

#[test]
fn the_damage_report_for_a_corrupt_payload_names_its_entry() {
    let (fs, _) = intact_log();
    let bytes = fs.peek(&segment(2)).unwrap();
    let at = bytes.windows(5).position(|window| window == b"40@1 ").unwrap();
    fs.flip(&segment(2), at, 0);
    let damage = damage_on_open(&fs);
    assert_eq!(damage.path, segment(2));
    assert_eq!(damage.offset, at as u64 - 40);
    assert_eq!(damage.entry, Some(Position::new(40, 1)));
    let before = fs.peek(&segment(2)).unwrap();
    let _ = damage_on_open(&fs);
    assert_eq!(fs.peek(&segment(2)).unwrap(), before, "the damaged file is unchanged");
}

#[test]
fn damage_in_the_last_acknowledged_batch_is_not_taken_for_a_torn_tail() {
    let fs = ModelFs::new(1);
    let mut log = open_model(&fs).unwrap();
    log.hard_state(1, None);
    log.entries(1, 1, 60);
    log.sync_all();
    drop(log);
    let bytes = fs.peek(&segment(1)).unwrap();
    let at = bytes.windows(4).position(|window| window == b"1@1 ").unwrap();
    fs.flip(&segment(1), at, 0);
    assert_eq!(damage_on_open(&fs).entry, Some(Position::new(1, 1)));
}

#[test]
fn a_segment_truncated_to_any_length_is_reported_as_damage() {
    let (fs, _) = intact_log();
    for id in segments(&fs) {
        for len in (0..8192).step_by(37).chain([4095, 4096, 4097, 8184, 8191]) {
            let fs = fs.fork_after_process_kill();
            fs.damage(&segment(id), |bytes| {
                bytes.truncate(len);
                true
            });
            let damage = damage_on_open(&fs);
            assert_eq!(damage.path, segment(id), "length {len}");
            assert!(damage.offset <= len as u64, "{damage}");
        }
    }
}

#[test]
fn an_extended_segment_file_is_reported_as_damage() {
    let (fs, _) = intact_log();
    fs.damage(&segment(2), |bytes| {
        bytes.push(0);
        true
    });
    assert_eq!(damage_on_open(&fs).path, segment(2));
}

#[test]
fn a_missing_segment_is_reported_as_damage_unless_it_was_a_spare() {
    let (fs, expected) = intact_log();
    let all = segments(&fs);
    let begun = frames(&fs).last().unwrap().0;
    for id in all {
        let fs = fs.fork_after_process_kill();
        fs.delete(&segment(id));
        if id > begun {
            // Only a spare.
            assert_eq!(open_model(&fs).unwrap().all(), expected);
            continue;
        }
        let damage = damage_on_open(&fs);
        // A missing oldest segment shows only because its successor needs it.
        assert_eq!(damage.path, segment(id), "{damage}");
    }
}

/// The snapshot record that lets a log begin in its last segment follows that segment's first frames. Damage in those frames is
/// reported there, and not as a loss of the purged older segments.
#[test]
fn damage_before_the_snapshot_record_is_reported_in_its_segment_and_not_as_missing_segments() {
    let fs = ModelFs::new(1);
    // Large enough that a snapshot record causes no rotation.
    let options = WalOptions { segment_bytes: 16_384, ..options() };
    let mut log = Log::open(&fs, Path::new(DIR), options).unwrap();
    log.hard_state(1, Some(1));
    while log.wal.stats().rotations < 2 {
        log.entries(1, 1, 60);
        log.sync_all();
    }
    log.entries(2, 1, 60);
    log.sync_all();
    log.snapshot(log.last.index.0, 1, false);
    log.sync_all();
    log.entries(2, 1, 60);
    log.sync_all();
    log.wal.sync_last_witness().unwrap();
    drop(log);
    let all = frames(&fs);
    let mark = all.iter().position(|frame| frame.2 == "SNAPSHOT").unwrap();
    assert!(mark > 2 && all.len() > mark + 2 && all.iter().all(|frame| frame.0 == 3), "{all:?}");
    for (id, offset, kind, _) in &all[..all.len() - 1] {
        let fs = fs.fork_after_process_kill();
        fs.flip(&segment(*id), *offset as usize + 9, 1);
        let damage = damage_on_open(&fs);
        assert_eq!((damage.path.clone(), damage.offset), (segment(*id), *offset), "{kind}: {damage}");
    }
}

#[test]
fn a_directory_that_lost_all_segments_is_reported_as_damaged() {
    let (fs, _) = intact_log();
    for id in segments(&fs) {
        fs.delete(&segment(id));
    }
    assert_eq!(damage_on_open(&fs).path, segment(1));
}

#[test]
fn swapped_and_duplicated_segments_are_reported_as_damage() {
    let (fs, _) = intact_log();
    let (first, second) = (fs.peek(&segment(1)).unwrap(), fs.peek(&segment(2)).unwrap());
    let swapped = fs.fork_after_process_kill();
    swapped.put(&segment(1), second.clone());
    swapped.put(&segment(2), first.clone());
    assert_eq!(damage_on_open(&swapped).path, segment(1));
    let duplicated = fs.fork_after_process_kill();
    duplicated.put(&segment(2), first.clone());
    let damage = damage_on_open(&duplicated);
    assert_eq!(damage.path, segment(2));
    assert!(damage.what.contains("seg-0000000000000001.wal"), "{damage}");
    let beyond = fs.fork_after_process_kill();
    beyond.put(&segment(99), first);
    assert_eq!(damage_on_open(&beyond).path, segment(99));
}

#[test]
fn a_segment_from_another_directory_is_reported_as_damage() {
    let (fs, _) = intact_log();
    let (other, _) = {
        let fs = ModelFs::new(2);
        let mut log = open_model(&fs).unwrap();
        log.hard_state(1, Some(1));
        log.entries(100, 1, 60);
        log.sync_all();
        (fs, ())
    };
    fs.put(&segment(2), other.peek(&segment(2)).unwrap());
    let damage = damage_on_open(&fs);
    assert_eq!(damage.path, segment(2));
    assert!(damage.what.contains("made for directory"), "{damage}");
}

#[test]
fn a_frame_copied_from_another_offset_or_segment_is_reported_as_damage() {
    let (fs, _) = intact_log();
    // Copies an entry's frame over the next frame of its file, and then a frame from another file.
    let at: Vec<u64> = frames(&fs).iter().filter(|f| f.0 == 1 && f.2 == "ENTRY").map(|f| f.1).collect();
    let (from, to) = (at[3] as usize, at[4] as usize);
    let copied = fs.fork_after_process_kill();
    copied.damage(&segment(1), |bytes| {
        bytes.copy_within(from..from + 104, to);
        true
    });
    assert_eq!(damage_on_open(&copied).offset, to as u64);
    let second = fs.peek(&segment(2)).unwrap();
    let place = frames(&fs).iter().find(|f| f.0 == 2 && f.2 == "ENTRY").unwrap().1 as usize;
    fs.damage(&segment(1), |bytes| {
        bytes[to..to + 104].copy_from_slice(&second[place..place + 104]);
        true
    });
    assert_eq!(damage_on_open(&fs).offset, to as u64);
}

#[test]
fn zeroed_frames_that_were_provably_synced_are_reported_as_damage() {
    let (fs, _) = intact_log();
    let all = frames(&fs);
    for (id, offset, kind, _) in &all[..all.len() - 1] {
        let fs = fs.fork_after_process_kill();
        fs.damage(&segment(*id), |bytes| {
            bytes[*offset as usize..*offset as usize + 40].fill(0);
            true
        });
        let damage = damage_on_open(&fs);
        assert_eq!((damage.path, damage.offset), (segment(*id), *offset), "{kind}");
    }
}

#[test]
fn an_unreadable_sector_is_damage_and_not_the_end_of_the_log() {
    let (fs, _) = intact_log();
    fs.make_unreadable(&segment(2), 10);
    let damage = damage_on_open(&fs);
    assert_eq!((damage.path, damage.offset), (segment(2), 5120));
}

#[test]
fn a_log_with_a_missing_or_damaged_node_file_is_refused() {
    let (fs, _) = intact_log();
    let node = Path::new(DIR).join("NODE");
    let without = fs.fork_after_process_kill();
    without.delete(&node);
    let error = open_model(&without).err().unwrap();
    assert!(matches!(&error, OpenError::Damaged(damage) if damage.path == node), "{error}");
    for byte in 0..64 {
        let fs = fs.fork_after_process_kill();
        fs.flip(&node, byte, 3);
        assert_eq!(damage_on_open(&fs).path, node);
    }
    fs.damage(&node, |bytes| {
        bytes.clear();
        true
    });
    assert_eq!(damage_on_open(&fs).path, node);
}

#[test]
fn a_missing_or_damaged_snapshot_is_reported_with_its_path() {
    let (fs, _) = intact_log();
    let path = Path::new(DIR).join(snapshot::file_name(Position::new(20, 1)));
    let missing = fs.fork_after_process_kill();
    missing.delete(&path);
    let damage = damage_on_open(&missing);
    assert_eq!((damage.path, damage.entry), (path.clone(), Some(Position::new(20, 1))));
    for byte in 0..fs.peek(&path).unwrap().len() {
        let fs = fs.fork_after_process_kill();
        fs.flip(&path, byte, 5);
        assert_eq!(damage_on_open(&fs).path, path, "byte {byte}");
    }
}

#[test]
fn offline_verify_and_dump_change_no_file() {
    let (fs, _) = intact_log();
    let image =
        |fs: &ModelFs| -> Vec<_> { fs.files().into_iter().map(|path| (fs.peek(&path), path)).collect() };
    let before = image(&fs);
    let mut findings = Vec::new();
    let summary = crate::verify(fs.clone(), Path::new(DIR), |finding| findings.push(finding)).unwrap();
    assert_eq!(summary.last, Position::new(120, 2));
    assert_eq!(summary.identity, IDENTITY);
    assert_eq!(findings.len(), segments(&fs).len() + 1);
    let mut lines = 0;
    crate::dump(fs.clone(), Path::new(DIR), |_| lines += 1).unwrap();
    assert!(lines > 100);
    assert_eq!(image(&fs), before);
    let empty = ModelFs::new(1);
    empty.create_dir_all(Path::new(DIR)).unwrap();
    assert!(matches!(crate::verify(empty, Path::new(DIR), |_| {}), Err(OpenError::Empty { .. })));
}

/// A crash may leave a snapshot that the log does not refer to yet. It is listed if it is intact, and otherwise ignored.
#[test]
fn damage_in_an_unreferenced_snapshot_does_not_fail_verification() {
    let (fs, _) = intact_log();
    let stray = publish(&fs, Path::new(DIR), 90, 2).position;
    let path = Path::new(DIR).join(snapshot::file_name(stray));
    let reported = || {
        let mut reported = Vec::new();
        crate::verify(fs.clone(), Path::new(DIR), |finding| reported.push(finding)).unwrap();
        reported.contains(&crate::VerifiedLogFile::Snapshot { path: path.clone(), in_force: false })
    };
    assert!(reported());
    fs.flip(&path, 100, 0);
    assert!(!reported());
}

#[test]
fn files_of_a_later_format_are_unsupported_and_not_damaged() {
    let (fs, _) = intact_log();
    fs.damage(&segment(2), |bytes| {
        bytes[8] = 2;
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        true
    });
    assert!(matches!(open_model(&fs), Err(OpenError::Version { found: 2, supported: 1, .. })));
    let (fs, _) = intact_log();
    let snapshot =
        fs.files().into_iter().find(|path| path.extension().is_some_and(|it| it == "snap")).unwrap();
    fs.damage(&snapshot, |bytes| {
        bytes[8] = 4;
        let end = u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize - 4;
        let crc = crc32fast::hash(&bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&crc.to_le_bytes());
        true
    });
    assert!(matches!(open_model(&fs), Err(OpenError::Unsupported { path, .. }) if path == snapshot));
}

/// Case D22, for each file in turn. The lock, the boot counter and a spare are dispensable: they are created again.
#[test]
fn each_missing_file_is_reported_as_damage_unless_it_is_dispensable() {
    let (fs, expected) = intact_log();
    let used: Vec<_> = frames(&fs).iter().map(|frame| segment(frame.0)).collect();
    for path in fs.files() {
        let fs = fs.fork_after_process_kill();
        fs.delete(&path);
        let name = path.file_name().and_then(|name| name.to_str()).unwrap();
        if ["LOCK", "BOOT"].contains(&name) || name.starts_with("seg-") && !used.contains(&path) {
            assert_eq!(open_model(&fs).unwrap().all(), expected, "{name}");
        } else {
            // A missing segment is reported at the end of the previous one.
            let named = damage_on_open(&fs).path;
            assert!(named == path || name.starts_with("seg-"), "{name} is missing: {}", named.display());
        }
    }
    assert!(fs.files().len() > 6 && used.contains(&segment(4)), "{:?}", fs.files());
}

#[test]
fn each_emptied_file_is_reported_as_damage_unless_it_is_dispensable() {
    let (fs, expected) = intact_log();
    for path in fs.files() {
        let fs = fs.fork_after_process_kill();
        fs.damage(&path, |bytes| {
            bytes.clear();
            true
        });
        let name = path.file_name().and_then(|name| name.to_str()).unwrap().to_owned();
        match open_model(&fs) {
            Ok(log) => {
                assert!(["LOCK", "BOOT"].contains(&name.as_str()), "{name} is empty, and the log opens");
                assert_eq!(log.all(), expected, "{name}");
            }
            Err(OpenError::Damaged(damage)) => assert_eq!(damage.path, path),
            Err(other) => panic!("{name}: {other}"),
        }
    }
}

/// A log of the entries 1 to `count` in one segment.
fn one_segment(fs: &ModelFs, count: u64) -> Log<ModelFs> {
    let mut log = open_model(fs).unwrap();
    log.hard_state(3, None);
    log.entries(count, 1, 60);
    log.sync_all();
    log
}

#[test]
fn salvage_loses_only_the_entries_in_an_unreadable_sector() {
    let fs = ModelFs::new(1);
    drop(one_segment(&fs, 30));
    let written = frames(&fs).into_iter().filter(|(_, _, kind, _)| *kind == "ENTRY");
    // An entry has 40 bytes of header and 60 of payload.
    let is_hit: Vec<bool> = written.map(|(_, at, ..)| at < 11 * 512 && at + 100 > 10 * 512).collect();
    assert!(is_hit.len() == 30 && is_hit.contains(&true));
    fs.make_unreadable(&segment(1), 10);
    let mut found = crate::salvage(fs, Path::new(DIR), KEEP).unwrap();
    assert_eq!(found.damage().unwrap().path, segment(1));
    for (index, is_hit) in (1..).zip(is_hit) {
        assert_eq!(found.entry(Index(index)), (!is_hit).then(|| entry(index, 1, 60)), "entry {index}");
    }
    assert_ne!(found.place(Index(1)), found.place(Index(30)), "a gap begins a new piece");
}

#[test]
fn salvage_offers_the_snapshot_of_a_log_without_segments() {
    let fs = ModelFs::new(1);
    let mut log = one_segment(&fs, 5);
    let id = log.snapshot(5, 1, false);
    log.sync_all();
    drop(log);
    segments(&fs).into_iter().for_each(|id| fs.delete(&segment(id)));
    let found = crate::salvage(fs, Path::new(DIR), KEEP).unwrap();
    assert!(found.damage().is_some() && found.indexes().is_empty());
    assert_eq!(found.identity(), Some(IDENTITY));
    assert_eq!(found.snapshots().unwrap(), [Path::new(DIR).join(snapshot::file_name(id.position))]);
}

#[test]
fn salvage_drops_the_entries_that_an_installed_snapshot_replaced() {
    let fs = ModelFs::new(1);
    let mut log = one_segment(&fs, 9);
    assert_eq!(
        crate::salvage(fs.fork_after_process_kill(), Path::new(DIR), KEEP).unwrap().kept(),
        [entry(7, 1, 60)]
    );
    log.snapshot(5, 3, true);
    // No maintenance job runs, so the old entries are still on the disk.
    assert_eq!(log.sync().unwrap().through, Some(log.number));
    let mut found = crate::salvage(fs.fork_after_process_kill(), Path::new(DIR), KEEP).unwrap();
    assert!(found.damage().is_none() && found.kept().is_empty());
    assert_eq!((found.indexes(), found.last(Index(u64::MAX))), (vec![Index(5)], Position::new(5, 3)));
    assert_eq!(found.entry(Index(5)), None);
}

#[test]
fn a_quarantine_takes_the_files_that_a_node_keeps_beside_its_log() {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    drop(one_segment(&fs, 1));
    let names = ["CLUSTER", "COMMIT", "FENCED", "PEERS"];
    for name in names.into_iter().chain(["notes"]) {
        fs.put(&dir.join(name), name.into());
    }
    crate::quarantine_log(&fs, dir).unwrap();
    assert_eq!(fs.list(dir).unwrap(), ["LOCK", "notes"]);
    for name in names {
        assert_eq!(fs.peek(&dir.join(crate::DAMAGED).join(name)).unwrap(), name.as_bytes());
    }
}
