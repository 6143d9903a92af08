//! Reads at any member, stale ones, and questions that wait for a change.

use super::*;
use crate::clerk::watch::cursor::{Cursor, MirrorState};
use crate::kv::{KeyChange, Keys, Page, WatchResponse};

fn all() -> Keys {
    Keys::Prefix(Bytes::new())
}

fn watch(machine: &mut ClientMachine) {
    let question = Cursor { keys: all(), after: 9 }.question(5_000);
    machine.read(ms(10), ms(9_000), Query::WatchRequest(Box::new(question)), Reads::Newest);
    sent(machine, A);
}

/// How servers of 0.1.0 answer what they cannot read.
fn misread(machine: &mut ClientMachine) {
    respond(machine, 11, A, 0, Err(Refusal::BadRequest { what: "malformed".into() }));
}

#[test]
fn a_server_of_protocol_1_is_asked_for_a_read_that_it_knows() {
    let mut machine = connected();
    machine.read(ms(10), ms(1_000), Query::Len, Reads::Own);
    sent(&mut machine, A);
    misread(&mut machine);
    assert_eq!(sent(&mut machine, A).body, Ask::Read(Query::Len));
}

#[test]
fn a_watch_leaves_a_server_of_protocol_1_and_one_that_is_silent_to_other_calls() {
    let is_silent = |machine: &mut ClientMachine| _ = machine.write(ms(11), ms(9_000), put("x"));
    for mishap in [misread, is_silent] {
        let mut machine = connected();
        watch(&mut machine);
        mishap(&mut machine);
        machine.tick(ms(400));
        machine.link_up(ms(401), B);
        let goes_on =
            |output: &Output| matches!(output, Output::Send(B, Request { body: Ask::ReadAt { .. }, .. }));
        assert!(machine.outputs().iter().any(goes_on));
    }
}

#[test]
fn an_index_of_another_log_is_given_up_and_a_write_meanwhile_is_not() {
    let mut machine = connected();
    machine.saw(Index(1_000));
    machine.read(ms(10), ms(1_000), Query::Len, Reads::Own);
    let read = sent(&mut machine, A);
    machine.write(ms(10), ms(1_000), put("x"));
    let write = sent(&mut machine, A);
    respond(
        &mut machine,
        11,
        A,
        write.id,
        Ok(Answer::Written { index: Index(21), reply: Reply::Put { version: 21 } }),
    );
    respond(&mut machine, 12, A, read.id, Ok(Answer::Len { index: Index(20), pairs: 1 }));
    assert_eq!(machine.seen(), Index(21));
}

#[test]
fn a_reader_who_has_seen_a_key_come_hears_that_it_went() {
    let mut mirror = MirrorState::new(all());
    let page = Some(Page { pairs: Vec::new(), more: false });
    mirror.take(&mirror.question(0), WatchResponse { page, ..WatchResponse::nothing(1..1) });
    let change = |mirror: &mut MirrorState, index, value| {
        let changes = vec![KeyChange { index, key: "k".into(), value, expired: false }];
        mirror
            .take(&mirror.question(0), WatchResponse { changes, ..WatchResponse::nothing(index - 1..index) });
    };
    change(&mut mirror, 2, Some(Bytes::new()));
    assert_eq!(mirror.take_view().len(), 1);
    change(&mut mirror, 3, None);
    assert_eq!(mirror.update().map(|update| update.index), Some(3));
    assert_eq!(mirror.update(), None);
}

#[test]
fn reads_need_no_session_and_follow_the_leader() {
    let mut machine = ClientMachine::new(vec![local(), remote(2)], 4);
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
    assert_eq!(ended(&mut machine, call), CallOutcome::Done(Answer::Len { index: Index(1), pairs: 3 }));
}

#[test]
fn a_stale_read_asks_the_own_node_whoever_leads() {
    let mut machine = ClientMachine::new(vec![local(), remote(2)], 4);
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

/// A node in this process that follows, and its leader, who has acknowledged this clerk's write at index 9.
fn wrote_through_another() -> ClientMachine {
    let mut machine = ClientMachine::new(vec![local(), remote(2)], 4);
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
    assert_eq!(ended(&mut machine, read), CallOutcome::Done(pairs(12)));
    // What it has read it does not lose again either.
    let read = machine.read(ms(13), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 14, A, first.id, Ok(pairs(11)));
    let second = sent(&mut machine, B);
    respond(&mut machine, 15, B, second.id, Ok(pairs(12)));
    assert_eq!(ended(&mut machine, read), CallOutcome::Done(pairs(12)));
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
                Output::Disconnect(_) => panic!("no server says a cluster id"),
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
    assert_eq!((endings, now), (vec![(read, CallOutcome::Done(pairs(8)))], ms(1_010)));
    assert!((3..30).contains(&asked), "asked {asked} times");
    let read = machine.read(ms(1_020), ms(5_000), Query::Len, Reads::Any);
    let request = sent(&mut machine, A);
    respond(&mut machine, 1_021, A, request.id, Ok(pairs(8)));
    assert_eq!(ended(&mut machine, read), CallOutcome::Done(pairs(8)));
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
    assert_eq!(ended(&mut machine, read), CallOutcome::Done(pairs(8)));

    // It does not wait, and connects to the leader for those that follow.
    let read = machine.read(ms(300), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 301, A, first.id, Ok(pairs(8)));
    assert_eq!(machine.outputs(), [Output::Connect(B), Output::Finish(read, CallOutcome::Done(pairs(8)))]);
    machine.link_up(ms(302), B);

    let read = machine.read(ms(303), ms(2_000), Query::Len, Reads::Any);
    let first = sent(&mut machine, A);
    respond(&mut machine, 304, A, first.id, Ok(pairs(8)));
    let second = sent(&mut machine, B);
    respond(&mut machine, 305, B, second.id, Ok(pairs(9)));
    assert_eq!(ended(&mut machine, read), CallOutcome::Done(pairs(9)));
}
