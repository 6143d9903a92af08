//! A node's report about addresses: its own, and the addresses of members that have turned out to be wrong.
//!
//! Each member *advertises* an address, to which other nodes connect and clients are redirected. Nodes probe these
//! addresses, and remember those that do not lead to the expected member. `raftmap status` shows the wrong addresses,
//! and `raftmap init` checks a node's own address before it bootstraps a cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::tagged;
use crate::codec::deserialize_at_most;
use crate::codec::fields::tagged_fields;
use crate::raft::membership::configuration::{Address, MEMBERS_MAX};

/// A node's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddresses {
    /// The address that the node advertises.
    pub advertised: Address,
    /// Whether the node has reached itself at the advertised address.
    pub is_confirmed: bool,
    /// The addresses that the node was given with `--join`.
    pub join: Vec<Address>,
    /// The addresses that the node has found to be wrong, and gives to no client.
    pub wrong: Vec<WrongAddress>,
}

tagged_fields!(NodeAddresses {
    1 => advertised: Address,
    2 => is_confirmed: bool = false,
    #[serde(deserialize_with = "deserialize_at_most::<MEMBERS_MAX, _, _>")]
    3 => join: Vec<Address> = Vec::new(),
    #[serde(with = "tagged::per_member")]
    4 => wrong: Vec<WrongAddress> = Vec::new(),
});

/// An address that does not lead to its node. Clients are not sent there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WrongAddress {
    /// The id of the node that should be at the address.
    pub node: u64,
    /// The address.
    pub address: Address,
    /// Whether the node itself advertises the address. Otherwise the address comes from the cluster configuration or
    /// from the list of peers.
    pub is_advertised: bool,
    /// What is wrong with the address.
    pub fault: AddressFault,
}

tagged_fields!(WrongAddress {
    1 => node: u64,
    2 => address: Address,
    3 => is_advertised: bool = false,
    4 => fault: AddressFault,
});

/// Why an address is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AddressFault {
    /// A different node, which has this id, answers there.
    OtherNode(u64),
    /// A node with the expected id answers there, but it has another data directory or belongs to another cluster.
    SameId,
    /// Nothing answers there, although the node is running.
    NoAnswer,
    /// The address is a loopback address, but some members are on other machines.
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

        // The advice names no command-line option, because the status page shows this text too.
        if self.is_advertised {
            write!(
                f,
                "node {node} advertises {address}, but {fault}: have node {node} advertise its own address"
            )
        } else {
            write!(
                f,
                "node {node} is listed at {address}, but {fault}: start node {node} at its own address, correct the list of peers, \
                 or remove it"
            )
        }
    }
}
