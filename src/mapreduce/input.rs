//! A job's input files, and their division into *parts* (input splits). Each part is the input of one map task.
//!
//! A file is divided into ranges of the job's *split size*, and a part consists of the lines that *start* in its range.
//! So every line is in exactly one part, and the parts can be planned without reading the file. A file that is not
//! plain text is a single part.
//!
//! For example, with a split size of 3 the file `a\nbb\nccc\n` has three ranges. The first part is `a\nbb\n`, the
//! second is `ccc\n`, and the third is empty, because no line starts in its range.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::Error;

/// The number of bytes at the start of a file that are searched for a NUL byte. A file with such a byte is not plain
/// text: UTF-16, compressed files and archives all contain one.
const BINARY_DETECTION_BYTES: u64 = 64 * 1024;

/// An input file as it is stored in the replicated map: a JSON array of its name, its size in bytes, and whether it
/// stays whole although it exceeds the split size.
///
/// The third field is written only if it is `true`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InputFile(
    pub(super) String,
    pub(super) u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")] pub(super) bool,
);

/// The part of an input file that one map task reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InputSplit {
    /// The file name as given in the job.
    pub(super) name: String,
    /// The size of the whole file in bytes, when the job was created.
    size: u64,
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
        f.write_str(&self.name)?;
        if self.to - self.from < self.size { write!(f, " from byte {}", self.from) } else { Ok(()) }
    }
}

impl InputFile {
    /// Returns the file's name as given in the job.
    pub(super) fn name(&self) -> &str {
        &self.0
    }

    /// Returns the file's size in bytes.
    pub(super) fn size(&self) -> u64 {
        self.1
    }

    /// Returns the file's number of parts for a split size of `split` bytes. An empty file has one part.
    pub(super) fn split_count(&self, split: u64) -> u64 {
        let Self(_, size, is_whole) = self;
        if *is_whole { 1 } else { size.div_ceil(split.max(1)).max(1) }
    }
}

/// Returns the parts of all files for a split size of `split` bytes, in the order of the map tasks.
pub(super) fn all_input_splits(files: &[InputFile], split: u64) -> impl Iterator<Item = InputSplit> {
    files.iter().flat_map(move |file @ InputFile(name, size, _)| {
        let count = file.split_count(split);
        (1..=count).map(move |part| InputSplit {
            name: name.clone(),
            size: *size,
            number: part,
            count,
            from: (part - 1) * split,
            to: if part == count { *size } else { part * split },
        })
    })
}

/// Checks that each input file is readable, and returns its size and whether it stays whole. Relative `names` start at
/// `dir`, and `split` is the split size in bytes.
pub(super) fn inspect_input_files(dir: &Path, names: &[String], split: u64) -> Result<Vec<InputFile>, Error> {
    names.iter().map(|name| inspect_input_file(dir, name, split)).collect()
}

fn inspect_input_file(dir: &Path, name: &str, split: u64) -> Result<InputFile, Error> {
    let path = dir.join(name);
    let refuse = |error| Error::Refused(format!("cannot read {}: {error}", path.display()));
    let file = File::open(&path).map_err(refuse)?;
    let metadata = file.metadata().map_err(refuse)?;
    if !metadata.is_file() {
        return Err(Error::Refused(format!("{} is not a file", path.display())));
    }

    // A file within the split size has a single part anyway, so its content does not matter.
    let mut head = Vec::new();
    if metadata.len() > split {
        file.take(BINARY_DETECTION_BYTES).read_to_end(&mut head).map_err(refuse)?;
    }
    let stays_whole = head.contains(&0);

    Ok(InputFile(name.into(), metadata.len(), stays_whole))
}

/// An open part of an input file.
pub(super) struct InputSplitReader {
    /// The file's path, for error messages.
    pub(super) path: PathBuf,
    /// The file, positioned at the part's first line and limited to the end of its last line.
    pub(super) file: io::Take<File>,
}

impl InputSplit {
    /// Opens the part for reading, where a relative file name starts at `dir`. Returns `None` if no line starts in the
    /// part's range. Fails with `Error::Refused` if the file's size has changed since the job was created.
    pub(super) fn open(&self, dir: &Path) -> Result<Option<InputSplitReader>, Error> {
        let path = dir.join(&self.name);
        let mut file = File::open(&path).map_err(Error::io_error_mapper("read", &path))?;
        let size = file.metadata().map_err(Error::io_error_mapper("read", &path))?.len();
        if size != self.size {
            return Err(Error::Refused(format!(
                "{} has changed since the job began: it had {} bytes, and has {size}",
                path.display(),
                self.size
            )));
        }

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
        Ok(Some(InputSplitReader { path, file: file.take(to - from) }))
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
    fn only_an_unsplit_input_file_has_a_third_field_in_its_json() {
        let files = [InputFile("a".into(), 7, false), InputFile("b".into(), 8, true)];
        let json = r#"[["a",7],["b",8,true]]"#;
        assert_eq!(serde_json::to_string(&files).unwrap(), json);
        assert_eq!(serde_json::from_str::<Vec<InputFile>>(json).unwrap(), files);
    }

    #[test]
    fn an_input_file_whose_size_changed_since_the_job_began_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "one").unwrap();
        let files = inspect_input_files(dir.path(), &["file".into()], 9).unwrap();
        std::fs::write(dir.path().join("file"), "one more").unwrap();
        let error = all_input_splits(&files, 9).next().unwrap().open(dir.path()).err().unwrap().to_string();
        assert!(error.contains("had 3 bytes, and has 8"), "{error}");
        assert!(inspect_input_files(dir.path(), &["nothing".into()], 9).is_err());
        assert!(inspect_input_files(dir.path(), &[".".into()], 9).is_err());
    }
}
