//! Rolling upgrades from 0.7.0 and back, at cluster version 6, on members that have a secret, and TTLs in their tables.

use support::Program;
use tempfile::TempDir;

use super::client;
use super::fixtures::v0_5::IN_TABLES;
use super::fixtures::v0_7;
use super::release::V0_7;
use super::tables::{replace_members_with_the_other_build, switch_members_that_need_the_changes};
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn all_members_are_upgraded_under_load_and_go_back_and_each_is_sent_the_changes() {
    let old = V0_7.server();
    let new = Program::current();
    let folder = v0_7::unpack();
    let mut upgrade = begin(&folder).await;
    // This keeps the way back open, whichever cluster version this build supports.
    upgrade.limited = Some(3);

    // The first switch to each build is beside two members of the other. The last one leaves both builds running, for the
    // comparison of the replicas. A member is sent only the changes if the ids of the leaderships prove to the other build that
    // its tables are of the leader's history.
    let switches = [(1, &new), (2, &new), (3, &new), (1, &old), (2, &old)];
    switch_members_that_need_the_changes(upgrade, &switches, &v0_7::contents_of(IN_TABLES.name)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_replaced_under_load_and_sent_the_whole_map_by_the_other_build() {
    let folder = v0_7::unpack();
    replace_members_with_the_other_build(begin(&folder).await).await;
}

async fn begin(folder: &TempDir) -> Upgrade {
    Upgrade::begin(IN_TABLES.cluster(folder.path()), V0_7, client::v0_7::run).await
}
