//! Makes sure that only one cluster serves if several were restored from the same cluster.
//!
//! A *restore* turns a backup or old data directories, its *source*, into a new cluster with a single voter. An
//! operator who restores on every machine thus creates several clusters, whose data would diverge if they all served.
//! This module makes them find each other, and agree on the cluster that goes on.
//!
//! # Terms
//!
//! The lost cluster is the *parent*. A configuration's `era` counts the restores, so `era > 0` means "restored". A
//! restored node may meet:
//!
//! - A *sibling*: another cluster that was restored from the same parent.
//! - A *twin*: a node of another cluster that has this node's id.
//! - A *trial*: a restore that only tests a backup. It must neither disturb the real cluster nor be drawn into it. No
//!   member lists the address of a trial, so nobody dials it.
//!
//! It matters who has dialled whom. If this node dials and another restored cluster answers, that is a [`Sighting`]. If
//! the other cluster dials, it is a [`Caller`], and shows that its operator has listed this node.
//!
//! The node that loses stops in one of two ways:
//!
//! - It *gives way* (`Yield`) if no data can be lost. At its next start it moves its files to the folder `damaged`, the
//!   *quarantine*, and joins the other cluster.
//! - Otherwise it is *fenced*: it keeps its files, and refuses to start.
//!
//! # State
//!
//! - [`Siblings`] holds what this run has seen of other clusters.
//! - [`PeerAdmission`] holds what the network needs too: `restore_wait`, and the *lineage* ([`RestoreLineage`], kept in
//!   the file `LINEAGE`). The lineage describes this node's own restore:
//!   - `base` is a log position that shows how new the source was.
//!   - `has_served` says whether the node has ever been open to clients since.
//!   - `no_writes_through` is `Some(index)` while the log has had no write since, and `None` afterwards. The file
//!     vouches for the entries up to `index`, and later entries are read from the log.
//! - [`Membership`] owns both, and decides in [`Membership::resolve_restored_sibling_conflicts`].
//!
//! # Steps
//!
//! 1. While a restored node is the only voter, it keeps dialling the addresses on its command line.
//! 2. It does not serve until all addresses have answered, or until its startup wait is over.
//! 3. It compares its [`rank`] with that of each sibling. A rank only rises, so two siblings never give way to each
//!    other.
//!
//! For example, nodes 1 and 2 are restored from one backup, and list each other's addresses. Neither has a write or has
//! served, so the lower id ranks higher. Node 1 waits, node 2 gives way, and node 1 then serves. If node 2 had been
//! restored from a newer backup, node 1 would give way instead.
//!
//! # Rules
//!
//! The first row that matches a sighting decides what this node does:
//!
//! | row | the other cluster                                   | if this node has no writes | if it has writes |
//! |-----|-----------------------------------------------------|----------------------------|------------------|
//! | 1   | has another parent                                  | waits, if that one dials   | serves           |
//! | 2   | reports no rank (release 0.3.0)                     | waits                      | waits            |
//! | 3   | ranks lower, has served, and has never dialled      | waits                      | waits            |
//! | 4   | ranks lower                                         | waits for it to give way   | serves           |
//! | 5   | ranks higher, but is not a working cluster          | waits                      | serves           |
//! | 6   | ranks higher, but does not dial this node           | waits                      | waits            |
//! | 7   | ranks higher, and was restored from an older source | is fenced                  | is fenced        |
//! | 8   | ranks higher                                        | gives way                  | is fenced        |
//!
//! A sibling that has served may have acknowledged writes. A node that waits for such a sibling therefore keeps waiting
//! while the sibling is down, until its own restart.
//!
//! Twins exchange no handshake, and so cannot compare ranks. A node that finds a twin before it serves keeps waiting.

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

/// The ticks for which a sibling that no longer answers still counts, because it may be restarting (5 s). A longer
/// startup wait extends this time for sightings.
const SIBLING_CLUSTER_TTL_TICKS: u64 = 500;

