//! Power cuts: the possible outcomes for a disk in a given state, enumerated if they are few, sampled by a seed if they are many.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::disk::{InodeId, ModelDisk, SECTOR_BYTES};
use crate::random::SplitMix64;

/// What a power cut does with what was not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PowerCutEffect {
    /// All of it is gone.
    LoseAll,
    /// All of it is there.
    KeepAll,
    /// Each sector, length and name is kept or lost independently, by this seed.
    Some(u64),
    /// As `Some`, and a sector may be torn: its front new, the rest old.
    Torn(u64),
}

/// One unsynced item that a power cut may keep or lose.
#[derive(Clone, Debug)]
enum UnsyncedItem {
    Length(InodeId),
    Sector(InodeId, u64),
    DirEntry(PathBuf),
}

/// All unsynced items, each with its number of possible outcomes.
pub(super) struct UnsyncedItems(Vec<(UnsyncedItem, u64)>);

impl UnsyncedItems {
    /// The unsynced items of `disk`. The content of a file that can only have a `tmp-` name is left out: it is never read after a
    /// crash.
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
            let sectors = inode.dirty.iter();
            items
                .extend(sectors.map(|(sector, versions)| {
                    (UnsyncedItem::Sector(id, *sector), 1 + versions.len() as u64)
                }));
        }
        Self(items)
    }

    /// How many outcomes there are; saturates.
    pub(super) fn power_cut_outcome_count(&self) -> u64 {
        self.0.iter().fold(1, |product, (_, choices)| product.saturating_mul(*choices))
    }

    /// Outcome `number` of [`UnsyncedItems::power_cut_outcome_count`]: 0 loses everything, the last keeps everything.
    pub(super) fn disk_for_power_cut_outcome(&self, disk: &ModelDisk, mut number: u64) -> ModelDisk {
        self.apply_choices(disk, |choices| {
            let choice = number % choices;
            number /= choices;
            (choice, SECTOR_BYTES)
        })
    }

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

    /// `choose` gets the number of choices and gives one, and how many bytes of a sector got through.
    fn apply_choices(&self, disk: &ModelDisk, mut choose: impl FnMut(u64) -> (u64, usize)) -> ModelDisk {
        let mut after = disk.clone();
        for (item, choices) in &self.0 {
            let (choice, bytes) = choose(*choices);
            let Some(kept) = choice.checked_sub(1).map(|kept| kept as usize) else { continue };
            match item {
                UnsyncedItem::DirEntry(path) => {
                    if let Some(name) = after.names.get_mut(path) {
                        name.durable = name.dirty.get(kept).copied().unwrap_or(name.durable);
                    }
                }
                UnsyncedItem::Length(id) => {
                    if let Some(inode) = after.inodes.get_mut(id) {
                        inode.persist_length();
                    }
                }
                UnsyncedItem::Sector(id, sector) => {
                    let Some(inode) = after.inodes.get_mut(id) else { continue };
                    let Some(new) = inode.dirty.get(sector).and_then(|versions| versions.get(kept)) else {
                        continue;
                    };
                    let mut written = inode.durable.sector(*sector);
                    written[..bytes].copy_from_slice(&new[..bytes]);
                    inode.persist_sector(*sector, &written);
                }
            }
        }
        after.drop_cache();
        after
    }
}

/// Inodes that a name other than `tmp-…` may lead to after a cut.
fn inodes_reachable_after_cut(disk: &ModelDisk) -> BTreeSet<InodeId> {
    let temporary = |path: &PathBuf| {
        path.file_name().and_then(|name| name.to_str()).is_some_and(|name| name.starts_with("tmp-"))
    };
    disk.names
        .iter()
        .filter(|(path, _)| !temporary(path))
        .flat_map(|(_, name)| name.possible_inodes_after_power_cut())
        .collect()
}
