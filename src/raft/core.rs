//! The state shared by all roles: term, log, commit index, disk, and the `Ready` under construction.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use raftmap_storage::types::{
    DiskId, Entry, FRAME_ALIGN, HardState, Index, NodeId, Position, SnapshotId, SnapshotMark, Term, frame_len,
};

use super::Version;
use super::config::{PersistedRaftState, RaftConfig};
use super::disk::DurabilityTracker;
use super::entry::{self, EntryKind};
use super::log::{EntryBatchLimits, RaftLog};
use super::membership::configuration::{ClusterUuid, Configuration, Incarnation, MEMBERS_MAX};
use super::membership::history::ConfigurationHistory;
use super::message::{Message, MessageBody, Outbound, TERM_MAX};
use super::ready::{BatchNumber, ReadId, Ready};
use super::repair::Handover;
use super::startup_check::greeting::StartupCheckState;
use super::timer::{ElectionTimer, RaftRng};
use super::{EvictedEntries, EvictedReadError};

/// Payload bytes that one `Ready` hands out to be applied; one entry always fits.
const APPLY_BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Entries that one `Ready` hands out to be applied. Each may be an append command that copies a 1 MiB value, and a leader sends
/// no heartbeats while it applies.
const APPLY_BATCH_ENTRIES_MAX: usize = 256;
/// A member waits for a sync, or for votes, this multiple of its slowest recent sync: one sync here, one at a voter, and one for
/// the disks' other work.
const SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER: u64 = 3;
/// Limit on adaptive timeouts, as a multiple of the minimum election timeout. A disk slower than this counts as stuck.
const SYNC_TIMEOUT_FACTOR_MAX: u64 = 8;
/// Bytes per tick (6 MiB/s) that a disk must write to be fast enough for a leader.
const LEADER_DISK_BYTES_PER_TICK_MIN: u64 = 64 * 1024;
/// The largest single write of the write-ahead log.
const STUCK_CHECK_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// A hard state's frame: a term and a vote.
const HARD_STATE_FRAME_BYTES: u64 = frame_len(16);

#[derive(Debug)]
pub(super) struct RaftCore {
    pub(super) config: RaftConfig,
    pub(super) configurations: ConfigurationHistory,
    /// The candidate (node and disk id) voted for in this term. `None` after a restart: the hard state stores only the node id.
    pub(super) voted_for: Option<Incarnation>,
    pub(super) hard_state: HardState,
    pub(super) log: RaftLog,
    pub(super) disk: DurabilityTracker,
    /// Highest index known to be durable on a quorum. Never decreases. `applied <= delivered <= committed <= last`.
    pub(super) committed: Index,
    /// Highest index handed out to be applied.
    pub(super) delivered: Index,
    /// Highest index that the host has reported as applied.
    pub(super) applied: Index,
    /// The tick since which the next committed entries, evicted from memory, are being read back from disk.
    pub(super) awaits_evicted: Option<u64>,
    /// The host takes no committed entries for now.
    pub(super) holds_committed: bool,
    /// The tick since which the host's disk keeps it from applying the entries that it has.
    pub(super) blocked_since: Option<u64>,
    /// The host's state is damaged, and it applies nothing until a snapshot replaces that.
    pub(super) needs_snapshot: bool,
    pub(super) handover: Handover,
    /// The highest commit index in any append that has arrived.
    pub(super) leader_commit: Index,
    /// The peers that have sent a hello since this process started; at most [`MEMBERS_MAX`].
    pub(super) hellos: BTreeMap<NodeId, PeerHandshakeInfo>,
    /// If the cluster is as new as this process: the highest version that it and all the members that it has ever met support. No
    /// member was upgraded to that version, so none needs time to roll back. Otherwise version 1.
    pub(super) bootstrapped_with: Version,
    pub(super) greetings: StartupCheckState,
    /// The cluster id that this node, as leader, writes into the first version 2 configuration. `None`: use a random origin.
    pub(super) cluster_id: Option<ClusterUuid>,
    /// The initial members of a cluster that `init` bootstrapped here: the only voter promotes all of them in one change.
    pub(super) initial_voters: Vec<Incarnation>,
    /// Ticks since this process started.
    pub(super) now: u64,
    /// Number of messages dropped as invalid.
    pub(super) dropped: u64,
    /// The disk has no room for more entries.
    pub(super) no_space: bool,
    /// Frame bytes that may still be accepted, if the disk is nearly full.
    preallocated_bytes: Option<u64>,
    /// The log's next file is ready, or is expected to find space.
    expects_spare: bool,
    pub(super) random: RaftRng,
    /// The last read id assigned. Ids are unique within this process, across terms.
    last_read: ReadId,
    /// The work collected for the host so far.
    pub(super) ready: Ready,
}

