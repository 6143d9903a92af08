//! `raftmap status`: a table of the status that each node reports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::LazyLock;

use raftmap::net::Fingerprint;
use raftmap::{
    Address, BootstrapState, ClusterInfo, ClusterUuid, MemberRole, Members, NodeInfo, NodeStatus, admin,
};
use serde_json::{Value, json};

use super::calls::{Cluster, not_pinned, resolve};
use super::member::{role, tolerance};
use super::quota;
use crate::cli::args::size;
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::{self, Style};

const HELP: &str = "\
One row per server, including unreachable servers and members that have moved to a new address. `lag` is the number of entries \
in the leader's log that are not yet on this node's disk. The lines below the table show how many more voters may fail without \
stopping writes, and what a membership change is waiting for; `raftmap member list` has details.

Exit codes: 0 at least one server responded, 1 the servers have different cluster ids, 2 no usable identity, 4 no server \
responded, or none has the id given by --cluster-id.

Example: raftmap status --servers 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: Cluster,
}

/// One server's responses, or the error.
struct Row {
    /// The address as given.
    server: Address,
    /// The resolved address, or the name itself if it does not resolve.
    address: Address,
    answer: Result<NodeStatus, String>,
    /// Empty for a node of version 0.1.0.
    counters: BTreeMap<String, u64>,
    /// The membership as this node knows it. Empty for a node of version 0.1.0.
    members: Members,
    about: Option<NodeInfo>,
    /// None from a node of version 0.2.0 or earlier.
    info: Option<ClusterInfo>,
    /// The server reported a cluster id other than `--cluster-id`.
    is_refused: bool,
}

impl Row {
    fn silent(server: Address, why: String) -> Self {
        let (counters, members, about, info) = Default::default();
        Self {
            address: server.clone(),
            server,
            answer: Err(why),
            counters,
            members,
            about,
            info,
            is_refused: false,
        }
    }

    /// One row for each address of the name.
    async fn ask_all(server: Address, cluster: Cluster) -> Vec<Self> {
        let addresses = match resolve(&server).await {
            Ok(addresses) => addresses,
            Err(why) => return vec![Self::silent(server, why)],
        };
        let mut asking = tokio::task::JoinSet::new();
        for address in addresses {
            asking.spawn(Self::ask(server.clone(), address, cluster.clone()));
        }
        let mut rows = asking.join_all().await;
        rows.sort_by_key(|row| row.address.socket());
        rows
    }

    async fn ask(server: Address, address: SocketAddr, cluster: Cluster) -> Self {
        let report = match admin::report(address, &cluster.options(), cluster.timeout).await {
            Ok(report) => report,
            Err(error) => return Self { address: address.into(), ..Self::silent(server, why(address, &error)) },
        };
        let info = report.cluster_info;
        if let Some((found, pinned)) = info.as_ref().and_then(|info| info.cluster_id).zip(cluster.cluster_id)
            && found != pinned
        {
            // Discard its leader and members, so that they are not mistaken for those of the pinned cluster.
            let why = not_pinned(&server, Some(found), pinned);
            return Self { address: address.into(), info, is_refused: true, ..Self::silent(server, why) };
        }
        Self {
            server,
            address: address.into(),
            answer: Ok(report.status),
            counters: report.metrics.unwrap_or_default().counters,
            members: report.members.unwrap_or_default(),
            about: report.node_info,
            info,
            is_refused: false,
        }
    }

    fn cluster_id(&self) -> Option<ClusterUuid> {
        self.info.as_ref()?.cluster_id
    }

    /// The id of the member that the configuration lists at this address.
    fn expected(&self, members: &Members) -> Option<u64> {
        let is_here = |address: &Address| *address == self.server || *address == self.address;
        members
            .members
            .iter()
            .find(|member| member.address.as_ref().is_some_and(is_here))
            .map(|member| member.id)
    }

    /// The received and total bytes of a snapshot that is being installed.
    fn filled(&self) -> Option<(u64, u64)> {
        let count = |name| self.counters.get(name).copied();
        count("node_filled_bytes_now").zip(count("node_fill_bytes_now").filter(|of| *of > 0))
    }
}

/// Queries all servers concurrently and prints their status.
pub(crate) async fn run(args: Args, style: Style) -> Outcome {
    // Fail early on an unusable identity, instead of reporting every server as unreachable.
    args.cluster.connect()?;
    let mut rows = ask(args.cluster.servers()?, &args.cluster).await?;
    let moved = moved(&rows);
    rows.extend(ask(moved, &args.cluster).await?);
    style.print(|| table(&rows), || object(&rows))?;
    for error in rows.iter().filter_map(|row| row.answer.as_ref().err()) {
        output::note(&format!("raftmap: {error}"));
    }
    if let Some(pinned) = args.cluster.cluster_id.filter(|pinned| !clusters(&rows).contains_key(pinned)) {
        output::note(&format!("raftmap: no server reported cluster id {pinned}"));
        return Ok(Exit::NotDone);
    }
    Ok(exit(&rows))
}

