//! How many expired keys a leader removes at a time, with and without writes.

use super::private::sole_voter;
use super::*;
use crate::kv::Transaction;

const TTL: Duration = Duration::from_secs(2);

/// A leader that has been idle for a while, and has just removed the first 1,024 of 4,000 keys that expire together.
fn amid_expiry() -> (TestCluster, SessionId) {
    let mut cluster = sole_voter(Limits::default());
    let session = cluster.open_session(0);
    for first in (0..4_000).step_by(20) {
        let put = |transaction: Transaction, key: u32| transaction.put_for(key.to_string(), "", TTL);
        cluster.commit(session, (first..first + 20).fold(Transaction::new(), put));
    }
    while !cluster.map().has_expired_keys() {
        cluster.run_ticks(1);
    }
    (cluster, session)
}

impl TestCluster {
    fn keys_removed_by(&mut self, act: impl FnOnce(&mut Self)) -> usize {
        let before = self.map().keys_with_ttl_count();
        act(self);
        before - self.map().keys_with_ttl_count()
    }

    /// Lets a millisecond pass, and makes a write, which must need just one sync.
    fn write_a_moment_later(&mut self, session: SessionId) {
        self.now += Duration::from_millis(1);
        let id = self.send_request(0, append_request(session, self.next_request_id, "a"));
        self.complete_sync(0);
        assert!(matches!(self.take_response(0, id), Some(Ok(ResponseBody::Written { .. }))));
        assert!(self.nodes[0].1.submitted.is_empty());
    }

    /// Returns how many keys the next tick removes that removes any.
    fn next_removal(&mut self) -> usize {
        (0..20).map(|_| self.keys_removed_by(|cluster| cluster.run_ticks(1))).find(|keys| *keys > 0).unwrap()
    }
}

#[test]
fn each_round_of_writes_removes_a_few_keys_and_a_tick_among_them_removes_none() {
    let (mut cluster, session) = amid_expiry();
    for _ in 0..30 {
        // The write itself removes one key.
        assert_eq!(cluster.keys_removed_by(|cluster| cluster.write_a_moment_later(session)), 25 + 1);
        cluster.step(0, ReplicaInput::Tick);
        assert!(cluster.nodes[0].1.submitted.is_empty());
    }
}

#[test]
fn a_tick_removes_a_quarter_as_many_keys_after_a_recent_write() {
    let (mut cluster, session) = amid_expiry();
    assert_eq!(cluster.next_removal(), 1_024);
    cluster.write_a_moment_later(session);
    assert_eq!(cluster.next_removal(), 250);

    cluster.step(0, ReplicaInput::Tick);
    cluster.now += Duration::from_millis(200);
    assert_eq!(cluster.next_removal(), 1_024);
}
