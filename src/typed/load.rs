//! Bulk loads of typed maps.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{MapKey, Result, TypedError, TypedMap, encode_value};
use crate::errors::{BulkLoadStopCause, LoadError};
use crate::results::Row;

/// Why a row has no encoded pair.
enum LoadRowFailure<E, P> {
    Row(E),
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

    /// As [`load`](Self::load), and each key expires `ttl` after it is stored.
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

    async fn load_with_ttl<R>(
        &self,
        rows: impl IntoIterator<Item = R>,
        ttl: Option<Duration>,
    ) -> Result<u64, LoadError<R::Error, (K, V)>>
    where
        R: Row<Key = K, Value = V>,
    {
        let encoded = rows.into_iter().map(|row| {
            let pair = row.into_pair().map_err(LoadRowFailure::Row)?;
            let key = self.key(&pair.0);
            encode_value(&key, &pair.1)
                .map(|json| (key, json))
                .map_err(|error| LoadRowFailure::Value(pair, error))
        });
        self.clerk.load_with_ttl(encoded, ttl).await.map_err(|failure| self.decode_load_error(failure))
    }

    fn decode_load_error<E>(&self, failure: LoadError<LoadRowFailure<E, (K, V)>>) -> LoadError<E, (K, V)> {
        let LoadError { stored, unstored, in_doubt, cause, later } = failure;
        // Each of these has been decoded once already, by `encode_value`.
        let mut unstored: Vec<_> =
            unstored.iter().flat_map(|(key, json)| self.decode_pair(key, json)).collect();
        let mut cause_of = |unencoded| match unencoded {
            LoadRowFailure::Row(error) => BulkLoadStopCause::Row(error),
            LoadRowFailure::Value(pair, error) => {
                unstored.push(pair);
                BulkLoadStopCause::Map(error.into())
            }
        };
        let cause = match cause {
            BulkLoadStopCause::Row(unencoded) => cause_of(unencoded),
            BulkLoadStopCause::Map(error) => BulkLoadStopCause::Map(error),
        };
        let later = match later.map(cause_of) {
            Some(BulkLoadStopCause::Row(error)) => Some(error),
            Some(BulkLoadStopCause::Map(_)) | None => None,
        };
        LoadError { stored, unstored, in_doubt, cause, later }
    }
}
