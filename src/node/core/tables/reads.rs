//! A job's reads of tables. It first announces the blocks of all its reads to the operating system, so that the disk fetches them
//! together, and then waits for each.

use bytes::Bytes;
use raftmap_storage::table::{DiskWaitPolicy, TableError};

use crate::clerk::machine::LentMap;
use crate::kv::{ReadResult, StateMachine};
use crate::wire::client::{Query, ResponseBody};

/// A job skips its remaining reads once its answers have this many bytes.
const ANSWER_BYTES_PER_JOB_MAX: usize = 1 << 20;
/// A read of more pairs would hold up the others of its job.
const PAIRS_PER_SHARED_READ_MAX: usize = 8;

/// Queries that the block cache could not serve, and the state to read.
#[derive(Debug)]
pub struct ReadBatch {
    pub(in crate::node) state: LentMap,
    pub(in crate::node) queries: Vec<Query>,
}

/// What became of one query of a [`ReadBatch`].
#[derive(Debug)]
pub enum ReadOutcome {
    /// `None`: the read snapshot is not held.
    Served(ReadResult<Option<ResponseBody>>),
    /// It is left to a later job.
    Skipped(Query),
}

/// Whether the query is short, and needs nothing but the map.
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
    /// Whether it reads a page of pairs.
    pub fn is_scan(&self) -> bool {
        self.queries.iter().any(|query| match query {
            Query::Snapshot(request) => request.keys_and_scan().1.is_some(),
            Query::Select(select) => select.wanted.scan().is_some(),
            query => matches!(query, Query::Scan(_)),
        })
    }

    /// The outcome of each query, in order. The first that needs the disk is always served. `read_ahead` gets the keys that could not be announced.
    pub fn run(mut self, read_ahead: impl FnOnce(&StateMachine, Vec<Bytes>)) -> Vec<ReadOutcome> {
        let mut room = ANSWER_BYTES_PER_JOB_MAX;
        let mut answers = vec![None; self.queries.len()];
        if self.queries.len() > 1 {
            let unannounced = self.announce(&mut answers, &mut room);
            read_ahead(&self.state.map, unannounced);
        }
        let mut outcomes = Vec::with_capacity(answers.len());
        // The announcing pass leaves out long values, which must not be skipped for ever.
        room = room.max(1);
        for (query, answer) in self.queries.into_iter().zip(answers) {
            outcomes.push(match answer {
                Some(answer) => ReadOutcome::Served(Ok(Some(answer))),
                None if room == 0 => ReadOutcome::Skipped(query),
                None => ReadOutcome::Served(serve(&self.state, &query, &mut room)),
            });
        }
        outcomes
    }

    /// Answers what needs no wait, and announces the blocks of the rest. Returns the keys for which that was not possible.
    fn announce(&mut self, answers: &mut [Option<ResponseBody>], room: &mut usize) -> Vec<Bytes> {
        let mut unannounced = Vec::new();
        self.state.map.set_disk_wait_policy(DiskWaitPolicy::Announcing);
        for (query, answer) in self.queries.iter().zip(answers) {
            if *room == 0 {
                break;
            }
            match (serve(&self.state, query, room), query) {
                (Ok(served), _) => *answer = served,
                (Err(TableError::NotCached), Query::Get { key }) => unannounced.push(key.clone()),
                // The read that waits finds any error again.
                (Err(_), _) => {}
            }
        }
        self.state.map.set_disk_wait_policy(DiskWaitPolicy::Blocking);
        unannounced
    }
}

/// Takes the answer's bytes from `room`.
fn serve(state: &LentMap, query: &Query, room: &mut usize) -> ReadResult<Option<ResponseBody>> {
    let answer = state.serve_query(query, Default::default)?;
    *room = room.saturating_sub(match &answer {
        Some(ResponseBody::Got { found: Some(found), .. }) => found.value.len(),
        Some(ResponseBody::Selected { selected, .. }) => selected.approximate_bytes_read(),
        Some(_) | None => 0,
    });
    Ok(answer)
}

/// Announces the blocks that writes of these keys will read. Returns the keys for which that was not possible.
pub fn announce_lookups(map: &StateMachine, mut keys: Vec<Bytes>) -> Vec<Bytes> {
    let mut map = map.without_sessions();
    map.set_disk_wait_policy(DiskWaitPolicy::Announcing);
    keys.retain(|key| map.announce_lookup(key).is_err());
    keys
}
