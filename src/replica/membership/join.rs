//! How a node joins a cluster, and how it learns that it was removed.
//!
//! Once a second, a node checks its place in its newest configuration. It sends the leader a join request in these
//! cases:
//!
//! - The configuration lacks the node's [incarnation](crate::replica::membership::peers).
//! - The node has had no leader for a while. It may have been removed, because a removed member never sees the
//!   configuration that removes it.
//! - The node has moved, and the configuration needs its new address.
//!
//! A request states a goal, so the node simply repeats it until the goal is reached. A new node passes through these
//! states, which follow from its role in the configuration and from the flag `is_joining`:
//!
//! | role       | `is_joining` | the node                                     | next state once                  |
//! |------------|--------------|----------------------------------------------|----------------------------------|
//! | non-member | false        | asks for the member list                     | the list arrives (`begin_join`)  |
//! | non-member | true         | sends a join request at each check           | the leader adds it               |
//! | learner    | true         | receives the log, and repeats its request    | it has caught up and is promoted |
//! | voter      | true         | asks for the member list, to log the outcome | the list arrives (`finish_join`) |
//! | voter      | false        | has joined                                   |                                  |
//!
//! The first member list tells the node whether it replaces an earlier incarnation of itself.
//!
//! A temporary refusal is logged. A permanent refusal stops the node. If the data directory that has replaced this
//! one is gone in turn, the next start sets this one aside, and joins as an empty node.
//!
//! # Terms
//!
//! - A *check* is one run of `check_own_membership`. A *tick* is 10 ms.
//! - A node is *stranded* after several checks in a row without a leader.
//! - The *wanted role* ([`JoinerWantedRole`]) is what the node asks for. `Vote` means a voter, perhaps in place of
//!   another voter. `Copy` means a permanent learner, which only keeps a copy of the map.
//! - The role that the node *has* is an [`OwnMemberRole`] in its own configuration, and a [`MemberRole`] in the
//!   leader's member list.
//! - A [static](crate::raft::membership::static_voters) configuration names neither data directories nor the cluster.
//! - Setting `fault` stops the node.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use raftmap_storage::types::NodeId;

use super::peers::HandshakeRefusalCause;
use super::{Membership, QuarantinedFiles};
use crate::raft::membership::configuration::LOST_MEMBER_PLACEHOLDER_DISK_ID;
use crate::raft::membership::request::RUNNING_MEMBER_SILENCE_MS_MAX;
use crate::raft::{Raft, RoleKind};
use crate::replica::effects::{MeasurementEffects, MembershipEffects, ReplicaEffects};
use crate::replica::stop::StopReason;
use crate::wire::cluster::BootstrapState;
use crate::wire::hello::DiskIdPrefix;
use crate::wire::members::{Address, AdminError, JoinRequest, JoinerWantedRole, MemberRole, Members};

/// The ticks between two checks of this node's membership (1 s).
const MEMBERSHIP_CHECK_INTERVAL_TICKS: u64 = 100;

/// The ticks until the first check of a node that was started empty. Such a node has nothing else to
/// do.
const FIRST_MEMBERSHIP_CHECK_TICKS: u64 = 10;

/// The number of consecutive checks without a leader after which a node asks whether it is still a member.
const LEADERLESS_MEMBERSHIP_CHECKS_MAX: u32 = 5;

/// The number of consecutive checks without a leader after which a node that reaches no other names their addresses.
const CHECKS_BEFORE_NAMING_ADDRESSES: u32 = 2;

/// Ten checks (10 s), an interval with two uses:
///
/// - It separates the join requests that a member sends only to be safe. A static voter sends them because
///   the others may know a later configuration. A learner sends them because it may have been restarted to become a
///   voter.
/// - A non-member that has found no leader for this long advises the operator.
const CHECKS_PER_LIST_REQUEST: u32 = 10;

