//! Replicas whose maps have tables on model disks. The tests run the jobs, or hold them back.

mod repair;
mod scrub;
mod stalls;
mod transfers;

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::table::{BlockCache, TableDir, TableName, TablePart};

use super::*;
use crate::kv::{Transact, Transaction, WriteBatch};
use crate::node::core::replica::{IDLE_SLEEP_TICKS_MAX, ReceivedSnapshot};
use crate::node::core::tables::jobs::{TableEvent, TableJob, TableJobContext};
use crate::node::core::tables::sizes::TableSizeLimits;
use crate::node::io::snapshot::load;
use crate::node::io::snapshot::receive::SnapshotReceiver;
use crate::node::io::snapshot::save::{self, SnapshotWriteDestination};
use crate::node::io::snapshot::tables::snapshot_with_all_pairs;
use crate::raft::membership::request::AdminRequest;
use crate::raft::{Append, entry};
use crate::wire::peer::{SnapshotAnnouncement, SnapshotTransferOffer};

const DIR: &str = "/d";
const CLUSTER: ClusterId = ClusterId([9; 16]);
const MAX_RAFT_STATE: Option<u64> = Some(1 << 20);
const TREE_BYTES: usize = 4_000;
/// Longer than half a block, so each value is read by itself.
const OLD_VALUE: &str = "the value that each key has in its table";
/// Keys whose records are in different blocks. Reads of the first find it in the cache.
const CACHED_KEY: &str = "k00";
const UNCACHED_KEY: &str = "k15";

/// Only a full tree starts a snapshot, and only superseded records start a merge.
fn small_table_sizes() -> TableSizeLimits {
    TableSizeLimits {
        map_bytes: TREE_BYTES as u64,
        tree_bytes: TREE_BYTES as u64,
        trailing_bytes: 0,
        block_bytes: 64,
        slack_bytes: 1 << 20,
        ..TableSizeLimits::for_memory(None)
    }
}

struct NoReadAhead;

impl TableJobContext for NoReadAhead {
    fn is_cancelled(&self) -> bool {
        false
    }

    fn read_ahead(&self, _map: &StateMachine, _keys: Vec<bytes::Bytes>) {}
}

/// A cluster whose maps have 16 keys in one table, and empty trees.
struct TableCluster {
    cluster: TestCluster,
    disks: Vec<(ModelFs, TableDir<ModelFs>)>,
    leader: usize,
    session: SessionId,
    sequence: u64,
}

impl TableCluster {
    fn sole_node(tables: TableSizeLimits) -> Self {
        Self::sole_node_with(|config| ReplicaConfig { tables, ..config })
    }

    fn sole_node_with(adjust: impl FnOnce(ReplicaConfig) -> ReplicaConfig) -> Self {
        let (limits, membership) = (Limits::default(), StaticMembership { voters: [NodeId(1)].into() });
        let raft = RaftConfig { max_protocol: Version::V4, ..raft_config(1, MAX_RAFT_STATE) };
        let raft = Raft::new(raft, recovered_log((1, 0), &membership, limits)).expect("valid");
        let config = adjust(ReplicaConfig {
            tables: small_table_sizes(),
            ..replica_config(&membership, MAX_RAFT_STATE)
        });
        Self::from_cluster(TestCluster::from_replicas(vec![replica_from_setup(
            &NodeSetup::empty(1).on_disk(0).with_max_protocol(1),
            raft,
            limits,
            config,
        )]))
    }

