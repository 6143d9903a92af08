//! One disk and the node that runs on it: what it remembers for good, and what only until its next start.

use std::fmt;
use std::sync::Arc;

use raftmap::raft::membership::configuration::{ANY_DISK, Roster, Seat};
use raftmap::raft::membership::history::Rosters;
use raftmap::storage::types::{DiskId, Index, NodeId};

/// The node of each disk: three disks belong to node 3, and two to node 1.
const NODES: [u64; 8] = [1, 2, 3, 3, 3, 4, 5, 1];
pub(crate) const DISKS: usize = NODES.len();

/// The seat of a disk.
pub(crate) fn seat(disk: usize) -> Seat {
    Seat { id: NodeId(NODES[disk]), disk: DiskId([disk as u8 + 1; 16]) }
}

/// The seat of the disk that a founder began with.
pub(crate) fn first_seat(node: NodeId) -> Seat {
    seat(NODES.iter().position(|id| *id == node.0).expect("a node has a disk"))
}

/// The disk that has a seat. The first roster names nodes alone.
pub(crate) fn disk_of(seat: Seat) -> usize {
    let Seat { disk, .. } = if seat.disk == ANY_DISK { first_seat(seat.id) } else { seat };
    usize::from(disk.0[0]) - 1
}

/// Whether a roster's seat is this disk's. The first roster names nodes on whatever disks they have.
pub(crate) fn is_of(named: Seat, disk: usize) -> bool {
    let seat = seat(disk);
    named.id == seat.id && (named.disk == seat.disk || named.disk == ANY_DISK)
}

/// Some of the disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Set(u8);

impl Set {
    pub(crate) fn has(self, disk: usize) -> bool {
        self.0 & (1 << disk) != 0
    }

    pub(crate) fn add(&mut self, disk: usize) {
        self.0 |= 1 << disk;
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        (0..DISKS).filter(move |disk| self.has(*disk))
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(disks: I) -> Self {
        Self(disks.into_iter().fold(0, |set, disk| set | 1 << disk))
    }
}

/// An entry of the log. No other entry of its world has its value.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    pub(crate) value: u64,
    pub(crate) roster: Option<Arc<Roster>>,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "value {} of term {}", self.value, self.term)?;
        let Some(roster) = &self.roster else { return Ok(()) };
        let disks = |seats: &mut dyn Iterator<Item = Seat>| seats.map(disk_of).collect::<Vec<_>>();
        write!(f, ", voters {:?}, outgoing {:?}", disks(&mut roster.voters()), disks(&mut roster.outgoing()))
    }
}

/// Whom a node has given its vote in its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Vote {
    #[default]
    Free,
    To(usize),
    /// To somebody before the node started.
    Spent,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Role {
    #[default]
    Follower,
    Candidate {
        votes: Set,
    },
    Leader {
        /// How much each disk has acknowledged.
        matched: [usize; DISKS],
        /// Where the first entry of its reign stands.
        first: usize,
    },
}

/// What a restarted node has heard from the others.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RollCall {
    pub(crate) greeted: Set,
    /// Voters of the rosters that it was told of.
    pub(crate) awaited: Set,
    pub(crate) longest: (u64, usize),
    pub(crate) highest_term: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Life {
    Unused,
    /// Its log is empty: it says nothing until a leader fills it.
    Empty,
    Running,
    Lost,
}

#[derive(Clone, Debug)]
pub(crate) struct Disk {
    pub(crate) life: Life,
    pub(crate) term: u64,
    pub(crate) vote: Vote,
    pub(crate) log: Vec<Entry>,
    pub(crate) rosters: Rosters,
    pub(crate) committed: usize,
    pub(crate) role: Role,
    pub(crate) roll_call: Option<RollCall>,
    /// It has lost something and nobody has noticed yet.
    pub(crate) forgot: bool,
}

impl Disk {
    /// A disk with a copy of `log`, of which `committed` entries are known to be committed.
    pub(crate) fn new(log: &[Entry], committed: usize) -> Self {
        let first = log[0].roster.clone().expect("a log begins with its first roster");
        let mut disk = Self {
            life: Life::Running,
            term: log[log.len() - 1].term,
            vote: Vote::Free,
            log: log[..1].to_vec(),
            rosters: Rosters::new(Index(1), first),
            committed,
            role: Role::Follower,
            roll_call: None,
            forgot: false,
        };
        log[1..].iter().for_each(|entry| disk.append(entry.clone()));
        disk
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        self.log.push(entry.clone());
        if let Some(roster) = entry.roster {
            self.rosters.append(Index(self.log.len() as u64), roster);
        }
    }

    /// Cuts what stands behind the first `length` entries.
    pub(crate) fn truncate(&mut self, length: usize) {
        self.log.truncate(length);
        self.rosters.truncate(Index(length as u64));
    }

    /// What logs are compared by in elections: the last term, then the length.
    pub(crate) fn end(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    pub(crate) fn newest(&self) -> (usize, &Arc<Roster>) {
        let (Index(index), roster) = self.rosters.newest();
        (index as usize, roster)
    }

    /// The newest roster among its entries: the one that must count.
    pub(crate) fn newest_entry(&self) -> &Arc<Roster> {
        self.log.iter().rev().find_map(|entry| entry.roster.as_ref()).expect("the first entry has one")
    }

    /// Takes a higher term, in which nobody has its vote.
    pub(crate) fn see(&mut self, term: u64) {
        if term > self.term {
            (self.term, self.vote, self.role) = (term, Vote::Free, Role::Follower);
        }
    }

    pub(crate) fn leads(&self) -> bool {
        matches!(self.role, Role::Leader { .. })
    }
}
