//! The counters that a log keeps for metrics and tests.
//!
//! [`WalCounters`] holds all counters, and lists them by name. [`Stats`] exposes a fixed subset as public fields. One
//! macro generates both types from the list at the end of this file.

/// Defines [`Stats`] and [`WalCounters`]. The counters under `fields` appear in both types, and those under `named`
/// only in `WalCounters`. Users may destructure `Stats`, so `fields` must not change: add new counters to `named`.
macro_rules! counters {
    (
        fields { $($(#[$doc:meta])* $name:ident,)* }
        named { $($(#[$named_doc:meta])* $named:ident,)* }
    ) => {
        /// The main counters of a log since it was opened.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats { $($(#[$doc])* pub $name: u64,)* }

        /// All counters of a log since it was opened.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct WalCounters {
            $(pub(super) $name: u64,)*
            $($(#[$named_doc])* pub(super) $named: u64,)*
        }

        impl WalCounters {
            pub(super) fn stats(&self) -> Stats {
                Stats { $($name: self.$name,)* }
            }

            /// Returns the name and the value of every counter. Each name begins with `log_`.
            pub fn named(&self) -> Vec<(&'static str, u64)> {
                vec![
                    $((concat!("log_", stringify!($name)), self.$name),)*
                    $((concat!("log_", stringify!($named)), self.$named),)*
                ]
            }
        }
    };
}

counters! {
    fields {
        /// The number of synced writes. Each carries one or more batches, or a part of a batch.
        batches,
        /// The number of fdatasyncs for those writes, which always equals `batches`.
        syncs,
        /// The number of fdatasyncs in an idle log, each for the frame that records the previous sync (its *witness*).
        idle_syncs,
        /// The number of segments that were sealed.
        rotations,
        /// The bytes of frames written, including witnesses. The zeros that fill new segments do not count.
        bytes,
    }
    named {
        /// The number of writes inside a segment that found no disk space.
        writes_without_room,
        /// The number of purged segments that were reused as spares.
        segments_recycled,
    }
}
