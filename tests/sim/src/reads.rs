//! Linearizable reads, checked at the server. The responder is still the leader, was confirmed by a majority after the request
//! arrived, and reflects every write that was acknowledged before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::types::{Index, NodeId, Term};

use crate::incarnations;

/// A read that a server has received and not yet answered.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    received_at: Duration,
    /// The index of the last write that was acknowledged before the read arrived.
    acknowledged: Index,
}

/// The evidence by which a read response is checked.
#[derive(Clone, Copy, Debug)]
pub struct ReadEvidence<'a> {
    pub incarnation: Incarnation,
    pub term: Term,
    /// The applied index at which the read was served.
    pub index: Index,
    /// By member: the term and start time of the newest heartbeat round that it has answered.
    pub confirmed: &'a BTreeMap<Incarnation, (Term, Duration)>,
    /// The configurations by which the leader may have counted a quorum.
    pub configurations: &'a [Arc<Configuration>],
}

/// The pending reads, and the writes and elections that their responses must reflect.
#[derive(Debug, Default)]
pub struct ReadChecker {
    /// The unanswered reads, by connection and request id.
    pending: BTreeMap<(u64, u64), PendingRead>,
    acknowledged: Index,
    /// The newest term that has a leader, and when that leader was elected.
    newest_leader: (Term, Duration),
}

impl ReadChecker {
    pub fn record_acknowledged_write(&mut self, index: Index) {
        self.acknowledged = self.acknowledged.max(index);
    }

    pub fn record_election(&mut self, now: Duration, term: Term) {
        if term > self.newest_leader.0 {
            self.newest_leader = (term, now);
        }
    }

    /// Forgets the terms after `term`, which a sole voter has lost in a crash. No other node led in them.
    pub fn forget_terms_above(&mut self, term: Term) {
        if self.newest_leader.0 > term {
            self.newest_leader = (term, Duration::ZERO);
        }
    }

    /// The newest term that has had a leader.
    pub fn newest_led_term(&self) -> Term {
        self.newest_leader.0
    }

    /// The index of the last write that was acknowledged.
    pub fn acknowledged(&self) -> Index {
        self.acknowledged
    }

    pub fn record_read_request(&mut self, now: Duration, connection: u64, id: u64) {
        let asked = PendingRead { received_at: now, acknowledged: self.acknowledged };
        self.pending.insert((connection, id), asked);
    }

    /// Forgets the pending reads of a closed connection.
    pub fn forget_connection(&mut self, connection: u64) {
        self.pending.retain(|(of, _), _| *of != connection);
    }

    /// Checks that the leader of `term` may lend its map at `index` to a linearizable read that begins now.
    pub fn check_lent_map(&self, id: NodeId, term: Term, index: Index) -> Result<(), String> {
        let (acknowledged, (newest, _)) = (self.acknowledged, self.newest_leader);
        if index < acknowledged {
            return Err(format!(
                "{id} lends entry {index} as the newest, and {acknowledged} was acknowledged"
            ));
        }
        if newest > term {
            return Err(format!(
                "{id} lends its map as the newest in term {term}, and term {newest} has a leader"
            ));
        }
        Ok(())
    }

    /// Checks the response to a pending read against its evidence.
    pub fn check_read_response(
        &mut self,
        connection: u64,
        request: u64,
        answer: ReadEvidence<'_>,
    ) -> Result<(), String> {
        self.check_read_response_in_any_term(connection, request, answer, [])
    }

    /// Like [`Self::check_read_response`], for a read that may have waited for the disk since an `earlier` term that its node
    /// led.
    pub fn check_read_response_in_any_term<'a>(
        &mut self,
        connection: u64,
        request: u64,
        answer: ReadEvidence<'a>,
        earlier: impl IntoIterator<Item = ReadEvidence<'a>>,
    ) -> Result<(), String> {
        let Some(asked) = self.pending.remove(&(connection, request)) else { return Ok(()) };
        self.check_evidence(&asked, answer).or_else(|error| {
            earlier.into_iter().find_map(|answer| self.check_evidence(&asked, answer).ok()).ok_or(error)
        })
    }

    fn check_evidence(&self, asked: &PendingRead, answer: ReadEvidence<'_>) -> Result<(), String> {
        let ReadEvidence { incarnation: own, term, index, confirmed, configurations: by } = answer;
        let id = own.id;
        if index < asked.acknowledged {
            let acknowledged = asked.acknowledged;
            return Err(format!(
                "{id} reads at {index}, {acknowledged} was acknowledged before it was asked"
            ));
        }
        let (newest, since) = self.newest_leader;
        if newest > term && since < asked.received_at {
            return Err(format!(
                "{id} answers a read in term {term}, term {newest} had a leader before it was asked"
            ));
        }
        let since: Vec<Incarnation> = confirmed
            .iter()
            .filter(|(_, (of, at))| *of == term && *at >= asked.received_at)
            .map(|(by, _)| *by)
            .collect();
        let confirms = |incarnation| {
            incarnations::matches_incarnation(incarnation, own)
                || since.iter().any(|by| incarnations::matches_incarnation(incarnation, *by))
        };
        if !by.iter().any(|configuration| configuration.is_quorum(confirms)) {
            return Err(format!("{id} answers a read that {since:?} have confirmed, no majority of {by:?}"));
        }
        Ok(())
    }
}
