//! Clients whose servers turn into another cluster, or lose their history.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use raftmap::restore::{self, AcceptLostWrites};
use raftmap::results::Event;
use raftmap::typed::TypedError;
use raftmap::{Clerk, ConnectOptions, Error, Keys, NodeOptions, Transacted, Transaction};
use support::{DEADLINE, Member, copy_dir, eventually, free_addresses, node_config, within_deadline};

fn connect(server: SocketAddr) -> Clerk {
    Clerk::connect(&[server], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE)
}

async fn restore_and_start(source: &Path, dir: &Path, address: SocketAddr) -> Member {
    let config = node_config(1, dir, address);
    restore::look(&[source.into()]).unwrap().restore(&config.clone().into(), AcceptLostWrites).unwrap();
    Member::start(config).await
}

/// Sends one command to a Redis listener, and returns the first line of its reply.
fn send_redis_command(client: &mut BufReader<TcpStream>, args: &[&str]) -> String {
    let bulks: String = args.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    client.get_mut().write_all(format!("*{}\r\n{bulks}", args.len()).as_bytes()).unwrap();
    client.lines().next().unwrap().unwrap()
}

/// Both clusters give out the same indexes, versions and lock tokens.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_sees_a_restore_as_a_watch_gap_a_mirror_reload_and_a_lost_lock() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let (path, address) = (|name| dir.path().join(name), addresses[&1]);
    let source = Member::start(node_config(1, path("first"), address)).await;
    let _done = source.commit(Transaction::new().put("k/both", "0")).await.unwrap();
    source.node.shutdown().await.unwrap();

    // The second cluster has the longer log before the client meets it, so no index gives it away.
    let second = restore_and_start(&path("first"), &path("second"), addresses[&2]).await;
    let mut version = 0;
    for _ in 0..20 {
        version = second.put("k/second", "2").await.unwrap();
    }
    let second_id = second.cluster_id().unwrap();
    second.node.shutdown().await.unwrap();

    let first = Member::start(node_config(1, path("first"), address)).await;
    let map = connect(address);
    let (batch, ttl) = (map.with_one_cluster(), Duration::from_secs(3_600));
    batch.put("k/first", "1").await.unwrap();
    let first_id = map.cluster_id().unwrap();
    let pinned = Clerk::connect_pinned(&[address.into()], &ConnectOptions::default(), first_id).unwrap();
    pinned.with_deadline(DEADLINE).get("k/first").await.unwrap().unwrap();
    let lease = map.lease(ttl).await.unwrap();
    let lock = lease.lock("job").await.unwrap();
    let mut watch = map.watch(Keys::prefix("k/"), None).await.unwrap();
    let mut strict = batch.watch(Keys::prefix("k/"), None).await.unwrap();
    let mut follower = map.mirror(Keys::prefix("k/")).await.unwrap();
    let mut anywhere = raftmap::redis::Options::new(([127, 0, 0, 1], 0).into());
    anywhere.deadline = DEADLINE;
    let listener = raftmap::redis::listen(&map, &anywhere).await.unwrap();
    let mut client = BufReader::new(TcpStream::connect(listener.address()).unwrap());
    assert_eq!(send_redis_command(&mut client, &["WATCH", "k/both"]), "+OK");
    first.node.shutdown().await.unwrap();
    let _second = Member::start(node_config(1, path("second"), address)).await;

    let event = within_deadline(watch.next()).await.unwrap();
    assert!(matches!(event, Event::Gap { until, .. } if until >= version), "{event:?}");
    assert!(matches!(within_deadline(strict.next()).await, Err(Error::ClusterChanged)));
    assert_eq!(map.cluster_id(), Some(second_id));
    let changes = within_deadline(follower.changed()).await.unwrap().changes;
    let changes: Vec<_> = changes.iter().map(|change| (&change.key[..], change.now.is_some())).collect();
    assert_eq!(changes, [(&b"k/first"[..], false), (b"k/second", true)]);
    within_deadline(lock.lost()).await;
    let guarded = map.commit(Transaction::new().when(lock.held()).put("k/guarded", "1")).await;
    assert!(matches!(guarded, Ok(Transacted::Unmet { .. })), "{guarded:?}");
    assert!(matches!(lock.release().await, Err(Error::ClusterChanged)));
    assert!(matches!(batch.put("k/first", "1").await, Err(Error::ClusterChanged)));
    let replies = [&["MULTI"][..], &["SET", "k/both", "1"], &["EXEC"]]
        .map(|message| send_redis_command(&mut client, message));
    assert_eq!(replies, ["+OK", "+QUEUED", "*-1"], "the watched version is another cluster's");
    let refused = pinned.with_deadline(DEADLINE).put("k/first", "1").await.unwrap_err().to_string();
    assert!(refused.contains(&format!("belongs to cluster {second_id}")), "{refused}");

    // The lease, the watch and the client go on in the new cluster.
    within_deadline(lease.lock("job")).await.unwrap().release().await.unwrap();
    let version = map.put("k/later", "3").await.unwrap();
    assert!(
        matches!(within_deadline(watch.next()).await.unwrap(), Event::Changes { index, .. } if index == version)
    );
    follower.reached(version).await.unwrap();
    assert_eq!(follower.view().unwrap().len(), 3);
}

