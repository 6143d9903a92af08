//! The state of the model disk and of its page cache.
//!
//! Every file and every name exists twice: a *cached* version, which readers see, and a *durable* version, which
//! survives a power cut. This module implements writes, renames and syncs on that state, including the ways in which a
//! sync can fail. A sector is in one of three states:
//!
//! - *Clean*: the cache and the disk agree.
//! - *Dirty*: the sector was written and not yet synced. It keeps every version since the last sync, because writeback
//!   may have stopped at any of them when the power is cut.
//! - *Lost*: the cache and the disk differ, but the cache believes the sector to be clean, so no sync writes it. A
//!   failed sync leaves this state behind. A later write to the same page makes the sector dirty again, as in a real
//!   page cache.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::image::ModelFileContent;
use crate::random::SplitMix64;

/// The size of a sector, which a disk writes whole or not at all.
pub const SECTOR_BYTES: usize = 512;

/// The number of sectors in a page, which the page cache writes back together.
const SECTORS_PER_PAGE: u64 = 8;

pub(super) type InodeId = u64;
pub(super) type Sector = [u8; SECTOR_BYTES];

/// The content and the state of one file, independent of its names.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelInode {
    /// The content that readers see.
    pub(super) cached: ModelFileContent,
    /// The content that remains if a power cut loses every unsynced change.
    pub(super) durable: ModelFileContent,
    /// The dirty sectors by their numbers, each with its versions since the last sync, oldest first. No list is empty.
    pub(super) dirty: BTreeMap<u64, Vec<Sector>>,
    /// Whether the file has grown in the cache, and the new length is not on the disk yet.
    pub(super) dirty_length: bool,
    /// The numbers of the sectors that are clean in the cache, but differ from the disk.
    lost: BTreeSet<u64>,
    /// The numbers of the bad sectors. A read that touches a bad sector fails.
    pub(super) unreadable: BTreeSet<u64>,
    /// Each open file holds a clone, so the reference count shows whether the inode is open.
    pub(super) open: Arc<()>,
}

/// A directory entry: the inode to which a name refers, in the cache and on the disk. `None` means that the name does
/// not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelDirEntry {
    /// The inode that readers find under the name.
    pub(super) current: Option<InodeId>,
    /// The inode that the name has if a power cut loses every unsynced change.
    pub(super) durable: Option<InodeId>,
    /// Every value that the name has been given since the directory was last synced, oldest first.
    pub(super) dirty: Vec<Option<InodeId>>,
}

/// All files, names and directories of a model disk.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelDisk {
    /// Tells this disk's files from those of another disk. A fork keeps it, as a snapshot of a block device does.
    pub(super) id: u64,
    pub(super) inodes: BTreeMap<InodeId, ModelInode>,
    /// The directory entries by their full paths. An unlinked name stays here as long as a power cut could bring it
    /// back.
    pub(super) names: BTreeMap<PathBuf, ModelDirEntry>,
    /// The directories that exist. Creating a directory is durable at once.
    pub(super) directories: BTreeSet<PathBuf>,
    /// The id of the inode that was created last.
    next_inode: InodeId,
}

impl ModelInode {
    /// Creates a file whose content is already durable.
    pub(super) fn durable_with(bytes: Vec<u8>) -> Self {
        let bytes = ModelFileContent::from(bytes);
        Self { cached: bytes.clone(), durable: bytes, ..Self::default() }
    }

    /// Replaces the content, on the disk and in the cache. Bad sectors stay bad, and open files stay open.
    pub(super) fn replace(&mut self, bytes: Vec<u8>) {
        let unreadable = std::mem::take(&mut self.unreadable);
        let open = self.open.clone();
        *self = Self { unreadable, open, ..Self::durable_with(bytes) };
    }

    /// Writes `bytes` at `offset` in the cache, extending the file if necessary.
    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        if bytes.is_empty() {
            return;
        }

        let end = offset + bytes.len();
        self.cached.grow(end);
        self.dirty_length |= end > self.durable.len();

        // Each sector whose content changes becomes dirty, with one more version.
        let first = (offset / SECTOR_BYTES) as u64;
        let last = ((end - 1) / SECTOR_BYTES) as u64;
        for sector in first..=last {
            let sector_start = sector as usize * SECTOR_BYTES;
            let part_start = offset.max(sector_start);
            let part_end = end.min(sector_start + SECTOR_BYTES);

            let has_changed = self.cached.put(part_start, &bytes[part_start - offset..part_end - offset]);
            if has_changed {
                let version = self.cached.sector(sector);
                self.dirty.entry(sector).or_insert_with(|| Vec::with_capacity(1)).push(version);
                self.lost.remove(&sector);
            }
        }

