//! A leader's replication progress and flow control for one follower (thesis 10.2.1; Raft paper 5.3).
//!
//! A follower is probed with one append at a time until one matches. Then appends are pipelined within a window. If the entries
//! that it needs are compacted, it waits for a snapshot. Any response may be stale, so each is first checked against the current
//! state.

use std::collections::VecDeque;

use raftmap_storage::types::{DiskId, Index, Position};

use crate::raft::config::RaftConfig;
use crate::raft::log::EntryBatchLimits;

/// The backoff after a failed snapshot transfer doubles at most this many times.
const SNAPSHOT_RETRY_BACKOFF_DOUBLINGS_MAX: u32 = 3;

/// Quorum checks, one per election timeout, after which entries are no longer kept for an unresponsive follower.
const SILENT_RETENTION_CHECKS_MAX: u32 = 4;

/// The replication mode for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum ReplicationMode {
    /// The point where the logs match is unknown: send one append, then wait.
    Probe {
        /// A probe is in flight.
        waiting: bool,
    },
    /// The logs match up to what was sent: pipeline appends.
    Replicate,
    /// The next entry has been compacted.
    Snapshot(SnapshotTransferState),
}

/// The state of a snapshot transfer to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum SnapshotTransferState {
    /// The host was asked to send a snapshot, and will report the result.
    Asked,
    /// The snapshot was sent completely; the follower has yet to acknowledge it.
    Sent {
        /// The tick of the report.
        at: u64,
    },
    /// The transfer failed.
    Failed {
        /// The tick of the report.
        at: u64,
    },
}

/// Whether a follower's acknowledgements are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckTrust {
    Trusted,
    /// One response showed less than was acknowledged. It may be stale, and so may the next ones, so the follower is probed
    /// again, and only the response to that probe is trusted.
    Doubted {
        /// The number of the newest append sent by then.
        asked: u64,
    },
    /// The probe confirmed that the follower's disk lost acknowledged entries (thesis 3.8). The follower counts again once it
    /// holds `acknowledged`. A further loss before then is confirmed in the same way.
    Regressed {
        acknowledged: Index,
        /// The newest append sent when the loss was last seen: only responses to later appends count.
        asked: u64,
        doubted: bool,
    },
}

/// The leader's interpretation of a rejected append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum AppendRejectionEffect {
    /// A stale response.
    Late,
    /// Try further back.
    BackUp,
    /// The follower holds less than it once acknowledged.
    Regressed {
        /// What it acknowledged.
        acknowledged: Index,
        /// What it shows.
        shown: Index,
    },
}

#[derive(Debug)]
pub(in crate::raft) struct FollowerProgress {
    /// The disk id that was heard last, and the tick.
    heard: Option<(DiskId, u64)>,
    /// The tick at which tracking started.
    began: u64,
    /// The follower has sent a response, not only a `GreetingRequest`.
    has_responded: bool,
    /// Appends sent in this term.
    appends: u64,
    /// Highest index known to be durable on the follower. Within a term only a regression lowers it.
    matched: Index,
    /// First index to send next: `matched < next`.
    next: Index,
    /// Highest index in any append or snapshot of this term: the follower cannot acknowledge more.
    sent: Index,
    sending: ReplicationMode,
    /// Consecutive failed snapshot transfers.
    failed_transfers: u32,
    ack_trust: AckTrust,
    inflight: InflightAppends,
    /// Non-voters are sent only committed entries: with more, they might refuse their vote to every candidate that could win.
    pub(in crate::raft) has_vote: bool,
    /// Its next entries are being read from the disk.
    pub(in crate::raft) awaits_evicted: bool,
    /// Heard since the last quorum check.
    pub(in crate::raft) recent_active: bool,
    /// Quorum checks since the follower was last heard.
    silent_checks: u32,
    /// The newest read round that the follower has confirmed.
    pub(in crate::raft) round: u64,
    /// The follower's latest heartbeat response reported a stuck disk.
    pub(in crate::raft) stuck: bool,
    /// The follower has connected since it last acknowledged `matched`. It may have restarted with a shorter log, which neither a
    /// version 1 configuration nor a heartbeat response would reveal.
    pub(in crate::raft) reconnected: bool,
    /// The commit index that the follower was last told and can act on.
    commit_sent: Index,
    /// An append response arrived since the last heartbeat.
    answered: bool,
    /// An expected response did not arrive within a heartbeat interval: resend when the follower is next heard.
    overdue: bool,
    /// Send an append now, even an empty one, to learn the follower's position.
    must_probe: bool,
}

