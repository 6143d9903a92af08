//! The run's clients, each with one operation in flight. Every operation goes to the ledger as it happens, and into a history
//! that is checked at the end of the cycle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftmap::check::{Call, Operation, OperationHistory, Outcome, ValueFingerprint};
use raftmap::lines;
use raftmap::storage::random::SplitMix64;
use raftmap::{Clerk, Command, Error, Written};

use super::cluster::outcomes;
use super::ledger::{HistoryLedger, LedgerError};
use crate::cli::random::random_stream;
use crate::cli::terminal::output;
use crate::cli::terminal::progress::StatusLine;

/// The number of keys that clients append to at a time (here called logs).
const APPEND_KEY_COUNT: u64 = 3;
/// Keys that clients put to, compare and read in a cycle.
const REGISTER_KEY_COUNT: u64 = 4;
/// Keys that clients also delete.
const DELETABLE_KEY_COUNT: u64 = 2;
/// After about this many bytes a log continues under a new key, so that reading it stays cheap.
const APPEND_KEY_ROLLOVER_BYTES: u64 = 2 * 1024;
/// The usual size of a put value.
const VALUE_BYTES: usize = 512;
/// Its size while the Raft logs should grow fast.
const LARGE_VALUE_BYTES: usize = 6 * 1024;
/// The most operations that a client issues per cycle. Bounds memory, at about 100 bytes each.
const CYCLE_OPERATIONS_MAX: usize = 200_000;
/// The deadline of a call. After it the outcome is unknown and must be resolved.
const CLIENT_CALL_DEADLINE: Duration = Duration::from_secs(3);
/// A client's backoff after a failed operation.
const ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// The pause between a client's operations in slow mode.
const THROTTLED_TORTURE_CLIENT_PAUSE: Duration = Duration::from_millis(50);

/// The update interval of the status line.
const THROUGHPUT_REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// What clients and faults share.
pub(crate) struct TortureSharedState {
    /// The zero of the run's clock.
    started: Instant,
    pub(crate) status_line: StatusLine,
    /// While set, clients start no operations.
    stop: AtomicBool,
    /// Clients put large values, so that the Raft logs grow fast.
    large: AtomicBool,
    /// Clients pause between operations.
    slow: AtomicBool,
    /// Bytes appended to each log in this cycle, which select the key in use.
    logs: [AtomicU64; APPEND_KEY_COUNT as usize],
    /// Acknowledged writes and answered reads so far, for the status line.
    pub(crate) acked: AtomicU64,
    pub(crate) reads: AtomicU64,
    /// Calls whose outcome stayed unknown after healing.
    pub(crate) unresolved: AtomicU64,
    /// The auditor's reads and deletes so far.
    pub(crate) audited: AtomicU64,
}

