//! The cluster's certificate authority (CA), which issues node and client certificates.
//!
//! An [`Authority`] is the CA in memory. On disk it is the cluster's *secret*: a directory with `ca.pem` and
//! `ca-key.pem`. What it issues is an *identity*: a certificate, its private key, and the CAs to trust. An operator
//! sets up a cluster like this:
//!
//! 1. [`new_cluster`] creates the secret.
//! 2. [`issue_node`] and [`issue_client`] write an identity for each process into a directory of its own.
//!    Alternatively, each process gets the secret, and issues its own identity in memory.
//!
//! Replacing the CA later, a *rotation*, is the job of the `exchange` module.

use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::files::{self, PRIVATE_FILE_MODE, PUBLIC_FILE_MODE};
use super::name::{self, CaCertificateInfo, CertificateName, CertificateRole, ClusterId};
use super::rights::{self, Rights};
use super::{
    CA_FILE, CA_KEY_FILE, CERT_FILE, Identity, IdentityError, KEY_FILE, SERVER_NAME, advice,
    malformed_file_error, pem, unusable_file_error,
};

/// Creates the CA of a new cluster in `dir`: `ca.pem` and `ca-key.pem`. Either each member gets that directory as its identity,
/// or it stays with the operator, who issues the identities.
///
/// # Errors
/// Returns [`IdentityError::Exists`] if `dir` already holds a CA, and [`IdentityError::Io`] if it cannot be written.
pub fn new_cluster(dir: &Path) -> Result<ClusterId, IdentityError> {
    let authority = Authority::new()?;
    authority.save(dir)?;
    Ok(authority.cluster())
}

/// Issues an identity for node `id` (at least 1) into `out`, signed by the CA in `cluster_dir`.
///
/// # Errors
/// Returns [`IdentityError::Exists`] if `out` already holds an identity, or any error from loading the CA.
pub fn issue_node(cluster_dir: &Path, id: u64, out: &Path) -> Result<(), IdentityError> {
    Authority::load(cluster_dir)?.issue_to(&CertificateRole::Node(id), out)
}

/// Issues an identity for client `name` into `out`, signed by the CA in `cluster_dir`.
///
/// # Errors
/// Returns [`IdentityError::ClientName`] if the name is invalid, and otherwise fails like [`issue_node`].
pub fn issue_client(cluster_dir: &Path, name: &str, out: &Path) -> Result<(), IdentityError> {
    let authority = Authority::load(cluster_dir)?;
    let name = check_unrestricted_name(name)?;
    authority.issue_to(&CertificateRole::Client(name.into()), out)
}

/// Returns `name` if it is a valid client name. A name with rights appended to it is refused.
fn check_unrestricted_name(name: &str) -> Result<&str, IdentityError> {
    if name::is_client_name(name) { Ok(name) } else { Err(IdentityError::ClientName { name: name.into() }) }
}

/// Issues an identity like [`issue_client`], for a client that may access only what `rights` allow.
///
/// # Errors
/// Fails in the same cases as [`issue_client`].
pub fn issue_restricted_client(
    cluster_dir: &Path,
    name: &str,
    rights: &Rights,
    out: &Path,
) -> Result<(), IdentityError> {
    let authority = Authority::load(cluster_dir)?;
    let name = check_unrestricted_name(name)?;
    authority.issue_to(&CertificateRole::Client(format!("{name}?{rights}")), out)
}

/// A cluster's certificate authority (CA), with its private key.
pub struct Authority {
    /// The cluster name that the issued certificates carry.
    cluster: ClusterId,
    /// The CAs in `ca.pem`, which issued identities trust: this CA and, during a rotation, the previous CA.
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// The CAs of `trusted` as PEM text, without anything else that `ca.pem` may hold.
    pub(super) trusted_pem: String,
    /// This CA's name and private key, with which it signs.
    pub(super) issuer: Issuer<'static, KeyPair>,
}

