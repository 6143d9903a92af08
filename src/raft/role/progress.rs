//! What a leader knows of one follower, and how fast it may send to it (thesis 10.2.1; Raft paper 5.3).
//!
//! A follower is probed with one append at a time until one matches, then sent to ahead of its answers within
//! a window; where the entries it needs are gone, it waits for a snapshot. Every answer is a claim about an
//! append that may be long past, so each is first asked whether it can be about the present.

use std::collections::VecDeque;

use raftmap_storage::types::{DiskId, Index, Position};

use crate::raft::config::Config;
use crate::raft::log::Limits;

/// The rest after a failed snapshot doubles up to so many times.
const DOUBLINGS_MAX: u32 = 3;

/// Looks at the quorum, one each election timeout, after which a silent follower is no longer waited for.
const SILENT_LOOKS_MAX: u32 = 4;

/// How a follower is sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Sending {
    /// Where the logs agree is unknown: one append, then wait.
    Probe {
        /// A probe is on its way.
        waiting: bool,
    },
    /// The logs agree up to what was sent: send ahead.
    Replicate,
    /// The next entry is gone.
    Snapshot(Transfer),
}

/// Where a snapshot to a follower is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Transfer {
    /// The host was asked, and will report.
    Asked,
    /// Handed over whole at this tick; the follower's acknowledgement is to come.
    Sent {
        /// The tick of the report.
        at: u64,
    },
    /// Failed at this tick.
    Failed {
        /// The tick of the report.
        at: u64,
    },
}

/// Whether a follower's acknowledgements are believed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Sound,
    /// One answer showed less than was acknowledged. It may be a late one, and so may the next ones, so the
    /// follower is asked again, and only the answer to that is believed.
    Doubted {
        /// The number of the newest append that had left by then.
        asked: u64,
    },
    /// The follower showed the loss again when asked: its disk lost acknowledged entries (thesis 3.8). It
    /// counts again when it holds `acknowledged`. Another loss until then is believed as the first one was.
    Regressed {
        acknowledged: Index,
        /// The newest append sent when the loss was last seen: only answers to later ones count.
        asked: u64,
        doubted: bool,
    },
}

/// What a refusal turned out to mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum Rejection {
    /// An answer to something that no longer matters.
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
pub(in crate::raft) struct Progress {
    /// The disk that was heard last, and the tick of that.
    heard: Option<(DiskId, u64)>,
    /// The tick from which on it could have been heard.
    began: u64,
    /// It has answered, and not only called.
    answers: bool,
    /// Appends sent in this term.
    appends: u64,
    /// Highest index known to be durable on the follower. Within a term only a regression lowers it.
    matched: Index,
    /// First index to send next: `matched < next`.
    next: Index,
    /// Highest index in any append or snapshot of this term: nobody can acknowledge more.
    sent: Index,
    sending: Sending,
    /// Snapshots on end that did not arrive.
    failed_transfers: u32,
    standing: Standing,
    inflight: Inflight,
    /// It votes. Others are sent only what is committed: with more they might refuse their votes to everybody
    /// who could win.
    pub(in crate::raft) has_vote: bool,
    /// Its next entries are being read from the disk.
    pub(in crate::raft) awaits_older: bool,
    /// Heard since the last look at the quorum.
    pub(in crate::raft) recent_active: bool,
    /// Looks at the quorum since the follower was heard.
    silent_looks: u32,
    /// The newest read round that the follower has confirmed.
    pub(in crate::raft) round: u64,
    /// The follower's latest answer to a heartbeat reported a stuck disk.
    pub(in crate::raft) stuck: bool,
    /// The follower has connected since it last acknowledged `matched`. It may have restarted with less, which
    /// neither a level 1 configuration nor an answer to a heartbeat would show.
    pub(in crate::raft) reconnected: bool,
    /// The commit index that the follower was last told and can act on.
    told: Index,
    /// An answer to an append came since the last heartbeat.
    answered: bool,
    /// Nothing came for a heartbeat's time though something was due: the next sign of life sends it again.
    overdue: bool,
    /// Send an append now, empty if need be: its answer will say where the follower stands.
    ask: bool,
}