/// The ticks within which this node dials a new caller back, provided that the caller is at one of this node's
/// addresses (2 s).
const SIBLING_CALLER_DIAL_BACK_TICKS: u64 = 200;

/// The maximum number of sightings that are remembered, and likewise of callers.
const TRACKED_SIBLING_CLUSTERS_MAX: usize = 4 * MEMBERS_MAX;

/// What a restored node waits for before it serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiblingWait {
    /// The node waits for nothing, and serves.
    #[default]
    Nothing,
    /// The node waits for an answer from each address on its command line.
    Answers,
    /// The node has found another restored cluster, and waits until only one of the two is left.
    Sibling,
}

/// What this node knows of other restored clusters. All times are ticks of 10 ms since this node started.
#[derive(Debug)]
pub(super) struct Siblings {
    /// The ticks after the start for which this node waits for its addresses to answer.
    startup_wait_ticks: u64,
    /// The addresses that have not answered in this run.
    unanswered: BTreeSet<Address>,
    /// The addresses at which a twin has answered. The end of the startup wait does not clear them.
    twin_addresses: BTreeSet<Address>,
    /// The addresses at which this node's id has answered, while a probe finds out whether that was a twin or this node
    /// itself.
    probing: BTreeSet<Address>,
    /// The recent sightings, by the address that was dialled and the id of the node that answered.
    sightings: BTreeMap<(Address, NodeId), Sighting>,
    /// The recent callers, by cluster id.
    callers: BTreeMap<ClusterUuid, Caller>,
    /// The reason why this node does not serve, or `None` if it serves.
    pub(super) waits_for: Option<String>,
    /// The tick before which `LINEAGE` is not written again, because the disk was full.
    next_store_tick: u64,
}

/// The ticks at which a restored cluster first and last dialled this node.
#[derive(Clone, Copy, Debug)]
struct Caller {
    first_tick: u64,
    last_tick: u64,
}

/// A member of another restored cluster, as it answered a dial.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    /// The id of the other cluster.
    cluster: ClusterUuid,
    /// Whether the other cluster was restored from the same parent as this node's cluster.
    is_sibling: bool,
    /// What the member reported about its restore. `None` for release 0.3.0, which reports nothing.
    restored_info: Option<RestoredClusterInfo>,
    /// The socket address from which the member answered.
    socket: SocketAddr,
    /// The tick at which the member answered.
    seen_tick: u64,
    /// Whether the other cluster was a caller at `seen_tick`, or has dialled this node since. Unlike the entry in
    /// `callers`, this flag does not expire.
    has_dialled_us: bool,
}

impl Sighting {
    /// Returns whether the sighting is of a sibling that may have acknowledged writes: it has served, and belongs to a
    /// working cluster. A sibling that reports nothing is assumed to have done so.
    fn may_have_acknowledged_writes(&self) -> bool {
        match self.restored_info {
            Some(info) => self.is_sibling && info.has_served && info.represents_cluster,
            None => self.is_sibling,
        }
    }
}

/// The consequence of a sighting for this node. The variants are ordered from the mildest to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SiblingClusterVerdict {
    /// This node waits, because the other cluster is expected to give way.
    AwaitOtherYielding,
    /// This node waits, because an operator must decide.
    AwaitOperator,
    /// This node is outranked, but must keep its data because it was restored from the newer source.
    FenceWithNewerSource,
    /// This node is outranked, but must keep its data because it has writes of its own.
    FenceWithWrites,
    /// This node gives way, and joins the other cluster at its next start.
    Yield,
}

impl SiblingClusterVerdict {
    /// Returns whether the verdict makes this node stop, as opposed to wait.
    fn stops_this_node(self) -> bool {
        match self {
            Self::AwaitOtherYielding | Self::AwaitOperator => false,
            Self::FenceWithNewerSource | Self::FenceWithWrites | Self::Yield => true,
        }
    }
}

