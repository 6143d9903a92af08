//! How a leader handles admin requests: it appends one configuration after another until the requested state is reached.
//!
//! Requests are not stored. A repeated request gets the current progress, from this leader or the next one. The response depends
//! only on the newest configuration and on which members have responded.

use raftmap_storage::types::{DiskId, NodeId};

use super::configuration::{
    Address, BAN_LIST_MAX, Configuration, LOST_MEMBER_PLACEHOLDER_DISK_ID, MEMBERS_MAX, Member, Role,
    WILDCARD_DISK_ID,
};
use super::request::{
    AdminError, AdminRequest, JoinRequest, JoinerWantedRole, WAITING_FOR_COMMIT_TEXT,
    WAITING_FOR_TRANSFER_TEXT,
};
use crate::raft::ChangeError;
use crate::raft::Version;
use crate::raft::core::RaftCore;
use crate::raft::role::leader::{Leader, QuorumProbe};
use crate::raft::role::progress::{FollowerProgress, ReplicationMode};

/// How long a quorum check stays valid while waiting for the request to be repeated. A non-voter repeats its request every 10 s.
const QUORUM_CHECK_VALID_MS: u64 = 30_000;

impl Leader {
    /// Takes the next step towards an admin request. `Ok`: the requested state is reached and committed.
    pub(in crate::raft) fn admin_request(
        &mut self,
        core: &mut RaftCore,
        admin_request: &AdminRequest,
    ) -> Result<(), AdminError> {
        let wanted = match admin_request {
            AdminRequest::Join(joiner) => match self.with_joiner(core, joiner) {
                Err(error) if error.is_final() => {
                    return Err(self.confirmed_error(core, error));
                }
                wanted => wanted?,
            },
            // An outgoing voter's vote is needed until the joint configuration ends.
            AdminRequest::Remove(id) if core.configuration().leaving().any(|(leaves, _)| leaves == id) => {
                return Err(self.change_in_progress_error(core));
            }
            AdminRequest::Remove(id) => self.configuration_without(core, *id)?,
            AdminRequest::Allow(id) => {
                changed_configuration(core.configuration(), |next| _ = next.closed.remove(id))
            }
            AdminRequest::Lead(to) => return self.transfer_on_request(core, *to),
            AdminRequest::Revoke(key) => self.configuration_with_revoked_key(core, *key)?,
            AdminRequest::Quota(Some(_)) if core.configuration().cluster_version.has_static_membership() => {
                Some(self.first_dynamic_configuration(core, &[])?)
            }
            AdminRequest::Quota(bytes) => {
                changed_configuration(core.configuration(), |next| next.quota = *bytes)
            }
        };
        match wanted {
            Some(next) => self.append_requested_configuration(core, next),
            None if core.committed >= core.configurations.newest().0 => Ok(()),
            None => Err(self.change_in_progress_error(core)),
        }
    }

    /// A final error stops the joiner for good, so return it only if the configuration is committed and a quorum confirms this
    /// leader.
    fn confirmed_error(&mut self, core: &mut RaftCore, error: AdminError) -> AdminError {
        if !self.may_append_configuration(core) {
            return self.change_in_progress_error(core);
        }
        let configuration = core.configurations.newest().1.clone();
        self.confirm_quorums_respond(core, &configuration).err().unwrap_or(error)
    }

    fn append_requested_configuration(
        &mut self,
        core: &mut RaftCore,
        mut next: Configuration,
    ) -> Result<(), AdminError> {
        let before = core.configuration();
        if !self.may_append_configuration(core) || before.is_joint() {
            return Err(self.change_in_progress_error(core));
        }
        if next.cluster_version == before.cluster_version && !next.voters().eq(before.voters()) {
            next.outgoing = before.incoming_voters();
        }
        if next.is_joint() {
            self.confirm_quorums_respond(core, &next)?;
        }
        match self.propose_configuration(core, &next) {
            Ok(_) | Err(ChangeError::UnderWay | ChangeError::NotLeader { .. }) => {
                Err(self.change_in_progress_error(core))
            }
            Err(ChangeError::LeaderLeaves) => {
                self.transfer_leadership(core, None);
                Err(self.change_in_progress_error(core))
            }
            Err(ChangeError::NoMajority) => {
                Err(self.no_majority_error(core, FollowerProgress::is_recently_active))
            }
            Err(error @ (ChangeError::Refused(_) | ChangeError::Configuration(_))) => {
                Err(AdminError::Refused(error.to_string()))
            }
        }
    }

