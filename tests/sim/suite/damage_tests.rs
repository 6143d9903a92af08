//! Worlds in which a script damages every copy of a record, or rolls a directory back to a log that has diverged.

use super::*;

/// Every copy of a record is damaged: all nodes halt and name it, and nothing is served.
#[test]
fn damage_to_every_copy_of_a_record_halts_all_nodes_and_names_the_record() {
    let mut halted = 0;
    for seed in 0..8 {
        let mut setup = Setup::draw_with_static_members(seed);
        (setup.faults, setup.net.loss, setup.net.late) = (EnabledFaults::none(), 0, 0);
        setup.fault_duration = Duration::from_secs(1_000);
        let mut world = World::new(setup);
        let until = Duration::from_secs(2);
        while world.step_until(until) {}
        if world.damage_all_copies_of_record().is_none() {
            continue;
        }
        // Messages in flight still arrive. After that, no node responds.
        world.schedule_after(until, Event::CheckAllHalted(None));
        let nodes = world.nodes.len() as u64;
        let report = world.run_to_end();
        assert_eq!(report.marks["a damaged node refused to start and named the file"], nodes, "seed {seed}");
        halted += 1;
    }
    assert!(halted >= 4, "{halted} worlds had a record in every log");
}

/// An isolated leader appends entries that no other member gets, and its directory is copied. Later, when its log matches the
/// others' again, the copy replaces the directory. The new leader believes that it matches to the end of the log, and sends
/// commit indexes at which it now has other entries.
fn run_with_rollback_to_divergent_log(seed: u64) -> Option<WorldReport> {
    let mut setup = Setup::draw_with_static_members(seed);
    (setup.nodes, setup.faults, setup.net.loss, setup.net.late) = (3, EnabledFaults::none(), 0, 0);
    (setup.clock_rates, setup.sync_durations) = (vec![1_000; 3], vec![setup.sync_durations[0]; 3]);
    setup.fault_duration = Duration::from_secs(5);
    let mut world = World::new(setup);
    while world.step_until(Duration::from_secs(1)) {}
    let old = world.leader()?;
    let others = (0..3).filter(|at| *at != old);
    let apart = others.flat_map(|at| {
        [(net::LinkEnd::Node(old), net::LinkEnd::Node(at)), (net::LinkEnd::Node(at), net::LinkEnd::Node(old))]
    });
    world.links.set_cut_links(apart.collect());
    while world.step_until(Duration::from_secs(2)) {}
    let branch = world.nodes[old].disk.fork_after_process_kill();
    world.nodes[old].directory_copies.push(branch);
    world.links.heal_partitions();
    while world.step_until(Duration::from_secs(3)) {}
    world.stop_for_directory_swap(old, DirectorySwap::RolledBack);
    Some(world.run_to_end())
}

#[test]
fn a_node_rolled_back_to_a_divergent_log_commits_none_of_its_entries() {
    let reports: Vec<WorldReport> = (0..4).filter_map(run_with_rollback_to_divergent_log).collect();
    let count = |mark| reports.iter().filter(|report| report.marks.contains_key(mark)).count();
    assert!(count("a directory was rolled back") >= 2, "only {}", count("a directory was rolled back"));
    assert!(count("a log was truncated") >= 2, "only {}", count("a log was truncated"));
}
