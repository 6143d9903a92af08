//! The runs of the map: how a run begins, serves requests, and ends.

use std::path::Path;
use std::time::Duration;

use raftmap::hosting::sharing::succession::Opening;
use raftmap::hosting::sharing::{SESSION_OWNER, host_options};
use raftmap::kv::{RequestId, Transact};
use raftmap::replica::machine::{ClientId, ReplicaAdvanceOutcome, ReplicaInput};
use raftmap::server::io::ticker::Ticker;
use raftmap::server::start::open::open_node;
use raftmap::wire::client::{Request, RequestBody, ResponseBody};
use raftmap::{OpenOptions, Transaction};

use super::{ExpectedKey, MINUTE, Run, WallClockWorld};
use crate::node::CLUSTER;
use crate::private_effects::Effects;

impl WallClockWorld {
    pub(super) fn effects(&mut self) -> &mut Effects {
        &mut self.run.as_mut().unwrap().effects
    }

    /// Opens the map as its own program does, as a guest of a shared map does that takes over, or as the command does.
    pub(super) fn open(&mut self) {
        let options = OpenOptions::new();
        if self.rng.below(4) == 0 {
            self.note("a guest took over");
            self.open_with(options.shared(), false);
        } else {
            self.open_with(options, true);
        }
    }

    /// Begins a run, whose replica has not run yet. `is_alone` says that no other process was using the map, so that
    /// the open cleans up after the last run.
    fn open_with(&mut self, options: OpenOptions, is_alone: bool) {
        self.story.push(format!("{:?}: an open", self.now));
        let opening = Opening { creates: true, cleans_up: is_alone };
        let options = host_options(Path::new("/map"), options.memory(1 << 30), opening);
        let opened = open_node(&self.disk, &options, CLUSTER).unwrap();
        self.run = Some(Run {
            replica: *opened.replica,
            ticker: Ticker::new(Duration::ZERO),
            effects: Effects::new(opened.wal, self.read_clocks()),
            awake: Duration::ZERO,
            opened_at: self.now,
            served_at: self.now,
        });
    }

    pub(super) fn open_and_serve(&mut self) {
        self.open();
        self.finish_cleanup();

        // Only the first open of a boot writes anchors.
        self.recorded_at.get_or_insert(self.now);
    }

    /// Runs the replica until it has finished the cleanup for which an open waits.
    fn finish_cleanup(&mut self) {
        self.serve(vec![ReplicaInput::Tick]);
        while self.run.as_ref().unwrap().replica.awaits_cleanup() {
            assert!(self.now < self.run.as_ref().unwrap().opened_at + MINUTE, "the open does not return");
            self.run_for(Duration::from_millis(10));
        }
    }

    pub(super) fn open_and_die(&mut self) {
        self.note("the process was killed before its replica ran");
        self.open();
        self.kill();
    }

    /// Opens the map read-only, and checks its keys. The writes of such an open stay in memory, which is simulated by
    /// putting the earlier disk back.
    pub(super) fn read_without_writing(&mut self) {
        if self.keys.is_empty() {
            return;
        }

        self.note("the map was opened read-only");
        let disk = self.disk.fork_after_process_kill();
        self.open_with(OpenOptions::new().read_only(), true);
        self.finish_cleanup();
        self.compare_keys();
        (self.run, self.disk) = (None, disk);
    }

    fn kill(&mut self) {
        self.disk = self.disk.fork_after_process_kill();
        self.run = None;
    }

    /// Closes or kills the map, if it is open.
    pub(super) fn end_run(&mut self) {
        let Some(run) = &self.run else { return };
        let ran_for = self.now - run.opened_at;

        if self.rng.chance_per_mille(500) {
            self.note("the map was closed");
            self.serve(Vec::new());
            self.serve(vec![ReplicaInput::BeginShutdown]);
            self.recorded_at = self.recorded_at.map(|_| self.now);
        } else if self.is_known_late && ran_for > 2 * MINUTE {
            self.note("a kill under a late clock needed a checkpoint");
            self.recorded_at = self.recorded_at.max(Some(self.now - ran_for / 2 - MINUTE));
        } else {
            self.note("the map was killed");
        }
        self.kill();
    }

    /// Gives the replica its inputs and the ticks that are due, and lets it and its disk finish all that follows. No time passes.
    pub(super) fn serve(&mut self, mut inputs: Vec<ReplicaInput>) {
        let clocks = self.read_clocks();
        let Run { replica, ticker, effects, awake, served_at, .. } = self.run.as_mut().unwrap();
        (effects.clocks, *served_at) = (clocks, self.now);

        loop {
            ticker.deliver_inputs_and_ticks(*awake, inputs.drain(..), replica, effects);
            while replica.advance(*awake, effects).unwrap() == ReplicaAdvanceOutcome::MoreWork {}

            inputs.append(&mut effects.finished_reads);
            inputs.extend(effects.writer.step(*awake).unwrap().input);
            let is_busy = effects.writer.is_syncing() || effects.writer.maintenance_job.is_some();
            inputs.extend(effects.writer.complete_sync(*awake).unwrap());
            effects.writer.run_maintenance();
            if inputs.is_empty() && !is_busy {
                return;
            }
        }
    }

    /// Sends a request and returns its answer. A refused request is sent again, as a client would send it.
    pub(super) fn call(&mut self, body: RequestBody) -> ResponseBody {
        for _ in 0..100 {
            let request = Request { id: 1, body: body.clone() };
            self.serve(vec![ReplicaInput::Client { client: ClientId(1), owner: SESSION_OWNER, request }]);
            match self.effects().replies.pop().expect("a request has no response").1.body {
                Ok(response) => return response,
                Err(_) => self.run_for(Duration::from_millis(1)),
            }
        }
        panic!("{body:?} is refused for ever")
    }

    /// Commits a transaction in a session of its own.
    pub(super) fn commit(&mut self, transaction: Transaction) {
        let ResponseBody::Opened { session } = self.call(RequestBody::Open) else { panic!("no session") };
        let id = RequestId { session, sequence: 1, acked_below: 1 };
        self.call(RequestBody::Transact(Transact { id, transaction }));
        self.call(RequestBody::Close { session });
        self.recorded_at = Some(self.now);
    }

    /// Writes a new key with this TTL, and expects the key to end on time.
    pub(super) fn write_key(&mut self, ttl: Duration) {
        self.keys_written += 1;
        let key = format!("key/{}", self.keys_written);
        self.story.push(format!("{:?}: {key} is written for {ttl:?}", self.now));
        self.commit(Transaction::new().put_for(&key, "", ttl));

        let none = Duration::ZERO;
        self.keys.insert(key, ExpectedKey { end: self.now + ttl, early: none, late: none, uncounted: none });
    }
}