    fn transfer_on_request(&mut self, core: &mut RaftCore, to: Option<NodeId>) -> Result<(), AdminError> {
        match to {
            Some(id) if id == core.id() && !self.is_transferring_leadership() => Ok(()),
            Some(id) if !core.is_voter(id) => Err(AdminError::Refused(format!("node {id} has no vote"))),
            // Each attempt at a transfer would block all writes.
            Some(id) if self.peers.get(&id).is_some_and(|peer| !peer.is_recently_active()) => {
                Err(AdminError::UnderWay { waits_for: format!("node {id} to answer") })
            }
            to if self.transfer_leadership(core, to) => Err(self.change_in_progress_error(core)),
            _ => Err(AdminError::Refused("there is no other node to lead".into())),
        }
    }

    fn configuration_with_revoked_key(
        &self,
        core: &RaftCore,
        key: [u8; 32],
    ) -> Result<Option<Configuration>, AdminError> {
        let configuration = core.configuration();
        if configuration.cluster_version.has_static_membership() {
            return self.first_dynamic_configuration(core, &[]).map(Some);
        }
        if configuration.revoked.len() == BAN_LIST_MAX && !configuration.revoked.contains(&key) {
            return Err(AdminError::Refused(format!(
                "{BAN_LIST_MAX} keys are already revoked, which is the limit: rotate the CA"
            )));
        }
        Ok(changed_configuration(configuration, |next| _ = next.revoked.insert(key)))
    }

    /// The newest configuration with a node removed and barred from rejoining.
    fn configuration_without(
        &self,
        core: &RaftCore,
        id: NodeId,
    ) -> Result<Option<Configuration>, AdminError> {
        let configuration = core.configuration();
        if configuration.voters().all(|voter| voter.id == id) {
            return Err(AdminError::LastVoter);
        }
        if configuration.cluster_version.has_static_membership() {
            return configuration
                .members
                .contains_key(&id)
                .then(|| self.first_dynamic_configuration(core, &[id]))
                .transpose();
        }
        if configuration.closed.len() == BAN_LIST_MAX && !configuration.closed.contains(&id) {
            return Err(AdminError::Refused(format!(
                "{BAN_LIST_MAX} removed nodes are recorded, which is the limit: allow some that will not return"
            )));
        }
        Ok(changed_configuration(configuration, |next| {
            next.remove(id);
            next.closed.insert(id);
        }))
    }

    /// The newest configuration with the joiner as a member.
    fn with_joiner(
        &self,
        core: &RaftCore,
        joiner: &JoinRequest,
    ) -> Result<Option<Configuration>, AdminError> {
        let configuration = core.configuration();
        let incarnation = joiner.incarnation;
        if joiner.max_protocol < configuration.cluster_version.max(Version::V2) {
            return Err(AdminError::Older { ids: vec![incarnation.id] });
        }
        if configuration.cluster_version.has_static_membership() {
            if joiner.origin.is_some() {
                return if configuration.contains_incarnation(incarnation) {
                    Ok(None)
                } else {
                    Err(AdminError::Foreign)
                };
            }
            // The joiner sent the request while its log was empty, and has since bootstrapped the cluster with the others. A node
            // that stays empty sends no response that counts, and eventually times out.
            let answered = self.peers.get(&incarnation.id).and_then(FollowerProgress::last_heard_disk_id)
                == Some(incarnation.disk);
            if answered && !self.is_replaceable(core, incarnation.id) {
                return Ok(None);
            }
            self.check_id_is_free(core, incarnation.id)?;
            let replacing = joiner.wanted_role.member_to_replace();
            let lost: Vec<NodeId> = replacing.into_iter().chain([incarnation.id]).collect();
            return self.first_dynamic_configuration(core, &lost).map(Some);
        }
        match configuration.disk_of(incarnation.id) {
            Some(disk) if disk == incarnation.disk => {
                let joiner =
                    JoinRequest { wanted_role: self.checked_wanted_role(core, joiner), ..joiner.clone() };
                Ok(changed_configuration(configuration, |next| next.update_from_join_request(&joiner)))
            }
            Some(_) if joiner.origin.is_none() => {
                self.check_id_is_free(core, incarnation.id)?;
                Ok(changed_configuration(configuration, |next| next.remove(incarnation.id)))
            }
            // A joiner with a log is an earlier incarnation, which the current member has replaced.
            Some(_) | None => with_new_member(configuration, joiner).map(Some),
        }
    }

