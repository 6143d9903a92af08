//! Keeps a restored node from serving while another cluster may go on in its place, and tells the operator why.
//!
//! Only one of several [siblings](crate::replica::membership::siblings) may serve. They find each other by dialling
//! their *seeds*, the addresses on their command lines. The sibling with the highest *rank* goes on. A cluster ranks
//! higher if it has gained members or writes, and otherwise if its backup was newer.
//!
//! On every tick and after every event about a peer, a restored node takes the first state that applies:
//!
//! 1. [`SiblingWait::Sibling`], if it has found another restored cluster, and the two have yet to settle which goes on.
//! 2. [`SiblingWait::Sibling`] too, if it has found a *twin*, a node of another cluster that has this node's id. Here
//!    as well, one of two clusters must go, so only the message differs.
//! 3. [`SiblingWait::Answers`], if a seed has not answered.
//! 4. [`SiblingWait::Nothing`] otherwise. The node serves.
//!
//! The outcome is stored twice: as the state `admission.sibling_wait`, which the network reads, and as the text
//! `siblings.wait_message`, which the node's status shows. The text is `Some` exactly while the node waits.
//!
//! # Seeds
//!
//! Tracks which of the addresses on a restored node's command line, its *seeds*, keep the node from serving.
//!
//! The same backup may have been restored at any seed. A restored node therefore waits until each seed has answered,
//! however long that takes: a silent seed may have served, and hold writes. A sibling that falls silent is awaited again.
//! So of two siblings that list each other, the one that starts later never serves beside the other.
//!
//! Only two kinds of seed are given up after the *startup wait*, a time limit from the node's start. One is the node's own
//! address, which it may be unable to reach. The others are all seeds of a node that has writes, and so has been chosen.
//!
//! A seed may answer with this node's own id. The responder is then either this node itself, or a *twin*: a node of
//! another cluster that was started with the same id. Nodes with one id exchange no handshake, so this node sends a
//! *probe*, a short connection that asks for the responder's cluster id. Without a handshake, twins cannot agree on
//! which of them goes on either, so a node that finds a twin before it serves keeps waiting.

use std::collections::BTreeSet;

use raftmap_storage::types::NodeId;

use super::Siblings;
use super::sightings::{Conflict, DIAL_BACK_TICKS};
use super::verdict::Verdict;
use crate::raft::membership::configuration::Address;
use crate::replica::membership::AddressProbeResult;
use crate::replica::membership::admission::{PeerAdmission, SiblingWait};

/// Why this node does not serve.
#[derive(Debug)]
struct WaitReason {
    /// What the node waits for. Never [`SiblingWait::Nothing`].
    wait: SiblingWait,
    /// The explanation for the operator.
    message: String,
}

impl Siblings {
    /// Decides whether this node serves, and logs each new reason why it does not. Returns what the node waits for,
    /// which the caller must put into `admission`.
    pub(in crate::replica::membership) fn update_wait(
        &mut self,
        admission: &PeerAdmission,
        now: u64,
    ) -> SiblingWait {
        if self.is_startup_wait_over(admission, now) {
            self.seeds.give_up(admission);
        }

        let (wait, message) = match self.sibling_wait_reason(admission) {
            Some(reason) => (reason.wait, Some(reason.message)),
            None => (SiblingWait::Nothing, None),
        };

        let own = admission.incarnation().id;
        let is_new_wait = wait != admission.sibling_wait();
        let is_new_message = message != self.wait_message;

        // Log each change of state. A wait for a sibling may need an operator, so it is a warning. A wait for answers is
        // routine.
        match &message {
            Some(message) if wait == SiblingWait::Sibling && is_new_message => tracing::warn!("{message}"),
            Some(message) if is_new_message => tracing::info!("{message}"),
            None if is_new_wait => tracing::info!("node {own} was restored, and serves now"),
            Some(_) | None => {}
        }

        self.wait_message = message;
        wait
    }

    /// Returns whether a change of members must wait. A new member raises this cluster's rank, so this cluster could
    /// displace a sibling with newer data before the two have been compared.
    pub(in crate::replica::membership) fn delays_change(&self, admission: &PeerAdmission, now: u64) -> bool {
        self.wait_message.is_some() || self.has_new_restored_caller(admission, now)
    }

    /// Returns whether the startup wait is over.
    fn is_startup_wait_over(&self, admission: &PeerAdmission, now: u64) -> bool {
        // A cluster that has just dialled this node is running, and may be at a seed. Allow the time to dial it back.
        let mut deadline = self.startup_wait_ticks;
        if self.has_new_restored_caller(admission, now) {
            deadline += DIAL_BACK_TICKS;
        }

        // Only the sole voter of a restored cluster waits for its seeds. For any other node, the wait is over at once.
        now >= deadline || !admission.is_restored_sole_voter()
    }

    /// Returns whether there is a new *caller* to wait for: another restored cluster has just begun to dial this node,
    /// and has not yet answered a dial from this node. The two are compared only after such an answer, a *sighting*.
    fn has_new_restored_caller(&self, admission: &PeerAdmission, now: u64) -> bool {
        // The caller may be a sibling with newer data. That is worth a wait only while this node has no writes.
        if admission.may_have_writes_since_restore() {
            return false;
        }

        let mut new_callers = self.callers.new_clusters(now);
        new_callers.any(|cluster| !self.sightings.contains(cluster))
    }

