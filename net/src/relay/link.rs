//! One direction of a relay's traffic, called a *link*, and the faults that it injects.
//!
//! For each datagram that arrives, the relay asks [`FaultyLink::draw_delivery`] whether to send it, after what delay,
//! and whether to send a duplicate. The link draws the answer from a seeded generator, at the rates in its
//! [`LinkFaults`], and counts what it has decided. A link has no socket: the relay does the sending.

use std::ops::AddAssign;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The longest extra delay of a datagram that is held back for reordering.
const DATAGRAM_REORDER_DELAY_MAX: Duration = Duration::from_millis(20);

/// The network faults injected in one direction. The default forwards every datagram immediately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// Drops every datagram: a partition.
    pub cut: bool,
    /// The minimum delay of each datagram.
    pub delay: Duration,
    /// The maximum random extra delay, drawn per datagram, which reorders them.
    pub jitter: Duration,
    /// Datagrams lost, per thousand.
    pub lost_per_mille: u16,
    /// Datagrams duplicated, per thousand.
    pub doubled_per_mille: u16,
    /// Datagrams held back for up to 20 ms so that others overtake them, per thousand.
    pub held_per_mille: u16,
}

impl LinkFaults {
    /// A partition: every datagram is dropped.
    pub const CUT: Self = Self {
        cut: true,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        lost_per_mille: 0,
        doubled_per_mille: 0,
        held_per_mille: 0,
    };
}

/// The datagram counters of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DatagramCounts {
    /// Datagrams received.
    pub came: u64,
    /// Datagrams sent, including duplicates.
    pub went: u64,
    /// Datagrams dropped by a partition.
    pub cut: u64,
    /// Datagrams dropped by random loss.
    pub lost: u64,
    /// Datagrams that were duplicated.
    pub doubled: u64,
    /// Datagrams that were given a delay, for any reason.
    pub delayed: u64,
    /// Datagrams held back so that others overtake them.
    pub held: u64,
    /// Datagrams dropped because the delay queue was full or the send failed.
    pub overflowed: u64,
}

impl AddAssign for DatagramCounts {
    fn add_assign(&mut self, more: Self) {
        let Self { came, went, cut, lost, doubled, delayed, held, overflowed } = more;
        self.came += came;
        self.went += went;
        self.cut += cut;
        self.lost += lost;
        self.doubled += doubled;
        self.delayed += delayed;
        self.held += held;
        self.overflowed += overflowed;
    }
}

/// The delays after which a datagram and its duplicate are sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct DatagramSendDelays {
    /// The delay of the datagram itself, or `None` if it is dropped.
    pub(super) first: Option<Duration>,
    /// The delay of the duplicate, or `None` if there is no duplicate.
    pub(super) copy: Option<Duration>,
}

/// The fault settings and the counters of one direction.
#[derive(Debug)]
pub(super) struct FaultyLink {
    /// The current settings, and the generator from which the faults are drawn.
    state: Mutex<(LinkFaults, FaultRng)>,
    counters: DatagramCounters,
}

/// The live form of [`DatagramCounts`], with the same fields.
#[derive(Debug, Default)]
struct DatagramCounters {
    came: AtomicU64,
    went: AtomicU64,
    cut: AtomicU64,
    lost: AtomicU64,
    doubled: AtomicU64,
    delayed: AtomicU64,
    held: AtomicU64,
    overflowed: AtomicU64,
}

