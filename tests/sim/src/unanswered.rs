//! Every request gets a response or a refusal, unless its connection or the node's process ends first. Otherwise a client's
//! retry elsewhere would hide a node that drops requests.

use std::collections::BTreeSet;

use crate::client_connections::ClientConnections;
use crate::node::SimNode;

/// The requests without a response, by connection and request id.
#[derive(Debug, Default)]
pub struct UnansweredRequests(BTreeSet<(u64, u64)>);

impl UnansweredRequests {
    pub fn record_request(&mut self, connection: u64, id: u64) {
        self.0.insert((connection, id));
    }

    pub fn record_response(&mut self, connection: u64, id: u64) {
        self.0.remove(&(connection, id));
    }

    /// Checks that `node` has answered every request whose connection is still open.
    pub fn check_all_answered(&self, connections: &ClientConnections, node: &SimNode) -> Result<(), String> {
        let waits = |(connection, _): &&(u64, u64)| {
            let found = connections.open.get(connection);
            found.is_some_and(|found| {
                found.node == node.index() && found.process_number == node.process_number
            })
        };
        match self.0.iter().find(waits) {
            None => Ok(()),
            Some((connection, id)) => {
                Err(format!("node {} never answered request {id} of connection {connection}", node.id()))
            }
        }
    }
}
