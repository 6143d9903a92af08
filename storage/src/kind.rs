//! Identifies what a path or a stream is, before it is read as a backup or a data directory.
//!
//! Users pass wrong paths: a compressed or encrypted backup, a single file of a data directory, or another database's
//! dump. Such a file fails every checksum, but calling it damaged would mislead. So the file's kind is detected first,
//! mostly from its first bytes, and the error says what the file is and what to do with it.
//!
//! This module classifies file contents. [`Fs::path_kind`] also classifies directories, links and pipes.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use crate::error::{AdvisedIoError, OpenError};
use crate::fs::{File, Fs, read_exact_at};
use crate::snapshot::{self, TrailerLocation};

/// The kind of a file, directory or stream. It displays as words that complete "it is …".
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathKind {
    /// A directory that has a log, a part of one, or its lock.
    DataDirectory,
    /// A directory without a log, whose subdirectories with these names have logs.
    DataDirectories(Vec<String>),
    /// A directory with the certificates of an identity or a CA.
    Certificates,
    /// A data directory of etcd.
    EtcdDirectory,
    /// Any other directory.
    Directory,
    /// A path through a symbolic link whose target, given here, does not exist.
    DanglingLink(PathBuf),
    /// Standard input, a pipe or a device. It can be read only once, so its content is not examined.
    Stream,
    /// A backup, intact or not, of any format version.
    Backup,
    /// The snapshot file of a data directory. It can be read as a backup, but lacks the writes in the directory's log.
    Snapshot,
    /// A backup that has gained or lost bytes before its end, or gained some after it.
    AlteredBackup,
    /// A log segment or a state file of a data directory.
    PartOfDirectory,
    /// One table of a large map.
    Table,
    /// Anything that gzip has compressed.
    Gzip,
    /// The output of the named compressor, which is not gzip.
    Compressed(&'static str),
    /// An archive of the named format.
    Archive(&'static str),
    /// The output of the named encryption program.
    Encrypted(&'static str),
    /// Anything in base64.
    Base64,
    /// An export of a map's pairs as JSON lines.
    Export,
    /// A snapshot or database file of etcd.
    EtcdSnapshot,
    /// A file of another program, with this description.
    Foreign(&'static str),
    /// A file without any bytes.
    Empty,
    /// Any other text.
    Text,
    /// Any other bytes.
    Unknown,
}

/// The bytes at the end of a file that are searched for a backup's trailer, and at its start for a backup's magic.
const BACKUP_SEARCH_BYTES: usize = 4096;
/// The bytes at the end of a file that are searched for an intact trailer before padding. A tape or `dd conv=sync` pads
/// a backup to a whole block.
const TRAILING_PADDING_BYTES_MAX: usize = 4 << 20;
/// The length of the shortest first line that counts as base64, and not as a word.
const BASE64_LINE_MIN: usize = 60;

/// The offset of the magic in the header of a tar archive.
const TAR_MAGIC_OFFSET: usize = 257;

/// The first bytes of each kind of file. The first match counts.
const FILE_KIND_MAGICS: &[(&[u8], PathKind)] = &[
    (b"RAFTSNP", PathKind::Backup),
    (b"RAFTTBL", PathKind::Table),
    // A backup that was converted to UTF-16.
    (b"\xff\xfeR\0A\0F\0T\0S\0N\0P\0", PathKind::AlteredBackup),
    (b"\x1f\x8b", PathKind::Gzip),
    (b"\x28\xb5\x2f\xfd", PathKind::Compressed("zstd")),
    (b"\x50\x2a\x4d\x18", PathKind::Compressed("zstd")),
    (b"\xfd7zXZ\0", PathKind::Compressed("xz")),
    (b"\x04\x22\x4d\x18", PathKind::Compressed("lz4")),
    (b"PK\x03\x04", PathKind::Archive("zip")),
    (b"7z\xbc\xaf\x27\x1c", PathKind::Archive("7z")),
    (b"age-encryption.org/", PathKind::Encrypted("age")),
    (b"-----BEGIN AGE ", PathKind::Encrypted("age")),
    (b"-----BEGIN PGP MESSAGE", PathKind::Encrypted("gpg")),
    (b"Salted__", PathKind::Encrypted("openssl")),
    (b"U2FsdGVkX1", PathKind::Encrypted("openssl")),
    (b"-----BEGIN ", PathKind::Foreign("a certificate or a key")),
    (b"REDIS00", PathKind::Foreign("a Redis dump")),
    (b"SQLite format 3\0", PathKind::Foreign("an SQLite database")),
    (b"{\"key\":", PathKind::Export),
    (b"{\"key_base64\":", PathKind::Export),
    (b"{\"for_ms\":", PathKind::Export),
    (b"{\"index\":", PathKind::Export),
    (b"{\"pairs\":", PathKind::Export),
];

impl PathKind {
    /// The number of bytes from a file's start that [`detect_from_first_bytes`](Self::detect_from_first_bytes) should
    /// be given.
    pub const DETECTION_PREFIX_BYTES: usize = 64 * 1024;

    /// Returns the kind of the file or stream that begins with `head`.
    ///
    /// ```
    /// use raftmap_storage::PathKind;
    ///
    /// assert_eq!(PathKind::detect_from_first_bytes(b"age-encryption.org/v1\n").to_string(), "encrypted with age");
    /// ```
    pub fn detect_from_first_bytes(head: &[u8]) -> Self {
        let has_at = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));

        // Test for tar first. An archive begins with the name of its first file, which may look like any magic.
        let has_tar_magic = has_at(TAR_MAGIC_OFFSET, b"ustar\0") || has_at(TAR_MAGIC_OFFSET, b"ustar  \0");
        if has_tar_magic && !has_at(0, &snapshot::SNAPSHOT_MAGIC) {
            return Self::Archive("tar");
        }

        if let Some((_, kind)) = FILE_KIND_MAGICS.iter().find(|(magic, _)| head.starts_with(magic)) {
            return kind.clone();
        }

        // The remaining kinds have no fixed prefix.
        match head {
            [] => Self::Empty,
            [b'B', b'Z', b'h', ..] if has_at(4, b"1AY&SY") => Self::Compressed("bzip2"),
            // An OpenPGP packet with the session key, for a passphrase or a public key: tag, length, version (RFC 9580,
            // 4.2).
            [0x8c | 0xc3, _, 4..=6, ..]
            | [0x84 | 0xc1, _, 3 | 6, ..]
            | [0x85, _, _, 3, ..]
            | [0xc1, 192..=223, _, 3 | 6, ..] => Self::Encrypted("gpg"),
            _ if has_at(16, b"\xed\xda\x0c\xed") => Self::EtcdSnapshot,
            _ if crate::foreign::has_own_magic(head) && !is_text(head) => Self::PartOfDirectory,
            // A backup that follows other output in the same pipe, such as a login banner or a warning.
            _ if head.windows(8).take(BACKUP_SEARCH_BYTES).any(|bytes| bytes == snapshot::SNAPSHOT_MAGIC) => {
                Self::AlteredBackup
            }
            _ if is_base64(head) => Self::Base64,
            _ if is_text(head) => Self::Text,
            _ => Self::Unknown,
        }
    }

    /// Returns the kind of an open file, judged by its start and its end. The trailer at the end reveals a backup whose
    /// start is damaged, or whose length has changed.
    ///
    /// # Errors
    /// The file's start cannot be read.
    pub fn of_file(file: &impl File) -> io::Result<Self> {
        let length = file.len()?;
        let mut head = vec![0; length.min(Self::DETECTION_PREFIX_BYTES as u64) as usize];
        read_exact_at(file, &mut head, 0)?;

        let trailer = match TrailerLocation::of(&read_tail(file, length, BACKUP_SEARCH_BYTES), length) {
            // A backup without a trailer near its end may have been padded.
            TrailerLocation::Absent if head.starts_with(&snapshot::SNAPSHOT_MAGIC) => {
                let long_tail = read_tail(file, length, TRAILING_PADDING_BYTES_MAX);
                TrailerLocation::find_before_padding(&long_tail, length)
            }
            trailer => trailer,
        };

        // A trailer records the file's length, so a moved trailer shows that bytes were added or lost. Only a later
        // format may have bytes after its trailer.
        Ok(match (Self::detect_from_first_bytes(&head), trailer) {
            (Self::Backup, _) if snapshot::is_later_snapshot(&head) => Self::Backup,
            (Self::Backup | Self::Text | Self::Unknown, TrailerLocation::Moved) => Self::AlteredBackup,
            (_, TrailerLocation::InPlace) => Self::Backup,
            (kind, TrailerLocation::Moved | TrailerLocation::Absent) => kind,
        })
    }

    /// Returns whether this is a directory of any kind.
    pub fn is_directory(&self) -> bool {
        use PathKind::{Certificates, DataDirectories, DataDirectory, Directory, EtcdDirectory};
        matches!(self, DataDirectory | DataDirectories(_) | Certificates | EtcdDirectory | Directory)
    }

    /// Returns advice for a user who gave a path of this kind where another kind, a backup or a data directory, was
    /// expected.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::DataDirectory => "`storage::verify` checks it, and `raftmap::restore` reads it",
            Self::DataDirectories(_) => "name one of those",
            Self::DanglingLink(_) => "correct the link, or mount its volume",
            Self::Backup => "`backup::check` checks it, and `raftmap::restore` makes a data directory of it",
            Self::Snapshot | Self::PartOfDirectory | Self::Table => "name the whole directory",
            Self::AlteredBackup => "copy it again as binary data, without a terminal on the way",
            Self::Gzip | Self::Compressed(_) => "decompress it first",
            Self::Archive(_) => "unpack it first",
            Self::Encrypted(_) => "decrypt it first",
            Self::Base64 => "decode it first",
            Self::Export => "import it into a running map",
            Self::EtcdSnapshot | Self::EtcdDirectory => {
                "start etcd on it, and import what `etcdctl get` prints as JSON"
            }
            Self::Empty => "the command that was to write it may have failed, or its pipe was cut",
            Self::Certificates | Self::Directory | Self::Stream | Self::Foreign(_) | Self::Text => {
                "check the path"
            }
            Self::Unknown => "check the path, and whether it must be decrypted or decompressed first",
        }
    }

    /// Returns the error for `dir`, which is of this kind and therefore cannot be used for `op`.
    #[doc(hidden)]
    pub fn wrong_kind_error(&self, op: &'static str, dir: &Path) -> OpenError {
        let why = AdvisedIoError(match self {
            Self::Empty => {
                "it is an empty file, and a map needs a directory; remove the file, or check the path".into()
            }
            _ => format!("it is {self}; {}", self.advice()),
        });
        OpenError::Io { op, path: dir.into(), source: io::Error::new(io::ErrorKind::InvalidInput, why) }
    }
}