/// What is known of a peer from its hello.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerHandshakeInfo {
    /// The disk id in its latest hello.
    pub(super) disk: DiskId,
    /// The newest protocol version that it supports.
    pub(super) max_protocol: Version,
    /// The tick since which it has announced `max_protocol`.
    pub(super) since: u64,
    /// The address of its connection.
    pub(super) address: SocketAddr,
    /// It transfers leadership whenever it is elected.
    pub(super) no_lead: bool,
}

impl RaftCore {
    pub(super) fn new(config: RaftConfig, restored: PersistedRaftState) -> Self {
        let base = restored.position_before_first_entry();
        let hard_state = restored.hard_state;
        let configurations = restored.configurations();
        let log = RaftLog::new(base, restored.log, restored.tail, restored.sealed_through, config.tail_bytes);
        // The host may have written the bootstrap entry itself.
        let bootstrapped_with = if log.last().index == Index(1) { config.max_protocol } else { Version::V1 };
        let random = RaftRng::new(config.seed ^ config.id.0.rotate_left(32));
        Self {
            configurations,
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
            bootstrapped_with,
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

    /// The newest configuration, committed or not. Quorums are counted by it.
    pub(super) fn configuration(&self) -> &Configuration {
        self.configurations.newest().1
    }

    /// Whether the log has a bootstrap entry or a snapshot. Until then this node knows no members, has promised nothing, and only
    /// reports that its log is empty.
    pub(super) fn is_bootstrapped(&self) -> bool {
        !self.configuration().members.is_empty()
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation { id: self.config.id, disk: self.config.disk }
    }

    /// Whether this node is a voter, incoming or outgoing, in its newest configuration.
    pub(super) fn is_self_voter(&self) -> bool {
        self.configuration().has_vote(self.incarnation())
    }

    /// Whether `candidate` already got this term's vote, which may be granted again in case the response was lost. Another
    /// incarnation of the same node does not qualify.
    pub(super) fn has_voted_for(&self, candidate: Incarnation) -> bool {
        self.hard_state.vote == Some(candidate.id)
            && (self.configuration().cluster_version.has_static_membership()
                || self.voted_for == Some(candidate))
    }

    /// Whether this node alone is a quorum.
    pub(super) fn is_quorum_alone(&self) -> bool {
        self.configuration().is_quorum(|incarnation| incarnation.id == self.config.id)
    }

    /// All other nodes in the newest configuration.
    pub(super) fn other_members(&self) -> BTreeSet<NodeId> {
        self.configuration()
            .members_and_leaving_voters()
            .map(|(id, _)| *id)
            .filter(|id| *id != self.config.id)
            .collect()
    }

    /// All other voters, incoming or outgoing, in the newest configuration.
    pub(super) fn other_voters(&self) -> BTreeSet<NodeId> {
        let voters = self.configuration().voters().chain(self.configuration().outgoing());
        voters.map(|incarnation| incarnation.id).filter(|voter| *voter != self.config.id).collect()
    }

    /// An election timeout must be longer than a vote takes, including its sync (Raft paper 5.6), so it grows if this disk is
    /// slow. The speed of the other disks is unknown, so each failed election doubles the timeout until a leader is heard.
    pub(super) fn new_timer(&mut self, leader: Option<NodeId>) -> ElectionTimer {
        let (min, max) = self.config.election_ticks;
        let failed_elections = if leader.is_some() { 0 } else { self.leaderless_terms() };
        let doublings = failed_elections.min(SYNC_TIMEOUT_FACTOR_MAX.ilog2());
        let timeout = (self.sync_timeout() << doublings).min(self.sync_timeout_max());
        let more = u32::try_from(timeout).unwrap_or(u32::MAX).saturating_sub(min);
        ElectionTimer::new(&mut self.random, (min.saturating_add(more), max.saturating_add(more)))
    }

    /// The number of terms between the last entry's term and ours. Their elections failed: a leader starts its term with an
    /// entry.
    fn leaderless_terms(&self) -> u32 {
        let terms = self.term().0.saturating_sub(self.log.last().term.0);
        u32::try_from(terms).unwrap_or(u32::MAX).saturating_sub(1)
    }

    /// Ticks without a completed sync after which the disk counts as stuck: the minimum election timeout, or more if recent syncs
    /// were slow.
    fn sync_timeout(&self) -> u64 {
        let shortest = u64::from(self.config.election_timeout_min());
        self.disk
            .slowest_sync_ticks()
            .saturating_mul(SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER)
            .clamp(shortest, self.sync_timeout_max())
    }

    fn sync_timeout_max(&self) -> u64 {
        u64::from(self.config.election_timeout_min()) * SYNC_TIMEOUT_FACTOR_MAX
    }

    pub(super) fn allocate_read_id(&mut self) -> ReadId {
        self.last_read.0 += 1;
        self.last_read
    }

    /// Whether a sync has been pending for so long that another member should lead. Never true if this node alone is a quorum.
    pub(super) fn is_disk_sync_stuck(&self) -> bool {
        let writing = self.disk.in_flight_bytes().min(STUCK_CHECK_BYTES_MAX) / LEADER_DISK_BYTES_PER_TICK_MIN;
        !self.is_quorum_alone() && self.disk.is_stuck(self.now, self.sync_timeout() + writing)
    }

    /// Whether reading committed entries has taken so long that another member should lead. Never true if this node alone is a
    /// quorum.
    pub(super) fn is_stuck_reading(&self) -> bool {
        let hangs = self
            .awaits_evicted
            .iter()
            .chain(&self.blocked_since)
            .any(|since| self.now - since > self.sync_timeout_max());
        hangs && !self.is_quorum_alone()
    }

    /// Whether another member should lead, because this node's disk hangs on writes or on reads of committed entries.
    pub(super) fn is_disk_stuck(&self) -> bool {
        self.is_disk_sync_stuck() || self.is_stuck_reading()
    }

    /// Whether the startup check is over, and this log is as up to date as any log seen in it.
    pub(super) fn has_passed_startup_check(&self) -> bool {
        !self.is_in_startup_check() && self.covers_longest_log(self.log.last())
    }

    /// A candidate must be able to make its vote durable, and a leader its log.
    pub(super) fn may_campaign(&self) -> bool {
        self.has_passed_startup_check()
            && !self.is_disk_stuck()
            && self.is_self_voter()
            && self.term() < TERM_MAX
            && self.now >= self.handover.campaigns_from
    }

    pub(super) fn is_voter(&self, id: NodeId) -> bool {
        self.configuration().voters().any(|incarnation| incarnation.id == id)
    }

    /// Bytes of the frames above the last durable snapshot, plus one hard state.
    pub(super) fn raft_state_bytes(&self) -> u64 {
        HARD_STATE_FRAME_BYTES.saturating_add(self.log.frame_bytes_above_snapshot())
    }

    /// The log's size limit, if it has been reached. A follower cannot take half a span, so space for one is held in reserve.
    pub(super) fn reached_log_limit(&self) -> Option<u64> {
        let reserve = if self.configuration().cluster_version.has_multi_write_spans() {
            self.span_frame_max()
        } else {
            0
        };
        self.config.log_bytes_max.filter(|max| self.raft_state_bytes().saturating_add(reserve) >= *max)
    }

    /// The size of the largest span in the log.
    fn span_frame_max(&self) -> u64 {
        self.config.log_bytes_max.map_or(u64::MAX, |max| max / 8).min(entry::SPAN_FRAME_BYTES_MAX)
    }

    /// Whether both the log's size limit and the disk leave room for more entries.
    pub(super) fn has_room_for_entries(&self) -> bool {
        !self.no_space && self.reached_log_limit().is_none()
    }

    /// `preallocated_bytes`: frame bytes for which the log has files ready, including the frames that are not durable yet.
    pub(super) fn set_preallocated_bytes(&mut self, preallocated_bytes: Option<u64>, expects_spare: bool) {
        self.expects_spare = expects_spare;
        self.preallocated_bytes = preallocated_bytes.map(|preallocated_bytes| {
            let (entries, bytes) = self.disk.unsynced_entries_and_bytes(&self.log);
            preallocated_bytes
                .saturating_sub(bytes)
                .saturating_sub(entries.saturating_mul(frame_len(FRAME_ALIGN)))
        });
    }

    pub(super) fn has_disk_space_for(&self, payload_len: usize) -> bool {
        self.preallocated_bytes
            .is_none_or(|preallocated_bytes| preallocated_bytes >= frame_len(payload_len as u64))
    }

    /// Reserves disk space for an entry, if there is any: an entry that waited for space would block the votes queued after it.
    /// A single entry may wait for a file that is expected: if the file never comes, that entry shows the disk to be stuck.
    pub(super) fn reserve_disk_space(&mut self, payload_len: usize) -> bool {
        let Some(preallocated_bytes) = &mut self.preallocated_bytes else { return true };
        let left = preallocated_bytes.checked_sub(frame_len(payload_len as u64));
        let takes =
            left.is_some() || self.expects_spare && self.disk.unsynced_entries_and_bytes(&self.log).0 == 0;
        if takes {
            *preallocated_bytes = left.unwrap_or(0);
        } else if self.disk.is_idle() {
            // Only the report of a sync tells of a file that has become ready.
            self.disk.force_batch();
        }
        takes
    }

    /// The payload bytes of a span that fits within the log's size limit and on the disk, and that every member accepts.
    pub(super) fn span_room(&self) -> u64 {
        let in_log = if self.reached_log_limit().is_some() { 0 } else { self.span_frame_max() };
        let frame = in_log.min(self.preallocated_bytes.unwrap_or(u64::MAX));
        frame.saturating_sub(frame_len(FRAME_ALIGN)).min(self.config.payload_max as u64)
    }

    /// Whether a follower appends `entry`. A full log refuses entries, with exceptions: it must accept a new leader's no-op, and the entries of
    /// earlier terms below it that cannot be compacted yet: nothing commits until the no-op does (thesis 3.6.2). A leader with a
    /// higher limit may have more such entries than fit here. `commit`: the leader's commit index, capped at what this log
    /// matches.
    pub(super) fn try_reserve_entry(&mut self, entry: &Entry, commit: Index) -> bool {
        // Configurations are always accepted: otherwise a member that the log is waiting for could never be replaced.
        if matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::NoOp | EntryKind::Configuration)) {
            return true;
        }
        let length = frame_len(entry.payload.len() as u64);
        let has_place =
            self.preallocated_bytes.is_some_and(|preallocated_bytes| preallocated_bytes >= length);
        if !self.reserve_disk_space(entry.payload.len()) {
            sometimes!("an entry was refused on a nearly full disk");
            return false;
        }
        if self.has_room_for_entries() {
            return true;
        }

        // A repair needs a snapshot above the applied index, so the next entry must commit, and the quorum may need this copy.
        if self.needs_snapshot && self.log.last().index <= self.applied && (has_place || !self.no_space) {
            sometimes!("a full follower accepted the entry that its repair needs");
            return true;
        }

        let is_older = entry.position.term < self.term();
        // A node that needs a snapshot compacts nothing, and the leader has none for it until it has committed more than is applied here.
        let cannot_compact = self.committed.max(commit) <= self.log.snapshot_index()
            || self.needs_snapshot && commit <= self.applied;
        let awaited = is_older && cannot_compact;
        // Even if no file can be added, the existing files may have space.
        let takes = if self.no_space { is_older && has_place } else { awaited };
        if takes {
            sometimes!("a full follower accepted an entry of an earlier term");
        }
        takes
    }

