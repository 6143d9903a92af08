//! The heap of a whole cluster after a load.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use support::{Nodes, TIMING, eventually, pause};
use tokio::task::JoinSet;

use crate::counted::{HEAP, ran_in_own_process};
use crate::slow_fs::{SlowFs, spawn_on, start_nodes_on};

const MIB: usize = 1 << 20;
/// Each member's client may have a socket for each of the other two members, and one for new connections.
const CLIENT_SOCKETS_MAX: usize = 3 * 3;

/// Writes to the same few keys, many at a time, while a member is away for half of them; then all are alike
/// again.
async fn write_burst_with_outage(nodes: &mut Nodes) {
    for half in 0..2 {
        if half == 1 {
            nodes.crash(3);
        }
        let write = |client| {
            let clerk = nodes[1].clone();
            async move {
                for value in 0..50 {
                    clerk.put(format!("key-{client}"), format!("{value:0>500}")).await.unwrap();
                }
            }
        };
        JoinSet::from_iter((0..64).map(write)).join_all().await;
    }
    spawn_on(&SlowFs::default(), nodes, 3).await;
    nodes.wait_equal_digests().await;
}

/// After the idle timeout of the connections to the node that crashed. On a slow machine the reading may be too high.
async fn settled_heap() -> usize {
    pause(Duration::from_millis(1_600)).await;
    HEAP.current_usage()
}

fn open_sockets() -> usize {
    let files = fs::read_dir("/dev/fd").unwrap().filter_map(|entry| fs::metadata(entry.ok()?.path()).ok());
    files.filter(|file| file.file_type().is_socket()).count()
}

/// Queues, windows, the log's tail and pending requests are freed after the load.
#[test]
fn the_heap_of_a_cluster_returns_to_its_baseline_after_a_load() {
    if ran_in_own_process() {
        return;
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        // Without real syncs: the nodes write thousands of snapshots.
        let mut nodes = start_nodes_on(&SlowFs::default(), 3, 16 << 10, TIMING).await;
        // A member's client takes 13 MB for a socket when it first calls another member, as after an election.
        for (leader, follower) in [(2, 1), (1, 2)] {
            eventually("a change of leader", async || {
                nodes[follower].transfer_leadership(Some(leader)).await
            })
            .await;
            nodes[follower].put("key-0", "").await.unwrap();
        }

        // The first two fill the history of changes.
        for _ in 0..2 {
            write_burst_with_outage(&mut nodes).await;
        }
        let (mut base, mut sockets) = (settled_heap().await, open_sockets());
        let sockets_max = sockets + CLIENT_SOCKETS_MAX;
        let mut later = Vec::new();
        while later.len() < 5 {
            write_burst_with_outage(&mut nodes).await;
            later.push(settled_heap().await);

            // A client that fails to reach member 3 opens another socket, so the measurement starts over.
            if open_sockets() > sockets {
                (base, sockets, later) = (HEAP.current_usage(), open_sockets(), Vec::new());
                assert!(sockets <= sockets_max, "{sockets} sockets are open");
            }
        }
        // Some loads leave a megabyte that the next one gives back. A leak raises the lowest reading too.
        eventually(&format!("the heap to be back at {base} bytes after {later:?}"), async || {
            later[2..].iter().chain([&HEAP.current_usage()]).any(|heap| *heap <= base + MIB)
        })
        .await;
    });
}
