//! The clerk's machine against scripted servers: what it sends, where, under which number, and how each call
//! ends.

mod members;
mod reads;
mod servers;
mod sessions;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::types::{Index, NodeId, Position};

use super::Reads;
use super::driver::{Connection, State};
use super::link::{Handed, Link, LocalServer};
use super::machine::{CallId, Cause, Ending, Machine, Output, ServerAddress, ServerId, Unreached, Unsent};
use crate::error::{Error, Limit};
use crate::kv::{Command, LimitError, Reply, SessionId, Transaction, Write};
use crate::wire::client::{Answer, Ask, Query, Refusal, Request, Response};
use crate::wire::members::WishError;

const A: ServerId = ServerId(0);
const B: ServerId = ServerId(1);
/// The node of this process, that others know by address 1.
fn local() -> ServerAddress {
    ServerAddress::Local { alias: Some(address(1).into()) }
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn remote(port: u16) -> ServerAddress {
    ServerAddress::Remote(address(port).into())
}

fn address(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

fn put(value: &str) -> Command {
    Command::Put { key: Bytes::from_static(b"k"), value: Bytes::copy_from_slice(value.as_bytes()) }
}

/// Three servers; the first is connected and has opened session 7.
fn connected() -> Machine {
    let mut machine = Machine::new(vec![remote(1), remote(2), remote(3)], 4);
    let call = machine.write(ms(0), ms(1_000), put("first"));
    assert_eq!(machine.outputs(), vec![Output::Connect(A)]);
    machine.link_up(ms(1), A);
    let open = sent(&mut machine, A);
    assert_eq!(open.body, Ask::Open);
    respond(&mut machine, 2, A, open.id, Ok(Answer::Opened { session: SessionId(7) }));
    let first = sent(&mut machine, A);
    done(&mut machine, 3, A, first.id);
    assert_eq!(machine.outputs(), vec![Output::Finish(call, Ending::Done(written()))]);
    machine
}

fn written() -> Answer {
    Answer::Written { index: Index(9), reply: Reply::Put { version: 9 } }
}

fn respond(machine: &mut Machine, at: u64, server: ServerId, id: u64, body: Result<Answer, Refusal>) {
    machine.response(ms(at), server, Response { id, body });
}

fn done(machine: &mut Machine, at: u64, server: ServerId, id: u64) {
    respond(machine, at, server, id, Ok(written()));
}

/// The one request sent now, to `server`.
#[track_caller]
fn sent(machine: &mut Machine, server: ServerId) -> Request {
    let mut outputs = machine.outputs();
    match (outputs.pop(), outputs.is_empty()) {
        (Some(Output::Send(to, request)), true) if to == server => request,
        (last, _) => panic!("{outputs:?} {last:?}"),
    }
}

#[track_caller]
fn number(request: &Request) -> (u64, u64, u64) {
    match &request.body {
        Ask::Write(Write { session, sequence, acked_below, .. }) => (session.0, *sequence, *acked_below),
        other => panic!("{other:?}"),
    }
}

#[track_caller]
fn ended(machine: &mut Machine, call: CallId) -> Ending {
    let outputs = machine.outputs();
    let mut endings = outputs.into_iter().filter_map(|output| match output {
        Output::Finish(id, ending) if id == call => Some(ending),
        _ => None,
    });
    let ending = endings.next().expect("the call has ended");
    assert_eq!(endings.next(), None, "a call ends once");
    ending
}

#[test]
fn a_write_opens_a_session_and_numbers_follow() {
    let mut machine = connected();
    machine.write(ms(10), ms(1_000), put("second"));
    let second = sent(&mut machine, A);
    assert_eq!(number(&second), (7, 2, 2));
    machine.write(ms(11), ms(1_000), put("third"));
    // The second is unresolved: its reply must be kept.
    assert_eq!(number(&sent(&mut machine, A)), (7, 3, 2));
}

#[test]
fn a_redirect_is_followed_under_the_same_number() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    let first = sent(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 11, A, first.id, Err(Refusal::NotLeader { leader }));
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    machine.link_up(ms(12), B);
    let second = sent(&mut machine, B);
    assert_eq!(number(&second), number(&first));
    assert_ne!(second.id, first.id);
    done(&mut machine, 13, B, second.id);
    assert_eq!(ended(&mut machine, call), Ending::Done(written()));
    // The leader is remembered.
    machine.write(ms(14), ms(1_000), put("y"));
    sent(&mut machine, B);
}

#[test]
fn a_lost_connection_asks_the_next_server_under_the_same_number() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    let first = sent(&mut machine, A);
    machine.link_down(ms(20), A);
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    machine.link_up(ms(21), B);
    let again = sent(&mut machine, B);
    assert_eq!(number(&again), number(&first));
    done(&mut machine, 22, B, again.id);
    assert_eq!(ended(&mut machine, call), Ending::Done(written()));
}

