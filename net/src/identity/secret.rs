//! The cluster's *secret* as an identity.
//!
//! The secret is the CA's own directory, with `ca.pem` and `ca-key.pem`. An operator may give the same secret to every
//! process, and need not issue a certificate for each. A process then issues its own certificate in memory whenever it
//! loads the directory: a node for its id, and a client as `operator`. Nothing is written to disk.

use std::path::Path;
use std::sync::Arc;

use rcgen::PublicKeyData;

use super::{
    Authority, CA_KEY_FILE, CertificateName, CertificateRole, CertificateSummary, Fingerprint, Identity,
    IdentityError, IdentityMaterial, files,
};

/// Returns the role of a client that holds the secret. Whoever has the CA's key could issue any role, so this is the
/// role with all rights.
pub(super) fn operator_role() -> CertificateRole {
    CertificateRole::Client("operator".into())
}

/// Returns whether `dir` is a secret: it has the CA's key and no certificate.
///
/// A dangling link counts as a certificate. Otherwise a client whose certificate has gone missing would become an
/// operator.
pub(super) fn is_secret(dir: &Path) -> bool {
    let certificate = files::identity_file_paths(dir).certificate;
    dir.join(CA_KEY_FILE).exists() && certificate.symlink_metadata().is_err()
}

impl Identity {
    /// Issues a new identity for `role` from the secret in `dir`.
    pub(super) fn issue_from_secret(dir: &Path, role: &CertificateRole) -> Result<Self, IdentityError> {
        let authority = Authority::load(dir)?;
        let issued = authority.issue(role)?;

        // The private key is new at each start. Keys that must survive a restart, such as that for QUIC's stateless
        // resets, are derived from this seed instead.
        let key = authority.issuer.key().serialized_der();
        let seed = blake3::derive_key(
            "raftmap identity from a secret",
            &[key, issued.name().to_string().as_bytes()].concat(),
        );

        Ok(Self(Arc::new(IdentityMaterial { seed: Some(seed), ..issued.0.duplicate() })))
    }
}

/// Describes the secret in `dir` for display, with the name that a client would get and the fingerprint of the CA's
/// key.
pub(super) fn summarize(dir: &Path) -> Result<CertificateSummary, IdentityError> {
    let authority = Authority::load(dir)?;
    // A trial certificate shows which of the trusted CAs signs.
    let issued = authority.issue(&operator_role())?;

    Ok(CertificateSummary {
        name: CertificateName { cluster: authority.cluster(), role: operator_role() },
        fingerprint: Fingerprint(blake3::hash(&authority.issuer.key().subject_public_key_info()).into()),
        authorities: authority.trusted.len(),
        signed_by: super::shown::signer_position(&authority.trusted, &[issued.certificate().clone()]),
        is_secret: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{drop_authority, issue_node, new_authority, new_cluster};

    fn resolve(dir: &Path, role: CertificateRole) -> Identity {
        Identity::resolve(Some(dir), ([10, 0, 0, 1], 7001).into(), &role).unwrap()
    }

    #[test]
    fn a_secret_gives_a_node_its_id_and_a_client_the_operators_name_and_writes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = new_cluster(dir.path()).unwrap();
        let files_before = dir.path().read_dir().unwrap().count();
        let node = resolve(dir.path(), CertificateRole::Node(7));
        assert_eq!(*node.name(), CertificateName { cluster, role: CertificateRole::Node(7) });
        assert_eq!(*resolve(dir.path(), CertificateRole::Client("any".into())).role(), operator_role());
        assert_eq!(dir.path().read_dir().unwrap().count(), files_before);
    }

    #[test]
    fn the_reset_key_is_the_same_at_each_start_and_differs_between_nodes() {
        let dir = tempfile::tempdir().unwrap();
        new_cluster(dir.path()).unwrap();
        let [first, again, other] = [1, 1, 2].map(|id| resolve(dir.path(), CertificateRole::Node(id)));
        assert_ne!(first.fingerprint(), again.fingerprint());
        assert_eq!(first.derived_secret("reset"), again.derived_secret("reset"));
        assert_ne!(first.derived_secret("reset"), other.derived_secret("reset"));
    }

    #[test]
    fn a_reload_finds_a_change_only_when_the_files_of_the_ca_have_changed() {
        let dir = tempfile::tempdir().unwrap();
        new_cluster(dir.path()).unwrap();
        let mut identity = resolve(dir.path(), CertificateRole::Node(1));
        for step in [new_authority, drop_authority] {
            assert!(identity.renewed(dir.path()).unwrap().is_none());
            step(dir.path()).unwrap();
            identity = identity.renewed(dir.path()).unwrap().unwrap();
        }
    }

    #[test]
    fn a_certificate_beside_the_secret_is_used_in_its_place() {
        let home = tempfile::tempdir().unwrap();
        let [secret, issued] = ["secret", "issued"].map(|name| home.path().join(name));
        new_cluster(&secret).unwrap();
        issue_node(&secret, 1, &issued).unwrap();
        std::fs::copy(secret.join(CA_KEY_FILE), issued.join(CA_KEY_FILE)).unwrap();
        assert!(is_secret(&secret));
        assert!(!is_secret(&issued));
    }
}
