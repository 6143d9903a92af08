//! The client's state machine against scripted servers: its requests, their targets and sequence numbers, and each call's
//! outcome.

mod batches;
mod cancellations;
mod cluster;
mod gets;
mod history;
mod locks;
mod members;
mod own_member;
mod private;
mod read_snapshots;
mod reads;
mod search;
mod servers;
mod sessions;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{Index, NodeId, Position};

use super::Reads;
use super::connection::driver::{ClientDriverState, Connection};
use super::connection::link::{LocalServer, SendOutcome, ServerLink};
use super::error::{Error, Limit};
use super::machine::{
    CallId, CallOutcome, ClientAction, ClientMachine, ConnectFailure, ConnectFailureKind, ServerAddress,
    ServerId, UnsentRequestReason,
};
use crate::kv::{Command, LimitError, Reply, RequestId, SessionId, Transaction, Write};
use crate::wire::client::{Query, Refusal, Request, RequestBody, Response, ResponseBody};
use crate::wire::members::AdminError;
use crate::wire::quota::QuotaSource;
use crate::wire::turn::HELD_WRITE_SEQUENCE_LAG_MAX;

const A: ServerId = ServerId(0);
const B: ServerId = ServerId(1);
/// The in-process node, which the other members reach at address 1.
fn local_server() -> ServerAddress {
    ServerAddress::Local { alias: Some(address(1).into()) }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn remote_server(port: u16) -> ServerAddress {
    ServerAddress::Remote(address(port).into())
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn put_command(value: &str) -> Command {
    Command::Put { key: Bytes::from_static(b"k"), value: Bytes::copy_from_slice(value.as_bytes()) }
}

/// Three servers; the first is connected and has opened session 7.
fn client_with_session() -> ClientMachine {
    client_with_window(4)
}

/// As [`client_with_session`], with this many sequence numbers in the session's window.
fn client_with_window(window: u64) -> ClientMachine {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2), remote_server(3)], window);
    let call = machine.start_write(ms(0), ms(1_000), put_command("first"));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(A)]);
    machine.on_link_up(ms(1), A);
    let open = take_only_request(&mut machine, A);
    assert_eq!(open.body, RequestBody::Open);
    respond(&mut machine, 2, A, open.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    let first = take_only_request(&mut machine, A);
    respond_written(&mut machine, 3, A, first.id);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Finish(call, CallOutcome::Done(put_response()))]);
    machine
}

fn put_response() -> ResponseBody {
    ResponseBody::Written { index: Index(9), reply: Reply::Put { version: 9 } }
}

fn respond(
    machine: &mut ClientMachine,
    at: u64,
    server: ServerId,
    id: u64,
    body: Result<ResponseBody, Refusal>,
) {
    machine.on_response(ms(at), server, Response { id, body });
}

fn respond_written(machine: &mut ClientMachine, at: u64, server: ServerId, id: u64) {
    respond(machine, at, server, id, Ok(put_response()));
}

/// Asserts that the only output is a request to `server`, and returns that request.
#[track_caller]
fn take_only_request(machine: &mut ClientMachine, server: ServerId) -> Request {
    let mut outputs = machine.take_outputs();
    match (outputs.pop(), outputs.is_empty()) {
        (Some(ClientAction::Send(to, request)), true) if to == server => request,
        (last, _) => panic!("{outputs:?} {last:?}"),
    }
}

#[track_caller]
fn session_sequence_and_ack(request: &Request) -> (u64, u64, u64) {
    match &request.body {
        RequestBody::Write(Write { id: RequestId { session, sequence, acked_below }, .. }) => {
            (session.0, *sequence, *acked_below)
        }
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn take_outcome_of(machine: &mut ClientMachine, call: CallId) -> CallOutcome {
    let outputs = machine.take_outputs();
    let mut endings = outputs.into_iter().filter_map(|output| match output {
        ClientAction::Finish(id, ending) if id == call => Some(ending),
        _ => None,
    });
    let ending = endings.next().expect("the call has ended");
    assert_eq!(endings.next(), None, "a call ends once");
    ending
}

#[test]
fn writes_of_a_session_get_consecutive_sequence_numbers() {
    let mut machine = client_with_session();
    machine.start_write(ms(10), ms(1_000), put_command("second"));
    let second = take_only_request(&mut machine, A);
    assert_eq!(session_sequence_and_ack(&second), (7, 2, 2));
    machine.start_write(ms(11), ms(1_000), put_command("third"));
    // The second write is unresolved, so its reply must stay cached.
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 3, 2));
}

