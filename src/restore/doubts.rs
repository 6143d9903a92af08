//! Tracks which keys of a recovered map may be missing or outdated, while the log is replayed on it.
//!
//! Doubts begin with a [salvage](super::salvage), or with a gap in the log. They spread to
//! whatever depends on a doubtful key, and end when a key is simply overwritten:
//!
//! | a write that | leaves its keys |
//! |---|---|
//! | reads no doubtful key, such as a put or a delete | certain |
//! | has a condition on a doubtful key, appends to it, or clears a range with one | doubtful |
//! | is of a session that began before a lost entry or snapshot, and so may be a retry | doubtful |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use raftmap_storage::table::{DiskWaitPolicy, Table, TableCursor, TablePart, next_possible_key};
use raftmap_storage::types::{Index, Position};

use crate::kv::{
    ApplyOutcome, Command, Condition, Direction, InternalSpace, Keys, OldQueuePart,
    PAIRS_COUNTED_OR_CLEARED_MAX, Pair, Proposal, QueueKeys, ReadResult, Request, Scan, StateMachine,
    Transacted, TransactionWriteStep, is_internal, is_of_lease_lock_or_job,
};

/// Keys that damage has made uncertain. See [`Found::losses`](super::Found::losses).
///
/// # What damage costs
///
/// A map keeps its latest writes in a *log*, and the rest in a *snapshot*. The snapshot of a large map is a short file,
/// and its pairs are in tables, which consist of blocks of about 4 KiB. A table's *index* lists its blocks.
///
/// | damage | cost |
/// |---|---|
/// | one byte of a snapshot or of a backup | nothing, because the checksums locate the byte |
/// | a block of a table | its pairs. About one in a hundred older keys between them is in doubt too |
/// | a table's index, or one of its two footers | nothing |
/// | both footers of a table | no intact pair, but older keys are in doubt |
/// | more than a byte of the index or the footer of a table that release 0.9.0 or earlier wrote | up to a mebibyte of pairs for each block of the index. The footer also costs the table's deletes and TTLs, and all its pairs if their values have 0 or 8 bytes |
/// | a missing table | its pairs. All older keys are in doubt |
/// | more of a large map's snapshot file | nothing |
/// | more of a small map's snapshot | the pairs in each damaged 64 KiB. Damage to the TTLs at its end puts many keys in doubt |
/// | more of a backup | the whole backup |
/// | the log | the writes in the damaged part. Nothing shows their keys, so any key may be outdated |
///
/// A backup among the sources removes the doubts about the tables that are older than it.
///
/// After a gap in the log, a private map or a single node keeps the later writes. The restore of a larger cluster ends before
/// the gap, unless another member's directory has those writes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Loss {
    /// The log entry with this index is lost, and perhaps later ones. Any key may be outdated or missing.
    Entry(u64),
    /// It is unknown for how long the map was closed. Any key with a TTL may have expired.
    Ttls,
    /// This key may have an outdated or wrong value or TTL, may have been deleted, or may be missing.
    Key(Bytes),
    /// The work queue with this name may have lost jobs, or may have finished ones again.
    Queue(Bytes),
    /// Pairs in this range may be missing. A pair that is there is certain, unless another loss names its key.
    #[non_exhaustive]
    Keys {
        /// The lowest key of the range.
        from: Bytes,
        /// The exclusive upper bound of the range, or `None` if the range has no end.
        below: Option<Bytes>,
    },
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry(index) => write!(f, "entry {index} is lost, so any key may be outdated or missing"),
            Self::Ttls => f.write_str(
                "the time since the last write is unknown, so any key with a TTL may have expired",
            ),
            Self::Key(key) => write!(f, "the key \"{}\" may be outdated or missing", key.escape_ascii()),
            Self::Queue(name) => {
                write!(f, "the queue \"{}\" may have lost jobs, or repeat some", name.escape_ascii())
            }
            Self::Keys { from, below: None } if from.is_empty() => f.write_str("any key may be missing"),
            Self::Keys { from, below: None } => {
                write!(f, "keys from \"{}\" on may be missing", from.escape_ascii())
            }
            Self::Keys { from, below: Some(below) } => {
                write!(
                    f,
                    "keys from \"{}\" to before \"{}\" may be missing",
                    from.escape_ascii(),
                    below.escape_ascii()
                )
            }
        }
    }
}

