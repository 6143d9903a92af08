//! How many requests leases and locks take.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::clerk::error::Error;
use crate::clerk::{Clerk, ConnectionEventForwarder, Connector};
use crate::kv::{Acquired, Action, Transacted, TransactionWriteStep};

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Default)]
struct RequestLog {
    requests: Mutex<Vec<&'static str>>,
    /// Every lock has a holder.
    is_taken: AtomicBool,
    /// The node answers nothing, as a stopped host does.
    is_stopped: AtomicBool,
}

impl RequestLog {
    fn take_request_names(&self) -> String {
        std::mem::take(&mut *self.requests.lock().unwrap()).join(" ")
    }
}

/// An in-process node that responds at once, so that no request is sent twice. It refuses every watch.
struct LockNode(ConnectionEventForwarder, Arc<RequestLog>);

impl LocalServer for LockNode {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        if self.1.is_stopped.load(Ordering::Relaxed) {
            return SendOutcome::Sent;
        }

        let index = Index(id);
        let done =
            |number| ResponseBody::Transacted { index, result: Ok(Transacted::Done { version: id, number }) };
        let (name, answer) = match body {
            RequestBody::Open => ("open", ResponseBody::Opened { session: SessionId(7) }),
            RequestBody::Transact(transact) => match transact.transaction.parts().1 {
                [TransactionWriteStep::Perform { action, .. }] => match **action {
                    Action::Acquire { .. } if self.1.is_taken.load(Ordering::Relaxed) => {
                        ("join", done(Acquired::Waits.into()))
                    }
                    Action::Acquire { .. } => ("take", done(Acquired::Holds.into())),
                    Action::Release { .. } => ("release", done(0)),
                    _ => ("store", done(0)),
                },
                _ => ("empty", done(0)),
            },
            RequestBody::Read(Query::WatchRequest(_))
            | RequestBody::ReadAt { query: Query::WatchRequest(_), .. } => {
                self.1.requests.lock().unwrap().push("watch");
                self.0.deliver_responses([Response { id, body: Err(Refusal::NotAllowed) }]);
                return SendOutcome::Sent;
            }
            _ => return SendOutcome::Sent,
        };
        self.1.requests.lock().unwrap().push(name);
        self.0.deliver_responses([Response { id, body: Ok(answer) }]);
        SendOutcome::Sent
    }
}

fn client_with_request_log() -> (Clerk, Arc<RequestLog>) {
    let (clerk, seen) =
        (Clerk::new(vec![local_server()], Connector::offline()), Arc::new(RequestLog::default()));
    clerk.attach_local_node(|events| Arc::new(LockNode(events, seen.clone())));
    (clerk.with_deadline(ms(60_000)), seen)
}

#[tokio::test(start_paused = true)]
async fn a_free_lock_and_its_release_take_one_request_each() {
    let (clerk, seen) = client_with_request_log();
    let lease = clerk.lease(DAY).await.unwrap();
    seen.take_request_names();
    let locks = [
        lease.lock("a").await.unwrap(),
        lease.try_lock("b").await.unwrap().unwrap(),
        lease.lock_timeout("c", Duration::ZERO).await.unwrap().unwrap(),
        lease.campaign("d", "value").await.unwrap(),
        lease.permit("e", 3).await.unwrap(),
    ];
    assert_eq!(seen.take_request_names(), "take take take take take");
    for lock in locks {
        lock.release().await.unwrap();
        assert_eq!(seen.take_request_names(), "release");
    }
}

#[tokio::test]
async fn acquiring_a_held_lock_joins_its_wait_queue_with_one_request_and_then_watches() {
    let (clerk, seen) = client_with_request_log();
    let lease = clerk.lease(DAY).await.unwrap();
    seen.take_request_names();
    seen.is_taken.store(true, Ordering::Relaxed);
    assert!(lease.lock("a").await.is_err());
    assert_eq!(seen.take_request_names(), "join watch release");
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_a_lock_ends_at_its_timeout_although_the_node_is_silent_and_calls_have_no_deadline() {
    let (clerk, seen) = client_with_request_log();
    let lease = clerk.with_deadline(Duration::MAX).lease(DAY).await.unwrap();
    seen.is_stopped.store(true, Ordering::Relaxed);

    for (timeout, limit) in [(3_000, 3_000), (10, 1_000), (0, 5_000)] {
        // Leaving the queue takes the other second.
        let ended = tokio::time::timeout(ms(limit + 1_100), lease.lock_timeout("a", ms(timeout))).await;
        let is_right = matches!(ended, Ok(Err(Error::NoAnswer { deadline })) if deadline == ms(limit));
        assert!(is_right, "{ended:?} for {timeout} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_wait_for_a_lock_outlasts_a_slow_disk_of_the_map_in_its_own_process() {
    let (clerk, seen) = (Clerk::for_private_map(Connector::offline()), Arc::new(RequestLog::default()));
    clerk.attach_local_node(|events| Arc::new(LockNode(events, seen.clone())));
    let lease = clerk.with_deadline(Duration::MAX).lease(DAY).await.unwrap();
    seen.is_stopped.store(true, Ordering::Relaxed);

    for timeout in [0, 10] {
        let ended = tokio::time::timeout(ms(20_000), lease.lock_timeout("a", ms(timeout))).await;
        assert!(ended.is_err(), "{ended:?} for {timeout} ms");
    }
}

#[tokio::test]
async fn a_lease_and_a_registration_take_one_request_each() {
    let (clerk, seen) = client_with_request_log();
    clerk.lease(DAY).await.unwrap();
    assert_eq!(seen.take_request_names(), "open empty");
    clerk.within("other/").lease(DAY).await.unwrap();
    let _registered = clerk.register("key", "value", DAY).await.unwrap();
    assert_eq!(seen.take_request_names(), "empty store");
}

#[tokio::test]
async fn a_lease_watches_a_bounded_number_of_locks() {
    let (clerk, _) = client_with_request_log();
    let (lease, mut locks) = (clerk.lease(DAY).await.unwrap(), Vec::new());
    for number in 0..70 {
        locks.push(lease.lock(number.to_string()).await.unwrap());
    }

    let runtime = clerk.renewal_runtime().unwrap();
    let wait_for_watches = async |count: usize| {
        let reached = async {
            while runtime.metrics().num_alive_tasks() != 1 + count {
                tokio::time::sleep(ms(10)).await;
            }
        };
        tokio::time::timeout(ms(60_000), reached).await.unwrap();
    };
    wait_for_watches(64).await;
    drop(locks);
    wait_for_watches(0).await;
}
