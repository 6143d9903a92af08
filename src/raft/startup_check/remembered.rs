//! What a node remembers of the others' disks for as long as it runs, to tell them when they start again.
//!
//! All of it was on such a disk before it was said, and none of it is ever taken back: a disk that is what it
//! was can show as much.

use std::collections::BTreeMap;

use raftmap_storage::types::{DiskId, Index, NodeId, Position, Term};
use serde::{Deserialize, Serialize};

use crate::raft::membership::configuration::{Incarnation, MEMBERS_MAX};

/// One start of a node from its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    /// How often it was started from there by then.
    pub count: u64,
    /// Drawn at random, for a copy of the directory counts alike.
    pub mark: u16,
}

/// What one node knows of another one's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// A later start than the caller's has taken part.
    pub followed: bool,
    /// The highest term in which it answered.
    pub term: Term,
    /// The latest term in which it voted for the one who knows this.
    pub voted: Term,
    /// The highest committed index that it acknowledged, or vouched for as a leader.
    pub held: Index,
}

/// What a disk lacks that others know of it: it is an older copy, or has lost something.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    /// Of two processes that run from one directory and its copy the later one stays.
    #[error("another process has taken part from a copy of it since")]
    WatchResponse,
    /// Committed entries.
    #[error("it had acknowledged entry {held}, and its log ends at {last}")]
    Entries {
        /// What it acknowledged.
        held: Index,
        /// What it shows.
        last: Index,
    },
    /// A term, with the vote in it.
    #[error("it had taken part in term {had}, and knows of none above {has}")]
    Term {
        /// In which it answered.
        had: Term,
        /// Its own.
        has: Term,
    },
    /// A vote.
    #[error("it had voted in term {term}, and does not know for whom")]
    Vote {
        /// The term.
        term: Term,
    },
}

/// What a disk shows of itself.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Shown {
    pub(in crate::raft) term: Term,
    /// For whom it voted in that term.
    pub(in crate::raft) vote: Option<NodeId>,
    pub(in crate::raft) last: Position,
}

impl Known {
    /// What `shown` lacks of what node `by` knows.
    pub(in crate::raft) fn missing(&self, by: NodeId, shown: Shown) -> Option<Loss> {
        let Shown { term, vote, last } = shown;
        if self.followed {
            Some(Loss::WatchResponse)
        } else if self.held > last.index {
            Some(Loss::Entries { held: self.held, last: last.index })
        } else if self.term > term {
            Some(Loss::Term { had: self.term, has: term })
        } else if self.voted == term && term > Term(0) && vote != Some(by) {
            Some(Loss::Vote { term })
        } else {
            None
        }
    }
}

/// The others' disks, by node.
#[derive(Debug, Default)]
pub(in crate::raft) struct Memories(BTreeMap<NodeId, Memory>);

#[derive(Debug)]
struct Memory {
    disk: DiskId,
    /// The start that has called on the newest connection.
    calls: Option<Start>,
    /// The latest one of which more was heard, and the one before it.
    took_part: Option<Start>,
    before: Option<Start>,
    known: Known,
}

impl Memories {
    /// A disk calls. `is_member`: who is worth remembering.
    pub(in crate::raft) fn called(
        &mut self,
        from: Incarnation,
        start: Start,
        is_member: impl Fn(NodeId) -> bool,
    ) {
        if self.0.len() >= MEMBERS_MAX && !self.0.contains_key(&from.id) {
            self.0.retain(|id, _| is_member(*id));
        }
        let new = || Memory {
            disk: from.disk,
            calls: None,
            took_part: None,
            before: None,
            known: Known::default(),
        };
        let met = self.0.entry(from.id).or_insert_with(new);
        if met.disk != from.disk {
            *met = new();
        }
        met.calls = Some(start);
    }

    /// A disk is connected anew, perhaps from another process. Its answers may outrun its call, and must not pass for
    /// those of a copy that has called before.
    pub(in crate::raft) fn connected(&mut self, incarnation: Incarnation) {
        if let Some(met) = self.0.get_mut(&incarnation.id).filter(|met| met.disk == incarnation.disk) {
            met.calls = None;
        }
    }

    /// Whether this disk has called.
    pub(in crate::raft) fn knows(&self, incarnation: Incarnation) -> bool {
        self.0.get(&incarnation.id).is_some_and(|met| met.disk == incarnation.disk)
    }

    /// It gave its vote in this term.
    pub(in crate::raft) fn voted(&mut self, from: Incarnation, term: Term) {
        self.note(from, Known { term, voted: term, ..Known::default() });
    }

    /// It answered in this term, and holds all up to `held`, which is committed.
    pub(in crate::raft) fn followed(&mut self, from: Incarnation, term: Term, held: Index) {
        self.note(from, Known { term, held, ..Known::default() });
    }

    /// It leads, and holds all up to `held`, which is committed.
    pub(in crate::raft) fn led(&mut self, from: Incarnation, held: Index) {
        if let Some(met) = self.0.get_mut(&from.id).filter(|met| met.disk == from.disk) {
            met.known.held = met.known.held.max(held);
        }
    }

    fn note(&mut self, from: Incarnation, news: Known) {
        let Some(met) = self.0.get_mut(&from.id).filter(|met| met.disk == from.disk) else { return };
        if let Some(calls) = met.calls
            && met.took_part.is_none_or(|last| last != calls && last.count <= calls.count)
        {
            met.before = met.took_part.replace(calls);
        }
        let known = &mut met.known;
        known.term = known.term.max(news.term);
        known.voted = known.voted.max(news.voted);
        known.held = known.held.max(news.held);
    }

