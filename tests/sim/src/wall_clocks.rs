//! Worlds of one private map with `wall_clock_ttls`, on a machine whose wall clock is wrong now and then. The open, the replica, the
//! log and the file `CLOCK` are the real ones, on a model disk.
//!
//! A world is a series of *episodes*. In each the clock goes wrong in one way, and is corrected. Meanwhile the map is written to,
//! closed, killed, taken over, opened by the command, paused and suspended. After every step, the remaining TTL of each key is
//! compared with true time: it may be neither shorter nor longer. Only what the rustdoc of `wall_clock_ttls` excepts gives a key an
//! allowance, and then no more than the time in question.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use raftmap::kv::{ConditionalSelect, RequestId, SelectResult, SelectTarget, SelectedKey, Transact, WithTtl};
use raftmap::node::core::replica::{
    BootId, ClientId, ClockReading, Replica, ReplicaAdvanceOutcome, ReplicaInput,
};
use raftmap::node::io::ticker::Ticker;
use raftmap::node::sharing::succession::Opening;
use raftmap::node::sharing::{SESSION_OWNER, host_options};
use raftmap::node::start::open::open_node;
use raftmap::storage::model::{ModelFs, PowerCutEffect};
use raftmap::wire::client::{Query, Request, RequestBody, ResponseBody};
use raftmap::{OpenOptions, Transaction};

use crate::node::CLUSTER;
use crate::private_host::Effects;
use crate::rng::SimRng;

/// The number of different marks that the worlds count.
pub const MARK_COUNT: usize = 27;

const EPISODES: u32 = 6;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_secs(365 * 86_400);

/// The true time at the start of a world, since 1970: about 2050. A clock can be decades behind, and still be plausible.
const START: Duration = Duration::from_secs(80 * 365 * 86_400);

/// How far a TTL may be off without an allowance: the map takes two clocks that differ by a second for the same.
const PRECISION: Duration = Duration::from_millis(1_500);

/// By how much the wall clock is ahead of true time, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockError(i64);

impl ClockError {
    pub const NONE: Self = Self(0);

    /// Any error. A third of them are slight: seconds or hours.
    pub fn draw(rng: &mut SimRng) -> Self {
        match rng.below(6) {
            0 => Self::draw_slight(rng),
            1 => Self(-Self::draw_slight(rng).0),
            2 => Self(rng.duration_between(2 * YEAR, 40 * YEAR).as_millis() as i64),
            _ => Self::draw_far_behind(rng),
        }
    }

    fn draw_slight(rng: &mut SimRng) -> Self {
        Self(rng.duration_between(5 * SECOND, 10 * HOUR).as_millis() as i64)
    }

    /// An error that is larger than a world is long, so that the map can tell that the clock is late.
    fn draw_far_behind(rng: &mut SimRng) -> Self {
        let behind = match rng.below(4) {
            0 => START + YEAR,
            1 => START - MINUTE,
            _ => rng.duration_between(2 * YEAR, 20 * YEAR),
        };
        Self(-(behind.as_millis() as i64))
    }

    /// The wall clock when a world has lasted for `now`. Before 1970 it reads as 0.
    pub fn wall_ms_at(self, now: Duration) -> u64 {
        ((START + now).as_millis() as u64).saturating_add_signed(self.0)
    }

    fn ahead(self) -> Duration {
        Duration::from_millis(self.0.max(0) as u64)
    }

    fn is_slightly_ahead(self) -> bool {
        self.0 > 0 && self.ahead() < YEAR
    }

    fn shows_1970(self) -> bool {
        self.wall_ms_at(Duration::ZERO) <= MINUTE.as_millis() as u64
    }
}

/// What true time says of a key.
#[derive(Debug)]
struct ExpectedKey {
    /// When its TTL ends.
    end: Duration,
    /// How much earlier it may end.
    early: Duration,
    /// How much later it may end.
    late: Duration,
    /// The time between boots that the map may lack until the clock is corrected. It adds to `late`.
    uncounted: Duration,
}

/// One run of the map.
struct Run {
    replica: Replica,
    ticker: Ticker,
    effects: Effects,
    /// The replica's own clock, which does not count suspension.
    awake: Duration,
    /// The true time of the open.
    opened_at: Duration,
    /// The true time at which the replica last ran, and so lent its map.
    served_at: Duration,
}

