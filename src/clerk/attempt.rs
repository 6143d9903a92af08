//! Reading and writing in one transaction: the reads become its conditions, and where they are not met, because others
//! came first, all begins anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::error::{Error, Result};
use super::{Clerk, Reads, copy, random};
use crate::kv::{
    COUNTED_MAX, Condition, Keys, Pair, Prefixed, Scan, Select, Selected, Transacted, Transaction, Versioned,
    Wanted, WantedKey,
};

/// The longest pause between two attempts. The first ones are shorter.
const PAUSE_MAX: Duration = Duration::from_millis(64);

/// A commit is sent only while a fifth of the deadline is left, or this much.
const COMMIT_MARGIN_MAX: Duration = Duration::from_secs(1);

/// One run of what [`Clerk::transact`] was given: reads the map, and collects what is to be written.
///
/// All reads of an attempt belong to one state of the map, and see what the attempt itself has put and deleted. Clones
/// are the same attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Without a prefix, as the notes are: handles within several prefixes may share them.
    clerk: Clerk,
    /// What the keys of this handle begin with.
    prefix: Bytes,
    budget: Budget,
    notes: Arc<Mutex<Notes>>,
    /// Held by whoever reads: each read names what all before it have found.
    reads: Arc<tokio::sync::Mutex<()>>,
}

/// The time that one call of [`Clerk::transact`] has for all its attempts.
#[derive(Clone, Copy, Debug)]
struct Budget {
    begun: Instant,
    deadline: Duration,
    /// The longest that a commit of this call has taken.
    slowest: Duration,
    /// An earlier attempt came too late.
    was_contended: bool,
}

impl Budget {
    /// The deadline of the next request, unless that is too short for a commit: it would end as unknown for no other reason.
    fn left(&self) -> Result<Duration> {
        let least = (self.deadline / 5).min(COMMIT_MARGIN_MAX).max(2 * self.slowest);
        match self.deadline.saturating_sub(self.begun.elapsed()) {
            left if left >= least => Ok(left),
            _ if self.was_contended => Err(Error::Contended),
            _ => Err(Error::DeadlineExceeded { deadline: self.deadline }),
        }
    }
}

/// What an attempt has read and wants to write.
#[derive(Debug, Default)]
struct Notes {
    /// By key.
    read: BTreeMap<Bytes, Option<Versioned>>,
    /// What whole stretches must still hold.
    stretches: Vec<Condition>,
    /// New values by key; `None`: to be removed.
    written: BTreeMap<Bytes, Option<Bytes>>,
    /// Something that was read has changed since.
    is_stale: bool,
}

impl Notes {
    fn conditions(&self) -> Vec<Condition> {
        let version = |found: &Option<Versioned>| found.as_ref().map_or(0, |found| found.version);
        let keys =
            self.read.iter().map(|(key, found)| Condition::At { key: key.clone(), version: version(found) });
        keys.chain(self.stretches.iter().cloned()).collect()
    }

    /// What is to be committed; `None`: it is too late already.
    fn succeeds_by(&self) -> Option<Transaction> {
        let conditions = self.conditions().into_iter().fold(Transaction::new(), Transaction::when);
        let whole = self.written.iter().fold(conditions, |transaction, (key, value)| match value {
            Some(value) => transaction.put(key, value),
            None => transaction.delete(key),
        });
        Some(whole).filter(|_| !self.is_stale)
    }
}

