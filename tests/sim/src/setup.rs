//! The parameters that a seed draws before its world begins: size, timing, limits, and the enabled faults. Small limits and few
//! faults at a time make rare paths common.

mod conditions;
mod draw;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::node::io::inbox::InboxLimits;
use raftmap::node::start::sizes::NodeSizeLimits;
use raftmap::{Limits, NodeConfig, Timing};

pub use self::conditions::{EnabledFaults, Load, NetworkConditions};
use crate::features::Feature;
use crate::operator::Operator;
use crate::reduction::Reduction;
use crate::rng::SimRng;
use crate::room::TightDisks;
use crate::tables::TableFaultRates;

/// The default of [`Setup::wake_delay_max`].
pub const WAKE_DELAY_MAX: Duration = Duration::from_micros(200);

/// The fixed parameters of a world.
#[derive(Clone, Debug)]
pub struct Setup {
    pub seed: u64,
    pub nodes: usize,
    pub protocols: Protocols,
    /// The number of restarts after which a node of protocol 2 speaks protocol 3; `u64::MAX` for never.
    pub protocol_3_from_start: u64,
    /// The number of restarts after which a node of protocol 3 speaks protocol 4. With `u64::MAX`, only the first node stays at
    /// release 0.3.0, which keeps the cluster version from rising.
    pub protocol_4_from_start: u64,
    /// The same for protocol 5, which a node supports only with protocol 4.
    pub protocol_5_from_start: u64,
    pub timing: Timing,
    pub max_raft_state: Option<u64>,
    /// Whether each member draws its own log bound at each start, at most `max_raft_state`.
    pub varies_log_bound: bool,
    /// Whether the log bound grows with the map.
    pub log_follows_map: bool,
    /// Whether idle nodes coalesce ticks and followers sync small batches inline, as in production.
    pub coalesces_ticks: bool,
    /// Whether clients also run the [recipes](crate::recipes): watches, transactions, locks and follower reads.
    pub runs_recipes: bool,
    /// `Some` if clients also contend for one key.
    pub hot_key: Option<crate::hot_key::FaultFreePeriod>,
    /// Whether all machines are lost at the end, and the cluster is restored from a backup or their directories.
    pub ends_with_restore: bool,
    /// The operator who makes mistakes, if there is one.
    pub operator: Option<Operator>,
    /// A bit for each node that sends the hello of release 0.2.0, without the handshake extension.
    pub short_hello_bits: u64,
    /// A bit for each node that has the `no_lead` option, and so hands leadership on.
    pub no_lead_bits: u64,
    /// How long a connection collects requests for one frame (a *pack*), and a client collects writes for one batch. Clients with
    /// an odd index act as an earlier release, and do neither.
    pub pack_delay: Option<Duration>,
    /// The memory of every node during the fault phase. The quota follows from it, unless an operator sets a smaller one.
    pub memory: Option<u64>,
    /// `Some` if maps outgrow memory. Each member then draws its own table size limits.
    pub tables: Option<TableFaultRates>,
    /// `Some` if a script runs a map near its quota, and checks progress.
    pub tight_disks: Option<TightDisks>,
    pub limits: Limits,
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

/// Which protocol each node speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// All nodes speak protocol 1, so membership never changes.
    AllV1,
    /// All nodes speak protocol 2 or later.
    AllV2,
    /// The nodes whose bit is set speak protocol 2 or later, and the others protocol 1. Membership does not change.
    Mixed(u64),
}

impl Protocols {
    /// The highest protocol version of the node with this index.
    pub fn max_protocol_of(self, node_index: usize) -> u32 {
        match self {
            Self::AllV1 => 1,
            Self::AllV2 => 2,
            Self::Mixed(bits) => 1 + (bits >> node_index & 1) as u32,
        }
    }

    pub fn allows_membership_changes(self) -> bool {
        self == Self::AllV2
    }

    /// Whether nodes exchange handshakes before any message.
    pub fn needs_handshake(self) -> bool {
        self != Self::AllV1
    }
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
    /// Disks are damaged and rolled back beyond the bounds of the fault atlas.
    NoAtlas,
}

impl PlantedBug {
    pub const ALL: [Self; 5] =
        [Self::EarlyDurable, Self::EarlyLeader, Self::LyingDisks, Self::StaleReads, Self::NoAtlas];
}

impl Setup {
    /// Whether servers tell clients their timeouts. Servers that take packs always do.
    pub fn servers_announce_timing(&self) -> bool {
        self.pack_delay.is_some() || Feature::AnnouncedTiming.is_in(self.seed)
    }

    /// The generator of the table size limits for the node with this index.
    pub fn table_rng(&self, node_index: usize) -> Option<SimRng> {
        self.tables.map(|_| SimRng::new(self.seed, &format!("tables {node_index}")))
    }

    /// The configuration of the node with this index.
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

/// The address of the node with this index.
pub fn node_address(node_index: usize) -> SocketAddr {
    ([127, 0, 0, 1], 7_001 + node_index as u16).into()
}

/// The index of the node at this address.
pub fn node_index_of(address: SocketAddr) -> usize {
    usize::from(address.port()) - 7_001
}

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
