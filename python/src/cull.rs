//! Keeps a cache to a number of entries, as Django's `MAX_ENTRIES` asks. The leader itself evicts for space.

use raftmap::results::Scan;
use raftmap::{Clerk, Condition, Error, Pair, Transacted, Transaction};

/// The entries that one transaction removes. With the longest keys, it has half a mebibyte.
const ENTRIES_PER_REMOVAL: usize = 64;

/// When entries go, and how many.
pub(crate) struct Bound {
    /// The most entries that may stay.
    pub(crate) entries: usize,
    /// Beyond the bound, at least one entry in this many goes.
    pub(crate) divisor: usize,
    /// The number of newest entries that stay, if the bound allows it.
    pub(crate) spared: usize,
}

/// Keeps the entries under `prefix` whose first byte is one of `kinds` to `bound`. The first kind goes first, and within a kind
/// the oldest write. Returns the number of other entries.
pub(crate) async fn cull(clerk: &Clerk, prefix: Vec<u8>, kinds: &[u8], bound: Bound) -> Result<usize, Error> {
    let rank = |entry: &Pair| kinds.iter().position(|kind| entry.value.first() == Some(kind));
    let (mut entries, mut others) = (Vec::new(), 0);
    let mut rest = Some(Scan::prefix(prefix));
    while let Some(scan) = rest {
        let page = clerk.outlines(scan.clone()).await?;
        rest = scan.next(&page);
        for entry in page.pairs {
            match rank(&entry) {
                // A key and a value of the page may share the memory of much longer values.
                Some(rank) => entries.push((rank, entry.version, entry.key.to_vec())),
                None => others += 1,
            }
        }
    }

    let Some(excess @ 1..) = entries.len().checked_sub(bound.entries) else { return Ok(others) };
    entries.sort_by_key(|(_, version, _)| *version);
    entries.truncate(entries.len() - bound.spared.min(bound.entries));
    entries.sort_by_key(|(rank, ..)| *rank);
    entries.truncate(excess.max(entries.len() / bound.divisor.max(1)));

    for part in entries.chunks(ENTRIES_PER_REMOVAL) {
        remove_unchanged(clerk, part.iter().map(|(_, version, key)| (&key[..], *version)).collect()).await?;
    }
    Ok(others)
}

/// Removes the keys that still have their version. One that was written meanwhile is young, and may be of another kind.
async fn remove_unchanged(clerk: &Clerk, mut entries: Vec<(&[u8], u64)>) -> Result<(), Error> {
    while !entries.is_empty() {
        let add = |all: Transaction, &(key, version): &(&[u8], u64)| {
            all.when(Condition::at(key, version)).delete(key)
        };
        match clerk.commit(entries.iter().fold(Transaction::new(), add)).await? {
            Transacted::Unmet { condition, .. } if condition < entries.len() => {
                entries.swap_remove(condition);
            }
            Transacted::Done { .. } | Transacted::Unmet { .. } => break,
        }
    }
    Ok(())
}
