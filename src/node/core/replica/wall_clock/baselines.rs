//! Remembers the ways in which the wall clock has been set, to tell a wrong clock from the right one.
//!
//! The *offset* is the wall clock minus log time, the map's own clock. It stays the same until somebody sets the wall
//! clock. Each offset at which the clock was seen is a *setting*. A *higher* setting has a larger offset, and the
//! *current* setting is the one that was seen last.
//!
//! The map cannot know which setting is right, so it goes by how long each has lasted. For example:
//!
//! | event | settings afterwards, with the current one last |
//! |---|---|
//! | the clock runs for an hour | A (1 h) |
//! | it is set a year ahead, and runs for a minute | A (1 h), B (1 min) |
//! | it is set back by that year | A (1 h) |
//!
//! A reboot changes the offset too. The submodule [`gaps`] deals with that.

mod gaps;

use raftmap_storage::types::Index;

/// The most settings that a map remembers. At the limit, it forgets the setting that has lasted for the shortest time.
pub(in crate::node) const CLOCK_SETTINGS_MAX: usize = 4;

/// A setting that has lasted for this long, a day, is trusted as much as any other. This bounds how long a clock that
/// was ahead can cast doubt on the right one.
pub(super) const SETTING_TRUSTED_AFTER_MS: u64 = 86_400_000;

/// One offset from log time at which the wall clock has been seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::node) struct ClockSetting {
    /// The wall clock minus log time.
    pub(in crate::node) offset_ms: i64,
    /// The log time that has passed under this setting, up to [`SETTING_TRUSTED_AFTER_MS`].
    pub(in crate::node) lasted_ms: u64,
    /// The last log index before a reboot whose duration this setting has yet to measure, if there is such a reboot.
    pub(in crate::node) gap_after: Option<Index>,
}

/// At most [`CLOCK_SETTINGS_MAX`] settings, in the order in which they were last seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::node) struct ClockSettings {
    list: Vec<ClockSetting>,
}

impl ClockSettings {
    /// Takes the settings in `list`, of which the last is the current one.
    pub(in crate::node) fn new(list: Vec<ClockSetting>) -> Self {
        Self { list }
    }

    /// Returns all settings. The `position` that other methods take is an index into this slice.
    pub(in crate::node) fn as_slice(&self) -> &[ClockSetting] {
        &self.list
    }

    /// Returns the setting with the largest offset.
    pub(super) fn highest(&self) -> Option<ClockSetting> {
        self.list.iter().copied().max_by_key(|setting| setting.offset_ms)
    }

    /// Returns the settings that are higher than `setting`.
    pub(super) fn above(&self, setting: ClockSetting) -> impl Iterator<Item = &ClockSetting> {
        self.list.iter().filter(move |other| other.offset_ms > setting.offset_ms)
    }

    /// Returns whether `setting` is trusted to be right: it has lasted at least as long as each higher setting.
    ///
    /// For example, the clock was ahead for a minute, and then right for an hour. The hour's setting is trusted. If
    /// the higher setting had lasted longer, the lower one would more likely be a late clock.
    pub(super) fn trusts(&self, setting: ClockSetting) -> bool {
        self.above(setting).all(|higher| higher.lasted_ms <= setting.lasted_ms)
    }

    /// Records that the current setting has lasted for another `elapsed_ms`.
    pub(super) fn extend_current(&mut self, elapsed_ms: u64) {
        if let Some(current) = self.list.last_mut() {
            current.lasted_ms = current.lasted_ms.saturating_add(elapsed_ms).min(SETTING_TRUSTED_AFTER_MS);
        }
    }

    /// Makes a new setting the current one, and forgets another if there are too many.
    pub(super) fn add(&mut self, offset_ms: i64) {
        if self.list.len() >= CLOCK_SETTINGS_MAX {
            self.forget_shortest();
        }
        self.list.push(ClockSetting { offset_ms, lasted_ms: 0, gap_after: None });
    }

    /// Forgets the setting that has lasted for the shortest time, other than the highest.
    fn forget_shortest(&mut self) {
        // Without the highest setting, the correction of a late clock would look like time that has passed.
        let highest = self.highest();
        let others = self.list.iter().enumerate().filter(|(_, setting)| Some(**setting) != highest);
        let shortest = others.min_by_key(|(_, setting)| setting.lasted_ms);

        let position = shortest.map_or(0, |(position, _)| position);
        self.list.remove(position);
    }

    /// Makes the setting at `position` the current one again.
    ///
    /// For example, the clock is right for an hour, wrong for a minute, and then corrected. The minute's setting was a
    /// mistake, so it is forgotten, like every setting that has lasted for a shorter time than the one at `position`.
    pub(super) fn return_to(&mut self, position: usize) {
        let setting = self.list.remove(position);
        self.list.retain(|other| other.lasted_ms >= setting.lasted_ms);
        self.list.push(setting);
    }
}
