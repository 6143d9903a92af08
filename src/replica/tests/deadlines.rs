//! TTLs as deadlines: through an outage, beside wrong clocks, and while the removal of keys lags behind.

use super::private::claim;
use super::*;
use crate::kv::{
    Condition, ConditionalSelect, Keys, ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse,
    ReadSnapshotSelection, Scan, SelectResult, SelectTarget, Transact, Transacted, Transaction,
};
use crate::replica::machine::{BootId, ClockReading, WallClockMapping};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Three members that keep their own times, and a session.
fn timed_cluster() -> (TestCluster, SessionId) {
    let mut cluster = TestCluster::of_three();
    (0..2).for_each(|at| cluster.connect_to_all(at));
    cluster.run_ticks(200);
    for (replica, effects) in &mut cluster.nodes {
        effects.wall_ms = Some(1 << 41);
        let reading = ClockReading::new(1 << 41, effects.uptime);
        replica.keep_own_time(WallClockMapping::begin_run(
            None,
            (Term(0), Index(0)),
            Some(BootId([1; 16])),
            reading,
        ));
    }
    cluster.run_ticks(20);
    let session = cluster.open_session(cluster.leader());
    (cluster, session)
}

impl TestCluster {
    /// Stops all processes. Afterwards each machine's clocks say that this much time has passed.
    fn pause_all(&mut self, times: [Duration; 3]) {
        self.now += times[0];
        let leader = self.leader();
        for (after_leader, time) in times.into_iter().enumerate() {
            self.nodes[(leader + after_leader) % 3].1.advance_clocks(time);
        }
    }

    /// Sends a request to the leader, again and again while it is busy.
    #[track_caller]
    fn call_patiently(&mut self, body: &RequestBody) -> ResponseBody {
        for _ in 0..200 {
            let leader = self.leader();
            let id = self.send_request(leader, body.clone());
            self.run_until_idle();
            for _ in 0..100 {
                match self.take_response(leader, id) {
                    Some(Ok(response)) => return response,
                    Some(Err(Refusal::Busy)) => break,
                    Some(Err(refusal)) => panic!("{refusal:?}"),
                    None => self.run_ticks(1),
                }
            }
            self.run_ticks(1);
        }
        panic!("no answer to {body:?}");
    }

    fn transaction(&self, session: SessionId, transaction: Transaction) -> RequestBody {
        let id = RequestId { session, sequence: self.next_request_id, acked_below: self.next_request_id };
        RequestBody::Transact(Transact { id, transaction })
    }

