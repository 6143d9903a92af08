//! The NODE file, which holds a data directory's identity and format version.
//!
//! The identity consists of the cluster, the node, and a random *disk id* that distinguishes this directory from every
//! other. NODE is published last when a directory is created, so its presence marks a complete directory.
//!
//! The file is only ever replaced as a whole. A directory of an earlier format gets [`NODE_FORMAT_VERSION`] when its
//! *migration* begins, so that earlier releases refuse it from then on. While the log is empty, NODE may also get another
//! cluster or node.
//!
//! | offset | bytes | field          | note                        |
//! |--------|-------|----------------|-----------------------------|
//! | 0      | 8     | magic          | `RAFTNODE`                  |
//! | 8      | 4     | format version | 1 to 8                      |
//! | 12     | 4     | migrating from | a format version, or 0      |
//! | 16     | 16    | disk id        | random, drawn with the file |
//! | 32     | 16    | cluster id     |                             |
//! | 48     | 8     | node id        |                             |
//! | 56     | 4     | reserved       | 0                           |
//! | 60     | 4     | crc            | CRC-32 of bytes 0..60       |

use std::io;
use std::path::Path;

use crate::error::OpenError;
use crate::fs::{File, Fs, read_exact_at, write_all_at};
use crate::segment::IoFailure;
use crate::types::{ClusterId, DiskId, NodeId};

pub(crate) const NODE_FILE_NAME: &str = "NODE";
/// The size of the file in bytes.
const NODE_FILE_LEN: usize = 64;
const NODE_FILE_MAGIC: [u8; 8] = *b"RAFTNODE";
/// The format version of a new or migrated data directory.
const NODE_FORMAT_VERSION: u32 = 8;

/// The cluster and node that a data directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataDirIdentity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The member.
    pub node: NodeId,
}

/// The decoded content of the NODE file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NodeFile {
    version: u32,
    /// The version that the directory had before its migration began. `None` unless that is unfinished.
    migrating_from: Option<u32>,
    pub(crate) disk: DiskId,
    pub(crate) identity: DataDirIdentity,
}

impl NodeFile {
    /// Creates the content of NODE for a directory that needs no migration.
    pub(crate) fn new(disk: DiskId, identity: DataDirIdentity) -> Self {
        Self { version: NODE_FORMAT_VERSION, migrating_from: None, disk, identity }
    }

    /// Returns the earlier format version that the directory's files may have, or `None` if all are of the present one.
    pub(crate) fn earlier_format(&self) -> Option<u32> {
        if self.version < NODE_FORMAT_VERSION { Some(self.version) } else { self.migrating_from }
    }

    /// Returns the content with which a migration begins.
    pub(crate) fn migrating(self) -> Self {
        Self { version: NODE_FORMAT_VERSION, migrating_from: self.earlier_format(), ..self }
    }

    pub(crate) fn with_cluster(self, cluster: ClusterId) -> Self {
        Self { identity: DataDirIdentity { cluster, ..self.identity }, ..self }
    }

    fn encode(&self) -> [u8; NODE_FILE_LEN] {
        let mut bytes = [0; NODE_FILE_LEN];
        bytes[0..8].copy_from_slice(&NODE_FILE_MAGIC);
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.migrating_from.unwrap_or(0).to_le_bytes());
        bytes[16..32].copy_from_slice(&self.disk.0);
        bytes[32..48].copy_from_slice(&self.identity.cluster.0);
        bytes[48..56].copy_from_slice(&self.identity.node.0.to_le_bytes());

        let crc = crc32fast::hash(&bytes[..60]);
        bytes[60..64].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Verifies and decodes the file's bytes. `path` serves only for error messages.
    fn decode(bytes: &[u8; NODE_FILE_LEN], path: &Path) -> Result<Self, OpenError> {
        let mut crc = [0; 4];
        crc.copy_from_slice(&bytes[60..64]);
        if crc32fast::hash(&bytes[..60]) != u32::from_le_bytes(crc) {
            return Err(OpenError::damaged(path, 0, "the file does not match its checksum"));
        }
        if bytes[0..8] != NODE_FILE_MAGIC {
            return Err(OpenError::damaged(path, 0, "wrong magic"));
        }

        let mut version = [0; 4];
        version.copy_from_slice(&bytes[8..12]);
        let version = u32::from_le_bytes(version);
        if !(1..=NODE_FORMAT_VERSION).contains(&version) {
            return Err(OpenError::Version {
                path: path.to_owned(),
                found: version,
                supported: NODE_FORMAT_VERSION,
            });
        }

        let mut migrating_from = [0; 4];
        migrating_from.copy_from_slice(&bytes[12..16]);
        let migrating_from = Some(u32::from_le_bytes(migrating_from)).filter(|format| *format > 0);

        let mut disk = DiskId::default();
        let mut cluster = ClusterId::default();
        let mut node = [0; 8];
        disk.0.copy_from_slice(&bytes[16..32]);
        cluster.0.copy_from_slice(&bytes[32..48]);
        node.copy_from_slice(&bytes[48..56]);

        Ok(Self {
            version,
            migrating_from,
            disk,
            identity: DataDirIdentity { cluster, node: NodeId(u64::from_le_bytes(node)) },
        })
    }
}