    fn of_three() -> Self {
        let adjust = |config| ReplicaConfig { tables: small_table_sizes(), pending_max: 64, ..config };
        Self::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, [Version::V4; 3], adjust))
    }

    fn from_cluster(mut cluster: TestCluster) -> Self {
        let disk = |at: usize| {
            let fs = ModelFs::new(at as u64);
            fs.create_dir_all(Path::new(DIR)).unwrap();
            let dir = TableDir::new(fs.clone(), Path::new(DIR), DiskId([1; 16]), BlockCache::new(1 << 20));
            (fs, dir.with_block_bytes(small_table_sizes().block_bytes))
        };
        let (disks, leader) = ((0..cluster.nodes.len()).map(disk).collect(), cluster.leader());
        let mut large = Self { session: cluster.open_session(leader), cluster, disks, leader, sequence: 0 };
        (0..16).for_each(|number| large.write(put(&format!("k{number:02}"), OLD_VALUE)));
        large.fill_tree();
        large.cluster.run_ticks(10);
        large.run_all_jobs();
        for (replica, _) in &large.cluster.nodes {
            assert_eq!((replica.map().tables().len(), replica.map().active_tree_memory_bytes()), (1, 0));
        }
        let read = large.send_get(CACHED_KEY);
        large.run_all_jobs();
        assert_eq!(large.take_response(read).map(value_of).as_deref(), Some(OLD_VALUE));
        large
    }

    fn replica(&self, at: usize) -> &Replica {
        &self.cluster.nodes[at].0
    }

    fn send_write(&mut self, command: Command) -> u64 {
        self.sequence += 1;
        let id = RequestId { session: self.session, sequence: self.sequence, acked_below: self.sequence };
        let request = self.cluster.send_request(self.leader, RequestBody::Write(Write { id, command }));
        self.cluster.run_until_idle();
        request
    }

    fn send_get(&mut self, key: &'static str) -> u64 {
        let request =
            self.cluster.send_request(self.leader, RequestBody::Read(Query::Get { key: key.into() }));
        self.cluster.run_until_idle();
        request
    }

    fn take_response(&mut self, request: u64) -> Option<Result<ResponseBody, Refusal>> {
        self.cluster.take_response(self.leader, request)
    }

    /// A write that ends without any job but the leader's batch.
    #[track_caller]
    fn write(&mut self, command: Command) {
        let request = self.send_write(command);
        if let Some(batch) = self.take_job(self.leader, is_apply_job) {
            self.run_job(self.leader, batch);
        }
        self.take_response(request).expect("the request has a response").expect("it is written");
    }

    /// A read that ends without any job.
    #[track_caller]
    fn read(&mut self, key: &'static str) -> String {
        let request = self.send_get(key);
        value_of(self.take_response(request).expect("the request has a response"))
    }

    /// Writes a key above all others, which needs no lookup.
    fn fill_tree(&mut self) {
        self.write(put(&format!("z{:04}", self.sequence), &"x".repeat(TREE_BYTES)));
    }

    fn take_job(&mut self, at: usize, is_it: fn(&BackgroundJob) -> bool) -> Option<BackgroundJob> {
        let jobs = &mut self.cluster.nodes[at].1.jobs;
        Some(jobs.remove(jobs.iter().position(is_it)?))
    }

    /// Runs the jobs of all nodes, until there are none.
    fn run_all_jobs(&mut self) {
        while let Some((at, job)) =
            (0..self.disks.len()).find_map(|at| Some((at, self.take_job(at, |_| true)?)))
        {
            self.run_job(at, job);
        }
    }

    /// Lets time pass, in which no job hangs but those that the test has taken.
    fn run_ticks_and_jobs(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.cluster.run_ticks(1);
            self.run_all_jobs();
        }
    }

    /// Lets time pass with reports and jobs, but leaves the transfers to the test.
    fn run_ticks_with_reports(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.cluster.run_ticks(1);
            for at in 0..3 {
                for (to, note) in std::mem::take(&mut self.cluster.nodes[at].1.notes) {
                    let to = to.0 as usize - 1;
                    if let (PeerNote::Tables(_), false) =
                        (&note, self.cluster.partitioned.iter().any(|it| [at, to].contains(it)))
                    {
                        self.cluster
                            .step(to, ReplicaInput::Connection(PeerEvent::Note(member_at(at).id, note)));
                    }
                }
                while let Some(job) = self.take_job(at, |job| !is_transfer_job(job)) {
                    self.run_job(at, job);
                }
            }
        }
    }

    #[track_caller]
    fn take_transfer(&mut self) -> BackgroundJob {
        let leader = self.cluster.leader();
        self.take_job(leader, is_transfer_job).expect("a member is being sent a snapshot")
    }

    fn followers(&self) -> [usize; 2] {
        [1, 2].map(|after| (self.leader + after) % 3)
    }

    fn run_job(&mut self, at: usize, job: BackgroundJob) {
        let ((fs, tables), dir, mut inputs) = (self.disks[at].clone(), Path::new(DIR), Vec::new());
        match job {
            BackgroundJob::WriteSnapshot { image, configuration } => {
                let target = SnapshotWriteDestination { fs: &fs, dir, cluster: CLUSTER, guard: None };
                save::run_snapshot_job(target, &tables, (image, &configuration), drop, |input| {
                    inputs.push(input)
                });
            }
            BackgroundJob::Tables(job) => inputs.extend(job.run(&tables, &NoReadAhead)),
            BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream: None, configuration } => {
                let own = SnapshotFileReader::open(&fs, dir, &snapshot).unwrap();
                let sent = snapshot_with_all_pairs((&fs, dir), own, tables, || false).unwrap().unwrap();
                let (from, map) = (member_at(at).id, load::read_map_from_snapshot(&sent).unwrap());
                let arrived = ReceivedSnapshot {
                    from,
                    term,
                    snapshot: *sent.id(),
                    configuration,
                    map,
                    streamed_bytes: None,
                };
                self.cluster.step(peer.id.0 as usize - 1, ReplicaInput::SnapshotArrived(arrived.into()));
                inputs.push(ReplicaInput::SnapshotSent { peer, result: Ok(snapshot) });
            }
            BackgroundJob::SendSnapshot {
                peer, term, snapshot, stream: Some(stream), configuration, ..
            } => {
                let length =
                    stream.open(SnapshotFileReader::open(&fs, dir, &snapshot).unwrap(), || false).unwrap();
                let announcement =
                    SnapshotAnnouncement { term, snapshot, membership: configuration.membership() };
                let offer = SnapshotTransferOffer { announcement, changes_after: Some(stream.base_index()) }
                    .encode()
                    .unwrap();
                let (to, (fs, tables)) = (peer.id.0 as usize - 1, self.disks[peer.id.0 as usize - 1].clone());
                let arrivals =
                    SnapshotReceiver::new(fs, dir.into(), CLUSTER).with_tables_above(tables.into(), 0);
                let mut arriving = arrivals.accept(member_at(at).id, &offer, length).unwrap();
                arriving.write_chunk(&stream.read(0, length as usize, || false).unwrap()).unwrap();
                self.cluster.step(to, ReplicaInput::SnapshotArrived(arriving.finish().unwrap().into()));
                inputs.push(ReplicaInput::SnapshotSent { peer, result: Ok(snapshot) });
            }
            BackgroundJob::DropMap { .. } => {}
            other => panic!("{other:?}"),
        }
        inputs.into_iter().for_each(|input| self.cluster.step(at, input));
        self.cluster.run_until_idle();
    }
}

