//! The ledger: a record of each cluster and data directory, for the safety checks of worlds in which several clusters may exist.
//!
//! - Each cluster id has one history: equal entries and maps on all its nodes, and linearizable calls.
//! - No node truncates an acknowledged write, follows another cluster's leader, or deletes another cluster's quarantined files.
//! - No client goes from one cluster to another without being told.
//! - No node founds a cluster unless `init` asks it to or it is standalone, whatever its command line lists. So wiped members
//!   never form a second cluster.
//! - No node founds a cluster after it has learnt of an existing log, and `init` creates no cluster beside a surviving one.
//!
//! One schedule exempts a cluster from the first two rules, and the world detects it itself: a data directory that lacks state
//! which its disk id has acknowledged takes part, and not all others have answered its startup check. That covers a directory
//! that was rolled back without a trace, and a copy while each side has a quorum; `rollbacks` has the limits. Even then, no node
//! follows a leader that lacks its commit mark, and each has the map of the leader that it follows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::raft::{AppendOutcome, MessageBody, Outbound};
use raftmap::replica::membership::files::decode_commit_file;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, DiskId, Index, NodeId, Term};
use raftmap::wire::client::{Response, ResponseBody};

use super::commands::OperatorInit;
use super::liveness::LivenessPhase;
use super::restores::BackupFacts;
use super::rollbacks::CopySign;
use crate::history::{self, RecordedCall, RecordedOutcome};
use crate::shadow::EntryFingerprint;
use crate::world::World;

/// The world's record of one data directory. It moves and is copied with the directory.
#[derive(Clone, Debug, Default)]
pub struct Volume {
    /// The first cluster id that the directory's node has had.
    pub cluster: Option<ClusterUuid>,
    pub disk: Option<DiskId>,
    /// Whether the node, with an empty log, was repaired or connected to a member whose configuration names disk ids.
    pub knows_of_existing_log: bool,
    /// The cluster of the files that a repair has quarantined.
    pub quarantined: Option<ClusterUuid>,
    /// The cluster from which `restore` has created this directory.
    pub parent: Option<ClusterUuid>,
    /// The `init` that the directory's node has accepted.
    pub init: Option<OperatorInit>,
    /// The disk id's participation count (writes, votes and acknowledgements) when this directory last took part.
    pub participation_count: u64,
    /// Whether the directory lacks state that its disk id has acknowledged, and has not caught up yet.
    pub is_stale: bool,
    pub has_log: bool,
    /// Whether the directory is a copy of one that may have advanced since.
    pub is_copy: bool,
    pub sign: CopySign,
    /// The latest write that the node has acknowledged as the leader, and must keep.
    pub acknowledged: Option<(Index, EntryFingerprint)>,
    pub is_damaged: bool,
    pub is_restored: bool,
    /// Whether the directory is a trial: restored on a machine that no member lists.
    pub is_trial: bool,
    /// The backup from which the directory was restored, if its source was one.
    pub backup: Option<BackupFacts>,
    /// Whether a process on this restored directory has rightly gone on without `init`.
    pub has_started_alone: bool,
    /// `init` has asked this volume's node to set its restored copy aside.
    pub was_asked_to_set_aside: bool,
    /// `init` has sent its request to this volume's node. The node may have granted it although no response came.
    pub was_asked_to_init: bool,
    /// The quarantined files are a restored copy without writes, with this parent.
    pub yielded_copy_parent: Option<Option<ClusterUuid>>,
    pub mounted_at: Duration,
}

/// The ledger's record of one cluster.
#[derive(Debug, Default)]
pub(super) struct LedgerCluster {
    entries: BTreeMap<Index, EntryFingerprint>,
    digests: BTreeMap<Index, [u8; 32]>,
    /// The entries that were acknowledged as writes.
    pub(super) acknowledged: BTreeSet<Index>,
    /// The newest configuration that was committed.
    pub(super) configuration: Option<(Index, std::sync::Arc<Configuration>)>,
    pub(super) parent: Option<ClusterUuid>,
    pub(super) is_restored: bool,
    init: Option<OperatorInit>,
    /// The machines that have held the cluster's log.
    machines: BTreeSet<usize>,
    pub(super) may_diverge: bool,
    /// When the cluster last committed an entry for the liveness check.
    pub(super) last_served_at: Option<Duration>,
}

