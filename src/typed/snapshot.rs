//! Range scans and read snapshots of typed maps.
//!
//! [`TypedPairs`] streams the pairs of a range. [`TypedSnapshot`] reads a typed map from a *read snapshot*, a past
//! state of the whole map that a node holds for a client. Both wrap their untyped counterpart, together with the
//! [`TypedMap`] that encodes the keys and decodes the results.

use std::ops::{ControlFlow, RangeBounds};
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::Access;
use super::{MapKey, Result, TupleKey, TypedError, TypedMap};
use crate::results::PairRef;
use crate::results::Pairs;
use crate::{Keys, Snapshot};

/// A [`TypedMap`] at one point in time. Each call works and fails like the same call of [`Snapshot`].
#[derive(Debug)]
pub struct TypedSnapshot<K, V> {
    map: TypedMap<K, V>,
    snapshot: Snapshot,
}

/// A stream of the pairs in a range of a [`TypedMap`], which wraps the untyped [`Pairs`]. A pair that does not match
/// the types yields an error, and the stream continues.
#[derive(Debug)]
#[must_use = "nothing is read until the stream is polled"]
pub struct TypedPairs<K, V> {
    map: TypedMap<K, V>,
    pairs: Pairs,
    check: PendingCheck,
    /// Whether the check has failed, which ends the stream.
    is_refused: bool,
}

/// The check of the map's name that must pass before a stream yields a pair. The mutex only makes the stream `Sync`.
struct PendingCheck(Option<Mutex<CheckFuture>>);

type CheckFuture = Pin<Box<dyn Future<Output = Result<()>> + Send>>;

