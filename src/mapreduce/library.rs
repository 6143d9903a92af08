//! Runs map and reduce programs that are written in Rust, in this process.
//!
//! This is the counterpart of the module `commands`, for a program that implements [`MapReduce`]. The program's
//! functions return no errors and cannot be interrupted. So an error that occurs while a function runs is kept, and
//! reported after the function has returned.

use std::fs::File;
use std::io::{BufWriter, Read, Write};
use std::path::Path;

use bytes::Bytes;

use super::attempt::TaskAttemptFailure;
use super::control::TaskAttemptControl;
use super::error::Error;
use super::input::InputSplitReader;
use super::merge::SortedListMerge;
use super::program::{MapReduce, Values};
use super::sorted::MapOutputPair;
use super::sorter::MapOutputSorter;

/// Reads `lines`, a part of the input file `name`, into memory and calls the map function on it. Adds the emitted pairs
/// to `sorter`.
pub(super) fn run_map_function(
    program: &dyn MapReduce,
    name: &str,
    mut lines: InputSplitReader,
    control: &TaskAttemptControl,
    sorter: &mut MapOutputSorter<'_>,
) -> Result<(), TaskAttemptFailure> {
    let mut content = Vec::new();
    lines.file.read_to_end(&mut content).map_err(Error::io_error_mapper("read", &lines.path))?;

    let mut result = Ok(());
    program.map(name, &content, &mut |key, rest| {
        control.add_progress(1);
        // The program cannot be interrupted, so after an error its output is discarded.
        if result.is_ok() {
            result = sorter.add(MapOutputPair { key, rest });
        }
    });
    result
}

/// Calls the reduce function for each key in `merge`, and writes one line `key<TAB>value` per key to an fsynced file at
/// `path`.
pub(super) fn run_reduce_function(
    program: &dyn MapReduce,
    merge: SortedListMerge<'_>,
    path: &Path,
) -> Result<(), TaskAttemptFailure> {
    let mut file = BufWriter::new(File::create(path).map_err(Error::io_error_mapper("write", path))?);
    let mut pairs = GroupedPairs { merge, next: None, repeats_left: 0, error: None };
    pairs.advance();

    while let Some((key, _)) = pairs.next.clone() {
        if pairs.merge.control.is_stopped() {
            return Err(TaskAttemptFailure::Stopped);
        }

        let mut values = pairs.values_of(&key);
        let value = program.reduce(&key, Values(&mut values));
        // Skip the values that the program did not consume.
        values.for_each(drop);

        for bytes in [&key[..], b"\t", &value, b"\n"] {
            file.write_all(bytes).map_err(Error::io_error_mapper("write", path))?;
        }
    }

    if let Some(error) = pairs.error {
        return Err(error.into());
    }

    let file =
        file.into_inner().map_err(|error| Error::io_error_mapper("write", path)(error.into_error()))?;
    Ok(file.sync_all().map_err(Error::io_error_mapper("write", path))?)
}

/// Presents the sorted pairs of a merge as one iterator of values per key. The merge returns equal pairs once with a
/// count, and the iterator repeats them.
struct GroupedPairs<'w> {
    merge: SortedListMerge<'w>,
    /// The next key and value, or `None` at the end of the merge or after an error.
    next: Option<(Bytes, Bytes)>,
    /// How many more times the value in `next` must be returned.
    repeats_left: u64,
    /// The error that ended the iteration early.
    error: Option<Error>,
}

impl GroupedPairs<'_> {
    /// Moves to the next pair of the merge. An error ends the iteration, and is kept in `error`.
    fn advance(&mut self) {
        self.next = match self.merge.next_counted_pair() {
            Ok(Some((pair, times))) => {
                self.repeats_left = times;
                Some((Bytes::copy_from_slice(pair.key), Bytes::copy_from_slice(pair.rest)))
            }
            Ok(None) => None,
            Err(error) => {
                self.error = Some(error);
                None
            }
        };
    }

    /// Returns an iterator that consumes the pairs with `key` and yields their values. It stops at the first pair with
    /// another key.
    fn values_of(&mut self, key: &Bytes) -> impl Iterator<Item = Bytes> {
        let key = key.clone();
        std::iter::from_fn(move || {
            let (next_key, value) = self.next.as_ref()?;
            if *next_key != key {
                return None;
            }
            let value = value.clone();

            self.merge.control.add_progress(1);
            self.repeats_left -= 1;
            if self.repeats_left == 0 {
                self.advance();
            }
            Some(value)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::merge::ListOpener;
    use super::super::sorted::{SortedListReader, SortedListWriter};
    use super::*;

    /// Stops its own attempt while it reduces the first key.
    struct SelfStoppingProgram(Arc<TaskAttemptControl>);

    impl MapReduce for SelfStoppingProgram {
        fn map(&self, _file: &str, _content: &[u8], _emit: &mut dyn FnMut(&[u8], &[u8])) {}

        fn reduce(&self, key: &[u8], values: Values<'_>) -> Vec<u8> {
            assert_eq!((key, values.count()), (&b"a"[..], 1_000), "no other key comes");
            assert!(self.0.progress() >= 1_000, "values count as progress");
            self.0.stop();
            Vec::new()
        }
    }

    #[test]
    fn a_rust_reduce_program_reports_progress_and_can_be_stopped_between_keys() {
        let dir = tempfile::tempdir().unwrap();
        let control = Arc::new(TaskAttemptControl::default());
        let path = dir.path().join("sorted");
        let mut writer = SortedListWriter::create(&path).unwrap();
        for (key, times) in [(b"a", 1_000), (b"b", 1), (b"c", 1)] {
            writer.add(MapOutputPair { key, rest: b"" }, times).unwrap();
        }
        writer.end_list().unwrap();
        writer.finish().unwrap();
        let source = || SortedListReader::open(File::open(&path).unwrap(), path.clone(), 0);
        let merge =
            SortedListMerge::new(&control, [Box::new(source) as ListOpener<'_>], 2, |_| unreachable!())
                .unwrap();
        let reduced =
            run_reduce_function(&SelfStoppingProgram(control.clone()), merge, &dir.path().join("result"));
        assert!(matches!(reduced, Err(TaskAttemptFailure::Stopped)), "{reduced:?}");
    }
}
