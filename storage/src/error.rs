//! The errors of the write-ahead log.
//!
//! [`OpenError`] comes from opening or inspecting a data directory, [`StoreError`] from writing to an open log, and
//! [`ReadError`] from reading an entry back. Each has one variant for each way in which a caller would react. Operators
//! read the messages, so most of them end with advice.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use raftmap_process::error::{apply, debug_with_message};

use crate::fs::{File, Fs, read_exact_at};
use crate::names::{MEMBER_NOTE_FILE, PEERS};
use crate::os::{Occupant, SharedDir};
use crate::types::{ClusterId, Index, NodeId, Position};

/// The advice to the operator of a damaged data directory. Emptying the directory would let a voter vote twice in the
/// same term.
pub const ADVICE: &str = "keep the directory as it is and do not empty it: restore a private map from its backup, or \
                          salvage it with `restore::Found::restore_alone`; start a member of a cluster while the others \
                          serve, and it is rebuilt from them, or else see `raftmap::restore`";

/// Corruption: the location of bytes that were durable and no longer match what was written.
#[doc(alias("Corruption"))]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// The damaged file.
    pub path: PathBuf,
    /// The offset of the frame, header or chunk that fails verification.
    pub offset: u64,
    /// The affected entry, if it can still be identified.
    pub entry: Option<Position>,
    /// A description of the check that failed.
    pub what: String,
}

impl Damage {
    /// Adds why the other members cannot rebuild this one, and what to do instead. That replaces [`ADVICE`] in the
    /// error's message.
    #[doc(hidden)]
    pub fn not_rebuilt(&self, why: &str) -> Self {
        Self { what: format!("{}{NOT_REBUILT_TEXT}{why}", self.what), ..self.clone() }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: offset {}: ", self.path.display(), self.offset)?;
        if let Some(entry) = self.entry {
            write!(f, "entry {entry}: ")?;
        }
        f.write_str(&self.what)
    }
}

/// Why a data directory could not be opened. No acknowledged data has been modified.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum OpenError {
    /// The directory is already open, in this process or another.
    #[error("{} is in use by {}", path.display(), describe_occupant(path, *pid))]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The lock holder's process id, if it is known. It is this process's id only if this process holds the lock.
        pid: Option<u32>,
    },
    /// Synced data is corrupt. The files are left unchanged.
    #[error("{}", describe_damage(.0))]
    Damaged(Damage),
    /// The directory belongs to another member, or to another cluster.
    #[error(
        "{} belongs to node {found_node} of cluster {found_cluster}, not to node {wanted_node} of cluster \
         {wanted_cluster}; use this node's own data directory, or stop a process that runs in this one with a wrong id", path.display()
    )]
    WrongIdentity {
        /// The file that records the identity.
        path: PathBuf,
        /// The cluster on disk.
        found_cluster: ClusterId,
        /// The node on disk.
        found_node: NodeId,
        /// The expected cluster.
        wanted_cluster: ClusterId,
        /// The expected node.
        wanted_node: NodeId,
    },
    /// A file has a format version that this program cannot read.
    #[error("{} has format version {found}, this program reads {supported}; use the program that wrote it", path.display())]
    Version {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The format version that this program supports.
        supported: u32,
    },
    /// An intact snapshot, segment or frame uses a feature that only a later release supports.
    #[error("{} has {what} that this program does not know; use the later version that wrote it", path.display())]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// The unsupported feature.
        what: &'static str,
    },
    /// The directory holds no log: it lacks the identity file NODE, and shows no sign of earlier use. Only the offline
    /// checks return this error, because opening creates a log.
    #[error("{} holds no log; check the path, and that its volume is mounted", path.display())]
    Empty {
        /// The directory.
        path: PathBuf,
    },
    /// The disk lacks the space to create or repair the directory. Free some space and open it again.
    #[error("no space left for {}; free disk space, or inodes if `df -i` shows none, and start again", path.display())]
    NoSpace {
        /// The file or directory that was being written.
        path: PathBuf,
    },
    /// An option is out of its range.
    #[error("{what}")]
    Options {
        /// The option, its value and the allowed range.
        what: String,
    },
    /// A file system call failed, or the path is not a data directory. The files may be intact.
    #[error("cannot {op} {}{}", path.display(), advice_unless_explained(source, "; fix the cause and start again"))]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
}

