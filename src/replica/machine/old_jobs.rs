//! Has the jobs of release 0.9.0 converted, one entry at a time.
//!
//! Each leader looks for such jobs until it has found none. Reads of queues get `Busy` meanwhile, because they would miss those jobs.
//! No bound applies to these entries, so a map at its quota is converted too.

use std::time::Duration;

use raftmap_storage::types::Index;

use super::Replica;
use crate::kv::{InternalSpace, Request};
use crate::wire::client::{Query, Refusal};

/// How far the conversion has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JobConversion {
    /// This node has not led a serving cluster yet.
    #[default]
    Unknown,
    /// The next entry follows once this index is applied.
    Running(Index),
    /// No old job is left, or damage hides the rest.
    Finished,
}

impl Replica {
    /// Proposes the next entry of the conversion, if one is due.
    #[inline]
    pub(super) fn advance_job_conversion(&mut self, now: Duration) {
        match self.job_conversion {
            JobConversion::Finished => return,
            _ if !self.is_leader() => self.job_conversion = JobConversion::Unknown,
            JobConversion::Running(index) if self.map.applied_index() < index => return,
            JobConversion::Running(_) | JobConversion::Unknown => {}
        }
        if !self.is_leader() || !self.has_applied_current_term() || !self.serves_as_leader() {
            return;
        }

        // If the answer needs the disk, the entry finds it out.
        if self.map.has_old_jobs().is_ok_and(|has_jobs| !has_jobs) {
            self.job_conversion = JobConversion::Finished;
            return;
        }
        self.run.allow_work();
        let proposed = match self.raft.is_disk_full() {
            true => Err(Refusal::NoSpace),
            false => self.append_at_current_time(now, Request::ConvertJobs),
        };
        self.job_conversion = match proposed {
            Ok(position) => JobConversion::Running(position.index),
            Err(refusal) if refusal.damage().is_some() => JobConversion::Finished,
            Err(_) => JobConversion::Running(Index(0)),
        };
    }

    /// Returns whether the map may still have old jobs.
    #[inline]
    pub(super) fn is_converting_jobs(&self) -> bool {
        matches!(self.job_conversion, JobConversion::Running(_))
    }

    /// Refuses a read of a queue that may lack its old jobs.
    #[inline]
    pub(super) fn check_read_of_old_jobs(&self, query: &Query) -> Result<(), Refusal> {
        let key = match query {
            _ if !self.is_converting_jobs() => return Ok(()),
            Query::Get { key } => key,
            Query::Scan(scan) => scan.keys.start_key(),
            Query::Select(select) => select.wanted.keys().first().map_or(&[][..], |key| &key.0),
            _ => return Ok(()),
        };
        match InternalSpace::Jobs.name_in(key) {
            Some(_) if self.is_disk_full() => Err(Refusal::NoSpace),
            Some(_) => Err(Refusal::Busy),
            None => Ok(()),
        }
    }
}
