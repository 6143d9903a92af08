//! A closed private map with several tables and a short log, whose files a test damages.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::restore::{self, ExportedItem, Found, Loss};
use raftmap::results::{Bytes, Scan};
use raftmap::{OpenOptions, Pair};

use crate::noise;

/// The pairs of the first load.
const KEYS: u32 = 2_400;

/// The most bytes of keys and values that the records of one block have.
const BLOCK_BYTES_MAX: usize = 5 << 10;

/// The most pairs that an export may leave out: those of a block, and the older keys that pass its Bloom filter.
const LEFT_OUT_MAX: usize = 60;

pub struct RottingMap {
    pub home: tempfile::TempDir,
    pub dir: PathBuf,
    /// A backup from before the last two tables.
    pub backup: PathBuf,
    pub pairs: BTreeMap<Bytes, Pair>,
    /// The keys that have a TTL.
    expiring: Vec<String>,
}

fn key(number: u32) -> String {
    format!("key/{number:04}")
}

/// Only every other thousand values can be compressed.
fn value(number: u32, run: u32) -> String {
    if number / 1_000 == 1 { format!("{number:0398}/{run}") } else { noise(number + run * KEYS, 400) }
}

impl RottingMap {
    pub fn create() -> Self {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("map");
        let backup = home.path().join("backup");

        let map = Map::open_with(&dir, OpenOptions::new().memory(2 << 20)).unwrap();
        map.load((0..KEYS).map(|number| (key(number), value(number, 0)))).unwrap();
        map.compact().unwrap();
        map.backup(&backup).unwrap();
        map.close().unwrap();

        // Each of these runs has a log so long that its close writes a table. Their keys lie among the older ones.
        let mut expiring = Vec::new();
        for run in 1..=2 {
            let map = Map::open(&dir).unwrap();
            map.put_many((run..KEYS).step_by(40).map(|number| (key(number), value(number, run)))).unwrap();
            for number in (10 + run..KEYS).step_by(400) {
                map.delete(key(number)).unwrap();
                map.put_for(key(number + 10), value(number, run), Duration::from_secs(36_000)).unwrap();
                expiring.push(key(number + 10));
            }
            map.put("ballast", noise(run, 150_000)).unwrap();
            map.delete("ballast").unwrap();
            map.close().unwrap();
        }

        let map = Map::open(&dir).unwrap();
        map.put(key(1), "in the log").unwrap();
        map.append(key(41), "+").unwrap();
        map.delete(key(2)).unwrap();
        map.put("new", "in the log").unwrap();
        map.close().unwrap();

        let pairs = Self::pairs_of(&restore::look(std::slice::from_ref(&dir)).unwrap());
        let map = Self { home, dir, backup, pairs, expiring };
        assert!(
            map.files("table-").len() >= 3 && map.pairs.len() == KEYS as usize - 12,
            "{:?}",
            map.files("")
        );
        map
    }

    /// Returns the files whose names begin with `prefix` and that are not empty, by name.
    pub fn files(&self, prefix: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.dir).unwrap().map(Result::unwrap);
        let matching = entries.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
        let mut paths = Vec::from_iter(
            matching.filter(|file| file.metadata().unwrap().len() > 0).map(|file| file.path()),
        );
        paths.sort();
        paths
    }

    /// Flips the bits `mask` of the byte at `offset` of `file`.
    pub fn flip(file: &Path, offset: u64, mask: u8) {
        let file = fs::OpenOptions::new().read(true).write(true).open(file).unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ mask], offset).unwrap();
    }

    pub fn pairs_of(found: &Found) -> BTreeMap<Bytes, Pair> {
        let mut pairs = BTreeMap::new();
        let mut rest = Some(Scan::prefix(""));
        while let Some(scan) = rest {
            let page = found.scan(&scan).unwrap();
            rest = scan.next(&page);
            pairs.extend(page.pairs.into_iter().map(|pair| (pair.key.clone(), pair)));
        }
        pairs
    }

    /// Returns whether `losses` cover a key, which the result has or lacks.
    pub fn names(losses: &[Loss], key: &Bytes, is_present: bool) -> bool {
        losses.iter().any(|loss| match loss {
            Loss::Keys { from, below, .. } => {
                !is_present && from <= key && below.as_ref().is_none_or(|below| key < below)
            }
            loss => *loss == Loss::Key(key.clone()),
        })
    }

    /// Flips a byte, checks the salvage, and mends the byte. Returns the number of keys that a restore gets wrong, and the
    /// number that an export leaves out. A lost entry of the log puts all older keys in doubt, and is not counted there.
    pub fn cost_of_flip(&self, file: &Path, offset: u64, mask: u8) -> [usize; 2] {
        let case = format!("{} at {offset}, mask {mask}", file.display());
        Self::flip(file, offset, mask);
        let found =
            restore::look(std::slice::from_ref(&self.dir)).unwrap_or_else(|error| panic!("{case}: {error}"));

        let pairs = Self::pairs_of(&found);
        let losses = Vec::from_iter(found.losses().map(Result::unwrap));
        assert_eq!(found.missing().is_some(), !losses.is_empty(), "{case}");
        let has_lost_entry = matches!(losses[..], [Loss::Entry(_), ..]);
        assert!(!has_lost_entry || file.extension().is_some_and(|extension| extension == "wal"), "{case}");
        let revived = pairs.keys().filter(|key| !self.pairs.contains_key(*key));
        let wrong = Vec::from_iter(
            self.pairs.keys().filter(|key| pairs.get(*key) != self.pairs.get(*key)).chain(revived),
        );
        for key in &wrong {
            let is_named = has_lost_entry || Self::names(&losses, key, pairs.contains_key(*key));
            assert!(is_named, "{case}: {key:?} is wrong, and not among {losses:?}");
        }
        let bytes: usize =
            wrong.iter().map(|key| key.len() + self.pairs.get(*key).map_or(0, |pair| pair.value.len())).sum();
        assert!(bytes <= BLOCK_BYTES_MAX, "{case}: {wrong:?}");

        let mut exported = 0;
        let check = |item: ExportedItem<'_>| {
            if let ExportedItem::Pair { key, value, version, ttl, .. } = item {
                let right = self.pairs.get(key).map(|pair| (&pair.value[..], pair.version));
                assert_eq!(Some((value, version)), right, "{case}: {key:?}");
                assert_eq!(
                    ttl.is_some(),
                    self.expiring.iter().any(|it| it.as_bytes() == key),
                    "{case}: {key:?}"
                );
                exported += 1;
            }
            Ok::<_, ()>(())
        };
        found.for_each(b"", check).unwrap().unwrap();

        let left_out = if has_lost_entry { 0 } else { self.pairs.len() - exported };
        assert!(left_out <= LEFT_OUT_MAX, "{case}: {exported} pairs are exported");
        for key in &self.expiring {
            let key = Bytes::from(key.clone());
            assert!(
                found.ttl(&key).is_some() || Self::names(&losses, &key, pairs.contains_key(&key)),
                "{case}: {key:?}"
            );
        }

        Self::flip(file, offset, mask);
        [wrong.len(), left_out]
    }
}
