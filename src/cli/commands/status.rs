//! `raftmap status`: a table of the status that each node reports.

mod tables;

use std::net::SocketAddr;

use raftmap::status::{
    Row, add_readiness, answered, bootstrap_state, cluster_version, clusters, lag, leader, members, object,
    seat, usage,
};
use raftmap::{Address, Members, NodeStatus, admin};
use serde_json::Value;

use super::calls::{Cluster, not_pinned, resolve};
use super::member::tolerance;
use super::quota;
use crate::cli::args::size;
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::{self, Style};
use crate::cli::terminal::wording::in_flags;

const HELP: &str = "\
One row per server, including unreachable servers and members that have moved to a new address. `lag` is the number of entries \
in the leader's log that are not yet on this node's disk, and `free` is the space left on that disk. The lines below the table show how many more voters may fail without \
stopping writes, and what a membership change is waiting for; `raftmap member list` has details.

Members whose map is larger than their memory get a second table. `memory` is resident, and holds the latest `changes`, the block \
`cache` and the `TTLs`. Merges give `superseded` bytes back, so `spare` counts them with the free space. Hits, cold reads and merges \
are counted since the member's start. `scrub` is how much of the tables the current search for damage has read.

Exit codes: 0 at least one server responded, 1 the servers have different cluster ids, 2 no usable identity, 4 no server \
responded, or none has the id given by --cluster-id.

With --ready, 1 also means that a server is not ready. A ready server is a voter or a learner, has a leader that a quorum has just \
confirmed, and has applied every acknowledged write. Wait for that after each step of a rolling restart. The command must be able to \
reach the leader too.

Example: raftmap status --servers 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// Exit with 1 unless every server is ready; the same verdict as /readyz
    #[arg(long)]
    ready: bool,
    /// Print each server's applied index and the digest of its map instead, as JSON
    #[arg(long, hide = true, conflicts_with = "ready")]
    digests: bool,
    #[command(flatten)]
    cluster: Cluster,
}

/// One row for each address of the name.
async fn ask_name(server: Address, cluster: Cluster) -> Vec<Row> {
    let addresses = match resolve(&server).await {
        Ok(addresses) => addresses,
        Err(why) => return vec![Row::silent(server, why)],
    };
    let mut asking = tokio::task::JoinSet::new();
    for address in addresses {
        asking.spawn(ask_address(server.clone(), address, cluster.clone()));
    }
    let mut rows = asking.join_all().await;
    rows.sort_by_key(|row| row.address.socket());
    rows
}

async fn ask_address(server: Address, address: SocketAddr, cluster: Cluster) -> Row {
    let report = match admin::report(address, &cluster.options(), cluster.timeout).await {
        Ok(report) => report,
        Err(error) => return Row { address: address.into(), ..Row::silent(server, why(address, &error)) },
    };
    let info = report.cluster_info.clone();
    if let Some((found, pinned)) = info.as_ref().and_then(|info| info.cluster_id).zip(cluster.cluster_id)
        && found != pinned
    {
        // Discard its leader and members, so that they are not mistaken for those of the pinned cluster.
        let why = not_pinned(&server, Some(found), pinned);
        return Row { address: address.into(), info, is_refused: true, ..Row::silent(server, why) };
    }
    Row::of(server, address.into(), report)
}

/// Queries all servers concurrently and prints their status.
pub(crate) async fn run(args: Args, style: Style) -> Outcome {
    // Fail early on an unusable identity, instead of reporting every server as unreachable.
    args.cluster.connect()?;
    if args.digests {
        return super::digests::run(&args.cluster).await;
    }
    let mut rows = ask(args.cluster.servers()?, &args.cluster).await?;
    let moved = moved(&rows);
    rows.extend(ask(moved, &args.cluster).await?);
    let verdicts = if args.ready { verdicts(&rows, &args.cluster).await } else { Vec::new() };
    let is_ready = verdicts.iter().all(Option::is_none);
    let report = match style {
        Style::Human => table(&rows),
        Style::Json => with_verdicts(object(&rows), &verdicts).to_string(),
    };
    output::line(&in_flags(&report))?;
    for (row, why) in rows.iter().zip(&verdicts).filter(|(row, _)| row.answer.is_ok()) {
        why.iter().for_each(|why| output::note(&format!("raftmap: {} is not ready: {why}", row.address)));
    }
    for error in rows.iter().filter_map(|row| row.answer.as_ref().err()) {
        output::note(&format!("raftmap: {error}"));
    }
    if let Some(pinned) = args.cluster.cluster_id.filter(|pinned| !clusters(&rows).contains_key(pinned)) {
        output::note(&format!("raftmap: no server reported cluster id {pinned}"));
        return Ok(Exit::NotDone);
    }
    Ok(match exit(&rows) {
        Exit::Done if !is_ready => Exit::No,
        exit => exit,
    })
}

