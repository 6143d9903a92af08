//! A client whose cluster changes its members.

use super::*;
use crate::clerk::{Clerk, ConnectOptions, ConnectionEventForwarder, Connector, MemberError};
use crate::wire::members::{MemberRole, MemberStatus, Members};

const C: ServerId = ServerId(2);
const D: ServerId = ServerId(3);

/// A member list with these ports, as of log index `index`.
fn members_response(index: u64, ports: &[u16]) -> Result<ResponseBody, Refusal> {
    let member = |port: &u16| MemberStatus {
        id: u64::from(*port),
        address: Some(address(*port).into()),
        ..MemberStatus::default()
    };
    let members = ports.iter().map(member).collect();
    Ok(ResponseBody::Members(Box::new(Members { index, members, ..Members::default() })))
}

/// A client that refreshes its server list, connected to A at time 0.
fn client_with_member_refresh(servers: Vec<ServerAddress>) -> ClientMachine {
    let mut machine = ClientMachine::new(servers, 4);
    machine.enable_periodic_member_refresh();
    machine.on_link_up(ms(0), A);
    machine.take_outputs();
    machine
}

/// Expects the client's request for the member list, and responds with `answer`.
#[track_caller]
fn answer_member_refresh(
    machine: &mut ClientMachine,
    at: u64,
    from: ServerId,
    answer: Result<ResponseBody, Refusal>,
) {
    machine.tick(ms(at));
    let question = take_only_request(machine, from);
    assert_eq!(question.body, RequestBody::Members);
    respond(machine, at + 1, from, question.id, answer);
    assert!(matches!(machine.take_outputs().as_slice(), [ClientAction::Finish(..)]));
}

#[test]
fn a_client_connects_to_discovered_members_when_its_initial_servers_are_gone() {
    let mut machine = client_with_member_refresh(vec![remote_server(1)]);
    assert_eq!(machine.next_tick_at(), Some(ms(1_000)), "a little after it connected");
    answer_member_refresh(&mut machine, 1_000, A, members_response(7, &[2, 3]));
    assert_eq!(machine.next_tick_at(), Some(ms(6_000)), "well before a dead member can be replaced");
    machine.on_link_down(ms(2_000), A);
    machine.start_read(ms(2_000), ms(9_000), Query::Len, Reads::Newest);
    assert_eq!(machine.take_outputs(), vec![ClientAction::Connect(B)]);
    assert_eq!(machine.address(B), Some(&address(2).into()));
}

#[test]
fn a_client_drops_removed_members_from_its_server_list_but_keeps_its_initial_servers() {
    let mut machine = client_with_member_refresh(vec![remote_server(1)]);
    answer_member_refresh(&mut machine, 1_000, A, members_response(7, &[1, 2, 3]));
    answer_member_refresh(&mut machine, 6_000, A, members_response(8, &[3, 4]));
    let at = |machine: &ClientMachine, server| machine.address(server).cloned();
    assert_eq!(
        [A, B, C].map(|server| at(&machine, server)),
        [1, 4, 3].map(|port| Some(address(port).into()))
    );
    // An older list, from a lagging server.
    answer_member_refresh(&mut machine, 11_000, A, members_response(7, &[5]));
    assert_eq!(at(&machine, D), None);
}

#[test]
fn a_leaving_member_is_not_added_to_the_server_list() {
    let mut machine = client_with_member_refresh(vec![remote_server(1)]);
    let leaving = MemberStatus {
        id: 2,
        role: MemberRole::Leaving,
        address: Some(address(2).into()),
        ..MemberStatus::default()
    };
    let of_one = Members { index: 7, members: vec![leaving], ..Members::default() };
    answer_member_refresh(&mut machine, 1_000, A, Ok(ResponseBody::Members(Box::new(of_one))));
    assert_eq!(machine.address(B), None);
}

/// An in-process node that grants every admin request, and has no leader for any other request.
struct GrantsThenLosesQuorum(ConnectionEventForwarder);

impl LocalServer for GrantsThenLosesQuorum {
    fn send(&self, Request { id, body }: Request) -> SendOutcome {
        let no_leader = Refusal::NotLeader { leader: None };
        self.0.deliver_responses([Response {
            id,
            body: matches!(body, RequestBody::AdminRequest(_))
                .then_some(ResponseBody::Granted)
                .ok_or(no_leader),
        }]);
        SendOutcome::Sent
    }
}

#[tokio::test(start_paused = true)]
async fn a_granted_member_removal_is_reported_as_unfinished_if_the_next_member_list_fails() {
    let endpoint = ConnectOptions::default().new_endpoint(&[address(1).into()]).unwrap();
    let clerk = Clerk::new(vec![local_server()], Connector::new(endpoint)).with_deadline(ms(200));
    clerk.attach_local_node(|events| Arc::new(GrantsThenLosesQuorum(events)));
    let ended = clerk.remove_member(3).await;
    assert!(matches!(ended, Err(MemberError::Unfinished { .. })), "{ended:?}");
}
