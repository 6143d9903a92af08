//! Bulk loads: rows go into the map in transactions of up to 1,024 puts.
//!
//! A load repeats two steps:
//!
//! 1. It copies rows from the caller's iterator into a queue, until the queue holds a whole transaction.
//! 2. It commits the front of the queue. If the map refuses the transaction, the load retries with half as many bytes.
//!    It so stores every row before the one that the map does not take.
//!
//! Only one transaction is in flight at a time, so the stored rows are always the first ones, and a failed load can be
//! resumed.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use raftmap_process::error::append_message;

use crate::clerk::Clerk;
use crate::clerk::error::{Error, Result};
use crate::kv::{
    NARROW_TRANSACTION_PARTS_MAX, Transaction, TransactionWriteStep, VALUE_BYTES_MAX, ttl_as_millis,
};

/// The maximum number of bytes in one transaction, unless it has only one pair. This size is within the default limits.
const BULK_LOAD_TRANSACTION_BYTES_MAX: usize = VALUE_BYTES_MAX as usize;
/// The maximum number of bytes that a put takes in a transaction beyond its key and its value.
const PUT_OVERHEAD_BYTES: usize = 21;
/// The size of the blocks into which pairs are copied, so that short pairs share an allocation.
const BULK_LOAD_COPY_BUFFER_BYTES: usize = 64 << 10;
/// After each commit, a lowered limit on the transaction's size grows again by one part in this many.
const BUDGET_GROWTH_DIVISOR: usize = 8;

/// An item of a [bulk load](Clerk::load): a pair `(key, value)`, or a `Result` of one.
pub trait Row {
    /// The type of the key.
    type Key;
    /// The type of the value.
    type Value;
    /// Why a row could not be produced.
    type Error;

    /// Returns the row's key and value.
    ///
    /// # Errors
    /// The row could not be produced, which ends the load.
    fn into_pair(self) -> Result<(Self::Key, Self::Value), Self::Error>;
}

impl<K, V> Row for (K, V) {
    type Key = K;
    type Value = V;
    type Error = Infallible;

    fn into_pair(self) -> Result<(K, V), Infallible> {
        Ok(self)
    }
}

impl<K, V, E> Row for Result<(K, V), E> {
    type Key = K;
    type Value = V;
    type Error = E;

    fn into_pair(self) -> Self {
        self
    }
}

/// A [bulk load](Clerk::load) that ended early. To resume it, load `unstored` and then the rest of the iterator; or
/// start the iterator again, and skip `stored` rows.
#[non_exhaustive]
pub struct LoadError<E = Infallible, P = (Bytes, Bytes)> {
    /// The number of rows that are stored, counted from the first row. No later row is stored, except perhaps those
    /// `in_doubt`.
    pub stored: u64,
    /// The pairs that were taken from the iterator after the stored rows, in order. There are at most 1,024.
    pub unstored: Vec<P>,
    /// The number of pairs at the start of `unstored` that may be stored after all, as after [`Error::Unknown`].
    /// Resolve or drop that error's [`Pending`](crate::clerk::Pending) before loading these pairs again.
    pub in_doubt: usize,
    /// Why the load ended.
    pub cause: BulkLoadStopCause<E>,
    /// An error that the iterator had already returned when the map failed. Its row comes after `unstored`.
    pub later: Option<E>,
}

/// Why a [bulk load](Clerk::load) ended early.
#[derive(Debug)]
#[non_exhaustive]
pub enum BulkLoadStopCause<E> {
    /// The iterator gave this error. All rows before it are stored.
    Row(E),
    /// The next row could not be stored.
    Map(Error),
}

/// Shows only the number of unstored pairs, which may take a mebibyte. As for the crate's other errors, the output ends
/// with the message.
impl<E: fmt::Debug, P> fmt::Debug for LoadError<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A row's error need not implement `Display`, so it appears only among the fields.
        let source: Option<&(dyn std::error::Error + 'static)> = match &self.cause {
            BulkLoadStopCause::Row(_) => None,
            BulkLoadStopCause::Map(error) => Some(error),
        };

        let write_fields = |f: &mut fmt::Formatter<'_>| {
            f.debug_struct("LoadError")
                .field("stored", &self.stored)
                .field("unstored", &self.unstored.len())
                .field("in_doubt", &self.in_doubt)
                .field("cause", &self.cause)
                .field("later", &self.later)
                .finish()
        };
        append_message(f, &self.summary(), source, &write_fields)
    }
}

impl<E, P> LoadError<E, P> {
    /// Returns the error's message, without its cause.
    fn summary(&self) -> String {
        format!("the load ended after {} rows were stored", self.stored)
    }
}

