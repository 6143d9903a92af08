//! `raftmap status --dir`: shows who hosts a private map, and what the map holds.
//!
//! This command asks the [host](raftmap::hosting::sharing) of a [private map](raftmap::Node::open), or reads the
//! directory itself if there is no host. With `--json` it prints the same object as for a cluster of one node, with two
//! more fields about the host.

use std::path::Path;

use raftmap::Address;
use raftmap::admin::cluster_status::{NodeStatusRow, status_json};
use raftmap::storage::os::lock_holder;
use serde_json::json;

use super::StatusArgs;
use super::tables::damaged_table;
use crate::cli::args::map::MapUse;
use crate::cli::args::size::format_bytes;
use crate::cli::commands::quota::quota_usage_text;
use crate::cli::exit::{CliCommandResult, CliExitCode};
use crate::cli::terminal::output::{self, OutputStyle};

/// The placeholder for the address in the JSON object, since a private map has none.
const NO_ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 0);

const SALVAGE_ADVICE: &str = "keep the directory, close the map, and save its intact pairs with raftmap restore \
    --from DIR --dir NEW --accept-lost-writes";

/// Prints the status of the private map in `dir`. With `--ready`, exits with 1 if no process hosts the map.
pub(super) async fn run(args: &StatusArgs, dir: &Path, style: OutputStyle) -> CliCommandResult {
    let map = args.cluster.open_dir(dir, MapUse::Read).await?;
    let report = map.monitor.with_deadline(args.cluster.timeout).report().await?;
    let quota = map.clerk.quota().await?;
    let status = report.status.clone();
    let address = Address::from(std::net::SocketAddr::from(NO_ADDRESS));
    let row = NodeStatusRow::from_report(address.clone(), address, report);

    // The host is the process that holds the directory's lock.
    let pid = if map.is_hosted { lock_holder(dir) } else { None };
    let host = match pid {
        Some(pid) => format!("process {pid} hosts it"),
        None if map.is_hosted => "another process hosts it".into(),
        None => "no process hosts it".into(),
    };

    let damaged = damaged_table(&row).map(|name| dir.join(name.to_string()));

    let text = || {
        let full = match (status.no_space, row.lacks_inodes()) {
            (true, true) => "\nthe disk has no free inodes: writes are refused",
            (true, false) => "\nthe disk is full: writes are refused",
            (false, _) => "",
        };
        let damage = damaged.as_ref().map_or(String::new(), |file| {
            let file = output::escape_for_terminal(file.as_os_str().as_encoded_bytes());
            format!("\n{file} is damaged, and calls that need the bad block fail: {SALVAGE_ADVICE}")
        });
        format!(
            "{}: {host}\n{} pairs, {} sessions, log index {}, {} on disk\n{}{full}{damage}",
            output::escape_for_terminal(dir.as_os_str().as_encoded_bytes()),
            status.pairs,
            status.sessions,
            status.applied,
            format_bytes(status.disk_bytes),
            quota_usage_text(quota.used, quota.limit, quota.set_by),
        )
    };

    let object = || {
        let mut object = status_json(std::slice::from_ref(&row));
        object["hosted"] = map.is_hosted.into();
        object["host_pid"] = json!(pid);
        object
    };

    style.print(text, object)?;
    Ok(if args.ready && !map.is_hosted { CliExitCode::No } else { CliExitCode::Done })
}
