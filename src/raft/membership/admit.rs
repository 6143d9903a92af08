//! How a leader grants wishes about its members: by one roster after another, until what was wished for is
//! true.
//!
//! No wish is remembered. Whoever asks again is told how far it is, by this leader or the next one, and the
//! answer follows from the newest roster and from who was heard.

use raftmap_storage::types::{DiskId, NodeId};

use super::configuration::{ANY_DISK, Address, BARRED_MAX, GONE, Member, Role, Roster, SEATS_MAX};
use super::request::{Joiner, Seeks, Wish, WishError};
use crate::raft::ChangeError;
use crate::raft::Version;
use crate::raft::core::Core;
use crate::raft::role::leader::Leader;
use crate::raft::role::progress::{Progress, Sending};

/// How long answers wait for a wish to be repeated. A node without a vote repeats its own every ten seconds.
const ANSWERS_LAST_MS: u64 = 30_000;

impl Leader {
    /// Does the next step towards a wish. `Ok`: it is true, and committed.
    pub(in crate::raft) fn wish(&mut self, core: &mut Core, wish: &Wish) -> Result<(), WishError> {
        let wanted = match wish {
            Wish::Join(joiner) => match self.with_joiner(core, joiner) {
                Err(error) if error.is_final() => return Err(self.once_sure(core, error)),
                wanted => wanted?,
            },
            // Its vote is needed until it has left.
            Wish::Remove(id) if core.roster().leaving().any(|(leaves, _)| leaves == id) => {
                return Err(self.under_way(core));
            }
            Wish::Remove(id) => self.without(core, *id)?,
            Wish::Allow(id) => differing(core.roster(), |next| _ = next.closed.remove(id)),
            Wish::Lead(to) => return self.let_lead(core, *to),
            Wish::Revoke(key) => self.with_revoked(core, *key)?,
            Wish::Quota(Some(_)) if core.roster().level.has_static_membership() => {
                Some(self.with_disks(core, &[])?)
            }
            Wish::Quota(bytes) => differing(core.roster(), |next| next.quota = *bytes),
        };
        match wanted {
            Some(next) => self.grant(core, next),
            None if core.committed >= core.rosters.newest().0 => Ok(()),
            None => Err(self.under_way(core)),
        }
    }

    /// Whoever hears this stops for good. So it is said of a roster that stays, by a leader that still is one.
    fn once_sure(&mut self, core: &mut Core, error: WishError) -> WishError {
        if !self.may_change(core) {
            return self.under_way(core);
        }
        let roster = core.rosters.newest().1.clone();
        self.ask_around(core, &roster).err().unwrap_or(error)
    }

    fn grant(&mut self, core: &mut Core, mut next: Roster) -> Result<(), WishError> {
        let before = core.roster();
        if !self.may_change(core) || before.is_joint() {
            return Err(self.under_way(core));
        }
        if next.level == before.level && !next.voters().eq(before.voters()) {
            next.outgoing = before.voting();
        }
        if next.is_joint() {
            self.ask_around(core, &next)?;
        }
        match self.change(core, &next) {
            Ok(_) | Err(ChangeError::UnderWay | ChangeError::NotLeader { .. }) => Err(self.under_way(core)),
            Err(ChangeError::LeaderLeaves) => {
                self.hand_over(core, None);
                Err(self.under_way(core))
            }
            Err(ChangeError::NoMajority) => Err(self.no_majority(core, Progress::heard_lately)),
            Err(error @ (ChangeError::Refused(_) | ChangeError::Roster(_))) => {
                Err(WishError::Refused(error.to_string()))
            }
        }
    }

    fn let_lead(&mut self, core: &mut Core, to: Option<NodeId>) -> Result<(), WishError> {
        match to {
            Some(id) if id == core.id() && !self.hands_over() => Ok(()),
            Some(id) if !core.is_voter(id) => Err(WishError::Refused(format!("node {id} has no vote"))),
            // Each try would keep all writes waiting.
            Some(id) if self.peers.get(&id).is_some_and(|peer| !peer.heard_lately()) => {
                Err(WishError::UnderWay { waits_for: format!("node {id} to answer") })
            }
            to if self.hand_over(core, to) => Err(self.under_way(core)),
            _ => Err(WishError::Refused("there is no other node to lead".into())),
        }
    }

