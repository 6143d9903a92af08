//! Starts a node's process: builds the options that a command line would give, and opens the data directory with the
//! product's own code.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmap::node::io::inbox::Inbox;
use raftmap::node::io::snapshot::receive::SnapshotReceiver;
use raftmap::node::io::ticker::Ticker;
use raftmap::node::start::open;
use raftmap::node::start::open::OpenedNode;
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{NodeId, Term};
use raftmap::{MAX_RAFT_STATE_MIN, NodeConfig, NodeOptions, StartError};

use super::{CLUSTER, SimNode, SimProcess};
use crate::disk_threads::DiskCallStarts;
use crate::operator::FencingState;
use crate::peer_connections::PeerConnections;
use crate::progress::JobStreaks;
use crate::table_jobs::TableJobs;
use crate::writer::SimLogWriter;

impl SimNode {
    /// Opens the directory as a starting process does.
    pub fn open(&mut self, now: Duration) -> Result<(), String> {
        let mut config = self.config.clone();
        if let Some(rng) = &mut self.log_bound_rng {
            let lower = |bound: u64| (bound >> rng.pick(&[0, 2, 6])).max(MAX_RAFT_STATE_MIN);
            config.max_raft_state = config.max_raft_state.map(lower);
        }
        if let Some(rng) = &mut self.table_rng
            && (self.process_number == 0 || rng.below(4) == 0)
        {
            self.sizes.tables = crate::tables::draw_table_sizes(rng);
            self.scrub_period = Some(Duration::from_millis(rng.pick(&[500, 2_000, 8_000])));
        }
        self.sizes.tables.reads_per_job = if self.has_page_cache { 4 } else { 1 };
        if self.has_page_cache {
            self.disk.enable_page_cache();
        }
        let opened = open::open_node_with_sizes(&self.disk, &self.options(config), CLUSTER, &self.sizes);
        let opened = opened.map_err(|error| error_chain(&error))?;
        self.process_number += 1;
        self.repaired_by.clear();
        self.disk_id = Some(opened.wal.disk_id());
        self.process = Some(SimProcess {
            started_at: now,
            clock_frozen_since: None,
            clock_frozen_total: Duration::ZERO,
            committed: opened.replica.raft().snapshot_index(),
            last_checked_batch: 0,
            lent: None,
            lent_linearizable_index: None,
            read_stamp: None,
            applied: opened.replica.map().applied_index(),
            replica: opened.replica,
            writer: SimLogWriter::new(opened.wal),
            disk_call_starts: DiskCallStarts::default(),
            inbox: Inbox::new(self.inbox_bounds),
            ticker: Ticker::new(self.clock_offset),
            waits_for_disk: false,
            is_wake_scheduled: false,
            jobs: VecDeque::new(),
            read_jobs: VecDeque::new(),
            arrivals: SnapshotReceiver::new(self.disk.clone(), self.config.dir.clone(), CLUSTER)
                .with_tables_above(opened.tables.clone(), opened.table_sizes.map_bytes),
            table_jobs: TableJobs::new(opened.tables),
            job_streaks: JobStreaks::default(),
            paused: None,
            confirmed: BTreeMap::new(),
            configurations: Vec::new(),
            round_starts: BTreeMap::new(),
            terms_led: BTreeMap::new(),
            last_led_term: Term(0),
            peer_connections: PeerConnections::default(),
            probes: Vec::new(),
            files: Arc::new(opened.files),
            peers_and_join: (self.config.peers.clone(), self.join.clone()),
            is_dismissed: false,
            fencing: FencingState::default(),
            regressions_reported: 0,
            regressions_by_peer: BTreeMap::new(),
        });
        Ok(())
    }

    /// Opens the directory on `disk`, as a starting process does.
    pub fn open_on_disk(&self, disk: &ModelFs) -> Result<OpenedNode<ModelFs>, StartError> {
        open::open_node_with_sizes(disk, &self.options(self.config.clone()), CLUSTER, &self.sizes)
    }

    fn options(&self, config: NodeConfig) -> NodeOptions {
        let is_third = self.max_protocol == 2
            && self.process_number >= self.protocol_3_from_start
            && !self.sends_0_2_hello;
        let is_fourth = self.process_number >= self.protocol_4_from_start && !self.is_release_0_3;
        let is_fifth = is_fourth && self.process_number >= self.protocol_5_from_start;
        let options = self
            .with_advertise_flag(NodeOptions::of(config))
            .startup_wait(self.startup_wait)
            .max_protocol(if is_third {
                3 + u32::from(is_fourth) + u32::from(is_fifth)
            } else {
                self.max_protocol
            })
            .join(self.join.iter().chain(&self.repaired_by).map(|address| (*address).into()));
        let options = match self.wanted_role {
            JoinerWantedRole::Copy => options.without_vote(),
            JoinerWantedRole::Vote { replacing: Some(NodeId(id)) } => options.replacing(id),
            JoinerWantedRole::Vote { replacing: None } => options,
        };
        let options = self.scrub_period.into_iter().fold(options, NodeOptions::scrub_period);
        let options = if self.no_lead { options.no_lead() } else { options };
        if self.log_follows_map { options.let_log_follow_map() } else { options }
    }

    /// Adds the node's `--advertise` to `options`.
    pub fn with_advertise_flag(&self, options: NodeOptions) -> NodeOptions {
        self.advertise.into_iter().fold(options, |options, address| options.advertise(address.into()))
    }
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        message.push_str(": ");
        message.push_str(&error.to_string());
        source = error.source();
    }
    message
}
