//! Optimistic transactions: [`Clerk::transact`] runs the caller's closure, and commits its writes if its reads are
//! still current.
//!
//! - An *attempt* is one run of the closure, the *body*.
//! - The *read set* is what an attempt has read. Each key or range in it becomes a condition of the commit.
//! - The *write set* is the attempt's writes, which stay in the client until the commit.
//! - A *conflict* is a change to the read set by another writer.
//! - An attempt may run in a [turn](crate::replica::machine::turns).
//!
//! For example, a body increments the key `n`:
//!
//! 1. The body reads `n` at version 7, and puts the new value into the write set.
//! 2. The client commits the put on the condition that `n` is still at version 7. Another writer was faster, so the
//!    condition fails.
//! 3. The client waits for a turn on `n`. The leader grants the turn together with the current value of `n`.
//! 4. The body runs again, and reads that value without a request. Its commit succeeds, and ends the turn.
//!
//! # Consistent reads
//!
//! Each read also carries the conditions of all earlier reads, so a body never sees a mixture of two states. If a body
//! reads `a` and then `b`, and `a` has changed in between, the read of `b` fails with a conflict.
//!
//! That would make a long attempt cost the square of its reads. So once the read set is large, a read goes without the
//! conditions, and is accepted if it would have had the same result in the state in which they were last checked. That
//! is so if the map has not moved on, or if all keys are found with older versions. Otherwise the read is repeated.
//!
//! The leader answers these reads without asking a quorum whether it still leads, so they are *unconfirmed*: a leader
//! that has been replaced may return old values. That is safe because the commit checks the reads anyway. An attempt
//! that commits nothing has a quorum confirm its reads at its end.
//!
//! # How an attempt ends
//!
//! When the body returns, the first row that applies decides:
//!
//! | situation                                      | flag in the state    | next step                             |
//! |------------------------------------------------|----------------------|---------------------------------------|
//! | a read found an earlier read out of date       | `is_stale`           | wait for a turn, and run again        |
//! | the body succeeded, with writes or conditions  |                      | commit; after a conflict, as above    |
//! | the body failed after an unanswered read       | `is_unanswered`      | return the body's error               |
//! | no quorum has confirmed the reads              | `needs_confirmation` | confirm them, and return the result   |
//! | otherwise                                      |                      | return the body's result              |
//!
//! `select_if_reads_current` sets these flags at each read from a server. If the final confirmation fails, the body
//! runs again with `confirms_reads`, which makes every read ask a quorum.
//!
//! # Types
//!
//! | type                      | lives for   | holds                                                    |
//! |---------------------------|-------------|----------------------------------------------------------|
//! | `TransactionCall`         | the call    | the time budget, the turn, and the keys to request it on |
//! | `TransactionAttemptState` | one attempt | the read set and the write set                           |
//! | [`Attempt`]               | one attempt | the body's access to that state                          |

pub(in crate::clerk) mod body;
mod ranges;

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use self::body::Body;
use super::calls::LeaderRead;
use super::write_set::{PushedKey, WriteSet};
use crate::clerk::deadline::DeadlineCountdown;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, Reads, Turn, copy_to_bytes, random_u64, unexpected_response};
use crate::kv::{
    CONDITIONS_MAX, Condition, ConditionalSelect, InternalSpace, KEYS_PER_READ_MAX, Keys, PartsOwner,
    PrefixableKeys, SelectResult, SelectTarget, SelectedKey, Transacted, Transaction, TransactionWriteStep,
    Versioned,
};
use crate::wire::turn::{KEY_RANGES_PER_TURN_MAX, TURN_DURATION_MAX};

/// The first pause of the exponential backoff between attempts that get no turn.
const TRANSACTION_BACKOFF_MIN: Duration = Duration::from_millis(1);

/// The longest pause of the exponential backoff between attempts that get no turn.
const TRANSACTION_BACKOFF_MAX: Duration = Duration::from_millis(64);

/// One part in this many of the deadline is reserved for the commit.
const COMMIT_DEADLINE_MARGIN_DIVISOR: u32 = 5;

/// The upper limit of the time that is reserved for the commit.
const COMMIT_DEADLINE_MARGIN_MAX: Duration = Duration::from_secs(1);

/// The time that is reserved for a commit is also at least this multiple of the call's slowest commit so far.
const SLOWEST_COMMIT_FACTOR: u32 = 2;

/// The largest read set that every further read checks again.
const ALWAYS_CHECKED_READS_MAX: usize = 8;

