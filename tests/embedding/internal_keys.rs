//! Locks lie out of the reach of the user's ranges, and their conditions and permits are their own.

use std::time::Duration;

use raftmap::kv::{INTERNAL_PREFIX, InternalSpace};
use raftmap::results::{Event, Scan};
use raftmap::{Clerk, Condition, Error, Keys, Node, OpenOptions, Transacted, Transaction};
use support::{assert_stays_pending, contenders, eventually, within_deadline};

use crate::handles::HOUR;

/// Keys on both sides of the internal keys, of which the first looks like a contender for the lock `jobs`.
const KEYS: [&[u8]; 3] = [b"jobs/0000-report", b"\xff\xffa", b"\xff\xff\xff"];

/// Checks that every way to list or count `range` finds just the `expected` keys.
async fn check_range(map: &Clerk, range: &Keys, expected: &[&[u8]]) {
    let snapshot = map.snapshot().await.unwrap();
    for pairs in [map.pairs(range.clone()), snapshot.range(range.clone())] {
        let mut visited = Vec::new();
        pairs.visit(|pair| visited.push(pair.key.to_vec())).await.unwrap();
        assert_eq!(visited, expected, "{range:?}");
    }

    let page = map.scan(Scan { keys: range.clone(), ..Scan::prefix("") }).await.unwrap();
    assert_eq!(Vec::from_iter(page.pairs.iter().map(|pair| &pair.key[..])), expected, "{range:?}");

    let count = expected.len() as u32;
    assert_eq!(map.count(range.clone()).await.unwrap(), u64::from(count), "{range:?}");
    assert_eq!(snapshot.count(range.clone()).await.unwrap(), u64::from(count), "{range:?}");
    assert_eq!(map.mirror(range.clone()).await.unwrap().view().unwrap().len(), expected.len(), "{range:?}");
    let has_count = Condition::Count { keys: range.clone(), pairs: count..=count, since: u64::MAX };
    map.apply(Transaction::new().when(has_count)).await.unwrap();
}

#[tokio::test]
async fn no_range_count_watch_or_clear_of_a_host_or_a_guest_reaches_a_lock() {
    let dir = tempfile::tempdir().unwrap();
    let host = Node::open_with(dir.path(), OpenOptions::new().shared()).await.unwrap();
    let guest = Node::open_with(dir.path(), OpenOptions::new().guest()).await.unwrap();

    for map in [host.within(""), host.within("app/"), guest.within(""), guest.within("app/")] {
        let ranges = [Keys::all(), Keys::prefix("jobs/"), Keys::prefix("jobs/0000"), Keys::range("j"..)];
        let mut watches = Vec::new();
        for range in &ranges {
            watches.push(map.watch(range.clone(), None).await.unwrap());
        }

        let lease = map.lease(HOUR).await.unwrap();
        let locks = [
            lease.campaign("jobs", "here").await.unwrap(),
            lease.lock("jobs/report").await.unwrap(),
            lease.permit("jobs/pool", 2).await.unwrap(),
        ];
        for key in KEYS {
            map.put(key, "").await.unwrap();
        }

        assert_eq!(map.len().await.unwrap(), 3);
        for (range, mut watch) in ranges.iter().zip(watches) {
            check_range(&map, range, &Vec::from_iter(KEYS.into_iter().filter(|key| range.contains(key))))
                .await;
            let event = within_deadline(watch.next()).await.unwrap();
            assert!(
                matches!(&event, Event::Changes { changes, .. } if changes[0].key == KEYS[0]),
                "{event:?}"
            );
        }

        let cleared = map.commit(Transaction::new().clear(Keys::all())).await.unwrap();
        assert!(matches!(cleared, Transacted::Done { number: 3, .. }), "{cleared:?}");
        assert_eq!(host.delete_all(Keys::all()).await.unwrap(), 0);
        for lock in &locks {
            map.apply(Transaction::new().when(lock.held())).await.unwrap();
        }
        assert!(lease.try_lock("jobs").await.unwrap().is_none());
        assert_eq!(map.holder("jobs").await.unwrap().unwrap().value, "here");
        lease.release_all().await.unwrap();
    }
}

