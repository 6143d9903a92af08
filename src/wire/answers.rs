//! Answers a [`Query`] from a [`LentMap`], with the response that the replica would have sent.
//!
//! The client in a node's own process does so on its caller's thread, and the replica on its reader threads.

use std::time::Duration;

use super::client::{Query, ResponseBody};
use crate::kv::{ConditionalSelect, LentMap, ReadResult, ReadSnapshotRequest, SelectTarget};

impl LentMap {
    /// Answers `query` from the lent state. `age` returns how long the loan has lasted.
    ///
    /// Returns `None` if only the replica can answer, because the query opens or closes a read snapshot, waits for
    /// changes, or needs the replica's clock.
    ///
    /// # Errors
    /// A table cannot be read, or not without waiting for the disk: see [`LentMap::blocking_clone_for`].
    pub fn serve_query(
        &self,
        query: &Query,
        age: impl FnOnce() -> Duration,
    ) -> ReadResult<Option<ResponseBody>> {
        let map = &self.map;
        let index = self.map.applied_index();

        Ok(match query {
            Query::Get { key } => Some(ResponseBody::Got { index, found: map.get(key)? }),
            Query::Scan(scan) => Some(ResponseBody::Page { index, page: map.scan(scan)? }),
            Query::Len => Some(ResponseBody::Len { index, pairs: map.visible_len()? as u64 }),
            // A view has no TTLs.
            Query::Select(ConditionalSelect {
                wanted: SelectTarget::Ttls(_) | SelectTarget::Outlines(_),
                ..
            }) if map.is_of_view() => None,
            Query::Select(select) => {
                // Only a query for TTLs needs the present time.
                let wants_ttls = matches!(select.wanted, SelectTarget::Ttls(_));
                let now = match self.clock {
                    Some(clock) if wants_ttls => clock.log_time_after(age()),
                    _ => Some(map.log_time()),
                };
                let Some(now) = now else { return Ok(None) };

                Some(ResponseBody::Selected { index, selected: map.select(select, now)? })
            }
            Query::Snapshot(request) => match &**request {
                ReadSnapshotRequest::Read(id, read) => self
                    .snapshots
                    .read(*id, read)?
                    .map(|response| ResponseBody::Snapshot { index: id.index, response }),
                ReadSnapshotRequest::Open { .. } | ReadSnapshotRequest::Close(_) => None,
            },
            Query::WatchRequest(_) | Query::Entry { .. } => None,
        })
    }

    /// Returns a clone of the state that `query` needs, whose reads may wait for the disk.
    #[must_use]
    pub fn blocking_clone_for(&self, query: &Query) -> Self {
        let snapshot = if let Query::Snapshot(request) = query { request.id() } else { None };
        self.blocking_clone(snapshot)
    }
}
