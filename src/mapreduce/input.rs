//! A job's input files, and their division into *parts* (input splits). Each part is the input of one map task.
//!
//! A file is divided into ranges of the job's *split size*, and a part consists of the lines that *start* in its range.
//! So every line is in exactly one part, and the parts can be planned without reading the file. A file that is not
//! plain text is a single part.
//!
//! For example, with a split size of 3 the file `a\nbb\nccc\n` has three ranges. The first part is `a\nbb\n`, the
//! second is `ccc\n`, and the third is empty, because no line starts in its range.
//!
//! A job records the digest of each file, and checks the file before and after each map task, and before it ends. A
//! check reads the file only if its *stamp*, the times of its last change, is not one that had the right digest.

use std::fs::{File, Metadata};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::digest::{digest_of, digest_of_list};
use super::error::Error;

/// The number of bytes at the start of a file that are searched for a NUL byte. A file with such a byte is not plain
/// text: UTF-16, compressed files and archives all contain one.
const BINARY_DETECTION_BYTES: u64 = 64 * 1024;

/// The age in seconds from which a stamp is trusted. A younger file could change again within the resolution of its
/// file system's clock.
const STAMP_AGE_SECONDS_MIN: i64 = 3;

/// When a file's content and its inode last changed, each in seconds and nanoseconds.
type Stamp = [i64; 4];

/// An input file as it was when the job was created, and as it is stored in the replicated map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InputFile {
    /// The file name as given in the job.
    pub(super) name: String,
    /// The size in bytes.
    pub(super) size: u64,
    /// Whether the file stays whole although it exceeds the split size.
    pub(super) whole: bool,
    pub(super) digest: String,
    /// The file's stamp, if it was old enough to be trusted.
    pub(super) stamp: Option<Stamp>,
}

/// An input file, and the last stamp at which this process knows it to have had its digest.
#[derive(Debug)]
struct CheckedFile {
    file: InputFile,
    stamp: Mutex<Option<Stamp>>,
}

/// The part of an input file that one map task reads.
#[derive(Clone, Debug)]
pub(super) struct InputSplit {
    /// The whole file, which its parts share.
    checked: Arc<CheckedFile>,
    /// The part's number within its file, counted from 1.
    pub(super) number: u64,
    /// The file's number of parts.
    pub(super) count: u64,
    /// The offset at which the part's range begins. The part's first line starts at or after this offset.
    from: u64,
    /// The offset at which the part's range ends. The part's last line may reach beyond this offset.
    to: u64,
}

/// Shows the file name and, for a split file, the part's offset.
impl std::fmt::Display for InputSplit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())?;
        if self.to - self.from < self.checked.file.size {
            write!(f, " from byte {}", self.from)
        } else {
            Ok(())
        }
    }
}

impl InputFile {
    /// Returns the file's number of parts for a split size of `split` bytes. An empty file has one part.
    pub(super) fn split_count(&self, split: u64) -> u64 {
        if self.whole { 1 } else { self.size.div_ceil(split.max(1)).max(1) }
    }
}

/// Returns the parts of all files for a split size of `split` bytes, in the order of the map tasks.
pub(super) fn all_input_splits(files: &[InputFile], split: u64) -> impl Iterator<Item = InputSplit> {
    files.iter().flat_map(move |file| {
        let checked = Arc::new(CheckedFile { file: file.clone(), stamp: file.stamp.into() });
        let count = file.split_count(split);
        (1..=count).map(move |part| InputSplit {
            checked: checked.clone(),
            number: part,
            count,
            from: (part - 1) * split,
            to: if part == count { file.size } else { part * split },
        })
    })
}

/// Reads each input file. Relative `names` start at `dir`, and `split` is the split size in bytes.
pub(super) fn inspect_input_files(dir: &Path, names: &[String], split: u64) -> Result<Vec<InputFile>, Error> {
    names.iter().map(|name| inspect_input_file(dir, name, split)).collect()
}

/// Returns one digest for the content of all `files`.
pub(super) fn digest_of_input(files: &[InputFile]) -> String {
    digest_of_list(files.iter().map(|file| &file.digest))
}

