//! The protocol alone: three members whose messages and disks take no time.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use divan::Bencher;
use raftmap::raft::entry::{BootstrapEntry, command_payload};
use raftmap::raft::{EvictedEntries, EvictedReadError, Incarnation, PersistedRaftState, Raft, RaftConfig};
use raftmap::storage::types::{
    ClusterId, DiskId, Entry, EntryMeta, HardState, Index, NodeId, StaticMembership, Term,
};

const DISK: DiskId = DiskId([1; 16]);

fn main() {
    divan::main();
}

/// Proposed together, and committed on all three.
#[divan::bench(args = [1, 64])]
fn committed(bencher: Bencher<'_, '_>, entries: usize) {
    let mut members = Members::new();
    let payload = command_payload(&[7; 300]);
    // The members are not connected, so their startup checks end by the clock. The leader then raises their stored log.
    while members.0.iter().any(Raft::is_in_startup_check) {
        members.0.iter_mut().filter(|member| member.is_in_startup_check()).for_each(Raft::tick);
    }
    while members.0[0].configuration().is_static() {
        members.0[0].tick();
        members.settle();
    }
    let members = RefCell::new(members);
    bencher.bench_local(|| {
        let mut members = members.borrow_mut();
        for _ in 0..entries {
            members.0[0].propose(payload.clone()).expect("it leads, and has room");
        }
        members.settle();
    });
}

/// Where all entries are.
struct OnTheHeap;

impl EvictedEntries for OnTheHeap {
    fn read(&mut self, _: Index, _: Index, _: usize) -> Result<Option<Vec<Entry>>, EvictedReadError> {
        unreachable!("nothing leaves the heap here")
    }
}

struct Members(Vec<Raft>);

impl Members {
    fn new() -> Self {
        let membership = StaticMembership { voters: (1..=3).map(NodeId).collect() };
        let bootstrap = BootstrapEntry {
            cluster: ClusterId([9; 16]),
            voters: membership.voters.clone(),
            limits: Bytes::new(),
        };
        let first = bootstrap.entry().expect("it is small");
        let meta = EntryMeta { term: Term(1), payload_len: first.payload.len() as u32 };
        let restored = || PersistedRaftState {
            hard_state: HardState { term: Term(1), vote: None },
            snapshot: None,
            membership: membership.clone(),
            configurations: Vec::new(),
            leaderships: Vec::new(),
            log: vec![meta],
            tail: vec![first.clone()],
            sealed_through: Index(0),
        };
        Self((1..=3).map(|id| Raft::new(config(id), restored()).expect("it fits")).collect())
    }

    /// Until nothing moves.
    fn settle(&mut self) {
        let mut messages = VecDeque::new();
        loop {
            for (at, member) in self.0.iter_mut().enumerate() {
                while member.has_ready() {
                    let ready = member.ready(&mut OnTheHeap).expect("nothing is read");
                    let from = Incarnation { id: NodeId(at as u64 + 1), disk: DISK };
                    messages.extend(ready.messages.into_iter().map(|outbound| (from, outbound)));
                    ready
                        .committed
                        .last()
                        .into_iter()
                        .for_each(|last| member.on_applied(last.position.index));
                    ready.batch.into_iter().for_each(|(number, _)| member.on_durable(number));
                }
            }
            let Some((from, outbound)) = messages.pop_front() else { return };
            self.0[outbound.to.0 as usize - 1].step(from, outbound.message);
        }
    }
}

fn config(id: u64) -> RaftConfig {
    RaftConfig {
        start: raftmap::raft::NodeRunId::default(),
        id: NodeId(id),
        disk: DISK,
        addresses: BTreeMap::new(),
        tick_ms: 10,
        election_ticks: (25, 50),
        startup_wait_ticks: 0,
        wait_unit_ticks: 50,
        heartbeat_ticks: 5,
        append_bytes_max: 1 << 20,
        append_entries_max: 4_096,
        inflight_appends_max: 64,
        inflight_bytes_max: 8 << 20,
        uncommitted_bytes_max: 64 << 20,
        log_bytes_max: None,
        payload_max: 1 << 20,
        tail_bytes: usize::MAX,
        seed: id,
    }
}
