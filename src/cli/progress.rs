//! Signs of life while something takes long: a line that changes at a terminal, elsewhere one every ten seconds.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use super::output;
use super::stderr::Live;

const LOOK: Duration = Duration::from_secs(1);
/// Looks from one line to the next, where lines stay.
const LOOKS_APART: u64 = 10;

/// Waits for `work`. From its first second on, `doing` says what it is at.
pub(super) async fn during<T>(work: impl Future<Output = T>, doing: impl AsyncFn() -> String) -> T {
    let live = Live::new();
    let done = tokio::select! {
        done = work => done,
        never = tell(live, doing) => match never {},
    };
    live.clear();
    done
}

/// The same for work that blocks its thread.
pub(super) async fn blocking<T: Send + 'static>(doing: &str, work: impl FnOnce() -> T + Send + 'static) -> T {
    let done = during(tokio::task::spawn_blocking(work), async || doing.to_owned()).await;
    done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn tell(live: Live, doing: impl AsyncFn() -> String) -> Infallible {
    let (begun, mut looks) = (Instant::now(), 0_u64);
    loop {
        tokio::time::sleep(LOOK).await;
        let words = format!("raftmap: {} ({} s)", doing().await, begun.elapsed().as_secs());
        if live.is_seen() {
            live.show(&words);
        } else if looks.is_multiple_of(LOOKS_APART) {
            output::note(&words);
        }
        looks += 1;
    }
}