#[test]
fn silence_leaves_a_leader_that_is_cut_off_and_a_late_answer_still_counts() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(5_000), put("x"));
    let first = sent(&mut machine, A);
    let wake = machine.wake_at().expect("an attempt is timed");
    machine.tick(wake);
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    done(&mut machine, 2_000, A, first.id);
    assert_eq!(ended(&mut machine, call), Ending::Done(written()));
}

#[test]
fn a_silent_leader_is_not_returned_to_on_the_word_of_others() {
    let mut machine = connected();
    machine.link_up(ms(5), B);
    machine.write(ms(10), ms(5_000), put("x"));
    sent(&mut machine, A);
    machine.tick(ms(310));
    let second = sent(&mut machine, B);
    let old = Some((NodeId(1), address(1)));
    respond(&mut machine, 311, B, second.id, Err(Refusal::NotLeader { leader: old }));
    machine.tick(ms(340));
    assert_eq!(machine.outputs(), vec![Output::Connect(ServerId(2))], "A was silent, B does not lead");
}

#[test]
fn a_slow_leader_that_answers_others_is_given_time() {
    let mut machine = connected();
    machine.write(ms(10), ms(5_000), put("slow"));
    sent(&mut machine, A);
    machine.write(ms(200), ms(5_000), put("quick"));
    let quick = sent(&mut machine, A);
    done(&mut machine, 300, A, quick.id);
    machine.outputs();
    machine.tick(ms(310));
    assert!(machine.outputs().is_empty(), "A has answered within the last 300 ms");
    machine.tick(ms(600));
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
}

#[test]
fn a_deadline_before_anything_was_sent_is_definite() {
    let mut machine = Machine::new(vec![remote(1)], 4);
    let call = machine.write(ms(0), ms(100), put("x"));
    machine.outputs();
    machine.link_down(ms(50), A);
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::NoAnswer);
    assert_eq!(machine.wake_at(), None, "nothing is left to do");
}

#[test]
fn a_deadline_after_a_refusal_says_what_was_refused() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(100), put("x"));
    let request = sent(&mut machine, A);
    respond(&mut machine, 11, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(12));
    assert!(machine.outputs().is_empty(), "a busy server is given a pause");
    machine.tick(ms(16));
    let request = sent(&mut machine, A);
    respond(&mut machine, 17, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(20));
    assert!(machine.outputs().is_empty());
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::NotDone(Refusal::Busy));
}

#[test]
fn a_deadline_after_a_send_is_unknown_and_resumes_under_the_same_number() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(100), put("x"));
    let first = sent(&mut machine, A);
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::Unknown);
    // Others go on meanwhile, and do not acknowledge it.
    machine.write(ms(110), ms(1_000), put("y"));
    assert_eq!(number(&sent(&mut machine, A)), (7, 3, 2));
    // A late answer is not taken for the one that will be asked for.
    done(&mut machine, 120, A, first.id);
    assert!(machine.outputs().is_empty());
    machine.resume(ms(130), call, ms(500));
    let again = sent(&mut machine, A);
    assert_eq!(number(&again), number(&first));
    done(&mut machine, 131, A, again.id);
    assert_eq!(ended(&mut machine, call), Ending::Done(written()));
}

