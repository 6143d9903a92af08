//! Nodes in the test's process, over real QUIC and real disks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::{Deref, Index};
use std::path::PathBuf;
use std::time::Duration;

use raftmap::cluster::Members;
use raftmap::settings::Timing;
use raftmap::{Clerk, ConnectOptions, Node, NodeConfig, NodeOptions};
use tempfile::TempDir;

use crate::{DEADLINE, eventually, free_addresses};

/// Election timeouts that a busy machine seldom reaches.
pub const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_millis(1_000),
    election_max: Duration::from_millis(1_500),
};

/// For `NodeOptions::wait_unit`: a silent member is replaced after 4 s.
pub const WAIT_UNIT: Duration = Duration::from_millis(200);

/// Like `NodeConfig::new`, but with [`TIMING`].
pub fn node_config(id: u64, dir: impl Into<PathBuf>, listen: SocketAddr) -> NodeConfig {
    NodeConfig { timing: TIMING, ..NodeConfig::new(id, dir, listen) }
}

/// A running node. It dereferences to the node's own client, whose calls have [`DEADLINE`].
#[derive(Debug)]
pub struct Member {
    clerk: Clerk,
    pub node: Node,
}

impl Member {
    /// Starts a node. One that lists no other node is standalone, and so needs no `init`.
    pub async fn start(options: impl Into<NodeOptions>) -> Self {
        Node::start(options.into().standalone()).await.unwrap().into()
    }

    /// Opens a private map, without a network, as `Node::open` does.
    pub async fn open(dir: impl Into<PathBuf>) -> Self {
        Node::open(dir.into()).await.unwrap().into()
    }

    /// Waits until the node has applied all that was committed before this call.
    pub async fn wait_ready(&self) {
        self.node.monitor().wait_node_ready(DEADLINE).await.unwrap();
    }
}

impl From<Node> for Member {
    fn from(node: Node) -> Self {
        Self { clerk: node.with_deadline(DEADLINE), node }
    }
}

impl Deref for Member {
    type Target = Clerk;

    fn deref(&self) -> &Clerk {
        &self.clerk
    }
}

/// A cluster in this process. `nodes[id]` is a running [`Member`].
pub struct Nodes {
    pub running: BTreeMap<u64, Member>,
    /// The configuration of each node.
    pub configs: BTreeMap<u64, NodeConfig>,
    pub dir: TempDir,
}

impl Nodes {
    /// Starts `count` nodes, and waits until they serve.
    pub async fn start(count: u64) -> Self {
        Self::start_with(count, |_| ()).await
    }

    /// Like [`start`](Self::start), but `adjust` changes each node's configuration first.
    pub async fn start_with(count: u64, adjust: impl Fn(&mut NodeConfig)) -> Self {
        let mut nodes = Self::prepare(count);
        nodes.configs.values_mut().for_each(adjust);
        nodes.spawn_all().await;
        nodes
    }

    /// Two voters, of which node 1 goes on leading and accepting writes while node 2 is down: its election timeout is an hour.
    pub async fn pair_with_lasting_leader() -> Self {
        let (mut nodes, hour) = (Self::prepare(2), Duration::from_secs(3_600));
        for config in nodes.configs.values_mut() {
            config.peers.clear();
            (config.timing.election_min, config.timing.election_max) = (hour, 2 * hour);
        }
        nodes.spawn(1).await;
        let first = nodes.address(1);
        nodes.spawn_with(2, |options| options.join([first.into()])).await;
        let both_vote = |members: &Members| members.voters() == 2 && members.waits_for.is_none();
        eventually("two voters", async || both_vote(&nodes[1].members().await.unwrap())).await;
        nodes
    }

    /// Configures `count` initial members, without starting them.
    pub fn prepare(count: u64) -> Self {
        let (dir, peers) = (tempfile::tempdir().unwrap(), free_addresses(count));
        let config = |(&id, &listen): (&u64, _)| {
            (
                id,
                NodeConfig {
                    peers: peers.clone(),
                    ..node_config(id, dir.path().join(id.to_string()), listen)
                },
            )
        };
        Self { running: BTreeMap::new(), configs: peers.iter().map(config).collect(), dir }
    }

