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

#[tokio::test]
async fn a_redis_listener_beyond_loopback_refuses_a_map_in_memory() {
    if skips_without_tmpfs(MEMORY) {
        return;
    }
    let memory = tempfile::tempdir_in(MEMORY).unwrap();
    let path = |name| memory.path().join(name);
    raftmap::net::new_cluster(&path("secret")).unwrap();
    raftmap::net::issue_node(&path("secret"), 1, &path("tls")).unwrap();
    let mut options = raftmap::redis::Options::new((Ipv4Addr::UNSPECIFIED, 0).into());
    options.tls = Some(path("tls"));

    let map = raftmap::Node::open(path("map")).await.unwrap();
    let refusal = raftmap::redis::listen(&map, &options).await.unwrap_err();
    assert!(refusal.to_string().contains("(tmpfs)"), "{refusal}");

    let config = support::node_config(1, path("allowed"), support::free_address());
    let allowed = raftmap::Node::start(NodeOptions::of(config).allow_ephemeral_storage()).await.unwrap();
    drop(raftmap::redis::listen(&allowed, &options).await.unwrap());
    options.address.set_ip(Ipv4Addr::LOCALHOST.into());
    drop(raftmap::redis::listen(&map, &options).await.unwrap());
}
