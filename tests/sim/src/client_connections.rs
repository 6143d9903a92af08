//! The nodes' side of the connections to clients: requests go into a replica's inbox, and responses are checked and
//! sent back. The clients' side is in `client`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftmap::node::core::replica::ClientId;
use raftmap::node::io::serve::submit_request;
use raftmap::wire::client::{RequestBody, Response, ResponseBody, encode_response};
use raftmap::wire::pack;

use crate::client::SESSION_OWNER;
use crate::net::LinkEnd;
use crate::reads::ReadEvidence;
use crate::script_observer::SCRIPT_CLIENT;
use crate::world::{Event, World};

/// The open client connections, by the number that serves as their `ClientId`.
#[derive(Debug, Default)]
pub struct ClientConnections {
    next: u64,
    pub open: BTreeMap<u64, SimConnection>,
}

/// A client's connection to one process of a node.
#[derive(Clone, Copy, Debug)]
pub struct SimConnection {
    pub client: usize,
    pub server: raftmap::clerk::machine::ServerId,
    pub node: usize,
    pub process_number: u64,
}

impl ClientConnections {
    pub fn add(&mut self, connection: SimConnection) -> u64 {
        self.next += 1;
        self.open.insert(self.next, connection);
        self.next
    }
}

impl World {
    pub fn deliver_client_frame(&mut self, connection: u64, node_index: usize, frame: &Bytes) {
        let Some(messages) = pack::split_packed_client_frame(frame) else {
            return self.deliver_client_request(connection, node_index, frame);
        };
        for (place, message) in messages.enumerate() {
            if place == 1 {
                self.trace.sometimes("a packed frame held several requests");
            }
            self.deliver_client_request(connection, node_index, message.expect("it was packed"));
        }
    }

    fn deliver_client_request(&mut self, connection: u64, node_index: usize, bytes: &[u8]) {
        let request = self.decode_client_request(bytes);
        let ids = request.response_ids();
        request.response_ids().for_each(|id| self.unanswered.record_request(connection, id));
        if request.single_request_count() > 1 {
            self.trace.sometimes("a write batch held several writes");
        }
        if matches!(request.body, RequestBody::Read(_) | RequestBody::Stale(_)) {
            self.checker.reads.record_read_request(self.now, connection, request.id);
        }
        let (Some(process), client) = (&self.nodes[node_index].process, ClientId(connection)) else { return };
        match submit_request(&process.inbox, client, SESSION_OWNER, request, bytes.len()) {
            Ok(()) => self.schedule_wake_for_input(node_index),
            Err(refusal) => {
                self.trace.sometimes("an inbox had no room for a request");
                ids.for_each(|id| {
                    self.send_client_response(node_index, client, Response { id, body: Err(refusal.clone()) })
                });
            }
        }
    }

    pub fn send_client_response(&mut self, node_index: usize, client: ClientId, response: Response) {
        if self.route_admin_response(client, &response) {
            return;
        }
        let response = self.check_response_addresses(node_index, response);
        for single in response.clone().into_singles() {
            if self.setup.checks_invariants {
                let checked = self.check_client_response(node_index, client, &single);
                self.expect_check(checked);
            }
            if self.has_operator() {
                self.record_client_response(node_index, client.0, &single);
            }
        }
        if let Some(tap) = self.observer.as_mut().filter(|_| client == SCRIPT_CLIENT) {
            return tap.record_response(response);
        }
        response
            .clone()
            .into_singles()
            .for_each(|single| self.unanswered.record_response(client.0, single.id));
        let Some(found) = self.connections.open.get(&client.0).copied() else { return };
        match encode_response(&response) {
            Ok(bytes) => self.trace.hash_bytes(&bytes),
            Err(error) => panic!("{response:?} has no bytes: {error}"),
        }
        match self.links.draw_stream_delay(LinkEnd::Node(node_index), LinkEnd::Client(found.client)) {
            Some(time) if self.links.draw_connection_break() => {
                self.trace.sometimes("a connection broke and lost a response to a client");
                self.schedule_after(time, Event::Disconnect { connection: client.0 });
            }
            Some(time) => {
                let (response, info) = (Box::new(response), self.server_info(node_index));
                self.schedule_after(time, Event::Response { connection: client.0, response, info });
            }
            None => {
                self.schedule_after(Duration::from_millis(1_500), Event::Disconnect { connection: client.0 })
            }
        }
    }

    /// Checks that an acknowledged write is on a majority, and that a read's leader was confirmed after the request arrived.
    fn check_client_response(
        &mut self,
        node_index: usize,
        client: ClientId,
        response: &Response,
    ) -> Result<(), String> {
        let node = &self.nodes[node_index];
        let Some(process) = &node.process else { return Ok(()) };
        let by: Vec<_> = process.configurations.iter().collect();
        self.checker.check_write_response(&self.nodes, &by, response)?;
        let Ok(ResponseBody::Got { index, .. }) = &response.body else { return Ok(()) };
        let term = process.replica.soft_state().term;
        let (confirmed, by) = (&process.confirmed, &process.configurations);
        let answering = ReadEvidence {
            incarnation: node.incarnation(),
            term,
            index: *index,
            confirmed,
            configurations: by,
        };
        let earlier = process.terms_led.iter().map(|(term, (confirmed, by))| ReadEvidence {
            term: *term,
            confirmed,
            configurations: by,
            ..answering
        });
        self.checker.reads.check_read_response_in_any_term(client.0, response.id, answering, earlier)
    }
}
