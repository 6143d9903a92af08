//! The behaviour of the calls that 0.2.0 added, on a node in this process. That includes the library's key layout, which
//! clients of two builds share.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raftmap::mapreduce::{self, Job, MapReduce, Stage, Values, Workers};
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{
    Address, Clerk, Condition, ConnectOptions, Error, Event, Keys, Limit, MemberError, MemberRole, Node,
    NodeConfig, NodeOptions, Obstacle, Reads, Repair, Scan, Transacted, Transaction, TypedError, Undone,
    admin, backup, storage,
};
use support::{DEADLINE, free_address, node_config, within_deadline};

const HOUR: Duration = Duration::from_secs(3_600);

fn options(dir: &Path, address: SocketAddr) -> NodeOptions {
    let config = NodeConfig { max_raft_state: Some(1 << 20), ..node_config(1, dir, address) };
    NodeOptions::of(config).advertise(address.into()).repair(Repair::Never).speak(2)
}

async fn start(dir: &Path) -> (Node, SocketAddr) {
    let address = free_address();
    (Node::start(options(&dir.join("node"), address)).await.unwrap(), address)
}

#[tokio::test(flavor = "multi_thread")]
async fn released_map_calls_behave_as_before() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = start(dir.path()).await;
    let clerk = node.with_deadline(DEADLINE);
    check_transactions(&clerk.within("transactions/")).await;
    check_ttls(&clerk.within("ttls/")).await;
    check_locks(&clerk.within("locks/")).await;
    check_watches(&clerk.within("watches/")).await;
    check_typed_map(&clerk.within("typed/")).await;
    assert_eq!(clerk.get("transactions/sum").await.unwrap().unwrap().value, "10");
}

async fn check_transactions(clerk: &Clerk) {
    assert_eq!(clerk.add("sum", 2).await.unwrap(), 2);
    let order = Transaction::new().when(Condition::absent("order")).put("order", "tea").add("sum", 3);
    let Transacted::Done { version, number: 5 } = clerk.commit(order.clone()).await.unwrap() else {
        panic!("not done")
    };
    assert_eq!(clerk.commit(order).await.unwrap(), Transacted::Unmet { condition: 0, current: version });
    let aborted = clerk.commit(Transaction::new().delete("sum").add("order", 1)).await;
    assert!(
        matches!(aborted, Err(Error::Undone(Undone { step: 1, why: Obstacle::NoNumber }))),
        "{aborted:?}"
    );
    let read = clerk.transact(|attempt| async move {
        let sum = attempt.get("sum").await?.unwrap().value;
        attempt.put("sum", "10");
        attempt.delete("order");
        Ok::<_, Error>(sum)
    });
    assert_eq!(read.await.unwrap(), "5");
    let (index, found) = clerk.with_reads(Reads::Own).get_many(["sum", "order"]).await.unwrap();
    assert!(index > version && clerk.seen() >= index && found[0].is_some() && found[1].is_none());
}

async fn check_ttls(clerk: &Clerk) {
    clerk.put_for("page", "cached", HOUR).await.unwrap();
    assert!(clerk.touch("page", 2 * HOUR).await.unwrap() && !clerk.touch("absent", HOUR).await.unwrap());
    assert_eq!(clerk.add_for("calls", 1, HOUR).await.unwrap(), 1);
    clerk.put("calls", "permanent").await.unwrap();
    let found = clerk.lives(["page", "calls", "absent"]).await.unwrap();
    let [Some(page), Some(calls), None] = &found[..] else { panic!("{found:?}") };
    assert!(page.left > Some(HOUR) && page.found.value == "cached" && calls.left.is_none(), "{found:?}");
}

async fn check_locks(clerk: &Clerk) {
    let (one, two) = (clerk.lease(HOUR).await.unwrap(), clerk.lease(HOUR).await.unwrap());
    let first = one.campaign("leader", "one").await.unwrap();
    assert_eq!(clerk.holder("leader").await.unwrap().unwrap().value, "one");
    assert!(two.try_lock("leader").await.unwrap().is_none());
    let (token, held) = (first.token(), first.held());
    assert_eq!(keys(clerk).await, [format!("leader/{token:016x}000")]);
    first.release().await.unwrap();
    assert!(two.lock("leader").await.unwrap().token() > token);
    assert!(matches!(clerk.commit(Transaction::new().when(held)).await, Ok(Transacted::Unmet { .. })));

    let _permits = (one.permit("pool", 2).await.unwrap(), two.permit("pool", 2).await.unwrap());
    one.release_all().await.unwrap();
    two.release_all().await.unwrap();
    assert_eq!(clerk.holder("pool").await.unwrap(), None);
}

async fn check_watches(clerk: &Clerk) {
    let mut watch = clerk.watch(Keys::prefix("service/"), None).await.unwrap();
    let mut mirror = clerk.follow(Keys::prefix("service/")).await.unwrap();
    assert!(mirror.view().is_empty());
    let registration = clerk.register("service/1", "here", HOUR).await.unwrap();
    let update = within_deadline(mirror.changed()).await.unwrap();
    assert_eq!(mirror.view().get("service/1").unwrap().value, "here");
    assert_eq!(
        within_deadline(watch.next()).await.unwrap(),
        Event::Changes { index: update.index, changes: update.changes }
    );
    registration.end().await.unwrap();
    let Event::Changes { index, changes } = within_deadline(watch.next()).await.unwrap() else {
        panic!("a gap")
    };
    assert!(changes[0].key == "service/1" && changes[0].now.is_none() && !changes[0].expired, "{changes:?}");
    mirror.reached(index).await.unwrap();
    assert!(mirror.view().is_empty());
}

