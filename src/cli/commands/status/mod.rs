//! `raftmap status`: asks each server for its status, and prints the answers side by side.
//!
//! The command must be useful when the cluster is not working, so it asks every server directly instead of the leader.
//! Each address gives one *row*, a [`NodeStatusRow`], whose `answer` is either the node's status or the reason why
//! there is none.
//!
//! 1. Ask the servers in `--servers`, concurrently.
//! 2. If that list seems out of date, also ask the members that the answers name at other addresses.
//! 3. With `--ready`, ask each server whether it is ready, and whether the next member may stop.
//! 4. Print the rows as text (`text`), or as JSON by the library's `status` module.
//!
//! A server is *ready* if it is a member, has a confirmed leader, and has applied every acknowledged write. Its
//! *verdict* is the result of that check, or the reason why there is none.
//!
//! `--dir` and `--digests` skip these steps, and are implemented in the modules `dir` and `digests`.

mod digests;
mod dir;
mod software;
mod tables;
mod text;

use std::net::SocketAddr;

use raftmap::admin::cluster_status::{
    NodeStatusRow, add_readiness, newest_members, responding_nodes, servers_by_cluster_id, status_json,
};
use raftmap::cluster::Readiness;
use raftmap::{Address, admin};
use serde_json::Value;

use self::text::format_status_table;
use crate::cli::args::cluster::{ClusterConnectionArgs, cluster_id_mismatch_message};
use crate::cli::args::map::MapArgs;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::wording::with_flag_names;

const STATUS_HELP: &str = "\
One row per server, including unreachable servers and members that have moved to a new address. `lag` is the number of entries \
in the leader's log that are not yet on this node's disk, and `free` is the space left on that disk. The lines below the table show how many more voters may fail without \
stopping writes, and what a membership change is waiting for; `raftmap member list` has details. Further lines show \
each node's release and loaded CAs. A CA is named by the first 8 digits of its key's fingerprint.

Members whose map is larger than their memory get a second table. `memory` is resident, and holds the latest `changes` and the block \
`cache`. Merges give `superseded` bytes back, so `spare` counts them with the free space. Hits, cold reads and merges \
are counted since the member's start. `scrub` is how much of the tables the current search for damage has read.

Exit codes: 0 at least one server responded, 1 the servers have different cluster ids, 2 no usable identity, 4 no server \
responded, or none has the id given by --cluster-id.

With --ready, 0 means that the next member of a rolling restart may stop: each server is ready, and `tolerates` is at least 1 unless \
the cluster has only one or two voters. A ready server is a voter or a learner, has a leader that a quorum has just confirmed, and has \
applied every acknowledged write. The command must be able to reach the leader too. Each server must also be connected \
to every running voter, and a server in --servers that is down fails the check.

With --dir it prints which process hosts that private map, and what the map holds. --ready then exits with 1 if none does.

/readyz, the metric `ready` and a node's `ready` in JSON judge only that node. They pass while another member is down, and with a \
full disk as long as the node lacks no write. Probes allow a second for the check, and --ready allows its --timeout.

`tolerates` counts a voter only if it answers a fresh heartbeat, from its configured data directory, with a working disk and all \
committed entries. A voter does not count while it is short of disk space, or has failed to apply entries for five seconds. The \
check takes at most about 200 ms and errs low. During joint consensus, the lower count applies. A full disk is noticed \
within seconds, and a hanging one at the next write. If one of three voters is always more than 200 ms away, \
`tolerates` stays 0, and --ready never passes.

With --json, these fields are worth an alert:
  `leader` is null: no quorum is up and connected
  `tolerates` is 0: one more failed voter stops the cluster
  `cluster_ids` has several entries: the servers belong to different clusters
  `wrong_addresses` is not empty: a member does not answer at its address
  `list_mismatches` is not empty: an embedded member's list of members differs from the cluster
  `change` persists: a membership change is stuck, and its `waits_for` says why
  `used_bytes` nears `quota_bytes`: writes will be refused at the quota