impl TortureSharedState {
    /// Starts the run's clock.
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            status_line: StatusLine::new(),
            stop: AtomicBool::new(true),
            large: AtomicBool::new(false),
            slow: AtomicBool::new(false),
            logs: Default::default(),
            acked: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            unresolved: AtomicU64::new(0),
            audited: AtomicU64::new(0),
        })
    }

    /// Nanoseconds since the start of the run.
    pub(crate) fn elapsed_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Prints an event with the elapsed time, above the status line.
    pub(crate) fn print_event(&self, text: &str) {
        self.status_line.clear();
        output::print_note(&format!("{:9.2} s  {text}", self.started.elapsed().as_secs_f64()));
    }

    /// Updates the status line for as long as it is polled. `over` is the part of `load` that had elapsed before this call.
    pub(crate) async fn show_throughput<T>(&self, over: Duration, load: Duration) -> T {
        let done = || (self.acked.load(Ordering::Relaxed), self.reads.load(Ordering::Relaxed));
        let begun = Instant::now();
        let mut last = Instant::now();
        let mut before = done();
        loop {
            tokio::time::sleep(THROUGHPUT_REFRESH_INTERVAL).await;
            let (acked, reads) = done();
            let rate = (acked + reads - before.0 - before.1) as f64 / last.elapsed().as_secs_f64().max(0.001);
            before = (acked, reads);
            last = Instant::now();
            let at = (over + begun.elapsed()).as_secs();
            let of = load.as_secs();
            self.status_line
                .show(&format!("{at:3}/{of} s  {acked} writes acknowledged, {reads} reads, {rate:.0}/s"));
        }
    }

    pub(crate) fn stop_clients(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Starts a new cycle, which has its own keys.
    pub(crate) fn begin_cycle(&self) {
        for log in &self.logs {
            log.store(0, Ordering::Relaxed);
        }
        self.stop.store(false, Ordering::Relaxed);
    }

    pub(crate) fn set_large_values(&self, large: bool) {
        self.large.store(large, Ordering::Relaxed);
    }

    /// Switches slow mode on or off. An operator mistake mostly waits, and clients must not use up [`CYCLE_OPERATIONS_MAX`] meanwhile.
    pub(crate) fn set_slow_mode(&self, slow: bool) {
        self.slow.store(slow, Ordering::Relaxed);
    }

    pub(super) fn is_slow(&self) -> bool {
        self.slow.load(Ordering::Relaxed)
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn add_appended_bytes(&self, log: u64, bytes: u64) -> u64 {
        self.logs.get(log as usize).map_or(0, |sent| sent.fetch_add(bytes, Ordering::Relaxed))
    }

    fn appended_bytes(&self, log: u64) -> u64 {
        self.logs.get(log as usize).map_or(0, |sent| sent.load(Ordering::Relaxed))
    }
}

pub(crate) struct TortureClient {
    id: u32,
    clerk: Clerk,
    random: SplitMix64,
    shared: Arc<TortureSharedState>,
    ledger: HistoryLedger,
    /// Operations so far, in all cycles.
    number: u32,
}

/// What a client did in a cycle.
pub(crate) struct ClientCycleResult {
    /// Handed back for the next cycle.
    pub(crate) client: TortureClient,
    pub(crate) history: OperationHistory,
    /// Whether every operation reached the ledger.
    pub(crate) written: Result<(), LedgerError>,
}

impl TortureClient {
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

    /// Works on the cycle's keys until told to stop. Unknown outcomes are resolved for up to `timeout` after that.
    pub(crate) async fn work(mut self, cycle: u64, timeout: Duration) -> ClientCycleResult {
        let mut history = OperationHistory::default();
        let mut written = Ok(());
        while !self.shared.is_stopped() && history.len() < CYCLE_OPERATIONS_MAX && written.is_ok() {
            if self.shared.is_slow() {
                tokio::time::sleep(THROTTLED_TORTURE_CLIENT_PAUSE).await;
            }
            let (key, command, call) = self.choose_operation(cycle);
            written = match command {
                Some(command) => self.write(&mut history, key, command, call, timeout).await,
                None => self.read(&mut history, key).await,
            };
        }
        ClientCycleResult { client: self, history, written }
    }

    /// Closes the client's session, best effort.
    pub(crate) async fn close(self) {
        // A session that cannot be closed in time expires.
        let _expires = self.clerk.with_deadline(Duration::from_millis(500)).close_session().await;
    }

    /// Returns the key, the command unless it is a get, and what the history records.
    fn choose_operation(&mut self, cycle: u64) -> (String, Option<Command>, Call) {
        self.number += 1;
        let token = format!("c{}-{:06};", self.id, self.number);
        match self.random.scaled_below(100) {
            0..40 => {
                let log = self.random.scaled_below(APPEND_KEY_COUNT);
                let bytes = token.len() as u64;
                let key = append_key_at(cycle, log, self.shared.add_appended_bytes(log, bytes));
                let call = Call::Append(ValueFingerprint::of(token.as_bytes()));
                (key.clone(), Some(Command::Append { key: key.into(), value: token.into() }), call)
            }
            40..55 => {
                let log = self.random.scaled_below(APPEND_KEY_COUNT);
                (append_key_at(cycle, log, self.shared.appended_bytes(log)), None, Call::Get)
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

    fn choose_register_operation(&mut self, key: String, token: String) -> (String, Option<Command>, Call) {
        let large = self.shared.large.load(Ordering::Relaxed);
        let value_bytes = if large { LARGE_VALUE_BYTES } else { VALUE_BYTES };
        let puts_in_ten = if large { 8 } else { 5 };
        if self.random.scaled_below(10) >= puts_in_ten {
            return (key, None, Call::Get);
        }
        let padded_token = format!("{token:.<value_bytes$}");
        put_operation(key, padded_token)
    }

    fn choose_deletable_key_operation(
        &mut self,
        key: String,
        token: String,
    ) -> (String, Option<Command>, Call) {
        match self.random.scaled_below(10) {
            0..3 => put_operation(key, token),
            3..5 => (key.clone(), Some(Command::Delete { key: key.into() }), Call::Delete),
            5..7 => {
                // Put if absent: the reply shows whether another client was first.
                let call = Call::Compare { version: 0, value: ValueFingerprint::of(token.as_bytes()) };
                let command =
                    Command::CompareAndPut { key: key.clone().into(), version: 0, value: token.into() };
                (key, Some(command), call)
            }
            _ => (key, None, Call::Get),
        }
    }

    async fn write(
        &mut self,
        history: &mut OperationHistory,
        key: String,
        command: Command,
        call: Call,
        timeout: Duration,
    ) -> Result<(), LedgerError> {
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
        self.ledger
            .append(|| lines::operation_to_json_line(&operation, key.as_bytes(), value.as_deref()))
            .await?;
        self.back_off_after_failure(&operation).await;
        Ok(())
    }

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

    /// A write's outcome. An unknown outcome is retried until `timeout` after the client was told to stop.
    async fn resolve_write_outcome(&self, result: raftmap::Result<Written>, timeout: Duration) -> Outcome {
        let mut stopped = None;
        let more = || {
            let over =
                self.shared.is_stopped() && stopped.get_or_insert_with(Instant::now).elapsed() > timeout;
            (!over).then_some(CLIENT_CALL_DEADLINE)
        };
        let known = match result {
            Err(Error::Unknown(pending)) => outcomes::resolve_unknown_outcome(pending, more).await,
            known => known,
        };
        if matches!(known, Err(Error::Unknown(_))) {
            self.shared.unresolved.fetch_add(1, Ordering::Relaxed);
        }
        outcomes::history_outcome_of_write(&known, self.shared.elapsed_ns())
    }
}

fn put_operation(key: String, value: String) -> (String, Option<Command>, Call) {
    let call = Call::Put(ValueFingerprint::of(value.as_bytes()));
    (key.clone(), Some(Command::Put { key: key.into(), value: value.into() }), call)
}

/// All keys of a cycle begin with this.
pub(crate) fn cycle_key_prefix(cycle: u64) -> String {
    format!("cycle-{cycle:05}/")
}

/// The cycle of a key that starts with a [`cycle_key_prefix`]; 0 for any other key.
pub(crate) fn torture_cycle_of_key(key: &[u8]) -> u64 {
    let key = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix("cycle-"));
    key.and_then(|key| key.split_once('/')?.0.parse().ok()).unwrap_or(0)
}

fn append_key_at(cycle: u64, log: u64, bytes: u64) -> String {
    format!("{}log-{log}/{:05}", cycle_key_prefix(cycle), bytes / APPEND_KEY_ROLLOVER_BYTES)
}

fn register_workload_key(cycle: u64, number: u64) -> String {
    format!("{}register-{number}", cycle_key_prefix(cycle))
}

fn deletable_workload_key(cycle: u64, number: u64) -> String {
    format!("{}slot-{number}", cycle_key_prefix(cycle))
}
