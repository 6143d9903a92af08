//! Lets callers read the map of the node in their own process, on their own threads and without a request.
//!
//! | type              | called     | what it is                                                                |
//! |-------------------|------------|---------------------------------------------------------------------------|
//! | [`LentMap`]       | lent map   | an immutable clone of the node's map                                      |
//! | [`Loan`]          | loan       | a lent map, with the time at which the node published it                  |
//! | [`ReadStamp`]     | read stamp | a follower's term and disk id, which spare the leader a heartbeat round   |
//! | [`LentMapCell`]   | shelf      | the slot in which the node publishes its latest loan and read stamp       |
//! | [`LentMapReader`] | reader     | one client's access to the shelf                                          |
//!
//! The node replaces or withdraws the loan as its map changes. A read takes no lock and normally writes to no cache
//! line that another thread uses, so reads scale with the number of threads.
//!
//! # Reads never go back in time
//!
//! A client must still never read an older state than it has seen before. Its state machine tracks the highest log
//! index that it has seen, but is behind a lock. The reader therefore exchanges indexes with the machine through two
//! atomics:
//!
//! - `seen` goes from the machine to the readers. After a put is acknowledged at index 12, `seen` is 12, and a loan at
//!   index 11 serves no read.
//! - `unreported` goes from the readers to the machine. After a read from a loan at index 15, `unreported` is 15. The
//!   machine learns that before its next input, and so asks no server for less.
//!
//! # Memory ordering
//!
//! `copy_read_floor_from` stores `seen`, `confirmed` and `cluster` in this order, with `Release`. `read_if_fresh` loads
//! them in the opposite order, with `Acquire`. A thread that finds a new `confirmed` or `cluster` therefore also finds
//! the `seen` that belongs to it, or a later one. `unreported` and `is_closed` use `SeqCst`. The counters of reads are
//! only statistics, and use `Relaxed`.

use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use raftmap_storage::os::Tenure;
use raftmap_storage::table::PageCacheBan;
use raftmap_storage::types::Index;

use super::view::ViewCell;
use crate::clerk::clock::time_since_boot;
use crate::clerk::machine::{ClientMachine, ReadFreshnessFloor, Reads};
use crate::kv::LentMap;
use crate::kv::{KEY_BYTES_MAX, StateMachine};
use crate::wire::client::{ReadStamp, RequestBody, ResponseBody};

/// The number of counters for reads. Each thread is assigned the next counter, so threads share one only if there are
/// more of them than this.
const READ_COUNTER_STRIPES: usize = 16;

/// The shelf: holds a node's lent map and read stamp.
#[derive(Debug, Default)]
pub(crate) struct LentMapCell {
    loan: ArcSwapOption<Loan>,
    stamp: ArcSwapOption<ReadStamp>,
    /// Whether the node has stopped lending for good, so that `loan` and `stamp` must be ignored.
    is_closed: AtomicBool,
    /// The node's hold on its directory, if a pause of this process can cost it that hold.
    pub(crate) tenure: OnceLock<Tenure>,
    /// The reads that were served. Only the node's metrics use it.
    reads: ReadCounter,
}

// A panic cannot leave the cell inconsistent: a lent map never changes, and is replaced in one step.
impl RefUnwindSafe for LentMapCell {}

/// A lent map, with the time at which it was lent.
#[derive(Debug)]
pub(in crate::clerk) struct Loan {
    pub(in crate::clerk) lent: LentMap,
    /// The system uptime at the start of the loan.
    since: Duration,
}

impl Loan {
    /// Begins a loan now.
    pub(super) fn begin(lent: LentMap) -> Arc<Self> {
        Arc::new(Self { lent, since: time_since_boot() })
    }

    /// Returns how long the loan has lasted, including any time for which the system was suspended.
    pub(in crate::clerk) fn age(&self) -> Duration {
        time_since_boot().saturating_sub(self.since)
    }
}

/// A counter of reads, aligned so that it has a cache line to itself.
#[derive(Debug, Default)]
#[repr(align(128))]
struct ReadCounterStripe(AtomicU64);

/// A number of reads, spread over several counters.
#[derive(Debug, Default)]
pub(in crate::clerk) struct ReadCounter([ReadCounterStripe; READ_COUNTER_STRIPES]);

impl ReadCounter {
    pub(in crate::clerk) fn sum(&self) -> u64 {
        self.0.iter().map(|stripe| stripe.0.load(Ordering::Relaxed)).sum()
    }

