//! A node's certificate exchanged while it runs: members are connected anew and see it, and clients stay.

use std::io;
use std::path::PathBuf;

use raftmap_net::{ClientEndpoint, Identity, IdentityError, Peers};
use tokio::sync::Mutex;

/// What the node shows, and where another may come from.
#[derive(Debug)]
pub(in crate::node) struct Renewal {
    /// `None` for a development identity, which is made once.
    pub(in crate::node) dir: Option<PathBuf>,
    /// Held while the files are looked at: of two looks the later one counts.
    pub(in crate::node) shown: Mutex<Identity>,
    /// How the node's own clerk reaches other members.
    pub(in crate::node) endpoint: ClientEndpoint,
}

impl Renewal {
    /// Takes what the directory holds, and returns whether that was another identity than the one in use.
    pub(in crate::node) async fn look(&self, peers: &Peers) -> Result<bool, IdentityError> {
        let Some(dir) = &self.dir else { return Ok(false) };
        let mut shown = self.shown.lock().await;
        let (before, place) = (shown.clone(), dir.clone());
        // Its disk may be slow, or far away.
        let found = tokio::task::spawn_blocking(move || before.renewed(&place)).await;
        let unread =
            |error| IdentityError::Io { action: "read", path: dir.clone(), source: io::Error::other(error) };
        let Some(identity) = found.map_err(unread)?? else { return Ok(false) };
        let renewed = peers.renew(&identity).and_then(|()| Ok(self.endpoint.renew(&identity)?));
        renewed.map_err(|why| IdentityError::Io {
            action: "use the identity in",
            path: dir.clone(),
            source: io::Error::other(why),
        })?;
        *shown = identity;
        Ok(true)
    }
}
