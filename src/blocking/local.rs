//! Starts a whole cluster in one process, for tests of code that uses the blocking API.

use std::path::Path;

use super::{Map, Node};
use crate::errors::StartError;
use crate::node::local::{LOCAL_CLUSTER_READY_TIMEOUT, local_configs, not_ready_error};

/// Starts a cluster of `nodes` members in this process, and returns a map for each member once all of them serve.
///
/// The members listen on free loopback ports, and keep their data in the directories `1`, `2`, … under `dir`.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// use raftmap::blocking::{self, Map};
///
/// let minute = std::time::Duration::from_secs(60); // a test machine may be busy
/// let mut maps = blocking::local_cluster(3, dir.path())?;
/// let options = maps[2].node().and_then(|node| node.options()).ok_or("no member")?;
/// maps.remove(2).crash();
/// maps[0].with_deadline(minute).put("color", "green")?;
/// assert!(Map::start(options)?.with_deadline(minute).get("color")?.is_some());
/// # Ok(()) }
/// ```
///
/// # Errors
/// A node failed to start, or a node did not serve within a minute.
pub fn local_cluster(nodes: u64, dir: impl AsRef<Path>) -> Result<Vec<Map>, StartError> {
    let maps: Vec<Map> =
        local_configs(nodes, dir.as_ref())?.into_iter().map(Map::start).collect::<Result<_, _>>()?;

    // Start all members before waiting for any: a member is ready only once a quorum runs.
    let nodes = Vec::from_iter(maps.iter().filter_map(Map::node));
    Node::init_in_process(&nodes)?;
    let wait = if nodes.len() == 2 { Node::wait_serving } else { Node::wait_ready };
    for node in &nodes {
        wait(node, LOCAL_CLUSTER_READY_TIMEOUT).map_err(not_ready_error)?;
    }
    Ok(maps)
}
