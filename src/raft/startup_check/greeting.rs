//! The exchange of greetings, by which a node finds out whether its data directory is stale.
//!
//! Raft assumes that a node never forgets a vote or an acknowledged entry. A directory that was restored from an old
//! copy breaks that assumption, and only the node's peers can notice. So whenever two members connect:
//!
//! 1. Each sends the other a `GreetingRequest` ([`Raft::on_peer_connected`]), and ignores the peer's other messages
//!    until it has the answer.
//! 2. The peer answers with a [`Greeting`], which says what it [remembers](super::remembered) of the requester's
//!    directory ([`Raft::send_greeting`]).
//! 3. The requester compares that with what it has ([`Raft::on_greeting`]). If it has less, it tells the
//!    surrounding code to stop the node.
//!
//! # The startup check
//!
//! After a restart, a node also waits for the greetings of all voters before it takes part in Raft. The field
//! `startup_check` passes through three states, in this order:
//!
//! 1. **Waiting** (`Some`, with `is_open`). The node collects greetings, and ignores all other Raft messages. The wait
//!    ends when every voter has greeted, or at the tick `until`.
//! 2. **Vote restriction** (`Some`, without `is_open`). The node takes part in Raft, but supports no candidate whose
//!    log is behind the longest log in any greeting. The restriction ends when the node holds every committed entry, or
//!    at the tick `until`, which moves on for as long as there is a leader.
//! 3. **Done** (`None`).
//!
//! A [suspect](super::suspicion) node leaves neither of the first two states by a timeout.
//!
//! [`wait`](super::wait) decides whose greetings are still missing. In this file, the methods of `RaftCore` need no
//! knowledge of the node's role, and the methods of `Raft` handle the events that may read or change the role.
//!
//! # Terms
//!
//! - A *run* is one process of a node, from its start to its exit. Its `NodeRunId` consists of a *boot counter*, which
//!   the data directory stores and each start raises, and a random number. `config.start` is the id of this node's run.
//! - An [`Incarnation`] is a node id together with the id of one data directory.
//! - `core.hellos` has the [hellos](crate::raft) of the peers.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftmap_storage::types::{Index, NodeId, Position, Term};
use serde::{Deserialize, Serialize};

use super::remembered::{
    DetectedDataLoss, NodeRunId, RememberedPeerProgress, RememberedPeers, ReportedDirectoryState,
};
use super::suspicion::Suspicion;
use super::wait::StartupCheck;
use super::witness::{Witnessed, WitnessedMembers};
use crate::raft::core::RaftCore;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::MessageBody;
use crate::raft::ready::StaleDirectoryReport;
use crate::raft::{Leadership, Raft, RaftRole, RoleTransition};

/// The response to a `GreetingRequest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// The run that sent the `GreetingRequest`. Other runs from the same data directory ignore this greeting.
    pub to: NodeRunId,
    /// The last entry of the sender's log.
    pub last: Position,
    /// The incoming and outgoing voters in the sender's newest configuration.
    pub voters: Vec<Incarnation>,
    /// What the sender remembers of the requester's data directory. Set only if the configuration allows a stale
    /// directory to be rebuilt.
    pub known: Option<RememberedPeerProgress>,
    /// The part that needs protocol 7.
    pub testimony: Option<Testimony>,
}

/// What a greeting says about old copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Testimony {
    /// What the members have witnessed of the requester's data directory.
    pub seen: Witnessed,
    /// Whether the sender is *intact*: it is not suspect, and has known a leader since it last was, or since its start.
    /// Until then, the peer that would make it suspect may be yet to come.
    pub is_intact: bool,
    /// The sender's run, unless its directory is suspect or has not stored the run's boot counter.
    pub run: Option<NodeRunId>,
    /// The leadership that wrote the sender's last entry.
    pub last_leadership: Option<Leadership>,
    /// The checksum of that entry, if it is in memory.
    pub last_checksum: Option<u32>,
}

/// A node's state for sending and receiving greetings.
#[derive(Debug, Default)]
pub(in crate::raft) struct StartupCheckState {
    /// This run's startup check, for as long as it restricts the node.
    pub(super) startup_check: Option<StartupCheck>,
    /// The highest term in which this node may have cast a vote that its data directory has lost.
    pub(super) lost_votes_through: Term,
    /// The peers that were sent a `GreetingRequest` and have not responded yet.
    awaited_peers: BTreeSet<NodeId>,
    /// What this node remembers of its peers' data directories.
    pub(in crate::raft) others: RememberedPeers,
    /// What the members have witnessed of each other's data directories.
    pub(super) witnessed: WitnessedMembers,
    /// Whether one of those records has gained a run since they were last read.
    pub(super) has_new_run: bool,
    /// Whether this run has known a leader since it was last made suspect.
    pub(super) has_known_leader: bool,
    /// Why this node is suspect, until it is cleared.
    pub(super) suspicion: Option<Suspicion>,
    /// The highest boot counter for which this run has been made suspect.
    pub(super) forgotten_starts_through: u64,
    /// Whether the data directory has stored this run's boot counter.
    pub(super) is_run_counted: bool,
}

