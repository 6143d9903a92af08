//! Inspects an identity's files for display. A certificate's private key is not read.

use std::path::Path;

use rustls::pki_types::CertificateDer;

use super::name::{self, CaCertificateInfo};
use super::{CertificateName, Fingerprint, IdentityError, advice, files, malformed_file_error, secret};

/// A summary of a certificate and of the CAs that its identity trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateSummary {
    /// Its cluster and role.
    pub name: CertificateName,
    /// The fingerprint of its public key.
    pub fingerprint: Fingerprint,
    /// The number of trusted CAs; 0 for a single certificate file.
    pub authorities: usize,
    /// The position of the CA that signed the certificate, the oldest being 1; `None` if no trusted CA did.
    pub signed_by: Option<usize>,
    /// The directory is the cluster's secret. The name is then the one that a client gets, and the fingerprint that of the CA's key,
    /// which cannot be revoked.
    pub is_secret: bool,
}

/// Reads the identity in a directory, or a certificate in a file.
///
/// # Errors
/// [`IdentityError`] when a file is missing or malformed.
pub fn show(path: &Path) -> Result<CertificateSummary, IdentityError> {
    if secret::is_secret(path) {
        return secret::summarize(path);
    }
    if !path.is_dir() {
        return summarize_certificate(path, false);
    }
    summarize_certificate(path, true).map_err(|error| advice::explain_certificate_error(path, error))
}

fn summarize_certificate(path: &Path, is_dir: bool) -> Result<CertificateSummary, IdentityError> {
    let [ca_path, cert_path, _] = files::identity_file_paths(path);
    let cert_path = if is_dir { cert_path } else { path.into() };
    let (certificate, intermediates) = files::read_certificate_chain(&cert_path)?;
    let (name, fingerprint) = name::read_name_and_fingerprint(&certificate)
        .map_err(|why| malformed_file_error(&cert_path, "certificate", why))?;
    let trusted = if is_dir { files::read_trusted_cas(&ca_path)? } else { Vec::new() };
    let signed_by = signer_position(&trusted, &[vec![certificate], intermediates].concat());
    Ok(CertificateSummary {
        name,
        fingerprint: Fingerprint(fingerprint),
        authorities: trusted.len(),
        signed_by,
        is_secret: false,
    })
}

/// The first of the `trusted` CAs that has signed a link of `chain`, counted from 1.
pub(super) fn signer_position(trusted: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Option<usize> {
    let has_signed = |authority| {
        CaCertificateInfo::read(authority)
            .is_ok_and(|signer| chain.iter().any(|link| signer.is_issuer_of(link)))
    };
    trusted.iter().position(has_signed).map(|place| place + 1)
}
