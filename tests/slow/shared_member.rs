//! A shared member whose port is taken. Each attempt to start it waits ten seconds for that port.

use std::net::UdpSocket;

use raftmap::NodeOptions;
use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::storage::os::PinnedDirFs;
use support::{DEADLINE, eventually_blocking, free_address};

#[test]
fn a_start_that_fails_for_a_passing_cause_joins_those_who_retry_and_fails_only_if_it_is_alone() {
    let (home, address) = (tempfile::tempdir().unwrap(), free_address());
    let (data, secret) = (home.path().join("data"), home.path().join("secret"));
    raftmap::net::identity::new_cluster(&secret).unwrap();
    let start = || Map::start(NodeOptions::for_member(&data, 1, [(1, address)], &secret).unwrap().shared());
    let runner = start().unwrap();
    runner.init_cluster(DEADLINE).unwrap();
    runner.close().unwrap();

    // A handle waits behind the lock, and then finds the port in use.
    let port = eventually_blocking("the port is free", || UdpSocket::bind(address));
    let dir = PinnedDirFs::new(&data);
    let lock = dir.lock_ahead().unwrap();
    let waiting = start().unwrap();
    drop(lock);
    eventually_blocking("the handle has announced a retry", || dir.is_retry_announced());
    waiting.close().unwrap();

    let alone = start();
    assert!(matches!(alone, Err(StartError::Network(_))), "{alone:?}");

    // A handle holds only this in a pause, so the next start gets the lock.
    let pause = dir.announce_retry().unwrap();
    let late = start().unwrap().with_deadline(DEADLINE).resolving(DEADLINE);
    drop((pause, port));
    assert_eq!(late.add("hits", 1).unwrap(), 1);
}
