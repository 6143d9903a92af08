//! An external sort of a map task's output, into one file per reduce task.
//!
//! The output consists of *pairs*: a key, and the *rest* of its line. A hash of the key selects the pair's reduce task,
//! or *reducer*.
//!
//! 1. [`MapOutputSorter::add`] collects the pairs in memory.
//! 2. When the memory is full, the pairs are sorted and written to a *spill*: a temporary file with one sorted list for
//!    each reducer.
//! 3. [`MapOutputSorter::finish`] writes each reducer's file, by merging that reducer's lists from all spills. If
//!    nothing was spilled, it writes the files straight from memory.
//!
//! Map output often repeats the same pair, as in a word count, and sorting, writing and merging every copy would be
//! most of the work. So a hash table keeps each distinct pair once, with a count. The reduce task still receives every
//! copy. If the output turns out to have few duplicates, the sorter gives up the table and collects the pairs in a
//! plain list.
//!
//! For example, the output `to be or not to be` takes four entries in the table, of which `to` and `be` have the
//! count 2. If `be` and `or` hash to reducer 0, that reducer's list is `be` twice, then `or`.

use std::fs::File;
use std::path::PathBuf;

use hashbrown::HashTable;

use super::attempt::TaskAttemptFailure;
use super::control::TaskAttemptControl;
use super::error::Error;
use super::merge::{ListOpener, SortedListMerge};
use super::sorted::{MAP_OUTPUT_PAIR_BYTES_MAX, MapOutputPair, SortedListReader, SortedListWriter};

/// The maximum number of reduce tasks in a job.
pub(super) const REDUCERS_MAX: u32 = u16::MAX as u32;
/// When the hash table holds this many distinct pairs, the sorter decides whether deduplication is worthwhile. It keeps
/// the table only if it has counted at least as many duplicates, so that the table at least halves the work.
const DEDUPLICATION_SAMPLE_PAIRS: usize = 1 << 16;
/// The size in bytes up to which a pair is *inline*: stored inside its `BufferedPair`, which saves a second cache miss.
const INLINE_PAIR_BYTES: usize = 16;

/// Sorts the output of one attempt at a map task. Dropping the sorter removes its spills.
pub(super) struct MapOutputSorter<'a> {
    /// The job's number of reduce tasks.
    reducers: u32,
    /// The memory limit in bytes. It is at most `u32::MAX`, so an offset into `long_pair_bytes` fits in four bytes.
    memory: usize,
    /// The keys and rests of the pairs that are too long to be stored inline, one after another.
    long_pair_bytes: Vec<u8>,
    /// The hash table of the distinct pairs in memory, or `None` once deduplication is turned off.
    distinct: Option<HashTable<BufferedPair>>,
    /// The number of duplicates that the hash table has absorbed.
    duplicates: usize,
    /// The pairs in memory once deduplication is turned off. The hash table is also emptied into this list for sorting.
    pairs: Vec<BufferedPair>,
    /// The spills that have been written so far.
    spills: Vec<SpillFile>,
    /// Returns the path of the temporary file with a given number.
    spill_path: &'a dyn Fn(usize) -> PathBuf,
    /// The attempt's progress counter and stop switch.
    control: &'a TaskAttemptControl,
}

/// A pair in memory, with its count and its reducer.
struct BufferedPair {
    /// The key followed by the rest, if together they fit. Otherwise the first four bytes are their little-endian
    /// offset in the sorter's `long_pair_bytes`.
    inline: [u8; INLINE_PAIR_BYTES],
    /// The length of the key in bytes.
    key_len: u32,
    /// The length of the rest in bytes.
    rest_len: u32,
    /// How often the pair has occurred.
    times: u32,
    /// The number of the reduce task that receives the pair.
    reducer: u32,
}

/// A temporary file with one sorted list of pairs for each reducer.
struct SpillFile {
    path: PathBuf,
    /// The offset at which each reducer's list begins, indexed by reducer.
    starts: Vec<u64>,
}

impl<'a> MapOutputSorter<'a> {
    /// Creates a sorter for `reducers` reduce tasks that uses at most about `memory` bytes. `spill_path` returns the
    /// path of the temporary file with a given number.
    pub(super) fn new(
        reducers: u32,
        memory: usize,
        spill_path: &'a dyn Fn(usize) -> PathBuf,
        control: &'a TaskAttemptControl,
    ) -> Self {
        Self {
            reducers,
            memory: memory.min(u32::MAX as usize),
            long_pair_bytes: Vec::new(),
            distinct: Some(HashTable::new()),
            duplicates: 0,
            pairs: Vec::new(),
            spills: Vec::new(),
            spill_path,
            control,
        }
    }

