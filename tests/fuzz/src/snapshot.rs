//! Arbitrary snapshots: a file under a snapshot's name, a file that arrives from a peer in pieces, and the content that becomes a
//! map. Nothing panics, memory stays bounded, and a file that is not the announced snapshot is refused.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use raftmap::kv::{
    Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, SnapshotDecoder,
    StateMachine, Write,
};
use raftmap_storage::fs::Fs;
use raftmap_storage::model::{ModelFs, SECTOR_BYTES};
use raftmap_storage::snapshot::{
    CHUNK, SnapshotFileHeader, SnapshotFileReader, SnapshotFileReceiver, SnapshotFileWriter, file_name,
    verify_file,
};
use raftmap_storage::types::{ClusterId, NodeId, Position, SnapshotId, StaticMembership};

use crate::input::Input;
use crate::memory;

/// The heap allowance for reading a file chunk by chunk: several chunk buffers, and the model disk's own copies of the file.
const BUFFERS: usize = 8 * CHUNK;
const TRAILER: usize = 64;

/// Input: a byte that selects the check, then that check's input.
pub(crate) fn snapshot(data: &[u8]) {
    let mut input = Input::new(data);
    match input.byte() % 4 {
        0 => check_file(input.rest()),
        1 => check_file(&edited(&intact_file(&mut input).1, &mut input)),
        2 => receive(input),
        _ => restore(input),
    }
}

fn empty_disk() -> ModelFs {
    let fs = ModelFs::new(1);
    fs.create_dir_all(dir()).expect("a disk without faults");
    fs
}

fn dir() -> &'static Path {
    Path::new("/data")
}

fn position() -> Position {
    Position::new(8, 2)
}

fn path() -> PathBuf {
    dir().join(file_name(position()))
}

/// Two verifications must agree. An intact file can be read whole, and its content gives the same file again.
fn check_file(file: &[u8]) {
    let fs = ModelFs::new(1);
    fs.put(&path(), file.to_vec());
    let bound = 4 * file.len() + BUFFERS;
    let once = memory::within(bound, "a snapshot file", || verify_file(&fs, &path()));
    let again = verify_file(&fs, &path());
    assert_eq!(format!("{once:?}"), format!("{again:?}"), "two verifications disagree");
    let Ok((id, header)) = once else { return };
    assert!(
        id.position == position() && header.position == position(),
        "the position differs from the file's name"
    );
    assert_eq!(id.length, file.len() as u64);
    let reader = SnapshotFileReader::open(&fs, dir(), &id).expect("the file was verified");
    let writer =
        SnapshotFileWriter::with_fields(empty_disk(), dir(), header, reader.roster(), reader.fields());
    let mut writer = writer.expect("the header was verified");
    let mut content = 0;
    for chunk in reader.content() {
        let chunk = chunk.expect("the file was verified");
        content += chunk.len() as u64;
        writer.write(&chunk).expect("a disk without faults");
    }
    assert_eq!(content, reader.content_len());
    assert_eq!(writer.publish().expect("a disk without faults"), id, "its content makes another file");
}

/// Receives an announced file in pieces, intact or edited. Input: which file, a change to the announcement, the sizes of the
/// pieces, and edits.
fn receive(mut input: Input<'_>) {
    let (real, file) = intact_file(&mut input);
    let mut announced = *real;
    match input.byte() {
        0 => announced.length = input.number(),
        1 => announced.digest[input.below(32)] ^= 1,
        2 => announced.position = crate::messages::position(&mut input),
        _ => {}
    }
    let piece = SECTOR_BYTES + usize::from(input.u16());
    let sent = edited(file, &mut input);
    let fs = empty_disk();
    // The model disk keeps every version of a sector that is not synced.
    let bound = 8 * sent.len() + BUFFERS;
    let taken =
        memory::within(bound, "a snapshot that arrives", || receive_in_pieces(&fs, announced, &sent, piece));
    let right = announced == *real && sent == *file;
    assert_eq!(taken.is_ok(), right, "{taken:?}");
    let standing =
        fs.files().iter().filter(|path| path.extension().is_some_and(|word| word == "snap")).count();
    assert_eq!(standing, usize::from(right), "{:?}", fs.files());
}

fn receive_in_pieces(
    fs: &ModelFs,
    announced: SnapshotId,
    sent: &[u8],
    piece: usize,
) -> Result<SnapshotFileHeader, String> {
    let text = |error: raftmap_storage::snapshot::SnapshotError| error.to_string();
    let mut receiver = SnapshotFileReceiver::create(fs.clone(), dir(), announced, 1 << 20).map_err(text)?;
    for bytes in sent.chunks(piece) {
        receiver.write(bytes).map_err(text)?;
    }
    receiver.publish().map_err(text)
}

/// Checks that decoding gives the same result for any chunk size, and that a decoded map encodes to the same bytes.
fn restore(mut input: Input<'_>) {
    let piece = 1 + usize::from(input.byte());
    let content = match input.coin() {
        true => input.rest().to_vec(),
        false => mutated(&contents()[input.below(contents().len())], &mut input),
    };
    // A session takes 48 bytes in a snapshot and 200 in a map, and trees allocate whole nodes.
    let bound = 16 * content.len() + memory::SLACK;
    let whole = memory::within(bound, "a content", || restore_in_pieces(&content, content.len().max(1)));
    let pieces = memory::within(bound, "a content in pieces", || restore_in_pieces(&content, piece));
    match (whole, pieces) {
        (Ok(map), Ok(same)) => {
            assert_eq!(map.digest().unwrap(), same.digest().unwrap());
            let again: Vec<u8> =
                map.snapshot_image().chunks().map(Result::unwrap).flat_map(|chunk| chunk.to_vec()).collect();
            assert!(again == content, "the map has another content");
        }
        (Err(error), Err(same)) => assert_eq!(error, same),
        (whole, pieces) => panic!("at once {whole:?}, in pieces {pieces:?}"),
    }
}

