//! The quota: which writes a leader refuses, and which go on.

use super::members::{founded_as, founded_with};
use super::*;
use crate::kv::{Condition, Keys, Transact, Transaction};
use crate::node::replica::automatic_quota;
use crate::node::tables::sizes::TableSizes;
use crate::raft::membership::request::{AdminError, AdminRequest};
use crate::wire::quota::QuotaSource;
use crate::wire::table_report::TableReport;

const MINUTE: Duration = Duration::from_secs(60);

/// The refusal of a [`Writer::with_quota`] of 1,000 bytes.
fn at_quota(used: u64) -> Result<Answer, Refusal> {
    Err(Refusal::AtQuota { used, quota: 1_000, set_by: QuotaSource::Member { id: 1, memory: 6_000 } })
}

fn founded() -> World {
    founded_with(None, [Version::V3; 3])
}

/// A leader with a session, and the numbers of its writes.
struct Writer {
    world: World,
    leader: usize,
    session: SessionId,
    sequence: u64,
}

impl World {
    /// The nodes have so much memory from now on, and tell each other.
    fn give_memory(&mut self, memory: [u64; 3]) {
        self.nodes.iter_mut().zip(memory).for_each(|(node, memory)| node.1.memory = Some(memory));
        self.run(300);
        for at in 0..3 {
            for (to, note) in std::mem::take(&mut self.nodes[at].1.notes) {
                self.step(to.0 as usize - 1, Input::Link(PeerEvent::Note(member(at).id, note)));
            }
        }
        self.run(1);
    }
}

impl Writer {
    fn with_memory(memory: [u64; 3]) -> Self {
        let mut world = founded();
        world.give_memory(memory);
        let leader = world.leader();
        let session = world.open(leader);
        Self { world, leader, session, sequence: 0 }
    }

    fn with_quota(bytes: u64) -> Self {
        Self::with_memory([6 * bytes; 3])
    }

    fn numbered(&mut self, command: Command) -> Ask {
        self.sequence += 1;
        Ask::Write(Write {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            command,
        })
    }

    fn putting(&mut self, key: &str, length: usize) -> Ask {
        self.numbered(Command::Put { key: key.to_owned().into(), value: vec![0; length].into() })
    }

    fn put(&mut self, key: &str, length: usize) -> Result<Answer, Refusal> {
        let ask = self.putting(key, length);
        self.world.call(self.leader, ask)
    }

    fn committing(&mut self, transaction: Transaction) -> Ask {
        self.sequence += 1;
        let transact = Transact {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            transaction,
        };
        Ask::Transact(transact)
    }

    fn commit(&mut self, transaction: Transaction) -> Result<Answer, Refusal> {
        let ask = self.committing(transaction);
        self.world.call(self.leader, ask)
    }

    /// Ten keys `old/0` to `old/9` of 10 kB each, and then this quota.
    fn overfull(quota: u64) -> Self {
        let mut writer = Self::with_memory([1 << 30; 3]);
        (0..10).for_each(|number| _ = writer.put(&format!("old/{number}"), 10_000).unwrap());
        writer.set(Some(quota));
        writer
    }

    /// How many of these transactions are taken before one is refused.
    fn flood(&mut self, transaction: impl Fn(usize) -> Transaction) -> usize {
        let is_refused =
            |number: &usize| matches!(self.commit(transaction(*number)), Err(Refusal::AtQuota { .. }));
        (0..200).find(is_refused).expect("the headroom has a bound")
    }

    fn used(&self) -> u64 {
        self.world.nodes[self.leader].0.quota().used
    }

    fn set(&mut self, bytes: Option<u64>) {
        let _under_way = self.world.call(self.leader, Ask::AdminRequest(AdminRequest::Quota(bytes)));
        self.world.run(20);
        assert_eq!(
            self.world.call(self.leader, Ask::AdminRequest(AdminRequest::Quota(bytes))),
            Ok(Answer::Granted)
        );
    }

    fn limit(&self) -> Option<u64> {
        self.world.nodes[self.leader].0.quota().limit
    }
}

#[test]
fn at_the_quota_only_writes_that_grow_the_map_are_refused() {
    let (mut writer, minute) = (Writer::with_quota(1_000), Duration::from_secs(60));
    writer.commit(Transaction::new().put_for("t", "", minute)).unwrap();
    let fills = writer.putting("a", 1_000 - 227 - 65);
    writer.world.call(writer.leader, fills.clone()).unwrap();
    let full = at_quota(1_000);
    assert_eq!(writer.put("b", 0), full);
    assert_eq!(writer.put("a", 709), full);
    assert_eq!(writer.commit(Transaction::new().append("a", "x")), full);
    assert_eq!(writer.commit(Transaction::new().touch("a", minute)), full, "a TTL takes memory too");
    let mut swap = |version| {
        let swap = writer.numbered(Command::CompareAndPut { key: "b".into(), version, value: "".into() });
        writer.world.call(writer.leader, swap)
    };
    assert_eq!(swap(0), full);
    swap(2).expect("its condition is not met");

    writer.put("a", 708).expect("the same size");
    writer.commit(Transaction::new().touch("t", minute)).expect("a renewal");
    writer.commit(Transaction::new().delete("t").put_for("u", "", minute)).expect("a rename");
    writer.put("a", 1).expect("a smaller value");
    writer.put("b", 600).expect("there is room again");
    writer.world.call(writer.leader, fills).expect("a retry is answered from its session");
}

