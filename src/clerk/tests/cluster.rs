//! A client that meets servers of more than one cluster.

use super::*;
use crate::clerk::machine::ServerClusterInfo;
use crate::kv::Condition;
use crate::wire::client::ServerHistory;
use crate::wire::cluster::ClusterUuid;

const C: ServerId = ServerId(2);
const EMPTY_SERVER: ServerClusterInfo = ServerClusterInfo { era: Some(0), cluster: None };

fn cluster_id(byte: u8) -> ClusterUuid {
    ClusterUuid::from_bytes([byte; 16])
}

fn server_of_cluster(byte: u8, era: u32) -> ServerClusterInfo {
    ServerClusterInfo { era: Some(era), cluster: Some(cluster_id(byte)) }
}

/// Three servers; the first is connected, belongs to cluster 1, and has opened session 7.
fn client_of_cluster_1() -> ClientMachine {
    let mut machine = client_with_session();
    machine.on_server_cluster_info(ms(4), A, server_of_cluster(1, 0));
    machine
}

/// B reports cluster 2, which was restored from cluster 1.
fn meet_restore_of_cluster_1(machine: &mut ClientMachine) {
    let history = ServerHistory { restored_from: Some(cluster_id(1)), ..ServerHistory::default() };
    machine.on_server_history(B, history);
    machine.on_server_cluster_info(ms(10), B, server_of_cluster(2, 1));
}

/// Whether the server's connection is kept.
fn accepts_server(machine: &mut ClientMachine, at: u64, server: ServerId, info: ServerClusterInfo) -> bool {
    machine.on_server_cluster_info(ms(at), server, info);
    !machine.take_outputs().contains(&ClientAction::Disconnect(server))
}

fn start_len_read(machine: &mut ClientMachine, at: u64, reads: Reads) -> CallId {
    machine.start_read(ms(at), ms(at + 1_000), Query::Len, reads)
}

#[test]
fn an_unused_client_refuses_another_cluster_while_any_server_of_its_own_may_respond() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], 4);
    machine.on_server_cluster_info(ms(4), A, server_of_cluster(1, 0));
    machine.on_connect_failed(ms(9), C, "silent".into());
    assert!(!accepts_server(&mut machine, 10, B, server_of_cluster(2, 0)), "A is connected");
    machine.on_link_down(ms(20), A);
    machine.on_server_cluster_info(ms(200), B, server_of_cluster(2, 0));
    assert_eq!(
        machine.take_outputs(),
        [ClientAction::Disconnect(B), ClientAction::Connect(A), ClientAction::Connect(C)]
    );
    machine.on_connect_failed(
        ms(300),
        A,
        ConnectFailure { why: "full".into(), cause: ConnectFailureKind::Refusal },
    );
    assert!(
        !accepts_server(&mut machine, 310, B, server_of_cluster(2, 0)),
        "A refused the connection, so A is alive"
    );
    machine.on_connect_failed(ms(6_000), A, "silent".into());
    assert!(!accepts_server(&mut machine, 6_010, B, server_of_cluster(2, 0)), "C was tried too long ago");
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(cluster_id(1)), 0));
    assert!(accepts_server(&mut machine, 6_020, C, EMPTY_SERVER));
    assert!(accepts_server(&mut machine, 6_200, B, server_of_cluster(2, 0)));
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(cluster_id(2)), 0));
    assert!(
        !accepts_server(&mut machine, 6_300, A, server_of_cluster(1, 0)),
        "the old cluster is the foreign one now"
    );
}

#[test]
fn a_client_fails_its_calls_while_all_servers_are_of_a_new_cluster_and_goes_on_when_its_own_is_back() {
    let mut machine = client_of_cluster_1();
    let write = machine.start_write(ms(5), ms(1_000), put_command("in doubt"));
    machine.on_link_down(ms(5), A);
    let patient = start_len_read(&mut machine, 6, Reads::Newest);
    machine.on_connect_failed(ms(7), A, "silent".into());
    assert!(![B, C].into_iter().any(|server| accepts_server(
        &mut machine,
        8,
        server,
        server_of_cluster(2, 0)
    )));
    assert_eq!(machine.calls_in_flight(), 2, "A may only be down");

    machine.on_server_cluster_info(ms(200), A, server_of_cluster(2, 0));
    let CallOutcome::HistoryLost(why) = take_outcome_of(&mut machine, patient) else { panic!() };
    assert!(why.contains(&format!("not a restore of cluster {}", cluster_id(1))), "{why}");

    assert!(accepts_server(&mut machine, 400, B, server_of_cluster(1, 0)));
    assert_eq!(machine.calls_in_flight(), 0);
    machine.resume_unknown_call(ms(401), write, ms(1_000));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, B)), (7, 2, 2));
}

#[test]
fn a_client_stays_with_its_cluster_beside_a_stray_restore_of_another() {
    let mut machine = client_of_cluster_1();
    machine.on_server_history(
        B,
        ServerHistory { restored_from: Some(cluster_id(9)), ..ServerHistory::default() },
    );
    assert!(!accepts_server(&mut machine, 10, B, server_of_cluster(2, 1)));
    start_len_read(&mut machine, 11, Reads::Newest);
    take_only_request(&mut machine, A);
}

#[test]
fn a_client_switches_to_a_later_restore_epoch_at_once_and_never_to_an_earlier_epoch() {
    let mut machine = client_of_cluster_1();
    meet_restore_of_cluster_1(&mut machine);
    assert_eq!(machine.take_outputs(), [ClientAction::Disconnect(A)]);
    machine.on_link_down(ms(20), B);
    [B, C].into_iter().for_each(|server| machine.on_connect_failed(ms(30), server, "silent".into()));
    for info in [server_of_cluster(1, 0), EMPTY_SERVER] {
        assert!(!accepts_server(&mut machine, 200, A, info));
    }
}

