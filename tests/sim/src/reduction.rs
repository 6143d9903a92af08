//! The parts that are removed from a seed's world, to test whether it still fails and to replay exactly that.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use raftmap::server::io::inbox::InboxLimits;

use crate::setup::{Setup, WAKE_DELAY_MAX};

/// The parts removed from a setup. The `Display` form is the flags that `raftmap-sim replay` takes after the seed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reduction {
    /// The names of the disabled kinds of scheduled fault, and of the disabled [`BACKGROUND_FAULTS`].
    pub disabled_kinds: BTreeSet<String>,
    /// The skipped faults, by their number in the schedule.
    pub skipped_faults: BTreeSet<u64>,
    pub nodes: Option<usize>,
    pub clients: Option<usize>,
    pub keys: Option<u64>,
    /// The length of the fault phase, in milliseconds.
    pub until_ms: Option<u64>,
}

/// Faults that are always active, and not on the schedule.
pub const BACKGROUND_FAULTS: [&str; 18] = [
    "members", "loss", "doubled", "late", "broken", "uneven", "inbox", "bounds", "drift", "offsets",
    "wakeup", "torn", "recovery", "crippled", "total", "open", "pipeline", "leaving",
];

impl Reduction {
    pub fn skips_fault(&self, number: u64, kind: &str) -> bool {
        self.skipped_faults.contains(&number) || self.disabled_kinds.contains(kind)
    }

    /// Returns `setup` without the parts that this reduction removes.
    pub fn apply_to(self, mut setup: Setup) -> Setup {
        let without = |harm: &str| self.disabled_kinds.contains(harm);
        let is_plain = !setup.faults.membership_changes && setup.operator.is_none() && setup.tables.is_none();
        if without("members") && !is_plain {
            setup = Setup { planted_bug: setup.planted_bug, ..Setup::draw_with_static_members(setup.seed) };
        }
        setup.nodes = self.nodes.unwrap_or(setup.nodes);
        setup.load.clients = self.clients.unwrap_or(setup.load.clients);
        setup.load.keys = self.keys.unwrap_or(setup.load.keys);
        setup.fault_duration = self.until_ms.map_or(setup.fault_duration, Duration::from_millis);
        let net = &mut setup.net;
        net.loss = if without("loss") { 0 } else { net.loss };
        net.duplicated = if without("doubled") { 0 } else { net.duplicated };
        net.late = if without("late") { 0 } else { net.late };
        net.broken = if without("broken") { 0 } else { net.broken };
        net.uneven &= !without("uneven");
        setup.faults.torn_writes &= !without("torn");
        setup.faults.recovery_crash_per_mille =
            if without("recovery") { 0 } else { setup.faults.recovery_crash_per_mille };
        setup.faults.broken_minority &= !without("crippled");
        setup.faults.total_damage &= !without("total");
        setup.faults.graceful_stop &= !without("leaving");
        setup.load.is_open_loop &= !without("open");
        setup.varies_log_bound &= !without("bounds");
        if without("inbox") {
            setup.inbox = InboxLimits::default();
        }
        if without("drift") {
            setup.clock_rates.fill(1_000);
        }
        if without("offsets") {
            setup.clock_offsets.fill(Duration::ZERO);
        }
        if without("wakeup") {
            setup.wake_delay_max = WAKE_DELAY_MAX;
        }
        if without("pipeline") {
            setup.load.pipeline = 1;
        }
        setup.reduction = self;
        setup
    }
}

impl fmt::Display for Reduction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { disabled_kinds: without, skipped_faults: skip, nodes, clients, keys, until_ms: until } =
            self;
        if !without.is_empty() {
            write!(f, " --without {}", comma_separated(without))?;
        }
        if !skip.is_empty() {
            write!(f, " --skip {}", comma_separated(skip))?;
        }
        let numbers = [
            ("nodes", nodes.map(|nodes| nodes as u64)),
            ("clients", clients.map(|clients| clients as u64)),
            ("keys", *keys),
            ("until", *until),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                write!(f, " --{name} {number}")?;
            }
        }
        Ok(())
    }
}

fn comma_separated<T: ToString>(items: &BTreeSet<T>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Parses a comma-separated list; `None` if an item is invalid.
pub fn parse_comma_separated<T: FromStr + Ord>(text: &str) -> Option<BTreeSet<T>> {
    text.split(',').map(|item| item.parse().ok()).collect()
}
