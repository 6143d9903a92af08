//! [`NodeOptions`], the complete options of a node.
//!
//! [`NodeConfig`] is a plain struct with the basic settings. `NodeOptions` wraps it, and adds the rest through builder
//! methods: members with host names, how the node joins a cluster, and its use of memory and disk.
//!
//! A node with an empty directory never *bootstraps* (creates) a cluster by itself. It asks the cluster at the addresses
//! of its *peers* and at its *join* addresses to add it, or waits for `init`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_storage::os::ephemeral_storage;
use raftmap_storage::types::NodeId;

use super::error::{OptionsError, StartError};
use super::kind::NodeKind;
use crate::raft::membership::configuration::Address;
use crate::raft::membership::request::JoinerWantedRole;
use crate::replica::machine::LogGrowthPolicy;
use crate::replica::ticks::duration_to_ticks;
use crate::server::config::{MAX_RAFT_STATE_DEFAULT, NodeConfig};
use crate::wire::client::ServerTiming;

/// The default time in which a node reads all its tables once to find damage: a week.
const DEFAULT_SCRUB_PERIOD: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// All options of a node. [`Node::start`](crate::Node::start) also takes a plain [`NodeConfig`].
///
/// These options cover most flags of `raftmap serve`, but not `--disk-quota`.
///
/// A fourth member for a cluster of three:
///
/// ```
/// use raftmap::{NodeConfig, NodeOptions};
///
/// let config = NodeConfig::new(4, "data/4", "0.0.0.0:7001".parse()?);
/// let options = NodeOptions::of(config)
///     .join(["node-1.example:7001".parse()?, "node-2.example:7001".parse()?])
///     .advertise("node-4.example:7001".parse()?);
/// assert!(options.validate().is_ok());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// The basic settings. Their `peers` are empty if `named_peers` lists the peers instead.
    pub(crate) config: NodeConfig,
    /// The members that were given to [`peers`](Self::peers), by id. Their addresses may be host names.
    named_peers: BTreeMap<u64, Address>,
    /// The addresses through which the node joins a cluster.
    pub(crate) join: Vec<Address>,
    /// The list that was given to [`join_members`](Self::join_members), from which
    /// [`init_cluster`](crate::Node::init_cluster) creates a cluster. Empty if there is none.
    pub(crate) listed_members: Vec<(u64, Address)>,
    /// The address at which others reach this node. `None` for the default.
    pub(crate) advertise: Option<Address>,
    /// The role that the node asks for when it joins: a voter, perhaps in place of another member, or a learner.
    pub(crate) wanted_role: JoinerWantedRole,
    pub(crate) repair: Repair,
    pub(crate) startup_wait: Duration,
    /// A shorter unit for the waits in tests: see [`wait_unit`](Self::wait_unit).
    wait_unit: Option<Duration>,
    /// Whether the log's bound grows with the map.
    pub(crate) log_growth: LogGrowthPolicy,
    /// The bytes of memory that the node may use. `None` if only the system limits it.
    pub(crate) memory: Option<u64>,
    /// Whether the node passes leadership on whenever another voter can take it.
    pub(crate) no_lead: bool,
    pub(crate) scrub_period: Duration,
    /// Whether the node may serve other machines from a directory in memory or in a container's writable layer.
    pub(crate) allows_ephemeral_storage: bool,
    /// Whether the node creates a cluster of one if its directory is new.
    pub(crate) is_standalone: bool,
    /// Whether several processes may start this member at once.
    pub(crate) is_shared: bool,
    /// Whether this is a member or a private map.
    pub(crate) kind: NodeKind,
    /// See [`NodeOptions::boot_clock_ahead`].
    pub(crate) boot_clock_ahead: Option<Duration>,
}

/// What a member does when its data directory is damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Repair {
    /// The node is rebuilt from the other members, as if its directory were empty. The old files stay in quarantine until then.
    /// A running member that finds a damaged table gets the map from a leader, without a restart.
    #[default]
    Auto,
    /// The node does not start, reports the damage, and touches nothing. A running node stops when it needs a damaged
    /// block.
    Never,
}

impl From<NodeConfig> for NodeOptions {
    fn from(config: NodeConfig) -> Self {
        Self::of(config)
    }
}