async fn ask(servers: Vec<Address>, cluster: &Cluster) -> Result<Vec<Row>, Failure> {
    let asked =
        Vec::from_iter(servers.into_iter().map(|server| tokio::spawn(Row::ask_all(server, cluster.clone()))));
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

/// The servers, grouped by the cluster id that they report.
fn clusters(rows: &[Row]) -> BTreeMap<ClusterUuid, Vec<&str>> {
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for row in rows {
        if let Some(id) = row.cluster_id() {
            clusters.entry(id).or_default().push(row.address.as_str());
        }
    }
    clusters
}

/// The JSON name of a bootstrap state, and its description for the table.
fn bootstrap_state(state: BootstrapState) -> (&'static str, Option<&'static str>) {
    match state {
        BootstrapState::AwaitsInit => ("awaits_init", Some("has no log, and waits for raftmap init")),
        BootstrapState::AwaitsPeers => {
            ("awaits_peers", Some("has no log, and waits for its peers to bootstrap a cluster"))
        }
        BootstrapState::AwaitsLeader => {
            ("awaits_leader", Some("has no log, and waits for the leader of an existing cluster"))
        }
        BootstrapState::Initializing => (
            "initializing",
            Some("was bootstrapped by raftmap init, and waits until all initial members vote"),
        ),
        BootstrapState::HasLog => ("has_log", None),
        _ => ("unknown", None),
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

/// The node that reports itself as leader in the highest term. A deposed leader may not know yet that its term is over.
pub(crate) fn leader<'a>(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> Option<&'a NodeStatus> {
    nodes.into_iter().filter(|node| node.leader == Some(node.id)).max_by_key(|node| node.term)
}

/// Entries of the leader's log that are not on the node's disk yet.
fn lag(node: &NodeStatus, leader: Option<&NodeStatus>) -> Option<u64> {
    leader.map(|leader| leader.last.0.saturating_sub(node.durable.0))
}

/// The membership according to the leader, or else to the node with the latest configuration. A deposed leader may not know yet
/// that its term is over, so the highest term decides between two leaders.
fn members(rows: &[Row]) -> &Members {
    static EMPTY: LazyLock<Members> = LazyLock::new(Members::default);
    let rank = |Row { members, answer, .. }: &&Row| {
        let leads = members.tolerates.is_some();
        let term = answer.as_ref().ok().filter(|_| leads).map(|node| node.term);
        (leads, members.era, term, members.index)
    };
    let known = rows.iter().filter(|row| !row.members.members.is_empty());
    known.max_by_key(rank).map_or(&EMPTY, |row| &row.members)
}

fn answered(rows: &[Row]) -> impl Iterator<Item = &NodeStatus> {
    rows.iter().filter_map(|row| row.answer.as_ref().ok())
}

const HEADING: [&str; 13] = [
    "id",
    "address",
    "role",
    "term",
    "last",
    "committed",
    "applied",
    "raft state",
    "disk",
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
                vec![id, row.address.to_string(), state.into()]
            }
        })
        .collect();
    let mut lines = vec![output::table(&HEADING, &body, 3)];
    match members.level {
        0 => {}
        1 => lines.push(format!("cluster version 1; {}; {}", tolerance(members), why_level_1(rows))),
        level => lines.push(format!("cluster version {level}; {}", tolerance(members))),
    }
    lines.extend(members.waits_for.iter().map(|what| format!("under way: waiting for {what}")));
    lines.extend(usage(rows).map(|(used, quota)| quota::usage(used, quota)));
    lines.extend(cluster_lines(rows));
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

/// The map's size and its quota, from the leader's metrics. Releases before 0.3.0 do not report them.
fn usage(rows: &[Row]) -> Option<(u64, Option<u64>)> {
    let leader = leader(answered(rows))?;
    let counters = &rows.iter().find(|row| row.answer.as_ref() == Ok(leader))?.counters;
    Some((*counters.get("map_used_bytes_now")?, counters.get("map_quota_bytes_now").copied()))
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
    let role = [Some(&*node.role), seat, filled.as_deref(), full]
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
        node.snapshot.to_string(),
        format!("{}us", node.fsync_p50_us),
        format!("{}us", node.fsync_p99_us),
        lag(node, leader).map_or("?".into(), |entries| entries.to_string()),
    ]
}

