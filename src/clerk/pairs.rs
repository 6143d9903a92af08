//! [`Pairs`], a stream of the key-value pairs in a range, which fetches its pages as they are needed.
//!
//! The stream holds one page. When that is used up, its [`PageReader`] fetches the next one, from the same moment.
//!
//! The `visit` module has a faster way to consume the stream, by a closure. The `pages` module reads whole pages,
//! for the command.

pub(crate) mod pages;
pub(super) mod reader;
pub(crate) mod visit;

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;

use self::reader::{PageContent, PageReader};
use super::error::{Error, Result};
use super::{Clerk, unexpected_response};
use crate::kv::{ConditionalSelect, Direction, Keys, Page, Pair, Scan, SelectResult, SelectTarget};

/// How often [`Pairs::into_vec`] begins again after it has lost its moment.
const COLLECT_RESTARTS_MAX: u32 = 3;

/// The fetch of a page. It owns the reader meanwhile, and gives it back with the result.
type PageFetch = Pin<Box<dyn Future<Output = (PageReader, Result<Page>)> + Send>>;

/// A stream of the pairs in a range, from [`Clerk::pairs`] or a [`Snapshot`](crate::Snapshot). All its pairs are of one
/// moment. It holds one page at a time, and ends after the first error.
///
/// The keys and values share their memory with the map, in pieces of up to 1 KB, or with the blocks of a table file. A
/// pair keeps that memory alive, so copy the pairs that you keep for long. `visit` shares nothing.
#[must_use = "nothing is read until the stream is polled"]
pub struct Pairs {
    /// The reader of the next page. It is `None` while `fetching` has it.
    reader: Option<PageReader>,
    /// The fetch of the next page, while it is in flight. Keeping it here makes `next` cancel-safe.
    fetching: Option<PageFetch>,
    /// The pairs of the current page that the caller has not received yet.
    page: std::vec::IntoIter<Pair>,
    /// How many more pairs the caller wants.
    wanted: usize,
    /// Whether the caller gets empty values.
    omits_values: bool,
}

/// # Ranges
impl Clerk {
    /// Returns the pairs of a range in ascending key order, as they are when the first pair is read. The stream sees no
    /// later write, so a loop over it may change the map.
    ///
    /// A range of more than 16 pairs keeps a [`snapshot`](Self::snapshot) until its last page is read or the stream is
    /// dropped. If that snapshot expires, the stream goes on as long as its pairs are unchanged, and otherwise ends with
    /// [`Error::SnapshotExpired`]. [`scan`](Self::scan) reads pages of different moments, and never expires.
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
        Pairs::new(PageReader::of_map(self, keys, Direction::Ascending))
    }

    /// The same as [`pairs`](Self::pairs), under the name that it has on a [`Snapshot`](crate::Snapshot).
    pub fn range(&self, keys: Keys) -> Pairs {
        self.pairs(keys)
    }

    /// As [`pairs`](Self::pairs), in descending key order.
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
        Pairs::new(PageReader::of_map(self, keys, Direction::Descending))
    }

    /// Reads a page of which only the keys are needed.
    pub(crate) async fn scan_keys(&self, scan: Scan) -> Result<Page> {
        self.select_page(SelectTarget::KeyPage(scan)).await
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
    /// Creates a stream of the pages of `reader`. Nothing is fetched until the stream is polled.
    pub(super) fn new(reader: PageReader) -> Self {
        let page = Vec::new().into_iter();
        Self { reader: Some(reader), fetching: None, page, wanted: usize::MAX, omits_values: false }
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
    /// As [`Clerk::scan`], [`Clerk::snapshot`] and [`Snapshot::get`](crate::Snapshot::get).
    /// The deadline applies to each page.
    pub async fn next(&mut self) -> Option<Result<Pair>> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Reads all remaining pairs into memory.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn into_vec(mut self) -> Result<Vec<Pair>> {
        // Nobody sees the pairs before the end, so a read that loses its moment may begin again at a later one.
        let is_fresh = self.reader.as_mut().is_some_and(PageReader::prepare_to_read_all);
        let mut restarts = if is_fresh { COLLECT_RESTARTS_MAX } else { 0 };
        let wanted = self.wanted;

        let mut pairs = Vec::new();
        while let Some(pair) = self.next().await {
            match (pair, &mut self.reader) {
                (Err(Error::SnapshotExpired), Some(reader)) if restarts > 0 => {
                    restarts -= 1;
                    reader.begin_again();
                    self.wanted = wanted;
                    pairs.clear();
                }
                (pair, _) => pairs.push(pair?),
            }
        }
        Ok(pairs)
    }
}

impl Stream for Pairs {
    type Item = Result<Pair>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { reader, fetching, page, wanted, omits_values } = self.get_mut();
        while *wanted > 0 {
            if let Some(fetch) = fetching {
                let (returned, fetched) = ready!(fetch.as_mut().poll(context));
                (*reader, *fetching) = (Some(returned), None);
                *page = fetched?.pairs.into_iter();
            }
            let Some(idle) = reader.as_mut().filter(|idle| page.len() > 0 || !idle.has_ended()) else {
                break;
            };

            // A closed or forked client ends an unfinished stream with an error, even if pairs are buffered.
            if let Err(error) = idle.clerk.check_usable() {
                idle.end();
                *page = Vec::new().into_iter();
                return Poll::Ready(Some(Err(error)));
            }

            if let Some(mut pair) = page.next() {
                idle.note_use();
                if *omits_values {
                    pair.value = bytes::Bytes::new();
                }
                *wanted -= 1;
                return Poll::Ready(Some(Ok(pair)));
            }

            // The page is used up. Fetch the next one, with no more pairs than the caller still wants.
            let (wanted, content) =
                (*wanted, if *omits_values { PageContent::Keys } else { PageContent::Pairs });
            *fetching = reader.take().map(|mut reader| -> PageFetch {
                Box::pin(async move {
                    let fetched = reader.next_page(wanted, content).await;
                    (reader, fetched.map(|fetched| fetched.page))
                })
            });
        }
        Poll::Ready(None)
    }
}

impl fmt::Debug for Pairs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scan = self.reader.as_ref().map(|reader| &reader.scan);
        f.debug_struct("Pairs").field("scan", &scan).finish_non_exhaustive()
    }
}
