//! Replicas whose maps have tables on model disks. The tests run the jobs, or hold them back.

mod repair;
mod scrub;
mod transfers;

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::{Effect, Fault, ModelFs, Op};
use raftmap_storage::snapshot::Reader;
use raftmap_storage::table::{BlockCache, Part, TableDir, TableName};

use super::*;
use crate::kv::{Transact, Transaction, WriteBatch};
use crate::node::replica::{Arrived, SLEEP_TICKS_MAX};
use crate::node::snapshot::load;
use crate::node::snapshot::receive::Arrivals;
use crate::node::snapshot::save::{self, Target};
use crate::node::snapshot::tables::whole;
use crate::node::tables::jobs::{Runner, TableEvent, TableJob};
use crate::node::tables::sizes::TableSizes;
use crate::raft::membership::request::AdminRequest;
use crate::raft::{Append, entry};
use crate::wire::peer::{Announcement, Offer};

const DIR: &str = "/d";
const CLUSTER: ClusterId = ClusterId([9; 16]);
const MAX_RAFT_STATE: Option<u64> = Some(1 << 20);
const TREE_BYTES: usize = 4_000;
/// Longer than half a block, so each value is read by itself.
const OLD: &str = "the value that each key has in its table";
/// Keys whose records are in different blocks. Reads of the first find it in the cache.
const WARM: &str = "k00";
const COLD: &str = "k15";

/// Only a full tree starts a snapshot, and only superseded records start a merge.
fn sizes() -> TableSizes {
    TableSizes {
        map_bytes: TREE_BYTES as u64,
        tree_bytes: TREE_BYTES as u64,
        trailing_bytes: 0,
        block_bytes: 64,
        slack_bytes: 1 << 20,
        ..TableSizes::for_memory(None)
    }
}

struct NoReadAhead;

impl Runner for NoReadAhead {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn read_ahead(&self, _map: &StateMachine, _keys: Vec<Vec<u8>>) {}
}

/// A world whose maps have 16 keys in one table, and empty trees.
struct Large {
    world: World,
    disks: Vec<(ModelFs, TableDir<ModelFs>)>,
    leader: usize,
    session: SessionId,
    sequence: u64,
}

impl Large {
    fn alone(tables: TableSizes) -> Self {
        Self::alone_with(|config| ReplicaConfig { tables, ..config })
    }

    fn alone_with(adjust: impl FnOnce(ReplicaConfig) -> ReplicaConfig) -> Self {
        let (limits, membership) = (Limits::default(), Membership { voters: [NodeId(1)].into() });
        let raft = Config { max_protocol: Version::V4, ..raft_config(1, MAX_RAFT_STATE) };
        let raft = Raft::new(raft, log_that_was_found((1, 0), &membership, limits)).expect("valid");
        let config = adjust(ReplicaConfig { tables: sizes(), ..replica_config(&membership, MAX_RAFT_STATE) });
        Self::of(World::of(vec![replica_of(&Plan::empty(1).on(0).speaking(1), raft, limits, config)]))
    }

