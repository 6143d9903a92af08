//! The calls of the mapping.
//!
//! A [`Handle`] puts its prefix before each key itself, instead of using `Clerk::within`. A transaction must be able to
//! name the locks and jobs of any handle together with the handle's own keys.

use std::borrow::Cow;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use pyo3::prelude::*;
use raftmap::cluster::Monitor;
use raftmap::results::{Bytes, WithTtl};
use raftmap::settings::{Limits, Reads};
use raftmap::{Clerk, Condition, Error, InternalSpace, Keys, Pair, Transacted, Transaction, Versioned};
use raftmap_process::fork::ForkGuarded;
use raftmap_process::held::HeldTasks;
use tokio::sync::Semaphore;

use crate::arguments::{Key, RESERVED_KEY_BYTE, Seconds, Ttl, Value};
use crate::call::{Call, Length, block_on, poll_first};
use crate::failure::Failure;
use crate::listing::Listing;
use crate::lock::{Leases, Lock};
use crate::queue::{Queue, TakenJobs};
use crate::runtime::{Runtime, with_sockets};
use crate::{cull, member, transaction, watch};

/// The most steps in any transaction.
const STEPS_MAX: usize = 4_096;
/// The most steps in one of the several transactions of a bulk delete, and more than the bytes that each adds to its key.
const STEPS_PER_TRANSACTION: usize = 1_024;
const STEP_OVERHEAD_BYTES: usize = 32;

/// A key as the map stores it, and its value.
type Row = (Vec<u8>, Vec<u8>);

/// The keys under one prefix of a connection.
#[pyclass(frozen, module = "raftmap._native")]
#[derive(Clone)]
pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
    prefix: Bytes,
    /// Whether the keys are in the package's internal key space, which no mapping lists or clears.
    is_hidden: bool,
}

/// What a handle shares with those that [`Handle::within`] makes of it.
pub(crate) struct Shared {
    pub(crate) clerk: Clerk,
    /// The same client for hidden keys.
    hidden_clerk: Clerk,
    reads: Reads,
    /// Observes the connection's node. `None` for a mere client.
    monitor: Option<Monitor>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) leases: Leases,
    pub(crate) jobs: TakenJobs,
    /// Has no permits, so a wait for one lasts until [`Handle::close`] closes the semaphore.
    pub(crate) open: Semaphore,
}

impl Shared {
    /// Returns `result`, with a better message if the connection's member knows why the call has failed.
    async fn explained<T>(&self, result: Result<T, Failure>) -> Result<T, Failure> {
        match result {
            Ok(value) => Ok(value),
            Err(failure) => Err(Box::pin(member::explain(failure, self.monitor.as_ref())).await),
        }
    }
}

impl Handle {
    pub(crate) fn new(clerk: Clerk, reads: Reads, monitor: Option<Monitor>, runtime: Arc<Runtime>) -> Self {
        let hidden_clerk = clerk.internal(InternalSpace::Python);
        let leases = Leases::default();
        let shared = Shared {
            clerk,
            hidden_clerk,
            reads,
            monitor,
            runtime,
            leases,
            open: Semaphore::new(0),
            jobs: TakenJobs::default(),
        };
        Self { shared: Arc::new(shared), prefix: Bytes::new(), is_hidden: false }
    }

    /// Returns the client that reaches this handle's keys.
    pub(crate) fn clerk(&self) -> &Clerk {
        if self.is_hidden { &self.shared.hidden_clerk } else { &self.shared.clerk }
    }

