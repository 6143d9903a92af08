//! Who may use the Redis port.

use std::io::BufReader;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use raftmap::net::identity;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, StreamOwned};
use support::{CommandOutput, SingleNode, eventually_blocking};

use super::{LONG_DEADLINE_FLAGS, RedisClient, connect, start};
use crate::ended_access::reissue_for;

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
    // Only the refusal of `AUTH` goes to standard error.
    let refusal = ended.stderr.lines().find(|line| line.contains("DENIED"));
    refusal.unwrap_or(ended.stdout_text().trim()).to_owned()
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

    // Every user can enter the folders above `/tmp`, unlike those above `TMPDIR`.
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    let password = dir.path().join("password");
    std::fs::write(&password, "sesame").unwrap();
    for (dir_mode, file_mode, reply) in
        [(0o755, 0o640, "private"), (0o750, 0o644, "private"), (0o755, 0o644, "chmod o-r")]
    {
        std::fs::set_permissions(&dir, PermissionsExt::from_mode(dir_mode)).unwrap();
        std::fs::set_permissions(&password, PermissionsExt::from_mode(file_mode)).unwrap();
        let (_alone, port) = start_at("127.0.0.1", &["--redis-password-file", password.to_str().unwrap()]);
        assert_eq!(get_as(0, "127.0.0.1", &port, &["-a", "sesame"]), "private");
        let got = get_as(OTHER_UID, "127.0.0.1", &port, &["-a", "sesame"]);
        assert!(got.contains(reply), "{dir_mode:o} {file_mode:o}: {got}");
    }
}

/// A client with the identity in `dir`. Its later connections resume the TLS session of an earlier one.
#[allow(deprecated, reason = "raftmap uses ring too")]
fn tls_config(dir: &Path) -> Arc<ClientConfig> {
    let certificate = |name| CertificateDer::from_pem_file(dir.join(name)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate("ca.pem")).unwrap();
    let config = ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let key = PrivateKeyDer::from_pem_file(dir.join("key.pem")).unwrap();
    config.with_client_auth_cert(vec![certificate("cert.pem")], key).unwrap().into()
}

fn connect_with(
    config: &Arc<ClientConfig>,
    port: &str,
) -> RedisClient<StreamOwned<ClientConnection, std::net::TcpStream>> {
    let tls = ClientConnection::new(config.clone(), "node.raftmap".try_into().unwrap()).unwrap();
    RedisClient(BufReader::new(StreamOwned::new(tls, connect(port).0.into_inner())))
}

#[test]
fn a_certificate_that_expires_or_that_the_cluster_refuses_loses_the_redis_port() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    identity::new_cluster(&path("ca")).unwrap();
    for (id, name) in [(1, "server"), (9, "was removed")] {
        identity::issue_node(&path("ca"), id, &path(name)).unwrap();
    }
    for name in ["has expired", "is revoked", "stays"] {
        identity::issue_client(&path("ca"), "app", &path(name)).unwrap();
    }
    let (alone, port) = start(&["--redis-tls", path("server").to_str().unwrap()]);
    let mut staying = connect_with(&tls_config(&path("stays")), &port);
    staying.assert_replies_start_with("SET token private", "+OK");

    for cause in ["has expired", "is revoked", "was removed"] {
        let (config, mut subscriber) = eventually_blocking("a connection before the expiry", || {
            if cause == "has expired" {
                reissue_for(Duration::from_secs(3), &path("ca"), &path(cause));
            }
            let config = tls_config(&path(cause));
            let mut subscriber = connect_with(&config, &port);
            subscriber.pipeline("SUBSCRIBE news").starts_with("*3").then_some((config, subscriber))
        });

        let key = identity::show(&path(cause)).unwrap().fingerprint.to_string();
        match cause {
            "is revoked" => _ = alone.call(&["cert", "revoke", &key]).expect_code(0),
            "was removed" => _ = alone.call(&["member", "remove", "9"]).expect_code(0),
            _ => {}
        }
        eventually_blocking("the end of the connection", || {
            staying.pipeline("PUBLISH news private");
            subscriber.reply().is_empty()
        });

        let mut again = connect_with(&config, &port);
        let reply = again.pipeline("GET token");
        assert_eq!(again.0.get_ref().conn.handshake_kind(), Some(HandshakeKind::Resumed));
        assert!(reply.starts_with("-DENIED") && reply.contains(cause), "{reply}");
    }
    staying.assert_replies_start_with("GET token", "$7 private");
}

/// Linux shows every user whom a namespace does not map as `nobody`.
#[test]
fn nobody_in_a_user_namespace_needs_a_password_and_exits_in_order_without_one() {
    let home = tempfile::tempdir().unwrap();
    raftmap::net::identity::new_cluster(&home.path().join("secret")).unwrap();
    let line = format!(
        "serve --exit-with-stdin --dir data --identity secret --listen {} --redis 127.0.0.1:0",
        support::free_address()
    );
    let mut serve = support::raftmap_command(&Vec::from_iter(line.split(' ')));
    serve.current_dir(&home);

    let mut serve = crate::process::wrapped(&["unshare", "--map-user=65534", "--map-group=65534"], &serve);
    let refused = support::CommandOutput::run(&mut serve).expect_code(2);
    assert!(
        refused.stderr.contains("needs a password file") && !refused.stderr.contains("dropped"),
        "{refused:?}"
    );
}
