//! A copy of the whole map in one file, taken while the cluster runs.
//!
//! The file is a snapshot as members write it, with a checksum for each piece and one for all.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use raftmap_storage::fs::{Claim, Fs, LOCK};
use raftmap_storage::os::OsFs;
use raftmap_storage::snapshot::{Header, Reader, SnapshotError, Writer, file_name, parse_file_name};
use raftmap_storage::types::Index;
use tokio::time::Instant;

use crate::admin::{self, Conversation};
use crate::clerk::{Clerk, ConnectOptions};
use crate::error::Error;
use crate::kv::{Page, Restore, RestoreError, Scan, StateMachine};
use crate::wire::client::{Answer, Ask};

/// Between two questions to a member that is behind, or has too many backups under way.
const PAUSE: Duration = Duration::from_millis(50);

/// What a backup holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// Everything up to this place in the log is in it, and nothing later.
    pub index: u64,
    /// Pairs.
    pub pairs: u64,
    /// Bytes of the file.
    pub bytes: u64,
}

/// Why there is no backup, or none that can be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The servers did not give it. Nothing was written under the file's name.
    #[error("the cluster gave no backup")]
    Cluster(#[from] Error),
    /// The file is damaged.
    #[error(transparent)]
    Damaged(SnapshotError),
    /// The file is not there, or the disk does not take it.
    #[error(transparent)]
    Disk(SnapshotError),
    /// The file is whole, and what it holds is no map: another version wrote it, or the map was damaged
    /// before.
    #[error("{} holds no map of this version", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: RestoreError,
    },
    /// The file cannot be given its name.
    #[error("cannot write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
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

/// Writes the map into `file`, and replaces what is there once the new one is whole and on the disk. Every
/// write that was acknowledged before the call is in it. A follower gives it, if one of `servers` is one.
/// `progress` is told how many bytes have come.
///
/// Needs the identity of a member, or of a client named `operator` or `operator-…`.
///
/// # Errors
/// See [`BackupError`]. Each answer may take `timeout`.
pub async fn create(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    mut progress: impl FnMut(u64),
) -> Result<Backup, BackupError> {
    let to = file.to_path_buf();
    let output = off_the_runtime(move || Output::create(to)).await??;
    let clerk = Clerk::connect(servers, options).map_err(Error::from)?.with_deadline(timeout);
    let at_least = Index(clerk.read_index().await?);
    let (mut member, image, header, roster) = hold(servers, options, timeout, at_least).await?;

    let mut writer = Writer::with_roster(OsFs, &output.folder, header.clone(), &roster)?;
    let (mut offset, mut last) = (0, false);
    while !last {
        let answer = patiently(&mut member, Ask::Part { image, offset }, timeout).await?;
        let Answer::Part { bytes, last: is_last } = answer else {
            return Err(another(&answer).into());
        };
        (offset, last) = (offset + bytes.len() as u64, is_last);
        writer = off_the_runtime(move || writer.write(&bytes).map(|()| writer)).await??;
        progress(offset);
    }
    off_the_runtime(move || writer.publish()).await??;
    let published = output.folder.join(file_name(header.position));
    let checked = published.clone();
    let backup = off_the_runtime(move || check(&checked)).await??;
    output.name(&published)?;
    Ok(backup)
}

/// The servers that answer: followers first, and of them the one that has applied most.
async fn followers_first(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, Error> {
    let (mut found, mut failed) = (Vec::new(), None);
    for server in servers {
        match admin::status(*server, options, timeout).await {
            Ok(status) => found.push((status.role != "follower", Reverse(status.applied), *server)),
            Err(error) => failed = Some(error),
        }
    }
    found.sort();
    match failed {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found.into_iter().map(|(_, _, server)| server).collect()),
    }
}