    /// A joiner with no member to replace may name one only if that member is unreachable: a repeated request may carry an id
    /// that was reused after the replaced member left.
    fn checked_wanted_role(&self, core: &RaftCore, joiner: &JoinRequest) -> JoinerWantedRole {
        let lives = |other| other == core.id() || !self.is_replaceable(core, other);
        match core.configuration().members.get(&joiner.incarnation.id).map(|member| member.role) {
            Some(Role::Joining { replacing: None })
                if joiner.wanted_role.member_to_replace().is_some_and(lives) =>
            {
                JoinerWantedRole::Vote { replacing: None }
            }
            Some(_) | None => joiner.wanted_role,
        }
    }

    /// Whether a new incarnation may take this node id: only if the known incarnation has been unreachable for long enough.
    fn check_id_is_free(&self, core: &RaftCore, id: NodeId) -> Result<(), AdminError> {
        let heard = match self.peers.get(&id) {
            _ if id == core.id() => Some(core.now),
            None => return Ok(()),
            Some(_) if self.is_replaceable(core, id) => return Ok(()),
            Some(peer) => peer.heard_at(),
        };
        let Some(heard) = heard else {
            let waits_for = format!("node {id}'s previous data directory to respond or to time out");
            return Err(AdminError::UnderWay { waits_for });
        };
        let named = core.configuration().members.get(&id).and_then(|member| member.address.as_ref());
        let address = named.or_else(|| core.config.addresses.get(&id));
        let heard_ms = core.now.saturating_sub(heard).saturating_mul(core.config.tick_ms);
        Err(AdminError::Taken { address: address.map(Address::to_string).unwrap_or_default(), heard_ms })
    }

    /// The first configuration with disk ids (cluster version 2 or later). Unreachable members in `lost` do not block it: if their disk id
    /// is unknown they get [`LOST_MEMBER_PLACEHOLDER_DISK_ID`], which no data directory has.
    pub(in crate::raft) fn first_dynamic_configuration(
        &self,
        core: &RaftCore,
        lost: &[NodeId],
    ) -> Result<Configuration, AdminError> {
        let voters = core.configuration().members.keys().copied();
        let is_older = |id: &NodeId| match core.hellos.get(id) {
            _ if *id == core.id() => core.config.max_protocol.has_static_membership(),
            known => known.is_some_and(|known| known.max_protocol.has_static_membership()),
        };
        let is_lost = |id: &NodeId| lost.contains(id) && self.is_replaceable(core, *id);
        let older: Vec<NodeId> = voters.filter(|id| is_older(id) && !is_lost(id)).collect();
        if !older.is_empty() {
            return Err(AdminError::Older { ids: older });
        }
        let mut next = core.configuration().clone();
        next.cluster_version = self.highest_common_version(core).unwrap_or(Version::V2);
        for (id, member) in &mut next.members {
            let disk = self.initial_voter_disk_id(core, *id);
            let gone = || is_lost(id).then_some(LOST_MEMBER_PLACEHOLDER_DISK_ID);
            let waits_for = || format!("node {id} to be connected");
            member.disk =
                disk.or_else(gone).ok_or_else(|| AdminError::UnderWay { waits_for: waits_for() })?;
            // A leader that was started with only a join address has no peer addresses of its own.
            let connected = || core.hellos.get(id).map(|known| known.address.into());
            member.address = core.config.addresses.get(id).cloned().or_else(connected);
        }
        Ok(next)
    }

