//! Raft as pure steps: inputs in, one [`Ready`] out. No clock, file, socket, thread or random number inside.
//!
//! The host calls [`Raft::step`], [`Raft::tick`], [`Raft::propose`], [`Raft::read_index`] and the methods that report disk
//! progress, in any order. Then, while [`Raft::has_ready`], it takes a [`Ready`] and carries out its fields from first to last.
//! Section numbers refer to Ongaro's thesis, or to the Raft paper where stated.
//!
//! # Invariants
//! They hold after every call. [`Raft::check_invariants`] checks them in every test script, fuzz input and simulation.
//!
//! 1. No entry's term is above the node's term, and the terms in a log never decrease.
//! 2. `snapshot <= committed`, `applied <= delivered <= committed <= last`; a committed entry is never truncated.
//! 3. `durable <= submitted <= last`, and no message refers to an entry, a vote or a term before it is durable. The exception is
//!    a leader, which sends entries before it counts its own copy.
//! 4. A candidate and a leader have voted for themselves in their term; a vote never changes within its term.
//! 5. Entries evicted from the heap are sealed or below the snapshot. Only entries that are neither keep the tail over its limit.
//! 6. A leader's own no-op is in its log, in its term. It commits by counting replicas only for entries of its own term, and
//!    counts itself only up to its durable index.
//! 7. For each follower `matched < next`, `matched <= sent <= last`, and the appends in flight fit the window.
//! 8. Reads wait only at a leader that has committed in its term, and each ends in `reads` or in `reads_failed`.
//! 9. Each configuration in a log is a valid successor of the previous one, and the newest is in effect, committed or not.
//! 10. A leader has at most one configuration above its commit index, and appends none before it has committed in its own term.
//! 11. A leader tracks the progress of exactly the other nodes in the newest configuration.
//! 12. A leader has a vote in its newest configuration.
//! 13. A node with an empty log has not voted. From a leader's messages it keeps only the term.
//! 14. A member that was never a voter holds only committed entries.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod config;
mod core;
mod disk;
mod dispatch;
pub mod entry;
mod error;
mod log;
pub mod membership;
pub mod message;
mod queries;
mod quorum;
pub mod ready;
mod repair;
mod role;
mod stamp;
mod startup_check;
mod status;
#[cfg(test)]
mod tests;
mod timer;
mod transitions;
mod validate;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

pub use self::config::{PersistedRaftState, RaftConfig, RaftConfigError};
pub use self::error::{ChangeError, EvictedReadError, ProposeError, ReadIndexError};
pub use self::log::TrailingLogLimits;
use self::membership::configuration;
pub use self::membership::configuration::Incarnation;
pub use self::membership::version::Version;
pub use self::message::{Append, AppendOutcome, Message, MessageBody, Outbound};
pub use self::queries::EntryLookup;
pub use self::ready::{
    BatchNumber, FollowerLogRegression, LeaderLacksEntries, ReadId, Ready, RoleKind, SoftState,
    StaleDirectoryReport,
};
pub use self::role::tolerance::{ToleratedVoterFailures, VoterLivenessCheck};
pub use self::stamp::ReadStamp;
pub use self::startup_check::greeting::Greeting;
pub use self::startup_check::remembered::{DetectedDataLoss, NodeRunId, RememberedPeerProgress};
pub use self::status::{PeerReplicationState, PeerStatus, RaftStatus};

use self::core::RaftCore;
use self::entry::{BootstrapEntry, BootstrapError};
use self::membership::configuration::{ClusterUuid, Configuration};
use self::membership::request::{AdminError, AdminRequest};
use self::role::candidate::ElectionCampaign;
use self::role::follower::Follower;
use self::role::leader::Leader;
use self::timer::ElectionTimer;

