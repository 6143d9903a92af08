//! Injects network faults without any privileges, by putting a UDP *relay* in front of each node.
//!
//! The other nodes and the clients are given the relay's address instead of the node's own. The relay forwards their
//! datagrams to the node, its *target*, and forwards the node's replies back. On the way it can drop, delay, duplicate
//! or reorder them, as a [`LinkFaults`] says.
//!
//! A relay tells senders apart by their source address, so each direction between two nodes can have its own faults. To
//! cut the link from node 1 to node 2, for example, two relays must act. The relay of node 2 drops what node 1 sends to
//! it, and the relay of node 1 drops the replies of node 1 to node 2.
//!
//! The relays run on their own thread, so that busy clients and checkers cannot delay a datagram.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raftmap::net::relay::{DatagramCounts, LinkFaults, Relay};
use raftmap::storage::random::SplitMix64;
use tokio::runtime::{Builder, Runtime};

use super::catalogue::FaultVariant;
use super::cluster::nodes::NodeProcesses;
use super::streams;
use crate::cli::random::random_stream;

/// The address to which a relay binds. Port 0 lets the system choose a free port.
const ANY_LOOPBACK_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// All relays of a run. There are none if the run injects no network faults.
pub(crate) struct FaultyNetwork {
    /// The relay of each node, by node id.
    relays: BTreeMap<u64, Relay>,
    /// The final datagram counts of the relays that were replaced when their node moved.
    replaced_counts: DatagramCounts,
    /// The directed links that are cut, as `(from, to)`.
    cuts: BTreeSet<(u64, u64)>,
    /// The delay, loss, duplication and reordering on all links that are not cut, including the links of clients.
    conditions: LinkFaults,
    /// The runtime of the relays, or `None` for a network without relays.
    runtime: Option<Runtime>,
    /// The source of each new relay's seed.
    random: SplitMix64,
}

impl FaultyNetwork {
    /// Creates a network without relays, in which the nodes reach each other directly.
    pub(crate) fn direct() -> Self {
        Self {
            relays: BTreeMap::new(),
            replaced_counts: DatagramCounts::default(),
            cuts: BTreeSet::new(),
            conditions: LinkFaults::default(),
            runtime: None,
            random: SplitMix64(0),
        }
    }

    /// Puts a relay in front of each node, and configures the nodes to use the relays from their next start on.
    pub(crate) async fn with_relays(nodes: &mut NodeProcesses, seed: u64) -> io::Result<Self> {
        let random = random_stream(seed, streams::RELAYS);
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raftmap-relays")
            .enable_all()
            .build()?;
        let mut network = Self::direct();
        network.runtime = Some(runtime);
        network.random = random;

        for id in nodes.ids() {
            network.add_relay(nodes, id).await?;
        }
        for id in nodes.ids() {
            network.set_addresses_of(nodes, id);
        }
        Ok(network)
    }

    /// Prepares the restart of a node that has lost its data. Gives the node a new relay if it has moved, and tells it
    /// the current addresses of all nodes. The other nodes are not told anything.
    ///
    /// # Errors
    /// No port is free for another relay.
    pub(crate) async fn readdress_wiped_node(
        &mut self,
        nodes: &mut NodeProcesses,
        id: u64,
    ) -> io::Result<()> {
        let has_relays = self.runtime.is_some();
        if has_relays && self.relays.get(&id).map(Relay::target) != nodes.address(id) {
            self.add_relay(nodes, id).await?;
        }
        self.set_addresses_of(nodes, id);
        Ok(())
    }

    /// Puts a relay in front of the node's current address, in place of any earlier relay of that node.
    async fn add_relay(&mut self, nodes: &NodeProcesses, id: u64) -> io::Result<()> {
        let (Some(runtime), Some(target)) = (&self.runtime, nodes.address(id)) else { return Ok(()) };

        // Bind on the relays' own runtime, so that the relay runs there.
        let bound = runtime.handle().spawn(Relay::bind(ANY_LOOPBACK_PORT, target, self.random.draw())).await;
        let relay = bound.unwrap_or_else(|error| Err(io::Error::other(error)))?;

        if let Some(replaced) = self.relays.insert(id, relay) {
            let (to_node, from_node) = replaced.counts();
            self.replaced_counts += to_node;
            self.replaced_counts += from_node;
        }

        self.update_relays();
        Ok(())
    }

    /// Tells the node `id` the current address of every node, from its next start on. If a node has a relay, the
    /// relay's address is used.
    pub(crate) fn set_addresses_of(&self, nodes: &mut NodeProcesses, id: u64) {
        for other in nodes.ids() {
            let relay = self.relays.get(&other).map(Relay::address);
            if let Some(address) = relay.or(nodes.address(other)) {
                nodes.set_peer_address(id, other, address);
            }
        }
    }

    /// Returns the addresses at which clients reach the nodes.
    pub(crate) fn addresses(&self, nodes: &NodeProcesses) -> Vec<SocketAddr> {
        if self.relays.is_empty() {
            return nodes.addresses();
        }
        self.relays.values().map(Relay::address).collect()
    }

    /// Cuts the directed links `cuts`, given as `(from, to)`, and removes all other network faults.
    pub(crate) fn cut_links(&mut self, cuts: BTreeSet<(u64, u64)>) {
        self.cuts = cuts;
        self.conditions = LinkFaults::default();
        self.update_relays();
    }

    /// Applies `conditions` to all links, including the links of clients, and restores any links that were cut.
    pub(crate) fn set_link_faults(&mut self, conditions: LinkFaults) {
        self.cuts = BTreeSet::new();
        self.conditions = conditions;
        self.update_relays();
    }

