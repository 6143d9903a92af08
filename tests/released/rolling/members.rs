//! Rolling upgrades from the last release, on members that have a secret, and TTLs in their tables.

use support::Program;
use tempfile::TempDir;

use super::fixtures::v0_5::{IN_MEMORY, IN_TABLES};
use super::fixtures::v0_8;
use super::operate::read_table_status;
use super::tables::{replace_members_with_the_other_build, switch_members_that_need_the_changes};
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn all_members_with_a_map_in_memory_are_upgraded_under_load() {
    let folder = v0_8::unpack();
    let mut upgrade = Upgrade::begin(IN_MEMORY.cluster(folder.path())).await;
    for id in IN_MEMORY.ids {
        upgrade.switch_program(*id, &Program::current()).await;
        assert!(read_table_status(&upgrade.cluster, *id).await.is_none(), "node {id}");
    }
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_with_tables_are_upgraded_under_load_and_each_build_sends_the_other_the_changes() {
    let (old, new) = (super::release::server(), Program::current());
    let folder = v0_8::unpack();

    // Node 1 returns to two members of the release. Node 3 returns once as the release, to two members of this build. A member is sent
    // only the changes if the ids of the leaderships prove to the other build that its tables are of the leader's history.
    let switches = [(1, &new), (2, &new), (3, &old), (3, &new)];
    switch_members_that_need_the_changes(begin(&folder).await, &switches, &v0_8::contents_of(IN_TABLES.name))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_with_tables_are_replaced_under_load_and_sent_the_whole_map_by_the_other_build() {
    let folder = v0_8::unpack();
    replace_members_with_the_other_build(begin(&folder).await).await;
}

async fn begin(folder: &TempDir) -> Upgrade {
    Upgrade::begin(IN_TABLES.cluster(folder.path())).await
}
