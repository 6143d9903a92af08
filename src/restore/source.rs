//! Opens one *source* of a restore for reading: a backup, or the data directory of a stopped member.
//!
//! A backup is a single snapshot file. A data directory has a log and any number of snapshots. Either may be damaged,
//! which is not an error here, because another source may supply the missing parts. An [`OpenedSource`] holds whatever
//! is still readable, and a description of the damage.
//!
//! Damage can split a log into several *pieces*, each without gaps. An earlier piece may hold entries that the node has
//! since overwritten, so entries of different pieces cannot simply be combined. `SalvagedLog::place` returns the term
//! and the piece of an index, even if the entry there cannot be read.
//!
//! A snapshot of a map that is larger than memory keeps its pairs in separate files, the *tables*. It is intact only if
//! its tables are.
//!
//! The module also applies log entries to a map, as a running node would. An entry holds *proposals*, the commands for
//! the map: none if it is one of Raft's own entries, and several if it is a *span*.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::names::FENCED;
use raftmap_storage::snapshot::{
    SnapshotError, SnapshotFileHeader, SnapshotFileReader, file_name, read_header,
};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{SalvagedLog, salvage};

use super::RestoreError;
use super::snapshot::{SourceReadOptions, SourceSnapshot, table_read_error};
use crate::kv::{self, Limits, MultiWriteSpan, Proposal, StateMachine};
use crate::raft::Version;
use crate::raft::entry::{self, BootstrapEntry, CONFIGURATION, EntryKind};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::replica::stop::chain;
use crate::replica::tables::damage::TableDamage;
use crate::server::io::snapshot::load;
use crate::server::start::state::check_not_restoring;
use crate::source::{self, SourceKind};

/// The readable parts of one backup or data directory.
pub(super) struct OpenedSource<F: Fs> {
    pub(super) path: PathBuf,
    /// The backup itself, or the newest intact snapshot in a data directory.
    pub(super) snapshot: Option<SourceSnapshot>,
    /// The readable headers of all the source's snapshot files, intact or not, newest first.
    pub(super) headers: Vec<SnapshotHeader>,
    /// What is left of the log, or `None` for a backup. This value holds the lock on the directory.
    pub(super) log: Option<SalvagedLog<F>>,
    /// A description of the first damage that was found, if any.
    pub(super) damage: Option<String>,
    /// Whether a snapshot was skipped because one of its tables is damaged or missing.
    pub(super) has_damaged_table: bool,
    /// The reason why a node would refuse to start from this source as a stale copy, if it would. The content is still
    /// intact.
    pub(super) outdated: Option<String>,
}

/// The header of a snapshot file, which may be readable even if the content is damaged.
pub(super) struct SnapshotHeader {
    pub(super) path: PathBuf,
    /// The last log entry that the snapshot covers.
    pub(super) position: Position,
    /// The cluster name, which comes from the certificate authority.
    pub(super) authority: ClusterId,
    /// The cluster's configuration at `position`.
    pub(super) configuration: Configuration,
}

impl<F: Fs> OpenedSource<F> {
    /// Opens the backup or the data directory at `path`.
    pub(super) fn new(fs: &F, path: &Path, reading: &SourceReadOptions) -> Result<Self, RestoreError> {
        match source::identify_restore_source(fs, path, &reading.progress)? {
            SourceKind::InPlace(_) => Self::open_in_place(fs, path, reading),
            SourceKind::Received(backup) => Self::from_received_backup(path, *backup, reading),
        }
    }

    /// Opens a backup that first had to be received from a pipe or decompressed.
    fn from_received_backup(
        path: &Path,
        backup: SnapshotFileReader,
        reading: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
        // A snapshot's roster is its encoded configuration.
        let headers =
            SnapshotHeader::new(path.into(), backup.header(), backup.roster()).into_iter().collect();
        reject_later_format(&backup, path)?;

        let snapshot = Some(SourceSnapshot::from_backup(backup, path, reading)?);
        Ok(Self {
            path: path.into(),
            snapshot,
            headers,
            log: None,
            damage: None,
            has_damaged_table: false,
            outdated: None,
        })
    }

