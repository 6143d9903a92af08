//! Snapshot files that arrive from a peer are published only if they are what the peer announced.

use super::*;

/// A snapshot as a peer would send it.
fn announced(content: &[u8]) -> (SnapshotId, Vec<u8>) {
    let fs = disk();
    let id = write(&fs, content).unwrap();
    let raw = SnapshotFileReader::open(&fs, Path::new(DIR), &id).unwrap().raw();
    (id, raw.to_vec())
}

fn receiver(fs: &ModelFs, id: SnapshotId) -> SnapshotFileReceiver<ModelFs> {
    SnapshotFileReceiver::create(fs.clone(), Path::new(DIR), id, 1 << 20).unwrap()
}

#[test]
fn a_received_snapshot_equals_the_sent_file() {
    let (id, raw) = announced(&pattern(CHUNK + 1000));
    let fs = disk();
    let mut receiver = receiver(&fs, id);
    for piece in raw.chunks(999) {
        let before = receiver.offset();
        receiver.write(piece).unwrap();
        assert_eq!(receiver.offset(), before + piece.len() as u64);
    }
    assert_eq!(receiver.id(), &id);
    assert_eq!(receiver.publish().unwrap(), header());
    assert_eq!(fs.peek(&path()).unwrap(), raw);
    assert_eq!(read(&fs, &id).unwrap(), pattern(CHUNK + 1000));
    let trace =
        { fs.call_count_of(FsOperation::SyncData) >= 1 && fs.call_count_of(FsOperation::SyncDir) == 1 };
    assert!(trace);
    assert!(verify(&fs.fork_after_power_cut(PowerCutEffect::LoseAll), Path::new(DIR), &id).is_ok());
}

#[test]
fn a_snapshot_with_a_bit_flipped_in_transit_is_not_published() {
    let (id, raw) = announced(&pattern(100));
    for bit in 0..raw.len() * 8 {
        let fs = disk();
        let mut receiver = receiver(&fs, id);
        let mut bytes = raw.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        receiver.write(&bytes).unwrap();
        assert!(receiver.publish().is_err(), "bit {bit}");
        assert!(fs.files().is_empty());
    }
}

#[test]
fn a_received_snapshot_that_differs_from_the_announced_id_is_refused() {
    let (id, _) = announced(b"aaaa");
    let (_, other) = announced(b"bbbb");
    let fs = disk();
    let mut receiver = receiver(&fs, id);
    receiver.write(&other).unwrap();
    assert!(matches!(receiver.publish(), Err(SnapshotError::Mismatch { .. })));
    assert!(fs.files().is_empty());
}

#[test]
fn a_received_snapshot_shorter_or_longer_than_announced_is_refused() {
    let (id, raw) = announced(b"content");
    let fs = disk();
    let mut short = receiver(&fs, id);
    short.write(&raw[..raw.len() - 1]).unwrap();
    assert!(matches!(short.write(b"xy"), Err(SnapshotError::Mismatch { .. })));
    assert_eq!(short.offset(), id.length - 1);
    assert!(matches!(short.publish(), Err(SnapshotError::Mismatch { .. })));
}

#[test]
fn an_announced_snapshot_length_is_checked_before_any_byte_is_received() {
    let (id, _) = announced(b"content");
    let create = |length, limit| {
        let id = SnapshotId { length, ..id };
        SnapshotFileReceiver::create(disk(), Path::new(DIR), id, limit).err()
    };
    assert!(matches!(create(1001, 1000), Some(SnapshotError::TooLarge { length: 1001, limit: 1000 })));
    assert!(matches!(create(135, 1000), Some(SnapshotError::Mismatch { .. })));
    assert!(create(136, 1000).is_none());
}

#[test]
fn a_received_snapshot_does_not_replace_a_different_intact_snapshot() {
    let (id, raw) = announced(b"theirs");
    let fs = disk();
    let ours = write(&fs, b"ours").unwrap();
    let mut receiver = receiver(&fs, id);
    receiver.write(&raw).unwrap();
    assert!(matches!(receiver.publish(), Err(SnapshotError::Exists { .. })));
    assert_eq!(read(&fs, &ours).unwrap(), b"ours");
}

#[test]
fn a_snapshot_is_readable_while_it_arrives_but_published_only_with_the_right_digest() {
    let (theirs, content) = (disk(), pattern(3 * CHUNK + 5));
    let id = write(&theirs, &content).unwrap();
    let file = theirs.peek(&path()).unwrap();
    // Intact chunks of another snapshot, before the announced trailer.
    let other = disk();
    write(&other, &vec![0; content.len()]).unwrap();
    let mixed = [
        &other.peek(&path()).unwrap()[..file.len() - SNAPSHOT_TRAILER_BYTES],
        &file[file.len() - SNAPSHOT_TRAILER_BYTES..],
    ]
    .concat();
    for piece in [7, CHUNK_WITH_CRC_BYTES - 1, CHUNK_WITH_CRC_BYTES + header_len(), file.len()] {
        for bytes in [&file, &mixed] {
            let mut receiver = SnapshotFileReceiver::create(disk(), Path::new(DIR), id, u64::MAX).unwrap();
            let mut back = Vec::new();
            for piece in bytes.chunks(piece) {
                receiver.write(piece).unwrap();
                while let Some(chunk) = receiver.read_back().unwrap() {
                    back.extend_from_slice(chunk);
                }
                assert!(
                    receiver.offset() as usize - back.len() < CHUNK + 200,
                    "reading back lags by at most a chunk"
                );
            }
            assert_eq!([back == content, receiver.publish().is_ok()], [*bytes == file; 2], "{piece}");
        }
    }
}

#[test]
fn damage_in_an_arriving_file_is_reported_once_its_chunk_is_complete() {
    let (first, second) = (header_len(), header_len() + CHUNK_WITH_CRC_BYTES);
    for (damaged, complete) in
        [(0, CHUNK_WITH_CRC_BYTES), (first, second), (second, second + CHUNK_WITH_CRC_BYTES)]
    {
        let fs = disk();
        write(&fs, &pattern(2 * CHUNK + 1)).unwrap();
        assert!(fs.flip(&path(), damaged + 20, 0));
        let (file, mut verifier) = (fs.open(&path(), false).unwrap(), ArrivingSnapshotVerifier::new(&path()));
        verifier.verify_up_to(&file, complete as u64 - 1).unwrap();
        let error = verifier.verify_up_to(&file, complete as u64).unwrap_err();
        assert!(error.to_string().contains(&format!("is damaged at byte {damaged}:")), "{error}");
    }
}
