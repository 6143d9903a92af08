//! The blocking forms of typed maps, and of their transactions, snapshots, scans, mirrors and watches.
//!
//! A typed map is a key prefix in the map, with keys of type `K` and JSON values of type `V`. All encoding and decoding
//! happens in [`crate::typed`]. Each type here wraps the async type of the same name, and async streams become
//! iterators.
//!
//! The `forward!` macro of the parent module turns each signature into a method that calls the async method of the same
//! name. The word before `fn` says how: `wait` and `timed` block until the result is there, `open` blocks and wraps the
//! result in a blocking type, and `wrap` and `direct` return at once.

use std::ops::RangeBounds;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Attempt, Snapshot};
use crate::errors::LoadError;
use crate::results::{Compared, PushedKey, Row};
use crate::typed::{self, MapKey, TupleKey, TypedChange, TypedError, TypedEvent, TypedView};
use crate::{Condition, Error, Keys};

type Result<T, E = TypedError> = std::result::Result<T, E>;

wrapper! {
    /// A named map from `K` to `V`, with ordered keys and JSON values: see [`Map::typed`](super::Map::typed). Cheap to
    /// clone. Data that does not match the types gives a [`TypedError`] that names its key.
    TypedMap<K, V>(typed::TypedMap<K, V>)
}

wrapper! {
    /// A [`TypedMap`] within one *attempt*, which is one run of a transaction's closure. Writes are buffered until the
    /// commit.
    TypedAttempt<K, V>(typed::TypedAttempt<K, V>)
}

wrapper! {
    /// A [`TypedMap`] at one point in time: see [`TypedMap::snapshot`].
    TypedSnapshot<K, V>(typed::TypedSnapshot<K, V>)
}

wrapper! {
    /// An iterator over the pairs of a range, read page by page. A pair that does not match the types yields an error,
    /// and the iterator continues. Any other error ends it.
    #[must_use = "nothing is read until the iterator is used"]
    TypedPairs<K, V>(typed::TypedPairs<K, V>)
}

wrapper! {
    /// A local copy of a [`TypedMap`] that stays up to date. As an iterator it waits without a time limit for each set
    /// of changes, and ends after the first error.
    TypedMirror<K, V>(typed::TypedMirror<K, V>)
}

wrapper! {
    /// An iterator over all changes of a range, in log order: see [`TypedMap::watch`]. `next` waits without a time
    /// limit. Ends after the first error.
    TypedWatch<K, V>(typed::TypedWatch<K, V>)
}

/// Lets the typed steps of a [`Transaction`](crate::Transaction) take this map.
impl<K, V> AsRef<typed::TypedMap<K, V>> for TypedMap<K, V> {
    fn as_ref(&self) -> &typed::TypedMap<K, V> {
        &self.inner
    }
}

