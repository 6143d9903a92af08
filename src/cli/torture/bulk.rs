//! The *bulk* of a run with `--large`: filler pairs that make the map outgrow the nodes' memory, and the clients that
//! keep the resulting tables busy.
//!
//! The bulk is loaded once, before the first cycle of faults. During each cycle, four writers overwrite, delete, get
//! and scan its keys. After the cycle, all keys are read once more. The writer of the keys with a TTL (`ttls`) is
//! started and stopped together with the bulk writers.
//!
//! The keys are numbered, and each writer owns one range of numbers. A writer never reads while it has a write in
//! flight, so it knows what each of its keys must hold, and checks every read against that expectation. No
//! linearizability checker is needed, and these operations are not in the run's history file.
//!
//! A value is generated from the key's number and a random seed, so a writer only needs to remember one seed for each
//! key.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Command, Error, Keys, Reads, Written};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::TortureSharedState;
use super::cluster::outcomes;
use super::large::TortureTableActivity;
use super::settings::{BULK_KEY_COUNT, BULK_VALUE_BYTES_MAX, CLUSTER_SETTLE_TIMEOUT, ttl_key_count};
use super::stats::Problem;
use super::ttls::TortureTtlWriter;
use crate::cli::random::random_stream;

const TORTURE_BULK_WRITER_COUNT: u64 = 4;
/// The most keys that one scan reads during a cycle.
const KEYS_PER_BULK_SCAN: u64 = 20;
/// The number of keys that a writer overwrites at once in a *burst*. Bursts make the log grow so fast that a member
/// that is away for a few seconds misses more entries than its leader keeps, even on a slow machine.
const BURST_OVERWRITES: u64 = 64;
/// The time between two bursts of a writer.
const BURST_INTERVAL: Duration = Duration::from_secs(1);
/// The deadline of each call during a cycle.
const BULK_CALL_DEADLINE: Duration = Duration::from_secs(3);
/// The usual time between two operations of a writer.
const WRITER_PAUSE: Duration = Duration::from_millis(5);
/// The time between two operations of a writer after a failed call, or during an operator mistake.
const WRITER_BACKOFF: Duration = Duration::from_millis(100);

/// The contents of a key: the seed from which [`bulk_value`] generates the value, or `None` if the key is absent.
type ValueSeed = Option<u64>;

/// All writers while they are idle, between two cycles.
pub(super) struct TortureBulkWriters {
    writers: Vec<TortureBulkWriter>,
    ttl_writer: TortureTtlWriter,
    shared: Arc<TortureSharedState>,
}

/// The tasks of all writers during a cycle. Each task hands its writer back when it ends.
pub(super) struct BulkWriters {
    writers: JoinSet<Result<TortureBulkWriter, Problem>>,
    /// A single task. It is in a `JoinSet` so that it is aborted when dropped.
    ttl_writer: JoinSet<TortureTtlWriter>,
    shared: Arc<TortureSharedState>,
}

/// A client that writes and checks one range of the bulk's keys.
struct TortureBulkWriter {
    clerk: Clerk,
    shared: Arc<TortureSharedState>,
    random: SplitMix64,
    /// What this writer's keys may hold.
    model: ExpectedValues,
    /// The time of the latest burst.
    burst_at: Instant,
    /// The number of keys that were checked since the last audit.
    reads: u64,
    /// The number of writes that were acknowledged since the last audit.
    writes: u64,
}

/// The values that a read of one writer's keys may return.
struct ExpectedValues {
    /// The numbers of the writer's keys.
    numbers: Range<u64>,
    /// The result of the latest acknowledged write to each key, in the order of `numbers`.
    stamps: Vec<ValueSeed>,
    /// The key number and the contents of each write whose outcome stayed unknown. Such a write may take effect at any
    /// time.
    unknown_writes: Vec<(u64, ValueSeed)>,
}

