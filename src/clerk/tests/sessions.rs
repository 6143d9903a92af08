//! How a clerk comes by its session, loses it, and gives it back.

use std::sync::Mutex;

use super::super::{Clerk, ConnectOptions, LinkEvents};
use super::*;
use crate::clerk::connection::link::Connector;
use crate::kv::{self, Limits, LogTime, Owner, Proposal, StateMachine};
use crate::wire::client::answer_to;

#[test]
fn an_expired_session_is_replaced_silently_where_nothing_is_in_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Err(Refusal::SessionExpired));
    let open = sent(&mut machine, A);
    respond(&mut machine, 12, A, open.id, Ok(Answer::Opened { session: SessionId(40) }));
    let again = sent(&mut machine, A);
    assert_eq!(number(&again), (40, 1, 1));
    done(&mut machine, 13, A, again.id);
    assert_eq!(ended(&mut machine, call), CallOutcome::Done(written()));
}

/// Nobody has it in a session, so nothing of it can have expired.
#[test]
fn a_write_that_waits_for_a_new_session_in_vain_was_not_done() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(200), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Err(Refusal::SessionExpired));
    assert_eq!(sent(&mut machine, A).body, Ask::Open);
    machine.tick(ms(200));
    assert_eq!(ended(&mut machine, call), CallOutcome::NoAnswer);
}