/// The keys from `from` on, up to but without `below`.
#[derive(Clone, Debug)]
pub(super) struct KeyRange {
    pub(super) from: Bytes,
    pub(super) below: Option<Bytes>,
}

impl KeyRange {
    fn is_one_key(&self) -> bool {
        self.below == Some(next_possible_key(&self.from))
    }
}

/// What is in doubt about a recovered map.
#[derive(Default)]
pub(super) struct Doubts {
    /// The ranges in which a salvage may have missed pairs, in key order.
    missing: Vec<KeyRange>,
    /// A table of the keys that a salvage has left in doubt, if there are any.
    salvaged: Option<Table>,
    /// The keys whose certainty a later write has changed, and whether each is certain now.
    written: BTreeMap<Bytes, bool>,
    /// The names of the queues whose jobs are in doubt.
    queues: BTreeSet<Bytes>,
    /// The lowest log index whose write may be behind the doubts above.
    first_lost: Option<Index>,
    /// Whether the replay has gone past lost entries, which may have written any key.
    has_gap: bool,
    /// The index up to which the effects on the sessions are not fully known.
    sessions_lost_through: Index,
}

/// The keys that one write depends on, and those that it may change.
#[derive(Default)]
struct Footprint<'a> {
    read: Vec<&'a Bytes>,
    counted: Vec<&'a Keys>,
    cleared: Vec<&'a Keys>,
    written: Vec<Bytes>,
    /// Whether the write depends on leases, locks or jobs.
    uses_leases: bool,
}

impl Doubts {
    /// Returns the doubts of a salvage. `doubtful` has a pair for each key whose state is not certain.
    pub(super) fn new(missing: Vec<KeyRange>, doubtful: Table, first_lost: Option<Index>) -> Self {
        let has_keys = doubtful.key_range(TablePart::Pairs).is_some();
        Self { missing, salvaged: has_keys.then_some(doubtful), first_lost, ..Self::default() }
    }

    /// Returns whether the map is exactly as it was.
    pub(super) fn is_empty(&self) -> bool {
        self.missing.is_empty()
            && self.salvaged.is_none()
            && self.written.is_empty()
            && self.sessions_lost_through == Index(0)
    }

    /// Returns the lowest log index whose write may be lost or wrong, if any key of the user is in doubt.
    pub(super) fn first_lost(&self) -> Option<Index> {
        self.first_lost.filter(|_| self.losses().next().is_some())
    }

    /// Notes that the sessions are unknown as of `index`.
    pub(super) fn lose_sessions_through(&mut self, index: Index) {
        self.sessions_lost_through = index;
    }

    /// Notes that the entries before `next` are lost, and that the replay goes on there.
    pub(super) fn lose_entries_before(&mut self, next: Index) {
        self.has_gap = true;
        self.written.clear();
        self.lose_sessions_through(next.prev());
    }

