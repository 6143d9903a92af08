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
    pub fn new(setup: Setup) -> Self {
        let seed = setup.seed;
        let nodes = (0..setup.nodes).map(|at| {
            let disk = ModelFs::new(SimRng::new(seed, &format!("disk {at}")).draw());
            let mut node = SimNode::new(
                setup.node_config(at),
                setup.sizes,
                disk,
                setup.clock_rates[at],
                setup.sync_durations[at],
            );
            node.inbox_bounds = setup.inbox;
            node.log_follows_map = setup.log_follows_map;
            node.no_lead = setup.no_lead_bits >> at & 1 == 1;
            (node.max_protocol, node.protocol_3_from_start) =
                (setup.protocols.max_protocol_of(at), setup.protocol_3_from_start);
            node.is_release_0_3 = setup.protocol_4_from_start == u64::MAX && at == 0;
            node.protocol_4_from_start =
                if setup.protocol_4_from_start == u64::MAX { 0 } else { setup.protocol_4_from_start };
            node.protocol_5_from_start = setup.protocol_5_from_start;
            node.sends_0_2_hello = setup.short_hello_bits >> at & 1 == 1;
            node.log_bound_rng = setup.varies_log_bound.then(|| SimRng::new(seed, &format!("bounds {at}")));
            node.has_page_cache = setup.has_page_cache();
            (node.table_rng, node.may_have_damaged_tables) = (setup.table_rng(at), setup.damages_tables());
            if let Some(plan) = &setup.tight_disks {
                plan.equip(&mut node);
            }
            node.clock_offset = setup.clock_offsets.get(at).copied().unwrap_or_default();
            if setup.planted_bug == Some(PlantedBug::LyingDisks) {
                let effect = FaultEffect::SyncLied(seed);
                node.disk.schedule_fault(ScheduledFsFault {
                    on: Some(FsOperation::SyncData),
                    after: 40,
                    effect,
                    lasting: true,
                });
            }
            node
        });
        let client = |at| Client::new(&setup, SimRng::new(seed, &format!("client {at}")));
        let mut world = Self {
            now: Duration::ZERO,
            queue: EventQueue::new(),
            events_handled: 0,
            rngs: WorldRngs::new(seed),
            trace: Trace::default(),

            nodes: nodes.collect(),
            effect_buffer: EffectBuffer::default(),
            links: Links::new(setup.net.clone(), SimRng::new(seed, "net"), SimRng::new(seed, "each link")),
            connections_made: 0,
            transfers: SnapshotTransfers::default(),

            clients: (0..setup.load.clients).map(client).collect(),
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
        };
        // Discards the marks that an earlier world left on this thread.
        take_marks(|_| {});
        world.schedule_initial_events();
        world
    }

    fn schedule_initial_events(&mut self) {
        match self.has_operator() {
            true => self.deploy_cluster(),
            false => (0..self.nodes.len()).for_each(|at| self.schedule_at(Duration::ZERO, Event::Start(at))),
        }
        for client in 0..self.clients.len() {
            (0..self.setup.load.pipeline)
                .for_each(|_| self.schedule_at(Duration::ZERO, Event::IssueCall(client)));
            self.start_recipes(client);
        }
        if self.setup.faults.interval_max.is_some() {
            self.schedule_next_fault();
        }
        self.schedule_at(self.setup.fault_duration, Event::EndFaults);
    }
}
