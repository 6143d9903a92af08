//! Serves watches: requests for the changes in a range of keys since some log index.
//!
//! The request holds the client's whole position, so any member can serve it and keeps no state for it. The changes
//! come from the member's [`ChangeHistory`], which reaches back only so far. If a response starts later than requested,
//! the client has a *gap*.
//!
//! A client can use a watch to keep a *mirror*, a local copy of the range. A large range is loaded page by page, while
//! it keeps changing:
//!
//! 1. The first response has the first page of pairs, and the log index at which it was read.
//! 2. The client asks again with that index and the last key that it has loaded.
//! 3. The response has the changes to the loaded keys since that index. If they reach the member's current state, it
//!    also has the next page.
//! 4. Once all pages are loaded, responses have only changes.
//!
//! After each response, the keys that the mirror has loaded thus equal the map at the response's index.
//!
//! For example, a client has loaded the keys through `m` as of index 50, and the member is at index 60:
//!
//! | the member's history is complete after | the response covers | and has                                      |
//! |----------------------------------------|---------------------|----------------------------------------------|
//! | index 40                               | 51..=60             | the changes up to `m`, and the page after it |
//! | index 55                               | 56..=60             | the changes up to `m`, but a gap and no page |

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{ChangeHistory, KeyEffect};
use super::scan::{Keys, Page, SCAN_PAGE_PAIRS_MAX, Scan};
use crate::codec::{self, octets, optional_octets};
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;

/// The maximum size of the changes in one response, in bytes. A single entry with more changes is reported as a gap,
/// and the client then requests it in parts.
const WATCH_RESPONSE_BYTES_MAX: usize = 2 << 20;
/// The size charged for each change in addition to its key and value.
const WATCH_CHANGE_OVERHEAD_BYTES: usize = 256;
/// The maximum number of changes that fit into a response, which bounds what a client decodes.
const CHANGES_PER_WATCH_RESPONSE_MAX: usize = WATCH_RESPONSE_BYTES_MAX / WATCH_CHANGE_OVERHEAD_BYTES;
/// A client assumes that a response with more bytes of changes than this may have been cut short.
const LONG_WATCH_RESPONSE_BYTES: usize = WATCH_RESPONSE_BYTES_MAX / 4;

/// A change in the history: its log index, its key and its effect.
type RecordedChange<'a> = (u64, &'a [u8], KeyEffect<'a>);

/// Requests the changes after the index `after`, for a mirror that has loaded `keys` up to `through`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The watched range.
    pub keys: Keys,
    /// The log index up to which the client has seen all changes.
    pub after: u64,
    /// How much of the range the mirror has loaded.
    pub through: MirrorLoadProgress,
    /// How long the member may wait for a change if there is none yet (long polling).
    pub wait_ms: u32,
    /// Whether a worker waits for a job of the queue that `keys` begin with. The response then has no changes. It comes once a job is
    /// due, and to one worker for each job.
    pub awaits_job: bool,
}

/// How much of the watched range a mirror has loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MirrorLoadProgress {
    /// No key is loaded yet.
    Nothing,
    /// The keys up to and including this key are loaded.
    Key(#[serde(with = "octets")] Bytes),
    /// All keys are loaded, or the client keeps no mirror.
    All,
}

/// The response to a [`WatchRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    /// The log index after which `changes` start. If it is above the request's `after`, the changes in between are
    /// missing, and the client has a gap.
    pub after: u64,
    /// The log index up to which `changes` are complete. The client sends it as `after` in its next request.
    pub index: u64,
    /// The changes to the mirrored keys, in log order, in whole entries.
    #[serde(deserialize_with = "codec::deserialize_at_most::<CHANGES_PER_WATCH_RESPONSE_MAX, _, _>")]
    pub changes: Vec<KeyChange>,
    /// The next page for a mirror that is still loading: the pairs after its last key, as of `index`.
    pub page: Option<Page>,
}

/// What an entry has done to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The entry's index, which is also the value's version.
    pub index: u64,
    /// The key.
    #[serde(with = "octets")]
    pub key: Bytes,
    /// The new value, or `None` if the key was removed.
    #[serde(with = "optional_octets")]
    pub value: Option<Bytes>,
    /// Whether the key was removed because its TTL expired.
    pub expired: bool,
}

impl WatchRequest {
    /// Returns the length in bytes of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        let loaded_key_length = match &self.through {
            MirrorLoadProgress::Key(key) => key.len(),
            MirrorLoadProgress::Nothing | MirrorLoadProgress::All => 0,
        };
        self.keys.longest_bound_length().max(loaded_key_length)
    }

    /// Returns whether the client needs the changes of `key`. A key that is not loaded yet will arrive with a later page.
    fn reports(&self, key: &[u8]) -> bool {
        let is_loaded = match &self.through {
            MirrorLoadProgress::Nothing => false,
            MirrorLoadProgress::Key(last) => key <= &last[..],
            MirrorLoadProgress::All => true,
        };
        is_loaded && self.keys.reaches(key)
    }
}

