//! Reading and writing in one transaction: the reads become its conditions, and where they are not met, because others
//! came first, all begins anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Clerk, Reads, copy, random};
use crate::error::{Error, Result};
use crate::kv::{
    COUNTED_MAX, Condition, Keys, Pair, Scan, Select, Selected, Transacted, Transaction, Versioned, Wanted,
    WantedKey,
};

/// The longest pause between two attempts. The first ones are shorter.
const PAUSE_MAX: Duration = Duration::from_millis(64);

/// One run of what [`Clerk::transact`] was given: reads the map, and collects what is to be written.
///
/// All reads of an attempt belong to one state of the map, and see what the attempt itself has put and deleted. Clones
/// are the same attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    clerk: Clerk,
    notes: Arc<Mutex<Notes>>,
    /// Held by whoever reads: each read names what all before it have found.
    reads: Arc<tokio::sync::Mutex<()>>,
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
        Ok(self.read_keys(vec![copy(key)]).await?.pop().flatten())
    }

    /// As [`get`](Self::get) for several keys, in one round trip.
    ///
    /// # Errors
    /// As [`get`](Self::get) and [`Clerk::get_many`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Versioned>>> {
        self.read_keys(keys.into_iter().map(copy).collect()).await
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
    pub async fn scan(&self, keys: Keys) -> Result<Vec<Pair>> {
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
        Ok(pairs.into_values().collect())
    }

    /// Stores `value` under `key` if the attempt succeeds: for ever, also where the key would have gone by itself.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.notes().written.insert(copy(key), Some(copy(value)));
    }

    /// Removes `key` if the attempt succeeds.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.notes().written.insert(copy(key), None);
    }

    /// Reads the state that all earlier reads belong to, as far as they can tell.
    async fn select(&self, wanted: Wanted) -> Result<(u64, Selected)> {
        let conditions = self.notes().conditions();
        let (index, selected) = self.clerk.select(Select { conditions, wanted }).await?;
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
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Attempt) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let (begun, mut pause) = (Instant::now(), Duration::from_millis(1));
        loop {
            let clerk =
                self.with_reads(Reads::Newest).with_deadline(self.deadline.saturating_sub(begun.elapsed()));
            let attempt =
                Attempt { clerk: clerk.with_one_cluster(), notes: Arc::default(), reads: Arc::default() };
            let result = body(attempt.clone()).await;
            let transaction = attempt.notes().succeeds_by();
            if let Some(transaction) = transaction {
                let value = result?;
                if transaction.changes_nothing() {
                    return Ok(value);
                }
                if let Transacted::Done { .. } = attempt.clerk.commit(transaction).await? {
                    return Ok(value);
                }
            }
            // Not all of those who came too late come again at once.
            let wait = pause.mul_f64((random() % 1_000) as f64 / 1_000.0);
            if begun.elapsed() + wait >= self.deadline {
                return Err(Error::Contended.into());
            }
            tokio::time::sleep(wait).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

fn unexpected(selected: &Selected) -> Error {
    Error::Protocol(format!("the server answered another question: {selected:?}"))
}
