//! The rules of [`WriteBounds`], on a map alone.

use raftmap_storage::types::{NodeId, Position};

use super::*;
use crate::kv::{
    Limits, Proposal, Request, RequestId, SessionId, SessionOwner, Transact, Transaction, WriteBatch,
};

const OWNER: SessionOwner = SessionOwner([1; 16]);
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// Node 1, which leads.
struct Leader {
    bounds: WriteBounds,
    map: StateMachine,
    unapplied: Vec<Request>,
    operator_quota: Option<u64>,
    disks: Option<Disks>,
}

impl Leader {
    fn new(voters: &[Voter]) -> Self {
        let mut leader = Self {
            bounds: WriteBounds::new(TableSizeLimits::for_memory(None)),
            map: StateMachine::new(Limits::default()),
            unapplied: vec![Request::Open { owner: OWNER }],
            operator_quota: None,
            disks: None,
        };
        leader.apply();
        leader.set_voters(voters);
        leader
    }

    fn set_voters(&mut self, voters: &[Voter]) {
        let resources = Resources {
            voters,
            most_memory: voters.iter().map(|voter| voter.memory).max(),
            own_id: NodeId(1),
            own_sizes: TableSizeLimits::for_memory(None),
            moves_to_tables: true,
            has_operator_quota: self.operator_quota.is_some(),
            is_sole_member: voters.len() == 1,
            is_private_map: false,
        };
        self.bounds.set_resources(&self.map, &resources);
    }

    fn limit(&self) -> Option<u64> {
        self.bounds.quota(&self.map, self.operator_quota).limit
    }

    /// Checks a write after a tick, and leaves it unapplied if it passes.
    fn propose(&mut self, transaction: Transaction) -> Result<(), Refusal> {
        let index = self.map.applied_index().0 + self.unapplied.len() as u64 + 1;
        let id = RequestId { session: SessionId(1), sequence: index, acked_below: index };
        let transact = Transact { id, transaction };
        let batch = WriteBatch::from_one_transaction(&transact);
        let (_, operation) = batch.operations().next().unwrap();
        let view = BoundsView {
            map: &self.map,
            operator_quota: self.operator_quota,
            inherited_log_bytes: None,
            log_time: LogTime(0),
            disks: self.disks,
        };

        self.bounds.watch(&view, 0);
        let verdict = self.bounds.check(&view, WriteRef { owner: OWNER, id, operation }, None)?;

        if let Verdict::Fits(reservation) = verdict {
            self.bounds.reserve(Index(index), reservation);
        }
        self.unapplied.push(Request::Transact { owner: OWNER, transact });
        Ok(())
    }

    fn apply(&mut self) {
        for request in self.unapplied.drain(..) {
            let position = Position::new(self.map.applied_index().0 + 1, 1);
            self.map.apply(position, Proposal { at: LogTime(0), request }).unwrap();
        }
        self.bounds.release_through(self.map.applied_index());
    }

    fn write(&mut self, transaction: Transaction) -> Result<(), Refusal> {
        self.propose(transaction)?;
        self.apply();
        Ok(())
    }
}

fn voter(id: u64, memory: u64, disk: Option<u64>) -> Voter {
    Voter { id: NodeId(id), memory, table_disk: disk, snapshot_disk: None, has_tables: false }
}

/// A put that takes `bytes` of the quota.
fn put(key: &'static str, bytes: u64) -> Transaction {
    Transaction::new().put(key, vec![7; bytes as usize - 64 - key.len()])
}

/// A disk of 1 MiB with nothing to spare.
fn low_disk() -> DiskBudget {
    DiskBudget { tables: MIB / 2, full_merge: MIB / 2, ..DiskBudget::new(MIB) }
}

#[test]
fn a_write_beyond_the_quota_waits_for_unapplied_writes_and_is_then_refused_with_the_figures() {
    let mut leader = Leader { operator_quota: Some(1_000), ..Leader::new(&[]) };
    leader.propose(put("a", 600)).unwrap();
    assert_eq!(leader.propose(put("b", 401)), Err(Refusal::Busy));

    leader.apply();
    let refusal = Refusal::AtQuota { used: 600, quota: 1_000, set_by: QuotaSource::Setting };
    assert_eq!(leader.write(put("b", 401)), Err(refusal));
    leader.write(put("b", 400)).unwrap();
}

#[test]
fn a_full_map_takes_an_overwrite_and_one_write_at_a_time_that_frees_the_same_key() {
    let mut leader = Leader { operator_quota: Some(1_000), ..Leader::new(&[]) };
    leader.write(put("a", 1_000)).unwrap();
    leader.write(put("a", 1_000)).unwrap();
    leader.propose(put("b", 1_000).delete("a")).unwrap();
    assert_eq!(leader.propose(put("c", 1_000).delete("a")), Err(Refusal::Busy));
}