#[test]
fn a_refusal_after_a_doubtful_attempt_is_not_definite() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(400), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::Lost));
    machine.link_up(ms(21), B);
    machine.tick(ms(100));
    let second = sent(&mut machine, B);
    respond(&mut machine, 101, B, second.id, Err(Refusal::NoSpace));
    machine.tick(ms(400));
    assert_eq!(ended(&mut machine, call), Ending::Unknown);
}

#[test]
fn no_space_is_told_at_once_where_nothing_is_in_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(400), put("x"));
    let first = sent(&mut machine, A);
    respond(&mut machine, 20, A, first.id, Err(Refusal::NoSpace));
    assert_eq!(ended(&mut machine, call), Ending::NotDone(Refusal::NoSpace));
}

#[test]
fn a_full_window_waits_for_the_lowest_number() {
    let mut machine = connected();
    let calls: Vec<CallId> = (0..5).map(|_| machine.write(ms(10), ms(1_000), put("x"))).collect();
    let requests: Vec<u64> = machine
        .outputs()
        .into_iter()
        .map(|output| match output {
            Output::Send(_, request) => request.id,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(requests.len(), 4, "the window is 4");
    done(&mut machine, 20, A, requests[1]);
    assert_eq!(ended(&mut machine, calls[1]), Ending::Done(written()));
    done(&mut machine, 21, A, requests[0]);
    let outputs = machine.outputs();
    assert!(
        matches!(outputs.as_slice(), [Output::Finish(..), Output::Send(_, request)] if number(request) == (7, 6, 4)),
        "{outputs:?}"
    );
}

/// Each answer lets one of them go on. Were all of them looked at for it, this would take minutes.
#[test]
fn an_answer_costs_little_where_many_wait_for_a_number() {
    let mut machine = connected();
    for _ in 0..60_000 {
        machine.write(ms(10), ms(1_000), put("x"));
    }
    let mut asked = std::collections::VecDeque::new();
    for _ in 0..10_000 {
        asked.extend(machine.outputs().into_iter().filter_map(|output| match output {
            Output::Send(_, request) => Some(request.id),
            _ => None,
        }));
        assert_eq!(asked.len(), 4, "the window is 4");
        let first = asked.pop_front().expect("there are four");
        done(&mut machine, 20, A, first);
    }
}

/// Servers of 0.1.0 cannot read it, and say so under no request's id.
#[test]
fn a_transaction_that_a_server_does_not_understand_ends_at_once() {
    let mut machine = connected();
    let call = machine.transact(ms(10), ms(1_000), Transaction::new().add("k", 1));
    assert!(matches!(sent(&mut machine, A).body, Ask::Transact(_)));
    let older = Refusal::Wish(WishError::Older { ids: Vec::new() });
    respond(&mut machine, 11, A, 0, Err(Refusal::BadRequest { what: "malformed request".into() }));
    assert_eq!(ended(&mut machine, call), Ending::NotDone(older));
}

#[test]
fn a_transaction_waits_for_a_cluster_that_is_about_to_know_it() {
    let mut machine = connected();
    let call = machine.transact(ms(10), ms(1_000), Transaction::new().add("k", 1));
    let first = sent(&mut machine, A);
    let under_way = Refusal::Wish(WishError::UnderWay { waits_for: "the next heartbeat".into() });
    respond(&mut machine, 11, A, first.id, Err(under_way.clone()));
    assert!(machine.outputs().is_empty());
    machine.tick(ms(20));
    let second = sent(&mut machine, A);
    assert_eq!(first.body, second.body, "the same number");
    respond(&mut machine, 21, A, second.id, Err(under_way.clone()));
    machine.tick(ms(1_000));
    assert_eq!(ended(&mut machine, call), Ending::NotDone(under_way.clone()));
    let error = Error::from(under_way).to_string();
    assert_eq!(error, "this cluster cannot do that yet: waiting for the next heartbeat");
}

#[test]
fn forgetting_a_call_gives_its_number_up() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(1_000), put("x"));
    sent(&mut machine, A);
    machine.forget(ms(11), call);
    machine.write(ms(12), ms(1_000), put("y"));
    assert_eq!(number(&sent(&mut machine, A)), (7, 3, 3));
}

