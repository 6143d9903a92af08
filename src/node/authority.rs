//! Lets a map that was created without certificates grow into a cluster.
//!
//! Every data directory records a *cluster name*, and a node's certificate must carry the same name. A new certificate
//! authority normally draws a random name, which would fit no existing directory. [`authority_for`] takes the name from
//! the directory instead.

use std::path::Path;

use raftmap_net::{Authority, ClusterId};
use raftmap_storage::os::OsFs;

use crate::server::StartError;

/// Generates a certificate authority (CA) whose certificates fit the data directory `dir`. The map may be open
/// meanwhile.
///
/// A directory from [`Node::open`](crate::Node::open), or of a node without an identity, needs such a CA to become the
/// first member of a cluster beyond loopback.
///
/// Each call generates another key: [save](Authority::save) the CA, and issue all of the cluster's certificates from it.
///
/// From one process to three members, and back:
///
/// ```
/// use raftmap::{NodeConfig, NodeOptions, blocking::Map, net::CertificateRole};
/// use std::time::Duration;
///
/// # fn main() -> raftmap::Result<()> {
/// # let temp = tempfile::tempdir()?;
/// # let (home, addresses) = (temp.path(), raftmap::free_addresses(3)?);
/// let map = Map::open(home.join("data-1"))?;
/// map.put("greeting", "hello")?;
/// map.close()?;
///
/// let authority = raftmap::cluster::authority_for(home.join("data-1"))?;
/// authority.save(&home.join("authority"))?; // for later members and clients
/// let member = |id: u64| -> raftmap::Result<NodeOptions> {
///     let identity = home.join(format!("identity-{id}"));
///     authority.issue_to(&CertificateRole::Node(id), &identity)?;
///     let config = NodeConfig::new(id, home.join(format!("data-{id}")), addresses[&id]);
///     Ok(NodeConfig { identity: Some(identity), ..config }.into())
/// };
///
/// let minute = Duration::from_secs(60);
/// let first = Map::start(member(1)?)?.with_deadline(minute);
/// let second = Map::start(member(2)?.join([addresses[&1].into()]))?; // on another machine
/// let third = Map::start(member(3)?.join([addresses[&1].into()]))?;
/// first.wait_voter(2, minute)?;
/// assert_eq!(first.wait_voter(3, minute)?.voters(), 3);
///
/// first.remove_member(3)?;
/// first.remove_member(2)?;
/// first.close()?;
/// let map = Map::open(home.join("data-1"))?;
/// assert!(map.get("greeting")?.is_some());
/// # drop((second, third));
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`StartError::Storage`]: `dir` is not a data directory, or cannot be read.
#[doc(alias("for_directory"))]
pub fn authority_for(dir: impl AsRef<Path>) -> Result<Authority, StartError> {
    let identity = raftmap_storage::read_data_dir_identity(&OsFs, dir.as_ref())?;
    Ok(Authority::named(ClusterId(identity.cluster.0))?)
}
