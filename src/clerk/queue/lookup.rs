//! Finds the jobs of a queue that are due and free, or waits until there may be one.
//!
//! The reads need not be of one moment, because a claim checks its job again. A watch from the index of the first read then
//! reports every job that they may have missed.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::keys::{DELAYED, Part, QueueKeys, READY, without_step};
use crate::clerk::error::Result;
use crate::clerk::watch::cursor::{Change, Event, WatchCursor};
use crate::clerk::{Clerk, unexpected_response};
use crate::kv::{ConditionalSelect, Keys, Page, SCAN_PAGE_PAIRS_MAX, Scan, SelectResult, SelectTarget};

/// A search of the delayed lane ends after this many jobs that are not due. Those behind them are due later, unless the
/// clocks of their pushers differ.
const UNDUE_JOBS_MAX: usize = 32;

/// A job that was free a moment ago.
#[derive(Debug)]
pub(super) struct FreeJob {
    pub(super) id: Bytes,
    /// The log index at which the job has entered its lane.
    version: u64,
    /// The value, if a watch has reported the job's push.
    pub(super) pushed_value: Option<Bytes>,
}

/// The result of a search.
#[derive(Debug)]
pub(super) struct Found {
    /// The log index of the earliest read.
    pub(super) index: u64,
    /// The first free jobs, in the order in which they are to be taken.
    pub(super) jobs: Vec<FreeJob>,
    /// The lowest id in the lane. A search that starts there need not step over the finished jobs.
    pub(super) floor: Option<Bytes>,
}

/// Reads one queue, through a handle that takes whole keys.
#[derive(Clone)]
pub(super) struct Lookup {
    pub(super) clerk: Clerk,
    pub(super) keys: QueueKeys,
}

impl Lookup {
    /// Returns up to `wanted` free jobs. The search of the ready lane begins at `floor`, if that finds any.
    pub(super) async fn find(&self, wanted: usize, floor: Option<&Bytes>) -> Result<Found> {
        let ready = async {
            if let Some(floor) = floor {
                let found = self.find_in_lane(READY, floor, wanted).await?;
                if !found.jobs.is_empty() {
                    return Ok(found);
                }
            }
            // Only an import puts jobs below the floor.
            self.find_in_lane(READY, READY, wanted).await
        };
        let delayed = async {
            let first = Scan { keys: self.keys.range(Part::Job, DELAYED, DELAYED), after: None, limit: 1 };
            match self.key_page(first).await? {
                (index, page) if page.pairs.is_empty() => Ok(Found { index, jobs: Vec::new(), floor: None }),
                _ => self.find_in_lane(DELAYED, DELAYED, wanted).await,
            }
        };
        let (ready, delayed) = tokio::try_join!(ready, delayed)?;

        // Of the first jobs of the two lanes, the one that has waited longer goes first.
        let (mut ready_jobs, mut delayed_jobs) =
            (ready.jobs.into_iter(), delayed.jobs.into_iter().peekable());
        let next = || match ready_jobs.as_slice().first() {
            Some(first) => {
                delayed_jobs.next_if(|job| job.version < first.version).or_else(|| ready_jobs.next())
            }
            None => delayed_jobs.next(),
        };
        let jobs = std::iter::from_fn(next).take(wanted).collect();
        Ok(Found { index: ready.index.min(delayed.index), jobs, floor: ready.floor })
    }

