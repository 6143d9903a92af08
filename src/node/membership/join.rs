//! How a node joins a cluster, and how it learns that it was removed.
//!
//! A node whose incarnation is not in its newest configuration asks the leader to add it, once a second. So does a node that has
//! had no leader for a while, because a removed member never sees the configuration that removes it, and a node that has moved,
//! so that the configuration gets its new address. A permanent refusal stops the node.

use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::Membership;
use super::admission::Cause;
use crate::node::host::{MembershipEffects, Observation};
use crate::node::stop::StopReason;
use crate::raft::membership::configuration::LOST_DISK;
use crate::raft::{Raft, RoleKind};
use crate::wire::cluster::BootstrapState;
use crate::wire::hello::DiskMark;
use crate::wire::members::{AdminError, Joiner, MemberRole, Members, WantedRole};

/// Ticks between two checks of this node's membership.
const LOOK_EVERY: u64 = 100;
/// Ticks until the first check, for a node that was started empty and with `--join`.
const FIRST_LOOK: u64 = 10;
/// Checks without a leader after which a node asks whether it is still a member.
const LEADERLESS: u32 = 5;
/// Checks between two requests of a node that has no other reason to ask: at cluster version 1 others may know a configuration
/// with disk ids, and a learner may have been restarted with other flags.
const SELDOM: u32 = 10;
/// Ticks for which a refusal counts as evidence of which node is at a peer's address.
const REFUSED_LATELY: u64 = 300;
/// Ticks between two log lines on the same topic.
const LOG_AGAIN: u64 = 1_000;

/// A request to the current leader. The response, if any, arrives as [`Input::Answered`](crate::node::host::Input::Answered).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The request to add this node, or to update its entry. `None` asks for the members.
    pub joiner: Option<Joiner>,
    /// More addresses at which to look for the leader: the command line may list no members, or only removed ones.
    pub connected: Vec<SocketAddr>,
}

/// The leader's response to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderAnswer {
    /// The members.
    Members(Box<Members>),
    /// Why the request was refused, permanently or for now.
    NotGranted(AdminError),
}

/// This node's progress in joining its cluster.
#[derive(Debug)]
pub(super) struct Join {
    /// The role that the command line asks for.
    pub(super) asked: WantedRole,
    /// The role that this node requests: `asked`, without the member to replace once that replacement is complete.
    wanted_role: WantedRole,
    next_look: u64,
    looks: u32,
    /// Consecutive checks without a leader.
    leaderless: u32,
    /// The leader has answered this node, which has no vote yet.
    is_joining: bool,
    /// This node has had the role that it asked for.
    has_arrived: bool,
    /// The latest log line: its topic, text and tick.
    logged: Option<(Topic, String, u64)>,
    /// What currently blocks the join, for `status`.
    pub(super) waits_for: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topic {
    Begins,
    Waits,
    Trouble,
    Snapshot,
    Ends,
}

/// A node's role in its newest configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Outside,
    Learner,
    Voter,
}

impl Join {
    pub(super) fn new(wanted_role: WantedRole, is_in_a_hurry: bool) -> Self {
        Self {
            asked: wanted_role,
            wanted_role,
            next_look: if is_in_a_hurry { FIRST_LOOK } else { LOOK_EVERY },
            looks: 0,
            leaderless: 0,
            is_joining: false,
            has_arrived: false,
            logged: None,
            waits_for: None,
        }
    }

    /// Logs a line, with a rate limit.
    fn log(&mut self, now: u64, topic: Topic, words: String) {
        self.waits_for = matches!(topic, Topic::Waits | Topic::Trouble).then(|| words.clone());
        let is_known = |(said, before, at): &(Topic, String, u64)| {
            *said == topic && (*before == words || now < at + LOG_AGAIN)
        };
        if self.logged.as_ref().is_some_and(is_known) {
            return;
        }
        match topic {
            Topic::Trouble => tracing::warn!("{words}"),
            Topic::Begins | Topic::Waits | Topic::Snapshot | Topic::Ends => tracing::info!("{words}"),
        }
        self.logged = Some((topic, words, now));
    }
}

