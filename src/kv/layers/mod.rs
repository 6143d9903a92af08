//! The layers of a map that has tables: a log-structured merge tree (LSM).
//!
//! A map without tables is a single tree, and has no [`StorageLayers`]. A member moves to tables when its map outgrows
//! memory. A [private map](crate::Node::open) does so at 4 MiB, and may keep a [resident copy](resident) in memory. A
//! map with tables consists of these layers, from newest to oldest:
//!
//! 1. The *active tree* (the memtable) holds the latest changes. All writes go here.
//! 2. The *frozen tree*, if there is one, is the previous active tree while a snapshot writes it to a table.
//! 3. The *tables* are immutable sorted files. Each holds the keys that changed within one range of log indexes. That
//!    range is also the table's name: `TableName { after: 100, through: 200 }` stands for entries 101 to 200.
//!
//! Each layer has pairs and *tombstones*, which record that a key was removed. The newest layer that has a key decides.
//!
//! [TTLs](super::store::ttl) are stored beside the pairs, in two more *key spaces* of each layer: the *expiries* give
//! the expiry time of each key, and the *expiry queue* lists the keys by that time.
//!
//! # Example
//!
//! A map was frozen at indexes 100, 200 and 300, and has applied entry 340. Its last table is not written yet:
//!
//! ```text
//! layer:     table     table       frozen tree   active tree
//! changes:   1..=100   101..=200   201..=300     301..=340
//! key "a":   put "x"               tombstone                    "a" is absent
//! key "b":   put "y"   put "z"                                  "b" is "z"
//! ```
//!
//! # Changing the layers
//!
//! The node does all writing of files, and tells the map about the results:
//!
//! 1. When the active tree is full, [`StateMachine::freeze`] replaces it with an empty tree.
//! 2. Once the frozen tree is written, [`StateMachine::replace_frozen`] puts the new table in its place.
//! 3. Once several tables are merged, [`StateMachine::replace_tables`] puts the result in their place.
//!
//! A member that has fallen behind may receive only the leader's changes since some index, as one table. If it has
//! tables through index 200, it may get a map whose only table holds 201..=900. [`StateMachine::stack_on_tables_of`]
//! completes that *map of changes* with the member's own older tables.
//!
//! The layers are not replicated state: members with different layers have the same pairs, outcomes and digest.
//!
//! # Types
//!
//! [`StateMachine`] is the whole map, and its `PairStore` holds the active tree. `StorageLayers` adds the active tree's
//! tombstones, and points to `ImmutableLayers`, which are the [`FrozenTree`] and the tables.
//!
//! # Reading tables
//!
//! A map with layers may also have a [resident copy](resident) of all its records, and then reads no table.
//!
//! Reading a table may fail, and **an error never means that a key is absent**. By default a map has
//! [`DiskWaitPolicy::Cached`], and a read fails instead of waiting for the disk. The caller then repeats the read on
//! another thread, with [`clone_allowing_blocking_reads`](StateMachine::clone_allowing_blocking_reads).

mod clear;
mod lookup;
mod merging;
mod resident;
mod scan;
mod searches;
mod view;

use std::sync::Arc;

use bytes::Bytes;
use raftmap_storage::table::{
    DiskWaitPolicy, KeySpace, RECORD_OVERHEAD_BYTES, ReadAllowance, Table, TableError, TableName, TablePart,
    TableRecord,
};
use raftmap_storage::view::View;

pub(super) use self::lookup::FoundPair;
pub use self::merging::FlushKind;
pub use self::resident::ResidentCopy;
use self::resident::ResidentTrees;
pub(super) use self::scan::{LayeredSpace, MergedScan};
use self::searches::TableSearches;
use super::command::LogTime;
use super::machine::StateMachine;
use super::read_ahead::KeyLookup;
use super::store::pairs::PairStore;
use super::store::tree::PairTree;
use super::store::ttl::{FLOOR_OF_EMPTY_QUEUE, KEYS_EXPIRED_PER_TICK_MAX};

/// The result of anything that may read a table.
pub type ReadResult<T> = Result<T, TableError>;

