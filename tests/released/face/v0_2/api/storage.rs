//! `raftmap::storage`.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use raftmap::storage::fs::{Claim, File, Fs, LockError, Mapped};
use raftmap::storage::os::{OsFile, OsFs, OsLock, OsTemp};
use raftmap::storage::types::{
    Batch, ClusterId, DiskId, Entry, EntryMeta, HardState, Index, Membership, NodeId, Position, SnapshotId,
    SnapshotMark, Term,
};
use raftmap::storage::{
    ADVICE, Chore, ChoreDone, Counters, DAMAGED, Damage, DirGuard, DumpLine, Finding, Identity, Lsn,
    OpenError, Options, Part, Piece, ReadError, Recovered, Salvaged, SealedSegment, Stats, StoreError,
    Summary, Synced, Wal, boots, clear_aside, disk_of, dump, find, forgot, fs, in_use, open, open_keeping,
    os, quota, salvage, segment_bytes, set_aside, snapshot, types, verify,
};

use super::{Plain, Serde, Shared, Unwinds};

const _: &str = boots::FILE_NAME;
const _: u64 = boots::LOST;
const _: Option<&dyn File> = None;
const _: Option<&dyn Mapped> = None;
const _: &str = fs::LOCK;
const _: OsFs = OsFs;
const _: usize = snapshot::CHUNK;
const _: usize = snapshot::MEMBERS_MAX;
const _: usize = snapshot::ROSTER_MAX;
const _: u64 = snapshot::SYNC_STEP;
const _: Position = Position::ZERO;
const _: u64 = types::FRAME_HEADER;
const _: u64 = types::FRAME_ALIGN;
const _: &str = DAMAGED;
const _: &str = ADVICE;

