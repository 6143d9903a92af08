//! The state machine: one entry in, one outcome out.

use std::fmt;

use raftmap_storage::table::TableError;
use raftmap_storage::types::{Index, Position};

use super::cached_reply::CachedReply;
use super::command::{
    ApplyOutcome, LogTime, Proposal, Request, RequestId, SessionError, SessionId, SessionOwner,
    WriteFingerprint,
};
use super::command_ref::CommandRef;
use super::layers::ReadResult;
use super::limits::Limits;
use super::operation::{WriteOperation, WriteRef};
use super::query::history::{KeyChangeObserver, KeyEffect};
use super::query::scan::{Page, Scan};
use super::query::visit::VisitedState;
use super::session::{ExecutedRequest, Sessions};
use super::snapshot::format::{FIRST_SNAPSHOT_FORMAT_VERSION, NEWEST_SNAPSHOT_FORMAT_VERSION};
use super::snapshot::write::SnapshotImage;
use super::span::MultiWriteSpan;
use super::store::pairs::{PairStore, Versioned};
use super::store::tree::KEYS_PER_PREFETCH_MAX;
use super::store::ttl::max_keys_expired_by;
use super::transaction::{Aborted, Transact, Transacted};
use crate::codec::CodecError;

/// The map and its sessions at one log position. Cloning copies one pointer per tree; the clones share data copy-on-write.
///
/// ```
/// use bytes::Bytes;
/// use raftmap::kv::{ApplyOutcome, Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine, Write};
/// use raftmap_storage::types::Position;
///
/// let mut map = StateMachine::new(Limits::default());
/// let owner = SessionOwner([7; 16]);
/// map.skip_entry(Position::new(1, 1)); // the bootstrap entry
/// map.apply(Position::new(2, 1), Proposal { at: LogTime(0), request: Request::Open { owner } })?;
/// let command = Command::Put { key: Bytes::from("colour"), value: Bytes::from("green") };
/// let write = Write { id: RequestId { session: SessionId(2), sequence: 1, acked_below: 1 }, command };
/// let put = Request::Write { owner, write };
/// map.apply(Position::new(3, 1), Proposal { at: LogTime(5), request: put.clone() })?;
/// let again = map.apply(Position::new(4, 1), Proposal { at: LogTime(9), request: put })?;
/// assert!(matches!(again, ApplyOutcome::Duplicate { .. }));
/// assert_eq!(map.get(b"colour")?.map(|found| found.version), Some(3));
/// # Ok::<(), raftmap_storage::table::TableError>(())
/// ```
#[derive(Clone)]
pub struct StateMachine {
    pub(super) limits: Limits,
    /// The snapshot format version. Raised by the first entry that members of older releases cannot apply.
    pub(super) version: u8,
    pub(super) log_time: LogTime,
    pub(super) applied: Position,
    /// No entry after this one has set a TTL. It is no replicated state: a snapshot counts as setting one.
    pub(super) last_ttl_write: Index,
    pub(super) pairs: PairStore,
    pub(super) sessions: Sessions,
}

/// Why an encoded proposal was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// As [`Proposal::decode`]. Nothing has changed.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// As [`StateMachine::apply`].
    #[error(transparent)]
    Table(#[from] TableError),
}

