//! Directories and certificates: locking, verification, and protection from overwriting.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use raftmap::blocking::Map;
use raftmap::cluster::authority_for;
use raftmap::net::Authority;
use support::{Cluster, RunningProcess, run};

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_is_locked_by_one_process() {
    let mut cluster = Cluster::prepare(1, &[]);
    cluster.spawn_all().await;
    cluster.call(&["put", "color", "green"]).expect_code(0);
    let dir = cluster.node_dir(1).display().to_string();
    let pid = cluster.pid(1).to_string();
    let second = RunningProcess::start(&mut cluster.serve_command(1)).wait_output().expect_code(5);
    assert!(second.stderr.contains(&pid) && second.stderr.contains(&dir), "{second:?}");
    let used = run(&["log", "verify", "--dir", &dir]).expect_code(5);
    assert!(used.stderr.contains(&pid), "{used:?}");
    run(&["log", "dump", "--dir", &dir, "--json"]).expect_code(5);

    let status = cluster.terminate(1).await;
    assert!(status.success(), "{status}");
    let sound = run(&["log", "verify", "--dir", &dir]).expect_code(0);
    assert!(sound.stdout_text().contains("sound: node 1"), "{sound:?}");
    let json = run(&["log", "verify", "--dir", &dir, "--json"]).expect_code(0).json();
    assert!(json["sound"] == true && json["last_index"].as_u64().unwrap() > 1, "{json}");
    let message = run(&["log", "dump", "--dir", &dir]).expect_code(0);
    let json = run(&["log", "dump", "--dir", &dir, "--json"]).expect_code(0).json();
    assert_eq!(message.stdout_text().lines().count(), json["lines"].as_array().unwrap().len());
    assert!(message.stdout_text().contains(" ENTRY "), "{message:?}");

    let empty = tempfile::tempdir().unwrap();
    let nothing = run(&["log", "verify", "--dir", &empty.path().display().to_string()]).expect_code(5);
    assert!(nothing.stderr.contains("no log"), "{nothing:?}");
    run(&["log", "verify", "--dir", "/nonexistent"]).expect_code(5);
}

#[test]
fn certificates_are_created_once_and_key_files_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let made = run(&["cert", "new-cluster", "--out", &path("authority"), "--json"]).expect_code(0);
    assert_eq!(made.json()["dir"], path("authority"));
    run(&["cert", "node", "--cluster", &path("authority"), "--id", "1", "--out", &path("node")])
        .expect_code(0);
    run(&["cert", "client", "--cluster", &path("authority"), "--name", "alice", "--out", &path("alice")])
        .expect_code(0);
    for (identity, key) in [("authority", "ca-key.pem"), ("node", "key.pem"), ("alice", "key.pem")] {
        let mode = fs::metadata(dir.path().join(identity).join(key)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{identity}/{key}");
    }
    let again = run(&["cert", "new-cluster", "--out", &path("authority")]).expect_code(4);
    assert!(again.stderr.contains("exists"), "{again:?}");
    run(&["cert", "client", "--cluster", &path("authority"), "--name", "a b", "--out", &path("b")])
        .expect_code(2);
    run(&["cert", "node", "--cluster", &path("nowhere"), "--id", "1", "--out", &path("c")]).expect_code(2);
    run(&["cert", "node", "--cluster", &path("authority"), "--id", "0", "--out", &path("c")]).expect_code(2);
}

#[test]
fn a_command_without_a_certificate_blames_the_missing_certificate_and_not_the_server() {
    for command in [vec!["status"], vec!["get", "color"]] {
        let args = [command, vec!["--servers", "192.0.2.1:7001"]].concat();
        let refused = run(&args).expect_code(2);
        assert!(refused.stderr.contains("raftmap cert client"), "{refused:?}");
        assert!(!refused.stderr.contains("refused"), "{refused:?}");
    }
}

#[test]
fn cert_new_cluster_creates_the_authority_for_an_existing_data_directory() -> raftmap::Result<()> {
    let temp = tempfile::tempdir()?;
    let [dir, out] = ["map", "authority"].map(|name| temp.path().join(name).display().to_string());
    let create = || run(&["cert", "new-cluster", "--for-dir", &dir, "--out", &out]);
    create().expect_code(5);
    Map::open(&dir)?.close()?;
    create().expect_code(0);
    assert_eq!(Authority::load(out.as_ref())?.cluster(), authority_for(&dir)?.cluster());
    Ok(())
}
