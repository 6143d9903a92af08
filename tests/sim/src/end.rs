//! The end of a world: the faults stop, a majority is healed, and everything must come right within bounded
//! time, a minority that stays broken or not. Then what clients saw is judged, and what the disks hold.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::raft::RoleKind;
use raftmap::raft::membership::request::AdminRequest;
use raftmap::storage::model::Cut;
use raftmap::storage::types::NodeId;

use crate::atlas::{Harm, spoiled};
use crate::damage::copied;
use crate::history;
use crate::net::End;
use crate::node::Node;
use crate::world::{Event, World};

/// How long clients go on when the faults are over.
const AFTERMATH: Duration = Duration::from_millis(800);
/// By then everything must have come right.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// A member that has applied nothing for so long is not catching up.
const STALLED: Duration = Duration::from_secs(1);
/// A member that lacks more entries than this is far behind.
const FAR: u64 = 100;
/// How long members that are far behind may be catching up: several may share a slow disk, an entry at a time.
const CATCHING_UP_MAX: Duration = Duration::from_secs(4_000);
/// The longest election timeout of clusters whose level rises by itself while a world has patience.
const HASTY: Duration = Duration::from_millis(250);
/// How often that is looked at.
const LOOK: Duration = Duration::from_millis(50);
/// Syncs of a disk that hangs take this many times as long.
const HUNG: u32 = 1_000_000;

/// How a node stays broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Dead,
    CutOff,
    Stopped,
    DiskHangs,
}

fn leads(node: &Node) -> bool {
    node.life.as_ref().is_some_and(|life| life.replica.soft_state().role == RoleKind::Leader)
}

/// Segments that a disk may hold at the end beyond twice the log's bound: a snapshot is due at four, for only
/// whole ones go; the one being written; a spare.
const SEGMENTS_LEFT: u64 = 6;
/// Bytes of a segment that hold no frames.
const SEGMENT_HEADER: u64 = 4096;
/// The snapshot in force, the one before it, and one that never came whole.
const SNAPSHOTS_LEFT: u64 = 3;

/// What broke off is dropped when the next one begins.
const UNFINISHED_LEFT: usize = 1;

fn is_unfinished(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("tmp-"))
}

/// What all healthy members have applied in the calm.
#[derive(Debug, Default)]
pub struct Gained {
    applied: u64,
    since: Duration,
    /// For how long the last one was far behind, and coming nearer.
    catching_up: Duration,
}

impl World {
    /// Faults are over: from here on everything must come right.
    pub fn calm_down(&mut self) {
        self.trace.note(self.now, 0, "calm", 0, 0);
        self.calm = Some(self.now);
        self.links.calm();
        if self.has_operator() {
            return self.operator_goes_home();
        }
        if self.rests_before_total_damage() || self.ends_in_total_damage() {
            return;
        }
        if self.setup.speaks.need_to_meet() && !self.setup.speaks.may_change() {
            self.upgrade();
        }
        if self.setup.faults.crippled {
            self.cripple();
        }
        for at in 0..self.nodes.len() {
            if !self.broken.contains(&at) {
                self.mend(at);
            }
        }
        // Where elections take long, nobody waits until the first configuration comes by itself.
        if self.setup.speaks.may_change() && self.setup.timing.election_max > HASTY {
            self.want(AdminRequest::Revoke([1; 32]));
        }
        self.come_to_an_end();
    }

    /// Clients go on for a while, and then all must come to rest.
    pub fn come_to_an_end(&mut self) {
        self.after(AFTERMATH, Event::StopClients);
        self.after(AFTERMATH, Event::Look);
    }

    /// A minority stays as it is, or becomes worse.
    fn cripple(&mut self) {
        let minority = (self.nodes.len() - 1) / 2;
        self.broken = spoiled(&self.nodes).take(minority).collect();
        if !self.broken.is_empty() {
            self.trace.sometimes("the end came with a damaged node");
        }
        let room = minority - self.broken.len();
        let more = self.nemesis.between(room.min(1) as u64, room as u64) as usize;
        let sound =
            self.nemesis.shuffled(self.nodes.len()).into_iter().filter(|at| !self.broken.contains(at));
        for at in sound.take(more).collect::<Vec<_>>() {
            self.broken.insert(at);
            let fate = self.nemesis.pick(&[Fate::Dead, Fate::CutOff, Fate::Stopped, Fate::DiskHangs]);
            self.suffer(at, fate);
        }
    }

