//! The library, as the README, the manual and the examples use it.

use std::time::Duration;

use raftmap::blocking::{self, Map};
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::results::{Compared, Event, Scan};
use raftmap::settings::Reads;
use raftmap::typed::TypedError;
use raftmap::{
    Attempt, Clerk, Condition, ConnectOptions, Error, Keys, Node, NodeConfig, NodeOptions, OpenOptions,
    Transacted, Transaction,
};
use support::{DEADLINE, free_address};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn the_basic_calls() -> Outcome {
    let map = Map::temporary()?;
    let version = map.put("user/ada", "admin")?;
    assert!(matches!(map.compare_and_put("user/ada", version, "owner")?, Compared::Swapped { .. }));
    map.put_many([("user/bob", "guest")])?;
    map.resolving(DEADLINE).append("user/bob", "!")?;
    assert!(map.get("user/ada")?.is_some_and(|found| found.value == "owner" && found.version > version));
    assert_eq!(map.get_many(["user/bob", "absent"])?.1[0].as_ref().ok_or("absent")?.value, "guest!");
    assert_eq!(map.range(Keys::prefix("user/")).next().ok_or("empty")??.key, "user/ada");
    assert_eq!(map.range_back(Keys::range("a".."z")).next().ok_or("empty")??.key, "user/bob");
    assert_eq!((map.count(Keys::all())?, map.len()?, map.add("runs", 1)?), (2, 2, 1));

    assert!(map.push("queue/", "job")?.starts_with(b"queue/"));
    assert_eq!(map.load((0..5).map(|number| (format!("row/{number}"), "new")))?, 5);
    assert_eq!((map.delete("runs")?, map.delete_all(Keys::prefix("row/"))?), (true, 5));
    assert_eq!(map.within("user/").get("ada")?.ok_or("absent")?.value, "owner");

    map.put_for("session/7", "ada", HOUR)?;
    assert_eq!((map.touch("session/7", HOUR)?, map.add_for("requests/ada", 1, HOUR)?), (true, 1));
    assert!(map.get_with_ttl(["session/7"])?[0].as_ref().ok_or("absent")?.left.is_some());

    let scan = Scan::prefix("user/");
    let page = map.scan(scan.clone())?;
    assert!(page.pairs.len() == 2 && scan.next(&page).is_none() && map.get_stale("user/ada")?.is_some());

    let refusal = map.put("large", vec![0; 2 << 20]).unwrap_err();
    assert!(matches!(refusal, Error::TooLarge { .. }) && !refusal.is_retryable() && !refusal.is_in_doubt());
    match map.append("journal", "one line\n") {
        Err(Error::Unknown(pending)) => map.resolve(pending, DEADLINE)?.append()?,
        result => result?,
    };
    Ok(map.compact()?)
}

#[test]
fn transactions_snapshots_and_typed_maps() -> Outcome {
    let map = Map::temporary()?;
    let order = Transaction::new().when(Condition::absent("order/1")).put("order/1", "tea").add("orders", 1);
    map.apply(order.clone())?;
    assert!(matches!(map.apply(order.clone()), Err(Error::Unmet { .. })));
    assert!(matches!(map.commit(order)?, Transacted::Unmet { .. }));
    assert!(matches!(map.apply(Transaction::new().add("order/1", 1)), Err(Error::Undone { .. })));

    let snapshot = map.snapshot()?;
    assert!(map.put("order/1", "coffee")? > snapshot.index());
    assert_eq!(snapshot.get("order/1")?.ok_or("absent")?.value, "tea");

    let orders: blocking::TypedMap<(u64, u32), String> = map.typed("orders");
    let stock = map.typed::<String, i64>("stock");
    let tea = String::from("tea");
    let order = Transaction::new().when_absent(&orders, &(7, 1)).put_in(&orders, &(7, 1), &tea)?;
    map.apply(order.add_in(&stock, &tea, -1))?;
    assert_eq!(orders.within(&7).range(.., 100)?, [(1, tea.clone())]);

    map.transact(|t: &blocking::Attempt| {
        let left = stock.during(t).get(&tea)?.unwrap_or(0);
        stock.during(t).put(&tea, &(left + 10))?;
        orders.during(t).delete(&(7, 1));
        Ok::<_, TypedError>(())
    })?;
    let now: blocking::TypedSnapshot<String, i64> = stock.snapshot()?;
    assert_eq!(
        (now.get(&tea)?, now.count(..)?, orders.at(&map.snapshot()?).range(..).count()),
        (Some(9), 1, 0)
    );
    Ok(())
}

