//! The bounds on writes to a map with tables: disk space, writes in one log entry, and TTLs.

use super::*;

#[test]
fn a_write_is_admitted_only_with_space_for_its_table_and_for_its_share_of_a_merge() {
    const LENGTH: u64 = 200_000;
    for (free, fits) in [(2 * LENGTH, false), (3 * LENGTH, true)] {
        let mut cluster = TableCluster::sole_node(small_table_sizes());
        let disk = &cluster.disks[0].0;
        disk.set_quota(Some(disk.used() + free));
        cluster.fill_tree();
        cluster.run_ticks_and_jobs(2);

        let write = cluster.send_write(put("zz", &"x".repeat(LENGTH as usize)));
        cluster.run_all_jobs();
        let response = cluster.take_response(write).expect("the request has a response");
        assert_eq!(response.is_ok(), fits, "{free} bytes are free: {response:?}");
    }
}

#[test]
fn with_tables_a_log_entry_holds_at_most_16_appends() {
    let mut cluster = TableCluster::of_three();
    let appends = vec![Command::Append { key: UNCACHED_KEY.into(), value: "!".into() }; 40];
    let first = RequestId { session: cluster.session, sequence: cluster.sequence + 1, acked_below: 1 };
    cluster.cluster.send_request(
        cluster.leader,
        RequestBody::WriteBatch(WriteBatch::from_commands_that_fit(first, &appends).expect("not empty")),
    );
    assert_eq!(sent_spans(&cluster), [16, 16, 8]);
}

/// The number of writes in each entry that the leader has sent to one follower.
fn sent_spans(cluster: &TableCluster) -> Vec<u64> {
    let sent = &cluster.cluster.nodes[cluster.leader].1.sent;
    let entries = sent.iter().filter(|it| it.to == sent[0].to).flat_map(|it| match &it.message.body {
        MessageBody::Append(Append { entries, .. }) => entries.as_slice(),
        _ => &[],
    });
    entries.map(|it| entry::log_indexes_spanned(&it.payload)).collect()
}

#[test]
fn with_tables_a_log_entry_holds_at_most_16_range_deletes() {
    let mut cluster = TableCluster::of_three();
    let clears = vec![crate::kv::Transaction::new().clear(crate::kv::Keys::prefix("k")); 20];
    let first = RequestId { session: cluster.session, sequence: cluster.sequence + 1, acked_below: 1 };
    cluster.cluster.send_request(
        cluster.leader,
        RequestBody::WriteBatch(WriteBatch::from_transactions_that_fit(first, &clears).expect("not empty")),
    );
    assert_eq!(sent_spans(&cluster), [16, 4]);
}
