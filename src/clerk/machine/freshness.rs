//! Decides how fresh a read must be, and so which servers may serve it.
//!
//! The client remembers `seen`, the highest log index that it has written or read. With that index, each level of
//! [`Reads`] becomes one of three kinds of call:
//!
//! - `Read` is linearizable. The leader serves it after a quorum has confirmed its leadership.
//! - `ReadAt` may be served by any member that has applied `seen`. A member that has not treats it as a `Read`.
//! - `Stale` is answered by any member from whatever it has applied. If the answer is older than `seen`, the client
//!   tries other servers for a short while, and returns the newest answer if all of them lag. A stale read thus sees
//!   what its client has written and read before, provided that a reachable server has applied it.
//!
//! # An index that is too high
//!
//! The application can also raise `seen` to an index from another client, so that this client's reads see the other
//! client's writes. That index may be wrong, for example from a cluster that has since been restored. The client
//! therefore lowers `seen` again when a leader shows that its log is shorter:
//!
//! 1. The client's own responses reach index 40, so `seen` and `seen_in_responses` are both 40.
//! 2. The application passes on the index 900 from before a restore. Now `seen` is 900.
//! 3. No member has applied 900, so the next read ends up at the leader, which answers at index 42.
//! 4. A leader that a quorum has confirmed has every committed entry, so 900 was wrong. `seen` becomes 42.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::CallId;
use super::calls::{CallKind, FirstServerChoice};
use crate::kv::MirrorLoadProgress;
use crate::wire::client::{Query, ReadStamp};

/// The consistency level of reads: see [`Clerk::with_reads`](crate::Clerk::with_reads).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reads {
    /// Linearizable: sees every write that was acknowledged before the read began. Served by the leader, once a quorum
    /// has confirmed its leadership.
    ///
    /// The cost depends on where the client runs:
    ///
    /// - In the leader's process: one round of heartbeats, which concurrent reads share.
    /// - In a follower's process, among two or three voters: one round trip to the leader, because those two nodes are
    ///   already a quorum. The leader's metric `node_stamped_reads` counts these reads.
    /// - Anywhere else: both the round trip and the heartbeats.
    ///
    /// A member's Redis listener uses that member's client.
    #[default]
    Newest,
    /// Read-your-writes: sees nothing older than this client has written or read. The nearest up-to-date member serves it.
    Own,
    /// Bounded staleness: as `Own`, and sees every write that was acknowledged more than this long before the read
    /// began. If the client's latest linearizable read is older than this, the read is served as with `Newest`.
    Within(Duration),
    /// Sees whatever a member has applied, even without a quorum, as [`Clerk::get_stale`](crate::Clerk::get_stale)
    /// does.
    Any,
}

/// What a client has already seen of the log. Its reads must not see an older state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadFreshnessFloor {
    /// The highest log index that the client knows.
    pub seen: Index,
    /// The time at which the client's latest linearizable read began. `seen` covers all writes that were acknowledged
    /// before that time.
    pub confirmed: Option<Duration>,
}

impl ReadFreshnessFloor {
    /// Returns whether `seen` is known to cover every write that was acknowledged more than `age` before `now`.
    pub(super) fn is_fresher_than(self, age: Duration, now: Duration) -> bool {
        self.confirmed.is_some_and(|begun| now.saturating_sub(begun) < age)
    }
}

/// What a client has learned of the log, from which follows how fresh each of its reads must be.
#[derive(Debug)]
pub(super) struct ReadFreshness {
    /// The highest log index known to this client: from its own responses, or passed on from another client through
    /// `raise`. Reads should not return an older state.
    seen: Index,
    /// The highest log index in this client's own responses. Never above `seen`.
    seen_in_responses: Index,
    /// The first call that began after `raise` last reported an index above `seen_in_responses`. Only this
    /// call and later calls can show that the reported index is wrong.
    first_call_after_raise: CallId,
    /// The time at which the latest successful linearizable read began. `seen` covers all writes that were acknowledged
    /// before that time.
    confirmed: Option<Duration>,
    /// Whether a stale read found no server that had applied `seen`, and no response since has been up to date. Further
    /// stale reads then do not wait for a server to catch up.
    found_no_fresh_server: bool,
}

impl ReadFreshness {
    /// Creates the state of a client that has seen nothing.
    pub(super) fn new() -> Self {
        Self {
            seen: Index(0),
            seen_in_responses: Index(0),
            first_call_after_raise: CallId(0),
            confirmed: None,
            found_no_fresh_server: false,
        }
    }

    /// Returns what the client's reads must see.
    #[inline]
    pub(super) fn floor(&self) -> ReadFreshnessFloor {
        ReadFreshnessFloor { seen: self.seen, confirmed: self.confirmed }
    }

