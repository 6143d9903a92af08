//! Decides which cluster this node belongs to, and which peers it talks to.
//!
//! Raft assumes that every peer belongs to the same cluster and never loses its log. Operators break these assumptions:
//! they wipe, copy and restore data directories, and mistype addresses. [`Membership`] stands between the network and
//! the Raft core, and keeps such mistakes from costing data. It does no I/O. The replica calls it on ticks and network
//! events, it acts through [`MembershipEffects`], and the simulator runs it unchanged.
//!
//! A node takes these steps:
//!
//! 1. *Admission*: the node exchanges handshakes with each peer, and refuses peers of other clusters (`admission`).
//! 2. *Bootstrap*: if the node is *empty*, which means that it has no log, and no cluster exists, it writes the first
//!    entry of a new log (`bootstrap`, `init`). The new cluster gets a random *cluster id* (`cluster_id`).
//! 3. *Join*: if a cluster exists, the node asks the leader to add it instead (`join`).
//! 4. If a peer proves that this node's log conflicts with the cluster's log, the node is *fenced*: it stops, keeps its
//!    files, and refuses to start again.
//!
//! Names in capitals, such as `CLUSTER`, are small state files beside the log (`files`). `docs/internals/membership.md`
//! has the whole design.
//!
//! # Where the methods are
//!
//! This file holds the state, the constructor, [`Membership::tick`] and [`Membership::refresh_from_raft`]. Each other
//! topic adds its methods to [`Membership`] in its own submodule:
//!
//! | submodule     | topic                                                     | its fields        |
//! |---------------|-----------------------------------------------------------|-------------------|
//! | `connections` | handles handshakes and disconnects                        | `admission.peers` |
//! | `bootstrap`   | decides whether to begin a new log                        | `bootstrap*`      |
//! | `cluster_id`  | learns the cluster id, and keeps it in `CLUSTER`          | `cluster_record`  |
//! | `join`        | asks the leader to add this node                          | `join`            |
//! | `addresses`   | checks that members are at the addresses that they claim  | `addresses`       |
//! | `commit_mark` | protects a committed entry from a leader that has lost it | `commit_marks`    |
//! | `siblings`    | lets only one of several restored clusters serve          | `siblings`        |
//! | `downgrade`   | warns when the way back to an older release closes        | `*version*`       |
//!
//! # Terms
//!
//! - A *tick* is 10 ms, and a *run* lasts from one start of the node to its stop.
//! - The *cluster version* is the format of the log. The leader raises it once all members support a newer format.
//!   Version 1, that of release 0.1.0, has fixed members ("static membership").
//! - A node is *suspended* while another process runs from a copy of its data directory. It takes no part in Raft.
//! - *Siblings* are clusters that were restored separately from one lost cluster. Only one of them may go on.
//! - The *admission state* ([`PeerAdmission`]) is the part of this state that handshakes depend on. The network has its
//!   own copy, which is replaced after each change.
//!
//! # The invariant
//!
//! Every acknowledged write belongs to one cluster id, and no node truncates, overwrites or deletes that write because
//! of another cluster or a second process of one member. A node that knows of an existing log therefore never
//! bootstraps, and a node in doubt stops and keeps its files.

mod addresses;
mod admin_requests;
mod admission;
mod bootstrap;
mod cluster_id;
mod cluster_name;
mod commit_mark;
mod connections;
mod downgrade;
pub mod files;
pub mod id_entry;
mod init;
mod join;
pub mod lineage;
mod peers;
mod repair;
mod resources;
pub(in crate::node) mod revocation;
mod siblings;
#[cfg(test)]
pub(in crate::node) mod tests;

use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::NodeId;

pub use self::addresses::AddressProbeResult;
use self::addresses::AddressProbeTracker;
use self::admission::{AdmissionLogSummary, legacy};
pub use self::admission::{HandshakeRefusal, HandshakeRefusalCause, LocalHandshake, PeerAdmission};
use self::commit_mark::CommitMarkTracker;
pub use self::connections::PeerEvent;
use self::files::{ClusterRecord, PeerStartRecords, StateFileWrite};
use self::join::JoinState;
pub use self::join::{LeaderResponse, RequestToLeader};
use self::lineage::RestoreLineage;
pub use self::peers::PeerHandshake;
use self::peers::{Peer, PeerTable};
pub use self::repair::{MemberRecord, check_may_quarantine};
pub use self::siblings::SiblingWait;
use self::siblings::Siblings;
use crate::kv::StateMachine;
use crate::node::core::effects::{MeasurementEffects, MembershipEffects};
use crate::node::core::stop::StopReason;
use crate::raft::entry::BootstrapEntry;
use crate::raft::membership::configuration::{Address, ClusterUuid};
use crate::raft::membership::request::JoinerWantedRole;
use crate::raft::{Raft, Version};
use crate::wire::cluster::{ClusterInfo, CommittedEntryFingerprint};

