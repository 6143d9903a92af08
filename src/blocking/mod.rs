//! The map for programs without async: start with [`Map`]. Each call blocks its thread, and fails like the async call that it
//! names. A background thread renews leases, and keeps watches and mirrors up to date, between calls.
//!
//! ```
//! # fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
//! let map = raftmap::blocking::Map::open(dir.path())?;
//! map.put("user/ada", "admin")?; // returns once it is on disk
//! for pair in map.pairs(raftmap::Keys::prefix("user/")) {
//!     assert_eq!(pair?.value, "admin");
//! }
//! # Ok(()) }
//! ```

#![deny(missing_docs)]

/// Defines methods that forward to those of the same name of `self.inner`, which is a `$target`. Each needs a doc comment, to
/// which the link to the async method is added. The first word says how:
///
/// | word     | the async type's method                  | this method                        |
/// |----------|------------------------------------------|------------------------------------|
/// | `wait`   | is async, without timers or tasks        | waits for its result               |
/// | `timed`  | is async, with timers or tasks           | the same; the future must be `Send` |
/// | `open`   | as `timed`, and returns an async type    | waits, and wraps the result        |
/// | `wrap`   | returns an async type                    | wraps the result                   |
/// | `direct` | returns at once                          | returns its result                 |
macro_rules! forward {
    ($target:path; $(
        #[doc = $summary:literal] $(#[$attribute:meta])*
        $how:ident fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;
    )*) => {$(
        #[doc = $summary]
        $(#[$attribute])*
        #[doc = ""]
        #[doc = concat!(" See also the async type's [`", stringify!($name), "`](", stringify!($target), "::", stringify!($name), ").")]
        pub fn $name(&self, $($argument: $type),*) $(-> $result)? {
            forward!(@$how self.runtime, self.inner.$name($($argument),*))
        }
    )*};
    (@wait $runtime:expr, $call:expr) => { $runtime.wait_may_run_replica($call) };
    (@timed $runtime:expr, $call:expr) => { $runtime.call_with_timers($call) };
    (@open $runtime:expr, $call:expr) => { $runtime.call_with_timers($call).map(|inner| $runtime.wrap_as_blocking(inner)) };
    (@wrap $runtime:expr, $call:expr) => { $runtime.wrap_as_blocking($call) };
    (@direct $runtime:expr, $call:expr) => { $call };
}

/// Defines the blocking form of an async type. It keeps the runtime, and so the map, open.
macro_rules! wrapper {
    ($(#[$attribute:meta])* $name:ident $(<$($parameter:ident),*>)? ($inner:ty)) => {
        $(#[$attribute])*
        #[derive(Debug)]
        pub struct $name $(<$($parameter),*>)? {
            pub(super) inner: $inner,
            pub(super) runtime: $crate::blocking::runtime::BlockingRuntime,
        }

        impl $(<$($parameter),*>)? $crate::blocking::runtime::BlockingWrapper<$inner> for $name $(<$($parameter),*>)? {
            fn new(inner: $inner, runtime: $crate::blocking::runtime::BlockingRuntime) -> Self {
                Self { inner, runtime }
            }
        }
    };
}

mod bulk;
mod executor;
mod lease;
mod local;
mod map;
mod node;
mod open;
mod reads;
mod runtime;
mod transact;
#[cfg(feature = "json")]
mod typed;

pub use self::lease::{Election, Lease, Lock, Registration};
pub use self::local::local_cluster;
pub use self::map::Map;
pub use self::node::{ClusterChanges, Node};
pub use self::reads::{Mirror, Pairs, Snapshot, Watch};
pub use self::transact::Attempt;
#[cfg(feature = "json")]
pub use self::typed::{TypedAttempt, TypedMap, TypedMirror, TypedPairs, TypedSnapshot, TypedWatch};