So are these fields of each node:
  `forgot` is not null: the node quarantined its data directory at startup. Check its disk
  `waits_for` persists: the node is no member yet, was restored and waits for an address, its handshakes fail, or it cannot apply writes
  `disk_short`, `no_space`: the disk is nearly full, or full
  `disk_spare_bytes` falls, or `tables.room_needed_bytes` nears `tables.room_bytes`: the disk is filling up
  `tables.damaged`, `tables.repairs`: a table is damaged, or was repaired. Check the disk
  `lag`, `fsync_p99_us` or `tables.writes_waited_ms` grows: the disk or network cannot keep up. A slow disk on the leader slows \
every write

With --json, these fields describe a node:
  `bootstrap_state` is not `has_log`: the node `awaits_init`, `awaits_leader` or is `initializing`.
  `seat` is `waiting` or `filling`: its data directory is empty, or it is installing a snapshot
  `seat` is `retired` or `out`: it was replaced or is no member, and will stop. Members are `voter`, `learner`, `joining` or \
`leaving`
  a node's `waits_for`: why it does not participate yet, or cannot apply writes
  `version`, `ca`: its release; the `issuer` of its certificate, the `trusted` CAs, and the members that its rotation `waits_for`
  `silent_s`: how long the leader has not heard an unreachable member

Without a leader, `used_bytes` is from the node that has applied the most, which `usage_from` names. A node's `memory` and \
`tables` have the fields of the library's `MemoryStatus` and `TableStatus`. `removed` lists the ids that need `member allow`, \
and `revoked` the refused keys. These names in JSON, among its `counters` and in files are unusual:
  `level`: 1 while the members cannot change, otherwise 2
  `speaks`, `era`: protocol number, restore epoch
  `disk`, `boot`: disk id, number of starts from this data directory
  `seat`: the incarnation's role in the cluster configuration
  `filling`, `filled_bytes`, `fill_bytes`: installing a snapshot, bytes received, total bytes
  `forgot`, `FORGOT`: why the data directory was found stale or corrupt
  `for_ms`: TTL in milliseconds
  `map_followers_now`: mirrors and watches waiting at this member
  `map_lives_now`: keys with a TTL
  `map_read_snapshots_now`, `map_read_snapshot_bytes_now`: open read snapshots, and the most memory that they keep alive
  `map_quota_member_now`, `map_quota_memory_bytes_now`, `map_quota_disk_bytes_now`: the member and its memory, or the disk \
space, from which the default quota follows
  `node_span_transactions`: transactions that shared a log entry (a span) with other writes. Figures that count entries count \
each write
  `map_history_since`: the oldest index from which a watch can resume

Example: raftmap status --servers 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

#[derive(Debug, clap::Args)]
#[command(after_help = STATUS_HELP)]
pub(crate) struct StatusArgs {
    /// Exit with 1 unless every server is ready and the next member may stop, as /readyz/cluster
    #[arg(long)]
    ready: bool,
    /// Print each server's applied index and the digest of its map instead, as JSON
    #[arg(long, hide = true, conflicts_with_all = ["ready", "dir"])]
    digests: bool,
    #[command(flatten)]
    cluster: MapArgs,
}

/// The result of a server's check, or the reason why there is none.
type Verdict = Result<Readiness, String>;

/// Returns why the server itself is not ready.
fn server_objection(verdict: &Verdict) -> Option<String> {
    match verdict {
        Ok(Readiness::Ready | Readiness::NoMemberMayStop { .. }) => None,
        Ok(verdict) => Some(verdict.to_string()),
        Err(why) => Some(why.clone()),
    }
}

/// Returns why no member may stop, according to the first ready server that objects.
fn cluster_objection(verdicts: &[Verdict]) -> Option<String> {
    let mut verdicts = verdicts.iter().flatten();
    verdicts.find(|verdict| matches!(verdict, Readiness::NoMemberMayStop { .. })).map(ToString::to_string)
}

