//! Work queues inside an application: every kind of map, transactions, cancellation, types, limits and copies.

use std::time::Duration;

use raftmap::blocking::{Attempt, Map};
use raftmap::{Condition, Error, Keys, Node, OpenOptions, Transaction};
use support::{DEADLINE, eventually, queue_keys, run, within_deadline};

use crate::handles::{HOUR, MAP_KINDS};

#[test]
fn jobs_come_in_order_on_every_kind_of_map_and_no_call_on_keys_reaches_them() {
    let dir = tempfile::tempdir().unwrap();
    let shared = [OpenOptions::new().shared(), OpenOptions::new().guest()];
    let shared = shared.map(|options| (Map::open_with(dir.path().join("shared"), options).unwrap(), None));
    for (map, _server) in
        &Vec::from_iter(MAP_KINDS.map(|kind| kind.open_map(dir.path())).into_iter().chain(shared))
    {
        let queue = map.queue("a").with_ttl(HOUR);
        for value in ["one", "two"] {
            queue.push(value).unwrap();
        }
        for neighbour in ["", "a/", "ab", "a/\u{ff}"] {
            assert!(map.queue(neighbour).take_timeout(Duration::ZERO).unwrap().is_none());
        }
        assert_eq!((map.len().unwrap(), map.delete_all(Keys::all()).unwrap()), (0, 0));

        drop(queue.take().unwrap());
        for (value, attempts) in [("one", 2), ("two", 1)] {
            let job = queue.take_timeout(Duration::ZERO).unwrap().unwrap();
            assert_eq!((&job.value()[..], job.attempts(), job.is_held()), (value.as_bytes(), attempts, true));
            job.done().unwrap();
        }

        std::thread::scope(|scope| {
            let worker = scope.spawn(|| queue.take_timeout(DEADLINE).unwrap().unwrap());
            queue.push_after("three", Duration::from_millis(20)).unwrap();
            let job = worker.join().unwrap();
            assert_eq!(job.value(), "three");
            job.done().unwrap();
        });
        assert!(map.block_on(queue_keys(map.clerk())).is_empty());
    }
}

