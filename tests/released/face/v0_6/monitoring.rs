//! The fields of `status` and the metric that 0.6.0 added, from a member with tables.

use super::fixtures::v0_6::{self, IN_TABLES};
use super::http::request;
use super::json::assert_json_fields;
use super::resp::logged_address;

/// Of a node in `/status`, as in `status --json`.
const NODE_FIELDS: &str = "version$ ca.issuer$ ca.trusted.0$ ca.waits_for tables.superseded_file_bytes# \
    counters.map_superseded_file_bytes_now#";

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_tables_has_every_released_status_field_and_metric() {
    let folder = v0_6::unpack();
    let mut cluster = IN_TABLES.cluster(folder.path());
    cluster.spawn_with(1, &["--http", "127.0.0.1:0"]);
    cluster.spawn_each(&[2, 3]);
    cluster.wait_all_applied().await;

    let address = logged_address(&cluster, "http").await;
    assert_json_fields("/status", &request(&address, "GET", "/status").1, NODE_FIELDS);
    assert!(request(&address, "GET", "/metrics").1.contains("raftmap_apply_stalled"));
    assert_json_fields("status", cluster.call(&["status", "--json"]).stdout_text(), "version_held_by");
}
