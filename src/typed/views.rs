//! Typed maps in transactions and in mirrors.
//!
//! - A [`TypedAttempt`] reads and writes a typed map within an *attempt*, which is one run of the closure of an
//!   optimistic transaction. Its writes are buffered until the commit.
//! - A [`TypedMirror`] is a local copy of a typed map, which a watch keeps up to date. A [`TypedView`] is the state of
//!   that copy at one log index.
//!
//! Each type wraps its untyped counterpart, together with the [`TypedMap`] that encodes the keys and decodes the
//! results.

use std::ops::RangeBounds;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::{Access, only};
use super::{MapKey, Result, TupleKey, TypedChange, TypedMap};
use crate::results::{PushedKey, Update, View};
use crate::{Attempt, Condition, Error, Keys, Mirror};

/// A [`TypedMap`] within one [`Attempt`] of a transaction. Writes are buffered until the commit, and fail at once if
/// the value cannot be stored as JSON.
#[derive(Debug)]
pub struct TypedAttempt<K, V> {
    map: TypedMap<K, V>,
    attempt: Attempt,
}

/// A local copy of a [`TypedMap`] that stays up to date.
#[derive(Debug)]
pub struct TypedMirror<K, V> {
    map: TypedMap<K, V>,
    pub(crate) mirror: Mirror,
}

