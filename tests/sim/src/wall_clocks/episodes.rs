//! The episodes of a world. In each, the wall clock goes wrong in one way, and is corrected again.

use std::time::Duration;

use super::{ClockError, DAY, HOUR, MINUTE, SECOND, WallClockWorld};

impl WallClockWorld {
    /// Creates the map under any clock. Only if that clock shows 1970 may the machine restart before the correction.
    pub(super) fn create_map(&mut self) {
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

    /// Lets the clock jump a few times, and corrects it within the boot or while the machine is off.
    pub(super) fn jump_within_boot(&mut self) {
        let mut errors = Vec::new();
        for _ in 0..self.rng.between(1, 5) {
            let error = ClockError::draw(&mut self.rng);
            errors.push(error);
            self.note(match (error.is_ahead(), self.run.is_some()) {
                (true, true) => "the clock jumped ahead while the map was open",
                (true, false) => "the clock jumped ahead while the map was closed",
                (false, true) => "the clock jumped back while the map was open",
                (false, false) => "the clock jumped back while the map was closed",
            });
            self.set_clock(error);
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

    /// Boots with a clock that the map may be unable to tell from a right one, and corrects the clock within the boot.
    pub(super) fn boot_with_any_clock(&mut self) {
        let error = ClockError::draw(&mut self.rng);
        self.note(if error.is_ahead() {
            "the clock was ahead at a boot"
        } else {
            "the clock was behind at a boot"
        });
        self.reboot(error);

        // A clock that is ahead at a boot looks like a long time without power, and may end TTLs early.
        self.keys.values_mut().for_each(|key| key.early += error.ahead());
        self.take_steps();

        self.set_clock(ClockError::NONE);
        self.outlast(error);
    }

    /// Boots without a battery clock, so that the machine seems not to have been off until a time server corrects it.
    pub(super) fn boot_with_saved_time(&mut self) {
        self.note("a boot began at the saved time");
        let off = self.rng.duration_between(MINUTE, 5 * DAY);
        self.reboot_after(off, ClockError::behind(off));
        self.booted_at = self.now - 15 * SECOND;

        self.open_and_serve();
        self.run_for(MINUTE);
        if self.rng.chance_per_mille(500) {
            self.end_run();
        }
        self.set_clock(ClockError::NONE);
        self.count_uncounted_time();
    }

    /// Boots a few times with a clock that is far behind, and corrects the clock, perhaps in steps.
    pub(super) fn boot_far_behind(&mut self) {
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

        if self.rng.chance_per_mille(300) {
            self.reboot(ClockError::NONE);
        } else {
            self.set_clock(ClockError::NONE);
        }

        // The map must now count the time between boots, unless that would end a TTL early that was set meanwhile.
        if self.keys_written == keys_written {
            self.count_uncounted_time();
        } else {
            self.note("a TTL was set under a late clock");
        }
    }

    /// Ends the after-effect of a clock that was slightly ahead. Such a clock makes the map count one time between
    /// boots short, by up to the error. So this reboots once, and the next episode can be checked strictly.
    fn outlast(&mut self, error: ClockError) {
        if error.is_slightly_ahead() {
            self.settle();
            self.reboot_after(3 * DAY, ClockError::NONE);
        }
    }

    /// Shows the map the right clock for more than a day, and writes keys whose TTLs the next episode can get wrong.
    pub(super) fn settle(&mut self) {
        self.end_run();
        self.open_and_serve();

        // Time that the map has not counted by now is lost for good.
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

    /// Checks that the map has caught up on the time between boots. The clock must be right, with no exception in
    /// force.
    pub(super) fn count_uncounted_time(&mut self) {
        // The map has a minute to notice the corrected clock.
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
