//! Reads at any member, stale reads, and long polls.

use super::*;
use crate::clerk::watch::cursor::{MirrorState, WatchCursor};
use crate::kv::{KeyChange, Keys, Page, WatchResponse};

fn all_keys() -> Keys {
    Keys::Prefix(Bytes::new())
}

fn start_long_poll(machine: &mut ClientMachine) {
    let question = WatchCursor { keys: all_keys(), after: 9 }.next_request(5_000);
    machine.start_read(ms(10), ms(9_000), Query::WatchRequest(Box::new(question)), Reads::Newest);
    take_only_request(machine, A);
}

#[test]
fn a_watch_moves_to_another_server_if_its_server_is_silent() {
    let mut machine = client_with_session();
    start_long_poll(&mut machine);
    machine.start_write(ms(11), ms(9_000), put_command("x"));
    machine.tick(ms(400));
    machine.on_link_up(ms(401), B);
    let goes_on = |output: &ClientAction| {
        matches!(output, ClientAction::Send(B, Request { body: RequestBody::ReadAt { .. }, .. }))
    };
    assert!(machine.take_outputs().iter().any(goes_on));
}

#[test]
fn a_seen_index_from_another_log_is_dropped_but_the_index_of_a_concurrent_write_is_kept() {
    let mut machine = client_with_session();
    machine.raise_seen_index(Index(1_000));
    machine.start_read(ms(10), ms(1_000), Query::Len, Reads::Own);
    let read = take_only_request(&mut machine, A);
    machine.start_write(ms(10), ms(1_000), put_command("x"));
    let write = take_only_request(&mut machine, A);
    respond(
        &mut machine,
        11,
        A,
        write.id,
        Ok(ResponseBody::Written { index: Index(21), reply: Reply::Put { version: 21 } }),
    );
    respond(&mut machine, 12, A, read.id, Ok(ResponseBody::Len { index: Index(20), pairs: 1 }));
    assert_eq!(machine.highest_seen_index(), Index(21));
}

#[test]
fn a_mirror_reports_an_update_when_a_key_in_a_taken_view_is_removed_again() {
    let mut mirror = MirrorState::new(all_keys());
    let page = Some(Page { pairs: Vec::new(), more: false });
    mirror.apply_response(
        &mirror.next_request(0),
        WatchResponse { page, ..WatchResponse::without_changes(1..1) },
    );
    let change = |mirror: &mut MirrorState, index, value| {
        let changes = vec![KeyChange { index, key: "k".into(), value, expired: false }];
        mirror.apply_response(
            &mirror.next_request(0),
            WatchResponse { changes, ..WatchResponse::without_changes(index - 1..index) },
        );
    };
    change(&mut mirror, 2, Some(Bytes::new()));
    assert_eq!(mirror.take_baseline().len(), 1);
    change(&mut mirror, 3, None);
    assert_eq!(mirror.take_update().map(|update| update.index), Some(3));
    assert_eq!(mirror.take_update(), None);
}

#[test]
fn reads_need_no_session_and_follow_the_leader() {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2)], 4);
    let call = machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    assert_eq!(request.body, RequestBody::Read(Query::Len));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader: None }));
    // No leader is known: the next server is tried after a pause.
    assert!(machine.take_outputs().is_empty());
    machine.tick(ms(30));
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    machine.on_link_up(ms(31), B);
    let request = take_only_request(&mut machine, B);
    respond(&mut machine, 32, B, request.id, Ok(ResponseBody::Len { index: Index(1), pairs: 3 }));
    assert_eq!(
        take_outcome_of(&mut machine, call),
        CallOutcome::Done(ResponseBody::Len { index: Index(1), pairs: 3 })
    );
}

#[test]
fn a_stale_read_goes_to_the_local_node_although_another_node_leads() {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2)], 4);
    machine.on_link_up(ms(0), B);
    machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    take_only_request(&mut machine, B);
    machine.start_read(ms(3), ms(2_000), Query::Len, Reads::Any);
    assert_eq!(take_only_request(&mut machine, A).body, RequestBody::Stale(Query::Len));
    // A silent local node gets no second attempt.
    machine.on_link_up(ms(4), B);
    machine.tick(ms(304));
    let outputs = machine.take_outputs();
    assert!(outputs.iter().all(|output| matches!(output, ClientAction::Send(B, _))), "{outputs:?}");
}

