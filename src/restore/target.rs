//! Checks that a restore may create its data directory, the *target*, without changing anything.
//!
//! A restore must never overwrite data. The target therefore cannot be one of the sources, hold a log, or hold another
//! program's file under a name that the log needs. Both the dry run and the restore itself use these checks.

use std::net::Ipv4Addr;
use std::path::Path;

use raftmap_storage::fs::Fs;
use raftmap_storage::os::{OsFs, absolute_path_if_accessible, check_writable};
use raftmap_storage::types::{NodeId, Position};
use raftmap_storage::{DataDirIdentity, OpenError, PathKind};

use super::recovered::RecoveredState;
use super::{Found, RestoreError, canonical_path};
use crate::raft::membership::configuration::Address;
use crate::server::config::NodeConfig;
use crate::server::start::state::check_has_map;
use crate::server::{DirectoryUse, NodeOptions, OptionsError, StartError};

/// The node whose data directory a restore creates.
pub(super) struct Target {
    pub(super) config: NodeConfig,
    /// Where peers will reach the node.
    pub(super) address: Address,
    /// Whether the directory will be opened as a private map.
    pub(super) is_private: bool,
}

impl Target {
    /// Returns the first member of a new cluster. Fails if the options are invalid, or if no peer could dial its address.
    pub(super) fn member(options: &NodeOptions) -> Result<Self, StartError> {
        options.validate()?;
        let address = options.advertised_address();

        if let Some(socket) = address.socket()
            && (socket.ip().is_unspecified() || socket.port() == 0)
        {
            return Err(OptionsError::Unreachable { address: socket }.into());
        }
        Ok(Self { config: options.config.clone(), address, is_private: false })
    }

    /// Returns a private map, with the id and the address that every private map has in its configuration.
    pub(super) fn private(dir: &Path) -> Self {
        let config = NodeConfig::new(1, dir, (Ipv4Addr::LOCALHOST, 0).into());
        Self { address: config.listen.into(), config, is_private: true }
    }
}

impl Found {
    /// Makes a dry run of [`restore`](Self::restore): checks the address and the data directory of `options`, and
    /// changes nothing.
    ///
    /// # Errors
    /// Returns the error that the restore would return for this address and directory.
    pub fn check(&self, options: &NodeOptions) -> Result<(), RestoreError> {
        self.check_target(&Target::member(options)?)
    }

    /// Makes a dry run of [`restore_alone`](Self::restore_alone), and changes nothing.
    ///
    /// # Errors
    /// Returns the error that the restore would return for this directory.
    pub fn check_alone(&self, dir: impl AsRef<Path>) -> Result<(), RestoreError> {
        self.check_target(&Target::private(dir.as_ref()))
    }

    fn check_target(&self, Target { config, .. }: &Target) -> Result<(), RestoreError> {
        let dir = &absolute_path_if_accessible(&config.dir);
        let kind = check_target_directory(&OsFs, &self.0, dir)?;
        check_writable(dir).map_err(|source| OpenError::Io { op: "write to", path: dir.clone(), source })?;
        if kind != Some(PathKind::DataDirectory) {
            return Ok(());
        }

        // An existing data directory is acceptable only if it is this node's and has no log, as after an interrupted
        // restore.
        let identity = DataDirIdentity { cluster: self.0.cluster, node: NodeId(config.id) };
        match raftmap_storage::verify(OsFs, dir, drop) {
            Ok(log) if log.identity == identity && log.last == Position::ZERO => Ok(()),
            Err(OpenError::Empty { .. }) => Ok(()),
            Ok(_) | Err(OpenError::Damaged(_)) => Err(RestoreError::NotEmpty { dir: dir.clone() }),
            Err(error) => Err(error.into()),
        }
    }
}

/// Refuses `dir` if it is a file, is one of the sources, has a map that is open, or holds another program's file that
/// the log would replace.
///
/// Returns the kind of `dir`, or `None` if it does not exist or cannot be examined.
pub(super) fn check_target_directory<F: Fs>(
    fs: &F,
    state: &RecoveredState<F>,
    dir: &Path,
) -> Result<Option<PathKind>, RestoreError> {
    let kind = fs.path_kind(dir).ok().flatten();
    if let Some(kind) = &kind
        && !kind.is_directory()
    {
        return Err(kind.wrong_kind_error("create a data directory at", dir).into());
    }

    if state.sources.iter().any(|source| canonical_path(&source.path) == canonical_path(dir)) {
        return Err(RestoreError::NotEmpty { dir: dir.into() });
    }

    // Waiting for the lock of an open map would be in vain: once closed, it is refused for its log.
    if DirectoryUse::of(dir).is_occupied() && check_has_map(fs, dir).is_ok() {
        return Err(RestoreError::NotEmpty { dir: dir.into() });
    }

    match raftmap_storage::find_conflicting_foreign_file(fs, dir)? {
        Some(path) => Err(StartError::ForeignFile { path }.into()),
        None => Ok(kind),
    }
}