/// The ticks between two attempts to write `CLUSTER` or `LINEAGE` on a full disk (1 s). Other periodic upkeep runs at
/// the same interval.
const CLUSTER_FILE_RETRY_TICKS: u64 = 100;

/// The ticks between two checks of this node's memory limit (3 s). The limit may change while the node runs.
const MEMORY_CHECK_INTERVAL_TICKS: u64 = 300;

/// The membership settings that a node starts with.
#[derive(Clone, Debug)]
pub struct MembershipSettings {
    /// The parts of this node's handshake that come from its settings.
    pub local: LocalHandshake,
    /// The address of this node's socket, or `None` if the node has no network.
    pub listen: Option<SocketAddr>,
    /// The data directory's path, for messages.
    pub dir: String,
    /// The role that this node requests when it joins: voter or learner.
    pub wanted_role: JoinerWantedRole,
    /// The first log entry, if the node bootstraps from its command line.
    pub bootstrap: BootstrapEntry,
    /// The unit of the wait for missing initial members. Outside tests, the longest election timeout.
    pub wait_unit_ticks: u32,
    /// A random cluster id, in case this node is the one to propose it.
    pub random_cluster_id: ClusterUuid,
    /// The ticks for which the only voter of a restored cluster waits for answers from its peers' addresses before it
    /// serves.
    pub startup_wait_ticks: u32,
}

/// The state that a node finds in its data directory at startup, besides the log.
#[derive(Clone, Debug, Default)]
pub struct RecoveredMembership {
    /// The content of `CLUSTER`, which exists once the node has heard of a cluster.
    pub cluster_record: Option<ClusterRecord>,
    /// The committed entry that the file `COMMIT` names, if the log has that entry.
    pub commit_mark: Option<CommittedEntryFingerprint>,
    /// The content of `PEERS`: the data directory that each peer used when it was last met.
    pub last_starts: PeerStartRecords,
    /// The files that were set aside so that the leader could rebuild this node, if any.
    pub quarantine: Option<QuarantinedFiles>,
    /// Whether the entries that are not applied yet hold a client's command.
    pub has_writes: bool,
    /// Whether this start has bootstrapped the log, with no other voter.
    pub bootstrapped_alone: bool,
    /// How new the backup was from which this log was restored, and whether the log has had a write since. This is the
    /// file `LINEAGE`, brought up to date with the log. Only a member of a restored cluster has that file.
    pub lineage: Option<RestoreLineage>,
}

/// The files of a corrupt or stale log that were *quarantined*: moved to the folder `damaged`.
#[derive(Clone, Copy, Debug)]
pub struct QuarantinedFiles {
    /// The cluster id in the quarantined files, if it can still be read.
    pub cluster_id: Option<ClusterUuid>,
    /// The quarantined `LINEAGE`, if the files belong to a restored cluster.
    pub lineage: Option<RestoreLineage>,
}

/// Why a leader serves no client yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServing {
    /// The cluster id is about to be committed.
    NoClusterId,
    /// `init` has bootstrapped the cluster, and this node is its only voter so far.
    Initializing,
    /// This node is the only voter of a restored cluster, and another restored node may be serving.
    Restored,
}

/// One node's state for admission, bootstrap and join.
#[derive(Debug)]
pub struct Membership {
    /// The state from which handshakes are built and checked. The network shares this value, so a change makes a copy.
    admission: Arc<PeerAdmission>,
    /// Whether the network's copy of `admission` is out of date.
    admission_needs_publishing: bool,
    /// Whether this node is suspended. This caches [`PeerAdmission::is_refused_duplicate`], which every message needs.
    is_suspended_as_duplicate: bool,
    /// The connected peers whose data directories the cluster has replaced. This caches
    /// [`PeerAdmission::peers_on_unlisted_disks`], which every message of a leader needs.
    replaced_peers: Vec<NodeId>,

