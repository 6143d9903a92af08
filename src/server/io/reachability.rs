//! Finds out for the replica which node answers at an address.
//!
//! For example, a leader checks that a joining node can be reached at the address that the node has given. A *probe*
//! connects to the address as a client, asks the node there who it is, and puts the result into the replica's inbox.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use raftmap_process::runtime::boxed;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;

use super::inbox::InboxLane;
use crate::admin::AdminConnection;
use crate::clerk::connection::names::reach_by_name;
use crate::clerk::error::Error;
use crate::raft::Incarnation;
use crate::raft::membership::configuration::MEMBERS_MAX;
use crate::replica::machine::ReplicaInput;
use crate::replica::membership::AddressProbeResult;
use crate::server::io::node_state::{SharedNodeState, lock};
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::members::Address;

/// How long a probe waits for the handshake, and for each response.
const ADDRESS_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of probes that run at once. A further probe is not started, and the replica asks for it again.
const RUNNING_ADDRESS_PROBES_MAX: usize = 4 * MEMBERS_MAX;

/// Runs probes, at most one at a time for each address.
pub(crate) struct AddressProber {
    endpoint: ClientEndpoint,
    runtime: Handle,
    shared: Arc<SharedNodeState>,
    /// The addresses that are being probed.
    running: Mutex<BTreeSet<Address>>,
}

impl AddressProber {
    pub(crate) fn new(endpoint: ClientEndpoint, runtime: Handle, shared: Arc<SharedNodeState>) -> Self {
        Self { endpoint, runtime, shared, running: Mutex::default() }
    }

    /// Starts a probe of `address`, and calls `then` once the result is in the replica's inbox.
    ///
    /// If the address is already being probed, or too many probes are running, `then` is called at once. A failing
    /// probe takes longer than a joining node waits for a response, so the node's repeated request is judged by the
    /// previous result.
    pub(crate) fn probe(self: &Arc<Self>, address: Address, then: impl FnOnce() + Send + 'static) {
        let is_started = self.try_mark_running(&address);
        if !is_started {
            return then();
        }

        let this = self.clone();
        self.runtime.spawn(boxed(async move {
            let responder = reach_by_name(&address, |socket| probe_socket(this.endpoint.clone(), socket))
                .await
                .unwrap_or_else(|unreached| AddressProbeResult::Unreachable(unreached.describe("no answer")));
            lock(&this.running).remove(&address);

            let _stopping =
                this.shared.inbox.push(InboxLane::Internal, ReplicaInput::ProbeFinished(address, responder));
            then();
        }));
    }

    /// Marks `address` as being probed. Returns `false` if it already is, or if too many probes are running.
    fn try_mark_running(&self, address: &Address) -> bool {
        let mut running = lock(&self.running);
        if running.len() >= RUNNING_ADDRESS_PROBES_MAX {
            return false;
        }
        running.insert(address.clone())
    }
}

/// Connects to `socket`, and asks the node there for its incarnation (its node id and disk id) and its cluster id.
async fn probe_socket(endpoint: ClientEndpoint, socket: SocketAddr) -> Result<AddressProbeResult, Error> {
    let mut connection = AdminConnection::connect(socket, endpoint, ADDRESS_PROBE_TIMEOUT).await?;
    let unexpected = || Error::Protocol("the response is of another kind than the request".into());
    let ResponseBody::ClusterInfo(info) = connection.request(RequestBody::ClusterInfo).await? else {
        return Err(unexpected());
    };
    let incarnation = Incarnation { id: NodeId(info.node), disk: info.disk };
    Ok(AddressProbeResult::Node { incarnation, cluster_id: info.cluster_id })
}
