//! The disk and its page cache: a durable and a cached image of every file and every name, and the dirty sectors and names, each
//! of which a power cut may keep or lose independently.
//!
//! A dirty sector keeps every version since the last sync, because writeback may have stopped at any of them. After a failed
//! sync, sectors are *lost*: the cache shows the new bytes and marks them clean, while the disk holds the old ones. A later write
//! to the same page makes them dirty again, as in a real page cache.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::image::ModelFileContent;
use crate::random::SplitMix64;

/// Bytes that a disk writes whole or not at all.
pub const SECTOR_BYTES: usize = 512;
/// Sectors that the page cache writes back together.
const SECTORS_PER_PAGE: u64 = 8;

pub(super) type InodeId = u64;
pub(super) type Sector = [u8; SECTOR_BYTES];

/// One file, whatever its names.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelInode {
    /// What readers see.
    pub(super) cached: ModelFileContent,
    /// What survives a power cut if nothing else does.
    pub(super) durable: ModelFileContent,
    /// Written and not synced: every version since then, oldest first, never empty.
    pub(super) dirty: BTreeMap<u64, Vec<Sector>>,
    /// The length in the cache is not on the disk yet.
    pub(super) dirty_length: bool,
    /// Sectors that are clean in the cache but differ from the disk.
    lost: BTreeSet<u64>,
    /// Reading these is an error.
    pub(super) unreadable: BTreeSet<u64>,
    /// Each open file holds a clone, so the reference count shows whether the inode is open.
    pub(super) open: Arc<()>,
}

/// A directory entry: the inode it refers to, in the cache and on the disk.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelDirEntry {
    pub(super) current: Option<InodeId>,
    pub(super) durable: Option<InodeId>,
    /// Not synced: every change since then, oldest first.
    pub(super) dirty: Vec<Option<InodeId>>,
}

/// All files and names.
#[derive(Clone, Debug, Default)]
pub(super) struct ModelDisk {
    pub(super) inodes: BTreeMap<InodeId, ModelInode>,
    pub(super) names: BTreeMap<PathBuf, ModelDirEntry>,
    pub(super) directories: BTreeSet<PathBuf>,
    next_inode: InodeId,
}

