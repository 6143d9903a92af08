//! How a client opens its session, replaces an expired one, and closes it.

use std::sync::Mutex;

use super::super::{Clerk, ConnectOptions, ConnectionEventForwarder};
use super::*;
use crate::clerk::connection::link::Connector;
use crate::kv::{self, Limits, LogTime, Proposal, SessionOwner, StateMachine};
use crate::wire::client::response_for_outcome;

#[test]
fn an_expired_session_is_replaced_transparently_if_no_write_is_in_doubt() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(1_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Err(Refusal::SessionExpired));
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 12, A, open.id, Ok(ResponseBody::Opened { session: SessionId(40) }));
    let again = take_only_request(&mut machine, A);
    assert_eq!(session_sequence_and_ack(&again), (40, 1, 1));
    respond_written(&mut machine, 13, A, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

/// The write has no sequence number in any session, so it cannot end as expired.
#[test]
fn a_write_that_times_out_waiting_for_a_new_session_fails_definitely() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(200), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Err(Refusal::SessionExpired));
    assert_eq!(take_only_request(&mut machine, A).body, RequestBody::Open);
    machine.tick(ms(200));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
}

#[test]
fn a_write_in_doubt_fails_as_expired_when_its_session_has_expired() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(1_000), put_command("x"));
    take_only_request(&mut machine, A);
    machine.on_link_down(ms(20), A);
    machine.on_link_up(ms(21), B);
    machine.take_outputs();
    let again = machine.take_outputs();
    assert!(again.is_empty());
    machine.tick(ms(25));
    // The write is resent to B with its old sequence number, whose session has expired by then.
    respond(&mut machine, 30, B, 4, Err(Refusal::SessionExpired));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn a_late_session_open_response_is_used_and_the_duplicate_session_is_closed() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    machine.start_write(ms(0), ms(20_000), put_command("first"));
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let first = take_only_request(&mut machine, A);
    machine.tick(ms(301));
    let second = take_only_request(&mut machine, A);
    assert_eq!((&first.body, &second.body), (&RequestBody::Open, &RequestBody::Open));
    respond(&mut machine, 401, A, first.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 1, 1));
    respond(&mut machine, 402, A, second.id, Ok(ResponseBody::Opened { session: SessionId(8) }));
    assert_eq!(take_only_request(&mut machine, A).body, RequestBody::Close { session: SessionId(8) });
}

/// While nothing commits, the client repeats its request for a session. All but one of the resulting sessions are closed.
#[test]
fn of_many_late_opened_sessions_the_first_is_kept_and_the_rest_are_closed() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    machine.start_write(ms(0), ms(600_000), put_command("first"));
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let mut opens = vec![take_only_request(&mut machine, A)];
    while opens.len() < 100 {
        machine.tick(machine.next_tick_at().expect("the request is retried"));
        let asked = machine.take_outputs().into_iter().filter_map(|output| match output {
            ClientAction::Send(A, request) if request.body == RequestBody::Open => Some(request),
            _ => None,
        });
        opens.extend(asked);
    }
    let mut given_back = 0;
    for (nth, open) in (0..).zip(opens) {
        respond(&mut machine, 599_000, A, open.id, Ok(ResponseBody::Opened { session: SessionId(nth) }));
        let closes = |output: &ClientAction| matches!(output, ClientAction::Send(A, Request { body: RequestBody::Close { session }, .. }) if session.0 == nth);
        given_back += machine.take_outputs().iter().filter(|output| closes(output)).count();
    }
    assert_eq!(given_back, 99);
}

