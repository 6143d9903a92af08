//! `raftmap bench`: a closed-loop benchmark, in which each client starts an operation when its previous one has ended.
//!
//! A *client* here is a task of the benchmark. Several clients share one `Clerk`, the library's handle on the cluster,
//! and so share its session. A run takes these steps:
//!
//! 1. Connect to the cluster, or start one in this process (`target`), and wait until it has a leader.
//! 2. Start the clients. Each draws keys (`keys`) and values (`values`), and repeats the chosen operation (`recipes`).
//! 3. After a warm-up, each client records its latencies for `--seconds`. This interval is the *measurement*.
//! 4. Merge the clients' records, and print the throughput, the latencies (`histogram`), and where the leader spent the
//!    time (`stages`).
//!
//! The measurement lasts from `begin` to `end`, and an operation is judged by the time at which it ends. An operation
//! that ends before `begin` is ignored. An operation that ends after `end` is *late*, and counts only if no operation
//! at all ended in time.

mod histogram;
mod keys;
mod recipes;
mod stages;
mod target;
mod values;
mod zipfian;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error};
use serde_json::{Value, json};

use self::histogram::LatencyHistogram;
use self::keys::{BenchKeyChooser, BenchKeyOrder};
use self::recipes::BenchClientWorkload;
use self::stages::StageLatencies;
use self::target::BenchCluster;
use self::values::BenchValues;

use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::args::duration;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::random::random_stream;
use crate::cli::terminal::output::{self, OutputStyle};

/// The number of clients that share one `Clerk`, unless `--clerks` is given.
const BENCH_CLIENTS_PER_CLERK: u32 = 8;
/// How long to wait for a leader before the load begins.
const BENCH_LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Unmeasured time at the start, in which connections and sessions are opened.
const BENCH_WARM_UP_DEFAULT: Duration = Duration::from_secs(1);
/// The longest `--warm-up`: one day.
const BENCH_WARM_UP_MAX: Duration = Duration::from_secs(86_400);
/// Backoff after an error, so that a tight retry loop does not inflate the error count.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);
/// How long to wait for a session to close. A session that is not closed expires.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The TTL of the keys that `--op put-for` writes. It is so long that no key expires during a usual run.
const BENCH_PUT_FOR_OPERATION_TTL: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum BenchOperation {
    /// Store a value
    Put,
    /// Append a value
    Append,
    /// Read a value; a missing key also counts as success, so run `put` first to have values
    Get,
    /// Add to a number
    Add,
    /// Read two numbers, and move 1 from one to the other if neither has changed
    Transfer,
    /// Store a value, and wait until a watch on another client reports it
    Follow,
    /// Acquire and release a lock
    Lock,
    /// Store a value with a TTL of an hour
    PutFor,
}

impl BenchOperation {
    /// Returns the operation's name, as `--op` spells it.
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Append => "append",
            Self::Get => "get",
            Self::Add => "add",
            Self::Transfer => "transfer",
            Self::Follow => "follow",
            Self::Lock => "lock",
            Self::PutFor => "put-for",
        }
    }
}

const BENCH_HELP: &str = "\
Keys are `bench/key-%012d`, chosen by --order, and stay in the map: `raftmap delete --prefix bench/` removes them. With \
--prefix or --embedded, only numbers, locks and watched keys have `bench/` in their names. Measuring \
starts after waiting up to 10 s for a leader, and the warm-up. An error rate above 1% gives exit code 4.

The leader's metrics break a write's latency into stages: waiting in its inbox (queue), until the write is sent to all disks \
(propose), until the leader's own disk has it (sync), until a quorum has it too (replicate), until it is in the map (apply), and \
until the response is sent (reply). The rest is spent in the network and the client.

Examples:
  raftmap bench --op put --clients 256 --seconds 10 --value-bytes 256
  raftmap bench --order sequential --keys 1000000 --seconds 600
  raftmap bench --order zipfian --keys 1000000 --read-ratio 95
  raftmap bench --embedded --dir data --clients 256";