impl KeyChange {
    /// Copies a change out of the history.
    fn from_history((index, key, effect): RecordedChange<'_>) -> Self {
        let value =
            if let KeyEffect::Stored(value) = effect { Some(Bytes::copy_from_slice(value)) } else { None };
        Self { index, key: Bytes::copy_from_slice(key), value, expired: effect == KeyEffect::Expired }
    }

    /// Returns the size in bytes that the change counts against a response's limit.
    fn charged_bytes(&self) -> usize {
        WATCH_CHANGE_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl WatchResponse {
    /// Creates a response that reports no changes after `between.start`, up to and including `between.end`.
    pub fn without_changes(between: std::ops::Range<u64>) -> Self {
        Self { after: between.start, index: between.end, changes: Vec::new(), page: None }
    }

    /// Returns whether this response is so long that it may have hit the size limit, and so may end before the member's
    /// latest entry.
    pub(crate) fn may_be_cut_short(&self) -> bool {
        self.changes.iter().map(KeyChange::charged_bytes).sum::<usize>() > LONG_WATCH_RESPONSE_BYTES
    }
}

impl StateMachine {
    /// Serves a watch request from this map and the `history` of its changes.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn serve_watch(&self, history: &ChangeHistory, watch: &WatchRequest) -> ReadResult<WatchResponse> {
        let (mut response, scan) = self.plan_watch_response(history, watch);
        if let Some(scan) = scan {
            response.page = Some(self.scan(&scan)?);
        }
        Ok(response)
    }

    /// Returns the response to a watch request without its page. If the response needs a page, also returns the scan
    /// that reads it, which the caller must run on this same state of the map.
    pub(crate) fn plan_watch_response(
        &self,
        history: &ChangeHistory,
        watch: &WatchRequest,
    ) -> (WatchResponse, Option<Scan>) {
        let applied = self.applied.index.0;
        let response = match watch.through {
            MirrorLoadProgress::Nothing => WatchResponse::without_changes(applied..applied),
            MirrorLoadProgress::Key(_) | MirrorLoadProgress::All => {
                whole_entries_response(history, watch, applied)
            }
        };

        // A page shows the current state, so it can only join a mirror that the changes bring up to that state without
        // a gap.
        let is_up_to_date = response.after == watch.after && response.index == applied;

        // `after` is the key after which the next page starts.
        let after = match &watch.through {
            MirrorLoadProgress::Nothing => None,
            MirrorLoadProgress::Key(last) if is_up_to_date => Some(last.clone()),
            MirrorLoadProgress::Key(_) | MirrorLoadProgress::All => return (response, None),
        };

        (response, Some(Scan { keys: watch.keys.clone(), after, limit: SCAN_PAGE_PAIRS_MAX }))
    }

    /// Returns a part of an entry whose changes are too large for one response, and that was therefore reported as a
    /// gap.
    ///
    /// The entry is the first after `watch.after` that changes a watched key. `skip` is the number of its changes that
    /// the client has from earlier parts. The response's index stays just before the entry until a response includes
    /// the last change.
    pub(crate) fn partial_entry_response(
        &self,
        history: &ChangeHistory,
        watch: &WatchRequest,
        skip: u32,
    ) -> WatchResponse {
        let applied = self.applied.index.0;
        // Find the entry.
        let after = history.complete_for(&watch.keys, watch.after).min(applied);
        let mut changes = history.changes_after(after).filter(|(_, key, _)| watch.reports(key)).peekable();
        let Some((entry, ..)) = changes.peek().copied() else {
            return WatchResponse::without_changes(after..applied);
        };

        // Add as many of its remaining changes as fit.
        let unsent = changes.take_while(|(index, ..)| *index == entry).skip(skip as usize);
        let mut response = WatchResponse::without_changes(after..entry);
        let mut bytes = 0;
        for change in unsent.map(KeyChange::from_history) {
            bytes += change.charged_bytes();
            if bytes > WATCH_RESPONSE_BYTES_MAX {
                response.index = entry - 1;
                break;
            }
            response.changes.push(change);
        }

        response
    }
}

/// Returns the changes of as many whole entries as fit into one response. `applied` is the map's last index.
fn whole_entries_response(history: &ChangeHistory, watch: &WatchRequest, applied: u64) -> WatchResponse {
    // Start later than requested if the history does not reach back far enough.
    let after = history.complete_for(&watch.keys, watch.after).min(applied);
    let changes = history.changes_after(after).filter(|(_, key, _)| watch.reports(key));

    let mut response = WatchResponse::without_changes(after..applied);
    let mut bytes = 0;
    for change in changes.map(KeyChange::from_history) {
        bytes += change.charged_bytes();
        if bytes <= WATCH_RESPONSE_BYTES_MAX {
            response.changes.push(change);
            continue;
        }

        // This entry does not fit, so take its other changes out again.
        let entry = change.index;
        response.changes.retain(|earlier| earlier.index < entry);

        // If the entry is too large even alone, report it as a gap.
        if response.changes.is_empty() {
            return WatchResponse::without_changes(entry..entry);
        }
        response.index = entry - 1;
        break;
    }

    response
}
