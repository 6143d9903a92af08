//! Typed maps with blocking calls.

use std::ops::RangeBounds;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Attempt, Snapshot};
use crate::errors::LoadError;
use crate::results::Row;
use crate::typed::{self, MapKey, TypedChange, TypedError};
use crate::{Condition, Error, Keys};

type Result<T, E = TypedError> = std::result::Result<T, E>;

wrapper! {
    /// A named map from `K` to `V`, with ordered keys and JSON values: see [`Map::typed`](super::Map::typed). Cheap to clone.
    /// Data that does not match the types gives a [`TypedError`] that names its key.
    TypedMap<K, V>(typed::TypedMap<K, V>)
}

wrapper! {
    /// A [`TypedMap`] as one run of a transaction's closure reads and writes it. Writes are buffered until the commit.
    TypedAttempt<K, V>(typed::TypedAttempt<K, V>)
}

wrapper! {
    /// A [`TypedMap`] at one point in time: see [`TypedMap::snapshot`].
    TypedSnapshot<K, V>(typed::TypedSnapshot<K, V>)
}

wrapper! {
    /// An iterator over the pairs of a range, read page by page. A pair that does not match the types yields an error, and the
    /// iterator continues. Any other error ends it.
    #[must_use = "nothing is read until the iterator is used"]
    TypedPairs<K, V>(typed::TypedPairs<K, V>)
}

wrapper! {
    /// A local copy of a [`TypedMap`] that stays up to date. As an iterator it waits without a time limit for each set of
    /// changes, and ends after the first error.
    TypedMirror<K, V>(typed::TypedMirror<K, V>)
}

impl<K, V> Clone for TypedMap<K, V> {
    fn clone(&self) -> Self {
        self.runtime.wrap_as_blocking(self.inner.clone())
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    forward! { typed::TypedMap;
        /// The value of `key`, or `None` if it is absent.
        wait fn get(key: &K) -> Result<Option<V>>;
        /// The value of `key` and its version, or `None` if it is absent.
        wait fn get_versioned(key: &K) -> Result<Option<(V, u64)>>;
        /// Stores `value` under `key`, and returns its version once it is on disk.
        wait fn put(key: &K, value: &V) -> Result<u64>;
        /// Stores `value` under `key`, which expires after `ttl`. Returns its version once it is on disk.
        wait fn put_for(key: &K, value: &V, ttl: Duration) -> Result<u64>;
        /// Sets `key` to expire `ttl` from now, and returns whether it exists. Its value and version are unchanged.
        wait fn touch(key: &K, ttl: Duration) -> Result<bool>;
        /// The number of pairs in a range, at one point in time. No pair is copied.
        timed fn count(range: impl RangeBounds<K>) -> Result<u64>;
        /// Removes `key`, and returns whether it existed, once the removal is on disk.
        wait fn delete(key: &K) -> Result<bool>;
        /// The first `limit` pairs of a range, in ascending key order.
        wait fn range(range: impl RangeBounds<K>, limit: usize) -> Result<Vec<(K, V)>>;
        /// An iterator over the pairs of a range in ascending key order. It may see writes that happen meanwhile.
        wrap fn pairs(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Iterates over a range in descending key order. Each page shows the map at the time when it is read.
        #[doc(alias("rev", "reverse", "last", "pairs_back"))]
        wrap fn range_back(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// Opens a read snapshot: all its reads see this map as it is now.
        open fn snapshot() -> Result<TypedSnapshot<K, V>>;
        /// Copies this map into the process, and keeps the copy up to date in the background. Returns once it is complete.
        open fn mirror() -> Result<TypedMirror<K, V>>;
        /// The bytes under which `key` is stored, for untyped calls and transactions.
        direct fn key(key: &K) -> Bytes;
        /// The stored keys of a range, for untyped calls such as a watch.
        direct fn keys(range: impl RangeBounds<K>) -> Keys;
    }

    /// Stores any number of rows in constant memory, and returns their number once all are on disk. A row is a pair, or a
    /// `Result` of one. The last value of a repeated key wins.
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

    /// As [`load`](Self::load), and each key expires `ttl` after it is stored.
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

    /// Runs `body` as an optimistic transaction on this map, and returns its result once its writes are on disk. After a conflict
    /// `body` runs again, as in [`Map::transact`](super::Map::transact).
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

    /// This map within `attempt`, for a transaction over several typed maps of one [`Map`](super::Map).
    pub fn during(&self, attempt: &Attempt) -> TypedAttempt<K, V> {
        self.runtime.wrap_as_blocking(self.inner.during(attempt.inner()))
    }

    /// This map in `snapshot`, to read several typed maps of one [`Map`](super::Map) at one point in time.
    pub fn at(&self, snapshot: &Snapshot) -> TypedSnapshot<K, V> {
        self.runtime.wrap_as_blocking(self.inner.at(snapshot.inner()))
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedAttempt<K, V> {
    forward! { typed::TypedAttempt;
        /// The value of `key`, or `None` if it is absent. A later change of the key makes the closure run again.
        wait fn get(key: &K) -> Result<Option<V>>;
        /// All pairs of a range in ascending key order: at most 1,024 pairs and 1 MiB.
        wait fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
        /// The first `count` pairs of a range of any length. A change beyond the last of them is no conflict.
        wait fn first(range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>>;
        /// The last `count` pairs of a range of any length, the highest key first.
        wait fn last(range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>>;
        /// Commits only if `condition` is met. Otherwise the transaction ends with [`Error::Unmet`], and is not retried.
        direct fn when(condition: Condition);
        /// Stores `value` under `key` at the commit, and clears the key's TTL. Fails at once if the value does not fit into JSON.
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

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedSnapshot<K, V> {
    forward! { typed::TypedSnapshot;
        /// The log index of the snapshot's state.
        direct fn index() -> u64;
        /// The value that `key` had, or `None` if it was absent.
        wait fn get(key: &K) -> Result<Option<V>>;
        /// An iterator over the pairs of a range in ascending key order.
        wrap fn range(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// An iterator over the pairs of a range in descending key order.
        wrap fn range_back(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        /// The number of pairs in a range. No pair is copied.
        wait fn count(range: impl RangeBounds<K>) -> Result<u64>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedPairs<K, V> {
    /// Passes each remaining pair to `visit`: see [`TypedPairs::visit`](typed::TypedPairs::visit).
    ///
    /// # Errors
    /// As the iterator. A pair that does not match the types ends the visit.
    pub fn visit(self, visit: impl FnMut(K, V)) -> Result<()> {
        let (inner, decode) = self.inner.into_untyped_visit(visit);
        super::Pairs { inner, runtime: self.runtime }.try_visit(decode)?.map_or(Ok(()), Err)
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
        /// The value of `key` in the local copy. Sends no request.
        direct fn get(key: &K) -> Result<Option<V>>;
        /// The pairs of a range in the local copy, all at one log index. Sends no request.
        direct fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedMirror<K, V> {
    type Item = Result<Vec<Result<TypedChange<K, V>>>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_for_next(&mut self.inner)
    }
}