    /// Opens a data directory, or a backup file that can be read where it lies.
    fn open_in_place(fs: &F, path: &Path, reading: &SourceReadOptions) -> Result<Self, RestoreError> {
        let unreadable = |source| RestoreError::Directory { path: path.into(), source };
        let is_file = fs
            .list(path)
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound));

        // A backup is its own snapshot file. A data directory lists its snapshot files, newest first.
        let (log, files) = if is_file {
            (None, vec![path.to_path_buf()])
        } else {
            // Read what is left of the log, and keep its configuration entries in memory.
            let log = salvage(fs.clone(), path, CONFIGURATION);
            let has_entries = log.as_ref().is_ok_and(|log| log.last(Index(u64::MAX)) != Position::ZERO);
            if !has_entries {
                check_not_restoring(fs, path).map_err(unreadable)?;
            }

            let log = log.map_err(unreadable)?;
            let mut files = log.snapshots().map_err(unreadable)?;

            // The leader of another history may have left a snapshot with a node that then fenced itself. An intact log
            // shows which snapshot is the node's own.
            if log.damage().is_none() && fs.open(&path.join(FENCED), false).is_ok() {
                let own = log.recorded_snapshot().map(|position| path.join(file_name(position)));
                files.retain(|file| Some(file) == own.as_ref());
            }
            (Some(log), files)
        };

        let mut damage = log.as_ref().and_then(SalvagedLog::damage).map(ToString::to_string);
        let mut snapshot = None;
        let mut has_damaged_table = false;

        // Take the newest intact snapshot, and note the damage of the newer snapshots.
        for file in &files {
            match open_snapshot(fs, file, path, log.as_ref(), reading) {
                Ok(opened) => {
                    snapshot = Some(opened);
                    break;
                }
                Err(RestoreError::Snapshot(
                    error @ (SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. }),
                )) => {
                    has_damaged_table |= TableDamage::from_error(&error).is_some();
                    damage.get_or_insert_with(|| chain(&error));
                }
                // The snapshot file is there, so the missing file is one of its tables.
                Err(RestoreError::Snapshot(SnapshotError::Missing { path: table })) if table != *file => {
                    has_damaged_table = true;
                    damage.get_or_insert_with(|| {
                        format!("the tables for the log indexes of {} are missing", table.display())
                    });
                }
                Err(error) => return Err(error),
            }
        }

        let headers = files.into_iter().filter_map(|file| SnapshotHeader::read(fs, file)).collect();
        // A node leaves a marker in its directory once its peers have shown that the directory was rolled back.
        let outdated = raftmap_storage::forgot::read_stale_marker_reason(fs, path).ok().flatten();
        Ok(Self { path: path.into(), snapshot, headers, log, damage, has_damaged_table, outdated })
    }

    /// Returns the position of the last entry that the source has, or had before it was damaged.
    pub(super) fn last_entry_position(&self) -> Position {
        let log = self.log.as_ref().map_or(Position::ZERO, |log| log.last(Index(u64::MAX)));
        self.headers.iter().map(|header| header.position).fold(log, more_up_to_date)
    }

    /// Returns the highest term that the source has seen.
    pub(super) fn highest_term_seen(&self) -> Term {
        self.log.as_ref().map_or(Term(0), SalvagedLog::term).max(self.last_entry_position().term)
    }

    /// Returns the log's first entry, and an empty map with the limits in that entry. Returns `None` if the entry
    /// cannot be read.
    pub(super) fn initial_state(&mut self) -> Option<(BootstrapEntry, StateMachine)> {
        let bootstrap = BootstrapEntry::decode(&self.log.as_mut()?.entry(Index(1))?.payload).ok()?;
        let limits = Limits::decode(&bootstrap.limits).ok()?;
        Some((bootstrap, StateMachine::new(limits)))
    }

    /// Returns whether the source's own history rules out an entry at position `entry`: the history has another term at
    /// that index, or ends before that index in a later term.
    ///
    /// For example, a log that ends at index 8 in term 3 rules out an entry at index 9 in term 2, because terms never
    /// decrease.
    pub(super) fn contradicts(&self, entry: Position) -> bool {
        let last = self.last_entry_position();
        if last.index < entry.index {
            return last.term > entry.term;
        }

        // Only the log's last piece counts. An earlier piece may hold entries that have since been overwritten.
        let Some(log) = &self.log else { return false };
        let (Some((term, piece)), Some((_, last_piece))) = (log.place(entry.index), log.place(last.index))
        else {
            return false;
        };
        piece == last_piece && term != entry.term
    }

    /// Computes the map as it was after the entry at `position`. Returns `None` if this source alone is not enough for
    /// that.
    pub(super) fn map_at(&mut self, position: Position) -> Result<Option<StateMachine>, RestoreError> {
        if let Some(snapshot) = &mut self.snapshot
            && snapshot.position() == position
        {
            return snapshot.load_state_machine();
        }

        // The log must have the entry at `position`.
        let Some(log) = &self.log else { return Ok(None) };
        let Some((term, piece)) = log.place(position.index) else { return Ok(None) };
        if term != position.term {
            return Ok(None);
        }

        // Start from an earlier snapshot, or else from the log's first entry.
        let start = match self.snapshot.as_mut() {
            Some(snapshot) if snapshot.position().index <= position.index => snapshot.load_state_machine()?,
            Some(_) | None => self.initial_state().map(|(_, map)| map),
        };
        let (Some(mut map), Some(log)) = (start, self.log.as_mut()) else { return Ok(None) };

        // Replay only entries of the piece that holds `position`.
        while map.applied().index < position.index {
            let index = map.applied().index.next();
            let Some((next_term, next_piece)) = log.place(index) else { return Ok(None) };
            if next_piece != piece || next_term < map.applied().term {
                return Ok(None);
            }

            let Some(entry) = log.entry(index) else { return Ok(None) };
            match apply_entry(&mut map, &entry) {
                Ok(_) => {}
                Err(RestoreError::Entry { .. }) => return Ok(None),
                Err(error) => return Err(error),
            }
        }

        Ok((map.applied() == position).then_some(map))
    }
}

