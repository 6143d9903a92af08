//! Rolling upgrades from 0.3.0 and back. The cluster is at version 3 and has a quota and a learner, and the clients of both
//! builds send write batches, so every leader replicates spans to members of the other build.

use std::time::Duration;

use support::{Program, TIMEOUT, eventually, pause};

use super::client;
use super::fixtures::FixtureCluster;
use super::fixtures::v0_3::{self, LEARNER, MEMBERS, cluster, unpack};
use super::operate::{call, stop_all, wait_until_applied};
use super::release::V0_3;
use super::upgrade::Upgrade;

#[tokio::test(flavor = "multi_thread")]
async fn members_are_upgraded_and_downgraded_under_load() {
    let (old, new) = (V0_3.server(), Program::current());
    let (folder, written) = (unpack(), v0_3::contents());
    let mut upgrade = Upgrade::begin(cluster(folder.path(), MEMBERS), V0_3, client::v0_3::run).await;
    upgrade.limited = Some(LEARNER);
    for program in [&new, &old] {
        for id in MEMBERS.ids {
            upgrade.switch_program(*id, program).await;
        }
        for caller in [&old, &new] {
            let status = call(&upgrade.cluster, caller, &["status", "--json"]).json();
            assert_eq!(status["cluster_version"], 3, "{status}");
            assert_eq!(status["cluster_id"].as_str(), written.cluster_id.as_deref(), "{status}");
            assert_eq!(status["nodes"][LEARNER as usize - 1]["seat"], "learner", "{status}");
            let quota = call(&upgrade.cluster, caller, &["quota", "--json"]).json();
            assert_eq!(quota["set_bytes"].as_u64(), written.quota, "{quota}");
        }
    }
    // Both builds run when the replicas are compared.
    upgrade.switch_program(2, &new).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_are_replaced_in_a_mixed_cluster_under_load() {
    let (old, new) = (V0_3.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(cluster(folder.path(), MEMBERS), V0_3, client::v0_3::run).await;
    // A leader of 0.3.0 takes in a member of this build, and then the other way round.
    upgrade.replace(2, &new).await;
    upgrade.switch_program(2, &new).await;
    upgrade.replace(3, &old).await;
    upgrade.stop_and_check().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_to_the_newest_version_becomes_final_under_load_and_released_clients_go_on() {
    let (old, new) = (V0_3.server(), Program::current());
    let folder = unpack();
    let mut upgrade = Upgrade::begin(cluster(folder.path(), MEMBERS), V0_3, client::v0_3::run).await;
    for id in MEMBERS.ids {
        upgrade.switch_program(*id, &new).await;
    }
    // The cluster version rises once all members have supported it for a minute.
    pause(Duration::from_secs(60)).await;
    let status = |upgrade: &Upgrade| call(&upgrade.cluster, &new, &["status", "--json"]).json();
    eventually("cluster version 6", async || status(&upgrade)["cluster_version"] == 6).await;
    eventually("a transaction in a span", async || {
        upgrade.wait_for_all_clients_to_progress().await;
        status(&upgrade)["nodes"][0]["counters"]["node_span_transactions"].as_u64() > Some(0)
    })
    .await;
    upgrade.switch_program(2, &new).await;
    call(&upgrade.cluster, &old, &["member", "list"]);
    let upgraded = upgrade.cluster.node_dir(1).display().to_string();
    upgrade.stop_and_check().await;
    let refused = old.run(&["log", "verify", "--dir", &upgraded]);
    assert!(refused.stderr.contains("version 6") && !refused.stderr.contains("damaged"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn this_build_and_release_0_3_store_and_apply_the_span_entries_of_each_other() {
    let (old, new) = (V0_3.server(), Program::current());
    let folder = unpack();
    // The spans stay in these logs.
    let kind = FixtureCluster { settings: &["--max-raft-state", "8MiB", "--limit-value", "4KiB"], ..MEMBERS };
    let mut cluster = cluster(folder.path(), kind);
    for (leader, others) in [(&old, &new), (&new, &old)] {
        cluster
            .ids()
            .into_iter()
            .for_each(|id| cluster.spawn_as(id, if id == 1 { leader } else { others }, &[]));
        wait_until_applied(&cluster).await;
        let clerk = cluster.clerk();
        let writes_within_one_term = async || {
            // The status shows whether the transfer has succeeded.
            let mut transfer = cluster.operator_command(leader);
            transfer.args(["member", "lead", "1", "--timeout", TIMEOUT]).output().unwrap();
            let before = cluster.status(1).await;
            clerk.put_many((0..100).map(|number| (format!("span/{number}"), "value"))).await.unwrap();
            let after = cluster.status(1).await;
            (before.role == "leader" && after.term == before.term).then_some(before.term)
        };
        let term = eventually("node 1 to lead throughout a batch", writes_within_one_term).await;
        cluster.wait_equal_digests().await;
        stop_all(&mut cluster).await;
        let spans = |id| {
            let all = v0_3::span_entries(&cluster.node_dir(id));
            Vec::from_iter(all.into_iter().filter(|span| span.position.term == term))
        };
        assert!(!spans(1).is_empty() && cluster.ids().into_iter().all(|id| spans(id) == spans(1)));
    }
}
