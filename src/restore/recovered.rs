//! Recovers a cluster's state from its *sources*, which are backups and the data directories of stopped members.
//!
//! 1. Open the sources, and check that they hold one history ([`lineage`](super::lineage)).
//! 2. Load the newest intact snapshot among all sources. Without a snapshot, start from an empty map.
//! 3. Find the log entries that belong to the history.
//! 4. Apply those entries in order, taking each from any source that has it intact. Stop at the first entry that no
//!    source has.
//!
//! Step 3 is needed because a log may hold entries that a later leader has overwritten, and because damage splits a log
//! into *pieces*, each without gaps. The most up-to-date log defines the history. Two logs that share an entry agree on
//! all earlier entries (the Log Matching property, Raft paper 5.3), so walking back from the last entry shows which
//! pieces have the right entries.
//!
//! For example, log A has entries 1 to 4 and 7 to 9, and has lost 5 and 6. Log B has entries 1 to 8. If B has the same
//! term as A at index 8, then B belongs to the history up to that index, and supplies entries 5 and 6. Without B,
//! nothing connects A's two pieces, and the restore ends at entry 4.
//!
//! A [`SalvagedLog`] is what is left of one log. It often knows the *place* of an entry, its term and its piece, even
//! if the entry itself cannot be read.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use raftmap_storage::fs::Fs;
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{ContiguousLogRun, SalvagedLog};

use super::evidence::{RestoreSourceFacts, logged_configurations};
use super::in_file::FileBackedSnapshot;
use super::lineage::RestoreSourceComparison;
use super::past_damage::DamageTolerantReplay;
use super::snapshot::{SourceReadOptions, SourceSnapshot};
use super::source::{self, OpenedSource, more_up_to_date, up_to_date_rank};
use super::{RestoreError, Source, canonical_path};
use crate::kv::{LeaseKind, StateMachine};
use crate::progress::ProgressReporter;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::replica::wall_clock::{take_clock_mark, time_since};
use crate::server::io::clock_file::read_clock_offset;
use crate::server::io::private_files::wall_clock_ms;
use crate::server::io::snapshot::lease_marks::LeaseMarks;
use crate::server::io::snapshot::load;

/// The state that was recovered from the sources, ready to be restored or exported.
pub(super) struct RecoveredState<F: Fs> {
    /// A description of each source, in the order in which they were named.
    pub(super) sources: Vec<Source>,
    /// The cluster name, which the restored directory keeps.
    pub(super) cluster: ClusterId,
    /// The id of the cluster whose history this is.
    pub(super) cluster_id: Option<ClusterUuid>,
    /// The recovered map. If `in_file` is set, the map lacks its pairs.
    pub(super) map: StateMachine,
    /// The snapshot file that holds the pairs, if the snapshot is large and no entry follows it.
    pub(super) in_file: Option<FileBackedSnapshot>,
    /// The keys that damage has made uncertain. Set only for an export from tables (the files of a map that is larger
    /// than memory) that may be damaged.
    pub(super) past_damage: Option<DamageTolerantReplay>,
    /// Receives the progress of writing the restored directory.
    pub(super) progress: ProgressReporter,
    /// The newest configuration among the applied entries.
    pub(super) configuration: Configuration,
    /// The wall clock minus log time in milliseconds, if a source knows it. It tells how old the state is.
    pub(super) clock_offset_ms: Option<i64>,
    /// The highest term in any source.
    pub(super) term: Term,
    /// The index after the map's last entry, if the replay ended because of damage. See `replay` for the three cases.
    pub(super) missing: Option<Index>,
    /// The Unix time at which the sources were read, or `None` in a simulation.
    pub(super) read_at_ms: Option<u64>,
    /// Keeps the sources locked, so that no node starts from one while it is read or restored.
    _held: Vec<OpenedSource<F>>,
}

impl<F: Fs> RecoveredState<F> {
    /// Returns the time that has passed since the map's last entry, or zero if that is unknown.
    pub(super) fn age(&self) -> Duration {
        time_since(self.map.log_time(), self.clock_offset_ms, wall_clock_ms())
    }

    /// Releases the locks on the sources, so that nodes can start from them. The state stays readable, because it is in
    /// memory or in files that are held open and never changed.
    pub(super) fn unlock_sources(&mut self) {
        self._held.clear();
    }
}