/// The pairs of a [`TypedMirror`] at one log index. Its calls send no request.
#[derive(Debug)]
pub struct TypedView<K, V> {
    map: TypedMap<K, V>,
    view: View,
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Runs `body` as an optimistic transaction on this map, and returns its result once its writes are committed. If
    /// something that `body` read has changed meanwhile, `body` runs again. See
    /// [`Clerk::transact`](crate::Clerk::transact).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let stock = map.typed::<u32, i64>("stock");
    /// stock.transact(async |t| t.put(&1, &(t.get(&1).await?.unwrap_or(10) - 1))).await?;
    /// assert_eq!(stock.get(&1).await?, Some(9));
    /// # Ok(()) }
    /// ```
    pub async fn transact<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        mut body: impl FnMut(TypedAttempt<K, V>) -> F,
    ) -> Result<T, E> {
        self.clerk.transact(|attempt| body(self.during(&attempt))).await
    }

    /// Returns a handle that reads and writes this map within `attempt`, for a transaction over several maps. An
    /// attempt on another map fails with [`Error::OtherMap`].
    pub fn during(&self, attempt: &Attempt) -> TypedAttempt<K, V> {
        TypedAttempt { map: self.clone(), attempt: attempt.within_prefix_of(&self.clerk) }
    }

    /// Copies this whole typed map into the process, and keeps the copy up to date in the background. See
    /// [`Clerk::mirror`](crate::Clerk::mirror).
    pub async fn mirror(&self) -> Result<TypedMirror<K, V>> {
        self.check(Access::Watch, || Keys::prefix(&self.prefix)).await?;
        Ok(TypedMirror { map: self.clone(), mirror: self.clerk.mirror(Keys::prefix(&self.prefix)).await? })
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedAttempt<K, V> {
    /// Returns the value of `key`, or `None` if the key is absent. See [`Attempt::get`].
    pub async fn get(&self, key: &K) -> Result<Option<V>> {
        let key = self.map.key(key);
        self.map.check_key(Access::Read, &key).await?;
        self.map.decode_if_found(&key, self.attempt.get(&key).await?.as_ref())
    }

    /// Returns the values of several keys, in the order of `keys`. See [`Attempt::get_many`].
    pub async fn get_many(&self, keys: &[K]) -> Result<Vec<Option<V>>> {
        let keys = self.map.encode_keys(keys);
        self.map.check_keys(&keys).await?;
        self.map.decode_all_found(&keys, &self.attempt.get_many(&keys).await?)
    }

    /// Returns all pairs of a range in ascending key order: at most 1,024 pairs and 1 MiB. See [`Attempt::range`].
    pub async fn range(&self, range: impl RangeBounds<K>) -> Result<Vec<(K, V)>> {
        self.decode(self.attempt.range(self.checked_keys(self.map.keys(range)).await?).await?)
    }

    /// Returns the first `count` pairs of a range of any length. See [`Attempt::first`].
    pub async fn first(&self, range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>> {
        self.decode(self.attempt.first(self.checked_keys(self.map.keys(range)).await?, count).await?)
    }

    /// Returns the last `count` pairs of a range of any length, the highest key first. See [`Attempt::last`].
    pub async fn last(&self, range: impl RangeBounds<K>, count: usize) -> Result<Vec<(K, V)>> {
        self.decode(self.attempt.last(self.checked_keys(self.map.keys(range)).await?, count).await?)
    }

    /// Returns `keys` if they may be read.
    async fn checked_keys(&self, keys: Keys) -> Result<Keys> {
        self.map.check(Access::Read, || keys.clone()).await?;
        Ok(keys)
    }

    /// Makes the commit fail unless `keys` may be written.
    fn check_at_commit(&self, keys: impl FnOnce() -> Keys) {
        if let Some(check) = self.map.deferred_check(Access::Write, keys) {
            self.attempt.check_with(check.for_commit());
        }
    }

    /// Returns the stored key for a write of `key`.
    fn written_key(&self, key: &K) -> Bytes {
        let key = self.map.key(key);
        self.check_at_commit(|| only(&key));
        key
    }

    /// Decodes `pairs`, and fails at the first pair that does not match the types.
    fn decode(&self, pairs: Vec<crate::Pair>) -> Result<Vec<(K, V)>> {
        pairs.iter().map(|pair| self.map.decode_pair(&pair.key, &pair.value)).collect()
    }

    /// Stores `value` under `key` at the commit, and clears the key's TTL. See [`Attempt::put`].
    pub fn put(&self, key: &K, value: &V) -> Result<()> {
        let key = self.written_key(key);
        let json = self.map.encode_value(&key, value)?;
        self.attempt.put(&key, json);
        Ok(())
    }

    /// Stores `value` under `key` at the commit. The key expires after `ttl`. See [`Attempt::put_for`].
    pub fn put_for(&self, key: &K, value: &V, ttl: Duration) -> Result<()> {
        let key = self.written_key(key);
        let json = self.map.encode_value(&key, value)?;
        self.attempt.put_for(&key, json, ttl);
        Ok(())
    }

    /// Stores `value` under `key` at the commit, and keeps the key's TTL. See [`Attempt::replace`].
    pub fn replace(&self, key: &K, value: &V) -> Result<()> {
        let key = self.written_key(key);
        let json = self.map.encode_value(&key, value)?;
        self.attempt.replace(&key, json);
        Ok(())
    }

    /// Sets `key`, if it exists, to expire `ttl` after the commit. See [`Attempt::touch`].
    pub fn touch(&self, key: &K, ttl: Duration) {
        self.attempt.touch(self.written_key(key), ttl);
    }

    /// Removes the TTL of `key` at the commit, so that the key never expires. See [`Attempt::keep`].
    pub fn keep(&self, key: &K) {
        self.attempt.keep(self.written_key(key));
    }

    /// Removes all keys of a range at the commit. See [`Attempt::clear`].
    pub fn clear(&self, range: impl RangeBounds<K>) {
        let keys = self.map.keys(range);
        self.check_at_commit(|| keys.clone());
        self.attempt.clear(keys);
    }

    /// Makes the commit depend on `condition`. See [`Attempt::when`].
    pub fn when(&self, condition: Condition) {
        self.attempt.when(condition);
    }

    /// Removes `key` at the commit, if it exists. See [`Attempt::delete`].
    pub fn delete(&self, key: &K) {
        self.attempt.delete(self.written_key(key));
    }
}

impl<K: TupleKey, V> TypedAttempt<K, V> {
    /// Returns a handle to the pairs whose keys have `first` as their first part, within the same attempt. See
    /// [`TypedMap::within`].
    #[must_use]
    pub fn within(&self, first: &K::First) -> TypedAttempt<K::Rest, V> {
        TypedAttempt { map: self.map.within(first), attempt: self.attempt.clone() }
    }
}

impl<K: MapKey> TypedAttempt<K, i64> {
    /// Adds `by` to the value of `key` at the commit, without reading the key. See [`Attempt::add`].
    pub fn add(&self, key: &K, by: i64) {
        self.attempt.add(self.written_key(key), by);
    }

    /// Adds `by` to the value of `key` at the commit. If that creates the key, the key expires after `ttl`. See
    /// [`Attempt::add_for`].
    pub fn add_for(&self, key: &K, by: i64, ttl: Duration) {
        self.attempt.add_for(self.written_key(key), by, ttl);
    }
}

impl<V: Serialize + DeserializeOwned> TypedAttempt<String, V> {
    /// Stores `value` under a new key that sorts after all pushed keys. After the commit, [`TypedMap::decode_key`]
    /// decodes the new key. See [`Attempt::push`].
    pub fn push(&self, value: &V) -> Result<PushedKey> {
        let prefix = &self.map.prefix;
        let json = self.map.encode_value(prefix, value)?;
        self.check_at_commit(|| only(prefix));
        Ok(self.attempt.push(prefix, json))
    }

    /// Stores `value` as [`push`](Self::push) does, under a new key that expires after `ttl`.
    pub fn push_for(&self, value: &V, ttl: Duration) -> Result<PushedKey> {
        let prefix = &self.map.prefix;
        let json = self.map.encode_value(prefix, value)?;
        self.check_at_commit(|| only(prefix));
        Ok(self.attempt.push_for(prefix, json, ttl))
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMirror<K, V> {
    /// Returns the local copy at one log index, for several reads of one state. See [`Mirror::view`].
    pub fn view(&self) -> Result<TypedView<K, V>, Error> {
        Ok(TypedView { map: self.map.clone(), view: self.mirror.view()? })
    }

    /// Returns the value of `key` in the local copy. Sends no request.
    pub fn get(&self, key: &K) -> Result<Option<V>> {
        self.view()?.get(key)
    }

    /// Returns the pairs of a range, all at one log index. Sends no request.
    pub fn range(&self, range: impl RangeBounds<K>) -> Result<Vec<(K, V)>> {
        self.view()?.range(range)
    }

    /// Waits for the changes since the previous call, or since the initial copy. A changed pair that does not match the
    /// types is an error in the list, and does not hide the other changes. See [`Mirror::changed`].
    pub async fn changed(&mut self) -> Result<Vec<Result<TypedChange<K, V>>>, Error> {
        self.mirror.changed().await.map(|update| self.decode_update(update))
    }

    /// Decodes the changes in an update of the untyped mirror.
    pub(crate) fn decode_update(&self, update: Update) -> Vec<Result<TypedChange<K, V>>> {
        self.map.decode_changes(&update.changes)
    }

    /// Waits until the copy includes everything up to the log index `index`. See [`Mirror::reached`].
    pub async fn reached(&self, index: u64) -> Result<(), Error> {
        self.mirror.reached(index).await
    }

    /// Returns how long ago the copy was last confirmed to be current. See [`Mirror::age`].
    pub fn age(&self) -> Duration {
        self.mirror.age()
    }

    /// Returns the underlying untyped mirror.
    pub fn bytes(&self) -> &Mirror {
        &self.mirror
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedView<K, V> {
    /// Returns the log index of the view's state.
    pub fn index(&self) -> u64 {
        self.view.index()
    }

    /// Returns the value of `key`, or `None` if the key is absent.
    pub fn get(&self, key: &K) -> Result<Option<V>> {
        let key = self.map.key(key);
        self.map.decode_if_found(&key, self.view.get(&key))
    }

    /// Returns the pairs of a range in ascending key order.
    pub fn range(&self, range: impl RangeBounds<K>) -> Result<Vec<(K, V)>> {
        self.view
            .range(self.map.keys(range))
            .map(|(key, found)| self.map.decode_pair(key, &found.value))
            .collect()
    }
}

impl<K: TupleKey, V> TypedView<K, V> {
    /// Returns a view of the pairs whose keys have `first` as their first part, at the same log index. See
    /// [`TypedMap::within`].
    #[must_use]
    pub fn within(&self, first: &K::First) -> TypedView<K::Rest, V> {
        TypedView { map: self.map.within(first), view: self.view.clone() }
    }
}

/// Yields the results of [`TypedMirror::changed`]. Ends after the first error.
impl<K: MapKey, V: Serialize + DeserializeOwned> Stream for TypedMirror<K, V> {
    type Item = Result<Vec<Result<TypedChange<K, V>>>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.mirror).poll_next(context).map_ok(|update| self.decode_update(update))
    }
}