    /// What is known of this disk, for one start of it.
    pub(in crate::raft) fn of(&self, incarnation: Incarnation, start: Start) -> Option<Known> {
        let met = self.0.get(&incarnation.id).filter(|met| met.disk == incarnation.disk)?;
        // Where two count alike, who is back after another one has come is no longer alone.
        let is_back = met.before == Some(start) && met.took_part != Some(start);
        let followed = is_back || met.took_part.is_some_and(|last| last.count > start.count);
        Some(Known { followed, ..met.known })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THIRD: Incarnation = Incarnation { id: NodeId(3), disk: DiskId([3; 16]) };
    const KNOWN: Known = Known { followed: false, term: Term(5), voted: Term(5), held: Index(90) };
    const SHOWN: Shown =
        Shown { term: Term(5), vote: Some(NodeId(1)), last: Position { index: Index(90), term: Term(4) } };

    const fn start(count: u64, mark: u16) -> Start {
        Start { count, mark }
    }

    #[track_caller]
    fn check(known: Known, shown: Shown, expected: Option<Loss>) {
        assert_eq!(known.missing(NodeId(1), shown), expected, "{known:?} {shown:?}");
    }

    #[test]
    fn an_answer_that_outruns_its_call_does_not_speak_for_a_copy() {
        let incarnation = Incarnation { id: NodeId(2), disk: DiskId([2; 16]) };
        let (original, copy) = (Start { count: 1, mark: 7 }, Start { count: 2, mark: 8 });
        let mut others = Memories::default();
        others.called(incarnation, copy, |_| true);
        others.connected(incarnation);
        others.followed(incarnation, Term(3), Index(9));
        assert_eq!(
            others.of(incarnation, original),
            Some(Known { term: Term(3), held: Index(9), ..Known::default() })
        );
    }

    #[test]
    fn a_disk_that_is_what_it_was_can_show_all_that_is_known_of_it() {
        check(Known::default(), Shown { term: Term(0), vote: None, last: Position::ZERO }, None);
        check(KNOWN, SHOWN, None);
        // Later it has gone on, and voted for others.
        check(KNOWN, Shown { term: Term(6), vote: Some(NodeId(2)), last: Position::new(91, 6) }, None);
    }

    #[test]
    fn whatever_it_lacks_is_named() {
        check(Known { followed: true, ..KNOWN }, SHOWN, Some(Loss::WatchResponse));
        let last = Position::new(89, 4);
        check(KNOWN, Shown { last, ..SHOWN }, Some(Loss::Entries { held: Index(90), last: Index(89) }));
        let term = Term(4);
        check(KNOWN, Shown { term, ..SHOWN }, Some(Loss::Term { had: Term(5), has: term }));
        check(KNOWN, Shown { vote: None, ..SHOWN }, Some(Loss::Vote { term: Term(5) }));
        check(KNOWN, Shown { vote: Some(NodeId(2)), ..SHOWN }, Some(Loss::Vote { term: Term(5) }));
    }

    #[test]
    fn what_was_heard_belongs_to_the_disk_that_said_it() {
        let (mut others, first) = (Memories::default(), start(7, 0));
        others.followed(THIRD, Term(5), Index(9));
        assert_eq!(others.of(THIRD, first), None, "it never called");
        others.called(THIRD, first, |_| true);
        assert_eq!(others.of(THIRD, first), Some(Known::default()));
        others.followed(THIRD, Term(5), Index(9));
        others.voted(THIRD, Term(4));
        let known = Known { followed: false, term: Term(5), voted: Term(4), held: Index(9) };
        assert_eq!(others.of(THIRD, first), Some(known));
        let other = Incarnation { disk: DiskId([4; 16]), ..THIRD };
        others.voted(other, Term(9));
        assert_eq!((others.of(other, first), others.of(THIRD, first)), (None, Some(known)));
        others.called(other, first, |_| true);
        assert_eq!((others.of(other, first), others.of(THIRD, first)), (Some(Known::default()), None));
    }

    /// Calls from these starts, each of which takes part or not; then who is told that another one followed.
    #[track_caller]
    fn follow(starts: &[(Start, bool)], told: &[Start], not_told: &[Start]) {
        let mut others = Memories::default();
        for (start, takes_part) in starts {
            others.called(THIRD, *start, |_| true);
            if *takes_part {
                others.followed(THIRD, Term(5), Index(9));
            }
        }
        let is_told = |start: &Start| others.of(THIRD, *start).is_some_and(|known| known.followed);
        assert!(told.iter().all(is_told) && !not_told.iter().any(is_told), "{starts:?}");
    }

    #[test]
    fn of_two_processes_on_one_disk_the_earlier_one_gives_way() {
        let (first, later, copy) = (start(7, 1), start(8, 2), start(7, 3));
        follow(&[(first, true), (later, true)], &[first], &[later]);
        follow(&[(first, true), (copy, true)], &[first], &[copy]);
        follow(&[(later, true), (first, true)], &[first], &[later]);
        // A copy that is turned away at once would otherwise take its original with it.
        follow(&[(first, true), (later, false)], &[], &[first, later]);
        follow(&[(first, true), (copy, false)], &[], &[first, copy]);
        // On a full disk starts are not counted.
        follow(&[(first, true), (copy, true), (copy, true)], &[first], &[copy]);
    }

    #[test]
    fn who_has_left_makes_way() {
        let (mut others, first) = (Memories::default(), start(1, 0));
        for id in 1..=MEMBERS_MAX as u64 + 1 {
            others.called(Incarnation { id: NodeId(id), ..THIRD }, first, |id| id > NodeId(2));
        }
        let of = |id| others.of(Incarnation { id: NodeId(id), ..THIRD }, first).is_some();
        assert_eq!((of(2), of(3), of(MEMBERS_MAX as u64 + 1)), (false, true, true));
    }
}
