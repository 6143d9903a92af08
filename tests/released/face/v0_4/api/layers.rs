//! The crates `raftmap::net` and `raftmap::storage`.

use std::fmt::{Debug, Display};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap::{Lock, net, storage};

use super::{Plain, Shared, Unwinds};

const _: usize = storage::PathKind::DETECTION_PREFIX_BYTES;
const _: &str = storage::names::LEASED_KEYS_FILE;
const _: &str = storage::names::LOG_CLOCK_FILE;
const _: &str = storage::names::RESTORE_LINEAGE_FILE;
const _: &str = storage::names::SCRUB_PROGRESS_FILE;

renamed! {
    net::Port = net::BoundPort;
    net::identity::Name = net::CertificateName;
    net::identity::Role = net::CertificateRole;
    net::identity::Certified = net::CertifiedPeer;
    net::identity::OutOfReach = net::LoopbackOnlyIdentityError;
    net::ConnectError = net::NodeConnectError;
    net::Rival = net::PeerProcess;
    net::Peers = net::PeerTransport;
    net::Credit = net::ReceiveCredit;
    net::SnapshotError = net::SnapshotSendError;
    net::Class = net::TrafficClass;
    net::Event = net::TransportEvent;
    net::Limits = net::TransportLimits;
    net::LimitsError = net::TransportLimitsError;
    net::StartError = net::TransportStartError;
    net::Stats = net::TransportStats;
    net::frame::Decoder = net::frame::FrameDecoder;
    net::identity::Shown = net::identity::CertificateSummary;
    net::relay::Counts = net::relay::DatagramCounts;
    net::relay::Weather = net::relay::LinkFaults;
    storage::Piece = storage::ContiguousLogRun;
    storage::Identity = storage::DataDirIdentity;
    storage::Recovered = storage::RecoveredLog;
    storage::Salvaged<storage::os::OsFs> = storage::SalvagedLog<storage::os::OsFs>;
    storage::Part = storage::SegmentRole;
    storage::Summary = storage::VerifiedDirectorySummary;
    storage::Finding = storage::VerifiedLogFile;
    storage::Counters = storage::WalCounters;
    storage::Chore<storage::os::OsFs> = storage::WalMaintenanceJob<storage::os::OsFs>;
    storage::ChoreDone<storage::os::OsFs> = storage::WalMaintenanceOutcome<storage::os::OsFs>;
    storage::Options = storage::WalOptions;
    storage::Synced = storage::WalSyncOutcome;
    storage::fs::Claim = storage::fs::DirectoryLockMode;
    storage::quota::Bounded<storage::os::OsFile, storage::os::OsFs> = storage::quota::QuotaFile<storage::os::OsFile, storage::os::OsFs>;
    storage::quota::Quota<storage::os::OsFs> = storage::quota::QuotaFs<storage::os::OsFs>;
    storage::snapshot::Content<'static> = storage::snapshot::SnapshotContentReader<'static>;
    storage::snapshot::Header = storage::snapshot::SnapshotFileHeader;
    storage::snapshot::Reader = storage::snapshot::SnapshotFileReader;
    storage::snapshot::Receiver<storage::os::OsFs> = storage::snapshot::SnapshotFileReceiver<storage::os::OsFs>;
    storage::snapshot::Writer<storage::os::OsFs> = storage::snapshot::SnapshotFileWriter<storage::os::OsFs>;
    storage::types::Membership = storage::types::StaticMembership;
}

