//! Clusters that were restored from one parent are *siblings*, as when one backup is restored on every machine. Only one may serve.
//!
//! A restored node that is the only voter keeps dialling the addresses on its command line. It serves once all have answered, or its
//! startup wait is over. Siblings rank by their [`RestoredClusterStage`], then by the newer source, then by having served, then by the lower node
//! id. A rank only rises, so two siblings never give way to each other.
//!
//! | this node has dialled                                | without writes of its own it     | with writes it |
//! |------------------------------------------------------|----------------------------------|----------------|
//! | a sibling that outranks it, and that has dialled it  | sets its copy aside, and joins   | is fenced      |
//! | the same, from an older source                       | is fenced                        | is fenced      |
//! | a sibling that outranks it, and does not dial it     | waits                            | waits          |
//! | a sibling of version 0.3.0, which tells no rank      | waits                            | waits          |
//! | a sibling that has served, and does not dial it      | waits                            | waits          |
//! | any other sibling                                    | waits for that one to give way   | serves         |
//! | another restored cluster, which has dialled it       | waits                            | serves         |
//!
//! A node that waits for a sibling which has served goes on waiting when that one is down, until its own restart: the sibling may
//! have acknowledged writes. Nodes with one id exchange no handshake, so a probe tells them apart, and the later one waits.
//!
//! No member lists a trial. So a trial has no effect on them, and is never drawn into their cluster. A sole voter also dials its
//! learners, whose machines may since run a trial. There only a sibling counts, and only while that dials this node too.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use raftmap_storage::types::{Entry, Index, NodeId};

use super::addresses::AddressProbeResult;
use super::admission::PeerAdmission;
use super::files::{StateFileError, StateFileWrite};
use super::lineage::{self, RestoreLineage, log_recency_key};
use super::peers::PeerHandshake;
use super::{CLUSTER_FILE_RETRY_TICKS, Membership};
use crate::kv::StateMachine;
use crate::node::core::effects::MembershipEffects;
use crate::node::core::stop::StopReason;
use crate::raft::Raft;
use crate::raft::membership::configuration::{Address, ClusterUuid, MEMBERS_MAX};
use crate::wire::restored::{RestoredClusterInfo, RestoredClusterStage};

/// Ticks for which a sibling that no longer answers still counts, unless the startup wait is longer: it may be restarting.
const SIBLING_CLUSTER_TTL_TICKS: u64 = 500;
/// Ticks within which this node has dialled a new caller, if that is at one of its addresses.
const SIBLING_CALLER_DIAL_BACK_TICKS: u64 = 200;
/// Maximum of the siblings that are remembered, and of the callers.
const TRACKED_SIBLING_CLUSTERS_MAX: usize = 4 * MEMBERS_MAX;

/// What a restored node waits for before it serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiblingWait {
    /// Nothing: it serves.
    #[default]
    Nothing,
    /// An answer from each address on its command line.
    Answers,
    /// The end of another restored cluster at one of them.
    Sibling,
}

/// What this node knows of other restored clusters.
#[derive(Debug)]
pub(super) struct Siblings {
    /// The startup wait, in ticks.
    startup_wait_ticks: u64,
    /// The addresses that have not answered in this run.
    unanswered: BTreeSet<Address>,
    /// The addresses at which a node of another cluster has this node's id. No wait ends for these.
    same_id_addresses: BTreeSet<Address>,
    /// The addresses at which this node's id has answered, while they are probed.
    probing: BTreeSet<Address>,
    /// The restored nodes that this node has dialled lately.
    dialled: BTreeMap<(Address, NodeId), SiblingClusterSighting>,
    /// The restored clusters that have dialled this node lately.
    callers: BTreeMap<ClusterUuid, Caller>,
    /// Why this node does not serve.
    pub(super) waits_for: Option<String>,
    /// The tick before which `LINEAGE` is not written again: the disk was full.
    next_store_tick: u64,
}

/// When a restored cluster has dialled this node.
#[derive(Clone, Copy, Debug)]
struct Caller {
    first_tick: u64,
    last_tick: u64,
}

/// A member of another restored cluster, as it answered a dial.
#[derive(Clone, Copy, Debug)]
struct SiblingClusterSighting {
    cluster: ClusterUuid,
    is_sibling: bool,
    restored_info: Option<RestoredClusterInfo>,
    socket: SocketAddr,
    seen_tick: u64,
    /// Its cluster was dialling this node then, or has since.
    has_dialled_us: bool,
}