impl FollowerProgress {
    pub(in crate::raft) fn new(
        last: Index,
        EntryBatchLimits { count_max, bytes_max }: EntryBatchLimits,
        now: u64,
    ) -> Self {
        Self {
            heard: None,
            began: now,
            has_responded: false,
            appends: 0,
            matched: Index(0),
            next: last.next(),
            sent: last,
            sending: ReplicationMode::Probe { waiting: false },
            failed_transfers: 0,
            ack_trust: AckTrust::Trusted,
            inflight: InflightAppends { count_max, bytes_max, bytes: 0, appends: VecDeque::new() },
            has_vote: true,
            awaits_evicted: false,
            recent_active: true,
            silent_checks: 0,
            round: 0,
            stuck: false,
            reconnected: false,
            commit_sent: Index(0),
            answered: false,
            overdue: false,
            must_probe: false,
        }
    }

    /// Resets the progress. Append numbers continue, so that a late rejection is not mistaken for the response to a new append.
    pub(in crate::raft) fn reset_progress(&mut self, last: Index, window: EntryBatchLimits, now: u64) {
        *self = Self { appends: self.appends, has_vote: self.has_vote, ..Self::new(last, window, now) };
    }

    /// Records a response from the incarnation with this disk id.
    pub(in crate::raft) fn on_response(&mut self, disk: DiskId, now: u64) {
        self.on_startup_check_request(disk, now);
        self.has_responded = true;
    }

    /// Records a `GreetingRequest` from the incarnation with this disk id.
    pub(in crate::raft) fn on_startup_check_request(&mut self, disk: DiskId, now: u64) {
        self.heard = Some((disk, now));
    }

    /// The follower's disk id, if it has sent a response.
    pub(in crate::raft) fn responding_disk_id(&self) -> Option<DiskId> {
        if self.has_responded { self.last_heard_disk_id() } else { None }
    }

    /// The disk id that was heard last.
    pub(in crate::raft) fn last_heard_disk_id(&self) -> Option<DiskId> {
        self.heard.map(|(disk, _)| disk)
    }

    /// The tick at which the member was heard last; `None`: never in this term.
    pub(in crate::raft) fn heard_at(&self) -> Option<u64> {
        self.heard.map(|(_, at)| at)
    }

    /// The tick at which the member was heard last, or could first have been.
    pub(in crate::raft) fn silent_since(&self) -> u64 {
        self.heard_at().unwrap_or(self.began)
    }

    pub(in crate::raft) fn matched(&self) -> Index {
        self.matched
    }

    pub(in crate::raft) fn next(&self) -> Index {
        self.next
    }

    /// Moves the next index back to `first`, where its entry begins. `matched` is the end of an entry, and so stays below it.
    pub(in crate::raft) fn rewind_next_to(&mut self, first: Index) {
        if first < self.next {
            sometimes!("a follower's next index went back to the start of a span");
            self.next = first;
        }
    }

    pub(in crate::raft) fn replication_mode(&self) -> ReplicationMode {
        self.sending
    }

    /// The index that counts towards a commit: 0 while data loss is suspected or confirmed.
    pub(in crate::raft) fn index_counted_for_commit(&self) -> Index {
        match self.ack_trust {
            AckTrust::Trusted => self.matched,
            AckTrust::Doubted { .. } | AckTrust::Regressed { .. } => Index(0),
        }
    }

    /// The newest read round that counts.
    pub(in crate::raft) fn round_counted_for_reads(&self) -> u64 {
        match self.ack_trust {
            AckTrust::Trusted => self.round,
            AckTrust::Doubted { .. } | AckTrust::Regressed { .. } => 0,
        }
    }

    /// Whether the follower has responded from this disk, and its answer to a read round would count.
    pub(in crate::raft) fn counts_for_reads(&self, disk: DiskId) -> bool {
        self.ack_trust == AckTrust::Trusted && self.responding_disk_id() == Some(disk)
    }

