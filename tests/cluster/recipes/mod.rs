//! Transactions, locks and other recipes, used by many clients concurrently.

mod attempts;
mod edges;
mod ends;
mod following;
mod indexes;
mod leases;
mod mistakes;
mod queue;
mod snapshots;
mod typed;
mod typed_parts;

use std::time::Duration;

use raftmap::results::Scan;
use raftmap::{Attempt, Clerk, Error, Keys, Transacted, Transaction, Versioned};
use support::{Nodes, assert_stays_pending, expire_locks, pause, within_deadline};

/// A TTL that neither runs out nor is renewed during a test.
const HOUR: Duration = Duration::from_secs(3_600);

/// Money moves between accounts, and seats are taken, by many at once. etcd#7383: stretches cannot be read there.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_are_serializable() {
    let nodes = Nodes::start(3).await;
    let map = &nodes[3];
    for account in ACCOUNTS {
        map.put(account, "100").await.unwrap();
    }
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..6 {
        let map = Clerk::clone(&nodes[task as u64 % 3 + 1]);
        tasks.spawn(async move {
            for turn in 0..10 {
                let (from, to) = (ACCOUNTS[(task + turn) % 3], ACCOUNTS[(task + turn + 1) % 3]);
                map.transact(|t| async move { transfer(&t, from, to).await }).await.unwrap();
                let sum = map.transact(|t| async move {
                    let (one, two, three) =
                        tokio::try_join!(t.get(ACCOUNTS[0]), t.get(ACCOUNTS[1]), t.get(ACCOUNTS[2]))?;
                    Ok::<_, Error>(
                        [one, two, three].iter().map(|found| parse_balance(found.as_ref())).sum::<i64>(),
                    )
                });
                assert_eq!(sum.await.unwrap(), 300, "reads at once saw two states");
                let (_, found) = map.get_many(ACCOUNTS).await.unwrap();
                assert_eq!(found.iter().map(|found| parse_balance(found.as_ref())).sum::<i64>(), 300);
            }
            let incarnation = format!("seats/{task}");
            let taken = map.transact(|t| {
                let incarnation = incarnation.clone();
                async move {
                    let is_free = t.range(Keys::prefix("seats/")).await?.len() < 4;
                    if is_free {
                        t.put(&incarnation, "");
                    }
                    Ok::<_, Error>(is_free)
                }
            });
            i64::from(taken.await.unwrap())
        });
    }
    assert_eq!(tasks.join_all().await.iter().sum::<i64>(), 4, "two holders share a permit");
    assert_eq!(map.scan(Scan::prefix("seats/")).await.unwrap().pairs.len(), 4);
}

/// A counter that is read, and written a little later: only a lock keeps it right. Its writes are exact, whatever
/// becomes of the lock.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_has_one_holder_at_a_time_in_arrival_order() {
    let nodes = Nodes::start(3).await;
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..5 {
        let map = Clerk::clone(&nodes[task as u64 % 3 + 1]);
        tasks.spawn(async move {
            let lease = map.lease(HOUR).await.unwrap();
            let mut tokens = Vec::new();
            for _ in 0..3 {
                let lock = lease.lock("counter").await.unwrap();
                let count = parse_balance(map.get("count").await.unwrap().as_ref());
                pause(Duration::from_millis(5)).await;
                let put = Transaction::new().when(lock.held()).put("count", (count + 1).to_string());
                assert!(matches!(map.commit(put).await.unwrap(), Transacted::Done { .. }));
                tokens.push(lock.token());
                lock.release().await.unwrap();
            }
            assert!(tokens.is_sorted());
        });
    }
    tasks.join_all().await;
    let map = &nodes[3];
    assert_eq!(parse_balance(map.get("count").await.unwrap().as_ref()), 15);
    assert!(map.holder("counter").await.unwrap().is_none());
    // One lock's name may begin another's.
    let lease = map.lease(HOUR).await.unwrap();
    let inner = lease.lock("counter/eu").await.unwrap();
    assert!(map.holder("counter").await.unwrap().is_none());
    assert!(lease.try_lock("counter").await.unwrap().is_some());
    inner.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_is_held_until_its_key_is_gone_and_permits_are_counted() {
    let nodes = Nodes::start(3).await;
    let (mine, other) = (nodes[1].lease(HOUR).await.unwrap(), nodes[2].lease(HOUR).await.unwrap());
    let lock = mine.try_lock("job").await.unwrap().unwrap();
    assert!(other.try_lock("job").await.unwrap().is_none());

    // Another client deletes the lock key: the holder notices, and writes guarded by the lock fail.
    assert_eq!(expire_locks(&nodes[3]).await, 1);
    within_deadline(lock.lost()).await;
    let late = Transaction::new().when(lock.held()).put("report", "late");
    assert!(matches!(nodes[1].commit(late).await.unwrap(), Transacted::Unmet { .. }));

    let first = other.permit("pool", 2).await.unwrap();
    let _second = mine.permit("pool", 2).await.unwrap();
    let third = mine.permit("pool", 2);
    tokio::pin!(third);
    assert_stays_pending(Duration::from_millis(300), &mut third).await;
    drop(first);
    within_deadline(third).await.unwrap();
}

const ACCOUNTS: [&str; 3] = ["alice", "bob", "carol"];

fn parse_balance(found: Option<&Versioned>) -> i64 {
    found.map_or(0, |found| String::from_utf8_lossy(&found.value).parse().unwrap())
}

async fn transfer(t: &Attempt, from: &str, to: &str) -> Result<(), Error> {
    let (has, gets) = (parse_balance(t.get(from).await?.as_ref()), parse_balance(t.get(to).await?.as_ref()));
    assert!(has + gets <= 300, "they belong to one state");
    t.put(from, (has - 1).to_string());
    t.put(to, (gets + 1).to_string());
    assert_eq!(parse_balance(t.get(to).await?.as_ref()), gets + 1, "an attempt reads its own writes");
    Ok(())
}
