//! The choice of a server: redirects, failover, and the errors when no server is reachable.

use super::*;

/// Runs a read to its end, in which `A` responds with `answer` at time `at`.
fn complete_read_at_server_a(machine: &mut ClientMachine, at: u64, answer: Result<ResponseBody, Refusal>) {
    let call = machine.start_read(ms(at), ms(at + 1), Query::Len, Reads::Newest);
    let request = take_only_request(machine, A);
    respond(machine, at, A, request.id, answer);
    machine.tick(ms(at + 1));
    take_outcome_of(machine, call);
}

#[test]
fn a_client_leaves_a_server_that_stays_busy_and_returns_on_a_redirect() {
    let mut machine = client_with_session();
    machine.on_link_up(ms(5), B);
    for at in (10..=1_010).step_by(100) {
        complete_read_at_server_a(&mut machine, at, Err(Refusal::Busy));
    }
    machine.start_read(ms(1_020), ms(1_022), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, B);
    let leader = Some((NodeId(1), address(1)));
    respond(&mut machine, 1_021, B, request.id, Err(Refusal::NotLeader { leader }));
    let request = take_only_request(&mut machine, A);
    respond(&mut machine, 1_021, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(1_022));
    machine.take_outputs();
    // The server's busy period starts again.
    complete_read_at_server_a(&mut machine, 1_030, Err(Refusal::Busy));
}

#[test]
fn a_client_stays_with_a_busy_server_that_serves_some_requests() {
    let mut machine = client_with_session();
    machine.on_link_up(ms(5), B);
    for at in (10..3_000).step_by(600) {
        complete_read_at_server_a(&mut machine, at, Err(Refusal::Busy));
        complete_read_at_server_a(&mut machine, at + 300, Ok(len_response(9)));
    }
}

#[test]
fn a_stale_read_that_the_local_node_refuses_is_retried_on_another_server() {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2)], 4);
    machine.on_link_up(ms(0), B);
    machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Any);
    let request = take_only_request(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    assert_eq!(take_only_request(&mut machine, B).body, RequestBody::Stale(Query::Len));
}

#[test]
fn a_redirect_that_comes_after_its_call_has_ended_is_followed() {
    let mut machine = client_with_session();
    machine.on_link_up(ms(5), B);
    let call = machine.start_read(ms(10), ms(210), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    machine.tick(ms(210));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 260, A, request.id, Err(Refusal::NotLeader { leader }));
    machine.start_read(ms(270), ms(470), Query::Len, Reads::Newest);
    take_only_request(&mut machine, B);
}

#[test]
fn a_client_leaves_a_silent_server_even_if_each_call_is_cancelled_early() {
    let mut machine = client_with_session();
    machine.on_link_up(ms(5), B);
    for at in [10, 210] {
        let call = machine.start_read(ms(at), ms(5_000), Query::Len, Reads::Newest);
        take_only_request(&mut machine, A);
        machine.forget_call(ms(at + 200), call);
    }
    machine.start_read(ms(410), ms(5_000), Query::Len, Reads::Newest);
    take_only_request(&mut machine, B);
}

#[test]
fn a_redirected_write_is_resent_with_the_same_sequence_number() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(1_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 11, A, first.id, Err(Refusal::NotLeader { leader }));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    machine.on_link_up(ms(12), B);
    let second = take_only_request(&mut machine, B);
    assert_eq!(session_sequence_and_ack(&second), session_sequence_and_ack(&first));
    assert_ne!(second.id, first.id);
    respond_written(&mut machine, 13, B, second.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
    // The leader is remembered.
    machine.start_write(ms(14), ms(1_000), put_command("y"));
    take_only_request(&mut machine, B);
}

