//! Incoming connections: handshakes bounded in number and time, then each connection to where its protocol
//! belongs.

use std::net::SocketAddr;
use std::sync::Arc;

use quinn::{Connection, ConnectionError, Incoming};
use rustls::pki_types::CertificateDer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Shared;
use super::greet::{self, GreetError, Remote};
use super::link::Link;
use crate::identity::Certified;
use crate::server;
use crate::stream::{self, CloseCode, StreamError};
use crate::supervise::Tasks;
use crate::tls::{self, Alpn};

/// Accepts until the transport stops. An endpoint that ends before that is dead.
pub(super) fn run(shared: Arc<Shared>) -> impl Future<Output = ()> + Send {
    // Made here, not in the task: a runtime may end before it has begun that.
    let watch = RuntimeWatch(shared.tasks.clone());
    async move {
        let _watch = watch;
        accept(shared).await;
    }
}

async fn accept(shared: Arc<Shared>) {
    let slots = Arc::new(Semaphore::new(shared.limits.handshakes));
    while let Some(incoming) = shared.endpoint.accept().await {
        let Some((incoming, slot)) = admit_handshake(&shared, &slots, incoming) else { continue };
        shared.tasks.spawn("handshake", handshake(shared.clone(), incoming, slot));
    }
    if !shared.tasks.is_stopping() {
        shared.tasks.report("the transport's socket is dead".into());
    }
}

/// Reports the end of the runtime: where this is dropped before the transport was stopped, all tasks were.
struct RuntimeWatch(Tasks);

impl Drop for RuntimeWatch {
    fn drop(&mut self) {
        if !self.0.is_stopping() {
            self.0.report("the tokio runtime on which it was started has ended".into());
        }
    }
}

/// Under load an address must first prove that it can hear us; at the bound nobody is let in.
fn admit_handshake(
    shared: &Shared,
    slots: &Arc<Semaphore>,
    incoming: Incoming,
) -> Option<(Incoming, OwnedSemaphorePermit)> {
    let Ok(slot) = slots.clone().try_acquire_owned() else {
        shared.counters.handshakes_turned_away.add_one();
        incoming.ignore();
        return None;
    };
    let loaded = slots.available_permits() < shared.limits.handshakes * 3 / 4;
    if loaded && !incoming.remote_address_validated() && incoming.may_retry() {
        // It says no only when a retry is not allowed, which was just asked.
        let _ = incoming.retry();
        return None;
    }
    Some((incoming, slot))
}

async fn handshake(shared: Arc<Shared>, incoming: Incoming, slot: OwnedSemaphorePermit) {
    let addr = incoming.remote_address();
    let shown = shared.trust.shown();
    // Its first packet alone may be one that no client sends.
    let shaken = async { incoming.accept()?.await };
    let connection = match tokio::time::timeout(shared.limits.handshake, shaken).await {
        Ok(Ok(connection)) => connection,
        // Anybody may try: a failed handshake is worth no more than a debug line.
        Ok(Err(error)) => {
            shared.counters.refused.add_one();
            note_certificates(&shared, addr, &error);
            return tracing::debug!(%addr, %error, "handshake failed");
        }
        Err(_) => {
            shared.counters.refused.add_one();
            return tracing::debug!(%addr, "handshake took too long");
        }
    };
    let admitted = tls::admit(&connection, &shared.identity).map_err(|refusal| refusal.to_string());
    let believed = || shared.trust.check(&connection).map_err(|distrust| distrust.to_string());
    match admitted.and_then(|admitted| believed().map(|()| admitted)) {
        Ok((alpn @ (Alpn::Peer | Alpn::LegacyPeer), certified)) => {
            welcome_peer(&shared, connection, (alpn, &certified), shown).await;
        }
        Ok((Alpn::Client, certified)) => {
            let greeted = server::greet(&shared, connection, certified).await;
            drop(slot);
            if let Some(greeted) = greeted {
                server::serve(&shared, greeted).await;
            }
        }
        Err(refusal) => refuse(&shared, &connection, &refusal),
    }
}

/// Tells of a member whose certificate this node does not take, or the other way round. Otherwise only the
/// dialling side would log it.
fn note_certificates(shared: &Shared, addr: SocketAddr, error: &ConnectionError) {
    let is_there = |link: &&Arc<Link>| link.addresses().iter().any(|address| address.parse() == Ok(addr));
    let links = shared.links.read();
    if tls::is_about_certificates(error)
        && let Some(link) = links.values().find(is_there)
    {
        let trouble = "it calls, and one of the two does not take the other's certificate: members need identities by one authority";
        link.note_trouble(trouble.into());
    }
}

/// Any node of this cluster, where members may change: one that is no peer of ours may know of newer ones.
async fn welcome_peer(
    shared: &Arc<Shared>,
    connection: Connection,
    (alpn, certified): (Alpn, &Certified),
    shown: CertificateDer<'static>,
) {
    let node = match tls::require_node(certified, None) {
        Ok(node) => node,
        Err(refusal) => return refuse(shared, &connection, &refusal.to_string()),
    };
    let is_fixed = !shared.handler.members_may_change();
    if node == shared.node || is_fixed && node > shared.node {
        return refuse(shared, &connection, &format!("node {node} must not dial node {}", shared.node));
    }
    if is_fixed && shared.links.get(node).is_none() {
        return refuse(shared, &connection, &format!("node {node} is no peer of node {}", shared.node));
    }
    tls::widen_for_peer(&connection);
    let greeting = greet::second(shared, Remote { node, alpn }, connection.clone(), shown);
    match greet::within(shared.limits.handshake, connection.clone(), greeting).await {
        Ok(established) => {
            if let Err(full) = shared.take_in(node, established) {
                stream::close(&connection, CloseCode::Refused, &full);
            }
        }
        Err(error) => {
            count(shared, &error);
            if let Some(link) = shared.links.get(node) {
                link.note_trouble(error.to_string());
            }
        }
    }
}

/// Counts a failed greeting. Refused hellos were counted when they were checked.
fn count(shared: &Shared, error: &GreetError) {
    match error {
        GreetError::Silent(_) => shared.counters.refused.add_one(),
        GreetError::Stream(StreamError::Frame(_)) => shared.counters.malformed.add_one(),
        GreetError::Refused(_)
        | GreetError::RefusedThere(_)
        | GreetError::Connection(_)
        | GreetError::Stream(_) => {}
    }
}

fn refuse(shared: &Shared, connection: &Connection, reason: &str) {
    shared.counters.refused.add_one();
    tracing::debug!(addr = %connection.remote_address(), reason, "connection refused");
    stream::close(connection, CloseCode::Refused, reason);
}
