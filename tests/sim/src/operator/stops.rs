//! Which node must stop, and which must not. The world decides from its own record of each data directory, and not from the
//! nodes' handshakes.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap::kv::Limits;
use raftmap::raft::MessageBody;
use raftmap::replica::membership::{MemberRecord, PeerHandshake, check_may_quarantine};
use raftmap::storage::types::{Index, NodeId, Term};
use raftmap::storage::{disk_of, quarantine_log};

use super::Volume;
use crate::lifecycle::Crash;
use crate::setup::node_address;
use crate::shadow::{EntryFingerprint, ShadowLog};
use crate::world::{Event, World};

/// A node that must be fenced stops within this time, unless it is paused.
const FENCING_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time for which a copy stays passive after a voter has refused it.
const REFUSED_COPY_BACKOFF: Duration = Duration::from_secs(10);

/// The world's expectations of one process.
#[derive(Debug, Default)]
pub struct FencingState {
    /// The entry that the `COMMIT` file named when the process started.
    pub(super) commit_mark: Option<(Index, EntryFingerprint)>,
    /// The machine of the leader to which the process last acknowledged entries, and the number of its process.
    pub(super) followed: Option<(usize, u64)>,
    pub(super) has_bootstrapped_alone: bool,
    /// The ids of the peers to which the process has been connected.
    pub(super) met: BTreeSet<NodeId>,
    /// A description of the peer whose handshake requires fencing, and the time of that handshake.
    must_be_fenced: Option<(&'static str, Duration)>,
    /// Whether the process has met a peer that permits fencing.
    may_be_fenced: bool,
    /// The term in which the process first met a cluster that was restored from its own.
    met_successor_in: Option<Term>,
    /// Whether the process has connected, since its last replica step, to a member whose configuration names disk ids.
    has_met_existing_log: bool,
    refused_by: Option<RefusedCopy>,
    /// Whether the process has dialled a node with the log of another cluster.
    has_dialled_another_cluster: bool,
}

/// A voter has refused a copy, because it is connected to the original.
#[derive(Clone, Copy, Debug)]
struct RefusedCopy {
    /// The voter's index.
    voter: usize,
    /// The number of the voter's connection to the original.
    connection: u64,
    when: Duration,
    /// Whether the copy's replica has run since the refusal.
    has_processed_refusal: bool,
}

impl World {
    /// Decides whether the node must or may be fenced, after it has read the handshake of the node at `other`.
    pub fn update_fencing_expectation(&mut self, node_index: usize, other: usize, contact: &PeerHandshake) {
        if !self.has_operator() {
            return;
        }
        // A restored copy counts as an empty node, which is no reason to stop.
        if self.holds_restored_copy(other) {
            return;
        }
        let has_dialled = contact.dialled_address.is_some();
        if has_dialled {
            self.record_dialled_cluster(node_index, other);
        }
        let (node, peer) = (&self.nodes[node_index], &self.nodes[other]);
        let (Some(process), Some(theirs)) = (&node.process, &peer.process) else { return };
        let (raft, their_raft) = (process.replica.raft(), theirs.replica.raft());
        let (configuration, listed) = (raft.configuration(), their_raft.configuration().member(node.id()));
        let (ours, their_id) = (node.volume.cluster, peer.volume.cluster);
        let is_same = ours.is_some() && ours == their_id;
        let is_other = ours.is_some() && their_id.is_some() && !is_same;
        let is_alone = configuration.has_vote(node.incarnation())
            && configuration.voters().chain(configuration.outgoing()).all(|voter| voter.id == node.id());
        let is_here =
            listed.and_then(|member| member.address.as_ref()?.socket()) == Some(node_address(node_index));

        let is_at_a_voters = has_dialled
            && configuration.incoming_voters().iter().any(|(id, voter)| {
                let logged = voter.address.as_ref().and_then(|address| address.socket());
                logged.or(process.peers_and_join.0.get(&id.0).copied()) == Some(node_address(other))
            });
        let has_another_disk = listed.is_some_and(|member| Some(member.disk) != node.disk_id)
            && their_raft.configuration().has_disk_ids();
        let end = |position: raftmap::storage::types::Position| (position.term, position.index);
        let has_grown = their_raft.newest_irrevocable_configuration().voters().count() > 1
            && end(their_raft.configuration_positions()[1]) > end(raft.configuration_positions()[0]);
        let parent = self.cluster_of(other).and_then(|id| self.ledger.clusters.get(&id)?.parent);
        let is_child =
            parent.or(peer.volume.parent).is_some_and(|parent| Some(parent) == self.cluster_of(node_index));
        let may_succeed_silent_server = is_at_a_voters && is_child;
        let is_other = is_other && !is_child;

        let reasons = [
            (
                is_other && process.fencing.has_bootstrapped_alone && is_alone && has_another_disk,
                "a member of the cluster that it replaces",
            ),
            (
                is_same && is_alone && is_here && has_grown && node.volume.is_copy,
                "a member of its grown cluster",
            ),
            (may_succeed_silent_server && raft.is_in_startup_check(), "its cluster's successor"),
        ];
        let must = reasons.into_iter().find(|(holds, _)| *holds).map(|(_, whom)| (whom, self.now));
        let state = raft.soft_state();
        let is_called_by_original = their_id.is_some() && node.volume.parent == their_id && !has_dialled;
        let may = !is_same && !is_child && process.fencing.has_bootstrapped_alone && is_alone
            || is_called_by_original && is_alone && contact.hello().has_leader
            || may_succeed_silent_server && state.leader.is_none();
        let original = self
            .connected_node(other, node.id())
            .filter(|first| *first != node_index && self.nodes[*first].disk_id == node.disk_id);
        let is_second = listed.is_some_and(|member| member.address.is_some())
            && !is_here
            && configuration.has_vote(peer.incarnation());
        let is_heard = self.node_reached_as(node_index, peer.id()).is_none()
            && (is_same || self.cluster_of(node_index) == self.cluster_of(other));
        let refused_by = original
            .and(self.connection_number(other, node.id()))
            .filter(|_| is_second && is_heard)
            .map(|connection| RefusedCopy {
                voter: other,
                connection,
                when: self.now,
                has_processed_refusal: false,
            });
        let whom = must.map(|(whom, _)| whom).or(refused_by.map(|_| "a voter that has its original"));
        if let Some(whom) =
            whom.filter(|_| process.fencing.must_be_fenced.is_none() && process.fencing.refused_by.is_none())
        {
            let verdict = process
                .replica
                .membership()
                .admission()
                .check_new_connection(contact)
                .map_err(|refusal| refusal.cause);
            let (now, node_index, other) = (self.now, node_address(node_index), node_address(other));
            self.admin_requests
                .log
                .push(format!("{now:.2?} {node_index} meets {other}, {whom}: {verdict:?}"));
        }

        let Some(run) = self.nodes[node_index].process.as_mut().map(|process| &mut process.fencing) else {
            return;
        };
        run.must_be_fenced = run.must_be_fenced.or(must);
        run.may_be_fenced |= may;
        run.met_successor_in = run.met_successor_in.or(may_succeed_silent_server.then_some(state.term));
        if refused_by.is_some() {
            run.refused_by = refused_by;
            self.trace.sometimes("a voter connected to the original refused its copy");
        }
    }