struct WallClockWorld {
    rng: SimRng,
    /// True time since the start of the world.
    now: Duration,
    error: ClockError,
    boot: u8,
    booted_at: Duration,
    disk: ModelFs,
    run: Option<Run>,
    keys: BTreeMap<String, ExpectedKey>,
    keys_written: u64,
    /// The true time up to which the directory accounts for log time. `None`: it does not account for this boot yet.
    recorded_at: Option<Duration>,
    /// Whether the clock has been far behind since the boot, so that the map must write checkpoints.
    is_known_late: bool,
    /// Whether steps set TTLs.
    writes_ttls: bool,
    counts: BTreeMap<&'static str, u64>,
    /// What has happened, for the message of a failure.
    story: Vec<String>,
}

/// Runs the world of `seed`, and panics if a TTL is wrong. Returns how often each thing has happened.
pub fn run_wall_clock_world(seed: u64) -> BTreeMap<&'static str, u64> {
    let mut world = WallClockWorld {
        rng: SimRng::new(seed, "wall clocks"),
        now: MINUTE,
        error: ClockError::NONE,
        boot: 1,
        booted_at: Duration::ZERO,
        disk: ModelFs::new(seed),
        run: None,
        keys: BTreeMap::new(),
        keys_written: 0,
        recorded_at: None,
        is_known_late: false,
        writes_ttls: true,
        counts: BTreeMap::new(),
        story: Vec::new(),
    };

    world.create_map();
    for _ in 0..EPISODES {
        world.settle();
        match world.rng.below(4) {
            0 => world.jump_within_boot(),
            1 => world.boot_with_any_clock(),
            _ => world.boot_far_behind(),
        }
    }

    // Whatever has happened, the time between boots counts again.
    world.settle();
    world.reboot(ClockError::NONE);
    world.count_uncounted_time();
    world.counts
}

/// The episodes.
impl WallClockWorld {
    /// The map is created under any clock. Only if that shows 1970 may the machine restart before the correction.
    fn create_map(&mut self) {
        let error = ClockError::draw(&mut self.rng);
        self.note("the map was created under a wrong clock");
        self.set_clock(error);
        self.take_steps();

        if error.shows_1970() && self.rng.chance_per_mille(500) {
            self.note("a map that had only seen 1970 met the right clock at a boot");
            self.reboot(ClockError::NONE);
        }
        self.set_clock(ClockError::NONE);
        self.outlast(error);
    }

    /// The clock jumps a few times, and is corrected within the boot or while the machine is off.
    fn jump_within_boot(&mut self) {
        let mut errors = Vec::new();
        for _ in 0..self.rng.between(1, 5) {
            errors.push(ClockError::draw(&mut self.rng));
            self.note(match (errors[errors.len() - 1].0 > 0, self.run.is_some()) {
                (true, true) => "the clock jumped ahead while the map was open",
                (true, false) => "the clock jumped ahead while the map was closed",
                (false, true) => "the clock jumped back while the map was open",
                (false, false) => "the clock jumped back while the map was closed",
            });
            self.set_clock(errors[errors.len() - 1]);
            self.take_steps();
        }

        if self.rng.chance_per_mille(500) {
            return self.set_clock(ClockError::NONE);
        }
        self.note("a clock was corrected while the machine was off");
        self.reboot(ClockError::NONE);
        match errors.into_iter().find(|error| error.is_slightly_ahead()) {
            Some(error) => self.outlast(error),
            None => self.count_uncounted_time(),
        }
    }

    /// The machine boots with a clock that the map cannot tell from a right one, and that is corrected within the boot.
    fn boot_with_any_clock(&mut self) {
        let error = ClockError::draw(&mut self.rng);
        self.note(if error.0 > 0 {
            "the clock was ahead at a boot"
        } else {
            "the clock was behind at a boot"
        });
        self.reboot(error);
        self.keys.values_mut().for_each(|key| key.early += error.ahead());
        self.take_steps();

        self.set_clock(ClockError::NONE);
        self.outlast(error);
    }

    /// The machine boots a few times with a clock that is far behind, and that may be corrected in steps.
    fn boot_far_behind(&mut self) {
        self.writes_ttls = self.rng.chance_per_mille(400);
        let keys_written = self.keys_written;
        for boots in 0..self.rng.between(1, 3) {
            if boots > 0 {
                self.note("several boots in a row were late");
            }
            let error = ClockError::draw_far_behind(&mut self.rng);
            self.reboot(error);
            self.is_known_late = true;
            self.take_steps();

            if self.rng.chance_per_mille(300) {
                self.note("a late clock was corrected in steps");
                let error = ClockError::draw_far_behind(&mut self.rng);
                self.set_clock(error);
                self.take_steps();
            }
        }

        match self.rng.chance_per_mille(300) {
            true => self.reboot(ClockError::NONE),
            false => self.set_clock(ClockError::NONE),
        }
        match self.keys_written == keys_written {
            true => self.count_uncounted_time(),
            false => self.note("a TTL was set under a late clock"),
        }
    }

