//! Files with valid checksums and impossible contents are refused, with the violated rule.

use super::*;
use crate::lsn::Lsn;
use crate::node_file::NodeFile;
use crate::record::{self, ChecksumSeed, SegmentOpenRecord, WalRecord};
use crate::segment::{SEGMENT_HEADER_LEN, SegmentHeader};
use crate::types::DiskId;

const DISK: DiskId = DiskId([7; 16]);
const CAPACITY: u64 = 8192;

/// A segment written by hand, frame by frame.
struct ForgedSegment {
    header: SegmentHeader,
    bytes: Vec<u8>,
}

impl ForgedSegment {
    fn new(id: u64) -> Self {
        let header = SegmentHeader { disk: DISK, id: SegmentId(id), salt: 99 + id, capacity: CAPACITY };
        let mut bytes = header.encode().to_vec();
        bytes.resize(SEGMENT_HEADER_LEN as usize, 0);
        Self { header, bytes }
    }

    /// The first segment of a new directory.
    fn first() -> Self {
        Self::new(1).frame(&WalRecord::Open(open_record(Lsn(0), Position::ZERO)), Lsn(0))
    }

    fn end(&self) -> Lsn {
        self.header.id.at(self.bytes.len() as u64)
    }

    fn frame(mut self, record: &WalRecord<'_>, durable: Lsn) -> Self {
        let offset = self.bytes.len() as u64;
        record::encode_wal_frame(record, durable, &ChecksumSeed::new(&self.header), offset, &mut self.bytes);
        self
    }

    /// Appends a frame that proves nothing durable.
    fn then(self, record: &WalRecord<'_>) -> Self {
        self.frame(record, Lsn(0))
    }

    fn synced(self) -> Self {
        let end = self.end();
        self.frame(&WalRecord::Synced, end)
    }

    fn entries(mut self, range: std::ops::RangeInclusive<u64>, len: usize) -> Self {
        for made in entries(range, 1, len) {
            let record = WalRecord::Entry {
                extra_indexes: 0,
                position: made.position,
                payload: &made.payload,
                payload_crc: made.payload_crc,
            };
            self = self.then(&record);
        }
        self
    }
}

fn open_record(previous: Lsn, last: Position) -> SegmentOpenRecord {
    SegmentOpenRecord { previous, last, hard_state: HardState::default(), snapshot: None }
}

const fn state(term: u64, vote: Option<NodeId>) -> WalRecord<'static> {
    WalRecord::HardState(HardState { term: Term(term), vote })
}

const fn snapshot_at(index: u64, term: u64) -> SnapshotId {
    SnapshotId { position: Position::new(index, term), length: 1, digest: [1; 32] }
}

const fn mark(index: u64, term: u64, reset: bool) -> WalRecord<'static> {
    WalRecord::Snapshot(SnapshotMark { snapshot: snapshot_at(index, term), reset })
}

fn directory(segments: &[ForgedSegment]) -> ModelFs {
    let fs = ModelFs::new(1);
    fs.create_dir_all(Path::new(DIR)).unwrap();
    crate::node_file::write_node_file(&fs, Path::new(DIR), &NodeFile::new(DISK, IDENTITY)).unwrap();
    for ForgedSegment { header, bytes } in segments {
        let mut bytes = bytes.clone();
        bytes.resize(CAPACITY as usize, 0);
        fs.put(&segment(header.id.0), bytes);
    }
    fs
}

/// Checks that the open and the offline check refuse the log alike, and leave the files unchanged.
fn assert_refused(segments: &[ForgedSegment], text: &str) {
    let fs = directory(segments);
    let bytes = |fs: &ModelFs| {
        segments.iter().map(|forged| fs.peek(&segment(forged.header.id.0))).collect::<Vec<_>>()
    };
    let before = bytes(&fs);
    let offline =
        crate::verify(fs.fork_after_process_kill(), Path::new(DIR), |_| {}).map(|summary| summary.last);
    match (open_model(&fs).map(|log| log.recovered.last), offline) {
        (Err(OpenError::Damaged(online)), Err(offline)) => {
            assert!(online.what.contains(text), "{text}: {online}");
            assert_eq!(offline.to_string(), OpenError::Damaged(online).to_string());
        }
        other => panic!("{text}: {other:?}"),
    }
    assert!(bytes(&fs) == before, "{text}: the files are unchanged");
}