#[test]
fn a_session_open_is_not_resent_while_the_leader_responds_to_other_requests() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    machine.start_write(ms(0), ms(20_000), put_command("first"));
    machine.start_read(ms(0), ms(20_000), Query::Len, Reads::Newest);
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let requests = machine.take_outputs();
    let [ClientAction::Send(A, read), ClientAction::Send(A, open)] = requests.as_slice() else {
        panic!("{requests:?}")
    };
    assert_eq!(open.body, RequestBody::Open);
    respond(&mut machine, 250, A, read.id, Ok(ResponseBody::Len { index: Index(1), pairs: 3 }));
    machine.take_outputs();
    machine.tick(ms(301));
    assert!(machine.take_outputs().is_empty(), "A has answered within the last 300 ms");
    assert_eq!(machine.next_tick_at(), Some(ms(550)));
    machine.tick(ms(550));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
}

#[test]
fn a_write_fails_at_once_if_the_session_open_is_refused_for_disk_space_or_descriptors() {
    for refusal in [Refusal::NoSpace, Refusal::NoDescriptors] {
        let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
        let call = machine.start_write(ms(0), ms(20_000), put_command("first"));
        machine.take_outputs();
        machine.on_link_up(ms(1), A);
        let open = take_only_request(&mut machine, A);
        respond(&mut machine, 2, A, open.id, Err(refusal.clone()));
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(refusal));
    }
}

#[test]
fn a_put_that_gets_no_session_hears_of_the_members_that_lack_space_and_a_delete_gets_no_space() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    let put = machine.start_write(ms(0), ms(20_000), put_command("first"));
    let delete = machine.start_write(ms(0), ms(20_000), Command::Delete { key: "k".into() });
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let open = take_only_request(&mut machine, A);

    let refusal = Refusal::ShortOfSpace { members: [1, 3, 0], space: 0, needed: 9, is_full: true };
    respond(&mut machine, 2, A, open.id, Err(refusal.clone()));
    let outputs = machine.take_outputs();
    assert!(
        outputs.contains(&ClientAction::Finish(put, CallOutcome::NotDone(refusal.clone()))),
        "{outputs:?}"
    );
    assert!(
        outputs.contains(&ClientAction::Finish(delete, CallOutcome::NotDone(Refusal::NoSpace))),
        "{outputs:?}"
    );

    let message = crate::clerk::error::Error::from(refusal).to_string();
    assert!(
        message.contains("disks of node 1 and node 3 is") && message.contains("free disk space"),
        "{message}"
    );
}

#[test]
fn a_late_close_response_for_an_old_session_does_not_end_the_new_session() {
    let mut machine = client_with_session();
    machine.close_session(ms(10), ms(1_000));
    let close = take_only_request(&mut machine, A);
    assert_eq!(close.body, RequestBody::Close { session: SessionId(7) });
    machine.start_write(ms(11), ms(1_000), put_command("x"));
    let write = take_only_request(&mut machine, A);
    respond(&mut machine, 12, A, write.id, Err(Refusal::SessionExpired));
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 13, A, open.id, Ok(ResponseBody::Opened { session: SessionId(8) }));
    take_only_request(&mut machine, A);
    respond(&mut machine, 14, A, close.id, Ok(ResponseBody::Closed));
    assert_eq!(machine.session(), Some(SessionId(8)));
}

#[test]
fn a_write_in_doubt_fails_as_expired_when_its_session_belongs_to_another_client() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(400), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::Lost));
    machine.on_link_up(ms(21), B);
    machine.tick(ms(100));
    let second = take_only_request(&mut machine, B);
    respond(&mut machine, 101, B, second.id, Err(Refusal::SessionExpired));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn each_session_starts_at_a_random_sequence_number() {
    let mut random = [u64::MAX, 400].into_iter();
    let mut machine = ClientMachine::with_random_sequences(vec![local_server()], 4, move || {
        random.next().expect("two sessions")
    });
    let call = machine.start_write(ms(0), ms(1_000), put_command("x"));
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 1, A, open.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    let old = take_only_request(&mut machine, A);
    assert_eq!(session_sequence_and_ack(&old), (7, 1 << 62, 1 << 62));
    machine.start_write(ms(2), ms(1_000), put_command("y"));
    let lost = take_only_request(&mut machine, A);
    respond(&mut machine, 3, A, old.id, Err(Refusal::SessionExpired));
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 4, A, open.id, Ok(ResponseBody::Opened { session: SessionId(8) }));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (8, 101, 101));
    // A write of the older session is resent unchanged, with a window that contains its sequence number.
    respond(&mut machine, 5, A, lost.id, Err(Refusal::Lost));
    machine.tick(ms(50));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, (1 << 62) + 1, 1 << 62));
    machine.forget_call(ms(51), call);
}