impl SnapshotHeader {
    /// Reads the header of the snapshot file at `path`, or returns `None` if the header is unreadable.
    fn read(fs: &impl Fs, path: PathBuf) -> Option<Self> {
        let (header, configuration) = read_header(fs, &path).ok()?;
        Self::new(path, &header, &configuration)
    }

    /// Decodes a header and its encoded configuration. An empty `configuration` means cluster version 1, at which the
    /// header lists only the voters.
    fn new(path: PathBuf, header: &SnapshotFileHeader, configuration: &[u8]) -> Option<Self> {
        let configuration = if configuration.is_empty() {
            Configuration::from_bootstrap_voters(&header.membership.voters)
        } else {
            Configuration::decode(configuration).ok()?
        };
        Some(Self { path, position: header.position, authority: header.cluster, configuration })
    }
}

/// Opens and verifies the snapshot `file` of the source at `source_path`. `log` is `None` if the source is a backup.
fn open_snapshot<F: Fs>(
    fs: &F,
    file: &Path,
    source_path: &Path,
    log: Option<&SalvagedLog<F>>,
    reading: &SourceReadOptions,
) -> Result<SourceSnapshot, RestoreError> {
    let reader =
        SnapshotFileReader::open_file_with_progress(fs, file, reading.progress.verification_callback())
            .map_err(RestoreError::Snapshot)?;
    reject_later_format(&reader, source_path)?;

    match log {
        Some(log) => SourceSnapshot::in_directory(reader, fs, source_path, log.disk(), reading),
        None => SourceSnapshot::from_backup(reader, source_path, reading),
    }
}

