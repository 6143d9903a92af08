//! Snapshot files that are damaged, missing or of a later format are refused, with the place and the cause.

use super::*;

/// The offset at which verification reports damage.
fn damaged_at(fs: &ModelFs, id: &SnapshotId) -> u64 {
    match verify(fs, Path::new(DIR), id) {
        Err(SnapshotError::Damaged { path: found, offset, .. }) => {
            assert_eq!(found, path());
            offset
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_flipped_bit_in_a_snapshot_is_reported_at_its_section() {
    let fs = disk();
    let id = write(&fs, &pattern(200)).unwrap();
    let (chunk, trailer) = (header_len(), id.length as usize - SNAPSHOT_TRAILER_BYTES);
    for byte in 0..id.length as usize {
        let place = match byte {
            byte if byte < chunk => 0,
            byte if byte < trailer => chunk,
            _ => trailer,
        };
        for bit in 0..8 {
            let fs = fs.fork_after_process_kill();
            assert!(fs.flip(&path(), byte, bit));
            assert_eq!(damaged_at(&fs, &id), place as u64, "bit {bit} of byte {byte}");
            assert!(verify_file(&fs, &path()).is_err());
            assert!(SnapshotFileReader::open(&fs, Path::new(DIR), &id).is_err());
            let reader = SnapshotFileReader::open_verified(&fs, Path::new(DIR), &id);
            let read = reader.and_then(|reader| reader.content().try_for_each(|chunk| chunk.map(|_| ())));
            assert!(read.is_err(), "bit {bit} of byte {byte} was read in a file that had been verified");
        }
    }
}

#[test]
fn a_flipped_bit_in_a_later_chunk_names_that_chunk() {
    let fs = disk();
    let id = write(&fs, &pattern(3 * CHUNK)).unwrap();
    for number in 0..3 {
        let fs = fs.fork_after_process_kill();
        let start = header_len() + number * CHUNK_WITH_CRC_BYTES;
        assert!(fs.flip(&path(), start + 4 + 777, 3));
        assert_eq!(damaged_at(&fs, &id), start as u64);
    }
}

#[test]
fn swapped_snapshot_chunks_are_detected() {
    let fs = disk();
    let id = write(&fs, &pattern(3 * CHUNK)).unwrap();
    fs.damage(&path(), |bytes| {
        let (first, second) = bytes[header_len()..].split_at_mut(CHUNK_WITH_CRC_BYTES);
        first.swap_with_slice(&mut second[..CHUNK_WITH_CRC_BYTES]);
        true
    });
    assert_eq!(damaged_at(&fs, &id), header_len() as u64);
}

#[test]
fn a_truncated_or_extended_snapshot_file_is_refused() {
    let fs = disk();
    let id = write(&fs, &pattern(300)).unwrap();
    for length in 0..id.length {
        let fs = fs.fork_after_process_kill();
        fs.damage(&path(), |bytes| {
            bytes.truncate(length as usize);
            true
        });
        assert_eq!(damaged_at(&fs, &id), length);
        assert!(matches!(verify_file(&fs, &path()), Err(SnapshotError::Damaged { .. })), "{length}");
    }
    for more in 1..200 {
        let fs = fs.fork_after_process_kill();
        fs.damage(&path(), |bytes| {
            bytes.extend(vec![0; more]);
            true
        });
        assert_eq!(damaged_at(&fs, &id), id.length);
        assert!(verify_file(&fs, &path()).is_err(), "{more}");
    }
}

#[test]
fn an_intact_snapshot_under_the_name_of_another_position_is_refused() {
    let fs = disk();
    let id = write(&fs, b"content").unwrap();
    let bytes = fs.peek(&path()).unwrap();
    let other = Position::new(0x9999, 7);
    let misplaced = Path::new(DIR).join(file_name(other));
    fs.put(&misplaced, bytes);
    assert!(matches!(verify_file(&fs, &misplaced), Err(SnapshotError::Damaged { .. })));
    let wanted = SnapshotId { position: other, ..id };
    assert!(matches!(verify(&fs, Path::new(DIR), &wanted), Err(SnapshotError::Damaged { .. })));
}

#[test]
fn the_error_for_a_missing_snapshot_names_its_file() {
    let fs = disk();
    let id = write(&fs, b"content").unwrap();
    fs.delete(&path());
    let error = verify(&fs, Path::new(DIR), &id).unwrap_err();
    assert!(matches!(&error, SnapshotError::Missing { path: found } if *found == path()));
    assert!(error.to_string().contains("snap-0000000000001234-0000000000000007.snap"));
}

#[test]
fn a_snapshot_of_a_later_format_is_unsupported_and_not_damaged() {
    let fs = disk();
    let id = write(&fs, b"content").unwrap();
    fs.damage(&path(), |bytes| {
        bytes[8] = 4;
        let end = header_len() - 4;
        let crc = crc32fast::hash(&bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&crc.to_le_bytes());
        true
    });
    assert!(matches!(verify(&fs, Path::new(DIR), &id), Err(SnapshotError::Unsupported { .. })));
}

#[test]
fn a_changed_snapshot_with_valid_chunk_checksums_fails_its_digest() {
    let fs = disk();
    let id = write(&fs, b"content").unwrap();
    fs.damage(&path(), |bytes| {
        let start = header_len();
        bytes[start + 4] ^= 0x20;
        let end = bytes.len() - SNAPSHOT_TRAILER_BYTES;
        let crc = crate::snapshot::format::chunk_crc(0, &bytes[start + 4..end]);
        bytes[start..start + 4].copy_from_slice(&crc.to_le_bytes());
        true
    });
    assert_eq!(damaged_at(&fs, &id), id.length - SNAPSHOT_TRAILER_BYTES as u64);
}

/// Both lengths in the trailer must match the file, even if the trailer's checksum is valid.
#[test]
fn a_snapshot_trailer_with_wrong_lengths_is_detected() {
    let trailer = |id: &SnapshotId| SnapshotTrailer { content: 7, length: id.length, digest: id.digest };
    let forged: [fn(SnapshotTrailer) -> SnapshotTrailer; 3] = [
        |trailer| SnapshotTrailer { length: trailer.length + 1, ..trailer },
        |trailer| SnapshotTrailer { content: trailer.content - 1, ..trailer },
        |trailer| trailer,
    ];
    for (forge, sound) in forged.into_iter().zip([false, false, true]) {
        let fs = disk();
        let id = write(&fs, b"content").unwrap();
        fs.damage(&path(), |bytes| {
            let start = bytes.len() - SNAPSHOT_TRAILER_BYTES;
            bytes[start..].copy_from_slice(&encode_trailer(&forge(trailer(&id))));
            true
        });
        match verify(&fs, Path::new(DIR), &id) {
            Ok(_) => assert!(sound),
            Err(error) => assert!(!sound && error.to_string().contains("the trailer's lengths"), "{error}"),
        }
    }
}

#[test]
fn a_bad_sector_in_a_snapshot_is_reported_with_its_offset() {
    let fs = disk();
    let id = write(&fs, &pattern(2 * CHUNK)).unwrap();
    fs.make_unreadable(&path(), 200);
    let found = verify(&fs, Path::new(DIR), &id);
    let second = (header_len() + CHUNK_WITH_CRC_BYTES) as u64;
    assert!(matches!(found, Err(SnapshotError::Unreadable { offset, .. }) if offset == second), "{found:?}");
    assert!(
        SnapshotFileReader::open_verified(&fs, Path::new(DIR), &id).is_ok(),
        "the content was read to open it"
    );
}

#[test]
fn snapshot_content_damaged_after_verification_is_not_returned() {
    let fs = disk();
    let id = write(&fs, &pattern(2 * CHUNK)).unwrap();
    let mut reader = SnapshotFileReader::open(&fs, Path::new(DIR), &id).unwrap();
    let mut raw = reader.raw().to_vec();
    raw[header_len() + CHUNK_WITH_CRC_BYTES + 50] ^= 1;
    reader.map = Arc::new(Bytes::from(raw));
    let chunks: Vec<_> = reader.content().collect();
    assert!(matches!(&chunks[..], [Ok(_), Err(SnapshotError::Damaged { .. })]), "{chunks:?}");
}

#[test]
fn no_byte_of_a_damaged_chunk_is_given_to_a_peer() {
    let fs = disk();
    let id = write(&fs, &pattern(3 * CHUNK)).unwrap();
    let (mut file, second) = (fs.peek(&path()).unwrap(), header_len() + CHUNK_WITH_CRC_BYTES);
    file[second + 100] ^= 1;
    fs.put(&path(), file);
    let reader = SnapshotFileReader::open_verified(&fs, Path::new(DIR), &id).unwrap();
    let gives = |offset: usize, length| reader.read_checked(offset as u64, length).is_ok();
    assert!(gives(0, second) && gives(second + CHUNK_WITH_CRC_BYTES, usize::MAX));
    assert!(!gives(0, second + 1) && !gives(second + CHUNK_WITH_CRC_BYTES - 1, 1));
}

#[test]
fn an_intact_trailer_with_a_later_magic_or_a_reserved_field_is_unsupported() {
    for at in [7, 56] {
        let fs = disk();
        let id = write(&fs, b"hello").unwrap();
        let mut file = fs.peek(&path()).unwrap();
        let trailer = file.last_chunk_mut::<SNAPSHOT_TRAILER_BYTES>().unwrap();
        trailer[at] = 2;
        let (fields, crc) = trailer.split_last_chunk_mut::<4>().unwrap();
        *crc = crc32fast::hash(fields).to_le_bytes();
        fs.put(&path(), file);
        let error = verify(&fs, Path::new(DIR), &id).unwrap_err();
        assert!(matches!(error, SnapshotError::Unsupported { what: "a trailer format", .. }), "{error}");
    }
}

#[test]
fn a_file_that_grows_during_its_verification_is_damaged() {
    let fs = disk();
    write(&fs, b"hello").unwrap();
    let grow = |bytes: &mut Vec<u8>| {
        bytes.push(0);
        true
    };
    let error =
        SnapshotFileReader::open_file_with_progress(&fs, &path(), |_, _| _ = fs.damage(&path(), grow))
            .unwrap_err();
    assert!(matches!(error, SnapshotError::Damaged { what: "the file changed its length", .. }), "{error}");
}
