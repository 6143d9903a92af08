//! Time in a private map: its sessions never expire, it sleeps while nothing is due, and its log time may follow the wall clock.
//!
//! Every release must compute the same map from a log, so no session is exempt from its TTL. The replica renews the sessions
//! instead, and only when it is about to append an entry whose log time could otherwise expire them.

use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::Term;

use super::expiry::{LOG_CLOCK_STEP_MAX, LogClock, TimeEntryPolicy};
use super::{Replica, ReplicaHost};
use crate::kv::{Command, LogTime, Proposal, Request, RequestId, Write};
use crate::raft::RoleKind;
use crate::wire::client::Refusal;

/// How far the wall clock may fall behind log time before it counts as set back. Until then log time waits for it.
const WALL_CLOCK_LAG_MS_MAX: u64 = 1_000;
/// The longest sleep while a TTL runs by the wall clock. Timers do not notice that it is set, or that the machine is suspended.
const WALL_CLOCK_TTL_SLEEP_MAX: Duration = Duration::from_secs(60);
/// The pause between two tries to store the anchor on a full disk.
const CLOCK_ANCHOR_STORE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The most renewals in a row: nearly two years with the default session TTL. After a longer sleep or leap of the wall clock the
/// sessions expire, and their client opens a new one.
const RENEWALS_IN_A_ROW_MAX: u64 = 32_768;

/// A log time and a wall-clock time that were the same moment. It stays as long as the wall clock is not set back, so rounding
/// errors do not add up over many runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WallClockAnchor {
    /// The latest term whose log time follows this anchor. A log with a later term had a run that did not.
    pub term: Term,
    /// The log time.
    pub log_time: LogTime,
    /// The wall-clock time, in milliseconds since 1970.
    pub wall_ms: u64,
}

impl WallClockAnchor {
    fn log_time_at(&self, wall_ms: u64) -> LogTime {
        LogTime(self.log_time.0.saturating_add(wall_ms).saturating_sub(self.wall_ms))
    }
}

/// How log time relates to the wall clock.
#[derive(Debug)]
pub struct WallClockMapping {
    anchor: Option<WallClockAnchor>,
    /// When to store the anchor; `None` if it is stored.
    store_at: Option<Duration>,
}

impl WallClockMapping {
    /// Continues from a stored anchor. Without one, the time for which the map was closed does not count.
    pub fn new(stored: Option<WallClockAnchor>) -> Self {
        Self { anchor: stored, store_at: None }
    }

    /// The log time at `wall_ms`, which is never before `latest`.
    fn read_log_time(&mut self, wall_ms: u64, latest: LogTime, term: Term) -> LogTime {
        let holds = |anchor: &WallClockAnchor| {
            anchor.log_time_at(wall_ms).0.saturating_add(WALL_CLOCK_LAG_MS_MAX) >= latest.0
        };
        let anchor = match self.anchor.filter(holds) {
            Some(anchor) => WallClockAnchor { term: term.max(anchor.term), ..anchor },
            None => WallClockAnchor { term, log_time: latest, wall_ms },
        };
        if self.anchor.replace(anchor) != Some(anchor) {
            self.store_at = Some(Duration::ZERO);
        }
        anchor.log_time_at(wall_ms).max(latest)
    }
}

/// The clocks of a private map.
#[derive(Debug)]
pub(super) struct PrivateMapClocks {
    wall_clock: Option<WallClockMapping>,
    /// Every session was last used at this log time or later. `None` until this run's first entry.
    sessions_renewed_at: Option<LogTime>,
}

impl PrivateMapClocks {
    pub(super) fn new(wall_clock: Option<WallClockMapping>, expiry: &mut LogClock) -> Self {
        expiry.policy = TimeEntryPolicy { expires_sessions: false, writes_log_time: wall_clock.is_none() };
        Self { wall_clock, sessions_renewed_at: None }
    }
}

impl Replica {
    /// How long this node may sleep before a TTL or a session needs a tick. `None`: neither ever does.
    pub(in crate::node) fn time_until_expiry_check(&self) -> Option<Duration> {
        let sleep = self.expiry.time_until_entry(&self.map)?;
        Some(match &self.private_time {
            Some(PrivateMapClocks { wall_clock: None, .. }) => sleep,
            Some(PrivateMapClocks { wall_clock: Some(_), .. }) => sleep.min(WALL_CLOCK_TTL_SLEEP_MAX),
            // Any other leader takes a longer gap for a pause of its process.
            None => sleep.min(LOG_CLOCK_STEP_MAX * 9 / 10),
        })
    }

    /// Brings the log time of a private map up to date, before it is read.
    pub(super) fn update_private_time(&mut self, now: Duration, host: &mut impl ReplicaHost) {
        let Some(time) = &mut self.private_time else { return };
        // Log time is known once the earlier terms are applied.
        if self.soft_state.role != RoleKind::Leader || self.map.applied().term != self.soft_state.term {
            return;
        }
        self.expiry.deduct_slept_ticks(now);
        let wall = time.wall_clock.as_mut().and_then(|clock| Some((clock, host.wall_clock_ms()?)));
        let Some((clock, wall_ms)) = wall else {
            return self.expiry.count_idle_sleep(now, &self.map);
        };
        self.expiry.restart_at(now, clock.read_log_time(wall_ms, self.expiry.latest(), self.soft_state.term));
        let Some(anchor) = clock.anchor else {
            return;
        };
        if clock.store_at.is_none_or(|at| at > now) {
            return;
        }
        match host.store_clock_anchor(anchor) {
            Ok(is_stored) => clock.store_at = (!is_stored).then_some(now + CLOCK_ANCHOR_STORE_RETRY_DELAY),
            Err(fault) => self.fault = Some(fault),
        }
    }

    /// Keeps the sessions of a private map from expiring by an entry that is stamped `now`, in steps of half their TTL.
    pub(super) fn renew_private_map_sessions(&mut self, now: Duration) -> Result<(), Refusal> {
        if self.expiry.policy.expires_sessions {
            return Ok(());
        }
        let step = self.map.limits().session_ttl_ms.div_ceil(2);
        while let Some(time) = self.private_time.as_mut()
            && self.cleanup.is_none()
        {
            let latest = self.expiry.log_time_at(now);
            let is_near =
                |renewed: &LogTime| latest.0.saturating_sub(renewed.0) / step.max(1) <= RENEWALS_IN_A_ROW_MAX;
            let Some(renewed) =
                time.sessions_renewed_at.filter(|renewed| self.map.sessions_len() > 0 && is_near(renewed))
            else {
                time.sessions_renewed_at = Some(latest);
                break;
            };
            let at = LogTime(renewed.0.saturating_add(step));
            if at > latest || at == renewed {
                break;
            }
            for (session, owner) in self.map.clone().session_owners() {
                // Sequence numbers begin at 1, so this write is refused. It still counts as a use of its session.
                let id = RequestId { session, sequence: 0, acked_below: 0 };
                let write = Write { id, command: Command::Delete { key: Bytes::new() } };
                self.append_proposal(Proposal { at, request: Request::Write { owner, write } })?;
            }
            if let Some(time) = &mut self.private_time {
                time.sessions_renewed_at = Some(at);
            }
        }
        Ok(())
    }
}
