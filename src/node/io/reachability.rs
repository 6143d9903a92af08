//! The leader probes a joining node at its advertised address before that address enters the membership. A node that only dials
//! out would vote and look healthy, and no client could reach it once it leads.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_net::ClientEndpoint;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;

use crate::admin::Conversation;
use crate::node::shared::lock;
use crate::raft::membership::request::AdminError;
use crate::wire::client::{Answer, Ask};
use crate::wire::members::Address;

/// Timeout for one address.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Addresses of one name that are tried.
const ADDRESSES_MAX: usize = 4;
/// Nodes whose failed probes are remembered.
const NODES_MAX: usize = 64;

/// Probes joining nodes, with at most one probe in flight for each.
pub(in crate::node) struct Reachability {
    endpoint: ClientEndpoint,
    runtime: Handle,
    calls: Mutex<BTreeMap<NodeId, Call>>,
}

/// A probe that is in flight, or has failed.
#[derive(Default)]
struct Call {
    is_running: bool,
    /// The address of the latest failed probe, and the refusal.
    failed: Option<(Address, String)>,
}

impl Reachability {
    pub(in crate::node) fn new(endpoint: ClientEndpoint, runtime: Handle) -> Self {
        Self { endpoint, runtime, calls: Mutex::default() }
    }

    /// Tells `then` whether node `id` responds at `address`. A failing probe takes longer than the node waits, so its next
    /// request gets the cached refusal at once, while the address is probed again.
    pub(in crate::node) fn check(
        self: &Arc<Self>,
        id: NodeId,
        address: Address,
        then: impl FnOnce(Result<(), AdminError>) + Send + 'static,
    ) {
        let mut calls = lock(&self.calls);
        if calls.len() >= NODES_MAX {
            calls.retain(|_, call| call.is_running);
        }
        let call = calls.entry(id).or_default();
        let was_running = std::mem::replace(&mut call.is_running, true);
        let known = match &call.failed {
            Some((failed, words)) if *failed == address => Some(AdminError::Refused(words.clone())),
            _ => was_running.then(|| AdminError::UnderWay { waits_for: format!("an answer at {address}") }),
        };
        drop(calls);
        let then = match known {
            Some(error) => {
                then(Err(error));
                None
            }
            None => Some(then),
        };
        if !was_running {
            let this = self.clone();
            self.runtime.spawn(async move {
                let result = this.call(id, &address).await;
                let result = this.record(id, address, result);
                then.into_iter().for_each(|then| then(result.clone()));
            });
        }
    }

    async fn call(&self, id: NodeId, address: &Address) -> Result<(), String> {
        let found = tokio::net::lookup_host(address.as_str()).await.map_err(|error| error.to_string())?;
        let mut why = "the name has no address".to_string();
        for socket in found.take(ADDRESSES_MAX) {
            let asked = async {
                Conversation::begin(socket, self.endpoint.clone(), TIMEOUT).await?.ask(Ask::Status).await
            };
            why = match asked.await {
                Ok(Answer::Status(status)) if status.id == id => return Ok(()),
                Ok(Answer::Status(status)) => format!("node {} answers there", status.id),
                Ok(_) => "the response is not a status".into(),
                Err(error) => error.to_string(),
            };
        }
        Err(why)
    }

    fn record(&self, id: NodeId, address: Address, result: Result<(), String>) -> Result<(), AdminError> {
        let mut calls = lock(&self.calls);
        let before = calls.remove(&id).and_then(|call| call.failed);
        let Err(why) = result else { return Ok(()) };
        let words = format!(
            "the leader cannot reach node {id} at {address}, the address that it advertises ({why}): correct its \
             `NodeOptions::advertise`, or its own entry in `NodeConfig::peers`"
        );
        if before.is_none_or(|(failed, _)| failed != address) {
            tracing::warn!("{words}");
        }
        calls.insert(id, Call { is_running: false, failed: Some((address, words.clone())) });
        Err(AdminError::Refused(words))
    }
}
