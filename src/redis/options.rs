//! The options of the Redis listener, and the loading of the TLS files and the password that they name.
//!
//! The protocol gives a client access to every key of the listener, so an address that other machines can reach is
//! refused unless it is protected. An unprotected listener on loopback admits only this process's user and root. The
//! password is kept only as hashes.

use std::io::{self, BufRead, Read};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use raftmap_net::identity::tcp::{TcpTls, TcpTlsError};
use raftmap_net::is_loopback;
use raftmap_process::ParentOnly;
use raftmap_process::error::{apply, debug_with_message};

use super::database::RedisDatabase;
use super::{local_user, session, store};
use crate::Address;

/// The longest password.
const PASSWORD_BYTES_MAX: usize = 1_024;
/// The most bytes that are read from a password file, which may be a device or a pipe without an end.
const PASSWORD_FILE_BYTES_MAX: u64 = 4_096;

/// The listener's address and access control. A non-loopback address requires TLS, plus a password or client
/// certificates. With neither of those two, only this process's user and root may connect.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The TCP address to listen on.
    pub address: SocketAddr,
    /// A directory with `cert.pem` and `key.pem`. If it also has a `ca.pem`, clients need a certificate from that CA
    /// (mTLS).
    pub tls: Option<PathBuf>,
    /// A file whose first line is the password of the user `default`. It may be a pipe. While every user of this
    /// machine can read the file, only this process's user and root may connect from this machine.
    pub password_file: Option<PathBuf>,
    /// The path and the password of a pipe that has been read. A pipe can be read only once, but both `validate` and
    /// `listen` need the password.
    pub(super) piped_password: Arc<OnceLock<(PathBuf, PasswordHashes)>>,
    /// The key prefix of each database, starting with database 0. There may be up to 16 prefixes, and none may begin
    /// with another. Clients can neither see nor flush keys outside these prefixes.
    ///
    /// The list is empty by default: database 0 is then the only database, and has all keys. `FLUSHDB` and `FLUSHALL`
    /// are then refused, unless the listener serves a handle [`within`](crate::Clerk::within) a prefix. To let them
    /// delete every key of the map, give one empty prefix.
    ///
    /// A cluster stores the prefixes of its first listener, and a listener with other prefixes refuses its clients. To serve
    /// other keys on another port, give that listener a handle `within` their prefix.
    pub prefixes: Vec<String>,
    /// Whether the listener replaces the prefixes that its cluster has stored, when it starts. False by default.
    pub replace_prefixes: bool,
    /// The address that `SENTINEL` gives to clients. By default, each client gets the address at which its connection
    /// arrived.
    pub advertise: Option<Address>,
    /// Whether clients may run Lua scripts. True by default.
    #[cfg(feature = "redis-scripts")]
    pub scripts: bool,
    /// The time within which a command must be answered, which tests on busy machines raise. The scripts of a command
    /// get a third of this time as processor time.
    #[doc(hidden)]
    pub deadline: Duration,
}

/// Why the listener could not start.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// Any host that reaches the address could read and change the whole map. Configure TLS, and a password or a client
    /// CA.
    #[error(
        "{address} is not on loopback: the Redis protocol needs TLS there, and a password file or a ca.pem for clients"
    )]
    Unprotected {
        /// The requested address.
        address: SocketAddr,
    },
    /// Without a password or a client CA, the listener must know which user a connection belongs to. Only Linux tells
    /// that, and only to a process that may use netlink, and is not `nobody` in a user namespace. Configure a password.
    #[error("cannot tell which user connects to {address}: the Redis protocol needs a password file here")]
    #[non_exhaustive]
    UnknownUsers {
        /// The address that was bound.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
    /// The listener would serve other machines from a node whose directory does not last, as for
    /// [`StartError::EphemeralStorage`](crate::errors::StartError::EphemeralStorage).
    #[error(
        "{} is {place}, and this listener serves other machines at {address}: put the directory on a local disk, in a container on \
         a volume; if its data may be lost, use `Node::temporary` or `NodeOptions::allow_ephemeral_storage`",
        dir.display()
    )]
    #[non_exhaustive]
    EphemeralStorage {
        /// The node's data directory.
        dir: PathBuf,
        /// The kind of file system, and what loses its data.
        place: String,
        /// The requested address.
        address: SocketAddr,
    },
    /// The TLS files cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TcpTlsError),
    /// The password file cannot be read, or its first line is not a valid password.
    #[error("cannot read a password from {}", path.display())]
    Password {
        /// The file. If there is no such file, this is a placeholder, because the name may be the password itself.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// [`Options::prefixes`] has too many prefixes, an overlong one, or two that overlap.
    #[error("invalid prefixes for the Redis databases: {why}")]
    #[non_exhaustive]
    Prefixes {
        /// The rule that the prefixes break.
        why: String,
    },
    /// The address cannot be bound. Choose another one, or stop the process that uses it.
    #[error("cannot listen for Redis clients on {address}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The cause.
        source: io::Error,
    },
}

/// The listener's access control, as loaded from the files that the options name.
pub(super) struct Credentials {
    /// `None` if connections are not encrypted.
    pub(super) tls: Option<TcpTls>,
    /// The hashes of the two accepted forms of the password: as written in its file, and with whitespace trimmed.
    /// Hashes are compared in constant time. `None` if no password is required.
    pub(super) password: Option<[blake3::Hash; 2]>,
    /// Whether every user of this machine could read the password's file when the listener started.
    is_password_public: bool,
}

