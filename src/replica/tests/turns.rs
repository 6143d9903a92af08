//! Turns at the leader: their order, the writes that they hold back, and their end.

use super::members::bootstrapped_cluster;
use super::*;
use crate::kv::{Condition, Keys, SelectResult, SelectedKey, Transact, Transacted, Transaction, WriteBatch};
use crate::raft::membership::request::AdminRequest;
use crate::wire::turn::{
    HELD_WRITE_SEQUENCE_LAG_MAX, TransactionTurnId, TransactionTurnKeys, TransactionTurnRequest,
};

struct LeaderFixture {
    world: TestCluster,
    leader_index: usize,
    session: SessionId,
    sequence: u64,
}

impl LeaderFixture {
    fn new() -> Self {
        let mut cluster = bootstrapped_cluster();
        let leader_index = cluster.leader();
        let session = cluster.open_session(leader_index);
        Self { world: cluster, leader_index, session, sequence: 0 }
    }

    /// Cuts the leader off, and returns as soon as another member leads. That member has committed nothing yet.
    fn elect_successor(&mut self) {
        let world = &mut self.world;
        world.partitioned.push(self.leader_index);
        let followers = [1, 2].map(|after| (self.leader_index + after) % 3);

        for at in followers.into_iter().cycle().take(1_000) {
            if world.nodes[at].0.soft_state().role == RoleKind::Leader {
                self.leader_index = at;
                return;
            }
            world.now += TICK / 2;
            world.step(at, ReplicaInput::Tick);
            while world.complete_sync(at) | world.deliver_message(at) {}
        }
        panic!("no successor was elected");
    }

    fn next_request_id(&mut self) -> RequestId {
        self.sequence += 1;
        RequestId { session: self.session, sequence: self.sequence, acked_below: 1 }
    }

    fn send_request(&mut self, request: RequestBody) -> u64 {
        let id = self.world.send_request(self.leader_index, request);
        self.world.run_until_idle();
        id
    }

