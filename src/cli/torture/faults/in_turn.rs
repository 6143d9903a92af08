//! One node killed after the other: who leads next is told, and nobody else is killed before the last one is
//! back and has caught up.

use std::time::Duration;

use tokio::time::Instant;

use super::{Faults, LOOK, Step};
use crate::cli::commands::status::leader;
use crate::cli::torture::catalogue::Kind;
use crate::cli::torture::tally::Problem;

/// A restarted node has to have caught up within this.
const BACK_MAX: Duration = Duration::from_secs(8);

/// A node that was killed in its turn.
#[derive(Debug)]
pub(super) struct Killed {
    node: u64,
    at: Instant,
    /// How long it stays down.
    down: Duration,
    /// It led, and nobody has been seen to lead since.
    leaderless: bool,
    started: Option<Instant>,
    /// What was committed when it came back.
    wanted: Option<u64>,
}

impl Faults<'_> {
    /// A node is gone, and is to stay so for a while.
    pub(super) fn see_off(&mut self, node: u64, led: bool, down: Duration) {
        self.shared.screen.tell(&format!("killed node {node}{}", if led { " (leader)" } else { "" }));
        let at = Instant::now();
        let killed = Killed { node, at, down, leaderless: led, started: None, wanted: None };
        self.plan(at + LOOK, Step::SeeBack(killed));
    }

    /// Starts it when its time has come, and lets others have their turn once it has what was committed when
    /// it came.
    ///
    /// # Errors
    /// It could not be started, or does not catch up, in words.
    pub(super) async fn see_back(&mut self, mut killed: Killed) -> Result<(), Problem> {
        let Killed { node, at, down, .. } = killed;
        if killed.started.is_none() && at.elapsed() >= down {
            self.start(&[node])?;
            killed.started = Some(Instant::now());
        }
        let statuses = self.nodes.statuses().await;
        let leader = leader(statuses.values());
        if let Some(leader) = leader.filter(|_| killed.leaderless) {
            let after = at.elapsed().as_millis();
            self.shared.screen.tell(&format!("node {} leads after {after} ms", leader.id));
            killed.leaderless = false;
        }
        if let Some(started) = killed.started {
            killed.wanted = killed.wanted.or(leader.map(|leader| leader.committed.0));
            let applied = statuses.get(&node).map(|status| status.applied.0);
            if killed.wanted.is_some() && applied >= killed.wanted {
                let (down, back) = ((started - at).as_millis(), started.elapsed().as_millis());
                let words =
                    format!("restarted node {node} after {down} ms; it has caught up {back} ms later");
                self.shared.screen.tell(&words);
                self.active.remove(&Kind::Kill);
                return Ok(());
            }
            if started.elapsed() > BACK_MAX {
                return Err(format!("node {node} did not catch up within {BACK_MAX:?} of its restart"));
            }
        }
        self.plan(Instant::now() + LOOK, Step::SeeBack(killed));
        Ok(())
    }
}
