//! Watches of typed maps, and the changes that watches and mirrors report.
//!
//! A [`TypedWatch`] wraps an untyped [`Watch`], and decodes each changed pair into a [`TypedChange`]. A mirror, which
//! keeps a local copy of the map, reports its changes with the same type. Every change is decoded on its own, so one
//! pair of the wrong type does not end the stream.

use std::ops::RangeBounds;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::Access;
use super::{MapKey, Result, TypedMap};
use crate::results::{Change, Event};
use crate::{Error, Watch};

/// A stream of all changes of a range of a [`TypedMap`], in log order. Dropping it ends the watch.
#[derive(Debug)]
pub struct TypedWatch<K, V> {
    map: TypedMap<K, V>,
    pub(crate) watch: Watch,
}

/// An event of a [`TypedWatch`].
#[derive(Debug)]
#[non_exhaustive]
pub enum TypedEvent<K, V> {
    /// One log entry has changed watched keys.
    Changes {
        /// The entry's log index, which is the version of the values that it stored.
        index: u64,
        /// The changes. A pair that does not match the types yields its own error, and does not hide the other changes.
        changes: Vec<Result<TypedChange<K, V>>>,
    },
    /// Changes may have been missed, so read the range again. [`Event::Gap`] lists the causes.
    Gap {
        /// All changes up to this index were delivered.
        after: u64,
        /// The index after which the watch continues.
        until: u64,
    },
}

/// The change of one key of a [`TypedMap`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TypedChange<K, V> {
    /// The key.
    pub key: K,
    /// The previous value, if there was one that matches the map's type. Always `None` from a watch, which keeps no
    /// copy.
    pub before: Option<V>,
    /// The new value, or `None` if the key was removed.
    pub now: Option<V>,
    /// Whether the key was removed because its TTL ran out.
    pub expired: bool,
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Watches a range for changes after the log index `after`, or from now on with `None`, as
    /// [`Clerk::watch`](crate::Clerk::watch).
    pub fn watch<R: RangeBounds<K>>(
        &self,
        range: R,
        after: Option<u64>,
    ) -> impl Future<Output = Result<TypedWatch<K, V>>> + Send + use<K, V, R> {
        // The range is encoded before the future exists, so that the future is `Send` for any type of key.
        let map = self.clone();
        let keys = self.keys(range);
        async move {
            map.check(Access::Watch, || keys.clone()).await?;
            Ok(TypedWatch { watch: map.clerk.watch(keys, after).await?, map })
        }
    }

    /// Decodes untyped changes of this map's keys, with a separate result for each change.
    pub(super) fn decode_changes(&self, changes: &[Change]) -> Vec<Result<TypedChange<K, V>>> {
        changes.iter().map(|change| self.decode_change(change)).collect()
    }

    /// Decodes one change. Fails if the key or the new value does not match the types.
    fn decode_change(&self, Change { key, before, now, expired }: &Change) -> Result<TypedChange<K, V>> {
        Ok(TypedChange {
            key: self.decode_key(key)?,
            // Ignore an old value of the wrong type: a write that replaces it is still a valid change.
            before: self.decode_if_found(key, before.as_ref()).ok().flatten(),
            now: self.decode_if_found(key, now.as_ref())?,
            expired: *expired,
        })
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedWatch<K, V> {
    /// Waits for the next event, without a time limit. See [`Watch::next`].
    pub async fn next(&mut self) -> Result<TypedEvent<K, V>, Error> {
        self.watch.next().await.map(|event| self.decode_event(event))
    }

    /// Returns the next event up to the log `index`, or `None` once all changes up to that index have been returned. See
    /// [`Watch::next_until`].
    pub async fn next_until(&mut self, index: u64) -> Result<Option<TypedEvent<K, V>>, Error> {
        Ok(self.watch.next_until(index).await?.map(|event| self.decode_event(event)))
    }

    /// Decodes an event of the untyped watch.
    pub(crate) fn decode_event(&self, event: Event) -> TypedEvent<K, V> {
        match event {
            Event::Changes { index, changes } => {
                TypedEvent::Changes { index, changes: self.map.decode_changes(&changes) }
            }
            Event::Gap { after, until } => TypedEvent::Gap { after, until },
        }
    }
}

/// Yields the results of [`TypedWatch::next`]. Ends after the first error.
impl<K: MapKey, V: Serialize + DeserializeOwned> Stream for TypedWatch<K, V> {
    type Item = Result<TypedEvent<K, V>, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.watch).poll_next(context).map_ok(|event| self.decode_event(event))
    }
}