impl<E: fmt::Display, P> fmt::Display for LoadError<E, P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        match &self.cause {
            BulkLoadStopCause::Row(error) => write!(f, ": {error}"),
            BulkLoadStopCause::Map(_) => Ok(()),
        }
    }
}

/// A row's error is part of the message and not the source, so that it may be a `String` or a `Box<dyn Error>`.
impl<E: fmt::Debug + fmt::Display, P> std::error::Error for LoadError<E, P> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.cause {
            BulkLoadStopCause::Row(_) => None,
            BulkLoadStopCause::Map(error) => Some(error),
        }
    }
}

/// # Bulk loads
impl Clerk {
    /// Stores any number of rows in constant memory, and returns their number once all are on disk. A row is a pair
    /// `(key, value)`, or a `Result` of one. The rows take effect in order, so the last value of a repeated key wins.
    /// Keys in ascending order load fastest.
    ///
    /// The load is not atomic. It commits transactions of up to 1,024 rows or 1 MiB, each within the client's deadline.
    /// Readers and watches see each transaction as one change. Dropping the future leaves the first rows stored, and
    /// does not tell how many.
    ///
    /// `put_many` is slower than a load, and returns a version for each pair. There, a repeated key
    /// waits for its earlier put.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// assert_eq!(map.load((0..5_000).map(|number| (format!("user/{number:04}"), "new"))).await?, 5_000);
    ///
    /// let mut rows = "a=1\nb\nc=3".lines().map(|line| line.split_once('=').ok_or("no equals sign"));
    /// let Err(failed) = map.load(&mut rows).await else { return Err("the second line is no pair".into()) };
    /// assert_eq!(failed.stored, 1);
    /// assert_eq!(map.load(rows).await?, 1); // goes on after the bad line
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The first error of the iterator, or the first row that the map does not take, as for [`put`](Self::put). At the
    /// quota, the rows that fit are stored. [`LoadError`] tells which rows are stored, and returns the others that were
    /// taken.
    #[doc(alias("bulk_load", "import", "extend", "ingest"))]
    pub async fn load<R>(&self, rows: impl IntoIterator<Item = R>) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.load_with_ttl(rows, None).await
    }

    /// As [`load`](Self::load), but each key expires `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`load`](Self::load) and [`put_for`](Self::put_for).
    pub async fn load_for<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Duration,
    ) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        self.load_with_ttl(rows, Some(ttl)).await
    }

    /// Runs a load whose keys expire after `ttl`, or never if that is `None`.
    pub(crate) async fn load_with_ttl<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Option<Duration>,
    ) -> Result<u64, LoadError<R::Error>>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        let mut rows = rows.into_iter();
        let mut load = BulkLoad::new(self, ttl);

        loop {
            // Even if the iterator fails, the rows before its error are stored first.
            let filled = load.fill_queue(&mut rows);
            let stored = load.store_queue(matches!(filled, Ok(FillOutcome::Full))).await;

            match (stored, filled) {
                (Err(error), filled) => {
                    return Err(load.into_error(BulkLoadStopCause::Map(error), filled.err()));
                }
                (Ok(()), Err(error)) => return Err(load.into_error(BulkLoadStopCause::Row(error), None)),
                (Ok(()), Ok(FillOutcome::Ended)) => return Ok(load.stored),
                (Ok(()), Ok(FillOutcome::Full)) => {}
            }
        }
    }
}

/// Why [`BulkLoad::fill_queue`] has stopped taking rows.
enum FillOutcome {
    /// The queue holds a whole transaction.
    Full,
    /// The iterator has no more rows.
    Ended,
}

/// A load in progress.
struct BulkLoad {
    clerk: Clerk,
    /// The pairs that were taken from the iterator and are not stored yet.
    queue: VecDeque<(Bytes, Bytes)>,
    /// The total size of the pairs in `queue`, as [`encoded_put_bytes`] counts it.
    queued_bytes: usize,
    /// The unused rest of the block into which pairs are copied.
    block: BytesMut,
    /// The maximum size of the next transaction in bytes. A refusal lowers the budget, and each commit raises it again.
    budget: usize,
    /// The TTL of every key in milliseconds, or `None` if the keys do not expire.
    ttl_ms: Option<u64>,
    /// The number of rows stored so far.
    stored: u64,
    /// The number of pairs at the front of `queue` that a failed request may have stored.
    in_doubt: usize,
}