impl std::fmt::Debug for PendingCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.is_some().fmt(f)
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Returns a stream of the pairs of a range in ascending key order. Like [`Clerk::pairs`](crate::Clerk::pairs), the
    /// stream shows one moment, and sees no later write.
    #[doc(alias("iter"))]
    pub fn pairs(&self, range: impl RangeBounds<K>) -> TypedPairs<K, V> {
        self.stream(range, |keys| self.clerk.pairs(keys))
    }

    /// Returns a stream like that of [`pairs`](Self::pairs), in descending key order.
    #[doc(alias("rev", "reverse", "last", "pairs_back"))]
    pub fn range_back(&self, range: impl RangeBounds<K>) -> TypedPairs<K, V> {
        self.stream(range, |keys| self.clerk.range_back(keys))
    }

    /// Wraps the untyped stream that `open` returns for the stored keys of `range`.
    fn stream(&self, range: impl RangeBounds<K>, open: impl FnOnce(Keys) -> Pairs) -> TypedPairs<K, V> {
        let keys = self.keys(range);
        let check = self.deferred_check(Access::Read, || keys.clone());
        let check = check.map(|check| Mutex::new(Box::pin(check.run(self.clerk.clone())) as CheckFuture));
        TypedPairs { map: self.clone(), pairs: open(keys), check: PendingCheck(check), is_refused: false }
    }

    /// Opens a read snapshot, whose reads all see this map as it is now. See
    /// [`Clerk::snapshot`](crate::Clerk::snapshot).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let scores = map.typed::<u32, String>("scores");
    /// scores.put(&70, &"ada".into()).await?;
    /// scores.put(&900, &"bob".into()).await?;
    /// let best = scores.snapshot().await?.range_back(..).limit(1).into_vec().await?;
    /// assert_eq!(best, [(900, "bob".to_owned())]);
    /// # Ok(()) }
    /// ```
    pub async fn snapshot(&self) -> Result<TypedSnapshot<K, V>> {
        Ok(self.at(&self.clerk.snapshot().await?))
    }

    /// Returns a handle that reads this map from `snapshot`, so that several maps can be read at one point in time. Reads
    /// from a snapshot of another map fail with [`Error::OtherMap`](crate::Error::OtherMap).
    pub fn at(&self, snapshot: &Snapshot) -> TypedSnapshot<K, V> {
        TypedSnapshot { map: self.clone(), snapshot: snapshot.within_prefix_of(&self.clerk) }
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedSnapshot<K, V> {
    /// Returns the log index of the snapshot's state. See [`Snapshot::index`].
    pub fn index(&self) -> u64 {
        self.snapshot.index()
    }

    /// Returns the value that `key` had, or `None` if the key was absent. See [`Snapshot::get`].
    pub async fn get(&self, key: &K) -> Result<Option<V>> {
        let key = self.map.key(key);
        self.map.check_key(Access::Read, &key).await?;
        self.map.decode_if_found(&key, self.snapshot.get(&key).await?.as_ref())
    }

    /// Returns the values that up to 1,024 keys had, in the order of `keys`. See [`Snapshot::get_many`].
    pub async fn get_many(&self, keys: &[K]) -> Result<Vec<Option<V>>> {
        let keys = self.map.encode_keys(keys);
        self.map.check_keys(&keys).await?;
        self.map.decode_all_found(&keys, &self.snapshot.get_many(&keys).await?)
    }

    /// Returns a stream of the pairs of a range in ascending key order. See [`Snapshot::range`].
    pub fn range(&self, range: impl RangeBounds<K>) -> TypedPairs<K, V> {
        self.map.stream(range, |keys| self.snapshot.range(keys))
    }

    /// Returns a stream of the pairs of a range in descending key order. See [`Snapshot::range_back`].
    pub fn range_back(&self, range: impl RangeBounds<K>) -> TypedPairs<K, V> {
        self.map.stream(range, |keys| self.snapshot.range_back(keys))
    }

    /// Returns the number of pairs in a range. See [`Snapshot::count`].
    pub async fn count(&self, range: impl RangeBounds<K>) -> Result<u64> {
        let keys = self.map.keys(range);
        self.map.check(Access::Read, || keys.clone()).await?;
        Ok(self.snapshot.count(keys).await?)
    }
}

impl<K: TupleKey, V> TypedSnapshot<K, V> {
    /// Returns a handle to the pairs whose keys have `first` as their first part, at the same point in time. See
    /// [`TypedMap::within`].
    #[must_use]
    pub fn within(&self, first: &K::First) -> TypedSnapshot<K::Rest, V> {
        TypedSnapshot { map: self.map.within(first), snapshot: self.snapshot.clone() }
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedPairs<K, V> {
    /// Makes the stream end after at most `pairs` pairs. See [`Pairs::limit`].
    pub fn limit(self, pairs: usize) -> Self {
        Self { pairs: self.pairs.limit(pairs), ..self }
    }

    /// Returns the next pair, or `None` at the end of the range. See [`Pairs::next`].
    pub async fn next(&mut self) -> Option<Result<(K, V)>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Passes each remaining pair to `visit`, decoding it without first copying its bytes. See [`Pairs::visit`].
    ///
    /// # Errors
    /// As [`next`](Self::next). A pair that does not match the types ends the visit.
    pub async fn visit(mut self, visit: impl FnMut(K, V)) -> Result<()> {
        if !self.check().await? {
            return Ok(());
        }
        let (pairs, decode) = self.into_untyped_visit(visit);
        match pairs.try_visit(decode).await? {
            Some(mismatch) => Err(mismatch),
            None => Ok(()),
        }
    }

    /// Waits for the check of the map's name, which must precede [`into_untyped_visit`](Self::into_untyped_visit).
    /// Returns `false` if the stream has already ended with a refusal.
    pub(crate) async fn check(&mut self) -> Result<bool> {
        std::future::poll_fn(|context| self.poll_check(context)).await?;
        Ok(!self.is_refused)
    }

    fn poll_check(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let Some(check) = &mut self.check.0 else { return Poll::Ready(Ok(())) };
        let checked = ready!(check.get_mut().unwrap_or_else(PoisonError::into_inner).as_mut().poll(context));
        self.check.0 = None;
        self.is_refused = checked.is_err();
        Poll::Ready(checked)
    }

    /// Returns the untyped stream, and a visitor for it that decodes each pair and passes the result to `visit`. The
    /// visitor breaks with an error at a pair that does not match the types.
    pub(crate) fn into_untyped_visit(
        self,
        mut visit: impl FnMut(K, V),
    ) -> (Pairs, impl FnMut(PairRef<'_>) -> ControlFlow<TypedError>) {
        let Self { map, pairs, .. } = self;
        let decode = move |pair: PairRef<'_>| match map.decode_pair(pair.key, pair.value) {
            Ok((key, value)) => {
                visit(key, value);
                ControlFlow::Continue(())
            }
            Err(mismatch) => ControlFlow::Break(mismatch),
        };
        (pairs, decode)
    }

    /// Collects all remaining pairs, or returns the first error. See [`Pairs::into_vec`].
    pub async fn into_vec(mut self) -> Result<Vec<(K, V)>> {
        let mut pairs = Vec::new();
        while let Some(pair) = self.next().await {
            pairs.push(pair?);
        }
        Ok(pairs)
    }
}

impl<K: MapKey, V: Serialize + DeserializeOwned> Stream for TypedPairs<K, V> {
    type Item = Result<(K, V)>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_refused {
            return Poll::Ready(None);
        }
        ready!(self.poll_check(context))?;
        let pair = ready!(Pin::new(&mut self.pairs).poll_next(context)?);
        Poll::Ready(pair.map(|pair| self.map.decode_pair(&pair.key, &pair.value)))
    }
}
