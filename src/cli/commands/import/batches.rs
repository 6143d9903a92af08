//! Writes the pairs of one batch to the map, in as few transactions as they fit.
//!
//! A transaction reads its [bookmark](super::bookmarks) and the keys whose values matter, decides on each pair, and commits on the
//! condition that these are unchanged. Otherwise it starts again.

use std::time::{Duration, SystemTime};

use raftmap::lines::pairs::ImportedPair;
use raftmap::results::Compared;
use raftmap::{Clerk, Condition, Error, Transacted, Transaction, Versioned};

use super::bookmarks::Bookmark;
use super::{Import, ImportCounts};

/// A pair, and its number among the file's pairs, from 1.
pub(super) struct NumberedPair {
    pub(super) number: u64,
    pub(super) pair: ImportedPair,
}

/// What becomes of a key that the map already has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfPresent {
    Overwrite,
    Keep,
    /// The default. A pair with a version is a copy of a map's past, so another value in the map may be newer, and the
    /// pair is refused. Any other pair says what the value should be, and overwrites as a put does. No pair is imported twice.
    RefuseOldCopy,
}

impl IfPresent {
    fn overwrites_with(self, pair: &ImportedPair) -> bool {
        self == Self::Overwrite || (self == Self::RefuseOldCopy && pair.version == 0)
    }
}

/// Why a pair or a job was not imported.
pub(super) enum PairError {
    Call(Error),
    /// This key has another value in the map.
    OtherValue(Vec<u8>),
    /// The queue with this name may have run the job.
    QueueUsed(Vec<u8>),
}

/// The line at which an import has stopped, and why.
pub(super) struct BatchFailure {
    pub(super) line: usize,
    pub(super) error: PairError,
}

impl BatchFailure {
    /// Returns a function for `map_err` that blames a call's error on `line`.
    pub(super) fn of_call(line: usize) -> impl Fn(Error) -> Self {
        move |error| Self { line, error: PairError::Call(error) }
    }
}

