//! Checks a directory after a power cut, as a user can: by `raftmap log verify` and the map's calls.

use std::error::Error;
use std::path::Path;

use raftmap::blocking::Map;
use raftmap::{Keys, OpenOptions};

use super::history::{KEYS, Pairs, TTL_UNIT, WriteHistory, key_name, ttl_of};
use crate::ledger::BlockLogPosition;
use crate::tools;

/// Returns the writes of `history` that survived a cut at `at`, or a description of the violation. `program` is
/// the `raftmap` command.
pub(super) fn check_surviving_writes(
    program: &Path,
    dir: &Path,
    options: &OpenOptions,
    history: &WriteHistory,
    at: BlockLogPosition,
) -> Result<WriteHistory, String> {
    let verify = |when: &str| {
        tools::run(&program.display().to_string(), &["log", "verify", "--dir", &dir.display().to_string()])
            .map_err(|stop| format!("{when} recovery: {}", stop.message()))
    };
    let before = verify("before");
    let map = Map::open_with(dir, options.clone())
        .map_err(|error| format!("LOST: the map does not open: {}", raftmap::chain(&error)))?;
    let found =
        read_all_pairs(&map).map_err(|error| format!("reading the map: {}", raftmap::chain(&*error)))?;
    let survivors = history.surviving_writes(&found, at).map_err(|wrong| format!("LOST: {wrong}"))?;
    map.put(key_name(0), "after the cut").map_err(|error| format!("writing: {}", raftmap::chain(&error)))?;
    map.close().map_err(|fault| format!("the map has stopped: {fault}"))?;
    before.and(verify("after")).map(|()| survivors)
}

/// All pairs, by a get of every key. A whole scan and the count must agree with them.
fn read_all_pairs(map: &Map) -> Result<Pairs, Box<dyn Error>> {
    let (mut found, mut scan) = (Pairs::new(), map.pairs(Keys::prefix("")));
    for key in 0..KEYS {
        let name = key_name(key);
        let Some(got) = map.get(&name)? else { continue };
        let scanned = scan.next().transpose()?.ok_or_else(|| format!("the scan ends before {name}"))?;
        if scanned.key != name || scanned.version != got.version || scanned.value != got.value {
            let (other, version) = (&scanned.key, scanned.version);
            return Err(format!(
                "a get has {name} at version {}, the scan {other:?} at {version}",
                got.version
            )
            .into());
        }
        let left = map.get_with_ttl([&name])?.pop().flatten().and_then(|found| found.left);
        let units = |ttl: std::time::Duration| ttl.as_secs().div_ceil(TTL_UNIT.as_secs());
        if left.map(units) != ttl_of(&got.value).map(units) {
            return Err(format!("{name} has the TTL {left:?}, which its write did not set").into());
        }
        found.insert(key, (got.version, got.value));
    }
    if let Some(extra) = scan.next().transpose()? {
        return Err(format!("only the scan has {:?}", extra.key).into());
    }
    match map.len()? {
        length if length == found.len() as u64 => Ok(found),
        length => Err(format!("the map counts {length} pairs, and has {}", found.len()).into()),
    }
}
