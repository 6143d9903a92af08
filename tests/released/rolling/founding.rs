//! New clusters whose nodes, and whose `init`, are of the last release and of this build.

use support::{Cluster, Program, eventually};

use super::operate::{RELEASED_VERSION, call, init, wait_for_membership, wait_for_version};
use super::release;

/// The first node of the list founds the cluster, and the others join it.
#[tokio::test(flavor = "multi_thread")]
async fn the_init_of_each_build_founds_a_cluster_on_a_node_of_either_build() {
    let (old, new) = (release::server(), Program::current());
    for operator in [&old, &new] {
        for programs in [[&old, &new, &new], [&new, &new, &new]] {
            let mut cluster = Cluster::prepare_with_join(3);
            for (id, program) in (1..).zip(programs) {
                cluster.spawn_as(id, program, &[]);
            }
            init(&cluster, operator);
            check_serves_both_builds(&cluster).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_joins_a_cluster_of_the_release_and_a_cluster_of_this_build_refuses_the_release() {
    let (old, new) = (release::server(), Program::current());
    for (founder, is_refused_first) in [(&old, false), (&new, true)] {
        let mut cluster = Cluster::prepare_with_join(3);
        let later = cluster.addresses.split_off(&2);
        cluster.spawn_as(1, founder, &[]);
        init(&cluster, founder);
        let version = cluster.clerk().put("first", "value").await.unwrap();

        for (id, address) in later {
            cluster.addresses.insert(id, address);
            if is_refused_first {
                cluster.spawn_as(id, &old, &[]);
                let is_told =
                    async || cluster.log(1).contains(&format!("needs protocol 7: restart node {id}"));
                eventually("the refusal", is_told).await;
                cluster.kill(id);
            }
            cluster.spawn_as(id, &new, &[]);
        }
        check_serves_both_builds(&cluster).await;

        cluster.kill(1);
        assert_eq!(cluster.clerk().get("first").await.unwrap().unwrap().version, version);
    }
}

/// Two members of the release found a cluster from their `--peers`. A member of this build with the same list joins it.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_this_build_joins_a_cluster_that_the_release_founds_from_its_peers() {
    let mut cluster = Cluster::prepare(3, &support::SHORT_WAITS);
    for (id, program) in [(1, release::server()), (2, release::server()), (3, Program::current())] {
        cluster.spawn_as(id, &program, &[]);
    }
    check_serves_both_builds(&cluster).await;
}

async fn check_serves_both_builds(cluster: &Cluster) {
    wait_for_membership(cluster).await;
    wait_for_version(cluster, &cluster.ids(), RELEASED_VERSION).await;
    for (sum, program) in (1..).zip([release::server(), Program::current()]) {
        assert_eq!(call(cluster, &program, &["add", "sum", "--json"]).json()["sum"], sum);
    }
    cluster.wait_equal_digests().await;
}