/// The state that a map with layers has in addition to the pairs of its active tree.
#[derive(Clone, Debug)]
pub(super) struct StorageLayers {
    /// The tombstones of the newest layer. Each is a pair without a value, whose version is the index of the removal.
    tombstones: PairTree,
    /// The memory of the newest layer's pairs and tombstones in bytes. Each counts with its key, its value and a fixed
    /// overhead.
    tree_bytes: u64,
    /// An estimate of the table reads that the writes since the last freeze have needed. After a restart the node
    /// replays those writes from the log, and repeats the reads. Looking up one key costs `CLEARED_KEYS_PER_LOOKUP`. A
    /// key that is removed by clearing a range costs only 1, because a range is read sequentially.
    replay_cost: u64,
    /// The frozen tree and the tables, shared with clones of the map.
    older: Arc<ImmutableLayers>,
    /// What a read does if it needs a block that is not in the cache.
    access: DiskWaitPolicy,
    /// Whether an expired key whose pair is in a damaged block is removed all the same, instead of failing the entry.
    pub(super) expires_unreadable: bool,
    /// The index of the entry that is being applied, or was applied last.
    pub(super) index: u64,
    /// The live records of all layers, if they are kept in memory too.
    pub(super) resident: Option<ResidentTrees>,
    /// The reads from the tables that are left until a resident copy pays.
    allowance: ReadAllowance,
}

/// The layers that no entry changes.
#[derive(Debug, Default)]
struct ImmutableLayers {
    /// The tree that is being written to a table, if any.
    frozen: Option<FrozenTree>,
    /// The tables, oldest first. The index range of each begins where the previous range ends, or earlier.
    tables: Vec<Table>,
    /// The highest key of any pair in these layers, and so an upper bound of their keys with a TTL. A higher key needs
    /// no lookup, which speeds up a load in key order.
    last_key: Bytes,
    /// How far the searches of `tables` have come, for the keys of a background job. Empty in any other map.
    searches: TableSearches,
    /// In a guest's map, the [view] that takes the place of the active and the frozen tree.
    view: Option<View>,
}

/// A former active tree, which stays readable until its table is written.
#[derive(Clone, Debug)]
pub struct FrozenTree {
    /// The range of log indexes whose changes the tree holds.
    name: TableName,
    /// The records and the tombstones of each key space, indexed by [`TablePart`].
    trees: [PairTree; TablePart::ALL.len()],
    /// The memory of the trees in bytes.
    bytes: u64,
    /// The *floor* of the expiry queue: no TTL in the map has a lower queue key, and so none expires earlier.
    floor: Bytes,
    /// All live records of the map at the freeze, if a merging flush is to take them from memory.
    whole: Option<Arc<FrozenTree>>,
}

impl ImmutableLayers {
    /// Collects the layers, and finds their highest key.
    fn new(frozen: Option<FrozenTree>, tables: Vec<Table>) -> Arc<Self> {
        let last_of_tables = tables.iter().filter_map(|table| {
            let (_, last) = table.key_range(TablePart::Pairs)?;
            Some(&last[..])
        });
        let last_of_frozen = frozen.iter().filter_map(|frozen| {
            let (_, last) = frozen.tree(TablePart::Pairs).descending(None).next()?;
            Some(last.key)
        });
        let last_key = Bytes::copy_from_slice(last_of_tables.chain(last_of_frozen).max().unwrap_or_default());
        Arc::new(Self { frozen, tables, last_key, searches: TableSearches::default(), view: None })
    }
}

impl StorageLayers {
    /// Creates an empty newest layer above `tables`, which hold the map as of `index`.
    pub(super) fn above_tables(tables: Vec<Table>, index: u64) -> Self {
        Self::new(ImmutableLayers::new(None, tables), index)
    }

    /// Creates an empty newest layer above `older`, for a map that has applied the entry at `index`.
    fn new(older: Arc<ImmutableLayers>, index: u64) -> Self {
        Self {
            tombstones: PairTree::default(),
            tree_bytes: 0,
            replay_cost: 0,
            older,
            access: DiskWaitPolicy::Cached,
            expires_unreadable: false,
            index,
            resident: None,
            allowance: ReadAllowance::default(),
        }
    }
}

impl FrozenTree {
    /// Returns the records or the tombstones of one key space.
    fn tree(&self, part: TablePart) -> &PairTree {
        &self.trees[part as usize]
    }

    /// Returns a lower bound of the keys in the expiry queue. See [`Table::expiry_floor`].
    pub fn expiry_floor(&self) -> Option<Bytes> {
        Some(self.floor.clone())
    }

    /// Returns the name of the table to write.
    pub fn name(&self) -> TableName {
        self.name
    }

    /// Returns the log index above which the tree has a tombstone for every removal.
    ///
    /// A map without layers keeps no tombstones. If it is first frozen at index 100, that tree therefore does not show
    /// which keys entries 1 to 100 have removed, and the result is 100. Every later tree has all its tombstones, and
    /// the result is 0.
    pub fn tombstone_horizon_index(&self) -> u64 {
        if self.name.after == 0 { self.name.through } else { 0 }
    }

