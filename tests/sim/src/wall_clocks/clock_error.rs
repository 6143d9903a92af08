//! A wrong wall clock, described by its distance from true time. The worlds of a shared map (`sharing`) use these
//! clocks too.

use std::time::Duration;

use super::{HOUR, MINUTE, SECOND, YEAR};
use crate::rng::SimRng;

/// The true time at the start of a world, since 1970: about 2050. A clock can be decades behind, and still be plausible.
const START: Duration = Duration::from_secs(80 * 365 * 86_400);

/// By how much the wall clock is ahead of true time, in milliseconds. The number is negative if the clock is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockError(i64);

impl ClockError {
    pub const NONE: Self = Self(0);

    /// Draws any error. A third of the errors are slight: seconds or hours.
    pub fn draw(rng: &mut SimRng) -> Self {
        match rng.below(6) {
            0 => Self::draw_slight(rng),
            1 => Self(-Self::draw_slight(rng).0),
            2 => Self(rng.duration_between(2 * YEAR, 40 * YEAR).as_millis() as i64),
            _ => Self::draw_far_behind(rng),
        }
    }

    /// Draws a clock that is ahead by seconds or hours.
    fn draw_slight(rng: &mut SimRng) -> Self {
        Self(rng.duration_between(5 * SECOND, 10 * HOUR).as_millis() as i64)
    }

    /// Draws a clock that is behind by more than a world lasts, so that the map can tell that the clock is late.
    pub(super) fn draw_far_behind(rng: &mut SimRng) -> Self {
        let behind = match rng.below(4) {
            0 => START + YEAR,
            1 => START - MINUTE,
            _ => rng.duration_between(2 * YEAR, 20 * YEAR),
        };
        Self::behind(behind)
    }

    pub(super) fn behind(time: Duration) -> Self {
        Self(-(time.as_millis() as i64))
    }

    /// Returns what the wall clock shows when a world has lasted for `now`, in milliseconds since 1970. An earlier date
    /// reads as 0.
    pub fn wall_ms_at(self, now: Duration) -> u64 {
        ((START + now).as_millis() as u64).saturating_add_signed(self.0)
    }

    pub(super) fn is_ahead(self) -> bool {
        self.0 > 0
    }

    /// Returns by how much the clock is ahead; zero if it is behind.
    pub(super) fn ahead(self) -> Duration {
        Duration::from_millis(self.0.max(0) as u64)
    }

    pub(super) fn is_slightly_ahead(self) -> bool {
        self.is_ahead() && self.ahead() < YEAR
    }

    /// Returns whether the clock begins in 1970, as on a machine that has lost its time.
    pub(super) fn shows_1970(self) -> bool {
        self.wall_ms_at(Duration::ZERO) <= MINUTE.as_millis() as u64
    }
}
