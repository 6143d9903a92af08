//! Clusters that were restored from one parent are *siblings*, as when one backup is restored on every machine. Only one may serve.
//!
//! A restored node that is the only voter keeps dialling the addresses on its command line. It serves once all have answered, or its
//! startup wait is over. Siblings rank by their [`Progress`], then by the newer source, then by having served, then by the lower node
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
//! No member dials a trial. So a trial has no effect on them, and is never drawn into their cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use raftmap_storage::types::{Entry, NodeId};

use super::addresses::Responder;
use super::admission::Admission;
use super::files::{NotStored, StateFile};
use super::lineage::{self, Lineage, recency};
use super::peers::Contact;
use super::{Membership, RETRY_EVERY};
use crate::kv::StateMachine;
use crate::node::host::MembershipEffects;
use crate::node::stop::StopReason;
use crate::raft::Raft;
use crate::raft::membership::configuration::{Address, ClusterUuid, MEMBERS_MAX};
use crate::wire::restored::{Account, Progress};

/// Ticks for which a sibling that no longer answers still counts, unless the startup wait is longer: it may be restarting.
const SIBLING_LASTS: u64 = 500;
/// Ticks within which this node has dialled a new caller, if that is at one of its addresses.
const DIALLED_WITHIN: u64 = 200;
/// Maximum of the siblings that are remembered, and of the callers.
const REMEMBERED_MAX: usize = 4 * MEMBERS_MAX;

/// What a restored node waits for before it serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Awaits {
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
    wait: u64,
    /// The addresses that have not answered in this run.
    unanswered: BTreeSet<Address>,
    /// The addresses at which a node of another cluster has this node's id. No wait ends for these.
    twins: BTreeSet<Address>,
    /// The addresses at which this node's id has answered, while they are probed.
    probed: BTreeSet<Address>,
    /// The restored nodes that this node has dialled lately.
    dialled: BTreeMap<(Address, NodeId), Sighting>,
    /// The restored clusters that have dialled this node lately: at which tick first, and at which last.
    callers: BTreeMap<ClusterUuid, (u64, u64)>,
    /// Why this node does not serve.
    pub(super) waits_for: Option<String>,
    /// The tick before which `LINEAGE` is not written again: the disk was full.
    stores_from: u64,
}

/// A member of another restored cluster, as it answered a dial.
#[derive(Clone, Copy, Debug)]
struct Sighting {
    cluster: ClusterUuid,
    is_sibling: bool,
    account: Option<Account>,
    socket: SocketAddr,
    at: u64,
    /// Its cluster was dialling this node then, or has since.
    has_called: bool,
}

impl Sighting {
    /// Whether it is of a sibling that may have acknowledged writes.
    fn has_served(&self) -> bool {
        self.is_sibling && self.account.is_none_or(|account| account.has_served && account.speaks_for_cluster)
    }
}

/// The consequence of a sighting for this node, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    /// The other one is expected to give way.
    Outlast,
    /// An operator must decide.
    Defer,
    /// This node has the newer source, and must keep it.
    KeepNewer,
    /// This node has writes, and must keep them.
    KeepWrites,
    GiveWay,
}

impl Siblings {
    pub(super) fn new(admission: &Admission, wait: u64) -> Self {
        let unanswered = admission.sought.iter().filter(|_| admission.is_restored_alone()).cloned().collect();
        Self {
            wait,
            unanswered,
            dialled: BTreeMap::new(),
            callers: BTreeMap::new(),
            twins: BTreeSet::new(),
            probed: BTreeSet::new(),
            waits_for: None,
            stores_from: 0,
        }
    }
}

