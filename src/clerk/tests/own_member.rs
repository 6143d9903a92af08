//! The client of a shared member, while the member passes between processes.

use raftmap_storage::types::NodeId;

use super::*;
use crate::clerk::Reads;
use crate::clerk::machine::ServerClusterInfo;

/// A client with a session at its own member, node 1, which another process runs.
fn client_of_shared_member() -> ClientMachine {
    let mut machine = client_with_session();
    machine.share_member(NodeId(1));
    machine
}

fn start_member_here(machine: &mut ClientMachine, at: u64) {
    machine.on_member_started_here(ms(at));
    machine.on_server_cluster_info(ms(at), A, ServerClusterInfo::default());
}

#[test]
fn a_write_keeps_its_number_while_the_member_comes_to_this_process_and_leaves_it_again() {
    let mut machine = client_of_shared_member();
    let call = machine.start_write(ms(10), ms(5_000), put_command("second"));
    let number = session_sequence_and_ack(&take_only_request(&mut machine, A));

    start_member_here(&mut machine, 20);
    assert_eq!(machine.address(A), None);
    assert_eq!(session_sequence_and_ack(&take_only_request(&mut machine, A)), number);

    machine.on_link_down(ms(30), A);
    assert_eq!(machine.address(A), Some(&address(1).into()));
    assert_eq!(machine.take_outputs(), [ClientAction::Connect(B)]);
    machine.on_link_up(ms(31), B);
    let last = take_only_request(&mut machine, B);
    assert_eq!(session_sequence_and_ack(&last), number);

    respond_written(&mut machine, 32, B, last.id);
    assert_eq!(take_outcome_of(&mut machine, call), CallOutcome::Done(put_response()));

    // The same report as from the first node counts again.
    start_member_here(&mut machine, 40);
    machine.start_read(ms(41), ms(5_000), Query::Len, Reads::Own);
    take_only_request(&mut machine, A);
}

#[test]
fn weaker_reads_return_to_the_own_member_after_its_connection_was_lost() {
    for reads in [Reads::Own, Reads::Any] {
        let mut machine = client_of_shared_member();
        machine.on_link_down(ms(10), A);
        machine.on_link_up(ms(11), B);

        machine.start_read(ms(200), ms(5_000), Query::Len, reads);
        let outputs = machine.take_outputs();
        assert!(matches!(outputs[..], [ClientAction::Connect(A), ClientAction::Send(B, _)]), "{outputs:?}");

        machine.on_link_up(ms(201), A);
        machine.start_read(ms(202), ms(5_000), Query::Len, reads);
        take_only_request(&mut machine, A);
    }
}

#[test]
fn a_redirect_to_the_own_member_uses_its_address_on_this_machine() {
    let mut machine = client_of_shared_member();
    machine.on_link_up(ms(5), B);
    machine.start_write(ms(10), ms(5_000), put_command("second"));
    let first = take_only_request(&mut machine, A);
    respond(&mut machine, 11, A, first.id, Err(Refusal::NotLeader { leader: Some((NodeId(2), address(2))) }));

    let second = take_only_request(&mut machine, B);
    let behind_nat = Some((NodeId(1), ([203, 0, 113, 1], 7001).into()));
    respond(&mut machine, 12, B, second.id, Err(Refusal::NotLeader { leader: behind_nat }));
    take_only_request(&mut machine, A);
}

#[test]
fn a_call_that_times_out_after_its_server_was_stopping_is_not_told_that_its_map_is_closed() {
    for mut machine in [client_with_session(), client_of_shared_member()] {
        let call = machine.start_read(ms(10), ms(100), Query::Len, Reads::Newest);
        let request = take_only_request(&mut machine, A);
        respond(&mut machine, 11, A, request.id, Err(Refusal::Stopping));

        machine.tick(ms(100));
        let outputs = machine.take_outputs();
        assert!(outputs.contains(&ClientAction::Finish(call, CallOutcome::NoAnswer)), "{outputs:?}");
    }
}
