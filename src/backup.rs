//! Backups: a copy of the whole map in one file, taken while the map is in use. [`Clerk::backup`] and [`create`] write one, and
//! [`restore`](crate::restore) turns it into a data directory.
//!
//! The file has the members' snapshot format, with a checksum for each chunk and one for the whole.
//!
//! The snapshot comes from one member over one connection, and only from a member of the cluster whose leader confirmed the read
//! index: a list of servers may name nodes of two clusters, for instance after a restore.

use std::cmp::Reverse;
use std::ffi::OsStr;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use raftmap_net::ClientEndpoint;
use raftmap_storage::Kind;
use raftmap_storage::fs::{Claim, Fs, LOCK};
use raftmap_storage::os::{OsFs, anchored};
use raftmap_storage::snapshot::{Header, Reader, SnapshotError, Writer, file_name, parse_file_name};
use raftmap_storage::table::Record;
use raftmap_storage::types::Index;

use crate::admin::Conversation;
use crate::clerk::connection::direct::OwnNode;
use crate::clerk::deadline::Countdown;
use crate::clerk::error::Error;
use crate::clerk::{Clerk, ConnectOptions};
use crate::kv::{Outline, Page, Restore, RestoreError, Scan, StateMachine};
use crate::progress::Reporter;
pub use crate::progress::{Progress, Step};
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::source::{self, OpenSourceError, SourceError};
use crate::wire::client::{Answer, Ask};

/// Between two requests to a member that lags, or has too many backups in progress.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Attempts to find a member while the cluster id changes, which it does once on reaching cluster version 2.
const ATTEMPTS_MAX: usize = 3;
/// How long a server may take to report its status, at most: one that is down must not hold up a call without a deadline.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A summary of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The backup reflects the log up to this index, and nothing later.
    pub index: u64,
    /// The number of pairs.
    pub pairs: u64,
    /// The file's size in bytes.
    pub bytes: u64,
    /// The cluster id in the file. A backup taken at cluster version 1 has none.
    pub cluster_id: Option<ClusterUuid>,
}

/// Why a backup could not be created or read.
#[derive(Debug, thiserror::Error)]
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
    /// The file is intact but holds no valid map: another version wrote it, the map was corrupt before the backup, or it is the
    /// snapshot file of a directory with tables.
    #[error(
        "{} holds no {}",
        path.display(), if *source == RestoreError::NeedsTables { "whole map" } else { "map that this version can read" }
    )]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: RestoreError,
    },
    /// The file cannot be created under its name.
    #[error("cannot write {}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is something else than a backup, or cannot be opened, received or decompressed.
    #[error(transparent)]
    Source(SourceError),
}

