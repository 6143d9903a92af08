//! The machine under the map: its clocks, its boots, and the random steps that happen on it during an episode.

use std::time::Duration;

use raftmap::Transaction;
use raftmap::storage::model::PowerCutEffect;
use raftmap::wire::notes::{BootId, ClockReading};

use super::{ClockError, DAY, MINUTE, SECOND, WallClockWorld};

impl WallClockWorld {
    /// Counts a mark, and adds it to the story that a failure prints.
    pub(super) fn note(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
        self.story.push(format!("{:?}: {what}", self.now));
    }

    pub(super) fn read_clocks(&self) -> ClockReading {
        let uptime_ms = (self.now - self.booted_at).as_millis() as u64;
        ClockReading { boot: BootId([self.boot; 16]), wall_ms: self.error.wall_ms_at(self.now), uptime_ms }
    }

    pub(super) fn set_clock(&mut self, error: ClockError) {
        self.story.push(format!("{:?}: the clock is set, with {error:?}", self.now));
        self.error = error;
    }

    /// Reboots after a random time without power, with a clock that is wrong by `error`.
    pub(super) fn reboot(&mut self, error: ClockError) {
        let off = self.rng.duration_between(5 * SECOND, 5 * DAY);
        self.reboot_after(off, error);
    }

    /// Ends the map's run, cuts the power, and boots after `off` with a clock that is wrong by `error`.
    pub(super) fn reboot_after(&mut self, off: Duration, error: ClockError) {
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

    /// Allows every key to end later by `time`, until the map must have counted the time between boots.
    fn add_uncounted(&mut self, time: Duration) {
        self.keys.values_mut().for_each(|key| key.uncounted += time);
    }

    /// Advances true time. Until the map has recorded this boot, the time counts as time between boots.
    fn pass_time(&mut self, time: Duration) {
        self.now += time;
        if self.recorded_at.is_none() {
            self.add_uncounted(time);
        }
    }

    /// Takes a few random steps, and checks the keys after each. A step takes less than an hour, so that no wrong clock
    /// lasts for a day.
    pub(super) fn take_steps(&mut self) {
        for _ in 0..self.rng.between(1, 4) {
            let time = self.rng.duration_between(SECOND, 50 * MINUTE);
            match (self.run.is_some(), self.rng.below(8)) {
                (false, 0) => self.open_and_die(),
                (false, 1) => self.read_without_writing(),
                (false, 2) => self.pass_time(time),
                (false, _) => self.open_and_serve(),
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

    /// Stops the process for `time`. The replica's own clock goes on.
    fn pause(&mut self, time: Duration) {
        self.note("the process was paused");
        self.pass_time(time);
        self.run.as_mut().unwrap().awake += time;
    }

    /// Suspends the machine for `time`. The replica's own clock stands still, and the uptime goes on.
    pub(super) fn suspend(&mut self, time: Duration) {
        self.note("the machine was suspended");
        self.pass_time(time);
    }

    /// Lets `time` pass, and wakes the replica only when it asks for that.
    pub(super) fn run_for(&mut self, time: Duration) {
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
