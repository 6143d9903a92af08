//! Probes addresses for the replica: dials one as a client, and reports who answers there.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use raftmap_process::runtime::lookup_host;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::inbox::InboxLane;
use crate::admin::AdminConnection;
use crate::clerk::error::Error;
use crate::node::core::membership::AddressProbeResult;
use crate::node::core::replica::ReplicaInput;
use crate::node::io::node_state::{SharedNodeState, lock};
use crate::raft::Incarnation;
use crate::raft::membership::configuration::{MEMBERS_MAX, WILDCARD_DISK_ID};
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::members::Address;

/// Timeout for a handshake, and for a response.
const ADDRESS_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Addresses of one name that are tried.
const PROBED_ADDRESSES_PER_HOST_MAX: usize = 4;
/// Probes in flight. A further one is not started, and the replica asks for it again.
const RUNNING_ADDRESS_PROBES_MAX: usize = 4 * MEMBERS_MAX;

/// Runs probes, at most one at a time for each address.
pub(in crate::node) struct AddressProber {
    endpoint: ClientEndpoint,
    runtime: Handle,
    shared: Arc<SharedNodeState>,
    running: Mutex<BTreeSet<Address>>,
}

impl AddressProber {
    pub(in crate::node) fn new(
        endpoint: ClientEndpoint,
        runtime: Handle,
        shared: Arc<SharedNodeState>,
    ) -> Self {
        Self { endpoint, runtime, shared, running: Mutex::default() }
    }

    /// Calls `then` once the result is in the replica's inbox. If the address is being probed already, `then` is called at once: a
    /// failing probe takes longer than a joining node waits, so its repeated request is judged by the result before.
    pub(in crate::node) fn probe(self: &Arc<Self>, address: Address, then: impl FnOnce() + Send + 'static) {
        let mut running = lock(&self.running);
        let is_started = running.len() < RUNNING_ADDRESS_PROBES_MAX && running.insert(address.clone());
        drop(running);
        if !is_started {
            return then();
        }
        let this = self.clone();
        self.runtime.spawn(async move {
            let responder = probe_all_resolved_addresses(&this.endpoint, &address)
                .await
                .unwrap_or_else(AddressProbeResult::Unreachable);
            lock(&this.running).remove(&address);
            let _stopping =
                this.shared.inbox.push(InboxLane::Internal, ReplicaInput::ProbeFinished(address, responder));
            then();
        });
    }
}

/// Dials all addresses of a name at once: `localhost` has one on which few nodes listen.
async fn probe_all_resolved_addresses(
    endpoint: &ClientEndpoint,
    address: &Address,
) -> Result<AddressProbeResult, String> {
    let found = lookup_host(address.as_str()).await.map_err(|error| error.to_string())?;
    let mut asking: JoinSet<_> = found
        .take(PROBED_ADDRESSES_PER_HOST_MAX)
        .map(|socket| probe_socket(endpoint.clone(), socket))
        .collect();
    let mut why = "the name has no address".to_owned();
    while let Some(Ok(asked)) = asking.join_next().await {
        why = match asked {
            Ok(responder) => return Ok(responder),
            Err(Error::NoAnswer { .. }) => "no answer".into(),
            Err(error) => error.to_string(),
        };
    }
    Err(why)
}

async fn probe_socket(endpoint: ClientEndpoint, socket: SocketAddr) -> Result<AddressProbeResult, Error> {
    let mut conversation = AdminConnection::connect(socket, endpoint, ADDRESS_PROBE_TIMEOUT).await?;
    let unexpected = || Error::Protocol("the response is of another kind than the request".into());
    let ResponseBody::Status(status) = conversation.request(RequestBody::Status).await? else {
        return Err(unexpected());
    };
    let (incarnation, cluster_id) = match conversation.server_supports_0_3() {
        false => (Incarnation { id: status.id, disk: WILDCARD_DISK_ID }, None),
        true => match conversation.request(RequestBody::ClusterInfo).await? {
            ResponseBody::ClusterInfo(info) => {
                (Incarnation { id: NodeId(info.node), disk: info.disk }, info.cluster_id)
            }
            _ => return Err(unexpected()),
        },
    };
    Ok(AddressProbeResult::Node { incarnation, cluster_id })
}
