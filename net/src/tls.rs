//! The mTLS (TLS 1.3) configuration of servers and clients.
//!
//! An [`Identity`] is a certificate with its key and the CAs to trust. The certificate names a cluster and a *role*,
//! which is either a node or a client. In TLS terms, the side that dials is the client, even if its role is a node.
//!
//! The other side of a connection is checked in two stages:
//!
//! 1. The handshake proves that both certificates come from a trusted CA, and that the server is a node.
//! 2. Before any stream data is read, [`check_peer_handshake`] checks that the certificate names this cluster, and
//!    [`require_node`] checks the role in it where a node is expected.
//!
//! [`ClusterVerifier`] checks the side that was dialled, and [`DiallerVerifier`] the side that dials. Both wrap the
//! verifiers of rustls, and differ from them in three ways:
//!
//! - They ignore the clock, and check a chain at the [time of its issue](verification_time). The `server` module refuses a
//!   client whose certificate has expired.
//! - A node accepts *restricted clients*, whose certificates limit them to some key prefixes, and have a key usage of
//!   their own.
//! - If a server's CA is unknown, the error names the server's cluster, so that an operator can find the mistake.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{HandshakeData, NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, ServerConfig, TransportConfig, VarInt};
use raftmap_process::error::{apply, debug_with_message};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme, version,
};
use webpki::{EndEntityCert, KeyUsage};

use crate::identity::rights::RESTRICTED_KEY_USAGE_DER;
use crate::identity::{
    CertificateName, CertificateRole, CertifiedPeer, Identity, SERVER_NAME,
    certificate_claims_restricted_rights, validity,
};
use crate::limits::TransportLimits;
use crate::quic::{self, INITIAL_RECEIVE_WINDOW, transport_config};

/// The most bytes that are buffered for one incoming connection before the node decides whether to accept it.
const INCOMING_BUFFER_BYTES: u64 = 64 * 1024;
/// The most bytes that are buffered for all such connections together.
const INCOMING_BUFFER_TOTAL_BYTES: u64 = 1024 * 1024;
/// How long the token of a QUIC retry, which proves a sender's address, stays valid.
const RETRY_TOKEN_LIFETIME: Duration = Duration::from_secs(5);
/// The QUIC error codes that carry a TLS alert (RFC 9001, 4.8).
const TLS_ALERT_ERROR_CODES: Range<u64> = 0x100..0x200;

/// The application protocol of a connection, negotiated by ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Alpn {
    /// Node to node.
    Peer,
    /// Client (or node as a client) to node.
    Client,
}

impl Alpn {
    /// All protocols, in the order in which a server prefers them.
    const ALL: [Alpn; 2] = [Alpn::Peer, Alpn::Client];

    /// Returns the protocol's identifiers in the handshake, in order of preference. Versions are told apart by their
    /// hellos, because a failed negotiation would tell the other side nothing but the number of a TLS alert.
    fn names(self) -> Vec<Vec<u8>> {
        match self {
            Alpn::Peer => vec![b"raftmap-peer/2".into(), b"raftmap-peer/1".into()],
            Alpn::Client => vec![b"raftmap-client/1".into()],
        }
    }
}

