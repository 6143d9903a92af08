//! Makes up the entries that an old cluster has logged.
//!
//! | term | entries                                                                                            |
//! |------|----------------------------------------------------------------------------------------------------|
//! | 1    | the bootstrap entry, which lists all initial voters                                                |
//! | 2    | a no-op, perhaps the id entry, from version 2 on a configuration, a session, and puts              |
//! | 3    | a no-op, puts, perhaps a joining member, and then the *tail*, which is not known to be committed   |
//!
//! The leader of term 2 may have logged more puts, the *branch*, which no other member got.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmap::cluster::ClusterUuid;
use raftmap::kv::{
    ApplyOutcome, Command, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner,
    StateMachine, Transact, Transaction, Write,
};
use raftmap::raft::Leadership;
use raftmap::raft::entry::{BootstrapEntry, command_payload, no_op_payload};
use raftmap::raft::membership::configuration::{Configuration, Member, Role};
use raftmap::storage::types::{Entry, Index, Position, Term};

use super::{LAST_OLD_TERM, OldLogs, Unfinished};
use crate::node::{CLUSTER, SimNode};
use crate::rng::SimRng;

/// The owner of the old cluster's only session.
const OWNER: SessionOwner = SessionOwner([9; 16]);
/// The place of the cluster version in an encoded configuration.
const CLUSTER_VERSION_OFFSET: usize = 2;
/// The log time that marks the id entry.
const ID_ENTRY_TIME: LogTime = LogTime(1);
/// The TTL of the old keys that have one. They expire early in the world, before or after the raise.
const TTL: Duration = Duration::from_millis(700);

/// An entry, and the state after it.
#[derive(Clone)]
pub(super) struct Step {
    pub(super) entry: Entry,
    pub(super) map: StateMachine,
    pub(super) configuration: Arc<Configuration>,
}

/// Everything that any member of the old cluster has logged.
pub(super) struct OldHistory {
    /// The log of the last leader, from index 1.
    pub(super) trunk: Vec<Step>,
    /// The log of the leader before it.
    pub(super) branch: Vec<Step>,
    /// The number of entries that `trunk` and `branch` share.
    pub(super) shared: usize,
    /// The number of committed entries.
    pub(super) committed: usize,
    /// The cluster id, if a committed entry has it.
    pub(super) id: Option<ClusterUuid>,
    /// The id entry, if the log has one.
    pub(super) id_entry: Option<Entry>,
    /// The committed keys without a TTL, each with the index of its put.
    pub(super) keys: Vec<(String, Index)>,
}

/// A log that is being made up.
#[derive(Clone)]
struct LogBuilder {
    steps: Vec<Step>,
    term: Term,
    /// The cluster version with which a configuration is written.
    version: u8,
    session: SessionId,
    keys: Vec<(String, Index)>,
}

impl OldHistory {
    /// Draws the history of the cluster of `nodes`, whose directories must have their disk ids.
    pub(super) fn draw(plan: OldLogs, nodes: &[SimNode], limits: Limits, rng: &mut SimRng) -> Self {
        let id = ClusterUuid::from_bytes(std::array::from_fn(|_| rng.draw() as u8));
        let last = nodes.last().expect("a cluster has a node");
        let initial =
            if plan.unfinished == Unfinished::Promotion { &nodes[..nodes.len() - 1] } else { nodes };

        let mut log = LogBuilder::bootstrap(initial, limits);
        log.begin_term(LAST_OLD_TERM.0 - 1);
        let mut id_entry = None;
        if plan.has_id_entry {
            let request = Request::Close { owner: SessionOwner(id.to_bytes()), session: SessionId(0) };
            log.propose(Proposal { at: ID_ENTRY_TIME, request });
            id_entry = Some(log.last().entry.clone());
        }
        if plan.version > 1 {
            log.version = plan.version;
            log.configure(first_configuration(id, initial));
        }
        log.open_session();
        log.put_keys(rng.between(1, 4), rng);

        let shared = log.steps.len();
        let mut branch = log.clone();
        branch.put_keys(rng.between(1, 3), rng);

        log.begin_term(LAST_OLD_TERM.0);
        log.put_keys(rng.between(1, 4), rng);
        if plan.unfinished == Unfinished::Promotion {
            let mut next = log.configuration();
            next.members.insert(last.id(), member(last, Role::Joining { replacing: None }));
            log.configure(next);
        }
        let committed = log.steps.len();
        let keys = log.keys.clone();

        log.put_keys(rng.below(3), rng);
        if let Some(next) = log.unfinished_configuration(plan.unfinished, id, nodes, rng) {
            log.configure(next);
        }

        let has_id = plan.has_id_entry || plan.version > 1;
        Self {
            trunk: log.steps,
            branch: branch.steps,
            shared,
            committed,
            id: has_id.then_some(id),
            id_entry,
            keys,
        }
    }
}

