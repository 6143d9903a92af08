//! The network between nodes, and between clients and nodes: reachability and delays.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::rng::SimRng;
use crate::setup::NetworkConditions;

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkEnd {
    Node(usize),
    Client(usize),
}

/// The state of all links. Each direction of a link is independent.
#[derive(Debug)]
pub struct Links {
    setup: NetworkConditions,
    rng: SimRng,
    cut: BTreeSet<(LinkEnd, LinkEnd)>,
    /// The number of messages that were lost, not counting those dropped by a partition.
    pub lost: u64,
    pub duplicated: u64,
    pub late: u64,
    /// The number of client requests and responses that were lost with their connection.
    pub broken: u64,
    /// The endpoints that are permanently cut off.
    severed: BTreeSet<LinkEnd>,
    /// Links that are worse than the others.
    degraded: BTreeMap<(LinkEnd, LinkEnd), LinkDegradation>,
    /// The profile of each link on an uneven network, and the generator that draws it.
    profiles: BTreeMap<(LinkEnd, LinkEnd), LinkProfile>,
    profile_rng: SimRng,
    /// The latest arrival time on each link. A message that arrives earlier has been reordered.
    last_arrival: BTreeMap<(LinkEnd, LinkEnd), Duration>,
    /// The faults that have hit messages since this field was last cleared.
    pub observed: ObservedLinkFaults,
}

/// How much worse one direction of a link is than the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkDegradation {
    /// The delay that is added to the usual one.
    pub extra_delay: Duration,
    /// The additional loss rate, in thousandths.
    pub loss: u64,
    /// The additional duplication rate, in thousandths.
    pub duplicated: u64,
}

/// The permanent deviation of one direction of a link, in percent of the network's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LinkProfile {
    delay: u32,
    loss: u64,
    duplicated: u64,
}

const EVEN_PROFILE: LinkProfile = LinkProfile { delay: 100, loss: 100, duplicated: 100 };

/// The faults that have hit messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedLinkFaults {
    pub lost: bool,
    pub duplicated: bool,
    /// A message was duplicated on a link with an additional duplication rate.
    pub duplicated_by_degraded_link: bool,
    /// A message took a link with an extra delay.
    pub slowed: bool,
    pub reordered: bool,
    /// A message between a client and a node was dropped while the opposite direction was open.
    pub cut_one_way: bool,
}

/// The shape of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionShape {
    /// One node is cut off from all others.
    IsolateOne,
    /// Two groups are cut off from each other.
    Halves,
    /// Two groups are cut off from each other, and one node reaches both.
    Bridge,
    /// Each node reaches only its two neighbours.
    Ring,
    /// One node can only send, or only receive.
    OneWay,
}

impl PartitionShape {
    pub fn coverage_mark(self) -> &'static str {
        match self {
            Self::IsolateOne => "one node was cut off",
            Self::Halves => "the network was partitioned in two",
            Self::Bridge => "one node bridged a network partition",
            Self::Ring => "the network was partitioned into a ring",
            Self::OneWay => "a node was cut off one way",
        }
    }
}

pub const PARTITION_SHAPES: [PartitionShape; 5] = [
    PartitionShape::IsolateOne,
    PartitionShape::Halves,
    PartitionShape::Bridge,
    PartitionShape::Ring,
    PartitionShape::OneWay,
];

impl Links {
    pub fn new(setup: NetworkConditions, rng: SimRng, each: SimRng) -> Self {
        Self {
            setup,
            rng,
            profiles: BTreeMap::new(),
            profile_rng: each,
            cut: BTreeSet::new(),
            severed: BTreeSet::new(),
            degraded: BTreeMap::new(),
            last_arrival: BTreeMap::new(),
            observed: ObservedLinkFaults::default(),
            lost: 0,
            duplicated: 0,
            late: 0,
            broken: 0,
        }
    }

    /// Draws the delay of each copy of a datagram that arrives: none if it is lost, and two if it is duplicated.
    pub fn draw_datagram_delays(
        &mut self,
        now: Duration,
        from: LinkEnd,
        to: LinkEnd,
    ) -> [Option<Duration>; 2] {
        let LinkDegradation { extra_delay: slower, loss, duplicated: doubled } =
            self.degraded.get(&(from, to)).copied().unwrap_or_default();
        if self.is_cut(from, to) {
            return [None; 2];
        }
        self.observed.slowed |= !slower.is_zero();
        let own = self.link_profile(from, to);
        if self.rng.chance_per_mille(self.setup.loss * own.loss / 100 + loss) {
            self.observed.lost = true;
            self.lost += 1;
            return [None; 2];
        }
        let first = self.draw_delay(own) + slower;
        let mut second = None;
        if self.rng.chance_per_mille(self.setup.duplicated * own.duplicated / 100 + doubled) {
            self.observed.duplicated = true;
            self.observed.duplicated_by_degraded_link |= doubled > 0;
            self.duplicated += 1;
            second = Some(self.draw_delay(own) + slower);
        }
        let latest = self.last_arrival.entry((from, to)).or_default();
        self.observed.reordered |= now + first < *latest;
        *latest = (*latest).max(now + first);
        [Some(first), second]
    }