impl Membership {
    /// Checks this node's membership, if a check is due.
    pub(super) fn tend_join(&mut self, raft: &Raft, host: &mut (impl MembershipEffects + Observation)) {
        if self.now < self.join.next_look || !self.admission.speaks_extension() {
            return;
        }
        if self.join.looks == 0 && self.state(raft) == BootstrapState::AwaitsInit {
            tracing::info!(
                "this node joins the cluster at its `NodeOptions::join` addresses; to bootstrap a new one, run `admin::init`"
            );
        }
        let (id, standing, join) = (self.admission.incarnation().id, self.standing(raft), &mut self.join);
        (join.next_look, join.looks) = (self.now + LOOK_EVERY, join.looks.wrapping_add(1));
        join.leaderless =
            if raft.soft_state().leader.is_some() { 0 } else { join.leaderless.saturating_add(1) };
        if standing != Standing::Outside {
            join.waits_for = None;
        }
        if self.admission.stands_back() {
            return;
        }
        let is_leaderless = self.join.leaderless >= LEADERLESS;
        if is_leaderless && self.is_among_strangers(raft) {
            return self.stop_among_strangers();
        }
        if standing == Standing::Outside && !self.join.is_joining {
            if self.join.leaderless >= SELDOM {
                let words = format!(
                    "node {id} has no vote, and finds no leader to add it: start the other members, or bootstrap a new cluster \
                     with `admin::init`; if a majority of the data directories is permanently lost, see `raftmap::restore`"
                );
                self.join.log(self.now, Topic::Trouble, words);
            }
            return self.ask_leader(None, host);
        }
        let is_due = (raft.configuration().cluster_version.has_static_membership()
            || standing == Standing::Learner)
            && self.join.looks.is_multiple_of(SELDOM);
        // A node in its startup check may yet turn out to be a copy.
        let has_moved = self.admission.has_moved()
            && !raft.is_in_startup_check()
            && self.may_move(raft.soft_state().role == RoleKind::Leader);
        if standing == Standing::Outside || is_leaderless || has_moved || is_due {
            self.ask_leader(Some(self.joiner(raft)), host);
        } else if standing == Standing::Voter && self.join.is_joining {
            self.ask_leader(None, host);
        }
        if let Some((here, of)) = host.snapshot_progress().filter(|_| standing != Standing::Voter) {
            let words =
                format!("node {id} is receiving a snapshot: {} of {} MiB", here >> 20, of.div_ceil(1 << 20));
            self.join.log(self.now, Topic::Snapshot, words);
        }
        let wanted =
            if self.join.wanted_role == WantedRole::Copy { Standing::Learner } else { Standing::Voter };
        if standing >= wanted
            && self.cluster_id().is_some()
            && !std::mem::replace(&mut self.join.has_arrived, true)
        {
            self.release_quarantine(host);
        }
    }

    fn standing(&self, raft: &Raft) -> Standing {
        match (raft.configuration().has_vote(self.admission.incarnation()), raft.is_in_configuration()) {
            (true, _) => Standing::Voter,
            (false, true) => Standing::Learner,
            (false, false) => Standing::Outside,
        }
    }

    pub(super) fn joiner(&self, raft: &Raft) -> Joiner {
        Joiner {
            incarnation: self.admission.incarnation(),
            max_protocol: self.admission.own.hello.protocol_max,
            address: self.admission.own.process.address.clone(),
            wanted_role: self.join.wanted_role,
            origin: raft.has_begun().then(|| raft.configuration().origin),
        }
    }

    fn ask_leader(&self, joiner: Option<Joiner>, host: &mut impl MembershipEffects) {
        let connected = self.admission.peers.connected().map(|contact| contact.socket);
        let is_outside = !self.admission.log.newest.names(self.admission.incarnation());
        host.ask_leader(Question { joiner, connected: connected.filter(|_| is_outside).collect() });
    }