#[tokio::test]
async fn every_write_of_a_user_to_the_internal_keys_is_refused() {
    let map = Node::temporary().await.unwrap();
    let key = InternalSpace::Locks.key(b"job");
    for (map, key) in [(map.within(""), &key[..]), (map.within(&key[..3]), &key[3..])] {
        let lease = map.lease(HOUR).await.unwrap();
        let outcomes = [
            map.put(key, "").await.map(drop),
            map.delete(key).await.map(drop),
            map.push(key, "").await.map(drop),
            map.apply(Transaction::new().put("fine", "").clear(Keys::prefix(key))).await.map(drop),
            map.register(key, "", HOUR).await.map(drop),
            lease.claim(key, "").await.map(drop),
            lease.lock(key).await.map(drop),
        ];
        for outcome in outcomes {
            assert!(matches!(&outcome, Err(Error::Protocol(why)) if why.contains("reserved")), "{outcome:?}");
        }
    }
    map.put(&INTERNAL_PREFIX[..INTERNAL_PREFIX.len() - 1], "").await.unwrap();
}

#[tokio::test]
async fn a_permit_is_refused_while_its_name_is_held_with_another_number() {
    let map = Node::temporary().await.unwrap();
    let lease = map.within("app/").lease(HOUR).await.unwrap();
    for (held, wanted) in [(1, 5), (5, 1), (2, 3), (3, 2)] {
        let holder = lease.permit("uploads", held).await.unwrap();
        let refused = within_deadline(lease.permit("uploads", wanted)).await;
        let cause = format!("is {held}, not {wanted}");
        assert!(matches!(&refused, Err(Error::Protocol(why)) if why.contains(&cause)), "{refused:?}");
        assert_eq!(contenders(&map).await, 1);

        holder.release().await.unwrap();
        lease.permit("uploads", wanted).await.unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn a_lock_waits_for_all_permits_and_no_later_permit_is_granted_beside_it() {
    let map = Node::temporary().await.unwrap();
    let lease = map.lease(HOUR).await.unwrap();
    let first = lease.permit("uploads", 5).await.unwrap();

    let mut lock = Box::pin(lease.lock("uploads"));
    let mut permit = Box::pin(lease.permit("uploads", 5));
    let joined = async |count| eventually("the join", async || contenders(&map).await == count).await;
    tokio::select! {
        _ = &mut lock => panic!("the lock was granted beside a permit"),
        () = joined(2) => {}
    }
    tokio::select! {
        _ = &mut permit => panic!("a permit has passed the lock"),
        () = joined(3) => {}
    }

    first.release().await.unwrap();
    let lock = within_deadline(lock).await.unwrap();
    assert_stays_pending(Duration::from_millis(50), &mut permit).await;
    lock.release().await.unwrap();
    within_deadline(permit).await.unwrap();
}

#[tokio::test]
async fn the_condition_of_a_lock_or_a_claim_is_met_for_every_client_of_its_map_and_in_no_other_map() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let mut held = Vec::new();
    for dir in &dirs {
        let map = Node::open_with(dir.path(), OpenOptions::new().shared()).await.unwrap();
        let lease = map.within("a/").lease(HOUR).await.unwrap();
        let locks = [lease.lock("job").await.unwrap(), lease.claim("shard", "").await.unwrap().unwrap()];
        held.push((map, locks));
    }

    let guest = Node::open_with(dirs[0].path(), OpenOptions::new().guest()).await.unwrap();
    for (own, foreign) in held[0].1.iter().zip(&held[1].1) {
        assert_eq!(own.token(), foreign.token());
        for map in [held[0].0.within("a/"), guest.within("b/")] {
            map.apply(Transaction::new().when(own.held())).await.unwrap();

            let in_attempt = map.transact(async |attempt| {
                attempt.when(foreign.held());
                Ok::<_, Error>(())
            });
            for outcome in
                [in_attempt.await, map.apply(Transaction::new().when(foreign.held())).await.map(drop)]
            {
                assert!(matches!(outcome, Err(Error::Unmet { condition: 0, .. })), "{outcome:?}");
            }
        }
    }
}