fn put(key: &str, value: &str) -> Command {
    Command::Put { key: key.to_owned().into(), value: value.to_owned().into() }
}

fn is_apply_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::Tables(TableJob::Apply(_)))
}

fn is_read_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::Tables(TableJob::Read { .. }))
}

fn is_merge_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::Tables(TableJob::Merge { .. }))
}

fn is_transfer_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::SendSnapshot { .. })
}

fn is_snapshot_job(job: &BackgroundJob) -> bool {
    matches!(job, BackgroundJob::WriteSnapshot { .. })
}

#[test]
fn a_write_is_admitted_only_with_space_for_its_table_and_for_its_share_of_a_merge() {
    const LENGTH: u64 = 200_000;
    for (free, fits) in [(2 * LENGTH, false), (3 * LENGTH, true)] {
        let mut cluster = TableCluster::sole_node(small_table_sizes());
        let disk = &cluster.disks[0].0;
        disk.set_quota(Some(disk.used() + free));
        cluster.fill_tree();
        cluster.run_ticks_and_jobs(2);

        let write = cluster.send_write(put("zz", &"x".repeat(LENGTH as usize)));
        cluster.run_all_jobs();
        let response = cluster.take_response(write).expect("the request has a response");
        assert_eq!(response.is_ok(), fits, "{free} bytes are free: {response:?}");
    }
}

#[test]
fn a_cold_read_that_hangs_delays_no_heartbeat_no_commit_and_no_other_read() {
    let mut cluster = TableCluster::of_three();
    let (leader, states) =
        (cluster.leader, |cluster: &TableCluster| [0, 1, 2].map(|at| cluster.replica(at).soft_state()));
    let (before, calls) = (states(&cluster), cluster.disks[leader].0.total_call_count());
    let cold = cluster.send_get(UNCACHED_KEY);
    let hanging = cluster.take_job(leader, is_read_job).expect("the value is not in the cache");
    cluster.cluster.run_ticks(1_000);
    assert_eq!(states(&cluster), before);
    cluster.write(put("zz", "new"));
    assert_eq!([cluster.read(CACHED_KEY), cluster.read("zz")], [OLD_VALUE, "new"]);
    assert_eq!(cluster.disks[leader].0.total_call_count(), calls, "the replica has read no file");
    let other = cluster.send_get("k07");
    cluster.run_all_jobs();
    assert_eq!(cluster.take_response(other).map(value_of).as_deref(), Some(OLD_VALUE));
    assert_eq!(cluster.take_response(cold), None);
    cluster.run_job(leader, hanging);
    assert_eq!(cluster.take_response(cold).map(value_of).as_deref(), Some(OLD_VALUE));
}