    /// Submits an empty batch to an idle disk, to check that it still responds.
    pub(super) fn probe_disk(&mut self) {
        if self.disk.is_idle() {
            sometimes!("a leader probed its idle disk");
            self.disk.force_batch();
        }
    }

    /// Term and vote change together, in one record (Raft paper, Figure 2: persistent state).
    pub(super) fn set_hard_state(&mut self, term: Term, vote: Option<NodeId>) {
        assert!(term >= self.term(), "term goes back from {} to {term}", self.term());
        let new = HardState { term, vote };
        if new != self.hard_state {
            self.hard_state = new;
            self.voted_for = None;
            self.disk.hard_state_changed();
        }
    }

    /// Sends a message once the current term is durable; immediately if it already is.
    pub(super) fn send(&mut self, to: NodeId, body: MessageBody) {
        if self.disk.is_durable_in_term(self.term()) {
            self.send_now(to, self.term(), body);
        } else {
            self.send_after_sync(to, body);
        }
    }

    /// Sends a message that stays true even if this node crashes.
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

    pub(super) fn record_hello(
        &mut self,
        incarnation: Incarnation,
        max_protocol: Version,
        address: SocketAddr,
    ) {
        self.bootstrapped_with = self.bootstrapped_with.min(max_protocol);
        let before = self.hellos.get(&incarnation.id).filter(|before| before.max_protocol == max_protocol);
        let since = before.map_or(self.now, |before| before.since);
        if self.hellos.len() < MEMBERS_MAX || self.hellos.contains_key(&incarnation.id) {
            self.hellos.insert(
                incarnation.id,
                PeerHandshakeInfo { disk: incarnation.disk, max_protocol, since, address, no_lead: false },
            );
        }
    }

