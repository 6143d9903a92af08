//! Write batches at the replica: each write has its own entry, outcome and response id.

use super::*;
use crate::kv::{AbortReason, Aborted, Condition, Reply, Transact, Transacted, Transaction, WriteBatch};
use crate::replica::sizes::entry_payload_max;
use crate::server::io::inbox::{Inbox, InboxLimits};
use crate::server::io::serve::submit_request;

/// Appends of these values, numbered from 1.
fn append_batch(session: SessionId, values: &[&str]) -> RequestBody {
    let append = |value: &&str| Command::Append { key: "k".into(), value: value.to_string().into() };
    let first = RequestId { session, sequence: 1, acked_below: 1 };
    RequestBody::WriteBatch(
        WriteBatch::from_commands_that_fit(first, &values.iter().map(append).collect::<Vec<_>>())
            .expect("not empty"),
    )
}

/// Sends the batch, and returns its responses by their distance from its id.
fn call_batch(
    cluster: &mut TestCluster,
    at: usize,
    batch: RequestBody,
) -> Vec<(u64, Result<ResponseBody, Refusal>)> {
    let first = cluster.send_request(at, batch);
    cluster.next_request_id += 10;
    cluster.run_until_idle();
    cluster.nodes[at].1.replies.drain(..).map(|response| (response.id - first, response.body)).collect()
}

#[test]
fn the_writes_of_a_batch_have_their_own_versions_and_are_executed_once() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let appended =
        |length| (Index(session.0 + length), Reply::Append { version: session.0 + length, length });
    for _again in 0..2 {
        let all = ResponseBody::WrittenBatch([1, 2, 3].map(appended).to_vec());
        assert_eq!(call_batch(&mut cluster, leader, append_batch(session, &["a", "b", "c"])), [(0, Ok(all))]);
    }
    let (index, reply) = appended(2);
    assert_eq!(
        cluster.call(leader, append_request(session, 2, "b")),
        Ok(ResponseBody::Written { index, reply })
    );
    assert_eq!(cluster.nodes[leader].0.map().get(b"k").unwrap().expect("it was written").value, "abc");
}

#[test]
fn a_refused_write_does_not_stop_the_other_writes_of_its_batch() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let session = cluster.open_session(leader);
    let commands = ["a", "", "c"].map(|key| Command::Delete { key: key.into() });
    let batch =
        WriteBatch::from_commands_that_fit(RequestId { session, sequence: 1, acked_below: 1 }, &commands)
            .expect("three");
    let responses = call_batch(&mut cluster, leader, RequestBody::WriteBatch(batch));
    let done = |after| {
        Ok(ResponseBody::WrittenBatch(vec![(Index(session.0 + after), Reply::Delete { existed: false })]))
    };
    assert!(matches!(responses[0], (1, Err(Refusal::TooLarge { .. }))), "{responses:?}");
    assert_eq!(responses[1..], [(0, done(1)), (2, done(2))]);
}

#[test]
fn a_refusal_of_the_whole_batch_reaches_each_write() {
    let mut cluster = TestCluster::of_three();
    let leader = cluster.leader();
    let redirected = call_batch(&mut cluster, (leader + 1) % 3, append_batch(SessionId(1), &["a", "b"]));
    assert!(matches!(
        redirected[..],
        [(0, Err(Refusal::NotLeader { .. })), (1, Err(Refusal::NotLeader { .. }))]
    ));
    let expired = call_batch(&mut cluster, leader, append_batch(SessionId(999), &["a", "b"]));
    assert_eq!(expired, [0, 1].map(|position_in_batch| (position_in_batch, Err(Refusal::SessionExpired))));
}

#[test]
fn each_write_of_a_batch_counts_against_the_inbox_limit() {
    let inbox = Inbox::new(InboxLimits { clients: 3, ..InboxLimits::default() });
    let push = |values| {
        submit_request(&inbox, CLIENT, OWNER, Request { id: 1, body: append_batch(SessionId(1), values) }, 1)
    };
    assert_eq!([push(&["a", "b"]), push(&["c", "d"]), push(&["e"])], [Ok(()), Err(Refusal::Busy), Ok(())]);
}

/// A cluster, its leader, and the id of a session's first write.
fn cluster_with_session() -> (TestCluster, usize, RequestId) {
    let mut cluster = members::bootstrapped_cluster();
    let leader = cluster.leader();
    let first = RequestId { session: cluster.open_session(leader), sequence: 1, acked_below: 1 };
    (cluster, leader, first)
}

