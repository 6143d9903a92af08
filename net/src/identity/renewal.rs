//! Another certificate for the same node, while it runs: what its files must hold to take the place of what
//! it shows.

use std::path::Path;

use super::{Identity, IdentityError, files, malformed};

impl Identity {
    /// What `dir` holds in the place of this identity of a node: `None` where that is this very one. Reads
    /// files, so it may block.
    ///
    /// # Errors
    /// [`IdentityError`] when the files are not whole, do not belong together, are another node's or another
    /// cluster's, or would be believed by nobody: keep to the identity in use then.
    pub fn renewed(&self, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let found = Self::load_as(dir, self.role())?;
        if found.is_same(self) {
            return Ok(None);
        }
        let (theirs, ours) = (found.cluster(), self.cluster());
        if theirs != ours {
            let [_, path, _] = files::paths(dir);
            return Err(malformed(
                &path,
                "certificate",
                format!("it is of cluster {theirs}, this node of {ours}"),
            ));
        }
        found.check_node(dir)?;
        Ok(Some(found))
    }

    /// Whether a connection that shows one is as good as a connection that shows the other: they are the same, or
    /// both are made for one role in memory, as the development identity of a client.
    pub fn passes_for(&self, other: &Self) -> bool {
        let made_alike = self.0.loopback_only
            && other.0.loopback_only
            && self.0.authorities == other.0.authorities
            && self.0.name == other.0.name;
        made_alike || self.is_same(other)
    }

    fn is_same(&self, other: &Self) -> bool {
        self.0.authorities == other.0.authorities
            && self.0.certificate == other.0.certificate
            && self.0.intermediates == other.0.intermediates
            && self.0.key.secret_der() == other.0.key.secret_der()
    }
}