/// One run of the closure given to [`Clerk::transact`]. It reads the map, and buffers writes until the commit.
///
/// All reads of an attempt see one state of the map, plus its own writes except pushes. Clones refer to the same
/// attempt.
///
/// Each read may be a round trip, so read many keys with one `get_many`. `add` and `append` read nothing,
/// and cause no conflict. `push` returns a handle that has the key after the commit.
///
/// A condition from `when` that is not met ends the call with `Error::Unmet`, without a retry. The commit has the
/// clears and pushes first, and then the other steps in key order. `Error::Undone` counts the steps in that order.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// The client that makes the reads. It has no key prefix, and its calls fail if the cluster is restored.
    /// The attempt's state holds full keys, so that `Attempt`s with different prefixes can share
    /// it.
    clerk: Clerk,
    /// The prefix of this handle's keys.
    prefix: Bytes,
    /// The time that is left for this attempt and later ones.
    budget: TransactionTimeBudget,
    /// Whether each read asks a quorum. This is set once the reads of an earlier attempt could not be confirmed at its
    /// end.
    confirms_reads: bool,
    /// The attempt's state, with the read set and the write set. All clones share it.
    state: Arc<Mutex<TransactionAttemptState>>,
    /// The lock that lets only one read run at a time, because each read carries the results of all earlier reads as
    /// conditions.
    reads: Arc<tokio::sync::Mutex<()>>,
}

/// The time that one call of [`Clerk::transact`] has for all its attempts.
#[derive(Clone, Copy, Debug)]
struct TransactionTimeBudget {
    /// The deadline of the whole call.
    deadline: DeadlineCountdown,
    /// The duration of this call's slowest commit.
    slowest: Duration,
    /// Whether an earlier attempt had a conflict. This decides which error reports that the time has run out.
    was_contended: bool,
}

impl TransactionTimeBudget {
    /// Returns the deadline for the next request, which is all the time that is left.
    ///
    /// Fails if too little time is left for a commit. A commit that runs into the deadline has an unknown outcome, so
    /// failing before it is better. With a deadline of 5 s, for example, no request starts in the last second.
    fn next_request_deadline(&self) -> Result<Duration> {
        let needed = self.commit_margin().max(SLOWEST_COMMIT_FACTOR * self.slowest);
        let left = self.deadline.remaining();
        if left >= needed {
            Ok(left)
        } else if self.was_contended {
            Err(Error::Contended)
        } else {
            Err(Error::DeadlineExceeded { deadline: self.deadline.total() })
        }
    }

    /// Returns the part of the deadline that is reserved for the commit.
    fn commit_margin(&self) -> Duration {
        (self.deadline.total() / COMMIT_DEADLINE_MARGIN_DIVISOR).min(COMMIT_DEADLINE_MARGIN_MAX)
    }
}

/// The read set and the write set of one attempt. All keys include their prefix.
#[derive(Debug, Default)]
struct TransactionAttemptState {
    /// The keys that were read singly, each with the value found, or `None` if the key was absent.
    read: BTreeMap<Bytes, Option<Versioned>>,
    /// One condition for each scanned range, which is met while the range is unchanged.
    range_conditions: Vec<Condition>,
    /// The log index of a state in which the whole read set is known to be current.
    checked_at: Option<u64>,
    /// Whether the latest read needed the conditions of the earlier ones. The next read then carries them at once.
    needed_check: bool,
    /// The caller's own conditions, from [`Attempt::when`].
    required: Vec<Condition>,
    /// The buffered writes.
    written: WriteSet,
    /// Whether a read has found that an earlier read is out of date. The attempt then cannot commit.
    is_stale: bool,
    /// The `(keys, ranges)` that reads asked for but did not get, because they failed with such a conflict. They are
    /// not in the read set, but the next attempt will probably read them, so its turn should cover them.
    missed: (Vec<Bytes>, Vec<Keys>),
    /// The values that the leader sent with this attempt's turn, and that the body has not read yet. They are dropped
    /// at the first read from a server, which may see a later state.
    granted: BTreeMap<Bytes, Option<Versioned>>,
    /// Whether the read set still needs a quorum's confirmation.
    needs_confirmation: bool,
    /// Whether the latest read failed without an answer from the servers.
    is_unanswered: bool,
    /// The other clients whose typed maps the body has used. Each must have the same map as the attempt's client.
    owners: Vec<PartsOwner>,
    /// The other clients that the body has used before their map, or the attempt's, was known.
    unidentified: Vec<Clerk>,
    /// Whether one read has waited for more than half of the call's deadline.
    has_met_outage: bool,
}

