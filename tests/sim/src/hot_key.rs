//! Every client increments one key by reading and writing it, and takes a turn after a conflict, as `Clerk::transact` does.
//! Plain additions run concurrently. Some holders stall, and commit late or never.
//!
//! - Safety: each response equals the model's, whatever happens to the turns.
//! - Liveness: while nothing fails, an increment ends within a few attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::clerk::machine::{CallId, CallOutcome};
use raftmap::kv::{ApplyOutcome, ConditionalSelect, SelectResult, SelectTarget, SelectedKey};
use raftmap::wire::client::{Query, RequestBody, ResponseBody};
use raftmap::wire::turn::{TransactionTurnId, TransactionTurnKeys, TransactionTurnRequest};
use raftmap::{Condition, Transacted, Transaction, Turn, Versioned};

use crate::recipes::Recipe;
use crate::setup::{EnabledFaults, Setup};
use crate::world::{Event, World};

const HOT_KEY: &str = "hot";
/// The number of tasks of each client. The last task adds without reading.
pub const TASKS_PER_CLIENT: u8 = 3;
/// The maximum of conflicts per increment without faults. The first attempt has no turn, and a turn may be too short for a slow
/// network until its length has doubled.
const CONFLICTS_MAX: u32 = 4;
const DEADLINE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
enum IncrementStep {
    #[default]
    Read,
    TakeTurn(TransactionTurnId),
    Commit(Option<Versioned>, Option<TransactionTurnId>),
}

#[derive(Debug, Default)]
struct IncrementTask {
    next: IncrementStep,
    /// The conflicts of the current increment, since its last stall or fault.
    conflicts: u32,
    turn_length: Duration,
    started_at: Duration,
}

/// One client's tasks.
#[derive(Debug, Default)]
pub struct HotKeyTasks {
    tasks: BTreeMap<u8, IncrementTask>,
    calls_in_flight: BTreeMap<CallId, u8>,
}

impl HotKeyTasks {
    /// Whether no increment is under way.
    pub fn is_idle(&self) -> bool {
        self.calls_in_flight.is_empty()
            && self.tasks.values().all(|task| matches!(task.next, IncrementStep::Read))
    }
}

impl Setup {
    /// A world whose clients contend for one key.
    pub fn with_hot_key(seed: u64, calm: FaultFreePeriod) -> Self {
        let has_recipes = |setup: &Self| {
            setup.runs_recipes
                && setup.pack_delay.is_none()
                && setup.operator.is_none()
                && setup.tables.is_none()
        };
        let mut setup = (64 * seed..).map(Self::draw).find(has_recipes).expect("some worlds have them");
        setup.hot_key = Some(calm);
        // Turns rely on the window that every real client has. A tiny one is filled by a write that the client's own
        // turn holds back, so the commit that would end the turn could never be sent.
        setup.load.window = 1_024;
        if calm == FaultFreePeriod::Always {
            (setup.faults, setup.net.loss, setup.net.late, setup.memory) =
                (EnabledFaults::none(), 0, 0, None);
            // A world that was drawn with crashing clients has barely enough sessions, and may rightly refuse a call.
            setup.limits.sessions = 1_024;
        }
        setup.fault_duration = setup.fault_duration.min(Duration::from_secs(4));
        setup
    }
}

impl World {
    /// Makes a task's next call. A client that is stopped finishes its increment.
    pub fn issue_increment_step(&mut self, client_index: usize, number: u8) {
        let (now, client) = (self.now, &mut self.clients[client_index]);
        let (task, machine) = (client.recipes.hot_key.tasks.entry(number).or_default(), &mut client.machine);
        let (keys, deadline) = (vec![SelectedKey(HOT_KEY.into())], now + DEADLINE);
        let call = match task.next.clone() {
            IncrementStep::Read if client.stopped => return,
            IncrementStep::Read if number == TASKS_PER_CLIENT - 1 => {
                machine.start_transaction(now, deadline, Transaction::new().add(HOT_KEY, 1))
            }
            IncrementStep::Read => {
                (task.conflicts, task.turn_length, task.started_at) = (0, Duration::ZERO, now);
                machine.start_unconfirmed_read(
                    now,
                    deadline,
                    Query::Select(ConditionalSelect {
                        conditions: Vec::new(),
                        wanted: SelectTarget::Ttls(keys),
                    }),
                )
            }
            IncrementStep::TakeTurn(ticket) => {
                let (cover, length_ms) =
                    (TransactionTurnKeys { keys, ranges: Vec::new() }, task.turn_length.as_millis() as u32);
                machine.start_node_call(
                    now,
                    deadline,
                    RequestBody::Turn(
                        TransactionTurnRequest::Take { turn_id: ticket, keys: cover, length_ms }.into(),
                    ),
                )
            }
            IncrementStep::Commit(found, ticket) => {
                let (sum, version) = found.map_or((0, 0), |found| {
                    (String::from_utf8_lossy(&found.value).parse().unwrap(), found.version)
                });
                let increment = Transaction::new()
                    .when(Condition::at(HOT_KEY, version))
                    .put(HOT_KEY, (sum + 1u64).to_string());
                machine.start_transaction_in_turn(now, deadline, increment, ticket)
            }
        };
        client.recipes.hot_key.calls_in_flight.insert(call, number);
        self.run_client_outputs(client_index);
    }

