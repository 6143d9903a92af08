//! A model of a node's log: the submitted batches, and those reported as durable. It is kept across restarts, and compared with
//! the result of each recovery.

use std::collections::{BTreeMap, VecDeque};

use raftmap::kv::{Limits, MultiWriteSpan, Proposal};
use raftmap::raft::entry::{EntryKind, command_body, entry_kind, spanned_positions, split_span_payload};
use raftmap_storage::types::{Batch, Entry, HardState, Index, NodeId, Position, SnapshotMark, Term};
use raftmap_storage::{RecoveredLog, find};

/// An entry's term and checksum, which identify it at its index.
pub type EntryFingerprint = (Term, u32);

/// An entry's fingerprint at each index that it spans.
pub fn fingerprints(entry: &Entry) -> impl Iterator<Item = (Index, EntryFingerprint)> + use<> {
    let crc = entry.payload_crc;
    spanned_positions(entry).map(move |Position { index, term }| (index, (term, crc)))
}

/// The proposal at each index of an entry; none for an entry that Raft itself appends.
pub fn proposals(entry: &Entry, limits: &Limits) -> Vec<Proposal> {
    if entry_kind(&entry.payload) == Ok(EntryKind::Span) {
        let (count, body) = split_span_payload(&entry.payload);
        return MultiWriteSpan::decode(count, body)
            .expect("a leader wrote it")
            .copy_writes_as_proposals()
            .collect();
    }
    Vec::from_iter(
        command_body(&entry.payload).map(|body| Proposal::decode(&body, limits).expect("a leader wrote it")),
    )
}

/// The fingerprints of consecutive entries.
#[derive(Clone, Debug, Default)]
pub struct Fingerprints {
    /// The index of the first entry.
    first: u64,
    fingerprints: Vec<EntryFingerprint>,
}

impl Fingerprints {
    pub fn get(&self, index: Index) -> Option<EntryFingerprint> {
        self.fingerprints.get(index.0.checked_sub(self.first)? as usize).copied()
    }

    /// The index of the last entry.
    pub fn last(&self) -> Option<Index> {
        (!self.fingerprints.is_empty()).then(|| Index(self.end_index() - 1))
    }

    /// The indexes and fingerprints of the entries from `from` on.
    pub fn iter_from(&self, from: Index) -> impl Iterator<Item = (Index, EntryFingerprint)> + '_ {
        let from = from.0.max(self.first);
        let marks = self.fingerprints.get((from - self.first) as usize..).unwrap_or_default();
        (from..).map(Index).zip(marks.iter().copied())
    }

    fn put(&mut self, index: Index, mark: EntryFingerprint) {
        match index.0.checked_sub(self.first).map(|place| place as usize) {
            Some(place) if place < self.fingerprints.len() => self.fingerprints[place] = mark,
            Some(place) if place == self.fingerprints.len() && place > 0 => self.fingerprints.push(mark),
            _ => *self = Self { first: index.0, fingerprints: vec![mark] },
        }
    }

    fn truncate_above(&mut self, last: Index) {
        self.fingerprints.truncate((last.0 + 1).saturating_sub(self.first) as usize);
    }

    fn end_index(&self) -> u64 {
        self.first + self.fingerprints.len() as u64
    }
}

/// The effect of one batch on a log.
#[derive(Debug)]
struct LogChange {
    number: u64,
    hard_state: Option<HardState>,
    truncate: Option<Position>,
    entries: Vec<(Index, EntryFingerprint)>,
    snapshot: Option<SnapshotMark>,
}

impl LogChange {
    fn of(number: u64, batch: &Batch) -> Self {
        Self {
            number,
            hard_state: batch.hard_state,
            truncate: batch.truncate,
            entries: batch.entries.iter().flat_map(fingerprints).collect(),
            snapshot: batch.snapshot,
        }
    }
}

/// A log, with a fingerprint in place of each entry.
#[derive(Clone, Debug, Default)]
pub struct ModelLog {
    /// The position of the current snapshot.
    pub base: Position,
    /// The entries, which may still include some at or below `base`.
    pub entries: Fingerprints,
    pub hard_state: HardState,
}

impl ModelLog {
    /// Whether the log holds this entry, or a snapshot that covers it.
    pub fn holds(&self, index: Index, mark: EntryFingerprint) -> bool {
        self.base.index >= index || self.entries.get(index) == Some(mark)
    }

    pub fn last(&self) -> Index {
        self.entries.last().map_or(self.base.index, |last| last.max(self.base.index))
    }

