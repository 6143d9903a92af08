//! A client outlasts a rotation of the secret, and its waits outlast an outage.

use std::time::Duration;

use raftmap::net::identity::{drop_authority, new_authority};
use raftmap::{Clerk, ConnectOptions, Node};
use support::{DEADLINE, assert_stays_pending, within_deadline};

use crate::one_call::Deployment;

async fn begin_alone(deployment: &Deployment) -> (Node, Clerk) {
    let node = Node::start(deployment.options(1)).await.unwrap();
    node.init_cluster(DEADLINE).await.unwrap();

    let options = ConnectOptions { identity: Some(deployment.secret()) };
    let client = Clerk::connect_by_name(&[deployment.members[0].1.parse().unwrap()], &options).unwrap();
    (node, client.with_deadline(DEADLINE))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_is_refused_after_a_rotation_reads_its_identity_again() {
    let deployment = Deployment::with_secret(1);
    let (node, client) = begin_alone(&deployment).await;
    assert_eq!(client.add("hits", 1).await.unwrap(), 1);

    new_authority(&deployment.secret()).unwrap();
    drop_authority(&deployment.secret()).unwrap();
    node.shutdown().await.unwrap();
    let _node = Node::start(deployment.options(1)).await.unwrap();
    assert_eq!(client.add("hits", 1).await.unwrap(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_for_a_lock_ends_by_its_own_limit_and_not_by_the_deadline_of_a_call() {
    let deployment = Deployment::with_secret(1);
    let (node, client) = begin_alone(&deployment).await;

    // A busy machine may need several attempts for a call with this deadline.
    let hasty = client.with_deadline(Duration::from_millis(200));
    let lease = support::eventually("a lease", async || hasty.lease(Duration::from_secs(1)).await.ok()).await;
    node.shutdown().await.unwrap();

    let mut lock = std::pin::pin!(lease.lock("job"));
    assert_stays_pending(Duration::from_millis(1_600), &mut lock).await;
    let _node = Node::start(deployment.options(1)).await.unwrap();
    within_deadline(lock).await.unwrap();
}