/// The ticks for which a refused handshake counts as evidence of which node is at a peer's address (3 s).
const RECENT_HANDSHAKE_REFUSAL_TICKS: u64 = 300;

/// The minimum ticks between two log lines on the same topic (10 s).
const JOIN_PROGRESS_LOG_INTERVAL_TICKS: u64 = 1_000;

/// The ticks without a message on a topic after which the same message is a new event, and is logged again (1 min).
const JOIN_LOG_MEMORY_TICKS: u64 = 6_000;

/// The bytes in a mebibyte.
const MIB: u64 = 1 << 20;

/// A request to the current leader. The response, if any, arrives as
/// [`ReplicaInput::LeaderResponded`](crate::replica::effects::ReplicaInput::LeaderResponded).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestToLeader {
    /// The request to add this node, or to update its entry. `None` asks only for the member list.
    pub joiner: Option<JoinRequest>,
    /// More addresses at which to look for the leader: the command line may list no members, or only removed ones.
    pub peer_sockets: Vec<SocketAddr>,
}

/// The leader's response to a [`RequestToLeader`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeaderResponse {
    /// The request has succeeded. The list holds the current members.
    Members(Box<Members>),
    /// The request was refused, permanently or temporarily.
    Refused(AdminError),
}

/// This node's progress in joining its cluster.
#[derive(Debug)]
pub(super) struct JoinState {
    /// The role that the command line asks for.
    pub(super) configured_role: JoinerWantedRole,
    /// The role that this node requests: `configured_role`, without the member to replace once that replacement is
    /// complete.
    wanted_role: JoinerWantedRole,
    /// The tick at which the next check is due.
    next_check_tick: u64,
    /// The number of checks so far.
    checks: u32,
    /// The number of consecutive checks without a leader.
    leaderless_checks: u32,
    /// Whether a join is under way: the leader has sent this node the member list, and the node has no vote yet.
    pub(super) is_joining: bool,
    /// Whether this node has had the role that it asked for.
    pub(super) has_reached_role: bool,
    /// Each topic's latest log line, since a join last began or ended.
    last_logged: BTreeMap<JoinLogTopic, LoggedLine>,
    /// What currently blocks the join, for `status`.
    pub(super) waits_for: Option<String>,
}

/// The latest log line on a topic.
#[derive(Debug)]
struct LoggedLine {
    message: String,
    logged_tick: u64,
    /// The tick of the topic's latest message, whether or not that was logged.
    active_tick: u64,
}

/// The kind of a log line about the join. The lines of each topic are limited separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JoinLogTopic {
    /// The leader was found, and the join begins.
    Started,
    /// The leader will accept the request later, without an operator's help.
    Waiting,
    /// The join is blocked, and may need an operator.
    Failure,
    /// A snapshot is arriving.
    Snapshot,
    /// The node has become a voter.
    Finished,
}

/// A node's role in its newest configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum OwnMemberRole {
    NonMember,
    Learner,
    Voter,
}

impl JoinState {
    /// Creates the state of a node that has not checked its membership yet. `checks_early` brings the first check
    /// forward.
    pub(super) fn new(wanted_role: JoinerWantedRole, checks_early: bool) -> Self {
        Self {
            configured_role: wanted_role,
            wanted_role,
            next_check_tick: if checks_early {
                FIRST_MEMBERSHIP_CHECK_TICKS
            } else {
                MEMBERSHIP_CHECK_INTERVAL_TICKS
            },
            checks: 0,
            leaderless_checks: 0,
            is_joining: false,
            has_reached_role: false,
            last_logged: BTreeMap::new(),
            waits_for: None,
        }
    }

    /// Counts a check that runs at tick `now`, and schedules the next check.
    fn count_check(&mut self, now: u64, has_leader: bool) {
        self.next_check_tick = now + MEMBERSHIP_CHECK_INTERVAL_TICKS;
        self.checks = self.checks.wrapping_add(1);
        self.leaderless_checks = if has_leader { 0 } else { self.leaderless_checks.saturating_add(1) };
    }

