//! A k-way merge of sorted lists of pairs, in the file format of the module `sorted`.
//!
//! A map task uses it to merge the files that its sort has spilled, and a reduce task to merge the output of all map
//! tasks. A heap of open lists yields the pairs in order.
//!
//! There may be more lists than files may be open. Groups of lists are then merged into *scratch files* first. With 20
//! lists and a limit of 8, for example, two groups of 8 become two scratch files, and the final merge reads those and
//! the remaining 4 lists.

use std::cmp::Ordering;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};

use super::control::TaskAttemptControl;
use super::error::Error;
use super::sorted::{MapOutputPair, SortedListReader, SortedListWriter};

/// A function that opens a list, so that the list takes no file descriptor until it is merged. It returns `None` if the
/// list is empty.
pub(super) type ListOpener<'a> = Box<dyn FnOnce() -> Result<Option<SortedListReader>, Error> + 'a>;

/// Yields the pairs of several sorted lists in sorted order.
pub(super) struct SortedListMerge<'w> {
    /// The progress counter and the stop switch of the task execution that reads the merge.
    pub(super) control: &'w TaskAttemptControl,
    /// The lists that are not exhausted. The list whose current pair is the smallest is on top.
    lists: BinaryHeap<MergeHeapEntry>,
    /// Whether the pair on top has been returned already. The caller borrows that pair from its list, so the list can
    /// advance only in the next call.
    is_top_returned: bool,
    /// The scratch files of this merge, which are removed when the merge is dropped.
    _scratch: ScratchFiles,
}

/// An open list, ordered by its current pair.
struct MergeHeapEntry(SortedListReader);

/// Temporary files, removed on drop.
#[derive(Default)]
struct ScratchFiles(Vec<PathBuf>);

impl<'w> SortedListMerge<'w> {
    /// Starts a merge of `sources` that reads at most `open_max` lists at once, where a limit below 2 counts as 2.
    /// `scratch` returns the path of the scratch file with a given number.
    pub(super) fn new<'a>(
        control: &'w TaskAttemptControl,
        sources: impl IntoIterator<Item = ListOpener<'a>>,
        open_max: usize,
        scratch: impl Fn(usize) -> PathBuf,
    ) -> Result<Self, Error> {
        let open_max = open_max.max(2);
        let mut sources = sources.into_iter().collect::<VecDeque<_>>();
        let mut scratch_files = ScratchFiles::default();

        // Replace the first lists by their merge until few enough lists are left.
        while sources.len() > open_max {
            let path = scratch(scratch_files.0.len());
            scratch_files.0.push(path.clone());
            Self::open(control, sources.drain(..open_max))?.write_to_file(&path)?;
            sources.push_back(Box::new(move || {
                let file = File::open(&path).map_err(Error::io_error_mapper("read", &path))?;
                SortedListReader::open(file, path, 0)
            }));
        }

        Ok(Self { _scratch: scratch_files, ..Self::open(control, sources)? })
    }

    /// Opens all `sources` at once, and starts a merge of those that are not empty.
    fn open<'a>(
        control: &'w TaskAttemptControl,
        sources: impl IntoIterator<Item = ListOpener<'a>>,
    ) -> Result<Self, Error> {
        let mut lists = Vec::new();
        for open in sources {
            if let Some(list) = open()? {
                lists.push(MergeHeapEntry(list));
            }
        }

        Ok(Self {
            control,
            lists: BinaryHeap::from(lists),
            is_top_returned: false,
            _scratch: ScratchFiles::default(),
        })
    }

    /// Returns the next pair and how often it occurs in its list, or `None` at the end. A pair that is in several lists
    /// is returned once for each, consecutively. Fails with `Error::Stopped` once the task is told to stop.
    pub(super) fn next_counted_pair(&mut self) -> Result<Option<(MapOutputPair<'_>, u64)>, Error> {
        self.control.add_progress(1);
        if self.control.is_stopped() {
            return Err(Error::Stopped);
        }

        // Move past the pair that the previous call returned, and drop its list if that was the last pair.
        if self.is_top_returned
            && let Some(mut top) = self.lists.peek_mut()
        {
            let has_more = top.0.advance()?;
            if !has_more {
                PeekMut::pop(top);
            }
        }

        self.is_top_returned = true;
        Ok(self.lists.peek().map(|list| (list.0.pair(), list.0.repeat_count())))
    }

    /// Writes all remaining pairs to `writer` as one list.
    pub(super) fn append_to(mut self, writer: &mut SortedListWriter) -> Result<(), Error> {
        while let Some((pair, times)) = self.next_counted_pair()? {
            writer.add(pair, times)?;
        }
        writer.end_list()?;
        Ok(())
    }

    /// Writes all remaining pairs to a scratch file at `path`. The file is not synced, because no one reads it after a
    /// crash.
    fn write_to_file(self, path: &Path) -> Result<(), Error> {
        let mut writer = SortedListWriter::create(path)?;
        self.append_to(&mut writer)?;
        writer.finish()
    }
}

impl Drop for ScratchFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            let _ignored = std::fs::remove_file(path);
        }
    }
}

/// The order is reversed, because `BinaryHeap` is a max-heap and the list with the smallest pair must be on top.
impl Ord for MergeHeapEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.pair().cmp(&self.0.pair())
    }
}

impl PartialOrd for MergeHeapEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MergeHeapEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for MergeHeapEntry {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorted_lists_merge_correctly_for_any_limit_on_open_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut expected = Vec::new();
        for list in 0_u8..20 {
            let mut writer = SortedListWriter::create(&dir.path().join(list.to_string())).unwrap();
            for number in 0..u8::min(list, 9) {
                let key = [number * (1 + list % 3)];
                let rest = [list % 2];
                expected.push((key, rest));
                writer.add(MapOutputPair { key: &key, rest: &rest }, 1).unwrap();
            }
            writer.end_list().unwrap();
            writer.finish().unwrap();
        }
        expected.sort_unstable();
        let control = TaskAttemptControl::default();
        for open_max in [1, 2, 3, 19, 20, 64] {
            let source = |list: u8| -> ListOpener<'_> {
                let path = dir.path().join(list.to_string());
                Box::new(move || SortedListReader::open(File::open(&path).unwrap(), path, 0))
            };
            let scratch = |number: usize| dir.path().join(format!("scratch-{number}"));
            let mut merge = SortedListMerge::new(&control, (0..20).map(source), open_max, scratch).unwrap();
            let mut found = Vec::new();
            while let Some((pair, times)) = merge.next_counted_pair().unwrap() {
                found.extend((0..times).map(|_| ([pair.key[0]], [pair.rest[0]])));
            }
            assert_eq!(found, expected, "{open_max}");
            drop(merge);
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 20, "no scratch is left");
        }
    }
}
