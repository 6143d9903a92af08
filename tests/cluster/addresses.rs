//! Members whose addresses change, all at once or one without the others' knowledge.

use std::collections::BTreeMap;

use raftmap::Address;
use support::{Nodes, THREE_IDS, eventually, free_address};

/// Gives a node that is down a new address.
fn assign_new_address(nodes: &mut Nodes, id: u64) {
    let config = nodes.configs.get_mut(&id).unwrap();
    config.listen = free_address();
    config.peers.clear();
}

/// Starts a node with the current addresses of all nodes, as host names.
async fn spawn(nodes: &mut Nodes, id: u64) {
    let name = |id| format!("localhost:{}", nodes.address(id).port()).parse().unwrap();
    let named: BTreeMap<u64, Address> = THREE_IDS.map(|id| (id, name(id))).into();
    nodes.spawn_with(id, |options| options.peers(named)).await;
}

async fn spawn_all_at_new_addresses(nodes: &mut Nodes) {
    THREE_IDS.into_iter().for_each(|id| assign_new_address(nodes, id));
    for id in THREE_IDS {
        spawn(nodes, id).await;
    }
}

async fn assert_all_read(nodes: &Nodes, key: &str, value: &str) {
    for member in nodes.running.values() {
        member.wait_ready().await;
        assert_eq!(member.get(key).await.unwrap().expect("it was acknowledged").value, value);
    }
}

/// A cluster that was packed up and unpacked elsewhere, or whose machines all got new addresses from the network.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_all_restart_at_new_addresses_find_each_other() {
    let mut nodes = Nodes::prepare(3);
    for time in 0..3 {
        spawn_all_at_new_addresses(&mut nodes).await;
        if time == 0 {
            nodes.init().await;
        } else {
            assert_all_read(&nodes, "times", &time.to_string()).await;
        }
        nodes[1].put("times", (time + 1).to_string()).await.unwrap();
        for id in THREE_IDS {
            nodes.shutdown(id).await;
        }
    }
}

/// The member that has moved knows where the others are, and they know it by its certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_moved_finds_the_others() {
    // The smaller id dials, and the larger one too if it must.
    for (moves, dies) in [(1, 2), (3, 1)] {
        let mut nodes = Nodes::prepare(3);
        spawn_all_at_new_addresses(&mut nodes).await;
        nodes.init().await;
        nodes.wait_all_applied().await;
        nodes.shutdown(moves).await;
        nodes[2].put("moved", "yes").await.unwrap();
        assign_new_address(&mut nodes, moves);
        spawn(&mut nodes, moves).await;
        nodes[moves].node.wait_ready(support::DEADLINE).await.unwrap();
        // From here on the cluster depends on it.
        nodes.crash(dies);
        assert_all_read(&nodes, "moved", "yes").await;
    }
}

/// Nodes 2 and 3 are given only the address of node 1. No node listens at the addresses in their logs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_members_that_know_one_current_address_find_each_other() {
    let mut nodes = Nodes::prepare(3);
    for time in ["first", "second"] {
        THREE_IDS.into_iter().for_each(|id| assign_new_address(&mut nodes, id));
        for id in THREE_IDS {
            let known = (id > 1).then(|| nodes.address(1).into());
            nodes.spawn_with(id, |options| options.join(known)).await;
        }
        eventually("three voters at their new addresses", async || {
            let members = nodes[1].members().await.unwrap();
            let is_there =
                |id| members.get(id).is_some_and(|member| member.address == Some(nodes.address(id).into()));
            let is_whole = members.tolerates == Some(1) && members.waits_for.is_none();
            if is_whole && THREE_IDS.into_iter().all(is_there) { Ok(()) } else { Err(members) }
        })
        .await;
        nodes[1].put("time", time).await.unwrap();
        // The others know each other by now.
        nodes.crash(1);
        assert_all_read(&nodes, "time", time).await;
        [2, 3].into_iter().for_each(|id| nodes.crash(id));
    }
}