    /// Returns whether this node has had no leader for longer than elections take.
    fn is_stranded(&self) -> bool {
        self.leaderless_checks >= LEADERLESS_MEMBERSHIP_CHECKS_MAX
    }

    /// Logs progress, and sets `waits_for`, which the node's status shows, to `message` if the topic is an obstacle.
    /// Any other topic clears it.
    fn log_progress(&mut self, now: u64, topic: JoinLogTopic, message: String) {
        self.waits_for =
            matches!(topic, JoinLogTopic::Waiting | JoinLogTopic::Failure).then(|| message.clone());
        self.log(now, topic, message);
    }

    /// Logs `message`, unless that repeats the topic's previous line or follows it too soon.
    fn log(&mut self, now: u64, topic: JoinLogTopic, message: String) {
        if matches!(topic, JoinLogTopic::Started | JoinLogTopic::Finished) {
            self.last_logged.clear();
        }
        if let Some(last) = self.last_logged.get_mut(&topic)
            && now < last.active_tick + JOIN_LOG_MEMORY_TICKS
            && (last.message == message || now < last.logged_tick + JOIN_PROGRESS_LOG_INTERVAL_TICKS)
        {
            last.active_tick = now;
            return;
        }

        match topic {
            JoinLogTopic::Failure => tracing::warn!("{message}"),
            JoinLogTopic::Started
            | JoinLogTopic::Waiting
            | JoinLogTopic::Snapshot
            | JoinLogTopic::Finished => {
                tracing::info!("{message}")
            }
        }
        self.last_logged.insert(topic, LoggedLine { message, logged_tick: now, active_tick: now });
    }
}

impl Membership {
    /// Checks this node's place in the configuration if a check is due, and sends the leader the request that it calls
    /// for.
    pub(super) fn check_own_membership(
        &mut self,
        raft: &Raft,
        effects: &mut (impl MembershipEffects + MeasurementEffects),
    ) {
        if self.now_tick < self.join.next_check_tick || self.holds_restored_copy() {
            return;
        }

        // At the first check, tell the operator why the node does not bootstrap by itself.
        if self.join.checks == 0 && self.bootstrap_state(raft) == BootstrapState::AwaitsInit {
            tracing::info!(
                "this node has no log, and waits until its cluster adds it; to bootstrap a new cluster, run `admin::init` once"
            );
        }

        // Count the check. A node that is in the configuration no longer reports an obstacle.
        let own_role = self.own_role(raft);
        self.join.count_check(self.now_tick, raft.soft_state().leader.is_some());
        if own_role != OwnMemberRole::NonMember {
            self.join.waits_for = None;
        }

        // A stranded node also doubts its connections, so admission needs to know.
        let is_stranded = self.join.is_stranded();
        self.admission.set_is_stranded(is_stranded);

        // If another process runs from a copy of this data directory and has precedence, that process speaks for the
        // member.
        if self.admission.is_refused_duplicate() {
            return;
        }

        // Stop if another cluster answers at so many voters' addresses that no leader can ever be elected.
        if is_stranded && self.foreign_peers_prevent_quorum(raft) {
            return self.stop_for_wrong_cluster();
        }

        // Send the request that fits this node's role.
        if own_role == OwnMemberRole::NonMember && !self.join.is_joining {
            return self.look_for_leader(effects);
        }

        if self.needs_join_request(own_role, raft) {
            self.poll_leader(Some(self.own_join_request(raft)), effects);
        } else if own_role == OwnMemberRole::Voter && self.join.is_joining {
            // The join is complete. Fetch the member list for the last log line.
            self.poll_leader(None, effects);
        }

        if let Some((received, total)) = effects.snapshot_receive_progress()
            && own_role != OwnMemberRole::Voter
        {
            self.log_snapshot_progress(received, total);
        }

        // A corrupt or stale log was moved to the folder `damaged` before this node joined anew. Those files are kept
        // until the node has its role back.
        if !self.join.has_reached_role && self.has_wanted_role(own_role) {
            self.join.has_reached_role = true;
            self.maybe_delete_quarantine(raft, effects);
        }
    }