    pub(super) fn declines_leadership(&self, id: NodeId) -> bool {
        self.hellos.get(&id).is_some_and(|hellos| hellos.no_lead)
    }

    /// Starts the log with the bootstrap entry, which every initial member writes locally.
    pub(super) fn append_bootstrap(&mut self, bootstrap: Entry, configuration: Configuration) {
        let term = bootstrap.position.term;
        if self.term() < term {
            self.set_hard_state(term, None);
        }
        self.configurations.reset(Index(0), Arc::new(configuration));
        self.log.append(bootstrap);
        self.bootstrapped_with = self
            .hellos
            .values()
            .map(|hellos| hellos.max_protocol)
            .fold(self.config.max_protocol, Version::min);
    }

    /// Appends an entry. A configuration takes effect as soon as it is appended, committed or not (thesis 4.1).
    pub(super) fn append(&mut self, entry: Entry) {
        let index = entry.position.index;
        if entry::entry_kind(&entry.payload) == Ok(EntryKind::Configuration) {
            match Configuration::decode(&entry.payload) {
                Ok(configuration) => self.configurations.append(index, Arc::new(configuration)),
                Err(error) => unreachable!("entry {index} was validated before it was appended: {error}"),
            }
        }
        self.log.append(entry);
    }

    /// Removes the entries above `last`, none of which may be committed.
    pub(super) fn truncate(&mut self, last: Position) {
        assert!(last.index >= self.committed, "truncating to {last}, below the commit at {}", self.committed);
        self.log.truncate(last.index);
        self.configurations.truncate(last.index);
        self.disk.on_truncated(last);
        self.withdraw_acks_above(last.index);
        self.report_truncation_from(last.index.next());
    }

