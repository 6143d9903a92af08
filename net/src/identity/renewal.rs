//! Certificate renewal on a running node: checks that the files on disk can replace the identity in use.
//!
//! A node rereads its identity's directory from time to time, through [`Identity::renewed`]. The files may be half
//! copied or belong elsewhere, so they are checked before anything changes. The `transition` module then decides how
//! fast the node can move to the new identity without losing its peers.
//!
//! An *identity* is a certificate with its key and the CAs to trust (`authorities`). Two special kinds matter when
//! identities are compared, because their keys differ although their files are the same:
//!
//! - An identity with a `seed` was issued in memory from the cluster's *secret*, the CA's own directory, and has a new
//!   key at each load. The seed is derived from the CA's key and the certificate's name.
//! - A `loopback_only` identity is the *development identity*, which is used when none is configured. A client's key is
//!   then new in each process.

use std::path::Path;

use super::{CertificateRole, Identity, IdentityError, files, unusable_file_error};

impl Identity {
    /// Loads the replacement for this node identity from `dir`. Returns `None` if the files hold the same identity.
    /// Reads files, so it may block.
    ///
    /// # Errors
    /// Returns an [`IdentityError`] if the files are incomplete, do not match, belong to another node or cluster, or
    /// would be rejected by peers. Keep the identity in use in that case.
    pub fn renewed(&self, dir: &Path) -> Result<Option<Self>, IdentityError> {
        let found = Self::load_as(dir, self.role())?;
        if found.is_same(self) {
            return Ok(None);
        }

        let theirs = found.cluster();
        let ours = self.cluster();
        if theirs != ours {
            // An identity with a seed was issued in memory from the CA's own directory, which has no certificate file
            // to blame.
            let paths = files::identity_file_paths(dir);
            let path = if found.0.seed.is_some() { paths.ca } else { paths.certificate };
            let why = format!(
                "it belongs to cluster {theirs}, this node to {ours}; restart a node that has not joined a cluster yet, and give \
                 any other the files of its own cluster"
            );
            return Err(unusable_file_error(&path, "certificate", why));
        }

        found.check_node_certificate(dir)?;
        Ok(Some(found))
    }

    /// Loads the replacement for this identity, a client's or a node's, from `dir`. Returns `None` if the files hold
    /// the same identity, or that of another name, which would not own this one's sessions.
    ///
    /// # Errors
    /// The files are incomplete or do not belong together, as while they are being replaced.
    #[doc(hidden)]
    pub fn renewed_for_client(&self, dir: &Path) -> Result<Option<Self>, IdentityError> {
        if let CertificateRole::Node(_) = self.role() {
            return self.renewed(dir);
        }

        let found = Self::load(dir)?;
        let is_replacement = found.name() == self.name() && !found.is_same(self);
        Ok(is_replacement.then_some(found))
    }

    /// Returns whether connections made with the two identities are interchangeable.
    ///
    /// That holds for equal identities. It also holds for development identities with the same name and CAs, whose keys
    /// may differ because a client's key is generated in memory.
    pub fn passes_for(&self, other: &Self) -> bool {
        let is_same_dev_identity = self.0.loopback_only
            && other.0.loopback_only
            && self.0.authorities == other.0.authorities
            && self.0.name == other.0.name;
        is_same_dev_identity || self.is_same(other)
    }

    /// Returns whether the two identities were loaded from files with the same content.
    fn is_same(&self, other: &Self) -> bool {
        // An identity from the secret has a new certificate and key at each load, so its seed is compared instead.
        if self.0.seed.is_some() {
            return self.0.seed == other.0.seed && self.0.authorities == other.0.authorities;
        }

        self.0.authorities == other.0.authorities
            && self.0.certificate == other.0.certificate
            && self.0.intermediates == other.0.intermediates
            && self.0.key.secret_der() == other.0.key.secret_der()
    }
}
