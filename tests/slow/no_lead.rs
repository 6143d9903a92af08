//! A voter that does not keep leadership.

use std::time::{Duration, Instant};

use support::{Cluster, DEADLINE, run};

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_does_not_lead_saves_the_latest_write_and_hands_it_on() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.spawn_with(3, &["--no-lead"]);
    cluster.wait_all_applied().await;
    let patient = |cluster: &Cluster| cluster.clerk().with_deadline(DEADLINE);
    patient(&cluster).put("early", "v").await.unwrap();
    cluster.wait_all_applied().await;
    cluster.kill(2);
    patient(&cluster).put("late", "v").await.unwrap();
    // Only node 3 can be elected now.
    cluster.kill(1);
    cluster.spawn(2);
    let begun = Instant::now();
    while cluster.status(2).await.role != "leader" {
        assert!(begun.elapsed() < DEADLINE, "{}", cluster.logs());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(patient(&cluster).get("late").await.unwrap().is_some());
    let (server, operator) =
        (cluster.addresses[&2].to_string(), cluster.dir.path().join("identity-2").display().to_string());
    let asked =
        run(&["member", "lead", "3", "--timeout", "50s", "--servers", &server, "--identity", &operator])
            .code(1);
    assert!(asked.stderr.contains("runs with --no-lead"), "{asked:?}");
}