    /// Begins a join by asking for the member list, and advises the operator if no leader answers for a long time.
    fn look_for_leader(&mut self, effects: &mut (impl MembershipEffects + MeasurementEffects)) {
        if self.join.leaderless_checks > 0 && effects.failed_handshakes().is_some() {
            // Failing handshakes show that other nodes are running, so the advice to bootstrap or restore would do
            // harm.
            self.join.waits_for = None;
        } else if self.join.leaderless_checks >= CHECKS_PER_LIST_REQUEST {
            let id = self.node_id();
            let unanswered = self.describe_unanswered_join_addresses().map(|text| format!(" ({text})"));
            let message = format!(
                "node {id} has no vote, and finds no leader to add it{}: start the other members, or bootstrap a new cluster \
                 with `admin::init`; if a majority of the data directories is permanently lost, see `raftmap::restore`",
                unanswered.unwrap_or_default()
            );
            self.join.log_progress(self.now_tick, JoinLogTopic::Failure, message);
        }

        self.poll_leader(None, effects);
    }

    /// Describes an empty node that has looked for a leader for a moment, and gets no answer from any other node.
    /// Returns `None` for any other node.
    pub fn describe_isolated_joiner(&self, raft: &Raft) -> Option<String> {
        let has_looked = self.join.leaderless_checks >= CHECKS_BEFORE_NAMING_ADDRESSES;
        if raft.is_bootstrapped() || !has_looked || self.admission.peers.connected().next().is_some() {
            return None;
        }

        if self.quarantine.is_some() {
            return Some(format!(
                "node {} has moved its files to {}/damaged, and waits for a leader to rebuild it, but reaches no member: start \
                 them, and check their addresses; if they are lost for good, restore from that folder with `raftmap::restore`",
                self.node_id(),
                self.dir
            ));
        }

        Some(format!(
            "node {} has no log, and waits for `init_cluster` (or `admin::init`) or for a leader, but {}: start those \
             members, or check their addresses and that UDP passes",
            self.node_id(),
            self.describe_unanswered_join_addresses()?
        ))
    }

    /// Names the join addresses at which no peer is connected, or returns `None` if there is no such address.
    fn describe_unanswered_join_addresses(&self) -> Option<String> {
        let own = &self.admission.local;
        let is_answered = |address: &Address| {
            self.admission.peers.connected().any(|peer| {
                let advertised = Some(&peer.hello().process.address);
                [advertised, peer.dialled_address.as_ref()].contains(&Some(address))
                    || address.socket() == Some(peer.socket)
            })
        };

        let others = own.join.iter().filter(|address| **address != own.hello.process.address);
        let unanswered: Vec<&str> =
            others.filter(|address| !is_answered(address)).map(Address::as_str).collect();
        (!unanswered.is_empty()).then(|| format!("it gets no answer from {}", unanswered.join(", ")))
    }

    /// Returns whether the current check should send the leader a join request.
    fn needs_join_request(&self, own_role: OwnMemberRole, raft: &Raft) -> bool {
        if own_role == OwnMemberRole::NonMember || self.join.is_stranded() {
            return true;
        }

        // A node that has moved records its new address. It waits while it is still asking the voters whether its
        // data directory is stale, because it may yet turn out to be a copy.
        let leads = raft.soft_state().role == RoleKind::Leader;
        if self.admission.advertises_new_address()
            && !raft.is_in_startup_check()
            && self.address_evidence().may_record_own_address(leads)
        {
            return true;
        }

        let asks_periodically = raft.configuration().is_static() || own_role == OwnMemberRole::Learner;
        asks_periodically && self.join.checks.is_multiple_of(CHECKS_PER_LIST_REQUEST)
    }

