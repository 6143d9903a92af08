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
//! A value is generated from the key's number and a random *value seed*, so a writer only needs to remember one seed
//! for each key. For example, the key `bulk/000010` is loaded as `bulk_value(10, 0)`. After a put with the seed 5,
//! every read must find `bulk_value(10, 5)`. If a later delete has an unknown outcome, a read may find either that
//! value or nothing.
//!
//! The writers exist in two forms: [`TortureBulkWriters`] between cycles, and [`BulkWriterTasks`] during a cycle.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap::results::{Command, Written};
use raftmap::settings::Reads;
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error, Keys};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::clients::TortureSharedState;
use super::large::TortureTableActivity;
use super::settings::{BULK_KEY_COUNT, BULK_VALUE_BYTES_MAX, CLUSTER_SETTLE_TIMEOUT, ttl_key_count};
use super::stats::Problem;
use super::streams;
use super::ttls::TortureTtlWriter;
use crate::cli::random::random_stream;

/// The number of writers, each of which owns an equal share of the keys.
const TORTURE_BULK_WRITER_COUNT: u64 = 4;
/// The number of consecutive keys whose values compress equally well.
const KEYS_PER_COMPRESSION_RANGE: u64 = 500;
/// The most copies of the same random bytes that make up one value.
const VALUE_REPETITIONS_MAX: u64 = 4;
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

/// The reason why an operation of a writer has failed.
enum OperationError {
    /// The cluster did not serve the call, which is normal under faults.
    Call(Error),
    /// The result was wrong or could not be learned, which ends the run.
    Check(Problem),
}

/// All writers while they are idle, between two cycles.
pub(super) struct TortureBulkWriters {
    writers: Vec<TortureBulkWriter>,
    ttl_writer: TortureTtlWriter,
    shared: Arc<TortureSharedState>,
}

/// The tasks of all writers during a cycle. Each task hands its writer back when it ends.
pub(super) struct BulkWriterTasks {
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
    expected: ExpectedValues,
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
    acknowledged: Vec<ValueSeed>,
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

        let writers = (0..TORTURE_BULK_WRITER_COUNT)
            .map(|writer_number| TortureBulkWriter::new(writer_number, clerk, seed, shared))
            .collect();
        let ttl_writer = TortureTtlWriter::load(clerk, seed, ttl_key_count(disk_quota)).await?;
        Ok(Self { writers, ttl_writer, shared: shared.clone() })
    }

    /// Starts a task for each writer. The tasks run until the run's clients are told to stop.
    pub(super) fn spawn_all(self) -> BulkWriterTasks {
        BulkWriterTasks {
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
            let all = writer.expected.numbers.clone();
            writer.scan(&clerk, all).await.map_err(|failure| match failure {
                OperationError::Call(error) => format!("cannot read the bulk keys after healing: {error}"),
                OperationError::Check(problem) => problem,
            })?;

            usage.bulk_reads += std::mem::take(&mut writer.reads);
            usage.bulk_writes += std::mem::take(&mut writer.writes);
        }

        usage.ttl_reads += self.ttl_writer.audit().await?;
        Ok(())
    }
}

impl BulkWriterTasks {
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
    /// Creates the writer with this number, counted from 0. Each writer owns an equal share of the keys.
    fn new(writer_number: u64, clerk: &Clerk, seed: u64, shared: &Arc<TortureSharedState>) -> Self {
        let start = writer_number * BULK_KEY_COUNT / TORTURE_BULK_WRITER_COUNT;
        let end = (writer_number + 1) * BULK_KEY_COUNT / TORTURE_BULK_WRITER_COUNT;
        Self {
            clerk: clerk.with_deadline(BULK_CALL_DEADLINE),
            shared: shared.clone(),
            random: random_stream(seed, streams::FIRST_BULK_WRITER - writer_number),
            expected: ExpectedValues::new(start..end),
            burst_at: Instant::now(),
            reads: 0,
            writes: 0,
        }
    }

    /// Runs operations until the clients are told to stop, and then returns this writer. Fails on the first failed
    /// check.
    async fn work(mut self) -> Result<Self, Problem> {
        while !self.shared.is_stopped() {
            let is_served = match self.run_one_operation().await {
                Ok(()) => true,
                Err(OperationError::Call(_)) => false,
                Err(OperationError::Check(problem)) => return Err(problem),
            };

            sleep(if is_served && !self.shared.is_slow() { WRITER_PAUSE } else { WRITER_BACKOFF }).await;
        }
        Ok(self)
    }

    /// Runs a burst if one is due, or else a random put, delete, scan or get.
    async fn run_one_operation(&mut self) -> Result<(), OperationError> {
        let Range { start, end } = self.expected.numbers;
        let number = start + self.random.scaled_below(end - start);

        // Half of the reads ask only for read-your-writes (`Reads::Own`), so that any member may answer them from its
        // own tables.
        let reader = self.clerk.with_reads([Reads::Newest, Reads::Own][self.random.scaled_below(2) as usize]);
        let percentile = self.random.scaled_below(100);

        if self.burst_at.elapsed() > BURST_INTERVAL && !self.shared.is_slow() {
            self.burst_at = Instant::now();
            return self.put_keys(number..end.min(number + BURST_OVERWRITES)).await;
        }

        match percentile {
            0..30 => self.put_keys(number..number + 1).await,
            30..40 => self.write_keys(number..number + 1, None).await,
            40..50 => self.scan(&reader, number..end.min(number + KEYS_PER_BULK_SCAN)).await,
            _ => self.get(&reader, number).await,
        }
    }

    /// Puts new random values under the keys with these `numbers`.
    async fn put_keys(&mut self, numbers: Range<u64>) -> Result<(), OperationError> {
        let value_seed = self.random.draw();
        self.write_keys(numbers, Some(value_seed)).await
    }

