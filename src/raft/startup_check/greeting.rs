//! Greetings: whenever two members are connected each calls the other, and is greeted with what that one knows
//! of its disk. Who cannot show as much runs from an older copy, or its disk has lost something: it says
//! nothing more.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftmap_storage::types::{Index, NodeId, Position, Term};

use super::remembered::{Known, Memories, Shown, Start};
use super::wait::StartupCheck;
use crate::raft::Version;
use crate::raft::core::Core;
use crate::raft::membership::configuration::Incarnation;
use crate::raft::message::Body;
use crate::raft::ready::Forgot;
use crate::raft::{Next, Raft, Role};

/// The answer to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Greeting {
    /// Who has called: other starts of that disk do not listen.
    pub to: Start,
    /// The last entry of the greeter's log.
    pub last: Position,
    /// Who votes by its newest configuration, and who does still.
    pub voters: Vec<Incarnation>,
    /// What it knows of the caller's disk, where that could be filled anew.
    pub known: Option<Known>,
}

/// What a core knows from greetings, and for those that it gives.
#[derive(Debug, Default)]
pub(in crate::raft) struct Greetings {
    /// The roll call of this start, for as long as it matters.
    startup_check: Option<StartupCheck>,
    /// In terms up to here this disk may have given a vote that it does not know of.
    spent: Term,
    /// Who was called and has not greeted yet; at most as many as were met.
    called: BTreeSet<NodeId>,
    /// What the others' disks have shown.
    pub(in crate::raft) others: Memories,
}

impl Core {
    /// Only who speaks the second protocol can be greeted, and a node alone has nobody to ask.
    pub(in crate::raft) fn begin_roll_call(&mut self) {
        let asks = self.config.max_protocol.has_dynamic_membership()
            && self.has_begun()
            && !self.other_voters().is_empty();
        self.greetings.startup_check = asks.then(|| StartupCheck::new(self.config.startup_check()));
    }

    /// Whether others are still to tell what this disk may have forgotten: until then it says nothing else.
    pub(in crate::raft) fn is_in_startup_check(&self) -> bool {
        self.greetings.startup_check.as_ref().is_some_and(|call| call.is_open)
    }

    /// Whether a log that ends in `last` has all that this disk may have lost.
    pub(in crate::raft) fn supports(&self, last: Position) -> bool {
        self.greetings.startup_check.as_ref().is_none_or(|call| call.supports(last))
    }

    /// Whether this disk can know for whom it has voted in its term.
    pub(in crate::raft) fn knows_its_vote(&self) -> bool {
        self.term() > self.greetings.spent
    }

    /// This log equals a leader's up to `matched`, and everything up to `commit` is committed.
    pub(in crate::raft) fn holds_all(&mut self, matched: Index, commit: Index) {
        if self.greetings.startup_check.is_some()
            && commit <= matched
            && self.log.term_at(commit) == Some(self.term())
        {
            self.greetings.startup_check = None;
        }
    }

    /// How far heartbeats tell of commits. Followers remember that of this disk, so it must be on it.
    pub(in crate::raft) fn vouches_for(&self, committed: Index) -> Index {
        if self.config.max_protocol.has_dynamic_membership() {
            committed.min(self.disk.durable())
        } else {
            committed
        }
    }

    /// A leader's heartbeat has told of `commit`. At the first level it may be one that does not vouch for that.
    pub(in crate::raft) fn remember_leader(&mut self, leader: Incarnation, commit: Index) {
        if self.configurations.settled(self.committed).cluster_version.has_dynamic_membership() {
            self.memories_with(leader).led(leader, commit);
        }
    }

    /// A disk that was empty when it was connected has never called.
    fn memories_with(&mut self, incarnation: Incarnation) -> &mut Memories {
        let (others, configuration) = (&mut self.greetings.others, self.configurations.newest().1);
        if !others.knows(incarnation) {
            others.called(incarnation, Start::default(), |id| configuration.disk_of(id).is_some());
        }
        others
    }

    /// Whether a member is still to tell what it knows of this disk: before that its other words are not heard.
    pub(in crate::raft) fn awaits_greeting(&self, from: NodeId) -> bool {
        self.greetings.called.contains(&from)
    }

    fn call(&mut self, other: NodeId) {
        self.greetings.called.insert(other);
        self.send(other, Body::Call { start: self.config.start });
    }

    /// Whether a node greets those who call it.
    fn greets(&self, id: NodeId) -> bool {
        self.met.get(&id).is_none_or(|met| met.max_protocol.has_dynamic_membership())
    }
}

