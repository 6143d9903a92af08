//! Comes into a cluster, and notices that this node is out of it.
//!
//! A node whose disk its newest roster does not name asks the leader to be let in, once a second. So does one
//! that has heard no leader for a while, for whoever is dropped never sees the roster that drops it, and one
//! that has moved, so that the roster has its new address. What waiting does not mend ends the node. It all goes
//! through the node's own clerk, which finds whoever leads.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmap_storage::types::{DiskId, NodeId};
use tokio::sync::watch;

use super::arrivals::{Gauge, Progress};
use super::fault::Fault;
use super::local::LocalClients;
use super::options::NodeOptions;
use super::shared::{Shared, lock};
use crate::clerk::Clerk;
use crate::raft::Seat;
use crate::raft::roster::GONE;
use crate::wire::client::{Answer, Ask};
use crate::wire::hello::DiskMark;
use crate::wire::members::{Joiner, MemberRole, Members, Seeks, Wish, WishError};

/// Between two looks at how this node stands.
const PAUSE: Duration = Duration::from_secs(1);
/// Looks without a leader after which a member asks whether it still is one.
const LEADERLESS: u32 = 5;
/// Looks between two such questions where the rosters here name no disks: others may know of one that does.
const NAMELESS: u32 = 10;
/// How long one question may take.
const PATIENCE: Duration = Duration::from_secs(3);
/// Between two lines about something that goes on.
const AGAIN: Duration = Duration::from_secs(10);

const NOBODY_LETS_IN: &str = "has no vote, and finds no leader to let it in: start the other members; where a majority \
    of the disks is lost for good, see raftmap restore --help";

/// A node on its way into a cluster.
pub(super) struct Joining {
    /// What it asks for.
    pub(super) joiner: Joiner,
    /// Its log is empty, and it founds no cluster.
    pub(super) is_new: bool,
    /// Where its log is.
    pub(super) dir: PathBuf,
    /// The way to its own replica, which knows the newest roster here.
    pub(super) here: LocalClients,
    /// The way to whoever leads.
    pub(super) clerk: Clerk,
    pub(super) shared: Arc<Shared>,
    /// How much of a snapshot has come.
    pub(super) progress: Gauge,
    /// What is left to do once this node is what it asked to be.
    pub(super) settled: Box<dyn Fn() + Send + Sync>,
}

/// What a node asks for that has these options and this disk.
pub(super) fn joiner(options: &NodeOptions, disk: DiskId) -> Joiner {
    Joiner {
        seat: Seat { id: NodeId(options.config.id), disk },
        speaks: u16::try_from(options.speaks).unwrap_or(u16::MAX),
        address: options.address(),
        seeks: options.seeks,
        origin: None,
    }
}

/// What is said, each thing once.
#[derive(Default)]
struct Story {
    latest: Option<(Topic, String, Instant)>,
    /// Where `status` finds what stands in the way now, said or not.
    shared: Arc<Shared>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topic {
    Begins,
    Waits,
    Trouble,
    Fills,
    Ends,
}

/// How a node stands in the roster that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    /// Its disk has no seat.
    Outside,
    /// It has one, and no vote yet.
    Copy,
    Votes,
}

impl Joining {
    /// Goes on until the node has `ended`.
    pub(super) async fn run(self, mut ended: watch::Receiver<bool>) {
        tokio::select! {
            _ended = ended.wait_for(|ended| *ended) => {}
            () = self.tend() => {}
        }
    }

    async fn tend(mut self) {
        let asked = self.joiner.seeks;
        let mut story = Story { latest: None, shared: self.shared.clone() };
        let (mut leaderless, mut comes_in, mut settled) = (0, false, false);
        for look in 1_u32.. {
            // Whoever is started to join does not keep anybody waiting.
            tokio::time::sleep(if look == 1 && self.is_new { PAUSE / 10 } else { PAUSE }).await;
            let Ok(Answer::Members(here)) = self.here.ask(Ask::Members).await else { continue };
            leaderless = if here.leader.is_some() { 0 } else { leaderless + 1 };
            let standing = self.standing(&here);
            if standing == Standing::Outside {
                self.meet_callers();
            }
            if standing == Standing::Outside && !comes_in {
                comes_in = self.begins(&mut story).await;
                if !comes_in {
                    if leaderless >= NAMELESS {
                        story.tell(Topic::Trouble, format!("node {} {NOBODY_LETS_IN}", self.id()));
                    }
                    continue;
                }
            }
            // One without a vote may have been started with another wish than the roster has.
            let is_due = (here.level <= 1 || standing == Standing::Copy) && look.is_multiple_of(NAMELESS);
            if standing == Standing::Outside || leaderless >= LEADERLESS || self.has_moved(&here) || is_due {
                self.ask(&here, &mut story).await;
            }
            if standing != Standing::Outside {
                story.show(None);
            }
            match standing {
                Standing::Outside | Standing::Copy => self.tell_progress(&mut story),
                Standing::Votes => {
                    if std::mem::take(&mut comes_in) {
                        self.tell_end(asked, &mut story).await;
                    }
                }
            }
            let wanted = if self.joiner.seeks == Seeks::Copy { Standing::Copy } else { Standing::Votes };
            if standing >= wanted && !std::mem::replace(&mut settled, true) {
                (self.settled)();
            }
        }
    }

