//! TLS 1.3 over TCP, for listeners of other protocols such as Redis.
//!
//! The clients of these protocols know nothing of raftmap's identities. Their certificates may come from any CA and
//! carry any name, and are checked by the standard rules of TLS. The listener's files have the same names as those of
//! an identity.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{CertificateRole, CertifiedPeer, Expiry, files, name};
use crate::trust::TrustError;

/// How long a connection must be silent before TCP begins to send keepalive probes.
const KEEP_ALIVE_IDLE_TIME: Duration = Duration::from_secs(60);

/// The underlying error of a [`TcpTlsError`].
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The server side of TLS over TCP.
#[derive(Clone)]
pub struct TcpTls {
    config: Arc<ServerConfig>,
    /// Whether clients must present a certificate.
    checks_clients: bool,
}

// rustls would print the certificates, among which a user may have pasted a key.
impl std::fmt::Debug for TcpTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TcpTls").field("checks_clients", &self.checks_clients).finish_non_exhaustive()
    }
}

/// A TLS file is missing or invalid.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[error("cannot use {} for TLS", path.display())]
pub struct TcpTlsError {
    /// The file that cannot be used.
    path: PathBuf,
    source: Cause,
}

/// What decides how long a verified certificate gives access.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The BLAKE3 hash of the certificate's public key.
    pub fingerprint: [u8; 32],
    /// The node id, if this is the certificate of a raftmap node.
    pub node: Option<u64>,
    expiry: Expiry,
}

impl ClientCertificate {
    fn read(leaf: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> io::Result<Self> {
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(io::Error::other)?;
        let node = match CertifiedPeer::read(leaf).map(|peer| peer.name.role) {
            Ok(CertificateRole::Node(id)) => Some(id),
            Ok(CertificateRole::Client(_)) | Err(_) => None,
        };
        Ok(Self { fingerprint: name::fingerprint_of(&parsed), node, expiry: Expiry::of(chain) })
    }

    /// Checks that the certificate has not expired. TLS checks that neither on an open connection, nor when a session is
    /// resumed.
    ///
    /// # Errors
    /// Returns the reason, as text for the client.
    pub fn check_expiry(&self) -> Result<(), String> {
        if self.expiry.has_passed() { Err(TrustError::Expired(self.expiry).to_string()) } else { Ok(()) }
    }
}

impl TcpTls {
    /// Loads `cert.pem` and `key.pem` from `dir`. If there is a `ca.pem`, clients need a certificate signed by one of its CAs.
    ///
    /// # Errors
    /// Returns a [`TcpTlsError`] that names the missing or invalid file.
    pub fn load(dir: &Path) -> Result<Self, TcpTlsError> {
        let provider = Arc::new(crate::tls::ring_provider());
        let paths = files::identity_file_paths(dir);

        let clients = load_file(paths.ca, |path| client_verifier(path, &provider))?;
        let checks_clients = clients.client_auth_mandatory();
        let chain = load_file(paths.certificate, read_all_certificates)?;

        // A key that does not match the certificate is reported as an error of the key's file.
        load_file(paths.key, |path| {
            let key = files::read_private_key(path)?;
            let config =
                ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
            let config = config.with_client_cert_verifier(clients).with_single_cert(chain, key)?;
            Ok(Self { config: config.into(), checks_clients })
        })
    }

    /// Returns whether client certificates are required (mTLS).
    pub fn checks_clients(&self) -> bool {
        self.checks_clients
    }

    /// Performs the TLS handshake, without a timeout.
    ///
    /// # Errors
    /// Fails if the client disconnected or was rejected.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<impl AsyncRead + AsyncWrite + Send + use<>> {
        self.accept_stream(stream).await
    }

    /// Like [`accept`](Self::accept), for any kind of stream.
    ///
    /// # Errors
    /// Fails if the client disconnected or was rejected.
    pub async fn accept_stream<S: AsyncRead + AsyncWrite + Send + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + use<S>> {
        Ok(self.accept_client(stream).await?.0)
    }

    /// Like [`accept_stream`](Self::accept_stream), and also returns the client's certificate, if one is required.
    ///
    /// # Errors
    /// Fails if the client disconnected or was rejected.
    #[doc(hidden)]
    pub async fn accept_client<S: AsyncRead + AsyncWrite + Send + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(impl AsyncRead + AsyncWrite + Send + use<S>, Option<ClientCertificate>)> {
        let stream = TlsAcceptor::from(self.config.clone()).accept(stream).await?;
        let (_, session) = stream.get_ref();
        let Some(chain @ [leaf, ..]) = session.peer_certificates() else { return Ok((stream, None)) };

        // Refuse a certificate that limits its client to some key prefixes, because nothing behind this connection
        // would enforce that. TLS has let it pass if another CA issued it with the usage `clientAuth`.
        if super::certificate_claims_restricted_rights(leaf) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the client's certificate is restricted to prefixes",
            ));
        }

        let certificate = ClientCertificate::read(leaf, chain)?;
        Ok((stream, Some(certificate)))
    }
}

/// Enables TCP keepalive, so that a connection to a vanished peer is closed after some minutes.
///
/// # Errors
/// Fails if the connection has ended already.
pub fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    let probes = socket2::TcpKeepalive::new().with_time(KEEP_ALIVE_IDLE_TIME);
    socket2::SockRef::from(stream).set_tcp_keepalive(&probes)
}

/// Returns a verifier that requires a client certificate from one of the CAs in `ca_path`. If there is no such file,
/// the verifier asks for no certificate.
fn client_verifier(
    ca_path: &Path,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, Cause> {
    // Only an absent file turns client authentication off. A dangling symlink must not.
    if ca_path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(WebPkiClientVerifier::no_client_auth());
    }

    let mut roots = RootCertStore::empty();
    for authority in read_all_certificates(ca_path)? {
        roots.add(authority)?;
    }
    Ok(WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?)
}

/// Reads every certificate in a file. The limits for raftmap's own identities do not apply here.
fn read_all_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Cause> {
    Ok(files::read_certificates(path, usize::MAX)?)
}

/// Calls `make` with `path`, and attributes any error to that file.
fn load_file<T>(path: PathBuf, make: impl FnOnce(&Path) -> Result<T, Cause>) -> Result<T, TcpTlsError> {
    make(&path).map_err(|source| TcpTlsError { path: files::path_without_keys(&path), source })
}