    /// Starts all nodes, bootstraps their cluster if they are new, and waits until they serve.
    pub async fn spawn_all(&mut self) {
        let is_new = !self.configs.values().any(|config| config.dir.join("NODE").exists());
        for id in Vec::from_iter(self.configs.keys().copied()) {
            self.spawn(id).await;
        }
        if is_new && self.running.len() > 1 {
            self.init().await;
        }
        self.wait_all_applied().await;
    }

    /// Bootstraps the cluster of the first running node's peers.
    pub async fn init(&self) {
        self.running.values().next().unwrap().node.init_cluster(DEADLINE).await.unwrap();
    }

    pub async fn spawn(&mut self, id: u64) {
        self.spawn_with(id, |options| options).await;
    }

    /// Starts a node, with the options that `adjust` adds to its configuration.
    pub async fn spawn_with(&mut self, id: u64, adjust: impl FnOnce(NodeOptions) -> NodeOptions) {
        let member = Member::start(adjust(self.configs[&id].clone().into())).await;
        assert!(self.running.insert(id, member).is_none(), "node {id} runs already");
    }

    pub fn crash(&mut self, id: u64) {
        self.running.remove(&id).unwrap().node.crash();
    }

    pub async fn shutdown(&mut self, id: u64) {
        self.running.remove(&id).unwrap().node.shutdown().await.unwrap();
    }

    pub fn address(&self, id: u64) -> SocketAddr {
        self.configs[&id].listen
    }

    /// Each running node's own view, for the message of a failure.
    pub async fn describe(&self) -> String {
        let (options, timeout, mut text) = (ConnectOptions::default(), Duration::from_secs(5), String::new());
        for &id in self.running.keys() {
            let status = raftmap::admin::status(self.address(id), &options, timeout).await;
            let info = raftmap::admin::node_info(self.address(id), &options, timeout).await;
            text += &format!("node {id}: {status:?}\n{info:?}\n");
        }
        text
    }

    /// A new client that reaches all nodes over the network.
    pub fn clerk(&self) -> Clerk {
        let servers = Vec::from_iter(self.configs.values().map(|config| config.listen));
        Clerk::connect(&servers, &ConnectOptions::default()).unwrap().with_deadline(DEADLINE)
    }

    /// Waits for a leader, and returns its id. The node may have lost its leadership by then.
    pub async fn leader(&self) -> u64 {
        let leads = |id: &u64| self[*id].node.leader() == Some(*id);
        eventually("a leader", async || self.running.keys().copied().find(leads)).await
    }

    /// Waits until all running nodes have applied every entry that is committed now.
    pub async fn wait_all_applied(&self) {
        for member in self.running.values() {
            member.wait_ready().await;
        }
    }

    /// Waits until all running nodes have the same applied index, and compares their digests.
    pub async fn wait_equal_digests(&self) {
        let digests = async || {
            let mut digests = Vec::new();
            for member in self.running.values() {
                digests.push(member.node.digest().await.unwrap());
            }
            check_digests_at_same_index(digests)
        };
        eventually("all nodes at one index", digests).await;
    }
}

impl Index<u64> for Nodes {
    type Output = Member;

    fn index(&self, id: u64) -> &Member {
        &self.running[&id]
    }
}

/// Fails the test if the digests have the same index and differ. Returns them as an error if their indexes differ.
pub(crate) fn check_digests_at_same_index<T: std::fmt::Debug + PartialEq>(
    digests: Vec<(u64, T)>,
) -> Result<(), Vec<(u64, T)>> {
    if digests.iter().any(|(index, _)| *index != digests[0].0) {
        return Err(digests);
    }
    assert!(digests.iter().all(|digest| *digest == digests[0]), "the replicas differ: {digests:?}");
    Ok(())
}