    fn with_revoked(&self, core: &Core, key: [u8; 32]) -> Result<Option<Roster>, WishError> {
        let roster = core.roster();
        if roster.level.has_static_membership() {
            return self.with_disks(core, &[]).map(Some);
        }
        if roster.revoked.len() == BARRED_MAX && !roster.revoked.contains(&key) {
            return Err(WishError::Refused(format!(
                "{BARRED_MAX} keys are revoked, and no more can be: make a new authority"
            )));
        }
        Ok(differing(roster, |next| _ = next.revoked.insert(key)))
    }

    /// The newest roster without a node, which stays out.
    fn without(&self, core: &Core, id: NodeId) -> Result<Option<Roster>, WishError> {
        let roster = core.roster();
        if roster.voters().all(|voter| voter.id == id) {
            return Err(WishError::LastVoter);
        }
        if roster.level.has_static_membership() {
            return roster.members.contains_key(&id).then(|| self.with_disks(core, &[id])).transpose();
        }
        if roster.closed.len() == BARRED_MAX && !roster.closed.contains(&id) {
            return Err(WishError::Refused(format!(
                "{BARRED_MAX} nodes were removed, and no more can be remembered: allow some that will not come"
            )));
        }
        Ok(differing(roster, |next| {
            next.remove(id);
            next.closed.insert(id);
        }))
    }

    /// The newest roster with a seat for who asks for one.
    fn with_joiner(&self, core: &Core, joiner: &Joiner) -> Result<Option<Roster>, WishError> {
        let (roster, seat) = (core.roster(), joiner.seat);
        if joiner.speaks.has_static_membership() {
            return Err(WishError::Older { ids: vec![seat.id] });
        }
        if roster.level.has_static_membership() {
            if joiner.origin.is_some() {
                return if roster.names(seat) { Ok(None) } else { Err(WishError::Foreign) };
            }
            // It asked while it was empty, and has founded the cluster with the others since.
            // One that stays empty answers nothing that counts, and is silent in the end.
            let answered = self.peers.get(&seat.id).and_then(Progress::disk) == Some(seat.disk);
            if answered && !self.is_silent(core, seat.id) {
                return Ok(None);
            }
            self.is_free(core, seat.id)?;
            let instead_of = joiner.seeks.instead_of();
            let lost: Vec<NodeId> = instead_of.into_iter().chain([seat.id]).collect();
            return self.with_disks(core, &lost).map(Some);
        }
        match roster.disk_of(seat.id) {
            Some(disk) if disk == seat.disk => {
                let joiner = Joiner { seeks: self.still_seeks(core, joiner), ..joiner.clone() };
                Ok(differing(roster, |next| next.keep_up(&joiner)))
            }
            Some(_) if joiner.origin.is_none() => {
                self.is_free(core, seat.id)?;
                Ok(differing(roster, |next| next.remove(seat.id)))
            }
            // With a log it had the seat before the disk that has it now.
            Some(_) | None => with_newcomer(roster, joiner).map(Some),
        }
    }

    /// A node that joins repeats whom it replaces, also once that one has left and another disk has its id. So one
    /// that is to replace nobody may name somebody only where that one is silent.
    fn still_seeks(&self, core: &Core, joiner: &Joiner) -> Seeks {
        let lives = |other| other == core.id() || !self.is_silent(core, other);
        match core.roster().members.get(&joiner.seat.id).map(|member| member.role) {
            Some(Role::Joining { instead_of: None }) if joiner.seeks.instead_of().is_some_and(lives) => {
                Seeks::Vote { instead_of: None }
            }
            Some(_) | None => joiner.seeks,
        }
    }

    /// Whether a node may have another disk: the one that it is known by was silent for long.
    fn is_free(&self, core: &Core, id: NodeId) -> Result<(), WishError> {
        let heard = match self.peers.get(&id) {
            _ if id == core.id() => Some(core.now),
            None => return Ok(()),
            Some(_) if self.is_silent(core, id) => return Ok(()),
            Some(peer) => peer.heard_at(),
        };
        let Some(heard) = heard else {
            let waits_for = format!("node {id}'s other disk to be heard, or to stay silent for long enough");
            return Err(WishError::UnderWay { waits_for });
        };
        let named = core.roster().members.get(&id).and_then(|member| member.address.as_ref());
        let address = named.or_else(|| core.config.addresses.get(&id));
        let heard_ms = core.now.saturating_sub(heard).saturating_mul(core.config.tick_ms);
        Err(WishError::Taken { address: address.map(Address::to_string).unwrap_or_default(), heard_ms })
    }

