//! Shrinks a failing world: removes faults, nodes, clients and keys for as long as the world still fails for the same reason.

use crate::faults;
use crate::reduction::{BACKGROUND_FAULTS, Reduction};
use crate::setup::Setup;
use crate::world::{World, WorldFailure};

/// The maximum of worlds that are tried.
const ATTEMPTS_MAX: u64 = 600;

/// The search for a minimal failing world.
pub struct Shrinker {
    setup: Setup,
    reason: String,
    attempts: u64,
    /// The reduction that gives the smallest failing world so far.
    pub reduction: Reduction,
    pub failure: WorldFailure,
}

impl Shrinker {
    /// Shrinks the world of `setup`; `None` if that world does not fail.
    pub fn run(setup: Setup) -> Option<Self> {
        let reduction = setup.reduction.clone();
        let failure = World::try_run(setup.clone()).err()?;
        let mut shrink =
            Self { reason: failure_signature(&failure.message), setup, attempts: 1, reduction, failure };
        loop {
            let before = shrink.reduction.clone();
            shrink.shrink_once();
            if shrink.reduction == before || shrink.attempts >= ATTEMPTS_MAX {
                return Some(shrink);
            }
        }
    }

    fn shrink_once(&mut self) {
        let kinds = faults::enabled_fault_names(&self.setup.faults, self.setup.nodes);
        for name in kinds.into_iter().chain(BACKGROUND_FAULTS.map(str::to_owned)) {
            self.try_reduction(|reduction| reduction.disabled_kinds.insert(name));
        }
        self.reduce_nodes_clients_and_keys();
        self.shorten_fault_phase();
        self.fewer_faults();
    }

    fn reduce_nodes_clients_and_keys(&mut self) {
        let (nodes, load) = (self.setup.nodes, self.setup.load.clone());
        let _found = (1..self.reduction.nodes.unwrap_or(nodes))
            .any(|nodes| self.try_reduction(|reduction| reduction.nodes.replace(nodes).is_none()));
        let _found = (1..self.reduction.clients.unwrap_or(load.clients))
            .any(|clients| self.try_reduction(|reduction| reduction.clients.replace(clients).is_none()));
        let _found = (1..self.reduction.keys.unwrap_or(load.keys))
            .any(|keys| self.try_reduction(|reduction| reduction.keys.replace(keys).is_none()));
    }

    fn shorten_fault_phase(&mut self) {
        for parts in [1, 2, 4, 6, 7] {
            let until = self.reduction.until_ms.unwrap_or(self.setup.fault_duration.as_millis() as u64);
            self.try_reduction(|reduction| reduction.until_ms.replace(until * parts / 8).is_none());
        }
    }

    /// Tries to skip scheduled faults: all at once, then halves, down to single faults.
    fn fewer_faults(&mut self) {
        let mut size = self.failure.injected.len();
        while size > 0 {
            let numbers: Vec<u64> = self.failure.injected.iter().map(|struck| struck.number).collect();
            for chunk in numbers.chunks(size) {
                self.try_reduction(|reduction| {
                    reduction.skipped_faults.extend(chunk);
                    true
                });
            }
            size /= 2;
        }
    }

    /// Applies `change` to the reduction, and keeps the result if the world still fails for the same reason.
    fn try_reduction<T>(&mut self, change: impl FnOnce(&mut Reduction) -> T) -> bool {
        let mut reduction = self.reduction.clone();
        let _changed = change(&mut reduction);
        if reduction == self.reduction || self.attempts >= ATTEMPTS_MAX {
            return false;
        }
        self.attempts += 1;
        let found = World::try_run(reduction.clone().apply_to(self.setup.clone())).err();
        let Some(failure) = found.filter(|failure| failure_signature(&failure.message) == self.reason) else {
            return false;
        };
        (self.reduction, self.failure) = (reduction, failure);
        // Skipped fault numbers mean nothing once every kind is disabled.
        let without = &self.reduction.disabled_kinds;
        if without.is_superset(
            &faults::enabled_fault_names(&self.setup.faults, self.setup.nodes).into_iter().collect(),
        ) {
            self.reduction.skipped_faults.clear();
        }
        true
    }

    pub fn seed(&self) -> u64 {
        self.setup.seed
    }

    pub fn print(&self) {
        let Self { setup, reduction, failure, attempts: tries, .. } = self;
        println!(
            "seed {} after {tries} worlds still fails at {:?}: {}",
            setup.seed,
            failure.at,
            failure.summary()
        );
        println!("{} faults are left:", failure.injected.len());
        for struck in &failure.injected {
            println!("{:>12.6} {:>4} {}", struck.at.as_secs_f64(), struck.number, struck.kind);
        }
        println!("{}", replay_command(&reduction.clone().apply_to(setup.clone())));
    }
}

/// The command that runs exactly this world again.
pub fn replay_command(setup: &Setup) -> String {
    let planted_bug =
        setup.planted_bug.map_or(String::new(), |planted_bug| format!(" --sabotage {planted_bug:?}"));
    format!("cargo sim replay --seed {}{planted_bug}{}", setup.seed, setup.reduction)
}

/// The [`replay_command`], if it reproduces this world. The command draws its setup from the seed, and a test may have changed
/// it.
pub fn replay_command_if_reproducible(setup: &Setup) -> Option<String> {
    let drawn =
        Setup { planted_bug: setup.planted_bug, ..setup.reduction.clone().apply_to(Setup::draw(setup.seed)) };
    (format!("{setup:?}") == format!("{drawn:?}")).then(|| replay_command(setup))
}

/// A failure's message without its numbers and details. Failures of the same invariant have the same signature.
pub fn failure_signature(description: &str) -> String {
    let end = description.find([':', '{', '[']).unwrap_or(description.len());
    description[..end].chars().filter(|character| !character.is_ascii_digit()).collect()
}
