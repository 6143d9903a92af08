//! A node without other voters, and with a damaged table.

use super::*;

/// A node on whose disk the value of [`UNCACHED_KEY`] is damaged, unknown to it.
fn damaged_node(tables: TableSizeLimits) -> TableCluster {
    let cluster = TableCluster::sole_node(tables);
    cluster.flip_value_bit(0, UNCACHED_KEY);
    cluster
}

fn append_to_damaged_value() -> Command {
    Command::Append { key: UNCACHED_KEY.into(), value: "!".into() }
}

#[test]
fn the_first_write_that_meets_the_damage_is_retracted_with_those_behind_it_and_then_refused_alone() {
    check_retraction(damaged_node(small_table_sizes()));
}

#[test]
fn a_sole_voter_with_a_learner_goes_on_beside_its_damage_too() {
    let cluster = TableCluster::sole_voter(true, |config| config);
    cluster.flip_value_bit(0, UNCACHED_KEY);
    check_retraction(cluster);
}

fn check_retraction(mut cluster: TableCluster) {
    let before = cluster.replica(0).raft().last_index();
    let requests =
        [cluster.send_write(append_to_damaged_value()), cluster.send_write(put("zz", "retracted"))];
    cluster.run_all_jobs();
    for request in requests {
        assert_eq!(cluster.take_response(request), Some(Err(Refusal::Busy)));
    }
    assert_eq!(cluster.replica(0).map().get(b"zz").unwrap(), None);

    let again = cluster.send_write(append_to_damaged_value());
    assert!(cluster.take_response(again).unwrap().unwrap_err().damage().is_some());
    assert_eq!(cluster.replica(0).raft().last_index(), before.next(), "the log has only a no-op");
    cluster.write(put("zz", "new"));
    assert_eq!(cluster.read("zz"), "new");
    cluster.replica(0).raft().check_invariants();
}

#[test]
fn a_retracted_clear_hides_no_key_from_later_scans() {
    let mut cluster = damaged_node(small_table_sizes());
    (0..16).for_each(|number| cluster.write(put(&format!("z/{number:02}"), "kept")));
    cluster.fill_tree();
    cluster.run_all_jobs();

    // The first write needs a job, behind which the other two wait to share the next one.
    cluster.send_write(Command::Append { key: "k07".into(), value: "!".into() });
    cluster.sequence += 1;
    let id =
        RequestId { session: cluster.session, sequence: cluster.sequence, acked_below: cluster.sequence };
    let transaction = Transaction::new().clear(crate::kv::Keys::prefix("z/"));
    let clear = cluster.cluster.send_request(0, RequestBody::Transact(Transact { id, transaction }));
    cluster.send_write(append_to_damaged_value());
    cluster.run_all_jobs();
    assert_eq!(cluster.take_response(clear), Some(Err(Refusal::Busy)));

    // A scan looks for a hint when it meets a removed pair.
    cluster.write(Command::Delete { key: "z/00".into() });
    (0..3).for_each(|_| cluster.write(put("zz", "new")));
    let map = cluster.replica(0).map().clone_allowing_blocking_reads();
    assert_eq!(map.scan(&crate::kv::Scan::prefix("z/")).unwrap().pairs.len(), 15);
}

#[test]
fn merges_go_on_above_a_damaged_table() {
    let mut cluster = damaged_node(TableSizeLimits { slack_bytes: 0, tables_max: 4, ..small_table_sizes() });
    let damaged = cluster.replica(0).map().tables()[0].name();
    for _ in 0..20 {
        cluster.write(put("zz", &"x".repeat(2 * TREE_BYTES)));
        cluster.run_ticks_and_jobs(110);
    }

    let replica = cluster.replica(0);
    let tables = replica.map().tables();
    assert!(tables[0].name() == damaged && tables.len() <= 4, "{tables:?}");
    assert!(replica.tables().damage().is_some() && !replica.tables().has_retry_pending());
}

#[test]
fn writes_are_refused_once_no_table_fits_above_a_damaged_one() {
    let mut cluster = damaged_node(TableSizeLimits { tables_max: 1, ..small_table_sizes() });
    cluster.send_get(UNCACHED_KEY);
    cluster.run_all_jobs();
    let write = cluster.send_write(put("zz", "new"));
    let refusal = cluster.take_response(write).unwrap().unwrap_err();
    assert!(refusal.damage().is_some_and(|why| why.contains("no more writes")), "{refusal:?}");
}