impl TortureBulkWriters {
    /// Stores the bulk and the keys with a TTL in the map, and returns their writers. `disk_quota` is the size of each
    /// node's disk in bytes, which determines the number of keys with a TTL.
    ///
    /// # Errors
    /// The cluster did not accept the keys in time.
    pub(super) async fn load(
        clerk: &Clerk,
        seed: u64,
        disk_quota: u64,
        shared: &Arc<TortureSharedState>,
    ) -> Result<Self, Problem> {
        let slow_clerk = clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
        let begun = Instant::now();

        // The load may be refused at first. Until the leader has heard of the nodes' disks, it derives the map's quota
        // from their memory.
        while let Err(error) =
            slow_clerk.load((0..BULK_KEY_COUNT).map(|it| (bulk_key(it), bulk_value(it, 0)))).await
        {
            if begun.elapsed() > CLUSTER_SETTLE_TIMEOUT {
                return Err(format!("cannot make the map outgrow the nodes' memory: {error}"));
            }
            sleep(WRITER_BACKOFF).await;
        }

        let writer = |number: u64| TortureBulkWriter {
            clerk: clerk.with_deadline(BULK_CALL_DEADLINE),
            shared: shared.clone(),
            random: random_stream(seed, u64::MAX - 4 - number),
            model: ExpectedValues::new(
                number * BULK_KEY_COUNT / TORTURE_BULK_WRITER_COUNT
                    ..(number + 1) * BULK_KEY_COUNT / TORTURE_BULK_WRITER_COUNT,
            ),
            burst_at: Instant::now(),
            reads: 0,
            writes: 0,
        };
        let writers = (0..TORTURE_BULK_WRITER_COUNT).map(writer).collect();

        let ttl_writer = TortureTtlWriter::load(clerk, seed, ttl_key_count(disk_quota)).await?;
        Ok(Self { writers, ttl_writer, shared: shared.clone() })
    }

    /// Starts a task for each writer. The tasks run until the run's clients are told to stop.
    pub(super) fn spawn_all(self) -> BulkWriters {
        BulkWriters {
            writers: self.writers.into_iter().map(TortureBulkWriter::work).collect(),
            ttl_writer: JoinSet::from_iter([self.ttl_writer.work(self.shared.clone())]),
            shared: self.shared,
        }
    }

    /// Checks all keys once the faults have been undone, and adds the cycle's reads and writes to `usage`.
    ///
    /// # Errors
    /// A key is wrong, or cannot be read.
    pub(super) async fn audit(&mut self, usage: &mut TortureTableActivity) -> Result<(), Problem> {
        for writer in &mut self.writers {
            let clerk = writer.clerk.with_deadline(CLUSTER_SETTLE_TIMEOUT);
            let all = writer.model.numbers.clone();
            let read = writer.scan(&clerk, all).await?;
            read.map_err(|error| format!("cannot read the bulk keys after healing: {error}"))?;

            usage.bulk_reads += std::mem::take(&mut writer.reads);
            usage.bulk_writes += std::mem::take(&mut writer.writes);
        }

        usage.ttl_reads += self.ttl_writer.audit().await?;
        Ok(())
    }
}

impl BulkWriters {
    /// Waits for all tasks, which must have been told to stop, and returns their writers for the next cycle.
    ///
    /// # Errors
    /// A read was wrong, or a write's outcome stayed unknown.
    pub(super) async fn join_all(mut self) -> Result<TortureBulkWriters, Problem> {
        let mut writers = Vec::new();
        while let Some(ended) = self.writers.join_next().await {
            writers.push(ended.map_err(|error| format!("a client ended early: {error}"))??);
        }

        let ttl_writer = self.ttl_writer.join_next().await.and_then(Result::ok);
        let ttl_writer = ttl_writer.ok_or("the writer of TTLs ended early")?;
        Ok(TortureBulkWriters { writers, ttl_writer, shared: self.shared })
    }
}

impl TortureBulkWriter {
    /// Runs operations until the clients are told to stop, and then returns this writer. Fails on the first wrong read.
    async fn work(mut self) -> Result<Self, Problem> {
        while !self.shared.is_stopped() {
            let is_served = self.run_one_operation().await?.is_ok();
            sleep(if is_served && !self.shared.is_slow() { WRITER_PAUSE } else { WRITER_BACKOFF }).await;
        }
        Ok(self)
    }