    fn three() -> Self {
        let adjust = |config| ReplicaConfig { tables: sizes(), waiting_max: 64, ..config };
        Self::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust))
    }

    fn of(mut world: World) -> Self {
        let disk = |at: usize| {
            let fs = ModelFs::new(at as u64);
            fs.create_dir_all(Path::new(DIR)).unwrap();
            let dir = TableDir::new(fs.clone(), Path::new(DIR), DiskId([1; 16]), BlockCache::new(1 << 20));
            (fs, dir.with_block_bytes(sizes().block_bytes))
        };
        let (disks, leader) = ((0..world.nodes.len()).map(disk).collect(), world.leader());
        let mut large = Self { session: world.open(leader), world, disks, leader, sequence: 0 };
        (0..16).for_each(|number| large.write(put(&format!("k{number:02}"), OLD)));
        large.fill_tree();
        large.world.run(10);
        large.work();
        for (replica, _) in &large.world.nodes {
            assert_eq!((replica.map().tables().len(), replica.map().tree_bytes()), (1, 0));
        }
        let read = large.ask_for(WARM);
        large.work();
        assert_eq!(large.answer(read).map(value).as_deref(), Some(OLD));
        large
    }

    fn replica(&self, at: usize) -> &Replica {
        &self.world.nodes[at].0
    }

    fn ask_to(&mut self, command: Command) -> u64 {
        self.sequence += 1;
        let id = RequestId { session: self.session, sequence: self.sequence, acked_below: self.sequence };
        let request = self.world.ask(self.leader, Ask::Write(Write { id, command }));
        self.world.settle();
        request
    }

    fn ask_for(&mut self, key: &'static str) -> u64 {
        let request = self.world.ask(self.leader, Ask::Read(Query::Get { key: key.into() }));
        self.world.settle();
        request
    }

    fn answer(&mut self, request: u64) -> Option<Result<Answer, Refusal>> {
        self.world.answer(self.leader, request)
    }

    /// A write that ends without any job but the leader's batch.
    #[track_caller]
    fn write(&mut self, command: Command) {
        let request = self.ask_to(command);
        if let Some(batch) = self.take(self.leader, is_batch) {
            self.run(self.leader, batch);
        }
        self.answer(request).expect("it is answered").expect("it is written");
    }

    /// A read that ends without any job.
    #[track_caller]
    fn read(&mut self, key: &'static str) -> String {
        let request = self.ask_for(key);
        value(self.answer(request).expect("it is answered"))
    }

    /// Writes a key above all others, which needs no lookup.
    fn fill_tree(&mut self) {
        self.write(put(&format!("z{:04}", self.sequence), &"x".repeat(TREE_BYTES)));
    }

    fn take(&mut self, at: usize, is_it: fn(&Job) -> bool) -> Option<Job> {
        let jobs = &mut self.world.nodes[at].1.jobs;
        Some(jobs.remove(jobs.iter().position(is_it)?))
    }

    /// Runs the jobs of all nodes, until there are none.
    fn work(&mut self) {
        while let Some((at, job)) = (0..self.disks.len()).find_map(|at| Some((at, self.take(at, |_| true)?)))
        {
            self.run(at, job);
        }
    }

    /// Lets time pass, in which no job hangs but those that the test has taken.
    fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.world.run(1);
            self.work();
        }
    }

    /// Lets time pass with reports and jobs, but leaves the transfers to the test.
    fn pass_with_reports(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.world.run(1);
            for at in 0..3 {
                for (to, note) in std::mem::take(&mut self.world.nodes[at].1.notes) {
                    let to = to.0 as usize - 1;
                    if let (Note::Tables(_), false) =
                        (&note, self.world.cut.iter().any(|it| [at, to].contains(it)))
                    {
                        self.world.step(to, Input::Link(PeerEvent::Note(member(at).id, note)));
                    }
                }
                while let Some(job) = self.take(at, |job| !is_transfer(job)) {
                    self.run(at, job);
                }
            }
        }
    }

    #[track_caller]
    fn transfer(&mut self) -> Job {
        let leader = self.world.leader();
        self.take(leader, is_transfer).expect("a member is being sent a snapshot")
    }

    fn followers(&self) -> [usize; 2] {
        [1, 2].map(|after| (self.leader + after) % 3)
    }

    fn run(&mut self, at: usize, job: Job) {
        let ((fs, tables), dir, mut inputs) = (self.disks[at].clone(), Path::new(DIR), Vec::new());
        match job {
            Job::WriteSnapshot { image, configuration } => {
                let target = Target { fs: &fs, dir, cluster: CLUSTER, guard: None };
                save::write_own(target, &tables, (image, &configuration), drop, |input| inputs.push(input));
            }
            Job::Tables(job) => inputs.extend(job.run(&tables, &NoReadAhead)),
            Job::SendSnapshot { peer, term, snapshot, tables, stream: None, configuration } => {
                let own = Reader::open(&fs, dir, &snapshot).unwrap();
                let sent = whole((&fs, dir), own, tables, || false).unwrap().unwrap();
                let (from, map) = (member(at).id, load::map_of(&sent).unwrap());
                let arrived =
                    Arrived { from, term, snapshot: *sent.id(), configuration, map, streamed_bytes: None };
                self.world.step(peer.id.0 as usize - 1, Input::SnapshotArrived(arrived.into()));
                inputs.push(Input::SnapshotSent { peer, result: Ok(snapshot) });
            }
            Job::SendSnapshot { peer, term, snapshot, stream: Some(stream), configuration, .. } => {
                let length = stream.open(Reader::open(&fs, dir, &snapshot).unwrap(), || false).unwrap();
                let announcement = Announcement { term, snapshot, membership: configuration.membership() };
                let offer = Offer { announcement, changes_after: Some(stream.after()) }.encode().unwrap();
                let (to, (fs, tables)) = (peer.id.0 as usize - 1, self.disks[peer.id.0 as usize - 1].clone());
                let arrivals = Arrivals::new(fs, dir.into(), CLUSTER).with_tables(tables.into(), 0);
                let mut arriving = arrivals.accept(member(at).id, &offer, length).unwrap();
                arriving.chunk(&stream.read(0, length as usize, || false).unwrap()).unwrap();
                self.world.step(to, Input::SnapshotArrived(arriving.finish().unwrap().into()));
                inputs.push(Input::SnapshotSent { peer, result: Ok(snapshot) });
            }
            Job::Discard { .. } => {}
            other => panic!("{other:?}"),
        }
        inputs.into_iter().for_each(|input| self.world.step(at, input));
        self.world.settle();
    }
}

