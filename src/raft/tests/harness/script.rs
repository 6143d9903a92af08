//! Golden scripts: commands, then their expected trace. `UPDATE=1 cargo test --lib raft` rewrites the traces; review the diff.
//!
//! A script is blocks of commands, a line `----`, and the trace up to the next empty line. `#` begins a
//! comment. A line of trace is a message that arrived (`->`) or was lost (`-x`), or something a core asked of
//! its driver.
//!
//! | command | does |
//! |---|---|
//! | `cluster 3 [knob=value …] [n3.knob=value …]` | new members, each with the bootstrap entry |
//! | `founded 3 [knob=value …]` | the same, led by n1, which has committed a configuration at index 3 |
//! | …, the knob `static=1` | their logs name the voters without disk ids |
//! | …, the knob `map=100` | bytes of a snapshot for each entry; default 0 |
//! | `restore n1 log=1,1,2 [term=3] [vote=n2] [snapshot=2]` | a member with this disk: one term an entry |
//! | `campaign n1` | ticks it until it asks for votes |
//! | `elect n1` | `campaign`, then `settle` |
//! | `tick n1 [5]`, `tick all [5]` | lets time pass |
//! | `pass 400` | lets time pass and delivers all messages, without a trace |
//! | `propose n1 x [size=100] [count=3]` | a command |
//! | `read n1 [count]` | a linearizable read |
//! | `hand_over n1` | starts a leadership transfer |
//! | `settle` | delivers until no message is in flight |
//! | `deliver n1->n2 [count]`, `drop n1->n2 [count]` | the next (default: all) messages of a link |
//! | `cut n1 n2`, `cut n1`, `heal` | links down, both ways; all up again |
//! | `hold n1`, `sync n1 [count]`, `release n1` | syncs end on command; the next; by themselves |
//! | `restart n1 [checked]` | starts it, with the startup check only if `checked` |
//! | `crash n1`, `lose n1 3 [term=2]` | stops; its disk loses the entries above 3, and the later terms and votes |
//! | `snapshot n1` | publishes a snapshot of what is applied |
//! | `transfer n1->n3 [fail] [unheard] [early]` | its snapshot arrives, or as described below |
//! | `inject n2->n1 t5 heartbeat …` | delivers a forged message |
//! | `join n4 [n1]` | starts a node on a new disk: empty, or with what n1 has applied |
//! | `found n1` | founds a cluster in its empty log |
//! | `change n1`, `change n1 n4?`, `change n1 -n3` | asks for another configuration |
//! | `connect n1` | connects it to all running nodes |
//! | `met n1 n2` | n1 gets a hello from n2 |
//! | `wish n1 join n4 [copy] [instead_of=n3] [empty] [moved]` | n4 requests to join, as if its log were `empty`, or from elsewhere |
//! | `wish n1 remove n3`, `allow n3`, `lead [n2]`, `revoke` | an operator's requests |
//! | `check_voters n1`, `tolerance n1` | begins a count of the voters; shows its result |
//! | `configuration n1` | shows the configuration |
//! | `status n1`, `log n1`, `queue` | shows |
//!
//! A transfer can `fail`, arrive without an acknowledgement (`unheard`), or be acknowledged before the driver's
//! report of it (`early`).

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

use bytes::Bytes;
use raftmap_storage::types::{Entry, HardState, Index, NodeId, Position, SnapshotId, Term};

use super::cluster::{Cluster, Envelope, Voters, address, config, disk_id};
use super::disk::{Disk, Queue};
use super::trace::{describe, describe_configuration, role};
use crate::raft::entry;
use crate::raft::membership::configuration::Role;
use crate::raft::membership::request::{AdminError, AdminRequest, JoinRequest, JoinerWantedRole};
use crate::raft::message::AppendOutcome;
use crate::raft::tests::members::{found, joiner, member, request_change};
use crate::raft::{Append, Incarnation, Message, MessageBody, NodeRunId, PeerReplicationState, RoleKind};

