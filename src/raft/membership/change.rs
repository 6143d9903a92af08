//! Membership changes on the leader: appending configurations, and the steps that need no request.
//!
//! The voters change by *joint consensus* (Raft paper, section 6). The leader first appends a *joint* configuration, in
//! which every decision needs a majority of the old voters and a majority of the new voters. Once that is committed,
//! the leader appends the configuration with only the new voters.
//!
//! On every tick, [`Leader::advance_membership`] takes the first of these steps that is due:
//!
//! 1. End joint consensus, once the joint configuration is committed.
//! 2. Give [static voters](super::static_voters) their disk ids.
//! 3. Promote the *joiners* (members that wait for a vote) that have caught up, which starts joint consensus.
//!
//! If a step would remove the leader, the leader transfers leadership instead. Every step depends only on the log and
//! the followers' responses, so the next leader continues where this leader stopped.
//!
//! Only one change is in progress at a time, and none starts before the leader has committed its *no-op*, the first
//! entry of its term, at index `Leader::first`. Until then the leader may lack a configuration that is in effect, or
//! mistake an uncommitted configuration for a committed one.
//!
//! # Example
//!
//! Nodes 1, 2 and 3 vote, and node 4 has joined to replace node 3. Once node 4 has caught up, step 3 appends a *joint*
//! configuration with the *incoming* voters 1, 2, 4 and the *outgoing* voters 1, 2, 3. Once that is committed, step 1
//! appends the configuration with only 1, 2, 4.
//!
//! A follower is *active* if it has responded within the last one or two election timeouts.

use raftmap_storage::types::{Index, NodeId, Position};

use super::configuration::{BAN_LIST_MAX, Configuration, Incarnation, Role};
use crate::raft::ChangeError;
use crate::raft::core::RaftCore;
use crate::raft::quorum;
use crate::raft::role::leader::{Leader, inflight_limits};
use crate::raft::role::progress::FollowerProgress;

/// Changes of the cluster configuration.
impl Leader {
    /// Validates and appends a configuration that an operator or a joiner has requested.
    pub(in crate::raft) fn propose_configuration(
        &mut self,
        core: &mut RaftCore,
        next: &Configuration,
    ) -> Result<Position, ChangeError> {
        if !self.may_append_configuration(core) || core.configuration().is_joint() {
            return Err(ChangeError::UnderWay);
        }

        next.check_valid_successor_of(core.configuration()).map_err(ChangeError::Refused)?;
        if next.is_joint() && !self.has_responsive_quorums(core, next) {
            return Err(ChangeError::NoMajority);
        }

        self.append_configuration(core, next)
    }

    /// Appends `next`, which takes effect at once, and returns its position. Fails if `next` removes this leader.
    fn append_configuration(
        &mut self,
        core: &mut RaftCore,
        next: &Configuration,
    ) -> Result<Position, ChangeError> {
        // A leader must not count replicas for a configuration that excludes it. The exception is a sole voter: it has
        // nobody to transfer leadership to before the joint configuration, in which it still votes.
        let is_sole_voter_entering_joint = next.is_joint() && core.other_voters().is_empty();
        let stays_voter = next.voters().any(|voter| voter == core.incarnation());
        if !stays_voter && !is_sole_voter_entering_joint {
            return Err(ChangeError::LeaderLeaves);
        }

        // A sole member whose log takes no more entries may not have stored its term, and so must not tell of it.
        if core.is_disk_exhausted() && self.peers.is_empty() && next.members.len() > 1 {
            return Err(ChangeError::UnderWay);
        }

        let payload = if core.configuration().is_static() {
            self.with_origin_and_leadership(core, next).ok_or(ChangeError::UnderWay)?.encode()?
        } else {
            next.encode()?
        };
        let position = self.append(core, payload);

        self.sync_peers_with_configuration(core);

        // A round of reads may be waiting for a member that was just removed, and nothing else would complete that
        // round.
        self.confirm_reads(core);
        Ok(position)
    }

