//! Reads a range page by page, and all pages from one moment.
//!
//! The first page is an ordinary read of the map. It is small and later pages grow, so that both a short lookup and a
//! long scan are cheap. If more pages follow, the reader opens a *read snapshot*, a past state of the map, before it
//! returns the first one. If the map has moved on meanwhile, it reads that page again from the snapshot.
//!
//! # A lost snapshot
//!
//! A snapshot may expire, or end with its member. The reader then opens another, and goes on if the caller cannot tell:
//!
//! - The pairs that it has returned must be the same in the new state, so that the whole range is of that one moment.
//! - No later pair may be newer than the first moment, so that a loop never meets its own writes.
//!
//! Otherwise it fails with [`Error::SnapshotExpired`]. A snapshot that the caller has opened is never replaced.

use std::time::Duration;

use bytes::Bytes;

use crate::clerk::clock::time_since_boot;
use crate::clerk::error::{Error, Result};
use crate::clerk::{Clerk, Snapshot, unexpected_response};
use crate::kv::{
    ConditionalSelect, Direction, Keys, Page, ReadSnapshotResponse, ReadSnapshotSelection,
    SCAN_PAGE_PAIRS_MAX, Scan, SelectResult, SelectTarget,
};
use crate::wire::client::{Query, ResponseBody};

/// The number of pairs in the first page. It is small, so that a reader that stops early has fetched little.
const FIRST_PAGE_PAIRS: u32 = 16;

/// The factor by which each page may be larger than the page before, up to [`SCAN_PAGE_PAIRS_MAX`].
const PAGE_GROWTH_FACTOR: u32 = 4;

/// The most snapshots that are opened for one page. Each host of a shared map may live for only a moment.
const SNAPSHOTS_PER_PAGE_MAX: u32 = 16;

/// What the caller needs of a page. The page may have values that the caller does not need.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PageContent {
    Keys,
    Pairs,
    /// The pairs with their TTLs, in ascending order.
    PairsWithTtls,
}

/// A page, with the TTLs of its pairs if they were asked for.
pub(super) struct FetchedPage {
    pub(super) page: Page,
    pub(super) ttls_ms: Option<Vec<Option<u64>>>,
}

/// The position of a read of a range, and the state that it reads.
pub(in crate::clerk) struct PageReader {
    /// A handle with the prefix of the range's keys, which is bound to its cluster.
    pub(super) clerk: Clerk,
    pub(super) direction: Direction,
    /// The scan of the next page.
    pub(super) scan: Scan,
    /// The number of pairs up to `scan.after`.
    pairs_read: u64,
    /// The log index of the state of the first page, once that is known.
    first_index: Option<u64>,
    /// `None` before the first page, after the last one, and while the snapshot is lost.
    snapshot: Option<Snapshot>,
    /// The system uptime at which the reader last opened a snapshot, whose TTLs count from then.
    pub(super) opened_at: Duration,
    /// Whether the reader opens its own snapshots.
    owns_snapshot: bool,
    /// The ranges that follow this one, at the same moment, last first. Only pages with TTLs have any.
    pub(super) further_keys: Vec<Keys>,
    /// Whether the last page or an error was returned.
    has_ended: bool,
}

impl PageReader {
    /// Creates a reader of the map as it will be when the first page is read.
    pub(super) fn of_map(clerk: &Clerk, keys: Keys, direction: Direction) -> Self {
        Self::new(clerk.with_one_cluster(), keys, direction, None)
    }

    pub(in crate::clerk) fn of_snapshot(snapshot: Snapshot, keys: Keys, direction: Direction) -> Self {
        Self::new(snapshot.clerk(), keys, direction, Some(snapshot))
    }