/// Runs `src/raft/testscripts/{name}.txt`; `name` includes the folder.
pub(in crate::raft::tests) fn run(name: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("src/raft/testscripts/{name}.txt"));
    let expected = std::fs::read_to_string(&path).unwrap();
    let mut cluster = Cluster::default();
    let mut actual = String::new();
    let mut in_trace = false;
    for line in expected.lines() {
        if in_trace {
            in_trace = !line.is_empty();
            if !line.is_empty() {
                continue;
            }
        }
        writeln!(actual, "{line}").unwrap();
        if line == "----" {
            in_trace = true;
            cluster.check_logs_and_maps();
            for traced in cluster.trace.drain(..) {
                writeln!(actual, "{traced}").unwrap();
            }
        } else if !line.is_empty() && !line.starts_with('#') {
            command(&mut cluster, line);
        }
    }
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(&path, &actual).unwrap();
    } else if actual != expected {
        let differs = actual.lines().zip(expected.lines()).position(|(a, e)| a != e).unwrap_or(0);
        let from = |text: &str| text.lines().skip(differs).take(8).collect::<Vec<_>>().join("\n");
        let (is, was) = (from(&actual), from(&expected));
        panic!("{}:{}: the trace differs. It is\n{is}\nand was\n{was}", path.display(), differs + 1);
    }
}

/// The arguments of a command: positional, and `key=value`.
struct CommandArgs<'a> {
    plain: Vec<&'a str>,
    named: BTreeMap<&'a str, &'a str>,
}

impl<'a> CommandArgs<'a> {
    fn new(line: &'a str) -> Self {
        let (named, plain): (Vec<&str>, Vec<&str>) =
            line.split_whitespace().partition(|word| word.contains('='));
        Self { plain, named: named.into_iter().filter_map(|word| word.split_once('=')).collect() }
    }

    fn get(&self, at: usize) -> &'a str {
        self.plain.get(at).unwrap_or_else(|| panic!("an argument is missing: {:?}", self.plain))
    }

    fn count(&self, at: usize) -> usize {
        self.plain.get(at).map_or(1, |word| word.parse().unwrap())
    }

    fn number(&self, name: &str) -> u64 {
        self.named.get(name).map_or(0, |value| value.parse().unwrap())
    }

    fn has(&self, word: &str) -> bool {
        self.plain.contains(&word)
    }
}

fn node(word: &str) -> NodeId {
    NodeId(word.strip_prefix('n').and_then(|id| id.parse().ok()).unwrap_or_else(|| panic!("node: {word}")))
}

fn link(word: &str) -> (NodeId, NodeId) {
    let (from, to) = word.split_once("->").unwrap_or_else(|| panic!("link: {word}"));
    (node(from), node(to))
}

fn position(word: &str) -> Position {
    let (index, term) = word.split_once('@').unwrap_or_else(|| panic!("position: {word}"));
    Position::new(index.parse().unwrap(), term.parse().unwrap())
}