    /// Returns a call that runs `work` with a clone of this handle.
    pub(crate) fn call<T, F>(&self, length: Length, work: impl FnOnce(Self) -> F) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let work = work(self.clone());
        let shared = self.shared.clone();
        Call::new(&self.shared.runtime, length, async move { shared.explained(work.await).await })
    }

    /// Returns `key` as the map stores it.
    pub(crate) fn stored(&self, key: Key) -> Vec<u8> {
        if self.prefix.is_empty() { key.0 } else { [&self.prefix, &key.0[..]].concat() }
    }

    /// Returns a stored key as Python sees it.
    pub(crate) fn shown(&self, stored: &[u8]) -> Key {
        Key(stored.strip_prefix(&self.prefix[..]).unwrap_or(stored).into())
    }

    /// Returns `pairs` as Python sees them.
    pub(crate) fn shown_pairs(&self, pairs: Vec<Pair>) -> Vec<(Key, Bytes)> {
        pairs.into_iter().map(|pair| (self.shown(&pair.key), pair.value)).collect()
    }

    /// Returns the range of the keys that begin with `prefix`, without the reserved ones.
    pub(crate) fn range(&self, prefix: Key) -> Keys {
        self.range_between(prefix, None, None)
    }

    /// As [`Self::range`], but only from `start` on and before `end`.
    fn range_between(&self, prefix: Key, start: Option<Key>, end: Option<Key>) -> Keys {
        let first = self.stored(prefix);

        // The range ends at the next possible prefix. No key of the mapping begins with the reserved byte.
        let next_prefix = match first.iter().rposition(|byte| *byte != u8::MAX) {
            Some(last) => [&first[..last], &[first[last] + 1]].concat(),
            None => vec![RESERVED_KEY_BYTE],
        };
        let start = start.map(|start| self.stored(start)).into_iter().fold(first, Ord::max);
        let end = end.map(|end| self.stored(end)).into_iter().fold(next_prefix, Ord::min);
        Keys::range(start.clone()..end.max(start))
    }
}

#[pymethods]
impl Handle {
    /// Returns `False` in a forked child, which must connect again.
    pub(crate) fn __bool__(&self) -> bool {
        !self.shared.runtime.is_forked()
    }

    fn within(&self, prefix: Key) -> Self {
        Self { shared: self.shared.clone(), prefix: self.stored(prefix).into(), is_hidden: self.is_hidden }
    }

    /// Returns a handle for the hidden keys under the same prefix. They need the same rights as the mapping's keys there.
    fn hidden(&self) -> Self {
        Self { is_hidden: true, ..self.clone() }
    }

    /// Calls [`cull::cull`].
    fn cull(&self, prefix: Key, kinds: Vec<u8>, entries: usize, divisor: usize, spared: usize) -> Call {
        let bound = cull::Bound { entries, divisor, spared };
        self.call(Length::Long, async move |handle| {
            Ok(cull::cull(handle.clerk(), handle.stored(prefix), &kinds, bound).await?)
        })
    }

    fn get(&self, key: Key) -> Call {
        self.call(Length::Short, async |handle| Ok(value_of(handle.clerk().get(handle.stored(key)).await?)))
    }

    /// Does what `get(key).wait()` does, without the cost of a [`Call`].
    pub(crate) fn get_blocking(&self, py: Python<'_>, key: &Bound<'_, PyAny>) -> PyResult<Option<Bytes>> {
        // The usual key is lent as it is, and an unusual one goes through the checks of `Key`.
        let stored = match key.extract::<&str>() {
            Ok(text) if self.prefix.is_empty() => Cow::Borrowed(text.as_bytes()),
            _ => Cow::Owned(self.stored(key.extract()?)),
        };

        // A read in the host or from its view ends at its first poll, which needs neither a waker nor the runtime.
        let mut get = pin!(self.clerk().get(stored));
        let mut held = HeldTasks::default();
        if let Poll::Ready(found) =
            poll_first(&mut held, || get.as_mut().poll(&mut Context::from_waker(Waker::noop())))
        {
            return found
                .map(value_of)
                .map_err(|error| Failure::from(error).after(Duration::ZERO).into_exception(py));
        }
        let get = async { self.shared.explained(get.await.map(value_of).map_err(Failure::from)).await };
        block_on(py, &self.shared.runtime, Length::Short, held, pin!(get))
    }

    /// Returns how many reads of the connection were answered by a host's view. For tests and benchmarks.
    fn view_reads(&self) -> u64 {
        self.shared.clerk.view_reads()
    }

    fn get_many(&self, keys: Vec<Key>) -> Call {
        let keys = Vec::from_iter(keys.into_iter().map(|key| Bytes::from(self.stored(key))));
        self.call(Length::Short, async move |handle| {
            let found = handle.clerk().get_any_number(&keys, false).await?;
            Ok(Vec::from_iter(found.into_iter().map(|entry| entry.map(|entry| entry.found.value))))
        })
    }