async fn check_typed_map(clerk: &Clerk) {
    let map = clerk.typed::<(String, i16, Vec<u8>), Vec<u32>>("map");
    let key = ("a\0".to_owned(), -2, b"z\0".to_vec());
    map.put(&key, &vec![1, 2]).await.unwrap();
    let stored = b"map/a\0\xff\0\0\x7f\xfez\0";
    assert_eq!(clerk.get(stored).await.unwrap().unwrap().value, "[1,2]");
    assert_eq!(map.range(.., 10).await.unwrap(), [(key.clone(), vec![1, 2])]);
    assert_eq!(map.follow().await.unwrap().get(&key).unwrap(), Some(vec![1, 2]));
    clerk.put(stored, "not JSON").await.unwrap();
    assert!(matches!(map.get(&key).await, Err(TypedError::Value { .. })));
}

async fn keys(clerk: &Clerk) -> Vec<String> {
    let page = clerk.scan(Scan::prefix("")).await.unwrap();
    page.pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_inspected_backed_up_and_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (node, address) = start(dir.path()).await;
    let (usual, name) = (ConnectOptions::default(), address.to_string().parse::<Address>().unwrap());
    let clerk = Clerk::connect_by_name(std::slice::from_ref(&name), &usual).unwrap().with_deadline(DEADLINE);
    assert_eq!(clerk.add("sum", 7).await.unwrap(), 7);
    assert_eq!(clerk.put("", "").await.unwrap_err().limit(), Some(Limit::KeyEmpty));
    let members = clerk.members().await.unwrap();
    let member = members.get(1).unwrap();
    assert_eq!((members.voters(), member.role, &member.address), (1, MemberRole::Voter, &Some(name)));
    assert!(matches!(node.with_deadline(DEADLINE).remove_member(1).await, Err(MemberError::LastVoter)));
    let about = admin::about(address, &usual, DEADLINE).await.unwrap();
    assert_eq!((Some(about.disk), about.limits), (member.disk, clerk.limits().await.ok()));
    assert!(admin::figures(address, &usual, DEADLINE).await.unwrap().counters["node_writes"] > 0);

    let file = dir.path().join("map.backup");
    let taken = backup::create(&[address], &usual, DEADLINE, &file, |_| {}).await.unwrap();
    assert_eq!((taken.pairs, backup::check(&file).unwrap()), (1, taken));
    assert_eq!(backup::Contents::open(&file).unwrap().scan(&Scan::prefix("")).pairs[0].value, "7");
    node.shutdown().await.unwrap();
    let again = options(&dir.path().join("restored"), free_address());
    let restored = restore::look(&[file]).unwrap().restore(&again, AcceptLostWrites).unwrap();
    assert_eq!((restored.era, restored.pairs), (1, 1));
    assert_eq!(Node::start(again).await.unwrap().with_deadline(DEADLINE).add("sum", 1).await.unwrap(), 8);
}

struct CountWords;

impl MapReduce for CountWords {
    fn map(&self, _file: &str, content: &[u8], emit: &mut dyn FnMut(&[u8], &[u8])) {
        content.split(|byte| *byte == b' ').for_each(|word| emit(word, b""));
    }

    fn reduce(&self, _key: &[u8], values: Values<'_>) -> Vec<u8> {
        values.count().to_string().into_bytes()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_is_mapped_and_reduced() {
    let dir = tempfile::tempdir().unwrap();
    let (node, _) = start(dir.path()).await;
    std::fs::write(dir.path().join("words"), "b a b").unwrap();
    let mut job = Job::new([dir.path().join("words")], dir.path().join("out"));
    (job.reducers, job.patience) = (1, HOUR);
    let progress =
        mapreduce::run(&node.with_deadline(DEADLINE), &job, CountWords, &Workers::default()).await.unwrap();
    assert_eq!((progress.name.as_str(), progress.stage, progress.maps.done), ("out", Stage::Done, 1));
    assert_eq!(std::fs::read_to_string(dir.path().join("out/mr-out-0")).unwrap(), "a\t1\nb\t2\n");
}

#[test]
fn released_constants_keep_their_values() {
    assert_eq!((mapreduce::FOLDER, mapreduce::NODE, mapreduce::TRIES), (".raftmap", "node", 3));
    assert_eq!((storage::DAMAGED, storage::fs::LOCK), ("damaged", "LOCK"));
    assert_eq!((storage::boots::LOST, storage::snapshot::ROSTER_MAX), (1 << 32, 32 << 10));
    assert_eq!((storage::types::FRAME_HEADER, storage::types::FRAME_ALIGN), (40, 8));
    assert_eq!((Reads::default(), Repair::default()), (Reads::Newest, Repair::Auto));
}
