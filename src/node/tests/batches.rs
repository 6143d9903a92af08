//! Write batches at the replica: each write has its own entry, outcome and response id.

use super::*;
use crate::kv::{AbortReason, Aborted, Condition, Reply, Transact, Transacted, Transaction, WriteBatch};
use crate::node::io::inbox::{Bounds, Inbox};
use crate::node::io::serve::submit;
use crate::node::start::open::payload_max;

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
    assert_eq!(world.nodes[leader].0.map().get(b"k").unwrap().expect("it was written").value, "abc");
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

/// A cluster of this version, its leader, and the id of a session's first write.
fn cluster_at(version: Version) -> (World, usize, RequestId) {
    let mut world = members::founded_with(None, [Version::V4, Version::V4, version]);
    let leader = world.leader();
    assert_eq!(world.nodes[leader].0.raft().settled_configuration().cluster_version, version);
    let first = RequestId { session: world.open(leader), sequence: 1, acked_below: 1 };
    (world, leader, first)
}

fn transactions(first: RequestId, transactions: &[Transaction]) -> Ask {
    Ask::WriteBatch(WriteBatch::of_transactions(first, transactions).expect("not empty"))
}

fn counter(world: &mut World, at: usize, name: &str) -> u64 {
    let Ok(Answer::Metrics(metrics)) = world.call(at, Ask::Metrics) else { panic!("no metrics") };
    metrics.counters[name]
}

#[test]
fn batched_transactions_keep_their_outcomes_and_share_a_span_from_cluster_version_4_on() {
    for (version, in_spans) in [(Version::V3, 0), (Version::V4, 8)] {
        let (mut world, leader, first) = cluster_at(version);
        let (add, at) = (Transaction::new().add("n", 1), |place| first.session.0 + place);
        let all = [
            add.clone(),
            add.clone().when(Condition::absent("n")),
            add.clone().add("n", i64::MAX),
            add.clone(),
        ];
        let results = [
            Ok(Transacted::Done { version: at(1), number: 1 }),
            Ok(Transacted::Unmet { condition: 0, current: at(1) }),
            Err(Aborted { step: 1, why: AbortReason::Overflow }),
            Ok(Transacted::Done { version: at(4), number: 2 }),
        ];
        let expected = Answer::TransactedBatch((1..).map(|place| Index(at(place))).zip(results).collect());
        for _again in 0..2 {
            let singles = |answers: Vec<_>| {
                Vec::from_iter(answers.into_iter().flat_map(|(id, body)| Response { id, body }.singles()))
            };
            let answers = responses(&mut world, leader, transactions(first, &all));
            assert_eq!(singles(answers), singles(vec![(0, Ok(expected.clone()))]));
        }
        let retry = Ask::Transact(Transact { id: first, transaction: add });
        assert_eq!(
            world.call(leader, retry),
            Ok(Answer::Transacted { index: Index(at(1)), result: results[0] })
        );
        world.run(20);
        for node in 0..3 {
            assert_eq!(world.nodes[node].0.map().get(b"n").unwrap().expect("it was written").value, "2");
            assert_eq!(counter(&mut world, node, "node_span_transactions"), in_spans);
        }
        let asked =
            ["node_asked_transaction", "node_asked_write"].map(|name| counter(&mut world, leader, name));
        assert_eq!(asked, [9, 0]);
    }
}

#[test]
fn a_batched_transaction_is_refused_alone_for_a_limit_and_for_the_quota() {
    let (mut world, leader, first) = cluster_at(Version::V4);
    world.nodes.iter_mut().for_each(|node| node.1.memory = Some(6_000));
    world.run(300);
    let add = |key| Transaction::new().add(key, 1);
    let all = [add("n"), add(""), Transaction::new().put("large", [0; 2_000]), add("n")];
    let responses = responses(&mut world, leader, transactions(first, &all));
    assert!(
        matches!(
            responses[..],
            [
                (1, Err(Refusal::TooLarge { .. })),
                (2, Err(Refusal::AtQuota { .. })),
                (0, Ok(Answer::TransactedBatch(_))),
                (3, Ok(Answer::TransactedBatch(_)))
            ]
        ),
        "{responses:?}"
    );
}

#[test]
fn a_batched_transaction_is_refused_at_cluster_version_1() {
    let mut world = World::three();
    let leader = world.leader();
    let first = RequestId { session: world.open(leader), sequence: 1, acked_below: 1 };
    let responses = responses(&mut world, leader, transactions(first, &[Transaction::new().add("n", 1)]));
    assert!(matches!(responses[..], [(0, Err(Refusal::AdminRequest(_)))]), "{responses:?}");
}

/// The Raft cores of these tests take any entry, as does that of a node that began with an empty log.
#[test]
fn a_span_is_no_larger_than_the_clusters_limits_allow_an_entry_to_be() {
    let limits = Limits { value_bytes: 1_000, ..Limits::default() };
    let membership = Membership { voters: (1..=3).map(NodeId).collect() };
    let replica = |id| {
        let addresses = membership.voters.iter().map(|id| (*id, address(*id).into())).collect();
        let (mut plan, disk) = (Plan::empty(id).on(id as u8), DiskId([id as u8; 16]));
        plan.max_protocol = Version::V3;
        let raft = Config { disk, max_protocol: Version::V3, addresses, ..raft_config(id, None) };
        let raft = Raft::new(raft, log_that_was_found((1, 0), &membership, limits)).expect("valid");
        let config = ReplicaConfig { waiting_max: 64, ..replica_config(&membership, None) };
        (replica_of(&plan, raft, limits, config), Tray { disk, ..Tray::default() })
    };
    let mut world = World::still((1..=3).map(replica).collect());
    (0..3).for_each(|at| world.connect(at));
    world.run(7_000);
    let leader = world.leader();
    let (session, value) = (world.open(leader), "v".repeat(1_000));
    world.ask(leader, batch(session, &[value.as_str(); 60]));
    let entries = world.nodes[leader].1.sent.iter().flat_map(|sent| match &sent.message.body {
        Body::Append(append) => append.entries.as_slice(),
        _ => &[],
    });
    let (largest, most) = (entries.map(|entry| entry.payload.len()).max().unwrap(), payload_max(&limits));
    assert!((most / 2..=most).contains(&largest), "{largest} of {most} bytes");
}
