//! A member that advertises a wrong address.

use std::time::Duration;

use raftmap::admin;
use support::{Cluster, DEADLINE, THREE_IDS, TIMEOUT, eventually, free_address, pause};

#[tokio::test(flavor = "multi_thread")]
async fn a_duplicate_advertised_address_is_reported_and_its_member_is_still_found_as_the_leader() {
    let mut cluster = Cluster::start_with_init().await;
    let (own, copied) = (cluster.addresses[&3], format!("localhost:{}", cluster.addresses[&1].port()));
    cluster.terminate(3).await;
    cluster.spawn_with(3, &["--advertise", &copied]);
    let expected = format!("node 3 advertises {copied}, but node 1 answers there");
    for asked in THREE_IDS {
        let is_named =
            async || cluster.call_at(&[asked], TIMEOUT, &["status"]).stdout_text().contains(&expected);
        eventually("the address in `status`", is_named).await;
    }
    cluster.wait_all_voting(3).await;
    let leads = async || cluster.call_as_operator(&["member", "lead", "3"]).code == Some(0);
    eventually("node 3 to lead", leads).await;
    cluster.put(&[2], "through a follower");
    let members = cluster.clerk().members().await.unwrap();
    assert_eq!(members.get(3).unwrap().address, Some(own.into()));

    cluster.terminate(3).await;
    cluster.spawn(3);
    let wrong =
        || cluster.call_at(&THREE_IDS, TIMEOUT, &["status", "--json"]).json()["wrong_addresses"].take();
    eventually("no wrong address", async || wrong() == serde_json::json!([])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_advertises_a_dead_address_keeps_its_old_one_and_reports_no_wait() {
    let mut cluster = Cluster::start_with_init().await;
    cluster.wait_all_voting(3).await;
    cluster.terminate(3).await;
    cluster.spawn_with(3, &["--advertise", &free_address().to_string()]);
    let is_refused = async || {
        // A leader would not ask.
        cluster.call_as_operator(&["member", "lead", "1"]);
        cluster.log(3).contains("node 3 cannot update its entry among the members: the leader cannot reach")
    };
    eventually("the refusal", is_refused).await;

    // The refusal is repeated every few seconds.
    let (own, options) = (cluster.addresses[&3], cluster.options());
    for _ in 0..40 {
        let waits_for = admin::node_info(own, &options, DEADLINE).await.unwrap().waits_for;
        assert!(waits_for.as_ref().is_none_or(|why| !why.contains("cannot reach")), "{waits_for:?}");
        pause(Duration::from_millis(100)).await;
    }
    let members = cluster.clerk().members().await.unwrap();
    assert_eq!(members.get(3).unwrap().address, Some(own.into()));
}
