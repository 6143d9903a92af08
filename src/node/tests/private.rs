//! A private map: the cleanup after earlier runs, sessions that never expire, and its two kinds of log time.

use super::*;
use crate::kv::{LogTime, Transact, Transaction};
use crate::node::replica::WallClock;

const HOUR: Duration = Duration::from_secs(3_600);

/// A sole voter that serves, and is no private map yet.
fn single(limits: Limits) -> World {
    let (disk, voters) = (DiskId([1; 16]), [NodeId(1)].into());
    let addresses = [(NodeId(1), address(NodeId(1)).into())].into();
    let config = Config { disk, addresses, max_protocol: Version::V3, ..raft_config(1, None) };
    let mut raft = Raft::new(config, Restored::default()).expect("valid");
    let bootstrap =
        Bootstrap { cluster: ClusterId([9; 16]), voters, limits: limits.encode().unwrap().into() };
    raft.bootstrap(&bootstrap).expect("valid");
    let config = replica_config(&Membership { voters: bootstrap.voters }, None);
    World::of(vec![replica_of(&Plan::empty(1), raft, limits, config)])
}

fn private(wall_ms: Option<u64>) -> World {
    let mut world = single(Limits::default());
    world.next_run(wall_ms);
    world
}

impl World {
    fn next_run(&mut self, wall_ms: Option<u64>) {
        let (replica, tray) = &mut self.nodes[0];
        tray.wall_ms = wall_ms;
        replica.begin_private_run(wall_ms.map(|_| WallClock::new(tray.anchors.last().copied())));
        self.run(1);
    }

    fn map(&self) -> &StateMachine {
        self.nodes[0].0.map()
    }

    #[track_caller]
    fn commit(&mut self, session: SessionId, transaction: Transaction) {
        let id = RequestId { session, sequence: self.next, acked_below: self.next };
        let done = self.call(0, Ask::Transact(Transact { id, transaction }));
        assert!(matches!(done, Ok(Answer::Transacted { result: Ok(_), .. })), "{done:?}");
    }

    /// Lets `time` pass with a tick only where the replica asks for one. Returns their number.
    fn sleep(&mut self, time: Duration) -> u32 {
        let (end, mut woken) = (self.now + time, 0);
        while self.now < end {
            let asked = self.nodes[0].0.clock_sleep().map_or(Duration::MAX, |sleep| sleep.max(TICK));
            let slept = asked.min(end - self.now);
            self.nodes[0].1.wall_ms.iter_mut().for_each(|ms| *ms += slept.as_millis() as u64);
            self.now += slept;
            self.step(0, Input::Tick);
            self.settle();
            woken += 1;
        }
        woken
    }
}

#[test]
fn a_full_table_of_sessions_is_emptied_and_leased_keys_go() {
    let mut world = single(Limits::default());
    let session = world.open(0);
    world.commit(session, Transaction::new().put_for("lock", "", HOUR).with_lease_mark());
    world.commit(session, Transaction::new().put_for("user", "", HOUR));
    while world.map().sessions_len() < Limits::default().sessions as usize {
        let (replica, tray) = &mut world.nodes[0];
        for id in 0..8 {
            let request = Request { id, body: Ask::Open };
            replica.step(
                world.now,
                Input::Client { client: CLIENT, owner: Owner([id as u8; 16]), request },
                tray,
            );
        }
        while replica.advance(world.now, tray).unwrap() == Advanced::Partly {}
        let durable = Durable { through: tray.submitted.drain(..).next_back(), ..Durable::default() };
        replica.step(world.now, Input::Durable(durable), tray);
        while replica.advance(world.now, tray).unwrap() == Advanced::Partly {}
        tray.replies.clear();
    }
    world.next_run(None);
    assert_eq!((world.map().sessions_len(), world.map().len()), (0, 1));
    assert!(world.map().get(b"user").unwrap().is_some());
}

#[test]
fn a_run_without_leftovers_writes_nothing() {
    let mut world = single(Limits::default());
    let before = world.map().applied();
    world.next_run(None);
    assert_eq!(world.map().applied(), before);
    assert!(!world.nodes[0].0.awaits_cleanup());
}