#[test]
fn writes_that_are_not_applied_yet_count() {
    let mut writer = Writer::with_quota(1_000);
    let (first, second) = (writer.putting("a", 500), writer.putting("b", 500));
    writer.world.ask(writer.leader, first);
    assert_eq!(writer.world.call(writer.leader, second.clone()), Err(Refusal::Busy));
    writer.world.run(5);
    assert_eq!(writer.world.call(writer.leader, second), at_quota(565));
}

#[test]
fn the_automatic_quota_follows_the_smallest_voter() {
    assert_eq!([300 << 20, 2 << 30].map(automatic_quota), [50 << 20, 512 << 20]);
    for smallest in 0..3 {
        let memory = |least| [0, 1, 2].map(|at| if at == smallest { least } else { 60_000 });
        let mut writer = Writer::with_memory(memory(6_000));
        assert_eq!(writer.limit(), Some(1_000));
        let set_by = QuotaSource::Member { id: smallest as u64 + 1, memory: 6_000 };
        assert_eq!(writer.put("a", 1_000), Err(Refusal::AtQuota { used: 0, quota: 1_000, set_by }));
        writer.world.give_memory(memory(12_000));
        assert_eq!(writer.limit(), Some(2_000), "it has got more");
    }
}

#[test]
fn a_quota_that_is_set_is_replicated_and_can_be_lifted() {
    let mut writer = Writer::with_quota(1_000);
    writer.set(Some(5_000));
    assert!(writer.world.nodes.iter().all(|node| node.0.quota().limit == Some(5_000)));
    writer.put("a", 1_000).unwrap();
    writer.set(Some(100));
    assert!(matches!(
        writer.put("b", 1),
        Err(Refusal::AtQuota { quota: 100, set_by: QuotaSource::Setting, .. })
    ));
    writer.put("a", 1_000).expect("beyond the quota, and no growth");
    writer.set(None);
    assert_eq!(writer.limit(), Some(1_000));
}

/// As after an upgrade from a version without a quota.
#[test]
fn a_map_that_is_found_far_beyond_the_automatic_quota_may_grow_to_twice_that() {
    let mut writer = Writer::with_quota(5_000);
    writer.put("a", 1_400).unwrap();
    writer.world.give_memory([6_000; 3]);
    writer.put("b", 100).expect("it goes on");
    assert!(matches!(writer.put("c", 500), Err(Refusal::AtQuota { quota: 2_000, .. })));
    writer.put("a", 0).unwrap();
    writer.world.run(2);
    assert_eq!(writer.limit(), Some(1_000));
}

/// Release 0.3.0 reports a `--memory` without its unit.
#[test]
fn a_memory_in_which_no_member_runs_sets_no_quota() {
    let absurd = (founded().leader() + 1) % 3;
    let writer = Writer::with_memory([0, 1, 2].map(|at| if at == absurd { 4_096 } else { 300 << 20 }));
    assert_eq!(writer.limit(), Some(50 << 20));
}

#[test]
fn far_beyond_the_quota_a_transaction_that_does_not_grow_the_map_on_balance_is_taken() {
    let (mut writer, large) = (Writer::overfull(1), vec![0; 10_000]);
    writer.commit(Transaction::new().put("cleaned", "0").delete("old/0")).expect("it records its progress");
    writer.commit(Transaction::new().delete("old/1").put("new/1", &large)).expect("a rename");
    writer.commit(Transaction::new().put("old/2", "").push("done/", "2")).expect("an item is moved");
    let outdated =
        Transaction::new().when(Condition::at("old/0", 2)).delete("old/0").put("new/0", [0; 50_000]);
    writer.commit(outdated).expect("its client is to learn of the conflict");
    writer.commit(Transaction::new().clear(Keys::prefix("old/")).put("summary", &large)).expect("a summary");
    assert!(matches!(
        writer.commit(Transaction::new().delete("cleaned").put("more", large)),
        Err(Refusal::AtQuota { .. })
    ));
}

