//! Conditional reads, which return data only if some conditions hold in the same state of the map.
//!
//! A client's transaction may read several times before it commits, and other clients may write in between. The client
//! therefore attaches a condition for everything that it has read so far, such as "key `a` still has version 7". If the
//! conditions hold, the earlier reads and the new one are consistent with a single state. Otherwise the result is
//! [`SelectResult::Unmet`], and the transaction starts again.
//!
//! A [`ConditionalSelect`] without conditions is an ordinary atomic read of several keys, or of one page of a scan.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::scan::{Page, Scan};
use crate::codec::{self, octets};
use crate::kv::command::LogTime;
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;
use crate::kv::store::pairs::{PairStore, Versioned};
use crate::kv::transaction::{CONDITIONS_MAX, Condition};

/// The maximum number of keys that one request lists.
pub const KEYS_PER_READ_MAX: usize = 1_024;
/// The maximum total size of the values in one response: 2 MiB.
pub const SELECT_RESPONSE_BYTES_MAX: usize = 2 << 20;
/// The memory in bytes that a listed key takes in addition to its own bytes: the size of a `Bytes` on 64 bits.
const SELECTED_KEY_OVERHEAD_BYTES: usize = 32;

/// A read that is served only if its conditions are met.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConditionalSelect {
    /// The conditions that must hold.
    #[serde(deserialize_with = "codec::deserialize_at_most::<CONDITIONS_MAX, _, _>")]
    pub conditions: Vec<Condition>,
    /// The data to read.
    pub wanted: SelectTarget,
}

/// The data that one [`ConditionalSelect`] reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SelectTarget {
    /// The values of some keys.
    Keys(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")] Vec<SelectedKey>,
    ),
    /// A page of pairs.
    Page(Scan),
    /// The values of some keys, with their remaining TTLs.
    Ttls(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")] Vec<SelectedKey>,
    ),
    /// A page in descending key order, of the keys below the scan's `after`. Requires client protocol 5.
    PageBack(Scan),
    /// A page of pairs whose values are left empty. Requires client protocol 5.
    KeyPage(Scan),
    /// A page with only the first byte of each value.
    Outlines(Scan),
}

impl SelectTarget {
    /// Returns the individually listed keys, or an empty slice for a page.
    pub fn keys(&self) -> &[SelectedKey] {
        match self {
            Self::Keys(keys) | Self::Ttls(keys) => keys,
            Self::Page(_) | Self::PageBack(_) | Self::KeyPage(_) | Self::Outlines(_) => &[],
        }
    }

    /// Returns the scan of a page, or `None` for individually listed keys.
    pub fn scan(&self) -> Option<&Scan> {
        match self {
            Self::Keys(_) | Self::Ttls(_) => None,
            Self::Page(scan) | Self::PageBack(scan) | Self::KeyPage(scan) | Self::Outlines(scan) => {
                Some(scan)
            }
        }
    }
}

/// A value and its key's remaining TTL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WithTtl {
    /// The value and its version.
    pub found: Versioned,
    /// The remaining TTL, or `None` if the key never expires.
    pub left: Option<Duration>,
}

/// One key of a multi-key read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelectedKey(#[serde(with = "octets")] pub Bytes);

/// The result of a [`ConditionalSelect`], read from one state of the map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SelectResult {
    /// The values of the keys in request order, with `None` for an absent key.
    Values(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
        Vec<Option<Versioned>>,
    ),
    /// The requested page.
    Page(Page),
    /// A condition was not met.
    Unmet,
    /// The values have more bytes than [`SELECT_RESPONSE_BYTES_MAX`].
    TooLong,
    /// The values of the keys and their remaining TTLs in request order, with `None` for an absent key.
    Ttls(
        #[serde(deserialize_with = "codec::deserialize_at_most::<KEYS_PER_READ_MAX, _, _>")]
        Vec<Option<WithTtl>>,
    ),
}

impl SelectResult {
    /// Returns the approximate number of bytes that were read to produce this result.
    pub fn approximate_bytes_read(&self) -> usize {
        match self {
            Self::Values(values) => values.iter().flatten().map(|found| found.value.len()).sum(),
            Self::Ttls(ttls) => ttls.iter().flatten().map(|with_ttl| with_ttl.found.value.len()).sum(),
            Self::Page(page) => {
                page.pairs.iter().map(|pair| size_of_val(pair) + pair.key.len() + pair.value.len()).sum()
            }
            Self::Unmet => 0,
            Self::TooLong => SELECT_RESPONSE_BYTES_MAX,
        }
    }
}