#[test]
fn reads_and_writes_wait_for_the_cleanup_and_a_full_disk_holds_up_no_read() {
    let mut world = single(Limits::default());
    let session = world.open(0);
    world.commit(session, Transaction::new().put_for("k", "held", HOUR).with_lease_mark());
    world.step(0, Input::NoSpace(true));
    world.next_run(None);
    assert_eq!(value(world.call(0, Ask::Read(get()))), "held");
    assert_eq!(world.call(0, Ask::Open), Err(Refusal::NoSpace));

    world.stuck = vec![0];
    world.step(0, Input::NoSpace(false));
    let read = world.ask(0, Ask::Read(get()));
    assert_eq!((world.call(0, Ask::Open), world.answer(0, read)), (Err(Refusal::Busy), None));
    world.stuck.clear();
    world.settle();
    assert_eq!(value(world.answer(0, read).expect("it is answered")), "");
    world.open(0);
    assert_eq!(world.map().sessions_len(), 1);
}

#[test]
fn an_idle_map_writes_nothing_needs_no_tick_and_keeps_its_session() {
    for wall_ms in [None, Some(1 << 40)] {
        let mut world = private(wall_ms);
        let session = world.open(0);
        let before = world.map().applied();
        assert_eq!(world.sleep(HOUR * 24 * 365), 1);
        // Ticks that it does not need change nothing either.
        for _ in 0..10_000 {
            world.sleep(Duration::from_secs(1));
        }
        assert_eq!(world.map().applied(), before);
        world.commit(session, Transaction::new().put("k", ""));
    }
}

#[test]
fn a_ttl_runs_while_the_map_sleeps_and_the_session_outlives_it() {
    for wall_ms in [None, Some(1 << 40)] {
        let mut world = private(wall_ms);
        let session = world.open(0);
        world.commit(session, Transaction::new().put_for("k", "", HOUR * 3));
        let before = world.map().applied();
        let woken = world.sleep(HOUR * 3 - Duration::from_secs(1));
        assert!(woken < 3 * 3_600 / 2 && world.map().len() == 1, "{woken} ticks");
        assert_eq!(world.map().applied() == before, wall_ms.is_some(), "the wall clock needs no checkpoint");
        world.sleep(Duration::from_secs(2));
        assert_eq!(world.map().len(), 0);
        world.commit(session, Transaction::new().put("k", ""));
    }
}

#[test]
fn a_pause_ends_no_lease() {
    let mut world = private(None);
    let session = world.open(0);
    world.commit(session, Transaction::new().put_for("k", "", Duration::from_secs(3)).with_lease_mark());
    world.now += HOUR;
    world.run(20);
    assert_eq!(world.map().len(), 1);
}

#[test]
fn log_time_follows_the_wall_clock_forwards_and_never_backwards() {
    let (mut world, hour) = (private(Some(1 << 40)), 3_600_000);
    let session = world.open(0);
    let start = world.map().log_time().0;
    let mut check = |wall_ms: u64, log_ms: u64, anchors: usize| {
        world.nodes[0].1.wall_ms = Some(wall_ms);
        world.commit(session, Transaction::new());
        assert_eq!((world.map().log_time().0 - start, world.nodes[0].1.anchors.len()), (log_ms, anchors));
    };
    check((1 << 40) + 5 * hour, 5 * hour, 1);
    check((1 << 40) + 5 * hour - 500, 5 * hour, 1);
    check((1 << 40) + 5 * hour + 7, 5 * hour + 7, 1);
    check(0, 5 * hour + 7, 2);
    check(3, 5 * hour + 10, 2);
    let Anchor { log_time, wall_ms, .. } = world.nodes[0].1.anchors[1];
    assert_eq!((log_time, wall_ms), (LogTime(start + 5 * hour + 7), 0));
}

#[test]
fn a_leap_of_the_wall_clock_by_years_does_not_fill_the_log_with_renewals() {
    let mut world = private(Some(1 << 40));
    world.open(0);
    let before = world.map().applied();
    world.nodes[0].1.wall_ms = Some((1 << 40) + 3 * 365 * 24 * 3_600_000);
    let session = world.open(0);
    world.commit(session, Transaction::new().put("k", ""));
    assert!(world.map().applied().index.0 < before.index.0 + 10);
}

#[test]
fn many_runs_add_no_drift_and_each_begins_without_the_expired_keys() {
    let mut world = private(Some(1 << 40));
    let session = world.open(0);
    for thousand in 0..3 {
        let keys = (0..1_000).map(|key| format!("{thousand}/{key}"));
        world.commit(session, keys.fold(Transaction::new(), |all, key| all.put_for(key, "", HOUR)));
    }
    for run in 1..=1_000 {
        assert_eq!(world.map().len(), 3_000, "run {run}");
        world.next_run(Some((1 << 40) + run * 3_600));
    }
    assert_eq!((world.map().len(), world.nodes[0].1.anchors.len()), (0, 1));
}
