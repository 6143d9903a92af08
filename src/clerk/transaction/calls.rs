//! Calls that change or read several keys at once.
//!
//! A [`Transaction`] is a list of conditions and a list of steps. The cluster checks and applies it in one log entry,
//! and the client retries it like any other write. [`Clerk::commit`] sends a transaction, and the other writes in this
//! file are shorthands for it.
//!
//! A *conditional read* ([`ConditionalSelect`]) is the counterpart for reading: it returns keys or a page from one
//! state of the map, if its conditions are met in that state. `Clerk::transact` uses the conditions to check that its
//! earlier reads are still current.
//!
//! Each map has its own limits on sizes, which the client does not know without asking. The client therefore checks
//! requests only against `Limits::WIDEST`, the highest limits that any map can have, and leaves the rest to the server.

use std::time::Duration;

use bytes::Bytes;

use crate::clerk::error::{Error, Result};
use crate::clerk::internal::reserved_key_error;
use crate::clerk::machine::{CallId, ClientMachine};
use crate::clerk::reads::check_key_length;
use crate::clerk::{Clerk, Pending, Reads, unexpected_response};
use crate::kv::{
    CONDITIONS_MAX, ConditionalSelect, KEYS_PER_READ_MAX, Limits, PrefixableKeys, SELECT_RESPONSE_BYTES_MAX,
    SelectResult, SelectTarget, SelectedKey, Transacted, Transaction, TransactionLimitError, Versioned,
    pushed_key,
};
use crate::wire::client::{Query, REQUEST_BYTES_MAX, ResponseBody};

/// How long a call that refuses an oversized transaction waits for the map's limits, which only improve the error
/// message.
const LIMITS_QUERY_DEADLINE: Duration = Duration::from_secs(1);

/// The result of a conditional read that may not have asked a quorum.
pub(in crate::clerk) struct LeaderRead {
    /// The log index of the state that was read.
    pub(in crate::clerk) index: u64,
    pub(in crate::clerk) selected: SelectResult,
    /// Whether the read is linearizable. Otherwise it may come from a leader that has been replaced.
    pub(in crate::clerk) is_confirmed: bool,
}