impl OpenError {
    /// Creates the error for damage at `offset` of the file at `path`, where no entry can be identified.
    pub(crate) fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged(Damage { path: path.to_owned(), offset, entry: None, what: what.into() })
    }

    /// Creates the error for a segment that contains a frame of a later format.
    pub(crate) fn newer_frame_format_error(path: &Path) -> Self {
        Self::Unsupported { path: path.to_owned(), what: "a record format" }
    }

    /// Returns an adapter for `map_err` that describes the failure of `op` on `path`. A full disk becomes
    /// [`Self::NoSpace`].
    pub(crate) fn io<'a>(op: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| match is_no_space(&source) {
            true => Self::NoSpace { path: path.to_owned() },
            false => Self::Io { op, path: path.to_owned(), source },
        }
    }
}

/// Why the log rejected a call. After [`StoreError::Io`], every later call returns [`StoreError::Failed`].
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum StoreError {
    /// A write or an fsync failed: what reached the disk is unknown, and the log accepts no more writes. Stop the node; recovery
    /// at the next open determines what is durable.
    #[error(
        "cannot {op} {} at offset {offset}, and the log accepts no more writes; {}",
        path.display(), advice_after_log_failure(source)
    )]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The offset in the file, or 0 for a directory.
        offset: u64,
        /// The OS error.
        source: io::Error,
    },
    /// An earlier call failed, and the failure is permanent.
    #[error("the log failed earlier ({first}); restart the node")]
    Failed {
        /// The description of the first failure.
        first: String,
    },
    /// An entry exceeds the payload limit. Nothing was queued, and the log remains usable.
    #[error("entry {index} has {len} bytes, over the log's limit of {max}")]
    TooLarge {
        /// The entry's index.
        index: Index,
        /// The size of the entry's payload in bytes.
        len: u64,
        /// The payload limit in bytes.
        max: u64,
    },
    /// The batch is inconsistent with the batches queued before it: a bug in the caller. Nothing was queued.
    #[error("the caller's batch {number} does not continue the log, and was not written: {what}")]
    OutOfOrder {
        /// The batch number.
        number: u64,
        /// The inconsistency.
        what: String,
    },
}

/// Why an entry could not be read back.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
pub enum ReadError {
    /// The entry is not in this segment.
    #[error("{} does not hold entry {index}", path.display())]
    Absent {
        /// The segment.
        path: PathBuf,
        /// The requested entry.
        index: Index,
    },
    /// The entry's bytes changed on disk after they were synced. This variant also reports a read that failed for
    /// another cause, such as a lack of memory. The message then does not speak of damage.
    #[error("{}", describe_read_failure(.0))]
    Damaged(Damage),
}

/// The prefix of [`Damage::what`] that marks a failed read whose bytes may be intact. [`ReadError`] is public and
/// exhaustive, so it cannot get a variant for this case.
pub(crate) const UNREADABLE_TEXT: &str = "the system refused a read";

/// Returns the message of a [`ReadError::Damaged`], which speaks of damage only if the bytes are known to be lost.
fn describe_read_failure(damage: &Damage) -> String {
    match damage.what.starts_with(UNREADABLE_TEXT) {
        true => format!("{damage}; fix the cause and start again"),
        false => describe_damage(damage),
    }
}

/// The words in [`Damage::what`] before the reason for which a member is not rebuilt. [`Damage`] is public and
/// exhaustive, so it cannot get a field for that.
const NOT_REBUILT_TEXT: &str = "; this member is not rebuilt, because ";

/// Returns the message for damage, with the usual advice unless that has failed already.
fn describe_damage(damage: &Damage) -> String {
    match damage.what.contains(NOT_REBUILT_TEXT) {
        true => format!("damaged: {damage}"),
        false => format!("damaged: {damage}; {ADVICE}"),
    }
}

/// The message of an I/O error that already includes advice for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct AdvisedIoError(pub(crate) String);

