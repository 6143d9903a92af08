//! A follower that was cut off catches up, by a snapshot or from the leader's log.

use super::*;

/// Case S7. Each write triggers a snapshot that compacts the whole log, and then writes stop. A follower that was away finds no
/// entry at all, and still catches up.
#[test]
fn a_follower_behind_a_fully_compacted_log_gets_a_snapshot() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.load.clients, setup.load.reads_per_mille) = (Some(1_000), 1, 0);
        setup.sizes.tail_bytes = 0;
        setup.fault_duration = LONGER_THAN_ANY_TEST;
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run_until(&mut world, Duration::from_secs(5));
        world.clients[0].stopped = true;
        // The client makes one large write at a time, until the last one has left the log empty.
        let mut until = world.now;
        while raft_status(&world, leader).snapshot < raft_status(&world, leader).last.index {
            assert!(until < Duration::from_secs(60), "seed {seed}: the log is never empty");
            world.issue_scripted_call(0, "large", RecordedCallKind::Put { value: "v".repeat(1_500) });
            until += Duration::from_secs(1);
            run_until(&mut world, until);
        }
        world.links.heal_partitions();
        let last = raft_status(&world, leader).last.index;
        run_until(&mut world, until + Duration::from_secs(10));
        assert_eq!(raft_status(&world, leader).last.index, last, "seed {seed}: something was written");
        assert_eq!(raft_status(&world, away).applied, last, "seed {seed}: it never catches up");
    }
}

/// Cuts a follower off for five seconds, and gives it fifteen to catch up while clients keep writing. Returns the world, the
/// leader and the follower.
fn isolate_and_reconnect_follower(setup: Setup) -> (World, usize, usize) {
    let mut world = World::new(Setup { fault_duration: LONGER_THAN_ANY_TEST, ..setup });
    run_until(&mut world, Duration::from_secs(3));
    let (leader, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(5));
    world.links.heal_partitions();
    // Snapshot transfers to the follower are slow.
    world.links.degrade_link(
        LinkEnd::Node(leader),
        LinkEnd::Node(away),
        LinkDegradation { extra_delay: millis(50), ..LinkDegradation::default() },
    );
    let before = raft_status(&world, leader);
    run_for(&mut world, Duration::from_secs(15));
    let after = raft_status(&world, leader);
    assert_eq!((after.role, after.term), (before.role, before.term), "another leads, or again");
    assert!(after.committed.0 > before.committed.0 + 100, "from {} to {}", before.committed, after.committed);
    (world, leader, away)
}

/// The number of entries that a follower lacks.
fn follower_lag(world: &World, leader: usize, follower: usize) -> u64 {
    raft_status(world, leader).committed.0.saturating_sub(raft_status(world, follower).applied.0)
}

/// The map is many times as large as the log's bound, so the log is compacted repeatedly during the transfer.
#[test]
fn a_large_snapshot_is_sent_only_once_while_writes_continue() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(8_000), 0);
        (setup.load.filler_bytes_max, setup.load.keys, setup.load.reads_per_mille) = (4_000, 200, 0);
        setup.load.think_time_max = millis(200);
        let (world, leader, away) = isolate_and_reconnect_follower(setup);
        assert!(
            follower_lag(&world, leader, away) < 20,
            "seed {seed}: {} entries behind",
            follower_lag(&world, leader, away)
        );
        assert_eq!(world.transfers.begun, 1, "seed {seed}");
    }
}

/// Each read of the leader's disk takes longer than an election timeout.
#[test]
fn slow_log_reads_for_a_lagging_follower_do_not_slow_commits() {
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.read_slowdown) = (None, 0, 400);
        (setup.sizes.append_bytes, setup.sizes.append_entries) = (100_000, 64);
        // Segments fill up, and their entries are evicted from memory, before the follower is back.
        (setup.sizes.log.segment_bytes, setup.load.filler_bytes_max, setup.load.reads_per_mille) =
            (32_768, 4_000, 0);
        let (world, leader, away) = isolate_and_reconnect_follower(setup);
        assert!(
            follower_lag(&world, leader, away) < 100,
            "seed {seed}: {} entries behind",
            follower_lag(&world, leader, away)
        );
        assert!(world.trace.marks.contains_key("entries were read back from a segment"), "seed {seed}");
    }
}

/// Case S3. A leader whose disk hangs steps down while it sends a snapshot, and keeps sending. The next leader sends its own
/// snapshot to the same follower.
#[test]
fn a_snapshot_transfer_that_overlaps_a_leader_change_keeps_all_invariants() {
    const MARK: &str = "a snapshot transfer continued after a leader change";
    for seed in SEEDS {
        let mut setup = three_nodes_without_faults(seed);
        (setup.max_raft_state, setup.sizes.tail_bytes, setup.fault_duration) =
            (Some(1_000), 0, Duration::from_secs(20));
        (setup.load.filler_bytes_max, setup.load.keys) = (4_000, 20);
        let mut world = World::new(setup);
        run_until(&mut world, Duration::from_secs(3));
        let (leader, away) = isolate_a_follower(&mut world);
        run_for(&mut world, Duration::from_secs(3));
        world.links.heal_partitions();
        // A slow link delays each chunk, so that the transfer lasts long.
        let slower = LinkDegradation { extra_delay: millis(300), ..LinkDegradation::default() };
        world.links.degrade_link(LinkEnd::Node(leader), LinkEnd::Node(away), slower);
        step_until(&mut world, |world| !world.transfers.in_progress.is_empty());
        world.nodes[leader].disk_slowdown = 3_000;
        let by_another = |ends: [usize; 2]| ends[0] != leader && ends[1] == away;
        step_until(&mut world, |world| {
            world.transfers.in_progress.values().any(|transfer| by_another(transfer.sender_and_receiver()))
        });
        step_until(&mut world, |world| world.trace.marks.contains_key(MARK));
        world.nodes[leader].disk_slowdown = 1;
        world.run_to_end();
    }
}

/// The Raft core has accepted the snapshot, and the node stops before its map installs it.
#[test]
fn a_snapshot_that_arrives_together_with_a_failed_sync_stops_the_node_cleanly() {
    let mut setup = Setup { fault_duration: Duration::from_secs(10), ..three_nodes_without_faults(0) };
    (setup.max_raft_state, setup.sizes.tail_bytes) = (Some(1_000), 0);
    let mut world = World::new(setup);
    run_until(&mut world, Duration::from_secs(3));
    let (_, away) = isolate_a_follower(&mut world);
    run_for(&mut world, Duration::from_secs(3));
    world.links.heal_partitions();
    world.trace.marks.clear();
    step_until(&mut world, |world| world.trace.marks.contains_key("a snapshot was delivered"));
    let before = raft_status(&world, away);
    assert!(
        before.last.index < raft_status(&world, (away + 1) % 3).snapshot,
        "the snapshot has left the inbox"
    );
    world.allow_disk_failures(away);
    world.push_input(away, ReplicaInput::Failed(StopReason::Storage("a sync failed".into())));
    assert_eq!(world.run_to_end().marks["a node stopped by itself"], 1);
}
