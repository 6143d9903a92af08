//! Where the in-process node puts its lent map and its read stamp, and how its client reads there. A read takes no lock, and writes to no cache line
//! that another reader uses.

use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use raftmap_storage::table::PageCacheBan;
use raftmap_storage::types::Index;

use crate::clerk::clock::time_since_boot;
use crate::clerk::machine::{ClientMachine, LentMap, ReadFreshnessFloor, Reads};
use crate::kv::KEY_BYTES_MAX;
use crate::wire::client::{ReadStamp, RequestBody, ResponseBody};

/// The counters of reads. Threads take them in turn, and share one only beyond this many.
const READ_COUNTER_STRIPES: usize = 16;

/// Holds a node's lent map.
#[derive(Debug, Default)]
pub(crate) struct LentMapCell {
    loan: ArcSwapOption<Loan>,
    stamp: ArcSwapOption<ReadStamp>,
    is_closed: AtomicBool,
    reads: [ReadCounterStripe; READ_COUNTER_STRIPES],
}

// A lent map never changes, and is replaced in one step.
impl RefUnwindSafe for LentMapCell {}

#[derive(Debug)]
pub(in crate::clerk) struct Loan {
    pub(in crate::clerk) lent: LentMap,
    /// The machine's uptime at the start of the loan.
    since: Duration,
}

impl Loan {
    /// How long the loan has lasted, including suspension.
    pub(in crate::clerk) fn age(&self) -> Duration {
        time_since_boot().saturating_sub(self.since)
    }
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct ReadCounterStripe(AtomicU64);

impl LentMapCell {
    /// Replaces the lent map. `None` withdraws it.
    pub(crate) fn set_lent_map(&self, lent: Option<LentMap>) {
        self.loan.store(lent.map(|lent| Arc::new(Loan { lent, since: time_since_boot() })));
    }

    /// Replaces the read stamp. `None` withdraws it.
    pub(crate) fn set_read_stamp(&self, stamp: Option<ReadStamp>) {
        self.stamp.store(stamp.map(Arc::new));
    }

    /// Ends all loans and stamps, also one that the replica is about to make. Call it before the data directory is unlocked: another node
    /// may then acknowledge newer writes.
    pub(crate) fn end_all_loans(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    /// The answer to a guest's request, if that is a read which a linearizable loan serves without waiting.
    pub(crate) fn serve(&self, request: &RequestBody) -> Option<ResponseBody> {
        let query = request.query()?;
        let guard = self.loan.load();
        let loan = guard
            .as_ref()
            .filter(|loan| loan.lent.is_linearizable && !loan.lent.is_overdue(time_since_boot))?;
        if self.is_closed.load(Ordering::SeqCst) || query.longest_key_len() > KEY_BYTES_MAX as usize {
            return None;
        }
        // This thread has the timers of the host's own calls.
        let _ban = PageCacheBan::begin();
        let answer = loan.lent.serve_query(query, || loan.age()).ok()??;
        self.count_read();
        Some(answer)
    }

    /// The number of reads that were served here.
    pub(crate) fn reads_served(&self) -> u64 {
        self.reads.iter().map(|stripe| stripe.0.load(Ordering::Relaxed)).sum()
    }

    fn count_read(&self) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static STRIPE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % READ_COUNTER_STRIPES);
        self.reads[STRIPE.try_with(|stripe| *stripe).unwrap_or(0)].0.fetch_add(1, Ordering::Relaxed);
    }
}

/// A client's access to the shelf, with copies of what its state machine knows. On cache lines apart from the client's lock.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(in crate::clerk) struct LentMapReader {
    shelf: OnceLock<Arc<LentMapCell>>,
    /// One more than the client's count of cluster changes, once it is in its own node's cluster, which it never leaves. Before
    /// that 0.
    cluster: AtomicU64,
    /// [`ReadFreshnessFloor::seen`].
    seen: AtomicU64,
    /// [`ReadFreshnessFloor::confirmed`], as one more than its nanoseconds; 0: never.
    confirmed: AtomicU64,
    /// The highest index that a caller has read here and the state machine has not been told; 0: none.
    unreported: AtomicU64,
}

impl LentMapReader {
    pub(in crate::clerk) fn attach(&self, shelf: Arc<LentMapCell>) {
        let _attached_once = self.shelf.set(shelf);
    }

    pub(super) fn attach_shelf_of(&self, other: &Self) {
        if let Some(shelf) = other.shelf.get() {
            self.attach(shelf.clone());
        }
    }

    /// Tells the state machine what callers have read. Call it under the client's lock, before each input.
    pub(super) fn report_reads_to(&self, machine: &mut ClientMachine) {
        let index = self.unreported.load(Ordering::SeqCst);
        if index > 0 {
            machine.record_lent_read(Index(index));
            let _raised_meanwhile =
                self.unreported.compare_exchange(index, 0, Ordering::SeqCst, Ordering::SeqCst);
        }
    }

    /// Copies what the state machine knows. Call it under the client's lock, after each input and before any call ends.
    pub(super) fn copy_read_floor_from(&self, machine: &ClientMachine) {
        if !machine.has_local_cluster_id() {
            return;
        }
        let ReadFreshnessFloor { seen, confirmed } = machine.read_floor();
        let confirmed = confirmed.map_or(0, |at| u64::try_from(at.as_nanos() + 1).unwrap_or(0));
        // In this order: a reader loads them in the opposite one, so that `seen` is at least as new as the others.
        let copies = [
            (&self.seen, seen.0),
            (&self.confirmed, confirmed),
            (&self.cluster, machine.cluster_changes() + 1),
        ];
        for (copy, value) in copies {
            if copy.load(Ordering::Relaxed) != value {
                copy.store(value, Ordering::Release);
            }
        }
    }

    /// The stamp for a read that has begun.
    pub(in crate::clerk) fn read_stamp(&self) -> Option<ReadStamp> {
        let shelf = self.shelf.get()?;
        let stamp = *shelf.stamp.load().as_deref()?;
        (!shelf.is_closed.load(Ordering::SeqCst)).then_some(stamp)
    }

    /// The client's count of cluster changes, if it is final.
    pub(super) fn cluster_changes(&self) -> Option<u64> {
        self.cluster.load(Ordering::Acquire).checked_sub(1)
    }

    /// Applies `read` to the lent map, if that is as fresh as `reads` requires. `bound`: the count of cluster changes that the
    /// caller belongs to.
    pub(super) fn read_if_fresh<T>(
        &self,
        reads: Reads,
        bound: Option<u64>,
        now: impl FnOnce() -> Duration,
        read: impl FnOnce(&Arc<Loan>) -> Option<T>,
    ) -> Option<T> {
        let shelf = self.shelf.get()?;
        let changes = self.cluster_changes()?;
        let confirmed = self.confirmed.load(Ordering::Acquire).checked_sub(1).map(Duration::from_nanos);
        let floor = ReadFreshnessFloor { seen: Index(self.seen.load(Ordering::Acquire)), confirmed };
        let guard = shelf.loan.load();
        let loan = guard.as_ref().filter(|loan| loan.lent.is_fresh_enough(reads, floor, now))?;
        if shelf.is_closed.load(Ordering::SeqCst) || bound.is_some_and(|bound| bound != changes) {
            return None;
        }
        if loan.lent.is_overdue(time_since_boot) {
            return None;
        }
        let result = read(loan)?;
        let index = loan.lent.map.applied_index();
        if index > floor.seen && index.0 > self.unreported.load(Ordering::SeqCst) {
            self.unreported.fetch_max(index.0, Ordering::SeqCst);
        }
        shelf.count_read();
        Some(result)
    }
}
