//! Worlds with an operator who makes mistakes: volumes are lost, hidden, rolled back, cloned and mixed up, command lines are
//! edited, machines move, `init` and `restore` are run at the wrong time. Crashes, pauses and partitions go on meanwhile.
//!
//! Several clusters may exist in such a world, so the invariant checker, which assumes one log, is off. The ledger replaces it.
//!
//! | file        | its job                                                       |
//! |-------------|---------------------------------------------------------------|
//! | `mistakes`  | the operator's mistakes with machines and volumes             |
//! | `commands`  | `init`, `restore`, and the script that replaces disks in turn |
//! | `addresses` | wrong addresses, and where clients may be sent                |
//! | `restores`  | a restore on every machine, trials, and their invariants      |
//! | `ledger`    | each cluster's committed and acknowledged entries: safety     |
//! | `rollbacks` | which old copy must be noticed, and which write must be kept  |
//! | `stops`     | which node must stop, and which must not                      |
//! | `liveness`  | which clusters must serve once the mistakes have ended        |

mod addresses;
mod commands;
mod ledger;
mod liveness;
mod mistakes;
mod restores;
mod rollbacks;
mod stops;

use std::time::Duration;

use raftmap::settings::Timing;

pub use self::commands::{OperatorCommand, OperatorInit};
pub use self::ledger::{ClusterLedger, Volume};
pub use self::mistakes::{CopyKind, Mistake};
pub use self::restores::RestoreSource;
pub use self::stops::FencingState;
use crate::rng::SimRng;
use crate::setup::{EnabledFaults, Load, Setup};

/// The members' flags, and which members the operator lists for `init`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapLayout {
    /// All members have `--join` with all addresses, and `init` lists them all.
    Join,
    /// All members have `--peers`, and `init` lists them all.
    Peers,
    /// The first member has no peers, and `init` lists only it. The others join it.
    Grown,
}

/// The operator's behaviour, as drawn from the seed.
#[derive(Clone, Debug)]
pub struct Operator {
    pub layout: BootstrapLayout,
    /// The kinds of mistake. A world has only a few, so that each hits clusters that still work.
    pub mistakes: Vec<Mistake>,
    /// Machines that are started together come up within this time of each other.
    pub start_skew: Duration,
    /// Machines from this index on start late at the beginning.
    pub late_from: usize,
}

/// The operator's next action.
#[derive(Clone, Debug)]
pub enum OperatorStep {
    /// An unmounted volume is mounted on its machine again.
    Remount { at: usize, shelved: usize },
    /// Some volumes are rolled back, and their machines start together with those that were down (`behind`).
    EndOutage { reverted: Vec<usize>, behind: Vec<usize> },
    /// The disk replacement script replaces this machine's disk, and polls `leader` again.
    Replace { at: usize, leader: usize },
    /// This machine is restarted, so that its changed flags apply.
    Restart(usize),
    /// The next step of a command.
    Command(OperatorCommand),
    /// Checks that every cluster that must serve does.
    CheckLiveness,
}

impl Setup {
    /// The world of a seed with an operator in it.
    pub fn with_operator(seed: u64) -> Self {
        let (mut setup, mut rng) = (Self::draw_with_static_members(seed), SimRng::new(seed, "operator"));
        let millis = Duration::from_millis;
        let layout = rng.pick(&[
            BootstrapLayout::Join,
            BootstrapLayout::Join,
            BootstrapLayout::Peers,
            BootstrapLayout::Peers,
            BootstrapLayout::Grown,
        ]);
        let nodes = rng.pick(&[2, 3, 3, 3, 3, 3, 5]);
        let kinds = rng.permutation(Mistake::ALL.len()).into_iter().map(|at| Mistake::ALL[at]);
        let mut mistakes: Vec<_> = kinds.take(rng.between(1, 4) as usize).collect();
        if mistakes.contains(&Mistake::RollBack) || mistakes.contains(&Mistake::RollBackAfterOutage) {
            mistakes.push(Mistake::RollBackMajority);
        }
        let (skew, late_from) =
            (millis(rng.pick(&[10, 500, 3_000, 8_000])), rng.between(1, nodes as u64 + 1) as usize);
        // A lost disk stays in the configuration for 20 times the longest election timeout.
        let election_min = rng.pick(&[100, 150, 250]);
        setup.timing = Timing {
            heartbeat: millis(election_min / 4),
            election_min: millis(election_min),
            election_max: millis(election_min * 3 / 2),
        };
        setup.nodes = nodes;
        setup.clock_rates = (0..nodes).map(|_| rng.between(900, 1_100)).collect();
        setup.sync_durations = (0..nodes).map(|_| rng.duration_between(millis(1) / 10, millis(10))).collect();
        setup.clock_offsets = vec![Duration::ZERO; nodes];
        setup.checks_invariants = false;
        setup.coalesces_ticks = true;
        setup.varies_log_bound = false;
        (setup.limits.sessions, setup.limits.session_ttl_ms) = (1_024, 3_600_000);
        // Other worlds test slow catch-up.
        setup.sizes = raftmap::server::start::sizes::NodeSizeLimits {
            log: setup.sizes.log,
            ..raftmap::server::start::sizes::NodeSizeLimits::new(
                setup.max_raft_state,
                setup.sizes.log.payload_max,
            )
        };
        setup.load = Load {
            clients: 3,
            pipeline: 1,
            is_open_loop: false,
            filler_bytes_max: 0,
            slow_client_factor: 1,
            think_time_max: millis(200),
            deadline: millis(1_000),
            refreshes_members: true,
            ..setup.load
        };
        let (drawn, mut seldom) = (setup.faults, || rng.below(2) == 0);
        setup.faults = EnabledFaults {
            interval_max: Some(millis(3_000)),
            kill: drawn.kill,
            power_cut: drawn.power_cut,
            pause: drawn.pause && seldom(),
            partition: drawn.partition,
            slow_disk: drawn.slow_disk && seldom(),
            failing_disk_calls: drawn.failing_disk_calls && seldom(),
            bad_link: drawn.bad_link && seldom(),
            crash_loop: drawn.crash_loop && seldom(),
            graceful_stop: drawn.graceful_stop,
            operator_mistakes: true,
            ..EnabledFaults::none()
        };
        setup.fault_duration = millis(rng.between(10_000, 40_000));
        setup.operator = Some(Operator { layout, mistakes, start_skew: skew, late_from });
        setup
    }
}