fn put(key: &str, value: &str) -> Command {
    Command::Put { key: key.to_owned().into(), value: value.to_owned().into() }
}

fn is_batch(job: &Job) -> bool {
    matches!(job, Job::Tables(TableJob::Apply(_)))
}

fn is_read(job: &Job) -> bool {
    matches!(job, Job::Tables(TableJob::Read { .. }))
}

fn is_merge(job: &Job) -> bool {
    matches!(job, Job::Tables(TableJob::Merge { .. }))
}

fn is_transfer(job: &Job) -> bool {
    matches!(job, Job::SendSnapshot { .. })
}

fn is_snapshot(job: &Job) -> bool {
    matches!(job, Job::WriteSnapshot { .. })
}

#[test]
fn a_cold_read_that_hangs_delays_no_heartbeat_no_commit_and_no_other_read() {
    let mut large = Large::three();
    let (leader, states) = (large.leader, |large: &Large| [0, 1, 2].map(|at| large.replica(at).soft_state()));
    let (before, calls) = (states(&large), large.disks[leader].0.calls());
    let cold = large.ask_for(COLD);
    let hanging = large.take(leader, is_read).expect("the value is not in the cache");
    large.world.run(1_000);
    assert_eq!(states(&large), before);
    large.write(put("zz", "new"));
    assert_eq!([large.read(WARM), large.read("zz")], [OLD, "new"]);
    assert_eq!(large.disks[leader].0.calls(), calls, "the replica has read no file");
    let other = large.ask_for("k07");
    large.work();
    assert_eq!(large.answer(other).map(value).as_deref(), Some(OLD));
    assert_eq!(large.answer(cold), None);
    large.run(leader, hanging);
    assert_eq!(large.answer(cold).map(value).as_deref(), Some(OLD));
}

#[test]
fn a_batch_that_hangs_delays_no_read_on_a_node_that_is_alone() {
    let mut large = Large::alone(sizes());
    let write = large.ask_to(put(COLD, "new"));
    let hanging = large.take(0, is_batch).expect("the key's block is not in the cache");
    large.world.run(1_000);
    assert_eq!(large.read(WARM), OLD);
    let cold = large.ask_for(COLD);
    large.work();
    assert_eq!(large.answer(cold).map(value).as_deref(), Some(OLD), "the write is not acknowledged yet");
    assert_eq!(large.answer(write), None);
    large.run(0, hanging);
    assert!(matches!(large.answer(write), Some(Ok(Answer::Written { .. }))));
    assert_eq!(large.read(COLD), "new");
}

