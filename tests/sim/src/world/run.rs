//! Runs a world to its end, and turns the panic of a failed check into a [`WorldFailure`].

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::dispatch::FAULT_PHASE_STRETCH_MAX;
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
        match catch_unwind(AssertUnwindSafe(|| self.run_and_check())) {
            Ok(()) => Ok(self.report()),
            Err(payload) => Err(WorldFailure {
                features: self.setup.features(),
                message: panic_message(&*payload),
                diagnostics: self.diagnostics(),
                at: self.now,
                injected: self.fault_schedule.injected.clone(),
            }),
        }
    }

    /// Runs the remaining events, and then the final checks that suit the kind of world.
    fn run_and_check(&mut self) {
        if let Some(plan) = self.setup.tight_disks.clone() {
            self.run_on_tight_disks(plan);
        }
        self.run_event_loop();

        if !self.setup.checks_invariants {
            // An operator's mistakes may have created several clusters, each with a history of its own.
            if self.has_operator() {
                self.check_each_cluster_linearizable();
            }
        } else if self.ending.halted {
            // No final state is left, but what the clients were told must still be right.
            self.check_linearizability();
        } else {
            self.check_final_state();
        }
    }

    /// Handles events until the world is finished.
    pub fn run_event_loop(&mut self) {
        // The limit counts events instead of wall time, so that a hang is reproducible.
        let duration = self.setup.fault_duration * FAULT_PHASE_STRETCH_MAX + RECOVERY_TIMEOUT;
        let most = duration.as_secs().saturating_mul(EVENTS_PER_SECOND_MAX);

        while !self.ending.is_finished {
            self.handle_next_event();
            assert!(self.events_handled <= most, "hung: {most} events and no end");
        }
    }
}

/// Returns the text of a panic. The payload is a `String` if the message was formatted, and a `&str` if it was a literal.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<String>() {
        return text.clone();
    }
    payload.downcast_ref::<&str>().copied().unwrap_or("a panic without a message").to_owned()
}