/// Implements the table in the module documentation. `is_mutual`: the other cluster has dialled this node.
fn verdict(own: (Account, NodeId), peer: NodeId, sighting: &Sighting, is_mutual: bool) -> Option<Verdict> {
    let (ours, has_writes) = (own.0, own.0.progress >= Progress::Written);
    if !sighting.is_sibling {
        return (is_mutual && !has_writes).then_some(Verdict::Defer);
    }
    let Some(theirs) = sighting.account else { return Some(Verdict::Defer) };
    let rank = |(it, id): (Account, NodeId)| (it.progress, it.base.map(recency), it.has_served, Reverse(id));
    if rank((theirs, peer)) < rank(own) {
        // It takes this node for a trial, and will not give way.
        if sighting.has_served() && !sighting.has_called {
            return Some(Verdict::Defer);
        }
        return (!has_writes).then_some(Verdict::Outlast);
    }
    // What is left of an earlier restore may have lost its quorum too.
    if !theirs.speaks_for_cluster {
        return (!has_writes).then_some(Verdict::Defer);
    }
    Some(match ours.base.zip(theirs.base) {
        _ if !is_mutual => Verdict::Defer,
        _ if has_writes => Verdict::KeepWrites,
        Some((ours, theirs)) if recency(ours) > recency(theirs) => Verdict::KeepNewer,
        Some(_) => Verdict::GiveWay,
        None => Verdict::Defer,
    })
}

impl Admission {
    /// Whether this node is the only voter of a restored cluster.
    pub(super) fn is_restored_alone(&self) -> bool {
        self.log.newest.era > 0 && self.is_only_voter()
    }

    /// What this node waits for before it serves, if it was restored.
    pub fn awaits(&self) -> Awaits {
        self.awaits
    }

    /// What this node tells of its cluster, if that was restored.
    pub(super) fn account(&self) -> Option<Account> {
        let (newest, is_alone) = (&self.log.newest, self.is_only_voter());
        let progress = if newest.is_joint() || newest.voters().count() > 1 {
            Progress::Grown
        } else if is_alone && !self.is_unwritten() {
            Progress::Written
        } else if is_alone && newest.members.len() == 1 {
            Progress::Untouched
        } else {
            Progress::Joined
        };
        (self.log.settled.era > 0).then(|| Account {
            era: newest.era,
            progress,
            base: self.lineage.map(|lineage| lineage.base),
            has_served: self.lineage.is_none_or(|lineage| lineage.has_served),
            speaks_for_cluster: self.log.has_leader && (is_alone || progress == Progress::Grown),
        })
    }

    /// Whether the log is known to hold no write since its restore.
    pub(super) fn is_unwritten(&self) -> bool {
        self.lineage.is_some_and(|lineage| lineage.unwritten_through.is_some())
    }

    /// The peer's cluster, if both it and this node's were restored, and neither from the other.
    fn restored_beside(&self, contact: &Contact) -> Option<ClusterUuid> {
        let (ours, said, theirs) = (&self.log.newest, contact.extension()?, contact.handshake.cluster_id()?);
        let is_restored = said.parent_id.is_some() || contact.hello().account().is_some();
        let is_in_line = [ours.cluster_id(), ours.parent_id()].contains(&Some(theirs))
            || said.parent_id == ours.cluster_id();
        let has_our_ca = contact.hello().cluster == self.own.hello.cluster;
        (ours.era > 0 && is_restored && !is_in_line && has_our_ca).then_some(theirs)
    }

    /// Whether the peer's cluster is a sibling of this node's. A sole voter tells its parent only when it is dialled.
    pub(super) fn is_sibling(&self, contact: &Contact) -> bool {
        let (ours, era) = (&self.log.newest, contact.hello().account().map(|account| account.era));
        let parent = contact.extension().and_then(|said| said.parent_id);
        self.restored_beside(contact).is_some()
            && (parent == ours.parent_id() || parent.is_none() && contact.dialled.is_none())
            && era.is_none_or(|era| era == ours.era)
    }
}