/// A member that holds its map still for us, the image's number there, what it is of, and the roster.
async fn hold(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    at_least: Index,
) -> Result<(Conversation, u64, Header, Bytes), Error> {
    let mut failed = Error::NoAnswer { deadline: timeout };
    for server in followers_first(servers, options, timeout).await? {
        let endpoint = options.endpoint(&[server.into()])?;
        let held = async {
            let mut member = Conversation::begin(server, endpoint, timeout).await?;
            match patiently(&mut member, Ask::Image { at_least }, timeout).await? {
                Answer::Image { image, position, cluster, membership, roster } => {
                    Ok((member, image, Header { position, cluster, membership }, roster))
                }
                other => Err(another(&other)),
            }
        };
        match held.await {
            Ok(held) => return Ok(held),
            // It may be of an older version, or behind: another one may not.
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Asks again where a member is busy or behind.
async fn patiently(member: &mut Conversation, ask: Ask, timeout: Duration) -> Result<Answer, Error> {
    let end = Instant::now() + timeout;
    loop {
        match member.ask(ask.clone()).await {
            Err(Error::Busy(_)) if Instant::now() < end => tokio::time::sleep(PAUSE).await,
            Err(Error::Busy(_)) => {
                return Err(Error::Busy(
                    "the member is behind the others, or gives out four backups already",
                ));
            }
            answer => return answer,
        }
    }
}

fn another(answer: &Answer) -> Error {
    Error::Protocol(format!("a backup was asked for: {answer:?}"))
}

/// Disks take their time; the runtime's threads have others to serve.
async fn off_the_runtime<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Error::RuntimeEnded)
}

/// The file while it has no name yet, in a new folder beside it: `FILE.part-` and a random number.
struct Output {
    file: PathBuf,
    folder: PathBuf,
    /// Tells the folder from one whose backup was killed. Some file systems have no locks: nothing is removed
    /// there.
    _lock: Option<<OsFs as Fs>::Lock>,
}

impl Output {
    fn create(file: PathBuf) -> Result<Self, BackupError> {
        let failed = |path: &Path, source| BackupError::Io { path: path.to_path_buf(), source };
        let name = file.file_name().filter(|_| !file.is_dir());
        let mut name = name.ok_or_else(|| failed(&file, io::ErrorKind::IsADirectory.into()))?.to_os_string();
        // The rename would put a file in the place of a device or a pipe, and of the link that leads to one.
        if file == Path::new("-") || file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(
                &file,
                io::Error::other("a backup goes to a plain file, not to a link, pipe or device"),
            ));
        }
        name.push(".part-");
        clear_dead(parent(&file), &name);
        let random = OsFs.entropy().map_err(|source| failed(&file, source))?;
        name.push(format!("{:032x}", u128::from_le_bytes(random)));
        let folder = parent(&file).join(name);
        std::fs::create_dir(&folder).map_err(|source| failed(&folder, source))?;
        let lock = OsFs.claim(&folder, Claim::Write).ok();
        Ok(Self { file, folder, _lock: lock })
    }

    /// What was published in the folder becomes the file.
    fn name(&self, published: &Path) -> Result<(), BackupError> {
        let renamed = std::fs::rename(published, &self.file);
        let synced = renamed.and_then(|()| std::fs::File::open(parent(&self.file))?.sync_all());
        synced.map_err(|source| BackupError::Io { path: self.file.clone(), source })
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        clear(&self.folder);
    }
}

fn parent(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes what killed backups to the same file have left: folders with a lock that nobody holds.
fn clear_dead(parent: &Path, prefix: &OsStr) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let folder = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(prefix.as_encoded_bytes())
            && folder.join(LOCK).exists()
            && let Ok(_lock) = OsFs.claim(&folder, Claim::Look)
        {
            clear(&folder);
        }
    }
}

/// Removes a folder with what backups leave in it. One that holds anything else stays as it is.
fn clear(folder: &Path) {
    let is_ours = |name: &str| name == LOCK || name.starts_with("tmp-") || parse_file_name(name).is_some();
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    if names.iter().all(|name| name.to_str().is_some_and(is_ours)) {
        names.iter().for_each(|name| _ = std::fs::remove_file(folder.join(name)));
        let _stays = std::fs::remove_dir(folder);
    }
}

/// Checks a backup from end to end, and says what it holds.
///
/// # Errors
/// See [`BackupError`].
pub fn check(file: &Path) -> Result<Backup, BackupError> {
    Contents::open(file).map(|contents| contents.backup)
}

/// A backup's pairs. All of them are in memory.
#[derive(Debug)]
pub struct Contents {
    backup: Backup,
    map: StateMachine,
}

impl Contents {
    /// Reads and checks a backup.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn open(file: &Path) -> Result<Self, BackupError> {
        let reader = Reader::open_file(&OsFs, file)?;
        let broken = |source| BackupError::Content { path: file.to_path_buf(), source };
        let mut restore = Restore::new();
        for chunk in reader.content() {
            restore.feed(&chunk?).map_err(broken)?;
        }
        let map = restore.finish().map_err(broken)?;
        let (index, pairs) = (reader.id().position.index.0, map.len() as u64);
        Ok(Self { backup: Backup { index, pairs, bytes: reader.id().length }, map })
    }

    /// What it holds, in numbers.
    pub fn backup(&self) -> Backup {
        self.backup
    }

    /// A page of pairs, as [`Clerk::scan`] gives it.
    pub fn scan(&self, scan: &Scan) -> Page {
        self.map.scan(scan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_killed_backup_left_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("map");
        let folder = |name: &str, files: &[&str]| {
            let folder = dir.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            files.iter().for_each(|file| std::fs::write(folder.join(file), "x").unwrap());
            folder
        };
        let snapshot = file_name(raftmap_storage::types::Position::new(7, 1));
        let dead = folder("map.part-1", &[LOCK, "tmp-1", &snapshot]);
        let others = [
            folder("map.part", &["tmp-1", &snapshot]),
            folder("map.part-2", &["tmp-1", &snapshot]),
            folder("map.part-3", &[LOCK, "notes", &snapshot]),
            folder("map2.part-1", &[LOCK, &snapshot]),
        ];
        let first = Output::create(file.clone()).unwrap();
        std::fs::write(first.folder.join("tmp-1"), "x").unwrap();
        let second = Output::create(file).unwrap();
        assert!(!dead.exists() && first.folder.join("tmp-1").exists() && second.folder.exists());
        assert!(others.iter().all(|folder| folder.join(&snapshot).exists()));
        drop((first, second));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), others.len());
    }
}