/// The records of all clusters, volumes and client responses of a world with an operator.
#[derive(Debug, Default)]
pub struct ClusterLedger {
    pub(super) clusters: BTreeMap<ClusterUuid, LedgerCluster>,
    /// How often each disk id has written, voted or acknowledged, from any of its directories.
    participation_count: BTreeMap<DiskId, u64>,
    /// Disk ids of which a copy was made and started.
    pub(super) copied_disks: BTreeSet<DiskId>,
    /// Disk ids whose files were moved to another disk.
    pub(super) moved_disks: BTreeSet<DiskId>,
    /// Whether a restore has reported that damage may have reset the map's limits.
    pub(super) has_reset_limits: bool,
    /// The unmounted volumes, each with its node id; `None` for a volume that was mounted again.
    pub(super) unmounted: Vec<Option<(NodeId, ModelFs, Volume)>>,
    /// Which cluster gave each response that is on its way, by connection and request.
    responses: BTreeMap<(u64, u64), Option<ClusterUuid>>,
    /// Which cluster answered each call of the history.
    answered_by: BTreeMap<usize, ClusterUuid>,
    /// The cluster that answered each client process, between two reported cluster changes.
    clients: BTreeMap<(usize, u64, u64), ClusterUuid>,
    /// The cluster of the response that a client is reading.
    delivering_cluster: Option<ClusterUuid>,
    /// The latest restore on every machine, until the operator changes a volume or a command line.
    pub(super) joint_restore: Option<super::restores::JointRestore>,
    pub(super) liveness: LivenessPhase,
    pub(super) addresses: super::addresses::AddressFaults,
}

impl World {
    pub fn has_operator(&self) -> bool {
        self.setup.operator.is_some()
    }

    pub(super) fn cluster_record(&mut self, id: ClusterUuid) -> &mut LedgerCluster {
        self.ledger.clusters.entry(id).or_default()
    }

    pub(super) fn cluster_may_diverge(&self, id: Option<ClusterUuid>) -> bool {
        id.and_then(|id| self.ledger.clusters.get(&id)).is_some_and(|cluster| cluster.may_diverge)
    }

    /// The cluster id of the node's log, even if the node does not yet know that the id is committed.
    pub(super) fn cluster_of(&self, node_index: usize) -> Option<ClusterUuid> {
        let node = &self.nodes[node_index];
        let logged = || node.process.as_ref()?.replica.raft().configuration().cluster_id();
        node.volume.cluster.or_else(logged)
    }

    /// Records the disk id and the commit mark with which a node has started.
    pub fn record_node_start(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        node.volume.disk = node.disk_id;
        // The node may have applied its first snapshot, and lost power before the log had recorded it.
        if node.process.as_ref().is_some_and(|process| !process.replica.raft().is_bootstrapped()) {
            node.volume.cluster = None;
        }
        // A crash may also have undone the first entries of a founder, which then writes new ones.
        node.volume.has_log &= node.shadow.durable.last() > Index(0);
        self.ledger.copied_disks.extend(node.disk_id.filter(|_| node.volume.is_copy));
        let marked = node.disk.peek(&node.dir().join("COMMIT")).and_then(|bytes| decode_commit_file(&bytes));
        let marked = marked.filter(|(disk, _)| Some(*disk) == node.disk_id).map(|(_, mark)| mark);
        let marked = marked.map(|mark| (mark.position.index, (mark.position.term, mark.checksum)));
        let log = &node.shadow.durable;
        let marked = marked.filter(|(index, mark)| *index > log.base.index && log.holds(*index, *mark));
        let marked = marked.max(node.volume.acknowledged.filter(|(index, _)| *index > log.base.index));
        node.process.iter_mut().for_each(|process| process.fencing.commit_mark = marked);
        self.check_after_replica_step(node_index);
    }

