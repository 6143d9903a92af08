//! CA rotation: replaces the cluster's CA while the cluster runs.
//!
//! The functions here change the CA's own directory, in which `ca.pem` lists the trusted CAs and `ca-key.pem` is the
//! key of the CA that signs. An *identity* is a certificate with its key and a copy of `ca.pem`. A rotation has three
//! steps:
//!
//! 1. [`new_authority`]: the old CA signs the certificate of a new CA (it *cross-signs* it), and the new CA signs
//!    everything from then on. New identities trust both CAs, and present the new CA's certificate in their chain. So
//!    peers that trust only the old CA accept them without an update.
//! 2. Every member and client gets a new identity, in any order.
//! 3. [`drop_authority`]: new identities trust only the new CA, and the identities in use get the updated `ca.pem`.
//!
//! | after  | `ca.pem`                     | `ca-key.pem` |
//! |--------|------------------------------|--------------|
//! | start  | old                          | old          |
//! | step 1 | old, and new signed by old   | new          |
//! | step 3 | new signed by old            | new          |
//!
//! An [`Authority`] is that directory in memory: `trusted` and `trusted_pem` are the CAs in `ca.pem`, and `issuer`
//! has the key. "This CA" is always the CA whose key is in `ca-key.pem`.
//!
//! Each step changes one file at a time, and can be repeated after an interruption between two files. A running member
//! may get the files of several steps at once: see [`transition`](super::transition).

use std::path::{Path, PathBuf};

use raftmap_process::error::{apply, debug_with_message};
use rcgen::PublicKeyData;
use rustls::pki_types::CertificateDer;

use super::files::{self, PRIVATE_FILE_MODE, PUBLIC_FILE_MODE, TRUSTED_CAS_MAX};
use super::name::CaCertificateInfo;
use super::{Authority, CA_FILE, CA_KEY_FILE, ClusterId, Identity, IdentityError};

/// The file that keeps a copy of `ca.pem` from before the old CA was dropped.
const CA_BUNDLE_BACKUP_FILE: &str = "ca-before.pem";

/// Why a step of a CA rotation was refused. Nothing was changed.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ExchangeError {
    /// A rotation is in progress: the previous CA is still trusted. Drop it first.
    #[error(
        "{} still contains the previous CA: give every member and client a new identity, then run: `identity::drop_authority`",
        path.display()
    )]
    UnderWay {
        /// The path of `ca.pem`.
        path: PathBuf,
    },
    /// No rotation is in progress. Start one with [`new_authority`].
    #[error("{} has no previous CA to drop; start a CA rotation with: `identity::new_authority`", path.display())]
    NotBegun {
        /// The path of `ca.pem`.
        path: PathBuf,
    },
    /// `ca.pem` holds the maximum number of CAs. Remove those that signed no certificate in use.
    #[error("{} already has the maximum of {TRUSTED_CAS_MAX} CAs; remove a CA that signed no certificate in use", path.display())]
    Full {
        /// The path of `ca.pem`.
        path: PathBuf,
    },
    /// The CA's files cannot be read or written.
    #[error(transparent)]
    Files(#[from] IdentityError),
}

/// Starts a CA rotation: a new CA replaces the CA in `dir`, and signs all later certificates. Existing certificates
/// stay valid. Returns the cluster name, which does not change.
///
/// # Errors
/// Returns [`ExchangeError::UnderWay`] until the previous rotation's old CA is dropped, or any error from reading or
/// writing the files.
pub fn new_authority(dir: &Path) -> Result<ClusterId, ExchangeError> {
    let _held_until_return = files::lock_dir(dir)?;
    let authority = Authority::load(dir)?;
    let path = dir.join(CA_FILE);
    if authority.previous_ca().is_some() {
        return Err(ExchangeError::UnderWay { path });
    }

    // An earlier crash between the two writes below has left a successor in `ca.pem` whose key is lost, and that has
    // signed nothing. Remove any such CA.
    let mut kept = authority.trusted_pem.clone();
    let keyless_cas = authority.cross_signed_successor_cas();
    for unused in &keyless_cas {
        kept = files::pem_without_certificate(&kept, unused);
    }
    if authority.trusted.len() - keyless_cas.len() >= TRUSTED_CAS_MAX {
        return Err(ExchangeError::Full { path });
    }

    // Write the certificate before the key, so that `ca-key.pem` always belongs to a CA in `ca.pem`.
    let (certificate, key) = authority.generate_next_ca()?;
    files::replace_file(&path, PUBLIC_FILE_MODE, &format!("{}\n{}", kept.trim_end(), certificate.pem()))?;
    files::replace_file(&dir.join(CA_KEY_FILE), PRIVATE_FILE_MODE, &key.serialize_pem())?;

    Ok(authority.cluster())
}