        // Writeback covers whole pages, so the lost sectors of the written pages get another chance.
        let first_page = first / SECTORS_PER_PAGE;
        let last_page = last / SECTORS_PER_PAGE;
        self.mark_lost_sectors_dirty(first_page * SECTORS_PER_PAGE, (last_page + 1) * SECTORS_PER_PAGE);
    }

    /// Makes the lost sectors in `from..to` dirty again.
    fn mark_lost_sectors_dirty(&mut self, from: u64, to: u64) {
        let again: Vec<u64> = self.lost.range(from..to).copied().collect();
        for sector in again {
            self.lost.remove(&sector);
            self.dirty.entry(sector).or_default().push(self.cached.sector(sector));
        }
    }

    /// Writes the length and all dirty sectors to the disk. Lost sectors stay lost, because the cache believes them to
    /// be clean.
    pub(super) fn sync(&mut self) {
        if self.dirty_length {
            self.persist_length();
        }
        self.dirty_length = false;

        for sector in std::mem::take(&mut self.dirty).into_keys() {
            self.durable.put_sector(sector, &self.cached.sector(sector));
        }
    }

    /// Models a failed sync, which marks everything clean. `reaches` is called for an unsynced length and then for each
    /// dirty sector, and returns whether that item reaches the disk.
    pub(super) fn fail_sync_and_mark_clean(&mut self, mut reaches: impl FnMut() -> bool) {
        if self.dirty_length && reaches() {
            self.persist_length();
        }
        self.dirty_length = false;

        for sector in std::mem::take(&mut self.dirty).into_keys() {
            if reaches() {
                self.durable.put_sector(sector, &self.cached.sector(sector));
            } else {
                self.lost.insert(sector);
            }
        }
    }

    /// Models a sync that reports success, but persists only the sectors for which `reaches` returns `true`.
    pub(super) fn sync_only_some_sectors(&mut self, mut reaches: impl FnMut() -> bool) {
        let dropped: Vec<u64> = self.dirty.keys().copied().filter(|_| !reaches()).collect();
        let before: Vec<Sector> = dropped.iter().map(|sector| self.durable.sector(*sector)).collect();

        // Sync everything, and then put the old bytes of the dropped sectors back on the disk.
        self.sync();
        for (sector, bytes) in dropped.into_iter().zip(before) {
            self.write_behind_cache(sector, &bytes);
        }
    }

    /// Writes `bytes` to `sector` on the disk only. Unless the sector is dirty, it becomes lost.
    fn write_behind_cache(&mut self, sector: u64, bytes: &Sector) {
        self.persist_sector(sector, bytes);
        if !self.dirty.contains_key(&sector) {
            self.lost.insert(sector);
        }
    }

    /// Flips a bit on the disk only, and returns whether the bit exists. Readers do not see the change until the page
    /// is evicted.
    pub(super) fn flip_bit_behind_cache(&mut self, byte: usize, bit: u8) -> bool {
        let sector = (byte / SECTOR_BYTES) as u64;
        let mut bytes = self.durable.sector(sector);
        if byte >= self.durable.len() {
            return false;
        }

        bytes[byte % SECTOR_BYTES] ^= 1 << (bit % 8);
        self.write_behind_cache(sector, &bytes);
        true
    }

    /// Evicts clean pages, so that lost sectors show what the disk holds.
    pub(super) fn evict(&mut self) {
        for sector in std::mem::take(&mut self.lost) {
            self.cached.put_sector(sector, &self.durable.sector(sector));
        }
    }

    /// Returns the bytes that readers see and the disk does not hold. The result is the dirty and lost sectors joined
    /// together, trimmed to run from the first differing byte to the last.
    pub(super) fn only_unsynced_bytes(&self) -> Vec<u8> {
        let sectors: BTreeSet<u64> = self.dirty.keys().chain(&self.lost).copied().collect();
        let mut cached = Vec::new();
        let mut durable = Vec::new();
        for sector in sectors {
            cached.extend_from_slice(&self.cached.sector(sector));
            durable.extend_from_slice(&self.durable.sector(sector));
        }

        cached[differing_range(&cached, &durable)].to_vec()
    }

    /// Returns whether the cache may show any sector that the disk does not hold.
    pub(super) fn has_unsynced(&self) -> bool {
        !self.dirty.is_empty() || !self.lost.is_empty()
    }

    /// Returns whether any handle has this file open.
    fn is_open(&self) -> bool {
        Arc::strong_count(&self.open) > 1
    }

    /// Makes the cached length durable. The added bytes are zeros until their sectors are persisted.
    pub(super) fn persist_length(&mut self) {
        self.durable.grow(self.cached.len());
    }

    /// Writes `bytes` to `sector` on the disk, as far as the sector lies within the durable length.
    pub(super) fn persist_sector(&mut self, sector: u64, bytes: &Sector) {
        self.durable.put_sector(sector, bytes);
    }

    /// Drops the cache, so that only the durable content remains.
    pub(super) fn drop_cache(&mut self) {
        self.cached = self.durable.clone();
        self.dirty.clear();
        self.dirty_length = false;
        self.lost.clear();
    }

    /// Returns whether a read of `length` bytes at `offset` includes a bad sector.
    pub(super) fn touches_unreadable(&self, offset: u64, length: usize) -> bool {
        if length == 0 {
            return false;
        }

        let first = offset / SECTOR_BYTES as u64;
        let last = (offset + length as u64 - 1) / SECTOR_BYTES as u64;
        self.unreadable.range(first..=last).next().is_some()
    }
}

