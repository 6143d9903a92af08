//! Founds the cluster of a world without an operator, before the world's time begins.
//!
//! Several nodes become a cluster as they do in production: they start empty, and `init` asks the first to found it. That
//! happens in a separate world without faults or clients. Its nodes are then stopped, and the real world takes over their disks
//! and what the checks know about them. So the real world begins with the start of all members, and an election.
//!
//! A single node is standalone, and founds its cluster at its first start, amid the faults. The operator's worlds run `init`
//! amid theirs.

use std::time::Duration;

use raftmap::admin::init_plan::InitStep;
use raftmap::server::io::inbox::InboxLimits;

use crate::lifecycle::Crash;
use crate::node::SimNode;
use crate::operator::OperatorInit;
use crate::reads::ReadChecker;
use crate::setup::{EnabledFaults, NetworkConditions, Setup, WAKE_DELAY_MAX};
use crate::world::World;

/// The delay of a message, and the duration of a sync, while the cluster is founded.
const LATENCY: Duration = Duration::from_millis(1);
/// How often the founding is checked for its end.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Without faults, a cluster is founded within this time.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(20);

impl World {
    /// Puts a new cluster onto the empty disks, or makes the only node standalone.
    pub(crate) fn found_cluster(&mut self) {
        if let [only] = &mut self.nodes[..] {
            only.is_standalone = true;
            return;
        }

        let mut founding = Self::with_empty_disks(self.setup.for_founding());
        founding.run_init_to_its_end();

        for (at, node) in self.nodes.iter_mut().enumerate() {
            founding.crash(at, Crash::Kill);
            let founded = &mut founding.nodes[at];
            node.disk = founded.disk.clone();
            node.disk_id = founded.disk_id;
            node.configuration = founded.configuration.take();
            node.shadow = std::mem::take(&mut founded.shadow);
        }
        self.checker = std::mem::take(&mut founding.checker);

        // These count from the start of this world's time.
        self.checker.reads = ReadChecker::default();
        self.checker.election_budget = self.checker.max_term.0;
    }

    /// Starts all nodes, runs `init`, and waits until all vote and are at rest.
    fn run_init_to_its_end(&mut self) {
        let machines = Vec::from_iter(0..self.nodes.len());
        for at in &machines {
            self.start_node(*at);
        }

        let step = self.next_init_step(&machines);
        let Ok(InitStep::Bootstrap(request)) = step else { panic!("init founds no cluster: {step:?}") };
        self.send_init_request(OperatorInit { machines: machines.clone(), inspected_at: self.now }, request);

        while !self.is_founded(&machines) {
            assert!(self.now < FOUNDING_TIMEOUT, "init does not end: {:?}", self.next_init_step(&machines));
            let until = self.now + POLL_INTERVAL;
            while self.step_until(until) {}
        }
    }

    /// Whether `init` is done, and every node has synced and applied the whole log.
    fn is_founded(&self, machines: &[usize]) -> bool {
        let committed = self.checker.committed().len() as u64;
        let is_at_rest = |node: &SimNode| {
            let Some(process) = &node.process else { return false };
            let ends = [node.shadow.log.last(), node.shadow.durable.last(), process.applied];
            ends.iter().all(|end| end.0 == committed) && process.jobs.is_empty()
        };
        self.nodes.iter().all(is_at_rest)
            && self.check_membership_converged().is_ok()
            && matches!(self.next_init_step(machines), Ok(InitStep::AwaitRead(..)))
    }

    /// Checks that a node that has begun a log of its own was told to, whatever its command line lists.
    pub(crate) fn check_may_found_cluster(&self, node_index: usize) {
        let node = &self.nodes[node_index];
        let is_standalone = node.process.as_ref().is_some_and(|process| process.is_standalone);
        assert!(
            is_standalone || node.volume.was_asked_to_init,
            "node {} founds a cluster without init",
            node.id()
        );
    }
}

impl Setup {
    /// The same nodes on fast disks and a reliable network, without faults or clients.
    fn for_founding(&self) -> Self {
        let mut setup = self.clone();
        setup.faults = EnabledFaults::none();
        setup.planted_bug = None;
        setup.checks_invariants = true;
        setup.checks_disks_often = false;
        setup.load.clients = 0;
        setup.runs_recipes = false;
        setup.no_lead_bits = 0;

        setup.net = NetworkConditions::reliable(LATENCY);
        setup.sync_durations.fill(LATENCY);
        setup.read_slowdown = 1;
        setup.maintenance_slowdown = 1;
        setup.wake_delay_max = WAKE_DELAY_MAX;
        setup.inbox = InboxLimits::default();

        // Jobs on tables must neither fail nor be late.
        setup.tables = None;
        setup
    }
}