    /// Runs a burst if one is due, or else a random put, delete, scan or get.
    ///
    /// The outer error is a failed check, which ends the run. The inner error is a failed call, which is normal under
    /// faults.
    async fn run_one_operation(&mut self) -> Result<raftmap::Result<()>, Problem> {
        let Range { start, end } = self.model.numbers;
        let number = start + self.random.scaled_below(end - start);

        // Half of the reads use `Reads::Own`, so that any member may answer them from its own tables.
        let reader = self.clerk.with_reads([Reads::Newest, Reads::Own][self.random.scaled_below(2) as usize]);

        match self.random.scaled_below(100) {
            _ if self.burst_at.elapsed() > BURST_INTERVAL && !self.shared.is_slow() => {
                self.burst_at = Instant::now();
                self.put_or_delete_keys(number..end.min(number + BURST_OVERWRITES), true).await
            }
            0..30 => self.put_or_delete_keys(number..number + 1, true).await,
            30..40 => self.put_or_delete_keys(number..number + 1, false).await,
            40..50 => self.scan(&reader, number..end.min(number + KEYS_PER_BULK_SCAN)).await,
            _ => match reader.get(bulk_key(number)).await {
                Ok(found) => self.check(number, found.as_ref().map(|found| &found.value[..])).map(Ok),
                Err(error) => Ok(Err(error)),
            },
        }
    }

    /// Puts new values under the keys with these `numbers`, or deletes the keys if `puts` is false. All writes are sent
    /// concurrently. The inner error is the first failed call.
    async fn put_or_delete_keys(
        &mut self,
        numbers: Range<u64>,
        puts: bool,
    ) -> Result<raftmap::Result<()>, Problem> {
        let stamp = puts.then(|| self.random.draw());
        let send = |number| {
            let clerk = self.clerk.clone();
            let shared = self.shared.clone();
            async move { (number, send_bulk_write(&clerk, &shared, number, stamp).await) }
        };

        let mut all = Ok(());
        for (number, written) in numbers.map(send).collect::<JoinSet<_>>().join_all().await {
            match written {
                Ok(_) => {
                    self.writes += 1;
                    self.model.record_write(number, stamp);
                }
                Err(Error::Unknown(_)) => {
                    return Err(format!("a write of {} stayed unresolved", bulk_key(number)));
                }
                // The write may or may not take effect, so later reads may find either value.
                Err(Error::SessionExpired) => self.model.unknown_writes.push((number, stamp)),
                // Any other error guarantees that the write was not applied.
                Err(_) => {}
            }
            all = all.and(written.map(drop));
        }
        Ok(all)
    }

    /// Scans the keys with these `numbers`, and checks that exactly the expected pairs come back in order. The outer
    /// error is a failed check, and the inner error is a failed call.
    async fn scan(&mut self, clerk: &Clerk, numbers: Range<u64>) -> Result<raftmap::Result<()>, Problem> {
        let mut pairs =
            match clerk.pairs(Keys::range(bulk_key(numbers.start)..bulk_key(numbers.end))).into_vec().await {
                Ok(pairs) => pairs.into_iter().peekable(),
                Err(error) => return Ok(Err(error)),
            };

        for number in numbers {
            let found = pairs.next_if(|pair| pair.key == bulk_key(number));
            self.check(number, found.as_ref().map(|pair| &pair.value[..]))?;
        }

        match pairs.next() {
            Some(pair) => Err(format!("a scan has found {:?} out of its place", pair.key)),
            None => Ok(Ok(())),
        }
    }

    /// Counts a read of the key `number`, and checks the value that the read has `found`.
    fn check(&mut self, number: u64, found: Option<&[u8]>) -> Result<(), Problem> {
        self.reads += 1;
        self.model.check(number, found)
    }
}

impl ExpectedValues {
    /// Creates the expectation for newly loaded keys, whose values all have the seed 0.
    fn new(numbers: Range<u64>) -> Self {
        Self { stamps: numbers.clone().map(|_| Some(0)).collect(), numbers, unknown_writes: Vec::new() }
    }