    /// Counts a read on this thread's counter.
    fn count(&self) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % READ_COUNTER_STRIPES);

        // A thread that is exiting may have lost its thread-local, and then uses the first counter.
        let stripe = STRIPE.try_with(|stripe| *stripe).unwrap_or(0);
        self.0[stripe].0.fetch_add(1, Ordering::Relaxed);
    }
}

impl LentMapCell {
    /// Replaces the lent map. `None` withdraws it.
    pub(crate) fn set_lent_map(&self, lent: Option<LentMap>) {
        self.loan.store(lent.map(Loan::begin));
    }

    /// Replaces the read stamp. `None` withdraws it.
    pub(crate) fn set_read_stamp(&self, stamp: Option<ReadStamp>) {
        self.stamp.store(stamp.map(Arc::new));
    }

    /// Ends all loans and stamps for good, including any that the replica is about to publish. Call this before the
    /// data directory is unlocked, because another node may then acknowledge newer writes.
    pub(crate) fn end_all_loans(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// Returns whether another node may have the data directory by now.
    #[inline]
    fn may_be_superseded(&self) -> bool {
        self.is_closed.load(Ordering::SeqCst) || self.tenure.get().is_some_and(|tenure| !tenure.is_certain())
    }

    /// Answers a request from a [guest](crate::hosting::sharing). Returns `None` if the replica must handle the
    /// request, because it is not a read that a linearizable loan can serve without waiting.
    pub(crate) fn serve(&self, request: &RequestBody) -> Option<ResponseBody> {
        let query = request.query()?;
        let guard = self.loan.load();
        let loan = guard.as_ref()?;
        if !loan.lent.is_linearizable || loan.lent.is_overdue(time_since_boot) {
            return None;
        }
        if self.may_be_superseded() || query.longest_key_len() > KEY_BYTES_MAX as usize {
            return None;
        }

        // Forbid reads through the page cache, which block while the disk hangs. This thread also runs the timers of
        // this process's own calls.
        let _ban = PageCacheBan::begin();
        let Ok(Some(answer)) = loan.lent.serve_query(query, || loan.age()) else { return None };
        self.reads.count();
        Some(answer)
    }

    /// Returns the number of reads that were served from the shelf.
    pub(crate) fn reads_served(&self) -> u64 {
        self.reads.sum()
    }

    /// Returns a clone of the lent map whose reads wait for the disk, or `None` if none is lent.
    pub(crate) fn blocking_clone_of_map(&self) -> Option<StateMachine> {
        Some(self.loan.load().as_ref()?.lent.map.clone_allowing_blocking_reads())
    }
}

/// A client's access to the shelf, with lock-free copies of what its state machine has seen. It is aligned so that it
/// shares no cache line with the client's lock.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(in crate::clerk) struct LentMapReader {
    /// The shelf of the in-process node, if the client has such a node.
    shelf: OnceLock<Arc<LentMapCell>>,
    /// The view of the client's host, which takes the shelf's place while the client is a guest of a shared map.
    pub(in crate::clerk) view: OnceLock<Arc<ViewCell>>,
    /// An `Option<u64>`, stored as 0 for `None` and `n + 1` for `Some(n)`.
    ///
    /// It is `None` until the in-process node has reported its cluster id, and the shelf serves no read until then.
    /// Afterwards it is the number of times that the client had moved to a restored or new cluster. That number
    /// holds while the client has the node, because a client stays in its own node's cluster.
    cluster: AtomicU64,
    /// The highest log index that the state machine knows: a copy of [`ReadFreshnessFloor::seen`].
    seen: AtomicU64,
    /// When the client's latest linearizable read began: a copy of [`ReadFreshnessFloor::confirmed`], for reads with
    /// bounded staleness. Stored as 0 for `None`, and otherwise as nanoseconds plus one.
    confirmed: AtomicU64,
    /// The highest log index that a caller has read from the shelf and that the state machine does not know yet, or 0
    /// if there is none.
    unreported: AtomicU64,
}

impl LentMapReader {
    /// Starts to read from `shelf`. Only the first call has an effect.
    pub(in crate::clerk) fn attach(&self, shelf: Arc<LentMapCell>) {
        let _attached_once = self.shelf.set(shelf);
    }

    /// Starts to read from the same shelf as `other`, if that has one.
    pub(super) fn attach_shelf_of(&self, other: &Self) {
        if let Some(shelf) = other.shelf.get() {
            self.attach(shelf.clone());
        }
    }

