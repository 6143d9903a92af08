//! The quota: which writes a leader refuses, and which go on.

use raftmap_storage::table::DiskUsage;

use super::members::{bootstrapped_cluster, cluster_with_config};
use super::*;
use crate::kv::{Action, IfTaken, LeaseTerms, LockKeys};
use crate::kv::{Condition, EvictionSearch, InternalSpace, Keys, Rank, Scan, Transact, Transaction};
use crate::raft::membership::request::AdminRequest;
use crate::replica::tables::sizes::TableSizeLimits;
use crate::replica::tables::sizes::automatic_quota;
use crate::wire::quota::QuotaSource;
use crate::wire::table_report::MemberTableReport;

const MINUTE: Duration = Duration::from_secs(60);

/// The refusal of a [`QuotaFixture::with_quota`] of 1,000 bytes.
fn quota_refusal(used: u64) -> Result<ResponseBody, Refusal> {
    Err(Refusal::AtQuota { used, quota: 1_000, set_by: QuotaSource::Member { id: 1, memory: 6_000 } })
}

/// A leader with a session, and the numbers of its writes.
struct QuotaFixture {
    world: TestCluster,
    leader: usize,
    session: SessionId,
    sequence: u64,
}

impl TestCluster {
    /// The nodes have so much memory from now on, and tell each other.
    fn set_memory_limits(&mut self, memory: [u64; 3]) {
        self.nodes.iter_mut().zip(memory).for_each(|(node, memory)| node.1.memory = Some(memory));
        self.run_ticks(300);
        for at in 0..3 {
            for (to, note) in std::mem::take(&mut self.nodes[at].1.notes) {
                self.step(
                    to.0 as usize - 1,
                    ReplicaInput::Connection(PeerEvent::Note(member_at(at).id, note)),
                );
            }
        }
        self.run_ticks(1);
    }
}

impl QuotaFixture {
    fn with_memory(memory: [u64; 3]) -> Self {
        let mut cluster = bootstrapped_cluster();
        cluster.set_memory_limits(memory);
        let leader = cluster.leader();
        let session = cluster.open_session(leader);
        Self { world: cluster, leader, session, sequence: 0 }
    }

    fn with_quota(bytes: u64) -> Self {
        Self::with_memory([6 * bytes; 3])
    }

    fn write_request(&mut self, command: Command) -> RequestBody {
        self.sequence += 1;
        RequestBody::Write(Write {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            command,
        })
    }

    fn put_request(&mut self, key: &str, length: usize) -> RequestBody {
        self.write_request(Command::Put { key: key.to_owned().into(), value: vec![0; length].into() })
    }

    fn put(&mut self, key: &str, length: usize) -> Result<ResponseBody, Refusal> {
        let request = self.put_request(key, length);
        self.world.call(self.leader, request)
    }

    fn transaction_request(&mut self, transaction: Transaction) -> RequestBody {
        self.sequence += 1;
        let transact = Transact {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            transaction,
        };
        RequestBody::Transact(transact)
    }

    fn commit(&mut self, transaction: Transaction) -> Result<ResponseBody, Refusal> {
        let request = self.transaction_request(transaction);
        self.world.call(self.leader, request)
    }

    /// Ten keys `old/0` to `old/9` of 10 kB each, and then this quota.
    fn over_quota(quota: u64) -> Self {
        let mut writer = Self::with_memory([1 << 30; 3]);
        (0..10).for_each(|number| _ = writer.put(&format!("old/{number}"), 10_000).unwrap());
        writer.set_quota(Some(quota));
        writer
    }

    /// How many of these transactions are taken before one is refused.
    fn count_until_refused(&mut self, transaction: impl Fn(usize) -> Transaction) -> usize {
        let is_refused =
            |number: &usize| matches!(self.commit(transaction(*number)), Err(Refusal::AtQuota { .. }));
        (0..200).find(is_refused).expect("the headroom has a bound")
    }

    fn used_bytes(&self) -> u64 {
        self.world.nodes[self.leader].0.quota().used
    }

    fn set_quota(&mut self, bytes: Option<u64>) {
        let _under_way = self.world.call(self.leader, RequestBody::AdminRequest(AdminRequest::Quota(bytes)));
        self.world.run_ticks(20);
        assert_eq!(
            self.world.call(self.leader, RequestBody::AdminRequest(AdminRequest::Quota(bytes))),
            Ok(ResponseBody::Granted)
        );
    }

