//! Runs many seeds on two threads, tallies the results, and prints how to replay a failure.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::setup::Setup;
use crate::shrink::Shrink;
use crate::speed::cpu;
use crate::tally::Tally;
use crate::world::{Failure, World};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// The random world of a test's seed. One seed in four also draws protocols. Most of those worlds have membership changes and
/// no disk damage.
pub fn drawn(seed: u64) -> Setup {
    if seed % 4 == 3 { Setup::draw(seed) } else { Setup::fixed(seed).with_drawn_files() }
}

/// Runs seeds from 0 on until `count` of them count, or those that `RAFTMAP_SEED` or `RAFTMAP_SEEDS` ask for.
///
/// # Panics
/// When one fails, with everything that was drawn and the commands that show it again; with `RAFTMAP_SHRINK` set,
/// also the least of it that still fails. And when too many seeds show nothing.
pub fn seeds(test: &str, count: u64, setup: impl Fn(u64) -> Setup + Sync) -> Tally {
    let (first, end) = match (number("RAFTMAP_SEED"), number("RAFTMAP_SEEDS")) {
        (Some(seed), _) => (seed, seed + 1),
        (None, Some(seeds)) => (0, seeds),
        // One in ten may show nothing, as in a long run. A small sample varies more than that.
        (None, None) => (0, (count * 10 / 9).max(count + 5)),
    };
    assert!(first < end, "no seed, no test");
    let fixed = number("RAFTMAP_SEED").or(number("RAFTMAP_SEEDS")).is_some();
    let (failed, tally) = (AtomicBool::new(false), Mutex::new(Tally { next: first, ..Tally::default() }));
    let next = || {
        let mut tally = hold(&tally);
        let enough = !fixed && tally.worlds >= count;
        (tally.next < end && !enough && !failed.load(Ordering::Relaxed)).then(|| tally.begin())
    };
    let work = || {
        while let Some(seed) = next() {
            let before = cpu();
            let ended = World::attempt(setup(seed));
            let ended = ended.map_err(|failure| {
                failed.store(true, Ordering::Relaxed);
                tell(test, setup(seed), &failure);
                failure.what
            });
            hold(&tally).end(seed, ended, cpu() - before);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        scope.spawn(work);
    });
    let tally = tally.into_inner().unwrap_or_else(PoisonError::into_inner);
    assert!(tally.violations.is_empty(), "{:#?}", tally.violations);
    assert_eq!(tally.unknown(), None);
    assert!(fixed || tally.worlds >= count, "only {} worlds of {end} count", tally.worlds);
    tally
}

/// Everything about a failure, and the commands for more.
fn tell(test: &str, setup: Setup, failure: &Failure) {
    eprintln!("{}{}", failure.story, failure.what);
    eprintln!("RAFTMAP_SEED={} cargo slow --test sim {test}", setup.seed);
    if std::env::var_os("RAFTMAP_SHRINK").is_some()
        && let Some(shrunk) = Shrink::run(setup)
    {
        shrunk.print();
    }
}

fn hold<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