    /// Records a node's progress after a replica step, and checks that its cluster has a single history.
    pub fn check_after_replica_step(&mut self, node_index: usize) {
        let Some(process) = &self.nodes[node_index].process else { return };
        let (raft, id) = (process.replica.raft(), process.replica.membership().cluster_id());
        let (has_begun, committed, from) =
            (raft.is_bootstrapped(), raft.status().committed, process.committed);
        let configuration = raft.configuration_at(committed).cloned();
        let map = process.replica.map();
        let digest = (map.applied_index() > process.applied && map.applied_index().0.is_multiple_of(16))
            .then(|| self.nodes[node_index].map_digest(map))
            .flatten();
        let applied = map.applied_index();
        if has_begun && !self.nodes[node_index].volume.has_log {
            self.record_log_start(node_index);
        }
        // A copy that was taken between a write and its sync lacks what is committed now.
        if committed > from && self.is_leader(node_index) {
            self.record_participation(node_index);
        }
        self.check_map_is_the_leaders(node_index);
        self.check_fenced_in_time(node_index);
        self.check_suspicion_is_justified(node_index);
        self.check_restored_node_waits(node_index);
        let node = &mut self.nodes[node_index];
        node.configuration =
            node.process.as_ref().map(|process| process.replica.raft().configuration().clone());
        let Some(id) = id else { return };
        let first = *node.volume.cluster.get_or_insert(id);
        assert!(first == id, "node {} was of cluster {first}, and is of cluster {id} now", node.id());
        let committed = committed.min(node.shadow.log.last());
        let entries =
            node.shadow.log.entries.iter_from(from.next()).take_while(|(index, _)| *index <= committed);
        let (entries, volume, node) = (entries.collect::<Vec<_>>(), node.volume.clone(), node.id());
        self.nodes[node_index]
            .process
            .iter_mut()
            .for_each(|process| (process.committed, process.applied) = (committed, applied));
        let cluster = self.cluster_record(id);
        cluster.machines.insert(node_index);
        (cluster.parent, cluster.is_restored) =
            (cluster.parent.or(volume.parent), cluster.is_restored || volume.is_restored);
        cluster.init = cluster.init.take().or(volume.init);
        if cluster.configuration.as_ref().is_none_or(|(index, _)| *index < committed) {
            cluster.configuration = configuration.map(|configuration| (committed, configuration));
        }
        let differs =
            entries.into_iter().find(|(index, mark)| cluster.entries.entry(*index).or_insert(*mark) != mark);
        let is_other_map =
            digest.is_some_and(|digest| *cluster.digests.entry(applied).or_insert(digest) != digest);
        if !cluster.may_diverge {
            assert!(
                differs.is_none(),
                "cluster {id} has two histories: node {node} has committed {differs:?}"
            );
            assert!(
                !is_other_map,
                "cluster {id} has two histories: node {node} has another map at {applied}"
            );
        }
    }

    /// Checks, in a cluster that may have two histories, that a node holds no mix of them: when it has applied as much as
    /// the leader whose entries it has acknowledged, the two maps are equal.
    fn check_map_is_the_leaders(&self, node_index: usize) {
        let node = &self.nodes[node_index];
        if !self.cluster_may_diverge(node.volume.cluster) {
            return;
        }

        let Some(ours) = &node.process else { return };
        let Some((at, process_number)) = ours.fencing.followed else { return };
        let leader = &self.nodes[at];
        let Some(theirs) = leader.process.as_ref().filter(|_| leader.process_number == process_number) else {
            return;
        };
        let follows = self.is_leader(at)
            && self.connected_node(node_index, leader.id()) == Some(at)
            && ours.replica.soft_state().term == theirs.replica.soft_state().term;
        let applied = ours.replica.map().applied_index();
        if !follows || applied == ours.applied || applied != theirs.replica.map().applied_index() {
            return;
        }

        let digests = node.map_digest(ours.replica.map()).zip(leader.map_digest(theirs.replica.map()));
        assert!(
            digests.is_none_or(|(ours, theirs)| ours == theirs),
            "node {} holds a mix of two histories: its leader has another map at {applied}",
            node.id()
        );
    }

    /// Records that this directory now has a log: from a leader's snapshot, or because its node has founded a cluster.
    fn record_log_start(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let Some(process) = &mut node.process else { return };
        node.volume.has_log = true;
        if process.replica.raft().snapshot_index() > Index(0) {
            return;
        }

        // A copy of a directory may have been taken before its log was recorded here.
        let is_founding = node.shadow.durable.last() == Index(0);
        process.fencing.has_bootstrapped_alone = is_founding;
        if is_founding {
            assert!(
                !node.volume.knows_of_existing_log,
                "node {} has heard of a log, and bootstraps",
                node.id()
            );
            self.check_may_found_cluster(node_index);
            self.trace.sometimes("a node bootstrapped");
        }
    }

