//! A node that holds a restored copy, before and after the request of `init`.

use super::*;
use crate::replica::membership::files::tests::{SAMPLE_DISK_ID, check_golden_file};
use crate::replica::membership::restored::{RestoreRecord, RestoreStage};
use crate::wire::cluster::{
    BootstrapState, ClusterInitRequest, InitialMember, RestoredCopy, RestoredCopyRequest,
};

fn record() -> RestoreRecord {
    let copy = RestoredCopy {
        cluster_id: CLUSTER_B,
        source_cluster_id: Some(CLUSTER_A),
        source_end: Position::new(3, 1),
        is_complete: true,
        source_addresses: vec!["a:1".parse().unwrap()],
    };
    RestoreRecord { copy, was_alone: false, last_index: Index(5), stage: RestoreStage::AwaitInit }
}

/// Node 2 on disk 8, restored from cluster A, from which node 7 was removed.
fn restored_copy() -> NodeSetup {
    let configuration = Configuration {
        era: 1,
        origin: CLUSTER_B.concat_with_parent_id(Some(CLUSTER_A)),
        closed: [NodeId(7)].into(),
        ..configuration_with_disks(CLUSTER_B, &[(2, 8)])
    };
    let mut setup = NodeSetup::with_snapshot(2, configuration).on_disk(8).with_cluster_id(CLUSTER_B);
    setup.recovered.restored = Some(WaitingCopy { record: record(), is_listening: false });
    setup
}

fn listening_copy() -> TestNode {
    let mut setup = restored_copy();
    setup.recovered.restored = Some(WaitingCopy { record: record(), is_listening: true });
    setup.start()
}

fn old_member() -> TestNode {
    NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start()
}

/// The request to found the cluster with these nodes on these disks.
fn found(members: &[(u64, u8)]) -> RestoredCopyRequest {
    let member = |&(id, on): &(u64, u8)| InitialMember {
        incarnation: Incarnation { id: NodeId(id), disk: disk(on) },
        address: address(id),
    };
    RestoredCopyRequest::Found(ClusterInitRequest { members: members.iter().map(member).collect() })
}

fn set_aside(on: u8) -> RestoredCopyRequest {
    RestoredCopyRequest::SetAside { disk: disk(on), duplicate_of: Some(CLUSTER_A) }
}

impl TestNode {
    fn ask(&mut self, request: RestoredCopyRequest) -> Result<(), String> {
        self.membership.handle_restored_copy_request(request, &mut self.raft, &mut self.effects)
    }

    fn state(&self) -> BootstrapState {
        self.membership.cluster_info(&self.raft).state
    }
}

#[test]
fn a_restored_copy_fences_an_old_member_only_once_it_is_founded() {
    let mut copy = restored_copy().start();
    let mut member = old_member();
    member.dial(&copy);
    assert!(!member.is_fenced());
    assert_eq!((copy.admission().cluster_id(), copy.admission().restore_epoch()), (None, None));
    assert!(copy.membership.is_held_at_startup(&copy.raft));

    copy.ask(found(&[(1, 9), (2, 8)])).unwrap();
    assert_eq!(
        (copy.state(), copy.admission().cluster_id()),
        (BootstrapState::Initializing, Some(CLUSTER_B))
    );
    assert!(!copy.membership.is_held_at_startup(&copy.raft));
    member.dial(&copy);
    assert!(member.is_fenced());
}

#[test]
fn a_restored_copy_admits_only_empty_peers_and_is_not_founded_while_an_old_member_dials_it() {
    let mut copy = restored_copy().start();
    assert_eq!(copy.accept(&NodeSetup::empty(3).start()), None);
    assert!(!copy.membership.accepts_messages_from(NodeId(3)));
    assert_eq!(copy.accept(&old_member()), Some(HandshakeRefusalCause::OtherCluster));

    assert!(copy.ask(found(&[(2, 8)])).unwrap_err().contains("has met node 1 of another cluster"));
    copy.tick(2_100);
    copy.ask(found(&[(2, 8)])).unwrap();
    assert!(copy.membership.accepts_messages_from(NodeId(3)));
}

#[test]
fn a_listening_copy_serves_after_three_seconds_unless_a_member_of_another_cluster_has_dialled_it() {
    let [mut alone, mut dialled] = [listening_copy(), listening_copy()];
    for copy in [&mut alone, &mut dialled] {
        copy.accept(&NodeSetup::empty(3).start());
        copy.tick(299);
        assert_eq!(copy.state(), BootstrapState::Restored);
    }

    alone.tick(1);
    assert_eq!((alone.state(), alone.admission().cluster_id()), (BootstrapState::HasLog, Some(CLUSTER_B)));
    assert!(alone.membership.accepts_messages_from(NodeId(3)));

    dialled.accept(&old_member());
    dialled.tick(1);
    assert!(dialled.membership.describe_restored_copy().unwrap().contains("If this node is a trial"));

    // That cluster may only have stopped for a while.
    dialled.tick(3_000);
    assert_eq!(dialled.state(), BootstrapState::Restored);
    dialled.ask(found(&[(2, 8)])).unwrap();
}

#[test]
fn a_copy_of_a_single_node_is_founded_alone_only_after_a_cluster_has_had_time_to_dial_it() {
    let mut setup = restored_copy();
    let record = RestoreRecord { was_alone: true, ..record() };
    setup.recovered.restored = Some(WaitingCopy { record, is_listening: false });
    let [mut alone, mut dialled] = [setup.start(), setup.start()];
    dialled.ask(found(&[(2, 8)])).unwrap_err();

    dialled.accept(&old_member());
    for copy in [&mut alone, &mut dialled] {
        copy.tick(300);
    }
    alone.ask(found(&[(2, 8)])).unwrap();
    assert!(dialled.ask(found(&[(2, 8)])).unwrap_err().contains("has met node 1"));
}

