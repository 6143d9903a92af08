//! What can still be read of a log, damaged or not: for a restore, which takes from each log what others have lost.
//!
//! A sound log is read up to its end. Of a damaged one every frame counts that checks out in its place. What is lost in
//! between may have been a truncation with entries behind it, so a log with lost places is in [`Piece`]s: what one of them
//! has before its last entry stood before that in the log, and of two that is not known.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::error::{Damage, OpenError};
use crate::fs::{Claim, File, Fs, read_exact_at};
use crate::lsn::{Lsn, SegmentId};
use crate::node_file::{self, Identity};
use crate::record::{self, Found, Frame, Record, Seed};
use crate::recover;
use crate::segment::{self, HEADER_LEN, Header};
use crate::snapshot;
use crate::types::{DiskId, Entry, Index, Position, Term};

/// A log that nobody has open, as far as it can be read. Holds the directory for as long as it lives, and changes nothing
/// in it.
pub struct Salvaged<F: Fs> {
    fs: F,
    dir: PathBuf,
    identity: Option<Identity>,
    disk: Option<DiskId>,
    damage: Option<Damage>,
    term: Term,
    places: BTreeMap<Index, Place>,
    /// The piece that is being read, and where it goes on.
    piece: Piece,
    pieces: u64,
    next: Lsn,
    kept: Vec<Entry>,
    /// The segment that an entry was read from last.
    loaded: Option<(SegmentId, Seed, Vec<u8>)>,
    _lock: F::Lock,
}

/// A part of a log in which nothing is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece(u64);

/// An entry that the log has, or once had.
#[derive(Clone, Copy, Debug)]
struct Place {
    term: Term,
    piece: Piece,
    /// Where it stands; `None` where it cannot be read.
    at: Option<Lsn>,
}

/// Reads what there is in `dir`. Entries whose payload begins with `keep` are at hand at once.
///
/// # Errors
/// [`OpenError::InUse`], [`OpenError::Empty`], [`OpenError::Version`] and [`OpenError::Io`], never [`OpenError::Damaged`].
pub fn salvage<F: Fs>(fs: F, dir: &Path, keep: u8) -> Result<Salvaged<F>, OpenError> {
    let lock = recover::take_lock(&fs, dir, Claim::Look)?;
    let names = fs.list(dir).map_err(OpenError::io("list", dir))?;
    let ids: Vec<SegmentId> = names.iter().filter_map(|name| segment::parse_file_name(name)).collect();
    if ids.is_empty() && !names.iter().any(|name| snapshot::parse_file_name(name).is_some()) {
        return Err(OpenError::Empty { path: dir.to_owned() });
    }
    let (end, damage) = match recover::end(&fs, dir) {
        Ok(end) => (end, None),
        Err(OpenError::Damaged(damage)) => (Lsn(u64::MAX), Some(damage)),
        Err(error) => return Err(error),
    };
    let node = node_file::read(&fs, dir).ok();
    let (identity, disk) = node.map(|node| (node.identity, node.disk)).unzip();
    let (dir, places) = (dir.to_owned(), BTreeMap::new());
    let (term, piece, pieces, next, kept, loaded) = (Term(0), Piece(0), 0, Lsn(0), Vec::new(), None);
    let mut log = Salvaged {
        fs,
        dir,
        identity,
        disk,
        damage,
        term,
        places,
        piece,
        pieces,
        next,
        kept,
        loaded,
        _lock: lock,
    };
    for id in ids {
        if let Some((header, bytes)) = load(&log.fs, &log.dir, id) {
            log.disk.get_or_insert(header.disk);
            log.scan(id, &Seed::new(&header), &bytes, end, keep);
        }
    }
    Ok(log)
}

impl<F: Fs> Salvaged<F> {
    /// Whose log it is; `None` where that is lost.
    pub fn identity(&self) -> Option<Identity> {
        self.identity
    }

    /// The id of the data directory: from `NODE`, or else from a segment's header.
    pub fn disk(&self) -> Option<DiskId> {
        self.disk
    }

    /// The index of every entry that the log has, or once had, in order.
    pub fn indexes(&self) -> Vec<Index> {
        self.places.keys().copied().collect()
    }

