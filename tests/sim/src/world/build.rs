//! Builds a world from its setup, and queues the events with which the world begins.
//!
//! Every random generator is derived from the seed and the name of a purpose, such as "disk 0". Renaming a purpose
//! therefore changes the world of every seed.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::storage::marks::drain_coverage_marks as take_marks;
use raftmap::storage::model::{FaultEffect, FsOperation, ModelFs, ScheduledFsFault};

use super::{Event, World};
use crate::checker::InvariantChecker;
use crate::client::Client;
use crate::client_connections::ClientConnections;
use crate::final_checks::Ending;
use crate::history::LatestAnswers;
use crate::members::AdminRequests;
use crate::model::Model;
use crate::nemesis::FaultSchedule;
use crate::net::Links;
use crate::node::{EffectBuffer, SimNode};
use crate::operator::ClusterLedger;
use crate::queue::EventQueue;
use crate::rng::{SimRng, WorldRngs};
use crate::setup::{PlantedBug, Setup};
use crate::table_damage::DamagedTables;
use crate::trace::Trace;
use crate::transfer::SnapshotTransfers;

impl World {
    /// Builds the world of `setup` at time zero. No event has been handled yet, so no node runs.
    ///
    /// The disks hold a stopped cluster. Only an operator, or a single standalone node, begins with empty disks.
    pub fn new(setup: Setup) -> Self {
        let mut world = Self::with_empty_disks(setup);
        if let Some(plan) = world.setup.old_logs {
            world.store_old_logs(plan);
        } else if !world.has_operator() {
            world.found_cluster();
        }

        if world.setup.planted_bug == Some(PlantedBug::LyingDisks) {
            world.make_disks_lie();
        }

        // Coverage marks are collected by thread. Discard those that an earlier world left on this one.
        take_marks(|_| {});

        world.schedule_initial_events();
        world
    }

    /// Builds a world in which no node has ever run, and no event is queued.
    pub(crate) fn with_empty_disks(setup: Setup) -> Self {
        let seed = setup.seed;
        Self {
            now: Duration::ZERO,
            queue: EventQueue::new(),
            events_handled: 0,
            rngs: WorldRngs::new(seed),
            trace: Trace::default(),

            nodes: (0..setup.nodes).map(|index| new_node(&setup, index)).collect(),
            effect_buffer: EffectBuffer::default(),
            time_reading: None,
            links: Links::new(setup.net.clone(), SimRng::new(seed, "net"), SimRng::new(seed, "each link")),
            connections_made: 0,
            transfers: SnapshotTransfers::default(),
            old_cluster: None,

            clients: (0..setup.load.clients).map(|index| new_client(&setup, index)).collect(),
            connections: ClientConnections::default(),
            history: Vec::new(),
            answered_calls: 0,
            latest_answers: LatestAnswers::new(setup.load.clients),
            admin_requests: AdminRequests::default(),
            observer: None,

            fault_schedule: FaultSchedule::new(seed),
            damaged_tables: DamagedTables::default(),
            ending: Ending::default(),

            checker: InvariantChecker::default(),
            model: setup.runs_recipes.then(|| Model::new(setup.limits)),
            ledger: ClusterLedger::default(),
            checked: BTreeMap::new(),
            setup,
        }
    }

    /// Makes every disk skip its syncs after a while, and report success.
    fn make_disks_lie(&self) {
        for node in &self.nodes {
            node.disk.schedule_fault(ScheduledFsFault {
                on: Some(FsOperation::SyncData),
                after: 40,
                effect: FaultEffect::SyncLied(self.setup.seed),
                lasting: true,
            });
        }
    }

    /// Queues the start of the nodes, the clients' first calls, the first fault, and the end of the fault phase.
    fn schedule_initial_events(&mut self) {
        if self.has_operator() {
            self.deploy_cluster();
        } else if self.setup.old_logs.is_some() {
            self.start_on_old_logs();
        } else {
            for node_index in 0..self.nodes.len() {
                self.schedule_at(Duration::ZERO, Event::Start(node_index));
            }
        }

        for client in 0..self.clients.len() {
            for _ in 0..self.setup.load.pipeline {
                self.schedule_at(Duration::ZERO, Event::IssueCall(client));
            }
            self.start_recipes(client);
        }

        if self.setup.faults.interval_max.is_some() {
            self.schedule_next_fault();
        }
        self.schedule_at(self.setup.fault_duration, Event::EndFaults);
    }
}

fn new_client(setup: &Setup, index: usize) -> Client {
    Client::new(setup, SimRng::new(setup.seed, &format!("client {index}")))
}

/// Builds the node with this index, on an empty disk.
fn new_node(setup: &Setup, index: usize) -> SimNode {
    let seed = setup.seed;
    let disk = ModelFs::new(SimRng::new(seed, &format!("disk {index}")).draw());
    let mut node = SimNode::new(
        setup.node_config(index),
        setup.sizes,
        disk,
        setup.clock_rates[index],
        setup.sync_durations[index],
    );
    node.wrong_clock = crate::deadlines::draw_wrong_clock(setup.seed, index, setup.clock_rates.len());
    node.clock_offset = setup.clock_offsets.get(index).copied().unwrap_or_default();

    node.inbox_bounds = setup.inbox;
    node.log_follows_map = setup.log_follows_map;
    node.no_lead = setup.no_lead_bits >> index & 1 == 1;
    node.log_bound_rng = setup.varies_log_bound.then(|| SimRng::new(seed, &format!("bounds {index}")));

    node.has_page_cache = setup.has_page_cache();
    node.keeps_resident_copy = setup.keeps_resident_copies();
    node.table_rng = setup.table_rng(index);
    node.may_have_damaged_tables = setup.damages_tables();
    if let Some(plan) = &setup.tight_disks {
        plan.equip(&mut node);
    }
    node
}
