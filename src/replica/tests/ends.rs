//! The end of a replica: every pending request gets a response.

use std::sync::Arc;

use super::*;
use crate::server::io::driver::ReplicaDriver;
use crate::server::io::inbox::{InboxLane, InboxPushError};
use crate::server::io::node_state::SharedNodeState;

#[test]
fn a_stopping_replica_responds_to_all_pending_requests() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    cluster.stalled_disks = vec![0, 1, 2];
    let write = cluster.send_request(leader, append_request(session, 1, "x"));
    cluster.partitioned = vec![0, 1, 2];
    let read = cluster.send_request(leader, RequestBody::Read(get_query()));
    cluster.run_until_idle();
    cluster.step(leader, ReplicaInput::Stop);
    assert_eq!(cluster.take_response(leader, write), Some(Err(Refusal::Lost)));
    assert_eq!(cluster.take_response(leader, read), Some(Err(Refusal::Stopping)));
}

#[tokio::test]
async fn a_storage_fault_ends_the_replicas_task_and_refuses_all_queued_requests() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let session = cluster.open_session(0);
    let (replica, effects) = cluster.nodes.pop().expect("one node");
    let shared = Arc::<SharedNodeState>::default();
    let inbox = &shared.inbox;
    let request = Request { id: 77, body: append_request(session, 1, "x") };
    let body = ReplicaInput::Client { client: CLIENT, owner: OWNER, request };
    inbox.push(InboxLane::Internal, body).expect("open");
    inbox
        .push(InboxLane::Internal, ReplicaInput::Failed(StopReason::Storage("broken".into())))
        .expect("open");
    let (ended, effects) = ReplicaDriver::new(replica, effects, shared.clone()).run().await;
    let effects = effects.expect("it has run once");
    let fault = ended.expect_err("it cannot go on");
    assert!(fault.to_string().contains("broken"));
    let result =
        effects.replies.iter().find(|response| response.id == 77).expect("the request has a response");
    assert_eq!(result.body, Err(Refusal::Stopping), "it was never proposed");
    assert_eq!(inbox.push(InboxLane::Internal, ReplicaInput::Tick), Err(InboxPushError::Closed));
}

/// The transport reports its failure, such as a panic: the replica's task responds to all requests, and ends.
#[tokio::test]
async fn a_network_failure_ends_the_replicas_task_and_becomes_the_stop_reason() {
    let mut cluster = TestCluster::new(1, Limits::default(), None);
    let session = cluster.open_session(0);
    let (replica, effects) = cluster.nodes.pop().expect("one node");
    let shared = Arc::<SharedNodeState>::default();
    let request = Request { id: 77, body: append_request(session, 1, "x") };
    shared
        .inbox
        .push(InboxLane::Internal, ReplicaInput::Client { client: CLIENT, owner: OWNER, request })
        .expect("open");
    shared.stop_with_fault(StopReason::Network("a task panicked".into()));
    shared.stop_with_fault(StopReason::Network("another one did, for that".into()));
    let (ended, effects) = ReplicaDriver::new(replica, effects, shared.clone()).run().await;
    let effects = effects.expect("it has run once");
    ended.expect("the task ends without an error of its own");
    assert!(effects.replies.iter().any(|response| response.id == 77), "{:?}", effects.replies);
    let fault = shared.fault().expect("it has a reason");
    assert!(matches!(&fault, StopReason::Network(why) if why == "a task panicked"), "{fault}");
    assert_eq!(shared.inbox.push(InboxLane::Internal, ReplicaInput::Tick), Err(InboxPushError::Closed));
}

/// The response is sent while the entry is applied, and this client's sink panics.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_while_an_entry_is_applied_stops_the_node_and_loses_nothing() {
    struct Panics;
    impl crate::server::io::clients::ResponseSink for Panics {
        fn reply(&self, response: crate::wire::client::Response) {
            panic!("on order: {response:?}");
        }
    }
    let dir = tempfile::tempdir().expect("a directory");
    let start = || {
        let config = crate::server::config::NodeConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into());
        crate::server::running::RunningNode::start(crate::NodeOptions::of(config).standalone())
    };
    let node = start().await.expect("it starts");
    let deadline = std::time::Duration::from_secs(60);
    node.clerk.with_deadline(deadline).append("k", "once").await.expect("it serves");
    let (client, request) =
        (node.link.shared.clients.add(Arc::new(Panics)), Request { id: 1, body: RequestBody::Open });
    node.link
        .shared
        .inbox
        .push(InboxLane::Internal, ReplicaInput::Client { client, owner: OWNER, request })
        .expect("open");
    assert!(node.clerk.put("behind", "it").await.is_err());
    let fault = node.stop_reason().await;
    assert!(matches!(&fault, Some(StopReason::Thread(name)) if &**name == "the replica"), "{fault:?}");
    drop(node);
    let node = start().await.expect("it starts again");
    let found = node.clerk.with_deadline(deadline).get("k").await.expect("it serves");
    assert_eq!(found.expect("it is there").value, "once");
}
