//! The *ledger*: a file of JSON lines that records every operation of a run, so that `raftmap check` can check the run
//! again. The file lies outside the nodes' data directories, where no fault reaches it.
//!
//! A write gets two lines. The first line has no outcome, and is synced before the write is sent. The second line has
//! the outcome, and is synced soon after. So even if this process or its machine crashes, the ledger has every value
//! that a node may hold. The last outcomes may then be missing and count as unknown, which weakens the check but never
//! makes it wrong. A read changes nothing, so it gets only one line, with its outcome.
//!
//! Clients queue their lines through a [`HistoryLedger`], and one thread writes them. Lines that arrive during a sync
//! share the next sync. A device or a pipe cannot be synced, so there a line counts as synced once it is written.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, oneshot};

/// The capacity of the line queue. Senders wait while it is full.
const LEDGER_QUEUED_LINES_MAX: usize = 4_096;

/// The ledger file cannot be written. [`HistoryLedgerThread::finish`] returns the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LedgerError;

/// A handle for appending lines, which is cheap to clone. The default handle is for a run without a ledger: it discards
/// all lines without even formatting them.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistoryLedger(Option<mpsc::Sender<QueuedLedgerLine>>);

/// A line on its way to the writer thread.
#[derive(Debug)]
struct QueuedLedgerLine {
    /// The text, without a newline.
    line: String,
    /// Notified once the line is synced, if the sender waits for that.
    synced: Option<oneshot::Sender<()>>,
}

/// The handle of the writer thread. The default value has no thread, for a run without a ledger.
#[derive(Debug, Default)]
pub(crate) struct HistoryLedgerThread(Option<JoinHandle<io::Result<()>>>);

impl HistoryLedger {
    /// Creates a ledger at `path`, which must not exist, and starts its writer thread.
    pub(crate) fn create(path: &Path) -> io::Result<(Self, HistoryLedgerThread)> {
        let file = OpenOptions::new().create_new(true).append(true).open(path)?;

        // Sync the directory, so that the file's name survives a power cut.
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            File::open(dir)?.sync_all()?;
        }

        Self::in_file(file)
    }

    /// Starts a writer thread on an open file, device or pipe.
    pub(crate) fn in_file(file: File) -> io::Result<(Self, HistoryLedgerThread)> {
        let (sender, receiver) = mpsc::channel(LEDGER_QUEUED_LINES_MAX);
        let can_sync = file.metadata()?.is_file();

        let thread = std::thread::Builder::new().name("raftmap-ledger".into());
        let thread = thread.spawn(move || run_ledger_writer(file, can_sync, receiver))?;
        Ok((Self(Some(sender)), HistoryLedgerThread(Some(thread))))
    }

    /// Appends the line that `line` returns, and waits until it is synced.
    pub(crate) async fn append_and_sync(&self, line: impl FnOnce() -> String) -> Result<(), LedgerError> {
        let Some(queue) = &self.0 else { return Ok(()) };

        let (sender, done) = oneshot::channel();
        queue.send(QueuedLedgerLine { line: line(), synced: Some(sender) }).await.map_err(|_| LedgerError)?;
        done.await.map_err(|_| LedgerError)
    }

    /// Queues the line that `line` returns, without waiting until it is written or synced.
    pub(crate) async fn append(&self, line: impl FnOnce() -> String) -> Result<(), LedgerError> {
        let Some(queue) = &self.0 else { return Ok(()) };
        queue.send(QueuedLedgerLine { line: line(), synced: None }).await.map_err(|_| LedgerError)
    }
}

impl HistoryLedgerThread {
    /// Waits until all lines are written and synced. Every [`HistoryLedger`] must have been dropped.
    pub(crate) fn finish(self) -> io::Result<()> {
        let Some(thread) = self.0 else { return Ok(()) };
        thread.join().unwrap_or_else(|_| Err(io::Error::other("the ledger's thread panicked")))
    }
}

/// Runs the writer thread, until all senders are dropped or an error occurs. `can_sync` says whether `file` can be
/// synced.
///
/// After an error no more lines are accepted, because a later sync would not cover the failed bytes.
fn run_ledger_writer(
    file: File,
    can_sync: bool,
    mut lines: mpsc::Receiver<QueuedLedgerLine>,
) -> io::Result<()> {
    let mut waiting = Vec::new();
    let written = write_queued_ledger_lines(file, can_sync, &mut lines, &mut waiting);

    // The waiters learn of an error when `waiting` is dropped. Close the channel first, so that they cannot queue
    // another line.
    lines.close();
    written
}

