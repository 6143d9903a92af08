//! A map with layers against the naive model, and against a map in memory. Freezes, flushes, merges and restarts come at random.

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::random::SplitMix64;
use raftmap_storage::table::{BlockCache, TableDir, TableError, TombstonePolicy};
use raftmap_storage::types::DiskId;

use super::model::random_request;
use super::naive::Model;
use super::*;

/// A map that blocks, and the directory of its tables.
struct LayeredMap {
    map: StateMachine,
    dir: TableDir<ModelFs>,
    fs: ModelFs,
}

impl LayeredMap {
    fn new(limits: Limits, cache_bytes: u64) -> Self {
        let (fs, path) = (ModelFs::new(1), Path::new("/data"));
        fs.create_dir_all(path).unwrap();
        let dir = TableDir::new(fs.clone(), path, DiskId([1; 16]), BlockCache::new(cache_bytes))
            .with_block_bytes(64);
        Self { map: StateMachine::new(limits), dir, fs }
    }

    fn freeze(&mut self) {
        self.map.freeze();
        self.map = self.map.clone_allowing_blocking_reads();
    }

    fn flush(&mut self) {
        let Some(frozen) = self.map.frozen() else { return };
        let mut writer = self.dir.create(frozen.name(), frozen.tombstone_horizon_index()).unwrap();
        frozen.records().for_each(|record| writer.add(record).unwrap());
        assert!(self.map.replace_frozen(&writer.publish().unwrap()).is_some());
    }

    fn merge(&mut self, from: usize, tombstones: TombstonePolicy) {
        let inputs = self.map.tables()[from..].to_vec();
        let merged = self.dir.merge(&inputs, u64::MAX, tombstones, || false).unwrap().unwrap();
        assert_eq!(self.map.replace_tables(&merged).map(|replaced| replaced.len()), Some(inputs.len()));
    }

    fn restart(&mut self) {
        self.flush();
        self.freeze();
        self.flush();
        let mut restore = SnapshotDecoder::without_keeping_pairs();
        self.map
            .snapshot_image()
            .into_chunks_without_pairs()
            .for_each(|chunk| restore.feed(&chunk.unwrap()).unwrap());
        self.map = restore
            .finish_on_tables(self.dir.recover(self.map.applied_index().0).unwrap())
            .unwrap()
            .clone_allowing_blocking_reads();
    }

    /// Returns whether the map was restarted.
    fn change_layers_at_random(&mut self, rng: &mut SplitMix64) -> bool {
        match rng.below(40) {
            0..4 => self.freeze(),
            4..8 => self.flush(),
            8 | 9 if !self.map.tables().is_empty() => {
                let tombstones =
                    [TombstonePolicy::KeepRecent, TombstonePolicy::DropAll][rng.below(2) as usize];
                self.merge(rng.below(self.map.tables().len() as u64) as usize, tombstones);
            }
            10 if rng.below(4) == 0 => {
                self.restart();
                return true;
            }
            _ => {}
        }
        false
    }

    /// One transaction, in a session of its own.
    fn commit(&mut self, transaction: Transaction) {
        commit(&mut self.map, transaction);
    }
}

fn commit(map: &mut StateMachine, transaction: Transaction) {
    let mut log = Log { map: std::mem::replace(map, StateMachine::new(SMALL_LIMITS)) };
    let session = log.open_session(0, ALICE);
    let mut encoded = Vec::new();
    let proposal = Proposal { at: LogTime(0), request: transact(session, (1, 1), transaction) };
    proposal.encode_into(&mut encoded, log.map.limits()).unwrap();
    let outcome = log.map.apply_bytes(log.next_position(), &encoded, |_, _| {}).unwrap();
    assert!(
        matches!(outcome, ApplyOutcome::Transacted { result: Ok(Transacted::Done { .. }), .. }),
        "{outcome:?}"
    );
    log.close_session(0, ALICE, session);
    *map = log.map;
}