impl ConditionalSelect {
    /// Returns the length in bytes of the longest key in the request.
    pub fn longest_key(&self) -> usize {
        let conditions = self.conditions.iter().map(Condition::longest_key).max().unwrap_or_default();
        conditions.max(match &self.wanted {
            SelectTarget::Keys(keys) | SelectTarget::Ttls(keys) => {
                keys.iter().map(|key| key.0.len()).max().unwrap_or_default()
            }
            SelectTarget::Page(scan)
            | SelectTarget::PageBack(scan)
            | SelectTarget::KeyPage(scan)
            | SelectTarget::Outlines(scan) => scan.longest_key(),
        })
    }

    /// Returns the approximate number of pairs that the conditions and the listed keys examine. A page is not included.
    pub fn pairs_examined(&self) -> usize {
        let conditions: usize =
            self.conditions.iter().map(|condition| 1 + condition.counted_pairs_max() as usize).sum();
        conditions + self.wanted.keys().len()
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let keys = self.wanted.keys().iter().map(|key| SELECTED_KEY_OVERHEAD_BYTES + key.0.len());
        let conditions =
            self.conditions.iter().map(|condition| size_of::<Condition>() + condition.payload_bytes());
        keys.sum::<usize>() + conditions.sum::<usize>()
    }
}

impl StateMachine {
    /// Reads the wanted data if the conditions are met. Remaining TTLs are measured from `now`, or from the map's log time if
    /// that is later.
    ///
    /// # Errors
    /// A table cannot be read.
    pub fn select(&self, select: &ConditionalSelect, now: LogTime) -> ReadResult<SelectResult> {
        if self.pairs.first_unmet_condition(&select.conditions)?.is_some() {
            return Ok(SelectResult::Unmet);
        }

        Ok(match &select.wanted {
            SelectTarget::Page(scan) => SelectResult::Page(self.scan(scan)?),
            SelectTarget::PageBack(scan) => SelectResult::Page(self.pairs.scan_back(scan)?),
            SelectTarget::KeyPage(scan) => SelectResult::Page(self.pairs.scan_keys(scan)?),
            SelectTarget::Outlines(scan) => SelectResult::Page(self.scan_outlines(scan)?),
            SelectTarget::Keys(keys) => {
                let values = self.pairs.get_each(keys, |_, found| Ok(found))?;
                values.map_or(SelectResult::TooLong, SelectResult::Values)
            }
            SelectTarget::Ttls(keys) => {
                let values = self.pairs.get_each_with_ttl(keys, now.max(self.log_time))?;
                values.map_or(SelectResult::TooLong, SelectResult::Ttls)
            }
        })
    }
}

impl PairStore {
    /// As [`get_each`](Self::get_each), with the TTL that each key has left at `now`.
    pub(super) fn get_each_with_ttl(
        &self,
        keys: &[SelectedKey],
        now: LogTime,
    ) -> ReadResult<Option<Vec<Option<WithTtl>>>> {
        self.get_each(keys, |key, found| {
            let left = self.expiry(key)?.map(|end| Duration::from_millis(end.0.saturating_sub(now.0)));
            Ok(WithTtl { found, left })
        })
    }

    /// Looks up each key, and maps the value through `convert`. An absent key yields `None` in the list. Returns no
    /// list if the values exceed [`SELECT_RESPONSE_BYTES_MAX`] in total.
    pub(super) fn get_each<T>(
        &self,
        keys: &[SelectedKey],
        convert: impl Fn(&[u8], Versioned) -> ReadResult<T>,
    ) -> ReadResult<Option<Vec<Option<T>>>> {
        let mut all = Vec::with_capacity(keys.len());
        let mut bytes = 0;

        for SelectedKey(key) in keys {
            let found = self.get(key)?;
            bytes += found.as_ref().map_or(0, |found| found.value.len());
            if bytes > SELECT_RESPONSE_BYTES_MAX {
                return Ok(None);
            }

            all.push(found.map(|found| convert(key, found)).transpose()?);
        }

        Ok(Some(all))
    }
}
