//! Recovers a cluster's state from its *sources*, which are backups and the data directories of stopped members.
//!
//! 1. Open the sources, and check that they hold one history ([`lineage`](super::lineage)).
//! 2. Load the newest intact snapshot among all sources. Without a snapshot, start from an empty map.
//! 3. Find the log entries that belong to the history.
//! 4. Apply those entries in order, taking each from any source that has it intact. Stop at the first entry that no
//!    source has.
//! 5. If that ends before a newer snapshot that is damaged, [salvage](super::salvage) that snapshot, and replay
//!    the logs on it instead. If no source has any pair to start from, that snapshot counts as empty.
//! 6. If the log is that of a cluster's only member, go on past its gaps. No other leader has replaced its entries.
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
use raftmap_storage::names::LOG_CLOCK_FILE;
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{ContiguousLogRun, SalvagedLog};

use super::damaged::DamagedSnapshot;
use super::doubts::Doubts;
use super::evidence::{RestoreSourceFacts, logged_configurations};
use super::in_file::FileBackedSnapshot;
use super::lineage::RestoreSourceComparison;
use super::salvage::{self, Salvaged};
use super::snapshot::{SourceReadOptions, table_read_error};
use super::source::{self, OpenedSource, more_up_to_date, up_to_date_rank};
use super::start::{StartingState, start_without_first_entries, starting_state_for_replay};
use super::{RestoreError, Source, canonical_path};
use crate::kv::StateMachine;
use crate::migrate::backup_age;
use crate::migrate::clock::{is_clock_file_damaged, read_anchor};
use crate::raft::entry::first_index;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};
use crate::replica::machine::time::anchors;
use crate::restore::progress::ProgressReporter;
use crate::server::io::clocks::unix_ms;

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
    /// The position of the snapshot from which the replay has started.
    start: Position,
    /// The snapshot file that holds the pairs, if the snapshot is large and no entry follows it.
    pub(super) in_file: Option<FileBackedSnapshot>,
    /// The keys that damage has made uncertain.
    pub(super) doubts: Doubts,
    /// Why a node would refuse a source as a stale copy, if it would.
    pub(super) staleness: Option<String>,
    /// Receives the progress of writing the restored directory.
    pub(super) progress: ProgressReporter,
    /// The newest configuration among the applied entries.
    pub(super) configuration: Configuration,
    /// The wall clock minus log time in milliseconds, if the replay has started from a backup of release 0.9.0.
    clock_offset_ms: Option<i64>,
    /// Whether damage hides how old the state is, and so which keys have expired.
    pub(super) has_lost_age: bool,
    /// The highest term in any source.
    pub(super) term: Term,
    /// The index of the first entry that is lost to damage. See `replay` for the three cases.
    pub(super) missing: Option<Index>,
    /// The Unix time at which the sources were read, or `None` in a simulation.
    pub(super) read_at_ms: Option<u64>,
    /// Keeps the sources locked, so that no node starts from one while it is read or restored.
    _held: Vec<OpenedSource<F>>,
}