    fn new(clerk: Clerk, keys: Keys, direction: Direction, snapshot: Option<Snapshot>) -> Self {
        Self {
            clerk,
            direction,
            scan: Scan { keys, after: None, limit: FIRST_PAGE_PAIRS },
            pairs_read: 0,
            first_index: snapshot.as_ref().map(Snapshot::index),
            opened_at: Duration::ZERO,
            owns_snapshot: snapshot.is_none(),
            snapshot,
            further_keys: Vec::new(),
            has_ended: false,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns whether the moment that the reader shows is fixed.
    pub(super) fn has_moment(&self) -> bool {
        self.first_index.is_some()
    }

    /// Returns the snapshot, unless it replaces a lost one, whose pages need a check.
    pub(super) fn snapshot_of_first_moment(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref().filter(|snapshot| Some(snapshot.index()) == self.first_index)
    }

    /// Fixes the reader's moment.
    pub(super) fn stay_at(&mut self, snapshot: Snapshot) {
        self.first_index = Some(snapshot.index());
        self.snapshot = Some(snapshot);
    }

    /// Moves the position past `pairs` pairs, up to and including the key `last`.
    pub(super) fn advance(&mut self, pairs: usize, last: Option<Bytes>) {
        self.pairs_read += pairs as u64;
        self.scan.after = last;
    }

    /// Ends the read, and releases the snapshot.
    pub(super) fn end(&mut self) {
        self.has_ended = true;
        self.snapshot = None;
    }

    /// Keeps the snapshot from expiring while the caller works through a page.
    #[inline]
    pub(super) fn note_use(&self) {
        if let Some(snapshot) = &self.snapshot {
            snapshot.note_use();
        }
    }

    /// Makes all pages as large as possible. Returns whether the reader may later [begin again](Self::begin_again).
    pub(super) fn prepare_to_read_all(&mut self) -> bool {
        self.scan.limit = SCAN_PAGE_PAIRS_MAX;
        !self.has_moment()
    }

    /// Goes back to the start of the range, to read it from a later moment.
    pub(super) fn begin_again(&mut self) {
        (self.scan.after, self.pairs_read) = (None, 0);
        (self.first_index, self.snapshot, self.has_ended) = (None, None, false);
    }

    /// Reads the next page. `wanted` is the most pairs that the caller will take from all further pages. An error ends
    /// the read.
    pub(super) async fn next_page(&mut self, wanted: usize, content: PageContent) -> Result<FetchedPage> {
        self.scan.limit = self.scan.limit.min(u32::try_from(wanted).unwrap_or(u32::MAX));
        let mut fetched = self.fetch(wanted, content).await.inspect_err(|_| self.end())?;

        let Page { pairs, more } = &mut fetched.page;
        match pairs.last() {
            Some(last) if *more => self.advance(pairs.len(), Some(last.key.clone())),
            // No other snapshot could show that both ranges are unchanged.
            _ if let Some(keys) = self.further_keys.pop() => {
                self.scan = Scan { keys, after: None, limit: self.scan.limit };
                self.first_index = self.snapshot.as_ref().map(Snapshot::index);
                self.owns_snapshot = false;
                *more = true;
            }
            Some(_) | None => self.end(),
        }
        self.scan.limit = SCAN_PAGE_PAIRS_MAX.min(PAGE_GROWTH_FACTOR * self.scan.limit);
        Ok(fetched)
    }

    async fn fetch(&mut self, wanted: usize, content: PageContent) -> Result<FetchedPage> {
        let mut first = None;
        if !self.has_moment() && content != PageContent::PairsWithTtls {
            let (index, page) = self.read_present_page(content).await?;
            self.first_index = Some(index);
            if !page.more || page.pairs.len() >= wanted {
                return Ok(FetchedPage { page, ttls_ms: None });
            }
            first = Some((index, page));
        }

        // This path is boxed, to keep the future of a short range small.
        Box::pin(self.fetch_from_snapshot(first, content)).await
    }

    /// Reads the next page from the present map. Returns the log index of that state too.
    async fn read_present_page(&self, content: PageContent) -> Result<(u64, Page)> {
        let scan = self.scan.clone();
        let select = |wanted| Query::Select(ConditionalSelect { conditions: Vec::new(), wanted });
        let query = match self.direction {
            Direction::Ascending if content == PageContent::Keys => select(SelectTarget::KeyPage(scan)),
            Direction::Ascending => Query::Scan(scan),
            Direction::Descending => select(SelectTarget::PageBack(scan)),
        };
        match self.clerk.run_query(query, self.clerk.reads).await? {
            ResponseBody::Page { index, page }
            | ResponseBody::Selected { index, selected: SelectResult::Page(page) } => Ok((index.0, page)),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Returns the next page of the snapshot, and replaces the snapshot if it is lost. `first` is the first page of the
    /// range with its log index, if that has just been read from the present map.
    async fn fetch_from_snapshot(
        &mut self,
        mut first: Option<(u64, Page)>,
        content: PageContent,
    ) -> Result<FetchedPage> {
        for _ in 0..SNAPSHOTS_PER_PAGE_MAX {
            match self.try_snapshot(first.take(), content).await {
                Ok(Some(fetched)) => return Ok(fetched),
                Err(Error::SnapshotExpired) if self.owns_snapshot => {}
                Err(error) => return Err(error),
                Ok(None) => break,
            }
        }
        Err(Error::SnapshotExpired)
    }

    /// Reads the next page from the snapshot, which is opened first if there is none. Returns `None` if the range has
    /// changed since the first page. After an error, the reader has no snapshot.
    async fn try_snapshot(
        &mut self,
        first: Option<(u64, Page)>,
        content: PageContent,
    ) -> Result<Option<FetchedPage>> {
        let snapshot = match self.snapshot.take() {
            Some(snapshot) => snapshot,
            None => {
                let snapshot = match content {
                    // Only a member can tell the TTLs.
                    PageContent::PairsWithTtls => self.clerk.snapshot_on_member().await?,
                    PageContent::Keys | PageContent::Pairs => self.clerk.snapshot().await?,
                };
                self.opened_at = time_since_boot();
                if self.pairs_read == 0 {
                    self.first_index = Some(snapshot.index());
                } else if !self.has_returned_pairs_of(&snapshot).await? {
                    return Ok(None);
                }
                snapshot
            }
        };

        let fetched = match first {
            Some((index, page)) if index == snapshot.index() => FetchedPage { page, ttls_ms: None },
            Some(_) | None => read_page(&snapshot, self.scan.clone(), self.direction, content).await?,
        };
        self.snapshot = Some(snapshot);
        let is_valid = self.snapshot_of_first_moment().is_some() || self.has_no_later_write(&fetched.page);
        Ok(is_valid.then_some(fetched))
    }

    /// Returns whether the range in `snapshot` begins with exactly the pairs that were returned so far. That is so if it
    /// has as many keys there, and none was written since.
    async fn has_returned_pairs_of(&self, snapshot: &Snapshot) -> Result<bool> {
        if Some(snapshot.index()) < self.first_index {
            return Ok(false);
        }

        let (keys, last) = (&self.scan.keys, self.scan.after.clone().unwrap_or_default());
        let returned = match self.direction {
            Direction::Ascending => Keys::range(keys.start_key()..=&last[..]),
            Direction::Descending => Keys::Range { start: last, end: keys.end_key() },
        };

        let mut rest = Some(Scan { keys: returned, after: None, limit: SCAN_PAGE_PAIRS_MAX });
        let mut pairs = 0;
        while let Some(scan) = rest {
            let page = read_page(snapshot, scan.clone(), Direction::Ascending, PageContent::Keys).await?.page;
            if !self.has_no_later_write(&page) {
                return Ok(false);
            }
            pairs += page.pairs.len() as u64;
            rest = scan.next(&page);
        }
        Ok(pairs == self.pairs_read)
    }

    /// Returns whether all pairs of `page` were written by the reader's first moment.
    fn has_no_later_write(&self, page: &Page) -> bool {
        page.pairs.iter().all(|pair| Some(pair.version) <= self.first_index)
    }
}

/// Reads the page of `scan` from `snapshot`.
async fn read_page(
    snapshot: &Snapshot,
    scan: Scan,
    direction: Direction,
    content: PageContent,
) -> Result<FetchedPage> {
    let read = match (direction, content) {
        (Direction::Descending, _) => ReadSnapshotSelection::PageBack(scan),
        (_, PageContent::Keys) => ReadSnapshotSelection::KeyPage(scan),
        (_, PageContent::PairsWithTtls) => ReadSnapshotSelection::PageWithTtls(scan),
        (_, PageContent::Pairs) => ReadSnapshotSelection::Page(scan),
    };
    match snapshot.read(read).await? {
        ReadSnapshotResponse::Page(page) if content != PageContent::PairsWithTtls => {
            Ok(FetchedPage { page, ttls_ms: None })
        }
        ReadSnapshotResponse::PageWithTtls { page, ttls_ms } if ttls_ms.len() == page.pairs.len() => {
            Ok(FetchedPage { page, ttls_ms: Some(ttls_ms) })
        }
        other => Err(unexpected_response(&other)),
    }
}
