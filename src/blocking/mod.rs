//! The map for programs without async. Each call blocks its thread, and otherwise works and fails like the async call that it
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

/// Defines methods that forward to those of the same name of `self.inner`, which is a `$target`. The first word says how:
///
/// | word     | the async type's method                  | this method                        |
/// |----------|------------------------------------------|------------------------------------|
/// | `wait`   | is async                                 | waits for its result               |
/// | `open`   | is async, and returns an async type      | waits, and wraps the result        |
/// | `wrap`   | returns an async type                    | wraps the result                   |
/// | `direct` | returns at once                          | returns its result                 |
macro_rules! forward {
    ($target:path; $($how:ident fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        #[doc = concat!("As [`", stringify!($name), "`](", stringify!($target), "::", stringify!($name), ").")]
        pub fn $name(&self, $($argument: $type),*) $(-> $result)? {
            forward!(@$how self.runtime, self.inner.$name($($argument),*))
        }
    )*};
    (@wait $runtime:expr, $call:expr) => { $runtime.wait($call) };
    (@open $runtime:expr, $call:expr) => { $runtime.wait($call).map(|inner| $runtime.wrap(inner)) };
    (@wrap $runtime:expr, $call:expr) => { $runtime.wrap($call) };
    (@direct $runtime:expr, $call:expr) => { $call };
}

/// Defines the blocking form of an async type. It keeps the runtime, and so the map, open.
macro_rules! wrapper {
    ($(#[$attribute:meta])* $name:ident $(<$($parameter:ident),*>)? ($inner:ty)) => {
        $(#[$attribute])*
        #[derive(Debug)]
        pub struct $name $(<$($parameter),*>)? {
            inner: $inner,
            runtime: $crate::blocking::runtime::Runtime,
        }

        impl $(<$($parameter),*>)? $crate::blocking::runtime::Wraps<$inner> for $name $(<$($parameter),*>)? {
            fn new(inner: $inner, runtime: $crate::blocking::runtime::Runtime) -> Self {
                Self { inner, runtime }
            }
        }
    };
}

mod lease;
mod map;
mod reads;
mod runtime;
#[cfg(feature = "json")]
mod typed;

pub use self::lease::{Election, Lease, Lock, Registration};
pub use self::map::{Attempt, Map};
pub use self::reads::{Mirror, Pairs, Snapshot, Watch};
#[cfg(feature = "json")]
pub use self::typed::{TypedAttempt, TypedMap, TypedMirror, TypedPairs, TypedSnapshot};
