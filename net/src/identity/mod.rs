//! The mTLS identity of a process: a certificate signed by the cluster's certificate authority (CA), and the name in it.
//!
//! A certificate carries exactly one name, as a URI: `raftmap://<cluster>/node/<id>` or `raftmap://<cluster>/client/<name>`,
//! where `<cluster>` is 32 lower-case hex digits. No later message from a peer can change its identity. A node's certificate is
//! also valid for the server name [`SERVER_NAME`]; a client's is not, so a client cannot impersonate a server. A client's name may be
//! followed by its [`Rights`].
//!
//! An identity is a directory with `ca.pem` (up to four trusted CAs, oldest first, because version 0.1.0 reads only the first),
//! `cert.pem` and `key.pem` (readable by its owner only). A running node reloads these files when they are replaced. `cert.pem`
//! may also hold intermediate CAs, in any order. If there is no `cert.pem`, the names of a Kubernetes TLS secret are used:
//! `ca.crt`, `tls.crt`, `tls.key`. The CA's own directory holds `ca.pem` and `ca-key.pem`. That is the cluster's *secret*, and
//! is an identity as well: a process issues its own certificate from it, a node for its id and a client as `operator`.
//!
//! Certificates effectively never expire: a cluster does not depend on wall clocks, and must not stop because a date has passed.
//!
//! # CAs and the cluster name
//!
//! - `ca.pem` may hold several CAs, oldest first. A certificate from any of them is accepted if it names the same cluster.
//! - The cluster name in a certificate derives from the first CA's key, unless `new-cluster --for-dir` or
//!   `cluster::authority_for` takes it from a data directory. Unlike the cluster id in `status`, it survives a restore.

mod advice;
mod authority;
mod dev;
mod dev_names;
mod exchange;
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
pub use dev_names::{record_dev_cluster_id_at_port, recorded_dev_cluster_id_at_port};
pub use exchange::{ExchangeError, drop_authority, new_authority};
pub use fingerprint::Fingerprint;
pub(crate) use name::certificate_claims_restricted_rights;
pub use name::{CertificateName, CertificateRole, ClusterId};
#[doc(hidden)]
pub use pem::{find_private_key, hide_private_keys};
pub use rights::{Rights, RightsError};
#[doc(hidden)]
pub use shown::CertificateSummary as Shown;
pub use shown::{CertificateSummary, show};
#[doc(hidden)]
pub use transition::{MemberCertificate, TransitionStep};

/// The server name that every node's certificate is valid for.
pub const SERVER_NAME: &str = "node.raftmap";

pub(crate) const CA_FILE: &str = "ca.pem";
pub(crate) const CA_KEY_FILE: &str = "ca-key.pem";
pub(crate) const CERT_FILE: &str = "cert.pem";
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
        /// Its permission bits now.
        mode: u32,
        /// The permission bits it should have.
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
        /// What is wrong with it, and what to do.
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
    addr: SocketAddr,
    command: String,
}

/// A certificate with its private key and trusted CAs. Cheap to clone.
#[derive(Clone)]
pub struct Identity(Arc<IdentityMaterial>);

struct IdentityMaterial {
    name: CertificateName,
    fingerprint: [u8; 32],
    authorities: Vec<CertificateDer<'static>>,
    certificate: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// Set for the development identity: any process of this user can sign with its CA, so it proves nothing to other machines.
    loopback_only: bool,
    /// Set if the process has issued this itself from the secret. It follows from the CA's key and the name, so unlike the
    /// private key it is the same at each start.
    seed: Option<[u8; 32]>,
}

