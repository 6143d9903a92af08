//! A node's replica thread, and the messages that it sends and receives.

use std::time::Duration;

use bytes::Bytes;

use raftmap::QuotaSource;
use raftmap::node::io::inbox::Lane;
use raftmap::node::io::serve::submit;
use raftmap::node::io::state_files::StateFiles;
use raftmap::node::replica::{Advanced, ClientId, Durable, Input, automatic_quota};
use raftmap::raft::{BatchNumber, Body, Incarnation, Message, Outbound, Regression, RoleKind, SoftState};
use raftmap::storage::model::ModelFs;
use raftmap::storage::types::{Batch, DiskId};
use raftmap::wire::client::{Answer, Ask, Response, encode_response};
use raftmap::wire::pack;
use raftmap::wire::peer;

use crate::client::OWNER;
use crate::net::{Befell, End};
use crate::node::{Effect, Life, Tray};
use crate::reads::Answering;
use crate::setup::Sabotage;
use crate::tap::SCRIPT;
use crate::world::{Event, Inner, World};

/// The replica's clock.
pub const TICK: Duration = Duration::from_millis(10);
/// A message takes at most about as long.
const LATEST: Duration = Duration::from_secs(5);
/// Rounds of confirmations that a leader may have under way, and many more.
const ROUNDS_KEPT: usize = 1_024;

impl World {
    pub fn inside(&mut self, at: usize, time: Duration, inner: Inner) {
        let life = self.nodes[at].lives;
        self.after(time, Event::Node(at, life, inner));
    }

    pub fn inner(&mut self, at: usize, inner: Inner) {
        match inner {
            Inner::Tick => self.tick(at),
            Inner::Wake => self.wake(at),
            Inner::Sync => self.synced(at),
            Inner::Chore => self.chore(at),
            Inner::Alarm => self.alarm(at),
            Inner::Job => self.job(at),
            Inner::ReadJob => self.read_job(at),
            Inner::TableJob(number) => self.table_job(at, number),
            Inner::Call => self.call_others(at),
        }
    }

    // ---- The replica's thread ----

    /// The thread waits for inputs no longer than until the next tick.
    pub fn tick(&mut self, at: usize) {
        let is_due =
            |life: &Life| !self.setup.dozes || life.ticker.wake_at() <= self.nodes[at].clock(self.now);
        if self.nodes[at]
            .life
            .as_ref()
            .is_some_and(|life| !life.woken && life.still_since.is_none() && is_due(life))
        {
            self.wake(at);
        }
        let node = &self.nodes[at];
        let Some(life) = &node.life else { return };
        // An input may make an earlier tick due.
        let wait = life.ticker.wake_at().saturating_sub(node.clock(self.now)).min(TICK);
        // Where it is due all the same, the thread wakes in a moment; where the clock stands still, it waits
        // on.
        let wait = if wait.is_zero() || life.still_since.is_some() { TICK } else { wait };
        let time = node.truly(wait) + Duration::from_micros(1);
        self.inside(at, time, Inner::Tick);
    }

    /// Something that the node itself, or a test, puts into the inbox.
    pub fn push(&mut self, at: usize, input: Input) {
        let Some(life) = &self.nodes[at].life else { return };
        life.inbox.push(Lane::Own, input).expect("this lane has no bound, and the process is running");
        self.filled(at);
    }

    /// The thread drains the inbox after a short delay, including inputs that arrive meanwhile.
    fn filled(&mut self, at: usize) {
        let delay = Duration::from_micros(self.schedule.below(self.setup.wakeup.as_micros() as u64));
        self.rouse(at, delay);
    }

    pub fn rouse(&mut self, at: usize, delay: Duration) {
        let Some(life) = &mut self.nodes[at].life else { return };
        if !life.woken {
            life.woken = true;
            self.inside(at, delay, Inner::Wake);
        }
    }

