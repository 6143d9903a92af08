//! The name in a certificate: how it is written, and how it is read from X.509.
//!
//! The name is a URI among the certificate's subject alternative names. It consists of a cluster and a *role*:
//!
//! ```text
//! raftmap://<32 hex digits>/node/3
//! raftmap://<32 hex digits>/client/billing
//! raftmap://<32 hex digits>/client/billing?v=1&read=users/
//! ```
//!
//! The last form is that of a *restricted* client, which may access only the keys that its [`Rights`] name.
//!
//! Access is granted by this name, so parsing is strict: each name has exactly one accepted spelling. The functions
//! here only read certificates. Signatures are verified in the `tls` module.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use super::Rights;

const CERTIFICATE_URI_SCHEME: &str = "raftmap://";
/// The longest name of a client, in bytes, without its rights.
const CLIENT_NAME_MAX: usize = 64;
/// The prefix of the cluster id in a CA's common name.
pub(super) const CA_NAME_PREFIX: &str = "raftmap cluster ";

/// The name that all certificates of one cluster share: 16 bytes, normally derived from the public key of the cluster's
/// first CA. Displayed as 32 hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for ClusterId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `from_str_radix` alone would also accept a sign, upper case and fewer digits.
        let is_canonical = text.len() == 32 && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
        match u128::from_str_radix(text, 16) {
            Ok(id) if is_canonical => Ok(ClusterId(id.to_be_bytes())),
            _ => Err(format!("cluster id {text:?} is not 32 lower-case hex digits")),
        }
    }
}

/// The role that a certificate grants its holder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CertificateRole {
    /// A member of the cluster, by its id, at least 1. May also act as a client.
    Node(u64),
    /// A client, by a name of 1 to 64 letters, digits, '.', '_' or '-'. A restricted client's name is followed by '?' and its
    /// [rights](Self::rights).
    Client(String),
}

impl CertificateRole {
    /// Returns what a restricted client may access, or `None` if the role may access the whole map.
    pub fn rights(&self) -> Option<Rights> {
        let CertificateRole::Client(name) = self else { return None };

        // The rights in a role that was read from a certificate always parse. Malformed rights allow nothing.
        name.split_once('?').map(|(_, rights)| rights.parse().unwrap_or_default())
    }
}

impl fmt::Display for CertificateRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateRole::Node(id) => write!(f, "node/{id}"),
            CertificateRole::Client(name) => write!(f, "client/{name}"),
        }
    }
}

impl FromStr for CertificateRole {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = match text.split_once('/') {
            Some(("node", id)) => id.parse().ok().filter(|id| *id > 0).map(CertificateRole::Node),
            Some(("client", name)) if is_client_role(name) => Some(CertificateRole::Client(name.into())),
            _ => None,
        };

        // Only the canonical form is accepted: "007" and "+7" are not node 7.
        match role {
            Some(role) if role.to_string() == text => Ok(role),
            _ => Err(format!("role {text:?} is neither node nor client")),
        }
    }
}

/// The name in a certificate: a cluster and a role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertificateName {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node or client within that cluster.
    pub role: CertificateRole,
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{CERTIFICATE_URI_SCHEME}{}/{}", self.cluster, self.role)
    }
}

impl FromStr for CertificateName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let rest = text
            .strip_prefix(CERTIFICATE_URI_SCHEME)
            .ok_or_else(|| format!("{text:?} does not start with {CERTIFICATE_URI_SCHEME}"))?;
        let (cluster, role) = rest.split_once('/').ok_or_else(|| format!("{text:?} names no role"))?;
        Ok(CertificateName { cluster: cluster.parse()?, role: role.parse()? })
    }
}

/// Returns whether `text` is a valid client name, optionally followed by '?' and valid rights.
pub(super) fn is_client_role(text: &str) -> bool {
    match text.split_once('?') {
        Some((name, rights)) => is_client_name(name) && rights.parse::<Rights>().is_ok(),
        None => is_client_name(text),
    }
}

/// Returns whether `name` is a valid client name without rights.
pub(super) fn is_client_name(name: &str) -> bool {
    (1..=CLIENT_NAME_MAX).contains(&name.len())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'_' | b'-'))
}

