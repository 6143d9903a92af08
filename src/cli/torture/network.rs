//! The links of a run: one relay before each node, for all who are told to reach it there. It tells the others by
//! the addresses that they send from, so each way from node to node has its own weather.
//!
//! They have a thread of their own: what clients and checkers compute must not delay a datagram.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use raftmap::net::relay::{Counts, Relay, Weather};
use tokio::runtime::{Builder, Runtime};

use super::catalogue::Sort;
use super::cluster::nodes::Nodes;
use crate::cli::random::Random;

const ANY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// All relays of a run; none where links are to be left alone.
pub(crate) struct Network {
    /// By whom it leads to.
    relays: BTreeMap<u64, Relay>,
    /// What relays that are gone have done.
    gone: Counts,
    /// Ways that are cut, each from a node to another.
    cuts: BTreeSet<(u64, u64)>,
    /// Of all others, those of clients too.
    weather: Weather,
    /// The relays'; gone only with the network.
    runtime: Option<Runtime>,
    dice: Random,
}

impl Network {
    /// Every node is reached as it is.
    pub(crate) fn direct() -> Self {
        Self {
            relays: BTreeMap::new(),
            gone: Counts::default(),
            cuts: BTreeSet::new(),
            weather: Weather::default(),
            runtime: None,
            dice: Random::new(0),
        }
    }

    /// A relay before each of the `nodes`, who are told to use them.
    pub(crate) async fn between(nodes: &mut Nodes, seed: u64) -> io::Result<Self> {
        let dice = Random::branch(seed, u64::MAX - 1);
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("raftmap-relays")
            .enable_all()
            .build()?;
        let mut network = Self::direct();
        (network.runtime, network.dice) = (Some(runtime), dice);
        for id in nodes.ids() {
            network.lead_to(nodes, id).await?;
        }
        nodes.ids().into_iter().for_each(|id| network.tell(nodes, id));
        Ok(network)
    }

    /// A node begins anew: it is told where all are by now. The others are told nothing.
    ///
    /// # Errors
    /// There is no port for another relay.
    pub(crate) async fn begin_anew(&mut self, nodes: &mut Nodes, id: u64) -> io::Result<()> {
        if self.runtime.is_some() && self.relays.get(&id).map(Relay::target) != nodes.address(id) {
            self.lead_to(nodes, id).await?;
        }
        self.tell(nodes, id);
        Ok(())
    }

    /// Puts a relay before a node where it is.
    async fn lead_to(&mut self, nodes: &Nodes, id: u64) -> io::Result<()> {
        let (Some(runtime), Some(target)) = (&self.runtime, nodes.address(id)) else { return Ok(()) };
        let bound = runtime.handle().spawn(Relay::bind(ANY, target, self.dice.next())).await;
        let relay = bound.unwrap_or_else(|error| Err(io::Error::other(error)))?;
        if let Some(gone) = self.relays.insert(id, relay) {
            let (there, back) = gone.counts();
            self.gone += there;
            self.gone += back;
        }
        self.apply();
        Ok(())
    }

    /// Tells a node where all are, from its next start on.
    pub(crate) fn tell(&self, nodes: &mut Nodes, id: u64) {
        for other in nodes.ids() {
            let relay = self.relays.get(&other).map(Relay::address);
            if let Some(address) = relay.or(nodes.address(other)) {
                nodes.place(id, other, address);
            }
        }
    }

    /// The nodes' addresses as clients are told them.
    pub(crate) fn addresses(&self, nodes: &Nodes) -> Vec<SocketAddr> {
        match self.relays.is_empty() {
            true => nodes.addresses(),
            false => self.relays.values().map(Relay::address).collect(),
        }
    }

    /// Cuts these ways, each from a node to another; all others are as they should be.
    pub(crate) fn cut(&mut self, cuts: BTreeSet<(u64, u64)>) {
        (self.cuts, self.weather) = (cuts, Weather::default());
        self.apply();
    }

    /// Gives all links this weather, those of clients too.
    pub(crate) fn set(&mut self, weather: Weather) {
        (self.cuts, self.weather) = (BTreeSet::new(), weather);
        self.apply();
    }

    fn apply(&self) {
        let way = |from, to| if self.cuts.contains(&(from, to)) { Weather::CUT } else { self.weather };
        for (to, relay) in &self.relays {
            relay.set_there(self.weather);
            relay.set_back(self.weather);
            // A connection that somebody else began carries both directions too.
            for (from, other) in self.relays.iter().filter(|(from, _)| *from != to) {
                relay.set_apart(other.target(), way(*from, *to), way(*to, *from));
            }
        }
    }

