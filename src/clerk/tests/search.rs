//! The search for a silent leader's successor, with elections of 50 ms and more.

use super::*;
use crate::wire::client::ServerTiming;

const C: ServerId = ServerId(2);
const FAST_TIMING: Option<ServerTiming> = Some(ServerTiming { heartbeat_ms: 10, election_min_ms: 50 });
const CONFIRMED_READ: Result<ResponseBody, Refusal> = Ok(ResponseBody::Len { index: Index(20), pairs: 1 });

fn redirect_to_node(node: u16) -> Result<ResponseBody, Refusal> {
    Err(Refusal::NotLeader { leader: Some((NodeId(node.into()), address(node))) })
}

/// A client of three members that has sent a write to the leader `A` at 100 ms.
fn client_with_write_in_flight(timing: Option<ServerTiming>) -> (ClientMachine, CallId, Request) {
    let mut machine = client_with_session();
    machine.on_welcome(A, NodeId(1), timing);
    let call = machine.start_write(ms(100), ms(5_000), put_command("x"));
    let request = take_only_request(&mut machine, A);
    (machine, call, request)
}

/// Runs the timers until `end`. Each server is the node that `node` says, and answers probes as `answer` says. Returns the first
/// write that is sent, with its time, and the number of probes.
fn run_leader_search(
    machine: &mut ClientMachine,
    end: u64,
    node: impl Fn(ServerId) -> u64,
    answer: impl Fn(ServerId, u64) -> Result<ResponseBody, Refusal>,
) -> (Option<(u64, ServerId, Request)>, usize) {
    let mut probes = 0;
    while let Some(now) = machine.next_tick_at().map(|at| at.as_millis() as u64).filter(|at| *at < end) {
        machine.tick(ms(now));
        let mut outputs = machine.take_outputs();
        while let Some(output) = outputs.pop() {
            match output {
                ClientAction::Connect(server) => {
                    machine.on_welcome(server, NodeId(node(server)), None);
                    machine.on_link_up(ms(now), server);
                }
                ClientAction::Send(server, Request { id, body: RequestBody::Read(Query::Len) }) => {
                    probes += 1;
                    respond(machine, now, server, id, answer(server, now));
                }
                ClientAction::Send(server, request) => return (Some((now, server, request)), probes),
                ClientAction::Disconnect(_) | ClientAction::Finish(..) => {}
            }
            outputs.extend(machine.take_outputs());
        }
    }
    (None, probes)
}

fn node_id_by_position(server: ServerId) -> u64 {
    server.0 as u64 + 1
}

/// `C` is elected at 165 ms.
fn response_with_c_elected(server: ServerId, now: u64) -> Result<ResponseBody, Refusal> {
    match now {
        ..165 => redirect_to_node(1),
        _ if server == C => CONFIRMED_READ,
        _ => redirect_to_node(3),
    }
}