#[derive(Debug, clap::Args)]
#[command(after_help = BENCH_HELP)]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    cluster: ClusterConnectionArgs,
    /// The operation to measure
    #[arg(long, value_enum, default_value = "put")]
    op: BenchOperation,
    /// Number of concurrent clients, each with one operation in flight
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clients: u32,
    /// Number of library clients (sessions) that the concurrent clients share. Default: one for every eight
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    clerks: Option<u32>,
    /// How long to measure
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Bytes of each value that is put or appended; values are text like JSON
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    value_bytes: u32,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000_000))]
    keys: u64,
    /// How the keys are chosen
    #[arg(long, value_enum, default_value = "uniform")]
    order: BenchKeyOrder,
    /// Seed for the choice of keys. Runs with one seed take the same keys, which may then be cached
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Unmeasured time at the start. Default: 1s, and none with --order sequential
    #[arg(long, value_name = "DURATION", value_parser = parse_warm_up)]
    warm_up: Option<Duration>,
    /// Put this before every key, as a restricted client must. Keys under it are overwritten
    #[arg(long)]
    prefix: Option<String>,
    /// Percentage of operations that are reads instead
    #[arg(long, value_name = "PERCENT", default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=100))]
    read_ratio: u8,
    /// Measure an in-process cluster instead of --servers, as seen by an application that embeds the leader
    #[arg(long)]
    pub(in crate::cli) embedded: bool,
    /// Number of nodes in the embedded cluster
    #[arg(long, default_value_t = 3, requires = "embedded", value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: u8,
    /// An empty directory for the embedded cluster's data. Default: a temporary directory, which may be in memory
    #[arg(long, value_name = "DIR", requires = "embedded")]
    dir: Option<PathBuf>,
}

impl BenchArgs {
    fn prefix(&self) -> &str {
        self.prefix.as_deref().unwrap_or_default()
    }

    /// Returns what keeps the keys of puts, appends and gets apart from the user's, where no `--prefix` does.
    fn plain_key_prefix(&self) -> &'static str {
        if self.prefix.is_some() || self.embedded { "" } else { "bench/" }
    }
}

fn parse_warm_up(text: &str) -> Result<Duration, String> {
    let warm_up = duration::parse_duration(text)?;
    if warm_up > BENCH_WARM_UP_MAX {
        return Err(format!("`{text}` is longer than a day"));
    }
    Ok(warm_up)
}

/// Runs the benchmark and prints its summary.
pub(crate) async fn run(args: BenchArgs, style: OutputStyle) -> CliCommandResult {
    let target = match args.embedded {
        true => BenchCluster::embedded(args.nodes, args.dir.as_deref()).await?,
        false => BenchCluster::External(args.cluster.clone()),
    };
    let clerks = connect(&args, &target)?;
    wait_for_leader(&clerks).await?;

    let workloads = BenchClientWorkload::for_each_client(
        args.op,
        args.clients,
        &clerks,
        &target.clerk()?.within(args.prefix()),
    )
    .await?;

    // Sample the nodes' counters before and after the load, to learn where the leader spends its time.
    let counters_before = target.counter_sums().await;
    let key_chooser = BenchKeyChooser::new(args.order, args.keys);

    // A sequential run takes each key only once, so a warm-up would leave some keys unmeasured.
    let default_warm_up =
        if args.order == BenchKeyOrder::Sequential { Duration::ZERO } else { BENCH_WARM_UP_DEFAULT };
    let begin = Instant::now() + args.warm_up.unwrap_or(default_warm_up);
    let end = begin + Duration::from_secs(args.seconds);
    let mut measurements = run_clients(&args, &clerks, workloads, key_chooser, begin, end).await?;

    // The measurement ends at `end`, or earlier if a sequential run has used every key. If the cluster stalled and all
    // operations were late, the measurement is extended to include them.
    let mut measured_until = Instant::now();
    if measurements.microseconds.is_empty() {
        measurements.microseconds.append(&mut measurements.late_microseconds);
    } else {
        measured_until = measured_until.min(end);
    }
    let measured = measured_until.saturating_duration_since(begin);

    let stages = StageLatencies::between(&counters_before, &target.counter_sums().await);
    close_sessions(clerks).await;
    target.shut_down().await?;

    let summary = BenchSummary::new(&args, measured, measurements, stages);
    style.print(|| summary.to_text(), || summary.json())?;
    for error in &summary.first_errors {
        output::print_note(&format!("raftmap: {error}"));
    }
    Ok(if summary.too_many_errors() { CliExitCode::NotDone } else { CliExitCode::Done })
}

