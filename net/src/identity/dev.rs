//! The development identity, which lets a user run nodes and clients on one machine without setting up certificates.
//!
//! Each user has one CA, which is created on first use. Its certificates are valid for loopback addresses only. The
//! files lie in a directory that only this user may enter:
//!
//! ```text
//! authority/   the CA and its key
//! node-<id>/   the certificate and key of each node that has run
//! lock         locked while a subdirectory is being created
//! ```
//!
//! A node's key is stored, because secrets that are derived from it must survive a restart. A client's key exists only
//! in memory.
//!
//! Several nodes may start at once. Each subdirectory is therefore filled under the lock, and then published by a
//! rename. A killed process leaves nothing half written, and readers need neither the lock nor free disk space.
//!
//! The directory is never placed among temporary files, because cleaning those up would make a running cluster
//! unreachable.

use std::env;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use raftmap_process::ParentOnly;

use super::files::{self, current_uid, identity_io_error};
use super::{Authority, CertificateRole, Identity, IdentityError};

/// The permissions of the identity's directory: access for its owner only.
const DEV_DIR_MODE: u32 = 0o700;
/// The name of the subdirectory that holds the CA.
const DEV_AUTHORITY_DIR_NAME: &str = "authority";
/// The name of the identity's directory when it is stored next to the data directory.
const DEV_DIR_NAME_BESIDE_DATA: &str = "dev-identity";
/// The name under which a subdirectory is filled before its rename. A leftover is deleted without a check, so the name
/// must be one that no user would choose.
const STAGING_DIR_NAME: &str = ".raftmap-new";

/// Returns whether `addr` is a loopback address, the only kind for which the development identity is valid.
pub fn is_loopback(addr: SocketAddr) -> bool {
    addr.ip().to_canonical().is_loopback()
}

/// Returns this user's development identity for `role`, and creates it if needed. It can only connect to loopback
/// addresses.
///
/// It is stored in `RAFTMAP_DEV_DIR`, or else in `raftmap/dev` under `XDG_STATE_HOME` or `~/.local/state`. The home directory is
/// `HOME` or, if that is unset, the one in the system's user database.
///
/// # Errors
/// Returns an [`IdentityError`] if the directory belongs to another user, is accessible to other users, or cannot be
/// created.
pub fn dev_identity(role: &CertificateRole) -> Result<Identity, IdentityError> {
    dev_identity_in(&dev_certificates_dir()?, role)
}

/// Returns the development identity like [`dev_identity`], for a node with the data directory `data`.
///
/// If the user has no writable directory, as in many containers, the identity is stored in `dev-identity` next to
/// `data`. All nodes whose data is there share it, and commands find it if `RAFTMAP_DEV_DIR` points to it.
///
/// # Errors
/// Fails in the same cases as [`dev_identity`].
pub fn dev_identity_beside(data: &Path, role: &CertificateRole) -> Result<Identity, IdentityError> {
    let no_directory = match dev_certificates_dir() {
        Ok(dir) => return dev_identity_in(&dir, role),
        Err(no_directory) => no_directory,
    };

    // A directory that the user has chosen gets no fallback.
    if path_from_env("RAFTMAP_DEV_DIR").is_some() {
        return Err(no_directory);
    }

    // Use a directory beside `data` if one can be made that is private to this user, and otherwise one inside `data`.
    let data = std::path::absolute(data).map_err(|source| identity_io_error("find", data, source))?;
    let dir = match data.parent().map(|parent| parent.join(DEV_DIR_NAME_BESIDE_DATA)) {
        Some(beside) if make_private_dir(&beside).is_ok() => beside,
        _ => data.join(DEV_DIR_NAME_BESIDE_DATA),
    };
    files::make_dir(&dir)?;

    tracing::warn!(
        dir = %dir.display(),
        "there is no home directory: the development identity is kept here; for commands, set RAFTMAP_DEV_DIR to it"
    );
    dev_identity_in(&dir, role)
}

/// Returns the development identity for `role` that is kept in `dir`, which must be private to this user.
pub(super) fn dev_identity_in(dir: &Path, role: &CertificateRole) -> Result<Identity, IdentityError> {
    check_private_dir(dir, current_uid())?;

    open_dev_identity(dir, role).map_err(|error| match error {
        IdentityError::Malformed { path, what, why } => {
            let why = format!("{why}; a development identity is recreated when {} is removed", dir.display());
            IdentityError::Malformed { path, what, why }
        }
        other => other,
    })
}

