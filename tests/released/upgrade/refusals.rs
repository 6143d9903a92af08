//! Where the last release meets this build, the one that is turned away learns why, and no data changes.

use std::collections::BTreeMap;
use std::path::Path;

use support::{Cluster, CommandOutput, eventually, eventually_blocking, read_data_files};

use crate::client::worker::Worker;
use crate::fixtures::v0_4::IN_MEMORY;
use crate::fixtures::v0_5::{SHARED_CLOSED, SHARED_KILLED};
use crate::fixtures::v0_9::{self, ENTRIES};
use crate::operate::{call, start_all};
use crate::release;
use crate::workers::{Build, RunningWorker};

/// Each build, and the other one.
const PAIRS: [(Build, Build); 2] = [(Build::Released, Build::Current), (Build::Current, Build::Released)];
/// What the release says about a directory of a later format.
const LATER_FORMAT: &str = "use the program that wrote it";

#[tokio::test(flavor = "multi_thread")]
async fn members_of_the_two_builds_refuse_each_other_and_both_logs_say_what_to_do() {
    let folder = v0_9::unpack();
    let mut cluster = IN_MEMORY.cluster(folder.path());
    cluster.spawn_as(1, &Build::Released.command(), &[]);
    cluster.spawn_as(2, &Build::Current.command(), &[]);

    for id in [1, 2] {
        eventually(&format!("a refusal in the log of node {id}"), async || find_refusal(cluster.log(id)))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn init_refuses_to_found_a_restored_cluster_beside_a_member_of_the_release() {
    let folder = v0_9::unpack();
    let mut cluster = IN_MEMORY.cluster(folder.path());
    cluster.spawn_as(1, &Build::Released.command(), &[]);
    eventually("the release to listen", async || cluster.log(1).contains("listens on")).await;

    let (dir, source) = (cluster.node_dir(2), folder.path().join("source"));
    std::fs::rename(&dir, &source).unwrap();
    let address = cluster.address_seen_by(1, 2).to_string();
    let (source, dir) = (source.to_str().unwrap(), dir.to_str().unwrap());
    let restore = [
        "restore",
        "--accept-lost-writes",
        "--id",
        "2",
        "--listen",
        &address,
        "--from",
        source,
        "--dir",
        dir,
    ];
    CommandOutput::run(cluster.operator_command(&Build::Current.command()).args(restore)).expect_code(0);
    cluster.spawn_as(2, &Build::Current.command(), &[]);

    let mut init = cluster.operator_command(&Build::Current.command());
    let refusal = CommandOutput::run(init.args(["init", "--peers", &format!("2={address}")])).stderr;
    assert!(refusal.contains("has another release"), "{refusal}");
}

#[test]
fn a_node_of_each_build_refuses_the_client_of_the_other_and_the_error_says_what_to_do() {
    for (node, client) in PAIRS {
        let folder = v0_9::unpack();
        let mut cluster = ENTRIES.cluster(folder.path());
        cluster.spawn_as(1, &node.command(), &[]);
        assert_eq!(add_one(&cluster, node), 1);

        eventually_blocking(&format!("the refusal of {client:?}"), || {
            let mut add = cluster.operator_command(&client.command());
            find_refusal(
                CommandOutput::run(add.args(["add", "sum", "--timeout", "3s"])).expect_code(4).stderr,
            )
        });
        assert_eq!(add_one(&cluster, node), 2);
    }
}

#[test]
fn a_host_of_each_build_refuses_the_processes_of_the_other_and_the_error_says_what_to_do() {
    for (host, other) in PAIRS {
        let folder = v0_9::unpack();
        let dir = folder.path().join(SHARED_CLOSED);
        let mut host = RunningWorker::open(host, "shared", &dir);

        for role in ["guest", "shared"] {
            find_refusal(refusal_of_open(other, role, &dir)).unwrap();
        }
        assert_eq!(host.ask("add sum"), "1");
    }
}

/// Its earlier write is kept, and its later one is not done.
#[test]
fn a_guest_of_the_release_that_outlives_its_host_is_refused_by_the_next_one() {
    let folder = v0_9::unpack();
    let dir = folder.path().join(SHARED_CLOSED);
    let old_host = RunningWorker::open(Build::Released, "shared", &dir);
    let mut guest = RunningWorker::open(Build::Released, "guest", &dir);
    assert_eq!(guest.ask("add sum"), "1");

    old_host.kill();
    let mut host = RunningWorker::open(Build::Current, "shared", &dir);
    find_refusal(guest.ask("add sum")).unwrap();
    assert_eq!(host.ask("add sum"), "2");
}

#[test]
fn the_release_opens_a_map_that_this_build_has_read_and_refuses_one_that_it_has_opened_for_writing() {
    for name in [SHARED_CLOSED, SHARED_KILLED] {
        let folder = v0_9::unpack();
        let dir = folder.path().join(name);
        RunningWorker::open(Build::Current, "read-only", &dir).ask("close");
        RunningWorker::open(Build::Released, "read-only", &dir).ask("close");

        RunningWorker::open(Build::Current, "unshared", &dir).ask("close");
        let before = read_files(&dir);
        for role in ["unshared", "shared", "read-only"] {
            let refusal = refusal_of_open(Build::Released, role, &dir);
            assert!(refusal.contains(LATER_FORMAT), "{name}, {role}: {refusal}");
        }
        assert!(read_files(&dir) == before, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_refuses_the_directory_of_a_member_that_this_build_has_started() {
    let folder = v0_9::unpack();
    let mut cluster = IN_MEMORY.cluster(folder.path());
    // Without a quorum, the member writes no entry.
    cluster.spawn_as(1, &Build::Current.command(), &[]);
    cluster.status(1).await;
    cluster.kill(1);

    let before = read_files(&cluster.node_dir(1));
    cluster.spawn_as(1, &Build::Released.command(), &[]);
    let status = eventually("the release to exit", async || cluster.try_exit_status(1)).await;
    assert!(!status.success() && cluster.log(1).contains(LATER_FORMAT));
    assert!(read_files(&cluster.node_dir(1)) == before);

    start_all(&mut cluster, &Build::Current.command(), &[]).await;
}

/// Returns the `text` as an error unless one of its lines names both releases, and what to do.
fn find_refusal(text: String) -> Result<(), String> {
    let ours = env!("CARGO_PKG_VERSION");
    let parts =
        [format!("raftmap {}", release::VERSION), "restart all".into(), format!("with raftmap {ours}")];
    let is_refusal = |line: &str| parts.iter().all(|part| line.contains(part));
    if text.lines().any(is_refusal) { Ok(()) } else { Err(text) }
}

fn add_one(cluster: &Cluster, build: Build) -> i64 {
    call(cluster, &build.command(), &["add", "sum", "--json"]).json()["sum"].as_i64().unwrap()
}

/// The error with which a worker of `build` fails to open `dir` in this `role`.
#[track_caller]
fn refusal_of_open(build: Build, role: &str, dir: &Path) -> String {
    let args = [role, dir.to_str().unwrap()];
    match build {
        Build::Released => release::program("worker").run(&args).expect_code(1).stderr,
        Build::Current => raftmap::chain(&*Worker::open(&args).err().expect("a refusal")),
    }
}

/// The files of `dir`, except those that only name the holder of their lock.
fn read_files(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = read_data_files(dir);
    files.remove("RAFTMAP-HOST");
    files
}