    /// The term of the entry at `index`, if it is known.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        match self.entries.get(index) {
            Some((term, _)) => Some(term),
            None if index == self.base.index => Some(self.base.term),
            None => None,
        }
    }

    fn apply(&mut self, change: &LogChange) {
        if let Some(hard_state) = change.hard_state {
            self.hard_state = hard_state;
        }
        if let Some(to) = change.truncate {
            self.entries.truncate_above(to.index);
        }
        for (index, mark) in &change.entries {
            self.entries.put(*index, *mark);
        }
        if let Some(mark) = change.snapshot {
            if mark.reset {
                self.entries = Fingerprints::default();
            }
            self.base = mark.snapshot.position;
        }
    }

    /// The log that recovery found.
    pub fn from_recovered(recovered: &RecoveredLog) -> Result<Self, String> {
        let base = recovered.snapshot.map_or(Position::ZERO, |snapshot| snapshot.position);
        let tail: BTreeMap<Index, u32> =
            recovered.tail.iter().flat_map(fingerprints).map(|(index, (_, crc))| (index, crc)).collect();
        let mut entries = Fingerprints::default();
        let mut index = base.index;
        for meta in &recovered.log {
            index = index.next();
            let crc = match tail.get(&index) {
                Some(crc) => *crc,
                None => {
                    let segment = find(&recovered.sealed, index)
                        .ok_or_else(|| format!("entry {index} is in no segment"))?;
                    segment.entry(index).map_err(|error| error.to_string())?.payload_crc
                }
            };
            entries.put(index, (meta.term, crc));
        }
        Ok(Self { base, entries, hard_state: recovered.hard_state })
    }
}

/// The shadow log: what a node's log must contain, according to its own submissions and durability reports.
#[derive(Debug, Default)]
pub struct ShadowLog {
    /// The log after all submitted batches.
    pub log: ModelLog,
    /// The log after all batches that were reported durable.
    pub durable: ModelLog,
    pending: VecDeque<LogChange>,
    /// Votes that are durable or were sent, across restarts. Votes lost by a rollback are removed: the fault atlas ensures that
    /// a second vote in their terms elects no leader, and otherwise another check fails.
    votes: BTreeMap<Term, NodeId>,
    /// The first entry of the last sync. No later frame proves that it or its successors were synced.
    last_sync: Index,
    /// The hard state before the last sync. No later frame need prove that a newer hard state was synced.
    before_last_sync: HardState,
    /// The highest durable index in each term. An entry acknowledged in one term may be truncated in the next.
    durable_index_by_term: BTreeMap<Term, Index>,
}

impl ShadowLog {
    /// Applies a submitted batch, and checks that the term does not decrease and that a vote does not change within its term.
    pub fn submit(&mut self, number: u64, batch: &Batch) -> Result<(), String> {
        let had = self.log.hard_state;
        if let Some(has) = batch.hard_state
            && (has.term < had.term || has.term == had.term && had.vote.is_some() && has.vote != had.vote)
        {
            return Err(format!("goes from {had:?} to {has:?}"));
        }
        let change = LogChange::of(number, batch);
        self.log.apply(&change);
        self.pending.push_back(change);
        Ok(())
    }

    /// The candidate for which this node voted in `term`, in any of its processes.
    pub fn vote_in(&self, term: Term) -> Option<NodeId> {
        self.votes.get(&term).copied()
    }

    /// Resets the log to `found` after a rollback or wipe. The fault atlas ensures that the other nodes cover the lost state.
    pub fn roll_back_to(&mut self, found: ModelLog) {
        self.votes.retain(|term, _| *term > self.durable.hard_state.term);
        self.pending.clear();
        self.durable_index_by_term.clear();
        (self.log, self.durable) = (found.clone(), found);
        self.last_sync = self.durable.last().next();
        self.before_last_sync = self.durable.hard_state;
        self.record_durable_index(self.durable.hard_state.term, self.durable.last());
    }

    /// Records that all batches up to number `through` are durable.
    pub fn mark_durable_through(&mut self, through: u64) -> Result<(), String> {
        let next = self.durable.last().next();
        let mut first = None;
        if self.pending.front().is_some_and(|change| change.number <= through) {
            self.before_last_sync = self.durable.hard_state;
        }
        while self.pending.front().is_some_and(|change| change.number <= through) {
            let Some(change) = self.pending.pop_front() else { break };
            let lowest = change.entries.first().map_or(next, |(index, _)| *index);
            first = Some(first.map_or(lowest, |first: Index| first.min(lowest)));
            let before = self.durable.hard_state.term;
            self.record_durable_index(before, self.durable.last());
            self.durable.apply(&change);
            // One batch may hold entries of the previous term and the hard state of the next.
            let old = change.entries.iter().rev().find(|(_, mark)| mark.0 <= before);
            self.record_durable_index(before, old.map_or(Index(0), |(index, _)| *index));
            self.record_durable_index(self.durable.hard_state.term, self.durable.last());
            self.check_one_vote_per_term(self.durable.hard_state)?;
        }
        self.last_sync = first.unwrap_or(self.last_sync);
        Ok(())
    }

