//! A release that knows no sharing, beside the guests of a shared map.

use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use support::free_address;

use crate::release::V0_4;

#[test]
fn release_0_4_cannot_get_in_between_two_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let open =
        |options: OpenOptions| Map::open_with(dir.path(), options.lock_timeout(support::DEADLINE)).unwrap();
    let host = open(OpenOptions::new().shared());
    let guest = open(OpenOptions::new().guest());
    let lock = guest.lease(Duration::from_secs(3_600)).unwrap().lock("job").unwrap();
    host.crash();

    let listen = free_address().to_string();
    let serve = ["serve", "--id", "1", "--listen", &listen, "--dir", dir.path().to_str().unwrap()];
    assert!(V0_4.server().run(&serve).expect_code(5).stderr.contains("is in use"));
    let successor = open(OpenOptions::new().shared());
    assert_eq!(successor.holder("job").unwrap().unwrap().version, lock.token());
}