/// # One-shot transactions, counters and queues
impl Clerk {
    /// Applies all steps of a transaction or none, in one log entry and exactly once. Returns once a quorum has it on
    /// disk.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::{Condition, Transacted, Transaction};
    ///
    /// let version = map.put("draft", "a text").await?;
    /// let publish = Transaction::new()
    ///     .when(Condition::at("draft", version)) // unless it has changed since
    ///     .put("paper", "a text")
    ///     .delete("draft");
    /// assert!(matches!(map.commit(publish.clone()).await?, Transacted::Done { .. }));
    /// // The draft is gone by now: nothing is done.
    /// assert_eq!(map.commit(publish).await?, Transacted::Unmet { condition: 0, current: 0 });
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`put`](Self::put). An unmet condition is not an error. [`Error::Undone`]: a step failed, and the transaction
    /// was aborted.
    pub async fn commit(&self, transaction: Transaction) -> Result<Transacted> {
        self.commit_with(ClientMachine::start_transaction, transaction).await
    }

    /// As [`commit`](Self::commit), but an unmet condition is an error. Returns the version of the keys that the
    /// transaction stores.
    ///
    /// # Errors
    /// As [`commit`](Self::commit), and [`Error::Unmet`].
    #[doc(alias("batch", "txn"))]
    pub async fn apply(&self, transaction: Transaction) -> Result<u64> {
        match self.commit(transaction).await? {
            Transacted::Done { version, .. } => Ok(version),
            Transacted::Unmet { condition, current } => Err(Error::Unmet { condition, current }),
        }
    }

    /// Stores `value` under a new key that sorts after all keys previously pushed with `prefix`, and returns that key.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let (first, second) = (map.push("jobs/", "wash").await?, map.push("jobs/", "dry").await?);
    /// assert!(first < second);
    /// assert_eq!(map.get(second).await?.ok_or("absent")?.value, "dry");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    #[doc(alias("enqueue", "sequential"))]
    pub async fn push(&self, prefix: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<Bytes> {
        let version = self.apply(Transaction::new().push(&prefix, value)).await?;
        Ok(pushed_key(prefix.as_ref(), version, 0))
    }

    /// Commits a transaction that renews a lease, ahead of this client's other writes. An
    /// unknown outcome is not resolved, because the next renewal replaces this one.
    pub(in crate::clerk) async fn commit_renewal(&self, transaction: Transaction) -> Result<Transacted> {
        self.resolving(Duration::ZERO).commit_with(ClientMachine::start_renewal, transaction).await
    }

    /// Checks `transaction` and commits it under this handle's prefix. `begin` enters it into the client's state
    /// machine, given the current time and the time at which the deadline passes.
    pub(in crate::clerk) async fn commit_with(
        &self,
        begin: impl FnOnce(&mut ClientMachine, Duration, Duration, Transaction) -> CallId,
        mut transaction: Transaction,
    ) -> Result<Transacted> {
        self.check_outside_body()?;
        let owners = transaction.take_owners();
        if !owners.is_empty() {
            self.check_owners(&owners).await?;
        }

        if !self.prefix.is_empty() {
            // Check the keys before adding the prefix, which would hide an empty key.
            transaction.check_parts(&Limits::WIDEST).map_err(|error| Error::TooLarge(error.to_string()))?;
            transaction.prepend_prefix(&self.prefix);
        }
        if !self.is_internal && transaction.writes_reserved_key() {
            return Err(reserved_key_error());
        }

        // This path is boxed, to keep the futures of all commits small.
        let mut bound = None;
        if transaction.parts().0.iter().any(|condition| condition.held_lock().is_some()) {
            bound = Some(Box::new(Box::pin(self.resolve_lock_conditions(&mut transaction)).await?));
        }
        let clerk = bound.as_deref().unwrap_or(self);

        // Refuse what exceeds the highest limits of any map. The rare error path is boxed to keep this future small.
        if let Err(error) = transaction.check(&Limits::WIDEST) {
            return Err(Box::pin(self.over_limit_error(&transaction, error)).await);
        }

        let begun = clerk.start_call(|machine, now, deadline| begin(machine, now, deadline, transaction));
        clerk.finish_write(begun).await.and_then(into_transacted)
    }

    /// Returns the error for a transaction that is too large for any map, as `for_any_map` describes.
    ///
    /// If the transaction is too long, the message names this map's own limit where possible. Otherwise the caller
    /// would shorten the transaction, and then run into that lower limit.
    async fn over_limit_error(&self, transaction: &Transaction, for_any_map: TransactionLimitError) -> Error {
        let limits = match for_any_map {
            TransactionLimitError::Length { .. } => {
                self.with_deadline(LIMITS_QUERY_DEADLINE.min(self.deadline)).limits().await.ok()
            }
            _ => None,
        };

        let error = limits.and_then(|limits| transaction.check(&limits).err()).unwrap_or(for_any_map);
        Error::TooLarge(error.to_string())
    }

    /// Adds `by` to the decimal number that `key` holds, and returns the sum. An absent key counts as 0. The addition
    /// is applied exactly once, however often it is retried.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// assert_eq!(map.add("visits", 1).await?, 1);
    /// assert_eq!(map.add("visits", 2).await?, 3);
    /// assert_eq!(map.get("visits").await?.ok_or("absent")?.value, "3");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`commit`](Self::commit). [`Error::Undone`]: the value is not a number, or the sum overflows 64 bits.
    pub async fn add(&self, key: impl AsRef<[u8]>, by: i64) -> Result<i64> {
        Ok(self.commit_unconditional(Transaction::new().add(key, by)).await?.number)
    }

    /// Reads up to 1,024 keys at one point in time. Returns the log index of the state that was read, and the values in
    /// the order of `keys`. The read is linearizable, like [`get`](Self::get).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put("width", "3").await?;
    /// let (_, found) = map.get_many(["width", "height"]).await?;
    /// assert_eq!(found[0].as_ref().ok_or("absent")?.value, "3");
    /// assert!(found[1].is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::TooLarge`]: too many keys, or values of more than 2 MiB in total.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<(u64, Vec<Option<Versioned>>)> {
        let keys = keys.into_iter().map(|key| SelectedKey(Bytes::copy_from_slice(key.as_ref())));
        let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Keys(keys.collect()) };
        match self.conditional_read(select).await? {
            (index, SelectResult::Values(values)) => Ok((index, values)),
            (_, other) => Err(unexpected_response(&other)),
        }
    }

    /// Reads any number of keys, in as few requests as their values allow. Each request sees another moment.
    pub(in crate::clerk) async fn get_all(&self, keys: &[Bytes]) -> Result<Vec<Option<Versioned>>> {
        read_in_parts(keys, |part| async move { Ok(self.get_many(part).await?.1) }).await
    }

    /// Runs a conditional read at this handle's consistency level. Returns the log index of the state that was read,
    /// and the result.
    pub(in crate::clerk) async fn conditional_read(
        &self,
        select: ConditionalSelect,
    ) -> Result<(u64, SelectResult)> {
        self.check_select_size(&select)?;
        into_select_result(self.run_query(Query::Select(select), self.reads).await?)
    }

    /// As [`conditional_read`](Self::conditional_read), but reads the leader's state without asking a quorum. The
    /// handle must have no prefix.
    pub(in crate::clerk) async fn conditional_read_at_leader(
        &self,
        select: ConditionalSelect,
    ) -> Result<LeaderRead> {
        self.check_select_size(&select)?;
        let query = Query::Select(select);
        check_key_length(query.longest_key_len())?;
        tokio::task::coop::consume_budget().await;

        // In two cases a linearizable read needs no quorum, and the result is confirmed at no cost. Either the
        // in-process node is the only voter and has lent a clone of its map to this client, or the map is private: a
        // single node without a network.
        let lent = self.read_from_lent_map(Reads::Newest, |loan| self.query_lent_map(loan, &query));
        let is_confirmed = lent.is_some() || self.is_private();
        let answer = match lent {
            Some(answer) => answer,
            None if self.is_private() => self.run_query(query, Reads::Newest).await?,
            None => {
                self.run_call(|machine, now, deadline| machine.start_unconfirmed_read(now, deadline, query))
                    .await?
            }
        };

        let (index, selected) = into_select_result(answer)?;
        Ok(LeaderRead { index, selected, is_confirmed })
    }

    /// Refuses a conditional read that has too many conditions or keys, or would not fit into a request.
    fn check_select_size(&self, select: &ConditionalSelect) -> Result<()> {
        let keys = select.wanted.keys().len();
        // The prefix is added to each key, and to up to two keys of each condition.
        let bytes = select.memory_bytes() + (keys + 2 * select.conditions.len()) * self.prefix.len();

        if select.conditions.len() > CONDITIONS_MAX {
            return Err(Error::TooLarge(format!(
                "a transaction cannot read more than {CONDITIONS_MAX} keys and ranges"
            )));
        }
        check_read_size(keys, bytes)
    }
}

