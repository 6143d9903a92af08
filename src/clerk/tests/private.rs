//! The client of a private map, whose node may be silent for any time.

use super::*;
use crate::clerk::machine::{NO_DEADLINE, ServerClusterInfo};

const DAY: u64 = 86_400_000;

fn private_client_without_session() -> ClientMachine {
    let mut machine = ClientMachine::new(vec![local_server()], 4);
    machine.make_private();
    machine.set_batching(true);
    machine.on_server_cluster_info(ms(0), A, ServerClusterInfo { era: Some(0), cluster: None });
    machine
}

/// A client that has opened session 7 and completed one write.
fn private_client_with_session() -> ClientMachine {
    let mut machine = private_client_without_session();
    machine.start_write(ms(0), NO_DEADLINE, put_command("first"));
    let open = take_only_request(&mut machine, A);
    assert_eq!(machine.next_tick_at(), None);
    respond(&mut machine, 1, A, open.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    let first = take_only_request(&mut machine, A);
    respond_written(&mut machine, 2, A, first.id);
    machine.take_outputs();
    machine
}

#[test]
fn private_map_calls_without_a_deadline_have_no_timer_and_are_sent_once() {
    let mut machine = private_client_with_session();
    machine.start_read(ms(10), NO_DEADLINE, Query::Len, Reads::Newest);
    (0..70_000).for_each(|_| _ = machine.start_write(ms(10), NO_DEADLINE, put_command("x")));
    machine.flush_batch();
    let outputs = machine.take_outputs();
    assert!(outputs.iter().all(|output| matches!(output, ClientAction::Send(..))), "none is refused");
    let is_batch = |output: &ClientAction| {
        matches!(output, ClientAction::Send(_, Request { body: RequestBody::WriteBatch(_), .. }))
    };
    assert!(outputs.iter().any(is_batch));
    assert_eq!(machine.next_tick_at(), None);
    machine.tick(ms(DAY));
    assert_eq!((machine.take_outputs(), machine.next_tick_at()), (vec![], None));
}

#[test]
fn a_first_write_reports_the_stop_of_a_node_that_has_refused_its_session_before() {
    for refusal in [Refusal::Lost, Refusal::NotLeader { leader: None }] {
        let mut machine = private_client_without_session();
        let call = machine.start_write(ms(0), NO_DEADLINE, put_command("first"));
        let open = take_only_request(&mut machine, A);
        respond(&mut machine, 1, A, open.id, Err(refusal));

        machine.on_link_down(ms(2), A);
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(Refusal::Stopping));
    }
}

#[test]
fn a_write_with_a_deadline_times_out_in_a_batch_of_writes_without_deadlines() {
    let mut machine = private_client_with_session();
    (0..2).for_each(|_| _ = machine.start_write(ms(10), NO_DEADLINE, put_command("x")));
    let call = machine.start_write(ms(10), ms(2_000), put_command("x"));
    assert_eq!(machine.open_batch_len(), 2);
    machine.flush_batch();
    machine.take_outputs();
    let mut now = ms(10);
    while let Some(wake) = machine.next_tick_at() {
        now = wake;
        machine.tick(now);
    }
    assert_eq!(
        (now, machine.take_outputs()),
        (ms(2_000), vec![ClientAction::Finish(call, CallOutcome::Unknown)])
    );
}

#[test]
fn a_late_response_to_a_timed_out_write_frees_the_session_window_of_a_private_map() {
    for response in [Ok(put_response()), Err(Refusal::Busy)] {
        let mut machine = private_client_with_session();
        let call = machine.start_write(ms(10), ms(20), put_command("x"));
        let request = take_only_request(&mut machine, A);
        machine.tick(ms(20));
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Unknown);
        respond(&mut machine, 30, A, request.id, response.clone());
        for _ in 0..10 {
            machine.start_write(ms(40), NO_DEADLINE, put_command("y"));
            let request = take_only_request(&mut machine, A);
            respond_written(&mut machine, 40, A, request.id);
            machine.take_outputs();
        }
        machine.resume_unknown_call(ms(50), call, NO_DEADLINE);
        match response {
            Ok(answer) => assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(answer)),
            Err(_) => assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), (7, 13, 13)),
        }
    }
}

#[test]
fn a_private_map_write_fails_at_once_if_opening_its_session_is_refused() {
    for refusal in [Refusal::SessionTableFull, Refusal::NoSpace, Refusal::Stopping] {
        let mut machine = private_client_without_session();
        let call = machine.start_write(ms(0), NO_DEADLINE, put_command("x"));
        let open = take_only_request(&mut machine, A);
        respond(&mut machine, 1, A, open.id, Err(refusal.clone()));
        assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NotDone(refusal));
    }
}

#[test]
fn a_private_map_write_is_unknown_after_a_node_crash_and_definite_after_a_clean_stop() {
    let stop = |end: fn(&mut ClientMachine, Duration, ServerId)| {
        let mut machine = private_client_with_session();
        let call = machine.start_write(ms(10), NO_DEADLINE, put_command("x"));
        end(&mut machine, ms(11), A);
        take_outcome_of(&mut machine, call)
    };
    assert_eq!(stop(ClientMachine::on_link_closed_cleanly), CallOutcome::NotDone(Refusal::Stopping));
    assert_eq!(stop(ClientMachine::on_link_down), CallOutcome::Unknown);
}

#[test]
fn a_write_that_ended_as_unknown_under_an_earlier_host_does_not_block_the_window() {
    let info = ServerClusterInfo { era: Some(0), ..ServerClusterInfo::default() };
    let mut machine = ClientMachine::new(vec![local_server()], 4);
    machine.make_guest();
    machine.on_server_cluster_info(ms(0), A, info);
    let stranded = machine.start_write(ms(0), NO_DEADLINE, put_command("x"));
    let open = take_only_request(&mut machine, A);
    respond(&mut machine, 1, A, open.id, Ok(ResponseBody::Opened { session: SessionId(7) }));
    take_only_request(&mut machine, A);
    machine.on_link_down(ms(2), A);
    assert_eq!(machine.take_outputs(), []);
    machine.on_host_overdue(ms(3), "no host".into());
    assert_eq!(take_outcome_of(&mut machine, stranded), CallOutcome::Unknown);

    machine.on_server_cluster_info(ms(4), A, info);
    for _ in 0..10 {
        machine.start_write(ms(5), NO_DEADLINE, put_command("y"));
        let request = take_only_request(&mut machine, A);
        respond_written(&mut machine, 5, A, request.id);
        machine.take_outputs();
    }
    machine.resume_unknown_call(ms(6), stranded, NO_DEADLINE);
    assert_eq!(take_outcome_of(&mut machine, stranded), CallOutcome::Expired);
}

#[test]
fn a_call_that_times_out_at_a_new_host_does_not_report_that_the_old_one_was_stopping() {
    let info = ServerClusterInfo { era: Some(0), ..ServerClusterInfo::default() };
    let mut machine = ClientMachine::new(vec![local_server()], 4);
    machine.make_guest();
    machine.on_server_cluster_info(ms(0), A, info);
    let call = machine.start_read(ms(0), ms(1_000), Query::Len, Reads::Newest);
    let request = take_only_request(&mut machine, A);
    respond(&mut machine, 1, A, request.id, Err(Refusal::Stopping));
    machine.on_link_down(ms(2), A);

    machine.on_server_cluster_info(ms(3), A, info);
    machine.make_host(ms(3));
    machine.tick(ms(500));
    take_only_request(&mut machine, A);
    machine.tick(ms(1_000));
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::NoAnswer);
}
