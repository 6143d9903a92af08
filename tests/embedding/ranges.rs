//! A range shows one moment on every kind of map, and short reads take few requests.

use std::ops::ControlFlow;

use raftmap::blocking::Map;
use raftmap::results::{Pairs, Scan};
use raftmap::settings::Reads;
use raftmap::{Clerk, Error, Keys, Node, OpenOptions, Transaction};
use support::{Nodes, eventually, noise};

use crate::handles::HOUR;
use crate::shared_maps::shared;

fn rows(count: u32) -> impl Iterator<Item = (String, &'static str)> {
    (0..count).map(|number| (format!("{number:03}"), "10"))
}

async fn counter(node: &Node, name: &str) -> u64 {
    node.metrics().await.unwrap().counters[name]
}

/// Reads the rest of `pairs`, and returns their number.
async fn count_rest(mut pairs: Pairs) -> Result<usize, Error> {
    let mut count = 0;
    while pairs.next().await.transpose()?.is_some() {
        count += 1;
    }
    Ok(count)
}

async fn check_one_moment(map: &Clerk) {
    let map = map.within("balance/");
    let streams: [fn(&Clerk) -> Pairs; 3] = [
        |map| map.range(Keys::all()),
        |map| map.range_back(Keys::all()),
        |map| map.range(Keys::all()).keys_only(),
    ];
    for (stream, visits) in streams.into_iter().flat_map(|stream| [(stream, false), (stream, true)]) {
        map.put_many(rows(100)).await.unwrap();
        let before = stream(&map).into_vec().await.unwrap();

        let mut pairs = stream(&map);
        let mut seen = vec![pairs.next().await.unwrap().unwrap().version];
        map.apply(Transaction::new().add("000", -10).add("099", 10).delete("050").put("050+", "0"))
            .await
            .unwrap();
        match visits {
            true => pairs.visit(|pair| seen.push(pair.version)).await.unwrap(),
            false => seen.extend(pairs.into_vec().await.unwrap().iter().map(|pair| pair.version)),
        }
        assert_eq!(seen, Vec::from_iter(before.iter().map(|pair| pair.version)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_sees_no_later_write_on_any_kind_of_map() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    check_one_moment(&Node::open(dirs[0].path()).await.unwrap()).await;

    let host = Node::open_with(dirs[1].path(), shared()).await.unwrap();
    check_one_moment(&host).await;
    check_one_moment(&Node::open_with(dirs[1].path(), shared()).await.unwrap()).await;

    let nodes = Nodes::start(3).await;
    check_one_moment(&nodes.clerk()).await;
    check_one_moment(&nodes.running[&1].with_deadline(support::DEADLINE).with_reads(Reads::Own)).await;
}

#[test]
fn a_visit_of_several_parts_sees_none_of_its_own_writes() {
    for memory in [1 << 30, 4 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let map = Map::open_with(dir.path(), OpenOptions::new().memory(memory)).unwrap();
        map.load((0..300_u32).map(|number| (format!("{number:03}"), noise(number, 10_000)))).unwrap();

        let mut seen = 0;
        let visited = map.range(Keys::all()).try_visit(|pair| {
            if seen == 0 {
                map.put("new", "").unwrap();
            }
            seen += 1;
            if pair.key == b"new" { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert_eq!((visited.unwrap(), seen), (None, 300));
    }
}

#[test]
fn a_loop_in_the_host_of_a_shared_map_may_rewrite_more_than_a_members_snapshots_keep() {
    let dir = tempfile::tempdir().unwrap();
    // A member with this memory lets its snapshots keep 4 MiB alive.
    let map = Map::open_with(dir.path(), shared().memory(128 << 20)).unwrap();
    map.put_many((0..30_u8).map(|key| ([key], vec![1; 400_000]))).unwrap();

    // A snapshot that is opened while the node has withdrawn its loan is held by the node, and does expire.
    support::eventually_blocking("a whole loop", || {
        map.range(Keys::all()).try_for_each(|pair| map.put(pair?.key, vec![2; 400_000]).map(drop))
    });
}

#[tokio::test]
async fn a_snapshot_of_a_private_map_makes_no_request_even_if_it_needs_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let open = async || Node::open_with(dir.path(), OpenOptions::new().memory(4 << 20)).await.unwrap();
    let map = open().await;
    map.load((0..300_u32).map(|number| (format!("{number:03}"), noise(number, 10_000)))).await.unwrap();
    map.shutdown().await.unwrap();

    let node = open().await;
    // A call with a deadline does not read through the page cache.
    let map = node.with_deadline(HOUR);
    let snapshot = eventually("a snapshot without a request", async || {
        let before = counter(&node, "node_asked_read").await;
        let snapshot = map.snapshot().await.unwrap();
        assert_eq!(snapshot.get("007").await.unwrap().unwrap().value, noise(7_u32, 10_000));
        assert_eq!(count_rest(snapshot.range(Keys::all())).await.unwrap(), 300);

        // The one read is that of the lent map, which the snapshot keeps.
        let reads = counter(&node, "node_asked_read").await - before;
        if reads == 1 { Ok(snapshot) } else { Err(reads) }
    })
    .await;

    assert_eq!(counter(&node, "map_read_snapshots_now").await, 1);
    drop(snapshot);
    assert_eq!(counter(&node, "map_read_snapshots_now").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn short_ranges_and_small_counts_take_one_request_and_a_finished_range_holds_nothing() {
    let nodes = Nodes::start(1).await;
    let (map, node) = (nodes.clerk(), &nodes.running[&1].node);
    map.put_many(rows(300)).await.unwrap();

    // A request that is slow is sent again, so one clean round is enough.
    eventually("four requests for four reads", async || {
        let before = counter(node, "node_asked_read").await;
        assert_eq!(count_rest(map.range(Keys::range(.."016"))).await.unwrap(), 16);
        assert_eq!(count_rest(map.range_back(Keys::all()).limit(3)).await.unwrap(), 3);
        assert_eq!(map.range(Keys::all()).into_vec().await.unwrap().len(), 300);
        assert_eq!(map.count(Keys::prefix("1")).await.unwrap(), 100);
        let reads = counter(node, "node_asked_read").await - before;
        if reads == 4 { Ok(()) } else { Err(reads) }
    })
    .await;
    assert_eq!(map.count(Keys::all()).await.unwrap(), 300);

    let mut pairs = map.range(Keys::all());
    while pairs.next().await.is_some() {}
    eventually("the release", async || counter(node, "map_read_snapshots_now").await == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_that_loses_its_snapshot_goes_on_only_if_that_shows_one_moment() {
    let mut nodes = Nodes::prepare(1);
    // The read snapshots may keep 9 MiB of that.
    nodes.spawn_with(1, |options| options.memory(32 << 20)).await;
    let whole = &nodes[1];
    let map = whole.within("rows/");
    let rewrite_ballast = async || {
        let mut later_snapshots = Vec::new();
        for _ in 0..4 {
            later_snapshots.push(whole.snapshot().await.unwrap());
            whole.put_many((0..3_u8).map(|key| ([key], vec![key; 900 << 10]))).await.unwrap();
        }
        // The node releases a snapshot just after it has answered the write, and before it takes the next request.
        whole.put("next", "").await.unwrap();
    };
    rewrite_ballast().await;

    // Each change, and how many more pairs the stream then has in each direction.
    let changes = [
        (Transaction::new(), [Some(99), Some(99)]),
        (Transaction::new().delete("000"), [None, Some(98)]),
        (Transaction::new().delete("001").put("001+", ""), [None, None]),
        (Transaction::new().put("050", "later"), [None, None]),
    ];
    for (change, expected) in changes {
        map.delete_all(Keys::all()).await.unwrap();
        map.put_many(rows(100)).await.unwrap();
        let mut streams = [map.range(Keys::all()), map.range_back(Keys::all())];
        for stream in &mut streams {
            stream.next().await.unwrap().unwrap();
        }

        map.apply(change).await.unwrap();
        rewrite_ballast().await;
        assert_eq!(counter(&whole.node, "map_read_snapshots_now").await, 0);
        for (stream, expected) in streams.into_iter().zip(expected) {
            let rest = count_rest(stream).await;
            assert!(matches!(rest, Ok(_) | Err(Error::SnapshotExpired)), "{rest:?}");
            assert_eq!(rest.ok(), expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_of_an_export_have_the_ttls_of_their_moment() {
    for memory in [1 << 30, 4 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::open_with(dir.path(), OpenOptions::new().memory(memory)).await.unwrap();
        let map = node.within("p/");
        map.put_for("x", "expires", HOUR).await.unwrap();
        map.put("y", "stays").await.unwrap();
        // Enough for the larger map to have tables too, with a copy of them in memory.
        map.load((0..60_u32).map(|number| (format!("{number:03}"), noise(number, 100_000)))).await.unwrap();
        map.put_for("z", "expires", HOUR).await.unwrap();

        let mut pages = map.pages(Scan { after: Some("058".into()), limit: 1, ..Scan::prefix("") }, true);
        assert_eq!(pages.next(usize::MAX).await.unwrap().0.pairs[0].key, "059");
        map.apply(Transaction::new().delete("x").touch("y", HOUR).keep("z")).await.unwrap();

        let (page, ttls) = pages.next(usize::MAX).await.unwrap();
        assert!(page.pairs.iter().map(|pair| &pair.key).eq(["x", "y", "z"]));
        let is_an_hour = |left: &Option<_>| left.map(|left| HOUR / 2 < left && left <= HOUR);
        assert!(ttls.unwrap().iter().map(is_an_hour).eq([Some(true), None, Some(true)]));
    }
}

#[test]
fn a_long_transaction_checks_its_reads_again_only_if_a_get_could_show_a_later_state() {
    let map = Map::temporary().unwrap();
    // Each change is made after twenty gets. It says whether the get of "050" then finds the conflict.
    let changes = [
        (Transaction::new().put("000", "later"), false),
        (Transaction::new().put("000", "later").put("050", "later"), true),
        (Transaction::new().put("000", "later").delete("050"), true),
    ];
    for (change, finds_conflict) in changes {
        map.put_many(rows(100)).unwrap();
        let (mut change, mut conflicts) = (Some(change), Vec::new());
        let transacted = map.transact(|attempt| {
            rows(20).try_for_each(|(key, _)| attempt.get(key).map(drop))?;
            change.take().map(|change| support::on_other_thread(|| map.apply(change))).transpose()?;
            conflicts.push(attempt.get("050").is_err());
            attempt.put("result", "");
            Ok::<_, Error>(())
        });
        transacted.unwrap();
        assert_eq!(conflicts, [finds_conflict, false], "the commit checks all reads");
    }
}
