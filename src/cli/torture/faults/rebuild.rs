//! The `wipe` and `replace` faults: a member loses its data directory or its machine, restarts empty, is rebuilt from the others,
//! and becomes a voter again. No other member loses data until then.

use std::fs;
use std::io;
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, MemberRole, Members};
use tokio::time::{Instant, sleep};

use super::{Faults, Step};
use crate::cli::torture::catalogue::{Kind, Sort};
use crate::cli::torture::plan::Act;
use crate::cli::torture::stats::Problem;

/// The interval of checks whether the member is a voter again.
const LOOK: Duration = Duration::from_millis(250);
/// The deadline of a `members` request.
const ASKED: Duration = Duration::from_secs(2);
/// The timeout of a rebuild. It includes the ten seconds that the cluster waits for the lost data directory to return.
const FILLED_MAX: Duration = Duration::from_secs(60);

/// A member that restarted with an empty data directory.
#[derive(Clone, Debug)]
pub(super) struct Refill {
    node: u64,
    sort: Sort,
    since: Instant,
    /// The membership before the loss.
    before: Members,
}

impl Refill {
    /// Whether a new incarnation of this node is a voter, and no membership change is in progress.
    fn is_done(&self, now: &Members) -> bool {
        let disk = |members: &Members| members.get(self.node).and_then(|member| member.disk);
        let all_vote = now.members.iter().all(|member| member.role == MemberRole::Voter);
        all_vote
            && now.voters() == self.before.voters()
            && disk(now).is_some()
            && disk(now) != disk(&self.before)
    }
}

pub(super) fn all_vote(members: &Members) -> bool {
    members.members.iter().all(|member| member.role == MemberRole::Voter && member.disk.is_some())
}

impl Faults<'_> {
    /// Whether the cluster can lose a member: all members are voters, and none is joining or leaving.
    pub(super) async fn may_lose(&self, sort: Sort, leader: Option<u64>) -> bool {
        sort.hits(leader) && self.members().await.is_some_and(|members| all_vote(&members))
    }

    /// Deletes a member's data directory, moves it to a new address for `replace`, and restarts it empty.
    ///
    /// # Errors
    /// The node could not be killed, emptied or started.
    pub(super) async fn begin_loss(&mut self, act: Act, leader: Option<u64>) -> Result<(), Problem> {
        let (sort, victim) = (act.sort, act.victims(leader).first().copied());
        let (Some(node), Some(before)) = (victim, self.members().await) else {
            self.active.remove(&sort.kind());
            return Ok(());
        };
        self.kill(&[node]).await?;
        let dir = self.nodes.directory(node);
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(format!("cannot empty {}: {error}", dir.display()));
            }
            Ok(()) | Err(_) => {}
        }
        self.nodes.renew_machine(node);
        if sort.kind() == Kind::Replace {
            self.nodes.move_away(node).map_err(|error| format!("cannot replace node {node}: {error}"))?;
        }
        let told = self.network.begin_anew(self.nodes, node).await;
        told.map_err(|error| format!("cannot tell node {node} where the others are: {error}"))?;
        self.start(&[node])?;
        self.refill = Some(Refill { node, sort, since: Instant::now(), before });
        self.plan(Instant::now() + LOOK, Step::SeeFilled);
        Ok(())
    }

    /// Counts the fault if the rebuilt member is a voter again, or else schedules another check.
    ///
    /// # Errors
    /// Never fails: `await_filled` enforces the timeout.
    pub(super) async fn see_filled(&mut self) -> Result<(), Problem> {
        let Some(refill) = self.refill.clone() else { return Ok(()) };
        let Refill { node, sort, since, .. } = refill;
        if self.members().await.is_some_and(|members| refill.is_done(&members)) {
            self.shared
                .print_event(&format!("node {node} votes again after {} ms", since.elapsed().as_millis()));
            self.refill = None;
            self.active.remove(&sort.kind());
            self.took_hold(sort);
        } else {
            self.plan(Instant::now() + LOOK, Step::SeeFilled);
        }
        Ok(())
    }

    /// Waits until the rebuilt member is a voter again, which must happen once all other faults are healed.
    ///
    /// # Errors
    /// The member is not a voter in time, or a node exited unexpectedly.
    pub(super) async fn await_filled(&mut self) -> Result<(), Problem> {
        let until = Instant::now() + FILLED_MAX;
        while let Some(Refill { node, .. }) = self.refill {
            if Instant::now() > until {
                return Err(format!(
                    "node {node} lost its data directory, and is still not a voter {FILLED_MAX:?} after healing"
                ));
            }
            sleep(LOOK).await;
            self.look()?;
            self.see_filled().await?;
        }
        Ok(())
    }

    /// The membership according to the leader.
    pub(super) async fn members(&self) -> Option<Members> {
        let clerk = Clerk::connect(&self.nodes.addresses(), &ConnectOptions::default()).ok()?;
        clerk.with_deadline(ASKED).members().await.ok()
    }
}
