//! The NODE file, which holds a data directory's identity and format version.
//!
//! The identity consists of the cluster, the node, and a random *disk id* that distinguishes this directory from every
//! other. NODE is published last when a directory is created, so its presence marks a complete directory.
//!
//! The file is only ever replaced as a whole. It gets a later [`DataDirFormat`] once the directory may hold data that
//! earlier releases do not support, so that they refuse to open it. While the log is empty, NODE may also get another
//! cluster or node.
//!
//! | offset | bytes | field          | note                        |
//! |--------|-------|----------------|-----------------------------|
//! | 0      | 8     | magic          | `RAFTNODE`                  |
//! | 8      | 4     | format version | 1 to 6                      |
//! | 12     | 4     | reserved       | 0                           |
//! | 16     | 16    | disk id        | random, drawn with the file |
//! | 32     | 16    | cluster id     |                             |
//! | 48     | 8     | node id        |                             |
//! | 56     | 4     | reserved       | 0                           |
//! | 60     | 4     | crc            | CRC-32 of bytes 0..60       |

use std::io;
use std::path::Path;

use crate::error::{OpenError, is_out_of_file_descriptors};
use crate::fs::{File, Fs, read_exact_at, write_all_at};
use crate::segment::IoFailure;
use crate::types::{ClusterId, DiskId, NodeId};

pub(crate) const NODE_FILE_NAME: &str = "NODE";
/// The size of the file in bytes.
const NODE_FILE_LEN: usize = 64;
const NODE_FILE_MAGIC: [u8; 8] = *b"RAFTNODE";
const FIRST_FORMAT_VERSION: u32 = DataDirFormat::First as u32;
const LATEST_FORMAT_VERSION: u32 = DataDirFormat::Seventh as u32;

/// The format versions of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum DataDirFormat {
    /// The original format, which every release reads.
    First = 1,
    /// The log or a snapshot holds a cluster configuration. In the log, that is an entry of the kind that was passed to
    /// `open_keeping`.
    Configurations = 2,
    /// The log holds entries that span several indexes, or may get them at any time.
    Spans = 3,
    /// The log or a snapshot may hold contents that release 0.3.0 of raftmap cannot apply.
    Fourth = 4,
    /// The log may hold transactions of more than 1,024 parts, and tables may be compressed and hold TTLs.
    Fifth = 5,
    /// The log and the snapshots may hold the random ids of the leaderships that wrote them.
    #[doc(hidden)]
    Sixth = 6,
    /// The log may hold entries that end an outage, and the map may hold internal keys.
    #[doc(hidden)]
    Seventh = 7,
}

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
    /// The number of the directory's [`DataDirFormat`].
    version: u32,
    pub(crate) disk: DiskId,
    pub(crate) identity: DataDirIdentity,
}

impl NodeFile {
    /// Creates the content of a NODE file of format version 1.
    pub(crate) fn new(disk: DiskId, identity: DataDirIdentity) -> Self {
        Self { version: FIRST_FORMAT_VERSION, disk, identity }
    }

    /// Returns whether the directory may hold the kinds of data that `format` introduced.
    pub(crate) fn has_format_at_least(&self, format: DataDirFormat) -> bool {
        self.version >= format as u32
    }

    /// Returns this content with its version raised to `format`, unless the version is already higher.
    pub(crate) fn with_format_at_least(self, format: DataDirFormat) -> Self {
        Self { version: self.version.max(format as u32), ..self }
    }

    pub(crate) fn with_cluster(self, cluster: ClusterId) -> Self {
        Self { identity: DataDirIdentity { cluster, ..self.identity }, ..self }
    }

    fn encode(&self) -> [u8; NODE_FILE_LEN] {
        let mut bytes = [0; NODE_FILE_LEN];
        bytes[0..8].copy_from_slice(&NODE_FILE_MAGIC);
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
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
        if !(FIRST_FORMAT_VERSION..=LATEST_FORMAT_VERSION).contains(&version) {
            return Err(OpenError::Version {
                path: path.to_owned(),
                found: version,
                supported: LATEST_FORMAT_VERSION,
            });
        }

        let mut disk = DiskId::default();
        let mut cluster = ClusterId::default();
        let mut node = [0; 8];
        disk.0.copy_from_slice(&bytes[16..32]);
        cluster.0.copy_from_slice(&bytes[32..48]);
        node.copy_from_slice(&bytes[48..56]);

        Ok(Self {
            version,
            disk,
            identity: DataDirIdentity { cluster, node: NodeId(u64::from_le_bytes(node)) },
        })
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

/// Upgrades NODE to at least `format`, so that earlier releases refuse the directory.
///
/// A lack of space or of file descriptors is not an error. The upgrade is then tried again in the log's next segment,
/// or at the next open.
pub(crate) fn raise_directory_format<F: Fs>(
    fs: &F,
    dir: &Path,
    disk: DiskId,
    format: DataDirFormat,
) -> Result<(), IoFailure> {
    let version = format as u32;
    let raised = match read_own_node_file(fs, dir, disk) {
        Ok(node) if node.version < version => write_node_file(fs, dir, &NodeFile { version, ..node }),
        Ok(_) => Ok(()),
        Err(failed) => Err(failed),
    };

    match raised {
        Err(failed) if failed.lacks_space() || is_out_of_file_descriptors(&failed.source) => {
            tracing::warn!(
                dir = %dir.display(),
                error = %failed.source,
                "cannot upgrade NODE to format version {version} yet, so older releases are not kept out"
            );
            Ok(())
        }
        raised => raised,
    }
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

    #[test]
    fn the_node_file_matches_the_golden_bytes_and_detects_every_flipped_bit() {
        let identity = DataDirIdentity { cluster: ClusterId([0xC1; 16]), node: NodeId(7) };
        let node = NodeFile::new(DiskId([0xD5; 16]), identity);
        let bytes = node.encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "524146544e4f44450100000000000000d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5\
             c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1c1070000000000000000000000e9927c2a"
        );
        assert_eq!(NodeFile::decode(&bytes, Path::new("NODE")).unwrap(), node);
        for bit in 0..NODE_FILE_LEN * 8 {
            let mut bad = bytes;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(NodeFile::decode(&bad, Path::new("NODE")).is_err(), "bit {bit}");
        }
        for (format, byte) in [
            (DataDirFormat::Configurations, 2),
            (DataDirFormat::Spans, 3),
            (DataDirFormat::Fourth, 4),
            (DataDirFormat::Fifth, 5),
            (DataDirFormat::Sixth, 6),
            (DataDirFormat::Seventh, 7),
        ] {
            let later = NodeFile { version: format as u32, ..node };
            assert_eq!(later.encode()[8..12], [byte, 0, 0, 0]);
            assert_eq!(NodeFile::decode(&later.encode(), Path::new("NODE")).unwrap(), later);
        }
        let unknown = NodeFile { version: 8, ..node }.encode();
        let refused = NodeFile::decode(&unknown, Path::new("NODE")).unwrap_err().to_string();
        assert!(
            refused.contains("version 8, this program reads 7; use the program that wrote it"),
            "{refused}"
        );
    }
}