/// Opens the sources at `paths`, and merges their content. A source that is named twice counts once.
pub(super) fn recover_from_sources<F: Fs>(
    fs: &F,
    paths: &[PathBuf],
    reading: &SourceReadOptions,
) -> Result<RecoveredState<F>, RestoreError> {
    let mut named = BTreeSet::new();
    let paths = paths.iter().filter(|path| named.insert(canonical_path(path)));
    let mut opened = paths.map(|path| OpenedSource::new(fs, path, reading)).collect::<Result<Vec<_>, _>>()?;
    if opened.is_empty() {
        return Err(RestoreError::NoSource);
    }

    let merged = merge_restore_sources(fs, &mut opened, reading);

    // A read may have failed for another reason than damage. The entry is then not lost, so any conclusion drawn
    // without it is void, even an error.
    for source in &mut opened {
        if let Some(failure) = source.log.as_mut().and_then(SalvagedLog::take_non_corruption_error) {
            return Err(RestoreError::Directory { path: source.path.clone(), source: failure });
        }
    }

    Ok(RecoveredState { _held: opened, ..merged? })
}

/// Compares the opened sources, and replays their logs on top of the newest snapshot. The result does not hold the
/// sources' locks yet.
fn merge_restore_sources<F: Fs>(
    fs: &F,
    opened: &mut [OpenedSource<F>],
    reading: &SourceReadOptions,
) -> Result<RecoveredState<F>, RestoreError> {
    // Step 1: compare the sources. `facts` has what each source shows about its cluster. `comparison` fails if they
    // contradict each other, and says which sources may be used.
    let facts =
        opened.iter_mut().map(|source| RestoreSourceFacts::of(fs, source)).collect::<Result<Vec<_>, _>>()?;
    let comparison = RestoreSourceComparison::of(&facts, opened)?;
    let sources =
        opened.iter().enumerate().map(|(at, source)| comparison.summarize_source(at, source)).collect();
    let term = opened.iter().map(OpenedSource::highest_term_seen).max().unwrap_or_default();

    // Step 2: load the starting state from the sources that belong to the history.
    let used = opened.iter_mut().enumerate().filter(|(at, _)| comparison.is_source_used(*at));
    let mut used: Vec<&mut OpenedSource<F>> = used.map(|(_, source)| source).collect();
    let Some(StartingState { cluster, mut configuration, map, in_file }) =
        starting_state_for_replay(&mut used)?
    else {
        comparison.check_ignored_sources(Position::ZERO)?;
        return Err(no_beginning_error(&used));
    };
    comparison.check_replaced_sources(map.applied())?;

    let backup_offset_ms = take_clock_mark(&mut configuration);

    // The replay sets `missing`, the lines after it `cluster_id` and `clock_offset_ms`, and the caller `_held`.
    let mut state = RecoveredState {
        sources,
        cluster,
        cluster_id: None,
        term,
        map,
        in_file,
        past_damage: reading.passes_damage.then(DamageTolerantReplay::default),
        progress: reading.progress.clone(),
        configuration,
        clock_offset_ms: None,
        missing: None,
        read_at_ms: None,
        _held: Vec::new(),
    };

    // Steps 3 and 4: replay the logs.
    state.replay(&mut used)?;
    state.adopt_later_bans(&used);
    comparison.check_ignored_sources(state.map.applied())?;
    state.cluster_id = state.configuration.cluster_id().or(comparison.cluster_id());

    // The highest offset gives the lowest age, so that one wrong clock expires nothing early.
    let (logged, version) = (state.map.applied().term, state.configuration.cluster_version);
    let offsets = used.iter().filter_map(|source| read_clock_offset(fs, &source.path, logged, version));
    state.clock_offset_ms = offsets.chain(backup_offset_ms).max();
    Ok(state)
}

/// Returns the error for sources that have no state to start from, with their damage if they have any.
fn no_beginning_error<F: Fs>(sources: &[&mut OpenedSource<F>]) -> RestoreError {
    let damage: Vec<&str> = sources.iter().filter_map(|source| source.damage.as_deref()).collect();
    if damage.is_empty() {
        return RestoreError::NoBeginning;
    }

    let is_in_tables = sources.iter().any(|source| source.has_damaged_table);
    RestoreError::Damaged { what: damage.join("; "), is_in_tables }
}

/// The state from which the replay starts. The fields mean the same as in [`RecoveredState`].
struct StartingState {
    cluster: ClusterId,
    configuration: Configuration,
    map: StateMachine,
    in_file: Option<FileBackedSnapshot>,
}