    /// Returns the highest log index in this client's own responses.
    #[inline]
    pub(super) fn seen_in_responses(&self) -> Index {
        self.seen_in_responses
    }

    /// Returns the kind of call that serves `query` with the consistency level `reads`, for a read begun at `now`.
    #[inline]
    pub(super) fn call_kind_for_read(
        &self,
        now: Duration,
        query: Query,
        reads: Reads,
        stamp: Option<ReadStamp>,
    ) -> CallKind {
        // The first matching arm wins. The first two queries fix their own log index, whatever the level. For all
        // others, the arms go from the strongest level to the weakest.
        match (&query, reads) {
            // A watch asks for the changes after the index `watch.after`, so any member that has applied that index can
            // serve it. The leader is the first to know of a change. `through` is `Nothing` only for a mirror, a local
            // copy of keys, that has loaded no key yet. That request is handled as a read, below.
            (Query::WatchRequest(watch), _) if watch.through != MirrorLoadProgress::Nothing => {
                let first = if reads == Reads::Newest {
                    FirstServerChoice::Leader
                } else {
                    FirstServerChoice::Nearest
                };
                CallKind::ReadAt { at_least: Index(watch.after), query, first }
            }
            // The request names a read snapshot that is already open. Its state is fixed, so reading it needs no
            // quorum.
            (Query::Snapshot(request), _) if request.id().is_some() => {
                CallKind::ReadAt { at_least: Index(0), query, first: FirstServerChoice::Leader }
            }
            (_, Reads::Newest) => CallKind::Read { query, begun: now, stamp },
            // Only a linearizable read shows that `seen` covers the writes of other clients. The latest such read
            // (`confirmed`) is missing or older than `age`, so make another.
            (_, Reads::Within(age)) if !self.floor().is_fresher_than(age, now) => {
                CallKind::Read { query, begun: now, stamp }
            }
            (_, Reads::Own | Reads::Within(_)) | (Query::WatchRequest(_), Reads::Any) => {
                CallKind::ReadAt { query, at_least: self.seen, first: FirstServerChoice::Nearest }
            }
            (_, Reads::Any) => CallKind::Stale { query, seen: self.seen, behind: Vec::new() },
        }
    }

    /// Records a log index that another client has seen. `next_call` is the id that this client's next call will get.
    pub(super) fn raise(&mut self, index: Index, next_call: CallId) {
        if index > self.seen_in_responses {
            self.first_call_after_raise = next_call;
        }
        self.seen = self.seen.max(index);
    }

    /// Records that a response reflects the state at `index`.
    #[inline]
    pub(super) fn record_response(&mut self, index: Index) {
        // `found_no_fresh_server` keeps stale reads from waiting for a server to catch up. A response normally shows
        // that some server is up to date, and so clears the flag. But if another client has passed on index 900, a
        // response at index 42 shows no such thing, and the flag stays as it is.
        let is_seen_from_other_client = self.seen_in_responses < self.seen;
        let still_lags = is_seen_from_other_client && index < self.seen;
        self.found_no_fresh_server &= still_lags;

        self.seen = self.seen.max(index);
        self.seen_in_responses = self.seen_in_responses.max(index);
    }

    /// Records the log index in the result of the call `id`. If the call is a read whose result shows that `seen` is
    /// not an index of this cluster's log, lowers `seen`.
    #[inline]
    pub(super) fn record_result(&mut self, id: CallId, kind: Option<&CallKind>, index: Index) {
        self.record_response(index);

        match kind {
            Some(CallKind::Read { begun, .. }) => {
                // `None` is less than any time, so the first linearizable read always sets `confirmed`.
                self.confirmed = self.confirmed.max(Some(*begun));

                // This read reflects every write that was committed before it began. If another client's index was
                // passed on before then, and is valid, `seen_in_responses` has now reached it. Anything higher came
                // from another log, so drop it.
                if id >= self.first_call_after_raise {
                    self.seen = self.seen_in_responses;
                    self.found_no_fresh_server = false;
                }
            }
            // The read asked for index 900, say, and was answered at 42. A member that has not applied 900 treats the
            // read as linearizable, so 42 comes from a confirmed leader, and 900 is an index of another log. Lower
            // `seen`, unless it has changed since the read began.
            Some(CallKind::ReadAt { at_least, .. }) if index < *at_least && self.seen == *at_least => {
                // If another client supplied the 900, go back to this client's own highest response, which may be a
                // write that was acknowledged meanwhile. If this client's own responses reached 900, start again from 42:
                // `history.rs` lets that pass only for a private map, or if they came after the read began.
                let is_from_other_client = self.seen_in_responses < *at_least;
                self.seen = if is_from_other_client { self.seen_in_responses } else { index };
                self.seen_in_responses = self.seen;
            }
            Some(_) | None => {}
        }
    }

