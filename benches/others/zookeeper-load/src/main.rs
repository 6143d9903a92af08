//! Loads of `raftmap bench` on one ZooKeeper server: `zookeeper-load ADDRESS fill|put|get CLIENTS SECONDS`.
//! One JSON line: operations per second and latency percentiles in microseconds, after a second of warming up.
//! Keys are `/key-%012d` out of 100,000, which `fill` creates; one session per eight clients.

use std::ops::Range;
use std::time::{Duration, Instant};

use zookeeper_client::{Acls, Client, CreateMode, Error};

type Failed = Box<dyn std::error::Error>;

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Failed> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [address, op, clients, seconds] = args.as_slice() else {
        return Err("zookeeper-load ADDRESS fill|put|get CLIENTS SECONDS".into());
    };
    let (clients, seconds): (u64, u64) = (clients.parse()?, seconds.parse()?);
    let mut pool = Vec::new();
    for _ in 0..clients.div_ceil(8) {
        pool.push(Client::connector().with_session_timeout(Duration::from_secs(30)).connect(address).await?);
    }
    let writes = match op.as_str() {
        "fill" => return fill(&pool[0]).await,
        "put" => true,
        "get" => false,
        other => return Err(format!("unknown operation {other}").into()),
    };
    let start = Instant::now() + Duration::from_secs(1);
    let counted = start..start + Duration::from_secs(seconds);
    let spawn = |(number, client): (u64, &Client)| {
        tokio::spawn(work(client.clone(), number, writes, counted.clone()))
    };
    let mut all = Vec::new();
    for task in (0..clients).zip(pool.iter().cycle()).map(spawn).collect::<Vec<_>>() {
        all.extend(task.await??);
    }
    if all.is_empty() {
        eprintln!("no {op} was completed in {seconds} s, so this run has no result");
        return Ok(());
    }
    all.sort_unstable();
    let at = |percent: usize| all[(all.len() - 1) * percent / 100];
    println!("{{\"ops_per_s\":{},\"p50_us\":{},\"p99_us\":{}}}", all.len() as u64 / seconds, at(50), at(99));
    Ok(())
}

fn path(number: u64) -> String {
    format!("/key-{number:012}")
}

async fn fill(client: &Client) -> Result<(), Failed> {
    let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
    for first in (0..KEYS).step_by(500) {
        let mut writer = client.new_multi_writer();
        (first..first + 500).try_for_each(|number| writer.add_create(&path(number), values::next_value(VALUE_BYTES), &options))?;
        writer.commit().await?;
    }
    Ok(())
}

async fn work(
    client: Client,
    number: u64,
    writes: bool,
    counted: Range<Instant>,
) -> Result<Vec<u128>, Error> {
    let (mut micros, mut random) = (Vec::new(), 0x9E37_79B9_7F4A_7C15u64.wrapping_mul(number + 1));
    while Instant::now() < counted.end {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let (path, begun) = (path(random % KEYS), Instant::now());
        if writes {
            client.set_data(&path, values::next_value(VALUE_BYTES), None).await?;
        } else {
            // A session's requests are served in order, so the read need not wait for the reply to the sync.
            tokio::try_join!(client.sync(&path), client.get_data(&path))?;
        }
        if counted.contains(&Instant::now()) {
            micros.push(begun.elapsed().as_micros());
        }
    }
    Ok(micros)
}
