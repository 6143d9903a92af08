//! The certificate authorities (CAs) that a node has loaded, and the protocol versions that its peers support.
//!
//! An operator must check these facts on every member before a step that cannot be undone, such as dropping an old CA
//! or raising the cluster version. The facts travel as gauges among a node's [`Metrics`](super::client::Metrics), which
//! every release can read. For example, a node that trusts two CAs and waits for member 3 reports:
//!
//! ```text
//! node_ca_issuer_now       the id of the CA that issued its certificate
//! node_ca_trusted_1_now    the id of the older CA
//! node_ca_trusted_2_now    the id of the newer CA
//! node_ca_waits_for_3_now  1
//! ```

use std::collections::BTreeMap;
use std::fmt;

use crate::raft::Version;

/// The newest cluster version that this build knows.
pub const NEWEST_CLUSTER_VERSION: u32 = Version::NEWEST.0;

/// The gauge with the id of the CA that issued the node's certificate.
const ISSUER_GAUGE: &str = "node_ca_issuer_now";
/// The start of the name of the gauge for a trusted CA. The CA's position, counted from 1, and `_now` follow.
const TRUSTED_GAUGE_PREFIX: &str = "node_ca_trusted_";
/// The start of the name of the gauge for a member that the node waits for. The member's id and `_now` follow.
const WAITS_FOR_GAUGE_PREFIX: &str = "node_ca_waits_for_";

/// Returns the name of the gauge with the newest protocol version that the member `id` supported when the node last met
/// it.
pub fn peer_protocol_gauge(id: u64) -> String {
    format!("node_protocol_of_{id}_now")
}

/// The first four bytes of the fingerprint of a CA's key. They let a person tell a cluster's CAs apart, but are too
/// short to authenticate anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthorityId(u32);

impl AuthorityId {
    /// Returns the id of the CA whose key has this fingerprint.
    pub fn of_key([first, second, third, fourth, ..]: [u8; 32]) -> Self {
        Self(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The CAs that a running node currently uses. They may lag behind the certificate files on its disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LoadedAuthorities {
    /// The CA that has issued the node's certificate.
    pub issuer: Option<AuthorityId>,
    /// The CAs that the node trusts, oldest first.
    pub trusted: Vec<AuthorityId>,
    /// The ids of the members that must load their new certificate files before this node can use all of its own.
    pub waits_for: Vec<u64>,
}

impl LoadedAuthorities {
    /// Encodes the CAs as gauges, each as a name and a value.
    pub fn counters(&self) -> Vec<(String, u64)> {
        let mut gauges = Vec::new();
        if let Some(issuer) = self.issuer {
            gauges.push((ISSUER_GAUGE.to_owned(), u64::from(issuer.0)));
        }

        for (position, authority) in (1..).zip(&self.trusted) {
            gauges.push((trusted_gauge(position), u64::from(authority.0)));
        }

        for id in &self.waits_for {
            gauges.push((format!("{WAITS_FOR_GAUGE_PREFIX}{id}_now"), 1));
        }
        gauges
    }

    /// Decodes the CAs from a node's metrics. Returns `None` if the node reports none, because it has no network.
    pub fn from_counters(counters: &BTreeMap<String, u64>) -> Option<Self> {
        // The positions of the trusted CAs are consecutive, so the first missing gauge ends the list.
        let trusted: Vec<AuthorityId> =
            (1..).map_while(|position| read_authority(counters, &trusted_gauge(position))).collect();
        if trusted.is_empty() {
            return None;
        }

        let issuer = read_authority(counters, ISSUER_GAUGE);
        let waits_for = counters.keys().filter_map(|name| parse_awaited_member(name)).collect();
        Some(Self { issuer, trusted, waits_for })
    }
}

/// Returns the name of the gauge for the trusted CA at `position`, counted from 1.
fn trusted_gauge(position: u32) -> String {
    format!("{TRUSTED_GAUGE_PREFIX}{position}_now")
}

/// Returns the CA id in the gauge `name`, or `None` if the gauge is missing or out of range.
fn read_authority(counters: &BTreeMap<String, u64>, name: &str) -> Option<AuthorityId> {
    let value = *counters.get(name)?;
    u32::try_from(value).ok().map(AuthorityId)
}

/// Returns the member id in a gauge name such as `node_ca_waits_for_3_now`, or `None` for any other name.
fn parse_awaited_member(name: &str) -> Option<u64> {
    name.strip_prefix(WAITS_FOR_GAUGE_PREFIX)?.strip_suffix("_now")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gauges_of_loaded_cas_keep_their_names_and_are_read_back() {
        let [old, new] = [1, 2].map(|byte| AuthorityId::of_key([byte; 32]));
        let loaded = LoadedAuthorities { issuer: Some(new), trusted: vec![old, new], waits_for: vec![3] };
        let gauges = [
            ("node_ca_issuer_now", 0x0202_0202),
            ("node_ca_trusted_1_now", 0x0101_0101),
            ("node_ca_trusted_2_now", 0x0202_0202),
            ("node_ca_waits_for_3_now", 1),
        ];
        let gauges = gauges.map(|(name, value)| (name.to_owned(), value));

        assert_eq!(loaded.counters(), gauges);
        assert_eq!(LoadedAuthorities::from_counters(&gauges.into()), Some(loaded));
        assert_eq!(LoadedAuthorities::from_counters(&BTreeMap::new()), None);
    }
}
