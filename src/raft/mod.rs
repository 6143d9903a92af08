//! Raft as pure steps: inputs in, one [`Ready`] out. No clock, file, socket, thread or random number inside.
//!
//! The host calls [`Raft::step`], [`Raft::tick`], [`Raft::propose`], [`Raft::read_index`] and what its disk
//! reports, in any order; then, while [`Raft::has_ready`], takes a [`Ready`] and carries it out from its
//! first field to its last. Sections refer to Ongaro's thesis, and where they say so to the Raft paper.
//!
//! # Invariants
//! They hold after every call; [`Raft::check_invariants`] checks them in every script, fuzz input and
//! simulated world.
//!
//! 1. No entry's term is above the node's term, and the terms of a log never go back.
//! 2. `snapshot <= committed`, `applied <= delivered <= committed <= last`; an entry at or below the commit
//!    index is never cut.
//! 3. `durable <= submitted <= last`, and nothing is said of an entry, a vote or a term before it is durable,
//!    except by a leader who sends entries that it does not count yet.
//! 4. A candidate and a leader have voted for themselves in their term; a vote once given stays for its term.
//! 5. Entries that are not on the heap are sealed or below the snapshot, and the heap tail is over its bound
//!    only by entries that are neither.
//! 6. A leader's own no-op is in its log, in its term. It commits by counting copies of entries of its own
//!    term alone, and counts itself only to its durable index.
//! 7. For each follower `matched < next`, `matched <= sent <= last`, and what is on its way fits the window.
//! 8. Reads wait only at a leader that has committed in its term, and each ends in `reads` or in
//!    `reads_failed`.
//! 9. Each configuration of a log may follow the one before it, and the newest counts, committed or not.
//! 10. A leader has at most one configuration above its commit index, and appends none before it has committed in its own term.
//! 11. A leader knows of everybody else whom the newest configuration names, and of nobody else.
//! 12. A leader has a vote in its newest configuration.
//! 13. An empty log has given no vote: of all that a leader says it keeps the term alone.
//! 14. Whoever was never given a vote holds nothing that is not committed.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod config;
mod core;
mod disk;
mod dispatch;
pub mod entry;
mod error;
mod log;
pub mod membership;
pub mod message;
mod queries;
mod quorum;
pub mod ready;
mod role;
mod startup_check;
mod status;
#[cfg(test)]
mod tests;
mod timer;
mod transitions;
mod validate;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::types::{Entry, Index, NodeId, Position, SnapshotId, Term};

pub use self::config::{Config, ConfigError, Restored};
pub use self::error::{ChangeError, ProposeError, ReadError, ReadIndexError};
use self::membership::configuration;
pub use self::membership::configuration::Incarnation;
pub use self::membership::version::Version;
pub use self::message::{Append, AppendOutcome, Body, Message, Outbound};
pub use self::queries::Lookup;
pub use self::ready::{BatchNumber, Contradiction, Forgot, ReadId, Ready, Regression, RoleKind, SoftState};
pub use self::role::tolerance::{Tolerance, VoterCheck};
pub use self::startup_check::greeting::Greeting;
pub use self::startup_check::remembered::{Known, Loss, Start};
pub use self::status::{PeerState, PeerStatus, Status};

use self::core::Core;
use self::entry::{Bootstrap, BootstrapError};
use self::membership::configuration::{ClusterUuid, Configuration};
use self::membership::request::{AdminError, AdminRequest};
use self::role::candidate::Campaign;
use self::role::follower::Follower;
use self::role::leader::Leader;
use self::timer::Timer;

/// Entries that are no longer on the heap, read back by another thread: the core never waits for it.
pub trait EvictedEntries {
    /// Entries from `from` on: at least that one, none beyond `through`, and no second one that takes the
    /// payloads beyond `bytes_max`. Their checksums hold. `None` where they are not here yet: they are being
    /// read then, and [`Raft::evicted_arrived`] says when to ask again.
    ///
    /// # Errors
    /// [`ReadError`] when the entry at `from` cannot be read. Never an empty answer in its place.
    fn read(
        &mut self,
        from: Index,
        through: Index,
        bytes_max: usize,
    ) -> Result<Option<Vec<Entry>>, ReadError>;
}