#[test]
fn a_node_that_is_left_alone_shows_no_less_than_the_removed_members_did() {
    let mut large = Large::three();
    let (leader, others) = (large.leader, [1, 2].map(|after| (large.leader + after) % 3));
    large.ask_to(put(COLD, "new"));
    let hanging = large.take(leader, is_batch).expect("the key's block is not in the cache");
    large.pass(10);
    assert_eq!(large.replica(others[0]).map().get(COLD.as_bytes()).unwrap().unwrap().value, "new");
    // An operator asks until it is so.
    for other in others.into_iter().flat_map(|other| [other; 4]) {
        large.world.ask(leader, Ask::AdminRequest(AdminRequest::Remove(member(other).id)));
        large.pass(5);
    }
    assert_eq!(large.replica(leader).raft().configuration().named().count(), 1);
    let read = large.ask_for(COLD);
    large.work();
    large.run(leader, hanging);
    large.work();
    assert_eq!(large.answer(read).map(value).as_deref(), Some("new"));
}

#[test]
fn a_leader_whose_batch_hangs_steps_down_after_a_while() {
    let mut large = Large::three();
    let (old, write) = (large.leader, large.ask_to(put(COLD, "new")));
    let hanging = large.take(old, is_batch).expect("the key's block is not in the cache");
    // Followers have applied the write, and may have shown it.
    let read = large.ask_for(WARM);
    let before = large.replica(old).soft_state();
    large.pass(150);
    assert_eq!(large.replica(old).soft_state(), before, "three election timeouts are no reason");
    assert_eq!(large.answer(read), None);
    large.pass(600);
    assert_eq!(large.answer(write), Some(Err(Refusal::Lost)));
    assert!(matches!(large.answer(read), Some(Err(Refusal::NotLeader { .. }))));
    large.leader = large.world.leader();
    assert_ne!(large.leader, old);
    assert_eq!(large.read(COLD), "new");
    large.run(old, hanging);
    assert_eq!(
        large.replica(old).map().digest().unwrap(),
        large.replica(large.leader).map().digest().unwrap()
    );
}

#[test]
fn a_batch_that_fails_changes_nothing_and_is_tried_again() {
    let mut large = Large::alone(sizes());
    let before = large.replica(0).map().digest().unwrap();
    let write = large.ask_to(Command::Append { key: COLD.into(), value: "!".into() });
    let batch = large.take(0, is_batch).expect("the value is not in the cache");
    large.disks[0].0.fail(Fault { on: Some(Op::ReadAt), after: 0, effect: Effect::Eio, lasting: false });
    large.run(0, batch);
    assert_eq!((large.answer(write), large.replica(0).map().digest().unwrap()), (None, before));
    assert!(large.take(0, is_batch).is_none(), "a disk that fails is given a pause");
    large.world.run(10);
    large.work();
    assert!(matches!(large.answer(write), Some(Ok(Answer::Written { .. }))));
    assert_eq!(large.read(COLD), format!("{OLD}!"));
}

#[test]
fn the_metrics_show_reads_merges_and_the_writes_that_wait_for_them() {
    let mut large = Large::alone(TableSizes { tables: 2, ..sizes() });
    let status = |large: &mut Large| match large.world.call(0, Ask::Metrics) {
        Ok(Answer::Metrics(metrics)) => metrics.tables().expect("the map has tables"),
        other => panic!("{other:?}"),
    };
    let before = status(&mut large);
    large.read(WARM);
    let after = status(&mut large);
    assert!(after.cache_hits > before.cache_hits && after.cache_misses == before.cache_misses, "{after:?}");
    assert!(after.cache_misses > 0 && after.cache_bytes > 0 && after.cold_reads == 1, "{after:?}");

    large.write(put(WARM, "new"));
    large.fill_tree();
    let snapshot = large.take(0, is_snapshot).expect("the tree is full");
    large.run(0, snapshot);
    let merge = large.take(0, is_merge).expect("there are as many tables as there may be");
    large.world.run(3);
    let running = status(&mut large);
    assert_eq!([running.count, running.merges_running, running.writes_waited_ms], [2, 1, 0]);
    assert!(running.superseded_bytes > OLD.len() as u64, "{running:?}");
    (0..2).for_each(|_| large.fill_tree());
    large.world.run(3);
    let waiting = status(&mut large);
    assert!(waiting.writes_wait == 1 && waiting.writes_waited_ms > 0, "{waiting:?}");
    assert!(waiting.tree_bytes > 2 * TREE_BYTES as u64, "{waiting:?}");

    large.run(0, merge);
    let merged = status(&mut large);
    assert_eq!(
        [merged.merges, merged.merged_bytes, merged.transient_bytes],
        [1, merged.bytes, running.bytes]
    );
    large.work();
    let rested = status(&mut large);
    assert_eq!([rested.writes_wait, rested.merges_running, rested.transient_bytes], [0; 3]);
}

