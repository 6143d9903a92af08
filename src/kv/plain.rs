//! Transactions that only put pairs without a TTL, as those of a bulk load. They are read in place, and need no overlay, because
//! no step can fail.
//!
//! This path accepts only what [`Proposal::decode`](super::Proposal::decode) accepts and the overlay would apply, and has the
//! same effect; the tests compare the two.

use super::command::{Fingerprint, LogTime, Owner, RequestId, SessionId};
use super::limits::{KEY_BYTES_MAX, Limits};
use super::transaction::PARTS_MAX;
use crate::codec::Reader;

/// The bincode tags of [`Request::Transact`](super::Request::Transact), [`Step::Put`](super::Step::Put) and `None`.
const TRANSACT_TAG: u64 = 4;
const PUT_TAG: u64 = 0;
const NO_TTL: [u8; 1] = [0];

/// A proposal of a transaction without conditions, whose steps are all puts within the limits.
pub(super) struct Puts<'a> {
    pub(super) at: LogTime,
    pub(super) owner: Owner,
    pub(super) id: RequestId,
    /// As [`Transaction::fingerprint`](super::Transaction::fingerprint).
    pub(super) fingerprint: Fingerprint,
    /// The number of steps.
    pub(super) steps: usize,
    /// Each key with its last value, in ascending key order.
    pub(super) pairs: Vec<(&'a [u8], &'a [u8])>,
}

impl<'a> Puts<'a> {
    /// `None` for any other proposal, and for malformed bytes.
    pub(super) fn read(bytes: &'a [u8], limits: &Limits) -> Option<Self> {
        let mut rest = Reader(bytes);
        let at = LogTime(rest.number()?);
        if bytes.len() > limits.proposal_bytes() || rest.number()? != TRANSACT_TAG {
            return None;
        }
        let (owner, session) = (Owner(rest.array()?), SessionId(rest.number()?));
        let id = RequestId { session, sequence: rest.number()?, acked_below: rest.number()? };
        // First, because it reads straight through, and so brings the bytes into the cache faster than the steps would.
        let fingerprint = Fingerprint(crc32fast::hash(rest.0));
        let mut pairs = read_steps(rest, limits)?;
        let steps = pairs.len();
        if !pairs.is_sorted_by(|one, next| one.0 < next.0) {
            // The sort is stable, so the last value of each key comes first, and stays.
            pairs.reverse();
            pairs.sort_by_key(|(key, _)| *key);
            pairs.dedup_by_key(|(key, _)| *key);
        }
        Some(Self { at, owner, id, fingerprint, steps, pairs })
    }
}

fn read_steps<'a>(mut rest: Reader<'a>, limits: &Limits) -> Option<Vec<(&'a [u8], &'a [u8])>> {
    let (conditions, steps) = (rest.number()?, usize::try_from(rest.number()?).ok()?);
    if conditions != 0 || steps > PARTS_MAX {
        return None;
    }
    let (mut pairs, mut stored) = (Vec::new(), 0);
    for _ in 0..steps {
        rest.number().filter(|tag| *tag == PUT_TAG)?;
        let (key, value) = (rest.octets()?, rest.octets()?);
        rest.array().filter(|ttl| *ttl == NO_TTL)?;
        limits.check_key(key).and(limits.check_value(value.len() as u64)).ok()?;
        stored += value.len() as u64;
        pairs.reserve(steps - pairs.len());
        pairs.push((key, value));
    }
    (rest.0.is_empty() && stored <= u64::from(limits.value_bytes) + u64::from(KEY_BYTES_MAX)).then_some(pairs)
}
