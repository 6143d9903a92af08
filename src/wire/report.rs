//! Everything that one node reports about itself, and whether the node is ready.
//!
//! A client gets a [`NodeReport`] with two requests. The node answers the first at once, with all but the members. A leader
//! answers the request for the members only once it has asked them how they are.
//!
//! From the report and a commit index that a quorum has confirmed follows the node's [`Readiness`].

use std::fmt;

use super::addresses::WrongAddress;
use super::client::{Metrics, NodeStatus, ResponseBody};
use super::cluster::{BootstrapState, ClusterInfo};
use super::members::{MemberRole, Members, NodeInfo};
use super::quota::Quota;
use super::roster::{ListMismatch, RosterReport};
use super::software::LoadedAuthorities;
use super::tagged;
use crate::codec::fields::tagged_fields;
use crate::codec::text;

/// Everything that one node reports about itself. A part is `None` if it did not arrive in time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeReport {
    /// See [`admin::status`](crate::admin::status).
    pub status: NodeStatus,
    /// See [`admin::cluster_info`](crate::admin::cluster_info).
    pub cluster_info: Option<ClusterInfo>,
    /// See [`admin::metrics`](crate::admin::metrics).
    pub metrics: Option<Metrics>,
    /// See [`admin::node_info`](crate::admin::node_info).
    pub node_info: Option<NodeInfo>,
    /// See [`admin::members`](crate::admin::members).
    pub members: Option<Members>,
    /// The addresses at which the node did not find the expected member. The node sends no client there.
    pub wrong_addresses: Vec<WrongAddress>,
    /// The node's release, such as `0.10.0`.
    pub(crate) release: String,
    /// The size of the node's map, and its quota.
    pub(crate) quota: Quota,
    /// What the node knows about the other members.
    #[doc(hidden)]
    pub roster: RosterReport,
    /// The certificate authorities that the node has loaded. `None` for a node without a network.
    #[doc(hidden)]
    pub authorities: Option<LoadedAuthorities>,
}

tagged_fields!(NodeReport {
    1 => status: NodeStatus,
    #[serde(with = "tagged::optional")]
    2 => cluster_info: Option<ClusterInfo> = None,
    3 => metrics: Option<Metrics> = None,
    #[serde(with = "tagged::optional")]
    4 => node_info: Option<NodeInfo> = None,
    #[serde(with = "tagged::per_member")]
    5 => wrong_addresses: Vec<WrongAddress> = Vec::new(),
    #[serde(with = "text")]
    6 => release: String,
    #[serde(with = "tagged")]
    7 => quota: Quota,
    #[serde(with = "tagged")]
    8 => roster: RosterReport,
    #[serde(with = "tagged::optional")]
    9 => authorities: Option<LoadedAuthorities> = None,
} unsent { members: None });

/// The verdict of one of two checks:
///
/// - [`Monitor::readiness`](crate::cluster::Monitor::readiness) and `/readyz` judge one node.
/// - [`Monitor::cluster_readiness`](crate::cluster::Monitor::cluster_readiness), [`Node::wait_ready`](crate::Node::wait_ready),
///   `/readyz/cluster` and `raftmap status --ready` also demand that the next member may stop.
///
/// A node that cannot apply writes is not ready. It reports damage, and a lack of disk space for a snapshot, at once. It reports
/// other causes after five seconds. A disk that hangs is noticed only when the node has something to write, and the node
/// recovers by itself when the disk responds again.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Readiness {
    /// The node has the role that it was started for, a quorum has just confirmed the leader, and the node has applied
    /// every write that was acknowledged before the check.
    Ready,
    /// The node does not work as a member, for one of four reasons. It is not yet, or no longer, a voter or a learner.
    /// Or it cannot apply entries. Or it reaches no quorum because its handshakes with other nodes fail. Or an
    /// [unlisted voter](ListMismatch::UnlistedVoter) that is down costs the cluster its fault tolerance.
    #[non_exhaustive]
    NotAMember {
        /// What the node waits for, if it can tell.
        waits_for: Option<String>,
    },
    /// The node knows no leader, or no quorum confirmed one in time.
    NoLeader,
    /// The node lacks acknowledged writes.
    #[non_exhaustive]
    CatchingUp {
        /// The number of log entries that the node has yet to apply.
        behind: u64,
    },
    /// The node itself is ready, but writes would end if a member stopped. Only the check of the cluster finds this.
    #[non_exhaustive]
    NoMemberMayStop {
        /// The cause and its remedy.
        why: String,
    },
}