    /// The leader has answered a [`Question`].
    pub fn answered(&mut self, answer: LeaderAnswer, raft: &Raft, host: &mut impl MembershipEffects) {
        match answer {
            LeaderAnswer::Members(members) => self.heard_members(&members, raft, host),
            LeaderAnswer::NotGranted(error) => self.not_granted(&error, raft),
        }
    }

    fn heard_members(&mut self, members: &Members, raft: &Raft, host: &mut impl MembershipEffects) {
        let (id, standing, join) = (self.admission.incarnation().id.0, self.standing(raft), &mut self.join);
        if standing == Standing::Outside && !join.is_joining {
            join.is_joining = true;
            // This id is already a voter, so the replacement is complete: a node that has the other id now joined later.
            if has_vote(members, id) && join.wanted_role != WantedRole::Copy {
                join.wanted_role = WantedRole::Vote { replacing: None };
            }
            join.log(self.now, Topic::Begins, format!("node {id} {}", whose_place(members, id)));
            self.ask_leader(Some(self.joiner(raft)), host);
        } else if standing == Standing::Voter && std::mem::take(&mut join.is_joining) {
            let tolerates =
                members.tolerates.map(|count| format!("; of {} voters {count} may fail", members.voters()));
            join.log(self.now, Topic::Ends, format!("node {id} votes{}", tolerates.unwrap_or_default()));
            if let WantedRole::Vote { replacing: Some(NodeId(other)) } = join.asked
                && other != id
                && has_vote(members, other)
            {
                tracing::info!(
                    "node {other} stays: `NodeOptions::replacing` applies only to a node that joins as an additional member"
                );
            }
        }
    }

    fn not_granted(&mut self, error: &AdminError, raft: &Raft) {
        let (id, dir, now) = (self.admission.incarnation().id, &self.dir, self.now);
        let over = match error {
            AdminError::NotLeader { .. } => return,
            AdminError::Older { ids } if ids.is_empty() => return,
            AdminError::UnderWay { waits_for } => {
                let words = format!("node {id} is not let in yet: waiting for {waits_for}");
                return self.join.log(now, Topic::Waits, words);
            }
            // A log at cluster version 1 does not identify its cluster.
            AdminError::Retired { .. } if raft.configuration().cluster_version.has_static_membership() => {
                format!(
                    "this directory is another cluster's, or was replaced: keep it, and start node {id} with its own, or with a new one \
                 in place of {dir}"
                )
            }
            AdminError::Retired { disk } => format!(
                "disk {} of node {id} was replaced, and its data is obsolete; to use this machine again, start it with a new \
                 directory in place of {dir}, and with `NodeOptions::join`",
                DiskMark::of(*disk)
            ),
            AdminError::Closed { .. } => format!(
                "node {id} was removed by an operator; to add it again, use `Clerk::allow_member` for {id}, then start it with a new \
                 directory in place of {dir}, and with `NodeOptions::join`"
            ),
            // A leader that sends its cluster id would be in the peer table.
            AdminError::Foreign
                if self
                    .admission
                    .peers
                    .iter()
                    .all(|(_, peer)| peer.contact.is_none() && peer.refused.is_none()) =>
            {
                return self.stop_among_strangers();
            }
            // A running member is heard from several times a second.
            AdminError::Taken { heard_ms, .. } if *heard_ms > 1_000 => {
                let words = format!(
                    "node {id} can join once the node with its previous data directory has been silent for 20 of the longest election timeouts: \
                     10 s by default"
                );
                return self.join.log(now, Topic::Waits, words);
            }
            AdminError::Foreign
            | AdminError::NoMajority { .. }
            | AdminError::LastVoter
            | AdminError::Older { .. }
            | AdminError::Taken { .. }
            | AdminError::Refused(_) => {
                return self.join.log(now, Topic::Trouble, format!("node {id} is not let in yet: {error}"));
            }
        };
        self.fault = Some(StopReason::Removed(over));
    }

