//! Worlds of one private map, on a machine whose wall clock is wrong now and then.
//!
//! TTLs also run while the map is closed. Within one boot the map follows the machine's uptime, and
//! only for the time between boots does it trust the wall clock. These worlds check that a wrong clock does no more harm
//! than the manual admits. The open, the replica and the log are the real ones, on a
//! model disk. There is no cluster and no event queue.
//!
//! 1. A world is a series of `episodes`. In each, the clock goes wrong in one way, and is corrected.
//! 2. Meanwhile the `machine` takes random steps: the map is written to, closed, killed, taken over, opened by the
//!    command, paused and suspended. The time from one open to its close or kill is one of the map's `runs`.
//! 3. After every step, the `oracle` compares the remaining TTL of each key with true time. The TTL may be neither
//!    shorter nor longer. Only a documented exception gives a key an *allowance*, and no more than the time in question.

mod clock_error;
mod episodes;
mod machine;
mod oracle;
mod runs;

use std::collections::BTreeMap;
use std::time::Duration;

use raftmap::replica::machine::Replica;
use raftmap::server::io::ticker::Ticker;
use raftmap::storage::model::ModelFs;

pub use self::clock_error::ClockError;
use crate::private_effects::Effects;
use crate::rng::SimRng;

/// The number of different marks that the worlds count.
pub const MARK_COUNT: usize = 25;

/// The number of episodes in a world.
const EPISODES: u32 = 6;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// When a key must expire by true time, and its allowances.
#[derive(Debug)]
struct ExpectedKey {
    /// When the key's TTL ends.
    end: Duration,
    /// How much earlier the TTL may end.
    early: Duration,
    /// How much later the TTL may end.
    late: Duration,
    /// The time between boots that the map may have missed until the clock is corrected. The TTL may end that much
    /// later too.
    uncounted: Duration,
}

/// One run of the map, from an open to a close or a kill.
struct Run {
    replica: Replica,
    ticker: Ticker,
    effects: Effects,
    /// The replica's own clock, which does not count suspension.
    awake: Duration,
    /// The true time of the open.
    opened_at: Duration,
    /// The true time at which the replica last ran, and so lent its map to the readers in its process.
    served_at: Duration,
}

/// One machine with one map, and the expectations against which the map is checked.
struct WallClockWorld {
    rng: SimRng,
    /// True time since the start of the world.
    now: Duration,
    /// How wrong the wall clock is at present.
    error: ClockError,
    /// The number of the current boot, from which its boot id is made.
    boot: u8,
    /// The true time at which the machine's uptime was zero.
    booted_at: Duration,
    disk: ModelFs,
    /// The current run; `None` while the map is closed.
    run: Option<Run>,
    /// The keys with a TTL that have not been seen to expire.
    keys: BTreeMap<String, ExpectedKey>,
    keys_written: u64,
    /// The true time up to which the directory accounts for the time that has passed; `None` if the directory knows
    /// nothing of this boot yet.
    recorded_at: Option<Duration>,
    /// Whether the clock has been far behind since the boot. The map must then record its time periodically, in
    /// *checkpoints*.
    is_known_late: bool,
    /// Whether steps set TTLs.
    writes_ttls: bool,
    /// How often each mark was hit. A mark names a situation that the worlds must reach.
    counts: BTreeMap<&'static str, u64>,
    /// What has happened, for the message of a failure.
    story: Vec<String>,
}

/// Runs the world of `seed`, and panics if a TTL is wrong. Returns how often each mark was hit.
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
        match world.rng.below(5) {
            0 => world.jump_within_boot(),
            1 => world.boot_with_any_clock(),
            2 => world.boot_with_saved_time(),
            _ => world.boot_far_behind(),
        }
    }

    // Whatever has happened, the time between boots counts again.
    world.settle();
    world.reboot(ClockError::NONE);
    world.count_uncounted_time();
    world.counts
}
