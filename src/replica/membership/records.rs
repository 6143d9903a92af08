//! Stores what the Raft core needs after a restart to notice a rollback, and says why a suspect node waits.
//!
//! | file | content | written |
//! |---|---|---|
//! | `BOOT` | whether this node is *suspect*: its directory shows a sign of being an old copy | when that changes |
//! | `RAFTMAP-SEEN` | what is known of each member's directory, which a leader also sends to the others | once a second, and when a member has started |
//! | `RAFTMAP-LEADERS` | the committed leaderships, of which a snapshot keeps only the latest | after each election |

use super::Membership;
use super::files::{StateFileError, StateFileWrite};
use crate::raft::{Leadership, Raft, RoleKind, SuspectWait, WitnessedMembers};
use crate::replica::effects::MembershipEffects;
use crate::replica::stop::StopReason;
use crate::wire::notes::PeerNote;
use raftmap_storage::types::NodeId;

/// The ticks between two updates of what is known of the members (1 s).
const WITNESS_INTERVAL_TICKS: u64 = 100;

/// The ticks between two reminders that a suspect node waits (10 s).
const REMINDER_INTERVAL_TICKS: u64 = 1_000;

/// The content that this run has last written to each file.
#[derive(Debug)]
pub(super) struct StoredRecords {
    is_suspect: bool,
    boot_count: u64,
    /// The tick before which `BOOT` is not written again, because the disk was full.
    boot_retry_tick: u64,
    witnessed: WitnessedMembers,
    newest_leadership: Option<Leadership>,
}

impl StoredRecords {
    pub(super) fn new(is_suspect: bool, boot_count: u64) -> Self {
        Self { is_suspect, boot_count, boot_retry_tick: 0, witnessed: [].into(), newest_leadership: None }
    }
}

impl Membership {
    /// Writes the records that are due. Runs on every tick.
    pub(super) fn store_records(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        self.store_suspicion(raft, effects);
        if raft.configuration().members.len() < 2 {
            return;
        }

        if self.now_tick.is_multiple_of(WITNESS_INTERVAL_TICKS) || raft.has_witnessed_new_run() {
            self.store_witnessed(raft, effects);
        }

        let newest = raft.committed_leaderships().last().copied();
        if newest != self.records.newest_leadership && raft.soft_state().leader.is_some() {
            self.records.newest_leadership = newest;
            let list = raft.committed_leaderships().to_vec();
            let _only_fences_sooner_if_lost = effects.store_state_file(StateFileWrite::Leaderships(list));
        }

        if self.now_tick % REMINDER_INTERVAL_TICKS == 2 * WITNESS_INTERVAL_TICKS
            && let Some(wait) = self.describe_suspect_wait(raft)
        {
            tracing::warn!("{wait}");
        }
    }

    /// Writes `BOOT` if this node has become suspect, or has been cleared.
    fn store_suspicion(&mut self, raft: &Raft, effects: &mut impl MembershipEffects) {
        let (is_suspect, count) = (raft.suspicion().is_some(), raft.highest_boot_count());
        let stored = &mut self.records;
        if (is_suspect, count) == (stored.is_suspect, stored.boot_count)
            || self.now_tick < stored.boot_retry_tick
        {
            return;
        }

        match effects.store_state_file(StateFileWrite::Boot { count, is_suspect }) {
            Ok(()) => {
                if stored.is_suspect && !is_suspect && raft.configuration().members.len() > 1 {
                    tracing::info!(
                        dir = %self.dir,
                        "this data directory is cleared: it lacks nothing that the other members have"
                    );
                }
                (stored.is_suspect, stored.boot_count) = (is_suspect, count);
            }
            Err(StateFileError::NoSpace) => stored.boot_retry_tick = self.now_tick + WITNESS_INTERVAL_TICKS,
            Err(StateFileError::Failed(why)) => self.fault = Some(StopReason::Storage(why)),
        }
    }

    /// Writes what is known of the members, if that has changed. A leader also sends it to the others.
    pub(super) fn store_witnessed(&mut self, raft: &mut Raft, effects: &mut impl MembershipEffects) {
        if raft.configuration().members.len() < 2 || *raft.witnessed() == self.records.witnessed {
            return;
        }

        self.records.witnessed = raft.witnessed().clone();
        let records: Vec<_> = self.records.witnessed.clone().into_iter().collect();
        if raft.soft_state().role == RoleKind::Leader {
            for peer in self.connected_peers() {
                self.send_witnessed(peer, effects);
            }
        }
        let _only_accuses_less_if_lost = effects.store_state_file(StateFileWrite::Witnessed(records));
    }

    /// Sends what was last stored of the members to `peer`, if it is connected.
    pub fn send_witnessed(&self, peer: NodeId, effects: &mut impl MembershipEffects) {
        if self.is_connected_peer(peer) {
            let records = self.records.witnessed.clone().into_iter().collect();
            effects.send_peer_control_message(peer, PeerNote::Witnessed(records));
        }
    }

    /// Describes why this node is suspect, what it waits for, and what to do. Returns `None` if it is not suspect.
    pub fn describe_suspect_wait(&self, raft: &Raft) -> Option<String> {
        let (own, dir, sign) = (self.node_id(), &self.dir, raft.suspicion()?);
        let wait = match raft.suspect_wait()? {
            SuspectWait::Greetings(voters) => {
                let voters: Vec<String> = voters.iter().map(|id| format!("node {id}")).collect();
                format!("does not vote until more members have answered (missing: {})", voters.join(", "))
            }
            SuspectWait::Entry(_) if raft.soft_state().leader.is_some() => return None,
            SuspectWait::Entry(entry) => format!("votes only for a member that has entry {entry}"),
        };
        Some(format!(
            "node {own} {wait}, because {dir} may be an old copy: {sign}; start each member on its latest data \
             directory, this one too; if the missing ones are gone for good, stop all members and restore from the remaining \
             directories with `raftmap::restore`"
        ))
    }
}