impl fmt::Display for PathKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DataDirectory => "a data directory",
            Self::DataDirectories(names) => return write!(f, "the parent of data directories ({})", names.join(", ")),
            Self::Certificates => "a directory of certificates",
            Self::EtcdDirectory => "a data directory of etcd",
            Self::Directory => "a directory",
            Self::DanglingLink(to) => {
                return write!(f, "reached through a symbolic link to {}, which does not exist", to.display());
            }
            Self::Stream => "a pipe or a device",
            Self::Backup => "a backup",
            Self::Snapshot => "the snapshot file of a data directory, without the writes in its log",
            Self::AlteredBackup => {
                "a backup that has gained or lost bytes, as by a conversion of line endings (CRLF) or other output in its pipe"
            }
            Self::PartOfDirectory => "one file of a data directory, a log segment or a state file",
            Self::Table => "one table file of a data directory, with only a part of its map",
            Self::Gzip => "compressed with gzip",
            Self::Compressed(program) => return write!(f, "compressed with {program}"),
            Self::Archive(format) => return write!(f, "a {format} archive"),
            Self::Encrypted(program) => return write!(f, "encrypted with {program}"),
            Self::Base64 => "encoded in base64",
            Self::Export => "an export in JSON lines",
            Self::EtcdSnapshot => "an etcd snapshot",
            Self::Foreign(what) => what,
            Self::Empty => "empty",
            Self::Text => "text",
            Self::Unknown => "of an unknown format",
        })
    }
}