    /// Returns the memory of the tree in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the records of the table to write, part by part, and each part in key order. A *part* is the records or
    /// the tombstones of one key space.
    pub fn records(&self) -> impl Iterator<Item = TableRecord<'_>> {
        // A TTL has no version if it was set before the map had layers, and a table's versions must lie in its range.
        let version_min = self.name.after + 1;

        TablePart::ALL.into_iter().flat_map(move |part| {
            let records = self.tree(part).ascending(&[]);
            records.map(move |(_, record)| TableRecord {
                part,
                key: record.key,
                value: record.value,
                version: record.version.max(version_min),
            })
        })
    }
}

impl PairStore {
    /// Puts `tables`, which hold the map as of `index`, below the active tree, which must be empty.
    pub(super) fn set_tables(&mut self, tables: Vec<Table>, index: u64) {
        self.layers = Some(StorageLayers::above_tables(tables, index));
        self.adopt_expiry_floor();
    }

    /// Derives the floor of the expiry queue from the tables. The *floor* is a lower bound of the queue's keys, by
    /// which the map can tell without reading the disk that no key has expired yet.
    fn adopt_expiry_floor(&mut self) {
        let Some(layers) = self.layers.as_ref() else { return };

        // Go from the oldest table to the newest. If a table has recorded a floor, that floor holds for the whole map
        // as of that table, and replaces the result so far. Otherwise the table's first queue key may lower the result.
        let mut floor = FLOOR_OF_EMPTY_QUEUE;
        for table in &layers.older.tables {
            if let Some(recorded) = table.expiry_floor() {
                floor = recorded.clone();
            } else if let Some((first_key, _)) = table.key_range(TablePart::ExpiryQueue) {
                floor = floor.min(first_key.clone());
            }
        }

        // A map that was loaded with its TTLs in memory has them in its newest layer.
        if let Some((_, first)) = self.ttls.queue.records.ascending(&[]).next() {
            floor = floor.min(Bytes::copy_from_slice(first.key));
        }

        Arc::make_mut(&mut self.ttls).floor = floor;
    }

    /// Returns a view of the pairs in all layers, or `None` if the [first tree](Self::first_tree) has them all.
    #[inline]
    pub(super) fn layered_pairs(&self) -> Option<LayeredSpace<'_>> {
        let layers = self.layers_to_read()?;
        Some(LayeredSpace {
            space: KeySpace::Pairs,
            records: &self.tree,
            tombstones: &layers.tombstones,
            layers,
        })
    }

    /// Returns a clone whose reads wait for the disk, for a thread that may block.
    pub(super) fn clone_allowing_blocking_reads(&self) -> Self {
        let layers =
            self.layers.clone().map(|layers| StorageLayers { access: DiskWaitPolicy::Blocking, ..layers });
        Self { tree: self.tree.clone(), layers, ttls: self.ttls.clone(), ..*self }
    }
}

impl StateMachine {
    /// Returns whether the map has moved to tables. Once it has, it keeps its layers even if it shrinks.
    #[inline]
    pub fn has_tables(&self) -> bool {
        self.pairs.layers.is_some()
    }

    /// Returns the tables, oldest first.
    pub fn tables(&self) -> &[Table] {
        self.pairs.layers.as_ref().map_or(&[], StorageLayers::tables)
    }

    /// Returns the tree that is waiting to be written to a table, if any.
    pub fn frozen(&self) -> Option<&FrozenTree> {
        self.pairs.layers.as_ref()?.older.frozen.as_ref()
    }

    /// Returns the memory in bytes of the changes since the last freeze. Before the first freeze, that is the whole
    /// map.
    pub fn active_tree_memory_bytes(&self) -> u64 {
        match &self.pairs.layers {
            Some(layers) => layers.tree_bytes + self.pairs.ttls.unflushed_bytes(),
            None => self.footprint(),
        }
    }

    /// Returns about how many table lookups the writes since the last freeze have needed. A restart would repeat them
    /// as it replays the log.
    pub fn table_lookups_since_freeze(&self) -> u64 {
        self.pairs.layers.as_ref().map_or(0, |layers| layers.replay_cost / lookup::CLEARED_KEYS_PER_LOOKUP)
    }

    /// Returns the [`Table::record_bytes`] of a single table that holds the whole map: all keys and values, a fixed
    /// overhead for each pair, and the TTLs.
    pub fn bytes_after_full_merge(&self) -> u64 {
        self.pairs.bytes + self.pairs.length as u64 * RECORD_OVERHEAD_BYTES + self.pairs.ttls.table_bytes()
    }

