//! A quorum meets in whichever order its members start, also beside the machine of a member that was replaced.

use std::time::Duration;

use raftmap_sim::lifecycle::Crash;
use raftmap_sim::operator::BootstrapLayout;
use raftmap_sim::setup::Setup;

use crate::assert_reaches;
use crate::restore_tests::{run_for, run_until_one_cluster, running_cluster_of, serve_clients};

/// Long enough for a machine to connect to all that have started before it.
const START_INTERVAL: Duration = Duration::from_millis(2_500);

/// All orders of these machines.
fn orders_of(machines: &[usize]) -> Vec<Vec<usize>> {
    if machines.is_empty() {
        return vec![Vec::new()];
    }
    let mut orders = Vec::new();
    for last in machines {
        let others: Vec<usize> = machines.iter().copied().filter(|other| other != last).collect();
        for mut order in orders_of(&others) {
            order.push(*last);
            orders.push(order);
        }
    }
    orders
}

/// Of five voters, node 1 misses the replacement of node 3, and node 2 the last writes. After an outage only these two and both
/// machines of node 3 start. Only the new node 3 can win, and needs the vote of node 1, whose configuration names the old one.
#[test]
fn a_member_that_has_missed_a_replacement_meets_the_new_machine_in_every_order_of_starts() {
    let [first, second, old_third, fourth, fifth, new_third] = [0, 1, 2, 3, 4, 5];
    for order in orders_of(&[first, second, old_third, new_third]) {
        println!("machines start in the order {order:?}");
        let mut world = running_cluster_of(5, 1, BootstrapLayout::Join);
        world.crash(first, Crash::Kill);
        world.crash(old_third, Crash::Kill);
        assert_eq!(world.create_machine_like(old_third), Some(new_third));
        world.start_node(new_third);
        run_until_one_cluster(&mut world, &[second, new_third, fourth, fifth]);

        world.crash(second, Crash::Kill);
        serve_clients(&mut world);
        for machine in [new_third, fourth, fifth] {
            world.crash(machine, Crash::Kill);
        }

        for machine in order {
            world.start_node(machine);
            run_for(&mut world, START_INTERVAL);
        }
        run_until_one_cluster(&mut world, &[first, second, new_third]);
    }
}

/// In the first two worlds only a member that is connected to an empty node can dial the voter with that node's id. In the third a
/// joiner is connected to a replaced machine with its leader's id.
#[test]
fn seeds_in_which_another_disk_kept_out_a_member_still_pass() {
    for (setup_seed, seed) in [(6_003_240, 6_016_680), (7_100_384, 7_127_264), (7_200_655, 7_267_855)] {
        let setup = Setup { seed, ..Setup::draw(setup_seed) };
        assert_reaches(setup, "a dial found a member whose place another process had");
    }
}
