//! Backups: a copy of the whole map in one file, taken while the map is in use. [`Clerk::backup`] and [`create`] write
//! one, and [`restore`](crate::restore) turns it into a data directory.
//!
//! The file has the format of the members' own snapshots, with a checksum for each chunk and one for the whole. A
//! backup is taken in these steps:
//!
//! 1. A temporary folder is created beside the target file.
//! 2. The leader confirms a *read index*: a log index that covers every acknowledged write.
//! 3. One member that has applied the log up to that index holds an *image* of the map. The image is a point-in-time
//!    view that later writes do not change.
//! 4. The image is downloaded into the folder, part by part over one connection. A guest of a shared map reads the same
//!    image from the map's files instead.
//! 5. The file is synced, read back and verified. Only then is it renamed to the target.
//!
//! A list of servers may name nodes of two clusters, for instance after a restore. The image is therefore accepted only
//! from a member of the cluster whose leader confirmed the read index.
//!
//! If a backup is cut short in a pipe, only the command that reads the backup notices. Nothing of that backup is restored.

mod files;
mod image;
mod partial;
mod read;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};
use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::PathKind;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::{OsFs, UnnamedFileFs};
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileWriter, file_name};

use self::image::{BackupImageHandle, hold_backup_image_remotely, hold_cluster_image, hold_local_image};
use self::partial::PartialBackup;
#[doc(hidden)]
pub use self::read::VerifiedBackup;
pub use self::read::{Contents, check, check_with_progress};
use crate::clerk::error::Error;
use crate::clerk::{Clerk, ConnectOptions, Restarts};
use crate::kv::SnapshotDecodeError;
use crate::raft::membership::configuration::ClusterUuid;
use crate::restore::input::{OpenSourceError, SourceError};
use crate::restore::progress::ProgressReporter;
pub use crate::restore::progress::{Progress, Step};

/// A summary of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The backup reflects the log up to this index, and nothing later.
    pub index: u64,
    /// The number of pairs. Unlike [`Clerk::len`], this includes those that hold jobs, the types of typed maps, and the data of
    /// Python's backends. Locks do not count.
    pub pairs: u64,
    /// The file's size in bytes.
    pub bytes: u64,
    /// The id of the cluster that the backup was taken from. `None` for a backup taken at cluster version 1, whose
    /// configuration has no cluster id.
    pub cluster_id: Option<ClusterUuid>,
}

/// Why a backup could not be created or read.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The servers did not deliver the backup. Nothing was written under the file's name.
    #[error("cannot read the map for a backup")]
    Cluster(#[from] Error),
    /// The file is a backup, and fails a checksum or is cut short.
    #[error(transparent)]
    Damaged(SnapshotError),
    /// The file is missing, has a later format, or cannot be read or written.
    #[error(transparent)]
    Disk(SnapshotError),
    /// The file is intact but holds no valid map. Either another version wrote it, or the map was corrupt before the
    /// backup, or the file is the snapshot of a data directory whose pairs are in separate table files.
    #[error(
        "{} holds no {}",
        path.display(), if *source == SnapshotDecodeError::NeedsTables { "whole map" } else { "map that this version can read" }
    )]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: SnapshotDecodeError,
    },
    /// The file cannot be created under its name, or would replace a file that is no backup of this map.
    #[error("cannot write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not a backup, or cannot be opened, received or decompressed.
    #[error(transparent)]
    Source(SourceError),
}

impl BackupError {
    /// Returns whether the file was read and certainly holds no usable backup.
    ///
    /// Returns `false` if the file may still hold a backup: it could not be read, has a later format, or was recognized
    /// as another kind of file, such as an encrypted one.
    pub fn is_invalid(&self) -> bool {
        match self {
            Self::Damaged(_) | Self::Source(SourceError::Gzip { .. }) => true,
            Self::Content { source, .. } => !matches!(source, SnapshotDecodeError::Version { .. }),
            Self::Source(SourceError::OtherKind { kind, .. }) => {
                matches!(kind, PathKind::AlteredBackup | PathKind::Empty | PathKind::Text | PathKind::Unknown)
            }
            Self::Cluster(_) | Self::Disk(_) | Self::Io { .. } | Self::Source(_) => false,
        }
    }
}