    /// Checks that a batch that the node submits truncates no acknowledged write, and adds the batch to the shadow log.
    pub fn check_batch_keeps_acknowledged_writes(&mut self, node_index: usize, number: u64, batch: &Batch) {
        self.record_participation(node_index);
        self.check_last_copy_is_kept(node_index, batch);
        let node = &self.nodes[node_index];
        let log = &node.shadow.log;
        let reset = batch.snapshot.filter(|mark| mark.reset).map(|mark| mark.snapshot.position.index);
        let kept = batch.truncate.map(|to| to.index).or(reset);
        if let Some((kept, cluster)) =
            kept.zip(node.volume.cluster.and_then(|id| self.ledger.clusters.get(&id)))
        {
            let is_here = |index: &&Index| log.entries.get(**index) == cluster.entries.get(*index).copied();
            let cut = cluster.acknowledged.range(kept.next()..).find(is_here);
            assert!(
                cut.is_none() || cluster.may_diverge,
                "node {} cuts entry {cut:?}, an acknowledged write",
                node.id()
            );
        }
        let checked = self.nodes[node_index].shadow.submit(number, batch);
        self.expect_check(checked);
    }

    /// Checks a vote or acknowledgement that the node sends to the node with index `to`, and records its participation.
    pub fn check_peer_message(&mut self, node_index: usize, to: usize, outbound: &Outbound) {
        let body = &outbound.message.body;
        let counts = match body {
            MessageBody::AppendReply(outcome) => matches!(outcome, AppendOutcome::Accepted { .. }),
            MessageBody::VoteReply { granted } => *granted,
            MessageBody::HeartbeatReply { .. } | MessageBody::Vote { .. } => true,
            _ => false,
        };
        if !counts || self.connected_node(node_index, outbound.to) != Some(to) {
            return;
        }
        self.record_participation(node_index);
        self.check_refused_copy_is_passive(node_index, body);
        let is_to_leader = self.is_leader(to)
            && self.nodes[to]
                .process
                .as_ref()
                .is_some_and(|process| process.replica.soft_state().term == outbound.message.term);
        let acknowledged = match body {
            MessageBody::AppendReply(AppendOutcome::Accepted { matched, .. }) if is_to_leader => {
                Some(matched)
            }
            _ => None,
        };
        if let Some(matched) = acknowledged {
            self.check_leader_has_commit_mark(node_index, to, *matched, outbound.message.term);
            let followed = Some((to, self.nodes[to].process_number));
            if let Some(process) = &mut self.nodes[node_index].process {
                process.fencing.followed = followed;
            }
        }

        let (node, other) = (&self.nodes[node_index], &self.nodes[to]);
        let (id, ours, theirs) = (node.id(), node.volume.cluster, other.volume.cluster);
        if let Some(matched) = acknowledged {
            let is_other = ours.zip(theirs).is_some_and(|(ours, theirs)| ours != theirs);
            let holds_theirs = node
                .shadow
                .log
                .entries
                .get(*matched)
                .is_some_and(|mark| other.shadow.log.holds(*matched, mark));
            let is_established = |id: Option<ClusterUuid>| {
                id.is_some_and(|id| !self.ledger.clusters[&id].acknowledged.is_empty())
            };
            assert!(
                !(is_other && holds_theirs && is_established(ours) && is_established(theirs)),
                "node {id} of cluster {ours:?} follows a leader of cluster {theirs:?}"
            );
        }
    }

    /// Checks that the leader of `term`, to which the node acknowledges its log up to `matched`, has the entry of the node's
    /// commit mark.
    fn check_leader_has_commit_mark(&self, node_index: usize, leader: usize, matched: Index, term: Term) {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };
        let Some((index, mark)) = process.fencing.commit_mark else { return };
        if index > matched || mark.0 > term {
            return;
        }