/// Opens an input file, and refuses anything but a readable file.
pub(super) fn open_input_file(path: &Path) -> Result<(File, Metadata), Error> {
    let refuse = |error| unreadable(path, &error);
    // Opening a named pipe would wait for its writer.
    if !path.metadata().map_err(refuse)?.is_file() {
        return Err(Error::Refused(format!("{} is not a file", path.display())));
    }
    let file = File::open(path).map_err(refuse)?;
    let metadata = file.metadata().map_err(refuse)?;
    Ok((file, metadata))
}

fn unreadable(path: &Path, error: &io::Error) -> Error {
    Error::Refused(format!("cannot read {}: {error}", path.display()))
}

fn stamp_of(file: &Metadata) -> Stamp {
    [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()]
}

/// Returns the file's stamp, if any change from now on will give it another.
fn trusted_stamp_of(file: &Metadata) -> Option<Stamp> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_secs() as i64;
    (now.saturating_sub(file.ctime()) >= STAMP_AGE_SECONDS_MIN).then(|| stamp_of(file))
}

fn inspect_input_file(dir: &Path, name: &str, split: u64) -> Result<InputFile, Error> {
    let path = dir.join(name);
    let refuse = |error| unreadable(&path, &error);
    let (file, metadata) = open_input_file(&path)?;
    let (size, stamp) = (metadata.len(), trusted_stamp_of(&metadata));

    // A file within the split size has a single part anyway, so its content does not matter.
    let mut head = Vec::new();
    let mut content = file.take(size);
    if size > split {
        (&mut content).take(BINARY_DETECTION_BYTES).read_to_end(&mut head).map_err(refuse)?;
    }

    let digest = digest_of(head.chain(&mut content)).map_err(refuse)?;
    if content.into_inner().read(&mut [0]).map_err(refuse)? > 0 {
        return Err(Error::Refused(format!(
            "{} is longer than its size says: pass a copy of it",
            path.display()
        )));
    }
    Ok(InputFile { name: name.into(), size, whole: head.contains(&0), digest, stamp })
}

/// Fails with `Error::Refused` if one of the files of `parts` has changed since the job was created.
pub(super) fn check_input_files(parts: &[InputSplit], dir: &Path) -> Result<(), Error> {
    parts.iter().filter(|part| part.number == 1).try_for_each(|part| part.check(dir).map(drop))
}

/// An open part of an input file.
pub(super) struct InputSplitReader {
    /// The file's path, for error messages.
    pub(super) path: PathBuf,
    /// The file, positioned at the part's first line and limited to the end of its last line.
    pub(super) file: io::Take<File>,
}

impl InputSplit {
    /// Returns the file name as given in the job.
    pub(super) fn name(&self) -> &str {
        &self.checked.file.name
    }

    /// Returns the file's stamp. Fails with `Error::Refused` if the file has changed since the job was created.
    pub(super) fn check(&self, dir: &Path) -> Result<Stamp, Error> {
        let CheckedFile { file: expected, stamp: known } = &*self.checked;
        let path = dir.join(self.name());
        let changed = |how: &str| {
            Err(Error::Refused(format!("{} has changed since the job began: {how}", path.display())))
        };

        // The file's other parts wait here, so that it is read only once.
        let mut known = known.lock().unwrap_or_else(PoisonError::into_inner);
        let file = File::open(&path).map_err(Error::io_error_mapper("read", &path))?;
        let metadata = file.metadata().map_err(Error::io_error_mapper("read", &path))?;
        if metadata.len() != expected.size {
            return changed(&format!("it had {} bytes, and has {}", expected.size, metadata.len()));
        }

        if *known != Some(stamp_of(&metadata)) {
            let stamp = trusted_stamp_of(&metadata);
            let digest =
                digest_of(file.take(expected.size)).map_err(Error::io_error_mapper("read", &path))?;
            if digest != expected.digest {
                return changed("it has other content");
            }
            *known = stamp;
        }
        Ok(stamp_of(&metadata))
    }