/// For each row, why its server is not ready; `None` if it is.
async fn verdicts(rows: &[Row], cluster: &Cluster) -> Vec<Option<String>> {
    let check = |row: &Row| {
        let (options, timeout) = (cluster.options(), cluster.timeout);
        let (address, failed) = (row.address.socket(), row.answer.clone().err());
        tokio::spawn(async move {
            let (Some(address), None) = (address, &failed) else { return failed };
            match admin::readiness(address, &options, timeout).await {
                Ok(verdict) => (!verdict.is_ready()).then(|| verdict.to_string()),
                Err(error) => Some(chain(&error)),
            }
        })
    };
    let mut verdicts = Vec::new();
    for checked in Vec::from_iter(rows.iter().map(check)) {
        verdicts.push(checked.await.unwrap_or_else(|error| Some(error.to_string())));
    }
    verdicts
}

fn with_verdicts(mut object: Value, verdicts: &[Option<String>]) -> Value {
    for (at, why) in verdicts.iter().enumerate() {
        add_readiness(&mut object["nodes"][at], why.clone());
    }
    if !verdicts.is_empty() {
        add_readiness(&mut object, verdicts.iter().flatten().next().cloned());
    }
    object
}

async fn ask(servers: Vec<Address>, cluster: &Cluster) -> Result<Vec<Row>, Failure> {
    let asked =
        Vec::from_iter(servers.into_iter().map(|server| tokio::spawn(ask_name(server, cluster.clone()))));
    let mut rows = Vec::new();
    for row in asked {
        rows.extend(row.await.map_err(|error| Failure::not_done(format!("cannot ask: {error}")))?);
    }
    Ok(rows)
}

/// The addresses of members without a row, if an unreachable server is at no member's address, which means `--servers` is stale.
fn moved(rows: &[Row]) -> Vec<Address> {
    let members = members(rows);
    if !rows.iter().any(|row| row.answer.is_err() && row.expected(members).is_none()) {
        return Vec::new();
    }
    let id = |row: &Row| row.answer.as_ref().ok().map(|node| node.id.0).or_else(|| row.expected(members));
    let missing = members.members.iter().filter(|member| rows.iter().all(|row| id(row) != Some(member.id)));
    missing.filter_map(|member| member.address.clone()).collect()
}

fn exit(rows: &[Row]) -> Exit {
    match answered(rows).next() {
        None => Exit::NotDone,
        Some(_) if clusters(rows).len() > 1 => Exit::No,
        Some(_) => Exit::Done,
    }
}

/// The cluster id, and what nodes say about their bootstrap.
fn cluster_lines(rows: &[Row]) -> Vec<String> {
    let clusters = clusters(rows);
    let mut lines: Vec<String> = match clusters.len() {
        0 | 1 => clusters.keys().map(|id| format!("cluster id {id}")).collect(),
        count => {
            let each =
                clusters.iter().map(|(id, servers)| format!("  cluster id {id}: {}", servers.join(", ")));
            let heading = format!(
                "unhealthy: these servers belong to {count} different clusters, which share no writes"
            );
            std::iter::once(heading).chain(each).collect()
        }
    };
    for Row { address, info, .. } in rows {
        let Some(info) = info else { continue };
        lines.extend(bootstrap_state(info.state).1.map(|state| format!("{address}: {state}")));
        if info.advises_join {
            lines.push(format!(
                "{address}: start it with --join: its present command line would bootstrap a second cluster if data \
                 directories were lost"
            ));
        }
    }
    lines
}

/// A server's error message, with its address exactly once.
fn why(address: SocketAddr, error: &raftmap::Error) -> String {
    let words = match error {
        raftmap::Error::Unreachable { why, .. } => why.clone(),
        other => chain(other),
    };
    if words.contains(&address.to_string()) { words } else { format!("{address}: {words}") }
}

const HEADING: [&str; 14] = [
    "id",
    "address",
    "role",
    "term",
    "last",
    "committed",
    "applied",
    "raft state",
    "disk",
    "free",
    "snapshot",
    "fsync p50",
    "fsync p99",
    "lag",
];

