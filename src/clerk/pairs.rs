//! [`Pairs`], a stream of the key-value pairs in a range, which fetches its pages as they are needed.
//!
//! The stream holds one page, and the [`Scan`] that requests the next page. When the page is used up, the stream sends
//! the scan to its source: either the live map, or a *read snapshot*, which is a past state that a member holds for the
//! client. The first page is small and later pages grow, so that both a short lookup and a long scan are cheap.
//!
//! The `visit` module has a faster way to consume the stream, by a closure.

pub(crate) mod visit;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use super::error::Result;
use super::{Clerk, Snapshot, unexpected_response};
use crate::kv::{
    ConditionalSelect, Direction, Keys, Page, Pair, ReadSnapshotSelection, SCAN_PAGE_PAIRS_MAX, Scan,
    SelectResult, SelectTarget,
};

/// The number of pairs in the first page. It is small, so that a reader that stops early has fetched little.
const FIRST_SCAN_PAGE_PAIRS: u32 = 16;

/// The factor by which each page may be larger than the page before, up to [`SCAN_PAGE_PAIRS_MAX`].
const PAGE_GROWTH_FACTOR: u32 = 4;

/// A stream of the pairs in a range, from [`Clerk::pairs`] or a [`Snapshot`]. It holds one page at a time, and ends
/// after the first error.
///
/// The keys and values share their memory with the map, in pieces of up to 1 KB, or with the blocks of a table file. A
/// pair keeps that memory alive, so copy the pairs that you keep for long. `visit` shares nothing.
#[must_use = "nothing is read until the stream is polled"]
pub struct Pairs {
    source: ScanPageSource,
    /// The scan that fetches the next page, or `None` after the last page or an error.
    scan: Option<Scan>,
    /// The request for the next page, while it is in flight. Keeping it here makes `next` cancel-safe.
    fetching: Option<Pin<Box<dyn Future<Output = Result<Page>> + Send>>>,
    /// The pairs of the current page that the caller has not received yet.
    page: std::vec::IntoIter<Pair>,
    /// How many more pairs the caller wants.
    wanted: usize,
    /// Whether the caller gets empty values.
    omits_values: bool,
}

/// Where a stream's pages come from, and in which key order.
#[derive(Clone)]
pub(super) enum ScanPageSource {
    /// The live map, whose state may change between two pages.
    Map(Clerk, Direction),
    /// A read snapshot, whose state is fixed.
    Snapshot(Snapshot, Direction),
}

/// # Ranges
impl Clerk {
    /// Returns the pairs of a range in ascending key order, read page by page. Each page is linearizable by itself, so
    /// the stream may see writes that happen meanwhile. A [`snapshot`](Self::snapshot) reads all pages from one state.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// # let map = map.with_deadline(std::time::Duration::from_secs(60));
    /// map.put_many([("user/ada", "1"), ("user/bob", "2")]).await?;
    /// let mut users = map.pairs(raftmap::Keys::prefix("user/"));
    /// while let Some(pair) = users.next().await.transpose()? {
    ///     assert!(pair.key.starts_with(b"user/"));
    /// }
    /// # Ok(()) }
    /// ```
    #[doc(alias("iter"))]
    pub fn pairs(&self, keys: Keys) -> Pairs {
        Pairs::new(ScanPageSource::Map(self.with_one_cluster(), Direction::Ascending), keys)
    }

    /// The same as [`pairs`](Self::pairs), under the name that it has on a [`Snapshot`].
    pub fn range(&self, keys: Keys) -> Pairs {
        self.pairs(keys)
    }

    /// As [`pairs`](Self::pairs), in descending key order: each page is linearizable by itself.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// map.put_many([("log/1", "start"), ("log/2", "stop")]).await?;
    /// let last = map.range_back(raftmap::Keys::prefix("log/")).next().await.ok_or("empty")??;
    /// assert_eq!(last.value, "stop");
    /// # Ok(()) }
    /// ```
    #[doc(alias("rev", "reverse", "last", "pairs_back"))]
    pub fn range_back(&self, keys: Keys) -> Pairs {
        Pairs::new(ScanPageSource::Map(self.with_one_cluster(), Direction::Descending), keys)
    }

    /// Reads a page of which only the keys are needed.
    pub(crate) async fn scan_keys(&self, scan: Scan) -> Result<Page> {
        self.select_page(SelectTarget::KeyPage(scan)).await
    }

    /// Reads a page in descending key order.
    async fn scan_back(&self, scan: Scan) -> Result<Page> {
        self.select_page(SelectTarget::PageBack(scan)).await
    }

    /// Reads a page in a single request. The request leaves no state on its server, and so can be resent to any other
    /// server.
    pub(super) async fn select_page(&self, wanted: SelectTarget) -> Result<Page> {
        match self.conditional_read(ConditionalSelect { conditions: Vec::new(), wanted }).await? {
            (_, SelectResult::Page(page)) => Ok(page),
            (_, other) => Err(unexpected_response(&other)),
        }
    }
}