#[test]
fn a_write_that_times_out_before_it_is_sent_fails_definitely() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    let call = machine.start_write(ms(0), ms(100), put_command("x"));
    machine.take_outputs();
    machine.on_link_down(ms(50), A);
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
    assert_eq!(machine.next_tick_at(), None, "nothing is left to do");
}

#[test]
fn a_write_that_times_out_after_busy_responses_reports_busy() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(100), put_command("x"));
    let request = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(12));
    assert!(machine.take_outputs().is_empty(), "a busy server is given a pause");
    machine.tick(ms(16));
    let request = take_only_request(&mut machine, A);
    respond(&mut machine, 17, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(20));
    assert!(machine.take_outputs().is_empty());
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(Refusal::Busy));
}

#[test]
fn a_sent_write_that_times_out_is_unknown_and_resumes_with_the_same_sequence_number() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(100), put_command("x"));
    let first = take_only_request(&mut machine, A);
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
    // Later writes proceed, and do not acknowledge the unknown write.
    machine.start_write(ms(110), ms(1_000), put_command("y"));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 3, 2));
    // A late response does not end a parked call.
    respond_written(&mut machine, 120, A, first.id);
    assert!(machine.take_outputs().is_empty());
    machine.resume_unknown_call(ms(130), call, ms(500));
    let again = take_only_request(&mut machine, A);
    assert_eq!(session_sequence_and_ack(&again), session_sequence_and_ack(&first));
    respond_written(&mut machine, 131, A, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

#[test]
fn a_write_stays_unknown_if_its_retry_is_refused_while_an_earlier_attempt_is_in_doubt() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(400), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::Lost));
    machine.on_link_up(ms(21), B);
    machine.tick(ms(100));
    let second = take_only_request(&mut machine, B);
    respond(&mut machine, 101, B, second.id, Err(Refusal::NoSpace));
    machine.tick(ms(400));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
}

/// A slow server refuses a write after the client has sent it again.
#[test]
fn a_write_whose_every_attempt_was_refused_is_not_in_doubt() {
    for refusal in [Refusal::NoSpace, Refusal::AtQuota { used: 2, quota: 1, set_by: QuotaSource::Setting }] {
        let mut machine = client_with_session();
        let call = machine.start_write(ms(10), ms(60_000), put_command("x"));
        let first = take_only_request(&mut machine, A);
        machine.tick(ms(400));
        assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
        machine.on_link_up(ms(401), B);
        let second = take_only_request(&mut machine, B);
        respond(&mut machine, 402, B, second.id, Err(refusal.clone()));
        let cancellation = take_only_request(&mut machine, B).body;
        assert!(matches!(cancellation, RequestBody::Cancel(_)), "the first attempt may still be executed");
        respond(&mut machine, 403, A, first.id, Err(refusal.clone()));
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(refusal));
    }
}

#[test]
fn a_no_space_refusal_fails_a_write_at_once_if_no_attempt_is_in_doubt() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(400), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::NoSpace));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(Refusal::NoSpace));
}