    /// The first roster that names disks. Those who are `lost` do not hold it up: if nobody knows their disks,
    /// nobody else will have them.
    pub(in crate::raft) fn with_disks(&self, core: &Core, lost: &[NodeId]) -> Result<Roster, WishError> {
        let voters = core.roster().members.keys().copied();
        let is_older = |id: &NodeId| match core.met.get(id) {
            _ if *id == core.id() => core.config.speaks.has_static_membership(),
            known => known.is_some_and(|known| known.speaks.has_static_membership()),
        };
        let is_lost = |id: &NodeId| lost.contains(id) && self.is_silent(core, *id);
        let older: Vec<NodeId> = voters.filter(|id| is_older(id) && !is_lost(id)).collect();
        if !older.is_empty() {
            return Err(WishError::Older { ids: older });
        }
        let mut next = core.roster().clone();
        next.level = Version::V2;
        for (id, member) in &mut next.members {
            let disk = self.first_disk(core, *id);
            let gone = || is_lost(id).then_some(GONE);
            let waits_for = || format!("node {id} to be connected");
            member.disk = disk.or_else(gone).ok_or_else(|| WishError::UnderWay { waits_for: waits_for() })?;
            // A leader that was only told where to join was told of nobody.
            let connected = || core.met.get(id).map(|known| known.address.into());
            member.address = core.config.addresses.get(id).cloned().or_else(connected);
        }
        Ok(next)
    }

    /// On which disk a voter of the first roster is: the one that answers, or else the one that said hello.
    fn first_disk(&self, core: &Core, id: NodeId) -> Option<DiskId> {
        if id == core.id() {
            return Some(core.config.disk);
        }
        let answers = self.peers.get(&id).filter(|_| !self.is_silent(core, id)).and_then(Progress::disk);
        let disk = answers.or_else(|| core.met.get(&id).map(|known| known.disk));
        disk.filter(|disk| *disk != ANY_DISK)
    }

    /// Whether a member was not heard for so long that another disk may have its seat.
    fn is_silent(&self, core: &Core, id: NodeId) -> bool {
        let since = self.peers.get(&id).map_or(self.began, Progress::silent_since);
        core.now.saturating_sub(since) >= core.config.silence()
    }

    /// Whether every majority that `next` needs answers now. Who was heard lately may have died since, and a
    /// change of voters without a majority could be neither ended nor taken back.
    pub(in crate::raft) fn ask_around(&mut self, core: &mut Core, next: &Roster) -> Result<(), WishError> {
        let overdue = |since| core.now.saturating_sub(since).saturating_sub(core.config.patience().into());
        let is_fresh = |since| overdue(since).saturating_mul(core.config.tick_ms) < ANSWERS_LAST_MS;
        let (round, since) = match self.asked.filter(|(_, since)| is_fresh(*since)) {
            Some(asked) => asked,
            None => {
                let asked = (self.next_round(core), core.now);
                *self.asked.insert(asked)
            }
        };
        let answers = |peer: &Progress| peer.round >= round && peer.heard_lately();
        if next.agrees(self.of_each(core, true, answers)) {
            self.asked = None;
            return Ok(());
        }
        if core.now.saturating_sub(since) < u64::from(core.config.patience()) {
            return Err(WishError::UnderWay { waits_for: "a majority to answer".into() });
        }
        self.asked = None;
        Err(self.no_majority(core, answers))
    }

    fn no_majority(&self, core: &Core, answers: impl Fn(&Progress) -> bool) -> WishError {
        let answers = self.of_each(core, true, answers);
        let heard = core.roster().voters().filter(|seat| answers(*seat));
        WishError::NoMajority { heard: heard.map(|seat| seat.id).collect() }
    }