impl Credentials {
    /// Returns whether a client must present a password or a certificate.
    pub(super) fn authenticates_clients(&self) -> bool {
        self.password.is_some() || self.tls.as_ref().is_some_and(TcpTls::checks_clients)
    }

    /// Refuses another user of this machine, unless a certificate or a password is required that such a user cannot
    /// simply read. The error is the reply for the client.
    pub(super) fn check_local_user(&self, client: SocketAddr, listener: SocketAddr) -> Result<(), String> {
        let (cause, remedy) = if !self.authenticates_clients() {
            ("without a password", session::ADVICE_TO_SET_A_PASSWORD)
        } else if self.is_password_public
            && !self.tls.as_ref().is_some_and(TcpTls::checks_clients)
            && local_user::is_on_this_machine(client, listener)
        {
            (
                "while all users can read its password file",
                "run `chmod o-r` on that file, and restart the node",
            )
        } else {
            return Ok(());
        };

        local_user::check_is_own_user(client, listener).map_err(|user| {
            format!("DENIED {cause}, this listener admits only its own user and root, but this is {user}: {remedy}")
        })
    }
}

impl Options {
    /// Returns options without TLS or a password, with which only this process's user and root may connect.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            tls: None,
            password_file: None,
            piped_password: Arc::default(),
            prefixes: Vec::new(),
            replace_prefixes: false,
            advertise: None,
            #[cfg(feature = "redis-scripts")]
            scripts: true,
            deadline: store::DEFAULT_COMMAND_DEADLINE,
        }
    }

    /// Checks the options and reads their files, without binding the address.
    ///
    /// # Errors
    /// The errors of [`listen`](super::listen), except those that need a node or a bound address.
    pub fn validate(&self) -> Result<(), ListenError> {
        RedisDatabase::from_prefixes(&self.prefixes).and(self.load_access_control()).map(drop)
    }

    /// Loads the TLS files and the password, and checks that an address outside loopback is protected.
    pub(super) fn load_access_control(&self) -> Result<Credentials, ListenError> {
        let tls = self.tls.as_deref().map(TcpTls::load).transpose()?;
        let password = match &self.password_file {
            Some(path) => Some(self.read_password(path).map_err(|source| password_error(path, source))?),
            None => None,
        };

        let is_password_public = self.password_file.as_deref().is_some_and(is_readable_by_all);
        let credentials = Credentials { tls, password, is_password_public };
        let is_protected = credentials.tls.is_some() && credentials.authenticates_clients();
        if is_protected || is_loopback(self.address) {
            Ok(credentials)
        } else {
            Err(ListenError::Unprotected { address: self.address })
        }
    }

    /// Returns the hashes of the password at `path`. A pipe is read only once, and its password is remembered.
    fn read_password(&self, path: &Path) -> io::Result<[blake3::Hash; 2]> {
        if let Some((pipe, hashes)) = self.piped_password.get()
            && pipe == path
        {
            return Ok(hashes.0);
        }

        let hashes = read_password_hashes(path)?;
        if !path.is_file() {
            let _keeps_the_first = self.piped_password.set((path.into(), PasswordHashes(hashes)));
        }
        Ok(hashes)
    }
}

/// Returns whether the permissions of the file at `path`, and of all folders above it, let every user read it.
fn is_readable_by_all(path: &Path) -> bool {
    const OTHERS_READ: u32 = 0o004;
    const OTHERS_ENTER: u32 = 0o001;

    let Ok(path) = path.canonicalize() else { return false };
    let allows = |path: &Path, bit: u32| path.metadata().is_ok_and(|found| found.mode() & bit != 0);
    path.is_file()
        && allows(&path, OTHERS_READ)
        && path.ancestors().skip(1).all(|dir| allows(dir, OTHERS_ENTER))
}

/// Returns the error for a password file that cannot be read. The error names the path only if it exists, because the
/// user may have given the password itself in place of a path.
fn password_error(path: &Path, source: io::Error) -> ListenError {
    if path.symlink_metadata().is_ok() {
        return ListenError::Password { path: path.into(), source };
    }

    let why = format!(
        "{source}; give the path of a file, not the password; the name is not shown, in case it is one"
    );
    ListenError::Password { path: "the password file".into(), source: io::Error::new(source.kind(), why) }
}

/// The hashes of a password, with a `Debug` that hides them: a hash would let the password be guessed offline.
pub(super) struct PasswordHashes([blake3::Hash; 2]);

impl std::fmt::Debug for PasswordHashes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

/// Reads the password from the first line of a file. Returns its hash as written, and with whitespace trimmed.
fn read_password_hashes(path: &Path) -> io::Result<[blake3::Hash; 2]> {
    let mut text = String::new();
    io::BufReader::new(ParentOnly::adopt(std::fs::File::open(path)?).take(PASSWORD_FILE_BYTES_MAX))
        .read_line(&mut text)?;

    // Some editors put a byte order mark at the start of a file.
    match text.trim_start_matches('\u{feff}').lines().next() {
        // The first line of a PEM file is the same in all such files, and so is no secret.
        Some(line) if line.starts_with("-----BEGIN ") && line.trim_end().ends_with("-----") => Err(
            io::Error::other("it holds a key or a certificate; name a file whose first line is the password"),
        ),
        Some(line) if line.len() <= PASSWORD_BYTES_MAX && !line.trim().is_empty() => {
            Ok([line, line.trim()].map(|form| blake3::hash(form.as_bytes())))
        }
        Some(_) | None => Err(io::Error::other("its first line must have 1 to 1,024 bytes")),
    }
}
