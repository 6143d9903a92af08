//! The Raft consensus algorithm, as a deterministic state machine without I/O.
//!
//! [`Raft`] is one node's part of the protocol. It uses no clock, file, socket or thread, so a simulator can run the
//! same code as production. The surrounding code, its *driver*, feeds it inputs and performs the work that results:
//!
//! 1. The driver reports what has happened, in any order: a message ([`Raft::step`]), the passing of time
//!    ([`Raft::tick`]), a write ([`Raft::propose`]), a read ([`Raft::read_index`]), or a finished sync
//!    ([`Raft::on_durable`]).
//! 2. While [`Raft::has_ready`] is true, the driver takes a [`Ready`] and carries out its fields from first to last: it
//!    sends messages, writes a batch to disk, and applies committed entries.
//!
//! For example, a write on the leader takes two `Ready`s. After `propose`, the first has appends for the followers and
//! a batch for the leader's own disk. Once `on_durable` and the followers' responses show that a quorum has the entry,
//! the second has the entry in [`Ready::committed`].
//!
//! # Terms
//!
//! - An [`Incarnation`] is a node id together with the random *disk id* of one data directory. Votes belong to
//!   incarnations, because a node with a new directory has forgotten its promises.
//! - A [*span*](entry) is a single entry that carries several writes, with a log index for each.
//! - An entry is *evicted* when its payload leaves memory. It can then be read back through [`EvictedEntries`].
//! - A *hello* is the handshake that opens a connection between two nodes.
//! - The *map* is the replicated state machine. The *bootstrap entry*, the first of the log, holds the cluster's name
//!   and limits.
//! - A *static* configuration lists the voters of the bootstrap entry, and no disk ids. A leader replaces it before it
//!   takes writes.
//! - In the *startup check*, a restarted node asks its peers whether its data directory is stale.
//! - "Thesis" refers to Ongaro's dissertation, and "Raft paper" to the extended paper by Ongaro and Ousterhout.
//!
//! # Invariants
//!
//! These hold after every call. [`Raft::check_invariants`] checks most of them in every test script, fuzz input and
//! simulation.
//!
//! They refer to these log indexes: `last` is the end of the log, and `snapshot` the end of its compacted part. Entries
//! up to `submitted` were given to the disk, and those up to `durable` are synced. Entries up to `delivered` were given
//! to the driver to be applied. For each follower, `matched` is the highest index that it has acknowledged, `sent` the
//! highest that it was sent, and `next` the index to send next.
//!
//! 1. No entry's term is above the node's term, and the terms in a log never decrease.
//! 2. `snapshot <= committed`, `applied <= delivered <= committed <= last`; a committed entry is never truncated.
//! 3. `durable <= submitted <= last`, and no message refers to an entry, a vote or a term before it is durable. The
//!    exception is a leader, which sends its entries at once, but counts its own copy only when that is durable.
//! 4. A candidate and a leader have voted for themselves in their term; a vote never changes within its term.
//! 5. Entries evicted from memory are in a finished log file or below the snapshot. Only entries that are neither may
//!    keep the log's memory over its limit.
//! 6. A leader's own no-op is in its log, in its term. It commits by counting replicas only for entries of its own
//!    term, and counts itself only up to its durable index.
//! 7. For each follower `matched < next`, `matched <= sent <= last`, and the appends in flight fit the window.
//! 8. Reads wait only at a leader that has committed in its term, and each ends in `Ready::reads` or
//!    `Ready::reads_failed`.
//! 9. Each configuration in a log is a valid successor of the previous one, and the newest is in effect, committed or
//!    not.
//! 10. A leader has at most one configuration above its commit index, and appends none before it has committed in its
//!     own term.
//! 11. A leader tracks the progress of exactly the other nodes in the newest configuration.
//! 12. A leader has a vote in its newest configuration.
//! 13. A node with an empty log has not voted. From a leader's messages it keeps only the term.
//! 14. A member that was never a voter holds only committed entries.
//! 15. A leader appends no command while its newest configuration is static.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod config;
mod core;
mod disk;
mod dispatch;
pub mod entry;
mod error;
mod history;
mod log;
pub mod membership;
pub mod message;
mod queries;
mod quorum;
pub mod ready;
mod repair;
mod role;
pub(crate) mod stamp;
mod startup_check;
mod status;
#[cfg(test)]
mod tests;
mod timer;
mod transitions;
mod validate;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, Entry, Index, NodeId, Position, SnapshotId, Term};

