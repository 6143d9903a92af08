//! The phases that read and write the numbered pairs.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use raftmap::Node;
use raftmap::blocking::Map;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::engines::{self, BATCH, Engine, Grouped};
use crate::meter::{self, Meter};
use crate::pairs::{Key, Random, Result, Value, check, key, pair};
use crate::{Figures, Settings};

const THREADS: usize = 16;
const TASKS: u64 = 256;

/// The time ends with the last acknowledgement. The background work after that has a figure of its own.
pub fn load(engine: &impl Engine, settings: &Settings) -> Result<Figures> {
    let meter = Meter::now()?;
    engine.load((0..settings.pairs).map(|number| settings.keys.pair(number, 0)))?;
    let mut figures = meter.figures(settings.pairs)?;
    figures.push(("seconds_to_rest".into(), meter::rest(meter::SHORT_REST)?));
    figures.push(("disk".into(), meter::disk_space(&settings.dir) as f64));
    Ok(figures)
}

pub fn scan(engine: &impl Engine, settings: &Settings) -> Result<Figures> {
    let (meter, mut number) = (Meter::now()?, 0);
    engine.scan(|found, value| {
        if found != key(number) {
            return Err(format!("{} is in the place of pair {number}", found.escape_ascii()).into());
        }
        check(number, Some(value))?;
        number += 1;
        Ok(())
    })?;
    if number != settings.pairs {
        return Err(format!("the scan has {number} pairs of {}", settings.pairs).into());
    }
    meter.figures(number)
}

/// A cache line of its own keeps one thread's counting from slowing the others.
#[derive(Default)]
#[repr(align(128))]
struct Counter(AtomicU64);

/// `choose` turns a random word into the number of a pair.
pub fn gets(
    engine: &impl Engine,
    settings: &Settings,
    choose: impl Fn(u64) -> u64 + Sync,
) -> Result<Figures> {
    let (counters, ended) = (<[Counter; THREADS]>::default(), AtomicBool::new(false));
    let read = |thread: usize| -> Result<()> {
        let (get, mut random) = (engine.reader()?, Random::stream(thread as u64));
        while !ended.load(Relaxed) {
            get(choose(random.next()))?;
            counters[thread].0.fetch_add(1, Relaxed);
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..THREADS).map(|thread| scope.spawn(move || read(thread))).collect();
        let figures = window(settings, || counters.iter().map(|counter| counter.0.load(Relaxed)).sum());
        ended.store(true, Relaxed);
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| "a reader has panicked")?)?;
        figures
    })
}

/// Sleeps through the warm-up, and measures the calls of the time after it.
fn window(settings: &Settings, calls: impl Fn() -> u64) -> Result<Figures> {
    std::thread::sleep(settings.warm_up);
    let (meter, before) = (Meter::now()?, calls());
    std::thread::sleep(settings.seconds);
    meter.figures(calls() - before)
}

/// One thread runs all tasks, and leaves the other cores to the engine.
fn runtime() -> Result<Runtime> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?)
}

pub fn overwrite_by_clerks(settings: &Settings) -> Result<Figures> {
    let runtime = runtime()?;
    let node = runtime.block_on(Node::open_with(&settings.dir, engines::options(settings)))?;
    let map = node.clerk();
    let figures = overwrite(&runtime, settings, move |(key, value)| {
        let map = map.clone();
        async move { Ok(map.put(key, value).await.map(drop)?) }
    })?;
    runtime.block_on(node.shutdown())?;
    Ok(figures)
}

/// Group commit: one thread takes all puts that wait, commits them in key order with one sync, and acknowledges them.
pub fn overwrite_in_groups<E: Grouped>(settings: &Settings) -> Result<Figures> {
    let (engine, runtime) = (&E::open(settings)?, runtime()?);
    let (sender, puts) = mpsc::channel::<((Key, Value), oneshot::Sender<()>)>();
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || -> Result<()> {
            while let Ok(first) = puts.recv() {
                let mut group: Vec<_> = [first].into_iter().chain(puts.try_iter()).collect();
                group.sort_by_key(|((key, _), _)| *key);
                engine.commit(group.iter().map(|(pair, _)| *pair))?;
                group.into_iter().for_each(|(_, reply)| reply.send(()).unwrap_or_default());
            }
            Ok(())
        });
        let figures = overwrite(&runtime, settings, move |pair| {
            let (reply, acknowledged) = oneshot::channel();
            let sent = sender.send((pair, reply)).map_err(|_| "the writer has ended");
            async move { Ok(sent.map(|()| acknowledged)?.await?) }
        });
        // Tasks that are left after a failure hold senders, for which the writer would wait.
        drop(runtime);
        writer.join().map_err(|_| "the writer has panicked")??;
        figures
    })
}

