//! Members of the last release that `--max-protocol` holds at an older cluster version.

use support::{Cluster, Program, eventually};

use super::fixtures::v0_5::{self, IN_MEMORY};
use super::operate::{
    RELEASED_VERSION, assert_has_pairs, start_all, stop, stop_all, wait_for_newest_version, wait_for_version,
};
use super::release;

const HELD: [&str; 2] = ["--max-protocol", "5"];

#[tokio::test(flavor = "multi_thread")]
async fn a_held_member_is_refused_and_is_admitted_once_it_follows_the_advice() {
    let (folder, written) = (v0_5::unpack(), v0_5::contents_of(IN_MEMORY.name));
    let mut cluster = IN_MEMORY.cluster(folder.path());
    cluster.spawn_each(&[1, 2]);
    cluster.spawn_as(3, &release::server(), &HELD);
    wait_for_refusal(&cluster, 1).await;
    wait_for_version(&cluster, &[1, 2], RELEASED_VERSION).await;

    stop(&mut cluster, 3).await;
    cluster.spawn_as(3, &Program::current(), &[]);
    wait_for_newest_version(&cluster, &[3]).await;
    cluster.wait_equal_digests().await;
    assert_has_pairs(&cluster.clerk(), &written).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_this_build_refuses_a_held_cluster_which_rises_once_all_run_this_build() {
    let (folder, written) = (v0_5::unpack(), v0_5::contents_of(IN_MEMORY.name));
    let mut cluster = IN_MEMORY.cluster(folder.path());
    start_all(&mut cluster, &release::server(), &HELD).await;

    stop(&mut cluster, 3).await;
    cluster.spawn_as(3, &Program::current(), &[]);
    wait_for_refusal(&cluster, 3).await;

    stop_all(&mut cluster).await;
    start_all(&mut cluster, &Program::current(), &[]).await;
    wait_for_newest_version(&cluster, &cluster.ids()).await;
    assert_has_pairs(&cluster.clerk(), &written).await;
}

/// Waits until node `id` has logged a line with both versions and what to do.
async fn wait_for_refusal(cluster: &Cluster, id: u64) {
    let is_refusal = |line: &str| {
        ["protocol 5", "protocol 6", "restart node", "without a limit"].iter().all(|text| line.contains(text))
    };
    eventually("the refusal", async || cluster.log(id).lines().any(is_refusal)).await;
}
