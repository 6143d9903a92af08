//! The mTLS identity of a process: a certificate signed by the cluster's certificate authority (CA), and its key.
//!
//! # Names
//!
//! A certificate carries exactly one name, as a URI: `raftmap://<cluster>/node/<id>` or
//! `raftmap://<cluster>/client/<name>`, where `<cluster>` is 32 lower-case hex digits. No later message from a peer can
//! change its identity. A client's name may be followed by its [`Rights`].
//!
//! A node's certificate is also valid for the server name [`SERVER_NAME`]. A client's certificate is not, so a client
//! cannot impersonate a server.
//!
//! The certificates that raftmap issues never expire. One from another CA expires for clients, but not between
//! members: a cluster must not stop because a date has passed.
//!
//! # Where an identity comes from
//!
//! [`Identity::resolve`] takes an identity from one of three places:
//!
//! - A **certificate directory** holds the trusted CAs in `ca.pem`, the certificate in `cert.pem`, and its key in
//!   `key.pem`, which only its owner may read. `cert.pem` may also hold intermediate CAs, in any order. If there is no
//!   `cert.pem`, the names of a Kubernetes TLS secret are used: `ca.crt`, `tls.crt` and `tls.key`.
//! - The cluster's **secret** is the CA's own directory, with `ca.pem` and `ca-key.pem`. A process that is given the
//!   secret issues its own certificate from it: a node for its id, and a client under the name `operator`.
//! - The **development identity** is used when no directory is given. It comes from a CA that is created once per user,
//!   and works only on loopback addresses.
//!
//! A running node reloads the files of its directory when they are replaced.
//!
//! These rules matter if you manage the files yourself:
//!
//! - If a directory holds both a certificate and the secret, the certificate is used.
//! - A private key may be readable by its group only if root owns the file, as in a Kubernetes volume.
//! - To issue certificates from your own CA, store its key in `ca-key.pem` in PKCS #8 format.
//!
//! # CAs and the cluster name
//!
//! `ca.pem` may hold up to four CAs. The oldest comes first. A certificate
//! from any of these CAs is accepted if it names the same cluster.
//!
//! The cluster name in a certificate is derived from the first CA's key, unless `new-cluster --for-dir` or
//! `cluster::authority_for` takes the name from a data directory. Unlike the cluster id in `status`, the cluster name
//! survives a restore.

mod advice;
mod authority;
mod dev;
mod exchange;
mod expiry;
mod files;
mod fingerprint;
mod name;
mod pem;
mod renewal;
pub(crate) mod rights;
mod secret;
mod shown;
#[cfg(feature = "tcp")]
pub mod tcp;
mod transition;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftmap_process::error::{apply, debug_with_message};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

pub use authority::{Authority, issue_client, issue_node, issue_restricted_client, new_cluster};
pub use dev::{dev_identity, dev_identity_beside, is_loopback};
pub use exchange::{ExchangeError, drop_authority, new_authority};
pub(crate) use expiry::Expiry;
pub use fingerprint::Fingerprint;
pub use name::{CertificateName, CertificateRole, ClusterId};
pub(crate) use name::{certificate_claims_restricted_rights, validity};
#[doc(hidden)]
pub use pem::{find_private_key, hide_private_keys};
pub use rights::{Rights, RightsError};
pub use shown::{CertificateSummary, show};
#[doc(hidden)]
pub use transition::{MemberCertificate, TransitionStep};

/// The server name that every node's certificate is valid for.
pub const SERVER_NAME: &str = "node.raftmap";

/// The file with the certificates of the trusted CAs.
pub(crate) const CA_FILE: &str = "ca.pem";
/// The file with the CA's private key, which only the cluster's secret has.
pub(crate) const CA_KEY_FILE: &str = "ca-key.pem";
/// The file with the certificate of a node or client.
pub(crate) const CERT_FILE: &str = "cert.pem";
/// The file with the private key of a node or client.
pub(crate) const KEY_FILE: &str = "key.pem";