/// Access to entries evicted from the heap. Another thread reads them back, so the core never blocks.
pub trait EvictedEntries {
    /// Reads entries from `from` on: at least one, none after `through`, and a second one only within `bytes_max` payload bytes.
    /// Their checksums are verified. `None` while they are being read: retry after [`Raft::on_evicted_read`].
    ///
    /// # Errors
    /// [`EvictedReadError`] if the entry at `from` cannot be read. An empty result must never be returned instead.
    fn read(
        &mut self,
        from: Index,
        through: Index,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, EvictedReadError>;
}

/// One member's protocol state.
#[derive(Debug)]
pub struct Raft {
    core: RaftCore,
    role: RaftRole,
    /// The soft state last reported to the host.
    reported_soft_state: SoftState,
    /// The configuration last reported to the host.
    reported_configuration: Arc<Configuration>,
}

/// The current role, with the state that is dropped when the role ends.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a node has one role, and the leader is on the path of every write"
)]
enum RaftRole {
    Follower(Follower),
    PreCandidate(ElectionCampaign),
    Candidate(ElectionCampaign),
    Leader(Leader),
}

/// The role transition that a role requests. Only [`Raft::apply_role_transition`] performs transitions.
#[derive(Debug)]
enum RoleTransition {
    Stay,
    Follow {
        term: Term,
        leader: Option<NodeId>,
    },
    PreCampaign,
    Campaign,
    /// Like `ElectionCampaign`, but requested by the leader for a leadership transfer.
    TakeOver,
    Lead,
}

impl Raft {
    /// Creates a follower from the restored state. It knows no leader yet.
    ///
    /// # Errors
    /// If a limit is invalid, or the restored state is inconsistent.
    pub fn new(config: RaftConfig, restored: PersistedRaftState) -> Result<Self, RaftConfigError> {
        config.validate()?;
        restored.validate(config.id)?;
        let mut core = RaftCore::new(config, restored);
        core.begin_startup_check();
        let timer = if core.is_quorum_alone() { ElectionTimer::at_once() } else { core.new_timer(None) };
        let follower = Follower::new(&core, None, timer);
        let reported_soft_state = SoftState { term: core.term(), leader: None, role: RoleKind::Follower };
        let reported_configuration = core.configurations.newest().1.clone();
        Ok(Self { core, role: RaftRole::Follower(follower), reported_soft_state, reported_configuration })
    }

    /// Writes the bootstrap entry to this node's empty log, making it an initial member with the others in `bootstrap`.
    ///
    /// # Errors
    /// When `bootstrap` is out of range.
    ///
    /// # Panics
    /// If the log is not empty.
    pub fn bootstrap(&mut self, bootstrap: &BootstrapEntry) -> Result<(), BootstrapError> {
        assert!(!self.core.is_bootstrapped(), "a log is bootstrapped only once");
        let entry = bootstrap.entry()?;
        let leader = self.leader();
        self.core.append_bootstrap(entry, Configuration::from_bootstrap_voters(&bootstrap.voters));
        self.apply_role_transition(RoleTransition::Follow { term: self.core.term(), leader });
        Ok(())
    }

    /// Sets the cluster id for the first configuration of cluster version 2, in case this node appends it.
    pub fn set_cluster_id(&mut self, id: Option<ClusterUuid>) {
        self.core.cluster_id = id;
    }

    /// Lets a sole member raise the cluster version up to `version` at once, because no way back to an older release is kept.
    pub fn skip_upgrade_wait(&mut self, version: Version) {
        let core = &mut self.core;
        if core.configuration().members_and_leaving_voters().count() == 1 {
            core.bootstrapped_with = core.bootstrapped_with.max(version.min(core.config.max_protocol));
        }
    }

    /// Defers all promotions until these members can be promoted together, in one change. An empty list lifts the restriction.
    pub fn defer_promotions(&mut self, voters: Vec<Incarnation>) {
        self.core.initial_voters = voters;
    }

    /// Whether the log has a bootstrap entry or a snapshot. Until then this node only waits for [`Self::bootstrap`] or a leader's
    /// snapshot.
    pub fn is_bootstrapped(&self) -> bool {
        self.core.is_bootstrapped()
    }

    /// One tick of the host's clock has passed.
    pub fn tick(&mut self) {
        let core = &mut self.core;
        core.now += 1;
        let next = match &mut self.role {
            RaftRole::Follower(follower) => follower.tick(core),
            RaftRole::PreCandidate(campaign) | RaftRole::Candidate(campaign) => campaign.tick(core),
            RaftRole::Leader(leader) => leader.tick(core),
        };
        self.apply_role_transition(next);
        self.tick_startup_check();
    }

