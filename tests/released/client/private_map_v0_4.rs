//! Fills a private map for the fixture of 0.4.0. `tests/released/build` compiles it against that release's library.
//!
//! ```text
//! private_map_v0_4 memory|tables DIR      prints the map in the format of `contents.txt`, then `end`, and waits to be killed
//! ```
//!
//! With `tables` it takes a minute, because the scrub of a private map begins no sooner.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Keys, OpenOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const HOUR: Duration = Duration::from_secs(3_600);
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
const SHORT_TTL: Duration = Duration::from_secs(4);
const FILLER_BYTES: usize = 60 << 10;

fn main() -> Result<()> {
    let [kind, dir] = &std::env::args().skip(1).collect::<Vec<_>>()[..] else {
        return Err("private_map_v0_4 memory|tables DIR".into());
    };
    let has_tables = kind == "tables";
    let options =
        if has_tables { OpenOptions::new().memory(2 << 20) } else { OpenOptions::new().wall_clock_ttls() };
    let map = Map::open_with(dir, options)?;
    let lease = map.lease(24 * HOUR)?;
    let _claim = lease.claim("claimed", "until the kill")?.ok_or("the key is taken")?;

    write_first_pairs(&map)?;
    if has_tables {
        map.load((0..20).map(|number| (format!("ballast/{number:02}"), vec![0; FILLER_BYTES])))?;
    }
    // A compaction merges the tables only if that drops a record.
    map.delete("gone")?;
    map.compact()?;
    overwrite_and_remove(&map)?;
    if has_tables {
        fill_log_until_snapshot(&map)?;
        wait_for_scrub_step(&map)?;
        map.put_for("expiring/snapshot", "short", SHORT_TTL)?;
        fill_log_until_snapshot(&map)?;
        map.put_for("expiring/tail", "short", SHORT_TTL)?;
    } else {
        map.compact()?;
    }
    write_tail(&map)?;

    print_contents(&map)?;
    // Ends only if the parent does.
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    Ok(())
}

fn write_first_pairs(map: &Map) -> Result<()> {
    map.put_many([("color", "green"), ("empty", ""), ("overwritten", "old"), ("journal", "after")])?;
    map.put_many(["key", "range/1", "range/2", "tail"].map(|name| (format!("removed/{name}"), "old")))?;
    map.put("gone", "soon")?;
    map.put(b"binary/\xff\x00", b"\xfe\n\x00\"")?;
    map.put_for("ttl/snapshot", "long", CENTURY)?;
    Ok(())
}

fn overwrite_and_remove(map: &Map) -> Result<()> {
    map.put("overwritten", "new")?;
    map.append("journal", " a restart")?;
    map.delete("removed/key")?;
    map.delete_all(Keys::prefix("removed/range/"))?;
    Ok(())
}

/// Returns once a snapshot has all earlier writes.
fn fill_log_until_snapshot(map: &Map) -> Result<()> {
    let node = map.node().ok_or("no node")?;
    let written = map.read_index()?;
    while node.node_status()?.snapshot.0 < written {
        map.put("large/0", vec![0; FILLER_BYTES])?;
    }
    Ok(())
}

fn wait_for_scrub_step(map: &Map) -> Result<()> {
    let node = map.node().ok_or("no node")?;
    while node.metrics()?.tables().ok_or("no tables")?.scrubbed_bytes == 0 {
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn write_tail(map: &Map) -> Result<()> {
    map.put_many((0..5).map(|number| (format!("large/{number}"), "small")))?;
    map.delete("removed/tail")?;
    map.put_for("ttl/tail", "long", 2_000 * HOUR)?;
    map.push("pushed/", "first")?;
    // Concurrent transactions share a log entry.
    let add = |number: i64| map.clerk().add(format!("span/{number}"), number);
    map.block_on(async { tokio::try_join!(add(0), add(1), add(2), add(3)) })?;
    Ok(())
}

fn print_contents(map: &Map) -> Result<()> {
    println!("index\t{}", map.read_index()?);
    for pair in map.pairs(Keys::all()) {
        let pair = pair?;
        if pair.key == "claimed" {
            continue;
        }
        let key = pair.key.escape_ascii();
        let zeros = pair.value.iter().take_while(|byte| **byte == 0).count();
        println!("pair\t{key}\t{}\t{zeros}\t{}", pair.version, pair.value[zeros..].escape_ascii());
        if let Some(left) = map.get_with_ttl([&pair.key])?.remove(0).and_then(|found| found.left) {
            println!("ttl\t{key}\t{}", left.as_millis());
        }
    }
    println!("end");
    Ok(())
}
