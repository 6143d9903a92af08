//! `raftmap::storage`: a log and snapshots on a file system of one's own, and looks at a directory.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use raftmap::storage::fs::{File, Fs, LockError, read_exact_at, write_all_at};
use raftmap::storage::os::{OsFile, OsFs, OsLock, OsTemp, lock_holder};
use raftmap::storage::quota::Quota;
use raftmap::storage::snapshot::{self, Content, Header, Reader, Receiver, SnapshotError, Writer};
use raftmap::storage::types::{
    Batch, ClusterId, DiskId, Entry, EntryMeta, HardState, Index, Membership, NodeId, Position, SnapshotId,
    SnapshotMark, Term, frame_len, payload_crc,
};
use raftmap::storage::{
    ADVICE, Chore, ChoreDone, Damage, DirGuard, DumpLine, Finding, Identity, Lsn, OpenError, Options, Part,
    ReadError, Recovered, SealedSegment, Stats, StoreError, Summary, Synced, Wal, find, segment_bytes,
};

/// An application's own file system, with only the required trait methods. It wraps the host's, and counts syncs.
#[derive(Clone, Default)]
struct SyncCountingFs {
    inner: OsFs,
    syncs: Arc<AtomicU64>,
}

struct SyncCountingFile<F> {
    inner: F,
    syncs: Arc<AtomicU64>,
}

impl<F: File> File for SyncCountingFile<F> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn write_at(&self, buf: &[u8], offset: u64) -> io::Result<usize> {
        self.inner.write_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.inner.sync_data()
    }

    fn map(&self) -> io::Result<Bytes> {
        self.inner.map()
    }
}

impl Fs for SyncCountingFs {
    type File = SyncCountingFile<OsFile>;
    type Temp = SyncCountingFile<OsTemp>;
    type Lock = OsLock;

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &Path, writable: bool) -> io::Result<Self::File> {
        Ok(SyncCountingFile { inner: self.inner.open(path, writable)?, syncs: self.syncs.clone() })
    }

    fn temp(&self, dir: &Path) -> io::Result<Self::Temp> {
        Ok(SyncCountingFile { inner: self.inner.temp(dir)?, syncs: self.syncs.clone() })
    }

    fn persist(&self, temp: Self::Temp, to: &Path) -> io::Result<Self::File> {
        Ok(SyncCountingFile { inner: self.inner.persist(temp.inner, to)?, syncs: temp.syncs })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> Result<Self::Lock, LockError> {
        self.inner.lock(path)
    }

    fn available_space(&self, dir: &Path) -> io::Result<u64> {
        self.inner.available_space(dir)
    }

    fn entropy(&self) -> io::Result<[u8; 16]> {
        self.inner.entropy()
    }
}

const IDENTITY: Identity = Identity { cluster: ClusterId([7; 16]), node: NodeId(1) };

fn entry(index: u64) -> Entry {
    let (position, payload) = (Position::new(index, 1), Bytes::from(vec![index as u8; 20_000]));
    let made = Entry::new(position, payload.clone());
    let Entry { position, payload, payload_crc: crc } = made.clone();
    assert!(crc == payload_crc(position, &payload) && made.is_intact());
    assert_eq!((made.frame_len(), frame_len(20_000)), (20_040, 20_040));
    Entry { position, payload, payload_crc: crc }
}