impl SiblingClusterSighting {
    /// Whether it is of a sibling that may have acknowledged writes.
    fn may_have_acknowledged_writes(&self) -> bool {
        self.is_sibling
            && self.restored_info.is_none_or(|account| account.has_served && account.represents_cluster)
    }
}

/// The consequence of a sighting for this node, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SiblingClusterVerdict {
    /// The other one is expected to give way.
    AwaitOtherYielding,
    /// An operator must decide.
    AwaitOperator,
    /// This node has the newer source, and must keep it.
    FenceWithNewerSource,
    /// This node has writes, and must keep them.
    FenceWithWrites,
    Yield,
}

impl Siblings {
    pub(super) fn new(admission: &PeerAdmission, startup_wait_ticks: u64) -> Self {
        let unanswered = if admission.is_restored_sole_voter() {
            admission.seed_addresses.iter().cloned().collect()
        } else {
            Default::default()
        };
        Self {
            startup_wait_ticks,
            unanswered,
            dialled: BTreeMap::new(),
            callers: BTreeMap::new(),
            same_id_addresses: BTreeSet::new(),
            probing: BTreeSet::new(),
            waits_for: None,
            next_store_tick: 0,
        }
    }
}

/// Implements the table in the module documentation. `is_mutual`: the other cluster has dialled this node.
fn judge_restored_sibling_cluster(
    own: (RestoredClusterInfo, NodeId),
    peer: NodeId,
    sighting: &SiblingClusterSighting,
    is_mutual: bool,
) -> Option<SiblingClusterVerdict> {
    let ours = own.0;
    let has_writes = own.0.stage >= RestoredClusterStage::Written;
    if !sighting.is_sibling {
        return (is_mutual && !has_writes).then_some(SiblingClusterVerdict::AwaitOperator);
    }
    let Some(theirs) = sighting.restored_info else { return Some(SiblingClusterVerdict::AwaitOperator) };
    let rank = |(it, id): (RestoredClusterInfo, NodeId)| {
        (it.stage, it.base.map(log_recency_key), it.has_served, Reverse(id))
    };
    if rank((theirs, peer)) < rank(own) {
        // It takes this node for a trial, and will not give way.
        if sighting.may_have_acknowledged_writes() && !sighting.has_dialled_us {
            return Some(SiblingClusterVerdict::AwaitOperator);
        }
        return (!has_writes).then_some(SiblingClusterVerdict::AwaitOtherYielding);
    }
    // What is left of an earlier restore may have lost its quorum too.
    if !theirs.represents_cluster {
        return (!has_writes).then_some(SiblingClusterVerdict::AwaitOperator);
    }
    Some(match ours.base.zip(theirs.base) {
        _ if !is_mutual => SiblingClusterVerdict::AwaitOperator,
        _ if has_writes => SiblingClusterVerdict::FenceWithWrites,
        Some((ours, theirs)) if log_recency_key(ours) > log_recency_key(theirs) => {
            SiblingClusterVerdict::FenceWithNewerSource
        }
        Some(_) => SiblingClusterVerdict::Yield,
        None => SiblingClusterVerdict::AwaitOperator,
    })
}

impl PeerAdmission {
    /// Whether this node is the only voter of a restored cluster.
    pub(super) fn is_restored_sole_voter(&self) -> bool {
        self.log.newest.era > 0 && self.is_only_voter()
    }

    /// What this node waits for before it serves, if it was restored.
    pub fn sibling_wait(&self) -> SiblingWait {
        self.restore_wait
    }

    /// What this node tells of its cluster, if that was restored.
    pub(super) fn restored_info(&self) -> Option<RestoredClusterInfo> {
        let newest = &self.log.newest;
        let is_alone = self.is_only_voter();
        let stage = if newest.is_joint() || newest.voters().count() > 1 {
            RestoredClusterStage::Grown
        } else if is_alone && !self.has_no_writes_since_restore() {
            RestoredClusterStage::Written
        } else if is_alone && newest.members.len() == 1 {
            RestoredClusterStage::Untouched
        } else {
            RestoredClusterStage::Joined
        };
        (self.log.committed.era > 0).then(|| RestoredClusterInfo {
            era: newest.era,
            stage,
            base: self.lineage.map(|lineage| lineage.base),
            has_served: self.lineage.is_none_or(|lineage| lineage.has_served),
            represents_cluster: self.log.has_leader() && (is_alone || stage == RestoredClusterStage::Grown),
        })
    }

