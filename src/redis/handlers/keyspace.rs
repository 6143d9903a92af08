//! The commands that work on all keys of a database: `DBSIZE`, `SCAN`, `KEYS`, `FLUSHDB` and `FLUSHALL`.
//!
//! A database is the part of the map's keys that lies under one prefix. Each function takes a *clerk*, the map's
//! client, that is confined to this prefix.
//!
//! These commands go through the keys page by page, and so do not see one point in time. A [`Scan`] asks for one
//! [`Page`], and its method `next` returns the scan for the following page, or `None` after the last page.
//!
//! Counts and lists leave out the internal key through which `PUBLISH` passes its messages.

use super::cursors::ScanCursors;
use crate::redis::channels;
use crate::redis::commands::RedisCommand;
use crate::redis::glob::Glob;
use crate::redis::reply::{CommandResult, OK_REPLY, RespReply, err_reply, syntax_error};
use crate::redis::resp::{parse_integer_arg, upper_case_arg};
use crate::redis::store::partial_delete_error;
use crate::results::{Page, Scan};
use crate::{Clerk, Keys};

/// The most keys that `KEYS` returns.
const KEYS_COMMAND_RESULTS_MAX: usize = 10_000;
/// The number of keys that `SCAN` looks at without the option `COUNT`, as in Redis.
const SCAN_COUNT_DEFAULT: u32 = 10;

/// Returns the number of keys, not counting the key of published messages.
pub(in crate::redis) async fn count_keys(clerk: &Clerk) -> crate::Result<u64> {
    let (all, hidden) = tokio::try_join!(clerk.len(), clerk.get(channels::PUBSUB_MESSAGES_KEY))?;
    Ok(all.saturating_sub(hidden.is_some().into()))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`: replies with the next cursor and one page of keys. The
/// cursor 0 begins a scan, and in a reply means that the scan is complete.
pub(in crate::redis) async fn scan(
    clerk: &Clerk,
    cursors: &ScanCursors,
    command: &RedisCommand,
) -> CommandResult {
    let ([cursor], options) = command.split_args()?;
    let after = if cursor == "0" {
        None
    } else {
        Some(cursors.resume_key(cursor).ok_or_else(|| err_reply("invalid cursor"))?)
    };

    // Each option is a name and a value, so an odd argument is an error.
    let (options, []) = options.as_chunks() else { return Err(syntax_error()) };
    let mut pattern = Glob::new(&"*".into())?;
    let mut limit = SCAN_COUNT_DEFAULT;
    let mut wants_strings = true;
    for [option, value] in options {
        match upper_case_arg(option).as_str() {
            "MATCH" => pattern = Glob::new(value)?,
            "COUNT" if parse_integer_arg(value)? > 0 => {
                limit = u32::try_from(parse_integer_arg(value)?).unwrap_or(u32::MAX)
            }
            "TYPE" => wants_strings = upper_case_arg(value) == "STRING",
            _ => return Err(syntax_error()),
        }
    }

    // Only keys with the pattern's literal prefix can match. All values are strings, so other types have no keys.
    let scan = Scan { keys: Keys::prefix(pattern.literal_prefix()), after, limit };
    let page = if wants_strings { clerk.scan_keys(scan.clone()).await? } else { Page::default() };

    let next_cursor = match scan.next(&page).and_then(|next| next.after) {
        Some(after) => cursors.new_cursor(after),
        None => 0,
    };
    Ok(RespReply::Array(vec![
        RespReply::bulk_string(next_cursor.to_string()),
        RespReply::Array(matching_keys(page, &pattern).collect()),
    ]))
}

/// `KEYS pattern`: replies with all matching keys, unless there are too many.
pub(in crate::redis) async fn keys(clerk: &Clerk, command: &RedisCommand) -> CommandResult {
    let ([pattern], _) = command.split_args()?;
    let pattern = Glob::new(pattern)?;

    // This clerk fails if the cluster is replaced meanwhile, as by a restore, so all pages come from one cluster.
    let clerk = clerk.with_one_cluster();
    let mut next = Some(Scan::prefix(pattern.literal_prefix()));
    let mut found = Vec::new();
    while let Some(scan) = next {
        let page = clerk.scan_keys(scan.clone()).await?;
        next = scan.next(&page);
        found.extend(matching_keys(page, &pattern));
        if found.len() > KEYS_COMMAND_RESULTS_MAX {
            return Err(err_reply(format!("more than {KEYS_COMMAND_RESULTS_MAX} keys match: use SCAN")));
        }
    }

    Ok(RespReply::Array(found))
}

/// Returns the keys of a page that match `pattern`.
fn matching_keys(page: Page, pattern: &Glob) -> impl Iterator<Item = RespReply> {
    page.pairs
        .into_iter()
        .map(|pair| pair.key)
        .filter(|key| key != channels::PUBSUB_MESSAGES_KEY && pattern.matches(key))
        .map(RespReply::Bulk)
}

/// Removes all keys of one database. `SYNC` and `ASYNC` are accepted, and make no difference.
pub(in crate::redis) async fn flush_database(clerk: &Clerk, command: &RedisCommand) -> CommandResult {
    if command.args.iter().any(|option| !["SYNC", "ASYNC"].contains(&upper_case_arg(option).as_str())) {
        return Err(syntax_error());
    }

    clerk.delete_all_counting(Keys::all(), &mut 0).await.map_err(partial_delete_error)?;
    Ok(OK_REPLY)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A page with values would end after a mebibyte.
    #[tokio::test]
    async fn the_sizes_of_the_values_do_not_matter_to_a_scan() {
        let dir = tempfile::tempdir().unwrap();
        let map = crate::Node::open(dir.path()).await.unwrap();
        for key in ["a", "b", "c", "d"] {
            map.put(key, vec![7; 600_000]).await.unwrap();
        }

        let command = RedisCommand::parse(vec!["SCAN".into(), "0".into()]).unwrap();
        let keys = ["a", "b", "c", "d"].map(|key| RespReply::Bulk(key.into()));
        let whole = RespReply::Array(vec![RespReply::Bulk("0".into()), RespReply::Array(keys.into())]);
        assert_eq!(scan(&map, &ScanCursors::new(), &command).await.unwrap(), whole);
    }
}