fn command(cluster: &mut Cluster, line: &str) {
    let args = CommandArgs::new(line);
    match args.get(0) {
        "cluster" => start_cluster(cluster, &args),
        "founded" => {
            start_cluster(cluster, &args);
            for line in ["elect n1", "change n1", "settle", "tick n1 3", "settle"] {
                command(cluster, line);
            }
            cluster.trace.clear();
        }
        "restore" => restore(cluster, &args),
        "campaign" => campaign(cluster, node(args.get(1))),
        "elect" => {
            campaign(cluster, node(args.get(1)));
            settle(cluster);
        }
        "tick" => tick(cluster, &args),
        "pass" => {
            let traced = cluster.trace.len();
            for _ in 0..args.count(1) {
                cluster.ids().into_iter().for_each(|id| cluster.tick(id));
                settle(cluster);
            }
            cluster.trace.truncate(traced);
        }
        "propose" => propose(cluster, &args),
        "read" => (0..args.count(2)).for_each(|_| read(cluster, node(args.get(1)))),
        "hand_over" => {
            let id = node(args.get(1));
            if !cluster.raft(id).unwrap().transfer_leadership() {
                cluster.trace_line(format!("n{id} has nobody to hand over to"));
            }
            cluster.process_ready(id);
        }
        "settle" => settle(cluster),
        "deliver" => deliver_or_drop_on_link(cluster, &args, true),
        "drop" => deliver_or_drop_on_link(cluster, &args, false),
        "cut" => cut(cluster, &args),
        "heal" => cluster.cut.clear(),
        "hold" => cluster.member(node(args.get(1))).held = true,
        "sync" => {
            let id = node(args.get(1));
            (0..args.count(2)).for_each(|_| cluster.sync(id));
            cluster.process_ready(id);
        }
        "release" => {
            cluster.member(node(args.get(1))).held = false;
            cluster.process_ready(node(args.get(1)));
        }
        "crash" => cluster.crash(node(args.get(1)), 0),
        "restart" if args.has("checked") => cluster.start(node(args.get(1))),
        "restart" => cluster.start_unchecked(node(args.get(1))),
        "lose" => lose_synced_data(cluster, &args),
        "snapshot" => {
            cluster.snapshot(node(args.get(1)));
        }
        "transfer" => transfer(cluster, &args),
        "inject" => inject(cluster, &args),
        "join" => cluster.join(node(args.get(1)), args.plain.get(2).map(|from| node(from))),
        "found" => {
            let id = node(args.get(1));
            found(cluster.raft(id).unwrap());
            cluster.process_ready(id);
        }
        "change" => change(cluster, &args),
        "connect" => cluster.connect(node(args.get(1))),
        "met" => {
            let incarnation = cluster.incarnation(node(args.get(2)));
            cluster
                .raft(node(args.get(1)))
                .unwrap()
                .on_peer_connected(incarnation, ([127, 0, 0, 1], 7000).into());
        }
        "wish" => admin_request(cluster, &args),
        "configuration" => {
            let id = node(args.get(1));
            let configuration = describe_configuration(cluster.raft(id).unwrap().configuration());
            cluster.trace_line(format!("n{id} counts {configuration}"));
        }
        "check_voters" => {
            let id = node(args.get(1));
            cluster.voter_check = cluster.raft(id).unwrap().start_voter_liveness_check();
            cluster.process_ready(id);
        }
        "tolerance" => {
            let (id, check) = (node(args.get(1)), cluster.voter_check.unwrap());
            let tolerance = cluster.raft(id).unwrap().tolerance(&check);
            cluster.trace_line(format!("n{id} tolerates: {tolerance:?}"));
        }
        "status" => status(cluster, node(args.get(1))),
        "log" => show_log(cluster, node(args.get(1))),
        "queue" => queue(cluster),
        unknown => panic!("command: {unknown}"),
    }
}

fn start_cluster(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let naming = if args.number("static") > 0 { Voters::Static } else { Voters::WithDiskIds };
    *cluster = Cluster::stored(naming, args.get(1).parse().unwrap(), |id| {
        let mut config = config(id);
        let own = format!("n{id}.");
        for (knob, value) in &args.named {
            let value: usize = value.parse().unwrap();
            let knob = match knob.split_once('.') {
                Some(_) => knob.strip_prefix(&own).unwrap_or("another's"),
                None => knob,
            };
            match knob {
                "another's" | "map" | "static" => {}
                "entries" => config.append_entries_max = value,
                "bytes" => config.append_bytes_max = value,
                "window" => config.inflight_appends_max = value,
                "window_bytes" => config.inflight_bytes_max = value,
                "uncommitted" => config.uncommitted_bytes_max = value as u64,
                "log_bytes" => config.log_bytes_max = Some(value as u64),
                "tail" => config.tail_bytes = value,
                "tick_ms" => config.tick_ms = value as u64,
                unknown => panic!("knob: {unknown}"),
            }
        }
        config
    });
    cluster.map_bytes = args.number("map");
}

fn restore(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let id = node(args.get(1));
    let terms = args.named.get("log").map_or(Vec::new(), |terms| terms.split(',').collect());
    let entry = |(at, term): (usize, &&str)| {
        let position = Position::new(at as u64 + 1, term.parse().unwrap());
        Entry::new(position, entry::command_payload(position.to_string().as_bytes()))
    };
    let mut log: Vec<Entry> = terms.iter().enumerate().map(entry).collect();
    let snapshotted = args.number("snapshot") as usize;
    let snapshot = (snapshotted > 0).then(|| cluster.add_file(log[..snapshotted].to_vec()));
    let last_term = log.last().map_or(Term(1), |entry| entry.position.term);
    let log = log.split_off(snapshotted);
    let term = args.named.get("term").map_or(last_term, |term| Term(term.parse().unwrap()));
    let vote = args.named.get("vote").map(|vote| node(vote));
    let member = cluster.member(id);
    member.disk = Disk { hard_state: HardState { term, vote }, snapshot, log, ..Disk::default() };
    member.queue = Queue::new();
    cluster.start_unchecked(id);
}