    /// Whether the follower has answered `round` with a working disk, and holds the log up to `index`.
    pub(in crate::raft) fn has_confirmed(&self, round: u64, index: Index) -> bool {
        self.round >= round && !self.stuck && !self.reconnected && self.index_counted_for_commit() >= index
    }

    /// Schedules an append, even an empty one, to a follower that has reconnected: the response shows what it holds.
    pub(in crate::raft) fn schedule_append_if_reconnected(&mut self) {
        self.must_probe |= self.reconnected && self.sending == ReplicationMode::Replicate;
    }

    /// Whether an append may be sent now, given that the log ends at `last`.
    pub(in crate::raft) fn may_send(&self, last: Index) -> bool {
        match self.sending {
            ReplicationMode::Probe { waiting } => !waiting && !self.awaits_evicted,
            ReplicationMode::Replicate => self.must_probe || (self.next <= last && !self.is_window_closed()),
            ReplicationMode::Snapshot(_) => false,
        }
    }

    /// Whether the next append must be empty: the window is full, or the entries for it are being read.
    pub(in crate::raft) fn is_window_closed(&self) -> bool {
        self.sending == ReplicationMode::Replicate && (self.inflight.is_full() || self.awaits_evicted)
    }

    /// Records an append up to `through`, with `bytes` of payload and the commit index `commit`. Returns its number.
    pub(in crate::raft) fn record_sent_append(&mut self, through: Index, bytes: usize, commit: Index) -> u64 {
        self.appends += 1;
        self.sent = self.sent.max(through);
        self.commit_sent = self.commit_sent.max(commit.min(through));
        self.must_probe = false;
        match &mut self.sending {
            ReplicationMode::Probe { waiting } => *waiting = true,
            ReplicationMode::Replicate if through >= self.next => {
                self.next = through.next();
                self.inflight.push(through, bytes);
            }
            ReplicationMode::Replicate | ReplicationMode::Snapshot(_) => {}
        }
        self.appends
    }

    /// Whether this follower could act on a commit that it was not told of yet.
    pub(in crate::raft) fn lacks_commit_index(&self, committed: Index) -> bool {
        self.commit_sent < self.heartbeat_commit(committed)
    }

    /// The commit index for a heartbeat: never more than the follower is known to hold (Raft paper, Figure 2).
    pub(in crate::raft) fn heartbeat_commit(&self, committed: Index) -> Index {
        committed.min(self.matched)
    }

    pub(in crate::raft) fn heartbeat_sent(&mut self, commit: Index) {
        self.commit_sent = self.commit_sent.max(commit);
    }

    /// Ends a heartbeat interval, and notes whether a response is overdue.
    pub(in crate::raft) fn end_heartbeat_interval(&mut self) {
        self.overdue = match self.sending {
            ReplicationMode::Probe { waiting } => waiting,
            ReplicationMode::Replicate => !self.answered && self.matched < self.next.prev(),
            ReplicationMode::Snapshot(_) => true,
        };
        self.answered = false;
    }

    /// The follower was heard, so overdue appends may be resent. If a snapshot was sent more than `timeout` ticks ago and never
    /// acknowledged, the follower is probed.
    pub(in crate::raft) fn on_heard_from_follower(&mut self, now: u64, timeout: u32) {
        if !std::mem::take(&mut self.overdue) {
            return;
        }
        match &mut self.sending {
            ReplicationMode::Probe { waiting } => *waiting = false,
            ReplicationMode::Replicate => self.must_probe = true,
            ReplicationMode::Snapshot(SnapshotTransferState::Sent { at })
                if now.saturating_sub(*at) > u64::from(timeout) =>
            {
                sometimes!("a leader probed a follower after sending a snapshot");
                self.become_probe(self.sent.next());
            }
            ReplicationMode::Snapshot(
                SnapshotTransferState::Asked
                | SnapshotTransferState::Sent { .. }
                | SnapshotTransferState::Failed { .. },
            ) => {}
        }
    }

    fn become_probe(&mut self, next: Index) {
        self.inflight.clear();
        self.must_probe = false;
        self.next = next.max(self.matched.next());
        self.sending = ReplicationMode::Probe { waiting: false };
    }

