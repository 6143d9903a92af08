//! The layers of a map that is larger than memory: a log-structured merge tree (LSM).
//!
//! From newest to oldest, they are the tree, the frozen tree while a snapshot writes it to a table, and the tables. Each layer has
//! pairs and tombstones, and the newest layer that has a key decides. [TTLs](super::store::ttl) have key spaces of their own in
//! each layer. A map that fits in memory is its tree alone, and has no
//! [`StorageLayers`].
//!
//! The layers are no replicated state: members with different layers have the same pairs, outcomes and digest. A read of a table
//! may fail, and **an error is never an absence**. With [`DiskWaitPolicy::Cached`], which a map has unless it was made
//! [`clone_allowing_blocking_reads`](StateMachine::clone_allowing_blocking_reads), no read touches a file.

mod clear;
mod lookup;
mod scan;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::table::{
    DiskWaitPolicy, KeySpace, RECORD_OVERHEAD_BYTES, Table, TableError, TableFormat, TableName, TablePart,
    TableRecord,
};

pub(super) use self::lookup::FoundPair;
pub(super) use self::scan::{LayeredSpace, MergedScan};
use super::machine::StateMachine;
use super::store::pairs::PairStore;
use super::store::tree::PairTree;
use super::store::ttl::{FLOOR_OF_EMPTY_QUEUE, TtlLayer};

/// The result of anything that may read a table.
pub type ReadResult<T> = Result<T, TableError>;

/// What a map has besides the pairs of its tree.
#[derive(Clone, Debug)]
pub(super) struct StorageLayers {
    /// The tombstones of the newest layer, as pairs without a value.
    tombstones: PairTree,
    /// The memory of the newest layer, counted as the quota counts pairs.
    tree_bytes: u64,
    /// What a restart would read from tables again for that layer, counted in keys of a clear.
    replay_cost: u64,
    older: Arc<ImmutableLayers>,
    access: DiskWaitPolicy,
    /// The entry that is being applied, or was applied last.
    pub(super) index: u64,
}

/// The layers that no entry changes.
#[derive(Debug, Default)]
struct ImmutableLayers {
    frozen: Option<FrozenTree>,
    /// Oldest first. Each begins where the one before it ends, or earlier.
    tables: Vec<Table>,
    /// No pair of these layers has a higher key, and so no key with a TTL has. A load in key order looks nothing up.
    last_key: Bytes,
}

/// A former tree, until its table is written.
#[derive(Clone, Debug)]
pub struct FrozenTree {
    name: TableName,
    /// Indexed by [`TablePart`].
    trees: [PairTree; TablePart::ALL.len()],
    bytes: u64,
    /// If it has the TTLs: the entry that counts as setting all, and the floor of their queue.
    ttls: Option<(u64, Bytes)>,
}

impl ImmutableLayers {
    fn new(frozen: Option<FrozenTree>, tables: Vec<Table>) -> Arc<Self> {
        let of_tables = tables.iter().filter_map(|table| Some(&table.key_range(TablePart::Pairs)?.1[..]));
        let of_frozen = frozen
            .iter()
            .filter_map(|frozen| Some(frozen.tree(TablePart::Pairs).descending(None).next()?.1.key));
        let last_key = Bytes::copy_from_slice(of_tables.chain(of_frozen).max().unwrap_or_default());
        Arc::new(Self { frozen, tables, last_key })
    }
}

impl StorageLayers {
    /// An empty tree above these tables, which end at `index`.
    pub(super) fn above_tables(tables: Vec<Table>, index: u64) -> Self {
        Self::new(ImmutableLayers::new(None, tables), index)
    }

    fn new(older: Arc<ImmutableLayers>, index: u64) -> Self {
        Self {
            tombstones: PairTree::default(),
            tree_bytes: 0,
            replay_cost: 0,
            older,
            access: DiskWaitPolicy::Cached,
            index,
        }
    }
}

