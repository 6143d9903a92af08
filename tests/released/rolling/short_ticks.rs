//! Release 0.5.0 knows no short ticks, and takes them for transactions. It must still remove the same keys at the same entries.

use std::time::Duration;

use raftmap::{Clerk, Event, Keys, Transaction};
use support::{Cluster, Program, SHORT_WAITS, eventually};

use super::operate::start_all;
use super::release::V0_5;

const PREFIX: &str = "brief/";
/// More keys than three whole ticks remove.
const KEYS: usize = 4_000;

#[tokio::test(flavor = "multi_thread")]
async fn the_release_replays_short_ticks_with_the_same_changes_at_each_entry() {
    let mut cluster = Cluster::prepare(1, &[]);
    let flags = [&SHORT_WAITS[..], &["--max-protocol", "5"]].concat();
    start_all(&mut cluster, &Program::current(), &flags).await;

    // On a busy machine the writes may be so rare that the leader counts as idle, and uses whole ticks.
    let clerk = cluster.clerk();
    let expire_by_short_ticks = async || {
        let stored_at = expire_beside_writes(&clerk).await;
        let removals = read_removals(&clerk, stored_at).await;
        let short_ticks = removals.iter().filter(|(_, keys)| (16..=256).contains(keys)).count();
        (short_ticks > 2).then_some((stored_at, removals))
    };
    let (stored_at, removals) = eventually("short ticks", expire_by_short_ticks).await;

    cluster.kill(1);
    start_all(&mut cluster, &V0_5.server(), &[]).await;
    assert_eq!(read_removals(&cluster.clerk(), stored_at).await, removals);
}

/// Stores keys that expire together, and writes until they are gone. Returns the index of the entry that stored them.
async fn expire_beside_writes(clerk: &Clerk) -> u64 {
    let ttl = Duration::from_secs(1);
    let put = |transaction: Transaction, key| transaction.put_for(format!("{PREFIX}{key}"), "", ttl);
    // So many steps need cluster version 5, as short ticks do.
    let store = async || clerk.commit((0..KEYS).fold(Transaction::new(), put)).await;
    let _has_no_conditions = eventually("cluster version 5", store).await;
    let stored_at = clerk.seen();

    while clerk.len().await.unwrap() > 1 {
        clerk.put("lasting", "").await.unwrap();
    }
    stored_at
}

/// Returns the index of each entry after `stored_at` that removed some of the keys, and how many it removed.
async fn read_removals(clerk: &Clerk, stored_at: u64) -> Vec<(u64, usize)> {
    let mut watch = clerk.watch(Keys::Prefix(PREFIX.into()), Some(stored_at)).await.unwrap();
    let last_index = clerk.seen();

    let mut removals = Vec::new();
    while let Some(event) = watch.next_until(last_index).await.unwrap() {
        let Event::Changes { index, changes } = event else { panic!("{event:?}") };
        removals.push((index, changes.len()));
    }
    removals
}
