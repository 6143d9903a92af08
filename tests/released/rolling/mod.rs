//! Rolling upgrades from each release.

mod endless_merge;
mod growth;
mod short_ticks;
mod tables;
mod upgrade;
mod v0_1;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;
mod v0_6;
mod v0_7;

use super::{client, fixtures, operate, release};