#[test]
fn a_typed_map_is_copied_to_another_type_and_refuses_the_wrong_one() -> Outcome {
    let map = Map::temporary()?;
    let old = map.typed::<u32, String>("emails");
    old.put(&7, &"ada@example.org".into())?;
    assert!(matches!(map.typed::<u64, String>("emails").get(&7), Err(TypedError::KeyType { .. })));

    let new = map.typed::<(u64, u32), Vec<String>>("emails-2");
    for pair in old.pairs(..) {
        let (id, email) = pair?;
        new.put(&(u64::from(id), 1), &vec![email])?;
    }
    old.delete_all(..)?;
    assert_eq!(new.within(&7).pairs(..).next().ok_or("empty")??, (1, vec!["ada@example.org".to_owned()]));
    Ok(())
}

#[test]
fn work_queues() -> Outcome {
    let map = Map::temporary()?;
    let orders = map.queue("orders").with_attempts(2).with_ttl(HOUR);
    orders.push("tea")?;
    orders.push_after("later", HOUR)?;
    orders.take()?.retry()?;
    drop(orders.take_timeout(DEADLINE)?);
    let counts = orders.counts()?;
    assert_eq!((counts.waiting, counts.running, counts.failed), (1, 0, 1));

    let failed = orders.failed(10)?;
    assert!(failed[0].push_again()? && !failed[0].discard()?);
    let job = orders.take()?;
    match job.done_with(Transaction::new().add(job.value(), 1)) {
        Err(Error::JobLost) => panic!("lost"),
        result => result?,
    };
    assert_eq!(map.get("tea")?.ok_or("absent")?.value, "1");

    let sums = map.queue("sums").typed::<Vec<u32>>();
    map.apply(Transaction::new().push_job(&sums, &vec![1, 2])?)?;
    sums.push(&vec![3])?;
    sums.take()?.retry_after(HOUR)?;
    let job = sums.take()?;
    assert_eq!(job.value(), &[3]);
    Ok(job.done()?)
}

#[test]
fn a_watch_goes_on_from_a_snapshot() -> Outcome {
    let map = Map::temporary()?;
    let snapshot = map.snapshot()?;
    let watch = map.watch(Keys::prefix("order/"), Some(snapshot.index()))?;
    assert_eq!(snapshot.range(Keys::prefix("order/")).count(), 0);

    let registration = map.register("order/1", "tea", HOUR)?;
    registration.set_value("milk")?;
    let mut values = Vec::new();
    for event in watch.take(2) {
        let Event::Changes { changes, .. } = event? else { break };
        values.extend(changes.into_iter().filter_map(|change| Some(change.now?.value)));
    }
    assert_eq!(values, ["tea", "milk"]);
    Ok(())
}

#[test]
fn locks_and_mirrors_without_async() -> Outcome {
    let map = Map::temporary()?;
    let lease = map.lease(HOUR)?;
    let lock: blocking::Lock = lease.lock("jobs/report")?;
    map.apply(Transaction::new().when(lock.held()).put("report", "done"))?;
    assert!(lock.is_held() && lock.token() > 0 && map.lease(HOUR)?.try_lock("jobs/report")?.is_none());
    lock.release()?;
    assert!(lease.lock_timeout("jobs/report", DEADLINE)?.is_some());

    let _held =
        (lease.permit("uploads", 5)?, lease.campaign("primary", "here")?, lease.claim("shards/7", "a")?);
    assert_eq!(map.holder("primary")?.ok_or("nobody")?.value, "here");
    map.observe("primary")?;
    lease.release_all()?;
    assert_eq!(map.holder("primary")?, None);

    let config = map.mirror(Keys::prefix("config/"))?;
    config.reached(map.put("config/level", "debug")?)?;
    assert_eq!(config.view()?.get("config/level").ok_or("absent")?.value, "debug");
    let _: Duration = config.age();
    Ok(())
}