    /// Why the log would not open. A damaged snapshot is found out when it is read.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_ref()
    }

    /// The highest term that it tells of.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The last entry up to `limit` that it has, or once had.
    pub fn last(&self, limit: Index) -> Position {
        let last = self.places.range(..=limit).next_back();
        last.map_or(Position::ZERO, |(index, place)| Position { index: *index, term: place.term })
    }

    /// The term of the entry at `index`, also where the entry itself cannot be read, and the piece that it is in.
    pub fn place(&self, index: Index) -> Option<(Term, Piece)> {
        self.places.get(&index).map(|place| (place.term, place.piece))
    }

    /// The entries to be kept, in order.
    pub fn kept(&self) -> &[Entry] {
        &self.kept
    }

    /// The snapshot files in the directory, sound or not, the newest first.
    pub fn snapshots(&self) -> Result<Vec<PathBuf>, OpenError> {
        let names = self.fs.list(&self.dir).map_err(OpenError::io("list", &self.dir))?;
        let snapshots = names.into_iter().filter(|name| snapshot::parse_file_name(name).is_some());
        Ok(snapshots.rev().map(|name| self.dir.join(name)).collect())
    }

    /// The entry at `index`, if it can be read.
    pub fn entry(&mut self, index: Index) -> Option<Entry> {
        let at = self.places.get(&index)?.at?;
        if self.loaded.as_ref().is_none_or(|(id, ..)| *id != at.segment_id()) {
            let (header, bytes) = load(&self.fs, &self.dir, at.segment_id())?;
            self.loaded = Some((at.segment_id(), Seed::new(&header), bytes));
        }
        let (_, seed, bytes) = self.loaded.as_ref()?;
        match record::read(seed, bytes, at.offset()) {
            Found::Valid(frame) if frame.position.index == index => Some(entry(&frame)),
            Found::Valid(_) | Found::Zero | Found::Bad { .. } => None,
        }
    }

    /// Takes in every frame of a segment before `end`, whatever stands between them.
    fn scan(&mut self, id: SegmentId, seed: &Seed, bytes: &[u8], end: Lsn, keep: u8) {
        let mut offset = HEADER_LEN;
        while id.at(offset) < end && offset < bytes.len() as u64 {
            let rest = bytes.get(offset as usize..).unwrap_or_default();
            offset += match record::read(seed, bytes, offset) {
                Found::Valid(frame) => {
                    self.follow(id.at(offset), frame.len(), frame.record().ok());
                    self.take(id.at(offset), &frame, keep);
                    frame.len()
                }
                // Its header is intact, and so is what it says of itself.
                Found::Bad { kind: Some(4), position: Some(position), .. } => {
                    let len = record::claimed_len(rest) as u64;
                    self.follow(id.at(offset), len, None);
                    self.put(position, None);
                    len
                }
                // Nearly all of a spare is zeros: many at a time.
                Found::Zero if rest.starts_with(&[0; 256]) => 256,
                Found::Zero | Found::Bad { .. } => STEP,
            };
        }
    }

    /// The next frame begins another piece where something is lost before it.
    fn follow(&mut self, at: Lsn, len: u64, record: Option<Record<'_>>) {
        let follows = match record {
            Some(Record::Open(open)) => open.previous == self.next,
            _ => at == self.next,
        };
        if !follows {
            self.pieces += 1;
            self.piece = Piece(self.pieces);
        }
        self.next = Lsn(at.0 + len);
    }

    fn take(&mut self, at: Lsn, frame: &Frame<'_>, keep: u8) {
        match frame.record() {
            Ok(Record::Open(open)) => {
                self.term = self.term.max(open.hard_state.term);
                self.cut(open.last.index);
                // Two logs that share an entry agree on everything before it, and so do two pieces of one.
                if let Some(place) = self.places.get(&open.last.index).filter(|it| it.term == open.last.term)
                {
                    self.piece = place.piece;
                }
                open.snapshot.into_iter().for_each(|snapshot| self.know(snapshot.position));
                self.know(open.last);
            }
            Ok(Record::HardState(hard_state)) => self.term = self.term.max(hard_state.term),
            Ok(Record::Truncate(to)) => self.cut(to.index),
            Ok(Record::Entry { position, payload, .. }) => {
                self.put(position, Some(at));
                if payload.first() == Some(&keep) {
                    self.kept.push(entry(frame));
                }
            }
            Ok(Record::Snapshot(mark)) => {
                if mark.reset {
                    self.cut(Index(0));
                }
                self.know(mark.snapshot.position);
            }
            Ok(Record::Synced | Record::Seal { .. }) | Err(_) => {}
        }
    }

    /// An entry takes the place of all from its index on: the truncation before it may be lost.
    fn put(&mut self, position: Position, at: Option<Lsn>) {
        self.cut(position.index.prev());
        self.term = self.term.max(position.term);
        self.places.insert(position.index, Place { term: position.term, piece: self.piece, at });
    }

    /// An entry was there, wherever it is.
    fn know(&mut self, position: Position) {
        if position != Position::ZERO {
            let place = Place { term: position.term, piece: self.piece, at: None };
            let there = self.places.entry(position.index).or_insert(place);
            if there.term != position.term {
                *there = place;
            }
        }
    }

    fn cut(&mut self, last: Index) {
        if self.places.last_key_value().is_some_and(|(index, _)| *index > last) {
            self.places.split_off(&last.next());
            self.kept.retain(|entry| entry.position.index <= last);
        }
    }
}

/// Where frames may stand.
const STEP: u64 = crate::types::FRAME_ALIGN;

fn entry(frame: &Frame<'_>) -> Entry {
    let (position, payload_crc) = (frame.position, frame.payload_crc);
    Entry { position, payload: Bytes::copy_from_slice(frame.payload), payload_crc }
}

/// A segment with zeros for what the disk does not give back; `None` where its header is lost, and with it the key to its
/// frames.
fn load<F: Fs>(fs: &F, dir: &Path, id: SegmentId) -> Option<(Header, Vec<u8>)> {
    let file = fs.open(&dir.join(segment::file_name(id)), false).ok()?;
    let mut bytes = vec![0; file.len().ok().filter(|len| *len <= segment::CAPACITY_MAX)? as usize];
    for (part, at) in bytes.chunks_mut(PART).zip((0..).step_by(PART)) {
        if read_exact_at(&file, part, at).is_err() {
            for (sector, at) in part.chunks_mut(SECTOR).zip((at..).step_by(SECTOR)) {
                if read_exact_at(&file, sector, at).is_err() {
                    sector.fill(0);
                }
            }
        }
    }
    // Behind its fields a header has zeros, and nobody needs them.
    bytes.get_mut(segment::FIELDS_LEN..HEADER_LEN as usize)?.fill(0);
    let header = Header::decode(bytes.get(..HEADER_LEN as usize)?).ok().filter(|header| header.id == id)?;
    Some((header, bytes))
}

const PART: usize = 1 << 20;
const SECTOR: usize = 512;

impl<F: Fs> fmt::Debug for Salvaged<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Salvaged");
        out.field("dir", &self.dir).field("term", &self.term).field("damage", &self.damage);
        out.finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
