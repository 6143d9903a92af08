//! Commands over all keys. They read page by page, not at one point in time.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

use super::commands::Command;
use super::glob::Glob;
use super::resp::{OK, Outcome, Refusal, Reply, integer, number, refusal, syntax, upper};
use crate::{Clerk, Keys, Page, Scan, Transaction};

/// The number of most recent `SCAN` cursors that a listener remembers.
const CURSORS_MAX: usize = 4_096;
/// The most keys that `KEYS` returns.
const KEYS_MAX: usize = 10_000;
/// Keys that one transaction removes.
const FLUSHED_AT_ONCE: u32 = 512;

/// Maps numeric `SCAN` cursors to the keys to resume after: the oldest cursor's number, and the keys in cursor order.
pub(super) struct Cursors(Mutex<(u64, VecDeque<Bytes>)>);

impl Cursors {
    /// Numbering starts at random, so that another node's cursor is rejected. Cursors fit in 53 bits, which every language can
    /// represent.
    pub(super) fn new() -> Self {
        Self(Mutex::new((1 + (RandomState::new().hash_one(()) >> 12), VecDeque::new())))
    }

    fn add(&self, after: Bytes) -> u64 {
        let (first, keys) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if keys.len() == CURSORS_MAX {
            keys.pop_front();
            *first += 1;
        }
        keys.push_back(after);
        *first + keys.len() as u64 - 1
    }

    fn find(&self, cursor: &[u8]) -> Option<Bytes> {
        let (first, keys) = &*self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let place = u64::try_from(integer(cursor)?).ok()?.checked_sub(*first)?;
        keys.get(usize::try_from(place).ok()?).cloned()
    }
}

pub(super) async fn scan(clerk: &Clerk, cursors: &Cursors, command: &Command) -> Outcome {
    let ([cursor], options) = command.first()?;
    let after =
        (cursor != "0").then(|| cursors.find(cursor).ok_or_else(|| refusal("invalid cursor"))).transpose()?;
    let (options, []) = options.as_chunks() else { return Err(syntax()) };
    let (mut pattern, mut limit, mut wants_strings) = (Glob::new(&"*".into())?, 10, true);
    for [option, value] in options {
        match upper(option).as_str() {
            "MATCH" => pattern = Glob::new(value)?,
            "COUNT" if number(value)? > 0 => limit = u32::try_from(number(value)?).unwrap_or(u32::MAX),
            "TYPE" => wants_strings = upper(value) == "STRING",
            _ => return Err(syntax()),
        }
    }
    let scan = Scan { keys: Keys::prefix(pattern.prefix()), after, limit };
    let page = if wants_strings { clerk.scan(scan.clone()).await? } else { Page::default() };
    let next = scan.next(&page).and_then(|next| next.after).map_or(0, |after| cursors.add(after));
    Ok(Reply::Array(vec![Reply::text(next.to_string()), Reply::Array(matching(page, &pattern).collect())]))
}

pub(super) async fn keys(clerk: &Clerk, command: &Command) -> Outcome {
    let ([pattern], _) = command.first()?;
    let pattern = Glob::new(pattern)?;
    let clerk = clerk.with_one_cluster();
    let (mut next, mut found) = (Some(Scan::prefix(pattern.prefix())), Vec::new());
    while let Some(scan) = next {
        let page = clerk.scan(scan.clone()).await?;
        next = scan.next(&page);
        found.extend(matching(page, &pattern));
        if found.len() > KEYS_MAX {
            return Err(refusal(format!("more than {KEYS_MAX} keys match: use SCAN")));
        }
    }
    Ok(Reply::Array(found))
}

fn matching(page: Page, pattern: &Glob) -> impl Iterator<Item = Reply> {
    page.pairs.into_iter().map(|pair| pair.key).filter(|key| pattern.matches(key)).map(Reply::Bulk)
}

pub(super) async fn flush(clerk: &Clerk, command: &Command) -> Outcome {
    if command.args.iter().any(|option| !["SYNC", "ASYNC"].contains(&upper(option).as_str())) {
        return Err(syntax());
    }
    let halfway = |error: crate::Error| refusal(format!("some keys may be left: {}", Refusal::from(error).0));
    let clerk = clerk.with_one_cluster();
    let mut next = Some(Scan { limit: FLUSHED_AT_ONCE, ..Scan::prefix("") });
    while let Some(scan) = next {
        let page = clerk.scan(scan.clone()).await.map_err(halfway)?;
        let Some((first, last)) = page.pairs.first().zip(page.pairs.last()) else { break };
        let keys = Keys::Range { start: first.key.clone(), end: Some([&last.key[..], &[0]].concat().into()) };
        let _done = clerk.commit(Transaction::new().clear(keys)).await.map_err(halfway)?;
        next = scan.next(&page);
    }
    Ok(OK)
}