    /// Records whether the node at `other`, which this node has dialled, is of another cluster. That cluster's id may not be
    /// committed yet.
    fn record_dialled_cluster(&mut self, node_index: usize, other: usize) {
        let origin_of = |at: usize| {
            let raft = self.nodes[at].process.as_ref()?.replica.raft();
            raft.is_bootstrapped().then(|| raft.configuration().origin)
        };
        let is_other = match self.cluster_of(other) {
            Some(theirs) => Some(theirs) != self.cluster_of(node_index),
            None => origin_of(other).is_some_and(|origin| Some(origin) != origin_of(node_index)),
        };
        if let Some(process) = &mut self.nodes[node_index].process {
            process.fencing.has_dialled_another_cluster |= is_other;
        }
    }

    /// Checks and records a connection that the node at `node_index` is about to make with the one at `other`.
    pub fn check_new_peer_connection(&mut self, node_index: usize, other: usize) {
        if !self.has_operator() {
            return;
        }
        self.check_trial_is_not_joined(node_index, other);
        let (node, peer) = (&self.nodes[node_index], &self.nodes[other]);
        let first = self
            .connected_node(node_index, peer.id())
            .filter(|first| *first != other && self.nodes[*first].disk_id == peer.disk_id);
        assert!(
            first.is_none(),
            "a copy takes the connection of node {}, whose first process is still connected",
            peer.id()
        );
        let names_directories = peer
            .process
            .as_ref()
            .is_some_and(|process| process.replica.raft().newest_irrevocable_configuration().has_disk_ids());
        let names_directories = names_directories && !self.holds_restored_copy(other);
        let id = peer.id();
        let refusing = node
            .process
            .as_ref()
            .and_then(|process| process.fencing.refused_by)
            .map(|refused| self.nodes[refused.voter].id());
        let Some(run) = self.nodes[node_index].process.as_mut().map(|process| &mut process.fencing) else {
            return;
        };
        run.met.insert(id);
        run.has_met_existing_log |= names_directories;
        run.refused_by.take_if(|_| refusing == Some(id));
    }