fn random_read(rng: &mut SplitMix64, key: impl Fn(&mut SplitMix64) -> Bytes) -> ReadSnapshotSelection {
    let keys = match rng.below(3) {
        0 => Keys::Prefix(key(rng).slice(..rng.below(3) as usize)),
        _ => Keys::Range { start: key(rng), end: (rng.below(2) == 0).then(|| key(rng)) },
    };
    let scan = Scan { keys, after: (rng.below(3) == 0).then(|| key(rng)), limit: 1 + rng.below(8) as u32 };
    match rng.below(4) {
        0 => ReadSnapshotSelection::Page(scan),
        1 => ReadSnapshotSelection::PageBack(scan),
        2 => ReadSnapshotSelection::Count(scan),
        _ => ReadSnapshotSelection::Keys(vec![SelectedKey(key(rng)), SelectedKey(key(rng))]),
    }
}

pub(super) fn for_each_seed(test: &str, seeds: std::ops::Range<u64>, play: fn(u64)) {
    let only = std::env::var("RAFTMAP_SEED").ok().and_then(|seed| seed.parse().ok());
    for seed in only.map_or(seeds, |seed: u64| seed..seed + 1) {
        let played = std::panic::catch_unwind(|| play(seed));
        assert!(played.is_ok(), "seed {seed}: RAFTMAP_SEED={seed} cargo test --lib {test}");
    }
}

#[test]
fn a_map_with_lsm_layers_matches_the_reference_model_under_random_requests() {
    for_each_seed("a_map_with_lsm_layers_matches", 0..sample!(2, 12), |seed| {
        let (mut rng, mut model) = (SplitMix64(seed), Model::default());
        let (mut layered, mut plain) =
            (LayeredMap::new(SMALL_LIMITS, [0, 1 << 20][seed as usize % 2]), StateMachine::new(SMALL_LIMITS));
        for index in 1..1_200 {
            let proposal = Proposal { at: LogTime(index * 9), request: random_request(&mut rng, &model) };
            let (position, mut encoded) = (Position::new(index, 1), Vec::new());
            proposal.encode_into(&mut encoded, &SMALL_LIMITS).unwrap();
            assert_eq!(
                layered.map.growth_of(&proposal.request).unwrap(),
                plain.growth_of(&proposal.request).unwrap()
            );
            let outcome = match rng.below(2) {
                0 => layered.map.apply_bytes(position, &encoded, |_, _| {}).unwrap(),
                _ => layered.map.apply(position, proposal.clone()).unwrap(),
            };
            assert_eq!(outcome, model.apply(&SMALL_LIMITS, &proposal), "entry {index}: {proposal:?}");
            plain.apply(position, proposal).unwrap();
            if layered.change_layers_at_random(&mut rng) {
                plain = restore_in_chunks(&snapshot_bytes(&plain.snapshot_image()), 100).unwrap();
                model.forget_fingerprints();
                assert_eq!(layered.map.digest().unwrap(), plain.digest().unwrap(), "entry {index}");
            }
            model.assert_equals(&layered.map);
            let read = random_read(&mut rng, |rng| format!("k{}", rng.below(12)).into());
            assert_eq!(
                layered.map.serve_read_snapshot_query(&read).unwrap(),
                plain.serve_read_snapshot_query(&read).unwrap(),
                "entry {index}: {read:?}"
            );
        }
        assert!(snapshot_bytes(&layered.map.snapshot_image()) == snapshot_bytes(&plain.snapshot_image()));
    });
}

