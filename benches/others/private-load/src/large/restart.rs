//! The two sides of a kill: `large-restart DIR PAIRS write|read`. The map takes its memory from the cgroup.

mod pairs;

use raftmap::Node;
use raftmap::blocking::Map;

use pairs::{Random, Result, check, key, pair};

const TASKS: u64 = 256;

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, pairs, phase] = args.as_slice() else {
        return Err("large-restart DIR PAIRS write|read".into());
    };
    let pairs: u64 = pairs.parse()?;
    match phase.as_str() {
        "write" => {
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(write(dir, pairs))
        }
        "read" => read(dir, pairs),
        other => Err(format!("unknown phase {other}").into()),
    }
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
