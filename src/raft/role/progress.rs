//! What a leader knows about one follower's log, and what it may send that follower next (thesis 10.2.1; Raft paper
//! 5.3).
//!
//! The leader keeps a [`FollowerProgress`] for each follower, in one of three [modes](ReplicationMode):
//!
//! 1. **Probe.** The leader does not know where the two logs match. It sends one append at a time, and backs up after
//!    each rejection.
//! 2. **Replicate.** An append was accepted. The leader pipelines further appends, up to a *window* of unacknowledged
//!    appends. A rejection leads back to probing.
//! 3. **Snapshot.** The entries that the follower needs have been compacted. The leader waits while its
//!    [driver](crate::raft) sends a snapshot.
//!
//! Messages may be lost or reordered. So every response is first checked against the current state, and an append that
//! stays unanswered for a heartbeat interval is followed up when the follower next answers a heartbeat.
//!
//! # Lost entries
//!
//! Raft assumes that a follower never loses an entry that it has acknowledged, but a faulty disk can. [`AckTrust`]
//! tracks the evidence for such a loss, and keeps the follower out of quorums until it has recovered:
//!
//! ```text
//! Trusted   -> Doubted     a rejection shows fewer entries than were acknowledged
//! Doubted   -> Trusted     the follower acknowledges `matched` again
//! Doubted   -> Regressed   an append that was sent after the doubt arose is rejected too
//! Regressed -> Trusted     the follower holds as much as before the loss
//! ```
//!
//! Appends are numbered, so that fresh evidence can be told from a late response. For example:
//!
//! 1. The follower has acknowledged index 90, and the leader has sent 12 appends.
//! 2. A rejection of append 11 says that the log ends at 80. It may have been delayed, so the follower is only
//!    *doubted*. The leader probes with append 13.
//! 3. Append 13 is rejected too, so the follower has *regressed*. The leader resends the entries from 81 on.
//! 4. The follower acknowledges index 90 again, and is *trusted*.
//!
//! # Order of calls
//!
//! Time is counted in *ticks*. The leader calls:
//!
//! - to send: `may_send`, and then `record_sent_append`;
//! - for the response to an append: `on_accepted` or `on_rejected`;
//! - after each heartbeat interval: `end_heartbeat_interval`, which notes whether a response is overdue;
//! - for the response to a heartbeat: `follow_up_if_overdue`, which allows another append;
//! - once per election timeout: `on_quorum_check`, which notes whether the follower has been silent.
//!
//! Heartbeats are sent in numbered *rounds*. A follower that answers a round confirms the leader for the reads that
//! wait for that round.

use std::collections::VecDeque;

use raftmap_storage::types::{DiskId, Index, Position};

use crate::raft::config::RaftConfig;
use crate::raft::log::EntryBatchLimits;

/// The backoff after a failed snapshot transfer doubles at most this many times.
const SNAPSHOT_RETRY_BACKOFF_DOUBLINGS_MAX: u32 = 3;

/// The number of quorum checks, one per election timeout, after which the leader stops keeping entries for a silent
/// follower.
const SILENT_RETENTION_CHECKS_MAX: u32 = 4;

/// The way in which the leader currently replicates to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum ReplicationMode {
    /// The point where the logs match is unknown, so the leader sends one append and then waits.
    Probe {
        /// Whether the leader is waiting before it sends another append.
        waiting: bool,
    },
    /// The logs match, so the leader pipelines appends.
    Replicate,
    /// The follower's next entry has been compacted, so the follower needs a snapshot.
    Snapshot(SnapshotTransferState),
}

/// The state of a snapshot transfer to a follower. A transfer goes from `Asked` to `Sent` or `Failed`, and a retry
/// begins at `Asked` again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum SnapshotTransferState {
    /// The driver was asked to send a snapshot, and will report the result.
    Asked,
    /// The snapshot was sent completely, but the follower has not acknowledged it yet.
    Sent {
        /// The tick at which the driver reported the success.
        at: u64,
    },
    /// The transfer failed.
    Failed {
        /// The tick at which the driver reported the failure.
        at: u64,
    },
}

