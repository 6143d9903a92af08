//! How a leader handles an [`AdminRequest`], such as a request to add or remove a member.
//!
//! A request describes a goal, which may take several configurations to reach. The leader stores no requests. Instead
//! the client repeats its request, to this leader or the next, and each repetition takes at most one step. For example,
//! node 3 has lost its disk and asks to join with an empty data directory. The new directory has a new disk id, which
//! makes the node a new [incarnation](crate::raft::Incarnation):
//!
//! 1. The leader refuses until the old incarnation of node 3 has been silent for long enough.
//! 2. The leader removes the old incarnation by joint consensus, and answers [`AdminError::UnderWay`].
//! 3. On a later request, the leader adds the new incarnation without a vote, and again answers `UnderWay`.
//! 4. Once that configuration is committed, the request succeeds. The [`change`](super::change) module promotes the
//!    member when it has caught up.
//!
//! # Reading the results
//!
//! The error `UnderWay` is the normal answer to an unfinished request: it tells the client to ask again.
//!
//! The functions that plan a step return a `Result<Option<Configuration>, AdminError>`:
//!
//! - `Ok(Some(next))`: the next step is to append `next`.
//! - `Ok(None)`: the newest configuration already meets the goal.
//! - `Err(_)`: no step is possible, for now or for good.
//!
//! # Terms
//!
//! - A *joiner* is a node that asks to become a member. It asks either for a vote (`JoinerWantedRole::Vote`), or only
//!   for a copy of the map (`JoinerWantedRole::Copy`), which makes it a *learner*.
//! - A *static* configuration [gets its disk ids](super::static_voters) before any other step.
//! - *Joint consensus* is the phase of a change in which every decision needs a majority of the old voters and a
//!   majority of the new voters. The old voters are *outgoing*. Those that are no longer members are *leaving*.
//! - A configuration's `closed` set holds the ids that an operator has removed, and that may not rejoin.
//! - An *origin* identifies the cluster that a log belongs to. A joiner sends its own, or `None` if its log is empty.

use raftmap_storage::types::NodeId;

use super::configuration::{Address, BAN_LIST_MAX, Configuration, MEMBERS_MAX, Member, Role};
use super::request::{
    AdminError, AdminRequest, JoinRequest, JoinerWantedRole, RUNNING_MEMBER_SILENCE_MS_MAX,
};
use crate::raft::ChangeError;
use crate::raft::core::RaftCore;
use crate::raft::role::leader::{Leader, QuorumProbe};
use crate::raft::role::progress::FollowerProgress;

/// How long the heartbeat round of a quorum check stays usable after its timeout, in milliseconds. The result is read
/// only when the request is repeated, which a non-voter does every 10 s.
const QUORUM_CHECK_VALID_MS: u64 = 30_000;

impl Leader {
    /// Takes the next step towards an admin request. Returns `Ok` once the requested state is reached and committed.
    pub(in crate::raft) fn admin_request(
        &mut self,
        core: &mut RaftCore,
        admin_request: &AdminRequest,
    ) -> Result<(), AdminError> {
        // Work out the next configuration, if one is needed.
        let wanted = match admin_request {
            // A *final* error, such as "your id is closed", makes the joiner give up, so confirm the error first.
            AdminRequest::Join(joiner) => match self.with_joiner(core, joiner) {
                Err(error) if error.is_final() => {
                    return Err(self.confirmed_error(core, error));
                }
                wanted => wanted?,
            },
            AdminRequest::Lead(to) => return self.transfer_on_request(core, *to),
            _ if core.configuration().is_static() => {
                Some(self.with_disk_ids(core, &self.voters_given_up_by(core, admin_request))?)
            }
            // A leaving voter's vote is needed until the joint configuration ends.
            AdminRequest::Remove(id) if core.configuration().leaving().any(|(leaving, _)| leaving == id) => {
                return Err(self.change_in_progress_error(core));
            }
            AdminRequest::Remove(id) => configuration_without(core.configuration(), *id)?,
            AdminRequest::Allow(id) => {
                changed_configuration(core.configuration(), |next| _ = next.closed.remove(id))
            }
            AdminRequest::Revoke(key) => configuration_with_revoked_key(core.configuration(), *key)?,
            AdminRequest::Quota(bytes) => {
                changed_configuration(core.configuration(), |next| next.quota = *bytes)
            }
        };

        // Without a further step, the request succeeds as soon as the newest configuration is committed.
        match wanted {
            Some(next) => self.append_requested_configuration(core, next),
            None => {
                let (configured_at, _) = core.configurations.newest();
                if core.committed >= configured_at {
                    Ok(())
                } else {
                    Err(self.change_in_progress_error(core))
                }
            }
        }
    }

