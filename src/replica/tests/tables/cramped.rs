//! A map on a disk whose free space another program has taken.

use super::*;
use crate::kv::Keys;
use crate::replica::tables::intake::RefusedSnapshot;

/// The tombstone of a key takes a tenth of a tree.
const KEY_BYTES: usize = TREE_BYTES / 10 - 64;

/// Returns text that a table cannot compress.
fn noise(seed: usize, length: usize) -> String {
    let word = |at: usize| {
        format!("{:08x}", crc32fast::hash(format!("{seed} {at}").as_bytes()).wrapping_mul(0x9E37_79B9))
    };
    (0..).flat_map(|at| word(at).into_bytes()).take(length).map(char::from).collect()
}

fn long_key(number: usize) -> String {
    format!("doc/{number:03}{}", noise(number, KEY_BYTES - 7))
}

impl TableCluster {
    /// Adds `count` long keys to the tables, and then leaves each disk `free` bytes.
    fn crowd(mut self, count: usize, ttl: Option<Duration>, free: u64) -> Self {
        self.transact(Transaction::new().clear(Keys::prefix("z"))).unwrap();
        for number in 0..count {
            let value = noise(count + number, 1_000);
            let put = match ttl {
                Some(ttl) => {
                    Transaction::new().put_for(long_key(number), value, ttl + ttl * number as u32 / 100)
                }
                None => Transaction::new().put(long_key(number), value),
            };
            self.transact(put).unwrap();
        }
        self.transact(Transaction::new().put("doc/last", noise(2 * count, TREE_BYTES))).unwrap();
        // The followers learn of the last commit with the next heartbeat, and flush too.
        self.run_ticks_with_reports(10);

        for (at, (disk, dir)) in self.disks.iter().enumerate() {
            // No log runs here to delete the replaced snapshots, whose space a sweep would add to `free`.
            dir.unlink_replaced_snapshots(self.replica(at).raft().snapshot_index().0).unwrap();
            disk.set_quota(Some(disk.used() + free));
        }
        // A refused snapshot makes a member measure its disk. The leader comes last, so that it knows the others to be
        // full too, and does not wait for a repair by them.
        for at in
            (1..=self.disks.len()).map(|step| (self.leader + step) % self.disks.len()).collect::<Vec<_>>()
        {
            let refused = RefusedSnapshot { index: Index(0), is_whole: false, length: 0, needed: 0, free };
            self.cluster.step(at, ReplicaInput::SnapshotRefused(refused));
            self.run_ticks_with_reports(1);
        }
        self.transact(Transaction::new().delete("doc/last")).unwrap();
        self
    }

    /// Writes as a client does, which retries while the leader is busy or changes.
    fn transact(&mut self, transaction: Transaction) -> Result<(), Refusal> {
        self.sequence += 1;
        let id = RequestId { session: self.session, sequence: self.sequence, acked_below: self.sequence };
        for _ in 0..500 {
            self.leader = self.cluster.leader();
            let body = RequestBody::Transact(Transact { id, transaction: transaction.clone() });
            let request = self.cluster.send_request(self.leader, body);
            self.run_ticks_with_reports(2);
            match self.take_response(request).expect("a write that is accepted is applied") {
                Err(Refusal::Busy | Refusal::Lost | Refusal::NotLeader { .. }) => {}
                response => return response.map(drop),
            }
        }
        Err(Refusal::Busy)
    }

    fn clear_key(&mut self, number: usize) -> Result<(), Refusal> {
        self.transact(Transaction::new().clear(Keys::prefix(format!("doc/{number:03}"))))
    }

    fn table_bytes(&self) -> u64 {
        crate::replica::tables::file_bytes(self.replica(self.leader).map().tables())
    }

    #[track_caller]
    fn assert_readable(&mut self) {
        let read = self.send_get(UNCACHED_KEY);
        self.run_ticks_with_reports(2);
        assert_eq!(self.take_response(read).map(value_of).as_deref(), Some(OLD_VALUE));
    }
}

#[test]
fn a_map_whose_rest_fits_gets_out_of_a_disk_without_space_for_its_tombstones() {
    // With 20 keys no flush is tried. With 50, one fails and leaves a frozen tree.
    for count in [20, 50] {
        let mut cluster = TableCluster::of_three().crowd(count, None, 6_000);
        let put = Transaction::new().put("new", "1");
        assert!(matches!(cluster.transact(put.clone()), Err(Refusal::ShortOfSpace { is_full: false, .. })));

        for number in 0..count {
            cluster.clear_key(number).unwrap();
        }
        cluster.transact(put).unwrap();
        assert!(cluster.table_bytes() < 6_000, "{count} keys: {}", cluster.table_bytes());
        cluster.assert_readable();
    }
}

#[test]
fn expiry_goes_on_after_a_flush_has_found_no_space_and_gets_the_map_out() {
    let ttl = Some(Duration::from_secs(5));
    // A key with a TTL leaves three tombstones.
    let mut cluster = TableCluster::of_three().crowd(50 / 3, ttl, 6_000);
    cluster.run_ticks_with_reports(1_000);

    assert_eq!(cluster.replica(0).map().keys_with_ttl_count(), 0);
    assert!(cluster.table_bytes() < 6_000, "{}", cluster.table_bytes());
}

#[test]
fn deletes_that_neither_disk_nor_memory_can_take_are_refused_and_reads_go_on() {
    let mut cluster = TableCluster::of_three().crowd(100, None, 6_000);
    let deleted = (0..100).take_while(|number| cluster.clear_key(*number).is_ok()).count();
    assert_eq!(deleted, 60);
    assert_eq!(cluster.clear_key(deleted), Err(Refusal::NoSpace));
    let refused = cluster.transact(Transaction::new().put("new", "1"));
    assert!(matches!(refused, Err(Refusal::ShortOfSpace { is_full: true, .. })), "{refused:?}");
    cluster.assert_readable();

    for (disk, _) in &cluster.disks {
        disk.set_quota(None);
    }
    cluster.run_ticks_with_reports(200);
    cluster.clear_key(deleted).unwrap();
}

#[test]
fn a_put_is_not_told_to_delete_keys_where_not_even_an_empty_map_would_fit() {
    for (free, is_told_to_delete) in [(0, false), (2_000, true)] {
        let mut cluster = TableCluster::sole_node(small_table_sizes());
        let disk = &cluster.disks[0].0;
        disk.set_quota(Some(disk.used() + free));
        let refused = RefusedSnapshot { index: Index(0), is_whole: false, length: 0, needed: 0, free };
        cluster.cluster.step(0, ReplicaInput::SnapshotRefused(refused));
        cluster.run_ticks_and_jobs(300);

        let write = cluster.send_write(put("new", "1"));
        match cluster.take_response(write) {
            Some(Err(Refusal::AtQuota { .. })) if is_told_to_delete => {}
            Some(Err(Refusal::NoSpace)) if !is_told_to_delete => {}
            other => panic!("with {free} bytes free: {other:?}"),
        }
    }
}