    /// Adds one pair of the map program's output, after spilling if the memory is full. A pair above the size limit
    /// counts as a failure of the program.
    pub(super) fn add(&mut self, pair: MapOutputPair<'_>) -> Result<(), TaskAttemptFailure> {
        // The hash is needed only while deduplication is on.
        let hash = if self.distinct.is_some() { pair_hash_for_deduplication(pair) } else { 0 };
        if self.count_if_duplicate(pair, hash) {
            return Ok(());
        }

        let length = pair.key.len() + pair.rest.len();
        if length > MAP_OUTPUT_PAIR_BYTES_MAX {
            return Err(TaskAttemptFailure::Program(format!(
                "it made a key and value of {length} bytes; the limit is {MAP_OUTPUT_PAIR_BYTES_MAX}"
            )));
        }

        if self.is_full(length) {
            self.spill()?;
        }
        self.buffer_pair(pair, hash);
        Ok(())
    }

    /// Counts one more occurrence of `pair` if the hash table holds it, and returns whether it did so. A pair whose
    /// count is at its maximum needs a second entry.
    fn count_if_duplicate(&mut self, pair: MapOutputPair<'_>, hash: u64) -> bool {
        let Some(distinct) = &mut self.distinct else { return false };
        let long_pair_bytes = &self.long_pair_bytes;
        let can_absorb =
            |buffered: &BufferedPair| buffered.pair(long_pair_bytes) == pair && buffered.times < u32::MAX;
        let Some(buffered) = distinct.find_mut(hash, can_absorb) else { return false };

        buffered.times += 1;
        self.duplicates += 1;
        true
    }

    /// Returns whether the pairs in memory must be spilled before a pair of length `new_bytes` is added. A sorter
    /// without pairs is never full, so a pair of any size can be added.
    fn is_full(&self, new_bytes: usize) -> bool {
        // The hash table gets only a quarter of the memory: while it grows it coexists with its old allocation, and
        // later with the list into which it is emptied. The plain list gets half.
        let (pairs, pairs_max) = match &self.distinct {
            Some(distinct) => (distinct.len(), self.memory / 4 / size_of::<BufferedPair>()),
            None => (self.pairs.len(), self.memory / 2 / size_of::<BufferedPair>()),
        };
        if pairs == 0 {
            return false;
        }

        // The bytes of long pairs get another quarter.
        pairs >= pairs_max || self.long_pair_bytes.len() + new_bytes > self.memory / 4
    }

    /// Stores a new pair in memory. `hash` is the pair's hash, which is used only while deduplication is on.
    fn buffer_pair(&mut self, pair: MapOutputPair<'_>, hash: u64) {
        let mut inline = [0; INLINE_PAIR_BYTES];
        let length = pair.key.len() + pair.rest.len();
        if length <= INLINE_PAIR_BYTES {
            inline[..pair.key.len()].copy_from_slice(pair.key);
            inline[pair.key.len()..length].copy_from_slice(pair.rest);
        } else {
            inline[..4].copy_from_slice(&(self.long_pair_bytes.len() as u32).to_le_bytes());
            self.long_pair_bytes.extend_from_slice(pair.key);
            self.long_pair_bytes.extend_from_slice(pair.rest);
        }

        let buffered = BufferedPair {
            inline,
            key_len: pair.key.len() as u32,
            rest_len: pair.rest.len() as u32,
            times: 1,
            reducer: reducer_of(pair.key, self.reducers),
        };

        let long_pair_bytes = &self.long_pair_bytes;
        match &mut self.distinct {
            Some(distinct) => {
                distinct.insert_unique(hash, buffered, |buffered| {
                    pair_hash_for_deduplication(buffered.pair(long_pair_bytes))
                });

                // Give up deduplication if the sample had fewer duplicates than distinct pairs.
                if distinct.len() == DEDUPLICATION_SAMPLE_PAIRS
                    && self.duplicates < DEDUPLICATION_SAMPLE_PAIRS
                {
                    self.pairs.extend(distinct.drain());
                    self.distinct = None;
                }
            }
            None => self.pairs.push(buffered),
        }
    }

    /// Moves all pairs in memory to `pairs`, and sorts them by reducer, then by key, then by rest.
    fn sort(&mut self) {
        let long_pair_bytes = &self.long_pair_bytes;
        self.pairs.extend(self.distinct.iter_mut().flat_map(HashTable::drain));
        self.pairs.sort_unstable_by(|a, b| {
            a.reducer.cmp(&b.reducer).then_with(|| a.pair(long_pair_bytes).cmp(&b.pair(long_pair_bytes)))
        });
    }