impl Attempt {
    /// The value of `key` and its version; `None` where it is absent. What this attempt has put there has version 0.
    ///
    /// # Errors
    /// As [`Clerk::get`]. [`Error::Contended`]: what was read before has changed. Return it; the next attempt follows.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>> {
        Ok(self.read_keys(vec![self.key(key)]).await?.pop().flatten())
    }

    /// As [`get`](Self::get) for several keys, in one round trip.
    ///
    /// # Errors
    /// As [`get`](Self::get) and [`Clerk::get_many`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Versioned>>> {
        self.read_keys(keys.into_iter().map(|key| self.key(key)).collect()).await
    }

    async fn read_keys(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Versioned>>> {
        let _in_turn = self.reads.lock().await;
        let new: Vec<Bytes> = keys.iter().filter(|key| self.notes().known(key).is_none()).cloned().collect();
        if !new.is_empty() {
            let wanted = Wanted::Keys(new.iter().cloned().map(WantedKey).collect());
            match self.select(wanted).await?.1 {
                Selected::Values(values) => self.notes().read.extend(new.into_iter().zip(values)),
                other => return Err(unexpected(&other)),
            }
        }
        let notes = self.notes();
        Ok(keys.iter().map(|key| notes.known(key).flatten()).collect())
    }

    /// All pairs of a stretch of the map, keys rising: up to 1,024 of them, with up to 1 MiB.
    ///
    /// # Errors
    /// As [`get`](Self::get). [`Error::TooLarge`]: there are more.
    pub async fn scan(&self, mut keys: Keys) -> Result<Vec<Pair>> {
        keys.put_behind(&self.prefix);
        let _in_turn = self.reads.lock().await;
        let scan = Scan { keys: keys.clone(), after: None, limit: COUNTED_MAX };
        let (index, page) = match self.select(Wanted::Page(scan)).await? {
            (index, Selected::Page(page)) => (index, page),
            (_, other) => return Err(unexpected(&other)),
        };
        if page.more {
            let words = format!(
                "more than {COUNTED_MAX} pairs, or 1 MiB of them, cannot be read in a transaction at once"
            );
            return Err(Error::TooLarge(words));
        }
        let count = u32::try_from(page.pairs.len()).unwrap_or(u32::MAX);
        let mut notes = self.notes();
        notes.stretches.push(Condition::Count { keys: keys.clone(), pairs: count..=count, since: index });
        let mut pairs: BTreeMap<Bytes, Pair> =
            page.pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        for (key, value) in notes.written.iter().filter(|(key, _)| keys.contains(key)) {
            match value {
                Some(value) => {
                    _ = pairs.insert(key.clone(), Pair { key: key.clone(), value: value.clone(), version: 0 })
                }
                None => _ = pairs.remove(key),
            }
        }
        let strip =
            |pair: Pair| Pair { key: pair.key.slice(self.prefix.len().min(pair.key.len())..), ..pair };
        Ok(pairs.into_values().map(strip).collect())
    }

    /// Stores `value` under `key` if the attempt succeeds: for ever, also where the key would have gone by itself.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.notes().written.insert(self.key(key), Some(copy(value)));
    }

    /// Removes `key` if the attempt succeeds.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.notes().written.insert(self.key(key), None);
    }

    /// The same attempt, with keys behind the prefix of `clerk`.
    #[cfg(feature = "json")]
    pub(crate) fn within_prefix_of(&self, clerk: &Clerk) -> Self {
        Self { prefix: clerk.prefix.clone(), ..self.clone() }
    }

    fn key(&self, key: impl AsRef<[u8]>) -> Bytes {
        [&self.prefix, key.as_ref()].concat().into()
    }

    /// Reads the state that all earlier reads belong to, as far as they can tell.
    async fn select(&self, wanted: Wanted) -> Result<(u64, Selected)> {
        let conditions = self.notes().conditions();
        let (index, selected) =
            self.clerk.with_deadline(self.budget.left()?).select(Select { conditions, wanted }).await?;
        if selected == Selected::Unmet {
            self.notes().is_stale = true;
            return Err(Error::Contended);
        }
        Ok((index, selected))
    }

    fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Notes {
    /// What this attempt has written or read there.
    fn known(&self, key: &Bytes) -> Option<Option<Versioned>> {
        let own =
            self.written.get(key).map(|value| value.clone().map(|value| Versioned { value, version: 0 }));
        own.or_else(|| self.read.get(key).cloned())
    }
}

impl Clerk {
    /// Runs `body`, which reads and says what to write, and writes that if everything it has read is still so;
    /// otherwise runs it again. So it is done at one point in time, exactly once. All that `body` does besides may be
    /// done several times.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// use raftmap::{Attempt, Error};
    ///
    /// async fn balance(t: &Attempt, name: &str) -> Result<i64, Error> {
    ///     let found = t.get(name).await?;
    ///     Ok(found.and_then(|found| String::from_utf8_lossy(&found.value).parse().ok()).unwrap_or(0))
    /// }
    ///
    /// map.put("alice", "30").await?;
    /// let left = map.transact(|t| async move {
    ///     let (alice, bob) = (balance(&t, "alice").await?, balance(&t, "bob").await?);
    ///     t.put("alice", (alice - 10).to_string());
    ///     t.put("bob", (bob + 10).to_string());
    ///     Ok::<_, Error>(alice - 10)
    /// });
    /// assert_eq!(left.await?, 20);
    /// # Ok(()) }
    /// ```
    ///
    /// A body that returns an error writes nothing, and is not run again unless what it has read had changed.
    ///
    /// # Errors
    /// What `body` returns, and what [`commit`](Self::commit) does. After [`Error::Unknown`] it is not run again, for
    /// its writes may have been done. [`Error::Contended`]: others came first each time until the deadline.
    /// The deadline is that of the whole call, `body` included: [`Error::DeadlineExceeded`].
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Attempt) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut budget = Budget {
            begun: Instant::now(),
            deadline: self.deadline,
            slowest: Duration::ZERO,
            was_contended: false,
        };
        let (clerk, mut pause) =
            (Self { prefix: Bytes::new(), ..self.with_reads(Reads::Newest) }, Duration::from_millis(1));
        loop {
            let (clerk, prefix) = (clerk.with_one_cluster(), self.prefix.clone());
            let attempt = Attempt { clerk, prefix, budget, notes: Arc::default(), reads: Arc::default() };
            let result = body(attempt.clone()).await;
            let transaction = attempt.notes().succeeds_by();
            if let Some(transaction) = transaction {
                let value = result?;
                if transaction.changes_nothing() {
                    return Ok(value);
                }
                let (clerk, sent) = (attempt.clerk.with_deadline(budget.left()?), Instant::now());
                if let Transacted::Done { .. } = clerk.commit(transaction).await? {
                    return Ok(value);
                }
                budget.slowest = budget.slowest.max(sent.elapsed());
            }
            budget.was_contended = true;
            // Not all of those who came too late come again at once.
            let wait = pause.mul_f64((random() % 1_000) as f64 / 1_000.0);
            tokio::time::sleep(wait.min(budget.left()?)).await;
            budget.left()?;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

fn unexpected(selected: &Selected) -> Error {
    Error::Protocol(format!("the server answered another question: {selected:?}"))
}
