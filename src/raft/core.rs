//! The state that a node keeps in every role: its term and vote, its log, and the commit index.
//!
//! [`Raft`](super::Raft) consists of a [`RaftCore`] and the current role. A role changes the log and sends messages
//! only through the core, which collects the resulting work in a [`Ready`] for the [driver](crate::raft).
//!
//! An entry is appended in memory, becomes *durable* when the driver has synced it, and is *committed* once it is
//! durable on a quorum. It is then *delivered* to the driver, which *applies* it to the *map*, the replicated state
//! machine. A message must not promise what a crash could undo, so it may have to wait for a sync: see
//! [`RaftCore::send`].
//!
//! The [`timeouts`] module detects a slow or stuck disk, and [`capacity`] decides whether another entry fits.
//!
//! # Terms
//!
//! - A member is known by its [`Incarnation`].
//! - The *bootstrap entry* is the first entry of the log, which holds the cluster's name and limits.
//! - The members of a *static* configuration are those of the bootstrap entry, and are known only by node id.
//! - During joint consensus, the new voters are *incoming* and the old voters are *outgoing*.
//! - A *hello* is the handshake that opens a connection between two nodes.
//! - A map is *damaged* if its files are corrupt although the log is intact. A snapshot from the leader repairs it.
//! - A [*span*](super::entry) is a single entry that carries several writes, with a log index for each.

mod capacity;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::{
    DiskId, Entry, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark, Term,
};

use super::config::{PersistedRaftState, RaftConfig};
use super::disk::DurabilityTracker;
use super::entry::{self, EntryKind};
use super::history::leaderships::{Leadership, Leaderships};
use super::history::snapshots::ArrivedHistory;
use super::log::{EntryBatchLimits, RaftLog};
use super::membership::configuration::{
    ClusterUuid, Configuration, ConfigurationError, Incarnation, MEMBERS_MAX, Member, Role,
};
use super::membership::history::ConfigurationHistory;
use super::message::{Message, MessageBody, Outbound, TERM_MAX};
use super::ready::{BatchNumber, ReadId, Ready};
use super::repair::Handover;
use super::startup_check::greeting::StartupCheckState;
use super::timer::RaftRng;
use super::{EvictedEntries, EvictedReadError};

/// The maximum payload bytes that one `Ready` delivers to be applied. A single larger entry is still delivered.
const APPLY_BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The maximum number of log indexes that one `Ready` delivers to be applied. Each command may copy a 1 MiB value, and
/// a leader sends no heartbeats while it applies.
const APPLY_BATCH_ENTRIES_MAX: usize = 256;

