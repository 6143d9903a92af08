//! `raftmap quota`: shows how large the map is and how large it may become, and sets that limit.
//!
//! At the [quota](raftmap::cluster::Quota), the cluster refuses writes that would grow the map. By default the leader
//! derives an *automatic* quota from the voters' disks and memory. An operator may *set* a quota instead. The library's
//! [`Quota`] reports both, and as `limit` the one in force.
//!
//! The subcommand warns of two consequences of a set quota that are easy to overlook: the map may be full at once, and
//! the members may lack the capacity for so large a map.

use raftmap::cluster::{Quota, QuotaSource};
use serde_json::json;

use super::member::to_failure;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::args::size::{self, SizeLimit};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode};
use crate::cli::terminal::output::{self, OutputStyle};

/// The quota, in bytes, with which an operator freezes the map at its current size.
const FREEZING_QUOTA: u64 = 1;

const QUOTA_HELP: &str = "\
The quota is the maximum size of the map. At the quota, writes that would grow the map are refused, and the command that sent them \
exits with 4. Reads, locks, backups, expiry and all other writes continue.

Setting a quota requires a member's or an operator's certificate.

Exit codes: 0 done, 1 refused, 3 requested but not committed in time, 4 no server responded, or not allowed.

The default quota is a third of the smallest voter's disk, or of its `--disk-quota`. In a cluster it can be as low as a quarter, \
because a member with tables also needs space for the snapshot of a leader that keeps the map in memory. If some voter could keep a \
quarter of the disk in memory, the default is what fits in the smallest memory, but from a quarter to a third of the disk. A voter \
counts even while it is down, until you remove it.

The default does not fall when other programs fill a disk. Writes then fail once no quorum has the free space for another copy of the \
map. ZFS is an exception, because it reports its pool's free space as its size: a member that starts on a full pool lowers the default.

If the map cannot move to tables on disk, as with --max-raft-state never, the default follows the smallest voter's \
memory. A larger quota may then exhaust the members' memory.

An upgrade or a cut in memory may leave the map more than an eighth above its default quota. The default then rises to twice what \
fits in memory, unless the disks allow more, so that writes continue. For example, a map of 600 MiB on members that can hold 512 MiB \
gets a quota of 1 GiB. If the map cannot move to tables, the members log a warning.

One more bound can refuse writes: the free disk space. Members log a \
warning at 80 % of each bound. On a small disk, a member keeps its log shorter, and writes its latest changes to tables sooner.

Locks and a few similar writes may exceed each bound by a headroom. The headroom is a sixteenth of the bound, from 64 KiB to 16 MiB. \
It is at most an eighth of the default quota, or of a larger quota that you have set. If the map is far beyond its quota, the headroom \
begins at the map's size. A lock takes about 300 bytes, so a quota of 16 MiB leaves headroom for some 3,000 locks. Each kind of write \
may fill a part of the headroom:
  a lock, or a permit of a semaphore: all of it
  a campaign in an election with a value of up to 1 KiB; a `push_for` of the same shape: three quarters
  a claim, a registration or Redis `SET NX PX` with a value of up to 1 KiB; a TTL for an existing key: half

Examples:
  raftmap quota
  raftmap quota 2GiB
  raftmap quota auto";

#[derive(Debug, clap::Args)]
#[command(after_help = QUOTA_HELP)]
pub(crate) struct QuotaArgs {
    /// The new quota; `auto` returns to the default, and 1 freezes the map's size
    #[arg(value_name = "SIZE", value_parser = parse_quota)]
    set: Option<SizeLimit>,
    #[command(flatten)]
    cluster: MapArgs,
}

/// Parses the new quota, where `auto` gives `SizeLimit(None)`. A size below 64 KiB needs a unit, except for
/// [`FREEZING_QUOTA`].
fn parse_quota(text: &str) -> Result<SizeLimit, String> {
    match text {
        "auto" => Ok(SizeLimit(None)),
        "1" => Ok(SizeLimit(Some(FREEZING_QUOTA))),
        _ => size::parse_size_with_unit::<{ 64 << 10 }>(text).map(|bytes| SizeLimit(Some(bytes))),
    }
}

/// Sets the quota if one is given, and prints it.
pub(crate) async fn run(args: QuotaArgs, style: OutputStyle) -> CliCommandResult {
    let QuotaArgs { set: requested, cluster } = args;
    let clerk = cluster.open(if requested.is_some() { MapUse::Write } else { MapUse::Read }).await?;
    if let Some(SizeLimit(bytes)) = requested {
        clerk.set_quota(bytes).await.map_err(to_failure)?;
    }
    let Quota { used, limit, set, automatic, set_by, .. } = clerk.quota().await?;

    let printed = style.print(
        || quota_usage_text(used, limit, set_by),
        || {
            let set_by = set_by.map(|source| source.to_string());
            json!({ "used_bytes": used, "quota_bytes": limit, "set_bytes": set, "automatic_bytes": automatic, "set_by": set_by })
        },
    );
    // A quota that has been set stays set, so an error in printing must not make the command fail.
    if requested.is_some() {
        exit_after_effect(printed, CliExitCode::Done)?;
    } else {
        printed?;
    }

    // This warning concerns only a size that this very command has set.
    let has_set = matches!(requested, Some(SizeLimit(Some(_))));
    if has_set
        && let Some(bytes) = set
        && (bytes <= used || bytes == FREEZING_QUOTA)
    {
        output::print_note(&format!(
            "raftmap: a quota of {} leaves no room, so writes that grow the map are refused from now on; \
             `raftmap quota auto` returns to the default",
            size::format_bytes(bytes)
        ));
    }

    // The set quota is larger than the automatic one, which is what the members are known to have capacity for.
    if let (Some(set), Some(automatic)) = (set, automatic)
        && set > automatic
    {
        output::print_note(&format!(
            "raftmap: the default quota is {}: a map that outgrows a member's memory goes on in tables, and needs three times \
             its size on that member's disk",
            size::format_bytes(automatic)
        ));
    }
    Ok(CliExitCode::Done)
}

/// Formats the map's size, `used` bytes, against its `quota`. `set_by` says what determines the quota.
pub(in crate::cli) fn quota_usage_text(used: u64, quota: Option<u64>, set_by: Option<QuotaSource>) -> String {
    let Some(quota) = quota else {
        return format!("the map uses {}, and has no quota", size::format_bytes(used));
    };

    let percent = u128::from(used) * 100 / u128::from(quota.max(1));
    let source = set_by.map(|source| format!(", set by {source}")).unwrap_or_default();
    format!(
        "the map uses {} of a quota of {} ({percent} %){source}",
        size::format_bytes(used),
        size::format_bytes(quota)
    )
}
