//! The simulator's speed, in simulated hours per CPU-hour, for three nodes without faults at 200 writes a second.

use std::time::Duration;

use raftmap::server::io::inbox::InboxLimits;
use raftmap::server::start::sizes::NodeSizeLimits;
use raftmap::settings::Timing;

use crate::setup::{EnabledFaults, Load, NetworkConditions, Setup, WAKE_DELAY_MAX};
use crate::world::{World, WorldReport};

/// The number of write loops over all clients. Each loop writes once every 200 ms on average.
const CONCURRENT_WRITES: usize = 40;

/// The result of one measurement.
#[derive(Debug)]
pub struct SpeedMeasurement {
    pub report: WorldReport,
    /// The CPU time of the run with invariant checks.
    pub cpu_time: Duration,
    /// The CPU time of the same run without the checks.
    pub cpu_time_without_checks: Duration,
}

/// Three nodes with production settings, on the disks and network of a small data centre.
pub fn benchmark_setup(seed: u64, length: Duration) -> Setup {
    let mut setup = Setup::draw_with_static_members(seed);
    let millis = Duration::from_millis;
    let limits = setup.limits;
    (setup.nodes, setup.timing, setup.max_raft_state) = (3, Timing::default(), Some(1 << 20));
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![millis(1); 3]);
    setup.sizes = NodeSizeLimits::new(setup.max_raft_state, limits.proposal_bytes() as u32 + 1);
    setup.limits.sessions = 1_024;
    (setup.wake_delay_max, setup.inbox) = (WAKE_DELAY_MAX, InboxLimits::default());
    (setup.faults, setup.checks_disks_often, setup.varies_log_bound) = (EnabledFaults::none(), false, false);
    let quarter = millis(1) / 4;
    setup.net = NetworkConditions {
        delay: quarter,
        jitter: quarter,
        loss: 0,
        duplicated: 0,
        late: 0,
        broken: 0,
        uneven: false,
    };
    setup.load = Load {
        clients: 5,
        pipeline: CONCURRENT_WRITES / 5,
        is_open_loop: false,
        window: 1_024,
        keys: 5,
        filler_bytes_max: 100,
        reads_per_mille: 0,
        slow_client_factor: 1,
        think_time_max: millis(400),
        deadline: millis(5_000),
        abandon_per_mille: 0,
        refreshes_members: false,
    };
    setup.fault_duration = length;
    setup
}

/// Runs the benchmark world with invariant checks, and once more without.
pub fn measure(seed: u64, length: Duration) -> SpeedMeasurement {
    let run = |watched| {
        let before = thread_cpu_time();
        let report = World::run(Setup { checks_invariants: watched, ..benchmark_setup(seed, length) });
        (report, thread_cpu_time() - before)
    };
    let ((report, took), (other, unwatched)) = (run(true), run(false));
    assert_eq!(report.events_handled, other.events_handled, "the checks change nothing but the time");
    SpeedMeasurement { report, cpu_time: took, cpu_time_without_checks: unwatched }
}

impl SpeedMeasurement {
    /// Simulated hours per CPU-hour.
    pub fn simulated_time_per_cpu_time(&self) -> f64 {
        self.report.time.as_secs_f64() / self.cpu_time.as_secs_f64()
    }

    pub fn print(&self) {
        let Self { report, cpu_time: took, cpu_time_without_checks: unwatched } = self;
        let (world, cpu, alone) = (report.time.as_secs_f64(), took.as_secs_f64(), unwatched.as_secs_f64());
        println!(
            "{world:.0} s in the world, {cpu:.2} s of a processor: {:.0} simulated hours per CPU-hour",
            self.simulated_time_per_cpu_time()
        );
        println!(
            "without checks {alone:.2} s of a processor: {:.0} simulated hours per CPU-hour; checks take {:.0} %",
            world / alone,
            (1.0 - alone / cpu) * 100.0
        );
        println!(
            "{:.0} calls/s in the world, {} events, {:.0} events/s of a processor",
            report.answered_calls as f64 / world,
            report.events_handled,
            report.events_handled as f64 / cpu
        );
    }
}

/// This thread's CPU time, or wall time if the system does not report that.
pub fn thread_cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let ran = text.split_whitespace().next().and_then(|nanos| nanos.parse().ok());
    ran.map_or_else(time_since_first_call, Duration::from_nanos)
}

fn time_since_first_call() -> Duration {
    static START: std::sync::OnceLock<std::time::Instant> = std::sync::OnceLock::new();
    START.get_or_init(std::time::Instant::now).elapsed()
}