#[test]
fn a_merge_takes_only_tables_whose_snapshot_is_recorded() {
    let mut large = Large::alone(TableSizes { tables: 2, ..sizes() });
    large.fill_tree();
    let snapshot = large.take(0, is_snapshot).expect("the tree is full");
    large.world.stuck = vec![0];
    large.run(0, snapshot);
    // The result of a sweep makes the replica look at its tables again.
    large.world.step(0, Input::Tables(TableEvent::Swept { room: None, is_complete: true }));
    assert_eq!(large.replica(0).map().tables().len(), 2);
    assert!(large.take(0, is_merge).is_none());
    large.world.stuck.clear();
    large.world.settle();
    let merge = large.take(0, is_merge).expect("there are as many tables as there may be");
    large.run(0, merge);
    large.work();
    let [merged] = large.replica(0).map().tables() else { panic!("the tables were not merged") };
    assert_eq!(large.disks[0].1.list().unwrap(), [merged.name()]);
}

#[test]
fn an_idle_node_unlinks_the_tables_that_a_sweep_has_left() {
    for (on, effect) in [(Op::List, Effect::Eio), (Op::Remove, Effect::Enospc)] {
        let mut large = Large::alone(TableSizes { tables: 2, ..sizes() });
        large.disks[0].0.fail(Fault { on: Some(on), after: 0, effect, lasting: true });
        large.fill_tree();
        large.pass(10);
        assert_eq!((large.replica(0).map().tables().len(), large.disks[0].0.files().len()), (1, 5), "{on:?}");
        large.disks[0].0.heal();
        assert!(large.replica(0).acts_in() <= SLEEP_TICKS_MAX);
        large.pass(SLEEP_TICKS_MAX);
        assert_eq!(large.disks[0].1.list().unwrap().len(), 1, "{on:?}");
        assert_eq!(large.replica(0).acts_in(), Large::alone(sizes()).replica(0).acts_in(), "it rests again");
    }
}

#[test]
fn an_idle_node_merges_once_its_disk_has_room_again() {
    let mut large = Large::alone(TableSizes { slack_bytes: 0, ..sizes() });
    let filler = large.replica(0).map().tables()[0].key_range(Part::Pairs).unwrap().1.clone();
    large.write(Command::Delete { key: filler });
    let snapshot = large.take(0, is_snapshot).expect("the map has shrunk");
    large.run(0, snapshot);
    let (fs, merge) =
        (large.disks[0].0.clone(), large.take(0, is_merge).expect("most records are superseded"));
    fs.set_quota(Some(fs.used()));
    large.run(0, merge);
    large.pass(200);
    assert_eq!(large.replica(0).map().tables().len(), 2);
    fs.set_quota(None);
    large.pass(SLEEP_TICKS_MAX);
    assert_eq!(large.replica(0).map().tables().len(), 1);
}

