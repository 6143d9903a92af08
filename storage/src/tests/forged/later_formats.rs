//! Intact frames and headers with unknown fields are reported as a later format, and never as damage.

use super::*;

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