#[test]
fn after_a_lost_connection_a_write_goes_to_the_next_server_with_the_same_sequence_number() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(1_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    machine.on_link_down(ms(20), A);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    machine.on_link_up(ms(21), B);
    let again = take_only_request(&mut machine, B);
    assert_eq!(session_sequence_and_ack(&again), session_sequence_and_ack(&first));
    respond_written(&mut machine, 22, B, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

#[test]
fn a_client_leaves_a_silent_leader_but_still_accepts_its_late_response() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(5_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    let wake = machine.next_tick_at().expect("an attempt is timed");
    machine.tick(wake);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    respond_written(&mut machine, 2_000, A, first.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

#[test]
fn a_redirect_to_a_leader_that_was_just_silent_is_ignored() {
    let mut machine = client_with_session();
    machine.on_link_up(ms(5), B);
    machine.start_write(ms(10), ms(5_000), put_command("x"));
    take_only_request(&mut machine, A);
    machine.tick(ms(310));
    let second = take_only_request(&mut machine, B);
    let old = Some((NodeId(1), address(1)));
    respond(&mut machine, 311, B, second.id, Err(Refusal::NotLeader { leader: old }));
    let _unanswered_probe = take_only_request(&mut machine, A);
    machine.tick(ms(340));
    assert_eq!(
        machine.take_outputs(),
        vec![ClientAction::Connect(ServerId(2))],
        "A was silent, B does not lead"
    );
}

/// A leader that holds back a write for a turn is silent too. The commit of that turn may come from the same client.
#[test]
fn a_client_returns_to_a_silent_leader_that_answers_its_probe() {
    let mut machine = client_with_session();
    let third = ServerId(2);
    machine.on_link_up(ms(5), B);
    machine.on_link_up(ms(5), third);
    machine.start_write(ms(10), ms(5_000), put_command("x"));
    let held = take_only_request(&mut machine, A);
    let redirect_to_a = |machine: &mut ClientMachine, at: u64, follower: ServerId| {
        machine.tick(ms(at));
        let retry = take_only_request(machine, follower);
        respond(
            machine,
            at,
            follower,
            retry.id,
            Err(Refusal::NotLeader { leader: Some((NodeId(1), address(1))) }),
        );
    };

    redirect_to_a(&mut machine, 310, B);
    let probe = take_only_request(&mut machine, A);
    assert_eq!(probe.body, RequestBody::Read(Query::Len));
    redirect_to_a(&mut machine, 340, third);
    assert_eq!(machine.take_outputs(), [], "one probe is enough");

    respond(&mut machine, 345, A, probe.id, Err(Refusal::Busy));
    redirect_to_a(&mut machine, 370, B);
    assert_eq!(machine.take_outputs(), [], "a node whose main loop hangs is busy too");

    redirect_to_a(&mut machine, 610, third);
    let probe = take_only_request(&mut machine, A);
    respond(&mut machine, 615, A, probe.id, Ok(ResponseBody::Len { index: Index(20), pairs: 0 }));
    redirect_to_a(&mut machine, 640, B);
    assert_eq!(take_only_request(&mut machine, A).body, held.body);
}

#[test]
fn a_slow_write_is_not_resent_while_the_leader_responds_to_other_requests() {
    let mut machine = client_with_session();
    machine.start_write(ms(10), ms(5_000), put_command("slow"));
    take_only_request(&mut machine, A);
    machine.start_write(ms(200), ms(5_000), put_command("quick"));
    let quick = take_only_request(&mut machine, A);
    respond_written(&mut machine, 300, A, quick.id);
    machine.take_outputs();
    machine.tick(ms(310));
    assert!(machine.take_outputs().is_empty(), "A has answered within the last 300 ms");
    machine.tick(ms(600));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
}

#[test]
fn connection_attempts_to_several_servers_are_staggered() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], 4);
    machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(A)]);
    machine.tick(ms(99));
    assert!(machine.take_outputs().is_empty());
    assert_eq!(machine.next_tick_at(), Some(ms(100)));
    machine.tick(ms(100));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    machine.on_link_up(ms(110), B);
    take_only_request(&mut machine, B);
}

#[test]
fn a_redirect_to_the_local_nodes_address_uses_the_in_process_link() {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2)], 4);
    machine.on_link_up(ms(0), B);
    machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    let request = take_only_request(&mut machine, B);
    let leader = Some((NodeId(1), address(1)));
    respond(&mut machine, 2, B, request.id, Err(Refusal::NotLeader { leader }));
    take_only_request(&mut machine, A);
}

