//! The offline inspection of a directory with tables, and of a frame of a later format.

use super::*;
use crate::record::{ChecksumSeed, SEGMENT_OPEN_FRAME_LEN};
use crate::segment::SEGMENT_HEADER_LEN;
use crate::table::{BlockCache, TableDir, TableName, TablePart, TableRecord};
use crate::{DumpLine, recover};

/// The first byte of a snapshot that leaves its pairs to tables.
const NEEDS_TABLES: &[u8] = &[129];
const COVER: TableName = TableName { after: 0, through: 5 };
const LATER: TableName = TableName { after: 5, through: 9 };

fn table_path(name: TableName) -> PathBuf {
    Path::new(DIR).join(name.to_string())
}

/// A closed directory with these tables, and with a snapshot of this content at index 5.
fn directory(names: &[TableName], content: Option<&[u8]>) -> ModelFs {
    let (fs, dir) = (ModelFs::new(1), Path::new(DIR));
    let mut log = open_model(&fs).unwrap();
    let disk = recover::survey_data_dir(&fs, dir).unwrap().node.disk;
    let tables = TableDir::new(fs.clone(), dir, disk, BlockCache::new(0)).guarded(log.wal.guard());
    for &name in names {
        let (mut writer, part) = (tables.create(name, 0).unwrap(), TablePart::Pairs);
        writer.add(TableRecord { part, key: b"key", value: b"value", version: name.through }).unwrap();
        writer.publish().unwrap();
    }
    log.hard_state(1, None);
    if let Some(content) = content {
        let membership = StaticMembership { voters: [NodeId(1)].into() };
        let header =
            snapshot::SnapshotFileHeader { position: Position::new(5, 1), cluster: CLUSTER, membership };
        let mut writer = snapshot::SnapshotFileWriter::create(fs.clone(), dir, header).unwrap();
        writer.write(content).unwrap();
        let mark = SnapshotMark { snapshot: writer.publish().unwrap(), reset: true };
        log.push(Batch { snapshot: Some(mark), ..Batch::default() });
    }
    log.sync_all();
    fs.fork_after_process_kill()
}

/// The path of each intact table, and whether the snapshot needs it.
fn verified_tables(fs: &ModelFs) -> Result<Vec<(PathBuf, bool)>, OpenError> {
    let mut tables = Vec::new();
    crate::verify_with_tables(fs.clone(), Path::new(DIR), drop, |table| {
        tables.push((table.path, table.in_force))
    })?;
    tables.sort();
    Ok(tables)
}

#[test]
fn only_the_cover_of_a_snapshot_that_needs_tables_is_in_force() {
    for (content, in_force) in [(Some(NEEDS_TABLES), true), (Some(&b"pairs"[..]), false), (None, false)] {
        let tables = verified_tables(&directory(&[COVER, LATER], content)).unwrap();
        assert_eq!(tables, [(table_path(COVER), in_force), (table_path(LATER), false)]);
    }
}

#[test]
fn a_damaged_table_fails_verification_only_if_the_snapshot_needs_it() {
    let fs = directory(&[COVER, LATER], Some(NEEDS_TABLES));
    assert!(fs.flip(&table_path(LATER), 10, 0));
    assert_eq!(verified_tables(&fs).unwrap(), [(table_path(COVER), true)]);
    assert!(fs.flip(&table_path(COVER), 10, 0));
    let error = verified_tables(&fs).unwrap_err();
    assert!(error.to_string().contains(&COVER.to_string()), "{error}");
}

#[test]
fn a_snapshot_without_its_tables_fails_verification() {
    let fs = directory(&[COVER], Some(NEEDS_TABLES));
    fs.delete(&table_path(COVER));
    let error = verified_tables(&fs).unwrap_err();
    assert!(error.to_string().contains(&COVER.to_string()), "{error}");
}

#[test]
fn a_dump_ends_at_a_frame_with_a_reserved_byte_set_and_names_a_later_format() {
    let (fs, dir, at) = (directory(&[], None), Path::new(DIR), SEGMENT_HEADER_LEN + SEGMENT_OPEN_FRAME_LEN);
    let survey = recover::survey_data_dir(&fs, dir).unwrap();
    let seed = ChecksumSeed::new(&recover::load_segment(&fs, &survey, SegmentId(1)).unwrap().header);
    let mut bytes = fs.peek(&segment(1)).unwrap();
    let frame = &mut bytes[at as usize..];
    frame[2] = 1;
    let crc = seed.header_crc(at, &frame[..36]);
    frame[36..40].copy_from_slice(&crc.to_le_bytes());
    fs.put(&segment(1), bytes);
    let mut lines = Vec::new();
    crate::dump(fs, dir, |line| lines.push(line)).unwrap();
    assert_eq!(lines[2], DumpLine::End { at: SegmentId(1).at(at), what: Some("a record of a later format") });
}