/// A client whose in-process node is a follower. The remote leader has acknowledged its write at index 9.
fn client_that_wrote_at_remote_leader() -> ClientMachine {
    let mut machine = ClientMachine::new(vec![local_server(), remote_server(2)], 4);
    machine.on_link_up(ms(0), B);
    machine.start_write(ms(0), ms(1_000), put_command("x"));
    let open = take_only_request(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, open.id, Err(Refusal::NotLeader { leader }));
    let open = take_only_request(&mut machine, B);
    respond(&mut machine, 2, B, open.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    let write = take_only_request(&mut machine, B);
    respond_written(&mut machine, 3, B, write.id);
    machine.take_outputs();
    machine
}

#[test]
fn a_stale_read_skips_a_server_that_lags_behind_the_clients_own_writes() {
    let mut machine = client_that_wrote_at_remote_leader();
    let read = machine.start_read(ms(10), ms(2_000), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(len_response(8)));
    let second = take_only_request(&mut machine, B);
    assert_eq!(second.body, RequestBody::Stale(Query::Len));
    respond(&mut machine, 12, B, second.id, Ok(len_response(12)));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(12)));
    // Reads are monotonic too.
    let read = machine.start_read(ms(13), ms(2_000), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 14, A, first.id, Ok(len_response(11)));
    let second = take_only_request(&mut machine, B);
    respond(&mut machine, 15, B, second.id, Ok(len_response(12)));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(12)));
}

/// The leader is gone for good, and no reachable server has the write.
#[test]
fn after_one_stale_read_waited_in_vain_for_a_fresh_server_later_reads_accept_the_lagging_server() {
    let mut machine = client_that_wrote_at_remote_leader();
    machine.on_link_down(ms(5), B);
    let read = machine.start_read(ms(10), ms(5_010), Query::Len, Reads::Any);
    let (mut now, mut asked, mut endings) = (ms(10), 0, Vec::new());
    while endings.is_empty() {
        let outputs = machine.take_outputs();
        if outputs.is_empty() {
            now = machine.next_tick_at().expect("the read is still searching").max(now);
            machine.tick(now);
        }
        for output in outputs {
            match output {
                ClientAction::Disconnect(_) => panic!("no server reports a cluster id"),
                ClientAction::Connect(server) => machine.on_connect_failed(now, server, "no answer".into()),
                ClientAction::Send(server, Request { id, .. }) => {
                    asked += 1;
                    assert_eq!(server, A);
                    machine.on_response(
                        now,
                        A,
                        Response { id, body: Ok(len_response(if asked == 1 { 7 } else { 8 })) },
                    );
                }
                ClientAction::Finish(call, ending) => endings.push((call, ending)),
            }
        }
    }
    assert_eq!((endings, now), (vec![(read, CallOutcome::Done(len_response(8)))], ms(1_010)));
    assert!((3..30).contains(&asked), "asked {asked} times");
    let read = machine.start_read(ms(1_020), ms(5_000), Query::Len, Reads::Any);
    let request = take_only_request(&mut machine, A);
    respond(&mut machine, 1_021, A, request.id, Ok(len_response(8)));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(8)));
}

/// The local node is cut off from the leader, and the client was for a while.
#[test]
fn a_stale_read_sees_the_clients_own_writes_again_once_the_leader_is_reachable() {
    let mut machine = client_that_wrote_at_remote_leader();
    machine.on_link_down(ms(5), B);
    let read = machine.start_read(ms(10), ms(200), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(len_response(8)));
    machine.tick(ms(200));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(8)));

    // The next read does not wait, and connects to the leader for later reads.
    let read = machine.start_read(ms(300), ms(2_000), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 301, A, first.id, Ok(len_response(8)));
    assert_eq!(
        machine.take_outputs(),
        [ClientAction::Connect(B), ClientAction::Finish(read, CallOutcome::Done(len_response(8)))]
    );
    machine.on_link_up(ms(302), B);

    let read = machine.start_read(ms(303), ms(2_000), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 304, A, first.id, Ok(len_response(8)));
    let second = take_only_request(&mut machine, B);
    respond(&mut machine, 305, B, second.id, Ok(len_response(9)));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(9)));
}

#[test]
fn after_a_new_write_a_stale_read_waits_for_a_fresh_server_again() {
    let mut machine = client_that_wrote_at_remote_leader();
    machine.on_link_down(ms(5), B);
    let read = machine.start_read(ms(10), ms(200), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(len_response(8)));
    machine.tick(ms(200));
    assert_eq!(take_outcome_of(&mut machine, read), CallOutcome::Done(len_response(8)));

    machine.on_link_up(ms(300), B);
    let write = machine.start_write(ms(301), ms(2_000), put_command("y"));
    let Some(ClientAction::Send(server, request)) = machine.take_outputs().pop() else {
        panic!("the write is sent")
    };
    respond_written(&mut machine, 302, server, request.id);
    assert_eq!(take_outcome_of(&mut machine, write), CallOutcome::Done(put_response()));

    machine.on_link_down(ms(303), B);
    machine.start_read(ms(310), ms(2_000), Query::Len, Reads::Any);
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 311, A, first.id, Ok(len_response(8)));
    let outputs = machine.take_outputs();
    assert!(!outputs.iter().any(|output| matches!(output, ClientAction::Finish(..))), "{outputs:?}");
}
