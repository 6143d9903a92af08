//! A doubtful write that meets the quota or a full disk.

use super::*;
use crate::clerk::machine::ServerInfo;
use crate::kv::Transacted;
use crate::wire::client::NodeCluster;

const QUOTA: Refusal = Refusal::QuotaExceeded { used: 2, quota: 1 };

fn unmet() -> Answer {
    Answer::Transacted { index: Index(10), result: Ok(Transacted::Unmet { condition: 0, current: 9 }) }
}

/// The first attempt of a write was lost with the connection to A, and B has refused the second one. Returns the void.
fn refused_in_doubt(refusal: &Refusal) -> (ClientMachine, CallId, Request) {
    let mut machine = connected();
    let call = machine.write(ms(10), ms(5_000), put("x"));
    sent(&mut machine, A);
    machine.link_down(ms(11), A);
    machine.outputs();
    machine.identify(ms(12), B, ServerInfo { era: None, cluster: NodeCluster::NoId, is_since_0_4: true });
    let second = sent(&mut machine, B);
    respond(&mut machine, 13, B, second.id, Err(refusal.clone()));
    let void = sent(&mut machine, B);
    let Ask::Transact(transact) = &void.body else { panic!("{void:?}") };
    assert!(transact.transaction.is_void() && transact.id.sequence == number(&second).1);
    (machine, call, void)
}

#[test]
fn an_executed_void_makes_the_refusal_of_a_write_in_doubt_definite_and_frees_its_sequence_number() {
    let denied = Refusal::PermissionDenied { key: "k".into(), is_range: false, is_write: true };
    for refusal in
        [QUOTA, Refusal::NoSpace, denied, Refusal::NotAllowed, Refusal::TooLarge { what: "".into() }]
    {
        let (mut machine, call, void) = refused_in_doubt(&refusal);
        respond(&mut machine, 14, B, void.id, Ok(unmet()));
        assert_eq!(ended(&mut machine, call), CallOutcome::NotDone(refusal));
        machine.write(ms(15), ms(5_000), put("y"));
        assert_eq!(number(&sent(&mut machine, B)), (7, 3, 3));
    }
}

#[test]
fn if_a_void_finds_its_write_already_executed_the_client_fetches_the_reply_and_keeps_the_session() {
    let (mut machine, call, void) = refused_in_doubt(&QUOTA);
    respond(&mut machine, 14, B, void.id, Err(Refusal::SessionExpired));
    let again = sent(&mut machine, B);
    assert_eq!(number(&again), (7, 2, 2));
    done(&mut machine, 15, B, again.id);
    assert_eq!(ended(&mut machine, call), CallOutcome::Done(written()));
    assert_eq!(machine.session(), Some(SessionId(7)));
}

#[test]
fn a_write_in_doubt_fails_as_expired_if_its_void_and_its_retry_both_find_no_session() {
    let (mut machine, call, void) = refused_in_doubt(&QUOTA);
    respond(&mut machine, 14, B, void.id, Err(Refusal::SessionExpired));
    let again = sent(&mut machine, B);
    respond(&mut machine, 15, B, again.id, Err(Refusal::SessionExpired));
    assert_eq!(ended(&mut machine, call), CallOutcome::Expired);
}

/// A node of 0.3.0 on a full disk.
#[test]
fn a_write_stays_unknown_if_its_void_is_refused_too() {
    let (mut machine, call, void) = refused_in_doubt(&Refusal::NoSpace);
    respond(&mut machine, 14, B, void.id, Err(Refusal::NoSpace));
    assert!(machine.outputs().is_empty());
    machine.tick(ms(200));
    let again = sent(&mut machine, B);
    assert_eq!(number(&again), (7, 2, 2), "there may be room by now");
    respond(&mut machine, 201, B, again.id, Err(Refusal::NoSpace));
    machine.tick(ms(5_000));
    assert_eq!(ended(&mut machine, call), CallOutcome::Unknown);
}

#[test]
fn a_void_whose_response_is_lost_is_resent_when_the_write_in_doubt_is_resumed() {
    let (mut machine, call, _) = refused_in_doubt(&QUOTA);
    machine.tick(ms(5_000));
    assert_eq!(ended(&mut machine, call), CallOutcome::Unknown);
    machine.identify(ms(5_001), B, ServerInfo { era: None, cluster: NodeCluster::NoId, is_since_0_4: true });
    machine.resume(ms(5_002), call, ms(9_000));
    let again = sent(&mut machine, B);
    respond(&mut machine, 5_003, B, again.id, Err(Refusal::SessionExpired));
    let void = sent(&mut machine, B);
    respond(&mut machine, 5_004, B, void.id, Ok(unmet()));
    assert_eq!(ended(&mut machine, call), CallOutcome::NotDone(QUOTA));
}
