//! Evicts [disposable](crate::kv::disposable) pairs, so that a cache gives way to all other writes.
//!
//! An *eviction* searches one window of keys after the other, and proposes an entry for the victims of each. It ends when the
//! map has shrunk to its *target*, or when a whole *lap* of windows has had no victim. Three things begin one:
//!
//! | cause | target | what is spared |
//! |---|---|---|
//! | the map grows beyond 75 % of its quota | 70 % | the latest writes, and [`Rank::Added`] |
//! | the quota would refuse a write | space for that write, and a little more | nothing |
//! | the disks would refuse a write | two thirds of the map | nothing |
//!
//! The first keeps a healthy cache below the warning at 80 %. In the other cases the write gets `Busy`, and its client retries.
//!
//! A lap without a victim is remembered. What was stored since then bounds what an eviction can free, so a map that is full of
//! other data refuses writes without a search.

use std::time::Duration;

use raftmap_storage::types::{Index, Term};

use super::encode_proposal;
use crate::kv::{
    EvictionSearch, FootprintGrowth, Proposal, Rank, ReadResult, Request, SearchedWindow, StateMachine,
    WriteRef,
};
use crate::replica::disk::refusal::is_for_space;
use crate::replica::machine::{BackgroundJob, Replica, ReplicaEnvironment};
use crate::replica::tables::ChangeOutlook;
use crate::replica::tables::jobs::TableJob;
use crate::wire::client::Refusal;

/// The share of the quota beyond which an eviction begins by itself, and its target.
const MARK_PERCENT: u64 = 75;
const MARK_TARGET_PERCENT: u64 = 70;
/// The map is compared with the mark whenever it has grown by the quota divided by this number, a *step*. The writes of the
/// latest step are spared, so a small cache still works beside data that is beyond the mark by itself.
const STEP_DIVISOR: u64 = 50;
/// How long refusals stand after an eviction has failed. This is longer than a client's pause after `Busy`.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long a write waits for the disk space that an eviction frees, which takes a merge or a snapshot.
const DISK_PATIENCE: Duration = Duration::from_secs(5);

/// A state of the map.
#[derive(Clone, Copy, Debug)]
struct Moment {
    index: Index,
    /// [`StateMachine::disposable_bytes_stored`] for each rank.
    stored: [u64; Rank::ALL.len()],
}

impl Moment {
    fn of(map: &StateMachine) -> Self {
        Self { index: map.applied_index(), stored: Rank::ALL.map(|rank| map.disposable_bytes_stored(rank)) }
    }
}

/// The eviction that is under way.
#[derive(Debug)]
struct Eviction {
    rank: Rank,
    /// Pairs that were stored after this moment are spared, so the eviction has an end.
    through: Moment,
    /// The footprint at which the eviction ends.
    target: u64,
    /// Whether a write waits for the eviction.
    is_awaited: bool,
    /// Whether this eviction has searched all earlier windows of the lap, and has found nothing.
    is_lap_empty: bool,
}

/// What a leader remembers of evictions within one term.
#[derive(Debug, Default)]
pub(in crate::replica::machine) struct Evictor {
    term: Term,
    running: Option<Eviction>,
    /// The key after which the next window begins.
    after: Option<bytes::Bytes>,
    /// Whether a job is searching a window.
    is_searching: bool,
    /// The index and the time of the latest entry with victims.
    proposed: Option<(Index, Duration)>,
    /// The beginning of the present step, and the least footprint since then.
    step: Option<(Moment, u64)>,
    /// For each rank, a moment whose pairs are all gone.
    emptied: [Option<Moment>; Rank::ALL.len()],
    paused_until: Duration,
}

impl Evictor {
    pub(in crate::replica::machine) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns the most bytes that the pairs of `rank` which were stored until `through` can have.
    fn bytes_max(&self, rank: Rank, through: Moment) -> u64 {
        let Some(emptied) = self.emptied[rank as usize] else { return u64::MAX };
        through.stored[rank as usize].saturating_sub(emptied.stored[rank as usize])
    }

