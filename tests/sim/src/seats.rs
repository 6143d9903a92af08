//! Who counts: the majorities of rosters, looked up on the disks themselves. A disk that is gone had what it
//! had, and what it acknowledged was true.

use std::collections::BTreeSet;
use std::sync::Arc;

use raftmap::raft::Seat;
use raftmap::raft::membership::configuration::{ANY_DISK, Roster};
use raftmap::storage::types::Index;

use crate::node::Node;
use crate::shadow::{Log, Mark};

/// Disks that are gone, with what they held.
pub type Lost = Vec<(Seat, Log)>;

/// Whether `seat`, as a roster names it, is this one.
pub fn is(seat: Seat, one: Seat) -> bool {
    seat.id == one.id && (seat.disk == ANY_DISK || seat.disk == one.disk)
}

/// Whether the majorities of one of these rosters hold this entry. A leader may have appended the next roster
/// since the one by which it counted.
pub fn hold(nodes: &[Node], lost: &Lost, rosters: &[&Arc<Roster>], index: Index, mark: Mark) -> bool {
    let holds = |seat: Seat| {
        nodes.iter().any(|node| node.has_seat(seat) && node.shadow.durable.holds(index, mark))
            || lost.iter().any(|(gone, log)| is(seat, *gone) && log.holds(index, mark))
    };
    rosters.iter().any(|roster| roster.agrees(holds))
}

/// Committed rosters, in order: a disk that one of them dropped is named by none that follows. One that was
/// never filled has no history, and cannot be told from a new one.
#[derive(Debug, Default)]
pub struct Rosters {
    newest: Option<(Index, Arc<Roster>)>,
    dropped: BTreeSet<Seat>,
}

impl Rosters {
    pub fn newest(&self) -> Option<&Arc<Roster>> {
        self.newest.as_ref().map(|(_, roster)| roster)
    }

    /// This one is in force at a committed entry.
    pub fn committed(&mut self, nodes: &[Node], index: Index, roster: &Arc<Roster>) -> Result<(), String> {
        if self.newest.as_ref().is_some_and(|(at, newest)| *at >= index || **newest == **roster) {
            return Ok(());
        }
        let seats = |roster: &Roster| -> BTreeSet<Seat> {
            let members = roster.members.iter().map(|(id, member)| Seat { id: *id, disk: member.disk });
            members.chain(roster.outgoing()).filter(|seat| seat.disk != ANY_DISK).collect()
        };
        let named = seats(roster);
        if let Some((_, before)) = &self.newest {
            let is_empty = |seat: Seat| {
                nodes.iter().any(|node| node.has_seat(seat) && node.shadow.durable.last() == Index(0))
            };
            self.dropped.extend(seats(before).difference(&named).filter(|seat| !is_empty(**seat)));
        }
        self.newest = Some((index, roster.clone()));
        match named.intersection(&self.dropped).next() {
            None => Ok(()),
            Some(seat) => Err(format!("{seat:?} was out, and the roster at {index} names it again")),
        }
    }
}
