//! A doubtful write that meets the quota or a full disk.

use super::*;
use crate::clerk::machine::ServerClusterInfo;

const QUOTA: Refusal = Refusal::AtQuota { used: 2, quota: 1, set_by: QuotaSource::Setting };

const CANCELLED: ResponseBody = ResponseBody::Cancelled { index: Index(10) };

/// The first attempt of a write was lost with the connection to A, and B has refused the second one. Returns the cancellation.
fn client_that_sent_a_cancellation(refusal: &Refusal) -> (ClientMachine, CallId, Request) {
    let mut machine = client_with_session();
    let call = machine.start_write(ms(10), ms(5_000), put_command("x"));
    take_only_request(&mut machine, A);
    machine.on_link_down(ms(11), A);
    machine.take_outputs();
    machine.on_server_cluster_info(ms(12), B, ServerClusterInfo { era: None, cluster: None });
    let second = take_only_request(&mut machine, B);
    respond(&mut machine, 13, B, second.id, Err(refusal.clone()));
    let cancellation = take_only_request(&mut machine, B);
    assert_eq!(Some(&cancellation.body), second.body.first_write_id().map(RequestBody::Cancel).as_ref());
    (machine, call, cancellation)
}

#[test]
fn an_executed_cancellation_makes_the_refusal_of_a_write_in_doubt_definite_and_frees_its_sequence_number() {
    let denied = Refusal::PermissionDenied { key: "k".into(), is_range: false, is_write: true };
    for refusal in
        [QUOTA, Refusal::NoSpace, denied, Refusal::NotAllowed, Refusal::TooLarge { what: "".into() }]
    {
        let (mut machine, call, cancellation) = client_that_sent_a_cancellation(&refusal);
        respond(&mut machine, 14, B, cancellation.id, Ok(CANCELLED));
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(refusal));
        machine.start_write(ms(15), ms(5_000), put_command("y"));
        assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, B)), (7, 3, 3));
    }
}

#[test]
fn a_refused_transaction_in_doubt_is_cancelled_unless_it_writes_nothing() {
    let refused_in_doubt = |transaction| {
        let mut machine = client_with_session();
        let call = machine.start_transaction(ms(10), ms(5_000), transaction);
        machine.on_link_down(ms(11), A);
        machine.take_outputs();
        let info = ServerClusterInfo { era: None, cluster: None };
        machine.on_server_cluster_info(ms(12), B, info);
        let second = take_only_request(&mut machine, B);
        respond(&mut machine, 13, B, second.id, Err(QUOTA));
        (machine, call)
    };
    let (mut machine, _) = refused_in_doubt(Transaction::new().add("k", 1));
    let next = take_only_request(&mut machine, B).body;
    assert!(matches!(next, RequestBody::Cancel(_)));

    let (mut machine, call) = refused_in_doubt(Transaction::new());
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(QUOTA));
}

#[test]
fn if_a_cancellation_finds_its_write_already_executed_the_call_ends_with_its_reply() {
    let (mut machine, call, cancellation) = client_that_sent_a_cancellation(&QUOTA);
    respond_written(&mut machine, 15, B, cancellation.id);
    let again = take_only_request(&mut machine, B);
    respond_written(&mut machine, 16, B, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
    assert_eq!(machine.session(), Some(SessionId(7)));
}

#[test]
fn the_result_of_another_write_with_the_same_number_is_not_taken_from_a_cancellation() {
    let (mut machine, call, cancellation) = client_that_sent_a_cancellation(&QUOTA);
    respond_written(&mut machine, 15, B, cancellation.id);
    let again = take_only_request(&mut machine, B);
    assert!(matches!(again.body, RequestBody::Write(_)));
    respond(&mut machine, 16, B, again.id, Err(Refusal::SessionExpired));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn a_write_whose_number_another_client_has_cancelled_is_retried_in_a_new_session() {
    let mut machine = client_with_session();
    machine.start_write(ms(10), ms(5_000), put_command("x"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Ok(CANCELLED));
    assert_eq!(take_only_request(&mut machine, A).body, RequestBody::Open);
}

#[test]
fn a_write_in_doubt_fails_as_expired_if_its_cancellation_finds_no_session() {
    let (mut machine, call, cancellation) = client_that_sent_a_cancellation(&QUOTA);
    respond(&mut machine, 14, B, cancellation.id, Err(Refusal::SessionExpired));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Expired);
}

#[test]
fn a_write_stays_unknown_if_its_cancellation_is_refused_too() {
    let (mut machine, call, cancellation) = client_that_sent_a_cancellation(&Refusal::NoSpace);
    respond(&mut machine, 14, B, cancellation.id, Err(Refusal::NoSpace));
    assert!(machine.take_outputs().is_empty());
    machine.tick(ms(200));
    let again = take_only_request(&mut machine, B);
    assert_eq!(session_sequence_and_ack(&again), (7, 2, 2), "there may be room by now");
    respond(&mut machine, 201, B, again.id, Err(Refusal::NoSpace));
    machine.tick(ms(5_000));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
}

/// Returns the write's next attempt.
fn client_that_resumed_after_a_lost_cancellation() -> (ClientMachine, CallId, Request) {
    let (mut machine, call, _) = client_that_sent_a_cancellation(&QUOTA);
    machine.tick(ms(5_000));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
    machine.on_server_cluster_info(ms(5_001), B, ServerClusterInfo { era: None, cluster: None });
    machine.resume_unknown_call(ms(5_002), call, ms(9_000));
    let again = take_only_request(&mut machine, B);
    (machine, call, again)
}

#[test]
fn a_write_that_is_resumed_after_the_lost_response_to_its_cancellation_ends_with_its_refusal() {
    let (mut machine, call, again) = client_that_resumed_after_a_lost_cancellation();
    respond(&mut machine, 5_003, B, again.id, Ok(CANCELLED));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(QUOTA));
}

#[test]
fn a_write_that_succeeds_while_its_cancellation_is_unanswered_is_done() {
    let (mut machine, call, again) = client_that_resumed_after_a_lost_cancellation();
    respond_written(&mut machine, 5_003, B, again.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));
}
