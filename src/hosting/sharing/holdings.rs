//! Counts and limits what one guest of a shared map holds at its host. See [`sharing`](super) for the roles.
//!
//! A guest's *holdings* are:
//!
//! - its requests that have no response yet, including watches;
//! - its [sessions](crate::kv::SessionId);
//! - its *read snapshots*, past states of the map that the node keeps for it;
//! - its [turns](crate::replica::machine::turns).
//!
//! Each kind has a limit far below the node's own, so that no guest can use up what all guests share. The host shows
//! every request to [`Holdings::on_request`], and every response to [`Holdings::on_response`]. When the guest has left,
//! [`Holdings::releases`] lists the requests that free the rest. This module performs no I/O.
//!
//! For example, a guest asks for a read snapshot and is killed before the response. The request is still *awaited*, so
//! the host waits. The response then adds the snapshot to the holdings, and the host sends the request that closes it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse, SessionId};
use crate::wire::client::{Query, Refusal, Request, RequestBody, Response, ResponseBody};
use crate::wire::turn::{TransactionTurnId, TransactionTurnRequest};

/// The limit on the bytes of requests without a response. At this limit, the host reads no further requests.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The bytes that a short request counts as, so that the limit on bytes also limits the number of requests.
const REQUEST_BYTES_MIN: usize = 1 << 10;

/// The limit on the bytes of waiting watches, at which further watches are refused as busy. Watches have a separate
/// limit because they wait for long, and must not hold up other requests.
const WATCH_BYTES_MAX: usize = 4 << 20;

/// The most sessions of a guest. Opening another one closes the oldest. A client uses one session at a time, but may
/// not have noticed that its earlier sessions have expired.
const SESSIONS_MAX: usize = 16;

/// The most read snapshots of a guest, including those that are being opened. Further ones are refused.
const READ_SNAPSHOTS_MAX: usize = 1_024;

/// The most turns of a guest. Further ones are refused as busy.
const TURNS_MAX: usize = 256;

/// A request that awaits its response, with what must be updated when the response comes.
#[derive(Clone, Copy, Debug)]
enum Awaited {
    /// A watch, which counts `bytes` against [`WATCH_BYTES_MAX`].
    Watch { bytes: usize },
    /// A request that opens a session.
    Session,
    /// A request that opens a read snapshot. The guest's `token` and the log index in the response identify the
    /// snapshot.
    ReadSnapshot { token: u64 },
    /// Any other request, which counts `bytes` against [`REQUEST_BYTES_MAX`].
    Other { bytes: usize },
}

impl Awaited {
    /// Returns the bytes that the request counts against [`REQUEST_BYTES_MAX`].
    fn bytes(self) -> usize {
        match self {
            Self::Watch { .. } => 0,
            Self::Session | Self::ReadSnapshot { .. } => REQUEST_BYTES_MIN,
            Self::Other { bytes } => bytes,
        }
    }
}

/// The decision whether a request goes to the replica.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The request is recorded, and goes to the replica.
    Forward,
    /// The request does not go to the replica, and gets this response at once.
    Answered(Result<ResponseBody, Refusal>),
    /// An earlier request with the same id still awaits its response. A correct client never causes this.
    RepeatedId,
}

/// What one guest holds at the host.
#[derive(Debug, Default)]
pub(super) struct Holdings {
    /// The requests without a response, by request id. A batch of writes has an entry for each write.
    awaited: BTreeMap<u64, Awaited>,
    /// The sum of [`Awaited::bytes`] over `awaited`.
    request_bytes: usize,
    /// The total bytes of the watches in `awaited`.
    watch_bytes: usize,
    /// The number of requests in `awaited` that open a read snapshot.
    opening_snapshots: usize,
    /// The guest's sessions, oldest first.
    sessions: VecDeque<SessionId>,
    /// The read snapshots that the guest has opened and not closed.
    read_snapshots: BTreeSet<ReadSnapshotId>,
    /// The turns that the guest has asked for and not ended.
    turns: Vec<TransactionTurnId>,
    /// Whether the guest has left. Its holdings are then released as soon as nothing [is opening](Self::is_opening).
    pub(super) has_left: bool,
}

impl Holdings {
    /// Returns whether the guest is below its limit on requests without a response, so that the host may read the next
    /// one.
    pub(super) fn is_below_request_limit(&self) -> bool {
        self.request_bytes < REQUEST_BYTES_MAX
    }