/// Whether a follower's acknowledgements count towards a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AckTrust {
    /// There is no sign that the follower has lost entries.
    Trusted,
    /// A response showed fewer entries than the follower had acknowledged. That response may merely be stale, so the
    /// leader probes again, and believes only the response to the new probe.
    Doubted {
        /// The number of the newest append that had been sent when the doubt arose.
        asked: u64,
    },
    /// A probe confirmed that the follower's disk has lost acknowledged entries (thesis 3.8). The follower counts again
    /// once it holds `acknowledged`. A further loss before then is confirmed in the same way.
    Regressed {
        /// The index that the follower had acknowledged before the loss.
        acknowledged: Index,
        /// The number of the newest append that had been sent when a loss was last seen. Only responses to later
        /// appends count as evidence.
        asked: u64,
        /// Whether a rejection suggests a second loss during the recovery. As in `Doubted`, the next probe decides.
        doubted: bool,
    },
}

/// The leader's interpretation of a rejected append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum AppendRejectionEffect {
    /// The rejection is stale, and was ignored.
    Late,
    /// The leader probes the follower again, usually at an earlier index.
    BackUp,
    /// The follower holds less than it once acknowledged.
    Regressed {
        /// The index that the follower had acknowledged.
        acknowledged: Index,
        /// The highest index at which the follower's log may still match.
        shown: Index,
    },
}

/// The leader's record of one follower, for a single term.
///
/// Several fields record a sign of life, each for its own question:
///
/// | field           | question                                                    | cleared                 |
/// |-----------------|-------------------------------------------------------------|-------------------------|
/// | `heard`         | When was the follower last alive, if only to connect?       | only by a reset         |
/// | `has_responded` | Has it ever responded to this leader?                       | only by a reset         |
/// | `recent_active` | Does it count towards the quorum that keeps this leader on? | each quorum check       |
/// | `answered`      | Are its appends getting through?                            | each heartbeat interval |
///
/// A missing answer sets `overdue`. While pipelining, the next heartbeat response turns `overdue` into `must_probe`,
/// and the next append clears `must_probe`.
#[derive(Debug)]
pub(in crate::raft) struct FollowerProgress {
    /// The id of the data directory from which the follower was last heard, and the tick at which it was heard.
    heard: Option<(DiskId, u64)>,
    /// The tick at which tracking started.
    began: u64,
    /// Whether the follower has answered an append or a heartbeat, as opposed to only having connected.
    has_responded: bool,

    /// The number of appends sent in this term, which is also the number of the newest append.
    appends: u64,
    /// The highest index known to be durable on the follower. Within a term, only a confirmed loss or a reset lowers
    /// it.
    matched: Index,
    /// The first index to send next. `matched < next`.
    next: Index,
    /// The highest index in any append or snapshot of this term. The follower cannot acknowledge more.
    sent: Index,

    /// The current replication mode.
    sending: ReplicationMode,
    /// The number of consecutive failed snapshot transfers.
    failed_transfers: u32,
    /// Whether the follower is suspected or known to have lost acknowledged entries.
    ack_trust: AckTrust,
    /// The window of unacknowledged appends, used while pipelining.
    inflight: InflightAppends,

    /// Whether the follower is a voter. A non-voter is sent only committed entries: with more, it might later refuse
    /// its vote to every candidate that could win.
    pub(in crate::raft) has_vote: bool,
    /// Whether the follower's next entries are being read back from the leader's disk.
    pub(in crate::raft) awaits_evicted: bool,

    /// Whether the follower has responded since the last quorum check.
    pub(in crate::raft) recent_active: bool,
    /// The number of consecutive quorum checks at which the follower had not responded.
    silent_checks: u32,
    /// The newest round of heartbeats that the follower has answered.
    pub(in crate::raft) round: u64,
    /// Whether the follower's answer helped to confirm the latest round of reads, so that the next round asks it first.
    pub(in crate::raft) is_prompt: bool,
    /// Whether the follower's latest heartbeat response reported a stuck disk.
    pub(in crate::raft) stuck: bool,
    /// Whether the follower has connected anew since it last acknowledged `matched`. It may have restarted with a
    /// shorter log, which only its response to an append reveals.
    pub(in crate::raft) reconnected: bool,

