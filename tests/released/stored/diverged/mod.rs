//! The [clusters whose members' logs differ](super::fixtures::diverged), opened by this build. Each serves all acknowledged writes, and takes
//! new ones.
//!
//! In a bare majority with the lagging member, nothing can be committed until that member has received a snapshot of the old version.

mod opening;
mod shape;

use self::opening::{Majority, open_each};
use super::fixtures::diverged::{Diverged, Tail};

/// These need the missing voter, a snapshot from before an uncommitted raise, old tables, and the end of a joint configuration. The
/// suite `upgrades` opens all clusters with each majority.
#[test]
fn the_old_leader_and_the_lagging_member_serve_everything() {
    let fixtures = [(1, Tail::Writes), (1, Tail::Raise { to: 6 }), (4, Tail::Writes), (7, Tail::Joint)];
    open_each(&fixtures.map(|(version, tail)| Diverged { version, tail }), Majority::LeaderAndLagging);
}