impl ModelDirEntry {
    /// Points the name at another inode in the cache, or unlinks it if `to` is `None`.
    fn set(&mut self, to: Option<InodeId>) {
        self.current = to;
        self.dirty.push(to);
    }

    /// Makes the current value of the name durable, if the name is dirty.
    fn sync(&mut self) {
        // A change that a failed sync has dropped counts as clean, and so is not written by this sync either.
        if !self.dirty.is_empty() {
            self.durable = self.current;
            self.dirty.clear();
        }
    }

    /// Yields every inode to which this name may lead after a power cut.
    pub(super) fn possible_inodes_after_power_cut(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.dirty.iter().copied().chain([self.durable]).flatten()
    }
}

impl ModelDisk {
    /// Creates an empty file at `path`, and returns its inode. The name is not durable yet.
    pub(super) fn create(&mut self, path: &Path) -> InodeId {
        self.next_inode += 1;
        self.inodes.insert(self.next_inode, ModelInode::default());
        self.names.entry(path.to_path_buf()).or_default().set(Some(self.next_inode));
        self.next_inode
    }

    /// Creates a file at `path` whose name and content are durable at once.
    pub(super) fn put(&mut self, path: &Path, bytes: Vec<u8>) {
        self.next_inode += 1;
        self.inodes.insert(self.next_inode, ModelInode::durable_with(bytes));
        let inode = Some(self.next_inode);
        self.names
            .insert(path.to_path_buf(), ModelDirEntry { current: inode, durable: inode, dirty: Vec::new() });
    }

    /// Returns the inode that readers find at `path`, if any.
    pub(super) fn find(&self, path: &Path) -> Option<InodeId> {
        self.names.get(path)?.current
    }

    /// Returns the file that readers find at `path`, for modification.
    pub(super) fn inode_at_mut(&mut self, path: &Path) -> Option<&mut ModelInode> {
        let id = self.find(path)?;
        self.inodes.get_mut(&id)
    }