    fn wake(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let clock = node.clock(self.now);
        let Some(life) = &mut node.life else { return };
        life.woken = false;
        life.waits_for_disk &= life.writer.is_syncing();
        if life.waits_for_disk {
            return;
        }
        let mut tray = std::mem::take(&mut self.tray);
        (tray.files, tray.lent) = (Some(life.files.clone()), life.lent.take());
        // When the faults are over, the members get more memory.
        tray.memory = self.setup.memory.filter(|_| self.calm.is_none());
        if self.setup.tables.is_some() {
            node.disk.keep_trace();
        }
        let awaited_repair = life.replica.awaits_repair();
        let ticks =
            life.ticker.step(clock, life.inbox.drain().unwrap_or_default(), &mut life.replica, &mut tray);
        let advanced = life.replica.advance(clock, &mut tray);
        if self.setup.dozes && matches!(advanced, Ok(Advanced::Wholly)) {
            life.ticker.doze(&life.replica);
        }
        if tray.at_once.take().is_some() && self.setup.dozes && life.writer.is_quick() {
            life.waits_for_disk = true;
            self.trace.sometimes("a follower synced a batch on the spot");
        }
        (tray.files, life.lent) = (None, tray.lent.take());
        if life.replica.awaits_repair() {
            assert!(life.lent.is_none(), "a node that awaits repair lends its map");
            // It gives way, now and whenever it is elected.
            let is_elected = tray
                .others
                .iter()
                .any(|it| matches!(it, Effect::Changed(state) if state.role == RoleKind::Leader));
            self.upsets += 2 * u64::from(!awaited_repair || is_elected);
        }
        if self.setup.tables.is_some() {
            self.has_quota_by_disk |= life.replica.raft().configuration().named().count() == 1
                || matches!(life.replica.quota().set_by, Some(QuotaSource::Disk { .. }));
            node.check_replica_left_tables_alone();
        }
        let number = self.nodes[at].lives;
        self.effects(at, &mut tray);
        self.tray = tray;
        if self.nodes[at].life.is_none() || self.nodes[at].lives != number {
            return;
        }
        self.check_own_loan(at, advanced.is_err());
        match advanced {
            Ok(Advanced::Wholly) => {}
            Ok(Advanced::Partly) => self.filled(at),
            Err(fault) => return self.halt(at, &fault.to_string()),
        }
        if self.nodes[at].life.as_ref().is_some_and(|life| life.replica.may_leave()) {
            return self.leave(at);
        }
        self.tend_mishap(at, ticks);
        if self.nodes[at].life.as_ref().is_some_and(|life| life.writer.has_orders()) {
            self.writer_turn(at);
        }
    }

    /// The replica handles one last input, whose effects are discarded.
    pub fn step_now(&mut self, at: usize, input: Input) {
        let clock = self.nodes[at].clock(self.now);
        let Some(life) = &mut self.nodes[at].life else { return };
        life.replica.step(clock, input, &mut Tray { files: Some(life.files.clone()), ..Tray::default() });
    }

    fn moved(&mut self, at: usize) {
        if self.has_operator() {
            self.note_turn(at);
            return self.check_recorded_addresses(at);
        }
        if !self.setup.watched {
            return;
        }
        let committed = self.watch.moved(&self.nodes, at);
        let committed = self.must(committed);
        if let Some(model) = &mut self.model {
            model.catch_up(self.watch.committed());
            // An entry must be visible once it is committed, unless a single node has yet to apply it from its tables.
            let due = match self.nodes[at].life.as_ref().filter(|_| self.setup.tables.is_some()) {
                Some(Life { replica, .. }) if replica.raft().configuration().named().count() == 1 => {
                    replica.map().applied_index().0
                }
                Some(_) => committed.0,
                None => model.index(),
            };
            model.make_due(self.now, due);
        }
        let id = self.nodes[at].id();
        let Some(life) = &mut self.nodes[at].life else { return };
        life.committed = committed;
        life.note_configuration();
        self.nodes[at].configuration = life.configurations.last().cloned();
        let Some(life) = &mut self.nodes[at].life else { return };
        let (named, latest) = life.replica.regressions();
        if named > life.named {
            life.named = named;
            self.regressed(at, latest);
        }
        let Some(life) = &mut self.nodes[at].life else { return };
        let applied = life.replica.map().applied_index();
        if applied < life.applied {
            panic!("{id} had applied {} and now has applied {applied}", life.applied);
        }
        if applied > life.applied {
            life.applied = applied;
            let is_limited = self.calm.is_none() && !self.has_quota_by_disk;
            if let Some(quota) = self.setup.memory.map(automatic_quota).filter(|_| is_limited) {
                let used = life.replica.map().footprint();
                assert!(used <= quota + quota / 8, "the map has outgrown its quota: {used} of {quota} bytes");
            }
            self.trace.note(self.now, at, "applied", applied.0, committed.0);
            // A digest takes in the whole map, which grows: the same on all nodes at this index.
            let size = life.replica.map().len() as u64;
            let seldom = if self.setup.looks_often { 1 } else { (size / 4).max(16).next_power_of_two() };
            if applied.0.is_multiple_of(seldom) {
                let map = life.replica.map().clone();
                let digest = self.nodes[at].digest(&map);
                let checked = digest.map_or(Ok(()), |digest| self.watch.digest(id, applied, digest));
                self.must(checked);
            }
        }
    }