    /// Configures every relay according to `self.cuts` and `self.conditions`.
    fn update_relays(&self) {
        for (to, relay) in &self.relays {
            // The defaults apply to senders that are not nodes, which are the clients.
            relay.set_faults_to_target(self.conditions);
            relay.set_faults_from_target(self.conditions);

            // A connection carries data in both directions, whichever node opened it. So each relay needs the faults of
            // both directions.
            for (from, other) in self.relays.iter().filter(|(from, _)| *from != to) {
                relay.set_faults_for_source(
                    other.target(),
                    self.faults_of_link(*from, *to),
                    self.faults_of_link(*to, *from),
                );
            }
        }
    }

    /// Returns the faults on the link from the node `from` to the node `to`.
    fn faults_of_link(&self, from: u64, to: u64) -> LinkFaults {
        if self.cuts.contains(&(from, to)) { LinkFaults::CUT } else { self.conditions }
    }

    /// Returns whether a fault of this `variant` has affected any datagram since the counts were `before`.
    pub(crate) fn has_affected_datagrams(&self, variant: FaultVariant, before: &DatagramCounts) -> bool {
        let now = self.counts();
        let cut = now.cut > before.cut;
        let lost = now.lost > before.lost;
        let doubled = now.doubled > before.doubled;
        let held = now.held > before.held;

        match variant {
            FaultVariant::Slow => now.delayed > before.delayed,
            FaultVariant::Lossy => lost,
            FaultVariant::Duplicating => doubled,
            FaultVariant::Reordering => held,
            FaultVariant::Storm => lost && doubled && held,
            _ => cut,
        }
    }

    /// Returns the datagram counts since the start of the run, summed over all relays and both directions.
    pub(crate) fn counts(&self) -> DatagramCounts {
        let mut sum = self.replaced_counts;
        for relay in self.relays.values() {
            let (to_node, from_node) = relay.counts();
            sum += to_node;
            sum += from_node;
        }
        sum
    }
}

impl Drop for FaultyNetwork {
    fn drop(&mut self) {
        // Dropping a runtime blocks, which is not allowed inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::time::Duration;

    /// Whether this fault affects any of many datagrams that pass through one relay.
    async fn is_any_datagram_affected(variant: FaultVariant, conditions: LinkFaults) -> bool {
        const SENT: u64 = 200;
        let mut nodes = NodeProcesses::new(Path::new("unused"), 3).expect("ports");
        let mut network = FaultyNetwork::with_relays(&mut nodes, 1).await.expect("relays");
        let before = network.counts();
        network.set_link_faults(conditions);
        let socket = std::net::UdpSocket::bind(ANY_LOOPBACK_PORT).expect("a socket");
        for _ in 0..SENT {
            socket.send_to(b"x", network.addresses(&nodes)[0]).expect("sent");
        }
        while network.counts().came < SENT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        network.has_affected_datagrams(variant, &before)
    }

    #[tokio::test]
    async fn a_network_fault_counts_only_if_datagrams_were_affected() {
        let calm = LinkFaults::default();
        let lossy = LinkFaults { lost_per_mille: 300, ..calm };
        let doubling = LinkFaults { doubled_per_mille: 300, ..calm };
        let slow = LinkFaults { delay: Duration::from_millis(1), ..calm };
        let held = LinkFaults { held_per_mille: 300, ..calm };
        let storm = LinkFaults { lost_per_mille: 300, doubled_per_mille: 300, held_per_mille: 300, ..calm };
        for (variant, conditions) in [
            (FaultVariant::Isolate, LinkFaults::CUT),
            (FaultVariant::Slow, slow),
            (FaultVariant::Lossy, lossy),
            (FaultVariant::Duplicating, doubling),
            (FaultVariant::Reordering, held),
            (FaultVariant::Storm, storm),
        ] {
            assert!(is_any_datagram_affected(variant, conditions).await, "{variant:?}");
            assert!(!is_any_datagram_affected(variant, calm).await, "{variant:?}");
        }
        assert!(
            !is_any_datagram_affected(FaultVariant::Storm, lossy).await,
            "a storm needs loss, duplication and reordering"
        );
    }

    #[tokio::test]
    async fn a_one_way_cut_applies_on_the_relays_of_both_nodes() {
        let mut nodes = NodeProcesses::new(Path::new("unused"), 3).expect("ports");
        let mut network = FaultyNetwork::with_relays(&mut nodes, 1).await.expect("relays");
        let homes = nodes.addresses();
        let good = LinkFaults::default();
        let cut = LinkFaults::CUT;
        network.cut_links([(1, 2)].into());
        assert_eq!(network.relays[&2].faults_for_source(homes[0]), (cut, good));
        assert_eq!(network.relays[&1].faults_for_source(homes[1]), (good, cut));
        assert_eq!(network.relays[&3].faults_for_source(homes[0]), (good, good));
        assert_eq!(network.relays[&2].default_faults(), (good, good), "clients get through");
        network.set_link_faults(good);
        assert_eq!(network.relays[&2].faults_for_source(homes[0]), (good, good));
    }

    #[tokio::test]
    async fn the_replacement_of_a_partitioned_node_inherits_its_cut_links() {
        let mut nodes = NodeProcesses::new(Path::new("unused"), 3).expect("ports");
        let mut network = FaultyNetwork::with_relays(&mut nodes, 1).await.expect("relays");
        let before = network.addresses(&nodes);
        network.cut_links([(1, 2)].into());
        nodes.move_to_new_address(1).expect("a port");
        network.readdress_wiped_node(&mut nodes, 1).await.expect("a relay");
        let home = nodes.address(1).expect("it is there");
        assert_eq!(network.relays[&2].faults_for_source(home), (LinkFaults::CUT, LinkFaults::default()));
        let after = network.addresses(&nodes);
        assert!(before[0] != after[0] && before[1..] == after[1..]);
    }
}
