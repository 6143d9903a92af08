//! What a restore saves of a closed private map whose files are damaged.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raftmap::blocking::Map;
use raftmap::restore::{self, AcceptLostWrites, Loss};
use raftmap::settings::Limits;
use raftmap::storage::random::SplitMix64;
use raftmap::{Keys, NodeConfig, OpenOptions};
use support::RottingMap;

fn overwrite(file: &Path, offset: u64) {
    fs::OpenOptions::new().write(true).open(file).unwrap().write_all_at(b"rotten bytes", offset).unwrap();
}

fn length(file: &Path) -> u64 {
    file.metadata().unwrap().len()
}

/// Restores the sources as a private map. Returns the number of the right pairs in it, and the losses.
fn restore_and_compare(map: &RottingMap, sources: &[&PathBuf]) -> (usize, Vec<Loss>) {
    let found = restore::look(&Vec::from_iter(sources.iter().map(|path| path.to_path_buf()))).unwrap();
    let losses = Vec::from_iter(found.losses().map(Result::unwrap));
    let new = tempfile::tempdir().unwrap();
    found.restore_alone(&new, AcceptLostWrites).unwrap();

    let restored = Map::open(new.path()).unwrap();
    restored.put("new", "takes writes").unwrap();
    assert!(restored.get_with_ttl(["key/0021"]).unwrap().remove(0).unwrap().left.is_some());
    let pairs = restored.range(Keys::all()).map(Result::unwrap);
    (pairs.filter(|pair| pair.key == "new" || map.pairs.get(&pair.key) == Some(pair)).count(), losses)
}

#[test]
fn a_flipped_byte_anywhere_costs_at_most_one_block_and_no_wrong_value_goes_unnamed() {
    let map = RottingMap::create();
    let mut random = SplitMix64(1);
    let mut costly = 0;
    for file in map.files("") {
        // Both ends of a file have its metadata, and the log's frames begin at 4 KiB.
        let last = length(&file) - 1;
        let offsets = [
            random.below(64),
            last.saturating_sub(random.below(150)),
            4_096 + random.below(900),
            random.below(last),
        ];
        for offset in offsets.into_iter().filter(|offset| *offset <= last) {
            let [wrong, _] = map.cost_of_flip(&file, offset, 1 + random.below(255) as u8);
            costly += usize::from(wrong > 0);
        }
    }
    assert!(costly >= 2, "{costly}");
}

#[test]
fn a_backup_fills_the_holes_of_an_old_table_and_later_writes_are_kept() {
    let map = RottingMap::create();
    let oldest = &map.files("table-")[0];
    overwrite(oldest, length(oldest) / 4);

    let (right, losses) = restore_and_compare(&map, &[&map.dir]);
    assert!((map.pairs.len() - 20..map.pairs.len()).contains(&right) && !losses.is_empty(), "{right}");
    assert_eq!(restore_and_compare(&map, &[&map.dir, &map.backup]), (map.pairs.len(), Vec::new()));

    fs::remove_file(oldest).unwrap();
    RottingMap::flip(&map.backup, length(&map.backup) / 2, 0x55);
    assert_eq!(restore_and_compare(&map, &[&map.backup, &map.dir]), (map.pairs.len(), Vec::new()));
}

#[test]
fn a_lost_snapshot_file_costs_no_pair() {
    let map = RottingMap::create();
    let snapshot = &map.files("snap-")[0];
    overwrite(snapshot, 20);
    assert_eq!(restore_and_compare(&map, &[&map.dir]), (map.pairs.len(), Vec::new()));

    fs::remove_file(snapshot).unwrap();
    assert_eq!(restore_and_compare(&map, &[&map.dir, &map.backup]), (map.pairs.len(), Vec::new()));
    assert_eq!(restore_and_compare(&map, &[&map.dir]), (map.pairs.len(), Vec::new()));
}

#[test]
fn a_destroyed_log_entry_costs_only_its_own_write() {
    let map = RottingMap::create();
    let holds_entry = |file: PathBuf| {
        let at = fs::read(&file).unwrap().windows(10).position(|bytes| bytes == b"in the log")?;
        Some((file, at as u64))
    };
    let (segment, at) = map.files("seg-").into_iter().find_map(holds_entry).unwrap();

    // Nothing could confirm the correction of one wrong byte, so that costs as much as wider damage.
    let harms: [&dyn Fn(); 2] = [&|| RottingMap::flip(&segment, at, 1), &|| overwrite(&segment, at - 2)];
    for harm in harms {
        harm();
        let (right, losses) = restore_and_compare(&map, &[&map.dir]);
        assert!(
            right == map.pairs.len() - 1 && matches!(losses[..], [Loss::Entry(_)]),
            "{right}: {losses:?}"
        );
    }
}