    /// Its start line may name nobody, or only members that have left.
    fn meet_callers(&self) {
        let callers: Vec<_> = lock(&self.shared.members).values().map(|caller| caller.address).collect();
        callers.into_iter().for_each(|address| self.clerk.meet(&address.into()));
    }

    fn id(&self) -> u64 {
        self.joiner.seat.id.0
    }

    fn standing(&self, here: &Members) -> Standing {
        let is_ours = |disk: DiskId| disk == self.joiner.seat.disk;
        match here.get(self.id()).filter(|own| own.disk.is_none_or(is_ours)).map(|own| own.role) {
            None => Standing::Outside,
            Some(MemberRole::Voter | MemberRole::Leaving) => Standing::Votes,
            Some(MemberRole::Learner | MemberRole::Joining) => Standing::Copy,
        }
    }

    /// Whether others look for this node where it is not.
    fn has_moved(&self, here: &Members) -> bool {
        let callable = |address: SocketAddr| !address.ip().is_unspecified() && address.port() > 0;
        let own = &self.joiner.address;
        here.level > 1
            && own.socket().is_none_or(callable)
            && here.get(self.id()).is_some_and(|member| member.address.as_ref() != Some(own))
    }

    /// Says whose place it takes. False: nobody leads who could tell, or it has founded the cluster with the
    /// others meanwhile.
    async fn begins(&mut self, story: &mut Story) -> bool {
        let Ok(members) = self.clerk.with_deadline(PATIENCE).members().await else { return false };
        let Ok(Answer::Members(here)) = self.here.ask(Ask::Members).await else { return false };
        if self.standing(&here) != Standing::Outside {
            return false;
        }
        // Its id has had its vote, so that exchange is over: whoever has the other id now came later.
        if has_vote(&members, self.id())
            && let Seeks::Vote { instead_of } = &mut self.joiner.seeks
        {
            *instead_of = None;
        }
        story.tell(Topic::Begins, format!("node {} {}", self.id(), whose_place(&members, self.id())));
        true
    }

    async fn ask(&self, here: &Members, story: &mut Story) {
        let origin = (!here.members.is_empty()).then_some(here.origin);
        let joiner = Joiner { origin, ..self.joiner.clone() };
        let Ok(Some(error)) = self.clerk.with_deadline(PATIENCE).wish_once(Wish::Join(joiner)).await else {
            return;
        };
        let (id, dir) = (self.id(), self.dir.display());
        let over = match &error {
            WishError::NotLeader { .. } => return,
            WishError::Older { ids } if ids.is_empty() => return,
            WishError::UnderWay { waits_for } => {
                return story
                    .tell(Topic::Waits, format!("node {id} is not let in yet: waiting for {waits_for}"));
            }
            // Such a log does not say whose it is.
            WishError::Retired { .. } if here.level <= 1 => format!(
                "this directory is another cluster's, or was replaced: to have node {id} filled, give it an empty one in place of {dir}"
            ),
            WishError::Retired { disk } => format!(
                "disk {} of node {id} was replaced, and what is on it counts no more; to use this machine again, start it with {dir} \
                 empty, and with --join",
                DiskMark::of(*disk)
            ),
            WishError::Closed { .. } => format!(
                "node {id} was removed by hand; if it shall come back: raftmap member allow {id}, then start it with {dir} empty, and with --join"
            ),
            WishError::Foreign => format!(
                "{dir} belongs to another cluster than the nodes at the addresses that this one was given, and nothing was touched: one of the \
                 two is wrong, or that cluster was restored meanwhile, and this directory is to be emptied"
            ),
            // One that runs is heard several times a second.
            WishError::Taken { heard_ms, .. } if *heard_ms > 1_000 => {
                let words = format!(
                    "node {id} is let in once its old disk has been silent for 20 of the longest election timeouts: 10 s by default"
                );
                return story.tell(Topic::Waits, words);
            }
            WishError::NoMajority { .. }
            | WishError::LastVoter
            | WishError::Older { .. }
            | WishError::Taken { .. }
            | WishError::Refused(_) => {
                return story.tell(Topic::Trouble, format!("node {id} is not let in yet: {error}"));
            }
        };
        self.shared.stop_for(Fault::Log(over));
    }