#[test]
fn a_copy_that_has_listened_in_vain_is_fenced_only_by_a_working_member_of_its_original() {
    let mut stranger =
        NodeSetup::with_snapshot(1, configuration_with_disks(ClusterUuid::from_bytes([1; 16]), THREE_VOTERS))
            .start();
    let mut working = old_member();
    stranger.follow_leader(3);
    working.follow_leader(3);

    let mut founded = restored_copy().start();
    founded.ask(found(&[(2, 8)])).unwrap();
    founded.accept(&working);
    assert!(!founded.is_fenced());

    let mut copy = listening_copy();
    copy.tick(300);
    copy.accept(&stranger);
    copy.accept(&old_member());
    copy.dial(&working);
    assert!(!copy.is_fenced());
    copy.accept(&working);
    assert!(copy.is_fenced());
}

#[test]
fn a_copy_notices_a_member_with_its_own_id_but_not_itself() {
    let dial = |copy: &mut TestNode, by: Option<&TestNode>| {
        let contact = copy.inbound_handshake(by.unwrap_or(copy).admission().hello_for(NodeId(3)));
        copy.deliver_event(PeerEvent::Namesake(contact));
    };
    let mut namesake = NodeSetup::with_snapshot(2, configuration_with_disks(CLUSTER_A, THREE_VOTERS)).start();
    namesake.follow_leader(3);

    let [mut early, mut late] = [listening_copy(), listening_copy()];
    dial(&mut early, Some(&namesake));
    early.tick(300);
    assert_eq!(early.state(), BootstrapState::Restored);

    dial(&mut late, None);
    late.tick(300);
    dial(&mut late, None);
    assert_eq!((late.state(), late.is_fenced()), (BootstrapState::HasLog, false));
    dial(&mut late, Some(&namesake));
    assert!(late.is_fenced());
}

#[test]
fn a_restored_copy_accepts_one_request_that_names_its_disk_and_is_stored() {
    let mut copy = restored_copy().start();
    for wrong in [found(&[(2, 9)]), found(&[(2, 8), (7, 7)]), set_aside(9)] {
        copy.ask(wrong).unwrap_err();
    }
    let RestoredCopyRequest::Found(empty_cluster) = found(&[(2, 8)]) else { unreachable!() };
    copy.membership.handle_init_request(empty_cluster, &mut copy.raft, &mut copy.effects).unwrap_err();

    copy.effects.store_error = Some(StateFileError::NoSpace);
    for request in [found(&[(2, 8)]), set_aside(8)] {
        assert!(copy.ask(request).unwrap_err().contains("is full"));
    }
    assert_eq!((copy.state(), copy.membership.stop_reason().is_some()), (BootstrapState::Restored, false));

    copy.effects.store_error = None;
    copy.ask(set_aside(8)).unwrap();
    let stage = RestoreStage::SetAside { duplicate_of: Some(CLUSTER_A) };
    assert_eq!(copy.effects.files, [StateFileWrite::Restored(RestoreRecord { stage, ..record() })]);
    assert!(matches!(copy.membership.stop_reason(), Some(StopReason::GaveWay(_))));
    copy.ask(found(&[(2, 8)])).unwrap_err();

    let mut founder = restored_copy().start();
    founder.ask(found(&[(2, 8)])).unwrap();
    founder.ask(set_aside(8)).unwrap_err();
}

#[test]
fn a_restored_copy_is_not_set_aside_over_earlier_files() {
    let mut setup = restored_copy();
    setup.recovered.quarantine =
        Some(QuarantinedFiles { cluster_id: None, duplicate_of: None, committed: None });
    assert!(setup.start().ask(set_aside(8)).unwrap_err().contains("/data/damaged"));
}

#[test]
fn a_copy_that_was_set_aside_is_deleted_only_in_the_cluster_that_has_the_same_data() {
    for (duplicate_of, is_deleted) in [(Some(CLUSTER_A), true), (Some(CLUSTER_B), false), (None, false)] {
        let mut setup = NodeSetup::with_snapshot(1, configuration_with_disks(CLUSTER_A, THREE_VOTERS));
        let cluster_id = Some(ClusterUuid::from_bytes([1; 16]));
        setup.recovered.quarantine = Some(QuarantinedFiles { cluster_id, duplicate_of, committed: None });
        let mut node = setup.start();
        node.tick(100);
        assert_eq!(node.effects.has_deleted_quarantine, is_deleted);
    }
}

#[test]
fn the_record_of_a_restore_has_its_golden_bytes() {
    let [disk, a, b] = ["d1", "aa", "bb"].map(|byte| byte.repeat(16));
    let stages = [
        (RestoreStage::Serve, "00".into()),
        (RestoreStage::AwaitInit, "01".into()),
        (RestoreStage::SetAside { duplicate_of: Some(CLUSTER_A) }, format!("0201{a}")),
    ];
    for (stage, end) in stages {
        let record = RestoreRecord { stage, ..record() };
        let golden = format!("524146545245535401000000{disk}{b}01{a}0301010103613a310005{end}");
        let bytes = record.encode(SAMPLE_DISK_ID);
        check_golden_file(&bytes, &golden, RestoreRecord::decode, (SAMPLE_DISK_ID, record));
    }
}