#[test]
fn a_snapshot_overtakes_a_batch_that_is_out() {
    let mut large = Large::three();
    let (leader, follower) = (large.leader, (large.leader + 1) % 3);
    large.write(put(COLD, "early"));
    large.world.run(10);
    let overtaken = large.take(follower, is_batch).expect("the key's block is not in the cache");
    large.world.cut = vec![follower];
    large.write(put(COLD, "late"));
    large.fill_tree();
    large.work();
    large.world.cut.clear();
    large.pass(50);
    let digest = |large: &Large, at| large.replica(at).map().digest().unwrap();
    assert_eq!(digest(&large, follower), digest(&large, leader));
    assert_eq!(large.disks[follower].1.list().unwrap(), [], "the map that has arrived is in memory");
    large.write(put("zz", "after the snapshot"));
    large.world.run(10);
    large.run(follower, overtaken);
    large.work();
    assert_eq!(digest(&large, follower), digest(&large, leader));
}

#[test]
fn a_node_that_stops_answers_the_reads_that_are_out_and_those_that_wait_for_a_reader() {
    let mut large = Large::alone(TableSizes { readers: 1, ..sizes() });
    let reads = [large.ask_for(COLD), large.ask_for("k07")];
    let out = large.take(0, is_read).expect("the value is not in the cache");
    assert!(large.take(0, is_read).is_none(), "there is one reader");
    large.world.step(0, Input::Stop);
    assert_eq!(reads.map(|read| large.answer(read)), [const { Some(Err(Refusal::Stopping)) }; 2]);
    large.run(0, out);
    assert_eq!(large.world.nodes[0].1.replies, []);
}

#[test]
fn a_span_holds_few_appends() {
    let mut large = Large::three();
    let appends = vec![Command::Append { key: COLD.into(), value: "!".into() }; 40];
    let first = RequestId { session: large.session, sequence: large.sequence + 1, acked_below: 1 };
    large
        .world
        .ask(large.leader, Ask::WriteBatch(WriteBatch::from_commands(first, &appends).expect("not empty")));
    assert_eq!(sent_spans(&large), [16, 16, 8]);
}

/// The number of writes in each entry that the leader has sent to one follower.
fn sent_spans(large: &Large) -> Vec<u64> {
    let sent = &large.world.nodes[large.leader].1.sent;
    let entries = sent.iter().filter(|it| it.to == sent[0].to).flat_map(|it| match &it.message.body {
        Body::Append(Append { entries, .. }) => entries.as_slice(),
        _ => &[],
    });
    entries.map(|it| entry::span(&it.payload)).collect()
}

/// After how many of these commands a snapshot begins.
fn snapshot_after(sizes: TableSizes, commands: impl IntoIterator<Item = Command>) -> Option<usize> {
    let mut large = Large::alone(sizes);
    let begins = |command| {
        large.write(command);
        large.take(0, is_snapshot).is_some()
    };
    commands.into_iter().position(begins).map(|at| at + 1)
}

#[test]
fn a_snapshot_is_due_early_for_a_full_tree_many_lookups_a_shrunk_map_or_a_long_log() {
    let quarter = "x".repeat(TREE_BYTES / 4);
    let new_keys = (0..8).map(|number| put(&format!("zz{number}"), &quarter));
    assert_eq!(snapshot_after(sizes(), new_keys), Some(4));

    let one_key = || vec![put("zz", &quarter); 8];
    assert_eq!(snapshot_after(sizes(), one_key()), None);
    assert_eq!(snapshot_after(TableSizes { log_bytes: 8_000, ..sizes() }, one_key()), Some(6));

    let overwrites = || (0..16).map(|number| put(&format!("k{number:02}"), OLD));
    assert_eq!(snapshot_after(sizes(), overwrites()), None);
    assert_eq!(snapshot_after(TableSizes { lookups: 12, ..sizes() }, overwrites()), Some(12));
    let early = snapshot_after(TableSizes { lookups: 1, ..sizes() }, overwrites());
    assert!(early.is_some_and(|writes| writes > 1), "the log is shorter than the snapshot file: {early:?}");

    // Each has 55 of the map's 4,897 bytes.
    let deletes = || (0..16).map(|number| Command::Delete { key: format!("k{number:02}").into() });
    assert_eq!(snapshot_after(sizes(), deletes()), None);
    assert_eq!(snapshot_after(TableSizes { slack_bytes: 0, ..sizes() }, deletes()), Some(12));
}

