//! Reads a range for the commands `scan` and `export`: in whole pages of one moment, with the TTLs if they are wanted.

use std::time::Duration;

use super::reader::{PageContent, PageReader};
use crate::clerk::Clerk;
use crate::clerk::clock::time_since_boot;
use crate::clerk::error::Result;
use crate::kv::{Direction, Keys, Page, Scan};

/// The pages of a range, which are of one moment as those of [`Clerk::pairs`] are.
pub struct Pages {
    reader: PageReader,
    content: PageContent,
}

/// For each pair of a page, what is left by now of the TTL that it had at the page's moment.
type PageTtls = Vec<Option<Duration>>;

impl Clerk {
    /// Returns the pages of `scan`, in ascending key order. Its limit is that of the first page.
    #[doc(hidden)]
    pub fn pages(&self, scan: Scan, has_ttls: bool) -> Pages {
        // The range begins behind `after`.
        let mut keys = scan.keys;
        if let Some(after) = scan.after.filter(|after| after[..] >= *keys.start_key()) {
            keys = Keys::Range { start: [&after[..], &[0]].concat().into(), end: keys.end_key() };
        }

        let mut reader = PageReader::of_map(self, keys, Direction::Ascending);
        reader.scan.limit = scan.limit;
        Pages { reader, content: if has_ttls { PageContent::PairsWithTtls } else { PageContent::Pairs } }
    }
}

impl Pages {
    /// Lets the pages of `keys` follow, from the same moment. These pages must have TTLs, and some of them may be empty.
    #[doc(hidden)]
    #[must_use]
    pub fn followed_by(mut self, keys: Keys) -> Self {
        self.reader.further_keys.insert(0, keys);
        self
    }

    /// Returns the next page, with at most `wanted` pairs, and their TTLs if those were asked for. Do
    /// not call this after an error, or after a page that says that no more follow.
    ///
    /// # Errors
    /// As [`Pairs::next`](super::Pairs::next).
    #[doc(hidden)]
    pub async fn next(&mut self, wanted: usize) -> Result<(Page, Option<PageTtls>)> {
        let fetched = self.reader.next_page(wanted, self.content).await?;
        let age = time_since_boot().saturating_sub(self.reader.opened_at);
        let left = |ttl_ms: Option<u64>| Some(Duration::from_millis(ttl_ms?).saturating_sub(age));
        let ttls = fetched.ttls_ms.map(|ttls| ttls.into_iter().map(left).collect());
        Ok((fetched.page, ttls))
    }

    /// Keeps the pages' snapshot from expiring while the caller works through a page.
    #[doc(hidden)]
    pub fn note_use(&self) {
        self.reader.note_use();
    }
}

impl std::fmt::Debug for Pages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pages").field("scan", &self.reader.scan).finish_non_exhaustive()
    }
}
