//! The record of a typed map's name and key shape, and the check that a handle makes against it.
//!
//! The record lies in the internal key space, under the map's whole prefix. The first write stores it, and so does a
//! watch of an empty map, which would otherwise report the pairs of a later map. Deleting all pairs removes it.
//!
//! A map whose prefix continues that of another is *nested* in it, as `users/banned` is in `users`.
//!
//! | the handle finds                                   | outcome                                                     |
//! |----------------------------------------------------|-------------------------------------------------------------|
//! | its record, with another shape                     | refused                                                     |
//! | no record, and keys that do not decode             | refused                                                     |
//! | no record, and that of a map in which it is nested | refused, unless it has pairs that are older than the record |
//! | the records of nested maps                         | the calls that reach their keys are refused                 |
//!
//! A handle checks once. It checks again while its map has neither a record nor pairs, and after its client has stored
//! or removed a record. What a client has no right to read or write is skipped.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{MapKey, Result, TypedError, TypedMap};
use crate::results::Compared;
use crate::settings::Reads;
use crate::{Clerk, Error, Keys, Pair};

/// The format version of a record.
const RECORD_FORMAT: u32 = 1;

/// The value of a record, as JSON.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    /// See [`MapKey::key_shape`].
    key: String,
}

/// What a call does with a typed map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Watch,
    Write,
}

/// The name and the key type of a typed map, which its clones and its parts share.
#[derive(Debug)]
pub(super) struct MapName {
    /// The client's prefix, the name and a slash.
    prefix: Bytes,
    shape: fn() -> String,
    is_key: fn(&[u8]) -> bool,
    /// The client's count of the records that it has stored or removed, plus 1.
    changes: Arc<AtomicU64>,
    /// The value of `changes` at which any read may go ahead, and that at which any write may.
    passed_at: [AtomicU64; 2],
    last_check: Mutex<Option<Checked>>,
}

/// The result of a check that has not refused the map as a whole.
#[derive(Clone, Debug)]
struct Checked {
    /// The value of [`MapName::changes`] before the check.
    at: u64,
    /// Whether the map has a record, or cannot get one.
    may_write: bool,
    /// Whether the result lasts: the map has a record or pairs.
    is_settled: bool,
    /// The prefixes of the nested maps.
    nested: Arc<[Bytes]>,
}

impl MapName {
    /// Returns the name of the map whose keys begin with `prefix` on `clerk`.
    pub(super) fn new<K: MapKey>(clerk: &Clerk, prefix: &str) -> Arc<Self> {
        Arc::new(Self {
            prefix: [clerk.key_prefix(), prefix.as_bytes()].concat().into(),
            shape: K::key_shape,
            is_key: |key| K::read_last(key).is_some(),
            changes: clerk.typed_record_changes(),
            passed_at: Default::default(),
            last_check: Mutex::default(),
        })
    }

    #[inline]
    fn has_passed(&self, access: Access) -> bool {
        let passed_at = &self.passed_at[usize::from(access == Access::Write)];
        passed_at.load(Ordering::Relaxed) == self.changes.load(Ordering::Relaxed)
    }

    /// Fails unless a call may use the keys from `start` up to `end`, which include the client's prefix.
    async fn check(&self, clerk: &Clerk, access: Access, start: &[u8], end: Option<&[u8]>) -> Result<()> {
        let at = self.changes.load(Ordering::Relaxed);
        let last = self.last_check.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let checked = match last.filter(|last| last.at == at && (last.may_write || access != Access::Write)) {
            Some(checked) => checked,
            None => self.check_anew(&clerk.without_prefix(), access).await?,
        };

        let is_reached = |nested: &&Bytes| {
            start.starts_with(nested) || (start < &nested[..] && end.is_none_or(|end| end > &nested[..]))
        };
        match checked.nested.iter().find(is_reached) {
            Some(nested) => Err(TypedError::Overlap { outer: shown(&self.prefix), inner: shown(nested) }),
            None => Ok(()),
        }
    }

    /// Checks the map, stores its record if `access` calls for that, and remembers the result.
    async fn check_anew(&self, clerk: &Clerk, access: Access) -> Result<Checked> {
        let mut checked = self.inspect(clerk).await?;
        let wants_record = access == Access::Write || (access == Access::Watch && !checked.is_settled);
        if wants_record && !checked.may_write {
            match self.store_record(clerk).await {
                // Another handle may have stored a record at the same time.
                Ok(true) => checked = self.inspect_after_store(clerk, !checked.is_settled).await?,
                Ok(false) => {}
                Err(_) if access == Access::Watch => return Ok(checked),
                Err(error) => return Err(not_in_doubt(error).into()),
            }
            (checked.may_write, checked.is_settled) = (true, true);
        }

        if checked.is_settled {
            let passed = &self.passed_at[..1 + usize::from(checked.may_write)];
            for passed_at in passed.iter().filter(|_| checked.nested.is_empty()) {
                passed_at.store(checked.at, Ordering::Relaxed);
            }
            *self.last_check.lock().unwrap_or_else(PoisonError::into_inner) = Some(checked.clone());
        }
        Ok(checked)
    }

