//! Typed maps with blocking calls.

use std::ops::RangeBounds;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Attempt, Snapshot};
use crate::typed::{self, MapKey, TypedChange, TypedError};
use crate::{Condition, Error, Keys};

type Result<T, E = TypedError> = std::result::Result<T, E>;

wrapper! {
    /// As [`typed::TypedMap`].
    TypedMap<K, V>(typed::TypedMap<K, V>)
}

wrapper! {
    /// As [`typed::TypedAttempt`].
    TypedAttempt<K, V>(typed::TypedAttempt<K, V>)
}

wrapper! {
    /// As [`typed::TypedSnapshot`].
    TypedSnapshot<K, V>(typed::TypedSnapshot<K, V>)
}

wrapper! {
    /// An iterator over the pairs of a range, as [`typed::TypedPairs`].
    #[must_use = "nothing is read until the iterator is used"]
    TypedPairs<K, V>(typed::TypedPairs<K, V>)
}

wrapper! {
    /// As [`typed::TypedMirror`], and an iterator over its changes.
    TypedMirror<K, V>(typed::TypedMirror<K, V>)
}

impl<K, V> Clone for TypedMap<K, V> {
    fn clone(&self) -> Self {
        self.runtime.wrap(self.inner.clone())
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    forward! { typed::TypedMap;
        wait fn get(key: &K) -> Result<Option<V>>;
        wait fn get_versioned(key: &K) -> Result<Option<(V, u64)>>;
        wait fn put(key: &K, value: &V) -> Result<u64>;
        wait fn put_for(key: &K, value: &V, ttl: Duration) -> Result<u64>;
        wait fn delete(key: &K) -> Result<bool>;
        wait fn range(range: impl RangeBounds<K>, limit: usize) -> Result<Vec<(K, V)>>;
        wrap fn pairs(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        open fn snapshot() -> Result<TypedSnapshot<K, V>>;
        open fn mirror() -> Result<TypedMirror<K, V>>;
        direct fn key(key: &K) -> Bytes;
        direct fn keys(range: impl RangeBounds<K>) -> Keys;
    }

    /// As [`typed::TypedMap::transact`].
    ///
    /// # Errors
    /// As [`Clerk::transact`](crate::Clerk::transact).
    pub fn transact<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&TypedAttempt<K, V>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.runtime
            .wait(self.inner.transact(|attempt| std::future::ready(body(&self.runtime.wrap(attempt)))))
    }

    /// As [`typed::TypedMap::during`].
    pub fn during(&self, attempt: &Attempt) -> TypedAttempt<K, V> {
        self.runtime.wrap(self.inner.during(attempt.inner()))
    }

    /// As [`typed::TypedMap::at`].
    pub fn at(&self, snapshot: &Snapshot) -> TypedSnapshot<K, V> {
        self.runtime.wrap(self.inner.at(snapshot.inner()))
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedAttempt<K, V> {
    forward! { typed::TypedAttempt;
        wait fn get(key: &K) -> Result<Option<V>>;
        wait fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
        direct fn when(condition: Condition);
        direct fn put(key: &K, value: &V) -> Result<()>;
        direct fn put_for(key: &K, value: &V, ttl: Duration) -> Result<()>;
        direct fn replace(key: &K, value: &V) -> Result<()>;
        direct fn touch(key: &K, ttl: Duration);
        direct fn keep(key: &K);
        direct fn delete(key: &K);
        direct fn clear(range: impl RangeBounds<K>);
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedSnapshot<K, V> {
    forward! { typed::TypedSnapshot;
        direct fn index() -> u64;
        wait fn get(key: &K) -> Result<Option<V>>;
        wrap fn range(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        wrap fn range_back(range: impl RangeBounds<K>) -> TypedPairs<K, V>;
        wait fn count(range: impl RangeBounds<K>) -> Result<u64>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedPairs<K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.next(&mut self.inner)
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMirror<K, V> {
    forward! { typed::TypedMirror;
        direct fn get(key: &K) -> Result<Option<V>>;
        direct fn range(range: impl RangeBounds<K>) -> Result<Vec<(K, V)>>;
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Iterator for TypedMirror<K, V> {
    type Item = Result<Vec<Result<TypedChange<K, V>>>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.next(&mut self.inner)
    }
}
