//! Starts a node's process: builds the options that a command line would give, and opens the data directory with the
//! product's own code.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmap::errors::StartError;
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::server::io::inbox::Inbox;
use raftmap::server::io::snapshot::receive::SnapshotReceiver;
use raftmap::server::io::ticker::Ticker;
use raftmap::server::start::open;
use raftmap::server::start::open::OpenedNode;
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{NodeId, Term};
use raftmap::{NodeConfig, NodeOptions};

use super::{CLUSTER, SimNode, SimProcess};
use crate::disk_threads::DiskCallStarts;
use crate::operator::FencingState;
use crate::peer_connections::PeerConnections;
use crate::progress::JobStreaks;
use crate::table_jobs::TableJobs;
use crate::writer::SimLogWriter;

impl SimNode {
    /// Starts a process on the node's disk, at the true time `now`.
    ///
    /// # Errors
    /// When the product refuses to open the directory. The text has the error and all its causes.
    pub fn open(&mut self, now: Duration) -> Result<(), String> {
        let config = self.draw_config_for_start();
        self.prepare_tables_for_start();

        let options = self.options(config);
        let opened = open::open_node_with_sizes(&self.disk, &options, CLUSTER, &self.sizes);
        let opened = opened.map_err(|error| error_chain(&error))?;

        self.process_number += 1;
        self.repaired_by.clear();
        self.disk_id = Some(opened.wal.disk_id());
        self.process = Some(self.new_process(opened, now));
        Ok(())
    }

    /// Returns the node's configuration, with a lower log bound if the world varies that bound from start to start.
    fn draw_config_for_start(&mut self) -> NodeConfig {
        let mut config = self.config.clone();
        if let Some(rng) = &mut self.log_bound_rng
            && let Some(bound) = config.max_raft_state
        {
            let halvings: u32 = rng.pick(&[0, 2, 6]);
            config.max_raft_state = Some((bound >> halvings).max(MAX_RAFT_STATE_MIN));
        }
        config
    }

    /// Draws the table size limits for the first start and for one later start in four, and sets up the page cache.
    fn prepare_tables_for_start(&mut self) {
        if let Some(rng) = &mut self.table_rng {
            let draws_sizes = self.process_number == 0 || rng.below(4) == 0;
            if draws_sizes {
                self.sizes.tables = crate::tables::draw_table_sizes(rng);
                self.scrub_period = Some(Duration::from_millis(rng.pick(&[500, 2_000, 8_000])));
                if self.keeps_resident_copy {
                    self.sizes.tables = crate::tables::with_resident_copy(self.sizes.tables, rng);
                }
            }
        }

        self.sizes.tables.reads_per_job = if self.has_page_cache { 4 } else { 1 };
        if self.has_page_cache {
            self.disk.enable_page_cache();
        }
    }

    /// Builds a process around the replica and the log that the product has opened.
    fn new_process(&self, opened: OpenedNode<ModelFs>, now: Duration) -> SimProcess {
        SimProcess {
            started_at: now,
            clock_frozen_since: None,
            clock_frozen_total: Duration::ZERO,
            committed: opened.replica.raft().snapshot_index(),
            last_checked_batch: 0,
            lent: None,
            copy_checked_at: None,
            lent_linearizable_index: None,
            read_stamp: None,
            applied: opened.replica.map().applied_index(),
            replica: *opened.replica,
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
            is_standalone: self.is_standalone,
            is_dismissed: false,
            fencing: FencingState::default(),
            has_failed_to_apply: false,
            regressions_reported: 0,
            regressions_by_peer: BTreeMap::new(),
        }
    }

    /// Opens the directory on `disk` with this node's options, as a starting process does. The node itself is
    /// unchanged.
    pub fn open_on_disk(&self, disk: &ModelFs) -> Result<OpenedNode<ModelFs>, StartError> {
        open::open_node_with_sizes(disk, &self.options(self.config.clone()), CLUSTER, &self.sizes)
    }

    /// Returns the options that the node's command line would give.
    fn options(&self, config: NodeConfig) -> NodeOptions {
        let mut options = self
            .with_advertise_flag(NodeOptions::of(config))
            .join(self.join.iter().chain(&self.repaired_by).map(|address| (*address).into()));

        options = match self.wanted_role {
            JoinerWantedRole::Copy => options.without_vote(),
            JoinerWantedRole::Vote { replacing: Some(NodeId(id)) } => options.replacing(id),
            JoinerWantedRole::Vote { replacing: None } => options,
        };
        if let Some(period) = self.scrub_period {
            options = options.scrub_period(period);
        }
        if self.is_standalone {
            options = options.standalone();
        }
        if self.no_lead {
            options = options.no_lead();
        }
        if self.log_follows_map {
            options = options.let_log_follow_map();
        }
        options
    }

    /// Adds the node's `--advertise`, if it has one, to `options`.
    pub fn with_advertise_flag(&self, options: NodeOptions) -> NodeOptions {
        match self.advertise {
            Some(address) => options.advertise(address.into()),
            None => options,
        }
    }
}

/// Returns the messages of `error` and of all its causes, separated by colons.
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
