//! Runs a world to its end, and turns the panic of a failed check into a [`WorldFailure`].

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::{World, WorldFailure, WorldReport};
use crate::final_checks::RECOVERY_TIMEOUT;
use crate::setup::Setup;

/// A world with more events per simulated second has hung. The busiest worlds have a tenth as many.
const EVENTS_PER_SECOND_MAX: u64 = 200_000;

impl World {
    /// Runs the world of `setup` to its end.
    ///
    /// # Panics
    /// When a check fails. The setup, the latest events and the reason are printed.
    pub fn run(setup: Setup) -> WorldReport {
        Self::new(setup).run_to_end()
    }

    /// Like [`World::run`], but returns a failure instead of panicking.
    ///
    /// # Errors
    /// When a check fails.
    pub fn try_run(setup: Setup) -> Result<WorldReport, WorldFailure> {
        Self::new(setup).try_run_to_end()
    }

    /// Runs the remaining events, and then the final checks.
    ///
    /// # Panics
    /// As [`World::run`].
    pub fn run_to_end(mut self) -> WorldReport {
        self.try_run_to_end().unwrap_or_else(|failure| {
            eprintln!("{}", failure.diagnostics);
            panic!("{}", failure.message)
        })
    }

    /// Like [`World::run_to_end`], but returns a failure instead of panicking.
    ///
    /// # Errors
    /// When a check fails.
    pub fn try_run_to_end(&mut self) -> Result<WorldReport, WorldFailure> {
        let lived = catch_unwind(AssertUnwindSafe(|| {
            if let Some(plan) = self.setup.tight_disks.clone() {
                self.run_on_tight_disks(plan);
            }
            self.run_event_loop();
            match self.setup.checks_invariants {
                true if self.ending.halted => self.check_linearizability(),
                true => self.check_final_state(),
                false if self.has_operator() => self.check_each_cluster_linearizable(),
                false => {}
            }
        }));
        lived.map(|()| self.report()).map_err(|payload| WorldFailure {
            features: self.setup.features(),
            message: panic_message(&*payload),
            diagnostics: self.diagnostics(),
            at: self.now,
            injected: self.fault_schedule.injected.clone(),
        })
    }

    pub fn run_event_loop(&mut self) {
        // The limit counts events instead of wall time, so that a hang is reproducible.
        let most = (self.setup.fault_duration * 3 + RECOVERY_TIMEOUT)
            .as_secs()
            .saturating_mul(EVENTS_PER_SECOND_MAX);
        while !self.ending.is_finished {
            self.handle_next_event();
            assert!(self.events_handled <= most, "hung: {most} events and no end");
        }
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message").to_owned()
}
