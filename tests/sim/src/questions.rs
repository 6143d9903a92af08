//! A node's own questions to the leader, as its clerk carries them: to a member that it knows of, and on where that points.

use raftmap::node::membership::{LeaderAnswer, Question};
use raftmap::node::replica::Input;
use raftmap::raft::membership::request::{AdminError, AdminRequest};
use raftmap::wire::client::{Answer, Ask, Refusal, Response};

use crate::members::By;
use crate::net::End;
use crate::setup::place;
use crate::world::World;

/// How often a question follows a redirect.
const HOPS: u32 = 2;

impl World {
    pub fn ask_leader(&mut self, at: usize, question: Question) {
        let (Some(admission), node) = (self.admission(at), &self.nodes[at]) else { return };
        let logged =
            admission.addresses_to_dial().into_values().flatten().filter_map(|address| address.socket());
        let told = node.config.peers.values().chain(&node.join).chain(&node.repaired_by).copied();
        let known = logged.chain(told).chain(question.connected.iter().copied()).map(place);
        let mut known: Vec<usize> = known.chain([at]).filter(|to| self.may_ask(at, *to)).collect();
        // A clerk stays with the leader that it has found.
        if let Some(leader) =
            known.iter().copied().find(|to| self.leads(*to) && (*to == at || node.leader == Some(*to)))
        {
            known = vec![leader];
        }
        if !known.is_empty() {
            let to = self.aftermath.pick(&known);
            self.carry_question(at, to, question, HOPS);
        }
    }

    pub fn leads(&self, at: usize) -> bool {
        self.nodes[at]
            .life
            .as_ref()
            .is_some_and(|life| life.replica.soft_state().leader == Some(self.nodes[at].id()))
    }

    /// Whether the one can reach the other, and would take it for a server of its own cluster.
    fn may_ask(&self, at: usize, to: usize) -> bool {
        let id = |at| self.admission(at).and_then(|admission| admission.cluster_id());
        let is_other = id(at).zip(id(to)).is_some_and(|(ours, theirs)| ours != theirs);
        self.answers(to) && !is_other && !self.links.is_cut(End::Node(at), End::Node(to))
    }

    fn carry_question(&mut self, at: usize, to: usize, question: Question, hops: u32) {
        let serves = |to: usize| {
            let replica = self.nodes[to].life.as_ref().map(|life| &life.replica);
            self.leads(to)
                && replica.is_some_and(|replica| replica.membership().not_serving(replica.raft()).is_none())
        };
        let body = match &question.joiner {
            Some(joiner) => Ask::AdminRequest(AdminRequest::Join(joiner.clone())),
            None if serves(to) => Ask::Members,
            // The read with which a client finds the leader.
            None => Ask::Read(raftmap::wire::client::Query::Len),
        };
        if let Some(joiner) = question.joiner.as_ref().filter(|_| to != at) {
            self.probe_joiner(to, at, joiner.address.clone());
        }
        self.nodes[at].leader = Some(to);
        self.ask(By::Node { at, life: self.nodes[at].lives, question, hops }, to, body);
    }

    pub fn tell_node(&mut self, at: usize, question: Question, hops: u32, response: &Response) {
        let answer = match &response.body {
            Ok(Answer::Members(members)) if members.leader == Some(members.node) => {
                LeaderAnswer::Members(members.clone())
            }
            Err(Refusal::AdminRequest(error)) => LeaderAnswer::NotGranted(error.clone()),
            Err(Refusal::NotLeader { leader: Some((_, address)) })
                if hops > 0 && self.may_ask(at, place(*address)) =>
            {
                return self.carry_question(at, place(*address), question, hops - 1);
            }
            Ok(Answer::Granted | Answer::Members(_) | Answer::Len { .. })
            | Err(Refusal::NotLeader { .. } | Refusal::Busy) => return,
            other => panic!("an answer to another question: {other:?}"),
        };
        let incarnation = self.nodes[at].incarnation();
        let is_out = match &answer {
            LeaderAnswer::NotGranted(AdminError::Retired { .. }) => {
                let gone =
                    self.watch.configuration().is_none_or(|configuration| !configuration.names(incarnation));
                assert!(gone, "{incarnation:?} is reported as removed, and is in the configuration");
                self.trace.sometimes("a member that was replaced or removed was told so");
                true
            }
            LeaderAnswer::NotGranted(AdminError::Closed { .. }) => {
                self.trace.sometimes("a member that was removed by hand was not let in again");
                true
            }
            LeaderAnswer::NotGranted(AdminError::Taken { .. }) => {
                self.trace.sometimes("a second machine under an id was told so");
                false
            }
            LeaderAnswer::NotGranted(_) | LeaderAnswer::Members(_) => false,
        };
        self.nodes[at].life.iter_mut().for_each(|life| life.is_dismissed |= is_out);
        self.push(at, Input::Answered(answer));
    }
}
