//! Decides whether the next member of a rolling restart may stop, and otherwise says what to mend first.
//!
//! The leader's count of [tolerated failures](Members::tolerates) decides. It leaves out each voter that is down, behind,
//! in its startup check, or *impaired*: unable to keep taking writes, as with a full disk. A sole voter has no other way
//! to restart, so nothing is demanded of its count.

use std::collections::BTreeSet;

use super::members::{MemberRole, MemberStatus, Members};
use super::report::{NodeReport, name_voters};

/// The milliseconds of silence after which a voter counts as down. The leader hears a running one several times a second.
const RUNNING_VOTER_SILENCE_MS_MAX: u64 = 1_000;

impl NodeReport {
    /// Returns why no member may stop and the remedy, if this node is ready and the leader has reported `of_leader`.
    pub(crate) fn stop_obstacle(&self, of_leader: &Members) -> Option<String> {
        let roster = &self.roster;
        let voters_that = |is_wanted: &dyn Fn(&MemberStatus) -> bool| {
            let names = name_voters(of_leader, |id| of_leader.get(id).is_some_and(is_wanted));
            (!names.is_empty()).then(|| names.join(", "))
        };

        // Two voters without a connection could not go on without the leader.
        if let Some(names) = voters_that(&|voter| is_running(voter) && roster.unreached.contains(&voter.id)) {
            let why = format!(
                "node {} has no connection to {names}, which the leader hears: check that the address of each leads to \
                 where it listens, and that UDP passes between them",
                self.status.id
            );
            return Some(why);
        }

        // Three voters of which one is being replaced must not pass for a cluster of two. That one is first leaving, then
        // for a moment no member, and then joining. This node's report is the later of the two.
        let members = of_leader.members.iter().chain(self.members.iter().flat_map(|own| &own.members));
        let meant_to_vote =
            members.filter(|member| member.role != MemberRole::Learner).map(|member| member.id);
        let size = BTreeSet::from_iter(meant_to_vote.chain(roster.displaced.iter().copied())).len();
        if size == 1 || of_leader.tolerates > Some(0) {
            return None;
        }

        let impaired = voters_that(&|voter| roster.impaired.contains(&voter.id));
        let cause = if let Some(names) = &impaired {
            format!("{names} lacks disk space, or cannot apply writes: free some space, or see its log")
        } else if let Some(change) = &of_leader.waits_for {
            format!("a change of members waits for {change}")
        } else if let Some(names) = voters_that(&|voter| !is_running(voter)) {
            format!(
                "the leader gets no answer from {names}: start it, or if it is gone for good, replace or remove it"
            )
        } else if let Some(id) = roster.displaced.first() {
            format!("node {id} has yet to join with its new data directory: see its log, or remove it")
        } else if size == 2 {
            "it needs both of its two voters: add a third, or accept the interruption".into()
        } else {
            "a voter is behind, or slow to answer: allow more time, or check each member's lag and disk"
                .into()
        };
        Some(format!("no member may stop, because the cluster would take no more writes: {cause}"))
    }
}

fn is_running(member: &MemberStatus) -> bool {
    member.heard_ms.is_some_and(|silence| silence < RUNNING_VOTER_SILENCE_MS_MAX)
}

#[cfg(test)]
mod tests {
    use MemberRole::{Joining, Learner, Leaving, Voter};

    use super::*;
    use crate::wire::report::tests::voter_report;
    use crate::wire::roster::RosterReport;

    /// What the reporting node knows of node 3.
    #[derive(Clone, Copy, PartialEq)]
    enum Third {
        Sound,
        Impaired,
        Unreached,
        Displaced,
    }

    /// Judges a cluster whose members have `roles` and the ids from 1 on.
    fn obstacle(roles: &[MemberRole], tolerates: u32, down: Option<u64>, third: Third) -> Option<String> {
        let member = |(id, role): (u64, &MemberRole)| {
            let heard_ms = Some(if down == Some(id) { 5_000 } else { 10 });
            MemberStatus { id, role: *role, heard_ms, ..MemberStatus::default() }
        };
        let of_leader = Members {
            members: (1..).zip(roles).map(member).collect(),
            tolerates: Some(tolerates),
            waits_for: roles.iter().any(|role| [Joining, Leaving].contains(role)).then(|| "node 3".into()),
            ..Members::default()
        };
        let ids_if = |state| if third == state { vec![3] } else { Vec::new() };
        let roster = RosterReport {
            impaired: ids_if(Third::Impaired),
            unreached: ids_if(Third::Unreached),
            displaced: ids_if(Third::Displaced),
            ..RosterReport::default()
        };
        NodeReport { roster, members: None, ..voter_report() }.stop_obstacle(&of_leader)
    }

    #[test]
    fn a_member_may_stop_if_a_failure_is_tolerated_or_it_is_the_only_voter() {
        for (roles, tolerates, down) in [
            (&[Voter][..], 0, None),
            (&[Voter, Learner], 0, Some(2)),
            (&[Voter; 3], 1, None),
            (&[Voter; 5], 1, Some(3)),
        ] {
            assert!(obstacle(roles, tolerates, down, Third::Sound).is_none(), "{roles:?}");
        }
        assert!(obstacle(&[Voter; 5], 1, None, Third::Impaired).is_none());
    }

    #[test]
    fn each_obstacle_is_named() {
        let check = |found: Option<String>, words: &str| {
            let found = found.expect(words);
            assert!(found.contains(words), "{found:?}");
        };
        let three = [Voter; 3];
        check(obstacle(&three, 0, None, Third::Impaired), "node 3 lacks disk space");
        check(obstacle(&three, 1, None, Third::Unreached), "no connection to node 3");
        check(obstacle(&three, 0, Some(3), Third::Unreached), "no answer from node 3");
        check(obstacle(&three, 0, None, Third::Sound), "a voter is behind");
        check(obstacle(&[Voter; 2], 0, None, Third::Displaced), "node 3 has yet to join");
        check(obstacle(&[Voter; 2], 0, None, Third::Sound), "add a third");
        check(obstacle(&[Voter, Voter, Learner], 0, None, Third::Sound), "add a third");
        for role in [Joining, Leaving] {
            check(
                obstacle(&[Voter, Voter, role], 0, None, Third::Sound),
                "a change of members waits for node 3",
            );
        }
    }
}