    /// The highest commit index that the follower was sent and can act on.
    commit_sent: Index,
    /// Whether a response to an append has arrived in the current heartbeat interval.
    answered: bool,
    /// Whether an expected response did not arrive in the last heartbeat interval. The leader then sends again when the
    /// follower is next heard.
    overdue: bool,
    /// Whether to send an append now, even an empty append, to learn the follower's position.
    must_probe: bool,
}

impl FollowerProgress {
    /// Creates the progress of a follower about which nothing is known. The first probe asks whether the follower's log
    /// reaches `last`. The limits bound the window of unacknowledged appends.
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
            is_prompt: false,
            stuck: false,
            reconnected: false,
            commit_sent: Index(0),
            answered: false,
            overdue: false,
            must_probe: false,
        }
    }

    /// Forgets everything that is known about the follower. Append numbers continue, so that a late rejection is not
    /// mistaken for the response to a new append.
    pub(in crate::raft) fn reset_progress(&mut self, last: Index, window: EntryBatchLimits, now: u64) {
        *self = Self { appends: self.appends, has_vote: self.has_vote, ..Self::new(last, window, now) };
    }

    /// Records a response from the follower, whose data directory has the id `disk`.
    pub(in crate::raft) fn on_response(&mut self, disk: DiskId, now: u64) {
        self.record_heard(disk, now);
        self.has_responded = true;
    }

    /// Records that the follower was heard from the data directory `disk`. By itself this shows only that the follower
    /// is alive, for example because it has connected, and not that it responds to this leader.
    pub(in crate::raft) fn record_heard(&mut self, disk: DiskId, now: u64) {
        self.heard = Some((disk, now));
    }

    /// Returns the id of the follower's data directory, if the follower has sent a response.
    pub(in crate::raft) fn responding_disk_id(&self) -> Option<DiskId> {
        if self.has_responded { self.last_heard_disk_id() } else { None }
    }

    /// Returns the id of the data directory from which the follower was last heard.
    pub(in crate::raft) fn last_heard_disk_id(&self) -> Option<DiskId> {
        self.heard.map(|(disk, _)| disk)
    }

    /// Returns the tick at which the follower was last heard, or `None` if it has not been heard in this term.
    pub(in crate::raft) fn heard_at(&self) -> Option<u64> {
        self.heard.map(|(_, at)| at)
    }

    /// Returns the tick at which the follower was last heard, or else the tick at which tracking started.
    pub(in crate::raft) fn silent_since(&self) -> u64 {
        self.heard_at().unwrap_or(self.began)
    }

    /// Returns the highest index known to be durable on the follower.
    pub(in crate::raft) fn matched(&self) -> Index {
        self.matched
    }

    /// Returns the first index to send next.
    pub(in crate::raft) fn next(&self) -> Index {
        self.next
    }

    /// Moves the next index back to `first`, the start of the entry that contains it. An entry with several writes has
    /// a log index for each, and is sent whole. `matched` is always the end of an entry, and so stays below `first`.
    pub(in crate::raft) fn rewind_next_to(&mut self, first: Index) {
        if first < self.next {
            sometimes!("a follower's next index went back to the start of a span");
            self.next = first;
        }
    }

    pub(in crate::raft) fn replication_mode(&self) -> ReplicationMode {
        self.sending
    }

    /// Returns the index that counts towards a commit. This is 0 while data loss is suspected or confirmed.
    pub(in crate::raft) fn index_counted_for_commit(&self) -> Index {
        match self.ack_trust {
            AckTrust::Trusted => self.matched,
            AckTrust::Doubted { .. } | AckTrust::Regressed { .. } => Index(0),
        }
    }

    /// Returns the round of heartbeats that counts towards confirming reads. This is 0 while data loss is suspected or
    /// confirmed.
    pub(in crate::raft) fn round_counted_for_reads(&self) -> u64 {
        match self.ack_trust {
            AckTrust::Trusted => self.round,
            AckTrust::Doubted { .. } | AckTrust::Regressed { .. } => 0,
        }
    }

    /// Returns whether the follower has responded from the data directory `disk`, and is trusted to confirm reads.
    pub(in crate::raft) fn counts_for_reads(&self, disk: DiskId) -> bool {
        self.ack_trust == AckTrust::Trusted && self.responding_disk_id() == Some(disk)
    }

    /// Returns whether the follower has answered `round` with a working disk, and is known to hold the log up to
    /// `index`.
    pub(in crate::raft) fn has_confirmed(&self, round: u64, index: Index) -> bool {
        self.round >= round && !self.stuck && !self.reconnected && self.index_counted_for_commit() >= index
    }

    /// Schedules an append, even an empty append, if the follower has reconnected. The response shows which entries the
    /// follower still holds.
    pub(in crate::raft) fn schedule_append_if_reconnected(&mut self) {
        if self.reconnected && self.sending == ReplicationMode::Replicate {
            self.must_probe = true;
        }
    }

    /// Returns whether an append may be sent now, given that `last` is the last index that the follower may be sent.
    pub(in crate::raft) fn may_send(&self, last: Index) -> bool {
        match self.sending {
            ReplicationMode::Probe { waiting } => !waiting && !self.awaits_evicted,
            ReplicationMode::Replicate => self.must_probe || (self.next <= last && !self.is_window_closed()),
            ReplicationMode::Snapshot(_) => false,
        }
    }

    /// Returns whether the next append must be empty, because the window is full or the entries are being read back
    /// from disk.
    pub(in crate::raft) fn is_window_closed(&self) -> bool {
        self.sending == ReplicationMode::Replicate && (self.inflight.is_full() || self.awaits_evicted)
    }

    /// Records an append that ends at index `through`, with `bytes` of payload and the commit index `commit`. Returns
    /// the append's number.
    pub(in crate::raft) fn record_sent_append(&mut self, through: Index, bytes: usize, commit: Index) -> u64 {
        self.appends += 1;
        self.sent = self.sent.max(through);
        self.commit_sent = self.commit_sent.max(commit.min(through));
        self.must_probe = false;

        match &mut self.sending {
            ReplicationMode::Probe { waiting } => *waiting = true,
            // When pipelining, assume that the append arrives, and continue after it.
            ReplicationMode::Replicate if through >= self.next => {
                self.next = through.next();
                self.inflight.push(through, bytes);
            }
            ReplicationMode::Replicate | ReplicationMode::Snapshot(_) => {}
        }

        self.appends
    }

    /// Returns whether a heartbeat with the commit index `committed` would tell the follower anything new.
    pub(in crate::raft) fn lacks_commit_index(&self, committed: Index) -> bool {
        self.commit_sent < self.heartbeat_commit(committed)
    }

    /// Returns the commit index to put in a heartbeat. It never exceeds what the follower is known to hold (Raft paper,
    /// Figure 2).
    pub(in crate::raft) fn heartbeat_commit(&self, committed: Index) -> Index {
        committed.min(self.matched)
    }

    /// Records that a heartbeat with the commit index `commit` was sent.
    pub(in crate::raft) fn heartbeat_sent(&mut self, commit: Index) {
        self.commit_sent = self.commit_sent.max(commit);
    }

    /// Ends a heartbeat interval, and notes whether a response is overdue.
    pub(in crate::raft) fn end_heartbeat_interval(&mut self) {
        self.overdue = match self.sending {
            ReplicationMode::Probe { waiting } => waiting,
            // Entries were sent beyond `matched`, and no response came in the whole interval.
            ReplicationMode::Replicate => !self.answered && self.matched < self.next.prev(),
            ReplicationMode::Snapshot(_) => true,
        };
        self.answered = false;
    }

    /// Follows up on an overdue response, after a heartbeat response has shown that the follower is reachable. A
    /// snapshot counts as overdue once it was sent more than `timeout` ticks ago.
    pub(in crate::raft) fn follow_up_if_overdue(&mut self, now: u64, timeout: u32) {
        if !self.overdue {
            return;
        }
        self.overdue = false;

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

    /// Switches to probing at index `next`, or just above `matched` if that is higher.
    fn become_probe(&mut self, next: Index) {
        self.inflight.clear();
        self.must_probe = false;
        self.next = next.max(self.matched.next());
        self.sending = ReplicationMode::Probe { waiting: false };
    }

    /// Records that the follower holds every entry up to `matched`. Returns `false` and changes nothing if that is more
    /// than the follower was ever sent.
    ///
    /// `full` says that the follower had no space for further entries. `base` is the index just before the first entry
    /// that the leader can still send, and `committed` is the leader's commit index.
    pub(in crate::raft) fn on_accepted(
        &mut self,
        matched: Index,
        full: bool,
        base: Index,
        committed: Index,
    ) -> bool {
        // The acknowledgement of a snapshot may arrive before the driver reports that the snapshot was sent.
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

        // These entries are durable on the follower.
        let advanced = matched > self.matched;
        self.matched = matched;
        self.next = self.next.max(matched.next());
        self.inflight.acknowledge(matched);
        self.reconnected = false;

        // A follower that lost entries has recovered once it holds as many as before.
        self.ack_trust = match self.ack_trust {
            AckTrust::Trusted | AckTrust::Doubted { .. } => AckTrust::Trusted,
            AckTrust::Regressed { acknowledged, .. } if matched >= acknowledged => AckTrust::Trusted,
            AckTrust::Regressed { acknowledged, asked, .. } => {
                AckTrust::Regressed { acknowledged, asked, doubted: false }
            }
        };

        self.change_mode_after_acceptance(advanced, full, base);
        true
    }

    /// Chooses the replication mode after an acceptance. `advanced` says that the acceptance raised `matched`. `full`
    /// and `base` are as in [`Self::on_accepted`].
    #[inline]
    fn change_mode_after_acceptance(&mut self, advanced: bool, full: bool, base: Index) {
        // The logs share an entry, so pipeline from there if the following entries are still in the log.
        match self.sending {
            ReplicationMode::Probe { .. } => self.become_replicate(),
            ReplicationMode::Snapshot(_) if self.matched >= base => self.become_replicate(),
            // The follower installed the snapshot, but the log has been compacted further. Probing requests another
            // snapshot.
            ReplicationMode::Snapshot(SnapshotTransferState::Sent { .. }) if advanced => {
                self.become_probe(self.matched.next())
            }
            ReplicationMode::Replicate | ReplicationMode::Snapshot(_) => {}
        }

        // Pause until the follower reports that it has space again, or a heartbeat interval has passed.
        if full && self.sending == ReplicationMode::Replicate {
            self.become_probe(self.matched.next());
            self.sending = ReplicationMode::Probe { waiting: true };
        }
    }

    /// Switches to pipelining the entries after `matched`.
    fn become_replicate(&mut self) {
        self.inflight.clear();
        self.overdue = false;
        self.next = self.matched.next();
        self.sending = ReplicationMode::Replicate;
    }

    /// Handles the rejection of append `number`, for which the follower had no matching entry at `prev`.
    ///
    /// - `prev` is the index just before the entries of the rejected append.
    /// - `last` is the end of the follower's log.
    /// - `conflict` is set if the follower has an entry of another term at `prev`, and tells where that term begins.
    /// - `hint` is the index that the leader has derived from `last` and `conflict` as worth sending next.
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

        // Ignore a stale response. While probing, only the latest probe counts. While pipelining, every append that was
        // sent since `matched` was acknowledged has its `prev` at or above `matched`.
        let is_current = match self.sending {
            ReplicationMode::Probe { .. } => prev == self.next.prev(),
            ReplicationMode::Replicate => prev >= self.matched && prev <= self.sent,
            ReplicationMode::Snapshot(_) => false,
        };
        if !is_current || number > self.appends {
            return AppendRejectionEffect::Late;
        }

        // `shown` is the highest index at which the follower's log may still match: its end, or the index just before
        // the conflicting term.
        let shown = match conflict {
            Some(conflict) => conflict.index.prev().min(last),
            None => last,
        };

        // The follower has acknowledged `matched`, but its log now ends before that index, or it has rejected that very
        // index. It has lost data, unless this response is stale after all.
        if self.matched > Index(0) && (last < self.matched || prev == self.matched) {
            return self.on_acknowledged_entries_missing(number, shown.min(self.matched.prev()));
        }

        // Go back by at least one index, so that no sequence of hints can loop.
        self.become_probe(hint.min(prev));
        AppendRejectionEffect::BackUp
    }

    /// Handles the rejection of append `number`, which shows that the follower matches only up to `shown` although it
    /// has acknowledged more.
    ///
    /// The first such rejection only raises a doubt, because it may predate the acknowledgement. The loss is confirmed
    /// when an append that was sent after the doubt arose is rejected too.
    fn on_acknowledged_entries_missing(&mut self, number: u64, shown: Index) -> AppendRejectionEffect {
        // A new state records the number of the newest append. The `asked` that is matched below is the number that the
        // previous state recorded.
        let asked = self.appends;

        // Unless the loss is confirmed, return early. Otherwise find the index that the follower must reach again.
        let acknowledged = match self.ack_trust {
            AckTrust::Trusted => return self.suspect_data_loss(AckTrust::Doubted { asked }),
            // The append was sent before the last sign of a loss, so its rejection says nothing new.
            AckTrust::Doubted { asked } | AckTrust::Regressed { asked, .. } if number <= asked => {
                return AppendRejectionEffect::Late;
            }
            AckTrust::Doubted { .. } => self.matched,
            // A follower that is still recovering may lose entries again, which needs its own confirmation.
            AckTrust::Regressed { acknowledged, doubted: false, .. } => {
                return self.suspect_data_loss(AckTrust::Regressed { acknowledged, asked, doubted: true });
            }
            AckTrust::Regressed { acknowledged, doubted: true, .. } => acknowledged,
        };

        // The loss is confirmed. Replicate again from what the follower still has.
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

    /// Records a quorum check, which the leader makes once per election timeout. The follower must respond again to
    /// count at the next check.
    pub(in crate::raft) fn on_quorum_check(&mut self) {
        self.silent_checks = if self.recent_active { 0 } else { self.silent_checks.saturating_add(1) };
        self.recent_active = false;
    }

    /// Records that the member has reported an empty log.
    ///
    /// The member cannot help a quorum, so `recent_active` is not set, and each quorum check counts it as silent. But
    /// while it receives its snapshot, the leader must keep the entries after that snapshot. So the count is capped at
    /// 1, which stays below the limit in [`Self::first_needed_index`].
    pub(in crate::raft) fn on_empty_log(&mut self) {
        self.silent_checks = self.silent_checks.min(1);
    }

    /// Returns whether the follower has responded in the current or the previous interval between quorum checks.
    pub(in crate::raft) fn is_recently_active(&self) -> bool {
        self.recent_active || self.silent_checks == 0
    }

    /// Returns the first index that the follower still needs, or `None` if the follower has been silent for too long to
    /// keep entries for it.
    pub(in crate::raft) fn first_needed_index(&self) -> Option<Index> {
        if self.silent_checks >= SILENT_RETENTION_CHECKS_MAX {
            return None;
        }

        match self.sending {
            ReplicationMode::Snapshot(_) => Some(self.next),
            ReplicationMode::Probe { .. } | ReplicationMode::Replicate => Some(self.matched.next()),
        }
    }

    /// Records that the driver is being asked to send a snapshot, which covers at least the entries up to `snapshot`.
    pub(in crate::raft) fn on_snapshot_requested(&mut self, snapshot: Index) {
        self.next = snapshot.max(self.matched).next();
        self.inflight.clear();
        self.sending = ReplicationMode::Snapshot(SnapshotTransferState::Asked);
    }

    /// Records that the driver is sending the snapshot at index `snapshot` in parallel with the appends, so that the
    /// follower may acknowledge that index.
    pub(in crate::raft) fn on_unrequested_snapshot_sent(&mut self, snapshot: Index) {
        self.sent = self.sent.max(snapshot);
    }

    /// Records the result of a snapshot transfer: the index of the snapshot that was sent, or a failure. Ignored unless
    /// the follower is waiting for a snapshot.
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

    /// Returns whether a snapshot is being sent, or was sent within the last `timeout` ticks and is not yet
    /// acknowledged.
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

    /// Returns whether to retry a failed snapshot transfer. Each attempt may send the whole file, so the follower must
    /// be active, and a backoff that starts at `first_backoff` must have passed.
    pub(in crate::raft) fn should_retry_snapshot(&self, now: u64, first_backoff: u32) -> bool {
        match self.sending {
            ReplicationMode::Snapshot(SnapshotTransferState::Failed { at }) => {
                self.recent_active && self.is_snapshot_retry_due(now.saturating_sub(at), first_backoff)
            }
            ReplicationMode::Snapshot(SnapshotTransferState::Asked | SnapshotTransferState::Sent { .. })
            | ReplicationMode::Probe { .. }
            | ReplicationMode::Replicate => false,
        }
    }

    /// Returns whether to send a snapshot now to a member that reports an empty log. No transfer may be in progress.
    pub(in crate::raft) fn needs_initial_snapshot(&self, now: u64, config: &RaftConfig) -> bool {
        match self.sending {
            // If the member has acknowledged anything, its report predates a snapshot that it has since installed.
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

    /// Returns whether the backoff after a failed transfer has passed. The backoff starts at `first_backoff`, and
    /// doubles with each further failure.
    fn is_snapshot_retry_due(&self, ticks_since_failure: u64, first_backoff: u32) -> bool {
        let doublings = self.failed_transfers.saturating_sub(1).min(SNAPSHOT_RETRY_BACKOFF_DOUBLINGS_MAX);
        let backoff = u64::from(first_backoff) << doublings;
        ticks_since_failure >= backoff
    }

    /// Panics if the fields contradict each other, or reach beyond `last`, the end of the leader's log.
    pub(in crate::raft) fn check_invariants(&self, last: Index) {
        assert!(self.matched < self.next, "matched {} >= next {}", self.matched, self.next);
        assert!(self.matched <= self.sent, "matched {} > sent {}", self.matched, self.sent);
        assert!(self.sent <= last && self.next <= last.next(), "beyond the log's end {last}: {self:?}");
        self.inflight.check_invariants();
    }
}

/// The window of unacknowledged appends to one follower, limited by count and by bytes.
#[derive(Debug)]
struct InflightAppends {
    /// The number of appends at which the window is full.
    count_max: usize,
    /// The payload size at which the window is full. The newest append may exceed it.
    bytes_max: usize,
    /// The total payload size of `appends`.
    bytes: usize,
    /// The last index and the payload size of each append, oldest first.
    appends: VecDeque<(Index, usize)>,
}

impl InflightAppends {
    fn is_full(&self) -> bool {
        self.appends.len() >= self.count_max || self.bytes >= self.bytes_max
    }

    /// Adds an append that ends at index `through`, with `bytes` of payload.
    fn push(&mut self, through: Index, bytes: usize) {
        self.bytes += bytes;
        self.appends.push_back((through, bytes));
    }

    /// Removes the appends that end at or below `matched`.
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

    /// Panics if the window exceeds its limits, or if its byte count or order is wrong.
    fn check_invariants(&self) {
        assert!(self.appends.len() <= self.count_max, "window of {}: {:?}", self.count_max, self.appends);

        // Only the newest append may take the window beyond its byte limit.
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