impl From<OpenSourceError> for BackupError {
    fn from(error: OpenSourceError) -> Self {
        match error {
            OpenSourceError::Source(error) => Self::Source(error),
            OpenSourceError::Backup(error) => error.into(),
        }
    }
}

impl From<SnapshotError> for BackupError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. } => Self::Damaged(error),
            SnapshotError::Missing { .. }
            | SnapshotError::Unsupported { .. }
            | SnapshotError::Mismatch { .. }
            | SnapshotError::TooLarge { .. }
            | SnapshotError::TooManyMembers { .. }
            | SnapshotError::Exists { .. }
            | SnapshotError::NoSpace { .. }
            | SnapshotError::Io { .. }
            | SnapshotError::Failed { .. } => Self::Disk(error),
        }
    }
}

/// Why one attempt at a backup has failed.
enum AttemptError {
    /// A guest cannot read the image from the files of its shared map. The host may still be able to send it.
    Files(Box<dyn std::error::Error + Send + Sync>),
    Other(BackupError),
}

impl AttemptError {
    /// Returns the error for the caller of a backup that is not attempted again.
    fn into_final(self) -> BackupError {
        match self {
            Self::Files(error) => Error::Protocol(error.to_string()).into(),
            Self::Other(error) => error,
        }
    }
}

