//! A data directory of another cluster, and one whose identity was lost.

use raftmap::errors::StartError;
use raftmap::net::{issue_node, new_cluster};
use raftmap::{Node, NodeConfig};
use support::{Member, Nodes, THREE_IDS, free_address, node_config, within_deadline};

/// A cluster that has stored its name, and is down.
async fn stopped_cluster(name: &str) -> Nodes {
    let mut nodes = Nodes::start(3).await;
    nodes[1].put("name", name).await.unwrap();
    nodes.wait_all_applied().await;
    for id in THREE_IDS {
        nodes.shutdown(id).await;
    }
    nodes
}

/// Two clusters of one user have the same authority, ids and limits: nothing but their members' memory of
/// each other tells their directories apart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_the_directory_of_another_cluster_is_not_admitted() {
    let (mut ours, mut theirs) = tokio::join!(stopped_cluster("ours"), stopped_cluster("theirs"));
    ours.configs.get_mut(&3).unwrap().dir.clone_from(&theirs.configs[&3].dir);
    for id in THREE_IDS {
        ours.spawn(id).await;
    }
    let fault = within_deadline(ours[3].node.stopped()).await.expect("it stops with a fault");
    assert!(fault.to_string().contains("another cluster"), "{fault}");
    ours.crash(3);
    assert_eq!(ours[2].get("name").await.unwrap().unwrap().value, "ours");

    // These two have a quorum only if node 3 still has its log.
    for id in [2, 3] {
        theirs.spawn(id).await;
    }
    assert_eq!(theirs[3].get("name").await.unwrap().unwrap().value, "theirs");
}

/// Without its certificate, a log opens only on loopback, for a user who may read its directory anyway.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_opens_on_loopback_after_its_certificate_is_lost()
-> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let at = |name: &str| dir.path().join(name);
    for authority in ["first", "second"] {
        new_cluster(&at(authority))?;
        issue_node(&at(authority), 1, &at(authority).join("node-1"))?;
    }
    let config = |authority: Option<&str>| {
        let identity = authority.map(|authority| at(authority).join("node-1"));
        NodeConfig { identity, ..node_config(1, at("data"), free_address()) }
    };
    let member = Member::start(config(Some("first"))).await;
    member.put("k", "v").await?;
    member.node.shutdown().await?;

    let refused = Node::start(config(Some("second"))).await.expect_err("it has another authority");
    assert!(matches!(refused, StartError::OtherCluster { .. }) && refused.is_storage(), "{refused:?}");
    for path in [at("second").join("node-1"), at("data")] {
        assert!(refused.to_string().contains(&path.display().to_string()), "{refused}");
    }
    for authority in [None, Some("first")] {
        let member = Member::start(config(authority)).await;
        assert_eq!(member.get("k").await?.expect("it was acknowledged").value, "v");
        member.node.shutdown().await?;
    }
    Ok(())
}