    /// What is known of the restore that this log began with.
    pub fn restore_lineage(&self) -> Option<RestoreLineage> {
        self.lineage
    }

    /// Whether the log is known to hold no write since its restore.
    pub(super) fn has_no_writes_since_restore(&self) -> bool {
        self.lineage.is_some_and(|lineage| lineage.no_writes_through.is_some())
    }

    /// The peer's cluster, if both it and this node's were restored, and neither from the other.
    fn sibling_cluster_id(&self, contact: &PeerHandshake) -> Option<ClusterUuid> {
        let ours = &self.log.newest;
        let extension = contact.extension()?;
        let theirs = contact.handshake.cluster_id()?;
        let is_restored = extension.parent_id.is_some() || contact.hello().restored_info().is_some();
        let is_in_line = [ours.cluster_id(), ours.restored_from_cluster_id()].contains(&Some(theirs))
            || extension.parent_id == ours.cluster_id();
        let has_our_ca = contact.hello().cluster == self.local.hello.cluster;
        (ours.era > 0 && is_restored && !is_in_line && has_our_ca).then_some(theirs)
    }

    /// Whether the peer's cluster is a sibling of this node's. A sole voter tells its parent only when it is dialled.
    pub(super) fn has_same_parent(&self, contact: &PeerHandshake) -> bool {
        let ours = &self.log.newest;
        let era = contact.hello().restored_info().map(|account| account.era);
        let parent = contact.extension().and_then(|extension| extension.parent_id);
        self.sibling_cluster_id(contact).is_some()
            && (parent == ours.restored_from_cluster_id()
                || parent.is_none() && contact.dialled_address.is_none())
            && era.is_none_or(|era| era == ours.era)
    }
}

impl Membership {
    /// Takes in a handshake, whether or not it was admitted.
    pub(super) fn record_separately_restored_cluster(&mut self, contact: &PeerHandshake) {
        let is_sighting = self.is_sighting(contact);
        let siblings = &mut self.siblings;
        let seen_tick = self.now_tick;
        siblings.dialled.retain(|(_, id), sighting| {
            (*id, sighting.socket) != (contact.id, contact.socket) || {
                // Only a sighting tells enough to replace an earlier one of the same cluster.
                !is_sighting && contact.handshake.cluster_id() == Some(sighting.cluster)
            }
        });
        let Some(cluster) = self.admission.sibling_cluster_id(contact) else { return };
        match contact.dialled_address.clone() {
            Some(address) if is_sighting && siblings.dialled.len() < TRACKED_SIBLING_CLUSTERS_MAX => {
                let is_sibling = self.admission.has_same_parent(contact);
                let restored_info = contact.hello().restored_info();
                let has_dialled_us = siblings.callers.contains_key(&cluster);
                let sighting = SiblingClusterSighting {
                    cluster,
                    is_sibling,
                    restored_info,
                    socket: contact.socket,
                    seen_tick,
                    has_dialled_us,
                };
                siblings.dialled.insert((address, contact.id), sighting);
            }
            None if siblings.callers.len() < TRACKED_SIBLING_CLUSTERS_MAX => {
                let new = Caller { first_tick: seen_tick, last_tick: seen_tick };
                siblings.callers.entry(cluster).or_insert(new).last_tick = seen_tick;
                for sighting in siblings.dialled.values_mut() {
                    sighting.has_dialled_us |= sighting.cluster == cluster;
                }
            }
            Some(_) | None => {}
        }
    }

    /// Whether this node has dialled the peer at an address where another restored cluster concerns it.
    fn is_sighting(&self, contact: &PeerHandshake) -> bool {
        let Some(address) = &contact.dialled_address else { return false };
        let is_caller =
            contact.handshake.cluster_id().is_some_and(|id| self.siblings.callers.contains_key(&id));
        self.admission.local.lists(address) || is_caller && self.admission.has_same_parent(contact)
    }

