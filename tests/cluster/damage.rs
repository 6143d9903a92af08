//! Members whose tables are damaged while they run, or while they are down. The simulator has the variants.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::NodeOptions;
use support::{AppendLoad, Nodes, WAIT_UNIT, eventually};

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
    let paths = std::fs::read_dir(&nodes.configs[&id].dir).unwrap().map(|file| file.unwrap().path());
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
    std::fs::remove_file(largest_table(&nodes, id)).unwrap();
    nodes.spawn_with(id, with_small_memory).await;
    let quarantine = nodes.configs[&id].dir.join("damaged");
    eventually("the member to vote again", async || !quarantine.exists()).await;
    nodes.wait_equal_digests().await;
}