    /// Returns whether the transaction's conditions were met.
    #[track_caller]
    fn transact(&mut self, session: SessionId, transaction: Transaction) -> bool {
        match self.call_patiently(&self.transaction(session, transaction)) {
            ResponseBody::Transacted { result: Ok(done), .. } => matches!(done, Transacted::Done { .. }),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn finds(&mut self, key: &'static str) -> bool {
        match self.call_patiently(&RequestBody::Read(Query::Get { key: key.into() })) {
            ResponseBody::Got { found, .. } => found.is_some(),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn listed_keys(&mut self, query: Query) -> Vec<Bytes> {
        match self.call_patiently(&RequestBody::Read(query)) {
            ResponseBody::Page { page, .. }
            | ResponseBody::Selected { selected: SelectResult::Page(page), .. }
            | ResponseBody::Snapshot { response: ReadSnapshotResponse::Page(page), .. } => {
                page.pairs.into_iter().map(|pair| pair.key).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    /// Stores 20,000 keys that expire just before `token`, and the lasting key `z`.
    fn store_backlog(&mut self, session: SessionId) {
        for thousand in 0..20 {
            let keys = (0..1_000).map(|key| format!("page/{thousand}/{key}"));
            self.transact(
                session,
                keys.fold(Transaction::new(), |all, key| all.put_for(key, "", 5 * SECOND)),
            );
        }
        self.transact(session, Transaction::new().put_for("token", "", 6 * SECOND).put("z", ""));
    }

    fn leaders_map_len(&self) -> usize {
        self.nodes[self.leader()].0.map().len()
    }
}

#[test]
fn an_outage_ends_ttls_but_no_lease_and_no_session() {
    let (mut cluster, session) = timed_cluster();
    cluster.transact(session, Transaction::new().put_for("token", "", HOUR).put_for("later", "", 3 * HOUR));
    cluster.transact(session, claim("lock", "", 5 * SECOND, false));

    cluster.pause_all([2 * HOUR; 3]);
    assert_eq!(["token", "later", "lock"].map(|key| cluster.finds(key)), [false, true, true]);
    assert!(cluster.transact(session, Transaction::new().put_for("new", "", 9 * SECOND)));

    cluster.run_ticks(600);
    assert_eq!(["lock", "new"].map(|key| cluster.finds(key)), [false, true]);
}

#[test]
fn one_wrong_clock_ends_no_ttl_early_and_none_late() {
    let (right, ahead, behind) = (2 * HOUR, 100 * HOUR, SECOND);
    for times in [[ahead, right, right], [right, ahead, right], [right, right, ahead], [right, behind, right]]
    {
        let (mut cluster, session) = timed_cluster();
        cluster
            .transact(session, Transaction::new().put_for("token", "", HOUR).put_for("later", "", 3 * HOUR));
        cluster.pause_all(times);
        assert_eq!(["token", "later"].map(|key| cluster.finds(key)), [false, true], "{times:?}");
    }
}

#[test]
fn a_new_leader_counts_the_time_without_a_leader_by_the_earlier_of_two_clocks() {
    let (mut cluster, session) = timed_cluster();
    cluster.transact(session, Transaction::new().put_for("token", "", HOUR).put_for("later", "", 3 * HOUR));
    cluster.pause_all([2 * HOUR, 2 * HOUR, 100 * HOUR]);
    cluster.partitioned = vec![cluster.leader()];
    cluster.run_ticks(300);
    assert_eq!(["token", "later"].map(|key| cluster.finds(key)), [false, true]);
}

#[test]
fn a_member_that_missed_an_uncounted_outage_does_not_confirm_a_clock_that_is_ahead() {
    let (mut cluster, session) = timed_cluster();
    let [first, wrong, absent] = [0, 1, 2].map(|after_leader| (cluster.leader() + after_leader) % 3);

    // A late clock keeps two hours from being counted, in a term that one member misses.
    cluster.pause_all([2 * HOUR, SECOND, 2 * HOUR]);
    cluster.partitioned = vec![wrong, absent];
    cluster.run_ticks(300);
    cluster.partitioned = vec![absent];
    cluster.run_ticks(400);
    cluster.transact(session, Transaction::new().put_for("token", "", HOUR));

    cluster.partitioned = vec![first, absent];
    cluster.run_ticks(300);
    cluster.nodes[wrong].1.advance_clocks(100 * HOUR);
    cluster.partitioned = vec![first];
    cluster.run_ticks(400);
    assert!(cluster.finds("token"));
}

#[test]
fn a_get_a_count_and_a_put_go_on_beside_overdue_keys_and_find_none() {
    let (mut cluster, session) = timed_cluster();
    cluster.store_backlog(session);
    cluster.pause_all([HOUR; 3]);

    assert!(cluster.transact(session, Transaction::new().put("page/19/999", "")));
    assert_eq!(["token", "z"].map(|key| cluster.finds(key)), [false, true]);
    let len = cluster.call_patiently(&RequestBody::Read(Query::Len));
    assert!(matches!(len, ResponseBody::Len { pairs: 2, .. }), "{len:?}");
    assert_eq!(cluster.listed_keys(Query::Scan(Scan::prefix("z"))), ["z"]);
    assert!(cluster.leaders_map_len() > 10_000, "nothing has waited for the removal");
}

#[test]
fn a_scan_or_a_write_that_would_meet_an_overdue_key_waits_for_its_removal() {
    type Check = fn(&mut TestCluster, SessionId) -> bool;
    let checks: [Check; 6] = [
        |cluster, _| {
            let (keys, through) = (Keys::prefix("t"), crate::kv::MirrorLoadProgress::Nothing);
            let load = Query::WatchRequest(
                crate::kv::WatchRequest { keys, after: 0, through, wait_ms: 0, awaits_job: false }.into(),
            );
            let loaded = cluster.call_patiently(&RequestBody::Read(load));
            matches!(loaded, ResponseBody::WatchResponse(loaded) if loaded.page.as_ref().unwrap().pairs.is_empty())
        },
        |cluster, _| cluster.listed_keys(Query::Scan(Scan::prefix(""))) == ["z"],
        |cluster, session| cluster.transact(session, Transaction::new().when(Condition::absent("token"))),
        |cluster, session| {
            let is_empty = Condition::Count { keys: Keys::prefix("t"), pairs: 0..=0, since: u64::MAX };
            cluster.transact(session, Transaction::new().when(is_empty))
        },
        |cluster, session| {
            cluster.transact(session, Transaction::new().touch("token", HOUR)) && !cluster.finds("token")
        },
        |cluster, session| {
            cluster.transact(session, Transaction::new().append("token", "")) && cluster.finds("token")
        },
    ];
    for (number, check) in checks.into_iter().enumerate() {
        let (mut cluster, session) = timed_cluster();
        cluster.store_backlog(session);
        cluster.pause_all([HOUR; 3]);
        assert!(check(&mut cluster, session), "check {number}");
    }
}

#[test]
fn no_read_takes_a_key_for_absent_while_its_renewal_is_in_the_log() {
    let (mut cluster, session) = timed_cluster();
    let leader = cluster.leader();
    cluster.transact(session, Transaction::new().put_for("key", "", SECOND / 10));

    cluster.stalled_disks = vec![0, 1, 2];
    cluster.send_request(leader, cluster.transaction(session, Transaction::new().touch("key", HOUR)));
    for (_, effects) in &mut cluster.nodes {
        effects.advance_clocks(SECOND * 9 / 10);
    }
    cluster.now += SECOND * 9 / 10;
    let read = cluster.call(leader, RequestBody::Read(Query::Get { key: "key".into() }));
    assert_eq!(read, Err(Refusal::Busy));

    cluster.stalled_disks.clear();
    assert!(cluster.finds("key"));
}

#[test]
fn on_a_full_disk_every_kind_of_read_misses_expired_keys_and_finds_leases() {
    let mut cluster = super::private::sole_voter(Limits::default());
    let (replica, effects) = &mut cluster.nodes[0];
    effects.wall_ms = Some(1 << 41);
    let reading = ClockReading::new(1 << 41, effects.uptime);
    replica.keep_own_time(WallClockMapping::begin_run(None, (Term(0), Index(0)), None, reading));
    let session = cluster.open_session(0);
    cluster.store_backlog(session);
    cluster.transact(session, claim("lock", "", 5 * SECOND, false));

    cluster.step(0, ReplicaInput::NoSpace(true));
    cluster.run_ticks(800);
    assert!(!cluster.finds("token"));
    let select = |wanted| Query::Select(ConditionalSelect { conditions: vec![], wanted });
    let all = || Scan { limit: 2, ..Scan::prefix("") };
    assert_eq!(cluster.listed_keys(Query::Scan(all())), ["lock", "z"]);
    assert_eq!(cluster.listed_keys(select(SelectTarget::KeyPage(all()))), ["lock", "z"]);
    assert_eq!(cluster.listed_keys(select(SelectTarget::PageBack(all()))), ["z", "lock"]);
    let open = RequestBody::Read(Query::Snapshot(ReadSnapshotRequest::Open { token: 1 }.into()));
    let ResponseBody::Snapshot { index, .. } = cluster.call_patiently(&open) else { panic!("no snapshot") };
    let read =
        ReadSnapshotRequest::Read(ReadSnapshotId { index, token: 1 }, ReadSnapshotSelection::Page(all()));
    assert_eq!(cluster.listed_keys(Query::Snapshot(read.into())), ["lock", "z"]);

    cluster.step(0, ReplicaInput::NoSpace(false));
    cluster.run_ticks(100);
    assert_eq!(cluster.leaders_map_len(), 2);
}
