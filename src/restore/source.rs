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
//! A snapshot may keep its pairs in [tables](crate::replica::tables). It is intact only if its tables are. Otherwise
//! its parts are kept for a [salvage](super::salvage).
//!
//! The module also applies log entries to a map, as a running node would. An entry holds *proposals*, the commands for
//! the map: none if it is one of Raft's own entries, and several if it is a [span](crate::kv::span).

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::names::{FENCED, SETTINGS_FILE};
use raftmap_storage::snapshot::{
    SalvagedSnapshotFile, SnapshotError, SnapshotFileHeader, SnapshotFileReader, file_name, parse_file_name,
    read_header_with_fields,
};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{SalvagedLog, salvage};

use super::RestoreError;
use super::damaged::{DamagedContent, DamagedSnapshot};
use super::snapshot::{SourceReadOptions, SourceSnapshot, table_dir, table_read_error};
use crate::kv::{self, Limits, MultiWriteSpan, Proposal, ReadResult, StateMachine};
use crate::raft::entry::{self, BootstrapEntry, CONFIGURATION, EntryKind};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::replica::stop::chain;
use crate::restore::input::{self, SourceKind};
use crate::server::io::snapshot::fields::SnapshotFields;
use crate::server::io::snapshot::{load, settings};
use crate::server::start::state::check_not_restoring;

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
    /// What is left of a damaged snapshot that is newer than `snapshot`.
    pub(super) damaged: Option<DamagedSnapshot>,
    /// A snapshot of which no pair is left, if the log has later entries.
    pub(super) destroyed: Option<DamagedSnapshot>,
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
    pub(super) fields: SnapshotFields,
}