/// Returns the state from which the replay starts: the newest intact snapshot, or else an empty map if a log has its
/// first entry. Returns `None` if there is neither.
fn starting_state_for_replay<F: Fs>(
    opened: &mut [&mut OpenedSource<F>],
) -> Result<Option<StartingState>, RestoreError> {
    // Find the highest index in any log. `last(limit)` is a log's last entry up to `limit`, so `u64::MAX` means no
    // limit.
    let logs = opened.iter().filter_map(|source| source.log.as_ref());
    let log_end = logs.map(|log| log.last(Index(u64::MAX)).index).max().unwrap_or_default();

    // Try the snapshots from the newest to the oldest.
    let mut snapshots: Vec<&mut SourceSnapshot> =
        opened.iter_mut().filter_map(|source| source.snapshot.as_mut()).collect();
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(up_to_date_rank(snapshot.position())));
    for snapshot in snapshots {
        // A snapshot stays in its file if it is too large for memory, and no log has an entry to apply to it. Then read
        // only its *outline*, the map without the pairs. Otherwise load the whole map. Either way, `map` is `None` if
        // the content is invalid.
        let stays_in_file = snapshot.needs_copy_to_table() && log_end <= snapshot.position().index;
        let outline = if stays_in_file { snapshot.outline()? } else { None };
        let map = if stays_in_file {
            outline.as_ref().map(|outline| outline.to_map())
        } else {
            snapshot.load_state_machine()?
        };

        // A snapshot that cannot be decoded is skipped in favour of an older snapshot.
        if let (Some(mut map), Ok(mut configuration)) =
            (map, load::read_snapshot_configuration(&snapshot.reader))
        {
            // The replay keeps track of the leased keys from here on.
            let leased = snapshot.leased_keys(&LeaseMarks::take_from(&mut configuration))?;
            for key in &leased {
                map.restore_leased_key(LeaseKind::Private, key);
            }

            let in_file = outline.map(|outline| FileBackedSnapshot::new(snapshot.clone(), outline, leased));
            let cluster = snapshot.reader.header().cluster;
            return Ok(Some(StartingState { cluster, configuration, map, in_file }));
        }
    }

    // Without a snapshot, start from the log's first entry, which has the initial voters and the map's limits.
    let Some((bootstrap, map)) = opened.iter_mut().find_map(|source| source.initial_state()) else {
        return Ok(None);
    };
    let configuration = Configuration::from_bootstrap_voters(&bootstrap.voters);
    Ok(Some(StartingState { cluster: bootstrap.cluster, configuration, map, in_file: None }))
}

/// The log pieces that belong to the recovered history. The key is the log's number and the piece, and the value is the
/// highest index up to which that piece belongs.
type PieceLimits = BTreeMap<(usize, ContiguousLogRun), Index>;

/// An index at which the sources do not determine the right entry.
struct UnclearIndex(Index);

impl<F: Fs> RecoveredState<F> {
    /// Applies the entries after the map's position, stopping at the first entry that no source has intact.
    ///
    /// Sets `missing` if damage has cut the history short, which happens in three ways:
    ///
    /// 1. A gap that no log bridges separates the newest entries from the older ones.
    /// 2. An entry of the history is known to exist, but no log has a usable copy.
    /// 3. Every log that ends at the last applied entry may have lost further entries without a trace.
    fn replay(&mut self, opened: &mut [&mut OpenedSource<F>]) -> Result<(), RestoreError> {
        let mut logs: Vec<&mut SalvagedLog<F>> =
            opened.iter_mut().filter_map(|source| source.log.as_mut()).collect();

        // Case 1: if the history is unclear at some index, it must end below that index. Start without a limit, and
        // lower the limit until the selection succeeds.
        let base = self.map.applied();
        let mut limit = Index(u64::MAX);
        let mut is_cut_short = false;
        let (last, piece_limits) = loop {
            match select_log_pieces(&logs, base, limit) {
                Ok(found) => break found,
                Err(UnclearIndex(unclear)) => {
                    is_cut_short = true;
                    limit = unclear.prev();
                }
            }
        };

        // Apply the entries, watching for case 2. Terms never decrease, so an entry of an earlier term does not
        // continue this history.
        while self.map.applied().index < last {
            let index = self.map.applied().index.next();
            match read_entry_of_history(&mut logs, &piece_limits, index, last) {
                Some(entry) if entry.position.term >= self.map.applied().term => self.execute(&entry)?,
                Some(_) | None => {
                    is_cut_short = true;
                    break;
                }
            }
        }

        // Case 3: nothing is missing as long as one log is known to really end here.
        let end = self.map.applied();
        let ending_here: Vec<_> = logs.iter().filter(|log| log.last(Index(u64::MAX)) == end).collect();
        if !ending_here.is_empty() && ending_here.iter().all(|log| log.may_have_lost_tail_entries()) {
            is_cut_short = true;
        }

        self.missing = is_cut_short.then(|| end.index.next());
        Ok(())
    }

