//! The start of a private map's run. No client outlives a private map, so before it serves, it closes all sessions and deletes
//! the [leased](crate::kv::LeasedKeyExpiry) keys. It also removes the keys that have expired.
//!
//! A [shared](crate::node::sharing) map whose guests have outlived their host keeps its sessions and leased keys. So
//! does a map that cleans up in the middle of a run, because it has [missed the end of a TTL](super::private_time).
//!
//! Each round proposes ordinary entries for what the applied map still holds. So a crash at any point leaves the rest to the next
//! run, and a map without leftovers writes nothing. None of these entries counts against the quota.

use std::time::Duration;

use super::private_time::PrivateMapClocks;
use super::wall_clock::WallClockMapping;
use super::{Replica, ReplicaHost};
use crate::kv::{Command, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, Write};
use crate::raft::{RoleKind, Version};
use crate::wire::client::Refusal;

/// The most sessions, and the most leased keys, that one round removes.
const STARTUP_REMOVALS_PER_ROUND_MAX: usize = 16_384;
/// The most ticks of one round. Each removes a thousand expired keys.
const EXPIRY_ENTRIES_PER_ROUND_MAX: usize = 64;
/// How long reads wait for a snapshot that makes room in a full log.
const STARTUP_CLEANUP_FULL_LOG_TIMEOUT: Duration = Duration::from_secs(60);

/// The removal of what earlier runs have left.
#[derive(Debug, Default)]
pub(super) struct StartupCleanup {
    /// When the first round began, by the host's clock and in log time. All entries have that log time, so that keys which
    /// expire meanwhile do not prolong the cleanup.
    started_at: Option<(Duration, LogTime)>,
    /// The log takes no entry, and reads do not wait for that to change.
    is_stalled: bool,
    /// Only the expired keys are removed.
    keeps_clients: bool,
    /// The map has served before, and only catches up after a pause.
    is_mid_run: bool,
}

impl StartupCleanup {
    /// Whether the sessions in the map belong to clients that still run.
    pub(super) fn keeps_clients(&self) -> bool {
        self.keeps_clients
    }
}

impl Replica {
    /// Makes this the replica of a private map. Call it before the first input. With `wall_clock`, log time follows that clock.
    pub fn start_as_private_map(&mut self, wall_clock: Option<WallClockMapping>) {
        // A private map has no option with which to keep version 1, and most of its calls need version 2.
        self.raft.skip_upgrade_wait(Version::V2);
        self.private_time = Some(PrivateMapClocks::new(wall_clock, &mut self.expiry));
        self.cleanup = Some(StartupCleanup::default());
        self.tables.defer_work();
    }

    /// Makes this private map a shared one, whose sessions expire: a process may die without its host. With `keeps_clients`,
    /// the sessions and leases in the map may be those of running processes.
    pub fn share_private_map(&mut self, keeps_clients: bool) {
        self.expiry.policy.expires_sessions = true;
        self.cleanup = Some(StartupCleanup { keeps_clients, ..StartupCleanup::default() });
    }

    /// Removes the keys that have expired by now, before any request is served. A cleanup that is under way begins again, with the
    /// new log time.
    pub(super) fn begin_cleanup_of_expired_keys(&mut self) {
        let keeps_clients = self.cleanup.as_ref().is_none_or(StartupCleanup::keeps_clients);
        let is_mid_run = self.cleanup.as_ref().is_none_or(|cleanup| cleanup.is_mid_run);
        self.cleanup = Some(StartupCleanup { keeps_clients, is_mid_run, ..StartupCleanup::default() });
    }

    /// Whether the map may still hold what earlier runs have left, and reads wait for its removal. They do not on a full disk.
    pub fn awaits_cleanup(&self) -> bool {
        self.cleanup.as_ref().is_some_and(|cleanup| !cleanup.is_stalled) && !self.is_disk_full()
    }

    /// Refuses all writes until the cleanup has ended: it takes every session and every leased key for an earlier run's.
    pub(super) fn check_startup_cleanup_finished(&self) -> Result<(), Refusal> {
        match self.cleanup {
            None => Ok(()),
            // That cleanup may never end, and the usual rules of a full disk still resolve a write that is in doubt.
            Some(StartupCleanup { is_mid_run: true, .. }) if self.is_disk_full() => Ok(()),
            Some(_) if self.is_disk_full() => Err(Refusal::NoSpace),
            Some(_) => Err(Refusal::Busy),
        }
    }

    /// Proposes the next round once the previous one is applied. Returns whether that has made more work ready.
    pub(super) fn advance_startup_cleanup(&mut self, now: Duration, host: &mut impl ReplicaHost) -> bool {
        let last = self.raft.last_index();
        if self.cleanup.is_none()
            || self.soft_state.role != RoleKind::Leader
            || self.map.applied_index() < last
            || !self.raft.configuration().cluster_version.has_transactions()
        {
            return false;
        }
        self.update_private_time(now, host);
        let Some(StartupCleanup { started_at, is_stalled: was_stalled, keeps_clients, is_mid_run }) =
            self.cleanup
        else {
            return false;
        };
        let (since, at) = started_at.unwrap_or_else(|| (now, self.expiry.log_time_at(now)));
        let renewed = match self.raft.is_disk_full() {
            true => Ok(()),
            false => self.renew_private_map_sessions(now),
        };
        let proposed = renewed.and_then(|()| self.propose_startup_removals(at, keeps_clients));
        let has_proposed = self.raft.last_index() > last;
        if proposed.is_ok() && !has_proposed {
            self.cleanup = None;
            return true;
        }
        let is_stalled = !has_proposed
            && (self.raft.has_room_for_entries() || now >= since + STARTUP_CLEANUP_FULL_LOG_TIMEOUT);
        self.cleanup =
            Some(StartupCleanup { started_at: Some((since, at)), is_stalled, keeps_clients, is_mid_run });
        has_proposed || is_stalled && !was_stalled
    }

    fn propose_startup_removals(&mut self, at: LogTime, keeps_clients: bool) -> Result<(), Refusal> {
        let map = self.map.clone();
        let mut propose = |request| match self.raft.is_disk_full() {
            true => Err(Refusal::NoSpace),
            false => self.append_proposal(Proposal { at, request }),
        };
        let closed_sessions = if keeps_clients { 0 } else { STARTUP_REMOVALS_PER_ROUND_MAX };
        for (session, owner) in map.session_owners().take(closed_sessions) {
            propose(Request::Close { owner, session })?;
        }
        // Deletes need a session, for which the table must have room.
        if !keeps_clients
            && map.sessions_len() <= STARTUP_REMOVALS_PER_ROUND_MAX
            && map.leased_keys().next().is_some()
        {
            let owner = SessionOwner::default();
            let session = SessionId(propose(Request::Open { owner })?.index.0);
            for (sequence, (key, _)) in (1..).zip(map.leased_keys().take(STARTUP_REMOVALS_PER_ROUND_MAX)) {
                let id = RequestId { session, sequence, acked_below: sequence };
                propose(Request::Write { owner, write: Write { id, command: Command::Delete { key } } })?;
            }
            propose(Request::Close { owner, session })?;
        }
        (0..map.expiry_ticks_needed(at, EXPIRY_ENTRIES_PER_ROUND_MAX))
            .try_for_each(|_| propose(Request::Tick).map(drop))
    }
}