    /// Returns whether a configuration may be appended now. This term's no-op and the newest configuration must be
    /// committed, and no leadership transfer may be in progress.
    pub(in crate::raft) fn may_append_configuration(&self, core: &RaftCore) -> bool {
        // `self.first` is the index of the no-op, and `newest().0` is the index of the newest configuration.
        let settled = core.committed >= self.first && core.committed >= core.configurations.newest().0;
        settled && !self.is_transferring_leadership()
    }

    /// Makes `peers` track exactly the other nodes of the newest configuration. A node that is removed and added again
    /// therefore starts without any progress.
    pub(in crate::raft) fn sync_peers_with_configuration(&mut self, core: &RaftCore) {
        let others = core.other_members();
        let voters = core.other_voters();
        self.peers.retain(|id, _| others.contains(id));

        for id in others {
            let has_vote = voters.contains(&id);
            // A non-voter is sent only committed entries.
            let last_sendable = if has_vote { core.log.last().index } else { core.committed };
            let peer = self
                .peers
                .entry(id)
                .or_insert_with(|| FollowerProgress::new(last_sendable, inflight_limits(core), core.now));
            peer.has_vote = has_vote;
        }
    }

    /// Takes the automatic membership steps. Called once per tick, and for a static configuration also when entries are applied.
    pub(in crate::raft) fn advance_membership(&mut self, core: &mut RaftCore) {
        if !self.may_append_configuration(core) {
            return;
        }

        // Find the step that is due, if any.
        let next = if core.configuration().is_static() {
            self.with_disk_ids(core, &[]).ok()
        } else {
            self.next_configuration(core)
        };
        let Some(next) = next else { return };

        // Before a change of voters, confirm with a new round of heartbeats that the old and the new voters respond. Do
        // so even if this leader must transfer leadership first, because the next leader would lack the same voters.
        if next.is_joint() && self.confirm_quorums_respond(core, &next).is_err() {
            return;
        }

        let result = self.append_configuration(core, &next);
        if matches!(result, Err(ChangeError::LeaderLeaves)) {
            self.transfer_leadership(core, None);
        }
    }

    /// Returns whether joint consensus is about to be ended, or a joiner is about to be promoted.
    pub(in crate::raft) fn is_automatic_change_due(&self, core: &RaftCore) -> bool {
        self.next_configuration(core).is_some()
    }

    /// Returns the configuration that ends joint consensus or promotes the joiners that have caught up, or `None` if
    /// neither is due.
    ///
    /// A promotion must pass three checks: a new cluster's founding members are all ready, the change is safe even if a
    /// voter is down, and both the old and the new voters have an active majority.
    fn next_configuration(&self, core: &RaftCore) -> Option<Configuration> {
        let configuration = core.configuration();
        if configuration.is_joint() {
            return Some(configuration.without_outgoing_voters());
        }

        // Prefer the joiners that do not replace this leader. Promoting the leader's own replacement forces a transfer
        // of leadership. If every member is being replaced, each new leader would do the same, and no joiner would ever
        // be promoted.
        let mut next = self.with_caught_up_promoted(core, |replacing| replacing != Some(core.id()));
        if next == *configuration {
            next = self.with_caught_up_promoted(core, |_| true);
        }

        if next == *configuration {
            return None;
        }

        // `initial_voters` lists the members with which an `init` request founds a cluster, and is otherwise empty.
        // They are promoted in one change, so wait until all have caught up.
        if !core.initial_voters.iter().all(|incarnation| next.has_vote(*incarnation)) {
            return None;
        }

        // Keeping the current voters as outgoing makes `next` a joint configuration.
        next.outgoing = configuration.incoming_voters();

        // While a voter is down, promote only if the cluster then tolerates more failures than before. For example,
        // with one of three voters dead, a fourth voter raises the quorum from two to three. All three living voters
        // are then needed, so the promotion would gain nothing.
        let is_safer = self.failures_tolerated(core, &next) > self.failures_tolerated(core, configuration);
        let all_heard = core
            .other_voters()
            .iter()
            .all(|id| self.peers.get(id).is_some_and(FollowerProgress::is_recently_active));
        if !all_heard && !is_safer {
            return None;
        }

        if self.has_responsive_quorums(core, &next) { Some(next) } else { None }
    }

