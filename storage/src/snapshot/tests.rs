//! Snapshot files on the model disk: every length, every flipped bit, every cut, every failing call.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::format::{
    CHUNK_WITH_CRC_BYTES, SNAPSHOT_TRAILER_BYTES, SnapshotTrailer, encode_header, encode_trailer,
};
use super::*;
use crate::fs::{File, Fs};
use crate::model::{FaultEffect, FsOperation, ModelFs, PowerCutEffect, ScheduledFsFault};
use crate::types::{NodeId, SnapshotId};

const DIR: &str = "/data";

fn disk() -> ModelFs {
    let fs = ModelFs::new(1);
    fs.create_dir_all(Path::new(DIR)).unwrap();
    fs
}

fn header() -> SnapshotFileHeader {
    SnapshotFileHeader {
        position: Position::new(0x1234, 7),
        cluster: ClusterId(*b"0123456789abcdef"),
        membership: StaticMembership { voters: [NodeId(1), NodeId(2), NodeId(0x0303)].into() },
    }
}

fn header_len() -> usize {
    encode_header(&header(), b"").len()
}

fn path() -> PathBuf {
    Path::new(DIR).join(file_name(header().position))
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at / 251 * 31 + at) as u8).collect()
}

fn write(fs: &ModelFs, content: &[u8]) -> Result<SnapshotId, SnapshotError> {
    let mut writer = SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header())?;
    writer.write(content)?;
    writer.publish()
}

fn read(fs: &ModelFs, id: &SnapshotId) -> Result<Vec<u8>, SnapshotError> {
    let reader = SnapshotFileReader::open(fs, Path::new(DIR), id)?;
    assert_eq!(reader.header(), &header());
    let content = reader.content().collect::<Result<Vec<_>, _>>()?.concat();
    assert_eq!(content.len() as u64, reader.content_len());
    Ok(content)
}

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
fn only_canonical_snapshot_file_names_parse() {
    let name = "snap-0000000000001234-0000000000000007.snap";
    assert_eq!(file_name(header().position), name);
    assert_eq!(parse_file_name(name), Some(header().position));
    for wrong in [
        "snap-0000000000001234-0000000000000007.snap.old",
        "snap-0000000000001234-7.snap",
        "snap-+000000000001234-0000000000000007.snap",
        "snap-000000000000ABCD-0000000000000007.snap",
        "snap-00000000000012340000000000000007.snap",
        "tmp-0000000000001234-0000000000000007.snap",
        "",
    ] {
        assert_eq!(parse_file_name(wrong), None, "{wrong}");
    }
}

#[test]
fn a_written_snapshot_matches_the_golden_bytes() {
    let fs = disk();
    let id = write(&fs, b"hello").unwrap();
    let hex: String = fs.peek(&path()).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN);
    assert_eq!(verify(&fs, Path::new(DIR), &id).unwrap(), header());
}

#[test]
fn the_golden_snapshot_file_is_readable() {
    let bytes: Vec<u8> =
        (0..GOLDEN.len()).step_by(2).map(|at| u8::from_str_radix(&GOLDEN[at..at + 2], 16).unwrap()).collect();
    let fs = disk();
    fs.put(&path(), bytes);
    let (id, found) = verify_file(&fs, &path()).unwrap();
    assert_eq!(found, header());
    assert_eq!(read(&fs, &id).unwrap(), b"hello");
}

/// The file of [`header`] with a roster, here 12 bytes, and the content `hello`.
#[test]
fn a_snapshot_with_a_configuration_matches_the_golden_bytes() {
    let fs = disk();
    let mut writer =
        SnapshotFileWriter::with_roster(fs.clone(), Path::new(DIR), header(), b"\x03\x01the roster").unwrap();
    writer.write(b"hello").unwrap();
    let id = writer.publish().unwrap();
    let hex: String = fs.peek(&path()).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, GOLDEN_ROSTER);
    let reader = SnapshotFileReader::open(&fs, Path::new(DIR), &id).unwrap();
    assert_eq!(&reader.roster()[..], b"\x03\x01the roster");
    assert_eq!(reader.header(), &SnapshotFileHeader { membership: StaticMembership::default(), ..header() });
    let longer = [0; ROSTER_MAX + 1];
    let refused = SnapshotFileWriter::with_roster(fs, Path::new(DIR), header(), &longer).err().unwrap();
    assert!(matches!(refused, SnapshotError::Unsupported { .. }), "{refused}");
}

#[test]
fn snapshots_with_lengths_around_chunk_boundaries_round_trip() {
    for length in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 3 * CHUNK + 17] {
        let fs = disk();
        let content = pattern(length);
        let id = write(&fs, &content).unwrap();
        let chunks = length.div_ceil(CHUNK);
        assert_eq!(id.length as usize, header_len() + 4 * chunks + length + SNAPSHOT_TRAILER_BYTES);
        assert_eq!(read(&fs, &id).unwrap(), content, "{length}");
        assert_eq!(verify_file(&fs, &path()).unwrap(), (id, header()));
        assert_eq!(fs.files(), [path()]);
    }
}

