//! A client that meets servers of more than one cluster.

use super::*;
use crate::clerk::machine::ServerInfo;
use crate::kv::Condition;
use crate::wire::client::NodeCluster;
use crate::wire::cluster::ClusterUuid;
use crate::wire::members::{MemberStatus, Members};

const C: ServerId = ServerId(2);
const EMPTY_SERVER: ServerInfo = ServerInfo { era: Some(0), cluster: NodeCluster::NoId, is_since_0_4: false };
const SERVER_OF_0_2: ServerInfo =
    ServerInfo { era: Some(0), cluster: NodeCluster::Untold, is_since_0_4: false };

fn id(byte: u8) -> ClusterUuid {
    ClusterUuid::from_bytes([byte; 16])
}

fn of(byte: u8, era: u32) -> ServerInfo {
    ServerInfo { era: Some(era), cluster: NodeCluster::Id(id(byte)), is_since_0_4: false }
}

/// Three servers; the first is connected, belongs to cluster 1, and has opened session 7.
fn with_cluster_1() -> ClientMachine {
    let mut machine = connected();
    machine.identify(ms(4), A, of(1, 0));
    machine
}

/// Whether the server's connection is kept.
fn accepts(machine: &mut ClientMachine, at: u64, server: ServerId, info: ServerInfo) -> bool {
    machine.identify(ms(at), server, info);
    !machine.outputs().contains(&Output::Disconnect(server))
}

fn read(machine: &mut ClientMachine, at: u64, reads: Reads) -> CallId {
    machine.read(ms(at), ms(at + 1_000), Query::Len, reads)
}

#[test]
fn a_client_refuses_another_cluster_while_any_server_of_its_own_may_respond() {
    let mut machine = with_cluster_1();
    machine.connect_failed(ms(9), C, "silent".into());
    assert!(!accepts(&mut machine, 10, B, of(2, 0)), "A is connected");
    machine.link_down(ms(20), A);
    machine.identify(ms(200), B, of(2, 0));
    assert_eq!(machine.outputs(), [Output::Disconnect(B), Output::Connect(A), Output::Connect(C)]);
    machine.connect_failed(
        ms(300),
        A,
        ConnectFailure { why: "full".into(), cause: ConnectFailureKind::Refusal },
    );
    assert!(!accepts(&mut machine, 310, B, of(2, 0)), "A refused the connection, so A is alive");
    machine.connect_failed(ms(6_000), A, "silent".into());
    assert!(!accepts(&mut machine, 6_010, B, of(2, 0)), "C was tried too long ago");
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(id(1)), 0));
    assert!(accepts(&mut machine, 6_020, C, EMPTY_SERVER));
    assert!(accepts(&mut machine, 6_200, B, of(2, 0)));
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(id(2)), 1));
    assert!(!accepts(&mut machine, 6_300, A, of(1, 0)), "the old cluster is the foreign one now");
}

#[test]
fn a_server_too_old_to_report_a_cluster_id_is_trusted_until_it_redirects_to_another_cluster() {
    let mut machine = with_cluster_1();
    machine.link_down(ms(5), A);
    machine.connect_failed(ms(6), A, "silent".into());
    assert!(accepts(&mut machine, 7, C, SERVER_OF_0_2));
    assert!(!accepts(&mut machine, 8, B, of(2, 0)));
    read(&mut machine, 9, Reads::Newest);
    let (asked, leader) = (sent(&mut machine, C), Some((NodeId(2), address(2))));
    respond(&mut machine, 10, C, asked.id, Err(Refusal::NotLeader { leader }));
    assert!(accepts(&mut machine, 200, B, of(2, 0)));
}

#[test]
fn a_client_switches_to_a_later_restore_epoch_at_once_and_never_to_an_earlier_epoch() {
    let mut machine = with_cluster_1();
    machine.identify(ms(10), B, of(2, 1));
    assert_eq!(machine.outputs(), [Output::Disconnect(A)]);
    machine.link_down(ms(20), B);
    [B, C].into_iter().for_each(|server| machine.connect_failed(ms(30), server, "silent".into()));
    for info in [of(1, 0), SERVER_OF_0_2, EMPTY_SERVER] {
        assert!(!accepts(&mut machine, 200, A, info));
    }
}

#[test]
fn a_restore_epoch_from_a_member_list_makes_the_client_refuse_earlier_epochs() {
    let mut machine = ClientMachine::new(vec![remote(1), remote(2)], 4);
    machine.identify(ms(0), A, SERVER_OF_0_2);
    let call = machine.ask(ms(0), ms(1_000), Ask::Members);
    let (asked, members) = (sent(&mut machine, A), vec![MemberStatus::default()]);
    let restored = Answer::Members(Box::new(Members { era: 1, members, ..Members::default() }));
    respond(&mut machine, 1, A, asked.id, Ok(restored.clone()));
    assert_eq!(ended(&mut machine, call), CallOutcome::Done(restored));
    assert!(!accepts(&mut machine, 2, B, SERVER_OF_0_2));
}

#[test]
fn a_cluster_change_fails_the_calls_in_flight_and_new_writes_open_a_new_session() {
    let mut machine = with_cluster_1();
    let parked = machine.write(ms(5), ms(6), put("parked"));
    machine.tick(ms(6));
    let (write, read) = (machine.write(ms(7), ms(1_000), put("x")), read(&mut machine, 7, Reads::Newest));
    machine.outputs();
    machine.identify(ms(10), B, of(2, 1));
    let (write, read) =
        (Output::Finish(write, CallOutcome::Expired), Output::Finish(read, CallOutcome::ClusterChanged));
    assert_eq!(machine.outputs(), [Output::Disconnect(A), write, read]);
    assert_eq!((machine.session(), machine.seen()), (None, Index(0)));
    machine.resume(ms(11), parked, ms(1_000));
    assert_eq!(ended(&mut machine, parked), CallOutcome::Expired);
    respond(&mut machine, 12, A, 99, Ok(Answer::Opened { session: SessionId(8) }));
    machine.write(ms(13), ms(1_000), put("y"));
    assert_eq!(sent(&mut machine, B).body, Ask::Open, "a late session of the old cluster is not taken");
}

