//! The quota: which writes a leader refuses, and which go on.

use super::members::founded;
use super::*;
use crate::kv::{Transact, Transaction};
use crate::node::replica::automatic_quota;
use crate::raft::membership::request::AdminRequest;

/// A leader at level 2 with a session, and the numbers of its writes.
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

    fn commit(&mut self, transaction: Transaction) -> Result<Answer, Refusal> {
        self.sequence += 1;
        let transact = Transact {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            transaction,
        };
        self.world.call(self.leader, Ask::Transact(transact))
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
    let full = Err(Refusal::QuotaExceeded { used: 1_000, quota: 1_000 });
    assert_eq!(writer.put("b", 0), full);
    assert_eq!(writer.put("a", 709), full);
    assert_eq!(writer.commit(Transaction::new().append("a", "x")), full);
    assert_eq!(writer.commit(Transaction::new().touch("a", minute)), full, "a TTL takes memory too");
    let mut swap = |version| {
        let swap = writer.numbered(Command::CompareAndPut { key: "b".into(), version, value: "".into() });
        writer.world.call(writer.leader, swap)
    };
    assert_eq!(swap(0), full);
    swap(7).expect("its condition is not met");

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
    assert_eq!(
        writer.world.call(writer.leader, second),
        Err(Refusal::QuotaExceeded { used: 565, quota: 1_000 })
    );
}

#[test]
fn the_automatic_quota_follows_the_smallest_voter() {
    assert_eq!([300 << 20, 2 << 30].map(automatic_quota), [50 << 20, 512 << 20]);
    for smallest in 0..3 {
        let memory = |least| [0, 1, 2].map(|at| if at == smallest { least } else { 60_000 });
        let mut writer = Writer::with_memory(memory(6_000));
        assert_eq!(writer.limit(), Some(1_000));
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
    assert!(matches!(writer.put("b", 1), Err(Refusal::QuotaExceeded { quota: 100, .. })));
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
    assert!(matches!(writer.put("c", 500), Err(Refusal::QuotaExceeded { quota: 2_000, .. })));
    writer.put("a", 0).unwrap();
    writer.world.run(2);
    assert_eq!(writer.limit(), Some(1_000));
}
