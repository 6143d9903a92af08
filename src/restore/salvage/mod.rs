//! Rebuilds the newest snapshot from its intact parts, if no source has it whole.
//!
//! A small map has its pairs in the snapshot file. A large map keeps them in [tables](crate::replica::tables) beside
//! it. A salvage reads every intact record of either. It fills the holes from other members, and from an older snapshot
//! or backup. The result is one temporary table, on which the log is replayed as on any other snapshot. [`Doubts`] has
//! the keys that may be missing from it, or outdated.
//!
//! | file      | job                                                            |
//! |-----------|----------------------------------------------------------------|
//! | `layers`  | decides the state of each key, and whether that is certain     |
//! | `items`   | reads a damaged table or an intact map as the items of a layer |
//! | `content` | does the same for a damaged snapshot file with pairs           |
//!
//! If a large map's snapshot file is lost, the log still names its position, and the tables still have all pairs. The
//! settings have a [copy](crate::server::io::snapshot::settings), so only the sessions are gone with it.

mod content;
mod items;
mod layers;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::UnnamedFileFs;
use raftmap_storage::snapshot::SnapshotError;
use raftmap_storage::table::{KeySorter, Table, TableName, TablePart, TableRecord, TableWriter};
use raftmap_storage::types::{ClusterId, Index, Position};

use self::layers::{KeyState, Layer, Layers, Step};
use super::RestoreError;
use super::damaged::DamagedSnapshot;
use super::doubts::{Doubts, KeyRange};
use super::snapshot::{scratch_error, scratch_tables};
use super::source::{OpenedSource, up_to_date_rank};
use crate::kv::{Limits, LogTime, RecordCounts, StateMachine, queue_key_of};
use crate::migrate;
use crate::raft::membership::configuration::Configuration;
use crate::restore::progress::{self, ProgressReporter};
use crate::server::io::snapshot::fields::SnapshotFields;
use crate::server::io::snapshot::tables::load_map_without_tables;

/// The bytes of pairs that are salvaged between two progress reports.
const BYTES_PER_PROGRESS_REPORT: u64 = 64 << 10;

/// The state at a salvaged snapshot.
pub(super) struct Salvaged {
    pub(super) cluster: ClusterId,
    pub(super) configuration: Configuration,
    pub(super) clock_offset_ms: Option<i64>,
    pub(super) map: StateMachine,
    pub(super) doubts: Doubts,
}

/// Returns the number of the source with the newest damaged snapshot, and that snapshot's position.
pub(super) fn newest_damaged<F: Fs>(sources: &[&mut OpenedSource<F>]) -> Option<(usize, Position)> {
    let damaged = sources.iter().enumerate().filter_map(|(at, source)| Some((at, source.damaged.as_ref()?)));
    let newest =
        damaged.max_by_key(|(_, snapshot)| (up_to_date_rank(snapshot.position), snapshot.file.is_some()));
    newest.map(|(at, snapshot)| (at, snapshot.position))
}

/// Rebuilds the damaged snapshot of source number `own`. `are_others_proven` says whether the other sources are known to
/// hold earlier states of that snapshot. Returns `None` if too little is left.
pub(super) fn salvage<F: Fs>(
    sources: &mut [&mut OpenedSource<F>],
    own: usize,
    are_others_proven: bool,
    progress: &ProgressReporter,
) -> Result<Option<Salvaged>, RestoreError> {
    let Some(position) = sources[own].damaged.as_ref().map(|damaged| damaged.position) else {
        return Ok(None);
    };
    let older = newest_intact_map(sources, position)?;
    let source = &*sources[own];
    let Some(damaged) = &source.damaged else { return Ok(None) };
    let (Some(head), Some((cluster, configuration, fields))) =
        (head_of(damaged, older.as_ref().map(|(_, map)| map)), settings_at(position, sources, own))
    else {
        return Ok(None);
    };

    let is_proven = |at| at == own || are_others_proven;
    let mut pairs = Vec::new();
    let mut expiries = Vec::new();
    for (at, other) in sources.iter().enumerate() {
        let tables = other.damaged.iter().flat_map(|damaged| &damaged.tables);
        for table in tables.filter(|table| table.name().through <= position.index.0) {
            pairs.push(Layer::pairs_of_table(table, is_proven(at))?);
            expiries.push(Layer::expiries_of_table(table, is_proven(at))?);
        }

        let snapshot = other.damaged.as_ref().filter(|damaged| damaged.position.index <= position.index);
        if let Some(content) = snapshot.and_then(|damaged| damaged.content.as_ref()) {
            pairs.push(content.pairs(is_proven(at))?);
            expiries.push(content.expiries(is_proven(at))?);
        }
    }
    if let Some((at, map)) = &older {
        pairs.push(Layer::pairs_of_map(map, is_proven(*at))?);
        expiries.push(Layer::expiries_of_map(map, is_proven(*at))?);
    }

    // An intact snapshot file may itself have all TTLs, or show that there are none.
    if let Some(ttls) = damaged.file.as_ref().and_then(migrate::ttls::all_in_file) {
        expiries = vec![Layer::listed_expiries(&head, ttls)?];
    }

    let index = position.index.0;
    let mut output = SalvageOutput::new(&source.path, index)?;
    output.take_all(Layers::new(pairs, index), Layers::new(expiries, index), progress)?;
    let (map, mut doubts) = output.finish(&head)?;

    if damaged.file.is_none() && !damaged.content.as_ref().is_some_and(|content| content.has_sessions) {
        doubts.lose_sessions_through(position.index);
    }
    Ok(Some(Salvaged { cluster, configuration, clock_offset_ms: fields.clock_offset_ms, map, doubts }))
}

