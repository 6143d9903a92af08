//! A private map: the cleanup after earlier runs, sessions that never expire, and its log time.

use super::*;
use crate::kv::{Action, LeaseTerms, Transact, Transaction};
use crate::replica::machine::PrivateRun;

const HOUR: Duration = Duration::from_secs(3_600);
/// A time in 2039.
const WALL_MS: u64 = 1 << 41;

/// A sole voter that serves, and is no private map yet.
pub(super) fn sole_voter(limits: Limits) -> TestCluster {
    let (disk, voters) = (DiskId([1; 16]), [NodeId(1)].into());
    let addresses = [(NodeId(1), address(NodeId(1)).into())].into();
    let config = RaftConfig { disk, addresses, ..raft_config(1, None) };
    let mut raft = Raft::new(config, PersistedRaftState::default()).expect("valid");
    let id = crate::raft::membership::configuration::ClusterUuid::from_bytes([1; 16]);
    raft.bootstrap(ClusterId([9; 16]), limits.encode().unwrap().into(), id).expect("valid");
    let config = replica_config(&StaticMembership { voters }, None);
    TestCluster::from_replicas(vec![replica_from_setup(&NodeSetup::empty(1), raft, limits, config)])
}

/// Returns the transaction that claims `key` for a lease.
pub(super) fn claim(key: &'static str, value: &'static str, ttl: Duration, is_private: bool) -> Transaction {
    let lease = LeaseTerms { id: 1, ttl_ms: ttl.as_millis() as u32, is_private };
    Transaction::new().perform(Action::Claim(lease), key.into(), value.into())
}

pub(super) fn private_map() -> TestCluster {
    let mut cluster = sole_voter(Limits::default());
    cluster.begin_next_run();
    cluster
}

impl TestCluster {
    fn begin_next_run(&mut self) {
        self.begin_next_run_at(self.nodes[0].1.wall_ms.unwrap_or(WALL_MS));
    }

    fn begin_next_run_at(&mut self, wall_ms: u64) {
        self.open_at(wall_ms);
        self.step(0, ReplicaInput::Tick);
        self.run_until_idle();
    }

    /// Begins a run, whose replica has not run yet. Another time than the present begins a new boot too.
    fn open_at(&mut self, wall_ms: u64) {
        self.open_with(wall_ms, |_| {});
    }

    fn open_with(&mut self, wall_ms: u64, configure: impl FnOnce(&mut PrivateRun)) {
        let (replica, effects) = &mut self.nodes[0];
        if effects.wall_ms.replace(wall_ms) != Some(wall_ms) {
            effects.reboot();
        }
        replica.keep_time(None);
        let mut run = PrivateRun::new();
        configure(&mut run);
        replica.start_as_private_map(run);
    }

    pub(super) fn map(&self) -> &StateMachine {
        self.nodes[0].0.map()
    }

    #[track_caller]
    pub(super) fn commit(&mut self, session: SessionId, transaction: Transaction) {
        let id = RequestId { session, sequence: self.next_request_id, acked_below: self.next_request_id };
        let done = self.call(0, RequestBody::Transact(Transact { id, transaction }));
        assert!(matches!(done, Ok(ResponseBody::Transacted { result: Ok(_), .. })), "{done:?}");
    }

    /// Lets `time` pass while the machine is suspended, which the replica's own clock does not show.
    fn suspend(&mut self, time: Duration) {
        self.nodes[0].1.advance_clocks(time);
    }

    /// Lets `time` pass while the process is stopped.
    fn pause(&mut self, time: Duration) {
        self.suspend(time);
        self.now += time;
    }

    /// Lets `time` pass with a tick only where the replica asks for one. Returns their number.
    fn sleep(&mut self, time: Duration) -> u32 {
        let (end, mut woken) = (self.now + time, 0);
        while self.now < end {
            let asked =
                self.nodes[0].0.time_until_expiry_check().map_or(Duration::MAX, |sleep| sleep.max(TICK));
            let slept = asked.min(end - self.now);
            self.pause(slept);
            self.step(0, ReplicaInput::Tick);
            self.run_until_idle();
            woken += 1;
        }
        woken
    }
}

