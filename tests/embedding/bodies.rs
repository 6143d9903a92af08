//! The body of a transaction reaches its map only through its attempt.

use raftmap::blocking::Map;
use raftmap::{Error, Keys, OpenOptions, Transaction};
use support::{DEADLINE, Nodes};

use crate::handles::HOUR;

type Call<'a> = &'a dyn Fn(&Map) -> Result<(), Error>;

#[test]
fn a_blocking_body_can_neither_read_nor_write_through_any_handle_of_its_map() {
    let dir = tempfile::tempdir().unwrap();
    let [host, guest] = [(); 2].map(|()| Map::open_with(dir.path(), OpenOptions::new().shared()).unwrap());
    let other_map = Map::temporary().unwrap();
    host.put("key", "1").unwrap();
    let (lease, mirror) = (guest.lease(HOUR).unwrap(), guest.mirror(Keys::all()).unwrap());

    let calls: [Call<'_>; _] = [
        &|map| map.get("key").map(drop),
        &|map| map.within("k").get("ey").map(drop),
        &|map| map.get_many(["key"]).map(drop),
        &|map| map.count(Keys::all()).map(drop),
        &|map| map.snapshot().map(drop),
        &|map| map.pairs(Keys::all()).visit(|_| ()),
        &|map| Ok(map.typed::<u8, u8>("typed").get(&1).map(drop)?),
        &|map| map.put("key", "2").map(drop),
        &|map| map.delete("key").map(drop),
        &|map| map.apply(Transaction::new().add("key", 1)).map(drop),
        &|map| map.transact(|attempt| attempt.get("key").map(drop)),
        &|map| other_map.transact(|_| map.get("key").map(drop)),
        &|_| mirror.view().map(drop),
        &|_| lease.lock("lock").map(drop),
    ];
    for (number, call) in calls.into_iter().enumerate() {
        for (map, handle) in [(&host, &host), (&host, &guest), (&guest, &host), (&guest, &guest)] {
            let ended = map.transact(|_| call(handle));
            assert!(matches!(ended, Err(Error::InsideTransaction)), "call {number}: {ended:?}");
        }
    }
    assert_eq!(guest.get("key").unwrap().unwrap().value, "1");
}

#[test]
fn a_body_may_use_another_map_and_an_earlier_snapshot_and_may_drop_a_lock() {
    let (map, other) = (Map::temporary().unwrap(), Map::temporary().unwrap());
    map.put("key", "1").unwrap();
    let (snapshot, lease) = (map.snapshot().unwrap(), map.lease(HOUR).unwrap());
    let mut lock = Some(lease.lock("lock").unwrap());

    let copied = map.transact(|_| {
        drop(lock.take());
        other.put("key", snapshot.get("key")?.unwrap().value)
    });
    copied.unwrap();
    support::eventually_blocking("the release", || lease.try_lock("lock").unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_async_body_cannot_read_through_another_client_but_the_rest_of_its_task_can() {
    let nodes = Nodes::start(1).await;
    let (map, fresh) = (&nodes[1].with_deadline(DEADLINE), &nodes.clerk());

    // The fresh client knows its cluster only from its first call on.
    for handle in [map, fresh, fresh] {
        let ended = map.transact(async |attempt| {
            tokio::task::yield_now().await;
            attempt.put("copy", "");
            handle.get("key").await
        });
        let (ended, beside) = tokio::join!(ended, map.get("copy"));
        assert!(
            matches!((&ended, &beside), (Err(Error::InsideTransaction), Ok(None))),
            "{ended:?}, {beside:?}"
        );
    }
    assert_eq!(map.len().await.unwrap(), 0);
}
