//! Members that come and go in a cluster in a storm: new nodes, disks that are lost and replaced under their
//! old ids, voters removed, the lead handed over; among all the trouble of `random`.

use std::collections::BTreeSet;

use raftmap_storage::types::{NodeId, Position};

use super::cluster::{Cluster, address};
use super::dice::Dice;
use crate::raft::Version;
use crate::raft::membership::configuration::{Member, Role, Roster};
use crate::raft::membership::request::{Joiner, Seeks, Wish, WishError};
use crate::raft::{ChangeError, Seat};

/// A seat's line in a roster.
pub(super) fn member(seat: Seat, role: Role) -> Member {
    Member { disk: seat.disk, role, address: Some(address(seat.id)) }
}

/// What a node says that asks for a seat.
pub(super) fn joiner(cluster: &Cluster, id: NodeId, seeks: Seeks) -> Joiner {
    let roster = cluster.members[&id].raft.as_ref().unwrap().roster();
    let origin = (!roster.members.is_empty()).then_some(roster.origin);
    Joiner { seat: cluster.seat(id), speaks: Version::V2, address: address(id), seeks, origin }
}

/// The second roster of a log: the first with disks.
pub(super) fn name_disks(cluster: &Cluster, roster: &mut Roster) {
    (roster.level, roster.origin) = (Version::V2, [7; 32]);
    for (id, named) in &mut roster.members {
        *named = member(cluster.seat(*id), named.role);
    }
}

/// Asks a leader for a roster with these members: a change of voters needs those before them beside.
pub(super) fn ask_for(
    cluster: &mut Cluster,
    leader: NodeId,
    mut next: Roster,
) -> Result<Position, ChangeError> {
    let raft = cluster.raft(leader).unwrap();
    let before = raft.roster().clone();
    if before.level == next.level && !next.voters().eq(before.voters()) {
        next.outgoing = before.voting();
    }
    raft.change(&next)
}

/// What may happen to members in a storm.
pub(super) fn come_and_go(cluster: &mut Cluster, dice: &mut Dice) {
    let id = NodeId(dice.below(cluster.members.len()) as u64 + 1);
    if dice.per_mille(3) && cluster.members.len() < 7 {
        cluster.join(NodeId(cluster.members.len() as u64 + 1), None);
    }
    if dice.per_mille(3) && may_lose(cluster, id) {
        cluster.join(id, None);
    }
    let Some(leader) = cluster.leader() else { return };
    if dice.per_mille(20) && may_lose(cluster, id) {
        let _under_way = cluster.raft(leader).unwrap().wish(&Wish::Remove(id));
    }
    if dice.per_mille(5) {
        cluster.raft(leader).unwrap().hand_over();
    }
    if dice.per_mille(200) && cluster.members[&id].raft.is_some() {
        report(cluster, leader, id);
    }
    cluster.pump(leader);
}

/// Whether all that is committed, and whatever is under way, can do without this node's disk.
fn may_lose(cluster: &Cluster, id: NodeId) -> bool {
    let last = cluster.chosen.last().map_or(Position::ZERO, |entry| entry.position);
    let has_begun = |id: NodeId| cluster.members[&id].disk.last() != Position::ZERO;
    let remains = |seat: Seat| seat.id != id && cluster.is_on(seat, last) && has_begun(seat.id);
    let does_without = |roster: &Roster| roster.agrees(remains);
    let in_use =
        cluster.members.values().filter_map(|member| member.raft.as_ref()).map(|raft| raft.roster().clone());
    let on_disks = cluster.ids().into_iter().map(|other| cluster.newest_on_disk(other));
    in_use.chain(on_disks).all(|roster| does_without(&roster) && does_without(&entered(&roster)))
}

/// The roster in which everybody who is to vote does: it may be appended any moment.
fn entered(roster: &Roster) -> Roster {
    let mut entered = roster.clone();
    let joining = entered.members.values_mut().filter(|member| matches!(member.role, Role::Joining { .. }));
    joining.for_each(|member| member.role = Role::Voter);
    entered
}

/// A node asks for a seat, and people do what the answer tells them to.
pub(super) fn report(cluster: &mut Cluster, leader: NodeId, id: NodeId) {
    let joiner = Wish::Join(joiner(cluster, id, Seeks::Vote { instead_of: None }));
    let seat = cluster.seat(id);
    let seats: Vec<Seat> = cluster.ids().into_iter().map(|id| cluster.seat(id)).collect();
    let raft = cluster.raft(leader).unwrap();
    if raft.roster().level.has_static_membership() {
        let others = seats.into_iter().filter(|seat| seat.id != leader);
        others.for_each(|seat| raft.met(seat, Version::V2, ([127, 0, 0, 1], 7000).into()));
        let _under_way = raft.wish(&Wish::Revoke([1; 32]));
        return;
    }
    // Its disk before is lost, and nobody waits until it was silent for long.
    if raft.roster().disk_of(id).is_some_and(|disk| disk != seat.disk) {
        let _under_way = raft.wish(&Wish::Remove(id));
        return;
    }
    match raft.wish(&joiner) {
        Ok(()) | Err(WishError::UnderWay { .. } | WishError::NoMajority { .. }) => {}
        Err(WishError::Closed { .. }) => _ = raft.wish(&Wish::Allow(id)),
        Err(WishError::Retired { .. }) => cluster.join(id, None),
        Err(error) => panic!("n{leader} answers n{id}: {error}"),
    }
}

/// Whether a member's snapshot can fill an empty log: its roster names disks, where any does.
pub(super) fn fills(cluster: &Cluster, id: NodeId) -> bool {
    let level = |roster: &Roster| roster.level;
    let in_force = cluster.members[&id].raft.as_ref().map_or(Version::V1, |raft| level(raft.roster()));
    level(&cluster.snapshot_roster(id)).has_dynamic_membership() || in_force.has_static_membership()
}

/// Whether everybody votes, and nobody is on the way out.
pub(super) fn all_vote(cluster: &Cluster) -> bool {
    let rosters =
        cluster.members.values().filter_map(|member| member.raft.as_ref()).map(|raft| raft.roster());
    let votes = |roster: &Roster| {
        let voters: BTreeSet<Seat> = roster.voters().collect();
        !roster.is_joint() && cluster.ids().into_iter().all(|id| voters.contains(&cluster.seat(id)))
    };
    rosters.into_iter().all(|roster| votes(roster))
}