/// Why no TLS configuration can be built from an identity.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum TlsError {
    /// The certificate, key and CA do not match.
    #[error(
        "certificate and key do not fit together: use the private key that was issued with the certificate"
    )]
    Rustls(#[from] rustls::Error),
    /// The CA certificate is not a usable trust root.
    #[error("the CA certificate is not a usable trust root: check ca.pem in the identity directory")]
    Root(#[from] rustls::client::VerifierBuilderError),
    /// No cipher suite can protect QUIC's initial packets. Cannot happen with the built-in suites.
    #[error("the TLS library has no cipher suite for QUIC's initial packets: report this bug")]
    Initial(#[from] NoInitialCipherSuite),
}

/// Why the other side of a connection is refused: its certificate names the wrong cluster or role, or it speaks no
/// known protocol.
#[apply(debug_with_message)]
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmitError {
    /// The certificate names another cluster than ours.
    #[error("the presented certificate says that it belongs to cluster {theirs}, this side to {ours}")]
    Cluster {
        /// The cluster that the presented certificate names.
        theirs: crate::ClusterId,
        /// Our cluster.
        ours: crate::ClusterId,
    },
    /// The certificate's role may not do what this connection is for.
    #[error("the presented certificate is for {found}, {wanted} is needed here")]
    Role {
        /// The role in the presented certificate.
        found: CertificateRole,
        /// The role that would be accepted, as text.
        wanted: String,
    },
    /// The certificate cannot be read.
    #[error("the presented certificate has no usable name: {0}")]
    Name(String),
    /// The two sides support no common ALPN protocol.
    #[error("the other side supports none of this side's protocols: run compatible raftmap versions")]
    Protocol,
}

/// Checks that the certificate of the other side names the same cluster as `ours`. Returns the negotiated protocol, and
/// who the other side is.
pub(crate) fn check_peer_handshake(
    connection: &quinn::Connection,
    ours: &Identity,
) -> Result<(Alpn, CertifiedPeer), AdmitError> {
    let alpn = negotiated_alpn(connection).ok_or(AdmitError::Protocol)?;

    let chain =
        peer_chain(connection).ok_or_else(|| AdmitError::Name("it presented no certificate".into()))?;
    let leaf = chain.first().ok_or_else(|| AdmitError::Name("it presented no certificate".into()))?;
    let certified = CertifiedPeer::read(leaf).map_err(AdmitError::Name)?;

    let theirs = certified.name.cluster;
    let ours = ours.cluster();
    if theirs != ours {
        return Err(AdmitError::Cluster { theirs, ours });
    }

    Ok((alpn, certified))
}

/// Returns the certificate chain that the other side presented, leaf first.
pub(crate) fn peer_chain(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    connection.peer_identity()?.downcast().ok().map(|chain| *chain)
}

/// Returns the node id in the other side's certificate. Fails if the certificate is a client's, or if `wanted` names
/// another node.
pub(crate) fn require_node(certified: &CertifiedPeer, wanted: Option<u64>) -> Result<u64, AdmitError> {
    match (&certified.name.role, wanted) {
        (CertificateRole::Node(id), None) => Ok(*id),
        (CertificateRole::Node(id), Some(wanted)) if *id == wanted => Ok(*id),
        (found, Some(wanted)) => {
            Err(AdmitError::Role { found: found.clone(), wanted: CertificateRole::Node(wanted).to_string() })
        }
        (found, None) => Err(AdmitError::Role { found: found.clone(), wanted: "a node".into() }),
    }
}

/// Returns the protocol on which the handshake agreed, or `None` if it agreed on none that is known.
fn negotiated_alpn(connection: &quinn::Connection) -> Option<Alpn> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    let name = data.protocol?;
    Alpn::ALL.into_iter().find(|alpn| alpn.names().contains(&name))
}

/// Returns the server configuration, which serves peers and clients on one port. `local` says whether that port is on a
/// loopback address.
pub(crate) fn server_config(
    identity: &Identity,
    limits: &TransportLimits,
    local: bool,
) -> Result<ServerConfig, TlsError> {
    let crypto = QuicServerConfig::try_from(rustls_server(identity)?)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    config.transport_config(Arc::new(accepting_transport(limits, local)));

    // Anyone can begin a handshake, so bound what unauthenticated attempts may hold.
    config.migration(false).max_incoming(limits.handshakes);
    config
        .incoming_buffer_size(INCOMING_BUFFER_BYTES)
        .incoming_buffer_size_total(INCOMING_BUFFER_TOTAL_BYTES);
    config.retry_token_lifetime(RETRY_TOKEN_LIFETIME);

    Ok(config)
}

/// Returns the variant of `server` for a caller that has announced itself as a client.
pub(crate) fn server_config_for_client(
    server: &ServerConfig,
    limits: &TransportLimits,
    local: bool,
) -> ServerConfig {
    let mut transport = accepting_transport(limits, local);
    quic::allow_late_acks(&mut transport);

    let mut config = server.clone();
    config.transport_config(Arc::new(transport));
    config
}

/// Returns the QUIC parameters of the side that accepts.
fn accepting_transport(limits: &TransportLimits, local: bool) -> TransportConfig {
    // The dialling side keeps the connection alive; the other side answers its keep-alives.
    let mut transport = transport_config(limits, None, local);
    transport.receive_window(VarInt::from_u32(INITIAL_RECEIVE_WINDOW));
    transport
}

/// Returns the configuration for dialling with the protocol `alpn`. `local` says whether the connections will run over
/// loopback.
pub(crate) fn client_config(
    identity: &Identity,
    alpn: Alpn,
    limits: &TransportLimits,
    local: bool,
) -> Result<ClientConfig, TlsError> {
    let crypto = QuicClientConfig::try_from(rustls_client(identity, alpn)?)?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    let mut transport = transport_config(limits, Some(limits.keep_alive), local);

    // A member's own client is acknowledged as promptly as the member.
    if matches!(identity.role(), CertificateRole::Client(_)) {
        quic::allow_late_acks(&mut transport);
        quic::announce_client(&mut config);
    }

    config.transport_config(Arc::new(transport));
    Ok(config)
}

/// Checks that the certificate, key and CAs match.
pub(crate) fn check_identity_for_tls(identity: &Identity) -> Result<(), TlsError> {
    rustls_client(identity, Alpn::Client).map(|_| ())
}

/// Checks that peers trusting the same CAs will accept this node certificate, both as a server and as a client.
pub(crate) fn check_acceptable_to_peers(identity: &Identity) -> Result<(), String> {
    let (server_verifier, client_verifier) = standard_verifiers(identity).map_err(|why| why.to_string())?;
    let name = ServerName::try_from(SERVER_NAME).map_err(|why| why.to_string())?;

    let certificate = identity.certificate();
    let chain = identity.chain();
    let intermediates = chain.get(1..).unwrap_or_default();
    let time = verification_time(certificate, intermediates);

    // A node is the TLS server when a peer dials it, and the TLS client when it dials a peer.
    server_verifier
        .verify_server_cert(certificate, intermediates, &name, &[], time)
        .map_err(explain_rejection)?;
    client_verifier.verify_client_cert(certificate, intermediates, time).map_err(explain_rejection)?;
    Ok(())
}

/// Returns the unmodified verifiers of rustls for servers and for clients, which trust the CAs of `identity`.
fn standard_verifiers(
    identity: &Identity,
) -> Result<(Arc<WebPkiServerVerifier>, Arc<dyn ClientCertVerifier>), TlsError> {
    let roots = root_store(identity)?;
    let provider = crypto_provider();

    let for_servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
    let for_clients = WebPkiClientVerifier::builder_with_provider(roots, provider).build()?;
    Ok((for_servers, for_clients))
}

/// Tells an operator why a node's own certificate was rejected, and what it needs.
fn explain_rejection(why: rustls::Error) -> String {
    match why {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "no CA in ca.pem has signed it; add any intermediate CA to this file".into()
        }
        why => format!("{why}; it needs the DNS name {SERVER_NAME} and the usages serverAuth and clientAuth"),
    }
}