#[test]
fn the_weakest_voter_sets_the_quota_by_its_memory_or_its_disk() {
    let check = |second: Voter, limit, set_by| {
        let leader = Leader::new(&[voter(1, 60 * MIB, Some(900 * MIB)), second]);
        let quota = leader.bounds.quota(&leader.map, None);
        assert_eq!((quota.limit, quota.set_by), (Some(limit), Some(set_by)));
    };
    let by_memory = QuotaSource::Member { id: 2, memory: 60 * MIB };
    check(voter(2, 60 * MIB, None), 10 * MIB, by_memory);
    check(voter(2, 60 * MIB, Some(9 * MIB)), 10 * MIB, by_memory);
    let small = Voter { snapshot_disk: Some(9 * MIB), ..voter(2, 60 * MIB, Some(9 * MIB)) };
    check(small, 3 * MIB, QuotaSource::Disk { id: Some(2), space: 9 * MIB });
    let moved = Voter { has_tables: true, ..voter(2, 60 * MIB, Some(12 * MIB)) };
    check(moved, 3 * MIB, QuotaSource::Disk { id: Some(2), space: 12 * MIB });
    check(voter(2, 60 * MIB, Some(90 * MIB)), 30 * MIB, QuotaSource::Disk { id: Some(2), space: 90 * MIB });
}

#[test]
fn the_quota_of_a_map_far_beyond_its_memory_is_doubled_until_the_map_has_shrunk() {
    let mut leader = Leader::new(&[]);
    for (used, quota) in [(110, 100), (120, 200), (90, 200), (80, 100)] {
        leader.operator_quota = Some(MIB);
        leader.write(put("a", used * KIB)).unwrap();
        leader.operator_quota = None;
        leader.set_voters(&[voter(1, 600 * KIB, None)]);
        assert_eq!(leader.limit(), Some(quota * KIB), "with {used} KiB");
    }
}

fn is_refused_for_disk(result: &Result<(), Refusal>) -> bool {
    matches!(result, Err(Refusal::AtQuota { set_by: QuotaSource::Merge { .. }, .. }))
}

fn lock(name: &'static str) -> Transaction {
    use crate::kv::{Action, IfTaken, LeaseTerms, LockKeys};

    let lease = LeaseTerms { id: 1, ttl_ms: 9, is_private: false };
    let acquire = Action::Acquire { lease, permits: 1, if_taken: IfTaken::Wait };
    Transaction::new().perform(acquire, LockKeys::of(name.as_bytes()).prefix, "".into())
}

#[test]
fn a_low_disk_or_a_short_quorum_refuses_an_overwrite_and_takes_a_delete_and_a_lock() {
    let low = Disks { own: Some(low_disk()), ..Disks::default() };
    let ample = DiskBudget { tables: KIB, ..DiskBudget::new(MIB) };
    let short_quorum = Disks { own: Some(ample), holds_values: true, ..Disks::default() };
    for disks in [low, short_quorum, Disks { own: None, ..short_quorum }] {
        let mut leader = Leader::new(&[]);
        leader.write(put("a", 1_000)).unwrap();
        leader.disks = Some(disks);

        assert!(is_refused_for_disk(&leader.write(put("a", 1_000))), "{disks:?}");
        leader.write(Transaction::new().delete("a")).unwrap();
        leader.write(lock("l/")).unwrap();

        // The shortage of other members is no reason to warn about this node's disk.
        assert_eq!(leader.bounds.warning == NearlyFullWarning::Logged, !disks.holds_values, "{disks:?}");
    }
}

#[test]
fn one_write_may_make_the_disk_low_and_locks_then_have_their_whole_headroom() {
    let with_tables =
        |tables| Some(Disks { own: Some(DiskBudget { tables, ..low_disk() }), ..Disks::default() });
    let mut leader = Leader { disks: with_tables(MIB / 2 - 1), ..Leader::new(&[]) };
    leader.propose(put("a", 32 * KIB)).unwrap();
    assert!(leader.propose(put("b", 100)).is_err());

    // The write has left less than a lock of the 64 KiB that follow the bound.
    leader.apply();
    leader.disks = with_tables(MIB / 2 + 64 * KIB - 10);
    leader.write(lock("l/")).unwrap();
}

#[test]
fn a_cramped_disk_takes_one_unapplied_clear_at_a_time() {
    let disks = Disks { changes: ChangeOutlook::Held, ..Disks::default() };
    let mut leader = Leader { disks: Some(disks), ..Leader::new(&[]) };
    let clear = || Transaction::new().clear(crate::kv::Keys::prefix("a"));
    leader.propose(clear()).unwrap();
    assert_eq!(leader.propose(clear()), Err(Refusal::Busy));

    leader.write(Transaction::new().delete("a")).unwrap();
    leader.propose(clear()).unwrap();
}