#[test]
fn an_unsent_call_survives_a_cluster_change_unless_it_depends_on_the_old_cluster() {
    let mut machine = with_cluster_1();
    machine.link_down(ms(5), A);
    let plain = machine.write(ms(6), ms(1_000), put("plain"));
    let bound = machine.write(ms(6), ms(1_000), put("bound"));
    machine.bind(bound);
    let conditional = machine.transact(ms(6), ms(1_000), Transaction::new().when(Condition::at("k", 9)));
    let close = machine.close_session(ms(6), ms(1_000));
    machine.outputs();
    machine.identify(ms(10), B, of(2, 1));
    let mut outputs = machine.outputs();
    assert!(matches!(outputs.pop(), Some(Output::Send(B, Request { body: Ask::Open, .. }))), "{plain:?}");
    let changed = |call| Output::Finish(call, CallOutcome::ClusterChanged);
    let closed = Output::Finish(close, CallOutcome::Done(Answer::Closed));
    assert_eq!(outputs, [changed(bound), changed(conditional), closed]);
}

#[test]
fn a_server_without_a_cluster_id_gets_only_linearizable_reads_and_is_refused_on_a_foreign_id() {
    let mut machine = with_cluster_1();
    machine.link_down(ms(5), A);
    assert!(accepts(&mut machine, 6, B, EMPTY_SERVER));
    read(&mut machine, 7, Reads::Any);
    let asked = sent(&mut machine, B);
    assert_eq!(asked.body, Ask::Read(Query::Len));
    assert!(!accepts(&mut machine, 8, B, of(2, 0)));
    respond(&mut machine, 8, B, asked.id, Ok(Answer::Len { index: Index(20), pairs: 0 }));
    assert_eq!(machine.outputs(), [], "the answer is another cluster's");
}

#[test]
fn learning_the_first_cluster_id_is_not_a_cluster_change() {
    let mut machine = connected();
    assert!(accepts(&mut machine, 5, A, EMPTY_SERVER) && accepts(&mut machine, 6, A, of(1, 0)));
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(id(1)), 0));
    assert!(machine.session().is_some());
}

#[test]
fn a_pinned_client_sends_no_request_until_a_server_reports_the_pinned_cluster_id() {
    let mut machine = ClientMachine::new(vec![remote(1)], 4);
    machine.pin(id(1));
    let call = machine.write(ms(0), ms(5_000), put("x"));
    machine.outputs();
    for info in [EMPTY_SERVER, SERVER_OF_0_2] {
        machine.identify(ms(1), A, info);
        assert_eq!(machine.outputs(), [Output::Disconnect(A)]);
    }
    machine.identify(ms(2), A, of(2, 1));
    let CallOutcome::Unreached(why) = ended(&mut machine, call) else { panic!("the call must fail at once") };
    assert!(why.contains(&id(1).to_string()) && why.contains(&id(2).to_string()), "{why}");
    assert!(accepts(&mut machine, 200, A, of(1, 0)));
}

#[test]
fn an_embedded_client_accepts_any_cluster_while_its_node_is_empty_and_then_only_that_of_its_node() {
    let mut machine = ClientMachine::new(vec![local(), remote(2), remote(3)], 4);
    machine.identify(ms(0), A, ServerInfo { era: None, ..EMPTY_SERVER });
    assert!(accepts(&mut machine, 1, B, of(1, 0)) && accepts(&mut machine, 2, C, of(2, 0)));
    machine.identify(ms(3), A, of(1, 0));
    assert_eq!((machine.outputs(), machine.cluster_id()), (vec![Output::Disconnect(C)], Some(id(1))));
    assert!(!accepts(&mut machine, 200, C, of(2, 0)) && !accepts(&mut machine, 400, C, of(3, 1)));
    assert!(accepts(&mut machine, 500, B, of(1, 0)));
}

#[test]
fn an_old_server_that_redirects_to_another_cluster_gets_no_request_of_a_newer_protocol() {
    let mut machine = connected();
    machine.use_batches(true);
    machine.identify(ms(4), A, SERVER_OF_0_2);
    machine.connect_failed(
        ms(5),
        B,
        ConnectFailure { why: "an earlier epoch".into(), cause: ConnectFailureKind::OtherCluster },
    );
    machine.write(ms(6), ms(5_000), put("x"));
    let request = sent(&mut machine, A);
    respond(
        &mut machine,
        7,
        A,
        request.id,
        Err(Refusal::NotLeader { leader: Some((NodeId(2), address(2))) }),
    );
    let mut sent_to_a = 0;
    for at in (10..2_000).step_by(100) {
        machine.write(ms(at), ms(5_000), put("y"));
        machine.tick(ms(at));
        for output in machine.outputs() {
            match output {
                Output::Connect(server) => machine.connect_failed(ms(at), server, "silent".into()),
                Output::Send(_, request) => {
                    assert!(!request.body.is_since_0_3(), "{request:?}");
                    sent_to_a += 1;
                }
                Output::Disconnect(_) | Output::Finish(..) => {}
            }
        }
    }
    assert!(sent_to_a > 2);
}
