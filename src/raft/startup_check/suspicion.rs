//! A node whose data directory shows a sign of being an old copy is *suspect*, and must be cleared before it votes.
//!
//! An ordinary [startup check](super::wait) gives up on a voter that is down, because a cluster must survive a power cut
//! in which one machine dies. That voter may hold the only copy of a write that a suspect node has lost. So the check
//! of a suspect node has no timeouts:
//!
//! 1. The node waits until all voters have greeted it, or at least half of them that are
//!    [intact](super::greeting::Testimony::is_intact). Those share a member with every quorum.
//! 2. It then supports no log that is behind the longest that it has heard of.
//! 3. It is cleared once its own log is that long, and durable.
//!
//! A suspicion destroys nothing. If it is wrong, as after a move to a new disk, it costs only the wait.

use raftmap_storage::types::{NodeId, Position};

use super::wait::{StartupCheck, log_rank};
use super::witness::Witnessed;
use crate::raft::{Raft, RoleTransition};

/// The sign that a data directory may be an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Suspicion {
    /// The directory itself shows it.
    #[error("its files were copied, or an earlier start found them outdated")]
    Marked,
    /// A peer knows of a run that the directory has forgotten.
    #[error("node {by} has seen a start that the directory does not record")]
    Start {
        /// The peer.
        by: NodeId,
    },
    /// A peer knows of a committed entry that the directory has lost.
    #[error("node {by} knows that it held entry {held}, which its log lacks")]
    Entry {
        /// The peer.
        by: NodeId,
        /// The entry.
        held: Position,
    },
}

/// What a suspect node waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SuspectWait {
    /// The greetings of these voters.
    Greetings(Vec<NodeId>),
    /// A leader that has this entry.
    Entry(Position),
}

impl Raft {
    /// Returns why this node is suspect, or `None` if it is not.
    pub fn suspicion(&self) -> Option<Suspicion> {
        self.core.greetings.suspicion
    }

    /// Returns what this node waits for, if it is suspect.
    pub fn suspect_wait(&self) -> Option<SuspectWait> {
        let core = &self.core;
        let check = core.greetings.suspicion.and(core.greetings.startup_check.as_ref())?;
        let missing = check.voters_to_clear(core.incarnation(), core.configuration(), core.log.last());
        let awaits_greetings = check.is_open && !missing.is_empty();
        Some(if awaits_greetings {
            SuspectWait::Greetings(missing)
        } else {
            SuspectWait::Entry(check.longest)
        })
    }

    /// Returns the boot counter that the data directory must store, so that its next start exceeds every start that a
    /// peer has seen.
    pub fn highest_boot_count(&self) -> u64 {
        self.core.config.start.count.max(self.core.greetings.forgotten_starts_through)
    }

    /// Tells a new core what its start has found: whether the data directory is marked as suspect, and whether it has
    /// stored this run's boot counter.
    pub fn set_start_record(&mut self, is_suspect: bool, is_counted: bool) {
        let has_other_members = !self.core.other_members().is_empty();
        let greetings = &mut self.core.greetings;

        // The only voter has no startup check otherwise, but its learners may have seen more.
        if is_suspect && has_other_members {
            greetings.startup_check.get_or_insert_with(|| StartupCheck::new(0));
        }
        greetings.suspicion = (is_suspect && greetings.startup_check.is_some()).then_some(Suspicion::Marked);
        greetings.is_run_counted = is_counted;
    }

    /// Makes this node suspect if its data directory lacks what the peer `by` has `seen`.
    pub(super) fn compare_with_witness(&mut self, by: NodeId, seen: Witnessed) {
        let core = &mut self.core;
        let own = core.config.start;
        let has_forgotten_start = seen.run != own
            && seen.run.count >= own.count
            && seen.run.count > core.greetings.forgotten_starts_through;
        let has_lost_entry = log_rank(seen.held) > log_rank(core.log.last());
        if !(has_forgotten_start || has_lost_entry) || !seen.is_plausible(core.term()) {
            return;
        }

        sometimes!("a witness showed that a data directory is an old copy");
        let sign =
            if has_lost_entry { Suspicion::Entry { by, held: seen.held } } else { Suspicion::Start { by } };
        core.greetings.has_known_leader = false;
        let was_suspect = core.greetings.suspicion.replace(sign).is_some();
        core.greetings.forgotten_starts_through = core.greetings.forgotten_starts_through.max(seen.run.count);

        // The node may have given up its wait, and have taken part since. It begins again.
        if !was_suspect && !core.is_in_startup_check() {
            core.greetings.startup_check = Some(StartupCheck::new(core.now));
            for peer in core.hellos.keys().copied().filter(|peer| *peer != by).collect::<Vec<_>>() {
                core.send_greeting_request(peer);
            }
            self.apply_role_transition(RoleTransition::Follow { term: self.core.term(), leader: None });
        }

        // The entry is committed, so no log without it may lead, even if no log has it any more.
        if let Some(check) = &mut self.core.greetings.startup_check {
            check.require(seen.held);
        }
    }

    /// While this node waits, regularly asks the peers that were not intact for another greeting.
    pub(super) fn ask_doubtful_peers_again(&mut self) {
        let core = &mut self.core;
        if core.greetings.suspicion.is_some()
            && core.now.is_multiple_of(core.config.election_timeout_min().into())
            && let Some(check) = core.greetings.startup_check.as_ref().filter(|check| check.is_open)
        {
            for peer in check.doubtful.clone() {
                core.send_greeting_request(peer.id);
            }
        }
    }

    /// Clears this node once its disk has everything that it may have lost.
    pub(super) fn maybe_clear_suspicion(&mut self) {
        let core = &mut self.core;
        if core.greetings.suspicion.is_none() || core.is_in_startup_check() {
            return;
        }

        let durable = core.log.position_at(core.disk.durable_index());
        if durable.is_some_and(|durable| core.covers_longest_log(durable))
            && core.disk.is_durable_term_at_least(core.greetings.lost_votes_through)
        {
            sometimes!("a suspect node was cleared");
            core.greetings.suspicion = None;
        }
    }
}