#[test]
fn a_hand_built_valid_segment_opens() {
    let all = ForgedSegment::first().then(&state(1, Some(NodeId(1)))).entries(1..=3, 60).synced();
    assert_eq!(open_model(&directory(&[all])).unwrap().recovered.last, Position::new(3, 1));
}

#[test]
fn a_misplaced_open_frame_or_a_seal_to_the_wrong_segment_is_refused() {
    let open = WalRecord::Open(open_record(Lsn(0), Position::ZERO));
    assert_refused(&[ForgedSegment::first().then(&open)], "OPEN is the first frame of a segment");
    assert_refused(
        &[ForgedSegment::first().then(&WalRecord::Seal { next: SegmentId(3) })],
        "SEAL leads from segment 1 to 3",
    );
    assert_refused(
        &[
            ForgedSegment::first().then(&WalRecord::Seal { next: SegmentId(2) }),
            ForgedSegment::new(2).synced(),
        ],
        "OPEN is the first",
    );
}

#[test]
fn a_durable_lsn_that_decreases_or_points_ahead_is_refused() {
    let ahead = SegmentId(1).at(CAPACITY);
    assert_refused(&[ForgedSegment::first().frame(&state(1, None), ahead)], "durable_lsn 1:8192 at");
    assert_refused(
        &[ForgedSegment::first().then(&state(1, None)).synced().then(&state(2, None))],
        "durable_lsn 0:0 at",
    );
    let begun = ForgedSegment::first();
    let before = SegmentId(1).at(SEGMENT_HEADER_LEN);
    assert_refused(&[begun.frame(&WalRecord::Synced, before)], "has durable_lsn 1:4096");
}

#[test]
fn an_entry_in_the_space_reserved_for_synced_and_seal_is_refused() {
    let begun = ForgedSegment::first().then(&state(1, None));
    let room = (CAPACITY - begun.bytes.len() as u64 - record::SEGMENT_END_RESERVE_BYTES) as usize;
    let frame = crate::types::frame_len(0) as usize;
    let payload = vec![b'x'; room - frame + 8];
    let position = Position::new(1, 1);
    let made = Entry::new(position, Bytes::from(payload.clone()));
    let entry =
        WalRecord::Entry { position, extra_indexes: 0, payload: &payload, payload_crc: made.payload_crc };
    assert_refused(&[begun.then(&entry)], "a frame in the space reserved");
}

#[test]
fn an_open_frame_that_contradicts_the_previous_segment_is_refused() {
    let sealed = || {
        ForgedSegment::first()
            .then(&state(1, None))
            .entries(1..=2, 60)
            .then(&WalRecord::Seal { next: SegmentId(2) })
    };
    let end = sealed().end();
    let reported = SegmentOpenRecord {
        hard_state: HardState { term: Term(1), vote: None },
        ..open_record(end, Position::new(2, 1))
    };
    let next = |open: SegmentOpenRecord, durable| {
        [sealed(), ForgedSegment::new(2).frame(&WalRecord::Open(open), durable)]
    };
    assert!(open_model(&directory(&next(reported, end))).is_ok(), "a matching OPEN is accepted");

    let other_vote = HardState { vote: Some(NodeId(3)), ..reported.hard_state };
    assert_refused(
        &next(SegmentOpenRecord { hard_state: other_vote, ..reported }, end),
        "OPEN differs from the log before it",
    );
    assert_refused(
        &next(SegmentOpenRecord { last: Position::new(1, 1), ..reported }, end),
        "OPEN differs from the log before it",
    );
    let extra_indexes = Lsn(end.0 - 8);
    assert_refused(
        &next(SegmentOpenRecord { previous: extra_indexes, ..reported }, extra_indexes),
        "OPEN differs from the log before it",
    );
    assert_refused(
        &next(SegmentOpenRecord { previous: extra_indexes, ..reported }, end),
        "OPEN has durable_lsn",
    );
}