    fn record_write(&mut self, number: u64, stamp: ValueSeed) {
        self.stamps[(number - self.numbers.start) as usize] = stamp;
    }

    /// Checks that `found` matches the latest acknowledged write to the key `number`, or one of the key's writes with
    /// an unknown outcome. `None` means that the key was absent.
    fn check(&self, number: u64, found: Option<&[u8]>) -> Result<(), Problem> {
        let written = self.stamps[(number - self.numbers.start) as usize];
        let unknown_writes =
            self.unknown_writes.iter().filter(|(key, _)| *key == number).map(|(_, stamp)| *stamp);
        let content = |stamp: ValueSeed| stamp.map(|stamp| bulk_value(number, stamp));
        if unknown_writes.chain([written]).any(|stamp| content(stamp).as_deref() == found) {
            return Ok(());
        }

        let describe = |value: Option<&[u8]>| match value {
            Some(value) => format!("{} bytes from {:02x?} on", value.len(), value.get(..8).unwrap_or(value)),
            None => "nothing".into(),
        };
        let found = describe(found);
        let written = describe(content(written).as_deref());
        Err(format!("{} holds {found}, but its last write left {written}", bulk_key(number)))
    }
}

/// Puts the value with the seed `stamp` under the key `number`, or deletes the key if there is no seed.
///
/// If the outcome is unknown, the write is retried until [`CLUSTER_SETTLE_TIMEOUT`] after the clients were told to
/// stop.
async fn send_bulk_write(
    clerk: &Clerk,
    shared: &TortureSharedState,
    number: u64,
    stamp: ValueSeed,
) -> raftmap::Result<Written> {
    let command = match stamp {
        Some(stamp) => Command::Put { key: bulk_key(number).into(), value: bulk_value(number, stamp).into() },
        None => Command::Delete { key: bulk_key(number).into() },
    };

    let mut stopped = None;
    let more = || {
        let is_over = shared.is_stopped()
            && stopped.get_or_insert_with(Instant::now).elapsed() > CLUSTER_SETTLE_TIMEOUT;
        (!is_over).then_some(BULK_CALL_DEADLINE)
    };

    match clerk.write(command).await {
        Err(Error::Unknown(pending)) => outcomes::resolve_unknown_outcome(pending, more).await,
        known => known,
    }
}

/// Returns the key with this number. Keys sort in the order of their numbers.
fn bulk_key(number: u64) -> String {
    format!("bulk/{number:06}")
}

/// Generates the value of the key `number` from a seed.
///
/// The length is random, so that half of the values are stored within a table's blocks, and the larger half apart from
/// the blocks. In some ranges of keys the value repeats itself, and compresses to a half, a third or a quarter.
fn bulk_value(number: u64, stamp: u64) -> Vec<u8> {
    let mut random = random_stream(stamp, number);
    let word_count = 1 + random.scaled_below(BULK_VALUE_BYTES_MAX / 8);

    let words = Vec::from_iter((0..word_count.div_ceil(1 + number / 500 % 4)).map(|_| random.draw()));
    words.iter().cycle().take(word_count as usize).flat_map(|word| word.to_le_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bulk_read_must_return_the_last_write_or_a_write_with_unknown_outcome() {
        let mut model = ExpectedValues::new(10..13);
        model.record_write(10, Some(5));
        model.record_write(11, None);
        model.unknown_writes.push((12, None));
        let mut flipped = bulk_value(10, 5);
        *flipped.last_mut().unwrap() ^= 1;
        for (number, found, is_right) in [
            (10, Some(bulk_value(10, 5)), true),
            (10, Some(bulk_value(10, 0)), false),
            (10, Some(bulk_value(11, 5)), false),
            (10, Some(flipped), false),
            (10, None, false),
            (11, None, true),
            (11, Some(bulk_value(11, 0)), false),
            (12, Some(bulk_value(12, 0)), true),
            (12, None, true),
        ] {
            assert_eq!(model.check(number, found.as_deref()).is_ok(), is_right, "{number}: {found:?}");
        }
    }
}
