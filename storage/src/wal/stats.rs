//! The log's counters.

/// Defines one counter per line. Users may destructure [`Stats`], so `fields` is frozen: add new counters to `named`.
macro_rules! counters {
    (
        fields { $($(#[$doc:meta])* $name:ident,)* }
        named { $($(#[$named_doc:meta])* $named:ident,)* }
    ) => {
        /// Counters since the log was opened.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct Stats { $($(#[$doc])* pub $name: u64,)* }

        /// All counters since the log was opened.
        #[derive(Clone, Copy, Debug, Default)]
        pub struct WalCounters {
            $(pub(super) $name: u64,)*
            $($(#[$named_doc])* pub(super) $named: u64,)*
        }

        impl WalCounters {
            pub(super) fn stats(&self) -> Stats {
                Stats { $($name: self.$name,)* }
            }

            /// Every counter with its name, which begins with `log_`.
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
        /// Writes of one or more batches, or of a part of one.
        batches,
        /// fdatasyncs for them: always equal to `batches`.
        syncs,
        /// fdatasyncs that made the last witness of an idle log durable.
        idle_syncs,
        /// Segments sealed.
        rotations,
        /// Bytes written, witnesses included, spares not.
        bytes,
    }
    named {
        /// In-place writes that found no disk space.
        writes_without_room,
        /// Spares made of a purged segment, without writing zeros.
        segments_recycled,
    }
}