/// Sends gets of the keys `k01` and up, which reach the replica in one round.
fn send_gets_together(cluster: &mut TableCluster, count: usize) -> Vec<u64> {
    let (replica, host) = &mut cluster.cluster.nodes[cluster.leader];
    let ids = Vec::from_iter(1_000..1_000 + count as u64);
    for (number, id) in (1..).zip(&ids) {
        let body = RequestBody::Stale(Query::Get { key: format!("k{number:02}").into() });
        let request = Request { id: *id, body };
        replica.step(
            cluster.cluster.now,
            ReplicaInput::Client { client: CLIENT, owner: OWNER, request },
            host,
        );
    }
    cluster.cluster.run_ticks(1);
    ids
}

#[test]
fn cold_reads_of_one_round_share_jobs() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { reads_per_job: 4, ..small_table_sizes() });
    let reads = send_gets_together(&mut cluster, 7);
    assert_eq!(cluster.cluster.nodes[0].1.jobs.iter().filter(|job| is_read_job(job)).count(), 2);
    cluster.run_all_jobs();
    for read in reads {
        assert_eq!(cluster.take_response(read).map(value_of).as_deref(), Some(OLD_VALUE));
    }
}

#[test]
fn a_shared_job_leaves_reads_to_the_next_once_its_answers_are_long() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { reads_per_job: 64, ..small_table_sizes() });
    let long = "v".repeat(400_000);
    for number in 1..=7 {
        cluster.write(put(&format!("k{number:02}"), &long));
        cluster.run_ticks_and_jobs(10);
    }
    let reads = send_gets_together(&mut cluster, 7);
    let job = cluster.take_job(0, is_read_job).expect("the values are in tables");
    cluster.run_job(0, job);
    let answered = Vec::from_iter(reads.iter().map_while(|read| cluster.take_response(*read)));
    assert_eq!(answered.len(), 3);
    cluster.run_all_jobs();
    assert!(reads[3..].iter().all(|read| cluster.take_response(*read).map(value_of) == Some(long.clone())));
}

#[test]
fn a_turn_on_a_cold_key_starts_its_read_at_once() {
    use crate::wire::turn::{TransactionTurnId, TransactionTurnKeys, TransactionTurnRequest};
    let mut cluster = TableCluster::sole_node(TableSizeLimits { reads_per_job: 64, ..small_table_sizes() });
    let keys =
        TransactionTurnKeys { keys: vec![crate::kv::SelectedKey(UNCACHED_KEY.into())], ranges: Vec::new() };
    let take = TransactionTurnRequest::Take { turn_id: TransactionTurnId(1), keys, length_ms: 100 };
    let write = cluster.send_write(put(CACHED_KEY, "new"));
    cluster.cluster.send_request(0, RequestBody::Turn(take.into()));
    cluster.cluster.run_until_idle();
    assert!(cluster.take_response(write).is_some());
    assert!(cluster.take_job(0, is_read_job).is_some());
}

#[test]
fn only_a_node_without_peers_reads_the_page_cache_in_place() {
    for (mut cluster, is_alone) in
        [(TableCluster::sole_node(small_table_sizes()), true), (TableCluster::of_three(), false)]
    {
        let disk = cluster.disks[cluster.leader].0.clone();
        disk.enable_page_cache();
        let calls = disk.total_call_count();
        let reads = send_gets_together(&mut cluster, 15);
        assert_eq!(disk.total_call_count() > calls, is_alone);
        let (served, waiting): (Vec<_>, Vec<_>) =
            reads.iter().partition(|read| cluster.take_response(**read).is_some());
        assert_eq!(!served.is_empty(), is_alone);
        cluster.run_all_jobs();
        for read in waiting {
            assert_eq!(cluster.take_response(read).map(value_of).as_deref(), Some(OLD_VALUE));
        }
    }
}

#[test]
fn a_hanging_apply_job_delays_no_read_on_a_sole_node() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    let write = cluster.send_write(put(UNCACHED_KEY, "new"));
    let hanging = cluster.take_job(0, is_apply_job).expect("the key's block is not in the cache");
    cluster.cluster.run_ticks(1_000);
    assert_eq!(cluster.read(CACHED_KEY), OLD_VALUE);
    let cold = cluster.send_get(UNCACHED_KEY);
    cluster.run_all_jobs();
    assert_eq!(
        cluster.take_response(cold).map(value_of).as_deref(),
        Some(OLD_VALUE),
        "the write is not acknowledged yet"
    );
    assert_eq!(cluster.take_response(write), None);
    cluster.run_job(0, hanging);
    assert!(matches!(cluster.take_response(write), Some(Ok(ResponseBody::Written { .. }))));
    assert_eq!(cluster.read(UNCACHED_KEY), "new");
}