#[test]
fn a_large_write_whose_condition_fails_is_answered_at_the_quota_unless_an_earlier_write_may_meet_it() {
    let mut writer = Writer::overfull(1);
    let create = |key| Transaction::new().when(Condition::absent(key)).put(key, [0; 50_000]);
    let (first, second) = (writer.committing(create("old/0")), writer.committing(create("old/1")));
    writer.world.ask(writer.leader, first);
    writer.world.call(writer.leader, second).expect("its client is to learn that the key exists");

    let delete = writer.numbered(Command::Delete { key: "old/0".into() });
    let after = writer.committing(create("old/0"));
    writer.world.ask(writer.leader, delete);
    assert_eq!(writer.world.call(writer.leader, after.clone()), Err(Refusal::Busy));
    writer.world.run(5);
    assert!(matches!(writer.world.call(writer.leader, after), Err(Refusal::AtQuota { .. })));
}

#[test]
fn two_writes_never_count_on_the_same_freed_bytes() {
    let (mut writer, large) = (Writer::overfull(1), vec![0; 10_000]);
    let (used, rename) = (writer.used(), |from, to| Transaction::new().delete(from).put(to, &large));
    let first = writer.committing(rename("old/0", "new/0"));
    let rivals = [writer.committing(rename("old/0", "new/1")), writer.putting("old/0", 10_000)];
    let other = writer.committing(rename("old/2", "new/2"));
    for ask in [first, rivals[0].clone(), rivals[1].clone(), other] {
        writer.world.ask(writer.leader, ask);
    }
    writer.world.run(5);
    assert_eq!(writer.used(), used);
    assert!(
        writer.commit(Transaction::new().delete("new/2").put("old/2", &large)).is_ok(),
        "the other was renamed"
    );
    for rival in rivals {
        assert!(matches!(writer.world.call(writer.leader, rival), Err(Refusal::AtQuota { .. })));
    }
}

#[test]
fn claims_elections_and_locks_each_have_room_beyond_the_quota_and_a_bound() {
    // Far below the map's size, and just below it.
    for quota in [1, 60_000, 100_000] {
        let (mut writer, name) = (Writer::overfull(quota), format!("{}/", "n".repeat(200)));
        let used = writer.used();
        let put = |number| Transaction::new().put_for(format!("{name}{number}"), "id", MINUTE);
        assert_eq!(writer.flood(put), 0, "a cache stops at the quota");
        assert_eq!(writer.flood(|_| Transaction::new().push(&name, "")), 0, "and so does a queue");
        writer.commit(Transaction::new().touch("old/0", MINUTE)).expect("a TTL shrinks the map later");
        assert!(writer.flood(|number| put(number).when(Condition::absent(format!("{name}{number}")))) > 30);
        assert!(writer.flood(|_| Transaction::new().push_for(&name, "me", MINUTE)) > 15);
        assert!(writer.flood(|_| Transaction::new().push_for(&name, "", MINUTE)) > 15);
        assert!(writer.used() <= used + (64 << 10), "{}", writer.used());
    }
}

#[test]
fn no_quota_is_set_while_a_member_keeps_the_way_back_to_0_2_open() {
    for limited in 0..3 {
        let mut world =
            founded_with(None, [0, 1, 2].map(|at| if at == limited { Version::V2 } else { Version::V3 }));
        let (leader, id) = (world.leader(), limited as u64 + 1);
        let refused = world.call(leader, Ask::AdminRequest(AdminRequest::Quota(Some(1 << 20))));
        let Err(Refusal::AdminRequest(AdminError::Refused(why))) = refused else { panic!("{refused:?}") };
        assert!(why.contains(&format!("release 0.2.0, and node {id} keeps it open")), "{why}");
        assert_eq!(world.call(leader, Ask::AdminRequest(AdminRequest::Quota(None))), Ok(Answer::Granted));

        let Ok(Answer::Metrics(metrics)) = world.call(leader, Ask::Metrics) else { panic!("no metrics") };
        assert_eq!(
            metrics.counters.get("raft_version_held_by_now"),
            Some(&id),
            "`member remove` warns by this"
        );
    }
}

const MIB: u64 = 1 << 20;

/// Members with 96 MiB of memory each, which allow a map of 16 MiB, and with these disks.
fn with_disks(protocols: [Version; 3], disks: [u64; 3]) -> Writer {
    let adjust = |config| ReplicaConfig { tables: TableSizes::for_memory(Some(96 * MIB)), ..config };
    let mut world = founded_as(Some(MIB), protocols, adjust);
    world.nodes.iter_mut().zip(disks).for_each(|(node, disk)| node.0.found_tables(Some(disk * MIB), false));
    world.give_memory([96 * MIB; 3]);
    let leader = world.leader();
    Writer { session: world.open(leader), world, leader, sequence: 0 }
}