    /// Returns a clone whose reads wait for the disk, instead of failing with [`TableError::NotCached`].
    #[must_use]
    pub fn clone_allowing_blocking_reads(&self) -> Self {
        Self {
            pairs: self.pairs.clone_allowing_blocking_reads(),
            sessions: self.sessions.clone(),
            anchors: self.anchors.clone(),
            ..*self
        }
    }

    /// Sets what this map's reads do if the block cache lacks a block.
    pub fn set_disk_wait_policy(&mut self, access: DiskWaitPolicy) {
        if let Some(layers) = &mut self.pairs.layers {
            layers.access = access;
        }
    }

    /// Lets entries remove an expired key whose pair is in a damaged block. The map's size in bytes then exceeds that of
    /// an intact one, so only a node without other members may call it.
    pub(crate) fn allow_expiry_of_unreadable_pairs(&mut self) {
        if let Some(layers) = &mut self.pairs.layers {
            layers.expires_unreadable = true;
        }
    }

    /// Forgets the hints that entries have left in the tables while they were applied to a clone of this map. Call this if
    /// those entries may never be applied to this map.
    pub(crate) fn forget_later_scan_hints(&self) {
        if let Some(table) = self.tables().first() {
            table.forget_scan_skip_hints_after(self.applied.index.0);
        }
    }

    /// Checks that the keys which an entry with the log time `at` would remove as expired can be listed.
    pub(crate) fn check_expiry_queue(&self, at: LogTime) -> ReadResult<()> {
        self.pairs.expired_keys(at, KEYS_EXPIRED_PER_TICK_MAX).map(drop)
    }

    /// Asks the disk to begin reading the blocks that `lookup` will need, without waiting for them. The map must have
    /// [`DiskWaitPolicy::Announcing`]. Succeeds if all blocks are in the block cache afterwards.
    ///
    /// # Errors
    /// [`TableError::Announced`] if the disk has begun to read. After any other error, the caller can fall back on
    /// [`warm_block_cache`](Self::warm_block_cache).
    pub fn announce_lookup(&self, lookup: &KeyLookup) -> ReadResult<()> {
        let pair = self.pairs.find(&lookup.key);
        let may_exist = matches!(pair, Ok(Some(_)) | Err(TableError::Announced));
        if may_exist && lookup.needs_ttl {
            self.pairs.expiry(&lookup.key)?;
        }
        pair.map(drop)
    }

    /// Reads the blocks that `lookup` will need into the block cache. Errors are ignored, because the lookup will meet
    /// them again.
    pub fn warm_block_cache(&self, lookup: &KeyLookup) {
        if self.pairs.find(&lookup.key).is_ok_and(|found| found.is_some()) && lookup.needs_ttl {
            let _read_only_for_the_cache = self.pairs.expiry(&lookup.key);
        }
    }

    /// Freezes the active tree so that it can be written to a table, and begins an empty tree. Does nothing while there
    /// is a frozen tree, or if no entry has been applied since the last freeze.
    pub fn freeze(&mut self) {
        // The tree holds the changes since the newest table.
        let after = self.tables().last().map_or(0, |table| table.name().through);
        let name = TableName { after, through: self.applied.index.0 };
        let bytes = self.active_tree_memory_bytes();
        if self.frozen().is_some() || name.through <= after {
            return;
        }

        // Move the pairs and the tombstones out, which leaves an empty active tree. `retained` is a running total of
        // the memory that is kept alive only for clients that read a past state. It must not start again at 0, so the
        // new tree inherits it.
        let tables = self.tables().to_vec();
        let pairs = std::mem::take(&mut self.pairs.tree);
        self.pairs.tree.retained = pairs.retained.clone();
        let (tombstones, resident, allowance) = match self.pairs.layers.take() {
            Some(layers) => (layers.tombstones, layers.resident, layers.allowance),
            None => Default::default(),
        };

        // Move both key spaces of the TTLs out too.
        let ttls = Arc::make_mut(&mut self.pairs.ttls);
        let floor = ttls.floor.clone();
        let expiries = std::mem::take(&mut ttls.expiries);
        let queue = std::mem::take(&mut ttls.queue);

        // `FrozenTree::tree` indexes this array by `TablePart`, so the order must be that of the enum: for each key
        // space, first the records and then the tombstones.
        let trees =
            [pairs, tombstones, expiries.records, expiries.tombstones, queue.records, queue.tombstones];
        let older = ImmutableLayers::new(Some(FrozenTree { name, trees, bytes, floor, whole: None }), tables);
        self.pairs.layers =
            Some(StorageLayers { resident, allowance, ..StorageLayers::new(older, name.through) });
    }

