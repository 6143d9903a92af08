//! The paths of `serve --http`, its metrics, the lines of `--log-format json`, and the messages to a service manager.

use std::fs;
use std::os::unix::net::UnixDatagram;

use support::{DEADLINE, TIMEOUT, eventually_blocking, raftmap_command};

use super::commands::{run_as_operator, run_in_folder};
use super::fixtures::v0_4::{ALONE, IN_TABLES};
use super::fixtures::{v0_8, v0_9};
use super::http::request;
use super::json::{assert_exit_code_and_fields, assert_json_fields};
use super::resp::logged_address;

/// The start of a sample's line, after `raftmap_`. `fill_ratio` is left out: it exists only while a snapshot arrives.
const SAMPLES: &str = r#"
    build_info{version= has_leader is_leader leader_changes_total term voters failures_tolerated
    commit_index applied_index peer_connected{peer="2"} peer_lag_entries{peer="2"} map_pairs map_bytes
    map_quota_bytes sessions watches log_bytes disk_bytes disk_full log_lines_dropped_total
    requests_total{op="write"} requests_total{op="transaction"} requests_total{op="read"}
    requests_total{op="watch"} requests_total{op="other"} requests_refused_total{reason="busy"}
    snapshots_total{direction="written"} snapshots_total{direction="sent"}
    snapshots_total{direction="received"} connections_refused_total{reason="handshake"}
    connections_refused_total{reason="too_many_handshakes"}
    connections_refused_total{reason="too_many_clients"} request_duration_seconds_bucket{op="write",le=
    request_duration_seconds_sum{op="read"} request_duration_seconds_count{op="read"}
    fsync_duration_seconds_bucket{le= fsync_duration_seconds_sum fsync_duration_seconds_count ready
    cluster_info{cluster_id= restore_epoch expects_peers starts_total last_index wrong_address{member="2"}
    disk_free_bytes disk_spare_bytes disk_needed_bytes memory_limit_bytes memory_resident_bytes tables
    table_bytes table_superseded_bytes table_memory_bytes{part="tree"} table_memory_bytes{part="cache"}
    table_memory_limit_bytes{part="cache"}
    cache_hits_total{block="data"} cache_hits_total{block="index"}
    cache_misses_total{block="data"} cache_misses_total{block="index"} cold_reads_total table_flushes_total
    table_merges_running table_merges_total table_merged_bytes_total merge_wait_seconds_total scrub_ratio
    scrub_period_seconds scrub_age_seconds scrub_passes_total scrub_bytes_total table_damaged
    table_awaits_repair table_damage_total table_repairs_total transfers_sent_total{content="whole"}
    transfers_sent_total{content="changes"} transfers_received_total{content="whole"}
    transfers_received_total{content="changes"} transfer_received_bytes_total apply_stalled{cause= disk_short"#;

/// Of a node in `/status`, as in `status --json`.
const NODE_FIELDS: &str = "\
    id=1 ready not_ready seat=voter disk_short no_lead=false disk_free_bytes# \
    disk_spare_bytes# memory.limit_bytes=16777216 memory.resident_bytes# transfers.sent_whole# \
    transfers.sent_changes# transfers.received_whole# transfers.received_changes# transfers.received_bytes# \
    tables.scrub_period_s=7200 tables.room_bytes# tables.room_needed_bytes# counters.map_room_bytes_now# \
    counters.map_room_needed_bytes_now# counters.node_stamped_reads# version$ ca.issuer$ ca.trusted.0$ \
    ca.waits_for tables.superseded_file_bytes# counters.map_superseded_file_bytes_now#";

/// The numbers in its `tables`.
const TABLE_FIELDS: &str = "count bytes superseded_bytes transient_bytes full_merge_bytes tree_bytes cache_bytes \
    cache_limit_bytes cache_hits cache_misses index_hits index_misses cold_reads flushes merges_running \
    merges merged_bytes writes_wait writes_waited_ms scrub_done_bytes scrub_total_bytes scrub_age_s scrub_passes scrubbed_bytes \
    damaged awaits_repair damage_found repairs";

/// The numbers in its `counters`.
const COUNTERS: &str = "map_awaits_repair_now map_cache_bytes_now map_cache_hits map_cache_limit_bytes_now map_cache_misses \
    map_cold_reads map_damage_found map_damaged_now map_full_merge_bytes_now map_index_hits map_index_misses map_merged_bytes \
    map_merges_now map_repairs map_scrub_done_bytes_now map_scrub_elapsed_s_now map_scrub_passes map_scrub_period_s_now \
    map_scrub_total_bytes_now map_scrubbed_bytes map_superseded_bytes_now map_table_bytes_now map_table_merges map_tables_now \
    map_tables_written map_transient_table_bytes_now map_tree_bytes_now \
    map_writes_wait_now map_writes_waited_ms node_disk_free_bytes_now node_memory_bytes_now node_resident_bytes_now \
    node_snapshots_received_bytes node_snapshots_received_changes node_snapshots_received_whole node_snapshots_sent_changes \
    node_snapshots_sent_whole node_span_transactions node_turn_commits";

/// Node 3 does not run.
const CLUSTER_FIELDS: &str = "\
    node=1 ready not_ready cluster_id$ nodes.1.id=2 history.0.age_s# history.0.writes_per_s# \
    history.0.reads_per_s# history.0.write_ms history.0.read_ms history.0.sync_ms nodes.1.no_lead=true \
    nodes.2.reachable=false nodes.2.silent_s history.0.leader history.0.is_new_leader";

/// The node is configured by variables.
#[tokio::test(flavor = "multi_thread")]
async fn every_released_http_path_and_metric_is_served() {
    // The copied directories of later releases would wait for node 3.
    let folder = v0_8::unpack();
    let mut cluster = IN_TABLES.cluster(folder.path());
    let mut serve = raftmap_command(&["serve", "--exit-with-stdin"]);
    serve.current_dir(&folder).stdin(std::process::Stdio::piped()).envs([
        ("RAFTMAP_ID", "1"),
        ("RAFTMAP_DIR", "members-tables/node-1"),
        ("RAFTMAP_LISTEN", &cluster.addresses[&1].to_string()),
        ("RAFTMAP_JOIN", &cluster.servers()),
        ("RAFTMAP_IDENTITY", "secrets/node-1"),
        ("RAFTMAP_LIMIT_VALUE", "64KiB"),
        ("RAFTMAP_SCRUB_PERIOD", "2h"),
        ("RAFTMAP_MAX_RAFT_STATE", "1MiB"),
        ("RAFTMAP_ELECTION_MIN", "1s"),
        ("RAFTMAP_ELECTION_MAX", "1500ms"),
        ("RAFTMAP_NO_LEAD", "false"),
        ("RAFTMAP_NO_REPAIR", "true"),
        ("RAFTMAP_MEMORY", "16MiB"),
        ("RAFTMAP_DISK_QUOTA", ""),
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
    assert_eq!(code("GET", "/readyz/cluster"), 503);

    // Node 1 must lead for some of the metrics.
    cluster.spawn_with(2, &["--no-lead"]);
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
    let tables = TABLE_FIELDS.split(' ').map(|name| format!(" tables.{name}#"));
    let counters = COUNTERS.split(' ').map(|name| format!(" counters.{name}#"));
    let fields = format!("{NODE_FIELDS}{}", String::from_iter(tables.chain(counters)));
    assert_json_fields("/status", &get("/status", &[]), &fields);
    // Node 1 has moved, and so lists the silent node 3 only once the cluster has recorded that.
    assert_json_fields(
        "/status/cluster",
        &get("/status/cluster", &["is_new_leader", r#""reachable":false"#]),
        CLUSTER_FIELDS,
    );
    let metrics = get("/metrics", &["\nraftmap_is_leader 1", "\nraftmap_failures_tolerated "]);
    for sample in SAMPLES.split_whitespace() {
        let start = format!("\nraftmap_{sample}{}", if sample.ends_with('=') { "" } else { " " });
        assert!(metrics.contains(&start), "{sample}:\n{metrics}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_waits_for_init_and_notifies_its_service_manager() {
    let temp = v0_9::unpack();
    let (folder, socket) = (temp.path(), temp.path().join("notify"));
    let manager = UnixDatagram::bind(&socket).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut cluster = ALONE.cluster(folder);
    cluster.initial_members.clear();
    let init = |cluster: &support::Cluster, timeout: &str, code, fields| {
        let command =
            raftmap_command(&["init", "--json", "--identity", "secrets/node-1", "--timeout", timeout]);
        assert_exit_code_and_fields(
            "init",
            &run_in_folder(command, folder, &format!("--peers 1={}", cluster.servers())),
            code,
            fields,
        );
    };
    init(&cluster, "100ms", 4, "error$ exit_code=4");

    // The file names of a Kubernetes TLS secret.
    fs::remove_dir_all(folder.join("secrets/node-1")).unwrap();
    let issue = "cert node --cluster secrets/cluster --id 1 --out secrets/node-1";
    assert_exit_code_and_fields(issue, &run_in_folder(raftmap_command(&[]), folder, issue), 0, "");
    for (name, other) in [("ca.pem", "ca.crt"), ("cert.pem", "tls.crt"), ("key.pem", "tls.key")] {
        let identity = folder.join("secrets/node-1");
        fs::rename(identity.join(name), identity.join(other)).unwrap();
    }
    cluster.spawn_command(1, cluster.serve_command(1).env("NOTIFY_SOCKET", &socket));
    let mut message = [0; 1_024];
    let mut receive = || {
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    while !receive().contains("READY=1") {}
    cluster.wait_state(1, raftmap::cluster::BootstrapState::AwaitsInit).await;
    let waits = "ready=false not_ready$ cluster_id=null nodes.0.bootstrap_state=awaits_init";
    // The command waits for readiness until its timeout, and ends with 4 if the node has not answered by then.
    let status = || Some(run_as_operator(&cluster, folder, "status --ready --json --timeout 2s"));
    let answered =
        eventually_blocking("an answer", || status().filter(|ended| ended.status.code() != Some(4)));
    assert_exit_code_and_fields("status --ready", &answered, 1, waits);
    init(&cluster, TIMEOUT, 0, "cluster_id$ created=true");
    init(&cluster, TIMEOUT, 0, "cluster_id$ created=false");
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_feeds_the_watchdog_of_a_service_manager_at_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    let folder = v0_9::unpack();
    // The folder's name is unique.
    let name = folder.path().display().to_string();
    let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut cluster = ALONE.cluster(folder.path());
    let mut serve = cluster.serve_command(1);
    serve.env("NOTIFY_SOCKET", format!("@{name}")).env("WATCHDOG_USEC", "400000").env_remove("WATCHDOG_PID");
    cluster.spawn_command(1, &mut serve);
    eventually_blocking("a sign of life", || {
        let mut message = [0; 1_024];
        let length = manager.recv(&mut message).unwrap();
        message[..length].starts_with(b"WATCHDOG=1")
    });
}