/// Long runs of removed pairs are noted and jumped over, while old states are read beside the newest.
#[test]
fn scans_of_old_and_new_states_are_correct_around_long_runs_of_deleted_keys() {
    for_each_seed("scans_of_old_and_new_states", 0..sample!(2, 8), |seed| {
        let (mut rng, limits) = (SplitMix64(seed), Limits::default());
        let (mut layered, mut plain, mut states) =
            (LayeredMap::new(limits, 1 << 20), StateMachine::new(limits), Vec::new());
        let key = |number: u64| Bytes::from(format!("{number:03}"));
        for _ in 0..150 {
            let (from, length) = (rng.below(400), 1 + rng.below(90));
            let transaction = match rng.below(5) {
                0 | 1 => (from..from + length)
                    .fold(Transaction::new(), |all, number| all.put(key(number), "value")),
                2 => Transaction::new().put(key(from), "again"),
                _ => Transaction::new().clear(Keys::range(key(from)..key(from + length))),
            };
            layered.commit(transaction.clone());
            commit(&mut plain, transaction);
            layered.change_layers_at_random(&mut rng);
            states.push((layered.map.clone(), plain.clone()));
            for _ in 0..12 {
                let (ours, theirs) =
                    &states[states.len() - 1 - rng.below(states.len().min(6) as u64) as usize];
                let read = random_read(&mut rng, |rng| key(rng.below(500)));
                assert_eq!(
                    ours.serve_read_snapshot_query(&read).unwrap(),
                    theirs.serve_read_snapshot_query(&read).unwrap(),
                    "{read:?}"
                );
                assert_eq!((ours.len(), ours.footprint()), (theirs.len(), theirs.footprint()));
            }
        }
    });
}

#[test]
fn the_head_of_a_drained_queue_is_found_without_reading_the_taken_items() {
    let (mut layered, key) = (LayeredMap::new(Limits::default(), 0), |number: u32| format!("q/{number:04}"));
    for thousand in 0..3 {
        layered.commit(
            (thousand * 1_000..(thousand + 1) * 1_000)
                .fold(Transaction::new(), |all, it| all.put(key(it), "")),
        );
    }
    layered.restart();
    let mut reads_for_head = |taken: u32| {
        layered.commit(Transaction::new().clear(Keys::range(..key(taken))));
        let head = |layered: &LayeredMap| {
            layered.map.scan(&Scan { limit: 1, ..Scan::prefix("q/") }).unwrap().pairs.remove(0)
        };
        assert_eq!(head(&layered).key, key(taken));
        let before = layered.fs.total_call_count();
        head(&layered);
        layered.fs.total_call_count() - before
    };
    let reads = [1_000, 2_000, 2_900].map(&mut reads_for_head);
    assert!(reads.iter().all(|reads| (1..60).contains(reads)), "{reads:?}");
}

#[test]
fn a_non_blocking_read_of_an_uncached_table_reports_a_cache_miss_and_not_an_absent_key() {
    let mut layered = LayeredMap::new(Limits::default(), 0);
    layered.commit(Transaction::new().put("key", "value"));
    layered.map.freeze();
    layered.flush();
    let (map, before) = (&mut layered.map, layered.fs.total_call_count());
    assert!(matches!(map.get(b"key"), Err(TableError::NotCached)));
    assert!(matches!(map.scan(&Scan::prefix("")), Err(TableError::NotCached)));
    assert!(matches!(map.clone().pairs.delete(b"key"), Err(TableError::NotCached)));
    assert_eq!(layered.fs.total_call_count(), before, "a cached read touched the file");
    assert_eq!(map.clone_allowing_blocking_reads().get(b"key").unwrap().unwrap().value, "value");
}

#[test]
fn a_snapshot_with_its_pairs_in_tables_matches_its_golden_bytes_and_never_loads_as_an_empty_map() {
    let mut layered = LayeredMap::new(SMALL_LIMITS, 0);
    layered.commit(Transaction::new().put("key", "value"));
    let with_pairs = snapshot_bytes(&layered.map.snapshot_image());
    layered.restart();
    let content: Vec<u8> =
        layered.map.snapshot_image().into_chunks_without_pairs().flat_map(Result::unwrap).collect();
    let head = &with_pairs[1..78];
    assert_eq!(content, [&[130], head, &[5, 8, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0]].concat());
    assert_eq!(restore_in_chunks(&content, 7).unwrap_err(), SnapshotDecodeError::NeedsTables);
}