/// A process's memory is cloned. Both copies use the same sequence numbers until the map refuses one copy's write.
#[test]
fn two_clones_of_a_client_process_with_the_same_session_both_get_their_writes_applied() {
    let mut map = StateMachine::new(Limits::default());
    let owner = SessionOwner([1; 16]);
    let mut apply = |request: &Request| {
        let request = match request.body.clone() {
            RequestBody::Write(write) => kv::Request::Write { owner, write },
            _ => kv::Request::Open { owner },
        };
        let at = Position::new(map.applied().index.0 + 1, 1);
        let outcome = map.apply(at, Proposal { at: LogTime(0), request }).unwrap();
        (response_for_outcome(outcome), map.get(b"k").unwrap().map(|found| found.value))
    };
    let open = Request { id: 0, body: RequestBody::Open };
    // The clones have session 7, and have seen index 9.
    (0..9).for_each(|_| _ = apply(&open));
    for (mut copy, value) in [(client_with_session(), "one"), (client_with_session(), "two")] {
        let call = copy.start_write(ms(10), ms(1_000), put_command(value));
        let mut now = 10;
        let ending = loop {
            match copy.take_outputs().pop() {
                Some(ClientAction::Send(A, request)) => {
                    now += 1;
                    respond(&mut copy, now, A, request.id, apply(&request).0);
                }
                Some(ClientAction::Finish(id, ending)) if id == call => break ending,
                other => panic!("{other:?}"),
            }
        };
        assert!(matches!(ending, CallOutcome::Done(ResponseBody::Written { .. })), "{ending:?}");
        assert_eq!(apply(&open).1, Some(Bytes::from(value)));
    }
}

#[test]
fn a_client_stops_opening_a_session_once_the_waiting_write_has_timed_out() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    let call = machine.start_write(ms(0), ms(100), put_command("x"));
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 2, A, open.id, Err(Refusal::SessionTableFull));
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(Refusal::SessionTableFull));
    machine.tick(ms(1_000));
    assert_eq!((machine.take_outputs(), machine.next_tick_at()), (vec![], None));
}

/// An in-process node that records every request, and responds with success at once.
struct RecordingNode {
    events: ConnectionEventForwarder,
    asked: Arc<Mutex<Vec<RequestBody>>>,
}

impl LocalServer for RecordingNode {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        self.asked.lock().unwrap().push(body.clone());
        let answer = match body {
            RequestBody::Open => ResponseBody::Opened { session: SessionId(7) },
            _ => put_response(),
        };
        self.events.deliver_responses([Response { id, body: Ok(answer) }]);
        SendOutcome::Sent
    }
}

#[tokio::test]
async fn dropping_the_last_clone_of_a_client_closes_its_session() {
    let endpoint = ConnectOptions::default().new_endpoint(&[address(1).into()]).unwrap();
    let clerk = Clerk::new(vec![local_server()], Connector::new(endpoint));
    let asked = Arc::new(Mutex::new(Vec::new()));
    clerk.attach_local_node(|events| Arc::new(RecordingNode { events, asked: asked.clone() }));
    let clone = clerk.with_deadline(ms(60_000));
    drop(clerk);
    assert_eq!(clone.put("k", "v").await.unwrap(), 9);
    let session = SessionId(7);
    let closes =
        || asked.lock().unwrap().iter().filter(|ask| **ask == RequestBody::Close { session }).count();
    assert_eq!(closes(), 0);
    drop(clone);
    assert_eq!(closes(), 1);
}
