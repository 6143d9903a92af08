//! Deletes from tables, and what they leave for later reads.

use std::path::Path;

use raftmap::Keys;
use raftmap::blocking::Map;
use raftmap::results::Scan;

use crate::pairs::{Result, pair, value};
use crate::{Figures, cpu_per, open};

const MEMORY_MIB: u64 = 64;
const QUEUES: u64 = 200;

/// The close is counted, since it finishes what the deletes have begun.
pub fn delete_all(dir: &Path, count: u64) -> Result<Figures> {
    let map = open(dir, MEMORY_MIB)?;
    map.load((0..count).map(|number| pair(number, 0)))?;
    map.compact()?;
    let cpu = cpu_per(count, || {
        assert_eq!(map.delete_all(Keys::prefix(""))?, count);
        Ok(map.close()?)
    })?;
    Ok(vec![("cpu_us", cpu)])
}

fn item_key(queue: u64, item: u64) -> String {
    format!("queue/{queue:03}/{item:06}")
}

/// Takes a quarter of each queue of `items`. Each figure is for one pass over all heads.
pub fn read_heads(dir: &Path, items: u64) -> Result<Figures> {
    let pass = |map: &Map, head: u64| {
        cpu_per(QUEUES, || {
            (0..QUEUES).try_for_each(|queue| {
                let page = map.scan(Scan { limit: 1, ..Scan::prefix(format!("queue/{queue:03}/")) })?;
                assert_eq!(page.pairs[0].key, item_key(queue, head));
                Ok(())
            })
        })
    };
    let after_restart = |head: u64| -> Result<_> {
        let map = open(dir, MEMORY_MIB)?;
        Ok((pass(&map, head)?, pass(&map, head)?, map))
    };
    let map = open(dir, MEMORY_MIB)?;
    map.load((0..QUEUES * items).map(|it| (item_key(it / items, it % items), value(it, 0)[..100].to_vec())))?;
    map.compact()?;
    map.close()?;
    let (untrimmed_first, untrimmed, map) = after_restart(0)?;
    for queue in 0..QUEUES {
        map.delete_all(Keys::range(item_key(queue, 0)..item_key(queue, items / 4)))?;
    }
    map.close()?;
    let (trimmed_first, trimmed, _) = after_restart(items / 4)?;
    Ok(vec![
        ("untrimmed_us", untrimmed),
        ("trimmed_us", trimmed),
        ("untrimmed_first_us", untrimmed_first),
        ("trimmed_first_us", trimmed_first),
    ])
}
