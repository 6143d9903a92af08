//! The loads of `benches/jobs.py`. Each prints one JSON line. A job has 256 bytes.
//!
//! - `queue-load rate SERVERS`: 64 tasks on eight clients each push a job, take one and finish it.
//! - `queue-load wake SERVERS`: the time from a push to the return of another client's waiting take, and that of a put.
//! - `queue-load plain|waiting|running|finished|tasks:N|guests:N DIR`: the CPU time of a job on a shared map, with that burden.
//! - `queue-load counts:N|renewal:N DIR`: the CPU time of `counts()` beside N jobs, or of a renewal of N running ones.

use std::time::{Duration, Instant};

use raftmap::queue::{Job, Queue};
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, ConnectOptions, Node, OpenOptions, Transaction};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const LOAD_TIME: Duration = Duration::from_secs(3);
const MILLION: usize = 1_000_000;
const SAMPLES: usize = 3_000;

#[tokio::main]
async fn main() -> Result<()> {
    let args = Vec::from_iter(std::env::args().skip(1));
    let [load, place] = args.as_slice() else { return Err("queue-load LOAD SERVERS|DIR".into()) };
    let figures = match load.as_str() {
        "rate" => rate(place).await?,
        "wake" => wake(place).await?,
        _ if let Some(jobs) = load.strip_prefix("counts:") => counts(jobs.parse()?, place).await?,
        _ if let Some(jobs) = load.strip_prefix("renewal:") => renewal(jobs.parse()?, place).await?,
        burden => cost(burden, place).await?,
    };
    println!("{{{figures}}}");
    Ok(())
}

fn connect(servers: &str) -> Result<Clerk> {
    let servers = servers.split(',').map(str::parse).collect::<std::result::Result<Vec<_>, _>>()?;
    Ok(Clerk::connect(&servers, &ConnectOptions::default())?)
}

fn value(random: &mut SplitMix64) -> Vec<u8> {
    Vec::from_iter((0..32).flat_map(|_| random.draw().to_le_bytes()))
}

/// Starts a worker that reports when each take has returned, once the job is done.
fn spawn_worker(queue: Queue, taken: mpsc::UnboundedSender<Instant>) {
    tokio::spawn(async move {
        loop {
            let job = queue.take().await?;
            let at = Instant::now();
            job.done().await?;
            if taken.send(at).is_err() {
                return Ok::<_, raftmap::Error>(());
            }
        }
    });
}

