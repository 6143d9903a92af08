//! Who may use the Redis port.

use std::os::unix::process::CommandExt;
use std::process::Command;

use support::{CommandOutput, SingleNode};

use super::LONG_DEADLINE_FLAGS;

const OTHER_UID: u32 = 65_534;

/// The reply that `redis-cli` prints for `GET token` when the user `uid` runs it.
fn get_as(uid: u32, host: &str, port: &str, flags: &[&str]) -> String {
    let mut client = Command::new("redis-cli");
    client
        .args(["-h", host, "-p", port])
        .args(flags)
        .args(["GET", "token"])
        .uid(uid)
        .gid(uid)
        .current_dir("/");
    let ended = CommandOutput::from_output(client.output().expect("redis-cli"));
    ended.stdout_text().trim().to_owned()
}

/// A node with the key `token`, and its port.
fn start_at(host: &str, flags: &[&str]) -> (SingleNode, String) {
    let listen = format!("{host}:0");
    let alone = SingleNode::start(&[&["--redis", &listen], &LONG_DEADLINE_FLAGS, flags].concat());
    let port = alone.node.wait_for_line(&format!("speaks the Redis protocol on {host}:"));
    alone.call(&["put", "token", "private"]).expect_code(0);
    (alone, port)
}

#[test]
fn another_local_user_needs_a_password() {
    if support::skips_without_root() {
        return;
    }

    let mut listeners = vec![("127.0.0.1", &["127.0.0.1"][..]), ("127.0.0.2", &["127.0.0.2"])];
    if raftmap_net::listen::all_interfaces(0).is_ipv6() {
        let both = &["127.0.0.1", "::ffff:127.0.0.1"];
        listeners.extend([("[::1]", &["::1"][..]), ("127.0.0.1", both), ("[::ffff:127.0.0.1]", both)]);
    }
    for (listen, hosts) in listeners {
        let (_alone, port) = start_at(listen, &[]);
        for host in hosts {
            assert_eq!(get_as(0, host, &port, &[]), "private", "{host} to {listen}");
            let refusal = get_as(OTHER_UID, host, &port, &[]);
            assert!(
                refusal.starts_with("DENIED") && refusal.contains("user 65534"),
                "{host} to {listen}: {refusal}"
            );
        }
    }

    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "sesame").unwrap();
    let (_alone, port) = start_at("127.0.0.1", &["--redis-password-file", password.path().to_str().unwrap()]);
    assert_eq!(get_as(OTHER_UID, "127.0.0.1", &port, &["-a", "sesame"]), "private");
}