    fn tell_progress(&self, story: &mut Story) {
        if let Some(Progress { here, of }) = self.progress.read() {
            let (here, of) = (here >> 20, of.div_ceil(1 << 20));
            story.tell(Topic::Fills, format!("node {} is being filled: {here} of {of} MiB", self.id()));
        }
    }

    async fn tell_end(&self, asked: Seeks, story: &mut Story) {
        let members = self.clerk.with_deadline(PATIENCE).members().await.unwrap_or_default();
        let tolerates = members.tolerates.map_or_else(String::new, |tolerates| {
            format!("; of {} voters {tolerates} may fail", members.voters())
        });
        story.tell(Topic::Ends, format!("node {} votes{tolerates}", self.id()));
        if let Seeks::Vote { instead_of: Some(NodeId(other)) } = asked
            && other != self.id()
            && has_vote(&members, other)
        {
            tracing::info!("node {other} stays: --instead-of counts only where a node comes in as one more");
        }
    }
}

fn has_vote(members: &Members, id: u64) -> bool {
    members.get(id).is_some_and(|member| member.role == MemberRole::Voter)
}

/// What a node with a new disk finds in a cluster that exists.
fn whose_place(members: &Members, id: u64) -> String {
    let before = members.get(id).and_then(|member| Some((member.disk?, member.heard_ms)));
    match before.filter(|(disk, _)| *disk != GONE) {
        Some((disk, heard_ms)) => {
            let silent = heard_ms.map_or_else(String::new, |ms| format!(", silent for {} s", ms / 1_000));
            format!(
                "has an empty directory and its cluster has a log: it takes the place of disk {}{silent}",
                DiskMark::of(disk)
            )
        }
        None => "joins a cluster that exists".into(),
    }
}

impl Story {
    fn show(&self, waits_for: Option<String>) {
        lock(&self.shared.about).waits_for = waits_for;
    }

    fn tell(&mut self, topic: Topic, words: String) {
        self.show(matches!(topic, Topic::Waits | Topic::Trouble).then(|| words.clone()));
        let now = Instant::now();
        let known = |(said, before, at): &(Topic, String, Instant)| {
            *said == topic && (*before == words || now.duration_since(*at) < AGAIN)
        };
        if self.latest.as_ref().is_some_and(known) {
            return;
        }
        match topic {
            Topic::Trouble => tracing::warn!("{words}"),
            Topic::Begins | Topic::Waits | Topic::Fills | Topic::Ends => tracing::info!("{words}"),
        }
        self.latest = Some((topic, words, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::members::MemberStatus;

    #[test]
    fn a_new_disk_is_told_whose_place_it_takes() {
        let check = |disk, heard_ms, words: &str| {
            let member = MemberStatus { id: 3, disk, heard_ms, ..MemberStatus::default() };
            let members = Members { members: vec![member], ..Members::default() };
            let said = whose_place(&members, 3);
            assert!(said.ends_with(words), "{said}");
        };
        let disk = Some(DiskId([0xd3; 16]));
        check(disk, Some(41_234), "it takes the place of disk d3d3d3d3, silent for 41 s");
        check(disk, None, "it takes the place of disk d3d3d3d3");
        check(Some(GONE), None, "joins a cluster that exists");
        check(None, None, "joins a cluster that exists");
        assert_eq!(whose_place(&Members::default(), 3), "joins a cluster that exists");
    }

    #[test]
    fn what_goes_on_is_told_now_and_then() {
        let mut story = Story::default();
        let told = |story: &Story| story.latest.as_ref().map(|(_, words, _)| words.clone());
        story.tell(Topic::Fills, "1 MiB".into());
        story.tell(Topic::Fills, "2 MiB".into());
        assert_eq!(told(&story).as_deref(), Some("1 MiB"));
        story.tell(Topic::Trouble, "no majority".into());
        assert_eq!(told(&story).as_deref(), Some("no majority"));
    }
}