#[tokio::test]
async fn the_async_calls() -> Outcome {
    let dir = tempfile::tempdir()?;
    let node = Node::open(dir.path()).await?;
    let map: Clerk = node.clerk().with_deadline(DEADLINE);
    let mut watch = map.watch(Keys::prefix("paper"), None).await?;
    let mut web = map.mirror(Keys::prefix("web/")).await?;

    map.put("draft", "text").await?;
    map.transact(async |t: Attempt| {
        if let Some(draft) = t.get("draft").await? {
            t.put("paper", draft.value);
            t.delete("draft");
            t.add("visits", 1);
        }
        Ok::<_, Error>(())
    })
    .await?;
    match watch.next().await? {
        Event::Changes { index, changes } => {
            assert!(index > 0 && changes[0].key == "paper")
        }
        Event::Gap { .. } => panic!("a gap"),
    }

    let _here: raftmap::results::Registration = map.register("web/a", "here", HOUR).await?;
    let change = web.changed().await?.changes.remove(0);
    assert!(change.key == "web/a" && change.before.is_none() && change.now.is_some());
    assert!(web.view()?.iter().count() == 1 && web.view()?.index() > 0);

    for reads in [Reads::Newest, Reads::Within(HOUR), Reads::Own, Reads::Any] {
        let nearby = map.with_reads(reads);
        nearby.saw(map.seen());
        assert!(nearby.get("paper").await?.is_some());
    }

    let lease = map.lease(HOUR).await?;
    let lock = lease.lock("job").await?;
    map.delete_all(Keys::all()).await?;
    support::expire_locks(&map).await;
    support::within_deadline(lock.lost()).await;

    map.set_quota(Some(1)).await?;
    assert_eq!(map.quota().await?.set, Some(1));
    assert!(matches!(map.put("more", "than that").await, Err(Error::QuotaExceeded { .. })));
    node.compact().await?;
    Ok(node.shutdown().await?)
}

#[test]
fn a_private_map_is_shared_backed_up_and_restored() -> Outcome {
    let folder = tempfile::tempdir()?;
    let [dir, backup, restored] = ["map", "map.backup", "restored"].map(|name| folder.path().join(name));
    let options = OpenOptions::new().memory(256 << 20).max_raft_state(16 << 20).lock_timeout(DEADLINE);
    let host = Map::open_with(&dir, options.shared())?;
    let guest = Map::open_with(&dir, OpenOptions::new().guest())?;
    assert_eq!((host.add("requests", 1)?, guest.add("requests", 1)?), (1, 2));
    assert_eq!(Map::open_with(&dir, OpenOptions::new().shared().read_only())?.len()?, 1);
    guest.backup(&backup)?;
    guest.close()?;
    host.close()?;

    let found = restore::look(&[dir, backup])?;
    assert_eq!((found.pairs(), found.missing()), (1, None));
    assert_eq!(found.losses().count(), 0);
    found.restore_alone(&restored, AcceptLostWrites)?;
    assert_eq!(Map::open(&restored)?.add("requests", 1)?, 3);
    Ok(())
}

