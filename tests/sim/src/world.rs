//! One world: nodes, clients, the network between them, and the event queue. Only queued events run, so equal seeds give equal
//! worlds.

mod build;
mod dispatch;
mod event;
mod report;
mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftmap::storage::marks::drain_coverage_marks as take_marks;

pub use self::event::{Event, NodeEvent};
pub use self::report::{WorldFailure, WorldReport};
use crate::checker::InvariantChecker;
use crate::client::Client;
use crate::client_connections::ClientConnections;
use crate::final_checks::CatchUpProgress;
use crate::history::RecordedCall;
use crate::members::AdminRequests;
use crate::model::Model;
use crate::nemesis::FaultSchedule;
use crate::net::Links;
use crate::node::{EffectBuffer, SimNode};
use crate::operator::ClusterLedger;
use crate::queue::EventQueue;
use crate::rng::SimRng;
use crate::script_observer::ScriptObserver;
use crate::setup::Setup;
use crate::trace::Trace;
use crate::transfer::SimTransfer;
use crate::unanswered::UnansweredRequests;

/// One run of the simulation: all of its state, and its checkers.
pub struct World {
    pub setup: Setup,
    pub now: Duration,
    queue: EventQueue<Event>,
    events_handled: u64,
    pub nodes: Vec<SimNode>,
    /// Empty between replica steps, and kept to reuse its allocations.
    pub effect_buffer: EffectBuffer,
    pub clients: Vec<Client>,
    pub connections: ClientConnections,
    pub unanswered: UnansweredRequests,
    /// The number of connections between members so far.
    pub connections_made: u64,
    pub ledger: ClusterLedger,
    pub admin_requests: AdminRequests,
    pub links: Links,
    pub transfers: BTreeMap<u64, SimTransfer>,
    pub transfers_begun: u64,
    pub checker: InvariantChecker,
    /// The reference model of the map, in worlds whose clients run recipes.
    pub model: Option<Model>,
    pub trace: Trace,
    /// `Some` if a test script drives the world.
    pub observer: Option<ScriptObserver>,
    pub history: Vec<RecordedCall>,
    /// The latest version of each key that clients have seen.
    pub versions: BTreeMap<String, u64>,
    /// The number of calls that ended with a response.
    pub answered_calls: u64,
    pub checked: BTreeMap<&'static str, u64>,
    /// By client: the start time of its most recently answered call.
    pub last_answered_call_start: Vec<Duration>,
    pub scheduling_rng: SimRng,
    /// Draws the effects of crashes, and the seeds of copied disks.
    pub disk_rng: SimRng,
    /// Draws the durations of disk operations.
    pub latency_rng: SimRng,
    /// Draws the delays and failures of table jobs, and the damage to tables.
    pub table_rng: SimRng,
    pub damaged_tables: Vec<crate::table_damage::CorruptedTableFile>,
    /// Whether the quota may ever have followed disk space instead of memory, as it does once all voters can use tables.
    pub has_quota_by_disk: bool,
    /// The generator of the fault that is being injected. Each scheduled fault gets a new one.
    pub fault_rng: SimRng,
    /// Draws the later consequences of faults: restarts, crash loops, repairs.
    pub follow_up_rng: SimRng,
    pub fault_schedule: FaultSchedule,
    pub faults_ended_at: Option<Duration>,
    pub catch_up: CatchUpProgress,
    /// The minority of nodes that stays broken after the faults end.
    pub broken_nodes: BTreeSet<usize>,
    /// The start time of the latest write that was acknowledged to a client.
    pub last_write: Duration,
    /// A count of the events that may cause an election: faults, their ends, and crashes.
    pub election_budget: u64,
    pub is_finished: bool,
    /// Whether all nodes were healed once, in preparation for total damage.
    pub has_healed_before_total_damage: bool,
    /// Whether the world ended in total damage or without a quorum of its disks, which leaves no final state to check.
    pub halted: bool,
}

impl World {
    fn handle_next_event(&mut self) {
        if let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.events_handled += 1;
            self.trace.hash_event(at, event.trace_numbers());
            self.handle_event(event);
            take_marks(|name| self.trace.sometimes(name));
        }
    }

    /// Handles the next event and returns `true`, if one is due by `until`. Otherwise advances the time to `until`.
    pub fn step_until(&mut self, until: Duration) -> bool {
        let due = self.queue.next_due().is_some_and(|due| due <= until);
        if due {
            self.handle_next_event()
        } else {
            self.now = until
        }
        due
    }

    pub fn schedule_at(&mut self, time: Duration, event: Event) {
        self.queue.push(time, event);
    }

    pub fn schedule_after(&mut self, time: Duration, event: Event) {
        self.schedule_at(self.now + time, event);
    }

    /// Unwraps the result of a check, and panics with its message if it failed.
    #[track_caller]
    pub fn expect_check<T>(&self, checked: Result<T, String>) -> T {
        checked.unwrap_or_else(|error| panic!("{error}"))
    }
}