#[test]
fn an_application_can_use_the_released_wal_api_directly() {
    let dir = tempfile::tempdir().unwrap();
    let fs = SyncCountingFs::default();
    let usual = Options::new(Some(1 << 18), 32 << 10);
    assert_eq!(usual.segment_bytes, segment_bytes(Some(1 << 18), 32 << 10));
    let options = Options { segment_bytes: 64 << 10, payload_max: 32 << 10, spares: 1, batch_bytes: 4 << 20 };
    let (mut wal, recovered): (Wal<SyncCountingFs>, Recovered) =
        raftmap::storage::open(fs.clone(), dir.path(), IDENTITY, options).unwrap();
    assert!(recovered.fresh && recovered.last == Position::ZERO);
    let guard: DirGuard<SyncCountingFs> = wal.guard();

    let mut sealed: Vec<Arc<SealedSegment>> = Vec::new();
    let hard_state = Some(HardState { term: Term(1), vote: Some(NodeId(1)) });
    wal.push(1, Batch { hard_state, truncate: None, entries: vec![entry(1)], snapshot: None }).unwrap();
    for index in 2..=8 {
        wal.push(index, Batch { entries: vec![entry(index)], ..Batch::default() }).unwrap();
        while wal.queued() {
            let Synced { through: _, sealed: full, answered: _, waiting_for_spare: _ } = wal.sync().unwrap();
            sealed.extend(full);
            while let Some(chore) = wal.next_chore() {
                let chore: Chore<SyncCountingFs> = chore;
                let done: ChoreDone<SyncCountingFs> = chore.run().unwrap();
                assert!(!done.no_space());
                wal.chore_done(done).unwrap();
            }
        }
    }
    wal.idle().unwrap();
    wal.retry_chores();
    let Stats { batches, syncs, idle_syncs, rotations, bytes } = wal.stats();
    assert!(batches == syncs && syncs <= fs.syncs.load(Ordering::Relaxed) && idle_syncs <= 1);
    assert!(rotations == sealed.len() as u64 && bytes > 8 * 20_000 && !wal.no_space());
    assert!(wal.room() < 64 << 10 && wal.disk_bytes() > wal.log_bytes() && wal.dir() == dir.path());
    let (durable, disk): (Lsn, DiskId) = (wal.durable(), wal.disk_id());
    assert!(durable.segment() > 1 && durable.offset() > 0 && Lsn(durable.0) == durable);

    let held = find(&sealed, Index(1)).unwrap();
    assert!(held.holds(Index(1)) && held.first() == Index(1) && held.last() > Index(1) && held.id() == 1);
    assert!(held.entry(Index(1)).unwrap() == entry(1) && held.path().starts_with(dir.path()));
    match held.entry(Index(99)).unwrap_err() {
        ReadError::Absent { path, index } => assert_eq!((path.as_path(), index), (held.path(), Index(99))),
        ReadError::Damaged(damage) => panic!("{damage}"),
    }
    drop((wal, guard));
    check_reopened_log(dir.path(), disk, options);
    check_verify_findings(dir.path());
}

fn check_reopened_log(dir: &Path, disk: DiskId, options: Options) {
    let (_wal, recovered) = raftmap::storage::open(OsFs, dir, IDENTITY, options).unwrap();
    let Recovered { disk_id, fresh, hard_state, snapshot, log, last, tail, sealed, dropped_tail_bytes } =
        recovered;
    assert_eq!((disk_id, fresh, snapshot, dropped_tail_bytes), (disk, false, None, 0));
    assert_eq!((hard_state, last), (HardState { term: Term(1), vote: Some(NodeId(1)) }, Position::new(8, 1)));
    assert_eq!(log, [EntryMeta { term: Term(1), payload_len: 20_000 }; 8]);
    assert_eq!((tail.last(), find(&sealed, Index(1)).is_some()), (Some(&entry(8)), true));
    assert_eq!(lock_holder(dir), Some(std::process::id()));
    match raftmap::storage::open(OsFs, dir, IDENTITY, options).err().unwrap() {
        OpenError::InUse { path, pid } => assert_eq!((path.as_path(), pid), (dir, Some(std::process::id()))),
        OpenError::Damaged(Damage { path, offset, entry, what }) => {
            panic!("{path:?} {offset} {entry:?} {what}")
        }
        OpenError::WrongIdentity { path, found_cluster, found_node, wanted_cluster, wanted_node } => {
            panic!("{path:?} {found_cluster} {found_node} {wanted_cluster} {wanted_node}")
        }
        OpenError::Version { path, found, supported } => panic!("{path:?} {found} {supported}"),
        OpenError::Unsupported { path, what } => panic!("{path:?} {what}"),
        OpenError::Empty { path } | OpenError::NoSpace { path } => panic!("{path:?}"),
        OpenError::Options { what } => panic!("{what}"),
        OpenError::Io { op, path, source } => panic!("{op} {path:?} {source}"),
    }
}

fn check_verify_findings(dir: &Path) {
    let mut tails = 0;
    let summary = raftmap::storage::verify(OsFs, dir, |finding| match finding {
        Finding::Segment { path: _, part } => match part {
            Part::Sealed | Part::Spare | Part::Superfluous => {}
            Part::Tail => tails += 1,
        },
        Finding::Snapshot { path, in_force } => panic!("{path:?} {in_force}"),
    });
    let Summary { identity, frames, last, hard_state: _, snapshot: None, tail_bytes: 0 } = summary.unwrap()
    else {
        panic!("another log")
    };
    assert_eq!((identity, last, tails, frames > 8), (IDENTITY, Position::new(8, 1), 1, true));
    let mut entries = 0;
    let dumped = raftmap::storage::dump(OsFs, dir, |line| match line {
        DumpLine::Segment { path: _, id, capacity } => assert!(id > 0 && capacity == 64 << 10),
        DumpLine::Frame { at: _, kind, position: _, payload_len: _, durable: _ } => {
            entries += u64::from(kind == "ENTRY");
        }
        DumpLine::End { at: _, what } => assert_eq!(what, None),
    });
    dumped.unwrap();
    assert!(entries >= 8 && !ADVICE.is_empty());
}

