//! What a node knows about the other members beyond its configuration: whom it reaches, and where the configuration
//! differs from the list of members that the node was started with.
//!
//! The facts travel as gauges among a node's [`Metrics`](super::client::Metrics), which every release can read. For
//! example, a node with the list 1, 2, 4 in a cluster of 1, 2, 3, where node 3 is down, reports:
//!
//! ```text
//! node_unlisted_voter_3_now  1
//! node_listed_absent_4_now   1
//! node_unreached_3_now       1
//! node_address_families_now  1
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

// The starts of the names of the gauges about one node. The node's id and `_now` follow.
const UNLISTED_VOTER_PREFIX: &str = "node_unlisted_voter_";
const LISTED_ABSENT_PREFIX: &str = "node_listed_absent_";
const UNREACHED_PREFIX: &str = "node_unreached_";
const IMPAIRED_PREFIX: &str = "node_impaired_";
const DISPLACED_PREFIX: &str = "node_displaced_";
const FOUND_AT_ADDRESS_PREFIX: &str = "node_found_at_address_";

/// The gauge with the bits of [`AddressFamilies`].
const FAMILIES_GAUGE: &str = "node_address_families_now";

/// A difference between the cluster and the list of members that a node was
/// [started with](crate::NodeOptions::for_member). Editing the list never changes the cluster by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ListMismatch {
    /// The node with this id votes, but the list lacks it. If that node is gone, it counts as a failed voter until it is
    /// [removed](crate::Clerk::remove_member).
    UnlistedVoter(u64),
    /// The list has the node with this id, which is not a member.
    NotAMember(u64),
}

impl ListMismatch {
    /// Returns the id of the node that the list and the cluster disagree about.
    pub fn node(self) -> u64 {
        match self {
            Self::UnlistedVoter(id) | Self::NotAMember(id) => id,
        }
    }
}

impl fmt::Display for ListMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnlistedVoter(id) => write!(
                f,
                "node {id} votes, but the list of members lacks it: list it, or if it is gone for good, use \
                 `Clerk::remove_member` for {id}"
            ),
            Self::NotAMember(id) => {
                write!(
                    f,
                    "node {id} is in the list of members, but not in the cluster: start it, or take it off the list"
                )
            }
        }
    }
}

/// The address families in which a node's socket sends and receives, as a set of bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressFamilies(u64);

impl AddressFamilies {
    const IPV4: Self = Self(1);
    const IPV6: Self = Self(2);
    const BOTH: Self = Self(3);

    /// Returns the families of a socket that is bound to `listen`.
    pub fn of_socket(listen: SocketAddr) -> Self {
        match listen.ip().to_canonical() {
            ip if ip.is_ipv4() => Self::IPV4,
            ip if ip.is_unspecified() => Self::BOTH,
            _ => Self::IPV6,
        }
    }

    /// Returns whether two nodes with these families can connect to each other.
    pub fn overlaps(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }
}

impl fmt::Display for AddressFamilies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Self::IPV4 => "IPv4",
            Self::IPV6 => "IPv6",
            _ => "IPv4 and IPv6",
        })
    }
}

/// One node's report about the other members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RosterReport {
    /// Where the cluster differs from the node's list of members. Empty if the node has no list, or no log.
    pub mismatches: Vec<ListMismatch>,
    /// The ids of the members to which the node has no connection.
    pub unreached: Vec<u64>,
    /// The ids of the members, the node included, that are known to lack disk space or to apply no writes.
    pub impaired: Vec<u64>,
    /// The ids of the voters that have just been taken out to make way for their new data directories.
    pub displaced: Vec<u64>,
    /// The ids of the peers that the node has found at the addresses that they advertise. Only a node without a log
    /// reports them, for `init`.
    pub found_at_address: Vec<u64>,
    /// The families of the node's socket. `None` for a node without a network.
    pub families: Option<AddressFamilies>,
}

impl RosterReport {
    /// Encodes the report as gauges, each as a name and a value.
    pub fn counters(&self) -> Vec<(String, u64)> {
        let mismatches = self.mismatches.iter().map(|mismatch| match *mismatch {
            ListMismatch::UnlistedVoter(id) => (UNLISTED_VOTER_PREFIX, id),
            ListMismatch::NotAMember(id) => (LISTED_ABSENT_PREFIX, id),
        });
        let unreached = self.unreached.iter().map(|id| (UNREACHED_PREFIX, *id));
        let impaired = self.impaired.iter().map(|id| (IMPAIRED_PREFIX, *id));
        let displaced = self.displaced.iter().map(|id| (DISPLACED_PREFIX, *id));
        let found = self.found_at_address.iter().map(|id| (FOUND_AT_ADDRESS_PREFIX, *id));

        let about_nodes = mismatches
            .chain(unreached)
            .chain(impaired)
            .chain(displaced)
            .chain(found)
            .map(|(prefix, id)| (format!("{prefix}{id}_now"), 1));
        about_nodes.chain(self.families.map(|families| (FAMILIES_GAUGE.to_owned(), families.0))).collect()
    }

    /// Decodes the report from a node's metrics.
    pub fn from_counters(counters: &BTreeMap<String, u64>) -> Self {
        let unlisted =
            ids_after(counters, UNLISTED_VOTER_PREFIX).into_iter().map(ListMismatch::UnlistedVoter);
        let absent = ids_after(counters, LISTED_ABSENT_PREFIX).into_iter().map(ListMismatch::NotAMember);
        Self {
            mismatches: unlisted.chain(absent).collect(),
            unreached: ids_after(counters, UNREACHED_PREFIX),
            impaired: ids_after(counters, IMPAIRED_PREFIX),
            displaced: ids_after(counters, DISPLACED_PREFIX),
            found_at_address: ids_after(counters, FOUND_AT_ADDRESS_PREFIX),
            families: counters.get(FAMILIES_GAUGE).copied().map(AddressFamilies),
        }
    }
}

/// Returns the node ids in the names of the gauges that begin with `prefix`, in ascending order.
fn ids_after(counters: &BTreeMap<String, u64>, prefix: &str) -> Vec<u64> {
    let id_in = |name: &String| name.strip_prefix(prefix)?.strip_suffix("_now")?.parse().ok();
    let mut ids: Vec<u64> = counters.keys().filter_map(id_in).collect();
    ids.sort_unstable();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The names are part of the protocol: commands and clients of this release read them from later ones.
    #[test]
    fn the_gauges_keep_their_names_and_decode_to_the_same_report() {
        let report = RosterReport {
            mismatches: vec![ListMismatch::UnlistedVoter(3), ListMismatch::NotAMember(4)],
            unreached: vec![3, 10],
            impaired: vec![5],
            displaced: vec![6],
            found_at_address: vec![2],
            families: Some(AddressFamilies::of_socket("[::]:1".parse().unwrap())),
        };
        let gauges = [
            ("node_unlisted_voter_3_now", 1),
            ("node_listed_absent_4_now", 1),
            ("node_unreached_3_now", 1),
            ("node_unreached_10_now", 1),
            ("node_impaired_5_now", 1),
            ("node_displaced_6_now", 1),
            ("node_found_at_address_2_now", 1),
            ("node_address_families_now", 3),
        ];
        assert_eq!(report.counters(), gauges.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(RosterReport::from_counters(&report.counters().into_iter().collect()), report);
    }
}