/// Each call ends before the silence timeout, so the silence must be measured across calls.
#[test]
fn a_client_leaves_a_silent_server_even_if_each_call_has_a_short_deadline() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    machine.start_read(ms(0), ms(200), Query::Len, Reads::Newest);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(A)]);
    machine.on_link_up(ms(0), A);
    machine.on_link_up(ms(0), B);
    take_only_request(&mut machine, A);
    machine.tick(ms(200));
    let short = machine.start_read(ms(200), ms(400), Query::Len, Reads::Newest);
    let outputs = machine.take_outputs();
    assert!(
        matches!(outputs.as_slice(), [ClientAction::Finish(..), ClientAction::Send(A, _)]),
        "{outputs:?}"
    );
    machine.tick(ms(400));
    assert_eq!(take_outcome_of(&mut machine, short), CallOutcome::NoAnswer);
    machine.start_read(ms(400), ms(600), Query::Len, Reads::Newest);
    take_only_request(&mut machine, B);
}

#[test]
fn a_servers_silence_on_an_old_connection_does_not_count_after_a_reconnect() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    let first = machine.start_read(ms(0), ms(200), Query::Len, Reads::Newest);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(A)]);
    machine.on_link_up(ms(0), A);
    take_only_request(&mut machine, A);
    machine.on_link_down(ms(10), A);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    machine.on_connect_failed(ms(20), B, "refused".into());
    machine.tick(ms(200));
    take_outcome_of(&mut machine, first);
    machine.on_link_up(ms(60_000), A);
    machine.start_read(ms(60_000), ms(60_020), Query::Len, Reads::Newest);
    take_only_request(&mut machine, A);
    machine.tick(ms(60_020));
    machine.take_outputs();
    machine.start_read(ms(60_030), ms(60_050), Query::Len, Reads::Newest);
    take_only_request(&mut machine, A);
}

#[test]
fn a_call_that_cannot_connect_fails_with_the_connection_error() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    let call = machine.start_read(ms(0), ms(100), Query::Len, Reads::Newest);
    machine.take_outputs();
    machine.on_connect_failed(ms(5), A, "unknown authority".into());
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unreached("unknown authority".into()));
}

#[test]
fn a_call_reports_a_refused_connection_rather_than_a_later_connect_timeout() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    let call = machine.start_read(ms(0), ms(100), Query::Len, Reads::Newest);
    machine.on_connect_failed(
        ms(5),
        A,
        ConnectFailure { why: "revoked".into(), cause: ConnectFailureKind::Refusal },
    );
    machine.on_connect_failed(ms(9), B, "no answer".into());
    machine.take_outputs();
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unreached("revoked".into()));
}

/// The servers belong to another cluster, so a retry cannot help.
#[test]
fn a_call_fails_at_once_if_every_server_rejects_the_clients_identity() {
    let stranger = || ConnectFailure {
        why: "it belongs to another cluster".into(),
        cause: ConnectFailureKind::Stranger,
    };
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    for round in 0..2 {
        let at = round * 1_000;
        let call = machine.start_read(ms(at), ms(at + 900), Query::Len, Reads::Newest);
        assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(A)]);
        machine.on_connect_failed(ms(at + 5), A, stranger());
        assert_eq!(
            machine.take_outputs(),
            vec![ClientAction::Connect(B)],
            "the second server may accept the client"
        );
        machine.on_connect_failed(ms(at + 10), B, stranger());
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unreached(stranger().why));
    }
}

#[test]
fn a_revoked_client_key_fails_a_read_in_flight_although_a_server_is_down() {
    let revoked = || ConnectFailure { why: "revoked".into(), cause: ConnectFailureKind::Revoked };
    let mut machine = client_with_session();
    let call = machine.start_read(ms(10), ms(60_000), Query::Len, Reads::Newest);
    take_only_request(&mut machine, A);
    machine.on_link_down(ms(20), A);
    machine.on_connect_failed(ms(30), B, revoked());
    machine.on_connect_failed(ms(600), ServerId(2), "no answer".into());
    assert!(!machine.is_refused_by_all(), "one server has not been tried again");
    machine.on_connect_failed(ms(610), A, revoked());
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unreached("revoked".into()));
    assert!(machine.is_refused_by_all());
}