impl Siblings {
    /// Creates the state of a starting node. Only the sole voter of a restored cluster waits for answers.
    pub(super) fn new(admission: &PeerAdmission, startup_wait_ticks: u64) -> Self {
        let unanswered = if admission.is_restored_sole_voter() {
            admission.seed_addresses.iter().cloned().collect()
        } else {
            Default::default()
        };

        Self {
            startup_wait_ticks,
            unanswered,
            sightings: BTreeMap::new(),
            callers: BTreeMap::new(),
            twin_addresses: BTreeSet::new(),
            probing: BTreeSet::new(),
            waits_for: None,
            next_store_tick: 0,
        }
    }
}

/// Judges a sighting of node `peer` by the table in the module documentation. Returns `None` if the sighting lets this
/// node serve.
///
/// `ours` describes this node's own restore. `is_mutual` says whether the other cluster is among the recent callers,
/// and so is dialling this node *now*. `sighting.has_dialled_us` also stays true after the calls have stopped.
fn judge_restored_sibling_cluster(
    ours: RestoredClusterInfo,
    own_id: NodeId,
    peer: NodeId,
    sighting: &Sighting,
    is_mutual: bool,
) -> Option<SiblingClusterVerdict> {
    let has_writes = ours.stage >= RestoredClusterStage::Written;

    // Row 1. A cluster with another parent cannot be ranked against this node's cluster.
    if !sighting.is_sibling {
        return (is_mutual && !has_writes).then_some(SiblingClusterVerdict::AwaitOperator);
    }

    // Row 2.
    let Some(theirs) = sighting.restored_info else { return Some(SiblingClusterVerdict::AwaitOperator) };

    if rank(theirs, peer) < rank(ours, own_id) {
        // Row 3. A sibling that serves and never dials this node does not know that it is outranked, and will not give
        // way.
        if sighting.may_have_acknowledged_writes() && !sighting.has_dialled_us {
            return Some(SiblingClusterVerdict::AwaitOperator);
        }

        // Row 4.
        return if has_writes { None } else { Some(SiblingClusterVerdict::AwaitOtherYielding) };
    }

    // Row 5. From here on, the sibling outranks this node. But a node that has no leader, or is a sole voter's learner,
    // does not represent a working cluster. It may be left over from an earlier restore that has lost its quorum too.
    if !theirs.represents_cluster {
        return if has_writes { None } else { Some(SiblingClusterVerdict::AwaitOperator) };
    }

    // Row 6. This node may be a trial, which must not be drawn into a cluster that does not list it.
    if !is_mutual {
        return Some(SiblingClusterVerdict::AwaitOperator);
    }

    // Rows 7 and 8. Give way only if that is known to lose nothing. If the age of either source is unknown, the
    // operator decides.
    if has_writes {
        return Some(SiblingClusterVerdict::FenceWithWrites);
    }
    let (Some(our_base), Some(their_base)) = (ours.base, theirs.base) else {
        return Some(SiblingClusterVerdict::AwaitOperator);
    };
    if log_recency_key(our_base) > log_recency_key(their_base) {
        return Some(SiblingClusterVerdict::FenceWithNewerSource);
    }
    Some(SiblingClusterVerdict::Yield)
}

/// Returns the rank of node `id` of a restored cluster. Of two siblings, the one with the higher rank goes on. The
/// first difference decides:
///
/// 1. The later *stage*, which says how far the cluster has come. In rising order: `Untouched`, `Joined` (a member is
///    being added), `Written` (it has a write), and `Grown` (it has several voters).
/// 2. The newer source.
/// 3. Having served clients.
/// 4. The lower node id.
fn rank(info: RestoredClusterInfo, id: NodeId) -> impl Ord {
    (info.stage, info.base.map(log_recency_key), info.has_served, Reverse(id))
}

/// What this node's log and a peer's handshake say about restores.
impl PeerAdmission {
    /// Returns whether this node is the only voter of a restored cluster. A configuration's `era` counts its restores.
    pub(super) fn is_restored_sole_voter(&self) -> bool {
        self.log.newest.era > 0 && self.is_only_voter()
    }

