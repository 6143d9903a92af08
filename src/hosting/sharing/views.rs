//! A guest's side of the *views* of its host (`server/io/views`): it asks for one when that pays, and drops one that is retired.
//!
//! Each wish takes a short connection of its own, whose welcome brings the view's descriptor. The guest opens the view's
//! tables by their names.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::os::{Access, SharedDir};
use raftmap_storage::table::BlockCache;
use raftmap_storage::view::View;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::guest::Greeting;
use crate::clerk::clock::time_since_boot;
use crate::clerk::connection::view::ViewCell;
use crate::kv::StateMachine;
use crate::server::io::node_state::lock;
use crate::wire::sharing::{GuestHello, HostWelcome, Urgency, ViewWish};

/// A guest asks after this many slow reads. Each further wish for the same view takes twice as many, up to the maximum.
const SLOW_READS_MIN: u32 = 16;
const SLOW_READS_MAX: u32 = 16_384;
/// A guest that is still there so long after its first read is no short run.
const STAY: Duration = Duration::from_millis(500);
/// How long a guest waits for the answer to a wish.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// The block cache of a guest. A larger one would gain little on the page cache.
const CACHE_BYTES: u64 = 2 << 20;
/// The tables of a view may take one part in this many of a guest's limit on open files.
const OPEN_FILES_TO_TABLES_RATIO: u64 = 16;

/// What the callers and the socket of a guest tell its [`ViewFetcher`].
#[derive(Default)]
pub(super) struct ViewNeeds {
    /// The callers that need a view now.
    waiting: Mutex<Vec<oneshot::Sender<()>>>,
    /// Whether this guest will get no view from this host.
    is_hopeless: AtomicBool,
    /// Notified for a new caller, and when the host has retired a view.
    pub(super) changed: Notify,
}

impl ViewNeeds {
    /// Asks for a view now. The sender is dropped once the host has answered or is gone. Returns `None` if asking is of no use.
    pub(super) fn ask_now(&self) -> Option<oneshot::Receiver<()>> {
        let (sender, answered) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        if self.is_hopeless.load(Ordering::Relaxed) {
            return None;
        }
        waiting.retain(|sender| !sender.is_closed());
        waiting.push(sender);
        self.changed.notify_one();
        Some(answered)
    }

    fn give_up(&self) {
        self.is_hopeless.store(true, Ordering::Relaxed);
        lock(&self.waiting).clear();
    }
}

/// Keeps a view of one host in a guest's `cell`. Dropping it empties the cell.
pub(super) struct ViewFetcher {
    pub(super) cell: Arc<ViewCell>,
    pub(super) needs: Arc<ViewNeeds>,
    pub(super) dir: SharedDir,
    /// The welcome of the guest's own connection.
    pub(super) welcome: HostWelcome,
}

impl ViewFetcher {
    /// Fetches and drops views, and never returns. `may_stay` is false for a process that is known to be a short run.
    pub(super) async fn run(self, may_stay: bool) {
        if self.welcome.views.is_none() {
            return std::future::pending().await;
        }
        let (mut generation, mut patience_in_reads) = (0, SLOW_READS_MIN);
        let mut stayed_at = None;
        let mut awaits_first_read = may_stay;
        self.cell.take_slow_reads(if may_stay { 1 } else { SLOW_READS_MIN });

        loop {
            let mut urgency = tokio::select! {
                () = self.cell.is_wanted.notified() => Some(Urgency::Counted),
                () = sleep_until(stayed_at) => stayed_at.take().map(|_| Urgency::Stayed),
                () = self.needs.changed.notified() => None,
            };
            if generation != 0 && !self.cell.has_live_view() {
                self.cell.clear();
                (generation, patience_in_reads) = (0, SLOW_READS_MIN);
                self.cell.take_slow_reads(SLOW_READS_MIN);
            }
            if awaits_first_read && urgency == Some(Urgency::Counted) {
                (awaits_first_read, urgency, stayed_at) = (false, None, Some(Instant::now() + STAY));
                self.cell.take_slow_reads(SLOW_READS_MIN);
            }

            let waiting = std::mem::take(&mut *lock(&self.needs.waiting));
            let Some(urgency) = waiting.first().map(|_| Urgency::Now).or(urgency) else { continue };

            patience_in_reads = (2 * patience_in_reads).min(SLOW_READS_MAX);
            let slow_reads = self.cell.take_slow_reads(patience_in_reads);
            let fetch = self.fetch(ViewWish { urgency, slow_reads, generation, ..ViewWish::default() });
            match tokio::time::timeout(ANSWER_WAIT, fetch).await {
                Ok(Ok(Some(fetched))) => generation = fetched,
                Ok(Ok(None)) | Err(_) => {}
                Ok(Err(error)) => {
                    tracing::debug!(%error, "this guest gets no view");
                    if error.kind() == io::ErrorKind::Unsupported {
                        self.needs.give_up();
                        self.cell.take_slow_reads(0);
                    }
                }
            }
        }
    }

    /// Sends `wish` to the host. If that has another view, puts it into the cell, and returns its generation.
    async fn fetch(&self, wish: ViewWish) -> io::Result<Option<u64>> {
        let hello = GuestHello { view: Some(wish), ..GuestHello::new(false) };
        let (socket, proof) = (self.dir.connect()?, self.dir.prove_access(Access::Read)?);
        let asked_at = time_since_boot();
        let greeting = Greeting::exchange(socket, &self.dir, proof, hello).await.map_err(io::Error::other)?;

        // Any living host of the directory has its newest state, but the client knows only the log of its own.
        let HostWelcome { era, cluster_id, views, .. } = greeting.welcome;
        let offer = views.ok_or(io::ErrorKind::Unsupported)?;
        let Some(file) = greeting.file else { return Ok(None) };
        if (era, cluster_id) != (self.welcome.era, self.welcome.cluster_id) {
            return Ok(None);
        }

        let view = View::open(file.as_fd())?;
        view.enter_in_ledger(self.dir.open_ledger()?)?;
        let base = view.base().ok_or(io::ErrorKind::InvalidData)?;
        let open_files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let tables = match base.tables.len() as u64 {
            0 => Vec::new(),
            count if count > open_files_max / OPEN_FILES_TO_TABLES_RATIO => return Ok(None),
            _ => {
                let tables = self.dir.tables(base.disk, BlockCache::new(CACHE_BYTES));
                let open =
                    move || base.tables.iter().map(|name| tables.open(*name)).collect::<Result<_, _>>();
                spawn_blocking(open).await.map_err(io::Error::other)?.map_err(io::Error::other)?
            }
        };

        // The host has read its clock after `asked_at`, so this errs towards an early deadline.
        let uptime_offset_ms = (asked_at.as_millis() as i64).saturating_sub_unsigned(offer.uptime_ms) - 1;
        self.cell.hold(view.clone(), StateMachine::of_view(view, tables), uptime_offset_ms);
        Ok(Some(offer.generation))
    }
}

impl Drop for ViewFetcher {
    fn drop(&mut self) {
        self.cell.take_slow_reads(0);
        self.cell.clear();
        self.needs.give_up();
    }
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