    /// The disk id of a voter of the bootstrap configuration: from its responses, or else from its hello.
    fn initial_voter_disk_id(&self, core: &RaftCore, id: NodeId) -> Option<DiskId> {
        if id == core.id() {
            return Some(core.config.disk);
        }
        let peer = if self.is_replaceable(core, id) { None } else { self.peers.get(&id) };
        let answers = peer.and_then(FollowerProgress::last_heard_disk_id);
        let disk = answers.or_else(|| core.hellos.get(&id).map(|known| known.disk));
        disk.filter(|disk| *disk != WILDCARD_DISK_ID)
    }

    /// Whether a member has been unreachable for so long that a new incarnation may replace it.
    fn is_replaceable(&self, core: &RaftCore, id: NodeId) -> bool {
        let since = self.peers.get(&id).map_or(self.began, FollowerProgress::silent_since);
        core.now.saturating_sub(since) >= core.config.member_replacement_wait_ticks()
    }

    /// Checks with a new heartbeat round that every quorum of `next` responds. A member heard recently may have died since, and a
    /// change of voters without a quorum could be neither completed nor rolled back.
    pub(in crate::raft) fn confirm_quorums_respond(
        &mut self,
        core: &mut RaftCore,
        next: &Configuration,
    ) -> Result<(), AdminError> {
        let overdue =
            |since| core.now.saturating_sub(since).saturating_sub(core.config.election_timeout_min().into());
        let is_fresh = |since| overdue(since).saturating_mul(core.config.tick_ms) < QUORUM_CHECK_VALID_MS;
        let probe = match self.probe {
            Some(probe) if is_fresh(probe.sent_at) => probe,
            _ => QuorumProbe { round: self.broadcast_heartbeat_round(core), sent_at: core.now },
        };
        self.probe = Some(probe);
        let answers = |peer: &FollowerProgress| peer.round >= probe.round && peer.is_recently_active();
        if next.is_quorum(self.value_per_voter(core, true, answers)) {
            self.probe = None;
            return Ok(());
        }
        if core.now.saturating_sub(probe.sent_at) < u64::from(core.config.election_timeout_min()) {
            return Err(AdminError::UnderWay { waits_for: "a majority to answer".into() });
        }
        self.probe = None;
        Err(self.no_majority_error(core, answers))
    }

    fn no_majority_error(&self, core: &RaftCore, answers: impl Fn(&FollowerProgress) -> bool) -> AdminError {
        let answers = self.value_per_voter(core, true, answers);
        let heard = core.configuration().voters().filter(|incarnation| answers(*incarnation));
        AdminError::NoMajority { heard: heard.map(|incarnation| incarnation.id).collect() }
    }

    fn change_in_progress_error(&self, core: &RaftCore) -> AdminError {
        let waits_for =
            self.describe_membership_change_wait(core).unwrap_or_else(|| "the next heartbeat".into());
        AdminError::UnderWay { waits_for }
    }

    /// What the membership change in progress, if any, is waiting for.
    pub(in crate::raft) fn describe_membership_change_wait(&self, core: &RaftCore) -> Option<String> {
        let (index, configuration) = core.configurations.newest();
        if self.is_transferring_leadership() {
            Some(WAITING_FOR_TRANSFER_TEXT.into())
        } else if core.committed < index {
            Some(format!("{WAITING_FOR_COMMIT_TEXT} {index}"))
        } else if core.committed < self.first {
            Some(format!("{WAITING_FOR_COMMIT_TEXT} {}", self.first))
        } else if configuration.is_joint() {
            Some("joint consensus to end".into())
        } else {
            let joins = |(id, member): (&NodeId, &Member)| {
                matches!(member.role, Role::Joining { .. })
                    .then(|| self.describe_joiner_promotion_wait(core, *id))
            };
            configuration.members.iter().find_map(joins)
        }
    }