    /// Draws the delay of a message on a reliable stream, where a loss only adds a retransmission. `None` if the link is cut.
    pub fn draw_stream_delay(&mut self, from: LinkEnd, to: LinkEnd) -> Option<Duration> {
        if self.is_cut(from, to) {
            let of_a_client = matches!((from, to), (LinkEnd::Client(_), _) | (_, LinkEnd::Client(_)));
            self.observed.cut_one_way |= of_a_client && !self.is_cut(to, from);
            return None;
        }
        let slower = self.degraded.get(&(from, to)).map_or(Duration::ZERO, |bad| bad.extra_delay);
        let own = self.link_profile(from, to);
        let mut time = self.draw_delay(own) + slower;
        while self.rng.chance_per_mille(self.setup.loss * own.loss / 100) {
            self.lost += 1;
            time += self.setup.delay * 2 + Duration::from_millis(20);
        }
        Some(time)
    }

    /// Whether a client's request or response is lost with its connection.
    pub fn draw_connection_break(&mut self) -> bool {
        let breaks = self.setup.broken > 0 && self.rng.chance_per_mille(self.setup.broken);
        self.broken += u64::from(breaks);
        breaks
    }

    fn link_profile(&mut self, from: LinkEnd, to: LinkEnd) -> LinkProfile {
        if !self.setup.uneven {
            return EVEN_PROFILE;
        }
        let each = &mut self.profile_rng;
        let draw = || LinkProfile {
            delay: each.between(50, 200) as u32,
            loss: each.below(201),
            duplicated: each.below(201),
        };
        *self.profiles.entry((from, to)).or_insert_with(draw)
    }

    fn draw_delay(&mut self, own: LinkProfile) -> Duration {
        let jitter = Duration::from_micros(self.rng.below(self.setup.jitter.as_micros() as u64));
        let mut time = (self.setup.delay + jitter) * own.delay / 100;
        if self.rng.chance_per_mille(self.setup.late) {
            self.late += 1;
            time += Duration::from_millis(self.rng.below(2_000));
        }
        time
    }

    pub fn is_cut(&self, from: LinkEnd, to: LinkEnd) -> bool {
        self.cut.contains(&(from, to)) || self.severed.contains(&from) || self.severed.contains(&to)
    }

    /// Replaces the set of links that are cut.
    pub fn set_cut_links(&mut self, cut: BTreeSet<(LinkEnd, LinkEnd)>) {
        self.cut = cut;
    }

    /// Replaces the delays and fault rates of the links that are not cut.
    pub fn set_conditions(&mut self, setup: NetworkConditions) {
        self.setup = setup;
    }

    pub fn heal_partitions(&mut self) {
        self.cut.clear();
    }

    /// Undoes [`Links::degrade_link`] for one direction.
    pub fn restore_link(&mut self, from: LinkEnd, to: LinkEnd) {
        self.degraded.remove(&(from, to));
    }

    pub fn isolate_permanently(&mut self, end: LinkEnd) {
        self.severed.insert(end);
    }

    /// Adds delay, loss or duplication to one direction of a link.
    pub fn degrade_link(&mut self, from: LinkEnd, to: LinkEnd, bad: LinkDegradation) {
        self.degraded.insert((from, to), bad);
    }

    pub fn is_any_node_link_cut(&self) -> bool {
        self.cut.iter().any(|(from, to)| matches!((from, to), (LinkEnd::Node(_), LinkEnd::Node(_))))
    }

    /// Delivers all further messages promptly and in order. If small appends were still reordered, replicating a long log would
    /// outlast the recovery timeout.
    pub fn end_faults(&mut self) {
        self.heal_partitions();
        self.setup.jitter = Duration::ZERO;
        self.degraded.clear();
        (self.setup.loss, self.setup.duplicated, self.setup.late, self.setup.broken) = (0, 0, 0, 0);
        self.setup.uneven = false;
    }

    /// Cuts links between nodes by `shape`, and random links between clients and nodes.
    ///
    /// The isolated or bridging node is often `leader`, because that exercises the most code.
    pub fn partition(
        &mut self,
        shape: PartitionShape,
        nodes: usize,
        clients: usize,
        leader: usize,
        rng: &mut SimRng,
    ) {
        let mut order = rng.permutation(nodes);
        if rng.below(3) > 0 {
            order.retain(|node| *node != leader);
            order.insert(0, leader);
        }
        let left = rng.between(1, (nodes as u64 / 2).max(1)) as usize;
        let one_way = rng.below(2) == 0;
        for (a, from) in order.iter().enumerate() {
            for (b, to) in order.iter().enumerate() {
                let apart = match shape {
                    PartitionShape::IsolateOne => (a == 0) != (b == 0),
                    PartitionShape::Halves => (a < left) != (b < left),
                    PartitionShape::Bridge => a != 0 && b != 0 && (a <= left) != (b <= left),
                    PartitionShape::Ring => (a + 1) % nodes != b && (b + 1) % nodes != a && a != b,
                    PartitionShape::OneWay => a != b && if one_way { a == 0 } else { b == 0 },
                };
                if apart {
                    self.cut.insert((LinkEnd::Node(*from), LinkEnd::Node(*to)));
                }
            }
        }
        for client in 0..clients {
            for node in 0..nodes {
                if rng.below(4) == 0 {
                    let (client, node) = (LinkEnd::Client(client), LinkEnd::Node(node));
                    let ways =
                        [vec![(client, node)], vec![(node, client)], vec![(client, node), (node, client)]];
                    self.cut.extend(&ways[rng.index_below(ways.len())]);
                }
            }
        }
    }
}