    /// Logs that `received` of the `total` bytes of a snapshot have arrived.
    fn log_snapshot_progress(&mut self, received: u64, total: u64) {
        let id = self.node_id();
        let message =
            format!("node {id} is receiving a snapshot: {} of {} MiB", received / MIB, total.div_ceil(MIB));
        self.join.log_progress(self.now_tick, JoinLogTopic::Snapshot, message);
    }

    /// Returns whether this node has at least the role that it requests, in a cluster whose id it knows.
    fn has_wanted_role(&self, own_role: OwnMemberRole) -> bool {
        let wanted = match self.join.wanted_role {
            JoinerWantedRole::Copy => OwnMemberRole::Learner,
            JoinerWantedRole::Vote { .. } => OwnMemberRole::Voter,
        };
        own_role >= wanted && self.cluster_id().is_some()
    }

    /// Returns this node's role in its newest configuration.
    fn own_role(&self, raft: &Raft) -> OwnMemberRole {
        if raft.configuration().has_vote(self.admission.incarnation()) {
            OwnMemberRole::Voter
        } else if raft.is_in_configuration() {
            OwnMemberRole::Learner
        } else {
            OwnMemberRole::NonMember
        }
    }

    /// Builds the request that asks the leader to add this node, or to update its entry.
    pub(super) fn own_join_request(&self, raft: &Raft) -> JoinRequest {
        JoinRequest {
            incarnation: self.admission.incarnation(),
            address: self.admission.local.hello.process.address.clone(),
            wanted_role: self.join.wanted_role,
            // A node with a log says which cluster that log belongs to, so that the leader can refuse a foreign log.
            origin: raft.is_bootstrapped().then(|| raft.configuration().origin),
        }
    }

    /// Sends the leader a join request, or asks for the member list if `joiner` is `None`. A node outside the
    /// configuration also looks for the leader among its connected peers.
    fn poll_leader(&self, joiner: Option<JoinRequest>, effects: &mut impl MembershipEffects) {
        let connected = self.admission.peers.connected().map(|contact| contact.socket);
        let is_outside = !self.admission.log.newest.contains_incarnation(self.admission.incarnation());
        effects.send_to_leader(RequestToLeader {
            joiner,
            peer_sockets: if is_outside { connected.collect() } else { Default::default() },
        });
    }

    /// Handles the leader's response to a [`RequestToLeader`].
    pub fn on_leader_response(
        &mut self,
        response: LeaderResponse,
        raft: &Raft,
        effects: &mut (impl MembershipEffects + ReplicaEffects),
    ) {
        match response {
            LeaderResponse::Refused(AdminError::Retired { is_vacant: true, .. }) => {
                let why = "replaced by another data directory, which no longer answers";
                effects.record_stale_directory(why);
                self.fault = Some(StopReason::StaleDirectory(format!(
                    "the data directory was {why}; start the node again, and it is rebuilt from the other members"
                )));
            }
            LeaderResponse::Members(members) => self.on_member_list(&members, raft, effects),
            LeaderResponse::Refused(error) => self.on_join_refused(&error, raft),
        }
    }

    /// Handles the member list, which begins the join of a non-member and ends the join of a new voter.
    fn on_member_list(&mut self, members: &Members, raft: &Raft, effects: &mut impl MembershipEffects) {
        match self.own_role(raft) {
            OwnMemberRole::NonMember if !self.join.is_joining => self.begin_join(members, raft, effects),
            OwnMemberRole::Voter if self.join.is_joining => self.finish_join(members),
            OwnMemberRole::NonMember | OwnMemberRole::Learner | OwnMemberRole::Voter => {}
        }
    }

