//! Every path that is new. Most of those in `net` and `storage` are new names of earlier items.

const _: () = {
    use raftmap::OpenOptions;
};
const _: () = {
    use raftmap::backup::{Progress, Step, check_with_progress};
};
const _: () = {
    use raftmap::blocking::{ClusterChanges, Node, local_cluster};
};
const _: () = {
    use raftmap::cluster::{
        AddressFault, MemoryStatus, QuotaSource, TableStatus, WrongAddress, authority_for,
    };
};
const _: () = {
    use raftmap::errors::{BulkLoadStopCause, LoadError, SourceError};
};
const _: () = {
    use raftmap::mapreduce::TaskAssignment;
};
const _: () = {
    use raftmap::net::{
        BoundPort, CertificateName, CertificateRole, CertifiedPeer, LoopbackOnlyIdentityError,
        NodeConnectError, PeerProcess, PeerTransport, ReceiveCredit, SnapshotSendError, TrafficClass,
        TransportEvent, TransportLimits, TransportLimitsError, TransportStartError, TransportStats,
    };
};
const _: () = {
    use raftmap::net::frame::FrameDecoder;
};
const _: () = {
    use raftmap::net::identity::{
        CertificateName, CertificateRole, CertificateSummary, CertifiedPeer, LoopbackOnlyIdentityError,
    };
};
const _: () = {
    use raftmap::net::relay::{DatagramCounts, LinkFaults};
};
const _: () = {
    use raftmap::restore::look_with_progress;
};
const _: () = {
    use raftmap::results::{PushedKey, Row};
};
const _: () = {
    use raftmap::storage::{
        ContiguousLogRun, DataDirFormat, DataDirIdentity, PathKind, RecoveredLog, SalvagedLog, SegmentRole,
        SpaceReclaimOutcome, SpaceReclaimStep, VerifiedDirectorySummary, VerifiedLogFile, VerifiedTableFile,
        WalCounters, WalMaintenanceJob, WalMaintenanceOutcome, WalOptions, WalSyncOutcome,
        find_conflicting_foreign_file, has_log, quarantine_log, read_data_dir_identity, verify_with_tables,
    };
};
const _: () = {
    use raftmap::storage::boots::{increment_boot_count, read_current_boot_count};
};
const _: () = {
    use raftmap::storage::forgot::{read_stale_marker_reason, write_stale_marker};
};
const _: () = {
    use raftmap::storage::fs::{DirectoryLockMode, MappedFile};
};
const _: () = {
    use raftmap::storage::names::{
        LEASED_KEYS_FILE, LOG_CLOCK_FILE, RESTORE_LINEAGE_FILE, SCRUB_PROGRESS_FILE, is_data_dir_file_name,
    };
};
const _: () = {
    use raftmap::storage::os::{PinnedDirFile, PinnedDirFs};
};
const _: () = {
    use raftmap::storage::quota::{QuotaFile, QuotaFs};
};
const _: () = {
    use raftmap::storage::snapshot::{
        SnapshotContentReader, SnapshotFileHeader, SnapshotFileReader, SnapshotFileReceiver,
        SnapshotFileWriter,
    };
};
const _: () = {
    use raftmap::storage::types::StaticMembership;
};