    /// Ticks until the next tick that has an effect, at least 1. The host may sleep until then and deliver the ticks together.
    pub fn ticks_until_due(&self) -> u32 {
        let ticks = match &self.role {
            RaftRole::Follower(follower) => follower.ticks_until_due(),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => 1,
            RaftRole::Leader(leader) => leader.ticks_until_due(&self.core),
        };
        ticks.max(1)
    }

    /// Handles `message` from `from`, whose identity the host has authenticated. Invalid messages are dropped and counted in
    /// [`RaftStatus::dropped`].
    pub fn step(&mut self, from: Incarnation, message: Message) {
        if !self.core.is_bootstrapped() && !validate::is_allowed_on_empty_log(&message.body) {
            return;
        }
        if !validate::is_plausible_message(&self.core, from, &message) {
            self.core.dropped += 1;
            return;
        }
        if let MessageBody::GreetingRequest { start } = message.body {
            return self.send_greeting(from, start);
        }
        if let MessageBody::Greeting(greeting) = &message.body {
            return self.on_startup_check_reply(from, message.term, greeting);
        }
        if self.core.is_in_startup_check() || self.core.awaits_startup_check_reply(from.id) {
            return; // the sender retries whatever matters
        }
        let Message { term, mut body } = message;
        if term < self.core.term() {
            return self.respond_to_stale_term(from.id, &body);
        }
        if let MessageBody::Vote { transfer, .. } = &mut body {
            *transfer &= self.core.configuration().contains_incarnation(from); // leadership is never transferred to a removed node
        }
        if term > self.core.term() && self.should_adopt_term(term, &body) {
            self.apply_role_transition(RoleTransition::Follow { term, leader: None });
        }
        let next = self.dispatch_to_role(from, term, body);
        self.apply_role_transition(next);
    }

    /// Appends `payload` to the log, if this node leads. The first byte is the entry's kind: see [`entry::command_payload`]. The
    /// outcome is known when the entry at the returned index is applied: the proposal succeeded only if the term matches too.
    ///
    /// # Errors
    /// [`ProposeError`]: nothing was done.
    pub fn propose(&mut self, payload: Bytes) -> Result<Position, ProposeError> {
        self.try_propose(self.core.reached_log_limit(), payload)
    }

