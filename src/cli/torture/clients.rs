//! The plain clients of a run, whose operations are checked for linearizability, and the state that all parts of a run
//! share.
//!
//! Each [`TortureClient`] has one random operation in flight at a time. It records the operation twice: in the
//! *ledger*, a file that covers the whole run, and in an in-memory *history* that is checked when the current cycle of
//! faults ends.
//!
//! Every written value contains a *token* that names the client and the operation, so the checkers can tell which write
//! a read has seen. Each cycle has its own keys, of three types:
//!
//! - *Append keys* get tokens appended, and are read. Their values show the order of the appends, and any append that
//!   was lost or applied twice.
//! - *Registers* are overwritten with padded tokens, and are read. Their larger values make the Raft log grow.
//! - *Deletable keys* are put, deleted, put only if absent, and read.
//!
//! For example, an append key with the value `c2-000007;c5-000003;` has received operation 7 of client 2, and then
//! operation 3 of client 5. The append keys form *series*: once a key has grown large, the next key of its series takes
//! over.
//!
//! A write that gets no reply in time has an *unknown* outcome. Its client *resolves* the write by sending it again
//! under the same request id, which the cluster applies at most once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftmap::check::{Call, Operation, OperationHistory, Outcome, ValueFingerprint};
use raftmap::lines;
use raftmap::results::{Command, Written};
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Error};

use super::cluster::outcomes;
use super::ledger::{HistoryLedger, LedgerError};
use crate::cli::random::random_stream;
use crate::cli::terminal::output;
use crate::cli::terminal::progress::StatusLine;

/// The number of append keys that are in use at any time.
const APPEND_KEY_COUNT: u64 = 3;
/// The number of registers in a cycle.
const REGISTER_KEY_COUNT: u64 = 4;
/// The number of deletable keys in a cycle.
const DELETABLE_KEY_COUNT: u64 = 2;
/// The approximate size at which an append key is replaced by a new key, so that reads stay cheap.
const APPEND_KEY_ROLLOVER_BYTES: u64 = 2 * 1024;
/// The usual size of a register's value.
const VALUE_BYTES: usize = 512;
/// The size of a register's value while the Raft log should grow fast, so that nodes notice a full disk.
const LARGE_VALUE_BYTES: usize = 6 * 1024;
/// The most operations that a client issues in one cycle. This bounds the history, which takes about 100 bytes of
/// memory for each operation.
const CYCLE_OPERATIONS_MAX: usize = 200_000;
/// The deadline of a call. A write that reaches the deadline has an unknown outcome, which the client must then
/// resolve.
const CLIENT_CALL_DEADLINE: Duration = Duration::from_secs(3);
/// A client's backoff after a failed operation.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// The pause between a client's operations in slow mode; see [`TortureSharedState::set_slow_mode`].
const THROTTLED_TORTURE_CLIENT_PAUSE: Duration = Duration::from_millis(50);

/// The update interval of the status line.
const THROUGHPUT_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The clock, flags and counters that the clients share with the code that drives the run and injects the faults.
pub(crate) struct TortureSharedState {
    /// The start of the run. All times in the history are relative to this instant.
    started: Instant,
    /// The line on the terminal that shows the run's progress.
    pub(crate) status_line: StatusLine,
    /// While this is set, clients start no new operations.
    stop: AtomicBool,
    /// While this is set, clients put large values, so that the Raft log grows fast.
    large: AtomicBool,
    /// While this is set, clients pause between operations.
    slow: AtomicBool,
    /// The bytes that were appended in this cycle to each series of append keys. The count selects the current key of
    /// the series.
    appended_bytes: [AtomicU64; APPEND_KEY_COUNT as usize],
    /// The number of writes that were acknowledged to the plain clients so far.
    pub(crate) acked: AtomicU64,
    /// The number of reads of the plain clients that were answered so far.
    pub(crate) reads: AtomicU64,
    /// The number of writes whose outcome stayed unknown even after all faults were undone.
    pub(crate) unresolved: AtomicU64,
    /// The number of reads and deletes so far by the client that audits the keys after each cycle.
    pub(crate) audited: AtomicU64,
}