/// Runs a client for each workload until `end`, and returns their merged records of the time from `begin` on.
async fn run_clients(
    args: &BenchArgs,
    clerks: &[Clerk],
    workloads: Vec<BenchClientWorkload>,
    key_chooser: BenchKeyChooser,
    begin: Instant,
    end: Instant,
) -> Result<BenchMeasurements, CliFailure> {
    // Each client has the random stream with its own number. The values take a number that no client has.
    let values = BenchValues::new(args.value_bytes as usize, random_stream(args.seed, u64::MAX));
    let mut tasks = Vec::new();
    for ((number, clerk), workload) in (0..).zip(clerks.iter().cycle()).zip(workloads) {
        let client = BenchClient {
            clerk: clerk.within(args.plain_key_prefix()),
            workload,
            key_count: args.keys,
            key_chooser: key_chooser.clone(),
            read_ratio: args.read_ratio,
            values: values.clone(),
            random: random_stream(args.seed, number),
        };
        tasks.push(tokio::spawn(client.run(begin, end)));
    }

    let mut measurements = BenchMeasurements::default();
    for task in tasks {
        let of_client =
            task.await.map_err(|error| CliFailure::not_done(format!("a client ended early: {error}")))?;
        measurements.add(of_client);
    }
    Ok(measurements)
}

/// Creates the clerks that the clients share, at most one for each client.
fn connect(args: &BenchArgs, target: &BenchCluster) -> Result<Vec<Clerk>, CliFailure> {
    let clerks = args.clerks.unwrap_or(args.clients.div_ceil(BENCH_CLIENTS_PER_CLERK));
    (0..clerks.min(args.clients)).map(|_| Ok(target.clerk()?.within(args.prefix()))).collect()
}

/// Waits until the cluster has a leader, by retrying a linearizable read, which only a leader can confirm.
async fn wait_for_leader(clerks: &[Clerk]) -> Result<(), CliFailure> {
    let Some(clerk) = clerks.first() else { return Ok(()) };
    let end = Instant::now() + BENCH_LEADER_WAIT_TIMEOUT;

    loop {
        let left = end.saturating_duration_since(Instant::now());
        match clerk.with_deadline(left).read_index().await {
            Ok(_) => return Ok(()),
            Err(error) if left.is_zero() || clerk.is_refused_by_all() => return Err(error.into()),
            Err(_) => tokio::time::sleep(ERROR_BACKOFF).await,
        }
    }
}

/// Closes the sessions of all clerks concurrently, and waits only briefly for each.
async fn close_sessions(clerks: Vec<Clerk>) {
    let closing: Vec<_> = clerks
        .into_iter()
        .map(|clerk| {
            tokio::spawn(async move { clerk.with_deadline(SESSION_CLOSE_TIMEOUT).close_session().await })
        })
        .collect();

    for close in closing {
        // If closing fails, the session expires.
        let _expires = close.await;
    }
}

/// One client of the benchmark.
struct BenchClient {
    clerk: Clerk,
    /// The operation that this client repeats.
    workload: BenchClientWorkload,
    /// The number of distinct keys.
    key_count: u64,
    /// Chooses the key of each operation.
    key_chooser: BenchKeyChooser,
    /// The percentage of operations that are replaced by a read.
    read_ratio: u8,
    values: BenchValues,
    random: SplitMix64,
}

/// The latencies and errors of one or more clients during the measurement.
#[derive(Debug, Default)]
struct BenchMeasurements {
    /// The latencies of the operations that succeeded during the measurement.
    microseconds: Vec<u32>,
    /// The latencies of the operations that ended after the measurement: at most one for each client.
    late_microseconds: Vec<u32>,
    /// The number of operations that failed after the warm-up.
    errors: u64,
    /// The message of each client's first error, without duplicates.
    first_errors: Vec<String>,
}

impl BenchClient {
    /// Repeats the operation until `end`, and records the operations that end after `begin`.
    async fn run(mut self, begin: Instant, end: Instant) -> BenchMeasurements {
        let mut measurements = BenchMeasurements::default();
        let mut key = Vec::with_capacity(16);
        // The number of a key whose operation has failed, and is to be repeated.
        let mut repeated = None;

        while let Some(number) = repeated.take().or_else(|| self.key_chooser.next(&mut self.random)) {
            format_key(&mut key, number);
            let started = Instant::now();
            // Stop at `end`. But a client that was not scheduled during the whole measurement still makes one call.
            if started >= end && measurements.has_result() {
                break;
            }

            let result = self.perform_operation(&key).await;
            let ended = Instant::now();
            match result {
                Ok(()) if ended < begin => {}
                Ok(()) if ended < end => measurements.microseconds.push(microseconds(ended - started)),
                Ok(()) => measurements.late_microseconds.push(microseconds(ended - started)),
                Err(error) => {
                    if ended >= begin {
                        measurements.record_error(error);
                    }
                    repeated = self.key_chooser.retries_same_key().then_some(number);
                    tokio::time::sleep(ERROR_BACKOFF).await;
                }
            }
        }
        measurements
    }