#[test]
fn reads_need_no_session_and_follow_the_leader() {
    let mut machine = Machine::new(vec![local(), remote(2)], 4);
    let call = machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = sent(&mut machine, A);
    assert_eq!(request.body, Ask::Read(Query::Len));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader: None }));
    // Nobody knows a leader: the next server is tried after a pause.
    assert!(machine.outputs().is_empty());
    machine.tick(ms(30));
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    machine.link_up(ms(31), B);
    let request = sent(&mut machine, B);
    respond(&mut machine, 32, B, request.id, Ok(Answer::Len { index: Index(1), pairs: 3 }));
    assert_eq!(ended(&mut machine, call), Ending::Done(Answer::Len { index: Index(1), pairs: 3 }));
}

#[test]
fn calls_under_way_are_bounded() {
    let mut machine = Machine::new(vec![remote(1)], 4);
    for _ in 0..65_536 {
        machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    }
    machine.outputs();
    let call = machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    assert_eq!(ended(&mut machine, call), Ending::Full(Limit::Calls));
}

#[test]
fn connecting_is_staggered() {
    let mut machine = Machine::new(vec![remote(1), remote(2), remote(3)], 4);
    machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    assert_eq!(machine.outputs(), vec![Output::Connect(A)]);
    machine.tick(ms(99));
    assert!(machine.outputs().is_empty());
    assert_eq!(machine.wake_at(), Some(ms(100)));
    machine.tick(ms(100));
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    machine.link_up(ms(110), B);
    sent(&mut machine, B);
}

#[test]
fn every_call_ends_by_its_deadline() {
    let mut machine = connected();
    let calls: Vec<CallId> = (0..40).map(|call| machine.write(ms(10), ms(50 + call), put("x"))).collect();
    let mut ended = std::collections::BTreeSet::new();
    let mut now = ms(10);
    while let Some(wake) = machine.wake_at().filter(|at| *at < ms(5_000)) {
        now = now.max(wake);
        machine.tick(now);
        for output in machine.outputs() {
            if let Output::Finish(call, _) = output {
                assert!(ended.insert(call), "{call:?} ended twice");
            }
        }
    }
    assert!(calls.iter().all(|call| ended.contains(call)));
    assert!(now < ms(1_000), "the last deadline was 89 ms, woke until {now:?}");
}

#[test]
fn a_request_that_found_no_room_is_sent_later_and_casts_no_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(100), put("x"));
    let first = sent(&mut machine, A);
    machine.unsent(ms(10), first.id, Unsent::NoRoom);
    assert!(machine.outputs().is_empty(), "the connection is given time");
    machine.tick(ms(15));
    let again = sent(&mut machine, A);
    assert_eq!(number(&again), number(&first));
    machine.unsent(ms(15), again.id, Unsent::NoRoom);
    machine.tick(ms(16));
    assert!(machine.outputs().is_empty(), "each pause is longer");
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::Full(Limit::Sending));
}

#[test]
fn a_request_that_did_not_leave_disturbs_none_that_did() {
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    machine.read(ms(0), ms(5_000), Query::Len, Reads::Newest);
    machine.outputs();
    machine.link_up(ms(1), A);
    let first = sent(&mut machine, A);
    machine.link_up(ms(2), B);
    machine.link_down(ms(3), A);
    let second = sent(&mut machine, B);
    machine.unsent(ms(4), first.id, Unsent::NoLink);
    machine.tick(ms(5));
    assert!(machine.outputs().is_empty(), "it is at B");
    respond(&mut machine, 6, B, second.id, Ok(Answer::Len { index: Index(1), pairs: 3 }));
    assert!(matches!(machine.outputs().as_slice(), [Output::Finish(_, Ending::Done(_))]));
}

