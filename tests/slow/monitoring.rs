//! Readiness, metrics and the HTTP listener. tests/monitoring has the tests with Prometheus and a browser.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use raftmap::{Monitor, Readiness};
use serde_json::Value;

use support::{Cluster, DEADLINE};

fn send(address: SocketAddr, request: &str) -> std::io::Result<(u16, String)> {
    let (mut stream, mut text) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(DEADLINE))?;
    stream.write_all(format!("{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").as_bytes())?;
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
    Ok((head[9..12].parse().unwrap(), body.to_owned()))
}

/// The body, once the path responds with this code.
#[track_caller]
fn once(address: SocketAddr, path: &str, code: u16) -> String {
    let begun = Instant::now();
    loop {
        match send(address, &format!("GET {path}")) {
            Ok((got, body)) if got == code => return body,
            other => assert!(begun.elapsed() < DEADLINE, "{path}: {other:?}"),
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Starts a node with a listener, and returns that listener's address.
fn spawn(cluster: &mut Cluster, id: u64) -> SocketAddr {
    cluster.spawn_with(id, &["--http", "127.0.0.1:0"]);
    let (begun, words) = (Instant::now(), format!("node {id} serves its status at http://"));
    loop {
        if let Some((line, _)) =
            cluster.logs().rsplit_once(&words).and_then(|(_, rest)| rest.split_once('\n'))
        {
            return line.parse().unwrap();
        }
        assert!(begun.elapsed() < DEADLINE, "{}", cluster.logs());
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn metric(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_live_without_a_quorum_and_ready_only_with_one() {
    let mut cluster = Cluster::prepare(3, &[]);
    let first = spawn(&mut cluster, 1);
    once(first, "/livez", 200);
    once(first, "/status", 200);
    assert_eq!(send(first, "GET /readyz").unwrap().0, 503);

    let all = [first, spawn(&mut cluster, 2), spawn(&mut cluster, 3)];
    all.iter().for_each(|address| assert_eq!(once(*address, "/readyz", 200), "ready\n"));
    let json = cluster.call(&["status", "--ready", "--json", "--timeout", "30s"]).code(0).json();
    assert_eq!((&json["ready"], &json["nodes"][2]["ready"]), (&true.into(), &true.into()), "{json}");
    cluster.call(&["put", "secret-key", "secret-value", "--timeout", "30s"]).code(0);
    let own: Value = serde_json::from_str(&once(first, "/status", 200)).unwrap();
    let fields = |node: &Value| Vec::from_iter(node.as_object().unwrap().keys().cloned());
    assert_eq!(
        (fields(&own), &own["version"]),
        (fields(&json["nodes"][0]), &env!("CARGO_PKG_VERSION").into())
    );
    for path in ["/", "/metrics", "/status", "/status/cluster"] {
        assert!(all.iter().all(|address| !once(*address, path, 200).contains("secret-")), "{path}");
    }
    assert_eq!([send(first, "POST /status").unwrap().0, send(first, "GET /keys").unwrap().0], [405, 404]);

    cluster.kill(2);
    cluster.kill(3);
    once(first, "/readyz", 503);
    once(first, "/livez", 200);
    let seen: Value = serde_json::from_str(&once(first, "/status/cluster", 200)).unwrap();
    let reachable =
        Vec::from_iter(seen["nodes"].as_array().unwrap().iter().map(|node| node["reachable"] == true));
    assert_eq!((reachable, &seen["ready"]), (vec![true, false, false], &false.into()), "{seen}");
    let (survivor, identity) = (cluster.addresses[&1].to_string(), cluster.reach()[3].clone());
    let status = ["status", "--servers", &survivor, "--identity", &identity, "--timeout", "4s"];
    support::run(&status).code(0);
    let unready = support::run(&[&status[..], &["--ready"]].concat()).code(1);
    assert!(unready.stderr.contains("is not ready: no leader"), "{unready:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn many_clients_neither_lock_out_a_probe_nor_load_the_node() {
    let mut cluster = Cluster::prepare(1, &[]);
    let address = spawn(&mut cluster, 1);
    once(address, "/readyz", 200);
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(1))).unwrap().count();
    let before = descriptors();
    let idle = Vec::from_iter((0..250).map(|_| TcpStream::connect(address).unwrap()));
    assert_eq!(send(address, "GET /livez").unwrap().0, 200);
    assert!(descriptors() < before + 150, "{} after {before}", descriptors());
    cluster.call(&["put", "k", "v", "--timeout", "30s"]).code(0);
    drop(idle);

    // However many ask, and hang up without the response, the node is asked a few times a second.
    let asked = || metric(&once(address, "/metrics", 200), r#"raftmap_requests_total{op="other"}"#).unwrap();
    let (begun, before) = (Instant::now(), asked());
    let impatient = Vec::from_iter((0..400).map(|_| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(b"GET /status HTTP/1.1\r\n\r\n").map(|()| stream).ok()
    }));
    drop(impatient);
    once(address, "/status", 200);
    std::thread::sleep(Duration::from_millis(300));
    let growth = asked() - before;
    assert!(growth < 60.0 * (1.0 + begun.elapsed().as_secs_f64()), "{growth} in {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listener_is_live_before_its_node_and_not_after_it() {
    let (dir, listener) =
        (tempfile::tempdir().unwrap(), raftmap::http::listen(([127, 0, 0, 1], 0).into()).await.unwrap());
    let code = |path| send(listener.address(), path).unwrap().0;
    assert_eq!([code("GET /livez"), code("GET /readyz"), code("GET /")], [200, 503, 200]);
    let node = raftmap::local_cluster(1, dir.path()).await.unwrap().remove(0);
    listener.show(Some(node.monitor()));
    once(listener.address(), "/readyz", 200);
    node.shutdown().await.unwrap();
    assert_eq!(code("GET /livez"), 503);
}

async fn ready(monitor: &Monitor) {
    let begun = Instant::now();
    while monitor.readiness().await.unwrap() != Readiness::Ready {
        assert!(begun.elapsed() < DEADLINE);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_gets_metrics_and_changes_without_a_listener() {
    let dir = tempfile::tempdir().unwrap();
    let node = raftmap::local_cluster(1, dir.path()).await.unwrap().remove(0);
    let (monitor, clerk) = (node.monitor(), node.with_deadline(DEADLINE));
    let before = monitor.metrics_text().await.unwrap();
    for key in ["a", "b", "c"] {
        clerk.put(key, "v").await.unwrap();
    }
    clerk.get("a").await.unwrap();
    let after = monitor.metrics_text().await.unwrap();
    let growth = |name| metric(&after, name).unwrap() - metric(&before, name).unwrap();
    assert_eq!(growth("raftmap_map_pairs"), 3.0, "{after}");
    assert_eq!(growth(r#"raftmap_request_duration_seconds_count{op="write"}"#), 3.0, "{after}");
    assert!(growth(r#"raftmap_requests_total{op="write"}"#) >= 3.0, "{after}");
    assert!(growth(r#"raftmap_request_duration_seconds_count{op="read"}"#) >= 1.0, "{after}");
    assert!(
        growth("raftmap_fsync_duration_seconds_count") >= 3.0
            && growth("raftmap_fsync_duration_seconds_sum") > 0.0
    );
    assert_eq!(metric(&after, "raftmap_is_leader"), Some(1.0));
    node.shutdown().await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut nodes = raftmap::local_cluster(3, dir.path()).await.unwrap();
    ready(&nodes[0].monitor()).await;
    let leader = nodes[0].with_deadline(DEADLINE).members().await.unwrap().node;
    let old = nodes.remove(leader as usize - 1);
    let (mut changes, mut ending) = (nodes[0].monitor().changes(), old.monitor().changes());
    assert_eq!(changes.next().await.unwrap().members.len(), 3);
    old.crash();
    let seen = async {
        while ending.next().await.is_some() {}
        while changes.next().await.unwrap().leader.is_none_or(|new| new == leader) {}
        nodes[0].with_deadline(DEADLINE).remove_member(leader).await.unwrap();
        while changes.next().await.unwrap().members.len() != 2 {}
    };
    tokio::time::timeout(2 * DEADLINE, seen).await.unwrap();
}
