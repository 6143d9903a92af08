//! A node's probes of addresses. A result waits in the inbox without waking the replica. So a probe draws no random number, and
//! changes no world in which all addresses are right.

use std::time::Duration;

use raftmap::Address;
use raftmap::node::io::inbox::Lane;
use raftmap::node::membership::Responder;
use raftmap::node::replica::Input;

use crate::net::End;
use crate::setup::place;
use crate::world::World;

/// A probe takes at most so long.
const TIMEOUT: Duration = Duration::from_secs(3);

impl World {
    /// The node at `at` begins a probe.
    pub fn probe(&mut self, at: usize, address: Address) {
        let longest = if self.has_wrong_addresses() {
            self.aftermath.pick(&[TIMEOUT / 100, TIMEOUT])
        } else {
            Duration::ZERO
        };
        let time = if longest.is_zero() { longest } else { self.aftermath.time(longest / 10, longest) };
        let ends = self.now + time;
        self.nodes[at].life.iter_mut().for_each(|life| life.probes.push((ends, address.clone())));
    }

    /// Reports those of its probes whose time is over.
    pub fn end_probes(&mut self, at: usize) {
        let (now, Some(life)) = (self.now, &mut self.nodes[at].life) else { return };
        let ended: Vec<_> = life.probes.extract_if(.., |(ends, _)| *ends <= now).collect();
        for (_, address) in ended {
            let there = address.socket().map(place).filter(|there| self.reaches(at, *there));
            self.report_probe(at, address, there);
        }
    }

    /// The node's network dials a joiner before it passes the join request on. A joiner whose request arrived is reachable.
    pub fn probe_joiner(&mut self, at: usize, joiner: usize, address: Address) {
        let there = address.socket().map(place).filter(|there| *there == joiner || self.reaches(at, *there));
        self.report_probe(at, address, there);
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        let (one, other) = (End::Node(from), End::Node(to));
        self.answers(to) && (from == to || !self.links.is_cut(one, other) && !self.links.is_cut(other, one))
    }

    fn report_probe(&self, at: usize, address: Address, there: Option<usize>) {
        let responder = match there.and_then(|there| self.admission(there)) {
            Some(found) => {
                Responder::Node { incarnation: found.incarnation(), cluster_id: found.cluster_id() }
            }
            None => Responder::Nobody("no answer".into()),
        };
        let Some(life) = &self.nodes[at].life else { return };
        life.inbox.push(Lane::Own, Input::Probed(address, responder)).expect("it has no bound");
    }
}
