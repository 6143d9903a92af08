//! Reports how far this node is on its way into a cluster, and what it waits for. Nothing here changes any state.
//!
//! The replica asks [`Membership::why_not_serving`] before it answers a client. The other reports are for operators and
//! their commands. Two waits appear in several of them:
//!
//! - The command `init` begins a cluster with one voter, and then adds the other initial members. The cluster serves
//!   once they all vote.
//! - A node that holds a [restored copy](crate::replica::membership::restored) waits for `init`.

use raftmap_storage::types::NodeId;

use super::{HandshakeRefusalCause, Membership};
use crate::raft::Raft;
use crate::raft::membership::request::JoinerWantedRole;
use crate::wire::cluster::{BootstrapState, ClusterInfo};
use crate::wire::roster::RosterReport;

/// Why a leader serves no client yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServing {
    /// The cluster id is about to be committed.
    NoClusterId,
    /// `init` has bootstrapped the cluster, and this node is its only voter so far.
    Initializing,
    /// This node holds a restored copy, and waits for `init`.
    Restored,
}

impl Membership {
    /// Returns why this node, if it leads, answers no write and no confirmed read yet. Returns `None` if it may serve.
    pub fn why_not_serving(&self, raft: &Raft) -> Option<NotServing> {
        if self.awaits_initial_promotions(raft) {
            return Some(NotServing::Initializing);
        }
        if self.holds_restored_copy() {
            return Some(NotServing::Restored);
        }
        let awaits_id = self.cluster_id().is_none() && raft.configuration().cluster_id().is_some();
        awaits_id.then_some(NotServing::NoClusterId)
    }

    /// Describes the operator's step without which no leader will serve this node's clients: `init`, for a new or a
    /// restored node. Returns `None` for any other node.
    pub fn describe_wait_for_operator(&self, raft: &Raft) -> Option<String> {
        // A joiner that a leader keeps waiting has no log either, but has found its cluster.
        if self.bootstrap_state(raft) == BootstrapState::AwaitsInit && !self.is_joining() {
            return Some(format!(
                "node {} has no log, and has found no cluster: if the cluster is new, run `admin::init` once; otherwise start \
                 its members, with their own data directories",
                self.node_id()
            ));
        }
        self.describe_restored_copy()
    }

    /// Describes what keeps this node out of its cluster, for its status. Returns `None` if nothing does.
    pub fn reason_not_in_cluster(&self, raft: &Raft) -> Option<String> {
        self.describe_second_process()
            .or_else(|| self.describe_suspect_wait(raft))
            .or_else(|| self.describe_restored_copy())
            .or_else(|| self.describe_init_wait(raft))
            .or_else(|| self.describe_missing_static_voters(raft))
            .or_else(|| self.join.waits_for.clone())
    }

    /// Describes the voters whose disk ids this leader lacks, so that it takes no writes. Returns `None` if there is none.
    pub fn describe_missing_static_voters(&self, raft: &Raft) -> Option<String> {
        let missing = raft.missing_static_voters();
        let first = missing.first()?;
        let names = Vec::from_iter(missing.iter().map(|id| format!("node {id}"))).join(", ");
        Some(format!(
            "the data has cluster version 1, and takes no writes until all its voters have answered, but there is no answer \
             from {names}: start each with this release; if none of them will return, use `Clerk::remove_member` for {first}"
        ))
    }

    /// Returns the logged error about a voter that is connected to another process of this data directory, if any.
    fn describe_second_process(&self) -> Option<String> {
        let mut peers = self.admission.peers.iter();
        let (_, voter) = peers.find(|(_, peer)| peer.is_refused_for(HandshakeRefusalCause::SecondProcess))?;
        Some(voter.errors.latest()?.message.clone())
    }

    /// Describes what a cluster that `init` has bootstrapped waits for before all initial members vote.
    fn describe_init_wait(&self, raft: &Raft) -> Option<String> {
        if !self.awaits_initial_promotions(raft) {
            return None;
        }
        Some(format!("init waits for {}", raft.describe_membership_change_wait()?))
    }