/// Fails if a snapshot has a format from a later release. Such a snapshot is intact, and must not be skipped as if it
/// were damaged.
fn reject_later_format(snapshot: &SnapshotFileReader, path: &Path) -> Result<(), RestoreError> {
    // The first byte of the content is its format version.
    let first = snapshot.content().next().transpose().map_err(RestoreError::Snapshot)?.unwrap_or_default();
    let content = kv::SnapshotDecoder::new().feed(first.get(..1).unwrap_or_default());

    let what = match (load::read_snapshot_configuration(snapshot), content) {
        (Err(ConfigurationError::Version(_)), _) => "a configuration format",
        (Ok(configuration), _) if configuration.cluster_version > Version::NEWEST => "a cluster version",
        (_, Err(kv::SnapshotDecodeError::Version { .. })) => "a content format",
        _ => return Ok(()),
    };
    Err(RestoreError::Snapshot(SnapshotError::Unsupported { path: path.into(), what }))
}

/// Applies the next entry to the map. If the entry is a configuration, returns that configuration.
pub(super) fn apply_entry(
    map: &mut StateMachine,
    entry: &Entry,
) -> Result<Option<Configuration>, RestoreError> {
    for (position, proposal) in decode_proposals(map, entry)? {
        map.apply(position, proposal).map_err(table_read_error)?;
    }

    // Raft's own entries hold no proposals, but still advance the map's position.
    if map.applied() != entry.position {
        map.skip_entry(entry.position);
    }

    let is_configuration = matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Configuration));
    if !is_configuration {
        return Ok(None);
    }

    let configuration =
        Configuration::decode(&entry.payload).map_err(|error| unsupported_entry(entry, error))?;
    Ok(Some(configuration))
}

/// Decodes the proposals in `entry`, each with its position. The entry must be the next entry of `map`. Raft's own
/// entries hold no proposals.
pub(super) fn decode_proposals(
    map: &StateMachine,
    entry: &Entry,
) -> Result<Vec<(Position, Proposal)>, RestoreError> {
    if entry::first_index(entry) != map.applied().index.next() {
        return Err(unsupported_entry(entry, format!("it does not follow entry {}", map.applied())));
    }

    Ok(match entry::entry_kind(&entry.payload).map_err(|error| unsupported_entry(entry, error))? {
        EntryKind::NoOp | EntryKind::Bootstrap | EntryKind::Configuration => Vec::new(),
        EntryKind::Command => {
            // The first byte of the payload is the entry's kind.
            let proposal = Proposal::decode(entry.payload.get(1..).unwrap_or_default(), map.limits());
            vec![(entry.position, proposal.map_err(|error| unsupported_entry(entry, error))?)]
        }
        EntryKind::Span => {
            // A span has one log index for each of its writes.
            let (count, body) = entry::split_span_payload(&entry.payload);
            let span =
                MultiWriteSpan::decode(count, body).map_err(|error| unsupported_entry(entry, error))?;
            entry::spanned_positions(entry).zip(span.copy_writes_as_proposals()).collect()
        }
    })
}

/// Returns the error for an intact entry that cannot be applied.
fn unsupported_entry(entry: &Entry, what: impl ToString) -> RestoreError {
    RestoreError::Entry { index: entry.position.index.0, what: what.to_string() }
}

/// Returns the key by which an election compares the last entries of two logs: the term, and then the index (Raft paper
/// 5.4.1).
pub(super) fn up_to_date_rank(position: Position) -> (Term, Index) {
    (position.term, position.index)
}

/// Returns the position with the higher [`up_to_date_rank`].
pub(super) fn more_up_to_date(one: Position, other: Position) -> Position {
    if up_to_date_rank(one) < up_to_date_rank(other) { other } else { one }
}
