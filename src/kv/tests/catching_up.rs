//! Three members apply one log, each with tables of its own. Their flushes, merges, unlinks and transfers of changes advance in
//! steps, between which the power is cut and disks are lost. After each step the member's map must be the plain map at its index.
//!
//! A snapshot's file and its record are values here: `storage/tests/crash/tables` has them on the disk.

use std::path::Path;
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::{ModelFs, PowerCutEffect};
use raftmap_storage::random::SplitMix64;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{
    BlockCache, MergedTableView, Table, TableDir, TableName, TablePart, TableRecord, TombstonePolicy,
};
use raftmap_storage::types::DiskId;

use super::layers::{for_each_seed, write_table};
use super::*;

const KEYS: u64 = 10;
const STEPS: u32 = 1_000;

/// The committed entries, and the map in memory after each. The first opens the session of the others.
struct CommittedLog {
    requests: Vec<Request>,
    states: Vec<StateMachine>,
}

/// A snapshot's content without pairs. Index 0 stands for none.
#[derive(Clone, Default)]
struct Snapshot {
    index: u64,
    content: Vec<u8>,
}

/// Another member's changes, on their way.
struct Transfer {
    name: TableName,
    records: Vec<(TablePart, Vec<u8>, Vec<u8>, u64)>,
    snapshot: Snapshot,
}

enum Merge {
    /// The inputs, and the recorded index at that time.
    Queued(Vec<Table>, u64, TombstonePolicy),
    Written(Table),
}

struct Member {
    fs: ModelFs,
    dir: TableDir<ModelFs>,
    map: StateMachine,
    /// The newest snapshot, and the one that a restart begins from.
    latest: Snapshot,
    recorded: Snapshot,
    /// The state whose tree was frozen, until its table is written.
    flush: Option<SnapshotImage>,
    merges: Vec<Merge>,
    /// A received snapshot whose table is written.
    arrived: Option<Snapshot>,
}

/// How often the rare steps were taken.
#[derive(Debug, Default)]
struct StepCounts {
    merges: u32,
    installs_of_changes: u32,
}

fn key(number: u64) -> String {
    format!("k{number}")
}

fn table_dir(fs: &ModelFs) -> TableDir<ModelFs> {
    TableDir::new(fs.clone(), Path::new("/data"), DiskId([1; 16]), BlockCache::new(0)).with_block_bytes(96)
}

impl CommittedLog {
    fn new() -> Self {
        Self { requests: Vec::new(), states: vec![StateMachine::new(SMALL_LIMITS)] }
    }

    /// The entry at `index`, which is committed now if it is the next. Log time is the index.
    fn proposal(&mut self, index: u64, random: &mut SplitMix64) -> Proposal {
        let is_new = index > self.requests.len() as u64;
        if is_new {
            self.requests.push(random_request(index, random));
        }
        let proposal = Proposal { at: LogTime(index), request: self.requests[index as usize - 1].clone() };
        if is_new {
            let mut state = self.states.last().unwrap().clone();
            state.apply(Position::new(index, 1), proposal.clone()).unwrap();
            self.states.push(state);
        }
        proposal
    }
}

fn random_request(index: u64, random: &mut SplitMix64) -> Request {
    if index == 1 {
        return Request::Open { owner: ALICE };
    }
    let (key, value) = (key(random.below(KEYS)), index.to_string());
    let ttl = Duration::from_millis(1 + random.below(80));
    let transaction = match random.below(8) {
        0 => Transaction::new().put(key, value),
        1..4 => Transaction::new().put_for(key, value, ttl),
        4 => Transaction::new().touch(key, ttl),
        5 => Transaction::new().replace(key, value),
        _ => Transaction::new().delete(key),
    };
    transact(SessionId(1), (index - 1, index - 1), transaction)
}

impl Snapshot {
    fn restore_on_tables(&self, tables: Vec<Table>) -> StateMachine {
        if self.index == 0 {
            return StateMachine::new(SMALL_LIMITS);
        }
        let mut restore = SnapshotDecoder::without_keeping_ttls();
        restore.feed(&self.content).unwrap();
        restore.finish_on_tables(tables).unwrap().clone_allowing_blocking_reads()
    }
}

impl Member {
    fn on_new_disk() -> Self {
        let fs = ModelFs::new(1);
        fs.create_dir_all(Path::new("/data")).unwrap();
        Self::start(fs, Snapshot::default())
    }

    fn start(fs: ModelFs, recorded: Snapshot) -> Self {
        let dir = table_dir(&fs);
        let map = recorded.restore_on_tables(dir.recover(recorded.index).unwrap());
        Self {
            fs,
            dir,
            map,
            latest: recorded.clone(),
            recorded,
            flush: None,
            merges: Vec::new(),
            arrived: None,
        }
    }

    fn applied(&self) -> u64 {
        self.map.applied_index().0
    }

    fn apply(&mut self, history: &mut CommittedLog, random: &mut SplitMix64) {
        let index = self.applied() + 1;
        self.map.apply(Position::new(index, 1), history.proposal(index, random)).unwrap();
    }

    /// Freezes the tree, or writes the frozen one. An install may have come in between.
    fn advance_snapshot(&mut self) {
        let Some(image) = self.flush.take() else {
            self.map.freeze();
            self.map = self.map.clone_allowing_blocking_reads();
            self.flush = Some(self.map.snapshot_image()).filter(|image| image.own_frozen_tree().is_some());
            return;
        };
        let frozen = image.own_frozen_tree().unwrap();
        if self.map.replace_frozen(&write_table(&self.dir, frozen)).is_some() {
            let index = image.applied().index.0;
            let content = image.into_chunks_without_pairs().flat_map(Result::unwrap).collect();
            self.latest = Snapshot { index, content };
        }
    }

