//! The cleanup with which a private map starts.
//!
//! No client of a private map outlives a [run](super). So before the map serves requests, it closes all sessions, and
//! ends the leases of earlier clients. It also removes the keys that have expired, which frees what those leases own.
//!
//! In two cases the clients are still alive, so the cleanup removes only the expired keys:
//!
//! - A [shared](crate::hosting::sharing) map, which several processes open, has a new host process, and its guests have
//!   outlived the old one.
//! - The map has [missed the end of a TTL](crate::replica::machine::time) in the middle of a run, for example because its process
//!   was suspended.
//!
//! After a writer on another mount, nothing shows whether its clients are alive. The cleanup then *spares* the leases:
//! each lasts until its TTL ends, whatever opens follow.
//!
//! The cleanup works in rounds. Each round proposes ordinary log entries for what the applied map still holds. So a
//! crash at any point leaves the rest to the next run, and a map without leftovers writes nothing. None of these
//! entries counts against the quota.
//!
//! For example, a program crashes with one open session and one lock. In the next run, the first round closes that
//! session and ends the lease. In the second, a tick frees the lock. The third finds nothing, and ends the cleanup. Until then,
//! reads wait and writes get `Busy`.

use std::time::Duration;

use raftmap_storage::types::Position;

use super::{PrivateRun, RunKind};
use crate::kv::{LogTime, Proposal, Request, StateMachine};
use crate::replica::machine::{Replica, ReplicaEnvironment};
use crate::wire::client::Refusal;

/// The maximum number of sessions that one round removes.
const STARTUP_REMOVALS_PER_ROUND_MAX: usize = 16_384;
/// The maximum number of `Tick` entries in one round. Such an entry only advances the time, and so removes up to a
/// thousand expired keys.
const EXPIRY_ENTRIES_PER_ROUND_MAX: usize = 64;
/// How long reads wait for the cleanup while the log is full and awaits a snapshot.
const STARTUP_CLEANUP_FULL_LOG_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a cleanup that is under way.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StartupCleanup {
    /// When the first round began, by the monotonic clock and in [log time](crate::replica::machine::time). All
    /// entries of the cleanup carry that log time, so that keys which expire meanwhile do not prolong it.
    started_at: Option<(Duration, LogTime)>,
    /// Whether the log refuses the cleanup's entries. Reads are then served without waiting for the cleanup.
    is_stalled: bool,
    /// Whether sessions and leases are kept, so that only expired keys are removed.
    pub(super) keeps_clients: bool,
    /// Whether the leases are left to their TTLs, because their clients may run on another mount.
    pub(super) spares_leases: bool,
    /// Whether the map has already served requests in this run, and is only catching up after a pause.
    is_mid_run: bool,
    /// Whether the entry that ends or spares the leases is in the log, or cannot be for damage.
    has_ended_leases: bool,
}

impl StartupCleanup {
    /// Hands the requests of one round to `append`, and stops at the first that is refused. `at` is their log time.
    fn propose_round(
        &mut self,
        map: &StateMachine,
        at: LogTime,
        mut append: impl FnMut(Request) -> Result<Position, Refusal>,
    ) -> Result<(), Refusal> {
        let closed_max = if self.keeps_clients { 0 } else { STARTUP_REMOVALS_PER_ROUND_MAX };
        for (session, owner) in map.session_owners().take(closed_max) {
            append(Request::Close { owner, session })?;
        }

        let spares = self.spares_leases;
        if !self.has_ended_leases
            && (spares || !self.keeps_clients)
            && map.has_private_leases(spares).unwrap_or(true)
        {
            match append(Request::EndPrivateLeases { spares }) {
                Err(refusal) if refusal.damage().is_none() => return Err(refusal),
                Ok(_) | Err(_) => self.has_ended_leases = true,
            }
        }

        // Each `Tick` entry removes a batch of expired keys.
        for _ in 0..map.expiry_ticks_needed(at, EXPIRY_ENTRIES_PER_ROUND_MAX) {
            append(Request::Tick)?;
        }
        Ok(())
    }
}

impl PrivateRun {
    /// Begins to remove the keys that have expired by now, before any further request is served. A cleanup that is
    /// under way starts over with the new log time.
    pub(in crate::replica::machine) fn begin_cleanup_of_expired_keys(&mut self) {
        self.cleanup = Some(match self.cleanup {
            Some(running) => StartupCleanup { started_at: None, is_stalled: false, ..running },
            None => StartupCleanup { keeps_clients: true, is_mid_run: true, ..StartupCleanup::default() },
        });
    }
}

impl RunKind {
    #[inline]
    fn cleanup(&self) -> Option<&StartupCleanup> {
        self.private()?.cleanup.as_ref()
    }

