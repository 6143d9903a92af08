//! How a replica ends: everybody who waits is answered.

use std::sync::Arc;

use super::*;
use crate::node::io::driver::Driver;
use crate::node::io::inbox::{Lane, Refused};
use crate::node::shared::Shared;

#[test]
fn stopping_answers_everyone() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    world.stuck = vec![0, 1, 2];
    let write = world.ask(leader, append(session, 1, "x"));
    world.cut = vec![0, 1, 2];
    let read = world.ask(leader, Ask::Read(get()));
    world.settle();
    world.step(leader, Input::Stop);
    assert_eq!(world.answer(leader, write), Some(Err(Refusal::Lost)));
    assert_eq!(world.answer(leader, read), Some(Err(Refusal::Stopping)));
}

#[tokio::test]
async fn a_fault_ends_the_task_and_answers_everyone() {
    let mut world = World::new(1, Limits::default(), None);
    let session = world.open(0);
    let (replica, tray) = world.nodes.pop().expect("one node");
    let shared = Arc::<Shared>::default();
    let inbox = &shared.inbox;
    let request = Request { id: 77, body: append(session, 1, "x") };
    let ask = Input::Client { client: CLIENT, owner: OWNER, request };
    inbox.push(Lane::Own, ask).expect("open");
    inbox.push(Lane::Own, Input::Failed(StopReason::Storage("broken".into()))).expect("open");
    let (ended, tray) = Driver::new(replica, tray, shared.clone()).run().await;
    let tray = tray.expect("it has run once");
    let fault = ended.expect_err("it cannot go on");
    assert!(fault.to_string().contains("broken"));
    let answer = tray.replies.iter().find(|response| response.id == 77).expect("it is answered");
    assert_eq!(answer.body, Err(Refusal::Stopping), "it was never proposed");
    assert_eq!(inbox.push(Lane::Own, Input::Tick), Err(Refused::Closed));
}

/// The transport says that it is dead, be it for a panic: the replica's task ends with everybody answered.
#[tokio::test]
async fn a_dead_network_ends_the_task_too_and_is_why() {
    let mut world = World::new(1, Limits::default(), None);
    let session = world.open(0);
    let (replica, tray) = world.nodes.pop().expect("one node");
    let shared = Arc::<Shared>::default();
    let request = Request { id: 77, body: append(session, 1, "x") };
    shared.inbox.push(Lane::Own, Input::Client { client: CLIENT, owner: OWNER, request }).expect("open");
    shared.stop_for(StopReason::Network("a task panicked".into()));
    shared.stop_for(StopReason::Network("another one did, for that".into()));
    let (ended, tray) = Driver::new(replica, tray, shared.clone()).run().await;
    let tray = tray.expect("it has run once");
    ended.expect("it ends as if asked to");
    assert!(tray.replies.iter().any(|response| response.id == 77), "{:?}", tray.replies);
    let fault = shared.fault().expect("it has a reason");
    assert!(matches!(&fault, StopReason::Network(why) if why == "a task panicked"), "{fault}");
    assert_eq!(shared.inbox.push(Lane::Own, Input::Tick), Err(Refused::Closed));
}

/// An entry's answer is given where it is applied, and this client panics there.
#[tokio::test(flavor = "multi_thread")]
async fn a_panic_while_an_entry_is_applied_stops_the_node_and_loses_nothing() {
    struct Panics;
    impl crate::node::io::clients::ReplyTo for Panics {
        fn reply(&self, response: crate::wire::client::Response) {
            panic!("on order: {response:?}");
        }
    }
    let dir = tempfile::tempdir().expect("a directory");
    let start = || {
        crate::node::Node::start(crate::config::NodeConfig::new(1, dir.path(), ([127, 0, 0, 1], 0).into()))
    };
    let node = start().await.expect("it starts");
    let deadline = std::time::Duration::from_secs(60);
    node.with_deadline(deadline).append("k", "once").await.expect("it serves");
    let (client, request) = (node.shared.clients.add(Arc::new(Panics)), Request { id: 1, body: Ask::Open });
    node.shared.inbox.push(Lane::Own, Input::Client { client, owner: OWNER, request }).expect("open");
    assert!(node.put("behind", "it").await.is_err());
    let fault = node.stop_reason().await;
    assert!(matches!(&fault, Some(StopReason::Thread(name)) if &**name == "the replica"), "{fault:?}");
    drop(node);
    let node = start().await.expect("it starts again");
    let found = node.with_deadline(deadline).get("k").await.expect("it serves");
    assert_eq!(found.expect("it is there").value, "once");
}