impl BackupError {
    /// Whether the file was read, and holds no usable backup. Otherwise it may: it was not read, has a later format, or is known
    /// to be something else, such as an encrypted file.
    pub fn is_invalid(&self) -> bool {
        match self {
            Self::Damaged(_) | Self::Source(SourceError::Gzip { .. }) => true,
            Self::Content { source, .. } => !matches!(source, RestoreError::Version { .. }),
            Self::Source(SourceError::OtherKind { kind, .. }) => {
                matches!(kind, Kind::AlteredBackup | Kind::Empty | Kind::Text | Kind::Unknown)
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

/// Writes a backup of the map to `file`. An existing file is replaced only once the new one is complete and synced. The backup
/// contains every write that was acknowledged before the call. It is read from a follower if `servers` names one. Servers of
/// another cluster than the first to respond are skipped. `progress` is called with the number of bytes received so far.
///
/// Needs the identity of a member, or of a client named `operator` or `operator-…`.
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
    create_from_servers(servers, options, timeout, file, progress, Reporter::default())
        .await
        .map(|(backup, _)| backup)
}

/// As [`create`], and also returns the source cluster's id, which the file lacks at cluster version 1.
#[doc(hidden)]
pub async fn create_with_id(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<(Backup, Option<ClusterUuid>), BackupError> {
    create_from_servers(servers, options, timeout, file, drop, Reporter::to(progress)).await
}

async fn create_from_servers(
    servers: &[SocketAddr],
    options: &ConnectOptions,
    timeout: Duration,
    file: &Path,
    received: impl FnMut(u64),
    progress: Reporter,
) -> Result<(Backup, Option<ClusterUuid>), BackupError> {
    let output = PartialBackup::begin(file).await?;
    let clerk = Clerk::connect(servers, options).map_err(Error::from)?.with_deadline(timeout);
    let endpoint = |server: SocketAddr| Ok(options.endpoint(&[server.into()])?);
    let (held, cluster_id) = hold_in_cluster(&clerk, servers, &endpoint, timeout).await?;
    Ok((download_image(held, output, timeout, received, progress).await?, cluster_id))
}

impl Clerk {
    /// Writes a backup of the whole map to `file`, while reads and writes go on. It contains every write that was acknowledged
    /// before the call, also outside the prefix of [`within`](Self::within). An existing file is replaced only once the new one
    /// is complete, verified and synced.
    ///
    /// A [`Node`](crate::Node) and its clients read that node's own copy, without the network. Any other client reads from a
    /// member, as [`backup::create`](create) does, and needs the same identity. The deadline applies to each part of the map.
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
        self.create_backup_boxed(file.as_ref().into(), Reporter::default()).await
    }

    /// As [`backup`](Self::backup), and calls `progress` often, from any thread.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn backup_with_progress(
        &self,
        file: impl AsRef<Path>,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Backup, BackupError> {
        self.create_backup_boxed(file.as_ref().into(), Reporter::to(progress)).await
    }

    /// Boxed, so that it is compiled in this crate.
    #[inline(never)]
    fn create_backup_boxed(
        &self,
        file: PathBuf,
        progress: Reporter,
    ) -> Pin<Box<dyn Future<Output = Result<Backup, BackupError>> + Send + '_>> {
        Box::pin(async move {
            self.check_usable()?;
            let output = PartialBackup::begin(&file).await?;
            let held = match self.own_node() {
                Some(node) => hold_in_process(self, node).await?,
                None => hold_remotely(self).await?,
            };
            download_image(held, output, self.deadline(), drop, progress).await
        })
    }
}

/// Writes the image to the file, part by part, and verifies it.
async fn download_image(
    HeldImage { mut member, image, header, configuration }: HeldImage,
    output: PartialBackup,
    timeout: Duration,
    mut received: impl FnMut(u64),
    progress: Reporter,
) -> Result<Backup, BackupError> {
    let mut writer = Writer::with_roster(OsFs, &output.folder, header.clone(), &configuration)?;
    let (mut offset, mut last) = (0, false);
    while !last {
        let answer = request_with_retries(&mut member, Ask::Part { image, offset }, timeout).await?;
        let Answer::Part { bytes, last: is_last } = answer else {
            return Err(unexpected_response(&answer).into());
        };
        (offset, last) = (offset + bytes.len() as u64, is_last);
        writer = run_blocking_io(move || writer.write(&bytes).map(|()| writer)).await??;
        received(offset);
        progress.report(Step::Receiving, offset, None);
    }
    drop(member);
    run_blocking_io(move || writer.publish()).await??;
    let published = output.folder.join(file_name(header.position));
    let checked = published.clone();
    let backup = run_blocking_io(move || Checked::read(&checked, &progress)).await??.backup();
    output.rename_to_target(&published)?;
    Ok(backup)
}

/// The cluster that a client talks to, as its leader describes it.
#[derive(Default)]
struct TargetCluster {
    /// `None`: the cluster version is 1, and the leader runs version 0.2.0 or earlier or knows no id.
    id: Option<ClusterUuid>,
    /// The index of its newest configuration.
    configured_at: u64,
    /// The addresses of its members, as far as they are known.
    members: Vec<SocketAddr>,
    leader: Option<SocketAddr>,
}

impl TargetCluster {
    async fn discover(clerk: &Clerk) -> Result<Self, Error> {
        let members = match clerk.members().await {
            // Version 0.1.0 cannot list the members.
            Err(Error::Unsupported(_)) => return Ok(Self::default()),
            members => members?,
        };
        let id = match members.version().has_dynamic_membership() {
            true => Some(ClusterUuid::of_origin(&members.origin)),
            false => clerk.reported_cluster_id().await?,
        };
        let address = |id| members.get(id)?.address.as_ref()?.socket();
        let addresses = members.members.iter().filter_map(|member| address(member.id)).collect();
        Ok(Self { id, configured_at: members.index, members: addresses, leader: address(members.node) })
    }

    /// The servers to ask, in order.
    fn servers_in_order(&self, mut servers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        if self.id.is_some() {
            // At cluster version 1 a follower on 0.2.0 or earlier cannot report the id, and it may be the only listed server.
            let leader = self.leader.filter(|leader| !servers.contains(leader));
            servers.extend(leader);
        } else if servers.iter().any(|server| self.members.contains(server)) {
            // Without an id, only its address shows that a server is a member.
            servers.retain(|server| self.members.contains(server));
        }
        servers
    }

    /// Whether a snapshot with `configuration`, from a node that reported the cluster id `reported`, belongs to this cluster.
    fn is_origin_of(&self, configuration: &[u8], reported: Option<ClusterUuid>) -> bool {
        match cluster_id_in(configuration) {
            Some(id) => self.id == Some(id),
            None => self.id.is_none() || self.id == reported,
        }
    }
}

fn cluster_id_in(configuration: &[u8]) -> Option<ClusterUuid> {
    Configuration::decode(configuration).ok()?.cluster_id()
}

/// A point-in-time image of the map that a member keeps for this backup.
struct HeldImage {
    member: ImageSource,
    /// The image's number on that member.
    image: u64,
    header: Header,
    configuration: Bytes,
}

/// A connection to the member that provides the image.
enum ImageSource {
    Remote(Conversation),
    InProcess(OwnNode),
}

impl ImageSource {
    async fn ask(&mut self, ask: Ask) -> Result<Answer, Error> {
        match self {
            Self::Remote(member) => member.ask(ask).await,
            Self::InProcess(node) => node.ask(ask).await,
        }
    }

    async fn request_image(mut self, at_least: Index, timeout: Duration) -> Result<HeldImage, Error> {
        match request_with_retries(&mut self, Ask::Image { at_least }, timeout).await? {
            Answer::Image { image, position, cluster, membership, configuration } => Ok(HeldImage {
                member: self,
                image,
                header: Header { position, cluster, membership },
                configuration,
            }),
            other => Err(unexpected_response(&other)),
        }
    }
}

/// Gives the endpoint with which to connect to a server.
type EndpointFactory<'a> = &'a (dyn Fn(SocketAddr) -> Result<ClientEndpoint, Error> + Sync);

/// Gets an image from the node of `clerk`, once that has applied all acknowledged writes.
async fn hold_in_process(clerk: &Clerk, node: OwnNode) -> Result<HeldImage, Error> {
    let at_least = Index(clerk.read_index().await?);
    let held = ImageSource::InProcess(node).request_image(at_least, clerk.deadline()).await?;
    match cluster_id_in(&held.configuration).zip(clerk.cluster_id()) {
        Some((own, used)) if own != used => Err(Error::ClusterChanged),
        Some(_) | None => Ok(held),
    }
}

/// Gets an image from one of the servers that `clerk` knows.
async fn hold_remotely(clerk: &Clerk) -> Result<HeldImage, Error> {
    // Tells why no server can be reached, which the lookups would hide.
    clerk.read_index().await?;
    let ((names, endpoint), mut servers) = (clerk.remote_servers(), Vec::new());
    let endpoint = endpoint.ok_or(Error::Stopped)?;
    for name in names {
        servers.extend(tokio::net::lookup_host(name.as_str()).await.into_iter().flatten());
    }
    Ok(hold_in_cluster(clerk, &servers, &|_| Ok(endpoint.clone()), clerk.deadline()).await?.0)
}

/// Gets an image with all acknowledged writes of the cluster that `clerk` talks to, and that cluster's id.
async fn hold_in_cluster(
    clerk: &Clerk,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<(HeldImage, Option<ClusterUuid>), Error> {
    for _ in 0..ATTEMPTS_MAX {
        let target = TargetCluster::discover(clerk).await?;
        let at_least = Index(clerk.read_index().await?.max(target.configured_at));
        // A read index is valid only in the cluster that returned it.
        if TargetCluster::discover(clerk).await?.id != target.id {
            continue;
        }
        match hold_on_first_member(&target, servers, endpoints, timeout, at_least).await {
            Err(_) if TargetCluster::discover(clerk).await.is_ok_and(|now| now.id != target.id) => {}
            held => return Ok((held?, target.id)),
        }
    }
    Err(Error::Protocol("the cluster id keeps changing: name the servers of one cluster".into()))
}

/// The servers that respond: followers first, the one with the highest applied index at the front.
async fn rank_servers_followers_first(
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
) -> Result<Vec<SocketAddr>, Error> {
    let (mut found, mut failed) = (Vec::new(), None);
    for server in servers {
        let status = async {
            Conversation::begin(*server, endpoints(*server)?, timeout.min(STATUS_TIMEOUT_MAX))
                .await?
                .ask(Ask::Status)
                .await
        };
        match status.await {
            Ok(Answer::Status(status)) => {
                found.push((status.role != "follower", Reverse(status.applied), *server))
            }
            Ok(other) => failed = Some(unexpected_response(&other)),
            Err(error) => failed = Some(error),
        }
    }
    found.sort();
    match failed {
        Some(error) if found.is_empty() => Err(error),
        _ => Ok(found.into_iter().map(|(_, _, server)| server).collect()),
    }
}

/// Gets an image from the first member of `target` that provides one.
async fn hold_on_first_member(
    target: &TargetCluster,
    servers: &[SocketAddr],
    endpoints: EndpointFactory<'_>,
    timeout: Duration,
    at_least: Index,
) -> Result<HeldImage, Error> {
    let mut failed = Error::NoAnswer { deadline: timeout };
    for server in target.servers_in_order(rank_servers_followers_first(servers, endpoints, timeout).await?) {
        let begin = || async move { Conversation::begin(server, endpoints(server)?, timeout).await };
        let foreign = || Error::Protocol(format!("{server} does not report the id of this cluster"));
        let held = async {
            let mut member = begin().await?;
            let reported = match member.ask(Ask::ClusterInfo).await {
                Ok(Answer::ClusterInfo(info)) => info.cluster_id,
                Ok(other) => return Err(unexpected_response(&other)),
                // Versions up to 0.2.0 may close the connection after a request that they cannot decode.
                Err(Error::Unsupported(_)) => {
                    member = begin().await?;
                    None
                }
                Err(error) => return Err(error),
            };
            // A node of another cluster may never reach `at_least`, so this does not wait for its image.
            if target.id.zip(reported).is_some_and(|(ours, theirs)| ours != theirs) {
                return Err(foreign());
            }
            let held = ImageSource::Remote(member).request_image(at_least, timeout).await?;
            if target.is_origin_of(&held.configuration, reported) { Ok(held) } else { Err(foreign()) }
        };
        match held.await {
            Ok(held) => return Ok(held),
            // This member may run an old version, or lag: try the next one.
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// Retries the request while the member is busy or lags.
async fn request_with_retries(
    member: &mut ImageSource,
    ask: Ask,
    timeout: Duration,
) -> Result<Answer, Error> {
    let end = Countdown::start(timeout);
    loop {
        match member.ask(ask.clone()).await {
            Err(Error::Busy(_)) if !end.left().is_zero() => tokio::time::sleep(RETRY_DELAY).await,
            Err(Error::Busy(_)) => {
                return Err(Error::Busy(
                    "other backups are running already, or the node is still catching up: try again",
                ));
            }
            answer => return answer,
        }
    }
}

fn unexpected_response(answer: &Answer) -> Error {
    Error::Protocol(format!("unexpected response to a backup request: {answer:?}"))
}

/// Runs blocking disk I/O off the runtime's worker threads.
async fn run_blocking_io<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    tokio::task::spawn_blocking(work).await.map_err(|_| Error::RuntimeEnded)
}

/// The backup while it is written, in a new folder beside the target file: `FILE.part-` and a random number.
struct PartialBackup {
    file: PathBuf,
    folder: PathBuf,
    /// Distinguishes this folder from that of a killed backup. On a file system without locks, leftovers are never removed.
    _lock: Option<<OsFs as Fs>::Lock>,
}

impl PartialBackup {
    async fn begin(file: &Path) -> Result<Self, BackupError> {
        let file = file.to_path_buf();
        run_blocking_io(move || Self::create(file)).await?
    }

    fn create(file: PathBuf) -> Result<Self, BackupError> {
        let failed = |path: &Path, source| BackupError::Io { path: path.to_path_buf(), source };
        let name = file.file_name().filter(|_| !file.is_dir());
        let mut name = name.ok_or_else(|| failed(&file, io::ErrorKind::IsADirectory.into()))?.to_os_string();
        // The final rename would replace a device, a pipe or a link to one with a plain file.
        if file == Path::new("-") || file.symlink_metadata().is_ok_and(|found| !found.is_file()) {
            return Err(failed(
                &file,
                io::Error::other("a backup goes to a plain file, not to a link, pipe or device"),
            ));
        }
        let file = anchored(&file);
        name.push(".part-");
        remove_abandoned_folders(parent(&file), &name);
        let random = OsFs.entropy().map_err(|source| failed(&file, source))?;
        name.push(format!("{:032x}", u128::from_le_bytes(random)));
        let folder = parent(&file).join(name);
        std::fs::create_dir(&folder).map_err(|source| failed(&folder, source))?;
        let lock = OsFs.claim(&folder, Claim::Write).ok();
        Ok(Self { file, folder, _lock: lock })
    }

    /// Renames the finished snapshot to the target file, and syncs the directory.
    fn rename_to_target(&self, published: &Path) -> Result<(), BackupError> {
        let renamed = std::fs::rename(published, &self.file);
        let synced = renamed.and_then(|()| std::fs::File::open(parent(&self.file))?.sync_all());
        synced.map_err(|source| BackupError::Io { path: self.file.clone(), source })
    }
}

impl Drop for PartialBackup {
    fn drop(&mut self) {
        remove_temp_folder(&self.folder);
    }
}

fn parent(file: &Path) -> &Path {
    file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes the leftovers of killed backups to the same file: folders whose lock is not held.
fn remove_abandoned_folders(parent: &Path, prefix: &OsStr) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        let folder = entry.path();
        let is_random = |rest: &[u8]| rest.len() == 32 && rest.iter().all(u8::is_ascii_hexdigit);
        if entry.file_name().as_encoded_bytes().strip_prefix(prefix.as_encoded_bytes()).is_some_and(is_random)
            && folder.join(LOCK).exists()
            && let Ok(_lock) = OsFs.claim(&folder, Claim::Look)
        {
            remove_temp_folder(&folder);
        }
    }
}

/// Removes a folder that holds only a backup's temporary files. A folder with any other content is left alone.
fn remove_temp_folder(folder: &Path) {
    let is_ours = |name: &str| name == LOCK || name.starts_with("tmp-") || parse_file_name(name).is_some();
    let Ok(entries) = std::fs::read_dir(folder) else { return };
    let names: Vec<_> = entries.flatten().map(|entry| entry.file_name()).collect();
    if names.iter().all(|name| name.to_str().is_some_and(is_ours)) {
        names.iter().for_each(|name| _ = std::fs::remove_file(folder.join(name)));
        let _stays = std::fs::remove_dir(folder);
    }
}

/// Verifies a whole backup, and returns its summary. It may be gzipped or a pipe, and then passes through an unnamed file in the
/// directory for temporary files. Its pairs need not fit in memory.
///
/// # Errors
/// See [`BackupError`].
pub fn check(file: &Path) -> Result<Backup, BackupError> {
    Checked::read(file, &Reporter::default()).map(|checked| checked.backup())
}

/// As [`check`], and calls `progress` often.
///
/// # Errors
/// See [`BackupError`].
pub fn check_with_progress(
    file: &Path,
    progress: impl Fn(Progress) + Send + Sync + 'static,
) -> Result<Backup, BackupError> {
    Checked::open(file, progress).map(|checked| checked.backup())
}

/// A backup that was verified. Its pairs stay in the file.
#[derive(Debug)]
#[doc(hidden)]
pub struct Checked {
    path: PathBuf,
    reader: Reader,
    outline: Outline,
}

impl Checked {
    /// Reads and checks a backup, as [`check`] does.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn open(
        file: &Path,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Self, BackupError> {
        Self::read(file, &Reporter::to(progress))
    }

    fn read(file: &Path, progress: &Reporter) -> Result<Self, BackupError> {
        let (reader, mut restore) = (source::open_backup(file, progress)?, Restore::for_tables());
        let mut has_read = progress.byte_counter(Step::Reading, reader.content_len());
        for chunk in reader.content() {
            restore.feed(&chunk.inspect(|chunk| has_read(chunk.len()))?).map_err(content_error(file))?;
        }
        let outline = restore.finish_without_pairs().map_err(content_error(file))?;
        let (checked, mut with_ttl) = (Self { path: file.into(), reader, outline }, 0);
        // The TTLs come after the pairs, so matching them takes a second pass.
        if checked.outline.ttls() > 0 {
            let count = |_: Record<'_>, ttl: Option<Duration>| {
                with_ttl += u64::from(ttl.is_some());
                Ok::<_, std::convert::Infallible>(())
            };
            checked.visit_pairs(progress, count)?.unwrap_or_else(|never| match never {});
        }
        checked.outline.check_ttls(with_ttl).map_err(content_error(file)).map(|()| checked)
    }

    /// The backup's summary.
    pub fn backup(&self) -> Backup {
        summarize(&self.reader, self.outline.pairs())
    }

    /// Passes each pair and its remaining TTL to `visit`, in key order, until that fails.
    ///
    /// # Errors
    /// The file can no longer be read. The inner error is that of `visit`.
    pub fn for_each<E>(
        &self,
        visit: impl FnMut(Record<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, BackupError> {
        self.visit_pairs(&Reporter::default(), visit)
    }

    fn visit_pairs<E>(
        &self,
        progress: &Reporter,
        mut visit: impl FnMut(Record<'_>, Option<Duration>) -> Result<(), E>,
    ) -> Result<Result<(), E>, BackupError> {
        let mut has_read = progress.byte_counter(Step::Reading, self.reader.content_len());
        let (mut restore, mut visited) = (Restore::for_tables(), Ok(()));
        let mut chunks = self.reader.content();
        while let Some(chunk) = chunks.next().filter(|_| visited.is_ok()) {
            let pass = |pair: Record<'_>| {
                if visited.is_ok() {
                    visited = visit(pair, self.outline.ttl(pair.key));
                }
            };
            let chunk = chunk.inspect(|chunk| has_read(chunk.len()))?;
            restore.feed_passing(&chunk, pass).map_err(content_error(&self.path))?;
        }
        Ok(visited)
    }
}

fn content_error(file: &Path) -> impl Fn(RestoreError) -> BackupError {
    |source| BackupError::Content { path: file.to_path_buf(), source }
}

fn summarize(reader: &Reader, pairs: u64) -> Backup {
    let (id, cluster_id) = (reader.id(), cluster_id_in(reader.roster()));
    Backup { index: id.position.index.0, pairs, bytes: id.length, cluster_id }
}

/// A backup's pairs, loaded into memory. [`restore::look`](crate::restore::look) also reads a backup that does not fit.
#[derive(Debug)]
pub struct Contents {
    backup: Backup,
    map: StateMachine,
}

impl Contents {
    /// Reads and checks a backup, as [`check`] does.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn open(file: &Path) -> Result<Self, BackupError> {
        let reader = source::open_backup(file, &Reporter::default())?;
        let mut restore = Restore::new();
        for chunk in reader.content() {
            restore.feed(&chunk?).map_err(content_error(file))?;
        }
        let map = restore.finish().map_err(content_error(file))?;
        Ok(Self { backup: summarize(&reader, map.len() as u64), map })
    }

    /// The backup's summary.
    pub fn backup(&self) -> Backup {
        self.backup
    }

    /// A page of pairs, as [`Clerk::scan`] returns it.
    pub fn scan(&self, scan: &Scan) -> Page {
        // Only a read of a table can fail, and `Restore::new` builds no map with tables.
        self.map.scan(scan).unwrap_or_default()
    }

    /// The key's remaining TTL when the backup was taken. `None`: the key has no TTL, or is absent.
    pub fn ttl(&self, key: &[u8]) -> Option<Duration> {
        self.map.ttl(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The other cluster has applied more, so its node is asked first.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_is_not_taken_from_a_node_of_another_cluster() {
        let (dir, timeout) = (tempfile::tempdir().unwrap(), Duration::from_secs(60));
        let servers: Vec<SocketAddr> = crate::free_addresses(2).unwrap().into_values().collect();
        let start =
            |name, address| crate::Node::start(crate::NodeConfig::new(1, dir.path().join(name), address));
        let (ours, theirs) =
            tokio::try_join!(start("ours", servers[0]), start("theirs", servers[1])).unwrap();
        ours.with_deadline(timeout).put("key", "ours").await.unwrap();
        for _ in 0..10 {
            theirs.with_deadline(timeout).put("key", "theirs").await.unwrap();
        }
        let options = ConnectOptions::default();
        let clerk = Clerk::connect(&servers[..1], &options).unwrap().with_deadline(timeout);
        let endpoint = |server: SocketAddr| Ok(options.endpoint(&[server.into()])?);
        let (held, id) = hold_in_cluster(&clerk, &servers, &endpoint, timeout).await.unwrap();
        let expected = crate::admin::cluster_info(servers[0], &options, timeout).await.unwrap().cluster_id;
        assert!(expected.is_some());
        assert_eq!((id, cluster_id_in(&held.configuration)), (expected, expected));
        tokio::try_join!(ours.shutdown(), theirs.shutdown()).unwrap();
    }

    #[tokio::test]
    async fn a_backup_with_a_ttl_for_an_absent_key_fails_its_check() {
        let dir = tempfile::tempdir().unwrap();
        let (map, file) =
            (crate::Node::open(dir.path().join("map")).await.unwrap(), dir.path().join("backup"));
        map.put_for("key", "value", Duration::from_secs(3_600)).await.unwrap();
        map.backup(&file).await.unwrap();
        let reader = Reader::open_file(&OsFs, &file).unwrap();
        let mut content: Vec<u8> = reader.content().flat_map(Result::unwrap).collect();
        // The last record is the TTL, and ends with its key.
        *content.last_mut().unwrap() ^= 1;
        let mut writer =
            Writer::with_roster(OsFs, dir.path(), reader.header().clone(), reader.roster()).unwrap();
        writer.write(&content).unwrap();
        let refused = check(&dir.path().join(file_name(writer.publish().unwrap().position))).unwrap_err();
        assert!(
            matches!(refused, BackupError::Content { source: RestoreError::Damaged { .. }, .. }),
            "{refused:?}"
        );
    }

    #[test]
    fn a_backup_image_is_accepted_only_with_the_expected_cluster_id() {
        use raftmap_storage::types::{DiskId, NodeId};

        use crate::raft::membership::configuration::{Member, Role};
        let [ours, theirs] = [1, 2].map(|byte| ClusterUuid::from_bytes([byte; 16]));
        let configuration = |id: ClusterUuid| {
            let member = Member { disk: DiskId([1; 16]), role: Role::Voter, address: "a:1".parse().ok() };
            let members = [(NodeId(1), member)].into();
            Configuration {
                cluster_version: crate::raft::Version::V2,
                origin: id.origin(None),
                members,
                ..Configuration::first(&[].into())
            }
            .encode()
            .unwrap()
        };
        let (known, unknown) =
            (TargetCluster { id: Some(ours), ..TargetCluster::default() }, TargetCluster::default());
        assert!(
            known.is_origin_of(&configuration(ours), None)
                && !known.is_origin_of(&configuration(theirs), None)
        );
        assert!(
            known.is_origin_of(&[], Some(ours))
                && !known.is_origin_of(&[], Some(theirs))
                && !known.is_origin_of(&[], None)
        );
        assert!(unknown.is_origin_of(&[], None) && !unknown.is_origin_of(&configuration(theirs), None));
    }

    #[test]
    fn without_a_cluster_id_a_backup_asks_only_servers_listed_as_members() {
        let [leader, follower, stranger] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let target = TargetCluster {
            members: vec![leader, follower],
            leader: Some(leader),
            ..TargetCluster::default()
        };
        assert_eq!(target.servers_in_order(vec![stranger, follower]), [follower]);
        assert_eq!(target.servers_in_order(vec![stranger]), [stranger], "a forwarded port");
        let target = TargetCluster { id: Some(ClusterUuid::from_bytes([1; 16])), ..target };
        assert_eq!(target.servers_in_order(vec![stranger, follower]), [stranger, follower, leader]);
    }

    #[test]
    fn a_backup_removes_only_the_temporary_folders_of_killed_backups() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("map");
        let folder = |name: &str, files: &[&str]| {
            let folder = dir.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            files.iter().for_each(|file| std::fs::write(folder.join(file), "x").unwrap());
            folder
        };
        let snapshot = file_name(raftmap_storage::types::Position::new(7, 1));
        let dead = folder(&format!("map.part-{:032x}", 1), &[LOCK, "tmp-1", &snapshot]);
        let others = [
            folder("map.part-old", &[LOCK, "tmp-1", &snapshot]),
            folder("map.part", &["tmp-1", &snapshot]),
            folder(&format!("map.part-{:032x}", 2), &["tmp-1", &snapshot]),
            folder(&format!("map.part-{:032x}", 3), &[LOCK, "notes", &snapshot]),
            folder(&format!("map2.part-{:032x}", 1), &[LOCK, &snapshot]),
        ];
        let first = PartialBackup::create(file.clone()).unwrap();
        std::fs::write(first.folder.join("tmp-1"), "x").unwrap();
        let second = PartialBackup::create(file).unwrap();
        assert!(!dead.exists() && first.folder.join("tmp-1").exists() && second.folder.exists());
        assert!(others.iter().all(|folder| folder.join(&snapshot).exists()));
        drop((first, second));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), others.len());
    }
}
