//! Reads and writes the files of identities: certificates, private keys and lists of trusted CAs, all in PEM.
//!
//! The rest of `identity` reaches the disk through these helpers, which keep to four rules:
//!
//! - A private key is written for its owner only, and is refused if other users can read it.
//! - No file is overwritten in place. A file is either a new file, or replaced by a rename.
//! - Files are opened as [`ParentOnly`], so that a forked child keeps neither a descriptor nor a lock.
//! - An error never quotes a key, not even one that was passed in place of a path.

use std::borrow::Cow;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use raftmap_process::ParentOnly;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{
    CA_FILE, CERT_FILE, IdentityError, KEY_FILE, malformed_file_error, name, pem, unusable_file_error,
};

/// The most bytes that are read from a file. Even a bundle of all public CAs is smaller.
const PEM_FILE_BYTES_MAX: u64 = 1 << 20;
/// The most CAs that are trusted at once. Replacing a CA needs two, and the rest allows for a change of plan.
pub(super) const TRUSTED_CAS_MAX: usize = 4;
/// The most certificates that are read from `cert.pem`. A longer chain would not verify.
const CERTIFICATE_CHAIN_MAX: usize = 8;

/// The permissions of a private key: only its owner may read it.
pub(super) const PRIVATE_FILE_MODE: u32 = 0o600;
/// The permissions of a certificate: anyone may read it.
pub(super) const PUBLIC_FILE_MODE: u32 = 0o644;
/// The permissions of a new directory: only its owner may enter it.
const PRIVATE_DIR_MODE: u32 = 0o700;

/// The bits of a file's mode that are permissions, as opposed to the file's type.
const PERMISSION_BITS: u32 = 0o7777;
const OWNER_WRITE_BIT: u32 = 0o200;
const GROUP_READ_BIT: u32 = 0o040;
const GROUP_AND_OTHERS_BITS: u32 = 0o077;

/// The user id of root.
const ROOT_UID: u32 = 0;

/// The name of the CA bundle in a TLS Secret of Kubernetes.
const KUBERNETES_CA_FILE: &str = "ca.crt";
/// The name of the certificate in a TLS Secret of Kubernetes.
pub(super) const KUBERNETES_CERT_FILE: &str = "tls.crt";
/// The name of the private key in a TLS Secret of Kubernetes.
const KUBERNETES_KEY_FILE: &str = "tls.key";

