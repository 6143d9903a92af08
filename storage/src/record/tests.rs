//! The encoding of every kind of frame, and the bytes that must not pass for a frame.

use super::*;
use crate::types::DiskId;

fn header() -> SegmentHeader {
    SegmentHeader { disk: DiskId([0xAB; 16]), id: SegmentId(3), salt: 0x1122_3344_5566_7788, capacity: 65536 }
}

fn snapshot() -> SnapshotId {
    SnapshotId { position: Position::new(40, 2), length: 999, digest: [0x5D; 32] }
}

fn records() -> [WalRecord<'static>; 7] {
    let hard_state = HardState { term: Term(7), vote: Some(NodeId(2)) };
    let entry = Position::new(41, 7);
    [
        WalRecord::Open(SegmentOpenRecord {
            previous: SegmentId(2).at(65000),
            last: Position::new(40, 6),
            hard_state,
            snapshot: Some(snapshot()),
        }),
        WalRecord::HardState(hard_state),
        WalRecord::Truncate(Position::new(40, 6)),
        WalRecord::Entry {
            position: entry,
            extra_indexes: 0,
            payload: b"payload",
            payload_crc: payload_crc(entry, b"payload"),
        },
        WalRecord::Snapshot(SnapshotMark { snapshot: snapshot(), reset: true }),
        WalRecord::Synced,
        WalRecord::Seal { next: SegmentId(4) },
    ]
}

fn encoded(record: &WalRecord<'_>, offset: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_wal_frame(record, SegmentId(2).at(65008), &ChecksumSeed::new(&header()), offset, &mut bytes);
    bytes
}