#[test]
fn a_cluster_change_fails_the_calls_in_flight_and_new_writes_open_a_new_session() {
    let mut machine = client_of_cluster_1();
    let parked = machine.start_write(ms(5), ms(6), put_command("parked"));
    machine.tick(ms(6));
    let (write, read) = (
        machine.start_write(ms(7), ms(1_000), put_command("x")),
        start_len_read(&mut machine, 7, Reads::Newest),
    );
    machine.take_outputs();
    meet_restore_of_cluster_1(&mut machine);
    let (write, read) = (
        ClientAction::Finish(write, CallOutcome::Expired),
        ClientAction::Finish(read, CallOutcome::ClusterChanged),
    );
    assert_eq!(machine.take_outputs(), [ClientAction::Disconnect(A), write, read]);
    assert_eq!((machine.session(), machine.highest_seen_index()), (None, Index(0)));
    machine.resume_unknown_call(ms(11), parked, ms(1_000));
    assert_eq!(take_outcome_of(&mut machine, parked), CallOutcome::Expired);
    respond(&mut machine, 12, A, 99, Ok(ResponseBody::Opened { session: SessionId(8) }));
    machine.start_write(ms(13), ms(1_000), put_command("y"));
    assert_eq!(
        take_only_request(&mut machine, B).body,
        RequestBody::Open,
        "a late session of the old cluster is not taken"
    );
}

#[test]
fn an_unsent_call_survives_a_cluster_change_unless_it_depends_on_the_old_cluster() {
    let mut machine = client_of_cluster_1();
    machine.on_link_down(ms(5), A);
    let plain = machine.start_write(ms(6), ms(1_000), put_command("plain"));
    let bound = machine.start_write(ms(6), ms(1_000), put_command("bound"));
    machine.bind_to_cluster(bound);
    let conditional =
        machine.start_transaction(ms(6), ms(1_000), Transaction::new().when(Condition::at("k", 9)));
    let close = machine.close_session(ms(6), ms(1_000));
    machine.take_outputs();
    meet_restore_of_cluster_1(&mut machine);
    let mut outputs = machine.take_outputs();
    assert!(
        matches!(outputs.pop(), Some(ClientAction::Send(B, Request { body: RequestBody::Open, .. }))),
        "{plain:?}"
    );
    let changed = |call| ClientAction::Finish(call, CallOutcome::ClusterChanged);
    let closed = ClientAction::Finish(close, CallOutcome::Done(ResponseBody::Closed));
    assert_eq!(outputs, [changed(bound), changed(conditional), closed]);
}

#[test]
fn a_server_without_a_cluster_id_gets_only_linearizable_reads_and_is_refused_on_a_foreign_id() {
    let mut machine = client_of_cluster_1();
    machine.on_link_down(ms(5), A);
    assert!(accepts_server(&mut machine, 6, B, EMPTY_SERVER));
    start_len_read(&mut machine, 7, Reads::Any);
    let asked = take_only_request(&mut machine, B);
    assert_eq!(asked.body, RequestBody::Read(Query::Len));
    assert!(!accepts_server(&mut machine, 8, B, server_of_cluster(2, 0)));
    respond(&mut machine, 8, B, asked.id, Ok(ResponseBody::Len { index: Index(20), pairs: 0 }));
    assert_eq!(machine.take_outputs(), [], "the answer is another cluster's");
}

#[test]
fn learning_the_first_cluster_id_is_not_a_cluster_change() {
    let mut machine = client_with_session();
    assert!(
        accepts_server(&mut machine, 5, A, EMPTY_SERVER)
            && accepts_server(&mut machine, 6, A, server_of_cluster(1, 0))
    );
    assert_eq!((machine.cluster_id(), machine.cluster_changes()), (Some(cluster_id(1)), 0));
    assert!(machine.session().is_some());
}

#[test]
fn a_pinned_client_sends_no_request_until_a_server_reports_the_pinned_cluster_id() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    machine.pin_cluster(cluster_id(1));
    let call = machine.start_write(ms(0), ms(5_000), put_command("x"));
    machine.take_outputs();
    machine.on_server_cluster_info(ms(1), A, EMPTY_SERVER);
    assert_eq!(machine.take_outputs(), [ClientAction::Disconnect(A)]);
    machine.on_server_cluster_info(ms(2), A, server_of_cluster(2, 1));
    let CallOutcome::Unreached(why) = take_outcome_of(&mut machine, call) else {
        panic!("the call must fail at once")
    };
    assert!(why.contains(&cluster_id(1).to_string()) && why.contains(&cluster_id(2).to_string()), "{why}");
    assert!(accepts_server(&mut machine, 200, A, server_of_cluster(1, 0)));
}

#[test]
fn an_embedded_client_accepts_any_cluster_while_its_node_is_empty_and_then_only_that_of_its_node() {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2), remote_server(3)], 4);
    machine.on_server_cluster_info(ms(0), A, ServerClusterInfo { era: None, ..EMPTY_SERVER });
    assert!(
        accepts_server(&mut machine, 1, B, server_of_cluster(1, 0))
            && accepts_server(&mut machine, 2, C, server_of_cluster(2, 0))
    );
    machine.on_server_cluster_info(ms(3), A, server_of_cluster(1, 0));
    assert_eq!(
        (machine.take_outputs(), machine.cluster_id()),
        (vec![ClientAction::Disconnect(C)], Some(cluster_id(1)))
    );
    assert!(
        !accepts_server(&mut machine, 200, C, server_of_cluster(2, 0))
            && !accepts_server(&mut machine, 400, C, server_of_cluster(3, 1))
    );
    assert!(accepts_server(&mut machine, 500, B, server_of_cluster(1, 0)));
}