    /// A leader names a member that holds less than it acknowledged: it must be one.
    fn regressed(&mut self, at: usize, regression: Option<Regression>) {
        let Some(Regression { peer, acknowledged, shown }) = regression else { return };
        let Some(place) = self.behind(at, peer) else { return };
        let node = &self.nodes[place];
        // A message from before it caught up may still be in flight.
        let behind = node.shadow.durable.last() < acknowledged
            || node.refilled.is_some_and(|then| self.now < then + LATEST);
        // It may have given up since, in the same turn.
        let Some(term) = self.nodes[at].life.as_ref().map(|life| life.led) else { return };
        let losses = node.losses.iter().filter(|latest| **latest >= term).count() as u64;
        let Some(life) = &mut self.nodes[at].life else { return };
        let named = life.named_of.entry((term, peer)).or_default();
        *named += 1;
        // While it holds less, an acknowledgement from before its loss may arrive late and be retracted again.
        assert!(
            losses > 0 && (*named <= losses || behind),
            "{peer} lost data {losses} times, and is reported at {shown} after {acknowledged}, {named} times"
        );
        self.trace.sometimes("a leader named a member that lost what it had acknowledged");
    }

    /// Batches first, because commits and messages are checked against them.
    fn effects(&mut self, at: usize, tray: &mut Tray) {
        for (number, batch) in tray.batches.drain(..) {
            self.submit(at, number, batch);
        }
        self.moved(at);
        if self.setup.tables.is_some() {
            self.nodes[at].life.iter_mut().for_each(Life::note_end_of_term);
        }
        self.end_probes(at);
        for effect in tray.others.drain(..) {
            match effect {
                Effect::Send(outbound) => self.send(at, &outbound),
                Effect::Reply(client, response) => self.reply(at, client, response),
                Effect::Start(job) => self.start_job(at, job),
                Effect::Changed(state) => self.changed(at, state),
                Effect::LendNewest(index) => {
                    self.nodes[at].life.iter_mut().for_each(|life| life.lends_newest = index)
                }
                Effect::Forgot(why) if self.has_operator() => {
                    self.files(at, |files| files.note_rollback(&why))
                }
                Effect::Forgot(why) => self.was_found_out(at, &why),
                Effect::Note(to, note) => self.send_note(at, to, &note),
                Effect::Disconnect(peer) => self.hang_up_on(at, peer),
                Effect::Reclaim(step) => {
                    self.nodes[at].life.iter_mut().for_each(|life| life.writer.reclaim(step))
                }
                Effect::Reconnect => self.hang_up_on_all(at),
                Effect::AskLeader(question) => self.ask_leader(at, question),
                Effect::Probe(address) => self.probe(at, address),
                Effect::DeleteQuarantine => {
                    self.note_deleted_quarantine(at);
                    self.files(at, StateFiles::delete_quarantine);
                }
            }
            self.check_loans();
        }
    }

    fn files(&self, at: usize, act: impl FnOnce(&StateFiles<ModelFs>)) {
        self.nodes[at].life.as_ref().map(|life| &*life.files).map(act);
    }

    fn submit(&mut self, at: usize, number: BatchNumber, batch: Batch) {
        if self.has_operator() {
            self.note_write(at, number.0, &batch);
        }
        self.note_batch(at, &batch);
        if let Some(tap) = &mut self.tap {
            tap.submitted(&batch);
        }
        if self.setup.watched {
            self.campaigned(at, &batch);
            self.model.iter_mut().for_each(|model| model.written(&batch.entries));
            let checked = self.watch.submitted(&mut self.nodes[at], number.0, &batch);
            self.must(checked);
        }
        let Some(life) = &mut self.nodes[at].life else { return };
        let leads = life.replica.soft_state().role == RoleKind::Leader;
        let early = match self.setup.sabotage {
            Some(Sabotage::EarlyDurable) => true,
            Some(Sabotage::EarlyLeader) => leads && batch.hard_state.is_none(),
            Some(Sabotage::LyingDisks | Sabotage::StaleReads | Sabotage::NoAtlas) | None => false,
        };
        life.writer.submit(number, batch);
        if early {
            let durable = Durable { through: Some(number), ..Durable::default() };
            self.push(at, Input::Durable(durable));
        }
    }