/// Why an identity cannot be made, read or used.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum IdentityError {
    /// A file or directory cannot be read or written.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation that failed, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A file is there already; nothing was written. Choose another directory.
    #[error("{} exists already and is left as it is; choose another directory", path.display())]
    Exists {
        /// The existing file.
        path: PathBuf,
    },
    /// A private key or its directory is accessible to other users. Restrict its permissions.
    #[error(
        "{} has mode {mode:04o} and is open to other users; run: chmod {wanted:04o} {}; on Kubernetes, give the Secret's volume \
         defaultMode: 0440 and the pod an fsGroup",
        path.display(), path.display()
    )]
    Permissions {
        /// The file or directory.
        path: PathBuf,
        /// The current permission bits.
        mode: u32,
        /// The permission bits that are required.
        wanted: u32,
    },
    /// The directory of the development identity belongs to another user. Choose another place.
    #[error("{} belongs to user {owner}, not to user {user}; set RAFTMAP_DEV_DIR to a directory of your own", path.display())]
    Owner {
        /// The directory.
        path: PathBuf,
        /// The owner's user id.
        owner: u32,
        /// This process's user id.
        user: u32,
    },
    /// A file's content is invalid. Issue the identity again.
    #[error("{} holds no usable {what}: {why}", path.display())]
    Malformed {
        /// The file, or where the bytes came from.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
        /// What is wrong with the content, and what to do.
        why: String,
    },
    /// The client name is not allowed in a certificate. Choose another.
    #[error("client name {name:?} must have 1 to 64 letters, digits, '.', '_' or '-'; choose another name")]
    ClientName {
        /// The name.
        name: String,
    },
    /// Node ids count from 1. Choose another.
    #[error("node id 0 is invalid; ids start at 1")]
    NodeId,
    /// The identity belongs to a different node or client. Pass the right directory.
    #[error("identity in {} is {found}, {wanted} is needed; name its directory with the option `identity`", path.display())]
    WrongRole {
        /// The identity's directory.
        path: PathBuf,
        /// The role in the certificate.
        found: CertificateRole,
        /// The required role.
        wanted: CertificateRole,
    },
    /// No identity was given, and the development identity is for loopback addresses only. Issue an identity.
    #[error(
        "{addr} is not a loopback address, so an identity is needed: name the directory of the cluster's secret with the \
         option `identity`; `identity::new_cluster` makes a secret, and {} issues a certificate to use in its place",
        library_function_for_command(command)
    )]
    Needed {
        /// The address.
        addr: SocketAddr,
        /// The command that makes an identity.
        command: String,
    },
    /// Keys or certificates could not be made.
    #[error("cannot make a certificate")]
    Make(#[from] rcgen::Error),
}

/// The development identity was about to be used with a non-loopback address. Issue an identity for this cluster.
#[apply(debug_with_message)]
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{addr} is not a loopback address, and the development identity is for loopback only: name the directory of the cluster's \
     secret with the option `identity`; `identity::new_cluster` makes a secret, and {} issues a certificate to use in its place",
    library_function_for_command(command)
)]
pub struct LoopbackOnlyIdentityError {
    /// The address that is not a loopback address.
    addr: SocketAddr,
    /// The command that issues a suitable certificate.
    command: String,
}

/// A certificate with its private key and trusted CAs. Cheap to clone.
#[derive(Clone)]
pub struct Identity(Arc<IdentityMaterial>);

/// The contents of an [`Identity`].
struct IdentityMaterial {
    /// The cluster and the role that the certificate names.
    name: CertificateName,
    /// The BLAKE3 hash of the certificate's public key.
    fingerprint: [u8; 32],
    /// The certificates of the trusted CAs, oldest first.
    authorities: Vec<CertificateDer<'static>>,
    /// The certificate of this node or client.
    certificate: CertificateDer<'static>,
    /// The CA certificates that are presented after `certificate`, to link it to a CA that the other side trusts.
    intermediates: Vec<CertificateDer<'static>>,
    /// The private key of `certificate`.
    key: PrivateKeyDer<'static>,
    /// Whether this is the development identity. Any process of this user can sign with its CA, so the identity proves
    /// nothing to other machines.
    loopback_only: bool,
    /// A private value that exists if the process has issued this identity itself, from the cluster's secret. The value
    /// is derived from the CA's key and the name. So it is the same at each start, whereas the private key is new.
    seed: Option<[u8; 32]>,
}