impl FrozenTree {
    fn tree(&self, part: TablePart) -> &PairTree {
        &self.trees[part as usize]
    }

    /// The format of its table.
    pub fn table_format(&self) -> TableFormat {
        if self.ttls.is_some() { TableFormat::Second } else { TableFormat::First }
    }

    /// See [`Table::expiry_floor`].
    pub fn expiry_floor(&self) -> Option<Bytes> {
        self.ttls.as_ref().map(|(_, floor)| floor.clone())
    }

    /// The name of its table.
    pub fn name(&self) -> TableName {
        self.name
    }

    /// The horizon of its table. The first frozen tree is a whole map, which kept no tombstones.
    pub fn tombstone_horizon_index(&self) -> u64 {
        if self.name.after == 0 { self.name.through } else { 0 }
    }

    /// Its memory in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes
    }

    /// The records of its table, each part in key order.
    pub fn records(&self) -> impl Iterator<Item = TableRecord<'_>> {
        let TableName { after, through } = self.name;
        let ttls_set_at = self.ttls.as_ref().map_or(0, |(since, _)| through.min(*since).max(after + 1));
        TablePart::ALL.into_iter().flat_map(move |part| {
            let least = if part.space() == KeySpace::Pairs { 0 } else { ttls_set_at };
            let records = self.tree(part).ascending(&[]);
            records.map(move |(_, it)| TableRecord {
                part,
                key: it.key,
                value: it.value,
                version: it.version.max(least),
            })
        })
    }
}

impl PairStore {
    /// Puts `tables` below an empty tree. They end at `index`.
    pub(super) fn set_tables(&mut self, tables: Vec<Table>, index: u64) {
        self.layers = Some(StorageLayers::above_tables(tables, index));
        self.adopt_expiry_floor();
    }

    /// A table that has no floor of its own has only changes, or all of the queue.
    fn adopt_expiry_floor(&mut self) {
        let Some(layers) = self.ttl_layers() else { return };
        let floor = layers.older.tables.iter().fold(FLOOR_OF_EMPTY_QUEUE, |floor, table| {
            match (table.expiry_floor(), table.key_range(TablePart::ExpiryQueue)) {
                (Some(own), _) => own.clone(),
                (None, Some((first, _))) => floor.min(first.clone()),
                (None, None) => floor,
            }
        });
        Arc::make_mut(&mut self.ttls).floor = floor;
    }

    /// The pairs in all layers. `None`: the tree is the only one.
    #[inline]
    pub(super) fn layered_pairs(&self) -> Option<LayeredSpace<'_>> {
        let layers = self.layers.as_ref()?;
        Some(LayeredSpace {
            space: KeySpace::Pairs,
            records: &self.tree,
            tombstones: &layers.tombstones,
            layers,
        })
    }

    /// These pairs, for a thread that may wait for the disk.
    pub(super) fn clone_allowing_blocking_reads(&self) -> Self {
        let layers =
            self.layers.clone().map(|layers| StorageLayers { access: DiskWaitPolicy::Blocking, ..layers });
        Self { tree: self.tree.clone(), layers, ttls: self.ttls.clone(), ..*self }
    }
}

impl StateMachine {
    /// Whether the map has outgrown memory. It keeps its tables from then on.
    #[inline]
    pub fn has_tables(&self) -> bool {
        self.pairs.layers.is_some()
    }

    /// From the last applied entry on, TTLs go into tables with the pairs, and tables have the second format.
    pub fn allow_ttls_in_tables(&mut self) {
        if !self.allows_ttls_in_tables() {
            Arc::make_mut(&mut self.pairs.ttls).in_tables_since = Some(self.applied.index.0);
        }
    }

    /// Whether [`allow_ttls_in_tables`](Self::allow_ttls_in_tables) holds.
    #[inline]
    pub fn allows_ttls_in_tables(&self) -> bool {
        self.pairs.ttls.in_tables_since.is_some()
    }