/// A segment is opened only after the SEAL before it was synced. Here only the OPEN shows that, and its durable_lsn is too low.
#[test]
fn an_unsealed_segment_is_damage_if_the_next_segment_is_in_use() {
    let cut = || ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
    let early = SegmentId(1).at(SEGMENT_HEADER_LEN);
    let hard_state = HardState { term: Term(1), vote: None };
    let open = WalRecord::Open(SegmentOpenRecord { hard_state, ..open_record(early, Position::new(3, 1)) });
    assert_refused(&[cut(), ForgedSegment::new(2).frame(&open, early)], "(the later segment 2 is in use)");
    assert!(
        open_model(&directory(&[cut(), ForgedSegment::new(2)])).is_ok(),
        "an unused segment proves nothing"
    );
}

/// The power may fail between the creation of the first spare and the first frame. Such a directory is created again, under its
/// existing id.
#[test]
fn a_directory_with_a_spare_and_no_frame_is_created_again() {
    let salt = |fs: &ModelFs| {
        SegmentHeader::decode(&fs.peek(&segment(1)).unwrap()[..SEGMENT_HEADER_LEN as usize]).unwrap().salt
    };
    let fs = directory(&[ForgedSegment::first(), ForgedSegment::new(2)]);
    let log = open_model(&fs).unwrap();
    assert_eq!((log.recovered.last, log.wal.disk_id()), (Position::ZERO, DISK));
    assert_ne!(salt(&fs), ForgedSegment::first().header.salt, "the segment is created again");

    // Any bytes in the second segment prove that the first was in use.
    let promise = SegmentId(1).at(SEGMENT_HEADER_LEN + record::SEGMENT_OPEN_FRAME_LEN);
    let mut torn =
        ForgedSegment::new(2).frame(&WalRecord::Open(open_record(promise, Position::ZERO)), promise);
    torn.bytes[(SEGMENT_HEADER_LEN + record::SEGMENT_OPEN_FRAME_LEN) as usize - 16] ^= 1;
    for second in [torn, ForgedSegment::new(2).then(&WalRecord::Synced)] {
        let used = directory(&[ForgedSegment::first(), second]);
        let _ = open_model(&used);
        assert_eq!(salt(&used), ForgedSegment::first().header.salt, "the segment is unchanged");
    }
}

#[test]
fn a_gap_between_the_snapshot_and_the_log_is_refused() {
    let begins = |last, snapshot| {
        let open = SegmentOpenRecord {
            hard_state: HardState { term: Term(1), vote: None },
            snapshot,
            ..open_record(Lsn(0), Position::new(last, 1))
        };
        [ForgedSegment::new(1).then(&WalRecord::Open(open)).synced()]
    };
    assert_refused(&begins(10, None), "covers entries up to 0 only");
    assert_refused(&begins(10, Some(snapshot_at(4, 1))), "covers entries up to 4 only");
    assert_refused(&begins(3, Some(snapshot_at(4, 1))), "are missing");
}

#[test]
fn a_log_with_a_decreasing_term_or_a_changed_vote_is_refused() {
    let voted = || ForgedSegment::first().then(&state(2, Some(NodeId(1))));
    assert_refused(&[voted().then(&state(1, None))], "term 1 after term 2");
    assert_refused(&[voted().then(&state(2, Some(NodeId(2))))], "another vote in term 2");
    assert_refused(&[voted().then(&state(2, None))], "another vote in term 2");
    assert!(open_model(&directory(&[voted().then(&state(2, Some(NodeId(1)))).synced()])).is_ok());
}

#[test]
fn a_log_with_non_contiguous_entries_or_an_invalid_truncation_is_refused() {
    let three = || ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
    assert_refused(&[three().entries(5..=5, 60)], "entry");
    assert_refused(&[three().entries(3..=3, 60)], "entry");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(4, 1)))], "truncation to");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(2, 0)))], "where the log has term 1");
    assert_refused(&[three().then(&WalRecord::Truncate(Position::new(3, 2)))], "where the log has term 1");
    let above = ForgedSegment::first().then(&state(1, None)).entries(1..=1, 60);
    assert_refused(
        &[above.then(&state(3, None)).then(&WalRecord::Truncate(Position::new(0, 1)))],
        "truncation to",
    );
}

