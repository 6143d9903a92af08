//! Problems that only a node's log can report: a missing volume, a certificate of another cluster, or a step without return.

use std::fs;
use std::process::Stdio;

use support::{Cluster, RunningProcess, eventually_blocking, free_address, raftmap_command, run};

/// Waits for the line of a node's log that contains `expected`.
#[track_caller]
fn wait_for_log_line(cluster: &Cluster, expected: &str) -> String {
    eventually_blocking(expected, || {
        cluster.logs().lines().find(|line| line.contains(expected)).map(str::to_owned)
    })
}

/// A relative path leads elsewhere when a service is started from elsewhere: the whole one shows it.
#[test]
fn an_empty_member_logs_the_absolute_path_of_its_directory() {
    let cluster = Cluster::prepare(3, &[]);
    let (root, dir) = (cluster.dir.path(), cluster.node_dir(1));
    let serve = cluster.serve_command(1);
    let args = serve.get_args().map(|word| if word == dir { "node-1".as_ref() } else { word });
    let node = RunningProcess::start(raftmap_command(&[]).args(args).current_dir(root).stdin(Stdio::piped()));
    node.wait_for_line("this directory is empty");
    let log = node.stderr();
    let output = log.lines().find(|line| line.contains("this directory is empty")).unwrap();
    assert!(output.contains(" WARN ") && output.contains("volume is not where it was"), "{output}");
    assert!(output.contains(&format!("dir={}", dir.canonicalize().unwrap().display())), "{output}");
}

/// A node that runs takes another certificate by itself, and says what is wrong with one that it does not
/// take.
#[test]
fn a_certificate_is_renewed_under_a_running_node() {
    let mut cluster = Cluster::prepare(1, &[]);
    let path = |name: &str| cluster.dir.path().join(name);
    let issue = |out: &str| {
        let (authority, out) = (path("authority").display().to_string(), path(out).display().to_string());
        run(&["cert", "node", "--cluster", &authority, "--id", "1", "--out", &out]).expect_code(0);
    };
    issue("renewed");
    let (used, renewed) = (path("identity-1"), path("renewed"));
    cluster.spawn(1);
    cluster.bootstrap();
    wait_for_log_line(&cluster, "is ready");
    fs::copy(renewed.join("cert.pem"), used.join("cert.pem")).unwrap();
    let output = wait_for_log_line(&cluster, "keeps its current certificate");
    assert!(output.contains("cert.pem") && output.contains("fit together"), "{output}");
    fs::copy(renewed.join("key.pem"), used.join("key.pem")).unwrap();
    wait_for_log_line(&cluster, "has loaded a new certificate");
    cluster.call(&["put", "color", "green"]).expect_code(0);
}

/// The member that dials learns why it is not taken in. So must the other one, which may have the wrong certificate.
#[test]
fn a_dialled_member_logs_that_the_certificates_do_not_match() {
    let mut cluster = Cluster::prepare(2, &[]);
    let path = |name: &str| cluster.dir.path().join(name).display().to_string();
    fs::remove_dir_all(path("identity-2")).unwrap();
    run(&["cert", "new-cluster", "--out", &path("another")]).expect_code(0);
    run(&["cert", "node", "--cluster", &path("another"), "--id", "2", "--out", &path("identity-2")])
        .expect_code(0);
    let one = cluster.addresses[&1];
    cluster.spawn(1);
    cluster.spawn(2);
    wait_for_log_line(
        &cluster,
        &format!("addr={one} trouble=\"it dials in, but one side rejects the other's certificate"),
    );
}

/// The private map has cluster version 4.
#[test]
fn a_migration_is_logged_once_and_not_again_at_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/fixtures/v0_4/directories.tar");
    tar::Archive::new(fs::File::open(stored).unwrap()).unpack(&temp).unwrap();

    for migrations in [1, 0] {
        let mut serve =
            raftmap_command(&["serve", "--dir", "private-memory", "--listen", &free_address().to_string()]);
        let node = RunningProcess::start(serve.current_dir(&temp));
        eventually_blocking("readiness", || node.stderr().contains("is ready"));
        assert_eq!(
            node.stderr().matches("converted the data of an earlier release").count(),
            migrations,
            "{}",
            node.stderr()
        );
    }
}