#[test]
fn a_private_map_closes_all_sessions_and_ends_its_leases_at_its_next_open() {
    let limits = Limits { sessions: sample!(20_000, Limits::default().sessions), ..Limits::default() };
    let mut cluster = sole_voter(limits);
    let session = cluster.open_session(0);
    cluster.commit(session, claim("lock", "", HOUR, true));
    cluster.commit(session, Transaction::new().put_for("user", "", HOUR));
    while cluster.map().sessions_len() < limits.sessions as usize {
        let (replica, effects) = &mut cluster.nodes[0];
        for id in 0..8 {
            let request = Request { id, body: RequestBody::Open };
            replica.step(
                cluster.now,
                ReplicaInput::Client { client: CLIENT, owner: SessionOwner([id as u8; 16]), request },
                effects,
            );
        }
        while replica.advance(cluster.now, effects).unwrap() == ReplicaAdvanceOutcome::MoreWork {}
        let durable =
            LogSyncReport { through: effects.submitted.drain(..).next_back(), ..LogSyncReport::default() };
        replica.step(cluster.now, ReplicaInput::Durable(durable), effects);
        while replica.advance(cluster.now, effects).unwrap() == ReplicaAdvanceOutcome::MoreWork {}
        effects.replies.clear();
    }
    cluster.begin_next_run();
    assert_eq!((cluster.map().sessions_len(), cluster.map().len()), (0, 1));
    assert!(cluster.map().get(b"user").unwrap().is_some());
}

#[test]
fn a_spared_lease_outlasts_all_later_opens_and_ends_with_its_ttl() {
    for is_shared in [false, true] {
        let mut cluster = sole_voter(Limits { sessions: 1, ..Limits::default() });
        let session = cluster.open_session(0);
        cluster.commit(session, claim("lock", "", HOUR, true));
        let lock = |cluster: &TestCluster| cluster.map().get(b"lock").unwrap();
        let (before, end) = (lock(&cluster), cluster.map().next_key_expiry());

        cluster.open_with(WALL_MS, |run| {
            if is_shared {
                run.share(true);
            }
            run.spare_earlier_leases();
        });
        assert!(cluster.nodes[0].0.has_leases_to_spare());
        cluster.run_ticks(1);
        assert!(!cluster.nodes[0].0.has_leases_to_spare());

        cluster.begin_next_run();
        assert_eq!((lock(&cluster), cluster.map().next_key_expiry()), (before, end));
        cluster.sleep(HOUR + TICK);
        assert_eq!(lock(&cluster), None);
    }
}

#[test]
fn a_node_with_a_network_leaves_the_duty_to_spare_a_lease_until_its_ttl_ends() {
    let mut cluster = sole_voter(Limits::default());
    let session = cluster.open_session(0);
    cluster.commit(session, claim("lock", "", TICK * 5, true));
    assert!(cluster.nodes[0].0.has_leases_to_spare());

    cluster.run_ticks(200);
    assert!(!cluster.nodes[0].0.has_leases_to_spare());
}

#[test]
fn a_private_map_without_old_sessions_or_leases_writes_no_entry_at_its_open() {
    let mut cluster = sole_voter(Limits::default());
    let before = cluster.map().applied();
    cluster.begin_next_run();
    assert_eq!(cluster.map().applied(), before);
    assert!(!cluster.nodes[0].0.awaits_cleanup());
}

#[test]
fn requests_wait_for_a_private_maps_startup_cleanup_except_reads_on_a_full_disk() {
    let mut cluster = sole_voter(Limits::default());
    let session = cluster.open_session(0);
    cluster.commit(session, claim("k", "held", HOUR, true));
    cluster.step(0, ReplicaInput::NoSpace(true));
    cluster.begin_next_run();
    assert_eq!(value_of(cluster.call(0, RequestBody::Read(get_query()))), "held");
    assert_eq!(cluster.call(0, RequestBody::Open), Err(Refusal::NoSpace));

    cluster.stalled_disks = vec![0];
    cluster.step(0, ReplicaInput::NoSpace(false));
    let read = cluster.send_request(0, RequestBody::Read(get_query()));
    assert_eq!(
        (cluster.call(0, RequestBody::Open), cluster.take_response(0, read)),
        (Err(Refusal::Busy), None)
    );
    cluster.stalled_disks.clear();
    cluster.run_until_idle();
    assert_eq!(value_of(cluster.take_response(0, read).expect("the request has a response")), "");
    cluster.open_session(0);
    assert_eq!(cluster.map().sessions_len(), 1);
}