#[test]
fn a_map_opens_and_loses_nothing_without_the_last_page_of_each_table() {
    let map = RottingMap::create();
    for table in map.files("table-") {
        let file = fs::OpenOptions::new().write(true).open(&table).unwrap();
        file.write_all_at(&[0; 4_096], length(&table) - 4_096).unwrap();
    }
    assert_eq!(restore_and_compare(&map, &[&map.dir]), (map.pairs.len(), Vec::new()));

    let open = Map::open(&map.dir).unwrap();
    assert!(open.range(Keys::all()).map(Result::unwrap).eq(map.pairs.values().cloned()));
    open.put("later", "takes writes").unwrap();
}

#[test]
fn a_map_without_any_pair_of_its_snapshot_keeps_its_settings_and_its_later_writes() {
    let home = tempfile::tempdir().unwrap();
    let [dir, new] = ["map", "new"].map(|name| home.path().join(name));
    let limits = Limits { key_bytes: 100, ..Limits::default() };
    let config = |dir: &Path| NodeConfig { limits, ..NodeConfig::new(1, dir, support::free_address()) };
    let map = Map::start(config(&dir)).unwrap();
    map.init_cluster(std::time::Duration::from_secs(60)).unwrap();
    map.put("earlier", "lost").unwrap();
    map.set_quota(Some(5 << 20)).unwrap();
    map.compact().unwrap();
    map.put("later", "kept").unwrap();
    map.close().unwrap();

    let mut files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|file| file.extension().is_some_and(|extension| extension == "snap")).unwrap();
    fs::write(snapshot, [0; 512]).unwrap();

    let found = restore::look(&[dir]).unwrap();
    let losses = Vec::from_iter(found.losses().map(Result::unwrap));
    assert!(RottingMap::names(&losses, &"earlier".into(), false), "{losses:?}");
    assert!(found.sources()[0].damage.as_ref().is_some_and(|damage| !damage.contains("limits")));
    found.restore_alone(&new, AcceptLostWrites).unwrap();

    let saved = Map::open(&new).unwrap();
    assert_eq!(saved.get("later").unwrap().unwrap().value, "kept");
    assert_eq!((saved.limits().unwrap(), saved.quota().unwrap().set), (limits, Some(5 << 20)));
}

#[test]
fn a_restored_map_has_its_pairs_in_a_table_before_its_first_open() {
    let home = tempfile::tempdir().unwrap();
    let [old, backup, new] = ["old", "backup", "new"].map(|name| home.path().join(name));
    let map = Map::open(&old).unwrap();
    map.load((0..50_u32).map(|number| (number.to_string(), vec![7; 100_000]))).unwrap();
    map.put_for("brief", "x", std::time::Duration::from_secs(3_600)).unwrap();
    map.backup(&backup).unwrap();
    restore::look(&[backup]).unwrap().restore_alone(&new, AcceptLostWrites).unwrap();

    // All that an open reads whole is the snapshot file and the log.
    let files = fs::read_dir(&new).unwrap().map(Result::unwrap);
    let read_whole = files.filter(|file| !file.file_name().to_string_lossy().starts_with("table-"));
    assert!(read_whole.map(|file| length(&file.path())).sum::<u64>() < 200_000);

    let reader = Map::open_with(&new, OpenOptions::new().read_only()).unwrap();
    assert_eq!((reader.len().unwrap(), reader.get("7").unwrap().unwrap().value.len()), (51, 100_000));
    assert!(reader.get_with_ttl(["brief"]).unwrap().remove(0).unwrap().left.is_some());
}