fn campaign(cluster: &mut Cluster, id: NodeId) {
    for _ in 0..100 {
        let before = cluster.raft(id).unwrap().soft_state();
        cluster.tick(id);
        let after = cluster.raft(id).unwrap().soft_state();
        let asks = after.role != RoleKind::Follower && after.role != before.role;
        if asks || before.role == RoleKind::PreCandidate {
            return;
        }
    }
    cluster.trace_line(format!("n{id} does not campaign"));
}

fn tick(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let ids = match args.get(1) {
        "all" => cluster.ids(),
        one => vec![node(one)],
    };
    for _ in 0..args.count(2) {
        ids.iter().for_each(|id| cluster.tick(*id));
    }
}

fn propose(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let id = node(args.get(1));
    let size = args.number("size") as usize;
    for _ in 0..args.number("count").max(1) {
        let payload = match args.get(2) {
            "no-op" => entry::no_op_payload(),
            "kind3" => Bytes::from_static(&[3]),
            "empty" => Bytes::new(),
            text => {
                let mut body = text.as_bytes().to_vec();
                body.resize(body.len().max(size), b'.');
                entry::command_payload(&body)
            }
        };
        let outcome = cluster.raft(id).unwrap().propose(payload);
        match outcome {
            Ok(position) => cluster.trace_line(format!("n{id} takes {position}")),
            Err(error) => cluster.trace_line(format!("n{id} refuses: {error}")),
        }
    }
    cluster.process_ready(id);
}

/// `change n1` repeats the configuration. `n4?` adds a joiner, `n4?n3` one that replaces n3, and `(n4)` a
/// learner. `-n3` removes a member.
fn change(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let id = node(args.get(1));
    let mut next = (**cluster.raft(id).unwrap().configuration()).clone();
    for word in &args.plain[2..] {
        if let Some(gone) = word.strip_prefix('-') {
            next.members.remove(&node(gone));
        } else {
            let (name, role) = match word.split_once('?') {
                Some((name, other)) => {
                    let replacing = (!other.is_empty()).then(|| node(other));
                    (name, Role::Joining { replacing })
                }
                None => (word.trim_matches(['(', ')']), Role::Learner),
            };
            let incarnation = cluster.incarnation(node(name));
            next.members.insert(incarnation.id, member(incarnation, role));
        }
    }
    let output = match request_change(cluster, id, next) {
        Ok(position) => format!("n{id} takes {position}"),
        Err(error) => format!("n{id} refuses: {error}"),
    };
    cluster.trace_line(output);
    cluster.process_ready(id);
}

fn admin_request(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let id = node(args.get(1));
    let target = args.plain.get(3).map(|target| node(target));
    let admin_request = match args.get(2) {
        "join" => {
            let wanted_role = match args.has("copy") {
                true => JoinerWantedRole::Copy,
                false => JoinerWantedRole::Vote {
                    replacing: args.named.get("instead_of").map(|other| node(other)),
                },
            };
            let joiner = joiner(cluster, target.unwrap(), wanted_role);
            let origin = joiner.origin.filter(|_| !args.has("empty"));
            let address = if args.has("moved") { address(NodeId(90)) } else { joiner.address };
            AdminRequest::Join(JoinRequest { origin, address, ..joiner })
        }
        "remove" => AdminRequest::Remove(target.unwrap()),
        "allow" => AdminRequest::Allow(target.unwrap()),
        "lead" => AdminRequest::Lead(target),
        "revoke" => AdminRequest::Revoke([1; 32]),
        unknown => panic!("wish: {unknown}"),
    };
    let output = match cluster.raft(id).unwrap().admin_request(&admin_request) {
        Ok(()) => format!("n{id} grants it"),
        Err(AdminError::NotLeader { leader }) => format!("n{id} is not the leader, {leader:?} is"),
        Err(error) => format!("n{id} answers: {error}"),
    };
    cluster.trace_line(output);
    cluster.process_ready(id);
}

