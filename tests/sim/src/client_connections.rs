//! The nodes' side of the connections to clients: requests go into a replica's inbox, and responses are checked and
//! sent back. The clients' side is in `client`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raftmap::clerk::machine::ServerId;
use raftmap::replica::machine::ClientId;
use raftmap::server::io::serve::submit_request;
use raftmap::wire::client::{RequestBody, Response, ResponseBody, encode_response};
use raftmap::wire::pack;

use crate::client::{IDLE_TIMEOUT, SESSION_OWNER};
use crate::net::LinkEnd;
use crate::node::SimNode;
use crate::reads::ReadEvidence;
use crate::script_observer::SCRIPT_CLIENT;
use crate::world::{Event, World};

/// The connections between clients and nodes. A connection's number is also the `ClientId` that its replica sees.
#[derive(Debug, Default)]
pub struct ClientConnections {
    /// The number of the newest connection.
    last_number: u64,
    /// The open connections, by number.
    pub open: BTreeMap<u64, SimConnection>,
    /// The requests that have reached a node and have no response yet, by connection number and request id.
    unanswered: BTreeSet<(u64, u64)>,
}

/// A client's connection to one process of a node.
#[derive(Clone, Copy, Debug)]
pub struct SimConnection {
    /// The client's index in the world.
    pub client: usize,
    /// The id by which the client knows the node.
    pub server: ServerId,
    /// The node's index in the world.
    pub node: usize,
    /// The process of the node that accepted the connection.
    pub process_number: u64,
}

impl ClientConnections {
    /// Opens a connection, and returns its number.
    pub fn add(&mut self, connection: SimConnection) -> u64 {
        self.last_number += 1;
        self.open.insert(self.last_number, connection);
        self.last_number
    }

    fn record_request(&mut self, connection: u64, id: u64) {
        self.unanswered.insert((connection, id));
    }

    fn record_response(&mut self, connection: u64, id: u64) {
        self.unanswered.remove(&(connection, id));
    }

    /// Checks that the running process of `node` has answered or refused every request whose connection is still open.
    /// Without this check, a client's retry elsewhere would hide a node that drops requests.
    pub fn check_all_answered(&self, node: &SimNode) -> Result<(), String> {
        for (connection, id) in &self.unanswered {
            let Some(open) = self.open.get(connection) else { continue };
            if open.node == node.index() && open.process_number == node.process_number {
                return Err(format!(
                    "node {} never answered request {id} of connection {connection}",
                    node.id()
                ));
            }
        }
        Ok(())
    }
}

impl World {
    /// Delivers the request in a client's frame to the node, or each of the requests if the frame is packed.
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

    /// Notes a request for the checks, and puts it into the replica's inbox. If the inbox is full, the client gets a
    /// refusal.
    fn deliver_client_request(&mut self, connection: u64, node_index: usize, bytes: &[u8]) {
        let request = self.decode_client_request(bytes);
        let ids = request.response_ids();
        for id in request.response_ids() {
            self.connections.record_request(connection, id);
        }
        if request.single_request_count() > 1 {
            self.trace.sometimes("a write batch held several writes");
        }
        if matches!(request.body, RequestBody::Read(_) | RequestBody::Stale(_)) {
            self.checker.reads.record_read_request(self.now, connection, request.id);
        }

        let Some(process) = &self.nodes[node_index].process else { return };
        let client = ClientId(connection);
        match submit_request(&process.inbox, client, SESSION_OWNER, request, bytes.len()) {
            Ok(()) => self.schedule_wake_for_input(node_index),
            Err(refusal) => {
                self.trace.sometimes("an inbox had no room for a request");
                for id in ids {
                    self.send_client_response(
                        node_index,
                        client,
                        Response { id, body: Err(refusal.clone()) },
                    );
                }
            }
        }
    }

    /// Checks a node's response, and sends it to the administrator, script or client that asked.
    pub fn send_client_response(&mut self, node_index: usize, client: ClientId, response: Response) {
        if self.route_admin_response(client, &response) {
            return;
        }

        // The response to a batch of writes stands for a response to each write.
        self.check_response_addresses(node_index, &response);
        for single in response.clone().into_singles() {
            if self.setup.checks_invariants {
                let checked = self.check_client_response(node_index, client, &single);
                self.expect_check(checked);
            }
            if self.has_operator() {
                self.record_client_response(node_index, client.0, &single);
            }
        }

        // A test script's own requests have no connection.
        if client == SCRIPT_CLIENT
            && let Some(observer) = &mut self.observer
        {
            return observer.record_response(response);
        }

        for single in response.clone().into_singles() {
            self.connections.record_response(client.0, single.id);
        }
        self.transmit_response(node_index, client.0, response);
    }

    /// Queues the arrival of a response at its client, or else the moment at which the client notices a dead connection.
    fn transmit_response(&mut self, node_index: usize, connection: u64, response: Response) {
        let Some(open) = self.connections.open.get(&connection).copied() else { return };
        match encode_response(&response) {
            Ok(bytes) => self.trace.hash_bytes(&bytes),
            Err(error) => panic!("{response:?} has no bytes: {error}"),
        }

        let delay = self.links.draw_stream_delay(LinkEnd::Node(node_index), LinkEnd::Client(open.client));
        let Some(delay) = delay else {
            // The link is cut.
            return self.schedule_after(IDLE_TIMEOUT, Event::Disconnect { connection });
        };

        let breaks = self.links.draw_connection_break();
        if breaks {
            self.trace.sometimes("a connection broke and lost a response to a client");
            return self.schedule_after(delay, Event::Disconnect { connection });
        }

        // The history arrives early, which is harmless: the client only records it, and judges it with the response.
        let history = self.server_history(node_index);
        self.clients[open.client].machine.on_server_history(open.server, history);

        let info = self.server_info(node_index);
        self.schedule_after(delay, Event::Response { connection, response: Box::new(response), info });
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
        let configurations: Vec<_> = process.configurations.iter().collect();
        self.checker.check_write_response(&self.nodes, &configurations, response)?;

        let Ok(ResponseBody::Got { index, .. }) = &response.body else { return Ok(()) };
        let current = ReadEvidence {
            incarnation: node.incarnation(),
            term: process.replica.soft_state().term,
            index: *index,
            confirmed: &process.confirmed,
            configurations: &process.configurations,
        };

        // The read may have been confirmed in an earlier term, and have waited for the disk since.
        let earlier = process.terms_led.iter().map(|(term, saved)| ReadEvidence {
            term: *term,
            confirmed: &saved.confirmed,
            configurations: &saved.configurations,
            ..current
        });
        self.checker.reads.check_read_response_in_any_term(client.0, response.id, current, earlier)
    }
}
