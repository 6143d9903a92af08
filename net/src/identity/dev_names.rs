//! The cluster names of the nodes that run under the development identity.
//!
//! With real certificates, a new member takes its cluster's name from its own. The development identity has one name for all of a
//! user's nodes, but a log may have another: that of a private map, of a restored backup, or of an earlier development identity.
//! Such a node records its name beside the identity, under its port, and a node that joins it takes the name from there. A record
//! counts only while its node holds the lock on it: the port may since belong to another cluster. A joiner that starts before the
//! record exists takes the name from a handshake instead.

use std::fs;
use std::path::PathBuf;

use raftmap_process::ParentOnly;

use super::dev::dev_certificates_dir;
use super::{ClusterId, files};

/// Records the cluster name of the node at this loopback port, until the returned file is closed. `None`: it is the development
/// identity's. After a failure, the node refuses those that join it, and says why.
#[doc(hidden)]
#[must_use]
pub fn record_dev_cluster_id_at_port(port: u16, name: Option<ClusterId>) -> Option<ParentOnly<fs::File>> {
    let name = name?;
    let path = name_file_path(port)?;
    files::replace_file(&path, files::PRIVATE_FILE_MODE, &name.to_string()).ok()?;
    files::lock_file(files::open_file(&path).ok()?, &path).ok()
}

/// The name that the running node at this loopback port has recorded.
#[doc(hidden)]
pub fn recorded_dev_cluster_id_at_port(port: u16) -> Option<ClusterId> {
    let path = name_file_path(port).filter(|path| files::is_locked(path))?;
    files::read_pem_text(&path).ok()?.parse().ok()
}

fn name_file_path(port: u16) -> Option<PathBuf> {
    Some(dev_certificates_dir().ok()?.join(format!("cluster-at-port-{port}")))
}
