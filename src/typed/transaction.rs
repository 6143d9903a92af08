//! The typed conditions and steps of a [`Transaction`].
//!
//! Each one is its untyped namesake with an encoded key and value. The key also gets the prefix of the typed map's own client at
//! once, and the committing client adds none. Otherwise a step for one tenant's map could end up under another tenant's prefix.

use std::ops::{RangeBounds, RangeInclusive};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{MapKey, Result, TypedMap, encode_value};
use crate::{Condition, Transaction};

/// Typed conditions and steps, which need the feature `json`. Each takes an async or a blocking typed map, and they mix with the
/// untyped ones.
///
/// ```
/// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
/// # let map = raftmap::Node::open(dir.path()).await?;
/// use raftmap::{Error, Transaction};
///
/// let (names, ids) = (map.typed::<u64, String>("names"), map.typed::<String, u64>("ids"));
/// let ada = "ada".to_owned();
/// let sign_up = Transaction::new().when_absent(&ids, &ada).put_in(&ids, &ada, &7)?.put_in(&names, &7, &ada)?;
/// map.apply(sign_up.clone()).await?;
/// assert!(matches!(map.apply(sign_up).await, Err(Error::Unmet { condition: 0, .. })));
/// # Ok(()) }
/// ```
///
/// A typed part names the keys of its map, whatever [prefix](crate::Clerk::within) the committing client has. A transaction that
/// was serialized forgets this: commit it with a client that has no prefix.
///
/// # Errors
/// The methods that take a value fail with [`TypedError::Value`](super::TypedError::Value) if it cannot be stored as JSON. The
/// transaction is then dropped, so its earlier steps cannot be committed without this one.
impl Transaction {
    /// Adds the condition that `key` does not exist.
    #[must_use]
    pub fn when_absent<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().when(Condition::absent(map.key(key))))
    }

    /// Adds the condition that `key` exists.
    #[must_use]
    pub fn when_present<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().when(Condition::present(map.key(key))))
    }

    /// Adds the condition that `key` has this version, as from [`TypedMap::get_versioned`]. Version 0 means absent.
    #[must_use]
    pub fn when_at<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        version: u64,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().when(Condition::at(map.key(key), version)))
    }

    /// Adds the condition that `key` holds the JSON of `value`, byte for byte. Equal values can have different JSON, as those of a
    /// `HashMap` or of an earlier form of the type do: compare their [versions](Self::when_at) instead.
    pub fn when_holds<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(map, Self::new().when(Condition::holds(&key, encode_value(&key, value)?))))
    }

    /// Adds the condition that the number of keys in `range` is within `pairs`, and that none has a version above `since`, as
    /// [`Condition::Count`]. With `u64::MAX` as `since`, only the number matters.
    #[must_use]
    pub fn when_count<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        range: impl RangeBounds<K>,
        pairs: RangeInclusive<u32>,
        since: u64,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().when(Condition::Count { keys: map.keys(range), pairs, since }))
    }

    /// As [`put`](Self::put), in a typed map.
    pub fn put_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(map, Self::new().put(&key, encode_value(&key, value)?)))
    }

    /// As [`put_for`](Self::put_for), in a typed map.
    pub fn put_for_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
        ttl: Duration,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(map, Self::new().put_for(&key, encode_value(&key, value)?, ttl)))
    }

    /// As [`replace`](Self::replace), in a typed map.
    pub fn replace_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(map, Self::new().replace(&key, encode_value(&key, value)?)))
    }

    /// As [`delete`](Self::delete), in a typed map.
    #[must_use]
    pub fn delete_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().delete(map.key(key)))
    }

    /// As [`clear`](Self::clear), in a typed map.
    #[must_use]
    pub fn clear_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        range: impl RangeBounds<K>,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().clear(map.keys(range)))
    }

    /// As [`touch`](Self::touch), in a typed map.
    #[must_use]
    pub fn touch_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        ttl: Duration,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().touch(map.key(key), ttl))
    }

    /// As [`keep`](Self::keep), in a typed map.
    #[must_use]
    pub fn keep_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().keep(map.key(key)))
    }

    /// As [`add`](Self::add), in a typed map of counters.
    #[must_use]
    pub fn add_in<K: MapKey>(self, map: &impl AsRef<TypedMap<K, i64>>, key: &K, by: i64) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().add(map.key(key), by))
    }

    /// As [`add_for`](Self::add_for), in a typed map of counters.
    #[must_use]
    pub fn add_for_in<K: MapKey>(
        self,
        map: &impl AsRef<TypedMap<K, i64>>,
        key: &K,
        by: i64,
        ttl: Duration,
    ) -> Self {
        let map = map.as_ref();
        self.with_parts_in(map, Self::new().add_for(map.key(key), by, ttl))
    }

    /// As [`push`](Self::push), in a typed map. See [`pushed_keys_in`](Self::pushed_keys_in).
    pub fn push_in<V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<String, V>>,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        Ok(self.with_parts_in(map, Self::new().push(&map.prefix, encode_value(&map.prefix, value)?)))
    }

    /// As [`push_for`](Self::push_for), in a typed map.
    pub fn push_for_in<V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<String, V>>,
        value: &V,
        ttl: Duration,
    ) -> Result<Self> {
        let map = map.as_ref();
        Ok(self.with_parts_in(map, Self::new().push_for(&map.prefix, encode_value(&map.prefix, value)?, ttl)))
    }

    /// The keys that the typed push steps create in `map`, in their order, if the transaction is committed at `version`.
    pub fn pushed_keys_in<V>(&self, map: &impl AsRef<TypedMap<String, V>>, version: u64) -> Vec<String> {
        let map = map.as_ref();
        let prefix = [map.clerk.key_prefix(), &map.prefix].concat();
        let keys = self.pushed_keys(version);
        keys.iter().filter_map(|key| String::read_last(key.strip_prefix(&prefix[..])?)).collect()
    }

    /// Appends `parts`, whose keys are those that the client of `map` uses.
    fn with_parts_in<K, V>(self, map: &TypedMap<K, V>, parts: Self) -> Self {
        self.with_absolute_parts(map.clerk.key_prefix(), parts)
    }
}
