//! The two ways in which xfs shows less free space than writes can use.
//!
//! - A growing file, which here is any temporary file, has blocks up to the next power of two.
//! - The space of a deleted file shows only when writes have used it again, or after the caller has waited for it.

use std::path::Path;

use super::fault::FsOperation;
use super::{ModelFs, ModelFsState};
use crate::names::temporary::is_temporary;

/// The space of deleted files that a model disk does not show yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct HiddenSpace {
    /// The most bytes that were in use since the disk last settled.
    peak_used: u64,
}

impl ModelFs {
    /// Makes the disk show less free space than it has, as xfs does. This has no effect without a quota.
    #[doc(hidden)]
    pub fn hide_space_as_xfs(&self) {
        let mut state = self.state();
        state.hidden = Some(HiddenSpace { peak_used: state.disk.used() });
    }
}

impl ModelFsState {
    /// Keeps track of the space in use, after a call of `op`.
    pub(super) fn note_released_space(&mut self, op: FsOperation) {
        if let Some(hidden) = &mut self.hidden
            && op == FsOperation::Persist
        {
            hidden.peak_used = hidden.peak_used.max(self.disk.used());
        }
    }

    /// Shows the space of all deleted files.
    pub(super) fn settle(&mut self) {
        if let Some(hidden) = &mut self.hidden {
            hidden.peak_used = self.disk.used();
        }
    }

    /// Returns the free bytes that the disk shows, plus those that it has allocated ahead of the `counted` files.
    pub(super) fn shown_free_bytes(&self, counted: &[&str]) -> u64 {
        let Some(quota) = self.quota else { return u64::MAX };
        let used = self.disk.used();
        let Some(hidden) = self.hidden else { return quota.saturating_sub(used) };

        let hides_blocks = |path: &Path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            is_temporary(&name) && !counted.contains(&&*name)
        };
        let growing = self.disk.names.iter().filter(|(path, _)| hides_blocks(path));
        let lengths =
            growing.filter_map(|(_, name)| Some(self.disk.inodes.get(&name.current?)?.cached.len() as u64));
        let ahead: u64 = lengths.map(|length| length.next_power_of_two() - length).sum();
        quota.saturating_sub(used.max(hidden.peak_used) + ahead)
    }
}