    fn begin(&mut self, rank: Rank, through: Moment, target: u64, is_awaited: bool) {
        self.running =
            Some(Eviction { rank, through, target, is_awaited, is_lap_empty: self.after.is_none() });
    }

    /// Begins an eviction if the map has finished a step beyond the mark of the quota `limit`.
    #[inline]
    fn watch(&mut self, map: &StateMachine, limit: u64) {
        let used = map.footprint();
        let (began, least) = self.step.get_or_insert_with(|| (Moment::of(map), used));
        *least = used.min(*least);
        if used - *least <= limit / STEP_DIVISOR {
            return;
        }

        let through = *began;
        self.step = Some((Moment::of(map), used));
        let is_due = used > limit / 100 * MARK_PERCENT && !self.is_running();
        if is_due && self.bytes_max(Rank::Computed, through) > 0 && map.may_have_disposable_pairs() {
            self.begin(Rank::Computed, through, limit / 100 * MARK_TARGET_PERCENT, false);
        }
    }

    /// Evicts down to `target` for a write that lacks `lacking` bytes. Returns `false` if no eviction can free as much.
    fn begin_for_write(&mut self, map: &StateMachine, lacking: u64, target: u64) -> bool {
        let through = Moment::of(map);
        let mut bytes = 0_u64;
        for rank in Rank::ALL {
            bytes = bytes.saturating_add(self.bytes_max(rank, through));
            if bytes < lacking {
                continue;
            }
            if !self.running.as_ref().is_some_and(|eviction| eviction.is_awaited) {
                self.begin(rank, through, target, true);
            }
            return true;
        }
        false
    }

    fn next_search(&self) -> Option<EvictionSearch> {
        let Eviction { rank, through, .. } = self.running.as_ref()?;
        Some(EvictionSearch { after: self.after.clone(), rank: *rank, through: through.index.0 })
    }

    /// Moves on to the next window, and ends the eviction after a lap without a victim.
    fn pass(&mut self, window: &SearchedWindow) {
        let Some(eviction) = &mut self.running else { return };
        self.after.clone_from(&window.next_after);
        eviction.is_lap_empty &= window.victims.is_empty();

        if self.after.is_none() && std::mem::replace(&mut eviction.is_lap_empty, true) {
            self.emptied[eviction.rank as usize] = Some(eviction.through);
            self.running = None;
        }
    }

    fn fail(&mut self, now: Duration) {
        self.running = None;
        self.paused_until = now + PAUSE_AFTER_FAILURE;
    }
}

impl Replica {
    /// Forgets the evictions of an earlier term, and returns whether this node may evict now.
    #[inline]
    fn prepare_evictor(&mut self, now: Duration) -> bool {
        if self.evictor.term != self.soft_state.term || (self.evictor.is_running() && !self.is_leader()) {
            let is_searching = self.evictor.is_searching;
            self.evictor = Evictor { term: self.soft_state.term, is_searching, ..Evictor::default() };
        }
        self.is_leader() && now >= self.evictor.paused_until
    }

    /// Returns `Busy` if an eviction may make space for a write that the quota refuses, and otherwise `refusal`.
    #[cold]
    pub(super) fn evict_for_quota(
        &mut self,
        now: Duration,
        refusal: Refusal,
        write: WriteRef<'_>,
        measured: Option<FootprintGrowth>,
    ) -> Refusal {
        let Refusal::AtQuota { used, quota, .. } = refusal else { return refusal };
        if is_for_space(&refusal) || !self.prepare_evictor(now) || !self.map.may_have_disposable_pairs() {
            return refusal;
        }

        // The estimate of a write is several times too high.
        let growth = self.map.growth_of(&write.into()).ok().or(measured);
        let bytes = growth.map_or_else(|| write.operation.footprint_growth_bound(), |growth| growth.net);
        let Some(fitting) = quota.checked_sub(bytes) else { return refusal };

        let target = fitting.saturating_sub(quota / STEP_DIVISOR);
        let lacking = used.saturating_sub(fitting).max(1);
        if self.evictor.begin_for_write(&self.map, lacking, target) { Refusal::Busy } else { refusal }
    }