/// Returns whether `chain`, leaf first, leads to a CA that `identity` trusts. This does not prove that anyone holds the
/// leaf's key, which the handshake has done.
pub(crate) fn is_trusted(identity: &Identity, chain: &[CertificateDer<'_>]) -> bool {
    let Some((leaf, intermediates)) = chain.split_first() else { return false };
    let Ok(verifier) = DiallerVerifier::of(identity) else { return false };
    verifier.verify_client_cert(leaf, intermediates, verification_time(leaf, intermediates)).is_ok()
}

/// Returns the TLS settings of a node that accepts connections. Every client must present a certificate.
fn rustls_server(identity: &Identity) -> Result<rustls::ServerConfig, TlsError> {
    let provider = crypto_provider();
    let verifier = Arc::new(DiallerVerifier::of(identity)?);
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(identity.chain(), identity.key())?;
    config.alpn_protocols = Alpn::ALL.map(Alpn::names).concat();

    // No session resumption, and therefore no 0-RTT data that could be replayed.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;

    Ok(config)
}

/// Returns the TLS settings for dialling a node with the protocol `alpn`.
fn rustls_client(identity: &Identity, alpn: Alpn) -> Result<rustls::ClientConfig, TlsError> {
    let provider = crypto_provider();
    let verifier =
        WebPkiServerVerifier::builder_with_provider(root_store(identity)?, provider.clone()).build()?;
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ClusterVerifier(verifier)))
        .with_client_auth_cert(identity.chain(), identity.key())?;
    config.alpn_protocols = alpn.names();

    // No session resumption, and therefore no 0-RTT data that could be replayed.
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;

    Ok(config)
}

