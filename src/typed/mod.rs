//! Typed maps: ordered maps from `K` to `V`, stored in the map of bytes.
//!
//! A [`TypedMap`] has a name, and owns the keys that begin with that name and a slash. The rest of each key is the
//! typed key, in an encoding that preserves its order (see [`MapKey`]). Values are stored as JSON. For example, a map
//! `tags` from `String` to `u32` stores the pair `("red", 7)` as the key `tags/red` with the value `7`.
//!
//! All of this happens in the client: each call encodes its arguments, makes the untyped call on a [`Clerk`], and
//! decodes the result. The servers know nothing of types, so a value that does not match them is noticed only when it is
//! read. The name and the type of the key are recorded, and each handle checks them before its first call.

mod finite;
mod key;
mod load;
mod naming;
pub(crate) mod queue;
mod record;
mod snapshot;
mod transaction;
mod views;
mod watch;

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_process::error::{apply, debug_with_message};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::key::{MapKey, TupleKey};
#[doc(hidden)]
pub use self::naming::stored_key;
use self::record::{Access, MapName};
pub use self::snapshot::{TypedPairs, TypedSnapshot};
pub use self::views::{TypedAttempt, TypedMirror, TypedView};
pub use self::watch::{TypedChange, TypedEvent, TypedWatch};
use crate::results::{Compared, WithTtl};
use crate::{Clerk, Error, Keys, Versioned};

type Result<T, E = TypedError> = std::result::Result<T, E>;

/// Why a call on a [`TypedMap`] failed.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum TypedError {
    /// The underlying untyped call failed.
    #[error(transparent)]
    Call(#[from] Error),
    /// A stored value does not deserialize to the map's type, or a new value cannot be stored as JSON. Nothing was
    /// written.
    #[error("the value of `{}` does not fit this map's type as JSON", naming::name_of_key(key, source))]
    Value {
        /// The encoded key, including the map's name.
        key: Bytes,
        /// The JSON error. Unless the key is plain text, this is a data error whose message begins with the key.
        source: serde_json::Error,
    },
    /// A key under this map's name does not decode as the map's key type.
    #[error("`{}` is not a key of this map's type: give each map its own name", key.escape_ascii())]
    Key {
        /// The encoded key, including the map's name.
        key: Bytes,
    },
    /// The map was written with another key type. The call had no effect.
    #[error(
        "the typed map `{name}` has keys of {}, not `{asked}`: open it with its old type, and copy its pairs to a map with a new \
         name; `delete_all(..)` then frees the old name",
        stored.as_ref().map_or("another type".into(), |stored| format!("the type `{stored}`"))
    )]
    #[non_exhaustive]
    KeyType {
        /// The map's name, after the prefix of its client.
        name: String,
        /// The recorded [shape](MapKey::key_shape), or `None` if the map has no record and its keys do not decode.
        stored: Option<String>,
        /// The shape of this handle's keys.
        asked: String,
    },
    /// The name of one typed map continues that of another after a slash. The call had no effect.
    #[error(
        "the keys of the typed map `{inner}` lie among those of `{outer}`: give it a name that does not begin with `{outer}/`; if \
         it has been used, copy its pairs there, and call `delete_all(..)` on `{inner}`"
    )]
    #[non_exhaustive]
    Overlap {
        /// The shorter name, after the prefix of its client.
        outer: String,
        /// The longer name.
        inner: String,
    },
}

impl TypedError {
    /// Returns whether the write may have been applied, or may still be applied: see [`Error::is_in_doubt`].
    pub fn is_in_doubt(&self) -> bool {
        match self {
            Self::Call(error) => error.is_in_doubt(),
            Self::Value { .. } | Self::Key { .. } | Self::KeyType { .. } | Self::Overlap { .. } => false,
        }
    }

    /// Returns whether the call had no effect, and may succeed after a pause: see [`Error::is_retryable`].
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Call(error) => error.is_retryable(),
            Self::Value { .. } | Self::Key { .. } | Self::KeyType { .. } | Self::Overlap { .. } => false,
        }
    }
}

/// A named map from `K` to `V`: see [`Clerk::typed`]. Cheap to clone. Each call works and fails like the same call of
/// [`Clerk`], or fails with a [`TypedError`] that names the key whose data does not match the types.
#[derive(Debug)]
pub struct TypedMap<K, V> {
    /// The client that makes the untyped calls.
    clerk: Clerk,
    /// The bytes with which every stored key begins: the name, a slash, and the key parts that [`within`](Self::within)
    /// has fixed.
    prefix: Bytes,
    /// `prefix` as errors show it, with a slash after each part.
    readable_prefix: Arc<str>,
    /// The name and the key type of the whole map.
    name: Arc<MapName>,
    types: PhantomData<fn(K) -> V>,
}