/// What an operator puts in place of a server's data, by mistake.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Replacement {
    OlderCopy,
    /// Its log is longer than the one that the client has seen.
    OlderCopyWithLaterWrites,
    NewCluster,
    RestoreOfAnotherCluster,
}

async fn check_client_refuses(replacement: Replacement) {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let (path, address) = (|name| dir.path().join(name), addresses[&1]);
    let write = async |name, address, count| {
        let member = Member::start(node_config(1, path(name), address)).await;
        for _ in 0..count {
            member.put("k/balance", "old").await.unwrap();
        }
        member.node.shutdown().await.unwrap();
    };
    write("data", address, 1).await;
    match replacement {
        Replacement::OlderCopy | Replacement::OlderCopyWithLaterWrites => {
            copy_dir(&path("data"), &path("next"));
            if replacement == Replacement::OlderCopyWithLaterWrites {
                write("next", address, 20).await;
            }
        }
        Replacement::NewCluster => {}
        Replacement::RestoreOfAnotherCluster => {
            write("other", addresses[&2], 1).await;
            restore_and_start(&path("other"), &path("next"), address).await.node.shutdown().await.unwrap();
        }
    }

    let server = Member::start(node_config(1, path("data"), address)).await;
    let map = connect(address);
    map.put("k/balance", "new").await.unwrap();
    let lease = map.lease(Duration::from_secs(3_600)).await.unwrap();
    let lock = lease.lock("job").await.unwrap();
    let mut watch = map.watch(Keys::prefix("k/"), None).await.unwrap();
    let mut mirror = map.mirror(Keys::prefix("k/")).await.unwrap();
    let mut typed = map.typed::<u64, u64>("typed").mirror().await.unwrap();
    server.node.shutdown().await.unwrap();
    let next = Member::start(node_config(1, path("next"), address)).await;

    let errors = [
        map.get("k/balance").await.err(),
        map.get_stale("k/balance").await.err(),
        map.put("k/balance", "newer").await.err(),
        within_deadline(watch.next()).await.err(),
        within_deadline(mirror.changed()).await.err(),
        within_deadline(lease.lock("another")).await.err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(Error::HistoryLost { .. }))), "{errors:?}");
    within_deadline(lock.lost()).await;
    assert!(matches!(mirror.view(), Err(Error::HistoryLost { .. })));
    within_deadline(typed.changed()).await.unwrap_err();
    assert!(matches!(typed.get(&1), Err(TypedError::Call(Error::HistoryLost { .. }))));

    // The remedies: a new client takes the server as it is, and the right data ends the refusal of another cluster.
    connect(address).put("k/balance", "newer").await.unwrap();
    if replacement == Replacement::NewCluster {
        next.node.shutdown().await.unwrap();
        let _server = Member::start(node_config(1, path("data"), address)).await;
        eventually("the client's own cluster", async || map.get("k/balance").await.is_ok()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_refuses_a_server_on_an_older_copy_however_long_its_log_is() {
    tokio::join!(
        check_client_refuses(Replacement::OlderCopy),
        check_client_refuses(Replacement::OlderCopyWithLaterWrites)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_refuses_a_cluster_that_is_no_restore_of_its_own() {
    tokio::join!(
        check_client_refuses(Replacement::NewCluster),
        check_client_refuses(Replacement::RestoreOfAnotherCluster)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_an_empty_node_learns_the_cluster_id_before_its_first_response() {
    let (dir, addresses) = (tempfile::tempdir().unwrap(), free_addresses(2));
    let config = |id: u64| node_config(id, dir.path().join(id.to_string()), addresses[&id]);
    let joins = NodeOptions::of(config(2)).join([addresses[&1].into()]).without_vote();
    let empty = Member::start(joins).await;
    let map = connect(addresses[&2]);
    let hasty = map.with_deadline(Duration::from_millis(100));
    eventually("the empty node to answer", async || {
        matches!(hasty.get_stale("color").await, Err(Error::NotReady { .. }))
    })
    .await;
    assert_eq!(map.cluster_id(), None);

    let leader = Member::start(config(1)).await;
    let version = leader.put("color", "green").await.unwrap();
    eventually("the write to arrive", async || empty.node.node_status().await.unwrap().applied.0 >= version)
        .await;
    map.get_stale("color").await.unwrap().unwrap();
    assert!(leader.cluster_id().is_some());
    assert_eq!([map.cluster_id(), empty.cluster_id()], [leader.cluster_id(); 2]);
}
