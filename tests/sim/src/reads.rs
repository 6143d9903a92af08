//! Linearizable reads, checked at the server. The responder is still the leader, was confirmed by a majority after the request
//! arrived, and reflects every write that was acknowledged before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::Incarnation;
use raftmap::raft::membership::configuration::Configuration;
use raftmap::storage::types::{Index, NodeId, Term};

use crate::incarnations;

/// A read at a server.
#[derive(Clone, Copy, Debug)]
struct Asked {
    at: Duration,
    /// Writes up to here had been acknowledged.
    acknowledged: Index,
}

/// The evidence by which a read response is checked.
#[derive(Clone, Copy, Debug)]
pub struct Answering<'a> {
    pub incarnation: Incarnation,
    pub term: Term,
    /// The state it was read from.
    pub index: Index,
    /// When the newest round began in which each member confirmed that it follows, and in which term.
    pub confirmed: &'a BTreeMap<Incarnation, (Term, Duration)>,
    /// The configurations by which it may have counted them.
    pub by: &'a [Arc<Configuration>],
}

/// See the module's description.
#[derive(Debug, Default)]
pub struct Reads {
    /// By connection and the request's id.
    asked: BTreeMap<(u64, u64), Asked>,
    acknowledged: Index,
    /// The newest term that has a leader, and since when.
    leads: (Term, Duration),
}

impl Reads {
    pub fn acknowledged(&mut self, index: Index) {
        self.acknowledged = self.acknowledged.max(index);
    }

    pub fn elected(&mut self, now: Duration, term: Term) {
        if term > self.leads.0 {
            self.leads = (term, now);
        }
    }

    /// A sole voter has lost the terms after this one, as it has their entries. No other node led in them.
    pub fn forget_above(&mut self, term: Term) {
        if self.leads.0 > term {
            self.leads = (term, Duration::ZERO);
        }
    }

    pub fn asked(&mut self, now: Duration, connection: u64, id: u64) {
        let asked = Asked { at: now, acknowledged: self.acknowledged };
        self.asked.insert((connection, id), asked);
    }

    /// The connection is gone, and with it its questions.
    pub fn forget(&mut self, connection: u64) {
        self.asked.retain(|(of, _), _| *of != connection);
    }

    /// The leader of `term` lends the state at `index` to linearizable reads, one of which may begin now.
    pub fn lent(&self, id: NodeId, term: Term, index: Index) -> Result<(), String> {
        let (acknowledged, (newest, _)) = (self.acknowledged, self.leads);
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

    /// A read gets its answer.
    pub fn answered(&mut self, connection: u64, request: u64, answer: Answering<'_>) -> Result<(), String> {
        self.answered_late(connection, request, answer, [])
    }

    /// The same for a read that may have waited for the disk since one of its node's `earlier` terms as a leader.
    pub fn answered_late<'a>(
        &mut self,
        connection: u64,
        request: u64,
        answer: Answering<'a>,
        earlier: impl IntoIterator<Item = Answering<'a>>,
    ) -> Result<(), String> {
        let Some(asked) = self.asked.remove(&(connection, request)) else { return Ok(()) };
        self.check(&asked, answer).or_else(|error| {
            earlier.into_iter().find_map(|answer| self.check(&asked, answer).ok()).ok_or(error)
        })
    }

    fn check(&self, asked: &Asked, answer: Answering<'_>) -> Result<(), String> {
        let Answering { incarnation: own, term, index, confirmed, by } = answer;
        let id = own.id;
        if index < asked.acknowledged {
            let acknowledged = asked.acknowledged;
            return Err(format!(
                "{id} reads at {index}, {acknowledged} was acknowledged before it was asked"
            ));
        }
        let (newest, since) = self.leads;
        if newest > term && since < asked.at {
            return Err(format!(
                "{id} answers a read in term {term}, term {newest} had a leader before it was asked"
            ));
        }
        let since: Vec<Incarnation> = confirmed
            .iter()
            .filter(|(_, (of, at))| *of == term && *at >= asked.at)
            .map(|(by, _)| *by)
            .collect();
        let confirms = |incarnation| {
            incarnations::is(incarnation, own) || since.iter().any(|by| incarnations::is(incarnation, *by))
        };
        if !by.iter().any(|configuration| configuration.is_quorum(confirms)) {
            return Err(format!("{id} answers a read that {since:?} have confirmed, no majority of {by:?}"));
        }
        Ok(())
    }
}