/// A node's role in the configuration. `out`: not a member. `retired`: its id belongs to another incarnation. `None`: unknown.
fn seat(row: &Row, node: &NodeStatus, members: &Members) -> Option<&'static str> {
    // The node has no configuration yet: a member with its id is another incarnation, or is not usable yet.
    if row.members.level > 0 && row.members.members.is_empty() {
        return Some(if row.filled().is_some() { "filling" } else { "waiting" });
    }
    let is_anothers = |disk| row.about.as_ref().is_some_and(|about| about.disk != disk);
    (!members.members.is_empty()).then(|| match members.get(node.id.0) {
        None => "out",
        Some(member) if member.disk.is_some_and(is_anothers) => "retired",
        Some(member) => role(member),
    })
}

fn object(rows: &[Row]) -> Value {
    let (leader, members) = (leader(answered(rows)), members(rows));
    let level = Some(members.level).filter(|level| *level > 0);
    let nodes: Vec<Value> = rows
        .iter()
        .map(|row| match &row.answer {
            Ok(node) => node_json(row, node, leader, members),
            Err(error) => json!({ "id": row.expected(members), "address": row.address, "reachable": row.is_refused, "error": error, "cluster_id": row.cluster_id().map(|id| id.to_string()) }),
        })
        .collect();
    let ids: Vec<String> = clusters(rows).keys().map(ToString::to_string).collect();
    json!({
        "cluster_id": ids.first().filter(|_| ids.len() == 1),
        "cluster_ids": ids,
        "leader": leader.map(|node| node.id.0),
        "nodes": nodes,
        "level": level,
        "voters": level.map(|_| members.voters()),
        "tolerates": members.tolerates,
        "waits_for": members.waits_for,
        "change": change(members),
        "used_bytes": usage(rows).map(|(used, _)| used),
        "quota_bytes": usage(rows).and_then(|(_, quota)| quota),
    })
}

/// The members that are joining or leaving.
fn change(members: &Members) -> Option<Value> {
    let waits_for = members.waits_for.as_ref()?;
    let ids = |role| -> Vec<u64> {
        members.members.iter().filter(|member| member.role == role).map(|member| member.id).collect()
    };
    let (joining, leaving) = (ids(MemberRole::Joining), ids(MemberRole::Leaving));
    Some(json!({ "joining": joining, "leaving": leaving, "waits_for": waits_for }))
}

fn node_json(row: &Row, node: &NodeStatus, leader: Option<&NodeStatus>, members: &Members) -> Value {
    let own = Some(&row.members).filter(|own| !own.members.is_empty());
    let (filled_bytes, fill_bytes) = row.filled().unzip();
    let about = row.about.as_ref();
    let revoked =
        |about: &NodeInfo| Vec::from_iter(about.revoked.iter().map(|key| Fingerprint(*key).to_string()));
    json!({
        "cluster_id": row.cluster_id().map(|id| id.to_string()),
        "bootstrap_state": row.info.as_ref().map(|info| bootstrap_state(info.state).0),
        "advises_join": row.info.as_ref().map(|info| info.advises_join),
        "seat": seat(row, node, members),
        "disk": about.map(|about| about.disk.to_string()),
        "boot": row.counters.get("node_boot"),
        "speaks": row.counters.get("node_speaks"),
        "level": own.map(|own| own.level),
        "era": own.map(|own| own.era),
        "filled_bytes": filled_bytes,
        "fill_bytes": fill_bytes,
        "waits_for": about.map(|about| &about.waits_for),
        "forgot": about.map(|about| &about.forgot),
        "removed": about.map(|about| &about.removed),
        "revoked": about.map(revoked),
        "address": row.address,
        "reachable": true,
        "id": node.id.0,
        "role": node.role,
        "term": node.term.0,
        "leader": node.leader.map(|leader| leader.0),
        "last": node.last.0,
        "committed": node.committed.0,
        "applied": node.applied.0,
        "durable": node.durable.0,
        "raft_state_bytes": node.raft_state_bytes,
        "max_raft_state": node.max_raft_state,
        "disk_bytes": node.disk_bytes,
        "snapshot": node.snapshot.0,
        "fsync_p50_us": node.fsync_p50_us,
        "fsync_p99_us": node.fsync_p99_us,
        "syncs": node.syncs,
        "pairs": node.pairs,
        "sessions": node.sessions,
        "no_space": node.no_space,
        "lag": lag(node, leader),
        "counters": row.counters,
    })
}

#[cfg(test)]
mod tests {
    use raftmap::storage::types::{DiskId, Index, NodeId, Term};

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