impl StateMachine {
    /// An empty map, before the first entry of the log. `limits` should be [valid](Limits::validate).
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            version: FIRST_SNAPSHOT_FORMAT_VERSION,
            log_time: LogTime::default(),
            applied: Position::ZERO,
            last_ttl_write: Index(0),
            pairs: PairStore::default(),
            sessions: Sessions::default(),
        }
    }

    /// Applies the committed entry at `position`. No proposal makes it panic.
    ///
    /// # Errors
    /// A table cannot be read. The map is then in no defined state, so one with tables is changed only as a clone.
    ///
    /// # Panics
    /// If `position` does not directly follow [`StateMachine::applied`]: skipping or repeating an entry would make this replica
    /// diverge.
    pub fn apply(&mut self, position: Position, proposal: Proposal) -> ReadResult<ApplyOutcome> {
        self.apply_decoded(position, proposal, &mut |_: &[u8], _: KeyEffect<'_>| {})
    }

    pub(super) fn apply_decoded(
        &mut self,
        position: Position,
        proposal: Proposal,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        self.advance_time(position, proposal.at, max_keys_expired_by(&proposal.request), observer)?;
        match proposal.request {
            Request::Open { owner } => Ok(self.open_session(owner)),
            Request::Close { owner, session } => Ok(self.close_session(owner, session)),
            Request::Write { owner, write } => {
                self.execute_command(owner, write.id, (&write.command).into(), observer)
            }
            Request::Tick => Ok(ApplyOutcome::Ticked),
            Request::Transact { owner, transact: Transact { id, transaction } } => self.execute_transaction(
                owner,
                id,
                transaction.fingerprint(),
                |pairs, version, now, limits| {
                    pairs.transact_on_overlay(&transaction, version, now, limits, observer)
                },
            ),
        }
    }

    /// As [`StateMachine::apply`], for an encoded proposal. A write is read in place, and only what the map stores is copied.
    /// `observer` is called for each key that changes.
    ///
    /// # Errors
    /// See [`ApplyError`].
    ///
    /// # Panics
    /// As [`StateMachine::apply`].
    pub fn apply_bytes(
        &mut self,
        position: Position,
        bytes: &[u8],
        mut observer: impl FnMut(&[u8], KeyEffect<'_>),
    ) -> Result<ApplyOutcome, ApplyError> {
        Ok(match WriteRef::read_proposal(bytes, &self.limits) {
            Some((at, write)) => self.apply_write(position, at, write, &mut observer)?,
            None => self.apply_decoded(position, Proposal::decode(bytes, &self.limits)?, &mut observer)?,
        })
    }

    /// As [`StateMachine::apply_bytes`], for the write at `offset` of a span, from 0.
    ///
    /// # Errors
    /// As [`StateMachine::apply`].
    ///
    /// # Panics
    /// As [`StateMachine::apply`], and if the span has no such write.
    pub fn apply_from_span(
        &mut self,
        position: Position,
        span: &MultiWriteSpan<'_>,
        offset: usize,
        mut observer: impl FnMut(&[u8], KeyEffect<'_>),
    ) -> ReadResult<ApplyOutcome> {
        if offset.is_multiple_of(KEYS_PER_PREFETCH_MAX) {
            self.prefetch_keys(span.writes[offset..].iter().flat_map(|write| write.operation.keys()));
        }
        self.apply_write(position, span.at, span.writes[offset], &mut observer)
    }

    fn apply_write(
        &mut self,
        position: Position,
        at: LogTime,
        WriteRef { owner, id, operation }: WriteRef<'_>,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        self.advance_time(position, at, operation.keys_expired_max(), observer)?;
        match operation {
            WriteOperation::Command(change) => self.execute_command(owner, id, change, observer),
            WriteOperation::Transaction(transaction) => self.execute_transaction(
                owner,
                id,
                transaction.fingerprint(),
                |pairs, version, now, limits| match pairs.transact_in_place(
                    transaction,
                    version,
                    now,
                    limits,
                    observer,
                )? {
                    Some(transacted) => Ok(Ok(transacted)),
                    None => pairs.transact_on_overlay(&transaction.into(), version, now, limits, observer),
                },
            ),
        }
    }

    /// Brings into the processor's cache what reads or writes of the first [`KEYS_PER_PREFETCH_MAX`] of these keys will need, so that
    /// their cache misses overlap. Changes nothing.
    pub fn prefetch_keys<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.pairs.tree.prefetch(keys);
    }

    fn advance_time(
        &mut self,
        position: Position,
        at: LogTime,
        ended_most: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        self.advance_to_next_entry(position);
        self.log_time = self.log_time.max(at);
        self.sessions.expire_idle(self.log_time, &self.limits);
        self.pairs.remove_expired(self.log_time, ended_most, observer)
    }

    /// Skips a committed entry that carries no proposal, such as a leader's no-op or the bootstrap entry.
    ///
    /// # Panics
    /// As [`StateMachine::apply`].
    pub fn skip_entry(&mut self, position: Position) {
        self.advance_to_next_entry(position);
    }

    /// Jumps ahead to `position`, where the log of a restored cluster starts.
    ///
    /// # Panics
    /// If `position` is not after [`StateMachine::applied`].
    pub fn jump_to_position(&mut self, position: Position) {
        assert!(position.index > self.applied.index, "back from {} to {position}", self.applied);
        self.set_applied(position);
    }

    fn advance_to_next_entry(&mut self, position: Position) {
        let applied = self.applied;
        assert!(position.index == applied.index.next(), "entry {position} does not follow {applied}");
        assert!(position.term >= applied.term, "entry {position} is older than {applied}");
        self.set_applied(position);
    }

    fn set_applied(&mut self, position: Position) {
        self.applied = position;
        if let Some(layers) = &mut self.pairs.layers {
            layers.index = position.index.0;
        }
    }

    fn open_session(&mut self, owner: SessionOwner) -> ApplyOutcome {
        let session = SessionId(self.applied.index.0);
        match self.sessions.open(session, owner, self.log_time, &self.limits) {
            true => ApplyOutcome::Opened { session },
            false => ApplyOutcome::TableFull,
        }
    }

    fn close_session(&mut self, owner: SessionOwner, session: SessionId) -> ApplyOutcome {
        match self.sessions.close(session, owner, self.log_time, &self.limits) {
            Ok(()) => ApplyOutcome::Closed,
            Err(reason) => ApplyOutcome::Refused { reason },
        }
    }

    fn execute_command(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        change: CommandRef<'_>,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        let version = self.applied.index.0;
        let run =
            |pairs: &mut PairStore, limits: &Limits| pairs.execute_command(change, version, limits, observer);
        Ok(match self.execute_once(owner, id, change.fingerprint(), |kept| kept.to_reply(), run)? {
            Ok((at, reply)) if at == self.applied.index => ApplyOutcome::Executed { at, reply },
            Ok((at, reply)) => ApplyOutcome::Duplicate { at, reply },
            Err(reason) => ApplyOutcome::Refused { reason },
        })
    }

    /// `run` gets the pairs, the entry's index, log time and the limits.
    fn execute_transaction(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        fingerprint: WriteFingerprint,
        run: impl FnOnce(&mut PairStore, u64, LogTime, &Limits) -> ReadResult<Result<Transacted, Aborted>>,
    ) -> ReadResult<ApplyOutcome> {
        self.version = NEWEST_SNAPSHOT_FORMAT_VERSION;
        let version = self.applied.index.0;
        let now = self.log_time;
        let run = |pairs: &mut PairStore, limits: &Limits| run(pairs, version, now, limits);

        let ttls_set = self.pairs.ttls.set_count;
        let executed = self.execute_once(owner, id, fingerprint, |kept| kept.to_transaction_result(), run)?;
        if self.pairs.ttls.set_count != ttls_set {
            self.last_ttl_write = self.applied.index;
        }

        Ok(match executed {
            Ok((at, result)) => ApplyOutcome::Transacted { at, result },
            Err(reason) => ApplyOutcome::Refused { reason },
        })
    }

    /// Runs a request unless its session has its result already. Returns the index of the entry that executed it, and the result.
    fn execute_once<R: Copy + Into<CachedReply>>(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        fingerprint: WriteFingerprint,
        recall: impl FnOnce(CachedReply) -> Option<R>,
        run: impl FnOnce(&mut PairStore, &Limits) -> ReadResult<R>,
    ) -> ReadResult<Result<(Index, R), SessionError>> {
        Ok(match self.sessions.begin_request(owner, id, self.log_time, &self.limits) {
            Err(reason) => Err(reason),
            Ok((Some(executed), _)) if executed.has_different_fingerprint(fingerprint) => {
                Err(SessionError::NumberTaken)
            }
            Ok((Some(ExecutedRequest { at, reply, .. }), _)) => {
                sometimes!("a duplicate write was answered from its session");
                recall(reply).map(|result| (at, result)).ok_or(SessionError::NumberTaken)
            }
            Ok((None, vacancy)) => {
                let at = self.applied.index;
                let result = run(&mut self.pairs, &self.limits)?;
                let reply = result.into();
                let fingerprint = Some(fingerprint);
                vacancy.record(ExecutedRequest { sequence: id.sequence, at, reply, fingerprint });
                Ok((at, result))
            }
        })
    }

    /// The last entry applied; [`Position::ZERO`] before the first.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// The index of the last applied entry, which reads wait for.
    pub fn applied_index(&self) -> Index {
        self.applied.index
    }

    /// The highest log time of any applied entry. A new leader continues from it.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// The limits that the map enforces.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The value under `key` and its version. A long value shares its bytes with the map.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn get(&self, key: &[u8]) -> ReadResult<Option<Versioned>> {
        self.pairs.get(key)
    }

    /// This map without its sessions, for readers. It shares the pairs, so a write to either map then copies what it changes.
    #[must_use]
    pub fn without_sessions(&self) -> Self {
        Self { pairs: self.pairs.clone(), sessions: Sessions::default(), ..*self }
    }

    pub(crate) fn state_to_visit(&self) -> VisitedState<'_> {
        VisitedState(&self.pairs)
    }

    /// The next page of `scan`.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn scan(&self, scan: &Scan) -> ReadResult<Page> {
        self.pairs.scan(scan)
    }

    /// The earliest log time at which a [`Request::Tick`] may remove a key; `None` if no key has a TTL. With TTLs in
    /// tables it may be too early, until such an entry.
    pub fn next_key_expiry(&self) -> Option<LogTime> {
        self.pairs.earliest_expiry()
    }

    /// An index after which no applied entry has set a TTL.
    pub(crate) fn last_ttl_write(&self) -> Index {
        self.last_ttl_write
    }

    /// Whether more keys have expired than the entries so far could remove.
    pub fn has_expired_keys(&self) -> bool {
        self.next_key_expiry().is_some_and(|end| end <= self.log_time)
    }

    /// What is left of this key's TTL at the last entry's log time.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn remaining_ttl(&self, key: &[u8]) -> ReadResult<Option<std::time::Duration>> {
        Ok(self.pairs.expiry(key)?.map(|end| self.time_until(end)))
    }

    pub(super) fn time_until(&self, end: LogTime) -> std::time::Duration {
        std::time::Duration::from_millis(end.0.saturating_sub(self.log_time.0))
    }

    /// Number of keys with a TTL.
    pub fn keys_with_ttl_count(&self) -> usize {
        self.pairs.ttls.count
    }

    /// Bytes of those keys.
    pub fn keys_with_ttl_bytes(&self) -> u64 {
        self.pairs.ttls.key_bytes
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.pairs.length
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of all keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.pairs.bytes
    }

    /// Number of sessions, including expired ones that have not been removed yet.
    pub fn sessions_len(&self) -> usize {
        self.sessions.len()
    }

    /// Number of cached replies that clients have not acknowledged, in all sessions.
    pub fn cached_reply_count(&self) -> usize {
        self.sessions.cached_reply_count()
    }

    /// The earliest log time at which a [`Request::Tick`] may remove a session; `None` if there are no sessions.
    pub fn next_session_expiry(&self) -> Option<LogTime> {
        self.sessions.next_expiry(&self.limits)
    }

    /// This state, held still while the map goes on: for a snapshot, or for a digest taken elsewhere.
    pub fn snapshot_image(&self) -> SnapshotImage {
        SnapshotImage::new(self.clone())
    }

    /// BLAKE3 of the whole state: equal on all replicas that have applied the same entries. Reads everything; a large
    /// map is better digested from an [`SnapshotImage`] in another thread.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn digest(&self) -> ReadResult<[u8; 32]> {
        self.snapshot_image().digest()
    }
}

/// Prints counts only: the content may be a gibibyte.
impl fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateMachine")
            .field("applied", &self.applied)
            .field("log_time", &self.log_time)
            .field("keys", &self.len())
            .field("sessions", &self.sessions_len())
            .finish_non_exhaustive()
    }
}