    /// The tables, oldest first.
    pub fn tables(&self) -> &[Table] {
        self.pairs.layers.as_ref().map_or(&[], |layers| &layers.older.tables)
    }

    /// The tree that waits for its table.
    pub fn frozen(&self) -> Option<&FrozenTree> {
        self.pairs.layers.as_ref()?.older.frozen.as_ref()
    }

    /// The memory of what has changed since the last freeze, in bytes. Before the first, that is the whole map.
    pub fn active_tree_memory_bytes(&self) -> u64 {
        self.pairs
            .layers
            .as_ref()
            .map_or_else(|| self.footprint(), |layers| layers.tree_bytes + self.pairs.ttls.unflushed_bytes())
    }

    /// How many keys that have changed since the last freeze were looked up in a table.
    pub fn table_lookups_since_freeze(&self) -> u64 {
        self.pairs.layers.as_ref().map_or(0, |layers| layers.replay_cost / lookup::CLEARED_KEYS_PER_LOOKUP)
    }

    /// The [`Table::record_bytes`] of one table that holds the whole map.
    pub fn bytes_after_full_merge(&self) -> u64 {
        self.pairs.bytes + self.pairs.length as u64 * RECORD_OVERHEAD_BYTES + self.pairs.ttls.table_bytes()
    }

    /// A clone whose reads wait for the disk, where others end with [`TableError::NotCached`].
    #[must_use]
    pub fn clone_allowing_blocking_reads(&self) -> Self {
        Self { pairs: self.pairs.clone_allowing_blocking_reads(), sessions: self.sessions.clone(), ..*self }
    }

    /// Sets what this map's reads do if the block cache lacks a block.
    pub fn set_disk_wait_policy(&mut self, access: DiskWaitPolicy) {
        if let Some(layers) = &mut self.pairs.layers {
            layers.access = access;
        }
    }

    /// As [`warm_block_cache`](Self::warm_block_cache), for a map with [`DiskWaitPolicy::Announcing`].
    ///
    /// # Errors
    /// A block is neither in a cache nor on its way.
    pub fn announce_lookup(&self, key: &[u8]) -> ReadResult<()> {
        let unless_announced =
            |error| if matches!(error, TableError::Announced) { Ok(()) } else { Err(error) };
        match self.pairs.find(key) {
            Ok(None) => return Ok(()),
            Ok(Some(_)) => {}
            Err(error) => unless_announced(error)?,
        }
        self.pairs.expiry(key).map(drop).or_else(unless_announced)
    }

    /// Brings into the block cache what a write of `key` will read. Only a hint: the write finds any error again.
    pub fn warm_block_cache(&self, key: &[u8]) {
        if self.pairs.find(key).is_ok_and(|found| found.is_some()) {
            let _found_again = self.pairs.expiry(key);
        }
    }

    /// Freezes the tree, and begins an empty one. Does nothing while there is a frozen tree, or if no entry was applied since the
    /// last one.
    pub fn freeze(&mut self) {
        let after = self.tables().last().map_or(0, |table| table.name().through);
        let name = TableName { after, through: self.applied.index.0 };
        let bytes = self.active_tree_memory_bytes();
        if self.frozen().is_some() || name.through <= after {
            return;
        }
        let tables = self.tables().to_vec();
        let pairs = std::mem::take(&mut self.pairs.tree);
        self.pairs.tree.retained = pairs.retained.clone();
        let tombstones = self.pairs.layers.take().map(|layers| layers.tombstones).unwrap_or_default();
        let ttls = self.pairs.ttls.in_tables_since.map(|since| (since, self.pairs.ttls.floor.clone()));
        let [expiries, queue] = match ttls {
            Some(_) => {
                let ttls = Arc::make_mut(&mut self.pairs.ttls);
                [&mut ttls.expiries, &mut ttls.queue].map(std::mem::take)
            }
            None => [TtlLayer::default(), TtlLayer::default()],
        };
        let trees =
            [pairs, tombstones, expiries.records, expiries.tombstones, queue.records, queue.tombstones];
        let older = ImmutableLayers::new(Some(FrozenTree { name, trees, bytes, ttls }), tables);
        self.pairs.layers = Some(StorageLayers::new(older, name.through));
    }

