//! Nodes with a small `--memory` and no explicit quota. If they keep their whole log, they refuse writes that do not fit.

use raftmap::{Error, Keys};
use tokio::task::JoinSet;

use support::{Cluster, CommandOutput, SHORT_WAITS, TIMEOUT, eventually, raftmap_command};

use crate::process::after_shell_command;

const MEMORY: u64 = 300 << 20;

/// The most memory that a member has held so far.
fn peak_memory(cluster: &Cluster, id: u64) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(id))).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_map_is_restarted_rebuilt_and_backed_up_within_its_memory() {
    let mut cluster = Cluster::start(&["--memory", "300MiB", "--max-raft-state", "never"]).await;
    let (map, mut writers) = (cluster.clerk(), JoinSet::new());
    for writer in 0..8 {
        let map = map.clone();
        writers.spawn(async move {
            for number in 0..MEMORY / 8 / 100_000 {
                match map.put(format!("fill/{writer}/{number}"), vec![7; 100_000]).await {
                    Err(Error::QuotaExceeded { .. }) => return number,
                    written => written.unwrap(),
                };
            }
            panic!("no write was refused")
        });
    }
    let written: u64 = writers.join_all().await.iter().sum();
    assert!(written * 100_000 > MEMORY / 8, "{written}");
    eventually("a warning", async || cluster.logs().contains("of its quota")).await;
    map.put("fill/0/0", vec![8; 100_000]).await.unwrap();

    let operator = cluster.dir.path().join("identity-1").display().to_string();
    let servers = cluster.connection_args()[1].clone();
    let operate = |args: &[&str]| {
        let reach = ["--servers", &servers, "--identity", &operator, "--timeout", TIMEOUT];
        CommandOutput::from_output(raftmap_command(args).args(reach).output().unwrap())
    };
    let check = |cluster: &Cluster, id| {
        assert!(peak_memory(cluster, id) < MEMORY, "node {id}: {}", peak_memory(cluster, id))
    };
    for (id, is_rebuilt) in [(1, false), (2, false), (3, false), (3, true)] {
        check(&cluster, id);
        cluster.kill(id);
        if is_rebuilt {
            std::fs::remove_dir_all(cluster.node_dir(id)).unwrap();
        }
        cluster.spawn_with(id, &SHORT_WAITS);
        cluster.wait_all_applied().await;
    }
    operate(&["backup", "--out", &cluster.dir.path().join("map.backup").display().to_string()])
        .expect_code(0);
    (1..=3).for_each(|id| check(&cluster, id));

    let refused = map.put("more", vec![0; 1_000_000]).await;
    assert!(matches!(refused, Err(Error::QuotaExceeded { .. })), "{refused:?}");
    assert!(refused.unwrap_err().to_string().contains("set by the memory of node 1 (300 MiB)"));
    for command in ["quota", "status"] {
        assert!(
            operate(&[command]).expect_code(0).stdout_text().contains("set by the memory of node 1"),
            "{command}"
        );
    }
    assert_eq!(map.delete_all(Keys::prefix("fill/")).await.unwrap(), written);
    map.put("more", vec![0; 1_000_000]).await.unwrap();

    assert!(cluster.call(&["quota", "1KiB"]).expect_code(4).stderr.contains("operator"));
    assert!(operate(&["quota", "2"]).expect_code(2).stderr.contains("2GiB"));
    assert!(operate(&["quota", "1KiB"]).expect_code(0).stderr.contains("leaves no room"));
    assert!(cluster.call(&["put", "a", "b"]).expect_code(4).stderr.contains("raftmap quota"));
    assert_eq!(
        operate(&["quota", "auto", "--json"]).expect_code(0).json()["set_bytes"],
        serde_json::Value::Null
    );
    cluster.call(&["put", "a", "b"]).expect_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_outgrows_its_memory_and_restarts_under_a_limit_on_address_space() {
    let mut cluster = Cluster::prepare(1, &[]);
    let start = |cluster: &mut Cluster| {
        let mut serve = after_shell_command("ulimit -v 524288", &cluster.serve_command(1));
        cluster.spawn_command(1, serve.stdin(std::process::Stdio::piped()));
    };
    start(&mut cluster);
    cluster.bootstrap();
    let (map, mut written) = (cluster.clerk(), 0_u64);
    while map.server_metrics().await.unwrap().counters["map_tables_now"] < 3 {
        assert!(written < 5_000, "the map is still in memory");
        map.put_many((written..written + 10).map(|key| (key.to_be_bytes(), vec![7; 100_000]))).await.unwrap();
        written += 10;
    }
    assert!(written * 100_000 > 50 << 20, "{written} values");
    cluster.kill(1);
    start(&mut cluster);
    assert_eq!(map.len().await.unwrap(), written);
}