#[test]
fn a_request_that_found_no_connection_casts_no_doubt() {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(100), put("x"));
    let first = sent(&mut machine, A);
    machine.unsent(ms(10), first.id, Unsent::NoLink);
    machine.link_down(ms(10), A);
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::NoAnswer);
}

#[test]
fn a_redirect_to_the_own_node_stays_in_the_process() {
    let mut machine = Machine::new(vec![local(), remote(2)], 4);
    machine.link_up(ms(0), B);
    machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = sent(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    let request = sent(&mut machine, B);
    let leader = Some((NodeId(1), address(1)));
    respond(&mut machine, 2, B, request.id, Err(Refusal::NotLeader { leader }));
    sent(&mut machine, A);
}

#[test]
fn a_stale_read_asks_the_own_node_whoever_leads() {
    let mut machine = Machine::new(vec![local(), remote(2)], 4);
    machine.link_up(ms(0), B);
    machine.read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = sent(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    sent(&mut machine, B);
    machine.read(ms(3), ms(2_000), Query::Len, Reads::Any);
    assert_eq!(sent(&mut machine, A).body, Ask::Stale(Query::Len));
    // One that does not answer is not asked twice.
    machine.link_up(ms(4), B);
    machine.tick(ms(304));
    let outputs = machine.outputs();
    assert!(outputs.iter().all(|output| matches!(output, Output::Send(B, _))), "{outputs:?}");
}

fn pairs(index: u64) -> Answer {
    Answer::Len { index: Index(index), pairs: index }
}

/// A node in this process that follows, and its leader, who has acknowledged this clerk's write at index 9.
fn wrote_through_another() -> Machine {
    let mut machine = Machine::new(vec![local(), remote(2)], 4);
    machine.link_up(ms(0), B);
    machine.write(ms(0), ms(1_000), put("x"));
    let open = sent(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, open.id, Err(Refusal::NotLeader { leader }));
    let open = sent(&mut machine, B);
    respond(&mut machine, 2, B, open.id, Ok(Answer::Opened { session: SessionId(7) }));
    let write = sent(&mut machine, B);
    done(&mut machine, 3, B, write.id);
    machine.outputs();
    machine
}

#[test]
fn a_stale_read_finds_what_its_clerk_has_written() {
    let mut machine = wrote_through_another();
    let read = machine.read(ms(10), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(pairs(8)));
    let second = sent(&mut machine, B);
    assert_eq!(second.body, Ask::Stale(Query::Len));
    respond(&mut machine, 12, B, second.id, Ok(pairs(12)));
    assert_eq!(ended(&mut machine, read), Ending::Done(pairs(12)));
    // What it has read it does not lose again either.
    let read = machine.read(ms(13), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 14, A, first.id, Ok(pairs(11)));
    let second = sent(&mut machine, B);
    respond(&mut machine, 15, B, second.id, Ok(pairs(12)));
    assert_eq!(ended(&mut machine, read), Ending::Done(pairs(12)));
}

/// The leader is gone for good, and with it, as far as anybody can say, the write.
#[test]
fn a_survivor_is_read_as_it_is_after_one_read_that_waited() {
    let mut machine = wrote_through_another();
    machine.link_down(ms(5), B);
    let read = machine.read(ms(10), ms(5_010), Query::Len, Reads::Any);
    let (mut now, mut asked, mut endings) = (ms(10), 0, Vec::new());
    while endings.is_empty() {
        let outputs = machine.outputs();
        if outputs.is_empty() {
            now = machine.wake_at().expect("it goes on looking").max(now);
            machine.tick(now);
        }
        for output in outputs {
            match output {
                Output::Connect(server) => machine.connect_failed(now, server, "nobody".into()),
                Output::Send(server, Request { id, .. }) => {
                    asked += 1;
                    assert_eq!(server, A);
                    machine.response(
                        now,
                        A,
                        Response { id, body: Ok(pairs(if asked == 1 { 7 } else { 8 })) },
                    );
                }
                Output::Finish(call, ending) => endings.push((call, ending)),
            }
        }
    }
    assert_eq!((endings, now), (vec![(read, Ending::Done(pairs(8)))], ms(1_010)));
    assert!((3..30).contains(&asked), "asked {asked} times");
    let read = machine.read(ms(1_020), ms(5_000), Query::Len, Reads::Any);
    let request = sent(&mut machine, A);
    respond(&mut machine, 1_021, A, request.id, Ok(pairs(8)));
    assert_eq!(ended(&mut machine, read), Ending::Done(pairs(8)));
}

/// This node is cut off from the leader, and this clerk was for a while.
#[test]
fn a_stale_read_finds_own_writes_again_once_their_leader_can_be_reached() {
    let mut machine = wrote_through_another();
    machine.link_down(ms(5), B);
    let read = machine.read(ms(10), ms(200), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(pairs(8)));
    machine.tick(ms(200));
    assert_eq!(ended(&mut machine, read), Ending::Done(pairs(8)));

    // It does not wait, and connects to the leader for those that follow.
    let read = machine.read(ms(300), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 301, A, first.id, Ok(pairs(8)));
    assert_eq!(machine.outputs(), [Output::Connect(B), Output::Finish(read, Ending::Done(pairs(8)))]);
    machine.link_up(ms(302), B);

    let read = machine.read(ms(303), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 304, A, first.id, Ok(pairs(8)));
    let second = sent(&mut machine, B);
    respond(&mut machine, 305, B, second.id, Ok(pairs(9)));
    assert_eq!(ended(&mut machine, read), Ending::Done(pairs(9)));
}

/// Each call ends before the silence is long enough to speak against the server; a second one does not wait
/// there again.
#[test]
fn calls_with_short_deadlines_leave_a_silent_server_too() {
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    machine.read(ms(0), ms(200), Query::Len, Reads::Newest);
    assert_eq!(machine.outputs(), vec![Output::Connect(A)]);
    machine.link_up(ms(0), A);
    machine.link_up(ms(0), B);
    sent(&mut machine, A);
    machine.tick(ms(200));
    let short = machine.read(ms(200), ms(400), Query::Len, Reads::Newest);
    let outputs = machine.outputs();
    assert!(matches!(outputs.as_slice(), [Output::Finish(..), Output::Send(A, _)]), "{outputs:?}");
    machine.tick(ms(400));
    assert_eq!(ended(&mut machine, short), Ending::NoAnswer);
    machine.read(ms(400), ms(600), Query::Len, Reads::Newest);
    sent(&mut machine, B);
}

#[test]
fn silence_is_not_counted_from_one_connection_to_the_next() {
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    let first = machine.read(ms(0), ms(200), Query::Len, Reads::Newest);
    assert_eq!(machine.outputs(), vec![Output::Connect(A)]);
    machine.link_up(ms(0), A);
    sent(&mut machine, A);
    machine.link_down(ms(10), A);
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    machine.connect_failed(ms(20), B, "refused".into());
    machine.tick(ms(200));
    ended(&mut machine, first);
    machine.link_up(ms(60_000), A);
    machine.read(ms(60_000), ms(60_020), Query::Len, Reads::Newest);
    sent(&mut machine, A);
    machine.tick(ms(60_020));
    machine.outputs();
    machine.read(ms(60_030), ms(60_050), Query::Len, Reads::Newest);
    sent(&mut machine, A);
}

#[test]
fn unresolved_writes_that_fill_the_window_are_named() {
    let mut machine = connected();
    let held = machine.write(ms(10), ms(20), put("x"));
    machine.outputs();
    machine.tick(ms(20));
    assert_eq!(ended(&mut machine, held), Ending::Unknown);
    for at in 30..33 {
        machine.write(ms(at), ms(1_000), put("y"));
        let request = sent(&mut machine, A);
        done(&mut machine, at, A, request.id);
        machine.outputs();
    }
    let blocked = machine.write(ms(40), ms(500), put("z"));
    assert!(machine.outputs().is_empty(), "four numbers from the held one on are drawn");
    machine.tick(ms(500));
    assert_eq!(ended(&mut machine, blocked), Ending::Full(Limit::Unresolved));
    machine.forget(ms(501), held);
    machine.write(ms(502), ms(1_000), put("z"));
    sent(&mut machine, A);
}

#[test]
fn too_many_writes_at_once_are_no_fault_of_those_that_are_unresolved() {
    let mut machine = connected();
    let early = machine.write(ms(10), ms(1_000), put("early"));
    let first = sent(&mut machine, A);
    let parked = machine.write(ms(10), ms(20), put("parked"));
    machine.outputs();
    machine.tick(ms(20));
    assert_eq!(ended(&mut machine, parked), Ending::Unknown);
    let calls: Vec<CallId> = (0..3).map(|_| machine.write(ms(30), ms(200), put("x"))).collect();
    let read = machine.read(ms(30), ms(1_000), Query::Len, Reads::Newest);
    let Some(Output::Send(A, request)) = machine.outputs().pop() else { panic!("the read is sent") };
    respond(&mut machine, 190, A, request.id, Ok(Answer::Len { index: Index(1), pairs: 3 }));
    ended(&mut machine, read);
    machine.tick(ms(200));
    assert_eq!(
        ended(&mut machine, calls[2]),
        Ending::Full(Limit::Writes),
        "the first one is still under way"
    );
    done(&mut machine, 201, A, first.id);
    assert_eq!(ended(&mut machine, early), Ending::Done(written()));
}

#[test]
fn who_could_not_connect_is_told_why() {
    let mut machine = Machine::new(vec![remote(1)], 4);
    let call = machine.read(ms(0), ms(100), Query::Len, Reads::Newest);
    machine.outputs();
    machine.connect_failed(ms(5), A, "unknown authority".into());
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::Unreached("unknown authority".into()));
}

#[test]
fn a_refusal_says_more_than_a_later_silence() {
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    let call = machine.read(ms(0), ms(100), Query::Len, Reads::Newest);
    machine.connect_failed(ms(5), A, Unreached { why: "revoked".into(), cause: Cause::Refusal });
    machine.connect_failed(ms(9), B, "no answer".into());
    machine.outputs();
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), Ending::Unreached("revoked".into()));
}