#[test]
fn a_private_map_grows_into_a_cluster_that_a_client_reaches() -> Outcome {
    let folder = tempfile::tempdir()?;
    let [dir, other_dir, secret] = ["1", "2", "secret"].map(|name| folder.path().join(name));
    Map::open(&dir)?.put("greeting", "hello")?;
    let [dir_text, secret_text] = [&dir, &secret].map(|path| path.to_str().unwrap());
    support::run(&["cert", "new-cluster", "--for-dir", dir_text, "--out", secret_text]).expect_code(0);

    let addresses = [free_address(), free_address()].map(|address| address.to_string());
    let members = [(1, addresses[0].as_str()), (2, addresses[1].as_str())];
    let first = Map::start_member(&dir, 1, members, &secret)?.with_deadline(DEADLINE);
    let second = Map::start(NodeOptions::for_member(&other_dir, 2, members, &secret)?)?;
    first.wait_voter(2, DEADLINE)?;
    second.wait_serving(DEADLINE)?;

    let client = Map::connect(&[addresses[1].parse()?], &ConnectOptions { identity: Some(secret) })?;
    assert_eq!(client.with_deadline(DEADLINE).get("greeting")?.ok_or("lost")?.value, "hello");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_member_is_initialised_monitored_and_reached_by_other_clients() -> Outcome {
    let folder = tempfile::tempdir()?;
    let secret = folder.path().join("secret");
    support::run(&["cert", "new-cluster", "--out", secret.to_str().unwrap()]).expect_code(0);
    let address = free_address();
    let members = [(1, address.to_string())];
    let options = NodeOptions::for_member(folder.path().join("1"), 1, members, &secret)?;
    let node = Node::start(options.listen(address).memory(64 << 20).shared()).await?;
    node.init_cluster(DEADLINE).await?;
    node.wait_serving(DEADLINE).await?;
    node.wait_ready(DEADLINE).await?;

    let map = node.with_deadline(DEADLINE);
    map.remove_member(3).await?;
    map.allow_member(3).await?;
    assert_eq!(map.transfer_leadership(Some(1)).await?, 1);
    let _ = (node.monitor().readiness().await, node.monitor().cluster_readiness().await);
    assert!(node.monitor().metrics_text().await?.contains("raftmap_voters 1\n"));

    let http = raftmap::http::listen("127.0.0.1:0".parse()?).await?;
    http.show(Some(node.monitor()));
    let _redis = raftmap::redis::listen(&node, &raftmap::redis::Options::new("127.0.0.1:0".parse()?)).await?;

    let options = ConnectOptions { identity: Some(secret) };
    Clerk::connect(&[address], &options)?.with_deadline(DEADLINE).put("greeting", "hello").await?;
    let by_name = Clerk::connect_by_name(&[address.to_string().parse()?], &options)?;
    assert_eq!(by_name.with_deadline(DEADLINE).len().await?, 1);
    Ok(node.shutdown().await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_survives_the_crash_of_its_leader() -> Outcome {
    let dir = tempfile::tempdir()?;
    let mut nodes = raftmap::local_cluster(3, dir.path()).await?;
    let map = nodes[0].with_deadline(DEADLINE);
    map.put("greeting", "hello").await?;

    let leader = nodes.remove(map.members().await?.leader.ok_or("no leader")? as usize - 1);
    let options = leader.options().ok_or("no member")?;
    leader.crash();
    assert_eq!(nodes[0].with_deadline(DEADLINE).get("greeting").await?.ok_or("lost")?.value, "hello");
    Ok(Node::start(options).await?.wait_ready(DEADLINE).await?)
}

#[allow(dead_code, unused_imports, reason = "these names only have to compile")]
async fn other_names(
    node: &Node,
    config: NodeConfig,
    error: Error,
    _: raftmap::errors::LoadError,
) -> Outcome {
    use raftmap::cluster::authority_for;
    use raftmap::net::relay;
    use raftmap::typed::TypedMap;
    use raftmap::{ConnectOptions, mapreduce};

    let _ = (
        config.max_raft_state,
        ConnectOptions::default(),
        matches!(Condition::absent(""), Condition::Count { .. }),
    );
    let _: Option<blocking::Node> = blocking::local_cluster(3, "")?[0].node();
    match error {
        Error::Unknown(pending) => _ = pending.resolve(DEADLINE).await?,
        Error::Busy { .. }
        | Error::ClusterChanged
        | Error::Contended
        | Error::Damaged { .. }
        | Error::Forked
        | Error::HistoryLost { .. }
        | Error::NoSpace
        | Error::NodeFailed { .. }
        | Error::NotReady { .. }
        | Error::PermissionDenied { .. }
        | Error::SessionExpired
        | Error::SnapshotExpired
        | Error::Unfinished { .. } => {}
        _ => {}
    }
    match node.stop_reason().await {
        Some(reason) if !reason.is_restartable() => Err(reason.into()),
        _ => Ok(()),
    }
}
