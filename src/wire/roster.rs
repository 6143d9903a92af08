//! What a node knows about the other members beyond its configuration: whom it reaches, and where the configuration
//! differs from the list of members that the node was started with.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::codec::deserialize_at_most;
use crate::codec::fields::tagged_fields;
use crate::raft::membership::configuration::MEMBERS_MAX;

/// The most elements of a list about members: more than a node keeps records of, members or not.
pub(super) const LISTED_NODES_MAX: usize = 16 * MEMBERS_MAX;

/// A difference between the cluster and the list of members that a node was
/// [started with](crate::NodeOptions::for_member). Editing the list never changes the cluster by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

/// The address families in which a node's socket sends and receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressFamilies {
    /// Only IPv4.
    Ipv4,
    /// Only IPv6.
    Ipv6,
    /// IPv4 and IPv6.
    Both,
}

impl AddressFamilies {
    /// Returns the families of a socket that is bound to `listen`.
    pub fn of_socket(listen: SocketAddr) -> Self {
        match listen.ip().to_canonical() {
            ip if ip.is_ipv4() => Self::Ipv4,
            ip if ip.is_unspecified() => Self::Both,
            _ => Self::Ipv6,
        }
    }

    /// Returns whether two nodes with these families can connect to each other.
    pub fn overlaps(self, other: Self) -> bool {
        self == other || self == Self::Both || other == Self::Both
    }
}

impl fmt::Display for AddressFamilies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match *self {
            Self::Ipv4 => "IPv4",
            Self::Ipv6 => "IPv6",
            Self::Both => "IPv4 and IPv6",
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

tagged_fields!(RosterReport {
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    1 => mismatches: Vec<ListMismatch> = Vec::new(),
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    2 => unreached: Vec<u64> = Vec::new(),
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    3 => impaired: Vec<u64> = Vec::new(),
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    4 => displaced: Vec<u64> = Vec::new(),
    #[serde(deserialize_with = "deserialize_at_most::<LISTED_NODES_MAX, _, _>")]
    5 => found_at_address: Vec<u64> = Vec::new(),
    6 => families: Option<AddressFamilies> = None,
});