    /// Whether recovery may accept a log that lacks this entry and its successors.
    pub fn may_lose_entry_undetected(&self, index: Index) -> bool {
        index >= self.last_sync
    }

    /// Whether recovery may accept `found` as the newest hard state.
    pub fn may_lose_hard_state_undetected(&self, found: HardState) -> bool {
        let before = self.before_last_sync;
        found.term > before.term
            || found.term == before.term && (before.vote.is_none() || found.vote == before.vote)
    }

    fn record_durable_index(&mut self, term: Term, last: Index) {
        let reached = self.durable_index_by_term.entry(term).or_default();
        *reached = (*reached).max(last);
    }

    /// Checks an acknowledgement that is sent in `term`. The disk must hold the entry, or have held it until a later term began.
    /// An entry that the later leader truncated was not on a majority, and never will be.
    pub fn check_acknowledgement_is_durable(&self, matched: Index, term: Term) -> Result<(), String> {
        let durable = &self.durable;
        let (last, now) = (durable.last(), durable.hard_state.term);
        let holds = matched <= last && durable.term_at(matched).is_none_or(|of| of <= term);
        let held = self.durable_index_by_term.range(..=term).next_back().map(|(_, reached)| *reached);
        if now >= term && holds || now > term && held.is_some_and(|held| matched <= held) {
            return Ok(());
        }
        Err(format!(
            "acknowledges {matched} in term {term}, its disk holds {last} in term {now}, and held {held:?}"
        ))
    }

    fn check_one_vote_per_term(&mut self, hard_state: HardState) -> Result<(), String> {
        let Some(vote) = hard_state.vote else { return Ok(()) };
        let first = *self.votes.entry(hard_state.term).or_insert(vote);
        if first == vote {
            return Ok(());
        }
        Err(format!("voted twice in term {}: for {first} and for {vote}", hard_state.term))
    }

    /// Checks a vote that is sent. The vote must be the only one of its term, and be durable or superseded by a durable later
    /// term.
    pub fn check_vote_is_durable(&mut self, term: Term, candidate: NodeId) -> Result<(), String> {
        self.check_one_vote_per_term(HardState { term, vote: Some(candidate) })?;
        let durable = self.durable.hard_state;
        if durable.term > term || durable == (HardState { term, vote: Some(candidate) }) {
            return Ok(());
        }
        Err(format!("speaks of its vote for {candidate} in term {term}, its disk says {durable:?}"))
    }

    /// Checks and adopts the log that a new process has recovered: everything durable, and whatever else survived the crash.
    pub fn check_and_adopt_recovered(&mut self, recovered: &RecoveredLog) -> Result<(), String> {
        let found = ModelLog::from_recovered(recovered)?;
        self.check_durable_state_kept(&found)?;
        self.check_one_vote_per_term(found.hard_state)?;
        self.pending.clear();
        (self.log, self.durable) = (found.clone(), found);
        // Recovery writes no frame that proves an earlier sync.
        self.last_sync = self.last_sync.min(self.durable.last().next());
        self.record_durable_index(self.durable.hard_state.term, self.durable.last());
        Ok(())
    }

    /// Checks that everything durable is still in `found`.
    pub fn check_durable_state_kept(&self, found: &ModelLog) -> Result<(), String> {
        let (had, has) = (self.durable.hard_state, found.hard_state);
        if has.term < had.term || has.term == had.term && had.vote.is_some() && has.vote != had.vote {
            return Err(format!("recovered {has:?}, durable was {had:?}"));
        }
        // A pending batch may have truncated the log, or replaced it by a snapshot.
        let cut = self.pending.iter().filter_map(|change| change.truncate.map(|to| to.index)).min();
        let reset = self.pending.iter().any(|change| change.snapshot.is_some_and(|mark| mark.reset));
        if !reset {
            let kept = cut.unwrap_or(Index(u64::MAX));
            let durable = self.durable.entries.iter_from(found.base.index.next());
            for (index, mark) in durable.take_while(|(index, _)| *index <= kept) {
                if !found.holds(index, mark) {
                    let found = found.entries.get(index);
                    return Err(format!(
                        "entry {index} was durable as {mark:?} and is {found:?} after recovery"
                    ));
                }
            }
        }
        if !reset && found.last() < self.durable.base.index {
            return Err(format!(
                "recovered {}, a snapshot stood for {}",
                found.last(),
                self.durable.base.index
            ));
        }
        Ok(())
    }
}
