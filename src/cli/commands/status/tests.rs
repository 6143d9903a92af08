//! The text and JSON of `raftmap status`, from made-up reports.

use raftmap::admin::cluster_status::{AuthorityId, LoadedAuthorities, find_leader};
use raftmap::cluster::{ClusterInfo, ClusterUuid, MemberRole, NodeInfo, NodeStatus};
use raftmap::storage::types::{DiskId, Index, NodeId, Term};
use serde_json::json;

use super::*;

fn node(id: u64, role: &str, term: u64, last: u64) -> NodeStatus {
    NodeStatus {
        id: NodeId(id),
        role: role.into(),
        term: Term(term),
        leader: Some(NodeId(if role == "leader" { id } else { 1 })),
        last: Index(last),
        committed: Index(last),
        applied: Index(last),
        durable: Index(last),
        raft_state_bytes: 2_048,
        max_raft_state: None,
        disk_bytes: 3 << 20,
        snapshot: Index(7),
        fsync_p50_us: 90,
        fsync_p99_us: 400,
        syncs: 5,
        pairs: 2,
        sessions: 1,
        no_space: false,
    }
}

fn rows() -> Vec<NodeStatusRow> {
    let row = |port: u16, answer, counters: &[(&str, u64)]| {
        let counters = counters.iter().map(|(name, count)| ((*name).into(), *count)).collect();
        NodeStatusRow {
            answer,
            counters,
            ..NodeStatusRow::for_unreachable_server(
                SocketAddr::from(([127, 0, 0, 1], port)).into(),
                String::new(),
            )
        }
    };
    vec![
        row(7001, Ok(node(1, "leader", 4, 120)), &[("refused", 3)]),
        row(7002, Ok(node(2, "leader", 3, 100)), &[]),
        row(7003, Err("no server answered".into()), &[]),
    ]
}

#[test]
fn of_two_reported_leaders_status_picks_the_higher_term() {
    let rows = rows();
    assert_eq!(find_leader(responding_nodes(&rows)).map(|node| node.id), Some(NodeId(1)));
    assert_eq!(find_leader([&node(2, "follower", 9, 1)]), None);
}

#[test]
fn the_failure_tolerance_comes_from_the_leader_of_the_highest_term() {
    let mut rows = rows();
    for (row, (term, tolerates)) in rows.iter_mut().zip([(5, 0), (4, 1)]) {
        row.answer = Ok(node(term, "leader", term, 9));
        row.members.members.push(raftmap::cluster::MemberStatus::default());
        row.members.tolerates = Some(tolerates);
    }
    assert_eq!(newest_members(&rows).tolerates, Some(0));
}

#[test]
fn the_status_table_has_a_row_for_each_server_even_if_unreachable() {
    crate::cli::tests::assert_snapshot("status", &format_status_table(&rows()));
}

#[test]
fn the_table_statistics_of_status_list_only_members_with_tables_on_disk() {
    let mut rows = rows();
    let counters = [
        ("node_memory_bytes_now", 256 << 20),
        ("node_resident_bytes_now", 120 << 20),
        ("node_disk_free_bytes_now", 10 << 30),
        ("map_tables_now", 7),
        ("map_table_bytes_now", 5 << 30),
        ("map_superseded_bytes_now", 1 << 30),
        ("map_superseded_file_bytes_now", 1 << 30),
        ("map_transient_table_bytes_now", 2 << 30),
        ("map_tree_bytes_now", 9 << 20),
        ("map_cache_bytes_now", 40 << 20),
        ("map_cache_hits", 999),
        ("map_cache_misses", 1),
        ("map_table_merges", 3),
        ("map_merged_bytes", 6 << 30),
        ("map_merges_now", 1),
        ("map_writes_wait_now", 1),
        ("map_scrub_done_bytes_now", 2 << 30),
        ("map_scrub_total_bytes_now", 5 << 30),
        ("map_repairs", 1),
        ("node_snapshots_received_changes", 2),
    ];
    rows[1].counters.extend(counters.map(|(name, count)| (name.into(), count)));
    crate::cli::tests::assert_snapshot("status_with_tables", &format_status_table(&rows));
    let nodes = status_json(&rows)["nodes"].take();
    assert!(nodes[0]["tables"].is_null() && nodes[1]["tables"]["merges_running"] == 1, "{nodes}");
    assert_eq!(nodes[1]["memory"], json!({ "limit_bytes": 256 << 20, "resident_bytes": 120 << 20 }));
    assert_eq!(nodes[1]["disk_spare_bytes"], 13_u64 << 30);
    assert_eq!(nodes[1]["transfers"]["received_changes"], 2);
    rows[1].counters.extend(["map_damaged_now", "map_awaits_repair_now"].map(|name| (name.into(), 1)));
    assert!(
        format_status_table(&rows).contains("7002: a table is damaged, awaiting repair"),
        "{}",
        format_status_table(&rows)
    );
}