pub use self::config::{PersistedRaftState, RaftConfig, RaftConfigError};
pub use self::error::{ChangeError, EvictedReadError, ProposeError, ReadIndexError};
pub use self::history::OtherHistory;
pub use self::history::leaderships::{LEADERSHIPS_MAX, Leadership, Leaderships, SNAPSHOT_LEADERSHIPS_MAX};
pub use self::log::TrailingLogLimits;
use self::membership::configuration;
pub use self::membership::configuration::Incarnation;
pub use self::message::{Append, AppendOutcome, Message, MessageBody, Outbound};
pub use self::queries::EntryLookup;
pub use self::ready::{
    BatchNumber, FollowerLogRegression, LeaderLacksEntries, ReadId, Ready, RoleKind, SoftState,
    StaleDirectoryReport,
};
pub use self::role::tolerance::{ToleratedVoterFailures, VoterLivenessCheck};
pub use self::stamp::ReadStamp;
pub use self::startup_check::greeting::{Greeting, Testimony};
pub use self::startup_check::remembered::{DetectedDataLoss, NodeRunId, RememberedPeerProgress};
pub use self::startup_check::suspicion::{SuspectWait, Suspicion};
pub use self::startup_check::witness::{Witnessed, WitnessedMembers};
pub use self::status::{PeerReplicationState, PeerStatus, RaftStatus};

use self::core::RaftCore;
use self::entry::{BootstrapEntry, BootstrapError};
use self::membership::configuration::{ClusterUuid, Configuration};
use self::membership::request::{AdminError, AdminRequest};
use self::role::candidate::ElectionCampaign;
use self::role::follower::Follower;
use self::role::leader::Leader;
use self::timer::ElectionTimer;

/// Access to log entries that were evicted from memory. Another thread reads them back from disk, so the core never
/// blocks.
pub trait EvictedEntries {
    /// Reads the entries starting at `from`, with their checksums verified. Returns at least one entry, none after
    /// `through`, and further entries only while they fit in `bytes_max` payload bytes.
    ///
    /// Returns `None` while the entries are being read. The core asks again after [`Raft::on_evicted_read`].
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

/// One node's Raft state machine. The [module documentation](self) explains how to drive it.
#[derive(Debug)]
pub struct Raft {
    /// The state that the node keeps in every role.
    core: RaftCore,
    role: RaftRole,
    /// The term, role and leader that were last reported to the driver.
    reported_soft_state: SoftState,
    /// The configuration that was last reported to the driver.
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

/// A change of role that the current role requests. Only [`Raft::apply_role_transition`] performs such changes.
#[derive(Debug)]
enum RoleTransition {
    /// Keep the current role.
    Stay,
    /// Become a follower.
    Follow {
        /// The current term, or a higher term to adopt.
        term: Term,
        /// The leader of that term, if known.
        leader: Option<NodeId>,
    },
    /// Start a pre-vote.
    PreCampaign,
    /// Start an election in the next term.
    Campaign,
    /// Start an election at the leader's request, to complete a leadership transfer.
    TakeOver,
    /// Become the leader of the current term.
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

        // A node that alone is a quorum has no leader to wait for.
        let timer = if core.is_quorum_alone() { ElectionTimer::at_once() } else { core.new_timer(None) };
        let follower = Follower::new(&core, None, timer);

        let reported_soft_state = SoftState { term: core.term(), leader: None, role: RoleKind::Follower };
        let reported_configuration = core.configurations.newest().1.clone();
        Ok(Self { core, role: RaftRole::Follower(follower), reported_soft_state, reported_configuration })
    }

    /// Founds the cluster `id` in this node's empty log, with this node as its only voter.
    ///
    /// The next [`Ready`] writes two entries of term 1: a [`BootstrapEntry`] with `name` and `limits`, and a
    /// configuration with its disk id. The node elects itself at its next tick, and commits
    /// both with its no-op. A crash between the two leaves a static configuration, which the node replaces as leader.
    ///
    /// # Errors
    /// If the limits are too long, or [`RaftConfig::addresses`] lacks this node. The log then stays empty.
    ///
    /// # Panics
    /// If the log is not empty.
    pub fn bootstrap(
        &mut self,
        name: ClusterId,
        limits: Bytes,
        id: ClusterUuid,
    ) -> Result<(), BootstrapError> {
        assert!(!self.core.is_bootstrapped(), "a log is bootstrapped only once");
        let bootstrap = BootstrapEntry { cluster: name, voters: [self.core.id()].into(), limits };
        self.core.begin_log(bootstrap.entry()?, id)?;

        self.role = RaftRole::Follower(Follower::new(&self.core, None, ElectionTimer::at_once()));
        Ok(())
    }