#[test]
fn an_idle_private_map_writes_no_entry_needs_no_tick_and_keeps_its_session() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    let before = cluster.map().applied();
    assert_eq!(cluster.sleep(HOUR * 24 * 365), 1);
    // Ticks that it does not need change nothing either.
    for _ in 0..10_000 {
        cluster.sleep(Duration::from_secs(1));
    }
    assert_eq!(cluster.map().applied(), before);
    cluster.commit(session, Transaction::new().put("k", ""));
}

#[test]
fn a_key_of_an_idle_private_map_expires_on_time_and_its_session_stays() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    cluster.commit(session, Transaction::new().put_for("k", "", HOUR * 3));
    let before = cluster.map().applied();
    let woken = cluster.sleep(HOUR * 3 - Duration::from_secs(1));
    assert!(woken < 3 * 3_600 / 2 && cluster.map().len() == 1, "{woken} ticks");
    assert_eq!(cluster.map().applied(), before, "the wall clock needs no checkpoint");
    cluster.sleep(Duration::from_secs(2));
    assert_eq!(cluster.map().len(), 0);
    cluster.commit(session, Transaction::new().put("k", ""));
}

#[test]
fn a_write_in_doubt_is_resolved_on_a_full_disk_also_after_a_pause() {
    let mut cluster = private_map();
    let id = RequestId { session: cluster.open_session(0), sequence: 1, acked_below: 1 };
    let transaction = Transaction::new().put_for("k", "", Duration::from_secs(10));
    let write = RequestBody::Transact(Transact { id, transaction });
    cluster.call(0, write.clone()).unwrap();

    cluster.step(0, ReplicaInput::NoSpace(true));
    cluster.pause(Duration::from_secs(20));
    cluster.call(0, RequestBody::Read(get_query())).unwrap();
    let retried = cluster.call(0, write);
    assert!(matches!(retried, Ok(ResponseBody::Transacted { result: Ok(_), .. })), "{retried:?}");
}

#[test]
fn the_first_request_after_a_pause_sees_no_key_that_has_expired_meanwhile() {
    let requests = [
        RequestBody::Read(get_query()),
        RequestBody::Stale(get_query()),
        RequestBody::ReadAt { at_least: Index(1), query: get_query() },
        RequestBody::ReadAtLeader { at_least: Index(1), query: get_query() },
    ];
    let interruptions: [fn(&mut TestCluster, Duration); 2] = [TestCluster::pause, TestCluster::suspend];
    for request in requests {
        for interrupt in interruptions {
            let mut cluster = private_map();
            let session = cluster.open_session(0);
            // More keys than one entry removes, and the one that is read is the last.
            for thousand in 0..2 {
                let keys = (0..1_000).map(|key| format!("{thousand}/{key}"));
                cluster.commit(session, keys.fold(Transaction::new(), |all, key| all.put_for(key, "", HOUR)));
            }
            cluster.commit(session, Transaction::new().put_for("k", "old", HOUR * 2));

            interrupt(&mut cluster, HOUR * 3);
            assert_eq!(value_of(cluster.call(0, request.clone())), "", "{request:?}");
            cluster.commit(session, Transaction::new().put("k", ""));
        }
    }
}

#[test]
fn a_pause_counts_in_full_for_the_ttls_and_leases_of_a_private_map() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    cluster.commit(session, claim("lock", "", HOUR, true));
    cluster.commit(session, Transaction::new().put_for("k", "", HOUR * 23).put_for("later", "", HOUR * 25));
    cluster.pause(HOUR * 24);
    cluster.run_ticks(20);
    assert!(cluster.map().len() == 1 && cluster.map().get(b"later").unwrap().is_some());
}

