//! Runs many seeds on two threads, tallies the results, and prints how to replay a failure.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::setup::Setup;
use crate::shrink::Shrinker;
use crate::speed::thread_cpu_time;
use crate::tally::Tally;
use crate::world::{World, WorldFailure};

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The random world of a test's seed. One seed in four has all its features. Most of those worlds have membership changes
/// and no disk damage.
pub fn random_setup(seed: u64) -> Setup {
    if seed % 4 == 3 { Setup::draw(seed) } else { Setup::draw_with_static_members(seed).with_drawn_files() }
}

/// Runs seeds from 0 on until `count` worlds are not vacuous, or runs the seeds that `RAFTMAP_SEED` or `RAFTMAP_SEEDS` ask for.
///
/// # Panics
/// When a world fails, or too many are vacuous. A failure prints its setup and the commands that replay it, and with
/// `RAFTMAP_SHRINK` set also a minimal world with the same failure.
pub fn run_seeds(test: &str, count: u64, setup: impl Fn(u64) -> Setup + Sync) -> Tally {
    let (first, end) = match (env_number("RAFTMAP_SEED"), env_number("RAFTMAP_SEEDS")) {
        (Some(seed), _) => (seed, seed + 1),
        (None, Some(seeds)) => (0, seeds),
        // One world in ten may be vacuous, as in a soak run. A sample varies by about the root of that number, and
        // gets five extra seeds for it.
        (None, None) => (0, count * 10 / 9 + 5),
    };
    assert!(first < end, "no seed, no test");
    let fixed = env_number("RAFTMAP_SEED").or(env_number("RAFTMAP_SEEDS")).is_some();
    let (failed, tally) =
        (AtomicBool::new(false), Mutex::new(Tally { next_seed: first, ..Tally::default() }));
    let next = || {
        let mut tally = lock_ignoring_poison(&tally);
        let enough = !fixed && tally.worlds >= count;
        (tally.next_seed < end && !enough && !failed.load(Ordering::Relaxed)).then(|| tally.begin_next_seed())
    };
    let work = || {
        while let Some(seed) = next() {
            let before = thread_cpu_time();
            let ended = World::try_run(setup(seed));
            if let Err(failure) = &ended {
                failed.store(true, Ordering::Relaxed);
                print_failure(test, seed, setup(seed), failure);
            }
            lock_ignoring_poison(&tally).record_result(seed, &ended, thread_cpu_time() - before);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
    });
    let tally = tally.into_inner().unwrap_or_else(PoisonError::into_inner);
    assert!(tally.violations.is_empty(), "{:#?}", tally.violations);
    assert_eq!(tally.inconclusive_checks_error(), None);
    assert!(fixed || tally.worlds >= count, "only {} worlds of {end} count", tally.worlds);
    tally
}

/// Prints a failure's diagnostics and the command that replays it, and shrinks it if `RAFTMAP_SHRINK` is set.
fn print_failure(test: &str, seed: u64, setup: Setup, failure: &WorldFailure) {
    eprintln!("{}{}", failure.diagnostics, failure.message);
    eprintln!("RAFTMAP_SEED={seed} cargo slow --test sim {test}");
    if std::env::var_os("RAFTMAP_SHRINK").is_some()
        && let Some(shrunk) = Shrinker::run(setup)
    {
        shrunk.print();
    }
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