impl IdentityMaterial {
    /// Returns a copy. `Clone` cannot be derived, because rustls makes the copying of a private key explicit.
    fn duplicate(&self) -> Self {
        Self {
            name: self.name.clone(),
            authorities: self.authorities.clone(),
            certificate: self.certificate.clone(),
            intermediates: self.intermediates.clone(),
            key: self.key.clone_key(),
            ..*self
        }
    }
}

/// The key stays out of logs.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("name", &self.0.name)
            .field("key", &"redacted")
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Reads `ca.pem`, `cert.pem` and `key.pem` from `dir`. If `dir` is the cluster's secret, issues an operator's identity.
    ///
    /// # Errors
    /// Returns an [`IdentityError`] if a file is missing or malformed, or if other users may read the key.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        if secret::is_secret(dir) {
            return Self::issue_from_secret(dir, &secret::operator_role());
        }
        Self::load_certificate(dir).map_err(|error| advice::explain_certificate_error(dir, error))
    }

    /// Reads the identity in a certificate directory.
    fn load_certificate(dir: &Path) -> Result<Self, IdentityError> {
        let paths = files::identity_file_paths(dir);
        let key = files::read_private_key(&paths.key)?;
        let authorities = files::read_trusted_cas(&paths.ca)?;
        let (certificate, mut intermediates) = files::read_certificate_chain(&paths.certificate)?;

        // A CA that is trusted directly need not be presented as an intermediate.
        intermediates.retain(|certificate| !authorities.contains(certificate));
        let identity = Self::from_der(authorities, certificate, intermediates, key)
            .map_err(|why| malformed_file_error(&paths.certificate, "certificate", why))?;

        // Validate the key, certificate and CAs at startup rather than at the first handshake.
        crate::tls::check_identity_for_tls(&identity)
            .map_err(|why| malformed_file_error(&paths.certificate, "identity", why.to_string()))?;

        Ok(identity)
    }

    /// Returns the identity with which a process in `role` dials or listens on `addr`. That is the identity in `dir` if
    /// a directory is given, and otherwise the development identity, which is for loopback addresses only.
    ///
    /// # Errors
    /// Returns [`IdentityError::Needed`] if `dir` is `None` and `addr` is not a loopback address, and
    /// [`IdentityError::WrongRole`] if a node is given an identity that is not its own. A client may use any identity.
    pub fn resolve(
        dir: Option<&Path>,
        addr: SocketAddr,
        role: &CertificateRole,
    ) -> Result<Self, IdentityError> {
        let Some(dir) = dir else {
            if is_loopback(addr) {
                return dev_identity(role);
            }
            return Err(IdentityError::Needed { addr, command: command_that_issues_certificate(role) });
        };

        match role {
            CertificateRole::Node(_) => {
                let identity = Self::load_as(dir, role)?;
                identity.check_node_certificate(dir)?;
                Ok(identity)
            }
            CertificateRole::Client(_) => Self::load(dir),
        }
    }

    /// Loads the identity in `dir`, which must have the given `role`. If `dir` is the cluster's secret, issues an
    /// identity for that role.
    fn load_as(dir: &Path, role: &CertificateRole) -> Result<Self, IdentityError> {
        if secret::is_secret(dir) {
            return Self::issue_from_secret(dir, role);
        }

        let identity = Self::load(dir)?;
        if identity.role() != role {
            let found = identity.role().clone();
            let wanted = role.clone();
            return Err(IdentityError::WrongRole { path: dir.into(), found, wanted });
        }

        Ok(identity)
    }

    /// Rejects a node certificate that members or clients trusting the same CAs would reject.
    fn check_node_certificate(&self, dir: &Path) -> Result<(), IdentityError> {
        let path = files::identity_file_paths(dir).certificate;
        crate::tls::check_acceptable_to_peers(self)
            .map_err(|why| unusable_file_error(&path, "certificate", why))
    }

    /// Returns which node or client this is.
    pub fn role(&self) -> &CertificateRole {
        &self.0.name.role
    }

    /// Returns the name of the cluster that the identity belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.0.name.cluster
    }

    /// Returns the whole name in the certificate: the cluster and the role.
    pub fn name(&self) -> &CertificateName {
        &self.0.name
    }

    /// Returns the BLAKE3 hash of the certificate's public key.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.0.fingerprint
    }

    /// Assembles an identity from its parts, without verifying that they match. Fails with a description if the
    /// certificate has no valid name.
    pub(crate) fn from_der(
        authorities: Vec<CertificateDer<'static>>,
        certificate: CertificateDer<'static>,
        intermediates: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, String> {
        let (name, fingerprint) = name::read_name_and_fingerprint(&certificate)?;
        Ok(Identity(Arc::new(IdentityMaterial {
            name,
            fingerprint,
            authorities,
            certificate,
            intermediates,
            key,
            loopback_only: false,
            seed: None,
        })))
    }

    /// Returns a copy that may be used only with loopback addresses.
    fn restricted_to_loopback(self) -> Self {
        Identity(Arc::new(IdentityMaterial { loopback_only: true, ..self.0.duplicate() }))
    }

    /// Checks that the identity may be used for a connection with `addr`.
    pub(crate) fn check_address_allowed(&self, addr: SocketAddr) -> Result<(), LoopbackOnlyIdentityError> {
        if self.0.loopback_only && !is_loopback(addr) {
            return Err(LoopbackOnlyIdentityError {
                addr,
                command: command_that_issues_certificate(self.role()),
            });
        }
        Ok(())
    }

    /// Returns the certificates of the trusted CAs, oldest first.
    pub(crate) fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.0.authorities
    }

    /// Returns whether `key` is the key of one of the trusted CAs.
    pub(crate) fn is_authority_key(&self, key: Fingerprint) -> bool {
        let mut authorities = self.0.authorities.iter().flat_map(name::CaCertificateInfo::read);
        authorities.any(|authority| blake3::hash(&authority.public_key) == key.0)
    }

    /// Returns the certificate of this node or client, without the rest of its chain.
    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.0.certificate
    }

    /// Returns a copy of the private key.
    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.0.key.clone_key()
    }

    /// Derives a key for `purpose` that is the same after a restart. It is derived from the seed if the identity has
    /// one, and otherwise from the private key.
    pub(crate) fn derived_secret(&self, purpose: &str) -> [u8; 32] {
        match &self.0.seed {
            Some(seed) => blake3::derive_key(purpose, seed),
            None => blake3::derive_key(purpose, self.0.key.secret_der()),
        }
    }
}

