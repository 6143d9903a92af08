//! Read snapshots, and iterators over pairs and changes.

use std::time::Duration;

use crate::results::{self, Event, Update, View};
use crate::{Keys, Pair, Result, Versioned};

wrapper! {
    /// As [`crate::Snapshot`].
    #[derive(Clone)]
    Snapshot(crate::Snapshot)
}

wrapper! {
    /// An iterator over the pairs of a range, as [`results::Pairs`]. Ends after the first error.
    #[must_use = "nothing is read until the iterator is used"]
    Pairs(results::Pairs)
}

wrapper! {
    /// An iterator over changes, as [`crate::Watch`]. `next` waits without a time limit. Ends after the first error.
    Watch(crate::Watch)
}

wrapper! {
    /// A local copy of some keys, as [`crate::Mirror`], and an iterator over its updates. Ends after the first error.
    Mirror(crate::Mirror)
}

impl Snapshot {
    #[cfg(feature = "json")]
    pub(super) fn inner(&self) -> &crate::Snapshot {
        &self.inner
    }

    forward! { crate::Snapshot;
        direct fn index() -> u64;
        wait fn get(key: impl AsRef<[u8]>) -> Result<Option<Versioned>>;
        wait fn get_many(keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Result<Vec<Option<Versioned>>>;
        wrap fn range(keys: Keys) -> Pairs;
        wrap fn range_back(keys: Keys) -> Pairs;
        wait fn count(keys: Keys) -> Result<u64>;
    }
}

impl Iterator for Pairs {
    type Item = Result<Pair>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.next(&mut self.inner)
    }
}

impl Watch {
    /// The next event, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// As [`crate::Watch::next`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Event>> {
        self.runtime.wait_for(timeout, self.inner.next()).transpose()
    }
}

impl Iterator for Watch {
    type Item = Result<Event>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.next(&mut self.inner)
    }
}

impl Mirror {
    forward! { crate::Mirror;
        direct fn view() -> View;
        direct fn age() -> Duration;
        wait fn reached(index: u64) -> Result<()>;
    }

    /// The next update, or `None` if there is none within `timeout`.
    ///
    /// # Errors
    /// As [`crate::Mirror::changed`].
    pub fn next_timeout(&mut self, timeout: Duration) -> Result<Option<Update>> {
        self.runtime.wait_for(timeout, self.inner.changed()).transpose()
    }
}

impl Iterator for Mirror {
    type Item = Result<Update>;

    fn next(&mut self) -> Option<Self::Item> {
        self.runtime.next(&mut self.inner)
    }
}
