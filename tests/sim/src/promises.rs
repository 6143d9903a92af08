//! Every request gets a response or a refusal, unless its connection or the node's process ends first. Otherwise a client's
//! retry elsewhere would hide a node that drops requests.

use std::collections::BTreeSet;

use crate::node::{Connections, Node};

/// Requests without an answer: connection and the request's id.
#[derive(Debug, Default)]
pub struct Promises(BTreeSet<(u64, u64)>);

impl Promises {
    pub fn asked(&mut self, connection: u64, id: u64) {
        self.0.insert((connection, id));
    }

    pub fn answered(&mut self, connection: u64, id: u64) {
        self.0.remove(&(connection, id));
    }

    /// Checks that `node` has answered every request whose connection is still open.
    pub fn kept(&self, connections: &Connections, node: &Node) -> Result<(), String> {
        let waits = |(connection, _): &&(u64, u64)| {
            let found = connections.open.get(connection);
            found.is_some_and(|found| found.node == node.place() && found.life == node.lives)
        };
        match self.0.iter().find(waits) {
            None => Ok(()),
            Some((connection, id)) => {
                Err(format!("node {} never answered request {id} of connection {connection}", node.id()))
            }
        }
    }
}