/// Another user's nodes, say: waiting would not help.
#[test]
fn who_is_a_stranger_to_all_servers_is_told_at_once() {
    let stranger = || Unreached { why: "it belongs to another cluster".into(), cause: Cause::Stranger };
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    for round in 0..2 {
        let at = round * 1_000;
        let call = machine.read(ms(at), ms(at + 900), Query::Len, Reads::Newest);
        assert_eq!(machine.outputs(), vec![Output::Connect(A)]);
        machine.connect_failed(ms(at + 5), A, stranger());
        assert_eq!(machine.outputs(), vec![Output::Connect(B)], "the other one may be no stranger");
        machine.connect_failed(ms(at + 10), B, stranger());
        assert_eq!(ended(&mut machine, call), Ending::Unreached(stranger().why));
    }
}

/// Members call each other by addresses that this clerk cannot reach. It knows them by others.
#[test]
fn a_leader_in_the_list_is_found_although_the_others_say_where_nobody_is() {
    for refuses in [true, false] {
        let mut machine = Machine::new(vec![remote(1), remote(2), remote(3)], 4);
        let call = machine.read(ms(0), ms(5_000), Query::Len, Reads::Newest);
        let hint = Refusal::NotLeader { leader: Some((NodeId(3), address(99))) };
        let mut asked = 0;
        for now in 0..1_000 {
            machine.tick(ms(now));
            for output in machine.outputs() {
                match output {
                    Output::Connect(server) if server.0 < 3 => machine.link_up(ms(now), server),
                    // Nobody says no, or nobody says anything.
                    Output::Connect(server) if refuses => {
                        machine.connect_failed(ms(now), server, "refused".into());
                    }
                    Output::Connect(_) => {}
                    Output::Send(ServerId(2), request) => {
                        let found = Ok(Answer::Len { index: Index(1), pairs: 3 });
                        respond(&mut machine, now, ServerId(2), request.id, found);
                    }
                    Output::Send(server, request) => {
                        asked += 1;
                        respond(&mut machine, now, server, request.id, Err(hint.clone()));
                    }
                    Output::Finish(id, ending) => {
                        assert_eq!(
                            (id, ending),
                            (call, Ending::Done(Answer::Len { index: Index(1), pairs: 3 }))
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
fn a_leader_out_of_reach_is_named() {
    let mut machine = Machine::new(vec![remote(1)], 4);
    let call = machine.write(ms(0), ms(300), put("x"));
    let at = address(99);
    for now in 0..=300 {
        machine.tick(ms(now));
        for output in machine.outputs() {
            match output {
                Output::Connect(A) => machine.link_up(ms(now), A),
                Output::Connect(server) => machine.connect_failed(ms(now), server, "no answer".into()),
                Output::Send(_, request) => {
                    let refusal = Refusal::NotLeader { leader: Some((NodeId(2), at)) };
                    respond(&mut machine, now, A, request.id, Err(refusal));
                }
                Output::Finish(id, ending) => {
                    let why = "no answer".into();
                    assert_eq!((id, ending), (call, Ending::LeaderUnreached { leader: 2, address: at, why }));
                    return;
                }
            }
        }
    }
    panic!("it never ended");
}

/// An application goes on calling while its cluster is down. Were all calls that wait looked at whenever one
/// ends, this would take minutes.
#[test]
fn a_deadline_costs_little_where_many_wait_for_a_server() {
    let mut machine = Machine::new(vec![remote(1), remote(2)], 4);
    let us = Duration::from_micros;
    let (calls, patience) = (200_000, 60_000);
    let mut ended = 0;
    for at in 0..calls + patience {
        if at < calls {
            let (now, deadline) = (us(at), us(at + patience));
            match at % 2 {
                0 => machine.read(now, deadline, Query::Len, Reads::Newest),
                _ => machine.write(now, deadline, put("x")),
            };
        }
        machine.tick(us(at));
        for output in machine.outputs() {
            match output {
                Output::Connect(server) => machine.connect_failed(us(at), server, "refused".into()),
                Output::Finish(..) => ended += 1,
                Output::Send(..) => panic!("there is nobody"),
            }
        }
    }
    assert_eq!((ended, machine.wake_at()), (calls, None));
}

#[test]
fn deadlines_beyond_all_time_are_deadlines() {
    let mut machine = connected();
    let call = machine.write(ms(10), Duration::MAX, put("x"));
    let request = sent(&mut machine, A);
    done(&mut machine, 20, A, request.id);
    assert_eq!(ended(&mut machine, call), Ending::Done(written()));
}

/// Servers say it in words.
#[test]
fn a_key_or_value_outside_its_limit_is_known_without_its_words() {
    let (length, limit) = (9, 8);
    let errors = [
        (LimitError::KeyEmpty, Limit::KeyEmpty),
        (LimitError::KeyTooLong { length, limit }, Limit::KeyLength),
        (LimitError::ValueTooLong { length, limit }, Limit::ValueLength),
    ];
    for (error, limit) in errors {
        let said = Refusal::TooLarge { what: error.to_string() };
        assert_eq!(Error::from(said).limit(), Some(limit));
    }
}

struct Nowhere;

impl LocalServer for Nowhere {
    fn send(&self, _request: Request) -> Handed {
        Handed::Sent
    }
}

#[test]
fn the_end_of_an_older_connection_leaves_the_new_one_alone() {
    let mut state = State::new(Machine::new(vec![remote(1)], 4));
    state.link_up(ms(1), A, Connection { link: Link::Local(Arc::new(Nowhere)), generation: 2 });
    state.link_lost(ms(2), A, Some(1));
    state.machine.read(ms(3), ms(1_000), Query::Len, Reads::Newest);
    assert!(state.links[0].is_some());
    sent(&mut state.machine, A);
    state.link_lost(ms(4), A, Some(2));
    assert!(state.links[0].is_none());
    state.machine.tick(ms(104));
    assert_eq!(state.machine.outputs(), vec![Output::Connect(A)]);
}
