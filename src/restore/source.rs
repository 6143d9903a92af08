//! One source of a restore, opened for reading: a backup, or the data directory of a stopped member. Either may be damaged.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{Header, Reader, SnapshotError, read_header};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{Salvaged, salvage};

use super::RestoreError;
use crate::kv::{self, Limits, Proposal, Span, StateMachine};
use crate::node::snapshot::jobs;
use crate::node::stop::chain;
use crate::raft::entry::{self, Bootstrap, CONFIGURATION, Kind};
use crate::raft::membership::configuration::{Configuration, ConfigurationError};
use crate::source::{self, Identified};

pub(super) struct Opened<F: Fs> {
    pub(super) path: PathBuf,
    /// The backup itself, or the newest intact snapshot in a data directory.
    pub(super) snapshot: Option<Reader>,
    /// The readable headers of all its snapshot files, intact or not, newest first.
    pub(super) headers: Vec<SnapshotHeader>,
    pub(super) log: Option<Salvaged<F>>,
    pub(super) damage: Option<String>,
    /// Why a node would refuse to start from this source as a stale copy. Its content is intact.
    pub(super) outdated: Option<String>,
}

pub(super) struct SnapshotHeader {
    pub(super) path: PathBuf,
    pub(super) position: Position,
    pub(super) authority: ClusterId,
    pub(super) configuration: Configuration,
}

impl<F: Fs> Opened<F> {
    pub(super) fn new(fs: &F, path: &Path) -> Result<Self, RestoreError> {
        let opened = match source::identify(fs, path)? {
            Identified::InPlace(_) => Self::in_place(fs, path)?,
            Identified::Received(backup) => Self::received(path, *backup),
        };
        opened.snapshot.as_ref().map_or(Ok(()), |snapshot| refuse_later(snapshot, path))?;
        Ok(opened)
    }

    fn received(path: &Path, backup: Reader) -> Self {
        let headers =
            SnapshotHeader::new(path.into(), backup.header(), backup.roster()).into_iter().collect();
        Self { path: path.into(), snapshot: Some(backup), headers, log: None, damage: None, outdated: None }
    }

    fn in_place(fs: &F, path: &Path) -> Result<Self, RestoreError> {
        let unread = |source| RestoreError::Directory { path: path.into(), source };
        let is_file = fs
            .list(path)
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound));
        let log = (!is_file).then(|| salvage(fs.clone(), path, CONFIGURATION)).transpose().map_err(unread)?;
        let files =
            log.as_ref().map_or_else(|| Ok(vec![path.into()]), Salvaged::snapshots).map_err(unread)?;
        let mut damage = log.as_ref().and_then(Salvaged::damage).map(ToString::to_string);
        let mut snapshot = None;
        for file in &files {
            match Reader::open_file(fs, file) {
                Ok(reader) => {
                    snapshot = Some(reader);
                    break;
                }
                Err(error @ (SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. })) => {
                    damage.get_or_insert_with(|| chain(&error));
                }
                Err(source) => return Err(RestoreError::Snapshot(source)),
            }
        }
        let headers = files.into_iter().filter_map(|file| SnapshotHeader::read(fs, file)).collect();
        let outdated = raftmap_storage::forgot::words(fs, path).ok().flatten();
        Ok(Self { path: path.into(), snapshot, headers, log, damage, outdated })
    }

    /// The last entry that the source has, or had before it was damaged.
    pub(super) fn last(&self) -> Position {
        let log = self.log.as_ref().map_or(Position::ZERO, |log| log.last(Index(u64::MAX)));
        self.headers.iter().map(|header| header.position).fold(log, later)
    }

    /// The highest term that the source has seen.
    pub(super) fn term(&self) -> Term {
        self.log.as_ref().map_or(Term(0), Salvaged::term).max(self.last().term)
    }

    /// The log's first entry, and the empty map that it describes.
    pub(super) fn bootstrap(&mut self) -> Option<(Bootstrap, StateMachine)> {
        let bootstrap = Bootstrap::decode(&self.log.as_mut()?.entry(Index(1))?.payload).ok()?;
        let limits = Limits::decode(&bootstrap.limits).ok()?;
        Some((bootstrap, StateMachine::new(limits)))
    }

    /// Whether the source's own history has another entry at this index, or ends before it in a later term.
    pub(super) fn contradicts(&self, entry: Position) -> bool {
        let last = self.last();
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
    pub(super) fn map_at(&mut self, position: Position) -> Option<StateMachine> {
        let snapshot = self.snapshot.as_ref().filter(|it| it.id().position.index <= position.index);
        if let Some(snapshot) = snapshot.filter(|it| it.id().position == position) {
            return jobs::map_of(snapshot).ok();
        }
        let (_, piece) =
            self.log.as_ref()?.place(position.index).filter(|(term, _)| *term == position.term)?;
        let mut map = match snapshot {
            Some(snapshot) => jobs::map_of(snapshot).ok()?,
            None => self.bootstrap()?.1,
        };
        let log = self.log.as_mut()?;
        while map.applied().index < position.index {
            let index = map.applied().index.next();
            log.place(index).filter(|(term, found)| *found == piece && *term >= map.applied().term)?;
            apply(&mut map, &log.entry(index)?).ok()?;
        }
        (map.applied() == position).then_some(map)
    }
}