/// Returns one result of `read` for each of `keys`, from as few calls as the values allow.
pub(in crate::clerk) async fn read_in_parts<'a, T, F: Future<Output = Result<Vec<T>>>>(
    keys: &'a [Bytes],
    read: impl Fn(&'a [Bytes]) -> F,
) -> Result<Vec<T>> {
    let mut found = Vec::with_capacity(keys.len());
    let mut at_once = KEYS_PER_READ_MAX;
    while let Some(next) = keys[found.len()..].chunks(at_once).next() {
        match read(next).await {
            Err(Error::TooLarge(_)) if next.len() > 1 => at_once = next.len() / 2,
            Ok(values) if values.len() != next.len() => return Err(unexpected_response(&values.len())),
            values => found.extend(values?),
        }
    }
    Ok(found)
}

/// Converts the response to a conditional read into the log index of the state that was read, and the result.
fn into_select_result(answer: ResponseBody) -> Result<(u64, SelectResult)> {
    match answer {
        ResponseBody::Selected { selected: SelectResult::TooLong, .. } => Err(values_too_long_error()),
        ResponseBody::Selected { index, selected } => Ok((index.0, selected)),
        other => Err(unexpected_response(&other)),
    }
}

impl Pending {
    /// As [`resolve`](Self::resolve), for a transaction.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// use raftmap::{Error, Transacted, Transaction};
    ///
    /// let transacted = match map.commit(Transaction::new().add("visits", 1)).await {
    ///     Err(Error::Unknown(pending)) => pending.transacted(std::time::Duration::from_secs(60)).await?,
    ///     result => result?,
    /// };
    /// assert!(matches!(transacted, Transacted::Done { number: 1, .. }));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`resolve`](Self::resolve). [`Error::Protocol`]: the write was not a transaction.
    pub async fn transacted(self, deadline: Duration) -> Result<Transacted> {
        self.retry(deadline).await.and_then(into_transacted)
    }
}

/// Refuses a read of `keys` keys in a request of `bytes` bytes, if either is too many for one request.
pub(in crate::clerk) fn check_read_size(keys: usize, bytes: usize) -> Result<()> {
    if keys > KEYS_PER_READ_MAX || bytes > REQUEST_BYTES_MAX {
        let message = format!(
            "more than {KEYS_PER_READ_MAX} keys, or {REQUEST_BYTES_MAX} bytes of them, cannot be read at once"
        );
        return Err(Error::TooLarge(message));
    }
    Ok(())
}

/// Returns the error for a read whose values do not fit into one response.
pub(in crate::clerk) fn values_too_long_error() -> Error {
    Error::TooLarge(format!(
        "values of more than {SELECT_RESPONSE_BYTES_MAX} bytes together cannot be read at once"
    ))
}

/// Converts the response to a transaction into its result.
fn into_transacted(answer: ResponseBody) -> Result<Transacted> {
    match answer {
        ResponseBody::Transacted { result, .. } => result.map_err(Error::Undone),
        other => Err(unexpected_response(&other)),
    }
}
