//! The host of a running node: the real network, log and threads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{Batch, NodeId};
use tokio::sync::watch;

use super::arrivals::{Gauge, Progress};
use super::jobs::JobSender;
use super::links::PeerOutput;
use super::log_threads::WriterHandle;
use super::replica::{ClientId, Host, Job};
use super::revocation;
use super::shared::{Shared, lock};
use crate::raft::roster::{Address, Roster};
use crate::raft::{BatchNumber, Outbound, SoftState};
use crate::wire::client::Response;
use crate::wire::hello::Hello;
use crate::wire::members::About;

/// What the replica acts through in a running node.
pub(super) struct LiveHost<F: Fs> {
    pub(super) peers: PeerOutput,
    pub(super) writer: WriterHandle<F>,
    pub(super) shared: Arc<Shared>,
    pub(super) jobs: JobSender,
    pub(super) soft: watch::Sender<SoftState>,
    /// Where this node was told that members are.
    pub(super) told: BTreeMap<NodeId, Address>,
    pub(super) started: Instant,
    /// What this start says of itself.
    pub(super) hello: Hello,
    /// How much of a snapshot has come.
    pub(super) progress: Gauge,
    /// Notes that the directory lacks something.
    pub(super) forgets: Box<dyn Fn(&str) + Send>,
}

impl<F: Fs> Host for LiveHost<F> {
    fn roster(&mut self, roster: &Arc<Roster>) {
        self.peers.peers.revoke(&roster.revoked);
        self.shared.set_newest(roster);
        self.peers.peers.set(whom_to_call(&self.told, roster));
    }

    fn founded(&mut self, roster: &Arc<Roster>) {
        self.roster(roster);
        self.peers.peers.meet_again();
    }

    fn may_revoke(&self, key: [u8; 32], roster: &Roster) -> Result<(), String> {
        let peers = &self.peers.peers;
        revocation::check(key, roster, peers.own_key(), &peers.keys())
    }

    fn forgot(&mut self, why: &str) {
        (self.forgets)(why);
    }

    fn settled(&mut self, roster: &Arc<Roster>) {
        self.shared.set_settled(roster);
    }

    fn send(&mut self, outbound: Outbound) {
        self.peers.send(&outbound);
    }

    fn submit(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit(number, batch);
    }

    fn submit_at_once(&mut self, number: BatchNumber, batch: Batch) {
        self.writer.submit_at_once(number, batch);
    }

    fn reply(&mut self, client: ClientId, response: Response) {
        self.shared.clients.reply(client, response);
    }

    fn start(&mut self, job: Job) {
        self.jobs.start(job);
    }

    fn changed(&mut self, state: SoftState) {
        tracing::info!(term = %state.term, role = ?state.role, leader = ?state.leader, "role");
        self.soft.send_replace(state);
    }

    fn address_of(&self, member: NodeId) -> Option<SocketAddr> {
        self.peers.peers.address(member.0)
    }

    fn time(&self) -> Duration {
        self.started.elapsed()
    }

    fn about(&self) -> About {
        About { disk: self.hello.disk, ..lock(&self.shared.about).clone() }
    }

    fn counters(&self) -> Vec<(&'static str, u64)> {
        let mut counters = self.peers.peers.counters();
        counters.extend(self.shared.inbox.counters());
        let Progress { here, of } = self.progress.read().unwrap_or_default();
        counters.extend([
            ("node_boot", self.hello.boot),
            ("node_speaks", self.hello.protocol_max.into()),
            ("node_filled_bytes_now", here),
            ("node_fill_bytes_now", of),
        ]);
        counters
    }
}

/// Where each member is: as the roster says, and as this node was told. Without a roster, all that it was told of.
pub(super) fn whom_to_call(
    told: &BTreeMap<NodeId, Address>,
    roster: &Roster,
) -> BTreeMap<u64, Vec<Arc<str>>> {
    let mut all: BTreeMap<u64, BTreeSet<&Address>> = BTreeMap::new();
    for (id, member) in roster.named() {
        all.entry(id.0).or_default().extend(member.address.iter().chain(told.get(id)));
    }
    if all.is_empty() {
        all.extend(told.iter().map(|(id, address)| (id.0, [address].into())));
    }
    let words =
        |addresses: BTreeSet<&Address>| addresses.iter().map(|address| address.as_str().into()).collect();
    all.into_iter().map(|(id, addresses)| (id, words(addresses))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Its vote may be needed, and it cannot call a member that has moved.
    #[test]
    fn a_voter_that_leaves_is_called_where_it_was() {
        let mut before = Roster::first(&[NodeId(1), NodeId(2)].into());
        for (id, member) in &mut before.members {
            member.address = Some(format!("node-{}:7001", id.0).parse().unwrap());
        }
        let mut joint = before.clone();
        joint.outgoing = before.voting();
        joint.members.remove(&NodeId(2));
        let called = |roster| whom_to_call(&BTreeMap::new(), roster).remove(&2);
        assert_eq!(called(&joint), Some(vec!["node-2:7001".into()]));
        assert_eq!(called(&joint.left()), None);
    }
}