#[test]
fn damage_to_the_snapshot_of_a_small_map_costs_only_the_pairs_near_it() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let map = Map::open(&dir).unwrap();
    map.load((0..1_000_u32).map(|number| (format!("key/{number:03}"), support::noise(number, 500)))).unwrap();
    map.put_for("brief", "x", std::time::Duration::from_secs(3_600)).unwrap();
    map.compact().unwrap();
    map.put("later", "in the log").unwrap();
    map.close().unwrap();

    let look = || restore::look(std::slice::from_ref(&dir)).unwrap();
    let right = RottingMap::pairs_of(&look());
    let mut files = fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
    let snapshot = files.find(|file| file.extension().is_some_and(|extension| extension == "snap")).unwrap();
    let sound = fs::read(&snapshot).unwrap();

    // The header, the first chunk, one in the middle, the TTL in the last, and the trailer.
    for (offset, costs_pairs) in
        [(20, false), (400, true), (200_000, true), (sound.len() - 80, true), (sound.len() - 30, false)]
    {
        fs::write(&snapshot, &sound).unwrap();
        overwrite(&snapshot, offset as u64);
        let found = look();
        let pairs = RottingMap::pairs_of(&found);
        let losses = Vec::from_iter(found.losses().map(Result::unwrap));

        assert!(
            pairs.iter().all(|(key, pair)| right[key] == *pair) && pairs.contains_key(&b"later"[..]),
            "{offset}"
        );
        let lost = Vec::from_iter(right.keys().filter(|key| !pairs.contains_key(*key)));
        assert!(lost.len() < 130 && lost.is_empty() != costs_pairs, "{offset}: {}", lost.len());
        assert!(lost.iter().all(|key| RottingMap::names(&losses, key, false)), "{offset}: {losses:?}");
        let has_ttl = !pairs.contains_key(&b"brief"[..]) || found.ttl(b"brief").is_some();
        assert!(has_ttl || losses.contains(&Loss::Key("brief".into())), "{offset}");
        found.restore_alone(home.path().join(offset.to_string()), AcceptLostWrites).unwrap();
        assert_eq!(
            Map::open(home.path().join(offset.to_string())).unwrap().len().unwrap(),
            pairs.len() as u64
        );
    }
}

#[test]
fn a_refused_write_is_not_certain_if_its_retraction_is_destroyed() {
    let map = RottingMap::create();
    let oldest = &map.files("table-")[0];
    RottingMap::flip(oldest, 20, 1);
    let open = Map::open(&map.dir).unwrap();
    open.put("key/0000", "REFUSED").unwrap_err();
    open.put("later", "acknowledged").unwrap();
    open.crash();

    // After the refused entry, destroy all frames up to the next write.
    let position = |bytes: &[u8], text: &[u8]| bytes.windows(text.len()).position(|window| window == text);
    let has_entry = |file: &PathBuf| position(&fs::read(file).unwrap(), b"REFUSED").is_some();
    let segment = map.files("seg-").into_iter().find(has_entry).unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    let after = (position(&bytes, b"REFUSED").unwrap() + b"REFUSED".len()).next_multiple_of(8);
    bytes[after..after + 130].fill(0xff);
    fs::write(segment, bytes).unwrap();

    let check = |item: restore::ExportedItem<'_>| match item {
        restore::ExportedItem::Pair { value: b"REFUSED", .. } => Err(()),
        _ => Ok(()),
    };
    assert_eq!(restore::look_past_damage(&map.dir).unwrap().for_each(b"", check).unwrap(), Ok(()));
    assert!(matches!(restore_and_compare(&map, &[&map.dir]).1[..], [Loss::Entry(_), ..]));
}

#[test]
fn a_lost_block_of_ttls_is_derived_from_the_expiry_queue() {
    let map = RottingMap::create();
    let newest = map.files("table-").pop().unwrap();

    // After its pair, the table has this key among its TTLs.
    let bytes = fs::read(&newest).unwrap();
    let offset = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"key/0022")).nth(1).unwrap();
    RottingMap::flip(&newest, offset as u64, 1);

    let found = restore::look(std::slice::from_ref(&map.dir)).unwrap();
    assert!(
        found.sources()[0].damage.is_some() && found.missing().is_none() && found.ttl(b"key/0022").is_some()
    );
}

#[test]
fn a_log_that_has_lost_its_first_entries_keeps_the_later_writes() {
    let home = tempfile::tempdir().unwrap();
    let [dir, new] = ["map", "new"].map(|name| home.path().join(name));
    let map = Map::open(&dir).unwrap();
    map.put("padding", vec![7; 1_000]).unwrap();
    map.put("later", "kept").unwrap();
    map.close().unwrap();
    let segment = fs::OpenOptions::new().write(true).open(dir.join("seg-0000000000000001.wal")).unwrap();
    segment.write_all_at(&[0; 512], 4_096).unwrap();

    let found = restore::look(&[dir]).unwrap();
    assert_eq!(found.missing(), Some(1));
    found.restore_alone(&new, AcceptLostWrites).unwrap();
    assert_eq!(Map::open(&new).unwrap().get("later").unwrap().unwrap().value, "kept");
}