/// Resolves the name `server`, and returns a row for each of its addresses. A name that does not resolve gives one row
/// with the error.
async fn query_server_name(server: Address, cluster: ClusterConnectionArgs) -> Vec<NodeStatusRow> {
    let addresses = match cluster.resolve(&server).await {
        Ok(addresses) => addresses,
        Err(why) => return vec![NodeStatusRow::for_unreachable_server(server, why)],
    };

    let mut queries = tokio::task::JoinSet::new();
    for address in addresses {
        queries.spawn(query_status_at_address(server.clone(), address, cluster.clone()));
    }

    let mut rows = queries.join_all().await;
    rows.sort_by_key(|row| row.address.socket());
    rows
}

/// Asks the node at `address`, one of the addresses of the name `server`, and returns its row.
async fn query_status_at_address(
    server: Address,
    address: SocketAddr,
    cluster: ClusterConnectionArgs,
) -> NodeStatusRow {
    let report = match admin::report(address, &cluster.options(), cluster.timeout).await {
        Ok(report) => report,
        Err(error) => {
            return NodeStatusRow {
                address: address.into(),
                ..NodeStatusRow::for_unreachable_server(server, server_error_text(address, &error))
            };
        }
    };

    // With `--cluster-id`, the user has named (*pinned*) the cluster, and a server of any other cluster is refused.
    let info = report.cluster_info.clone();
    if let Some(pinned) = cluster.cluster_id
        && let Some(found) = info.as_ref().and_then(|info| info.cluster_id)
        && found != pinned
    {
        // Discard this server's leader and members, so that they are not mistaken for those of the pinned cluster.
        let why = cluster_id_mismatch_message(&server, Some(found), pinned);
        return NodeStatusRow {
            address: address.into(),
            info,
            is_refused: true,
            ..NodeStatusRow::for_unreachable_server(server, why)
        };
    }

    NodeStatusRow::from_report(server, address.into(), report)
}

/// Queries all servers concurrently and prints their status.
pub(crate) async fn run(args: StatusArgs, style: OutputStyle) -> CliCommandResult {
    if let Some(dir) = &args.cluster.dir {
        return dir::run(&args, dir, style).await;
    }

    // Fail early on an unusable identity, instead of reporting every server as unreachable.
    args.cluster.connect()?;
    if args.digests {
        return digests::print_member_digests(&args.cluster).await;
    }

    let mut rows = query_server_statuses(args.cluster.servers()?, &args.cluster).await?;
    let moved = moved_member_addresses(&rows);
    rows.extend(query_server_statuses(moved, &args.cluster).await?);

    let verdicts = if args.ready { readiness_verdicts(&rows, &args.cluster).await } else { Vec::new() };
    let is_ready = verdicts.iter().all(|verdict| *verdict == Ok(Readiness::Ready));

    let report = match style {
        OutputStyle::Human => format_status_table(&rows),
        OutputStyle::Json => with_readiness_verdicts(status_json(&rows), &verdicts).to_string(),
    };
    output::print_line(&with_flag_names(&report))?;
    print_server_problems(&rows, &verdicts);

    if let Some(pinned) = args.cluster.cluster_id
        && !servers_by_cluster_id(&rows).contains_key(&pinned)
    {
        output::print_note(&format!("raftmap: no server reported cluster id {pinned}"));
        return Ok(CliExitCode::NotDone);
    }
    Ok(match status_exit_code(&rows) {
        CliExitCode::Done if !is_ready => CliExitCode::No,
        exit => exit,
    })
}

/// Prints on stderr why each server is not ready or did not answer, and why no member may stop.
fn print_server_problems(rows: &[NodeStatusRow], verdicts: &[Verdict]) {
    for (row, verdict) in rows.iter().zip(verdicts) {
        if row.answer.is_ok()
            && let Some(why) = server_objection(verdict)
        {
            output::print_note(&format!("raftmap: {} is not ready: {why}", row.address));
        }
    }

    for error in rows.iter().filter_map(|row| row.answer.as_ref().err()) {
        output::print_note(&format!("raftmap: {error}"));
    }
    if let Some(why) = cluster_objection(verdicts) {
        output::print_note(&format!("raftmap: {why}"));
    }
}