impl<K, V> Clone for TypedMap<K, V> {
    fn clone(&self) -> Self {
        Self {
            clerk: self.clerk.clone(),
            prefix: self.prefix.clone(),
            readable_prefix: self.readable_prefix.clone(),
            name: self.name.clone(),
            types: PhantomData,
        }
    }
}

/// Lets the typed steps of a [`Transaction`](crate::Transaction) accept both async and blocking typed maps.
impl<K, V> AsRef<Self> for TypedMap<K, V> {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// # Typed maps
impl Clerk {
    /// Returns the typed map whose keys have `name` and a slash as their prefix. Needs the feature `json`.
    ///
    /// The handle's first call checks its name and key type with an extra read, so keep the handle. Both are recorded at the
    /// map's first write. A second typed map whose name continues this one, as `orders/old` does `orders`, is refused.
    ///
    /// A map has no record if it was imported, or written by a release before 0.9.0. It
    /// gets one at the first write of a new handle. Until then, only a key type that cannot decode the stored keys is noticed.
    /// Such maps may overlap, and both stay readable. Once the longer name has a record, a call on the shorter one that would
    /// reach its keys fails with [`TypedError::Overlap`]. To end an overlap, copy the map with the longer name to a new
    /// name, and delete its old pairs.
    ///
    /// If the keys consist of integers and strings, `raftmap get` and `raftmap delete` accept a key as an error names it.
    /// Other commands take and show the encoded key.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let tags = map.typed::<u64, Vec<String>>("tags");
    /// tags.put(&7, &vec!["green".into()]).await?;
    /// assert_eq!(tags.range(..10, 100).await?, [(7, vec!["green".to_owned()])]);
    /// # Ok(()) }
    /// ```
    pub fn typed<K: MapKey, V: Serialize + DeserializeOwned>(&self, name: &str) -> TypedMap<K, V> {
        let prefix = format!("{name}/");
        let readable_prefix = prefix.as_str().into();
        let name = MapName::new::<K>(self, &prefix);
        TypedMap { clerk: self.clone(), prefix: prefix.into(), readable_prefix, name, types: PhantomData }
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Returns the value of `key`, or `None` if the key is absent.
    #[doc(alias("contains_key"))]
    pub async fn get(&self, key: &K) -> Result<Option<V>> {
        let key = self.key(key);
        self.check_key(Access::Read, &key).await?;
        self.decode_if_found(&key, self.clerk.get(&key).await?.as_ref())
    }

    /// Returns the value of `key` and its version, or `None` if the key is absent. The version is the log index of the
    /// key's last change.
    pub async fn get_versioned(&self, key: &K) -> Result<Option<(V, u64)>> {
        let key = self.key(key);
        self.check_key(Access::Read, &key).await?;
        let Some(found) = self.clerk.get(&key).await? else { return Ok(None) };
        Ok(Some((self.decode_value(&key, &found.value)?, found.version)))
    }

    /// Returns the values of up to 1,024 keys at one point in time, in the order of `keys`.
    pub async fn get_many(&self, keys: &[K]) -> Result<Vec<Option<V>>> {
        let keys = self.encode_keys(keys);
        self.check_keys(&keys).await?;
        let (_index, found) = self.clerk.get_many(&keys).await?;
        self.decode_all_found(&keys, &found)
    }

    /// Returns the value of `key` and the time until it expires, or `None` if the key is absent. The time is `None` if
    /// the key has no TTL.
    pub async fn get_with_ttl(&self, key: &K) -> Result<Option<(V, Option<Duration>)>> {
        let key = self.key(key);
        self.check_key(Access::Read, &key).await?;
        let found = self.clerk.get_with_ttl([&key]).await?.pop().flatten();
        let Some(WithTtl { found, left }) = found else { return Ok(None) };
        Ok(Some((self.decode_value(&key, &found.value)?, left)))
    }

    /// Stores `value` under `key`, and returns the key's new version.
    pub async fn put(&self, key: &K, value: &V) -> Result<u64> {
        let key = self.key(key);
        let json = self.encode_value(&key, value)?;
        self.check_key(Access::Write, &key).await?;
        Ok(self.clerk.put(&key, json).await?)
    }

    /// Stores `value` under `key`, which expires after `ttl`. Returns the key's new version.
    #[doc(alias("put_with_ttl", "setex"))]
    pub async fn put_for(&self, key: &K, value: &V, ttl: Duration) -> Result<u64> {
        let key = self.key(key);
        let json = self.encode_value(&key, value)?;
        self.check_key(Access::Write, &key).await?;
        Ok(self.clerk.put_for(&key, json, ttl).await?)
    }

    /// Stores `value` only if `key` is at `version`, where 0 means absent, as [`Clerk::compare_and_put`].
    pub async fn compare_and_put(&self, key: &K, version: u64, value: &V) -> Result<Compared> {
        let key = self.key(key);
        let json = self.encode_value(&key, value)?;
        self.check_key(Access::Write, &key).await?;
        Ok(self.clerk.compare_and_put(&key, version, json).await?)
    }

    /// Sets `key` to expire `ttl` from now, and returns whether it exists. Its value and version are unchanged.
    pub async fn touch(&self, key: &K, ttl: Duration) -> Result<bool> {
        let key = self.key(key);
        self.check_key(Access::Read, &key).await?;
        Ok(self.clerk.touch(key, ttl).await?)
    }

    /// Returns the number of pairs in a range, as [`Clerk::count`].
    pub fn count<R: RangeBounds<K>>(
        &self,
        range: R,
    ) -> impl Future<Output = Result<u64>> + Send + use<K, V, R> {
        let map = self.clone();
        let keys = self.keys(range);
        async move {
            map.check(Access::Read, || keys.clone()).await?;
            Ok(map.clerk.count(keys).await?)
        }
    }

    /// Removes `key`, and returns whether it existed.
    #[doc(alias("remove"))]
    pub async fn delete(&self, key: &K) -> Result<bool> {
        let key = self.key(key);
        self.check_key(Access::Read, &key).await?;
        Ok(self.clerk.delete(key).await?)
    }

    /// Removes all keys of a range, and returns their number. Like [`Clerk::delete_all`], this call is not atomic.
    ///
    /// With the range `..`, it also frees the map's name for another key type.
    #[doc(alias("clear"))]
    pub async fn delete_all(&self, range: impl RangeBounds<K>) -> Result<u64> {
        let is_all = matches!((range.start_bound(), range.end_bound()), (Bound::Unbounded, Bound::Unbounded));
        let keys = self.keys(range);
        self.check(Access::Read, || keys.clone()).await?;
        let deleted = self.clerk.delete_all(keys).await?;
        if is_all {
            self.remove_record().await.map_err(|error| crate::Error::from(error).after_writes(deleted))?;
        }
        Ok(deleted)
    }

    /// Returns the first `limit` pairs of a range, in ascending key order. They are of one moment, as for
    /// [`Clerk::pairs`].
    pub async fn range(&self, range: impl RangeBounds<K>, limit: usize) -> Result<Vec<(K, V)>> {
        self.pairs(range).limit(limit).into_vec().await
    }

    /// Returns the bytes under which `key` is stored, for untyped calls and transactions on the client that created
    /// this map.
    pub fn key(&self, key: &K) -> Bytes {
        let mut bytes = self.prefix.to_vec();
        key.write_last(&mut bytes);
        bytes.into()
    }

    /// Returns the stored keys that correspond to `range`, for untyped calls and transactions on the client that
    /// created this map.
    pub fn keys(&self, range: impl RangeBounds<K>) -> Keys {
        // `Keys::Range` includes its start and excludes its end. The lowest key above a given key is that key followed
        // by a zero.
        let successor = |key| Bytes::from([&self.key(key)[..], &[0]].concat());

        let start = match range.start_bound() {
            Bound::Included(key) => self.key(key),
            Bound::Excluded(key) => successor(key),
            Bound::Unbounded => self.prefix.clone(),
        };
        let end = match range.end_bound() {
            Bound::Included(key) => Some(successor(key)),
            Bound::Excluded(key) => Some(self.key(key)),
            Bound::Unbounded => Keys::Prefix(self.prefix.clone()).end_key(),
        };

        Keys::Range { start, end }
    }

    /// Decodes a stored key, such as an untyped call returns. This is the inverse of [`key`](Self::key).
    pub fn decode_key(&self, key: &[u8]) -> Result<K> {
        key.strip_prefix(&self.prefix[..])
            .and_then(K::read_last)
            .ok_or_else(|| TypedError::Key { key: Bytes::copy_from_slice(key) })
    }

    /// Returns the client that makes this map's untyped calls.
    pub(crate) fn clerk(&self) -> &Clerk {
        &self.clerk
    }

    /// Fails unless a call may read the stored keys `keys`.
    async fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        // One check covers most calls, and spares an empty map one for each key.
        match self.check(Access::Read, || Keys::prefix(&self.prefix)).await {
            Err(TypedError::Overlap { .. }) => {}
            checked => return checked,
        }
        for key in keys {
            self.check_key(Access::Read, key).await?;
        }
        Ok(())
    }

