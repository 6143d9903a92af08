//! Iteration over the mapping, as it is at the first item.
//!
//! The library's stream reads all pairs from one moment. They go to Python in batches. The first batch is small, so that
//! the first item is cheap, and the batches grow while the loop is fast.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use raftmap::results::{Bytes, Pairs};
use raftmap::{Clerk, Error, Keys, Pair};
use raftmap_process::fork::ForkGuarded;

use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::Handle;

/// The number of pairs in the first batch, which is the stream's first page.
const BATCH_PAIRS_MIN: usize = 16;
const BATCH_PAIRS_MAX: usize = 1_024;
/// A batch ends with the pair that reaches this many bytes.
const BATCH_BYTES: usize = 1 << 20;
/// A loop that takes longer for a batch gets small ones. Only the taking of a batch keeps the stream's snapshot from
/// expiring.
const SLOW_BATCH: Duration = Duration::from_secs(1);

/// One iteration over the keys or the pairs of a range.
#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Listing {
    handle: Handle,
    progress: ForkGuarded<Arc<tokio::sync::Mutex<Progress>>>,
}

struct Progress {
    keys: Keys,
    has_values: bool,
    is_reversed: bool,
    /// The stream, from the first batch on.
    pairs: Option<Pairs>,
    /// When the previous batch was taken, and the number of pairs that it could have.
    previous: Option<(Instant, usize)>,
    /// The last key of the previous batch.
    last_key: Option<Bytes>,
}

impl Listing {
    pub(crate) fn new(handle: Handle, keys: Keys, has_values: bool, is_reversed: bool) -> Self {
        let progress =
            Progress { keys, has_values, is_reversed, pairs: None, previous: None, last_key: None };
        Self { handle, progress: ForkGuarded::new(Arc::new(progress.into())) }
    }
}

#[pymethods]
impl Listing {
    /// The call returns the next keys with their values, and whether more may follow. The values may be left empty.
    fn next_page(&self) -> Call {
        let progress = Arc::clone(&self.progress);
        self.handle.call(Length::Short, async move |handle| {
            let mut progress = progress.lock().await;
            let (pairs, may_have_more) = match (progress.next_batch(handle.clerk()).await, &progress.last_key)
            {
                (Err(expired @ Error::SnapshotExpired), Some(last)) => {
                    let last = handle.shown(last).0;
                    let message = format!("{expired}, which is {:?}", String::from_utf8_lossy(&last));
                    return Err(Failure::new("NotDone", message));
                }
                (batch, _) => batch?,
            };
            Ok((handle.shown_pairs(pairs), may_have_more))
        })
    }
}

impl Progress {
    async fn next_batch(&mut self, clerk: &Clerk) -> Result<(Vec<Pair>, bool), Error> {
        let length = match self.previous {
            Some((taken, length)) if taken.elapsed() < SLOW_BATCH => BATCH_PAIRS_MAX.min(2 * length),
            Some(_) | None => BATCH_PAIRS_MIN,
        };
        let pairs = self.pairs.get_or_insert_with(|| {
            let keys = self.keys.clone();
            let pairs = if self.is_reversed { clerk.range_back(keys) } else { clerk.range(keys) };
            if self.has_values { pairs } else { pairs.keys_only() }
        });

        let (mut batch, mut bytes) = (Vec::new(), 0);
        while batch.len() < length && bytes < BATCH_BYTES {
            let Some(pair) = pairs.next().await.transpose()? else { return Ok((batch, false)) };
            bytes += pair.key.len() + pair.value.len();
            batch.push(pair);
        }
        self.last_key = batch.last().map(|pair| pair.key.clone());
        self.previous = Some((Instant::now(), length));
        Ok((batch, true))
    }
}