    /// Performs one operation on `key`: a read with the probability of `--read-ratio`, and otherwise the client's
    /// workload.
    async fn perform_operation(&mut self, key: &[u8]) -> Result<(), Error> {
        let is_read = self.read_ratio > 0 && self.random.scaled_below(100) < u64::from(self.read_ratio);
        let value = self.values.draw(&mut self.random);

        match &mut self.workload {
            _ if is_read => self.clerk.get(key).await.map(drop),
            BenchClientWorkload::Put => self.clerk.put(key, value).await.map(drop),
            BenchClientWorkload::PutFor => {
                self.clerk.put_for(key, value, BENCH_PUT_FOR_OPERATION_TTL).await.map(drop)
            }
            BenchClientWorkload::Append => self.clerk.append(key, value).await.map(drop),
            BenchClientWorkload::Get => self.clerk.get(key).await.map(drop),

            // The futures of the operations with several calls are boxed, which keeps this function's own future small.
            BenchClientWorkload::Add(counters) => counters.add(key, 1).await.map(drop),
            BenchClientWorkload::Transfer(counters) => {
                let mut other = Vec::new();
                format_key(&mut other, self.random.scaled_below(self.key_count));
                Box::pin(recipes::transfer_between_accounts(counters, [key, &other])).await
            }
            BenchClientWorkload::Follow(own, watch) => {
                Box::pin(recipes::put_and_await_event(own, watch, key, value)).await
            }
            BenchClientWorkload::Lock(lease) => {
                Box::pin(async { lease.lock(key).await?.release().await }).await
            }
        }
    }
}

/// Replaces the contents of `key` with `key-` and `number` in 12 digits, without the overhead of `format!`.
fn format_key(key: &mut Vec<u8>, mut number: u64) {
    key.clear();
    key.extend_from_slice(b"key-000000000000");
    for digit in key.iter_mut().skip(4).rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

fn microseconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros()).unwrap_or(u32::MAX)
}

impl BenchMeasurements {
    /// Returns whether any operation has been recorded, as a success or as an error.
    fn has_result(&self) -> bool {
        !self.microseconds.is_empty() || !self.late_microseconds.is_empty() || self.errors > 0
    }

    fn record_error(&mut self, error: Error) {
        self.errors += 1;
        if self.first_errors.is_empty() {
            self.first_errors.push(error.to_string());
        }
    }

    /// Merges the records of another client into these.
    fn add(&mut self, other: Self) {
        self.microseconds.extend(other.microseconds);
        self.late_microseconds.extend(other.late_microseconds);
        self.errors += other.errors;
        self.first_errors.extend(other.first_errors);
        self.first_errors.sort();
        self.first_errors.dedup();
    }
}

/// The result of a benchmark, as it is printed.
#[derive(Debug, PartialEq)]
struct BenchSummary {
    op: BenchOperation,
    clients: u32,
    value_bytes: u32,
    /// The number of operations that succeeded during the measurement.
    operations: u64,
    /// The requested length of the measurement.
    seconds: u64,
    /// The actual length of the measurement. It is less than `seconds` if a sequential run used every key sooner, and
    /// more if no operation ended in time.
    measured: Duration,
    /// The median latency, in microseconds.
    p50: u32,
    /// The 99th percentile of the latencies, in microseconds.
    p99: u32,
    /// The highest latency, in microseconds.
    max: u32,
    errors: u64,
    /// The message of each client's first error, without duplicates.
    first_errors: Vec<String>,
    histogram: LatencyHistogram,
    /// Where the leader spent the time of a write. `None` if nothing was written, or the nodes do not report it.
    stages: Option<StageLatencies>,
}

impl BenchSummary {
    fn new(
        args: &BenchArgs,
        measured: Duration,
        mut measurements: BenchMeasurements,
        stages: Option<StageLatencies>,
    ) -> Self {
        measurements.microseconds.sort_unstable();
        let times = &measurements.microseconds;

        Self {
            op: args.op,
            clients: args.clients,
            value_bytes: args.value_bytes,
            operations: times.len() as u64,
            seconds: args.seconds,
            measured,
            p50: quantile(times, 500),
            p99: quantile(times, 990),
            max: quantile(times, 1_000),
            errors: measurements.errors,
            first_errors: measurements.first_errors,
            histogram: LatencyHistogram::of(times),
            stages,
        }
    }