/// Each task waits for the acknowledgement of one put before it begins the next.
fn overwrite<F: Future<Output = Result<()>> + Send>(
    runtime: &Runtime,
    settings: &Settings,
    put: impl Fn((Key, Value)) -> F + Clone + Send + 'static,
) -> Result<Figures> {
    let (calls, ended) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
    let write = async {
        let (mut tasks, pairs) = (JoinSet::<Result<()>>::new(), settings.pairs);
        let keys = settings.keys;
        for task in 0..TASKS {
            let (put, calls, ended, mut random) =
                (put.clone(), calls.clone(), ended.clone(), Random::stream(task));
            tasks.spawn(async move {
                while !ended.load(Relaxed) {
                    let acknowledged = put(keys.pair(random.next() % pairs, random.next()));
                    acknowledged.await?;
                    calls.fetch_add(1, Relaxed);
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect::<Result<()>>()
    };
    meter::rest(meter::SHORT_REST)?;
    std::thread::scope(|scope| {
        let timer = scope.spawn(|| {
            let figures = window(settings, || calls.load(Relaxed));
            ended.store(true, Relaxed);
            figures
        });
        runtime.block_on(write)?;
        timer.join().map_err(|_| "the timer has panicked")?
    })
}

/// Overwrites 2 % of the pairs at random. The figures include the background work that follows, and the close.
pub fn overwrite_few(settings: &Settings) -> Result<Figures> {
    let map = <Map as Engine>::open(settings)?;
    let mut random = Random::stream(0);
    let puts = settings.pairs / 50;

    let meter = Meter::now()?;
    for _ in 0..puts / TASKS {
        map.put_many((0..TASKS).map(|_| pair(random.next() % settings.pairs, 1)))?;
    }
    meter::rest(meter::LONG_REST)?;
    map.close()?;
    meter.figures(puts)
}

/// Each of two passes overwrites every pair, in batches of neighbouring keys. The batches are shuffled. The map is still open when
/// its size at rest is taken.
pub fn overwrite_twice(settings: &Settings) -> Result<Figures> {
    const SAMPLE_EVERY: Duration = Duration::from_millis(50);
    let (map, ended) = (<Map as Engine>::open(settings)?, AtomicBool::new(false));
    let (pairs, mut random) = (settings.pairs, Random::stream(0));
    let mut write = || -> Result<Figures> {
        let meter = Meter::now()?;
        for stamp in [1, 2] {
            let mut starts: Vec<u64> = (0..pairs).step_by(BATCH).collect();
            starts.sort_by_cached_key(|_| random.next());
            let numbers = starts.into_iter().flat_map(|start| (start..pairs).take(BATCH));
            map.load(numbers.map(|number| pair(number, stamp)))?;
        }
        let mut figures = meter.figures(2 * pairs)?;
        figures.push(("seconds_to_rest".into(), meter::rest(meter::LONG_REST)?));
        Ok(figures)
    };
    let (figures, peak) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| {
            let mut peak = 0;
            while !ended.load(Relaxed) {
                peak = peak.max(meter::disk_space(&settings.dir));
                std::thread::sleep(SAMPLE_EVERY);
            }
            peak
        });
        let figures = write();
        ended.store(true, Relaxed);
        (figures, sampler.join())
    });
    let (mut figures, peak) = (figures?, peak.map_err(|_| "the sampler has panicked")?);
    figures.push(("disk".into(), meter::disk_space(&settings.dir) as f64));
    figures.push(("disk_peak".into(), peak as f64));
    let get = map.reader()?;
    for number in (0..pairs).step_by(BATCH - 1) {
        if get(number)? != 2 {
            return Err(format!("pair {number} has an old value").into());
        }
    }
    Ok(figures)
}