/// Returns `advice`, or an empty string if the message of `source` already includes advice.
#[doc(hidden)]
pub fn advice_unless_explained(source: &io::Error, advice: &'static str) -> &'static str {
    match source.get_ref() {
        Some(inner) if inner.is::<AdvisedIoError>() => "",
        None if is_out_of_file_descriptors(source) => "; raise `ulimit -n`, or close files, and try again",
        Some(_) | None => advice,
    }
}

/// Describes who keeps the directory `path` from being opened, and what to do about it.
fn describe_occupant(path: &Path, pid: Option<u32>) -> String {
    if SharedDir::new(path).is_held_through_link() {
        return format!(
            "{} through another directory, with which it shares its files by links, as after `cp -al`: to use both, copy \
             this one with `cp -aL`, and use that copy",
            pid.map_or("a process".into(), |pid| format!("process {pid}"))
        );
    }
    describe_running_member(path, pid).unwrap_or_else(|| describe_lock_holder(pid))
}

/// Describes the process that holds a directory's lock, and what to do about it.
///
/// The text reaches both callers that share a map between processes and callers that do not. It therefore states the
/// rule for sharing, and advises only what is right for both.
fn describe_lock_holder(pid: Option<u32>) -> String {
    const ADVICE: &str = "perhaps in another container; stop that process first: a map is open in several processes at once only if \
                          every one of them uses `OpenOptions::shared`, or for a member `NodeOptions::shared`";

    match pid {
        Some(pid) if pid == std::process::id() => {
            format!("this process ({pid}): share the handle that is open, or close it first")
        }
        Some(pid) => format!("process {pid}, which has it open for writing, {ADVICE}"),
        None => format!("another process, such as a restore or a guest that awaits its host, {ADVICE}"),
    }
}

/// Describes the holder of the directory `path` if it is a member of a larger cluster, whose directory no private map can
/// use. The released variant has no field for that, so the member's note is read when the error is shown.
fn describe_running_member(path: &Path, pid: Option<u32>) -> Option<String> {
    const NOTE_BYTES_MAX: u64 = 32 << 10;

    let dir = SharedDir::new(path);
    let file = dir.fs().open(&path.join(MEMBER_NOTE_FILE), false).ok()?;
    let mut note = vec![0; usize::try_from(file.len().ok().filter(|len| *len <= NOTE_BYTES_MAX)?).ok()?];
    read_exact_at(&file, &mut note, 0).ok()?;
    let note = str::from_utf8(&note).ok()?.strip_prefix("raftmap note 1\n")?;
    let field = |name| note.lines().find_map(|line| line.strip_prefix(name));

    let servers = field("servers ")?;
    let id = crate::read_data_dir_identity(dir.fs(), path).ok()?.node.0;
    let has_others = id != 1 || servers.contains(',') || dir.fs().open(&path.join(PEERS), false).is_ok();
    if !has_others || dir.occupant() != Occupant::UnsharedWriter {
        return None;
    }

    let holder = match pid {
        Some(pid) if pid == std::process::id() => format!("this process ({pid})"),
        Some(pid) => format!("process {pid}"),
        None => "another process".into(),
    };
    let identity = field("identity ").map(|dir| format!(" with the identity in {dir}")).unwrap_or_default();
    Some(format!(
        "{holder}, which runs member {id} of a cluster in it: the member can be started again once that one has ended, or if \
         both use `NodeOptions::shared`; to use its map, connect to the cluster as a client, at {servers}{identity}"
    ))
}

/// Returns the advice to the operator of a log that has failed with `source`.
fn advice_after_log_failure(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::NotFound => {
            "its files were deleted or replaced while they were in use: close the map or stop the node, and open what is at that path now"
        }
        io::ErrorKind::ResourceBusy => "close the map or stop the node",
        _ => "stop, fix the disk, restart",
    }
}

/// Returns whether the process or the system is out of file descriptors. Only `open` fails this way, so the failed call
/// had no effect.
#[doc(hidden)]
pub fn is_out_of_file_descriptors(error: &io::Error) -> bool {
    const ENFILE: i32 = 23;
    const EMFILE: i32 = 24;
    matches!(error.raw_os_error(), Some(ENFILE | EMFILE))
}

/// Returns whether the device is full or a disk quota is exhausted.
pub(crate) fn is_no_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_io_error_gets_general_advice_only_if_it_has_none_of_its_own() {
        let message = |source| OpenError::io("read", Path::new("/d"))(source).to_string();
        assert_eq!(message(io::Error::other("why")), "cannot read /d; fix the cause and start again");
        assert_eq!(message(io::Error::other(AdvisedIoError("why; how".into()))), "cannot read /d");
        assert!(message(io::Error::from_raw_os_error(24)).contains("raise `ulimit -n`"));
    }

    #[test]
    fn the_message_for_a_directory_in_use_tells_this_process_from_another() {
        let own = std::process::id();
        for (pid, holder) in [
            (Some(own), format!("this process ({own})")),
            (Some(own + 1), format!("process {},", own + 1)),
            (None, "another process,".to_owned()),
        ] {
            let message = OpenError::InUse { path: "/d".into(), pid }.to_string();
            assert!(message.starts_with(&format!("/d is in use by {holder}")), "{message}");
        }
    }
}
