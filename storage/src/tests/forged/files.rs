//! Segment headers, node files and snapshot headers with impossible contents, and directories that lack a file.

use super::*;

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
    assert!(matches!(change(8, &9u32.to_le_bytes()), Err(OpenError::Version { found: 9, supported: 8, .. })));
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