    fn encode_keys(&self, keys: &[K]) -> Vec<Bytes> {
        keys.iter().map(|key| self.key(key)).collect()
    }

    /// Decodes a stored key, which includes this map's prefix, and its JSON value.
    fn decode_pair(&self, key: &[u8], value: &[u8]) -> Result<(K, V)> {
        Ok((self.decode_key(key)?, self.decode_value(key, value)?))
    }
}

impl<K: TupleKey, V> TypedMap<K, V> {
    /// Returns the pairs whose keys have `first` as their first part, as a map keyed by the other parts. Sends no
    /// request.
    ///
    /// The result has all calls of a typed map, and stores under the same keys as this one. Call `within` again to fix
    /// the second part too. A part matches as a whole: the pairs within `"a"` do not include those of `"ab"`.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// let sales = map.typed::<(String, u16, u8), u32>("sales"); // by shop, year and month
    /// sales.put(&("york".into(), 2026, 5), &70).await?;
    /// sales.put(&("yorkshire".into(), 2026, 5), &900).await?;
    ///
    /// let york = sales.within(&"york".into());
    /// assert_eq!(york.range(.., 100).await?, [((2026, 5), 70)]);
    /// assert_eq!(york.within(&2026).range(4..=6, 100).await?, [(5, 70)]);
    /// # Ok(()) }
    /// ```
    ///
    /// Only the first part can be fixed, so a part of another type does not compile:
    ///
    /// ```compile_fail,E0308
    /// fn of_year(sales: &raftmap::typed::TypedMap<(String, u16, u8), u32>) {
    ///     let _ = sales.within(&2026_u16);
    /// }
    /// ```
    #[doc(alias("prefix", "scan_prefix", "starts_with"))]
    #[must_use]
    pub fn within(&self, first: &K::First) -> TypedMap<K::Rest, V> {
        // `write` ends the part with its delimiter, so the encoding of no other first part begins with these bytes.
        let mut prefix = self.prefix.to_vec();
        first.write(&mut prefix);

        let readable_prefix = format!("{}{}/", self.readable_prefix, first.readable_key()).into();
        let name = self.name.clone();
        TypedMap {
            clerk: self.clerk.clone(),
            prefix: prefix.into(),
            readable_prefix,
            name,
            types: PhantomData,
        }
    }
}

/// Counters. The JSON of an `i64` is the decimal number on which [`Clerk::add`] works.
impl<K: MapKey> TypedMap<K, i64> {
    /// Adds `by` to the value of `key`, and returns the sum. An absent key counts as 0.
    pub async fn add(&self, key: &K, by: i64) -> Result<i64> {
        let key = self.key(key);
        self.check_key(Access::Write, &key).await?;
        Ok(self.clerk.add(key, by).await?)
    }