#[test]
fn a_write_beyond_the_session_window_waits_until_the_oldest_write_completes() {
    let mut machine = client_with_session();
    let calls: Vec<CallId> =
        (0..5).map(|_| machine.start_write(ms(10), ms(1_000), put_command("x"))).collect();
    let requests: Vec<u64> = machine
        .take_outputs()
        .into_iter()
        .map(|output| match output {
            ClientAction::Send(_, request) => request.id,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(requests.len(), 4, "the window is 4");
    respond_written(&mut machine, 20, A, requests[1]);
    assert_eq!(take_outcome_of(&mut machine, calls[1]), CallOutcome::Done(put_response()));
    respond_written(&mut machine, 21, A, requests[0]);
    let outputs = machine.take_outputs();
    assert!(
        matches!(outputs.as_slice(), [ClientAction::Finish(..), ClientAction::Send(_, request)] if session_sequence_and_ack(request) == (7, 6, 4)),
        "{outputs:?}"
    );
}

#[test]
fn a_write_that_is_refused_far_behind_the_others_gives_up_its_place_in_the_window() {
    let mut machine = client_with_window(2 * HELD_WRITE_SEQUENCE_LAG_MAX);
    machine.start_write(ms(10), ms(1_000), put_command("held"));
    let held = take_only_request(&mut machine, A);
    for _ in 0..HELD_WRITE_SEQUENCE_LAG_MAX {
        let call = machine.start_write(ms(10), ms(1_000), put_command("other"));
        let other = take_only_request(&mut machine, A);
        respond_written(&mut machine, 10, A, other.id);
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
    }

    respond(&mut machine, 11, A, held.id, Err(Refusal::Busy));
    machine.tick(ms(100));

    let next_number = 3 + HELD_WRITE_SEQUENCE_LAG_MAX;
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, next_number, next_number));
}

#[test]
fn a_lease_renewal_overtakes_writes_that_wait_for_a_sequence_number() {
    let mut machine = client_with_session();
    machine.start_write(ms(10), ms(1_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    (0..20).for_each(|_| _ = machine.start_write(ms(10), ms(1_000), put_command("x")));
    machine.start_renewal(ms(10), ms(1_000), Transaction::new().touch("k", ms(1_000)));
    machine.take_outputs();
    respond_written(&mut machine, 20, A, first.id);
    let outputs = machine.take_outputs();
    let is_renewal = |request: &Request| matches!(request.body, RequestBody::Transact(_));
    assert!(
        matches!(&outputs[..], [ClientAction::Finish(..), ClientAction::Send(_, next)] if is_renewal(next)),
        "{outputs:?}"
    );
}

/// Each response unblocks one write. A scan of all waiting writes for each response would take minutes.
#[test]
fn a_response_is_cheap_to_handle_while_many_writes_wait_for_a_sequence_number() {
    let mut machine = client_with_session();
    for _ in 0..60_000 {
        machine.start_write(ms(10), ms(1_000), put_command("x"));
    }
    let mut asked = std::collections::VecDeque::new();
    for _ in 0..10_000 {
        asked.extend(machine.take_outputs().into_iter().filter_map(|output| match output {
            ClientAction::Send(_, request) => Some(request.id),
            _ => None,
        }));
        assert_eq!(asked.len(), 4, "the window is 4");
        let first = asked.pop_front().expect("there are four");
        respond_written(&mut machine, 20, A, first);
    }
}

#[test]
fn a_transaction_is_retried_while_the_cluster_version_is_being_raised() {
    let mut machine = client_with_session();
    let call = machine.start_transaction(ms(10), ms(1_000), Transaction::new().add("k", 1));
    let first = take_only_request(&mut machine, A);
    let under_way = Refusal::AdminRequest(AdminError::UnderWay { waits_for: "the next heartbeat".into() });
    respond(&mut machine, 11, A, first.id, Err(under_way.clone()));
    assert!(machine.take_outputs().is_empty());
    machine.tick(ms(20));
    let second = take_only_request(&mut machine, A);
    assert_eq!(first.body, second.body, "the same number");
    respond(&mut machine, 21, A, second.id, Err(under_way.clone()));
    machine.tick(ms(1_000));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(under_way.clone()));
    let error = Error::from(under_way).to_string();
    assert_eq!(error, "this cluster cannot do that yet: waiting for the next heartbeat");
}

#[test]
fn dropping_a_write_releases_its_sequence_number() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(1_000), put_command("x"));
    take_only_request(&mut machine, A);
    machine.forget_call(ms(11), call);
    machine.start_write(ms(12), ms(1_000), put_command("y"));
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 3, 3));
}