    /// The call returns whether the key exists, and the seconds until it expires.
    fn ttl(&self, key: Key) -> Call {
        self.call(Length::Short, async |handle| {
            let found = handle.clerk().get_with_ttl([handle.stored(key)]).await?.pop().flatten();
            Ok((found.is_some(), found.and_then(|found| found.left).map(|left| left.as_secs_f64())))
        })
    }

    /// The call returns the value of each key that exists, and the seconds until it expires.
    fn get_with_ttl(&self, keys: Vec<Key>) -> Call {
        let keys = Vec::from_iter(keys.into_iter().map(|key| Bytes::from(self.stored(key))));
        self.call(Length::Short, async move |handle| {
            let found = handle.clerk().get_any_number(&keys, true).await?;
            let with_seconds =
                |entry: WithTtl| (entry.found.value, entry.left.map(|left| left.as_secs_f64()));
            Ok(Vec::from_iter(found.into_iter().map(|entry| entry.map(with_seconds))))
        })
    }

    /// The call returns the size of the map, and its quota.
    fn quota(&self) -> Call {
        self.call(Length::Short, async |handle| {
            let quota = handle.clerk().quota().await?;
            Ok((quota.used, quota.limit))
        })
    }

    #[pyo3(signature = (prefix, start = None, end = None))]
    fn count(&self, prefix: Key, start: Option<Key>, end: Option<Key>) -> Call {
        self.call(Length::Short, async |handle| {
            let is_whole = prefix.0.is_empty() && start.is_none() && end.is_none();
            let is_whole_map = is_whole && !handle.is_hidden && handle.prefix.is_empty();
            if is_whole_map
                && handle.shared.reads == Reads::Newest
                && let Some(count) = count_by_subtraction(handle.clerk()).await?
            {
                return Ok(count);
            }
            Ok(handle.clerk().count(handle.range_between(prefix, start, end)).await?)
        })
    }

    /// The call returns whether the mapping has no key.
    fn is_empty(&self) -> Call {
        self.call(Length::Short, async |handle| {
            let first = handle.clerk().range(handle.range(Key::default())).keys_only().limit(1);
            Ok(first.into_vec().await?.is_empty())
        })
    }

    #[pyo3(signature = (prefix, has_values, start = None, end = None, is_reversed = false))]
    fn listing(
        &self,
        prefix: Key,
        has_values: bool,
        start: Option<Key>,
        end: Option<Key>,
        is_reversed: bool,
    ) -> Listing {
        Listing::new(self.clone(), self.range_between(prefix, start, end), has_values, is_reversed)
    }

    fn set(&self, key: Key, value: Value, ttl: Option<Ttl>) -> Call {
        self.call(Length::Short, async move |handle| match ttl {
            Some(Ttl(ttl)) => Ok(handle.clerk().put_for(handle.stored(key), value.0, ttl).await?),
            None => Ok(handle.clerk().put(handle.stored(key), value.0).await?),
        })
    }

    /// Stores a value, and leaves the key's TTL as it is.
    fn replace(&self, key: Key, value: Value) -> Call {
        self.call(Length::Short, async |handle| {
            Ok(handle
                .clerk()
                .commit(Transaction::new().replace(handle.stored(key), value.0))
                .await
                .map(drop)?)
        })
    }

    /// Stores a value unless the key exists. The call returns whether it has.
    fn add(&self, key: Key, value: Value, ttl: Option<Ttl>) -> Call {
        self.call(Length::Short, async move |handle| {
            let key = handle.stored(key);
            let if_absent = Transaction::new().when(Condition::absent(&key));
            let add = match ttl {
                Some(Ttl(ttl)) => if_absent.put_for(key, value.0, ttl),
                None => if_absent.put(key, value.0),
            };
            Ok(matches!(handle.clerk().commit(add).await?, Transacted::Done { .. }))
        })
    }

