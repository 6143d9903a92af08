//! Bulk loads of typed maps.
//!
//! A typed load encodes the caller's rows one by one, and feeds them to the client's untyped load. If that load stops
//! early, its error lists the pairs that were not stored, so that the caller can resume. This module decodes those
//! pairs back into the caller's types.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::record::Access;
use super::{MapKey, Result, TypedError, TypedMap};
use crate::errors::{BulkLoadStopCause, LoadError};
use crate::results::Row;

/// Why a row could not be encoded. The untyped load treats either case as an error of its iterator.
enum LoadRowFailure<E, P> {
    /// The caller's iterator yielded this error.
    Row(E),
    /// The value of this pair cannot be stored as JSON. The pair is kept, to be handed back to the caller.
    Value(P, TypedError),
}

impl<K: MapKey, V: Serialize + DeserializeOwned> TypedMap<K, V> {
    /// Stores any number of rows in constant memory, and returns their number, as [`Clerk::load`](crate::Clerk::load).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// let squares = map.typed::<u64, u64>("squares");
    /// assert_eq!(squares.load((0..5_000).map(|number| (number, number * number))).await?, 5_000);
    /// assert_eq!(squares.get(&12).await?, Some(144));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`Clerk::load`](crate::Clerk::load). A value that cannot be stored as JSON ends the load with an
    /// [`Error::Other`](crate::Error::Other) that holds a [`TypedError`].
    pub async fn load<R>(&self, rows: impl IntoIterator<Item = R>) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        self.load_with_ttl(rows, None).await
    }

    /// Stores rows as [`load`](Self::load) does, and makes each key expire `ttl` after it is stored.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub async fn load_for<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Duration,
    ) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        self.load_with_ttl(rows, Some(ttl)).await
    }

    /// Encodes and stores `rows`, each with the TTL `ttl` if there is one.
    async fn load_with_ttl<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Option<Duration>,
    ) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        if let Err(error) = self.check(Access::Write, || self.keys(..)).await {
            let cause = BulkLoadStopCause::Map(error.into());
            return Err(LoadError { stored: 0, unstored: Vec::new(), in_doubt: 0, cause, later: None });
        }

        let encoded = rows.into_iter().map(|row| {
            let pair = row.into_pair().map_err(LoadRowFailure::Row)?;
            let key = self.key(&pair.0);
            match self.encode_value(&key, &pair.1) {
                Ok(json) => Ok((key, json)),
                Err(error) => Err(LoadRowFailure::Value(pair, error)),
            }
        });

        self.clerk.load_with_ttl(encoded, ttl).await.map_err(|failure| self.decode_load_error(failure))
    }

    /// Converts the error of the untyped load into the caller's types.
    ///
    /// A load takes rows from the iterator ahead of storing them. Its error therefore has the rows that were taken and
    /// not stored (`unstored`), why the load ended (`cause`), and perhaps the failure of a row after those (`later`).
    fn decode_load_error<E>(&self, failure: LoadError<LoadRowFailure<E, (K, V)>>) -> LoadError<E, (K, V)> {
        let LoadError { stored, unstored, in_doubt, cause, later } = failure;

        // Decoding drops no pair, because `encode_value` has checked that each value can be read back.
        let mut unstored: Vec<_> =
            unstored.iter().flat_map(|(key, json)| self.decode_pair(key, json)).collect();

        // To the caller, a value that cannot be encoded is not an error of the iterator. It is a pair that the map did
        // not store.
        let mut to_stop_cause = |row_failure| match row_failure {
            LoadRowFailure::Row(error) => BulkLoadStopCause::Row(error),
            LoadRowFailure::Value(pair, error) => {
                unstored.push(pair);
                BulkLoadStopCause::Map(error.into())
            }
        };

        let cause = match cause {
            BulkLoadStopCause::Row(row_failure) => to_stop_cause(row_failure),
            BulkLoadStopCause::Map(error) => BulkLoadStopCause::Map(error),
        };

        // `later` is the failure of a row that was taken before the map failed. Only an error of the caller's iterator
        // is reported there.
        let later = match later.map(to_stop_cause) {
            Some(BulkLoadStopCause::Row(error)) => Some(error),
            Some(BulkLoadStopCause::Map(_)) | None => None,
        };

        LoadError { stored, unstored, in_doubt, cause, later }
    }
}
