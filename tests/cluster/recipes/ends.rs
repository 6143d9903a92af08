//! The first and last pairs of a range in an attempt, scans of keys, and transactions that older members do not know.

use raftmap::{Clerk, Error, Keys, Node, Pair};
use support::Nodes;

use super::HOUR;

fn keys(pairs: Vec<Pair>) -> Vec<String> {
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into()).collect()
}

async fn fill_queue(map: &Clerk) {
    map.load((1_000..6_000).map(|number| (format!("q/{number}"), "job"))).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_conflicts_only_with_writes_at_the_end_that_it_has_read() {
    let nodes = Nodes::start(1).await;
    let map = &nodes.clerk().within("app/");
    fill_queue(map).await;
    for (is_first, written, expected, expected_runs) in [
        (true, "q/7000", ["q/1000", "q/1001"], 1),
        (true, "q/1000a", ["q/1000", "q/1000a"], 2),
        (false, "q/0", ["q/7000", "q/5999"], 1),
        (false, "q/8000", ["q/8000", "q/7000"], 2),
    ] {
        let mut runs = 0;
        let read = map.transact(|t| {
            runs += 1;
            async move {
                let queue = Keys::prefix("q/");
                let pairs = if is_first { t.first(queue, 2).await? } else { t.last(queue, 2).await? };
                if runs == 1 {
                    support::in_other_task(map, async move |map| map.put(written, "job").await).await?;
                }
                t.put("taken", "");
                Ok::<_, Error>(pairs)
            }
        });
        assert_eq!(keys(read.await.unwrap()), expected);
        assert_eq!(runs, expected_runs, "{written}");
    }
}

#[tokio::test]
async fn the_ends_of_a_range_include_the_writes_of_the_attempt() {
    let map = Node::temporary().await.unwrap();
    fill_queue(&map).await;
    let ends = map.transact(|t| async move {
        (1_000..2_500).chain(5_998..6_000).for_each(|number| t.delete(format!("q/{number}")));
        t.put("q/2000", "again");
        let first = t.first(Keys::prefix("q/"), 2).await?;
        let last = t.last(Keys::prefix("q/"), 1).await?;
        Ok::<_, Error>([first, last, t.first(Keys::prefix("none/"), 9).await?].concat())
    });
    assert_eq!(keys(ends.await.unwrap()), ["q/2000", "q/2500", "q/5997"]);
}

#[tokio::test]
async fn an_attempt_takes_hundreds_of_heads_one_at_a_time() {
    let map = Node::temporary().await.unwrap();
    fill_queue(&map).await;
    let taken = map.transact(|t| async move {
        for _ in 0..200 {
            t.delete(&t.first(Keys::prefix("q/"), 1).await?[0].key);
        }
        Ok::<_, Error>(())
    });
    taken.await.unwrap();
    assert_eq!(map.len().await.unwrap(), 4_800);
    let all = map.transact(|t| async move { t.last(Keys::prefix("q/"), usize::MAX).await }).await;
    assert!(matches!(&all, Err(Error::TooLarge(why)) if why.contains("`last`")), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn competing_consumers_take_each_job_of_a_queue_once() {
    let nodes = Nodes::start(3).await;
    nodes[1].load((0..60).map(|number| (format!("q/{number:02}"), ""))).await.unwrap();
    let consume = async |map: Clerk| {
        let pop = || {
            map.transact(|t| async move {
                let head = t.first(Keys::prefix("q/"), 1).await?.pop();
                head.iter().for_each(|job| t.delete(&job.key));
                Ok::<_, Error>(head)
            })
        };
        let mut taken = Vec::new();
        while let Some(job) = pop().await.unwrap() {
            taken.push(job);
        }
        keys(taken)
    };
    let taken = tokio::join!(consume(nodes.clerk()), consume(nodes.clerk()), consume(nodes.clerk()));
    let mut taken = <[_; 3]>::from(taken).concat();
    taken.sort();
    assert_eq!(taken, Vec::from_iter((0..60).map(|number| format!("q/{number:02}"))));
}

#[tokio::test]
async fn a_scan_of_keys_leaves_the_values_empty_in_both_directions() {
    let map = Node::temporary().await.unwrap();
    fill_queue(&map).await;
    let range = || Keys::range("q/2000".."q/4000");
    let all = map.range(range()).into_vec().await.unwrap();
    let bare = map.range(range()).keys_only().into_vec().await.unwrap();
    let mut back = map.range_back(range()).keys_only().into_vec().await.unwrap();
    back.reverse();
    assert!(all.len() == 2_000 && bare == back && bare.iter().all(|pair| pair.value.is_empty()));
    assert_eq!(keys(bare), keys(all));
}

#[tokio::test]
async fn a_typed_map_loads_with_ttls_counts_touches_and_reads_its_ends() {
    let map = Node::temporary().await.unwrap();
    let squares = &map.typed::<i32, i32>("squares");
    squares.load_for((-5..5).map(|number| (number, number * number)), HOUR).await.unwrap();
    assert_eq!(squares.count(-1..).await.unwrap(), 6);
    assert!(squares.touch(&4, 9 * HOUR).await.unwrap() && !squares.touch(&5, HOUR).await.unwrap());
    let found = map.get_with_ttl([squares.key(&3), squares.key(&4)]).await.unwrap();
    assert_eq!(Vec::from_iter(found.into_iter().map(|it| it.unwrap().left.unwrap() > HOUR)), [false, true]);
    let ends = map.transact(|t| async move {
        let squares = squares.during(&t);
        Ok::<_, Error>([squares.first(.., 1).await?, squares.last(..3, 1).await?])
    });
    assert_eq!(ends.await.unwrap(), [[(-5, 25)], [(2, 4)]]);
}
