//! Which server a clerk asks: whom it follows, whom it leaves, and what it says where it reaches none.

use super::*;

/// Asks `A`, which says `answer` at `at`, in a call that ends there.
fn read_at_a(machine: &mut Machine, at: u64, answer: Result<Answer, Refusal>) {
    let call = machine.read(ms(at), ms(at + 1), Query::Len, Reads::Newest);
    let request = sent(machine, A);
    respond(machine, at, A, request.id, answer);
    machine.tick(ms(at + 1));
    ended(machine, call);
}

#[test]
fn a_server_that_stays_busy_is_left_and_returned_to_if_it_leads() {
    let mut machine = connected();
    machine.link_up(ms(5), B);
    for at in (10..=1_010).step_by(100) {
        read_at_a(&mut machine, at, Err(Refusal::Busy));
    }
    machine.read(ms(1_020), ms(1_022), Query::Len, Reads::Newest);
    let request = sent(&mut machine, B);
    let leader = Some((NodeId(1), address(1)));
    respond(&mut machine, 1_021, B, request.id, Err(Refusal::NotLeader { leader }));
    let request = sent(&mut machine, A);
    respond(&mut machine, 1_021, A, request.id, Err(Refusal::Busy));
    machine.tick(ms(1_022));
    machine.outputs();
    // Its time begins anew.
    read_at_a(&mut machine, 1_030, Err(Refusal::Busy));
}

#[test]
fn a_busy_server_that_answers_some_is_not_left() {
    let mut machine = connected();
    machine.link_up(ms(5), B);
    for at in (10..3_000).step_by(600) {
        read_at_a(&mut machine, at, Err(Refusal::Busy));
        read_at_a(&mut machine, at + 300, Ok(pairs(9)));
    }
}

#[test]
fn a_stale_read_that_the_own_node_refuses_is_asked_elsewhere() {
    let mut machine = Machine::new(vec![local(), remote(2)], 4);
    machine.link_up(ms(0), B);
    machine.read(ms(0), ms(1_000), Query::Len, Reads::Any);
    let request = sent(&mut machine, A);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 1, A, request.id, Err(Refusal::NotLeader { leader }));
    assert_eq!(sent(&mut machine, B).body, Ask::Stale(Query::Len));
}

#[test]
fn a_redirect_that_comes_after_its_call_has_ended_is_followed() {
    let mut machine = connected();
    machine.link_up(ms(5), B);
    let call = machine.read(ms(10), ms(210), Query::Len, Reads::Newest);
    let request = sent(&mut machine, A);
    machine.tick(ms(210));
    assert_eq!(ended(&mut machine, call), Ending::NoAnswer);
    let leader = Some((NodeId(2), address(2)));
    respond(&mut machine, 260, A, request.id, Err(Refusal::NotLeader { leader }));
    machine.read(ms(270), ms(470), Query::Len, Reads::Newest);
    sent(&mut machine, B);
}

#[test]
fn calls_that_are_dropped_early_leave_a_silent_server_too() {
    let mut machine = connected();
    machine.link_up(ms(5), B);
    for at in [10, 210] {
        let call = machine.read(ms(at), ms(5_000), Query::Len, Reads::Newest);
        sent(&mut machine, A);
        machine.forget(ms(at + 200), call);
    }
    machine.read(ms(410), ms(5_000), Query::Len, Reads::Newest);
    sent(&mut machine, B);
}