#[test]
fn a_log_with_a_misplaced_or_split_span_is_refused() {
    let span = |last, extra_indexes| {
        let Entry { position, payload, payload_crc } = entry(last, 1, 60);
        let three = ForgedSegment::first().then(&state(1, None)).entries(1..=3, 60);
        three.then(&WalRecord::Entry { position, extra_indexes, payload: &payload, payload_crc })
    };
    assert_eq!(open_model(&directory(&[span(6, 2).synced()])).unwrap().recovered.last, Position::new(6, 1));
    assert_refused(&[span(6, 1)], "entry 6@1 after 3@1");
    assert_refused(&[span(6, 3)], "entry 6@1 after 3@1");
    assert_refused(
        &[span(6, 2).then(&WalRecord::Truncate(Position::new(5, 1)))],
        "in the middle of an entry",
    );
    assert_refused(&[span(6, 2).then(&mark(4, 1, false))], "in the middle of an entry");
}

#[test]
fn a_snapshot_record_that_contradicts_the_log_is_refused() {
    let three = || ForgedSegment::first().then(&state(2, None)).entries(1..=3, 60);
    assert_refused(&[three().then(&mark(2, 2, false))], "where the log has term 1");
    assert_refused(&[three().then(&mark(4, 1, false))], "which is not in the log");
    assert_refused(&[three().then(&mark(4, 3, true))], "in term 2");
    assert_refused(&[three().then(&mark(0, 0, false))], "snapshot of");
    assert_refused(&[three().then(&mark(2, 1, false)).then(&mark(1, 1, false))], "after the snapshot of");
    assert_refused(&[three().then(&mark(9, 2, true)).then(&mark(10, 1, true))], "after the snapshot of");
    assert_refused(
        &[three().then(&mark(2, 1, false)).then(&WalRecord::Truncate(Position::new(1, 1)))],
        "below the snapshot",
    );
    // After a reset only the snapshot's position is known, and no entry.
    assert_refused(&[three().then(&mark(9, 2, true)).then(&mark(9, 1, false))], "snapshot of");
}

/// A wrong offset table must not make one entry pass for another, nor another frame for an entry.
#[test]
fn a_wrong_offset_in_a_sealed_segment_is_an_error_and_not_another_entry() {
    let begun = ForgedSegment::first();
    let voted = begun.end().offset();
    let forged = begun.then(&state(1, None));
    let first = forged.end().offset();
    let ForgedSegment { header, bytes } = forged.entries(1..=2, 60);
    let sealed = |index: Index, offset| {
        let mut table = crate::segment::sealed::EntryOffsetTable::default();
        table.push(index.0..=index.0, offset);
        let file = Arc::new(Bytes::from(bytes.clone()));
        SealedSegment::new(segment(1), SegmentId(1), ChecksumSeed::new(&header), table, file).entry(index)
    };
    assert_eq!(sealed(Index(1), first).unwrap().position, Position::new(1, 1));
    for astray in [sealed(Index(2), first), sealed(Index(1), voted)] {
        let error = astray.unwrap_err().to_string();
        assert!(error.contains("another frame instead of entry"), "{error}");
    }
}

/// Checks that a segment whose header has `value` at offset `at`, and a valid checksum, is refused with `text`.
fn assert_header_refused(at: usize, value: &[u8], text: &str) {
    let mut forged = ForgedSegment::first();
    forged.bytes[at..at + value.len()].copy_from_slice(value);
    let crc = crc32fast::hash(&forged.bytes[..60]);
    forged.bytes[60..64].copy_from_slice(&crc.to_le_bytes());
    assert_refused(&[forged], text);
}

#[test]
fn a_segment_header_with_a_valid_checksum_and_invalid_fields_is_refused() {
    assert_header_refused(0, b"OTHERMAP", "wrong magic");
    assert_header_refused(48, &12u64.to_le_bytes(), "never written");
    assert_header_refused(48, &((1u64 << 30) + 8).to_le_bytes(), "never written");
    assert_header_refused(48, &8193u64.to_le_bytes(), "never written");
    assert_header_refused(32, &0u64.to_le_bytes(), "never written");
    assert_header_refused(32, &(1u64 << 32).to_le_bytes(), "never written");
    assert_header_refused(16, &[8; 16], "made for directory");
    let mut behind = ForgedSegment::first();
    behind.bytes[100] = 1;
    assert_refused(&[behind], "not followed by zeros");
}