    /// Checks the map again. If it `is_new` and now lies within another map, it gives way to that one.
    async fn inspect_after_store(&self, clerk: &Clerk, is_new: bool) -> Result<Checked> {
        let clerk = clerk.with_reads(Reads::Newest);
        let records = clerk.typed_records();
        if is_new && let Err(error @ TypedError::Overlap { .. }) = self.check_unrecorded(&records, &[]).await
        {
            self.delete_record(&clerk).await.map_err(not_in_doubt)?;
            return Err(error);
        }
        self.inspect(&clerk).await
    }

    /// Reads the records, and the outermost pairs of a map without a record.
    async fn inspect(&self, clerk: &Clerk) -> Result<Checked> {
        let at = self.changes.load(Ordering::Relaxed);
        let (records, keys) = (clerk.typed_records(), Keys::prefix(&self.prefix));
        let Some(mut found) = if_permitted(records.pairs(keys.clone()).into_vec().await)? else {
            return Ok(Checked { at, may_write: true, is_settled: true, nested: [].into() });
        };
        let has_record = |found: &[Pair]| found.first().is_some_and(|first| first.key == self.prefix);

        let mut ends = Vec::new();
        if !has_record(&found) {
            ends = clerk.pairs(keys.clone()).limit(1).into_vec().await?;
            if !ends.is_empty() {
                ends.extend(clerk.range_back(keys.clone()).limit(1).into_vec().await?);
                // The pairs may be those of a map that has just got its record.
                found = records.pairs(keys).into_vec().await?;
            }
        }

        let may_write = has_record(&found);
        if may_write {
            self.check_shape(&found.remove(0).value)?;
        } else {
            self.check_unrecorded(&records, &ends).await?;
        }
        let nested = found.into_iter().map(|record| record.key).collect();
        Ok(Checked { at, may_write, is_settled: may_write || !ends.is_empty(), nested })
    }

    fn check_shape(&self, record: &[u8]) -> Result<()> {
        match serde_json::from_slice(record) {
            Ok(Record { format: RECORD_FORMAT, key }) if key == (self.shape)() => Ok(()),
            Ok(Record { format: RECORD_FORMAT, key }) => Err(self.key_type_error(Some(key))),
            _ => Err(Error::Unsupported(format!(
                "a later release has recorded the typed map `{}`: upgrade this program",
                shown(&self.prefix)
            ))
            .into()),
        }
    }

    /// Checks a map without a record. `ends` are its first and its last pair, if it has any.
    async fn check_unrecorded(&self, records: &Clerk, ends: &[Pair]) -> Result<()> {
        for slash in (0..self.prefix.len() - 1).filter(|at| self.prefix[*at] == b'/') {
            let outer = &self.prefix[..=slash];
            if let Some(record) = if_permitted(records.get(outer).await)?.flatten()
                && !ends.iter().any(|pair| pair.version < record.version)
            {
                return Err(TypedError::Overlap { outer: shown(outer), inner: shown(&self.prefix) });
            }
        }

        // A key with a slash may be that of a nested map.
        let fits = |key: &[u8]| (self.is_key)(key) || key.contains(&b'/');
        if ends.is_empty() || ends.iter().any(|pair| pair.key.get(self.prefix.len()..).is_some_and(fits)) {
            return Ok(());
        }
        Err(self.key_type_error(None))
    }

    fn key_type_error(&self, stored: Option<String>) -> TypedError {
        TypedError::KeyType { name: shown(&self.prefix), stored, asked: (self.shape)() }
    }

    /// Stores the record unless there is one. Returns `false` if this client has no right to store it.
    async fn store_record(&self, clerk: &Clerk) -> Result<bool, Error> {
        let record = serde_json::to_vec(&Record { format: RECORD_FORMAT, key: (self.shape)() });
        let record = record.map_err(|error| Error::Other(error.into()))?;

        let stored = if_permitted(clerk.typed_records().compare_and_put(&self.prefix, 0, record).await)?;
        if let Some(Compared::Swapped { .. }) = stored {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(stored.is_some())
    }

    /// Deletes the record. The client's handles then check again, even after an error, because the record may be gone.
    async fn delete_record(&self, clerk: &Clerk) -> Result<bool, Error> {
        let deleted = clerk.typed_records().delete(&self.prefix).await;
        self.changes.fetch_add(1, Ordering::Relaxed);
        deleted
    }
}

/// Returns the prefix and the key shape of the innermost typed map whose prefix begins `name`. Returns `None` if there is
/// none, or if its record cannot be read.
pub(super) async fn find_map_of<'a>(clerk: &Clerk, name: &'a str) -> Option<(&'a str, String)> {
    let prefixes = Vec::from_iter(name.rmatch_indices('/').map(|(slash, _)| &name[..=slash]));
    if prefixes.is_empty() {
        return None;
    }

    let (_, records) = clerk.typed_records().get_many(&prefixes).await.ok()?;
    let (prefix, record) =
        prefixes.into_iter().zip(records).find_map(|(prefix, record)| Some((prefix, record?)))?;
    match serde_json::from_slice(&record.value) {
        Ok(Record { format: RECORD_FORMAT, key }) => Some((prefix, key)),
        _ => None,
    }
}

