//! The commands that work on all keys of a database: `DBSIZE`, `SCAN`, `KEYS`, `FLUSHDB` and `FLUSHALL`.
//!
//! A database is the part of the map's keys that lies under one prefix. Each function takes a *clerk*, the map's
//! client, that is confined to this prefix.
//!
//! `DBSIZE` and `KEYS` see one point in time. `SCAN` and the flushes go through the keys page by page.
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
use crate::{Clerk, Keys, Pair};

/// The most keys that `KEYS` returns.
const KEYS_COMMAND_RESULTS_MAX: usize = 10_000;
/// The number of keys that `SCAN` looks at without the option `COUNT`, as in Redis.
const SCAN_COUNT_DEFAULT: u32 = 10;

/// Returns the number of keys, not counting the key of published messages.
pub(in crate::redis) async fn count_keys(clerk: &Clerk) -> crate::Result<u64> {
    // The key comes and goes within seconds, so a count is valid if the key is the same before and after it.
    let mut is_hidden = clerk.get(channels::PUBSUB_MESSAGES_KEY).await?.is_some();
    loop {
        let all = clerk.len().await?;
        let was_hidden = is_hidden;
        is_hidden = clerk.get(channels::PUBSUB_MESSAGES_KEY).await?.is_some();
        if is_hidden == was_hidden {
            return Ok(all.saturating_sub(is_hidden.into()));
        }
    }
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
        RespReply::Array(page.pairs.into_iter().filter_map(|pair| listed_key(pair, &pattern)).collect()),
    ]))
}

/// `KEYS pattern`: replies with all matching keys, unless there are too many.
pub(in crate::redis) async fn keys(clerk: &Clerk, command: &RedisCommand) -> CommandResult {
    let ([pattern], _) = command.split_args()?;
    let pattern = Glob::new(pattern)?;

    let mut pairs = clerk.range(Keys::prefix(pattern.literal_prefix())).keys_only();
    let mut found = Vec::new();
    while let Some(pair) = pairs.next().await {
        found.extend(listed_key(pair?, &pattern));
        if found.len() > KEYS_COMMAND_RESULTS_MAX {
            return Err(err_reply(format!("more than {KEYS_COMMAND_RESULTS_MAX} keys match: use SCAN")));
        }
    }

    Ok(RespReply::Array(found))
}

/// Returns the key of `pair` if it matches `pattern`.
fn listed_key(Pair { key, .. }: Pair, pattern: &Glob) -> Option<RespReply> {
    (key != channels::PUBSUB_MESSAGES_KEY && pattern.matches(&key)).then_some(RespReply::Bulk(key))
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

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_lists_a_key_that_is_being_renamed_under_one_name() {
        let map = crate::Node::temporary().await.unwrap();
        map.load((0..10_500).map(|number| (format!("m{number}"), ""))).await.unwrap();
        map.put("a", "").await.unwrap();
        let clerk = map.clerk();
        let renames = tokio::spawn(async move {
            for (old, new) in [("a", "z"), ("z", "a")].into_iter().cycle() {
                clerk.apply(crate::Transaction::new().delete(old).put(new, "")).await.unwrap();
            }
        });

        let command = RedisCommand::parse(vec!["KEYS".into(), "[az]".into()]).unwrap();
        for _ in 0..20 {
            let listed = keys(&map, &command).await.unwrap();
            assert!(matches!(&listed, RespReply::Array(names) if names.len() == 1), "{listed:?}");
        }
        renames.abort();
    }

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