    fn suffer(&mut self, at: usize, fate: Fate) {
        match fate {
            Fate::Dead => {
                let crash = self.draw_crash();
                self.crash(at, crash);
                self.trace.sometimes("the end came with a dead node");
            }
            Fate::CutOff => {
                self.links.sever(End::Node(at));
                self.trace.sometimes("the end came with a node cut off");
            }
            Fate::Stopped => match &mut self.nodes[at].life {
                Some(life) => {
                    life.paused.get_or_insert_default();
                    self.trace.sometimes("the end came with a stopped process");
                }
                None => self.trace.sometimes("the end came with a dead node"),
            },
            Fate::DiskHangs => {
                self.nodes[at].slowness = HUNG;
                self.trace.sometimes("the end came with a disk that hangs");
            }
        }
    }

    pub fn mend(&mut self, at: usize) {
        self.heal_disk(at);
        let seed = self.disks.number();
        let node = &mut self.nodes[at];
        (node.locked_out, node.relapses) = (false, 0);
        if let Harm::Spoiled(sound) = &node.harm {
            node.disk = copied(sound, seed);
            node.harm = Harm::None;
        }
        let life = node.lives;
        self.at(self.now, Event::Resume(at, life));
        self.at(self.now, Event::Start(at));
    }

    pub fn look(&mut self) {
        self.end_changes();
        self.undo_rot_beyond_repair();
        match self.settled() {
            Ok(()) => self.over = true,
            Err(why) => {
                let since = self.now - self.calm.unwrap_or(self.now);
                let patience = match self.setup.speaks.may_change() {
                    // Before another disk gets a seat, the old one was silent for 20 times the longest election timeout.
                    // And several newcomers may read a long log back, an entry at a time.
                    true => 20 * PATIENCE,
                    // With a bound of 1,000 bytes a member takes a few entries from one snapshot to the next.
                    // Where the bound was lifted, it reads a long log back in appends of that size.
                    false if self.setup.rebound => 10 * PATIENCE,
                    false => PATIENCE,
                };
                let patience = if self.last_one_gains() { 20 * PATIENCE } else { patience };
                let patience = patience + self.gained.catching_up.min(CATCHING_UP_MAX);
                if since >= patience {
                    self.print_replicas();
                    panic!("{since:?} after the last fault: {why}");
                }
                // A client that has not got through yet goes on, and all of them while somebody broken leads:
                // a disk that hangs is noticed by the next write.
                let led = self.healthy().any(leads);
                for at in 0..self.clients.len() {
                    if self.clients[at].is_quiet() && !(self.got_through(at) && self.has_written() && led) {
                        self.clients[at].stopped = false;
                        self.issue(at);
                        self.clients[at].stopped = true;
                    }
                }
                self.after(LOOK, Event::Look);
            }
        }
    }

    /// Whether the member that is furthest behind has just come nearer: small appends, each read from a slow disk, take long.
    fn last_one_gains(&mut self) -> bool {
        let applied = |node: &Node| node.life.as_ref().map_or(0, |life| life.replica.map().applied_index().0);
        let least = self.healthy().map(applied).min().unwrap_or(0);
        if least > self.gained.applied {
            let is_far = self.healthy().any(|node| applied(node) > least + FAR);
            let took = if is_far { (self.now - self.gained.since).min(STALLED) } else { Duration::ZERO };
            let catching_up = self.gained.catching_up + took;
            self.gained = Gained { applied: least, since: self.now, catching_up };
        }
        self.now - self.gained.since < STALLED && self.healthy().any(|node| applied(node) > least)
    }

    /// The trace of a world that has stalled shows only its retries.
    fn print_replicas(&self) {
        for replica in self.nodes.iter().filter_map(|node| Some(&node.life.as_ref()?.replica)) {
            let (raft, configuration) = (replica.raft(), replica.raft().configuration());
            let [voters, outgoing] = [configuration.voters().collect(), configuration.outgoing().collect()]
                .map(|all: Vec<_>| Vec::from_iter(all.iter().map(|voter| voter.id.0)));
            eprintln!(
                "{:?}, voters {voters:?}, outgoing {outgoing:?}, {:?}",
                raft.status(),
                replica.damage()
            );
        }
    }