    /// Returns why this node has to wait, or `None` if it may serve.
    fn sibling_wait_reason(&self, admission: &PeerAdmission) -> Option<WaitReason> {
        let own = admission.incarnation().id;
        if let Some(conflict) = self.most_severe_conflict(admission) {
            return Some(WaitReason::conflict(own, &conflict));
        }

        let twins = self.seeds.twins();
        if !twins.is_empty() {
            return Some(WaitReason::twins(own, &twins));
        }

        let unanswered = self.seeds.unanswered();
        if !unanswered.is_empty() {
            return Some(WaitReason::unanswered(own, &unanswered));
        }
        None
    }
}

impl WaitReason {
    /// Explains that node `own` has found another restored cluster. Either an operator must stop one of the two, or
    /// they settle the matter themselves. A *trial* is a restore that only tests a backup.
    fn conflict(own: NodeId, conflict: &Conflict) -> Self {
        let sibling = &conflict.description;
        let message = if conflict.verdict == Verdict::AwaitOperator {
            format!(
                "node {own} was restored, and does not serve: {sibling}; if this lasts, stop the one that is not wanted, restart \
                 the other, and start the first with a new data directory and `NodeOptions::join`; start a trial without the members' addresses"
            )
        } else {
            format!(
                "node {own} was restored, and does not serve yet: {sibling}; one of the two joins the other, if each has the \
                 other's address in `NodeOptions::join`"
            )
        };
        Self { wait: SiblingWait::Sibling, message }
    }

    /// Explains that node `own` has found twins at the addresses `twins`.
    fn twins(own: NodeId, twins: &[&str]) -> Self {
        let message = format!(
            "node {own} was restored, and does not serve: a node of another cluster has the same id at {}; keep one of them, \
             and start the others with their own ids, new data directories and `NodeOptions::join`",
            twins.join(", ")
        );
        Self { wait: SiblingWait::Sibling, message }
    }

    /// Explains that node `own` has had no answer from the seeds `addresses`.
    fn unanswered(own: NodeId, addresses: &[&str]) -> Self {
        let message = format!(
            "node {own} was restored, and does not serve until a node answers at {}, where the same backup may have been \
             restored: start the members there, with the same secret; if one is permanently lost, restart node {own} without that \
             address in its list",
            addresses.join(", ")
        );
        Self { wait: SiblingWait::Answers, message }
    }
}

/// The seeds that this node waits for.
#[derive(Debug, Default)]
pub(super) struct Seeds {
    /// The seeds that have not answered since this node started.
    unanswered: BTreeSet<Address>,
    /// The seeds at which a twin has answered.
    twins: BTreeSet<Address>,
    /// The seeds to which a probe is under way.
    probing: BTreeSet<Address>,
}

impl Seeds {
    /// Creates the state of a starting node. Only the sole voter of a restored cluster waits for answers.
    pub(super) fn new(admission: &PeerAdmission) -> Self {
        if !admission.is_restored_sole_voter() {
            return Self::default();
        }
        Self { unanswered: admission.seed_addresses().iter().cloned().collect(), ..Self::default() }
    }

    /// Returns the seeds whose answer this node still waits for.
    fn unanswered(&self) -> Vec<&str> {
        self.unanswered.iter().map(Address::as_str).collect()
    }

    /// Returns the seeds at which a twin has answered.
    fn twins(&self) -> Vec<&str> {
        self.twins.iter().map(Address::as_str).collect()
    }

    /// Stops waiting for the seeds that are not awaited beyond the startup wait. Twins are still waited for.
    fn give_up(&mut self, admission: &PeerAdmission) {
        if admission.is_restored_sole_voter() && !admission.may_have_writes_since_restore() {
            self.unanswered.remove(&admission.local.process.address);
        } else {
            self.unanswered.clear();
        }
    }

    /// Waits for a new answer from `address`.
    pub(super) fn await_again(&mut self, address: Address) {
        self.unanswered.insert(address);
    }

    /// Returns whether `address` keeps this node from serving.
    fn is_awaited(&self, address: &Address) -> bool {
        self.unanswered.contains(address) || self.twins.contains(address)
    }
}

impl Siblings {
    /// Records that a node has answered at the seed `address`.
    pub(in crate::replica::membership) fn on_seed_answered(&mut self, address: &Address) {
        let seeds = &mut self.seeds;
        seeds.unanswered.remove(address);
        seeds.twins.remove(address);
    }

    /// Records that this node's own id has answered at a seed. Returns whether the caller must probe the seed, to find
    /// out whether the responder is a twin.
    pub(in crate::replica::membership) fn begin_same_id_probe(&mut self, address: &Address) -> bool {
        if !self.seeds.is_awaited(address) {
            return false;
        }
        self.seeds.probing.insert(address.clone())
    }

    /// Handles the result of a probe that [`Self::begin_same_id_probe`] has started. Ignores any other probe.
    pub(in crate::replica::membership) fn on_same_id_probe(
        &mut self,
        address: &Address,
        responder: &AddressProbeResult,
        admission: &PeerAdmission,
    ) {
        let was_probing = self.seeds.probing.remove(address);
        if !was_probing {
            return;
        }
        let AddressProbeResult::Node { cluster_id, .. } = responder else { return };
        self.on_seed_answered(address);

        // A node of the original cluster is no twin, because a restore that only tests a backup is expected to find the
        // original running.
        let ours = &admission.log.newest;
        let is_own_cluster = *cluster_id == ours.cluster_id();
        let is_original_cluster = *cluster_id == ours.restored_from_cluster_id();
        let is_twin = cluster_id.is_some() && !is_own_cluster && !is_original_cluster;

        let is_waiting = admission.sibling_wait() != SiblingWait::Nothing;
        if is_twin && is_waiting {
            self.seeds.twins.insert(address.clone());
        }
    }
}