/// Verifies the certificate of a dialled node, as rustls does, but at [`verification_time`].
///
/// If no trusted CA has signed the certificate, the error includes the name in the certificate. Such a node belongs to
/// another cluster, most often another user's.
#[derive(Debug)]
struct ClusterVerifier(Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for ClusterVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let now = verification_time(end_entity, intermediates);
        let verified = self.0.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now);

        // An unknown CA shows as a bad signature if it has the name of a trusted CA. That happens when a cluster's CA
        // was lost and has been replaced.
        let Err(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) = verified
        else {
            return verified;
        };

        let Ok(CertifiedPeer { name, .. }) = CertifiedPeer::read(end_entity) else { return verified };
        // The name is unverified: use it only in error messages.
        Err(rustls::Error::General(format!("{FOREIGN_CLUSTER_ERROR_PREFIX}{name}")))
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

/// Verifies the certificate of a side that dials in, as rustls does, but at [`verification_time`]. It also accepts the
/// key usage of a restricted client.
#[derive(Debug)]
struct DiallerVerifier {
    /// The verifier of rustls, for every certificate but a restricted client's.
    standard: Arc<dyn ClientCertVerifier>,
    /// The trusted CAs.
    trusted: Arc<RootCertStore>,
}

impl DiallerVerifier {
    /// Creates a verifier that trusts the CAs of `identity`.
    fn of(identity: &Identity) -> Result<Self, TlsError> {
        let trusted = root_store(identity)?;
        let standard =
            WebPkiClientVerifier::builder_with_provider(trusted.clone(), crypto_provider()).build()?;
        Ok(Self { standard, trusted })
    }

    /// Returns whether `leaf` is a valid certificate of a restricted client: its name claims rights, it allows the
    /// restricted key usage, and its chain leads to a trusted CA.
    fn is_restricted_client(&self, leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> bool {
        if !certificate_claims_restricted_rights(leaf) {
            return false;
        }
        let Ok(parsed) = EndEntityCert::try_from(leaf) else { return false };

        let algorithms = crypto_provider().signature_verification_algorithms.all;
        let usage = KeyUsage::required_if_present(RESTRICTED_KEY_USAGE_DER);
        let time = verification_time(leaf, intermediates);
        parsed
            .verify_for_usage(algorithms, &self.trusted.roots, intermediates, time, usage, None, None)
            .is_ok()
    }
}

impl ClientCertVerifier for DiallerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        // The standard verifier would reject a restricted client, whose certificate lacks the usage `clientAuth`.
        if self.is_restricted_client(end_entity, intermediates) {
            return Ok(ClientCertVerified::assertion());
        }
        self.standard.verify_client_cert(
            end_entity,
            intermediates,
            verification_time(end_entity, intermediates),
        )
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.standard.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}

