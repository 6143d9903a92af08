//! A client's reads from read snapshots. Each response is checked against the model at the snapshot's index.

use std::collections::BTreeSet;

use raftmap::kv::{
    ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse, ReadSnapshotSelection, SelectedKey,
};
use raftmap::results::{Page, Scan};
use raftmap::storage::types::Index;
use raftmap::{Keys, Pair};

use crate::model::Model;
use crate::rng::SimRng;

const KEYS: [&str; 6] = ["r", "r/bank/a", "r/bank/c", "r/cache/2", "reg-0", "s"];

/// The read snapshot that one client has open.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReader(Option<ReadSnapshotId>);

impl SnapshotReader {
    pub(crate) fn draw_next_request(&mut self, rng: &mut SimRng) -> ReadSnapshotRequest {
        let Some(id) = self.0 else { return ReadSnapshotRequest::Open { token: rng.below(1 << 40) } };
        let keys = match rng.below(3) {
            0 => Keys::prefix(rng.pick(&["r", "r/", "r/bank/"])),
            1 => Keys::range(rng.pick(&KEYS)..rng.pick(&KEYS)),
            _ => Keys::range(rng.pick(&KEYS)..),
        };
        let after = (rng.below(2) == 0).then(|| rng.pick(&KEYS).into());
        let scan = Scan { keys, after, limit: rng.between(1, 6) as u32 };
        let read = match rng.below(9) {
            0 => return ReadSnapshotRequest::Close(id),
            1 | 2 => ReadSnapshotSelection::Keys(KEYS.map(|key| SelectedKey(key.into())).into()),
            3 | 4 => ReadSnapshotSelection::Page(scan),
            5 | 6 => ReadSnapshotSelection::PageBack(scan),
            _ => ReadSnapshotSelection::Count(scan),
        };
        ReadSnapshotRequest::Read(id, read)
    }

    /// Checks a response against the model, and returns the coverage mark that it reaches, if any.
    pub(crate) fn check_response(
        &mut self,
        model: &Model,
        request: &ReadSnapshotRequest,
        index: Index,
        response: ReadSnapshotResponse,
    ) -> Option<&'static str> {
        match (request, response) {
            (ReadSnapshotRequest::Open { token }, ReadSnapshotResponse::Opened) => {
                self.0 = Some(ReadSnapshotId { index, token: *token });
                None
            }
            (ReadSnapshotRequest::Open { .. }, ReadSnapshotResponse::TooMany) => None,
            (_, ReadSnapshotResponse::Gone) => {
                self.0 = None;
                matches!(request, ReadSnapshotRequest::Read(..)).then_some("a read snapshot was gone")
            }
            (ReadSnapshotRequest::Read(id, read), response) => {
                let whole = expected_response(model, read, id.index.0, |_| false);
                if response != whole {
                    let is_right = hides_only_expired_keys(model, read, id.index.0, &response);
                    assert!(is_right, "{request:?} got {response:?}, and not {whole:?}");
                    return Some("a read snapshot hid an overdue key");
                }
                (response != expected_response(model, read, model.last_index(), |_| false))
                    .then_some("a read snapshot returned data that had since changed")
            }
            other => panic!("an answer to another question: {other:?}"),
        }
    }
}

/// Returns whether `response` lacks exactly the keys whose TTLs had ended by some past time.
fn hides_only_expired_keys(
    model: &Model,
    read: &ReadSnapshotSelection,
    index: u64,
    response: &ReadSnapshotResponse,
) -> bool {
    let ends = &model.applied_entry(index).ttl_ends;
    let times: BTreeSet<u64> = ends.values().copied().filter(|end| *end <= model.highest_present).collect();
    times.into_iter().any(|time| {
        let is_hidden = |key: &[u8]| ends.get(key).is_some_and(|end| *end <= time);
        *response == expected_response(model, read, index, is_hidden)
    })
}

fn expected_response(
    model: &Model,
    read: &ReadSnapshotSelection,
    index: u64,
    is_hidden: impl Fn(&[u8]) -> bool,
) -> ReadSnapshotResponse {
    let page = |scan: &Scan, is_back: bool| {
        let mut pairs = model.pairs_at(&scan.keys, index);
        pairs.retain(|(key, _)| !is_hidden(key));
        pairs.retain(|(key, _)| {
            scan.after.as_ref().is_none_or(|after| if is_back { *key < after } else { *key > after })
        });
        if is_back {
            pairs.reverse();
        }
        let pair = |(key, found): &(&raftmap::results::Bytes, &raftmap::Versioned)| Pair {
            key: (*key).clone(),
            value: found.value.clone(),
            version: found.version,
        };
        Page {
            more: pairs.len() > scan.limit as usize,
            pairs: pairs.iter().take(scan.limit as usize).map(pair).collect(),
        }
    };
    match read {
        ReadSnapshotSelection::Keys(keys) => ReadSnapshotResponse::Values(
            keys.iter()
                .map(|key| model.value_at(&key.0, index).filter(|_| !is_hidden(&key.0)).cloned())
                .collect(),
        ),
        ReadSnapshotSelection::Page(scan) => ReadSnapshotResponse::Page(page(scan, false)),
        ReadSnapshotSelection::PageBack(scan) => ReadSnapshotResponse::Page(page(scan, true)),
        ReadSnapshotSelection::KeyPage(scan) => {
            let mut page = page(scan, false);
            page.pairs.iter_mut().for_each(|pair| pair.value.clear());
            ReadSnapshotResponse::Page(page)
        }
        ReadSnapshotSelection::PageWithTtls(_) | ReadSnapshotSelection::Ttls(_) => {
            unreachable!("no reader asks for TTLs")
        }
        ReadSnapshotSelection::Count(scan) => {
            let Page { pairs, more } = page(scan, false);
            ReadSnapshotResponse::Counted {
                pairs: pairs.len() as u64,
                last: pairs.last().filter(|_| more).map(|pair| pair.key.clone()),
            }
        }
    }
}
