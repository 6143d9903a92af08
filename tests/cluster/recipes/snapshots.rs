//! Read snapshots and streams of pairs, over real connections.

use raftmap::settings::Reads;
use raftmap::{Error, Keys, Pair};
use support::{Member, Nodes, eventually};

fn keys(pairs: Vec<Pair>) -> Vec<String> {
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into()).collect()
}

async fn open_read_snapshot_count(member: &Member) -> u64 {
    member.node.metrics().await.unwrap().counters["map_read_snapshots_now"]
}

#[tokio::test(flavor = "multi_thread")]
async fn all_pages_of_a_read_snapshot_show_one_state_in_both_directions() {
    let cluster = Nodes::start(3).await;
    let (whole, all): (_, Vec<_>) =
        (cluster.clerk(), (0..700).map(|number| format!("{number:03}")).collect());
    whole.put_many([("a", "before the prefix"), ("c", "after it")]).await.unwrap();
    let map = whole.within("b/");
    map.put_many(all.iter().map(|key| (key, "old"))).await.unwrap();
    assert_eq!(keys(map.pairs(Keys::all()).into_vec().await.unwrap()), all);

    let snapshot = map.snapshot().await.unwrap();
    let mut ascending = snapshot.range(Keys::all());
    assert_eq!(ascending.next().await.unwrap().unwrap().key, "000");
    map.delete_all(Keys::range("100"..)).await.unwrap();
    map.put("050", "new").await.unwrap();
    assert_eq!(keys(ascending.into_vec().await.unwrap()), all[1..]);
    assert!(keys(snapshot.range_back(Keys::all()).into_vec().await.unwrap()).iter().eq(all.iter().rev()));
    assert_eq!(
        keys(snapshot.range_back(Keys::range(..="300")).limit(2).into_vec().await.unwrap()),
        ["300", "299"]
    );
    assert_eq!(snapshot.get("050").await.unwrap().unwrap().value, "old");
    assert_eq!(
        (snapshot.count(Keys::all()).await.unwrap(), map.count(Keys::all()).await.unwrap()),
        (700, 100)
    );
    assert!(matches!(snapshot.get_many((0..1_025).map(|_| "k")).await, Err(Error::TooLarge(_))));

    drop(snapshot);
    for node in cluster.running.values() {
        eventually("the snapshot to be released", async || open_read_snapshot_count(node).await == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_snapshot_is_tied_to_its_member_and_ends_when_that_member_stops() {
    let mut cluster = Nodes::start(3).await;
    let map = cluster.clerk();
    map.put("key", "old").await.unwrap();
    // Any member may be the survivor that counts this key in the end.
    cluster.wait_all_applied().await;
    let snapshot = map.snapshot().await.unwrap();

    // A request that was sent again has opened a second snapshot, which the client closes in the background.
    let holder = eventually("a single open snapshot", async || {
        let mut holders = Vec::new();
        for (id, node) in &cluster.running {
            for _ in 0..open_read_snapshot_count(node).await {
                holders.push(*id);
            }
        }
        if holders.len() == 1 { Ok(holders[0]) } else { Err(holders) }
    })
    .await;
    eventually("another leader", async || map.transfer_leadership(Some(holder % 3 + 1)).await).await;
    map.put("key", "new").await.unwrap();
    assert_eq!(snapshot.get("key").await.unwrap().unwrap().value, "old");

    cluster.crash(holder);
    let mut pairs = snapshot.range(Keys::all());
    assert!(matches!(pairs.next().await, Some(Err(Error::SnapshotExpired))));
    assert!(pairs.next().await.is_none());

    // A member's own snapshot needs no quorum.
    let (_, survivor) = cluster.running.pop_first().unwrap();
    cluster.running.clear();
    let own = survivor.with_reads(Reads::Any).snapshot().await.unwrap();
    assert_eq!(own.count(Keys::all()).await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loop_rewrites_all_its_values_but_many_read_snapshots_cannot_keep_a_copy_each() {
    let mut nodes = Nodes::prepare(1);
    // The read snapshots may keep 12 MiB of that.
    nodes.spawn_with(1, |options| options.memory(48 << 20)).await;
    let map = &nodes[1];
    let rows = |byte| (0..60_u8).map(move |key| ([key], vec![byte; 100_000]));
    map.load(rows(0)).await.unwrap();
    for (byte, client) in [(0, nodes.clerk()), (1, map.with_reads(Reads::Newest))] {
        let (mut pairs, mut rewritten) = (client.range(Keys::all()), 0);
        while let Some(pair) = pairs.next().await.transpose().unwrap() {
            assert_eq!(pair.value[0], byte);
            client.put(pair.key, vec![byte + 1; 100_000]).await.unwrap();
            rewritten += 1;
        }
        assert_eq!(rewritten, 60);
    }

    let mut snapshots = Vec::new();
    for byte in 0..3 {
        snapshots.push(map.snapshot().await.unwrap());
        map.load(rows(byte)).await.unwrap();
    }
    let snapshot = &snapshots[0];
    // The node releases the snapshot just after it has answered the write, and before it takes the next request.
    map.put("next", "").await.unwrap();
    assert!(matches!(snapshot.count(Keys::all()).await, Err(Error::SnapshotExpired)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_of_many_keys_continues_over_several_requests() {
    let dir = tempfile::tempdir().unwrap();
    let node = Member::open(dir.path()).await;
    let map = node.within("p/");
    for thousand in 0..51_u8 {
        let pairs = (0..1_000_u16).map(|number| [&[thousand][..], &number.to_be_bytes()].concat());
        map.apply(pairs.fold(raftmap::Transaction::new(), |all, key| all.put(key, ""))).await.unwrap();
    }
    assert_eq!(map.count(Keys::all()).await.unwrap(), 51_000);
}
