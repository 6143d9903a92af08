//! When merges and sweeps run, and what the metrics show of them.

use super::*;

#[test]
fn the_metrics_show_reads_merges_and_the_writes_that_wait_for_them() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
    let status = |cluster: &mut TableCluster| match cluster.cluster.call(0, RequestBody::Metrics) {
        Ok(ResponseBody::Metrics(metrics)) => metrics.tables().expect("the map has tables"),
        other => panic!("{other:?}"),
    };
    let before = status(&mut cluster);
    cluster.read(CACHED_KEY);
    let after = status(&mut cluster);
    assert!(after.cache_hits > before.cache_hits && after.cache_misses == before.cache_misses, "{after:?}");
    assert!(after.cache_misses > 0 && after.cache_bytes > 0 && after.cold_reads == 1, "{after:?}");

    cluster.write(put(CACHED_KEY, "new"));
    cluster.fill_tree();
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.run_job(0, snapshot);
    let merge = cluster.take_job(0, is_merge_job).expect("there are as many tables as there may be");
    cluster.cluster.run_ticks(3);
    let running = status(&mut cluster);
    assert_eq!([running.count, running.merges_running, running.writes_waited_ms], [2, 1, 0]);
    assert!(running.superseded_bytes > OLD_VALUE.len() as u64, "{running:?}");
    (0..2).for_each(|_| cluster.fill_tree());
    cluster.cluster.run_ticks(3);
    let waiting = status(&mut cluster);
    assert!(waiting.writes_wait == 1 && waiting.writes_waited_ms > 0, "{waiting:?}");
    assert!(waiting.tree_bytes > 2 * TREE_BYTES as u64, "{waiting:?}");

    cluster.run_job(0, merge);
    let merged = status(&mut cluster);
    assert_eq!(
        [merged.merges, merged.merged_bytes, merged.transient_bytes],
        [1, merged.bytes, running.bytes]
    );
    cluster.run_all_jobs();
    let rested = status(&mut cluster);
    assert_eq!([rested.writes_wait, rested.merges_running, rested.transient_bytes], [0; 3]);
}

#[test]
fn a_merge_takes_only_tables_whose_snapshot_is_recorded() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
    cluster.fill_tree();
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.cluster.stalled_disks = vec![0];
    cluster.run_job(0, snapshot);
    // The result of a sweep makes the replica look at its tables again.
    cluster.cluster.step(0, ReplicaInput::Tables(TableEvent::Swept { usage: None, is_complete: true }));
    assert_eq!(cluster.replica(0).map().tables().len(), 2);
    assert!(cluster.take_job(0, is_merge_job).is_none());
    cluster.cluster.stalled_disks.clear();
    cluster.cluster.run_until_idle();
    let merge = cluster.take_job(0, is_merge_job).expect("there are as many tables as there may be");
    cluster.run_job(0, merge);
    cluster.run_all_jobs();
    let [merged] = cluster.replica(0).map().tables() else { panic!("the tables were not merged") };
    assert_eq!(cluster.disks[0].1.list().unwrap(), [merged.name()]);
}

#[test]
fn an_idle_node_unlinks_the_tables_that_a_sweep_has_left() {
    for (on, effect) in [(FsOperation::List, FaultEffect::Eio), (FsOperation::Remove, FaultEffect::Enospc)] {
        let mut cluster = TableCluster::sole_node(TableSizeLimits { tables_max: 2, ..small_table_sizes() });
        cluster.disks[0].0.schedule_fault(ScheduledFsFault { on: Some(on), after: 0, effect, lasting: true });
        cluster.fill_tree();
        cluster.run_ticks_and_jobs(10);
        assert_eq!(
            (cluster.replica(0).map().tables().len(), cluster.disks[0].0.files().len()),
            (1, 6),
            "{on:?}"
        );
        cluster.disks[0].0.heal();
        assert!(cluster.replica(0).ticks_until_next_action() <= IDLE_SLEEP_TICKS_MAX);
        cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX);
        assert_eq!(cluster.disks[0].1.list().unwrap().len(), 1, "{on:?}");
        assert_eq!(
            cluster.replica(0).ticks_until_next_action(),
            TableCluster::sole_node(small_table_sizes()).replica(0).ticks_until_next_action(),
            "the node is idle again"
        );
    }
}

#[test]
fn an_idle_node_merges_once_its_disk_has_room_again() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits { slack_bytes: 0, ..small_table_sizes() });
    let filler = cluster.replica(0).map().tables()[0].key_range(TablePart::Pairs).unwrap().1.clone();
    cluster.write(Command::Delete { key: filler });
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the map has shrunk");
    cluster.run_job(0, snapshot);
    let (fs, merge) =
        (cluster.disks[0].0.clone(), cluster.take_job(0, is_merge_job).expect("most records are superseded"));
    fs.set_quota(Some(fs.used()));
    cluster.run_job(0, merge);
    cluster.run_ticks_and_jobs(200);
    assert_eq!(cluster.replica(0).map().tables().len(), 2);
    fs.set_quota(None);
    cluster.run_ticks_and_jobs(IDLE_SLEEP_TICKS_MAX);
    assert_eq!(cluster.replica(0).map().tables().len(), 1);
}

#[test]
fn a_small_write_throttles_a_running_merge_and_a_large_write_does_not() {
    let mut cluster = TableCluster::sole_node(TableSizeLimits {
        tables_max: 2,
        tree_bytes: 3 * TREE_BYTES as u64,
        ..small_table_sizes()
    });
    (0..3).for_each(|_| cluster.fill_tree());
    let snapshot = cluster.take_job(0, is_snapshot_job).expect("the tree is full");
    cluster.run_job(0, snapshot);
    let (_running, pauses) =
        (cluster.take_job(0, is_merge_job).expect("there are two tables"), cluster.cluster.nodes[0].1.pauses);
    cluster.write(put("zz1", &"x".repeat(5_000)));
    assert_eq!(cluster.cluster.nodes[0].1.pauses, pauses);
    cluster.write(put("zz2", "x"));
    assert_eq!(cluster.cluster.nodes[0].1.pauses, pauses + 1);
}