impl ModelInode {
    /// A file that is on the disk already.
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

    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        if bytes.is_empty() {
            return;
        }
        let end = offset + bytes.len();
        self.cached.grow(end);
        self.dirty_length |= end > self.durable.len();
        let first = (offset / SECTOR_BYTES) as u64;
        let last = ((end - 1) / SECTOR_BYTES) as u64;
        for sector in first..=last {
            let start = offset.max(sector as usize * SECTOR_BYTES);
            let part = &bytes[start - offset..end.min((sector as usize + 1) * SECTOR_BYTES) - offset];
            if self.cached.put(start, part) {
                let version = self.cached.sector(sector);
                self.dirty.entry(sector).or_insert_with(|| Vec::with_capacity(1)).push(version);
                self.lost.remove(&sector);
            }
        }
        self.mark_lost_sectors_dirty(
            first / SECTORS_PER_PAGE * SECTORS_PER_PAGE,
            (last / SECTORS_PER_PAGE + 1) * SECTORS_PER_PAGE,
        );
    }

    fn mark_lost_sectors_dirty(&mut self, from: u64, to: u64) {
        let again: Vec<u64> = self.lost.range(from..to).copied().collect();
        for sector in again {
            self.lost.remove(&sector);
            self.dirty.entry(sector).or_default().push(self.cached.sector(sector));
        }
    }

    /// Everything dirty reaches the disk. What is lost stays lost: the cache thinks it clean.
    pub(super) fn sync(&mut self) {
        if std::mem::take(&mut self.dirty_length) {
            self.persist_length();
        }
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            self.durable.put_sector(sector, &self.cached.sector(sector));
        }
    }

    /// A sync that fails and marks everything clean. Each sector reaches the disk or not as `reaches` says.
    pub(super) fn fail_sync_and_mark_clean(&mut self, mut reaches: impl FnMut() -> bool) {
        if std::mem::take(&mut self.dirty_length) && reaches() {
            self.persist_length();
        }
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            if reaches() {
                self.durable.put_sector(sector, &self.cached.sector(sector));
            } else {
                self.lost.insert(sector);
            }
        }
    }

    /// A sync that reports success but persists only the sectors for which `reaches` returns true.
    pub(super) fn sync_only_some_sectors(&mut self, mut reaches: impl FnMut() -> bool) {
        let dropped: Vec<u64> = self.dirty.keys().copied().filter(|_| !reaches()).collect();
        let before: Vec<Sector> = dropped.iter().map(|sector| self.durable.sector(*sector)).collect();
        self.sync();
        for (sector, bytes) in dropped.into_iter().zip(before) {
            self.write_behind_cache(sector, &bytes);
        }
    }

    /// Puts `bytes` at `sector` on the disk only, bypassing the cache.
    fn write_behind_cache(&mut self, sector: u64, bytes: &Sector) {
        self.persist_sector(sector, bytes);
        if !self.dirty.contains_key(&sector) {
            self.lost.insert(sector);
        }
    }

    /// Flips a bit on the disk. Readers do not see it until the page is evicted.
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

    /// What readers see and the disk does not hold, from the first such byte to the last.
    pub(super) fn only_unsynced_bytes(&self) -> Vec<u8> {
        let sectors: BTreeSet<u64> = self.dirty.keys().chain(&self.lost).copied().collect();
        let mut seen = Vec::new();
        let mut held = Vec::new();
        for sector in sectors {
            seen.extend_from_slice(&self.cached.sector(sector));
            held.extend_from_slice(&self.durable.sector(sector));
        }
        seen[differing_range(&seen, &held)].to_vec()
    }

    /// Whether the cache may show anything that the disk does not hold.
    pub(super) fn has_unsynced(&self) -> bool {
        !self.dirty.is_empty() || !self.lost.is_empty()
    }

    pub(super) fn persist_length(&mut self) {
        self.durable.grow(self.cached.len());
    }

    pub(super) fn persist_sector(&mut self, sector: u64, bytes: &Sector) {
        self.durable.put_sector(sector, bytes);
    }

    /// Drops the cache: only the durable content remains.
    pub(super) fn drop_cache(&mut self) {
        self.cached = self.durable.clone();
        self.dirty.clear();
        self.dirty_length = false;
        self.lost.clear();
    }

    pub(super) fn touches_unreadable(&self, offset: u64, length: usize) -> bool {
        let sector = SECTOR_BYTES as u64;
        length > 0
            && self.unreadable.range(offset / sector..=(offset + length as u64 - 1) / sector).next().is_some()
    }
}

impl ModelDirEntry {
    fn set(&mut self, to: Option<InodeId>) {
        self.current = to;
        self.dirty.push(to);
    }

    fn sync(&mut self) {
        // A change that a failed sync dropped is clean, and so not written now either.
        if !self.dirty.is_empty() {
            self.durable = self.current;
            self.dirty.clear();
        }
    }

    /// Every inode this name may lead to after a power cut.
    pub(super) fn possible_inodes_after_power_cut(&self) -> impl Iterator<Item = InodeId> + '_ {
        self.dirty.iter().copied().chain([self.durable]).flatten()
    }
}

impl ModelDisk {
    pub(super) fn create(&mut self, path: &Path) -> InodeId {
        self.next_inode += 1;
        self.inodes.insert(self.next_inode, ModelInode::default());
        self.names.entry(path.to_path_buf()).or_default().set(Some(self.next_inode));
        self.next_inode
    }

    /// Puts a file there as if it had always been there.
    pub(super) fn put(&mut self, path: &Path, bytes: Vec<u8>) {
        self.next_inode += 1;
        self.inodes.insert(self.next_inode, ModelInode::durable_with(bytes));
        let inode = Some(self.next_inode);
        self.names
            .insert(path.to_path_buf(), ModelDirEntry { current: inode, durable: inode, dirty: Vec::new() });
    }

    pub(super) fn find(&self, path: &Path) -> Option<InodeId> {
        self.names.get(path)?.current
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) {
        let inode = self.find(from);
        self.unlink(from);
        self.names.entry(to.to_path_buf()).or_default().set(inode);
    }

