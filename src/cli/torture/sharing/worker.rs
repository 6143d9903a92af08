//! One process of `raftmap torture --shared`. It adds to two counters and takes a lock, prints what it has seen, and closes the
//! map when its standard input ends.

use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, Node, OpenOptions, Transacted, Transaction};
use rustix::time::{ClockId, clock_gettime};

use super::checks::{Observation, SUM_KEY, counter_key, read_counter};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::{output, signals};

const LOCK_NAME: &str = "lock";
const LEASE_TTL: Duration = Duration::from_secs(1);
/// A lock is held for this many looks at it, so that takeovers fall within its holds.
const LOOKS_PER_HOLD: u32 = 10;
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// A short log keeps the takeovers quick, and makes them meet snapshots.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The run's own pauses and a busy machine must not fail a call.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn options() -> OpenOptions {
    OpenOptions::new().max_raft_state(LOG_BYTES_MAX).lock_timeout(LOCK_TIMEOUT)
}

pub(in crate::cli::torture) async fn run(dir: &Path, worker: u64) -> CliCommandResult {
    let opened = Node::open_with(dir, options().shared()).await;
    let map = opened.map_err(|error| CliFailure::not_done(chain(&error)))?;
    tokio::select! {
        Err(failure) = count(&map, worker) => return Err(failure),
        Err(failure) = take_locks(&map) => return Err(failure),
        () = signals::wait_for_stdin_eof() => {}
    }
    map.shutdown().await.map_err(|error| CliFailure::not_done(chain(&error)))?;
    Ok(CliExitCode::Done)
}

async fn count(map: &Clerk, worker: u64) -> Result<(), CliFailure> {
    let own_key = counter_key(worker);
    loop {
        let added = map.commit(Transaction::new().add(&own_key, 1).add(SUM_KEY, 1)).await?;
        let Transacted::Done { number: sum, .. } = added else {
            return Err(CliFailure::not_done(format!(
                "a transaction without conditions has ended as {added:?}"
            )));
        };
        let own = read_counter(map, &own_key).await?;
        let read = read_counter(map, SUM_KEY).await?;
        report(Observation::Added { sum, own, read })?;
    }
}

async fn take_locks(map: &Clerk) -> Result<(), CliFailure> {
    let lease = map.lease(LEASE_TTL).await?;
    loop {
        let lock = lease.lock(LOCK_NAME).await?;
        let since = now();
        for _ in 0..LOOKS_PER_HOLD {
            let until = now();
            if !lock.is_held() {
                break;
            }
            report(Observation::Held { token: lock.token(), since, until })?;
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        lock.release().await?;
    }
}

/// Microseconds of a clock that all processes share.
fn now() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

fn report(observation: Observation) -> Result<(), CliFailure> {
    Ok(output::print_line(&serde_json::to_string(&observation).map_err(CliFailure::not_done)?)?)
}