fn table(rows: &[Row]) -> String {
    let (leader, members) = (leader(answered(rows)), members(rows));
    let body: Vec<Vec<String>> = rows
        .iter()
        .map(|row| match &row.answer {
            Ok(node) => cells(row, node, leader, members),
            Err(_) => {
                let state = if row.is_refused { "other cluster" } else { "unreachable" };
                let id = row.expected(members).map_or("?".into(), |id| id.to_string());
                let silence = row.silent_s(members).filter(|_| !row.is_refused);
                let silence = silence.map(|seconds| format!(" for {seconds} s")).unwrap_or_default();
                vec![id, row.address.to_string(), format!("{state}{silence}")]
            }
        })
        .collect();
    let mut lines = vec![output::table(&HEADING, &body, 3)];
    lines.extend(tables::lines(rows));
    match members.level {
        0 => {}
        1 => lines.push(format!("cluster version 1; {}; {}", tolerance(members), why_level_1(rows))),
        _ => {
            lines.push(format!("cluster version {}; {}", cluster_version(rows, members), tolerance(members)))
        }
    }
    lines.extend(members.waits_for.iter().map(|what| format!("under way: waiting for {what}")));
    lines.extend(
        usage(rows).map(|(used, quota)| quota::usage(used, quota, raftmap::status::quota_source(rows))),
    );
    lines.extend(cluster_lines(rows));
    lines
        .extend(raftmap::status::wrong_addresses(rows).iter().map(|wrong| format!("wrong address: {wrong}")));
    for Row { address, about, .. } in rows {
        let Some(about) = about else { continue };
        lines.extend(
            about
                .forgot
                .iter()
                .map(|why| format!("{address}: its data directory was quarantined at its last start: {why}")),
        );
        lines.extend(about.waits_for.iter().map(|what| format!("{address}: {what}")));
    }
    lines.join("\n")
}

fn why_level_1(rows: &[Row]) -> String {
    let older = rows.iter().filter(|row| row.counters.get("node_speaks").is_none_or(|speaks| *speaks < 2));
    let older: Vec<String> = older.filter_map(|row| Some(row.answer.as_ref().ok()?.id.to_string())).collect();
    match older.is_empty() {
        true => "the cluster version rises once all members have been up for a minute".into(),
        false => format!("membership cannot change while node {} supports only protocol 1", older.join(", ")),
    }
}

fn cells(row: &Row, node: &NodeStatus, leader: Option<&NodeStatus>, members: &Members) -> Vec<String> {
    let seat = seat(row, node, members).filter(|seat| *seat != "voter");
    let full = node.no_space.then_some("disk full");
    let filled = row.filled().map(|(here, of)| format!("{} of {}", size::show(here), size::show(of)));
    let role = if node.role == "pre-candidate" { "seeks a leader" } else { &node.role };
    let no_lead = (row.no_lead() == Some(true)).then_some("--no-lead");
    let sync_time = |micros| if node.syncs > 0 { format!("{micros}us") } else { "-".into() };
    let role = [Some(role), seat, no_lead, filled.as_deref(), full]
        .into_iter()
        .flatten()
        .collect::<Vec<_>>()
        .join(", ");
    vec![
        node.id.to_string(),
        row.address.to_string(),
        role,
        node.term.to_string(),
        node.last.to_string(),
        node.committed.to_string(),
        node.applied.to_string(),
        size::show(node.raft_state_bytes),
        size::show(node.disk_bytes),
        row.disk_free_bytes().map_or("?".into(), size::show),
        node.snapshot.to_string(),
        sync_time(node.fsync_p50_us),
        sync_time(node.fsync_p99_us),
        lag(node, leader).map_or("?".into(), |entries| entries.to_string()),
    ]
}

#[cfg(test)]
mod tests {
    use raftmap::storage::types::{DiskId, Index, NodeId, Term};
    use raftmap::{ClusterInfo, ClusterUuid, MemberRole, NodeInfo};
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

    fn rows() -> Vec<Row> {
        let row = |port: u16, answer, counters: &[(&str, u64)]| {
            let counters = counters.iter().map(|(name, count)| ((*name).into(), *count)).collect();
            Row {
                answer,
                counters,
                ..Row::silent(SocketAddr::from(([127, 0, 0, 1], port)).into(), String::new())
            }
        };
        vec![
            row(7001, Ok(node(1, "leader", 4, 120)), &[("refused", 3)]),
            row(7002, Ok(node(2, "leader", 3, 100)), &[]),
            row(7003, Err("no server answered".into()), &[]),
        ]
    }