    /// Returns the final `error` for a joiner if it is certain, or else a temporary error.
    ///
    /// A final error stops the joiner for good. So it is returned only if the configuration is committed, and a quorum
    /// confirms that this node still leads.
    fn confirmed_error(&mut self, core: &mut RaftCore, error: AdminError) -> AdminError {
        if !self.may_append_configuration(core) {
            return self.change_in_progress_error(core);
        }

        let configuration = core.configurations.newest().1.clone();
        match self.confirm_quorums_respond(core, &configuration) {
            Ok(()) => error,
            Err(unconfirmed) => unconfirmed,
        }
    }

    /// Tries to append `next` as the next step of a request.
    ///
    /// Never returns `Ok`. Even after a successful append the answer is `UnderWay`, because `next` is not committed
    /// yet. The client learns of its success when it repeats the request.
    fn append_requested_configuration(
        &mut self,
        core: &mut RaftCore,
        mut next: Configuration,
    ) -> Result<(), AdminError> {
        let before = core.configuration();
        if !self.may_append_configuration(core) || before.is_joint() {
            return Err(self.change_in_progress_error(core));
        }

        // A change of voters goes through joint consensus, which needs both the old and the new voters to respond.
        if before.has_disk_ids() && !next.voters().eq(before.voters()) {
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
                // The next leader will make the change when the request is repeated.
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

    /// Takes the next step in transferring leadership to the voter `to`, or to any other voter if `to` is `None`.
    /// Returns `Ok` if this node is the requested leader.
    fn transfer_on_request(&mut self, core: &mut RaftCore, to: Option<NodeId>) -> Result<(), AdminError> {
        if let Some(id) = to {
            if id == core.id() && !self.is_transferring_leadership() {
                return Ok(());
            }
            if !core.is_voter(id) {
                return Err(AdminError::Refused(format!("node {id} has no vote")));
            }

            // A transfer to a silent voter would fail, and each attempt would block all writes.
            if self.peers.get(&id).is_some_and(|peer| !peer.is_recently_active()) {
                return Err(AdminError::UnderWay { waits_for: format!("node {id} to answer") });
            }
        }

        let is_transferring = self.transfer_leadership(core, to);
        if !is_transferring {
            return Err(AdminError::Refused("there is no other node to lead".into()));
        }
        Err(self.change_in_progress_error(core))
    }

    /// Returns the next configuration towards making the joiner a member, or `None` if the joiner already is a member
    /// as requested.
    fn with_joiner(
        &self,
        core: &RaftCore,
        joiner: &JoinRequest,
    ) -> Result<Option<Configuration>, AdminError> {
        let configuration = core.configuration();
        let incarnation = joiner.incarnation;
        if configuration.is_static() {
            return self.with_joiner_among_static_voters(core, joiner);
        }

        match configuration.disk_of(incarnation.id) {
            // The joiner is already a member, but its address or its wanted role may have changed.
            Some(disk) if disk == incarnation.disk => {
                let joiner =
                    JoinRequest { wanted_role: self.checked_wanted_role(core, joiner), ..joiner.clone() };
                Ok(changed_configuration(configuration, |next| next.update_from_join_request(&joiner)))
            }
            // An empty data directory claims the id of a member. The old incarnation must be removed first.
            Some(_) if joiner.origin.is_none() => {
                self.check_id_is_free(core, incarnation.id)?;
                Ok(changed_configuration(configuration, |next| next.remove(incarnation.id)))
            }
            // An earlier incarnation is refused, but learns whether its successor is gone.
            _ if joiner.origin == Some(configuration.origin)
                && !configuration.closed.contains(&incarnation.id) =>
            {
                let is_vacant = match self.check_id_is_free(core, incarnation.id) {
                    Ok(()) => true,
                    Err(AdminError::Taken { heard_ms, .. }) if heard_ms <= RUNNING_MEMBER_SILENCE_MS_MAX => {
                        false
                    }
                    Err(undecided) => return Err(undecided),
                };
                Err(AdminError::Retired { disk: incarnation.disk, is_vacant })
            }
            // Either the id is unused, or the joiner has a log, which is refused.
            Some(_) | None => with_new_member(configuration, joiner).map(Some),
        }
    }

    /// Returns the role that a joiner asks for, but without the member to replace if that request may be outdated.
    ///
    /// A joiner repeats its request unchanged, which could remove the wrong node:
    ///
    /// 1. Node 4 asks to replace node 3.
    /// 2. Node 3 is removed, so the configuration records node 4 as replacing nobody.
    /// 3. A new, healthy node joins as node 3.
    /// 4. Node 4 asks again to replace node 3.
    ///
    /// So a joiner that is recorded as replacing nobody may name only a member that has long been silent.
    fn checked_wanted_role(&self, core: &RaftCore, joiner: &JoinRequest) -> JoinerWantedRole {
        let Some(target) = joiner.wanted_role.member_to_replace() else { return joiner.wanted_role };

        let recorded_role =
            core.configuration().members.get(&joiner.incarnation.id).map(|member| member.role);
        let replaces_nobody = recorded_role == Some(Role::Joining { replacing: None });
        let is_target_alive = target == core.id() || !self.is_replaceable(core, target);
        if replaces_nobody && is_target_alive {
            return JoinerWantedRole::Vote { replacing: None };
        }
        joiner.wanted_role
    }

    /// Checks that a new incarnation may take node id `id`. It may if the id is unused, or if its current incarnation
    /// has been silent for long enough.
    pub(super) fn check_id_is_free(&self, core: &RaftCore, id: NodeId) -> Result<(), AdminError> {
        let heard = if id == core.id() {
            Some(core.now)
        } else {
            let Some(peer) = self.peers.get(&id) else { return Ok(()) };
            if self.is_replaceable(core, id) {
                return Ok(());
            }
            peer.heard_at()
        };

        // This leader has never heard from the member, so it cannot tell yet whether the member is running.
        let Some(heard) = heard else {
            let waits_for = format!("node {id}'s previous data directory to respond or to time out");
            return Err(AdminError::UnderWay { waits_for });
        };

        // Tell the operator where the other machine is.
        let recorded = core.configuration().members.get(&id).and_then(|member| member.address.as_ref());
        let address = recorded.or_else(|| core.config.addresses.get(&id));
        let heard_ms = core.now.saturating_sub(heard).saturating_mul(core.config.tick_ms);
        Err(AdminError::Taken { address: address.map(Address::to_string).unwrap_or_default(), heard_ms })
    }

    /// Returns whether a member has been silent for so long (10 s by default) that a new incarnation may replace it.
    /// For a member without a progress record, the silence counts from `self.began`, the tick at which this node became
    /// leader.
    pub(super) fn is_replaceable(&self, core: &RaftCore, id: NodeId) -> bool {
        let since = self.peers.get(&id).map_or(self.began, FollowerProgress::silent_since);
        core.now.saturating_sub(since) >= core.config.member_replacement_wait_ticks()
    }

    /// Checks with a new round of heartbeats that every quorum of `next` responds. Returns `UnderWay` while responses
    /// may still arrive, so the caller must call again.
    ///
    /// Earlier responses do not suffice: a member may have died since, and a change of voters without a quorum could be
    /// neither completed nor rolled back.
    pub(in crate::raft) fn confirm_quorums_respond(
        &mut self,
        core: &mut RaftCore,
        next: &Configuration,
    ) -> Result<(), AdminError> {
        // Continue with the round of an earlier call, unless that round is too old.
        let probe = match self.probe {
            Some(probe) if is_probe_usable(core, probe) => probe,
            _ => QuorumProbe { round: self.broadcast_heartbeat_round(core), sent_at: core.now },
        };
        self.probe = Some(probe);

        // `value_per_voter` builds a function that says of each voter whether it has answered: `true` for this node,
        // and `has_answered` for a follower. A follower must have answered this round or a later one.
        let has_answered = |peer: &FollowerProgress| peer.round >= probe.round && peer.is_recently_active();
        if next.is_quorum(self.value_per_voter(core, true, has_answered)) {
            self.probe = None;
            return Ok(());
        }

        // Give the voters an election timeout to respond.
        if core.now.saturating_sub(probe.sent_at) < u64::from(core.config.election_timeout_min()) {
            return Err(AdminError::UnderWay { waits_for: "a majority to answer".into() });
        }

        self.probe = None;
        Err(self.no_majority_error(core, has_answered))
    }

    /// Builds the error that lists the voters that have responded: this node, and each follower for which `answers` is
    /// true.
    fn no_majority_error(&self, core: &RaftCore, answers: impl Fn(&FollowerProgress) -> bool) -> AdminError {
        let answers = self.value_per_voter(core, true, answers);
        let heard = core.configuration().voters().filter(|incarnation| answers(*incarnation));
        AdminError::NoMajority { heard: heard.map(|incarnation| incarnation.id).collect() }
    }
}

/// Returns whether a round of heartbeats is recent enough for its responses to decide a quorum check.
fn is_probe_usable(core: &RaftCore, probe: QuorumProbe) -> bool {
    let age_ticks = core.now.saturating_sub(probe.sent_at);
    let ticks_since_timeout = age_ticks.saturating_sub(u64::from(core.config.election_timeout_min()));
    ticks_since_timeout.saturating_mul(core.config.tick_ms) < QUORUM_CHECK_VALID_MS
}

/// Returns the next configuration towards revoking the certificate with this `key`, or `None` if the key is already
/// revoked.
fn configuration_with_revoked_key(
    configuration: &Configuration,
    key: [u8; 32],
) -> Result<Option<Configuration>, AdminError> {
    if configuration.revoked.len() == BAN_LIST_MAX && !configuration.revoked.contains(&key) {
        return Err(AdminError::Refused(format!(
            "{BAN_LIST_MAX} keys are already revoked, which is the limit: rotate the CA"
        )));
    }

    Ok(changed_configuration(configuration, |next| _ = next.revoked.insert(key)))
}

/// Returns the next configuration towards removing node `id` and barring it from rejoining, or `None` if nothing is
/// left to do.
fn configuration_without(
    configuration: &Configuration,
    id: NodeId,
) -> Result<Option<Configuration>, AdminError> {
    if configuration.voters().all(|voter| voter.id == id) {
        return Err(AdminError::LastVoter);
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

/// Returns `configuration` with the joiner added as a new member without a vote, or the reason why the joiner is
/// refused.
fn with_new_member(configuration: &Configuration, joiner: &JoinRequest) -> Result<Configuration, AdminError> {
    let incarnation = joiner.incarnation;

    // Refuse a log of another cluster. A static configuration has no origin yet, and reports all zeros. Such a log
    // may be this cluster's, so it passes here, and is refused further down.
    if joiner.origin.is_some_and(|origin| origin != configuration.origin && origin != [0; 32]) {
        return Err(AdminError::Foreign);
    }

    if configuration.closed.contains(&incarnation.id) {
        return Err(AdminError::Closed { id: incarnation.id });
    }

    // Only members ever receive this cluster's log, so a joiner with a log is a former member.
    if joiner.origin.is_some() {
        return Err(AdminError::Retired { disk: incarnation.disk, is_vacant: false });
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

/// Applies `change` to a copy of the configuration. Returns the copy, or `None` if nothing has changed.
fn changed_configuration(
    configuration: &Configuration,
    change: impl FnOnce(&mut Configuration),
) -> Option<Configuration> {
    let mut next = configuration.clone();
    change(&mut next);
    if next == *configuration { None } else { Some(next) }
}

impl JoinerWantedRole {
    /// Returns the voter that the joiner wants to replace, if any.
    pub(super) fn member_to_replace(self) -> Option<NodeId> {
        match self {
            Self::Vote { replacing } => replacing,
            Self::Copy => None,
        }
    }
}

impl Configuration {
    /// Removes a member. Any joiner that was to replace this member then replaces nobody.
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

        // A joiner can replace only another current member.
        let wanted = joiner.wanted_role.member_to_replace();
        let replacing = wanted.filter(|other| *other != id && self.members.contains_key(other));

        let Some(member) = self.members.get_mut(&id) else { return };
        member.address = Some(joiner.address.clone());
        member.role = match (member.role, joiner.wanted_role) {
            (Role::Voter, _) => Role::Voter,
            (_, JoinerWantedRole::Vote { .. }) => Role::Joining { replacing },
            (_, JoinerWantedRole::Copy) => Role::Learner,
        };
    }
}
