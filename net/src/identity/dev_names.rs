//! Lets a node that runs under the development identity tell joining nodes its cluster name.
//!
//! All members of a cluster must have the same *cluster name*, a [`ClusterId`]. A new member normally takes that name
//! from its own certificate. That is not enough with the *development identity*, the certificates that a user's
//! processes get on loopback when none are configured. These all carry one name, but a node's log may have another:
//! that of a map first opened without a network, of a restored backup, or of an earlier development identity.
//!
//! The name is then passed on through a file, the *record*. For example:
//!
//! 1. The development certificates name the cluster A. Node 1, at port 7001, has a log of cluster B.
//! 2. Node 1 writes B into `cluster-at-port-7001` in the development identity's directory, and locks that file.
//! 3. Node 2 is told to join port 7001. It finds the locked record, and takes the name B.
//!
//! A record counts only while it is locked, because the port may later belong to another cluster. A node that starts to
//! join before the record exists takes the name from a handshake instead.

use std::fs;
use std::path::PathBuf;

use raftmap_process::ParentOnly;

use super::dev::dev_certificates_dir;
use super::{ClusterId, files};

/// Records the cluster name of the node at a loopback `port`. The record counts until the returned file is closed.
///
/// `name` is `None` if the node has the development identity's own name, which needs no record. Returns `None` in that
/// case, and if the record cannot be written. After such a failure, the node refuses the nodes that join it, and says
/// why.
#[doc(hidden)]
#[must_use]
pub fn record_dev_cluster_id_at_port(port: u16, name: Option<ClusterId>) -> Option<ParentOnly<fs::File>> {
    let name = name?;
    let path = name_file_path(port)?;

    files::replace_file(&path, files::PRIVATE_FILE_MODE, &name.to_string()).ok()?;
    let file = files::open_file(&path).ok()?;
    files::lock_file(file, &path).ok()
}

/// Returns the cluster name that the running node at a loopback `port` has recorded, if any.
#[doc(hidden)]
pub fn recorded_dev_cluster_id_at_port(port: u16) -> Option<ClusterId> {
    let path = name_file_path(port).filter(|path| files::is_locked(path))?;
    files::read_pem_text(&path).ok()?.parse().ok()
}

/// Returns the path of the record for `port`, or `None` if the development identity has no directory.
fn name_file_path(port: u16) -> Option<PathBuf> {
    Some(dev_certificates_dir().ok()?.join(format!("cluster-at-port-{port}")))
}
