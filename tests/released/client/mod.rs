//! The programs that use a map through the library of either build. The suite `upgrades` runs them in its own process, and
//! `tests/released/build` compiles them against the last release, without the support crate.

mod features;
mod load;
pub(crate) mod worker;