    /// Sends the first join request, now that the leader has reported its `members`.
    fn begin_join(&mut self, members: &Members, raft: &Raft, effects: &mut impl MembershipEffects) {
        let id = self.node_id().0;
        self.join.is_joining = true;

        // The command line may still say "replace node X" from an earlier join. If this node's id already votes, that
        // replacement is complete. Any node X has then joined since, and must stay.
        if has_vote(members, id) && self.join.wanted_role != JoinerWantedRole::Copy {
            self.join.wanted_role = JoinerWantedRole::Vote { replacing: None };
        }

        let message = format!("node {id} {}", describe_incarnation_replacement(members, id));
        self.join.log_progress(self.now_tick, JoinLogTopic::Started, message);
        self.poll_leader(Some(self.own_join_request(raft)), effects);
    }

    /// Ends the join of a node that has become a voter, and logs the outcome.
    fn finish_join(&mut self, members: &Members) {
        let id = self.node_id().0;
        self.join.is_joining = false;

        let tolerates =
            members.tolerates.map(|count| format!("; of {} voters {count} may fail", members.voters()));
        let message = format!("node {id} votes{}", tolerates.unwrap_or_default());
        self.join.log_progress(self.now_tick, JoinLogTopic::Finished, message);

        if let JoinerWantedRole::Vote { replacing: Some(NodeId(other)) } = self.join.configured_role
            && other != id
            && has_vote(members, other)
        {
            tracing::info!(
                "node {other} stays: `NodeOptions::replacing` applies only to a node that joins as an additional member"
            );
        }
    }

    /// Handles the leader's refusal of a request. Logs a temporary refusal, and stops the node on a permanent refusal.
    fn on_join_refused(&mut self, error: &AdminError, raft: &Raft) {
        let id = self.admission.incarnation().id;
        let dir = &self.dir;
        let now = self.now_tick;

        // A member that has its role and a leader asks only to record a new address, and must not turn unready for it.
        let own_role = self.own_role(raft);
        let is_settled = self.has_wanted_role(own_role) && !self.join.is_stranded();

        // A temporary refusal returns from within the match. A permanent refusal yields the message with which the node
        // stops.
        let why_removed = match error {
            AdminError::NotLeader { .. } => return,
            // The response is late, or concerns a new address.
            AdminError::UnderWay { .. } if is_settled || own_role == OwnMemberRole::Voter => return,
            AdminError::UnderWay { waits_for } => {
                let message = format!("node {id} is joining: its leader first waits for {waits_for}");
                return self.join.log_progress(now, JoinLogTopic::Waiting, message);
            }
            // The cluster has replaced this data directory. A static configuration does not identify its cluster,
            // so it may also be foreign.
            AdminError::Retired { .. } if raft.configuration().is_static() => {
                format!(
                    "this directory is another cluster's, or was replaced: keep it, and start node {id} with its own, or with a new one \
                 in place of {dir}"
                )
            }
            AdminError::Retired { disk, .. } => format!(
                "disk {} of node {id} was replaced by another directory; if that was a mistake, stop the other process with this \
                 id, and start this one again after ten seconds; otherwise start it with a new directory in place of {dir}, and \
                 with `NodeOptions::join`",
                DiskIdPrefix::of(*disk)
            ),
            // An operator has removed this node id, and closed it to new joins.
            AdminError::Closed { .. } => format!(
                "node {id} was removed by an operator; to add it again, use `Clerk::allow_member` for {id}, then start it with a new \
                 directory in place of {dir}, and with `NodeOptions::join`"
            ),
            // The leader takes this node's log for another cluster's. If this node has met peers, their handshakes
            // decide whether it stops. Otherwise the leader's word is the only evidence.
            AdminError::Foreign if self.has_met_no_peer() => {
                return self.stop_for_wrong_cluster();
            }
            // Another incarnation has this node's id, but has been silent for a while. The join only needs time.
            AdminError::Taken { heard_ms, .. } if *heard_ms > RUNNING_MEMBER_SILENCE_MS_MAX => {
                let message = format!(
                    "node {id} can join once the node with its previous data directory has been silent for 20 of the longest election timeouts: \
                     10 s by default"
                );
                return self.join.log_progress(now, JoinLogTopic::Waiting, message);
            }
            AdminError::Refused(_) if is_settled => {
                let message = format!("node {id} cannot update its entry among the members: {error}");
                return self.join.log(now, JoinLogTopic::Failure, message);
            }
            AdminError::Foreign
            | AdminError::NoMajority { .. }
            | AdminError::LastVoter
            | AdminError::Taken { .. }
            | AdminError::Refused(_) => {
                return self.join.log_progress(
                    now,
                    JoinLogTopic::Failure,
                    format!("node {id} is not let in yet: {error}"),
                );
            }
        };

        self.fault = Some(StopReason::Removed(why_removed));
    }