    /// Sets the cluster id that this node writes into the log if, as leader, it replaces a static configuration. With
    /// `None`, it draws a random id.
    pub fn set_cluster_id(&mut self, id: Option<ClusterUuid>) {
        self.core.cluster_id = id;
    }

    /// Defers all promotions until `voters` can be promoted together, in one change. An empty list lifts the
    /// restriction.
    pub fn defer_promotions(&mut self, voters: Vec<Incarnation>) {
        self.core.initial_voters = voters;
    }

    /// Returns whether the log has a bootstrap entry or a snapshot. Until then this node only waits for
    /// [`Self::bootstrap`] or a leader's snapshot.
    pub fn is_bootstrapped(&self) -> bool {
        self.core.is_bootstrapped()
    }

    /// Advances the node's clock by one tick, which may trigger heartbeats, an election or other timeouts.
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

    /// Returns the number of ticks, at least 1, until a tick has an effect. The driver may sleep until then, and
    /// deliver the ticks together.
    pub fn ticks_until_due(&self) -> u32 {
        let ticks = match &self.role {
            RaftRole::Follower(follower) => follower.ticks_until_due(),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => 1,
            RaftRole::Leader(leader) => leader.ticks_until_due(&self.core),
        };
        ticks.max(1)
    }

    /// Handles a message from the peer `from`, whose identity the driver has authenticated. Invalid messages are
    /// dropped, and counted in [`RaftStatus::dropped`].
    pub fn step(&mut self, from: Incarnation, message: Message) {
        if !self.core.is_bootstrapped() && !validate::is_allowed_on_empty_log(&message.body) {
            return;
        }
        if !validate::is_plausible_message(&self.core, from, &message) {
            self.core.dropped += 1;
            return;
        }

        // Greetings are the messages of the startup check, and are handled in any term and role. Everything else waits
        // until they have shown that this node's data directory is not stale.
        if let MessageBody::GreetingRequest { start } = message.body {
            return self.send_greeting(from, start);
        }
        if let MessageBody::Greeting(greeting) = &message.body {
            return self.on_greeting(from, message.term, greeting);
        }
        if self.core.is_in_startup_check() || self.core.awaits_greeting_from(from.id) {
            return; // the sender repeats any message that matters
        }

        let Message { term, mut body } = message;
        if term < self.core.term() {
            return self.respond_to_stale_term(from.id, &body);
        }

        // A vote request for a leadership transfer may depose a live leader. Leadership is never transferred to a
        // removed node, so such a node cannot claim a transfer.
        if let MessageBody::Vote { transfer, .. } = &mut body {
            *transfer &= self.core.configuration().contains_incarnation(from);
        }
        if term > self.core.term() && self.should_adopt_term(term, &body) {
            self.apply_role_transition(RoleTransition::Follow { term, leader: None });
        }

        let next = self.dispatch_to_role(from, term, body);
        self.apply_role_transition(next);
    }

    /// Appends `payload` to the log if this node leads, and returns the entry's position. The payload's first byte is
    /// the entry's kind (see [`entry::command_payload`]).
    ///
    /// The outcome is known when the entry at the returned index is applied. The proposal has succeeded only if that
    /// entry has the returned term too.
    ///
    /// # Errors
    /// [`ProposeError`] if the proposal was refused. It then had no effect.
    pub fn propose(&mut self, payload: Bytes) -> Result<Position, ProposeError> {
        self.try_propose(self.core.reached_log_limit(), payload)
    }

    /// Proposes an entry like [`Raft::propose`], even if the log has reached its size limit. The caller must limit the
    /// number of such entries.
    ///
    /// # Errors
    /// As [`Raft::propose`].
    pub fn propose_ignoring_log_bound(&mut self, payload: Bytes) -> Result<Position, ProposeError> {
        self.try_propose(None, payload)
    }