    #[test]
    fn the_leader_is_that_of_the_latest_term() {
        let rows = rows();
        assert_eq!(leader(answered(&rows)).map(|node| node.id), Some(NodeId(1)));
        assert_eq!(leader([&node(2, "follower", 9, 1)]), None);
    }

    #[test]
    fn tolerates_comes_from_the_leader_of_the_highest_term() {
        let mut rows = rows();
        for (row, (term, tolerates)) in rows.iter_mut().zip([(5, 0), (4, 1)]) {
            row.answer = Ok(node(term, "leader", term, 9));
            row.members.members.push(raftmap::MemberStatus::default());
            row.members.tolerates = Some(tolerates);
        }
        assert_eq!(members(&rows).tolerates, Some(0));
    }

    #[test]
    fn a_row_for_each_server_also_for_one_that_is_silent() {
        crate::cli::tests::snapshot("status", &table(&rows()));
    }

    #[test]
    fn only_members_with_tables_are_in_the_second_table() {
        let mut rows = rows();
        let counters = [
            ("node_memory_bytes_now", 256 << 20),
            ("node_resident_bytes_now", 120 << 20),
            ("node_disk_free_bytes_now", 10 << 30),
            ("map_tables_now", 7),
            ("map_table_bytes_now", 5 << 30),
            ("map_superseded_bytes_now", 1 << 30),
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
        crate::cli::tests::snapshot("status_with_tables", &table(&rows));
        let nodes = object(&rows)["nodes"].take();
        assert!(nodes[0]["tables"].is_null() && nodes[1]["tables"]["merges_running"] == 1, "{nodes}");
        assert_eq!(nodes[1]["memory"], json!({ "limit_bytes": 256 << 20, "resident_bytes": 120 << 20 }));
        assert_eq!(nodes[1]["disk_spare_bytes"], 13_u64 << 30);
        assert_eq!(nodes[1]["transfers"]["received_changes"], 2);
        rows[1].counters.extend(["map_damaged_now", "map_awaits_repair_now"].map(|name| (name.into(), 1)));
        assert!(table(&rows).contains("7002: a table is damaged, awaiting repair"), "{}", table(&rows));
    }

    #[test]
    fn a_leader_that_is_syncing_has_no_lag() {
        let mut rows = rows();
        rows[0].answer.as_mut().unwrap().durable = Index(110);
        assert_eq!(object(&rows)["nodes"][0]["lag"], 0);
    }

    #[test]
    fn without_a_leader_the_map_is_that_of_the_node_that_applied_the_most() {
        let mut rows = rows();
        for (row, (id, applied)) in rows.iter_mut().zip([(2, 9), (3, 8)]) {
            row.answer = Ok(node(id, "pre-candidate", 4, applied));
            row.counters.insert("map_used_bytes_now".into(), applied);
        }
        assert_eq!([&object(&rows)["used_bytes"], &object(&rows)["usage_from"]], [9, 2]);
        assert!(
            table(&rows).contains("seeks a leader") && !table(&rows).contains("pre-"),
            "{}",
            table(&rows)
        );
        assert_eq!(object(&rows)["nodes"][0]["role"], "pre-candidate");
    }

    #[test]
    fn rows_show_no_lead_free_space_and_how_long_a_member_is_silent() {
        let (mut rows, mut dead) = (rows(), raftmap::MemberStatus::default());
        (dead.id, dead.heard_ms, dead.address) = (3, Some(42_500), Some(rows[2].server.clone()));
        rows[0].members.members.push(dead);
        rows[1].counters.extend([("node_no_lead".into(), 1), ("node_disk_free_bytes_now".into(), 5 << 30)]);
        let (table, nodes) = (table(&rows), object(&rows)["nodes"].take());
        for words in [", --no-lead", " 5GiB ", "unreachable for 42 s"] {
            assert_eq!(table.matches(words).count(), 1, "{words}:\n{table}");
        }
        assert!(nodes[1]["no_lead"] == true && nodes[0]["no_lead"].is_null(), "{nodes}");
        assert!(nodes[1]["disk_free_bytes"] == 5_u64 << 30 && nodes[2]["silent_s"] == 42, "{nodes}");
    }

    #[test]
    fn a_node_that_is_being_filled_shows_how_far() {
        let mut rows = rows();
        rows[1].members.level = 1;
        rows[1]
            .counters
            .extend([("node_filled_bytes_now".into(), 1 << 20), ("node_fill_bytes_now".into(), 4 << 20)]);
        assert!(table(&rows).contains("filling, 1MiB of 4MiB"), "{}", table(&rows));
        assert_eq!(object(&rows)["nodes"][1]["fill_bytes"], 4 << 20);
    }

    #[test]
    fn a_silent_joiner_is_known_by_its_address() {
        let (mut rows, mut joiner) = (rows(), raftmap::MemberStatus::default());
        (joiner.id, joiner.role, joiner.address) = (3, MemberRole::Joining, Some(rows[2].server.clone()));
        rows[0].members.members.push(joiner);
        assert!(object(&rows)["change"].is_null());
        rows[0].members.waits_for = Some("it".into());
        assert_eq!(object(&rows)["change"], json!({ "joining": [3], "leaving": [], "waits_for": "it" }));
        assert!(table(&rows).contains("3   127.0.0.1:7003  unreachable"), "{}", table(&rows));
    }

    #[test]
    fn a_member_that_has_moved_is_asked_at_its_new_address() {
        let (mut rows, mut member) = (rows(), raftmap::MemberStatus::default());
        let new: Address = "elsewhere:7003".parse().unwrap();
        (member.id, member.address) = (3, Some(new.clone()));
        rows[0].members.members.push(member);
        assert_eq!(moved(&rows), [new]);
        assert_eq!(moved(&rows[..2]), [], "only some servers were named");
    }

    #[test]
    fn a_node_whose_seat_another_disk_has_is_no_voter() {
        let (mut rows, mut seated, mut about) =
            (rows(), raftmap::MemberStatus::default(), NodeInfo::default());
        (seated.id, seated.role, seated.disk) = (2, MemberRole::Voter, Some(DiskId([1; 16])));
        rows[0].members.members.push(seated);
        for (disk, seat) in [(1, "voter"), (2, "retired")] {
            about.disk = DiskId([disk; 16]);
            rows[1].about = Some(about.clone());
            let shown = object(&rows)["nodes"][1].take();
            assert_eq!([&shown["seat"], &shown["disk"]], [seat, &about.disk.to_string()]);
        }
    }

    fn info(id: Option<u8>, state: &str, advises_join: bool) -> Option<ClusterInfo> {
        let (disk, id) = (DiskId([1; 16]), id.map(|byte| ClusterUuid::from_bytes([byte; 16])));
        let info = json!({ "node": 1, "disk": disk, "cluster_id": id, "state": state, "advises_join": advises_join, "is_learner": false });
        Some(serde_json::from_value(info).unwrap())
    }

    #[test]
    fn different_cluster_ids_are_unhealthy() {
        let (mut rows, one) = (rows(), "01".repeat(16));
        rows[0].info = info(Some(1), "HasLog", false);
        assert!(table(&rows).ends_with(&format!("\ncluster id {one}")), "{}", table(&rows));
        assert_eq!((exit(&rows), &object(&rows)["cluster_id"]), (Exit::Done, &json!(one)));
        rows[1].info = info(Some(2), "HasLog", false);
        assert!(table(&rows).contains("2 different clusters"), "{}", table(&rows));
        assert_eq!((exit(&rows), &object(&rows)["cluster_id"]), (Exit::No, &Value::Null));
        assert_eq!(object(&rows)["cluster_ids"], json!([one, "02".repeat(16)]));
    }

    #[test]
    fn a_node_says_what_its_bootstrap_waits_for_and_advises_join() {
        let mut rows = rows();
        (rows[0].info, rows[1].info) = (info(Some(1), "HasLog", true), info(None, "AwaitsInit", false));
        let (table, nodes) = (table(&rows), object(&rows)["nodes"].take());
        assert!(table.contains("7001: start it with --join") && !table.contains("7002: start"), "{table}");
        assert!(table.contains("7002: has no log, and waits for raftmap init"), "{table}");
        assert!(nodes[0]["advises_join"] == true && nodes[1]["bootstrap_state"] == "awaits_init", "{nodes}");
    }

    #[test]
    fn who_holds_the_level_is_named() {
        let mut rows = rows();
        rows[0].counters.insert("node_speaks".into(), 2);
        assert!(why_level_1(&rows).contains("while node 2 supports"));
    }

    #[test]
    fn the_json_has_the_same() {
        let object = object(&rows());
        assert_eq!(object["leader"], 1);
        assert_eq!(object["nodes"][1]["lag"], 20);
        assert_eq!(object["nodes"][0]["counters"], json!({ "refused": 3 }));
        assert_eq!(object["nodes"][2]["reachable"], false);
    }
}
