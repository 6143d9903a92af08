//! `raftmap scan`: prints the pairs whose keys begin with a prefix, in key order.
//!
//! The result may be larger than memory, so it is requested and printed page by page. Each request continues after the
//! last key of the page before. Every page is a separate read, so the output as a whole is not of one point in time.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use raftmap::results::Page;
use raftmap::{Clerk, Keys};

use super::export;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{self, ListOutputStyle, ListPrinter, OutputStyle};

/// The most pairs that one request asks for.
const SCAN_PAGE_PAIRS: u32 = 1_000;

const SCAN_HELP: &str = "\
One line per pair: key, version and value, separated by tabs. In keys and values a backslash, control
characters and bytes that are not UTF-8 are written as \\\\, \\t, \\n, \\r and \\xHH, which printf %b of bash
decodes:
  raftmap scan user/ | while IFS=$'\\t' read -r key version value; do printf %b \"$value\"; done

With --json-lines each line is an object with key, version and value; bytes that are not UTF-8 are in key_base64 or value_base64 \
instead. With --json a single object lists them in `pairs`, and `more` says whether --limit omitted any.

Pairs are read page by page, so the output is not a point-in-time snapshot. Exit code 0 means that all pairs were read.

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

        let mut scan = raftmap::results::Scan {
            keys: Keys::Prefix(self.prefix.into_vec().into()),
            after: self.after.map(|key| key.into_vec().into()),
            limit: 0,
        };
        let mut left = self.limit.unwrap_or(u64::MAX);

        let more = loop {
            scan.limit = u32::try_from(left).unwrap_or(SCAN_PAGE_PAIRS).min(SCAN_PAGE_PAIRS);
            let (page, lines) = match read_page(&clerk, &scan, self.json_lines).await {
                Ok(read) => read,
                Err(error) => {
                    list.abandon();
                    return Err(scan_failure(error, scan.after.as_deref()));
                }
            };

            left = left.saturating_sub(page.pairs.len() as u64);
            match lines {
                Some(lines) => lines.into_iter().try_for_each(|line| list.push(String::new, || line))?,
                None => page
                    .pairs
                    .iter()
                    .try_for_each(|pair| list.push(|| pair_text(pair), || pair_json(pair)))?,
            }
            list.flush()?;

            if let Some(last) = page.pairs.last() {
                scan.after = Some(last.key.clone());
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

/// Reads the next page of `scan`. With `as_json_lines`, also returns the page's lines in the format of `export`, which
/// includes the TTLs, so that `import` can take them.
async fn read_page(
    clerk: &Clerk,
    scan: &raftmap::results::Scan,
    as_json_lines: bool,
) -> raftmap::Result<(Page, Option<Vec<serde_json::Value>>)> {
    let page = clerk.scan(scan.clone()).await?;
    if !as_json_lines {
        return Ok((page, None));
    }

    let lines = export::page_as_json_lines(clerk, &page).await?;
    Ok((page, Some(lines)))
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