#[test]
fn a_node_file_with_a_wrong_magic_is_damage_and_a_later_version_is_not() {
    let change = |at: usize, value: &[u8]| {
        let fs = directory(&[ForgedSegment::first()]);
        let path = Path::new(DIR).join(crate::node_file::NODE_FILE_NAME);
        let mut bytes = fs.peek(&path).unwrap();
        bytes[at..at + value.len()].copy_from_slice(value);
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        fs.put(&path, bytes);
        open_model(&fs).map(|log| log.recovered.last)
    };
    assert!(matches!(change(0, b"RAFTNODF"), Err(OpenError::Damaged(_))));
    assert!(matches!(change(8, &6u32.to_le_bytes()), Err(OpenError::Version { found: 6, supported: 5, .. })));
}

#[test]
fn a_used_directory_without_its_node_file_is_damage_and_not_created_again() {
    let missing = |change: &dyn Fn(&ModelFs)| {
        let fs = directory(&[ForgedSegment::first()]);
        fs.delete(&Path::new(DIR).join(crate::node_file::NODE_FILE_NAME));
        change(&fs);
        open_model(&fs).map(|log| log.recovered.last)
    };
    assert!(missing(&|_| {}).is_ok(), "the creation was interrupted");
    let snapshot = |fs: &ModelFs| {
        publish(fs, Path::new(DIR), 3, 1);
    };
    assert!(matches!(missing(&snapshot), Err(OpenError::Damaged(_))));
    let second = |fs: &ModelFs| {
        let mut bytes = ForgedSegment::new(2).bytes;
        bytes.resize(CAPACITY as usize, 0);
        fs.put(&segment(2), bytes);
    };
    assert!(matches!(missing(&second), Err(OpenError::Damaged(_))));
}

/// Frames with valid checksums and payloads that no version writes.
#[test]
fn a_frame_payload_with_missing_extra_or_reserved_bytes_is_refused() {
    let frame = |kind, position, payload: &[u8]| {
        let frame =
            record::WalFrame { kind, extra_indexes: 0, position, durable: Lsn(0), payload, payload_crc: 0 };
        frame
            .record()
            .map(|_| ())
            .map_err(|error| error.contains("never written") || error.contains("unknown"))
    };
    let zeros = [0; 200];
    let open = record::SEGMENT_OPEN_FRAME_LEN as usize - crate::types::frame_len(0) as usize;
    for (kind, payload) in [(1, open), (2, 16), (5, 48), (7, 8)] {
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload]), Ok(()), "kind {kind}");
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload + 8]), Err(true), "kind {kind}, too long");
        assert_eq!(frame(kind, Position::ZERO, &zeros[..payload - 8]), Err(true), "kind {kind}, too short");
    }
    let mut reserved = zeros;
    reserved[open - 8] = 1;
    assert_eq!(frame(1, Position::ZERO, &reserved[..open]), Err(true), "OPEN's reserved bytes");
    let mut unnamed = zeros;
    unnamed[24] = 1;
    unnamed[32] = 1;
    assert_eq!(frame(1, Position::ZERO, &unnamed[..open]), Err(true), "a snapshot without its flag");
    let mut flags = zeros;
    flags[40] = 2;
    assert_eq!(frame(5, Position::ZERO, &flags[..48]), Err(true), "SNAPSHOT's flags");
    let mut vote = zeros;
    vote[0] = 1;
    assert_eq!(frame(2, Position::ZERO, &vote[..16]), Err(true), "a vote without its flag");
    vote[8] = 2;
    assert_eq!(frame(2, Position::ZERO, &vote[..16]), Err(true), "HARDSTATE names a snapshot");
    assert_eq!(frame(2, Position::new(1, 1), &zeros[..16]), Err(true), "HARDSTATE with an index");
    assert_eq!(frame(3, Position::ZERO, &zeros[..8]), Err(true));
    assert_eq!(frame(6, Position::ZERO, &zeros[..8]), Err(true));
    assert_eq!(frame(6, Position::new(0, 1), &[]), Err(true));
    assert_eq!(frame(7, Position::new(0, 1), &zeros[..8]), Err(true));
    assert_eq!(frame(8, Position::ZERO, &[]), Err(true));
}