    /// Returns `Busy` if an eviction may end the lack of disk space that `refusal` reports, and otherwise `refusal`.
    pub(in crate::replica::machine) fn evict_for_disk(&mut self, now: Duration, refusal: Refusal) -> Refusal {
        if refusal == Refusal::Busy || !self.prepare_evictor(now) {
            return refusal;
        }

        let is_patient = self.evictor.proposed.is_some_and(|(_, at)| now < at + DISK_PATIENCE);
        // On a full disk, an entry may never be applied.
        let is_evicting = !self.awaits_eviction_entry()
            && self.map.may_have_disposable_pairs()
            && self.evictor.begin_for_write(&self.map, 1, self.map.footprint() / 3 * 2);
        if is_evicting || is_patient { Refusal::Busy } else { refusal }
    }

    /// Returns whether the latest entry with victims is in the log, but not applied yet.
    fn awaits_eviction_entry(&self) -> bool {
        let Some((index, _)) = self.evictor.proposed else { return false };
        self.map.applied_index() < index && index <= self.raft.last_index()
    }

    /// Returns whether the running eviction can go on without a new input.
    #[inline]
    pub(in crate::replica::machine) fn can_search_for_victims(&self) -> bool {
        self.evictor.is_running() && !self.evictor.is_searching && !self.awaits_eviction_entry()
    }

    /// Begins an eviction if one is due, and searches its next window. With tables, a job does that.
    #[inline]
    pub(in crate::replica::machine) fn advance_eviction(
        &mut self,
        now: Duration,
        effects: &mut impl ReplicaEnvironment,
    ) {
        if !self.prepare_evictor(now) {
            return;
        }
        if let Some(limit) = self.quota().limit
            && self.has_applied_current_term()
        {
            self.evictor.watch(&self.map, limit);
        }
        if !self.can_search_for_victims() {
            return;
        }

        let target = self.evictor.running.as_ref().map_or(0, |eviction| eviction.target);
        let bytes = self.map.footprint().saturating_sub(target);
        match self.evictor.next_search().filter(|_| bytes > 0) {
            None => self.evictor.running = None,
            Some(search) if self.map.has_tables() => {
                self.evictor.is_searching = true;
                let map = self.map.clone_allowing_blocking_reads().into();
                effects.start_job(BackgroundJob::Tables(TableJob::FindVictims { map, search, bytes }));
            }
            Some(search) => {
                let result = self.map.find_victims(&search, bytes);
                self.on_window_searched(now, &search, result, effects);
            }
        }
    }

    /// Proposes the removal of the victims that `search` has found.
    pub(in crate::replica::machine) fn on_window_searched(
        &mut self,
        now: Duration,
        search: &EvictionSearch,
        result: ReadResult<SearchedWindow>,
        effects: &mut impl ReplicaEnvironment,
    ) {
        self.evictor.is_searching = false;
        if !self.prepare_evictor(now) || self.evictor.next_search().as_ref() != Some(search) {
            return;
        }

        // Reads and the scrub report a table that cannot be read.
        let Ok(window) = result else { return self.evictor.fail(now) };
        self.evictor.pass(&window);
        if window.victims.is_empty() {
            return;
        }

        match self.propose_eviction(Request::Evict { victims: window.victims }, effects) {
            Ok(index) => self.evictor.proposed = Some((index, now)),
            // The retry of a waiting write begins the next eviction.
            Err(Refusal::Busy) => self.evictor.running = None,
            Err(_) => self.evictor.fail(now),
        }
    }

    /// Appends an entry with victims, which leaves log time as it is. Returns the entry's index.
    fn propose_eviction(
        &mut self,
        request: Request,
        effects: &mut impl ReplicaEnvironment,
    ) -> Result<Index, Refusal> {
        self.check_leadership()?;
        self.check_damage_allows_writes()?;
        if !self.is_sole_member() && self.change_outlook() == ChangeOutlook::Refused {
            return Err(Refusal::NoSpace);
        }

        let position = if self.is_disk_full() {
            self.append_on_full_disk(request, effects)?
        } else {
            let proposal = Proposal { at: self.map.log_time(), request };
            self.append_entry(encode_proposal(&proposal, self.map.limits())?, effects)?
        };
        Ok(position.index)
    }
}
