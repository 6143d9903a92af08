//! Which node must stop, and which must not. The world decides from its own record of each data directory, and not from the
//! nodes' handshakes.

use std::time::Duration;

use raftmap::node::membership::{Contact, Whereabouts, check_repair};
use raftmap::raft::Body;
use raftmap::raft::membership::configuration::LOST_DISK;
use raftmap::storage::types::{Index, Term};
use raftmap::storage::{disk_of, set_aside};

use super::Volume;
use super::restores::Met;
use crate::life::Crash;
use crate::setup::address;
use crate::shadow::{Mark, Shadow};
use crate::world::{Event, World};

/// A node that must be fenced has stopped by then, unless it is paused.
const FENCED_WITHIN: Duration = Duration::from_secs(1);
/// For so long a process stands back after a voter has refused it, at least.
const STANDS_BACK: Duration = Duration::from_secs(10);

/// The world's expectations of one process.
#[derive(Debug, Default)]
pub struct Run {
    /// The entry that `COMMIT` named at its start.
    pub(super) marked: Option<(Index, Mark)>,
    pub(super) has_bootstrapped_alone: bool,
    /// It has met a peer that proves that it must be fenced, at this time.
    must_be_fenced: Option<(&'static str, Duration)>,
    /// It has met a peer for which it may be fenced.
    may_be_fenced: bool,
    /// The term in which it first met its cluster's successor.
    met_successor_in: Option<Term>,
    /// It was connected to a member whose configuration names directories, and has not had its turn since.
    hears_of_log: bool,
    refused_by: Option<RefusedCopy>,
    pub(super) met: Met,
}

/// A voter has refused a copy, because it is connected to the original.
#[derive(Clone, Copy, Debug)]
struct RefusedCopy {
    /// The voter's index.
    voter: usize,
    /// The number of its connection to the original.
    connection: u64,
    when: Duration,
    /// The copy has had a turn since.
    knows: bool,
}

impl World {
    /// The node at `at` has read the handshake of the node at `other`.
    pub fn saw_handshake(&mut self, at: usize, other: usize, contact: &Contact) {
        if !self.has_operator() {
            return;
        }
        let has_dialled = contact.dialled.is_some();
        self.note_met(at, other, has_dialled);
        let (node, peer) = (&self.nodes[at], &self.nodes[other]);
        let (Some(life), Some(theirs)) = (&node.life, &peer.life) else { return };
        let (raft, their_raft) = (life.replica.raft(), theirs.replica.raft());
        let (configuration, listed) = (raft.configuration(), their_raft.configuration().member(node.id()));
        let (ours, their_id) = (node.volume.cluster, peer.volume.cluster);
        let is_same = ours.is_some() && ours == their_id;
        let is_other = ours.is_some() && their_id.is_some() && !is_same;
        let is_alone = configuration.has_vote(node.incarnation())
            && configuration.voters().chain(configuration.outgoing()).all(|voter| voter.id == node.id());
        let is_here = listed.and_then(|member| member.address.as_ref()?.socket()) == Some(address(at));

        let is_at_a_voters = has_dialled
            && configuration.incoming_voters().iter().any(|(id, voter)| {
                let logged = voter.address.as_ref().and_then(|address| address.socket());
                logged.or(life.line.0.get(&id.0).copied()) == Some(address(other))
            });
        let lacks_founder = is_at_a_voters
            && configuration.disk_of(peer.id()).is_some_and(|disk| {
                disk == LOST_DISK || configuration.cluster_version.has_static_membership()
            });
        let never_met = node.disk_id.is_some_and(|disk| !self.ledger.has_met.contains(&(disk, peer.id())));
        let their_writes = their_id.and_then(|id| self.ledger.clusters[&id].acknowledged.first());
        let has_writes = their_writes.is_some_and(|first| *first <= theirs.replica.map().applied_index());
        let expects = listed.is_some() || theirs.line.0.contains_key(&node.config.id);
        let has_another_disk = listed.is_some_and(|member| Some(member.disk) != node.disk_id)
            && their_raft.configuration().cluster_version.has_dynamic_membership();
        let end = |position: raftmap::storage::types::Position| (position.term, position.index);
        let has_grown = their_raft.settled_configuration().voters().count() > 1
            && end(their_raft.configuration_positions()[1]) > end(raft.configuration_positions()[0]);
        let parent = self.cluster_of(other).and_then(|id| self.ledger.clusters.get(&id)?.parent);
        let is_child =
            parent.or(peer.volume.parent).is_some_and(|parent| Some(parent) == self.cluster_of(at));
        let is_successor = is_at_a_voters && is_child;
        let is_other = is_other && !is_child;

        let reasons = [
            (
                is_other && lacks_founder && never_met && has_writes && expects,
                "a founder that its cluster never had",
            ),
            (
                is_other && life.run.has_bootstrapped_alone && is_alone && has_another_disk,
                "a member of the cluster that it replaces",
            ),
            (
                is_same && is_alone && is_here && has_grown && node.volume.is_copy,
                "a member of its grown cluster",
            ),
            (is_successor && raft.is_in_startup_check(), "its cluster's successor"),
        ];
        let must = reasons.into_iter().find(|(holds, _)| *holds).map(|(_, whom)| (whom, self.now));
        let state = raft.soft_state();
        let may = !is_same && !is_child && (lacks_founder || life.run.has_bootstrapped_alone && is_alone)
            || is_successor && state.leader.is_none();
        let original = self
            .connected_to(other, node.id())
            .filter(|first| *first != at && self.nodes[*first].disk_id == node.disk_id);
        let is_second = listed.is_some_and(|member| member.address.is_some())
            && !is_here
            && configuration.has_vote(peer.incarnation());
        let is_heard = self.behind(at, peer.id()).is_none()
            && (is_same || self.cluster_of(at) == self.cluster_of(other));
        let refused_by = original
            .and(self.connection_number(other, node.id()))
            .filter(|_| is_second && is_heard)
            .map(|connection| RefusedCopy { voter: other, connection, when: self.now, knows: false });
        let whom = must.map(|(whom, _)| whom).or(refused_by.map(|_| "a voter that has its original"));
        if let Some(whom) =
            whom.filter(|_| life.run.must_be_fenced.is_none() && life.run.refused_by.is_none())
        {
            let verdict =
                life.replica.membership().admission().judge(contact).map_err(|refusal| refusal.cause);
            let (now, at, other) = (self.now, address(at), address(other));
            self.admin_requests.story.push(format!("{now:.2?} {at} meets {other}, {whom}: {verdict:?}"));
        }

        let Some(run) = self.nodes[at].life.as_mut().map(|life| &mut life.run) else { return };
        run.must_be_fenced = run.must_be_fenced.or(must);
        run.may_be_fenced |= may;
        run.met_successor_in = run.met_successor_in.or(is_successor.then_some(state.term));
        if refused_by.is_some() {
            run.refused_by = refused_by;
            self.trace.sometimes("a copy was refused beside its original");
        }
    }