impl<F: Fs> OpenedSource<F> {
    /// Opens the backup or the data directory at `path`.
    pub(super) fn new(fs: &F, path: &Path, reading: &SourceReadOptions) -> Result<Self, RestoreError> {
        match input::identify_restore_source(fs, path, &reading.progress)? {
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
        let headers = SnapshotHeader::new(path.into(), backup.header(), backup.roster(), backup.fields())
            .into_iter()
            .collect();
        reject_later_format(&backup, path)?;

        let snapshot = Some(SourceSnapshot::from_backup(backup, path, reading)?);
        Ok(Self {
            path: path.into(),
            snapshot,
            headers,
            log: None,
            damage: None,
            damaged: None,
            destroyed: None,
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

            // The leader of another history may have left a snapshot with a node that then fenced itself. The log shows
            // which snapshot is the node's own. If damage has cost that record, the copy of the settings does.
            if fs.open(&path.join(FENCED), false).is_ok() {
                let copied = settings::read_copy(fs, path).map(|(copy, _)| copy.header().position);
                let own =
                    log.recorded_snapshot().into_iter().chain(copied.filter(|_| log.damage().is_some()));
                let own = Vec::from_iter(own.map(|position| path.join(file_name(position))));
                let has_all_entries = own.is_empty() && log.place(Index(1)).is_some();
                if log.damage().is_none() || has_all_entries || own.iter().any(|file| files.contains(file)) {
                    files.retain(|file| own.contains(file));
                }
            }
            (Some(log), files)
        };

        // A node leaves a marker in its directory once its peers have shown that the directory was rolled back.
        let outdated = raftmap_storage::forgot::read_stale_marker_reason(fs, path).ok().flatten();
        let damage = log.as_ref().and_then(SalvagedLog::damage).map(ToString::to_string);
        let headers = files.iter().filter_map(|file| SnapshotHeader::read(fs, file.clone())).collect();
        let mut source = Self {
            path: path.into(),
            snapshot: None,
            headers,
            log,
            damage,
            damaged: None,
            destroyed: None,
            outdated,
        };
        source.open_newest_snapshot(fs, &files, reading)?;
        Ok(source)
    }

    /// Takes the newest intact snapshot among `files`, and notes the damage of the newer ones.
    fn open_newest_snapshot(
        &mut self,
        fs: &F,
        files: &[PathBuf],
        reading: &SourceReadOptions,
    ) -> Result<(), RestoreError> {
        // The log still names a snapshot whose file was deleted.
        let named = |file: &PathBuf| parse_file_name(file.file_name()?.to_str()?);
        if let Some(recorded) = self.log.as_ref().and_then(SalvagedLog::recorded_snapshot)
            && files.first().and_then(named).is_none_or(|newest| newest.index < recorded.index)
        {
            self.damage.get_or_insert_with(|| {
                format!("{} is missing", self.path.join(file_name(recorded)).display())
            });
            self.keep_damaged_snapshot(fs, recorded, None)?;
        }

        for file in files {
            let reader = self.open_snapshot_file(fs, file, reading)?;
            if let Some(reader) = &reader {
                self.snapshot = self.open_snapshot(fs, reader.clone(), reading)?;
            }
            if self.snapshot.is_some() {
                break;
            }
            if let Some(position) = named(file).filter(|_| self.damaged.is_none()) {
                self.keep_damaged_snapshot(fs, position, reader)?;
            }
        }
        Ok(())
    }

    /// Verifies a snapshot file, and reads past a single wrong byte. Returns `None` after any wider damage.
    fn open_snapshot_file(
        &mut self,
        fs: &F,
        file: &Path,
        reading: &SourceReadOptions,
    ) -> Result<Option<SnapshotFileReader>, RestoreError> {
        let progress = reading.progress.verification_callback();
        let reader = match SnapshotFileReader::open_file_with_progress(fs, file, progress) {
            Ok(reader) => Some(reader),
            Err(error @ SnapshotError::Damaged { offset, .. }) => {
                let mended =
                    SnapshotFileReader::open_mended(fs, file, offset).map_err(RestoreError::Snapshot)?;
                let remark = if mended.is_some() { ", in one byte that the checksums correct" } else { "" };
                self.damage.get_or_insert_with(|| chain(&error) + remark);
                mended
            }
            Err(error @ SnapshotError::Unreadable { .. }) => {
                self.damage.get_or_insert_with(|| chain(&error));
                None
            }
            Err(error) => return Err(RestoreError::Snapshot(error)),
        };

        let Some(reader) = reader else { return Ok(None) };
        reject_later_format(&reader, &self.path)?;

        // The wrong byte may have been in the header.
        if self.headers.iter().all(|header| header.path != file) {
            self.headers.extend(SnapshotHeader::new(
                file.into(),
                reader.header(),
                reader.roster(),
                reader.fields(),
            ));
            self.headers.sort_by_key(|header| Reverse(header.position.index));
        }
        Ok(Some(reader))
    }

    /// Completes an intact snapshot file with its tables, if it has any. Returns `None` if one is damaged or missing.
    fn open_snapshot(
        &mut self,
        fs: &F,
        reader: SnapshotFileReader,
        reading: &SourceReadOptions,
    ) -> Result<Option<SourceSnapshot>, RestoreError> {
        let Some(log) = &self.log else {
            return SourceSnapshot::from_backup(reader, &self.path, reading).map(Some);
        };
        let damage = match SourceSnapshot::in_directory(reader, fs, &self.path, log.disk(), reading) {
            Err(RestoreError::Snapshot(
                error @ (SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. }),
            )) => chain(&error),
            Err(RestoreError::Snapshot(SnapshotError::Missing { path })) => {
                format!("the tables for the log indexes of {} are missing", path.display())
            }
            opened => return opened.map(Some),
        };

        self.damage.get_or_insert(damage);
        Ok(None)
    }

    /// Keeps what is left of the snapshot at `position`, if the source is a directory. `file` is
    /// `None` if the snapshot file is damaged or missing.
    fn keep_damaged_snapshot(
        &mut self,
        fs: &F,
        position: Position,
        file: Option<SnapshotFileReader>,
    ) -> Result<(), RestoreError> {
        let Some(disk) = self.log.as_ref().map(SalvagedLog::disk) else { return Ok(()) };
        let tables = table_dir(fs, &self.path, disk)
            .salvage_tables(position.index.0)
            .map_err(RestoreError::Snapshot)?;
        let damaged_file = match SalvagedSnapshotFile::open(fs, &self.path.join(file_name(position))) {
            Err(SnapshotError::Missing { .. }) => None,
            opened => opened.map_err(RestoreError::Snapshot)?.filter(|_| file.is_none()),
        };
        let content = damaged_file.map_or(Ok(None), |file| DamagedContent::survey(file, position.index.0))?;

        // The copy of the settings stands in for the header. A copy from before the first snapshot has only the limits.
        let copy = settings::read_copy(fs, &self.path)
            .filter(|(copy, _)| copy.header().position.index <= position.index);
        if let Some((copy, _)) = &copy
            && copy.header().position != Position::ZERO
            && self.headers.iter().all(|header| header.position.index < copy.header().position.index)
        {
            let header = SnapshotHeader::new(
                self.path.join(SETTINGS_FILE),
                copy.header(),
                copy.roster(),
                copy.fields(),
            );
            self.headers.splice(..0, header);
        }

        let has_pairs = !tables.is_empty() || content.is_some();
        let snapshot =
            DamagedSnapshot { position, file, content, tables, copied_head: copy.map(|(_, head)| head) };
        if has_pairs {
            self.damaged = Some(snapshot);
        } else if self.last_entry_position().index > position.index {
            self.destroyed.get_or_insert(snapshot);
        }
        Ok(())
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
        let (header, configuration, fields) = read_header_with_fields(fs, &path).ok()?;
        Self::new(path, &header, &configuration, &fields)
    }

    /// Decodes a header and its encoded configuration. An empty `configuration` means cluster version 1, at which the
    /// header lists only the voters.
    fn new(path: PathBuf, header: &SnapshotFileHeader, configuration: &[u8], fields: &[u8]) -> Option<Self> {
        let mut configuration = if configuration.is_empty() {
            Configuration::from_bootstrap_voters(&header.membership.voters)
        } else {
            Configuration::decode(configuration).ok()?
        };
        let fields = SnapshotFields::decode(fields, &mut configuration, &path).ok()?;
        Some(Self { path, position: header.position, authority: header.cluster, configuration, fields })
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
        (Err(ConfigurationError::ClusterVersion(_)), _) => "a cluster version",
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
    apply_entry_with(map, entry, |map, position, proposal| map.apply(position, proposal).map(drop))
}

/// Like [`apply_entry`], but leaves each proposal to `apply`.
pub(super) fn apply_entry_with(
    map: &mut StateMachine,
    entry: &Entry,
    mut apply: impl FnMut(&mut StateMachine, Position, Proposal) -> ReadResult<()>,
) -> Result<Option<Configuration>, RestoreError> {
    let is_configuration = matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Configuration));
    let configuration = is_configuration.then(|| Configuration::decode(&entry.payload)).transpose();
    let configuration = configuration.map_err(|error| unsupported_entry(entry, error))?;

    for (position, proposal) in decode_proposals(map, entry)? {
        apply(map, position, proposal).map_err(table_read_error)?;
    }

    // Raft's own entries hold no proposals, but still advance the map's position.
    if map.applied() != entry.position {
        map.skip_entry(entry.position);
    }
    Ok(configuration)
}

/// Decodes the proposals in `entry`, each with its position. The entry must be the next entry of `map`. Raft's own
/// entries hold no proposals.
fn decode_proposals(map: &StateMachine, entry: &Entry) -> Result<Vec<(Position, Proposal)>, RestoreError> {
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