/// A file with `frame` at `offset` and zeros around it.
fn file_with(frame: &[u8], offset: usize) -> Vec<u8> {
    let mut file = vec![0; 8192];
    file[offset..offset + frame.len()].copy_from_slice(frame);
    file
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn log_frames_match_the_golden_bytes() {
    let golden = [
        "010000006000000028000000000000000600000000000000f0fd000002000000cdcf0f891a210c16\
         e8fd0000020000000200000000000000030000000000000007000000000000002800000000000000\
         0200000000000000e7030000000000005d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
         5d5d5d5d5d5d5d5d0000000000000000",
        "020000001000000000000000000000000700000000000000f0fd00000200000027471863e146ad6d\
         02000000000000000100000000000000",
        "030000000000000028000000000000000600000000000000f0fd000002000000e0a6f84e224fe8e3",
        "040000000700000029000000000000000700000000000000f0fd0000020000005f3bceaf718ed48d\
         7061796c6f616400",
        "050000003000000028000000000000000200000000000000f0fd000002000000dcc747c2ce7b9537\
         e7030000000000005d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
         0100000000000000",
        "060000000000000000000000000000000000000000000000f0fd000002000000554bbbece436e199",
        "070000000800000000000000000000000000000000000000f0fd000002000000dac48b273e012663\
         0400000000000000",
    ];
    for (record, golden) in records().iter().zip(golden) {
        assert_eq!(hex(&encoded(record, 4096)), golden, "{record:?}");
    }
}

#[test]
fn every_kind_of_log_frame_round_trips() {
    for record in records() {
        let frame = encoded(&record, 4096);
        assert_eq!(frame.len() % 8, 0);
        let file = file_with(&frame, 4096);
        let FrameReadResult::Valid(found) = read_frame_at(&ChecksumSeed::new(&header()), &file, 4096) else {
            panic!("{record:?}")
        };
        assert_eq!(found.record(), Ok(record));
        assert_eq!(found.len(), frame.len() as u64);
        assert_eq!(found.durable, SegmentId(2).at(65008));
    }
    let without = WalRecord::Open(SegmentOpenRecord {
        previous: Lsn(0),
        last: Position::ZERO,
        hard_state: HardState::default(),
        snapshot: None,
    });
    let file = file_with(&encoded(&without, 4096), 4096);
    let FrameReadResult::Valid(found) = read_frame_at(&ChecksumSeed::new(&header()), &file, 4096) else {
        panic!()
    };
    assert_eq!(found.record(), Ok(without));
}

#[test]
fn encoded_frame_lengths_match_their_constants() {
    let len = |at: usize| encoded(&records()[at], 4096).len() as u64;
    assert_eq!([len(0), len(1), len(2)], [SEGMENT_OPEN_FRAME_LEN, HARD_STATE_FRAME_LEN, TRUNCATE_FRAME_LEN]);
    assert_eq!([len(4), len(5), len(6)], [SNAPSHOT_MARK_FRAME_LEN, SYNCED_FRAME_LEN, SEAL_FRAME_LEN]);
}

#[test]
fn every_flipped_bit_in_a_log_frame_is_detected() {
    for record in records() {
        let frame = encoded(&record, 4096);
        for bit in 0..frame.len() * 8 {
            let mut file = file_with(&frame, 4096);
            file[4096 + bit / 8] ^= 1 << (bit % 8);
            let found = read_frame_at(&ChecksumSeed::new(&header()), &file, 4096);
            assert!(matches!(found, FrameReadResult::Bad { .. }), "bit {bit} of {record:?}");
        }
    }
}

#[test]
fn a_log_frame_verifies_only_at_its_own_offset_and_in_its_own_segment() {
    for record in records() {
        let frame = encoded(&record, 4096);
        let moved = file_with(&frame, 4104);
        assert!(matches!(
            read_frame_at(&ChecksumSeed::new(&header()), &moved, 4104),
            FrameReadResult::Bad { .. }
        ));
        let file = file_with(&frame, 4096);
        for other in [SegmentHeader { id: SegmentId(4), ..header() }, SegmentHeader { salt: 1, ..header() }] {
            assert!(matches!(
                read_frame_at(&ChecksumSeed::new(&other), &file, 4096),
                FrameReadResult::Bad { .. }
            ));
        }
    }
}

#[test]
fn a_truncated_log_frame_is_never_valid() {
    for record in records() {
        let frame = encoded(&record, 4096);
        for cut in 0..frame.len() {
            let mut file = file_with(&frame, 4096);
            file.truncate(4096 + cut);
            assert!(
                !matches!(
                    read_frame_at(&ChecksumSeed::new(&header()), &file, 4096),
                    FrameReadResult::Valid(_)
                ),
                "{cut} of {record:?}"
            );
        }
    }
}

#[test]
fn a_frame_longer_than_its_file_is_bad_and_still_names_its_entry() {
    let mut frame = encoded(&records()[3], 4096);
    frame[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let crc = ChecksumSeed::new(&header()).header_crc(4096, &frame[..36]);
    frame[36..40].copy_from_slice(&crc.to_le_bytes());
    let file = file_with(&frame, 4096);
    let found = read_frame_at(&ChecksumSeed::new(&header()), &file, 4096);
    let what = "the frame reaches beyond the end of the file";
    assert_eq!(found, FrameReadResult::Bad { kind: Some(4), position: Some(Position::new(41, 7)), what });
    assert!(matches!(read_frame_at(&ChecksumSeed::new(&header()), &file, u64::MAX), FrameReadResult::Zero));
}

#[test]
fn a_frame_with_valid_checksums_and_invalid_fields_is_an_error() {
    let frame = |kind, payload: &'static [u8]| WalFrame {
        kind,
        extra_indexes: 0,
        position: Position::ZERO,
        durable: Lsn(0),
        payload,
        payload_crc: 0,
    };
    for (kind, payload) in [
        (0, &[][..]),
        (1, &[0; 95]),
        (1, &[0xFF; 96]),
        (2, &[0; 17]),
        (2, &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        (3, &[0]),
        (5, &[0; 47]),
        (5, &[0xFF; 48]),
        (6, &[0; 8]),
        (7, &[]),
        (8, &[]),
        (255, &[0; 8]),
    ] {
        assert!(frame(kind, payload).record().is_err(), "kind {kind}, {} bytes", payload.len());
    }
    for (kind, payload) in [(2, &[0; 16][..]), (6, &[]), (7, &[0; 8])] {
        assert!(frame(kind, payload).record().is_ok(), "kind {kind}");
        let elsewhere = WalFrame { position: Position::new(1, 1), ..frame(kind, payload) };
        assert!(elsewhere.record().is_err(), "kind {kind} with an entry's position");
    }
}

#[test]
fn the_scan_finds_the_highest_durable_lsn_at_any_offset() {
    let seed = ChecksumSeed::new(&header());
    let mut file = vec![0x11; 8192];
    assert_eq!(highest_durable_lsn(&seed, &file, 4096), None);
    for (offset, durable) in [(4800, Lsn(5)), (5000, Lsn(9)), (6000, Lsn(7))] {
        let mut frame = Vec::new();
        encode_wal_frame(&WalRecord::Synced, durable, &seed, offset, &mut frame);
        file[offset as usize..offset as usize + 40].copy_from_slice(&frame);
    }
    assert_eq!(highest_durable_lsn(&seed, &file, 4096), Some((Lsn(9), 5000)));
    assert_eq!(highest_durable_lsn(&seed, &file, 5001), Some((Lsn(7), 6000)));
    assert_eq!(highest_durable_lsn(&seed, &file, 8192), None);
}

/// A payload may hold any bytes, and one in 2^32 of its offsets passes for a header. A torn payload must not look like damage.
#[test]
fn a_frame_cannot_prove_a_later_offset_durable() {
    let header = header();
    let seed = ChecksumSeed::new(&header);
    for (durable, counts) in [(4800, true), (4801, false)] {
        let mut file = vec![0; 8192];
        let mut frame = Vec::new();
        encode_wal_frame(&WalRecord::Synced, header.id.at(durable), &seed, 4800, &mut frame);
        file[4800..4840].copy_from_slice(&frame);
        assert_eq!(highest_durable_lsn(&seed, &file, 4096).is_some(), counts, "{durable}");
    }
}
