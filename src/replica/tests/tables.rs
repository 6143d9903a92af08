//! Replicas whose maps have tables on model disks. The tests run the jobs, or hold them back.
//!
//! The tests are in the modules, by subject. This file has the cluster that they share.

mod applying;
mod cold_reads;
mod cramped;
mod damage;
mod flushing;
mod measuring;
mod merging;
mod repair;
mod scrub;
mod stalls;
mod transfers;
mod write_bounds;

use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};
use raftmap_storage::snapshot::SnapshotFileReader;
use raftmap_storage::table::{BlockCache, TableDir, TableName, TablePart};

use super::*;
use crate::kv::{Transact, Transaction, WriteBatch};
use crate::raft::membership::request::AdminRequest;
use crate::raft::{Append, entry};
use crate::replica::machine::{IDLE_SLEEP_TICKS_MAX, ReceivedSnapshot};
use crate::replica::tables::jobs::{TableEvent, TableJob, TableJobContext};
use crate::replica::tables::sizes::TableSizeLimits;
use crate::server::io::snapshot::load;
use crate::server::io::snapshot::receive::SnapshotReceiver;
use crate::server::io::snapshot::save::{self, SnapshotWriteDestination};
use crate::server::io::snapshot::tables::snapshot_with_all_pairs;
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

    fn read_ahead(&self, _map: &StateMachine, _keys: Vec<crate::kv::KeyLookup>) {}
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
        Self::sole_voter(false, adjust)
    }

    /// A learner is node 2, which is not among the cluster's nodes and never responds.
    fn sole_voter(has_learner: bool, adjust: impl FnOnce(ReplicaConfig) -> ReplicaConfig) -> Self {
        let (limits, membership) = (Limits::default(), StaticMembership { voters: [NodeId(1)].into() });
        let mut configuration = configuration_of(&membership);
        if has_learner {
            let learner = Member {
                disk: DiskId([2; 16]),
                role: Role::Learner,
                address: Some(address(NodeId(2)).into()),
            };
            configuration.members.insert(NodeId(2), learner);
        }
        let configurations = vec![(Index(0), Arc::new(configuration))];
        let log = PersistedRaftState { configurations, ..recovered_log((1, 0), &membership, limits) };
        let raft = Raft::new(RaftConfig { disk: DiskId([1; 16]), ..raft_config(1, MAX_RAFT_STATE) }, log)
            .expect("valid");
        let config = adjust(ReplicaConfig {
            tables: small_table_sizes(),
            ..replica_config(&membership, MAX_RAFT_STATE)
        });
        let replica = replica_from_setup(&NodeSetup::empty(1), raft, limits, config);
        let mut cluster =
            TestCluster { partitioned: vec![1], ..TestCluster::unstarted(vec![with_effects(replica)]) };
        cluster.run_ticks(200);
        Self::from_cluster(cluster)
    }

    fn of_three() -> Self {
        let adjust = |config| ReplicaConfig { tables: small_table_sizes(), pending_max: 64, ..config };
        Self::from_cluster(members::cluster_with_config(MAX_RAFT_STATE, adjust))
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
            for at in 0..self.disks.len() {
                for (to, note) in std::mem::take(&mut self.cluster.nodes[at].1.notes) {
                    let to = to.0 as usize - 1;
                    if let (PeerNote::Tables(_) | PeerNote::Health(_) | PeerNote::Witnessed(_), false) =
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
                save::run_snapshot_job(target, &tables, image, &configuration, drop, |input| {
                    inputs.push(input)
                });
            }
            BackgroundJob::Tables(job) => inputs.extend(job.run(&tables, &NoReadAhead)),
            BackgroundJob::SendSnapshot { peer, term, snapshot, tables, stream: None, .. } => {
                let own = SnapshotFileReader::open(&fs, dir, &snapshot).unwrap();
                let sent = snapshot_with_all_pairs(&fs, dir, own, tables, || false).unwrap().unwrap();
                let (from, map) = (member_at(at).id, load::read_map_from_snapshot(&sent).unwrap());
                let arrived = ReceivedSnapshot {
                    from,
                    term,
                    snapshot: *sent.id(),
                    configuration: Arc::new(load::read_snapshot_configuration(&sent).unwrap()),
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
