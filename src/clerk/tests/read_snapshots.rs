//! Read snapshots that no caller gets.

use super::*;
use crate::clerk::machine::ServerInfo;
use crate::kv::{ReadSnapshotId, SnapshotRequest, SnapshotResponse};
use crate::wire::client::NodeCluster;

fn up(machine: &mut ClientMachine, at: u64, server: ServerId) {
    machine.identify(
        ms(at),
        server,
        ServerInfo { era: None, cluster: NodeCluster::NoId, is_since_0_4: true },
    );
}

/// A call that has asked A for a snapshot. B is connected too.
fn opening(deadline: u64) -> (ClientMachine, CallId, Request) {
    let mut machine = ClientMachine::new(vec![remote(1), remote(2)], 4);
    [A, B].into_iter().for_each(|server| up(&mut machine, 0, server));
    let open = Query::Snapshot(SnapshotRequest::Open { token: 5 }.into());
    let call = machine.read(ms(0), ms(deadline), open, Reads::Newest);
    let request = sent(&mut machine, A);
    (machine, call, request)
}

fn opened(index: u64) -> Result<Answer, Refusal> {
    Ok(Answer::Snapshot { index: Index(index), response: SnapshotResponse::Opened })
}

#[track_caller]
fn assert_closes(request: Request, index: u64) {
    let (Ask::ReadAt { query, .. } | Ask::Stale(query)) = request.body else { panic!("{request:?}") };
    let close = SnapshotRequest::Close(ReadSnapshotId { index: Index(index), token: 5 });
    assert_eq!(query, Query::Snapshot(close.into()));
}

#[test]
fn a_read_snapshot_that_opens_after_the_call_timed_out_is_closed() {
    let (mut machine, call, request) = opening(100);
    machine.tick(ms(100));
    assert_eq!(ended(&mut machine, call), CallOutcome::NoAnswer);
    respond(&mut machine, 101, A, request.id, opened(9));
    assert_closes(sent(&mut machine, A), 9);
}

#[test]
fn a_surplus_read_snapshot_from_a_retried_open_is_closed_on_the_server_that_holds_it() {
    for index in [9, 10] {
        let (mut machine, call, first) = opening(5_000);
        machine.tick(ms(400));
        let second = sent(&mut machine, B);
        respond(&mut machine, 401, B, second.id, opened(9));
        assert_eq!(machine.outputs(), vec![Output::Finish(call, CallOutcome::Done(opened(9).unwrap()))]);
        respond(&mut machine, 402, A, first.id, opened(index));
        assert_closes(sent(&mut machine, A), index);
    }
}