        assert!(
            self.nodes[leader].shadow.log.holds(index, mark),
            "node {} follows a leader that lacks entry {index}, which it knew to be committed",
            node.id()
        );
    }

    fn allow_cluster_divergence(&mut self, id: ClusterUuid) {
        if !std::mem::replace(&mut self.cluster_record(id).may_diverge, true) {
            self.admin_requests.log.push(format!("{:.2?} cluster {id} is excused", self.now));
            self.trace.sometimes("an undetected stale directory exempted its cluster from checks");
        }
    }

    /// Whether the node's directory has missed a participation of another directory with its disk id, and has not caught up.
    pub(super) fn is_stale(&self, node_index: usize) -> bool {
        let volume = &self.nodes[node_index].volume;
        volume.is_stale
            || volume
                .disk
                .and_then(|disk| self.ledger.participation_count.get(&disk))
                .is_some_and(|all| *all > volume.participation_count)
    }

    /// Records that the node writes, votes or acknowledges. A stale directory that does so may exempt its cluster from the
    /// checks.
    fn record_participation(&mut self, node_index: usize) {
        let (is_stale, Some(disk)) = (self.is_stale(node_index), self.nodes[node_index].disk_id) else {
            return;
        };
        let progress = self.ledger.participation_count.entry(disk).or_default();
        let volume = &mut self.nodes[node_index].volume;
        volume.sign = volume.sign.after_participation(*progress > volume.participation_count);
        *progress += 1;
        (volume.participation_count, volume.is_stale) = (*progress, is_stale);
        if !is_stale {
            return;
        }
        let twins = self
            .nodes
            .iter()
            .map(|node| &node.volume)
            .chain(self.ledger.unmounted.iter().flatten().map(|(.., volume)| volume));
        let cluster = self
            .cluster_of(node_index)
            .or_else(|| twins.filter(|twin| twin.disk == Some(disk)).find_map(|twin| twin.cluster));
        // A copy from before the cluster had an id may belong to any cluster.
        let clusters: Vec<ClusterUuid> = match cluster {
            Some(id) => vec![id],
            None => self.ledger.clusters.keys().copied().collect(),
        };
        if !self.was_startup_checked_by_all_voters(node_index) && !self.must_have_been_cleared(node_index) {
            clusters.iter().for_each(|id| self.allow_cluster_divergence(*id));
        }
        if cluster.is_some_and(|id| self.has_caught_up(node_index, id)) {
            self.nodes[node_index].volume.is_stale = false;
            self.trace.sometimes("a stale directory caught up");
        }
    }

    /// Whether all other voters are connected and up to date, and the startup check of this process cannot have timed out.
    fn was_startup_checked_by_all_voters(&self, node_index: usize) -> bool {
        let node = &self.nodes[node_index];
        let latest =
            self.cluster_of(node_index).and_then(|id| self.ledger.clusters.get(&id)?.configuration.as_ref());
        let (Some(process), Some((_, configuration))) = (&node.process, latest) else { return false };
        let others: Vec<_> = configuration
            .voters()
            .chain(configuration.outgoing())
            .filter(|voter| voter.id != node.id())
            .collect();
        let is_sound = |other: usize| !self.is_stale(other) && self.nodes[other].volume.has_log;
        let is_there = |voter: &raftmap::raft::Incarnation| {
            self.connected_node(node_index, voter.id)
                .is_some_and(|other| self.nodes[other].is_incarnation(*voter) && is_sound(other))
        };
        let is_early = node.monotonic_time(self.now) - node.clock_offset < self.setup.timing.election_max * 2
            && process.started_at > Duration::ZERO;
        let knew_of_them = process.replica.raft().configuration().voters().count() > 1;
        is_early && knew_of_them && !others.is_empty() && others.iter().all(is_there)
    }

    fn has_caught_up(&self, node_index: usize, id: ClusterUuid) -> bool {
        let node = &self.nodes[node_index];
        let Some(status) = node.process.as_ref().map(|process| process.replica.raft().status()) else {
            return false;
        };
        let held = status.committed.min(node.shadow.durable.last());
        let latest = self.ledger.clusters.get(&id).and_then(|cluster| cluster.entries.keys().next_back());
        let terms = self
            .nodes
            .iter()
            .filter(|other| other.volume.cluster == Some(id))
            .map(|other| other.shadow.log.hard_state.term);
        status.leader.is_some()
            && latest.is_some_and(|latest| held >= *latest)
            && node.shadow.durable.term_at(held) == Some(status.term)
            && terms.max() <= Some(status.term)
    }

    /// Records which cluster gives a response, and checks that the node may acknowledge a write.
    pub fn record_client_response(&mut self, node_index: usize, connection: u64, response: &Response) {
        let (node, id) = (self.nodes[node_index].id(), self.nodes[node_index].volume.cluster);
        self.ledger.responses.insert((connection, response.id), id);
        if matches!(response.body, Ok(ResponseBody::Got { .. })) {
            self.record_participation(node_index);
        }
        if matches!(response.body, Ok(ResponseBody::Got { .. } | ResponseBody::Written { .. })) {
            self.check_one_restored_cluster_serves(node_index);
        }
        let Ok(ResponseBody::Written { index, .. }) = &response.body else { return };
        let Some(id) = id else { panic!("node {node} acknowledges a write before its cluster has an id") };
        self.check_not_fenced(node_index);
        if self.cluster_record(id).acknowledged.is_empty() {
            self.check_first_write(id);
        }
        if self.cluster_record(id).acknowledged.insert(*index) {
            self.record_own_acknowledgement(node_index, *index);
        }
    }

    /// Checks the first write of a cluster created by `init`: each listed machine must have held its log, and none may have had
    /// an earlier cluster's directory all along.
    fn check_first_write(&mut self, id: ClusterUuid) {
        if self.ledger.clusters.values().any(|cluster| !cluster.acknowledged.is_empty()) {
            self.trace.sometimes("a second cluster acknowledged a write");
        }
        let cluster = &self.ledger.clusters[&id];
        // Each copy of a directory that has accepted `init` creates its own cluster.
        let Some(OperatorInit { machines: places, inspected_at: begun }) =
            cluster.init.as_ref().filter(|_| !cluster.may_diverge)
        else {
            return;
        };
        for (at, volume) in places.iter().map(|at| (at, &self.nodes[*at].volume)) {
            let earlier = volume
                .cluster
                .filter(|other| *other != id && volume.mounted_at < *begun && !cluster.machines.contains(at));
            assert!(
                earlier.is_none(),
                "init has begun cluster {id}, while machine {at} holds the log of cluster {earlier:?}"
            );
            assert!(
                cluster.machines.iter().any(|held| self.nodes[*held].id() == self.nodes[*at].id()),
                "cluster {id} acknowledges a write before machine {at}, which init lists, has joined"
            );
        }
        self.trace.sometimes("a cluster created by init acknowledged a write");
    }

    /// Checks that the quarantined files that a node deletes belong to its own cluster, or are a copy of its sources.
    pub fn check_quarantine_deletion(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let (had, has) = (node.volume.quarantined.take(), node.volume.cluster);
        let parent = has.map(|id| self.ledger.clusters[&id].parent);
        assert!(
            had.is_none()
                || had == has
                || node.volume.yielded_copy_parent.take().is_some_and(|of| parent == Some(of)),
            "node {} of cluster {has:?} deletes the files of cluster {had:?}",
            node.id()
        );
        self.trace.sometimes("quarantined files were deleted after a rebuild");
    }

    /// Records the cluster of the response that a client is about to read.
    pub fn record_response_delivery(&mut self, connection: u64, response: &Response) {
        self.ledger.delivering_cluster = self.ledger.responses.remove(&(connection, response.id)).flatten();
    }

    /// Checks, when the call at index `number` of the history ends, that its client has not changed clusters unnoticed.
    pub fn check_client_stays_in_cluster(&mut self, client_index: usize, number: usize) {
        let is_answered =
            !matches!(self.history[number].outcome, RecordedOutcome::Unknown | RecordedOutcome::NotDone);
        let Some(id) = self.ledger.delivering_cluster.filter(|_| is_answered) else { return };
        self.ledger.answered_by.insert(number, id);
        let client = &self.clients[client_index];
        let run = (client_index, client.process_number, client.machine.cluster_changes());
        let first = *self.ledger.clients.entry(run).or_insert(id);
        assert!(first == id, "client {client_index} goes from cluster {first} to cluster {id} in silence");
        if run.2 > 0 {
            self.trace.sometimes("a client was told that its cluster has changed");
        }
    }

    /// Checks that each cluster's history is linearizable. A restored cluster begins with its parent's state, and is skipped.
    pub fn check_each_cluster_linearizable(&mut self) {
        let judged =
            self.ledger.clusters.iter().filter(|(_, cluster)| !cluster.may_diverge && !cluster.is_restored);
        for id in judged.map(|(id, _)| *id).collect::<Vec<_>>() {
            let is_ours = |(number, call): &(usize, &RecordedCall)| {
                matches!(call.outcome, RecordedOutcome::Unknown | RecordedOutcome::NotDone)
                    || self.ledger.answered_by.get(number) == Some(&id)
            };
            let calls: Vec<RecordedCall> =
                self.history.iter().enumerate().filter(is_ours).map(|(_, call)| call.clone()).collect();
            let verdict = history::check_history(&calls);
            assert!(verdict.is_clean(), "the history of a cluster is not linearizable: {id}: {verdict}");
            *self.checked.entry(history::CALLS_LABEL).or_default() += verdict.operations;
        }
    }
}
