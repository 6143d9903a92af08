//! Decides whether a node with an empty log *bootstraps*: writes the first entry of a new cluster's log.
//!
//! This module is for a node that was started without `--join`, and whose command line lists the cluster's *initial
//! members*. See [`init`](super::init) for a node with `--join`.
//!
//! An empty log can mean two things. The node may be an initial member on its first start. It then writes the same
//! first entry as the others and is an ordinary voter, even if it is late. Or the node has lost an earlier data
//! directory, which may have voted or acknowledged entries. It then must not bootstrap, and joins as a new member
//! instead.
//!
//! The peers' handshakes tell these cases apart, because each peer reports the *disk id*, the random id of a data
//! directory, under which it knows this node. The first row that matches decides:
//!
//! | what the handshakes show                                                      | this node               |
//! |-------------------------------------------------------------------------------|-------------------------|
//! | a peer knows this node by another disk id, or has a log that records disk ids | joins, and records that |
//! | a peer is empty, and has heard of a cluster                                   | waits                   |
//! | all initial members have answered                                             | bootstraps              |
//! | a majority has answered, and [`MISSING_MEMBER_WAIT_TIMEOUTS`] have passed     | bootstraps              |
//! | no peer is listed, and none has called within [`SOLE_MEMBER_BOOTSTRAP_WAIT`]  | bootstraps              |
//!
//! Release 0.1.0 remembers no disk ids. If the majority depends on peers of that release, the node does not bootstrap,
//! and joins once they are upgraded.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::PeerAdmission;
use super::peers::PeerHandshake;
use crate::config::duration_to_ticks;
use crate::node::core::effects::MembershipEffects;
use crate::node::core::stop::{StopReason, chain};
use crate::raft::Raft;
use crate::raft::entry::BootstrapEntry;
use crate::wire::cluster::BootstrapState;
use crate::wire::hello::DiskIdPrefix;

/// How long the initial members wait for a missing member, in longest election timeouts. The default of 5 s leaves time
/// for an election: a program that starts only a majority waits 10 s for a leader.
const MISSING_MEMBER_WAIT_TIMEOUTS: u32 = 10;

/// How long a node without listed peers listens for members that have joined an earlier data directory of this node.
/// Such members dial every second, and a client's first call times out after 5 s by default.
const SOLE_MEMBER_BOOTSTRAP_WAIT: Duration = Duration::from_secs(3);

/// What a node does about its empty log, if it was started without `--join`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BootstrapDecision {
    /// Wait for more handshakes, or for the deadline.
    Wait,
    /// Write the bootstrap entry. `missing` lists the initial members that have not sent a handshake.
    Bootstrap { missing: Vec<NodeId> },
    /// Wait for a snapshot from the leader, because a cluster exists.
    Join,
    /// Do not bootstrap. A cluster may exist, and the `older` members, of release 0.1.0, cannot tell.
    AwaitUpgrade { older: Vec<NodeId> },
}

/// Returns the tick from which a majority of the initial members is enough to bootstrap. `wait_unit_ticks` is the
/// longest election timeout.
pub(super) fn majority_bootstrap_tick(bootstrap: &BootstrapEntry, wait_unit_ticks: u32) -> u64 {
    match bootstrap.voters.len() {
        1 => duration_to_ticks(SOLE_MEMBER_BOOTSTRAP_WAIT).into(),
        _ => u64::from(wait_unit_ticks) * u64::from(MISSING_MEMBER_WAIT_TIMEOUTS),
    }
}

/// Decides whether to bootstrap, by the table in the module documentation. `is_late` says whether the wait for missing
/// initial members is over.
pub(super) fn decide_bootstrap(
    admission: &PeerAdmission,
    bootstrap: &BootstrapEntry,
    is_late: bool,
) -> BootstrapDecision {
    let own = admission.incarnation();
    let contacts = || admission.peers.iter().filter_map(|(_, peer)| peer.contact.as_ref());

    // A node that can only join does not count as the initial member with its id.
    let bootstraps = |contact: &&PeerHandshake| {
        bootstrap.voters.contains(&contact.id) && contact.hello().protocol_min.has_static_membership()
    };
    let initial_members = || contacts().filter(bootstraps);

    let names_directories = |contact: &PeerHandshake| {
        contact.hello().has_log() && contact.hello().protocol_min.has_dynamic_membership()
    };
    let knows_another = |contact: &PeerHandshake| {
        contact.hello().receiver_disk().is_some_and(|disk| disk != DiskIdPrefix::of(own.disk))
    };
    if contacts().any(names_directories) || initial_members().any(knows_another) {
        return BootstrapDecision::Join;
    }

    if admission
        .peers
        .connected()
        .any(|contact| contact.extension().is_some_and(|extension| extension.awaits_leader))
    {
        return BootstrapDecision::Wait;
    }

    let is_missing = |id: &NodeId| *id != own.id && initial_members().all(|contact| contact.id != *id);
    let without: Vec<NodeId> = bootstrap.voters.iter().copied().filter(is_missing).collect();
    let is_majority = |others: usize| 2 * (others + 1) > bootstrap.voters.len();
    let have_all_come = without.is_empty() && bootstrap.voters.len() > 1;
    if !(have_all_come || is_late && is_majority(initial_members().count())) {
        BootstrapDecision::Wait
    } else if is_majority(
        initial_members().filter(|contact| contact.hello().remembers_peer_disk_ids()).count(),
    ) {
        BootstrapDecision::Bootstrap { missing: without }
    } else {
        BootstrapDecision::AwaitUpgrade { older: protocol_1_peers(admission) }
    }
}

