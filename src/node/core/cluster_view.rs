//! The view of its cluster that a node publishes, for programs that follow changes of leader and membership.

use crate::wire::members::MemberStatus;

/// The leader and the members, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterView {
    /// The leader's node id. `None` during an election, and while there is no quorum.
    pub leader: Option<u64>,
    /// The members of the newest configuration in this node's log, ordered by id. Their replication progress is not
    /// filled in; [`Clerk::members`](crate::Clerk::members) returns it.
    pub members: Vec<MemberStatus>,
}
