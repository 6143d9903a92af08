//! What each release stored, opened by this build.

mod asker;
mod checks;
mod v0_1;

use super::{cluster, fixtures};
