//! A soak run: one seed after another on several threads, for hours. A later run resumes from the saved tally.

use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::features::Features;
use crate::setup::Setup;
use crate::speed::thread_cpu_time;
use crate::tally::Tally;
use crate::world::World;

/// How often the tally is saved.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Runs worlds that have all of the `wanted` features until `length` has passed, adding to the tally in `file`. A new tally begins
/// at seed `from`. A failure is printed immediately.
///
/// # Errors
/// No world has those features together, or the file cannot be read, written or understood.
pub fn run(
    file: &Path,
    from: u64,
    wanted: Features,
    length: Duration,
    threads: usize,
) -> Result<Tally, String> {
    let mut tally = Tally::load(file, from)?;
    if wanted.next_seed(tally.next_seed).is_none() {
        return Err(format!("no world from seed {} on has all of {wanted}", tally.next_seed));
    }

    let build = executable_hash()?;
    // The seeds that were running when the previous run stopped.
    let again = std::mem::take(&mut tally.running_seeds);
    tally.running_seeds.clone_from(&again);
    let (begun, again, tally) = (Instant::now(), Mutex::new(again), Mutex::new(tally));
    let work = || {
        while begun.elapsed() < length {
            let left = lock_ignoring_poison(&again).pop_first();
            let next = left.or_else(|| {
                let mut tally = lock_ignoring_poison(&tally);
                tally.next_seed = wanted.next_seed(tally.next_seed)?;
                Some(tally.begin_next_seed())
            });
            let Some(seed) = next else { return };

            let before = thread_cpu_time();
            let ended = World::try_run(Setup::draw(seed));
            if let Err(failure) = &ended {
                eprintln!("cargo sim replay --seed {seed}: {}", failure.summary());
            }
            let mut tally = lock_ignoring_poison(&tally);
            tally.record_result(seed, &ended, thread_cpu_time() - before);
            tally.count_world_of_build(&build);
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let mut saved = Instant::now();
        while workers.iter().any(|worker| !worker.is_finished()) {
            std::thread::sleep(Duration::from_millis(100));
            if saved.elapsed() >= SAVE_INTERVAL {
                saved = Instant::now();
                lock_ignoring_poison(&tally).save(file)?;
            }
        }
        Ok::<(), String>(())
    })?;
    let tally = tally.into_inner().unwrap_or_else(PoisonError::into_inner);
    tally.save(file)?;
    Ok(tally)
}

/// The id of this build: the first digits of the executable's hash.
fn executable_hash() -> Result<String, String> {
    let bytes = std::env::current_exe().and_then(std::fs::read).map_err(|error| error.to_string())?;
    Ok(blake3::hash(&bytes).to_hex().chars().take(12).collect())
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
