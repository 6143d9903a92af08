//! Passes the pairs of a [`Pairs`] stream to a closure by reference, which avoids copying them.
//!
//! A node in this process may publish a clone of its map for its own client, the *lent map*. If the lent map can serve
//! the read, the closure borrows the pairs straight from it. Otherwise the stream fetches pages as usual.
//!
//! A visit runs in *parts* of at most one page's worth of pairs. [`Pairs::visit_part`] is synchronous, so that both the
//! async and the blocking API can drive it. Each part takes the first of these sources that it can:
//!
//! 1. `Pairs::page`, the rest of a page that the stream has already fetched.
//! 2. The lent map, from the position in `Pairs::scan`. Each part takes the newest *loan*, the clone that is published
//!    at that moment, so a long visit does not keep an old state alive.
//! 3. A request for the next page, which is left to the caller because it must wait.
//!
//! Every source advances the same position, so a visit can switch between them without missing or repeating a pair.
//!
//! # Fields of `Pairs` that a visit uses
//!
//! | field          | meaning                                                            |
//! |----------------|--------------------------------------------------------------------|
//! | `source`       | what is read: the live map, or a read snapshot (a past state)      |
//! | `scan`         | the request for the next page, or `None` after the last page       |
//! | `fetching`     | that request while it is in flight                                 |
//! | `page`         | the fetched pairs that the caller has not received yet             |
//! | `wanted`       | the number of pairs that the stream's limit still allows           |
//! | `omits_values` | whether the caller gets empty values                               |

use std::convert::Infallible;
use std::ops::ControlFlow;

use tokio::task::coop::consume_budget;

use super::{Pairs, ScanPageSource};
use crate::clerk::error::Result;
use crate::clerk::{Clerk, Reads};
use crate::kv::{
    Direction, PairRef, PrefixableKeys, ReadSnapshotId, SCAN_PAGE_PAIRS_MAX, Scan, Visit, VisitEnd,
};

/// What the caller of [`Pairs::visit_part`] must do next.
pub(crate) enum VisitStep<B> {
    /// Visit the next part.
    Continue,
    /// Call [`Pairs::next`], which fetches a page or reports the end or an error. Pass its pair to the closure, and
    /// continue.
    Fetch,
    /// Stop, because the visit has ended. Holds the closure's value if the closure has returned `Break`.
    End(Option<B>),
}

