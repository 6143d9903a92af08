//! Scans that lend their pairs to a closure see what the streams see, on every kind of map.

use std::ops::ControlFlow;

use raftmap::blocking::Map;
use raftmap::results::{PairRef, Pairs};
use raftmap::settings::Reads;
use raftmap::{Clerk, Keys, Node, OpenOptions};
use support::{Nodes, noise};

type Seen = Vec<(Vec<u8>, Vec<u8>, u64)>;

/// Several pages' worth, and more than a map with little memory keeps there.
const PAIRS: u32 = 3_000;
const VALUE_BYTES: usize = 900;

fn copy(pair: PairRef<'_>) -> (Vec<u8>, Vec<u8>, u64) {
    (pair.key.to_vec(), pair.value.to_vec(), pair.version)
}

fn rows() -> impl Iterator<Item = (String, String)> {
    (0..PAIRS).map(|number| (format!("shop/{number:05}"), noise(number, VALUE_BYTES)))
}

async fn fill(map: &Clerk) {
    map.load(rows()).await.unwrap();
    map.put_many([("a", "before"), ("shop/", "empty key"), ("shop/00007", "new"), ("z", "after")])
        .await
        .unwrap();
    map.delete("shop/00008").await.unwrap();
}

async fn check_against_stream(stream: impl Fn() -> Pairs) {
    let expected = Seen::from_iter(stream().into_vec().await.unwrap().iter().map(|pair| copy(pair.into())));
    let mut seen = Seen::new();
    stream().visit(|pair| seen.push(copy(pair))).await.unwrap();
    assert!(seen == expected, "{} pairs were visited, and the stream has {}", seen.len(), expected.len());

    // A stream that was begun goes on where it is.
    let mut begun = stream();
    begun.next().await;
    seen.clear();
    begun.visit(|pair| seen.push(copy(pair))).await.unwrap();
    assert!(seen.iter().eq(expected.iter().skip(1)));

    let wanted = expected.get(expected.len() / 2);
    let find = |pair: PairRef<'_>| match wanted.is_some_and(|(key, ..)| key == pair.key) {
        true => ControlFlow::Break(copy(pair)),
        false => ControlFlow::Continue(()),
    };
    assert_eq!(stream().try_visit(find).await.unwrap().as_ref(), wanted);
}

async fn check_all_streams(map: &Clerk) {
    let shop = map.within("shop/");
    let snapshot = shop.snapshot().await.unwrap();
    map.put("shop/00009", "after the snapshot").await.unwrap();
    check_against_stream(|| map.range(Keys::all())).await;
    check_against_stream(|| map.range_back(Keys::prefix("shop/01"))).await;
    check_against_stream(|| map.range(Keys::range("b".."a"))).await;
    check_against_stream(|| map.range(Keys::all()).limit(0)).await;
    check_against_stream(|| shop.range(Keys::all()).limit(1_500)).await;
    check_against_stream(|| shop.range_back(Keys::range(.."01500")).keys_only()).await;
    check_against_stream(|| snapshot.range(Keys::range("00005".."01500"))).await;
    check_against_stream(|| snapshot.range_back(Keys::range(.."00020"))).await;
}

#[tokio::test]
async fn a_visit_sees_the_pairs_of_its_stream_in_memory_and_in_tables() {
    for (memory, has_tables) in [(1 << 30, false), (4 << 20, true)] {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::open_with(dir.path(), OpenOptions::new().memory(memory)).await.unwrap();
        fill(&node).await;
        let names = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().file_name());
        assert_eq!(names.into_iter().any(|name| name.to_string_lossy().starts_with("table-")), has_tables);
        check_all_streams(&node).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_visit_sees_the_pairs_of_its_stream_at_a_member_and_at_a_remote_client() {
    let nodes = Nodes::start(3).await;
    let remote = nodes.clerk();
    fill(&remote).await;
    check_all_streams(&remote).await;
    let member = nodes.running[&1].with_deadline(support::DEADLINE);
    check_all_streams(&member).await;
    check_all_streams(&member.with_reads(Reads::Own)).await;
}

#[test]
fn a_blocking_visit_lends_the_stored_bytes_and_its_closure_may_use_the_map() {
    for memory in [1 << 30, 4 << 20] {
        let dir = tempfile::tempdir().unwrap();
        let map = Map::open_with(dir.path(), OpenOptions::new().memory(memory)).unwrap();
        map.load(rows()).unwrap();
        let mut expected = rows();
        let visited = map.range(Keys::prefix("shop/")).visit(|pair| {
            let (key, value) = expected.next().unwrap();
            assert!(pair.key == key.as_bytes() && pair.value == value.as_bytes());
            if key.ends_with("00") {
                assert!(map.delete(pair.key).unwrap());
            }
        });
        assert!(visited.is_ok() && expected.next().is_none());
        assert_eq!(map.len().unwrap(), u64::from(PAIRS - PAIRS / 100));

        // A page would have a copy of a long pair's key.
        map.put("long", vec![7; 10_000]).unwrap();
        let distance = |pair: PairRef<'_>| {
            ControlFlow::Break(pair.value.as_ptr().addr().wrapping_sub(pair.key.as_ptr().addr()))
        };
        assert_eq!(map.range(Keys::prefix("long")).try_visit(distance).unwrap(), Some("long".len()));

        let pairs = map.range(Keys::all());
        map.close().unwrap();
        assert!(matches!(pairs.visit(|_| panic!("the map is closed")), Err(raftmap::Error::Stopped)));
    }
}

#[test]
fn a_typed_visit_decodes_each_pair_and_ends_at_one_of_another_type() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let scores = map.typed::<u32, u64>("scores");
    for number in 1..=3 {
        scores.put(&number, &u64::from(10 * number)).unwrap();
    }
    let mut seen = Vec::new();
    scores.range_back(..).visit(|key, value| seen.push((key, value))).unwrap();
    assert_eq!(seen, [(3, 30), (2, 20), (1, 10)]);

    map.put(scores.key(&2), "no number").unwrap();
    seen.clear();
    assert!(scores.pairs(..).visit(|key, value| seen.push((key, value))).is_err());
    assert_eq!(seen, [(1, 10)]);
}