functions! {
    fn net::ClientEndpoint::close_connections(this: &net::ClientEndpoint);
    fn net::NodeConnectError::is_revoked(this: &net::NodeConnectError) -> bool;
    fn net::PeerTransport::reconnect_all_peers(this: &net::PeerTransport);
    fn net::PeerTransport::seek_peers_without_delay(this: &net::PeerTransport, addresses: Vec<Arc<str>>);
    fn net::PeerTransport::send_streamed_snapshot(this: &net::PeerTransport, to: u64, announcement: Bytes,
        body: Arc<dyn net::SnapshotBody>, report: Box<dyn FnMut(net::SnapshotReport) + Send>) -> Result<(),
        net::SnapshotSendError>;
    fn net::PeerTransport::zeroed_counters() -> Vec<(&'static str, u64)>;
    fn net::frame::FrameDecoder::partial_frame_payload_len(this: &net::frame::FrameDecoder) ->
        Result<Option<usize>, net::frame::FrameError>;
    fn net::relay::Relay::set_faults_to_target(this: &net::relay::Relay, faults: net::relay::LinkFaults);
    fn net::relay::Relay::set_faults_from_target(this: &net::relay::Relay, faults: net::relay::LinkFaults);
    fn net::relay::Relay::set_faults_for_source(this: &net::relay::Relay, source: SocketAddr, there:
        net::relay::LinkFaults, back: net::relay::LinkFaults);
    fn net::relay::Relay::default_faults(this: &net::relay::Relay) -> (net::relay::LinkFaults,
        net::relay::LinkFaults);
    fn net::relay::Relay::faults_for_source(this: &net::relay::Relay, source: SocketAddr) ->
        (net::relay::LinkFaults, net::relay::LinkFaults);
    fn storage::DirGuard::upgrade_directory_format(this: &storage::DirGuard<F>, format:
        storage::DataDirFormat) -> Result<(), storage::snapshot::SnapshotError> where [F: storage::fs::Fs];
    fn storage::PathKind::detect_from_first_bytes(head: &[u8]) -> storage::PathKind;
    fn storage::PathKind::of_file(file: &impl storage::fs::File) -> io::Result<storage::PathKind>;
    fn storage::PathKind::is_directory(this: &storage::PathKind) -> bool;
    fn storage::PathKind::advice(this: &storage::PathKind) -> &'static str;
    fn storage::SalvagedLog::may_have_lost_tail_entries(this: &storage::SalvagedLog<F>) -> bool where [F:
        storage::fs::Fs];
    fn storage::SalvagedLog::take_non_corruption_error(this: &mut storage::SalvagedLog<F>) ->
        Option<storage::OpenError> where [F: storage::fs::Fs];
    fn storage::Wal::enable_segment_growth_up_to(this: &mut storage::Wal<F>, options: storage::WalOptions) ->
        Result<(), storage::OpenError> where [F: storage::fs::Fs];
    fn storage::Wal::has_room_for_election(this: &storage::Wal<F>) -> bool where [F: storage::fs::Fs];
    fn storage::Wal::next_maintenance_job(this: &mut storage::Wal<F>) -> Option<storage::WalMaintenanceJob<F>>
        where [F: storage::fs::Fs];
    fn storage::Wal::finish_maintenance_job(this: &mut storage::Wal<F>, done:
        storage::WalMaintenanceOutcome<F>) -> Result<(), storage::StoreError> where [F: storage::fs::Fs];
    fn storage::Wal::begin_space_reclaim(this: &mut storage::Wal<F>, step: storage::SpaceReclaimStep) where
        [F: storage::fs::Fs];
    fn storage::Wal::take_space_reclaim_outcome(this: &mut storage::Wal<F>) ->
        Option<storage::SpaceReclaimOutcome> where [F: storage::fs::Fs];
    fn storage::Wal::sync_last_witness(this: &mut storage::Wal<F>) -> Result<(), storage::StoreError> where
        [F: storage::fs::Fs];
    fn storage::Wal::set_format_upgrade_callback(this: &mut storage::Wal<F>, announced_by: fn(&[u8]) ->
        storage::DataDirFormat) where [F: storage::fs::Fs];
    fn storage::Wal::raise_payload_limit(this: &mut storage::Wal<F>, payload_max: u32) where [F:
        storage::fs::Fs];
    fn storage::Wal::retry_maintenance(this: &mut storage::Wal<F>) where [F: storage::fs::Fs];
    fn storage::Wal::preallocated_bytes_if_nearly_full(this: &storage::Wal<F>) -> Option<u64> where [F:
        storage::fs::Fs];
    fn storage::Wal::has_maintenance_progressed(this: &mut storage::Wal<F>) -> bool where [F:
        storage::fs::Fs];
    fn storage::WalOptions::with_initial_segment_bytes(this: storage::WalOptions, segment_bytes: u64) ->
        storage::WalOptions;
    fn storage::boots::increment_boot_count(fs: &F, dir: &Path) -> io::Result<u64> where [F: storage::fs::Fs];
    fn storage::boots::read_current_boot_count(fs: &F, dir: &Path) -> Option<u64> where [F: storage::fs::Fs];
    fn storage::find_conflicting_foreign_file(fs: &F, dir: &Path) -> Result<Option<PathBuf>,
        storage::OpenError> where [F: storage::fs::Fs];
    fn storage::forgot::read_stale_marker_reason(fs: &F, dir: &Path) -> io::Result<Option<String>> where [F:
        storage::fs::Fs];
    fn storage::forgot::write_stale_marker(fs: &F, dir: &Path, reason: &str) -> io::Result<()> where [F:
        storage::fs::Fs];
    fn storage::has_log(fs: &F, dir: &Path) -> Result<bool, storage::OpenError> where [F: storage::fs::Fs];
    fn storage::names::is_data_dir_file_name(name: &str) -> bool;
    fn storage::os::PinnedDirFs::new(path: impl Into<PathBuf>) -> storage::os::PinnedDirFs;
    fn storage::os::PinnedDirFs::lock_timeout(this: storage::os::PinnedDirFs, timeout: Duration) ->
        storage::os::PinnedDirFs;
    fn storage::os::PinnedDirFs::read_only_with_memory_overlay(this: storage::os::PinnedDirFs) ->
        storage::os::PinnedDirFs;
    fn storage::quarantine_log(fs: &F, dir: &Path) -> Result<(), storage::OpenError> where [F:
        storage::fs::Fs];
    fn storage::read_data_dir_identity(fs: &F, dir: &Path) -> Result<storage::DataDirIdentity,
        storage::OpenError> where [F: storage::fs::Fs];
    fn storage::snapshot::SnapshotFileReader::of_file(file: impl storage::fs::File, path: &Path) ->
        Result<storage::snapshot::SnapshotFileReader, storage::snapshot::SnapshotError>;
    fn storage::snapshot::SnapshotFileReader::open_file_with_progress(fs: &F, path: &Path, progress: impl
        FnMut(u64, u64)) -> Result<storage::snapshot::SnapshotFileReader, storage::snapshot::SnapshotError>
        where [F: storage::fs::Fs];
    fn storage::snapshot::SnapshotFileReader::of_file_with_progress(file: impl storage::fs::File, path: &Path,
        progress: impl FnMut(u64, u64)) -> Result<storage::snapshot::SnapshotFileReader,
        storage::snapshot::SnapshotError>;
    fn storage::verify_with_tables(fs: F, dir: &Path, report: impl FnMut(storage::VerifiedLogFile),
        report_table: impl FnMut(storage::VerifiedTableFile)) -> Result<storage::VerifiedDirectorySummary,
        storage::OpenError> where [F: storage::fs::Fs];
}

structs! {
    non_exhaustive storage::VerifiedTableFile { path: PathBuf, in_force: bool }
}

enums! {
    non_exhaustive storage::DataDirFormat { First, Configurations, Spans, Fourth }
    non_exhaustive storage::PathKind {
        DataDirectory, DataDirectories { 0: Vec<String> }, Certificates, EtcdDirectory, Directory,
        DanglingLink { 0: PathBuf }, Stream, Backup, Snapshot, AlteredBackup, PartOfDirectory, Table, Gzip,
        Compressed { 0: &'static str }, Archive { 0: &'static str }, Encrypted { 0: &'static str }, Base64,
        Export, EtcdSnapshot, Foreign { 0: &'static str }, Empty, Text, Unknown
    }
    non_exhaustive storage::SpaceReclaimOutcome { Done, NoSpace, PutOff }
    non_exhaustive storage::SpaceReclaimStep { Rotate, Purge }
}

traits! {
    net::PeerHandler {
        fn hello(&self, _: u64) -> Bytes;
        fn check_hello(&self, _: u64, _: &[u8]) -> Result<(), String>;
        fn event(&self, _: net::Event) -> Result<(), String>;
        fn snapshot(&self, _: net::SnapshotOffer) -> Result<net::SnapshotAccept, String>;
    } provided {
        fn hello_when_dialling(&self, _: u64, _: SocketAddr) -> Bytes;
        fn checks_all_discovery_addresses(&self) -> bool;
        fn on_discovery_address_answered(&self, _: &str);
        fn on_discovery_found_own_node_id(&self, _: &str);
    }
    net::SnapshotWriter {
        fn chunk(&mut self, _: Bytes) -> Result<(), String>;
        fn finish(self: Box<Self>) -> Result<(), String>;
    } provided {
        fn expects_pauses(&self) -> bool;
    }
    storage::fs::File {
        fn len(&self) -> io::Result<u64>;
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize>;
        fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize>;
        fn sync_data(&self) -> io::Result<()>;
        fn map(&self) -> io::Result<Bytes>;
    } provided {
        fn evict_from_page_cache(&self, _: Range<u64>);
    }
    storage::fs::Fs {
        type File = storage::os::OsFile;
        type Temp = storage::os::OsFile;
        type Lock = ();
        fn create_dir_all(&self, _: &Path) -> io::Result<()>;
        fn list(&self, _: &Path) -> io::Result<Vec<String>>;
        fn open(&self, _: &Path, _: bool) -> io::Result<Self::File>;
        fn temp(&self, _: &Path) -> io::Result<Self::Temp>;
        fn persist(&self, _: Self::Temp, _: &Path) -> io::Result<Self::File>;
        fn remove(&self, _: &Path) -> io::Result<()>;
        fn sync_dir(&self, _: &Path) -> io::Result<()>;
        fn lock(&self, _: &Path) -> Result<Self::Lock, storage::fs::LockError>;
        fn available_space(&self, _: &Path) -> io::Result<u64>;
        fn entropy(&self) -> io::Result<[u8; 16]>;
    } provided {
        fn path_kind(&self, _: &Path) -> io::Result<Option<storage::PathKind>>;
    }
}

implements! {
    storage::DataDirFormat: [Plain + Copy + PartialOrd + Ord];
    storage::PathKind: [Plain + Display];
    storage::SpaceReclaimOutcome: [Plain + Copy];
    storage::SpaceReclaimStep: [Plain + Copy];
    storage::VerifiedTableFile: [Plain];
    storage::os::PinnedDirFs: [Unwinds + Shared + Clone + Debug + storage::fs::Fs<File =
        storage::os::PinnedDirFile<storage::os::OsFile>, Temp =
        storage::os::PinnedDirFile<storage::os::OsTemp>, Lock = storage::os::OsLock>];
    storage::os::PinnedDirFile<storage::os::OsFile>: [Unwinds + Shared + Debug];
    storage::os::PinnedDirFile<T>: [storage::fs::File] where [T: storage::fs::File];
}