/// Returns the peers that support only protocol 1. They cannot send a snapshot to a node with an empty log.
fn protocol_1_peers(admission: &PeerAdmission) -> Vec<NodeId> {
    let contacts = admission.peers.iter().filter_map(|(_, peer)| peer.contact.as_ref());
    contacts
        .filter(|contact| contact.hello().protocol_max.has_static_membership())
        .map(|contact| contact.id)
        .collect()
}

impl Membership {
    /// Bootstraps an empty log, or records that this node never will, as soon as the peers' handshakes allow a
    /// decision.
    pub(super) fn apply_bootstrap_decision(&mut self, raft: &mut Raft, host: &mut impl MembershipEffects) {
        if raft.is_bootstrapped() {
            self.bootstrap_deadline_tick = None;
            return;
        }

        // `init` has chosen this node as the first voter. This also covers a crash between writing `CLUSTER` and
        // writing the log.
        if self.pending_init().is_some() {
            return self.bootstrap_log([self.admission.incarnation().id].into(), raft, host);
        }

        let Some(deadline) = self.bootstrap_deadline_tick else {
            // This node only joins, but it still records that a cluster exists. A peer of release 0.1.0 is no evidence:
            // it has a log from its first start on, whether or not a cluster has formed.
            if self
                .admission
                .peers
                .connected()
                .any(|peer| peer.hello().has_log() && peer.hello().remembers_peer_disk_ids())
            {
                self.update_cluster_record(host, |_| {});
            }
            return;
        };

        match decide_bootstrap(&self.admission, &self.bootstrap, self.now_tick >= deadline) {
            BootstrapDecision::Wait => return,
            BootstrapDecision::Bootstrap { missing } => {
                if !missing.is_empty() {
                    tracing::warn!("begins a new, empty cluster without node {}", format_node_ids(&missing));
                }
                return self.bootstrap_log(self.bootstrap.voters.clone(), raft, host);
            }
            BootstrapDecision::Join => {
                self.update_cluster_record(host, |_| {});
                tracing::info!(
                    "the log is empty, and a cluster exists: this node waits for a snapshot from the leader"
                );
            }
            BootstrapDecision::AwaitUpgrade { older } => tracing::warn!(
                "the log is empty, and a cluster exists: this node catches up once node {} is upgraded; to bootstrap a new cluster \
                 with members of version 0.1.0, start it with `NodeOptions::max_protocol` 1",
                format_node_ids(&older)
            ),
        }

        // From here on, this node can only join.
        self.bootstrap_deadline_tick = None;
    }

    /// Writes the first log entry, with `voters` as the initial members.
    fn bootstrap_log(
        &mut self,
        voters: BTreeSet<NodeId>,
        raft: &mut Raft,
        host: &mut impl MembershipEffects,
    ) {
        self.bootstrap_deadline_tick = None;
        self.bootstrapped_alone = voters.len() == 1;
        if let Err(error) = raft.bootstrap(&BootstrapEntry { voters, ..self.bootstrap.clone() }) {
            self.fault = Some(StopReason::Storage(chain(&error)));
        }

        // Peers remember only a data directory that has a log, so they need new handshakes. Otherwise this node could
        // be wiped and bootstrap again.
        self.refresh_from_raft(raft, host);
        host.reconnect_peers();
    }

    /// Returns this node's progress in bootstrapping or joining.
    pub(super) fn bootstrap_state(&self, raft: &Raft) -> BootstrapState {
        if self.pending_init().is_some() {
            BootstrapState::Initializing
        } else if raft.is_bootstrapped() {
            BootstrapState::HasLog
        } else if self.has_heard_of_cluster() {
            BootstrapState::AwaitsLeader
        } else if self.admission.local.join.is_empty() {
            BootstrapState::AwaitsPeers
        } else {
            BootstrapState::AwaitsInit
        }
    }
}

/// Formats node ids as a comma-separated list.
fn format_node_ids(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ")
}