fn restore_in_pieces(content: &[u8], piece: usize) -> Result<StateMachine, raftmap::kv::SnapshotDecodeError> {
    let mut restore = SnapshotDecoder::new();
    content.chunks(piece).try_for_each(|bytes| restore.feed(bytes))?;
    restore.finish()
}

/// Applies up to 16 changes: offset (2 bytes), value (1), kind (1).
fn mutated(bytes: &[u8], input: &mut Input<'_>) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..16 {
        if input.is_empty() || bytes.is_empty() {
            break;
        }
        let (at, value) = (usize::from(input.u16()) % bytes.len(), input.byte());
        match input.byte() % 6 {
            0 => bytes[at] ^= 1 << (value % 8),
            1 | 2 => bytes[at] = value,
            3 => bytes.truncate(at),
            4 => bytes.extend(vec![value; at.min(200)]),
            _ => drop(bytes.drain(at..(at + usize::from(value)).min(bytes.len()))),
        }
    }
    bytes
}

/// The file unchanged, changed, or changed with all checksums fixed.
fn edited(file: &[u8], input: &mut Input<'_>) -> Vec<u8> {
    match input.byte() % 4 {
        0 => file.to_vec(),
        1 => mutated(file, input),
        _ => {
            let mut file = mutated(file, input);
            fix_checksums(&mut file);
            file
        }
    }
}

/// Fixes every checksum of a possible snapshot file: header, chunks, trailer. See FORMAT.md.
fn fix_checksums(file: &mut [u8]) {
    let length = file.len() as u64;
    let Some(header) =
        file.get(12..16).map(|bytes| u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    else {
        return;
    };
    let header = header as usize;
    if header < 72 || file.len() < header + TRAILER {
        return;
    }
    let (front, trailer) = file.split_at_mut(length as usize - TRAILER);
    let (header, body) = front.split_at_mut(header);
    put_crc(header);
    for (number, chunk) in body.chunks_mut(4 + CHUNK).enumerate() {
        let Some((crc, content)) = chunk.split_first_chunk_mut::<4>() else { continue };
        *crc = crc32fast::hash(&[&(number as u64).to_le_bytes()[..], content].concat()).to_le_bytes();
    }
    trailer[16..24].copy_from_slice(&length.to_le_bytes());
    trailer[24..56].copy_from_slice(blake3::hash(front).as_bytes());
    put_crc(trailer);
}

/// Sets the last four bytes to the CRC of the bytes before them.
fn put_crc(bytes: &mut [u8]) {
    let Some((bytes, crc)) = bytes.split_last_chunk_mut::<4>() else { return };
    *crc = crc32fast::hash(bytes).to_le_bytes();
}

/// One of several intact files, and its id.
fn intact_file(input: &mut Input<'_>) -> &'static (SnapshotId, Vec<u8>) {
    static FILES: OnceLock<Vec<(SnapshotId, Vec<u8>)>> = OnceLock::new();
    let files = FILES.get_or_init(|| {
        let long = vec![7; CHUNK + 10];
        let none = &b""[..];
        [
            (none, 1, none),
            (b"content", 3, none),
            (&contents()[1], 3, none),
            (&long, 5, none),
            (b"content", 0, b"configuration"),
        ]
        .map(|(content, voters, configuration)| file(content, voters, configuration))
        .into()
    });
    // The long file is rarely chosen, because it costs the most time and finds the fewest bugs.
    &files[[0, 1, 4, 2, 2, 2, 2, 3][input.below(8)]]
}

fn file(content: &[u8], voters: u64, configuration: &[u8]) -> (SnapshotId, Vec<u8>) {
    let fs = empty_disk();
    let membership = StaticMembership { voters: (1..=voters).map(NodeId).collect() };
    let header = SnapshotFileHeader { position: position(), cluster: ClusterId([7; 16]), membership };
    let mut writer = SnapshotFileWriter::with_fields(fs.clone(), dir(), header, configuration, b"\0")
        .expect("a disk without faults");
    writer.write(content).expect("a disk without faults");
    let id = writer.publish().expect("a disk without faults");
    (id, fs.peek(&path()).expect("it was published"))
}

/// Contents of small maps: an empty one, and one with pairs, sessions and replies.
fn contents() -> &'static [Vec<u8>] {
    static CONTENTS: OnceLock<Vec<Vec<u8>>> = OnceLock::new();
    CONTENTS.get_or_init(|| {
        let mut map = StateMachine::new(Limits {
            key_bytes: 8,
            value_bytes: 64,
            sessions: 8,
            window: 8,
            session_ttl_ms: 1_000,
        });
        let empty = content(&map);
        let owner = SessionOwner([3; 16]);
        for index in 1..=20 {
            let request = match index {
                1..=3 => Request::Open { owner },
                _ => Request::Write {
                    owner,
                    write: Write {
                        id: RequestId {
                            session: SessionId(1 + index % 3),
                            sequence: index / 3,
                            acked_below: 1,
                        },
                        command: Command::Put {
                            key: vec![index as u8; 3].into(),
                            value: vec![index as u8; 9].into(),
                        },
                    },
                },
            };
            map.apply(Position::new(index, 1), Proposal { at: LogTime(index), request }).unwrap();
        }
        vec![empty, content(&map)]
    })
}

fn content(map: &StateMachine) -> Vec<u8> {
    map.snapshot_image().chunks().map(Result::unwrap).flat_map(|chunk| chunk.to_vec()).collect()
}
