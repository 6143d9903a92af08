//! The counters and the fields of `status` that 0.5.0 added, from a member with tables.

use super::fixtures::v0_5::{self, IN_TABLES};
use super::http::request;
use super::json::assert_json_fields;
use super::resp::logged_address;

/// Of a node in `/status`, as in `status --json`.
const NODE_FIELDS: &str = "tables.room_bytes# tables.room_needed_bytes# counters.map_room_bytes_now# \
    counters.map_room_needed_bytes_now# counters.node_stamped_reads#";

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_tables_has_every_released_counter_and_status_field() {
    let folder = v0_5::unpack();
    let mut cluster = IN_TABLES.cluster(folder.path());
    cluster.spawn_with(1, &["--http", "127.0.0.1:0", "--max-protocol", "5"]);
    cluster.spawn(2);
    cluster.clerk().len().await.unwrap();

    let address = logged_address(&cluster, "http").await;
    assert_json_fields("/status", &request(&address, "GET", "/status").1, NODE_FIELDS);
}
