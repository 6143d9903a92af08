//! One program for each release, written against its public API. A release's program holds what the earlier ones do not.

mod v0_1;
mod v0_2;

use super::{cluster, fixtures};