    /// Writes the pairs in memory to a new spill, and empties the memory.
    fn spill(&mut self) -> Result<(), Error> {
        self.sort();

        let path = (self.spill_path)(self.spills.len());
        let mut writer = SortedListWriter::create(&path)?;
        // Register the file first, so that it is removed even if writing fails.
        self.spills.push(SpillFile { path, starts: Vec::new() });

        // The first list begins at offset 0, and each further list where the one before it ends.
        let mut starts = vec![0];
        let mut remaining = self.pairs.as_slice();
        for reducer in 0..self.reducers {
            remaining = write_pairs_of_reducer(&mut writer, remaining, reducer, &self.long_pair_bytes)?;
            starts.push(writer.end_list()?);
        }
        writer.finish()?;
        if let Some(spill) = self.spills.last_mut() {
            spill.starts = starts;
        }

        self.long_pair_bytes.clear();
        self.pairs.clear();
        Ok(())
    }

    /// Writes and fsyncs one file per reducer, at the path that `path_of` returns for the reducer's number. A merge of
    /// spills reads at most `open_max` files at once.
    pub(super) fn finish(mut self, open_max: usize, path_of: impl Fn(u32) -> PathBuf) -> Result<(), Error> {
        if !self.spills.is_empty() {
            self.spill()?;
            return (0..self.reducers)
                .try_for_each(|reducer| self.merge_spills(reducer, open_max, path_of(reducer)));
        }

        // All pairs are still in memory, so no merge is needed.
        self.sort();
        let mut remaining = self.pairs.as_slice();
        for reducer in 0..self.reducers {
            // Report progress: each file is fsynced, and there may be many.
            self.control.add_progress(1);
            let mut writer = SortedListWriter::create(&path_of(reducer))?;
            remaining = write_pairs_of_reducer(&mut writer, remaining, reducer, &self.long_pair_bytes)?;
            writer.end_list()?;
            writer.finish_and_sync()?;
        }
        Ok(())
    }

    /// Merges the lists for `reducer` from all spills into an fsynced file at `path`.
    fn merge_spills(&self, reducer: u32, open_max: usize, path: PathBuf) -> Result<(), Error> {
        // The merge's own temporary files are numbered after the spills.
        let scratch = |number| (self.spill_path)(self.spills.len() + number);
        let mut writer = SortedListWriter::create(&path)?;

        let lists = self.spills.iter().map(|spill| spill.list_opener(reducer));
        SortedListMerge::new(self.control, lists, open_max, scratch)?.append_to(&mut writer)?;
        writer.finish_and_sync()
    }
}

impl Drop for MapOutputSorter<'_> {
    fn drop(&mut self) {
        for spill in &self.spills {
            let _ignored = std::fs::remove_file(&spill.path);
        }
    }
}

impl SpillFile {
    /// Returns a function that opens this spill's list for `reducer`.
    fn list_opener(&self, reducer: u32) -> ListOpener<'_> {
        Box::new(move || {
            let file = File::open(&self.path).map_err(Error::io_error_mapper("read", &self.path))?;
            SortedListReader::open(
                file,
                self.path.clone(),
                self.starts.get(reducer as usize).copied().unwrap_or_default(),
            )
        })
    }
}

impl BufferedPair {
    /// Returns the pair's key and rest. `long_pair_bytes` is the sorter's buffer for the pairs that are not inline.
    fn pair<'t>(&'t self, long_pair_bytes: &'t [u8]) -> MapOutputPair<'t> {
        let length = (self.key_len + self.rest_len) as usize;
        let bytes = if length <= INLINE_PAIR_BYTES {
            &self.inline[..length]
        } else {
            let [a, b, c, d, ..] = self.inline;
            let offset = u32::from_le_bytes([a, b, c, d]) as usize;
            &long_pair_bytes[offset..][..length]
        };

        let (key, rest) = bytes.split_at(self.key_len as usize);
        MapOutputPair { key, rest }
    }
}

/// Writes the pairs for `reducer`, which must be at the start of the sorted slice `pairs`. Returns the remaining pairs.
fn write_pairs_of_reducer<'p>(
    writer: &mut SortedListWriter,
    pairs: &'p [BufferedPair],
    reducer: u32,
    long_pair_bytes: &[u8],
) -> Result<&'p [BufferedPair], Error> {
    let (own, others) = pairs.split_at(pairs.partition_point(|buffered| buffered.reducer <= reducer));
    own.iter().try_for_each(|buffered| writer.add(buffered.pair(long_pair_bytes), buffered.times.into()))?;
    Ok(others)
}

/// Returns the number of the reduce task that receives `key`, by the same formula as in the labs of MIT 6.5840. All
/// workers must compute the same value.
fn reducer_of(key: &[u8], reducers: u32) -> u32 {
    (fnv1a(FNV_OFFSET_BASIS, key) & 0x7fff_ffff) % reducers
}