impl SnapshotHeader {
    fn read(fs: &impl Fs, path: PathBuf) -> Option<Self> {
        let (header, configuration) = read_header(fs, &path).ok()?;
        Self::new(path, &header, &configuration)
    }

    fn new(path: PathBuf, header: &Header, configuration: &[u8]) -> Option<Self> {
        let configuration = match configuration.is_empty() {
            true => Configuration::first(&header.membership.voters),
            false => Configuration::decode(configuration).ok()?,
        };
        Some(Self { path, position: header.position, authority: header.cluster, configuration })
    }
}

/// An intact snapshot that this release cannot decode must not be passed over as if it were damaged.
fn refuse_later(snapshot: &Reader, path: &Path) -> Result<(), RestoreError> {
    let first = snapshot.content().next().transpose().map_err(RestoreError::Snapshot)?.unwrap_or_default();
    let content = kv::Restore::new().feed(first.get(..1).unwrap_or_default());
    let what = match (jobs::configuration_of(snapshot), content) {
        (Err(ConfigurationError::Version(_)), _) => "a configuration format",
        (_, Err(kv::RestoreError::Version { .. })) => "a content format",
        _ => return Ok(()),
    };
    Err(RestoreError::Snapshot(SnapshotError::Unsupported { path: path.into(), what }))
}

/// Applies the next entry to the map. Returns the configuration, if the entry is one.
pub(super) fn apply(map: &mut StateMachine, entry: &Entry) -> Result<Option<Configuration>, RestoreError> {
    let position = entry.position;
    let unknown = |what: String| RestoreError::Entry { index: position.index.0, what };
    if entry::first_index(entry) != map.applied().index.next() {
        return Err(unknown(format!("it does not follow entry {}", map.applied())));
    }
    match entry::kind(&entry.payload).map_err(|error| unknown(error.to_string()))? {
        Kind::NoOp | Kind::Bootstrap => map.skip(position),
        Kind::Configuration => {
            map.skip(position);
            return Configuration::decode(&entry.payload)
                .map(Some)
                .map_err(|error| unknown(error.to_string()));
        }
        Kind::Command => {
            let body = entry.payload.get(1..).unwrap_or_default();
            let proposal = Proposal::decode(body, map.limits());
            map.apply(position, proposal.map_err(|error| unknown(error.to_string()))?)
                .map_err(|error| RestoreError::Snapshot(error.into()))?;
        }
        Kind::Span => {
            let (count, body) = entry::span_body(&entry.payload);
            let span = Span::decode(count, body).map_err(|error| unknown(error.to_string()))?;
            for (position, proposal) in entry::positions(entry).zip(span.proposals()) {
                map.apply(position, proposal).map_err(|error| RestoreError::Snapshot(error.into()))?;
            }
        }
    }
    Ok(None)
}

/// Orders last entries as an election does: by term, and within a term by index (Raft paper 5.4.1).
pub(super) fn rank(position: Position) -> (Term, Index) {
    (position.term, position.index)
}

/// The position with the higher [`rank`].
pub(super) fn later(one: Position, other: Position) -> Position {
    if rank(one) < rank(other) { other } else { one }
}
