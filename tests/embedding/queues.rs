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

        queue.take().unwrap().release().unwrap();
        queue.take().unwrap().retry_after(Duration::ZERO).unwrap();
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
                2 => support::on_other_thread(|| map.add("result", 1)).map(drop),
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
fn a_job_of_the_wrong_type_uses_no_attempt_and_holds_up_no_other() {
    let map = Map::temporary().unwrap();
    let raw = map.queue("jobs").with_attempts(1);
    let typed = raw.clone().typed::<f64>();
    typed.push(&f64::NAN).unwrap_err();
    raw.push("no number").unwrap();
    typed.push(&1.5).unwrap();

    let error = typed.take().unwrap_err();
    assert!(matches!(&error, Error::BadJob { queue, .. } if queue == "jobs"), "{error}");
    let job = typed.take().unwrap();
    assert_eq!(job.value().to_string(), "1.5");

    let other = raw.take_timeout(DEADLINE).unwrap().unwrap();
    assert_eq!((&other.value()[..], other.attempts()), (&b"no number"[..], 1));
    other.fail("é".repeat(1_000)).unwrap();
    let failed = typed.failed(1).unwrap().remove(0);
    assert!(failed.value().is_err() && failed.bytes() == "no number" && failed.reason() == "é".repeat(512));
}

#[test]
fn a_worker_ends_a_job_and_takes_the_next_with_one_write() {
    let map = Map::temporary().unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR);
    (0..50).for_each(|number| queue.push(number.to_string()).unwrap());

    let (mut next, mut done, before) = (Some(queue.take().unwrap()), 0, map.put("mark", "").unwrap());
    while let Some(job) = next {
        assert_eq!(job.value(), &done.to_string());
        (next, done) = (job.done_and_take().unwrap(), done + 1);
    }
    assert!(done == 50 && map.put("mark", "").unwrap() - before < 50 + 20);

    ["lost", "next"].into_iter().for_each(|value| queue.push(value).unwrap());
    let lost = queue.take().unwrap();
    map.block_on(support::expire_holds(map.clerk()));
    assert!(matches!(lost.done_and_take(), Err(Error::JobLost)));
    assert_eq!(queue.counts().unwrap().waiting, 2);
}

#[test]
fn a_close_releases_its_jobs_without_an_attempt_unless_they_may_run_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let (many, once) = (map.queue("many"), map.queue("once").with_attempts(1));
    let pushes = (0..1_500).try_fold(Transaction::new(), |all, _| all.push_job(&many, ""));
    map.apply(pushes.unwrap().push_job(&once, "").unwrap()).unwrap();
    let _jobs = Vec::from_iter([&once].into_iter().chain([&many; 1_500]).map(|queue| queue.take().unwrap()));
    map.close().unwrap();

    let map = Map::open(dir.path()).unwrap();
    let jobs = Vec::from_iter((0..1_500).map(|_| map.queue("many").take().unwrap()));
    assert!(jobs.iter().all(|job| job.attempts() == 1));
    assert!(map.queue("once").with_attempts(1).take_timeout(Duration::ZERO).unwrap().is_none());
    assert_eq!(map.queue("once").failed(9).unwrap()[0].reason(), "its worker has stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_close_during_a_take_costs_its_job_no_attempt() {
    let dir = tempfile::tempdir().unwrap();
    for yields in 0..20 {
        let map = Node::open(dir.path()).await.unwrap();
        let queue = map.queue(format!("jobs{yields}")).with_attempts(1);
        queue.push("job").await.unwrap();
        let mut take = Box::pin(queue.take());
        tokio::select! {
            biased;
            () = async { for _ in 0..yields { tokio::task::yield_now().await } } => {}
            _seen = &mut take => continue,
        }
        map.shutdown().await.unwrap();
        drop(take);

        let map = Node::open(dir.path()).await.unwrap();
        let job = map.queue(format!("jobs{yields}")).take_timeout(Duration::ZERO).await.unwrap().unwrap();
        assert_eq!(job.attempts(), 1);
        map.shutdown().await.unwrap();
    }
}

#[test]
fn a_job_of_the_largest_size_can_be_retried_failed_and_pushed_again() {
    let map = Map::temporary().unwrap();
    let (queue, value) = (map.queue("jobs"), vec![7; map.limits().unwrap().value_bytes as usize]);
    queue.push(&value).unwrap();
    queue.take().unwrap().retry_after(Duration::from_millis(1)).unwrap();
    queue.take().unwrap().fail("too large").unwrap();
    assert!(queue.failed(1).unwrap()[0].push_again().unwrap());
    assert!(queue.take().unwrap().value() == &value);
}

