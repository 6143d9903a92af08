//! Two machines that run as one member, each with a directory of its own.

use raftmap::cluster::Members;
use raftmap::{ConnectOptions, admin};
use support::{DEADLINE, Member, Nodes, WAIT_UNIT, eventually, free_address};

/// The machine that is there first stays the member. When it is gone, the other one takes its place by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_machine_with_a_members_id_waits_until_the_first_stops() {
    let mut nodes = Nodes::start(3).await;
    let disk = |members: Members| members.get(3).and_then(|member| member.disk);
    let first = eventually("a disk id of node 3", async || disk(nodes[1].members().await.unwrap())).await;

    let (mut config, elsewhere) = (nodes.configs[&3].clone(), free_address());
    (config.dir, config.listen) = (nodes.dir.path().join("second"), elsewhere);
    config.peers.insert(3, elsewhere);
    let second = Member::start(config).await;
    eventually("the leader's refusal", async || {
        let info = admin::node_info(elsewhere, &ConnectOptions::default(), DEADLINE).await;
        let info = format!("{info:?}");
        if info.contains("is not let in yet") { Ok(()) } else { Err(info) }
    })
    .await;
    nodes[3].put("writer", "the first").await.unwrap();
    assert_eq!(disk(nodes[1].members().await.unwrap()), Some(first));
    assert_eq!(second.node.node_status().await.unwrap().last.0, 0, "it holds nothing");

    // Only now is the wait for a silent member shortened, so that a stall cannot cost the first machine its place.
    nodes.crash(3);
    for id in [1, 2] {
        nodes.shutdown(id).await;
        nodes.spawn_with(id, |options| options.wait_unit(WAIT_UNIT)).await;
    }
    eventually("the second machine to vote", async || {
        let members = nodes[1].members().await.unwrap();
        members.voters() == 3 && disk(members).is_some_and(|disk| disk != first)
    })
    .await;
    second.wait_ready().await;
    assert_eq!(second.get("writer").await.unwrap().unwrap().value, "the first");
}