#[test]
fn an_admin_request_that_times_out_is_reported_as_possibly_in_progress() {
    let mut machine = client_with_session();
    let remove = RequestBody::AdminRequest(crate::wire::members::AdminRequest::Remove(NodeId(3)));
    let call = machine.start_node_call(ms(10), ms(100), remove);
    take_only_request(&mut machine, A);
    machine.tick(ms(100));
    let ending = take_outcome_of(&mut machine, call);
    assert!(
        matches!(ending, CallOutcome::NotDone(Refusal::AdminRequest(AdminError::UnderWay { .. }))),
        "{ending:?}"
    );
}

#[test]
fn a_close_reports_an_admin_request_that_was_sent_as_possibly_in_progress() {
    let mut machine = client_with_session();
    let remove = RequestBody::AdminRequest(crate::wire::members::AdminRequest::Remove(NodeId(3)));
    let call = machine.start_node_call(ms(10), ms(100), remove);
    take_only_request(&mut machine, A);
    machine.end_calls_without_effect(ms(20));
    let ending = take_outcome_of(&mut machine, call);
    assert!(
        matches!(ending, CallOutcome::NotDone(Refusal::AdminRequest(AdminError::UnderWay { .. }))),
        "{ending:?}"
    );
}

/// The members advertise addresses that this client cannot reach. Its own list has working ones.
#[test]
fn a_listed_leader_is_found_although_redirects_name_an_unreachable_address() {
    for refuses in [true, false] {
        let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], 4);
        let call = machine.start_read(ms(0), ms(5_000), Query::Len, Reads::Newest);
        let hint = Refusal::NotLeader { leader: Some((NodeId(3), address(99))) };
        let mut asked = 0;
        for now in 0..1_000 {
            machine.tick(ms(now));
            for output in machine.take_outputs() {
                match output {
                    ClientAction::Disconnect(_) => panic!("no server reports a cluster id"),
                    ClientAction::Connect(server) if server.0 < 3 => machine.on_link_up(ms(now), server),
                    // The connection is either refused, or times out.
                    ClientAction::Connect(server) if refuses => {
                        machine.on_connect_failed(ms(now), server, "refused".into());
                    }
                    ClientAction::Connect(_) => {}
                    ClientAction::Send(ServerId(2), request) => {
                        let found = Ok(ResponseBody::Len { index: Index(1), pairs: 3 });
                        respond(&mut machine, now, ServerId(2), request.id, found);
                    }
                    ClientAction::Send(server, request) => {
                        asked += 1;
                        respond(&mut machine, now, server, request.id, Err(hint.clone()));
                    }
                    ClientAction::Finish(id, ending) => {
                        assert_eq!(
                            (id, ending),
                            (call, CallOutcome::Done(ResponseBody::Len { index: Index(1), pairs: 3 }))
                        );
                        assert!(asked < 10, "the others were asked {asked} times");
                        asked = u64::MAX;
                    }
                }
            }
        }
        assert_eq!(asked, u64::MAX, "found within a second");
    }
}

#[test]
fn a_call_redirected_to_an_unreachable_leader_fails_with_that_leaders_id_and_address() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    let call = machine.start_write(ms(0), ms(300), put_command("x"));
    let at = address(99);
    for now in 0..=300 {
        machine.tick(ms(now));
        for output in machine.take_outputs() {
            match output {
                ClientAction::Disconnect(_) => panic!("no server reports a cluster id"),
                ClientAction::Connect(A) => machine.on_link_up(ms(now), A),
                ClientAction::Connect(server) => {
                    machine.on_connect_failed(ms(now), server, "no answer".into())
                }
                ClientAction::Send(_, request) => {
                    let refusal = Refusal::NotLeader { leader: Some((NodeId(2), at)) };
                    respond(&mut machine, now, A, request.id, Err(refusal));
                }
                ClientAction::Finish(id, ending) => {
                    let why = "no answer".into();
                    assert_eq!(
                        (id, ending),
                        (call, CallOutcome::LeaderUnreached { leader: 2, address: at, why })
                    );
                    return;
                }
            }
        }
    }
    panic!("the call never ended");
}