    fn changed(&mut self, at: usize, state: SoftState) {
        self.trace.note(self.now, at, "role", state.term.0, state.role as u64);
        if state.role == RoleKind::Leader {
            self.trace.sometimes("a leader was elected");
            self.nodes[at].life.iter_mut().for_each(|life| life.led = state.term);
        }
        if self.setup.watched {
            let before = self.watch.max_term;
            let checked = self.watch.changed(self.now, &self.nodes[at], state);
            self.must(checked);
            if self.watch.max_term > before {
                self.judge_terms();
            }
        }
    }

    fn note_batch(&mut self, at: usize, batch: &Batch) {
        if batch.truncate.is_some() {
            self.trace.sometimes("a log was truncated");
        }
        if let Some(mark) = batch.snapshot {
            self.trace.sometimes(if mark.reset {
                "a log was reset by a snapshot"
            } else {
                "a snapshot was marked"
            });
        }
        let last = batch.entries.last().map_or(0, |entry| entry.position.index.0);
        self.trace.note(self.now, at, "submits", last, batch.entries.len() as u64);
    }

    fn send(&mut self, at: usize, outbound: &Outbound) {
        let to = self.behind(at, outbound.to);
        self.check_loan_beside(at, outbound);
        self.must(self.nodes[at].mishaps.may_say(&outbound.message.body));
        if self.setup.watched {
            let checked = self.watch.sent(&mut self.nodes, at, to, outbound);
            self.must(checked);
        }
        let Ok(Some(bytes)) = peer::encode(&outbound.message) else {
            panic!("{} cannot send {outbound:?}", self.nodes[at].id());
        };
        self.trace.bytes(&bytes);
        self.note_round(at, &outbound.message);
        let Some(to) = to else { return };
        if self.has_operator() {
            self.note_message(at, to, outbound);
        }
        let disk = self.nodes[at].incarnation().disk;
        let late = self.tap.as_mut().map_or(Duration::ZERO, |tap| tap.sent(&outbound.message, bytes.len()));
        for time in self.links.travel(self.now, End::Node(at), End::Node(to)).into_iter().flatten() {
            self.after(
                time + late,
                Event::Peer { from: at, life: self.nodes[at].lives, disk, to, bytes: bytes.clone() },
            );
        }
        self.note_links();
    }

    /// Of the rounds that leave with heartbeats: when each began.
    fn note_round(&mut self, at: usize, message: &Message) {
        let (Body::Heartbeat { round, .. }, Some(life)) = (&message.body, &mut self.nodes[at].life) else {
            return;
        };
        life.rounds.entry((message.term, *round)).or_insert(self.now);
        if life.rounds.len() > ROUNDS_KEPT {
            life.rounds.pop_first();
        }
    }

    fn note_links(&mut self) {
        let befell = std::mem::take(&mut self.links.befell);
        if befell == Befell::default() {
            return;
        }
        let marks = [
            (befell.lost, "a message was lost"),
            (befell.doubled, "a message was doubled"),
            (befell.doubled_by_a_bad_link, "a bad link doubled a message"),
            (befell.went_badly, "one direction of a link was slow"),
            (befell.overtook, "a message overtook another"),
            (befell.cut_one_way, "a client was cut off one way"),
        ];
        marks.iter().filter(|(met, _)| *met).for_each(|(_, name)| self.trace.sometimes(name));
    }