fn read(cluster: &mut Cluster, id: NodeId) {
    match cluster.read(id).unwrap() {
        Ok(read) => cluster.trace_line(format!("n{id} takes read {}", read.0)),
        Err(error) => cluster.trace_line(format!("n{id} refuses: {error}")),
    }
}

fn settle(cluster: &mut Cluster) {
    cluster.ids().into_iter().for_each(|id| cluster.process_ready(id));
    for _ in 0..10_000 {
        let Some(envelope) = cluster.network.pop_front() else { return };
        deliver_or_drop(cluster, envelope, true);
    }
    panic!("the cluster does not settle");
}

fn deliver_or_drop(cluster: &mut Cluster, envelope: Envelope, arrives: bool) {
    let arrives = arrives && !cluster.is_cut(envelope.from.id, envelope.to);
    let sign = if arrives { "->" } else { "-x" };
    cluster.trace_line(format!(
        "n{} {sign} n{} {}",
        envelope.from.id,
        envelope.to,
        describe(&envelope.message)
    ));
    if arrives {
        cluster.deliver(envelope);
    }
}

/// Delivers or drops the messages on a link.
fn deliver_or_drop_on_link(cluster: &mut Cluster, args: &CommandArgs<'_>, arrives: bool) {
    let (from, to) = link(args.get(1));
    cluster.process_ready(from);
    for _ in 0..args.plain.get(2).map_or(usize::MAX, |count| count.parse().unwrap()) {
        let on_link = |envelope: &Envelope| envelope.from.id == from && envelope.to == to;
        let Some(at) = cluster.network.iter().position(on_link) else { return };
        let envelope = cluster.network.remove(at).unwrap();
        deliver_or_drop(cluster, envelope, arrives);
    }
}

fn cut(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let one = node(args.get(1));
    let others = match args.plain.get(2) {
        Some(other) => vec![node(other)],
        None => cluster.ids(),
    };
    for other in others {
        cluster.cut.extend([(one, other), (other, one)]);
    }
}

/// Makes a disk lose synced data.
fn lose_synced_data(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let member = cluster.member(node(args.get(1)));
    assert!(member.raft.is_none(), "crash the node first");
    let keep = args.count(2) - member.disk.base().index.0 as usize;
    member.disk.log.truncate(keep);
    if let Some(term) = args.named.get("term") {
        member.disk.hard_state = HardState { term: Term(term.parse().unwrap()), vote: None };
    }
    cluster.has_lost_data = true;
}

fn transfer(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let (from, to) = link(args.get(1));
    let snapshot = cluster.member(from).disk.snapshot.unwrap();
    let sender = cluster.raft(from).unwrap();
    let term = sender.status().term;
    assert!(sender.sends_snapshot(), "the leader has not requested a transfer");
    let result = if args.has("fail") { Err(()) } else { Ok(snapshot) };
    if args.has("early") {
        cluster.install(from, to, term, snapshot);
        settle(cluster);
    }
    let incarnation = cluster.incarnation(to);
    if let Some(sender) = cluster.raft(from) {
        sender.on_snapshot_transfer_result(incarnation, result);
    }
    cluster.process_ready(from);
    if !args.has("fail") && !args.has("unheard") && !args.has("early") {
        cluster.install(from, to, term, snapshot);
    }
}

