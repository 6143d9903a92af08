//! One source of a restore, opened for reading: a backup, or the data directory of a stopped member. Either may be damaged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{SnapshotError, SnapshotFileHeader, SnapshotFileReader, read_header};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{SalvagedLog, salvage};

use super::RestoreError;
use super::snapshot::{SourceReadOptions, SourceSnapshot, table_read_error};
use crate::kv::{self, Limits, MultiWriteSpan, Proposal, StateMachine};
use crate::node::core::stop::chain;
use crate::node::core::tables::damage::TableDamage;
use crate::node::io::snapshot::load;
use crate::raft::entry::{self, BootstrapEntry, CONFIGURATION, EntryKind};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::source::{self, SourceKind};

pub(super) struct OpenedSource<F: Fs> {
    pub(super) path: PathBuf,
    /// The backup itself, or the newest intact snapshot in a data directory.
    pub(super) snapshot: Option<SourceSnapshot>,
    /// The readable headers of all its snapshot files, intact or not, newest first.
    pub(super) headers: Vec<SnapshotHeader>,
    pub(super) log: Option<SalvagedLog<F>>,
    pub(super) damage: Option<String>,
    /// Whether a snapshot was passed over for one of its tables.
    pub(super) has_damaged_table: bool,
    /// Why a node would refuse to start from this source as a stale copy. Its content is intact.
    pub(super) outdated: Option<String>,
}

pub(super) struct SnapshotHeader {
    pub(super) path: PathBuf,
    pub(super) position: Position,
    pub(super) authority: ClusterId,
    pub(super) configuration: Configuration,
}

impl<F: Fs> OpenedSource<F> {
    pub(super) fn new(fs: &F, path: &Path, reading: &SourceReadOptions) -> Result<Self, RestoreError> {
        match source::identify_restore_source(fs, path, &reading.progress)? {
            SourceKind::InPlace(_) => Self::open_in_place(fs, path, reading),
            SourceKind::Received(backup) => Self::from_received_backup(path, *backup, reading),
        }
    }

    fn from_received_backup(
        path: &Path,
        backup: SnapshotFileReader,
        reading: &SourceReadOptions,
    ) -> Result<Self, RestoreError> {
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

    fn open_in_place(fs: &F, path: &Path, reading: &SourceReadOptions) -> Result<Self, RestoreError> {
        let unread = |source| RestoreError::Directory { path: path.into(), source };
        let is_file = fs
            .list(path)
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound));
        let log = (!is_file).then(|| salvage(fs.clone(), path, CONFIGURATION)).transpose().map_err(unread)?;
        let files =
            log.as_ref().map_or_else(|| Ok(vec![path.into()]), SalvagedLog::snapshots).map_err(unread)?;
        let mut damage = log.as_ref().and_then(SalvagedLog::damage).map(ToString::to_string);
        let mut snapshot = None;
        let mut has_damaged_table = false;
        let open = |file| {
            let reader = SnapshotFileReader::open_file_with_progress(
                fs,
                file,
                reading.progress.verification_callback(),
            )
            .map_err(RestoreError::Snapshot)?;
            reject_later_format(&reader, path)?;
            match &log {
                Some(log) => SourceSnapshot::in_directory(reader, (fs, path, log.disk()), reading),
                None => SourceSnapshot::from_backup(reader, path, reading),
            }
        };
        for file in &files {
            match open(file) {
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
        let outdated = raftmap_storage::forgot::read_stale_marker_reason(fs, path).ok().flatten();
        Ok(Self { path: path.into(), snapshot, headers, log, damage, has_damaged_table, outdated })
    }

    /// The last entry that the source has, or had before it was damaged.
    pub(super) fn last_entry_position(&self) -> Position {
        let log = self.log.as_ref().map_or(Position::ZERO, |log| log.last(Index(u64::MAX)));
        self.headers.iter().map(|header| header.position).fold(log, more_up_to_date)
    }

    /// The highest term that the source has seen.
    pub(super) fn highest_term_seen(&self) -> Term {
        self.log.as_ref().map_or(Term(0), SalvagedLog::term).max(self.last_entry_position().term)
    }

    /// The log's first entry, and the empty map that it describes.
    pub(super) fn initial_state(&mut self) -> Option<(BootstrapEntry, StateMachine)> {
        let bootstrap = BootstrapEntry::decode(&self.log.as_mut()?.entry(Index(1))?.payload).ok()?;
        let limits = Limits::decode(&bootstrap.limits).ok()?;
        Some((bootstrap, StateMachine::new(limits)))
    }

    /// Whether the source's own history has another entry at this index, or ends before it in a later term.
    pub(super) fn contradicts(&self, entry: Position) -> bool {
        let last = self.last_entry_position();
        if last.index < entry.index {
            return last.term > entry.term;
        }
        // An earlier piece of a damaged log may hold entries that have since been overwritten.
        let term = self.log.as_ref().and_then(|log| {
            let (term, piece) = log.place(entry.index)?;
            (log.place(last.index)?.1 == piece).then_some(term)
        });
        term.is_some_and(|term| term != entry.term)
    }

    /// The map after the entry at `position`, if this source alone is enough to compute it.
    pub(super) fn map_at(&mut self, position: Position) -> Result<Option<StateMachine>, RestoreError> {
        let snapshot = self.snapshot.as_mut().filter(|it| it.position().index <= position.index);
        let place = self.log.as_ref().and_then(|log| log.place(position.index));
        let piece = place.filter(|(term, _)| *term == position.term).map(|(_, piece)| piece);
        let map = match snapshot {
            Some(snapshot) if snapshot.position() == position => return snapshot.load_state_machine(),
            _ if piece.is_none() => None,
            Some(snapshot) => snapshot.load_state_machine()?,
            None => self.initial_state().map(|(_, map)| map),
        };
        let Some((mut map, log)) = map.zip(self.log.as_mut()) else { return Ok(None) };
        while map.applied().index < position.index {
            let index = map.applied().index.next();
            let place =
                log.place(index).filter(|(term, found)| Some(*found) == piece && *term >= map.applied().term);
            match place.and_then(|_| log.entry(index)).map(|entry| apply_entry(&mut map, &entry)) {
                Some(Ok(_)) => {}
                None | Some(Err(RestoreError::Entry { .. })) => return Ok(None),
                Some(Err(error)) => return Err(error),
            }
        }
        Ok((map.applied() == position).then_some(map))
    }
}

impl SnapshotHeader {
    fn read(fs: &impl Fs, path: PathBuf) -> Option<Self> {
        let (header, configuration) = read_header(fs, &path).ok()?;
        Self::new(path, &header, &configuration)
    }