/// Fails with an error that names the kind of `dir`, if `dir` is known to be something other than a data directory.
pub(crate) fn check_directory_kind(fs: &impl Fs, dir: &Path) -> Result<(), OpenError> {
    match fs.path_kind(dir) {
        // The calls that follow report an error more precisely.
        Ok(Some(PathKind::DataDirectory | PathKind::Directory) | None) | Err(_) => Ok(()),
        Ok(Some(kind)) => Err(kind.wrong_kind_error("read a log from", dir)),
    }
}

/// Reads up to `bytes_max` bytes from the end of a file of `length` bytes. Returns no bytes if the read fails.
fn read_tail(file: &impl File, length: u64, bytes_max: usize) -> Vec<u8> {
    let mut tail = vec![0; length.min(bytes_max as u64) as usize];
    let offset = length - tail.len() as u64;
    match read_exact_at(file, &mut tail, offset) {
        Ok(()) => tail,
        Err(_) => Vec::new(),
    }
}

/// Returns whether `head` consists of lines of base64, in the standard or the URL-safe alphabet.
fn is_base64(head: &[u8]) -> bool {
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/-_=".contains(byte);
    let Some(first_line) = head.get(..BASE64_LINE_MIN) else { return false };
    first_line.iter().all(is_digit) && head.iter().all(|byte| is_digit(byte) || b"\r\n".contains(byte))
}