/// Returns the name in a certificate, and its fingerprint: the BLAKE3 hash of its public key. The error describes what
/// is wrong with the certificate.
pub(super) fn read_name_and_fingerprint(
    certificate: &CertificateDer<'_>,
) -> Result<(CertificateName, [u8; 32]), String> {
    let (rest, parsed) = X509Certificate::from_der(certificate).map_err(|why| why.to_string())?;
    if !rest.is_empty() {
        return Err("bytes after the certificate".into());
    }

    let name = sole_uri(&parsed)?.parse()?;
    Ok((name, fingerprint_of(&parsed)))
}

/// Returns the BLAKE3 hash of a certificate's public key.
pub(super) fn fingerprint_of(certificate: &X509Certificate<'_>) -> [u8; 32] {
    *blake3::hash(certificate.public_key().raw).as_bytes()
}

/// Returns whether any of a certificate's names claims rights, even malformed rights or rights of a later version.
pub(crate) fn certificate_claims_restricted_rights(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let Ok(Some(names)) = parsed.subject_alternative_name() else { return false };

    names.value.general_names.iter().any(|name| match name {
        GeneralName::URI(uri) => uri.starts_with(CERTIFICATE_URI_SCHEME) && uri.contains('?'),
        _ => false,
    })
}

/// Returns a certificate's `notBefore` and `notAfter`, in seconds since the Unix epoch. A date is 0 if it is before the
/// epoch, or cannot be parsed.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> RangeInclusive<u64> {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return 0..=0 };
    let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    seconds(parsed.validity().not_before)..=seconds(parsed.validity().not_after)
}

/// The parsed fields of a CA certificate.
pub(super) struct CaCertificateInfo {
    /// The cluster for which the CA issues certificates.
    pub(super) cluster: ClusterId,
    /// The DER-encoded subject public key info.
    pub(super) public_key: Vec<u8>,
    /// The CA's own distinguished name, in DER.
    name: Vec<u8>,
    /// The distinguished name of the CA that signed this CA's certificate, in DER. Equals `name` if it is self-signed.
    signed_by: Vec<u8>,
}

impl CaCertificateInfo {
    /// Parses a CA's certificate, without verifying it.
    pub(super) fn read(certificate: &CertificateDer<'_>) -> Result<Self, String> {
        let (_, parsed) = X509Certificate::from_der(certificate).map_err(|why| why.to_string())?;
        let public_key = parsed.public_key().raw.to_vec();

        // A CA that raftmap has made states the cluster in its common name. For any other CA, the key decides.
        let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let stated_cluster = common_name.and_then(|name| name.strip_prefix(CA_NAME_PREFIX)?.parse().ok());

        Ok(Self {
            cluster: stated_cluster.unwrap_or_else(|| cluster_id_of_ca_key(&public_key)),
            public_key,
            name: parsed.subject().as_raw().to_vec(),
            signed_by: parsed.issuer().as_raw().to_vec(),
        })
    }

    /// Returns whether another CA has signed this CA's certificate, as the old CA does when it is replaced.
    pub(super) fn is_cross_signed(&self) -> bool {
        self.signed_by != self.name
    }

    /// Returns whether the CA `signer` has signed this CA's certificate. Compares names only.
    pub(super) fn is_cross_signed_by(&self, signer: &Self) -> bool {
        self.is_cross_signed() && self.signed_by == signer.name
    }

    /// Returns whether this CA has issued `certificate`. Compares names only; the signature is not verified.
    pub(super) fn is_issuer_of(&self, certificate: &CertificateDer<'_>) -> bool {
        X509Certificate::from_der(certificate).is_ok_and(|(_, parsed)| parsed.issuer().as_raw() == self.name)
    }
}

/// Derives a cluster id from the public key of a cluster's first CA. Later CAs carry that id in their common name.
pub(super) fn cluster_id_of_ca_key(public_key_info: &[u8]) -> ClusterId {
    let mut id = [0; 16];
    blake3::Hasher::new_derive_key("raftmap cluster id").update(public_key_info).finalize_xof().fill(&mut id);
    ClusterId(id)
}

