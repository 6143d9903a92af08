//! Certificate renewal on a running node: checks that the files on disk can replace the identity in use.

use std::path::Path;

use super::{Identity, IdentityError, files, unusable_file_error};

impl Identity {
    /// Loads the replacement for this node identity from `dir`; `None` if it is unchanged. Reads files, so it may block.
    ///
    /// # Errors
    /// [`IdentityError`] if the files are incomplete, do not match, belong to another node or cluster, or would be rejected by
    /// peers. Keep the identity in use in that case.
    pub fn renewed(&self, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let found = Self::load_as(dir, self.role())?;
        if found.is_same(self) {
            return Ok(None);
        }
        let theirs = found.cluster();
        let ours = self.cluster();
        if theirs != ours {
            let [ca_path, cert_path, _] = files::identity_file_paths(dir);
            let path = if found.0.seed.is_some() { ca_path } else { cert_path };
            let why = format!(
                "it belongs to cluster {theirs}, this node to {ours}; restart a node that has not joined a cluster yet, and give \
                 any other the files of its own cluster"
            );
            return Err(unusable_file_error(&path, "certificate", why));
        }
        found.check_node_certificate(dir)?;
        Ok(Some(found))
    }

    /// Whether connections made with the two identities are interchangeable: the identities are equal, or are development
    /// identities with the same name and CAs (a client's is generated in memory).
    pub fn passes_for(&self, other: &Self) -> bool {
        let made_alike = self.0.loopback_only
            && other.0.loopback_only
            && self.0.authorities == other.0.authorities
            && self.0.name == other.0.name;
        made_alike || self.is_same(other)
    }

    fn is_same(&self, other: &Self) -> bool {
        // Two certificates from one secret always differ.
        if self.0.seed.is_some() {
            return self.0.seed == other.0.seed && self.0.authorities == other.0.authorities;
        }
        self.0.authorities == other.0.authorities
            && self.0.certificate == other.0.certificate
            && self.0.intermediates == other.0.intermediates
            && self.0.key.secret_der() == other.0.key.secret_der()
    }
}