    /// The data directory's path, for messages.
    dir: String,
    /// The ticks since this node started.
    now_tick: u64,

    /// The content of `CLUSTER`.
    cluster_record: Option<ClusterRecord>,
    /// Whether `CLUSTER` lacks the latest change of `cluster_record`, because the disk was full.
    record_needs_storing: bool,
    /// The files that the folder `damaged` held at startup, if any.
    quarantine: Option<QuarantinedFiles>,

    /// The first log entry, in case this node bootstraps.
    bootstrap: BootstrapEntry,
    /// The tick from which a majority of the initial members is enough to bootstrap. `None` if this node may not
    /// bootstrap from its command line.
    bootstrap_deadline_tick: Option<u64>,
    /// Whether this run has bootstrapped the log, with no other voter. `refresh_from_raft` copies this to
    /// `admission.log`.
    bootstrapped_alone: bool,
    /// The random cluster id that this node would propose as leader. It is only a candidate: `cluster_id()` returns the
    /// id that counts. `None` once the log has any command.
    proposed_cluster_id: Option<ClusterUuid>,
    /// Whether the log is known to hold a client's command. This starts from `RecoveredMembership::has_writes` and the
    /// map, and `refresh_from_raft` copies it to `admission.log`.
    has_writes: bool,

    /// Whether the advice to start with `--join` has been logged.
    has_advised_join: bool,
    /// The one member that kept the cluster version from rising at the latest tick, if there is exactly one.
    version_holder: Option<NodeId>,
    /// The highest cluster version that the log has had during this run.
    highest_version: Version,

    /// This node's progress in joining its cluster.
    join: JoinState,
    /// The probes that find out which node answers at each member's address.
    addresses: AddressProbeTracker,
    /// The committed entries that this node protects from truncation after a restart.
    commit_marks: CommitMarkTracker,
    /// What this node knows of other restored clusters.
    siblings: Siblings,
    /// The reason why this node must stop, once there is such a reason.
    fault: Option<StopReason>,
}

impl Membership {
    /// Creates the membership state of a starting node from its settings, its state files, its log and its map.
    pub fn new(
        settings: MembershipSettings,
        found: RecoveredMembership,
        raft: &mut Raft,
        map: &StateMachine,
    ) -> Self {
        let MembershipSettings {
            local,
            listen,
            dir,
            wanted_role,
            bootstrap,
            wait_unit_ticks,
            random_cluster_id,
            startup_wait_ticks,
        } = settings;
        let RecoveredMembership {
            cluster_record,
            commit_mark,
            last_starts,
            quarantine,
            has_writes,
            bootstrapped_alone,
            lineage,
        } = found;

        // A node that has ever heard of a cluster must not start a second cluster.
        let is_empty = !raft.is_bootstrapped();
        let joins = !local.join.is_empty();
        let may_bootstrap = is_empty && !joins && cluster_record.is_none() && quarantine.is_none();

        // Build the admission state. Its log summary comes from a method of `Membership`, which does not exist yet. So
        // begin with a provisional summary, which is replaced below.
        let has_id = cluster_record.as_ref().is_some_and(|cluster_record| cluster_record.id.is_some());
        let peers = PeerTable::new(legacy::initial_start_records(last_starts, has_id, raft));
        let log = AdmissionLogSummary {
            newest: raft.configuration().clone(),
            committed: raft.newest_irrevocable_configuration().clone(),
            configuration_positions: raft.configuration_positions(),
            cluster_id: None,
            has_writes: false,
            awaits_leader: false,
            bootstrapped_alone,
            leader: None,
            is_in_startup_check: false,
        };
        let admission = PeerAdmission::new(local, log, peers, lineage);

        let bootstrap_deadline_tick =
            may_bootstrap.then(|| bootstrap::majority_bootstrap_tick(&bootstrap, wait_unit_ticks));
        let may_propose_id = admission.uses_handshake_extension() && id_entry::has_applied_nothing(map);
        let mut membership = Self {
            admission_needs_publishing: true,
            is_suspended_as_duplicate: false,
            replaced_peers: Vec::new(),
            dir,
            now_tick: 0,
            cluster_record,
            record_needs_storing: false,
            quarantine,
            bootstrap_deadline_tick,
            bootstrap,
            bootstrapped_alone,
            proposed_cluster_id: may_propose_id.then_some(random_cluster_id),
            has_writes: has_writes || id_entry::has_applied_client_command(map),
            has_advised_join: false,
            version_holder: None,
            highest_version: raft.configuration().cluster_version,
            join: JoinState::new(wanted_role, is_empty && joins),
            addresses: AddressProbeTracker::new(listen),
            commit_marks: CommitMarkTracker::new(commit_mark),
            siblings: Siblings::new(&admission, startup_wait_ticks.into()),
            fault: None,
            admission: Arc::new(admission),
        };

        // Replace the provisional log summary, and derive what depends on it.
        Arc::make_mut(&mut membership.admission).log = membership.admission_log_summary(raft);
        membership.update_restore_wait();
        raft.set_cluster_id(membership.cluster_id().or(membership.proposed_cluster_id));

        // A sole member normally waits before it raises the cluster version, so that the operator can still go back to
        // the older software. A log at version 1 has one of two histories:
        // - Release 0.1.0 wrote it. It then has writes but no cluster id, and the wait applies.
        // - A later release began it, and was stopped before it could raise the version. There is no older software to
        //   go back to, so the wait is skipped.
        let may_be_upgraded = membership.has_writes && !has_id;
        if raft.configuration().cluster_version.has_static_membership() && !may_be_upgraded {
            raft.skip_upgrade_wait(Version::NEWEST);
        }

        membership
    }