    /// Returns what this node waits for before it serves. Only a restored node waits.
    pub fn sibling_wait(&self) -> SiblingWait {
        self.restore_wait
    }

    /// Returns what this node reports about its restored cluster in a handshake, or `None` if the cluster was not
    /// restored.
    pub(super) fn restored_info(&self) -> Option<RestoredClusterInfo> {
        if self.log.committed.era == 0 {
            return None;
        }

        // Only the sole voter reports the stages `Written` and `Untouched`. Its learners report `Joined`.
        let newest = &self.log.newest;
        let is_alone = self.is_only_voter();
        let stage = if newest.is_joint() || newest.voters().count() > 1 {
            RestoredClusterStage::Grown
        } else if is_alone && self.may_have_writes_since_restore() {
            RestoredClusterStage::Written
        } else if is_alone && newest.members.len() == 1 {
            RestoredClusterStage::Untouched
        } else {
            RestoredClusterStage::Joined
        };

        Some(RestoredClusterInfo {
            era: newest.era,
            stage,
            base: self.lineage.map(|lineage| lineage.base),
            has_served: self.lineage.is_none_or(|lineage| lineage.has_served),
            represents_cluster: self.log.has_leader() && (is_alone || stage == RestoredClusterStage::Grown),
        })
    }

    /// Returns what is known about the restore that this log began with, if there was a restore.
    pub fn restore_lineage(&self) -> Option<RestoreLineage> {
        self.lineage
    }

    /// Returns whether the log may hold a write since its restore. Also returns true for a log without a lineage.
    pub(super) fn may_have_writes_since_restore(&self) -> bool {
        self.lineage.is_none_or(|lineage| lineage.no_writes_through.is_none())
    }

    /// Returns the peer's cluster id if the peer's cluster and this node's cluster were restored separately: both were
    /// restored, and neither from the other.
    fn separately_restored_cluster_id(&self, contact: &PeerHandshake) -> Option<ClusterUuid> {
        let ours = &self.log.newest;
        let extension = contact.extension()?;
        let theirs = contact.handshake.cluster_id()?;

        let is_restored = extension.parent_id.is_some() || contact.hello().restored_info().is_some();
        let is_ours_or_parent = [ours.cluster_id(), ours.restored_from_cluster_id()].contains(&Some(theirs));
        let is_child = extension.parent_id == ours.cluster_id();
        let has_our_name = contact.hello().cluster == self.local.hello.cluster;

        let are_both_restored = ours.era > 0 && is_restored;
        (are_both_restored && has_our_name && !is_ours_or_parent && !is_child).then_some(theirs)
    }

    /// Returns whether the peer's cluster is a sibling of this node's cluster.
    ///
    /// Siblings name the same parent and have the same era. There is one exception: a sole voter names no parent when
    /// it dials, because the parent's id would fence a member of the parent that runs release 0.3.0. A caller that
    /// names no parent therefore counts as a sibling too.
    pub(super) fn has_same_parent(&self, contact: &PeerHandshake) -> bool {
        if self.separately_restored_cluster_id(contact).is_none() {
            return false;
        }

        let ours = &self.log.newest;
        let parent = contact.extension().and_then(|extension| extension.parent_id);
        let may_hide_parent = parent.is_none() && contact.dialled_address.is_none();
        let has_same_era = contact.hello().restored_info().is_none_or(|info| info.era == ours.era);
        (parent == ours.restored_from_cluster_id() || may_hide_parent) && has_same_era
    }
}