    /// Puts `table` in the place of the frozen tree, and returns that. `None`: it is not this map's frozen tree that was written.
    pub fn replace_frozen(&mut self, table: &Table) -> Option<FrozenTree> {
        let frozen = self.frozen().filter(|frozen| frozen.name == table.name())?.clone();
        let tables = [self.tables(), std::slice::from_ref(table)].concat();
        self.pairs.layers.as_mut()?.older = ImmutableLayers::new(None, tables);
        Some(frozen)
    }

    /// Puts `merged` in the place of the tables that it contains, and returns those. A snapshot may have replaced some of its
    /// inputs meanwhile. `None`: this map has no use for it.
    pub fn replace_tables(&mut self, merged: &Table) -> Option<Vec<Table>> {
        let (replaced, mut tables): (Vec<_>, Vec<_>) =
            self.tables().iter().cloned().partition(|table| merged.name().contains(table.name()));
        let is_superfluous = tables.iter().any(|table| table.name().contains(merged.name()));
        if is_superfluous || merged.name().through > self.tables().last()?.name().through {
            return None;
        }
        tables.insert(tables.partition_point(|table| table.name() < merged.name()), merged.clone());
        self.pairs.layers.as_mut()?.older = ImmutableLayers::new(self.frozen().cloned(), tables);
        Some(replaced)
    }

    /// Gives up the files of all tables, and returns the tables that have them. A read that needs one fails from then on.
    pub fn take_table_files(&mut self) -> Vec<Table> {
        let tables = self.tables().to_vec();
        let older =
            ImmutableLayers::new(self.frozen().cloned(), tables.iter().map(Table::without_file).collect());
        if let Some(layers) = &mut self.pairs.layers {
            layers.older = older;
        }
        tables
    }

    /// The index up to which this map lacks tables, because it was built from another member's changes. Usually 0.
    pub fn missing_tables_through_index(&self) -> u64 {
        self.tables().first().map_or(0, |oldest| oldest.name().after)
    }

    /// Whether `older` has the tables that this map lacks.
    pub fn can_stack_on_tables_of(&self, older: &Self) -> bool {
        self.missing_tables_through_index() <= older.tables().last().map_or(0, |newest| newest.name().through)
    }

    /// Whether this received map can be installed after `other`. Changes need tables beneath them, which a map in memory lacks.
    pub fn can_follow(&self, other: &Self) -> bool {
        other.has_tables() || self.missing_tables_through_index() == 0
    }

    /// Takes the tables that this map lacks from `older`, an earlier state of the same log that [has them](Self::can_stack_on_tables_of).
    pub fn stack_on_tables_of(&mut self, older: &Self) {
        let is_lacking = |table: &&Table| table.name().after < self.missing_tables_through_index();
        let tables = older.tables().iter().filter(is_lacking).chain(self.tables()).cloned().collect();
        let layers = ImmutableLayers::new(None, tables);
        if let Some(own) = &mut self.pairs.layers {
            own.older = layers.clone();
        }
        self.pairs.adopt_expiry_floor();
    }

    /// Continues as `later`: a clone of this map that has applied more entries. This map's tables may have been replaced meanwhile,
    /// and stay; its tree was not frozen. Returns the former state.
    pub fn replace_with_later_clone(&mut self, mut later: Self) -> Self {
        if let Some((own, later)) = self.pairs.layers.as_ref().zip(later.pairs.layers.as_mut()) {
            later.older = own.older.clone();
            later.access = own.access;
        }
        std::mem::replace(self, later)
    }
}