/// Asks all servers concurrently whether they are ready, and returns a verdict for each row.
async fn readiness_verdicts(rows: &[NodeStatusRow], cluster: &ClusterConnectionArgs) -> Vec<Verdict> {
    let check = |row: &NodeStatusRow| {
        let options = cluster.options();
        let timeout = cluster.timeout;
        let address = row.address.socket();
        let answer = row.answer.clone();
        tokio::spawn(async move {
            // A server that did not report its status is not asked again.
            answer?;
            let address = address.ok_or("its name does not resolve")?;
            admin::cluster_readiness(address, &options, timeout).await.map_err(|error| chain(&error))
        })
    };

    // Start all checks before waiting for the first.
    let mut verdicts = Vec::new();
    for checked in Vec::from_iter(rows.iter().map(check)) {
        verdicts.push(checked.await.unwrap_or_else(|error| Err(error.to_string())));
    }
    verdicts
}

/// Adds each verdict to its node in the JSON `object`, and the first objection to the object itself. Without `--ready`,
/// `verdicts` is empty.
fn with_readiness_verdicts(mut object: Value, verdicts: &[Verdict]) -> Value {
    for (at, verdict) in verdicts.iter().enumerate() {
        add_readiness(&mut object["nodes"][at], server_objection(verdict));
    }
    if !verdicts.is_empty() {
        let objection = verdicts.iter().find_map(server_objection).or_else(|| cluster_objection(verdicts));
        add_readiness(&mut object, objection);
    }
    object
}

/// Asks all `servers` concurrently, and returns their rows in the order of `servers`.
async fn query_server_statuses(
    servers: Vec<Address>,
    cluster: &ClusterConnectionArgs,
) -> Result<Vec<NodeStatusRow>, CliFailure> {
    let queries = Vec::from_iter(
        servers.into_iter().map(|server| tokio::spawn(query_server_name(server, cluster.clone()))),
    );

    let mut rows = Vec::new();
    for query in queries {
        rows.extend(query.await.map_err(|error| CliFailure::not_done(format!("cannot ask: {error}")))?);
    }
    Ok(rows)
}

/// Returns the addresses of the members that have no row, if `--servers` seems out of date.
///
/// The list seems out of date if a server that did not answer is at no member's address: for example, if `--servers`
/// still has the old address of a member that has moved. Otherwise the user may have left members out on purpose, and
/// nothing is returned.
fn moved_member_addresses(rows: &[NodeStatusRow]) -> Vec<Address> {
    let members = newest_members(rows);
    let is_out_of_date =
        rows.iter().any(|row| row.answer.is_err() && row.configured_member_id(members).is_none());
    if !is_out_of_date {
        return Vec::new();
    }

    // A row stands for the node that answered, or else for the member that is configured at the row's address.
    let id = |row: &NodeStatusRow| match &row.answer {
        Ok(node) => Some(node.id.0),
        Err(_) => row.configured_member_id(members),
    };
    let missing = members.members.iter().filter(|member| rows.iter().all(|row| id(row) != Some(member.id)));
    missing.filter_map(|member| member.address.clone()).collect()
}

/// Returns exit code 4 if no server answered, 1 if the servers belong to different clusters, and otherwise 0.
fn status_exit_code(rows: &[NodeStatusRow]) -> CliExitCode {
    match responding_nodes(rows).next() {
        None => CliExitCode::NotDone,
        Some(_) if servers_by_cluster_id(rows).len() > 1 => CliExitCode::No,
        Some(_) => CliExitCode::Done,
    }
}

/// Returns the message of a server's `error`, prefixed with its `address` unless the message already names that.
fn server_error_text(address: SocketAddr, error: &raftmap::Error) -> String {
    let message = match error {
        raftmap::Error::Unreachable { why, .. } => why.clone(),
        other => chain(other),
    };
    if message.contains(&address.to_string()) { message } else { format!("{address}: {message}") }
}

#[cfg(test)]
mod tests;