#[test]
fn log_time_follows_the_uptime_and_no_jump_of_the_wall_clock() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    let start = cluster.map().log_time().0;
    for (hours, wall_ms) in (1..).zip([WALL_MS * 2, 0, WALL_MS - 5_000, WALL_MS]) {
        cluster.nodes[0].1.wall_ms = Some(wall_ms);
        cluster.suspend(HOUR);
        cluster.commit(session, Transaction::new());
        assert_eq!(cluster.map().log_time().0 - start, hours * 3_600_000);
    }
}

#[test]
fn a_key_outlives_a_boot_in_1970_and_the_correction_of_the_clock() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    cluster.sleep(HOUR);
    cluster.commit(session, Transaction::new().put_for("k", "", HOUR * 3));

    // The machine is off for two hours, which count once the clock is right.
    cluster.begin_next_run_at(60_000);
    cluster.nodes[0].1.wall_ms = Some(WALL_MS + 3 * 3_600_000);
    cluster.sleep(HOUR - Duration::from_secs(1));
    assert_eq!(cluster.map().len(), 1);
    cluster.sleep(Duration::from_secs(2));
    assert_eq!(cluster.map().len(), 0);
}

#[test]
fn a_suspension_of_years_does_not_fill_the_log_with_renewals() {
    let mut cluster = private_map();
    cluster.open_session(0);
    let before = cluster.map().applied();
    cluster.suspend(HOUR * 3 * 365 * 24);
    let session = cluster.open_session(0);
    cluster.commit(session, Transaction::new().put("k", ""));
    assert!(cluster.map().applied().index.0 < before.index.0 + 10);
}

#[test]
fn ttls_do_not_drift_over_many_opens_and_expire_at_the_open() {
    let mut cluster = private_map();
    let session = cluster.open_session(0);
    for thousand in 0..3 {
        let keys = (0..1_000).map(|key| format!("{thousand}/{key}"));
        cluster.commit(session, keys.fold(Transaction::new(), |all, key| all.put_for(key, "", HOUR)));
    }
    for run in 1..=1_000 {
        assert_eq!(cluster.map().len(), 3_000, "run {run}");
        cluster.begin_next_run_at(WALL_MS + run * 3_600);
    }
    assert_eq!(cluster.map().len(), 0);
}

#[test]
fn a_private_maps_session_shares_the_sync_of_its_first_write() {
    let mut cluster = private_map();
    let (replica, effects) = &mut cluster.nodes[0];
    let request = Request { id: 0, body: RequestBody::Open };
    replica.step(cluster.now, ReplicaInput::Client { client: CLIENT, owner: OWNER, request }, effects);
    assert_eq!(replica.advance(cluster.now, effects).unwrap(), ReplicaAdvanceOutcome::MoreWork);
    let Some(Ok(ResponseBody::Opened { session })) = cluster.take_response(0, 0) else {
        panic!("no session")
    };

    let write = cluster.send_request(0, append_request(session, 1, "a"));
    assert_eq!(cluster.nodes[0].1.submitted.len(), 1);
    assert_eq!(cluster.take_response(0, write), None);
    cluster.run_until_idle();
    assert!(matches!(cluster.take_response(0, write), Some(Ok(ResponseBody::Written { .. }))));
    assert_eq!(cluster.nodes[0].1.replies, []);
}

#[test]
fn no_session_is_promised_to_a_client_that_may_outlive_the_node() {
    let mut shared = private_map();
    shared.open_with(WALL_MS, |run| run.share(true));
    shared.run_ticks(1);
    for mut cluster in [shared, sole_voter(Limits::default())] {
        let open = cluster.send_request(0, RequestBody::Open);
        assert_eq!(cluster.take_response(0, open), None);
    }
}

#[test]
fn no_session_is_promised_beyond_the_limit() {
    let mut cluster = sole_voter(Limits { sessions: 1, ..Limits::default() });
    cluster.begin_next_run();
    cluster.send_request(0, RequestBody::Open);

    // The first of these requests finds the only session unapplied, and the second finds it applied.
    for _ in 0..2 {
        assert_eq!(cluster.call(0, RequestBody::Open), Err(Refusal::SessionTableFull));
    }
}
