//! The cluster id, which distinguishes one history of writes from every other.
//!
//! Two clusters can have logs with the same indexes and terms but different entries, for example after a backup was
//! restored. Members compare cluster ids so that such logs are never mixed.
//!
//! A [`Configuration`] stores the id in its 32-byte *origin*. The first half of the origin is the cluster id. The
//! second half is the id of the *parent*, the cluster from which this cluster was restored, or zeros if there is none.

use std::fmt;
use std::str::FromStr;

use raftmap_process::error::{apply, debug_with_message};
use serde::{Deserialize, Serialize};

use super::Configuration;

/// The cluster id. It is drawn at random and committed before the cluster accepts its first write, and a restored
/// cluster gets a new id. Versions and fencing tokens are comparable only within one cluster id.
///
/// The id is written as 32 hexadecimal digits. `Clerk::cluster_id` returns it.
///
/// ```
/// let id: raftmap::cluster::ClusterUuid = "000102030405060708090a0b0c0d0e0f".parse()?;
/// assert_eq!(id.to_bytes()[15], 15);
/// # Ok::<(), raftmap::errors::ClusterUuidError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[doc(alias = "cluster id")]
pub struct ClusterUuid([u8; 16]);

/// The error for a text that is not a valid [`ClusterUuid`].
#[apply(debug_with_message)]
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[error("a cluster id has 32 hexadecimal digits: copy it from `Clerk::cluster_id`")]
pub struct ClusterUuidError;

impl ClusterUuid {
    /// Creates an id from its bytes.
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Returns the id's bytes.
    pub const fn to_bytes(self) -> [u8; 16] {
        self.0
    }

    /// Extracts the cluster id from a configuration's origin, of which it is the first half.
    pub(crate) fn from_origin(origin: &[u8; 32]) -> Self {
        Self(std::array::from_fn(|at| origin[at]))
    }

    /// Builds the origin of a cluster with this id: the id, followed by the id of the `parent` cluster from which it
    /// was restored, or by zeros.
    pub(crate) fn concat_with_parent_id(self, parent: Option<Self>) -> [u8; 32] {
        let mut origin = [0; 32];
        origin[..16].copy_from_slice(&self.0);
        origin[16..].copy_from_slice(&parent.map_or([0; 16], Self::to_bytes));
        origin
    }
}

impl fmt::Display for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for ClusterUuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for ClusterUuid {
    type Err = ClusterUuidError;

    fn from_str(text: &str) -> Result<Self, ClusterUuidError> {
        // Check the digits separately, because `from_str_radix` also accepts a leading plus sign.
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(ClusterUuidError);
        }

        u128::from_str_radix(text, 16).map(|id| Self(id.to_be_bytes())).map_err(|_| ClusterUuidError)
    }
}

impl Configuration {
    /// Returns the cluster id, or `None` for a static configuration, beside which a log entry may hold the id.
    pub fn cluster_id(&self) -> Option<ClusterUuid> {
        if self.is_static() {
            return None;
        }
        Some(ClusterUuid::from_origin(&self.origin))
    }

    /// Returns the id of the cluster from which this cluster was restored, if any. Release 0.2.0 wrote random bytes in
    /// place of that id, which match no cluster.
    pub fn restored_from_cluster_id(&self) -> Option<ClusterUuid> {
        if self.era > 0 { self.second_half_of_origin() } else { None }
    }

    /// Returns whether a leader drew the whole origin at random, ignoring any id that the cluster had at version 1.
    /// Release 0.2.0 did that, which shows as a parent id in a cluster that was never restored.
    pub fn origin_ignores_v1_id(&self) -> bool {
        self.era == 0 && self.second_half_of_origin().is_some()
    }

    /// Returns the part of the origin that holds the parent's id, or `None` if that part is all zeros.
    fn second_half_of_origin(&self) -> Option<ClusterUuid> {
        let half: [u8; 16] = std::array::from_fn(|at| self.origin[16 + at]);
        if half == [0; 16] { None } else { Some(ClusterUuid(half)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_round_trips_through_text_and_malformed_text_is_refused() {
        let id = ClusterUuid(std::array::from_fn(|at| at as u8));
        assert_eq!(id.to_string(), "000102030405060708090a0b0c0d0e0f");
        assert_eq!(id.to_string().to_uppercase().parse(), Ok(id));
        for text in ["", "0f", &"0".repeat(33), &format!("+{}", "0".repeat(31)), &"é".repeat(16)] {
            assert_eq!(text.parse::<ClusterUuid>(), Err(ClusterUuidError), "{text}");
        }
    }

    #[test]
    fn an_origin_holds_the_cluster_id_and_the_parent_cluster_id() {
        let id = ClusterUuid([1; 16]);
        let parent = ClusterUuid([2; 16]);
        let mut first = Configuration::from_bootstrap_voters(&[raftmap_storage::types::NodeId(1)].into());
        first.members.values_mut().for_each(|member| member.disk.0 = [1; 16]);
        let read = |era, origin| {
            let configuration = Configuration { era, origin, ..first.clone() };
            (
                configuration.cluster_id(),
                configuration.restored_from_cluster_id(),
                configuration.origin_ignores_v1_id(),
            )
        };
        assert_eq!(Configuration::from_bootstrap_voters(&first.membership().voters).cluster_id(), None);
        assert_eq!(read(0, id.concat_with_parent_id(None)), (Some(id), None, false));
        assert_eq!(read(1, id.concat_with_parent_id(Some(parent))), (Some(id), Some(parent), false));
        assert_eq!(read(0, id.concat_with_parent_id(Some(parent))), (Some(id), None, true));
    }
}
