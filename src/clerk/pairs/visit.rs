//! Passes the pairs of a [`Pairs`] stream to a closure by reference, which avoids copying them.
//!
//! A node in this process may publish a [lent map](crate::kv::LentMap) for its own client. If the lent map can serve
//! the read, the closure borrows the pairs straight from it. Otherwise the stream fetches pages as usual.
//!
//! A visit runs in *parts* of at most one page's worth of pairs. [`Pairs::visit_part`] is synchronous, so that both the
//! async and the blocking API can drive it. Each part takes the first of these sources that it can:
//!
//! 1. `Pairs::page`, the rest of a page that the stream has already fetched.
//! 2. The state of the stream's snapshot, if that is in this process. A stream that has not begun reads the lent map,
//!    and keeps it as its snapshot if more parts follow.
//! 3. A fetch of the next page, which is left to the caller because it must wait.
//!
//! Every source advances the same position, so a visit can switch between them without missing or repeating a pair.

use std::convert::Infallible;
use std::ops::ControlFlow;

use tokio::task::coop::consume_budget;

use super::Pairs;
use super::reader::PageReader;
use crate::clerk::error::Result;
use crate::clerk::reads::check_key_length;
use crate::kv::{PairRef, PrefixableKeys, SCAN_PAGE_PAIRS_MAX, Scan, Visit, VisitEnd, VisitedState};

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
    /// All pairs are of one moment, as in the stream. `visit` may take long and may use the map: it delays no write.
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
        // `next` handles a request in flight, the end of the limit, and a closed client.
        let Some(reader) = &mut self.reader else { return VisitStep::Fetch };
        if self.wanted == 0 || reader.clerk.check_usable().is_err() {
            return VisitStep::Fetch;
        }

        if self.page.len() == 0 {
            let part = LocalPart { wanted: &mut self.wanted, omits_values: self.omits_values, is_blocking };
            return part.visit(reader, visit).unwrap_or(VisitStep::Fetch);
        }

        // Pass on the rest of the page that was already fetched.
        for pair in std::mem::take(&mut self.page).take(self.wanted) {
            self.wanted -= 1;
            reader.note_use();
            let value = if self.omits_values { &[] } else { &pair.value[..] };
            if let ControlFlow::Break(result) = visit(PairRef { value, ..(&pair).into() }) {
                return VisitStep::End(Some(result));
            }
        }
        VisitStep::Continue
    }
}

/// One part of a visit that borrows its pairs from a state in this process.
struct LocalPart<'a> {
    /// The number of pairs that the stream's limit still allows.
    wanted: &'a mut usize,
    omits_values: bool,
    is_blocking: bool,
}

impl LocalPart<'_> {
    /// Visits a page's worth of pairs, and advances `reader` past them.
    ///
    /// Every `?` in this function returns `None`, which means "fetch the next page instead". Errors are dropped on
    /// purpose, because that fetch handles or reports them. It happens if:
    ///
    /// - the scan has ended, or one of its keys is too long;
    /// - the state of the stream's moment is not in this process;
    /// - a block of a table cannot be read, for example because it is not cached.
    fn visit<B>(
        self,
        reader: &mut PageReader,
        visit: &mut impl FnMut(PairRef<'_>) -> ControlFlow<B>,
    ) -> Option<VisitStep<B>> {
        let (clerk, prefix) = (&reader.clerk, &reader.clerk.prefix[..]);
        if reader.has_ended() {
            return None;
        }
        check_key_length(prefix.len() + reader.scan.longest_key()).ok()?;

        // The stream's keys are relative to the handle's prefix, but the map stores full keys. Add the prefix to the
        // scan here, and strip it below from every key that comes back.
        let wanted_before = *self.wanted;
        let limit = SCAN_PAGE_PAIRS_MAX.min(u32::try_from(wanted_before).unwrap_or(u32::MAX));
        let mut scan = Scan { limit, ..reader.scan.clone() };
        scan.prepend_prefix(prefix);
        let mut part = Visit { scan, direction: reader.direction, omits_values: self.omits_values };

        // `part` calls the closure for each pair, and records the last key in `part.scan.after`.
        let mut run = |state: VisitedState<'_>| {
            // Even a read from the operating system's page cache can block while the disk hangs, so a call with a
            // deadline makes none.
            let _ban = clerk.page_cache_ban();
            part.run(state, |pair| {
                *self.wanted -= 1;
                reader.note_use();
                visit(PairRef { key: &pair.key[prefix.len()..], ..pair })
            })
        };

        // A read fails at a block that is not cached. A blocking call without a deadline may wait for the disk, so it
        // reads a clone that does.
        let may_wait = self.is_blocking && !clerk.has_deadline();
        let (ended, loan) = if reader.has_moment() {
            let ended = reader.snapshot_of_first_moment()?.with_local_state(|state| match may_wait {
                true => run(state.blocking_clone().state_to_visit()),
                false => run(state.state_to_visit()),
            });
            (ended?, None)
        } else {
            let loan = clerk.read_from_lent_map(clerk.reads, |loan| Some(loan.clone()))?;
            let ended = match may_wait {
                true => run(loan.lent.map.clone_allowing_blocking_reads().state_to_visit()),
                false => run(loan.lent.map.state_to_visit()),
            };
            (ended, Some(loan))
        };

        let step = match ended {
            Ok(VisitEnd::Broken(result)) => return Some(VisitStep::End(Some(result))),
            Ok(VisitEnd::Exhausted) => return Some(VisitStep::End(None)),
            Ok(VisitEnd::PageFull) if *self.wanted == 0 => return Some(VisitStep::End(None)),
            Ok(VisitEnd::PageFull) => VisitStep::Continue,
            Err(_) => VisitStep::Fetch,
        };

        // Record the progress even after an error, so that the fetch does not return the visited pairs again.
        let last = part.scan.after.map(|key| key.slice(prefix.len()..));
        if let Some(loan) = loan {
            reader.stay_at(clerk.snapshot_of_loan(&loan));
        }
        reader.advance(wanted_before - *self.wanted, last);
        Some(step)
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