    /// A clock that was a little ahead costs the time between boots once, up to its error. Spend that now.
    fn outlast(&mut self, error: ClockError) {
        if error.is_slightly_ahead() {
            self.settle();
            self.reboot_after(3 * DAY, ClockError::NONE);
        }
    }

    /// The map sees the right clock for more than a day, and gets keys whose TTLs the next episode can get wrong.
    fn settle(&mut self) {
        self.end_run();
        self.open_and_serve();
        for key in self.keys.values_mut() {
            key.late += std::mem::take(&mut key.uncounted);
        }

        (self.writes_ttls, self.is_known_late) = (true, false);
        self.suspend(DAY + HOUR);
        for ttl in [MINUTE, HOUR, 30 * DAY] {
            self.write_key(ttl);
        }
        self.check_keys();
    }

    /// The clock is right, and nothing keeps the map from counting the time between boots.
    fn count_uncounted_time(&mut self) {
        match &mut self.run {
            Some(_) => self.run_for(MINUTE + SECOND),
            None => self.open_and_serve(),
        }
        if self.keys.values().any(|key| !key.uncounted.is_zero()) {
            self.note("the time between boots had to count");
        }
        self.keys.values_mut().for_each(|key| key.uncounted = Duration::ZERO);
        self.check_keys();
    }
}

/// The machine.
impl WallClockWorld {
    fn note(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
        self.story.push(format!("{:?}: {what}", self.now));
    }

    fn read_clocks(&self) -> ClockReading {
        let uptime_ms = (self.now - self.booted_at).as_millis() as u64;
        ClockReading { wall_ms: self.error.wall_ms_at(self.now), uptime_ms }
    }

    fn set_clock(&mut self, error: ClockError) {
        self.story.push(format!("{:?}: the clock is set, with {error:?}", self.now));
        self.error = error;
    }

    fn reboot(&mut self, error: ClockError) {
        let off = self.rng.duration_between(5 * SECOND, 5 * DAY);
        self.reboot_after(off, error);
    }

    /// Cuts the power, perhaps under the running map, and boots after `off`.
    fn reboot_after(&mut self, off: Duration, error: ClockError) {
        if self.run.is_some() {
            self.end_run();
        }
        self.disk = self.disk.fork_after_power_cut(PowerCutEffect::Some(self.rng.below(u64::MAX)));

        // The directory may also have moved to a machine that has run for long.
        let uptime = self.rng.duration_between(SECOND, 9 * DAY).min(self.now);
        if let Some(recorded_at) = self.recorded_at.take() {
            self.add_uncounted(self.now - recorded_at);
        }
        self.pass_time(off);
        (self.boot, self.booted_at, self.is_known_late) = (self.boot + 1, self.now - uptime, false);

        self.story.push(format!("{:?}: a boot after {off:?}", self.now));
        self.set_clock(error);
    }

    fn add_uncounted(&mut self, time: Duration) {
        self.keys.values_mut().for_each(|key| key.uncounted += time);
    }

    /// Advances true time. Until the first open of a boot, that belongs to the time between boots.
    fn pass_time(&mut self, time: Duration) {
        self.now += time;
        if self.recorded_at.is_none() {
            self.add_uncounted(time);
        }
    }

    /// A few things that happen to the map. They take less than an hour each, so that no wrong clock lasts for a day.
    fn take_steps(&mut self) {
        for _ in 0..self.rng.between(1, 4) {
            let time = self.rng.duration_between(SECOND, 50 * MINUTE);
            match (self.run.is_some(), self.rng.below(8)) {
                (false, 0) => self.open_and_die(),
                (false, 1) => self.read_without_writing(),
                (false, 2) => self.pass_time(time),
                (false, _) => {
                    self.open();
                    self.effects().lacks_room_for_anchor = self.rng.chance_per_mille(150);
                    self.serve_until_ready();
                }
                (true, 0 | 1) => self.end_run(),
                (true, 2) => self.run_for(time.min(3 * MINUTE)),
                (true, 3) => self.pause(time),
                (true, 4) => self.suspend(time),
                (true, _) if self.writes_ttls => {
                    let ttl = self.rng.duration_between(SECOND, 30 * DAY);
                    self.write_key(ttl);
                }
                (true, _) => self.commit(Transaction::new().put("plain", "")),
            }
            if self.run.is_some() {
                self.check_keys();
            }
        }
    }

