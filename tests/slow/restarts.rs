//! Nodes over real disks and QUIC, stopped in order and started again while a client writes.

use std::cell::Cell;

use support::{Nodes, THREE_IDS};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_write() {
    let mut nodes = Nodes::start(3).await;
    let (clerk, is_done) = (nodes.clerk(), Cell::new(false));
    let write = async {
        let mut writes = 0;
        while !is_done.get() {
            clerk.append("written", ".").await.unwrap();
            writes += 1;
        }
        writes
    };
    let restart = async {
        for id in THREE_IDS {
            nodes.shutdown(id).await;
            nodes.spawn(id).await;
            nodes[id].node.wait_ready(support::DEADLINE).await.unwrap();
        }
        is_done.set(true);
    };
    let (writes, ()) = tokio::join!(write, restart);
    assert_eq!(clerk.get("written").await.unwrap().unwrap().value.len(), writes);
}
