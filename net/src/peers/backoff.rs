//! Decides how long a node pauses before it dials a peer to which it has no connection.
//!
//! A *round* is one attempt to reach the peer, at all of its addresses. Two nodes need only one connection, so the node
//! with the smaller id normally dials, and the other node waits longer. With the default limits:
//!
//! | this node has                   | pauses before its rounds                 |
//! |---------------------------------|------------------------------------------|
//! | the smaller id                  | none, 50 ms, 100 ms, and so on to 500 ms |
//! | the larger id                   | 2 s, 4 s, and so on to 16 s              |
//! | one of the next two larger ids  | 1 s, and then 500 ms each time           |
//!
//! [`DialBackoff`] gives the pauses of the first two rows, and shortens each by up to half at random. [`longest_pause`]
//! is the cap that makes the third row. A node that *seeks peers*, which means that it needs them urgently, skips the
//! first pause whatever its id.
//!
//! `shared` is the state of this node's transport: `shared.node` is its id, and `shared.links` has an entry for each
//! other node that it knows, ordered by id.

use std::hash::{BuildHasher, RandomState};
use std::ops::RangeInclusive;
use std::time::Duration;

use super::PeerTransportState;

/// The range of the backoff when this node has a larger id than its peer. Jitter at most halves a pause, so the peer
/// has at least a second to dial first. Handshakes are expensive for both sides, so these extra dials are kept rare.
const LARGER_NODE_ID_DIAL_BACKOFF: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(16);
/// The number of nodes, with the next larger ids after a peer's, that dial this peer eagerly: after one second, and
/// then as often as smaller ids do.
///
/// A node with an empty data directory may know no peers. If it has the smallest id, it learns of its cluster only when
/// another node dials it.
const EAGERLY_DIALLING_LARGER_IDS: usize = 2;
/// The number of equal steps into which jitter divides the upper half of a pause.
const JITTER_STEPS: u32 = 1000;

/// Returns the cap on the pause before dialling `peer`. There is a cap only if this node is one of the
/// [`EAGERLY_DIALLING_LARGER_IDS`] after that peer. `has_failed` says whether an earlier round has failed.
pub(super) fn longest_pause(shared: &PeerTransportState, peer: u64, has_failed: bool) -> Duration {
    if shared.node <= peer {
        return Duration::MAX;
    }

    // The range includes the peer, so the count is this node's position after it.
    let position = shared.links.read().range(peer..shared.node).count();
    if position > EAGERLY_DIALLING_LARGER_IDS {
        return Duration::MAX;
    }

    // The first pause leaves the peer the least time that it ever gets to dial first.
    if has_failed { shared.limits.backoff_max } else { *LARGER_NODE_ID_DIAL_BACKOFF.start() / 2 }
}

/// Chooses the pause before each round of dials to one peer.
pub(super) struct DialBackoff {
    backoff: Backoff,
    /// Whether this node has the smaller id, and so is the side that normally dials.
    dials_first: bool,
    /// Whether the next round is the first to its addresses, and so may skip its pause.
    is_first_round: bool,
}

impl DialBackoff {
    /// Creates the backoff for dialling `peer`. The pauses are much longer if this node has the larger id.
    pub(super) fn new(shared: &PeerTransportState, peer: u64) -> Self {
        let dials_first = shared.node < peer;
        let range = if dials_first {
            shared.limits.backoff_min..=shared.limits.backoff_max
        } else {
            LARGER_NODE_ID_DIAL_BACKOFF
        };
        Self { backoff: Backoff::new(range), dials_first, is_first_round: true }
    }

    /// Marks the next dial as the first to new addresses, which may skip the backoff.
    pub(super) fn skip_next_backoff(&mut self) {
        self.is_first_round = true;
    }

    /// Resets the backoff after a healthy connection.
    pub(super) fn reset(&mut self) {
        self.backoff.reset();
    }

    /// Returns the pause before the next round. `seeks_peers` says whether this node urgently needs peers.
    ///
    /// The first round to new addresses has no pause. If both sides dial at once, though, one connection may replace
    /// the other, so the node with the larger id risks that only while it seeks peers.
    pub(super) fn next(&mut self, seeks_peers: bool) -> Duration {
        let is_first_round = std::mem::take(&mut self.is_first_round);
        if is_first_round && (self.dials_first || seeks_peers) {
            return Duration::ZERO;
        }
        self.backoff.next_pause()
    }
}

/// Capped exponential backoff. Jitter picks from the upper half of each wait, so that nodes do not dial in lockstep.
#[derive(Debug)]
pub struct Backoff {
    /// The first pause and the longest pause, before jitter.
    range: RangeInclusive<Duration>,
    /// The next pause, before jitter.
    next: Duration,
}

impl Backoff {
    /// Creates a backoff from its first and its longest pause.
    pub fn new(range: RangeInclusive<Duration>) -> Self {
        Backoff { next: *range.start(), range }
    }

    fn reset(&mut self) {
        self.next = *self.range.start();
    }

    /// Returns the next pause, and doubles the pause that will follow it.
    pub fn next_pause(&mut self) -> Duration {
        let full = self.next;
        self.next = full.saturating_mul(2).min(*self.range.end());

        // A new `RandomState` has new random keys: good enough for jitter.
        let step = RandomState::new().hash_one(()) % u64::from(JITTER_STEPS);
        let jitter = full / (2 * JITTER_STEPS) * u32::try_from(step).unwrap_or(0);
        full / 2 + jitter
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dial_backoff_doubles_up_to_its_cap_and_can_be_reset() {
        let ms = Duration::from_millis;
        let mut backoff = Backoff::new(ms(50)..=ms(500));
        for full in [50, 100, 200, 400, 500, 500] {
            let wait = backoff.next_pause();
            assert!(wait >= ms(full) / 2 && wait <= ms(full), "{wait:?} for {full}");
        }
        backoff.reset();
        assert!(backoff.next_pause() <= ms(50));
    }
}
