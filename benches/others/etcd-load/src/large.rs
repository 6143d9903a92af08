//! The loads of `benches/large_cluster.py` on an etcd cluster:
//! `etcd-large ENDPOINTS OP clients=N seconds=N warm_up=N first=N keys=N reads=PERCENT seed=N`.
//!
//! Keys are `key-%012d` below `keys`, and values have 256 bytes. One connection per eight clients, all to the leader.
//! `load` puts the keys from `first` on in order, until the last one or the time's end. `fill` does so in transactions.
//! `zipfian` reads and puts. One JSON line, with the fields of `raftmap bench`.
mod leader;
mod zipfian;

use etcd_client::*;
use rand::{rngs::StdRng, RngExt, SeedableRng};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const VALUE_BYTES: usize = 256;
/// etcd's default limit.
const PUTS_IN_A_TRANSACTION: u64 = 128;
const AFTER_ERROR: Duration = Duration::from_millis(10);

static NEXT: AtomicU64 = AtomicU64::new(0);
static ERRORS: AtomicU64 = AtomicU64::new(0);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let endpoints: Vec<&str> = args[1].split(',').collect();
    let named: HashMap<&str, &str> = args[3..].iter().filter_map(|word| word.split_once('=')).collect();
    let number = |name| named.get(name).map_or(0, |text| text.parse::<u64>().expect(name));
    let (clients, keys) = (number("clients") as usize, number("keys"));
    let leader = leader::find(&endpoints).await;
    let mut pool = vec![];
    for _ in 0..clients.div_ceil(8) {
        pool.push(Client::connect([leader], None).await?);
    }
    NEXT.store(number("first"), Ordering::Relaxed);
    let start = Instant::now() + Duration::from_secs(number("warm_up"));
    let counted = start..start + Duration::from_secs(number("seconds"));
    let mut tasks = vec![];
    for (own, client) in (0..).zip(pool.iter().map(Client::kv_client).cycle().take(clients)) {
        let random = StdRng::seed_from_u64(number("seed") << 32 | own);
        tasks.push(match args[2].as_str() {
            "load" => tokio::spawn(load(client, keys, 1, counted.end)),
            "fill" => tokio::spawn(load(client, keys, PUTS_IN_A_TRANSACTION, counted.end)),
            "zipfian" => tokio::spawn(mixed(client, keys, number("reads"), random, counted.clone())),
            other => return Err(format!("unknown operation {other}").into()),
        });
    }
    let mut all = vec![];
    for task in tasks {
        all.extend(task.await?);
    }
    let rate = all.len() as f64 / (Instant::now().min(counted.end) - start).as_secs_f64();
    all.sort_unstable();
    let at = |per_mille: usize| all.get(all.len().saturating_sub(1) * per_mille / 1000).unwrap_or(&0);
    let (p50, p99, max, errors) = (at(500), at(990), at(1000), ERRORS.load(Ordering::Relaxed));
    let times = format!(r#""p50_us":{p50},"p99_us":{p99},"max_us":{max}"#);
    println!(r#"{{"operations":{},"ops_per_s":{rate:.0},{times},"errors":{errors}}}"#, all.len());
    Ok(())
}

fn key(number: u64) -> String {
    format!("key-{number:012}")
}

async fn failed() {
    ERRORS.fetch_add(1, Ordering::Relaxed);
    tokio::time::sleep(AFTER_ERROR).await;
}

/// Repeats a failed write, so the stored keys have no gap. Returns the microseconds of each write.
async fn load(mut client: KvClient, keys: u64, at_once: u64, end: Instant) -> Vec<u128> {
    let mut micros = vec![];
    while Instant::now() < end {
        let (first, begin) = (NEXT.fetch_add(at_once, Ordering::Relaxed), Instant::now());
        if first >= keys {
            break;
        }
        while store(&mut client, first..keys.min(first + at_once)).await.is_err() {
            failed().await;
        }
        micros.push(begin.elapsed().as_micros());
    }
    micros
}

async fn store(client: &mut KvClient, numbers: Range<u64>) -> Result<(), Error> {
    if numbers.end - numbers.start == 1 {
        return client.put(key(numbers.start), values::next_value(VALUE_BYTES), None).await.map(drop);
    }
    let puts: Vec<_> = numbers.map(|number| TxnOp::put(key(number), values::next_value(VALUE_BYTES), None)).collect();
    client.txn(Txn::new().and_then(puts)).await.map(drop)
}

async fn mixed(mut client: KvClient, keys: u64, reads: u64, mut random: StdRng, counted: Range<Instant>) -> Vec<u128> {
    let (mut micros, number) = (vec![], zipfian::scrambled_zipfian_sampler(keys));
    while Instant::now() < counted.end {
        let (key, begin) = (key(number(random.random())), Instant::now());
        let done = match random.random_range(0..100) < reads {
            true => client.get(key, None).await.map(|found| assert_eq!(found.count(), 1)),
            false => client.put(key, values::next_value(VALUE_BYTES), None).await.map(drop),
        };
        match done {
            Ok(()) if counted.contains(&Instant::now()) => micros.push(begin.elapsed().as_micros()),
            Ok(()) => {}
            Err(_) => failed().await,
        }
    }
    micros
}
