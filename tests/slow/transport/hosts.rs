//! A host name whose address changes. The test needs a mount namespace.

use std::net::SocketAddr;

use raftmap_net::{Authority, TransportLimits};
use support::free_address;

use super::endpoints::{TransportPlan, node_identity, runtime};

/// Runs itself once more where a file of its own stands in for the system's list of hosts.
#[test]
fn a_host_name_that_resolves_to_a_new_address_is_followed() {
    let Some(hosts) = std::env::var_os("OWN_HOSTS") else {
        let hosts = tempfile::NamedTempFile::new().unwrap();
        let apart = |line: &str| {
            let mut command = std::process::Command::new("unshare");
            command.args(["--map-root-user", "--mount", "sh", "-c"]).env("OWN_HOSTS", hosts.path());
            command.arg(format!("mount --bind \"$OWN_HOSTS\" /etc/hosts && {line}"));
            command.arg(std::env::current_exe().unwrap()).output()
        };
        let probe = apart("true");
        let works = probe.as_ref().is_ok_and(|ended| ended.status.success());
        assert!(works, "this test needs `unshare --map-root-user --mount`: {probe:?}");
        let ended =
            apart("\"$0\" --exact transport::hosts::a_host_name_that_resolves_to_a_new_address_is_followed")
                .unwrap();
        return assert!(String::from_utf8_lossy(&ended.stdout).contains("ok. 1 passed"), "{ended:?}");
    };
    let (runtime, authority, port) = (runtime(), Authority::new().unwrap(), free_address().port());
    let mut plan = TransportPlan::new(node_identity(&authority, 1), free_address(), &[]);
    // A dial to the old address must end.
    plan.limits.handshake = TransportLimits::default().handshake;
    let one = plan.start(&runtime);
    for host in [2, 3] {
        let addr = SocketAddr::from(([127, 0, 0, host], port));
        std::fs::write(&hosts, format!("{} two.test\n", addr.ip())).unwrap();
        // It has no peer addresses, so the other node must dial it.
        let two = TransportPlan::new(node_identity(&authority, 2), addr, &[]).start(&runtime);
        if host == 2 {
            one.peers.set([(2, vec![format!("two.test:{port}").into()])].into());
        }
        assert_eq!(two.expect_connected().0, 1);
    }
}