impl TransactionAttemptState {
    /// Returns the conditions that are met while the whole read set is unchanged: first the keys, then the ranges.
    fn read_conditions(&self) -> Vec<Condition> {
        // Version 0 stands for an absent key.
        let version = |found: &Option<Versioned>| found.as_ref().map_or(0, |found| found.version);
        let keys =
            self.read.iter().map(|(key, found)| Condition::At { key: key.clone(), version: version(found) });
        keys.chain(self.range_conditions.iter().cloned()).collect()
    }

    /// Returns whether the next read should first be tried without the conditions of the read set. A read set that is
    /// too large for a commit goes with the read, which then fails.
    fn may_skip_check(&self) -> bool {
        let reads = self.read.len() + self.range_conditions.len();
        !self.needed_check && !self.is_stale && reads > ALWAYS_CHECKED_READS_MAX && reads <= CONDITIONS_MAX
    }

    /// Returns whether `read` would have had the same result in the state in which the read set was last checked.
    fn agrees_with_checked_state(&self, read: &LeaderRead) -> bool {
        let Some(checked_at) = self.checked_at else { return false };

        // An absent key has no version, and may have been deleted since.
        let is_old =
            |found: &Option<Versioned>| found.as_ref().is_some_and(|found| found.version <= checked_at);
        let has_old_values =
            matches!(&read.selected, SelectResult::Values(values) if values.iter().all(is_old));
        read.index == checked_at || (read.index > checked_at && has_old_values)
    }

    /// Returns the transaction to commit, or `None` if a conflict is already known.
    ///
    /// The caller's conditions come last. They may depend on the reads, so they should fail the call only if the reads
    /// are current.
    fn to_transaction(&self) -> Option<Transaction> {
        if self.is_stale {
            return None;
        }

        let mut transaction = Transaction::new();
        for condition in self.read_conditions().into_iter().chain(self.required.iter().cloned()) {
            transaction = transaction.when(condition);
        }
        for step in self.written.steps() {
            transaction = if matches!(step, TransactionWriteStep::Perform { .. }) {
                transaction.with_whole_parts(Transaction::new().with_step(step))
            } else {
                transaction.with_step(step)
            };
        }
        Some(self.owners.iter().cloned().fold(transaction, Transaction::owned_by))
    }

    /// Adds the keys that this attempt has read or written to `keys`, the keys of the next turn. They go ahead of the
    /// keys of earlier attempts, because a turn covers only a limited number.
    fn extend_turn_keys(&self, keys: &mut Vec<Bytes>) {
        let (missed_keys, _) = &self.missed;
        let own = self.read.keys().chain(missed_keys).chain(self.written.keys()).cloned();
        let earlier = std::mem::take(keys);

        // Keep only the first occurrence of each key.
        let mut known = BTreeSet::new();
        *keys = own.chain(earlier).filter(|key| known.insert(key.clone())).take(KEYS_PER_READ_MAX).collect();
    }

    /// Adds the ranges that this attempt has scanned or changed to `ranges`, the ranges of the next turn. Like the
    /// keys, they go ahead of those of earlier attempts.
    fn extend_turn_ranges(&self, ranges: &mut Vec<Keys>) {
        let (_, missed_ranges) = &self.missed;
        let scanned = self.range_conditions.iter().filter_map(|condition| match condition {
            Condition::Count { keys, .. } => Some(keys.clone()),
            Condition::At { .. } | Condition::Present { .. } | Condition::Holds { .. } => None,
        });
        let own = scanned.chain(missed_ranges.clone()).chain(self.written.cleared_or_pushed_ranges());
        let earlier = std::mem::take(ranges);

        for range in own.chain(earlier) {
            if ranges.len() < KEY_RANGES_PER_TURN_MAX && !ranges.contains(&range) {
                ranges.push(range);
            }
        }
    }

    /// Adds the keys and the ranges that this attempt has touched to those of the next turn.
    fn extend_next_turn(&self, keys: &mut Vec<Bytes>, ranges: &mut Vec<Keys>) {
        self.extend_turn_keys(keys);
        self.extend_turn_ranges(ranges);
    }

    /// Moves the values of `keys` that came with the turn into the read set. Returns false, and moves nothing, unless
    /// all of them came with the turn.
    fn read_turn_values(&mut self, keys: &[Bytes]) -> bool {
        let has_all = keys.iter().all(|key| self.granted.contains_key(key));
        if has_all {
            self.read.extend(keys.iter().filter_map(|key| self.granted.remove_entry(key)));
            // No quorum has confirmed the values of a turn.
            self.needs_confirmation |= !keys.is_empty();
        }
        has_all
    }

