//! The two sides of a kill: `large-restart DIR PAIRS fill|write|read`.
//!
//! It uses only calls that release 0.3.0 has too, and `benches/large.py` builds it against both. The map takes its memory from the
//! cgroup.

mod pairs;

use raftmap::Node;
use raftmap::blocking::Map;

use pairs::{Random, Result, check, key, pair};

const TASKS: u64 = 256;

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, pairs, phase] = args.as_slice() else {
        return Err("large-restart DIR PAIRS fill|write|read".into());
    };
    let pairs: u64 = pairs.parse()?;
    match phase.as_str() {
        "fill" => fill(dir, pairs),
        "write" => {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(write(dir, pairs))
        }
        "read" => read(dir, pairs),
        other => Err(format!("unknown phase {other}").into()),
    }
}

fn fill(dir: &str, pairs: u64) -> Result<()> {
    let map = Map::open(dir)?;
    map.put_many((0..pairs).map(|number| pair(number, 0)))?;
    map.close()?;
    println!("{{}}");
    Ok(())
}

/// Prints a line once the map is open, and overwrites uniform keys until it is killed.
async fn write(dir: &str, pairs: u64) -> Result<()> {
    let (node, mut tasks) = (Node::open(dir).await?, tokio::task::JoinSet::<raftmap::Result<()>>::new());
    for task in 0..TASKS {
        let (map, mut random) = (node.clerk(), Random::stream(task));
        tasks.spawn(async move {
            loop {
                let (key, value) = pair(random.next() % pairs, random.next());
                map.put(key, value).await?;
            }
        });
    }
    println!("{{}}");
    Ok(tasks.join_next().await.ok_or("no task")???)
}

/// Prints a line after the first read, and another after a thousand. Then it waits to be killed.
fn read(dir: &str, pairs: u64) -> Result<()> {
    let (map, mut random) = (Map::open(dir)?, Random::stream(0));
    for reads in 1..=1_000 {
        let number = random.next() % pairs;
        check(number, map.get(key(number))?.as_ref().map(|found| &found.value[..]))?;
        if reads == 1 || reads == 1_000 {
            println!("{{}}");
        }
    }
    Ok(std::io::stdin().read_line(&mut String::new()).map(drop)?)
}