/// The text that precedes the node's name when [`ClusterVerifier`] reports an unknown CA.
pub(crate) const FOREIGN_CLUSTER_ERROR_PREFIX: &str = "not signed by this side's CA: ";

/// Returns [`AdmitError::Cluster`] if this side ended a handshake because the server belongs to another cluster than
/// `ours`. QUIC carries the cause only as text, from which the server's name is parsed.
pub(crate) fn foreign_cluster_error(error: &quinn::ConnectionError, ours: &Identity) -> Option<AdmitError> {
    let quinn::ConnectionError::TransportError(error) = error else { return None };
    let (_, name) = error.reason.split_once(FOREIGN_CLUSTER_ERROR_PREFIX)?;

    let theirs = name.parse::<CertificateName>().ok()?.cluster;
    let ours = ours.cluster();
    (theirs != ours).then_some(AdmitError::Cluster { theirs, ours })
}

/// Returns whether a handshake failed with a TLS alert, on either side.
pub(crate) fn is_tls_alert(error: &quinn::ConnectionError) -> bool {
    let code = match error {
        quinn::ConnectionError::TransportError(error) => error.code,
        quinn::ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return false,
    };
    TLS_ALERT_ERROR_CODES.contains(&u64::from(code))
}

/// Returns the time at which a chain must be valid, in place of the clock: when the last of its certificates began. Boards
/// without a battery boot in 1970, and a cluster must not stop because a date has passed.
fn verification_time(leaf: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> UnixTime {
    let (not_before, not_after) = validity(leaf).into_inner();
    let began =
        intermediates.iter().map(|certificate| *validity(certificate).start()).fold(not_before, u64::max);
    UnixTime::since_unix_epoch(Duration::from_secs(began.min(not_after)))
}

/// Returns the algorithms for QUIC. AES-128 is preferred: it is the fastest of the three TLS 1.3 suites, and secure
/// enough.
fn crypto_provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
    let cipher_suites = vec![TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256];
    Arc::new(CryptoProvider { cipher_suites, ..ring_provider() })
}

/// Returns the algorithms of `ring`, which behave the same under every supported version of rustls.
#[allow(
    deprecated,
    reason = "from 0.23.48 on, rustls deprecates `ring` because it has no post-quantum key exchange"
)]
pub(crate) fn ring_provider() -> CryptoProvider {
    // Newer versions of rustls put P-384 first, which makes a handshake far slower.
    use ring::kx_group::{SECP256R1, SECP384R1, X25519};
    CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..ring::default_provider() }
}

/// Returns the CAs that `identity` trusts, in the form that the verifiers take.
fn root_store(identity: &Identity) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in identity.authorities() {
        roots.add(authority.clone())?;
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The standard verifier is that of every Redis listener.
    #[test]
    fn a_restricted_client_passes_only_the_raftmap_verifier_and_only_with_a_trusted_ca() {
        let ours = crate::Authority::new().unwrap();
        let theirs = crate::Authority::new().unwrap();
        let verifier = DiallerVerifier::of(&ours.issue(&CertificateRole::Node(1)).unwrap()).unwrap();
        let verdicts = |authority: &crate::Authority, name: &str| {
            let client = authority
                .issue_with_cluster_id_override(ours.cluster(), &CertificateRole::Client(name.into()))
                .unwrap();
            let verifiers: [&dyn ClientCertVerifier; 2] = [&verifier, &*verifier.standard];
            verifiers.map(|verifier| {
                verifier
                    .verify_client_cert(
                        client.certificate(),
                        &[],
                        verification_time(client.certificate(), &[]),
                    )
                    .is_ok()
            })
        };
        assert_eq!(verdicts(&ours, "app"), [true, true]);
        assert_eq!(verdicts(&ours, "app?v=1&read="), [true, false]);
        assert_eq!(verdicts(&theirs, "app?v=1&read="), [false, false]);
    }
}
