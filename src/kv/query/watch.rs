//! Following: one question, "what has changed in these keys since that index?", which any member answers and none
//! remembers. After each answer the asker's copy is the map at the answer's index, as far as the copy goes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::history::{Effect, History};
use super::scan::{Keys, PAGE_PAIRS, Page, Scan};
use crate::codec::{self, octets, optional_octets};
use crate::kv::machine::StateMachine;

/// Bytes of the changes in one answer, at most. An entry that changes more is told as a gap, and then asked for in parts.
const CHANGES_BYTES: usize = 2 << 20;
/// What a change counts for beside its key and value.
const CHANGE_BYTES: usize = 256;
/// Changes in one answer, at most.
const CHANGES_MAX: usize = CHANGES_BYTES / CHANGE_BYTES;

/// "I hold these keys up to `through`, as they were at `after`. What now?"
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// Which keys.
    pub keys: Keys,
    /// The index of the asker's copy.
    pub after: u64,
    /// How far the copy goes.
    pub through: Through,
    /// How long the member may wait for a change where there is none.
    pub wait_ms: u32,
}

/// How many of the followed keys a copy has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Through {
    /// None yet.
    Nothing,
    /// Those up to this one.
    Key(#[serde(with = "octets")] Bytes),
    /// All; or the asker keeps no copy.
    All,
}

/// The answer to a [`WatchRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    /// Where `changes` begin. Another index than was asked for: what lies between is not known here.
    pub after: u64,
    /// Where they end.
    pub index: u64,
    /// What entries have done to the keys of the copy, in order, each entry whole.
    #[serde(deserialize_with = "codec::at_most::<CHANGES_MAX, _, _>")]
    pub changes: Vec<Changed>,
    /// The pairs behind the copy's last key as they are at `index`.
    pub page: Option<Page>,
}

/// What an entry has done to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changed {
    /// The entry, and so the version of the value.
    pub index: u64,
    /// The key.
    #[serde(with = "octets")]
    pub key: Bytes,
    /// `None`: the key is gone.
    #[serde(with = "optional_octets")]
    pub value: Option<Bytes>,
    /// The key went because its life was over.
    pub expired: bool,
}

impl WatchRequest {
    /// Bytes of the longest key it names.
    pub fn longest_key(&self) -> usize {
        self.keys.longest().max(if let Through::Key(key) = &self.through { key.len() } else { 0 })
    }

    fn has(&self, key: &[u8]) -> bool {
        match &self.through {
            Through::Nothing => false,
            Through::Key(last) => key <= &last[..] && self.keys.contains(key),
            Through::All => self.keys.contains(key),
        }
    }
}

impl Changed {
    fn of((index, key, effect): (u64, &[u8], Effect<'_>)) -> Self {
        let value =
            if let Effect::Stored(value) = effect { Some(Bytes::copy_from_slice(value)) } else { None };
        Self { index, key: Bytes::copy_from_slice(key), value, expired: effect == Effect::Expired }
    }

    /// What it counts for in an answer.
    fn bytes(&self) -> usize {
        CHANGE_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl WatchResponse {
    /// Nothing has changed between two indexes.
    pub fn nothing(between: std::ops::Range<u64>) -> Self {
        Self { after: between.start, index: between.end, changes: Vec::new(), page: None }
    }

    /// Whether this answer is so long that it may end before the member's latest entry.
    pub(crate) fn may_be_cut_short(&self) -> bool {
        self.changes.iter().map(Changed::bytes).sum::<usize>() > CHANGES_BYTES / 4
    }
}

impl StateMachine {
    /// Answers from this map and the `history` of its changes.
    pub fn watch(&self, history: &History, watch: &WatchRequest) -> WatchResponse {
        let applied = self.applied.index.0;
        let mut response = match watch.through {
            Through::Nothing => WatchResponse::nothing(applied..applied),
            Through::Key(_) | Through::All => changes(history, watch, applied),
        };
        let after = match &watch.through {
            Through::Nothing => None,
            Through::Key(last) if (response.after, response.index) == (watch.after, applied) => {
                Some(last.clone())
            }
            Through::Key(_) | Through::All => return response,
        };
        response.page = Some(self.scan(&Scan { keys: watch.keys.clone(), after, limit: PAGE_PAIRS }));
        response
    }

    /// The changes of the first entry that has any, but for the first `skip`. Until the last of them is told, the answer's index is
    /// the one before that entry.
    pub(crate) fn watch_entry(&self, history: &History, watch: &WatchRequest, skip: u32) -> WatchResponse {
        let (applied, mut bytes) = (self.applied.index.0, 0);
        let after = watch.after.max(history.since()).min(applied);
        let mut all = history.after(after).filter(|(_, key, _)| watch.has(key)).peekable();
        let Some((entry, ..)) = all.peek().copied() else { return WatchResponse::nothing(after..applied) };
        let mut response = WatchResponse::nothing(after..entry);
        for changed in all.take_while(|(index, ..)| *index == entry).skip(skip as usize).map(Changed::of) {
            bytes += changed.bytes();
            if bytes > CHANGES_BYTES {
                response.index = entry - 1;
                break;
            }
            response.changes.push(changed);
        }
        response
    }
}

/// As many whole entries as fit into an answer.
fn changes(history: &History, watch: &WatchRequest, applied: u64) -> WatchResponse {
    let after = watch.after.max(history.since()).min(applied);
    let (mut response, mut bytes) = (WatchResponse::nothing(after..applied), 0);
    for changed in history.after(after).filter(|(_, key, _)| watch.has(key)).map(Changed::of) {
        let index = changed.index;
        bytes += changed.bytes();
        if bytes > CHANGES_BYTES {
            response.changes.retain(|change| change.index < index);
            response.index = index - 1;
            return if response.changes.is_empty() { WatchResponse::nothing(index..index) } else { response };
        }
        response.changes.push(changed);
    }
    response
}