    /// Returns the state from which the network answers handshakes.
    pub fn admission(&self) -> &Arc<PeerAdmission> {
        &self.admission
    }

    /// Returns the reason why the node must stop, or `None` if it may keep running.
    pub fn stop_reason(&self) -> Option<&StopReason> {
        self.fault.as_ref()
    }

    /// Returns whether Raft must not be ticked. While another process runs from a copy of this data directory, no
    /// timeout may end the *startup check*, in which a starting node asks the voters whether its directory is stale.
    pub fn is_held_at_startup(&self, raft: &Raft) -> bool {
        self.is_suspended_as_duplicate && raft.is_in_startup_check()
    }

    /// Returns whether the next tick may have work to do, so that the replica must not skip it.
    pub fn needs_next_tick(&self) -> bool {
        self.bootstrap_deadline_tick.is_some()
            || self.pending_init().is_some()
            || self.siblings.waits_for.is_some()
    }

    /// Returns whether ticks have no effect until the next input: no other node is known, and the configuration and the
    /// state files are up to date.
    pub fn is_quiescent(&self) -> bool {
        let is_mark_pending =
            self.admission.uses_handshake_extension() && !self.commit_marks.is_latest_mark_stored();
        if is_mark_pending || self.record_needs_storing {
            return false;
        }

        let is_alone =
            self.admission.peers.iter().next().is_none() && self.admission.seed_addresses.is_empty();
        is_alone
            && !self.admission.advertises_new_address()
            && self.quarantine.is_none()
            && self.cluster_id_to_propose().is_none()
    }

    /// Describes what keeps this node out of its cluster, for its status. Returns `None` if nothing does.
    pub fn reason_not_in_cluster(&self, raft: &Raft) -> Option<String> {
        self.describe_second_process()
            .or_else(|| self.siblings.waits_for.clone())
            .or_else(|| self.describe_init_wait(raft))
            .or_else(|| self.join.waits_for.clone())
    }

    /// Returns the logged error about a voter that is connected to another process of this data directory, if any.
    fn describe_second_process(&self) -> Option<String> {
        let mut peers = self.admission.peers.iter();
        let (_, voter) = peers.find(|(_, peer)| peer.is_refused_for(HandshakeRefusalCause::SecondProcess))?;
        let (message, _) = voter.last_error.as_ref()?;
        Some(message.clone())
    }

    /// Describes what a cluster that `init` has bootstrapped waits for before all initial members vote.
    fn describe_init_wait(&self, raft: &Raft) -> Option<String> {
        if !self.awaits_initial_promotions(raft) {
            return None;
        }
        Some(format!("init waits for {}", raft.describe_membership_change_wait()?))
    }

    /// Returns why this node, if it leads, answers no write and no confirmed read yet. Returns `None` if it may serve.
    pub fn why_not_serving(&self, raft: &Raft) -> Option<NotServing> {
        if self.awaits_initial_promotions(raft) {
            return Some(NotServing::Initializing);
        }
        if self.siblings.waits_for.is_some() {
            return Some(NotServing::Restored);
        }
        self.cluster_id_to_propose().map(|_| NotServing::NoClusterId)
    }

