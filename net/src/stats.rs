//! The transport's counters, which let an operator tell an idle link from a link that loses frames.
//!
//! The transport's tasks increment the atomic [`Counters`]. A node reads them either as the public struct
//! [`TransportStats`], or as a list of names and values for its metrics. One macro generates all of these from one
//! list.

use std::sync::atomic::{AtomicU64, Ordering};

/// Declares [`Counters`] and [`TransportStats`].
///
/// A counter under `fields` appears in both structs. A counter under `named` can be read only by its name. Add new
/// counters to `named`: programs may destructure [`TransportStats`], so a new field would break them.
macro_rules! counters {
    (
        fields { $($(#[$doc:meta])* $name:ident,)* }
        named { $($(#[$named_doc:meta])* $named:ident,)* }
    ) => {
        /// The transport's counters since it started. Every field is monotonic.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct TransportStats { $($(#[$doc])* pub $name: u64,)* }

        /// The live counters of one transport.
        #[derive(Debug, Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
            $($(#[$named_doc])* pub(crate) $named: Counter,)*
        }

        impl Counters {
            /// Returns the current values of the counters that are public fields.
            pub(crate) fn read(&self) -> TransportStats {
                TransportStats { $($name: self.$name.get(),)* }
            }

            /// Returns the name and the value of every counter. Each name has the prefix `net_`.
            pub(crate) fn named(&self) -> Vec<(&'static str, u64)> {
                vec![
                    $((concat!("net_", stringify!($name)), self.$name.get()),)*
                    $((concat!("net_", stringify!($named)), self.$named.get()),)*
                ]
            }
        }
    };
}

counters! {
    fields {
        /// Peer connections that completed the hello exchange.
        peer_connections,
        /// Peer connections replaced by a newer one from the same node.
        peer_replaced,
        /// Attempts to reach a peer that failed.
        dials_failed,
        /// Connections refused because of their certificate or hello.
        refused,
        /// Handshakes ignored because too many were in progress.
        handshakes_turned_away,
        /// Frames dropped because their peer was not connected.
        dropped_unconnected,
        /// Frames for peers dropped because their queue was full.
        dropped_full,
        /// Connections closed for a malformed frame.
        malformed,
        /// Client connections that completed the hello exchange.
        client_connections,
        /// Client connections refused because there were too many.
        clients_turned_away,
        /// Client connections closed because their replies were not read.
        slow_readers,
        /// Client connections closed because a partly received request arrived too slowly.
        slow_senders,
        /// Snapshots that were sent completely and acknowledged.
        snapshots_sent,
        /// Snapshots offered by a peer and not accepted, including interrupted offers.
        snapshots_refused,
        /// Snapshots received completely and stored.
        snapshots_received,
    }
    named {
        /// Times that two processes were seen to run as one node.
        rivals,
    }
}

/// A count of events that any thread may increment.
#[derive(Debug, Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Increments the counter, and returns whether to log the event. Only the 1st, 2nd, 4th, 8th ... event is logged,
    /// so that a peer cannot flood the log.
    pub(crate) fn increment_and_should_log(&self) -> bool {
        (self.0.fetch_add(1, Ordering::Relaxed) + 1).is_power_of_two()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_event_is_logged_only_at_powers_of_two() {
        let counters = Counters::default();
        let lines = (1..=1_000).filter(|_| counters.snapshots_refused.increment_and_should_log());
        assert_eq!(lines.collect::<Vec<_>>(), [1, 2, 4, 8, 16, 32, 64, 128, 256, 512]);
        assert_eq!(counters.read().snapshots_refused, 1_000);
        assert!(counters.named().contains(&("net_snapshots_refused", 1_000)));
    }
}
