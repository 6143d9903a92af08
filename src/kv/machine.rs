//! The state machine: applies committed log entries to the map, one at a time, and returns the outcome of each.
//!
//! The state consists of the key-value pairs and the client [sessions](crate::kv::SessionId). Applying an entry takes
//! these steps:
//!
//! 1. The map advances to the entry's position and to its [`LogTime`], the leader's clock as carried by the log.
//! 2. A bounded number of the sessions and keys that have expired by that time are removed.
//! 3. The request runs. A write first consults its session, and returns the cached reply if it is a retry.
//! 4. A write that is executed reports each changed key to the caller's *observer*, a callback that feeds watches, and
//!    leaves its reply in the session.
//!
//! There are three entry points with the same effect. [`StateMachine::apply`] takes a decoded proposal.
//! [`StateMachine::apply_bytes`] takes an encoded proposal, and avoids copying it. [`StateMachine::apply_from_span`]
//! takes one write of a [span](crate::kv::span).
//!
//! For example, entry 7 holds a put with the session's sequence number 1. The key gets the entry's index, 7, as its
//! *version*, and the session caches the reply. If the client retries and entry 9 holds the same put, the key stays at
//! version 7, and the outcome is a duplicate with the cached reply.
//!
//! A map may keep its older pairs in [tables](crate::kv::layers). Any method that returns a [`ReadResult`] may have to
//! read them.

use std::fmt;

use bytes::Bytes;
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
    /// The replicated limits on keys, values and sessions.
    pub(super) limits: Limits,
    /// The format version of this map's snapshots, which is unrelated to the versions of keys. It rises at the first
    /// transaction, whose effects the first format cannot hold.
    pub(super) version: u8,
    /// The highest log time of any applied entry.
    pub(super) log_time: LogTime,
    /// The position of the last applied entry.
    pub(super) applied: Position,
    /// The content of the latest [`Request::Anchor`], if any.
    pub(super) anchors: Bytes,
    /// Whether an entry has found no old jobs to convert, after which none can appear. This is not replicated state.
    pub(super) has_converted_jobs: bool,
    /// The key-value pairs and their TTLs.
    pub(super) pairs: PairStore,
    /// The client sessions and their cached replies.
    pub(super) sessions: Sessions,
}