/// Returns the map of the newest intact snapshot up to `position`, and the number of its source.
fn newest_intact_map<F: Fs>(
    sources: &mut [&mut OpenedSource<F>],
    position: Position,
) -> Result<Option<(usize, StateMachine)>, RestoreError> {
    let intact =
        sources.iter_mut().enumerate().filter_map(|(at, source)| Some((at, source.snapshot.as_mut()?)));
    let older = intact.filter(|(_, snapshot)| snapshot.position().index <= position.index);
    let Some((at, snapshot)) = older.max_by_key(|(_, snapshot)| snapshot.position().index) else {
        return Ok(None);
    };
    Ok(snapshot.load_state_machine()?.map(|map| (at, map)))
}

/// Returns the snapshot's map without its pairs, or a stand-in if that part of the file is lost.
fn head_of(damaged: &DamagedSnapshot, older: Option<&StateMachine>) -> Option<StateMachine> {
    if let Some(file) = &damaged.file {
        return load_map_without_tables(file, &scratch_tables()).ok();
    }

    if let Some(head) = damaged.content.as_ref().and_then(|content| content.head.clone()) {
        return Some(head);
    }

    // The tables must have the TTLs, now that the file is lost.
    let newest = damaged.tables.iter().max_by_key(|table| table.name().through);
    if damaged.content.is_none() && newest.is_some_and(|newest| !migrate::ttls::are_held_by(newest.format()))
    {
        return None;
    }

    let known = || damaged.copied_head.iter().chain(older);
    let limits = known().next().map_or(Limits::WIDEST, |map| *map.limits());
    let log_time = known().map(StateMachine::log_time).max().unwrap_or(LogTime(0));
    let mut head = StateMachine::in_place_of_snapshot(limits, damaged.position, log_time);
    if let Some(newest) = known().max_by_key(|map| map.applied_index()) {
        head.set_anchors(newest.anchors().clone());
    }
    Some(head)
}

/// Returns the cluster's name, its configuration and the further fields, from the newest readable snapshot header up to `position`.
fn settings_at<F: Fs>(
    position: Position,
    sources: &[&mut OpenedSource<F>],
    own: usize,
) -> Option<(ClusterId, Configuration, SnapshotFields)> {
    let headers = sources.iter().flat_map(|source| &source.headers);
    let headers = headers.filter(|header| header.position.index <= position.index);
    let header = headers.clone().max_by_key(|header| header.position.index);
    let Some(header) = header else {
        let cluster = sources[own].log.as_ref()?.identity()?.cluster;
        let empty = Configuration::from_bootstrap_voters(&BTreeSet::new());
        return Some((cluster, empty, SnapshotFields::default()));
    };

    // The header of a backup has marks of leases among its revoked keys.
    let mut configuration = header.configuration.clone();
    migrate::lease_marks::remove_from(&mut configuration);

    // Only a backup is dated, and it may be older than that header.
    let dated = headers.filter(|header| header.fields.clock_offset_ms.is_some());
    let dated = dated.max_by_key(|header| header.position.index).unwrap_or(header);
    Some((header.authority, configuration, dated.fields))
}

