//! The blocking forms of read snapshots, range scans, watches and mirrors.
//!
//! Each type wraps the async type of the same name, and async streams become iterators. The `forward!` macro of the
//! parent module generates the methods that only pass a call on.

use std::ops::ControlFlow;
use std::time::Duration;

use crate::clerk::pairs::visit::{VisitStep, without_break};
use crate::results::{self, Event, PairRef, Update, View};
use crate::{Keys, Pair, Result, Versioned};

wrapper! {
    /// A read-only view of the map at one point in time: see [`Map::snapshot`](super::Map::snapshot). Cheap to clone.
    /// Dropping the last clone releases the old state of the map. [`crate::Snapshot`] says when a snapshot expires.
    #[derive(Clone)]
    Snapshot(crate::Snapshot)
}

wrapper! {
    /// An iterator over the pairs of a range, which reads them page by page as they are needed. Ends after the first
    /// error.
    #[must_use = "nothing is read until the iterator is used"]
    Pairs(results::Pairs)
}

wrapper! {
    /// An iterator over all changes of some keys, in log order: see [`Map::watch`](super::Map::watch). `next` waits
    /// without a time limit. Ends after the first error.
    Watch(crate::Watch)
}

wrapper! {
    /// A local copy of some keys that stays up to date: see [`Map::mirror`](super::Map::mirror). As an iterator it
    /// waits without a time limit for each update. Ends after the first error.
    Mirror(crate::Mirror)
}

impl Snapshot {
    /// Returns the async snapshot.
    #[cfg(feature = "json")]
    pub(super) fn inner(&self) -> &crate::Snapshot {
        &self.inner
    }

    forward! { crate::Snapshot;
        /// Returns the log index of the snapshot's state. A watch after this index continues from the snapshot without
        /// a gap.
        direct fn index() -> u64;
        /// Returns the value that `key` had and its version, or `None` if it was absent.
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        /// Returns the values that up to 1,024 keys had, in the order of `keys`. Sends one request.
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
        /// Returns an iterator over the pairs of a range in ascending key order.
        wrap fn range(keys: Keys) -> Pairs;
        /// Returns an iterator over the pairs of a range in descending key order.
        wrap fn range_back(keys: Keys) -> Pairs;
        /// Returns the number of pairs in a range. No pair is copied.
        wait fn count(keys: Keys) -> Result<u64>;
    }
}

impl Pairs {
    /// Makes the iterator yield every key with an empty value: see [`Pairs::keys_only`](crate::results::Pairs::keys_only).
    pub fn keys_only(self) -> Self {
        Self { inner: self.inner.keys_only(), ..self }
    }

    /// Calls `visit` with a reference to each remaining pair. This is the fastest way to scan: see
    /// [`Pairs::visit`](results::Pairs::visit).
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// let map = raftmap::blocking::Map::open(dir.path())?;
    /// map.put_many([("file/a", "12345"), ("file/b", "678")])?;
    /// let mut bytes = 0;
    /// map.range(raftmap::Keys::prefix("file/")).visit(|pair| bytes += pair.value.len())?;
    /// assert_eq!(bytes, 8);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Fails with the first error that the iterator would yield. The pairs before that error have been visited.
    pub fn visit(self, visit: impl FnMut(PairRef<'_>)) -> Result<()> {
        self.try_visit(without_break(visit)).map(drop)
    }

    /// Calls `visit` with each remaining pair, until it returns [`ControlFlow::Break`]. Returns the value in that
    /// `Break`, or `None` if all pairs were visited.
    ///
    /// # Errors
    /// As [`visit`](Self::visit).
    pub fn try_visit<B>(mut self, mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>) -> Result<Option<B>> {
        // The closure runs outside the runtime, so that it may make blocking calls itself.
        loop {
            // Visit the pairs that are available without a request. `true` allows this thread to wait for the disk.
            match self.inner.visit_part(true, &mut visit) {
                VisitStep::Continue => {}
                VisitStep::End(result) => return Ok(result),
                VisitStep::Fetch => {
                    // Asking for the next pair fetches a new page, whose other pairs the next iteration visits.
                    let Some(pair) = self.next().transpose()? else { return Ok(None) };
                    if let ControlFlow::Break(result) = visit((&pair).into()) {
                        return Ok(Some(result));
                    }
                }
            }
        }
    }
}

impl Iterator for Pairs {
    type Item = Result<Pair>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_may_run_replica(self.inner.next())
    }
}

impl Watch {
    /// Returns the next event, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// As [`crate::Watch::next`].
    #[inline]
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        self.runtime.wait_with_timeout(timeout, self.inner.next()).transpose()
    }

    /// Returns the next event up to the log `index`, or `None` once all changes up to that index have been returned.
    ///
    /// # Errors
    /// As [`crate::Watch::next_until`].
    pub fn next_until(&mut self, index: u64) -> Result<Option<Event>> {
        self.runtime.wait_with_timers(self.inner.next_until(index))
    }
}

impl Iterator for Watch {
    type Item = Result<Event>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_for_next(&mut self.inner)
    }
}

impl Mirror {
    forward! { crate::Mirror;
        /// Returns all mirrored keys at one log index. Sends no request, and copies nothing. Fails once the mirror
        /// has ended.
        direct fn view() -> Result<View>;
        /// Returns how long ago the copy was last confirmed to be current: up to five seconds in a healthy cluster.
        direct fn age() -> Duration;
        /// Waits until the copy includes everything up to the log index `index`, such as the version of the caller's
        /// own write.
        timed fn reached(index: u64) -> Result<()>;
    }

    /// Waits for the next update of the copy. Returns `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// As [`crate::Mirror::changed`].
    #[inline]
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Update>> {
        self.runtime.wait_with_timeout(timeout, self.inner.changed()).transpose()
    }
}

impl Iterator for Mirror {
    type Item = Result<Update>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.wait_for_next(&mut self.inner)
    }
}
