//! Serves reads that need the disk, in batches.
//!
//! The replica answers a query itself only if the blocks are cached. It collects the other queries in a [`ReadBatch`],
//! which a background thread runs in two passes:
//!
//! 1. The first pass *announces* the block of each query: it tells the operating system to start reading the block,
//!    without waiting. The disk thus fetches all blocks concurrently.
//! 2. The second pass repeats each unanswered query, and waits for its block.

use std::time::Duration;

use raftmap_storage::table::{DiskWaitPolicy, TableError};

use crate::kv::LentMap;
use crate::kv::{KeyLookup, ReadResult, StateMachine};
use crate::wire::client::{Query, ResponseBody};

/// The total size of answers at which a job leaves its remaining queries to a later job. This bounds the job's memory.
const ANSWER_BYTES_PER_JOB_MAX: usize = 1 << 20;
/// The most pairs that a query may examine if it shares a job. A longer query would hold up the other queries.
const PAIRS_PER_SHARED_READ_MAX: usize = 8;

/// Queries that the block cache could not serve, and the map to read.
#[derive(Debug)]
pub struct ReadBatch {
    /// A clone of the map whose reads may wait for the disk.
    pub(crate) state: LentMap,
    pub(crate) queries: Vec<Query>,
}

/// What became of one query of a [`ReadBatch`].
#[derive(Debug)]
pub enum ReadOutcome {
    /// The query was run. The response is `None` if the clone of the map cannot answer it, as when the query names a
    /// read snapshot that is not held.
    Served(ReadResult<Option<ResponseBody>>),
    /// The query was not run, because the job's answers had become too large. A later job must run it.
    Skipped(Query),
}

/// Returns whether `query` may share a job with other queries: it is short, and needs nothing but the map.
pub fn may_share_job(query: &Query) -> bool {
    match query {
        Query::Get { .. } => true,
        Query::Select(select) => {
            select.wanted.scan().is_none() && select.pairs_examined() <= PAIRS_PER_SHARED_READ_MAX
        }
        Query::Scan(_) | Query::Len | Query::WatchRequest(_) | Query::Entry { .. } | Query::Snapshot(_) => {
            false
        }
    }
}

impl ReadBatch {
    /// Returns whether any query of the batch scans a range of keys.
    pub fn is_scan(&self) -> bool {
        self.queries.iter().any(|query| match query {
            Query::Snapshot(request) => request.keys_and_scan().1.is_some(),
            Query::Select(select) => select.wanted.scan().is_some(),
            query => matches!(query, Query::Scan(_)),
        })
    }

    /// Runs the queries, and returns their outcomes in order. The first query that must wait for the disk is never
    /// skipped.
    ///
    /// `read_ahead` is given the keys whose blocks could not be announced, and may load those blocks in another way.
    pub fn run(mut self, read_ahead: impl FnOnce(&StateMachine, Vec<KeyLookup>)) -> Vec<ReadOutcome> {
        let mut bytes_left = ANSWER_BYTES_PER_JOB_MAX;
        let mut answers = vec![None; self.queries.len()];

        // First pass. A single query gains nothing from it.
        if self.queries.len() > 1 {
            let unannounced = self.announce(&mut answers, &mut bytes_left);
            read_ahead(&self.state.map, unannounced);
        } else if let [query @ Query::Select(select)] = &self.queries[..]
            && !may_share_job(query)
        {
            // The blocks of many keys, such as those of a batch of gets, are fetched together too.
            let keys = select.wanted.keys().iter().map(|key| KeyLookup::of_pair(key.0.clone()));
            read_ahead(&self.state.map, announce_lookups(&self.state.map, keys.collect()).unannounced);
        }

        // The first pass never answers a query for a long value. Allow the second pass at least one query, or such a
        // query could be skipped for ever.
        bytes_left = bytes_left.max(1);

        let mut outcomes = Vec::with_capacity(answers.len());
        for (query, answer) in self.queries.into_iter().zip(answers) {
            outcomes.push(match answer {
                Some(answer) => ReadOutcome::Served(Ok(Some(answer))),
                None if bytes_left == 0 => ReadOutcome::Skipped(query),
                None => ReadOutcome::Served(serve(&self.state, &query, &mut bytes_left)),
            });
        }
        outcomes
    }

    /// Runs the first pass: fills in the `answers` that need no wait, and announces the blocks of the other queries.
    /// Returns the keys whose blocks could not be announced.
    fn announce(&mut self, answers: &mut [Option<ResponseBody>], bytes_left: &mut usize) -> Vec<KeyLookup> {
        let mut unannounced = Vec::new();
        let keys = self
            .queries
            .iter()
            .filter_map(|query| if let Query::Get { key } = query { Some(key) } else { None });
        self.state.map.remember_searches(keys);
        self.state.map.set_disk_wait_policy(DiskWaitPolicy::Announcing);

        for (query, answer) in self.queries.iter().zip(answers) {
            if *bytes_left == 0 {
                break;
            }
            match (serve(&self.state, query, bytes_left), query) {
                (Ok(served), _) => *answer = served,
                (Err(TableError::NotCached), Query::Get { key }) => {
                    unannounced.push(KeyLookup::of_pair(key.clone()))
                }
                // The second pass repeats the query, and reports any real error.
                (Err(_), _) => {}
            }
        }

        self.state.map.set_disk_wait_policy(DiskWaitPolicy::Blocking);
        unannounced
    }
}

/// Runs one query, and subtracts the size of its answer from `bytes_left`.
fn serve(state: &LentMap, query: &Query, bytes_left: &mut usize) -> ReadResult<Option<ResponseBody>> {
    // A job has no clock, so it gives the age of its clone of the map as zero.
    let answer = state.serve_query(query, || Duration::ZERO)?;

    let answer_bytes = match &answer {
        Some(ResponseBody::Got { found: Some(found), .. }) => found.value.len(),
        Some(ResponseBody::Selected { selected, .. }) => selected.approximate_bytes_read(),
        Some(_) | None => 0,
    };
    *bytes_left = bytes_left.saturating_sub(answer_bytes);
    Ok(answer)
}

/// The lookups that still need blocks from the disk after [`announce_lookups`].
#[derive(Debug, Default)]
pub struct ColdLookups {
    /// The disk has begun to read the blocks of these.
    pub announced: Vec<KeyLookup>,
    /// The blocks of these could not be announced.
    pub unannounced: Vec<KeyLookup>,
}

/// Announces the blocks that `lookups` will read, as far as no cache has them.
pub fn announce_lookups(map: &StateMachine, lookups: Vec<KeyLookup>) -> ColdLookups {
    let mut map = map.without_sessions();
    map.set_disk_wait_policy(DiskWaitPolicy::Announcing);

    let mut cold = ColdLookups::default();
    for lookup in lookups {
        match map.announce_lookup(&lookup) {
            Ok(()) => {}
            Err(TableError::Announced) => cold.announced.push(lookup),
            Err(_) => cold.unannounced.push(lookup),
        }
    }
    cold
}