#[test]
fn a_write_moves_to_the_new_leader_within_a_heartbeat_with_the_same_sequence_number() {
    let (mut machine, call, first) = client_with_write_in_flight(FAST_TIMING);
    let (at, server, again) =
        run_leader_search(&mut machine, 400, node_id_by_position, response_with_c_elected).0.unwrap();
    assert_eq!((at, server, session_sequence_and_ack(&again)), (170, C, session_sequence_and_ack(&first)));
    respond_written(&mut machine, 171, C, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

#[test]
fn a_resent_write_that_the_new_leader_refuses_stays_in_doubt() {
    let (mut machine, call, _) = client_with_write_in_flight(FAST_TIMING);
    let (at, server, again) =
        run_leader_search(&mut machine, 400, node_id_by_position, response_with_c_elected).0.unwrap();
    respond(&mut machine, at, server, again.id, Err(Refusal::Busy));
    machine.tick(ms(5_000));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
}

#[test]
fn a_write_stays_at_a_slow_leader_and_probing_stops_when_the_leader_responds() {
    let (mut machine, call, first) = client_with_write_in_flight(FAST_TIMING);
    assert_eq!(
        run_leader_search(&mut machine, 390, node_id_by_position, |_, _| redirect_to_node(1)),
        (None, 48)
    );
    respond_written(&mut machine, 390, A, first.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
    assert_eq!(
        run_leader_search(&mut machine, 60_000, node_id_by_position, |_, _| redirect_to_node(1)),
        (None, 0)
    );
    assert_eq!(machine.next_tick_at(), None);
}

#[test]
fn a_write_is_not_resent_for_a_stale_redirect_or_a_second_address_of_the_same_leader() {
    assert_eq!(
        run_leader_search(
            &mut client_with_write_in_flight(FAST_TIMING).0,
            400,
            node_id_by_position,
            |_, _| redirect_to_node(2)
        )
        .0,
        None
    );
    assert_eq!(
        run_leader_search(&mut client_with_write_in_flight(FAST_TIMING).0, 400, |_| 1, |_, _| CONFIRMED_READ),
        (None, 0)
    );
}

#[test]
fn a_new_leader_outside_the_server_list_is_found_through_a_followers_redirect() {
    let answer = |server, _| if server == ServerId(3) { CONFIRMED_READ } else { redirect_to_node(4) };
    let (at, server, _) =
        run_leader_search(&mut client_with_write_in_flight(FAST_TIMING).0, 400, node_id_by_position, answer)
            .0
            .unwrap();
    assert_eq!((at, server), (170, ServerId(3)));
}

#[test]
fn the_search_for_a_new_leader_is_timed_from_the_old_leaders_last_response() {
    let (mut machine, _, first) = client_with_write_in_flight(FAST_TIMING);
    machine.start_write(ms(101), ms(5_000), put_command("y"));
    let second = take_only_request(&mut machine, A);
    respond_written(&mut machine, 105, A, first.id);
    let (at, _, again) =
        run_leader_search(&mut machine, 400, node_id_by_position, response_with_c_elected).0.unwrap();
    assert_eq!((at, session_sequence_and_ack(&again).1), (165, session_sequence_and_ack(&second).1));
}

#[test]
fn a_session_open_request_to_a_silent_leader_is_resent_to_the_new_leader() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], 4);
    machine.on_welcome(A, NodeId(1), FAST_TIMING);
    machine.on_link_up(ms(0), A);
    machine.start_write(ms(100), ms(5_000), put_command("x"));
    take_only_request(&mut machine, A);
    let (at, server, again) =
        run_leader_search(&mut machine, 400, node_id_by_position, response_with_c_elected).0.unwrap();
    assert_eq!((at, server, again.body), (170, C, RequestBody::Open));
}

#[test]
fn a_client_sends_no_leader_probes_if_the_election_timeout_is_long_or_unreported() {
    for timing in [None, Some(ServerTiming { heartbeat_ms: 100, election_min_ms: 1_000 })] {
        let (resent, probes) = run_leader_search(
            &mut client_with_write_in_flight(timing).0,
            401,
            node_id_by_position,
            response_with_c_elected,
        );
        assert_eq!((resent.map(|(at, server, _)| (at, server)), probes), (Some((400, B)), 0));
    }
}

#[test]
fn the_retry_pause_without_a_leader_is_the_heartbeat_interval_within_bounds() {
    for (heartbeat_ms, pause) in [(0, 10), (15, 15), (u32::MAX, 25)] {
        let (mut machine, _, first) =
            client_with_write_in_flight(Some(ServerTiming { heartbeat_ms, election_min_ms: u32::MAX }));
        machine.on_link_up(ms(100), B);
        respond(&mut machine, 100, A, first.id, Err(Refusal::NotLeader { leader: None }));
        assert_eq!(machine.next_tick_at(), Some(ms(100 + pause)));
    }
}