impl NodeOptions {
    /// Returns the options of a node with the settings in `config`, and everything else at its default.
    pub fn of(config: NodeConfig) -> Self {
        let has_default_bound = config.max_raft_state == Some(MAX_RAFT_STATE_DEFAULT);
        Self {
            config,
            named_peers: BTreeMap::new(),
            join: Vec::new(),
            listed_members: Vec::new(),
            advertise: None,
            wanted_role: JoinerWantedRole::Vote { replacing: None },
            repair: Repair::default(),
            startup_wait: Duration::ZERO,
            wait_unit: None,
            log_growth: if has_default_bound { LogGrowthPolicy::WithinMap } else { LogGrowthPolicy::Fixed },
            memory: None,
            no_lead: false,
            scrub_period: DEFAULT_SCRUB_PERIOD,
            allows_ephemeral_storage: false,
            is_standalone: false,
            is_shared: false,
            kind: NodeKind::Member,
            boot_clock_ahead: None,
        }
    }

    /// Sets the members like [`NodeConfig::peers`], but allows host names. A name is resolved before each connection
    /// attempt, so a member may move.
    #[must_use]
    pub fn peers(mut self, peers: impl IntoIterator<Item = (u64, Address)>) -> Self {
        self.config.peers.clear();
        self.named_peers = peers.into_iter().collect();
        self
    }

    /// Sets the addresses of the members through which this node joins their cluster. One address is enough, and the
    /// node's own address may be among them.
    ///
    /// With an empty directory, this node joins that cluster, or waits for [`admin::init`](crate::admin::init).
    #[must_use]
    pub fn join(self, members: impl IntoIterator<Item = Address>) -> Self {
        Self { join: members.into_iter().collect(), ..self }
    }

    /// Lets a node on loopback that lists no other node create a cluster of one if its directory is new, as
    /// `raftmap serve` does without `--id`. Any other node still waits for `init`.
    #[doc(hidden)]
    #[must_use]
    pub fn standalone(self) -> Self {
        Self { is_standalone: true, ..self }
    }

    /// Sets the address at which other members and clients reach this node. The default is its own entry among the
    /// peers, or else [`NodeConfig::listen`].
    ///
    /// A leader must record its own address before it adds a member. If that address is wrong, the leader may refuse new
    /// members until you restart it with the right address.
    #[must_use]
    pub fn advertise(self, address: Address) -> Self {
        Self { advertise: Some(address), ..self }
    }

