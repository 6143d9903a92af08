//! Opens a [private map](crate::Node::open), which needs no port and no certificate.
//!
//! A private map is an ordinary node with the id 1, and the only voter of its cluster. Its open has three steps:
//!
//! 1. [`recover_private_map`] locks the directory, recovers the log and loads the snapshot.
//! 2. `RunningNode::start_private` starts the threads.
//! 3. `RunningNode::finish_private_open` waits until the node has elected itself and has applied its log.
//!
//! A private map that several processes share is opened by `hosting::sharing`. The [host](crate::hosting::sharing)
//! takes the same steps.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap_storage::OpenError;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::{PinnedDirFs, SharedDir, lock_holder};
use raftmap_storage::types::{ClusterId, NodeId};
use tokio::runtime::Handle;

use super::assemble;
use super::blocking::open_on_blocking_thread;
use super::directory::{self, StartFuture};
use super::open::OpenedNode;
use crate::replica::machine::{LogGrowthPolicy, ReplicaInput};
use crate::replica::stop::{StopReason, chain};
use crate::server::config::NodeConfig;
use crate::server::directory_use::PRIVATE_NODE_ID;
use crate::server::error::StartError;
use crate::server::io::process;
use crate::server::kind::NodeKind;
use crate::server::open_options::OpenOptions;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;
use crate::wire::client::RequestBody;

impl RunningNode {
    /// Begins to open a private map that is not shared.
    pub(crate) fn open_unshared(dir: PathBuf, private: OpenOptions) -> StartFuture<Self> {
        let options = private_map_node_options(dir, private);
        if options.is_read_only() {
            return directory::start_in_directory(options, Self::open_read_only);
        }
        directory::start_in_directory(options, Self::open_private)
    }

    /// Opens a map for reading. If processes of a shared map may still be running, their sessions and leases stay in
    /// the map, so that this reader sees what those processes see.
    async fn open_read_only(fs: PinnedDirFs, mut options: NodeOptions) -> Result<Self, StartError> {
        let path = options.config.dir.clone();
        options.kind.set_keeps_clients(SharedDir::new(&path).may_have_clients());

        // A reader holds no lock, so a writer may start and change the files during the open. Any error then means that
        // the directory is in use.
        match Self::open_private(fs.clone(), options).await {
            Err(_) if fs.was_overtaken() => Err(OpenError::InUse { pid: lock_holder(&path), path }.into()),
            opened => opened,
        }
    }

    /// Takes all three steps of an open, and returns once the map serves.
    pub(crate) async fn open_private<F: Fs>(fs: F, options: NodeOptions) -> Result<Self, StartError> {
        let recovered = recover_private_map(&fs, &options).await?;
        let mut node = Self::start_private(fs, options, recovered)?;
        node.finish_private_open().await?;
        Ok(node)
    }

    /// Starts the threads of a private map that [`recover_private_map`] has recovered. The node then applies its log in
    /// the background.
    pub(crate) fn start_private<F: Fs>(
        fs: F,
        options: NodeOptions,
        recovered: OpenedNode<F>,
    ) -> Result<Self, StartError> {
        let node = assemble::start_node(fs, options, None, recovered)?;
        if node.options.is_read_only() {
            node.clerk.refuse_writes();
        }

        // A sole voter elects itself at its first tick, so send that tick without waiting for the clock.
        node.link.tell(ReplicaInput::Tick);
        Ok(node)
    }

    /// Waits until a private map that was just started serves requests, and compacts its directory if that is wasteful.
    pub(crate) async fn finish_private_open(&mut self) -> Result<(), StartError> {
        // Wait for the election first. An earlier read would be refused, and would pause before its retry.
        let _fails_below_if_stopped = self.soft_state.wait_for(|soft| soft.leader.is_some()).await.is_ok();

        // The read waits until the log is applied. It may be served without the replica, so the status shows that the
        // replica has not stopped meanwhile.
        let serves = async {
            self.clerk.with_deadline(Duration::MAX).read_index().await?;
            self.link.request(RequestBody::Status).await
        };
        if let Err(error) = serves.await {
            // If the node is stopping, its reason is the better error. The reason is known once the threads have ended.
            let fault = if self.link.shared.inbox.is_closed() { self.stop_reason().await } else { None };
            return Err(match fault {
                Some(StopReason::Memory(shortage)) => StartError::Memory(shortage),
                Some(fault) => StartError::NotReady(chain(&fault)),
                None => StartError::NotReady(chain(&error)),
            });
        }

        // The host of a shared map compacts later, so that it can serve the other processes meanwhile.
        if !self.options.kind.is_host() {
            self.compact_if_wasteful().await;
        }
        Ok(())
    }
}

/// Locks the directory of a private map, recovers its log, and loads its snapshot.
pub(crate) async fn recover_private_map<F: Fs>(
    fs: &F,
    options: &NodeOptions,
) -> Result<OpenedNode<F>, StartError> {
    let dir = options.config.dir.clone();
    options.validate()?;

    Handle::try_current().map_err(|_| StartError::NoRuntime)?;
    // If the runtime has no time driver, panic here, before anything is touched.
    drop(tokio::time::sleep(Duration::ZERO));
    process::wait_for_merges_to_free_descriptors().await;

    // A new log gets a random cluster name, like the name that a certificate authority gives. If the map later grows
    // into a cluster, `authority_for` creates an authority with this name.
    let name = fs.entropy().map_err(|source| StartError::Io { path: dir.clone(), source })?;

    // The directory of another node, or of a cluster with other members, cannot run without a network.
    match open_on_blocking_thread(fs, options, ClusterId(name)).await {
        Ok(opened) if is_only_member(&opened) => Ok(opened),
        Ok(_) | Err(StartError::Storage(OpenError::WrongIdentity { .. })) => {
            Err(StartError::NotAlone { dir })
        }
        Err(error) => Err(error),
    }
}

/// Returns whether the private map's node is the only member in the newest configuration of its log.
fn is_only_member<F: Fs>(opened: &OpenedNode<F>) -> bool {
    let members = opened.replica.raft().configuration().members_and_leaving_voters();
    members.map(|(id, _)| *id).eq([NodeId(PRIVATE_NODE_ID)])
}

/// Returns the options of the node that runs the private map in `dir`.
pub(crate) fn private_map_node_options(dir: PathBuf, private: OpenOptions) -> NodeOptions {
    // The listen address is a placeholder, which is never bound.
    let mut config = NodeConfig::new(PRIVATE_NODE_ID, dir, (Ipv4Addr::LOCALHOST, 0).into());
    config.max_raft_state = private.max_raft_state.or(config.max_raft_state);

    let mut options = NodeOptions::of(config).standalone();
    options.log_growth =
        if private.max_raft_state.is_some() { LogGrowthPolicy::Fixed } else { LogGrowthPolicy::Long };
    options.memory = private.memory;
    options.kind = NodeKind::of_private_map(&private);
    options
}