impl Membership {
    /// Takes in a handshake, whether or not it was admitted.
    pub(super) fn note_sibling(&mut self, contact: &Contact) {
        let (siblings, at) = (&mut self.siblings, self.now);
        siblings.dialled.retain(|(_, id), sighting| {
            (*id, sighting.socket) != (contact.id, contact.socket) || {
                // A call tells too little to replace what a dial has shown of the same cluster.
                contact.dialled.is_none() && contact.handshake.cluster_id() == Some(sighting.cluster)
            }
        });
        let Some(cluster) = self.admission.restored_beside(contact) else { return };
        match contact.dialled.clone() {
            Some(address) if siblings.dialled.len() < REMEMBERED_MAX => {
                let (is_sibling, account) = (self.admission.is_sibling(contact), contact.hello().account());
                let has_called = siblings.callers.contains_key(&cluster);
                let sighting =
                    Sighting { cluster, is_sibling, account, socket: contact.socket, at, has_called };
                siblings.dialled.insert((address, contact.id), sighting);
            }
            None if siblings.callers.len() < REMEMBERED_MAX => {
                siblings.callers.entry(cluster).or_insert((at, at)).1 = at;
                siblings
                    .dialled
                    .values_mut()
                    .for_each(|sighting| sighting.has_called |= sighting.cluster == cluster);
            }
            Some(_) | None => {}
        }
    }

    /// Somebody has answered at this address.
    pub(super) fn note_answer(&mut self, address: &Address) {
        self.siblings.unanswered.remove(address);
        self.siblings.twins.remove(address);
    }

    /// This node's id has answered at this address: the node itself, or another with the same command line.
    pub(super) fn note_own_id(&mut self, address: Address, host: &mut impl MembershipEffects) {
        let siblings = &mut self.siblings;
        if (siblings.unanswered.contains(&address) || siblings.twins.contains(&address))
            && siblings.probed.insert(address.clone())
        {
            host.probe(address);
        }
    }

    /// A probe has ended.
    pub(super) fn note_probed(&mut self, address: &Address, responder: &Responder) {
        let was_asked = self.siblings.probed.remove(address);
        let (Responder::Node { cluster_id, .. }, true) = (responder, was_asked) else { return };
        // A trial finds the cluster that it was restored from.
        let ours = &self.admission.log.newest;
        let is_twin = cluster_id.is_some() && ![ours.cluster_id(), ours.parent_id()].contains(cluster_id);
        self.note_answer(address);
        if is_twin && self.admission.awaits != Awaits::Nothing {
            self.siblings.twins.insert(address.clone());
        }
    }

    /// A member of a restored cluster learns the base from its peers, so that any of them can tell it to a late sibling.
    pub(super) fn learn_base(&mut self, contact: &Contact, host: &mut impl MembershipEffects) {
        let is_wanted =
            self.admission.lineage.is_none() && self.admission.is_same_cluster(contact) == Some(true);
        if let Some(base) = contact.hello().account().and_then(|account| account.base).filter(|_| is_wanted) {
            let lineage = Lineage::joined(&self.admission.log.newest, base);
            self.admission_mut().lineage = Some(lineage);
            self.store_lineage(lineage, host);
        }
    }

    /// This command is applied next, to a log that has no write so far.
    pub(super) fn note_write(&mut self, entry: &Entry, map: &StateMachine) {
        if lineage::is_write(entry, map.limits()) {
            self.set_written();
        }
    }

    fn set_written(&mut self) {
        self.admission_mut().lineage.iter_mut().for_each(|lineage| lineage.unwritten_through = None);
    }