/// Passes all `items` to `write` in their order, and halves their number while that is too large. `write` returns whether it has
/// dealt with its items, and gets them again if not.
pub(super) async fn in_transactions<T>(
    mut items: &[T],
    mut write: impl AsyncFnMut(&[T]) -> Result<bool, BatchFailure>,
) -> Result<(), BatchFailure> {
    let mut at_once = items.len().max(1);
    while let Some(next) = items.chunks(at_once).next() {
        match write(next).await {
            Ok(true) => items = &items[next.len()..],
            Ok(false) => {}
            Err(BatchFailure { error: PairError::Call(Error::TooLarge(_)), .. }) if next.len() > 1 => {
                at_once = next.len() / 2;
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

impl Import<'_> {
    /// Writes `pairs`, and counts their outcomes.
    pub(super) async fn put_pairs(&mut self, pairs: &[NumberedPair]) -> Result<(), BatchFailure> {
        in_transactions(pairs, async |pairs| self.put_pairs_at_once(pairs).await).await
    }

    /// Writes some `pairs` in one transaction. Returns false if another write has come in between.
    async fn put_pairs_at_once(&mut self, pairs: &[NumberedPair]) -> Result<bool, BatchFailure> {
        let first = &pairs[0];
        let last = &pairs[pairs.len() - 1];
        let failure = BatchFailure::of_call(first.pair.line);
        let bookmark = self.bookmarks.read(&self.clerk, &self.limits, &None).await.map_err(&failure)?;

        let if_present = self.args.if_present();
        let known_through = if if_present == IfPresent::RefuseOldCopy { bookmark.passed } else { 0 };
        let mut found = vec![None; pairs.len()];
        if first.number <= known_through || pairs.iter().any(|it| !if_present.overwrites_with(&it.pair)) {
            found = self.clerk.get_many(pairs.iter().map(|it| &it.pair.key)).await.map_err(&failure)?.1;
        }

        let mut steps = Transaction::new();
        let mut done = self.done.clone();
        for (NumberedPair { number, pair }, found) in pairs.iter().zip(found) {
            steps = add_pair(steps, pair, found, *number <= known_through, if_present, &mut done)?;
        }

        let has_news = done.put > self.done.put || last.number > bookmark.passed;
        if has_news && !self.is_trial {
            let moved = bookmark.moved_with(steps.clone(), last.number);
            let committed = match pairs {
                [alone] if moved.check(&self.limits).is_err() => {
                    self.commit_apart(steps, alone, &bookmark).await
                }
                _ => self.commit(moved).await,
            };
            if !committed.map_err(failure)? {
                return Ok(false);
            }
        }
        self.done = done;
        Ok(true)
    }

    /// Commits `steps`, and returns whether their conditions were met.
    pub(super) async fn commit(&self, steps: Transaction) -> raftmap::Result<bool> {
        steps.check(&self.limits).map_err(|error| Error::TooLarge(error.to_string()))?;
        Ok(matches!(self.clerk.commit(steps).await?, Transacted::Done { .. }))
    }

    /// Commits the `steps` of a pair so near the map's limits that `bookmark` must move afterwards, or cannot be stored at all.
    async fn commit_apart(
        &self,
        steps: Transaction,
        NumberedPair { number, pair }: &NumberedPair,
        bookmark: &Bookmark,
    ) -> raftmap::Result<bool> {
        let is_stored = match steps.parts() {
            (_, []) => true,
            // This call has the key only once.
            ([Condition::At { version, .. }], _) if pair.ttl.or(pair.until).is_none() => {
                let compared = self.clerk.compare_and_put(&pair.key, *version, &pair.value).await?;
                matches!(compared, Compared::Swapped { .. })
            }
            _ => self.commit(steps).await?,
        };

        let moved = bookmark.moved_with(Transaction::new(), *number);
        if is_stored && moved.check(&self.limits).is_ok() {
            self.commit(moved).await?;
        }
        Ok(is_stored)
    }
}

/// Decides on `pair`, whose key has the value `found`, and counts it in `done`. Returns `steps` with the pair's put, if it has one.
/// `is_known` means that an earlier import has dealt with the pair.
fn add_pair(
    mut steps: Transaction,
    pair: &ImportedPair,
    found: Option<Versioned>,
    is_known: bool,
    if_present: IfPresent,
    done: &mut ImportCounts,
) -> Result<Transaction, BatchFailure> {
    let ttl = pair.ttl_at(SystemTime::now());
    let is_same = found.as_ref().is_some_and(|found| found.value == pair.value);
    // Such a TTL is meant to count from each import.
    let is_renewal = is_same && pair.version == 0 && pair.ttl.is_some() && pair.until.is_none();

    if ttl == Some(Duration::ZERO) || raftmap::InternalSpace::is_cache_lock(&pair.key, &pair.value) {
        done.expired += 1;
    } else if is_known && !is_renewal {
        done.known += 1;
        if !is_same {
            done.changed.get_or_insert_with(|| (0, pair.key.clone())).0 += 1;
        }
    } else if found.is_some() && !if_present.overwrites_with(pair) {
        if !is_same && if_present == IfPresent::RefuseOldCopy {
            return Err(BatchFailure { line: pair.line, error: PairError::OtherValue(pair.key.clone()) });
        }
        done.kept += 1;
    } else {
        if is_known || !if_present.overwrites_with(pair) {
            // Version 0 stands for an absent key.
            steps = steps.when(Condition::at(&pair.key, found.map_or(0, |found| found.version)));
        }
        steps = match ttl {
            Some(ttl) => steps.put_for(&pair.key, &pair.value, ttl),
            None => steps.put(&pair.key, &pair.value),
        };
        done.put += 1;
    }
    Ok(steps)
}

/// Returns the cause of `error`, if it arose because the servers now belong to another cluster or have lost their history.
///
/// A put that was in flight meanwhile reports only that its outcome is unknown, so this makes one more call, which
/// reveals the cause.
pub(super) async fn find_cluster_change(clerk: &Clerk, error: &Error) -> Option<Error> {
    use raftmap::Error::{ClusterChanged, HistoryLost, SessionExpired};
    if !matches!(error, ClusterChanged | SessionExpired) && !clerk.is_refused_by_all() {
        return None;
    }
    clerk.len().await.err().filter(|cause| matches!(cause, ClusterChanged | HistoryLost { .. }))
}
