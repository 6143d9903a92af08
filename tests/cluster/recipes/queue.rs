//! The job queue of `examples/queue.rs`. These tests never wait for its clock: they set it forward.

#[expect(dead_code, reason = "`tests/cli` runs the example's `main`")]
#[expect(unreachable_pub, reason = "the example is a crate of its own")]
#[path = "../../../examples/queue.rs"]
mod example;

use std::collections::BTreeSet;
use std::time::Duration;

use raftmap::Clerk;
use support::Nodes;

use self::example::{Outcome, Queue};
use super::HOUR;

const NOW: Duration = Duration::ZERO;
const DAY: Duration = Duration::from_secs(86_400);

/// Lets `time` pass for all workers of the queue in `map`.
async fn advance_clock(map: &Clerk, time: Duration) {
    let clock = map.get_with_ttl(["clock"]).await.unwrap().remove(0).unwrap();
    map.touch("clock", clock.left.unwrap() - time).await.unwrap();
}

async fn start_queue() -> (Nodes, Clerk, Queue) {
    let nodes = Nodes::start(1).await;
    let map = nodes.clerk().within("queue/");
    let queue = Queue::open(map.clone()).await.unwrap();
    (nodes, map, queue)
}

async fn outcome_of(queue: &Queue, id: &String) -> Option<Outcome> {
    queue.outcomes.get(id).await.unwrap()
}

async fn next_task(queue: &Queue) -> Option<String> {
    queue.take().await.unwrap().map(|(_, job)| job.task)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delayed_job_waits_for_the_clock_of_the_cluster_and_holds_up_no_other() {
    let (_nodes, map, queue) = start_queue().await;
    for (task, delay) in [("never", Duration::MAX), ("later", HOUR), ("first", NOW), ("second", NOW)] {
        queue.submit(task, delay, DAY).await.unwrap();
    }
    assert_eq!(next_task(&queue).await.unwrap(), "first");
    assert_eq!(next_task(&queue).await.unwrap(), "second");
    assert_eq!(next_task(&queue).await, None);

    // No machine's clock moves by this hour, and a worker that starts after it agrees with the others.
    advance_clock(&map, HOUR).await;
    let newcomer = Queue::open(map).await.unwrap();
    assert_eq!(next_task(&newcomer).await.unwrap(), "later");
    assert_eq!(next_task(&newcomer).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_taken_again_after_its_own_lease_and_the_stale_worker_changes_nothing() {
    for late_outcome in [Ok("stale".to_owned()), Err("stale".to_owned())] {
        let (_nodes, map, queue) = start_queue().await;
        queue.submit("long", NOW, DAY).await.unwrap();
        let id = queue.submit("short", NOW, HOUR).await.unwrap();
        assert_eq!(next_task(&queue).await.unwrap(), "long");
        let (stale_slot, stale_job) = queue.take().await.unwrap().unwrap();
        assert_eq!(next_task(&queue).await, None);

        advance_clock(&map, HOUR).await;
        let (slot, job) = queue.take().await.unwrap().unwrap();
        assert_eq!((&slot.1, next_task(&queue).await), (&id, None));

        assert!(!queue.finish(stale_slot, stale_job, late_outcome).await.unwrap());
        assert_eq!(outcome_of(&queue, &id).await, None);
        assert!(queue.finish(slot, job, Ok("fresh".into())).await.unwrap());
        assert_eq!(outcome_of(&queue, &id).await, Some(Ok("fresh".into())));
        assert_eq!(map.len().await.unwrap(), 3, "the clock, the long job and one outcome remain");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_always_fails_or_kills_its_worker_is_given_up_after_three_attempts() {
    for (worker_survives, reason) in [(true, "broken"), (false, "the lease ran out")] {
        let (_nodes, map, queue) = start_queue().await;
        // A reported failure is retried long before the lease would end.
        let id = queue.submit("poison", NOW, if worker_survives { DAY } else { HOUR }).await.unwrap();
        for _ in 0..3 {
            let (slot, job) = queue.take().await.unwrap().unwrap();
            if worker_survives {
                assert!(queue.finish(slot, job, Err("broken".into())).await.unwrap());
            }
            assert_eq!(outcome_of(&queue, &id).await, None);
            advance_clock(&map, HOUR).await;
        }

        assert_eq!(next_task(&queue).await, None);
        assert_eq!(outcome_of(&queue, &id).await, Some(Err(reason.into())));
        assert_eq!(map.len().await.unwrap(), 2, "only the clock and the outcome remain");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_reads_only_the_head_of_the_queue() {
    let (_nodes, map, queue) = start_queue().await;
    let id = queue.submit("head", NOW, DAY).await.unwrap();

    // Right behind the head are more due entries than a transaction can read, and reading any of them as a job fails.
    let jobs = map.typed::<(u64, String), serde_json::Value>("jobs");
    let ((due, _), _) = jobs.range(.., 1).await.unwrap().remove(0);
    let backlog = (0..5_000).map(|number| ((due, format!("z{number}")), "no job".into()));
    jobs.load(backlog).await.unwrap();

    let (slot, job) = queue.take().await.unwrap().unwrap();
    assert!(queue.finish(slot, job, Ok("done".into())).await.unwrap());
    assert_eq!(outcome_of(&queue, &id).await, Some(Ok("done".into())));
    assert!(queue.take().await.is_err(), "a read of the backlog would have gone unnoticed");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_workers_on_different_members_never_share_a_job() {
    let nodes = Nodes::start(3).await;
    let queue = Queue::open(nodes.clerk()).await.unwrap();
    let mut submitted = BTreeSet::new();
    for _ in 0..12 {
        submitted.insert(queue.submit("task", NOW, DAY).await.unwrap());
    }

    // A change of leader may set the clock back by seconds.
    advance_clock(&nodes.clerk(), HOUR).await;
    let mut workers = tokio::task::JoinSet::new();
    for member in 1..=3 {
        let queue = Queue::open(Clerk::clone(&nodes[member])).await.unwrap();
        workers.spawn(async move {
            let mut taken = Vec::new();
            while let Some((slot, job)) = queue.take().await.unwrap() {
                taken.push(slot.1.clone());
                assert!(queue.finish(slot, job, Ok(String::new())).await.unwrap());
            }
            taken
        });
    }

    let mut taken = workers.join_all().await.concat();
    taken.sort();
    assert_eq!(taken, Vec::from_iter(submitted));
}
