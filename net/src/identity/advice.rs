//! Explains why a directory is not a usable identity.
//!
//! An identity's directory has one of two layouts. The cluster's *secret* holds `ca.pem` and `ca-key.pem`. A
//! *certificate directory* holds `ca.pem`, `cert.pem` and `key.pem`.
//!
//! Loading fails at the first missing file, and that file may belong to a layout that the user has never seen. For
//! example, a secret without its key looks like a certificate directory without `key.pem`. After a failure, this module
//! therefore looks at the whole directory, works out which layout was meant, and rewrites the error to say what to do.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use raftmap_process::without_forks;

use super::files::{self, identity_io_error};
use super::{CA_FILE, CA_KEY_FILE, IdentityError, secret};

// Sentences that the errors below share.
const BOTH_LAYOUTS: &str = "an identity is the directory of the cluster's secret, with ca.pem and ca-key.pem, or a \
                            directory with ca.pem, cert.pem and key.pem";
const IF_SECRET_IS_LOST: &str = "if no copy of the secret is left, make a new one for all members with `cluster::authority_for` and a data directory";
const IF_CERTIFICATE_IS_LOST: &str = "a new certificate can be issued from the secret with `net::identity`";

/// The most entries of a directory that are searched for a nested identity.
const SEARCHED_ENTRIES_MAX: usize = 100;

/// Adds advice to an error from loading `dir` as a certificate directory.
pub(super) fn explain_certificate_error(dir: &Path, error: IdentityError) -> IdentityError {
    explain(dir, error, IF_CERTIFICATE_IS_LOST)
}

/// Adds advice to an error from loading `dir` as the secret.
pub(super) fn explain_secret_error(dir: &Path, error: IdentityError) -> IdentityError {
    if has_certificate_files(dir) && !dir.join(CA_KEY_FILE).exists() {
        // The user has given a certificate directory where only the secret will do.
        let why = "the directory has a certificate, which cannot issue others; name the cluster's secret";
        return missing_file_error(&dir.join(CA_KEY_FILE), why.into());
    }

    explain(dir, error, IF_SECRET_IS_LOST)
}

/// Adds advice to `error`. `if_lost` says what to do if no intact copy of the directory is left.
fn explain(dir: &Path, error: IdentityError, if_lost: &str) -> IdentityError {
    match error {
        IdentityError::Malformed { path, what, why } => {
            IdentityError::Malformed { path, what, why: format!("{why}; {if_lost}") }
        }
        IdentityError::Io { path, source, action } => {
            // The entry `.` can be reached only in a directory that exists and that this user may enter.
            if let Err(cause) = dir.join(".").metadata() {
                return unusable_directory_error(dir, &cause);
            }

            match source.kind() {
                ErrorKind::NotFound => incomplete_directory_error(dir, &path, if_lost),
                _ => IdentityError::Io { path, source, action },
            }
        }
        other => other,
    }
}

/// Returns the error for a `dir` that is missing, is not a directory, or may not be entered.
fn unusable_directory_error(dir: &Path, cause: &io::Error) -> IdentityError {
    let why = match cause.kind() {
        ErrorKind::PermissionDenied => {
            format!("{cause}; let user {} enter the directory", files::current_uid())
        }
        ErrorKind::NotADirectory => format!("it is a file; {BOTH_LAYOUTS}"),
        _ => format!("{cause}; {BOTH_LAYOUTS}"),
    };
    identity_io_error("read the identity in", dir, io::Error::new(cause.kind(), why))
}

/// Returns the error for a directory in which loading did not find the file `missing`.
fn incomplete_directory_error(dir: &Path, missing: &Path, if_lost: &str) -> IdentityError {
    // A certificate or its key shows that a certificate directory was meant, so `missing` is the right file to name.
    if has_certificate_files(dir) && !secret::is_secret(dir) {
        let why = format!(
            "the file is missing, and a certificate directory needs ca.pem, cert.pem and key.pem; copy it again; {if_lost}"
        );
        return missing_file_error(missing, why);
    }

    // A recursive copy to a directory that exists already puts the files one level deeper.
    if let Some(nested) = find_nested_identity(dir) {
        return no_identity_error(
            dir,
            format!(
                "the files are one level deeper, as in {}; name that directory, or move its files up; {BOTH_LAYOUTS}",
                nested.display()
            ),
        );
    }

    // Otherwise the secret was meant. Name the file that the secret lacks.
    let absent = if dir.join(CA_FILE).exists() {
        CA_KEY_FILE
    } else if dir.join(CA_KEY_FILE).exists() {
        CA_FILE
    } else {
        return no_identity_error(dir, format!("it has none of the files; {BOTH_LAYOUTS}"));
    };

    let why = format!(
        "the file is missing; {BOTH_LAYOUTS}; copy the directory again, as a user who may read all of it; {IF_SECRET_IS_LOST}"
    );
    missing_file_error(&dir.join(absent), why)
}

/// Returns the error for a `dir` that holds no identity at all, with the explanation `why`.
fn no_identity_error(dir: &Path, why: String) -> IdentityError {
    identity_io_error("read the identity in", dir, io::Error::new(ErrorKind::NotFound, why))
}

/// Returns the error for the missing file `path`, with the explanation `why`.
fn missing_file_error(path: &Path, why: String) -> IdentityError {
    identity_io_error("read", path, io::Error::new(ErrorKind::NotFound, why))
}

/// Returns whether `dir` has a certificate or a certificate's key, if only as a dangling link.
fn has_certificate_files(dir: &Path) -> bool {
    let paths = files::identity_file_paths(dir);
    paths.certificate.symlink_metadata().is_ok() || paths.key.symlink_metadata().is_ok()
}

/// Returns the first subdirectory, by name, that holds a secret or a certificate.
fn find_nested_identity(dir: &Path) -> Option<PathBuf> {
    let entries: Vec<PathBuf> = without_forks(|| {
        let entries = dir.read_dir().into_iter().flatten().take(SEARCHED_ENTRIES_MAX).flatten();
        entries.map(|entry| entry.path()).collect()
    });
    entries.into_iter().filter(|nested| secret::is_secret(nested) || has_certificate_files(nested)).min()
}
