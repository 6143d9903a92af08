//! The requests for changes, and their retries. Watches, mirrors and the waiters of a lock all use them.
//!
//! A request asks for the changes of some keys after a log index. In a *long poll*, the member holds back its response
//! until there is a change or the request's wait is over. A response covers the log from its `after` to its `index`. If
//! `after` differs from the requested index, the response has a *gap*: the member cannot supply the changes in between.
//!
//! For example, a client asks for the changes after index 100. A response from 100 to 120 has all of them, and the next
//! request asks for the changes after 120. A response from 110 to 120 has a gap from 100 to 110.
//!
//! # Long entries
//!
//! A member also reports a gap for a single log entry whose changes do not fit into one response, such as a transaction
//! that has written many large values. The client then fetches that entry in *parts*, each of which skips the changes
//! that it already has. It joins the parts into one response, so that its caller sees no gap.

use std::time::Duration;

use super::cursor::{Event, WatchCursor};
use crate::clerk::error::Result;
use crate::clerk::{Clerk, Reads, clock, unexpected_response};
use crate::kv::{WatchRequest, WatchResponse};
use crate::wire::client::{Query, ResponseBody};

/// The wait of a long poll in milliseconds: how long a member may wait for a change before it responds that there was
/// none.
pub(in crate::clerk) const LONG_POLL_WAIT_MS: u32 = 5_000;

/// The time that a long poll's deadline allows beyond its wait. If the client gives up on a silent member, the next
/// member starts the full wait again.
const LONG_POLL_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The pause between a failed request and its retry.
pub(in crate::clerk) const WATCH_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// An upper bound on the keys that one entry changes by its steps, by clearing a range, and by expiry.
const KEYS_CHANGED_PER_ENTRY_MAX: usize = 4_096;

impl Clerk {
    /// Requests the changes that `watch` describes. If the next entry's changes are too long for one response, fetches
    /// them in parts.
    pub(in crate::clerk) async fn request_changes(&self, watch: WatchRequest) -> Result<WatchResponse> {
        let response = self.run_watch_query(Query::WatchRequest(Box::new(watch.clone())), self.reads).await?;

        // For an entry whose changes do not fit into one response, a member reports a gap and nothing after it: neither
        // changes nor a page of pairs for a mirror.
        let may_be_long =
            response.after > watch.after && response.after == response.index && response.page.is_none();
        if !may_be_long {
            return Ok(response);
        }

        // If the member lacks the entry, the gap stands.
        Ok(self.fetch_entry_parts(&watch).await?.unwrap_or(response))
    }

    /// Fetches the changes of the first entry after `watch.after` that has changed a watched key, in parts. Returns
    /// them as one response, or `None` if the member no longer has them.
    async fn fetch_entry_parts(&self, watch: &WatchRequest) -> Result<Option<WatchResponse>> {
        let mut whole = WatchResponse::without_changes(watch.after..watch.after);
        loop {
            let skip = u32::try_from(whole.changes.len()).unwrap_or(u32::MAX);
            let part = self
                .run_watch_query(Query::Entry { watch: Box::new(watch.clone()), skip }, Reads::Own)
                .await?;

            // `entry` is the log index of the entry. Give up at an empty part, at a gap, and at more changes than any
            // entry can have.
            let Some(entry) = part.changes.first().map(|changed| changed.index) else { return Ok(None) };
            if part.after != watch.after || whole.changes.len() > KEYS_CHANGED_PER_ENTRY_MAX {
                return Ok(None);
            }

            // A part's `index` says how far the log is covered completely, so only the last part reaches the entry's
            // index.
            whole.changes.extend(part.changes);
            if part.index == entry {
                return Ok(Some(WatchResponse { index: entry, ..whole }));
            }
        }
    }

    /// Runs a query whose response is a [`WatchResponse`].
    async fn run_watch_query(&self, query: Query, reads: Reads) -> Result<WatchResponse> {
        match self.run_query(query, reads).await? {
            ResponseBody::WatchResponse(response) => Ok(*response),
            other => Err(unexpected_response(&other)),
        }
    }

    /// As [`request_changes`](Self::request_changes), but retries until there is a response or a permanent error. A
    /// long outage is logged once as a warning.
    pub(in crate::clerk) async fn request_changes_with_retry(
        &self,
        watch: &WatchRequest,
    ) -> Result<WatchResponse> {
        let long_polling =
            self.with_retry_deadline(Duration::from_millis(watch.wait_ms.into()) + LONG_POLL_GRACE_PERIOD);
        let warn_at = clock::time_since_boot() + LONG_POLL_GRACE_PERIOD;
        let mut has_warned = false;

        loop {
            match long_polling.request_changes(watch.clone()).await {
                Err(error) if !self.is_permanent_error(&error) => {
                    if !has_warned && warn_at <= clock::time_since_boot() {
                        has_warned = true;
                        tracing::warn!(
                            %error,
                            "a watch gets no response, and keeps trying"
                        );
                    } else {
                        tracing::debug!(
                            %error,
                            "cannot poll for changes"
                        );
                    }
                }
                ended => return ended,
            }
            tokio::time::sleep(WATCH_RETRY_PAUSE).await;
        }
    }

    /// Follows the client to a cluster that was restored. Returns a handle whose calls go only to
    /// that cluster, and the cluster's commit index. Retries until there is a response or a permanent error.
    pub(super) async fn bind_to_new_cluster(&self) -> Result<(Self, u64)> {
        loop {
            let bound = self.with_one_cluster().with_deadline(LONG_POLL_GRACE_PERIOD);
            match bound.applied_index_for_consistency(Reads::Newest).await {
                Ok(index) => return Ok((bound, index)),
                Err(error) if self.must_give_up_after(&error) => return Err(error),
                Err(_) => tokio::time::sleep(WATCH_RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until one of the cursor's keys may have changed after the cursor's index. A gap counts as a possible
    /// change.
    pub(in crate::clerk) async fn wait_for_key_change(&self, cursor: WatchCursor) -> Result<()> {
        self.wait_for_event(cursor, |_| true).await
    }

    /// Passes the events after the cursor's index to `is_awaited`, until that returns `true`.
    pub(in crate::clerk) async fn wait_for_event(
        &self,
        mut cursor: WatchCursor,
        mut is_awaited: impl FnMut(&Event) -> bool,
    ) -> Result<()> {
        loop {
            let request = cursor.next_request(LONG_POLL_WAIT_MS);
            let response = self.request_changes_with_retry(&request).await?;
            if cursor.apply_response(response).iter().any(&mut is_awaited) {
                return Ok(());
            }
        }
    }
}