/// Finishes a CA rotation: removes the previous CA from `ca.pem` in `dir`. The old file is kept as `ca-before.pem`.
/// Returns the cluster name, which does not change.
///
/// # Errors
/// Returns [`ExchangeError::NotBegun`] if there is no previous CA, or any error from reading or writing the files.
pub fn drop_authority(dir: &Path) -> Result<ClusterId, ExchangeError> {
    let _held_until_return = files::lock_dir(dir)?;
    let authority = Authority::load(dir)?;
    let path = dir.join(CA_FILE);
    let Some(previous) = authority.previous_ca() else { return Err(ExchangeError::NotBegun { path }) };

    files::replace_file(&dir.join(CA_BUNDLE_BACKUP_FILE), PUBLIC_FILE_MODE, &authority.trusted_pem)?;
    let remaining = files::pem_without_certificate(&authority.trusted_pem, previous);
    files::replace_file(&path, PUBLIC_FILE_MODE, &remaining)?;

    Ok(authority.cluster())
}

impl Authority {
    /// Returns the CA that has cross-signed this CA, or `None` if that CA is no longer trusted or there is none.
    fn previous_ca(&self) -> Option<&CertificateDer<'static>> {
        let own = self.own_ca_certificate_info()?;
        self.trusted
            .iter()
            .find(|other| CaCertificateInfo::read(other).is_ok_and(|other| own.is_cross_signed_by(&other)))
    }

    /// Returns the trusted CAs that this CA has cross-signed.
    fn cross_signed_successor_cas(&self) -> Vec<CertificateDer<'static>> {
        let Some(own) = self.own_ca_certificate_info() else { return Vec::new() };
        let is_successor = |other: &&CertificateDer<'_>| {
            CaCertificateInfo::read(other).is_ok_and(|other| other.is_cross_signed_by(&own))
        };
        self.trusted.iter().filter(is_successor).cloned().collect()
    }

    /// Returns this CA's own certificate, parsed. Among the trusted CAs, it is recognized by its key.
    fn own_ca_certificate_info(&self) -> Option<CaCertificateInfo> {
        let key = self.issuer.key().subject_public_key_info();
        self.trusted
            .iter()
            .filter_map(|own| CaCertificateInfo::read(own).ok())
            .find(|own| own.public_key == key)
    }
}

impl Identity {
    /// Returns the chain that is presented in handshakes, leaf first. The chain includes the issuing CA's certificate
    /// if that is cross-signed, for peers that trust only the previous CA.
    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        let mut chain = vec![self.certificate().clone()];
        chain.extend_from_slice(&self.0.intermediates);

