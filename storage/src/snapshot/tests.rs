//! Snapshot files on the model disk: every length, every flipped bit, every cut, every failing call.
//!
//! The tests are in the modules, by subject. This file has the sample snapshot that they share.

mod damage;
mod layout;
mod receiving;
mod writing;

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
    encode_header(&header(), b"", b"").len()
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