    /// Returns whether more than 1% of the operations failed, or none succeeded.
    fn too_many_errors(&self) -> bool {
        self.operations == 0 || self.errors * 100 > self.operations + self.errors
    }

    fn operations_per_second(&self) -> u64 {
        let rate = self.operations as f64 / self.measured.as_secs_f64().max(1e-6);

        // Report at least 1 if anything succeeded, so that a rate of 0 means that nothing did.
        (rate as u64).max(self.operations.min(1))
    }

    fn to_text(&self) -> String {
        format!(
            "{} with {} clients and {}-byte values: {} ops/s, p50 {} us, p99 {} us, max {} us, {} errors{}{}",
            self.op.name(),
            self.clients,
            self.value_bytes,
            self.operations_per_second(),
            self.p50,
            self.p99,
            self.max,
            self.errors,
            self.stages.as_ref().map(StageLatencies::to_text).unwrap_or_default(),
            self.histogram.to_text()
        )
    }

    fn json(&self) -> Value {
        json!({
            "op": self.op.name(),
            "clients": self.clients,
            "value_bytes": self.value_bytes,
            "seconds": self.seconds,
            "operations": self.operations,
            "ops_per_s": self.operations_per_second(),
            "p50_us": self.p50,
            "p99_us": self.p99,
            "max_us": self.max,
            "errors": self.errors,
            "histogram": self.histogram.buckets_json(),
            "stages_us": self.stages.as_ref().map(StageLatencies::json),
        })
    }
}

/// Returns the `per_mille`/1000 quantile of `sorted`, or 0 if `sorted` is empty.
fn quantile(sorted: &[u32], per_mille: usize) -> u32 {
    let last = sorted.len().saturating_sub(1);
    sorted.get(last * per_mille / 1_000).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(operations: u64, errors: u64) -> BenchSummary {
        let op = BenchOperation::Put;
        let clients = 4;
        let value_bytes = 256;
        let seconds = 2;
        let p50 = 1;
        let p99 = 2;
        let max = 3;
        let first_errors = Vec::new();
        let histogram = LatencyHistogram::of(&[]);
        let stages = None;
        BenchSummary {
            op,
            clients,
            value_bytes,
            operations,
            seconds,
            measured: Duration::from_secs(seconds),
            p50,
            p99,
            max,
            errors,
            first_errors,
            histogram,
            stages,
        }
    }

    #[test]
    fn benchmark_keys_are_zero_padded_to_twelve_digits() {
        let mut key = Vec::new();
        for number in [0, 7, 99_999, 123_456_789_012] {
            format_key(&mut key, number);
            assert_eq!(key, format!("key-{number:012}").into_bytes());
        }
    }

    #[test]
    fn percentiles_are_taken_from_the_sorted_latencies() {
        let times: Vec<u32> = (1..=1_000).collect();
        assert_eq!([500, 990, 1_000].map(|mille| quantile(&times, mille)), [500, 990, 1_000]);
        assert_eq!(quantile(&[], 990), 0);
        assert_eq!(quantile(&[7], 990), 7);
    }

    #[test]
    fn a_benchmark_fails_above_one_percent_of_errors() {
        assert!(!summary(99, 1).too_many_errors());
        assert!(summary(98, 2).too_many_errors());
        assert!(summary(0, 0).too_many_errors());
    }

    #[test]
    fn the_benchmark_json_has_its_documented_fields() {
        let json = summary(1_000, 0).json();
        for name in ["op", "clients", "value_bytes", "ops_per_s", "p50_us", "p99_us", "max_us", "errors"] {
            assert!(json.get(name).is_some(), "{name}");
        }
        assert_eq!((&json["ops_per_s"], &json["op"]), (&json!(500), &json!("put")));
    }

    #[test]
    fn merging_measurements_adds_latencies_and_errors_and_drops_duplicate_messages() {
        let mut measurements = BenchMeasurements::default();
        measurements.record_error(Error::NoLeader);
        let mut other = BenchMeasurements { microseconds: vec![5, 6], ..BenchMeasurements::default() };
        other.record_error(Error::NoLeader);
        measurements.add(other);
        assert_eq!(
            (measurements.microseconds.len(), measurements.errors, measurements.first_errors.len()),
            (2, 2, 1)
        );
    }
}