    /// The node at `at` is about to be connected to the one at `other`.
    pub fn before_connection(&mut self, at: usize, other: usize) {
        if !self.has_operator() {
            return;
        }
        self.check_trial(at, other);
        let (node, peer) = (&self.nodes[at], &self.nodes[other]);
        let first = self
            .connected_to(at, peer.id())
            .filter(|first| *first != other && self.nodes[*first].disk_id == peer.disk_id);
        assert!(
            first.is_none(),
            "a copy takes the connection of node {}, whose first process is still connected",
            peer.id()
        );
        let names_directories = peer.life.as_ref().is_some_and(|life| {
            life.replica.raft().settled_configuration().cluster_version.has_dynamic_membership()
        });
        if let Some(disk) = node.disk_id.filter(|_| peer.volume.has_begun) {
            self.ledger.has_met.insert((disk, peer.id()));
        }
        let id = peer.id();
        let refusing = node
            .life
            .as_ref()
            .and_then(|life| life.run.refused_by)
            .map(|refused| self.nodes[refused.voter].id());
        let Some(run) = self.nodes[at].life.as_mut().map(|life| &mut life.run) else { return };
        run.hears_of_log |= names_directories;
        run.refused_by.take_if(|_| refusing == Some(id));
    }

    /// A replica has taken its turn.
    pub(super) fn note_run(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let Some(life) = &mut node.life else { return };
        let has_failed = life.replica.membership().fault().is_some();
        node.volume.has_heard |= std::mem::take(&mut life.run.hears_of_log)
            && !node.volume.has_begun
            && !has_failed
            && !node.excuse.is_given();
        life.run.refused_by.iter_mut().for_each(|refused| refused.knows = true);
        if let Some((whom, when)) = life.run.must_be_fenced.filter(|_| !has_failed) {
            assert!(self.now < when + FENCED_WITHIN, "node {} has met {whom}, and is not fenced", node.id());
        }
    }

