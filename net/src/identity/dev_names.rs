//! Lets a node that runs under the development identity tell joining nodes its cluster name.
//!
//! All members of a cluster must have the same *cluster name*. With real certificates, a new member takes that name
//! from its own certificate. The development identity, which a user's processes get when no identity is configured, has
//! one name for all of the user's nodes. But a node's log may have another name: that of a map first opened without a
//! network, of a restored backup, or of an earlier development identity.
//!
//! Such a node records its name in a file `cluster-at-port-<port>` beside the identity, and a node that joins it at
//! that port reads the name from there. The record counts only while its node holds a lock on the file, because the
//! port may later belong to another cluster. A node that starts to join before the record exists takes the name from a
//! handshake instead.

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