    pub fn heard(&mut self, from: usize, life: u64, disk: DiskId, to: usize, bytes: &Bytes) {
        if !self.has_met(to, from) {
            return;
        }
        let message = peer::decode(bytes)
            .unwrap_or_else(|error| panic!("the simulated network corrupts nothing: {error}"));
        // No frame of a connection comes after the next one's hello. Calls alone rely on that: all else may be later.
        if matches!(message.body, Body::Call { .. }) && self.has_met_since(to, from, life) {
            return;
        }
        let sender = Incarnation { id: self.nodes[from].id(), disk };
        if let (Body::HeartbeatReply { round, .. }, Some(life)) = (&message.body, &mut self.nodes[to].life)
            && let Some(began) = life.rounds.get(&(message.term, *round))
        {
            // A reply confirms leadership as of the round's start, not of its arrival. A late reply retracts nothing.
            let newest = life.confirmed.entry(sender).or_default();
            *newest = (*newest).max((message.term, *began));
        }
        let Some(life) = &self.nodes[to].life else { return };
        let lane = Lane::of(&message, bytes.len());
        match life.inbox.push(lane, Input::Peer { from: sender, message }) {
            Ok(()) => self.filled(to),
            Err(_) if matches!(lane, Lane::Peer(_)) => {
                self.trace.sometimes("an inbox had no room for entries")
            }
            Err(_) => self.trace.sometimes("an inbox had no room for what is urgent"),
        }
    }

    pub fn asked(&mut self, connection: u64, at: usize, frame: &Bytes) {
        let Some(messages) = pack::messages(frame) else { return self.asked_one(connection, at, frame) };
        for (place, message) in messages.enumerate() {
            if place == 1 {
                self.trace.sometimes("a pack held several requests");
            }
            self.asked_one(connection, at, message.expect("it was packed"));
        }
    }

    fn asked_one(&mut self, connection: u64, at: usize, bytes: &[u8]) {
        let request = self.requested(bytes);
        let ids = request.ids();
        request.ids().for_each(|id| self.promises.asked(connection, id));
        if request.count() > 1 {
            self.trace.sometimes("a write batch held several writes");
        }
        if matches!(request.body, Ask::Read(_) | Ask::Stale(_)) {
            self.watch.reads.asked(self.now, connection, request.id);
        }
        let (Some(life), client) = (&self.nodes[at].life, ClientId(connection)) else { return };
        match submit(&life.inbox, client, OWNER, request, bytes.len()) {
            Ok(()) => self.filled(at),
            Err(refusal) => {
                self.trace.sometimes("an inbox had no room for a request");
                ids.for_each(|id| self.reply(at, client, Response { id, body: Err(refusal.clone()) }));
            }
        }
    }

    pub fn reply(&mut self, at: usize, client: ClientId, response: Response) {
        if self.heard_about_members(client, &response) {
            return;
        }
        let response = self.check_given_addresses(at, response);
        for single in response.clone().singles() {
            if self.setup.watched {
                let checked = self.answered(at, client, &single);
                self.must(checked);
            }
            if self.has_operator() {
                self.note_response(at, client.0, &single);
            }
        }
        if let Some(tap) = self.tap.as_mut().filter(|_| client == SCRIPT) {
            return tap.answered(response);
        }
        response.clone().singles().for_each(|single| self.promises.answered(client.0, single.id));
        let Some(found) = self.connections.open.get(&client.0).copied() else { return };
        match encode_response(&response) {
            Ok(bytes) => self.trace.bytes(&bytes),
            Err(error) => panic!("{response:?} has no bytes: {error}"),
        }
        match self.links.carry(End::Node(at), End::Client(found.client)) {
            Some(time) if self.links.breaks() => {
                self.trace.sometimes("a connection broke with what a client was told");
                self.after(time, Event::Disconnect { connection: client.0 });
            }
            Some(time) => {
                let (response, info) = (Box::new(response), self.server_info(at));
                self.after(time, Event::Response { connection: client.0, response, info });
            }
            None => self.after(Duration::from_millis(1_500), Event::Disconnect { connection: client.0 }),
        }
    }

    /// An acknowledged write is on a majority, and a read's leader was confirmed after the request arrived.
    fn answered(&mut self, at: usize, client: ClientId, response: &Response) -> Result<(), String> {
        let node = &self.nodes[at];
        let Some(life) = &node.life else { return Ok(()) };
        let by: Vec<_> = life.configurations.iter().collect();
        self.watch.answered(&self.nodes, &by, response)?;
        let Ok(Answer::Got { index, .. }) = &response.body else { return Ok(()) };
        let term = life.replica.soft_state().term;
        let (confirmed, by) = (&life.confirmed, &life.configurations);
        let answering = Answering { incarnation: node.incarnation(), term, index: *index, confirmed, by };
        let earlier = life.terms_led.iter().map(|(term, (confirmed, by))| Answering {
            term: *term,
            confirmed,
            by,
            ..answering
        });
        self.watch.reads.answered_late(client.0, response.id, answering, earlier)
    }
}
