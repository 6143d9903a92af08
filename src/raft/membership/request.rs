//! Admin requests, which operators and joining nodes send to the leader, and their errors.
//!
//! A request describes a desired state, not a step towards it. It is idempotent: it may be repeated, also to the next leader, and
//! succeeds once that state is reached and committed.

use raftmap_storage::types::{DiskId, NodeId};
use serde::{Deserialize, Deserializer, Serialize};

use super::configuration::{Address, Incarnation};
use crate::raft::Version;

/// What [`AdminError::UnderWay`] waits for during a leadership transfer. Clients recognize this text from every release.
pub(super) const WAITING_FOR_TRANSFER_TEXT: &str = "the leadership transfer";
/// As [`WAITING_FOR_TRANSFER_TEXT`], for the start of the text while an entry is not committed.
pub(super) const WAITING_FOR_COMMIT_TEXT: &str = "a quorum to commit entry";

/// A desired state of the cluster's membership or settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// An incarnation that is not in the configuration becomes a member.
    Join(JoinRequest),
    /// The node is removed, and can rejoin only after [`AdminRequest::Allow`].
    Remove(NodeId),
    /// The node may join again after it was removed.
    Allow(NodeId),
    /// Leadership is transferred to this node; `None`: to any other node.
    Lead(Option<NodeId>),
    /// The key of a certificate is revoked.
    Revoke([u8; 32]),
    /// The map has this quota in bytes; `None`: the automatic quota, derived from the voters' disks or memory.
    Quota(Option<u64>),
}

/// A node that requests membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Its node id and disk id.
    pub incarnation: Incarnation,
    /// The newest protocol version that it supports.
    pub max_protocol: Version,
    /// The address that it advertises.
    pub address: Address,
    /// The role that it requests.
    pub wanted_role: JoinerWantedRole,
    /// The origin in the newest configuration of its log. `None`: the log is empty.
    pub origin: Option<[u8; 32]>,
}

/// The role that a joiner requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinerWantedRole {
    /// A voter, once it has caught up.
    Vote {
        /// The voter that is removed when the joiner is promoted.
        replacing: Option<NodeId>,
    },
    /// A learner: it replicates the log and has no vote.
    Copy,
}

/// Why an admin request has not succeeded, or not yet. Each variant says what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminError {
    /// Ask the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The change is in progress, or another change comes first: repeat the request.
    #[error("not final yet: waiting for {waits_for}")]
    UnderWay {
        /// What has to happen first, as text.
        #[serde(deserialize_with = "deserialize_bounded_text")]
        waits_for: String,
    },
    /// The change could be neither completed nor rolled back: start the voters that are down, or remove or replace lost ones.
    #[error(
        "no quorum: the change needs a majority of both the old and the new voters, and only {} responded: start the voters \
         that are down, or remove lost ones",
        describe_nodes(heard)
    )]
    NoMajority {
        /// The voters that responded.
        heard: Vec<NodeId>,
    },
    /// The change would leave no voter.
    #[error("the last voter cannot be removed: add another voter first")]
    LastVoter,
    /// Some members run an old version: upgrade them first.
    #[error("this change needs a newer version on every member: upgrade {} first", describe_nodes(ids))]
    Older {
        /// The members that do not support membership changes.
        ids: Vec<NodeId>,
    },
    /// Two machines use one node id: stop the wrong one.
    #[error(
        "this node id is in use with another data directory, at {address}, heard {heard_ms} ms ago: if that node still runs, \
         stop one of the two machines"
    )]
    Taken {
        /// The address of the other machine.
        #[serde(deserialize_with = "deserialize_bounded_text")]
        address: String,
        /// How long ago it was heard.
        heard_ms: u64,
    },
    /// This incarnation was replaced: use a new data directory to reuse the machine.
    #[error(
        "this member (disk id {disk}) was replaced by another: to rejoin from this machine, use a new data directory"
    )]
    Retired {
        /// The id of the replaced data directory.
        disk: DiskId,
    },
    /// An operator removed the node, and must allow it before it can rejoin.
    #[error("node {id} was removed by an operator: to let it rejoin, use `Clerk::allow_member` for {id}")]
    Closed {
        /// The node.
        id: NodeId,
    },
    /// The data directory has another cluster's log: either the directory or the addresses are wrong.
    #[error("this data directory belongs to another cluster: check its path and the peer addresses")]
    Foreign,
    /// The request can never succeed in this form.
    #[error("{0}")]
    Refused(#[serde(deserialize_with = "deserialize_bounded_text")] String),
}

impl AdminError {
    /// Whether the leader may have taken a step towards the request that a later refusal does not undo.
    pub fn may_have_taken_effect(&self) -> bool {
        matches!(self, Self::UnderWay { waits_for } if waits_for == WAITING_FOR_TRANSFER_TEXT || waits_for.starts_with(WAITING_FOR_COMMIT_TEXT))
    }

    /// Whether a joiner should stop retrying, because an operator has to act.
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

/// Borrows the string, then copies it, so that a forged length cannot cause an allocation.
fn deserialize_bounded_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    <&'de str>::deserialize(deserializer).map(str::to_owned)
}

/// `node 1`, `nodes 1, 2`.
fn describe_nodes(ids: &[NodeId]) -> String {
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
    fn node_ids_are_formatted_as_a_list_for_messages() {
        let check = |ids: &[u64], expected| {
            assert_eq!(describe_nodes(&ids.iter().copied().map(NodeId).collect::<Vec<_>>()), expected)
        };
        check(&[], "nobody");
        check(&[3], "node 3");
        check(&[2, 5], "nodes 2, 5");
    }

    #[test]
    fn only_a_request_that_waits_for_a_transfer_or_a_commit_may_have_taken_effect() {
        let under_way = |text: &str| AdminError::UnderWay { waits_for: text.into() };
        for (error, expected) in [
            (under_way("the leadership transfer"), true),
            (under_way("a quorum to commit entry 7"), true),
            (under_way("node 3 to answer"), false),
            (AdminError::Refused("the leadership transfer".into()), false),
        ] {
            assert_eq!(error.may_have_taken_effect(), expected, "{error}");
        }
    }
}