    /// Returns this node's id.
    pub fn node_id(&self) -> NodeId {
        self.admission.local.hello.node
    }

    /// Returns how often a peer had been started when it was last met in this run, or 0 if it has not been met.
    pub fn boot_count_of(&self, peer: NodeId) -> u64 {
        let contact = self.admission.peers.get(peer).and_then(|peer| peer.contact.as_ref());
        contact.map_or(0, |contact| contact.hello().boot)
    }

    /// Reports which cluster this node belongs to, and how far it is in bootstrapping or joining.
    pub fn cluster_info(&self, raft: &Raft) -> ClusterInfo {
        let incarnation = self.admission.incarnation();
        let cluster_id = self.cluster_id();
        let state = self.bootstrap_state(raft);
        let advises_join = self.should_recommend_join_option();
        let is_learner = self.join.configured_role == JoinerWantedRole::Copy;

        ClusterInfo {
            node: incarnation.id.0,
            disk: incarnation.disk,
            cluster_id,
            state,
            advises_join,
            is_learner,
        }
    }

    /// Advances time by one tick, and runs the checks that are due.
    pub fn tick(&mut self, raft: &mut Raft, effects: &mut (impl MembershipEffects + MeasurementEffects)) {
        // Periodic upkeep: measure the memory, forget old evidence about peers, and retry a failed write of `CLUSTER`.
        if self.now_tick.is_multiple_of(MEMORY_CHECK_INTERVAL_TICKS) {
            self.set_own_memory_limit(effects.usable_memory(), effects);
        }

        self.now_tick += 1;
        if self.now_tick.is_multiple_of(CLUSTER_FILE_RETRY_TICKS) {
            self.expire_handshake_refusals();
            self.expire_dialled_clusters();
            self.store_cluster_record(effects);
            self.advise_join_once();
        }

        // Each of the remaining steps returns at once unless it has work to do.
        self.warn_of_unblocked_upgrade(raft);

        // Begin a new log if the peers' handshakes allow that, and catch up with Raft.
        self.apply_bootstrap_decision(raft, effects);
        self.refresh_from_raft(raft, effects);

        // Probe doubtful addresses, and continue an `init` command, which adds the first members one step at a time.
        self.check_addresses(effects);
        self.add_initial_members(raft, effects);

        // Decide whether a restored node may serve, and ask the leader to add this node if necessary.
        self.resolve_restored_sibling_conflicts(raft, effects);
        self.check_own_membership(raft, effects);

        // Write a recent committed entry to `COMMIT`.
        self.maybe_store_commit_mark(raft, effects);
    }

    /// Logs the advice to start with `--join`, the first time that it applies.
    fn advise_join_once(&mut self) {
        if self.has_advised_join || !self.should_recommend_join_option() {
            return;
        }

        self.has_advised_join = true;
        tracing::warn!(
            "this node was started without `NodeOptions::join`, and would bootstrap a second cluster if data directories were \
             lost or not mounted: add `NodeOptions::join` with the addresses of all members"
        );
    }

    /// Catches up with changes in Raft, such as a new configuration or leader, and gives the network the updated
    /// admission state.
    ///
    /// This is the one place that publishes the admission state. Other code changes that state through `admission_mut`,
    /// which sets `admission_needs_publishing`. While that flag is set, this function also recomputes the two caches,
    /// `is_suspended_as_duplicate` and `replaced_peers`.
    pub fn refresh_from_raft(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        // Update the log summary. This node's identity, as its handshake states it, is its cluster id and whether it
        // has or awaits a log.
        let before = &self.admission.log;
        let after = self.admission_log_summary(raft);
        let has_identity_changed = (before.cluster_id, before.has_log(), before.awaits_leader)
            != (after.cluster_id, after.has_log(), after.awaits_leader);

        // A member that has just started learns its committed cluster version only now, and may have admitted a peer of
        // a release that cannot read the log. That matters from version 3 on, whose entries may hold several writes.
        let has_version_risen = after.committed.cluster_version.has_multi_write_spans()
            && after.committed.cluster_version > before.committed.cluster_version;

        if !before.is_same_as(&after) {
            self.admission_mut().log = after;
        }

        // Record a committed cluster id in `CLUSTER`.
        if let Some(id) = self.cluster_id()
            && self.recorded_cluster_id() != Some(id)
        {
            self.update_cluster_record(effects, |record| {
                record.id = Some(id);
                record.id_entry = None;
            });
        }

        // A refused handshake changes the admission state, and may have suspended this node.
        let was_suspended = self.is_suspended_as_duplicate;
        if self.admission_needs_publishing {
            self.is_suspended_as_duplicate = self.admission.is_refused_duplicate();
        }
        let is_newly_suspended = self.is_suspended_as_duplicate && !was_suspended;

        // Some connected peers may no longer be admissible, and the others need this node's new handshake.
        if has_identity_changed || has_version_risen || is_newly_suspended {
            self.recheck_connections(effects);
        }
        if has_identity_changed {
            for peer in self.admission.peers.connected() {
                self.resend_handshake(peer, effects);
            }
        }

        // Give the network its new copy.
        if self.admission_needs_publishing {
            self.admission_needs_publishing = false;
            self.replaced_peers = self.admission.peers_on_unlisted_disks().collect();
            effects.publish_handshake_admission_state(&self.admission);
        }

        self.log_version_rise(raft);
    }