    fn new(path: PathBuf, header: &SnapshotFileHeader, configuration: &[u8]) -> Option<Self> {
        let configuration = match configuration.is_empty() {
            true => Configuration::from_bootstrap_voters(&header.membership.voters),
            false => Configuration::decode(configuration).ok()?,
        };
        Some(Self { path, position: header.position, authority: header.cluster, configuration })
    }
}

/// An intact snapshot that this release cannot decode must not be passed over as if it were damaged.
fn reject_later_format(snapshot: &SnapshotFileReader, path: &Path) -> Result<(), RestoreError> {
    let first = snapshot.content().next().transpose().map_err(RestoreError::Snapshot)?.unwrap_or_default();
    let content = kv::SnapshotDecoder::new().feed(first.get(..1).unwrap_or_default());
    let what = match (load::read_snapshot_configuration(snapshot), content) {
        (Err(ConfigurationError::Version(_)), _) => "a configuration format",
        (_, Err(kv::SnapshotDecodeError::Version { .. })) => "a content format",
        _ => return Ok(()),
    };
    Err(RestoreError::Snapshot(SnapshotError::Unsupported { path: path.into(), what }))
}

/// Applies the next entry to the map. Returns the configuration, if the entry is one.
pub(super) fn apply_entry(
    map: &mut StateMachine,
    entry: &Entry,
) -> Result<Option<Configuration>, RestoreError> {
    for (position, proposal) in decode_proposals(map, entry)? {
        map.apply(position, proposal).map_err(table_read_error)?;
    }
    if map.applied() != entry.position {
        map.skip_entry(entry.position);
    }
    let is_configuration = matches!(entry::entry_kind(&entry.payload), Ok(EntryKind::Configuration));
    is_configuration
        .then(|| Configuration::decode(&entry.payload))
        .transpose()
        .map_err(|it| unsupported_entry(entry, it))
}

/// The proposals in the map's next entry. Raft's own entries have none.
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
            let proposal = Proposal::decode(entry.payload.get(1..).unwrap_or_default(), map.limits());
            vec![(entry.position, proposal.map_err(|error| unsupported_entry(entry, error))?)]
        }
        EntryKind::Span => {
            let (count, body) = entry::split_span_payload(&entry.payload);
            let span =
                MultiWriteSpan::decode(count, body).map_err(|error| unsupported_entry(entry, error))?;
            entry::spanned_positions(entry).zip(span.copy_writes_as_proposals()).collect()
        }
    })
}

fn unsupported_entry(entry: &Entry, what: impl ToString) -> RestoreError {
    RestoreError::Entry { index: entry.position.index.0, what: what.to_string() }
}

/// Orders last entries as an election does: by term, and within a term by index (Raft paper 5.4.1).
pub(super) fn up_to_date_rank(position: Position) -> (Term, Index) {
    (position.term, position.index)
}

/// The position with the higher [`up_to_date_rank`].
pub(super) fn more_up_to_date(one: Position, other: Position) -> Position {
    if up_to_date_rank(one) < up_to_date_rank(other) { other } else { one }
}