functions! {
    fn boots::count(fs: &F, dir: &Path) -> io::Result<u64> where [F: Fs];
    fn boots::count_from(fs: &F, dir: &Path, unknown: u64) -> io::Result<u64> where [F: Fs];
    fn forgot::note(fs: &F, dir: &Path, why: &str) -> io::Result<()> where [F: Fs];
    fn forgot::words(fs: &F, dir: &Path) -> io::Result<Option<String>> where [F: Fs];
    fn fs::write_all_at(file: &impl File, buf: &[u8], offset: u64) -> io::Result<()>;
    fn fs::read_exact_at(file: &impl File, buf: &mut [u8], offset: u64) -> io::Result<()>;
    fn os::lock_holder(dir: &Path) -> Option<u32>;
    fn quota::Quota::new(inner: F, bytes: u64) -> quota::Quota<F> where [F: Fs];
    fn snapshot::Reader::open(fs: &F, dir: &Path, id: &SnapshotId) -> Result<snapshot::Reader,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Reader::open_verified(fs: &F, dir: &Path, id: &SnapshotId) -> Result<snapshot::Reader,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Reader::open_file(fs: &F, path: &Path) -> Result<snapshot::Reader,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Reader::header(this: &snapshot::Reader) -> &snapshot::Header;
    fn snapshot::Reader::roster(this: &snapshot::Reader) -> &Bytes;
    fn snapshot::Reader::id(this: &snapshot::Reader) -> &SnapshotId;
    fn snapshot::Reader::content_len(this: &snapshot::Reader) -> u64;
    fn snapshot::Reader::content(this: &snapshot::Reader) -> snapshot::Content<'_>;
    fn snapshot::Reader::read(this: &snapshot::Reader, offset: u64, length: usize)
        -> Result<Bytes, snapshot::SnapshotError>;
    fn snapshot::Reader::read_checked(this: &snapshot::Reader, offset: u64, length: usize)
        -> Result<Bytes, snapshot::SnapshotError>;
    fn snapshot::Reader::raw(this: &snapshot::Reader) -> Bytes;
    fn snapshot::verify(fs: &F, dir: &Path, id: &SnapshotId) -> Result<snapshot::Header,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::verify_file(fs: &F, path: &Path) -> Result<(SnapshotId, snapshot::Header),
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Receiver::create(fs: F, dir: &Path, id: SnapshotId, limit: u64)
        -> Result<snapshot::Receiver<F>, snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Receiver::guarded(this: snapshot::Receiver<F>, guard: DirGuard<F>)
        -> snapshot::Receiver<F> where [F: Fs];
    fn snapshot::Receiver::id(this: &snapshot::Receiver<F>) -> &SnapshotId where [F: Fs];
    fn snapshot::Receiver::offset(this: &snapshot::Receiver<F>) -> u64 where [F: Fs];
    fn snapshot::Receiver::write(this: &mut snapshot::Receiver<F>, bytes: &[u8])
        -> Result<(), snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Receiver::read_back(this: &mut snapshot::Receiver<F>) -> Result<Option<&[u8]>,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Receiver::rewind(this: &mut snapshot::Receiver<F>) where [F: Fs];
    fn snapshot::Receiver::publish(this: snapshot::Receiver<F>) -> Result<snapshot::Header,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Writer::create(fs: F, dir: &Path, header: snapshot::Header) -> Result<snapshot::Writer<F>,
        snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Writer::with_roster(fs: F, dir: &Path, header: snapshot::Header, roster: &[u8])
        -> Result<snapshot::Writer<F>, snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Writer::guarded(this: snapshot::Writer<F>, guard: DirGuard<F>) -> snapshot::Writer<F>
        where [F: Fs];
    fn snapshot::Writer::write(this: &mut snapshot::Writer<F>, content: &[u8])
        -> Result<(), snapshot::SnapshotError> where [F: Fs];
    fn snapshot::Writer::publish(this: snapshot::Writer<F>)
        -> Result<SnapshotId, snapshot::SnapshotError> where [F: Fs];
    fn snapshot::SnapshotError::is_final(this: &snapshot::SnapshotError) -> bool;
    fn snapshot::file_name(position: Position) -> String;
    fn snapshot::parse_file_name(name: &str) -> Option<Position>;
    fn Term::next(this: Term) -> Term;
    fn Index::next(this: Index) -> Index;
    fn Index::prev(this: Index) -> Index;
    const Position::new(index: u64, term: u64) -> Position;
    const types::frame_len(payload_len: u64) -> u64;
    fn Entry::new(position: Position, payload: Bytes) -> Entry;
    fn Entry::is_intact(this: &Entry) -> bool;
    fn Entry::frame_len(this: &Entry) -> u64;
    fn types::payload_crc(position: Position, payload: &[u8]) -> u32;
    fn clear_aside(fs: &F, dir: &Path) -> Result<(), OpenError> where [F: Fs];
    fn set_aside(fs: &F, dir: &Path) -> Result<(), OpenError> where [F: Fs];
    const Lsn::segment(this: Lsn) -> u64;
    const Lsn::offset(this: Lsn) -> u64;
    fn disk_of(fs: &F, dir: &Path) -> Option<DiskId> where [F: Fs];
    fn Options::new(max_raft_state: Option<u64>, payload_max: u32) -> Options;
    fn segment_bytes(max_raft_state: Option<u64>, payload_max: u32) -> u64;
    fn open(fs: F, dir: &Path, identity: Identity, options: Options) -> Result<(Wal<F>, Recovered),
        OpenError> where [F: Fs];
    fn open_keeping(fs: F, dir: &Path, identity: Identity, options: Options, keep: u8)
        -> Result<(Wal<F>, Recovered, Vec<Entry>), OpenError> where [F: Fs];
    fn Salvaged::identity(this: &Salvaged<F>) -> Option<Identity> where [F: Fs];
    fn Salvaged::damage(this: &Salvaged<F>) -> Option<&Damage> where [F: Fs];
    fn Salvaged::term(this: &Salvaged<F>) -> Term where [F: Fs];
    fn Salvaged::last(this: &Salvaged<F>, limit: Index) -> Position where [F: Fs];
    fn Salvaged::place(this: &Salvaged<F>, index: Index) -> Option<(Term, Piece)> where [F: Fs];
    fn Salvaged::kept(this: &Salvaged<F>) -> &[Entry] where [F: Fs];
    fn Salvaged::snapshots(this: &Salvaged<F>) -> Result<Vec<PathBuf>, OpenError> where [F: Fs];
    fn Salvaged::entry(this: &mut Salvaged<F>, index: Index) -> Option<Entry> where [F: Fs];
    fn salvage(fs: F, dir: &Path, keep: u8) -> Result<Salvaged<F>, OpenError> where [F: Fs];
    fn SealedSegment::id(this: &SealedSegment) -> u64;
    fn SealedSegment::path(this: &SealedSegment) -> &Path;
    fn SealedSegment::first(this: &SealedSegment) -> Index;
    fn SealedSegment::last(this: &SealedSegment) -> Index;
    fn SealedSegment::holds(this: &SealedSegment, index: Index) -> bool;
    fn SealedSegment::entry(this: &SealedSegment, index: Index) -> Result<Entry, ReadError>;
    fn SealedSegment::entries(this: &SealedSegment, indexes: RangeInclusive<Index>)
        -> impl Iterator<Item = Result<Entry, ReadError>> + '_;
    fn find(sealed: &[Arc<SealedSegment>], index: Index) -> Option<&Arc<SealedSegment>>;
    fn dump(fs: F, dir: &Path, show: impl FnMut(DumpLine)) -> Result<(), OpenError> where [F: Fs];
    fn in_use(fs: &F, dir: &Path) -> Option<OpenError> where [F: Fs];
    fn verify(fs: F, dir: &Path, report: impl FnMut(Finding)) -> Result<Summary, OpenError> where [F: Fs];
    fn Chore::run(this: Chore<F>) -> Result<ChoreDone<F>, StoreError> where [F: Fs];
    fn ChoreDone::no_space(this: &ChoreDone<F>) -> bool where [F: Fs];
    fn ChoreDone::is_put_off(this: &ChoreDone<F>) -> bool where [F: Fs];
    fn Counters::named(this: &Counters) -> Vec<(&'static str, u64)>;
    fn DirGuard::check(this: &DirGuard<F>) -> io::Result<()> where [F: Fs];
    fn Wal::next_chore(this: &mut Wal<F>) -> Option<Chore<F>> where [F: Fs];
    fn Wal::chore_done(this: &mut Wal<F>, done: ChoreDone<F>) -> Result<(), StoreError> where [F: Fs];
    fn Wal::sync(this: &mut Wal<F>) -> Result<Synced, StoreError> where [F: Fs];
    fn Wal::idle(this: &mut Wal<F>) -> Result<(), StoreError> where [F: Fs];
    fn Wal::push(this: &mut Wal<F>, number: u64, batch: Batch) -> Result<(), StoreError> where [F: Fs];
    fn Wal::allow(this: &mut Wal<F>, payload_max: u32) where [F: Fs];
    fn Wal::queued(this: &Wal<F>) -> bool where [F: Fs];
    fn Wal::retry_chores(this: &mut Wal<F>) where [F: Fs];
    fn Wal::no_space(this: &Wal<F>) -> bool where [F: Fs];
    fn Wal::places(this: &Wal<F>) -> Option<u64> where [F: Fs];
    fn Wal::free_bytes(this: &Wal<F>) -> u64 where [F: Fs];
    fn Wal::chore_got_on(this: &mut Wal<F>) -> bool where [F: Fs];
    fn Wal::room(this: &Wal<F>) -> u64 where [F: Fs];
    fn Wal::disk_bytes(this: &Wal<F>) -> u64 where [F: Fs];
    fn Wal::log_bytes(this: &Wal<F>) -> u64 where [F: Fs];
    fn Wal::guard(this: &Wal<F>) -> DirGuard<F> where [F: Fs];
    fn Wal::disk_id(this: &Wal<F>) -> DiskId where [F: Fs];
    fn Wal::dir(this: &Wal<F>) -> &Path where [F: Fs];
    fn Wal::durable(this: &Wal<F>) -> Lsn where [F: Fs];
    fn Wal::stats(this: &Wal<F>) -> Stats where [F: Fs];
    fn Wal::counters(this: &Wal<F>) -> Counters where [F: Fs];
}

structs! {
    exhaustive OsFs {}
    exhaustive snapshot::Header { position: Position, cluster: ClusterId, membership: Membership }
    exhaustive Term { 0: u64 }
    exhaustive Index { 0: u64 }
    exhaustive NodeId { 0: u64 }
    exhaustive ClusterId { 0: [u8; 16] }
    exhaustive DiskId { 0: [u8; 16] }
    exhaustive Position { index: Index, term: Term }
    exhaustive HardState { term: Term, vote: Option<NodeId> }
    exhaustive Entry { position: Position, payload: Bytes, payload_crc: u32 }
    exhaustive EntryMeta { term: Term, payload_len: u32 }
    exhaustive Membership { voters: BTreeSet<NodeId> }
    exhaustive SnapshotId { position: Position, length: u64, digest: [u8; 32] }
    exhaustive SnapshotMark { snapshot: SnapshotId, reset: bool }
    exhaustive Batch { hard_state: Option<HardState>, truncate: Option<Position>, entries: Vec<Entry>,
        snapshot: Option<SnapshotMark> }
    exhaustive Damage { path: PathBuf, offset: u64, entry: Option<Position>, what: String }
    exhaustive Lsn { 0: u64 }
    exhaustive Identity { cluster: ClusterId, node: NodeId }
    exhaustive Options { segment_bytes: u64, payload_max: u32, spares: usize, batch_bytes: usize }
    exhaustive Recovered { disk_id: DiskId, fresh: bool, hard_state: HardState, snapshot: Option<SnapshotId>,
        log: Vec<EntryMeta>, last: Position, tail: Vec<Entry>, sealed: Vec<Arc<SealedSegment>>,
        dropped_tail_bytes: u64 }
    exhaustive Summary { identity: Identity, frames: u64, last: Position, hard_state: HardState,
        snapshot: Option<SnapshotId>, tail_bytes: u64 }
    exhaustive Stats { batches: u64, syncs: u64, idle_syncs: u64, rotations: u64, bytes: u64 }
    exhaustive Synced { through: Option<u64>, sealed: Option<Arc<SealedSegment>>, answered: bool,
        waiting_for_spare: bool }
}

enums! {
    non_exhaustive Claim { Write, Look }
    exhaustive LockError { Held { pid: Option<u32> }, Io { 0: io::Error } }
    exhaustive snapshot::SnapshotError {
        Damaged { path: PathBuf, offset: u64, what: &'static str },
        Unreadable { path: PathBuf, offset: u64, source: io::Error },
        Missing { path: PathBuf },
        Unsupported { path: PathBuf, what: &'static str },
        Mismatch { path: PathBuf, what: &'static str },
        TooLarge { length: u64, limit: u64 },
        TooManyMembers { members: usize },
        Exists { path: PathBuf },
        NoSpace { path: PathBuf, source: io::Error },
        Io { op: &'static str, path: PathBuf, source: io::Error },
        Failed { path: PathBuf }
    }
    exhaustive OpenError {
        InUse { path: PathBuf, pid: Option<u32> },
        Damaged { 0: Damage },
        WrongIdentity { path: PathBuf, found_cluster: ClusterId, found_node: NodeId,
            wanted_cluster: ClusterId, wanted_node: NodeId },
        Version { path: PathBuf, found: u32, supported: u32 },
        Unsupported { path: PathBuf, what: &'static str },
        Empty { path: PathBuf },
        NoSpace { path: PathBuf },
        Options { what: String },
        Io { op: &'static str, path: PathBuf, source: io::Error }
    }
    exhaustive ReadError { Absent { path: PathBuf, index: Index }, Damaged { 0: Damage } }
    exhaustive StoreError {
        Io { op: &'static str, path: PathBuf, offset: u64, source: io::Error },
        Failed { first: String },
        TooLarge { index: Index, len: u64, max: u64 },
        OutOfOrder { number: u64, what: String }
    }
    exhaustive DumpLine {
        Segment { path: PathBuf, id: u64, capacity: u64 },
        Frame { at: Lsn, kind: &'static str, position: Position, payload_len: u64, durable: Lsn },
        End { at: Lsn, what: Option<&'static str> }
    }
    exhaustive Finding { Segment { path: PathBuf, part: Part }, Snapshot { path: PathBuf, in_force: bool } }
    exhaustive Part { Sealed, Tail, Spare, Superfluous }
}

traits! {
    File {
        fn len(&self) -> io::Result<u64>;
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize>;
        fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize>;
        fn sync_data(&self) -> io::Result<()>;
        fn map(&self) -> io::Result<Bytes>;
    } provided {
        fn mapped(self) -> io::Result<Arc<dyn Mapped>>;
    }
    Mapped {
        fn len(&self) -> usize;
        fn read(&self, _: usize, _: usize) -> io::Result<Bytes>;
    } provided {}
    Fs {
        type File = OsFile;
        type Temp = OsFile;
        type Lock = ();
        fn create_dir_all(&self, _: &Path) -> io::Result<()>;
        fn list(&self, _: &Path) -> io::Result<Vec<String>>;
        fn open(&self, _: &Path, _: bool) -> io::Result<Self::File>;
        fn temp(&self, _: &Path) -> io::Result<Self::Temp>;
        fn persist(&self, _: Self::Temp, _: &Path) -> io::Result<Self::File>;
        fn remove(&self, _: &Path) -> io::Result<()>;
        fn sync_dir(&self, _: &Path) -> io::Result<()>;
        fn lock(&self, _: &Path) -> Result<Self::Lock, LockError>;
        fn available_space(&self, _: &Path) -> io::Result<u64>;
        fn entropy(&self) -> io::Result<[u8; 16]>;
    } provided {
        fn link(&self, _: &Path, _: &Path) -> io::Result<()>;
        fn remove_dir(&self, _: &Path) -> io::Result<()>;
        fn claim(&self, _: &Path, _: Claim) -> Result<Self::Lock, LockError>;
        fn fleeting(&self, _: &Path) -> Option<String>;
    }
}

implements! {
    T: [Send + Sync + 'static] where [T: File];
    T: [Send + Sync] where [T: Mapped];
    Bytes: [Mapped];
    Claim: [Plain + Copy];
    LockError: [Shared + Debug];
    T: [Clone + Send + Sync + 'static] where [T: Fs];
    T::File: [File] where [T: Fs];
    T::Temp: [File] where [T: Fs];
    T::Lock: [Send + 'static] where [T: Fs];
    OsLock: [Shared + Unwinds + Debug];
    OsFs: [Shared + Unwinds + Clone + Copy + Debug + Default + Fs<File = OsFile, Temp = OsTemp,
        Lock = OsLock>];
    OsFile: [Shared + Unwinds + Debug + File];
    OsTemp: [Shared + Unwinds + Debug + File];
    quota::Quota<OsFs>: [Shared + Unwinds + Clone + Copy + Debug + Fs<File = quota::Bounded<OsFile, OsFs>,
        Temp = quota::Bounded<OsTemp, OsFs>, Lock = OsLock>];
    quota::Bounded<OsFile, OsFs>: [Shared + Unwinds + Debug + File];
    snapshot::Content<'static>: [Shared + Debug + Iterator<Item = Result<Bytes, snapshot::SnapshotError>>];
    snapshot::Reader: [Shared + Clone + Debug];
    snapshot::Receiver<OsFs>: [Shared + Unwinds];
    snapshot::Writer<OsFs>: [Shared + Unwinds];
    snapshot::Header: [Plain];
    snapshot::SnapshotError: [Shared + Debug + StdError];
    Term: [Plain + Copy + Default + Display + Hash + Ord + Serde];
    Index: [Plain + Copy + Default + Display + Hash + Ord + Serde];
    NodeId: [Plain + Copy + Default + Display + Hash + Ord + Serde];
    ClusterId: [Plain + Copy + Default + Display + Hash + Ord + Serde];
    DiskId: [Plain + Copy + Default + Display + Hash + Ord + Serde];
    Position: [Plain + Copy + Default + Display + Hash + Serde];
    HardState: [Plain + Copy + Default + Hash + Serde];
    Entry: [Plain];
    EntryMeta: [Plain + Copy];
    Membership: [Plain + Default + Serde];
    SnapshotId: [Plain + Copy + Hash + Serde];
    SnapshotMark: [Plain + Copy];
    Batch: [Plain + Default];
    Damage: [Plain + Display];
    OpenError: [Shared + Debug + StdError];
    ReadError: [Shared + Unwinds + Debug + StdError];
    StoreError: [Shared + Debug + StdError];
    Lsn: [Plain + Copy + Default + Display + Ord];
    Identity: [Plain + Copy];
    Options: [Plain + Copy];
    Recovered: [Shared + Debug];
    Piece: [Plain + Copy + Ord];
    Salvaged<OsFs>: [Shared + Unwinds + Debug];
    SealedSegment: [Shared + Debug];
    DumpLine: [Plain];
    Finding: [Plain];
    Part: [Plain + Copy];
    Summary: [Plain];
    Chore<OsFs>: [Shared + Unwinds];
    ChoreDone<OsFs>: [Shared + Unwinds];
    Counters: [Shared + Unwinds + Clone + Copy + Debug + Default];
    DirGuard<OsFs>: [Shared + Unwinds + Clone];
    Stats: [Plain + Copy + Default];
    Synced: [Shared + Debug + Default];
    Wal<OsFs>: [Shared];
}
