//! Watches, which hand their changes to Python one at a time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use raftmap::results::{Change, Event};
use tokio::sync::{Mutex, Semaphore};

use crate::arguments::{Key, Seconds};
use crate::call::{Call, Length};
use crate::failure::Failure;
use crate::handle::{Handle, value_of};

/// Watches the keys under `prefix` from now on.
pub(crate) async fn begin(handle: Handle, prefix: Key) -> Result<Watch, Failure> {
    let watch = handle.clerk().watch(handle.range(prefix), None).await?;
    let feed = Feed { watch, received: VecDeque::new() };
    Ok(Watch { handle, feed: Arc::new(Mutex::new(feed)), open: Arc::new(Semaphore::new(0)) })
}

#[pyclass(frozen, module = "raftmap._native")]
pub(crate) struct Watch {
    handle: Handle,
    feed: Arc<Mutex<Feed>>,
    /// Has no permits, so a wait for one lasts until [`Watch::close`] closes the semaphore.
    open: Arc<Semaphore>,
}

struct Feed {
    watch: raftmap::Watch,
    /// The changes of the last event that Python has not taken, each with its log index.
    received: VecDeque<(u64, Change)>,
}

impl Feed {
    /// Returns the next change. Dropping the future loses nothing.
    async fn next(&mut self) -> Result<(u64, Change), Failure> {
        loop {
            if let Some(change) = self.received.pop_front() {
                return Ok(change);
            }
            let Event::Changes { index, changes } = self.watch.next().await? else {
                let message =
                    "the watch has missed changes: read the keys again, and go on with the same watch";
                return Err(Failure::new("ChangesMissed", message));
            };
            self.received.extend(changes.into_iter().map(|change| (index, change)));
        }
    }
}

#[pymethods]
impl Watch {
    /// The call returns the next change as its key, its new value, whether it is an expiry, and its log index. It returns
    /// `None` after `timeout`, and once the watch or its handle is closed.
    fn next(&self, timeout: Option<Seconds>) -> Call {
        let timeout = timeout.map_or(Duration::MAX, |timeout| timeout.0);
        let (feed, open) = (self.feed.clone(), self.open.clone());

        self.handle.call(Length::Long, async move |handle| {
            let (index, change) = tokio::select! {
                biased;
                _closed = open.acquire() => return Ok(None),
                _closed = handle.shared.open.acquire() => return Ok(None),
                next = async { feed.lock().await.next().await } => next?,
                () = tokio::time::sleep(timeout) => return Ok(None),
            };
            Ok(Some((handle.shown(&change.key), value_of(change.now), change.expired, index)))
        })
    }

    fn close(&self) {
        if !self.handle.shared.runtime.is_forked() {
            self.open.close();
        }
    }
}
