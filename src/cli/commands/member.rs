//! `raftmap member`: shows and changes the membership of a cluster.
//!
//! The leader carries out every change. This module sends the request, shows what the leader is waiting for meanwhile,
//! and formats the resulting list of members. There is no subcommand for adding a member, because a node joins by
//! itself when it is started with `--join` or `--peers`.
//!
//! The cluster describes its membership by [`Members`], in which these fields are not self-explanatory:
//!
//! - `tolerates`: how many more voters may fail while writes go on. Only the leader knows this.
//! - `waits_for`: what the membership change in progress is waiting for.
//! - `era`: how many times the cluster was restored from a copy.
//! - A member's `matched`: the highest log index that is durable on the member, as far as the leader knows.
//! - A member's `heard_ms`: the time since the leader last heard from the member.

use std::time::Duration;

use raftmap::Clerk;
use raftmap::admin::cluster_status::membership_role_name;
use raftmap::cluster::{ClusterUuid, MemberStatus, Members};
use raftmap::errors::MemberError;
use serde_json::{Value, json};

use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::{self, OutputStyle};
use crate::cli::terminal::progress;

/// How long to wait for the list of members from which a progress message is made.
const PROGRESS_QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// The silence, in milliseconds, after which a member is shown as unreachable. It spans many heartbeats.
const UNREACHABLE_AFTER_MS: u64 = 1_000;

const MEMBER_HELP: &str = "\
Changes require a member's certificate, or a client certificate named `operator` or `operator-*`:
  raftmap cert client --cluster authority --name operator --out operator

To add a member, start it: raftmap serve --id 4 … --join HOST:PORT. To replace a dead member, start another machine with its id \
and an empty data directory. Neither needs a `member` command.

To promote a learner, restart it without --learner: it asks to become a voter after ten seconds. To grow a standalone node into a \
cluster, give it a certificate and a reachable address, and let the new nodes join it. From then on, start it with --id 1 and --join too.

To replace every member's disk in turn, wait until `raftmap status` shows that a voter may fail before you stop each member, \
including the first.

Examples:
  raftmap member list
  raftmap member remove 3
  raftmap member lead 2";

#[derive(Debug, clap::Subcommand)]
#[command(after_help = MEMBER_HELP)]
pub(crate) enum MemberSubcommand {
    /// Show the members, any membership change in progress, and what it is waiting for
    #[command(after_help = MEMBER_LIST_HELP)]
    List(MemberListArgs),
    /// Remove a member, and wait until the change is committed; its node stops by itself
    #[command(
        after_help = "Exit codes: 0 removed, 1 refused, 3 started but not committed in time, 4 no server responded.\n\
                      An id that is no member gives 0 too, with a warning unless it was removed before; --json has `was_member`. \
                      That id cannot join until `member allow`. \
                      A removed node's certificate can still list the members, so that the node learns of its removal."
    )]
    Remove(MemberIdArgs),
    /// Allow a removed node to join again; it needs an empty data directory
    Allow(MemberIdArgs),
    /// Transfer leadership to the given member, or to any other
    #[command(
        after_help = "Exit codes: 0 transferred, 1 refused, 3 requested but no result seen in time, 4 not requested."
    )]
    Lead(LeadershipTransferArgs),
}

const MEMBER_LIST_HELP: &str = "\
`heard` is the time since the leader last heard from a member. `lag` is the number of entries in the leader's log that are not \
yet on that member's disk. A member is marked `unreachable` if the leader has not heard from it within the last second.

Exit codes: 0 the leader responded, 4 no leader responded.";

