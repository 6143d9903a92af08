//! A data directory in memory: refused for a member that serves other machines, and for no other.

use std::net::Ipv4Addr;

use raftmap::NodeOptions;
use raftmap::blocking::Map;
use raftmap::errors::StartError;
use support::{DEADLINE, skips_without_tmpfs};

use crate::one_call::Deployment;

/// Where Linux has a tmpfs, even in a container.
const MEMORY: &str = "/dev/shm";

#[test]
fn a_member_that_listens_beyond_loopback_refuses_memory_unless_that_is_allowed() {
    if skips_without_tmpfs(MEMORY) {
        return;
    }
    let memory = tempfile::tempdir_in(MEMORY).unwrap();
    let deployment = Deployment::with_secret(1);

    // The path does not show where the directory would be.
    std::os::unix::fs::symlink(memory.path(), deployment.data(1)).unwrap();
    let dir = deployment.data(2).join("..").join(deployment.data(1).file_name().unwrap()).join("new/data");
    let address = support::free_address();
    let on_loopback = NodeOptions::for_member(&dir, 1, [(1, address)], deployment.secret()).unwrap();
    let everywhere = on_loopback.clone().listen((Ipv4Addr::UNSPECIFIED, address.port()).into());

    let assert_refused = || {
        for options in [everywhere.clone(), everywhere.clone().shared()] {
            let refusal = Map::start(options).unwrap_err();
            assert!(matches!(refusal, StartError::EphemeralStorage { .. }), "{refusal}");
            let message = raftmap::chain(&refusal);
            assert!(message.contains("(tmpfs)") && message.contains("allow_ephemeral_storage"), "{message}");
        }
    };
    assert_refused();
    assert_eq!(memory.path().read_dir().unwrap().count(), 0);

    let member = Map::start(on_loopback).unwrap().with_deadline(DEADLINE);
    member.init_cluster(DEADLINE).unwrap();
    member.put("key", "value").unwrap();
    member.close().unwrap();
    assert_refused();

    let allowed = Map::start(everywhere.allow_ephemeral_storage()).unwrap().with_deadline(DEADLINE);
    assert_eq!(allowed.len().unwrap(), 1);
}