    /// Records that the follower holds everything up to `matched`. Returns `false` if that is more than was ever sent. `base` is
    /// the entry before the first one that can be sent.
    pub(in crate::raft) fn on_accepted(
        &mut self,
        matched: Index,
        full: bool,
        base: Index,
        committed: Index,
    ) -> bool {
        // The acknowledgement of a snapshot may arrive before the host reports that the snapshot was sent.
        let sent = match self.sending {
            ReplicationMode::Snapshot(_) => self.sent.max(committed),
            ReplicationMode::Probe { .. } | ReplicationMode::Replicate => self.sent,
        };
        if matched > sent {
            return false;
        }
        self.sent = self.sent.max(matched);
        self.recent_active = true;
        self.answered = true;
        if matched < self.matched {
            return true; // superseded by a later response
        }
        // These entries are durable on the follower. A follower that lost entries has recovered once it holds as many as before.
        let advanced = matched > self.matched;
        self.matched = matched;
        self.next = self.next.max(matched.next());
        self.inflight.acknowledge(matched);
        self.reconnected = false;
        self.ack_trust = match self.ack_trust {
            AckTrust::Trusted | AckTrust::Doubted { .. } => AckTrust::Trusted,
            AckTrust::Regressed { acknowledged, .. } if matched >= acknowledged => AckTrust::Trusted,
            AckTrust::Regressed { acknowledged, asked, .. } => {
                AckTrust::Regressed { acknowledged, asked, doubted: false }
            }
        };
        // The logs share an entry, so pipeline from there.
        match self.sending {
            ReplicationMode::Probe { .. } => self.become_replicate(),
            ReplicationMode::Snapshot(_) if matched >= base => self.become_replicate(),
            // Installed, but the log has moved on meanwhile: it needs the next one.
            ReplicationMode::Snapshot(SnapshotTransferState::Sent { .. }) if advanced => {
                self.become_probe(matched.next())
            }
            ReplicationMode::Replicate | ReplicationMode::Snapshot(_) => {}
        }
        if full && self.sending == ReplicationMode::Replicate {
            self.become_probe(matched.next());
            // Pause until the follower reports that it has room again, or a heartbeat interval has passed.
            self.sending = ReplicationMode::Probe { waiting: true };
        }
        true
    }

    fn become_replicate(&mut self) {
        self.inflight.clear();
        self.overdue = false;
        self.next = self.matched.next();
        self.sending = ReplicationMode::Replicate;
    }

    /// Handles a rejection: the follower has no matching entry at `prev`. `hint` is the first index worth sending next.
    pub(in crate::raft) fn on_rejected(
        &mut self,
        number: u64,
        prev: Index,
        last: Index,
        conflict: Option<Position>,
        hint: Index,
    ) -> AppendRejectionEffect {
        self.recent_active = true;
        self.answered = true;
        // Detect stale responses. While probing, only the latest probe counts. Otherwise every append sent since `matched` was
        // acknowledged has its `prev` at or above `matched`.
        let probed = match self.sending {
            ReplicationMode::Probe { .. } => prev == self.next.prev(),
            ReplicationMode::Replicate => prev >= self.matched && prev <= self.sent,
            ReplicationMode::Snapshot(_) => false,
        };
        if !probed || number > self.appends {
            return AppendRejectionEffect::Late;
        }
        let shown = conflict.map_or(last, |conflict| conflict.index.prev()).min(last);
        // The follower acknowledged `matched` and now shows less: data loss, unless this response is stale.
        if self.matched > Index(0) && (last < self.matched || prev == self.matched) {
            return self.on_acknowledged_entries_missing(number, shown.min(self.matched.prev()));
        }
        // Each round goes back by one at least, so that no sequence of hints can loop.
        self.become_probe(hint.min(prev));
        AppendRejectionEffect::BackUp
    }

