//! A single node whose map is larger than its memory, under the loads that take the most memory.

use std::time::Duration;

use raftmap::{Clerk, Keys};
use support::{Cluster, CommandOutput, Program, noise};
use tokio::task::JoinSet;

const MEMORY: u64 = 256 << 20;
const SMALL_PAIRS: u64 = 600_000;
const LARGE_PAIRS: u64 = 200;

/// Runs `work` for the numbers below `count` in no order, on this many tasks.
async fn run_on_tasks<W>(map: &Clerk, tasks: u64, count: u64, work: fn(Clerk, u64) -> W)
where
    W: Future<Output = ()> + Send + 'static,
{
    let mut running = JoinSet::new();
    for task in 0..tasks {
        let map = map.clone();
        running.spawn(async move {
            for number in (task..count).step_by(tasks as usize) {
                work(map.clone(), number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 8).await;
            }
        });
    }
    running.join_all().await;
}

fn small_value_key(number: u64) -> String {
    format!("small/{:09}", number % SMALL_PAIRS)
}

fn large_value_key(number: u64) -> String {
    format!("large/{:09}", number % LARGE_PAIRS)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_tables_stays_within_its_memory_under_every_load() {
    let mut cluster = Cluster::prepare(1, &["--memory", "256MiB"]);
    cluster.spawn(1);
    cluster.bootstrap();
    let map = cluster.clerk().with_deadline(Duration::from_secs(300));
    let check = |load: &str| {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(1))).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        let peak = line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10;
        println!("after {load}: {} MiB", peak >> 20);
        // An allocator that keeps freed long values ends between 215 and 260 MiB.
        assert!(peak < MEMORY / 6 * 5, "{load}: {peak} bytes");
    };

    map.load((0..SMALL_PAIRS).map(|number| (small_value_key(number), noise(number, 256)))).await.unwrap();
    map.load((0..LARGE_PAIRS).map(|number| (large_value_key(number), noise(number, 1_000_000))))
        .await
        .unwrap();
    check("a load");
    run_on_tasks(&map, 256, 100_000, |map, it| async move {
        _ = map.put(small_value_key(it), noise(!it, 256)).await.unwrap()
    })
    .await;
    check("overwrites");
    run_on_tasks(&map, 64, 300, |map, it| async move {
        _ = map.put(large_value_key(it), noise(!it, 1_000_000)).await.unwrap()
    })
    .await;
    check("long values");
    run_on_tasks(
        &map,
        256,
        500,
        |map, it| async move { _ = map.append(large_value_key(it), "!").await.unwrap() },
    )
    .await;
    check("appends to long values");
    run_on_tasks(
        &map,
        64,
        500,
        |map, it| async move { _ = map.get(large_value_key(it)).await.unwrap().unwrap() },
    )
    .await;
    check("gets of long values");

    let scans = run_on_tasks(&map, 32, 200, |map, it| async move {
        let scan =
            raftmap::results::Scan { keys: Keys::range(small_value_key(it)..), after: None, limit: 10_000 };
        map.scan(scan).await.unwrap();
    });
    let gets = run_on_tasks(&map, 64, 50_000, |map, it| async move {
        _ = map.get(small_value_key(it)).await.unwrap().unwrap()
    });
    let puts = run_on_tasks(&map, 64, 50_000, |map, it| async move {
        _ = map.put(small_value_key(it), noise(it + 1, 256)).await.unwrap()
    });
    let file = tempfile::tempdir().unwrap();
    let mut backup = cluster.operator_command(&Program::current());
    backup.args(["backup", "--timeout", "300s", "--out"]).arg(file.path().join("backup"));
    let backup = tokio::task::spawn_blocking(move || CommandOutput::run(&mut backup));
    tokio::join!(backup, scans, gets, puts).0.unwrap().expect_code(0);
    check("scans, gets, puts and a backup");
}