/// Checks that the log is neither opened, verified nor salvaged, and is not called damaged.
fn assert_later_format(fs: &ModelFs) {
    let dir = Path::new(DIR);
    let (verified, salvaged) = (
        crate::verify(fs.fork_after_process_kill(), dir, drop),
        crate::salvage(fs.fork_after_process_kill(), dir, KEEP),
    );
    for error in [open_model(fs).err(), verified.err(), salvaged.err()] {
        assert!(
            matches!(error, Some(OpenError::Unsupported { .. } | OpenError::Version { .. })),
            "{error:?}"
        );
    }
}

#[test]
fn an_intact_frame_with_unknown_fields_is_reported_as_a_later_format() {
    // A new kind; indexes spanned by a frame that is no entry; a reserved byte.
    for (field, value) in [(0, 8), (1, 1), (2, 1)] {
        for (at, has_witness) in
            [(0, true), (record::SEGMENT_OPEN_FRAME_LEN, true), (record::SEGMENT_OPEN_FRAME_LEN, false)]
        {
            let (mut forged, at) =
                (ForgedSegment::first().then(&state(1, None)), (SEGMENT_HEADER_LEN + at) as usize);
            forged.bytes[at + field] = value;
            let crc = ChecksumSeed::new(&forged.header).header_crc(at as u64, &forged.bytes[at..at + 36]);
            forged.bytes[at + 36..at + 40].copy_from_slice(&crc.to_le_bytes());
            assert_later_format(&directory(&[if has_witness { forged.synced() } else { forged }]));
        }
    }
}

#[test]
fn an_intact_header_with_unknown_fields_is_reported_as_a_later_format() {
    let changed = |path: &Path, at: usize, more: usize| {
        let fs = directory(&[ForgedSegment::first().then(&state(1, None)).synced()]);
        let mut bytes = fs.peek(path).unwrap();
        bytes[at] = 9;
        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        bytes.extend(vec![1; more]);
        fs.put(path, bytes);
        fs
    };
    // The magic's last byte, the header's length, a reserved field.
    [7, 12, 56].into_iter().for_each(|at| assert_later_format(&changed(&segment(1), at, 0)));
    assert_later_format(&changed(&Path::new(DIR).join(crate::node_file::NODE_FILE_NAME), 8, 16));
}

#[test]
fn a_snapshot_header_whose_count_does_not_fit_its_length_is_damaged() {
    // The format version, the bytes of voters or configuration, and the count that the header claims.
    for (version, bytes, count, text) in [
        (1, 8, 2, "does not fit its voters"),
        (1, 12, 1, "does not fit its voters"),
        (2, 12, 11, "does not fit its configuration"),
        (2, 0, 0, "does not fit its configuration"),
    ] {
        let (fs, dir, position) = (directory(&[]), Path::new(DIR), Position::new(1, 1));
        let header = snapshot::SnapshotFileHeader {
            position,
            cluster: CLUSTER,
            membership: StaticMembership::default(),
        };
        let writer =
            snapshot::SnapshotFileWriter::with_roster(fs.clone(), dir, header, &vec![1; bytes]).unwrap();
        let id = writer.publish().unwrap();
        assert!(fs.damage(&dir.join(snapshot::file_name(position)), |file| {
            (file[8], file[56]) = (version, count);
            let end = 68 + bytes;
            let crc = crc32fast::hash(&file[..end]);
            file[end..end + 4].copy_from_slice(&crc.to_le_bytes());
            true
        }));
        match snapshot::verify(&fs, dir, &id) {
            Err(snapshot::SnapshotError::Damaged { offset: 0, what, .. }) if what.contains(text) => {}
            other => panic!("version {version}, {bytes} bytes, count {count}: {other:?}"),
        }
    }
}

#[test]
fn salvage_returns_no_other_entry_from_a_segment_that_changed_after_the_scan() {
    let with = |range| directory(&[ForgedSegment::first().then(&state(1, None)).entries(range, 20).synced()]);
    let fs = with(1..=2);
    let mut found = crate::salvage(fs.clone(), Path::new(DIR), KEEP).unwrap();
    assert_eq!(found.indexes(), [Index(1), Index(2)]);
    fs.put(&segment(1), with(5..=6).peek(&segment(1)).unwrap());
    assert_eq!((found.entry(Index(1)), found.entry(Index(2))), (None, None));
}