    /// Withdraws pending acknowledgements of entries above `last`: those entries were dropped before they were written.
    fn withdraw_acks_above(&mut self, last: Index) {
        if self.disk.withdraw_acks_above(last) {
            sometimes!("a pending acknowledgement was withdrawn");
        }
    }

    fn report_truncation_from(&mut self, index: Index) {
        let from = self.ready.truncated_from.map_or(index, |earlier| earlier.min(index));
        self.ready.truncated_from = Some(from);
    }

    /// The last entry that is committed here.
    pub(super) fn committed_position(&self) -> Position {
        let term = self.log.term_at(self.committed).unwrap_or_default(); // it is in the log, or its base
        Position { index: self.committed, term }
    }

    /// Raises the commit index to `index`, capped at the end of this log. An entry is committed as a whole.
    pub(super) fn commit(&mut self, index: Index) {
        self.committed = self.committed.max(self.log.floor_entry_end(index.min(self.log.last().index)));
    }

    /// Installs a snapshot from the leader. It replaces the log up to its position, which is above our applied index.
    pub(super) fn install(&mut self, snapshot: SnapshotId, configuration: Arc<Configuration>) {
        let position = snapshot.position;
        // A matching suffix stays: it may hold entries we have acknowledged (Raft paper 7, Figure 13).
        let reset = !self.log.holds(position);
        if !reset {
            sometimes!("a snapshot was installed and the log's suffix kept");
        }
        if reset {
            self.report_truncation_from(self.committed.next());
            self.log.reset(position);
            self.withdraw_acks_above(position.index);
            self.configurations.reset(position.index, configuration);
        } else {
            self.configurations.install(position.index, configuration);
        }
        self.disk.queue_snapshot_mark(SnapshotMark { snapshot, reset });
        self.committed = self.committed.max(position.index);
        self.delivered = position.index;
        self.applied = position.index;
        self.awaits_evicted = None;
        self.ready.restore = Some(snapshot);
    }