#[test]
fn the_last_member_serves_no_older_value_than_the_removed_members_had_applied() {
    let mut cluster = TableCluster::of_three();
    let (leader, others) = (cluster.leader, [1, 2].map(|after| (cluster.leader + after) % 3));
    cluster.send_write(put(UNCACHED_KEY, "new"));
    let hanging = cluster.take_job(leader, is_apply_job).expect("the key's block is not in the cache");
    cluster.run_ticks_and_jobs(10);
    assert_eq!(cluster.replica(others[0]).map().get(UNCACHED_KEY.as_bytes()).unwrap().unwrap().value, "new");
    // An operator repeats the request until it is granted.
    for other in others.into_iter().flat_map(|other| [other; 4]) {
        cluster
            .cluster
            .send_request(leader, RequestBody::AdminRequest(AdminRequest::Remove(member_at(other).id)));
        cluster.run_ticks_and_jobs(5);
    }
    assert_eq!(cluster.replica(leader).raft().configuration().members_and_leaving_voters().count(), 1);
    let read = cluster.send_get(UNCACHED_KEY);
    cluster.run_all_jobs();
    cluster.run_job(leader, hanging);
    cluster.run_all_jobs();
    assert_eq!(cluster.take_response(read).map(value_of).as_deref(), Some("new"));
}

#[test]
fn a_leader_whose_apply_job_hangs_steps_down_after_a_timeout() {
    let mut cluster = TableCluster::of_three();
    let (old, write) = (cluster.leader, cluster.send_write(put(UNCACHED_KEY, "new")));
    let hanging = cluster.take_job(old, is_apply_job).expect("the key's block is not in the cache");
    // Followers have applied the write, and may have shown it.
    let read = cluster.send_get(CACHED_KEY);
    let before = cluster.replica(old).soft_state();
    cluster.run_ticks_and_jobs(150);
    assert_eq!(cluster.replica(old).soft_state(), before, "three election timeouts are no reason");
    assert_eq!(cluster.take_response(read), None);
    cluster.run_ticks_and_jobs(600);
    assert_eq!(cluster.take_response(write), Some(Err(Refusal::Lost)));
    assert!(matches!(cluster.take_response(read), Some(Err(Refusal::NotLeader { .. }))));
    cluster.leader = cluster.cluster.leader();
    assert_ne!(cluster.leader, old);
    assert_eq!(cluster.read(UNCACHED_KEY), "new");
    cluster.run_job(old, hanging);
    assert_eq!(
        cluster.replica(old).map().digest().unwrap(),
        cluster.replica(cluster.leader).map().digest().unwrap()
    );
}

#[test]
fn a_failed_apply_job_leaves_the_map_unchanged_and_is_retried() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    let before = cluster.replica(0).map().digest().unwrap();
    let write = cluster.send_write(Command::Append { key: UNCACHED_KEY.into(), value: "!".into() });
    let batch = cluster.take_job(0, is_apply_job).expect("the value is not in the cache");
    cluster.disks[0].0.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::ReadAt),
        after: 0,
        effect: FaultEffect::Eio,
        lasting: false,
    });
    cluster.run_job(0, batch);
    assert_eq!((cluster.take_response(write), cluster.replica(0).map().digest().unwrap()), (None, before));
    assert!(cluster.take_job(0, is_apply_job).is_none(), "a disk that fails is given a pause");
    cluster.cluster.run_ticks(10);
    cluster.run_all_jobs();
    assert!(matches!(cluster.take_response(write), Some(Ok(ResponseBody::Written { .. }))));
    assert_eq!(cluster.read(UNCACHED_KEY), format!("{OLD_VALUE}!"));
}

#[test]
fn the_metrics_show_reads_merges_and_the_writes_that_wait_for_them() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
    let status = |cluster: &mut TableCluster| match cluster.cluster.call(0, RequestBody::Metrics) {
        Ok(ResponseBody::Metrics(metrics)) => metrics.tables().expect("the map has tables"),
        other => panic!("{other:?}"),
    };
    let before = status(&mut cluster);
    cluster.read(CACHED_KEY);
    let after = status(&mut cluster);
    assert!(after.cache_hits > before.cache_hits && after.cache_misses == before.cache_misses, "{after:?}");
    assert!(after.cache_misses > 0 && after.cache_bytes > 0 && after.cold_reads == 1, "{after:?}");

    cluster.write(put(CACHED_KEY, "new"));
    cluster.fill_tree();
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.run_job(0, snapshot);
    let merge = cluster.take_job(0, is_merge_job).expect("there are as many tables as there may be");
    cluster.cluster.run_ticks(3);
    let running = status(&mut cluster);
    assert_eq!([running.count, running.merges_running, running.writes_waited_ms], [2, 1, 0]);
    assert!(running.superseded_bytes > OLD_VALUE.len() as u64, "{running:?}");
    (0..2).for_each(|_| cluster.fill_tree());
    cluster.cluster.run_ticks(3);
    let waiting = status(&mut cluster);
    assert!(waiting.writes_wait == 1 && waiting.writes_waited_ms > 0, "{waiting:?}");
    assert!(waiting.tree_bytes > 2 * TREE_BYTES as u64, "{waiting:?}");

    cluster.run_job(0, merge);
    let merged = status(&mut cluster);
    assert_eq!(
        [merged.merges, merged.merged_bytes, merged.transient_bytes],
        [1, merged.bytes, running.bytes]
    );
    cluster.run_all_jobs();
    let rested = status(&mut cluster);
    assert_eq!([rested.writes_wait, rested.merges_running, rested.transient_bytes], [0; 3]);
}