/// Returns the certificate's URI name. Fails unless there is exactly one: with two, the holder could choose its
/// identity.
fn sole_uri<'a>(certificate: &'a X509Certificate<'_>) -> Result<&'a str, String> {
    let names = certificate
        .subject_alternative_name()
        .map_err(|why| why.to_string())?
        .ok_or("certificate has no alternative name")?;

    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri),
        (None, _) => Err("certificate has no URI name".into()),
        (Some(_), Some(_)) => Err("certificate has more than one URI name".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "00112233445566778899aabbccddeeff";

    fn certificate(uris: &[&str]) -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::default();
        let uri = |uri: &&str| rcgen::SanType::URI((*uri).try_into().unwrap());
        params.subject_alt_names = uris.iter().map(uri).collect();
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().into()
    }

    #[test]
    fn a_certificate_without_exactly_one_raftmap_uri_is_refused() {
        let one = format!("raftmap://{CLUSTER}/node/1");
        let two = format!("raftmap://{CLUSTER}/client/eve");
        let (name, fingerprint) = read_name_and_fingerprint(&certificate(&[&one])).unwrap();
        assert_eq!(name.to_string(), one);
        assert_ne!(
            read_name_and_fingerprint(&certificate(&[&one])).unwrap().1,
            fingerprint,
            "another key has another fingerprint"
        );
        assert!(
            read_name_and_fingerprint(&certificate(&[&one, &two])).unwrap_err().contains("more than one")
        );
        assert!(read_name_and_fingerprint(&certificate(&[])).is_err());
        assert!(read_name_and_fingerprint(&certificate(&["https://example.org/node/1"])).is_err());
    }

    #[test]
    fn a_certificate_with_rights_of_an_unknown_version_still_counts_as_restricted() {
        let plain = format!("raftmap://{CLUSTER}/client/a");
        let later = format!("raftmap://{CLUSTER}/client/a?v=2");
        assert!(certificate_claims_restricted_rights(&certificate(&[&plain, &later])));
        assert!(!certificate_claims_restricted_rights(&certificate(&[&plain, "https://example.org/?a"])));
    }

    #[test]
    fn damaged_certificates_are_refused_or_read_but_never_panic() {
        let sound = certificate(&[&format!("raftmap://{CLUSTER}/node/1")]);
        for bit in 0..sound.len() * 8 {
            let mut damaged = sound.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            // In a handshake the signature check would refuse it first. This tests only the parser.
            let _ = read_name_and_fingerprint(&CertificateDer::from(damaged));
        }
        for cut in 0..sound.len() {
            assert!(read_name_and_fingerprint(&CertificateDer::from(sound[..cut].to_vec())).is_err());
        }
        assert!(read_name_and_fingerprint(&CertificateDer::from([&sound[..], &[0]].concat())).is_err());
    }

    #[test]
    fn certificate_names_round_trip_through_text() {
        for role in
            ["node/1", "node/18446744073709551615", "client/alice", "client/a.b_c-9", "client/a?v=1&read=b/c"]
        {
            let text = format!("raftmap://{CLUSTER}/{role}");
            assert_eq!(text.parse::<CertificateName>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn malformed_certificate_names_are_refused() {
        for role in [
            "node/0",
            "node/007",
            "node/+7",
            "node/-1",
            "node/18446744073709551616",
            "node/",
            "node",
            "client/",
            "client/a/b",
            "client/a b",
            "client/a?",
            "client/?v=1",
            "client/a?v=2",
            "node/1?v=1",
            "Node/1",
            "admin/1",
            "node/1/",
            "",
        ] {
            assert!(
                format!("raftmap://{CLUSTER}/{role}").parse::<CertificateName>().is_err(),
                "{role:?} passed"
            );
        }
        for cluster in
            ["", "0011", &CLUSTER.to_uppercase(), &format!("{CLUSTER}0"), "+0112233445566778899aabbccddeef"]
        {
            assert!(
                format!("raftmap://{cluster}/node/1").parse::<CertificateName>().is_err(),
                "{cluster:?} passed"
            );
        }
        assert!(format!("http://{CLUSTER}/node/1").parse::<CertificateName>().is_err());
    }
}
