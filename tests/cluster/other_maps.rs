//! A typed map is used only on its own map, through any of that map's clients.

use raftmap::typed::TypedError;
use raftmap::{Error, Node, OpenOptions, Transaction};

fn is_other_map<T>(result: Result<T, impl Into<Error>>) -> bool {
    matches!(result.map_err(Into::into), Err(Error::OtherMap))
}

#[tokio::test]
async fn another_map_refuses_a_typed_maps_steps_attempts_and_snapshot_reads() {
    let (first, second) = (Node::temporary().await.unwrap(), Node::temporary().await.unwrap());
    let typed = first.typed::<u8, u8>("t");

    assert!(is_other_map(second.apply(Transaction::new().put_in(&typed, &1, &1).unwrap()).await));
    assert!(is_other_map(second.apply(Transaction::new().when_absent(&typed, &1).put("plain", "1")).await));
    let write = second.transact(async |attempt| typed.during(&attempt).put(&1, &1));
    assert!(is_other_map::<()>(write.await));
    let read = second.transact(async |attempt| typed.during(&attempt).get(&1).await);
    assert!(is_other_map(read.await as Result<_, TypedError>));

    let snapshot = typed.at(&second.snapshot().await.unwrap());
    assert!(is_other_map(snapshot.get(&1).await));
    assert!(is_other_map(snapshot.range(..).into_vec().await));
    assert_eq!((first.len().await.unwrap(), second.len().await.unwrap()), (0, 0));
}

#[tokio::test]
async fn another_client_of_the_same_map_commits_a_typed_step() {
    let dir = tempfile::tempdir().unwrap();
    let open = async || Node::open_with(dir.path(), OpenOptions::new().shared()).await.unwrap();
    let (host, guest) = (open().await, open().await);
    let typed = guest.typed::<u8, u8>("t");

    host.apply(Transaction::new().put_in(&typed, &1, &7).unwrap()).await.unwrap();
    assert_eq!(typed.at(&host.snapshot().await.unwrap()).get(&1).await.unwrap(), Some(7));
}