/// The offset in a frame's header, and a value there that this release never writes.
const RESERVED_BYTE: (usize, u8) = (2, 1);
const UNKNOWN_KIND: (usize, u8) = (0, 8);

/// Appends an intact frame with that byte in its header.
fn with_unknown_frame(forged: ForgedSegment, (offset, value): (usize, u8)) -> ForgedSegment {
    let at = forged.bytes.len();
    let mut forged = forged.then(&state(1, None));
    forged.bytes[at + offset] = value;
    let crc = ChecksumSeed::new(&forged.header).header_crc(at as u64, &forged.bytes[at..at + 36]);
    forged.bytes[at + 36..at + 40].copy_from_slice(&crc.to_le_bytes());
    forged
}

/// The unknown frame may be what has made the earlier segments obsolete.
#[test]
fn a_log_without_a_start_that_ends_in_an_unknown_frame_is_of_a_later_format() {
    let open = open_record(SegmentId(1).at(5000), Position::new(5, 1));
    let open = SegmentOpenRecord { hard_state: HardState { term: Term(1), vote: None }, ..open };
    for unknown in [RESERVED_BYTE, UNKNOWN_KIND] {
        let second = ForgedSegment::new(2).frame(&WalRecord::Open(open), open.previous);
        assert_later_format(&directory(&[with_unknown_frame(second, unknown)]));
    }
}

#[test]
fn salvage_refuses_a_damaged_log_with_a_frame_of_a_later_format() {
    let fs = directory(&[with_unknown_frame(ForgedSegment::first(), RESERVED_BYTE)]);
    assert!(fs.flip(&Path::new(DIR).join(crate::node_file::NODE_FILE_NAME), 20, 0));
    assert!(matches!(crate::salvage(fs, Path::new(DIR), KEEP), Err(OpenError::Unsupported { .. })));
}

#[test]
fn salvage_suspects_lost_entries_only_after_damage_at_the_end_of_the_log() {
    let up_to = |last| ForgedSegment::first().then(&state(1, None)).entries(1..=last, 60);
    let without_entry = |index: u64| {
        let mut forged = up_to(3).synced();
        forged.bytes[up_to(index - 1).bytes.len() + 8] ^= 1;
        forged
    };
    for (case, forged, is_damaged, is_suspected) in [
        ("intact", up_to(3).synced(), false, false),
        ("middle entry", without_entry(2), true, false),
        ("last entry", without_entry(3), true, true),
        ("last segment", up_to(3).then(&WalRecord::Seal { next: SegmentId(2) }), true, true),
    ] {
        let found = crate::salvage(directory(&[forged]), Path::new(DIR), KEEP).unwrap();
        assert_eq!(found.damage().is_some(), is_damaged, "{case}");
        assert_eq!(found.may_have_lost_tail_entries(), is_suspected, "{case}");
    }
}

#[test]
fn a_node_file_with_bytes_after_its_end_is_damaged() {
    let fs = directory(&[ForgedSegment::first()]);
    let path = Path::new(DIR).join(crate::node_file::NODE_FILE_NAME);
    fs.put(&path, [fs.peek(&path).unwrap(), vec![0]].concat());
    let Err(OpenError::Damaged(damage)) = open_model(&fs) else { panic!("the file passes for intact") };
    assert_eq!((damage.path, damage.what.as_str()), (path, "65 bytes instead of 64"));
}

#[test]
fn a_missing_table_is_reported_differently_from_a_missing_snapshot_file() {
    let (dir, position) = (Path::new(DIR), Position::new(5, 1));
    for (name, text) in
        [(snapshot::file_name(position), "the log refers to"), ("table".into(), "needs tables")]
    {
        let missing = snapshot::SnapshotError::Missing { path: dir.join(&name) };
        let error = OpenError::from_snapshot_error(missing, dir, position);
        let OpenError::Damaged(damage) = error else { panic!("{name}: {error}") };
        assert!(damage.path == dir.join(name) && damage.what.contains(text), "{damage}");
    }
}