    /// Takes the revoked keys and the removed ids from the newest configuration that lies beyond the replayed entries.
    /// Damage that cuts the history short must not give anybody their access back.
    fn adopt_later_bans(&mut self, opened: &[&mut OpenedSource<F>]) {
        let in_log = opened.iter().flat_map(|source| logged_configurations(source));
        let headers = opened.iter().flat_map(|source| &source.headers);
        let all = in_log.chain(headers.map(|header| (header.position, header.configuration.clone())));

        if let Some((position, mut newest)) = all.max_by_key(|(position, _)| up_to_date_rank(*position))
            && up_to_date_rank(position) > up_to_date_rank(self.map.applied())
        {
            // The header of a backup has marks among its revoked keys.
            LeaseMarks::take_from(&mut newest);
            take_clock_mark(&mut newest);
            self.configuration.revoked = newest.revoked;
            self.configuration.closed = newest.closed;
        }
    }

    /// Applies the next entry to the map, and keeps track of the newest configuration.
    fn execute(&mut self, entry: &Entry) -> Result<(), RestoreError> {
        if let Some(past_damage) = &mut self.past_damage {
            return past_damage.apply_or_skip_entry(&mut self.map, entry);
        }

        if let Some(configuration) = source::apply_entry(&mut self.map, entry)? {
            self.configuration = configuration;
        }
        Ok(())
    }
}

/// Reads the entry at `index` from the first log that has it intact, within the `piece_limits` of the history. An entry
/// that spans several indexes must end at or below `last`.
fn read_entry_of_history<F: Fs>(
    logs: &mut [&mut SalvagedLog<F>],
    piece_limits: &PieceLimits,
    index: Index,
    last: Index,
) -> Option<Entry> {
    for (log_number, log) in logs.iter_mut().enumerate() {
        let Some((_, piece)) = log.place(index) else { continue };
        let Some(highest) = piece_limits.get(&(log_number, piece)) else { continue };

        if index <= *highest
            && let Some(entry) = log.entry(index)
            && entry.position.index <= last
        {
            return Some(entry);
        }
    }
    None
}

/// Finds the log pieces that belong to the history, walking from the most up-to-date entry at or below `limit` down to
/// `base`, the position of the starting state. Returns the index of that entry, and the pieces.
///
/// Two entries with the same index and term have the same predecessors. So once a piece is right at one index, it is
/// right at all its lower indexes. With the logs of the module's example:
///
/// 1. At index 9, A's upper piece has the most up-to-date entry, and is selected.
/// 2. At index 8, that piece gives the right term. B has the same term, so B is selected up to 8.
/// 3. At indexes 6 and 5, B gives the right term.
/// 4. At index 4, A's lower piece has the same term as B, and is selected up to 4.
///
/// # Errors
/// Returns the highest index at which the sources do not determine the right entry.
fn select_log_pieces<F: Fs>(
    logs: &[&mut SalvagedLog<F>],
    base: Position,
    limit: Index,
) -> Result<(Index, PieceLimits), UnclearIndex> {
    let best = logs.iter().map(|log| log.last(limit)).fold(base, more_up_to_date);
    let mut piece_limits = PieceLimits::new();

    for index in (base.index.0 + 1..=best.index.0).rev().map(Index) {
        // Yields `(log number, (term, piece))` for each log that has this index.
        let places =
            || logs.iter().enumerate().filter_map(|(log_number, log)| Some((log_number, log.place(index)?)));

        // A piece that belongs to the history at a higher index has the right term here too.
        let known =
            places().find(|(log_number, (_, piece))| piece_limits.contains_key(&(*log_number, *piece)));
        let term = match known {
            Some((_, (term, _))) => term,
            None if index == best.index => best.term,
            None => return Err(UnclearIndex(index)),
        };

        // Every other piece with the same term belongs to the history from here down.
        for (log_number, (found_term, piece)) in places() {
            if found_term == term {
                piece_limits.entry((log_number, piece)).or_insert(index);
            }
        }
    }

    Ok((best.index, piece_limits))
}