#[test]
fn a_snapshot_file_that_finds_no_room_is_tried_again_without_another_table() {
    let mut large = Large::alone(sizes());
    large.fill_tree();
    for attempt in 0..3 {
        let Some(Job::WriteSnapshot { image, configuration }) = large.take(0, is_snapshot) else {
            panic!("attempt {attempt} has not begun")
        };
        // Only the snapshot file goes to this disk, which is full.
        let (full, dir, mut inputs) = (ModelFs::new(9), Path::new(DIR), Vec::new());
        full.create_dir_all(dir).unwrap();
        full.set_quota(Some(0));
        let target = Target { fs: &full, dir, cluster: CLUSTER, guard: None };
        save::write_own(target, &large.disks[0].1, (image, &configuration), drop, |input| inputs.push(input));
        inputs.into_iter().for_each(|input| large.world.step(0, input));
        large.write(Command::Delete { key: format!("k{attempt:02}").into() });
        large.world.run(101);
    }
    assert!(large.replica(0).status().no_space);
    large.work();
    assert_eq!((large.replica(0).status().no_space, large.replica(0).map().tables().len()), (false, 2));
}

#[test]
fn a_node_that_is_asked_to_stop_does_not_wait_for_a_batch_that_fails() {
    let mut large = Large::alone(sizes());
    large.ask_to(put(COLD, "new"));
    let batch = large.take(0, is_batch).expect("the key's block is not in the cache");
    large.world.step(0, Input::Leave);
    large.world.settle();
    assert!(!large.replica(0).may_leave(), "the write may still get its result");
    large.disks[0].0.fail(Fault { on: Some(Op::ReadAt), after: 0, effect: Effect::Eio, lasting: false });
    large.run(0, batch);
    assert!(large.replica(0).may_leave());
}

#[test]
fn a_span_holds_few_clears() {
    let mut large = Large::three();
    let clears = vec![crate::kv::Transaction::new().clear(crate::kv::Keys::prefix("k")); 20];
    let first = RequestId { session: large.session, sequence: large.sequence + 1, acked_below: 1 };
    large.world.ask(
        large.leader,
        Ask::WriteBatch(WriteBatch::from_transactions(first, &clears).expect("not empty")),
    );
    assert_eq!(sent_spans(&large), [16, 4]);
}

#[test]
fn a_small_write_slows_a_running_merge_and_a_large_one_does_not() {
    let mut large = Large::alone(TableSizes { tables: 2, tree_bytes: 3 * TREE_BYTES as u64, ..sizes() });
    (0..3).for_each(|_| large.fill_tree());
    let snapshot = large.take(0, is_snapshot).expect("the tree is full");
    large.run(0, snapshot);
    let (_running, pauses) =
        (large.take(0, is_merge).expect("there are two tables"), large.world.nodes[0].1.pauses);
    large.write(put("zz1", &"x".repeat(5_000)));
    assert_eq!(large.world.nodes[0].1.pauses, pauses);
    large.write(put("zz2", "x"));
    assert_eq!(large.world.nodes[0].1.pauses, pauses + 1);
}

#[test]
fn a_map_with_tables_that_would_fit_in_memory_may_have_ttls_on_most_keys() {
    let adjust = |config| ReplicaConfig { tables: TableSizes { ttl_bytes: 20_000, ..sizes() }, ..config };
    let mut large = Large::of(members::founded_as(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    let is_taken = |number: &u64| {
        let transaction = Transaction::new().put_for(format!("zz{number:03}"), "", Duration::from_secs(60));
        large.sequence += 1;
        let id = RequestId { session: large.session, sequence: large.sequence, acked_below: large.sequence };
        let request = large.world.ask(large.leader, Ask::Transact(Transact { id, transaction }));
        large.pass(2);
        match large.answer(request).expect("it is answered") {
            Err(Refusal::AtQuota { .. }) => false,
            answer => answer.map(|_| true).unwrap(),
        }
    };
    assert!((0..1_000).take_while(is_taken).count() < 1_000);
    let map = large.replica(large.leader).map();
    assert!(map.ttl_bytes() > 20_000 && map.footprint() < 40_500, "{} {}", map.ttl_bytes(), map.footprint());
}