#[cfg(any(test, feature = "model"))]
impl crate::model::ModelFs {
    /// Gives the data directory `dir` the format version that an earlier release would have left.
    ///
    /// # Panics
    /// If `dir` has no intact NODE.
    #[expect(clippy::expect_used, reason = "only tests have a model disk")]
    pub fn set_directory_format(&self, dir: &Path, version: u32) {
        let node = read_node_file(self, dir).expect("NODE is intact");
        self.put(&dir.join(NODE_FILE_NAME), NodeFile { version, ..node }.encode().to_vec());
    }
}

/// Replaces or creates the NODE file, atomically and durably.
pub(crate) fn write_node_file<F: Fs>(fs: &F, dir: &Path, node: &NodeFile) -> Result<(), IoFailure> {
    let path = dir.join(NODE_FILE_NAME);
    let temp = fs.temp(dir).map_err(IoFailure::without_effect("make", &path))?;
    write_all_at(&temp, &node.encode(), 0).map_err(IoFailure::without_effect("write", &path))?;
    temp.sync_data().map_err(IoFailure::without_effect("sync", &path))?;
    fs.persist(temp, &path).map_err(IoFailure::on_entry_change("name", &path))?;
    fs.sync_dir(dir).map_err(IoFailure::on_directory_change("sync", dir))
}

/// Returns the disk id that the directory got when it was created, or `None` if the id cannot be read.
pub fn disk_of<F: Fs>(fs: &F, dir: &Path) -> Option<DiskId> {
    read_node_file(fs, dir).ok().map(|node| node.disk)
}

/// Returns the cluster and the node that the directory belongs to, without locking the directory.
///
/// # Errors
/// NODE is missing, damaged or of a later format.
pub fn read_data_dir_identity<F: Fs>(fs: &F, dir: &Path) -> Result<DataDirIdentity, OpenError> {
    read_node_file(fs, dir).map(|node| node.identity)
}

/// Returns the earlier format version that the directory's files may have, or `None` if they need no migration.
///
/// # Errors
/// NODE is missing, damaged or of a later format.
#[doc(hidden)]
pub fn read_earlier_format<F: Fs>(fs: &F, dir: &Path) -> Result<Option<u32>, OpenError> {
    read_node_file(fs, dir).map(|node| node.earlier_format())
}

/// Reads NODE, which must exist.
pub(crate) fn read_node_file<F: Fs>(fs: &F, dir: &Path) -> Result<NodeFile, OpenError> {
    let path = dir.join(NODE_FILE_NAME);
    let file = fs.open(&path, false).map_err(OpenError::io("open", &path))?;
    let len = file.len().map_err(OpenError::io("read", &path))?;
    let wrong_length = || {
        OpenError::damaged(
            &path,
            len.min(NODE_FILE_LEN as u64),
            format!("{len} bytes instead of {NODE_FILE_LEN}"),
        )
    };
    if len < NODE_FILE_LEN as u64 {
        return Err(wrong_length());
    }

    let mut bytes = [0; NODE_FILE_LEN];
    read_exact_at(&file, &mut bytes, 0).map_err(OpenError::io("read", &path))?;
    match NodeFile::decode(&bytes, &path) {
        // A later format may be longer, so an unknown version takes precedence over a wrong length.
        Ok(_) | Err(OpenError::Damaged(_)) if len > NODE_FILE_LEN as u64 => Err(wrong_length()),
        decoded => decoded,
    }
}

/// Reads NODE, and checks that `dir` still has the id `disk`.
///
/// An operator may have moved the directory away under a running node, and created another at the same path. The files
/// of that other directory must not be replaced or unlinked.
pub(crate) fn read_own_node_file<F: Fs>(fs: &F, dir: &Path, disk: DiskId) -> Result<NodeFile, IoFailure> {
    let failed = IoFailure::without_effect("verify the identity of", dir);
    match read_node_file(fs, dir) {
        Ok(node) if node.disk == disk => Ok(node),
        Ok(_) => Err(failed(io::Error::new(
            io::ErrorKind::NotFound,
            "another directory was put in its place while in use",
        ))),
        Err(OpenError::Io { op, path, source }) => Err(IoFailure::without_effect(op, &path)(source)),
        Err(error) => Err(failed(io::Error::other(error))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> NodeFile {
        NodeFile::new(DiskId([0xD5; 16]), DataDirIdentity { cluster: ClusterId([0xC1; 16]), node: NodeId(7) })
    }

    #[test]
    fn the_node_file_matches_the_golden_bytes_and_detects_every_flipped_bit() {
        let first = NodeFile { version: 1, ..sample() };
        let ids = "d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1070000000000000000000000";
        for (node, formats, crc, earlier) in [
            (first, "0100000000000000", "e9927c2a", Some(1)),
            (first.migrating(), "0800000001000000", "d26e8486", Some(1)),
            (sample(), "0800000000000000", "0e8235bb", None),
        ] {
            let bytes = node.encode();
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex, format!("524146544e4f4445{formats}{ids}{crc}"));
            assert_eq!(NodeFile::decode(&bytes, Path::new("NODE")).unwrap(), node);
            assert_eq!((node.earlier_format(), node.migrating().earlier_format()), (earlier, earlier));

            for bit in 0..NODE_FILE_LEN * 8 {
                let mut bad = bytes;
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(NodeFile::decode(&bad, Path::new("NODE")).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn a_later_format_is_refused() {
        let unknown = NodeFile { version: 9, ..sample() }.encode();
        let refused = NodeFile::decode(&unknown, Path::new("NODE")).unwrap_err().to_string();
        assert!(
            refused.contains("version 9, this program reads 8; use the program that wrote it"),
            "{refused}"
        );
    }
}