async fn rate(servers: &str) -> Result<String> {
    let clients = (0..8).map(|_| connect(servers)).collect::<Result<Vec<_>>>()?;
    let start = Instant::now() + Duration::from_secs(1);
    let mut tasks = JoinSet::new();
    for number in 0..64 {
        let (queue, mut random) = (clients[number % 8].queue("rate"), SplitMix64(number as u64));
        tasks.spawn(async move {
            let mut jobs = 0;
            while Instant::now() < start + LOAD_TIME {
                queue.push(value(&mut random)).await?;
                queue.take().await?.done().await?;
                jobs += u64::from(Instant::now() > start);
            }
            Ok::<_, raftmap::Error>(jobs)
        });
    }
    let jobs = tasks.join_all().await.into_iter().sum::<raftmap::Result<u64>>()?;
    Ok(format!(r#""ops_per_s":{}"#, jobs / LOAD_TIME.as_secs()))
}

async fn wake(servers: &str) -> Result<String> {
    let (map, mut random) = (connect(servers)?, SplitMix64(1));
    let (queue, (sender, mut taken)) = (map.queue("wake"), mpsc::unbounded_channel());
    spawn_worker(connect(servers)?.queue("wake"), sender);

    // Both calls come after the same pause, in which the worker becomes idle.
    let pause = async || {
        tokio::time::sleep(Duration::from_millis(1)).await;
        Instant::now()
    };
    let (mut wakes, mut puts) = (Vec::new(), Vec::new());
    for _ in 0..SAMPLES / 6 {
        let begun = pause().await;
        queue.push(value(&mut random)).await?;
        wakes.push(taken.recv().await.ok_or("the worker has failed")? - begun);
        let begun = pause().await;
        map.put("key", value(&mut random)).await?;
        puts.push(begun.elapsed());
    }

    let [wake, put] = [wakes, puts].map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2].as_micros()
    });
    Ok(format!(r#""wake_us":{wake},"put_us":{put}"#))
}

async fn fill(map: &Clerk, queue: &Queue, jobs: usize, random: &mut SplitMix64) -> Result<()> {
    for first in (0..jobs).step_by(500) {
        let push = |pushes: Transaction, _| pushes.push_job(queue, value(random));
        map.apply((first..jobs.min(first + 500)).try_fold(Transaction::new(), push)?).await?;
    }
    Ok(())
}

/// Pushes and takes `jobs` jobs.
async fn hold(map: &Clerk, queue: &Queue, jobs: usize) -> Result<Vec<Job>> {
    fill(map, queue, jobs, &mut SplitMix64(2)).await?;
    let takes = JoinSet::from_iter(
        vec![queue.clone(); jobs].into_iter().map(|queue| async move { queue.take().await }),
    );
    Ok(takes.join_all().await.into_iter().collect::<raftmap::Result<_>>()?)
}

/// Waits for the merges of tables that the preparation has caused.
async fn settle() {
    let mut before = Duration::ZERO;
    while cpu_time() - before > Duration::from_millis(20) {
        before = cpu_time();
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

async fn counts(jobs: usize, dir: &str) -> Result<String> {
    let map = Node::open(dir).await?;
    let queue = map.queue("counts");
    fill(&map, &queue, jobs, &mut SplitMix64(1)).await?;
    settle().await;

    let before = cpu_time();
    for _ in 0..100 * SAMPLES {
        queue.counts().await?;
    }
    Ok(format!(r#""cpu_us":{}"#, (cpu_time() - before).as_secs_f64() * 1e4 / SAMPLES as f64))
}

async fn renewal(jobs: usize, dir: &str) -> Result<String> {
    let map = Node::open(dir).await?;
    let _jobs = hold(&map, &map.queue("renewal").with_ttl(Duration::from_secs(1)), jobs).await?;
    settle().await;

    // A lease is renewed four times in its TTL.
    let before = cpu_time();
    tokio::time::sleep(Duration::from_secs(5)).await;
    Ok(format!(r#""cpu_us":{}"#, (cpu_time() - before).as_micros() / 20))
}

async fn cost(burden: &str, dir: &str) -> Result<String> {
    let map = Node::open_with(dir, OpenOptions::new().shared()).await?;
    let (queue, mut random) = (map.queue("cost"), SplitMix64(1));
    let (sender, mut taken) = mpsc::unbounded_channel();
    let (mut guests, mut running) = (Vec::new(), Vec::new());
    match burden {
        "plain" => {}
        "waiting" => fill(&map, &queue, MILLION, &mut random).await?,
        "running" => running.extend(hold(&map, &queue, 9_000).await?),
        "finished" => {
            fill(&map, &queue, MILLION, &mut random).await?;
            let finish = |queue: Queue| async move {
                for _ in 0..MILLION / 250 {
                    queue.take().await?.done().await?;
                }
                Ok::<_, raftmap::Error>(())
            };
            let workers = JoinSet::from_iter((0..250).map(|_| finish(queue.clone())));
            workers.join_all().await.into_iter().collect::<raftmap::Result<()>>()?;
            spawn_worker(queue.clone(), sender.clone());
        }
        _ => {
            let (kind, workers) = burden.split_once(':').ok_or("unknown load")?;
            let workers = workers.parse()?;
            for _ in 0..if kind == "guests" { 20.min(workers) } else { 0 } {
                guests.push(Node::open_with(dir, OpenOptions::new().guest()).await?);
            }
            for number in 0..workers {
                let client = guests.get(number % 20).unwrap_or(&map);
                spawn_worker(client.queue("cost"), sender.clone());
            }
        }
    }

    settle().await;
    let before = cpu_time();
    for _ in 0..SAMPLES {
        queue.push(value(&mut random)).await?;
        if !matches!(burden, "plain" | "waiting" | "running") {
            taken.recv().await;
        } else {
            queue.take().await?.done().await?;
        }
    }
    Ok(format!(r#""cpu_us":{}"#, (cpu_time() - before).as_micros() / SAMPLES as u128))
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