    fn got_through(&self, client: usize) -> bool {
        self.calm.is_some_and(|calm| self.last_done[client] > calm)
    }

    fn has_written(&self) -> bool {
        self.calm.is_some_and(|calm| self.last_write > calm)
    }

    fn healthy(&self) -> impl Iterator<Item = &Node> {
        let counts = |(at, node): &(usize, &Node)| !self.broken.contains(at) && !node.is_out;
        self.nodes.iter().enumerate().filter(counts).map(|(_, node)| node)
    }

    /// One leader, everybody healthy with the same state and nothing left in hand, every call at its end.
    fn settled(&self) -> Result<(), String> {
        for (at, client) in self.clients.iter().enumerate() {
            if !client.is_quiet() || !self.got_through(at) {
                return Err(format!("client {at} still waits"));
            }
        }
        if !self.has_written() {
            return Err("no write was acknowledged".into());
        }
        self.members_have_settled()?;
        self.followers_have_all()?;
        let mut states = Vec::new();
        for node in self.healthy() {
            let life = node.life.as_ref().ok_or_else(|| format!("node {} does not run", node.id()))?;
            self.promises.kept(&self.connections, node)?;
            let held = life.replica.held();
            let busy = life.writer.has_orders() || life.writer.is_syncing() || !life.jobs.is_empty();
            if held != Default::default() || busy {
                return Err(format!("node {} still holds {held:?}, or has work: {busy}", node.id()));
            }
            node.tables_have_settled()?;
            self.is_repaired(node)?;
            if life.replica.status().no_space {
                return Err(format!("node {} calls its disk full, and it has room", node.id()));
            }
            let raft = life.replica.raft().status();
            if raft.last.index != raft.committed {
                return Err(format!("node {} has a log to {}", node.id(), raft.last));
            }
            states.push((node.id(), raft.term, raft.role, raft.leader, raft.committed, raft.applied));
        }
        if self.transfers.values().any(|transfer| transfer.ends().iter().all(|at| !self.broken.contains(at)))
        {
            return Err("a snapshot is still on its way".into());
        }
        let leader = states.iter().find(|state| state.2 == RoleKind::Leader);
        let Some((leader, term, _, _, committed, _)) = leader.copied() else {
            return Err(format!("nobody leads: {states:?}"));
        };
        let alike = |state: &(NodeId, _, RoleKind, Option<NodeId>, _, _)| {
            (state.1, state.3, state.4, state.5) == (term, Some(leader), committed, committed)
        };
        if states.iter().all(alike) { Ok(()) } else { Err(format!("not alike: {states:?}")) }
    }

    /// Looks at everything that must hold at the end, when all nodes run but those that stay broken.
    pub fn judge(&mut self) {
        for at in 0..self.nodes.len() {
            self.note_struck(at);
            if self.broken.contains(&at) || self.nodes[at].is_out {
                continue;
            }
            let node = &self.nodes[at];
            let Some(life) = &node.life else { panic!("node {} does not run at the end", node.id()) };
            let (applied, digest) = (life.replica.map().applied_index(), node.digest(life.replica.map()));
            let digest = digest.expect("all damage is repaired");
            self.model.iter().for_each(|model| model.check(&life.replica.map().blocking()));
            self.must(self.keeps_little(at));
            let checked = self.watch.digest(node.id(), applied, digest);
            self.must(checked);
            // What a power cut at the very end would leave.
            let latent = matches!(node.harm, Harm::Latent);
            let disk = if latent { node.disk.kill() } else { node.disk.cut(Cut::LoseAll) };
            let recovered = self.must(self.nodes[at].look(&disk));
            let checked = self.nodes[at].shadow.reborn(&recovered);
            self.must(checked);
            if self.setup.tables.is_some() {
                self.check_cover(at);
            }
        }
        let newest = self
            .healthy()
            .filter_map(|node| node.life.as_ref())
            .map(|life| life.replica.raft().configuration());
        let newest = newest.max_by_key(|configuration| configuration.cluster_version).expect("somebody runs");
        self.must(self.watch.whole(&self.nodes, newest));
        if self.setup.restores {
            self.restore();
        }
        self.read_all();
        self.judge_history();
    }

