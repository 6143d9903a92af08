//! The attacks of `tests/wire/nodes`, with bounds on time: no election happens, no write is slow, and every node hears of the
//! writes within the time after which a follower would ask for votes.

#[path = "../wire/nodes/arena.rs"]
mod arena;
#[path = "../wire/nodes/member.rs"]
mod member;
#[path = "../wire/nodes/strangers.rs"]
mod strangers;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raftmap::settings::Timing;
use tokio::time::sleep;

use self::arena::Arena;

/// How many waves a flood has.
const FLOOD_WAVES: usize = 3;
/// Twice the default election timeouts.
const TIMING: Timing = Timing {
    election_min: Duration::from_millis(500),
    election_max: Duration::from_secs(1),
    ..support::TIMING
};
/// A write takes longer than this only after an election, or if the leader was held up.
const WRITE_MAX: Duration = Duration::from_secs(1);
const WRITE_PAUSE: Duration = Duration::from_millis(3);
/// How long a follower waits for a leader by default.
const DEFAULT_ELECTION_TIMEOUT: Duration = Duration::from_millis(250);
/// Of all such periods of all nodes, so many per hundred may pass without a commit, and a few more for a machine that halts.
const STALLED_PERCENT_MAX: usize = 5;
const STALLED_PERIODS_SLACK: usize = 2;

/// Starts these members of three, and attacks them while a client writes.
fn run_under_attack(running: &[u64], attack: impl AsyncFnOnce(&Arena)) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let arena = Arena::start(running, TIMING).await;
        let (clerk, before, is_over) = (arena.clerk().await, arena.terms_and_roles().await, Cell::new(false));
        let write = async |key, value| {
            let began = Instant::now();
            clerk.put(key, value).await.expect("acknowledged");
            assert!(began.elapsed() < WRITE_MAX, "a write took {:?}", began.elapsed());
        };
        let attack = async {
            attack(&arena).await;
            // An election that the attack has caused may still come.
            sleep(TIMING.election_max + DEFAULT_ELECTION_TIMEOUT).await;
            is_over.set(true);
        };
        let ((), (deaf, all)) = tokio::join!(
            arena.write_during_attack(WRITE_PAUSE, write, attack),
            count_stalled_periods(&arena, &is_over)
        );
        assert_eq!(arena.terms_and_roles().await, before, "an election has happened");
        let most = all * STALLED_PERCENT_MAX / 100 + STALLED_PERIODS_SLACK;
        assert!(
            deaf <= most,
            "in {deaf} of {all} periods of {DEFAULT_ELECTION_TIMEOUT:?} a node heard of no commit"
        );
    });
}

/// The periods in which a node's commit index stood still, and all periods, summed over the nodes.
async fn count_stalled_periods(arena: &Arena, is_over: &Cell<bool>) -> (usize, usize) {
    let (mut deaf, mut all, mut received) = (0, 0, BTreeMap::new());
    while !is_over.get() {
        for (id, member) in &arena.nodes.running {
            let committed = member.node.node_status().await.expect("it runs").committed;
            all += 1;
            deaf += usize::from(received.insert(id, committed) == Some(committed));
        }
        sleep(DEFAULT_ELECTION_TIMEOUT).await;
    }
    (deaf, all)
}