    /// A node has answered at this address.
    pub(super) fn on_seed_answered(&mut self, address: &Address) {
        self.siblings.unanswered.remove(address);
        self.siblings.same_id_addresses.remove(address);
    }

    /// This node's id has answered at this address: the node itself, or another with the same command line.
    pub(super) fn probe_same_id_seed(&mut self, address: Address, host: &mut impl MembershipEffects) {
        let siblings = &mut self.siblings;
        if (siblings.unanswered.contains(&address) || siblings.same_id_addresses.contains(&address))
            && siblings.probing.insert(address.clone())
        {
            host.probe_address(address);
        }
    }

    /// A probe has ended.
    pub(super) fn on_same_id_probe(&mut self, address: &Address, responder: &AddressProbeResult) {
        let was_asked = self.siblings.probing.remove(address);
        if !was_asked {
            return;
        }
        let AddressProbeResult::Node { cluster_id, .. } = responder else { return };
        // A trial finds the cluster that it was restored from.
        let ours = &self.admission.log.newest;
        let is_twin = cluster_id.is_some()
            && ![ours.cluster_id(), ours.restored_from_cluster_id()].contains(cluster_id);
        self.on_seed_answered(address);
        if is_twin && self.admission.restore_wait != SiblingWait::Nothing {
            self.siblings.same_id_addresses.insert(address.clone());
        }
    }

    /// A member of a restored cluster learns the base from its peers, so that any of them can tell it to a late sibling.
    pub(super) fn learn_restore_base(&mut self, contact: &PeerHandshake, host: &mut impl MembershipEffects) {
        let is_wanted =
            self.admission.lineage.is_none() && self.admission.is_same_cluster(contact) == Some(true);
        if let Some(base) = contact.hello().restored_info().and_then(|account| account.base)
            && is_wanted
        {
            let lineage = RestoreLineage::for_joined_cluster(&self.admission.log.newest, base);
            self.admission_mut().lineage = Some(lineage);
            self.store_lineage(lineage, host);
        }
    }

    /// This command is applied next, to a log that has no write so far.
    pub(super) fn note_client_write(&mut self, entry: &Entry, map: &StateMachine) {
        if lineage::is_client_write(entry, map.limits()) {
            self.mark_written();
        }
    }

    fn mark_written(&mut self) {
        if let Some(lineage) = &mut self.admission_mut().lineage {
            lineage.no_writes_through = None;
        }
    }

    /// Decides whether this node serves, waits or stops.
    pub(super) fn resolve_restored_sibling_conflicts(
        &mut self,
        raft: &Raft,
        host: &mut impl MembershipEffects,
    ) {
        if raft.configuration().era == 0 || self.fault.is_some() {
            return;
        }
        self.refresh_from_raft(raft, host);
        let is_changed = |lineage: RestoreLineage| !lineage.has_restored_configuration(raft.configuration());
        if self.admission.has_no_writes_since_restore() && self.admission.lineage.is_some_and(is_changed) {
            self.mark_written();
        }
        let own = self.admission.restored_info().map(|account| (account, self.admission.incarnation().id));
        let now = self.now_tick;
        let Siblings { startup_wait_ticks, dialled, callers, .. } = &mut self.siblings;
        let local = &self.admission.local;
        dialled.retain(|(address, id), sighting| {
            let defers = |own| {
                judge_restored_sibling_cluster(own, *id, sighting, false)
                    == Some(SiblingClusterVerdict::AwaitOperator)
            };
            now < sighting.seen_tick + SIBLING_CLUSTER_TTL_TICKS.max(*startup_wait_ticks)
                || local.lists(address) && sighting.may_have_acknowledged_writes() && own.is_some_and(defers)
        });
        callers.retain(|_, caller| now < caller.last_tick + SIBLING_CLUSTER_TTL_TICKS);
        // A grown cluster dials only so that a late sibling learns that it is listed.
        let is_called = !callers.is_empty();
        if self.admission.has_restored_caller != is_called {
            self.admission_mut().has_restored_caller = is_called;
        }
        self.update_restore_wait();
        // An entry that is not applied yet may be a write.
        let applied =
            self.commit_marks.own_term_applied_index().filter(|applied| *applied == raft.last_index());
        match applied.and(self.most_severe_sibling_verdict()) {
            Some((
                verdict @ (SiblingClusterVerdict::FenceWithNewerSource
                | SiblingClusterVerdict::FenceWithWrites
                | SiblingClusterVerdict::Yield),
                sibling,
            )) => self.stop_for_sibling(verdict, &sibling, raft.last_index(), host),
            Some((SiblingClusterVerdict::AwaitOtherYielding | SiblingClusterVerdict::AwaitOperator, _))
            | None => {}
        }
        if let Some(mut lineage) = self.unwritten_lineage().filter(|lineage| !lineage.has_served)
            && self.admission.restore_wait == SiblingWait::Nothing
            && self.fault.is_none()
        {
            lineage.has_served = true;
            self.store_lineage(lineage, host);
        }
        self.refresh_from_raft(raft, host);
    }

