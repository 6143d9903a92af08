//! Outlines of pairs: what a cache must know to keep to a number of entries, without the transfer of their values.

use super::scan::{Page, Scan};
use crate::kv::layers::ReadResult;
use crate::kv::machine::StateMachine;

impl StateMachine {
    /// Returns the next page of `scan`, with only the first byte of each value.
    pub(super) fn scan_outlines(&self, scan: &Scan) -> ReadResult<Page> {
        let mut page = self.scan(scan)?;
        for pair in &mut page.pairs {
            pair.value.truncate(1);
        }
        Ok(page)
    }
}
