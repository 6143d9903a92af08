//! How `init` reaches each listed node.
//!
//! That is normally at the node's listed address. But a machine behind a NAT often cannot reach its own public address,
//! and `init` is usually run on one of the members' machines. So if a listed address is silent, `init` also looks for
//! the node on its own machine. It then cannot vouch for the listed address itself, and relies on the other nodes for
//! that (see `init_addresses`).

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::{AdminConnection, with_timeout};
use crate::clerk::connection::link::Connector;
use crate::clerk::connection::names::Unreached;
use crate::clerk::error::{Error, Result};
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::members::Address;

/// Sends the requests of one call of `init`.
#[derive(Clone)]
pub(super) struct InitRoutes {
    connector: Connector,
    /// The addresses at which nodes of this machine listen, by node id, as far as the caller knows them.
    on_this_machine: BTreeMap<u64, SocketAddr>,
}

/// A node's response, with the address that has led to the node.
pub(super) struct Routed {
    pub(super) via: Address,
    /// `None` if the name does not resolve, which may change while `init` runs.
    pub(super) answer: Option<Result<ResponseBody>>,
}

impl InitRoutes {
    pub(super) fn new(connector: Connector, on_this_machine: BTreeMap<u64, SocketAddr>) -> Self {
        Self { connector, on_this_machine }
    }

    /// Asks node `id`, which is listed at `listed`, for its cluster. Also looks on this machine if half of `timeout`
    /// passes without an answer.
    pub(super) async fn find_node(&self, id: u64, listed: &Address, timeout: Duration) -> Routed {
        let at_listed = self.request(listed, timeout, RequestBody::ClusterInfo);
        let Some(local) = self.local_address(id, listed) else {
            return Routed { via: listed.clone(), answer: at_listed.await };
        };

        let on_this_machine = async {
            tokio::time::sleep(timeout / 2).await;
            self.request(&local, timeout / 2, RequestBody::ClusterInfo).await
        };
        let mut at_listed = std::pin::pin!(at_listed);
        let mut on_this_machine = std::pin::pin!(on_this_machine);

        // The listed address has precedence, so wait for its result in any case.
        let (answer, local_answer) = tokio::select! {
            answer = &mut at_listed => match answer {
                Some(Ok(_)) => (answer, None),
                Some(Err(_)) | None => (answer, on_this_machine.await),
            },
            local_answer = &mut on_this_machine => (at_listed.await, local_answer),
        };

        let is_local = matches!(&local_answer, Some(Ok(ResponseBody::ClusterInfo(info))) if info.node == id);
        if is_local && !matches!(answer, Some(Ok(_))) {
            return Routed { via: local.clone(), answer: local_answer };
        }
        Routed { via: listed.clone(), answer }
    }

    /// Returns where node `id` would listen if it ran on this machine, unless that is its listed address.
    fn local_address(&self, id: u64, listed: &Address) -> Option<Address> {
        let local = match self.on_this_machine.get(&id) {
            Some(listen) => Address::from(*listen),
            None if listed.is_loopback() => return None,
            None => SocketAddr::from((Ipv4Addr::LOCALHOST, listed.port())).into(),
        };
        (local != *listed).then_some(local)
    }

    /// Sends one request to the node at `address`. Returns `None` if the name does not resolve.
    pub(super) async fn request(
        &self,
        address: &Address,
        timeout: Duration,
        body: RequestBody,
    ) -> Option<Result<ResponseBody>> {
        let conversation = async {
            match AdminConnection::connect_by_name(address, &self.connector, timeout).await {
                Ok(mut connection) => connection.request(body).await.map(Some),
                Err(Unreached::Unresolved(_)) => Ok(None),
                Err(Unreached::Failed(errors)) => {
                    Err(errors.into_iter().next().unwrap_or(Error::NoAnswer { deadline: timeout }))
                }
            }
        };
        with_timeout(timeout, conversation).await.transpose()
    }
}