    /// Decides whether this node serves, waits or stops.
    pub(super) fn tend_siblings(&mut self, raft: &Raft, host: &mut impl MembershipEffects) {
        if raft.configuration().era == 0 || self.fault.is_some() {
            return;
        }
        self.look_at_raft(raft, host);
        let is_changed = |lineage: Lineage| !lineage.is_unchanged_by(raft.configuration());
        if self.admission.is_unwritten() && self.admission.lineage.is_some_and(is_changed) {
            self.set_written();
        }
        let own = self.admission.account().map(|account| (account, self.admission.incarnation().id));
        let (now, Siblings { wait, dialled, callers, .. }) = (self.now, &mut self.siblings);
        dialled.retain(|(_, id), sighting| {
            let defers = |own| verdict(own, *id, sighting, false) == Some(Verdict::Defer);
            now < sighting.at + SIBLING_LASTS.max(*wait) || sighting.has_served() && own.is_some_and(defers)
        });
        callers.retain(|_, (_, last)| now < *last + SIBLING_LASTS);
        // A grown cluster dials only so that a late sibling learns that it is listed.
        let is_called = !callers.is_empty();
        if self.admission.is_called != is_called {
            self.admission_mut().is_called = is_called;
        }
        self.decide_wait();
        // An entry that is not applied yet may be a write.
        let applied = self.marks.applied_index().filter(|applied| *applied == raft.last_index());
        match self.gravest().filter(|_| applied.is_some()) {
            Some((verdict @ (Verdict::KeepNewer | Verdict::KeepWrites | Verdict::GiveWay), whom)) => {
                self.stop_for_sibling(verdict, &whom, host)
            }
            Some((Verdict::Outlast | Verdict::Defer, _)) | None => {}
        }
        if let Some(before) =
            self.admission.lineage.filter(|_| self.admission.is_unwritten() && self.fault.is_none())
        {
            // A snapshot may replace the entries that show that there is no write.
            let through = applied.filter(|_| now.is_multiple_of(RETRY_EVERY)).max(before.unwritten_through);
            let mut lineage = before;
            lineage.unwritten_through = through;
            lineage.has_served |= self.admission.awaits == Awaits::Nothing;
            if lineage != before {
                self.store_lineage(lineage, host);
            }
        }
        self.look_at_raft(raft, host);
    }

    /// The gravest consequence of all sightings, and the node that causes it, in words.
    fn gravest(&self) -> Option<(Verdict, String)> {
        let account = self.admission.account().filter(|_| self.admission.is_restored_alone())?;
        let (own, siblings) = ((account, self.admission.incarnation().id), &self.siblings);
        let verdicts = siblings.dialled.iter().filter_map(|((address, id), sighting)| {
            let is_mutual = siblings.callers.contains_key(&sighting.cluster);
            Some((verdict(own, *id, sighting, is_mutual)?, Reverse(id), address, sighting.cluster))
        });
        let (verdict, Reverse(id), address, cluster) = verdicts.max()?;
        Some((verdict, format!("node {id} at {address} was restored too, as cluster {cluster}")))
    }

    /// Whether a restored node has begun to call, and may be a sibling with a newer source that this node is about to dial.
    fn has_new_caller(&self) -> bool {
        let Siblings { callers, dialled, .. } = &self.siblings;
        let is_new = |(cluster, (first, _)): (&ClusterUuid, &(u64, u64))| {
            self.now < first + DIALLED_WITHIN && dialled.values().all(|sighting| sighting.cluster != *cluster)
        };
        self.admission.is_unwritten() && callers.iter().any(is_new)
    }

    /// Whether a change of members must wait: it would make this node outrank a sibling that should go on.
    pub(super) fn awaits_siblings(&self) -> bool {
        self.siblings.waits_for.is_some() || self.has_new_caller()
    }

