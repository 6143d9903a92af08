//! Write batches at the replica: each write has its own entry, outcome and response id.

use super::*;
use crate::kv::{Reply, WriteBatch};
use crate::node::io::inbox::{Bounds, Inbox};
use crate::node::io::serve::submit;

/// Appends of these values, numbered from 1.
fn batch(session: SessionId, values: &[&str]) -> Ask {
    let append = |value: &&str| Command::Append { key: "k".into(), value: value.to_string().into() };
    let first = RequestId { session, sequence: 1, acked_below: 1 };
    Ask::WriteBatch(WriteBatch::of(first, &values.iter().map(append).collect::<Vec<_>>()).expect("not empty"))
}

/// Sends the batch, and returns its responses by their distance from its id.
fn responses(world: &mut World, at: usize, batch: Ask) -> Vec<(u64, Result<Answer, Refusal>)> {
    let first = world.ask(at, batch);
    world.next += 10;
    world.settle();
    world.nodes[at].1.replies.drain(..).map(|response| (response.id - first, response.body)).collect()
}

#[test]
fn the_writes_of_a_batch_have_their_own_versions_and_are_executed_once() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    let appended =
        |length| (Index(session.0 + length), Reply::Append { version: session.0 + length, length });
    for _again in 0..2 {
        let all = Answer::WrittenBatch([1, 2, 3].map(appended).to_vec());
        assert_eq!(responses(&mut world, leader, batch(session, &["a", "b", "c"])), [(0, Ok(all))]);
    }
    let (index, reply) = appended(2);
    assert_eq!(world.call(leader, append(session, 2, "b")), Ok(Answer::Written { index, reply }));
    assert_eq!(world.nodes[leader].0.map().get(b"k").expect("it was written").value, "abc");
}

#[test]
fn a_write_that_is_refused_does_not_stop_the_others() {
    let mut world = World::three();
    let leader = world.leader();
    let session = world.open(leader);
    let commands = ["a", "", "c"].map(|key| Command::Delete { key: key.into() });
    let batch = WriteBatch::of(RequestId { session, sequence: 1, acked_below: 1 }, &commands).expect("three");
    let responses = responses(&mut world, leader, Ask::WriteBatch(batch));
    let done =
        |after| Ok(Answer::WrittenBatch(vec![(Index(session.0 + after), Reply::Delete { existed: false })]));
    assert!(matches!(responses[0], (1, Err(Refusal::TooLarge { .. }))), "{responses:?}");
    assert_eq!(responses[1..], [(0, done(1)), (2, done(2))]);
}

#[test]
fn a_refusal_of_the_whole_batch_reaches_each_write() {
    let mut world = World::three();
    let leader = world.leader();
    let redirected = responses(&mut world, (leader + 1) % 3, batch(SessionId(1), &["a", "b"]));
    assert!(matches!(
        redirected[..],
        [(0, Err(Refusal::NotLeader { .. })), (1, Err(Refusal::NotLeader { .. }))]
    ));
    let expired = responses(&mut world, leader, batch(SessionId(999), &["a", "b"]));
    assert_eq!(expired, [0, 1].map(|place| (place, Err(Refusal::SessionExpired))));
}

#[test]
fn each_write_of_a_batch_counts_against_the_inbox() {
    let inbox = Inbox::new(Bounds { clients: 3, ..Bounds::default() });
    let push =
        |values| submit(&inbox, CLIENT, OWNER, Request { id: 1, body: batch(SessionId(1), values) }, 1);
    assert_eq!([push(&["a", "b"]), push(&["c", "d"]), push(&["e"])], [Ok(()), Err(Refusal::Busy), Ok(())]);
}
