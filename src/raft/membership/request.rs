//! What people and new members ask of a leader about its members, and what it answers.
//!
//! A wish is a state that somebody wants, not a step towards it: it may be asked for again and again, also of
//! the next leader, and is granted once it is true and committed.

use raftmap_storage::types::{DiskId, NodeId};
use serde::{Deserialize, Deserializer, Serialize};

use super::configuration::{Address, Incarnation};
use crate::raft::Version;

/// What shall be true of the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// A disk that the configuration does not name wants a seat.
    Join(Joiner),
    /// The node is out, and comes back only after [`AdminRequest::Allow`].
    Remove(NodeId),
    /// The node may join again after it was removed.
    Allow(NodeId),
    /// This node leads; `None`: any other than the one that does.
    Lead(Option<NodeId>),
    /// The key of a certificate is believed no more.
    Revoke([u8; 32]),
    /// The map has this quota in bytes; `None`: the one that follows from the voters' memory.
    Quota(Option<u64>),
}

/// Who wants a seat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joiner {
    /// The node on its disk.
    pub incarnation: Incarnation,
    /// The newest level that it understands.
    pub max_protocol: Version,
    /// Where others reach it.
    pub address: Address,
    /// What it wants to be.
    pub wanted_role: WantedRole,
    /// The origin of the log on its disk: of the newest configuration there. `None`: the log is empty.
    pub origin: Option<[u8; 32]>,
}

/// What a joiner wants to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WantedRole {
    /// A voter, once it holds enough.
    Vote {
        /// The voter that leaves when this one enters.
        replacing: Option<NodeId>,
    },
    /// A copy of the log without a vote.
    Copy,
}

/// Why a wish is not granted, or not yet. Each variant is what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminError {
    /// Ask the leader.
    #[error("not the leader")]
    NotLeader {
        /// Who is, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// It is begun, or another change comes first: ask again.
    #[error("not final yet: waiting for {waits_for}")]
    UnderWay {
        /// What has to happen first, in words.
        #[serde(deserialize_with = "text")]
        waits_for: String,
    },
    /// The change could be neither ended nor taken back: start voters, or remove or replace those that are lost.
    #[error(
        "no majority of the voters before and after answers, only {}: start or remove others",
        nodes(heard)
    )]
    NoMajority {
        /// The voters that were heard.
        heard: Vec<NodeId>,
    },
    /// Nobody would be left.
    #[error("the last voter cannot be removed: add another one first")]
    LastVoter,
    /// Upgrade these first.
    #[error("too old for a change of members: upgrade {} first", nodes(ids))]
    Older {
        /// Members that do not understand it.
        ids: Vec<NodeId>,
    },
    /// Two machines have one id: stop the wrong one.
    #[error(
        "this node lives on another disk, at {address}, heard {heard_ms} ms ago: stop one of the two machines"
    )]
    Taken {
        /// Where the other one is.
        #[serde(deserialize_with = "text")]
        address: String,
        /// How long ago it was heard.
        heard_ms: u64,
    },
    /// The disk had a seat and lost it: empty the directory to use the machine again.
    #[error("disk {disk} of this node was replaced: to use this machine again empty its directory")]
    Retired {
        /// The disk that is out.
        disk: DiskId,
    },
    /// A person has removed the node, and a person lets it in.
    #[error("node {id} was removed by hand: allow it first, if it shall come back")]
    Closed {
        /// The node.
        id: NodeId,
    },
    /// The disk has another cluster's log: the wrong directory, or the wrong addresses.
    #[error("this directory belongs to another cluster: it is the wrong one, or the addresses are")]
    Foreign,
    /// Never possible as asked.
    #[error("{0}")]
    Refused(#[serde(deserialize_with = "text")] String),
}

impl AdminError {
    /// Whether a node that asked for a seat need not ask again: a person has to do something.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Retired { .. } | Self::Closed { .. } | Self::Foreign => true,
            Self::NotLeader { .. }
            | Self::UnderWay { .. }
            | Self::NoMajority { .. }
            | Self::LastVoter
            | Self::Older { .. }
            | Self::Taken { .. }
            | Self::Refused(_) => false,
        }
    }
}

/// Borrowed, then copied once: no memory is given for a length that is only claimed.
fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    <&'de str>::deserialize(deserializer).map(str::to_owned)
}

/// `node 1`, `nodes 1, 2`.
fn nodes(ids: &[NodeId]) -> String {
    let listed = ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    match ids {
        [] => "nobody".into(),
        [_] => format!("node {listed}"),
        _ => format!("nodes {listed}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_listed_in_words() {
        let check = |ids: &[u64], expected| {
            assert_eq!(nodes(&ids.iter().copied().map(NodeId).collect::<Vec<_>>()), expected)
        };
        check(&[], "nobody");
        check(&[3], "node 3");
        check(&[2, 5], "nodes 2, 5");
    }
}