#[test]
fn a_merge_takes_only_tables_whose_snapshot_is_recorded() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
    cluster.fill_tree();
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.cluster.stalled_disks = vec![0];
    cluster.run_job(0, snapshot);
    // The result of a sweep makes the replica look at its tables again.
    cluster.cluster.step(
        0,
        ReplicaInput::Tables(TableEvent::Swept { disk_space: None, capacity: None, is_complete: true }),
    );
    assert_eq!(cluster.replica(0).map().tables().len(), 2);
    assert!(cluster.take_job(0, is_merge_job).is_none());
    cluster.cluster.stalled_disks.clear();
    cluster.cluster.run_until_idle();
    let merge = cluster.take_job(0, is_merge_job).expect("there are as many tables as there may be");
    cluster.run_job(0, merge);
    cluster.run_all_jobs();
    let [merged] = cluster.replica(0).map().tables() else { panic!("the tables were not merged") };
    assert_eq!(cluster.disks[0].1.list().unwrap(), [merged.name()]);
}

#[test]
fn an_idle_node_unlinks_the_tables_that_a_sweep_has_left() {
    for (on, effect) in [(FsOperation::List, FaultEffect::Eio), (FsOperation::Remove, FaultEffect::Enospc)] {
        let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
        cluster.disks[0].0.schedule_fault(ScheduledFsFault { on: Some(on), after: 0, effect, lasting: true });
        cluster.fill_tree();
        cluster.run_ticks_and_jobs(10);
        assert_eq!(
            (cluster.replica(0).map().tables().len(), cluster.disks[0].0.files().len()),
            (1, 5),
            "{on:?}"
        );
        cluster.disks[0].0.heal();
        assert!(cluster.replica(0).ticks_until_next_action() <= IDLE_SLEEP_TICKS_MAX);
        cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX);
        assert_eq!(cluster.disks[0].1.list().unwrap().len(), 1, "{on:?}");
        assert_eq!(
            cluster.replica(0).ticks_until_next_action(),
            TableCluster::sole_node(small_table_sizes()).replica(0).ticks_until_next_action(),
            "the node is idle again"
        );
    }
}

#[test]
fn an_idle_node_merges_once_its_disk_has_room_again() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { slack_bytes: 0, ..small_table_sizes() });
    let filler = cluster.replica(0).map().tables()[0].key_range(TablePart::Pairs).unwrap().1.clone();
    cluster.write(Command::Delete { key: filler });
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the map has shrunk");
    cluster.run_job(0, snapshot);
    let (fs, merge) =
        (cluster.disks[0].0.clone(), cluster.take_job(0, is_merge_job).expect("most records are superseded"));
    fs.set_quota(Some(fs.used()));
    cluster.run_job(0, merge);
    cluster.run_ticks_and_jobs(200);
    assert_eq!(cluster.replica(0).map().tables().len(), 2);
    fs.set_quota(None);
    cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX);
    assert_eq!(cluster.replica(0).map().tables().len(), 1);
}

#[test]
fn the_result_of_an_apply_job_is_discarded_after_a_snapshot_has_replaced_the_map() {
    let mut cluster = TableCluster::of_three();
    let (leader, follower) = (cluster.leader, (cluster.leader + 1) % 3);
    cluster.write(put(UNCACHED_KEY, "early"));
    cluster.cluster.run_ticks(10);
    let overtaken = cluster.take_job(follower, is_apply_job).expect("the key's block is not in the cache");
    cluster.cluster.partitioned = vec![follower];
    cluster.write(put(UNCACHED_KEY, "late"));
    cluster.fill_tree();
    cluster.run_all_jobs();
    cluster.cluster.partitioned.clear();
    cluster.run_ticks_and_jobs(50);
    let digest = |cluster: &TableCluster, at| cluster.replica(at).map().digest().unwrap();
    assert_eq!(digest(&cluster, follower), digest(&cluster, leader));
    assert_eq!(cluster.disks[follower].1.list().unwrap(), [], "the map that has arrived is in memory");
    cluster.write(put("zz", "after the snapshot"));
    cluster.cluster.run_ticks(10);
    cluster.run_job(follower, overtaken);
    cluster.run_all_jobs();
    assert_eq!(digest(&cluster, follower), digest(&cluster, leader));
}