impl RaftCore {
    /// Starts the startup check. The check is skipped if this node's log is empty, or if there is no other voter.
    pub(in crate::raft) fn begin_startup_check(&mut self) {
        let needs_check = self.is_bootstrapped() && !self.other_voters().is_empty();
        self.greetings.startup_check =
            if needs_check { Some(StartupCheck::new(self.config.startup_check_timeout())) } else { None };
    }

    /// Returns whether the startup check is still waiting for greetings. Until it ends, the node ignores all other Raft
    /// messages.
    pub(in crate::raft) fn is_in_startup_check(&self) -> bool {
        self.greetings.startup_check.as_ref().is_some_and(|check| check.is_open)
    }

    /// Returns whether a log that ends in `last` has every entry that this node may have lost. Always true once the
    /// startup check no longer restricts the node.
    pub(in crate::raft) fn covers_longest_log(&self, last: Position) -> bool {
        self.greetings.startup_check.as_ref().is_none_or(|check| check.covers_longest_log(last))
    }

    /// Returns whether this node can be sure of how it voted in its current term.
    pub(in crate::raft) fn is_vote_certain(&self) -> bool {
        self.term() > self.greetings.lost_votes_through
    }

    /// Lifts the vote restriction if this log holds every committed entry, so that nothing it may have lost matters any
    /// more. `matched` is the index up to which the log matches the leader's, and `commit` is the leader's commit
    /// index.
    ///
    /// For example, a leader that was just elected may report commit index 80, although its predecessor committed 90.
    /// The index is up to date only once it points to an entry of the current term, so only then does it count.
    pub(in crate::raft) fn maybe_lift_vote_restriction(&mut self, matched: Index, commit: Index) {
        if self.greetings.startup_check.is_some()
            && self.greetings.suspicion.is_none()
            && commit <= matched
            && self.log.term_at(commit) == Some(self.term())
        {
            self.greetings.startup_check = None;
        }
    }

    /// Returns the commit index to put in heartbeats, capped at what is durable on this node.
    ///
    /// Followers can commit index 90 while the leader has synced only 88. If the leader announced 90 and then crashed,
    /// the followers would remember that it held 90, and would wrongly report its directory as stale.
    pub(in crate::raft) fn durable_commit_index(&self, committed: Index) -> Index {
        committed.min(self.disk.durable_index())
    }

    /// Remembers that `leader` holds the log up to `commit`, the commit index in its heartbeat. Does nothing under a
    /// static configuration, where a stale directory cannot be rebuilt.
    pub(in crate::raft) fn remember_leader_log(&mut self, leader: Incarnation, commit: Index) {
        if self.configurations.newest_irrevocable(self.committed).has_disk_ids() {
            self.peers_with_record(leader).record_peer_leader_commit(leader, commit);
        }
    }

    /// Returns the remembered peers, after adding a record for `incarnation` if there is none. A record can be missing
    /// because a node whose log was empty when it connected never sent a `GreetingRequest`.
    fn peers_with_record(&mut self, incarnation: Incarnation) -> &mut RememberedPeers {
        let others = &mut self.greetings.others;
        let configuration = self.configurations.newest().1;
        if !others.has_record_of(incarnation) {
            others.on_greeting_request(incarnation, NodeRunId::default(), |id| {
                configuration.disk_of(id).is_some()
            });
        }
        others
    }

    /// Returns whether a peer's greeting is outstanding. The peer's other messages are ignored until the greeting
    /// arrives.
    pub(in crate::raft) fn awaits_greeting_from(&self, from: NodeId) -> bool {
        self.greetings.awaited_peers.contains(&from)
    }

    /// Sends a `GreetingRequest` to a peer, and records that its greeting is outstanding.
    pub(super) fn send_greeting_request(&mut self, other: NodeId) {
        self.greetings.awaited_peers.insert(other);
        self.send(other, MessageBody::GreetingRequest { start: self.config.start });
    }