    fn pause(&mut self, time: Duration) {
        self.note("the process was paused");
        self.pass_time(time);
        self.run.as_mut().unwrap().awake += time;
    }

    fn suspend(&mut self, time: Duration) {
        self.note("the machine was suspended");
        self.pass_time(time);
    }

    /// Lets `time` pass, and wakes the replica only when it asks for that.
    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            let run = self.run.as_mut().unwrap();
            let sleep =
                run.ticker.defer_idle_ticks(&run.replica).saturating_sub(run.awake).min(end - self.now);
            run.awake += sleep;
            self.pass_time(sleep);
            self.serve(Vec::new());
        }
    }
}

/// The map's runs.
impl WallClockWorld {
    fn effects(&mut self) -> &mut Effects {
        &mut self.run.as_mut().unwrap().effects
    }

    /// Opens the map as its program, as a guest that takes over, or as the command.
    fn open(&mut self) {
        let options = OpenOptions::new();
        // The command follows the wall clock only after a run that has stored an anchor.
        let has_anchor = self.counts.contains_key("the map stored its anchor");
        match self.rng.below(4) {
            0 => {
                self.note("a guest took over");
                self.open_with(options.wall_clock_ttls().shared(), false);
            }
            1 if has_anchor => {
                self.note("the command opened the map");
                self.open_with(options.keep_clock(), true);
            }
            _ => self.open_with(options.wall_clock_ttls(), true),
        }
    }

    fn open_with(&mut self, options: OpenOptions, is_alone: bool) {
        self.story.push(format!("{:?}: an open", self.now));
        let options =
            options.memory(1 << 30).with_clocks_at_open(Some(BootId([self.boot; 16])), self.read_clocks());
        let opening = Opening { creates: true, cleans_up: is_alone };
        let opened =
            open_node(&self.disk, &host_options(Path::new("/map"), options, opening), CLUSTER).unwrap();
        self.run = Some(Run {
            replica: opened.replica,
            ticker: Ticker::new(Duration::ZERO),
            effects: Effects::new(opened.wal, opened.files, self.read_clocks()),
            awake: Duration::ZERO,
            opened_at: self.now,
            served_at: self.now,
        });
    }

    fn open_and_serve(&mut self) {
        self.open();
        self.serve_until_ready();
    }

    /// Runs the replica until an open would return.
    fn serve_until_ready(&mut self) {
        // Nothing is known of the time before a map's first anchor, so the first run must have room for it.
        let has_anchor = self.counts.contains_key("the map stored its anchor");
        self.effects().lacks_room_for_anchor &= has_anchor;

        self.finish_cleanup();
        match self.effects().lacks_room_for_anchor {
            true => self.note("the disk had no room for the anchor"),
            false => {
                self.note("the map stored its anchor");
                self.recorded_at = Some(self.now);
            }
        }
    }

    fn finish_cleanup(&mut self) {
        self.serve(vec![ReplicaInput::Tick]);
        while self.run.as_ref().unwrap().replica.awaits_cleanup() {
            assert!(self.now < self.run.as_ref().unwrap().opened_at + MINUTE, "the open does not return");
            self.run_for(Duration::from_millis(10));
        }
    }

    fn open_and_die(&mut self) {
        self.note("the process was killed before its replica ran");
        self.open();
        self.kill();
    }

    /// A read-only open, whose writes stay in memory: here on a copy of the disk.
    fn read_without_writing(&mut self) {
        if self.keys.is_empty() {
            return;
        }

        self.note("the map was opened read-only");
        let disk = self.disk.fork_after_process_kill();
        self.open_with(OpenOptions::new().keep_clock().read_only(), true);
        self.finish_cleanup();
        self.compare_keys();
        (self.run, self.disk) = (None, disk);
    }

    fn kill(&mut self) {
        self.disk = self.disk.fork_after_process_kill();
        self.run = None;
    }

    /// Closes or kills the map, if it is open.
    fn end_run(&mut self) {
        let Some(run) = &self.run else { return };
        let (ran_for, has_checkpoints) = (self.now - run.opened_at, !run.effects.lacks_room_for_anchor);

        if self.rng.chance_per_mille(500) {
            self.note("the map was closed");
            self.serve(Vec::new());
            self.serve(vec![ReplicaInput::BeginShutdown]);
            self.recorded_at = self.recorded_at.map(|_| self.now);
        } else if self.is_known_late && has_checkpoints && ran_for > 2 * MINUTE {
            self.note("a kill under a late clock needed a checkpoint");
            self.recorded_at = self.recorded_at.max(Some(self.now - ran_for / 2 - MINUTE));
        } else {
            self.note("the map was killed");
        }
        self.kill();
    }