    /// Checks after a replica step that a node that must be fenced has not outlasted [`FENCING_TIMEOUT`].
    pub(super) fn check_fenced_in_time(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let Some(process) = &mut node.process else { return };
        let has_failed = process.replica.membership().stop_reason().is_some();
        node.volume.knows_of_existing_log |= std::mem::take(&mut process.fencing.has_met_existing_log)
            && !node.volume.has_log
            && !has_failed
            && !node.allowance.allows_failure();
        process.fencing.refused_by.iter_mut().for_each(|refused| refused.has_processed_refusal = true);
        if let Some((whom, when)) = process.fencing.must_be_fenced.filter(|_| !has_failed) {
            assert!(
                self.now < when + FENCING_TIMEOUT,
                "node {} has met {whom}, and is not fenced",
                node.id()
            );
        }
    }

    pub(super) fn check_not_fenced(&self, node_index: usize) {
        let node = &self.nodes[node_index];
        if let Some((whom, _)) = node.process.as_ref().and_then(|process| process.fencing.must_be_fenced) {
            panic!("node {} has met {whom}, and acknowledges a write", node.id());
        }
    }

    /// Checks that a copy that a voter refuses takes no part, for as long as that voter is connected to the original.
    pub(super) fn check_refused_copy_is_passive(&self, node_index: usize, body: &MessageBody) {
        let node = &self.nodes[node_index];
        let Some(RefusedCopy { voter, connection, when, has_processed_refusal: true }) =
            node.process.as_ref().and_then(|process| process.fencing.refused_by)
        else {
            return;
        };
        // Messages that waited for the disk may still be sent.
        let stands = self.connection_number(voter, node.id()) == Some(connection)
            && self.now < when + REFUSED_COPY_BACKOFF;
        let is_new = matches!(body, MessageBody::HeartbeatReply { .. }) && self.now > when + FENCING_TIMEOUT;
        assert!(
            !(stands && is_new),
            "a copy of node {} takes part, while a voter refuses it for its original",
            node.id()
        );
    }

    /// Checks that a node had a reason to stop by itself. Then restarts it as a supervisor would, unless it was removed.
    pub fn check_stop_is_justified(&mut self, node_index: usize, why: &str) {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };
        let (id, state) = (node.id(), process.replica.raft().soft_state());
        let (has_leader, gives_way) = (state.leader.is_some(), why.contains("moves its copy to"));
        let is_justified = if why.contains("This node is fenced") {
            let lacks_commit = why.contains("is committed, and node");
            let is_excused = self.cluster_may_diverge(self.cluster_of(node_index))
                || node.volume.cluster.is_none()
                || self.has_stale_leader(node_index);
            self.trace.sometimes(if lacks_commit {
                "a node was fenced because a leader lacked a committed entry"
            } else {
                "a node was fenced by a handshake"
            });
            let is_rolled_back =
                why.contains("is the only voter") && (node.volume.is_copy || self.is_stale(node_index));
            process.fencing.may_be_fenced
                || is_rolled_back
                || process.fencing.met_successor_in.is_some_and(|term| !has_leader || term < state.term)
                || lacks_commit && is_excused
        } else if why.contains("a stale copy, or has lost synced data") {
            self.trace.sometimes("a node was told that its data directory is stale");
            node.disk_id.is_some_and(|disk| self.ledger.copied_disks.contains(&disk))
        } else if gives_way {
            node.volume.was_asked_to_set_aside
        } else if why.contains("belongs to another cluster") {
            !has_leader && process.fencing.has_dialled_another_cluster || node.volume.cluster.is_none()
        } else {
            process.is_dismissed
                || node.allowance.allows_stop_reason(why)
                || self.table_damage_explains_stop(node_index, why)
        };
        assert!(is_justified, "a node stops without a reason: node {id}: {why}");
        self.admin_requests.log.push(format!(
            "{:.2?} {} stops: {why:.90}",
            self.now,
            node_address(node_index)
        ));
        let is_dismissed = process.is_dismissed;
        self.disconnect_all_peers(node_index);
        self.crash(node_index, Crash::Kill);
        if self.table_damage_explains_stop(node_index, why) {
            self.undo_table_damage(node_index);
        }
        match is_dismissed {
            true => self.mark_unstartable(node_index),
            false => self.schedule_start_within(node_index, Duration::from_secs(1)),
        }
    }

