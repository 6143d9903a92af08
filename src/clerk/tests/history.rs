//! A client whose cluster has lost what the client has seen.

use super::*;
use crate::clerk::machine::ServerClusterInfo;
use crate::kv::{Keys, MirrorLoadProgress, WatchRequest, WatchResponse};
use crate::wire::client::{Leadership, ServerHistory};
use crate::wire::cluster::ClusterUuid;

const C: ServerId = ServerId(2);

/// Reports that `server` has these leaderships, each as its first index and its id. Returns whether it is accepted.
fn report(machine: &mut ClientMachine, server: ServerId, leaderships: &[(u64, u64)]) -> bool {
    let leaderships = leaderships.iter().map(|&(first, id)| Leadership { first: Index(first), id }).collect();
    machine.on_server_history(server, ServerHistory { restored_from: None, leaderships });
    let info = ServerClusterInfo { era: Some(0), cluster: Some(ClusterUuid::from_bytes([1; 16])) };
    machine.on_server_cluster_info(ms(10), server, info);
    !machine.take_outputs().contains(&ClientAction::Disconnect(server))
}

fn start_len_read(machine: &mut ClientMachine, reads: Reads) -> CallId {
    machine.start_read(ms(10), ms(1_000), Query::Len, reads)
}

fn len_at(index: u64) -> ResponseBody {
    ResponseBody::Len { index: Index(index), pairs: 0 }
}

/// Makes a read that `server` answers at `index`.
fn read_at(machine: &mut ClientMachine, server: ServerId, reads: Reads, index: u64) -> CallId {
    let call = start_len_read(machine, reads);
    let request = take_only_request(machine, server);
    respond(machine, 10, server, request.id, Ok(len_at(index)));
    call
}

/// A client that has seen index 120 from a server with these leaderships.
fn having_seen_120(leaderships: &[(u64, u64)]) -> ClientMachine {
    let mut machine = client_with_session();
    assert!(report(&mut machine, A, leaderships));
    let call = read_at(&mut machine, A, Reads::Newest, 120);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(len_at(120)));
    machine
}

#[track_caller]
fn assert_has_ended(machine: &mut ClientMachine) {
    for reads in [Reads::Newest, Reads::Any] {
        let call = start_len_read(machine, reads);
        assert!(matches!(take_outcome_of(machine, call), CallOutcome::HistoryLost(_)));
    }
    assert_eq!(machine.session(), None);
}

#[test]
fn a_read_below_what_the_client_had_seen_ends_the_client() {
    for reads in [Reads::Newest, Reads::Own] {
        let mut machine = having_seen_120(&[]);
        let call = read_at(&mut machine, A, reads, 119);
        let CallOutcome::HistoryLost(why) = take_outcome_of(&mut machine, call) else { panic!("{reads:?}") };
        assert!(why.contains("index 119") && why.contains("index 120"), "{why}");
        assert_has_ended(&mut machine);
    }
}

#[test]
fn a_watch_that_is_answered_before_its_cursor_ends_the_client() {
    let mut machine = having_seen_120(&[]);
    let keys = Keys::prefix("k");
    let watch =
        WatchRequest { keys, after: 120, through: MirrorLoadProgress::All, wait_ms: 0, awaits_job: false };
    machine.start_read(ms(10), ms(1_000), Query::WatchRequest(watch.into()), Reads::Newest);
    let request = take_only_request(&mut machine, A);
    let gap = WatchResponse::without_changes(50..50);
    respond(&mut machine, 10, A, request.id, Ok(ResponseBody::WatchResponse(gap.into())));
    assert_has_ended(&mut machine);
}

#[test]
fn a_write_below_what_the_client_had_seen_stays_in_doubt_also_in_a_batch() {
    for is_batched in [false, true] {
        let mut machine = having_seen_120(&[]);
        machine.set_batching(true);
        let writes = [(); 2].map(|()| machine.start_write(ms(10), ms(1_000), put_command("x")));
        machine.flush_batch();
        let Some(ClientAction::Send(_, request)) = machine.take_outputs().into_iter().nth(is_batched.into())
        else {
            panic!("each write has a request")
        };

        let batch = ResponseBody::WrittenBatch(vec![(Index(9), Reply::Put { version: 9 })]);
        respond(&mut machine, 10, A, request.id, Ok(if is_batched { batch } else { put_response() }));
        let outputs = machine.take_outputs();
        for write in writes {
            assert!(outputs.contains(&ClientAction::Finish(write, CallOutcome::Unknown)), "{outputs:?}");
            machine.resume_unknown_call(ms(10), write, ms(1_000));
            assert_eq!(take_outcome_of(&mut machine, write), CallOutcome::Expired);
        }
        assert_has_ended(&mut machine);
    }
}

