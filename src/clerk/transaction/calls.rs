//! Calls that change or read several keys at once.

use std::time::Duration;

use bytes::Bytes;

use crate::clerk::error::{Error, Result};
use crate::clerk::machine::{CallId, ClientMachine};
use crate::clerk::reads::check_key_length;
use crate::clerk::{Clerk, Pending, Reads, unexpected_response};
use crate::kv::{
    CONDITIONS_MAX, ConditionalSelect, KEYS_PER_READ_MAX, Limits, PrefixableKeys, SELECT_RESPONSE_BYTES_MAX,
    SelectResult, SelectTarget, SelectedKey, Transacted, Transaction, TransactionLimitError, Versioned,
    pushed_key,
};
use crate::wire::client::{Query, REQUEST_BYTES_MAX, ResponseBody};

/// How long a refusal waits to learn the map's limits.
const LIMITS_QUERY_DEADLINE: Duration = Duration::from_secs(1);

impl Clerk {
    /// Applies all steps of a transaction or none, in one log entry and exactly once. Returns once a quorum has it on disk.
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
    /// As [`put`](Self::put). An unmet condition is not an error. [`Error::Undone`]: a step failed, and the transaction was
    /// aborted. [`Error::Unsupported`]: some members are too old.
    pub async fn commit(&self, transaction: Transaction) -> Result<Transacted> {
        self.commit_with(ClientMachine::start_transaction, transaction).await
    }

    /// As [`commit`](Self::commit), but an unmet condition is an error. Returns the version of the keys that it stores.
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

    /// Commits the renewal of TTLs, ahead of this client's other writes. An unknown outcome is not resolved: the next renewal
    /// replaces it.
    pub(in crate::clerk) async fn commit_renewal(&self, transaction: Transaction) -> Result<Transacted> {
        self.resolving(Duration::ZERO)
            .commit_with(ClientMachine::start_renewal, self.mark_as_lease(transaction))
            .await
    }

    /// Marks a transaction that sets the TTLs of a lease or a registration: the next run of a private map removes those keys.
    pub(in crate::clerk) fn mark_as_lease(&self, transaction: Transaction) -> Transaction {
        if self.is_private() { transaction.with_lease_mark() } else { transaction }
    }

    pub(in crate::clerk) async fn commit_with(
        &self,
        begin: impl FnOnce(&mut ClientMachine, Duration, Duration, Transaction) -> CallId,
        mut transaction: Transaction,
    ) -> Result<Transacted> {
        if !self.prefix.is_empty() {
            // An empty key is refused also where the prefix would hide that.
            transaction.check_parts(&Limits::WIDEST).map_err(|error| Error::TooLarge(error.to_string()))?;
            transaction.prepend_prefix(&self.prefix);
        }
        if let Err(error) = transaction.check(&Limits::WIDEST) {
            return Err(Box::pin(self.over_limit_error(&transaction, error)).await);
        }
        let begun = self.start_call(|machine, now, deadline| begin(machine, now, deadline, transaction));
        self.finish_write(begun).await.and_then(into_transacted)
    }

    /// The refusal of a transaction that no map takes. It names this map's limit, which a shorter one would meet next.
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

    /// Adds `by` to the decimal number that `key` holds, and returns the sum. An absent key counts as 0. The addition is applied
    /// exactly once, however often it is retried.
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
        Ok(self.commit_unconditional(Transaction::new().add(key, by)).await?.1)
    }

    /// Reads up to 1,024 keys at one point in time. Returns the log index of the state that was read, and the values in the order
    /// of `keys`. Linearizable, as [`get`](Self::get).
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

    /// A conditional read. Also returns the log index of the state that was read.
    pub(in crate::clerk) async fn conditional_read(
        &self,
        select: ConditionalSelect,
    ) -> Result<(u64, SelectResult)> {
        self.check_select_size(&select)?;
        into_select_result(self.run_query(Query::Select(select), self.reads).await?)
    }

    /// As [`select`](Self::conditional_read) from the leader's state, on a handle without a prefix. Also returns whether the read is
    /// linearizable: it is only if that costs nothing.
    pub(in crate::clerk) async fn conditional_read_at_leader(
        &self,
        select: ConditionalSelect,
    ) -> Result<((u64, SelectResult), bool)> {
        self.check_select_size(&select)?;
        let query = Query::Select(select);
        check_key_length(query.longest_key_len())?;
        tokio::task::coop::consume_budget().await;
        match self.read_from_lent_map(Reads::Newest, |loan| self.query_lent_map(loan, &query)) {
            Some(answer) => Ok((into_select_result(answer)?, true)),
            None if self.is_private() => {
                Ok((into_select_result(self.run_query(query, Reads::Newest).await?)?, true))
            }
            None => {
                let answer = self
                    .run_call(|machine, now, deadline| machine.start_unconfirmed_read(now, deadline, query))
                    .await?;
                Ok((into_select_result(answer)?, false))
            }
        }
    }

    fn check_select_size(&self, select: &ConditionalSelect) -> Result<()> {
        let keys = select.wanted.keys().len();
        let bytes = select.memory_bytes() + (keys + 2 * select.conditions.len()) * self.prefix.len();
        if select.conditions.len() > CONDITIONS_MAX {
            return Err(Error::TooLarge(format!(
                "a transaction cannot read more than {CONDITIONS_MAX} keys and ranges"
            )));
        }
        check_read_size(keys, bytes)
    }
}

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

/// Refuses a read that would not fit into a request.
pub(in crate::clerk) fn check_read_size(keys: usize, bytes: usize) -> Result<()> {
    if keys > KEYS_PER_READ_MAX || bytes > REQUEST_BYTES_MAX {
        let message = format!(
            "more than {KEYS_PER_READ_MAX} keys, or {REQUEST_BYTES_MAX} bytes of them, cannot be read at once"
        );
        return Err(Error::TooLarge(message));
    }
    Ok(())
}

pub(in crate::clerk) fn values_too_long_error() -> Error {
    Error::TooLarge(format!(
        "values of more than {SELECT_RESPONSE_BYTES_MAX} bytes together cannot be read at once"
    ))
}

fn into_transacted(answer: ResponseBody) -> Result<Transacted> {
    match answer {
        ResponseBody::Transacted { result, .. } => result.map_err(Error::Undone),
        other => Err(unexpected_response(&other)),
    }
}
