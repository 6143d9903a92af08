//! Runs a test with one or more seeds.

/// The number of seeds in `.ci/run`. `.ci/full slow` uses four.
const DEFAULT_SEED_COUNT: u64 = 1;

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name} is a number")))
}

/// Runs `test` with seed 0, or those that `RAFTMAP_SEED` or `RAFTMAP_SEEDS` ask for.
pub(crate) fn for_each_seed(name: &str, test: impl Fn(u64)) {
    for_each_of_seeds(name, DEFAULT_SEED_COUNT, test);
}

/// As [`for_each_seed`], with `count` seeds unless others are asked for.
pub(crate) fn for_each_of_seeds(name: &str, count: u64, test: impl Fn(u64)) {
    let seeds = match env_number("RAFTMAP_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("RAFTMAP_SEEDS").unwrap_or(count),
    };
    assert!(!seeds.is_empty(), "no seed, no test");
    for seed in seeds {
        let replay = PrintSeedOnPanic { name, seed };
        test(seed);
        drop(replay);
    }
}

/// A guard that prints the command to reproduce a failure, if it is dropped during a panic.
struct PrintSeedOnPanic<'a> {
    name: &'a str,
    seed: u64,
}

impl Drop for PrintSeedOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("RAFTMAP_SEED={} cargo slow --test sim {}", self.seed, self.name);
        }
    }
}
