//! `raftmap watch`: prints each change of the keys with a prefix, as it happens.
//!
//! The library's watch reconnects by itself, and yields events in log order. An event is either the changes that one
//! log entry made, or a *gap*: a range of log indexes whose changes may have been missed. This module prints a line for
//! each change and for each gap.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use raftmap::Keys;
use raftmap::results::{Change, Event};
use serde_json::{Value, json};

use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliCommandResult, CliExitCode};
use crate::cli::terminal::output::{self, ListOutputStyle, ListPrinter, OutputStyle};

const WATCH_HELP: &str = "\
One line per change, with tab-separated fields: the log index; `put`, `delete` or `expire`; the key; and the value, escaped as \
by `scan`. Changes of one transaction share an index. With --json each line is an object with index, event, key and value.

The watch resumes after outages, and reports no change twice. A `gap` line means that changes up to its index may have been \
missed, or that the servers now belong to a different cluster: read the keys again.

Examples:
  raftmap watch config/
  raftmap watch jobs/ --after 812 --limit 1      waits for the first change after version 812";

#[derive(Debug, clap::Args)]
#[command(after_help = WATCH_HELP)]
pub(crate) struct WatchArgs {
    /// The key prefix; empty for all keys
    prefix: OsString,
    /// Start after this log index or version. Default: now
    #[arg(long, value_name = "INDEX")]
    after: Option<u64>,
    /// Exit after this many events (log entries or gaps)
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    cluster: MapArgs,
}

impl WatchArgs {
    /// Prints changes until `--limit` is reached, the process is stopped, or stdout is closed.
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let clerk = self.cluster.open(MapUse::Watch).await?;
        let mut watch = clerk.watch(Keys::prefix(self.prefix.into_vec()), self.after).await?;

        // The output has no end, so `--json` prints an object per line instead of one array.
        let style =
            if style == OutputStyle::Json { ListOutputStyle::JsonLines } else { ListOutputStyle::Human };
        let mut list = ListPrinter::new(style, "changes");

        for _ in 0..self.limit.unwrap_or(u64::MAX) {
            match watch.next().await? {
                Event::Changes { index, changes } => {
                    changes.iter().try_for_each(|change| {
                        list.push(|| change_text(index, change), || change_json(index, change))
                    })?;
                }
                Event::Gap { after, until } => {
                    list.push(
                        || format!("{until}\tgap"),
                        || json!({ "index": until, "event": "gap", "after": after }),
                    )?;
                }
            }

            list.flush()?;
        }
        Ok(CliExitCode::Done)
    }
}

/// Returns the kind of a change. `Change::now` is the key's new value, or `None` if the key was removed.
fn event_name(change: &Change) -> &'static str {
    match change.now {
        Some(_) => "put",
        None if change.expired => "expire",
        None => "delete",
    }
}

/// Formats a change as its log index, kind and key and, for a put, the value, separated by tabs.
fn change_text(index: u64, change: &Change) -> String {
    let value = change
        .now
        .as_ref()
        .map(|now| format!("\t{}", output::escape_for_terminal(&now.value)))
        .unwrap_or_default();
    format!("{index}\t{}\t{}{value}", event_name(change), output::escape_for_terminal(&change.key))
}

fn change_json(index: u64, change: &Change) -> Value {
    let mut object = output::json_object_with_key(&change.key);
    object.extend([("index".into(), index.into()), ("event".into(), event_name(change).into())]);
    if let Some(now) = &change.now {
        output::insert_bytes_field(&mut object, "value", &now.value);
    }
    object.into()
}
