//! What each release stored, opened by this build.

mod asker;
mod checks;
mod steps;
mod v0_1;
mod v0_2;

use super::{cluster, fixtures};