fn increment_relay_counter(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl FaultyLink {
    /// Creates a link without faults, whose generator is seeded with `seed`.
    pub(super) fn new(seed: u64) -> Self {
        Self {
            state: Mutex::new((LinkFaults::default(), FaultRng(seed))),
            counters: DatagramCounters::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, (LinkFaults, FaultRng)> {
        // A panic elsewhere cannot leave these plain numbers inconsistent.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_faults(&self, faults: LinkFaults) {
        self.state().0 = faults;
    }

    pub(super) fn faults(&self) -> LinkFaults {
        self.state().0
    }

    /// Draws and counts the faults for a datagram that has just arrived, and returns when to send it.
    pub(super) fn draw_delivery(&self) -> DatagramSendDelays {
        let (delivery, decision) = {
            let (faults, rng) = &mut *self.state();
            draw_datagram_faults(faults, rng)
        };

        increment_relay_counter(&self.counters.came);
        match decision {
            FaultDecision::Cut => increment_relay_counter(&self.counters.cut),
            FaultDecision::Lost => increment_relay_counter(&self.counters.lost),
            FaultDecision::Passed { held: true } => increment_relay_counter(&self.counters.held),
            FaultDecision::Passed { held: false } => {}
        }

        if delivery.copy.is_some() {
            increment_relay_counter(&self.counters.doubled);
        }
        if delivery.first.is_some_and(|after| after > Duration::ZERO) {
            increment_relay_counter(&self.counters.delayed);
        }

        delivery
    }

    /// Counts an attempt to send a datagram. `sent` says whether the attempt succeeded.
    pub(super) fn count_send_result(&self, sent: bool) {
        increment_relay_counter(if sent { &self.counters.went } else { &self.counters.overflowed });
    }

    /// Returns the current values of the counters.
    pub(super) fn counts(&self) -> DatagramCounts {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let DatagramCounters { came, went, cut, lost, doubled, delayed, held, overflowed } = &self.counters;
        DatagramCounts {
            came: read(came),
            went: read(went),
            cut: read(cut),
            lost: read(lost),
            doubled: read(doubled),
            delayed: read(delayed),
            held: read(held),
            overflowed: read(overflowed),
        }
    }
}

/// The fate of one datagram, for the counters.
enum FaultDecision {
    /// A partition drops the datagram.
    Cut,
    /// Random loss drops the datagram.
    Lost,
    /// The datagram is forwarded. `held` says whether it is held back so that others overtake it.
    Passed { held: bool },
}

/// Decides what happens to one datagram. The order of the draws fixes which faults a seed produces.
fn draw_datagram_faults(faults: &LinkFaults, rng: &mut FaultRng) -> (DatagramSendDelays, FaultDecision) {
    if faults.cut {
        return (DatagramSendDelays::default(), FaultDecision::Cut);
    }
    if rng.chance_per_mille(faults.lost_per_mille) {
        return (DatagramSendDelays::default(), FaultDecision::Lost);
    }

    let held = rng.chance_per_mille(faults.held_per_mille);
    let hold_back = if held { rng.up_to(DATAGRAM_REORDER_DELAY_MAX) } else { Duration::ZERO };
    let first = faults.delay + rng.up_to(faults.jitter) + hold_back;

    // A duplicate gets a delay of its own, even on a link without jitter.
    let doubled = rng.chance_per_mille(faults.doubled_per_mille);
    let copy = doubled.then(|| faults.delay + rng.up_to(faults.jitter.max(DATAGRAM_REORDER_DELAY_MAX)));

    (DatagramSendDelays { first: Some(first), copy }, FaultDecision::Passed { held })
}

/// The SplitMix64 generator: deterministic for a given seed.
#[derive(Debug)]
struct FaultRng(u64);

impl FaultRng {
    /// Returns the next 64 random bits.
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns `true` with a probability of `per_mille` in a thousand.
    fn chance_per_mille(&mut self, per_mille: u16) -> bool {
        per_mille > 0 && self.next() % 1_000 < per_mille.into()
    }

    /// Returns a random duration from one microsecond to `most`, or zero if `most` is less than a microsecond.
    fn up_to(&mut self, most: Duration) -> Duration {
        let micros = u64::try_from(most.as_micros()).unwrap_or(u64::MAX);
        match micros {
            0 => Duration::ZERO,
            micros => Duration::from_micros(1 + self.next() % micros),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deliveries(faults: LinkFaults, seed: u64) -> (Vec<DatagramSendDelays>, DatagramCounts) {
        let link = FaultyLink::new(seed);
        link.set_faults(faults);
        ((0..10_000).map(|_| link.draw_delivery()).collect(), link.counts())
    }

    #[test]
    fn a_relay_without_faults_forwards_every_datagram_at_once() {
        let (deliveries, counts) = deliveries(LinkFaults::default(), 1);
        assert!(
            deliveries
                .iter()
                .all(|delivery| *delivery == DatagramSendDelays { first: Some(Duration::ZERO), copy: None })
        );
        assert_eq!(counts, DatagramCounts { came: 10_000, ..DatagramCounts::default() });
    }

    #[test]
    fn a_partitioned_relay_drops_every_datagram() {
        let (deliveries, counts) = deliveries(LinkFaults::CUT, 1);
        assert!(deliveries.iter().all(|delivery| *delivery == DatagramSendDelays::default()));
        assert_eq!(counts.cut, 10_000);
    }

    #[test]
    fn a_relay_loses_duplicates_and_reorders_at_the_configured_rates() {
        let faults = LinkFaults {
            lost_per_mille: 100,
            doubled_per_mille: 50,
            held_per_mille: 200,
            ..LinkFaults::default()
        };
        let (deliveries, counts) = deliveries(faults, 2);
        let near = |count: u64, wanted: u64| count.abs_diff(wanted) < wanted / 5;
        assert!(near(counts.lost, 1_000), "{counts:?}");
        assert!(near(counts.doubled, 450) && near(counts.held, 1_800), "{counts:?}");
        assert_eq!(counts.held, counts.delayed, "{counts:?}");
        assert_eq!(deliveries.iter().filter(|delivery| delivery.first.is_none()).count() as u64, counts.lost);
        assert_eq!(
            deliveries.iter().filter(|delivery| delivery.copy.is_some()).count() as u64,
            counts.doubled
        );
    }

    #[test]
    fn relay_delays_vary_within_the_configured_jitter() {
        let delay = Duration::from_millis(30);
        let jitter = Duration::from_millis(10);
        let (deliveries, counts) = deliveries(LinkFaults { delay, jitter, ..LinkFaults::default() }, 3);
        let times: std::collections::BTreeSet<_> =
            deliveries.iter().filter_map(|delivery| delivery.first).collect();
        assert!(times.iter().all(|time| *time > delay && *time <= delay + jitter));
        assert!(times.len() > 1_000 && counts.delayed == 10_000);
    }

    #[test]
    fn the_same_seed_gives_the_same_relay_faults() {
        let faults =
            LinkFaults { lost_per_mille: 500, jitter: DATAGRAM_REORDER_DELAY_MAX, ..LinkFaults::default() };
        assert_eq!(deliveries(faults, 4), deliveries(faults, 4));
        assert_ne!(deliveries(faults, 4), deliveries(faults, 5));
    }
}
