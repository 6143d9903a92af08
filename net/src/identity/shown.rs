//! Summarizes an identity's files, so that an operator can see whose certificate it is and which CA has signed it.
//!
//! [`show`] takes a single certificate file, a directory with a certificate, or the cluster's *secret*, which is the
//! CA's own directory. It does not read a certificate's private key, and verifies no signature.

use std::path::Path;

use rustls::pki_types::CertificateDer;

use super::name::{self, CaCertificateInfo};
use super::{CertificateName, Fingerprint, IdentityError, advice, files, malformed_file_error, secret};

/// A summary of a certificate and of the CAs that its identity trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateSummary {
    /// The cluster and the role that the certificate names.
    pub name: CertificateName,
    /// The fingerprint of the certificate's public key.
    pub fingerprint: Fingerprint,
    /// The number of trusted CAs; 0 for a single certificate file.
    pub authorities: usize,
    /// The position of the CA that signed the certificate, the oldest being 1; `None` if no trusted CA did.
    pub signed_by: Option<usize>,
    /// Whether the directory is the cluster's secret. If so, `name` is the name that a client gets, and `fingerprint`
    /// is that of the CA's key, which cannot be revoked.
    pub is_secret: bool,
}

/// Summarizes the identity in a directory, or the certificate in a file.
///
/// # Errors
/// Returns an [`IdentityError`] if a file is missing or malformed.
pub fn show(path: &Path) -> Result<CertificateSummary, IdentityError> {
    if secret::is_secret(path) {
        return secret::summarize(path);
    }
    if !path.is_dir() {
        return summarize_certificate(path, None);
    }

    let paths = files::identity_file_paths(path);
    summarize_certificate(&paths.certificate, Some(paths.ca.as_path()))
        .map_err(|error| advice::explain_certificate_error(path, error))
}

/// Summarizes the certificate in the file `cert_path`. `ca_path` is the file of trusted CAs, if there is one.
fn summarize_certificate(
    cert_path: &Path,
    ca_path: Option<&Path>,
) -> Result<CertificateSummary, IdentityError> {
    let (certificate, intermediates) = files::read_certificate_chain(cert_path)?;
    let (name, fingerprint) = name::read_name_and_fingerprint(&certificate)
        .map_err(|why| malformed_file_error(cert_path, "certificate", why))?;

    let trusted = match ca_path {
        Some(ca_path) => files::read_trusted_cas(ca_path)?,
        None => Vec::new(),
    };
    let signed_by = signer_position(&trusted, &[vec![certificate], intermediates].concat());

    Ok(CertificateSummary {
        name,
        fingerprint: Fingerprint(fingerprint),
        authorities: trusted.len(),
        signed_by,
        is_secret: false,
    })
}

/// Returns the position, counted from 1, of the first `trusted` CA that has issued a certificate in `chain`. Compares
/// names only.
pub(super) fn signer_position(trusted: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Option<usize> {
    for (index, authority) in trusted.iter().enumerate() {
        let Ok(authority) = CaCertificateInfo::read(authority) else { continue };
        if chain.iter().any(|certificate| authority.is_issuer_of(certificate)) {
            return Some(index + 1);
        }
    }
    None
}