    /// Lets any number of processes on one machine start this member with the same options, as the workers of a web
    /// server do, and keeps the member running.
    ///
    /// - One process runs the member. The others are its clients, and one of them takes over within two seconds of that
    ///   process's end. Calls wait through that within their deadline, and a write is still applied exactly once.
    /// - In every process, [weaker reads](crate::Clerk::with_reads) go to this machine's member, and
    ///   [`wait_ready`](crate::Node::wait_ready), the status and the metrics describe it.
    /// - A member that stops for a [restartable](crate::cluster::StopReason::is_restartable) reason is started again,
    ///   after pauses that grow from 0.1 s to 30 s. After any other stop, each other process tries it once. If
    ///   none can run it, every call fails with [`Error::NodeFailed`](crate::Error::NodeFailed) and the reason.
    /// - Stopping or dropping the node also ends the clients from [`Node::clerk`](crate::Node::clerk).
    ///
    /// Some rarer cases:
    ///
    /// - A process holds the directory's lock only while it starts or runs the member. A process that cannot start the member, for
    ///   example because its secret was deleted, therefore does not block the other processes.
    /// - A process whose certificate the other members refuse leaves the member to one that they accept.
    /// - A suspended process keeps the lock, so its machine counts as down until the process resumes or ends.
    /// - A process whose user may not use the directory is a client, and never takes over.
    /// - A process that starts during the pauses between restarts joins in those attempts.
    /// - After the member is removed from the cluster, its processes find out one by one, about nine seconds apart.
    /// - On FUSE and similar volumes, a takeover after a kill can take longer than two seconds.
    /// - Only the process that runs the member has the histograms among its metrics.
    ///
    /// ```
    /// # fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?; let dir = dir.path();
    /// use raftmap::{NodeOptions, blocking::Map};
    ///
    /// # raftmap::net::identity::new_cluster(&dir.join("secret"))?;
    /// let members = raftmap::free_addresses(1)?;
    /// let options = NodeOptions::for_member(dir.join("1"), 1, members, dir.join("secret"))?.shared();
    /// let first = Map::start(options.clone())?;
    /// let second = Map::start(options)?; // in another process
    /// # let second = second.with_deadline(std::time::Duration::from_secs(60));
    /// second.init_cluster(std::time::Duration::from_secs(60))?; // once
    ///
    /// first.close()?;
    /// assert_eq!(second.add("hits", 1)?, 1);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn shared(self) -> Self {
        Self { is_shared: true, ..self }
    }

    /// Sets the address that the node listens on, in place of [`NodeConfig::listen`]. A member behind a NAT or in a
    /// container needs this, because the address in its [list of members](Self::for_member) is not one of its own.
    ///
    /// The member does not have to reach its own public address, not even for [`init_cluster`](crate::Node::init_cluster). If the
    /// NAT maps to another port, run `raftmap init` on a machine that reaches all members, or call `init_cluster` in a process that
    /// has started the member.
    ///
    /// A member that gets no response connects again from a new port. If that member is listed by name, clients may be redirected
    /// to the new port. A client that cannot reach that port needs the member in its own list of servers.
    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.config.listen = address;
        self
    }

    /// Replaces the member `id`, which is removed when this node becomes a voter, so the cluster is never one voter short.
    ///
    /// As after [`remove_member`](crate::Clerk::remove_member), the replaced member's certificate can no longer read or
    /// write, and its id cannot join again before [`allow_member`](crate::Clerk::allow_member).
    #[must_use]
    pub fn replacing(self, id: u64) -> Self {
        Self { wanted_role: JoinerWantedRole::Vote { replacing: Some(NodeId(id)) }, ..self }
    }

    /// Makes the start look like a boot with the wall clock this far ahead, which is then corrected. This is for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn boot_clock_ahead(self, ahead: Duration) -> Self {
        Self { boot_clock_ahead: Some(ahead), ..self }
    }

    /// Makes this node a permanent learner: it never votes, and holds a copy for reads.
    #[must_use]
    pub fn without_vote(self) -> Self {
        Self { wanted_role: JoinerWantedRole::Copy, ..self }
    }

    /// Makes this voter transfer leadership as soon as another voter can take it: for a small or distant machine that is there to
    /// complete a quorum. It still holds all data, and leads while no other voter has caught up.
    ///
    /// While one of the fast voters is down, every write waits for this node's disk.
    ///
    /// Writes pause briefly for the transfer, as in a rolling restart. A leader that stops or is removed chooses this node only
    /// if no other voter can take over, and a requested transfer of leadership never does.
    #[must_use]
    pub fn no_lead(self) -> Self {
        Self { no_lead: true, ..self }
    }

    /// Lets the log grow as large as the map, if the map is larger than twice [`NodeConfig::max_raft_state`] and the
    /// disk can hold both. Each snapshot writes the whole of a map that is in memory, so a large map is then written
    /// less often. In return, a restart has more log to read.
    ///
    /// This is the default while `max_raft_state` is at its default.
    #[must_use]
    pub fn let_log_follow_map(self) -> Self {
        Self { log_growth: LogGrowthPolicy::WithinMap, ..self }
    }

    /// Keeps the log within [`NodeConfig::max_raft_state`] however large the map is. Only a bound of 64 MiB needs this call: that
    /// is the default, under which the log [follows the map](Self::let_log_follow_map).
    #[must_use]
    pub fn keep_log_bound(self) -> Self {
        Self { log_growth: LogGrowthPolicy::Fixed, ..self }
    }

    /// Lets a node that listens beyond loopback keep its data directory in memory, in a container's writable layer or
    /// `emptyDir`, on NFS or SMB, or on a mount without write barriers. Without this call, its start fails with [`StartError::EphemeralStorage`].
    ///
    /// A reboot, or the removal of the container, then deletes the node's data. If that happens to most members at once,
    /// **acknowledged writes are lost**. So use this only for data that you can lose, as in a test, or for an overlay
    /// that you know to be permanent.
    ///
    /// A Redis listener beyond loopback needs this too. Other nodes and private maps accept such storage, because they
    /// are often temporary. They log an error if the directory is in memory.
    #[must_use]
    pub fn allow_ephemeral_storage(self) -> Self {
        Self { allows_ephemeral_storage: true, ..self }
    }

    /// Checks that the data directory may hold the writes that arrive at the address `listen`. Creates nothing.
    ///
    /// # Errors
    /// [`StartError::EphemeralStorage`].
    #[doc(hidden)]
    pub fn check_storage_for(&self, listen: SocketAddr) -> Result<(), StartError> {
        if self.allows_ephemeral_storage || raftmap_net::is_loopback(listen) {
            return Ok(());
        }

        let dir = &self.config.dir;
        match ephemeral_storage(dir) {
            Some(place) => Err(StartError::EphemeralStorage { dir: dir.clone(), place, listen }),
            None => Ok(()),
        }
    }

    /// Sets what the node does if its data directory is damaged.
    #[must_use]
    pub fn repair(self, repair: Repair) -> Self {
        Self { repair, ..self }
    }

    /// Sets the running time in which the node reads all its tables once, to find damage that no read has met. The
    /// default is a week, and at most 100 MiB are read in a second. Only a large map has tables.
    #[must_use]
    pub fn scrub_period(self, period: Duration) -> Self {
        Self { scrub_period: period, ..self }
    }

    /// Sets how long the startup check waits for voters that are down. In that check, a starting member asks the voters
    /// whether its data is current. After this time, it votes and acknowledges entries without their confirmation. The
    /// default and the minimum are two of the longest election timeouts: 1 s. A member whose directory shows a sign of
    /// being an old copy waits without a limit.
    ///
    /// If the wait is longer than the machines take to boot, a disk that lost synced writes in a cluster-wide power cut
    /// is still outvoted. The price is that a restart takes that long while a voter is dead.
    #[must_use]
    pub fn startup_wait(self, wait: Duration) -> Self {
        Self { startup_wait: wait, ..self }
    }

    /// Shortens for tests the wait of 20 units after which a silent member is replaced. By default the unit is the longest
    /// election timeout.
    #[doc(hidden)]
    #[must_use]
    pub fn wait_unit(self, unit: Duration) -> Self {
        Self { wait_unit: Some(unit), ..self }
    }

    /// Sets the bytes of memory that this node may use, for a node that shares its process or its machine. The default
    /// and the maximum are the smallest of the machine's RAM, the cgroup's limit and the process's resource limits. The
    /// minimum is 16 MiB. The kernel's cache of the map's files does not count towards this memory.
    ///
    /// The bounds of the node's queues and a cluster's [quota](crate::Clerk::quota) are derived from this value. So is
    /// the size at which a member's map moves to tables on disk. Besides the map, a node uses this memory:
    ///
    /// | purpose | memory |
    /// |---|---|
    /// | recent log entries | up to 24 MiB |
    /// | each write in the log | about 20 bytes |
    /// | queues under load | up to 200 MiB |
    /// | each client that does not read its responses | up to 8 MiB |
    ///
    /// With glibc, the pairs and cached blocks of all maps in a process lie in a heap of raftmap's own, which returns
    /// freed memory to the system. A heap profiler or a custom global allocator does not see them.
    ///
    /// With less than 96 MiB a member warns that load alone may exhaust its memory.
    ///
    /// A start that cannot stay within this memory fails with `StartError::Memory`, which says how much it needs.
    ///
    /// For a map in tables, 512 MiB plus four times the size of the indexes lets an uncached read cost one disk access instead of
    /// two. The indexes take 1 % of the data, plus 1.25 bytes for each pair and 2.5 bytes for each TTL. In that data, a pair counts
    /// as its key, its value and about 12 bytes, and a TTL adds 40 bytes and twice the key.
    ///
    /// `ulimit -v` and `ulimit -d` also count thread stacks, buffers and what the process had mapped at startup, so a member has
    /// that much less. Under `ulimit -v`, glibc would reserve another 64 MiB for each thread. So raftmap confines those
    /// reservations to a sixteenth of the limit, for the whole process, unless `MALLOC_ARENA_MAX` is set.
    ///
    /// glibc also keeps the freed buffers of values of nearly 1 MiB, which can exhaust a limit of 512 MiB or less. To prevent that,
    /// start the program with `MALLOC_MMAP_THRESHOLD_=524288` and `MALLOC_TRIM_THRESHOLD_=4194304` in its environment.
    #[must_use]
    pub fn memory(self, bytes: u64) -> Self {
        Self { memory: Some(bytes), ..self }
    }

    /// Returns the bytes of the machine's memory, or the limit of this process's cgroups if that is less. Returns
    /// `None` if neither is known.
    pub fn system_memory() -> Option<u64> {
        super::io::memory::resident_memory_limit(None)
    }

    /// Checks every setting against its range and against related settings.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), StartError> {
        self.config.validate()?;
        crate::server::config::check_peer_ids(self.config.id, self.named_peers.keys().copied().collect())?;
        Ok(self.validate_own_options()?)
    }

    /// Checks the options that [`NodeConfig`] does not have.
    fn validate_own_options(&self) -> Result<(), OptionsError> {
        let mut by_address = BTreeMap::new();
        for (id, address) in &self.named_peers {
            if let Some(other) = by_address.insert(address, *id) {
                return Err(OptionsError::SameAddress { address: address.clone(), ids: (other, *id) });
            }
        }

        if let Some(bytes) = self.memory
            && bytes < self.memory_min()
        {
            return Err(OptionsError::Memory { bytes, least: self.memory_min() });
        }

        if self.is_shared && self.config.listen.port() == 0 {
            return Err(OptionsError::SharedWithoutPort);
        }

        // The cluster must be able to dial a node that joins it.
        if !self.join.is_empty()
            && let Some(address) = self.advertised_address().socket()
            && (address.ip().is_unspecified() || address.port() == 0)
        {
            return Err(OptionsError::Unreachable { address });
        }
        Ok(())
    }

    /// Returns the least memory that this kind of node may be given, in bytes.
    fn memory_min(&self) -> u64 {
        self.kind.memory_min()
    }

    /// Returns the Raft timing that the node tells its clients, so that they know how soon a new leader can be elected.
    pub(crate) fn server_timing(&self) -> ServerTiming {
        let timing = &self.config.timing;
        ServerTiming::new(timing.heartbeat, timing.election_min)
    }

    /// Returns the unit of the long waits in Raft ticks, at least 1. See [`wait_unit`](Self::wait_unit).
    pub(crate) fn wait_unit_ticks(&self) -> u32 {
        duration_to_ticks(self.wait_unit.unwrap_or(self.config.timing.election_max)).max(1)
    }

    /// Returns the members that the options list, by id and including this node, with their addresses.
    pub(crate) fn members(&self) -> BTreeMap<NodeId, Address> {
        let numbered = self.config.peers.iter().map(|(id, address)| (NodeId(*id), Address::from(*address)));
        let named = self.named_peers.iter().map(|(id, address)| (NodeId(*id), address.clone()));
        let mut members: BTreeMap<_, _> = numbered.chain(named).collect();
        members.entry(NodeId(self.config.id)).or_insert_with(|| self.config.listen.into());
        members
    }

    /// Returns the addresses at which this node looks for its cluster: the join addresses, and those of its other peers.
    pub(crate) fn seed_addresses(&self) -> Vec<Address> {
        let mut seeds = self.join.clone();
        for (id, address) in self.members() {
            if id.0 != self.config.id && !seeds.contains(&address) {
                seeds.push(address);
            }
        }
        seeds
    }

    /// Returns the members with which [`init_cluster`](crate::Node::init_cluster) creates a cluster. Returns `None` for a
    /// node that knows the others only by their addresses.
    pub(crate) fn members_for_init(&self) -> Option<Vec<(u64, Address)>> {
        if !self.listed_members.is_empty() {
            return Some(self.listed_members.clone());
        }

        let members = self.members();
        if members.len() > 1 {
            return Some(members.into_iter().map(|(id, address)| (id.0, address)).collect());
        }
        (!self.lists_other_nodes()).then(|| vec![(self.config.id, self.address_on_own_machine().into())])
    }

    /// Returns whether the peers or the join addresses name another node.
    pub(crate) fn lists_other_nodes(&self) -> bool {
        let own = [self.advertised_address(), self.config.listen.into()];
        self.members().len() > 1 || self.join.iter().any(|address| !own.contains(address))
    }

    /// Returns whether the node creates a cluster by itself if its directory is new.
    ///
    /// A node that other machines can reach never does. Members there could have joined it, and its volume be missing.
    pub(crate) fn bootstraps_alone(&self) -> bool {
        self.is_standalone && self.is_on_loopback() && self.seed_addresses().is_empty()
    }

    /// Returns whether only the node's own machine can reach it.
    pub(crate) fn is_on_loopback(&self) -> bool {
        raftmap_net::is_loopback(self.config.listen) && self.advertised_address().is_loopback()
    }

    /// Returns the address at which processes of the node's own machine reach it.
    pub(crate) fn address_on_own_machine(&self) -> SocketAddr {
        raftmap_net::listen::from_own_machine(self.config.listen)
    }

    /// Returns the servers for a client on the node's own machine: the node itself, and then all that the options name.
    pub(crate) fn servers_for_own_machine(&self) -> Vec<Address> {
        let mut members = self.members();
        members.remove(&NodeId(self.config.id));

        let mut servers = vec![Address::from(self.address_on_own_machine())];
        for address in members.into_values().chain(self.join.iter().cloned()) {
            if !servers.contains(&address) {
                servers.push(address);
            }
        }
        servers
    }

    /// Returns the address at which other members and clients reach this node. See [`advertise`](Self::advertise).
    pub(crate) fn advertised_address(&self) -> Address {
        let own = || self.members().remove(&NodeId(self.config.id));
        self.advertise.clone().or_else(own).unwrap_or_else(|| self.config.listen.into())
    }
}