impl<F: Fs> RecoveredState<F> {
    /// Returns the time that has passed since the map's last entry, or zero if that is unknown.
    pub(super) fn age(&self) -> Duration {
        anchors::age(&self.map, unix_ms())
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
    let mut sources: Vec<Source> =
        opened.iter().enumerate().map(|(at, source)| comparison.summarize_source(at, source)).collect();
    let term = opened.iter().map(OpenedSource::highest_term_seen).max().unwrap_or_default();

    // Steps 2 to 4, with the sources that belong to the history.
    let used = opened.iter_mut().enumerate().filter(|(at, _)| comparison.is_source_used(*at));
    let mut used: Vec<&mut OpenedSource<F>> = used.map(|(_, source)| source).collect();
    let start = starting_state_for_replay(&mut used)?.or_else(|| start_without_first_entries(fs, &used));
    let mut state = start.map(|start| RecoveredState::replayed(start, &mut used, reading)).transpose()?;
    let mut proof = Ok(());
    if let Some(RecoveredState { start, .. }) = state {
        let has_start = |source: &&&mut OpenedSource<F>| {
            source.snapshot.as_ref().is_some_and(|snapshot| snapshot.position() == start)
        };
        let owner = used.iter().find(has_start).map(|source| source.path.as_path());
        proof = comparison
            .check_replaced_sources(start, owner)
            .and(comparison.check_continuing_sources(start, owner));
    } else if used.iter().all(|source| source.damaged.is_none()) {
        // With no pair left to start from, the writes after a snapshot are still worth keeping.
        for source in &mut used {
            source.damaged = source.destroyed.take();
        }
    }

    // Step 5. A source that cannot be compared with the snapshot may still fill its holes, but with doubtful pairs.
    if let Some((own, position)) = salvage::newest_damaged(&used)
        && state.as_ref().is_none_or(|state| {
            !state.has_reached(position) || (proof.is_err() && state.start.index < position.index)
        })
    {
        let owner = Some(used[own].path.as_path());
        let unproven = comparison.check_replaced_sources(position, owner).err();
        let continued = comparison.check_continuing_sources(position, owner);
        let salvaged = salvage::salvage(&mut used, own, unproven.is_none(), &reading.progress)?;
        if let Some(Salvaged { cluster, configuration, clock_offset_ms, map, doubts }) = salvaged {
            let is_whole = doubts.is_empty();
            let start = StartingState { cluster, configuration, clock_offset_ms, map, in_file: None, doubts };
            describe_salvage(&mut sources, used[own], unproven.as_ref());
            state = Some(RecoveredState::replayed(start, &mut used, reading)?);
            proof = unproven.filter(|_| is_whole).map_or(continued, Err);
        }
    }

    let Some(mut state) = state else {
        comparison.check_ignored_sources(Position::ZERO)?;
        return Err(no_beginning_error(&used));
    };
    proof?;
    comparison.check_ignored_sources(state.map.applied())?;

    state.replay_past_gaps(&mut used)?;
    state.adopt_later_bans(&used);
    state.doubts.mend_leases_and_queues(&mut state.map).map_err(table_read_error)?;

    state.cluster_id = state.configuration.cluster_id().or(comparison.cluster_id());

    let logged = state.map.applied().term;
    let in_files = used.iter().filter_map(|source| read_anchor(fs, &source.path, logged));
    backup_age::date(&mut state.map, state.clock_offset_ms, in_files);

    if state.map.anchors().is_empty() && state.map.keys_with_ttl_count() > 0 {
        let has_lost_head = used.iter().flat_map(|source| &source.damaged).any(|damaged| !damaged.has_head());
        state.has_lost_age = has_lost_head || state.missing.is_some();
        for source in sources.iter_mut().filter(|source| is_clock_file_damaged(fs, &source.path)) {
            state.has_lost_age = true;
            source
                .damage
                .get_or_insert_with(|| format!("{} is damaged", source.path.join(LOG_CLOCK_FILE).display()));
        }
    }
    Ok(RecoveredState { sources, term, ..state })
}

/// Adds to the damage of the salvaged source what its doubtful keys do not show. `unproven` is the result of comparing
/// the other sources with it.
fn describe_salvage<F: Fs>(
    sources: &mut [Source],
    salvaged: &OpenedSource<F>,
    unproven: Option<&RestoreError>,
) {
    let described = sources.iter_mut().find(|source| source.path == salvaged.path);
    let Some(damage) = described.and_then(|source| source.damage.as_mut()) else { return };

    let has_header = |position| salvaged.headers.iter().any(|header| header.position == position);
    let has_settings = |snapshot: &DamagedSnapshot| snapshot.has_head() && has_header(snapshot.position);
    if !salvaged.damaged.as_ref().is_none_or(has_settings) {
        damage.push_str("; the map's limits, its quota and its revoked keys may be outdated or reset");
    }
    if let Some(RestoreError::Incomparable { older, .. }) = unproven {
        let older = older.display();
        damage.push_str(&format!(
            "; nothing shows that it contains the writes of {older}, which only fills its holes"
        ));
    }
}

/// Returns the error for sources that have no state to start from, with their damage if they have any.
fn no_beginning_error<F: Fs>(sources: &[&mut OpenedSource<F>]) -> RestoreError {
    let damage: Vec<&str> = sources.iter().filter_map(|source| source.damage.as_deref()).collect();
    if damage.is_empty() {
        return RestoreError::NoBeginning;
    }

    RestoreError::Damaged { what: damage.join("; ") }
}

/// The log pieces that belong to the recovered history. The key is the log's number and the piece, and the value is the
/// highest index up to which that piece belongs.
type PieceLimits = BTreeMap<(usize, ContiguousLogRun), Index>;

/// An index at which the sources do not determine the right entry.
struct UnclearIndex(Index);

impl<F: Fs> RecoveredState<F> {
    /// Replays the logs of `opened` on `start`. The caller fills in what concerns all sources, and holds their locks.
    fn replayed(
        start: StartingState,
        opened: &mut [&mut OpenedSource<F>],
        reading: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        let StartingState { cluster, configuration, clock_offset_ms, map, in_file, doubts } = start;
        let mut state = Self {
            sources: Vec::new(),
            cluster,
            cluster_id: None,
            term: Term(0),
            start: map.applied(),
            map,
            in_file,
            doubts,
            staleness: opened.iter().find_map(|source| source.outdated.clone()),
            progress: reading.progress.clone(),
            clock_offset_ms,
            configuration,
            has_lost_age: false,
            missing: None,
            read_at_ms: None,
            _held: Vec::new(),
        };
        state.replay(opened)?;
        Ok(state)
    }