    fn under_way(&self, core: &Core) -> WishError {
        let waits_for = self.waits_for(core).unwrap_or_else(|| "the next heartbeat".into());
        WishError::UnderWay { waits_for }
    }

    /// What has to happen before the members are as they shall be, if something has.
    pub(in crate::raft) fn waits_for(&self, core: &Core) -> Option<String> {
        let (index, roster) = core.rosters.newest();
        if self.hands_over() {
            Some("another node to lead".into())
        } else if core.committed < index {
            Some(format!("a majority to hold entry {index}"))
        } else if core.committed < self.first {
            Some(format!("a majority to hold entry {}", self.first))
        } else if roster.is_joint() {
            Some("the voters before to leave".into())
        } else {
            let joins = |(id, member): (&NodeId, &Member)| {
                matches!(member.role, Role::Joining { .. }).then(|| self.joiner_waits_for(core, *id))
            };
            roster.members.iter().find_map(joins)
        }
    }

    fn joiner_waits_for(&self, core: &Core, id: NodeId) -> String {
        if self.peers.get(&id).is_some_and(|peer| matches!(peer.sending(), Sending::Snapshot(_))) {
            return format!("node {id} to be filled");
        }
        let is_silent = |id: &NodeId| !self.peers.get(id).is_some_and(Progress::heard_lately);
        if is_silent(&id) {
            return format!("node {id} to answer");
        }
        if !self.is_abreast(core, id) {
            return format!("node {id} to catch up");
        }
        match core.other_voters().into_iter().find(is_silent) {
            Some(silent) => format!(
                "node {silent}, which is silent: start it or remove it, as one more vote beside it makes nothing safer"
            ),
            None => format!("a majority to answer beside node {id}"),
        }
    }
}

/// The newest roster with a seat for a node that has none.
fn with_newcomer(roster: &Roster, joiner: &Joiner) -> Result<Roster, WishError> {
    let seat = joiner.seat;
    // Only who had a seat was ever given a log of this cluster (the first roster's voters among them).
    if joiner.origin.is_some_and(|origin| origin != roster.origin && origin != [0; 32]) {
        return Err(WishError::Foreign);
    }
    if roster.closed.contains(&seat.id) {
        return Err(WishError::Closed { id: seat.id });
    }
    if joiner.origin.is_some() {
        return Err(WishError::Retired { disk: seat.disk });
    }
    if roster.members.len() + roster.outgoing.len() >= SEATS_MAX {
        return Err(WishError::Refused(format!("{SEATS_MAX} members are the most: remove one first")));
    }
    let mut next = roster.clone();
    let (disk, address) = (seat.disk, Some(joiner.address.clone()));
    next.members.insert(seat.id, Member { disk, role: Role::Learner, address });
    next.keep_up(joiner);
    Ok(next)
}

/// The roster after a change, if that changes it.
fn differing(roster: &Roster, change: impl FnOnce(&mut Roster)) -> Option<Roster> {
    let mut next = roster.clone();
    change(&mut next);
    (next != *roster).then_some(next)
}

impl Seeks {
    fn instead_of(self) -> Option<NodeId> {
        match self {
            Self::Vote { instead_of } => instead_of,
            Self::Copy => None,
        }
    }
}

impl Roster {
    /// Takes a node out, and out of all that others wait for.
    pub(in crate::raft) fn remove(&mut self, id: NodeId) {
        self.members.remove(&id);
        for member in self.members.values_mut() {
            if member.role == (Role::Joining { instead_of: Some(id) }) {
                member.role = Role::Joining { instead_of: None };
            }
        }
    }

    /// Writes what a member says of itself: where it is, and what it wants to be. A vote stays.
    fn keep_up(&mut self, joiner: &Joiner) {
        let id = joiner.seat.id;
        let other =
            joiner.seeks.instead_of().filter(|other| *other != id && self.members.contains_key(other));
        let Some(member) = self.members.get_mut(&id) else { return };
        member.address = Some(joiner.address.clone());
        member.role = match (member.role, joiner.seeks) {
            (Role::Voter, _) => Role::Voter,
            (_, Seeks::Vote { .. }) => Role::Joining { instead_of: other },
            (_, Seeks::Copy) => Role::Learner,
        };
    }
}
