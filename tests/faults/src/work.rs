//! A small workload to run before a fault, and the check that it has survived.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use raftmap::{Clerk, Error, Node};
use support::RunningProcess;

use crate::cluster::MemberLayout;
use crate::error::{Result, ScriptError};

/// The size of a put's value. A dozen such values fill a segment.
const PUT_VALUE_BYTES: usize = 6_000;
/// The number of keys that the puts cycle through.
const KEYS: u64 = 8;
/// The number of writes after which the appends move on to a new key.
const TOKENS_PER_KEY: u64 = 200;
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The writes that were acknowledged, refused and attempted.
#[derive(Clone, Debug, Default)]
pub(crate) struct CheckedWorkload {
    next: u64,
    /// For each key, the number of its latest acknowledged put.
    stored: BTreeMap<String, u64>,
    appended: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    pub(crate) acked: u64,
    pub(crate) failed: u64,
}

impl CheckedWorkload {
    /// Makes one write, and records its outcome. Every third write is an append, and the others put large values.
    pub(crate) async fn write(&mut self, clerk: &Clerk) -> std::result::Result<(), Error> {
        let number = self.next;
        self.next += 1;
        let appends = number.is_multiple_of(3);
        let outcome = match appends {
            true => clerk.append(append_key(number), format!("<{number}>")).await,
            false => clerk.put(put_key(number), format!("<{number}>{}", "x".repeat(PUT_VALUE_BYTES))).await,
        };
        match outcome {
            Ok(_) if appends => _ = self.appended.insert(number),
            Ok(_) => _ = self.stored.insert(put_key(number), number),
            Err(error) => {
                self.failed += 1;
                if !matches!(error, Error::Unknown(_)) {
                    self.refused.insert(number);
                }
                return Err(error);
            }
        }
        self.acked += 1;
        Ok(())
    }

    /// Writes until `count` more are acknowledged, the process has exited, or `timeout` has passed. Returns whether all were
    /// acknowledged.
    pub(crate) async fn write_until_acked(
        &mut self,
        clerk: &Clerk,
        count: u64,
        process: &mut RunningProcess,
        timeout: Duration,
    ) -> bool {
        let (begin, wanted) = (Instant::now(), self.acked + count);
        while self.acked < wanted {
            if begin.elapsed() > timeout || process.try_exit().is_some() {
                return false;
            }
            let _counted = self.write(clerk).await;
        }
        true
    }

    /// Checks that every acknowledged write reads back exactly once, and that no refused write does.
    pub(crate) async fn check_read_back(&self, clerk: &Clerk) -> Result<()> {
        let red = |message: String| Err(ScriptError::CheckFailed(message));
        let lost = |error: Error| ScriptError::CheckFailed(format!("a read fails afterwards: {error}"));
        for (key, number) in &self.stored {
            let found = clerk.get(key).await.map_err(lost)?;
            let there = found.as_ref().and_then(|found| tokens(&found.value).first().copied());
            let newer = there.is_some_and(|there| there >= *number && there < self.next);
            if !newer || there.is_some_and(|there| self.refused.contains(&there)) {
                return red(format!("{key} was stored with {number}, and has {there:?}"));
            }
        }
        for first in (0..self.next).step_by(usize::try_from(TOKENS_PER_KEY).unwrap_or(1)) {
            let key = append_key(first);
            let found = clerk.get(&key).await.map_err(lost)?;
            let there = found.map(|found| tokens(&found.value)).unwrap_or_default();
            let once: BTreeSet<u64> = there.iter().copied().collect();
            let missing =
                self.appended.iter().find(|number| append_key(**number) == key && !once.contains(number));
            if let Some(missing) = missing {
                return red(format!("{missing} was appended to {key}, and is gone"));
            }
            if once.len() != there.len() || once.iter().any(|number| self.refused.contains(number)) {
                return red(format!("{key} has tokens twice, or refused ones: {there:?}"));
            }
        }
        Ok(())
    }

    /// Restarts all members in this process from their directories. Then writes once more, reads all writes back,
    /// and verifies the directories.
    pub(crate) async fn check_after_restart(&mut self, members: &MemberLayout) -> Result<()> {
        let nodes = members.start_nodes(None).await;
        let nodes =
            nodes.map_err(|error| ScriptError::CheckFailed(format!("afterwards {}", error.message())))?;
        let clerk = members.clerk(READY_TIMEOUT)?;
        let outcome = match self.write(&clerk).await {
            Ok(()) => self.check_read_back(&clerk).await,
            Err(error) => Err(ScriptError::CheckFailed(format!("a write fails afterwards: {error}"))),
        };
        tokio::task::block_in_place(|| nodes.into_values().for_each(Node::crash));
        outcome?;
        members.dirs.values().try_for_each(|dir| verify(dir))
    }
}

/// Verifies a data directory, as `raftmap log verify` does.
pub(crate) fn verify(dir: &std::path::Path) -> Result<()> {
    raftmap::storage::verify(raftmap::storage::os::OsFs, dir, |_| {})
        .map(drop)
        .map_err(|error| ScriptError::CheckFailed(format!("verify: {error}")))
}

fn put_key(number: u64) -> String {
    format!("stored-{}", number % KEYS)
}

fn append_key(number: u64) -> String {
    format!("appended-{}", number / TOKENS_PER_KEY)
}

/// The numbers in `<1><2>…`.
fn tokens(value: &[u8]) -> Vec<u64> {
    let text = String::from_utf8_lossy(value);
    text.split('<').filter_map(|part| part.split('>').next()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The check must be able to fail: it reports each kind of forged record.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_forged_acknowledgement_fails_the_read_back_check() {
        let scratch = tempfile::tempdir().unwrap();
        let members = MemberLayout::on_loopback(scratch.path(), 1).unwrap();
        let node = members.start_node(1, None).await.unwrap();
        node.wait_ready(READY_TIMEOUT).await.unwrap();
        let clerk = members.clerk(READY_TIMEOUT).unwrap();
        let mut work = CheckedWorkload::default();
        for _ in 0..10 {
            work.write(&clerk).await.unwrap();
        }
        work.check_read_back(&clerk).await.unwrap();
        let red = async |forge: fn(&mut CheckedWorkload), expected: &str| {
            let mut forged = work.clone();
            forge(&mut forged);
            let output = forged.check_read_back(&clerk).await.expect_err("forged").to_string();
            assert!(output.contains(expected), "{output}");
        };
        red(|work| _ = work.appended.insert(4), "4 was appended to appended-0, and is gone").await;
        red(|work| _ = work.stored.insert(put_key(2), 10), "was stored with 10").await;
        red(|work| _ = work.stored.insert("stored-x".into(), 1), "has None").await;
        red(|work| _ = work.refused.insert(3), "refused ones").await;
        red(|work| _ = work.refused.insert(8), "was stored with 8").await;
        clerk.append(append_key(0), "<3>").await.unwrap();
        red(|_| {}, "tokens twice").await;
        node.crash();
    }
}