    /// Records that a stale read has tried every server, and found none that has applied `wanted`. Returns `false` if
    /// that says nothing about later reads, because the client has learned another index since.
    pub(super) fn record_failed_search(&mut self, wanted: Index) -> bool {
        let is_current = self.seen == wanted;
        self.found_no_fresh_server |= is_current;
        is_current
    }

    /// Returns whether a stale read should do without waiting for a server to catch up.
    pub(super) fn found_no_fresh_server(&self) -> bool {
        self.found_no_fresh_server
    }

    /// Forgets what the client has learned in a cluster that it leaves, whose log indexes mean nothing in the next.
    pub(super) fn forget_cluster(&mut self) {
        *self = Self { first_call_after_raise: self.first_call_after_raise, ..Self::new() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn having_seen(index: u64) -> ReadFreshness {
        let mut freshness = ReadFreshness::new();
        freshness.record_response(Index(index));
        freshness
    }

    fn read(freshness: &ReadFreshness, second: u32, reads: Reads) -> CallKind {
        freshness.call_kind_for_read(SECOND * second, Query::Len, reads, None)
    }

    #[test]
    fn the_weaker_levels_ask_for_the_highest_index_of_any_response() {
        let mut freshness = having_seen(40);
        freshness.record_response(Index(30));

        assert!(matches!(read(&freshness, 0, Reads::Newest), CallKind::Read { .. }));
        assert!(matches!(read(&freshness, 0, Reads::Own), CallKind::ReadAt { at_least: Index(40), .. }));
        assert!(matches!(read(&freshness, 0, Reads::Any), CallKind::Stale { seen: Index(40), .. }));
    }

    #[test]
    fn bounded_staleness_counts_from_the_start_of_the_latest_linearizable_read() {
        let mut freshness = having_seen(40);
        let within = Reads::Within(SECOND * 5);
        let earlier = read(&freshness, 1, within);
        let later = read(&freshness, 10, within);
        freshness.record_result(CallId(2), Some(&later), Index(41));
        freshness.record_result(CallId(1), Some(&earlier), Index(40));

        assert!(matches!(read(&freshness, 14, within), CallKind::ReadAt { at_least: Index(41), .. }));
        assert!(matches!(read(&freshness, 15, within), CallKind::Read { .. }));
    }

    #[test]
    fn only_a_read_that_began_after_an_index_was_passed_on_disproves_it() {
        let mut freshness = having_seen(40);
        let newest = read(&freshness, 0, Reads::Newest);
        freshness.raise(Index(900), CallId(2));

        freshness.record_result(CallId(1), Some(&newest), Index(41));
        assert_eq!(freshness.floor().seen, Index(900));
        freshness.record_result(CallId(2), Some(&newest), Index(42));
        assert_eq!(freshness.floor().seen, Index(42));
    }

    #[test]
    fn a_disproved_index_gives_way_to_a_write_that_was_acknowledged_meanwhile() {
        let mut freshness = having_seen(40);
        freshness.raise(Index(900), CallId(1));
        let own = read(&freshness, 0, Reads::Own);
        freshness.record_response(Index(50));

        freshness.record_result(CallId(1), Some(&own), Index(42));
        assert_eq!(freshness.floor().seen, Index(50));
    }

    #[test]
    fn after_a_failed_search_stale_reads_do_not_wait_until_a_server_has_caught_up() {
        let mut freshness = having_seen(40);
        freshness.raise(Index(900), CallId(1));
        assert!(!freshness.record_failed_search(Index(40)));
        assert!(!freshness.found_no_fresh_server());

        assert!(freshness.record_failed_search(Index(900)));
        freshness.record_response(Index(899));
        assert!(freshness.found_no_fresh_server());
        freshness.record_response(Index(900));
        assert!(!freshness.found_no_fresh_server());
    }

    #[test]
    fn no_index_or_confirmation_outlives_its_cluster() {
        let mut freshness = ReadFreshness::new();
        let newest = read(&freshness, 1, Reads::Newest);
        freshness.record_result(CallId(1), Some(&newest), Index(900));
        freshness.record_failed_search(Index(900));

        freshness.forget_cluster();
        assert_eq!(freshness.floor(), ReadFreshnessFloor::default());
        assert!(!freshness.found_no_fresh_server());
        freshness.record_result(CallId(2), Some(&newest), Index(3));
        assert_eq!(freshness.floor().seen, Index(3));
    }
}