#[test]
fn a_call_beyond_the_limit_of_calls_in_flight_is_refused() {
    let mut machine = ClientMachine::new(vec![remote_server(1)], 4);
    for _ in 0..65_536 {
        machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    }
    machine.take_outputs();
    let call = machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Full(Limit::Calls));
}

#[test]
fn every_call_ends_by_its_deadline() {
    let mut machine = client_with_session();
    let calls: Vec<CallId> =
        (0..40).map(|call| machine.start_write(ms(10), ms(50 + call), put_command("x"))).collect();
    let mut ended = std::collections::BTreeSet::new();
    let mut now = ms(10);
    while let Some(wake) = machine.next_tick_at().filter(|at| *at < ms(5_000)) {
        now = now.max(wake);
        machine.tick(now);
        for output in machine.take_outputs() {
            if let ClientAction::Finish(call, _) = output {
                assert!(ended.insert(call), "{call:?} ended twice");
            }
        }
    }
    assert!(calls.iter().all(|call| ended.contains(call)));
    assert!(now < ms(1_000), "the last deadline was 89 ms, woke until {now:?}");
}

#[test]
fn a_write_that_meets_a_full_send_queue_is_retried_and_is_not_in_doubt() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(100), put_command("x"));
    let first = take_only_request(&mut machine, A);
    machine.on_request_unsent(ms(10), first.id, UnsentRequestReason::NoRoom);
    assert!(machine.take_outputs().is_empty(), "the connection is given time");
    machine.tick(ms(15));
    let again = take_only_request(&mut machine, A);
    assert_eq!(session_sequence_and_ack(&again), session_sequence_and_ack(&first));
    machine.on_request_unsent(ms(15), again.id, UnsentRequestReason::NoRoom);
    machine.tick(ms(16));
    assert!(machine.take_outputs().is_empty(), "each pause is longer");
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Full(Limit::Sending));
}

#[test]
fn a_write_stays_unknown_if_its_retry_meets_a_full_send_queue_while_an_earlier_attempt_is_in_doubt() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(100), put_command("x"));
    machine.on_link_down(ms(11), A);
    machine.take_outputs();
    machine.on_link_up(ms(12), B);
    let second = take_only_request(&mut machine, B);
    machine.on_request_unsent(ms(12), second.id, UnsentRequestReason::NoRoom);
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
}

#[test]
fn a_send_failure_of_an_earlier_attempt_does_not_affect_the_attempt_in_flight() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    machine.start_read(ms(0), ms(5_000), Query::Len, Reads::Newest);
    machine.take_outputs();
    machine.on_link_up(ms(1), A);
    let first = take_only_request(&mut machine, A);
    machine.on_link_up(ms(2), B);
    machine.on_link_down(ms(3), A);
    let second = take_only_request(&mut machine, B);
    machine.on_request_unsent(ms(4), first.id, UnsentRequestReason::NoLink);
    machine.tick(ms(5));
    assert!(machine.take_outputs().is_empty(), "the attempt at B is still in flight");
    respond(&mut machine, 6, B, second.id, Ok(ResponseBody::Len { index: Index(1), pairs: 3 }));
    assert!(matches!(machine.take_outputs().as_slice(), [ClientAction::Finish(_, CallOutcome::Done(_))]));
}

#[test]
fn a_write_that_was_unsent_for_lack_of_a_connection_fails_definitely() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(100), put_command("x"));
    let first = take_only_request(&mut machine, A);
    machine.on_request_unsent(ms(10), first.id, UnsentRequestReason::NoLink);
    machine.on_link_down(ms(10), A);
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
}

fn len_response(index: u64) -> ResponseBody {
    ResponseBody::Len { index: Index(index), pairs: index }
}

