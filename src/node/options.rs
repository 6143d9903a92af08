//! What a node is told besides its [`NodeConfig`]: members by name, and how it comes into a cluster that
//! exists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::types::NodeId;

use crate::config::{ConfigError, NodeConfig};
use crate::raft::Version;
use crate::raft::entry::VOTERS_MAX;
use crate::raft::membership::configuration::Address;
use crate::raft::membership::request::WantedRole;

/// Everything that a node can be told. [`Node::start`](crate::Node::start) takes a [`NodeConfig`] where that
/// says enough.
///
/// A fourth member for a cluster of three:
///
/// ```
/// use raftmap::{NodeConfig, NodeOptions};
///
/// let config = NodeConfig::new(4, "data/4", "0.0.0.0:7001".parse()?);
/// let options = NodeOptions::of(config)
///     .join(["node-1.example:7001".parse()?, "node-2.example:7001".parse()?])
///     .advertise("node-4.example:7001".parse()?)
///     .max_protocol(2);
/// assert!(options.validate().is_ok());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Its `peers` are empty where [`named`](Self::named) has them.
    pub(crate) config: NodeConfig,
    named: BTreeMap<u64, Address>,
    pub(crate) join: Vec<Address>,
    pub(super) advertise: Option<Address>,
    pub(crate) wanted_role: WantedRole,
    pub(crate) repair: Repair,
    pub(crate) startup_wait: Duration,
    pub(crate) max_protocol: Version,
    pub(crate) log_follows_map: bool,
    pub(crate) memory: Option<u64>,
}

/// What a member does whose directory is damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Repair {
    /// It is filled anew by the others, as one with an empty directory. What was in the directory stays beside
    /// it until then.
    #[default]
    Auto,
    /// It does not start, says what is damaged, and touches nothing.
    Never,
}

/// An option that does not fit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OptionsError {
    /// Two members, one address.
    #[error("nodes {} and {} have the same address {address}", ids.0, ids.1)]
    SameAddress {
        /// The address.
        address: Address,
        /// The two.
        ids: (u64, u64),
    },
    /// The cluster that this node joins could not call it.
    #[error("others cannot call this node at {address}: say where they can, with --advertise HOST:PORT")]
    Unreachable {
        /// What it would tell them.
        address: SocketAddr,
    },
    /// Members cannot change by protocol 1. Let this node speak 2, and the others, too.
    #[error("a node joins a cluster by protocol 2, and this one is to speak 1 alone: use --max-protocol 2")]
    JoinsByTwo,
    /// A protocol that this version does not speak.
    #[error("protocol {asked} is not spoken here: 1 to {newest} are")]
    Protocol {
        /// What was asked for.
        asked: u32,
        /// The newest.
        newest: u32,
    },
}

impl From<NodeConfig> for NodeOptions {
    fn from(config: NodeConfig) -> Self {
        Self::of(config)
    }
}

impl NodeOptions {
    /// A node with these settings, and everything else at its default.
    pub fn of(config: NodeConfig) -> Self {
        Self {
            config,
            named: BTreeMap::new(),
            join: Vec::new(),
            advertise: None,
            wanted_role: WantedRole::Vote { replacing: None },
            repair: Repair::default(),
            startup_wait: Duration::ZERO,
            max_protocol: Version::NEWEST,
            log_follows_map: false,
            memory: None,
        }
    }

    /// As [`NodeConfig::peers`], where they may have names. A name is looked up before each call, so that a
    /// member may move.
    #[must_use]
    pub fn peers(mut self, peers: impl IntoIterator<Item = (u64, Address)>) -> Self {
        self.config.peers.clear();
        self.named = peers.into_iter().collect();
        self
    }

