//! Certificate rotation while a node runs: its own connections are made anew with the new certificate, and its clients stay
//! connected.

use std::io;
use std::path::PathBuf;

use raftmap_net::{ClientEndpoint, Identity, IdentityError, PeerTransport};
use raftmap_process::runtime::spawn_blocking;
use tokio::sync::Mutex;

/// The identity that the node presents, and the directory from which it is reloaded.
#[derive(Debug)]
pub(in crate::node) struct IdentityReloader {
    /// `None` for a development identity, which is made once.
    pub(in crate::node) dir: Option<PathBuf>,
    /// Locked during a reload, so that the later of two concurrent reloads wins.
    pub(in crate::node) current_identity: Mutex<Identity>,
    /// The endpoint through which the node's own client reaches other members.
    pub(in crate::node) endpoint: ClientEndpoint,
}

impl IdentityReloader {
    /// Reloads the identity from the directory. Returns whether it changed.
    pub(in crate::node) async fn reload(&self, peers: &PeerTransport) -> Result<bool, IdentityError> {
        let Some(dir) = &self.dir else { return Ok(false) };
        let mut shown = self.current_identity.lock().await;
        let before = shown.clone();
        let place = dir.clone();
        // The directory may be on a slow or remote disk.
        let found = spawn_blocking(move || before.renewed(&place)).await;
        let unread =
            |error| IdentityError::Io { action: "read", path: dir.clone(), source: io::Error::other(error) };
        let Some(identity) = found.map_err(unread)?? else { return Ok(false) };
        let renewed = peers.renew(&identity).and_then(|()| Ok(self.endpoint.renew(&identity)?));
        renewed.map_err(|why| IdentityError::Io {
            action: "use the identity in",
            path: dir.clone(),
            source: io::Error::other(why),
        })?;
        // Or the other members would later report the old certificate as this node's, when they stop trusting it.
        self.endpoint.close_connections();
        *shown = identity;
        Ok(true)
    }
}