#[test]
fn the_released_api_writes_sends_and_reads_a_snapshot() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let position = Position::new(9, 2);
    let membership = Membership { voters: [NodeId(1), NodeId(2)].into() };
    let header = Header { position, cluster: ClusterId([7; 16]), membership };
    let mut writer = Writer::create(OsFs, dir.path(), header.clone()).unwrap();
    writer.write(&[5; 100_000]).unwrap();
    let id: SnapshotId = writer.publish().unwrap();
    let SnapshotId { position: found, length, digest: _ } = id;
    assert!(found == position && length > 100_000);
    assert_eq!(snapshot::parse_file_name(&snapshot::file_name(position)), Some(position));

    let reader = Reader::open(&OsFs, dir.path(), &id).unwrap();
    assert_eq!((reader.header(), reader.id(), reader.content_len()), (&header, &id, 100_000));
    let content: Content<'_> = reader.content();
    assert_eq!(
        content.map(|chunk| chunk.unwrap().len()).collect::<Vec<_>>(),
        [snapshot::CHUNK, 100_000 - snapshot::CHUNK]
    );
    let mut receiver = Receiver::create(OsFs, other.path(), id, 1 << 20).unwrap();
    assert_eq!((receiver.id(), receiver.offset()), (&id, 0));
    receiver.write(&reader.raw()).unwrap();
    assert_eq!(receiver.publish().unwrap(), header);
    assert_eq!(snapshot::verify(&OsFs, other.path(), &id).unwrap(), header);
    let path = other.path().join(snapshot::file_name(position));
    assert_eq!(snapshot::verify_file(&OsFs, &path).unwrap(), (id, header));
    let mark = SnapshotMark { snapshot: id, reset: false };
    assert_eq!(Batch { snapshot: Some(mark), ..Batch::default() }.snapshot, Some(mark));
    assert_eq!((snapshot::MEMBERS_MAX, snapshot::SYNC_STEP), (500, 8 << 20));

    let refused = Receiver::create(OsFs, other.path(), id, 10).err().unwrap();
    assert!(!refused.is_final());
    match refused {
        SnapshotError::TooLarge { length: found, limit } => assert_eq!((found, limit), (length, 10)),
        SnapshotError::Damaged { path, offset, what } => panic!("{path:?} {offset} {what}"),
        SnapshotError::Unreadable { path, offset, source } => panic!("{path:?} {offset} {source}"),
        SnapshotError::Missing { path } | SnapshotError::Exists { path } | SnapshotError::Failed { path } => {
            panic!("{path:?}")
        }
        SnapshotError::Unsupported { path, what } | SnapshotError::Mismatch { path, what } => {
            panic!("{path:?} {what}")
        }
        SnapshotError::TooManyMembers { members } => panic!("{members}"),
        SnapshotError::NoSpace { path, source } => panic!("{path:?} {source}"),
        SnapshotError::Io { op, path, source } => panic!("{op} {path:?} {source}"),
    }
}

#[test]
fn the_released_file_quota_directory_lock_and_boot_counter_still_work() {
    let dir = tempfile::tempdir().unwrap();
    let fs = Quota::new(OsFs, 100);
    let file = fs.persist(fs.temp(dir.path()).unwrap(), &dir.path().join("a")).unwrap();
    write_all_at(&file, &[1; 60], 0).unwrap();
    assert!(write_all_at(&file, &[1; 60], 60).is_err() && fs.available_space(dir.path()).unwrap() == 0);
    let mut read = [0; 60];
    read_exact_at(&file, &mut read, 0).unwrap();
    assert_eq!(read, [1; 60]);

    let lock = dir.path().join("LOCK");
    let _held = OsFs.lock(&lock).unwrap();
    match OsFs.lock(&lock).unwrap_err() {
        LockError::Held { pid } => assert_eq!(pid, Some(std::process::id())),
        LockError::Io(error) => panic!("{error}"),
    }
    let starts = || raftmap::storage::boots::count(&OsFs, dir.path()).unwrap();
    assert_eq!((starts(), starts(), raftmap::storage::boots::FILE_NAME), (1, 2, "BOOT"));
}

#[test]
fn a_failed_wal_open_returns_the_released_error_variants() {
    let describe = |error: StoreError| match error {
        StoreError::Io { op, path, offset, source } => format!("{op} {path:?} {offset} {source}"),
        StoreError::Failed { first } => first,
        StoreError::TooLarge { index, len, max } => format!("{index} {len} {max}"),
        StoreError::OutOfOrder { number, what } => format!("{number} {what}"),
    };
    assert_eq!(describe(StoreError::TooLarge { index: Index(1), len: 2, max: 3 }), "1 2 3");
    let (term, index) = (Term(1).next(), Index(5).next().prev());
    assert_eq!((term, index, Position { index, term }.to_string()), (Term(2), Index(5), "5@2".to_owned()));
}