    /// Data loss is confirmed when an append sent after its first sign is rejected too: the follower had acknowledged `matched`
    /// before that append was sent.
    fn on_acknowledged_entries_missing(&mut self, number: u64, shown: Index) -> AppendRejectionEffect {
        let asked = self.appends;
        let acknowledged = match self.ack_trust {
            AckTrust::Trusted => return self.suspect_data_loss(AckTrust::Doubted { asked }),
            AckTrust::Doubted { asked } | AckTrust::Regressed { asked, .. } if number <= asked => {
                return AppendRejectionEffect::Late;
            }
            AckTrust::Doubted { .. } => self.matched,
            AckTrust::Regressed { acknowledged, doubted: false, .. } => {
                return self.suspect_data_loss(AckTrust::Regressed { acknowledged, asked, doubted: true });
            }
            AckTrust::Regressed { acknowledged, doubted: true, .. } => acknowledged,
        };
        self.ack_trust = AckTrust::Regressed { acknowledged, asked, doubted: false };
        self.matched = Index(0);
        self.sent = shown;
        self.commit_sent = Index(0);
        self.become_probe(shown.next());
        AppendRejectionEffect::Regressed { acknowledged, shown }
    }

    /// Handles the first sign of data loss by probing the follower again.
    fn suspect_data_loss(&mut self, ack_trust: AckTrust) -> AppendRejectionEffect {
        sometimes!("a rejected append made a leader suspect data loss");
        self.ack_trust = ack_trust;
        self.become_probe(self.matched.next());
        AppendRejectionEffect::BackUp
    }

    /// Records a quorum check.
    pub(in crate::raft) fn on_quorum_check(&mut self) {
        self.silent_checks = if self.recent_active { 0 } else { self.silent_checks.saturating_add(1) };
        self.recent_active = false;
    }

    /// The member reports an empty log. That does not count as a voter's activity, but the entries after its snapshot are kept.
    pub(in crate::raft) fn on_empty_log(&mut self) {
        self.silent_checks = self.silent_checks.min(1);
    }

    /// Whether the follower was heard in the current or the previous quorum check interval.
    pub(in crate::raft) fn is_recently_active(&self) -> bool {
        self.recent_active || self.silent_checks == 0
    }

    /// The first entry that the follower still needs; `None` if it has been unresponsive for too long.
    pub(in crate::raft) fn first_needed_index(&self) -> Option<Index> {
        let first = match self.sending {
            ReplicationMode::Snapshot(_) => self.next,
            ReplicationMode::Probe { .. } | ReplicationMode::Replicate => self.matched.next(),
        };
        (self.silent_checks < SILENT_RETENTION_CHECKS_MAX).then_some(first)
    }

    /// Records that the host is being asked to send a snapshot, which covers at least the entries up to `snapshot`.
    pub(in crate::raft) fn on_snapshot_requested(&mut self, snapshot: Index) {
        self.next = snapshot.max(self.matched).next();
        self.inflight.clear();
        self.sending = ReplicationMode::Snapshot(SnapshotTransferState::Asked);
    }

    /// Records a snapshot that the host sends beside the appends. The follower may acknowledge it.
    pub(in crate::raft) fn on_unrequested_snapshot_sent(&mut self, snapshot: Index) {
        self.sent = self.sent.max(snapshot);
    }

    /// Records the result of a snapshot transfer. Ignored if none was requested.
    pub(in crate::raft) fn on_snapshot_result(&mut self, result: Result<Index, ()>, now: u64) {
        if !matches!(self.sending, ReplicationMode::Snapshot(_)) {
            return;
        }
        self.failed_transfers = if result.is_ok() { 0 } else { self.failed_transfers.saturating_add(1) };
        self.sending = match result {
            Ok(index) => {
                self.sent = self.sent.max(index);
                self.next = self.next.max(index.next());
                ReplicationMode::Snapshot(SnapshotTransferState::Sent { at: now })
            }
            Err(()) => ReplicationMode::Snapshot(SnapshotTransferState::Failed { at: now }),
        };
    }

    /// Whether a snapshot is being sent, or was sent within the last `timeout` ticks and is not yet acknowledged.
    pub(in crate::raft) fn awaits_snapshot(&self, now: u64, timeout: u32) -> bool {
        match self.sending {
            ReplicationMode::Snapshot(SnapshotTransferState::Asked) => true,
            ReplicationMode::Snapshot(SnapshotTransferState::Sent { at }) => {
                now.saturating_sub(at) <= u64::from(timeout)
            }
            ReplicationMode::Snapshot(SnapshotTransferState::Failed { .. })
            | ReplicationMode::Probe { .. }
            | ReplicationMode::Replicate => false,
        }
    }

