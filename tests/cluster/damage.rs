//! Members whose tables are damaged while they run, or while they are down. The simulator has the variants.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::storage::os::OsFs;
use raftmap::{Node, NodeOptions};
use support::{AppendLoad, Nodes, WAIT_UNIT, copy_dir, eventually, read_data_files};

const PAIRS: u32 = 80;

fn value(number: u32) -> String {
    format!("{number:05}").repeat(10_000)
}

fn with_small_memory(options: NodeOptions) -> NodeOptions {
    options.memory(16 << 20).scrub_period(Duration::from_millis(300)).wait_unit(WAIT_UNIT / 10)
}

/// Three members with one table each.
async fn start_nodes_with_tables() -> Nodes {
    let mut nodes = Nodes::prepare(3);
    for id in 1..=3 {
        nodes.spawn_with(id, with_small_memory).await;
    }
    nodes.init().await;
    eventually("a quota", async || nodes[1].set_quota(Some(1 << 30)).await).await;
    nodes[1].put_many((0..PAIRS).map(|number| (format!("key/{number}"), value(number)))).await.unwrap();
    nodes.wait_all_applied().await;
    for id in 1..=3 {
        nodes[id].node.compact().await.unwrap();
    }
    nodes
}

fn largest_table(nodes: &Nodes, id: u64) -> PathBuf {
    let paths = fs::read_dir(&nodes.configs[&id].dir).unwrap().map(|file| file.unwrap().path());
    let tables = paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("table-"));
    tables.max_by_key(|path| path.metadata().map_or(0, |file| file.len())).unwrap()
}

async fn check_all_pairs(nodes: &Nodes) {
    let clerk = nodes.clerk();
    for number in 0..PAIRS {
        assert!(
            clerk.get(format!("key/{number}")).await.unwrap().unwrap().value == value(number),
            "{number}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_and_a_leader_are_repaired_at_once_without_a_restart_or_an_error() {
    let nodes = start_nodes_with_tables().await;
    let (leader, load) = (nodes.leader().await, AppendLoad::start(&nodes.clerk(), 2));
    let damaged = [leader, leader % 3 + 1].map(|id| largest_table(&nodes, id));
    for table in &damaged {
        OpenOptions::new().write(true).open(table).unwrap().write_all_at(b"?", 100_000).unwrap();
    }
    check_all_pairs(&nodes).await;
    eventually("the damaged tables to go", async || !damaged.iter().any(|table| table.exists())).await;
    load.wait_for_more_writes(10).await;
    load.stop_and_check(&nodes.clerk()).await;
    nodes.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_starts_without_a_table_is_rebuilt() {
    let mut nodes = start_nodes_with_tables().await;
    let id = nodes.leader().await % 3 + 1;
    nodes.shutdown(id).await;
    fs::remove_file(largest_table(&nodes, id)).unwrap();
    nodes.spawn_with(id, with_small_memory).await;
    let quarantine = nodes.configs[&id].dir.join("damaged");
    eventually("the member to vote again", async || !quarantine.exists()).await;
    nodes.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebuild_does_not_replace_quarantined_writes_that_the_cluster_lacks() {
    let mut nodes = Nodes::start(3).await;
    let home = nodes.dir.path().to_owned();
    let dirs = [1, 2, 3].map(|id| (nodes.configs[&id].dir.clone(), home.join(format!("old-{id}"))));
    let stop_all = async |nodes: &mut Nodes| {
        nodes.wait_all_applied().await;
        for id in 1..=3 {
            nodes.shutdown(id).await;
        }
    };
    stop_all(&mut nodes).await;
    dirs.iter().for_each(|(dir, old)| copy_dir(dir, old));
    nodes.spawn_all().await;
    nodes.clerk().put("last", "copy").await.unwrap();
    stop_all(&mut nodes).await;

    // All members go back to their old directories, and have their later ones in quarantine.
    for (dir, old) in &dirs {
        fs::rename(dir, old.join("damaged")).unwrap();
        fs::rename(old, dir).unwrap();
    }
    nodes.spawn_all().await;
    let (dir, damaged) = (&dirs[2].0, dirs[2].0.join("damaged"));
    eventually("the files to be kept", async || damaged.join("KEEP").exists()).await;
    nodes.shutdown(3).await;

    let before = read_data_files(&damaged);
    raftmap::storage::forgot::write_stale_marker(&OsFs, dir, "it was rolled back").unwrap();
    let refused = raftmap::chain(&Node::start(nodes.configs[&3].clone()).await.unwrap_err());
    assert!(refused.contains("move that folder") && read_data_files(&damaged) == before, "{refused}");

    fs::rename(&damaged, home.join("saved")).unwrap();
    nodes.spawn_with(3, |options| options.wait_unit(WAIT_UNIT / 10)).await;
    eventually("the member to vote again", async || !damaged.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_without_addresses_starts_after_a_crash_amid_its_first_snapshot() {
    let mut nodes = Nodes::start(2).await;
    nodes.shutdown(2).await;

    // Node 1 has no quorum, so the new directory only learns that a cluster exists.
    let config = support::node_config(2, nodes.dir.path().join("new"), nodes.address(2));
    let empty = Node::start(NodeOptions::of(config.clone()).join([nodes.address(1).into()])).await.unwrap();
    eventually("the node to find its cluster", async || config.dir.join("CLUSTER").exists()).await;
    empty.shutdown().await.unwrap();

    fs::write(config.dir.join("snap-0000000000000009-0000000000000001.snap"), "from the leader").unwrap();
    Node::start(config).await.unwrap().shutdown().await.unwrap();
}