#[test]
fn a_stopping_node_refuses_its_running_and_queued_cold_reads() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { readers: 1, ..small_table_sizes() });
    let reads = [cluster.send_get(UNCACHED_KEY), cluster.send_get("k07")];
    let out = cluster.take_job(0, is_read_job).expect("the value is not in the cache");
    assert!(cluster.take_job(0, is_read_job).is_none(), "there is one reader");
    cluster.cluster.step(0, ReplicaInput::Stop);
    assert_eq!(reads.map(|read| cluster.take_response(read)), [const { Some(Err(Refusal::Stopping)) }; 2]);
    cluster.run_job(0, out);
    assert_eq!(cluster.cluster.nodes[0].1.replies, []);
}

#[test]
fn with_tables_a_log_entry_holds_at_most_16_appends() {
    let mut cluster = TableCluster::of_three();
    let appends = vec![Command::Append { key: UNCACHED_KEY.into(), value: "!".into() }; 40];
    let first = RequestId { session: cluster.session, sequence: cluster.sequence + 1, acked_below: 1 };
    cluster.cluster.send_request(
        cluster.leader,
        RequestBody::WriteBatch(WriteBatch::from_commands_that_fit(first, &appends).expect("not empty")),
    );
    assert_eq!(sent_spans(&cluster), [16, 16, 8]);
}

/// The number of writes in each entry that the leader has sent to one follower.
fn sent_spans(cluster: &TableCluster) -> Vec<u64> {
    let sent = &cluster.cluster.nodes[cluster.leader].1.sent;
    let entries = sent.iter().filter(|it| it.to == sent[0].to).flat_map(|it| match &it.message.body {
        MessageBody::Append(Append { entries, .. }) => entries.as_slice(),
        _ => &[],
    });
    entries.map(|it| entry::log_indexes_spanned(&it.payload)).collect()
}

/// After how many of these commands a snapshot begins.
fn writes_until_snapshot(
    sizes: TableSizeLimits,
    commands: impl IntoIterator<Item = Command>,
) -> Option<usize> {
    let mut cluster = TableCluster::sole_node(sizes);
    let begins = |command| {
        cluster.write(command);
        cluster.take_job(0, is_snapshot_job).is_some()
    };
    commands.into_iter().position(begins).map(|at| at + 1)
}

#[test]
fn a_snapshot_is_due_early_for_a_full_tree_many_lookups_a_shrunk_map_or_a_long_log() {
    let quarter = "x".repeat(TREE_BYTES / 4);
    let new_keys = (0..8).map(|number| put(&format!("zz{number}"), &quarter));
    assert_eq!(writes_until_snapshot(small_table_sizes(), new_keys), Some(4));

    let one_key = || vec![put("zz", &quarter); 8];
    assert_eq!(writes_until_snapshot(small_table_sizes(), one_key()), None);
    assert_eq!(
        writes_until_snapshot(TableSizeLimits { log_bytes: 8_000, ..small_table_sizes() }, one_key()),
        Some(6)
    );

    let overwrites = || (0..16).map(|number| put(&format!("k{number:02}"), OLD_VALUE));
    assert_eq!(writes_until_snapshot(small_table_sizes(), overwrites()), None);
    assert_eq!(
        writes_until_snapshot(TableSizeLimits { lookups_max: 12, ..small_table_sizes() }, overwrites()),
        Some(12)
    );
    let early =
        writes_until_snapshot(TableSizeLimits { lookups_max: 1, ..small_table_sizes() }, overwrites());
    assert!(early.is_some_and(|writes| writes > 1), "the log is shorter than the snapshot file: {early:?}");

    // Each has 55 of the map's 4,897 bytes.
    let deletes = || (0..16).map(|number| Command::Delete { key: format!("k{number:02}").into() });
    assert_eq!(writes_until_snapshot(small_table_sizes(), deletes()), None);
    assert_eq!(
        writes_until_snapshot(TableSizeLimits { slack_bytes: 0, ..small_table_sizes() }, deletes()),
        Some(12)
    );
}

