//! Short timeouts, cancelled calls, and claims whose keys are written.

use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Condition, Error, Keys, Node, Transaction};
use support::{contenders, eventually, eventually_blocking, expire_locks, pause};

use crate::handles::HOUR;

#[test]
fn a_zero_timeout_still_acquires_a_free_lock_and_observes_a_new_holder() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let (lease, mut election) = (map.lease(HOUR).unwrap(), map.observe("job").unwrap());
    for _ in 0..20 {
        let lock = lease.lock_timeout("job", Duration::ZERO).unwrap().expect("it is free");
        assert!(election.changed_timeout(Duration::ZERO).unwrap());
        assert_eq!(election.holder().unwrap().version, lock.token());
        assert!(lease.lock_timeout("job", Duration::ZERO).unwrap().is_none());
        assert!(!election.changed_timeout(Duration::ZERO).unwrap());
    }
}

/// Drops `call` once it has been polled `polls` times, or has ended. Returns whether it has ended.
async fn cancel_after_polls(polls: usize, mut call: Pin<Box<dyn Future<Output = ()> + '_>>) -> bool {
    let mut left = polls;
    std::future::poll_fn(|context| {
        let has_ended = call.as_mut().poll(context).is_ready();
        left -= 1;
        if has_ended || left == 0 { Poll::Ready(has_ended) } else { Poll::Pending }
    })
    .await
}

#[tokio::test]
async fn a_lease_call_that_is_cancelled_at_any_point_leaves_no_key() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open(dir.path()).await.unwrap();
    let lease = map.lease(HOUR).await.unwrap();
    let call = |name: &str| -> Pin<Box<dyn Future<Output = ()> + '_>> {
        match name {
            "lock" => Box::pin(async { lease.lock("job").await.unwrap().release().await.unwrap() }),
            "try_lock" => Box::pin(async { drop(lease.try_lock("job").await.unwrap()) }),
            "permit" => Box::pin(async { drop(lease.permit("job", 2).await.unwrap()) }),
            "campaign" => Box::pin(async { drop(lease.campaign("job", "here").await.unwrap()) }),
            "claim" => Box::pin(async {
                let mut claim = lease.claim("shard", "a").await.unwrap().unwrap();
                claim.set_value("b").await.unwrap();
                // Without a session the removal cannot be sent at once.
                map.close_session().await.unwrap();
                claim.release().await.unwrap();
            }),
            "release_all" => Box::pin(async {
                let _held = (lease.lock("a").await.unwrap(), lease.lock("b").await.unwrap());
                lease.release_all().await.unwrap();
            }),
            _ => Box::pin(async { map.register("web", "here", HOUR).await.unwrap().end().await.unwrap() }),
        }
    };
    for name in ["lock", "try_lock", "permit", "campaign", "claim", "release_all", "register"] {
        for polls in 1.. {
            let has_ended = cancel_after_polls(polls, call(name)).await;
            pause(Duration::from_millis(20)).await;
            map.delete("a write behind those of the call").await.unwrap();
            eventually(&format!("no key of {name} after {polls} polls"), async || {
                map.len().await.unwrap() + contenders(&map).await == 0
            })
            .await;
            if has_ended {
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_dropped_lease_leaves_no_task() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open(dir.path()).await.unwrap();
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for _ in 0..10 {
        drop(map.lease(HOUR).await.unwrap().lock("job").await.unwrap());
    }
    eventually("the renewals to end", async || tasks() <= before).await;
}

#[test]
fn releasing_a_claim_whose_key_was_overwritten_reports_claim_lost() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let lease = map.lease(HOUR).unwrap();
    let new = Transaction::new;
    for write in [
        new().replace("shard", "2"),
        new().append("shard", "2"),
        new().add("shard", 1),
        new().put_for("shard", "2", HOUR),
    ] {
        for is_noticed in [false, true] {
            let claim = lease.claim("shard", "1").unwrap().unwrap();
            let version = map.apply(write.clone()).unwrap();
            if is_noticed {
                claim.lost();
            }
            let released = claim.release();
            assert!(
                matches!(released, Err(Error::ClaimLost { current, .. }) if current == version),
                "{released:?}"
            );
            assert!(map.delete("shard").unwrap());
        }
    }

    let held = (lease.claim("a", "1").unwrap().unwrap(), lease.claim("b", "1").unwrap().unwrap());
    map.append("a", "2").unwrap();
    assert!(matches!(lease.release_all(), Err(Error::ClaimLost { .. })));
    let _successor = lease.claim("b", "2").unwrap().expect("it was released nevertheless");
    held.1.release().unwrap();
    assert_eq!(map.get("b").unwrap().unwrap().value, "2");
}

#[test]
fn a_claim_survives_a_change_of_its_value() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap().within("app/");
    let lease = map.lease(HOUR).unwrap();
    let mut claim = lease.claim("shard", "loading").unwrap().unwrap();
    claim.set_value("serving").unwrap();
    let found = map.get("shard").unwrap().unwrap();
    assert_eq!((&found.value[..], found.version, claim.is_held()), (&b"serving"[..], claim.token(), true));
    map.apply(Transaction::new().when(claim.held())).unwrap();
    claim.release().unwrap();
    assert_eq!(map.count(Keys::all()).unwrap(), 0);

    let mut claim = lease.claim("shard", "loading").unwrap().unwrap();
    let version = map.put("shard", "taken").unwrap();
    assert!(matches!(claim.set_value("serving"), Err(Error::Unmet { current, .. }) if current == version));
    assert!(matches!(lease.lock("job").unwrap().set_value("here"), Err(Error::Protocol(_))));
}