impl Progress {
    pub(in crate::raft) fn new(last: Index, Limits { count_max, bytes_max }: Limits, now: u64) -> Self {
        Self {
            heard: None,
            began: now,
            answers: false,
            appends: 0,
            matched: Index(0),
            next: last.next(),
            sent: last,
            sending: Sending::Probe { waiting: false },
            failed_transfers: 0,
            standing: Standing::Sound,
            inflight: Inflight { count_max, bytes_max, bytes: 0, appends: VecDeque::new() },
            has_vote: true,
            awaits_older: false,
            recent_active: true,
            silent_looks: 0,
            round: 0,
            stuck: false,
            reconnected: false,
            told: Index(0),
            answered: false,
            overdue: false,
            ask: false,
        }
    }

    /// Forgets what the follower has shown. Appends are numbered on: a late refusal of an earlier one must not pass
    /// for the answer to a new one.
    pub(in crate::raft) fn begin_anew(&mut self, last: Index, window: Limits, now: u64) {
        *self = Self { appends: self.appends, has_vote: self.has_vote, ..Self::new(last, window, now) };
    }

    /// An answer came from the member on `disk`.
    pub(in crate::raft) fn heard(&mut self, disk: DiskId, now: u64) {
        self.called(disk, now);
        self.answers = true;
    }

    /// The member called, from `disk`.
    pub(in crate::raft) fn called(&mut self, disk: DiskId, now: u64) {
        self.heard = Some((disk, now));
    }

    /// The disk that answers, if one does.
    pub(in crate::raft) fn answers(&self) -> Option<DiskId> {
        self.disk().filter(|_| self.answers)
    }

    /// The disk that was heard last.
    pub(in crate::raft) fn disk(&self) -> Option<DiskId> {
        self.heard.map(|(disk, _)| disk)
    }

    /// The tick at which the member was heard last; `None`: never in this reign.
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

    pub(in crate::raft) fn sending(&self) -> Sending {
        self.sending
    }

    /// What counts towards a commit: nothing while in doubt.
    pub(in crate::raft) fn counted(&self) -> Index {
        match self.standing {
            Standing::Sound => self.matched,
            Standing::Doubted { .. } | Standing::Regressed { .. } => Index(0),
        }
    }

    /// The newest read round that counts.
    pub(in crate::raft) fn counted_round(&self) -> u64 {
        match self.standing {
            Standing::Sound => self.round,
            Standing::Doubted { .. } | Standing::Regressed { .. } => 0,
        }
    }

    /// Whether the follower has answered `round` with a working disk, and holds the log up to `index`.
    pub(in crate::raft) fn confirms(&self, round: u64, index: Index) -> bool {
        self.round >= round && !self.stuck && !self.reconnected && self.counted() >= index
    }

    /// Has an append sent, empty if need be, to a follower that has reconnected: its answer shows what it holds.
    pub(in crate::raft) fn verify_if_reconnected(&mut self) {
        self.ask |= self.reconnected && self.sending == Sending::Replicate;
    }

    /// Whether an append may leave now, where the log ends at `last`.
    pub(in crate::raft) fn may_send(&self, last: Index) -> bool {
        match self.sending {
            Sending::Probe { waiting } => !waiting && !self.awaits_older,
            Sending::Replicate => self.ask || (self.next <= last && !self.must_be_empty()),
            Sending::Snapshot(_) => false,
        }
    }

    /// Whether the next append must be empty: the window is full, or the entries for it are being read.
    pub(in crate::raft) fn must_be_empty(&self) -> bool {
        self.sending == Sending::Replicate && (self.inflight.is_full() || self.awaits_older)
    }

