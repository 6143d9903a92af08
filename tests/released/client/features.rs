//! Writes what a fixture's map has beside plain pairs: jobs in every state, held locks, and a typed map. Each name begins with a
//! label, so that one map can have all of it in its snapshot and again in its log. `stored/features.rs` checks the result.

use std::any::Any;
use std::time::Duration;

use raftmap::Result;
use raftmap::blocking::Map;

/// The TTL of the locks and of the running job. It is far below a fixture's age, and above the length of a test.
const HOLD: Duration = Duration::from_mins(10);
/// The delay of a job that becomes due while its map is stored.
const SHORT_DELAY: Duration = Duration::from_secs(30);
const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);

/// Returns the locks and the running job, which stay held until they are dropped.
pub(crate) fn write(map: &Map, label: &str) -> Result<Box<dyn Any + Send>> {
    let typed = map.typed::<(u64, String), Vec<u32>>(&format!("{label}-typed"));
    typed.put(&(7, "tea".into()), &vec![1, 2])?;
    map.queue(format!("{label}-json")).typed::<Vec<u32>>().push(&vec![3, 4])?;

    let queue = map.queue(format!("{label}-jobs")).with_ttl(HOLD);
    for state in ["done", "failed", "running", "paused", "retried", "ready"] {
        queue.push(state)?;
    }
    queue.take()?.done()?;
    queue.with_attempts(1).take()?.retry()?;
    let running = queue.take()?;
    queue.take()?.retry_after(CENTURY)?;
    queue.take()?.retry()?;
    queue.push_after("delayed", CENTURY)?;
    queue.push_after("due", SHORT_DELAY)?;

    let lease = map.lease(HOLD)?;
    let lock = lease.lock(format!("{label}-lock"))?;
    map.put(format!("{label}-token"), lock.token().to_string())?;
    let permit = lease.permit(format!("{label}-permits"), 2)?;
    let victory = lease.campaign(format!("{label}-primary"), "here")?;
    Ok(Box::new((running, lock, permit, victory, lease)))
}
