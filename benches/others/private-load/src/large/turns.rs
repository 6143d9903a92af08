//! A lock and a queue, whose scans pass the place of every key that they have removed.
//!
//! A lone caller waits for a sync at each step, so only samples of a thousand are timed. Between them, the queue's steps share
//! syncs, and leave the same tombstones behind.

use std::time::{Duration, Instant};

use raftmap::blocking::Map;
use raftmap::results::Scan;
use raftmap::{Condition, Keys, Transaction};

use crate::engines::{BATCH, Engine};
use crate::meter::{self, Meter};
use crate::pairs::{Result, check, value};
use crate::{Figures, Settings};

const SAMPLE: u64 = 1_000;
/// A sample that takes longer is cut short, and its rate is that of the steps so far.
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(3);

const LOCK: &str = "lock";
/// This prefix lies amid the map's keys.
const QUEUE: &str = "key-000000001000-queue/";
const TTL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
struct Sample {
    steps: u64,
    rate: f64,
    /// Of one step. It tells a longer scan from slower syncs.
    cpu_us: f64,
}

impl Sample {
    fn figures(self, name: &str) -> [(String, f64); 2] {
        [(name.into(), self.rate), (format!("{name}_cpu_us"), self.cpu_us)]
    }
}

fn sample(mut step: impl FnMut() -> Result<()>) -> Result<Sample> {
    let (begun, cpu, mut steps) = (Instant::now(), meter::cpu_time(), 0);
    while steps < SAMPLE && begun.elapsed() < SAMPLE_TIME_MAX {
        step()?;
        steps += 1;
    }
    let cpu_us = (meter::cpu_time() - cpu).as_secs_f64() * 1e6 / steps as f64;
    Ok(Sample { steps, rate: steps as f64 / begun.elapsed().as_secs_f64(), cpu_us })
}

/// Times the first thousand turns, a thousand right after `count` more, and another once background work has ended.
pub fn lock(settings: &Settings) -> Result<Figures> {
    let map = <Map as Engine>::open(settings)?;
    let lease = map.lease(TTL)?;
    let turn = || -> Result<()> { Ok(lease.lock(LOCK)?.release()?) };
    meter::rest(meter::SHORT_REST)?;

    let meter = Meter::now()?;
    let first = sample(turn)?;
    let between = settings.count.saturating_sub(first.steps);
    (0..between).try_for_each(|_| turn())?;
    let last = sample(turn)?;
    let mut figures = meter.figures(first.steps + between + last.steps)?;
    meter::rest(meter::SHORT_REST)?;
    figures.extend([first.figures("first"), last.figures("last"), sample(turn)?.figures("at_rest")].concat());
    Ok(figures)
}

/// Pushes `count` items, and drains them. Times the first thousand, the last, and one at each eighth between them.
pub fn queue(settings: &Settings) -> Result<Figures> {
    const PARTS: u64 = 8;
    let (map, items) = (<Map as Engine>::open(settings)?, settings.count);
    if items < (PARTS + 1) * SAMPLE {
        return Err(format!("a queue of {items} items is shorter than its samples").into());
    }
    for start in (0..items).step_by(BATCH) {
        let batch = (start..items).take(BATCH);
        map.apply(batch.fold(Transaction::new(), |pushes, item| pushes.push(QUEUE, value(item, 0))))?;
    }
    meter::rest(meter::SHORT_REST)?;

    let (meter, mut samples) = (Meter::now()?, Vec::new());
    let mut queue = Queue { map: &map, taken: 0, last: Vec::new(), shortcuts: 0 };
    for part in 0..=PARTS {
        queue.take_until((items - SAMPLE) * part / PARTS)?;
        samples.push(sample(|| queue.take_head())?);
    }
    queue.take_until(items)?;
    let mut figures = meter.figures(items)?;
    if map.pairs(Keys::prefix(QUEUE)).next().transpose()?.is_some() {
        return Err("the drained queue has an item".into());
    }
    for (part, sample) in (0..).zip(&samples) {
        figures.extend(match part {
            0 => sample.figures("first"),
            PARTS => sample.figures("last"),
            _ => sample.figures(&format!("eighth_{part}")),
        });
    }
    let slowest = samples.iter().map(|sample| sample.rate).fold(f64::MAX, f64::min);
    figures.extend([("slowest".into(), slowest), ("shortcuts".into(), queue.shortcuts as f64)]);
    Ok(figures)
}

struct Queue<'a> {
    map: &'a Map,
    taken: u64,
    /// The key of the last item that was taken.
    last: Vec<u8>,
    /// The batches whose scan began after `last`, and not at the start of the queue.
    shortcuts: u64,
}

impl Queue<'_> {
    /// As a consumer does that shares the queue with others.
    fn take_head(&mut self) -> Result<()> {
        let page = self.map.scan(Scan { limit: 1, ..Scan::prefix(QUEUE) })?;
        let head = page.pairs.first().ok_or("the queue is empty too early")?;
        self.took(&head.key, &head.value)?;
        self.map.apply(Transaction::new().when(Condition::at(&head.key, head.version)).delete(&head.key))?;
        Ok(())
    }

    /// Takes batches from the head. Once finding the head is slow, the scans skip to it, or the run would take hours.
    fn take_until(&mut self, end: u64) -> Result<()> {
        const SLOW: Duration = Duration::from_millis(20);
        const SLOW_SCANS_MAX: u32 = 10;
        let mut slow_scans = 0;
        while self.taken < end {
            let after = (slow_scans >= SLOW_SCANS_MAX).then(|| self.last.clone().into());
            self.shortcuts += u64::from(after.is_some());
            let (begun, limit) = (Instant::now(), (end - self.taken).min(BATCH as u64) as u32);
            let page = self.map.scan(Scan { limit, after, ..Scan::prefix(QUEUE) })?;
            slow_scans += u32::from(begun.elapsed() > SLOW);
            if page.pairs.is_empty() {
                return Err("the queue is empty too early".into());
            }
            page.pairs.iter().try_for_each(|item| self.took(&item.key, &item.value))?;
            self.map.apply(
                page.pairs.iter().fold(Transaction::new(), |deletes, item| deletes.delete(&item.key)),
            )?;
        }
        Ok(())
    }

    fn took(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        check(self.taken, Some(value))?;
        (self.taken, self.last) = (self.taken + 1, key.to_vec());
        Ok(())
    }
}