    /// Applies a proposal to `map`, and follows its effect on the doubts.
    pub(super) fn apply(
        &mut self,
        map: &mut StateMachine,
        position: Position,
        proposal: Proposal,
    ) -> ReadResult<()> {
        let follows_doubts = !self.is_empty() && proposal.request.is_client_write();
        let Some((owner, id)) = proposal.request.owner_and_request_id().filter(|_| follows_doubts) else {
            return map.apply(position, proposal).map(drop);
        };

        let may_be_retry = id.session.0 <= self.sessions_lost_through.0;
        if may_be_retry {
            map.reopen_session(id.session, owner, proposal.at);
        }

        let footprint = Footprint::of(&proposal.request, position.index);
        let is_doubtful = may_be_retry || self.is_any_read(map, &footprint, &proposal)?;
        let mut keys = footprint.written;
        if is_doubtful {
            self.first_lost.get_or_insert(position.index);
            for range in footprint.cleared {
                self.add_keys_to_clear(map, range, &mut keys)?;
            }
        }

        // A retry has the index of its first attempt, and changes nothing.
        let has_written = match map.apply(position, proposal)? {
            ApplyOutcome::Executed { at, .. }
            | ApplyOutcome::Transacted { at, result: Ok(Transacted::Done { .. }) } => at == position.index,
            _ => false,
        };
        if is_doubtful || has_written {
            self.written.extend(keys.into_iter().map(|key| (key, !is_doubtful)));
        }
        Ok(())
    }

