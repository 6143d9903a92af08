//! The *setup*: the parameters that are fixed before a world (one simulated run) begins. They are its size, timing,
//! limits, load and enabled faults.
//!
//! [`Setup::draw`] derives all of them from a seed. It favours small limits and a few kinds of fault at a time, because
//! those make rare paths common. A test that needs a particular situation draws a setup and then overwrites fields.

mod conditions;
mod draw;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::NodeConfig;
use raftmap::server::io::inbox::InboxLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::settings::{Limits, Timing};

pub use self::conditions::{EnabledFaults, Load, NetworkConditions};
use crate::old_logs::OldLogs;
use crate::operator::Operator;
use crate::reduction::Reduction;
use crate::rng::SimRng;
use crate::room::TightDisks;
use crate::tables::TableFaultRates;

/// The default of [`Setup::wake_delay_max`].
pub const WAKE_DELAY_MAX: Duration = Duration::from_micros(200);

/// The port of the node with index 0. The other nodes have the following ports.
const FIRST_PORT: u16 = 7_001;

/// The fixed parameters of a world.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    /// The number of nodes with which the world begins.
    pub nodes: usize,
    /// `Some` if the nodes begin on the logs of an old release. Otherwise the world founds a new cluster.
    pub old_logs: Option<OldLogs>,
    pub timing: Timing,
    /// The *log bound*: the size in bytes at which a node compacts its log; `None` for no bound.
    pub max_raft_state: Option<u64>,
    /// Whether each member draws its own log bound at each start, at most `max_raft_state`.
    pub varies_log_bound: bool,
    /// Whether the log bound grows with the map.
    pub log_follows_map: bool,
    /// Whether idle nodes coalesce ticks and followers sync small batches inline, as in production.
    pub coalesces_ticks: bool,
    /// Whether clients also run the [recipes](crate::recipes): watches, transactions, locks and follower reads.
    pub runs_recipes: bool,
    /// `Some` if clients also contend for one key. The value says when the world is free of faults.
    pub hot_key: Option<crate::hot_key::FaultFreePeriod>,
    /// Whether all machines are lost at the end, and the cluster is restored from a backup or their directories.
    pub ends_with_restore: bool,
    /// The operator who makes mistakes, if there is one.
    pub operator: Option<Operator>,
    /// A bit for each node that has the `no_lead` option, and so hands leadership on.
    pub no_lead_bits: u64,
    /// How long a connection collects requests for one frame (a *pack*), and a client collects writes for one batch. Clients with
    /// an odd index do neither.
    pub pack_delay: Option<Duration>,
    /// The memory of every node during the fault phase, in bytes. The map's quota follows from the memory, unless an
    /// operator sets a smaller quota.
    pub memory: Option<u64>,
    /// `Some` if maps outgrow memory, with the rates of faults in their tables. Each member then draws its own table
    /// size limits.
    pub tables: Option<TableFaultRates>,
    /// `Some` if a script runs a map near its quota, and checks progress.
    pub tight_disks: Option<TightDisks>,
    /// The limits that clients see: keys, values and sessions.
    pub limits: Limits,
    /// A node's internal limits: segments, batches, appends and tables.
    pub sizes: NodeSizeLimits,
    /// The limits of a replica's inbox.
    pub inbox: InboxLimits,
    pub load: Load,
    pub faults: EnabledFaults,
    pub net: NetworkConditions,
    /// The speed of each node's clock, in thousandths of true time.
    pub clock_rates: Vec<u64>,
    /// The initial reading of each node's clock; 0 for a node that is not listed.
    pub clock_offsets: Vec<Duration>,
    /// The typical duration of a sync on each node.
    pub sync_durations: Vec<Duration>,
    /// A read of evicted log entries takes this many times as long as a sync.
    pub read_slowdown: u32,
    /// Segment maintenance takes this many times as long as a sync. With a large factor, the log fills its last segment before
    /// the next one is ready.
    pub maintenance_slowdown: u32,
    /// The longest scheduling delay of a replica's thread. Inputs that arrive meanwhile are handled together.
    pub wake_delay_max: Duration,
    /// How long faults are injected.
    pub fault_duration: Duration,
    /// A deliberate bug, to test that the checks detect it.
    pub planted_bug: Option<PlantedBug>,
    /// Whether the invariant checker runs. Turning it off shows what the checks cost.
    pub checks_invariants: bool,
    /// Whether disks are checked often regardless of their size. Each check reads a whole disk.
    pub checks_disks_often: bool,
    /// The parts that shrinking has removed from this setup.
    pub reduction: Reduction,
}

/// A deliberate bug, for tests that expect the world to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// The log writer reports batches as durable when they are submitted.
    EarlyDurable,
    /// Like `EarlyDurable`, but only on a leader and for batches without a hard state. The only symptom is a commit without a
    /// durable quorum.
    EarlyLeader,
    /// Disks report syncs that they skipped. The disk check detects that.
    LyingDisks,
    /// Servers handle linearizable reads as stale reads.
    StaleReads,
    /// Disks are damaged and rolled back beyond what a cluster can survive, which the fault atlas (`atlas`) otherwise
    /// prevents.
    NoAtlas,
}

impl PlantedBug {
    pub const ALL: [Self; 5] =
        [Self::EarlyDurable, Self::EarlyLeader, Self::LyingDisks, Self::StaleReads, Self::NoAtlas];
}

impl Setup {
    /// Returns the generator of the table size limits for the node with this index, or `None` in a world without
    /// tables.
    pub fn table_rng(&self, node_index: usize) -> Option<SimRng> {
        self.tables.map(|_| SimRng::new(self.seed, &format!("tables {node_index}")))
    }

    /// Returns the configuration of the node with this index. Its id is the index plus 1.
    pub fn node_config(&self, node_index: usize) -> NodeConfig {
        let peers: BTreeMap<u64, SocketAddr> =
            (0..self.nodes).map(|node_index| (node_index as u64 + 1, node_address(node_index))).collect();
        NodeConfig {
            id: node_index as u64 + 1,
            dir: PathBuf::from("/disk"),
            listen: node_address(node_index),
            peers,
            max_raft_state: self.max_raft_state,
            identity: None,
            limits: self.limits,
            timing: self.timing,
        }
    }
}

/// Returns the address of the node with this index. No socket is ever opened for it.
pub fn node_address(node_index: usize) -> SocketAddr {
    ([127, 0, 0, 1], FIRST_PORT + node_index as u16).into()
}

/// Returns the index of the node at this address.
pub fn node_index_of(address: SocketAddr) -> usize {
    usize::from(address.port()) - usize::from(FIRST_PORT)
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