fn quotas(world: &World) -> Vec<(Option<u64>, Option<QuotaSource>)> {
    let mut all: Vec<_> =
        world.nodes.iter().map(|node| node.0.quota()).map(|it| (it.limit, it.set_by)).collect();
    all.dedup();
    all
}

#[test]
fn the_quota_follows_the_smallest_disk_and_is_never_less_than_memory_allows() {
    let on_disk =
        |id, space| (Some(space * MIB / 3), Some(QuotaSource::Disk { id: Some(id), space: space * MIB }));
    let mut world = with_disks([Version::V4; 3], [768, 384, 1_536]).world;
    assert_eq!(quotas(&world), [on_disk(2, 384)]);
    // The first report after a restart may come before the disk is measured.
    world.nodes[1].0.found_tables(None, false);
    world.connect(1);
    world.give_memory([96 * MIB; 3]);
    assert_eq!(world.nodes[0].0.quota().limit, on_disk(2, 384).0);
    world.nodes[1].0.found_tables(Some(24 * MIB), false);
    world.give_memory([96 * MIB; 3]);
    assert_eq!(quotas(&world), [(Some(16 * MIB), Some(QuotaSource::Member { id: 2, memory: 96 * MIB }))]);
}

#[test]
fn a_quarter_of_the_disk_is_the_quota_beside_a_voter_that_could_have_so_much_in_memory() {
    let mut world = with_disks([Version::V4; 3], [768; 3]).world;
    world.give_memory([96 * MIB, 96 * MIB, 2_048 * MIB]);
    assert_eq!(quotas(&world)[0].0, Some(768 * MIB / 4));
}

#[test]
fn a_map_that_has_grown_beyond_memory_within_its_quota_does_not_double_it() {
    let mut writer = with_disks([Version::V4; 3], [768; 3]);
    let mut memory = [6_000; 3];
    memory[writer.leader] = 15 * MIB;
    writer.world.give_memory(memory);
    writer.put("beyond the memory of the followers", 1_200).unwrap();
    writer.world.run(2);
    let follower = (writer.leader + 1) % 3;
    let report = TableReport { map_bytes: Some(0), disk_space: Some(6_144), ..TableReport::default() };
    writer.world.step(writer.leader, Input::Link(PeerEvent::Note(member(follower).id, Note::Tables(report))));
    writer.world.run(2);
    let set_by = QuotaSource::Disk { id: Some(member(follower).id.0), space: 6_144 };
    let quota = writer.world.nodes[writer.leader].0.quota();
    assert_eq!((quota.limit, quota.set_by), (Some(1_536), Some(set_by)));
}

#[test]
fn the_quota_follows_memory_while_a_member_cannot_run_cluster_version_4() {
    let world = with_disks([Version::V4, Version::V3, Version::V4], [768; 3]).world;
    assert_eq!(quotas(&world), [(Some(16 * MIB), Some(QuotaSource::Member { id: 1, memory: 96 * MIB }))]);
}

#[test]
fn a_leader_with_much_memory_keeps_the_ttls_within_the_memory_of_a_follower_with_tables() {
    let mut writer = with_disks([Version::V4; 3], [768; 3]);
    let mut memory = [6_000; 3];
    memory[writer.leader] = 15 * MIB;
    writer.world.give_memory(memory);
    writer.put("beyond the memory of the followers", 2_000).expect("their disks have room");
    let leased = |writer: &mut Writer, number: u8| {
        let transaction = Transaction::new().put_for(vec![number; 100], "", MINUTE);
        writer.commit(transaction)
    };
    let refusal = (0..10).find_map(|number| leased(&mut writer, number).err());
    assert!(
        matches!(refusal, Some(Refusal::AtQuota { quota: 500, set_by: QuotaSource::Ttls, .. })),
        "{refusal:?}"
    );
}

#[test]
fn values_are_refused_while_no_quorum_has_room_for_its_merges() {
    let mut writer = with_disks([Version::V4; 3], [768; 3]);
    let mut memory = [6_000; 3];
    memory[writer.leader] = 15 * MIB;
    writer.world.give_memory(memory);
    writer.put("key", 2_000).expect("it fits");
    let report = TableReport {
        base: 1,
        map_bytes: Some(0),
        disk_space: Some(4_000),
        is_short_of_room: true,
        damaged_at: None,
    };
    for (short, expected) in [(1, None), (2, Some(Refusal::NoSpace))] {
        let from = member((writer.leader + short) % 3).id;
        writer.world.step(writer.leader, Input::Link(PeerEvent::Note(from, Note::Tables(report))));
        assert_eq!(writer.put("key", 2_000).err(), expected);
    }
    let delete = writer.numbered(Command::Delete { key: "key".into() });
    writer.world.call(writer.leader, delete).expect("deletes go on");
}
