//! Worlds of one private map with `wall_clock_ttls`, on a machine whose wall clock is wrong now and then. The open, the replica, the
//! log and the file `CLOCK` are the real ones, on a model disk.
//!
//! A world is a series of *episodes*. In each the clock goes wrong in one way, and is corrected. Meanwhile the map is written to,
//! closed, killed, taken over, opened by the command, paused and suspended. After every step, the remaining TTL of each key is
//! compared with true time: it may be neither shorter nor longer. Only what the rustdoc of `wall_clock_ttls` excepts gives a key an
//! allowance, and then no more than the time in question.

mod clock_error;
mod episodes;
mod machine;
mod oracle;
mod runs;

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::node::core::replica::Replica;
use raftmap::node::io::ticker::Ticker;
use raftmap::storage::model::ModelFs;

pub use self::clock_error::ClockError;
use crate::private_host::Effects;
use crate::rng::SimRng;

/// The number of different marks that the worlds count.
pub const MARK_COUNT: usize = 27;

const EPISODES: u32 = 6;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// What true time says of a key.
#[derive(Debug)]
struct ExpectedKey {
    /// When its TTL ends.
    end: Duration,
    /// How much earlier it may end.
    early: Duration,
    /// How much later it may end.
    late: Duration,
    /// The time between boots that the map may lack until the clock is corrected. It adds to `late`.
    uncounted: Duration,
}

/// One run of the map.
struct Run {
    replica: Replica,
    ticker: Ticker,
    effects: Effects,
    /// The replica's own clock, which does not count suspension.
    awake: Duration,
    /// The true time of the open.
    opened_at: Duration,
    /// The true time at which the replica last ran, and so lent its map.
    served_at: Duration,
}

struct WallClockWorld {
    rng: SimRng,
    /// True time since the start of the world.
    now: Duration,
    error: ClockError,
    boot: u8,
    booted_at: Duration,
    disk: ModelFs,
    run: Option<Run>,
    keys: BTreeMap<String, ExpectedKey>,
    keys_written: u64,
    /// The true time up to which the directory accounts for log time. `None`: it does not account for this boot yet.
    recorded_at: Option<Duration>,
    /// Whether the clock has been far behind since the boot, so that the map must write checkpoints.
    is_known_late: bool,
    /// Whether steps set TTLs.
    writes_ttls: bool,
    counts: BTreeMap<&'static str, u64>,
    /// What has happened, for the message of a failure.
    story: Vec<String>,
}

/// Runs the world of `seed`, and panics if a TTL is wrong. Returns how often each thing has happened.
pub fn run_wall_clock_world(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = WallClockWorld {
        rng: SimRng::new(seed, "wall clocks"),
        now: MINUTE,
        error: ClockError::NONE,
        boot: 1,
        booted_at: Duration::ZERO,
        disk: ModelFs::new(seed),
        run: None,
        keys: BTreeMap::new(),
        keys_written: 0,
        recorded_at: None,
        is_known_late: false,
        writes_ttls: true,
        counts: BTreeMap::new(),
        story: Vec::new(),
    };

    world.create_map();
    for _ in 0..EPISODES {
        world.settle();
        match world.rng.below(4) {
            0 => world.jump_within_boot(),
            1 => world.boot_with_any_clock(),
            _ => world.boot_far_behind(),
        }
    }

    // Whatever has happened, the time between boots counts again.
    world.settle();
    world.reboot(ClockError::NONE);
    world.count_uncounted_time();
    world.counts
}