    /// Returns at least `wanted` free jobs of `lane` from the id `first` on, or all that there are.
    async fn find_in_lane(&self, lane: &[u8], first: &[u8], wanted: usize) -> Result<Found> {
        // Read the holds first. A job that is finished between the two reads would otherwise seem free.
        let (index, held) = self.ids(Part::Hold, self.keys.range(Part::Hold, first, lane)).await?;
        let limit = wanted + held.len() + if lane == DELAYED { UNDUE_JOBS_MAX } else { 0 };
        let limit = SCAN_PAGE_PAIRS_MAX.min(limit as u32);

        let mut found = Found { index, jobs: Vec::new(), floor: None };
        let mut next = Some(Scan { keys: self.keys.range(Part::Job, first, lane), after: None, limit });
        let mut undue_count = 0;
        while let Some(scan) = next.filter(|_| found.jobs.len() < wanted && undue_count < UNDUE_JOBS_MAX) {
            let (_, page) = self.key_page(scan.clone()).await?;
            next = scan.next(&page);
            let job_of = |pair: crate::kv::Pair| {
                Some(FreeJob {
                    id: self.keys.id_in(Part::Job, &pair.key)?,
                    version: pair.version,
                    pushed_value: None,
                })
            };
            let mut jobs = Vec::from_iter(page.pairs.into_iter().filter_map(job_of));
            found.floor = found.floor.or_else(|| jobs.first().map(|job| job.id.clone()));
            jobs.retain(|job| !held.contains(&job.id));

            if let (DELAYED, Some(first), Some(last)) = (lane, jobs.first(), jobs.last()) {
                let range = self.keys.range(Part::Timer, without_step(&first.id), without_step(&last.id));
                let (_, timers) = self.ids(Part::Timer, range).await?;
                let timers = BTreeSet::from_iter(timers.iter().map(|id| without_step(id)));
                undue_count += jobs.extract_if(.., |job| timers.contains(without_step(&job.id))).count();
            }
            found.jobs.append(&mut jobs);
        }
        Ok(found)
    }

    /// Returns the log index of the first read, and the ids of all `keys`, which are of `part`.
    async fn ids(&self, part: Part, keys: Keys) -> Result<(u64, BTreeSet<Bytes>)> {
        let (mut first_index, mut ids) = (u64::MAX, BTreeSet::new());
        let mut next = Some(Scan { keys, after: None, limit: SCAN_PAGE_PAIRS_MAX });
        while let Some(scan) = next {
            let (index, page) = self.key_page(scan.clone()).await?;
            first_index = first_index.min(index);
            ids.extend(page.pairs.iter().filter_map(|pair| self.keys.id_in(part, &pair.key)));
            next = scan.next(&page);
        }
        Ok((first_index, ids))
    }

    async fn key_page(&self, scan: Scan) -> Result<(u64, Page)> {
        let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::KeyPage(scan) };
        match self.clerk.conditional_read(select).await? {
            (index, SelectResult::Page(page)) => Ok((index, page)),
            (_, other) => Err(unexpected_response(&other)),
        }
    }

    /// Waits until a job may be free, given that none was at the log index `after`. Returns the jobs that were pushed then,
    /// or none if it takes a search to find them.
    pub(super) async fn wait_for_jobs(self, after: u64) -> Result<Vec<FreeJob>> {
        let mut pushed = Vec::new();
        let is_awaited = |event: &Event| match event {
            Event::Changes { changes, .. } if !self.may_free_old_job(changes) => {
                pushed.extend(changes.iter().filter_map(|change| self.ready_job_in(change)));
                !pushed.is_empty()
            }
            Event::Changes { .. } | Event::Gap { .. } => true,
        };
        self.clerk.wait_for_event(WatchCursor { keys: self.keys.whole_queue(), after }, is_awaited).await?;
        Ok(pushed)
    }

    fn ready_job_in(&self, change: &Change) -> Option<FreeJob> {
        let id = self.keys.id_in(Part::Job, &change.key).filter(|id| id.starts_with(READY))?;
        let stored = change.now.as_ref()?;
        Some(FreeJob { id, version: stored.version, pushed_value: Some(stored.value.clone()) })
    }

    /// Returns whether the `changes` of one log entry may have freed a job other than by a push to the ready lane.
    fn may_free_old_job(&self, changes: &[Change]) -> bool {
        let ids = |part, is_stored| {
            let changes = changes.iter().filter(move |change| change.now.is_some() == is_stored);
            changes.filter_map(move |change| self.keys.id_in(part, &change.key))
        };
        // An import stores a delayed job apart from its timer, which may have expired.
        let is_imported =
            ids(Part::Job, true).any(|id| id.starts_with(DELAYED)) && ids(Part::Timer, true).count() == 0;
        let is_given_up = ids(Part::Hold, false).count() > ids(Part::Job, false).count();
        is_imported || is_given_up || ids(Part::Timer, false).count() > 0
    }
}