    /// Records a request that takes `bytes` of memory, unless the request would exceed a limit.
    pub(super) fn on_request(&mut self, request: &Request, bytes: usize) -> Verdict {
        if request.response_ids().any(|id| self.awaited.contains_key(&id)) {
            return Verdict::RepeatedId;
        }

        if let RequestBody::Turn(turn) = &request.body {
            let is_within_limit = self.try_note_turn(turn);
            if !is_within_limit {
                return Verdict::Answered(Err(Refusal::Busy));
            }
        }

        // Each write of a batch counts as a request of its own, with an equal part of the bytes.
        let bytes = (bytes / request.single_request_count().max(1)).max(REQUEST_BYTES_MIN);
        let awaited = self.note_request(&request.body, bytes).unwrap_or(Awaited::Other { bytes });

        // Watches and read snapshots have limits of their own.
        match awaited {
            Awaited::Watch { .. } if self.watch_bytes >= WATCH_BYTES_MAX => {
                return Verdict::Answered(Err(Refusal::Busy));
            }
            Awaited::ReadSnapshot { .. }
                if self.read_snapshots.len() + self.opening_snapshots >= READ_SNAPSHOTS_MAX =>
            {
                let response = ReadSnapshotResponse::TooMany;
                return Verdict::Answered(Ok(ResponseBody::Snapshot { index: Default::default(), response }));
            }
            Awaited::Watch { bytes } => self.watch_bytes += bytes,
            Awaited::ReadSnapshot { .. } => self.opening_snapshots += 1,
            Awaited::Session | Awaited::Other { .. } => {}
        }

        for id in request.response_ids() {
            self.awaited.insert(id, awaited);
            self.request_bytes += awaited.bytes();
        }
        Verdict::Forward
    }

    /// Records the sessions and read snapshots that a request names or closes. Returns the entry for a watch of `bytes`
    /// bytes, or for a request that opens a session or a read snapshot. Returns `None` for any other request.
    fn note_request(&mut self, body: &RequestBody, bytes: usize) -> Option<Awaited> {
        // A guest that comes from an earlier host brings its session along. This host learns of it from the first
        // write.
        if self.sessions.is_empty() {
            self.sessions.extend(body.first_write_id().map(|id| id.session));
        }

        match body {
            // `Open` and `Close` are about sessions. Watches and read snapshots are kinds of queries.
            RequestBody::Open => return Some(Awaited::Session),
            RequestBody::Close { session } => self.sessions.retain(|held| held != session),
            _ => match body.query()? {
                Query::WatchRequest(_) => return Some(Awaited::Watch { bytes }),
                Query::Snapshot(request) => match **request {
                    ReadSnapshotRequest::Open { token } => return Some(Awaited::ReadSnapshot { token }),
                    ReadSnapshotRequest::Close(id) => _ = self.read_snapshots.remove(&id),
                    ReadSnapshotRequest::Read(..) => {}
                },
                Query::Get { .. } | Query::Scan(_) | Query::Len | Query::Select(_) | Query::Entry { .. } => {}
            },
        }
        None
    }

    /// Records that the guest takes or ends a turn. Returns `false`, and records nothing, if the guest has too many
    /// turns.
    fn try_note_turn(&mut self, request: &TransactionTurnRequest) -> bool {
        match request {
            // A repeated request for the same turn counts once.
            TransactionTurnRequest::Take { turn_id, .. } if self.turns.contains(turn_id) => {}
            TransactionTurnRequest::Take { .. } if self.turns.len() >= TURNS_MAX => return false,
            TransactionTurnRequest::Take { turn_id, .. } => self.turns.push(*turn_id),
            TransactionTurnRequest::Commit { turn_id, .. } | TransactionTurnRequest::End(turn_id) => {
                self.turns.retain(|held| held != turn_id);
            }
        }
        true
    }

    /// Records the response to a recorded request. If the guest has too many sessions as a result, returns the request
    /// that closes the oldest.
    pub(super) fn on_response(&mut self, response: &Response) -> Option<RequestBody> {
        // The response to a batch answers several consecutive request ids.
        let count = match &response.body {
            Ok(ResponseBody::WrittenBatch(results)) => results.len(),
            Ok(ResponseBody::TransactedBatch(results)) => results.len(),
            _ => 1,
        };

        // Stop counting each answered request, and record what it has opened.
        for id in (response.id..=u64::MAX).take(count) {
            let Some(awaited) = self.awaited.remove(&id) else { continue };
            self.request_bytes -= awaited.bytes();

            match (awaited, &response.body) {
                (Awaited::Watch { bytes }, _) => self.watch_bytes -= bytes,
                (Awaited::Session, Ok(ResponseBody::Opened { session })) => self.sessions.push_back(*session),
                (Awaited::ReadSnapshot { token }, body) => {
                    self.opening_snapshots -= 1;
                    if let Ok(ResponseBody::Snapshot { index, response: ReadSnapshotResponse::Opened }) =
                        *body
                    {
                        self.read_snapshots.insert(ReadSnapshotId { index, token });
                    }
                }
                (Awaited::Session | Awaited::Other { .. }, _) => {}
            }
        }

        if self.sessions.len() <= SESSIONS_MAX {
            return None;
        }
        self.sessions.pop_front().map(|session| RequestBody::Close { session })
    }