/// Loads the CA in `dir` and an identity for `role`, and creates whichever of them is missing.
fn open_dev_identity(dir: &Path, role: &CertificateRole) -> Result<Identity, IdentityError> {
    let authority_dir = dir.join(DEV_AUTHORITY_DIR_NAME);
    populate_once(dir, &authority_dir, |new| Authority::new()?.save(new))?;
    let authority = Authority::load(&authority_dir)?;

    let identity = match role {
        CertificateRole::Client(_) => authority.issue(role)?,
        CertificateRole::Node(id) => {
            let node_dir = dir.join(format!("node-{id}"));
            populate_once(dir, &node_dir, |new| authority.issue_to(role, new))?;
            Identity::load_as(&node_dir, role)?
        }
    };
    Ok(identity.restricted_to_loopback())
}

/// Creates the subdirectory `place` of `dir`, unless it exists: `fill` writes a staging directory, which is then
/// renamed. Only one of several racing processes does so.
fn populate_once(
    dir: &Path,
    place: &Path,
    fill: impl FnOnce(&Path) -> Result<(), IdentityError>,
) -> Result<(), IdentityError> {
    if place.exists() {
        return Ok(());
    }

    // Another process may have created the directory while this process waited for the lock.
    let _held_until_return = lock_dev_dir(dir)?;
    if place.exists() {
        return Ok(());
    }

    // A killed process may have left a staging directory.
    let staging = dir.join(STAGING_DIR_NAME);
    if staging.exists() {
        fs::remove_dir_all(&staging).map_err(|source| identity_io_error("remove", &staging, source))?;
    }

    fill(&staging)?;
    fs::rename(&staging, place).map_err(|source| identity_io_error("rename", &staging, source))?;
    files::sync_dir_and_parent(dir)
}

/// Waits for the lock on the identity's directory, which is held until the returned file is dropped.
fn lock_dev_dir(dir: &Path) -> Result<ParentOnly<File>, IdentityError> {
    let path = dir.join("lock");
    let file = ParentOnly::open(|| {
        OpenOptions::new().create(true).truncate(false).write(true).mode(files::PRIVATE_FILE_MODE).open(&path)
    })
    .map_err(|source| identity_io_error("open", &path, source))?;
    files::lock_file(file, &path)
}

/// Creates `dir` if it is missing, and checks that it is private to this user.
fn make_private_dir(dir: &Path) -> Result<(), IdentityError> {
    files::make_dir(dir)?;
    check_private_dir(dir, current_uid())
}

/// Checks that `dir` belongs to `user` and is closed to others. Another user who owned the directory could swap the CA,
/// and one who could read it could impersonate any node.
fn check_private_dir(dir: &Path, user: u32) -> Result<(), IdentityError> {
    let owner = fs::metadata(dir).map_err(|source| identity_io_error("read", dir, source))?.uid();
    if owner != user {
        return Err(IdentityError::Owner { path: dir.into(), owner, user });
    }
    files::check_permissions(dir, DEV_DIR_MODE)
}

/// Locates the development identity's directory and creates it.
fn dev_certificates_dir() -> Result<PathBuf, IdentityError> {
    if let Some(dir) = path_from_env("RAFTMAP_DEV_DIR") {
        files::make_dir(&dir)?;
        return Ok(dir);
    }

    let Some(state_dir) = user_state_dir() else {
        return Err(no_dev_dir_error(Path::new("~/.local/state"), &"this user has no home directory"));
    };

    let dir = state_dir.join("raftmap/dev");
    match files::make_dir(&dir) {
        Ok(()) => Ok(dir),
        Err(IdentityError::Io { source, .. }) => Err(no_dev_dir_error(&dir, &source)),
        Err(other) => Err(other),
    }
}

/// Returns the directory in which this user's programs keep their state, or `None` if the user has none.
fn user_state_dir() -> Option<PathBuf> {
    if let Some(dir) = path_from_env("XDG_STATE_HOME") {
        return Some(dir);
    }

    // A system service has no HOME, but its user has a home directory, where commands look too. A missing home
    // directory, such as Debian's /nonexistent, is intentional: do not create it, although root could.
    let home = env::home_dir().filter(|home| home.exists())?;
    Some(home.join(".local/state"))
}

/// Returns the error for a development identity that cannot be kept in `dir`, with advice.
fn no_dev_dir_error(dir: &Path, why: &dyn std::fmt::Display) -> IdentityError {
    let advice =
        format!("{why}; set RAFTMAP_DEV_DIR to a directory of your own that lasts, or name an identity");
    identity_io_error(
        "make the development identity in",
        dir,
        std::io::Error::new(ErrorKind::NotFound, advice),
    )
}