    pub(super) fn link(&mut self, from: &Path, to: &Path) -> bool {
        let inode = self.find(from);
        if inode.is_some() {
            self.names.entry(to.to_path_buf()).or_default().set(inode);
        }
        inode.is_some()
    }

    pub(super) fn unlink(&mut self, path: &Path) -> bool {
        match self.names.get_mut(path) {
            Some(name) if name.current.is_some() => {
                name.set(None);
                true
            }
            Some(_) | None => false,
        }
    }

    pub(super) fn sync_directory(&mut self, directory: &Path) {
        self.names_in(directory).for_each(ModelDirEntry::sync);
        self.drop_dead_names();
        self.drop_dead_files();
    }

    /// A sync with one misdirected write: one sector lands at another offset or in another file.
    pub(super) fn sync_misdirected(&mut self, id: InodeId, random: &mut SplitMix64) {
        let whole: Vec<InodeId> = self.inodes.keys().copied().collect();
        let target = if random.one_in(2) { id } else { pick_at_random(&whole, random).unwrap_or(id) };
        let Some(inode) = self.inodes.get_mut(&id) else { return };
        let dirty: Vec<u64> = inode.dirty.keys().copied().collect();
        let Some(stray) = pick_at_random(&dirty, random) else { return inode.sync() };
        let before = inode.durable.sector(stray);
        let bytes = inode.cached.sector(stray);
        inode.sync();
        inode.write_behind_cache(stray, &before);
        if let Some(other) = self.inodes.get_mut(&target) {
            let sectors = (other.durable.len() / SECTOR_BYTES) as u64;
            let there = random.below(sectors.max(1));
            if sectors > 0 && (target, there) != (id, stray) {
                other.write_behind_cache(there, &bytes);
            }
        }
    }

    /// A directory sync that fails: each change reaches the disk or not, and all count as clean afterwards.
    pub(super) fn fail_directory_sync_and_mark_clean(
        &mut self,
        directory: &Path,
        mut reaches: impl FnMut() -> bool,
    ) {
        for name in self.names_in(directory) {
            if !std::mem::take(&mut name.dirty).is_empty() && reaches() {
                name.durable = name.current;
            }
        }
    }

    fn names_in<'a>(&'a mut self, directory: &'a Path) -> impl Iterator<Item = &'a mut ModelDirEntry> {
        let inside = move |(path, name)| (Path::parent(path) == Some(directory)).then_some(name);
        self.names.iter_mut().map(|(path, name)| (path.as_path(), name)).filter_map(inside)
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
        self.inodes.retain(|id, inode| named.contains(id) || Arc::strong_count(&inode.open) > 1);
    }

    /// Bytes of all files that have a name, or are still open.
    pub(super) fn used(&self) -> u64 {
        let named: BTreeSet<InodeId> = self.names.values().filter_map(|name| name.current).collect();
        let inodes = self.inodes.iter();
        let live = inodes.filter(|(id, inode)| named.contains(id) || Arc::strong_count(&inode.open) > 1);
        live.map(|(_, inode)| inode.cached.len() as u64).sum()
    }

    /// Equal for disks that differ in nothing but inode numbers.
    pub(super) fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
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
        self.inodes.values_mut().filter(|_| random.one_in(2)).for_each(ModelInode::evict);
    }
}

/// The range from the first to the last byte in which two runs of sectors differ. The simulator calls this after every sync, so
/// equal bytes are skipped a block at a time.
fn differing_range(one: &[u8], other: &[u8]) -> Range<usize> {
    const BLOCK: usize = 32;
    let blocks = || one.as_chunks::<BLOCK>().0.iter().zip(other.as_chunks::<BLOCK>().0);
    let (Some(first), Some(last)) = (blocks().position(|(a, b)| a != b), blocks().rposition(|(a, b)| a != b))
    else {
        return 0..0;
    };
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

fn pick_at_random<T: Copy>(from: &[T], random: &mut SplitMix64) -> Option<T> {
    from.get(random.below(from.len() as u64) as usize).copied()
}