    /// An append up to `through` with `bytes` of payload leaves, telling `commit`. Returns its number.
    pub(in crate::raft) fn sent(&mut self, through: Index, bytes: usize, commit: Index) -> u64 {
        self.appends += 1;
        self.sent = self.sent.max(through);
        self.told = self.told.max(commit.min(through));
        self.ask = false;
        match &mut self.sending {
            Sending::Probe { waiting } => *waiting = true,
            Sending::Replicate if through >= self.next => {
                self.next = through.next();
                self.inflight.push(through, bytes);
            }
            Sending::Replicate | Sending::Snapshot(_) => {}
        }
        self.appends
    }

    /// Whether this follower could act on a commit that it was not told of yet.
    pub(in crate::raft) fn untold(&self, committed: Index) -> bool {
        self.told < self.commit_for(committed)
    }

    /// What a heartbeat may say: never more than the follower is known to hold (Raft paper, Figure 2).
    pub(in crate::raft) fn commit_for(&self, committed: Index) -> Index {
        committed.min(self.matched)
    }

    pub(in crate::raft) fn heartbeat_sent(&mut self, commit: Index) {
        self.told = self.told.max(commit);
    }

    /// A heartbeat's time is over.
    pub(in crate::raft) fn heartbeat_due(&mut self) {
        self.overdue = match self.sending {
            Sending::Probe { waiting } => waiting,
            Sending::Replicate => !self.answered && self.matched < self.next.prev(),
            Sending::Snapshot(_) => true,
        };
        self.answered = false;
    }

    /// A sign of life: what was overdue may be sent again. A snapshot that was handed over more than
    /// `patience` ticks ago and never acknowledged is asked about.
    pub(in crate::raft) fn alive(&mut self, now: u64, patience: u32) {
        if !std::mem::take(&mut self.overdue) {
            return;
        }
        match &mut self.sending {
            Sending::Probe { waiting } => *waiting = false,
            Sending::Replicate => self.ask = true,
            Sending::Snapshot(Transfer::Sent { at }) if now.saturating_sub(*at) > u64::from(patience) => {
                sometimes!("a snapshot that was handed over was asked about");
                self.probe(self.sent.next());
            }
            Sending::Snapshot(Transfer::Asked | Transfer::Sent { .. } | Transfer::Failed { .. }) => {}
        }
    }

    fn probe(&mut self, next: Index) {
        self.inflight.clear();
        self.ask = false;
        self.next = next.max(self.matched.next());
        self.sending = Sending::Probe { waiting: false };
    }

    /// The follower holds everything up to `matched`. `false` where that answers nothing that was sent.
    ///
    /// `base` is the entry before the first one that can be sent.
    pub(in crate::raft) fn accepted(
        &mut self,
        matched: Index,
        full: bool,
        base: Index,
        committed: Index,
    ) -> bool {
        // Can it answer what was sent? A snapshot's answer may overtake the host's report of its sending.
        let sent = match self.sending {
            Sending::Snapshot(_) => self.sent.max(committed),
            Sending::Probe { .. } | Sending::Replicate => self.sent,
        };
        if matched > sent {
            return false;
        }
        self.sent = self.sent.max(matched);
        self.recent_active = true;
        self.answered = true;
        if matched < self.matched {
            return true; // overtaken by a later answer
        }
        // What it proves: these entries are on the follower's disk, and those that it once lost are back when
        // it holds as many.
        let advanced = matched > self.matched;
        self.matched = matched;
        self.next = self.next.max(matched.next());
        self.inflight.acknowledge(matched);
        self.reconnected = false;
        self.standing = match self.standing {
            Standing::Sound | Standing::Doubted { .. } => Standing::Sound,
            Standing::Regressed { acknowledged, .. } if matched >= acknowledged => Standing::Sound,
            Standing::Regressed { acknowledged, asked, .. } => {
                Standing::Regressed { acknowledged, asked, doubted: false }
            }
        };
        // How to go on: from a common entry, ahead of the answers.
        match self.sending {
            Sending::Probe { .. } => self.replicate(),
            Sending::Snapshot(_) if matched >= base => self.replicate(),
            // Installed, but the log has moved on meanwhile: it needs the next one.
            Sending::Snapshot(Transfer::Sent { .. }) if advanced => self.probe(matched.next()),
            Sending::Replicate | Sending::Snapshot(_) => {}
        }
        if full && self.sending == Sending::Replicate {
            self.probe(matched.next());
            // Until it says that it has room again, or a heartbeat's time is over.
            self.sending = Sending::Probe { waiting: true };
        }
        true
    }

