//! The files of each release, opened by this build.

#[allow(dead_code, reason = "the suite `upgrades` uses the rest")]
mod asker;
mod checks;
mod growth;
mod v0_1;
mod v0_2;
mod v0_3;

use super::{fixtures, operate};