    /// Handles the end of a call, and returns whether it belonged to an increment task.
    pub fn on_increment_step_finished(
        &mut self,
        client_index: usize,
        call: CallId,
        ending: &CallOutcome,
    ) -> bool {
        let is_calm = self.fault_schedule.has_ended() || self.setup.hot_key == Some(FaultFreePeriod::Always);
        let (now, client) = (self.now, &mut self.clients[client_index]);
        let (Some(number), Some(model)) = (client.recipes.hot_key.calls_in_flight.remove(&call), &self.model)
        else {
            return false;
        };
        let task = client.recipes.hot_key.tasks.entry(number).or_default();
        let mut pause = Duration::ZERO;
        task.next = match (std::mem::take(&mut task.next), ending) {
            (
                next,
                CallOutcome::Done(ResponseBody::Selected { index, selected: SelectResult::Ttls(found) }),
            ) => {
                let found = found[0].clone().map(|found| found.found);
                assert_eq!(found.as_ref(), model.value_at(HOT_KEY.as_bytes(), index.0));
                match (next, client.rng.below(24)) {
                    (IncrementStep::TakeTurn(_), 0) => {
                        self.trace.sometimes("a client abandoned its turn");
                        IncrementStep::Read
                    }
                    (IncrementStep::TakeTurn(ticket), stall) => {
                        task.started_at = now;
                        if stall == 1 {
                            (pause, task.conflicts) = (task.turn_length * 2, 0);
                        }
                        IncrementStep::Commit(found, Some(ticket))
                    }
                    _ => IncrementStep::Commit(found, None),
                }
            }
            (next, CallOutcome::Done(ResponseBody::Queued)) => next,
            (_, CallOutcome::Done(ResponseBody::Transacted { index, result })) => {
                assert_eq!(
                    model.applied_entry(index.0).outcome,
                    Some(ApplyOutcome::Transacted { at: *index, result: *result })
                );
                *self.checked.entry("answers on a hot key").or_default() += 1;
                if matches!(result, Ok(Transacted::Unmet { .. })) {
                    task.conflicts = if is_calm { task.conflicts + 1 } else { 0 };
                    assert!(
                        task.conflicts <= CONFLICTS_MAX,
                        "client {client_index} starves on a hot key: {task:?}"
                    );
                    task.turn_length = Turn::length_after_conflict(task.turn_length, now - task.started_at);
                    IncrementStep::TakeTurn(TransactionTurnId(client.rng.below(u64::MAX)))
                } else {
                    pause = client.rng.duration_between(Duration::ZERO, Duration::from_millis(20));
                    IncrementStep::Read
                }
            }
            (_, ending) => {
                assert!(
                    self.setup.hot_key != Some(FaultFreePeriod::Always),
                    "a call on a hot key has failed: {ending:?}"
                );
                client.machine.forget_call(now, call);
                pause = Duration::from_millis(20);
                IncrementStep::Read
            }
        };
        let process_number = client.process_number;
        self.schedule_after(pause, Event::Recipe(client_index, process_number, Recipe::HotKey(number)));
        true
    }
}

/// When a world with a hot key has no faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultFreePeriod {
    /// Only after the fault phase, as in every world.
    AtTheEnd,
    /// From the start, so no call on the key may fail.
    Always,
}
