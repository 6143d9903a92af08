//! The orders in which an operator may restart three members with this build.

use super::cluster::{Ending, Upgrade};
use crate::fixtures::FixtureCluster;
use crate::fixtures::v0_4::{IN_MEMORY, IN_TABLES};
use crate::workers::Build;

#[tokio::test(flavor = "multi_thread")]
async fn all_members_are_stopped_under_load_and_started_with_this_build() {
    let mut upgrade = Upgrade::begin(IN_TABLES).await;
    for id in IN_TABLES.ids {
        upgrade.end(*id, Ending::Stop).await;
    }
    for id in IN_TABLES.ids {
        upgrade.start_upgraded(*id).await;
    }
    upgrade.finish_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_one_at_a_time_and_the_leader_first() {
    upgrade_with_pauses(IN_MEMORY, [true, true], Ending::Stop).await;
}

/// The old leader goes on taking writes that it cannot commit, while the other two elect one of their own.
#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_one_at_a_time_and_the_leader_last() {
    upgrade_with_pauses(IN_TABLES, [false, false], Ending::Stop).await;
}

/// The killed leader may have entries that no other member has.
#[tokio::test(flavor = "multi_thread")]
async fn members_are_killed_and_upgraded_one_at_a_time_and_the_leader_second() {
    upgrade_with_pauses(IN_TABLES, [false, true], Ending::Kill).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_killed_and_upgraded_one_at_a_time_without_a_pause() {
    let mut upgrade = Upgrade::begin(IN_MEMORY).await;
    let leader = upgrade.old_leader().await;
    for id in [leader, leader % 3 + 1, (leader + 1) % 3 + 1] {
        upgrade.end(id, Ending::Kill).await;
        upgrade.start_upgraded(id).await;
    }
    upgrade.finish_and_check().await;
}

/// Upgrades one member after the other, and lets the majority serve its clients in between. `takes_leader` says for the first two
/// members whether each is the release's leader at that moment.
///
/// The first member misses all writes of the first pause, and then forms a quorum with the second.
async fn upgrade_with_pauses(kind: FixtureCluster, takes_leader: [bool; 2], ending: Ending) {
    let mut upgrade = Upgrade::begin(kind).await;
    let mut old = kind.ids.to_vec();

    for (takes_leader, majority) in takes_leader.into_iter().zip([Build::Released, Build::Current]) {
        assert_eq!(upgrade.acknowledged(Build::Current), [0, 0], "this build has no quorum");
        let leader = upgrade.old_leader().await;
        let id = old.remove(old.iter().position(|id| (*id == leader) == takes_leader).unwrap());
        upgrade.end(id, ending).await;
        upgrade.start_upgraded(id).await;
        upgrade.wait_for_progress(majority).await;
    }

    let before = upgrade.acknowledged(Build::Released);
    upgrade.wait_for_progress(Build::Current).await;
    assert_eq!(upgrade.acknowledged(Build::Released), before, "the release has no quorum");

    upgrade.end(old[0], ending).await;
    upgrade.start_upgraded(old[0]).await;
    upgrade.finish_and_check().await;
}