#[test]
fn status_shows_no_lag_for_a_leader_with_unsynced_entries() {
    let mut rows = rows();
    rows[0].answer.as_mut().unwrap().durable = Index(110);
    assert_eq!(status_json(&rows)["nodes"][0]["lag"], 0);
}

#[test]
fn without_a_leader_status_takes_the_map_size_from_the_highest_applied_index() {
    let mut rows = rows();
    for (row, (id, applied)) in rows.iter_mut().zip([(2, 9), (3, 8)]) {
        row.answer = Ok(node(id, "pre-candidate", 4, applied));
        row.counters.insert("map_used_bytes_now".into(), applied);
    }
    assert_eq!([&status_json(&rows)["used_bytes"], &status_json(&rows)["usage_from"]], [9, 2]);
    assert!(
        format_status_table(&rows).contains("seeks a leader") && !format_status_table(&rows).contains("pre-"),
        "{}",
        format_status_table(&rows)
    );
    assert_eq!(status_json(&rows)["nodes"][0]["role"], "pre-candidate");
}

#[test]
fn status_rows_show_the_no_lead_flag_free_space_and_time_unreachable() {
    let (mut rows, mut dead) = (rows(), raftmap::cluster::MemberStatus::default());
    (dead.id, dead.heard_ms, dead.address) = (3, Some(42_500), Some(rows[2].server.clone()));
    rows[0].members.members.push(dead);
    rows[1].counters.extend([("node_no_lead".into(), 1), ("node_disk_free_bytes_now".into(), 5 << 30)]);
    let (table, nodes) = (format_status_table(&rows), status_json(&rows)["nodes"].take());
    for message in [", --no-lead", " 5GiB ", "unreachable for 42 s"] {
        assert_eq!(table.matches(message).count(), 1, "{message}:\n{table}");
    }
    assert!(nodes[1]["no_lead"] == true && nodes[0]["no_lead"].is_null(), "{nodes}");
    assert!(nodes[1]["disk_free_bytes"] == 5_u64 << 30 && nodes[2]["silent_s"] == 42, "{nodes}");
}

#[test]
fn status_shows_the_progress_of_a_snapshot_transfer() {
    let mut rows = rows();
    rows[1].members.level = 1;
    rows[1]
        .counters
        .extend([("node_filled_bytes_now".into(), 1 << 20), ("node_fill_bytes_now".into(), 4 << 20)]);
    assert!(format_status_table(&rows).contains("filling, 1MiB of 4MiB"), "{}", format_status_table(&rows));
    assert_eq!(status_json(&rows)["nodes"][1]["fill_bytes"], 4 << 20);
}

#[test]
fn status_finds_the_id_of_an_unreachable_joiner_by_its_address() {
    let (mut rows, mut joiner) = (rows(), raftmap::cluster::MemberStatus::default());
    (joiner.id, joiner.role, joiner.address) = (3, MemberRole::Joining, Some(rows[2].server.clone()));
    rows[0].members.members.push(joiner);
    assert!(status_json(&rows)["change"].is_null());
    rows[0].members.waits_for = Some("it".into());
    assert_eq!(status_json(&rows)["change"], json!({ "joining": [3], "leaving": [], "waits_for": "it" }));
    assert!(
        format_status_table(&rows).contains("3   127.0.0.1:7003  unreachable"),
        "{}",
        format_status_table(&rows)
    );
}

#[test]
fn status_queries_a_moved_member_at_its_new_address() {
    let (mut rows, mut member) = (rows(), raftmap::cluster::MemberStatus::default());
    let new: Address = "elsewhere:7003".parse().unwrap();
    (member.id, member.address) = (3, Some(new.clone()));
    rows[0].members.members.push(member);
    assert_eq!(moved_member_addresses(&rows), [new]);
    assert_eq!(moved_member_addresses(&rows[..2]), [], "only some servers were named");
}