impl<E: Into<BackupError>> From<E> for AttemptError {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

/// Writes a backup of the map to `file`. The backup contains every write that was acknowledged before the call. An
/// earlier backup of this map is replaced once the new file is complete and synced. Any other file with content is refused.
///
/// The map is read from a follower if `servers` names one. The first server to respond determines the cluster, and
/// servers of other clusters are skipped. `progress` is called with the number of bytes received so far.
///
/// Needs the certificate of a member, or of a client named `operator` or `operator-…`.
///
/// # Errors
/// See [`BackupError`]. `timeout` applies to each response.
pub async fn create(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    progress: impl FnMut(u64),
) -> Result<Backup, BackupError> {
    create_from_servers(servers, options, timeout, file, progress, ProgressReporter::default())
        .await
        .map(|(backup, _)| backup)
}

/// Writes a backup as [`create`] does, and also returns the id of the source cluster. At cluster version 1 the file
/// itself does not record that id.
#[doc(hidden)]
pub async fn create_with_id(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<(Backup, Option<ClusterUuid>), BackupError> {
    create_from_servers(servers, options, timeout, file, drop, ProgressReporter::from_callback(progress))
        .await
}

/// Writes a backup from one of `servers` to `file`, and returns its summary and the id of the source cluster.
///
/// There is a parameter for each of the two public kinds of callback. `received` gets the number of bytes received so
/// far, and `progress` gets reports on both the download and the verification.
async fn create_from_servers(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    received: impl FnMut(u64),
    progress: ProgressReporter,
) -> Result<(Backup, Option<ClusterUuid>), BackupError> {
    let output = PartialBackup::begin(file).await?;
    let (held, cluster_id) = hold_image_on_servers(servers, options, timeout).await?;
    let backup = download_to_file(held, output, timeout, received, progress)
        .await
        .map_err(AttemptError::into_final)?;
    Ok((backup, cluster_id))
}

/// Takes a backup as [`create_with_id`] does, but into a file without a name in `dir`, and returns the open file. Not
/// even a killed process leaves any of the backup behind.
#[doc(hidden)]
pub async fn create_unnamed(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    dir: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<(VerifiedBackup, Option<ClusterUuid>), BackupError> {
    let progress = ProgressReporter::from_callback(progress);
    let (held, cluster_id) = hold_image_on_servers(servers, options, timeout).await?;
    let backup = download_unnamed(held, dir, timeout, progress).await.map_err(AttemptError::into_final)?;
    Ok((backup, cluster_id))
}

/// Connects to the cluster at `servers`, and has one of its members hold an image. Also returns the cluster's id, if it
/// is known.
async fn hold_image_on_servers(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<(BackupImageHandle, Option<ClusterUuid>), Error> {
    let clerk = Clerk::connect(servers, options)?.with_deadline(timeout);
    let endpoint = |server: SocketAddr| Ok(options.new_endpoint(&[server.into()])?);
    hold_cluster_image(&clerk, servers, &endpoint, timeout).await
}

/// # Backups
impl Clerk {
    /// Writes a backup of the whole map to `file`, while reads and writes go on. The backup contains every write that
    /// was acknowledged before the call, also outside the prefix of [`within`](Self::within). An earlier backup of
    /// this map is replaced once the new file is complete, verified and synced. Any other file with content is refused.
    ///
    /// A [`Node`](crate::Node) and its clients read that node's own copy, without the network. Any other client reads
    /// from a member, as [`backup::create`](create) does, and needs the same identity. The deadline applies to each
    /// part of the map.
    ///
    /// A guest of a [shared](crate::OpenOptions::shared) map reads the map's files, so its backup goes on whichever
    /// process hosts the map meanwhile. Only if it cannot read them does the host send the backup, which then begins
    /// again with each new host. A host that closes gives such a backup up to two seconds to finish.
    ///
    /// A guest's backup from the files delays no other process. It needs memory for the changes that only the log has. The
    /// disk space of files that the map replaces meanwhile is free once the backup ends.
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let temp = tempfile::tempdir()?; let home = temp.path();
    /// use raftmap::Node;
    /// use raftmap::restore::{self, AcceptLostWrites};
    ///
    /// let map = Node::open(home.join("map")).await?;
    /// map.put("color", "green").await?;
    /// assert_eq!(map.backup(home.join("map.backup")).await?.pairs, 1);
    ///
    /// restore::look(&[home.join("map.backup")])?.restore_alone(home.join("copy"), AcceptLostWrites)?;
    /// assert!(Node::open(home.join("copy")).await?.get("color").await?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Backup, BackupError> {
        self.create_backup_boxed(file.as_ref().into(), ProgressReporter::default()).await
    }

    /// Writes a backup as [`backup`](Self::backup) does, and reports to `progress` as it goes. `progress` is called
    /// often, and from any thread.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn backup_with_progress(
        &self,
        file: impl AsRef<Path>,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Backup, BackupError> {
        self.create_backup_boxed(file.as_ref().into(), ProgressReporter::from_callback(progress)).await
    }

    /// Writes a backup to `file`. The future is boxed so that its code is compiled in this crate, and not in each
    /// caller's.
    #[inline(never)]
    fn create_backup_boxed(
        &self,
        file: PathBuf,
        progress: ProgressReporter,
    ) -> Pin<Box<dyn Future<Output = Result<Backup, BackupError>> + Send + '_>> {
        Box::pin(async move {
            self.check_usable()?;

            let file = &file;
            let progress = &progress;
            let attempt = |may_read_files| async move {
                let output = PartialBackup::begin(file).await?;
                let held = self.hold_backup_image(may_read_files).await?;
                download_to_file(held, output, self.call_timeout(), drop, progress.clone()).await
            };

            self.restart_with_each_host(attempt).await
        })
    }

    /// Runs `attempt`, which takes a whole backup, and is told whether a guest may read the files of its shared map. An
    /// image that the host holds is lost when that host goes away, so `attempt` runs again for each new host.
    async fn restart_with_each_host<T, F>(&self, attempt: impl Fn(bool) -> F) -> Result<T, BackupError>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let mut restarts = Restarts::new(self);
        let mut may_read_files = true;
        loop {
            match attempt(may_read_files).await {
                Ok(backup) => return Ok(backup),
                Err(AttemptError::Files(error)) => {
                    tracing::debug!(
                        %error,
                        "cannot read a backup from the map's files, so the host sends it"
                    );
                    may_read_files = false;
                }
                Err(AttemptError::Other(BackupError::Cluster(error))) => {
                    restarts.after_failure(error).await?;
                    may_read_files = true;
                }
                Err(AttemptError::Other(error)) => return Err(error),
            }
        }
    }

    /// Gets an image of this client's map: from the client's own node or host if it has one, and otherwise from a remote
    /// member.
    async fn hold_backup_image(&self, may_read_files: bool) -> Result<BackupImageHandle, AttemptError> {
        if self.is_shared() {
            // A read waits until the shared map has a host.
            self.read_index().await?;
        }

        let held = match self.connect_to_local_node() {
            Some(node) => hold_local_image(self, node).await?,
            None => hold_backup_image_remotely(self).await?,
        };
        if may_read_files { held.detach_from_host(self.call_timeout()).await } else { Ok(held) }
    }

    /// Takes a backup of this client's map into a file without a name in `dir`, as [`create_unnamed`] does.
    #[doc(hidden)]
    pub async fn backup_unnamed(
        &self,
        dir: &Path,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<VerifiedBackup, BackupError> {
        let progress = &ProgressReporter::from_callback(progress);
        let attempt = |may_read_files| async move {
            let held = self.hold_backup_image(may_read_files).await?;
            download_unnamed(held, dir, self.call_timeout(), progress.clone()).await
        };
        self.restart_with_each_host(attempt).await
    }
}

/// Downloads the image into a file without a name in `dir`, and verifies the file.
async fn download_unnamed(
    held: BackupImageHandle,
    dir: &Path,
    timeout: Duration,
    progress: ProgressReporter,
) -> Result<VerifiedBackup, AttemptError> {
    let writer = download_image(held, UnnamedFileFs, dir, timeout, drop, &progress).await?;

    let dir = dir.to_owned();
    let verify = move || VerifiedBackup::of_reader(writer.into_unpublished_reader()?, &dir, &progress);
    Ok(run_blocking_io(verify).await??)
}

/// Downloads the image into the temporary folder of `output`, verifies the file, and renames it to the target.
async fn download_to_file(
    held: BackupImageHandle,
    output: PartialBackup,
    timeout: Duration,
    received: impl FnMut(u64),
    progress: ProgressReporter,
) -> Result<Backup, AttemptError> {
    let (header, configuration) = (held.header.clone(), held.configuration.clone());
    output.check_may_replace(&header, &configuration)?;
    let writer = download_image(held, OsFs, &output.folder, timeout, received, &progress).await?;

    // Publishing completes and syncs the file, and gives it a snapshot's name within the temporary folder.
    let id = run_blocking_io(move || writer.publish()).await??;
    let published = output.folder.join(file_name(id.position));

    // Verify what is on disk before it replaces an earlier backup.
    let to_verify = published.clone();
    let backup = run_blocking_io(move || VerifiedBackup::read(&to_verify, &progress)).await??.summary();
    // Another map's backup may have taken the name meanwhile.
    output.check_may_replace(&header, &configuration)?;
    output.rename_to_target(&published)?;

    Ok(backup)
}

/// Downloads the image, part by part, into a temporary file in `dir`. Returns the file's writer, which the caller must
/// still finish. `received` is called with the number of bytes received so far.
async fn download_image<F: Fs>(
    BackupImageHandle { content, header, configuration, fields }: BackupImageHandle,
    fs: F,
    dir: &Path,
    timeout: Duration,
    mut received: impl FnMut(u64),
    progress: &ProgressReporter,
) -> Result<SnapshotFileWriter<F>, AttemptError> {
    let mut writer = SnapshotFileWriter::with_fields(fs, dir, header, &configuration, &fields)?;

    let mut offset = 0;
    let mut unread = Some(content);
    while let Some(content) = unread {
        let (bytes, rest) = content.next_part(offset, timeout).await?;
        offset += bytes.len() as u64;
        unread = rest;

        // The writer moves to a blocking thread for the write, and comes back with the result.
        writer = run_blocking_io(move || writer.write(&bytes).map(|()| writer)).await??;
        received(offset);
        progress.report(Step::Receiving, offset, None);
    }

    Ok(writer)
}

/// Runs blocking disk I/O off the runtime's worker threads.
async fn run_blocking_io<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    spawn_blocking(work).await.map_err(|_| Error::RuntimeEnded)
}