    /// Whether datagrams have met this fault since `before`.
    pub(crate) fn met(&self, sort: Sort, before: &Counts) -> bool {
        let now = self.counts();
        let cut = now.cut > before.cut;
        let lost = now.lost > before.lost;
        let (doubled, held) = (now.doubled > before.doubled, now.held > before.held);
        match sort {
            Sort::Slow => now.delayed > before.delayed,
            Sort::Lossy => lost,
            Sort::Doubling => doubled,
            Sort::Reordering => held,
            Sort::Storm => lost && doubled && held,
            _ => cut,
        }
    }

    /// What became of all datagrams together.
    pub(crate) fn counts(&self) -> Counts {
        let mut sum = self.gone;
        for relay in self.relays.values() {
            let (there, back) = relay.counts();
            sum += there;
            sum += back;
        }
        sum
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A runtime may not be waited for where others run.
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

    /// Whether some of many datagrams through one relay meet that fault.
    async fn meets(sort: Sort, weather: Weather) -> bool {
        const SENT: u64 = 200;
        let mut nodes = Nodes::new(Path::new("unused"), 3).expect("ports");
        let mut network = Network::between(&mut nodes, 1).await.expect("relays");
        let before = network.counts();
        network.set(weather);
        let socket = std::net::UdpSocket::bind(ANY).expect("a socket");
        for _ in 0..SENT {
            socket.send_to(b"x", network.addresses(&nodes)[0]).expect("sent");
        }
        while network.counts().came < SENT {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        network.met(sort, &before)
    }

    #[tokio::test]
    async fn a_fault_of_links_is_met_by_datagrams_or_not_at_all() {
        let calm = Weather::default();
        let (lossy, doubling) =
            (Weather { lost_per_mille: 300, ..calm }, Weather { doubled_per_mille: 300, ..calm });
        let (slow, held) =
            (Weather { delay: Duration::from_millis(1), ..calm }, Weather { held_per_mille: 300, ..calm });
        let storm = Weather { lost_per_mille: 300, doubled_per_mille: 300, held_per_mille: 300, ..calm };
        for (sort, weather) in [
            (Sort::Isolate, Weather::CUT),
            (Sort::Slow, slow),
            (Sort::Lossy, lossy),
            (Sort::Doubling, doubling),
            (Sort::Reordering, held),
            (Sort::Storm, storm),
        ] {
            assert!(meets(sort, weather).await, "{sort:?}");
            assert!(!meets(sort, calm).await, "{sort:?}");
        }
        assert!(!meets(Sort::Storm, lossy).await, "all of it");
    }

    #[tokio::test]
    async fn a_cut_way_is_cut_on_both_relays_that_carry_it() {
        let mut nodes = Nodes::new(Path::new("unused"), 3).expect("ports");
        let mut network = Network::between(&mut nodes, 1).await.expect("relays");
        let homes = nodes.addresses();
        let (good, cut) = (Weather::default(), Weather::CUT);
        network.cut([(1, 2)].into());
        assert_eq!(network.relays[&2].weather_of(homes[0]), (cut, good));
        assert_eq!(network.relays[&1].weather_of(homes[1]), (good, cut));
        assert_eq!(network.relays[&3].weather_of(homes[0]), (good, good));
        assert_eq!(network.relays[&2].weather(), (good, good), "clients get through");
        network.set(good);
        assert_eq!(network.relays[&2].weather_of(homes[0]), (good, good));
    }

    #[tokio::test]
    async fn whoever_takes_a_cut_nodes_place_is_cut_off_as_well() {
        let mut nodes = Nodes::new(Path::new("unused"), 3).expect("ports");
        let mut network = Network::between(&mut nodes, 1).await.expect("relays");
        let before = network.addresses(&nodes);
        network.cut([(1, 2)].into());
        nodes.move_away(1).expect("a port");
        network.begin_anew(&mut nodes, 1).await.expect("a relay");
        let home = nodes.address(1).expect("it is there");
        assert_eq!(network.relays[&2].weather_of(home), (Weather::CUT, Weather::default()));
        let after = network.addresses(&nodes);
        assert!(before[0] != after[0] && before[1..] == after[1..]);
    }
}
