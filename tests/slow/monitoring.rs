//! Readiness, metrics and the HTTP listener. tests/external/monitoring has the tests with Prometheus and a browser.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use raftmap::cluster::Readiness;
use serde_json::Value;

use support::{
    BulkPairs, Cluster, DEADLINE, Nodes, PAIRS_PER_MIB, TIMEOUT, eventually, eventually_blocking,
    within_deadline,
};

fn send_http_request(address: SocketAddr, request: &str) -> std::io::Result<(u16, String)> {
    let (mut stream, mut text) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(format!("{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok((head[9..12].parse().unwrap(), body.to_owned()))
}

/// The body, once the path responds with this code.
#[track_caller]
fn wait_for_http_status(address: SocketAddr, path: &str, code: u16) -> String {
    eventually_blocking(path, || match send_http_request(address, &format!("GET {path}")) {
        Ok((got, body)) if got == code => Ok(body),
        other => Err(other),
    })
}

/// Starts a node with a listener, and returns that listener's address.
fn spawn_with_http(cluster: &mut Cluster, id: u64) -> SocketAddr {
    spawn_with_http_and_flags(cluster, id, &[])
}

fn spawn_with_http_and_flags(cluster: &mut Cluster, id: u64, flags: &[&str]) -> SocketAddr {
    cluster.spawn_with(id, &[&["--http", "127.0.0.1:0"], flags].concat());
    http_address(cluster, id, 0)
}

/// Waits until a node's log names its listener, after so many `earlier` ones.
fn http_address(cluster: &Cluster, id: u64, earlier: usize) -> SocketAddr {
    eventually_blocking("the listener", || {
        cluster
            .log(id)
            .split("serves its status at http://")
            .nth(earlier + 1)?
            .split_once('\n')?
            .0
            .parse()
            .ok()
    })
}

fn metric_value(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_live_without_a_quorum_and_ready_only_with_one() {
    let mut cluster = Cluster::prepare(3, &[]);
    let first = spawn_with_http(&mut cluster, 1);
    wait_for_http_status(first, "/livez", 200);
    wait_for_http_status(first, "/status", 200);
    assert_eq!(send_http_request(first, "GET /readyz").unwrap().0, 503);

    let all = [first, spawn_with_http(&mut cluster, 2), spawn_with_http(&mut cluster, 3)];
    cluster.bootstrap();
    all.iter().for_each(|address| assert_eq!(wait_for_http_status(*address, "/readyz", 200), "ready\n"));
    let json = eventually_blocking("all to be ready", || {
        let status = cluster.call(&["status", "--ready", "--json"]);
        if status.code == Some(0) { Ok(status.json()) } else { Err(status) }
    });
    assert_eq!((&json["ready"], &json["nodes"][2]["ready"]), (&true.into(), &true.into()), "{json}");
    cluster.call(&["put", "secret-key", "secret-value"]).expect_code(0);
    let own: Value = serde_json::from_str(&wait_for_http_status(first, "/status", 200)).unwrap();
    let fields = |node: &Value| Vec::from_iter(node.as_object().unwrap().keys().cloned());
    assert_eq!(
        (fields(&own), &own["version"]),
        (fields(&json["nodes"][0]), &env!("CARGO_PKG_VERSION").into())
    );
    for path in ["/", "/metrics", "/status", "/status/cluster"] {
        assert!(
            all.iter().all(|address| !wait_for_http_status(*address, path, 200).contains("secret-")),
            "{path}"
        );
    }
    assert_eq!(
        [
            send_http_request(first, "POST /status").unwrap().0,
            send_http_request(first, "GET /keys").unwrap().0
        ],
        [405, 404]
    );

    // With one member down, the others serve, but neither may stop.
    wait_for_http_status(first, "/readyz/cluster", 200);
    cluster.kill(2);
    wait_for_http_status(first, "/readyz/cluster", 503);
    wait_for_http_status(first, "/readyz", 200);
    let refused = eventually_blocking("the command to name the member", || {
        let status = cluster.call_at(&[1], TIMEOUT, &["status", "--ready", "--json"]);
        if status.stderr.contains("no answer from node 2") { Ok(status) } else { Err(status) }
    });
    let json = refused.expect_code(1).json();
    assert_eq!((&json["ready"], &json["nodes"][0]["ready"]), (&false.into(), &true.into()), "{json}");

    cluster.kill(3);
    wait_for_http_status(first, "/readyz", 503);
    wait_for_http_status(first, "/livez", 200);
    // A response is reused for a moment.
    eventually_blocking("the others to be unreachable", || {
        let seen: Value = serde_json::from_str(&wait_for_http_status(first, "/status/cluster", 200)).unwrap();
        let reachable = [0, 1, 2].map(|at| seen["nodes"][at]["reachable"] == true);
        if reachable == [true, false, false] && seen["ready"] == false { Ok(()) } else { Err(seen) }
    });
    cluster.call_at(&[1], TIMEOUT, &["status"]).expect_code(0);
    // The command waits out its timeout for a quorum.
    let unready = eventually_blocking("the survivor to miss its leader", || {
        let unready = cluster.call_at(&[1], "4s", &["status", "--ready"]);
        if unready.stderr.contains("is not ready: no leader") { Ok(unready) } else { Err(unready) }
    });
    unready.expect_code(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_member_without_a_leader_reports_its_disk_and_flags() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.spawn_all().await;
    cluster.call(&["put", "k", "v"]).expect_code(0);
    let node = |cluster: &Cluster| {
        eventually_blocking("node 1 to report", || {
            let node = cluster.call_at(&[1], TIMEOUT, &["status", "--json"]).json()["nodes"][0].take();
            if node["no_lead"].is_boolean() { Ok(node) } else { Err(node) }
        })
    };
    eventually_blocking("node 1 to have the write", || node(&cluster)["pairs"] == 1);
    assert_eq!(node(&cluster)["no_lead"], false);
    cluster.kill_all();
    cluster.spawn_with(1, &["--no-lead", "--disk-quota", "1GiB"]);
    let node = node(&cluster);
    let [used, free] = ["disk_bytes", "disk_free_bytes"].map(|name| node[name].as_u64().unwrap());
    assert!(used > 0 && (1..1 << 30).contains(&free) && node["no_lead"] == true, "{node}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_readiness_check_is_not_timed_as_a_read() {
    let nodes = Nodes::start(1).await;
    let monitor = nodes[1].node.monitor();
    let reads = async || {
        metric_value(
            &monitor.metrics_text().await.unwrap(),
            r#"raftmap_request_duration_seconds_count{op="read"}"#,
        )
    };
    let before = reads().await;
    eventually("readiness", async || monitor.readiness().await.unwrap() == Readiness::Ready).await;
    assert_eq!(reads().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metric_that_an_alert_rule_names_is_exported() {
    let mut cluster = Cluster::prepare(2, &[]);
    let all = [
        spawn_with_http(&mut cluster, 1),
        spawn_with_http_and_flags(&mut cluster, 2, &["--memory", "16MiB"]),
    ];
    cluster.bootstrap();
    // Only node 2 moves to tables.
    (0..40).for_each(|key| _ = cluster.call(&["put", &key.to_string(), &"v".repeat(100_000)]).expect_code(0));
    let rules = include_str!("../../examples/deploy/monitoring/alerts.yml");
    let message = rules.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    let named = Vec::from_iter(message.filter(|word| word.starts_with("raftmap_")));
    assert!(named.len() > 20);
    eventually_blocking("the leader to export them", || {
        let text = all.map(|address| wait_for_http_status(address, "/metrics", 200)).concat();
        let has = |name| text.lines().any(|line| line.split([' ', '{']).next() == Some(name));
        let missing = Vec::from_iter(named.iter().copied().filter(|name| !has(name)));
        if missing.is_empty() { Ok(()) } else { Err(missing) }
    });
    let text = wait_for_http_status(all[0], "/metrics", 200);
    assert!(!text.contains("raftmap_table") && text.contains(r#"sent_total{content="changes"}"#), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_http_clients_do_not_lock_out_a_health_probe() {
    let mut cluster = Cluster::prepare(1, &[]);
    let address = spawn_with_http(&mut cluster, 1);
    cluster.bootstrap();
    wait_for_http_status(address, "/readyz", 200);
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(1))).unwrap().count();
    let before = descriptors();
    let idle = Vec::from_iter((0..250).map(|_| TcpStream::connect(address).unwrap()));
    assert_eq!(send_http_request(address, "GET /livez").unwrap().0, 200);
    assert!(descriptors() < before + 150, "{} after {before}", descriptors());
    cluster.call(&["put", "k", "v"]).expect_code(0);
    drop(idle);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_http_listener_is_live_before_its_node_starts_and_not_after_it_stops() {
    let listener = raftmap::http::listen(([127, 0, 0, 1], 0).into()).await.unwrap();
    let code = |path| send_http_request(listener.address(), path).unwrap().0;
    assert_eq!([code("GET /livez"), code("GET /readyz"), code("GET /")], [200, 503, 200]);
    let mut nodes = Nodes::start(1).await;
    listener.show(Some(nodes[1].node.monitor()));
    wait_for_http_status(listener.address(), "/readyz", 200);
    nodes.shutdown(1).await;
    assert_eq!(code("GET /livez"), 503);
}

#[tokio::test]
async fn each_of_many_concurrent_gets_counts_in_the_metrics() {
    const GETS: u32 = 200;
    let nodes = Nodes::start(1).await;
    let options = raftmap::ConnectOptions::default();
    let clerk =
        raftmap::Clerk::connect(&[nodes.address(1)], &options).unwrap().with_deadline(support::DEADLINE);
    clerk.put("key", "v").await.unwrap();

    let mut gets = tokio::task::JoinSet::new();
    for _ in 0..GETS {
        let clerk = clerk.clone();
        gets.spawn(async move { clerk.get("key").await.unwrap() });
    }
    gets.join_all().await;

    let text = nodes[1].node.monitor().metrics_text().await.unwrap();
    for name in
        [r#"raftmap_requests_total{op="read"}"#, r#"raftmap_request_duration_seconds_count{op="read"}"#]
    {
        assert!(metric_value(&text, name) >= Some(GETS.into()), "{name} in {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_gets_metrics_and_leader_changes_without_an_http_listener() {
    let mut nodes = Nodes::start(1).await;
    let (monitor, clerk) = (nodes[1].node.monitor(), &nodes[1]);
    let before = monitor.metrics_text().await.unwrap();
    for key in ["a", "b", "c"] {
        clerk.put(key, "v").await.unwrap();
    }
    clerk.get("a").await.unwrap();
    let after = monitor.metrics_text().await.unwrap();
    let growth = |name| metric_value(&after, name).unwrap() - metric_value(&before, name).unwrap();
    assert_eq!(growth("raftmap_map_pairs"), 3.0, "{after}");
    // A write that takes long is sent again.
    let sent = growth(r#"raftmap_requests_total{op="write"}"#);
    assert!(
        (3.0..=sent).contains(&growth(r#"raftmap_request_duration_seconds_count{op="write"}"#)),
        "{after}"
    );
    assert!(growth(r#"raftmap_request_duration_seconds_count{op="read"}"#) >= 1.0, "{after}");
    assert!(
        growth("raftmap_fsync_duration_seconds_count") >= 3.0
            && growth("raftmap_fsync_duration_seconds_sum") > 0.0
    );
    assert_eq!(metric_value(&after, "raftmap_is_leader"), Some(1.0));
    nodes.shutdown(1).await;

    let mut nodes = Nodes::start(3).await;
    let monitor = nodes[1].node.monitor();
    eventually("readiness", async || monitor.readiness().await.unwrap() == Readiness::Ready).await;
    let old = nodes.leader().await;
    let other = old % 3 + 1;
    let [mut changes, mut ending] = [other, old].map(|id| nodes[id].node.monitor().changes());
    let mut view = within_deadline(changes.next()).await.unwrap();
    assert_eq!(view.members.len(), 3);
    nodes.crash(old);
    while within_deadline(ending.next()).await.is_some() {}
    while view.leader.is_none_or(|leader| leader == old) {
        view = within_deadline(changes.next()).await.unwrap();
    }
    nodes[other].remove_member(old).await.unwrap();
    while within_deadline(changes.next()).await.unwrap().members.len() != 2 {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_whose_disk_is_too_small_says_so_in_status_at_readyz_and_in_a_metric() {
    let mut cluster = Cluster::prepare(2, &["--memory", "32MiB"]);
    cluster.initial_members = vec![1];
    cluster.spawn(1);
    cluster.bootstrap();
    let clerk = cluster.clerk_of(&[1]);
    eventually("a quota by the disk", async || clerk.quota().await.is_ok_and(|it| it.limit > Some(32 << 20)))
        .await;
    BulkPairs::default().put(&clerk, 0..24 * PAIRS_PER_MIB).await;

    let joiner = spawn_with_http_and_flags(&mut cluster, 2, &["--disk-quota", "20MiB"]);
    let cause = "waits for room on its disk, which has";
    eventually_blocking("status to name the disk", || {
        cluster.call(&["status"]).stdout_text().contains(cause)
    });
    assert!(wait_for_http_status(joiner, "/readyz", 503).contains(cause));
    let metrics = wait_for_http_status(joiner, "/metrics", 200);
    assert_eq!(metric_value(&metrics, r#"raftmap_apply_stalled{cause="space"}"#), Some(1.0));

    cluster.kill(2);
    cluster.spawn_with(2, &["--http", "127.0.0.1:0"]);
    let joiner = http_address(&cluster, 2, 1);
    wait_for_http_status(joiner, "/readyz", 200);
    assert_eq!(cluster.counters(2).await["node_stalled_by_space_now"], 0);
}