        if let Some(issuer) = self.cross_signed_issuer()
            && !self.0.intermediates.contains(issuer)
        {
            chain.push(issuer.clone());
        }
        chain
    }

    /// Returns the trusted CA that has issued this identity's certificate, if that CA is cross-signed.
    fn cross_signed_issuer(&self) -> Option<&CertificateDer<'static>> {
        self.authorities().iter().find(|authority| match CaCertificateInfo::read(authority) {
            Ok(info) => info.is_cross_signed() && info.is_issuer_of(self.certificate()),
            Err(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::{CERT_FILE, CertificateRole, KEY_FILE};
    use super::*;

    fn authority() -> (tempfile::TempDir, ClusterId) {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new().unwrap();
        authority.save(dir.path()).unwrap();
        (dir, authority.cluster())
    }

    fn trusted(dir: &Path) -> usize {
        files::read_trusted_cas(&dir.join(CA_FILE)).unwrap().len()
    }

    #[test]
    fn the_cluster_id_survives_ca_rotations() {
        let (dir, cluster) = authority();
        let dir = dir.path();
        for round in 0..3 {
            assert_eq!(new_authority(dir).unwrap(), cluster);
            let identity = Authority::load(dir).unwrap().issue(&CertificateRole::Node(1)).unwrap();
            assert_eq!(
                (identity.cluster(), identity.chain().len(), trusted(dir)),
                (cluster, 2, 2),
                "{round}"
            );
            assert_eq!(drop_authority(dir).unwrap(), cluster);
            let identity = Authority::load(dir).unwrap().issue(&CertificateRole::Node(1)).unwrap();
            assert_eq!((identity.cluster(), trusted(dir)), (cluster, 1), "{round}");
        }
    }

    #[test]
    fn ca_rotation_steps_in_the_wrong_order_are_refused_and_change_no_file() {
        let (dir, _) = authority();
        let dir = dir.path();
        let files = || [CA_FILE, CA_KEY_FILE].map(|file| fs::read(dir.join(file)).unwrap());
        let before = files();
        assert!(matches!(drop_authority(dir), Err(ExchangeError::NotBegun { .. })));
        assert_eq!(files(), before);
        new_authority(dir).unwrap();
        let during = files();
        assert!(matches!(new_authority(dir), Err(ExchangeError::UnderWay { .. })));
        assert_eq!(files(), during);
        drop_authority(dir).unwrap();
        assert_eq!(fs::read(dir.join(CA_BUNDLE_BACKUP_FILE)).unwrap(), during[0], "a step back is possible");
        assert!(matches!(drop_authority(dir), Err(ExchangeError::NotBegun { .. })));
    }

    /// As after a kill between the writes of the two files, or a copy of only one.
    #[test]
    fn an_interrupted_ca_rotation_can_be_started_again() {
        let (dir, cluster) = authority();
        let dir = dir.path();
        let key = fs::read(dir.join(CA_KEY_FILE)).unwrap();
        for _ in 0..5 {
            new_authority(dir).unwrap();
            fs::write(dir.join(CA_KEY_FILE), &key).unwrap();
            assert!(matches!(drop_authority(dir), Err(ExchangeError::NotBegun { .. })));
            assert_eq!(Authority::load(dir).unwrap().cluster(), cluster, "the old CA still signs");
        }
        new_authority(dir).unwrap();
        assert_eq!(trusted(dir), 2);
    }

    #[test]
    fn a_ca_rotation_keeps_unrelated_trusted_cas() {
        let (dir, _) = authority();
        let path = dir.path().join(CA_FILE);
        for others in 1..TRUSTED_CAS_MAX {
            let other = Authority::new().unwrap().trusted_pem;
            fs::write(&path, fs::read_to_string(&path).unwrap() + &other).unwrap();
            let count = trusted(dir.path());
            assert_eq!(count, others + 1);
        }
        assert!(matches!(new_authority(dir.path()), Err(ExchangeError::Full { .. })));
        let last = files::read_trusted_cas(&path).unwrap().pop().unwrap();
        fs::write(&path, files::pem_without_certificate(&fs::read_to_string(&path).unwrap(), &last)).unwrap();
        new_authority(dir.path()).unwrap();
        drop_authority(dir.path()).unwrap();
        assert_eq!(trusted(dir.path()), TRUSTED_CAS_MAX - 1);
    }

    #[test]
    fn a_ca_rotation_names_a_missing_damaged_or_foreign_file() {
        let (dir, _) = authority();
        let (other, _) = authority();
        let node = tempfile::tempdir().unwrap();
        Authority::load(dir.path())
            .unwrap()
            .issue_to(&CertificateRole::Node(1), &node.path().join("1"))
            .unwrap();
        let error_text = |dir: &Path| {
            let refused = [new_authority(dir).unwrap_err(), drop_authority(dir).unwrap_err()];
            assert_eq!(refused[0].to_string(), refused[1].to_string());
            refused[0].to_string()
        };
        assert!(error_text(&node.path().join("1")).contains(CA_KEY_FILE));
        assert!(error_text(&node.path().join("nowhere")).contains("nowhere"));
        assert!([CERT_FILE, KEY_FILE].iter().all(|file| node.path().join("1").join(file).exists()));

        fs::copy(other.path().join(CA_KEY_FILE), dir.path().join(CA_KEY_FILE)).unwrap();
        assert!(error_text(dir.path()).contains("it is not the key of"), "{}", error_text(dir.path()));
        fs::copy(other.path().join(CA_FILE), dir.path().join(CA_FILE)).unwrap();
        let ca = fs::read(dir.path().join(CA_FILE)).unwrap();
        fs::write(dir.path().join(CA_FILE), &ca[..ca.len() / 2]).unwrap();
        assert!(error_text(dir.path()).contains(CA_FILE), "{}", error_text(dir.path()));
        fs::remove_file(dir.path().join(CA_FILE)).unwrap();
        assert!(error_text(dir.path()).contains(CA_FILE), "{}", error_text(dir.path()));
    }
}
