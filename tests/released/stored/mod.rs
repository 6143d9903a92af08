//! The files of each release, opened by this build.

mod checks;
mod diverged;
mod features;
mod growth;
mod migration;
mod opens;
mod private_maps;
#[allow(dead_code, reason = "the suite `upgrades` uses the rest")]
mod raw_client;
mod read_only;
mod shapes;
mod v0_1;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;
mod v0_6;
mod v0_7;
mod v0_8;
mod v0_9;

use super::{fixtures, operate};
