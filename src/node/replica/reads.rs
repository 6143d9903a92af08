//! Reads: confirmed in rounds that they share, and answered a few at a time.

use super::{Host, Replica};
use crate::node::waiting::ReadWaiter;
use crate::raft::{ReadIndexError, RoleKind};
use crate::wire::client::{Answer, Query, Refusal, Response};

/// Cost of the reads that are answered in one go. A read of a value or of the length costs 1.
const READS_AT_ONCE: usize = 256;
/// Cost of a read of a page, which has up to a mebibyte.
const PAGE_COST: usize = 64;

impl Replica {
    pub(super) fn queue_read(&mut self, read: ReadWaiter, host: &mut impl Host) {
        let refusal = if self.soft.role != RoleKind::Leader {
            self.not_leader()
        } else if self.waiting.is_full_of_reads() {
            Refusal::Busy
        } else {
            return self.waiting.queue_read(read);
        };
        host.reply(read.client, Response { id: read.id, body: Err(refusal) });
    }

    /// Every read that arrived since the last round shares the next one.
    pub(super) fn start_read_round(&mut self, host: &mut impl Host) {
        if !self.waiting.has_queued_reads() {
            return;
        }
        match self.raft.read_index() {
            Ok(id) => self.waiting.start_round(id),
            // The term's first entry is not committed yet (thesis 6.4, step 1): reads wait for it.
            Err(ReadIndexError::NotReady | ReadIndexError::Busy { .. }) => {}
            Err(ReadIndexError::NotLeader { .. }) => self.waiting.fail_queued_reads(&self.not_leader(), host),
        }
    }

    pub(super) fn answer_reads(&mut self, host: &mut impl Host) {
        let applied = self.map.applied().index;
        self.waiting.applied(applied);
        if applied >= self.found {
            self.waiting.found_is_applied();
        }
        let mut cost = 0;
        while cost < READS_AT_ONCE
            && let Some(read) = self.waiting.next_readable()
        {
            cost += match read.query {
                Query::Get { .. } | Query::Len => 1,
                Query::Scan(_) => PAGE_COST,
                Query::Select(ref select) => PAGE_COST + select.cost(),
            };
            let body = Ok(self.answer(&read.query));
            host.reply(read.client, Response { id: read.id, body });
        }
    }

    fn answer(&self, query: &Query) -> Answer {
        let index = self.map.applied().index;
        match query {
            Query::Get { key } => Answer::Got { index, found: self.map.get(key) },
            Query::Scan(scan) => Answer::Page { index, page: self.map.scan(scan) },
            Query::Len => Answer::Len { index, pairs: self.map.len() as u64 },
            Query::Select(select) => Answer::Selected { index, selected: self.map.select(select) },
        }
    }
}