#[test]
fn a_push_and_the_end_of_a_job_take_effect_with_their_transaction_or_not_at_all() {
    let whole = Map::temporary().unwrap();
    let map = whole.within("app/");
    let (first, second) = (map.queue("first").with_ttl(HOUR), map.queue("second"));
    let unmet = || Transaction::new().when(Condition::present("absent"));
    map.apply(unmet().push_job(&first, "never").unwrap()).unwrap_err();
    map.apply(Transaction::new().push_job(&first, "job").unwrap()).unwrap();

    let job = first.take().unwrap();
    assert_eq!(job.value(), "job");
    assert!(matches!(job.done_with(unmet()), Err(Error::Unmet { condition: 0, .. })));

    // The first run of the body fails, and the second meets a conflict.
    let mut runs = 0;
    let mut hand_on = || {
        map.transact(|attempt| {
            runs += 1;
            attempt.get("result")?;
            attempt.add("result", 10);
            attempt.push_job(&second, job.value())?;
            attempt.done(&job);
            match runs {
                1 => Err(Error::Protocol("the body fails".into())),
                2 => map.add("result", 1).map(drop),
                _ => Ok(()),
            }
        })
    };
    assert!(matches!(hand_on(), Err(Error::Protocol(_))) && job.is_held());
    hand_on().unwrap();
    assert!(matches!(hand_on(), Err(Error::JobLost)) && !job.is_held());

    assert_eq!(map.get("result").unwrap().unwrap().value, "11");
    assert_eq!([&first, &second].map(|queue| queue.counts().unwrap().waiting), [0, 1]);

    // A clear of all keys reaches none of the steps that end a job.
    let job = second.take().unwrap();
    let finish = |attempt: &Attempt| {
        attempt.done(&job);
        attempt.clear(Keys::all());
        Ok::<_, Error>(())
    };
    whole.transact(finish).unwrap();
    assert!(whole.block_on(queue_keys(whole.clerk())).is_empty());

    let other = Map::temporary().unwrap();
    other.apply(Transaction::new().push_job(&first, "stray").unwrap()).unwrap_err();
    assert!(other.block_on(queue_keys(other.clerk())).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_take_that_is_dropped_at_any_time_loses_no_job_and_counts_no_attempt() {
    let map = Node::temporary().await.unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR).with_attempts(1);
    for yields in 0..60 {
        queue.push("job").await.unwrap();
        let impatience = async {
            for _ in 0..yields * yields {
                tokio::task::yield_now().await;
            }
        };
        let job = tokio::select! {
            job = queue.take() => job,
            () = impatience => {
                // A claim that ends meanwhile finds no taker.
                support::pause(Duration::from_millis(20)).await;
                within_deadline(queue.take()).await
            }
        };
        assert_eq!(job.as_ref().unwrap().attempts(), 1);
        job.unwrap().done().await.unwrap();
    }
    eventually("no key is left", async || queue_keys(&map).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_workers_write_nothing_and_a_job_costs_three_writes_however_many_wait() {
    let map = Node::temporary().await.unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR);
    let mut workers = tokio::task::JoinSet::new();
    for _ in 0..200 {
        let queue = queue.clone();
        workers.spawn(async move { queue.take().await.unwrap().done().await.unwrap() });
    }

    let before = map.put("mark", "").await.unwrap();
    for _ in 0..10 {
        queue.push("job").await.unwrap();
        within_deadline(workers.join_next()).await.unwrap().unwrap();
    }
    // The log has a few entries of its own, such as for the clock.
    assert!(map.put("mark", "").await.unwrap() - before < 10 * 3 + 20);

    map.shutdown().await.unwrap();
    while let Some(ended) = within_deadline(workers.join_next()).await {
        assert!(ended.is_err(), "a take has returned a job after the shutdown");
    }
}

#[test]
fn a_job_of_the_wrong_type_is_set_aside_and_holds_up_no_other() {
    let map = Map::temporary().unwrap();
    let typed = map.queue("jobs").typed::<f64>().with_attempts(1);
    typed.push(&f64::NAN).unwrap_err();
    map.queue("jobs").push("no number").unwrap();
    typed.push(&1.5).unwrap();

    let error = typed.take().unwrap_err().to_string();
    assert!(error.contains("does not fit the queue's type"), "{error}");
    let job = typed.take().unwrap();
    assert_eq!(job.value().to_string(), "1.5");
    support::eventually_blocking("the job is set aside", || {
        typed.take_timeout(Duration::ZERO).unwrap().is_none() && typed.counts().unwrap().failed == 1
    });
    let failed = typed.failed(1).unwrap().remove(0);
    assert!(failed.value().is_err() && failed.bytes() == "no number");
}

#[test]
fn a_full_map_refuses_a_push_but_its_jobs_are_still_taken_retried_and_finished() {
    let map = Map::temporary().unwrap();
    map.set_quota(Some(256 << 10)).unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR).with_attempts(2);
    let mut pushed = 0;
    for bytes in [64 << 10, 16, 0] {
        pushed +=
            std::iter::repeat_with(|| queue.push(vec![0; bytes])).take_while(Result::is_ok).count() as u64;
    }
    assert!(matches!(queue.push(""), Err(Error::QuotaExceeded { .. })));

    // Each delayed retry stores a little more, until they are refused. The jobs must still be taken then.
    queue.take().unwrap().retry().unwrap();
    queue.take().unwrap().retry().unwrap();
    let postponed =
        std::iter::repeat_with(|| queue.take().unwrap().retry_after(HOUR)).take_while(Result::is_ok).count();
    assert!(postponed > 0);
    while let Some(job) = queue.take_timeout(Duration::ZERO).unwrap() {
        job.done().unwrap();
    }
    let counts = queue.counts().unwrap();
    assert!(counts.failed >= 1 && counts.waiting + counts.running + counts.failed < pushed / 2, "{counts:?}");
    assert!(queue.failed(1).unwrap()[0].push_again().unwrap());
}

#[test]
fn an_import_refuses_a_job_whose_place_has_another_or_may_get_one() {
    let dir = tempfile::tempdir().unwrap();
    let [one, export] = ["one", "export"].map(|name| format!("{}/{name}", dir.path().display()));
    Map::open(&one).unwrap().queue("jobs").push("one").unwrap();
    let lines = run(&["export", "--dir", &one]).expect_code(0);
    std::fs::write(&export, lines.stdout_text().replace(r#""one""#, r#""other""#)).unwrap();

    for flag in ["--if-absent", "--overwrite"] {
        let refused = run(&["import", &export, flag, "--dir", &one]);
        assert!(refused.code != Some(0) && refused.stderr.contains("another job"), "{}", refused.stderr);
    }
    assert_eq!(Map::open(&one).unwrap().queue("jobs").take().unwrap().value(), "one");

    let new = format!("{one}-new");
    drop(Map::open(&new).unwrap());
    let map = Map::open(&one).unwrap();
    (0..50).for_each(|_| map.queue("later").push("").unwrap());
    drop(map);
    std::fs::write(&export, run(&["export", "--dir", &one]).stdout).unwrap();
    let refused = run(&["import", &export, "--max-advance", "0", "--dir", &new]);
    assert!(refused.code != Some(0) && refused.stderr.contains("the file has jobs"), "{}", refused.stderr);
}

#[test]
fn a_backup_and_an_export_keep_waiting_running_delayed_and_failed_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let [source, backup, export, restored, imported] = ["source", "backup", "export", "restored", "imported"]
        .map(|name| format!("{}/{name}", dir.path().display()));
    let map = Map::open_with(&source, OpenOptions::new().shared()).unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR);
    for value in ["failed", "running", "waiting"] {
        queue.push(value).unwrap();
    }
    queue.push_after("delayed", HOUR).unwrap();
    queue.with_attempts(1).take().unwrap().retry().unwrap();
    let _running = queue.take().unwrap();

    run(&["backup", "--out", &backup, "--dir", &source]).expect_code(0);
    std::fs::write(&export, run(&["export", "--dir", &source]).expect_code(0).stdout_text()).unwrap();
    run(&["restore", "--from", &backup, "--dir", &restored, "--accept-lost-writes"]).expect_code(0);
    drop(Map::open(&imported).unwrap());
    run(&["import", &export, "--dir", &imported]).expect_code(0);

    for (copy, holds) in [(restored, 0), (imported, 1)] {
        let map = Map::open(&copy).unwrap();
        assert_eq!(map.block_on(support::expire_holds(map.clerk())), holds, "{copy}");
        let queue = map.queue("jobs");
        queue.push("new").unwrap();
        let mut taken = Vec::new();
        while let Some(job) = queue.take_timeout(Duration::ZERO).unwrap() {
            taken.push(format!("{} {}", job.value().escape_ascii(), job.attempts()));
            job.done().unwrap();
        }
        assert_eq!(taken, ["running 2", "waiting 1", "new 1"], "{copy}");
        assert_eq!(queue.counts().unwrap().waiting, 1);
        assert_eq!(queue.failed(9).unwrap()[0].bytes(), "failed");
    }
}

#[test]
fn a_leader_and_a_registration_change_their_value_and_stay_leased() {
    let map = Map::temporary().unwrap();
    let registration = map.register("service", "old", HOUR).unwrap();
    registration.set_value("new").unwrap();
    let stored = map.get_with_ttl(["service"]).unwrap().remove(0).unwrap();
    assert!(stored.found.value == "new" && stored.left.is_some());
    registration.end().unwrap();
    assert_eq!(map.len().unwrap(), 0);

    let lease = map.lease(HOUR).unwrap();
    let mut leader = lease.campaign("leader", "old").unwrap();
    let token = leader.token();
    std::thread::scope(|scope| {
        let rival = scope.spawn(|| lease.campaign("leader", "rival").unwrap());
        support::eventually_blocking("the rival waits", || {
            map.block_on(support::contenders(map.clerk())) == 2
        });
        let mut election = map.observe("leader").unwrap();
        leader.set_value("new").unwrap();

        assert!(election.changed_timeout(DEADLINE).unwrap());
        let holder = election.holder().unwrap();
        assert_eq!((&holder.value[..], holder.version, leader.token()), (&b"new"[..], token, token));
        map.apply(Transaction::new().when(leader.held())).unwrap();
        assert!(!rival.is_finished());
        leader.release().unwrap();
        assert!(rival.join().unwrap().token() > token);
    });
}

#[tokio::test]
async fn a_leader_that_drops_the_change_of_its_value_knows_that_it_has_lost() {
    let map = Node::temporary().await.unwrap();
    let lease = map.lease(HOUR).await.unwrap();
    let mut leader = lease.campaign("leader", "old").await.unwrap();
    // The first poll hardly ever ends a write.
    loop {
        tokio::select! {
            biased;
            changed = leader.set_value("new") => changed.unwrap(),
            () = async {} => break,
        }
    }
    assert!(!leader.is_held());
    within_deadline(lease.campaign("leader", "next")).await.unwrap().release().await.unwrap();
}