#[test]
fn status_shows_a_node_as_retired_if_another_disk_id_holds_its_vote() {
    let (mut rows, mut seated, mut about) =
        (rows(), raftmap::cluster::MemberStatus::default(), NodeInfo::default());
    (seated.id, seated.role, seated.disk) = (2, MemberRole::Voter, Some(DiskId([1; 16])));
    rows[0].members.members.push(seated);
    for (disk, seat) in [(1, "voter"), (2, "retired")] {
        about.disk = DiskId([disk; 16]);
        rows[1].about = Some(about.clone());
        let shown = status_json(&rows)["nodes"][1].take();
        assert_eq!([&shown["seat"], &shown["disk"]], [seat, &about.disk.to_string()]);
    }
}

fn info(id: Option<u8>, state: &str) -> Option<ClusterInfo> {
    let (disk, id) = (DiskId([1; 16]), id.map(|byte| ClusterUuid::from_bytes([byte; 16])));
    let info = json!({ "node": 1, "disk": disk, "cluster_id": id, "state": state, "advises_join": false, "is_learner": false });
    Some(serde_json::from_value(info).unwrap())
}

#[test]
fn status_reports_servers_with_different_cluster_ids_as_unhealthy() {
    let (mut rows, one) = (rows(), "01".repeat(16));
    rows[0].info = info(Some(1), "HasLog");
    assert!(
        format_status_table(&rows).ends_with(&format!("\ncluster id {one}")),
        "{}",
        format_status_table(&rows)
    );
    assert_eq!(
        (status_exit_code(&rows), &status_json(&rows)["cluster_id"]),
        (CliExitCode::Done, &json!(one))
    );
    rows[1].info = info(Some(2), "HasLog");
    assert!(format_status_table(&rows).contains("2 different clusters"), "{}", format_status_table(&rows));
    assert_eq!((status_exit_code(&rows), &status_json(&rows)["cluster_id"]), (CliExitCode::No, &Value::Null));
    assert_eq!(status_json(&rows)["cluster_ids"], json!([one, "02".repeat(16)]));
}

#[test]
fn status_shows_each_nodes_bootstrap_state() {
    let mut rows = rows();
    (rows[0].info, rows[1].info) = (info(Some(1), "HasLog"), info(None, "AwaitsInit"));
    let (table, nodes) = (format_status_table(&rows), status_json(&rows)["nodes"].take());
    assert!(table.contains("7002: has no log, and waits for raftmap init"), "{table}");
    assert!(nodes[0]["advises_join"] == false && nodes[1]["bootstrap_state"] == "awaits_init", "{nodes}");
}

#[test]
fn the_status_json_has_the_leader_lag_counters_and_reachability() {
    let object = status_json(&rows());
    assert_eq!(object["leader"], 1);
    assert_eq!(object["nodes"][1]["lag"], 20);
    assert_eq!(object["nodes"][0]["counters"], json!({ "refused": 3 }));
    assert_eq!(object["nodes"][2]["reachable"], false);
}

#[test]
fn status_shows_the_release_and_the_cas_of_each_member_or_that_they_are_unknown() {
    let mut rows = rows();
    for id in 1..=3 {
        let mut member = raftmap::cluster::MemberStatus::default();
        member.id = id;
        rows[0].members.members.push(member);
    }
    let [old, new] =
        [0xa, 0xb].map(|id| AuthorityId::of_key(std::array::from_fn(|at| if at == 3 { id } else { 0 })));
    let mut rotating = LoadedAuthorities::default();
    (rotating.issuer, rotating.trusted, rotating.waits_for) = (Some(new), vec![old, new], vec![2]);
    rows[0].authorities = Some(rotating);
    (rows[0].release, rows[1].release) = (Some("0.6.0".into()), Some("0.5.0".into()));

    let table = format_status_table(&rows);
    for line in [
        "node 1: release 0.6.0; certificate from CA 0000000b, trusts 0000000a and 0000000b; the rotation waits for node 2",
        "node 2: release 0.5.0; CAs not reported",
        "node 3: release and CAs unknown",
    ] {
        assert!(table.contains(line), "{table}");
    }

    let nodes = status_json(&rows)["nodes"].take();
    let loaded = json!({ "issuer": "0000000b", "trusted": ["0000000a", "0000000b"], "waits_for": [2] });
    assert_eq!([&nodes[0]["ca"], &nodes[1]["ca"]], [&loaded, &Value::Null]);
}