    /// Fences this node: stops it, and writes the file `FENCED`, which keeps it from starting again.
    pub fn fence(&mut self, why: &str, effects: &mut impl MembershipEffects) {
        if self.fault.is_some() {
            return;
        }

        let outcome = match effects.store_state_file(StateFileWrite::Fenced(why.into())) {
            Ok(()) => format!("it does not start again while {}/FENCED exists", self.dir),
            Err(_) => "the file FENCED could not be written, so do not start it again".into(),
        };
        self.fault = Some(StopReason::Fenced(format!(
            "{why}. This node is fenced: its log is kept, `raftmap::restore` can read it, and {outcome}"
        )));
    }

    /// Collects the facts about the log and about Raft on which admission depends.
    fn admission_log_summary(&self, raft: &Raft) -> AdmissionLogSummary {
        let newest = raft.configuration();
        let committed = raft.newest_irrevocable_configuration();
        let has_log = raft.is_bootstrapped();

        // Look up the positions only if a configuration has changed.
        let before = &self.admission.log;
        let is_unchanged = Arc::ptr_eq(&before.newest, newest) && Arc::ptr_eq(&before.committed, committed);
        let configuration_positions =
            if is_unchanged { before.configuration_positions } else { raft.configuration_positions() };

        AdmissionLogSummary {
            newest: newest.clone(),
            committed: committed.clone(),
            configuration_positions,
            cluster_id: if has_log { committed.cluster_id().or(self.recorded_cluster_id()) } else { None },
            has_writes: self.has_writes,
            awaits_leader: !has_log && self.has_heard_of_cluster(),
            bootstrapped_alone: self.bootstrapped_alone,
            leader: raft.soft_state().leader,
            is_in_startup_check: raft.is_in_startup_check(),
        }
    }

    /// Returns the cluster id in `CLUSTER`, if the file has an id.
    #[inline]
    fn recorded_cluster_id(&self) -> Option<ClusterUuid> {
        self.cluster_record.as_ref()?.id
    }

    /// Returns whether to advise `--join`: this node's command line would bootstrap a second cluster if its data
    /// directory were lost, and a member runs on another machine.
    fn should_recommend_join_option(&self) -> bool {
        let own = &self.admission.local;
        let could_join =
            own.join.is_empty() && self.admission.uses_handshake_extension() && self.admission.log.has_log();
        if !could_join {
            return false;
        }

        let mut members = self.admission.addresses_to_dial();
        members.remove(&own.hello.node);
        let own_machine = machine_of(&own.process.address);
        members.values().flatten().any(|address| !address.is_loopback() && machine_of(address) != own_machine)
    }

    /// Returns the admission state for a change, and notes that the network needs a new copy.
    fn admission_mut(&mut self) -> &mut PeerAdmission {
        self.admission_needs_publishing = true;
        Arc::make_mut(&mut self.admission)
    }

    /// Returns a peer's record for a change. Adds the record if the peer is unknown.
    fn peer_mut(&mut self, id: NodeId) -> &mut Peer {
        let PeerAdmission { peers, log, .. } = self.admission_mut();
        peers.get_or_insert(id, &log.newest)
    }
}

/// Returns the part of an address that names a machine: the address without its port.
fn machine_of(address: &Address) -> Option<&str> {
    let (machine, _port) = address.as_str().rsplit_once(':')?;
    Some(machine)
}