    /// Passes a proposal to the leader role. `bound_reached` is the log's size limit, if the proposal must be refused
    /// because of that limit.
    fn try_propose(&mut self, bound_reached: Option<u64>, payload: Bytes) -> Result<Position, ProposeError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.propose(&mut self.core, bound_reached, payload),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ProposeError::NotLeader { leader })
            }
        }
    }

    /// Returns the payload size of the largest [span](entry) that [`Raft::propose`] would accept now. Returns 0 on a
    /// node that does not lead.
    pub fn free_span_bytes(&self) -> u64 {
        match &self.role {
            RaftRole::Leader(leader) => leader.free_span_bytes(&self.core),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => 0,
        }
    }

    /// Starts a leadership transfer to any other voter, during which proposals are refused. Returns `false` if this
    /// node does not lead, or if there is no other voter.
    pub fn transfer_leadership(&mut self) -> bool {
        match &mut self.role {
            RaftRole::Leader(leader) => leader.transfer_leadership(&mut self.core, None),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => false,
        }
    }

    /// Records whether a peer that has just [connected](Self::on_peer_connected) declines leadership, which means that
    /// it transfers leadership whenever it is elected. Such a voter is the last choice of a leadership transfer.
    pub fn set_peer_declines_leadership(&mut self, id: NodeId, declines: bool) {
        if let Some(hello) = self.core.hellos.get_mut(&id) {
            hello.no_lead = declines;
        }
    }

    /// Returns whether a peer has announced that it transfers leadership whenever it is elected.
    pub fn declines_leadership(&self, id: NodeId) -> bool {
        self.core.declines_leadership(id)
    }

    /// Returns whether this node leads and is transferring leadership. A transfer lasts at most one election timeout.
    pub fn is_transferring_leadership(&self) -> bool {
        matches!(&self.role, RaftRole::Leader(leader) if leader.is_transferring_leadership())
    }

    /// Appends a configuration, if this node leads. The configuration takes effect at once, and is permanent once its
    /// entry is committed.
    ///
    /// # Errors
    /// [`ChangeError`] if the change was refused. It then had no effect.
    pub fn propose_configuration(&mut self, next: &Configuration) -> Result<Position, ChangeError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.propose_configuration(&mut self.core, next),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ChangeError::NotLeader { leader })
            }
        }
    }

    /// Takes the next step towards an admin request. Returns `Ok` once the requested state is reached and committed.
    /// The call is idempotent, and must be repeated until then.
    ///
    /// # Errors
    /// [`AdminError`] says how far the request has come, or what blocks it.
    pub fn admin_request(&mut self, admin_request: &AdminRequest) -> Result<(), AdminError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.admin_request(&mut self.core, admin_request),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(AdminError::NotLeader { leader })
            }
        }
    }

    /// Returns the voters for which this node, as leader with a static configuration, waits before it takes writes.
    pub fn missing_static_voters(&self) -> Vec<NodeId> {
        let RaftRole::Leader(leader) = &self.role else { return Vec::new() };
        leader.missing_static_voters(&self.core)
    }

    /// Describes what the membership change in progress is waiting for. Returns `None` if there is no such change, or
    /// if this node does not lead.
    pub fn describe_membership_change_wait(&self) -> Option<String> {
        let RaftRole::Leader(leader) = &self.role else { return None };
        leader.describe_membership_change_wait(&self.core)
    }

    /// Returns the newest configuration, committed or not. It has no members while the log is empty.
    pub fn configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.newest().1
    }

    /// Returns the newest configuration that cannot be rolled back.
    pub fn newest_irrevocable_configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.newest_irrevocable(self.core.committed)
    }

    /// Returns whether this node's incarnation is in the newest configuration.
    pub fn is_in_configuration(&self) -> bool {
        self.configuration().contains_incarnation(self.core.incarnation())
    }

    /// Returns the configuration that a snapshot at `index` must contain, or `None` if `index` precedes the oldest
    /// known configuration.
    pub fn configuration_at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.core.configurations.at(index)
    }

    /// Starts a linearizable read, and returns its id. The id comes back either in [`Ready::reads`], with the index
    /// that must be applied before reading, or in [`Ready::reads_failed`].
    ///
    /// # Errors
    /// [`ReadIndexError`] if the read was not accepted.
    pub fn read_index(&mut self) -> Result<ReadId, ReadIndexError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leader) => leader.read_index(&mut self.core),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {
                Err(ReadIndexError::NotLeader { leader })
            }
        }
    }

    /// Reports that every batch up to `through` is durable.
    pub fn on_durable(&mut self, through: BatchNumber) {
        self.core.on_synced(through);

        // The leader's own copy may complete a quorum, and a follower may have compacted its log.
        match &mut self.role {
            RaftRole::Leader(leader) => {
                leader.advance_commit(&mut self.core);
                leader.maybe_send_timeout_now(&mut self.core);
            }
            RaftRole::Follower(follower) => follower.report_new_room(&mut self.core),
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
        }
    }

    /// Reports a sync that completed only part of a batch (a large batch takes several), to show that the disk is not
    /// stuck.
    pub fn on_sync_progress(&mut self) {
        self.core.on_sync_progress();
    }

    /// Reports that the driver has applied every entry up to `through`.
    ///
    /// # Panics
    /// If `through` was never delivered in a [`Ready`].
    pub fn on_applied(&mut self, through: Index) {
        let delivered = self.core.delivered;
        assert!(through <= delivered, "applied {through}, but only {delivered} was handed out");
        self.core.applied = self.core.applied.max(through);
        self.core.blocked_since = None;

        // Writes wait for the disk ids of static voters, so those do not wait for a tick.
        if self.core.configuration().is_static()
            && let RaftRole::Leader(leader) = &mut self.role
        {
            leader.advance_membership(&mut self.core);
        }
    }

    /// Pauses or resumes the delivery of committed entries. While `is_paused` is set, no [`Ready`] has any.
    ///
    /// `is_blocked` says that the driver is waiting for its disk before it can apply the entries that it already has. A
    /// leader steps down if that lasts too long without any entry being applied.
    pub fn pause_applying(&mut self, is_paused: bool, is_blocked: bool) {
        self.core.holds_committed = is_paused;
        if !is_blocked {
            self.core.blocked_since = None;
        } else if self.core.blocked_since.is_none() {
            self.core.blocked_since = Some(self.core.now);
        }
    }

    /// Reports that the entries up to `through` can be read back through [`EvictedEntries`], so that they may be
    /// evicted from memory.
    pub fn mark_evictable_through(&mut self, through: Index) {
        // Above the durable index, the disk may still hold an older entry at the same index.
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

    /// Limits new entries to what fits in the log's existing files, for when the disk is nearly full.
    ///
    /// `preallocated_bytes` is the space in those files that durable entries have not used, or `None` for no limit. If
    /// `expects_spare` is set, a single entry beyond the limit may wait for the log's next file.
    pub fn set_preallocated_bytes(&mut self, preallocated_bytes: Option<u64>, expects_spare: bool) {
        self.core.set_preallocated_bytes(preallocated_bytes, expects_spare);
    }

    /// Reports whether the disk is full. If so, a follower skips entries as it does at the log's size limit, to leave
    /// space for votes. Refusing proposals is up to the driver.
    pub fn set_disk_full(&mut self, no_space: bool) {
        self.core.no_space = no_space;
        if let RaftRole::Follower(follower) = &mut self.role {
            follower.report_new_room(&mut self.core);
        }
    }

    /// Sets the log's size limit in bytes, or `None` for no limit.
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

    /// Allows this much of the compacted log to be kept for a lagging follower, even if sending the snapshot would take
    /// fewer bytes.
    pub fn keep_trailing_log(&mut self, limits: TrailingLogLimits) {
        self.core.log.set_trailing_max_floor(limits);
    }

    /// Returns whether this node leads, and `peer` has not acknowledged the log up to this node's snapshot.
    pub fn is_behind_snapshot(&self, peer: NodeId) -> bool {
        self.status().peers.iter().any(|status| status.id == peer && status.matched < self.snapshot_index())
    }

    /// Returns whether this node leads, and has not heard from `peer` for an election timeout or two.
    pub fn is_silent(&self, peer: NodeId) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        leader.peers.get(&peer).is_some_and(|progress| !progress.is_recently_active())
    }

    /// Returns whether this node is *outrun*: a leader has committed entries beyond the end of this log. If so, a
    /// quorum without this node holds every committed entry that this node has.
    pub fn is_outrun(&self) -> bool {
        self.core.leader_commit > self.core.log.last().index
    }

    /// Returns whether the driver last reported the disk as full.
    pub fn is_disk_full(&self) -> bool {
        self.core.no_space
    }

    /// Returns whether both the disk and the log's size limit allow more entries.
    pub fn can_hold_more_entries(&self) -> bool {
        self.core.can_hold_more_entries()
    }

    /// Reports that a local snapshot is durable under its final name. The next [`Ready`] records the snapshot in its
    /// batch, and the log is compacted once that batch is durable. Ignored if there is already a newer snapshot.
    ///
    /// # Panics
    /// If the snapshot is ahead of the applied or the durable index.
    pub fn snapshot_published(&mut self, snapshot: SnapshotId) {
        self.core.on_snapshot_published(snapshot);
    }

    /// Returns whether the latest hello under the node id of `incarnation` came from a different data directory.
    /// Returns `false` if the disk id of `incarnation` is the wildcard, which matches any directory.
    pub fn is_superseded_incarnation(&self, incarnation: Incarnation) -> bool {
        let latest_hello = self.core.hellos.get(&incarnation.id);
        incarnation.disk != configuration::WILDCARD_DISK_ID
            && latest_hello.is_some_and(|hello| hello.disk != incarnation.disk)
    }

    /// Reports the result of a transfer requested in [`Ready::snapshots_wanted`]: the snapshot that was sent
    /// completely, or a failure. After a failure the transfer is requested again, at the earliest an election timeout
    /// later, if the peer is still active and needs it.
    #[allow(
        clippy::result_unit_err,
        reason = "the cause is the driver's to log; here a failure only means: later"
    )]
    pub fn on_snapshot_transfer_result(&mut self, peer: Incarnation, result: Result<SnapshotId, ()>) {
        match &mut self.role {
            RaftRole::Leader(leader) => leader.on_snapshot_transfer_result(&self.core, peer, result),
            RaftRole::Follower(_) | RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => {}
        }
    }

    /// Returns whether [`Self::ready`] would return any work.
    pub fn has_ready(&self) -> bool {
        let has_leader_work = matches!(&self.role, RaftRole::Leader(leader) if leader.has_work(&self.core));
        has_leader_work
            || self.core.has_work()
            || self.reported_soft_state != self.soft_state()
            || self.has_unreported_configuration()
    }

    /// Takes all pending work. Appends are built only here, so that the entries proposed since the last call share a
    /// message.
    ///
    /// # Errors
    /// If an evicted entry cannot be read back. Nothing is lost and the next call retries, but the driver should stop
    /// the node.
    pub fn ready(&mut self, evicted: &mut dyn EvictedEntries) -> Result<Ready, EvictedReadError> {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.prepare_messages(&mut self.core, evicted)?;
        }

        let committed = self.core.next_entries_to_apply(evicted)?;
        let core = &mut self.core;
        if let Some(last) = committed.last() {
            core.delivered = last.position.index;
        }

        // Take the batch first, because the held messages must wait for it.
        let batch = core.disk.take_batch(core.hard_state, &core.log, core.now);
        core.disk.release_held_messages(&mut core.ready.messages);

        let mut ready = std::mem::take(&mut core.ready);
        ready.batch = batch;
        ready.committed = committed;

        // Report the soft state and the configuration only if they have changed.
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

    /// Returns whether the configuration has changed since it was last reported to the driver.
    fn has_unreported_configuration(&self) -> bool {
        !Arc::ptr_eq(&self.reported_configuration, self.configuration())
    }

    /// Returns the index up to which no entry will be read back any more, so that the driver can delete the log's files
    /// up to there.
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
    /// If an invariant is broken. Many of the messages start with its number.
    pub fn check_invariants(&self) {
        self.check_log_ends();
        self.core.check_invariants();
    }

    /// Like [`Raft::check_invariants`], but checks only the ends of the log, so its cost does not depend on the log's
    /// length.
    ///
    /// # Panics
    /// If an invariant is broken. Many of the messages start with its number.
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

    /// Returns the leader of the current term, if this node knows it.
    fn leader(&self) -> Option<NodeId> {
        match &self.role {
            // A follower that may not campaign stays a follower after a timeout. It must then stop reporting its old
            // leader, which may have removed it from the cluster.
            RaftRole::Follower(follower) => {
                let may_campaign = self.core.is_self_voter() && self.core.has_passed_startup_check();
                if follower.timed_out && !may_campaign { None } else { follower.leader }
            }
            RaftRole::PreCandidate(_) | RaftRole::Candidate(_) => None,
            RaftRole::Leader(_) => Some(self.core.id()),
        }
    }
}
