//! Many independent puts from one caller.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use smallvec::{SmallVec, smallvec};
use tokio::sync::oneshot;

use super::error::{Error, Result};
use super::load::is_in_doubt;
use super::machine::{CallId, Ending};
use super::writes::written;
use super::{Clerk, Forget, copy, too_large};
use crate::kv::{Change, Limits, Verb};

/// Limits on the pairs of one call that have no result yet: their number, and their bytes. Half of the window is left to other
/// callers.
const IN_FLIGHT_MAX: (usize, usize) = (super::WINDOW as usize / 2, 4 << 20);

/// A [`Clerk::put_many`] in which a put failed.
#[derive(Debug)]
#[non_exhaustive]
pub struct PutManyError {
    /// The result of each pair that was taken from the iterator, in their order, as [`Clerk::put`] would return it.
    pub results: Vec<Result<u64>>,
    /// The position in `results` of the first error. All pairs before it are stored.
    pub failed: usize,
}

impl fmt::Display for PutManyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the put of pair {} failed, and no pair after pair {} was sent",
            self.failed + 1,
            self.results.len()
        )
    }
}

impl std::error::Error for PutManyError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        let mut errors = self.results.iter().filter_map(|result| result.as_ref().err());
        Some(errors.find(|error| !matches!(error, Error::NotSent))?)
    }
}

/// The first error that leaves an outcome unknown, or else the first cause. As after a loop of puts, other pairs may be stored.
impl From<PutManyError> for Error {
    fn from(failure: PutManyError) -> Self {
        let errors = failure.results.into_iter().filter_map(Result::err);
        errors
            .min_by_key(|error| (!is_in_doubt(error), matches!(error, Self::NotSent)))
            .unwrap_or(Self::NotSent)
    }
}

/// A put that has no result yet.
struct Started<'a> {
    key: Bytes,
    pairs: Merged,
    call: Result<(Forget<'a>, (CallId, oneshot::Receiver<Ending>))>,
}

/// The pairs that one put stands for. They have one key, and the put has the value of the last.
#[derive(Default)]
struct Merged {
    /// Their positions in the input, ascending.
    positions: SmallVec<[usize; 1]>,
    bytes: usize,
}

/// A call of `put_many` in progress.
struct Puts<'a> {
    clerk: &'a Clerk,
    in_flight: VecDeque<Started<'a>>,
    /// For each key in flight, the later pairs that wait for its result, with their last value. A retry could reorder two puts
    /// that are in flight together.
    waiting: HashMap<Bytes, Option<Box<(Merged, Bytes)>>>,
    /// The number and the bytes of the pairs that are in flight or wait.
    open: (usize, usize),
    /// Of each pair that was taken; 0 unless it is stored.
    versions: Vec<u64>,
    errors: BTreeMap<usize, Error>,
    /// A pair was refused before it was sent, which ends the input.
    has_refused: bool,
}

impl Clerk {
    /// Stores many pairs, hundreds at a time, and returns their versions. The puts are independent, not atomic together: each
    /// has its own version and deadline. Puts of the same key take effect in order, those of different keys in any order. The
    /// pairs that wait for an earlier put of their key become one put of their last value, and share its version.
    ///
    /// [`load`](Self::load) is faster, and keeps no result for each pair.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::local_cluster(1, dir.path()).await?.remove(0);
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// let versions = map.put_many((0..1_000).map(|number| (format!("user/{number}"), "new"))).await?;
    /// assert_eq!(map.get("user/7").await?.ok_or("absent")?.version, versions[7]);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// No pair is taken after a put is known to have failed. [`PutManyError`] has the outcome of each pair that was taken.
    pub async fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<Vec<u64>, PutManyError> {
        let (mut pairs, mut puts) = (pairs.into_iter().fuse(), Puts::new(self));
        loop {
            while puts.has_room()
                && let Some((key, value)) = pairs.next()
            {
                puts.take(key.as_ref(), value.as_ref());
            }
            let Some(oldest) = puts.in_flight.pop_front() else { return puts.into_result() };
            puts.finish(oldest).await;
        }
    }
}

impl<'a> Puts<'a> {
    fn new(clerk: &'a Clerk) -> Self {
        let (in_flight, waiting, versions, errors) = Default::default();
        Self { clerk, in_flight, waiting, open: (0, 0), versions, errors, has_refused: false }
    }

    fn has_room(&self) -> bool {
        let has_failed = self.has_refused || !self.errors.is_empty();
        !has_failed && self.open.0 < IN_FLIGHT_MAX.0 && self.open.1 < IN_FLIGHT_MAX.1
    }

    fn take(&mut self, key: &[u8], value: &[u8]) {
        let (position, bytes) = (self.versions.len(), key.len() + value.len());
        self.versions.push(0);
        self.open = (self.open.0 + 1, self.open.1 + bytes);
        let pairs = Merged { positions: smallvec![position], bytes };
        // Checked first, so that a pair outside the limits is merged with no other.
        if let Err(limit) = (Change { verb: Verb::Put, key, value }).check(&Limits::WIDEST) {
            self.has_refused = true;
            self.in_flight.push_back(Started { key: Bytes::new(), pairs, call: Err(too_large(&limit)) });
        } else if let Some(waiting) = self.waiting.get_mut(key) {
            let (merged, last) = &mut **waiting.get_or_insert_default();
            merged.positions.push(position);
            merged.bytes += bytes;
            *last = copy(value);
        } else {
            self.start(copy(key), value, pairs);
        }
    }

    fn start(&mut self, key: Bytes, value: &[u8], pairs: Merged) {
        let call = self.clerk.begin_put(&key, value);
        let call = call.map(|call| (Forget { shared: &self.clerk.shared, id: Some(call.0) }, call));
        self.has_refused |= call.is_err();
        self.waiting.insert(key.clone(), None);
        self.in_flight.push_back(Started { key, pairs, call });
    }

    /// Waits for the result of a put, and then starts the next one of its key.
    async fn finish(&mut self, Started { key, pairs, call }: Started<'a>) {
        let result = match call {
            Ok((guard, call)) => {
                guard.keep();
                // After one timeout, each further put would wait out its own.
                let impatient = (!self.errors.is_empty()).then(|| self.clerk.resolving(Duration::ZERO));
                let answer = impatient.as_ref().unwrap_or(self.clerk).finish_write(call).await;
                answer.and_then(written).and_then(|written| written.put())
            }
            Err(error) => Err(error),
        };
        self.record(pairs, result);
        let Some((pairs, value)) = self.waiting.remove(&key).flatten().map(|waiting| *waiting) else {
            return;
        };
        match self.errors.keys().next() {
            Some(failed) if Some(failed) < pairs.positions.first() => self.record(pairs, Err(Error::NotSent)),
            Some(_) | None => self.start(key, &value, pairs),
        }
    }

    fn record(&mut self, Merged { mut positions, bytes }: Merged, result: Result<u64>) {
        self.open = (self.open.0 - positions.len(), self.open.1 - bytes);
        match result {
            Ok(version) => positions.into_iter().for_each(|position| self.versions[position] = version),
            Err(error) => {
                self.errors.extend(positions.pop().map(|last| (last, error)));
                self.errors.extend(positions.into_iter().map(|position| (position, Error::NotSent)));
            }
        }
    }

    fn into_result(mut self) -> Result<Vec<u64>, PutManyError> {
        let Some(&failed) = self.errors.keys().next() else { return Ok(self.versions) };
        let result = |(position, version)| self.errors.remove(&position).map_or(Ok(version), Err);
        Err(PutManyError { results: self.versions.into_iter().enumerate().map(result).collect(), failed })
    }
}