    /// Whether the leader of this node's cluster runs on a stale directory, which the ledger may not have recorded yet.
    fn has_stale_leader(&self, node_index: usize) -> bool {
        (0..self.nodes.len()).any(|other| {
            self.is_leader(other)
                && self.is_stale(other)
                && self.cluster_of(other) == self.cluster_of(node_index)
        })
    }

    /// Handles a node's refusal to start. Returns whether the operator's mistakes explain the refusal.
    pub fn handle_refused_start(&mut self, node_index: usize, why: &str) -> bool {
        if why.contains("is fenced") {
            self.trace.sometimes("a fenced node refused to start");
            self.mark_unstartable(node_index);
        } else if why.contains("different settings")
            && self.ledger.has_reset_limits
            && self.nodes[node_index].config.limits != Limits::default()
        {
            // The operator removes the limits from the configuration, so that the node takes those of its map.
            self.nodes[node_index].config.limits = Limits::default();
            self.schedule_start_within(node_index, Duration::from_secs(2));
        } else if why.contains("offset")
            && (self.nodes[node_index].volume.is_damaged || why.contains("FORGOT"))
        {
            self.quarantine_damaged_volume(node_index);
        } else if self.nodes[node_index].volume.is_damaged {
            self.mark_unstartable(node_index);
        } else {
            return false;
        }
        true
    }

    /// Keeps the node from starting. Half of the time, the operator follows the error's advice and lets it join with a new
    /// volume.
    fn mark_unstartable(&mut self, node_index: usize) {
        self.nodes[node_index].refuses_to_start = true;
        if self.fault_schedule.is_running()
            && self.rngs.follow_up.below(2) == 0
            && node_index < self.setup.nodes
        {
            self.unmount_and_keep_volume(node_index);
            self.set_peer_flags(node_index, super::mistakes::PeerFlagChoice::Join);
            self.schedule_start_within(node_index, Duration::from_secs(2));
        }
    }

    /// Quarantines the files as a real start does: only once a leader confirms that this directory is the member's.
    fn quarantine_damaged_volume(&mut self, node_index: usize) {
        self.heal_disk(node_index);
        let node = &self.nodes[node_index];
        let (disk, own) = (node.disk.fork_after_process_kill(), disk_of(&node.disk, node.dir()));
        let here = node_address(node_index).into();
        let found =
            MemberRecord { disk: own, address: Some(&here), cluster_id: node.volume.cluster, heard_ms: None };
        let confirms = |leader: &usize| {
            let Some(process) = &self.nodes[*leader].process else { return false };
            let (configuration, cluster_id) =
                (process.replica.raft().configuration(), process.replica.membership().cluster_id());
            let address = configuration.member(node.id()).and_then(|member| member.address.as_ref());
            let disk = configuration.disk_of(node.id());
            let is_running =
                (0..self.nodes.len()).any(|at| self.nodes[at].disk_id == disk && self.is_responsive(at));
            let listed = MemberRecord { disk, address, cluster_id, heard_ms: is_running.then_some(0) };
            let agrees = configuration.has_disk_ids()
                && check_may_quarantine(found, listed, node.volume.quarantined).is_ok();
            self.is_leader(*leader)
                && self.is_responsive(*leader)
                && agrees
                && !self.nodes[*leader].volume.is_trial
        };
        let Some(leader) = (0..self.nodes.len()).find(confirms) else {
            return self.schedule_start_within(node_index, Duration::from_secs(1));
        };
        quarantine_log(&disk, node.dir()).expect("the disk is well");
        let volume = Volume {
            knows_of_existing_log: true,
            quarantined: node.volume.cluster,
            mounted_at: self.now,
            ..Volume::default()
        };
        let node = &mut self.nodes[node_index];
        (node.disk, node.disk_id, node.volume, node.shadow) = (disk, None, volume, ShadowLog::default());
        (node.directory_faults.first_valid_process, node.repaired_by) =
            (node.process_number + 1, vec![node_address(leader)]);
        self.trace.sometimes("a damaged directory was quarantined for a rebuild");
        self.schedule_after(Duration::from_millis(10), Event::Start(node_index));
    }

    pub(super) fn schedule_start_within(&mut self, node_index: usize, longest: Duration) {
        let time = self
            .rngs
            .follow_up
            .duration_between(Duration::from_millis(10), longest.max(Duration::from_millis(10)));
        self.schedule_after(time, Event::Start(node_index));
    }
}