    /// The addresses of members, one at least; its own may be among them. With an empty directory this node joins their
    /// cluster, or waits for [`admin::init`](crate::admin::init). It never bootstraps a cluster by itself.
    #[must_use]
    pub fn join(self, members: impl IntoIterator<Item = Address>) -> Self {
        let join: Vec<Address> = members.into_iter().collect();
        let max_protocol =
            if join.is_empty() { self.max_protocol } else { self.max_protocol.max(Version::NEWEST) };
        Self { join, max_protocol, ..self }
    }

    /// Where other members and clients reach this node. Otherwise its own entry among the peers, or else
    /// [`NodeConfig::listen`].
    #[must_use]
    pub fn advertise(self, address: Address) -> Self {
        Self { advertise: Some(address), ..self }
    }

    /// When this node gets its vote, the member `id` loses its own and is out: a machine is exchanged and the
    /// cluster is never one short.
    #[must_use]
    pub fn replacing(self, id: u64) -> Self {
        Self { wanted_role: WantedRole::Vote { replacing: Some(NodeId(id)) }, ..self }
    }

    /// This node never has a vote: it holds a copy, for reads.
    #[must_use]
    pub fn without_vote(self) -> Self {
        Self { wanted_role: WantedRole::Copy, ..self }
    }

    /// Where the map is larger than twice [`NodeConfig::max_raft_state`], the log may take as much as the map does, on
    /// a disk with room for both: each snapshot writes the whole map, and so a large map is written less often. A
    /// restart has more log to read.
    #[must_use]
    pub fn let_log_follow_map(self) -> Self {
        Self { log_follows_map: true, ..self }
    }

    /// What to do if the directory is damaged.
    #[must_use]
    pub fn repair(self, repair: Repair) -> Self {
        Self { repair, ..self }
    }

    /// How long this node waits at a restart for voters that are down, before it votes and acknowledges without their
    /// word on what its disk should hold. Two of the longest election timeouts are the default and the least: 1 s.
    ///
    /// Set it to more than machines take to boot, and a disk that lost synced writes at a power cut of all of them is
    /// still outvoted. A restart beside a dead voter then takes that long.
    #[must_use]
    pub fn startup_wait(self, wait: Duration) -> Self {
        Self { startup_wait: wait, ..self }
    }

    /// The bytes of memory that this node may use, where it shares its process or its machine with others. The
    /// [quota](crate::Clerk::quota) and the bounds of its queues follow from that. Otherwise, and at most, it is the smallest of the
    /// machine's RAM, the cgroup's limit and the process's resource limits.
    #[must_use]
    pub fn memory(self, bytes: u64) -> Self {
        Self { memory: Some(bytes), ..self }
    }

    /// The newest protocol that this node speaks. While one member of a cluster speaks 1 alone, all may go back
    /// to the version before; members can only be added, removed and replaced when all speak 2.
    #[must_use]
    pub fn max_protocol(self, protocol: u32) -> Self {
        Self { max_protocol: Version(protocol), ..self }
    }

    /// Checks every setting against its range and its neighbours.
    ///
    /// # Errors
    /// The first setting that does not fit.
    pub fn validate(&self) -> Result<(), super::StartError> {
        self.config.validate()?;
        let (id, ids) = (self.config.id, || self.named.keys().copied());
        if self.named.contains_key(&0) {
            return Err(ConfigError::ZeroId.into());
        }
        if !self.named.is_empty() && !self.named.contains_key(&id) {
            return Err(ConfigError::NotAMember { id, peers: ids().collect() }.into());
        }
        if self.named.len() > VOTERS_MAX {
            return Err(ConfigError::TooManyMembers { count: self.named.len() }.into());
        }
        Ok(self.check()?)
    }