/// One member's protocol state.
#[derive(Debug)]
pub struct Raft {
    core: Core,
    role: Role,
    /// What the host was last told.
    told: SoftState,
    /// The configuration that the host knows of.
    told_configuration: Arc<Configuration>,
}

/// What belongs to a role goes when the role goes.
#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a node has one role, and the leader is on the path of every write"
)]
enum Role {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Leader),
}

/// What a role wants to be next. [`Raft::become_next`] makes it so, and nothing else does.
#[derive(Debug)]
enum Next {
    Stay,
    WatchRequest {
        term: Term,
        leader: Option<NodeId>,
    },
    PreCampaign,
    Campaign,
    /// As `Campaign`, and the leader wants it.
    TakeOver,
    Lead,
}

impl Raft {
    /// A follower with what its disk remembers. It hears of nobody yet.
    ///
    /// # Errors
    /// When a limit cannot work, or what was restored contradicts itself.
    pub fn new(config: Config, restored: Restored) -> Result<Self, ConfigError> {
        config.validate()?;
        restored.validate(config.id)?;
        let mut core = Core::new(config, restored);
        core.begin_roll_call();
        let timer = if core.is_alone() { Timer::at_once() } else { core.new_timer(None) };
        let follower = Follower::new(&core, None, timer);
        let told = SoftState { term: core.term(), leader: None, role: RoleKind::Follower };
        let told_configuration = core.configurations.newest().1.clone();
        Ok(Self { core, role: Role::Follower(follower), told, told_configuration })
    }

    /// The empty log of this node begins: it founds the cluster, together with the others that `bootstrap`
    /// names.
    ///
    /// # Errors
    /// When `bootstrap` is out of range.
    ///
    /// # Panics
    /// When the log has begun.
    pub fn bootstrap(&mut self, bootstrap: &Bootstrap) -> Result<(), BootstrapError> {
        assert!(!self.core.has_begun(), "a log begins once");
        let (entry, leader) = (bootstrap.entry()?, self.leader());
        self.core.begin(entry, Configuration::first(&bootstrap.voters));
        self.become_next(Next::WatchRequest { term: self.core.term(), leader });
        Ok(())
    }

    /// The cluster id for the first configuration of level 2, should this node append that.
    pub fn set_cluster_id(&mut self, id: Option<ClusterUuid>) {
        self.core.cluster_id = id;
    }

    /// No learner is promoted before all of these can be, in the same change. An empty list ends that.
    pub fn set_initial_voters(&mut self, voters: Vec<Incarnation>) {
        self.core.initial_voters = voters;
    }

    /// Whether the log has a beginning, by a bootstrap entry or a snapshot. Without one this node only waits
    /// for [`Self::found`] or a leader's snapshot.
    pub fn has_begun(&self) -> bool {
        self.core.has_begun()
    }

    /// One tick of the host's clock has passed.
    pub fn tick(&mut self) {
        let core = &mut self.core;
        core.now += 1;
        let next = match &mut self.role {
            Role::Follower(follower) => follower.tick(core),
            Role::PreCandidate(campaign) | Role::Candidate(campaign) => campaign.tick(core),
            Role::Leader(leader) => leader.tick(core),
        };
        self.become_next(next);
        self.tend_greetings();
    }

    /// In how many ticks the next one does something, 1 at least. The host may let the others wait for that one, and
    /// count them together.
    pub fn acts_in(&self) -> u32 {
        let ticks = match &self.role {
            Role::Follower(follower) => follower.acts_in(),
            Role::PreCandidate(_) | Role::Candidate(_) => 1,
            Role::Leader(leader) => leader.acts_in(&self.core),
        };
        ticks.max(1)
    }