/// Returns the path in an environment variable. An empty value counts as unset.
fn path_from_env(name: &str) -> Option<PathBuf> {
    env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::thread;
    use std::time::Duration;

    use bytes::Bytes;
    use tokio::runtime::Handle;

    use super::*;
    use crate::{ClientEndpoint, NodeConnectError, ReplyHandler, TransportLimits};

    fn own_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(DEV_DIR_MODE)).unwrap();
        dir
    }

    #[test]
    fn concurrent_starts_create_one_development_ca() {
        for _ in 0..5 {
            let dir = own_dir();
            let identities: Vec<Identity> = thread::scope(|scope| {
                let start = |id| {
                    scope.spawn({
                        let dir = dir.path();
                        move || dev_identity_in(dir, &CertificateRole::Node(id)).unwrap()
                    })
                };
                let starts: Vec<_> = [1, 2, 3, 1, 2, 3].map(start).into_iter().collect();
                starts.into_iter().map(|start| start.join().unwrap()).collect()
            });
            assert!(identities.iter().all(|identity| identity.authorities() == identities[0].authorities()));
            assert_eq!(identities[0].fingerprint(), identities[3].fingerprint(), "one key for node 1");
        }
    }

    #[test]
    fn a_development_identity_keeps_its_key_despite_a_leftover_staging_directory() {
        let dir = own_dir();
        let first = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap();
        fs::create_dir(dir.path().join(STAGING_DIR_NAME)).unwrap();
        fs::write(dir.path().join(STAGING_DIR_NAME).join("key.pem"), "half").unwrap();
        dev_identity_in(dir.path(), &CertificateRole::Node(2)).unwrap();
        let again = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap();
        assert_eq!(first.derived_secret("x"), again.derived_secret("x"));
        let client = dev_identity_in(dir.path(), &CertificateRole::Client("c".into())).unwrap();
        assert_eq!(client.cluster(), first.cluster());
    }

    /// A home directory may be read-only, for instance in an image.
    #[test]
    fn an_existing_development_identity_is_loaded_without_writing_a_file() {
        let dir = own_dir();
        let made = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap();
        fs::remove_file(dir.path().join("lock")).unwrap();
        let found = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap();
        assert_eq!(found.fingerprint(), made.fingerprint());
        assert!(!dir.path().join("lock").exists(), "a file was made");
    }

    /// No log depends on the development identity: a log opens under any such identity.
    #[test]
    fn the_error_for_a_damaged_development_identity_advises_removing_its_directory() {
        let dir = own_dir();
        dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap();
        fs::write(dir.path().join("authority/ca.pem"), "").unwrap();
        let refusal = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap_err().to_string();
        assert!(refusal.contains(&format!("when {} is removed", dir.path().display())), "{refusal}");
    }

    struct IgnoreReplies;

    impl ReplyHandler for IgnoreReplies {
        fn reply(&mut self, _payload: Bytes) {}

        fn closed(&mut self, _reason: String) {}
    }

    #[tokio::test]
    async fn the_development_identity_is_refused_for_non_loopback_addresses() {
        let dir = own_dir();
        let far = "192.0.2.1:7001".parse().unwrap();
        for role in [CertificateRole::Node(1), CertificateRole::Client("c".into())] {
            let identity = dev_identity_in(dir.path(), &role).unwrap();
            assert_eq!(identity.check_address_allowed("127.0.0.1:7001".parse().unwrap()), Ok(()));
            let endpoint =
                ClientEndpoint::new(identity, TransportLimits::default(), &Handle::current()).unwrap();
            let hello = Bytes::from_static(b"hello");
            let refusal =
                endpoint.connect(far, hello, IgnoreReplies, Duration::from_millis(100)).await.unwrap_err();
            assert!(matches!(refusal, NodeConnectError::OutOfReach(_)), "{refusal}");
        }
    }

    #[test]
    fn an_identity_directory_with_open_permissions_or_another_owner_is_refused() {
        let dir = own_dir();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o750)).unwrap();
        let refusal = dev_identity_in(dir.path(), &CertificateRole::Node(1)).unwrap_err();
        assert!(
            matches!(refusal, IdentityError::Permissions { mode: 0o750, wanted: 0o700, .. }),
            "{refusal}"
        );
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o700)).unwrap();
        let user = current_uid();
        let refusal = check_private_dir(dir.path(), user + 1).unwrap_err();
        assert!(matches!(refusal, IdentityError::Owner { owner, .. } if owner == user), "{refusal}");
    }

    #[test]
    fn only_loopback_addresses_count_as_loopback_also_when_ipv4_mapped() {
        for (addr, expected) in [
            ("127.0.0.1:1", true),
            ("127.8.8.8:1", true),
            ("[::1]:1", true),
            ("[::ffff:127.0.0.1]:1", true),
            ("0.0.0.0:1", false),
            ("10.0.0.1:1", false),
            ("[::]:1", false),
        ] {
            assert_eq!(is_loopback(addr.parse().unwrap()), expected, "{addr}");
        }
    }
}
