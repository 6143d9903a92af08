//! Computes the states in which a power cut can leave a model disk.
//!
//! Every unsynced *item* (a sector, a file's length, or a directory entry) survives or is lost independently. An item
//! that was changed `n` times since its last sync has `n + 1` *choices*: choice 0 is its durable state, and choice `k`
//! is its `k`-th change. An *outcome* of the power cut is one choice for every item.
//!
//! For example, a sector that was written twice and one unsynced new name give 3 × 2 = 6 outcomes. Tests enumerate the
//! outcomes if there are few, and sample them by a seed if there are many.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::disk::{InodeId, ModelDisk, SECTOR_BYTES};
use crate::random::SplitMix64;

/// What a power cut does with the changes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCutEffect {
    /// All unsynced changes are lost.
    LoseAll,
    /// All unsynced changes survive.
    KeepAll,
    /// Each sector, length and name survives or is lost independently, as this seed decides.
    Some(u64),
    /// Like `Some`, but a sector may also be torn, with new bytes at its front and old bytes after them.
    Torn(u64),
}

/// One unsynced item that a power cut may keep or lose.
#[derive(Clone, Debug)]
enum UnsyncedItem {
    /// The length of a file that has grown.
    Length(InodeId),
    /// A sector of a file, by its number.
    Sector(InodeId, u64),
    /// A name that was created, replaced or unlinked.
    DirEntry(PathBuf),
}

impl UnsyncedItem {
    /// Makes one of this item's unsynced changes durable on `disk`. `change` counts from 0 for the oldest. Of a
    /// sector, only the first `sector_bytes` are written.
    fn make_durable(&self, disk: &mut ModelDisk, change: usize, sector_bytes: usize) {
        match self {
            Self::DirEntry(path) => {
                let Some(name) = disk.names.get_mut(path) else { return };
                name.durable = name.dirty.get(change).copied().unwrap_or(name.durable);
            }
            Self::Length(id) => {
                let Some(inode) = disk.inodes.get_mut(id) else { return };
                inode.persist_length();
            }
            Self::Sector(id, sector) => {
                let Some(inode) = disk.inodes.get_mut(id) else { return };
                let Some(versions) = inode.dirty.get(sector) else { return };
                let Some(new) = versions.get(change) else { return };

                let mut written = inode.durable.sector(*sector);
                written[..sector_bytes].copy_from_slice(&new[..sector_bytes]);
                inode.persist_sector(*sector, &written);
            }
        }
    }
}

/// All unsynced items of a disk, each with its number of choices.
pub(super) struct UnsyncedItems(Vec<(UnsyncedItem, u64)>);

impl UnsyncedItems {
    /// Collects the unsynced items of `disk`. The content of a file that can only have a `tmp-` name is left out,
    /// because it is never read after a crash.
    pub(super) fn of(disk: &ModelDisk) -> Self {
        let mut items = Vec::new();
        for (path, name) in &disk.names {
            if !name.dirty.is_empty() {
                items.push((UnsyncedItem::DirEntry(path.clone()), 1 + name.dirty.len() as u64));
            }
        }

        for id in inodes_reachable_after_cut(disk) {
            let Some(inode) = disk.inodes.get(&id) else { continue };
            if inode.dirty_length {
                items.push((UnsyncedItem::Length(id), 2));
            }
            for (sector, versions) in &inode.dirty {
                items.push((UnsyncedItem::Sector(id, *sector), 1 + versions.len() as u64));
            }
        }

        Self(items)
    }

    /// Returns the number of outcomes, saturating at `u64::MAX`.
    pub(super) fn power_cut_outcome_count(&self) -> u64 {
        self.0.iter().fold(1, |product, (_, choices)| product.saturating_mul(*choices))
    }

    /// Returns the disk after outcome `number`, which is below [`UnsyncedItems::power_cut_outcome_count`]. Outcome 0
    /// loses everything, and the last outcome keeps everything.
    pub(super) fn disk_for_power_cut_outcome(&self, disk: &ModelDisk, mut number: u64) -> ModelDisk {
        // Read `number` in a mixed radix, with one digit for each item.
        self.apply_choices(disk, |choices| {
            let choice = number % choices;
            number /= choices;
            (choice, SECTOR_BYTES)
        })
    }

    /// Returns the disk after a power cut whose choices `cut` makes.
    pub(super) fn disk_after_power_cut(&self, disk: &ModelDisk, cut: PowerCutEffect) -> ModelDisk {
        match cut {
            PowerCutEffect::LoseAll => self.apply_choices(disk, |_| (0, SECTOR_BYTES)),
            PowerCutEffect::KeepAll => self.apply_choices(disk, |choices| (choices - 1, SECTOR_BYTES)),
            PowerCutEffect::Some(seed) => {
                let mut random = SplitMix64(seed);
                self.apply_choices(disk, |choices| (random.below(choices), SECTOR_BYTES))
            }
            PowerCutEffect::Torn(seed) => {
                let mut random = SplitMix64(seed);
                self.apply_choices(disk, |choices| {
                    let whole = random.one_in(2);
                    let bytes = if whole { SECTOR_BYTES } else { random.below(SECTOR_BYTES as u64) as usize };
                    (random.below(choices), bytes)
                })
            }
        }
    }

    /// Returns the disk after a power cut, calling `choose` once for each item. `choose` is given the item's number of
    /// choices. It returns the choice, and the number of leading bytes that reach the disk if the item is a sector.
    fn apply_choices(&self, disk: &ModelDisk, mut choose: impl FnMut(u64) -> (u64, usize)) -> ModelDisk {
        let mut after = disk.clone();

        // Choice 0 leaves the durable state as it is. Any other choice makes one of the changes durable.
        for (item, choices) in &self.0 {
            let (choice, sector_bytes) = choose(*choices);
            if choice > 0 {
                item.make_durable(&mut after, (choice - 1) as usize, sector_bytes);
            }
        }

        after.drop_cache();
        after
    }
}

/// Returns the inodes to which a name other than `tmp-…` may lead after a power cut.
fn inodes_reachable_after_cut(disk: &ModelDisk) -> BTreeSet<InodeId> {
    disk.names
        .iter()
        .filter(|(path, _)| !is_temporary(path))
        .flat_map(|(_, name)| name.possible_inodes_after_power_cut())
        .collect()
}

/// Returns whether `path` names a temporary file.
fn is_temporary(path: &Path) -> bool {
    path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("tmp-"))
}