/// The key stays out of logs.
impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .field("key", &"redacted")
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Generates a CA with a new key, in memory.
    ///
    /// # Errors
    /// Returns [`IdentityError::Make`] if the system gives no randomness.
    pub fn new() -> Result<Self, IdentityError> {
        let key = KeyPair::generate()?;
        Self::with_key(name::cluster_id_of_ca_key(&key.subject_public_key_info()), key)
    }

    /// Generates a CA with a new key for a given cluster name, in memory. This suits a data directory that was created
    /// without a certificate, and so has a cluster name already.
    ///
    /// # Errors
    /// Fails in the same case as [`new`](Self::new).
    pub fn named(cluster: ClusterId) -> Result<Self, IdentityError> {
        Self::with_key(cluster, KeyPair::generate()?)
    }

    /// Creates a self-signed CA for `cluster`.
    fn with_key(cluster: ClusterId, key: KeyPair) -> Result<Self, IdentityError> {
        let params = authority_params(common_name(&format!("{}{cluster}", name::CA_NAME_PREFIX)));
        let certificate = params.self_signed(&key)?;
        Ok(Authority {
            cluster,
            trusted_pem: certificate.pem(),
            trusted: vec![certificate.into()],
            issuer: Issuer::new(params, key),
        })
    }

    /// Generates the certificate and key of the CA that will replace this CA. This CA signs the certificate, so whoever
    /// trusts this CA also trusts the next.
    pub(super) fn generate_next_ca(&self) -> Result<(rcgen::Certificate, KeyPair), IdentityError> {
        let key = KeyPair::generate()?;

        let mut name = common_name(&format!("{}{}", name::CA_NAME_PREFIX, self.cluster));
        // An id from the new key makes the distinguished name differ from this CA's.
        let id = name::cluster_id_of_ca_key(&key.subject_public_key_info());
        name.push(DnType::OrganizationalUnitName, format!("authority {id}"));

        Ok((authority_params(name).signed_by(&key, &self.issuer)?, key))
    }

    /// Reads `ca.pem` and `ca-key.pem` from `dir`.
    ///
    /// # Errors
    /// Returns an [`IdentityError`] if a file is missing or malformed, or if the key is readable by other users or
    /// matches no certificate.
    pub fn load(dir: &Path) -> Result<Self, IdentityError> {
        Self::read_files(dir).map_err(|error| advice::explain_secret_error(dir, error))
    }

    /// Reads the CA from `dir`, without adding advice to an error.
    fn read_files(dir: &Path) -> Result<Self, IdentityError> {
        let cert_path = dir.join(CA_FILE);
        let key_path = dir.join(CA_KEY_FILE);

        let key = read_signing_key(&key_path)?;

        let trusted = files::read_trusted_cas(&cert_path)?;
        let trusted_pem = pem::select_certificates(&files::read_pem_text(&cert_path)?, |_| true);

        // `ca.pem` may hold several CAs. The CA that signs is the one whose private key is here.
        let public_key = key.subject_public_key_info();
        for certificate in &trusted {
            let signer = CaCertificateInfo::read(certificate)
                .map_err(|why| malformed_file_error(&cert_path, "certificate", why))?;
            if signer.public_key == public_key {
                let issuer = Issuer::from_ca_cert_der(certificate, key)?;
                return Ok(Authority { cluster: signer.cluster, trusted, trusted_pem, issuer });
            }
        }

        Err(malformed_file_error(
            &key_path,
            "private key",
            format!("it is not the key of {}", cert_path.display()),
        ))
    }

    /// Writes the CA into `dir`, creating the directory if needed. A `.gitignore` beside the files keeps them out of Git.
    ///
    /// # Errors
    /// Returns [`IdentityError::Exists`] if `dir` already holds a CA or a certificate, and [`IdentityError::Io`] if it
    /// cannot be written.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        files::make_dir(dir)?;

        // Beside a certificate, the new secret would never be used as an identity.
        files::ensure_absent(dir, &[CA_FILE, CA_KEY_FILE, CERT_FILE, files::KUBERNETES_CERT_FILE])?;

        files::exclude_from_git(dir)?;
        files::write_new_file(&dir.join(CA_KEY_FILE), PRIVATE_FILE_MODE, &self.issuer.key().serialize_pem())?;
        files::write_new_file(&dir.join(CA_FILE), PUBLIC_FILE_MODE, &self.trusted_pem)?;
        files::sync_dir_and_parent(dir)
    }

    /// Returns the name of the cluster that this CA issues certificates for.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Issues an identity with a new key, in memory.
    ///
    /// # Errors
    /// Returns [`IdentityError::ClientName`] if a client's name is invalid.
    pub fn issue(&self, role: &CertificateRole) -> Result<Identity, IdentityError> {
        let (certificate, key) = self.generate_key_and_certificate(self.cluster, role)?;
        self.build_identity(certificate.der().clone(), &key)
    }

    /// Issues an identity in memory whose certificate names another cluster, as if a careless CA had signed it. For
    /// tests.
    #[doc(hidden)]
    pub fn issue_with_cluster_id_override(
        &self,
        cluster: ClusterId,
        role: &CertificateRole,
    ) -> Result<Identity, IdentityError> {
        let (certificate, key) = self.generate_key_and_certificate(cluster, role)?;
        self.build_identity(certificate.der().clone(), &key)
    }

    /// Issues an identity with a new key into `out`, creating the directory if needed.
    ///
    /// # Errors
    /// Returns [`IdentityError::Exists`] if `out` already holds an identity, and [`IdentityError::Io`] if it cannot be
    /// written.
    pub fn issue_to(&self, role: &CertificateRole, out: &Path) -> Result<(), IdentityError> {
        self.issue_to_dir_with_cluster_id_override(self.cluster, role, out)
    }

    /// Issues an identity into `out` whose certificate names `cluster`, which need not be this CA's cluster.
    ///
    /// # Errors
    /// Fails in the same cases as [`issue_to`](Self::issue_to).
    #[doc(hidden)]
    pub fn issue_to_dir_with_cluster_id_override(
        &self,
        cluster: ClusterId,
        role: &CertificateRole,
        out: &Path,
    ) -> Result<(), IdentityError> {
        let (certificate, key) = self.generate_key_and_certificate(cluster, role)?;

        files::make_dir(out)?;
        files::ensure_absent(out, &[CERT_FILE, KEY_FILE, CA_FILE])?;
        files::exclude_from_git(out)?;

        files::write_new_file(&out.join(KEY_FILE), PRIVATE_FILE_MODE, &key.serialize_pem())?;
        files::write_new_file(&out.join(CERT_FILE), PUBLIC_FILE_MODE, &certificate.pem())?;
        files::write_new_file(&out.join(CA_FILE), PUBLIC_FILE_MODE, &self.trusted_pem)?;
        files::sync_dir_and_parent(out)
    }

    /// Generates a key, and signs a certificate for it that names `cluster` and `role`. Fails if the role is invalid.
    fn generate_key_and_certificate(
        &self,
        cluster: ClusterId,
        role: &CertificateRole,
    ) -> Result<(rcgen::Certificate, KeyPair), IdentityError> {
        let name = CertificateName { cluster, role: role.clone() };
        let mut params = CertificateParams::default();

        // The common name is only for display, and omits a restricted client's rights. The URI is what counts.
        params.distinguished_name =
            common_name(format!("raftmap {role}").split('?').next().unwrap_or_default());
        params.subject_alt_names = vec![SanType::URI(name.to_string().try_into()?)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];

        match role {
            CertificateRole::Node(0) => return Err(IdentityError::NodeId),
            CertificateRole::Node(_) => {
                // Only a node may act as a server.
                params.subject_alt_names.push(SanType::DnsName(SERVER_NAME.try_into()?));
                params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            }
            CertificateRole::Client(name) if name::is_client_name(name) => {}
            CertificateRole::Client(name) if name::is_client_role(name) => {
                // A restricted client gets a usage of its own in place of `clientAuth`, so that a listener that would
                // not enforce its rights refuses it.
                params.extended_key_usages =
                    vec![ExtendedKeyUsagePurpose::Other(rights::RESTRICTED_KEY_USAGE_OID.into())];
            }
            CertificateRole::Client(name) => return Err(IdentityError::ClientName { name: name.clone() }),
        }

        let key = KeyPair::generate()?;
        Ok((params.signed_by(&key, &self.issuer)?, key))
    }

    /// Combines a newly issued certificate and its key with the trusted CAs.
    fn build_identity(
        &self,
        certificate: CertificateDer<'static>,
        key: &KeyPair,
    ) -> Result<Identity, IdentityError> {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        Identity::from_der(self.trusted.clone(), certificate, Vec::new(), key)
            .map_err(|why| malformed_file_error(Path::new("new certificate"), "certificate", why))
    }
}

/// Reads a CA's private key, which must be in the format PKCS #8.
fn read_signing_key(path: &Path) -> Result<KeyPair, IdentityError> {
    let key = files::read_private_key(path)?;
    if let Ok(key_pair) = KeyPair::try_from(key.secret_der()) {
        return Ok(key_pair);
    }

    if matches!(key, PrivateKeyDer::Pkcs8(_)) {
        let why = "it is damaged, or of an unsupported algorithm";
        return Err(malformed_file_error(path, "private key", why.into()));
    }

    let why = "it is SEC1 or PKCS #1, and PKCS #8 is needed; convert it with: openssl pkcs8 -topk8 -nocrypt";
    Err(unusable_file_error(path, "private key", why.into()))
}

/// Returns the parameters and key usages of a CA certificate with the given `name`.
fn authority_params(name: DistinguishedName) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Returns a distinguished name that consists only of the common name `text`.
fn common_name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}