impl LogBuilder {
    fn bootstrap(voters: &[SimNode], limits: Limits) -> Self {
        let voters = voters.iter().map(SimNode::id).collect();
        let configuration = Arc::new(Configuration::from_bootstrap_voters(&voters));
        let encoded_limits = limits.encode().expect("the limits are valid").into();
        let entry =
            BootstrapEntry { cluster: CLUSTER, voters, limits: encoded_limits }.entry().expect("it is valid");

        let mut map = StateMachine::new(limits);
        map.skip_entry(entry.position);
        let term = entry.position.term;
        Self {
            steps: vec![Step { entry, map, configuration }],
            term,
            version: 1,
            session: SessionId(0),
            keys: Vec::new(),
        }
    }

    fn last(&self) -> &Step {
        self.steps.last().expect("a log has its bootstrap entry")
    }

    fn configuration(&self) -> Configuration {
        Configuration::clone(&self.last().configuration)
    }

    fn next_index(&self) -> Index {
        self.last().entry.position.index.next()
    }

    /// Appends an entry, and returns its step, to which the caller must apply the entry.
    fn append(&mut self, payload: Bytes) -> &mut Step {
        let entry = Entry::new(Position { index: self.next_index(), term: self.term }, payload);
        self.steps.push(Step { entry, ..self.last().clone() });
        self.steps.last_mut().expect("it was just pushed")
    }

    fn begin_term(&mut self, term: u64) {
        self.term = Term(term);
        let step = self.append(no_op_payload());
        step.map.skip_entry(step.entry.position);
    }

    fn configure(&mut self, configuration: Configuration) {
        let mut payload = configuration.encode().expect("the configuration is valid").to_vec();
        payload[CLUSTER_VERSION_OFFSET] = self.version;
        let step = self.append(payload.into());
        step.map.skip_entry(step.entry.position);
        step.configuration = Arc::new(Configuration { leaderships: None, ..configuration });
    }

    fn propose(&mut self, proposal: Proposal) -> ApplyOutcome {
        let mut body = Vec::new();
        proposal.encode_into(&mut body, self.last().map.limits()).expect("it is within the limits");
        let step = self.append(command_payload(&body));
        step.map.apply(step.entry.position, proposal).expect("the map is in memory")
    }

    /// Proposes a client's request. Log time advances by a millisecond with each index.
    fn request(&mut self, request: Request) -> ApplyOutcome {
        self.propose(Proposal { at: LogTime(self.next_index().0), request })
    }

    fn open_session(&mut self) {
        let outcome = self.request(Request::Open { owner: OWNER });
        let ApplyOutcome::Opened { session } = outcome else { panic!("no session is opened: {outcome:?}") };
        self.session = session;
    }

    /// Puts `count` new keys. From version 2 on, some have a TTL.
    fn put_keys(&mut self, count: u64, rng: &mut SimRng) {
        for _ in 0..count {
            let index = self.next_index();
            let key = format!("old-{}-{index}", self.term);
            let id = RequestId { session: self.session, sequence: index.0, acked_below: index.0 };

            let request = if self.version > 1 && rng.below(3) == 0 {
                let transaction = Transaction::new().put_for(key, "expires", TTL);
                Request::Transact { owner: OWNER, transact: Transact { id, transaction } }
            } else {
                self.keys.push((key.clone(), index));
                let command = Command::Put { key: key.clone().into(), value: key.into() };
                Request::Write { owner: OWNER, write: Write { id, command } }
            };
            let outcome = self.request(request);
            assert!(!matches!(outcome, ApplyOutcome::Refused { .. }), "{outcome:?}");
        }
    }

    /// Returns the configuration that the last leader has appended at the end of its log, if any.
    fn unfinished_configuration(
        &mut self,
        unfinished: Unfinished,
        id: ClusterUuid,
        nodes: &[SimNode],
        rng: &mut SimRng,
    ) -> Option<Configuration> {
        let last = nodes.last()?;
        let mut next = self.configuration();
        match unfinished {
            Unfinished::Nothing => return None,
            Unfinished::Raise(version) => {
                self.version = version;
                next = first_configuration(id, nodes);
                if version >= 6 {
                    next.leaderships =
                        Some(Leadership { first: self.next_index(), id: rng.between(1, 1 << 40) }.into());
                }
            }
            Unfinished::Removal => {
                next.outgoing = next.incoming_voters();
                next.members.remove(&last.id());
                next.closed.insert(last.id());
            }
            Unfinished::Promotion => {
                next.outgoing = next.incoming_voters();
                next.members.insert(last.id(), member(last, Role::Voter));
            }
        }
        Some(next)
    }
}

/// Returns a configuration in which `voters` are the only members.
fn first_configuration(id: ClusterUuid, voters: &[SimNode]) -> Configuration {
    let mut configuration = Configuration::from_bootstrap_voters(&[].into());
    configuration.origin[..16].copy_from_slice(&id.to_bytes());
    configuration.members = voters.iter().map(|node| (node.id(), member(node, Role::Voter))).collect();
    configuration
}

fn member(node: &SimNode, role: Role) -> Member {
    Member { disk: node.incarnation().disk, role, address: Some(node.config.listen.into()) }
}
