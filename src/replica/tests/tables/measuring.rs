//! Writes at the quota whose growth a job measures on the disk, while the map and the turns of transactions move on.

use super::*;
use crate::kv::{Condition, InternalSpace, SelectedKey, Transacted};
use crate::wire::turn::{TransactionTurnId, TransactionTurnKeys, TransactionTurnRequest};

impl TableCluster {
    fn at_quota() -> Self {
        let mut large = Self::of_three();
        let used = large.replica(large.leader).quota().used;
        large.send_to_leader(RequestBody::AdminRequest(AdminRequest::Quota(Some(used))));
        large.run_ticks_and_jobs(20);
        large
    }

    fn send_to_leader(&mut self, body: RequestBody) -> u64 {
        let request = self.cluster.send_request(self.leader, body);
        self.cluster.run_until_idle();
        request
    }

    fn request_turn(&mut self, turn_id: u64, key: &'static str) -> u64 {
        let keys = TransactionTurnKeys { keys: vec![SelectedKey(key.into())], ranges: Vec::new() };
        let take = TransactionTurnRequest::Take { turn_id: TransactionTurnId(turn_id), keys, length_ms: 0 };
        self.send_to_leader(RequestBody::Turn(take.into()))
    }

    /// Numbers a transaction. It acknowledges no earlier write, because one may still wait for its measurement.
    fn numbered(&mut self, transaction: Transaction) -> Transact {
        self.sequence += 1;
        Transact {
            id: RequestId { session: self.session, sequence: self.sequence, acked_below: 1 },
            transaction,
        }
    }

    fn send_numbered(&mut self, transaction: Transaction) -> u64 {
        let transact = self.numbered(transaction);
        self.send_to_leader(RequestBody::Transact(transact))
    }

    #[track_caller]
    fn take_measurement(&mut self) -> BackgroundJob {
        let is_measurement =
            |job: &BackgroundJob| matches!(job, BackgroundJob::Tables(TableJob::MeasureGrowth { .. }));
        self.take_job(self.leader, is_measurement).expect("the map is at its quota")
    }
}

#[test]
fn a_commit_keeps_its_turn_while_a_job_measures_it_against_the_quota() {
    let mut large = TableCluster::at_quota();
    let [_, next] = [1, 2].map(|turn_id| large.request_turn(turn_id, CACHED_KEY));
    let transact = large.numbered(Transaction::new().put(UNCACHED_KEY, "shorter"));
    let commit = TransactionTurnRequest::Commit { turn_id: TransactionTurnId(1), transact };
    let commit = large.send_to_leader(RequestBody::Turn(commit.into()));

    let measurement = large.take_measurement();
    assert_eq!(large.take_response(next), None);

    large.run_job(large.leader, measurement);
    large.run_all_jobs();
    assert!(matches!(large.take_response(commit), Some(Ok(ResponseBody::Transacted { .. }))));
    assert!(matches!(large.take_response(next), Some(Ok(ResponseBody::Selected { .. }))));
}

#[test]
fn a_turn_waits_for_an_earlier_write_to_its_keys_that_a_job_measures() {
    let mut large = TableCluster::at_quota();
    let before = large.replica(large.leader).map().applied().index;
    large.send_numbered(Transaction::new().put(CACHED_KEY, "shorter").put(UNCACHED_KEY, "shorter"));
    let measurement = large.take_measurement();

    let same_key = large.request_turn(1, CACHED_KEY);
    let other_key = large.request_turn(2, "other");
    large.run_all_jobs();
    assert_eq!(large.take_response(same_key), None);
    assert!(matches!(large.take_response(other_key), Some(Ok(ResponseBody::Selected { .. }))));

    large.run_job(large.leader, measurement);
    large.run_all_jobs();
    let granted = large.take_response(same_key);
    assert!(
        matches!(granted, Some(Ok(ResponseBody::Selected { index, .. })) if index > before),
        "{granted:?}"
    );
}

#[test]
fn a_transaction_is_held_back_if_a_write_that_a_job_measures_may_make_its_condition_true() {
    let mut large = TableCluster::at_quota();
    large.request_turn(1, CACHED_KEY);
    large.send_numbered(Transaction::new().put("zz", "").delete(UNCACHED_KEY).delete("k14"));
    let measurement = large.take_measurement();

    let claim = large.send_numbered(Transaction::new().when(Condition::present("zz")).delete(CACHED_KEY));
    large.run_job(large.leader, measurement);
    large.run_all_jobs();
    assert_eq!(large.take_response(claim), None);

    large.send_to_leader(RequestBody::Turn(TransactionTurnRequest::End(TransactionTurnId(1)).into()));
    large.run_all_jobs();
    assert!(matches!(
        large.take_response(claim),
        Some(Ok(ResponseBody::Transacted { result: Ok(Transacted::Done { .. }), .. }))
    ));
}

#[test]
fn a_write_does_not_pass_the_quota_by_a_measurement_that_another_write_has_outdated() {
    let new = Transaction::new;
    // In the job's clone of the map, the first write fails its condition, and the second frees what it adds.
    for outdated in [new().when(Condition::absent(UNCACHED_KEY)), new().delete(UNCACHED_KEY)] {
        let mut large = TableCluster::at_quota();
        let quota = large.replica(large.leader).quota().used;
        let late = large.send_numbered(outdated.put("k20", OLD_VALUE));
        let measurement = large.take_measurement();

        let rename = large.send_numbered(new().delete(UNCACHED_KEY).put("k21", OLD_VALUE));
        large.run_all_jobs();
        assert!(matches!(large.take_response(rename), Some(Ok(_))));

        large.run_job(large.leader, measurement);
        large.run_all_jobs();
        assert_eq!(large.replica(large.leader).quota().used, quota);
        assert!(matches!(large.take_response(late), Some(Err(_))));
    }
}

#[test]
fn an_eviction_from_tables_spares_a_key_that_was_written_since_its_search() {
    let mut large = TableCluster::of_three();
    let [page, login] = [&b"page"[..], b"login"].map(|name| InternalSpace::Python.key(name));
    large.send_numbered(Transaction::new().put(&page, [b'c'; 200]).put(&login, [b'c'; 200]));
    large.run_all_jobs();
    large.fill_tree();
    large.run_ticks_and_jobs(10);
    let used = large.replica(large.leader).quota().used;
    large.send_to_leader(RequestBody::AdminRequest(AdminRequest::Quota(Some(used))));
    large.run_ticks_and_jobs(20);

    let is_search = |job: &BackgroundJob| matches!(job, BackgroundJob::Tables(TableJob::FindVictims { .. }));
    let write = |large: &mut TableCluster, transaction| {
        let request = large.send_numbered(transaction);
        while let Some(job) = large
            .take_job(large.leader, |job| !matches!(job, BackgroundJob::Tables(TableJob::FindVictims { .. })))
        {
            large.run_job(large.leader, job);
        }
        large.take_response(request).expect("it has a response")
    };
    let own = Transaction::new().put("own", [0; 200]);
    assert_eq!(write(&mut large, own.clone()), Err(Refusal::Busy));
    let search = large.take_job(large.leader, is_search).expect("a job reads the tables");

    write(&mut large, Transaction::new().put(&login, [b's'; 200])).expect("it has the same size");
    large.run_job(large.leader, search);
    large.run_ticks_and_jobs(20);
    write(&mut large, own).expect("the page has given way");

    let map = large.replica(large.leader).map().clone_allowing_blocking_reads();
    assert_eq!([page, login].map(|key| map.get(&key).unwrap().is_some()), [false, true]);
}