impl BulkLoad {
    fn new(clerk: &Clerk, ttl: Option<Duration>) -> Self {
        Self {
            // Stay with one cluster. After a restore or a new bootstrap, the rows stored so far would be missing.
            clerk: clerk.with_one_cluster(),
            queue: VecDeque::new(),
            queued_bytes: 0,
            block: BytesMut::new(),
            budget: BULK_LOAD_TRANSACTION_BYTES_MAX,
            ttl_ms: ttl.map(ttl_as_millis),
            stored: 0,
            in_doubt: 0,
        }
    }

    /// Returns whether the queue holds enough pairs for a whole transaction.
    fn is_full(&self) -> bool {
        self.queue.len() >= NARROW_TRANSACTION_PARTS_MAX || self.queued_bytes >= self.budget
    }

    /// Moves rows into the queue until it is full, or until `rows` ends or returns an error.
    fn fill_queue<R>(&mut self, rows: &mut impl Iterator<Item = R>) -> Result<FillOutcome, R::Error>
    where
        R: Row<Key: AsRef<[u8]>, Value: AsRef<[u8]>>,
    {
        while !self.is_full() {
            let Some(row) = rows.next() else { return Ok(FillOutcome::Ended) };
            let (key, value) = row.into_pair()?;
            self.queue_pair(key.as_ref(), value.as_ref());
        }
        Ok(FillOutcome::Full)
    }

    /// Copies a pair into the current block, and adds it to the queue.
    fn queue_pair(&mut self, key: &[u8], value: &[u8]) {
        if self.block.capacity() < key.len() + value.len() {
            self.block = BytesMut::with_capacity(BULK_LOAD_COPY_BUFFER_BYTES.max(key.len() + value.len()));
        }

        self.block.extend_from_slice(key);
        let key = self.block.split().freeze();
        self.block.extend_from_slice(value);
        let value = self.block.split().freeze();

        let pair = (key, value);
        self.queued_bytes += encoded_put_bytes(&pair);
        self.queue.push_back(pair);
    }

    /// Stores the pairs of the queue. If `more_follow`, a rest that does not fill a transaction stays in the queue for
    /// the next rows.
    async fn store_queue(&mut self, more_follow: bool) -> Result<()> {
        loop {
            let has_enough = if more_follow { self.is_full() } else { !self.queue.is_empty() };
            if !has_enough {
                return Ok(());
            }

            self.commit_next().await?;
        }
    }

    /// Tries to commit the front of the queue as one transaction. `Ok` means that the load can go on: either the pairs
    /// are stored, or the next attempt will be smaller.
    async fn commit_next(&mut self) -> Result<()> {
        // Take as many pairs as fit the budget, and at least one.
        let mut count = 0;
        let mut bytes = 0;
        for pair in &self.queue {
            if count > 0 && bytes + encoded_put_bytes(pair) > self.budget {
                break;
            }
            count += 1;
            bytes += encoded_put_bytes(pair);
        }

        let puts = self.queue.iter().take(count).cloned();
        let puts = puts.map(|(key, value)| TransactionWriteStep::Put { key, value, ttl_ms: self.ttl_ms });
        match self.clerk.apply(Transaction::from_steps(puts.collect())).await {
            Ok(_) => {
                self.mark_stored(count);
                let raised = self.budget + self.budget.div_ceil(BUDGET_GROWTH_DIVISOR);
                self.budget = BULK_LOAD_TRANSACTION_BYTES_MAX.min(raised);
            }
            // The refusal may be due to the transaction's size or to one of its later pairs. Try half as many bytes.
            Err(
                Error::TooLarge(_)
                | Error::Undone(_)
                | Error::QuotaExceeded { .. }
                | Error::PermissionDenied { .. },
            ) if count > 1 => self.budget = bytes / 2,
            Err(error) => {
                self.in_doubt = if error.is_in_doubt() { count } else { 0 };
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records that the first `count` pairs of the queue are stored, and removes them from the queue.
    fn mark_stored(&mut self, count: usize) {
        self.queued_bytes -= self.queue.drain(..count).map(|pair| encoded_put_bytes(&pair)).sum::<usize>();
        self.stored += count as u64;
    }

    /// Ends the load with an error. `later` is an error of the iterator that comes after the queued pairs.
    fn into_error<E>(self, cause: BulkLoadStopCause<E>, later: Option<E>) -> LoadError<E> {
        LoadError { stored: self.stored, unstored: self.queue.into(), in_doubt: self.in_doubt, cause, later }
    }
}

/// Returns the maximum number of bytes that the put of a pair takes in a transaction.
fn encoded_put_bytes((key, value): &(Bytes, Bytes)) -> usize {
    key.len() + value.len() + PUT_OVERHEAD_BYTES
}