    /// Gives the replica its inputs and the ticks that are due, and lets it and its disk finish all that follows. No time passes.
    fn serve(&mut self, mut inputs: Vec<ReplicaInput>) {
        let clocks = self.read_clocks();
        let Run { replica, ticker, effects, awake, served_at, .. } = self.run.as_mut().unwrap();
        (effects.clocks, *served_at) = (clocks, self.now);
        loop {
            ticker.deliver_inputs_and_ticks(*awake, inputs.drain(..), replica, effects);
            while replica.advance(*awake, effects).unwrap() == ReplicaAdvanceOutcome::MoreWork {}

            inputs.append(&mut effects.finished_reads);
            inputs.extend(effects.writer.step(*awake).unwrap().input);
            let is_busy = effects.writer.is_syncing() || effects.writer.maintenance_job.is_some();
            inputs.extend(effects.writer.complete_sync(*awake).unwrap());
            effects.writer.run_maintenance();
            if inputs.is_empty() && !is_busy {
                return;
            }
        }
    }

    /// Sends a request, and again as a client would if the replica is busy.
    fn call(&mut self, body: RequestBody) -> ResponseBody {
        for _ in 0..100 {
            let request = Request { id: 1, body: body.clone() };
            self.serve(vec![ReplicaInput::Client { client: ClientId(1), owner: SESSION_OWNER, request }]);
            match self.effects().replies.pop().expect("a request has no response").1.body {
                Ok(response) => return response,
                Err(_) => self.run_for(Duration::from_millis(1)),
            }
        }
        panic!("{body:?} is refused for ever")
    }

    fn commit(&mut self, transaction: Transaction) {
        let ResponseBody::Opened { session } = self.call(RequestBody::Open) else { panic!("no session") };
        let id = RequestId { session, sequence: 1, acked_below: 1 };
        self.call(RequestBody::Transact(Transact { id, transaction }));
        self.call(RequestBody::Close { session });
    }

    fn write_key(&mut self, ttl: Duration) {
        self.keys_written += 1;
        let key = format!("key/{}", self.keys_written);
        self.story.push(format!("{:?}: {key} is written for {ttl:?}", self.now));
        self.commit(Transaction::new().put_for(&key, "", ttl));

        let none = Duration::ZERO;
        self.keys.insert(key, ExpectedKey { end: self.now + ttl, early: none, late: none, uncounted: none });
    }
}

/// The oracle.
impl WallClockWorld {
    /// Reads the TTLs of all keys as the map's own process does: from the lent map, if that may be read.
    fn read_ttls(&mut self) -> Vec<Option<WithTtl>> {
        let keys = self.keys.keys().map(|key| SelectedKey(key.clone().into())).collect();
        let select = ConditionalSelect { conditions: Vec::new(), wanted: SelectTarget::Ttls(keys) };
        let query = Query::Select(select);

        let uptime = Duration::from_millis(self.read_clocks().uptime_ms);
        let run = self.run.as_ref().unwrap();
        let (lent, age) = (run.effects.lent.clone(), self.now - run.served_at);
        let lent = lent.filter(|lent| !lent.is_overdue(|| uptime));
        let response = match lent.and_then(|lent| lent.serve_query(&query, || age).unwrap()) {
            Some(response) => {
                self.note("a read was served by the lent map");
                response
            }
            None => {
                self.note("a read had to ask the replica");
                self.call(RequestBody::Read(query))
            }
        };

        let ResponseBody::Selected { selected: SelectResult::Ttls(ttls), .. } = response else {
            panic!("{response:?}")
        };
        ttls
    }

    /// Compares each key with true time, and returns those that are gone.
    fn compare_keys(&mut self) -> Vec<String> {
        let (ttls, now) = (self.read_ttls(), self.now);
        let mut gone = Vec::new();
        for ((name, key), found) in self.keys.iter().zip(ttls) {
            let end = found.map(|found| now + found.left.unwrap());
            let is_early = end.unwrap_or(now) + key.early + PRECISION < key.end;
            let is_late = end.is_some_and(|end| end > key.end + key.late + key.uncounted + PRECISION);
            assert!(
                !is_early && !is_late,
                "{}\nat {now:?}, {name} ends too {}: at {end:?}, against {key:?}",
                self.story.join("\n"),
                if is_early { "early" } else { "late" },
            );
            gone.extend(end.is_none().then(|| name.clone()));
        }
        gone
    }

    fn check_keys(&mut self) {
        for name in self.compare_keys() {
            self.keys.remove(&name);
            *self.counts.entry("a key expired").or_default() += 1;
        }
    }
}