#[test]
fn an_expired_session_is_told_where_a_write_is_in_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    sent(&mut machine, A);
    machine.link_down(ms(20), A);
    machine.link_up(ms(21), B);
    machine.outputs();
    let again = machine.outputs();
    assert!(again.is_empty());
    machine.tick(ms(25));
    // Asked again at B under the old number, which is gone by then.
    respond(&mut machine, 30, B, 4, Err(Refusal::SessionExpired));
    assert_eq!(ended(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn a_slow_answer_to_an_opening_is_taken_and_a_second_session_given_back() {
    let mut machine = ClientMachine::new(vec![remote(1)], 4);
    machine.write(ms(0), ms(20_000), put("first"));
    machine.outputs();
    machine.link_up(ms(1), A);
    let first = sent(&mut machine, A);
    machine.tick(ms(301));
    let second = sent(&mut machine, A);
    assert_eq!((&first.body, &second.body), (&Ask::Open, &Ask::Open));
    respond(&mut machine, 401, A, first.id, Ok(Answer::Opened { session: SessionId(7) }));
    assert_eq!(number(&sent(&mut machine, A)), (7, 1, 1));
    respond(&mut machine, 402, A, second.id, Ok(Answer::Opened { session: SessionId(8) }));
    assert_eq!(sent(&mut machine, A).body, Ask::Close { session: SessionId(8) });
}

/// While nothing is committed, a clerk asks for a session again and again. All that come of it but one are
/// given back.
#[test]
fn however_many_sessions_come_late_one_is_kept() {
    let mut machine = ClientMachine::new(vec![remote(1)], 4);
    machine.write(ms(0), ms(600_000), put("first"));
    machine.outputs();
    machine.link_up(ms(1), A);
    let mut opens = vec![sent(&mut machine, A)];
    while opens.len() < 100 {
        machine.tick(machine.wake_at().expect("it goes on"));
        let asked = machine.outputs().into_iter().filter_map(|output| match output {
            Output::Send(A, request) if request.body == Ask::Open => Some(request),
            _ => None,
        });
        opens.extend(asked);
    }
    let mut given_back = 0;
    for (nth, open) in (0..).zip(opens) {
        respond(&mut machine, 599_000, A, open.id, Ok(Answer::Opened { session: SessionId(nth) }));
        let closes = |output: &Output| matches!(output, Output::Send(A, Request { body: Ask::Close { session }, .. }) if session.0 == nth);
        given_back += machine.outputs().iter().filter(|output| closes(output)).count();
    }
    assert_eq!(given_back, 99);
}

#[test]
fn a_leader_that_answers_others_is_given_time_to_open() {
    let mut machine = ClientMachine::new(vec![remote(1), remote(2)], 4);
    machine.write(ms(0), ms(20_000), put("first"));
    machine.read(ms(0), ms(20_000), Query::Len, Reads::Newest);
    machine.outputs();
    machine.link_up(ms(1), A);
    let requests = machine.outputs();
    let [Output::Send(A, read), Output::Send(A, open)] = requests.as_slice() else { panic!("{requests:?}") };
    assert_eq!(open.body, Ask::Open);
    respond(&mut machine, 250, A, read.id, Ok(Answer::Len { index: Index(1), pairs: 3 }));
    machine.outputs();
    machine.tick(ms(301));
    assert!(machine.outputs().is_empty(), "A has answered within the last 300 ms");
    assert_eq!(machine.wake_at(), Some(ms(550)));
    machine.tick(ms(550));
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
}

#[test]
fn no_space_for_a_session_is_told_at_once() {
    let mut machine = ClientMachine::new(vec![remote(1)], 4);
    let call = machine.write(ms(0), ms(20_000), put("first"));
    machine.outputs();
    machine.link_up(ms(1), A);
    let open = sent(&mut machine, A);
    respond(&mut machine, 2, A, open.id, Err(Refusal::NoSpace));
    assert_eq!(ended(&mut machine, call), CallOutcome::NotDone(Refusal::NoSpace));
}

#[test]
fn a_session_given_back_late_does_not_end_the_next_one() {
    let mut machine = connected();
    machine.close_session(ms(10), ms(1_000));
    let close = sent(&mut machine, A);
    assert_eq!(close.body, Ask::Close { session: SessionId(7) });
    machine.write(ms(11), ms(1_000), put("x"));
    let write = sent(&mut machine, A);
    respond(&mut machine, 12, A, write.id, Err(Refusal::SessionExpired));
    let open = sent(&mut machine, A);
    respond(&mut machine, 13, A, open.id, Ok(Answer::Opened { session: SessionId(8) }));
    sent(&mut machine, A);
    respond(&mut machine, 14, A, close.id, Ok(Answer::Closed));
    assert_eq!(machine.session(), Some(SessionId(8)));
}

/// What a node of 0.1.0 says where the session is another clerk's.
fn not_yours() -> Result<Answer, Refusal> {
    Err(Refusal::BadRequest { what: "numbers below 9 have been acknowledged".into() })
}

#[test]
fn a_session_that_is_another_clerks_is_told_where_a_write_is_in_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(400), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::Lost));
    machine.link_up(ms(21), B);
    machine.tick(ms(100));
    let second = sent(&mut machine, B);
    respond(&mut machine, 101, B, second.id, not_yours());
    assert_eq!(ended(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn a_session_that_is_another_clerks_is_replaced_silently_once() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 11, A, first.id, not_yours());
    let open = sent(&mut machine, A);
    respond(&mut machine, 12, A, open.id, Ok(Answer::Opened { session: SessionId(40) }));
    let again = sent(&mut machine, A);
    assert_eq!(number(&again), (40, 1, 1));
    respond(&mut machine, 13, A, again.id, not_yours());
    assert!(matches!(ended(&mut machine, call), CallOutcome::NotDone(Refusal::BadRequest { .. })));
}

#[test]
fn each_session_begins_at_a_number_of_its_own() {
    let mut random = [u64::MAX, 400].into_iter();
    let mut machine =
        ClientMachine::with_random(vec![local()], 4, move || random.next().expect("two sessions"));
    let call = machine.write(ms(0), ms(1_000), put("x"));
    let open = sent(&mut machine, A);
    respond(&mut machine, 1, A, open.id, Ok(Answer::Opened { session: SessionId(7) }));
    let old = sent(&mut machine, A);
    assert_eq!(number(&old), (7, 1 << 62, 1 << 62));
    machine.write(ms(2), ms(1_000), put("y"));
    let lost = sent(&mut machine, A);
    respond(&mut machine, 3, A, old.id, Err(Refusal::SessionExpired));
    let open = sent(&mut machine, A);
    respond(&mut machine, 4, A, open.id, Ok(Answer::Opened { session: SessionId(8) }));
    assert_eq!(number(&sent(&mut machine, A)), (8, 101, 101));
    // One of the older session is asked again as it was: with a window that holds its number.
    respond(&mut machine, 5, A, lost.id, Err(Refusal::Lost));
    machine.tick(ms(50));
    assert_eq!(number(&sent(&mut machine, A)), (7, (1 << 62) + 1, 1 << 62));
    machine.forget(ms(51), call);
}