#[test]
fn a_lock_whose_key_is_deleted_is_no_longer_held_long_before_its_renewal() {
    let map = Map::temporary().unwrap();
    let lease = map.within("app/").lease(HOUR).unwrap();
    let mut claim = lease.claim("shard", "loading").unwrap().unwrap();
    claim.set_value("serving").unwrap();
    let locks = [lease.lock("job").unwrap(), lease.permit("pool", 2).unwrap(), claim];
    let kept = lease.lock("other").unwrap();

    map.delete_all(Keys::prefix("app/")).unwrap();
    for lock in ["app/job/", "app/pool/"] {
        map.block_on(support::lock_keys(map.clerk()).delete_all(Keys::prefix(lock))).unwrap();
    }
    for lock in &locks {
        eventually_blocking("the loss", || !lock.is_held() && lock.valid_for().is_zero());
    }
    assert!(kept.is_held());
}

#[test]
fn a_lease_with_more_locks_than_watches_notices_all_losses_in_turn() {
    let map = Map::temporary().unwrap();
    let lease = map.lease(HOUR).unwrap();
    let claims =
        Vec::from_iter((0..70).map(|number| lease.claim(format!("shard/{number}"), "").unwrap().unwrap()));

    map.delete_all(Keys::all()).unwrap();
    eventually_blocking("all losses", || !claims.iter().any(|claim| claim.is_held()));
}

#[test]
fn the_condition_of_a_lock_is_met_under_every_prefix_until_the_lock_is_lost() {
    let map = Map::temporary().unwrap();
    let prefixes = ["", "a/", "b/"];
    for of_lease in prefixes {
        let lock = map.within(of_lease).lease(HOUR).unwrap().lock("job").unwrap();
        let guarded_writes = || {
            prefixes.map(|prefix| map.within(prefix)).into_iter().flat_map(|handle| {
                let transaction = Transaction::new().when(Condition::absent("none")).when(lock.held());
                let in_attempt = handle.transact(|attempt| {
                    attempt.when(Condition::absent("none"));
                    attempt.when(lock.held());
                    attempt.put("out", "");
                    Ok::<_, Error>(())
                });
                [handle.apply(transaction.put("out", "")).map(drop), in_attempt]
            })
        };

        for written in guarded_writes() {
            written.unwrap();
        }
        assert!(prefixes.iter().all(|prefix| map.get(format!("{prefix}out")).unwrap().is_some()));
        let of_another_key = Transaction::new().when(Condition::at("out", lock.token()));
        assert!(matches!(map.within("b/").apply(of_another_key), Err(Error::Unmet { .. })));

        map.block_on(expire_locks(map.clerk()));
        for written in guarded_writes() {
            assert!(matches!(written, Err(Error::Unmet { condition: 1, .. })), "{written:?}");
        }
    }
}

/// Keys under the lock's prefix without a TTL are no contenders, so a waiter must read past them.
#[tokio::test]
async fn a_waiter_finds_the_holder_behind_many_other_keys_and_the_permits_go_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open(dir.path()).await.unwrap();
    let lease = map.lease(HOUR).await.unwrap();
    let first = lease.permit("job", 2).await.unwrap();
    // The keys of these locks sort between those of the two holders.
    let between = map.within(format!("job/{:016x}001", first.token())).lease(HOUR).await.unwrap();
    let mut others = Vec::new();
    for name in 0..40 {
        others.push(between.lock(name.to_string()).await.unwrap());
    }
    let _second = lease.permit("job", 2).await.unwrap();

    let mut waiters = Vec::new();
    for joined in 43..=45 {
        let lease = lease.clone();
        waiters.push(tokio::spawn(async move { lease.permit("job", 2).await.unwrap() }));
        eventually("the waiter has joined", async || contenders(&map).await == joined).await;
    }

    let mut holder = first;
    while !waiters.is_empty() {
        pause(Duration::from_millis(50)).await;
        assert!(waiters.iter().all(|waiter| !waiter.is_finished()));
        holder.release().await.unwrap();
        holder = waiters.remove(0).await.unwrap();
    }
}

/// The last waiters are further back than they read, and each release is of another holder.
#[tokio::test]
async fn each_release_of_a_semaphore_admits_exactly_the_next_waiter() {
    const PERMITS: u32 = 8;
    let dir = tempfile::tempdir().unwrap();
    let node = raftmap::Node::open(dir.path()).await.unwrap();
    let lease = std::sync::Arc::new(node.lease(Duration::from_secs(3_600)).await.unwrap());
    let mut contenders = tokio::task::JoinSet::new();
    for _ in 0..4 * PERMITS {
        let lease = lease.clone();
        contenders.spawn(async move { lease.permit("pool", PERMITS).await.unwrap() });
    }

    let mut held: Vec<raftmap::Lock> = Vec::new();
    for round in 0..4 * PERMITS as usize {
        let latest = held.iter().map(raftmap::Lock::token).max().filter(|_| held.len() == PERMITS as usize);
        if latest.is_some() {
            assert!(contenders.try_join_next().is_none(), "too many holders");
            held.remove(round * 5 % held.len()).release().await.unwrap();
        }
        let next = support::within_deadline(contenders.join_next()).await.unwrap().unwrap();
        assert!(latest < Some(next.token()));
        held.push(next);
    }
}

#[test]
fn a_lock_under_a_prefix_is_the_lock_with_the_whole_name() {
    let map = Map::temporary().unwrap();
    for prefix in ["app/", "0000/", "~x/", "a/00"] {
        let _held = map.within(prefix).lease(HOUR).unwrap().lock("00job").unwrap();
        assert!(map.lease(HOUR).unwrap().try_lock(format!("{prefix}00job")).unwrap().is_none(), "{prefix}");
    }
}