impl Readiness {
    /// Returns whether the node is [`Ready`](Self::Ready).
    pub fn is_ready(&self) -> bool {
        *self == Self::Ready
    }
}

impl fmt::Display for Readiness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("ready"),
            Self::NotAMember { waits_for: Some(what) } | Self::NoMemberMayStop { why: what } => {
                f.write_str(what)
            }
            Self::NotAMember { waits_for: None } => f.write_str("this node is neither a voter nor a learner"),
            Self::NoLeader => f.write_str("no leader answered this node in time"),
            Self::CatchingUp { behind } => {
                write!(f, "this node is catching up: {behind} entries are not applied yet")
            }
        }
    }
}

impl NodeReport {
    /// Stores the response to the request for the members. Any other response is ignored.
    pub(crate) fn add_members(&mut self, response: ResponseBody) {
        if let ResponseBody::Members(members) = response {
            self.members = Some(*members);
        }
    }

    /// Returns whether the node is ready, and if not, why. `committed` is a commit index that a quorum confirmed before
    /// this report was taken, or `None` if no quorum answered.
    pub(crate) fn readiness(&self, committed: Option<u64>) -> Readiness {
        let waits_for = self.node_info.as_ref().and_then(|info| info.waits_for.clone());
        if waits_for.is_some() {
            return Readiness::NotAMember { waits_for };
        }

        if let Some(members) = &self.members
            && !self.is_voter_or_learner(members)
        {
            return Readiness::NotAMember { waits_for: self.reason_for_empty_log().map(str::to_owned) };
        }

        let Some(committed) = committed else { return Readiness::NoLeader };
        if self.status.leader.is_none() {
            return Readiness::NoLeader;
        }

        // The node's role counts only once the configuration that gives it is committed.
        let needed = committed.max(self.members.as_ref().map_or(0, |members| members.index));
        let applied = self.status.applied.0;
        if applied < needed {
            return Readiness::CatchingUp { behind: needed - applied };
        }
        Readiness::Ready
    }

    /// Returns where the cluster differs from the list of members that the node was started with. Each difference
    /// displays its remedy.
    pub fn list_mismatches(&self) -> Vec<ListMismatch> {
        self.roster.mismatches.clone()
    }

    /// Names the voters that the node does not reach, if it knows no leader and the other voters are too few to elect one.
    pub(crate) fn describe_missing_quorum(&self) -> Option<String> {
        let members = self.members.as_ref().filter(|_| self.status.leader.is_none())?;
        let roster = &self.roster;

        let missing = name_voters(members, |id| roster.unreached.contains(&id));
        let voters = members.voters();
        let quorum = voters / 2 + 1;
        if missing.is_empty() || voters - missing.len() >= quorum {
            return None;
        }

        let unlisted =
            roster.mismatches.iter().find(|mismatch| matches!(mismatch, ListMismatch::UnlistedVoter(_)));
        Some(format!(
            "{quorum} of {voters} voters must be up, and node {} gets no answer from {}: start them, or check that UDP passes{}",
            self.status.id,
            missing.join(", "),
            unlisted.map(|mismatch| format!("; {mismatch}")).unwrap_or_default()
        ))
    }

    /// Returns the reason why the node has no log yet, or `None` if it has a log or does not say.
    fn reason_for_empty_log(&self) -> Option<&'static str> {
        match self.cluster_info.as_ref()?.state {
            BootstrapState::AwaitsInit => {
                Some("this node has no log, and waits for `init_cluster` (or `admin::init`) or for a leader")
            }
            BootstrapState::AwaitsLeader => Some("this node waits until a leader has sent it the data"),
            BootstrapState::Restored => {
                Some("this node was restored, and waits for `init_cluster` (or `admin::init`)")
            }
            BootstrapState::AwaitsPeers | BootstrapState::Initializing | BootstrapState::HasLog => None,
        }
    }

    /// Returns whether `members` lists this node as a full member, as opposed to one that is still joining.
    fn is_voter_or_learner(&self, members: &Members) -> bool {
        let own_disk = self.node_info.as_ref().map(|info| info.disk);
        members.members.iter().any(|member| {
            // The node id may be listed with another data directory. Compare the ids only if both are known.
            let is_this_disk = match (member.disk, own_disk) {
                (Some(listed), Some(own)) => listed == own,
                _ => true,
            };
            member.id == self.status.id.0 && is_this_disk && member.role != MemberRole::Joining
        })
    }
}