impl Raft {
    /// A member has said hello from this disk, connected at `address`, and speaks protocols up to `max_protocol`.
    /// Before all voters speak another level than the first, no configuration names disks.
    ///
    /// No [`Body::Call`] of an earlier connection may be stepped after this. Starts on a full disk count alike, so
    /// a dead one's call would pass for a copy's, and the living one would be filled anew for nothing.
    pub fn met(&mut self, incarnation: Incarnation, max_protocol: Version, address: SocketAddr) {
        self.remember_followers();
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&incarnation.id)
        {
            peer.reconnected = true;
        }
        let core = &mut self.core;
        core.met(incarnation, max_protocol, address);
        core.greetings.others.connected(incarnation);
        if core.config.max_protocol.has_dynamic_membership()
            && core.has_begun()
            && core.met.contains_key(&incarnation.id)
            && core.greets(incarnation.id)
        {
            core.call(incarnation.id);
        }
    }

    /// Whether this start still waits for voters' greetings.
    pub fn is_in_startup_check(&self) -> bool {
        self.core.is_in_startup_check()
    }

    /// Who runs from this disk since `start` calls.
    pub(in crate::raft) fn greet(&mut self, from: Incarnation, start: Start) {
        self.remember_followers();
        let core = &mut self.core;
        let can_be_filled =
            core.configurations.settled(core.committed).cluster_version.has_dynamic_membership();
        let known = core.greetings.others.of(from, start).filter(|_| can_be_filled);
        let configuration = core.configurations.newest().1;
        core.greetings.others.called(from, start, |id| configuration.disk_of(id).is_some());
        let voters = configuration.voters().chain(configuration.outgoing()).collect();
        let greeting = Greeting { to: start, last: core.log.last(), voters, known };
        core.send(from.id, Body::Greeting(Box::new(greeting)));
        // Elsewhere nobody else notices what a disk has lost.
        if can_be_filled && let Role::Leader(leader) = &mut self.role {
            leader.begin_anew(core, from);
        }
    }

    /// What a leader's followers have shown stays known after its reign.
    pub(in crate::raft) fn remember_followers(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let (term, committed) = (self.core.term(), self.core.committed);
        for (incarnation, held) in leader.shown() {
            self.core.memories_with(incarnation).followed(incarnation, term, held.min(committed));
        }
    }

    /// The answer to our call.
    pub(in crate::raft) fn greeted(&mut self, by: Incarnation, term: Term, greeting: &Greeting) {
        let core = &mut self.core;
        if greeting.to != core.config.start {
            return; // it was for another start
        }
        core.greetings.called.remove(&by.id);
        let shown = Shown { term: core.term(), vote: core.hard_state.vote, last: core.log.last() };
        if let Some(loss) = greeting.known.and_then(|known| known.missing(by.id, shown)) {
            sometimes!("a node was told that its disk has forgotten something");
            core.ready.forgot = Some(Forgot { by: by.id, loss });
            return;
        }
        if let Some(call) = &mut core.greetings.startup_check {
            call.greeted(by, term, greeting.last, &greeting.voters);
        }
        self.end_roll_call();
    }

    /// Once a tick.
    pub(in crate::raft) fn tend_greetings(&mut self) {
        let core = &mut self.core;
        if core.now.is_multiple_of(u64::from(core.config.heartbeat_ticks)) {
            core.greetings.called.clone().into_iter().for_each(|other| core.call(other));
        }
        self.end_roll_call();
        let (is_led, core) = (self.soft_state().leader.is_some(), &mut self.core);
        let (now, patience) = (core.now, core.config.longest_log_counts());
        if let Some(call) = core.greetings.startup_check.as_mut().filter(|call| !call.is_open) {
            if is_led {
                call.until = now + patience;
            } else if now >= call.until {
                core.greetings.startup_check = None;
            }
        }
    }

    /// Takes part from now on, if every voter has greeted this node or had its time.
    fn end_roll_call(&mut self) {
        let core = &mut self.core;
        let Some(call) = core.greetings.startup_check.as_ref().filter(|call| call.is_open) else { return };
        if core.now < call.until && call.waits(core.incarnation(), core.configuration(), |id| core.greets(id))
        {
            return;
        }
        let (highest, until) = (call.term, core.now + core.config.longest_log_counts());
        if let Some(call) = &mut core.greetings.startup_check {
            (call.is_open, call.until) = (false, until);
        }
        core.greetings.spent = highest;
        if highest > core.term() {
            self.become_next(Next::WatchRequest { term: highest, leader: None });
        }
    }
}
