//! The metrics, the counters and the fields of `status` that 0.4.0 added, from members with tables, and the messages to a service
//! manager.

use support::eventually_blocking;

use super::fixtures::v0_4::{self, IN_TABLES};
use super::http::request;
use super::json::assert_json_fields;
use super::resp::logged_address;

/// The start of a sample's line, after `raftmap_`.
const SAMPLES: &str = r#"ready cluster_info{cluster_id= restore_epoch expects_peers starts_total last_index wrong_address{member="2"}
    disk_free_bytes disk_spare_bytes disk_needed_bytes memory_limit_bytes memory_resident_bytes tables table_bytes
    table_superseded_bytes table_memory_bytes{part="tree"} table_memory_bytes{part="cache"} table_memory_bytes{part="ttls"}
    table_memory_limit_bytes{part="cache"} table_memory_limit_bytes{part="ttls"} cache_hits_total{block="data"}
    cache_hits_total{block="index"} cache_misses_total{block="data"} cache_misses_total{block="index"} cold_reads_total
    table_flushes_total table_merges_running table_merges_total table_merged_bytes_total merge_wait_seconds_total scrub_ratio
    scrub_period_seconds scrub_age_seconds scrub_passes_total scrub_bytes_total table_damaged table_awaits_repair
    table_damage_total table_repairs_total transfers_sent_total{content="whole"} transfers_sent_total{content="changes"}
    transfers_received_total{content="whole"} transfers_received_total{content="changes"} transfer_received_bytes_total"#;

/// Of a node in `/status`, as in `status --json`.
const NODE_FIELDS: &str = "no_lead=false disk_free_bytes# disk_spare_bytes# memory.limit_bytes=16777216 memory.resident_bytes# \
    transfers.sent_whole# transfers.sent_changes# transfers.received_whole# transfers.received_changes# transfers.received_bytes# \
    tables.scrub_period_s=7200";

/// The numbers in its `tables`.
const TABLE_FIELDS: &str = "count bytes superseded_bytes transient_bytes full_merge_bytes tree_bytes cache_bytes \
    cache_limit_bytes ttl_bytes ttl_limit_bytes cache_hits cache_misses index_hits index_misses cold_reads flushes merges_running \
    merges merged_bytes writes_wait writes_waited_ms scrub_done_bytes scrub_total_bytes scrub_age_s scrub_passes scrubbed_bytes \
    damaged awaits_repair damage_found repairs";

/// The numbers in its `counters`.
const COUNTERS: &str = "map_awaits_repair_now map_cache_bytes_now map_cache_hits map_cache_limit_bytes_now map_cache_misses \
    map_cold_reads map_damage_found map_damaged_now map_full_merge_bytes_now map_index_hits map_index_misses map_merged_bytes \
    map_merges_now map_repairs map_scrub_done_bytes_now map_scrub_elapsed_s_now map_scrub_passes map_scrub_period_s_now \
    map_scrub_total_bytes_now map_scrubbed_bytes map_superseded_bytes_now map_table_bytes_now map_table_merges map_tables_now \
    map_tables_written map_transient_table_bytes_now map_tree_bytes_now map_ttl_bytes_now map_ttl_limit_bytes_now \
    map_writes_wait_now map_writes_waited_ms node_disk_free_bytes_now node_memory_bytes_now node_resident_bytes_now \
    node_snapshots_received_bytes node_snapshots_received_changes node_snapshots_received_whole node_snapshots_sent_changes \
    node_snapshots_sent_whole node_span_transactions node_turn_commits";

/// Node 3 does not run.
const CLUSTER_FIELDS: &str =
    "nodes.1.no_lead=true nodes.2.reachable=false nodes.2.silent_s history.0.leader history.0.is_new_leader";

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_tables_has_every_released_metric_and_status_field() {
    let folder = v0_4::unpack();
    let mut cluster = IN_TABLES.cluster(folder.path());
    let mut serve = cluster.serve_command(1);
    serve.args(["--http", "127.0.0.1:0"]).env("RAFTMAP_SCRUB_PERIOD", "2h");
    cluster.spawn_command(1, &mut serve);
    cluster.spawn_with(2, &["--no-lead"]);
    cluster.clerk().len().await.unwrap();
    let address = logged_address(&cluster, "http").await;

    let metrics = request(&address, "GET", "/metrics").1;
    for sample in SAMPLES.split_whitespace() {
        let start = format!("\nraftmap_{sample}{}", if sample.ends_with('=') { "" } else { " " });
        assert!(metrics.contains(&start), "{sample}:\n{metrics}");
    }

    let node = request(&address, "GET", "/status").1;
    let tables = TABLE_FIELDS.split(' ').map(|name| format!(" tables.{name}#"));
    let counters = COUNTERS.split(' ').map(|name| format!(" counters.{name}#"));
    assert_json_fields(
        "/status",
        &node,
        &format!("{NODE_FIELDS}{}", String::from_iter(tables.chain(counters))),
    );

    let with_history =
        || Some(request(&address, "GET", "/status/cluster").1).filter(|body| body.contains("is_new_leader"));
    assert_json_fields("/status/cluster", &eventually_blocking("a history", with_history), CLUSTER_FIELDS);
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_feeds_the_watchdog_of_a_service_manager_at_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    use support::DEADLINE;

    use super::fixtures::v0_4::ALONE;

    let folder = v0_4::unpack();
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