    fn check(&self) -> Result<(), OptionsError> {
        let mut by_address = BTreeMap::new();
        for (id, address) in &self.named {
            if let Some(other) = by_address.insert(address, *id) {
                return Err(OptionsError::SameAddress { address: address.clone(), ids: (other, *id) });
            }
        }
        if !(Version::V1..=Version::NEWEST).contains(&self.max_protocol) {
            return Err(OptionsError::Protocol { asked: self.max_protocol.0, newest: Version::NEWEST.0 });
        }
        if !self.join.is_empty() && self.max_protocol.has_static_membership() {
            return Err(OptionsError::JoinsByTwo);
        }
        match self.address().socket() {
            Some(address)
                if !self.join.is_empty() && (address.ip().is_unspecified() || address.port() == 0) =>
            {
                Err(OptionsError::Unreachable { address })
            }
            _ => Ok(()),
        }
    }

    /// The members by id, this one included, with their addresses.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Address> {
        let numbered = self.config.peers.iter().map(|(id, address)| (NodeId(*id), Address::from(*address)));
        let named = self.named.iter().map(|(id, address)| (NodeId(*id), address.clone()));
        let mut members: BTreeMap<_, _> = numbered.chain(named).collect();
        members.entry(NodeId(self.config.id)).or_insert_with(|| self.config.listen.into());
        members
    }

    /// Who begins the cluster together, if there is none; `None`: this node never begins one.
    pub(crate) fn initial_members(&self) -> Option<BTreeSet<NodeId>> {
        self.join.is_empty().then(|| self.members().into_keys().collect())
    }

    /// Whether members on other machines could have joined this node.
    pub(crate) fn is_open_to_others(&self) -> bool {
        self.config.identity.is_some() && !self.address().socket().is_some_and(raftmap_net::is_loopback)
    }

    /// Where others reach this node.
    pub(crate) fn address(&self) -> Address {
        let own = || self.members().remove(&NodeId(self.config.id));
        self.advertise.clone().or_else(own).unwrap_or_else(|| self.config.listen.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::StartError;

    fn options() -> NodeOptions {
        NodeConfig::new(4, "unused", ([0, 0, 0, 0], 7001).into()).into()
    }

    fn address(words: &str) -> Address {
        words.parse().expect(words)
    }

    #[track_caller]
    fn refuse(options: NodeOptions, words: &str) {
        let message = options.validate().expect_err("refused").to_string();
        assert!(message.contains(words), "{message}");
    }

    #[test]
    fn every_option_is_checked_against_its_neighbours() {
        assert!(options().validate().is_ok());
        refuse(options().max_protocol(0), "protocol 0 is not spoken here: 1 to 2 are");
        refuse(options().max_protocol(3), "protocol 3");
        refuse(options().peers([(0, address("a:1")), (4, address("b:1"))]), "begin at 1");
        refuse(options().peers([(3, address("a:1"))]), "not among its own peers [3]");
        refuse(
            options().peers([(3, address("a:1")), (4, address("a:1"))]),
            "nodes 3 and 4 have the same address a:1",
        );
        let joining = options().join([address("a:1")]).max_protocol(2);
        refuse(joining.clone(), "cannot call this node at 0.0.0.0:7001");
        refuse(joining.clone().max_protocol(1), "by protocol 2");
        assert!(joining.advertise(address("b:1")).validate().is_ok());
        let many = (1..=65).map(|id| (id, address(&format!("node-{id}:1"))));
        refuse(options().peers(many), "65 members: 64 are the most");
        let refused = options().max_protocol(0).validate();
        assert!(matches!(refused, Err(StartError::Options(OptionsError::Protocol { .. }))));
    }

    #[test]
    fn a_node_says_where_it_is_reached() {
        let said = |options: NodeOptions| options.address().to_string();
        assert_eq!(said(options()), "0.0.0.0:7001");
        let listed = options().peers([(3, address("a:1")), (4, address("b:1"))]);
        assert_eq!(said(listed.clone()), "b:1");
        assert_eq!(said(listed.advertise(address("c:1"))), "c:1");
    }

    #[test]
    fn who_joins_begins_no_cluster() {
        assert_eq!(options().initial_members(), Some([NodeId(4)].into()));
        assert_eq!(options().join([address("a:1")]).initial_members(), None);
    }
}