#[test]
fn an_answer_may_be_below_that_of_a_concurrent_call_and_below_another_clients_index() {
    let mut machine = having_seen_120(&[]);
    machine.raise_seen_index(Index(900));
    let slow = start_len_read(&mut machine, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    read_at(&mut machine, A, Reads::Newest, 130);
    respond(&mut machine, 10, A, request.id, Ok(len_at(120)));
    assert_eq!(take_outcome_of(&mut machine, slow), CallOutcome::Done(len_at(120)));
}

#[test]
fn the_read_only_client_of_a_private_map_takes_a_lower_index() {
    let mut machine = having_seen_120(&[]);
    machine.make_private();
    machine.refuse_writes();
    let call = read_at(&mut machine, A, Reads::Newest, 119);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(len_at(119)));
}

#[test]
fn only_a_server_with_another_leadership_at_a_seen_index_is_refused() {
    let accepts = |theirs: &[_]| report(&mut having_seen_120(&[(2, 7), (90, 8)]), B, theirs);
    assert!(accepts(&[]), "it tells nothing");
    assert!(accepts(&[(0, 0)]) && accepts(&[(2, 7)]), "it lags");
    assert!(accepts(&[(2, 7), (90, 8), (121, 9)]), "it has a later leader");
    assert!(accepts(&[(500, 9)]), "it has forgotten");
    assert!(!accepts(&[(2, 7), (90, 8), (120, 9)]));
    assert!(!accepts(&[(2, 7), (90, 9)]));
    assert!(!accepts(&[(2, 7), (50, 9), (300, 10)]));
}

#[test]
fn one_server_with_another_history_is_left_out_and_most_end_the_client() {
    let mut machine = having_seen_120(&[(2, 7)]);
    assert!(!report(&mut machine, B, &[(2, 7), (50, 9)]));
    let call = read_at(&mut machine, A, Reads::Newest, 130);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(len_at(130)));

    assert!(!report(&mut machine, C, &[(2, 7), (50, 9)]));
    assert_has_ended(&mut machine);
}

#[test]
fn a_server_whose_older_leadership_has_gone_on_is_found_out_by_its_answer() {
    for reads in [Reads::Any, Reads::Newest] {
        let mut machine = having_seen_120(&[(2, 7), (90, 8)]);
        assert!(report(&mut machine, A, &[(2, 7)]));
        let call = read_at(&mut machine, A, reads, 200);
        let outputs = machine.take_outputs();
        assert!(outputs.contains(&ClientAction::Disconnect(A)), "{outputs:?}");
        assert!(!outputs.contains(&ClientAction::Finish(call, CallOutcome::Done(len_at(200)))));
        assert_eq!(machine.history_loss().is_some(), reads == Reads::Newest);
    }
}

#[test]
fn a_restore_may_have_a_shorter_log_and_other_leaderships() {
    let mut machine = having_seen_120(&[(2, 7)]);
    machine.on_link_down(ms(10), A);
    let unsent = start_len_read(&mut machine, Reads::Newest);
    machine.take_outputs();

    let leaderships = [Leadership { first: Index(40), id: 9 }].into();
    machine.on_server_history(B, ServerHistory { restored_from: machine.cluster_id(), leaderships });
    let info = ServerClusterInfo { era: Some(1), cluster: Some(ClusterUuid::from_bytes([2; 16])) };
    machine.on_server_cluster_info(ms(10), B, info);
    let request = take_only_request(&mut machine, B);
    respond(&mut machine, 10, B, request.id, Ok(len_at(41)));
    assert_eq!(take_outcome_of(&mut machine, unsent), CallOutcome::Done(len_at(41)));
}
