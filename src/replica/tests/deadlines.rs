//! TTLs as deadlines: through an outage, beside wrong clocks, and while the removal of keys lags behind.

use super::private::claim;
use super::*;
use crate::kv::{
    Condition, ConditionalSelect, Keys, ReadSnapshotId, ReadSnapshotRequest, ReadSnapshotResponse,
    ReadSnapshotSelection, Scan, SelectResult, SelectTarget, Transact, Transacted, Transaction,
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);

/// Three members with clocks, and a session.
fn timed_cluster() -> (TestCluster, SessionId) {
    let mut cluster = TestCluster::of_three();
    (0..2).for_each(|at| cluster.connect_to_all(at));
    cluster.run_ticks(200);
    for (replica, effects) in &mut cluster.nodes {
        effects.wall_ms = Some(1 << 41);
        replica.keep_time(None);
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
    cluster.put_for("anchored", 1_000 * HOUR);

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

/// What happens to every machine of a map.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// So many hours pass.
    Run(u32),
    /// The wall clocks are set ahead by so many hours, each three seconds after the last.
    Set(i64),
    /// The power fails, and the wall clocks are ahead by so many hours after the boot.
    Boot(i64),
    /// The key `new` is stored for an hour.
    Write,
}

impl TestCluster {
    fn set_clock(&mut self, at: usize, hours: i64) {
        let wall_ms = &mut self.nodes[at].1.wall_ms;
        *wall_ms = wall_ms.map(|ms| ms.saturating_add_signed(hours * 3_600_000));
    }

    /// Reboots one machine. A leader stays one, but knows only what its map has.
    fn reboot(&mut self, at: usize, hours: i64) {
        self.set_clock(at, hours);
        self.nodes[at].1.reboot();
        self.nodes[at].0.keep_time(None);
    }

    fn put_for(&mut self, key: &'static str, ttl: Duration) {
        let session = self.open_session(self.leader());
        self.transact(session, Transaction::new().put_for(key, "", ttl));
    }

    fn live(&mut self, event: Event) {
        for at in 0..self.nodes.len() {
            match event {
                Event::Run(hours) => self.nodes[at].1.advance_clocks(hours * HOUR),
                Event::Set(hours) => {
                    self.set_clock(at, hours);
                    self.run_ticks(300);
                }
                Event::Boot(hours) => self.reboot(at, hours),
                Event::Write => return self.put_for("new", HOUR),
            }
        }
        self.run_ticks(150);
    }
}

fn timed_node() -> TestCluster {
    let mut cluster = super::private::sole_voter(Limits::default());
    cluster.nodes[0].1.wall_ms = Some(1 << 41);
    cluster.nodes[0].0.keep_time(None);
    cluster.run_ticks(1);
    cluster
}

#[test]
fn a_private_map_a_node_and_a_cluster_keep_time_by_the_same_rules() {
    use Event::*;
    const TO_1970: i64 = -600_000;

    // Each story has the keys that outlive it. `old` was stored for ten hours at its start.
    let stories: [(&[Event], &[&str]); 9] = [
        (&[Set(24)], &["old"]),
        (&[Boot(24)], &[]),
        // A bad time server sets the clocks back, and they are right after a boot.
        (&[Set(-24), Boot(24)], &["old"]),
        (&[Set(-24), Run(2), Write, Boot(24)], &["new", "old"]),
        // Machines without a battery clock are off for a day.
        (&[Boot(0), Set(24)], &[]),
        (&[Boot(0), Boot(0), Set(24)], &[]),
        (&[Boot(TO_1970), Run(1), Set(24 - TO_1970)], &[]),
        (&[Boot(0), Write, Set(24), Boot(0)], &["new", "old"]),
        (&[Boot(0), Run(1), Set(24)], &["old"]),
    ];
    let kinds: [fn() -> TestCluster; 3] = [super::private::private_map, timed_node, || timed_cluster().0];
    for (story, keys) in stories {
        for (kind, create) in kinds.into_iter().enumerate() {
            let mut cluster = create();
            cluster.put_for("old", 10 * HOUR);
            story.iter().for_each(|event| cluster.live(*event));
            assert_eq!(cluster.listed_keys(Query::Scan(Scan::prefix(""))), keys, "kind {kind}, {story:?}");
        }
    }
}

#[test]
fn clocks_that_are_hours_apart_or_wrong_after_rolling_reboots_end_no_ttl_early() {
    let (mut cluster, _) = timed_cluster();
    for (at, hours) in [5, -5, 10].into_iter().enumerate() {
        cluster.set_clock(at, hours);
    }
    cluster.run_ticks(150);
    cluster.put_for("key", HOUR);
    cluster.live(Event::Boot(0));
    assert!(cluster.finds("key"));

    cluster.put_for("key", HOUR);
    for at in 0..3 {
        cluster.reboot(at, 24);
        cluster.run_ticks(150);
    }
    assert!(cluster.finds("key"));
}

#[test]
fn an_idle_cluster_without_ttls_writes_nothing_although_its_clocks_drift() {
    let (mut cluster, session) = timed_cluster();
    cluster.transact(session, Transaction::new().put("key", ""));
    assert!(cluster.map().anchors().is_empty());

    cluster.put_for("key", SECOND / 10);
    cluster.run_ticks(100);
    let (before, follower) = (cluster.map().applied(), (cluster.leader() + 1) % 3);
    for _ in 0..5 {
        cluster.nodes[follower].1.advance_clocks(SECOND / 2);
        cluster.run_ticks(100);
    }
    assert_eq!((cluster.map().applied(), cluster.map().anchors().is_empty()), (before, false));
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
    let mut cluster = timed_node();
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