    /// Returns whether a response that is still awaited may add a session or a read snapshot.
    pub(super) fn is_opening(&self) -> bool {
        self.awaited
            .values()
            .any(|awaited| matches!(awaited, Awaited::Session | Awaited::ReadSnapshot { .. }))
    }

    /// Returns the requests that end the guest's turns, and close its read snapshots and its sessions.
    pub(super) fn releases(&self) -> impl Iterator<Item = RequestBody> {
        let turns =
            self.turns.iter().map(|turn| RequestBody::Turn(TransactionTurnRequest::End(*turn).into()));
        // A read snapshot is closed by a `Stale` query, which the node answers without asking for a quorum.
        let close =
            |id: &ReadSnapshotId| RequestBody::Stale(Query::Snapshot(ReadSnapshotRequest::Close(*id).into()));
        let sessions = self.sessions.iter().map(|&session| RequestBody::Close { session });
        turns.chain(self.read_snapshots.iter().map(close)).chain(sessions)
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::Index;

    use super::*;

    fn request_with(holdings: &mut Holdings, id: u64, body: RequestBody) -> Verdict {
        holdings.on_request(&Request { id, body }, 10)
    }

    fn open_snapshot(token: u64) -> RequestBody {
        RequestBody::Read(Query::Snapshot(ReadSnapshotRequest::Open { token }.into()))
    }

    #[test]
    fn requests_without_a_response_use_up_the_room_until_one_is_answered() {
        let mut holdings = Holdings::default();
        for id in 0..4_096 {
            assert!(holdings.is_below_request_limit());
            assert_eq!(request_with(&mut holdings, id, RequestBody::Status), Verdict::Forward);
        }
        assert!(!holdings.is_below_request_limit());
        assert_eq!(request_with(&mut holdings, 7, RequestBody::Status), Verdict::RepeatedId);
        holdings.on_response(&Response { id: 7, body: Err(Refusal::Busy) });
        assert!(holdings.is_below_request_limit());
    }

    #[test]
    fn a_turn_over_the_bound_is_refused_until_another_ends() {
        let mut holdings = Holdings::default();
        let take = |id| {
            let turn_id = TransactionTurnId(id);
            RequestBody::Turn(
                TransactionTurnRequest::Take { turn_id, keys: Default::default(), length_ms: 100 }.into(),
            )
        };
        for id in 0..256 {
            assert_eq!(request_with(&mut holdings, id, take(id)), Verdict::Forward);
        }
        assert_eq!(request_with(&mut holdings, 300, take(300)), Verdict::Answered(Err(Refusal::Busy)));
        request_with(
            &mut holdings,
            301,
            RequestBody::Turn(TransactionTurnRequest::End(TransactionTurnId(0)).into()),
        );
        assert_eq!(request_with(&mut holdings, 302, take(300)), Verdict::Forward);
    }

    #[test]
    fn a_session_over_the_bound_closes_the_oldest() {
        let mut holdings = Holdings::default();
        let mut closed = Vec::new();
        for id in 1..=18 {
            request_with(&mut holdings, id, RequestBody::Open);
            assert!(holdings.is_opening());
            let body = Ok(ResponseBody::Opened { session: SessionId(id) });
            closed.extend(holdings.on_response(&Response { id, body }));
        }
        assert_eq!(closed, [1, 2].map(|id| RequestBody::Close { session: SessionId(id) }));
        assert_eq!(holdings.releases().count(), SESSIONS_MAX);
    }

    #[test]
    fn read_snapshots_are_bounded_and_released_with_the_turns() {
        let mut holdings = Holdings::default();
        for id in 0..1_024 {
            assert_eq!(request_with(&mut holdings, id, open_snapshot(id)), Verdict::Forward);
        }
        assert!(matches!(request_with(&mut holdings, 1_024, open_snapshot(0)), Verdict::Answered(_)));
        let opened = ResponseBody::Snapshot { index: Index(3), response: ReadSnapshotResponse::Opened };
        holdings.on_response(&Response { id: 5, body: Ok(opened) });
        let turn_id = TransactionTurnId(9);
        let take = TransactionTurnRequest::Take { turn_id, keys: Default::default(), length_ms: 100 };
        request_with(&mut holdings, 2_000, RequestBody::Turn(take.into()));
        let close = ReadSnapshotRequest::Close(ReadSnapshotId { index: Index(3), token: 5 });
        assert_eq!(
            Vec::from_iter(holdings.releases()),
            [
                RequestBody::Turn(TransactionTurnRequest::End(turn_id).into()),
                RequestBody::Stale(Query::Snapshot(close.into()))
            ]
        );
    }
}