impl Membership {
    /// Records the sighting or the caller that a handshake shows, whether or not the handshake was admitted.
    pub(super) fn record_separately_restored_cluster(&mut self, contact: &PeerHandshake) {
        let is_sighting = self.is_sighting(contact);
        let siblings = &mut self.siblings;
        let seen_tick = self.now_tick;

        // Drop the earlier sighting of this process in two cases: the process now belongs to another cluster, or this
        // handshake is a newer sighting. Keep the sightings of all other processes.
        siblings.sightings.retain(|(_, id), sighting| {
            let is_other_process = *id != contact.id || sighting.socket != contact.socket;
            let is_same_cluster = contact.handshake.cluster_id() == Some(sighting.cluster);
            is_other_process || (is_same_cluster && !is_sighting)
        });

        let Some(cluster) = self.admission.separately_restored_cluster_id(contact) else { return };
        match contact.dialled_address.clone() {
            // This node has dialled the peer.
            Some(address) if is_sighting && siblings.sightings.len() < TRACKED_SIBLING_CLUSTERS_MAX => {
                let is_sibling = self.admission.has_same_parent(contact);
                let restored_info = contact.hello().restored_info();
                let has_dialled_us = siblings.callers.contains_key(&cluster);
                let sighting = Sighting {
                    cluster,
                    is_sibling,
                    restored_info,
                    socket: contact.socket,
                    seen_tick,
                    has_dialled_us,
                };
                siblings.sightings.insert((address, contact.id), sighting);
            }
            // The peer has dialled this node.
            None if siblings.callers.len() < TRACKED_SIBLING_CLUSTERS_MAX => {
                let new = Caller { first_tick: seen_tick, last_tick: seen_tick };
                siblings.callers.entry(cluster).or_insert(new).last_tick = seen_tick;
                for sighting in siblings.sightings.values_mut() {
                    sighting.has_dialled_us |= sighting.cluster == cluster;
                }
            }
            Some(_) | None => {}
        }
    }

    /// Returns whether a handshake may count as a sighting. This node must have dialled the peer, at an address on its
    /// command line.
    ///
    /// A sole voter also dials its learners, and a learner's former machine may now run a trial. At such an address
    /// only a sibling counts, and only while it dials this node too.
    fn is_sighting(&self, contact: &PeerHandshake) -> bool {
        let Some(address) = &contact.dialled_address else { return false };
        let is_caller =
            contact.handshake.cluster_id().is_some_and(|id| self.siblings.callers.contains_key(&id));
        self.admission.local.lists(address) || (is_caller && self.admission.has_same_parent(contact))
    }

    /// Records that a node has answered at an address from the command line.
    pub(super) fn on_seed_answered(&mut self, address: &Address) {
        self.siblings.unanswered.remove(address);
        self.siblings.twin_addresses.remove(address);
    }

    /// Probes an address at which this node's own id has answered. The responder is either this node itself, or another
    /// node with the same command line.
    pub(super) fn probe_same_id_seed(&mut self, address: Address, effects: &mut impl MembershipEffects) {
        let siblings = &mut self.siblings;
        let is_awaited = siblings.unanswered.contains(&address) || siblings.twin_addresses.contains(&address);
        if is_awaited && !siblings.probing.contains(&address) {
            siblings.probing.insert(address.clone());
            effects.probe_address(address);
        }
    }

    /// Handles the result of a probe that [`Self::probe_same_id_seed`] has started. Ignores any other probe.
    pub(super) fn on_same_id_probe(&mut self, address: &Address, responder: &AddressProbeResult) {
        let was_asked = self.siblings.probing.remove(address);
        if !was_asked {
            return;
        }
        let AddressProbeResult::Node { cluster_id, .. } = responder else { return };

        // The responder is a twin unless it belongs to this node's cluster or to the parent, which a trial is expected
        // to find.
        let ours = &self.admission.log.newest;
        let is_twin = cluster_id.is_some()
            && ![ours.cluster_id(), ours.restored_from_cluster_id()].contains(cluster_id);

        self.on_seed_answered(address);
        if is_twin && self.admission.restore_wait != SiblingWait::Nothing {
            self.siblings.twin_addresses.insert(address.clone());
        }
    }