#[derive(Debug, clap::Args)]
pub(crate) struct MemberListArgs {
    #[command(flatten)]
    cluster: ClusterConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct MemberIdArgs {
    /// The member's id
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: u64,
    #[command(flatten)]
    cluster: ClusterConnectionArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct LeadershipTransferArgs {
    /// The id of the new leader. Default: the most up-to-date other voter without --no-lead
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    id: Option<u64>,
    #[command(flatten)]
    cluster: ClusterConnectionArgs,
}

/// Runs a `member` subcommand.
pub(crate) async fn run(command: MemberSubcommand, style: OutputStyle) -> CliCommandResult {
    let printed = match command {
        MemberSubcommand::List(MemberListArgs { cluster }) => {
            let clerk = cluster.connect()?;
            let members = clerk.members().await?;
            let cluster_id = clerk.cluster_id();
            style.print(|| members_table(&members, cluster_id), || members_json(&members, cluster_id))?;
            return Ok(CliExitCode::Done);
        }
        MemberSubcommand::Remove(MemberIdArgs { id, cluster }) => {
            let clerk = cluster.connect()?;
            let remove = remove_member(&clerk, id);
            let (was_member, members) =
                progress::show_progress_during(remove, async || member_change_waiting_text(&clerk).await)
                    .await?;

            // The cluster records an id as removed even if it was no member.
            let state = match was_member {
                true => "is out".into(),
                false => format!("was no member, and stays out until: raftmap member allow {id}"),
            };
            let mut object = members_json(&members, clerk.cluster_id());
            object["was_member"] = was_member.into();
            style.print(|| format!("node {id} {state}; {}", fault_tolerance_text(&members)), || object)
        }
        MemberSubcommand::Allow(MemberIdArgs { id, cluster }) => {
            let clerk = cluster.connect()?;
            let members = clerk.allow_member(id).await.map_err(to_failure)?;
            style.print(
                || format!("node {id} may join, with an empty directory"),
                || members_json(&members, clerk.cluster_id()),
            )
        }
        MemberSubcommand::Lead(LeadershipTransferArgs { id, cluster }) => {
            let leader = transfer_leadership(&cluster.connect()?, id).await?;
            style.print(|| format!("node {leader} leads"), || json!({ "leader": leader }))
        }
    };
    exit_after_effect(printed, CliExitCode::Done)
}

/// Removes the member `id`. Returns whether it was a member, and the remaining members.
async fn remove_member(clerk: &Clerk, id: u64) -> Result<(bool, Members), CliFailure> {
    let was_member = clerk.members().await?.get(id).is_some();
    let members = clerk.remove_member(id).await.map_err(to_failure)?;
    Ok((was_member, members))
}

/// Asks the cluster what its membership change is waiting for, and returns that as a progress message.
async fn member_change_waiting_text(clerk: &Clerk) -> String {
    let members = clerk.with_deadline(PROGRESS_QUERY_TIMEOUT).members().await;
    format!(
        "waiting for {}",
        members.ok().and_then(|members| members.waits_for).as_deref().unwrap_or("a majority to answer")
    )
}

/// Transfers leadership to the member `to`, or to any other voter if `to` is `None`. Returns the id of the new leader.
async fn transfer_leadership(clerk: &Clerk, to: Option<u64>) -> Result<u64, CliFailure> {
    let transfer = async {
        clerk.transfer_leadership(to).await.map_err(|error| match error {
            // A requested transfer may succeed unseen, for instance if this client cannot reach the new leader.
            MemberError::Unfinished { waits_for } => CliFailure::new(
                CliExitCode::Unknown,
                format!(
                    "the outcome is unknown: waiting for {waits_for}; `raftmap status` shows which node leads"
                ),
            ),
            error => to_failure(error),
        })
    };

    progress::show_progress_during(transfer, async || member_change_waiting_text(clerk).await).await
}

/// Gives a failed administrative change its exit code: `Unknown` (3) if the change may still happen, and `No` (1) if
/// the leader refused it.
pub(in crate::cli) fn to_failure(error: MemberError) -> CliFailure {
    match error {
        MemberError::Call(error) => error.into(),
        error @ MemberError::Unfinished { .. } => CliFailure::new(CliExitCode::Unknown, chain(&error)),
        error => CliFailure::new(CliExitCode::No, chain(&error)),
    }
}

/// Formats how many more voters may fail while writes go on, as in `of 3 voters 1 may fail`.
pub(in crate::cli) fn fault_tolerance_text(members: &Members) -> String {
    let voters = match members.voters() {
        1 => "the only voter".into(),
        voters => format!("of {voters} voters"),
    };
    match members.tolerates {
        None => match members.leader {
            Some(leader) => {
                format!(
                    "{} voters; their leader, node {leader}, was not asked or does not answer",
                    members.voters()
                )
            }
            None => format!("{} voters, and no leader answers", members.voters()),
        },
        Some(0) => {
            format!("{voters} {}", if members.voters() == 1 { "may not fail" } else { "none may fail" })
        }
        Some(tolerates) => format!("{voters} {tolerates} may fail"),
    }
}

/// Returns the number of entries in the leader's log that are not yet on the disk of `member`, as far as the leader
/// knows. Returns `None` if no leader is known.
fn replication_lag(members: &Members, member: &MemberStatus) -> Option<u64> {
    let leader = members.get(members.leader?)?;
    Some(leader.matched.saturating_sub(member.matched))
}

/// Returns whether the leader has heard from `member` recently.
fn is_reachable(member: &MemberStatus) -> bool {
    member.heard_ms.is_some_and(|ms| ms < UNREACHABLE_AFTER_MS)
}

/// Formats the output of `member list`: a row for each member, and below them the state of the cluster.
fn members_table(members: &Members, cluster_id: Option<ClusterUuid>) -> String {
    let rows: Vec<Vec<String>> =
        members.members.iter().map(|member| member_row_cells(members, member)).collect();
    let table = output::format_text_table(&["id", "role", "address", "disk", "heard", "lag"], &rows, 4);

    let mut lines = vec![table, fault_tolerance_text(members)];
    lines.extend(members.waits_for.iter().map(|what| format!("under way: waiting for {what}")));
    lines.extend(cluster_id.map(|id| format!("cluster id {id}")));
    lines.join("\n")
}

/// Returns the cells of a member's row: id, role, address, disk, heard and lag.
fn member_row_cells(members: &Members, member: &MemberStatus) -> Vec<String> {
    let mark = match members.leader == Some(member.id) {
        true => ", leads",
        false if is_reachable(member) => "",
        false => ", unreachable",
    };

    let unknown = || "?".to_owned();
    vec![
        member.id.to_string(),
        format!("{}{mark}", membership_role_name(member)),
        member.address.as_ref().map_or_else(unknown, ToString::to_string),
        // The disk id identifies the member's data directory. Without one, any directory is accepted.
        member.disk.map_or_else(|| "any".into(), |disk| disk.to_string().chars().take(8).collect()),
        member.heard_ms.map_or_else(|| "never".into(), last_heard_text),
        replication_lag(members, member).map_or_else(unknown, |lag| lag.to_string()),
    ]
}

/// Formats the time since the leader last heard from a member, which is `ms` milliseconds.
fn last_heard_text(ms: u64) -> String {
    match ms {
        0..1_000 => "now".into(),
        _ => format!("{} s ago", ms / 1_000),
    }
}

fn members_json(members: &Members, cluster_id: Option<ClusterUuid>) -> Value {
    let member_json = |member: &MemberStatus| {
        json!({
            "id": member.id,
            "role": membership_role_name(member),
            "address": member.address.as_ref().map(ToString::to_string),
            "disk": member.disk.map(|disk| disk.to_string()),
            "reachable": is_reachable(member),
            "heard_ms": member.heard_ms,
            "matched": member.matched,
            "lag": replication_lag(members, member),
        })
    };

    json!({
        "cluster_id": cluster_id.map(|id| id.to_string()),
        "leader": members.leader,
        "level": members.level,
        "era": members.era,
        "index": members.index,
        "voters": members.voters(),
        "tolerates": members.tolerates,
        "waits_for": members.waits_for,
        "members": members.members.iter().map(member_json).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use raftmap::cluster::MemberRole;

    use super::*;

    #[test]
    fn an_unfinished_membership_change_exits_as_unknown_and_not_as_refused() {
        let exit = |error| to_failure(error).print(OutputStyle::Human) as u8;
        assert_eq!(
            [MemberError::Unfinished { waits_for: "it".into() }, MemberError::LastVoter].map(exit),
            [3, 1]
        );
    }

    fn members(tolerates: Option<u32>, roles: &[MemberRole]) -> Members {
        let mut members = Members::default();
        members.leader = Some(1);
        members.level = 2;
        members.tolerates = tolerates;
        for (id, role) in (1..).zip(roles) {
            let mut member = MemberStatus::default();
            member.id = id;
            member.role = *role;
            member.matched = 100 - 10 * (id - 1);
            member.heard_ms = (id < 3).then_some(1_500 * (id - 1));
            members.members.push(member);
        }
        members
    }

    #[test]
    fn the_tolerance_text_says_how_many_voters_may_fail() {
        let check = |tolerates, voters, message| {
            assert_eq!(fault_tolerance_text(&members(tolerates, &vec![MemberRole::Voter; voters])), message);
        };
        check(Some(1), 3, "of 3 voters 1 may fail");
        check(Some(0), 2, "of 2 voters none may fail");
        check(Some(0), 1, "the only voter may not fail");
        check(None, 3, "3 voters; their leader, node 1, was not asked or does not answer");

        let mut without_leader = members(None, &[MemberRole::Voter; 3]);
        without_leader.leader = None;
        assert_eq!(fault_tolerance_text(&without_leader), "3 voters, and no leader answers");
    }

    #[test]
    fn the_member_list_shows_the_cluster_id_and_marks_unreachable_members() {
        let mut members = members(Some(0), &[MemberRole::Voter; 4]);
        let id = ClusterUuid::from_bytes([1; 16]);
        members.members[3].heard_ms = Some(50);
        let list = members_table(&members, Some(id));
        let object = members_json(&members, Some(id));
        let marked: Vec<bool> =
            list.lines().skip(1).take(4).map(|line| line.contains("unreachable")).collect();
        assert_eq!(marked, [false, true, true, false], "{list}");
        assert_eq!([0, 1, 2, 3].map(|at| object["members"][at]["reachable"] == false), marked[..]);
        assert!(
            list.ends_with(&format!("cluster id {id}")) && object["cluster_id"] == id.to_string(),
            "{list}"
        );
    }

    #[test]
    fn the_member_list_has_a_row_per_member_and_a_line_for_a_pending_change() {
        let mut members = members(Some(0), &[MemberRole::Voter, MemberRole::Voter, MemberRole::Joining]);
        members.waits_for = Some("node 3: 812 MiB to come".into());
        crate::cli::tests::assert_snapshot("member_list", &members_table(&members, None));
    }
}