    fn unwritten_lineage(&self) -> Option<RestoreLineage> {
        self.admission.lineage.filter(|lineage| lineage.no_writes_through.is_some())
    }

    /// A snapshot at `index`, which is applied, is about to replace the entries that show that a restored log has no write. Has
    /// `LINEAGE` say so first. `false`: the disk has no room for that, and the snapshot must wait.
    pub fn prepare_for_snapshot(&mut self, index: Index, host: &mut impl MembershipEffects) -> bool {
        let Some(mut lineage) = self.unwritten_lineage().filter(|it| it.no_writes_through < Some(index))
        else {
            return true;
        };
        lineage.no_writes_through = Some(index);
        self.store_lineage(lineage, host)
    }

    /// The gravest consequence of all sightings, and the node that causes it, in words.
    fn most_severe_sibling_verdict(&self) -> Option<(SiblingClusterVerdict, String)> {
        if !self.admission.is_restored_sole_voter() {
            return None;
        }
        let account = self.admission.restored_info()?;
        let own = (account, self.admission.incarnation().id);
        let siblings = &self.siblings;
        let verdicts = siblings.dialled.iter().filter_map(|((address, id), sighting)| {
            let is_mutual = siblings.callers.contains_key(&sighting.cluster);
            Some((
                judge_restored_sibling_cluster(own, *id, sighting, is_mutual)?,
                Reverse(id),
                address,
                sighting.cluster,
            ))
        });
        let (verdict, Reverse(id), address, cluster) = verdicts.max()?;
        Some((verdict, format!("node {id} at {address} was restored too, as cluster {cluster}")))
    }

    /// Whether a restored node has begun to call, and may be a sibling with a newer source that this node is about to dial.
    fn has_new_restored_caller(&self) -> bool {
        let Siblings { callers, dialled, .. } = &self.siblings;
        let is_new = |(cluster, caller): (&ClusterUuid, &Caller)| {
            self.now_tick < caller.first_tick + SIBLING_CALLER_DIAL_BACK_TICKS
                && dialled.values().all(|sighting| sighting.cluster != *cluster)
        };
        self.admission.has_no_writes_since_restore() && callers.iter().any(is_new)
    }

    /// Whether a change of members must wait: it would make this node outrank a sibling that should go on.
    pub(super) fn siblings_delay_change(&self) -> bool {
        self.siblings.waits_for.is_some() || self.has_new_restored_caller()
    }