    /// As [`Raft::propose`], but exempt from the log's size limit. The caller bounds such entries.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub fn propose_ignoring_log_bound(&mut self, payload: Bytes) -> Result<Position, ProposeError> {
        self.try_propose(None, payload)
    }

    fn try_propose(&mut self, bound_reached: Option<u64>, payload: Bytes) -> Result<Position, ProposeError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.propose(&mut self.core, bound_reached, payload),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ProposeError::NotLeader { leader })
            }
        }
    }

    /// The payload bytes of the largest [span](entry) that [`Raft::propose`] accepts now, without passing any limit. 0 on a node
    /// that does not lead, and below cluster version 3.
    pub fn span_room(&self) -> u64 {
        match &self.role {
            RaftRole::Leader(leader) => leader.span_room(&self.core),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => 0,
        }
    }

    /// Starts a leadership transfer, if this node leads (see `role::transfer`). Proposals are refused meanwhile. Returns whether
    /// there is another voter to transfer to.
    pub fn transfer_leadership(&mut self) -> bool {
        match &mut self.role {
            RaftRole::Leader(leader) => leader.transfer_leadership(&mut self.core, None),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => false,
        }
    }

    /// Records whether a peer that was just [met](Self::on_peer_connected) transfers leadership whenever it is elected. Such a
    /// voter is the last choice of a leadership transfer.
    pub fn set_peer_declines_leadership(&mut self, id: NodeId, no_lead: bool) {
        self.core.hellos.entry(id).and_modify(|hellos| hellos.no_lead = no_lead);
    }

    /// Whether a peer has announced that it does not keep leadership.
    pub fn declines_leadership(&self, id: NodeId) -> bool {
        self.core.declines_leadership(id)
    }

    /// Whether this node leads and is transferring leadership. A transfer lasts at most one election timeout.
    pub fn is_transferring_leadership(&self) -> bool {
        matches!(&self.role, RaftRole::Leader(leader) if leader.is_transferring_leadership())
    }

    /// Appends a configuration, if this node leads. It takes effect at once, and is permanent once its entry is committed.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing was done.
    pub fn propose_configuration(&mut self, next: &Configuration) -> Result<Position, ChangeError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.propose_configuration(&mut self.core, next),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ChangeError::NotLeader { leader })
            }
        }
    }

    /// Takes the next step towards an admin request. `Ok`: the requested state is reached and committed. Repeat the call until
    /// then; it is idempotent.
    ///
    /// # Errors
    /// [`AdminError`]: the request's progress, or what blocks it.
    pub fn admin_request(&mut self, admin_request: &AdminRequest) -> Result<(), AdminError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.admin_request(&mut self.core, admin_request),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(AdminError::NotLeader { leader })
            }
        }
    }

    /// `Ok` if this node leads and the cluster version allows the entries introduced by version 2.
    ///
    /// # Errors
    /// [`AdminError`]: the members that support only version 1, or what else the cluster is waiting for.
    pub fn check_dynamic_membership(&self) -> Result<(), AdminError> {
        match &self.role {
            RaftRole::Leader(leader) => leader.check_dynamic_membership(&self.core),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(AdminError::NotLeader { leader: self.leader() })
            }
        }
    }

    /// What the membership change in progress is waiting for, as text, if this node leads.
    pub fn describe_membership_change_wait(&self) -> Option<String> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        leader.describe_membership_change_wait(&self.core)
    }

    /// The newest configuration, committed or not. It has no members while the log is empty.
    pub fn configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.newest().1
    }

    /// The highest cluster version that this node may support.
    pub fn max_protocol(&self) -> Version {
        self.core.config.max_protocol
    }

    /// The newest configuration that cannot be rolled back.
    pub fn newest_irrevocable_configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.newest_irrevocable(self.core.committed)
    }

    /// Whether this node's incarnation is in the newest configuration.
    pub fn is_in_configuration(&self) -> bool {
        self.configuration().contains_incarnation(self.core.incarnation())
    }

    /// The configuration at `index`, for a snapshot of it; `None` before the log's beginning.
    pub fn configuration_at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.core.configurations.at(index)
    }

    /// Starts a linearizable read and returns its id. The id comes back in [`Ready::reads`] with the index that must be applied
    /// before reading, or in [`Ready::reads_failed`].
    ///
    /// # Errors
    /// [`ReadIndexError`]: the read was not accepted.
    pub fn read_index(&mut self) -> Result<ReadId, ReadIndexError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.read_index(&mut self.core),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ReadIndexError::NotLeader { leader })
            }
        }
    }

    /// Every batch up to `through` is durable.
    pub fn on_durable(&mut self, through: BatchNumber) {
        self.core.on_synced(through);
        match &mut self.role {
            RaftRole::Leader(leader) => {
                leader.advance_commit(&mut self.core);
                leader.maybe_send_timeout_now(&mut self.core);
            }
            RaftRole::Follower(follower) => follower.report_new_room(&mut self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
        }
    }

    /// Reports a sync that completed only part of a batch (a large batch takes several), to show that the disk is not stuck.
    pub fn on_sync_progress(&mut self) {
        self.core.on_sync_progress();
    }

    /// The host has applied everything up to `through`.
    ///
    /// # Panics
    /// If `through` was never handed out to be applied.
    pub fn on_applied(&mut self, through: Index) {
        let delivered = self.core.delivered;
        assert!(through <= delivered, "applied {through}, but only {delivered} was handed out");
        self.core.applied = self.core.applied.max(through);
        self.core.blocked_since = None;
    }

    /// While `holds`, no [`Ready`] has committed entries. `is_blocked`: the host waits for its disk before it can apply those that
    /// it has. A leader steps down if that lasts, and no entry is applied meanwhile.
    pub fn pause_applying(&mut self, holds: bool, is_blocked: bool) {
        self.core.holds_committed = holds;
        self.core.blocked_since = is_blocked.then(|| self.core.blocked_since.unwrap_or(self.core.now));
    }

    /// Entries up to `through` can be read back through [`EvictedEntries`], so the heap may drop them.
    pub fn mark_evictable_through(&mut self, through: Index) {
        // An entry that is not durable yet may differ from the sealed entry at the same index.
        let through = through.min(self.core.disk.durable_index());
        self.core.log.mark_evictable_through(through);
    }

    /// Reports that some evicted entries have been read back, so that the reads waiting for them are retried.
    pub fn on_evicted_read(&mut self) {
        self.core.awaits_evicted = None;
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.on_evicted_read();
        }
    }

    /// `preallocated_bytes`: frame bytes for which the log has files ready, including the frames that are not durable yet. Entries beyond
    /// that are not accepted. `None`: no limit. `expects_spare`: a single entry beyond that may wait for the log's next file.
    pub fn set_preallocated_bytes(&mut self, preallocated_bytes: Option<u64>, expects_spare: bool) {
        self.core.set_preallocated_bytes(preallocated_bytes, expects_spare);
    }

    /// Reports whether the disk is full. If so, a follower skips entries, as at the log's size limit, to leave room for votes.
    /// Refusing proposals is up to the host.
    pub fn set_disk_full(&mut self, no_space: bool) {
        self.core.no_space = no_space;
        if let RaftRole::Follower(follower) = &mut self.role {
            follower.report_new_room(&mut self.core);
        }
    }

    /// Sets the log's size limit in bytes; `None`: no limit.
    pub fn set_log_bound(&mut self, bytes_max: Option<u64>) {
        self.core.config.log_bytes_max = bytes_max;
        if let RaftRole::Follower(follower) = &mut self.role {
            follower.report_new_room(&mut self.core);
        }
    }

    /// Sets [`RaftConfig::tail_bytes`] and [`RaftConfig::uncommitted_bytes_max`].
    pub fn set_memory_limits(&mut self, tail_bytes: usize, uncommitted_bytes_max: u64) {
        self.core.config.uncommitted_bytes_max = uncommitted_bytes_max;
        self.core.log.set_tail_bytes_max(tail_bytes);
    }

    /// Keeps this much of the compacted log for a lagging follower, even if the snapshot's file is shorter.
    pub fn keep_trailing_log(&mut self, limits: TrailingLogLimits) {
        self.core.log.set_trailing_max_floor(limits);
    }

    /// Whether this node leads, and does not know that `peer` has the log up to its snapshot.
    pub fn is_behind_snapshot(&self, peer: NodeId) -> bool {
        self.status().peers.iter().any(|it| it.id == peer && it.matched < self.snapshot_index())
    }

    /// Whether a leader has committed entries beyond this log. A quorum without this node then has all of it that is committed.
    pub fn is_outrun(&self) -> bool {
        self.core.leader_commit > self.core.log.last().index
    }

    /// Whether the host last reported the disk as full.
    pub fn is_disk_full(&self) -> bool {
        self.core.no_space
    }

    /// Whether both the disk and the log's size limit leave room for more entries.
    pub fn has_room_for_entries(&self) -> bool {
        self.core.has_room_for_entries()
    }

    /// Reports that a local snapshot is durable under its final name. The next [`Ready`] marks it, and the log is compacted once
    /// that batch is durable. Ignored if there is already a newer snapshot.
    ///
    /// # Panics
    /// If the snapshot is ahead of the applied or the durable index.
    pub fn snapshot_published(&mut self, snapshot: SnapshotId) {
        self.core.on_snapshot_published(snapshot);
    }

    /// Whether the latest hello under this node id came from another incarnation.
    pub fn is_superseded_incarnation(&self, incarnation: Incarnation) -> bool {
        let hellos = self.core.hellos.get(&incarnation.id);
        incarnation.disk != configuration::WILDCARD_DISK_ID
            && hellos.is_some_and(|known| known.disk != incarnation.disk)
    }

    /// Reports the result for a snapshot in [`Ready::snapshots_wanted`]: the id of the snapshot that was sent completely, or a
    /// failure. After a failure it is requested again an election timeout later, if the peer is still active and needs it.
    #[allow(
        clippy::result_unit_err,
        reason = "the cause is the host's to log; here a failure only means: later"
    )]
    pub fn on_snapshot_transfer_result(&mut self, peer: Incarnation, result: Result<SnapshotId, ()>) {
        match &mut self.role {
            RaftRole::Leader(leader) => leader.on_snapshot_transfer_result(&self.core, peer, result),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
        }
    }

    /// Whether [`Self::ready`] would have something to do.
    pub fn has_ready(&self) -> bool {
        let leads_on = matches!(&self.role, RaftRole::Leader(leader) if leader.has_work(&self.core));
        leads_on
            || self.core.has_work()
            || self.reported_soft_state != self.soft_state()
            || self.has_unreported_configuration()
    }

    /// Returns all pending work. Appends are built here, so that entries proposed since the last call share a message.
    ///
    /// # Errors
    /// If an evicted entry cannot be read back. Nothing is lost and the next call retries, but the host should stop the node.
    pub fn ready(&mut self, evicted: &mut dyn EvictedEntries) -> Result<Ready, EvictedReadError> {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.prepare_messages(&mut self.core, evicted)?;
        }
        let committed = self.core.next_entries_to_apply(evicted)?;
        let core = &mut self.core;
        if let Some(last) = committed.last() {
            core.delivered = last.position.index;
        }
        let batch = core.disk.take_batch(core.hard_state, &core.log, core.now);
        core.disk.release_held_messages(&mut core.ready.messages);
        let mut ready = std::mem::take(&mut core.ready);
        ready.batch = batch;
        ready.committed = committed;
        let soft_state = self.soft_state();
        if soft_state != self.reported_soft_state {
            self.reported_soft_state = soft_state;
            ready.status = Some(soft_state);
        }
        if self.has_unreported_configuration() {
            self.reported_configuration = self.configuration().clone();
            ready.configuration = Some(self.reported_configuration.clone());
        }
        Ok(ready)
    }

    /// Whether the configuration has changed since it was last reported to the host.
    fn has_unreported_configuration(&self) -> bool {
        !Arc::ptr_eq(&self.reported_configuration, self.configuration())
    }

    /// Returns the index up to which no entry will be read back any more, so that its segments can be deleted.
    pub fn release_unneeded_evicted_entries(&mut self) -> Index {
        self.core.log.release_unneeded_evicted_entries()
    }

    /// Frees disk space by releasing the entries below the snapshot that were kept for followers.
    pub fn release_trailing_log(&mut self) {
        self.core.log.set_retained_from(None);
    }

    /// Checks the invariants of this module's documentation.
    ///
    /// # Panics
    /// If an invariant is broken. The message starts with its number.
    pub fn check_invariants(&self) {
        self.check_log_ends();
        self.core.check_invariants();
    }

    /// Like [`Raft::check_invariants`], but checks only the ends of the log, so its cost does not depend on the log's length.
    ///
    /// # Panics
    /// If an invariant is broken. The message starts with its number.
    pub fn check_log_ends(&self) {
        self.core.check_log_ends();
        let own_vote = self.core.hard_state.vote == Some(self.core.id());
        match &self.role {
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) => {}
            RaftRole::Candidate(_) => assert!(own_vote, "4: a candidate without its own vote"),
            RaftRole::Leader(leader) => {
                assert!(own_vote, "4: a leader without its own vote");
                leader.check_invariants(&self.core);
            }
        }
    }

    fn leader(&self) -> Option<NodeId> {
        match &self.role {
            // A non-voter does not campaign on a timeout, so it stops reporting its leader here: it may have been removed.
            RaftRole::Follower(follower) => {
                let may_campaign = self.core.is_self_voter() && self.core.has_passed_startup_check();
                if follower.timed_out && !may_campaign { None } else { follower.leader }
            }
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => None,
            RaftRole::Leader(_) => Some(self.core.id()),
        }
    }
}