/// The temporary tables that a salvage writes.
struct SalvageOutput<'a> {
    /// The damaged data directory, for error messages.
    source: &'a Path,
    /// The log index of the snapshot.
    index: u64,
    map: TableWriter<UnnamedFileFs>,
    expiry_queue: KeySorter<UnnamedFileFs>,
    counts: RecordCounts,
    /// The keys whose state is not certain.
    doubtful: TableWriter<UnnamedFileFs>,
    /// The ranges in which pairs may be missing, in key order.
    missing: Vec<KeyRange>,
    /// The lowest log index whose write may be lost.
    first_lost: Option<Index>,
}

impl<'a> SalvageOutput<'a> {
    fn new(source: &'a Path, index: u64) -> Result<Self, RestoreError> {
        let dir = scratch_tables();
        let create = || {
            let name = TableName { after: 0, through: index };
            dir.create(name, index).map_err(|error| scratch_error(source, error))
        };

        let expiry_queue = KeySorter::new(&dir, index, TablePart::ExpiryQueue);
        let counts = RecordCounts::default();
        Ok(Self {
            source,
            index,
            map: create()?,
            expiry_queue,
            counts,
            doubtful: create()?,
            missing: Vec::new(),
            first_lost: None,
        })
    }

    /// Writes the state of every key that the layers have.
    fn take_all(
        &mut self,
        mut pairs: Layers<'_>,
        mut expiries: Layers<'_>,
        progress: &ProgressReporter,
    ) -> Result<(), RestoreError> {
        let mut bytes = 0;
        let mut is_after_missing = false;
        while let Some(step) = pairs.step()? {
            let (key, pair) = match step {
                Step::Key(key, pair) => (key, pair),
                Step::Between(range, state) => {
                    let is_certain = self.note_doubt(&state);
                    // The keys between two such ranges are named singly, so the ranges can be joined.
                    match self.missing.last_mut() {
                        _ if is_certain => {}
                        Some(last) if is_after_missing => last.below = range.below,
                        Some(_) | None => self.missing.push(range),
                    }
                    is_after_missing = !is_certain;
                    continue;
                }
            };

            let mut is_certain = self.note_doubt(&pair);
            if let Some((value, version)) = pair.record {
                let expiry = expiries.state_of(&key)?;
                is_certain &= self.note_doubt(&expiry);
                let record = TableRecord { part: TablePart::Pairs, key: &key, value: &value, version };
                self.add_pair(record, expiry.record.map(|(end, _)| end))
                    .map_err(|error| scratch_error(self.source, error))?;

                let before = bytes;
                bytes += (key.len() + value.len()) as u64;
                if before / BYTES_PER_PROGRESS_REPORT != bytes / BYTES_PER_PROGRESS_REPORT {
                    progress.report(progress::Step::Reading, bytes, None);
                }
            }

            if !is_certain {
                let record =
                    TableRecord { part: TablePart::Pairs, key: &key, value: &[], version: self.index };
                self.doubtful.add(record).map_err(|error| scratch_error(self.source, error))?;
            }
        }
        Ok(())
    }

    /// Returns whether `state` is certain, and otherwise notes from where on writes may be lost.
    fn note_doubt(&mut self, state: &KeyState) -> bool {
        let Some(after) = state.doubtful_after else { return true };
        self.first_lost = self.first_lost.into_iter().chain([Index(after + 1)]).min();
        false
    }

    /// Writes a pair, and its TTL if it has an `expiry`.
    fn add_pair(&mut self, pair: TableRecord<'_>, expiry: Option<Bytes>) -> Result<(), SnapshotError> {
        self.counts.add(pair);
        self.map.add(pair)?;
        let Some(value) = &expiry else { return Ok(()) };

        let expiry = TableRecord { part: TablePart::Expiries, value, version: self.index, ..pair };
        self.counts.add(expiry);
        self.expiry_queue.add(queue_key_of(expiry))?;
        self.map.add(expiry)
    }

    /// Returns the salvaged map, which has the sessions of `head`, and what is in doubt about it.
    fn finish(self, head: &StateMachine) -> Result<(StateMachine, Doubts), RestoreError> {
        let Self { source, mut map, expiry_queue, counts, doubtful, missing, first_lost, .. } = self;
        let publish = || -> Result<[Table; 2], SnapshotError> {
            expiry_queue.finish(&mut map)?;
            Ok([map.publish()?, doubtful.publish()?])
        };

        let [table, doubtful] = publish().map_err(|error| scratch_error(source, error))?;
        Ok((head.with_records_of(table, &counts), Doubts::new(missing, doubtful, first_lost)))
    }
}