    pub(super) fn check_not_fenced(&self, at: usize) {
        let node = &self.nodes[at];
        if let Some((whom, _)) = node.life.as_ref().and_then(|life| life.run.must_be_fenced) {
            panic!("node {} has met {whom}, and acknowledges a write", node.id());
        }
    }

    /// A copy that a voter refuses takes no part, for as long as that voter is connected to the original.
    pub(super) fn check_second_process(&self, at: usize, body: &Body) {
        let node = &self.nodes[at];
        let Some(RefusedCopy { voter, connection, when, knows: true }) =
            node.life.as_ref().and_then(|life| life.run.refused_by)
        else {
            return;
        };
        // Messages that waited for the disk may still be sent.
        let stands =
            self.connection_number(voter, node.id()) == Some(connection) && self.now < when + STANDS_BACK;
        let is_new = matches!(body, Body::HeartbeatReply { .. }) && self.now > when + FENCED_WITHIN;
        assert!(
            !(stands && is_new),
            "a copy of node {} takes part, while a voter refuses it for its original",
            node.id()
        );
    }

    /// A node stops by itself. A supervisor starts it again, unless it is out.
    pub fn operator_sees_stop(&mut self, at: usize, why: &str) {
        let node = &self.nodes[at];
        let Some(life) = &node.life else { return };
        let (id, state) = (node.id(), life.replica.raft().soft_state());
        let (has_leader, gives_way) = (state.leader.is_some(), why.contains("sets its copy aside"));
        let is_justified = if why.contains("This node is fenced") {
            let lacks_commit = why.contains("is committed, and node");
            let is_excused = self.is_excused(self.cluster_of(at))
                || node.volume.cluster.is_none()
                || self.has_stale_leader(at);
            self.trace.sometimes(if lacks_commit {
                "a node was fenced for its commit mark"
            } else {
                "a node was fenced by a handshake"
            });
            let is_rolled_back =
                why.contains("is the only voter") && (node.volume.is_copy || self.is_stale(at));
            life.run.may_be_fenced
                || is_rolled_back
                || why.contains("was restored too") && self.has_met_sibling(at)
                || life.run.met_successor_in.is_some_and(|term| !has_leader || term < state.term)
                || lacks_commit && is_excused
        } else if why.contains("a stale copy, or has lost synced data") {
            self.trace.sometimes("a node was told that its disk has forgotten something");
            node.disk_id.is_some_and(|disk| self.ledger.forked.contains(&disk))
        } else if gives_way {
            self.has_met_sibling(at)
        } else if why.contains("belongs to another cluster") {
            !has_leader && life.run.met.has_dialled_another_cluster() || node.volume.cluster.is_none()
        } else if why.contains("bootstrapped another cluster") {
            !has_leader || node.volume.cluster.is_none()
        } else {
            life.is_dismissed || node.excuse.covers(why)
        };
        assert!(is_justified, "a node stops without a reason: node {id}: {why}");
        self.admin_requests.story.push(format!("{:.2?} {} stops: {why:.90}", self.now, address(at)));
        let is_dismissed = life.is_dismissed;
        self.nodes[at].volume.has_given_way |= gives_way;
        self.hang_up_on_all(at);
        self.crash(at, Crash::Kill);
        match is_dismissed {
            true => self.does_not_start(at),
            false => self.start_in(at, Duration::from_secs(1)),
        }
    }

