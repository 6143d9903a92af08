//! Every client increments one key by reading and writing it, and takes a turn after a conflict, as `Clerk::transact` does.
//! Plain additions run concurrently. Some holders stall, and commit late or never.
//!
//! - Safety: each answer is the model's, whatever becomes of the turns.
//! - Liveness: while nothing fails, an increment ends within a few attempts.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::clerk::machine::{CallId, CallOutcome};
use raftmap::kv::{Outcome, Select, Selected, Wanted, WantedKey};
use raftmap::wire::client::{Answer, Ask, Query};
use raftmap::wire::turn::{Cover, Ticket, TurnRequest};
use raftmap::{Condition, Transacted, Transaction, Turn, Versioned};

use crate::recipes::Recipe;
use crate::setup::{Faults, Setup, Speaks};
use crate::world::{Event, World};

const KEY: &str = "hot";
/// The tasks of each client. The last one adds without reading.
pub const TASKS: u8 = 3;
/// The first attempt has no turn, and a turn may be too short for a slow network until it has doubled.
const CONFLICTS_MAX: u32 = 4;
const DEADLINE: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
enum Next {
    #[default]
    Read,
    Take(Ticket),
    Commit(Option<Versioned>, Option<Ticket>),
}

#[derive(Debug, Default)]
struct Task {
    next: Next,
    /// Those of the current increment, since its last stall or fault.
    conflicts: u32,
    length: Duration,
    begun: Duration,
}

/// One client's tasks.
#[derive(Debug, Default)]
pub struct HotKey {
    tasks: BTreeMap<u8, Task>,
    open: BTreeMap<CallId, u8>,
}

impl HotKey {
    /// Whether no increment is under way.
    pub fn is_quiet(&self) -> bool {
        self.open.is_empty() && self.tasks.values().all(|task| matches!(task.next, Next::Read))
    }
}

impl Setup {
    /// A world whose members all have turns, and whose clients contend for one key.
    pub fn with_hot_key(seed: u64, calm: Calm) -> Self {
        let has_recipes = |setup: &Self| {
            setup.recipes
                && setup.packs.is_none()
                && setup.speaks == Speaks::Second
                && setup.operator.is_none()
                && setup.tables.is_none()
        };
        let mut setup = (64 * seed..).map(Self::draw).find(has_recipes).expect("some worlds have them");
        setup.hot_key = Some(calm);
        if calm == Calm::Always {
            (setup.faults, setup.net.loss, setup.net.late, setup.memory) = (Faults::none(), 0, 0, None);
        }
        setup.safety = setup.safety.min(Duration::from_secs(4));
        setup
    }
}

impl World {
    /// Makes a task's next call. A client that is stopped finishes its increment.
    pub fn increment(&mut self, at: usize, number: u8) {
        let (now, client) = (self.now, &mut self.clients[at]);
        let (task, machine) = (client.recipes.hot_key.tasks.entry(number).or_default(), &mut client.machine);
        let (keys, deadline) = (vec![WantedKey(KEY.into())], now + DEADLINE);
        let call = match task.next.clone() {
            Next::Read if client.stopped => return,
            Next::Read if number == TASKS - 1 => {
                machine.start_transaction(now, deadline, Transaction::new().add(KEY, 1))
            }
            Next::Read => {
                (task.conflicts, task.length, task.begun) = (0, Duration::ZERO, now);
                machine.start_unconfirmed_read(
                    now,
                    deadline,
                    Query::Select(Select { conditions: Vec::new(), wanted: Wanted::Ttls(keys) }),
                )
            }
            Next::Take(ticket) => {
                let (cover, length_ms) = (Cover { keys, ranges: Vec::new() }, task.length.as_millis() as u32);
                machine.start_request(
                    now,
                    deadline,
                    Ask::Turn(TurnRequest::Take { ticket, cover, length_ms }.into()),
                )
            }
            Next::Commit(found, ticket) => {
                let (sum, version) = found.map_or((0, 0), |found| {
                    (String::from_utf8_lossy(&found.value).parse().unwrap(), found.version)
                });
                let increment =
                    Transaction::new().when(Condition::at(KEY, version)).put(KEY, (sum + 1u64).to_string());
                machine.start_transaction_in_turn(now, deadline, increment, ticket)
            }
        };
        client.recipes.hot_key.open.insert(call, number);
        self.client_acts(at);
    }

    /// Returns whether the call was one of a task's.
    pub fn incremented(&mut self, at: usize, call: CallId, ending: &CallOutcome) -> bool {
        let is_calm = self.calm.is_some() || self.setup.hot_key == Some(Calm::Always);
        let (now, client) = (self.now, &mut self.clients[at]);
        let (Some(number), Some(model)) = (client.recipes.hot_key.open.remove(&call), &self.model) else {
            return false;
        };
        let task = client.recipes.hot_key.tasks.entry(number).or_default();
        let mut pause = Duration::ZERO;
        task.next = match (std::mem::take(&mut task.next), ending) {
            (next, CallOutcome::Done(Answer::Selected { index, selected: Selected::Ttls(found) })) => {
                let found = found[0].clone().map(|found| found.found);
                assert_eq!(found.as_ref(), model.get(KEY.as_bytes(), index.0));
                match (next, client.dice.below(24)) {
                    (Next::Take(_), 0) => {
                        self.trace.sometimes("a client abandoned its turn");
                        Next::Read
                    }
                    (Next::Take(ticket), stall) => {
                        task.begun = now;
                        if stall == 1 {
                            (pause, task.conflicts) = (task.length * 2, 0);
                        }
                        Next::Commit(found, Some(ticket))
                    }
                    _ => Next::Commit(found, None),
                }
            }
            (next, CallOutcome::Done(Answer::Queued)) => next,
            (_, CallOutcome::Done(Answer::Transacted { index, result })) => {
                assert_eq!(
                    model.entry(index.0).outcome,
                    Some(Outcome::Transacted { at: *index, result: *result })
                );
                *self.checked.entry("answers on a hot key").or_default() += 1;
                if matches!(result, Ok(Transacted::Unmet { .. })) {
                    task.conflicts = if is_calm { task.conflicts + 1 } else { 0 };
                    assert!(task.conflicts <= CONFLICTS_MAX, "client {at} starves on a hot key: {task:?}");
                    task.length = Turn::length_after_conflict(task.length, now - task.begun);
                    Next::Take(Ticket(client.dice.below(u64::MAX)))
                } else {
                    pause = client.dice.time(Duration::ZERO, Duration::from_millis(20));
                    Next::Read
                }
            }
            (_, ending) => {
                assert!(
                    self.setup.hot_key != Some(Calm::Always),
                    "a call on a hot key has failed: {ending:?}"
                );
                client.machine.forget_call(now, call);
                pause = Duration::from_millis(20);
                Next::Read
            }
        };
        let life = client.lives;
        self.after(pause, Event::Recipe(at, life, Recipe::HotKey(number)));
        true
    }
}

/// When a world with a hot key has no faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calm {
    /// At its end, as every world.
    AtTheEnd,
    /// From its start on: no call on the key may fail.
    Always,
}