#[test]
fn a_write_blocked_by_an_unresolved_write_fails_with_the_unresolved_limit() {
    let mut machine = client_with_session();
    let held = machine.start_write(ms(10), ms(20), put_command("x"));
    machine.take_outputs();
    machine.tick(ms(20));
    assert_eq!(take_outcome_of(&mut machine, held), CallOutcome::Unknown);
    for at in 30..33 {
        machine.start_write(ms(at), ms(1_000), put_command("y"));
        let request = take_only_request(&mut machine, A);
        respond_written(&mut machine, at, A, request.id);
        machine.take_outputs();
    }
    let blocked = machine.start_write(ms(40), ms(500), put_command("z"));
    assert!(machine.take_outputs().is_empty(), "the window from the unresolved write on is full");
    machine.tick(ms(500));
    assert_eq!(take_outcome_of(&mut machine, blocked), CallOutcome::Full(Limit::Unresolved));
    machine.forget_call(ms(501), held);
    machine.start_write(ms(502), ms(1_000), put_command("z"));
    take_only_request(&mut machine, A);
}

#[test]
fn a_window_full_of_writes_in_flight_reports_the_writes_limit_and_not_the_unresolved_limit() {
    let mut machine = client_with_session();
    let early = machine.start_write(ms(10), ms(1_000), put_command("early"));
    let first = take_only_request(&mut machine, A);
    let parked = machine.start_write(ms(10), ms(20), put_command("parked"));
    machine.take_outputs();
    machine.tick(ms(20));
    assert_eq!(take_outcome_of(&mut machine, parked), CallOutcome::Unknown);
    let calls: Vec<CallId> = (0..3).map(|_| machine.start_write(ms(30), ms(200), put_command("x"))).collect();
    let read = machine.start_read(ms(30), ms(1_000), Query::Len, Reads::Newest);
    let Some(ClientAction::Send(A, request)) = machine.take_outputs().pop() else {
        panic!("the read is sent")
    };
    respond(&mut machine, 190, A, request.id, Ok(ResponseBody::Len { index: Index(9), pairs: 3 }));
    take_outcome_of(&mut machine, read);
    machine.tick(ms(200));
    assert_eq!(
        take_outcome_of(&mut machine, calls[2]),
        CallOutcome::Full(Limit::Writes),
        "the first write is still in flight"
    );
    respond_written(&mut machine, 201, A, first.id);
    assert_eq!(take_outcome_of(&mut machine, early), CallOutcome::Done(put_response()));
}

/// An application keeps calling while its cluster is down. A scan of all waiting calls at each timeout would take minutes.
#[test]
fn a_call_timeout_is_cheap_to_handle_while_many_calls_wait_for_a_connection() {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    let us = Duration::from_micros;
    let (calls, timeout) = (200_000, 60_000);
    let mut ended = 0;
    for at in 0..calls + timeout {
        if at < calls {
            let (now, deadline) = (us(at), us(at + timeout));
            match at % 2 {
                0 => machine.start_read(now, deadline, Query::Len, Reads::Newest),
                _ => machine.start_write(now, deadline, put_command("x")),
            };
        }
        machine.tick(us(at));
        for output in machine.take_outputs() {
            match output {
                ClientAction::Disconnect(_) => panic!("no server reports a cluster id"),
                ClientAction::Connect(server) => machine.on_connect_failed(us(at), server, "refused".into()),
                ClientAction::Finish(..) => ended += 1,
                ClientAction::Send(..) => panic!("no server is connected"),
            }
        }
    }
    assert_eq!((ended, machine.next_tick_at()), (calls, None));
}

#[test]
fn a_write_with_the_maximum_deadline_completes_normally() {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), Duration::MAX, put_command("x"));
    let request = take_only_request(&mut machine, A);
    respond_written(&mut machine, 20, A, request.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}

/// Servers name the limit only in the text of the refusal.
#[test]
fn a_too_large_refusal_reports_which_key_or_value_limit_was_exceeded() {
    let (length, limit) = (9, 8);
    let errors = [
        (LimitError::KeyEmpty, Limit::KeyEmpty),
        (LimitError::KeyTooLong { length, limit }, Limit::KeyLength),
        (LimitError::ValueTooLong { length, limit }, Limit::ValueLength),
    ];
    for (error, limit) in errors {
        let refusal = Refusal::TooLarge { what: error.to_string() };
        assert_eq!(Error::from(refusal).limit(), Some(limit));
    }
}

struct SilentNode;

impl LocalServer for SilentNode {
    fn send(&self, _request: Request) -> SendOutcome {
        SendOutcome::Sent
    }
}
