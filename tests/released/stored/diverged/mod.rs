//! The [clusters whose members' logs differ](super::fixtures::diverged), opened by this build. Each serves all acknowledged writes, takes
//! new ones, and rises to the newest cluster version by itself.
//!
//! In a bare majority with the lagging member, nothing can be committed until that member has received a snapshot of the old version.

mod opening;
mod shape;

use self::opening::{Majority, open_each};

/// The suite `upgrades` opens the clusters with the other majorities.
#[test]
fn the_old_leader_and_the_lagging_member_serve_everything_and_rise() {
    open_each(1..=6, Majority::LeaderAndLagging);
}
