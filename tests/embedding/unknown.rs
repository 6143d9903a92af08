//! An unknown outcome can be resolved at the quota.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, Error, Keys};
use support::{DEADLINE, Member, RunningProcess, eventually, free_address, node_config};

use crate::child;

const VALUE: [u8; 600] = [0; 600];

/// Runs a node until the process is killed.
async fn serve_until_killed(dir: &Path) {
    let address: SocketAddr = std::fs::read_to_string(dir.join("address")).unwrap().parse().unwrap();
    Member::start(node_config(1, dir.join("node"), address)).await.node.stopped().await;
}

/// Sends a put to a paused server that is at its quota, and resolves it after `resume`.
async fn check_unknown_put_resolves(resume: impl FnOnce(&mut RunningProcess, &Path)) {
    if let Some(dir) = child::child_dir() {
        return serve_until_killed(&dir).await;
    }
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    std::fs::write(dir.path().join("address"), address.to_string()).unwrap();
    let mut server = RunningProcess::start(&mut child::rerun_test_command(dir.path()));
    let map = Clerk::connect(&[address], &ConnectOptions::default()).unwrap().with_deadline(DEADLINE);
    map.put("full", VALUE).await.unwrap();
    map.set_quota(Some(1_000)).await.unwrap();
    let put = async || {
        server.signal("CONT");
        map.read_index().await.unwrap();
        server.signal("STOP");
        match map.with_deadline(Duration::from_millis(500)).put("more", VALUE).await {
            Err(Error::Unknown(pending)) => Ok(pending),
            other => Err(other),
        }
    };
    let pending = eventually("a put without a response", put).await;

    resume(&mut server, dir.path());
    let resolved = pending.resolve(DEADLINE).await;
    assert!(matches!(resolved, Err(Error::QuotaExceeded { .. })), "{resolved:?}");
    assert!(map.delete("full").await.unwrap());
    assert_eq!(map.count(Keys::prefix("")).await.unwrap(), 0);
}

#[tokio::test]
async fn an_unknown_write_that_a_stalled_server_refuses_late_is_resolved() {
    check_unknown_put_resolves(|server, _| server.signal("CONT")).await;
}

#[tokio::test]
async fn an_unknown_write_that_was_lost_with_its_connection_is_resolved() {
    check_unknown_put_resolves(|server, dir| {
        server.kill();
        *server = RunningProcess::start(&mut child::rerun_test_command(dir));
    })
    .await;
}