impl<K, V> Clone for TypedMap<K, V> {
    fn clone(&self) -> Self {
        self.runtime.wrap_as_blocking(self.inner.clone())
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    forward! { typed::TypedMap;
        /// Returns the value of `key`, or `None` if it is absent.
        #[doc(alias("contains_key"))]
        wait fn get(key: &K) -> Result<Option<V>>;
        /// Returns the value of `key` and its version, or `None` if it is absent.
        wait fn get_versioned(key: &K) -> Result<Option<(V, u64)>>;
        /// Returns the values of up to 1,024 keys at one point in time, in the order of `keys`.
        wait fn get_many(keys: &[K]) -> Result<Vec<Option<V>>>;
        /// Returns the value of `key` and the time until it expires, or `None` if it is absent.
        wait fn get_with_ttl(key: &K) -> Result<Option<(V, Option<Duration>)>>;
        /// Stores `value` under `key`, and returns its version once it is on disk.
        wait fn put(key: &K, value: &V) -> Result<u64>;
        /// Stores `value` under `key`, which expires after `ttl`. Returns its version once it is on disk.
        wait fn put_for(key: &K, value: &V, ttl: Duration) -> Result<u64>;
        /// Stores `value` only if `key` is at `version`, where 0 means absent. Returns the key's new version, or its
        /// current version if that differs from `version`.
        wait fn compare_and_put(key: &K, version: u64, value: &V) -> Result<Compared>;
        /// Sets `key` to expire `ttl` from now, and returns whether it exists. Its value and version are unchanged.
        wait fn touch(key: &K, ttl: Duration) -> Result<bool>;
        /// Returns the number of pairs in a range, at one point in time. No pair is copied.
        timed fn count(range: impl RangeBounds<K>) -> Result<u64>;
        /// Removes `key`, and returns whether it existed, once the removal is on disk.
        #[doc(alias("remove"))]
        wait fn delete(key: &K) -> Result<bool>;
        /// Removes all keys of a range, however many, and returns their number. This is not atomic.
        #[doc(alias("clear"))]
        wait fn delete_all(range: impl RangeBounds<K>) -> Result<u64>;
        /// Returns the first `limit` pairs of a range, in ascending key order.
        wait fn range(range: impl RangeBounds<K>, limit: usize) -> Result<Vec<(K, V)>>;
        /// Returns an iterator over the pairs of a range in ascending key order. All pairs are of one moment.
        #[doc(alias("iter"))]
        wrap fn pairs(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Iterates over a range in descending key order. All pairs are of one moment.
        #[doc(alias("rev", "reverse", "last", "pairs_back"))]
        wrap fn range_back(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Opens a read snapshot: all its reads see this map as it is now.
        open fn snapshot() -> Result<TypedSnapshot<K, V>>;
        /// Copies this map into the process, and keeps the copy up to date in the background. Returns once it is
        /// complete.
        open fn mirror() -> Result<TypedMirror<K, V>>;
        /// Starts to watch a range, and returns an iterator over its changes after the log index `after`, or from now
        /// on with `None`.
        open fn watch(range: impl RangeBounds<K>, after: Option<u64>) -> Result<TypedWatch<K, V>>;
        /// Returns the bytes under which `key` is stored, for untyped calls and transactions.
        direct fn key(key: &K) -> Bytes;
        /// Returns the stored keys of a range, for untyped calls and transactions.
        direct fn keys(range: impl RangeBounds<K>) -> Keys;
        /// Decodes the bytes of a stored key, such as an untyped call returns.
        direct fn decode_key(key: &[u8]) -> Result<K>;
    }

    /// Stores any number of rows in constant memory, and returns their number once all are on disk. A row is a pair, or
    /// a `Result` of one. The last value of a repeated key wins.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::blocking::Map::open(dir.path())?;
    /// let squares = map.typed::<u64, u64>("squares");
    /// squares.load((0..5_000).map(|number| (number, number * number)))?;
    /// assert_eq!(squares.get(&12)?, Some(144));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`typed::TypedMap::load`].
    pub fn load<R>(&self, rows: impl IntoIterator<Item = R>) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        self.runtime.wait_without_timers(self.inner.load(rows))
    }

    /// Stores rows as [`load`](Self::load) does, and makes each key expire `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_for<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Duration,
    ) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        self.runtime.wait_without_timers(self.inner.load_for(rows, ttl))
    }

    /// Runs `body` as an optimistic transaction on this map, and returns its result once its writes are on disk. After
    /// a conflict `body` runs again, as in [`Map::transact`](super::Map::transact).
    ///
    /// # Errors
    /// As [`Clerk::transact`](crate::Clerk::transact).
    pub fn transact<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&TypedAttempt<K, V>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.runtime.transact(self.inner.clerk(), |attempt| {
            body(&self.runtime.wrap_as_blocking(self.inner.during(&attempt)))
        })
    }

    /// Returns a handle that reads and writes this map within `attempt`, for a transaction over several typed maps of
    /// one [`Map`](super::Map).
    pub fn during(&self, attempt: &Attempt) -> TypedAttempt<K, V> {
        self.runtime.wrap_as_blocking(self.inner.during(attempt.inner()))
    }

    /// Returns a handle that reads this map from `snapshot`, so that several typed maps of one [`Map`](super::Map) can
    /// be read at one point in time.
    pub fn at(&self, snapshot: &Snapshot) -> TypedSnapshot<K, V> {
        self.runtime.wrap_as_blocking(self.inner.at(snapshot.inner()))
    }
}

impl<K: TupleKey, V> TypedMap<K, V> {
    forward! { typed::TypedMap;
        /// Returns the pairs whose keys have `first` as their first part, as a map keyed by the other parts. Sends no
        /// request.
        #[must_use]
        wrap fn within(first: &K::First) -> TypedMap<K::Rest, V>;
    }
}