    /// Returns the error for the unmet `condition` of the commit, or `None` if that condition belongs to a read.
    fn error_for_unmet(&self, condition: usize, current: u64) -> Option<Error> {
        let position = condition.checked_sub(self.read.len() + self.range_conditions.len())?;
        let is_of_job = |condition: &Condition| {
            condition.held_lock().is_some_and(|(_, key, _)| InternalSpace::Jobs.name_in(key).is_some())
        };
        if self.required.get(position).is_some_and(is_of_job) {
            return Some(Error::JobLost);
        }

        // The caller counts only its own conditions.
        let condition = self.required.iter().take(position).filter(|condition| !is_of_job(condition)).count();
        Some(Error::Unmet { condition, current })
    }

    /// Returns whether the value of `key` follows from this attempt's earlier reads and writes.
    fn knows_value_of(&self, key: &Bytes) -> bool {
        self.read.contains_key(key) || self.written.blindly_overwrites_key(key)
    }
}

impl Attempt {
    /// Returns the value of `key` and its version, or `None` if the key is absent. A value that this attempt has put
    /// has version 0.
    ///
    /// # Errors
    /// As [`Clerk::get`]. [`Error::Contended`]: an earlier read is out of date. Return that error, and the next attempt
    /// starts.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        Ok(self.read_keys(vec![self.prefixed_key(key)]).await?.pop().flatten())
    }

    /// As [`get`](Self::get) for several keys, in one round trip.
    ///
    /// # Errors
    /// As [`get`](Self::get) and [`Clerk::get_many`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Versioned>>> {
        self.read_keys(keys.into_iter().map(|key| self.prefixed_key(key)).collect()).await
    }

    /// Returns the values of `keys`, which include the prefix, as they are after this attempt's own writes.
    async fn read_keys(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Versioned>>> {
        let _one_read_at_a_time = self.reads.lock().await;

        // Add the unknown keys to the read set, from the turn's values or else from a server.
        let new: Vec<Bytes> =
            keys.iter().filter(|key| !self.lock_state().knows_value_of(key)).cloned().collect();
        let came_with_turn = self.lock_state().read_turn_values(&new);
        if !came_with_turn {
            let wanted = SelectTarget::Keys(new.iter().cloned().map(SelectedKey).collect());
            let (_index, selected) = self.select_if_reads_current(wanted).await?;
            match selected {
                SelectResult::Values(values) => self.lock_state().read.extend(new.into_iter().zip(values)),
                other => return Err(unexpected_response(&other)),
            }
        }

        // Apply the attempt's own writes to the values in the read set.
        let state = self.lock_state();
        keys.iter()
            .map(|key| state.written.value_after_writes(key, state.read.get(key).cloned().flatten()))
            .collect()
    }

    /// Commits the attempt only if `condition` is met, such as [`Lock::held`](crate::Lock::held). Otherwise the call
    /// ends with [`Error::Unmet`], and is not retried. The condition is tested before the attempt's own writes.
    pub fn when(&self, mut condition: Condition) {
        condition.prepend_prefix(&self.prefix);
        self.lock_state().required.push(condition);
    }

    /// Stores `value` under `key` if the attempt commits. This clears any TTL of the key.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.buffer_steps(Transaction::new().put(key, value));
    }

    /// As [`put`](Self::put), but the key expires after `ttl`.
    pub fn put_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) {
        self.buffer_steps(Transaction::new().put_for(key, value, ttl));
    }

    /// As [`put`](Self::put), but the key keeps its TTL.
    pub fn replace(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.buffer_steps(Transaction::new().replace(key, value));
    }

    /// As [`Transaction::append`]. The key is not read, so other writers of it cause no conflict.
    pub fn append(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.buffer_steps(Transaction::new().append(key, value));
    }

    /// As [`Transaction::add`]. The key is not read, so other writers of it cause no conflict.
    pub fn add(&self, key: impl AsRef<[u8]>, by: i64) {
        self.buffer_steps(Transaction::new().add(key, by));
    }

    /// As [`Transaction::add_for`].
    pub fn add_for(&self, key: impl AsRef<[u8]>, by: i64, ttl: Duration) {
        self.buffer_steps(Transaction::new().add_for(key, by, ttl));
    }

    /// As [`Transaction::touch`].
    pub fn touch(&self, key: impl AsRef<[u8]>, ttl: Duration) {
        self.buffer_steps(Transaction::new().touch(key, ttl));
    }

    /// As [`Transaction::keep`].
    pub fn keep(&self, key: impl AsRef<[u8]>) {
        self.buffer_steps(Transaction::new().keep(key));
    }

    /// Removes `key` if the attempt commits.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.buffer_steps(Transaction::new().delete(key));
    }

    /// As [`Transaction::clear`].
    pub fn clear(&self, keys: Keys) {
        self.buffer_steps(Transaction::new().clear(keys));
    }

    /// As [`Transaction::push`]. The new key is known once the attempt has committed: return the result from the
    /// closure.
    pub fn push(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PushedKey {
        self.buffer_push(copy_to_bytes(&prefix), Transaction::new().push(&prefix, value))
    }

    /// As [`push`](Self::push), but the new key expires after `ttl`.
    pub fn push_for(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>, ttl: Duration) -> PushedKey {
        self.buffer_push(copy_to_bytes(&prefix), Transaction::new().push_for(&prefix, value, ttl))
    }

    /// Adds the steps of a transaction to the write set, under this handle's prefix.
    fn buffer_steps(&self, mut steps: Transaction) {
        steps.prepend_prefix(&self.prefix);
        let (_conditions, steps) = steps.parts();
        for step in steps {
            self.lock_state().written.push(step.clone());
        }
    }

    /// As `buffer_steps`, for a single push under the caller's `prefix`. Returns the handle to the pushed key.
    fn buffer_push(&self, prefix: Bytes, mut push: Transaction) -> PushedKey {
        push.prepend_prefix(&self.prefix);
        let (_conditions, steps) = push.parts();

        let written = &mut self.lock_state().written;
        for step in steps {
            written.push(step.clone());
        }
        written.last_pushed_key(prefix)
    }

    /// Adds the conditions and steps of a queue, whose keys are whole. Returns what gets the version of the commit.
    pub(in crate::clerk) fn add_queue_parts(&self, mut parts: Transaction) -> Arc<OnceLock<u64>> {
        let mut state = self.lock_state();
        for owner in parts.take_owners() {
            if !state.owners.iter().any(|known| Arc::ptr_eq(&known.0, &owner.0)) {
                state.owners.push(owner);
            }
        }

        let (conditions, steps) = parts.parts();
        state.required.extend_from_slice(conditions);
        steps.iter().for_each(|step| state.written.push(step.clone()));
        state.written.commit_version()
    }

    /// Returns a handle to this attempt whose keys are under the prefix of `clerk`.
    #[cfg(feature = "json")]
    pub(crate) fn within_prefix_of(&self, clerk: &Clerk) -> Self {
        let owner = clerk.as_owner();
        if !self.clerk.is_owner(&owner) {
            let owners = &mut self.lock_state().owners;
            owners.retain(|known| !clerk.is_owner(known));
            owners.push(owner);
        }
        Self { prefix: clerk.prefix.clone(), ..self.clone() }
    }

    /// Makes the attempt's later reads and its commit fail if `check` does.
    #[cfg(feature = "json")]
    pub(crate) fn check_with(&self, check: impl crate::clerk::same_map::PartsCheck) {
        self.lock_state().owners.push(PartsOwner::checking(check));
    }

    fn prefixed_key(&self, key: impl AsRef<[u8]>) -> Bytes {
        [&self.prefix, key.as_ref()].concat().into()
    }

    /// Reads `wanted` on the condition that all earlier reads are still current. Returns the log index of the state
    /// that was read, and the result. Fails with [`Error::Contended`] if an earlier read is out of date.
    async fn select_if_reads_current(&self, wanted: SelectTarget) -> Result<(u64, SelectResult)> {
        let clerk = self.clerk.with_deadline(self.next_request_deadline()?);
        let owners = self.lock_state().owners.clone();
        clerk.check_owners(&owners).await?;

        let may_skip_check = self.lock_state().may_skip_check();
        if may_skip_check {
            let read = self.select(&clerk, Vec::new(), wanted.clone()).await?;
            if self.lock_state().agrees_with_checked_state(&read) {
                return Ok((read.index, read.selected));
            }
        }

        let conditions = self.lock_state().read_conditions();
        let read = self.select(&clerk, conditions, wanted.clone()).await?;
        let mut state = self.lock_state();
        state.needed_check = !state.agrees_with_checked_state(&read);
        let LeaderRead { index, selected, is_confirmed } = read;

        // This read has checked all earlier reads, so its confirmation covers them too.
        state.needs_confirmation = !is_confirmed;
        // The turn's remaining values may be older than the state that was just read.
        state.granted = BTreeMap::new();

        // An earlier read is out of date, so the server has not read `wanted`.
        if selected == SelectResult::Unmet {
            state.is_stale = true;
            let (missed_keys, missed_ranges) = &mut state.missed;
            missed_keys.extend(wanted.keys().iter().map(|key| key.0.clone()));
            missed_ranges.extend(wanted.scan().map(|scan| scan.keys.clone()));
            return Err(Error::Contended);
        }
        state.checked_at = Some(index);
        Ok((index, selected))
    }

    /// Sends one read, and records whether it was answered.
    async fn select(
        &self,
        clerk: &Clerk,
        conditions: Vec<Condition>,
        wanted: SelectTarget,
    ) -> Result<LeaderRead> {
        let select = ConditionalSelect { conditions, wanted };
        let read = if self.confirms_reads {
            let read = clerk.conditional_read(select).await;
            read.map(|(index, selected)| LeaderRead { index, selected, is_confirmed: true })
        } else {
            clerk.conditional_read_at_leader(select).await
        };

        // A read that is too large or not permitted was refused for its own sake, and does not indicate an outage.
        let is_answered = matches!(read, Ok(_) | Err(Error::TooLarge(_) | Error::PermissionDenied { .. }));
        let waited = clerk.deadline.saturating_sub(self.budget.deadline.remaining());
        let mut state = self.lock_state();
        state.is_unanswered = !is_answered;
        state.has_met_outage |= waited > self.budget.deadline.total() / 2;
        read
    }

    /// As [`TransactionTimeBudget::next_request_deadline`], but does not blame the body for the time of an outage.
    fn next_request_deadline(&self) -> Result<Duration> {
        match self.budget.next_request_deadline() {
            Err(_) if self.lock_state().has_met_outage => {
                Err(Error::NoAnswer { deadline: self.budget.deadline.total() })
            }
            deadline => deadline,
        }
    }

    /// Returns whether a quorum confirms that all reads are current. Also returns false if the reads are too many for
    /// one request.
    async fn confirm_reads(&self) -> Result<bool> {
        if !self.lock_state().needs_confirmation {
            return Ok(true);
        }

        // A linearizable read of no keys only checks its conditions.
        let select = ConditionalSelect {
            conditions: self.lock_state().read_conditions(),
            wanted: SelectTarget::Keys(Vec::new()),
        };

        // The body may have used up the deadline. Allow the confirmation at least the time that a commit would get.
        let deadline = self.budget.deadline.remaining().max(self.budget.commit_margin());
        let clerk = self.clerk.with_deadline(deadline);

        match clerk.conditional_read(select).await {
            Ok((_, selected)) => Ok(selected != SelectResult::Unmet),
            Err(Error::TooLarge(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns whether `transaction` must go to the cluster: it has writes, or conditions of the caller to test.
    fn needs_commit(&self, transaction: &Transaction) -> bool {
        !transaction.changes_nothing() || !self.lock_state().required.is_empty()
    }

    fn lock_state(&self) -> MutexGuard<'_, TransactionAttemptState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// # Interactive transactions
impl Clerk {
    /// Runs `body` as an optimistic transaction. Its writes are committed if nothing that it read has changed;
    /// otherwise `body` runs again. The transaction takes effect atomically and exactly once. Other side effects of
    /// `body` may repeat.
    ///
    /// `body` must use the map only through its [`Attempt`]. Its other reads and writes fail with
    /// [`Error::InsideTransaction`], through any handle of the same map. It may read a [`Snapshot`](crate::Snapshot) that was
    /// opened before, and give back a lock or a job. The calls of a thread or task that it starts are not checked.
    ///
    /// After a conflict, the call waits for a *turn* on its keys, during which the leader holds back other writes to
    /// them for up to a second. Turns are granted in order of arrival, so contention only makes the call slower. A call
    /// gets no turn if this client may not write a key that `body` reads.
    ///
    /// Reads ask no quorum, because the commit checks them. If `body` writes nothing or fails, a quorum confirms its
    /// reads at its end.
    ///
    /// If ten calls increment one key, the last one waits for nine round trips and then commits. Writes to other keys
    /// do not wait. The timing of turns is as follows:
    ///
    /// - A turn ends with its commit, or else when its time is up.
    /// - That time is twice the failed attempt's duration or twice the previous turn's length, whichever is longer. It
    ///   is at least 0.1 s and at most 1 s. A body that takes over a second can therefore keep conflicting.
    /// - If a client stalls or dies during its turn, the keys are held up until the turn's time is up. Other calls of
    ///   that client that wait for a turn can add 0.2 s.
    /// - A call that gets no turn retries after a random pause of up to 64 ms.
    ///
    /// Turns have these limits:
    ///
    /// | item | limit |
    /// |---|---|
    /// | keys of a turn | its first 1,024 keys and 16 ranges, within 256 KiB |
    /// | turns at a leader, waiting ones included | 1,024; further ones are retried until their deadline |
    /// | writes that turns hold back | 8,192, within 32 MiB; further ones are retried until their deadline |
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::{Attempt, Error};
    ///
    /// async fn balance(t: &Attempt, name: &str) -> Result<i64, Error> {
    ///     let found = t.get(name).await?;
    ///     Ok(found.and_then(|found| String::from_utf8_lossy(&found.value).parse().ok()).unwrap_or(0))
    /// }
    ///
    /// map.put("alice", "30").await?;
    /// let left = map.transact(async |t| {
    ///     let (alice, bob) = (balance(&t, "alice").await?, balance(&t, "bob").await?);
    ///     t.put("alice", (alice - 10).to_string());
    ///     t.put("bob", (bob + 10).to_string());
    ///     Ok::<_, Error>(alice - 10)
    /// });
    /// assert_eq!(left.await?, 20);
    /// # Ok(()) }
    /// ```
    ///
    /// A body that returns an error writes nothing, and is retried only if what it read is out of date.
    ///
    /// The end of the deadline is reserved for the commit, because a commit that times out has an unknown outcome.
    /// The reserve is a fifth of the deadline, up to one second. If twice the call's slowest commit is longer, that
    /// time is reserved instead.
    ///
    /// Each key or range that `body` reads counts towards the limit of 4,096 conditions in a transaction.
    ///
    /// # Errors
    /// The errors of `body` and of [`commit`](Self::commit). After [`Error::Unknown`] `body` is not retried, because
    /// its writes may have been applied: see [`resolving`](Self::resolving). [`Error::Unmet`]: see [`Attempt::when`].
    /// [`Error::Contended`]: the call's turn came too late for a commit, or `body` outlasts every turn.
    /// [`Error::DeadlineExceeded`]: the deadline, which covers the whole call including `body`, left no time for the
    /// commit. [`Error::NoAnswer`] instead, if a read has waited for most of that time.
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Attempt) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        self.check_outside_body()?;
        let mut call = TransactionCall::new(self);
        loop {
            let begun = Instant::now();
            let attempt = call.next_attempt(self.prefix.clone());
            let result = {
                let running = Body::of(&attempt);
                let mut future = pin!(running.run(|| body(attempt.clone())));
                poll_fn(|context| running.run(|| future.as_mut().poll(context))).await
            };
            attempt.check_unidentified_clients().await?;

            let transaction = attempt.lock_state().to_transaction();
            match (transaction, result) {
                // The body has succeeded, and has something to commit.
                (Some(transaction), Ok(value)) if attempt.needs_commit(&transaction) => {
                    let is_committed = call.commit(&attempt, transaction).await?;
                    if is_committed {
                        return Ok(value);
                    }
                }
                // There is nothing to commit, but the body's result rests on reads that must be confirmed.
                (Some(_), result) => {
                    // If the body failed because the servers do not answer, a confirmation would fail too, and hide the
                    // body's error.
                    let is_unanswered = result.is_err() && attempt.lock_state().is_unanswered;
                    if is_unanswered || attempt.confirm_reads().await? {
                        return result;
                    }

                    // Run the body again, with each read confirmed as it is made. Such reads need no turn.
                    call.confirms_reads = true;
                    call.turn = None;
                    continue;
                }
                // A read has already found a conflict, so the body's result does not count.
                (None, _) => {}
            }

            call.wait_after_conflict(&attempt, begun).await?;
        }
    }
}

/// The state that one call of [`Clerk::transact`] carries from one attempt to the next.
struct TransactionCall {
    /// The caller's handle, without its prefix and with linearizable reads. It sends no requests, and serves only to
    /// create `bound`.
    clerk: Clerk,
    /// The handle that sends the requests. Its calls fail if the cluster is restored, because the
    /// versions that an attempt has read would then mean nothing. It is created anew after each conflict.
    bound: Clerk,
    budget: TransactionTimeBudget,
    /// Whether each read asks a quorum.
    confirms_reads: bool,
    /// The turn in which the current attempt runs, if any.
    turn: Option<Turn>,
    /// The values that came with the turn, until the next attempt takes them.
    turn_values: BTreeMap<Bytes, Option<Versioned>>,
    /// The keys to request a turn on: those that the attempts so far have read or written.
    turn_keys: Vec<Bytes>,
    /// The ranges to request a turn on.
    turn_ranges: Vec<Keys>,
    /// The length of the latest turn that was requested, or zero before the first.
    turn_length: Duration,
    /// The upper limit of the next pause, if no turn is available.
    backoff: Duration,
}

impl TransactionCall {
    /// Starts the countdown of `caller`'s deadline.
    fn new(caller: &Clerk) -> Self {
        let budget = TransactionTimeBudget {
            deadline: DeadlineCountdown::start(caller.deadline),
            slowest: Duration::ZERO,
            was_contended: false,
        };
        let clerk = Clerk { prefix: Bytes::new(), ..caller.with_reads(Reads::Newest).allowed_in_bodies() };

        Self {
            bound: clerk.with_one_cluster(),
            clerk,
            budget,
            confirms_reads: false,
            turn: None,
            turn_values: BTreeMap::new(),
            turn_keys: Vec::new(),
            turn_ranges: Vec::new(),
            turn_length: Duration::ZERO,
            backoff: TRANSACTION_BACKOFF_MIN,
        }
    }

    /// Creates the next attempt, whose keys are under `prefix`.
    fn next_attempt(&mut self, prefix: Bytes) -> Attempt {
        let state = TransactionAttemptState {
            granted: std::mem::take(&mut self.turn_values),
            ..TransactionAttemptState::default()
        };

        Attempt {
            clerk: self.bound.clone(),
            prefix,
            budget: self.budget,
            confirms_reads: self.confirms_reads,
            state: Arc::new(Mutex::new(state)),
            reads: Arc::default(),
        }
    }

    /// Commits the `transaction` of `attempt`, which ends the turn. Returns true if it was applied, and false after a
    /// conflict. Fails with [`Error::Unmet`] if one of the caller's own conditions is not met.
    async fn commit(&mut self, attempt: &Attempt, transaction: Transaction) -> Result<bool> {
        let clerk = self.bound.with_deadline(attempt.next_request_deadline()?);
        let sent = Instant::now();
        let transacted = match self.turn.take() {
            Some(turn) => turn.commit(&clerk, transaction).await?,
            None => clerk.commit(transaction).await?,
        };

        match transacted {
            Transacted::Done { version, .. } => {
                attempt.lock_state().written.set_commit_version(version);
                Ok(true)
            }
            Transacted::Unmet { condition, current } => {
                // An unmet condition of the caller ends the call. Any other condition belongs to a read, and means a
                // conflict.
                if let Some(error) = attempt.lock_state().error_for_unmet(condition, current) {
                    return Err(error);
                }
                self.budget.slowest = self.budget.slowest.max(sent.elapsed());
                Ok(false)
            }
        }
    }

    /// Waits until the next attempt may run, after a conflict of `attempt`, which began at `begun`. Fails if too little
    /// time is left for another attempt.
    async fn wait_after_conflict(&mut self, attempt: &Attempt, begun: Instant) -> Result<()> {
        // End the attempt's own turn, if it still has one.
        self.turn = None;
        self.budget.was_contended = true;

        // Ask for a turn on everything that the attempts have touched.
        self.turn_length = Turn::length_after_conflict(self.turn_length, begun.elapsed());
        attempt.lock_state().extend_next_turn(&mut self.turn_keys, &mut self.turn_ranges);
        self.bound = self.clerk.with_one_cluster();
        let clerk = self.bound.with_deadline(attempt.next_request_deadline()?);
        self.turn = match clerk.wait_for_turn(&self.turn_keys, &self.turn_ranges, self.turn_length).await {
            // A leader answers each poll soon, so only a short last poll goes unanswered without an outage.
            Err(Error::NoAnswer { deadline }) if deadline <= TURN_DURATION_MAX => {
                return Err(Error::Contended);
            }
            turn => turn?,
        };

        if let Some(turn) = &mut self.turn {
            // The turn comes with one value for each of `turn_keys`, in order, and `None` for an absent key. Keep the
            // values for the next attempt, without their TTLs.
            let with_ttls = turn.found.take().unwrap_or_default();
            let values = with_ttls.into_iter().map(|value| value.map(|with_ttl| with_ttl.found));
            self.turn_values = self.turn_keys.iter().cloned().zip(values).collect();
        } else {
            self.back_off().await?;
        }

        // Do not run the body again if its commit could not be sent.
        self.budget.next_request_deadline()?;
        Ok(())
    }

    /// Pauses for a random part of the backoff, so that conflicting clients do not all retry at once.
    async fn back_off(&mut self) -> Result<()> {
        let fraction = (random_u64() % 1_000) as f64 / 1_000.0;
        let pause = self.backoff.mul_f64(fraction).min(self.budget.next_request_deadline()?);
        tokio::time::sleep(pause).await;

        self.backoff = TRANSACTION_BACKOFF_MAX.min(self.backoff * 2);
        Ok(())
    }
}