    /// Returns whether the write of `proposal` reads a doubtful key.
    fn is_any_read(
        &self,
        map: &StateMachine,
        footprint: &Footprint<'_>,
        proposal: &Proposal,
    ) -> ReadResult<bool> {
        let time_passed = proposal.at.0.saturating_sub(map.log_time().0);
        for key in &footprint.read {
            // A leader lets no write see an expired key. If this one does, a doubtful key has taken that key's turn.
            let has_expired =
                map.remaining_ttl(key)?.is_some_and(|ttl| ttl.as_millis() <= time_passed.into());
            let is_seen_expired = has_expired && !map.keys_expired_by(proposal)?.contains(key);
            if is_seen_expired || self.is_doubtful(key, || Ok(map.get(key)?.is_some()))? {
                return Ok(true);
            }
        }

        if footprint.uses_leases && self.has_doubts_about_leases()? {
            return Ok(true);
        }
        for range in footprint.counted.iter().chain(&footprint.cleared) {
            if self.has_doubts_in(range)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether a lease, a lock or a job is in doubt. Any of them may decide what becomes of the others.
    fn has_doubts_about_leases(&self) -> ReadResult<bool> {
        let mut spaces = InternalSpace::OF_ACTIONS.iter();
        spaces.try_fold(false, |has, space| Ok(has || self.has_doubts_in(&Keys::Prefix(space.key(b"")))?))
    }

    /// Makes the leases and the queues of the replayed `map` whole again if they are in doubt, and notes the queues concerned.
    pub(super) fn mend_leases_and_queues(&mut self, map: &mut StateMachine) -> ReadResult<()> {
        if !self.has_doubts_about_leases()? {
            return Ok(());
        }

        // Visit the first key of each queue.
        let space = Keys::Prefix(InternalSpace::Jobs.key(b""));
        let mut rest = Some(Bytes::copy_from_slice(space.start_key()));
        while let Some(start) = rest.take() {
            let first = Scan { keys: Keys::Range { start, end: space.end_key() }, after: None, limit: 1 };
            let Some(Pair { key, .. }) = map.scan(&first)?.pairs.pop() else { break };
            rest = Some(next_possible_key(&key));
            if let Some((queue, _)) = QueueKeys::parse(&key) {
                let keys = Keys::Prefix(queue.head.clone());
                if self.has_doubts_in(&keys)? {
                    self.queues.insert(Bytes::copy_from_slice(queue.name()));
                }
                rest = keys.end_key();
            }
        }
        map.mend_leases_and_queues()
    }

    /// Adds the keys in `range` to `keys`. Stops at so many certain keys that no transaction can have cleared them.
    fn add_keys_to_clear(&self, map: &StateMachine, range: &Keys, keys: &mut Vec<Bytes>) -> ReadResult<()> {
        let mut certain = 0;
        let mut rest = Some(Scan { keys: range.clone(), ..Scan::prefix("") });
        while let Some(scan) = rest.filter(|_| certain <= PAIRS_COUNTED_OR_CLEARED_MAX) {
            let page = map.scan(&scan)?;
            for pair in &page.pairs {
                if self.is_certain(&pair.key)? {
                    certain += 1;
                    keys.push(pair.key.clone());
                }
            }
            rest = scan.next(&page);
        }
        Ok(())
    }

    /// Returns whether the map's pair of `key` is certain.
    pub(super) fn is_certain(&self, key: &[u8]) -> ReadResult<bool> {
        Ok(!self.is_doubtful(key, || Ok(true))?)
    }

    /// Returns whether the state of `key` is in doubt. `exists` tells whether the map has the key.
    fn is_doubtful(&self, key: &[u8], exists: impl FnOnce() -> ReadResult<bool>) -> ReadResult<bool> {
        if let Some(is_certain) = self.written.get(key) {
            return Ok(!is_certain);
        }

        let in_table =
            self.salvaged.as_ref().map(|table| table.get(TablePart::Pairs, key, DiskWaitPolicy::Blocking));
        Ok(self.has_gap
            || in_table.transpose()?.flatten().is_some()
            || (self.may_be_missing(key) && !exists()?))
    }

    /// Returns whether [`losses`](Self::losses) has a range with `key`. It reports a range of one key as that key.
    pub(super) fn is_in_reported_range(&self, key: &[u8]) -> bool {
        self.first_missing_from(key).is_some_and(|range| *range.from <= *key && !range.is_one_key())
    }

    /// Returns whether `key` lies in a range in which pairs may be missing.
    fn may_be_missing(&self, key: &[u8]) -> bool {
        self.has_gap || self.first_missing_from(key).is_some_and(|range| *range.from <= *key)
    }

    /// Returns the first range of missing pairs that ends after `key`.
    fn first_missing_from(&self, key: &[u8]) -> Option<&KeyRange> {
        let ends_by_key = |range: &KeyRange| range.below.as_ref().is_some_and(|below| **below <= *key);
        self.missing.get(self.missing.partition_point(ends_by_key))
    }

    /// Returns whether the state of any key in `range` may be in doubt.
    fn has_doubts_in(&self, range: &Keys) -> ReadResult<bool> {
        let start = range.start_key();
        if !range.contains(start) {
            return Ok(false);
        }

        let mut in_table = self.salvaged_keys();
        in_table.as_mut().map(|cursor| cursor.seek(start)).transpose()?;
        let mut written =
            self.written.range(Bytes::copy_from_slice(start)..).take_while(|(key, _)| range.contains(key));
        Ok(self.may_be_missing(start)
            || self.first_missing_from(start).is_some_and(|missing| range.contains(&missing.from))
            || in_table.as_ref().and_then(TableCursor::key).is_some_and(|key| range.contains(key))
            || written.any(|(_, is_certain)| !is_certain))
    }

    fn salvaged_keys(&self) -> Option<TableCursor> {
        let table = self.salvaged.clone()?;
        Some(TableCursor::new(table, TablePart::Pairs, Direction::Ascending, DiskWaitPolicy::Blocking))
    }

    /// Returns the ranges in which pairs may be missing, and then the doubtful keys of the user. Returns none after a
    /// gap in the log, which puts every key in doubt.
    pub(super) fn losses(&self) -> Box<dyn Iterator<Item = ReadResult<Loss>> + '_> {
        if self.has_gap {
            return Box::new(std::iter::empty());
        }

        let ranges = self.missing.iter().cloned().filter_map(|range| {
            if !range.is_one_key() {
                return Some(Loss::Keys { from: range.from, below: range.below });
            }
            (!self.written.contains_key(&range.from)).then_some(Loss::Key(range.from))
        });

        let mut cursor = self.salvaged_keys();
        let salvaged = std::iter::from_fn(move || {
            let key = Bytes::copy_from_slice(cursor.as_ref()?.key()?);
            Some(cursor.as_mut()?.step().inspect_err(|_| cursor = None).map(|()| key))
        });
        let salvaged = salvaged.filter(|key| !key.as_ref().is_ok_and(|key| self.written.contains_key(key)));
        let written =
            self.written.iter().filter(|(_, is_certain)| !**is_certain).map(|(key, _)| Ok(key.clone()));

        let all = ranges.map(Ok).chain(salvaged.chain(written).map(|key| key.map(Loss::Key)));
        // Of the library's own keys, only the exported ones concern the user. Each queue is named once.
        let mut named = BTreeSet::new();
        let queues = self.queues.iter().cloned().map(|name| Ok(Loss::Queue(name)));
        Box::new(all.chain(queues).filter_map(move |loss| {
            let name = match loss {
                Ok(Loss::Queue(name)) => name,
                Ok(Loss::Key(key)) if is_internal(&key) => match QueueKeys::parse(&key) {
                    Some((queue, _)) => Bytes::copy_from_slice(queue.name()),
                    None if let Some((name, _)) = OldQueuePart::parse(&key) => key.slice_ref(name),
                    None => {
                        return InternalSpace::exported_name_in(&key).is_some().then_some(Ok(Loss::Key(key)));
                    }
                },
                other => return Some(other),
            };
            named.insert(name.clone()).then_some(Ok(Loss::Queue(name)))
        }))
    }
}

impl<'a> Footprint<'a> {
    /// Returns the footprint of a `request` at the log index `index`.
    fn of(request: &'a Request, index: Index) -> Self {
        let mut footprint = Self::default();
        match request {
            Request::Open { .. }
            | Request::Close { .. }
            | Request::Tick
            | Request::ShortTick { .. }
            | Request::Cancel { .. }
            | Request::Resume { .. }
            | Request::EndPrivateLeases { .. }
            | Request::Evict { .. }
            | Request::Anchor { .. }
            | Request::ConvertJobs => {}
            Request::Write { write, .. } => match &write.command {
                Command::Put { key, .. } | Command::Delete { key } => footprint.written.push(key.clone()),
                Command::Append { key, .. } | Command::CompareAndPut { key, .. } => footprint.update(key),
            },
            Request::Transact { transact, .. } => {
                let (conditions, steps) = transact.transaction.parts();
                footprint.written = transact.transaction.inserted_keys(index.0);
                conditions.iter().for_each(|condition| footprint.add_condition(condition));
                steps.iter().for_each(|step| footprint.add_step(step));
            }
        }
        footprint
    }

