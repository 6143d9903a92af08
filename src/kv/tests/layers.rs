//! A map with layers against the naive model, and against a map in memory. Freezes, flushes, merges and restarts come at random.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::ModelFs;
use raftmap_storage::random::SplitMix64;
use raftmap_storage::table::{BlockCache, Table, TableDir, TableError, TableName, TombstonePolicy};
use raftmap_storage::types::DiskId;

use super::model::random_request;
use super::naive::Model;
use super::*;

/// A map that blocks, and the directory of its tables.
pub(super) struct LayeredMap {
    pub(super) map: StateMachine,
    dir: TableDir<ModelFs>,
    fs: ModelFs,
    /// A resident copy that a job has loaded, and that the map has not adopted yet.
    loaded: Option<ResidentCopy>,
}

impl LayeredMap {
    pub(super) fn new(limits: Limits, cache_bytes: u64) -> Self {
        let (fs, path) = (ModelFs::new(1), Path::new("/data"));
        fs.create_dir_all(path).unwrap();
        let dir = TableDir::new(fs.clone(), path, DiskId([1; 16]), BlockCache::new(cache_bytes))
            .with_block_bytes(64);
        Self { map: StateMachine::new(limits), dir, fs, loaded: None }
    }

    fn freeze(&mut self) {
        self.map.freeze();
        self.map = self.map.clone_allowing_blocking_reads();
    }

    fn flush(&mut self) {
        let Some(frozen) = self.map.frozen() else { return };
        assert!(self.map.replace_frozen(&write_table(&self.dir, frozen)).is_some());
    }

    fn merge(&mut self, from: usize, tombstones: TombstonePolicy) {
        let inputs = self.map.tables()[from..].to_vec();
        let merged = self.dir.merge(&inputs, u64::MAX, tombstones, || false).unwrap().unwrap();
        assert_eq!(self.map.replace_tables(&merged).map(|replaced| replaced.len()), Some(inputs.len()));
    }

    /// Replaces all layers by one table.
    fn flush_and_merge(&mut self) {
        self.map.freeze_all();
        self.map = self.map.clone_allowing_blocking_reads();
        let Some(frozen) = self.map.frozen() else { return };

        let through = frozen.name().through;
        let mut writer = self.dir.create(TableName { after: 0, through }, through).unwrap();
        writer.set_expiry_floor(frozen.expiry_floor());
        frozen.for_each_live_record(self.map.tables(), |record| Ok(writer.add(record)?)).unwrap();
        let table = writer.publish().unwrap();
        table.verify().unwrap();

        assert!(self.map.replace_frozen(&table).is_some());
        assert_eq!((self.map.tables().len(), table.record_bytes()), (1, self.map.bytes_after_full_merge()));
    }

