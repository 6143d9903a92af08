//! No function and no option panics at the longest or the shortest duration, or takes the longest for a short one.

use std::any::Any;
use std::io::{Read, Write};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::mapreduce::{self, Job, MapReduce, Values, Workers};
use raftmap::settings::{Reads, Timing};
use raftmap::{
    Clerk, ConnectOptions, Error, Keys, Node, NodeConfig, NodeOptions, Transaction, admin, backup, net, redis,
};
use support::{DEADLINE, Member, TIMING, eventually, free_address, node_config, pause, within_deadline};

use crate::deadlines::start_write_that_times_out;

/// Beside the two ends, the values at which seconds or milliseconds no longer fit into 64 bits.
const EXTREME_DURATIONS: [Duration; 5] = [
    Duration::MAX,
    Duration::from_secs(i64::MAX as u64),
    Duration::from_millis(u64::MAX),
    Duration::from_secs(u64::MAX / 1_000 + 1),
    Duration::ZERO,
];

/// How often a call may lose its connection. Some calls have only one, which a machine that stands still loses.
const LOST_CONNECTIONS_MAX: usize = 2;

/// Runs calls that must succeed if they have a long time, and must end if they have none.
macro_rules! check {
    ($time:expr; $($call:expr,)*) => {$(
        for losses in 0.. {
            let Err(error) = within_deadline(Box::pin($call)).await.map(drop) else { break };
            if $time.is_zero() {
                break;
            }
            let may_repeat = has_lost_connection(&error) && losses < LOST_CONNECTIONS_MAX;
            assert!(may_repeat, "{} in {:?}: {}", stringify!($call), $time, raftmap::chain(&error));
        }
    )*};
}

fn has_lost_connection(error: &dyn Any) -> bool {
    let cause = match (error.downcast_ref(), error.downcast_ref()) {
        (Some(backup::BackupError::Cluster(cause)), _) | (_, Some(cause)) => cause,
        _ => return false,
    };
    matches!(cause, Error::Unreachable { .. })
}

