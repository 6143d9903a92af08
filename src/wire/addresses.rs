//! What one node knows of addresses: its own, and those at which it has not found the member that they stand for.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::codec::deserialize_at_most;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};

/// The metric that counts [`NodeAddresses::wrong`]. A node that lacks it cannot read the request for its addresses.
pub const WRONG_ADDRESSES_GAUGE: &str = "node_wrong_addresses_now";

/// A node's addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// The address that it advertises.
    pub advertised: Address,
    /// It has found itself there.
    pub is_confirmed: bool,
    /// The addresses after `--join`.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub join: Vec<Address>,
    /// The addresses that it gives to no client.
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    pub wrong: Vec<WrongAddress>,
}

/// An address that does not lead to its node. Clients are not sent there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WrongAddress {
    /// The node that the address stands for.
    pub node: u64,
    /// The address.
    pub address: Address,
    /// The node advertises it. Otherwise it is from the cluster configuration, or from the list of peers.
    pub is_advertised: bool,
    /// What is wrong with it.
    pub fault: AddressFault,
}

/// Why an address is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AddressFault {
    /// The node with this id answers there.
    OtherNode(u64),
    /// A node with the same id answers there, which has another data directory or belongs to another cluster.
    SameId,
    /// No node answers there, although the node runs.
    NoAnswer,
    /// It is a loopback address, and other members are on other machines.
    Loopback,
}

impl fmt::Display for AddressFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherNode(id) => write!(f, "node {id} answers there"),
            Self::SameId => f.write_str("another node with that id answers there"),
            Self::NoAnswer => f.write_str("nobody answers there"),
            Self::Loopback => f.write_str("that is a loopback address, which other machines cannot reach"),
        }
    }
}

impl fmt::Display for WrongAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, address, fault, .. } = self;
        // No option is named: the status page shows this too.
        match self.is_advertised {
            true => write!(
                f,
                "node {node} advertises {address}, but {fault}: have node {node} advertise its own address"
            ),
            false => write!(
                f,
                "node {node} is listed at {address}, but {fault}: start node {node} at its own address, correct the list of peers, \
                 or remove it"
            ),
        }
    }
}