    /// Learns the base of the restore from a peer of the same cluster. A member that has joined after the restore has
    /// no lineage of its own, but must report the base to a sibling that starts late.
    pub(super) fn learn_restore_base(
        &mut self,
        contact: &PeerHandshake,
        effects: &mut impl MembershipEffects,
    ) {
        let is_wanted =
            self.admission.lineage.is_none() && self.admission.is_same_cluster(contact) == Some(true);
        if let Some(base) = contact.hello().restored_info().and_then(|info| info.base)
            && is_wanted
        {
            let lineage = RestoreLineage::for_joined_cluster(&self.admission.log.newest, base);
            self.admission_mut().lineage = Some(lineage);
            self.store_lineage(lineage, effects);
        }
    }

    /// Inspects a command that is about to be applied to a restored log without writes, and records whether it is the
    /// first write.
    pub(super) fn note_client_write(&mut self, entry: &Entry, map: &StateMachine) {
        if lineage::is_client_write(entry, map.limits()) {
            self.mark_written();
        }
    }

    /// Records in memory that the restored log has a write. The file `LINEAGE` needs no update, because it only covers
    /// earlier entries.
    fn mark_written(&mut self) {
        if let Some(lineage) = &mut self.admission_mut().lineage {
            lineage.no_writes_through = None;
        }
    }

    /// Decides whether a restored node serves, waits or stops, given the other restored clusters that it knows of. Runs
    /// on every tick, and after every event about a peer.
    pub(super) fn resolve_restored_sibling_conflicts(
        &mut self,
        raft: &Raft,
        effects: &mut impl MembershipEffects,
    ) {
        let is_restored = raft.configuration().era > 0;
        if !is_restored || self.fault.is_some() {
            return;
        }

        // Bring the log summary in `admission` up to date. The order of the steps below matters: the rank depends on
        // the writes, and the wait depends on the rank and on the sightings that remain.
        self.refresh_from_raft(raft, effects);

        // A new voter, or an operator's change of the configuration, counts as a write.
        if let Some(lineage) = self.unwritten_lineage()
            && !lineage.has_restored_configuration(raft.configuration())
        {
            self.mark_written();
        }

        self.expire_sightings_and_callers();
        self.update_restore_wait();

        // Stop only once the whole log is applied, because an entry that is not applied yet may be a write.
        let is_all_applied = self.commit_marks.own_term_applied_index() == Some(raft.last_index());
        if is_all_applied
            && let Some((verdict, sibling)) = self.most_severe_sibling_verdict()
            && verdict.stops_this_node()
        {
            self.stop_for_sibling(verdict, &sibling, raft.last_index(), effects);
        }

        // Having served raises this node's rank, which must survive a restart.
        let serves = self.admission.restore_wait == SiblingWait::Nothing && self.fault.is_none();
        if serves
            && let Some(mut lineage) = self.unwritten_lineage()
            && !lineage.has_served
        {
            lineage.has_served = true;
            self.store_lineage(lineage, effects);
        }

        // Give the network the changes that were made above.
        self.refresh_from_raft(raft, effects);
    }

    /// Forgets the restored clusters that have not been heard from recently.
    fn expire_sightings_and_callers(&mut self) {
        let now = self.now_tick;
        let own_id = self.node_id();
        let own_info = self.admission.restored_info();
        let local = &self.admission.local;
        let sighting_ttl = SIBLING_CLUSTER_TTL_TICKS.max(self.siblings.startup_wait_ticks);

        self.siblings.sightings.retain(|(address, id), sighting| {
            if now < sighting.seen_tick + sighting_ttl {
                return true;
            }

            // The sighting is old. Keep it only if this node must go on waiting while the sibling is down: the command
            // line lists the sibling, the sibling may have acknowledged writes, and it leaves the decision to the
            // operator.
            let Some(ours) = own_info else { return false };
            let verdict = judge_restored_sibling_cluster(ours, own_id, *id, sighting, false);
            local.lists(address)
                && sighting.may_have_acknowledged_writes()
                && verdict == Some(SiblingClusterVerdict::AwaitOperator)
        });
        self.siblings.callers.retain(|_, caller| now < caller.last_tick + SIBLING_CLUSTER_TTL_TICKS);

        // A cluster with several voters dials its addresses while it has a caller, so that a late sibling learns
        // that it is listed.
        let has_caller = !self.siblings.callers.is_empty();
        if self.admission.has_restored_caller != has_caller {
            self.admission_mut().has_restored_caller = has_caller;
        }
    }