impl<K: MapKey> TypedMap<K, i64> {
    forward! { typed::TypedMap;
        /// Adds `by` to the value of `key`, and returns the sum once it is on disk. An absent key counts as 0.
        wait fn add(key: &K, by: i64) -> Result<i64>;
        /// Adds `by` to the value of `key`, and returns the sum. If that creates the key, it expires after `ttl`.
        wait fn add_for(key: &K, by: i64, ttl: Duration) -> Result<i64>;
    }
}

impl<V: Serialize + DeserializeOwned> TypedMap<String, V> {
    forward! { typed::TypedMap;
        /// Stores `value` under a new key that sorts after all keys that were pushed before, and returns that key.
        wait fn push(value: &V) -> Result<String>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedAttempt<K, V> {
    forward! { typed::TypedAttempt;
        /// Returns the value of `key`, or `None` if it is absent. A later change of the key makes the closure run
        /// again.
        wait fn get(key: &K) -> Result<Option<V>>;
        /// Returns the values of several keys, in the order of `keys`. Sends one request.
        wait fn get_many(keys: &[K]) -> Result<Vec<Option<V>>>;
        /// Returns all pairs of a range in ascending key order: at most 1,024 pairs and 1 MiB.
        wait fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
        /// Returns the first `count` pairs of a range of any length. A change beyond the last returned pair causes no
        /// conflict.
        wait fn first(range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>>;
        /// Returns the last `count` pairs of a range of any length, the highest key first.
        wait fn last(range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>>;
        /// Commits only if `condition` is met. Otherwise the transaction ends with [`Error::Unmet`], and is not
        /// retried.
        direct fn when(condition: Condition);
        /// Stores `value` under `key` at the commit, and clears the key's TTL. Fails at once if the value does not fit
        /// into JSON.
        direct fn put(key: &K, value: &V) -> Result<()>;
        /// Stores `value` under `key` at the commit. The key expires after `ttl`.
        direct fn put_for(key: &K, value: &V, ttl: Duration) -> Result<()>;
        /// Stores `value` under `key` at the commit, and keeps the key's TTL.
        direct fn replace(key: &K, value: &V) -> Result<()>;
        /// Sets `key`, if it exists, to expire `ttl` after the commit.
        direct fn touch(key: &K, ttl: Duration);
        /// Removes the TTL of `key` at the commit, so that it never expires.
        direct fn keep(key: &K);
        /// Removes `key` at the commit, if it exists.
        direct fn delete(key: &K);
        /// Removes all keys of a range at the commit. The range may hold at most 1,024.
        direct fn clear(range: impl RangeBounds<K>);
    }
}

impl<K: TupleKey, V> TypedAttempt<K, V> {
    forward! { typed::TypedAttempt;
        /// Returns a handle to the pairs whose keys have `first` as their first part, within the same attempt.
        #[must_use]
        wrap fn within(first: &K::First) -> TypedAttempt<K::Rest, V>;
    }
}

impl<K: MapKey> TypedAttempt<K, i64> {
    forward! { typed::TypedAttempt;
        /// Adds `by` to the value of `key` at the commit. The key is not read, so other writers of it cause no
        /// conflict.
        direct fn add(key: &K, by: i64);
        /// Adds `by` to the value of `key` at the commit. If that creates the key, it expires after `ttl`.
        direct fn add_for(key: &K, by: i64, ttl: Duration);
    }
}

impl<V: Serialize + DeserializeOwned> TypedAttempt<String, V> {
    forward! { typed::TypedAttempt;
        /// Stores `value` under a new key that sorts after all pushed keys. After the commit, [`TypedMap::decode_key`]
        /// decodes the new key.
        direct fn push(value: &V) -> Result<PushedKey>;
        /// Stores `value` under a new key that sorts after all pushed keys, and expires after `ttl`.
        direct fn push_for(value: &V, ttl: Duration) -> Result<PushedKey>;
    }
}

impl<K: TupleKey, V> TypedSnapshot<K, V> {
    forward! { typed::TypedSnapshot;
        /// Returns a handle to the pairs whose keys have `first` as their first part, at the same point in time.
        #[must_use]
        wrap fn within(first: &K::First) -> TypedSnapshot<K::Rest, V>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedSnapshot<K, V> {
    forward! { typed::TypedSnapshot;
        /// Returns the log index of the snapshot's state.
        direct fn index() -> u64;
        /// Returns the value that `key` had, or `None` if it was absent.
        wait fn get(key: &K) -> Result<Option<V>>;
        /// Returns the values that up to 1,024 keys had, in the order of `keys`. Sends one request.
        wait fn get_many(keys: &[K]) -> Result<Vec<Option<V>>>;
        /// Returns an iterator over the pairs of a range in ascending key order.
        wrap fn range(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Returns an iterator over the pairs of a range in descending key order.
        wrap fn range_back(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Returns the number of pairs in a range. No pair is copied.
        wait fn count(range: impl RangeBounds<K>) -> Result<u64>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedPairs<K, V> {
    /// Passes each remaining pair to `visit`: see [`TypedPairs::visit`](typed::TypedPairs::visit).
    ///
    /// # Errors
    /// Fails with the first error that the iterator would yield. A pair that does not match the types ends the visit.
    pub fn visit(mut self, visit: impl FnMut(K, V)) -> Result<()> {
        if !self.runtime.wait_may_run_replica(self.inner.check())? {
            return Ok(());
        }
        let (inner, decode) = self.inner.into_untyped_visit(visit);
        let pairs = super::Pairs { inner, runtime: self.runtime };
        match pairs.try_visit(decode)? {
            Some(mismatch) => Err(mismatch),
            None => Ok(()),
        }
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedPairs<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_may_run_replica(self.inner.next())
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMirror<K, V> {
    forward! { typed::TypedMirror;
        /// Returns the value of `key` in the local copy. Sends no request.
        direct fn get(key: &K) -> Result<Option<V>>;
        /// Returns the pairs of a range in the local copy, all at one log index. Sends no request.
        direct fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
        /// Returns the local copy at one log index, for several reads of one state. Sends no request, and copies
        /// nothing.
        direct fn view() -> Result<TypedView<K, V>, Error>;
        /// Returns how long ago the copy was last confirmed to be current: up to five seconds in a healthy cluster.
        direct fn age() -> Duration;
        /// Waits until the copy includes everything up to the log index `index`, such as the version of the caller's
        /// own write.
        timed fn reached(index: u64) -> Result<(), Error>;
    }

    /// Waits for the next changes, and returns `None` if there are none within `timeout`. A changed pair that does not
    /// match the types is an error in the list, and does not hide the other changes.
    ///
    /// # Errors
    /// As [`typed::TypedMirror::changed`].
    #[allow(clippy::type_complexity, reason = "this is the iterator's item, and an alias would hide that")]
    pub fn next_timeout(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<Vec<Result<TypedChange<K, V>>>>, Error> {
        // The wait may move to another thread, so the changes are decoded after it: `K` and `V` need not be `Send`.
        let update = self.runtime.wait_with_timeout(timeout, self.inner.mirror.changed()).transpose()?;
        Ok(update.map(|update| self.inner.decode_update(update)))
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedMirror<K, V> {
    type Item = Result<Vec<Result<TypedChange<K, V>>>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_for_next(&mut self.inner)
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedWatch<K, V> {
    /// Returns the next event, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// As [`typed::TypedWatch::next`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<TypedEvent<K, V>>, Error> {
        // The wait may move to another thread, so the event is decoded after it: `K` and `V` need not be `Send`.
        let event = self.runtime.wait_with_timeout(timeout, self.inner.watch.next()).transpose()?;
        Ok(event.map(|event| self.inner.decode_event(event)))
    }

    /// Returns the next event up to the log `index`, or `None` once all changes up to that index have been returned.
    ///
    /// # Errors
    /// As [`typed::TypedWatch::next_until`].
    pub fn next_until(&mut self, index: u64) -> Result<Option<TypedEvent<K, V>>, Error> {
        let event = self.runtime.wait_with_timers(self.inner.watch.next_until(index))?;
        Ok(event.map(|event| self.inner.decode_event(event)))
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedWatch<K, V> {
    type Item = Result<TypedEvent<K, V>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_for_next(&mut self.inner)
    }
}
