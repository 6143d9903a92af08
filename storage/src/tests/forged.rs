//! Files with valid checksums and impossible contents are refused, with the violated rule.
//!
//! The tests are in the modules, by subject. This file has the means to forge a log.

mod files;
mod frames;
mod later_formats;
mod salvaging;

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