    /// `message` has come from `from`, whose identity the host vouches for. What no member could mean is
    /// dropped and counted in [`Status::dropped`].
    pub fn step(&mut self, from: Incarnation, message: Message) {
        if !self.core.has_begun() && !validate::is_for_an_empty_log(&message.body) {
            return;
        }
        if !validate::is_plausible(&self.core, from, &message) {
            self.core.dropped += 1;
            return;
        }
        if let Body::Call { start } = message.body {
            return self.greet(from, start);
        }
        if let Body::Greeting(greeting) = &message.body {
            return self.greeted(from, message.term, greeting);
        }
        if self.core.is_in_startup_check() || self.core.awaits_greeting(from.id) {
            return; // whatever matters is said again
        }
        let Message { term, mut body } = message;
        if term < self.core.term() {
            return self.answer_the_past(from.id, &body);
        }
        if let Body::Vote { transfer, .. } = &mut body {
            *transfer &= self.core.configuration().names(from); // nobody hands over to who has left
        }
        if term > self.core.term() && self.adopts(term, &body) {
            self.become_next(Next::WatchRequest { term, leader: None });
        }
        let next = self.hear(from, term, body);
        self.become_next(next);
    }

    /// Takes `payload` into the log, if this node leads. The first byte is the entry's kind: see
    /// [`entry::command`]. The outcome is known when the entry at this index is applied: it is this one only
    /// if the term is, too.
    ///
    /// # Errors
    /// [`ProposeError`]: nothing was done.
    pub fn propose(&mut self, payload: Bytes) -> Result<Position, ProposeError> {
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leader) => leader.propose(&mut self.core, payload),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(ProposeError::NotLeader { leader })
            }
        }
    }

    /// Where this node leads, it hands over to another member: see the module `transfer_leadership`. Proposals are
    /// refused meanwhile. Returns whether there is anybody to hand over to.
    pub fn transfer_leadership(&mut self) -> bool {
        match &mut self.role {
            Role::Leader(leader) => leader.transfer_leadership(&mut self.core, None),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => false,
        }
    }

    /// Whether this node leads and is handing over. It ends after an election timeout, at the latest.
    pub fn is_transferring_leadership(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.is_transferring_leadership())
    }

    /// Appends a configuration behind the newest one, if this node leads. It counts at once; it stays if its entry
    /// is committed.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing was done.
    pub fn change(&mut self, next: &Configuration) -> Result<Position, ChangeError> {
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leader) => leader.change(&mut self.core, next),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(ChangeError::NotLeader { leader })
            }
        }
    }

    /// Does the next step towards what somebody wishes for. `Ok`: it is true, and committed. Ask again until
    /// then; what is true already changes nothing.
    ///
    /// # Errors
    /// [`AdminError`]: how far it is, or what stands in its way.
    pub fn admin_request(&mut self, admin_request: &AdminRequest) -> Result<(), AdminError> {
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leader) => leader.admin_request(&mut self.core, admin_request),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(AdminError::NotLeader { leader })
            }
        }
    }

    /// Whether entries may be written that only members of this version's level know, if this node leads.
    ///
    /// # Errors
    /// [`AdminError`]: who knows the first level alone, or what else the cluster waits for.
    pub fn is_raised(&self) -> Result<(), AdminError> {
        match &self.role {
            Role::Leader(leader) => leader.is_raised(&self.core),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(AdminError::NotLeader { leader: self.leader() })
            }
        }
    }

    /// What a change of members that is under way waits for, in words, if this node leads.
    pub fn waits_for(&self) -> Option<String> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.waits_for(&self.core)
    }

    /// The configuration, committed or not: without members, where the log is empty.
    pub fn configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.newest().1
    }

    /// The newest configuration that cannot be taken back.
    pub fn settled_configuration(&self) -> &Arc<Configuration> {
        self.core.configurations.settled(self.core.committed)
    }

    /// Whether the newest configuration names this node on its disk.
    pub fn is_named(&self) -> bool {
        self.configuration().names(self.core.incarnation())
    }

    /// The configuration at `index`, for a snapshot of it; `None` before the log's beginning.
    pub fn configuration_at(&self, index: Index) -> Option<&Arc<Configuration>> {
        self.core.configurations.at(index)
    }

    /// Draws a number for a linearizable read. It comes back in [`Ready::reads`] with the index that must be
    /// applied before reading, or in [`Ready::reads_failed`].
    ///
    /// # Errors
    /// [`ReadIndexError`]: the read was not taken in.
    pub fn read_index(&mut self) -> Result<ReadId, ReadIndexError> {
        let leader = self.leader();
        match &mut self.role {
            Role::Leader(leader) => leader.read_index(&mut self.core),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {
                Err(ReadIndexError::NotLeader { leader })
            }
        }
    }

    /// Every batch up to `through` is durable.
    pub fn on_durable(&mut self, through: BatchNumber) {
        self.core.synced(through);
        match &mut self.role {
            Role::Leader(leader) => {
                leader.advance_commit(&mut self.core);
                leader.ask_successor(&mut self.core);
            }
            Role::Follower(follower) => follower.room_again(&mut self.core),
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// A sync has ended that has made no whole batch durable: a large one takes several. The disk is at work.
    pub fn disk_answered(&mut self) {
        self.core.disk_answered();
    }

    /// The host has applied everything up to `through`.
    ///
    /// # Panics
    /// When that was never handed out.
    pub fn applied(&mut self, through: Index) {
        let delivered = self.core.delivered;
        assert!(through <= delivered, "applied {through}, but only {delivered} was handed out");
        self.core.applied = self.core.applied.max(through);
    }

    /// Entries up to `through` can be read back through [`EvictedEntries`], so the heap may drop them.
    pub fn sealed(&mut self, through: Index) {
        // What is not durable yet may be another entry than the sealed one of its index.
        let through = through.min(self.core.disk.durable());
        self.core.log.seal(through);
    }

    /// Some of the older entries that were not here have come: whoever waits for such asks again.
    pub fn evicted_arrived(&mut self) {
        self.core.awaits_older = None;
        if let Role::Leader(leader) = &mut self.role {
            leader.evicted_arrived();
        }
    }

    /// `places`: bytes of frames for which the log has files ready, frames that are not durable yet among
    /// them. Entries beyond that are not taken in. `None`: there will be files for all that may come.
    pub fn places(&mut self, places: Option<u64>) {
        self.core.set_places(places);
    }

    /// Whether the disk has room for more entries. Without it a follower leaves entries out, as at the log's
    /// bound, so that votes still find room; what a host proposes is the host's to refuse.
    pub fn set_no_space(&mut self, no_space: bool) {
        self.core.no_space = no_space;
        if let Role::Follower(follower) = &mut self.role {
            follower.room_again(&mut self.core);
        }
    }

    /// The log is full at so many bytes from now on; `None`: never.
    pub fn bound_log(&mut self, bytes_max: Option<u64>) {
        self.core.config.log_bytes_max = bytes_max;
        if let Role::Follower(follower) = &mut self.role {
            follower.room_again(&mut self.core);
        }
    }

    /// Whether the disk lacks room for more entries, as the host said last.
    pub fn no_space(&self) -> bool {
        self.core.no_space
    }

    /// Whether there is room for more entries, on the disk and in the log's bound.
    pub fn has_room(&self) -> bool {
        self.core.has_room()
    }

    /// A snapshot of this node's own map is durable under its name. The next [`Ready`] marks it; the log
    /// below it goes when that batch is durable. One that a newer snapshot has overtaken is ignored.
    ///
    /// # Panics
    /// When it holds more than what is applied and durable here.
    pub fn snapshot_published(&mut self, snapshot: SnapshotId) {
        self.core.published(snapshot);
    }

    /// Whether another disk than this one said hello last under its id.
    pub fn is_displaced(&self, incarnation: Incarnation) -> bool {
        let met = self.core.met.get(&incarnation.id);
        incarnation.disk != configuration::ANY_DISK && met.is_some_and(|known| known.disk != incarnation.disk)
    }

    /// What became of a snapshot from [`Ready::snapshots_wanted`]: handed over whole (the id that was sent),
    /// or failed. A failed one is asked for again after an election timeout, if the peer still lives and
    /// needs it.
    #[allow(
        clippy::result_unit_err,
        reason = "the cause is the host's to log; here a failure only means: later"
    )]
    pub fn snapshot_sent(&mut self, peer: Incarnation, result: Result<SnapshotId, ()>) {
        match &mut self.role {
            Role::Leader(leader) => leader.snapshot_sent(&self.core, peer, result),
            Role::Follower(_) | Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }

    /// Whether [`Self::ready`] would have something to do.
    pub fn has_ready(&self) -> bool {
        let leads_on = matches!(&self.role, Role::Leader(leader) if leader.has_work(&self.core));
        leads_on || self.core.has_work() || self.told != self.soft_state() || self.has_other_configuration()
    }

    /// Everything to be done now. Appends are built here: what came since the last call shares a message.
    ///
    /// # Errors
    /// When an older entry cannot be read back. Nothing is lost: the next call tries again; but a log that
    /// cannot be read should stop its node.
    pub fn ready(&mut self, evicted: &mut dyn EvictedEntries) -> Result<Ready, ReadError> {
        if let Role::Leader(leader) = &mut self.role {
            leader.prepare(&mut self.core, evicted)?;
        }
        let committed = self.core.next_committed(evicted)?;
        let core = &mut self.core;
        if let Some(last) = committed.last() {
            core.delivered = last.position.index;
        }
        let batch = core.disk.take_batch(core.hard_state, &core.log, core.now);
        core.disk.release(&mut core.ready.messages);
        let mut ready = std::mem::take(&mut core.ready);
        (ready.batch, ready.committed) = (batch, committed);
        let soft_state = self.soft_state();
        if soft_state != self.told {
            self.told = soft_state;
            ready.status = Some(soft_state);
        }
        if self.has_other_configuration() {
            self.told_configuration = self.configuration().clone();
            ready.configuration = Some(self.told_configuration.clone());
        }
        Ok(ready)
    }

    /// Whether another configuration counts than the host knows of.
    fn has_other_configuration(&self) -> bool {
        !Arc::ptr_eq(&self.told_configuration, self.configuration())
    }

    /// No entry up to here will be read back any more: its segments may go.
    pub fn forget_evicted(&mut self) -> Index {
        self.core.log.forget()
    }

    /// The disk is short of space: what the log keeps behind its snapshot, for followers, goes.
    pub fn make_room(&mut self) {
        self.core.log.await_from(None);
    }

    /// Checks the invariants of this module's documentation.
    ///
    /// # Panics
    /// When one is broken, by its number.
    pub fn check_invariants(&self) {
        self.check_ends();
        self.core.check_invariants();
    }

    /// As [`Raft::check_invariants`], but for what lies within the log: costs the same however long that is.
    ///
    /// # Panics
    /// When one is broken, by its number.
    pub fn check_ends(&self) {
        self.core.check_ends();
        let own_vote = self.core.hard_state.vote == Some(self.core.id());
        match &self.role {
            Role::Follower(_) | Role::PreCandidate(_) => {}
            Role::Candidate(_) => assert!(own_vote, "4: a candidate without its own vote"),
            Role::Leader(leader) => {
                assert!(own_vote, "4: a leader without its own vote");
                leader.check_invariants(&self.core);
            }
        }
    }

    fn leader(&self) -> Option<NodeId> {
        match &self.role {
            // Who has no vote does not campaign when it hears nobody: it may have been removed.
            Role::Follower(follower) => follower
                .leader
                .filter(|_| !follower.timed_out || self.core.has_vote() && self.core.lacks_nothing()),
            Role::PreCandidate(_) | Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.core.id()),
        }
    }
}
