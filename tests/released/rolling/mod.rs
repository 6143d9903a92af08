//! Rolling upgrades from each release.

mod v0_1;

use super::{client, cluster, fixtures};