/// A machine's memory is copied and runs on twice. Their writes carry the same numbers until one of them is
/// refused.
#[test]
fn two_copies_of_one_clerk_both_have_their_writes_done() {
    let mut map = StateMachine::new(Limits::default());
    let owner = Owner([1; 16]);
    let mut apply = |request: &Request| {
        let request = match request.body.clone() {
            Ask::Write(write) => kv::Request::Write { owner, write },
            _ => kv::Request::Open { owner },
        };
        let at = Position::new(map.applied().index.0 + 1, 1);
        let outcome = map.apply(at, Proposal { at: LogTime(0), request }).unwrap();
        (answer_to(outcome), map.get(b"k").unwrap().map(|found| found.value))
    };
    let open = Request { id: 0, body: Ask::Open };
    (0..7).for_each(|_| _ = apply(&open));
    for (mut copy, value) in [(connected(), "one"), (connected(), "two")] {
        let call = copy.write(ms(10), ms(1_000), put(value));
        let mut now = 10;
        let ending = loop {
            match copy.outputs().pop() {
                Some(Output::Send(A, request)) => {
                    now += 1;
                    respond(&mut copy, now, A, request.id, apply(&request).0);
                }
                Some(Output::Finish(id, ending)) if id == call => break ending,
                other => panic!("{other:?}"),
            }
        };
        assert!(matches!(ending, CallOutcome::Done(Answer::Written { .. })), "{ending:?}");
        assert_eq!(apply(&open).1, Some(Bytes::from(value)));
    }
}

#[test]
fn a_write_that_has_ended_wants_no_session() {
    let mut machine = ClientMachine::new(vec![remote(1)], 4);
    let call = machine.write(ms(0), ms(100), put("x"));
    machine.outputs();
    machine.link_up(ms(1), A);
    let open = sent(&mut machine, A);
    respond(&mut machine, 2, A, open.id, Err(Refusal::SessionTableFull));
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), CallOutcome::NotDone(Refusal::SessionTableFull));
    machine.tick(ms(1_000));
    assert_eq!((machine.outputs(), machine.wake_at()), (vec![], None));
}

/// A node of this process that does whatever it is asked, at once.
struct RecordingNode {
    events: LinkEvents,
    asked: Arc<Mutex<Vec<Ask>>>,
}

impl LocalServer for RecordingNode {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        self.asked.lock().unwrap().push(body.clone());
        let answer = match body {
            Ask::Open => Answer::Opened { session: SessionId(7) },
            _ => written(),
        };
        self.events.responses([Response { id, body: Ok(answer) }]);
        SendOutcome::Sent
    }
}

#[tokio::test]
async fn the_last_clone_of_a_clerk_gives_the_session_back() {
    let endpoint = ConnectOptions::default().endpoint(&[address(1).into()]).unwrap();
    let clerk = Clerk::new(vec![local()], Connector::new(endpoint));
    let asked = Arc::new(Mutex::new(Vec::new()));
    clerk.attach(|events| Arc::new(RecordingNode { events, asked: asked.clone() }));
    let clone = clerk.with_deadline(ms(60_000));
    drop(clerk);
    assert_eq!(clone.put("k", "v").await.unwrap(), 9);
    let session = SessionId(7);
    let closes = || asked.lock().unwrap().iter().filter(|ask| **ask == Ask::Close { session }).count();
    assert_eq!(closes(), 0);
    drop(clone);
    assert_eq!(closes(), 1);
}