#[test]
fn a_full_map_refuses_a_push_but_its_jobs_are_still_taken_retried_failed_and_finished() {
    let map = Map::temporary().unwrap();
    map.set_quota(Some(256 << 10)).unwrap();
    let queue = map.queue("jobs").with_ttl(HOUR);
    let pushed = std::iter::repeat_with(|| queue.push("job")).take_while(Result::is_ok).count() as u64;
    assert!(matches!(queue.push("job"), Err(Error::QuotaExceeded { .. })));

    // The backlog has left room for other writes.
    assert!((0..).take_while(|key: &u32| map.put(key.to_string(), [0; 100]).is_ok()).count() > 100);

    for number in 0..pushed {
        let job = queue.take_timeout(Duration::ZERO).unwrap().unwrap();
        match number {
            _ if number + 1 == pushed => job.done().unwrap(),
            _ if number % 2 == 0 => job.retry_after(HOUR).unwrap(),
            _ => job.fail("x".repeat(1_000)).unwrap(),
        }
    }
    let counts = queue.counts().unwrap();
    assert_eq!((counts.waiting, counts.running, counts.failed), (pushed / 2, 0, (pushed - 1) / 2));
    assert!(queue.failed(1).unwrap()[0].push_again().unwrap());
}

#[test]
fn an_import_adds_each_job_once_and_only_on_request_to_a_queue_that_has_had_others() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new, export] = ["old", "new", "export"].map(|name| format!("{}/{name}", dir.path().display()));
    let finish_all = |dir: &str| {
        let queue = Map::open(dir).unwrap().queue("jobs");
        std::iter::from_fn(|| queue.take_timeout(Duration::ZERO).unwrap().map(|job| job.done().unwrap()))
            .count()
    };
    let import = |dir: &str, flags: &[&str]| run(&[&["import", &export, "--dir", dir], flags].concat());
    let map = Map::open(&old).unwrap();
    map.apply(
        (0..300).try_fold(Transaction::new(), |all, _| all.push_job(&map.queue("jobs"), "job")).unwrap(),
    )
    .unwrap();
    drop(map);
    std::fs::write(&export, run(&["export", "--dir", &old]).expect_code(0).stdout).unwrap();

    assert_eq!(finish_all(&new), 0);
    for (flags, jobs) in [(&["--jobs", "skip"][..], 0), (&[], 300), (&[], 0), (&["--jobs", "add"], 0)] {
        import(&new, flags).expect_code(0);
        assert_eq!(finish_all(&new), jobs, "{flags:?}");
    }

    assert_eq!(finish_all(&old), 300);
    assert!(import(&old, &[]).expect_code(4).stderr.contains("--jobs add"));
    assert!(import(&old, &["--if-absent"]).expect_code(0).stderr.contains("300 jobs were left out"));
    assert_eq!(finish_all(&old), 0);
    import(&old, &["--jobs", "add"]).expect_code(0);
    assert_eq!(finish_all(&old), 300);

    // The export of another map may look the same but for the values of its later jobs.
    let text = std::fs::read_to_string(&export).unwrap();
    std::fs::write(
        &export,
        text.replacen(r#""job""#, "KEPT", 1).replace(r#""job""#, r#""new""#).replace("KEPT", r#""job""#),
    )
    .unwrap();
    import(&new, &[]).expect_code(4);
    import(&new, &["--jobs", "add"]).expect_code(0);
    assert_eq!(finish_all(&new), 300);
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
    queue.take().unwrap().fail("no such user").unwrap();
    let _running = queue.take().unwrap();

    run(&["backup", "--out", &backup, "--dir", &source]).expect_code(0);
    std::fs::write(&export, run(&["export", "--dir", &source]).expect_code(0).stdout_text()).unwrap();
    run(&["restore", "--from", &backup, "--dir", &restored, "--accept-lost-writes"]).expect_code(0);
    drop(Map::open(&imported).unwrap());
    run(&["import", &export, "--dir", &imported]).expect_code(0);

    for copy in [restored, imported] {
        let map = Map::open(&copy).unwrap();
        let queue = map.queue("jobs");
        queue.push("new").unwrap();
        let mut taken = Vec::new();
        while let Some(job) = queue.take_timeout(Duration::ZERO).unwrap() {
            taken.push(format!("{} {}", job.value().escape_ascii(), job.attempts()));
            job.done().unwrap();
        }
        assert_eq!(taken, ["running 2", "waiting 1", "new 1"], "{copy}");
        assert_eq!(queue.counts().unwrap().waiting, 1);
        let failed = queue.failed(9).unwrap().remove(0);
        assert!(failed.bytes() == "failed" && failed.reason() == "no such user", "{failed:?}");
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

#[test]
fn one_entry_renews_a_thousand_jobs() {
    let map = Map::temporary().unwrap();
    let queue = map.queue("jobs").with_ttl(Duration::from_secs(20));
    map.apply((0..1_000).try_fold(Transaction::new(), |all, _| all.push_job(&queue, "")).unwrap()).unwrap();
    let jobs = Vec::from_iter((0..1_000).map(|_| queue.take().unwrap()));

    let leases = map.clerk().internal(raftmap::InternalSpace::Leases);
    let record = map.block_on(leases.range(Keys::prefix("r")).into_vec()).unwrap().remove(0).key;
    let (before, mut least) = (map.put("mark", "").unwrap(), Duration::MAX);
    support::eventually_blocking("a renewal", || {
        let left = map.block_on(leases.get_with_ttl([&record])).unwrap().remove(0).unwrap().left.unwrap();
        least = least.min(left);
        left > least
    });
    assert!(map.put("mark", "").unwrap() - before < 100 && queue.counts().unwrap().running == 1_000);
    drop(jobs);
}