    /// Returns whether the map has the committed entry at `position`.
    fn has_reached(&self, position: Position) -> bool {
        self.map.applied().index >= position.index && self.map.applied().term >= position.term
    }

    /// Applies the entries after the map's position, stopping at the first entry that no source has intact.
    ///
    /// Sets `missing` if damage has cut the history short, which happens in three ways:
    ///
    /// 1. A gap that no log bridges separates the newest entries from the older ones.
    /// 2. An entry of the history is known to exist, but no log has a usable copy.
    /// 3. A log may have lost its end without a trace, and no other is known to end at the last applied entry.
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

        // Apply the entries, watching for case 2.
        while self.map.applied().index < last {
            let index = self.map.applied().index.next();
            let is_in_history = |log_number, log: &SalvagedLog<F>| {
                let highest = log.place(index).and_then(|(_, piece)| piece_limits.get(&(log_number, piece)));
                highest.is_some_and(|highest| index <= *highest)
            };

            let mut usable =
                logs.iter_mut().enumerate().filter(|(log_number, log)| is_in_history(*log_number, log));
            let entry =
                usable.find_map(|(_, log)| log.entry(index)).filter(|entry| entry.position.index <= last);
            if !entry.map_or(Ok(false), |entry| self.execute(&entry))? {
                is_cut_short = true;
                break;
            }
        }

        // Case 3: nothing is missing as long as one log is known to really end here.
        let end = self.map.applied();
        let ends_here =
            |log: &&mut SalvagedLog<F>| log.last(Index(u64::MAX)) == end && !log.may_have_lost_tail_entries();
        if !logs.iter().any(ends_here) && logs.iter().any(|log| log.may_have_lost_tail_entries()) {
            is_cut_short = true;
        }

        self.missing = is_cut_short.then(|| end.index.next());
        Ok(())
    }

    /// Applies the readable entries after the first lost one, if the only log is that of a cluster's only member.
    fn replay_past_gaps(&mut self, opened: &mut [&mut OpenedSource<F>]) -> Result<(), RestoreError> {
        let is_alone =
            |configuration: &Configuration| configuration.members_and_leaving_voters().count() == 1;
        let mut logged = opened.iter().flat_map(|source| logged_configurations(source));
        if self.missing.is_none() || !is_alone(&self.configuration) || !logged.all(|(_, it)| is_alone(&it)) {
            return Ok(());
        }
        let mut logs: Vec<_> = opened.iter_mut().filter_map(|source| source.log.as_mut()).collect();
        let [log] = &mut logs[..] else { return Ok(()) };
        let last = log.last(Index(u64::MAX)).index;
        let has_lost_tail = log.may_have_lost_tail_entries();

        let mut current_piece = None;
        for index in log.indexes() {
            let applied = self.map.applied();
            if index <= applied.index {
                continue;
            }
            let Some(entry) = log.entry(index) else { continue };

            // Even between consecutive indexes, a gap may have replaced an entry that the member had taken back.
            let piece = log.place(index).map(|(_, piece)| piece);
            let is_next = first_index(&entry) == applied.index.next();
            if std::mem::replace(&mut current_piece, piece) != piece || !is_next {
                self.doubts.lose_entries_before(index);
            }
            if !is_next {
                self.map.jump_to_position(Position { index: index.prev(), ..applied });
            }
            self.execute(&entry)?;
        }

        // If the end is lost too, even the writes after a gap may be outdated.
        let next = self.map.applied().index.next();
        if current_piece.is_some() && (next <= last || has_lost_tail) {
            self.doubts.lose_entries_before(next);
        }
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
            crate::migrate::lease_marks::remove_from(&mut newest);
            self.configuration.revoked = newest.revoked;
            self.configuration.closed = newest.closed;
        }
    }

    /// Applies the next entry to the map, and keeps track of the newest configuration. Returns `false` if the entry is
    /// of an earlier term, and so does not continue this history.
    fn execute(&mut self, entry: &Entry) -> Result<bool, RestoreError> {
        if entry.position.term < self.map.applied().term {
            return Ok(false);
        }

        let doubts = &mut self.doubts;
        let apply = |map: &mut _, position, proposal| doubts.apply(map, position, proposal);
        if let Some(configuration) = source::apply_entry_with(&mut self.map, entry, apply)? {
            self.configuration = configuration;
        }
        Ok(true)
    }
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