/// The part of a node's Raft state that outlives changes of role.
#[derive(Debug)]
pub(super) struct RaftCore {
    /// This node's identity, timeouts and limits.
    pub(super) config: RaftConfig,
    /// The cluster configurations in the log. The newest is in effect.
    pub(super) configurations: ConfigurationHistory,
    /// The leaderships that wrote the log, which tell its [history](super::history) from others.
    pub(super) leaderships: Leaderships,
    /// The history of the furthest snapshot that has arrived, until the commit index reaches that snapshot.
    pub(super) arrived_history: Option<ArrivedHistory>,
    /// The index up to which an earlier run of this node knew the log to be committed. At most `last`.
    pub(super) earlier_commit: Index,
    /// The incarnation that received this term's vote. `None` after a restart, because the hard state stores only the
    /// node id.
    pub(super) voted_for: Option<Incarnation>,
    /// The current term, and the vote cast in that term. They may not be durable yet.
    pub(super) hard_state: HardState,
    pub(super) log: RaftLog,
    /// Tracks which changes have been submitted to the disk, and which are durable.
    pub(super) disk: DurabilityTracker,
    /// The highest index known to be durable on a quorum. Only a [retraction](super::Raft::retract_unapplied) lowers it, and
    /// `applied <= delivered <= committed <= last`.
    pub(super) committed: Index,
    /// The highest index that has been delivered to the driver to be applied.
    pub(super) delivered: Index,
    /// The highest index that the driver has reported as applied.
    pub(super) applied: Index,
    /// The tick at which the next entries to apply were requested from disk. `None` unless that read is pending.
    pub(super) awaits_evicted: Option<u64>,
    /// Whether the driver has paused the delivery of committed entries.
    pub(super) holds_committed: bool,
    /// The tick since which the driver has been waiting for its disk to apply the delivered entries, if it is waiting.
    pub(super) blocked_since: Option<u64>,
    /// Whether the driver's map is damaged. The driver then applies nothing until a snapshot has replaced the map.
    pub(super) needs_snapshot: bool,
    /// This node's attempts to give up leadership while its map is damaged.
    pub(super) handover: Handover,
    /// The highest commit index in any append that has arrived.
    pub(super) leader_commit: Index,
    /// The latest [hello](crate::raft) of each peer since this process started. Holds at most [`MEMBERS_MAX`] peers.
    pub(super) hellos: BTreeMap<NodeId, PeerHandshakeInfo>,
    /// The state of the [startup check](super::startup_check), which detects stale data directories.
    pub(super) greetings: StartupCheckState,
    /// The cluster id that this node, as leader, keeps when it replaces a static configuration. With `None`, the leader draws
    /// a random id.
    pub(super) cluster_id: Option<ClusterUuid>,
    /// The members with which an operator's `init` request founds a new cluster, while they are being added. The leader
    /// promotes all of them to voters in one change. Empty at all other times.
    pub(super) initial_voters: Vec<Incarnation>,
    /// The ticks since this process started. A tick is the fixed unit in which the driver reports time.
    pub(super) now: u64,
    /// The number of messages dropped as invalid.
    pub(super) dropped: u64,
    /// Whether the driver has reported that the disk is full.
    pub(super) no_space: bool,
    /// The bytes that still fit in the log's existing files, if the disk is nearly full. `None` means no limit.
    preallocated_bytes: Option<u64>,
    /// Whether the log's next file is ready, or is expected to fit on the disk.
    expects_spare: bool,
    /// The source of election timeouts and random cluster ids.
    pub(super) random: RaftRng,
    /// The last read id assigned. Ids are unique within this process, across terms.
    last_read: ReadId,
    /// The work collected for the driver so far.
    pub(super) ready: Ready,
}

/// The facts that a peer announced in its hello, the handshake that opens a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerHandshakeInfo {
    /// The id of the peer's data directory.
    pub(super) disk: DiskId,
    /// The address from which the peer is connected.
    pub(super) address: SocketAddr,
    /// Whether the peer declines leadership, which means that it transfers leadership whenever it is elected.
    pub(super) no_lead: bool,
    /// The index up to which a comparison on this connection has shown the peer's log to equal this node's.
    pub(super) shared_through: Index,
}

impl RaftCore {
    /// Creates the core from validated settings and restored state. Only the snapshot counts as committed at first.
    pub(super) fn new(config: RaftConfig, restored: PersistedRaftState) -> Self {
        let base = restored.position_before_first_entry();
        let hard_state = restored.hard_state;
        let configurations = restored.configurations();
        let leaderships = restored.all_leaderships();
        let log = RaftLog::new(base, restored.log, restored.tail, restored.sealed_through, config.tail_bytes);

        // Mix in the node id, so that nodes with equal seeds still draw different timeouts.
        let random = RaftRng::new(config.seed ^ config.id.0.rotate_left(32));

        Self {
            configurations,
            leaderships,
            arrived_history: None,
            earlier_commit: Index(0),
            voted_for: None,
            hard_state,
            disk: DurabilityTracker::new(hard_state.term, base.index, log.last().index),
            log,
            committed: base.index,
            delivered: base.index,
            applied: base.index,
            awaits_evicted: None,
            holds_committed: false,
            blocked_since: None,
            needs_snapshot: false,
            handover: Handover::default(),
            leader_commit: Index(0),
            hellos: BTreeMap::new(),
            greetings: StartupCheckState::default(),
            cluster_id: None,
            initial_voters: Vec::new(),
            now: 0,
            dropped: 0,
            no_space: false,
            preallocated_bytes: None,
            expects_spare: false,
            random,
            last_read: ReadId(0),
            ready: Ready::default(),
            config,
        }
    }

