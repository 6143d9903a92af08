//! A clerk whose cluster moves under it.

use super::*;
use crate::clerk::{Clerk, ConnectOptions, Connector, LinkEvents, MemberError};
use crate::wire::members::{MemberRole, MemberStatus, Members};

const C: ServerId = ServerId(2);
const D: ServerId = ServerId(3);

/// The members at these ports, as of a place in the log.
fn members(index: u64, ports: &[u16]) -> Result<Answer, Refusal> {
    let member = |port: &u16| MemberStatus {
        id: u64::from(*port),
        address: Some(address(*port).into()),
        ..MemberStatus::default()
    };
    let members = ports.iter().map(member).collect();
    Ok(Answer::Members(Box::new(Members { index, members, ..Members::default() })))
}

/// A machine that keeps up, connected to A at its start.
fn keeping_up(servers: Vec<ServerAddress>) -> ClientMachine {
    let mut machine = ClientMachine::new(servers, 4);
    machine.keep_up();
    machine.link_up(ms(0), A);
    machine.outputs();
    machine
}

/// It asks who the members are, and is told.
#[track_caller]
fn learn(machine: &mut ClientMachine, at: u64, from: ServerId, answer: Result<Answer, Refusal>) {
    machine.tick(ms(at));
    let question = sent(machine, from);
    assert_eq!(question.body, Ask::Members);
    respond(machine, at + 1, from, question.id, answer);
    assert!(matches!(machine.outputs().as_slice(), [Output::Finish(..)]));
}

#[test]
fn a_clerk_finds_its_cluster_when_all_its_servers_are_gone() {
    let mut machine = keeping_up(vec![remote(1)]);
    assert_eq!(machine.wake_at(), Some(ms(1_000)), "a little after it connected");
    learn(&mut machine, 1_000, A, members(7, &[2, 3]));
    assert_eq!(machine.wake_at(), Some(ms(6_000)), "well before a dead member can be replaced");
    machine.link_down(ms(2_000), A);
    machine.read(ms(2_000), ms(9_000), Query::Len, Reads::Newest);
    assert_eq!(machine.outputs(), vec![Output::Connect(B)]);
    assert_eq!(machine.address(B), Some(&address(2).into()));
}

#[test]
fn who_has_left_is_forgotten_and_whom_it_was_made_with_is_not() {
    let mut machine = keeping_up(vec![remote(1)]);
    learn(&mut machine, 1_000, A, members(7, &[1, 2, 3]));
    learn(&mut machine, 6_000, A, members(8, &[3, 4]));
    let at = |machine: &ClientMachine, server| machine.address(server).cloned();
    assert_eq!(
        [A, B, C].map(|server| at(&machine, server)),
        [1, 4, 3].map(|port| Some(address(port).into()))
    );
    // An older list, from somebody who is behind.
    learn(&mut machine, 11_000, A, members(7, &[5]));
    assert_eq!(at(&machine, D), None);
}

#[test]
fn a_server_that_does_not_know_the_question_stays_in_use() {
    let mut machine = keeping_up(vec![remote(1), remote(2)]);
    machine.tick(ms(1_000));
    assert_eq!(sent(&mut machine, A).body, Ask::Members);
    respond(&mut machine, 1_001, A, 0, Err(Refusal::BadRequest { what: "malformed request".into() }));
    for at in 1_002..6_000 {
        machine.tick(ms(at));
    }
    assert_eq!(machine.outputs(), vec![]);
    machine.read(ms(5_999), ms(10_000), Query::Len, Reads::Newest);
    sent(&mut machine, A);
}

#[test]
fn a_member_on_its_way_out_is_not_learned() {
    let mut machine = keeping_up(vec![remote(1)]);
    let leaving = MemberStatus {
        id: 2,
        role: MemberRole::Leaving,
        address: Some(address(2).into()),
        ..MemberStatus::default()
    };
    let of_one = Members { index: 7, members: vec![leaving], ..Members::default() };
    learn(&mut machine, 1_000, A, Ok(Answer::Members(Box::new(of_one))));
    assert_eq!(machine.address(B), None);
}

#[test]
fn whoever_asks_an_older_server_about_members_hears_so_at_once() {
    let mut machine = keeping_up(vec![remote(1)]);
    machine.ask(ms(1), ms(900), Ask::Members);
    sent(&mut machine, A);
    respond(&mut machine, 2, A, 0, Err(Refusal::BadRequest { what: "malformed request".into() }));
    assert!(matches!(
        machine.outputs().as_slice(),
        [Output::Finish(_, CallOutcome::NotDone(Refusal::AdminRequest(_)))]
    ));
}

/// A node of this process that grants each wish, and has lost its majority by the next question.
struct GrantsThenLosesQuorum(LinkEvents);

impl LocalServer for GrantsThenLosesQuorum {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        let no_leader = Refusal::NotLeader { leader: None };
        self.0.responses([Response {
            id,
            body: matches!(body, Ask::AdminRequest(_)).then_some(Answer::Granted).ok_or(no_leader),
        }]);
        SendOutcome::Sent
    }
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_was_granted_is_never_said_to_be_not_done() {
    let endpoint = ConnectOptions::default().endpoint(&[address(1).into()]).unwrap();
    let clerk = Clerk::new(vec![local()], Connector::new(endpoint)).with_deadline(ms(200));
    clerk.attach(|events| Arc::new(GrantsThenLosesQuorum(events)));
    let ended = clerk.remove_member(3).await;
    assert!(matches!(ended, Err(MemberError::Unfinished { .. })), "{ended:?}");
}