/// Writes and syncs the queued lines in batches. After an error, `waiting` holds the waiters of the failed batch.
fn write_queued_ledger_lines(
    mut file: File,
    can_sync: bool,
    lines: &mut mpsc::Receiver<QueuedLedgerLine>,
    waiting: &mut Vec<oneshot::Sender<()>>,
) -> io::Result<()> {
    let mut text = String::new();
    while let Some(first) = lines.blocking_recv() {
        // Add the lines that are already queued to the batch, up to a limit.
        let more = std::iter::from_fn(|| lines.try_recv().ok()).take(LEDGER_QUEUED_LINES_MAX);
        for entry in std::iter::once(first).chain(more) {
            text.push_str(&entry.line);
            text.push('\n');
            waiting.extend(entry.synced);
        }

        file.write_all(text.as_bytes())?;
        if can_sync {
            file.sync_data()?;
        }
        text.clear();

        for synced in waiting.drain(..) {
            // The waiter may have been cancelled.
            let _gone = synced.send(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    use raftmap::{Clerk, ConnectOptions};

    use super::*;
    use crate::cli::random::random_stream;
    use crate::cli::torture::clients::{TortureClient, TortureSharedState};

    #[tokio::test]
    async fn a_ledger_line_is_in_the_file_when_its_sync_returns() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("history.jsonl");
        let (ledger, thread) = HistoryLedger::create(&path).expect("a ledger");
        ledger.append_and_sync(|| "one".into()).await.expect("synced");
        assert_eq!(std::fs::read_to_string(&path).expect("readable"), "one\n");
        ledger.append(|| "two".into()).await.expect("written");
        drop(ledger);
        thread.finish().expect("no error");
        assert_eq!(std::fs::read_to_string(&path).expect("readable"), "one\ntwo\n");
        assert!(HistoryLedger::create(&path).is_err(), "an older run's ledger is not written over");
    }

    /// Asserts that two appends and the writer thread all fail, on a file that refuses writes or syncs.
    async fn assert_write_fails(file: File) {
        let (sender, receiver) = mpsc::channel(8);
        let ledger = HistoryLedger(Some(sender));
        let thread =
            HistoryLedgerThread(Some(std::thread::spawn(move || run_ledger_writer(file, true, receiver))));
        assert_eq!(ledger.append_and_sync(|| "one".into()).await, Err(LedgerError));
        assert_eq!(ledger.append(|| "two".into()).await, Err(LedgerError));
        assert!(thread.finish().is_err());
    }

    #[tokio::test]
    async fn a_ledger_on_a_device_skips_the_sync_and_fails_if_the_device_refuses_the_write() {
        for is_writable in [true, false] {
            let file = OpenOptions::new().read(true).append(is_writable).open("/dev/null").expect("a device");
            let (ledger, thread) = HistoryLedger::in_file(file).expect("a ledger");
            assert_eq!(ledger.append_and_sync(|| "one".into()).await.is_ok(), is_writable);
            drop(ledger);
            assert_eq!(thread.finish().is_ok(), is_writable);
        }
    }

    #[tokio::test]
    async fn a_failed_ledger_write_returns_an_error() {
        let read_only = File::open("/dev/null").expect("a device");
        assert_write_fails(read_only).await;
    }

    /// A pipe takes the write, and cannot be synced.
    #[tokio::test]
    async fn a_failed_ledger_sync_returns_an_error() {
        let (_reader, writer) = io::pipe().expect("a pipe");
        assert_write_fails(OwnedFd::from(writer).into()).await;
    }

    /// The test delays the sync. No datagram may reach the server before the sync is done.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_sends_a_write_only_after_its_ledger_line_is_synced() {
        // An ephemeral port could get a packet that is meant for its previous owner.
        let server =
            std::net::UdpSocket::bind(raftmap::free_addresses(1).expect("a port")[&1]).expect("a socket");
        let (sender, mut receiver) = mpsc::channel(8);
        let address = server.local_addr().expect("bound");
        let clerk = Clerk::connect(&[address], &ConnectOptions::default()).expect("a clerk");
        // A client of this seed begins with a write.
        let seed = (0..).find(|seed| random_stream(*seed, 1).scaled_below(100) == 0).expect("a seed");
        let shared = TortureSharedState::new();
        shared.begin_cycle();
        let client = TortureClient::new(1, seed, clerk, shared, HistoryLedger(Some(sender)));
        let working = tokio::spawn(client.work(1, Duration::ZERO));

        let entry = receiver.recv().await.expect("a line");
        let mut datagram = [0; 2_048];
        server.set_read_timeout(Some(Duration::from_millis(300))).expect("set");
        assert!(server.recv(&mut datagram).is_err(), "sent before its line is synced: {}", entry.line);
        if let Some(synced) = entry.synced {
            synced.send(()).expect("the client waits for the sync");
        }
        server.set_read_timeout(Some(Duration::from_secs(60))).expect("set");
        assert!(server.recv(&mut datagram).is_ok(), "not sent after the sync");
        working.abort();
    }
}
