//! Keeps the members of a cluster from serving one Redis database under different prefixes.
//!
//! A client that failed over between such members would find its keys gone, and a lock would have two holders. So each member
//! records its prefixes in the map, under its id. A member that finds other prefixes in another member's record closes its
//! listener, and has no record itself. The prefixes of a cluster thus change when the last member that had the old ones restarts.
//!
//! A record is [`RECORD_VERSION`], followed by the prefixes with a zero byte between them.

use std::time::Duration;

use raftmap::{Clerk, InternalSpace, redis};

use super::serve_redis;
use crate::cli::exit::CliFailure;

const RECORD_VERSION: u8 = 1;
/// The time between two attempts, while there is no leader or a member disagrees.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What an attempt to record a member's prefixes has found.
enum Agreement {
    Recorded,
    /// The member with this id has these other prefixes.
    Disputed(u64, Vec<String>),
}

/// Keeps the `listener` of the member `id` open, unless another member has other prefixes. Returns only if the listener cannot
/// be opened again.
pub(super) async fn serve_while_members_agree(
    clerk: &Clerk,
    id: u64,
    options: &redis::Options,
    mut listener: Option<redis::Listener>,
    report: impl Fn(&str),
) -> CliFailure {
    loop {
        let agreement = record_prefixes(clerk, id, &options.prefixes).await;
        match agreement {
            Ok(Agreement::Recorded) => break,
            Ok(Agreement::Disputed(other, theirs)) if listener.take().is_some() => tracing::error!(
                "the Redis port is closed, because node {other} has the prefixes {theirs:?}, and so other keys: restart this \
                 node with the same --redis-prefix, or that node with this one's"
            ),
            Ok(Agreement::Disputed(..)) | Err(_) => {}
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }

    let _listener = match listener {
        Some(listener) => Some(listener),
        None => match serve_redis(clerk, Some(options), report).await {
            Ok(listener) => listener,
            Err(failure) => return failure,
        },
    };
    std::future::pending().await
}

async fn record_prefixes(clerk: &Clerk, id: u64, prefixes: &[String]) -> raftmap::Result<Agreement> {
    let records = clerk.internal(InternalSpace::RedisPrefixes);
    let (key, record) = (id.to_string(), encode(prefixes));

    // The others are read again after the write, so that two members that start together cannot overlook each other.
    loop {
        let own = records.get(&key).await?;
        for other in clerk.members().await?.members.iter().filter(|member| member.id != id) {
            let Some(theirs) = records.get(other.id.to_string()).await? else { continue };
            if let Some(theirs) = disputing_prefixes(&record, &theirs.value) {
                if own.is_some() {
                    records.delete(&key).await?;
                }
                return Ok(Agreement::Disputed(other.id, theirs));
            }
        }

        if own.is_some_and(|own| own.value == record) {
            return Ok(Agreement::Recorded);
        }
        records.put(&key, &record).await?;
    }
}

/// Returns the record of `prefixes`. No prefix is the same as one empty prefix.
fn encode(prefixes: &[String]) -> Vec<u8> {
    [&[RECORD_VERSION], prefixes.join("\0").as_bytes()].concat()
}

/// Returns the prefixes in the record `theirs`, if they differ from those in `own` for a database that both have.
fn disputing_prefixes(own: &[u8], theirs: &[u8]) -> Option<Vec<String>> {
    let decode = |record: &[u8]| {
        let text = String::from_utf8_lossy(record.strip_prefix(&[RECORD_VERSION])?);
        Some(Vec::from_iter(text.split('\0').map(str::to_owned)))
    };
    let own = decode(own)?;
    decode(theirs).filter(|theirs| theirs.iter().zip(&own).any(|(theirs, own)| theirs != own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_their_golden_bytes_and_differ_only_in_a_common_database() {
        let record =
            |prefixes: &[&str]| encode(&Vec::from_iter(prefixes.iter().map(|&prefix| prefix.into())));
        assert_eq!(record(&["a/", "b/"]), b"\x01a/\0b/");

        let differ = |own, theirs| disputing_prefixes(&record(own), &record(theirs)).is_some();
        assert!(!differ(&[], &[""]) && !differ(&["a/"], &["a/", "b/"]));
        assert!(differ(&[], &["a/"]) && differ(&["a/", "b/"], &["a/", "c/"]));
    }
}
