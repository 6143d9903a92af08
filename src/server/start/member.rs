//! Starts a member of a cluster, by the steps that the parent module lists.

use raftmap_storage::fs::Fs;
use raftmap_storage::types::ClusterId;
use tokio::runtime::Handle;

use super::assemble::{self, BoundNetwork};
use super::blocking::open_on_blocking_thread;
use super::directory::{self, StartFuture};
use super::{preflight, repair};
use crate::server::error::StartError;
use crate::server::io::node_state::lock;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;

impl RunningNode {
    /// Begins to start a member on the real file system.
    pub(crate) fn start(options: NodeOptions) -> StartFuture<Self> {
        directory::start_in_directory(options, Self::start_on)
    }

    /// Starts a member on the file system `fs`.
    pub(crate) async fn start_on<F: Fs>(fs: F, mut options: NodeOptions) -> Result<Self, StartError> {
        options.validate()?;
        preflight::check_peers_reachable(&options)?;
        Handle::try_current().map_err(|_| StartError::NoRuntime)?;

        let identity = preflight::load_identity(&options)?;
        options.check_storage_for(options.config.listen)?;
        let port = preflight::bind_port(&fs, &options.config).await?;
        if let Ok(listen) = port.local_addr() {
            // With port 0, advertise the port that was actually bound.
            options.config.listen.set_port(listen.port());
        }

        // Recover the data directory. If it is damaged, and the other members can rebuild this node, move the files
        // aside and join with an empty directory.
        let mut repaired_damage = None;
        let cluster = ClusterId(identity.cluster().0);
        let opened = match open_on_blocking_thread(&fs, &options, cluster).await {
            Ok(opened) => opened,
            Err(error) => {
                repaired_damage = repair::as_damage(&error).map(ToString::to_string);
                let members = repair::members_to_rebuild_from(&fs, error, &options, &identity).await?;
                repair::quarantine_files(&fs, &options).await?;
                options = options.join(members);
                open_on_blocking_thread(&fs, &options, cluster).await?
            }
        };

        let network = BoundNetwork { port, identity };
        let node = assemble::start_node(fs, options, Some(network), opened)?;
        lock(&node.link.shared.node_info).forgot = repaired_damage;

        // A node that is shared or was started with a list of members picks up renewed certificates by itself.
        if node.options.is_shared || !node.options.listed_members.is_empty() {
            node.follow_identity_files();
        }
        Ok(node)
    }
}
