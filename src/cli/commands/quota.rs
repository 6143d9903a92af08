//! `raftmap quota`: how large the map is, and how large it may become.

use raftmap::Quota;
use serde_json::json;

use super::calls::Cluster;
use super::member::refused;
use crate::cli::args::size::{self, Bound};
use crate::cli::exit::{Exit, Outcome};
use crate::cli::terminal::output::{self, Style};

const HELP: &str = "\
At the quota, writes that would grow the map are refused; reads, deletes, expiry and all other writes continue. By default the \
quota is derived from the smallest memory limit among the voters. Setting it requires a member's or an operator's certificate.

Exit codes: 0 done, 1 refused, 3 requested but not committed in time, 4 no server responded, or not allowed.

Examples:
  raftmap quota
  raftmap quota 2GiB
  raftmap quota auto";

#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct Args {
    /// The new quota; `auto` derives it from the voters' memory
    #[arg(value_name = "SIZE", value_parser = parse)]
    set: Option<Bound>,
    #[command(flatten)]
    cluster: Cluster,
}

fn parse(text: &str) -> Result<Bound, String> {
    match text {
        "auto" => Ok(Bound(None)),
        _ => match size::parse(text)? {
            0 => Err("a quota of 0 would refuse every new key: write a size, or `auto`".into()),
            bytes => Ok(Bound(Some(bytes))),
        },
    }
}

/// Sets the quota if one is given, and prints it.
pub(crate) async fn run(Args { set, cluster }: Args, style: Style) -> Outcome {
    let clerk = cluster.connect()?;
    if let Some(Bound(bytes)) = set {
        clerk.set_quota(bytes).await.map_err(refused)?;
    }
    let Quota { used, limit, set, automatic, .. } = clerk.quota().await?;
    let source = if set.is_some() { "set by an operator" } else { "by the voters' memory" };
    style.print(
        || format!("{}{}", usage(used, limit), limit.map(|_| format!(", {source}")).unwrap_or_default()),
        || json!({ "used_bytes": used, "quota_bytes": limit, "set_bytes": set, "automatic_bytes": automatic }),
    )?;
    if let Some(automatic) = automatic.filter(|automatic| set > Some(*automatic)) {
        let fits = size::show(automatic);
        output::note(&format!(
            "raftmap: the smallest voter has memory for {fits}: a larger map may get it killed"
        ));
    }
    Ok(Exit::Done)
}

/// Formats the map's size against its quota.
pub(in crate::cli) fn usage(used: u64, quota: Option<u64>) -> String {
    let Some(quota) = quota else { return format!("the map uses {}, and has no quota", size::show(used)) };
    let percent = u128::from(used) * 100 / u128::from(quota.max(1));
    format!("the map uses {} of a quota of {} ({percent} %)", size::show(used), size::show(quota))
}