    /// Returns the testimony for `peer`.
    fn testimony_for(&self, peer: Incarnation) -> Testimony {
        let is_suspect = self.greetings.suspicion.is_some();
        let last = self.log.last().index;
        Testimony {
            seen: self.greetings.witnessed.get(&peer).copied().unwrap_or_default(),
            is_intact: !is_suspect && self.greetings.has_known_leader,
            run: (self.greetings.is_run_counted && !is_suspect).then_some(self.config.start),
            last_leadership: self.leaderships.at(last),
            last_checksum: self.log.checksum_in_memory(last),
        }
    }

    /// Checks, as the leader, that a peer's `last` entry is not one that this leadership has written and forgotten. That
    /// happens to a process that is resumed from a snapshot of its memory.
    fn find_forgotten_entry(&self, last: Position, testimony: Testimony) -> Option<DetectedDataLoss> {
        let own = self.leaderships.at(self.log.last().index);
        let is_ours =
            last.term == self.term() && testimony.last_leadership == own && own != Some(Leadership::UNNAMED);
        let checksums = self.log.checksum_in_memory(last.index).zip(testimony.last_checksum);
        let differs =
            last.index > self.log.last().index || checksums.is_some_and(|(ours, theirs)| ours != theirs);
        (is_ours && differs).then_some(DetectedDataLoss::OwnEntry { entry: last })
    }
}

impl Raft {
    /// Records that `incarnation` has connected from `address`. Asks the peer for its greeting.
    ///
    /// After this call, the caller must not pass in a [`MessageBody::GreetingRequest`] from an earlier connection.
    /// Otherwise a healthy member could be rebuilt needlessly:
    ///
    /// 1. A peer sends a request, exits, and restarts.
    /// 2. The peer's disk is full, so it cannot store a higher boot counter. Its two runs have the same counter.
    /// 3. The old request arrives late. This node cannot tell that its run has ended, and takes that run for a second
    ///    running copy of the peer's directory.
    pub fn on_peer_connected(&mut self, incarnation: Incarnation, address: SocketAddr) {
        // Save what the peer acknowledged on its old connection. It may have restarted with less.
        self.remember_progress();
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&incarnation.id)
        {
            peer.reconnected = true;
        }
        if let RaftRole::Follower(follower) = &mut self.role {
            follower.on_peer_connected(incarnation.id);
        }

        let core = &mut self.core;
        core.record_hello(incarnation, address);
        core.greetings.others.on_connected(incarnation);

