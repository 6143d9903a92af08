//! A voter that does not keep leadership.

use support::{Cluster, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_no_lead_voter_preserves_the_latest_write_and_hands_leadership_over() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.spawn_with(3, &["--no-lead"]);
    cluster.bootstrap();
    cluster.wait_all_applied().await;
    cluster.clerk().put("early", "v").await.unwrap();
    cluster.wait_all_applied().await;
    cluster.kill(2);
    cluster.clerk().put("late", "v").await.unwrap();
    // Only node 3 can be elected now.
    cluster.kill(1);
    cluster.spawn(2);
    eventually("node 2 to lead", async || cluster.status(2).await.role == "leader").await;
    assert!(cluster.clerk().get("late").await.unwrap().is_some());
    let asked = cluster.call_as_operator(&["member", "lead", "3"]).expect_code(1);
    assert!(asked.stderr.contains("runs with --no-lead"), "{asked:?}");
}
