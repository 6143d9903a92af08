//! Rolling upgrades from each release.

mod release;
mod upgrade;
mod v0_1;
mod v0_2;

use super::{client, cluster, fixtures};