async fn check_deadlines(map: &Clerk, time: Duration) {
    let (timed, all) = (map.with_deadline(time), || Keys::prefix("k"));
    let (resolving, within) = (map.resolving(time), map.with_reads(Reads::Within(time)));
    check! { time;
        timed.put("key", "value"),
        timed.put_many([("k1", ""), ("k2", "")]),
        timed.get("key"),
        timed.get_stale("key"),
        timed.count(all()),
        timed.delete_all(Keys::prefix("k1")),
        timed.transact(async |t| t.get("sum").await.map(|_| t.add("sum", 1))),
        timed.watch(all(), None),
        async { timed.mirror(all()).await?.reached(map.put("k3", "").await?).await },
        async { timed.lease(DEADLINE).await?.try_lock("lock").await },
        timed.members(),
        timed.limits(),
        map.wait_voter(1, time),
        timed.quota(),
        timed.set_quota(None),
        timed.allow_member(9),
        timed.close_session(),
        resolving.put("key", "value"),
        within.get("key"),
        within.get("key"),
        async { start_write_that_times_out(map).await.resolve(time).await },
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_deadlines_and_timeouts_cause_no_panic() {
    let (dir, address, options) = (tempfile::tempdir().unwrap(), free_address(), ConnectOptions::default());
    let private = Node::open(dir.path().join("private")).await.unwrap();
    let member = Member::start(node_config(1, dir.path().join("member"), address)).await;
    let remote = Clerk::connect(&[address], &options).unwrap().with_deadline(DEADLINE);
    let (file, servers, members) = (dir.path().join("backup"), [address], [(1, address.into())]);
    for time in EXTREME_DURATIONS {
        check_deadlines(&private, time).await;
        check_deadlines(&remote, time).await;
        check! { time;
            private.wait_ready(time),
            member.node.wait_ready(time),
            admin::status(address, &options, time),
            admin::metrics(address, &options, time),
            admin::members(address, &options, time),
            admin::node_info(address, &options, time),
            admin::cluster_info(address, &options, time),
            admin::report(address, &options, time),
            admin::readiness(address, &options, time),
            admin::digest(address, &options, time),
            admin::init(&members, &options, time),
            backup::create(&servers, &options, time, &file, |_| {}),
            async { net::BoundPort::bind(([127, 0, 0, 1], 0).into(), &net::TransportLimits::default(), time).await },
        }
    }
}

#[tokio::test]
async fn extreme_ttls_expire_immediately_or_last_for_decades() {
    let dir = tempfile::tempdir().unwrap();
    let map = Node::open(dir.path()).await.unwrap();
    for ttl in EXTREME_DURATIONS {
        map.delete_all(Keys::prefix("")).await.unwrap();
        map.put_for("put", "", ttl).await.unwrap();
        map.add_for("add", 1, ttl).await.unwrap();
        map.apply(Transaction::new().put("touch", "").touch("touch", ttl).push_for("new/", "", ttl))
            .await
            .unwrap();
        map.put_for("short", "", Duration::from_millis(1)).await.unwrap();
        eventually("an expiry", async || map.get("short").await.unwrap().is_none()).await;
        assert_eq!(map.len().await.unwrap(), if ttl.is_zero() { 0 } else { 4 }, "{ttl:?}");
        for found in map.get_with_ttl(["put", "add", "touch"]).await.unwrap().into_iter().flatten() {
            assert!(found.left.unwrap().as_secs() > u32::MAX.into(), "{ttl:?}");
        }
        assert!(matches!(map.lease(ttl).await, Err(Error::TooLarge(_))));
        assert!(matches!(map.register("key", "", ttl).await, Err(Error::TooLarge(_))));
    }
}

#[test]
fn blocking_waits_accept_extreme_timeouts() {
    let dir = tempfile::tempdir().unwrap();
    let map = Map::open(dir.path()).unwrap();
    let lease = map.lease(DEADLINE).unwrap();
    for time in EXTREME_DURATIONS {
        let (mut watch, mut mirror) =
            (map.watch(Keys::prefix("k"), None).unwrap(), map.mirror(Keys::prefix("k")).unwrap());
        let mut election = map.observe("lock").unwrap();
        map.put("key", "").unwrap();
        let lock = lease.lock_timeout("lock", time).unwrap();
        let came = [
            lock.is_some(),
            election.changed_timeout(time).unwrap(),
            watch.next_timeout(time).unwrap().is_some(),
            mirror.next_timeout(time).unwrap().is_some(),
        ];
        assert!(came == [true; 4] || time.is_zero(), "{came:?} in {time:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_durations_in_node_options_cause_no_panic() {
    for time in EXTREME_DURATIONS {
        let dir = tempfile::tempdir().unwrap();
        let config = |name: &str| node_config(1, dir.path().join(name), free_address());
        let timed = |name, timing| NodeOptions::from(NodeConfig { timing, ..config(name) });
        let options = raftmap::OpenOptions::new().lock_timeout(time);
        Node::open_with(dir.path().join("lock"), options).await.unwrap().shutdown().await.unwrap();
        let (half, eighth) = (time / 2, time / 8);
        for (options, may_be_refused) in [
            (NodeOptions::from(config("wait")).startup_wait(time), false),
            (NodeOptions::from(config("unit")).wait_unit(time), false),
            (timed("max", Timing { election_max: time, ..TIMING }), time.is_zero()),
            (timed("min", Timing { election_min: half, election_max: time, ..TIMING }), time.is_zero()),
            (timed("beat", Timing { heartbeat: eighth, election_min: half, election_max: time }), true),
            (timed("all", Timing { heartbeat: time, election_min: time, election_max: time }), true),
        ] {
            let what = format!("{options:?}");
            match Node::start(options.standalone()).await {
                Ok(node) => {
                    node.with_deadline(DEADLINE).put("key", "").await.expect(&what);
                    // Some ticks.
                    pause(Duration::from_millis(30)).await;
                    node.shutdown().await.expect(&what);
                }
                Err(error) => {
                    assert!(may_be_refused && !error.to_string().contains("panic"), "{what}: {error}")
                }
            }
        }
    }
}

struct NoOpProgram;

impl MapReduce for NoOpProgram {
    fn map(&self, _: &str, _: &[u8], _: &mut dyn FnMut(&[u8], &[u8])) {}

    fn reduce(&self, _: &[u8], _: Values<'_>) -> Vec<u8> {
        Vec::new()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_durations_in_mapreduce_and_redis_options_cause_no_panic() {
    let dir = tempfile::tempdir().unwrap();
    let (map, text) = (Node::open(dir.path().join("map")).await.unwrap(), dir.path().join("text"));
    std::fs::write(&text, "a").unwrap();
    for (number, time) in EXTREME_DURATIONS.into_iter().enumerate() {
        let (mut job, workers) = (Job::new([&text], dir.path().join(number.to_string())), Workers::default());
        (job.patience, job.reducers) = (time, 1);
        check! { time; mapreduce::run(&map, &job, NoOpProgram, &workers), }

        let mut options = redis::Options::new(([127, 0, 0, 1], 0).into());
        options.deadline = time;
        let listener = redis::listen(&map, &options).await.unwrap();
        let mut connection = std::net::TcpStream::connect(listener.address()).unwrap();
        connection.set_read_timeout(Some(DEADLINE)).unwrap();
        connection.write_all(b"EVAL \"return redis.call('SET', 'key', 'value')\" 0\r\n").unwrap();
        let mut reply = [0];
        connection.read_exact(&mut reply).unwrap();
        assert!(&reply == b"+" || time.is_zero(), "{time:?}");
    }
}