    /// Decides whether this node serves, and logs each new reason why not.
    pub(super) fn update_restore_wait(&mut self) {
        let wait = self.siblings.startup_wait_ticks
            + if self.has_new_restored_caller() { SIBLING_CALLER_DIAL_BACK_TICKS } else { 0 };
        if self.now_tick >= wait || !self.admission.is_restored_sole_voter() {
            self.siblings.unanswered.clear();
        }
        let own = self.admission.incarnation().id;
        let (awaits, waits_for) = match self.most_severe_sibling_verdict() {
            Some((SiblingClusterVerdict::AwaitOperator, sibling)) => (
                SiblingWait::Sibling,
                Some(format!(
                    "node {own} was restored, and does not serve: {sibling}; if this lasts, stop the one that is not wanted, restart \
                     the other, and start the first with a new data directory and `NodeOptions::join`; start a trial without the members' addresses"
                )),
            ),
            Some((_, sibling)) => (
                SiblingWait::Sibling,
                Some(format!(
                    "node {own} was restored, and does not serve yet: {sibling}; one of the two joins the other, if each has the \
                     other's address in `NodeOptions::join`"
                )),
            ),
            None if !self.siblings.same_id_addresses.is_empty() => {
                let twins: Vec<&str> = self.siblings.same_id_addresses.iter().map(Address::as_str).collect();
                let message = format!(
                    "node {own} was restored, and does not serve: a node of another cluster has the same id at {}; keep one of them, \
                     and start the others with their own ids, new data directories and `NodeOptions::join`",
                    twins.join(", ")
                );
                (SiblingWait::Sibling, Some(message))
            }
            None if self.siblings.unanswered.is_empty() => (SiblingWait::Nothing, None),
            None => {
                let silent: Vec<&str> = self.siblings.unanswered.iter().map(Address::as_str).collect();
                let message = format!(
                    "node {own} was restored, and looks for other restored nodes: it serves after an answer from {}, or once \
                     its startup wait is over",
                    silent.join(", ")
                );
                (SiblingWait::Answers, Some(message))
            }
        };
        let before = self.admission.restore_wait;
        let is_new = waits_for != self.siblings.waits_for;
        match (&waits_for, awaits) {
            (Some(message), SiblingWait::Sibling) if is_new => tracing::warn!("{message}"),
            (Some(message), _) if awaits != before => tracing::info!("{message}"),
            (None, _) if awaits != before => tracing::info!("node {own} was restored, and serves now"),
            _ => {}
        }
        self.siblings.waits_for = waits_for;
        if awaits != before {
            self.admission_mut().restore_wait = awaits;
        }
    }

    fn stop_for_sibling(
        &mut self,
        verdict: SiblingClusterVerdict,
        sibling: &str,
        applied: Index,
        host: &mut impl MembershipEffects,
    ) {
        let own = self.admission.incarnation().id;
        let why = match (verdict, self.admission.lineage) {
            (SiblingClusterVerdict::Yield, Some(mut lineage)) if self.quarantine.is_none() => {
                lineage.has_yielded = true;
                lineage.no_writes_through = lineage.no_writes_through.and(Some(applied));
                if self.store_lineage(lineage, host) {
                    self.fault = Some(StopReason::GaveWay(format!(
                        "{sibling}, and goes on: node {own} has no writes of its own, so at its next start it sets its copy aside and \
                         joins that cluster"
                    )));
                }
                return;
            }
            (SiblingClusterVerdict::Yield, _) => {
                format!("the files in `damaged` of node {own} leave no room to set its copy aside")
            }
            (SiblingClusterVerdict::FenceWithNewerSource, _) => {
                format!(
                    "node {own} was restored from a newer source, and may have writes that the other cluster lacks"
                )
            }
            (
                SiblingClusterVerdict::FenceWithWrites
                | SiblingClusterVerdict::AwaitOtherYielding
                | SiblingClusterVerdict::AwaitOperator,
                _,
            ) => {
                format!("node {own} has writes of its own, which the other cluster lacks")
            }
        };
        self.fence(
            &format!(
                "{sibling}, and goes on, but {why}; to join that cluster, keep this data directory, and start node {own} with a new one \
                 and `NodeOptions::join`"
            ),
            host,
        );
    }

    /// Writes `LINEAGE`, and only then tells others what it says. Returns whether it did.
    fn store_lineage(&mut self, lineage: RestoreLineage, host: &mut impl MembershipEffects) -> bool {
        if self.now_tick < self.siblings.next_store_tick {
            return false;
        }
        let stored = host.store_state_file(StateFileWrite::Lineage(lineage));
        match &stored {
            Ok(()) => self.admission_mut().lineage = Some(lineage),
            Err(StateFileError::NoSpace) => {
                self.siblings.next_store_tick = self.now_tick + CLUSTER_FILE_RETRY_TICKS
            }
            Err(StateFileError::Failed(why)) => self.fault = Some(StopReason::Storage(why.clone())),
        }
        stored.is_ok()
    }

    /// Whether the quarantined files are a restored copy that has given way, and this node's cluster has all that it had.
    pub(super) fn cluster_covers_quarantine(&self) -> bool {
        let copy = self.quarantine.and_then(|quarantine| quarantine.lineage).filter(|copy| copy.has_yielded);
        self.admission.lineage.zip(copy).is_some_and(|(ours, copy)| ours.includes_entries_of(&copy))
    }
}
