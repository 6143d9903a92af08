//! What a node publishes of its cluster, for programs that follow changes of leader and membership.

use crate::wire::members::MemberStatus;

/// The leader and the members, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterView {
    /// The leader; `None` during an election, and without a quorum.
    pub leader: Option<u64>,
    /// The members of the newest configuration in this node's log, ordered by id. Their progress is not filled in:
    /// [`Clerk::members`](crate::Clerk::members) has it.
    pub members: Vec<MemberStatus>,
}