    fn set_cleanup(&mut self, cleanup: Option<StartupCleanup>) {
        if let Self::Private(run) = self {
            run.cleanup = cleanup;
        }
    }

    /// Returns whether a cleanup is under way.
    #[inline]
    pub(in crate::replica::machine) fn is_cleaning_up(&self) -> bool {
        self.cleanup().is_some()
    }

    /// Refuses a write while a cleanup is under way, because the cleanup would take the write's session or lease
    /// for a leftover.
    pub(in crate::replica::machine) fn check_cleanup_finished(
        &self,
        is_disk_full: bool,
    ) -> Result<(), Refusal> {
        match self.cleanup() {
            None => Ok(()),
            // On a full disk the cleanup may never end. Let the write through to the usual rules for a full disk, which
            // tell its client the outcome of an earlier attempt.
            Some(StartupCleanup { is_mid_run: true, .. }) if is_disk_full => Ok(()),
            Some(_) if is_disk_full => Err(Refusal::NoSpace),
            Some(_) => Err(Refusal::Busy),
        }
    }
}

impl Replica {
    /// Returns whether the log may still have leases that [`PrivateRun::spare_earlier_leases`] is to spare.
    pub(crate) fn has_leases_to_spare(&self) -> bool {
        match &self.run {
            RunKind::Private(run) => run.cleanup.is_some_and(|cleanup| cleanup.spares_leases),
            // A member has no cleanup. The leases stay until their TTLs end, or a later private map spares them.
            RunKind::Member => {
                self.map.applied_index() < self.raft.last_index()
                    || self.map.has_private_leases(true).unwrap_or(true)
            }
        }
    }

    /// Returns whether reads must wait for the cleanup. They do not wait if the cleanup is stalled or the disk is full.
    pub fn awaits_cleanup(&self) -> bool {
        self.run.cleanup().is_some_and(|cleanup| !cleanup.is_stalled) && !self.is_disk_full()
    }

    /// Returns whether reads must wait, for the cleanup or because the leader does not know which keys have expired.
    #[inline]
    pub(in crate::replica::machine) fn holds_back_reads(&self) -> bool {
        self.awaits_cleanup() || self.awaits_time()
    }

    /// Proposes the next round of the cleanup once the previous round is applied. Returns whether the replica has more
    /// work as a result.
    pub(in crate::replica::machine) fn advance_startup_cleanup(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) -> bool {
        let last_before = self.raft.last_index();
        let may_begin_round =
            self.run.is_cleaning_up() && self.is_leader() && self.map.applied_index() >= last_before;
        if !may_begin_round {
            return false;
        }

        // Updating the time may restart the cleanup, so read its state afterwards.
        self.update_time(now, effects);
        let Some(mut cleanup) = self.run.cleanup().copied() else { return false };
        let (began_at, log_time) =
            *cleanup.started_at.get_or_insert_with(|| (now, self.expiry.log_time_at(now)));

        // A round that finds nothing to remove ends the cleanup.
        let result = self.propose_cleanup_round(now, log_time, &mut cleanup);
        let has_proposed = self.raft.last_index() > last_before;
        // So does damage that keeps all entries out of the log. Reads then hide the expired keys.
        if (result.is_ok() && !has_proposed) || self.trials.expiry_refusal().is_some() {
            self.run.set_cleanup(None);
            return true;
        }

        // If the log took no entry, the cleanup is stalled, and reads stop waiting. Only a full log gets some time
        // first, in which a snapshot may shorten it.
        let is_stalled = !has_proposed
            && (self.raft.can_hold_more_entries() || now >= began_at + STARTUP_CLEANUP_FULL_LOG_TIMEOUT);
        self.run.set_cleanup(Some(StartupCleanup { is_stalled, ..cleanup }));

        // A new stall is work too, because the waiting reads can now be answered.
        let has_just_stalled = is_stalled && !cleanup.is_stalled;
        has_proposed || has_just_stalled
    }

    /// Proposes the entries of one round, all with the log time `at`. A full disk refuses them.
    fn propose_cleanup_round(
        &mut self,
        now: Duration,
        at: LogTime,
        cleanup: &mut StartupCleanup,
    ) -> Result<(), Refusal> {
        // Keep the sessions of living clients from expiring at the log time of these entries.
        if !self.raft.is_disk_full() {
            self.renew_private_map_sessions(now)?;
        }

        // Read from a clone, because proposing borrows the whole replica.
        cleanup.propose_round(&self.map.clone(), at, |request| {
            if self.raft.is_disk_full() {
                return Err(Refusal::NoSpace);
            }
            self.append_proposal(Proposal { at, request })
        })
    }
}
