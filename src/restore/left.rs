//! What is left of a cluster: the newest sound snapshot among all sources, and the log behind it, each entry from whoever
//! has it whole.
//!
//! Two logs that share an entry agree on everything before it (the Log Matching property, Raft paper 5.3). So from the last
//! entry of the best log downwards it is known which logs, and which pieces of damaged ones, have the entries that belong there.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use raftmap_storage::fs::Fs;
use raftmap_storage::snapshot::{Reader, SnapshotError};
use raftmap_storage::types::{ClusterId, Entry, Index, Position, Term};
use raftmap_storage::{Piece, Salvaged, salvage};

use super::{RestoreError, Source};
use crate::error::chain;
use crate::kv::{Limits, Proposal, StateMachine};
use crate::node::jobs;
use crate::raft::entry::{self, Bootstrap, Kind, ROSTER};
use crate::raft::roster::Roster;

/// Everything that could be put together.
pub(super) struct Left<F: Fs> {
    pub(super) sources: Vec<Source>,
    pub(super) cluster: ClusterId,
    pub(super) map: StateMachine,
    /// The newest that the map has passed.
    pub(super) roster: Roster,
    /// The highest that anybody has seen.
    pub(super) term: Term,
    /// The first entry that no source has whole, though a later one tells that it was there.
    pub(super) missing: Option<Index>,
    /// Nobody starts on a source while it is read, or while its cluster begins elsewhere.
    _held: Vec<Opened<F>>,
}

/// A source, open.
struct Opened<F: Fs> {
    path: PathBuf,
    /// A backup's, or the newest sound one in a directory.
    snapshot: Option<Reader>,
    log: Option<Salvaged<F>>,
    damage: Option<String>,
}

/// Reads the sources and puts together what they have.
pub(super) fn gather<F: Fs>(fs: &F, paths: &[PathBuf]) -> Result<Left<F>, RestoreError> {
    let mut opened = paths.iter().map(|path| Opened::new(fs, path)).collect::<Result<Vec<_>, _>>()?;
    if opened.is_empty() {
        return Err(RestoreError::NoSource);
    }
    check_kinship(&opened)?;
    let (cluster, roster, map) = begin(&mut opened)?;
    let mut left = Left {
        sources: opened.iter().map(Opened::describe).collect(),
        cluster,
        term: opened.iter().map(Opened::term).max().unwrap_or_default(),
        map,
        roster,
        missing: None,
        _held: Vec::new(),
    };
    left.replay(&mut opened)?;
    left._held = opened;
    Ok(left)
}

impl<F: Fs> Opened<F> {
    fn new(fs: &F, path: &Path) -> Result<Self, RestoreError> {
        let path = path.to_path_buf();
        if fs
            .list(&path)
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotADirectory | ErrorKind::NotFound))
        {
            let (snapshot, damage) = sound(fs, &path)?;
            return Ok(Self { path, snapshot, log: None, damage });
        }
        let unread = |source| RestoreError::Directory { path: path.clone(), source };
        let log = salvage(fs.clone(), &path, ROSTER).map_err(unread)?;
        let (mut snapshot, mut damage) = (None, log.damage().map(ToString::to_string));
        for file in log.snapshots().map_err(unread)? {
            let (found, damaged) = sound(fs, &file)?;
            (snapshot, damage) = (found, damage.or(damaged));
            if snapshot.is_some() {
                break;
            }
        }
        Ok(Self { path, snapshot, log: Some(log), damage })
    }

    fn last(&self) -> Position {
        let log = self.log.as_ref().map_or(Position::ZERO, |log| log.last(Index(u64::MAX)));
        later(log, self.snapshot.as_ref().map_or(Position::ZERO, |snapshot| snapshot.id().position))
    }

    fn term(&self) -> Term {
        self.log.as_ref().map_or(Term(0), Salvaged::term).max(self.last().term)
    }

    fn describe(&self) -> Source {
        let Position { index, term } = self.last();
        Source { path: self.path.clone(), index: index.0, term: term.0, damage: self.damage.clone() }
    }

    /// The newest roster, if it has any.
    fn roster(&self) -> Option<Roster> {
        let newest = self.log.as_ref().and_then(|log| log.kept().last());
        let entry = newest.and_then(|entry| Roster::decode(&entry.payload).ok());
        entry.or_else(|| jobs::roster_of(self.snapshot.as_ref()?).ok())
    }

    fn cluster(&self) -> Option<ClusterId> {
        let named = self.log.as_ref().and_then(Salvaged::identity).map(|identity| identity.cluster);
        named.or_else(|| Some(self.snapshot.as_ref()?.header().cluster))
    }
}

/// A snapshot file, or what is damaged in it.
fn sound(fs: &impl Fs, path: &Path) -> Result<(Option<Reader>, Option<String>), RestoreError> {
    match Reader::open_file(fs, path) {
        Ok(reader) => Ok((Some(reader), None)),
        Err(error @ (SnapshotError::Damaged { .. } | SnapshotError::Unreadable { .. })) => {
            Ok((None, Some(chain(&error))))
        }
        Err(source) => Err(RestoreError::Snapshot(source)),
    }
}

/// The one of the later term, and in one term the one further on.
fn later(one: Position, other: Position) -> Position {
    if (one.term, one.index) < (other.term, other.index) { other } else { one }
}