/// Returns whether `head` is UTF-8 without zero bytes. It is only the start of a file, so it may end within a
/// character.
fn is_text(head: &[u8]) -> bool {
    if head.contains(&0) {
        return false;
    }

    match std::str::from_utf8(head) {
        Ok(_) => true,
        // An error without a length means that the last character is incomplete.
        Err(error) => error.error_len().is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ModelFs;
    use crate::types::{ClusterId, Position, StaticMembership};

    #[test]
    fn the_kind_of_a_file_is_detected_from_its_first_bytes() {
        let check = |head: &[u8], text: &str| {
            assert!(PathKind::detect_from_first_bytes(head).to_string().contains(text), "{text}")
        };
        let at = |offset: usize, magic: &[u8]| [&vec![0; offset], magic].concat();
        check(b"\x28\xb5\x2f\xfd\x04", "zstd");
        check(b"\xfd7zXZ\0\0", "xz");
        check(b"BZh91AY&SY", "bzip2");
        check(b"PK\x03\x04\x14", "zip");
        check(&at(257, b"ustar  \0"), "tar");
        check(b"\x8c\x0d\x04\x09", "gpg");
        check(b"\x85\x01\x8c\x03", "gpg");
        check(b"-----BEGIN AGE ENCRYPTED FILE-----", "with age");
        check(b"Salted__12345678", "openssl");
        check(&b"UkFGVFNOUAECAAAA".repeat(5), "base64");
        check(&at(16, b"\xed\xda\x0c\xed\x02"), "etcd");
        check(b"RAFTMAP\x01\x01\0", "segment");
        check(b"RAFTTBL\x01\x01\0", "table");
        check(b"Welcome to host\nRAFTSNP\x01\x02\0", "gained or lost");
        check(b"{\"index\":7,\"pairs\":0}\n", "export");
        check(&"größe".as_bytes()[..3], "text");
        check(b"RAFTPEERS=a,b\n", "text");
        check(&[0; 100], "unknown");
    }

    #[test]
    fn a_damaged_backup_is_still_detected_as_a_backup_and_a_resized_backup_as_altered() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        let position = Position::new(1, 1);
        fs.create_dir_all(dir).unwrap();
        let header = snapshot::SnapshotFileHeader {
            position,
            cluster: ClusterId([1; 16]),
            membership: StaticMembership::default(),
        };
        let mut writer = snapshot::SnapshotFileWriter::create(fs.clone(), dir, header).unwrap();
        writer.write(b"two\nlines\n").unwrap();
        writer.publish().unwrap();
        let sound = fs.peek(&dir.join(snapshot::file_name(position))).unwrap();
        let kind = |bytes: Vec<u8>| {
            fs.put(&dir.join("file"), bytes);
            PathKind::of_file(&fs.open(&dir.join("file"), false).unwrap()).unwrap()
        };
        for at in 0..sound.len() {
            let mut flipped = sound.clone();
            flipped[at] ^= 4;
            assert_eq!(kind(flipped), PathKind::Backup, "flipped at {at}");
            assert_eq!(kind(sound[..at.max(8)].into()), PathKind::Backup, "cut at {at}");
        }
        let inserted = [&sound[..75], b"\r", &sound[75..]].concat();
        for altered in
            [inserted, sound.repeat(2), [&sound[..], b"done\n"].concat(), [&sound[..], &[0; 10_240]].concat()]
        {
            assert_eq!(kind(altered), PathKind::AlteredBackup);
        }
    }

    #[test]
    fn bytes_that_only_resemble_a_format_are_not_taken_for_it() {
        let with_tar_magic = |start: &[u8]| [start, &vec![0; 257 - start.len()], b"ustar\0"].concat();
        for (head, kind) in [
            (with_tar_magic(b"RAFTSNP.txt"), PathKind::Archive("tar")),
            (with_tar_magic(&snapshot::SNAPSHOT_MAGIC), PathKind::Backup),
            (b"BZh is how bzip2 begins".to_vec(), PathKind::Text),
            ([&[b'a'; BASE64_LINE_MIN][..], b"\r\nYQ==\r\n"].concat(), PathKind::Base64),
            ([&[b'a'; BASE64_LINE_MIN][..], b" and more"].concat(), PathKind::Text),
        ] {
            assert_eq!(PathKind::detect_from_first_bytes(&head), kind);
        }
    }

    fn kind_of_file_with(bytes: Vec<u8>) -> PathKind {
        let fs = ModelFs::new(1);
        let path = Path::new("/d/file");
        fs.put(path, bytes);
        PathKind::of_file(&fs.open(path, false).unwrap()).unwrap()
    }

    #[test]
    fn a_file_without_a_trailer_has_the_kind_of_its_first_bytes() {
        assert_eq!(kind_of_file_with(b"some text\n".to_vec()), PathKind::Text);
        assert_eq!(kind_of_file_with(Vec::new()), PathKind::Empty);
    }

    #[test]
    fn a_backup_of_a_later_format_may_have_bytes_after_its_trailer() {
        let fs = ModelFs::new(1);
        let dir = Path::new("/d");
        let position = Position::new(1, 1);
        fs.create_dir_all(dir).unwrap();
        let membership = StaticMembership::default();
        let header = snapshot::SnapshotFileHeader { position, cluster: ClusterId([1; 16]), membership };
        snapshot::SnapshotFileWriter::create(fs.clone(), dir, header).unwrap().publish().unwrap();
        let mut bytes = fs.peek(&dir.join(snapshot::file_name(position))).unwrap();
        bytes.extend(b"more");
        assert_eq!(kind_of_file_with(bytes.clone()), PathKind::AlteredBackup);
        // The format version, and the header's checksum.
        bytes[8] = 99;
        let end = u32::from_le_bytes(bytes[12..16].try_into().unwrap()) as usize - 4;
        let crc = crc32fast::hash(&bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(kind_of_file_with(bytes), PathKind::Backup);
    }
}