    fn request_turn(&mut self, ticket: u64, keys: &[&'static str], ranges: &[Keys]) -> u64 {
        let cover = TransactionTurnKeys {
            keys: keys.iter().map(|key| SelectedKey((*key).into())).collect(),
            ranges: ranges.to_vec(),
        };
        self.send_request(RequestBody::Turn(
            TransactionTurnRequest::Take { turn_id: TransactionTurnId(ticket), keys: cover, length_ms: 0 }
                .into(),
        ))
    }

    fn write(&mut self, transaction: Transaction) -> u64 {
        let id = self.next_request_id();
        self.send_request(RequestBody::Transact(Transact { id, transaction }))
    }

    /// Sends a commit that increments `n` from this version.
    fn send_commit(&mut self, ticket: u64, version: u64) -> u64 {
        self.send_in_turn(ticket, Transaction::new().when(Condition::at("n", version)).add("n", 1))
    }

    fn send_in_turn(&mut self, ticket: u64, transaction: Transaction) -> u64 {
        let transact = Transact { id: self.next_request_id(), transaction };
        self.send_request(RequestBody::Turn(
            TransactionTurnRequest::Commit { turn_id: TransactionTurnId(ticket), transact }.into(),
        ))
    }

    /// Increments `n` from this version, and returns whether that was done.
    fn commit(&mut self, ticket: u64, version: u64) -> bool {
        let id = self.send_commit(ticket, version);
        matches!(
            self.take_response(id),
            Some(Ok(ResponseBody::Transacted { result: Ok(Transacted::Done { .. }), .. }))
        )
    }

    fn take_response(&mut self, id: u64) -> Option<Result<ResponseBody, Refusal>> {
        self.world.take_response(self.leader_index, id)
    }

    fn has_succeeded(&mut self, id: u64) -> bool {
        self.take_response(id).is_some_and(|answer| answer.is_ok())
    }

    /// The version of the turn's first key, if the turn has begun.
    fn granted_version(&mut self, id: u64) -> Option<u64> {
        match self.take_response(id)? {
            Ok(ResponseBody::Selected { selected: SelectResult::Ttls(found), .. }) => {
                Some(found.into_iter().flatten().next().map_or(0, |found| found.found.version))
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn turns_on_one_key_are_granted_in_arrival_order_with_held_writes_between_them() {
    let mut leader = LeaderFixture::new();
    let [first, second, third] = [1, 2, 3].map(|ticket| leader.request_turn(ticket, &["n"], &[]));
    let plain = leader.write(Transaction::new().add("n", 10));
    assert_eq!([first, second, third].map(|id| leader.granted_version(id)), [Some(0), None, None]);
    assert!(!leader.has_succeeded(plain));
    assert!(leader.commit(1, 0) && leader.has_succeeded(plain));
    let version = leader.granted_version(second).expect("the next turn");
    assert!(leader.granted_version(third).is_none() && leader.commit(2, version));
    let version = leader.granted_version(third).expect("the last turn");
    assert!(leader.commit(3, version));
    assert_eq!(leader.world.nodes[leader.leader_index].0.held_counts().turns, 0);
}

#[test]
fn a_held_write_is_refused_as_busy_before_it_fills_the_window_of_its_session() {
    let mut leader = LeaderFixture::new();
    leader.request_turn(1, &["n"], &[]);
    let held = leader.write(Transaction::new().add("n", 1));

    leader.sequence += HELD_WRITE_SEQUENCE_LAG_MAX - 2;
    leader.write(Transaction::new().add("other", 1));
    assert_eq!(leader.take_response(held), None);

    leader.write(Transaction::new().add("other", 1));
    assert_eq!(leader.take_response(held), Some(Err(Refusal::Busy)));
}

#[test]
fn writes_to_other_keys_and_ttl_renewals_do_not_wait_for_a_transactions_turn() {
    let mut leader = LeaderFixture::new();
    leader.request_turn(1, &["n"], &[Keys::prefix("queue/")]);
    let other = leader.request_turn(2, &["m"], &[]);
    assert_eq!(leader.granted_version(other), Some(0));
    for free in [
        Transaction::new().put("o", ""),
        Transaction::new().touch("n", TICK),
        Transaction::new().push("", ""),
    ] {
        let id = leader.write(free);
        assert!(leader.has_succeeded(id));
    }
    let new = Transaction::new;
    for held in [
        new().delete("n"),
        new().put("queue/a", ""),
        new().push("queue/", ""),
        new().clear(Keys::range("a".."z")),
    ] {
        let id = leader.write(held);
        assert!(!leader.has_succeeded(id));
    }
    let puts = ["n", "o"].map(|key| Command::Put { key: key.into(), value: "".into() });
    let batch = WriteBatch::from_commands_that_fit(leader.next_request_id(), &puts).unwrap();
    let id = leader.send_request(RequestBody::WriteBatch(batch));
    assert_eq!([id, id + 1].map(|id| leader.has_succeeded(id)), [false, true]);
}

#[test]
fn a_stalled_client_loses_its_turn_and_clients_that_stopped_polling_are_skipped() {
    let mut leader = LeaderFixture::new();
    let stalled = leader.request_turn(1, &["n"], &[]);
    (2..100).for_each(|ticket| _ = leader.request_turn(ticket, &["n"], &[]));
    let plain = leader.write(Transaction::new().add("n", 1));
    leader.world.run_ticks(9);
    assert!(leader.granted_version(stalled) == Some(0) && !leader.has_succeeded(plain));
    leader.world.run_ticks(2);
    assert!(leader.has_succeeded(plain));
    leader.world.run_ticks(20);
    let alive = leader.request_turn(100, &["n"], &[]);
    let version = leader.granted_version(alive).expect("0.3 s after the others' last request");
    assert!(leader.commit(100, version) && !leader.commit(1, 0));
    leader.world.run_ticks(100);
    assert_eq!(leader.world.nodes[leader.leader_index].0.held_counts().turns, 0);
}

#[test]
fn a_late_commit_is_held_back_only_if_its_conditions_are_met() {
    for has_conflict in [true, false] {
        let mut leader = LeaderFixture::new();
        let [_, next] = [1, 2].map(|ticket| leader.request_turn(ticket, &["n"], &[]));
        if has_conflict {
            leader.write(Transaction::new().add("n", 1));
        }
        leader.world.run_ticks(11);
        let version = leader.granted_version(next).expect("the first turn has run out");

        let late = leader.send_commit(1, 0);
        let early_response = leader.take_response(late);
        assert_eq!(early_response.is_some(), has_conflict, "{early_response:?}");

        assert!(leader.commit(2, version));
        assert!(matches!(
            early_response.or_else(|| leader.take_response(late)),
            Some(Ok(ResponseBody::Transacted { result: Ok(Transacted::Unmet { .. }), .. }))
        ));
    }
}

#[test]
fn a_transaction_without_a_turn_is_held_back_only_if_its_conditions_are_met() {
    let mut leader = LeaderFixture::new();
    leader.request_turn(1, &["n"], &[]);
    let [met, unmet] =
        [0, 7].map(|version| leader.write(Transaction::new().when(Condition::at("n", version)).add("n", 1)));

    assert!(leader.take_response(met).is_none());
    assert!(matches!(
        leader.take_response(unmet),
        Some(Ok(ResponseBody::Transacted { result: Ok(Transacted::Unmet { .. }), .. }))
    ));
    assert!(leader.commit(1, 0));
}

#[test]
fn a_transaction_is_held_back_if_an_unapplied_write_may_make_its_condition_true() {
    let mut leader = LeaderFixture::new();
    leader.write(Transaction::new().add("n", 1));

    // No message is delivered between these requests, so the delete is not yet applied when the claim arrives.
    let [delete, claim] =
        [Transaction::new().delete("n"), Transaction::new().when(Condition::absent("n")).add("n", 1)]
            .map(|transaction| RequestBody::Transact(Transact { id: leader.next_request_id(), transaction }));
    let keys = TransactionTurnKeys { keys: vec![SelectedKey("n".into())], ranges: Vec::new() };
    let take = TransactionTurnRequest::Take { turn_id: TransactionTurnId(1), keys, length_ms: 0 };
    let [_, turn, claim] = [delete, RequestBody::Turn(take.into()), claim]
        .map(|body| leader.world.send_request(leader.leader_index, body));
    leader.world.run_until_idle();

    assert!(leader.take_response(claim).is_none());
    assert_eq!(leader.granted_version(turn), Some(0));
    assert!(leader.commit(1, 0));
}

#[test]
fn a_transaction_is_held_back_if_a_write_of_its_batch_makes_its_condition_true() {
    let mut leader = LeaderFixture::new();
    leader.request_turn(1, &["n"], &[]);

    let writes =
        [Transaction::new().put("m", ""), Transaction::new().when(Condition::present("m")).add("n", 1)];
    let batch = WriteBatch::from_transactions_that_fit(leader.next_request_id(), &writes).unwrap();
    // The batch's second write uses up a sequence number too.
    leader.next_request_id();
    let first = leader.send_request(RequestBody::WriteBatch(batch));

    assert_eq!([first, first + 1].map(|id| leader.has_succeeded(id)), [true, false]);
}

#[test]
fn a_transaction_is_held_back_if_a_write_of_the_previous_leader_may_make_its_condition_true() {
    let mut leader = LeaderFixture::new();

    // The followers append the put, but never learn from this leader that it is committed.
    let put = Transact { id: leader.next_request_id(), transaction: Transaction::new().put("m", "") };
    leader.world.send_request(leader.leader_index, RequestBody::Transact(put));
    while leader.world.deliver_message(leader.leader_index) {}
    leader.elect_successor();

    let keys = TransactionTurnKeys { keys: vec![SelectedKey("n".into())], ranges: Vec::new() };
    let take = TransactionTurnRequest::Take { turn_id: TransactionTurnId(1), keys, length_ms: 0 };
    let turn = leader.world.send_request(leader.leader_index, RequestBody::Turn(take.into()));
    let claim = leader.write(Transaction::new().when(Condition::present("m")).add("n", 1));

    assert!(leader.take_response(claim).is_none());
    assert_eq!(leader.granted_version(turn), Some(0));
    assert!(leader.commit(1, 0));
    assert!(matches!(
        leader.take_response(claim),
        Some(Ok(ResponseBody::Transacted { result: Ok(Transacted::Done { .. }), .. }))
    ));
}

#[test]
fn a_commit_that_is_refused_as_busy_keeps_its_turn() {
    let mut leader = LeaderFixture::new();
    let [_, next] = [1, 2].map(|ticket| leader.request_turn(ticket, &["n"], &[]));

    // No message is delivered between these writes, so they reach the limit of pending writes.
    for _ in 0..8 {
        let transact =
            Transact { id: leader.next_request_id(), transaction: Transaction::new().add("other", 1) };
        leader.world.send_request(leader.leader_index, RequestBody::Transact(transact));
    }
    let refused = leader.send_commit(1, 0);
    assert_eq!(leader.take_response(refused), Some(Err(Refusal::Busy)));
    assert_eq!(leader.granted_version(next), None);

    assert!(leader.commit(1, 0));
    assert!(leader.granted_version(next).is_some());
}

#[test]
fn a_commit_that_retries_a_pending_write_ends_its_turn() {
    let mut leader = LeaderFixture::new();
    let [_, next] = [1, 2].map(|ticket| leader.request_turn(ticket, &["n"], &[]));

    // No message is delivered between the two attempts, so the first is still pending when the second arrives.
    let transact = Transact { id: leader.next_request_id(), transaction: Transaction::new().add("other", 1) };
    leader.world.send_request(leader.leader_index, RequestBody::Transact(transact.clone()));
    let retry = TransactionTurnRequest::Commit { turn_id: TransactionTurnId(1), transact };
    let retry = leader.send_request(RequestBody::Turn(retry.into()));

    assert!(leader.has_succeeded(retry));
    assert_eq!(leader.granted_version(next), Some(0));
}

#[test]
fn a_commit_that_is_refused_for_good_ends_its_turn() {
    let too_large = Transaction::new().put(vec![b'n'; 100_000], "");
    let too_wide =
        (0..=crate::kv::STEPS_MAX).fold(Transaction::new(), |transaction, _| transaction.add("n", 1));
    for transaction in [too_large, too_wide] {
        let mut leader = LeaderFixture::new();
        let [_, next] = [1, 2].map(|ticket| leader.request_turn(ticket, &["n"], &[]));

        let refused = leader.send_in_turn(1, transaction);
        assert!(matches!(leader.take_response(refused), Some(Err(Refusal::TooLarge { .. }))));
        assert_eq!(leader.granted_version(next), Some(0));
    }
}

/// Only the limits bound the work of testing conditions, so the leader must not look at those of an oversized commit.
#[test]
fn the_conditions_of_an_oversized_late_commit_are_not_tested() {
    let mut leader = LeaderFixture::new();
    let turn = leader.request_turn(2, &["n"], &[]);
    assert_eq!(leader.granted_version(turn), Some(0));

    let unmet_and_too_wide =
        Condition::Count { keys: Keys::prefix("queue/"), pairs: 1..=1_000_000, since: 0 };
    let transaction = Transaction::new().when(unmet_and_too_wide).add("n", 1);
    let late = leader.send_in_turn(1, transaction);
    assert!(leader.take_response(late).is_none(), "the leader has seen that a condition is unmet");

    assert!(leader.commit(2, 0));
    assert!(matches!(leader.take_response(late), Some(Err(Refusal::TooLarge { .. }))));
}

#[test]
fn a_queued_turn_on_two_keys_is_not_overtaken_by_a_later_turn_on_one_of_the_keys() {
    let mut leader = LeaderFixture::new();
    leader.request_turn(1, &["m"], &[]);
    let (both, later) = (leader.request_turn(2, &["n", "m"], &[]), leader.request_turn(3, &["n"], &[]));
    assert_eq!([both, later].map(|id| leader.granted_version(id)), [None, None]);
    leader.send_request(RequestBody::Turn(TransactionTurnRequest::End(TransactionTurnId(1)).into()));
    assert_eq!([both, later].map(|id| leader.granted_version(id)), [Some(0), None]);
}

#[test]
fn a_leader_refuses_excess_turns_and_refuses_queued_turns_and_writes_when_it_steps_down() {
    let mut leader = LeaderFixture::new();
    let takes: Vec<u64> = (0..1_025).map(|ticket| leader.request_turn(ticket, &["n"], &[])).collect();
    assert_eq!(leader.take_response(takes[1_024]), Some(Err(Refusal::Busy)));
    let plain = leader.write(Transaction::new().add("n", 1));
    let successor = member_at((leader.leader_index + 1) % 3).id;
    leader.send_request(RequestBody::AdminRequest(AdminRequest::Lead(Some(successor))));
    leader.world.run_ticks(2);
    for id in [takes[1], plain] {
        assert!(matches!(leader.take_response(id), Some(Err(Refusal::NotLeader { .. }))));
    }
}