    /// Puts the values for `value_seed` under the keys with these `numbers`, or deletes the keys if there is no seed.
    /// All writes are sent concurrently. If several calls fail, the first error is returned.
    async fn write_keys(&mut self, numbers: Range<u64>, value_seed: ValueSeed) -> Result<(), OperationError> {
        let mut tasks = JoinSet::new();
        for number in numbers {
            let clerk = self.clerk.clone();
            let shared = self.shared.clone();
            tasks.spawn(async move { (number, send_bulk_write(&clerk, &shared, number, value_seed).await) });
        }

        let mut result: raftmap::Result<()> = Ok(());
        for (number, written) in tasks.join_all().await {
            match written {
                Ok(_) => {
                    self.writes += 1;
                    self.expected.record_write(number, value_seed);
                }
                Err(Error::Unknown(_)) => {
                    let problem = format!("a write of {} stayed unresolved", bulk_key(number));
                    return Err(OperationError::Check(problem));
                }
                // The write may or may not take effect, so later reads may find either value.
                Err(Error::SessionExpired) => self.expected.unknown_writes.push((number, value_seed)),
                // Any other error guarantees that the write was not applied.
                Err(_) => {}
            }
            result = result.and(written.map(drop));
        }
        result.map_err(OperationError::Call)
    }

    /// Reads the key `number`, and checks its value.
    async fn get(&mut self, clerk: &Clerk, number: u64) -> Result<(), OperationError> {
        let found = clerk.get(bulk_key(number)).await.map_err(OperationError::Call)?;
        self.check(number, found.as_ref().map(|found| &found.value[..])).map_err(OperationError::Check)
    }

    /// Scans the keys with these `numbers`, and checks that exactly the expected pairs come back in order.
    async fn scan(&mut self, clerk: &Clerk, numbers: Range<u64>) -> Result<(), OperationError> {
        let keys = Keys::range(bulk_key(numbers.start)..bulk_key(numbers.end));
        let pairs = clerk.pairs(keys).into_vec().await.map_err(OperationError::Call)?;

        // Walk the expected keys and the returned pairs side by side. A key without a pair counts as absent.
        let mut pairs = pairs.into_iter().peekable();
        for number in numbers {
            let found = pairs.next_if(|pair| pair.key == bulk_key(number));
            self.check(number, found.as_ref().map(|pair| &pair.value[..])).map_err(OperationError::Check)?;
        }

        // A pair that is left over is out of order, repeated, or not a key of this range.
        match pairs.next() {
            Some(pair) => {
                Err(OperationError::Check(format!("a scan has found {:?} out of its place", pair.key)))
            }
            None => Ok(()),
        }
    }

    /// Counts a read of the key `number`, and checks the value that the read has `found`.
    fn check(&mut self, number: u64, found: Option<&[u8]>) -> Result<(), Problem> {
        self.reads += 1;
        self.expected.check(number, found)
    }
}

impl ExpectedValues {
    /// Creates the expectation for newly loaded keys, whose values all have the seed 0.
    fn new(numbers: Range<u64>) -> Self {
        Self { acknowledged: numbers.clone().map(|_| Some(0)).collect(), numbers, unknown_writes: Vec::new() }
    }

    fn record_write(&mut self, number: u64, value_seed: ValueSeed) {
        self.acknowledged[(number - self.numbers.start) as usize] = value_seed;
    }

    /// Checks that `found` matches the latest acknowledged write to the key `number`, or one of the key's writes with
    /// an unknown outcome. `None` means that the key was absent.
    fn check(&self, number: u64, found: Option<&[u8]>) -> Result<(), Problem> {
        let written = self.acknowledged[(number - self.numbers.start) as usize];
        let unknown_writes =
            self.unknown_writes.iter().filter(|(key, _)| *key == number).map(|(_, value_seed)| *value_seed);
        let content = |value_seed: ValueSeed| value_seed.map(|value_seed| bulk_value(number, value_seed));
        if unknown_writes.chain([written]).any(|value_seed| content(value_seed).as_deref() == found) {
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

/// Puts the value for `value_seed` under the key `number`, or deletes the key if there is no seed.
///
/// If the outcome is unknown, the write is retried until [`CLUSTER_SETTLE_TIMEOUT`] after the clients were told to
/// stop.
async fn send_bulk_write(
    clerk: &Clerk,
    shared: &TortureSharedState,
    number: u64,
    value_seed: ValueSeed,
) -> raftmap::Result<Written> {
    let command = match value_seed {
        Some(value_seed) => {
            Command::Put { key: bulk_key(number).into(), value: bulk_value(number, value_seed).into() }
        }
        None => Command::Delete { key: bulk_key(number).into() },
    };

    let result = clerk.write(command).await;
    shared.resolve_if_unknown(result, BULK_CALL_DEADLINE, CLUSTER_SETTLE_TIMEOUT).await
}

/// Returns the key with this number. Keys sort in the order of their numbers.
fn bulk_key(number: u64) -> String {
    format!("bulk/{number:06}")
}

/// Generates the value of the key `number` from a seed.
///
/// The length is random, so that half of the values are stored within a table's blocks, and the larger half apart from
/// the blocks. In some ranges of keys the value repeats itself, and compresses to a half, a third or a quarter.
fn bulk_value(number: u64, value_seed: u64) -> Vec<u8> {
    let mut random = random_stream(value_seed, number);
    let word_count = 1 + random.scaled_below(BULK_VALUE_BYTES_MAX / 8);

    let repetitions = 1 + number / KEYS_PER_COMPRESSION_RANGE % VALUE_REPETITIONS_MAX;
    let words = Vec::from_iter((0..word_count.div_ceil(repetitions)).map(|_| random.draw()));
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