    /// Returns the newest configuration with the caught-up joiners promoted, and the voters that they replace removed.
    /// `may_promote` selects joiners by the member that they replace.
    fn with_caught_up_promoted(
        &self,
        core: &RaftCore,
        may_promote: impl Fn(Option<NodeId>) -> bool,
    ) -> Configuration {
        let configuration = core.configuration();
        let mut next = configuration.clone();

        for (id, member) in &configuration.members {
            let Role::Joining { replacing } = member.role else { continue };

            // Skip a joiner that another joiner has just replaced, or two joiners could remove each other.
            if !next.members.contains_key(id) || !may_promote(replacing) || !self.is_caught_up(core, *id) {
                continue;
            }

            next.members.entry(*id).and_modify(|member| member.role = Role::Voter);
            if let Some(replaced) = replacing {
                next.remove(replaced);
                // Closing the id ends the access of the replaced member's certificate.
                if next.closed.len() < BAN_LIST_MAX {
                    next.closed.insert(replaced);
                }
            }
        }

        next
    }

    /// Returns whether member `id` has caught up enough to vote. It must be active, and hold both the newest
    /// configuration and everything that was committed at the last quorum check. That check is at most an election
    /// timeout old, so a joiner can catch up even under constant writes.
    pub(in crate::raft) fn is_caught_up(&self, core: &RaftCore, id: NodeId) -> bool {
        let enough = self.commit_at_quorum_check.max(core.configurations.newest().0);
        let Some(peer) = self.peers.get(&id) else { return false };
        peer.is_recently_active() && peer.index_counted_for_commit() >= enough
    }

    /// Returns whether this node and the active followers form every quorum of `configuration`. Without that, a change
    /// to it could be neither completed nor rolled back.
    ///
    /// This judges by past responses, and sends nothing. `confirm_quorums_respond` waits for new responses instead.
    fn has_responsive_quorums(&self, core: &RaftCore, configuration: &Configuration) -> bool {
        // `value_per_voter` yields `true` for this node, and `is_recently_active` for each follower.
        configuration.is_quorum(self.value_per_voter(core, true, FollowerProgress::is_recently_active))
    }

    /// Returns how many more of the configuration's incoming voters may fail before the active voters are no longer a
    /// majority.
    fn failures_tolerated(&self, core: &RaftCore, configuration: &Configuration) -> usize {
        let voters: Vec<Incarnation> = configuration.voters().collect();
        let heard = self.value_per_voter(core, true, FollowerProgress::is_recently_active);
        let living = voters.iter().filter(|incarnation| heard(**incarnation)).count();
        living.saturating_sub(quorum::majority(voters.len()))
    }
}

/// Panics unless a leader keeps two of the [invariants](crate::raft#invariants), whose numbers begin the messages:
///
/// - Invariant 10: once its no-op (at index `first`) is committed, at most one configuration is uncommitted, and that
///   configuration comes after the no-op.
/// - Invariant 12: the leader is a voter.
pub(in crate::raft) fn check_membership_invariants(core: &RaftCore, first: Index) {
    // Until its no-op commits, a leader may have inherited any number of configurations that it does not know to be
    // committed.
    let mut uncommitted = core.configurations.iter().filter(|(index, _)| *index > core.committed);
    let newest = uncommitted.next_back();
    assert!(
        newest.is_none_or(|(index, _)| *index > first) || core.committed < first,
        "10: a configuration from before our no-op"
    );
    assert!(uncommitted.next().is_none() || core.committed < first, "10: two configurations are under way");

    assert!(core.is_self_voter(), "12: a leader without a vote");
}