/// All sources must be of one cluster, and of one era where they tell.
fn check_kinship<F: Fs>(opened: &[Opened<F>]) -> Result<(), RestoreError> {
    let mixed = |(one, other): (&Opened<F>, &Opened<F>)| {
        let (one, other) = (one.path.clone(), other.path.clone());
        Err(RestoreError::OtherCluster { one, other })
    };
    let pairs = || opened.iter().zip(opened.iter().skip(1));
    if let Some(pair) = pairs()
        .find(|(one, other)| one.cluster().zip(other.cluster()).is_some_and(|(one, other)| one != other))
    {
        return mixed(pair);
    }
    let named: Vec<(&Opened<F>, [u8; 32])> = opened
        .iter()
        .filter_map(|source| Some((source, source.roster()?.origin)))
        .filter(|(_, origin)| *origin != [0; 32])
        .collect();
    let pair = named.iter().zip(named.iter().skip(1)).find(|((_, one), (_, other))| one != other);
    pair.map_or(Ok(()), |((one, _), (other, _))| mixed((*one, *other)))
}

/// The newest sound snapshot, or an empty map where a log has its first entry.
fn begin<F: Fs>(opened: &mut [Opened<F>]) -> Result<(ClusterId, Roster, StateMachine), RestoreError> {
    let mut snapshots: Vec<&Reader> = opened.iter().filter_map(|source| source.snapshot.as_ref()).collect();
    snapshots.sort_by_key(|snapshot| {
        let Position { index, term } = snapshot.id().position;
        std::cmp::Reverse((term, index))
    });
    for snapshot in snapshots {
        if let (Ok(map), Ok(roster)) = (jobs::map_of(snapshot), jobs::roster_of(snapshot)) {
            return Ok((snapshot.header().cluster, roster, map));
        }
    }
    let first = opened.iter_mut().find_map(|source| source.log.as_mut()?.entry(Index(1)));
    let bootstrap = first.and_then(|entry| Bootstrap::decode(&entry.payload).ok());
    let bootstrap = bootstrap.ok_or(RestoreError::NoBeginning)?;
    let limits = Limits::decode(&bootstrap.limits).map_err(|_| RestoreError::NoBeginning)?;
    Ok((bootstrap.cluster, Roster::first(&bootstrap.voters), StateMachine::new(limits)))
}

/// Of each piece of each log the highest entry that belongs into the whole: everything before it in that piece does, too.
type Belongs = BTreeMap<(usize, Piece), Index>;

impl<F: Fs> Left<F> {
    /// Executes what stands behind the map, up to the first entry that nobody has whole.
    fn replay(&mut self, opened: &mut [Opened<F>]) -> Result<(), RestoreError> {
        let mut logs: Vec<&mut Salvaged<F>> =
            opened.iter_mut().filter_map(|source| source.log.as_mut()).collect();
        let base = self.map.applied();
        let mut limit = Index(u64::MAX);
        let (last, belongs) = loop {
            match put_together(&logs, base, limit) {
                Ok(found) => break found,
                Err(unknown) => (self.missing, limit) = (Some(unknown), unknown.prev()),
            }
        };
        for index in (base.index.0 + 1..=last.0).map(Index) {
            let whole = logs.iter_mut().enumerate().find_map(|(at, log)| {
                let (_, piece) = log.place(index)?;
                belongs.get(&(at, piece)).filter(|highest| **highest >= index)?;
                log.entry(index)
            });
            match whole.filter(|entry| entry.position.term >= self.map.applied().term) {
                Some(entry) => self.execute(&entry)?,
                None => {
                    self.missing = Some(index);
                    break;
                }
            }
        }
        Ok(())
    }

    fn execute(&mut self, entry: &Entry) -> Result<(), RestoreError> {
        let position = entry.position;
        let unknown = |what: String| RestoreError::Entry { index: position.index.0, what };
        match entry::kind(&entry.payload).map_err(|error| unknown(error.to_string()))? {
            Kind::NoOp | Kind::Bootstrap => self.map.skip(position),
            Kind::Roster => {
                self.roster = Roster::decode(&entry.payload).map_err(|error| unknown(error.to_string()))?;
                self.map.skip(position);
            }
            Kind::Command => {
                let body = entry.payload.get(1..).unwrap_or_default();
                let proposal = Proposal::decode(body, self.map.limits());
                self.map.apply(position, proposal.map_err(|error| unknown(error.to_string()))?);
            }
        }
        Ok(())
    }
}

/// From the best last entry up to `limit` down to `base`.
///
/// # Errors
/// The highest entry of which nobody can tell which one belongs there.
fn put_together<F: Fs>(
    logs: &[&mut Salvaged<F>],
    base: Position,
    limit: Index,
) -> Result<(Index, Belongs), Index> {
    let best = logs.iter().map(|log| log.last(limit)).fold(base, later);
    let mut belongs = Belongs::new();
    for index in (base.index.0 + 1..=best.index.0).rev().map(Index) {
        let places = || logs.iter().enumerate().filter_map(|(at, log)| Some((at, log.place(index)?)));
        let known = places().find(|(at, (_, piece))| belongs.contains_key(&(*at, *piece)));
        let term = match known {
            Some((_, (term, _))) => term,
            None if index == best.index => best.term,
            None => return Err(index),
        };
        for (at, (_, piece)) in places().filter(|(_, (found, _))| *found == term).collect::<Vec<_>>() {
            belongs.entry((at, piece)).or_insert(index);
        }
    }
    Ok((best.index, belongs))
}
