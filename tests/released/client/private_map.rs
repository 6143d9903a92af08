//! Fills a private map for the fixture of 0.3.0. `tests/released/build` compiles it against that release's library.
//!
//! ```text
//! private_map DIR        prints the map in the format of `contents.txt`, then `end`, and then waits to be killed
//! ```

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Condition, Keys, Transaction};

const HOUR: Duration = Duration::from_secs(3_600);

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = std::env::args().nth(1).ok_or("private_map DIR")?;
    let open = || Map::open(&dir).map(|map| map.with_deadline(Duration::from_secs(60)));
    let map = open()?;
    map.put("color", "green")?;
    map.put("gone", "soon")?;
    map.put("empty", "")?;
    map.put(b"binary/\xff\x00", b"\xfe\n\x00\"")?;
    map.put_for("ttl/first", "long", 1_000 * HOUR)?;
    map.close()?;

    let map = open()?;
    map.append("journal", "after a restart")?;
    map.apply(Transaction::new().when(Condition::present("gone")).delete("gone").add("sum", 42))?;
    map.insert("inserted/", "first")?;
    map.typed::<(String, u32), Vec<u32>>("typed").put(&("a".into(), 7), &vec![1, 2])?;
    map.put_for("ttl/second", "long", 2_000 * HOUR)?;
    map.put_many((0..40).map(|number| (format!("span/{number:02}"), number.to_string())))?;

    for pair in map.pairs(Keys::all()) {
        let pair = pair?;
        let key = pair.key.escape_ascii();
        println!("pair\t{key}\t{}\t0\t{}", pair.version, pair.value.escape_ascii());
        if let Some(left) = map.get_with_ttl([&pair.key])?.remove(0).and_then(|found| found.left) {
            println!("ttl\t{key}\t{}", left.as_millis());
        }
    }
    println!("end");
    // Ends only if the parent does.
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    Ok(())
}