    /// Describes why the next member must not be stopped yet, although this node is in its cluster. Returns `None` if
    /// nothing speaks against that.
    pub fn reason_not_dependable(&self, raft: &Raft) -> Option<String> {
        let configuration = raft.configuration();
        let own = self.admission.incarnation();
        let is_up = |id| id == own.id || self.is_connected_peer(id);

        let is_meant_to_vote = self.join.configured_role != JoinerWantedRole::Copy;
        if is_meant_to_vote && raft.is_in_configuration() && !configuration.has_vote(own) {
            // A leader promotes no fourth voter while one of three is down.
            let gone = self.roster.silent_unlisted_voter(configuration, is_up);
            let obstacle = gone.map(|gone| format!(": {gone}")).unwrap_or_default();
            return Some(format!("node {} does not vote yet{obstacle}", own.id));
        }

        let gone = self.roster.voter_that_costs_tolerance(configuration, is_up)?;
        Some(format!("no further voter may fail: {gone}"))
    }

    /// Returns whether this node has found a leader to ask for admission, and does not vote yet.
    pub fn is_joining(&self) -> bool {
        self.join.is_joining
    }

    /// Describes a node that has a log from an earlier run, and reaches too few voters to elect a leader.
    pub fn describe_start_without_quorum(&self, raft: &Raft) -> String {
        let own = self.node_id();
        let voters = raft.configuration().voters().map(|voter| voter.id);
        let unreached = voters.filter(|id| *id != own && !self.is_connected_peer(*id));
        let unreached: Vec<String> = unreached.map(|id| format!("node {id}")).collect();
        format!(
            "node {own} has restarted, and needs a majority of the voters before it serves, but gets no answer from {}: \
             start them, or check that UDP passes; if a majority of the data directories is permanently lost, see \
             `raftmap::restore`",
            unreached.join(", ")
        )
    }

    /// Reports whom this node reaches, and where its list of members differs from the cluster. `impaired` are the
    /// members that cannot keep taking writes.
    pub fn roster_report(&self, raft: &Raft, impaired: &[NodeId]) -> RosterReport {
        let configuration = raft.configuration();
        let members = configuration.members_and_leaving_voters().map(|(id, _)| *id);
        let unreached = members.filter(|id| *id != self.node_id() && !self.is_connected_peer(*id));

        RosterReport {
            mismatches: self.roster.mismatches(&self.admission.log.newest),
            unreached: unreached.map(|id| id.0).collect(),
            impaired: impaired.iter().map(|id| id.0).collect(),
            displaced: displaced_voters(raft),
            found_at_address: if self.admission.log.has_log() {
                Vec::new()
            } else {
                self.address_evidence().peers_found_at_address()
            },
            families: self.addresses.families(),
        }
    }

    /// Returns how often a peer had been started when this process last met it, or 0 if it has not been met.
    pub fn boot_count_of(&self, peer: NodeId) -> u64 {
        let contact = self.admission.peers.get(peer).and_then(|peer| peer.contact.as_ref());
        contact.map_or(0, |contact| contact.hello().boot)
    }

    /// Reports which cluster this node belongs to, and how far it is in bootstrapping or joining.
    pub fn cluster_info(&self, raft: &Raft) -> ClusterInfo {
        let incarnation = self.admission.incarnation();
        let cluster_id = self.cluster_id();
        let state = self.bootstrap_state(raft);
        // A learner holds a copy of the map, and does not vote.
        let is_learner = self.join.configured_role == JoinerWantedRole::Copy;

        ClusterInfo {
            node: incarnation.id.0,
            disk: incarnation.disk,
            cluster_id,
            state,
            advises_join: false,
            is_learner,
            restored: self.restored.as_ref().map(|waiting| Box::new(waiting.record.copy.clone())),
        }
    }
}

/// Returns the ids of the voters that the latest change has taken out with neither a successor nor an operator's order.
/// Each makes way for its own new data directory, which the next change adds.
fn displaced_voters(raft: &Raft) -> Vec<u64> {
    let now = raft.configuration();
    let [newest, _] = raft.configuration_positions();
    let before = raft.configuration_at(newest.index.prev());
    let Some(joint) = before.filter(|before| before.outgoing().count() > now.voters().count()) else {
        return Vec::new();
    };

    let ids = joint.outgoing().map(|voter| voter.id);
    ids.filter(|id| now.member(*id).is_none() && !now.closed.contains(id)).map(|id| id.0).collect()
}