fn inject(cluster: &mut Cluster, args: &CommandArgs<'_>) {
    let (from, to) = link(args.get(1));
    let term = Term(args.get(2).strip_prefix('t').unwrap().parse().unwrap());
    let position_arg = |name: &str| args.named.get(name).map_or(Position::ZERO, |word| position(word));
    let index = |name: &str| Index(args.number(name));
    let granted = args.has("granted");
    let body = match args.get(3) {
        "PreVote" => MessageBody::PreVote { last: position_arg("last") },
        "PreVoteReply" => MessageBody::PreVoteReply { granted },
        "Vote" => MessageBody::Vote { last: position_arg("last"), transfer: args.has("transfer") },
        "VoteReply" => MessageBody::VoteReply { granted },
        "Append" => {
            let (number, prev) = (args.number("number"), position_arg("prev"));
            MessageBody::Append(Append {
                number,
                prev,
                commit: index("commit"),
                entries: injected_entries(args),
            })
        }
        "Accepted" => MessageBody::AppendReply(AppendOutcome::Accepted {
            matched: index("matched"),
            full: args.has("full"),
        }),
        "Rejected" => MessageBody::AppendReply(AppendOutcome::Rejected {
            number: args.number("number"),
            prev: index("prev"),
            last: index("last"),
            conflict: args.named.get("conflict").map(|word| position(word)),
        }),
        "Heartbeat" => MessageBody::Heartbeat { commit: index("commit"), round: args.number("round") },
        "HeartbeatReply" => {
            MessageBody::HeartbeatReply { round: args.number("round"), stuck: args.has("stuck") }
        }
        "InstallSnapshot" => {
            cluster.has_lost_data = true; // no member ever had these entries
            let position = position_arg("snapshot");
            let content: Vec<Entry> = (1..=position.index.0)
                .map(|index| Position { index: Index(index), ..position })
                .map(|position| Entry::new(position, entry::command_payload(position.to_string().as_bytes())))
                .collect();
            let snapshot = match content.is_empty() {
                true => SnapshotId { position, length: 0, digest: [0; 32] },
                false => cluster.add_file(content),
            };
            let configuration = cluster.configuration_of(&[]);
            MessageBody::InstallSnapshot { snapshot, configuration }
        }
        "TimeoutNow" => MessageBody::TimeoutNow,
        "GreetingRequest" => {
            MessageBody::GreetingRequest { start: NodeRunId { count: args.number("start"), mark: 0 } }
        }
        unknown => panic!("message: {unknown}"),
    };
    let from = match args.named.get("disk") {
        Some(count) => Incarnation { id: from, disk: disk_id(from, count.parse().unwrap()) },
        None => Incarnation { id: from, disk: disk_id(from, 1) },
    };
    deliver_or_drop(cluster, Envelope { from, to, message: Message { term, body } }, true);
}

fn injected_entries(args: &CommandArgs<'_>) -> Vec<Entry> {
    let positions = args.named.get("entries").map_or(Vec::new(), |list| list.split(',').collect());
    let mut entries: Vec<Entry> = positions
        .into_iter()
        .map(position)
        .map(|position| Entry::new(position, entry::command_payload(position.to_string().as_bytes())))
        .collect();
    if args.has("damaged") {
        entries.iter_mut().for_each(|entry| entry.payload_crc ^= 1);
    }
    if args.has("reserved") {
        entries.iter_mut().for_each(|entry| *entry = Entry::new(entry.position, Bytes::from_static(&[9])));
    }
    entries
}

fn status(cluster: &mut Cluster, id: NodeId) {
    let status = cluster.raft(id).unwrap().status();
    let mut line = format!(
        "n{id} {} t{} last={} committed={} applied={} durable={}",
        role(status.role),
        status.term,
        status.last,
        status.committed,
        status.applied,
        status.durable
    );
    if status.snapshot > Index(0) {
        write!(line, " snapshot={}", status.snapshot).unwrap();
    }
    write!(line, " bytes={}", status.raft_state_bytes).unwrap();
    if status.dropped > 0 {
        write!(line, " dropped={}", status.dropped).unwrap();
    }
    for peer in &status.peers {
        let state = match peer.state {
            PeerReplicationState::Probe => "probe",
            PeerReplicationState::Replicate => "replicate",
            PeerReplicationState::Snapshot => "snapshot",
        };
        write!(line, " [n{} matched={} next={} {state}]", peer.id, peer.matched, peer.next).unwrap();
    }
    cluster.trace_line(line);
}

fn show_log(cluster: &mut Cluster, id: NodeId) {
    let log = &cluster.raft(id).unwrap().core.log;
    let base = log.base();
    let mut line = format!("n{id} log:");
    if base.index > Index(0) {
        write!(line, " ({base})").unwrap();
    }
    for index in base.index.next().0..=log.last().index.0 {
        write!(line, " {}", log.position_at(Index(index)).unwrap()).unwrap();
    }
    cluster.trace_line(line);
}

fn queue(cluster: &mut Cluster) {
    for envelope in cluster.network.clone() {
        cluster.trace_line(format!(
            "n{} .. n{} {}",
            envelope.from.id,
            envelope.to,
            describe(&envelope.message)
        ));
    }
}
