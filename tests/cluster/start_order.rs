//! Members meet in whichever order they start.

use std::net::SocketAddr;

use raftmap::{Address, NodeOptions};
use support::{Member, Nodes, THREE_IDS, WAIT_UNIT, eventually, free_address, node_config};

/// Three nodes without peers, of which node 1 has the directory of a private map with this value.
async fn private_map_and_two_empty_nodes(value: &str) -> Nodes {
    let mut nodes = Nodes::prepare(3);
    for config in nodes.configs.values_mut() {
        config.peers.clear();
    }
    let map = Member::open(&nodes.configs[&1].dir).await;
    map.put("greeting", value).await.unwrap();
    map.node.shutdown().await.unwrap();
    nodes
}

/// Starts a node that lists the present addresses of the nodes `listed`.
async fn spawn_listing(nodes: &mut Nodes, id: u64, listed: &[u64]) {
    let join: Vec<Address> = listed.iter().map(|id| nodes.address(*id).into()).collect();
    nodes.spawn_with(id, |options| options.join(join).wait_unit(WAIT_UNIT)).await;
}

async fn wait_for_three_voters(nodes: &Nodes) {
    eventually("three voters", async || {
        let members = nodes[1].members().await.unwrap();
        let is_whole = members.tolerates == Some(1) && members.waits_for.is_none();
        if is_whole { Ok(()) } else { Err(members) }
    })
    .await;
}

async fn assert_greeting(member: &Member, expected: &str) {
    assert_eq!(member.get("greeting").await.unwrap().expect("it was acknowledged").value, expected);
}

/// Each private map has a cluster name of its own, and these grow side by side under one development identity.
#[tokio::test(flavor = "multi_thread")]
async fn private_maps_grow_on_loopback_in_every_order_of_starts() {
    let grow = async |order: [u64; 3]| {
        let greeting = format!("{order:?}");
        let mut nodes = private_map_and_two_empty_nodes(&greeting).await;
        for id in order {
            spawn_listing(&mut nodes, id, &THREE_IDS).await;
        }
        wait_for_three_voters(&nodes).await;
        nodes.wait_equal_digests().await;

        // The directories that have joined open again, and serve without the first.
        for id in THREE_IDS {
            nodes.crash(id);
        }
        for id in [2, 3] {
            spawn_listing(&mut nodes, id, &THREE_IDS).await;
        }
        assert_greeting(&nodes[2], &greeting).await;
    };
    tokio::join!(
        grow([1, 2, 3]),
        grow([1, 3, 2]),
        grow([2, 1, 3]),
        grow([2, 3, 1]),
        grow([3, 1, 2]),
        grow([3, 2, 1])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_map_grows_by_a_joiner_that_ran_before_it_and_by_one_that_lists_only_that_joiner() {
    let mut nodes = private_map_and_two_empty_nodes("hello").await;
    spawn_listing(&mut nodes, 3, &[2]).await;
    spawn_listing(&mut nodes, 2, &[1]).await;
    nodes.shutdown(2).await;
    spawn_listing(&mut nodes, 1, &[]).await;
    spawn_listing(&mut nodes, 2, &[1]).await;
    wait_for_three_voters(&nodes).await;
    assert_greeting(&nodes[3], "hello").await;
}

/// Only node 1 can dial: node 3 does not know where it is now. The old machine is at no address that a member lists.
#[tokio::test(flavor = "multi_thread")]
async fn a_moved_member_dials_its_peer_although_the_replaced_machine_of_that_peer_has_connected_first() {
    let mut nodes = private_map_and_two_empty_nodes("hello").await;
    for id in THREE_IDS {
        spawn_listing(&mut nodes, id, &THREE_IDS).await;
    }
    wait_for_three_voters(&nodes).await;
    nodes.wait_all_applied().await;

    nodes.crash(3);
    let new_machine = node_config(3, nodes.dir.path().join("new-3"), free_address());
    let old_machine = nodes.configs.insert(3, new_machine).unwrap();
    spawn_listing(&mut nodes, 3, &THREE_IDS).await;
    nodes[3].wait_ready().await;
    wait_for_three_voters(&nodes).await;
    nodes[1].put("greeting", "again").await.unwrap();
    nodes.wait_all_applied().await;
    for id in THREE_IDS {
        nodes.crash(id);
    }

    let moved_to: SocketAddr = free_address();
    nodes.configs.get_mut(&1).unwrap().listen = moved_to;
    spawn_listing(&mut nodes, 1, &[]).await;
    let _old = Member::start(NodeOptions::from(old_machine).join([moved_to.into()])).await;
    let is_connected = async || nodes[1].node.net_stats().unwrap().peer_connections > 0;
    eventually("the old machine to connect", is_connected).await;

    spawn_listing(&mut nodes, 3, &[2]).await;
    assert_greeting(&nodes[1], "again").await;
}