    fn add_condition(&mut self, condition: &'a Condition) {
        match condition {
            Condition::At { key, .. } | Condition::Present { key } | Condition::Holds { key, .. } => {
                self.uses_leases |= is_of_lease_lock_or_job(key);
                self.read.push(key)
            }
            Condition::Count { keys, .. } => self.counted.push(keys),
        }
    }

    fn add_step(&mut self, step: &'a TransactionWriteStep) {
        match step {
            TransactionWriteStep::Put { key, .. } | TransactionWriteStep::Delete { key } => {
                self.written.push(key.clone())
            }
            // `pushed_keys` has listed the keys that these steps generate.
            TransactionWriteStep::Insert { .. } => {}
            TransactionWriteStep::Append { key, .. }
            | TransactionWriteStep::Add { key, .. }
            | TransactionWriteStep::Replace { key, .. }
            | TransactionWriteStep::Touch { key, .. } => self.update(key),
            // A range with too many pairs aborts the whole transaction, so the step also reads it.
            TransactionWriteStep::Clear { keys } => self.cleared.push(keys),
            // The key stands for all that the action changes.
            TransactionWriteStep::Perform { key, .. } => {
                self.uses_leases = true;
                self.written.push(key.clone());
            }
        }
    }

    /// Adds a key whose new state depends on its old one.
    fn update(&mut self, key: &'a Bytes) {
        self.read.push(key);
        self.written.push(key.clone());
    }
}
