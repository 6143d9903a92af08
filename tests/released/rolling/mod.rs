//! Rolling upgrades from each release.

mod tables;
mod upgrade;
mod v0_7;

use super::{client, fixtures, operate, release};