impl NodeOptions {
    /// Returns whether these are the options of a read-only private map.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(self.kind, NodeKind::ReadOnly(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> NodeOptions {
        NodeConfig::new(4, "unused", ([0, 0, 0, 0], 7001).into()).into()
    }

    fn address(text: &str) -> Address {
        text.parse().expect(text)
    }

    #[track_caller]
    fn check_invalid(options: NodeOptions, text: &str) {
        let message = options.validate().expect_err("refused").to_string();
        assert!(message.contains(text), "{message}");
    }

    #[test]
    fn invalid_or_conflicting_node_options_are_refused() {
        assert!(options().validate().is_ok());
        check_invalid(options().memory(0), "0 bytes is below the minimum of 16 MiB");
        check_invalid(options().memory(4_096), "4096 bytes");
        assert!(options().memory(16 << 20).validate().is_ok());
        check_invalid(options().shared().listen(([127, 0, 0, 1], 0).into()), "fixed port");
        check_invalid(options().peers([(0, address("a:1")), (4, address("b:1"))]), "begin at 1");
        check_invalid(options().peers([(3, address("a:1"))]), "not among its own peers [3]");
        check_invalid(
            options().peers([(3, address("a:1")), (4, address("a:1"))]),
            "nodes 3 and 4 have the same address a:1",
        );
        let joining = options().join([address("a:1")]);
        check_invalid(joining.clone(), "cannot connect to this node at 0.0.0.0:7001");
        assert!(joining.advertise(address("b:1")).validate().is_ok());
        let many = (1..=65).map(|id| (id, address(&format!("node-{id}:1"))));
        check_invalid(options().peers(many), "the configuration lists 65 members: at most 64 are supported");
    }

    #[test]
    fn the_advertised_address_defaults_to_the_peer_entry_and_then_the_listen_address() {
        let advertised = |options: NodeOptions| options.advertised_address().to_string();
        assert_eq!(advertised(options()), "0.0.0.0:7001");
        let listed = options().peers([(3, address("a:1")), (4, address("b:1"))]);
        assert_eq!(advertised(listed.clone()), "b:1");
        assert_eq!(advertised(listed.advertise(address("c:1"))), "c:1");
    }

    #[test]
    fn the_log_follows_the_map_unless_its_bound_was_set() {
        let with_bound = |max_raft_state| NodeOptions::of(NodeConfig { max_raft_state, ..options().config });
        assert_eq!(options().log_growth, LogGrowthPolicy::WithinMap);
        assert_eq!(options().keep_log_bound().log_growth, LogGrowthPolicy::Fixed);
        assert_eq!(with_bound(Some(32 << 20)).log_growth, LogGrowthPolicy::Fixed);
        assert_eq!(with_bound(None).log_growth, LogGrowthPolicy::Fixed);
        assert_eq!(with_bound(Some(32 << 20)).let_log_follow_map().log_growth, LogGrowthPolicy::WithinMap);
    }

    #[test]
    fn only_a_standalone_node_on_loopback_that_lists_no_other_bootstraps_alone() {
        let local = || options().listen(([127, 0, 0, 1], 7001).into());
        assert!(local().standalone().bootstraps_alone());
        assert!(!local().bootstraps_alone());
        assert!(!options().standalone().bootstraps_alone());
        assert!(!local().standalone().advertise(address("b:1")).bootstraps_alone());
        assert!(!local().standalone().join([address("a:1")]).bootstraps_alone());
    }

    #[test]
    fn peers_are_addresses_to_join_and_the_members_for_init() {
        let listed = options().peers([(3, address("a:1")), (4, address("b:1"))]);
        assert_eq!(listed.clone().join([address("c:1")]).seed_addresses(), [address("c:1"), address("a:1")]);
        assert_eq!(listed.members_for_init(), Some(vec![(3, address("a:1")), (4, address("b:1"))]));
        assert_eq!(options().members_for_init(), Some(vec![(4, address("127.0.0.1:7001"))]));
        assert_eq!(options().join([address("a:1")]).members_for_init(), None);
    }
}
