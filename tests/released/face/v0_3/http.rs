//! The paths of `serve --http`, its metrics, and the lines of `--log-format json`. The node is configured by variables.

use support::{eventually_blocking, raftmap_command};

use super::super::http::request;
use super::fixtures::v0_3::{self, LEARNER, MEMBERS};
use super::json::assert_json_fields;
use super::resp::logged_address;

/// The start of a sample's line, after `raftmap_`. `fill_ratio` is left out: it exists only while a snapshot arrives.
const SAMPLES: &str = r#"build_info{version= has_leader is_leader leader_changes_total term voters failures_tolerated commit_index
    applied_index peer_connected{peer="2"} peer_lag_entries{peer="2"} map_pairs map_bytes map_quota_bytes sessions watches
    log_bytes disk_bytes disk_full log_lines_dropped_total requests_total{op="write"} requests_total{op="transaction"}
    requests_total{op="read"} requests_total{op="watch"} requests_total{op="other"} requests_refused_total{reason="busy"}
    snapshots_total{direction="written"} snapshots_total{direction="sent"} snapshots_total{direction="received"}
    connections_refused_total{reason="handshake"} connections_refused_total{reason="too_many_handshakes"}
    connections_refused_total{reason="too_many_clients"} request_duration_seconds_bucket{op="write",le=
    request_duration_seconds_sum{op="read"} request_duration_seconds_count{op="read"} fsync_duration_seconds_bucket{le=
    fsync_duration_seconds_sum fsync_duration_seconds_count"#;

const CLUSTER_FIELDS: &str = "node=1 ready not_ready cluster_id$ nodes.1.id=2 history.0.age_s# history.0.writes_per_s# \
    history.0.reads_per_s# history.0.write_ms history.0.read_ms history.0.sync_ms";

#[tokio::test(flavor = "multi_thread")]
async fn every_released_http_path_and_metric_is_served() {
    let folder = v0_3::unpack();
    let mut cluster = v0_3::cluster(folder.path(), MEMBERS);
    let mut serve = raftmap_command(&["serve", "--exit-with-stdin"]);
    serve.current_dir(&folder).stdin(std::process::Stdio::piped()).envs([
        ("RAFTMAP_ID", "1"),
        ("RAFTMAP_DIR", "members/node-1"),
        ("RAFTMAP_LISTEN", &cluster.addresses[&1].to_string()),
        ("RAFTMAP_JOIN", &cluster.servers()),
        ("RAFTMAP_IDENTITY", "secrets/node-1"),
        ("RAFTMAP_LIMIT_VALUE", "4KiB"),
        ("RAFTMAP_ELECTION_MIN", "1s"),
        ("RAFTMAP_ELECTION_MAX", "1500ms"),
        ("RAFTMAP_NO_LEAD", "false"),
        ("RAFTMAP_NO_REPAIR", "true"),
        ("RAFTMAP_MEMORY", ""),
        ("RAFTMAP_HTTP", "127.0.0.1:0"),
        ("RAFTMAP_LOG_FORMAT", "json"),
    ]);
    cluster.spawn_command(1, &mut serve);
    let address = logged_address(&cluster, "http").await;
    assert_json_fields("log", cluster.log(1).lines().next().unwrap(), "timestamp$ level$ message$ target$");
    let code = |method, path| request(&address, method, path).0;
    let codes =
        [("GET", "/livez"), ("HEAD", "/"), ("GET", "/readyz"), ("GET", "/absent"), ("POST", "/status")];
    assert_eq!(codes.map(|(method, path)| code(method, path)), [200, 200, 503, 404, 405]);

    // Node 1 must lead for some of the metrics.
    (2..LEARNER).for_each(|id| cluster.spawn_with(id, &["--no-lead"]));
    let get = |path, wanted: &[&str]| {
        let with_all = || {
            let (code, body) = request(&address, "GET", path);
            if code == 200 && wanted.iter().all(|text| body.contains(text)) {
                Ok(body)
            } else {
                Err((code, body))
            }
        };
        eventually_blocking(&format!("{wanted:?} in {path}"), with_all)
    };
    get("/readyz", &[]);
    assert_json_fields(
        "/status",
        &get("/status", &[]),
        "id=1 ready not_ready seat=voter counters.node_release#",
    );
    assert_json_fields("/status/cluster", &get("/status/cluster", &["age_s"]), CLUSTER_FIELDS);
    let metrics = get("/metrics", &["\nraftmap_is_leader 1", "\nraftmap_failures_tolerated "]);
    for sample in SAMPLES.split_whitespace() {
        let start = format!("\nraftmap_{sample}{}", if sample.ends_with('=') { "" } else { " " });
        assert!(metrics.contains(&start), "{sample}:\n{metrics}");
    }
}
