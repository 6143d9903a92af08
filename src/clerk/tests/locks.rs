//! How many requests leases and locks take.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::clerk::error::Error;
use crate::clerk::{Clerk, ConnectionEventForwarder, Connector};
use crate::kv::{Condition, Limits, Transacted};
use crate::wire::members::NodeInfo;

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

/// An in-process node that responds at once, so that no request is sent twice. It refuses to show a wait queue.
struct LockNode(ConnectionEventForwarder, Arc<RequestLog>);

fn without_lease_mark(transaction: &Transaction) -> (&[Condition], &[crate::kv::TransactionWriteStep]) {
    let (conditions, steps) = transaction.parts();
    (
        &conditions
            [..conditions.len() - usize::from(conditions.last().and_then(Condition::lease_kind).is_some())],
        steps,
    )
}

impl LocalServer for LockNode {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        if self.1.is_stopped.load(Ordering::Relaxed) {
            return SendOutcome::Sent;
        }

        let index = Index(id);
        let transacted = |result| ResponseBody::Transacted { index, result: Ok(result) };
        let done = transacted(Transacted::Done { version: id, number: 0 });
        let (name, answer) = match body {
            RequestBody::Open => ("open", ResponseBody::Opened { session: SessionId(7) }),
            RequestBody::Transact(transact) => match without_lease_mark(&transact.transaction) {
                ([], []) => ("empty", done),
                ([], _) => ("store", done),
                ([Condition::Count { .. }], _) if self.1.is_taken.load(Ordering::Relaxed) => {
                    ("unmet", transacted(Transacted::Unmet { condition: 0, current: 1 }))
                }
                ([Condition::Count { pairs, .. }], _) if *pairs.end() > 0 => ("take-permit", done),
                ([Condition::Count { .. }], _) => ("take", done),
                _ => ("conditional", done),
            },
            RequestBody::Read(Query::Len) => ("index", ResponseBody::Len { index, pairs: 0 }),
            RequestBody::Read(Query::Select(_)) => {
                self.1.requests.lock().unwrap().push("scan");
                self.0.deliver_responses([Response { id, body: Err(Refusal::NotAllowed) }]);
                return SendOutcome::Sent;
            }
            RequestBody::NodeInfo => {
                let limits = Some(Limits::default());
                ("limits", ResponseBody::NodeInfo(Box::new(NodeInfo { limits, ..NodeInfo::default() })))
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

#[tokio::test]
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
    assert_eq!(seen.take_request_names(), "take take take take take-permit");
    for lock in locks {
        lock.release().await.unwrap();
        assert_eq!(seen.take_request_names(), "conditional");
    }
}

#[tokio::test]
async fn acquiring_a_held_lock_joins_its_wait_queue_after_one_failed_attempt() {
    let (clerk, seen) = client_with_request_log();
    let lease = clerk.lease(DAY).await.unwrap();
    seen.take_request_names();
    seen.is_taken.store(true, Ordering::Relaxed);
    assert!(lease.lock("a").await.is_err());
    assert!(seen.take_request_names().starts_with("unmet store scan"));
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
async fn a_client_requests_the_limits_once_for_all_its_leases() {
    let (clerk, seen) = client_with_request_log();
    clerk.lease(DAY).await.unwrap();
    assert_eq!(seen.take_request_names(), "open empty index limits");
    clerk.within("other/").lease(DAY).await.unwrap();
    let _registered = clerk.register("key", "value", DAY).await.unwrap();
    assert_eq!(seen.take_request_names(), "empty store");
}
