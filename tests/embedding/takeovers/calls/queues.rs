//! The rows of work queues.

use super::*;

/// Asserts the numbers of waiting, running and failed jobs in the row's queue `jobs`.
#[track_caller]
fn assert_counts(trial: &Trial, expected: [u64; 3]) {
    let counts = trial.block_on(trial.clerk().queue("jobs").counts()).unwrap();
    assert_eq!([counts.waiting, counts.running, counts.failed], expected);
}

fn push_meanwhile(trial: &Trial) {
    let queue = trial.clerk().queue("jobs");
    trial.meanwhile(async move { queue.push("job").await.unwrap() });
}

/// Pushes a job to the row's queue, and takes it for the first of `$attempts`.
macro_rules! taken {
    ($caller:ident, $attempts:literal) => {{
        let queue = $caller.own.queue("jobs").with_ttl(HOUR).with_attempts($attempts);
        $caller.wait(queue.push("job")).unwrap();
        $caller.wait(queue.take()).unwrap()
    }};
}

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Queue::push", |it| {
            let queue = it.own.queue("jobs");
            it.across(|| queue.push("job")).unwrap();
            assert_counts(it, [1, 0, 0]);
        }),
        both!("Queue::push_after", |it| {
            let queue = it.own.queue("jobs");
            it.across(|| queue.push_after("job", HOUR)).unwrap();
            assert_counts(it, [1, 0, 0]);
        }),
        both!("Queue::take", |it| {
            let queue = it.own.queue("jobs").with_ttl(HOUR);
            push_meanwhile(it);
            let job = it.across(|| queue.take()).unwrap();
            assert_eq!(job.attempts(), 1);
            assert_counts(it, [0, 1, 0]);
        }),
        both!("Queue::take_timeout", |it| {
            let queue = it.own.queue("jobs").with_ttl(HOUR);
            it.wait(queue.push("job")).unwrap();
            assert_eq!(it.across(|| queue.take_timeout(DEADLINE)).unwrap().unwrap().attempts(), 1);
        }),
        both!("Queue::counts", |it| {
            let (_job, queue) = (taken!(it, 1), it.own.queue("jobs"));
            assert_eq!(it.across(|| queue.counts()).unwrap().running, 1);
        }),
        both!("Queue::failed", |it| {
            it.wait(taken!(it, 1).retry()).unwrap();
            let queue = it.own.queue("jobs");
            assert_eq!(it.across(|| queue.failed(9)).unwrap().len(), 1);
        }),
        both!("FailedJob::push_again", |it| {
            it.wait(taken!(it, 1).retry()).unwrap();
            let failed = it.wait(it.own.queue("jobs").failed(1)).unwrap().remove(0);
            assert!(it.across(|| failed.push_again()).unwrap());
            assert_counts(it, [1, 0, 0]);
        }),
        both!("FailedJob::discard", |it| {
            it.wait(taken!(it, 1).retry()).unwrap();
            let failed = it.wait(it.own.queue("jobs").failed(1)).unwrap().remove(0);
            assert!(it.across(|| failed.discard()).unwrap());
            assert_counts(it, [0, 0, 0]);
        }),
        both!("Job::done", |it| {
            let job = taken!(it, 1);
            it.across(|| job.done()).unwrap();
            assert_counts(it, [0, 0, 0]);
        }),
        both!("Job::done_with", |it| {
            let job = taken!(it, 1);
            let version = it.across(|| job.done_with(Transaction::new().add("key", 1))).unwrap();
            assert_eq!(it.assert_holds("key", "1"), version);
        }),
        both!("Job::retry", |it| {
            let job = taken!(it, 1);
            it.across(|| job.retry()).unwrap();
            assert_counts(it, [0, 0, 1]);
        }),
        both!("Job::done_and_take", |it| {
            let job = taken!(it, 1);
            it.wait(it.own.queue("jobs").push("next")).unwrap();
            let next = it.across(|| job.done_and_take()).unwrap().unwrap();
            assert_eq!((&next.value()[..], next.attempts()), (&b"next"[..], 1));
            assert_counts(it, [0, 1, 0]);
        }),
        both!("Job::retry_because", |it| {
            let job = taken!(it, 1);
            it.across(|| job.retry_because("why")).unwrap();
            assert_counts(it, [0, 0, 1]);
        }),
        both!("Job::release", |it| {
            let job = taken!(it, 2);
            it.across(|| job.release()).unwrap();
            assert_counts(it, [1, 0, 0]);
        }),
        both!("Job::fail", |it| {
            let job = taken!(it, 2);
            it.across(|| job.fail("why")).unwrap();
            assert_counts(it, [0, 0, 1]);
        }),
        both!("Job::retry_after", |it| {
            let job = taken!(it, 2);
            it.across(|| job.retry_after(HOUR)).unwrap();
            assert_counts(it, [1, 0, 0]);
        }),
    ]
}
