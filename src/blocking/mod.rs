//! The map for programs without async. Start with [`Map`].
//!
//! Each type here wraps an async type of this crate. A call blocks its thread until the async method has finished, and
//! fails with that method's errors. Between calls, a background thread renews leases and keeps watches and mirrors up
//! to date.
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

// A method that waits for a future is `#[inline]`, so that the future is compiled only for programs that call it.

#![deny(missing_docs)]

/// Defines blocking methods that forward to the methods of the same name on `self.inner`, whose type is `$target`.
///
/// Each method needs a doc comment, to which the macro adds a link to the async method. The word before `fn` selects
/// how the call is forwarded:
///
/// | word     | the async type's method                      | the blocking method                             |
/// |----------|----------------------------------------------|-------------------------------------------------|
/// | `wait`   | is async, and uses no timers or tasks        | waits for the result                            |
/// | `timed`  | is async, and uses timers or tasks           | waits for the result; the future must be `Send` |
/// | `open`   | is like `timed`, and returns an async type   | waits, and wraps the result in a blocking type  |
/// | `wrap`   | returns an async type at once                | wraps the result in a blocking type             |
/// | `direct` | returns a plain value at once                | returns the result unchanged                    |
///
/// For example, `wait fn len() -> Result<u64>;` becomes:
///
/// ```text
/// pub fn len(&self) -> Result<u64> {
///     self.runtime.wait_may_run_replica(self.inner.len())
/// }
/// ```
macro_rules! forward {
    ($target:path; $(
        #[doc = $summary:literal] $(#[$attribute:meta])*
        $how:ident fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;
    )*) => {$(
        #[doc = $summary]
        $(#[$attribute])*
        #[doc = ""]
        #[doc = concat!(" See also the async type's [`", stringify!($name), "`](", stringify!($target), "::", stringify!($name), ").")]
        #[inline]
        pub fn $name(&self, $($argument: $type),*) $(-> $result)? {
            forward!(@$how self.runtime, self.inner.$name($($argument),*))
        }
    )*};

    // The rules below generate the body of a method, one rule for each word of the table.
    (@wait $runtime:expr, $call:expr) => { $runtime.wait_may_run_replica($call) };
    (@timed $runtime:expr, $call:expr) => { $runtime.wait_with_timers_may_run_replica($call) };
    (@open $runtime:expr, $call:expr) => {
        $runtime.wait_with_timers_may_run_replica($call).map(|inner| $runtime.wrap_as_blocking(inner))
    };
    (@wrap $runtime:expr, $call:expr) => { $runtime.wrap_as_blocking($call) };
    (@direct $runtime:expr, $call:expr) => { $call };
}

/// Defines the blocking form of an async type: a struct with the async value in `inner`, and the map's
/// `BlockingRuntime` in `runtime`. The runtime waits for the futures of `inner`, and keeps the map open for as long as
/// the struct exists.
///
/// For example, `wrapper! { Watch(crate::Watch) }` defines a blocking `Watch` whose `inner` is the async `Watch`.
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

// rustdoc lists the methods of `Map` in the order of these modules. The blank lines keep rustfmt from sorting them.
mod open;

mod map;

mod queue;

mod executor;
mod lease;
mod local;
mod node;
mod reads;
mod runtime;
mod transact;
#[cfg(feature = "json")]
mod typed;

pub use self::lease::{Election, Lease, Lock, Registration};
pub use self::local::local_cluster;
pub use self::map::Map;
pub use self::node::{ClusterChanges, Node};
pub use self::queue::{FailedJob, Job, Queue};
pub use self::reads::{Mirror, Pairs, Snapshot, Watch};
pub use self::transact::Attempt;
#[cfg(feature = "json")]
pub use self::typed::{TypedAttempt, TypedMap, TypedMirror, TypedPairs, TypedSnapshot, TypedWatch};
