//! Worlds with an operator who makes mistakes: volumes are lost, hidden, rolled back, cloned and mixed up, command lines are
//! edited, machines move, `init` and `restore` are run at the wrong time. Crashes, pauses and partitions go on meanwhile.
//!
//! Several clusters may exist in such a world, so the invariant checker, which assumes one log, is off. The ledger replaces it.
//!
//! | file       | its job                                                          |
//! |------------|------------------------------------------------------------------|
//! | `slips`    | what the operator does to machines and volumes                   |
//! | `commands` | `init`, `restore`, and the script that replaces disks in turn    |
//! | `addresses` | wrong addresses, and where clients may be sent                  |
//! | `restores` | a restore on every machine, trials, and what must hold of them   |
//! | `ledger`   | what each cluster has committed and acknowledged: safety         |
//! | `stops`    | which node must stop, and which must not                         |
//! | `ending`   | who must serve once the operator has gone home: liveness         |

mod addresses;
mod commands;
mod ending;
mod ledger;
mod restores;
mod slips;
mod stops;

use std::time::Duration;

use raftmap::Timing;

pub use self::commands::Command;
pub use self::ledger::{Ledger, Volume};
pub use self::restores::Source;
pub use self::slips::Slip;
pub use self::stops::Run;
use crate::dice::Dice;
use crate::setup::{Faults, Load, Setup, Speaks};

/// How the members' command lines begin a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// All have `--join` with all addresses, and the operator runs `init`.
    Init,
    /// All have `--peers`.
    Peers,
    /// The first has no peers, and the others join it.
    Grown,
}

/// The operator's behaviour, as drawn from the seed.
#[derive(Clone, Debug)]
pub struct Operator {
    pub layout: Layout,
    /// Few kinds in one world, so that each meets clusters that still work.
    pub slips: Vec<Slip>,
    /// Machines that are started together come up within this time of each other.
    pub skew: Duration,
    /// Machines from this index on start late at the beginning.
    pub late_from: usize,
}

/// The operator's next action.
#[derive(Clone, Debug)]
pub enum Step {
    /// The machine gets back a volume from the shelf.
    Remount { at: usize, shelved: usize },
    /// The machine's volume is rolled back, and it starts with those that were down.
    EndOutage { at: usize, behind: Vec<usize> },
    /// The script takes this machine's disk, and asks that leader again.
    Replace { at: usize, leader: usize },
    /// The next step of a command.
    Command(Command),
    /// Checks that every cluster that must serve does.
    Look,
}

impl Setup {
    /// The world of a seed with an operator in it.
    pub fn with_operator(seed: u64) -> Self {
        let (mut setup, mut dice) = (Self::fixed(seed), Dice::new(seed, "operator"));
        let millis = Duration::from_millis;
        let layout = dice.pick(&[Layout::Init, Layout::Init, Layout::Peers, Layout::Peers, Layout::Grown]);
        let nodes = dice.pick(&[2, 3, 3, 3, 3, 3, 5]);
        let kinds = dice.shuffled(Slip::ALL.len()).into_iter().map(|at| Slip::ALL[at]);
        let slips = kinds.take(dice.between(1, 4) as usize).collect();
        let (skew, late_from) =
            (millis(dice.pick(&[10, 500, 3_000, 8_000])), dice.between(1, nodes as u64 + 1) as usize);
        // A lost disk stays in the configuration for 20 times the longest election timeout.
        let election_min = dice.pick(&[100, 150, 250]);
        setup.timing = Timing {
            heartbeat: millis(election_min / 4),
            election_min: millis(election_min),
            election_max: millis(election_min * 3 / 2),
        };
        setup.nodes = nodes;
        setup.clocks = (0..nodes).map(|_| dice.between(900, 1_100)).collect();
        setup.syncs = (0..nodes).map(|_| dice.time(millis(1) / 10, millis(10))).collect();
        setup.offsets = vec![Duration::ZERO; nodes];
        (setup.speaks, setup.watched, setup.dozes, setup.rebound) = (Speaks::Second, false, true, false);
        // An operator's new machine runs what the others do.
        setup.third_from = if Self::draw_third_from(seed) == 0 { 0 } else { u64::MAX };
        setup.fourth_from = 0;
        (setup.limits.sessions, setup.limits.session_ttl_ms) = (1_024, 3_600_000);
        // Other worlds test slow catch-up.
        setup.sizes = raftmap::node::start::open::Sizes {
            log: setup.sizes.log,
            ..raftmap::node::start::open::Sizes::new(setup.max_raft_state, setup.sizes.log.payload_max)
        };
        setup.load = Load {
            clients: 3,
            pipeline: 1,
            open: false,
            filler: 0,
            lazy: 1,
            think: millis(200),
            deadline: millis(1_000),
            keeps_up: true,
            ..setup.load
        };
        let (drawn, mut seldom) = (setup.faults, || dice.below(2) == 0);
        setup.faults = Faults {
            every: Some(millis(3_000)),
            kill: drawn.kill,
            power: drawn.power,
            pause: drawn.pause && seldom(),
            partition: drawn.partition,
            slow_disk: drawn.slow_disk && seldom(),
            bad_calls: drawn.bad_calls && seldom(),
            bad_link: drawn.bad_link && seldom(),
            crash_loop: drawn.crash_loop && seldom(),
            leave: drawn.leave,
            slips: true,
            ..Faults::none()
        };
        setup.safety = millis(dice.between(10_000, 40_000));
        setup.operator = Some(Operator { layout, slips, skew, late_from });
        setup
    }
}
