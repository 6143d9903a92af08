//! TLS 1.3 over TCP, for listeners of other protocols such as Redis.
//!
//! The clients of these protocols know nothing of raftmap's identities. Their certificates may come from any CA and
//! carry any name, and are checked by the standard rules of TLS. The listener's files have the same names as those of
//! an identity.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftmap_process::error::{apply, debug_with_message};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::files;

/// The underlying error of a [`TcpTlsError`].
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The server side of TLS over TCP.
#[derive(Clone, Debug)]
pub struct TcpTls {
    config: Arc<ServerConfig>,
    /// Whether clients must present a certificate.
    checks_clients: bool,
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

impl TcpTls {
    /// Loads `cert.pem` and `key.pem` from `dir`. If there is a `ca.pem`, clients need a certificate signed by one of its CAs.
    ///
    /// # Errors
    /// Returns a [`TcpTlsError`] that names the missing or invalid file.
    pub fn load(dir: &Path) -> Result<Self, TcpTlsError> {
        let provider = Arc::new(crate::tls::ring_provider());
        let [ca_path, cert_path, key_path] = files::identity_file_paths(dir);

        let certificates = |path: &Path| Ok::<_, Cause>(files::read_certificates(path, usize::MAX)?);
        let clients = load_file(ca_path, |path| {
            // Only an absent `ca.pem` turns client authentication off. A dangling symlink must not.
            if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
                return Ok(WebPkiClientVerifier::no_client_auth());
            }

            let mut roots = RootCertStore::empty();
            certificates(path)?.into_iter().try_for_each(|authority| roots.add(authority))?;
            Ok(WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?)
        })?;
        let checks_clients = clients.client_auth_mandatory();

        let chain = load_file(cert_path, certificates)?;
        load_file(key_path, |path| {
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
    pub async fn accept<S: AsyncRead + AsyncWrite + Send + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + use<S>> {
        let stream = TlsAcceptor::from(self.config.clone()).accept(stream).await?;

        // Refuse a certificate that limits its client to some key prefixes, because nothing behind this connection
        // would enforce that. TLS has let it pass if another CA issued it with the usage `clientAuth`.
        if stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(<[_]>::first)
            .is_some_and(super::certificate_claims_restricted_rights)
        {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "the client's certificate is restricted to prefixes",
            ));
        }

        Ok(stream)
    }
}

/// Enables TCP keepalive, so that a connection to a vanished peer is closed after some minutes.
///
/// # Errors
/// Fails if the connection has ended already.
pub fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    let probes = socket2::TcpKeepalive::new().with_time(std::time::Duration::from_secs(60));
    socket2::SockRef::from(stream).set_tcp_keepalive(&probes)
}

/// Calls `make` with `path`, and attributes any error to that file.
fn load_file<T>(path: PathBuf, make: impl FnOnce(&Path) -> Result<T, Cause>) -> Result<T, TcpTlsError> {
    make(&path).map_err(|source| TcpTlsError { path: files::path_without_keys(&path), source })
}