    /// The call returns the sum, or `None` if the key is absent and `creates` is false.
    fn incr(&self, key: Key, by: i64, ttl: Option<Ttl>, creates: bool) -> Call {
        self.call(Length::Short, async move |handle| {
            let (clerk, key) = (handle.clerk(), handle.stored(key));
            let added = match ttl {
                _ if !creates => add_if_present(clerk, &key, by).await,
                Some(Ttl(ttl)) => clerk.add_for(&key, by, ttl).await.map(Some),
                None => clerk.add(&key, by).await.map(Some),
            };
            added.map_err(|error| match error {
                Error::Undone(aborted) => Failure::new(
                    "NotDone",
                    format!("cannot add to \"{}\": {}", key.escape_ascii(), aborted.why),
                ),
                other => other.into(),
            })
        })
    }

    /// Sets a key's TTL, or with `None` removes its TTL. The call returns whether the key exists.
    fn touch(&self, key: Key, ttl: Option<Ttl>) -> Call {
        self.call(Length::Short, async move |handle| {
            let key = handle.stored(key);
            let Some(Ttl(ttl)) = ttl else {
                let keep = Transaction::new().when(Condition::present(&key)).keep(&key);
                return Ok(matches!(handle.clerk().commit(keep).await?, Transacted::Done { .. }));
            };
            Ok(handle.clerk().touch(key, ttl).await?)
        })
    }

    fn delete(&self, key: Key) -> Call {
        self.call(Length::Short, async |handle| Ok(handle.clerk().delete(handle.stored(key)).await?))
    }

    /// Removes `keys` in as few transactions as hold them. If one is outside the map's limits, none is removed.
    fn delete_many(&self, keys: Vec<Key>) -> Call {
        let rows = Vec::from_iter(keys.into_iter().map(|key| (self.stored(key), Vec::new())));
        self.call(Length::Short, async move |handle| {
            let clerk = handle.clerk();
            let limits = clerk.limits().await?;
            check_rows(&limits, &rows)?;
            let deletes =
                |rows: &[Row]| rows.iter().fold(Transaction::new(), |all, (key, _)| all.delete(key));
            if apply_if_it_fits(clerk, &limits, &rows, deletes).await? {
                return Ok(());
            }

            let longest = rows.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
            let fitting = limits.value_bytes as usize / (longest + STEP_OVERHEAD_BYTES);
            let mut done = 0;
            for part in rows.chunks(fitting.clamp(1, STEPS_PER_TRANSACTION)) {
                clerk.apply(deletes(part)).await.map_err(|error| error.after_writes(done))?;
                done += part.len() as u64;
            }
            Ok(())
        })
    }

    fn clear(&self, prefix: Key) -> Call {
        self.call(Length::Short, async |handle| Ok(handle.clerk().delete_all(handle.range(prefix)).await?))
    }

    /// Stores one batch of a bulk load, in one transaction if it fits. If a row is outside the map's limits, none is stored.
    fn load(&self, rows: Vec<(Key, Value)>, ttl: Option<Ttl>) -> Call {
        let rows = Vec::from_iter(rows.into_iter().map(|(key, value)| (self.stored(key), value.0)));
        self.call(Length::Short, async move |handle| {
            let clerk = handle.clerk();
            let limits = clerk.limits().await?;
            check_rows(&limits, &rows)?;
            let put = |all: Transaction, (key, value): &Row| match ttl {
                Some(Ttl(ttl)) => all.put_for(key, value, ttl),
                None => all.put(key, value),
            };
            if apply_if_it_fits(clerk, &limits, &rows, |rows| rows.iter().fold(Transaction::new(), put))
                .await?
            {
                return Ok(());
            }

            match ttl {
                Some(Ttl(ttl)) => clerk.load_for(rows, ttl).await?,
                None => clerk.load(rows).await?,
            };
            Ok(())
        })
    }

    /// The call returns the backup's log index, pairs and bytes.
    fn backup(&self, file: PathBuf) -> Call {
        self.call(Length::Long, |handle| {
            let clerk = handle.clerk().clone();
            with_sockets(async move {
                let backup = clerk.backup(file).await?;
                Ok((backup.index, backup.pairs, backup.bytes))
            })
        })
    }

    fn remove_member(&self, id: u64) -> Call {
        self.call(Length::Short, async move |handle| Ok(handle.clerk().remove_member(id).await.map(drop)?))
    }

    fn allow_member(&self, id: u64) -> Call {
        self.call(Length::Short, async move |handle| Ok(handle.clerk().allow_member(id).await.map(drop)?))
    }