        // Ask for a greeting, unless this node's log is empty and so has nothing to lose. The peer's hello was not
        // recorded if too many peers are known.
        if core.is_bootstrapped() && core.hellos.contains_key(&incarnation.id) {
            core.send_greeting_request(incarnation.id);
        }
    }

    /// Returns whether the startup check is still waiting for voters' greetings.
    pub fn is_in_startup_check(&self) -> bool {
        self.core.is_in_startup_check()
    }

    /// Returns whether `peer` has yet to send its greeting on the current connection.
    pub fn awaits_greeting_from(&self, peer: NodeId) -> bool {
        self.core.awaits_greeting_from(peer)
    }

    /// Responds to a `GreetingRequest` that the run `start` of the peer `from` has sent.
    pub(in crate::raft) fn send_greeting(&mut self, from: Incarnation, start: NodeRunId) {
        self.remember_progress();

        // Under a static configuration a stale directory cannot be rebuilt, so the peer is told nothing about it.
        let core = &mut self.core;
        let can_be_rebuilt = core.configurations.newest_irrevocable(core.committed).has_disk_ids();
        let known = if can_be_rebuilt {
            core.greetings.others.remembered_progress_for_run(from, start)
        } else {
            None
        };

        // Note which run is connected now, and answer it.
        let configuration = core.configurations.newest().1;
        core.greetings.others.on_greeting_request(from, start, |id| configuration.disk_of(id).is_some());

        let voters = configuration.voters().chain(configuration.outgoing()).collect();
        let testimony = core.hellos.contains_key(&from.id).then(|| core.testimony_for(from));
        let greeting = Greeting { to: start, last: core.log.last(), voters, known, testimony };
        core.send(from.id, MessageBody::Greeting(Box::new(greeting)));

        // The peer must show again what it holds. Under a static configuration the leader keeps the progress instead, because
        // nothing else would detect a follower's data loss.
        if can_be_rebuilt && let RaftRole::Leader(leader) = &mut self.role {
            leader.reset_progress(core, from);
        }
    }

    /// Copies a leader's knowledge of its followers into the remembered peers, which outlast its term. Does nothing in
    /// other roles.
    pub(in crate::raft) fn remember_progress(&mut self) {
        let RaftRole::Leader(leader) = &self.role else { return };
        let term = self.core.term();
        let committed = self.core.committed;

        // Remember only committed entries, because a later leader may rightly overwrite the others.
        for (incarnation, held) in leader.acknowledged_indexes() {
            self.core.peers_with_record(incarnation).on_response(incarnation, term, held.min(committed));
        }
    }

    /// Handles the greeting that the peer `by`, which is in `term`, has sent in response to this node's
    /// `GreetingRequest`.
    pub(in crate::raft) fn on_greeting(&mut self, by: Incarnation, term: Term, greeting: &Greeting) {
        let core = &mut self.core;
        if greeting.to != core.config.start {
            return; // addressed to another run of this node
        }
        core.greetings.awaited_peers.remove(&by.id);

        // Compare what the peer remembers (`known`) with what this node's data directory has (`shown`). A loss is
        // reported in `ready.forgot`, upon which the surrounding code stops the node.
        let shown =
            ReportedDirectoryState { term: core.term(), vote: core.hard_state.vote, last: core.log.last() };
        let as_leader = greeting.testimony.filter(|_| matches!(self.role, RaftRole::Leader(_)));
        let forgotten = as_leader.and_then(|testimony| core.find_forgotten_entry(greeting.last, testimony));
        if let Some(loss) = greeting.known.and_then(|known| known.find_loss(by.id, shown)).or(forgotten) {
            sometimes!("a node was told that its data directory is stale");
            core.ready.forgot = Some(StaleDirectoryReport { by: by.id, loss });
            return;
        }

        if let Some(Testimony { seen, run, .. }) = greeting.testimony {
            core.witness(by, Witnessed { run: run.unwrap_or_default(), ..Witnessed::default() });
            self.compare_with_witness(by.id, seen);
        }

        if let Some(check) = &mut self.core.greetings.startup_check {
            check.on_greeting(by, term, greeting);
        }
        self.maybe_end_startup_wait();
    }

    /// Repeats unanswered greeting requests, and handles the timeouts of the startup check. Called once per tick.
    pub(in crate::raft) fn tick_startup_check(&mut self) {
        let core = &mut self.core;
        if core.now.is_multiple_of(u64::from(core.config.heartbeat_ticks)) {
            for other in core.greetings.awaited_peers.clone() {
                core.send_greeting_request(other);
            }
        }

        self.core.greetings.has_known_leader |= self.leader().is_some();
        self.ask_doubtful_peers_again();
        self.maybe_end_startup_wait();
        self.maybe_clear_suspicion();
        self.maybe_expire_vote_restriction();
    }

    /// Lifts the vote restriction once the node has been without a leader for too long. The only node with the longest
    /// log may have died.
    fn maybe_expire_vote_restriction(&mut self) {
        let has_leader = self.soft_state().leader.is_some();
        let core = &mut self.core;
        let Some(check) = &mut core.greetings.startup_check else { return };
        if check.is_open || core.greetings.suspicion.is_some() {
            return;
        }

        // Each tick with a leader restarts the timeout.
        if has_leader {
            check.until = core.now + core.config.vote_restriction_timeout();
        } else if core.now >= check.until {
            core.greetings.startup_check = None;
        }
    }

    /// Ends the wait if every voter has sent its greeting, or if the timeout has passed. The node then takes part in
    /// Raft.
    fn maybe_end_startup_wait(&mut self) {
        let core = &mut self.core;
        let Some(check) = core.greetings.startup_check.as_ref().filter(|check| check.is_open) else { return };
        let has_time_left = core.now < check.until;
        if has_time_left && check.has_outstanding_greeting(core.incarnation(), core.configuration()) {
            return;
        }
        if core.greetings.suspicion.is_some()
            && !check.voters_to_clear(core.incarnation(), core.configuration(), core.log.last()).is_empty()
        {
            return;
        }

        // Go from waiting to the vote restriction. From here on, `until` is the deadline of the restriction.
        let highest_term = check.term;
        let until = core.now + core.config.vote_restriction_timeout();
        if let Some(check) = &mut core.greetings.startup_check {
            check.is_open = false;
            check.until = until;
        }

        // A stale directory may have lost a vote in any term that a peer has reached. Until a later term begins,
        // `is_vote_certain` is false.
        core.greetings.lost_votes_through = core.greetings.lost_votes_through.max(highest_term);
        if highest_term > core.term() {
            self.apply_role_transition(RoleTransition::Follow { term: highest_term, leader: None });
        }
    }
}
