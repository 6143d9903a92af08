//! Hostile peers against whole nodes: strangers, clients that misbehave, and a member with a valid certificate that sends
//! invalid messages. During each attack no thread and no task panics, the heap grows by less than 64 MiB (including the
//! attackers, which are in this process), and writes continue. `tests/timed/hostile.rs` runs the same attacks with bounds on
//! time.

mod arena;
#[path = "../../heap/counted.rs"]
mod counted;
mod member;
mod strangers;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use self::arena::Arena;
use self::counted::{HEAP, ran_in_own_process};

/// How many waves a flood has.
const FLOOD_WAVES: usize = 1;
const EXTRA_BYTES: usize = 64 * 1024 * 1024;
/// Between two writes. They probe the cluster; without a pause they take a whole processor.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Starts these members of three, and attacks them while a client writes.
fn run_under_attack(running: &[u64], attack: impl AsyncFnOnce(&Arena)) {
    // Any thread or task counts, also one that is never joined.
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    if ran_in_own_process() {
        return;
    }
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        HAS_PANICKED.store(true, Ordering::SeqCst);
        report(info);
    }));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let arena = Arena::start(running, support::TIMING).await;
        let clerk = arena.clerk().await;
        let write = async |key, value| {
            clerk.put(key, value).await.expect("acknowledged");
        };
        HEAP.reset_peak_usage();
        let heap = HEAP.current_usage();
        arena.write_during_attack(WRITE_PAUSE, write, attack(&arena)).await;
        let extra = HEAP.peak_usage().saturating_sub(heap);
        assert!(extra < EXTRA_BYTES, "{extra} bytes of heap more than before");
    });
    assert!(!HAS_PANICKED.load(Ordering::SeqCst), "something panicked");
}
