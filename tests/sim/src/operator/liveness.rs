//! Liveness in worlds with an operator. The mistakes are not undone: stray nodes and copies keep running. Each cluster with a
//! connected quorum of healthy members must serve. Then all machines are wiped, and `init` must found a cluster.

use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::wire::client::RequestBody;

use super::{OperatorCommand, OperatorStep};
use crate::members::AdminRequester;
use crate::setup::node_address;
use crate::world::{Event, World};

/// How often the clusters are checked.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Operations in flight when the mistakes end have taken effect within this time.
const SETTLE_DELAY: Duration = Duration::from_secs(3);
/// A cluster that must serve does so within this time. A copy that a voter refuses stays passive for 20 s.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(60);
/// The minimum of responses that the clients must get from the final cluster.
const FINAL_RESPONSES_MIN: u64 = 50;

/// The state of the liveness check.
#[derive(Debug, Default)]
pub(super) struct LivenessPhase {
    /// The machines that the operator considers the members.
    pub(super) member_machines: Vec<usize>,
    /// Whether no volume or flag has changed since all machines were empty, so that they must form a cluster.
    pub(super) is_untouched: bool,
    /// When the disk replacement script ends.
    pub(super) script_until: Duration,
    /// When the current phase began.
    since: Duration,
    /// The number of answered calls when all machines were wiped for the final cluster.
    responses_at_wipe: Option<u64>,
}

impl World {
    /// Heals and restarts all nodes, and schedules the liveness check.
    pub fn end_operator_mistakes(&mut self) {
        self.ledger.liveness.since = self.now;
        // Which damage a cluster can repair is checked in worlds with one log.
        (0..self.nodes.len()).for_each(|at| self.undo_table_damage(at));
        (0..self.nodes.len()).for_each(|at| self.heal_and_restart_node(at));
        if let Some(machines) = self.machines_of_sound_joint_restore() {
            self.run_init(machines, None);
        }
        self.schedule_after(SETTLE_DELAY, Event::Operator(OperatorStep::CheckLiveness));
    }

    /// Whether a rollback may have given the cluster a second history, so that its clients may refuse it.
    pub fn may_have_two_histories(&self, id: ClusterUuid) -> bool {
        self.ledger.clusters.get(&id).is_some_and(|cluster| cluster.may_diverge)
    }

    pub(super) fn note_served(&mut self, node_index: usize) {
        let now = self.now;
        self.nodes[node_index]
            .volume
            .cluster
            .into_iter()
            .for_each(|id| self.cluster_record(id).last_served_at = Some(now));
    }

    pub(super) fn check_clusters_serve(&mut self) {
        let since = self.ledger.liveness.since;
        let serves = |id: &ClusterUuid| self.ledger.clusters[id].last_served_at.is_some_and(|at| at > since);
        let follows = |at: &usize| {
            self.nodes[*at]
                .process
                .as_ref()
                .is_some_and(|process| process.replica.soft_state().leader.is_some())
        };
        let is_silent = |id: &&ClusterUuid| {
            self.healthy_quorum(**id).is_some_and(|members| !serves(id) || !members.iter().all(follows))
        };
        let silent = self.ledger.clusters.keys().find(is_silent);
        let is_deployed = self
            .member_machines()
            .iter()
            .all(|at| self.nodes[*at].volume.cluster.as_ref().is_some_and(serves));
        let waits_for = match (silent, self.ledger.liveness.responses_at_wipe) {
            (Some(id), _) => Some(format!(
                "a connected quorum of sound members does not serve, or one of them has no leader: cluster {id}"
            )),
            _ if self.ledger.liveness.is_untouched && !is_deployed => {
                Some("empty machines do not become a cluster".into())
            }
            _ if self.machines_of_sound_joint_restore().is_some() && !is_deployed => {
                Some("restored machines do not become a cluster".into())
            }
            (None, Some(before)) if self.answered_calls < before + FINAL_RESPONSES_MIN => {
                Some("clients are not served by a new cluster".into())
            }
            (None, Some(_)) => return self.ending.is_finished = true,
            (None, None) => {
                let cluster = self.member_machines().iter().find_map(|at| self.nodes[*at].volume.cluster);
                self.find_unserved_client(cluster.is_some_and(|id| self.healthy_quorum(id).is_some()))
            }
        };
        match waits_for {
            Some(what) => assert!(self.now < since + LIVENESS_TIMEOUT, "{what}"),
            None => self.wipe_and_deploy_final_cluster(),
        }
        for at in (0..self.nodes.len()).filter(|at| self.is_leader(*at)).collect::<Vec<_>>() {
            self.submit_admin_request(
                AdminRequester::Operator(OperatorCommand::Probe(at)),
                at,
                RequestBody::Open,
            );
        }
        self.schedule_after(LIVENESS_CHECK_INTERVAL, Event::Operator(OperatorStep::CheckLiveness));
    }