    /// Whether a stale directory leads this node's cluster, and has not been counted yet.
    fn has_stale_leader(&self, at: usize) -> bool {
        (0..self.nodes.len()).any(|other| {
            self.leads(other) && self.is_stale(other) && self.cluster_of(other) == self.cluster_of(at)
        })
    }

    /// A node does not open. Returns whether the operator's world knows why.
    pub fn operator_sees_refusal(&mut self, at: usize, why: &str) -> bool {
        if why.contains("is fenced") {
            self.trace.sometimes("a fenced node refused to start");
            self.does_not_start(at);
        } else if why.contains("bootstrapped with different settings") {
            self.does_not_start(at);
        } else if why.contains("offset") && (self.nodes[at].volume.is_damaged || why.contains("FORGOT")) {
            self.repair(at);
        } else if self.nodes[at].volume.is_damaged {
            self.does_not_start(at);
        } else {
            return false;
        }
        true
    }

    /// Half of the operators follow the message: the volume goes onto the shelf, and the node joins with a new one.
    fn does_not_start(&mut self, at: usize) {
        self.nodes[at].refuses_to_start = true;
        if self.calm.is_none() && self.aftermath.below(2) == 0 && at < self.setup.nodes {
            self.shelve(at);
            self.set_line(at, super::slips::Line::Join);
            self.start_in(at, Duration::from_secs(2));
        }
    }

    /// As the product's start does it: the files are quarantined once a leader confirms this very directory.
    fn repair(&mut self, at: usize) {
        self.heal_disk(at);
        let node = &self.nodes[at];
        let (disk, own) = (node.disk.kill(), disk_of(&node.disk, node.dir()));
        let here = address(at).into();
        let found = Whereabouts { disk: own, address: Some(&here), cluster_id: node.volume.quarantined };
        let confirms = |leader: &usize| {
            let Some(life) = &self.nodes[*leader].life else { return false };
            let (configuration, cluster_id) =
                (life.replica.raft().configuration(), life.replica.membership().cluster_id());
            let address = configuration.member(node.id()).and_then(|member| member.address.as_ref());
            let listed = Whereabouts { disk: configuration.disk_of(node.id()), address, cluster_id };
            let agrees =
                configuration.cluster_version.has_dynamic_membership() && check_repair(found, listed).is_ok();
            self.leads(*leader) && self.answers(*leader) && agrees && !self.nodes[*leader].volume.is_trial
        };
        let Some(leader) = (0..self.nodes.len()).find(confirms) else {
            return self.start_in(at, Duration::from_secs(1));
        };
        set_aside(&disk, node.dir()).expect("the disk is well");
        let volume = Volume {
            has_heard: true,
            quarantined: node.volume.cluster,
            mounted: self.now,
            ..Volume::default()
        };
        let node = &mut self.nodes[at];
        (node.disk, node.disk_id, node.volume, node.shadow) = (disk, None, volume, Shadow::default());
        (node.mishaps.since_life, node.repaired_by) = (node.lives + 1, vec![address(leader)]);
        self.trace.sometimes("a damaged directory was set aside, to be filled anew");
        self.after(Duration::from_millis(10), Event::Start(at));
    }

    pub(super) fn start_in(&mut self, at: usize, longest: Duration) {
        let time = self.aftermath.time(Duration::from_millis(10), longest.max(Duration::from_millis(10)));
        self.after(time, Event::Start(at));
    }
}