impl Pairs {
    /// Creates a stream of the range `keys`. Nothing is fetched until the stream is polled.
    pub(super) fn new(source: ScanPageSource, keys: Keys) -> Self {
        let scan = Some(Scan { keys, after: None, limit: FIRST_SCAN_PAGE_PAIRS });
        Self {
            source,
            scan,
            fetching: None,
            page: Vec::new().into_iter(),
            wanted: usize::MAX,
            omits_values: false,
        }
    }

    /// Ends the stream after `pairs` more pairs. The stream fetches no more pairs than that.
    pub fn limit(self, pairs: usize) -> Self {
        Self { wanted: pairs, ..self }
    }

    /// Leaves all values empty. A stream from [`Clerk::range`] then neither reads nor transfers them.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// map.put("photo/1", vec![7; 100_000]).await?;
    /// let names = map.range(raftmap::Keys::prefix("photo/")).keys_only().into_vec().await?;
    /// assert!(names[0].key == "photo/1" && names[0].value.is_empty());
    /// # Ok(()) }
    /// ```
    #[doc(alias("keys"))]
    pub fn keys_only(self) -> Self {
        Self { omits_values: true, ..self }
    }

    /// Returns the next pair, or `None` at the end. This method is cancel-safe: dropping the future loses nothing.
    ///
    /// # Errors
    /// As [`Clerk::scan`] or [`Snapshot::get`]. The deadline applies to each page.
    pub async fn next(&mut self) -> Option<Result<Pair>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Reads all remaining pairs into memory.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn into_vec(mut self) -> Result<Vec<Pair>> {
        let mut pairs = Vec::new();
        while let Some(pair) = self.next().await {
            pairs.push(pair?);
        }
        Ok(pairs)
    }
}

impl ScanPageSource {
    /// Returns the handle through which pages are fetched.
    fn clerk(&self) -> &Clerk {
        match self {
            Self::Map(clerk, _) => clerk,
            Self::Snapshot(snapshot, _) => snapshot.clerk(),
        }
    }

    /// Fetches the page of `scan`. `omits_values` says that the caller does not need the values, but the page may still
    /// contain them.
    async fn fetch_page(self, scan: Scan, omits_values: bool) -> Result<Page> {
        match self {
            Self::Map(clerk, Direction::Ascending) if omits_values => clerk.scan_keys(scan).await,
            Self::Map(clerk, Direction::Ascending) => clerk.scan(scan).await,
            Self::Map(clerk, Direction::Descending) => clerk.scan_back(scan).await,
            Self::Snapshot(snapshot, Direction::Ascending) => {
                snapshot.read_page(ReadSnapshotSelection::Page(scan)).await
            }
            Self::Snapshot(snapshot, Direction::Descending) => {
                snapshot.read_page(ReadSnapshotSelection::PageBack(scan)).await
            }
        }
    }
}

impl Stream for Pairs {
    type Item = Result<Pair>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { source, scan, fetching, page, wanted, omits_values } = self.get_mut();
        while *wanted > 0 {
            // A closed or forked client ends an unfinished stream with an error, even if pairs are buffered.
            let is_unfinished = page.len() > 0 || scan.is_some();
            if let Err(error) = source.clerk().check_usable()
                && is_unfinished
            {
                *scan = None;
                *page = Vec::new().into_iter();
                return Poll::Ready(Some(Err(error)));
            }

            if let Some(mut pair) = page.next() {
                if *omits_values {
                    pair.value = bytes::Bytes::new();
                }
                *wanted -= 1;
                return Poll::Ready(Some(Ok(pair)));
            }

            // The page is used up. Fetch the next one, with no more pairs than the caller still wants.
            let Some(next) = scan.as_mut() else { break };
            next.limit = next.limit.min(u32::try_from(*wanted).unwrap_or(u32::MAX));
            let fetch = fetching
                .get_or_insert_with(|| Box::pin(source.clone().fetch_page(next.clone(), *omits_values)));
            let fetched = ready!(fetch.as_mut().poll(context));
            *fetching = None;

            // Take the scan before checking the result, so that an error ends the stream.
            let asked = scan.take();
            let fetched = fetched?;
            if let Some(rest) = asked.and_then(|asked| asked.next(&fetched)) {
                let limit = SCAN_PAGE_PAIRS_MAX.min(PAGE_GROWTH_FACTOR * rest.limit);
                *scan = Some(Scan { limit, ..rest });
            }
            *page = fetched.pairs.into_iter();
        }
        Poll::Ready(None)
    }
}

impl fmt::Debug for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pairs").field("scan", &self.scan).finish_non_exhaustive()
    }
}