#[test]
fn a_snapshot_file_does_not_depend_on_how_its_writes_are_split() {
    let content = pattern(2 * CHUNK + 99);
    let whole = write(&disk(), &content).unwrap();
    for piece in [1000, CHUNK - 1, CHUNK + 1] {
        let mut writer = SnapshotFileWriter::create(disk(), Path::new(DIR), header()).unwrap();
        content.chunks(piece).for_each(|piece| writer.write(piece).unwrap());
        assert_eq!(writer.publish().unwrap(), whole, "{piece}");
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
        bytes[8] = 3;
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
        let crc = super::format::chunk_crc(0, &bytes[start + 4..end]);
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

/// For instance without a free file descriptor. After a later failure the state of the disk is unknown.
#[test]
fn a_snapshot_error_before_any_write_is_retryable_and_later_errors_are_fatal() {
    for (op, is_final) in [
        (FsOperation::Temp, false),
        (FsOperation::Open, false),
        (FsOperation::SyncData, true),
        (FsOperation::Persist, true),
    ] {
        let fs = disk();
        fs.schedule_fault(ScheduledFsFault {
            on: Some(op),
            after: 0,
            effect: FaultEffect::Eio,
            lasting: false,
        });
        let error = write(&fs, b"content").unwrap_err();
        assert_eq!(error.is_final(), is_final, "{op:?}: {error}");
        write(&fs, b"content").unwrap();
    }
    // A directory that could not be opened to be synced, in a process or a system without a free descriptor.
    for (code, is_final) in [(5, true), (23, false), (24, false)] {
        let source = std::io::Error::from_raw_os_error(code);
        let error = SnapshotError::Io { op: "sync", path: path(), source };
        assert_eq!(error.is_final(), is_final, "{code}");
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
fn a_snapshot_header_with_too_many_voters_is_refused() {
    let voters = (1..=MEMBERS_MAX as u64).map(NodeId).collect();
    let most = SnapshotFileHeader { membership: StaticMembership { voters }, ..header() };
    let id = SnapshotFileWriter::create(disk(), Path::new(DIR), most.clone()).unwrap().publish().unwrap();
    assert!(id.length > 4000);
    let mut more = most;
    more.membership.voters.insert(NodeId(MEMBERS_MAX as u64 + 1));
    let refused = SnapshotFileWriter::create(disk(), Path::new(DIR), more);
    assert!(matches!(refused.err(), Some(SnapshotError::TooManyMembers { members: 501 })));
}

#[test]
fn a_large_snapshot_is_synced_in_steps_while_it_is_written() {
    let fs = disk();
    let mut writer = SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header()).unwrap();
    let piece = pattern(1 << 20);
    for _ in 0..17 {
        writer.write(&piece).unwrap();
    }
    assert_eq!(fs.call_count_of(FsOperation::SyncData), 8);
    writer.publish().unwrap();
    assert_eq!(fs.call_count_of(FsOperation::SyncData), 9);
}

#[test]
fn publishing_a_snapshot_syncs_the_file_renames_it_and_syncs_the_directory() {
    let fs = disk();
    fs.keep_trace();
    write(&fs, b"content").unwrap();
    let order: Vec<FsOperation> =
        fs.trace().iter().map(|step| step.op).filter(|op| op.affects_crash_state()).collect();
    let expected = [
        FsOperation::Temp,
        FsOperation::WriteAt,
        FsOperation::WriteAt,
        FsOperation::WriteAt,
        FsOperation::SyncData,
        FsOperation::Persist,
        FsOperation::SyncDir,
    ];
    assert_eq!(order, expected);
}

/// After a power cut at any moment, a file under a snapshot's name is complete. It exists once `publish` has returned.
#[test]
fn a_snapshot_under_its_final_name_is_complete_after_any_crash() {
    let fs = disk();
    fs.record_states();
    let id = write(&fs, &pattern(1500)).unwrap();
    let done = fs.total_call_count();
    for (call, disk_state) in fs.take_recorded_states() {
        for after in disk_state.power_cut_outcomes(256, call).chain([disk_state.fork_after_process_kill()]) {
            match verify(&after, Path::new(DIR), &id) {
                Ok(_) => {}
                Err(SnapshotError::Missing { .. }) => assert!(call < done, "the published file is missing"),
                Err(error) => panic!("after call {call}: {error}"),
            }
        }
    }
    assert!(verify(&fs.fork_after_power_cut(PowerCutEffect::LoseAll), Path::new(DIR), &id).is_ok());
}

#[test]
fn an_io_failure_at_any_call_publishes_no_damaged_snapshot() {
    let effects = [
        FaultEffect::Eio,
        FaultEffect::Enospc,
        FaultEffect::Short,
        FaultEffect::SyncDropped,
        FaultEffect::SyncKept,
    ];
    let calls = {
        let fs = disk();
        write(&fs, &pattern(CHUNK + 5)).unwrap();
        fs.total_call_count()
    };
    for effect in effects {
        for nth in 0..calls {
            let fs = disk();
            fs.fail_nth(nth, effect);
            let written = write(&fs, &pattern(CHUNK + 5));
            for after in [
                fs.fork_after_process_kill(),
                fs.fork_after_power_cut(PowerCutEffect::LoseAll),
                fs.fork_after_power_cut(PowerCutEffect::KeepAll),
                fs.fork_after_power_cut(PowerCutEffect::Some(nth)),
            ] {
                match (&written, verify_file(&after, &path())) {
                    (_, Ok(_)) | (Err(_), Err(SnapshotError::Missing { .. })) => {}
                    (written, found) => panic!("{effect:?} at call {nth}: {written:?}, {found:?}"),
                }
            }
            if written.is_err() {
                assert!(fs.files().iter().all(|file| *file == path()), "a temporary file stayed");
            }
        }
    }
}

#[test]
fn a_snapshot_writer_refuses_all_calls_after_a_failure() {
    let fs = disk();
    let mut writer = SnapshotFileWriter::create(fs.clone(), Path::new(DIR), header()).unwrap();
    fs.fail_nth(0, FaultEffect::Enospc);
    assert!(matches!(writer.write(&pattern(CHUNK)), Err(SnapshotError::NoSpace { .. })));
    assert!(matches!(writer.write(b"more"), Err(SnapshotError::Failed { .. })));
    assert!(matches!(writer.publish(), Err(SnapshotError::Failed { .. })));
    assert!(fs.files().is_empty());
}

#[test]
fn a_snapshot_that_found_no_space_succeeds_once_space_is_freed() {
    let fs = disk();
    fs.set_quota(Some(1000));
    assert!(matches!(write(&fs, &pattern(5000)), Err(SnapshotError::NoSpace { .. })));
    assert_eq!(fs.used(), 0);
    fs.set_quota(None);
    write(&fs, &pattern(5000)).unwrap();
}

#[test]
fn an_intact_snapshot_file_is_never_overwritten() {
    let fs = disk();
    let first = write(&fs, b"first").unwrap();
    assert_eq!(write(&fs, b"first").unwrap(), first);
    assert_eq!(write(&fs, b"other").unwrap(), first);
    assert_eq!(read(&fs, &first).unwrap(), b"first");
    assert_eq!(fs.files(), [path()]);
}

#[test]
fn a_damaged_snapshot_file_is_overwritten_by_a_new_write() {
    let fs = disk();
    let first = write(&fs, b"first").unwrap();
    fs.flip(&path(), 20, 0);
    assert_eq!(write(&fs, b"first").unwrap(), first);
    assert_eq!(read(&fs, &first).unwrap(), b"first");
}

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
fn a_mapped_snapshot_stays_readable_after_its_file_is_unlinked() {
    let fs = disk();
    let id = write(&fs, b"content").unwrap();
    let reader = SnapshotFileReader::open(&fs, Path::new(DIR), &id).unwrap();
    fs.remove(&path()).unwrap();
    let content: Vec<_> = reader.content().map(|chunk| chunk.unwrap()).collect();
    assert_eq!(content, [bytes::Bytes::from_static(b"content")]);
    assert_eq!(fs.open(&path(), false).err().map(|error| error.kind()), Some(std::io::ErrorKind::NotFound));
    assert!(fs.temp(Path::new(DIR)).unwrap().map().unwrap().is_empty());
}

/// The file of [`header`] with the content `hello`. A later version must still read it.
const GOLDEN: &str = concat!(
    "52414654534e500101000000600000003412000000000000070000000000000030313233343536373839616263646566",
    "0000000000000000030000000000000001000000000000000200000000000000030300000000000000000000152085de",
    "191746ff68656c6c6f534e4150454e44010500000000000000a900000000000000eeb804c5696736a6d7ea9f4da0f12b",
    "93ae3ea49c76b8b4319728ee4740a0ff6f000000003facad4d",
);

const GOLDEN_ROSTER: &str = concat!(
    "52414654534e500102000000540000003412000000000000070000000000000030313233343536373839616263646566",
    "00000000000000000c00000000000000030174686520726f73746572000000007dd5c736191746ff68656c6c6f534e41",
    "50454e440105000000000000009d00000000000000697311629883133db3d7194b92e1abcb43fe04b1bb150ddbe86f30",
    "acd3513944000000008e3610cb",
);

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
fn the_advice_for_a_shortage_is_a_retry_and_for_other_errors_a_check_of_the_disk() {
    const EMFILE: i32 = 24;
    for (source, advice) in [
        (std::io::Error::from_raw_os_error(EMFILE), "fix the cause and try again"),
        (std::io::ErrorKind::OutOfMemory.into(), "fix the cause and try again"),
        (std::io::ErrorKind::Other.into(), "check the disk"),
    ] {
        let error = SnapshotError::io("open", Path::new("file"), source);
        assert_eq!(error.to_string(), format!("cannot open file; {advice}"));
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
