//! Members whose map is larger than their memory catch up under load.

use raftmap::Clerk;
use support::{AppendLoad, BulkPairs, Cluster, PAIRS_PER_MIB, SHORT_WAITS, eventually};

const INITIAL_MEMBERS: [u64; 3] = [1, 2, 3];
const JOINER_ID: u64 = 4;
const MEMORY: u64 = 32 << 20;
const PAIRS: u64 = 48 * PAIRS_PER_MIB;

/// Three members on tables, and a fourth node that does not run yet.
async fn start_loaded_cluster() -> (Cluster, Clerk, BulkPairs) {
    let mut cluster = Cluster::prepare(JOINER_ID, &[&["--memory", "32MiB"][..], &SHORT_WAITS].concat());
    cluster.initial_members = INITIAL_MEMBERS.into();
    cluster.spawn_each(&INITIAL_MEMBERS);
    cluster.bootstrap();
    let (clerk, mut bulk) = (cluster.clerk(), BulkPairs::default());
    eventually("the quota to follow the disks", async || {
        clerk.quota().await.unwrap().limit > Some(4 * MEMORY)
    })
    .await;
    bulk.put(&clerk, 0..PAIRS).await;
    cluster.wait_all_applied().await;
    assert!(INITIAL_MEMBERS.iter().all(|id| cluster.has_tables(*id)));
    (cluster, clerk, bulk)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_restarted_in_turn_without_a_whole_transfer_or_an_error() {
    let (mut cluster, clerk, mut bulk) = start_loaded_cluster().await;
    let load = AppendLoad::start(&clerk, 16);
    for id in INITIAL_MEMBERS {
        load.wait_for_more_writes(100).await;
        assert!(cluster.terminate(id).await.success());
        // More than a leader with this memory keeps of its log.
        let first = (id - 1) * PAIRS / 3;
        bulk.put(&clerk, first..first + PAIRS / 4).await;
        bulk.delete(&clerk, first + PAIRS / 4..first + PAIRS / 4 + 100).await;
        bulk.put(&clerk, first..first + PAIRS / 8).await;
        cluster.spawn(id);
        cluster.wait_all_applied().await;
        let counters = cluster.counters(id).await;
        let [whole, changes, bytes] =
            ["whole", "changes", "bytes"].map(|name| counters[&format!("node_snapshots_received_{name}")]);
        assert!(whole == 0 && changes > 0, "node {id}: {whole} whole, and {changes} of changes");
        assert!(bytes < counters["map_used_bytes_now"] / 2, "node {id} has received {bytes} bytes");
    }
    load.stop_and_check(&clerk).await;
    bulk.check(&clerk).await;
    cluster.wait_equal_digests().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_transfer_to_a_new_member_resumes_under_load() {
    let (mut cluster, clerk, mut bulk) = start_loaded_cluster().await;
    let load = AppendLoad::start(&clerk, 8);
    cluster.spawn(JOINER_ID);
    for attempt in 1.. {
        if cut_and_resume(&cluster, &clerk, &mut bulk).await {
            break;
        }
        assert!(attempt < 5, "no transfer was cut in its middle and seen to go on");
        cluster.kill(JOINER_ID);
        std::fs::remove_dir_all(cluster.node_dir(JOINER_ID)).unwrap();
        cluster.spawn(JOINER_ID);
    }
    cluster.wait_all_voting(4).await;
    assert_eq!(cluster.counters(JOINER_ID).await["node_snapshots_received_whole"], 1);
    load.stop_and_check(&clerk).await;
    bulk.check(&clerk).await;
    cluster.wait_equal_digests().await;
    assert!(cluster.has_tables(JOINER_ID));
}

/// Pauses the new member until its connections are lost, and checks that its transfer never falls back. Returns `false` if that
/// shows nothing: the transfer was over too soon, or another leader has begun its own.
async fn cut_and_resume(cluster: &Cluster, clerk: &Clerk, bulk: &mut BulkPairs) -> bool {
    // `None` once the whole map has arrived.
    let arrived = async || {
        let counters = cluster.counters(JOINER_ID).await;
        (counters["node_snapshots_received_whole"] == 0).then_some(counters["node_filled_bytes_now"])
    };
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.term;
    let a_third = async || Some(arrived().await).filter(|bytes| bytes.is_none_or(|bytes| bytes > 16 << 20));
    let Some(at_the_cut) = eventually("a third of the map", a_third).await else { return false };

    let logged = |id, message| cluster.log(id).matches(message).count();
    let (lost, made) =
        (|| logged(leader, "peer disconnected peer=4"), || logged(JOINER_ID, "peer connected"));
    let before = (lost(), made());
    cluster.signal(JOINER_ID, "STOP");
    // The leader replaces some of the tables that it is sending.
    bulk.put(clerk, 0..PAIRS / 8).await;
    eventually("the connection to be lost", async || lost() > before.0).await;
    cluster.signal(JOINER_ID, "CONT");
    eventually("a new connection", async || made() > before.1).await;

    let mut seen = Vec::new();
    let is_complete =
        async || arrived().await.map(|bytes| seen.extend((bytes > 0).then_some(bytes))).is_none();
    eventually("the rest of the map", is_complete).await;
    let is_conclusive = !seen.is_empty() && cluster.status(leader).await.term == term;
    assert!(!is_conclusive || seen.iter().all(|bytes| *bytes >= at_the_cut), "after {at_the_cut}: {seen:?}");
    is_conclusive
}