/// Returns a pair's hash for the deduplication table. The table uses both the highest and the lowest bits of a 64-bit
/// hash, so a multiplication spreads the 32 bits of FNV-1a over all 64.
fn pair_hash_for_deduplication(pair: MapOutputPair<'_>) -> u64 {
    u64::from(fnv1a(fnv1a(FNV_OFFSET_BASIS, pair.key), pair.rest)).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// The initial state of the 32-bit FNV-1a hash.
const FNV_OFFSET_BASIS: u32 = 0x811c_9dc5;
/// The multiplier of the 32-bit FNV-1a hash.
const FNV_PRIME: u32 = 0x0100_0193;

/// Returns the 32-bit FNV-1a hash of `bytes`, continuing from the state `start`.
fn fnv1a(start: u32, bytes: &[u8]) -> u32 {
    bytes.iter().fold(start, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Sorts `pairs` for three reduce tasks with so much memory, and compares what each gets with a naive
    /// model.
    #[track_caller]
    fn assert_sorts_like_model(pairs: &[(Vec<u8>, Vec<u8>)], memory: usize, spills: bool) {
        let dir = tempfile::tempdir().unwrap();
        let spill = |number: usize| dir.path().join(format!("spill-{number}"));
        let control = TaskAttemptControl::default();
        let mut sorter = MapOutputSorter::new(3, memory, &spill, &control);
        let mut expected: BTreeMap<u32, Vec<_>> = (0..3).map(|reducer| (reducer, Vec::new())).collect();
        for (key, rest) in pairs {
            assert!(sorter.add(MapOutputPair { key, rest }).is_ok());
            expected.get_mut(&reducer_of(key, 3)).unwrap().push((key.clone(), rest.clone()));
        }
        assert_eq!(!sorter.spills.is_empty(), spills);
        sorter.finish(2, |reducer| dir.path().join(reducer.to_string())).unwrap();
        for (reducer, mut expected) in expected {
            expected.sort_unstable();
            let path = dir.path().join(reducer.to_string());
            let source = || SortedListReader::open(File::open(&path).unwrap(), path.clone(), 0);
            let source = [Box::new(source) as ListOpener<'_>];
            let mut merge = SortedListMerge::new(&control, source, 2, |_| unreachable!()).unwrap();
            let mut found = Vec::new();
            while let Some((pair, times)) = merge.next_counted_pair().unwrap() {
                found.extend((0..times).map(|_| (pair.key.to_vec(), pair.rest.to_vec())));
            }
            assert_eq!(found, expected);
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3, "no spill is left");
    }

    fn sample_pairs(count: u32, keys: u32) -> Vec<(Vec<u8>, Vec<u8>)> {
        let pair = |number: u32| {
            let mixed = fnv1a(FNV_OFFSET_BASIS, &number.to_be_bytes());
            (format!("key-{}", mixed % keys).into_bytes(), vec![b'v'; (mixed >> 8) as usize % 3])
        };
        (0..count).map(pair).collect()
    }

    #[test]
    fn every_pair_reaches_its_reducer_in_order() {
        assert_sorts_like_model(&[], 1 << 20, false);
        assert_sorts_like_model(&sample_pairs(20_000, 50), 1 << 20, false);
        assert_sorts_like_model(&sample_pairs(20_000, 15_000), 1 << 16, true);
        assert_sorts_like_model(&sample_pairs(sample!(50_000, 200_000), 1 << 30), 1 << sample!(21, 23), true);
    }

    /// A key sorts before every longer key that it prefixes, and a line without a tab before a line with an empty value.
    #[test]
    fn map_output_is_sorted_bytewise_by_key() {
        let lines = [
            "a",
            "a\t",
            "a\tb",
            "a\u{1}\tb",
            "a\u{1}",
            "ab",
            "",
            "\t",
            "abcdefgh\t1",
            "abcdefg\t1",
            "abcdef\0\t",
        ];
        let pair = |line: &&str| {
            let (key, rest) = line.split_at(line.find('\t').unwrap_or(line.len()));
            (key.as_bytes().to_vec(), rest.as_bytes().to_vec())
        };
        assert_sorts_like_model(&lines.iter().map(pair).collect::<Vec<_>>(), 1 << 20, false);
        assert_sorts_like_model(
            &[(vec![], vec![]), (vec![b'k'; 100_000], vec![b'v'; 100_000])],
            1 << 10,
            true,
        );
    }

    #[test]
    fn a_key_goes_to_the_reducer_given_by_its_fnv1a_hash() {
        // FNV-1a of "a" is 0xe40c292c.
        assert_eq!(reducer_of(b"a", 1_000), (0xe40c_292c_u32 & 0x7fff_ffff) % 1_000);
    }
}
