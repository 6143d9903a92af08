//! Read snapshots that no caller gets.

use super::*;
use crate::clerk::machine::ServerClusterInfo;
use crate::kv::{ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse};

fn connect_server(machine: &mut ClientMachine, at: u64, server: ServerId) {
    machine.on_server_cluster_info(ms(at), server, ServerClusterInfo { era: None, cluster: None });
}

/// A call that has asked A for a snapshot. B is connected too.
fn client_opening_read_snapshot(deadline: u64) -> (ClientMachine, CallId, Request) {
    let mut machine = ClientMachine::new(vec![remote_server(1), remote_server(2)], 4);
    [A, B].into_iter().for_each(|server| connect_server(&mut machine, 0, server));
    let open = Query::Snapshot(ReadSnapshotRequest::Open { token: 5 }.into());
    let call = machine.start_read(ms(0), ms(deadline), open, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    (machine, call, request)
}

fn opened_response(index: u64) -> Result<ResponseBody, Refusal> {
    Ok(ResponseBody::Snapshot { index: Index(index), response: ReadSnapshotResponse::Opened })
}

#[track_caller]
fn assert_closes(request: Request, index: u64) {
    let (RequestBody::ReadAt { query, .. } | RequestBody::Stale(query)) = request.body else {
        panic!("{request:?}")
    };
    let close = ReadSnapshotRequest::Close(ReadSnapshotId { index: Index(index), token: 5 });
    assert_eq!(query, Query::Snapshot(close.into()));
}

#[test]
fn a_read_snapshot_that_opens_after_the_call_timed_out_is_closed() {
    let (mut machine, call, request) = client_opening_read_snapshot(100);
    machine.tick(ms(100));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
    respond(&mut machine, 101, A, request.id, opened_response(9));
    assert_closes(take_only_request(&mut machine, A), 9);
}

#[test]
fn a_surplus_read_snapshot_from_a_retried_open_is_closed_on_the_server_that_holds_it() {
    for index in [9, 10] {
        let (mut machine, call, first) = client_opening_read_snapshot(5_000);
        machine.tick(ms(400));
        let second = take_only_request(&mut machine, B);
        respond(&mut machine, 401, B, second.id, opened_response(9));
        assert_eq!(
            machine.take_outputs(),
            vec![ClientAction::Finish(call, CallOutcome::Done(opened_response(9).unwrap()))]
        );
        respond(&mut machine, 402, A, first.id, opened_response(index));
        assert_closes(take_only_request(&mut machine, A), index);
    }
}
