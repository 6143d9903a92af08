//! Work queues, as clients of a cluster use them. These tests never wait for a TTL: they end it.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap::queue::{Job, Queue};
use raftmap::{Clerk, Error, Transaction};
use support::{Nodes, assert_stays_pending, eventually, expire_holds, queue_keys, within_deadline};

use super::HOUR;

const MOMENT: Duration = Duration::from_millis(100);

async fn start_queue() -> (Nodes, Clerk, Queue) {
    let nodes = Nodes::start(1).await;
    let map = nodes.clerk().within("app/");
    let queue = map.queue("jobs").with_ttl(HOUR).with_attempts(3);
    (nodes, map, queue)
}

/// Returns the job that is due, without waiting for one.
async fn due(queue: &Queue) -> Option<Job> {
    queue.take_timeout(Duration::ZERO).await.unwrap()
}

async fn counts(queue: &Queue) -> [u64; 3] {
    let counts = queue.counts().await.unwrap();
    [counts.waiting, counts.running, counts.failed]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_job_waits_for_the_clock_of_the_cluster_and_holds_up_no_other() {
    let (_nodes, _, queue) = start_queue().await;
    for (task, delay) in
        [("last", Duration::MAX), ("late", HOUR), ("first", Duration::ZERO), ("second", Duration::ZERO)]
    {
        queue.push_after(task, delay).await.unwrap();
    }
    let held = [due(&queue).await.unwrap(), due(&queue).await.unwrap()];
    assert_eq!(held.each_ref().map(Job::value), ["first", "second"]);
    assert_eq!(counts(&queue).await, [2, 2, 0]);

    // The end of a delay wakes the waiting worker.
    let mut waiting = Box::pin(queue.take());
    assert_stays_pending(MOMENT, &mut waiting).await;
    queue.push_after("soon", MOMENT).await.unwrap();
    within_deadline(waiting).await.unwrap().retry_after(MOMENT).await.unwrap();

    let soon = within_deadline(queue.take()).await.unwrap();
    assert_eq!((&soon.value()[..], soon.attempts()), (&b"soon"[..], 2));
    soon.retry_after(HOUR).await.unwrap();
    assert!(due(&queue).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_taken_again_after_its_own_lease_and_the_stale_worker_changes_nothing() {
    let (nodes, map, queue) = start_queue().await;
    let queue = queue.with_attempts(9);
    queue.push("job").await.unwrap();
    let mut stale = Vec::new();
    for _ in 0..4 {
        stale.push(due(&queue).await.unwrap());
        assert!(due(&queue).await.is_none());
        assert_eq!(expire_holds(&map).await, 1);
    }
    let job = due(&nodes.clerk().within("app/").queue("jobs").with_ttl(HOUR)).await.unwrap();
    assert_eq!(job.attempts(), 5);

    let [first, second, third, fourth] = stale.try_into().unwrap();
    let in_attempt = map.transact(|attempt| {
        attempt.put("result", "stale");
        attempt.done(&first);
        async { Ok::<_, Error>(()) }
    });
    let outcomes = [
        in_attempt.await,
        second.done_with(Transaction::new().put("result", "stale")).await.map(drop),
        third.retry_after(HOUR).await,
        fourth.done().await,
    ];
    assert!(outcomes.iter().all(|outcome| matches!(outcome, Err(Error::JobLost))), "{outcomes:?}");
    assert_eq!((map.len().await.unwrap(), counts(&queue).await), (0, [0, 1, 0]));

    let add = || job.done_with(Transaction::new().add("result", 1));
    add().await.unwrap();
    assert!(matches!(add().await, Err(Error::JobLost)));
    assert_eq!(map.get("result").await.unwrap().unwrap().value, "1");
    assert!(queue_keys(&map).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_always_fails_or_kills_its_worker_is_given_up_after_three_attempts() {
    let (_nodes, map, queue) = start_queue().await;
    for (end, reason) in [("retries", "no route"), ("drops", "dropped"), ("dies", "died")] {
        queue.push(end).await.unwrap();
        let mut dead = Vec::new();
        for attempt in 1..=3 {
            let job = within_deadline(queue.take()).await.unwrap();
            assert_eq!((&job.value()[..], job.attempts()), (end.as_bytes(), attempt));
            match end {
                "retries" => job.retry_because("no route").await.unwrap(),
                "drops" => drop(job),
                _ => dead.push((job, expire_holds(&map).await)),
            }
        }

        eventually("the job is set aside", async || {
            due(&queue).await.is_none() && counts(&queue).await == [0, 0, 1]
        })
        .await;
        let [failed] = queue.failed(9).await.unwrap().try_into().unwrap();
        assert_eq!((failed.value().unwrap(), failed.attempts()), (end.into(), 3));
        assert!(failed.reason().contains(reason) && failed.failed_at().is_some(), "{failed:?}");
        assert!(failed.push_again().await.unwrap());
        assert!(!failed.push_again().await.unwrap() && !failed.discard().await.unwrap());

        let again = due(&queue.with_attempts(1)).await.unwrap();
        assert_eq!(again.attempts(), 1);
        again.retry().await.unwrap();
        assert!(queue.failed(9).await.unwrap()[0].discard().await.unwrap());
        assert!(queue_keys(&map).await.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_queue_is_taken_from_in_order() {
    let (_nodes, map, queue) = start_queue().await;
    // These are more jobs than a page or a transaction can hold.
    for batch in 0..10 {
        let push =
            |pushes: Transaction, number: u32| pushes.push_job(&queue, (batch * 500 + number).to_string());
        map.apply((0..500).try_fold(Transaction::new(), push).unwrap()).await.unwrap();
    }

    let mut held = Vec::new();
    for number in 0..40 {
        held.push(due(&queue).await.unwrap());
        assert_eq!(held[number].value(), &number.to_string());
    }
    assert_eq!(counts(&queue).await, [4_960, 40, 0]);

    held.swap_remove(7).release().await.unwrap();
    assert_eq!(due(&queue).await.unwrap().value(), "7", "a job comes back in its old place");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_workers_on_different_members_never_share_a_job() {
    let mut nodes = Nodes::start(3).await;
    let (sender, mut taken) = tokio::sync::mpsc::unbounded_channel();
    let mut workers = tokio::task::JoinSet::new();
    for clerk in [nodes.clerk(), nodes.clerk(), nodes.clerk()] {
        for _ in 0..4 {
            let (queue, sender) = (clerk.queue("jobs").with_ttl(HOUR), sender.clone());
            workers.spawn(async move {
                loop {
                    let job = queue.take().await.unwrap();
                    job.done_with(Transaction::new().add("done", 1)).await.unwrap();
                    sender.send(job.value().clone()).unwrap();
                }
            });
        }
    }

    let map = nodes.clerk();
    let mut values = BTreeSet::new();
    for round in 0..2 {
        for number in 0..60 {
            map.queue("jobs").push(format!("{round}/{number}")).await.unwrap();
        }
        for _ in 0..60 {
            assert!(values.insert(within_deadline(taken.recv()).await.unwrap()));
        }
        // The idle workers must follow the new leader.
        if round == 0 {
            nodes.crash(nodes.leader().await);
        }
    }
    assert_eq!(map.get("done").await.unwrap().unwrap().value, "120");
    assert_eq!(counts(&map.queue("jobs")).await, [0, 0, 0]);
}
