//! One disk and the node that runs on it: what it remembers for good, and what only until its next start.

use std::fmt;
use std::sync::Arc;

use raftmap::raft::membership::configuration::{ANY_DISK, Configuration, Incarnation};
use raftmap::raft::membership::history::Configurations;
use raftmap::storage::types::{DiskId, Index, NodeId};

/// The node of each disk: three disks belong to node 3, and two to node 1.
const NODES: [u64; 8] = [1, 2, 3, 3, 3, 4, 5, 1];
pub(crate) const DISKS: usize = NODES.len();

/// The seat of a disk.
pub(crate) fn incarnation(disk: usize) -> Incarnation {
    Incarnation { id: NodeId(NODES[disk]), disk: DiskId([disk as u8 + 1; 16]) }
}

/// The seat of the disk that a founder began with.
pub(crate) fn first_incarnation(node: NodeId) -> Incarnation {
    incarnation(NODES.iter().position(|id| *id == node.0).expect("a node has a disk"))
}

/// The disk that has a seat. The first configuration names nodes alone.
pub(crate) fn disk_of(incarnation: Incarnation) -> usize {
    let Incarnation { disk, .. } =
        if incarnation.disk == ANY_DISK { first_incarnation(incarnation.id) } else { incarnation };
    usize::from(disk.0[0]) - 1
}

/// Whether a configuration's seat is this disk's. The first configuration names nodes on whatever disks they have.
pub(crate) fn is_of(named: Incarnation, disk: usize) -> bool {
    let incarnation = incarnation(disk);
    named.id == incarnation.id && (named.disk == incarnation.disk || named.disk == ANY_DISK)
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
    pub(crate) configuration: Option<Arc<Configuration>>,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "value {} of term {}", self.value, self.term)?;
        let Some(configuration) = &self.configuration else { return Ok(()) };
        let disks = |incarnations: &mut dyn Iterator<Item = Incarnation>| {
            incarnations.map(disk_of).collect::<Vec<_>>()
        };
        write!(
            f,
            ", voters {:?}, outgoing {:?}",
            disks(&mut configuration.voters()),
            disks(&mut configuration.outgoing())
        )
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
pub(crate) struct StartupCheck {
    pub(crate) greeted: Set,
    /// Voters of the configurations that it was told of.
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
    pub(crate) configurations: Configurations,
    pub(crate) committed: usize,
    pub(crate) role: Role,
    pub(crate) startup_wait: Option<StartupCheck>,
    /// It has lost something and nobody has noticed yet.
    pub(crate) forgot: bool,
}

impl Disk {
    /// A disk with a copy of `log`, of which `committed` entries are known to be committed.
    pub(crate) fn new(log: &[Entry], committed: usize) -> Self {
        let first = log[0].configuration.clone().expect("a log begins with its first configuration");
        let mut disk = Self {
            life: Life::Running,
            term: log[log.len() - 1].term,
            vote: Vote::Free,
            log: log[..1].to_vec(),
            configurations: Configurations::new(Index(1), first),
            committed,
            role: Role::Follower,
            startup_wait: None,
            forgot: false,
        };
        log[1..].iter().for_each(|entry| disk.append(entry.clone()));
        disk
    }

    pub(crate) fn append(&mut self, entry: Entry) {
        self.log.push(entry.clone());
        if let Some(configuration) = entry.configuration {
            self.configurations.append(Index(self.log.len() as u64), configuration);
        }
    }

    /// Cuts what stands behind the first `length` entries.
    pub(crate) fn truncate(&mut self, length: usize) {
        self.log.truncate(length);
        self.configurations.truncate(Index(length as u64));
    }

    /// What logs are compared by in elections: the last term, then the length.
    pub(crate) fn end(&self) -> (u64, usize) {
        (self.log.last().map_or(0, |entry| entry.term), self.log.len())
    }

    pub(crate) fn newest(&self) -> (usize, &Arc<Configuration>) {
        let (Index(index), configuration) = self.configurations.newest();
        (index as usize, configuration)
    }

    /// The newest configuration among its entries: the one that must count.
    pub(crate) fn newest_entry(&self) -> &Arc<Configuration> {
        self.log.iter().rev().find_map(|entry| entry.configuration.as_ref()).expect("the first entry has one")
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