    /// Puts `table` in the place of the frozen tree and of any tables that it contains, and returns that tree. Returns
    /// `None`, and changes nothing, if the table was not written from this map's frozen tree.
    pub fn replace_frozen(&mut self, table: &Table) -> Option<FrozenTree> {
        let frozen = self.frozen().filter(|frozen| frozen.name.through == table.name().through)?.clone();
        let kept = self.tables().iter().filter(|older| !table.name().contains(older.name()));
        let tables = kept.chain([table]).cloned().collect();
        self.pairs.layers.as_mut()?.older = ImmutableLayers::new(None, tables);
        Some(frozen)
    }

    /// Puts `merged` in the place of the tables whose index ranges it contains, and returns those tables.
    ///
    /// A received snapshot may have replaced some of the merge's inputs meanwhile. Returns `None`, and changes nothing,
    /// if the map has no use for the merged table any more.
    pub fn replace_tables(&mut self, merged: &Table) -> Option<Vec<Table>> {
        let (replaced, mut tables): (Vec<_>, Vec<_>) =
            self.tables().iter().cloned().partition(|table| merged.name().contains(table.name()));

        // The table is of no use if another table contains it, or if it reaches beyond this map's tables.
        let is_superfluous = tables.iter().any(|table| table.name().contains(merged.name()));
        if is_superfluous || merged.name().through > self.tables().last()?.name().through {
            return None;
        }

        let position = tables.partition_point(|table| table.name() < merged.name());
        tables.insert(position, merged.clone());
        self.pairs.layers.as_mut()?.older = ImmutableLayers::new(self.frozen().cloned(), tables);
        Some(replaced)
    }

    /// Detaches the files from all tables, so that they can be deleted, and returns the tables that hold the files.
    /// From then on, any read that needs a file fails.
    pub fn take_table_files(&mut self) -> Vec<Table> {
        let tables = self.tables().to_vec();
        let older =
            ImmutableLayers::new(self.frozen().cloned(), tables.iter().map(Table::without_file).collect());
        if let Some(layers) = &mut self.pairs.layers {
            layers.older = older;
        }
        tables
    }

    /// Returns the index up to which this map lacks tables. This is 0 except for a map of changes, which was built from
    /// another member's changes since that index.
    pub fn missing_tables_through_index(&self) -> u64 {
        self.tables().first().map_or(0, |oldest| oldest.name().after)
    }

    /// Returns whether `older` has the tables that this map lacks.
    pub fn can_stack_on_tables_of(&self, older: &Self) -> bool {
        let available_through = older.tables().last().map_or(0, |newest| newest.name().through);
        self.missing_tables_through_index() <= available_through
    }

    /// Returns whether this map could still be installed if `other` were installed first. Both are snapshots that this
    /// member has received from a leader.
    ///
    /// A map of changes needs this member's older tables beneath it. Installing an `other` that is entirely in memory
    /// would leave the member without any tables.
    pub fn can_follow(&self, other: &Self) -> bool {
        other.has_tables() || self.missing_tables_through_index() == 0
    }

    /// Completes this map of changes with the tables that it lacks, which it takes from `older`.
    ///
    /// `older` must be an earlier state of the same log, and the caller must have checked
    /// [`can_stack_on_tables_of`](Self::can_stack_on_tables_of). This map must have no frozen tree.
    pub fn stack_on_tables_of(&mut self, older: &Self) {
        let is_lacking = |table: &&Table| table.name().after < self.missing_tables_through_index();
        let tables = older.tables().iter().filter(is_lacking).chain(self.tables()).cloned().collect();

        let layers = ImmutableLayers::new(None, tables);
        if let Some(own) = &mut self.pairs.layers {
            own.older = layers.clone();
        }
        self.pairs.adopt_expiry_floor();
    }

    /// Replaces this map with `later`, a clone that has applied more entries, and returns the former state.
    ///
    /// Tables may have been written or merged while the clone was at work, so this map's older layers are kept. This
    /// map must not have been frozen since the clone was made.
    pub fn replace_with_later_clone(&mut self, mut later: Self) -> Self {
        if let Some(own) = &self.pairs.layers
            && let Some(later) = &mut later.pairs.layers
        {
            later.older = own.older.clone();
            later.access = own.access;
            later.expires_unreadable = own.expires_unreadable;
        }
        std::mem::replace(self, later)
    }
}