    pub(super) fn id(&self) -> NodeId {
        self.config.id
    }

    pub(super) fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Returns the newest configuration, committed or not. Quorums are counted in this configuration.
    pub(super) fn configuration(&self) -> &Configuration {
        self.configurations.newest().1
    }

    /// Returns whether the log has a bootstrap entry or a snapshot. Until then this node knows no members, has promised
    /// nothing, and only reports that its log is empty.
    pub(super) fn is_bootstrapped(&self) -> bool {
        !self.configuration().members.is_empty()
    }

    /// Returns this node's id together with the id of its data directory.
    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.config.id, disk: self.config.disk }
    }

    /// Returns whether this node is a voter, incoming or outgoing, in its newest configuration.
    pub(super) fn is_self_voter(&self) -> bool {
        self.configuration().has_vote(self.incarnation())
    }

    /// Returns whether `candidate` already has this term's vote. The vote may then be granted again, in case the
    /// response was lost. Another incarnation of the same node does not qualify, once configurations record disk ids.
    pub(super) fn has_voted_for(&self, candidate: Incarnation) -> bool {
        if self.hard_state.vote != Some(candidate.id) {
            return false;
        }
        self.configuration().is_static() || self.voted_for == Some(candidate)
    }

    /// Returns whether this node alone is a quorum.
    pub(super) fn is_quorum_alone(&self) -> bool {
        self.configuration().is_quorum(|incarnation| incarnation.id == self.config.id)
    }

    /// Returns all other nodes in the newest configuration, including voters that are being removed.
    pub(super) fn other_members(&self) -> BTreeSet<NodeId> {
        self.configuration()
            .members_and_leaving_voters()
            .map(|(id, _)| *id)
            .filter(|id| *id != self.config.id)
            .collect()
    }

    /// Returns all other voters, incoming or outgoing, in the newest configuration.
    pub(super) fn other_voters(&self) -> BTreeSet<NodeId> {
        let voters = self.configuration().voters().chain(self.configuration().outgoing());
        voters.map(|incarnation| incarnation.id).filter(|voter| *voter != self.config.id).collect()
    }

    /// Returns whether this node is the only voter, incoming or outgoing, in the newest configuration.
    pub(super) fn is_sole_voter(&self) -> bool {
        let voters = self.configuration().voters().chain(self.configuration().outgoing());
        voters.map(|voter| voter.id).all(|voter| voter == self.config.id)
    }

    /// Returns the commit index as far as others may learn of it. A sole voter may still
    /// [take back](super::Raft::retract_unapplied) what it has not applied.
    pub(super) fn final_commit_index(&self) -> Index {
        if self.is_sole_voter() { self.applied } else { self.committed }
    }

    /// Returns a new id for a linearizable read.
    pub(super) fn allocate_read_id(&mut self) -> ReadId {
        self.last_read.0 += 1;
        self.last_read
    }

    /// Returns whether the startup check is over, and this log is as up to date as every log that the peers reported
    /// during the check. Until then, a restarted node may have lost entries without knowing it.
    pub(super) fn has_passed_startup_check(&self) -> bool {
        !self.is_in_startup_check() && self.covers_longest_log(self.log.last())
    }

    /// Returns whether this node may start an election.
    ///
    /// It needs a working disk, because a candidate must make its vote durable, and a leader its log. A damaged node
    /// that has just stepped down also holds back for a while, so that another node wins.
    pub(super) fn may_campaign(&self) -> bool {
        self.has_passed_startup_check()
            && !self.is_disk_stuck()
            && self.is_self_voter()
            && self.term() < TERM_MAX
            && self.now >= self.handover.campaigns_from
    }

    /// Returns whether node `id` is an incoming voter in the newest configuration. A voter that is being removed is
    /// not.
    pub(super) fn is_voter(&self, id: NodeId) -> bool {
        self.configuration().voters().any(|incarnation| incarnation.id == id)
    }

    /// Sets the term and the vote, which are persisted together in one record (Raft paper, Figure 2).
    pub(super) fn set_hard_state(&mut self, term: Term, vote: Option<NodeId>) {
        assert!(term >= self.term(), "term goes back from {} to {term}", self.term());

        let new = HardState { term, vote };
        if new != self.hard_state {
            self.hard_state = new;
            self.voted_for = None;
            self.disk.hard_state_changed();
        }
    }

    /// Sends a message as soon as the current term is durable, which is usually at once. Votes and acknowledgements
    /// must use [`Self::send_after_sync`] instead.
    pub(super) fn send(&mut self, to: NodeId, body: MessageBody) {
        if self.disk.is_durable_in_term(self.term()) {
            self.send_now(to, self.term(), body);
        } else {
            self.send_after_sync(to, body);
        }
    }

    /// Sends a message without waiting for the disk. The message must stay true even if this node crashes.
    ///
    /// # Panics
    /// If `body` makes a claim about durable state.
    pub(super) fn send_now(&mut self, to: NodeId, term: Term, body: MessageBody) {
        assert!(!body.claims_durability(), "3: {body:?} does not wait for its sync");
        self.ready.messages.push(Outbound { to, message: Message { term, body } });
    }

    /// Sends a vote or an acknowledgement once all state changes so far are durable.
    pub(super) fn send_after_sync(&mut self, to: NodeId, body: MessageBody) {
        let message = Message { term: self.term(), body };
        self.disk.hold_message_until_durable(Outbound { to, message });
    }

    /// Records the hello of a peer that has connected from `address`. The hello of a new peer is ignored once
    /// [`MEMBERS_MAX`] peers are known.
    pub(super) fn record_hello(&mut self, incarnation: Incarnation, address: SocketAddr) {
        if self.hellos.len() < MEMBERS_MAX || self.hellos.contains_key(&incarnation.id) {
            self.hellos.insert(
                incarnation.id,
                PeerHandshakeInfo {
                    disk: incarnation.disk,
                    address,
                    no_lead: false,
                    shared_through: Index(0),
                },
            );
        }
    }

    /// Returns whether peer `id` has announced that it transfers leadership whenever it is elected.
    pub(super) fn declines_leadership(&self, id: NodeId) -> bool {
        self.hellos.get(&id).is_some_and(|hello| hello.no_lead)
    }

    /// Starts the log of a new cluster with the `bootstrap` entry, followed by a configuration in which this node is the
    /// only voter.
    pub(super) fn begin_log(
        &mut self,
        bootstrap: Entry,
        cluster_id: ClusterUuid,
    ) -> Result<(), ConfigurationError> {
        let id = self.id();
        let before = Configuration::from_bootstrap_voters(&[id].into());
        let address = self.config.addresses.get(&id).cloned();
        let first = Configuration {
            origin: cluster_id.concat_with_parent_id(None),
            members: [(id, Member { disk: self.config.disk, role: Role::Voter, address })].into(),
            ..before.clone()
        };
        let Position { index, term } = bootstrap.position;
        let first = Entry::new(Position { index: index.next(), term }, first.encode()?);

        if self.term() < term {
            self.set_hard_state(term, None);
        }
        self.configurations.reset(Index(0), Arc::new(before));
        self.append(bootstrap);
        self.append(first);
        Ok(())
    }

    /// Appends an entry. A configuration takes effect as soon as it is appended, committed or not (thesis 4.1).
    pub(super) fn append(&mut self, entry: Entry) {
        let index = entry.position.index;
        if entry::entry_kind(&entry.payload) == Ok(EntryKind::Configuration) {
            match Configuration::decode(&entry.payload) {
                Ok(configuration) => {
                    if let Some(leadership) = configuration.leadership_begun_at(index) {
                        self.leaderships.insert(leadership);
                    }
                    self.configurations.append(index, Arc::new(configuration));
                }
                Err(error) => unreachable!("entry {index} was validated before it was appended: {error}"),
            }
        } else if let Some(leadership) = Leadership::of_no_op(&entry) {
            self.leaderships.insert(leadership);
        }

        self.log.append(entry);
    }

    /// Removes the entries above `last`, none of which may be committed.
    pub(super) fn truncate(&mut self, last: Position) {
        assert!(last.index >= self.committed, "truncating to {last}, below the commit at {}", self.committed);

        self.log.truncate(last.index);
        self.configurations.truncate(last.index);
        self.leaderships.truncate(last.index);
        self.earlier_commit = self.earlier_commit.min(last.index);
        self.disk.on_truncated(last);
        self.withdraw_acks_above(last.index);
        self.report_truncation_from(last.index.next());
    }

    /// Withdraws the unsent acknowledgements of entries above `last`, because those entries were dropped before they
    /// were written.
    fn withdraw_acks_above(&mut self, last: Index) {
        if self.disk.withdraw_acks_above(last) {
            sometimes!("a pending acknowledgement was withdrawn");
        }
    }

    /// Tells the driver, in the next `Ready`, that the entries from `index` on may have been replaced.
    fn report_truncation_from(&mut self, index: Index) {
        let from = self.ready.truncated_from.map_or(index, |earlier| earlier.min(index));
        self.ready.truncated_from = Some(from);
    }

    /// Returns the position of the entry at the commit index.
    pub(super) fn committed_position(&self) -> Position {
        let term = self.log.term_at(self.committed).unwrap_or_default(); // the commit index is always in the log
        Position { index: self.committed, term }
    }

    /// Raises the commit index to `index`, capped at the end of this log. An index inside a span is rounded down,
    /// because an entry commits as a whole.
    pub(super) fn commit(&mut self, index: Index) {
        self.committed = self.committed.max(self.log.floor_entry_end(index.min(self.log.last().index)));
        self.check_arrived_history();
    }

    /// Installs a snapshot from the leader, which replaces the log up to the snapshot's position. That position must be
    /// above the applied index.
    pub(super) fn install(&mut self, snapshot: SnapshotId, configuration: Arc<Configuration>) {
        let position = snapshot.position;

        // An entry of another history may have the snapshot's index and term.
        let leaderships = configuration.leaderships.clone().unwrap_or_default();
        let is_twin = self.log.holds(position) && self.leaderships.differs_at(&leaderships, position.index);
        if is_twin && position.index > self.committed {
            self.truncate(self.committed_position());
        }

        // If the log contains the snapshot's last entry, the entries after it stay, because this node may have
        // acknowledged them (Raft paper 7, Figure 13).
        let reset = !self.log.holds(position);
        if reset {
            self.report_truncation_from(self.committed.next());
            self.log.reset(position);
            self.withdraw_acks_above(position.index);
            self.configurations.reset(position.index, configuration);
        } else {
            sometimes!("a snapshot was installed and the log's suffix kept");
            self.configurations.install(position.index, configuration);
        }

        self.leaderships.install(position.index, leaderships);
        self.leaderships.truncate(self.log.last().index);
        self.earlier_commit = self.earlier_commit.min(self.log.last().index);

        // The next batch records the snapshot in the log on disk.
        self.disk.queue_snapshot_mark(SnapshotMark { snapshot, reset });

        // The driver restores the map from the snapshot, and resumes applying after it.
        self.committed = self.committed.max(position.index);
        self.delivered = position.index;
        self.applied = position.index;
        self.awaits_evicted = None;
        self.ready.restore = Some(snapshot);
    }

    /// Handles a local snapshot that is durable under its final name. The next batch records the snapshot in the log.
    pub(super) fn on_snapshot_published(&mut self, snapshot: SnapshotId) {
        let position = snapshot.position;
        if position.index <= self.log.snapshot_index() {
            return; // a newer snapshot is in effect, perhaps from the leader
        }

        let durable = self.disk.durable_index();
        assert!(position.index <= self.applied, "snapshot at {position}, applied {}", self.applied);
        assert!(position.index <= durable, "snapshot at {position}, durable {durable}");
        assert!(self.log.holds(position), "snapshot at {position} is not of this log");

        self.disk.queue_snapshot_mark(SnapshotMark { snapshot, reset: false });
    }

    /// Records that all batches up to `through` are durable. This releases the messages that waited for them, and
    /// compacts the log if one of them recorded a snapshot.
    pub(super) fn on_synced(&mut self, through: BatchNumber) {
        self.on_sync_progress();
        if let Some(snapshot) = self.disk.on_batches_durable(through, &mut self.ready.messages) {
            self.log.compact(snapshot.position.index, snapshot.length);
            self.configurations.compact(snapshot.position.index);
            self.leaderships.compact(self.log.base().index);
        }
    }

    /// Returns whether committed entries can be delivered now. They cannot while they are being read back from disk, or
    /// while the driver has paused delivery.
    pub(super) fn has_entries_to_apply(&self) -> bool {
        self.delivered < self.committed && self.awaits_evicted.is_none() && !self.holds_committed
    }

    /// Returns the next committed entries to deliver. The list is empty if there are none, or if they must first be
    /// read back from disk.
    pub(super) fn next_entries_to_apply(
        &mut self,
        evicted: &mut dyn EvictedEntries,
    ) -> Result<Vec<Entry>, EvictedReadError> {
        if !self.has_entries_to_apply() {
            return Ok(Vec::new());
        }

        let limits =
            EntryBatchLimits { count_max: APPLY_BATCH_ENTRIES_MAX, bytes_max: APPLY_BATCH_BYTES_MAX };
        let entries = self.log.read(self.delivered.next(), self.committed, limits, evicted)?;
        self.awaits_evicted = if entries.is_none() { Some(self.now) } else { None };
        Ok(entries.unwrap_or_default())
    }

    /// Returns whether the driver has work to do, not counting the messages that a leader has yet to build.
    pub(super) fn has_work(&self) -> bool {
        self.has_entries_to_apply()
            || self.disk.has_batch(&self.log)
            || self.disk.has_held_messages()
            || !self.ready.is_empty()
    }

    /// Panics if an invariant on the term, the log or the commit index is broken. Checks only the ends of the log. The
    /// numbers in the messages refer to the [list of invariants](super#invariants).
    pub(super) fn check_log_ends(&self) {
        let last = self.log.last();
        assert!(last.term <= self.term(), "1: last entry {last} above term {}", self.term());
        assert!(self.committed <= last.index, "2: committed {} > last {last}", self.committed);
        assert!(self.delivered <= self.committed, "2: handed out {} > {}", self.delivered, self.committed);
        assert!(self.applied <= self.delivered, "2: applied {} > {}", self.applied, self.delivered);
        assert!(
            self.log.snapshot_index() <= self.committed,
            "2: snapshot {} uncommitted",
            self.log.snapshot_index()
        );

        self.log.check_boundary_invariants();
        self.disk.check_invariants(&self.log, self.term());

        // A node with an empty log has not voted.
        let is_blank = self.hard_state.vote.is_none() && last == Position::ZERO;
        assert!(self.is_bootstrapped() || is_blank, "13: {:?}, and the log ends at {last}", self.hard_state);

        // Only a pre-vote and its grant may carry a term that is not durable, because that term has not started yet.
        for Outbound { message: Message { term, body }, .. } in &self.ready.messages {
            let is_pre_vote =
                matches!(body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true });
            assert!(
                is_pre_vote || self.disk.is_durable_term_at_least(*term),
                "3: {body:?} leaves before its term {term} is durable"
            );
        }
    }

    /// Panics if an invariant is broken anywhere in the log. This is the slow form of [`Self::check_log_ends`].
    pub(super) fn check_invariants(&self) {
        self.check_log_ends();
        self.log.check_invariants();
        self.configurations.check_invariants(self.log.last().index);
    }
}