    /// Whether nodes of another cluster respond in place of so many voters that the rest are not a quorum.
    fn is_among_strangers(&self, raft: &Raft) -> bool {
        let is_stranger = |id| match self.admission.peers.get(id).and_then(|peer| peer.refused) {
            Some((Cause::OtherCluster, at)) => self.now < at + REFUSED_LATELY,
            Some(_) | None => false,
        };
        raft.has_begun() && !raft.configuration().is_quorum(|voter| !is_stranger(voter.id))
    }

    fn stop_among_strangers(&mut self) {
        self.fault = Some(StopReason::WrongCluster(format!(
            "{} belongs to another cluster than the nodes at the addresses that this one was given, and nothing was touched: keep \
             the directory until you know which of the two is the right one",
            self.dir
        )));
    }

    /// Deletes the files that a repair has quarantined, if this node has the same cluster's log again.
    fn release_quarantine(&self, host: &mut impl MembershipEffects) {
        match self.quarantine {
            Some(quarantine) if quarantine.cluster_id == self.cluster_id() => host.delete_quarantine(),
            Some(_) if self.has_replaced_copy() => host.delete_quarantine(),
            Some(_) => {
                tracing::warn!(dir = %self.dir, "the files in `damaged` stay: they are not known to be of this cluster")
            }
            None => {}
        }
    }
}

fn has_vote(members: &Members, id: u64) -> bool {
    members.get(id).is_some_and(|member| member.role == MemberRole::Voter)
}

/// Describes, for the log, whether a node with a new data directory replaces an earlier incarnation.
fn whose_place(members: &Members, id: u64) -> String {
    let before = members.get(id).and_then(|member| Some((member.disk?, member.heard_ms)));
    match before.filter(|(disk, _)| *disk != LOST_DISK) {
        Some((disk, heard_ms)) => {
            let silent = heard_ms.map_or_else(String::new, |ms| format!(", silent for {} s", ms / 1_000));
            format!(
                "has an empty directory and its cluster has a log: it takes the place of disk {}{silent}",
                DiskMark::of(disk)
            )
        }
        None => "joins a cluster that exists".into(),
    }
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::DiskId;

    use super::*;
    use crate::wire::members::MemberStatus;

    #[test]
    fn a_new_disk_is_told_whose_place_it_takes() {
        let check = |disk, heard_ms, words: &str| {
            let member = MemberStatus { id: 3, disk, heard_ms, ..MemberStatus::default() };
            let members = Members { members: vec![member], ..Members::default() };
            let said = whose_place(&members, 3);
            assert!(said.ends_with(words), "{said}");
        };
        let disk = Some(DiskId([0xd3; 16]));
        check(disk, Some(41_234), "it takes the place of disk d3d3d3d3, silent for 41 s");
        check(disk, None, "it takes the place of disk d3d3d3d3");
        check(Some(LOST_DISK), None, "joins a cluster that exists");
        check(None, None, "joins a cluster that exists");
        assert_eq!(whose_place(&Members::default(), 3), "joins a cluster that exists");
    }

    #[test]
    fn what_goes_on_is_logged_now_and_then() {
        let mut join = Join::new(WantedRole::Copy, false);
        let mut log = |now, topic, words: &str| {
            join.log(now, topic, words.into());
            join.logged.as_ref().map(|(_, words, _)| words.clone()).unwrap()
        };
        log(0, Topic::Snapshot, "1 MiB");
        assert_eq!(log(100, Topic::Snapshot, "2 MiB"), "1 MiB");
        assert_eq!(log(LOG_AGAIN, Topic::Snapshot, "3 MiB"), "3 MiB");
        assert_eq!(log(LOG_AGAIN, Topic::Trouble, "no majority"), "no majority");
    }
}