    fn describe_joiner_promotion_wait(&self, core: &RaftCore, id: NodeId) -> String {
        if self
            .peers
            .get(&id)
            .is_some_and(|peer| matches!(peer.replication_mode(), ReplicationMode::Snapshot(_)))
        {
            return format!("node {id} to install a snapshot");
        }
        let is_silent = |id: &NodeId| !self.peers.get(id).is_some_and(FollowerProgress::is_recently_active);
        if is_silent(&id) {
            return format!("node {id} to answer");
        }
        if !self.is_caught_up(core, id) {
            return format!("node {id} to catch up");
        }
        match core.other_voters().into_iter().find(is_silent) {
            Some(silent) => format!(
                "node {silent}, which is unreachable: start or remove it; until then another voter adds no fault tolerance"
            ),
            None => format!("a quorum to respond before node {id} is promoted"),
        }
    }
}

/// The newest configuration with a joiner added that is not a member yet.
fn with_new_member(configuration: &Configuration, joiner: &JoinRequest) -> Result<Configuration, AdminError> {
    let incarnation = joiner.incarnation;
    // Only members, including the initial ones, ever receive a log of this cluster.
    if joiner.origin.is_some_and(|origin| origin != configuration.origin && origin != [0; 32]) {
        return Err(AdminError::Foreign);
    }
    if configuration.closed.contains(&incarnation.id) {
        return Err(AdminError::Closed { id: incarnation.id });
    }
    if joiner.origin.is_some() {
        return Err(AdminError::Retired { disk: incarnation.disk });
    }
    if configuration.members.len() + configuration.outgoing.len() >= MEMBERS_MAX {
        return Err(AdminError::Refused(format!("the limit is {MEMBERS_MAX} members: remove one first")));
    }
    let mut next = configuration.clone();
    let disk = incarnation.disk;
    let address = Some(joiner.address.clone());
    next.members.insert(incarnation.id, Member { disk, role: Role::Learner, address });
    next.update_from_join_request(joiner);
    Ok(next)
}

/// Applies `change` to a copy of the configuration. `None` if the result is the same.
fn changed_configuration(
    configuration: &Configuration,
    change: impl FnOnce(&mut Configuration),
) -> Option<Configuration> {
    let mut next = configuration.clone();
    change(&mut next);
    (next != *configuration).then_some(next)
}

impl JoinerWantedRole {
    fn member_to_replace(self) -> Option<NodeId> {
        match self {
            Self::Vote { replacing } => replacing,
            Self::Copy => None,
        }
    }
}

impl Configuration {
    /// Removes a node, and clears it as the member that any joiner replaces.
    pub(in crate::raft) fn remove(&mut self, id: NodeId) {
        self.members.remove(&id);
        for member in self.members.values_mut() {
            if member.role == (Role::Joining { replacing: Some(id) }) {
                member.role = Role::Joining { replacing: None };
            }
        }
    }

    /// Updates a member's address and role from its join request. A voter stays a voter.
    fn update_from_join_request(&mut self, joiner: &JoinRequest) {
        let id = joiner.incarnation.id;
        let other = joiner
            .wanted_role
            .member_to_replace()
            .filter(|other| *other != id && self.members.contains_key(other));
        let Some(member) = self.members.get_mut(&id) else { return };
        member.address = Some(joiner.address.clone());
        member.role = match (member.role, joiner.wanted_role) {
            (Role::Voter, _) => Role::Voter,
            (_, JoinerWantedRole::Vote { .. }) => Role::Joining { replacing: other },
            (_, JoinerWantedRole::Copy) => Role::Learner,
        };
    }
}