    fn replicate(&mut self) {
        self.inflight.clear();
        self.overdue = false;
        self.next = self.matched.next();
        self.sending = Sending::Replicate;
    }

    /// The follower has nothing, or something else, at `prev`. `hint` is the first index worth sending next.
    pub(in crate::raft) fn rejected(
        &mut self,
        number: u64,
        prev: Index,
        last: Index,
        conflict: Option<Position>,
        hint: Index,
    ) -> Rejection {
        self.recent_active = true;
        self.answered = true;
        // A late answer is about an append that no longer matters: while probing, only the latest probe
        // counts; otherwise every append since `matched` was acknowledged has its `prev` at or above it.
        let probed = match self.sending {
            Sending::Probe { .. } => prev == self.next.prev(),
            Sending::Replicate => prev >= self.matched && prev <= self.sent,
            Sending::Snapshot(_) => false,
        };
        if !probed || number > self.appends {
            return Rejection::Late;
        }
        let shown = conflict.map_or(last, |conflict| conflict.index.prev()).min(last);
        // The follower acknowledged `matched` and shows less: a loss, unless this answer was long on its way.
        if self.matched > Index(0) && (last < self.matched || prev == self.matched) {
            return self.shown_less(number, shown.min(self.matched.prev()));
        }
        // Each round goes back by one at least, so that no sequence of hints can loop.
        self.probe(hint.min(prev));
        Rejection::BackUp
    }

    /// A loss is believed when an append that left after its first sign is refused alike: the follower had
    /// acknowledged `matched` before it was asked.
    fn shown_less(&mut self, number: u64, shown: Index) -> Rejection {
        let asked = self.appends;
        let acknowledged = match self.standing {
            Standing::Sound => return self.doubt(Standing::Doubted { asked }),
            Standing::Doubted { asked } | Standing::Regressed { asked, .. } if number <= asked => {
                return Rejection::Late;
            }
            Standing::Doubted { .. } => self.matched,
            Standing::Regressed { acknowledged, doubted: false, .. } => {
                return self.doubt(Standing::Regressed { acknowledged, asked, doubted: true });
            }
            Standing::Regressed { acknowledged, doubted: true, .. } => acknowledged,
        };
        self.standing = Standing::Regressed { acknowledged, asked, doubted: false };
        (self.matched, self.sent, self.told) = (Index(0), shown, Index(0));
        self.probe(shown.next());
        Rejection::Regressed { acknowledged, shown }
    }

    /// A first sign: the follower is asked again.
    fn doubt(&mut self, standing: Standing) -> Rejection {
        sometimes!("a refusal raised a doubt");
        self.standing = standing;
        self.probe(self.matched.next());
        Rejection::BackUp
    }

    /// The quorum is looked at.
    pub(in crate::raft) fn looked_at(&mut self) {
        self.silent_looks = if self.recent_active { 0 } else { self.silent_looks.saturating_add(1) };
        self.recent_active = false;
    }

    /// The member says that it has nothing. That is no sign of a voter's life, but what it will need behind
    /// its snapshot is kept.
    pub(in crate::raft) fn has_nothing(&mut self) {
        self.silent_looks = self.silent_looks.min(1);
    }

    /// Heard since the last look at the quorum or the one before.
    pub(in crate::raft) fn heard_lately(&self) -> bool {
        self.recent_active || self.silent_looks == 0
    }

    /// The first entry that it is still to be sent, as far as it is there to take it.
    pub(in crate::raft) fn awaits(&self) -> Option<Index> {
        let first = match self.sending {
            Sending::Snapshot(_) => self.next,
            Sending::Probe { .. } | Sending::Replicate => self.matched.next(),
        };
        (self.silent_looks < SILENT_LOOKS_MAX).then_some(first)
    }

