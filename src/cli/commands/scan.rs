//! `raftmap scan`: prints the pairs whose keys begin with a prefix, in key order.
//!
//! The result may be larger than memory, so it is requested and printed page by page. All pages are of one point
//! in time.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use raftmap::Keys;

use super::export::page_lines;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{self, ListOutputStyle, ListPrinter, OutputStyle};

/// The most pairs that the first request asks for.
const FIRST_PAGE_PAIRS: u32 = 1_000;

const SCAN_HELP: &str = "\
One line per pair: key, version and value, separated by tabs. In keys and values a backslash, control
characters and bytes that are not UTF-8 are written as \\\\, \\t, \\n, \\r and \\xHH, which printf %b of bash
decodes:
  raftmap scan user/ | while IFS=$'\\t' read -r key version value; do printf %b \"$value\"; done

With --json-lines each line is an object with key, version and value; bytes that are not UTF-8 are in key_base64 or value_base64 \
instead. With --json a single object lists them in `pairs`, and `more` says whether --limit omitted any.

All pairs are of one point in time. Exit code 0 means that all pairs were read. If the servers lose that state, for example \
because the reader pauses for five minutes, and the pairs have changed, the command fails. --after then continues at a later time.

This holds for every command: a terminal never receives the control characters, direction marks or zero-width spaces of a key, \
value, path or message. They appear as `\\u202e`, and bytes that are not UTF-8 as `\\xff`; JSON keeps its value. Messages, logs \
and one-off reports are escaped wherever they go. Into a pipe or a file, `get` prints the exact value, and `scan`, `watch` and \
`export` add no such escapes.

Examples:
  raftmap scan user/ --limit 10
  raftmap scan '' --json-lines > all.jsonl      every key";

/// Print the keys that begin with a prefix, in the order of their bytes, with versions and values.
#[derive(Debug, clap::Args)]
#[command(after_help = SCAN_HELP)]
pub(crate) struct ScanArgs {
    /// The key prefix; empty for all keys
    prefix: OsString,
    /// Maximum number of pairs. Default: all
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Start after this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<OsString>,
    /// Print each pair as a JSON object on a line of its own
    #[arg(long, conflicts_with = "json")]
    json_lines: bool,
    #[command(flatten)]
    cluster: MapArgs,
}

impl ScanArgs {
    /// Prints pages until the prefix is exhausted or `--limit` is reached.
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let clerk = self.cluster.open(MapUse::Read).await?;
        let style = if self.json_lines { ListOutputStyle::JsonLines } else { style.into() };
        let mut list = ListPrinter::new(style, "pairs");

        let mut after = self.after.map(|key| key.into_vec().into());
        let keys = Keys::Prefix(self.prefix.into_vec().into());
        let scan = raftmap::results::Scan { keys, after: after.clone(), limit: FIRST_PAGE_PAIRS };
        let mut pages = clerk.pages(scan, self.json_lines);
        let mut left = self.limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);

        let more = loop {
            let (page, ttls) = match pages.next(left).await {
                Ok(read) => read,
                Err(error) => {
                    list.abandon();
                    return Err(scan_failure(error, after.as_deref()));
                }
            };

            left = left.saturating_sub(page.pairs.len());
            match ttls {
                // JSON lines have the format of `export`, so that `import` can take them.
                Some(ttls) => page_lines(&page, ttls).into_iter().try_for_each(|line| {
                    pages.note_use();
                    list.push(String::new, || line)
                })?,
                None => page.pairs.iter().try_for_each(|pair| {
                    pages.note_use();
                    list.push(|| pair_text(pair), || pair_json(pair))
                })?,
            }
            list.flush()?;

            if let Some(last) = page.pairs.last() {
                after = Some(last.key.clone());
            }
            if !page.more || left == 0 {
                break page.more;
            }
        };

        list.end(&[("more", more.into())])?;
        if more && style != ListOutputStyle::Json {
            output::print_note("raftmap: there are more: raise --limit, or go on with --after");
        }
        Ok(CliExitCode::Done)
    }
}

/// Returns the failure of a scan that stopped part way. Its message names `after`, the last key that was read, so that
/// the user can resume there.
pub(in crate::cli) fn scan_failure(error: raftmap::Error, after: Option<&[u8]>) -> CliFailure {
    let failure = CliFailure::from(error);
    match after {
        Some(key) => failure
            .append_message(&format!("the last key that was read is `{}`", output::escape_for_terminal(key))),
        None => failure,
    }
}

/// Formats a pair as its key, version and value, separated by tabs.
fn pair_text(pair: &raftmap::Pair) -> String {
    format!(
        "{}\t{}\t{}",
        output::escape_for_terminal(&pair.key),
        pair.version,
        output::escape_for_terminal(&pair.value)
    )
}

fn pair_json(pair: &raftmap::Pair) -> serde_json::Value {
    let mut object = output::json_object_with_key(&pair.key);
    output::insert_bytes_field(&mut object, "value", &pair.value);
    object.insert("version".into(), pair.version.into());
    object.into()
}
