use raftmap_storage::types::{DiskId, Position};

use super::*;
use crate::admin::init_plan::{InitStep, next_init_step};
use crate::wire::addresses::NodeAddresses;
use crate::wire::cluster::BootstrapState::{AwaitsInit, AwaitsLeader, HasLog, Initializing, Restored};
use crate::wire::cluster::ClusterUuid;

fn address(id: u64) -> Address {
    format!("n{id}:1").parse().unwrap()
}

fn cluster(byte: u8) -> ClusterUuid {
    ClusterUuid::from_bytes([byte; 16])
}

fn node(id: u64, state: BootstrapState) -> ClusterInfo {
    ClusterInfo::sample(id, id as u8, state)
}

/// Node `id`, restored from sources of the cluster 0xAA that end at this index and term, and list the nodes 1 to 4.
fn copy(id: u64, index: u64, term: u64) -> ClusterInfo {
    let copy = RestoredCopy {
        cluster_id: cluster(id as u8),
        source_cluster_id: Some(cluster(0xAA)),
        source_end: Position::new(index, term),
        is_complete: true,
        source_addresses: (1..=4).map(address).collect(),
    };
    ClusterInfo { restored: Some(Box::new(copy)), ..node(id, Restored) }
}

fn changed(mut info: ClusterInfo, change: impl FnOnce(&mut RestoredCopy)) -> ClusterInfo {
    change(info.restored.as_mut().unwrap());
    info
}

/// The next step if these nodes answer, and the `silent` ones are listed too.
fn step(nodes: &[ClusterInfo], silent: &[u64]) -> Result<InitStep, InitError> {
    let answers = nodes.iter().map(|info| (info.node, (address(info.node), Ok(info.clone()))));
    let silences = silent.iter().map(|id| (*id, (address(*id), Err("silence".into()))));
    next_init_step(&answers.chain(silences).collect())
}

#[track_caller]
fn plan(nodes: &[ClusterInfo]) -> RestorePlan {
    match step(nodes, &[]) {
        Ok(InitStep::Restore(plan)) => plan,
        other => panic!("{other:?}"),
    }
}

/// Checks the founder, and the nodes that set their copies aside, each with whether it may delete the copy later.
#[track_caller]
fn check_choice(nodes: &[ClusterInfo], founder: u64, set_aside: &[(u64, bool)]) {
    let plan = plan(nodes);
    let request = |&(id, is_duplicate): &(u64, bool)| {
        let duplicate_of = is_duplicate.then_some(cluster(founder as u8));
        (id, RestoredCopyRequest::SetAside { disk: DiskId([id as u8; 16]), duplicate_of })
    };
    let mut expected = Vec::from_iter(set_aside.iter().map(request));
    if expected.is_empty() {
        expected.push((founder, RestoredCopyRequest::Found(plan.init.clone())));
    }

    let requests = plan.requests.into_iter().map(|(member, request)| (member.incarnation.id.0, request));
    assert_eq!((plan.founder, Vec::from_iter(requests)), (founder, expected));
}

#[track_caller]
fn assert_says(outcome: impl std::fmt::Debug, words: &str) {
    assert!(format!("{outcome:?}").contains(words), "{outcome:?}");
}

#[test]
fn the_newest_copy_is_founded_once_the_others_are_set_aside_and_only_duplicates_are_deleted() {
    let damaged = |info| changed(info, |copy| copy.is_complete = false);
    check_choice(&[node(1, AwaitsInit), copy(2, 9, 1), node(3, AwaitsLeader)], 2, &[]);
    check_choice(&[copy(1, 9, 1), copy(2, 9, 1), copy(3, 9, 1)], 1, &[(2, true), (3, true)]);
    check_choice(&[copy(1, 8, 1), copy(2, 9, 1), copy(3, 9, 1)], 2, &[(1, false), (3, true)]);
    check_choice(&[copy(1, 9, 1), copy(2, 8, 2)], 2, &[(1, false)]);
    check_choice(&[damaged(copy(1, 9, 1)), copy(2, 9, 1)], 2, &[(1, true)]);
    check_choice(&[damaged(copy(1, 9, 1)), damaged(copy(2, 9, 1))], 1, &[(2, false)]);
}

#[test]
fn copies_that_may_be_of_different_clusters_are_refused() {
    let of = |source: Option<u8>, info| changed(info, |copy| copy.source_cluster_id = source.map(cluster));
    let refusal = "nothing shows that nodes 2 and 1 were restored from the same cluster";
    assert_says(step(&[of(Some(0xBB), copy(1, 8, 1)), copy(2, 9, 1)], &[]), refusal);
    assert_says(step(&[of(None, copy(1, 8, 1)), copy(2, 9, 1)], &[]), refusal);
    assert_says(step(&[of(None, copy(1, 8, 1)), of(None, copy(2, 9, 1))], &[]), refusal);
    check_choice(&[of(None, copy(1, 9, 1)), of(None, copy(2, 9, 1))], 1, &[(2, false)]);
}

#[test]
fn a_copy_is_neither_founded_beside_a_listed_cluster_nor_while_a_listed_node_is_silent() {
    for state in [HasLog, Initializing] {
        assert_says(
            step(&[copy(1, 9, 1), node(2, state)], &[3]),
            "node 1 was restored, but node 2 belongs to a cluster",
        );
    }
    assert_says(step(&[copy(1, 9, 1), copy(2, 9, 1)], &[3]), "AwaitNodes(\"node 3 does not answer");
}

/// What nodes 1 and 2 report, if each has these join addresses.
fn reported(join: &[u64]) -> ReportedAddresses {
    let of = |id| NodeAddresses {
        advertised: address(id),
        is_confirmed: true,
        join: join.iter().copied().map(address).collect(),
        wrong: Vec::new(),
    };
    [1, 2].map(|id| (id, of(id))).into()
}

#[test]
fn a_copy_is_founded_only_if_nothing_but_empty_nodes_answers_around_it() {
    let plan = plan(&[copy(1, 9, 1), node(2, AwaitsInit)]);
    let check = |join: &[u64], running: &[ClusterInfo]| {
        let dialled = plan.addresses_to_dial(&reported(join));
        let answers = running.iter().map(|info| (address(info.node), info.clone()));
        plan.check_addresses(&reported(join), &answers.filter(|(at, _)| dialled.contains(at)).collect())
    };

    assert_says(check(&[1, 2], &[]), "Ok(None)");
    assert_says(check(&[1, 2, 5], &[node(4, AwaitsInit), node(5, AwaitsLeader)]), "Ok(None)");
    assert_says(check(&[], &[node(4, HasLog)]), "node 4 at n4:1 belongs to a cluster");
    assert_says(check(&[5], &[node(5, Initializing)]), "node 5 at n5:1 belongs to a cluster");
    assert_says(check(&[], &[copy(4, 9, 1)]), "node 4 at n4:1 was restored, and is not listed");
    assert_says(check(&[1, 2, 3], &[]), "nobody answers at n3:1");
}

#[test]
fn no_empty_cluster_is_bootstrapped_beside_a_copy_that_is_running_or_set_aside() {
    assert_says(step(&[node(1, AwaitsInit), node(2, AwaitsLeader)], &[]), "AwaitNodes(");

    let Ok(InitStep::Bootstrap(init)) = step(&[node(1, AwaitsInit), node(2, AwaitsInit)], &[]) else {
        panic!()
    };
    let found = [(address(3), copy(3, 9, 1))].into();
    let checked = init_addresses::check_reported_addresses(&init, &reported(&[1, 2, 3]), &found);
    assert_says(checked, "node 3 at n3:1 was restored, and is not listed");
}