    /// Handles a local snapshot that is now durable under its final name.
    pub(super) fn on_snapshot_published(&mut self, snapshot: SnapshotId) {
        let position = snapshot.position;
        if position.index <= self.log.snapshot_index() {
            return; // a newer one is in force, perhaps from the leader
        }
        let durable = self.disk.durable_index();
        assert!(position.index <= self.applied, "snapshot at {position}, applied {}", self.applied);
        assert!(position.index <= durable, "snapshot at {position}, durable {durable}");
        assert!(self.log.holds(position), "snapshot at {position} is not of this log");
        self.disk.queue_snapshot_mark(SnapshotMark { snapshot, reset: false });
    }

    /// Records a completed sync, whatever it made durable. Its duration is capped at the most that can affect the timeouts.
    pub(super) fn on_sync_progress(&mut self) {
        self.disk.record_sync_duration(
            self.now,
            self.sync_timeout_max().div_ceil(SLOWEST_SYNC_TO_TIMEOUT_MULTIPLIER),
        );
    }

    /// Batches up to `through` are durable.
    pub(super) fn on_synced(&mut self, through: BatchNumber) {
        self.on_sync_progress();
        if let Some(snapshot) = self.disk.on_batches_durable(through, &mut self.ready.messages) {
            self.log.compact(snapshot.position.index, snapshot.length);
            self.configurations.compact(snapshot.position.index);
        }
    }

    /// Whether there are committed entries to hand out that are not waiting to be read back from disk.
    pub(super) fn has_entries_to_apply(&self) -> bool {
        self.delivered < self.committed && self.awaits_evicted.is_none() && !self.holds_committed
    }

    /// The next entries to apply.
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
        self.awaits_evicted = entries.is_none().then_some(self.now);
        Ok(entries.unwrap_or_default())
    }

    /// Whether the host has work to do, not counting what the current role has yet to prepare.
    pub(super) fn has_work(&self) -> bool {
        self.has_entries_to_apply()
            || self.disk.has_batch(&self.log)
            || self.disk.has_held_messages()
            || !self.ready.is_empty()
    }

    /// Panics if an invariant on term, log or commit index is broken (numbered as in the `raft` module's documentation). Checks
    /// only the ends of the log.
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
        let is_silent = self.hard_state.vote.is_none() && last == Position::ZERO;
        assert!(self.is_bootstrapped() || is_silent, "13: {:?}, and the log ends at {last}", self.hard_state);
        for Outbound { message: Message { term, body }, .. } in &self.ready.messages {
            let asks =
                matches!(body, MessageBody::PreVote { .. } | MessageBody::PreVoteReply { granted: true });
            assert!(
                asks || self.disk.is_durable_term_at_least(*term),
                "3: {body:?} leaves before its term {term} is durable"
            );
        }
    }

    /// As [`Self::check_log_ends`], for the whole log.
    pub(super) fn check_invariants(&self) {
        self.check_log_ends();
        self.log.check_invariants();
        self.configurations.check_invariants(self.log.last().index);
    }
}