/// Why an encoded proposal was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The bytes are not a valid proposal: see [`Proposal::decode`]. The map is unchanged.
    #[error(transparent)]
    Malformed(#[from] CodecError),
    /// A table could not be read, which leaves the map in an undefined state: see [`StateMachine::apply`].
    #[error(transparent)]
    Table(#[from] TableError),
}

impl StateMachine {
    /// Creates an empty map, positioned before the first entry of the log. `limits` should be
    /// [valid](Limits::validate).
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            version: FIRST_SNAPSHOT_FORMAT_VERSION,
            log_time: LogTime::default(),
            applied: Position::ZERO,
            anchors: Bytes::new(),
            has_converted_jobs: false,
            pairs: PairStore::default(),
            sessions: Sessions::default(),
        }
    }

    /// Applies the committed entry at `position`, and returns its outcome. No proposal, however invalid, causes a
    /// panic.
    ///
    /// # Errors
    /// Fails if a table cannot be read, which leaves the map in an undefined state. A caller must therefore apply
    /// entries to a clone of a map that has tables, and keep the clone only on success.
    ///
    /// # Panics
    /// If `position` does not directly follow [`StateMachine::applied`]: skipping or repeating an entry would make this replica
    /// diverge.
    pub fn apply(&mut self, position: Position, proposal: Proposal) -> ReadResult<ApplyOutcome> {
        self.apply_decoded(position, proposal, &mut |_: &[u8], _: KeyEffect<'_>| {})
    }

    /// Applies a decoded proposal, and calls `observer` for each key that changes.
    pub(super) fn apply_decoded(
        &mut self,
        position: Position,
        proposal: Proposal,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        match &proposal.request {
            Request::Resume { leased } => self.resume(position, proposal.at, leased, observer)?,
            request => self.advance_time(position, proposal.at, max_keys_expired_by(request), observer)?,
        }

        match proposal.request {
            Request::Open { owner } => Ok(self.open_session(owner)),
            Request::Close { owner, session } => Ok(self.close_session(owner, session)),
            Request::Write { owner, write } => {
                self.execute_command(owner, write.id, (&write.command).into(), observer)
            }
            Request::Tick | Request::ShortTick { .. } | Request::Resume { .. } => Ok(ApplyOutcome::Ticked),
            Request::EndPrivateLeases { spares } => self
                .change(observer, |overlay| overlay.end_private_leases(spares))
                .map(|_| ApplyOutcome::Ticked),
            Request::ConvertJobs => {
                self.has_converted_jobs =
                    self.change(observer, |overlay| overlay.convert_old_jobs())? != Some(true);
                Ok(ApplyOutcome::Ticked)
            }
            Request::Evict { victims } => self.evict(&victims, observer).map(|()| ApplyOutcome::Ticked),
            Request::Anchor { anchors } => {
                self.set_anchors(anchors);
                Ok(ApplyOutcome::Ticked)
            }
            Request::Cancel { owner, id } => Ok(self.cancel(owner, id)),
            Request::Transact { owner, transact: Transact { id, transaction } } => self.execute_transaction(
                owner,
                id,
                transaction.fingerprint(),
                |pairs, version, now, limits| {
                    pairs.transact_on_overlay(&transaction, owner, version, now, limits, observer)
                },
            ),
        }
    }

    /// Applies an encoded proposal, like [`StateMachine::apply`], and calls `observer` for each key that changes. A
    /// write is read in place, so only the bytes that the map stores are copied.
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
        // Writes have a zero-copy decoder. Other requests are rare, and go through serde.
        if let Some((at, write)) = WriteRef::read_proposal(bytes, &self.limits) {
            return Ok(self.apply_write(position, at, write, &mut observer)?);
        }

        let proposal = Proposal::decode(bytes, &self.limits)?;
        Ok(self.apply_decoded(position, proposal, &mut observer)?)
    }

    /// Applies the write at `offset` of `span`, counted from 0, and calls `observer` for each key that changes.
    /// `position` is the log position of that write.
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
        // Prefetch for a group of writes at a time, so that their cache misses overlap.
        if offset.is_multiple_of(KEYS_PER_PREFETCH_MAX) {
            let keys = || span.writes[offset..].iter().flat_map(|write| write.operation.keys());
            self.prefetch_keys(keys());
            if self.has_resident_copy() {
                self.pairs.tree.prefetch(keys());
            }
        }

        self.apply_write(position, span.at, span.writes[offset], &mut observer)
    }

    /// Applies a write that is borrowed from its log entry, whose log time is `at`.
    fn apply_write(
        &mut self,
        position: Position,
        at: LogTime,
        WriteRef { owner, id, operation }: WriteRef<'_>,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        self.advance_time(position, at, operation.keys_expired_max(), observer)?;

        match operation {
            WriteOperation::Command(command) => self.execute_command(owner, id, command, observer),
            WriteOperation::Transaction(transaction) => self.execute_transaction(
                owner,
                id,
                transaction.fingerprint(),
                |pairs, version, now, limits| {
                    // Simple transactions run straight from their bytes. Others are decoded, and run on an *overlay*,
                    // which holds their changes back until every step has succeeded.
                    let in_place = pairs.transact_in_place(transaction, version, now, limits, observer)?;
                    match in_place {
                        Some(transacted) => Ok(Ok(transacted)),
                        None => pairs.transact_on_overlay(
                            &transaction.into(),
                            owner,
                            version,
                            now,
                            limits,
                            observer,
                        ),
                    }
                },
            ),
        }
    }

    /// Loads the parts of the map that hold the first [`KEYS_PER_PREFETCH_MAX`] of `keys` into the processor's cache.
    /// The cache misses then overlap, instead of delaying each later read or write in turn. The map is unchanged.
    pub fn prefetch_keys<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.pairs.first_tree().prefetch(keys);
    }

    /// Advances the map to an entry's position and log time, and removes a bounded number of expired sessions and keys.
    fn advance_time(
        &mut self,
        position: Position,
        at: LogTime,
        expired_keys_max: usize,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<()> {
        debug_assert!(self.pairs.hidden.is_none(), "an entry must see every key");
        self.advance_to_next_entry(position);
        self.log_time = self.log_time.max(at);

        self.sessions.expire_idle(self.log_time, &self.limits);
        self.remove_expired(expired_keys_max, observer)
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

    /// Records `position` as applied. Panics unless it directly follows the last applied entry.
    pub(super) fn advance_to_next_entry(&mut self, position: Position) {
        let applied = self.applied;
        assert!(position.index == applied.index.next(), "entry {position} does not follow {applied}");
        assert!(position.term >= applied.term, "entry {position} is older than {applied}");
        self.set_applied(position);
    }

    /// Records `position` as applied. A map with tables also notes the index in its LSM layers, where it becomes the
    /// version of each removal.
    fn set_applied(&mut self, position: Position) {
        self.applied = position;
        if let Some(layers) = &mut self.pairs.layers {
            layers.index = position.index.0;
        }
    }

    /// Opens a session whose id is the index of the current entry.
    fn open_session(&mut self, owner: SessionOwner) -> ApplyOutcome {
        let session = SessionId(self.applied.index.0);
        let is_opened = self.sessions.open(session, owner, self.log_time, &self.limits);
        if is_opened { ApplyOutcome::Opened { session } } else { ApplyOutcome::TableFull }
    }

    fn close_session(&mut self, owner: SessionOwner, session: SessionId) -> ApplyOutcome {
        match self.sessions.close(session, owner, self.log_time, &self.limits) {
            Ok(()) => ApplyOutcome::Closed,
            Err(reason) => ApplyOutcome::Refused { reason },
        }
    }

    /// Executes a command for the current entry, unless it is a retry.
    fn execute_command(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        command: CommandRef<'_>,
        observer: &mut impl KeyChangeObserver,
    ) -> ReadResult<ApplyOutcome> {
        let key_version = self.applied.index.0;
        let run = |pairs: &mut PairStore, limits: &Limits| {
            pairs.execute_command(command, key_version, limits, observer)
        };

        let executed = self.execute_once(owner, id, command.fingerprint(), CachedReply::to_reply, run)?;
        Ok(match executed {
            // The command is a retry if an earlier entry executed it.
            Ok((at, reply)) if at == self.applied.index => ApplyOutcome::Executed { at, reply },
            Ok((at, reply)) => ApplyOutcome::Duplicate { at, reply },
            Err(not_executed) => not_executed,
        })
    }

    /// Executes a transaction for the current entry, unless it is a retry.
    ///
    /// `run` performs the transaction. It receives the pairs, the entry's index, the log time and the limits.
    fn execute_transaction(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        fingerprint: WriteFingerprint,
        run: impl FnOnce(&mut PairStore, u64, LogTime, &Limits) -> ReadResult<Result<Transacted, Aborted>>,
    ) -> ReadResult<ApplyOutcome> {
        // The first snapshot format can hold neither TTLs nor the cached result of a transaction.
        self.version = NEWEST_SNAPSHOT_FORMAT_VERSION;

        let key_version = self.applied.index.0;
        let now = self.log_time;
        let run = |pairs: &mut PairStore, limits: &Limits| run(pairs, key_version, now, limits);

        let executed = self.execute_once(owner, id, fingerprint, CachedReply::to_transaction_result, run)?;
        Ok(match executed {
            Ok((at, result)) => ApplyOutcome::Transacted { at, result },
            Err(not_executed) => not_executed,
        })
    }

    /// Calls `run` and caches its result in the session, unless the session has already executed the request.
    ///
    /// - `fingerprint` is the request's checksum, which tells a retry from another request with the same sequence
    ///   number.
    /// - `recall` converts a cached reply back into a result, or returns `None` if the reply belongs to another kind of
    ///   request.
    ///
    /// Returns the index of the entry that executed the request, and the result. The outer error is a failure to read a
    /// table, and the inner error is the outcome of a request that is refused or cancelled.
    fn execute_once<R: Copy + Into<CachedReply>>(
        &mut self,
        owner: SessionOwner,
        id: RequestId,
        fingerprint: WriteFingerprint,
        recall: impl FnOnce(CachedReply) -> Option<R>,
        run: impl FnOnce(&mut PairStore, &Limits) -> ReadResult<R>,
    ) -> ReadResult<Result<(Index, R), ApplyOutcome>> {
        const NUMBER_TAKEN: ApplyOutcome = ApplyOutcome::Refused { reason: SessionError::NumberTaken };

        let (executed, slot) = match self.sessions.begin_request(owner, id, self.log_time, &self.limits) {
            Ok(found) => found,
            Err(reason) => return Ok(Err(ApplyOutcome::Refused { reason })),
        };

        if let Some(executed) = executed {
            // If another request has used this sequence number, its reply must not go to this client.
            if executed.has_different_fingerprint(fingerprint) {
                return Ok(Err(NUMBER_TAKEN));
            }
            if executed.reply == CachedReply::CANCELLED {
                return Ok(Err(ApplyOutcome::Cancelled { at: executed.at }));
            }

            sometimes!("a duplicate write was answered from its session");
            return Ok(match recall(executed.reply) {
                Some(result) => Ok((executed.at, result)),
                None => Err(NUMBER_TAKEN),
            });
        }

        // The request is new. Execute it, and cache the result for any retry.
        let at = self.applied.index;
        let result = run(&mut self.pairs, &self.limits)?;
        let reply = result.into();
        let fingerprint = Some(fingerprint);
        slot.record(ExecutedRequest { sequence: id.sequence, at, reply, fingerprint });
        Ok(Ok((at, result)))
    }

    /// Returns the position of the last applied entry, or [`Position::ZERO`] before the first.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Returns the index of the last applied entry.
    pub fn applied_index(&self) -> Index {
        self.applied.index
    }

    /// Returns the highest log time of any applied entry. A new leader's clock continues from this time.
    pub fn log_time(&self) -> LogTime {
        self.log_time
    }

    /// Returns the limits that the map enforces.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the value and the version of `key`, or `None` if the key is absent. A long value is not copied, but
    /// shares its bytes with the map.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn get(&self, key: &[u8]) -> ReadResult<Option<Versioned>> {
        self.pairs.get(key)
    }

    /// Returns a clone without sessions and anchors, for readers. The two maps share their pairs, so a later write to either map
    /// copies the pages that it changes.
    #[must_use]
    pub fn without_sessions(&self) -> Self {
        Self { pairs: self.pairs.clone(), sessions: Sessions::default(), anchors: Bytes::new(), ..*self }
    }

    /// Returns the current pairs, for a scan that borrows each pair instead of copying it.
    pub(crate) fn state_to_visit(&self) -> VisitedState<'_> {
        VisitedState(&self.pairs)
    }

    /// Returns the next page of `scan`, which has internal keys only if its range begins among them.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn scan(&self, scan: &Scan) -> ReadResult<Page> {
        self.pairs.scan(scan)
    }

    /// Returns the next page of `scan`, with any internal keys that lie in its range.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn scan_with_internal(&self, scan: &Scan) -> ReadResult<Page> {
        self.pairs.scan_stored(scan)
    }

    /// Returns the earliest log time at which a [`Request::Tick`] may remove a key, or `None` if no key has a TTL. If
    /// the TTLs are in tables, the result is only a lower bound, which the next entry at or after that time raises.
    pub fn next_key_expiry(&self) -> Option<LogTime> {
        self.pairs.earliest_expiry()
    }

    /// Returns the content of the latest [`Request::Anchor`], which is empty before the first.
    pub fn anchors(&self) -> &Bytes {
        &self.anchors
    }

    /// Replaces the anchors, which the first snapshot format cannot hold.
    pub(crate) fn set_anchors(&mut self, anchors: Bytes) {
        self.version = NEWEST_SNAPSHOT_FORMAT_VERSION;
        self.anchors = anchors;
    }

    /// Returns whether expired keys are still waiting to be removed. Each entry removes only a bounded number.
    pub fn has_expired_keys(&self) -> bool {
        self.next_key_expiry().is_some_and(|expires_at| expires_at <= self.log_time)
    }

    /// Returns the TTL that `key` has left at the last entry's log time, or `None` if the key is absent or has no TTL.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn remaining_ttl(&self, key: &[u8]) -> ReadResult<Option<std::time::Duration>> {
        Ok(self.pairs.expiry(key)?.map(|expires_at| self.time_until(expires_at)))
    }

    /// Returns the time from the map's log time until `expires_at`, or zero if `expires_at` has passed.
    pub(super) fn time_until(&self, expires_at: LogTime) -> std::time::Duration {
        std::time::Duration::from_millis(expires_at.0.saturating_sub(self.log_time.0))
    }

    /// Returns the number of keys that have a TTL.
    pub fn keys_with_ttl_count(&self) -> usize {
        self.pairs.ttls.count
    }

    /// Returns the total length in bytes of the keys that have a TTL.
    pub fn keys_with_ttl_bytes(&self) -> u64 {
        self.pairs.ttls.key_bytes
    }

    /// Returns the number of keys, without the internal keys.
    pub fn len(&self) -> usize {
        self.pairs.length.saturating_sub(self.pairs.internal.all)
    }

    /// Returns the number of pairs that an export has, which is what backups and the status report.
    pub(crate) fn exported_len(&self) -> u64 {
        self.pairs.length.saturating_sub(self.pairs.internal.local) as u64
    }

    /// Returns the number of keys, with the internal keys.
    pub fn len_with_internal(&self) -> usize {
        self.pairs.length
    }

    /// Returns whether the map has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the total length in bytes of all keys and values.
    pub fn data_bytes(&self) -> u64 {
        self.pairs.bytes
    }

    /// Returns the number of sessions, including expired sessions that have not been removed yet.
    pub fn sessions_len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns the number of cached replies that clients have not acknowledged, over all sessions.
    pub fn cached_reply_count(&self) -> usize {
        self.sessions.cached_reply_count()
    }

    /// Returns the earliest log time at which a [`Request::Tick`] may remove a session, or `None` if there are no
    /// sessions.
    pub fn next_session_expiry(&self) -> Option<LogTime> {
        self.sessions.next_expiry(&self.limits)
    }

    /// Returns a point-in-time view of the state, which another thread can serialize or hash while the map keeps
    /// changing.
    pub fn snapshot_image(&self) -> SnapshotImage {
        SnapshotImage::new(self.clone().without_resident_copy())
    }

    /// Returns an image for a backup. It reads the resident copy if there is one, and so does not depend on the tables.
    pub(crate) fn backup_image(&self) -> SnapshotImage {
        SnapshotImage::new(if self.has_resident_copy() {
            self.clone()
        } else {
            self.clone().without_resident_copy()
        })
    }

    /// Returns the BLAKE3 hash of the whole state, which is equal on all members that have applied the same entries.
    /// This reads every pair, so a large map is better hashed through a [`SnapshotImage`] on another thread.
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