/// Describes the node `own`, which no quorum has answered, although it cannot tell yet which voters are missing. Names all others.
pub(crate) fn describe_silent_quorum(own: u64, members: &Members) -> String {
    let others = name_voters(members, |id| id != own);
    if others.is_empty() {
        return format!("no leader has answered node {own} so far: allow more time");
    }

    format!(
        "{} of {} voters must be up, and too few have answered node {own} so far: allow more time, or check that these run \
         and that UDP passes: {}",
        members.voters() / 2 + 1,
        members.voters(),
        others.join(", ")
    )
}

/// Names each voter of `members` for whose id `is_wanted` is true, with its address.
pub(super) fn name_voters(members: &Members, is_wanted: impl Fn(u64) -> bool) -> Vec<String> {
    let mut names = Vec::new();
    for member in members.members.iter().filter(|member| member.role == MemberRole::Voter) {
        if is_wanted(member.id) {
            let address = member.address.as_ref().map(|address| format!(" at {address}"));
            names.push(format!("node {}{}", member.id, address.unwrap_or_default()));
        }
    }
    names
}

#[cfg(test)]
pub(super) mod tests {
    use raftmap_storage::types::{DiskId, Index, NodeId, Term};

    use super::*;
    use crate::wire::members::MemberStatus;

    /// Of a voter that has applied entry 7.
    pub(in crate::wire) fn voter_report() -> NodeReport {
        let status = NodeStatus {
            id: NodeId(2),
            role: "follower".into(),
            term: Term(1),
            leader: Some(NodeId(1)),
            last: Index(7),
            committed: Index(7),
            applied: Index(7),
            durable: Index(7),
            raft_state_bytes: 0,
            max_raft_state: None,
            disk_bytes: 0,
            snapshot: Index(0),
            fsync_p50_us: 0,
            fsync_p99_us: 0,
            syncs: 0,
            pairs: 0,
            sessions: 0,
            no_space: false,
        };
        let own = MemberStatus { id: 2, disk: Some(DiskId::default()), ..MemberStatus::default() };
        let members = Some(Members { members: vec![own], ..Members::default() });
        NodeReport {
            status,
            cluster_info: None,
            metrics: None,
            node_info: Some(NodeInfo::default()),
            members,
            wrong_addresses: Vec::new(),
            release: "1.2.3".into(),
            quota: Quota::default(),
            roster: RosterReport::default(),
            authorities: None,
        }
    }

    #[test]
    fn a_node_is_ready_only_as_a_member_with_a_confirmed_leader_and_all_writes_applied() {
        let of = |change: fn(&mut NodeReport), committed| {
            let mut report = voter_report();
            change(&mut report);
            report.readiness(committed)
        };
        fn own(report: &mut NodeReport) -> &mut MemberStatus {
            &mut report.members.as_mut().unwrap().members[0]
        }
        let stranger = Readiness::NotAMember { waits_for: None };
        assert_eq!(of(|_| {}, Some(7)), Readiness::Ready);
        assert_eq!(of(|report| own(report).role = MemberRole::Learner, Some(7)), Readiness::Ready);
        assert_eq!(of(|_| {}, Some(9)), Readiness::CatchingUp { behind: 2 });
        let uncommitted_role = of(|report| report.members.as_mut().unwrap().index = 8, Some(7));
        assert_eq!(uncommitted_role, Readiness::CatchingUp { behind: 1 });
        assert_eq!(of(|_| {}, None), Readiness::NoLeader);
        assert_eq!(of(|report| report.status.leader = None, Some(7)), Readiness::NoLeader);
        assert_eq!(of(|report| own(report).role = MemberRole::Joining, Some(7)), stranger);
        assert_eq!(of(|report| own(report).disk = Some(DiskId([1; 16])), Some(7)), stranger);
        assert_eq!(of(|report| own(report).id = 3, Some(7)), stranger);
        let waits = of(|report| report.node_info.as_mut().unwrap().waits_for = Some("it".into()), Some(7));
        assert_eq!(waits.to_string(), "it");
    }
}