    /// The map itself is the last to answer.
    fn read_all(&mut self) {
        let map = self.healthy().find_map(|node| node.life.as_ref()).expect("somebody runs").replica.map();
        let map = map.blocking();
        let keys: BTreeSet<&String> = self.history.iter().map(|call| &call.key).collect();
        let read = |key: &String| {
            let found = map.get(key.as_bytes()).unwrap()?;
            Some((key.clone(), (found.version, String::from_utf8_lossy(&found.value).into_owned())))
        };
        let last: BTreeMap<_, _> = keys.into_iter().filter_map(read).collect();
        self.history.extend(history::closing(&self.history, &last, map.applied_index().0));
    }

    /// What clients saw can be true.
    pub fn judge_history(&mut self) {
        let verdict = history::judge(&self.history);
        self.must(if verdict.is_clean() { Ok(()) } else { Err(verdict.to_string()) });
        self.checked.extend([
            (history::CALLS, verdict.operations),
            (history::ORDERED, verdict.checks.ordered),
            (history::WITNESSED, verdict.checks.answers.checks),
            (history::UNWITNESSED, verdict.checks.answers.unknown),
            (history::SEARCHED, verdict.checks.windows.checks),
            (history::UNSEARCHED, verdict.checks.windows.unknown),
            (history::STATES, self.watch.compared),
        ]);
    }

    /// What is behind the snapshot is gone from the disk too, in whole segments.
    fn keeps_little(&self, at: usize) -> Result<(), String> {
        let node = &self.nodes[at];
        let Some(bound) = self.watch.bound(node).filter(|_| !matches!(node.harm, Harm::Latent)) else {
            return Ok(());
        };
        let files = node.disk.files();
        // A segment that is kept for reuse has a temporary name too, but begins with its OPEN. It counts towards the bytes below.
        let was_used =
            |bytes: Vec<u8>| bytes.starts_with(b"RAFTMAP") && bytes.get(SEGMENT_HEADER as usize) == Some(&1);
        let is_kept = |path: &Path| node.disk.peek(path).is_some_and(was_used);
        let unfinished = files.iter().filter(|path| is_unfinished(path) && !is_kept(path)).count();
        // A stream has a snapshot file and a table.
        if unfinished > UNFINISHED_LEFT + usize::from(self.setup.tables.is_some()) {
            return Err(format!("{} ends with {unfinished} unfinished files: {files:?}", node.id()));
        }
        let size = |path: &PathBuf| node.disk.peek(path).map_or(0, |bytes| bytes.len() as u64);
        let snapshots = files.iter().filter(|path| path.extension().is_some_and(|it| it == "snap"));
        let snapshot = snapshots.map(size).max().unwrap_or(0);
        // A segment's header takes a quarter of the smallest ones.
        let segment = self.setup.sizes.log.segment_bytes;
        let segments = (2 * bound).div_ceil(segment - SEGMENT_HEADER) + SEGMENTS_LEFT;
        let most = segments * segment + SNAPSHOTS_LEFT * (snapshot + node.table_bytes());
        let used = node.disk.used();
        if used <= most {
            return Ok(());
        }
        let files: Vec<_> = files.iter().map(|path| (path, size(path))).collect();
        Err(format!("{} ends with {used} bytes on its disk, at most {most}: {files:?}", node.id()))
    }

    /// Terms rise by elections, and elections take time; where messages come through in time, they also need
    /// a reason.
    pub fn judge_terms(&self) {
        let shortest = self.setup.timing.election_min;
        let elections = (self.now.as_millis() / shortest.as_millis()) as u64;
        self.must(self.watch.terms(8 + self.upsets + elections / 2));
        let (net, faults) = (&self.setup.net, &self.setup.faults);
        let slow = net.uneven || faults.bad_link || faults.slow_disk;
        if net.loss == 0 && net.late == 0 && !slow {
            self.must(self.watch.terms(8 + self.upsets));
        }
    }
}
