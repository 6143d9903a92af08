//! Turns at the leader: their order, the writes that they hold back, and their end.

use super::members::founded_with;
use super::*;
use crate::kv::{Condition, Keys, Selected, Transact, Transacted, Transaction, WantedKey, WriteBatch};
use crate::raft::membership::request::AdminRequest;
use crate::wire::turn::{Cover, Ticket, TurnRequest};

struct Leader {
    world: World,
    at: usize,
    session: SessionId,
    sequence: u64,
}

impl Leader {
    fn new() -> Self {
        let mut world = founded_with(None, [Version::V3; 3]);
        let at = world.leader();
        let session = world.open(at);
        Self { world, at, session, sequence: 0 }
    }

    fn number(&mut self) -> RequestId {
        self.sequence += 1;
        RequestId { session: self.session, sequence: self.sequence, acked_below: 1 }
    }

    fn ask(&mut self, ask: Ask) -> u64 {
        let id = self.world.ask(self.at, ask);
        self.world.settle();
        id
    }

    fn take(&mut self, ticket: u64, keys: &[&'static str], ranges: &[Keys]) -> u64 {
        let cover = Cover {
            keys: keys.iter().map(|key| WantedKey((*key).into())).collect(),
            ranges: ranges.to_vec(),
        };
        self.ask(Ask::Turn(TurnRequest::Take { ticket: Ticket(ticket), cover, length_ms: 0 }.into()))
    }

    fn write(&mut self, transaction: Transaction) -> u64 {
        let id = self.number();
        self.ask(Ask::Transact(Transact { id, transaction }))
    }

    /// Increments `n` from this version, and returns whether that was done.
    fn commit(&mut self, ticket: u64, version: u64) -> bool {
        let transact = Transact {
            id: self.number(),
            transaction: Transaction::new().when(Condition::at("n", version)).add("n", 1),
        };
        let id = self.ask(Ask::Turn(TurnRequest::Commit { ticket: Ticket(ticket), transact }.into()));
        matches!(self.answer(id), Some(Ok(Answer::Transacted { result: Ok(Transacted::Done { .. }), .. })))
    }

    fn answer(&mut self, id: u64) -> Option<Result<Answer, Refusal>> {
        self.world.answer(self.at, id)
    }

    fn is_done(&mut self, id: u64) -> bool {
        self.answer(id).is_some_and(|answer| answer.is_ok())
    }

    /// The version of the turn's first key, if the turn has begun.
    fn granted(&mut self, id: u64) -> Option<u64> {
        match self.answer(id)? {
            Ok(Answer::Selected { selected: Selected::Ttls(found), .. }) => {
                Some(found.into_iter().flatten().next().map_or(0, |found| found.found.version))
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn turns_follow_their_order_of_arrival_and_held_writes_go_between_them() {
    let mut leader = Leader::new();
    let [first, second, third] = [1, 2, 3].map(|ticket| leader.take(ticket, &["n"], &[]));
    let plain = leader.write(Transaction::new().add("n", 10));
    assert_eq!([first, second, third].map(|id| leader.granted(id)), [Some(0), None, None]);
    assert!(!leader.is_done(plain));
    assert!(leader.commit(1, 0) && leader.is_done(plain));
    let version = leader.granted(second).expect("the next turn");
    assert!(leader.granted(third).is_none() && leader.commit(2, version));
    let version = leader.granted(third).expect("the last turn");
    assert!(leader.commit(3, version));
    assert_eq!(leader.world.nodes[leader.at].0.held().turns, 0);
}

#[test]
fn other_keys_and_renewals_do_not_wait_for_a_turn() {
    let mut leader = Leader::new();
    leader.take(1, &["n"], &[Keys::prefix("queue/")]);
    let other = leader.take(2, &["m"], &[]);
    assert_eq!(leader.granted(other), Some(0));
    for free in [
        Transaction::new().put("o", ""),
        Transaction::new().touch("n", TICK),
        Transaction::new().push("", ""),
    ] {
        let id = leader.write(free);
        assert!(leader.is_done(id));
    }
    let new = Transaction::new;
    for held in [
        new().delete("n"),
        new().put("queue/a", ""),
        new().push("queue/", ""),
        new().clear(Keys::range("a".."z")),
    ] {
        let id = leader.write(held);
        assert!(!leader.is_done(id));
    }
    let puts = ["n", "o"].map(|key| Command::Put { key: key.into(), value: "".into() });
    let batch = WriteBatch::from_commands(leader.number(), &puts).unwrap();
    let id = leader.ask(Ask::WriteBatch(batch));
    assert_eq!([id, id + 1].map(|id| leader.is_done(id)), [false, true]);
}

#[test]
fn a_holder_that_stalls_loses_its_turn_and_waiters_that_are_gone_get_none() {
    let mut leader = Leader::new();
    let stalled = leader.take(1, &["n"], &[]);
    (2..100).for_each(|ticket| _ = leader.take(ticket, &["n"], &[]));
    let plain = leader.write(Transaction::new().add("n", 1));
    leader.world.run(9);
    assert!(leader.granted(stalled) == Some(0) && !leader.is_done(plain));
    leader.world.run(2);
    assert!(leader.is_done(plain));
    leader.world.run(20);
    let alive = leader.take(100, &["n"], &[]);
    let version = leader.granted(alive).expect("0.3 s after the others' last request");
    assert!(leader.commit(100, version) && !leader.commit(1, 0));
    leader.world.run(100);
    assert_eq!(leader.world.nodes[leader.at].0.held().turns, 0);
}

#[test]
fn a_turn_on_two_keys_is_not_overtaken_by_later_turns_on_one() {
    let mut leader = Leader::new();
    leader.take(1, &["m"], &[]);
    let (both, later) = (leader.take(2, &["n", "m"], &[]), leader.take(3, &["n"], &[]));
    assert_eq!([both, later].map(|id| leader.granted(id)), [None, None]);
    leader.ask(Ask::Turn(TurnRequest::End(Ticket(1)).into()));
    assert_eq!([both, later].map(|id| leader.granted(id)), [Some(0), None]);
}

#[test]
fn a_leader_that_steps_down_or_has_too_many_turns_refuses_what_waits() {
    let mut leader = Leader::new();
    let takes: Vec<u64> = (0..1_025).map(|ticket| leader.take(ticket, &["n"], &[])).collect();
    assert_eq!(leader.answer(takes[1_024]), Some(Err(Refusal::Busy)));
    let plain = leader.write(Transaction::new().add("n", 1));
    let successor = member((leader.at + 1) % 3).id;
    leader.ask(Ask::AdminRequest(AdminRequest::Lead(Some(successor))));
    leader.world.run(2);
    for id in [takes[1], plain] {
        assert!(matches!(leader.answer(id), Some(Err(Refusal::NotLeader { .. }))));
    }
}
