//! The rules of [`Transfers`], without a replica or a cluster.

use super::member::REPORT_TIMEOUT_TICKS;
use super::*;
use crate::replica::backoff::FIRST_PAUSE_TICKS;
use crate::replica::tables::tests::Member;

const PEER: NodeId = NodeId(2);

/// A leader with two tables, and what it knows of one other member.
struct Leader {
    member: Member,
    transfers: Transfers,
    configuration: Arc<Configuration>,
    to: Recipient,
}

impl Leader {
    fn new() -> Self {
        let mut member = Member::new();
        member.put_table(40..50);
        let voters = Configuration::from_bootstrap_voters(&[NodeId(1), PEER].into());
        let peer = Incarnation { id: PEER, disk: voters.disk_of(PEER).unwrap() };
        let mut transfers = Transfers::default();
        transfers.on_connected(PEER, false);
        Self { member, transfers, configuration: voters.into(), to: Recipient { peer, boot_count: 1 } }
    }

    fn snapshot(&self) -> SnapshotId {
        SnapshotId { position: self.member.map.applied(), length: 1, digest: [0; 32] }
    }

    fn report(&mut self, base: u64, map_bytes: Option<u64>) {
        self.transfers.on_report(PEER, MemberTableReport { base, map_bytes, ..MemberTableReport::default() });
    }

    fn begin(&mut self) -> Option<Transfer> {
        let snapshot = self.snapshot();
        let source = self.member.tables.transfer_source(&self.member.map, snapshot.position.index);
        self.transfers.begin(self.to, Index(u64::MAX), snapshot, self.configuration.clone(), source)
    }

    fn repair_steps(&mut self, latest: u64) -> Vec<RepairStep> {
        self.transfers.repair_steps(&self.configuration, Index(latest))
    }
}

#[test]
fn a_member_is_sent_changes_a_whole_stream_or_a_file_by_its_report() {
    let first_table = Leader::new().member.map.tables()[0].name().through;
    let stream_base = |base, map_bytes| {
        let mut leader = Leader::new();
        leader.report(base, map_bytes);
        leader.begin().unwrap().stream.map(|stream| stream.base_index())
    };
    assert_eq!(stream_base(first_table, Some(0)), Some(first_table));
    assert_eq!(stream_base(0, Some(100)), Some(0));
    assert_eq!(stream_base(0, Some(1 << 20)), None);
    assert_eq!(stream_base(0, None), None);
}

#[test]
fn changes_go_only_onto_a_base_that_is_proven_to_be_of_this_history() {
    let base = Leader::new().member.map.tables()[0].name().through;
    for (proven, after) in [(base, base), (base - 1, 0)] {
        let mut leader = Leader::new();
        leader.report(base, Some(0));
        let snapshot = leader.snapshot();
        let source = leader.member.tables.transfer_source(&leader.member.map, snapshot.position.index);
        let transfer =
            leader.transfers.begin(leader.to, Index(proven), snapshot, leader.configuration, source);
        assert_eq!(transfer.unwrap().stream.map(|stream| stream.base_index()), Some(after));
    }
}

#[test]
fn transfers_wait_for_the_first_report_on_a_connection_until_it_comes_or_is_overdue() {
    let mut leader = Leader::new();
    leader.transfers.on_connected(PEER, true);
    assert!(leader.begin().is_none() && leader.begin().is_none());
    leader.report(0, Some(0));
    assert!(leader.begin().is_some());

    leader.transfers.on_connected(PEER, true);
    for _ in 0..REPORT_TIMEOUT_TICKS {
        assert!(leader.begin().is_none());
        leader.transfers.tick();
    }
    assert!(leader.begin().is_some());
}

#[test]
fn a_member_that_is_between_two_connections_is_sent_the_changes_on_the_second() {
    let mut leader = Leader::new();
    let base = leader.member.map.tables()[0].name().through;
    leader.report(base, Some(0));

    leader.transfers.on_disconnected(PEER);
    for _ in 0..2 * REPORT_TIMEOUT_TICKS {
        assert!(leader.begin().is_none());
        leader.transfers.tick();
    }

    leader.transfers.on_connected(PEER, true);
    leader.report(base, Some(0));
    assert_eq!(leader.begin().unwrap().stream.map(|stream| stream.base_index()), Some(base));
}

#[test]
fn a_delivered_stream_is_repeated_only_if_its_report_stays_out() {
    let mut leader = Leader::new();
    leader.report(0, Some(0));
    leader.begin().unwrap();
    leader.transfers.on_sent(leader.to.peer, Ok(leader.snapshot()));
    for _ in 0..REPORT_TIMEOUT_TICKS {
        assert!(leader.begin().is_none());
        leader.transfers.tick();
    }
    assert!(leader.begin().is_some());
}

#[test]
fn a_stream_is_resumed_only_for_the_same_run_of_the_member() {
    let mut leader = Leader::new();
    leader.report(0, Some(0));
    leader.begin().unwrap();
    assert!(leader.transfers.resume(leader.to).is_some());
    assert!(leader.transfers.resume(Recipient { boot_count: 2, ..leader.to }).is_none());
    assert!(!leader.transfers.is_streaming());
}

#[test]
fn a_repair_needs_a_later_snapshot_and_is_repeated_after_pauses_that_double() {
    let mut leader = Leader::new();
    leader
        .transfers
        .on_report(PEER, MemberTableReport { damaged_at: Some(7), ..MemberTableReport::default() });
    assert_eq!(leader.repair_steps(7), [RepairStep::ExtendLog(Index(7))]);
    assert_eq!(leader.transfers.repair_index(), Some(Index(7)));
    let send = [RepairStep::Send(leader.to.peer)];
    let ticks: Vec<_> = (0..4 * FIRST_PAUSE_TICKS).filter(|_| leader.repair_steps(8) == send).collect();
    assert_eq!(ticks, [0, FIRST_PAUSE_TICKS + 1, 3 * FIRST_PAUSE_TICKS + 2]);
    assert_eq!(leader.transfers.repair_index(), None);
}

#[test]
fn a_file_that_the_member_does_not_take_is_written_again_after_pauses_that_double() {
    let mut leader = Leader::new();
    let mut attempts = Vec::new();
    for tick in 0..4 * FIRST_PAUSE_TICKS {
        if leader.begin().is_some() {
            attempts.push(tick);
            leader.transfers.on_sent(leader.to.peer, Err(()));
        }
        leader.transfers.tick();
    }
    assert_eq!(attempts, [0, FIRST_PAUSE_TICKS, 3 * FIRST_PAUSE_TICKS]);

    leader.transfers.on_connected(PEER, false);
    assert!(leader.begin().is_some(), "the member may have been started on a larger disk");
}