    /// Wipes all machines, and deploys a new cluster at the addresses that the clients know.
    fn wipe_and_deploy_final_cluster(&mut self) {
        if self.ledger.clusters.values().any(|cluster| cluster.last_served_at.is_some()) {
            self.trace.sometimes("a cluster served after the operator's mistakes");
        }
        let ending = &mut self.ledger.liveness;
        (ending.since, ending.responses_at_wipe, ending.member_machines) =
            (self.now, Some(self.answered_calls), (0..self.setup.nodes).collect());
        self.wipe_all();
        // A client refuses a cluster that is not a restore of the one that it has used.
        (0..self.clients.len()).for_each(|client| self.restart_client_at(client));
    }

    /// The healthy voters of a cluster, if they can find each other and are a quorum, both in the committed configuration and in
    /// each one's newest configuration.
    fn healthy_quorum(&self, id: ClusterUuid) -> Option<Vec<usize>> {
        let cluster = &self.ledger.clusters[&id];
        let is_only_copy =
            |at: usize| self.nodes.iter().filter(|node| node.disk_id == self.nodes[at].disk_id).count() == 1;
        let is_sound = |at: &usize| {
            let node = &self.nodes[*at];
            let may_start = !node.is_retired && !node.refuses_to_start && !node.volume.is_damaged;
            node.volume.cluster == Some(id) && may_start && is_only_copy(*at) && !self.is_stale(*at)
        };
        let sound: Vec<usize> = (0..self.nodes.len()).filter(is_sound).collect();
        let are_connected = sound.iter().all(|one| {
            sound.iter().all(|other| {
                one == other || self.knows_address_of(*one, *other) || self.knows_address_of(*other, *one)
            })
        });
        let is_quorum = |configuration: &Configuration| {
            configuration.is_quorum(|incarnation: Incarnation| {
                sound.iter().any(|at| self.nodes[*at].is_incarnation(incarnation))
            })
        };
        let mut newest = sound.iter().map(|at| self.nodes[*at].configuration.as_deref());
        let awaits_init = |at: &usize| {
            self.nodes[*at].volume.was_asked_to_init
                && self.nodes[*at]
                    .configuration
                    .as_ref()
                    .is_none_or(|configuration| configuration.voters().count() == 1)
        };
        let (_, committed) = cluster.configuration.as_ref()?;
        // A copy of a directory waits for all voters.
        let is_sound_voter = |voter| sound.iter().any(|at| self.nodes[*at].is_incarnation(voter));
        let has_all_voters = |of: &Configuration| {
            let mut members =
                of.members.iter().map(|(id, member)| Incarnation { id: *id, disk: member.disk });
            of.voters().chain(of.outgoing()).all(is_sound_voter)
                && (of.voters().count() > 1 || members.all(is_sound_voter))
        };
        let can_be_cleared =
            sound.iter().all(|at| self.nodes[*at].configuration.as_deref().is_some_and(has_all_voters));
        let must_serve = !cluster.may_diverge
            && (can_be_cleared || !sound.iter().any(|at| self.is_suspect(*at)))
            && are_connected
            && !sound.iter().any(|at| awaits_init(at) || self.holds_restored_copy(*at))
            && is_quorum(committed)
            && newest.all(|configuration| configuration.is_some_and(is_quorum));
        must_serve.then(|| {
            // Members that have a leader dial no `--join` address, so only these voters are sure to find that leader.
            let is_reachable = |at: usize| {
                let links =
                    |other: usize| self.knows_address_of(at, other) || self.has_member_address(other, at);
                sound.len() == 1 || sound.iter().any(|other| *other != at && links(*other))
            };
            let is_voter = |at: usize| committed.has_vote(self.nodes[at].incarnation());
            sound.iter().copied().filter(|at| is_voter(*at) && is_reachable(*at)).collect()
        })
    }

    /// Whether the log or the flags of node `one` have the address of node `other`.
    fn knows_address_of(&self, one: usize, other: usize) -> bool {
        let flags = self.nodes[one].process.as_ref().map(|process| &process.peers_and_join);
        self.has_member_address(one, other)
            || flags.is_some_and(|(_, join)| join.contains(&node_address(other)))
    }

    /// Whether the log or the `--peers` of node `one` have the address of node `other` under its id.
    fn has_member_address(&self, one: usize, other: usize) -> bool {
        let (node, id, there) = (&self.nodes[one], self.nodes[other].id(), node_address(other));
        let member = node.configuration.as_ref().and_then(|configuration| configuration.member(id));
        let is_logged = member.and_then(|member| member.address.as_ref()?.socket()) == Some(there);
        let reported = node.process.as_ref().map(|process| &process.peers_and_join);
        is_logged || reported.is_some_and(|(peers, _)| member.is_some() && peers.get(&id.0) == Some(&there))
    }
}
