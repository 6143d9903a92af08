//! The names and bytes of intact snapshot files, and reading them back.

use super::*;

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
fn a_snapshot_with_fields_matches_the_golden_bytes() {
    let fs = disk();
    let create = |roster, fields| {
        SnapshotFileWriter::with_fields(fs.clone(), Path::new(DIR), header(), roster, fields)
    };
    let id = create(b"roster", b"fields").unwrap().publish().unwrap();
    let hex: String = fs.peek(&path()).unwrap()[..84].iter().map(|byte| format!("{byte:02x}")).collect();
    let golden = concat!(
        "52414654534e500103000000540000003412000000000000070000000000000030313233343536373839616263646566",
        "00000000000000000600000000000000726f737465726669656c6473000000004a909d63",
    );
    assert_eq!(hex, golden);

    let reader = SnapshotFileReader::open(&fs, Path::new(DIR), &id).unwrap();
    assert_eq!((&reader.roster()[..], &reader.fields()[..]), (&b"roster"[..], &b"fields"[..]));
    // Release 0.9.0 would take a longer header for damage, and not for a later format.
    assert!(matches!(create(&[0; ROSTER_MAX], b"f").err(), Some(SnapshotError::Unsupported { .. })));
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
