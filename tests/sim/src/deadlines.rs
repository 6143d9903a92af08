//! The machines' clocks by which TTLs run, and the check that log time keeps up with true time and never outruns it.
//!
//! Every other start of a node follows a reboot, after which only its wall clock knows how long it was down. In two worlds
//! of three, a minority of the nodes has a wall clock that is wrong in another way at each boot.

use std::time::Duration;

use raftmap::storage::types::Term;
use raftmap::wire::notes::{BootId, ClockReading};

use crate::node::SimNode;
use crate::world::World;

/// What a right wall clock shows at the beginning of a world: a time in 2039.
const FIRST_WALL_MS: u64 = 1 << 41;
/// The errors of a wrong wall clock in milliseconds. The last one leads back to 1970.
const WALL_ERRORS_MS: [i64; 6] = [0, 20_000, -20_000, 3_600_000, -86_400_000, -(1 << 41)];
/// How far log time may gain on true time, beyond what the clocks' rates explain.
const EARLY_MS_MAX: i64 = 300;
/// How far log time may fall behind true time from one reading to the next.
const LATE_MS_MAX: i64 = 1_000;
/// The rates of clocks may differ from true time by this many thousandths in a world that is checked.
const CHECKED_DRIFT_MAX: u64 = 10;

/// The latest reading of a leader's time.
#[derive(Clone, Copy, Debug)]
pub struct TimeReading {
    term: Term,
    true_ms: i64,
    log_ms: i64,
    /// The number of keys with a TTL.
    ttls: usize,
    /// The least lead over the fastest clock that log time has had when a TTL was set.
    least_lead_ms: i64,
}

impl SimNode {
    /// Returns what the clocks of the running process's machine show at the true time `now`.
    pub fn machine_clocks(&self, now: Duration) -> ClockReading {
        let boot = self.process_number / 2;
        let error_ms = self.wrong_clock.map_or(0, |first| WALL_ERRORS_MS[(first + boot * 5) as usize % 6]);
        let now_ms = now.as_millis() as u64;
        ClockReading {
            boot: BootId(u128::from(boot + 1).to_le_bytes()),
            wall_ms: (FIRST_WALL_MS + now_ms).saturating_add_signed(error_ms),
            uptime_ms: now_ms * self.clock_rate_per_mille / 1_000,
        }
    }
}

/// Returns where in the list of errors the clock of the node at `index` begins, or `None` if that clock is right.
pub(crate) fn draw_wrong_clock(seed: u64, index: usize, nodes: usize) -> Option<u64> {
    (!seed.is_multiple_of(3) && index < nodes.saturating_sub(1) / 2).then_some(seed / 3 % 6)
}

impl World {
    /// Compares the time of the node with true time, if the node is the newest leader and sure of the time.
    pub fn check_time_of_leader(&mut self, node_index: usize) {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return };
        let Some((term, uptime, time)) = process.replica.latest_present() else { return };
        if let Some(model) = &mut self.model {
            model.highest_present = model.highest_present.max(time.0);
        }

        // A replica reads its clocks only when it needs the time.
        let is_fresh = uptime.as_millis() as u64 == node.machine_clocks(self.now).uptime_ms;
        if !is_fresh {
            return;
        }

        // While a cluster is being founded, its first voters may be those with the wrong clocks.
        let has_right_clock =
            |id| self.nodes.iter().any(|node| node.id() == id && node.wrong_clock.is_none());
        // Only TTLs need the time, and those of an old log begin without anchors.
        let (ttls, has_anchors) =
            (process.replica.map().keys_with_ttl_count(), !process.replica.map().anchors().is_empty());
        if ttls == 0
            || !has_anchors
            || !process.replica.raft().configuration().is_quorum(|voter| has_right_clock(voter.id))
        {
            self.time_reading = None;
            return;
        }

        let (faults, rates) = (&self.setup.faults, &self.setup.clock_rates);
        let has_true_rates = rates.iter().all(|rate| rate.abs_diff(1_000) <= CHECKED_DRIFT_MAX);
        if faults.clock_jump || faults.membership_changes || self.setup.operator.is_some() || !has_true_rates
        {
            return;
        }

        let (true_ms, log_ms) = (self.now.as_millis() as i64, time.0 as i64);
        let drift_ms = |true_ms: i64| true_ms * CHECKED_DRIFT_MAX as i64 / 1_000;
        let lead_ms = log_ms - true_ms - drift_ms(true_ms);

        let mut least_lead_ms = lead_ms;
        if let Some(last) = self.time_reading {
            if term < last.term {
                return;
            }
            let gained_ms = lead_ms - last.least_lead_ms;
            assert!(
                gained_ms <= EARLY_MS_MAX,
                "TTLs end {gained_ms} ms early under node {node_index}: {last:?}"
            );

            // A late clock shortens an outage, unless a quorum knows better.
            let has_wrong_clock = self.nodes.iter().any(|node| node.wrong_clock.is_some());
            let passed_ms = true_ms - last.true_ms;
            let lost_ms = passed_ms - drift_ms(passed_ms) - (log_ms - last.log_ms);
            if lost_ms > LATE_MS_MAX {
                // A cluster is founded before the world's time begins at 0, so its founder's clock seems to have been set back.
                let may_lack_first_answer = last.true_ms < LATE_MS_MAX;
                assert!(
                    has_wrong_clock || may_lack_first_answer,
                    "TTLs end {lost_ms} ms late under node {node_index}: {last:?}"
                );
            } else if passed_ms > LATE_MS_MAX && has_wrong_clock {
                self.trace.sometimes("an outage counted in full beside a wrong clock");
            }

            // Time that was left out may still be counted until the next TTL is set.
            let has_set_ttl = term == last.term && ttls > last.ttls;
            least_lead_ms = if has_set_ttl { lead_ms.min(last.least_lead_ms) } else { last.least_lead_ms };
        }
        self.time_reading = Some(TimeReading { term, true_ms, log_ms, ttls, least_lead_ms });
    }
}