#[test]
fn the_close_of_an_old_connection_does_not_affect_its_replacement() {
    let mut state = ClientDriverState::new(ClientMachine::new(vec![remote_server(1)], 4));
    state.on_connected(ms(1), A, Connection { link: ServerLink::Local(Arc::new(SilentNode)), generation: 2 });
    state.on_link_lost(ms(2), A, Some(1));
    state.machine.start_read(ms(3), ms(1_000), Query::Len, Reads::Newest);
    assert!(state.links[0].is_some());
    take_only_request(&mut state.machine, A);
    state.on_link_lost(ms(4), A, Some(2));
    assert!(state.links[0].is_none());
    state.machine.tick(ms(104));
    assert_eq!(state.machine.take_outputs(), vec![ClientAction::Connect(A)]);
}

/// Reads from the servers at addresses 1 to 3, of which `A` and `B` refuse as `redirect` says. Returns when the third was asked,
/// or how the call has ended without that.
#[expect(clippy::result_large_err, reason = "a test")]
fn read_among_followers(
    listed: u16,
    redirect: impl Fn(ServerId) -> Option<(NodeId, SocketAddr)>,
) -> Result<Duration, CallOutcome> {
    let mut machine = ClientMachine::new((1..=listed).map(remote_server).collect(), 4);
    machine.start_read(ms(0), ms(3_000), Query::Len, Reads::Newest);
    for at in 0..=3_000 {
        machine.tick(ms(at));
        for output in machine.take_outputs() {
            match output {
                ClientAction::Connect(server) => machine.on_link_up(ms(at), server),
                ClientAction::Send(ServerId(2), _) => return Ok(ms(at)),
                ClientAction::Send(server, request) => {
                    respond(
                        &mut machine,
                        at,
                        server,
                        request.id,
                        Err(Refusal::NotLeader { leader: redirect(server) }),
                    );
                }
                ClientAction::Finish(_, ending) => return Err(ending),
                ClientAction::Disconnect(_) => {}
            }
        }
    }
    panic!("the call does not end");
}

#[test]
fn a_client_in_a_redirect_loop_tries_its_other_servers() {
    let at = |port| Some((NodeId(3), address(port)));
    assert!(read_among_followers(3, |_| at(1)).unwrap() < ms(100), "the leader advertises the address of A");
    assert!(read_among_followers(3, |from| at(if from == A { 2 } else { 1 })).unwrap() < ms(100));
    let knows_no_leader = |from| at(1).filter(|_| from == B);
    assert!(read_among_followers(3, knows_no_leader).unwrap() < ms(1_200));
}

#[test]
fn a_client_in_a_redirect_loop_without_other_servers_reports_the_leaders_wrong_address() {
    let (address, why) = (address(1), "the node that answers there does not lead".into());
    let ending = read_among_followers(2, |_| Some((NodeId(3), address)));
    assert_eq!(ending, Err(CallOutcome::LeaderUnreached { leader: 3, address, why }));
}

/// How a read ends whose first server always refuses with `refusal`, while any other is silent.
fn outcome_of_read_refused_with(refusal: &Refusal) -> CallOutcome {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    machine.start_read(ms(0), ms(300), Query::Len, Reads::Newest);
    for now in 0..=300 {
        machine.tick(ms(now));
        for output in machine.take_outputs() {
            match output {
                ClientAction::Connect(server) => machine.on_link_up(ms(now), server),
                ClientAction::Send(A, request) => {
                    respond(&mut machine, now, A, request.id, Err(refusal.clone()))
                }
                ClientAction::Send(..) | ClientAction::Disconnect(_) => {}
                ClientAction::Finish(_, ending) => return ending,
            }
        }
    }
    panic!("the call never ended");
}

#[test]
fn a_leader_that_is_only_slow_is_not_reported_as_missing() {
    let redirect = Refusal::NotLeader { leader: Some((NodeId(2), address(2))) };
    assert_eq!(outcome_of_read_refused_with(&redirect), CallOutcome::NoAnswer);
}

#[test]
fn a_call_that_no_node_serves_ends_with_the_reason_that_one_has_given() {
    for leader in [None, Some((NodeId(2), address(1)))] {
        let refusal = Refusal::NotServing { leader, why: "a table is damaged".into() };
        assert_eq!(outcome_of_read_refused_with(&refusal), CallOutcome::NotDone(refusal));
    }
}
