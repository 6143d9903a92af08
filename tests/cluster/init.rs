//! `admin::init`, on nodes that were started with `join`.

use std::path::Path;
use std::time::Duration;

use raftmap::admin::{self, InitError, Initialized};
use raftmap::cluster::BootstrapState;
use raftmap::{Address, ConnectOptions, NodeOptions};
use support::{DEADLINE, Member, eventually, free_address, node_config};

fn free_member_list(count: u64) -> Vec<(u64, Address)> {
    (1..=count).map(|id| (id, free_address().into())).collect()
}

async fn start(dir: &Path, id: u64, members: &[(u64, Address)]) -> Member {
    let listen = members[id as usize - 1].1.socket().unwrap();
    let options = NodeOptions::of(node_config(id, dir.join(id.to_string()), listen));
    Member::start(options.join(members.iter().map(|(_, address)| address.clone()))).await
}

async fn init(members: &[(u64, Address)], timeout: Duration) -> Result<Initialized, InitError> {
    admin::init(members, &ConnectOptions::default(), timeout).await
}

async fn bootstrap_state((_, address): &(u64, Address)) -> BootstrapState {
    admin::cluster_info(address.socket().unwrap(), &ConnectOptions::default(), DEADLINE).await.unwrap().state
}

async fn cluster_version(member: &Member) -> u64 {
    member.node.metrics().await.unwrap().counters["raft_cluster_version"]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_needs_every_node_under_its_id_and_is_safe_to_race_and_repeat() {
    let (dir, members) = (tempfile::tempdir().unwrap(), free_member_list(3));
    let (one, _two) = (start(dir.path(), 1, &members).await, start(dir.path(), 2, &members).await);
    let early = init(&members, Duration::from_millis(700)).await;
    assert!(matches!(early, Err(InitError::NotReady(_))), "{early:?}");
    let swapped = init(&[(1, members[1].1.clone()), (2, members[0].1.clone())], DEADLINE).await;
    assert!(matches!(swapped, Err(InitError::Refused(_))), "{swapped:?}");
    assert_eq!(
        [bootstrap_state(&members[0]).await, bootstrap_state(&members[1]).await],
        [BootstrapState::AwaitsInit; 2]
    );

    let three = start(dir.path(), 3, &members).await;
    let (first, second) = tokio::join!(init(&members, DEADLINE), init(&members, DEADLINE));
    let (first, second) = (first.unwrap(), second.unwrap());
    assert!(
        first.cluster_id == second.cluster_id && !(first.created && second.created),
        "{first:?} {second:?}"
    );
    assert_eq!(one.members().await.map(|members| (members.voters(), members.level)).unwrap(), (3, 2));
    three.put("color", "green").await.unwrap();
    assert_eq!(cluster_version(&one).await, 8);
    let again = init(&members, DEADLINE).await.unwrap();
    assert_eq!((again.cluster_id, again.created), (first.cluster_id, false));
    assert_eq!(one.get("color").await.unwrap().unwrap().value, "green");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_init_is_finished_by_the_nodes() {
    let (dir, members) = (tempfile::tempdir().unwrap(), free_member_list(2));
    let nodes = [start(dir.path(), 1, &members).await, start(dir.path(), 2, &members).await];
    let has_begun = eventually("the bootstrap", async || {
        bootstrap_state(&members[0]).await != BootstrapState::AwaitsInit
    });
    tokio::select! {
        ended = init(&members, DEADLINE) => assert!(ended.is_ok(), "{ended:?}"),
        () = has_begun => {}
    }
    nodes[1].wait_ready().await;
    nodes[1].put("color", "green").await.unwrap();
    assert_eq!(nodes[0].members().await.unwrap().voters(), 2);
    assert!(!init(&members, DEADLINE).await.unwrap().created);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_refuses_a_duplicate_advertised_address_and_the_nodes_report_that_they_wait_for_init() {
    let (dir, members) = (tempfile::tempdir().unwrap(), free_member_list(2));
    let one = start(dir.path(), 1, &members).await;
    let config = node_config(2, dir.path().join("2"), members[1].1.socket().unwrap());
    let options = NodeOptions::of(config).join(members.iter().map(|(_, address)| address.clone()));
    let _two = Member::start(options.advertise(members[0].1.clone())).await;
    let refusal = init(&members, DEADLINE).await.unwrap_err().to_string();
    let expected = format!("refused: node 2 advertises {}, but node 1 answers there", members[0].1);
    assert!(refusal.contains(&expected), "{refusal}");

    let why_not_ready = async || match one.node.wait_ready(Duration::from_millis(50)).await {
        Err(raftmap::Error::NotReady { why, .. }) => Ok(why),
        other => Err(other),
    };
    assert!(eventually("the reason", why_not_ready).await.contains("init"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_refuses_a_member_list_that_omits_another_waiting_node() {
    let (dir, members) = (tempfile::tempdir().unwrap(), free_member_list(2));
    let _two = start(dir.path(), 2, &members).await;
    let (options, has_waited) = (ConnectOptions::default(), tokio::sync::Notify::new());
    let progress = |why: &str| {
        if why.contains("nobody answers at") {
            has_waited.notify_one();
        }
    };
    tokio::select! {
        ended = admin::init_with_progress(&members[1..], &options, DEADLINE, progress) => panic!("{ended:?}"),
        () = has_waited.notified() => {}
    }

    let _one = start(dir.path(), 1, &members).await;
    let refusal = init(&members[1..], DEADLINE).await.unwrap_err().to_string();
    assert!(refusal.contains("waits for init too"), "{refusal}");
}

#[tokio::test]
async fn init_refuses_an_inconsistent_member_list_immediately() {
    let check = async |members: &[(u64, Address)], expected: &str| match init(members, DEADLINE).await {
        Err(InitError::Members(why)) => assert!(why.contains(expected), "{why}"),
        other => panic!("{other:?}"),
    };
    let at = free_member_list(1).remove(0).1;
    check(&[], "0 members are listed").await;
    check(&Vec::from_iter((1..=100).map(|id| (id, at.clone()))), "100 members are listed").await;
    check(&[(0, at.clone())], "node ids begin at 1").await;
    check(&[(1, at.clone()), (1, at.clone())], "listed twice").await;
    check(&[(1, at.clone()), (2, at)], "the same address").await;
}