    /// Renames a file in the cache. A power cut may keep or lose the changes to the two names independently.
    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        let inode = self.find(from);
        self.unlink(from);
        self.names.entry(to.to_path_buf()).or_default().set(inode);
    }

    /// Gives the file at `from` the additional name `to`. Returns whether the file exists.
    pub(super) fn link(&mut self, from: &Path, to: &Path) -> bool {
        let inode = self.find(from);
        if inode.is_some() {
            self.names.entry(to.to_path_buf()).or_default().set(inode);
        }
        inode.is_some()
    }

    /// Removes the name `path` in the cache. Returns whether the name existed.
    pub(super) fn unlink(&mut self, path: &Path) -> bool {
        match self.names.get_mut(path) {
            Some(name) if name.current.is_some() => {
                name.set(None);
                true
            }
            Some(_) | None => false,
        }
    }

    /// Makes all names in `directory` durable, and forgets the names and files that can no longer come back.
    pub(super) fn sync_directory(&mut self, directory: &Path) {
        self.names_in(directory).for_each(ModelDirEntry::sync);
        self.drop_dead_names();
        self.drop_dead_files();
    }

    /// Models a sync of the file `id` in which one write is misdirected. One dirty sector lands at another offset or in
    /// another file, and its own place keeps the old bytes.
    pub(super) fn sync_misdirected(&mut self, id: InodeId, random: &mut SplitMix64) {
        // Choose the file that receives the stray write, and the sector that strays.
        let all_files: Vec<InodeId> = self.inodes.keys().copied().collect();
        let target = if random.one_in(2) { id } else { pick_at_random(&all_files, random).unwrap_or(id) };
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        let dirty: Vec<u64> = inode.dirty.keys().copied().collect();
        let Some(stray) = pick_at_random(&dirty, random) else { return inode.sync() };

        // Sync the file, but leave the old bytes in the stray sector's place.
        let before = inode.durable.sector(stray);
        let bytes = inode.cached.sector(stray);
        inode.sync();
        inode.write_behind_cache(stray, &before);

        // Overwrite a random sector of the target with the stray bytes.
        if let Some(other) = self.inodes.get_mut(&target) {
            let sectors = (other.durable.len() / SECTOR_BYTES) as u64;
            let landing = random.below(sectors.max(1));
            if sectors > 0 && (target, landing) != (id, stray) {
                other.write_behind_cache(landing, &bytes);
            }
        }
    }

    /// Models a failed directory sync, which marks all names clean. `reaches` is called for each dirty name, and
    /// returns whether its change reaches the disk.
    pub(super) fn fail_directory_sync_and_mark_clean(
        &mut self,
        directory: &Path,
        mut reaches: impl FnMut() -> bool,
    ) {
        for name in self.names_in(directory) {
            if !name.dirty.is_empty() && reaches() {
                name.durable = name.current;
            }
            name.dirty.clear();
        }
    }

    /// Yields the entries directly inside `directory`.
    fn names_in<'a>(&'a mut self, directory: &'a Path) -> impl Iterator<Item = &'a mut ModelDirEntry> {
        self.names.iter_mut().filter(move |(path, _)| path.parent() == Some(directory)).map(|(_, name)| name)
    }

    /// Removes names that refer to no inode, now or after any crash.
    fn drop_dead_names(&mut self) {
        self.names.retain(|_, name| {
            name.current.is_some() || name.possible_inodes_after_power_cut().next().is_some()
        });
    }

    /// Removes inodes that are not open and that no name refers to, now or after any crash.
    fn drop_dead_files(&mut self) {
        let named: BTreeSet<InodeId> = self
            .names
            .values()
            .flat_map(|name| name.possible_inodes_after_power_cut().chain(name.current))
            .collect();
        self.inodes.retain(|id, inode| named.contains(id) || inode.is_open());
    }

    /// Returns the total size in bytes of all files that have a name or are still open.
    pub(super) fn used(&self) -> u64 {
        let named: BTreeSet<InodeId> = self.names.values().filter_map(|name| name.current).collect();
        let inodes = self.inodes.iter();
        let live = inodes.filter(|(id, inode)| named.contains(id) || inode.is_open());
        live.map(|(_, inode)| inode.cached.len() as u64).sum()
    }

    /// Returns a hash of all names and their cached, durable and dirty content. Inode numbers do not affect the hash.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();

        // Each part is prefixed with its length, so that different sequences of parts hash differently.
        let mut part = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(bytes);
        };

        for (path, name) in &self.names {
            part(path.as_os_str().as_encoded_bytes());
            for inode in [name.current, name.durable].into_iter().chain(name.dirty.iter().copied()) {
                let Some(inode) = inode.and_then(|inode| self.inodes.get(&inode)) else {
                    part(b"none");
                    continue;
                };

                part(&inode.cached.fingerprint());
                part(&inode.durable.fingerprint());
                part(&[u8::from(inode.dirty_length)]);
                for (sector, versions) in &inode.dirty {
                    part(&sector.to_le_bytes());
                    for version in versions.iter() {
                        part(version);
                    }
                }
            }
        }

        *hasher.finalize().as_bytes()
    }

    /// Simulates a reboot: only the durable state remains.
    pub(super) fn drop_cache(&mut self) {
        for name in self.names.values_mut() {
            name.current = name.durable;
            name.dirty.clear();
        }
        self.names.retain(|_, name| name.current.is_some());

        let linked: BTreeSet<InodeId> = self.names.values().filter_map(|name| name.current).collect();
        self.inodes.retain(|inode, _| linked.contains(inode));
        self.inodes.values_mut().for_each(ModelInode::drop_cache);
    }

    /// Evicts each file's clean pages with probability 1/2.
    pub(super) fn evict_some(&mut self, random: &mut SplitMix64) {
        for inode in self.inodes.values_mut() {
            if random.one_in(2) {
                inode.evict();
            }
        }
    }
}

/// Returns the range from the first to the last byte in which two equally long runs of sectors differ. The simulator
/// calls this after every sync, so equal bytes are skipped a block at a time.
fn differing_range(one: &[u8], other: &[u8]) -> Range<usize> {
    const BLOCK: usize = 32;

    let blocks = || one.as_chunks::<BLOCK>().0.iter().zip(other.as_chunks::<BLOCK>().0);
    let Some(first) = blocks().position(|(a, b)| a != b) else { return 0..0 };
    let Some(last) = blocks().rposition(|(a, b)| a != b) else { return 0..0 };

    // Narrow the range from whole blocks to bytes.
    let mut start = first * BLOCK;
    let mut end = (last + 1) * BLOCK;
    while one[start] == other[start] {
        start += 1;
    }
    while one[end - 1] == other[end - 1] {
        end -= 1;
    }
    start..end
}

/// Returns a random element of `from`. If `from` is empty, returns `None` without drawing a number.
fn pick_at_random<T: Copy>(from: &[T], random: &mut SplitMix64) -> Option<T> {
    from.get(random.below(from.len() as u64) as usize).copied()
}
