//! Admin requests, which operators and joining nodes send to the leader, and their errors.
//!
//! A request describes a desired state, such as "node 3 is not a member", which may take the leader several steps to
//! reach. Requests are idempotent. The sender repeats its request, to the same leader or the next, as long as the
//! answer is [`AdminError::UnderWay`]. The request succeeds once the state is reached and committed.
//!
//! These types travel over the network. The leader handles them in `Raft::admin_request`.

use raftmap_storage::types::{DiskId, NodeId};
use serde::{Deserialize, Deserializer, Serialize};

use super::configuration::{Address, Incarnation};

/// The text of [`AdminError::UnderWay`] during a leadership transfer. It must not change, because clients
/// recognize it.
pub(super) const WAITING_FOR_TRANSFER_TEXT: &str = "the leadership transfer";
/// The start of the text of [`AdminError::UnderWay`] while an entry is not committed. Clients recognize this text too.
pub(super) const WAITING_FOR_COMMIT_TEXT: &str = "a quorum to commit entry";

/// The milliseconds of silence after which a member is probably gone. A running member is heard from several times a
/// second.
pub const RUNNING_MEMBER_SILENCE_MS_MAX: u64 = 1_000;

/// A desired state of the cluster's membership or settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminRequest {
    /// A node becomes a member, or a member updates its address or role.
    Join(JoinRequest),
    /// The node is removed, and can rejoin only after [`AdminRequest::Allow`].
    Remove(NodeId),
    /// The node may join again after it was removed.
    Allow(NodeId),
    /// Leadership is transferred to the given node, or to any other voter if no node is given.
    Lead(Option<NodeId>),
    /// The certificate with this key is revoked.
    Revoke([u8; 32]),
    /// The map has this quota, in bytes. `None` selects the automatic quota, which is derived from the voters' disks or
    /// memory.
    Quota(Option<u64>),
}

/// A request by a node, the *joiner*, to become a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The joiner's node id, and the id of its data directory.
    pub incarnation: Incarnation,
    /// The address at which the other members can reach the joiner.
    pub address: Address,
    /// The role that the joiner requests.
    pub wanted_role: JoinerWantedRole,
    /// The origin in the joiner's newest configuration, which identifies the cluster that its log belongs to. `None` if
    /// the log is empty.
    pub origin: Option<[u8; 32]>,
}

/// The role that a joiner requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinerWantedRole {
    /// The joiner becomes a voter once it has caught up.
    Vote {
        /// The voter that is removed when the joiner is promoted.
        replacing: Option<NodeId>,
    },
    /// The joiner becomes a learner, which replicates the log and has no vote.
    Copy,
}

/// Why an admin request has not succeeded, or not yet. Each variant says what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AdminError {
    /// This node does not lead. Send the request to the leader.
    #[error("not the leader")]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// The change is in progress, or another change comes first. Repeat the request.
    #[error("not final yet: waiting for {waits_for}")]
    UnderWay {
        /// A description of what has to happen first.
        #[serde(deserialize_with = "deserialize_bounded_text")]
        waits_for: String,
    },
    /// Too few voters respond, so the change could be neither completed nor rolled back. Start the voters that are
    /// down, or remove or replace lost voters.
    #[error(
        "no quorum: the change needs a majority of both the old and the new voters, and only {} responded: start the voters \
         that are down, or remove lost ones",
        describe_nodes(heard)
    )]
    NoMajority {
        /// The voters that responded.
        heard: Vec<NodeId>,
    },
    /// The change would leave no voter. Add another voter first.
    #[error("the last voter cannot be removed: add another voter first")]
    LastVoter,
    /// Two machines use the same node id. Stop the wrong machine.
    #[error(
        "this node id is in use with another data directory, at {address}, heard {heard_ms} ms ago: if that node still runs, \
         stop one of the two machines"
    )]
    Taken {
        /// The address of the other machine.
        #[serde(deserialize_with = "deserialize_bounded_text")]
        address: String,
        /// The milliseconds since the leader last heard from the other machine.
        heard_ms: u64,
    },
    /// The joiner's data directory belongs to a member that has been replaced. Use a new data directory to reuse the
    /// machine.
    #[error(
        "this member (disk id {disk}) was replaced by another: to rejoin from this machine, use a new data directory"
    )]
    Retired {
        /// The id of the replaced data directory.
        disk: DiskId,
        /// Whether an empty data directory would get the node's place: its successor is silent, or has left.
        is_vacant: bool,
    },
    /// An operator removed the node, and must allow it before it can rejoin.
    #[error("node {id} was removed by an operator: to let it rejoin, use `Clerk::allow_member` for {id}")]
    Closed {
        /// The id of the removed node.
        id: NodeId,
    },
    /// The joiner's data directory has another cluster's log, so either the directory or the addresses are wrong.
    #[error("this data directory belongs to another cluster: check its path and the peer addresses")]
    Foreign,
    /// The request can never succeed in this form. Holds the reason.
    #[error("{0}")]
    Refused(#[serde(deserialize_with = "deserialize_bounded_text")] String),
}

impl AdminError {
    /// Returns whether the leader may have taken a step towards the request, which a later refusal would not undo.
    pub fn may_have_taken_effect(&self) -> bool {
        let Self::UnderWay { waits_for } = self else { return false };
        waits_for == WAITING_FOR_TRANSFER_TEXT || waits_for.starts_with(WAITING_FOR_COMMIT_TEXT)
    }

    /// Returns whether a joiner should stop retrying, because an operator has to act.
    pub fn is_final(&self) -> bool {
        match self {
            Self::Retired { .. } | Self::Closed { .. } | Self::Foreign => true,
            Self::NotLeader { .. }
            | Self::UnderWay { .. }
            | Self::NoMajority { .. }
            | Self::LastVoter
            | Self::Taken { .. }
            | Self::Refused(_) => false,
        }
    }
}

/// Deserializes a string by borrowing it from the input and then copying it, so that a forged length cannot cause a
/// large allocation.
fn deserialize_bounded_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    <&'de str>::deserialize(deserializer).map(str::to_owned)
}

/// Formats node ids for a message, for example as `node 1` or `nodes 1, 2`.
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