    /// Returns the lineage of a restored log that has no write yet, or `None` for any other log.
    fn unwritten_lineage(&self) -> Option<RestoreLineage> {
        self.admission.lineage.filter(|lineage| lineage.no_writes_through.is_some())
    }

    /// Prepares for a snapshot at the applied index `index`. Returns `false` if the disk is full, and the snapshot must
    /// wait.
    ///
    /// The snapshot replaces the entries which show that a restored log has no write, so `LINEAGE` must record that
    /// fact first.
    pub fn prepare_for_snapshot(&mut self, index: Index, effects: &mut impl MembershipEffects) -> bool {
        let Some(mut lineage) = self.unwritten_lineage() else { return true };
        // The file already vouches for all the entries that the snapshot replaces.
        if lineage.no_writes_through >= Some(index) {
            return true;
        }

        lineage.no_writes_through = Some(index);
        self.store_lineage(lineage, effects)
    }

    /// Returns the most severe verdict among all sightings, and a description of the node that causes it.
    fn most_severe_sibling_verdict(&self) -> Option<(SiblingClusterVerdict, String)> {
        if !self.admission.is_restored_sole_voter() {
            return None;
        }
        let ours = self.admission.restored_info()?;
        let own_id = self.node_id();

        // Among equal verdicts, name the node with the lowest id.
        let siblings = &self.siblings;
        let verdicts = siblings.sightings.iter().filter_map(|((address, id), sighting)| {
            let is_mutual = siblings.callers.contains_key(&sighting.cluster);
            let verdict = judge_restored_sibling_cluster(ours, own_id, *id, sighting, is_mutual)?;
            Some((verdict, Reverse(id), address, sighting.cluster))
        });
        let (verdict, Reverse(id), address, cluster) = verdicts.max()?;
        Some((verdict, format!("node {id} at {address} was restored too, as cluster {cluster}")))
    }

    /// Returns whether a restored node has just begun to call, and this node has yet to dial it back. The caller may be
    /// a sibling with a newer source.
    fn has_new_restored_caller(&self) -> bool {
        let Siblings { callers, sightings, .. } = &self.siblings;
        let is_new = |(cluster, caller): (&ClusterUuid, &Caller)| {
            self.now_tick < caller.first_tick + SIBLING_CALLER_DIAL_BACK_TICKS
                && sightings.values().all(|sighting| sighting.cluster != *cluster)
        };
        !self.admission.may_have_writes_since_restore() && callers.iter().any(is_new)
    }

    /// Returns whether a change of members must wait, because the change could make this node outrank a sibling that
    /// should go on.
    pub(super) fn siblings_delay_change(&self) -> bool {
        self.siblings.waits_for.is_some() || self.has_new_restored_caller()
    }

    /// Decides whether this node serves, and logs each new reason why it does not.
    pub(super) fn update_restore_wait(&mut self) {
        // Stop waiting for silent addresses after the startup wait. A new caller extends it, to be dialled back.
        let mut deadline = self.siblings.startup_wait_ticks;
        if self.has_new_restored_caller() {
            deadline += SIBLING_CALLER_DIAL_BACK_TICKS;
        }
        if self.now_tick >= deadline || !self.admission.is_restored_sole_voter() {
            self.siblings.unanswered.clear();
        }

        let own = self.node_id();
        let (wait, reason) = self.current_restore_wait();
        let is_new_wait = wait != self.admission.restore_wait;
        let is_new_reason = reason != self.siblings.waits_for;
        match &reason {
            Some(message) if wait == SiblingWait::Sibling && is_new_reason => tracing::warn!("{message}"),
            Some(message) if is_new_wait => tracing::info!("{message}"),
            None if is_new_wait => tracing::info!("node {own} was restored, and serves now"),
            Some(_) | None => {}
        }

        self.siblings.waits_for = reason;
        if is_new_wait {
            self.admission_mut().restore_wait = wait;
        }
    }