    /// Returns whether this node has no record of any peer's handshake, admitted or refused.
    fn has_met_no_peer(&self) -> bool {
        self.admission.peers.iter().all(|(_, peer)| peer.contact.is_none() && peer.last_refusal.is_none())
    }

    /// Returns whether nodes of another cluster respond in place of so many voters that the rest are not a quorum.
    fn foreign_peers_prevent_quorum(&self, raft: &Raft) -> bool {
        raft.is_bootstrapped() && !raft.configuration().is_quorum(|voter| !self.is_foreign_peer(voter.id))
    }

    /// Returns whether the node that answers as `id` was recently refused for belonging to another cluster.
    fn is_foreign_peer(&self, id: NodeId) -> bool {
        let Some(peer) = self.admission.peers.get(id) else { return false };
        let Some(refusal) = peer.last_refusal else { return false };
        refusal.cause == HandshakeRefusalCause::OtherCluster
            && self.now_tick < refusal.tick + RECENT_HANDSHAKE_REFUSAL_TICKS
    }

    /// Stops this node because its data directory belongs to another cluster than its peers.
    fn stop_for_wrong_cluster(&mut self) {
        self.fault = Some(StopReason::WrongCluster(format!(
            "{} belongs to another cluster than the nodes at the addresses that this one was given, and nothing was touched: keep \
             the directory until you know which of the two is the right one",
            self.dir
        )));
    }

    /// Deletes the files that were set aside (*quarantined*) before the leader rebuilt this node, provided that the
    /// node has the log of the same cluster again, with the same history. The node must know its cluster id.
    fn maybe_delete_quarantine(&self, raft: &Raft, effects: &mut impl MembershipEffects) {
        let Some(QuarantinedFiles { cluster_id, duplicate_of, committed }) = self.quarantine else { return };
        let is_of_this_cluster = cluster_id == self.cluster_id();
        let has_their_writes =
            committed.is_some_and(|(index, leadership)| raft.has_committed(index, leadership));

        if (is_of_this_cluster && has_their_writes) || duplicate_of == self.cluster_id() {
            effects.delete_quarantine();
        } else if is_of_this_cluster {
            tracing::error!(
                dir = %self.dir,
                "the files in `damaged` stay: their last committed entry is not known to be in this cluster's log; after a \
                 rollback they may hold the last copy of acknowledged writes, so export them before you delete them"
            );
            effects.keep_quarantine();
        } else {
            tracing::warn!(
                dir = %self.dir,
                "the files in `damaged` stay: they are not known to be of this cluster; delete them once you \
                 have checked the data, because they keep this node from being rebuilt after damage"
            );
        }
    }
}

/// Returns whether `members` lists node `id` as a voter.
fn has_vote(members: &Members, id: u64) -> bool {
    members.get(id).is_some_and(|member| member.role == MemberRole::Voter)
}