impl IdentityMaterial {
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
    /// [`IdentityError`] when a file is missing, is malformed, or is a key that others may read.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        if secret::is_secret(dir) {
            return Self::issue_from_secret(dir, &secret::operator_role());
        }
        Self::load_certificate(dir).map_err(|error| advice::explain_certificate_error(dir, error))
    }

    fn load_certificate(dir: &Path) -> Result<Self, IdentityError> {
        let [ca_path, cert_path, key_path] = files::identity_file_paths(dir);
        let key = files::read_private_key(&key_path)?;
        let authorities = files::read_trusted_cas(&ca_path)?;
        let (certificate, mut intermediates) = files::read_certificate_chain(&cert_path)?;
        intermediates.retain(|certificate| !authorities.contains(certificate));
        let identity = Self::from_der(authorities, certificate, intermediates, key)
            .map_err(|why| malformed_file_error(&cert_path, "certificate", why))?;
        // Validate the key, certificate and CAs at startup rather than at the first handshake.
        crate::tls::check_identity_for_tls(&identity)
            .map_err(|why| malformed_file_error(&cert_path, "identity", why.to_string()))?;
        Ok(identity)
    }

    /// The identity for dialling or listening on `addr`: the one in `dir` if given, or else the shared development identity,
    /// which is for loopback addresses only.
    ///
    /// # Errors
    /// [`IdentityError::Needed`] if `dir` is `None` and `addr` is not loopback; [`IdentityError::WrongRole`] if a node is given
    /// an identity that is not its own. A client may use any identity.
    pub fn resolve(
        dir: Option<&Path>,
        addr: SocketAddr,
        role: &CertificateRole,
    ) -> Result<Self, IdentityError> {
        match dir {
            Some(dir) => match role {
                CertificateRole::Node(_) => {
                    Self::load_as(dir, role).and_then(|node| node.check_node_certificate(dir).map(|()| node))
                }
                CertificateRole::Client(_) => Self::load(dir),
            },
            None if is_loopback(addr) => dev_identity(role),
            None => Err(IdentityError::Needed { addr, command: command_that_issues_certificate(role) }),
        }
    }

    /// As [`load`](Self::load), but the identity must have this role.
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
        let [_, path, _] = files::identity_file_paths(dir);
        crate::tls::check_acceptable_to_peers(self)
            .map_err(|why| unusable_file_error(&path, "certificate", why))
    }

    /// Which node or client this is.
    pub fn role(&self) -> &CertificateRole {
        &self.0.name.role
    }

    /// The cluster that it belongs to.
    pub fn cluster(&self) -> ClusterId {
        self.0.name.cluster
    }

    /// Cluster and role together.
    pub fn name(&self) -> &CertificateName {
        &self.0.name
    }

    /// The BLAKE3 hash of the certificate's public key.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.0.fingerprint
    }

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

    /// A copy that is restricted to loopback addresses.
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

    pub(crate) fn authorities(&self) -> &[CertificateDer<'static>] {
        &self.0.authorities
    }

    /// Returns whether `key` is the key of one of the trusted CAs.
    pub(crate) fn is_authority_key(&self, key: Fingerprint) -> bool {
        let mut authorities = self.0.authorities.iter().flat_map(name::CaCertificateInfo::read);
        authorities.any(|authority| blake3::hash(&authority.public_key) == key.0)
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.0.certificate
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.0.key.clone_key()
    }

    /// Derives a separate secret for each purpose from the private key, or from the seed. Stable across restarts.
    pub(crate) fn derived_secret(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, self.0.seed.as_ref().map_or(self.0.key.secret_der(), |seed| seed))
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
    /// Its cluster and role.
    pub name: CertificateName,
    /// The BLAKE3 hash of its public key, unchanged as long as it keeps the key.
    pub fingerprint: [u8; 32],
}

impl CertifiedPeer {
    /// Reads the name from a certificate whose chain was verified already.
    pub(crate) fn read(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        name::read_name_and_fingerprint(certificate)
            .map(|(name, fingerprint)| CertifiedPeer { name, fingerprint })
    }

    /// A certificate's `notBefore`, in seconds since the Unix epoch.
    pub(crate) fn not_before(certificate: &CertificateDer<'_>) -> u64 {
        name::not_before(certificate)
    }
}

fn command_that_issues_certificate(role: &CertificateRole) -> String {
    match role {
        CertificateRole::Node(id) => format!("`raftmap cert node --id {id} --cluster DIR --out DIR`"),
        CertificateRole::Client(_) => "`raftmap cert client --name NAME --cluster DIR --out DIR`".into(),
    }
}

/// The function that does what a command of [`command_that_issues_certificate`] does: a program that embeds a node may not have
/// the command.
fn library_function_for_command(command: &str) -> &'static str {
    if command.contains("cert node") { "`identity::issue_node`" } else { "`identity::issue_client`" }
}

/// The error for a corrupt file, or one with the wrong kind of content.
fn malformed_file_error(path: &Path, what: &'static str, why: String) -> IdentityError {
    unusable_file_error(path, what, format!("{why}; restore it from a copy"))
}

/// The error for an intact file that is unusable as it is. `why` says what to do.
fn unusable_file_error(path: &Path, what: &'static str, why: String) -> IdentityError {
    IdentityError::Malformed { path: path.into(), what, why }
}

#[doc(hidden)]
pub use self::LoopbackOnlyIdentityError as OutOfReach;

// The names of earlier releases.
#[doc(hidden)]
pub use self::CertificateName as Name;
#[doc(hidden)]
pub use self::CertificateRole as Role;
#[doc(no_inline)]
pub use self::CertifiedPeer as Certified;
