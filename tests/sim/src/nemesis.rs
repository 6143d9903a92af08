//! The fault schedule. Faults are numbered. Each draws from its own generator, and their times come from another, so skipping
//! one leaves the others unchanged. Kinds are dealt from a shuffled deck, so every enabled kind comes up.

use std::fmt::Debug;
use std::time::Duration;

use crate::rng::SimRng;
use crate::world::{Event, World};

/// One fault of the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    pub number: u64,
    pub at: Duration,
    pub kind: String,
    /// Whether the fault found a target.
    pub took_effect: bool,
}

/// The state of the fault phase: the faults that were scheduled so far, and whether more will follow.
#[derive(Debug)]
pub struct FaultSchedule {
    seed: u64,
    time_rng: SimRng,
    next_number: u64,
    pub injected: Vec<InjectedFault>,
    /// When the fault phase ended, or `None` while it lasts.
    pub ended_at: Option<Duration>,
}

impl FaultSchedule {
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            time_rng: SimRng::new(seed, "fault times"),
            next_number: 0,
            injected: Vec::new(),
            ended_at: None,
        }
    }

    /// Returns whether the fault phase still lasts.
    pub fn is_running(&self) -> bool {
        self.ended_at.is_none()
    }

    /// Returns whether the fault phase is over, so that no new fault may begin.
    pub fn has_ended(&self) -> bool {
        self.ended_at.is_some()
    }

    fn draw_next_kind<K: Copy>(&mut self, kinds: &[K]) -> (u64, K) {
        let number = self.next_number;
        self.next_number += 1;
        let (round, card) = (number / kinds.len() as u64, number as usize % kinds.len());
        let deck = SimRng::new(self.seed, &format!("deck {round}")).permutation(kinds.len());
        (number, kinds[deck[card]])
    }
}

impl World {
    pub fn schedule_next_fault(&mut self) {
        if let Some(every) = self.setup.faults.interval_max {
            let time = self.fault_schedule.time_rng.duration_between(every / 8, every);
            self.schedule_after(time, Event::Fault);
        }
    }

    /// Draws the next fault from `kinds` and injects it through `strike`, unless the setup's reduction skips it.
    pub fn inject_scheduled_fault<K: Copy + Debug>(
        &mut self,
        kinds: &[K],
        strike: impl FnOnce(&mut Self, K),
    ) {
        if kinds.is_empty() {
            return;
        }
        let (number, kind) = self.fault_schedule.draw_next_kind(kinds);
        self.rngs.fault = SimRng::new(self.setup.seed, &format!("fault {number}"));
        let name = format!("{kind:?}");
        if self.setup.reduction.skips_fault(number, &name) {
            return;
        }
        self.trace.record_event(self.now, 0, "fault", number, 0);
        let before = self.trace.marks_hit;
        strike(self, kind);
        // Every fault that takes effect hits a coverage mark.
        let fired = self.trace.marks_hit > before;
        self.fault_schedule.injected.push(InjectedFault {
            number,
            at: self.now,
            kind: name,
            took_effect: fired,
        });
    }
}
