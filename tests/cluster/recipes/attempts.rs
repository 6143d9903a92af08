//! The conditions and steps of `transact`, and unknown outcomes that a client resolves by itself.

use std::time::Duration;

use raftmap::storage::random::SplitMix64;
use raftmap::{Attempt, Condition, Error, Keys, Pair, Transaction};
use support::{DEADLINE, Member, Nodes, eventually, pause};

use super::HOUR;

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_fences_a_transaction_attempt_and_a_conflict_retries_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Member::open(dir.path()).await;
    let map = &node.within("app/");
    let lock = map.lease(HOUR).await.unwrap().lock("job").await.unwrap();
    let (held, mut runs) = (&lock.held(), 0);
    let inserted = map.transact(|t| {
        runs += 1;
        async move {
            let version = t.get("count").await?.map_or(0, |found| found.version);
            if version == 0 {
                support::in_other_task(map, async |map| map.put("count", "1").await).await?;
            }
            // Unmet in the first run, but only because the read is out of date.
            t.when(Condition::at("count", version));
            t.when(held.clone());
            t.add("count", 1);
            Ok::<_, Error>([t.push("log/", "first"), t.push("log/", "second")])
        }
    });
    let [_, second] = inserted.await.unwrap();
    assert_eq!(runs, 2);
    assert_eq!(map.get(second.get().unwrap()).await.unwrap().unwrap().value, "second");

    lock.release().await.unwrap();
    for writes in [true, false] {
        let fenced = map.transact(|t| async move {
            t.get("count").await?;
            t.when(held.clone());
            writes.then(|| t.delete("count"));
            Ok(())
        });
        assert!(matches!(fenced.await, Err(Error::Unmet { condition: 0, .. })));
    }
    assert_eq!(map.get("count").await.unwrap().unwrap().value, "2");
    assert!(matches!(map.apply(Transaction::new().when(held.clone())).await, Err(Error::Unmet { .. })));

    let inserts = Transaction::new().put("a", "").push("q/", "x");
    let version = map.apply(inserts.clone()).await.unwrap();
    assert_eq!(map.get(&inserts.pushed_keys(version)[0]).await.unwrap().unwrap().value, "x");
}

/// Adds the same random step to an attempt and to a plain transaction.
fn add_random_step(random: &mut SplitMix64, t: &Attempt, plain: Transaction) -> Transaction {
    let (key, value) = (["a", "b", "c"][(random.draw() % 3) as usize], (1 + random.draw() % 9).to_string());
    match random.draw() % 10 {
        0 => (t.put(key, &value), plain.put(key, &value)).1,
        1 => (t.put_for(key, &value, HOUR), plain.put_for(key, &value, HOUR)).1,
        2 => (t.replace(key, &value), plain.replace(key, &value)).1,
        3 => (t.append(key, &value), plain.append(key, &value)).1,
        4 => (t.add(key, 2), plain.add(key, 2)).1,
        5 => (t.add_for(key, 3, HOUR), plain.add_for(key, 3, HOUR)).1,
        6 => (t.touch(key, HOUR), plain.touch(key, HOUR)).1,
        7 => (t.keep(key), plain.keep(key)).1,
        8 => (t.delete(key), plain.delete(key)).1,
        _ => (t.clear(Keys::range(key..)), plain.clear(Keys::range(key..))).1,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_closure_reads_and_writes_like_the_same_steps_in_a_plain_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let node = Member::open(dir.path()).await;
    let (one, other) = (node.within("one/"), node.within("other/"));
    let state = async |map: &raftmap::Clerk| {
        let found = map.get_with_ttl(["a", "b", "c"]).await.unwrap().into_iter();
        found.map(|found| found.map(|found| (found.found.value, found.left.is_some()))).collect::<Vec<_>>()
    };
    let plainly = |pairs: Vec<Pair>| pairs.into_iter().map(|pair| (pair.key, pair.value)).collect::<Vec<_>>();
    for seed in 0..150 {
        let attempt = one.transact(|t| async move {
            let mut random = SplitMix64(seed);
            let plain = (0..5).fold(Transaction::new(), |plain, _| add_random_step(&mut random, &t, plain));
            Ok::<_, Error>((plain, t.get("b").await?, t.range(Keys::all()).await?))
        });
        let (plain, got, scanned) = attempt.await.unwrap();
        other.apply(plain.clone()).await.unwrap();
        let expected = state(&other).await;
        assert_eq!(state(&one).await, expected, "seed {seed}: {plain:?}");
        assert_eq!(got.map(|found| found.value), expected[1].clone().map(|found| found.0), "seed {seed}");
        assert_eq!(
            plainly(scanned),
            plainly(other.pairs(Keys::all()).into_vec().await.unwrap()),
            "seed {seed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resolving_client_returns_the_result_of_a_write_that_outlasts_its_deadline() {
    let mut cluster = Nodes::pair_with_lasting_leader().await;
    let (clerk, deadline) = (cluster[1].with_deadline(DEADLINE), Duration::from_secs(5));
    let version = clerk.put("count", "0").await.unwrap();
    cluster.crash(2);
    let resolving = clerk.with_deadline(deadline).resolving(DEADLINE);
    let transacted =
        resolving.transact(|t| async move { Ok::<_, Error>((t.add("count", 1), "its value").1) });
    let restart = async {
        eventually("the write", async || cluster[1].node.node_status().await.unwrap().last.0 > version).await;
        pause(deadline).await;
        cluster.spawn(2).await;
    };
    let (transacted, ()) = tokio::join!(transacted, restart);
    assert_eq!(transacted.unwrap(), "its value");
    assert_eq!(clerk.get("count").await.unwrap().unwrap().value, "1");
}
