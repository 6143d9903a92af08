//! The client of a shared map: how `node/sharing` gives it one host after the other.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::connection::link::{Connector, LocalServer};
use super::error::Result;
use super::{Clerk, ConnectionEventForwarder};
use crate::wire::client::{RequestBody, ResponseBody};

impl Clerk {
    /// A client whose calls wait until it has a host.
    pub(crate) fn for_shared_map() -> Self {
        let clerk = Self::for_private_map(Connector::offline());
        clerk.shared.apply_input(|state, _| state.machine.make_guest());
        clerk.flush_local_batches_on(&Handle::current());
        Self { is_shared: true, ..clerk }
    }

    /// Sends to another process from now on. The result takes that connection's responses, and its end.
    pub(crate) fn attach_host(&self, link: Arc<dyn LocalServer>) -> ConnectionEventForwarder {
        self.shared.attach_local_node(|_| link)
    }

    /// Sends to the node of `own_client` from now on, as a private map's client does. That node runs on `runtime`.
    pub(crate) fn become_host(
        &self,
        own_client: &Self,
        runtime: &Handle,
        connect: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) {
        self.shared.use_node_of(&own_client.shared);
        self.flush_local_batches_on(runtime);
        self.shared.attach_local_node(connect);
        self.shared.apply_input(|state, now| state.machine.make_host(now));
    }

    /// Fails all calls with [`Error::NotReady`](crate::Error::NotReady), until a host is attached.
    pub(crate) fn fail_calls_without_host(&self, why: String) {
        self.shared.apply_input(|state, now| state.machine.on_host_overdue(now, why));
    }

    /// Sends a request about the node to the current host.
    pub(crate) async fn ask_host(&self, body: RequestBody) -> Result<ResponseBody> {
        self.run_call(|machine, now, deadline| machine.start_node_call(now, deadline, body)).await
    }

    /// The number of hosts that this client has had so far, including the current one. Always 0 if the map is not shared.
    pub(super) fn host_count(&self) -> u64 {
        // Such a client connects once to each host, and to nothing else.
        if self.is_shared { self.shared.apply_input(|state, _| state.next_generation) } else { 0 }
    }

    /// Whether this is the client of a shared map.
    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }
}
