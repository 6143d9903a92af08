//! A *world*: one simulated run of a cluster and its clients, on one thread and a simulated clock.
//!
//! The replicas, logs and clients are the product's own code. Everything that is unpredictable in production is
//! simulated: time, threads, disks and the network. Nothing happens except by an [`Event`] from one queue, and every
//! choice is drawn from generators that derive from one seed. So a seed always gives the same world, and a failure can be
//! replayed exactly.
//!
//! # One step of the loop
//!
//! 1. The earliest event is taken from the queue, and the clock jumps to the event's time.
//! 2. The event is hashed into the *trace*. Two runs with equal hashes have handled the same events and messages.
//! 3. The event's handler runs, and takes no simulated time. For example, a node's thread wakes up and passes its inbox
//!    to the replica.
//! 4. The handler checks what the product did, and panics if an invariant is broken. Whatever takes time, such as a
//!    message or a disk sync, goes into the queue as a new event with a drawn delay.
//! 5. The *coverage marks* that the product has hit are counted. A mark names a rare path, so the counts show what the
//!    world has tested.
//!
//! # The life of a world
//!
//! 1. A [`Setup`] is drawn from the seed, and `build` creates the nodes and clients. Their disks get a new cluster from
//!    `founding`, or an old one from `old_logs`.
//! 2. In the *fault phase*, clients read and write while `faults` crashes nodes, cuts links and damages disks.
//! 3. The faults end, and the cluster must converge. Then `final_checks` examines the disks and the clients' history.
//!
//! Each job of the simulator has a file, which adds its event handlers to [`World`] and defines the state that it owns.

mod build;
mod dispatch;
mod event;
mod report;
mod run;

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::storage::marks::drain_coverage_marks as take_marks;

pub use self::event::{Event, NodeEvent};
pub use self::report::{WorldFailure, WorldReport};
use crate::checker::InvariantChecker;
use crate::client::Client;
use crate::client_connections::ClientConnections;
use crate::final_checks::Ending;
use crate::history::{LatestAnswers, RecordedCall};
use crate::members::AdminRequests;
use crate::model::Model;
use crate::nemesis::FaultSchedule;
use crate::net::Links;
use crate::node::{EffectBuffer, SimNode};
use crate::old_logs::OldCluster;
use crate::operator::ClusterLedger;
use crate::queue::EventQueue;
use crate::rng::WorldRngs;
use crate::script_observer::ScriptObserver;
use crate::setup::Setup;
use crate::table_damage::DamagedTables;
use crate::trace::Trace;
use crate::transfer::SnapshotTransfers;

/// All the state of one world. Nodes and clients are named by their indexes in `nodes` and `clients`.
pub struct World {
    // The simulation itself.
    pub setup: Setup,
    /// The true time since the world began. Each node sees it through a clock of its own.
    pub now: Duration,
    queue: EventQueue<Event>,
    events_handled: u64,
    pub rngs: WorldRngs,
    pub trace: Trace,

    // The cluster.
    pub nodes: Vec<SimNode>,
    /// Collects the effects of the replica that is running. It is empty otherwise, and is kept to reuse its allocations.
    pub effect_buffer: EffectBuffer,
    /// The latest reading of a leader's time.
    pub time_reading: Option<crate::deadlines::TimeReading>,
    pub links: Links,
    /// The number of connections between nodes so far, which also numbers the newest connection.
    pub connections_made: u64,
    pub transfers: SnapshotTransfers,
    /// What the cluster held at the start, in a world that begins on old logs.
    pub old_cluster: Option<OldCluster>,

    // The cluster's users.
    pub clients: Vec<Client>,
    pub connections: ClientConnections,
    /// Every read and write of the clients, in the order in which the calls began.
    pub history: Vec<RecordedCall>,
    /// The number of calls in `history` that ended with an answer.
    pub answered_calls: u64,
    pub latest_answers: LatestAnswers,
    pub admin_requests: AdminRequests,
    /// What a test script sees of the world, if a script drives it.
    pub observer: Option<ScriptObserver>,

    // The faults, and their end.
    pub fault_schedule: FaultSchedule,
    pub damaged_tables: DamagedTables,
    pub ending: Ending,

    // The checks.
    pub checker: InvariantChecker,
    /// The reference model of the map, in worlds whose clients also run transactions, watches and locks.
    pub model: Option<Model>,
    /// Replaces `checker` in worlds with an operator, whose mistakes may create several clusters.
    pub ledger: ClusterLedger,
    /// The number of operations that each kind of check has examined, by the check's label.
    pub checked: BTreeMap<&'static str, u64>,
}

impl World {
    /// Takes one step of the loop, as the module's documentation describes it. Does nothing if the queue is empty.
    fn handle_next_event(&mut self) {
        let Some((due_at, event)) = self.queue.pop() else { return };
        self.now = due_at;
        self.events_handled += 1;

        self.trace.hash_event(due_at, event.trace_numbers());
        self.handle_event(event);
        take_marks(|name| self.trace.sometimes(name));
    }

    /// Handles the next event and returns `true`, if an event is due by `until`. Otherwise advances the time to `until`,
    /// and returns `false`.
    pub fn step_until(&mut self, until: Duration) -> bool {
        let is_due = self.queue.next_due().is_some_and(|due_at| due_at <= until);
        if is_due {
            self.handle_next_event();
        } else {
            self.now = until;
        }
        is_due
    }

    /// Queues `event` for the given time since the world began. Events with equal times keep their order.
    pub fn schedule_at(&mut self, time: Duration, event: Event) {
        self.queue.push(time, event);
    }

    /// Queues `event` for `delay` from now.
    pub fn schedule_after(&mut self, delay: Duration, event: Event) {
        self.schedule_at(self.now + delay, event);
    }

    /// Unwraps the result of a check, and panics with its message if it failed.
    #[track_caller]
    pub fn expect_check<T>(&self, checked: Result<T, String>) -> T {
        checked.unwrap_or_else(|error| panic!("{error}"))
    }
}