    /// The call returns the transaction's first attempt.
    fn transact(&self, holding: Option<&Lock>) -> Call {
        let condition = holding.map(Lock::condition);
        self.call(Length::Short, |handle| transaction::begin(handle, condition))
    }

    /// The call returns the lock, or `None` if another has held it for all of `timeout`.
    fn lock(&self, name: Key, ttl: Ttl, timeout: Option<Seconds>) -> Call {
        let name = self.stored(name);
        let timeout = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        self.call(Length::Long, |handle| Lock::acquire(handle.shared, name, ttl.0, timeout))
    }

    fn queue(&self, name: Key, ttl: Ttl, attempts: u32) -> Queue {
        let queue = self.shared.clerk.queue(self.stored(name)).with_ttl(ttl.0).with_attempts(attempts);
        Queue { handle: self.clone(), queue: ForkGuarded::new(queue) }
    }

    fn watch(&self, prefix: Key) -> Call {
        self.call(Length::Short, |handle| watch::begin(handle, prefix))
    }

    /// Ends this handle's watches, and releases its locks and jobs. The call ends after `patience` at the latest.
    /// A lock that was not released by then expires after its TTL.
    fn close(&self, patience: Seconds) -> Call {
        self.call(Length::Long, async move |handle| {
            handle.shared.open.close();
            let ended =
                async { tokio::join!(handle.shared.leases.release_all(), handle.shared.jobs.release_all()) };
            let _expire_otherwise = tokio::time::timeout(patience.0, ended).await;
            Ok(())
        })
    }
}

pub(crate) fn value_of(found: Option<Versioned>) -> Option<Bytes> {
    found.map(|found| found.value)
}

/// Adds to the integer at `key`, and returns the sum. Returns `None` if the key is absent.
async fn add_if_present(clerk: &Clerk, key: &[u8], by: i64) -> Result<Option<i64>, Error> {
    match clerk.commit(Transaction::new().when(Condition::present(key)).add(key, by)).await? {
        Transacted::Done { number, .. } => Ok(Some(number)),
        Transacted::Unmet { .. } => Ok(None),
    }
}

/// Counts the mapping's keys without visiting them, as all keys less the reserved ones. Returns `None` if a write came between
/// the two counts.
async fn count_by_subtraction(clerk: &Clerk) -> Result<Option<u64>, Error> {
    let index = clerk.read_index().await?;
    let all = clerk.len().await?;
    let reserved = clerk.count(Keys::prefix([RESERVED_KEY_BYTE])).await?;
    Ok((clerk.read_index().await? == index).then(|| all.saturating_sub(reserved)))
}

/// Applies the `steps` of all `rows` in one transaction. Returns false, and changes nothing, if they do not fit into one.
async fn apply_if_it_fits(
    clerk: &Clerk,
    limits: &Limits,
    rows: &[Row],
    steps: impl FnOnce(&[Row]) -> Transaction,
) -> Result<bool, Error> {
    let bytes: usize = rows.iter().map(|(key, value)| key.len() + value.len()).sum();
    if rows.is_empty() || rows.len() > STEPS_MAX || bytes > (limits.key_bytes + limits.value_bytes) as usize {
        return Ok(false);
    }
    match clerk.apply(steps(rows)).await {
        Err(Error::TooLarge(_)) => Ok(false),
        applied => applied.map(|_| true),
    }
}

/// Fails if the map would refuse one of `rows` for its length.
fn check_rows(limits: &Limits, rows: &[Row]) -> Result<(), Failure> {
    /// How much of a key an error quotes.
    const QUOTED_BYTES: usize = 80;

    let (key_max, value_max) = (limits.key_bytes as usize, limits.value_bytes as usize);
    let is_refused = |(key, value): &&Row| !(1..=key_max).contains(&key.len()) || value.len() > value_max;
    let Some((key, value)) = rows.iter().find(is_refused) else { return Ok(()) };

    let quoted = key.get(..QUOTED_BYTES).unwrap_or(key).escape_ascii();
    let message = format!(
        "the key \"{quoted}\" has {} bytes and its value {}, but a key has 1 to {key_max} and a value up to {value_max}",
        key.len(),
        value.len()
    );
    Err(Failure::new("TooLarge", message))
}