    /// Begins one of two merges, writes its table, or adopts that.
    fn advance_merge(&mut self, random: &mut SplitMix64, tally: &mut StepCounts) {
        let (at, tables) = (random.below(2) as usize, self.map.tables());
        let next = match (at < self.merges.len()).then(|| self.merges.remove(at)) {
            None => {
                let inputs = tables[random.below(tables.len() as u64) as usize..].to_vec();
                let tombstones = [
                    TombstonePolicy::DropAll,
                    TombstonePolicy::KeepAll,
                    TombstonePolicy::KeepRecent,
                    TombstonePolicy::KeepRecent,
                ][random.below(4) as usize];
                Some(Merge::Queued(inputs, self.recorded.index, tombstones))
            }
            Some(Merge::Queued(inputs, recorded, tombstones)) => {
                self.dir.merge(&inputs, recorded, tombstones, || false).unwrap().map(Merge::Written)
            }
            Some(Merge::Written(merged)) => {
                tally.merges += u32::from(self.map.replace_tables(&merged).is_some());
                None
            }
        };
        self.merges.extend(next);
    }

    /// What a member whose tables reach `index` lacks of this one's newest snapshot.
    fn changes_since(&self, index: u64) -> Option<Transfer> {
        let (changes, mut records) = (MergedTableView::changes_since(self.map.tables(), index)?, Vec::new());
        let keep = |record: TableRecord<'_>| {
            records.push((record.part, record.key.into(), record.value.into(), record.version));
            Ok(())
        };
        changes.for_each(|| false, keep).unwrap();
        Some(Transfer { name: changes.name(), records, snapshot: self.latest.clone() })
    }

    fn receive(&mut self, Transfer { name, records, snapshot }: Transfer) {
        let mut writer = match self.dir.create_writer_for_received_table(name, self.recorded.index) {
            Err(SnapshotError::Mismatch { .. }) => return,
            writer => writer.unwrap(),
        };
        for (part, key, value, version) in records {
            writer.add(TableRecord { part, key: &key, value: &value, version }).unwrap();
        }
        writer.publish().unwrap();
        self.arrived = Some(snapshot);
    }

    fn install(&mut self, tally: &mut StepCounts) {
        let Some(snapshot) = self.arrived.take().filter(|it| it.index > self.applied()) else { return };
        self.map = snapshot.restore_on_tables(self.dir.open_snapshot_tables(snapshot.index).unwrap());
        tally.installs_of_changes += u32::from(self.map.tables().len() > 1);
        self.latest = snapshot;
    }

    /// Cuts the power after one of the calls of the last step. Another thread may have unlinked tables at that point.
    fn cut_power(&mut self, mut photos: Vec<(u64, ModelFs)>, random: &mut SplitMix64) {
        let (_, disk) = photos.swap_remove(random.below(photos.len() as u64) as usize);
        if random.one_in(2) {
            table_dir(&disk).unlink_obsolete(self.recorded.index, true).unwrap();
        }
        *self = Self::start(
            disk.fork_after_power_cut(PowerCutEffect::Some(random.draw())),
            self.recorded.clone(),
        );
    }

    fn assert_equals_plain_map(&self, history: &CommittedLog, random: &mut SplitMix64) {
        let (index, key) = (self.applied(), key(random.below(KEYS)));
        let plain = &history.states[index as usize];
        let content = |map: &StateMachine| snapshot_bytes(&map.snapshot_image());
        assert!(content(&self.map) == content(plain), "the map at index {index} is wrong");
        let read = |map: &StateMachine| {
            (map.get(key.as_bytes()).unwrap(), map.remaining_ttl(key.as_bytes()).unwrap())
        };
        assert_eq!(read(&self.map), read(plain), "index {index}");
        assert!(
            self.map.next_key_expiry() <= plain.next_key_expiry(),
            "the floor at index {index} is too high"
        );
    }
}

fn run_seed(seed: u64) {
    let (mut random, mut history, mut tally) = (SplitMix64(seed), CommittedLog::new(), StepCounts::default());
    let mut members = [(); 3].map(|()| Member::on_new_disk());
    let mut transfers = [None, None, None];
    for _ in 0..STEPS {
        let (at, sender, step) = (random.below(3) as usize, random.below(3) as usize, random.below(40));
        if step < 6 && transfers[at].is_none() {
            transfers[at] = members[sender].changes_since(members[at].recorded.index);
            continue;
        }
        let member = &mut members[at];
        member.fs.record_states();
        match step {
            0..3 => transfers[at].take().into_iter().for_each(|transfer| member.receive(transfer)),
            3..9 => member.install(&mut tally),
            9..18 => (0..=random.below(4)).for_each(|_| member.apply(&mut history, &mut random)),
            18..26 => member.advance_snapshot(),
            26..29 => member.recorded = member.latest.clone(),
            29..37 => member.advance_merge(&mut random, &mut tally),
            37..39 => assert!(member.dir.unlink_obsolete(member.recorded.index, true).unwrap()),
            _ if random.one_in(2) => *member = Member::on_new_disk(),
            _ => {}
        }
        let photos = member.fs.take_recorded_states();
        if !photos.is_empty() && random.one_in(if photos.len() > 1 { 6 } else { 60 }) {
            member.cut_power(photos, &mut random);
        }
        member.assert_equals_plain_map(&history, &mut random);
    }
    assert!(tally.merges > 0, "never met: {tally:?}");
    println!("seed {seed}: {tally:?}");
}

#[test]
fn members_that_merge_crash_and_catch_up_agree_with_a_plain_map() {
    let seeds = std::env::var("RAFTMAP_SEEDS").map_or(64, |seeds| seeds.parse().unwrap());
    for_each_seed("members_that_merge_crash_and_catch_up", 0..seeds, run_seed);
}
