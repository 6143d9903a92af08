//! What a member tells those who follow its map: the changes at once where there are some, else when they come.

use super::followers::Parked;
use super::reads::PAGE_COST;
use super::{Asker, Host, Replica};
use crate::config::TICK;
use crate::kv::{Follow, Followed, PAGE_BYTES, Through};
use crate::raft::RoleKind;
use crate::wire::client::{Answer, Refusal, Response};

/// The longest that a question waits for a change.
const WAIT_MS_MAX: u32 = 10_000;
/// The longest that it waits for this member to catch up: a follower hears of a commit some ticks late.
const CATCH_UP_MS: u32 = 200;
/// Entries of history that cost as much to look through as a value to read.
const LOOKED_THROUGH: u64 = 128;

impl Replica {
    /// Answers, or lets the question wait where there is nothing to tell. Returns what that has cost.
    pub(super) fn follow(&mut self, asker: Asker, follow: Box<Follow>, host: &mut impl Host) -> usize {
        self.history.allow(self.config.history_bytes);
        if follow.through != Through::Nothing && self.leader_may_know_more(follow.after) {
            tell(asker, Err(self.not_leader()), host);
            return 1;
        }
        let followed = self.map.follow(&self.history, &follow);
        let cost = cost(&followed);
        match follow.wait_ms > 0 && followed == Followed::nothing(follow.after..followed.index) {
            true => self.park(asker, follow, WAIT_MS_MAX, host),
            false => tell(asker, Ok(followed), host),
        }
        cost
    }

    /// A follower that was restarted, or sent a snapshot, tells of no gap that its leader may not have.
    fn leader_may_know_more(&self, after: u64) -> bool {
        self.soft.role != RoleKind::Leader && after < self.history.since()
    }

    /// The asker knows more than this member has applied so far.
    pub(super) fn follow_later(&mut self, asker: Asker, follow: Box<Follow>, host: &mut impl Host) {
        self.park(asker, follow, CATCH_UP_MS, host);
    }

    fn park(&mut self, asker: Asker, follow: Box<Follow>, wait_ms_max: u32, host: &mut impl Host) {
        let ticks = follow.wait_ms.min(wait_ms_max) / TICK.as_millis() as u32;
        if !self.followers.park(asker, follow, ticks) {
            tell(asker, Err(Refusal::Busy), host);
        }
    }

    /// Answers a question that has waited. Returns what that has cost.
    pub(super) fn answer_woken(&mut self, parked: Parked, host: &mut impl Host) -> usize {
        let Parked { asker, mut follow, quiet_until } = parked;
        if self.map.applied().index.0 < follow.after || self.leader_may_know_more(quiet_until) {
            tell(asker, Err(self.not_leader()), host);
            return 1;
        }
        let asked_after = std::mem::replace(&mut follow.after, quiet_until);
        let mut followed = self.map.follow(&self.history, &follow);
        let cost = cost(&followed);
        if followed.after == quiet_until {
            followed.after = asked_after;
        }
        tell(asker, Ok(followed), host);
        cost
    }

    /// Nobody waits here any longer: this member is cut off, or stops.
    pub(super) fn refuse_followers(&mut self, refusal: &Refusal, host: &mut impl Host) {
        self.followers.wake_all(self.map.applied().index.0);
        while let Some(parked) = self.followers.next_woken() {
            tell(parked.asker, Err(refusal.clone()), host);
        }
    }
}

fn tell(Asker { client, id }: Asker, followed: Result<Followed, Refusal>, host: &mut impl Host) {
    host.reply(client, Response { id, body: followed.map(|followed| Answer::Followed(Box::new(followed))) });
}

/// In reads of a value.
fn cost(followed: &Followed) -> usize {
    let looked = (followed.index - followed.after) / LOOKED_THROUGH;
    let bytes: usize =
        followed.changes.iter().flat_map(|change| &change.value).map(|value| value.len()).sum();
    let page = if followed.page.is_some() { PAGE_COST } else { 0 };
    1 + looked as usize + followed.changes.len() + bytes * PAGE_COST / PAGE_BYTES as usize + page
}
