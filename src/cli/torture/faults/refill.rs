//! A member's disk is lost, or its machine for good: an empty one takes its place, the others fill it, and it
//! votes again. Until then nobody else loses anything.

use std::fs;
use std::io;
use std::time::Duration;

use raftmap::{Clerk, ConnectOptions, MemberRole, Members};
use tokio::time::{Instant, sleep};

use super::{Faults, Step};
use crate::cli::torture::catalogue::{Kind, Sort};
use crate::cli::torture::plan::Act;
use crate::cli::torture::tally::Problem;

/// How often it is looked whether a member votes again.
const LOOK: Duration = Duration::from_millis(250);
/// Time for the leader to say who the members are.
const ASKED: Duration = Duration::from_secs(2);
/// A lost disk is given ten seconds to come back; then another one is filled.
const FILLED_MAX: Duration = Duration::from_secs(60);

/// A member that began anew with an empty disk.
#[derive(Clone, Debug)]
pub(super) struct Refill {
    node: u64,
    sort: Sort,
    since: Instant,
    /// The members as they were.
    before: Members,
}

impl Refill {
    /// Whether another disk of this node votes, and no change is under way.
    fn is_done(&self, now: &Members) -> bool {
        let disk = |members: &Members| members.get(self.node).and_then(|member| member.disk);
        let all_vote = now.members.iter().all(|member| member.role == MemberRole::Voter);
        all_vote
            && now.voters() == self.before.voters()
            && disk(now).is_some()
            && disk(now) != disk(&self.before)
    }
}

impl Faults<'_> {
    /// Whether the others can do without one: everybody votes, and nobody is on the way in or out.
    pub(super) async fn may_lose(&self, sort: Sort, leader: Option<u64>) -> bool {
        let all_vote = |members: &Members| {
            members.members.iter().all(|member| member.role == MemberRole::Voter && member.disk.is_some())
        };
        sort.hits(leader) && self.members().await.is_some_and(|members| all_vote(&members))
    }

    /// Takes a member's disk away, or its machine, and starts it with an empty one.
    ///
    /// # Errors
    /// It could not be killed, emptied or started, in words.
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

    /// Looks whether the one that lost its disk votes again.
    ///
    /// # Errors
    /// It does not within its time, in words.
    pub(super) async fn see_filled(&mut self) -> Result<(), Problem> {
        let Some(refill) = self.refill.clone() else { return Ok(()) };
        let Refill { node, sort, since, .. } = refill;
        if self.members().await.is_some_and(|members| refill.is_done(&members)) {
            self.shared
                .screen
                .tell(&format!("node {node} votes again after {} ms", since.elapsed().as_millis()));
            self.refill = None;
            self.active.remove(&sort.kind());
            self.took_hold(sort);
        } else {
            self.plan(Instant::now() + LOOK, Step::SeeFilled);
        }
        Ok(())
    }

    /// With everything else healed it comes to that.
    ///
    /// # Errors
    /// It did not, in words.
    pub(super) async fn await_filled(&mut self) -> Result<(), Problem> {
        let until = Instant::now() + FILLED_MAX;
        while let Some(Refill { node, .. }) = self.refill {
            if Instant::now() > until {
                return Err(format!(
                    "node {node} lost its disk, and has no vote {FILLED_MAX:?} after all is healed"
                ));
            }
            sleep(LOOK).await;
            self.look()?;
            self.see_filled().await?;
        }
        Ok(())
    }

    /// As the leader knows them.
    async fn members(&self) -> Option<Members> {
        let clerk = Clerk::connect(&self.nodes.addresses(), &ConnectOptions::default()).ok()?;
        clerk.with_deadline(ASKED).members().await.ok()
    }
}