/// Parses the name in an unverified certificate. For tests and fuzzing: real connections verify the chain first.
#[doc(hidden)]
pub fn read_certificate(der: &[u8]) -> Result<CertifiedPeer, String> {
    CertifiedPeer::read(&CertificateDer::from(der))
}

/// The authenticated identity of the other side of a connection, from its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedPeer {
    /// The cluster and the role that the certificate names.
    pub name: CertificateName,
    /// The BLAKE3 hash of the certificate's public key. A new certificate for the same key has the same fingerprint.
    pub fingerprint: [u8; 32],
}

impl CertifiedPeer {
    /// Reads the name from a certificate whose chain was verified already.
    pub(crate) fn read(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        name::read_name_and_fingerprint(certificate)
            .map(|(name, fingerprint)| CertifiedPeer { name, fingerprint })
    }
}

/// Returns the command line that issues a certificate for `role`, for use in an error.
fn command_that_issues_certificate(role: &CertificateRole) -> String {
    match role {
        CertificateRole::Node(id) => format!("`raftmap cert node --id {id} --cluster DIR --out DIR`"),
        CertificateRole::Client(_) => "`raftmap cert client --name NAME --cluster DIR --out DIR`".into(),
    }
}

/// Returns the name of the library function that does the same as `command`, which comes from
/// [`command_that_issues_certificate`]. A program that embeds a node may not have the `raftmap` command.
fn library_function_for_command(command: &str) -> &'static str {
    if command.contains("cert node") { "`identity::issue_node`" } else { "`identity::issue_client`" }
}

/// Returns the error for a file that is corrupt, or has the wrong kind of content. `what` is the expected content.
fn malformed_file_error(path: &Path, what: &'static str, why: String) -> IdentityError {
    unusable_file_error(path, what, format!("{why}; restore it from a copy"))
}

/// Returns the error for an intact file that is unusable as it is. `what` is the expected content, and `why` must also
/// say what to do.
fn unusable_file_error(path: &Path, what: &'static str, why: String) -> IdentityError {
    IdentityError::Malformed { path: path.into(), what, why }
}