#[test]
fn a_snapshot_file_that_finds_no_room_is_tried_again_without_another_table() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    cluster.fill_tree();
    for attempt in 0..3 {
        let Some(BackgroundJob::WriteSnapshot { image, configuration }) =
            cluster.take_job(0, is_snapshot_job)
        else {
            panic!("attempt {attempt} has not begun")
        };
        // Only the snapshot file goes to this disk, which is full.
        let (full, dir, mut inputs) = (ModelFs::new(9), Path::new(DIR), Vec::new());
        full.create_dir_all(dir).unwrap();
        full.set_quota(Some(0));
        let target = SnapshotWriteDestination { fs: &full, dir, cluster: CLUSTER, guard: None };
        save::run_snapshot_job(target, &cluster.disks[0].1, (image, &configuration), drop, |input| {
            inputs.push(input)
        });
        inputs.into_iter().for_each(|input| cluster.cluster.step(0, input));
        cluster.write(Command::Delete { key: format!("k{attempt:02}").into() });
        cluster.cluster.run_ticks(101);
    }
    assert!(cluster.replica(0).status().no_space);
    cluster.run_all_jobs();
    assert_eq!((cluster.replica(0).status().no_space, cluster.replica(0).map().tables().len()), (false, 2));
}

#[test]
fn a_stopping_node_does_not_wait_for_a_failing_apply_job() {
    let mut cluster = TableCluster::sole_node(small_table_sizes());
    cluster.send_write(put(UNCACHED_KEY, "new"));
    let batch = cluster.take_job(0, is_apply_job).expect("the key's block is not in the cache");
    cluster.cluster.step(0, ReplicaInput::BeginShutdown);
    cluster.cluster.run_until_idle();
    assert!(!cluster.replica(0).is_ready_to_stop(), "the write may still get its result");
    cluster.disks[0].0.schedule_fault(ScheduledFsFault {
        on: Some(FsOperation::ReadAt),
        after: 0,
        effect: FaultEffect::Eio,
        lasting: false,
    });
    cluster.run_job(0, batch);
    assert!(cluster.replica(0).is_ready_to_stop());
}

#[test]
fn with_tables_a_log_entry_holds_at_most_16_range_deletes() {
    let mut cluster = TableCluster::of_three();
    let clears = vec![crate::kv::Transaction::new().clear(crate::kv::Keys::prefix("k")); 20];
    let first = RequestId { session: cluster.session, sequence: cluster.sequence + 1, acked_below: 1 };
    cluster.cluster.send_request(
        cluster.leader,
        RequestBody::WriteBatch(WriteBatch::from_transactions_that_fit(first, &clears).expect("not empty")),
    );
    assert_eq!(sent_spans(&cluster), [16, 4]);
}

#[test]
fn a_small_write_throttles_a_running_merge_and_a_large_write_does_not() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits {
        tables_max: 2,
        tree_bytes: 3 * TREE_BYTES as u64,
        ..small_table_sizes()
    });
    (0..3).for_each(|_| cluster.fill_tree());
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.run_job(0, snapshot);
    let (_running, pauses) =
        (cluster.take_job(0, is_merge_job).expect("there are two tables"), cluster.cluster.nodes[0].1.pauses);
    cluster.write(put("zz1", &"x".repeat(5_000)));
    assert_eq!(cluster.cluster.nodes[0].1.pauses, pauses);
    cluster.write(put("zz2", "x"));
    assert_eq!(cluster.cluster.nodes[0].1.pauses, pauses + 1);
}

#[test]
fn a_map_with_tables_that_would_fit_in_memory_may_have_ttls_on_most_keys() {
    let adjust = |config| ReplicaConfig {
        tables: TableSizeLimits { ttl_bytes: 20_000, ..small_table_sizes() },
        ..config
    };
    let mut cluster =
        TableCluster::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, [Version::V4; 3], adjust));
    let is_taken = |number: &u64| {
        let transaction = Transaction::new().put_for(format!("zz{number:03}"), "", Duration::from_secs(60));
        cluster.sequence += 1;
        let id =
            RequestId { session: cluster.session, sequence: cluster.sequence, acked_below: cluster.sequence };
        let request =
            cluster.cluster.send_request(cluster.leader, RequestBody::Transact(Transact { id, transaction }));
        cluster.run_ticks_and_jobs(2);
        match cluster.take_response(request).expect("the request has a response") {
            Err(Refusal::AtQuota { .. }) => false,
            response => response.map(|_| true).unwrap(),
        }
    };
    assert!((0..1_000).take_while(is_taken).count() < 1_000);
    let map = cluster.replica(cluster.leader).map();
    assert!(map.ttl_bytes() > 20_000 && map.footprint() < 40_500, "{} {}", map.ttl_bytes(), map.footprint());
}
