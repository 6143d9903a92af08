//! A bare QUIC client that does what ours never would, with any certificate.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, TransportErrorCode};
use raftmap_net::{frame, identity};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use support::{eventually, within_deadline};

pub(crate) const PEER_ALPN: &[u8] = b"raftmap-peer/2";
pub(crate) const CLIENT_ALPN: &[u8] = b"raftmap-client/1";
pub(crate) const HELLO: u8 = 1;
pub(crate) const REQUEST: u8 = 2;
pub(crate) const REPLY: u8 = 3;

/// The certificate and key that a client presents, if any.
pub(crate) type ClientCredentials = Option<(CertificateDer<'static>, PrivateKeyDer<'static>)>;

/// The certificate and key in a directory.
pub(crate) fn load_credentials(dir: &Path) -> ClientCredentials {
    let certificate = CertificateDer::from_pem_file(dir.join("cert.pem")).unwrap();
    Some((certificate, PrivateKeyDer::from_pem_file(dir.join("key.pem")).unwrap()))
}

/// A certificate of this authority for this name, valid only between these years.
pub(crate) fn credentials_valid_between(
    authority: &Path,
    name: &str,
    (from, to): (i32, i32),
) -> ClientCredentials {
    let key = std::fs::read_to_string(authority.join("ca-key.pem")).unwrap();
    let certificate = CertificateDer::from_pem_file(authority.join("ca.pem")).unwrap();
    let issuer =
        rcgen::Issuer::from_ca_cert_der(&certificate, rcgen::KeyPair::from_pem(&key).unwrap()).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.subject_alt_names = vec![rcgen::SanType::URI(name.try_into().unwrap())];
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(from, 1, 1);
    params.not_after = rcgen::date_time_ymd(to, 1, 1);
    let key = rcgen::KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    Some((certificate.der().clone(), PrivateKeyDer::try_from(key.serialize_der()).unwrap()))
}

/// TLS as a client of this authority would do it; early data is tried if the server ever offers it.
#[allow(deprecated, reason = "raftmap uses ring too")]
pub(crate) fn tls_config(authority: &Path, shown: ClientCredentials, alpn: &[u8]) -> rustls::ClientConfig {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(authority.join("ca.pem")).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match shown {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => config.with_client_auth_cert(vec![certificate], key).unwrap(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config.enable_early_data = true;
    config
}

/// With keep-alives: if the packet that closes the connection is lost, the next keep-alive makes the server repeat it. Only the
/// server has an idle timeout.
pub(crate) fn quic_config(tls: rustls::ClientConfig) -> quinn::ClientConfig {
    let mut transport = quinn::TransportConfig::default();
    transport.keep_alive_interval(Some(Duration::from_millis(300))).max_idle_timeout(None);
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    config.transport_config(Arc::new(transport));
    config
}

/// A port to connect from. Each takes megabytes for its buffers.
pub(crate) fn endpoint() -> Endpoint {
    Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
}

/// The client's part of a handshake. With TLS 1.3 the server's verdict on the certificate comes later.
pub(crate) async fn connect_raw(
    endpoint: &Endpoint,
    config: quinn::ClientConfig,
    addr: SocketAddr,
) -> Result<Connection, ConnectionError> {
    within_deadline(endpoint.connect_with(config, addr, identity::SERVER_NAME).unwrap()).await
}

/// Whether a connection was closed with this reason. On a busy machine the closing packet may be lost, or be read together with
/// a stateless reset.
pub(crate) fn is_close_reason(end: &str, expected: &str) -> bool {
    end.contains(expected) || end == "reset by peer"
}

/// Takes `steps` on a new connection to a server whose timeouts are short. The steps return `None` if the connection ends
/// under them. If a timeout ended it, the machine has stalled before the server's verdict was known, and the steps are taken
/// on another connection. Any other end fails the test.
pub(crate) async fn run_on_new_connection<T>(
    description: &str,
    connect: impl AsyncFn() -> Result<Connection, ConnectionError>,
    mut steps: impl AsyncFnMut(&Connection) -> Option<T>,
) -> T {
    let attempt = async || {
        let end = match connect().await {
            Ok(connection) => match within_deadline(steps(&connection)).await {
                Some(outcome) => return Ok(outcome),
                None => within_deadline(connection.closed()).await,
            },
            Err(end) => end,
        };
        assert!(is_timeout(&end), "{description}: {end}");
        println!("{description}: the connection was lost: {end}");
        Err(end)
    };
    eventually(description, attempt).await
}

/// The last step of an [`run_on_new_connection`] that the server must close with this reason.
pub(crate) async fn expect_close_reason(connection: &Connection, expected: &str) -> Option<()> {
    connection.closed().await.to_string().contains(expected).then_some(())
}

fn is_timeout(end: &ConnectionError) -> bool {
    match end {
        ConnectionError::TimedOut | ConnectionError::Reset => true,
        // The server drops a handshake that takes too long, which gives no reason.
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason);
            reason.is_empty() || reason.contains("no hello")
        }
        // The same at an earlier stage, or the token of a QUIC retry has expired.
        ConnectionError::ConnectionClosed(close) => {
            [TransportErrorCode::APPLICATION_ERROR, TransportErrorCode::INVALID_TOKEN]
                .contains(&close.error_code)
        }
        _ => false,
    }
}

pub(crate) fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let mut bytes = frame::header(kind, &[Bytes::copy_from_slice(payload)]).unwrap().to_vec();
    bytes.extend_from_slice(payload);
    bytes
}

/// The next frame's kind and payload; `None` where the stream has ended.
pub(crate) async fn read_frame(recv: &mut RecvStream) -> Option<(u8, Vec<u8>)> {
    let mut header = [0; 16];
    recv.read_exact(&mut header).await.ok()?;
    let length = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
    let mut payload = vec![0; length as usize];
    recv.read_exact(&mut payload).await.ok()?;
    Some((header[5], payload))
}
