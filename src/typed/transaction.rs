//! The typed conditions and steps of a [`Transaction`].
//!
//! Each method encodes its key and value, and adds the untyped condition or step of the same name.
//!
//! A client may have a key prefix of its own (`Clerk::within`), which it normally adds to all keys of a transaction
//! when it commits. Typed parts are an exception: their keys get the prefix of the typed map's client at once, and the
//! committing client adds none. Otherwise a step for one tenant's map could end up under another tenant's prefix.

use std::ops::{RangeBounds, RangeInclusive};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::{Access, only};
use super::{MapKey, Result, TypedMap};
use crate::{Condition, Keys, Transaction};

/// Typed conditions and steps, which need the feature `json`. Each method takes an async or a blocking typed map. One
/// transaction may have both typed and untyped parts.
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
/// A typed condition or step always refers to the keys of its map, whatever [prefix](crate::Clerk::within) the
/// committing client has. The client of another map refuses it with [`Error::OtherMap`](crate::Error::OtherMap). A
/// transaction that was serialized loses both protections, so commit it with a client that has no prefix.
///
/// The commit also checks the name and the key type of each typed map. A refusal is an
/// [`Error::Other`](crate::Error::Other) that holds a [`TypedError`](super::TypedError).
///
/// # Errors
/// The methods that take a value fail with [`TypedError::Value`](super::TypedError::Value) if it cannot be stored as
/// JSON. The transaction is then dropped, so its earlier steps cannot be committed without this one.
impl Transaction {
    /// Adds the condition that `key` does not exist.
    #[must_use]
    pub fn when_absent<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Read, || only(&key), Self::new().when(Condition::absent(&key)))
    }

    /// Adds the condition that `key` exists.
    #[must_use]
    pub fn when_present<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Read, || only(&key), Self::new().when(Condition::present(&key)))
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
        let key = map.key(key);
        self.with_parts_in(map, Access::Read, || only(&key), Self::new().when(Condition::at(&key, version)))
    }

    /// Adds the condition that `key` holds the JSON of `value`, byte for byte.
    ///
    /// Equal values can have different JSON, for example if they contain a `HashMap` or were written with an earlier
    /// form of the type. Compare [versions](Self::when_at) in such cases.
    pub fn when_holds<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(
            map,
            Access::Read,
            || only(&key),
            Self::new().when(Condition::holds(&key, map.encode_value(&key, value)?)),
        ))
    }

    /// Adds the condition that the number of keys in `range` is within `pairs`, and that none has a version above
    /// `since`, as [`Condition::Count`]. With `u64::MAX` as `since`, only the number matters.
    #[must_use]
    pub fn when_count<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        range: impl RangeBounds<K>,
        pairs: RangeInclusive<u32>,
        since: u64,
    ) -> Self {
        let map = map.as_ref();
        let keys = map.keys(range);
        self.with_parts_in(
            map,
            Access::Read,
            || keys.clone(),
            Self::new().when(Condition::Count { keys: keys.clone(), pairs, since }),
        )
    }

    /// Adds a step that stores `value` under `key` and clears the key's TTL, like [`put`](Self::put).
    pub fn put_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(
            map,
            Access::Write,
            || only(&key),
            Self::new().put(&key, map.encode_value(&key, value)?),
        ))
    }

    /// Adds a step that stores `value` under `key`, which expires after `ttl`, like [`put_for`](Self::put_for).
    pub fn put_for_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
        ttl: Duration,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(
            map,
            Access::Write,
            || only(&key),
            Self::new().put_for(&key, map.encode_value(&key, value)?, ttl),
        ))
    }

    /// Adds a step that stores `value` under `key` and keeps the key's TTL, like [`replace`](Self::replace).
    pub fn replace_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        let key = map.key(key);
        Ok(self.with_parts_in(
            map,
            Access::Write,
            || only(&key),
            Self::new().replace(&key, map.encode_value(&key, value)?),
        ))
    }

    /// Adds a step that removes `key`, like [`delete`](Self::delete).
    #[must_use]
    pub fn delete_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Write, || only(&key), Self::new().delete(&key))
    }

    /// Adds a step that removes all keys of a range, like [`clear`](Self::clear).
    #[must_use]
    pub fn clear_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        range: impl RangeBounds<K>,
    ) -> Self {
        let map = map.as_ref();
        let keys = map.keys(range);
        self.with_parts_in(map, Access::Write, || keys.clone(), Self::new().clear(keys.clone()))
    }

    /// Adds a step that sets `key` to expire after `ttl`, like [`touch`](Self::touch).
    #[must_use]
    pub fn touch_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
        ttl: Duration,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Write, || only(&key), Self::new().touch(&key, ttl))
    }

    /// Adds a step that removes the TTL of `key`, like [`keep`](Self::keep).
    #[must_use]
    pub fn keep_in<K: MapKey, V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<K, V>>,
        key: &K,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Write, || only(&key), Self::new().keep(&key))
    }

    /// Adds a step that adds `by` to the counter under `key`, like [`add`](Self::add).
    #[must_use]
    pub fn add_in<K: MapKey>(self, map: &impl AsRef<TypedMap<K, i64>>, key: &K, by: i64) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Write, || only(&key), Self::new().add(&key, by))
    }

    /// Adds a step that adds `by` to the counter under `key`, like [`add_for`](Self::add_for). If the step creates the
    /// key, the key expires after `ttl`.
    #[must_use]
    pub fn add_for_in<K: MapKey>(
        self,
        map: &impl AsRef<TypedMap<K, i64>>,
        key: &K,
        by: i64,
        ttl: Duration,
    ) -> Self {
        let map = map.as_ref();
        let key = map.key(key);
        self.with_parts_in(map, Access::Write, || only(&key), Self::new().add_for(&key, by, ttl))
    }

    /// Adds a step that stores `value` under a new key that sorts after all pushed keys, like [`push`](Self::push).
    /// After the commit, [`pushed_keys_in`](Self::pushed_keys_in) returns the new key.
    pub fn push_in<V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<String, V>>,
        value: &V,
    ) -> Result<Self> {
        let map = map.as_ref();
        Ok(self.with_parts_in(
            map,
            Access::Write,
            || only(&map.prefix),
            Self::new().push(&map.prefix, map.encode_value(&map.prefix, value)?),
        ))
    }

    /// Adds a step that pushes `value` under a new key that expires after `ttl`, like [`push_for`](Self::push_for).
    pub fn push_for_in<V: Serialize + DeserializeOwned>(
        self,
        map: &impl AsRef<TypedMap<String, V>>,
        value: &V,
        ttl: Duration,
    ) -> Result<Self> {
        let map = map.as_ref();
        Ok(self.with_parts_in(
            map,
            Access::Write,
            || only(&map.prefix),
            Self::new().push_for(&map.prefix, map.encode_value(&map.prefix, value)?, ttl),
        ))
    }

    /// Returns the keys that the typed push steps create in `map` if the transaction is committed at `version`. The
    /// keys are in the order of the steps.
    pub fn pushed_keys_in<V>(&self, map: &impl AsRef<TypedMap<String, V>>, version: u64) -> Vec<String> {
        let map = map.as_ref();
        let prefix = [map.clerk.key_prefix(), &map.prefix].concat();

        // Keep only the keys under this map's prefix: the transaction may push to other maps too.
        let keys = self.pushed_keys(version);
        keys.iter().filter_map(|key| String::read_last(key.strip_prefix(&prefix[..])?)).collect()
    }

    /// Appends the conditions and steps of `parts`, with their keys under the prefix of the client of `map`. `keys` are
    /// the stored keys that they use.
    fn with_parts_in<K, V>(
        self,
        map: &TypedMap<K, V>,
        access: Access,
        keys: impl FnOnce() -> Keys,
        parts: Self,
    ) -> Self {
        let whole = self.with_absolute_parts(map.clerk.key_prefix(), parts).owned_by(map.clerk.as_owner());
        match map.deferred_check(access, keys) {
            Some(check) => whole.checked_with(check.for_commit()),
            None => whole,
        }
    }
}