impl TortureSharedState {
    /// Creates the state and starts the run's clock. Clients count as stopped until the first cycle begins.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            status_line: StatusLine::new(),
            stop: AtomicBool::new(true),
            large: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            appended_bytes: Default::default(),
            acked: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            unresolved: AtomicU64::new(0),
            audited: AtomicU64::new(0),
        })
    }

    /// Returns the nanoseconds since the start of the run.
    pub(crate) fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Prints an event with the elapsed time, above the status line.
    pub(crate) fn print_event(&self, text: &str) {
        self.status_line.clear();
        output::print_note(&format!("{:9.2} s  {text}", self.started.elapsed().as_secs_f64()));
    }

    /// Shows the progress and the throughput in the status line, for as long as the future is polled. Never returns.
    ///
    /// `run_length` is the planned length of the run, of which `elapsed_before` had passed before this call.
    pub(crate) async fn show_throughput<T>(&self, elapsed_before: Duration, run_length: Duration) -> T {
        let begun = Instant::now();
        let mut refreshed_at = Instant::now();
        let mut operations_before = self.acked.load(Ordering::Relaxed) + self.reads.load(Ordering::Relaxed);

        loop {
            tokio::time::sleep(THROUGHPUT_REFRESH_INTERVAL).await;

            // The rate covers only the time since the previous refresh.
            let acked = self.acked.load(Ordering::Relaxed);
            let reads = self.reads.load(Ordering::Relaxed);
            let seconds = refreshed_at.elapsed().as_secs_f64().max(0.001);
            let rate = (acked + reads - operations_before) as f64 / seconds;
            operations_before = acked + reads;
            refreshed_at = Instant::now();

            let at = (elapsed_before + begun.elapsed()).as_secs();
            let of = run_length.as_secs();
            self.status_line
                .show(&format!("{at:3}/{of} s  {acked} writes acknowledged, {reads} reads, {rate:.0}/s"));
        }
    }

    /// Tells all clients to finish their current operation and stop.
    pub(crate) fn stop_clients(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Lets the clients work again, and resets the byte counts for the append keys of the new cycle.
    pub(crate) fn begin_cycle(&self) {
        for bytes in &self.appended_bytes {
            bytes.store(0, Ordering::Relaxed);
        }
        self.stop.store(false, Ordering::Relaxed);
    }

    /// Tells the clients whether to put large values, which make the Raft log grow fast.
    pub(crate) fn set_large_values(&self, large: bool) {
        self.large.store(large, Ordering::Relaxed);
    }

    /// Switches slow mode on or off. In slow mode, clients pause between operations. The mode is for *operator
    /// mistakes*, scripted faults that consist mostly of waiting. The clients must not use up [`CYCLE_OPERATIONS_MAX`]
    /// during that time.
    pub(crate) fn set_slow_mode(&self, slow: bool) {
        self.slow.store(slow, Ordering::Relaxed);
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Relaxed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Returns the `result` of a write, after retrying the write if its outcome is unknown.
    ///
    /// Each attempt has the given `deadline`. The attempts go on for as long as the clients work, and for `timeout`
    /// after they were told to stop.
    pub(super) async fn resolve_if_unknown(
        &self,
        result: raftmap::Result<Written>,
        deadline: Duration,
        timeout: Duration,
    ) -> raftmap::Result<Written> {
        let pending = match result {
            Err(Error::Unknown(pending)) => pending,
            known => return known,
        };

        let mut stopped_at: Option<Instant> = None;
        let next_deadline = || {
            if !self.is_stopped() {
                return Some(deadline);
            }
            let since_stop = stopped_at.get_or_insert_with(Instant::now).elapsed();
            if since_stop > timeout { None } else { Some(deadline) }
        };
        outcomes::resolve_unknown_outcome(pending, next_deadline).await
    }

    /// Adds `bytes` to the count of a `series` of append keys, and returns the previous count.
    fn add_appended_bytes(&self, series: u64, bytes: u64) -> u64 {
        self.appended_bytes.get(series as usize).map_or(0, |sent| sent.fetch_add(bytes, Ordering::Relaxed))
    }

    fn appended_bytes(&self, series: u64) -> u64 {
        self.appended_bytes.get(series as usize).map_or(0, |sent| sent.load(Ordering::Relaxed))
    }
}

/// A client that issues random operations, one at a time, and records them.
pub(crate) struct TortureClient {
    /// The id of this client in the history and in its tokens.
    id: u32,
    /// The connection to the cluster.
    clerk: Clerk,
    random: SplitMix64,
    shared: Arc<TortureSharedState>,
    ledger: HistoryLedger,
    /// The number of the current operation, counted from 1 across all cycles.
    number: u32,
}

/// What a client did in a cycle.
pub(crate) struct ClientCycleResult {
    /// The client itself, which is handed back for the next cycle.
    pub(crate) client: TortureClient,
    pub(crate) history: OperationHistory,
    /// An error if an operation could not be recorded in the ledger.
    pub(crate) ledger_result: Result<(), LedgerError>,
}

/// An operation that a client has drawn and not yet sent.
enum ChosenOperation {
    Get {
        key: String,
    },
    /// A write, both as the `command` to send and as the `call` that the history records.
    Write {
        key: String,
        command: Command,
        call: Call,
    },
}

impl ChosenOperation {
    fn put(key: String, value: String) -> Self {
        let call = Call::Put(ValueFingerprint::of(value.as_bytes()));
        let command = Command::Put { key: key.clone().into(), value: value.into() };
        Self::Write { key, command, call }
    }

    fn append(key: String, value: String) -> Self {
        let call = Call::Append(ValueFingerprint::of(value.as_bytes()));
        let command = Command::Append { key: key.clone().into(), value: value.into() };
        Self::Write { key, command, call }
    }

    fn delete(key: String) -> Self {
        let command = Command::Delete { key: key.clone().into() };
        Self::Write { key, command, call: Call::Delete }
    }

    /// Returns a put that expects version 0, which stands for an absent key. The reply shows whether another client was
    /// first.
    fn put_if_absent(key: String, value: String) -> Self {
        let call = Call::Compare { version: 0, value: ValueFingerprint::of(value.as_bytes()) };
        let command = Command::CompareAndPut { key: key.clone().into(), version: 0, value: value.into() };
        Self::Write { key, command, call }
    }
}

impl TortureClient {
    /// Creates a client whose random choices are derived from the run's `seed` and the client's `id`.
    pub(crate) fn new(
        id: u32,
        seed: u64,
        clerk: Clerk,
        shared: Arc<TortureSharedState>,
        ledger: HistoryLedger,
    ) -> Self {
        let clerk = clerk.with_deadline(CLIENT_CALL_DEADLINE);
        Self { id, clerk, random: random_stream(seed, id.into()), shared, ledger, number: 0 }
    }

    /// Issues operations on the keys of `cycle` until the clients are told to stop. After that, the client keeps trying
    /// for up to `timeout` to learn the outcome of its last write.
    pub(crate) async fn work(mut self, cycle: u64, timeout: Duration) -> ClientCycleResult {
        let mut history = OperationHistory::default();
        let mut ledger_result = Ok(());
        while !self.shared.is_stopped() && history.len() < CYCLE_OPERATIONS_MAX && ledger_result.is_ok() {
            if self.shared.is_slow() {
                tokio::time::sleep(THROTTLED_TORTURE_CLIENT_PAUSE).await;
            }

            ledger_result = match self.choose_operation(cycle) {
                ChosenOperation::Get { key } => self.read(&mut history, key).await,
                ChosenOperation::Write { key, command, call } => {
                    self.write(&mut history, key, command, call, timeout).await
                }
            };
        }

        ClientCycleResult { client: self, history, ledger_result }
    }

    /// Closes the client's session if that is possible within a short time.
    pub(crate) async fn close(self) {
        // A session that cannot be closed in time expires.
        let _expires = self.clerk.with_deadline(Duration::from_millis(500)).close_session().await;
    }

    /// Draws the next operation on the keys of `cycle`.
    fn choose_operation(&mut self, cycle: u64) -> ChosenOperation {
        self.number += 1;
        let token = format!("c{}-{:06};", self.id, self.number);

        // In percent: 40 appends, 15 reads of an append key, 30 operations on a register and 15 on a deletable key.
        match self.random.scaled_below(100) {
            0..40 => {
                let series = self.random.scaled_below(APPEND_KEY_COUNT);
                let bytes = token.len() as u64;
                let key = append_key_at(cycle, series, self.shared.add_appended_bytes(series, bytes));
                ChosenOperation::append(key, token)
            }
            40..55 => {
                let series = self.random.scaled_below(APPEND_KEY_COUNT);
                ChosenOperation::Get { key: append_key_at(cycle, series, self.shared.appended_bytes(series)) }
            }
            55..85 => {
                let key = register_workload_key(cycle, self.random.scaled_below(REGISTER_KEY_COUNT));
                self.choose_register_operation(key, token)
            }
            _ => {
                let key = deletable_workload_key(cycle, self.random.scaled_below(DELETABLE_KEY_COUNT));
                self.choose_deletable_key_operation(key, token)
            }
        }
    }

    /// Draws a put or a get for the register `key`. While values are to be large, puts are also more frequent.
    fn choose_register_operation(&mut self, key: String, token: String) -> ChosenOperation {
        let large = self.shared.large.load(Ordering::Relaxed);
        let value_bytes = if large { LARGE_VALUE_BYTES } else { VALUE_BYTES };
        let puts_in_ten = if large { 8 } else { 5 };
        if self.random.scaled_below(10) >= puts_in_ten {
            return ChosenOperation::Get { key };
        }

        let padded_token = format!("{token:.<value_bytes$}");
        ChosenOperation::put(key, padded_token)
    }

    /// Draws a put, a delete, a put-if-absent or a get for the deletable `key`.
    fn choose_deletable_key_operation(&mut self, key: String, token: String) -> ChosenOperation {
        match self.random.scaled_below(10) {
            0..3 => ChosenOperation::put(key, token),
            3..5 => ChosenOperation::delete(key),
            5..7 => ChosenOperation::put_if_absent(key, token),
            _ => ChosenOperation::Get { key },
        }
    }

    /// Sends a write and records it. Fails only if the ledger cannot be written.
    async fn write(
        &mut self,
        history: &mut OperationHistory,
        key: String,
        command: Command,
        call: Call,
        timeout: Duration,
    ) -> Result<(), LedgerError> {
        // Sync the write to the ledger before sending it, so that the ledger knows every value that a node may hold.
        let mut operation = self.new_history_operation(history, &key, call);
        let value = outcomes::written_value(&command);
        self.ledger
            .append_and_sync(|| lines::operation_to_json_line(&operation, key.as_bytes(), value.as_deref()))
            .await?;

        let result = self.clerk.write(command).await;
        operation.outcome = self.resolve_write_outcome(result, timeout).await;
        history.push(operation);
        if operation.reply().is_some() {
            self.shared.acked.fetch_add(1, Ordering::Relaxed);
        }

        // A second line records the outcome.
        self.ledger
            .append(|| lines::operation_to_json_line(&operation, key.as_bytes(), value.as_deref()))
            .await?;
        self.back_off_after_failure(&operation).await;
        Ok(())
    }

    /// Reads `key` and records the read. A read that fails keeps an unknown outcome. Fails only if the ledger cannot be
    /// written.
    async fn read(&mut self, history: &mut OperationHistory, key: String) -> Result<(), LedgerError> {
        let mut operation = self.new_history_operation(history, &key, Call::Get);
        let Ok((index, found)) = self.clerk.get_with_index(&key).await else {
            history.push(operation);
            tokio::time::sleep(ERROR_BACKOFF).await;
            return self
                .ledger
                .append(|| lines::operation_to_json_line(&operation, key.as_bytes(), None))
                .await;
        };

        operation.outcome = Outcome::Done {
            returned_ns: self.shared.elapsed_ns(),
            index,
            reply: outcomes::history_reply_of_read(found.as_ref()),
        };
        history.push(operation);
        self.shared.reads.fetch_add(1, Ordering::Relaxed);

        let value = found.map(|found| found.value);
        self.ledger
            .append(|| lines::operation_to_json_line(&operation, key.as_bytes(), value.as_deref()))
            .await
    }

    /// Returns the record of an operation that begins now, with an unknown outcome. The operation is not yet added to
    /// `history`.
    fn new_history_operation(&self, history: &mut OperationHistory, key: &str, call: Call) -> Operation {
        let key = history.intern_key(key.as_bytes());
        let invoked_ns = self.shared.elapsed_ns();
        Operation { client: self.id, number: self.number, key, call, invoked_ns, outcome: Outcome::Unknown }
    }

    async fn back_off_after_failure(&self, operation: &Operation) {
        if operation.reply().is_none() {
            tokio::time::sleep(ERROR_BACKOFF).await;
        }
    }

    /// Converts the `result` of a write into its outcome for the history. If the outcome is unknown, the write is
    /// retried until `timeout` after the clients were told to stop.
    async fn resolve_write_outcome(&self, result: raftmap::Result<Written>, timeout: Duration) -> Outcome {
        let known = self.shared.resolve_if_unknown(result, CLIENT_CALL_DEADLINE, timeout).await;
        if matches!(known, Err(Error::Unknown(_))) {
            self.shared.unresolved.fetch_add(1, Ordering::Relaxed);
        }
        outcomes::history_outcome_of_write(&known, self.shared.elapsed_ns())
    }
}

/// Returns the prefix of all keys that the plain clients use in `cycle`.
pub(crate) fn cycle_key_prefix(cycle: u64) -> String {
    format!("cycle-{cycle:05}/")
}

/// Returns the cycle of a key that starts with a [`cycle_key_prefix`], or 0 for any other key.
pub(crate) fn torture_cycle_of_key(key: &[u8]) -> u64 {
    let key = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix("cycle-"));
    key.and_then(|key| key.split_once('/')?.0.parse().ok()).unwrap_or(0)
}

/// Returns the current key of a `series` of append keys, after `bytes` were appended to the series.
fn append_key_at(cycle: u64, series: u64, bytes: u64) -> String {
    format!("{}log-{series}/{:05}", cycle_key_prefix(cycle), bytes / APPEND_KEY_ROLLOVER_BYTES)
}

fn register_workload_key(cycle: u64, number: u64) -> String {
    format!("{}register-{number}", cycle_key_prefix(cycle))
}

fn deletable_workload_key(cycle: u64, number: u64) -> String {
    format!("{}slot-{number}", cycle_key_prefix(cycle))
}