fn transaction_batch(first: RequestId, transactions: &[Transaction]) -> RequestBody {
    RequestBody::WriteBatch(WriteBatch::from_transactions_that_fit(first, transactions).expect("not empty"))
}

fn read_counter(cluster: &mut TestCluster, at: usize, name: &str) -> u64 {
    let Ok(ResponseBody::Metrics(metrics)) = cluster.call(at, RequestBody::Metrics) else {
        panic!("no metrics")
    };
    metrics.counters[name]
}

#[test]
fn batched_transactions_keep_their_outcomes_and_share_a_span() {
    let (mut cluster, leader, first) = cluster_with_session();
    let (add, at) = (Transaction::new().add("n", 1), |position_in_batch| first.session.0 + position_in_batch);
    let all =
        [add.clone(), add.clone().when(Condition::absent("n")), add.clone().add("n", i64::MAX), add.clone()];
    let results = [
        Ok(Transacted::Done { version: at(1), number: 1 }),
        Ok(Transacted::Unmet { condition: 0, current: at(1) }),
        Err(Aborted { step: 1, why: AbortReason::Overflow }),
        Ok(Transacted::Done { version: at(4), number: 2 }),
    ];
    let expected = ResponseBody::TransactedBatch(
        (1..).map(|position_in_batch| Index(at(position_in_batch))).zip(results).collect(),
    );
    for _again in 0..2 {
        let singles = |responses: Vec<_>| {
            Vec::from_iter(responses.into_iter().flat_map(|(id, body)| Response { id, body }.into_singles()))
        };
        let responses = call_batch(&mut cluster, leader, transaction_batch(first, &all));
        assert_eq!(singles(responses), singles(vec![(0, Ok(expected.clone()))]));
    }
    let retry = RequestBody::Transact(Transact { id: first, transaction: add });
    assert_eq!(
        cluster.call(leader, retry),
        Ok(ResponseBody::Transacted { index: Index(at(1)), result: results[0] })
    );
    cluster.run_ticks(20);
    for node in 0..3 {
        assert_eq!(cluster.nodes[node].0.map().get(b"n").unwrap().expect("it was written").value, "2");
        assert_eq!(read_counter(&mut cluster, node, "node_span_transactions"), 8);
    }
    let asked =
        ["node_asked_transaction", "node_asked_write"].map(|name| read_counter(&mut cluster, leader, name));
    assert_eq!(asked, [9, 0]);
}

#[test]
fn a_transaction_over_a_limit_or_the_quota_is_refused_without_the_rest_of_its_batch() {
    let (mut cluster, leader, first) = cluster_with_session();
    cluster.nodes.iter_mut().for_each(|node| node.1.memory = Some(6_000));
    cluster.run_ticks(300);
    let add = |key| Transaction::new().add(key, 1);
    let all = [add("n"), add(""), Transaction::new().put("large", [0; 2_000]), add("n")];
    let responses = call_batch(&mut cluster, leader, transaction_batch(first, &all));
    assert!(
        matches!(
            responses[..],
            [
                (1, Err(Refusal::TooLarge { .. })),
                (2, Err(Refusal::AtQuota { .. })),
                (0, Ok(ResponseBody::TransactedBatch(_))),
                (3, Ok(ResponseBody::TransactedBatch(_)))
            ]
        ),
        "{responses:?}"
    );
}

/// The Raft cores of these tests take any entry, as does that of a node that began with an empty log.
#[test]
fn a_span_is_no_larger_than_the_clusters_limits_allow_an_entry_to_be() {
    let limits = Limits { value_bytes: 1_000, ..Limits::default() };
    let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
    let replica = |id| {
        let raft = raft_with_log((1, 0), id, &membership, limits, None);
        let config = ReplicaConfig { pending_max: 64, ..replica_config(&membership, None) };
        replica_from_setup(&NodeSetup::empty(id).on_disk(id as u8), raft, limits, config)
    };
    let mut cluster = TestCluster::from_replicas((1..=3).map(replica).collect());
    let leader = cluster.leader();
    let (session, value) = (cluster.open_session(leader), "v".repeat(1_000));
    cluster.send_request(leader, append_batch(session, &[value.as_str(); 60]));
    let entries = cluster.nodes[leader].1.sent.iter().flat_map(|sent| match &sent.message.body {
        MessageBody::Append(append) => append.entries.as_slice(),
        _ => &[],
    });
    let (largest, most) =
        (entries.map(|entry| entry.payload.len()).max().unwrap(), entry_payload_max(&limits));
    assert!((most / 2..=most).contains(&largest), "{largest} of {most} bytes");
}