    fn quota_limit(&self) -> Option<u64> {
        self.world.nodes[self.leader].0.quota().limit
    }
}

#[test]
fn at_the_quota_only_writes_that_grow_the_map_are_refused() {
    let (mut writer, minute) = (QuotaFixture::with_quota(1_000), Duration::from_secs(60));
    writer.commit(Transaction::new().put_for("t", "", minute)).unwrap();
    let fills = writer.put_request("a", 1_000 - 227 - 65);
    writer.world.call(writer.leader, fills.clone()).unwrap();
    let full = quota_refusal(1_000);
    assert_eq!(writer.put("b", 0), full);
    assert_eq!(writer.put("a", 709), full);
    assert_eq!(writer.commit(Transaction::new().append("a", "x")), full);
    assert_eq!(writer.commit(Transaction::new().touch("a", minute)), full, "a TTL takes memory too");
    let mut swap = |version| {
        let swap =
            writer.write_request(Command::CompareAndPut { key: "b".into(), version, value: "".into() });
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
fn unapplied_writes_count_against_the_quota() {
    let mut writer = QuotaFixture::with_quota(1_000);
    let (first, second) = (writer.put_request("a", 500), writer.put_request("b", 500));
    writer.world.send_request(writer.leader, first);
    assert_eq!(writer.world.call(writer.leader, second.clone()), Err(Refusal::Busy));
    writer.world.run_ticks(5);
    assert_eq!(writer.world.call(writer.leader, second), quota_refusal(565));
}

#[test]
fn the_automatic_quota_follows_the_voter_with_the_least_memory() {
    assert_eq!([300 << 20, 2 << 30].map(automatic_quota), [50 << 20, 512 << 20]);
    for smallest in 0..3 {
        let memory = |least| [0, 1, 2].map(|at| if at == smallest { least } else { 60_000 });
        let mut writer = QuotaFixture::with_memory(memory(6_000));
        assert_eq!(writer.quota_limit(), Some(1_000));
        let set_by = QuotaSource::Member { id: smallest as u64 + 1, memory: 6_000 };
        assert_eq!(writer.put("a", 1_000), Err(Refusal::AtQuota { used: 0, quota: 1_000, set_by }));
        writer.world.set_memory_limits(memory(12_000));
        assert_eq!(writer.quota_limit(), Some(2_000), "the voter has more memory now");
    }
}

#[test]
fn a_quota_that_is_set_is_replicated_and_can_be_lifted() {
    let mut writer = QuotaFixture::with_quota(1_000);
    writer.set_quota(Some(5_000));
    assert!(writer.world.nodes.iter().all(|node| node.0.quota().limit == Some(5_000)));
    writer.put("a", 1_000).unwrap();
    writer.set_quota(Some(100));
    assert!(matches!(
        writer.put("b", 1),
        Err(Refusal::AtQuota { quota: 100, set_by: QuotaSource::Setting, .. })
    ));
    writer.put("a", 1_000).expect("beyond the quota, and no growth");
    writer.set_quota(None);
    assert_eq!(writer.quota_limit(), Some(1_000));
}

/// As after an upgrade from a version without a quota.
#[test]
fn the_automatic_quota_is_doubled_for_a_map_that_already_far_exceeds_it() {
    let mut writer = QuotaFixture::with_quota(5_000);
    writer.put("a", 1_400).unwrap();
    writer.world.set_memory_limits([6_000; 3]);
    writer.put("b", 100).expect("the node still serves");
    assert!(matches!(writer.put("c", 500), Err(Refusal::AtQuota { quota: 2_000, .. })));
    writer.put("a", 0).unwrap();
    writer.world.run_ticks(2);
    assert_eq!(writer.quota_limit(), Some(1_000));
}

/// Release 0.3.0 reports a `--memory` without its unit.
#[test]
fn an_implausibly_small_memory_limit_of_a_peer_does_not_lower_the_quota() {
    let absurd = (bootstrapped_cluster().leader() + 1) % 3;
    let writer = QuotaFixture::with_memory([0, 1, 2].map(|at| if at == absurd { 4_096 } else { 300 << 20 }));
    assert_eq!(writer.quota_limit(), Some(50 << 20));
}

#[test]
fn far_beyond_the_quota_a_transaction_without_net_growth_is_accepted() {
    let (mut writer, large) = (QuotaFixture::over_quota(1), vec![0; 10_000]);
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
    let mut writer = QuotaFixture::over_quota(1);
    let create = |key| Transaction::new().when(Condition::absent(key)).put(key, [0; 50_000]);
    let (first, second) =
        (writer.transaction_request(create("old/0")), writer.transaction_request(create("old/1")));
    writer.world.send_request(writer.leader, first);
    writer.world.call(writer.leader, second).expect("its client is to learn that the key exists");

    let delete = writer.write_request(Command::Delete { key: "old/0".into() });
    let after = writer.transaction_request(create("old/0"));
    writer.world.send_request(writer.leader, delete);
    assert_eq!(writer.world.call(writer.leader, after.clone()), Err(Refusal::Busy));
    writer.world.run_ticks(5);
    assert!(matches!(writer.world.call(writer.leader, after), Err(Refusal::AtQuota { .. })));
}

#[test]
fn two_pending_writes_at_the_quota_cannot_both_use_the_same_freed_bytes() {
    let (mut writer, large) = (QuotaFixture::over_quota(1), vec![0; 10_000]);
    let (used, rename) = (writer.used_bytes(), |from, to| Transaction::new().delete(from).put(to, &large));
    let first = writer.transaction_request(rename("old/0", "new/0"));
    let rivals = [writer.transaction_request(rename("old/0", "new/1")), writer.put_request("old/0", 10_000)];
    let other = writer.transaction_request(rename("old/2", "new/2"));
    for request in [first, rivals[0].clone(), rivals[1].clone(), other] {
        writer.world.send_request(writer.leader, request);
    }
    writer.world.run_ticks(5);
    assert_eq!(writer.used_bytes(), used);
    assert!(
        writer.commit(Transaction::new().delete("new/2").put("old/2", &large)).is_ok(),
        "the other was renamed"
    );
    for rival in rivals {
        assert!(matches!(writer.world.call(writer.leader, rival), Err(Refusal::AtQuota { .. })));
    }
}

#[test]
fn claims_elections_and_locks_each_have_a_bounded_headroom_beyond_the_quota() {
    // Far below the map's size, and just below it.
    for quota in [1, 60_000, 100_000] {
        let (mut writer, name) = (QuotaFixture::over_quota(quota), format!("{}/", "n".repeat(200)));
        let used = writer.used_bytes();
        let put = |number| Transaction::new().put_for(format!("{name}{number}"), "id", MINUTE);
        assert_eq!(writer.count_until_refused(put), 0, "a cache stops at the quota");
        assert_eq!(
            writer.count_until_refused(|_| Transaction::new().push(&name, "")),
            0,
            "and so does a queue"
        );
        writer.commit(Transaction::new().touch("old/0", MINUTE)).expect("a TTL shrinks the map later");
        assert!(
            writer
                .count_until_refused(|number| put(number).when(Condition::absent(format!("{name}{number}"))))
                > 30
        );
        for published in ["me", ""] {
            let lease = LeaseTerms { id: 1, ttl_ms: 60_000, is_private: false };
            let (acquire, lock) = (
                Action::Acquire { lease, permits: 1, if_taken: IfTaken::Wait },
                LockKeys::of(name.as_bytes()),
            );
            let join = |_| Transaction::new().perform(acquire, lock.prefix.clone(), published.into());
            assert!(writer.count_until_refused(join) > 15);
        }
        assert!(writer.used_bytes() <= used + (64 << 10), "{}", writer.used_bytes());
    }
}

const MIB: u64 = 1 << 20;

fn empty_disk(size: u64) -> DiskUsage {
    DiskUsage { size, free: size, ..DiskUsage::default() }
}

/// Members with 96 MiB of memory each, which allow a map of 16 MiB, and with these disks.
fn cluster_with_disks(disks: [u64; 3]) -> QuotaFixture {
    let adjust = |config| ReplicaConfig { tables: TableSizeLimits::for_memory(Some(96 * MIB)), ..config };
    let mut cluster = cluster_with_config(Some(MIB), adjust);
    cluster
        .nodes
        .iter_mut()
        .zip(disks)
        .for_each(|(node, disk)| node.0.set_initial_table_state(Some(empty_disk(disk * MIB)), false));
    cluster.set_memory_limits([96 * MIB; 3]);
    let leader = cluster.leader();
    QuotaFixture { session: cluster.open_session(leader), world: cluster, leader, sequence: 0 }
}

fn distinct_quotas(cluster: &TestCluster) -> Vec<(Option<u64>, Option<QuotaSource>)> {
    let mut all: Vec<_> =
        cluster.nodes.iter().map(|node| node.0.quota()).map(|it| (it.limit, it.set_by)).collect();
    all.dedup();
    all
}

#[test]
fn the_quota_follows_the_smallest_disk() {
    let on_disk =
        |id, space| (Some(space * MIB / 3), Some(QuotaSource::Disk { id: Some(id), space: space * MIB }));
    let mut cluster = cluster_with_disks([768, 384, 1_536]).world;
    assert_eq!(distinct_quotas(&cluster), [on_disk(2, 384)]);

    // Another program fills that disk.
    cluster.nodes[1].0.set_initial_table_state(Some(DiskUsage { free: 0, ..empty_disk(384 * MIB) }), false);
    cluster.set_memory_limits([96 * MIB; 3]);
    assert_eq!(distinct_quotas(&cluster), [on_disk(2, 384)]);

    // The first report after a restart may come before the disk is measured.
    let mut report = |disk_space| {
        let report =
            MemberTableReport { map_bytes: Some(18 * MIB), disk_space, ..MemberTableReport::default() };
        cluster.step(0, ReplicaInput::Connection(PeerEvent::Note(member_at(1).id, PeerNote::Tables(report))));
        cluster.run_ticks(1);
        let quota = cluster.nodes[0].0.quota();
        (quota.limit, quota.set_by)
    };
    assert_eq!(report(None), on_disk(2, 384));

    // A small disk bounds a map in memory too.
    assert_eq!(report(Some(24 * MIB)), on_disk(2, 24));
}

#[test]
fn the_quota_is_a_quarter_of_the_disk_if_a_voter_could_hold_the_map_in_memory() {
    let mut cluster = cluster_with_disks([768; 3]).world;
    cluster.set_memory_limits([96 * MIB, 96 * MIB, 2_048 * MIB]);
    assert_eq!(distinct_quotas(&cluster)[0].0, Some(768 * MIB / 4));
}

#[test]
fn the_disk_quota_is_not_doubled_when_the_map_outgrows_a_voters_memory() {
    let mut writer = cluster_with_disks([768; 3]);
    let mut memory = [6_000; 3];
    memory[writer.leader] = 15 * MIB;
    writer.world.set_memory_limits(memory);
    writer.put("beyond the memory of the followers", 1_200).unwrap();
    writer.world.run_ticks(2);
    let follower = (writer.leader + 1) % 3;
    let report =
        MemberTableReport { map_bytes: Some(0), disk_space: Some(6_144), ..MemberTableReport::default() };
    writer.world.step(
        writer.leader,
        ReplicaInput::Connection(PeerEvent::Note(member_at(follower).id, PeerNote::Tables(report))),
    );
    writer.world.run_ticks(2);
    let set_by = QuotaSource::Disk { id: Some(member_at(follower).id.0), space: 6_144 };
    let quota = writer.world.nodes[writer.leader].0.quota();
    assert_eq!((quota.limit, quota.set_by), (Some(1_536), Some(set_by)));
}

#[test]
fn a_small_disk_and_not_the_memory_is_named_once_the_map_has_outgrown_that_memory() {
    let mut writer = cluster_with_disks([768; 3]);
    let follower = (writer.leader + 1) % 3;
    let mut memory = [15 * MIB; 3];
    memory[follower] = 6_000;
    writer.world.set_memory_limits(memory);
    writer.put("beyond the memory of that follower", 2_000).expect("its disk has room");
    let report =
        MemberTableReport { map_bytes: Some(0), disk_space: Some(2_400), ..MemberTableReport::default() };
    let id = member_at(follower).id;
    writer.world.step(writer.leader, ReplicaInput::Connection(PeerEvent::Note(id, PeerNote::Tables(report))));
    writer.world.run_ticks(1);
    let set_by = writer.world.nodes[writer.leader].0.quota().set_by;
    assert_eq!(set_by, Some(QuotaSource::Disk { id: Some(id.0), space: 2_400 }));
}

impl QuotaFixture {
    /// Stores a value of 1,000 bytes, which begins with `kind`, among the Python package's keys.
    fn put_entry(&mut self, name: &str, kind: u8) {
        let put = Transaction::new().put(InternalSpace::Python.key(name.as_bytes()), [kind; 1_000]);
        self.commit_patiently(put).expect("it fits");
    }

    /// Retries after `Busy`, as a client does.
    fn commit_patiently(&mut self, transaction: Transaction) -> Result<ResponseBody, Refusal> {
        let request = self.transaction_request(transaction);
        let mut responses = (0..100).map(|_| self.world.call(self.leader, request.clone()));
        responses.find(|response| *response != Err(Refusal::Busy)).expect("the eviction has an end")
    }

    /// The names of the Python package's keys, which all members must agree on.
    fn entries(&mut self) -> Vec<String> {
        self.world.run_ticks(20);
        let digest = self.world.nodes[self.leader].0.map().digest().unwrap();
        assert!(self.world.nodes.iter().all(|node| node.0.map().digest().unwrap() == digest));

        let all = Scan::prefix(InternalSpace::Python.key(b""));
        let pairs = self.world.nodes[self.leader].0.map().scan(&all).unwrap().pairs;
        let name = |key| String::from_utf8_lossy(InternalSpace::Python.name_in(key).unwrap()).into_owned();
        pairs.iter().map(|pair| name(&pair.key)).collect()
    }
}

#[test]
fn a_write_beyond_the_quota_evicts_by_rank_and_age_and_never_state() {
    let mut writer = QuotaFixture::with_quota(12_000);
    for (name, kind) in [("session", b's'), ("count", b'7'), ("lock", b'l'), ("large", b'b')] {
        writer.put_entry(name, kind);
    }
    writer.put_entry("result", b'r');
    writer.put_entry("page", b'c');
    writer.commit(Transaction::new().put("own", [b'c'; 1_000])).unwrap();

    let mut grow_to = |length| {
        let response = writer.commit_patiently(Transaction::new().put("growing", vec![0; length]));
        (response.is_ok(), writer.entries().join(" "))
    };
    assert_eq!(grow_to(13_000), (false, "count large lock page result session".into()), "it can never fit");
    assert_eq!(grow_to(4_800), (true, "count large lock session".into()), "the mark takes the last page");
    assert_eq!(grow_to(7_000), (true, "count lock session".into()));
    assert_eq!(grow_to(8_000), (false, "count lock session".into()));

    // Whatever was stored since the last search is too little, so no page goes in vain.
    writer.put("growing", 0).unwrap();
    writer.put_entry("page", b'c');
    assert!(matches!(writer.put("growing", 9_000), Err(Refusal::AtQuota { .. })));
    writer.commit_patiently(Transaction::new().put("growing", [0; 7_000])).expect("the page gives way");
    assert_eq!(writer.used_bytes() / 1_000, 11);
}

#[test]
fn a_growing_cache_stays_below_the_warning_and_keeps_its_newest_entries() {
    let mut writer = QuotaFixture::with_quota(60_000);
    let names = Vec::from_iter((0..100).rev().map(|number| format!("{number:02}")));
    for name in &names {
        writer.put_entry(name, b'c');
        assert!(writer.used_bytes() < 48_000);
    }

    let left = writer.entries();
    assert!(left.len() > 35 && left.iter().eq(names.iter().rev().take(left.len())), "{left:?}");
}

#[test]
fn a_page_behind_a_whole_window_of_sessions_is_evicted() {
    let mut writer = QuotaFixture::with_memory([1 << 30; 3]);
    for batch in 0..9 {
        let key = |number: u32| InternalSpace::Python.key(format!("a{batch}{number:03}").as_bytes());
        writer.commit((0..1_000).fold(Transaction::new(), |all, number| all.put(key(number), "s"))).unwrap();
    }
    writer.put_entry("page", b'c');
    let search = EvictionSearch { after: None, rank: Rank::Computed, through: u64::MAX };
    let first = writer.world.nodes[writer.leader].0.map().find_victims(&search, 1).unwrap();
    assert!(first.victims.is_empty(), "one search does not read the whole map");

    let used = writer.used_bytes();
    writer.set_quota(Some(used));
    writer.commit_patiently(Transaction::new().put("a", [0; 900])).expect("the page gives way");
    let refused = writer.commit_patiently(Transaction::new().put("b", [0; 900]));
    assert!(matches!(refused, Err(Refusal::AtQuota { .. })), "{refused:?}");
    assert_eq!(writer.world.nodes[writer.leader].0.map().len_with_internal(), 9_001);
}