impl<K, V> TypedMap<K, V> {
    /// Fails unless a call may use the stored key `key`.
    #[inline]
    pub(super) async fn check_key(&self, access: Access, key: &[u8]) -> Result<()> {
        self.check(access, || only(key)).await
    }

    /// Fails unless a call may use `keys`.
    #[inline]
    pub(super) async fn check(&self, access: Access, keys: impl FnOnce() -> Keys) -> Result<()> {
        match self.deferred_check(access, keys) {
            // Boxing keeps the futures of all calls small.
            Some(check) => Box::pin(check.run(self.clerk.clone())).await,
            None => Ok(()),
        }
    }

    /// Returns the check for a call that cannot wait for it now, or `None` if it needs none.
    #[inline]
    pub(super) fn deferred_check(
        &self,
        access: Access,
        keys: impl FnOnce() -> Keys,
    ) -> Option<DeferredCheck> {
        if self.name.has_passed(access) {
            return None;
        }
        let (keys, whole) = (keys(), |key: &[u8]| Bytes::from([self.clerk.key_prefix(), key].concat()));
        let (start, end) = (whole(keys.start_key()), keys.end_key().as_deref().map(whole));
        Some(DeferredCheck { name: self.name.clone(), access, start, end })
    }

    /// Removes the record, unless this handle is only a part of its map. The name is then free for another type.
    pub(super) async fn remove_record(&self) -> Result<()> {
        let is_whole = self.clerk.key_prefix().len() + self.prefix.len() == self.name.prefix.len();
        if is_whole {
            let removed = self.name.delete_record(&self.clerk.without_prefix()).await;
            if_permitted(removed).map_err(not_in_doubt)?;
        }
        Ok(())
    }
}

/// The check for one call, which a stream or a commit makes later.
#[derive(Clone, Debug)]
pub(super) struct DeferredCheck {
    name: Arc<MapName>,
    access: Access,
    start: Bytes,
    end: Option<Bytes>,
}

impl DeferredCheck {
    pub(super) async fn run(self, clerk: Clerk) -> Result<()> {
        self.name.check(&clerk.allowed_in_bodies(), self.access, &self.start, self.end.as_deref()).await
    }

    /// Returns the check in the form in which a transaction keeps it.
    pub(super) fn for_commit(self) -> impl Fn(Clerk) -> CommitCheck + Send + Sync + 'static {
        move |clerk| {
            let check = self.clone();
            Box::pin(async move { Ok(check.run(clerk).await?) })
        }
    }
}

type CommitCheck = std::pin::Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>;

/// Returns the range that holds nothing but `key`.
pub(super) fn only(key: &[u8]) -> Keys {
    Keys::Range { start: Bytes::copy_from_slice(key), end: Some([key, &[0]].concat().into()) }
}

/// Returns a map's name, given its prefix.
fn shown(prefix: &[u8]) -> String {
    String::from_utf8_lossy(prefix.strip_suffix(b"/").unwrap_or(prefix)).into()
}

/// Returns `None` for a call that this client may not make, or for a name that is too long to have a record.
fn if_permitted<T>(result: Result<T, Error>) -> Result<Option<T>, Error> {
    match result {
        Err(Error::PermissionDenied { .. } | Error::TooLarge(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// The caller must not take the unknown outcome of a record's write for that of its own write.
fn not_in_doubt(error: Error) -> Error {
    match error.is_in_doubt() {
        true => Error::NotReady {
            why: "no answer came in time for the record of the typed map: try again".into(),
        },
        false => error,
    }
}

#[cfg(test)]
mod tests {
    use crate::Node;

    /// Later releases must read this record.
    #[tokio::test]
    async fn a_record_matches_its_golden_json() {
        let map = Node::temporary().await.unwrap();
        let typed = map.within("a/").typed::<(i16, (String, [u8; 2]), Vec<u8>), u8>("b");
        typed.within(&1).put(&(("c".into(), [0; 2]), vec![]), &1).await.unwrap();
        let record = map.typed_records().get("a/b/").await.unwrap().unwrap();
        assert_eq!(record.value, r#"{"format":1,"key":"i16, String, [u8; 2], String"}"#);
    }
}
