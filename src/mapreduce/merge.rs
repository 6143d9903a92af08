//! A k-way merge of sorted lists. If there are more lists than may be open at once, some are first merged on disk.

use std::cmp::Ordering;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::fs::File;
use std::path::{Path, PathBuf};

use super::control::TaskAttemptControl;
use super::error::Error;
use super::sorted::{MapOutputPair, SortedListReader, SortedListWriter};

/// A list that is not open yet. An empty one opens as [`None`].
pub(super) type ListOpener<'a> = Box<dyn FnOnce() -> Result<Option<SortedListReader>, Error> + 'a>;

pub(super) struct SortedListMerge<'w> {
    /// The progress and stop state of the attempt that reads the merge.
    pub(super) control: &'w TaskAttemptControl,
    /// The list with the smallest pair is on top.
    lists: BinaryHeap<MergeHeapEntry>,
    /// Whether the pair on top has been returned already.
    seen: bool,
    _scratch: ScratchFiles,
}

struct MergeHeapEntry(SortedListReader);

/// Temporary files, removed on drop.
#[derive(Default)]
struct ScratchFiles(Vec<PathBuf>);

impl<'w> SortedListMerge<'w> {
    /// Merges `sources`, with at most `open_max` open at once. `scratch` names the intermediate files.
    pub(super) fn new<'a>(
        control: &'w TaskAttemptControl,
        sources: impl IntoIterator<Item = ListOpener<'a>>,
        open_max: usize,
        scratch: impl Fn(usize) -> PathBuf,
    ) -> Result<Self, Error> {
        let mut sources = sources.into_iter().collect::<VecDeque<_>>();
        let mut written = ScratchFiles::default();
        while sources.len() > open_max.max(2) {
            let path = scratch(written.0.len());
            written.0.push(path.clone());
            Self::open(control, sources.drain(..open_max.max(2)))?.write_to_file(&path)?;
            sources.push_back(Box::new(move || {
                let file = File::open(&path).map_err(Error::io_error_mapper("read", &path))?;
                SortedListReader::open(file, path, 0)
            }));
        }
        Ok(Self { _scratch: written, ..Self::open(control, sources)? })
    }

    fn open<'a>(
        control: &'w TaskAttemptControl,
        sources: impl IntoIterator<Item = ListOpener<'a>>,
    ) -> Result<Self, Error> {
        let lists = sources.into_iter().filter_map(|open| open().transpose());
        let lists = lists.map(|list| list.map(MergeHeapEntry)).collect::<Result<_, _>>()?;
        Ok(Self { control, lists, seen: false, _scratch: ScratchFiles::default() })
    }

    /// The next pair and its count in its list. Equal pairs are consecutive. Fails once the attempt is told to stop.
    pub(super) fn next_counted_pair(&mut self) -> Result<Option<(MapOutputPair<'_>, u64)>, Error> {
        self.control.add_progress(1);
        if self.control.is_stopped() {
            return Err(Error::Stopped);
        }
        if self.seen
            && let Some(mut top) = self.lists.peek_mut()
            && !top.0.advance()?
        {
            PeekMut::pop(top);
        }
        self.seen = true;
        Ok(self.lists.peek().map(|list| (list.0.pair(), list.0.repeat_count())))
    }

    /// Writes everything as one more list.
    pub(super) fn append_to(mut self, writer: &mut SortedListWriter) -> Result<(), Error> {
        while let Some((pair, times)) = self.next_counted_pair()? {
            writer.add(pair, times)?;
        }
        writer.end_list()?;
        Ok(())
    }

    fn write_to_file(self, path: &Path) -> Result<(), Error> {
        let mut writer = SortedListWriter::create(path)?;
        self.append_to(&mut writer)?;
        writer.finish(false)
    }
}

impl Drop for ScratchFiles {
    fn drop(&mut self) {
        for path in &self.0 {
            let _left = std::fs::remove_file(path);
        }
    }
}

/// Reversed, because `BinaryHeap` is a max-heap and the list with the smallest pair must be on top.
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
            writer.finish(false).unwrap();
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