    /// Opens the part for reading, where a relative file name starts at `dir`. Returns `None` if no line starts in the
    /// part's range.
    pub(super) fn open(&self, dir: &Path) -> Result<Option<InputSplitReader>, Error> {
        let path = dir.join(self.name());
        let mut file = File::open(&path).map_err(Error::io_error_mapper("read", &path))?;
        let size = self.checked.file.size;

        // Move both ends of the range forward to the start of a line.
        let mut seek_to_lines = || {
            let from = next_line_start_offset(&file, self.from, size)?;
            let to = next_line_start_offset(&file, self.to, size)?;
            file.seek(SeekFrom::Start(from))?;
            Ok((from, to))
        };
        let (from, to) = seek_to_lines().map_err(Error::io_error_mapper("read", &path))?;

        // The first part is always mapped, so that the program also runs for an empty file.
        if from == to && self.from > 0 {
            return Ok(None);
        }
        Ok(Some(InputSplitReader { path, file: file.take(to.saturating_sub(from)) }))
    }
}

/// Returns the offset of the first line that starts at or after `at`, or the file's `size` if there is no such line.
fn next_line_start_offset(mut file: &File, at: u64, size: u64) -> io::Result<u64> {
    if at == 0 || at >= size {
        return Ok(at.min(size));
    }

    // Start one byte early: a line that starts exactly at `at` is preceded by a newline.
    file.seek(SeekFrom::Start(at - 1))?;
    Ok(at - 1 + BufReader::new(file).skip_until(b'\n')? as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_splits(content: &str, split: u64, expected: &[&str]) {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), content).unwrap();
        let files = inspect_input_files(dir.path(), &["file".into()], split).unwrap();
        let read = |part: InputSplit| {
            let lines = part.open(dir.path()).unwrap()?;
            Some(io::read_to_string(lines.file).unwrap())
        };
        assert_eq!(all_input_splits(&files, split).filter_map(read).collect::<Vec<_>>(), expected, "{split}");
    }

    #[test]
    fn input_files_are_split_at_line_ends() {
        assert_splits("a\nbb\nccc\n", 100, &["a\nbb\nccc\n"]);
        assert_splits("a\nbb\nccc\n", 2, &["a\n", "bb\n", "ccc\n"]);
        assert_splits("a\nbb\nccc\n", 3, &["a\nbb\n", "ccc\n"]);
        assert_splits("a\nbb\nccc", 4, &["a\nbb\n", "ccc"]);
        assert_splits("one line that goes on", 4, &["one line that goes on"]);
        assert_splits("\n\n\n", 1, &["\n", "\n", "\n"]);
        assert_splits("", 4, &[""]);
    }

    #[test]
    fn a_binary_input_file_is_not_split() {
        for content in ["a\0\n\0b\0\n\0", "\x1f\x08\0\nmore\nof it"] {
            assert_splits(content, 2, &[content]);
        }
    }

    #[test]
    fn input_files_match_their_golden_json() {
        let stamp = Some([1, 2, 3, 4]);
        let files = [InputFile { name: "a".into(), size: 7, whole: true, digest: "0f".into(), stamp }];
        let json = r#"[{"name":"a","size":7,"whole":true,"digest":"0f","stamp":[1,2,3,4]}]"#;
        assert_eq!(serde_json::to_string(&files).unwrap(), json);
        assert_eq!(serde_json::from_str::<Vec<InputFile>>(json).unwrap(), files);
    }

    #[test]
    fn an_input_file_that_changed_since_the_job_began_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "one").unwrap();
        let files = inspect_input_files(dir.path(), &["file".into()], 9).unwrap();
        let parts = Vec::from_iter(all_input_splits(&files, 9));
        let check = |content| {
            std::fs::write(dir.path().join("file"), content).unwrap();
            check_input_files(&parts, dir.path()).map_err(|error| error.to_string())
        };
        assert!(check("one more").unwrap_err().contains("had 3 bytes, and has 8"));
        assert!(check("two").unwrap_err().contains("other content"));
        assert_eq!(check("one"), Ok(()));
        assert!(inspect_input_files(dir.path(), &["nothing".into()], 9).is_err());
        assert!(inspect_input_files(dir.path(), &[".".into()], 9).is_err());
    }
}
