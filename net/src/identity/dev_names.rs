//! The cluster names of the nodes that run under the development identity.
//!
//! With real certificates, a new member takes its cluster's name from its own. The development identity has one name for all of a
//! user's nodes, but a log may have another: that of a private map, of a restored backup, or of an earlier development identity.
//! Such a node leaves its name beside the identity, under its port, and a node that joins it takes the name from there.

use std::fs;
use std::path::PathBuf;

use super::dev::dev_certificates_dir;
use super::{ClusterId, files};

/// Records the cluster name of the node at this loopback port. `None`: it is the development identity's. After a failure, the
/// node refuses those that join it, and says why.
#[doc(hidden)]
pub fn record_dev_cluster_id_at_port(port: u16, name: Option<ClusterId>) {
    let Some(path) = dev_cluster_id_file_path(port).filter(|_| recorded_dev_cluster_id_at_port(port) != name)
    else {
        return;
    };
    let _only_for_joiners = match name {
        Some(name) => files::replace_file(&path, files::PRIVATE_FILE_MODE, &name.to_string()).is_ok(),
        None => fs::remove_file(path).is_ok(),
    };
}

/// The name that the latest node at this loopback port has recorded.
#[doc(hidden)]
pub fn recorded_dev_cluster_id_at_port(port: u16) -> Option<ClusterId> {
    files::read_pem_text(&dev_cluster_id_file_path(port)?).ok()?.parse().ok()
}

fn dev_cluster_id_file_path(port: u16) -> Option<PathBuf> {
    Some(dev_certificates_dir().ok()?.join(format!("cluster-at-port-{port}")))
}