    /// Decides whether this node serves, and logs each new reason why not.
    pub(super) fn decide_wait(&mut self) {
        let wait = self.siblings.wait + if self.has_new_caller() { DIALLED_WITHIN } else { 0 };
        if self.now >= wait || !self.admission.is_restored_alone() {
            self.siblings.unanswered.clear();
        }
        let own = self.admission.incarnation().id;
        let (awaits, waits_for) = match self.gravest() {
            Some((Verdict::Defer, whom)) => (
                Awaits::Sibling,
                Some(format!(
                    "node {own} was restored, and does not serve: {whom}; if this lasts, stop the one that is not wanted, restart \
                     the other, and start the first with a new data directory and `NodeOptions::join`; start a trial without the members' addresses"
                )),
            ),
            Some((_, whom)) => (
                Awaits::Sibling,
                Some(format!(
                    "node {own} was restored, and does not serve yet: {whom}; one of the two joins the other, if each has the \
                     other's address in `NodeOptions::join`"
                )),
            ),
            None if !self.siblings.twins.is_empty() => {
                let twins: Vec<&str> = self.siblings.twins.iter().map(Address::as_str).collect();
                let words = format!(
                    "node {own} was restored, and does not serve: a node of another cluster has the same id at {}; keep one of them, \
                     and start the others with their own ids, new data directories and `NodeOptions::join`",
                    twins.join(", ")
                );
                (Awaits::Sibling, Some(words))
            }
            None if self.siblings.unanswered.is_empty() => (Awaits::Nothing, None),
            None => {
                let silent: Vec<&str> = self.siblings.unanswered.iter().map(Address::as_str).collect();
                let words = format!(
                    "node {own} was restored, and looks for other restored nodes: it serves after an answer from {}, or once \
                     its startup wait is over",
                    silent.join(", ")
                );
                (Awaits::Answers, Some(words))
            }
        };
        let (before, is_new) = (self.admission.awaits, waits_for != self.siblings.waits_for);
        match (&waits_for, awaits) {
            (Some(words), Awaits::Sibling) if is_new => tracing::warn!("{words}"),
            (Some(words), _) if awaits != before => tracing::info!("{words}"),
            (None, _) if awaits != before => tracing::info!("node {own} was restored, and serves now"),
            _ => {}
        }
        self.siblings.waits_for = waits_for;
        if awaits != before {
            self.admission_mut().awaits = awaits;
        }
    }

    fn stop_for_sibling(&mut self, verdict: Verdict, whom: &str, host: &mut impl MembershipEffects) {
        let own = self.admission.incarnation().id;
        let why = match (verdict, self.admission.lineage) {
            (Verdict::GiveWay, Some(mut lineage)) if self.quarantine.is_none() => {
                lineage.gives_way = true;
                if self.store_lineage(lineage, host) {
                    self.fault = Some(StopReason::GaveWay(format!(
                        "{whom}, and goes on: node {own} has no writes of its own, so at its next start it sets its copy aside and \
                         joins that cluster"
                    )));
                }
                return;
            }
            (Verdict::GiveWay, _) => {
                format!("the files in `damaged` of node {own} leave no room to set its copy aside")
            }
            (Verdict::KeepNewer, _) => {
                format!(
                    "node {own} was restored from a newer source, and may have writes that the other cluster lacks"
                )
            }
            (Verdict::KeepWrites | Verdict::Outlast | Verdict::Defer, _) => {
                format!("node {own} has writes of its own, which the other cluster lacks")
            }
        };
        self.fence(
            &format!(
                "{whom}, and goes on, but {why}; to join that cluster, keep this data directory, and start node {own} with a new one \
                 and `NodeOptions::join`"
            ),
            host,
        );
    }

    /// Writes `LINEAGE`, and only then tells others what it says. Returns whether it did.
    fn store_lineage(&mut self, lineage: Lineage, host: &mut impl MembershipEffects) -> bool {
        if self.now < self.siblings.stores_from {
            return false;
        }
        let stored = host.store(StateFile::Lineage(lineage));
        match &stored {
            Ok(()) => self.admission_mut().lineage = Some(lineage),
            Err(NotStored::NoSpace) => self.siblings.stores_from = self.now + RETRY_EVERY,
            Err(NotStored::Failed(why)) => self.fault = Some(StopReason::Storage(why.clone())),
        }
        stored.is_ok()
    }

    /// Whether the quarantined files are a restored copy that has given way, and this node's cluster has all that it had.
    pub(super) fn has_replaced_copy(&self) -> bool {
        let copy = self.quarantine.and_then(|quarantine| quarantine.lineage).filter(|copy| copy.gives_way);
        self.admission.lineage.zip(copy).is_some_and(|(ours, copy)| ours.covers(&copy))
    }
}