/// Describes, for the log, whether a node with a new data directory replaces an earlier incarnation.
fn describe_incarnation_replacement(members: &Members, id: u64) -> String {
    if let Some(member) = members.get(id)
        && let Some(disk) = member.disk
        && disk != LOST_MEMBER_PLACEHOLDER_DISK_ID
    {
        let silent = match member.heard_ms {
            Some(ms) => format!(", silent for {} s", ms / 1_000),
            None => String::new(),
        };
        return format!(
            "has an empty directory and its cluster has a log: it takes the place of disk {}{silent}",
            DiskIdPrefix::of(disk)
        );
    }

    "joins a cluster that exists".into()
}

#[cfg(test)]
mod tests {
    use raftmap_storage::types::DiskId;

    use super::*;
    use crate::wire::members::MemberStatus;

    #[test]
    fn the_join_message_of_a_new_data_directory_names_the_replaced_disk() {
        let check = |disk, heard_ms, message: &str| {
            let member = MemberStatus { id: 3, disk, heard_ms, ..MemberStatus::default() };
            let members = Members { members: vec![member], ..Members::default() };
            let logged_topic = describe_incarnation_replacement(&members, 3);
            assert!(logged_topic.ends_with(message), "{logged_topic}");
        };
        let disk = Some(DiskId([0xd3; 16]));
        check(disk, Some(41_234), "it takes the place of disk d3d3d3d3, silent for 41 s");
        check(disk, None, "it takes the place of disk d3d3d3d3");
        check(Some(LOST_MEMBER_PLACEHOLDER_DISK_ID), None, "joins a cluster that exists");
        check(None, None, "joins a cluster that exists");
        assert_eq!(describe_incarnation_replacement(&Members::default(), 3), "joins a cluster that exists");
    }

    #[test]
    fn join_progress_is_logged_at_most_once_per_interval_unless_its_topic_changes() {
        let mut join = JoinState::new(JoinerWantedRole::Copy, false);
        let mut log = |now, topic, message: &str| {
            join.log_progress(now, topic, message.into());
            join.last_logged[&topic].message.clone()
        };
        log(0, JoinLogTopic::Snapshot, "1 MiB");
        assert_eq!(log(100, JoinLogTopic::Snapshot, "2 MiB"), "1 MiB");
        assert_eq!(log(JOIN_PROGRESS_LOG_INTERVAL_TICKS, JoinLogTopic::Snapshot, "3 MiB"), "3 MiB");
        assert_eq!(
            log(JOIN_PROGRESS_LOG_INTERVAL_TICKS, JoinLogTopic::Failure, "no majority"),
            "no majority"
        );
    }

    /// The leader answers so while it tries a wrong address again and again.
    #[test]
    fn a_refusal_that_alternates_with_a_wait_is_logged_once_in_each_join() {
        let mut join = JoinState::new(JoinerWantedRole::Copy, false);
        for now in (0..5_000).step_by(200) {
            join.log_progress(now, JoinLogTopic::Waiting, "waiting for an answer".into());
            join.log_progress(now, JoinLogTopic::Failure, "no answer".into());
            assert_eq!(join.last_logged[&JoinLogTopic::Failure].logged_tick, 0);
            assert_eq!(join.waits_for.as_deref(), Some("no answer"));
        }

        join.log_progress(5_000, JoinLogTopic::Started, "joins".into());
        join.log_progress(5_000, JoinLogTopic::Failure, "no answer".into());
        assert_eq!(join.last_logged[&JoinLogTopic::Failure].logged_tick, 5_000);
    }

    #[test]
    fn a_lasting_refusal_is_logged_once_and_one_that_returns_after_a_minute_again() {
        let mut join = JoinState::new(JoinerWantedRole::Copy, false);
        let mut refuse = |now| {
            join.log(now, JoinLogTopic::Failure, "no answer".into());
            join.last_logged[&JoinLogTopic::Failure].logged_tick
        };
        for now in (0..=20_000).step_by(1_000) {
            assert_eq!(refuse(now), 0);
        }
        assert_eq!(refuse(26_000), 26_000);
    }
}