    /// Whether to retry a failed transfer: the backoff of `ticks`, doubled for each further failure, has passed, and the follower
    /// is active. Each attempt may send the whole file.
    pub(in crate::raft) fn should_retry_snapshot(&self, now: u64, ticks: u32) -> bool {
        match self.sending {
            ReplicationMode::Snapshot(SnapshotTransferState::Failed { at }) => {
                self.recent_active && self.is_snapshot_retry_due(now.saturating_sub(at), ticks)
            }
            ReplicationMode::Snapshot(SnapshotTransferState::Asked | SnapshotTransferState::Sent { .. })
            | ReplicationMode::Probe { .. }
            | ReplicationMode::Replicate => false,
        }
    }

    /// Whether to send a snapshot now to a member that reports an empty log: no transfer is in progress, and the member has
    /// acknowledged nothing, so its report does not predate an installed snapshot.
    pub(in crate::raft) fn needs_initial_snapshot(&self, now: u64, config: &RaftConfig) -> bool {
        match self.sending {
            ReplicationMode::Probe { .. } | ReplicationMode::Replicate => self.matched == Index(0),
            ReplicationMode::Snapshot(SnapshotTransferState::Asked) => false,
            ReplicationMode::Snapshot(SnapshotTransferState::Sent { at }) => {
                now.saturating_sub(at) > u64::from(config.election_ticks.1)
            }
            ReplicationMode::Snapshot(SnapshotTransferState::Failed { at }) => {
                self.is_snapshot_retry_due(now.saturating_sub(at), config.election_timeout_min())
            }
        }
    }

    /// Whether the backoff after a failed transfer has passed. It doubles with each further failure.
    fn is_snapshot_retry_due(&self, since: u64, ticks: u32) -> bool {
        since
            >= u64::from(ticks)
                << self.failed_transfers.saturating_sub(1).min(SNAPSHOT_RETRY_BACKOFF_DOUBLINGS_MAX)
    }

    /// Panics when the fields contradict each other.
    pub(in crate::raft) fn check_invariants(&self, last: Index) {
        assert!(self.matched < self.next, "matched {} >= next {}", self.matched, self.next);
        assert!(self.matched <= self.sent, "matched {} > sent {}", self.matched, self.sent);
        assert!(self.sent <= last && self.next <= last.next(), "beyond the log's end {last}: {self:?}");
        self.inflight.check_invariants();
    }
}

/// The unacknowledged appends, limited by count and by bytes.
#[derive(Debug)]
struct InflightAppends {
    count_max: usize,
    bytes_max: usize,
    bytes: usize,
    /// The last index and the payload bytes of each, in order.
    appends: VecDeque<(Index, usize)>,
}

impl InflightAppends {
    fn is_full(&self) -> bool {
        self.appends.len() >= self.count_max || self.bytes >= self.bytes_max
    }

    fn push(&mut self, through: Index, bytes: usize) {
        self.bytes += bytes;
        self.appends.push_back((through, bytes));
    }

    fn acknowledge(&mut self, matched: Index) {
        while let Some((_, bytes)) = self.appends.front().filter(|(through, _)| *through <= matched) {
            self.bytes -= bytes;
            self.appends.pop_front();
        }
    }

    fn clear(&mut self) {
        self.appends.clear();
        self.bytes = 0;
    }

    fn check_invariants(&self) {
        assert!(self.appends.len() <= self.count_max, "window of {}: {:?}", self.count_max, self.appends);
        let before = self.appends.back().map_or(0, |(_, bytes)| self.bytes - bytes);
        assert!(
            before < self.bytes_max || before == 0,
            "window of {} bytes: {:?}",
            self.bytes_max,
            self.appends
        );
        assert_eq!(self.bytes, self.appends.iter().map(|(_, bytes)| bytes).sum::<usize>(), "window bytes");
        assert!(self.appends.iter().is_sorted(), "window out of order: {:?}", self.appends);
    }
}