    /// Adds `by` to the value of `key`, and returns the sum. If that creates the key, the key expires after `ttl`.
    pub async fn add_for(&self, key: &K, by: i64, ttl: Duration) -> Result<i64> {
        let key = self.key(key);
        self.check_key(Access::Write, &key).await?;
        Ok(self.clerk.add_for(key, by, ttl).await?)
    }
}

/// Queues. The keys that [`Clerk::push`] makes are strings of hexadecimal digits.
impl<V: Serialize + DeserializeOwned> TypedMap<String, V> {
    /// Stores `value` under a new key that sorts after all keys that were pushed before, and returns that key.
    pub async fn push(&self, value: &V) -> Result<String> {
        let json = self.encode_value(&self.prefix, value)?;
        self.check_key(Access::Write, &self.prefix).await?;
        let key = self.clerk.push(&self.prefix, json).await?;
        self.decode_key(&key)
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Encodes `value` as JSON, and refuses a value that could not be read back. `key` is only for the error.
    fn encode_value(&self, key: &[u8], value: &V) -> Result<Vec<u8>> {
        // JSON would store `null` for a NaN or an infinity.
        let json = value.serialize(finite::FiniteFloatCheck).and_then(|()| serde_json::to_vec(value));
        let json = json.map_err(|source| self.value_error(key, source))?;

        // A value that serializes may still fail to deserialize.
        self.decode_value(key, &json)?;
        Ok(json)
    }

    /// Decodes a JSON value. `key` is only for the error.
    fn decode_value(&self, key: &[u8], json: &[u8]) -> Result<V> {
        serde_json::from_slice(json).map_err(|source| self.value_error(key, source))
    }

    /// Decodes the result of reading `key`, where `None` means that the key is absent.
    fn decode_if_found(&self, key: &[u8], found: Option<&Versioned>) -> Result<Option<V>> {
        found.map(|found| self.decode_value(key, &found.value)).transpose()
    }

    /// Decodes the results of reading several keys. `found` has one entry for each of `keys`, in the same order.
    fn decode_all_found(&self, keys: &[Bytes], found: &[Option<Versioned>]) -> Result<Vec<Option<V>>> {
        keys.iter().zip(found).map(|(key, found)| self.decode_if_found(key, found.as_ref())).collect()
    }
}
