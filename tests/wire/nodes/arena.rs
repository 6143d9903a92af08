//! Three members, of which all or two are real nodes, and the attackers' way to them.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quinn::{Connection, Endpoint};
use raftmap::net::{issue_client, issue_node, new_cluster};
use raftmap::settings::Timing;
use raftmap::storage::model::ModelFs;
use raftmap::wire::hello::MemberHello;
use raftmap::{Clerk, Node};
use support::{DEADLINE, Member, Nodes, THREE_IDS, pause};

use crate::bare::{self, HELLO, PEER_ALPN, frame, load_credentials, read_frame};

/// Small segments: they are part of the heap here.
const MAX_RAFT_STATE: u64 = 4 * 1024 * 1024;
/// The writes that must be acknowledged after an attack.
const WRITES_AFTER: u64 = 20;

pub(crate) struct Arena {
    pub(crate) nodes: Nodes,
    /// The attacks are what may hold these nodes up, not the machine's disk.
    pub(crate) disks: BTreeMap<u64, ModelFs>,
    /// What each member that does not run has said of itself before it stopped.
    pub(crate) last_handshakes: BTreeMap<u64, MemberHello>,
    /// The attackers' port.
    pub(crate) endpoint: Endpoint,
}

impl Arena {
    /// Three members, of which these run.
    pub(crate) async fn start(running: &[u64], timing: Timing) -> Self {
        let disks = THREE_IDS.map(|id| (id, ModelFs::new(id))).into();
        let mut arena = Self {
            nodes: Nodes::prepare(3),
            disks,
            last_handshakes: BTreeMap::new(),
            endpoint: bare::endpoint(),
        };
        let ca = arena.path("ca");
        new_cluster(&ca).unwrap();
        issue_client(&ca, "eve", &arena.path("eve")).unwrap();
        for id in 1..=3 {
            issue_node(&ca, id, &arena.path(&format!("n{id}"))).unwrap();
        }
        for id in THREE_IDS {
            let mut config = arena.nodes.configs[&id].clone();
            (config.dir, config.identity) = ("/model".into(), Some(arena.path(&format!("n{id}"))));
            (config.timing, config.max_raft_state) = (timing, Some(MAX_RAFT_STATE));
            let node = Node::start_on(arena.disks[&id].clone(), config).await.unwrap();
            arena.nodes.running.insert(id, Member::from(node));
        }
        arena.nodes.init().await;
        arena.nodes.wait_all_applied().await;

        for id in THREE_IDS.into_iter().filter(|id| !running.contains(id)) {
            let handshake = arena.read_handshake(id, running[0]).await;
            arena.last_handshakes.insert(id, handshake);
            arena.nodes.shutdown(id).await;
        }
        arena.nodes.wait_all_applied().await;
        arena
    }

    /// The handshake that node `of` sends to node `to`. It does so even if it refuses the caller's hello.
    async fn read_handshake(&self, of: u64, to: u64) -> MemberHello {
        let read = async |connection: &Connection| {
            let (mut send, mut recv) = connection.open_bi().await.ok()?;
            send.write_all(&frame(HELLO, b"")).await.ok()?;
            read_frame(&mut recv).await
        };
        let (_, bytes) = self.exchange("a handshake", (&format!("n{to}"), PEER_ALPN, of), read).await;
        MemberHello::decode(&bytes).unwrap()
    }

    /// The directory of the authority `ca`, of the client `eve`, or of a node such as `n1`.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.nodes.dir.path().join(name)
    }

    /// The leader's own client.
    pub(crate) async fn clerk(&self) -> Clerk {
        self.nodes[self.nodes.leader().await].with_deadline(DEADLINE)
    }

    /// The counters of a node's transport.
    pub(crate) fn stats(&self, id: u64) -> raftmap::net::TransportStats {
        self.nodes[id].node.net_stats().expect("it runs")
    }

    /// Term and role of each node.
    pub(crate) async fn terms_and_roles(&self) -> Vec<(u64, String)> {
        let mut roles = Vec::new();
        for member in self.nodes.running.values() {
            let status = member.node.node_status().await.expect("it runs");
            roles.push((status.term.0, status.role));
        }
        roles
    }

    /// [`bare::run_on_new_connection`] with node `to`, under the named certificate. A node's transport has fixed, short timeouts.
    pub(crate) async fn exchange<T>(
        &self,
        description: &str,
        (name, alpn, to): (&str, &[u8], u64),
        steps: impl AsyncFnMut(&Connection) -> Option<T>,
    ) -> T {
        let config =
            bare::quic_config(bare::tls_config(&self.path("ca"), load_credentials(&self.path(name)), alpn));
        let address = self.nodes.address(to);
        bare::run_on_new_connection(
            description,
            async || bare::connect_raw(&self.endpoint, config.clone(), address).await,
            steps,
        )
        .await
    }

    /// Writes one key after the other, `between` apart, during `attack` and after it. In the end all nodes have applied them.
    pub(crate) async fn write_during_attack(
        &self,
        between: Duration,
        mut write: impl AsyncFnMut(String, String),
        attack: impl Future<Output = ()>,
    ) {
        let (done, last) = (Cell::new(0), Cell::new(u64::MAX));
        let writes = async {
            while done.get() < last.get() {
                write(format!("key {}", done.get() % 50), done.get().to_string()).await;
                done.set(done.get() + 1);
                pause(between).await;
            }
        };
        tokio::join!(writes, async {
            attack.await;
            last.set(done.get() + WRITES_AFTER);
        });
        self.nodes.wait_all_applied().await;
    }
}
