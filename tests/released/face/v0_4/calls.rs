//! The behaviour of the calls that 0.4.0 added, on nodes in this process.

use std::path::Path;
use std::time::Duration;

use raftmap::blocking::{self, Map};
use raftmap::cluster::QuotaSource;
use raftmap::errors::StartError;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::results::Event;
use raftmap::{Error, Keys, Node, NodeOptions, OpenOptions};
use support::{DEADLINE, free_address, node_config, noise, within_deadline};

const HOUR: Duration = Duration::from_secs(3_600);

fn open(dir: &Path, options: OpenOptions) -> raftmap::Result<Map> {
    Ok(Map::open_with(dir, options)?.with_deadline(DEADLINE))
}

#[test]
fn a_private_map_is_loaded_past_its_memory_backed_up_and_restored() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name);
    let map = open(&path("map"), OpenOptions::new().memory(1 << 20).max_raft_state(8 << 20)).unwrap();
    let node = map.node().unwrap();
    assert_eq!(node.metrics().unwrap().tables(), None);
    assert_eq!(
        map.load((0..8_u8).map(|number| (format!("row/{number}"), noise(number, 32 << 10)))).unwrap(),
        8
    );
    map.compact().unwrap();
    let metrics = node.metrics().unwrap();
    assert!(metrics.tables().unwrap().bytes > 8 * (32 << 10));
    assert_eq!(metrics.memory().limit_bytes, Some(1 << 20));
    assert!(matches!(map.quota().unwrap().set_by, Some(QuotaSource::Disk { id: None, .. })));
    assert_eq!(map.range_back(Keys::prefix("row/")).next().unwrap().unwrap().key, "row/7");

    assert_eq!(map.backup(path("backup")).unwrap().pairs, 8);
    restore::look(&[path("backup")]).unwrap().restore_alone(path("copy"), AcceptLostWrites).unwrap();
    let copy = open(&path("copy"), OpenOptions::new()).unwrap();
    assert_eq!(copy.get("row/7").unwrap().unwrap().value, noise(7_u8, 32 << 10));
}

#[test]
fn a_crashed_private_map_is_opened_read_only() {
    let dir = tempfile::tempdir().unwrap();
    let read_only = || OpenOptions::new().read_only();
    assert!(matches!(Map::open_with(dir.path(), read_only()), Err(StartError::NoMap { .. })));
    let map = open(dir.path(), OpenOptions::new()).unwrap();
    assert!(open(dir.path(), OpenOptions::new().lock_timeout(Duration::ZERO)).is_err());
    let first = map.push("jobs/", "wash").unwrap();
    assert!(map.push("jobs/", "dry").unwrap() > first);
    let rows = [Ok(("loaded", "yes")), Err(std::io::Error::other("unreadable")), Ok(("later", "no"))];
    assert_eq!(map.load(rows).unwrap_err().stored, 1);
    map.crash();

    let map = open(dir.path(), read_only()).unwrap();
    assert_eq!(map.count(Keys::all()).unwrap(), 3);
    assert!(matches!(map.put("color", "red"), Err(Error::ReadOnly)));
}

#[tokio::test(flavor = "multi_thread")]
async fn claims_change_their_value_locks_time_out_and_watches_drain() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open_with(dir.path(), OpenOptions::new()).await.unwrap();
    let clerk = node.with_deadline(DEADLINE);
    let lease = clerk.lease(HOUR).await.unwrap();
    let mut claim = lease.claim("shard", "loading").await.unwrap().unwrap();
    let mut watch = clerk.watch(Keys::prefix("shard"), Some(claim.token())).await.unwrap();
    claim.set_value("serving").await.unwrap();
    let event = within_deadline(watch.next_until(claim.token())).await.unwrap();
    assert!(matches!(event, Some(Event::Changes { index, .. }) if index == claim.token()), "{event:?}");
    assert!(within_deadline(watch.next_until(claim.token())).await.unwrap().is_none());

    let _held = lease.lock_timeout("job", Duration::ZERO).await.unwrap().unwrap();
    let other = clerk.lease(HOUR).await.unwrap();
    assert!(other.lock_timeout("job", Duration::ZERO).await.unwrap().is_none());
}

#[test]
fn a_local_cluster_restarts_a_member_from_its_options_and_waits_for_a_new_voter() {
    let dir = tempfile::tempdir().unwrap();
    let first = blocking::local_cluster(1, dir.path()).unwrap().remove(0);
    let options = first.node().unwrap().options().unwrap();
    first.crash();
    let first = Map::start(options.scrub_period(HOUR)).unwrap().with_deadline(DEADLINE);
    let address = first.members().unwrap().get(1).unwrap().address.clone().unwrap();
    let config = node_config(2, dir.path().join("2"), free_address());
    let _second = Map::start(NodeOptions::of(config).join([address])).unwrap();
    assert_eq!(first.wait_voter(2, DEADLINE).unwrap().voters(), 2);
}