/// The `.gitignore` of a new identity. It names each file, because the directory may also hold the user's own files.
const GIT_IGNORE_TEXT: &str = "\
# Written by raftmap: a key must not be committed.
/ca.pem
/ca-before.pem
/ca-key.pem
/cert.pem
/key.pem
/*.raftmap-new
";

/// Opens a file or directory for reading. A forked child does not keep it, nor a lock on it.
pub(super) fn open_file(path: &Path) -> std::io::Result<ParentOnly<fs::File>> {
    ParentOnly::open(|| fs::File::open(path))
}

/// Creates a file with the permissions `mode`, writes `content` and syncs it. Returns [`IdentityError::Exists`] if the
/// file exists.
pub(super) fn write_new_file(path: &Path, mode: u32, content: &str) -> Result<(), IdentityError> {
    let written = ParentOnly::open(|| OpenOptions::new().write(true).create_new(true).mode(mode).open(path))
        .and_then(|mut file| file.write_all(content.as_bytes()).and_then(|()| file.sync_all()));
    written.map_err(|source| match source.kind() {
        ErrorKind::AlreadyExists => IdentityError::Exists { path: path.into() },
        _ => identity_io_error("write", path, source),
    })
}

/// Replaces a file atomically and durably.
pub(super) fn replace_file(path: &Path, mode: u32, content: &str) -> Result<(), IdentityError> {
    // The plain extension `new` is avoided, because the user may keep the next certificate under that name.
    let staging = path.with_extension("raftmap-new");

    // A killed process may have left the staging file.
    let removed = fs::remove_file(&staging);
    if let Err(source) = removed
        && source.kind() != ErrorKind::NotFound
    {
        return Err(identity_io_error("remove", &staging, source));
    }

    write_new_file(&staging, mode, content)?;
    fs::rename(&staging, path).map_err(|source| identity_io_error("replace", path, source))?;

    match path.parent() {
        Some(dir) => sync_dir_and_parent(dir),
        None => Ok(()),
    }
}

/// Locks `dir` against concurrent changes until the returned file is dropped.
pub(super) fn lock_dir(dir: &Path) -> Result<ParentOnly<fs::File>, IdentityError> {
    lock_file(open_file(dir).map_err(|source| identity_io_error("open", dir, source))?, dir)
}

/// Waits for an exclusive lock on `file`, held until the returned file is dropped.
pub(super) fn lock_file(
    file: ParentOnly<fs::File>,
    path: &Path,
) -> Result<ParentOnly<fs::File>, IdentityError> {
    fs2::FileExt::lock_exclusive(&*file).map_err(|source| identity_io_error("lock", path, source))?;
    Ok(file)
}

/// Fails if any of `files` exists. Called before the first write, so that no partial identity is left.
pub(super) fn ensure_absent(dir: &Path, files: &[&str]) -> Result<(), IdentityError> {
    match files.iter().map(|file| dir.join(file)).find(|path| path.exists()) {
        Some(path) => Err(IdentityError::Exists { path }),
        None => Ok(()),
    }
}

/// Keeps the files of an identity in `dir` out of any Git repository around it. An existing `.gitignore` is left as it is.
pub(super) fn exclude_from_git(dir: &Path) -> Result<(), IdentityError> {
    match write_new_file(&dir.join(".gitignore"), PUBLIC_FILE_MODE, GIT_IGNORE_TEXT) {
        Err(IdentityError::Exists { .. }) => Ok(()),
        written => written,
    }
}

/// Creates a directory and its parents with mode 0700. An existing directory is left unchanged.
pub(super) fn make_dir(dir: &Path) -> Result<(), IdentityError> {
    DirBuilder::new()
        .recursive(true)
        .mode(PRIVATE_DIR_MODE)
        .create(dir)
        .map_err(|source| identity_io_error("make", dir, source))
}

/// The paths of the three files of an identity.
pub(super) struct IdentityPaths {
    /// The bundle of trusted CAs.
    pub(super) ca: PathBuf,
    /// The certificate, and any intermediate CAs.
    pub(super) certificate: PathBuf,
    /// The certificate's private key.
    pub(super) key: PathBuf,
}

/// Returns the paths of the identity in `dir`. The names of Kubernetes are used if the directory has a `tls.crt` and
/// no `cert.pem`.
pub(super) fn identity_file_paths(dir: &Path) -> IdentityPaths {
    let is_kubernetes = !dir.join(CERT_FILE).exists() && dir.join(KUBERNETES_CERT_FILE).exists();
    if is_kubernetes {
        return IdentityPaths {
            ca: dir.join(KUBERNETES_CA_FILE),
            certificate: dir.join(KUBERNETES_CERT_FILE),
            key: dir.join(KUBERNETES_KEY_FILE),
        };
    }

    IdentityPaths { ca: dir.join(CA_FILE), certificate: dir.join(CERT_FILE), key: dir.join(KEY_FILE) }
}

/// Reads the first `most` certificates in a file. Fails if there is none.
pub(super) fn read_certificates(
    path: &Path,
    most: usize,
) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    pem::parse_certificates(&read_pem_text(path)?, most)
        .map_err(|why| malformed_file_error(path, "certificate", why.into()))
}

/// Reads a certificate file. Returns the leaf, which is the certificate that names a node or client and may be at any
/// position, and then the other certificates.
pub(super) fn read_certificate_chain(
    path: &Path,
) -> Result<(CertificateDer<'static>, Vec<CertificateDer<'static>>), IdentityError> {
    let mut chain = read_certificates(path, CERTIFICATE_CHAIN_MAX)?;
    let leaf_at = chain.iter().position(|found| name::read_name_and_fingerprint(found).is_ok());
    // If there is no leaf, check the first certificate, to explain what it lacks. The chain is never empty.
    let certificate = chain.remove(leaf_at.unwrap_or(0));

    let needed = "it needs exactly one URI among its alternative names: raftmap://CLUSTER/node/ID or raftmap://CLUSTER/client/NAME";
    name::read_name_and_fingerprint(&certificate)
        .map_err(|why| unusable_file_error(path, "certificate", format!("{why}; {needed}")))?;

    Ok((certificate, chain))
}

/// Reads the first [`TRUSTED_CAS_MAX`] CA certificates in a file, and ignores the rest. Fails if there is none.
pub(super) fn read_trusted_cas(path: &Path) -> Result<Vec<CertificateDer<'static>>, IdentityError> {
    read_certificates(path, TRUSTED_CAS_MAX)
}

/// Returns the certificates in `text` as PEM, without the certificate `unwanted`.
pub(super) fn pem_without_certificate(text: &str, unwanted: &CertificateDer<'_>) -> String {
    pem::select_certificates(text, |found| found != unwanted)
}

/// Reads a private key. Fails if its permissions are too open.
pub(super) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, IdentityError> {
    check_permissions(path, PRIVATE_FILE_MODE)?;
    pem::parse_private_key(&read_pem_text(path)?)
        .map_err(|why| unusable_file_error(path, "private key", why.into()))
}

/// Rejects a file or directory that is open to other users. `wanted` is the mode that the error recommends.
pub(super) fn check_permissions(path: &Path, wanted: u32) -> Result<(), IdentityError> {
    let metadata = fs::metadata(path).map_err(|source| identity_io_error("read", path, source))?;
    let mode = metadata.mode() & PERMISSION_BITS;
    if has_private_permissions(mode, metadata.uid(), current_uid()) {
        return Ok(());
    }

    Err(IdentityError::Permissions { path: path.into(), mode, wanted })
}

/// Returns whether a file of `owner` with the permissions `mode` is private enough for a process of `user`.
///
/// Normally the group and others may have no permission at all. The group may read the file if root owns it and this
/// process cannot write it: that is a mounted secret, or a key provided for one service.
fn has_private_permissions(mode: u32, owner: u32, user: u32) -> bool {
    let is_own_writable_file = user == ROOT_UID && mode & OWNER_WRITE_BIT != 0;
    let group_may_read = owner == ROOT_UID && !is_own_writable_file;

    let forbidden =
        if group_may_read { GROUP_AND_OTHERS_BITS & !GROUP_READ_BIT } else { GROUP_AND_OTHERS_BITS };
    mode & forbidden == 0
}

/// Returns the effective user id of this process.
pub(super) fn current_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Fsyncs `dir` and its parent: a node whose identity is lost in a power cut cannot connect.
pub(super) fn sync_dir_and_parent(dir: &Path) -> Result<(), IdentityError> {
    let sync = |dir: &Path| open_file(dir).and_then(|dir| dir.sync_all());
    sync(dir).map_err(|source| identity_io_error("sync", dir, source))?;

    // The parent may belong to another user and be unreadable, so a failure there is ignored.
    let _as_far_as_allowed = dir.parent().map(sync);
    Ok(())
}

/// Returns the error for a failed `action` on `path`, which is a verb such as "read".
pub(super) fn identity_io_error(action: &'static str, path: &Path, source: std::io::Error) -> IdentityError {
    IdentityError::Io { action, path: path_without_keys(path), source }
}

/// Returns the path as an error may hold it. A program may have passed the content of a key in place of its path.
pub(super) fn path_without_keys(path: &Path) -> PathBuf {
    match pem::hide_private_keys(&path.to_string_lossy()) {
        Cow::Borrowed(_) => path.into(),
        Cow::Owned(hidden) => hidden.into(),
    }
}

/// Returns the error for a file that cannot be opened. If this user may not read the file, the error names its owner.
fn open_error(path: &Path, source: std::io::Error) -> IdentityError {
    let owner = match fs::metadata(path) {
        Ok(metadata) if source.kind() == ErrorKind::PermissionDenied => metadata.uid(),
        _ => return identity_io_error("open", path, source),
    };

    let why = format!(
        "{source}; it belongs to user {owner}, and this process runs as user {}: change its owner or mode; on Kubernetes, give \
         the pod an fsGroup",
        current_uid()
    );
    identity_io_error("open", path, std::io::Error::new(source.kind(), why))
}

/// Reads the text of a PEM file. Removes the byte order mark that some editors add, from each of several joined files.
pub(super) fn read_pem_text(path: &Path) -> Result<String, IdentityError> {
    let mut content = Vec::new();
    // The file may be a named pipe, whose open waits for its writer.
    let file = ParentOnly::adopt(fs::File::open(path).map_err(|source| open_error(path, source))?);
    file.take(PEM_FILE_BYTES_MAX)
        .read_to_end(&mut content)
        .map_err(|source| identity_io_error("read", path, source))?;

    // UTF-8 text has no zero bytes.
    if content.contains(&0) {
        let why = "it is DER, PKCS #12 or UTF-16; convert it with openssl, or save it as UTF-8";
        return Err(unusable_file_error(path, "PEM text", why.into()));
    }

    Ok(String::from_utf8_lossy(&content).replace('\u{feff}', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_readable_key_is_accepted_only_if_root_owns_it() {
        let app = 1000;
        let other = 1001;
        for (mode, owner, user, closed) in [
            (0o600, app, app, true),
            (0o640, app, app, false),
            (0o440, other, app, false),
            // A Kubernetes secret: alone, with `fsGroup`, and mounted world-readable.
            (0o400, ROOT_UID, ROOT_UID, true),
            (0o440, ROOT_UID, app, true),
            (0o440, ROOT_UID, ROOT_UID, true),
            (0o444, ROOT_UID, app, false),
            // A key for one service, as Debian's `ssl-cert` has them.
            (0o640, ROOT_UID, app, true),
            (0o660, ROOT_UID, app, false),
            (0o640, ROOT_UID, ROOT_UID, false),
        ] {
            assert_eq!(
                has_private_permissions(mode, owner, user),
                closed,
                "{mode:04o} of {owner} for {user}"
            );
        }
    }
}