    /// Returns what this node has to wait for, and the reason in words if it has to wait at all.
    fn current_restore_wait(&self) -> (SiblingWait, Option<String>) {
        let own = self.node_id();

        if let Some((verdict, sibling)) = self.most_severe_sibling_verdict() {
            let message = if verdict == SiblingClusterVerdict::AwaitOperator {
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
            return (SiblingWait::Sibling, Some(message));
        }

        if !self.siblings.twin_addresses.is_empty() {
            let twins: Vec<&str> = self.siblings.twin_addresses.iter().map(Address::as_str).collect();
            let message = format!(
                "node {own} was restored, and does not serve: a node of another cluster has the same id at {}; keep one of them, \
                 and start the others with their own ids, new data directories and `NodeOptions::join`",
                twins.join(", ")
            );
            return (SiblingWait::Sibling, Some(message));
        }

        if !self.siblings.unanswered.is_empty() {
            let silent: Vec<&str> = self.siblings.unanswered.iter().map(Address::as_str).collect();
            let message = format!(
                "node {own} was restored, and looks for other restored nodes: it serves after an answer from {}, or once \
                 its startup wait is over",
                silent.join(", ")
            );
            return (SiblingWait::Answers, Some(message));
        }

        (SiblingWait::Nothing, None)
    }

    /// Stops this node in favour of a sibling. The node gives way if the verdict allows that, and is fenced otherwise.
    ///
    /// `sibling` describes the sibling for the operator. `applied` is the log's last index, up to which all entries are
    /// applied.
    fn stop_for_sibling(
        &mut self,
        verdict: SiblingClusterVerdict,
        sibling: &str,
        applied: Index,
        effects: &mut impl MembershipEffects,
    ) {
        let own = self.admission.incarnation().id;
        let why = match (verdict, self.admission.lineage) {
            // Giving way moves this node's files to the folder `damaged`, which must not hold earlier files.
            (SiblingClusterVerdict::Yield, Some(mut lineage)) if self.quarantine.is_none() => {
                lineage.has_yielded = true;
                if lineage.no_writes_through.is_some() {
                    lineage.no_writes_through = Some(applied);
                }

                // On a full disk, a later tick tries again.
                let is_stored = self.store_lineage(lineage, effects);
                if is_stored {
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
            effects,
        );
    }

    /// Writes `LINEAGE`, and returns whether that succeeded. Handshakes report the new content only after it is
    /// durable.
    fn store_lineage(&mut self, lineage: RestoreLineage, effects: &mut impl MembershipEffects) -> bool {
        if self.now_tick < self.siblings.next_store_tick {
            return false;
        }

        let stored = effects.store_state_file(StateFileWrite::Lineage(lineage));
        match &stored {
            Ok(()) => self.admission_mut().lineage = Some(lineage),
            Err(StateFileError::NoSpace) => {
                self.siblings.next_store_tick = self.now_tick + CLUSTER_FILE_RETRY_TICKS
            }
            Err(StateFileError::Failed(why)) => self.fault = Some(StopReason::Storage(why.clone())),
        }
        stored.is_ok()
    }

    /// Returns whether the files in the folder `damaged` are a restored copy that has given way, and this node's
    /// cluster has every entry of that copy.
    pub(super) fn cluster_covers_quarantine(&self) -> bool {
        let Some(quarantine) = self.quarantine else { return false };
        let (Some(ours), Some(copy)) = (self.admission.lineage, quarantine.lineage) else { return false };
        copy.has_yielded && ours.includes_entries_of(&copy)
    }
}