    /// The next entry is gone, and the host is being asked for a snapshot, which holds everything up to
    /// `snapshot` at least.
    pub(in crate::raft) fn snapshot_asked(&mut self, snapshot: Index) {
        self.next = snapshot.max(self.matched).next();
        self.inflight.clear();
        self.sending = Sending::Snapshot(Transfer::Asked);
    }

    /// The host says what became of a snapshot. Ignored where none was asked for.
    pub(in crate::raft) fn snapshot_reported(&mut self, result: Result<Index, ()>, now: u64) {
        if !matches!(self.sending, Sending::Snapshot(_)) {
            return;
        }
        self.failed_transfers = if result.is_ok() { 0 } else { self.failed_transfers.saturating_add(1) };
        self.sending = match result {
            Ok(index) => {
                self.sent = self.sent.max(index);
                self.next = self.next.max(index.next());
                Sending::Snapshot(Transfer::Sent { at: now })
            }
            Err(()) => Sending::Snapshot(Transfer::Failed { at: now }),
        };
    }

    /// Whether a snapshot is on its way, or was handed over and may be acknowledged any moment: within
    /// `patience` ticks.
    pub(in crate::raft) fn awaits_snapshot(&self, now: u64, patience: u32) -> bool {
        match self.sending {
            Sending::Snapshot(Transfer::Asked) => true,
            Sending::Snapshot(Transfer::Sent { at }) => now.saturating_sub(at) <= u64::from(patience),
            Sending::Snapshot(Transfer::Failed { .. }) | Sending::Probe { .. } | Sending::Replicate => false,
        }
    }

    /// Whether a failed transfer has rested for `ticks`, twice as long after each further one, and the
    /// follower has shown life since: each try may send the whole file.
    pub(in crate::raft) fn wants_snapshot_again(&self, now: u64, ticks: u32) -> bool {
        match self.sending {
            Sending::Snapshot(Transfer::Failed { at }) => {
                self.recent_active && self.has_rested(now.saturating_sub(at), ticks)
            }
            Sending::Snapshot(Transfer::Asked | Transfer::Sent { .. })
            | Sending::Probe { .. }
            | Sending::Replicate => false,
        }
    }

    /// Whether a member that says it has nothing is to be sent a snapshot now: none is on its way, and it has
    /// acknowledged none, so that it did not say so before it came.
    pub(in crate::raft) fn is_to_be_filled(&self, now: u64, config: &Config) -> bool {
        match self.sending {
            Sending::Probe { .. } | Sending::Replicate => self.matched == Index(0),
            Sending::Snapshot(Transfer::Asked) => false,
            Sending::Snapshot(Transfer::Sent { at }) => {
                now.saturating_sub(at) > u64::from(config.election_ticks.1)
            }
            Sending::Snapshot(Transfer::Failed { at }) => {
                self.has_rested(now.saturating_sub(at), config.patience())
            }
        }
    }

    /// Whether `since` a failed transfer enough time has passed: twice as much after each further one.
    fn has_rested(&self, since: u64, ticks: u32) -> bool {
        since >= u64::from(ticks) << self.failed_transfers.saturating_sub(1).min(DOUBLINGS_MAX)
    }

    /// Panics when the fields contradict each other.
    pub(in crate::raft) fn check_invariants(&self, last: Index) {
        assert!(self.matched < self.next, "matched {} >= next {}", self.matched, self.next);
        assert!(self.matched <= self.sent, "matched {} > sent {}", self.matched, self.sent);
        assert!(self.sent <= last && self.next <= last.next(), "beyond the log's end {last}: {self:?}");
        self.inflight.check_invariants();
    }
}

/// Appends without an answer, within a window of entries and bytes.
#[derive(Debug)]
struct Inflight {
    count_max: usize,
    bytes_max: usize,
    bytes: usize,
    /// The last index and the payload bytes of each, in order.
    appends: VecDeque<(Index, usize)>,
}

impl Inflight {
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