    /// Tells the state machine what callers have read from the shelf. Call this under the client's lock, before each
    /// input.
    pub(super) fn report_reads_to(&self, machine: &mut ClientMachine) {
        let index = self.unreported.load(Ordering::SeqCst);
        if index > 0 {
            machine.record_lent_read(Index(index));

            // If a reader has raised the index meanwhile, leave it for the next report.
            let _raised_meanwhile =
                self.unreported.compare_exchange(index, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
    }

    /// Copies the state machine's *read floor*, `seen` and `confirmed`, which says how old a state a read may return.
    /// Call this under the client's lock, after each input and before any caller learns its outcome.
    pub(super) fn copy_read_floor_from(&self, machine: &ClientMachine) {
        // Until the client knows its own node's cluster, its indexes may belong to another log. A client that has ended
        // reads nothing.
        if !machine.has_local_cluster_id() || machine.history_loss().is_some() {
            // The client of a shared member has its own node only for a time.
            if self.cluster.load(Ordering::Relaxed) != 0 {
                self.cluster.store(0, Ordering::Release);
            }
            return;
        }

        let ReadFreshnessFloor { seen, confirmed } = machine.read_floor();
        let confirmed = confirmed.map_or(0, |at| u64::try_from(at.as_nanos() + 1).unwrap_or(0));

        // Store in this order. A reader loads in the opposite order, so its `seen` is at least as new as the others.
        let copies = [
            (&self.seen, seen.0),
            (&self.confirmed, confirmed),
            (&self.cluster, machine.cluster_changes() + 1),
        ];
        for (copy, value) in copies {
            // Skip an unchanged value, because a store would evict the cache line from every reader.
            if copy.load(Ordering::Relaxed) != value {
                copy.store(value, Ordering::Release);
            }
        }
    }

    /// Returns the node's read stamp, if it has one. The read that carries the stamp must have begun already.
    pub(in crate::clerk) fn read_stamp(&self) -> Option<ReadStamp> {
        let shelf = self.shelf.get()?;
        let stamp = *shelf.stamp.load().as_deref()?;
        if shelf.may_be_superseded() { None } else { Some(stamp) }
    }

    /// Returns the client's count of cluster changes, or `None` if that count is not final yet.
    pub(super) fn cluster_changes(&self) -> Option<u64> {
        self.cluster.load(Ordering::Acquire).checked_sub(1)
    }

    /// Applies `read` to the loan. Returns `None` if the read must be sent as a request instead, because:
    ///
    /// - there is no loan, or the node has stopped lending,
    /// - the loan is older than the consistency level `reads` allows,
    /// - the caller must stay in one cluster, and the client is in another,
    /// - a key may have expired since the loan began, or
    /// - `read` itself returns `None`.
    ///
    /// A caller that must stay in one cluster passes the client's count of cluster changes in that cluster as `bound`.
    /// `now` returns the time since the client started, which is the clock of `confirmed`.
    #[inline]
    pub(super) fn read_if_fresh<T>(
        &self,
        reads: Reads,
        bound: Option<u64>,
        now: impl FnOnce() -> Duration,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        // Load the copies in the opposite order to that in which they are stored.
        let changes = self.cluster_changes()?;
        let confirmed = self.confirmed.load(Ordering::Acquire).checked_sub(1).map(Duration::from_nanos);
        let floor = ReadFreshnessFloor { seen: Index(self.seen.load(Ordering::Acquire)), confirmed };
        if bound.is_some_and(|bound| bound != changes) {
            return None;
        }

        let read_loan = |loan: &Arc<Loan>, counter: &ReadCounter| {
            // A leader with TTLs gives its loan a deadline, after which keys may have expired. The node sets that
            // deadline, so it is in system uptime and not on the client's clock.
            if !loan.lent.is_fresh_enough(reads, floor, now) || loan.lent.is_overdue(time_since_boot) {
                return None;
            }
            let result = read(loan)?;

            // Make sure that no later read of this client sees an older state. Load first, so that most reads write
            // nothing.
            let index = loan.lent.map.applied_index();
            if index > floor.seen {
                self.note_read_at(index);
            }
            counter.count();
            Some(result)
        };

        let Some(shelf) = self.shelf.get() else {
            let view = self.view.get()?;
            return view.read(|loan| read_loan(loan, &view.reads));
        };
        let guard = shelf.loan.load();
        let loan = guard.as_ref()?;
        if shelf.may_be_superseded() { None } else { read_loan(loan, &shelf.reads) }
    }

    /// Records for the state machine that a caller has read the state at `index` without it.
    #[inline]
    fn note_read_at(&self, index: Index) {
        if index.0 > self.unreported.load(Ordering::SeqCst) {
            self.unreported.fetch_max(index.0, Ordering::SeqCst);
        }
    }
}