impl Pairs {
    /// Calls `visit` with each remaining pair. If the map is [in this process](crate::Clerk::with_reads) and serves the
    /// read, the pairs are neither copied nor shared, which makes this the fastest scan. Otherwise they come in pages,
    /// as for [`next`](Self::next).
    ///
    /// The scan is as consistent as the stream. `visit` may take long and may use the map: it delays no write, and
    /// keeps an older state in memory only for a mebibyte of pairs at a time.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// map.put_many([("file/a", "12345"), ("file/b", "678")]).await?;
    /// let mut bytes = 0;
    /// map.range(raftmap::Keys::prefix("file/")).visit(|pair| bytes += pair.value.len()).await?;
    /// assert_eq!(bytes, 8);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`next`](Self::next). The pairs before the error were visited.
    #[doc(alias("for_each"))]
    pub async fn visit(self, visit: impl FnMut(PairRef<'_>)) -> Result<()> {
        self.try_visit(without_break(visit)).await.map(drop)
    }

    /// As [`visit`](Self::visit), but stops when the closure returns `Break`. Returns the value of that `Break`, or
    /// `None` if all pairs were visited.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?;
    /// # let map = raftmap::Node::open(dir.path()).await?;
    /// use std::ops::ControlFlow::{Break, Continue};
    ///
    /// map.put_many([("job/1", "done"), ("job/2", "open")]).await?;
    /// let jobs = map.range(raftmap::Keys::prefix("job/"));
    /// let open = jobs.try_visit(|job| if job.value == b"open" { Break(job.key.to_vec()) } else { Continue(()) });
    /// assert_eq!(open.await?, Some(b"job/2".to_vec()));
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`visit`](Self::visit).
    #[doc(alias("try_for_each", "find"))]
    pub async fn try_visit<B>(
        mut self,
        mut visit: impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Result<Option<B>> {
        loop {
            // A visit of the lent map never waits, so it must yield to the other tasks of its thread.
            consume_budget().await;

            match self.visit_part(false, &mut visit) {
                VisitStep::Continue => {}
                VisitStep::End(result) => return Ok(result),
                VisitStep::Fetch => {
                    let Some(pair) = self.next().await.transpose()? else { return Ok(None) };
                    if let ControlFlow::Break(result) = visit((&pair).into()) {
                        return Ok(Some(result));
                    }
                }
            }
        }
    }

    /// Visits the pairs that are available without a request: the rest of the current page, or else a page's worth of
    /// the lent map. `is_blocking` says whether the caller uses the blocking API, and so may wait for the disk.
    pub(crate) fn visit_part<B>(
        &mut self,
        is_blocking: bool,
        visit: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> VisitStep<B> {
        // `next` handles the end of the limit, a request in flight, and a closed client.
        if self.wanted == 0 || self.fetching.is_some() || self.source.clerk().check_usable().is_err() {
            return VisitStep::Fetch;
        }

        if self.page.len() == 0 {
            return self.visit_lent_map(is_blocking, visit).unwrap_or(VisitStep::Fetch);
        }

        // Pass on the rest of the page that was already fetched.
        for pair in std::mem::take(&mut self.page).take(self.wanted) {
            self.wanted -= 1;
            let value = if self.omits_values { &[] } else { &pair.value[..] };
            if let ControlFlow::Break(result) = visit(PairRef { value, ..(&pair).into() }) {
                return VisitStep::End(Some(result));
            }
        }
        VisitStep::Continue
    }

    /// Visits a page's worth of pairs in the lent map, and advances the stream's scan past them.
    ///
    /// Every `?` in this function returns `None`, which means "request the next page from the node instead". Errors are
    /// dropped on purpose, because that request handles or reports them. It happens if:
    ///
    /// - the scan has ended, or one of its keys is too long;
    /// - no lent map is fresh enough, or it lacks the read snapshot;
    /// - the read snapshot is read for the typed map of another client, which the request checks;
    /// - a block of a table cannot be read, for example because it is not cached.
    fn visit_lent_map<B>(
        &mut self,
        is_blocking: bool,
        visit: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Option<VisitStep<B>> {
        if matches!(&self.source, ScanPageSource::Snapshot(snapshot, _) if snapshot.has_other_owner()) {
            return None;
        }

        let VisitSource { clerk, prefix, snapshot, direction } = self.source.for_visit();
        let stream_scan = self.scan.as_mut()?;
        crate::clerk::reads::check_key_length(prefix.len() + stream_scan.longest_key()).ok()?;

        // Take the current loan, if it is as fresh as the handle's consistency level requires. A read snapshot never
        // changes, so any loan that has it will do.
        let reads = if snapshot.is_some() { Reads::Any } else { clerk.reads };
        let loan = clerk.read_from_lent_map(reads, |loan| Some(loan.clone()))?;

        // Choose the state to read. `loan.lent` holds the map and its read snapshots, and its reads fail at a block
        // that is not cached. A blocking call without a deadline may wait for the disk, so it reads a clone of both
        // that does wait.
        let may_wait_for_disk = is_blocking && !clerk.has_deadline();
        let waiting_clone = if may_wait_for_disk { Some(loan.lent.blocking_clone(snapshot)) } else { None };
        let readable = waiting_clone.as_ref().unwrap_or(&loan.lent);
        let state = match snapshot {
            Some(id) => readable.snapshots.state_to_visit(id)?,
            None => readable.map.state_to_visit(),
        };

        // The stream's keys are relative to the handle's prefix, but the map stores full keys. Add the prefix to the
        // scan here, and strip it below from every key that comes back.
        let limit = SCAN_PAGE_PAIRS_MAX.min(u32::try_from(self.wanted).unwrap_or(u32::MAX));
        let mut scan = Scan { limit, ..stream_scan.clone() };
        scan.prepend_prefix(prefix);
        let mut part = Visit { scan, direction, omits_values: self.omits_values };

        // Even a read from the operating system's page cache can block while the disk hangs. If the call has a
        // deadline, this guard forbids such reads on this thread until the function returns.
        let _ban = clerk.page_cache_ban();

        // `part` is the scan of this one part. It calls the closure for each pair, and records the last key in
        // `part.scan.after`.
        let wanted = &mut self.wanted;
        let ended = part.run(state, |pair| {
            *wanted -= 1;
            visit(PairRef { key: &pair.key[prefix.len()..], ..pair })
        });

        // Record the progress even after an error, so that the node does not return the visited pairs again.
        stream_scan.after = part.scan.after.map(|key| key.slice(prefix.len()..));
        Some(match ended.ok()? {
            VisitEnd::Broken(result) => VisitStep::End(Some(result)),
            VisitEnd::Exhausted => VisitStep::End(None),
            VisitEnd::PageFull => VisitStep::Continue,
        })
    }
}

/// The parts of a [`ScanPageSource`] that a visit of the lent map needs.
struct VisitSource<'a> {
    clerk: &'a Clerk,
    /// The prefix of the stream's keys.
    prefix: &'a [u8],
    /// The read snapshot to visit, or `None` for the live map.
    snapshot: Option<ReadSnapshotId>,
    direction: Direction,
}

impl ScanPageSource {
    /// Describes this source for a visit of the lent map.
    fn for_visit(&self) -> VisitSource<'_> {
        match self {
            Self::Map(clerk, direction) => {
                VisitSource { clerk, prefix: &clerk.prefix, snapshot: None, direction: *direction }
            }
            Self::Snapshot(snapshot, direction) => VisitSource {
                clerk: snapshot.clerk(),
                prefix: snapshot.prefix(),
                snapshot: Some(snapshot.id()),
                direction: *direction,
            },
        }
    }
}

/// Wraps `visit` in a closure that always returns `Continue`.
pub(crate) fn without_break(
    mut visit: impl FnMut(PairRef<'_>),
) -> impl FnMut(PairRef<'_>) -> ControlFlow<Infallible> {
    move |pair| {
        visit(pair);
        ControlFlow::Continue(())
    }
}
