//! The loads of `benches/reads.py`. The source also builds against release 0.5.0.
//!
//! `reads-load private DIR`, or `reads-load member DIR ID ADDRESSES [IDENTITY]`, opens a map and then takes commands, one a line:
//! `role`, `fill PAIRS`, `compact`, and `get` or `put` with `PAIRS TASKS CALLS`. Each prints one JSON line.

mod pairs;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use raftmap::{Address, Clerk, ConnectOptions, Node, NodeConfig, NodeOptions, OpenOptions, admin};
use rustix::time::{ClockId, clock_gettime};

use crate::pairs::{Random, Result, key, pair};

const PRIVATE_MEMORY: u64 = 256 << 20;

fn main() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let node = runtime.block_on(open(&arguments))?;
    // A private map keeps its default, which is no deadline. A member may have to wait for the others.
    let is_member = arguments.first().is_some_and(|kind| kind == "member");
    let map = if is_member { node.clerk().with_deadline(Duration::from_secs(60)) } else { node.clerk() };
    for (round, line) in (0..).zip(std::io::stdin().lines()) {
        let line = line?;
        let mut words = line.split(' ');
        let command = words.next().unwrap_or_default();
        let numbers = words.map(str::parse).collect::<std::result::Result<Vec<u64>, _>>()?;
        let figures = runtime.block_on(async {
            Result::Ok(match (command, &numbers[..]) {
                ("role", []) => {
                    map.read_index().await?;
                    format!("\"leads\":{}", u8::from(node.node_status().await?.role == "leader"))
                }
                ("fill", [pairs]) => {
                    format!("\"pairs\":{}", map.load((0..*pairs).map(|at| pair(at, 0))).await?)
                }
                ("compact", []) => node.compact().await.map(|_| String::new())?,
                ("get" | "put", [pairs, tasks, calls]) => {
                    Load { is_write: command == "put", pairs: *pairs, round }
                        .run(&map, *tasks, *calls)
                        .await?
                }
                _ => return Err(format!("unknown command: {line}").into()),
            })
        })?;
        println!("{{{figures}}}");
    }
    Ok(())
}

async fn open(arguments: &[String]) -> Result<Node> {
    match arguments {
        [kind, dir] if kind == "private" => {
            Ok(Node::open_with(dir, OpenOptions::new().memory(PRIVATE_MEMORY)).await?)
        }
        [kind, dir, id, addresses, identity @ ..] if kind == "member" => {
            let addresses =
                addresses.split(',').map(str::parse).collect::<std::result::Result<Vec<SocketAddr>, _>>()?;
            let id: u64 = id.parse()?;
            let mut config = NodeConfig::new(id, dir, addresses[id as usize - 1]);
            let connect = ConnectOptions { identity: identity.first().map(Into::into) };
            config.identity = connect.identity.clone();
            let addresses = Vec::from_iter(addresses.into_iter().map(Address::from));
            let options = NodeOptions::of(config).join(addresses.clone()).allow_ephemeral_storage();
            let node = Node::start(options).await?;
            if id == 1 {
                admin::init(&Vec::from_iter((1..).zip(addresses)), &connect, Duration::from_secs(60)).await?;
            }
            Ok(node)
        }
        _ => Err("usage: reads-load private DIR | member DIR ID ADDRESSES [IDENTITY]".into()),
    }
}

/// Calls on uniformly random keys.
#[derive(Clone, Copy)]
struct Load {
    is_write: bool,
    pairs: u64,
    round: u64,
}

impl Load {
    async fn run(self, map: &Clerk, tasks: u64, calls: u64) -> Result<String> {
        let before = cpu_micros();
        let running = Vec::from_iter(
            (0..tasks).map(|task| tokio::spawn(self.run_task(map.clone(), task, calls / tasks))),
        );
        let mut times = Vec::new();
        for task in running {
            times.extend(task.await??);
        }
        let cpu = (cpu_micros() - before) / times.len() as f64;
        times.sort_unstable();
        Ok(format!("\"cpu_us\":{cpu},\"p50_us\":{}", times[times.len() / 2].as_secs_f64() * 1e6))
    }

    /// The time of each call.
    async fn run_task(self, map: Clerk, task: u64, calls: u64) -> Result<Vec<Duration>> {
        let mut random = Random::stream(self.round << 16 | task);
        let mut times = Vec::new();
        for _ in 0..calls {
            let number = random.next() % self.pairs;
            let begun = Instant::now();
            if self.is_write {
                let (key, value) = pair(number, self.round);
                map.put(key, value).await?;
            } else {
                pairs::check(number, map.get(key(number)).await?.as_ref().map(|found| &found.value[..]))?;
            }
            times.push(begun.elapsed());
        }
        Ok(times)
    }
}

fn cpu_micros() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e6 + time.tv_nsec as f64 / 1e3
}