    fn restart(&mut self) {
        self.flush();
        self.freeze();
        self.flush();
        let mut restore = SnapshotDecoder::without_keeping_ttls();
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
    pub(super) fn change_layers_at_random(&mut self, rng: &mut SplitMix64) -> bool {
        match rng.below(40) {
            0..4 => self.freeze(),
            4..8 => self.flush(),
            8 | 9 if !self.map.tables().is_empty() => {
                let tombstones =
                    [TombstonePolicy::KeepRecent, TombstonePolicy::DropAll][rng.below(2) as usize];
                self.merge(rng.below(self.map.tables().len() as u64) as usize, tombstones);
            }
            11 => self.flush_and_merge(),
            10 if rng.below(4) == 0 => {
                self.restart();
                return true;
            }
            _ => {}
        }
        false
    }

    /// Takes a random step in the life of a resident copy. Returns whether the map has adopted one.
    fn change_copy_at_random(&mut self, rng: &mut SplitMix64) -> bool {
        let map = &mut self.map;
        if !map.has_tables() {
            map.freeze_keeping_resident();
            *map = map.clone_allowing_blocking_reads();
        }

        match (rng.below(12), self.loaded.take()) {
            (0, _) if rng.below(3) == 0 => drop(map.take_resident_copy()),
            (1, copy) if map.can_load_resident_copy() && !map.has_resident_copy() => {
                self.loaded = map.load_resident_copy(copy.unwrap_or_default(), || false).unwrap();
            }
            (2, Some(copy)) if map.can_adopt_resident_copy(&copy) => {
                map.adopt_resident_copy(copy);
                return true;
            }
            (_, copy) => self.loaded = copy,
        }
        false
    }

    /// One transaction, in a session of its own.
    fn commit(&mut self, transaction: Transaction) {
        commit(&mut self.map, transaction);
    }
}

pub(super) fn write_table(dir: &TableDir<ModelFs>, frozen: &FrozenTree) -> Table {
    let mut writer = dir.create(frozen.name(), frozen.tombstone_horizon_index()).unwrap();
    writer.set_expiry_floor(frozen.expiry_floor());
    frozen.records().for_each(|record| writer.add(record).unwrap());
    let table = writer.publish().unwrap();
    table.verify().unwrap();
    table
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
    for_each_seed("a_map_with_lsm_layers_matches", 0..sample!(4, 24), |seed| {
        play_random_requests(seed, false)
    });
}

/// The copy is loaded, catches up, is adopted and is dropped at random moments.
#[test]
fn a_map_with_a_resident_copy_matches_the_reference_model_under_random_requests() {
    for_each_seed("a_map_with_a_resident_copy", 0..sample!(6, 24), |seed| play_random_requests(seed, true));
}

fn play_random_requests(seed: u64, has_copies: bool) {
    let (mut rng, mut model) = (SplitMix64(seed), Model::default());
    let (mut layered, mut plain) =
        (LayeredMap::new(SMALL_LIMITS, [0, 1 << 20][seed as usize % 2]), StateMachine::new(SMALL_LIMITS));
    let mut copies = 0;
    for index in 1..1_200 {
        let proposal = Proposal { at: LogTime(index * 9), request: random_request(&mut rng, &model) };
        let (position, mut encoded) = (Position::new(index, 1), Vec::new());
        proposal.encode_into(&mut encoded, &SMALL_LIMITS).unwrap();
        assert_eq!(
            layered.map.growth_of(&proposal.request).unwrap(),
            plain.growth_of(&proposal.request).unwrap()
        );
        let (mut changes, mut plain_changes) = (Vec::new(), Vec::new());
        let change = |key: &[u8], effect: KeyEffect<'_>| format!("{key:?} {effect:?}");
        let is_observed = rng.below(4) > 0;
        let outcome = match is_observed {
            true => {
                layered.map.apply_bytes(position, &encoded, |key, it| changes.push(change(key, it))).unwrap()
            }
            _ => layered.map.apply(position, proposal.clone()).unwrap(),
        };
        assert_eq!(outcome, model.apply(&SMALL_LIMITS, &proposal), "entry {index}: {proposal:?}");
        plain.apply_bytes(position, &encoded, |key, it| plain_changes.push(change(key, it))).unwrap();
        assert!(!is_observed || changes == plain_changes, "entry {index}: {changes:?}, {plain_changes:?}");
        if layered.change_layers_at_random(&mut rng) {
            plain = restore_in_chunks(&snapshot_bytes(&plain.snapshot_image()), 100).unwrap();
            model.forget_fingerprints();
            assert_eq!(layered.map.digest().unwrap(), plain.digest().unwrap(), "entry {index}");
        }
        if has_copies && layered.change_copy_at_random(&mut rng) {
            copies += 1;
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
    assert_eq!(copies > 0, has_copies);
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
    assert_eq!(content, [&[194], head, &[5, 16, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0], &[0; 8]].concat());

    let before_ttls_in_tables = [&[130], head, &[5, 8, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0]].concat();
    for content in [content, before_ttls_in_tables] {
        assert_eq!(restore_in_chunks(&content, 7).unwrap_err(), SnapshotDecodeError::NeedsTables);
        let mut decoder = SnapshotDecoder::without_keeping_ttls();
        decoder.feed(&content).unwrap();
        let map = decoder.finish_on_tables(layered.map.tables().to_vec()).unwrap();
        assert!(snapshot_bytes(&map.snapshot_image()) == with_pairs);
    }
}

#[test]
fn a_snapshot_with_its_ttls_in_tables_has_only_their_count_and_their_key_bytes() {
    let mut layered = LayeredMap::new(SMALL_LIMITS, 0);
    layered.commit(Transaction::new().put_for("key", "value", Duration::from_millis(7)));
    let with_pairs = snapshot_bytes(&layered.map.snapshot_image());
    layered.restart();
    let content: Vec<u8> =
        layered.map.snapshot_image().into_chunks_without_pairs().flat_map(Result::unwrap).collect();
    let sizes = [8_u64, 3].map(u64::to_le_bytes).concat();
    assert_eq!(content, [&[194], &with_pairs[1..78], &[5, 16, 0, 0, 0], &sizes].concat());
    assert_eq!(layered.map.active_tree_memory_bytes(), 0);
    assert_eq!(layered.map.bytes_after_full_merge(), layered.map.tables()[0].record_bytes());
    assert_eq!(layered.map.remaining_ttl(b"key").unwrap(), Some(Duration::from_millis(7)));
    assert!(snapshot_bytes(&layered.map.snapshot_image()) == with_pairs);
}

/// Keys that are in a table, each with this TTL.
fn map_with_keys_in_a_table(count: u32, ttl: Duration) -> LayeredMap {
    let mut layered = LayeredMap::new(Limits::default(), 0);
    layered.commit((0..count).fold(Transaction::new(), |all, it| all.put_for(format!("{it:04}"), "", ttl)));
    layered.restart();
    layered
}

impl LayeredMap {
    /// Returns the number of calls on the disk.
    fn tick(&mut self, at: u64) -> u64 {
        let before = self.fs.total_call_count();
        let position = Position::new(self.map.applied_index().0 + 1, 1);
        self.map.apply(position, Proposal { at: LogTime(at), request: Request::Tick }).unwrap();
        self.fs.total_call_count() - before
    }

    fn reads_for_first_key(&self) -> u64 {
        let before = self.fs.total_call_count();
        self.map.scan(&Scan { limit: 1, ..Scan::prefix("") }).unwrap();
        self.fs.total_call_count() - before
    }
}

#[test]
fn expiry_goes_on_after_a_restart_without_passing_the_keys_that_it_has_removed() {
    let mut layered = map_with_keys_in_a_table(2_049, Duration::from_millis(5));
    assert_eq!((layered.tick(4), layered.map.next_key_expiry()), (0, Some(LogTime(5))));
    layered.tick(5);
    layered.tick(5);
    layered.restart();
    assert_eq!(layered.map.len(), 1);
    assert!(layered.tick(5) < 100);
    assert_eq!((layered.map.len(), layered.map.next_key_expiry()), (0, None));
}

#[test]
fn one_entry_passes_few_of_the_ttls_that_were_renewed_and_are_not_due_yet() {
    let mut layered = map_with_keys_in_a_table(3_000, Duration::from_millis(500));
    layered.commit(
        (0..3_000).fold(Transaction::new(), |all, it| all.touch(format!("{it:04}"), Duration::from_secs(1))),
    );
    layered.commit(Transaction::new().put_for("soon", "", Duration::from_millis(1)));
    layered.tick(1);
    assert_eq!((layered.map.len(), layered.map.next_key_expiry()), (3_000, Some(LogTime(500))));
    layered.tick(500);
    assert_eq!((layered.map.len(), layered.map.next_key_expiry()), (3_000, Some(LogTime(1_000))));
}

#[test]
fn a_clear_leaves_a_hint_that_outlives_a_restart_and_its_trial_leaves_none() {
    let mut layered = map_with_keys_in_a_table(1_001, Duration::from_secs(1));
    let clear = Transaction::new().clear(Keys::range(.."1000"));
    layered.map.growth_of(&transact(SessionId(1), (9, 9), clear.clone())).unwrap();
    layered.commit(Transaction::new().delete("0000"));
    assert_eq!(layered.map.scan(&Scan { limit: 1, ..Scan::prefix("") }).unwrap().pairs[0].key, "0001");
    layered.commit(clear);
    layered.flush();
    layered.freeze();
    layered.flush();
    layered.dir = TableDir::new(layered.fs.clone(), Path::new("/data"), DiskId([1; 16]), BlockCache::new(0));
    layered.restart();
    let reads = layered.reads_for_first_key();
    assert!(reads < 80, "{reads}");
    assert_eq!((layered.map.len(), layered.map.keys_with_ttl_count()), (1, 1));
}

#[test]
fn a_remembered_search_skips_the_tables_that_it_has_ruled_out_but_not_their_tombstones() {
    let mut layered = LayeredMap::new(Limits::default(), 1 << 20);
    for table in 0..8 {
        let keys = (0..100).map(|key| format!("{key:02}/{table}"));
        layered.commit(keys.fold(Transaction::new(), |transaction, key| transaction.put(key, "value")));
        if table == 7 {
            layered.commit(Transaction::new().delete("60/0"));
        }
        layered.freeze();
        layered.flush();
    }
    let [present, deleted] = ["50/0", "60/0"].map(Bytes::from);
    layered.map.remember_searches([&present, &deleted]);

    let index_reads = || {
        let lookups = layered.dir.cache().lookups();
        lookups.index_hits + lookups.index_misses
    };
    let [first, second] = [(); 2].map(|()| {
        let before = index_reads();
        assert!(layered.map.get(&present).unwrap().is_some());
        assert!(layered.map.get(&deleted).unwrap().is_none());
        index_reads() - before
    });
    assert!(second * 4 < first, "{first} reads of index blocks, and then {second}");

    // A new table voids what was remembered.
    layered.commit(Transaction::new().put(&deleted, "again"));
    layered.freeze();
    layered.flush();
    assert!(layered.map.get(&deleted).unwrap().is_some());
}

/// Returns the keys of all pages of a scan of all keys.
fn keys_by_pages(map: &StateMachine, wanted: fn(Scan) -> SelectTarget, limit: u32) -> Vec<Bytes> {
    let mut keys = Vec::new();
    let mut next = Some(Scan { limit, ..Scan::prefix("") });
    while let Some(scan) = next {
        let select = ConditionalSelect { conditions: Vec::new(), wanted: wanted(scan.clone()) };
        let Ok(SelectResult::Page(page)) = map.select(&select, LogTime(0)) else { panic!("no page") };
        assert!(page.pairs.len() == limit as usize || !page.more, "{page:?}");
        next = scan.next(&page);
        keys.extend(page.pairs.into_iter().map(|pair| pair.key));
    }
    keys
}

#[test]
fn pages_counts_and_clears_jump_over_internal_keys_in_memory_and_in_tables() {
    let visible = [&b"a"[..], b"\xff\xffr", b"\xff\xffs", b"\xff\xff\xff"].map(Bytes::from_static);
    let internal = [InternalSpace::TypedMaps, InternalSpace::Python, InternalSpace::Imports]
        .map(|space| space.key(b"a"));
    for has_tables in [false, true] {
        let mut layered = LayeredMap::new(Limits::default(), 0);
        layered.commit(visible.iter().chain(&internal).fold(Transaction::new(), |all, key| all.put(key, "")));
        let in_memory = layered.map.digest().unwrap();
        if has_tables {
            layered.restart();
        } else {
            layered.map = restore_in_chunks(&snapshot_bytes(&layered.map.snapshot_image()), 7).unwrap();
        }
        assert_eq!((layered.map.len(), layered.map.digest().unwrap()), (4, in_memory));
        assert_eq!(layered.map.exported_len(), 6);

        for limit in 1..=5 {
            assert_eq!(keys_by_pages(&layered.map, SelectTarget::Page, limit), visible);
            assert_eq!(keys_by_pages(&layered.map, SelectTarget::KeyPage, limit), visible);
            assert_eq!(keys_by_pages(&layered.map, SelectTarget::Outlines, limit), visible);
            assert!(keys_by_pages(&layered.map, SelectTarget::PageBack, limit).iter().rev().eq(&visible));
        }

        layered.commit(Transaction::new().clear(Keys::all()));
        layered.commit(Transaction::new().put(InternalSpace::TypedMaps.key(b"c"), "").clear(Keys::all()));
        assert_eq!((layered.map.len(), layered.map.len_with_internal()), (0, 4));
        layered.commit(Transaction::new().clear(Keys::prefix(INTERNAL_PREFIX)).put("a", ""));
        assert_eq!((layered.map.len(), layered.map.len_with_internal()), (1, 1));
        assert_eq!(layered.map.exported_len(), 1);
    }
}

#[test]
fn an_internal_contender_and_the_tables_record_that_counts_it_match_their_golden_bytes() {
    let (key, value) = (
        InternalSpace::Locks.key(b"job/"),
        Contender { permits: 258, waits: false, published: b"here" }.encode(),
    );
    assert_eq!((&key[..], &value[..]), (&b"\xff\xffraftmap\xc1ljob/"[..], &b"\x01\x02here"[..]));

    let mut layered = LayeredMap::new(Limits::default(), 0);
    layered.commit(Transaction::new().put(key, value));
    layered.restart();
    let content: Vec<u8> =
        layered.map.snapshot_image().into_chunks_without_pairs().flat_map(Result::unwrap).collect();
    let record = b"\x05\x20\0\0\0\x15\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0";
    assert_eq!(content[78..115], *record);
}
